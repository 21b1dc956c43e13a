//! Sends single messages, as a producer would.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::join_all;
use protocol::body::{MessageQueue, PERM_INHERIT, PERM_WRITE, TopicConfig, TopicRouteData};
use protocol::constants::{AUTO_CREATE_TOPIC_KEY_TOPIC, MASTER_ID};
use protocol::header::{SendMessageRequestHeader, SendMessageResponseHeader};
use protocol::message::java_string_hash;
use protocol::placement::OrderTopicQueueCounts;
use protocol::{RemotingCommand, request_code, response_code};

use super::{AdminClient, AdminError, Result};
use crate::client::header;

/// The number of queues that a producer requests for a topic that its first message creates.
const DEFAULT_QUEUES: i32 = 4;
const SEND_OK: &str = "SEND_OK";
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) fn now_ms() -> i64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .ok()
        .and_then(|d| i64::try_from(d.as_millis()).ok())
        .unwrap_or(0)
}

/// The result of sending a message that the broker has stored, even if flushing or replicating the
/// message timed out.
pub struct SendResult {
    /// The name of a value of upstream's `SendStatus`, such as `SEND_OK`.
    pub status: &'static str,
    /// The response header, which says where the message is stored.
    pub header: SendMessageResponseHeader,
}

impl SendResult {
    /// Whether the status is `SEND_OK`, so that the message is as durable as the broker promises.
    pub fn is_acknowledged(&self) -> bool {
        self.status == SEND_OK
    }
}

/// Sends one message to `queue` on the broker at `address`, as the producer group `producer_group`.
/// `properties` must already be in the wire format of message properties.
pub async fn send_to(
    admin: &AdminClient,
    producer_group: &str,
    queue: &MessageQueue,
    address: &str,
    properties: &[u8],
    body: &[u8],
) -> Result<SendResult> {
    let request_header = SendMessageRequestHeader {
        producer_group: producer_group.to_owned(),
        topic: queue.topic.clone(),
        default_topic: AUTO_CREATE_TOPIC_KEY_TOPIC.to_owned(),
        default_topic_queue_nums: DEFAULT_QUEUES,
        queue_id: queue.queue_id,
        born_timestamp: now_ms(),
        properties: Some(String::from_utf8_lossy(properties).into_owned()),
        ..SendMessageRequestHeader::default()
    };
    let request = RemotingCommand::request(request_code::SEND_MESSAGE)
        .for_physical_queue()
        .with_header(&request_header)
        .with_body(body.to_vec());

    let response = admin
        .client()
        .invoke(address, request, SEND_TIMEOUT)
        .await?;

    // `FLUSH_DISK_TIMEOUT`, `FLUSH_SLAVE_TIMEOUT` and `SLAVE_NOT_AVAILABLE` mean that the message
    // is stored, but less durably than configured. They are returned as a send status, not as an
    // error.
    let status = match response.code {
        response_code::SUCCESS => SEND_OK,
        response_code::FLUSH_DISK_TIMEOUT
        | response_code::FLUSH_SLAVE_TIMEOUT
        | response_code::SLAVE_NOT_AVAILABLE => response_code::name(response.code),
        code => {
            return Err(AdminError::Refused {
                address: address.to_owned(),
                code,
                remark: response.remark.unwrap_or_default(),
            });
        }
    };
    Ok(SendResult {
        status,
        header: header(address, &response)?,
    })
}

/// Generates a message id of 32 hexadecimal digits, in the format that other producers use
/// (address, process, class, time, counter). Only its uniqueness matters.
pub fn unique_id(counter: u64) -> String {
    let pid = std::process::id() & 0xffff;
    format!(
        "7F000001{pid:04X}{:08X}{:08X}{:04X}",
        java_string_hash("rocketctl") as u32,
        now_ms() as u32,
        counter as u16
    )
}

/// Returns the writable queues of `topic` in the broker groups that have a master. The list is
/// computed in the same way as in other RocketMQ clients. Each queue comes with its master's
/// address, and the queues of one master are adjacent.
pub fn publish_queues(route: &TopicRouteData, topic: &str) -> Vec<(MessageQueue, String)> {
    // For a topic that does not exist yet, `route` is that of the template topic. The first message
    // will create the topic with at most `DEFAULT_QUEUES` queues, so use only those.
    let max_queues = if is_existing_topic(route) {
        i32::MAX
    } else {
        DEFAULT_QUEUES
    };

    let mut queues = Vec::new();
    for queue_data in route
        .queue_datas
        .iter()
        .filter(|q| q.perm & PERM_WRITE != 0)
    {
        let master = route
            .broker_datas
            .iter()
            .find(|b| b.broker_name == queue_data.broker_name)
            .and_then(|b| b.broker_addrs.get(&MASTER_ID));
        let Some(address) = master else { continue };
        for queue_id in 0..queue_data.write_queue_nums.clamp(0, max_queues) {
            queues.push((
                MessageQueue::new(topic, &queue_data.broker_name, queue_id),
                address.clone(),
            ));
        }
    }
    queues
}

impl AdminClient {
    /// Returns a topic's number of write queues in every broker group. Each master stores the
    /// counts of all groups, so the result also covers groups that are currently down.
    ///
    /// `queues` is the result of [`publish_queues`]. `has_fixed_key_mapping` is called with each
    /// master's config of the topic, and says whether the topic maps its keys to fixed queues. If
    /// it returns false for every master, the result is `None`. The call fails only if the requests
    /// to all masters fail.
    pub async fn order_queues(
        &self,
        queues: &[(MessageQueue, String)],
        has_fixed_key_mapping: fn(&TopicConfig) -> bool,
    ) -> Result<Option<OrderTopicQueueCounts>> {
        Ok(self
            .collect_queue_counts(queues, has_fixed_key_mapping)
            .await?
            .0)
    }

    /// Finds out how many write queues an ordered topic has in each broker group.
    ///
    /// Each master stores the counts of all groups in its config of the topic. `queues` lists the
    /// topic's queues, each with the address of its master. This function asks each of these
    /// masters, and merges the responses.
    ///
    /// Only configs that map each message key to a fixed queue are used, and
    /// `has_fixed_key_mapping` tells whether a config does so. If no master has such a config, the
    /// returned counts are `None`.
    ///
    /// The call fails only if all masters fail. If only some fail, the last error is returned
    /// beside the counts.
    pub(crate) async fn collect_queue_counts(
        &self,
        queues: &[(MessageQueue, String)],
        has_fixed_key_mapping: fn(&TopicConfig) -> bool,
    ) -> Result<(Option<OrderTopicQueueCounts>, Option<AdminError>)> {
        // The queues of one master are adjacent, so this makes one request per master.
        let requests = queues
            .chunk_by(|(_, address), (_, next_address)| address == next_address)
            .map(async |master_queues| {
                let (queue, address) = &master_queues[0];
                let config = self.topic_config(address, &queue.topic).await?;
                Ok((queue.broker_name.as_str(), config))
            });

        let mut counts_by_reporting_group = Vec::new();
        let mut has_response = false;
        let mut last_error = None::<AdminError>;
        for response in join_all(requests).await {
            has_response |= response.is_ok();
            match response {
                Ok((group, Some(config))) if has_fixed_key_mapping(&config) => {
                    // After a change of the topic, the stored counts are outdated for a short time.
                    // So replace the count of this master's own group with its actual number of
                    // writable queues.
                    let mut counts = OrderTopicQueueCounts::of(&config).unwrap_or_default();
                    counts.set(group, config.writable_queues());
                    counts_by_reporting_group.push((group, Some(counts)));
                }
                // This master lacks the topic, or its config does not satisfy
                // `has_fixed_key_mapping`.
                Ok(_) => {}
                Err(error) => last_error = Some(error),
            }
        }
        if !has_response && let Some(error) = last_error {
            return Err(error);
        }

        // Merge the counts in the same way as the masters do when they exchange their counts.
        let mut merged = OrderTopicQueueCounts::default();
        let lost_groups = &[];
        merged.merge(&counts_by_reporting_group, lost_groups);
        let counts = (!counts_by_reporting_group.is_empty()).then_some(merged);
        Ok((counts, last_error))
    }
}

/// Whether this is the route of an existing topic, as opposed to the template topic from which new
/// topics are created. Only the template topic has the inherit bit in its permission.
fn is_existing_topic(route: &TopicRouteData) -> bool {
    route.queue_datas.iter().all(|q| q.perm & PERM_INHERIT == 0)
}

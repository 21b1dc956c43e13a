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

/// The number of queues that a producer asks for when its first send creates the topic.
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

/// The result of sending a message that was stored, even if its flush or replication timed out.
pub struct SendResult {
    /// A name of upstream's `SendStatus`.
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

/// Sends one message to one queue. `properties` must be encoded as in the protocol.
pub async fn send_to(
    admin: &AdminClient,
    group: &str,
    queue: &MessageQueue,
    address: &str,
    properties: &[u8],
    body: &[u8],
) -> Result<SendResult> {
    let request_header = SendMessageRequestHeader {
        producer_group: group.to_owned(),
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

/// The writable queues of brokers with a master, as other clients compute them.
pub fn publish_queues(route: &TopicRouteData, topic: &str) -> Vec<(MessageQueue, String)> {
    // The template topic has more queues than a topic created from it.
    let max_queues = if is_existing_topic(route) {
        i32::MAX
    } else {
        DEFAULT_QUEUES
    };

    let mut queues = Vec::new();
    for data in route
        .queue_datas
        .iter()
        .filter(|q| q.perm & PERM_WRITE != 0)
    {
        let master = route
            .broker_datas
            .iter()
            .find(|b| b.broker_name == data.broker_name)
            .and_then(|b| b.broker_addrs.get(&MASTER_ID));
        let Some(address) = master else { continue };
        for id in 0..data.write_queue_nums.clamp(0, max_queues) {
            queues.push((
                MessageQueue::new(topic, &data.broker_name, id),
                address.clone(),
            ));
        }
    }
    queues
}

impl AdminClient {
    /// Returns a topic's number of write queues in every broker group, including groups that are
    /// currently absent.
    ///
    /// `queues` is the result of [`publish_queues`]. `is_placed` says whether a topic with the
    /// given config maps its keys to these queues; if it does not, the result is `None`. The call
    /// fails only if no master responds.
    pub async fn order_queues(
        &self,
        queues: &[(MessageQueue, String)],
        is_placed: fn(&TopicConfig) -> bool,
    ) -> Result<Option<OrderTopicQueueCounts>> {
        Ok(self.collect_order_queues(queues, is_placed).await?.0)
    }

    /// Like [`Self::order_queues`], but also returns the error of a master that has failed.
    pub(crate) async fn collect_order_queues(
        &self,
        queues: &[(MessageQueue, String)],
        is_placed: fn(&TopicConfig) -> bool,
    ) -> Result<(Option<OrderTopicQueueCounts>, Option<AdminError>)> {
        let requests = queues
            .chunk_by(|a, b| a.1 == b.1)
            .map(async |master_queues| {
                let (queue, address) = &master_queues[0];
                let config = self.topic_config(address, &queue.topic).await?;
                Ok((queue.broker_name.as_str(), config))
            });

        let mut lists = Vec::new();
        let mut has_response = false;
        let mut failure = None::<AdminError>;
        for response in join_all(requests).await {
            has_response |= response.is_ok();
            match response {
                Ok((group, Some(config))) if is_placed(&config) => {
                    // The stored list lags briefly behind a change of the topic, so the master's
                    // actual queue count takes precedence.
                    let mut list = OrderTopicQueueCounts::of(&config).unwrap_or_default();
                    list.set(group, config.writable_queues());
                    lists.push((group, Some(list)));
                }
                Ok(_) => {}
                Err(error) => failure = Some(error),
            }
        }
        if !has_response && let Some(error) = failure {
            return Err(error);
        }

        // The masters will compute the same merged list in their next round.
        let mut merged = OrderTopicQueueCounts::default();
        merged.merge(&lists, &[]);
        Ok(((!lists.is_empty()).then_some(merged), failure))
    }
}

/// Whether this is the route of an existing topic. Only the template topic has the inherit bit in
/// its permission.
fn is_existing_topic(route: &TopicRouteData) -> bool {
    route.queue_datas.iter().all(|q| q.perm & PERM_INHERIT == 0)
}

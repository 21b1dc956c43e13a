//! A consumer returns a message that it could not handle. The message goes to the group's retry
//! topic, with a longer delay each time, and finally to the dead-letter topic.

use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::access::AclActionSet;
use broker_core::delay::delivery::EscapeMessage;
use broker_core::metadata::topic::{SCHEDULE_TOPIC, perm};
use protocol::constants::{DLQ_GROUP_TOPIC_PREFIX, RETRY_GROUP_TOPIC_PREFIX};
use protocol::message::{MessageRecordView, find_property, property, set_property};
use protocol::{request_code, response_code};
use smallvec::smallvec;
use tokio::time::timeout;

use super::retries::retry_properties;
use crate::append::inner::{self, BrokerProducedMessage};
use crate::append::remote;
use crate::authorization::{AccessControlledRequest, AclResources, Authorized, joined};
use crate::request_error::RequestError;

/// Queues of a dead-letter topic (upstream `DLQ_NUMS_PER_GROUP`).
const DLQ_QUEUES: i32 = 1;
/// Delay level of a message's first retry. Each further retry uses the next level.
const FIRST_RETRY_LEVEL: i32 = 3;
/// Limit for finding another broker group and storing a retry there. Go's client waits for 3 s.
const OTHER_GROUP_TIMEOUT: Duration = Duration::from_secs(1);
/// The producer group of such a retry (upstream `MixAll.CLIENT_INNER_PRODUCER_GROUP`).
const INNER_PRODUCER_GROUP: &str = "CLIENT_INNER_PRODUCER";

pub(crate) struct SendBackRequest {
    pub(crate) group: String,
    pub(crate) phy_offset: i64,
    /// 0 for the next level, or negative for the dead-letter topic.
    pub(crate) delay_level: i32,
    /// `None` for the group's limit.
    pub(crate) max_reconsume_times: Option<i32>,
    pub(crate) unit_mode: bool,
}

impl AccessControlledRequest for SendBackRequest {
    fn code(&self) -> i32 {
        request_code::CONSUMER_SEND_MSG_BACK
    }

    /// The topic is checked when the message has been read.
    fn resources(&self) -> AclResources<'_> {
        smallvec![joined(&self.group)]
    }
}

/// Reads the record and waits for the log, so it blocks.
pub(crate) fn send_back(
    broker: &Arc<BrokerState>,
    request: &Authorized<SendBackRequest>,
) -> Result<(), RequestError> {
    let group_name = &*request.group;
    let offset = request.phy_offset;
    if !broker.node.is_master() {
        return Err(RequestError::system_error(broker.not_master().to_string()));
    }
    let config = broker.node.config();
    let Some(group) = broker
        .metadata
        .groups
        .find_or_create(group_name, config.auto_create_subscription_group)
    else {
        return Err(RequestError::new(
            response_code::SUBSCRIPTION_GROUP_NOT_EXIST,
            format!("subscription group not exist, {group_name}"),
        ));
    };
    if group.retry_queue_nums <= 0 {
        return Ok(());
    }
    let unit = request.unit_mode;
    let retry_topic = format!("{RETRY_GROUP_TOPIC_PREFIX}{group_name}");
    let mut target = broker
        .metadata
        .topics
        .create_for_group(
            &retry_topic,
            group.retry_queue_nums,
            perm::READ | perm::WRITE,
            unit,
        )
        .map_err(RequestError::unchanged)?;
    if !perm::is_writable(target.config.perm) {
        return Err(RequestError::system_error(format!(
            "the topic[{retry_topic}] sending message is forbidden"
        )));
    }
    let principal = request.principal();
    let needs = (request.code(), AclActionSet::SUB);
    let bytes = principal.read_message(broker, needs, Some(group_name), offset)?;
    let record = bytes
        .as_ref()
        .and_then(|bytes| MessageRecordView::parse(bytes).ok());
    let Some(record) = record else {
        return Err(RequestError::system_error(format!(
            "look message by offset failed, {offset}"
        )));
    };

    let max_reconsume_times = request.max_reconsume_times.unwrap_or(group.retry_max_times);
    let requested_level = request.delay_level;
    let is_dead = record.reconsume_times >= max_reconsume_times || requested_level < 0;
    let delay = match (is_dead, requested_level) {
        (true, _) => 0,
        (false, 0) => FIRST_RETRY_LEVEL.saturating_add(record.reconsume_times),
        (false, level) => level,
    };
    let properties = retry_properties(&record, delay);

    // A read-only group may be about to be removed, which waits for its retries and dead letters.
    // It stores the message only if no other group does.
    if !perm::is_writable(config.broker_permission) {
        let mut retried_record = record;
        retried_record.reconsume_times = record.reconsume_times.saturating_add(1);

        // With `WAIT=false`, the other master would acknowledge the message before it is durable.
        let mut durable_properties = properties.clone();
        set_property(&mut durable_properties, property::WAIT, b"true");
        let retry = EscapeMessage {
            topic: &retry_topic,
            queue_id: fastrand::i32(0..group.retry_queue_nums),
            is_half_message: false,
            record: retried_record,
            properties: durable_properties,
        };
        let limit = if is_dead { 0 } else { max_reconsume_times };
        let hand_off = async {
            let sending = send_to_other_group(broker, &retry, limit);
            timeout(OTHER_GROUP_TIMEOUT, sending).await.ok().flatten()
        };
        let runtime = broker.pools.admin_requests.runtime();
        if runtime.block_on(hand_off).is_some() {
            return Ok(());
        }
    }

    if is_dead {
        let dead_letters = format!("{DLQ_GROUP_TOPIC_PREFIX}{group_name}");
        target = broker
            .metadata
            .topics
            .create_for_group(&dead_letters, DLQ_QUEUES, perm::READ | perm::WRITE, unit)
            .map_err(RequestError::unchanged)?;
    }
    if !target.is_registered() {
        // The topic may be new. Its record must come before its messages, or the broker would not
        // know it after a crash.
        let logged = broker.state_log.flush_metadata();
        logged.map_err(|error| RequestError::system_error(error.to_string()))?;
    }
    let queues = if is_dead {
        DLQ_QUEUES
    } else {
        group
            .retry_queue_nums
            .min(target.config.write_queue_nums.max(1))
    };
    let queue_id = fastrand::i32(0..queues.max(1));

    let message = BrokerProducedMessage {
        topic: &target,
        queue_id,
        flag: record.flag,
        sys_flag: record.sys_flag,
        born_timestamp: record.born_timestamp,
        born_host: record.born_host,
        reconsume_times: record.reconsume_times.saturating_add(1),
        prepared_transaction_offset: 0,
        body: record.body,
        properties: &String::from_utf8_lossy(&properties),
        delay_level: delay,
    };
    let epoch = broker.pending_send_acks.epoch();
    let appended = inner::put_message(broker, &message).map_err(|error| {
        broker
            .node
            .metrics
            .failed_sends
            .record(response_code::SYSTEM_ERROR);
        RequestError::system_error(error.to_string())
    })?;
    // The consumer commits behind the message next, and may do that on a slave.
    broker.wait_durable(appended.end_phy_offset, epoch)?;
    let stored_under = if delay > 0 {
        SCHEDULE_TOPIC
    } else {
        target.name()
    };
    broker.node.stats.put(
        &broker.node.stats.topic(stored_under),
        1,
        appended.end_phy_offset - appended.phy_offset,
    );
    let original = find_property(&properties, property::RETRY_TOPIC).unwrap_or_default();
    broker
        .node
        .stats
        .sent_back(&String::from_utf8_lossy(original), group_name);
    Ok(())
}

/// Sends a message to the retry topic of another broker group, as Java's consumer does after a failed
/// send-back (`DefaultMQPushConsumerImpl.sendMessageBackAsNormalMessage`). Its master makes it a dead
/// letter if it was retried more than `max_reconsume_times`. Returns `None` unless it is stored.
async fn send_to_other_group(
    broker: &BrokerState,
    retry: &EscapeMessage<'_>,
    max_reconsume_times: i32,
) -> Option<()> {
    let route = broker.routes.topic_route(retry.topic).await?;
    let destination = fastrand::choice(remote::destinations(&route, broker.node.name()))?;
    let request = remote::request(
        retry,
        &destination,
        INNER_PRODUCER_GROUP,
        Some(max_reconsume_times),
    );

    let client = &broker.other_masters_client;
    let response = client
        .invoke(&destination.address, request, OTHER_GROUP_TIMEOUT)
        .await;
    response.ok()?.is_success().then_some(())
}

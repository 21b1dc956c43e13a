//! Handles messages that a consumer sends back because it failed to consume them. Such a message
//! goes to the consumer group's retry topic, with a longer delay each time, and finally to the
//! dead-letter topic.

use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::access::AclActionSet;
use broker_core::delay::delivery::EscapeMessage;
use broker_core::delay::timer_shares::ScheduledRecord;
use broker_core::metadata::topic::{SCHEDULE_TOPIC, Topic, perm};
use broker_core::quota::QuotaLimiter;
use protocol::constants::{DLQ_GROUP_TOPIC_PREFIX, RETRY_GROUP_TOPIC_PREFIX};
use protocol::message::{MessageRecordView, find_property, property, set_property};
use protocol::{request_code, response_code};
use smallvec::SmallVec;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use super::retries::retry_properties;
use crate::append::inner::{self, BrokerProducedMessage};
use crate::append::remote;
use crate::authorization::{
    AccessControlledRequest, AclResources, Authorized, Principal, group_resource,
};
use crate::request_error::RequestError;

/// The number of queues of a dead-letter topic (upstream `DLQ_NUMS_PER_GROUP`).
const DLQ_QUEUES: i32 = 1;
/// Delay level of a message's first retry. Each further retry uses the next level.
const FIRST_RETRY_LEVEL: i32 = 3;
/// The timeout for finding another broker group and storing a retry there. It must be shorter than
/// 3 s, which is how long Go's client waits for the response to a send-back.
const OTHER_GROUP_TIMEOUT: Duration = Duration::from_secs(1);
/// The producer group of a retry that is sent to another broker group (upstream
/// `MixAll.CLIENT_INNER_PRODUCER_GROUP`).
const INNER_PRODUCER_GROUP: &str = "CLIENT_INNER_PRODUCER";

pub(crate) struct SendBackRequest {
    pub(crate) group: String,
    pub(crate) phy_offset: i64,
    /// The delay level of the retry. 0 selects the next level. A negative value sends the message
    /// to the dead-letter topic.
    pub(crate) delay_level: i32,
    /// The retry limit, or `None` to use the consumer group's limit.
    pub(crate) max_reconsume_times: Option<i32>,
    pub(crate) unit_mode: bool,
}

impl AccessControlledRequest for SendBackRequest {
    fn code(&self) -> i32 {
        request_code::CONSUMER_SEND_MSG_BACK
    }

    /// Returns only the consumer group as a resource to authorize. The permission on the topic is
    /// checked later, because the topic is known only once the message has been read.
    fn resources(&self) -> AclResources<'_> {
        SmallVec::inline([group_resource(&self.group)])
    }
}

/// Returns the quota that limits how fast `principal` may send messages back, if there is one.
pub(crate) fn retry_quota(principal: &Principal) -> Option<&Arc<QuotaLimiter>> {
    principal.quota().filter(|quota| quota.limits_retries())
}

/// Waits until the quota of `principal` allows a message to be sent back, however long that takes.
/// The caller must hold the returned permit until [`send_back`] has returned.
///
/// Send-backs wait for the quota one at a time. `is_consumer_present` is called when this message's
/// turn comes. If it returns false, the quota's delay is skipped, and the caller must not send the
/// message back.
pub(crate) async fn wait_for_retry_quota(
    broker: &BrokerState,
    principal: &Principal,
    is_consumer_present: impl FnOnce() -> bool,
) -> Option<OwnedSemaphorePermit> {
    let quota = retry_quota(principal)?;
    let turn = quota.retry_turn().await;

    if is_consumer_present() {
        let delay = quota.admit_retry(broker.node.clock.monotonic());
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
    }
    turn
}

/// Handles a message that a consumer has failed to consume. The message is at the log position
/// `request.phy_offset`. The function stores a copy of it, as a retry or as a dead letter.
///
/// If this broker group is read-only, the function first tries to hand the copy off to another
/// broker group. If the consumer group has no retry queues, nothing is stored and the request
/// succeeds.
///
/// The copy is charged to the user's quota, so the caller must first call [`wait_for_retry_quota`].
///
/// Blocks, because it reads the record and waits until the copy is durable.
pub(crate) fn send_back(
    broker: &Arc<BrokerState>,
    request: &Authorized<SendBackRequest>,
) -> Result<(), RequestError> {
    let group_name = &*request.group;
    let phy_offset = request.phy_offset;
    if !broker.node.is_master() {
        return Err(RequestError::system_error(broker.not_master().to_string()));
    }

    let config = broker.node.config();
    let user = request.principal().ordinary_user();
    let Some(group) = broker.find_or_create_group(&config, user, group_name)? else {
        return Err(RequestError::new(
            response_code::SUBSCRIPTION_GROUP_NOT_EXIST,
            format!("subscription group not exist, {group_name}"),
        ));
    };
    if group.retry_queue_nums <= 0 {
        return Ok(());
    }

    // The retry topic must be writable, even if the copy turns out to be a dead letter.
    let retry_topic_name = format!("{RETRY_GROUP_TOPIC_PREFIX}{group_name}");
    let retry_topic = find_or_create_group_topic(
        broker,
        user,
        &retry_topic_name,
        group.retry_queue_nums,
        request.unit_mode,
    )?;
    if !perm::is_writable(retry_topic.config.perm) {
        return Err(RequestError::system_error(format!(
            "the topic[{retry_topic_name}] sending message is forbidden"
        )));
    }

    // Read the original message. The client that sent the request needs the `Sub` permission on the
    // message's topic.
    let principal = request.principal();
    let required_access = (request.code(), AclActionSet::SUB);
    let bytes = principal.read_message(broker, required_access, Some(group_name), phy_offset)?;
    let record = bytes
        .as_ref()
        .and_then(|bytes| MessageRecordView::parse(bytes).ok());

    let Some(record) = record else {
        return Err(RequestError::system_error(format!(
            "look message by offset failed, {phy_offset}"
        )));
    };

    // The message becomes a dead letter if it has used up its retries, or if the consumer requests
    // a negative delay level. A dead letter is stored without a delay.
    let max_reconsume_times = request.max_reconsume_times.unwrap_or(group.retry_max_times);
    let requested_level = request.delay_level;
    let is_dead_letter = record.reconsume_times >= max_reconsume_times || requested_level < 0;
    let delay_level = if is_dead_letter {
        0
    } else {
        retry_delay_level(requested_level, record.reconsume_times)
    };
    let properties = retry_properties(&record, delay_level);

    if let Some(quota) = principal.quota() {
        let copy_bytes = record.body.len() + properties.len();
        quota.charge_retry(copy_bytes, broker.node.clock.monotonic());
    }

    // A read-only broker group may be about to be removed. The removal waits until the group's
    // retries and dead letters are consumed, so each new copy would delay it. Therefore, offer the
    // copy to another broker group first.
    if !perm::is_writable(config.broker_permission) {
        let retry = retry_for_other_group(
            &retry_topic_name,
            group.retry_queue_nums,
            record,
            &properties,
        );

        // Even a dead letter is handed off to the retry topic. A `retry_limit` of 0 makes the
        // receiving master turn the copy into a dead letter.
        let retry_limit = if is_dead_letter {
            0
        } else {
            max_reconsume_times
        };
        if hand_off(broker, &retry, retry_limit) {
            return Ok(());
        }
    }

    // The copy stays on this broker, so choose its topic and queue.
    let (target_topic, queue_count) = if is_dead_letter {
        let name = format!("{DLQ_GROUP_TOPIC_PREFIX}{group_name}");
        let dead_letter_topic =
            find_or_create_group_topic(broker, user, &name, DLQ_QUEUES, request.unit_mode)?;
        (dead_letter_topic, DLQ_QUEUES)
    } else {
        let writable_queues = retry_topic.config.write_queue_nums.max(1);
        (retry_topic, group.retry_queue_nums.min(writable_queues))
    };
    flush_metadata_if_unregistered(broker, &target_topic)?;
    let queue_id = fastrand::i32(0..queue_count.max(1));

    let message = BrokerProducedMessage {
        topic: &target_topic,
        queue_id,
        flag: record.flag,
        sys_flag: record.sys_flag,
        born_timestamp: record.born_timestamp,
        born_host: record.born_host,
        reconsume_times: record.reconsume_times.saturating_add(1),
        body: record.body,
        properties: &String::from_utf8_lossy(&properties),
        delay_level,
    };

    let appended_bytes = store_durably(broker, &message)?;
    count_delay_level_share(broker, principal, &message);
    record_send_back_stats(broker, group_name, &message, appended_bytes);
    Ok(())
}

/// Returns the delay level of a retry. A `requested_level` of 0 leaves the choice to the broker,
/// which raises the level with each retry.
fn retry_delay_level(requested_level: i32, reconsume_times: i32) -> i32 {
    if requested_level == 0 {
        FIRST_RETRY_LEVEL.saturating_add(reconsume_times)
    } else {
        requested_level
    }
}

/// Writes the pending metadata to the state log if `topic` is not registered with the name servers
/// yet. Such a topic may be new. Its metadata must be stored before its first message, or the
/// broker would not know the topic after a crash.
fn flush_metadata_if_unregistered(broker: &BrokerState, topic: &Topic) -> Result<(), RequestError> {
    if !topic.is_registered() {
        broker
            .state_log
            .flush_metadata()
            .map_err(|error| RequestError::system_error(error.to_string()))?;
    }
    Ok(())
}

/// Counts `copy`, the stored copy of a message that a consumer has sent back, in the statistics.
fn record_send_back_stats(
    broker: &BrokerState,
    group_name: &str,
    copy: &BrokerProducedMessage<'_>,
    appended_bytes: u64,
) {
    // A delayed retry is stored in the schedule topic until it is due, so it counts as a message of
    // that topic.
    let stats = &broker.node.stats;
    let stored_topic = if copy.delay_level > 0 {
        SCHEDULE_TOPIC
    } else {
        copy.topic.name()
    };
    let message_count = 1;
    stats.put(&stats.topic(stored_topic), message_count, appended_bytes);

    // Count the send-back for the original topic, but only if that topic exists. A client can put
    // any text into `RETRY_TOPIC`, and arbitrary text must not become a key of the statistics.
    let claimed_topic =
        find_property(copy.properties.as_bytes(), property::RETRY_TOPIC).unwrap_or_default();
    let claimed_name = String::from_utf8_lossy(claimed_topic);
    if let Some(original_topic) = broker.metadata.topics.get(&claimed_name) {
        stats.record_send_back(original_topic.name(), group_name);
    }
}

/// Counts a retry toward the share that an ordinary user has of the delayed messages. A retry waits
/// with a delay level, so it is such a message. It is accepted even if the share is used up,
/// because some consumers lose a message whose send-back is refused.
fn count_delay_level_share(
    broker: &BrokerState,
    principal: &Principal,
    retry: &BrokerProducedMessage<'_>,
) {
    let levels = broker.schedule.levels();
    let bytes = retry.body.len() + retry.properties.len();
    let now_ms = broker.node.clock.now_ms();
    let delayed = ScheduledRecord::with_delay_level(levels, retry.delay_level, bytes, now_ms);

    if let Some(record) = delayed
        && let Some(user) = principal.user_name()
        && !principal.is_administrator()
    {
        broker.delay_level_shares.count(user, record, now_ms);
    }
}

/// Returns a consumer group's retry or dead-letter topic, and creates it if it does not exist.
fn find_or_create_group_topic(
    broker: &BrokerState,
    user: Option<&str>,
    name: &str,
    queue_count: i32,
    unit_mode: bool,
) -> Result<Arc<Topic>, RequestError> {
    broker.admit_topic_with_queues(user, name, queue_count)?;
    broker
        .metadata
        .topics
        .create_for_group(name, queue_count, perm::READ | perm::WRITE, unit_mode)
        .map_err(RequestError::unchanged)
}

/// Appends a message and blocks until it is durable. Returns the number of bytes appended.
fn store_durably(
    broker: &Arc<BrokerState>,
    message: &BrokerProducedMessage<'_>,
) -> Result<u64, RequestError> {
    let epoch = broker.pending_send_acks.epoch();
    let appended = inner::put_message(broker, message).map_err(|error| {
        let failed_sends = &broker.node.metrics.failed_sends;
        failed_sends.record(response_code::SYSTEM_ERROR);
        RequestError::system_error(error.to_string())
    })?;

    // Wait until the copy of the message is durable. Once the consumer has the response, it commits
    // an offset past the original message, possibly on a slave. If the copy were lost after that,
    // the message would never be redelivered.
    broker.wait_durable(appended.end_phy_offset, epoch)?;
    Ok(appended.end_phy_offset - appended.phy_offset)
}

/// Builds a retry message from `record`, to be stored by another broker group.
fn retry_for_other_group<'a>(
    retry_topic: &'a str,
    queue_count: i32,
    mut record: MessageRecordView<'a>,
    properties: &[u8],
) -> EscapeMessage<'a> {
    record.reconsume_times = record.reconsume_times.saturating_add(1);

    // Set `WAIT=true`. With `WAIT=false`, the other group's master would acknowledge the message
    // before it is durable.
    let mut durable_properties = properties.to_vec();
    set_property(&mut durable_properties, property::WAIT, b"true");

    EscapeMessage {
        topic: retry_topic,
        queue_id: fastrand::i32(0..queue_count),
        is_half_message: false,
        record,
        properties: durable_properties,
    }
}

/// Sends a retry to another broker group, and blocks for up to [`OTHER_GROUP_TIMEOUT`]. Returns
/// whether the retry was stored.
fn hand_off(broker: &BrokerState, retry: &EscapeMessage<'_>, max_reconsume_times: i32) -> bool {
    let attempt = async {
        let sending = send_to_other_group(broker, retry, max_reconsume_times);
        timeout(OTHER_GROUP_TIMEOUT, sending).await.ok().flatten()
    };
    let runtime = broker.pools.admin_requests.runtime();
    runtime.block_on(attempt).is_some()
}

/// Sends a message to the retry topic of another broker group, as Java's consumer does after a
/// failed send-back (`DefaultMQPushConsumerImpl.sendMessageBackAsNormalMessage`).
///
/// The master of the other group makes the message a dead letter if the message was retried more
/// than `max_reconsume_times` times. Returns `Some` if the message was stored, and `None` after any
/// failure.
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

//! Messages that a consumer did not handle: their properties in the retry topic, and their way from
//! one retry topic to another when a group changes between pulls and pops.
//!
//! Messages that were pulled are retried through `%RETRY%<group>`, those that were popped through a
//! retry topic for each topic ([`PopSourceTopicKind::Retry`]). A consumer that pulls reads only the
//! first, one that pops only the second. Without this, a group that changes would leave messages
//! behind.

use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::metadata::topic::{MAX_RETRY_TOPIC_BYTES, Topic};
use broker_core::pop::{GroupTopicPopLeases, PopSourceTopicKind, PopTopicKindAndQueueId};
use bytes::Bytes;
use protocol::body::{SubscriptionGroupConfig, TopicConfig};
use protocol::constants::{DLQ_GROUP_TOPIC_PREFIX, RETRY_GROUP_TOPIC_PREFIX};
use protocol::message::{
    MessageIdBuffer, MessageRecordView, find_property, property, set_property,
};
use store::PutError;

use super::leases::record_at;
use crate::append::inner::{BrokerProducedMessage, append_inner, copy_of, own_topic};
use crate::append::properties::{LIGHT_QUEUE_PROPERTIES, remove_properties};

/// A group that has not asked for messages of a topic with pops for this long does not pop them.
const POP_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Messages that are moved together.
const MAX_BATCH_MESSAGES: usize = 64;
/// Limit for the wait until moved messages are on disk.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// When a consumer has first popped a message, in ms since 1970 (upstream).
const FIRST_POP_TIME: &str = "1ST_POP_TIME";

/// Properties of a returned message. The original topic and message id stay, the rest is set again.
pub(crate) fn retry_properties(record: &MessageRecordView<'_>, delay: i32) -> Vec<u8> {
    let mut properties = with_original_topic(record, record.topic);
    if find_property(&properties, property::ORIGIN_MESSAGE_ID).is_none() {
        let mut buffer = [0; size_of::<MessageIdBuffer>()];
        set_property(
            &mut properties,
            property::ORIGIN_MESSAGE_ID,
            record.message_id().format(&mut buffer).as_bytes(),
        );
    }
    if delay == 0 {
        // A dead letter must not enter the light queues of its message again.
        remove_properties(&mut properties, LIGHT_QUEUE_PROPERTIES);
    }
    set_property(&mut properties, property::WAIT, b"false");
    set_property(
        &mut properties,
        property::DELAY,
        delay.to_string().as_bytes(),
    );
    properties
}

/// The properties of a record with its original topic. Only a retry or a dead letter may name
/// another topic than its own.
fn with_original_topic(record: &MessageRecordView<'_>, topic: &[u8]) -> Vec<u8> {
    let mut properties = record.properties.to_vec();
    let was_returned = [RETRY_GROUP_TOPIC_PREFIX, DLQ_GROUP_TOPIC_PREFIX]
        .iter()
        .any(|prefix| record.topic.starts_with(prefix.as_bytes()));
    if !was_returned || find_property(&properties, property::RETRY_TOPIC).is_none() {
        set_property(&mut properties, property::RETRY_TOPIC, topic);
    }
    properties
}

/// The retry topics that hold only what this group has popped from this topic.
pub(crate) fn pop_retry_topics(broker: &BrokerState, group: &str, topic: &str) -> Vec<String> {
    let metadata = &broker.metadata;
    let is_shared = |name: &str| {
        let pulling = &name[RETRY_GROUP_TOPIC_PREFIX.len()..];
        metadata.groups.find(pulling).is_some() || metadata.is_retry_topic_of_other(name, group)
    };
    [PopSourceTopicKind::Retry, PopSourceTopicKind::RetryV2]
        .iter()
        .map(|source| source.topic(group, topic).into_owned())
        .filter(|name| metadata.topics.get(name).is_some() && !is_shared(name))
        .collect()
}

/// The topic for a new retry of what a group has popped from `topic`. It is created if it is
/// missing, which blocks, and belongs to the group from now on.
fn claim_pop_retry_topic(
    broker: &BrokerState,
    group: &str,
    topic: &str,
) -> Result<Arc<Topic>, PutError> {
    let kind = if broker.node.config().enable_retry_topic_v2 {
        PopSourceTopicKind::RetryV2
    } else {
        broker.metadata.pop_retry_kind(group, topic)
    };
    let name = kind.topic(group, topic);
    let mut retry_topic = own_topic(broker, &name)?;
    let topics = &broker.metadata.topics;
    if broker.node.config().use_separate_retry_queue
        && let Some(original) = topics.get(topic)
    {
        let queues = original
            .config
            .read_queue_nums
            .max(original.config.write_queue_nums);
        // It never shrinks, because its last queues may have retries.
        if retry_topic.config.read_queue_nums < queues {
            topics.update([TopicConfig {
                read_queue_nums: queues,
                write_queue_nums: queues,
                ..retry_topic.config.clone()
            }])?;
            retry_topic = own_topic(broker, &name)?;
        }
    }
    let offsets = &broker.metadata.offsets;
    for id in 0..retry_topic.config.read_queue_nums.max(1) {
        if offsets.query(group, &name, id).is_none() {
            offsets.advance(group, &name, id, broker.store.min_offset(&name, id));
        }
    }
    Ok(retry_topic)
}

/// Where a message goes that was not acknowledged in time.
pub(super) struct PopRedeliveryTarget {
    pub(super) topic: Arc<Topic>,
    queue_id: i32,
    properties: String,
}

impl PopRedeliveryTarget {
    /// The copy of the message, which counts one more attempt.
    pub(super) fn copy_of<'a>(
        &'a self,
        record: &MessageRecordView<'a>,
    ) -> BrokerProducedMessage<'a> {
        BrokerProducedMessage {
            queue_id: self.queue_id,
            reconsume_times: record.reconsume_times.saturating_add(1),
            ..copy_of(record, &self.topic, &self.properties)
        }
    }
}

/// The target for a message that was popped from a queue of `topic`, or of its retry topic.
pub(super) fn redelivery_target(
    broker: &BrokerState,
    settings: &SubscriptionGroupConfig,
    (topic, queue_id): (&str, i32),
    record: &MessageRecordView<'_>,
    pop_time: i64,
) -> Result<PopRedeliveryTarget, PutError> {
    let group = &settings.group_name;
    let is_dead = record.reconsume_times >= settings.retry_max_times;
    let target = if is_dead {
        dead_letter_topic(broker, group)?
    } else {
        claim_pop_retry_topic(broker, group, topic)?
    };
    let properties = returned_properties(record, topic, pop_time, is_dead);
    let keeps_queue = !is_dead
        && broker.node.config().use_separate_retry_queue
        && queue_id < target.config.read_queue_nums;
    Ok(PopRedeliveryTarget {
        topic: target,
        queue_id: if keeps_queue { queue_id } else { 0 },
        properties: String::from_utf8_lossy(&properties).into_owned(),
    })
}

fn returned_properties(
    record: &MessageRecordView<'_>,
    topic: &str,
    pop_time: i64,
    is_dead: bool,
) -> Vec<u8> {
    let mut properties = with_original_topic(record, topic.as_bytes());
    if find_property(&properties, FIRST_POP_TIME).is_none() {
        let time = pop_time.to_string();
        set_property(&mut properties, FIRST_POP_TIME, time.as_bytes());
    }
    if !is_dead {
        return properties;
    }
    let returned = MessageRecordView {
        properties: &properties,
        ..*record
    };
    retry_properties(&returned, 0)
}

/// Moves retries of groups that have changed between pulls and pops. `since` is when this broker
/// became master.
pub(super) fn migrate_retries(broker: &Arc<BrokerState>, since: Duration) {
    let now = broker.node.clock.monotonic();
    let pops = |topic_leases: &GroupTopicPopLeases| {
        let asked = topic_leases
            .lock()
            .and_then(|lease_queues| lease_queues.last_pop_at);
        asked.is_some_and(|asked| now.saturating_sub(asked) < POP_IDLE_TIMEOUT)
    };
    for topic_leases in broker.pop_leases.all().iter().filter(|one| pops(one)) {
        migrate_to_pop(broker, topic_leases);
    }
    // Consumers that popped before this broker became master have to ask first.
    if now.saturating_sub(since) < POP_IDLE_TIMEOUT {
        return;
    }
    for (group, members) in broker.clients.consumers.all() {
        let for_pulls = format!("{RETRY_GROUP_TOPIC_PREFIX}{group}");
        if members.subscription(&for_pulls).is_none() {
            continue;
        }
        for topic in members.subscriptions().into_keys() {
            let is_popping = || {
                broker
                    .pop_leases
                    .find(&group, &topic)
                    .is_some_and(|one| pops(&one))
            };
            if topic.starts_with(RETRY_GROUP_TOPIC_PREFIX) || is_popping() {
                continue;
            }
            for source in [PopSourceTopicKind::Retry, PopSourceTopicKind::RetryV2] {
                let stored = source.topic(&group, &topic);
                // Java's client of 5.x pulls from this topic itself if its broker assigns queues
                // (400).
                if members.subscription(&stored).is_none() {
                    migrate_to_pull(broker, &group, &topic, source);
                }
            }
        }
    }
}

/// Moves what a group has left in its retry topic for pops to the one that it pulls from.
fn migrate_to_pull(
    broker: &Arc<BrokerState>,
    group: &str,
    topic: &str,
    topic_kind: PopSourceTopicKind,
) {
    let stored = topic_kind.topic(group, topic);
    let from = broker.metadata.topics.get(&stored);
    let Some(from) = from.filter(|_| broker.metadata.owns_pop_retry_topic(&stored, group)) else {
        return;
    };
    let target = format!("{RETRY_GROUP_TOPIC_PREFIX}{group}");
    for id in 0..from.config.read_queue_nums {
        let queue = PopTopicKindAndQueueId { topic_kind, id };
        let next = || {
            let topic_leases = broker.pop_leases.find(group, topic)?;
            let lease_queues = topic_leases.lock()?;
            Some(lease_queues.queues.get(&queue)?.next_pop_offset())
        };
        let moved = move_all(broker, group, &from, id, next(), |_| {
            Ok((own_topic(broker, &target)?, topic.to_owned()))
        });
        if let Some(next) = moved
            && let Some(topic_leases) = broker.pop_leases.find(group, topic)
            && let Some(mut lease_queues) = topic_leases.lock()
            && let Some(leases) = lease_queues.queues.get_mut(&queue)
        {
            leases.advance(next);
        }
    }
}

/// Moves what a group has left in the retry topic for pulls to those that it pops from.
fn migrate_to_pop(broker: &Arc<BrokerState>, topic_leases: &GroupTopicPopLeases) {
    let group = &*topic_leases.group;
    let stored = format!("{RETRY_GROUP_TOPIC_PREFIX}{group}");
    let members = broker.clients.consumers.group(group);
    if members.is_some_and(|members| members.subscription(&stored).is_some())
        || broker.metadata.is_retry_topic_of_other(&stored, group)
    {
        return;
    }
    let Some(from) = broker.metadata.topics.get(&stored) else {
        return;
    };
    for queue_id in 0..from.config.read_queue_nums {
        move_all(broker, group, &from, queue_id, None, |record| {
            let topic = record.property(property::RETRY_TOPIC);
            let topic = topic
                .and_then(|topic| std::str::from_utf8(topic).ok())
                .unwrap_or(&topic_leases.topic);
            let target = if may_have_pop_retry_topic(broker, group, topic) {
                claim_pop_retry_topic(broker, group, topic)?
            } else {
                dead_letter_topic(broker, group)?
            };
            Ok((target, topic.to_owned()))
        });
    }
}

/// Whether the group pops this topic, or could begin to. The name may come from a client.
fn may_have_pop_retry_topic(broker: &BrokerState, group: &str, topic: &str) -> bool {
    let metadata = &broker.metadata;
    let config = broker.node.config();
    broker.pop_leases.find(group, topic).is_some()
        || metadata.topics.get(topic).is_some()
            && metadata.offsets.check_room(&config, group, topic).is_ok()
            && PopSourceTopicKind::Retry.topic(group, topic).len() <= MAX_RETRY_TOPIC_BYTES
}

/// It is created if it is missing, which blocks.
fn dead_letter_topic(broker: &BrokerState, group: &str) -> Result<Arc<Topic>, PutError> {
    own_topic(broker, &format!("{DLQ_GROUP_TOPIC_PREFIX}{group}"))
}

/// Moves all messages behind the group's offset, or behind `next`, and commits the new offset.
/// `target` returns the topic to which a message goes, and its original topic. Returns the new
/// offset if something was moved.
fn move_all(
    broker: &Arc<BrokerState>,
    group: &str,
    from: &Topic,
    queue_id: i32,
    next: Option<i64>,
    target: impl Fn(&MessageRecordView<'_>) -> Result<(Arc<Topic>, String), PutError>,
) -> Option<i64> {
    let store = &broker.store;
    let offsets = &broker.metadata.offsets;
    let name = from.name();
    let (min, max) = store.offset_range(name, queue_id).ok()?;
    let committed = offsets.query(group, name, queue_id);
    let first = next.or(committed).unwrap_or(min).max(min);
    let mut at = first;
    while at < max {
        let end = max.min(at + i64::try_from(MAX_BATCH_MESSAGES).unwrap_or(1));
        let records: Result<Vec<Bytes>, _> = (at..end)
            .filter_map(|offset| record_at(broker, name, queue_id, offset).transpose())
            .collect();
        let Ok(records) = records else { break };
        if let Err(error) = copy(broker, &records, &target) {
            tracing::warn!(group, topic = name, %error, "retries of a group that has changed between pulls and pops are moved later");
            break;
        }
        at = end;
        offsets.advance(group, name, queue_id, at);
    }
    if at > first {
        tracing::info!(
            group,
            topic = name,
            messages = at - first,
            "moved retries, because the group has changed between pulls and pops"
        );
    }
    (at > first).then_some(at)
}

/// Returns when the copies are on disk, so that the offset may be committed.
fn copy(
    broker: &Arc<BrokerState>,
    records: &[Bytes],
    target: impl Fn(&MessageRecordView<'_>) -> Result<(Arc<Topic>, String), PutError>,
) -> Result<(), PutError> {
    let epoch = broker.pending_send_acks.epoch();
    let mut end = 0;
    for bytes in records {
        let Ok(record) = MessageRecordView::parse(bytes) else {
            continue;
        };
        let (topic, original) = target(&record)?;
        let mut properties = with_original_topic(&record, original.as_bytes());
        if topic.name().starts_with(DLQ_GROUP_TOPIC_PREFIX) {
            remove_properties(&mut properties, LIGHT_QUEUE_PROPERTIES);
        }
        let properties = String::from_utf8_lossy(&properties);
        let message = copy_of(&record, &topic, &properties);
        end = append_inner(broker, &[message])?.end_phy_offset;
    }
    let is_safe = broker.wait_written(end, epoch) && broker.store.wait_flushed(end, FLUSH_TIMEOUT);
    if is_safe {
        Ok(())
    } else {
        Err(PutError::Busy("the log was not flushed in time"))
    }
}

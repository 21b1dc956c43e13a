//! Retries of messages that a consumer has failed to process. This module sets the properties of
//! retried messages. It also migrates them between retry topics when a group switches between
//! pulling and popping.
//!
//! Pulled messages are retried through `%RETRY%<group>`. Popped messages are retried through a
//! separate retry topic for each source topic ([`PopSourceTopicKind::Retry`]). A consumer reads
//! only the kind of retry topic that matches its mode. Without the migration, a group that switches
//! modes would leave retries unconsumed.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::metadata::topic::{MAX_RETRY_TOPIC_BYTES, Topic};
use broker_core::pop::{GroupTopicPopLeases, PopQueueId, PopSourceTopicKind};
use broker_core::quota::QuotaLimiter;
use bytes::Bytes;
use protocol::body::{SubscriptionGroupConfig, TopicConfig};
use protocol::constants::{DLQ_GROUP_TOPIC_PREFIX, RETRY_GROUP_TOPIC_PREFIX};
use protocol::message::{
    MessageIdBuffer, MessageRecordView, find_property, property, set_property,
};
use store::PutError;

use super::leases::record_at;
use crate::append::inner::{BrokerProducedMessage, append_inner, copy_of, on_demand_topic};
use crate::append::properties::{LIGHT_QUEUE_PROPERTIES, remove_properties};

/// If a consumer group sends no pop request for a topic for this long, the group no longer counts
/// as popping that topic.
const POP_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of messages that are moved between retry topics in one batch.
const MAX_BATCH_MESSAGES: usize = 64;
/// The size at which a batch of moved messages is full.
const BATCH_BYTES: usize = 1 << 20;
/// How many batches of one queue are moved before the thread returns to its other work.
const BATCHES_PER_TURN: usize = 16;
/// The timeout for flushing moved messages.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// The property that says when a message was first popped, in ms since 1970, as in upstream.
const FIRST_POP_TIME: &str = "1ST_POP_TIME";

/// Returns the properties for a message that a consumer has sent back. `delay` is the delay level
/// of the retry, or 0 for a dead letter. The original topic and message id are preserved; `WAIT`
/// and `DELAY` are overwritten.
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
        // A dead letter must not be dispatched to the light queues of the original message again.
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

/// Returns the properties of `record`, with `RETRY_TOPIC` set to the original topic `topic`. If the
/// record is a retry or a dead letter that already has `RETRY_TOPIC`, the existing value is kept.
/// In any other record, an existing value is overwritten, because it can only have come from the
/// producer.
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

/// Returns the names of the existing pop retry topics for `group` and `topic`. A name is left out
/// if it is also the name of another group's retry topic.
pub(crate) fn pop_retry_topics(broker: &BrokerState, group: &str, topic: &str) -> Vec<String> {
    let metadata = &broker.metadata;
    let is_shared = |name: &str| {
        let pulling_group = &name[RETRY_GROUP_TOPIC_PREFIX.len()..];
        metadata.groups.find(pulling_group).is_some()
            || metadata.is_retry_topic_of_other(name, group)
    };
    [PopSourceTopicKind::Retry, PopSourceTopicKind::RetryV2]
        .iter()
        .map(|source| source.topic(group, topic).into_owned())
        .filter(|name| metadata.topics.get(name).is_some() && !is_shared(name))
        .collect()
}

/// Returns the retry topic for messages that a group has popped from `topic`, and marks the retry
/// topic as belonging to that group. Creates the retry topic if it is missing, which blocks the
/// thread.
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
    let retry_topic_name = kind.topic(group, topic);
    let mut retry_topic = on_demand_topic(broker, &retry_topic_name)?;

    // With separate retry queues, the retry topic needs as many queues as the original topic.
    let topics = &broker.metadata.topics;
    if broker.node.config().use_separate_retry_queue
        && let Some(original) = topics.get(topic)
    {
        let queue_count = original
            .config
            .read_queue_nums
            .max(original.config.write_queue_nums);
        // Only ever add queues, because a removed queue might still have retries.
        if retry_topic.config.read_queue_nums < queue_count {
            topics.update([TopicConfig {
                read_queue_nums: queue_count,
                write_queue_nums: queue_count,
                ..retry_topic.config.clone()
            }])?;
            retry_topic = on_demand_topic(broker, &retry_topic_name)?;
        }
    }

    // Different pairs of a group and a topic can yield the same retry topic name. The owner of a
    // retry topic is the group that has committed offsets in it. So claim the topic by giving this
    // group an offset in each queue.
    let offsets = &broker.metadata.offsets;
    for queue_id in 0..retry_topic.config.read_queue_nums.max(1) {
        if offsets.query(group, &retry_topic_name, queue_id).is_none() {
            offsets.advance(
                group,
                &retry_topic_name,
                queue_id,
                broker.store.min_offset(&retry_topic_name, queue_id),
            );
        }
    }
    Ok(retry_topic)
}

/// Where a popped message is copied to if it was not acknowledged in time.
pub(super) struct PopRedeliveryTarget {
    pub(super) topic: Arc<Topic>,
    queue_id: i32,
    properties: String,
}

impl PopRedeliveryTarget {
    /// The copy of the message, with its reconsume count increased by one.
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

/// Returns where to redeliver a message that was popped from `topic` or from its retry topic. The
/// target is the retry topic, or the dead-letter topic if the message has run out of retries.
pub(super) fn redelivery_target(
    broker: &BrokerState,
    settings: &SubscriptionGroupConfig,
    (topic, queue_id): (&str, i32),
    record: &MessageRecordView<'_>,
    pop_time: i64,
) -> Result<PopRedeliveryTarget, PutError> {
    let group = &settings.group_name;
    let is_dead_letter = record.reconsume_times >= settings.retry_max_times;
    let target = if is_dead_letter {
        dead_letter_topic(broker, group)?
    } else {
        claim_pop_retry_topic(broker, group, topic)?
    };

    let properties = returned_properties(record, topic, pop_time, is_dead_letter);
    let keeps_queue = !is_dead_letter
        && broker.node.config().use_separate_retry_queue
        && queue_id < target.config.read_queue_nums;
    Ok(PopRedeliveryTarget {
        topic: target,
        queue_id: if keeps_queue { queue_id } else { 0 },
        properties: String::from_utf8_lossy(&properties).into_owned(),
    })
}

/// The properties of the copy of a popped message in its retry topic or dead-letter topic.
fn returned_properties(
    record: &MessageRecordView<'_>,
    topic: &str,
    pop_time: i64,
    is_dead_letter: bool,
) -> Vec<u8> {
    let mut properties = with_original_topic(record, topic.as_bytes());
    if find_property(&properties, FIRST_POP_TIME).is_none() {
        let time = pop_time.to_string();
        set_property(&mut properties, FIRST_POP_TIME, time.as_bytes());
    }
    if !is_dead_letter {
        return properties;
    }

    let returned = MessageRecordView {
        properties: &properties,
        ..*record
    };
    retry_properties(&returned, 0)
}

/// Moves the remaining retries of each group that has switched between pulling and popping. This is
/// needed because each of the two modes has its own retry topics, and a consumer normally reads
/// only those of its current mode.
///
/// `became_master_at` is when this broker became master, on the monotonic clock.
///
/// One call moves only a part of a long queue. Returns whether any message was moved, in which case
/// the caller should call again soon.
pub(super) fn migrate_retries(broker: &Arc<BrokerState>, became_master_at: Duration) -> bool {
    let now = broker.node.clock.monotonic();
    let was_popped_recently = |topic_leases: &GroupTopicPopLeases| {
        let last_pop_at = topic_leases
            .lock()
            .and_then(|lease_queues| lease_queues.last_pop_at);
        last_pop_at.is_some_and(|time| now.saturating_sub(time) < POP_IDLE_TIMEOUT)
    };

    // From pull to pop: a group that pops gets the messages that remain in its pull retry topic.
    let mut has_moved = false;
    for topic_leases in broker.pop_leases.all() {
        if was_popped_recently(&topic_leases) {
            has_moved |= migrate_to_pop(broker, &topic_leases);
        }
    }

    // The move from pop to pull requires that the group has not popped recently. A new master knows
    // of no earlier pops, so it first gives popping consumers time to show up.
    if now.saturating_sub(became_master_at) < POP_IDLE_TIMEOUT {
        return has_moved;
    }

    // From pop to pull: a group pulls if its members subscribe to its pull retry topic. For each
    // topic that the group no longer pops, move the messages that remain in the pop retry topics.
    for (group, members) in broker.clients.consumers.all() {
        let pull_retry_topic = format!("{RETRY_GROUP_TOPIC_PREFIX}{group}");
        if members.subscription(&pull_retry_topic).is_none() {
            continue;
        }

        for topic in members.subscriptions().into_keys() {
            let is_popping = || {
                let topic_leases = broker.pop_leases.find(&group, &topic);
                topic_leases.is_some_and(|topic_leases| was_popped_recently(&topic_leases))
            };
            if topic.starts_with(RETRY_GROUP_TOPIC_PREFIX) || is_popping() {
                continue;
            }

            for topic_kind in [PopSourceTopicKind::Retry, PopSourceTopicKind::RetryV2] {
                let pop_retry_topic = topic_kind.topic(&group, &topic);
                // Leave a pop retry topic alone if a member subscribes to it. The Java client 5.x
                // subscribes to that topic when it lets the broker assign its queues
                // (QUERY_ASSIGNMENT).
                if members.subscription(&pop_retry_topic).is_none() {
                    has_moved |= migrate_to_pull(broker, &group, &topic, topic_kind);
                }
            }
        }
    }
    has_moved
}

/// Moves the messages in a group's pop retry topic for `topic` to the group's pull retry topic.
/// This is needed after the group has switched from popping `topic` to pulling it, because the
/// group then no longer reads its pop retry topic. `topic_kind` selects the naming scheme of the
/// pop retry topic. Returns whether any message was moved.
fn migrate_to_pull(
    broker: &Arc<BrokerState>,
    group: &str,
    topic: &str,
    topic_kind: PopSourceTopicKind,
) -> bool {
    let source_name = topic_kind.topic(group, topic);
    let Some(source) = broker.metadata.topics.get(&source_name) else {
        return false;
    };

    // Different pairs of a group and a topic can yield the same name, so the retry topic may belong
    // to another group.
    if !broker.metadata.owns_pop_retry_topic(&source_name, group) {
        return false;
    }

    let pull_retry_topic = format!("{RETRY_GROUP_TOPIC_PREFIX}{group}");
    let mut has_moved = false;
    for id in 0..source.config.read_queue_nums {
        let queue = PopQueueId { topic_kind, id };
        let next_pop_offset = || {
            let topic_leases = broker.pop_leases.find(group, topic)?;
            let lease_queues = topic_leases.lock()?;
            Some(lease_queues.queues.get(&queue)?.next_pop_offset())
        };

        // Move only the messages that were never popped. A popped message is *on lease* to its
        // consumer until it is acknowledged, and is redelivered anyway when that lease expires.
        let migration = QueueMigration {
            group,
            source: &source,
            queue_id: id,
            start_offset: next_pop_offset(),
            // These messages were charged when they entered the pop retry topic.
            quota: None,
        };
        let new_offset = move_queue_messages(broker, &migration, |_record| {
            let target = on_demand_topic(broker, &pull_retry_topic)?;
            let original_topic = topic.to_owned();
            Ok((target, original_topic))
        });
        has_moved |= new_offset.is_some();

        // Later pops must skip the moved messages.
        if let Some(new_offset) = new_offset
            && let Some(topic_leases) = broker.pop_leases.find(group, topic)
            && let Some(mut lease_queues) = topic_leases.lock()
            && let Some(leases) = lease_queues.queues.get_mut(&queue)
        {
            leases.advance(new_offset);
        }
    }
    has_moved
}

/// Moves the messages in a group's pull retry topic to the group's pop retry topics. This is needed
/// after the group has switched from pulling to popping, because it then no longer reads its pull
/// retry topic. `topic_leases` names the group and one topic that the group pops.
///
/// Does nothing while a member still pulls the pull retry topic. Also does nothing if the topic
/// with that name is really a pop retry topic of another group, since the two kinds of names can
/// collide. Returns whether any message was moved.
fn migrate_to_pop(broker: &Arc<BrokerState>, topic_leases: &GroupTopicPopLeases) -> bool {
    let group = &*topic_leases.group;
    let source_name = format!("{RETRY_GROUP_TOPIC_PREFIX}{group}");
    let members = broker.clients.consumers.group(group);
    let is_still_pulled =
        members.is_some_and(|members| members.subscription(&source_name).is_some());
    if is_still_pulled || broker.metadata.is_retry_topic_of_other(&source_name, group) {
        return false;
    }
    let Some(source) = broker.metadata.topics.get(&source_name) else {
        return false;
    };

    // Charge the copies to the retry quota, because a group could cause unlimited copying by
    // switching back and forth.
    let quota = topic_leases
        .lock()
        .and_then(|lease_queues| lease_queues.retry_quota.clone());

    let mut has_moved = false;
    for queue_id in 0..source.config.read_queue_nums {
        let migration = QueueMigration {
            group,
            source: &source,
            queue_id,
            start_offset: None,
            quota: quota.as_deref(),
        };
        let new_offset = move_queue_messages(broker, &migration, |record| {
            // The pull retry topic holds the retries of all topics of the group, so each retry
            // names its original topic in a property. Without that property, assume the topic that
            // the group pops. If the original topic cannot have a pop retry topic, the retry
            // becomes a dead letter.
            let original_topic = record
                .property(property::RETRY_TOPIC)
                .and_then(|original_topic| std::str::from_utf8(original_topic).ok())
                .unwrap_or(&topic_leases.topic);
            let target = if may_have_pop_retry_topic(broker, group, original_topic) {
                claim_pop_retry_topic(broker, group, original_topic)?
            } else {
                dead_letter_topic(broker, group)?
            };
            Ok((target, original_topic.to_owned()))
        });
        has_moved |= new_offset.is_some();
    }
    has_moved
}

/// Whether `group` may have a pop retry topic for `topic`. That is the case if the group already
/// pops the topic, or could begin to pop it. The topic name may come from a client, so it is not
/// trusted.
fn may_have_pop_retry_topic(broker: &BrokerState, group: &str, topic: &str) -> bool {
    let metadata = &broker.metadata;
    let config = broker.node.config();
    if broker.pop_leases.find(group, topic).is_some() {
        return true;
    }

    // The retry topic needs new consumer offsets. With access control, these may have to be charged
    // to a user's share. No user is known here, so return false in that case.
    let needs_share =
        config.has_access_control() && broker.needs_share_of_offsets(&config, group, topic);
    metadata.topics.get(topic).is_some()
        && !needs_share
        && metadata.offsets.check_room(&config, group, topic).is_ok()
        && PopSourceTopicKind::Retry.topic(group, topic).len() <= MAX_RETRY_TOPIC_BYTES
}

/// Returns the group's dead-letter topic. If the topic is missing, creates it, which blocks the
/// thread.
fn dead_letter_topic(broker: &BrokerState, group: &str) -> Result<Arc<Topic>, PutError> {
    on_demand_topic(broker, &format!("{DLQ_GROUP_TOPIC_PREFIX}{group}"))
}

/// A queue of a retry topic whose messages have to be moved.
#[derive(Clone, Copy)]
struct QueueMigration<'a> {
    group: &'a str,
    source: &'a Topic,
    queue_id: i32,
    /// The offset of the first message to move, or `None` to start at the committed offset.
    start_offset: Option<i64>,
    /// The quota to which the copies are charged.
    quota: Option<&'a QuotaLimiter>,
}

/// Moves the retry messages in one queue to other topics, and commits the group's offset past the
/// moved messages.
///
/// For each message, `target_of` returns the destination topic and the name of the topic to which
/// the message was originally sent.
///
/// Stops at the first error, when the quota is used up, or after [`BATCHES_PER_TURN`] batches. A
/// later call moves the rest. Returns the offset after the last moved message, or `None` if nothing
/// was moved.
fn move_queue_messages(
    broker: &Arc<BrokerState>,
    migration: &QueueMigration<'_>,
    target_of: impl Fn(&MessageRecordView<'_>) -> Result<(Arc<Topic>, String), PutError>,
) -> Option<i64> {
    let QueueMigration {
        group,
        source,
        queue_id,
        start_offset,
        quota,
    } = *migration;
    let clock = &broker.node.clock;
    let store = &broker.store;
    let offsets = &broker.metadata.offsets;
    let source_name = source.name();
    let (min_offset, max_offset) = store.offset_range(source_name, queue_id).ok()?;

    // If the move starts at the committed offset, end any pending offset reset. The reset would
    // keep `advance` from committing, so the same messages would be moved again and again. The
    // reset is not lost, because its target is already the committed offset.
    if start_offset.is_none() {
        offsets.take_reset(group, source_name, queue_id);
    }
    let committed = offsets.query(group, source_name, queue_id);
    let first_offset = start_offset
        .or(committed)
        .unwrap_or(min_offset)
        .max(min_offset);

    let mut cursor = first_offset;
    for _ in 0..BATCHES_PER_TURN {
        let is_over_quota =
            quota.is_some_and(|quota| !quota.redelivery_delay(clock.monotonic()).is_zero());
        if cursor >= max_offset || is_over_quota {
            break;
        }
        let Some((records, batch_end)) = read_batch(broker, migration, cursor..max_offset) else {
            break;
        };

        if let Err(error) = copy_to_targets(broker, &records, &target_of) {
            tracing::warn!(group, topic = source_name, %error, "cannot move the retries of a group that has switched between pulling and popping; will try again");
            break;
        }
        if let Some(quota) = quota {
            quota.charge_retry(records.iter().map(Bytes::len).sum(), clock.monotonic());
        }

        cursor = batch_end;
        offsets.advance(group, source_name, queue_id, cursor);
    }

    if cursor == first_offset {
        return None;
    }
    tracing::info!(
        group,
        topic = source_name,
        messages = cursor - first_offset,
        "moved retries, because the group has changed between pulls and pops"
    );
    Some(cursor)
}

/// Reads the first batch of the records at `offsets`. Returns the records and the offset after the
/// batch, or `None` if a read has failed.
fn read_batch(
    broker: &Arc<BrokerState>,
    migration: &QueueMigration<'_>,
    offsets: Range<i64>,
) -> Option<(Vec<Bytes>, i64)> {
    // In a Raft log, the batch becomes one entry, which must fit into a segment.
    let full_batch_bytes = if broker.node.config().enable_dleger_commit_log {
        BATCH_BYTES.min(broker.store.segment_size() as usize / 8)
    } else {
        BATCH_BYTES
    };

    let mut records = Vec::new();
    let mut bytes = 0;
    let mut batch_end = offsets.start;
    for offset in offsets.take(MAX_BATCH_MESSAGES) {
        let record = record_at(broker, migration.source.name(), migration.queue_id, offset).ok()?;
        bytes += record.as_ref().map_or(0, Bytes::len);
        records.extend(record);
        batch_end = offset + 1;
        if bytes >= full_batch_bytes {
            break;
        }
    }
    Some((records, batch_end))
}

/// Copies each record to another topic. For each record, `target_of` returns that topic, and the
/// name of the topic to which the message was originally sent. Waits until the copies are flushed,
/// so that the caller may commit an offset past the records.
fn copy_to_targets(
    broker: &Arc<BrokerState>,
    records: &[Bytes],
    target_of: impl Fn(&MessageRecordView<'_>) -> Result<(Arc<Topic>, String), PutError>,
) -> Result<(), PutError> {
    let mut copies = Vec::new();
    for bytes in records {
        let Ok(record) = MessageRecordView::parse(bytes) else {
            continue;
        };

        let (target_topic, original_topic) = target_of(&record)?;
        let mut properties = with_original_topic(&record, original_topic.as_bytes());

        // The original message may have been dispatched to light queues (LMQ). If the copy is a
        // dead letter, it must not be dispatched to those queues again.
        if target_topic.name().starts_with(DLQ_GROUP_TOPIC_PREFIX) {
            remove_properties(&mut properties, LIGHT_QUEUE_PROPERTIES);
        }
        let properties = String::from_utf8_lossy(&properties).into_owned();
        copies.push((record, target_topic, properties));
    }
    if copies.is_empty() {
        return Ok(());
    }

    // If the *ack epoch* changes before the copies are written, the log may have lost them, and
    // `wait_written` fails.
    let ack_epoch = broker.pending_send_acks.epoch();

    // Append all copies or none. After a partial append, the next attempt would duplicate the
    // copies that were appended.
    let messages: Vec<_> = copies
        .iter()
        .map(|(record, topic, properties)| copy_of(record, topic, properties))
        .collect();
    let log_end = append_inner(broker, &messages)?.end_phy_offset;

    let is_durable = broker.wait_written(log_end, ack_epoch)
        && broker.store.wait_flushed(log_end, FLUSH_TIMEOUT);
    if is_durable {
        Ok(())
    } else {
        Err(PutError::Busy("the log was not flushed in time"))
    }
}

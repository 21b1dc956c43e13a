//! Redelivers unacknowledged POP messages after our broker has taken over a store from Apache's
//! broker (5.x).
//!
//! Apache's broker appends a *checkpoint* for each batch that a consumer has popped, and a record
//! for each acknowledgement. Checkpoints and acknowledgements wait as timer messages, and enter the
//! revive topic when the batch's invisible time expires. Our master then copies the unacknowledged
//! messages to the group's retry topic, as upstream's `PopReviveService` does. Our master stores
//! its progress in upstream's format, so that Apache's broker can resume the work.
//!
//! Our broker itself writes no checkpoints, see [`broker_core::pop`].

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::metadata::topic::REVIVE_TOPIC_PREFIX;
use broker_core::pop::PopSourceTopicKind;
use broker_core::pop::queue::MAX_BATCH;
use broker_core::service::ServiceWakeupSignal;
use protocol::body::SubscriptionGroupConfig;
use protocol::json;
use protocol::message::{MessageRecordView, property};
use serde::Deserialize;
use store::PutError;

use super::leases::record_at;
use super::retries::redelivery_target;
use crate::append::inner::append_inner;

/// The consumer group that tracks the progress in the revive topic. The group's committed offset
/// points at the last processed record, not at the next one.
const GROUP: &str = "CID_RMQ_SYS_REVIVE_GROUP";
/// The longest time, in ms, from the expiry of a batch until its acknowledgements enter the revive
/// topic. The value includes a margin, because timer messages have a precision of only one second.
const ACK_GRACE_MS: i64 = 5_000;
/// If at least this many timer messages are not indexed yet, timer delivery counts as lagging. Such
/// a backlog typically occurs just after the broker has started. A smaller backlog consists only of
/// new arrivals.
const MAX_UNINDEXED_TIMERS: i64 = 1_000;
/// The number of records that are read from the revive topic at a time.
const RECORDS_PER_READ: usize = 1_024;
/// The timeout of one wait for the log to flush the messages that were copied to retry topics.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// Time between two attempts while the store is busy.
const BUSY_PAUSE: Duration = Duration::from_millis(20);

/// Identifies a popped batch. Upstream's records have these fields (`PopCheckPoint`, `AckMsg`).
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Hash)]
struct PopCheckpointKey {
    #[serde(rename = "t")]
    topic: String,
    #[serde(rename = "c")]
    group: String,
    #[serde(rename = "q")]
    queue_id: i32,
    #[serde(rename = "so")]
    start_offset: i64,
    #[serde(rename = "pt")]
    pop_time: i64,
}

impl PopCheckpointKey {
    /// The topic that the consumer subscribes to, even if the batch came from a retry topic.
    fn original_topic(&self) -> &str {
        [PopSourceTopicKind::Retry, PopSourceTopicKind::RetryV2]
            .iter()
            .find_map(|source| source.original_topic(&self.group, &self.topic))
            .unwrap_or(&self.topic)
    }
}

#[derive(Debug, Deserialize)]
struct PopCheckpoint {
    #[serde(flatten)]
    key: PopCheckpointKey,
    #[serde(rename = "it")]
    invisible_ms: i64,
    /// A bit for each message that was acknowledged before the checkpoint was written.
    #[serde(rename = "bm", default)]
    acked_bits: i32,
    #[serde(rename = "n", default)]
    count: u8,
    /// The offset of each message relative to the first one. If this is empty, the messages are
    /// consecutive.
    #[serde(rename = "d", default)]
    offset_diffs: Vec<i64>,
}

#[derive(Debug, Deserialize)]
struct PopAckRecord {
    #[serde(flatten)]
    key: PopCheckpointKey,
    #[serde(rename = "ao", default)]
    offset: i64,
    /// The acknowledged offsets, if this is a batch acknowledgement.
    #[serde(rename = "aol", default)]
    offsets: Vec<i64>,
}

impl PopCheckpoint {
    /// When the invisible time of the batch expires, in ms since 1970.
    fn expires_at_ms(&self) -> i64 {
        self.key.pop_time.saturating_add(self.invisible_ms)
    }

    /// The offsets of the messages that were unacknowledged when the checkpoint was written.
    fn unacked_offsets(&self) -> impl Iterator<Item = i64> {
        let count = usize::from(self.count).max(self.offset_diffs.len());
        (0..count.min(MAX_BATCH))
            .filter(|bit| self.acked_bits & (1 << bit) == 0)
            .map(|bit| {
                let distance = self.offset_diffs.get(bit).copied().unwrap_or(bit as i64);
                self.key.start_offset.saturating_add(distance)
            })
    }
}

/// The records of popped batches (*checkpoints*) for which acknowledgements may still arrive.
#[derive(Debug, Default)]
struct UnackedPopCheckpoints {
    /// The checkpoints by their offset in the revive topic.
    by_revive_offset: BTreeMap<i64, PopCheckpoint>,
    acked_offsets: HashMap<PopCheckpointKey, Vec<i64>>,
    /// The latest expiry time among the batches that have been read so far. Records arrive in the
    /// revive topic in the order of their expiry times.
    latest_expiry_ms: i64,
}

impl UnackedPopCheckpoints {
    /// Adds the record at this offset of the revive topic. `tag` is `ck` for a checkpoint, `ack`
    /// for an acknowledgement of one message, or `bAck` for an acknowledgement of several messages.
    /// Returns false if the record cannot be parsed.
    fn add(&mut self, offset: i64, tag: &[u8], body: &[u8]) -> bool {
        match tag {
            b"ck" => {
                let Ok(checkpoint) = json::from_slice::<PopCheckpoint>(body) else {
                    return false;
                };
                self.latest_expiry_ms = self.latest_expiry_ms.max(checkpoint.expires_at_ms());
                self.by_revive_offset.insert(offset, checkpoint);
            }
            b"ack" | b"bAck" => {
                let Ok(acknowledgement) = json::from_slice::<PopAckRecord>(body) else {
                    return false;
                };
                let PopAckRecord {
                    key,
                    offset,
                    mut offsets,
                } = acknowledgement;
                if tag == b"ack" {
                    offsets.push(offset);
                }
                self.acked_offsets.entry(key).or_default().extend(offsets);
            }
            _ => return false,
        }
        true
    }

    /// Removes the batches that expired before `time`. Returns each with the offsets of its
    /// unacknowledged messages.
    fn take_expired(&mut self, time: i64) -> Vec<(PopCheckpointKey, Vec<i64>)> {
        let expired = self
            .by_revive_offset
            .extract_if(.., |_, checkpoint| checkpoint.expires_at_ms() < time);

        let mut batches = Vec::new();
        for (_, checkpoint) in expired {
            let acked = self
                .acked_offsets
                .remove(&checkpoint.key)
                .unwrap_or_default();
            let unacked = checkpoint
                .unacked_offsets()
                .filter(|offset| !acked.contains(offset))
                .collect();
            batches.push((checkpoint.key, unacked));
        }
        batches
    }
}

/// Redelivers the messages that were popped from Apache's broker and not acknowledged in time. That
/// broker records each popped batch as a checkpoint in the revive topic.
///
/// Does nothing if the revive topic does not exist, which means that Apache's broker never used
/// this store.
pub(super) fn redeliver_expired(broker: &Arc<BrokerState>, signal: &ServiceWakeupSignal) {
    let cluster = &broker.node.settings.raw_config.broker_cluster_name;
    let revive_topic_name = format!("{REVIVE_TOPIC_PREFIX}{cluster}");
    let Some(revive_topic) = broker.metadata.topics.get(&revive_topic_name) else {
        return;
    };

    let clock_cutoff_ms = settled_before_by_clock_ms(broker);

    for queue_id in 0..revive_topic.config.read_queue_nums {
        if signal.is_stopped() {
            return;
        }
        if let Err(error) = redeliver_from_queue(
            broker,
            &revive_topic_name,
            queue_id,
            clock_cutoff_ms,
            signal,
        ) {
            tracing::warn!(%error, "cannot yet redeliver messages that were popped from another broker; will try again");
        }
    }
}

/// Returns a cutoff time that is derived from the clock. Every checkpoint that expired before the
/// cutoff is *settled*: all its acknowledgements have entered the revive topic.
///
/// Acknowledgements reach the revive topic as timer messages. If timer delivery lags, they may
/// arrive late, so no cutoff can be derived from the clock. The result is then `i64::MIN`.
fn settled_before_by_clock_ms(broker: &BrokerState) -> i64 {
    let now = broker.node.clock.now_ms();
    let (lag_seconds, unindexed_count) = broker.timers.delivery_lag();
    let is_timer_index_open = broker.timers.undelivered().is_some();

    // A few unindexed timer messages are just new arrivals, and do not count as lag.
    let are_timers_current =
        is_timer_index_open && lag_seconds == 0 && unindexed_count < MAX_UNINDEXED_TIMERS;
    if are_timers_current {
        now - ACK_GRACE_MS
    } else {
        i64::MIN
    }
}

/// Redelivers the messages that were popped from Apache's broker, which used this store before, and
/// that were not acknowledged in time.
///
/// Apache's broker writes two kinds of records to the revive topic `topic`: a *checkpoint* for each
/// popped batch, and the acknowledgements. A checkpoint *expires* when its batch's invisible time
/// ends. It is *pending* while acknowledgements for its batch may still be unread, and *settled*
/// afterwards.
///
/// This function reads one queue of the revive topic, redelivers the unacknowledged messages of
/// each settled checkpoint, and commits how far the queue was processed.
///
/// If a checkpoint expired before `clock_cutoff_ms`, all its acknowledgements are known to be in
/// the revive topic already.
fn redeliver_from_queue(
    broker: &Arc<BrokerState>,
    topic: &str,
    queue_id: i32,
    clock_cutoff_ms: i64,
    signal: &ServiceWakeupSignal,
) -> Result<(), PutError> {
    let store = &broker.store;
    let offsets = &broker.metadata.offsets;
    let (min_offset, max_offset) = store.offset_range(topic, queue_id)?;
    let last_processed = offsets.query(GROUP, topic, queue_id);
    let mut next_offset = last_processed
        .map_or(0, |offset| offset + 1)
        .max(min_offset);
    let mut committed_resume_offset = next_offset;

    let mut pending_checkpoints = UnackedPopCheckpoints::default();
    while next_offset < max_offset && !signal.is_stopped() {
        let units = store.query_consume_queue(topic, queue_id, next_offset, RECORDS_PER_READ)?;
        if units.is_empty() {
            break;
        }

        for (offset, (position, ..)) in (next_offset..).zip(&units) {
            let is_readable =
                read_revive_record(broker, offset, *position, &mut pending_checkpoints)?;
            if !is_readable {
                tracing::warn!(
                    topic,
                    queue_id,
                    offset,
                    "a record about popped messages cannot be read"
                );
            }
        }
        next_offset += i64::try_from(units.len()).unwrap_or(i64::MAX);

        // Checkpoints enter the queue in the order of their expiry. A checkpoint's acknowledgements
        // enter the queue at most `ACK_GRACE_MS` after its expiry. So a checkpoint is settled if it
        // expired more than `ACK_GRACE_MS` before the latest checkpoint that has been read.
        let mut settled_before_ms = pending_checkpoints.latest_expiry_ms - ACK_GRACE_MS;

        // At the end of the queue, no acknowledgement is unread. So the checkpoints that expired
        // before `clock_cutoff_ms` are settled too.
        if next_offset >= max_offset {
            settled_before_ms = settled_before_ms.max(clock_cutoff_ms);
        }
        let settled = pending_checkpoints.take_expired(settled_before_ms);
        copy_to_retry_topics(broker, &settled, signal)?;

        // The next call must resume at the first pending checkpoint. The committed offset is that
        // of the last processed record, so it is one less than the offset at which to resume.
        let first_pending = pending_checkpoints.by_revive_offset.keys().next();
        let resume_offset = first_pending.copied().unwrap_or(next_offset);
        if resume_offset > committed_resume_offset {
            offsets.commit(GROUP, topic, queue_id, resume_offset - 1);
            committed_resume_offset = resume_offset;
        }
    }
    Ok(())
}

/// Reads the record at `offset` of a revive queue, and adds it to `checkpoints`. `position` is the
/// record's log position. Returns false if the record is missing or cannot be parsed.
fn read_revive_record(
    broker: &BrokerState,
    offset: i64,
    position: i64,
    checkpoints: &mut UnackedPopCheckpoints,
) -> Result<bool, PutError> {
    let Ok(phy_offset) = u64::try_from(position) else {
        return Ok(false);
    };
    let Some(bytes) = broker.store.record_at_known_position(phy_offset)? else {
        return Ok(false);
    };
    let Ok(record) = MessageRecordView::parse(&bytes) else {
        return Ok(false);
    };
    let tag = record.property(property::TAGS).unwrap_or_default();
    Ok(checkpoints.add(offset, tag, record.body))
}

/// Copies the unacknowledged messages of expired checkpoints to their retry topics, and waits until
/// the copies are flushed. A *checkpoint* is the record that Apache's broker has written for a
/// popped batch. `expired` holds each checkpoint's key, with the queue offsets of the batch's
/// unacknowledged messages.
///
/// If this function fails, the next attempt copies all messages again, which creates duplicates. So
/// the function avoids failing: `copy_message` waits while the store is busy, and skips a message
/// that can never be stored.
fn copy_to_retry_topics(
    broker: &Arc<BrokerState>,
    expired: &[(PopCheckpointKey, Vec<i64>)],
    signal: &ServiceWakeupSignal,
) -> Result<(), PutError> {
    // The *epoch* is a counter that changes whenever appended messages may have been lost. Read the
    // epoch before appending the copies, so that the wait at the end notices if they are lost.
    let epoch = broker.pending_send_acks.epoch();

    // Read every message once before appending any copy. Otherwise a read error could come after
    // some copies were appended, and the next attempt would duplicate those copies. Discard the
    // messages after this check, because together they may not fit into memory.
    for (key, offsets) in expired {
        if broker.metadata.groups.find(&key.group).is_some() {
            for offset in offsets {
                record_at(broker, &key.topic, key.queue_id, *offset)?;
            }
        }
    }

    let mut last_copy_end = 0;
    let mut copied_count = 0;
    for (key, offsets) in expired {
        // If the consumer group was deleted, nobody would read the copies.
        let Some(group_config) = broker.metadata.groups.find(&key.group) else {
            continue;
        };
        for offset in offsets {
            if let Some(copy_end) = copy_message(broker, &group_config, key, *offset, signal)? {
                last_copy_end = copy_end;
                copied_count += 1;
            }
        }
    }
    if copied_count == 0 {
        return Ok(());
    }

    // Wait until the copies are flushed. Give up if the service is stopping, or if the copies may
    // be lost because the epoch has changed or the store has failed.
    while !(broker.wait_written(last_copy_end, epoch)
        && broker.store.wait_flushed(last_copy_end, FLUSH_TIMEOUT))
    {
        let may_be_lost =
            broker.pending_send_acks.epoch() != epoch || broker.store.poisoned().is_some();
        if may_be_lost || signal.is_stopped() {
            return Err(PutError::Busy("the log was not flushed"));
        }
    }

    tracing::info!(
        messages = copied_count,
        "messages that were popped from Apache's broker and not acknowledged are handed out again"
    );
    for (key, _) in expired {
        broker
            .suspended_polls
            .wake_pop(key.original_topic(), &key.group);
    }
    Ok(())
}

/// Appends a copy of an unacknowledged message, so that the message is delivered again. The message
/// is at `offset` in the queue that `checkpoint_key` names.
///
/// Returns the log position after the copy. Returns `None` if the message is gone, or if the copy
/// can never be stored.
fn copy_message(
    broker: &Arc<BrokerState>,
    group_config: &SubscriptionGroupConfig,
    checkpoint_key: &PopCheckpointKey,
    offset: i64,
    signal: &ServiceWakeupSignal,
) -> Result<Option<u64>, PutError> {
    let Some(bytes) = record_at(
        broker,
        &checkpoint_key.topic,
        checkpoint_key.queue_id,
        offset,
    )?
    else {
        tracing::warn!(
            group = checkpoint_key.group,
            topic = checkpoint_key.topic,
            queue_id = checkpoint_key.queue_id,
            offset,
            "a message that was not acknowledged is no longer in the log"
        );
        return Ok(None);
    };
    let Ok(record) = MessageRecordView::parse(&bytes) else {
        return Ok(None);
    };

    let append_copy = || {
        let source_queue = (checkpoint_key.original_topic(), checkpoint_key.queue_id);
        let target = redelivery_target(
            broker,
            group_config,
            source_queue,
            &record,
            checkpoint_key.pop_time,
        )?;
        append_inner(broker, &[target.copy_of(&record)])
    };

    loop {
        match append_copy() {
            Ok(appended) => return Ok(Some(appended.end_phy_offset)),
            Err(PutError::Busy(_)) if !signal.is_stopped() => {
                // The store's buffers are full. Let the store write and flush them, and then try
                // again.
                broker.store.drive();
                let written = broker.store.written_offset();
                broker.store.wait_flushed(written, FLUSH_TIMEOUT);
                signal.sleep(BUSY_PAUSE);
            }
            Err(
                error @ (PutError::MessageTooLarge { .. }
                | PutError::TopicTooLong(_)
                | PutError::PropertiesTooLong(_)),
            ) => {
                // These errors are permanent, so skip the message.
                tracing::error!(
                    group = checkpoint_key.group,
                    topic = checkpoint_key.topic,
                    queue_id = checkpoint_key.queue_id,
                    offset,
                    %error,
                    "a message that was not acknowledged cannot be handed out again"
                );
                return Ok(None);
            }
            Err(error) => return Err(error),
        }
    }
}

/// Reads each line as a record: its tag, a space and its body.
#[cfg(any(test, feature = "fuzz"))]
pub(crate) fn fuzz(lines: &[u8]) {
    let mut pending = UnackedPopCheckpoints::default();
    for (offset, line) in (0..).zip(lines.split(|byte| *byte == b'\n')) {
        let mut parts = line.splitn(2, |byte| *byte == b' ');
        let tag = parts.next().unwrap_or_default();
        pending.add(offset, tag, parts.next().unwrap_or_default());
    }
    for time in [pending.latest_expiry_ms - ACK_GRACE_MS, i64::MAX] {
        for (_, messages) in pending.take_expired(time) {
            assert!(messages.len() <= MAX_BATCH);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The records in this test have the format that Apache's broker 5.3.3 writes.
    #[test]
    fn unacknowledged_messages_are_found_in_checkpoints() {
        let mut open = UnackedPopCheckpoints::default();
        let batch = r#""bn":"b","c":"G","pt":1000,"q":2,"so":7,"t":"T""#;
        let checkpoint =
            format!(r#"{{"bm":2,{batch},"d":[0,1,3,4,9],"it":60000,"n":5,"ro":0,"rp":null}}"#);
        assert!(open.add(0, b"ck", checkpoint.as_bytes()));
        assert!(open.add(1, b"ack", format!(r#"{{"ao":10,{batch}}}"#).as_bytes()));

        let several = format!(r#"{{"ao":0,"aol":[7,11],{batch}}}"#);
        assert!(open.add(2, b"bAck", several.as_bytes()));
        let other = format!(r#"{{"ao":16,{}}}"#, batch.replace("1000", "1001"));
        assert!(open.add(3, b"ack", other.as_bytes()));
        assert!(!open.add(4, b"ck", b"{}") && !open.add(5, b"", b""));
        assert_eq!(open.take_expired(61_000), []);

        let ended = open.take_expired(61_001);
        let messages: Vec<_> = ended
            .iter()
            .map(|(key, open)| (&*key.topic, &**open))
            .collect();
        assert_eq!(messages, [("T", &[16][..])]);
        assert_eq!(open.take_expired(i64::MAX), []);
    }
}

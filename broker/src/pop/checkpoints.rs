//! What Apache's broker (5.x) has left of popped messages, when ours takes over its store.
//!
//! Apache's broker appends a *checkpoint* for each batch that a consumer has popped, and a record
//! for each acknowledgement. They wait as timer messages, and come into a topic of their own when
//! the time of the batch is over. A master of ours then copies the messages that were not
//! acknowledged to the group's retry topic, as upstream's `PopReviveService` does. The progress is
//! stored in the same form, so Apache's broker can continue here.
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
use protocol::json;
use protocol::message::{MessageRecordView, property};
use serde::Deserialize;
use store::PutError;

use super::leases::record_at;
use super::retries::redelivery_target;
use crate::append::inner::append_inner;

/// This group's offset is the last record that is done, not the next one.
const GROUP: &str = "CID_RMQ_SYS_REVIVE_GROUP";
/// Acknowledgements come into the topic at most this long after the end of their batch's time, in
/// ms. Timers have a precision of a second.
const SLACK: i64 = 5_000;
/// With more timer messages that were not looked at, the broker has just started.
const MAX_UNREAD: i64 = 1_000;
/// Number of records that are read together.
const UNITS: usize = 1_024;
/// Limit for the wait until copies are on disk.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// Time between two attempts while the store is busy.
const BUSY_PAUSE: Duration = Duration::from_millis(20);

/// A batch that was popped. Upstream's records have these fields (`PopCheckPoint`, `AckMsg`).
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
    /// The distances of the messages from the first one. Without them, the messages follow each
    /// other.
    #[serde(rename = "d", default)]
    offset_diffs: Vec<i64>,
}

#[derive(Debug, Deserialize)]
struct PopAckRecord {
    #[serde(flatten)]
    key: PopCheckpointKey,
    #[serde(rename = "ao", default)]
    offset: i64,
    /// Set if there are several.
    #[serde(rename = "aol", default)]
    offsets: Vec<i64>,
}

impl PopCheckpoint {
    /// When the time of the batch is over.
    fn end(&self) -> i64 {
        self.key.pop_time.saturating_add(self.invisible_ms)
    }

    /// The messages that were not acknowledged before the checkpoint was written.
    fn messages(&self) -> impl Iterator<Item = i64> {
        let count = usize::from(self.count).max(self.offset_diffs.len());
        (0..count.min(MAX_BATCH))
            .filter(|bit| self.acked_bits & 1 << bit == 0)
            .map(|bit| {
                let distance = self.offset_diffs.get(bit).copied().unwrap_or(bit as i64);
                self.key.start_offset.saturating_add(distance)
            })
    }
}

/// Checkpoints whose acknowledgements may still come.
#[derive(Debug, Default)]
struct UnackedPopCheckpoints {
    /// By their offset.
    by_revive_offset: BTreeMap<i64, PopCheckpoint>,
    acked_offsets: HashMap<PopCheckpointKey, Vec<i64>>,
    /// The latest end of a batch. Records come in the order of these times.
    latest_revive_time_ms: i64,
}

impl UnackedPopCheckpoints {
    /// Adds a record. Returns false if it cannot be read.
    fn add(&mut self, offset: i64, tag: &[u8], body: &[u8]) -> bool {
        match tag {
            b"ck" => {
                let Ok(checkpoint) = json::from_slice::<PopCheckpoint>(body) else {
                    return false;
                };
                self.latest_revive_time_ms = self.latest_revive_time_ms.max(checkpoint.end());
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

    /// Removes the batches whose time was over before `time`. Returns them with their messages that
    /// were not acknowledged.
    fn take_ended(&mut self, time: i64) -> Vec<(PopCheckpointKey, Vec<i64>)> {
        let ended = self
            .by_revive_offset
            .extract_if(.., |_, one| one.end() < time);
        let ended: Vec<PopCheckpoint> = ended.map(|(_, checkpoint)| checkpoint).collect();
        ended
            .into_iter()
            .map(|checkpoint| {
                let done = self
                    .acked_offsets
                    .remove(&checkpoint.key)
                    .unwrap_or_default();
                let messages = checkpoint
                    .messages()
                    .filter(|at| !done.contains(at))
                    .collect();
                (checkpoint.key, messages)
            })
            .collect()
    }
}

/// Copies messages back whose time is over. Does nothing if Apache's broker never had this store.
pub(super) fn finish(broker: &Arc<BrokerState>, signal: &ServiceWakeupSignal) {
    let cluster = &broker.node.settings.raw_config.broker_cluster_name;
    let name = format!("{REVIVE_TOPIC_PREFIX}{cluster}");
    let Some(topic) = broker.metadata.topics.get(&name) else {
        return;
    };
    let now = broker.node.clock.now_ms();
    // While timers are late, acknowledgements may be missing. Timer messages that arrive at this
    // moment are none.
    let (late, unread) = broker.timers.delivery_lag();
    let is_open = broker.timers.undelivered().is_some();
    let is_complete = is_open && late == 0 && unread < MAX_UNREAD;
    let until = if is_complete { now - SLACK } else { i64::MIN };
    for queue_id in 0..topic.config.read_queue_nums {
        if signal.is_stopped() {
            return;
        }
        if let Err(error) = finish_queue(broker, &name, queue_id, until, signal) {
            tracing::warn!(%error, "messages that were popped from another broker are handed out later");
        }
    }
}

fn finish_queue(
    broker: &Arc<BrokerState>,
    topic: &str,
    queue_id: i32,
    until: i64,
    signal: &ServiceWakeupSignal,
) -> Result<(), PutError> {
    let store = &broker.store;
    let offsets = &broker.metadata.offsets;
    let (min, max) = store.offset_range(topic, queue_id)?;
    let done = offsets.query(GROUP, topic, queue_id);
    let mut next = done.map_or(0, |done| done + 1).max(min);
    let mut committed = next;
    let mut open = UnackedPopCheckpoints::default();
    while next < max && !signal.is_stopped() {
        let units = store.query_consume_queue(topic, queue_id, next, UNITS)?;
        if units.is_empty() {
            break;
        }
        for (offset, (position, ..)) in (next..).zip(&units) {
            let bytes =
                u64::try_from(*position).map_or(Ok(None), |at| store.record_at_known(at))?;
            let record = bytes.as_deref().map(MessageRecordView::parse);
            let is_read = record.is_some_and(|record| {
                record.is_ok_and(|record| {
                    let tag = record.property(property::TAGS).unwrap_or_default();
                    open.add(offset, tag, record.body)
                })
            });
            if !is_read {
                tracing::warn!(
                    topic,
                    queue_id,
                    offset,
                    "a record about popped messages cannot be read"
                );
            }
        }
        next += i64::try_from(units.len()).unwrap_or(i64::MAX);
        let time = if next < max {
            open.latest_revive_time_ms - SLACK
        } else {
            until.max(open.latest_revive_time_ms - SLACK)
        };
        copy_back(broker, &open.take_ended(time), signal)?;
        let first = open.by_revive_offset.keys().next();
        let all_before = first.copied().unwrap_or(next);
        if all_before > committed {
            offsets.commit(GROUP, topic, queue_id, all_before - 1);
            committed = all_before;
        }
    }
    Ok(())
}

/// Returns when the copies are on disk. After an error, all of them are copied again later, so it
/// waits while the store is only busy, and leaves out what can never be stored.
fn copy_back(
    broker: &Arc<BrokerState>,
    ended: &[(PopCheckpointKey, Vec<i64>)],
    signal: &ServiceWakeupSignal,
) -> Result<(), PutError> {
    let epoch = broker.pending_send_acks.epoch();
    // Fail before the first append, or every attempt would copy the readable messages again. The
    // records are not kept, because together they may not fit into memory.
    for (key, open) in ended {
        if broker.metadata.groups.find(&key.group).is_some() {
            for offset in open {
                record_at(broker, &key.topic, key.queue_id, *offset)?;
            }
        }
    }
    let mut end = 0;
    let mut messages = 0;
    for (key, open) in ended {
        // Without the group, nobody will ever read the copy.
        let Some(settings) = broker.metadata.groups.find(&key.group) else {
            continue;
        };
        let original = [PopSourceTopicKind::Retry, PopSourceTopicKind::RetryV2]
            .iter()
            .find_map(|source| source.original(&key.group, &key.topic))
            .unwrap_or(&key.topic);
        for offset in open {
            let Some(bytes) = record_at(broker, &key.topic, key.queue_id, *offset)? else {
                tracing::warn!(
                    group = key.group,
                    topic = key.topic,
                    queue_id = key.queue_id,
                    offset,
                    "a message that was not acknowledged is no longer in the log"
                );
                continue;
            };
            let Ok(record) = MessageRecordView::parse(&bytes) else {
                continue;
            };
            let copy = || {
                let from = (original, key.queue_id);
                let target = redelivery_target(broker, &settings, from, &record, key.pop_time)?;
                append_inner(broker, &[target.copy_of(&record)])
            };
            let copied = loop {
                match copy() {
                    Err(PutError::Busy(_)) if !signal.is_stopped() => {
                        broker.store.drive();
                        let written = broker.store.written_offset();
                        broker.store.wait_flushed(written, FLUSH_TIMEOUT);
                        signal.sleep(BUSY_PAUSE);
                    }
                    copied => break copied,
                }
            };
            match copied {
                Ok(copied) => {
                    end = copied.end_phy_offset;
                    messages += 1;
                }
                Err(
                    error @ (PutError::MessageTooLarge { .. }
                    | PutError::TopicTooLong(_)
                    | PutError::PropertiesTooLong(_)),
                ) => tracing::error!(
                    group = key.group,
                    topic = key.topic,
                    queue_id = key.queue_id,
                    offset,
                    %error,
                    "a message that was not acknowledged cannot be handed out again"
                ),
                Err(error) => return Err(error),
            }
        }
    }
    if messages == 0 {
        return Ok(());
    }
    while !(broker.wait_written(end, epoch) && broker.store.wait_flushed(end, FLUSH_TIMEOUT)) {
        let is_lost =
            broker.pending_send_acks.epoch() != epoch || broker.store.poisoned().is_some();
        if is_lost || signal.is_stopped() {
            return Err(PutError::Busy("the log was not flushed"));
        }
    }
    tracing::info!(
        messages,
        "messages that were popped from Apache's broker and not acknowledged are handed out again"
    );
    for (key, _) in ended {
        for source in [
            PopSourceTopicKind::Retry,
            PopSourceTopicKind::RetryV2,
            PopSourceTopicKind::Topic,
        ] {
            if let Some(topic) = source.original(&key.group, &key.topic) {
                broker.suspended_polls.wake_pop(topic, &key.group);
                break;
            }
        }
    }
    Ok(())
}

/// Reads each line as a record: its tag, a space and its body.
#[cfg(any(test, feature = "fuzz"))]
pub(crate) fn fuzz(lines: &[u8]) {
    let mut open = UnackedPopCheckpoints::default();
    for (offset, line) in (0..).zip(lines.split(|byte| *byte == b'\n')) {
        let mut parts = line.splitn(2, |byte| *byte == b' ');
        let tag = parts.next().unwrap_or_default();
        open.add(offset, tag, parts.next().unwrap_or_default());
    }
    for time in [open.latest_revive_time_ms - SLACK, i64::MAX] {
        for (_, messages) in open.take_ended(time) {
            assert!(messages.len() <= MAX_BATCH);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records as a broker 5.3.3 writes them.
    #[test]
    fn what_was_not_acknowledged_is_found() {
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
        assert_eq!(open.take_ended(61_000), []);

        let ended = open.take_ended(61_001);
        let messages: Vec<_> = ended
            .iter()
            .map(|(key, open)| (&*key.topic, &**open))
            .collect();
        assert_eq!(messages, [("T", &[16][..])]);
        assert_eq!(open.take_ended(i64::MAX), []);
    }
}

//! The records of the state log, and the merged result of a sequence of them. Plain data without
//! I/O.
//!
//! The body of a record starts with one byte for the format version. Each line after that is one
//! [`StateLogRow`] in JSON. When you add a new kind of row, either raise the version, or wrap the
//! row in [`StateLogRow::Optional`].

use std::collections::BTreeMap;

use protocol::body::{SetMessageRequestModeRequestBody, TopicConfig};
use protocol::json;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use store::{LightQueueMap, ReadError, TimerDeliveryProgress};

use super::interrupted::DeliveryIntent;
use crate::client::rebalance_lock::QueueLockStateLogRow;
use crate::forks::ForkRow;
use crate::lite::LiteSubscriptionRow;
use crate::metadata::changes::SubscriptionGroupRow;
use crate::metadata::offset::{ConsumerOffsetRow, StateLogOffsetTable};

const VERSION: u8 = 3;
/// The body of a record without rows, which does not change the state.
pub(super) const NO_ROWS: &[u8] = &[VERSION];
/// Maximum number of queues or positions in one row, so that a long list can be split between
/// records.
pub(super) const ITEMS_PER_ROW: usize = 32;

/// The kind of a state record. The kind is stored as the record's message tag, so snapshots can be
/// found by reading only the ConsumeQueue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StateLogRecordKind {
    Changes,
    /// A part of a snapshot. The part takes effect only if the log also contains the `SnapshotEnd`
    /// record of that snapshot.
    SnapshotPart,
    /// The last part of a snapshot.
    SnapshotEnd,
}

impl StateLogRecordKind {
    pub(super) fn tag(self) -> &'static str {
        match self {
            Self::Changes => "changes",
            Self::SnapshotPart => "snapshot-part",
            Self::SnapshotEnd => "snapshot-end",
        }
    }

    pub(super) fn tags_code(self) -> i64 {
        protocol::message::tags_code(Some(self.tag().as_bytes()))
    }
}

/// One fact about the state. A row holds absolute values and never a difference, so applying it
/// twice is harmless.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub(super) enum StateLogRow {
    /// Created or changed topics.
    Topics(Vec<TopicConfig>),
    /// Created or changed consumer groups.
    Groups(Vec<SubscriptionGroupRow>),
    /// Users, encrypted by [`super::AclUserRecordCipher`].
    Users(String),
    Offsets(ConsumerOffsetRow),
    RequestMode(SetMessageRequestModeRequestBody),
    /// The progress of one delay level: all of its messages below the given queue offset have been
    /// delivered.
    DelayLevel {
        level: i32,
        offset: i64,
    },
    Timers(TimerDeliveryProgress),
    /// See [`DeliveryIntent::source_phy_offsets`].
    Delivering(Vec<u64>),
    /// The log positions of delayed messages that have already been delivered. The recorded
    /// delivery progress may not include these messages yet. This row occurs only in snapshots.
    Delivered(Vec<u64>),
    /// The topic was deleted. The deletion applies to all of the topic's data that lies before
    /// `position` in the log. If `position` is `None`, the log position of the record that contains
    /// this row is used.
    TopicDeleted {
        topic: String,
        position: Option<u64>,
    },
    GroupDeleted {
        group: String,
        /// Whether the consumer offsets of the deleted group are deleted too.
        offsets: bool,
    },
    /// The next offset of each queue that has ever had a message. An offset is `None` if its queue
    /// could not be read. This row occurs only in snapshots.
    QueueEnds {
        topic: String,
        ends: Vec<(i32, Option<i64>)>,
    },
    /// The next offset of each listed light queue. The offset is 0 if the queue was removed.
    LightQueueEnds(OffsetsByLightQueueName),
    /// A group's consumer offsets on light queues. This row occurs only in snapshots.
    OffsetsByLightQueueName {
        group: String,
        offsets: OffsetsByLightQueueName,
    },
    QueueLock(QueueLockStateLogRow),
    LiteSubscriptions(LiteSubscriptionRow),
    Forks(ForkRow),
    /// The last row of a snapshot.
    SnapshotEnd {
        /// Queue offset of the snapshot's first record.
        first: i64,
        /// A log position. The log was at least this long when the snapshot's queue ends were read.
        position: u64,
    },
    /// A row that brokers may skip if they do not know its kind. This lets a later version add new
    /// kinds of rows. This version knows no optional rows, so it skips them all.
    #[serde(skip_serializing)]
    Optional(IgnoredAny),
}

/// A list of light queues with one offset each. The common prefix of the queue names is stored only
/// once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OffsetsByLightQueueName {
    prefix: String,
    /// The offset of each queue, by its name without the prefix.
    queues: Vec<(String, i64)>,
}

impl OffsetsByLightQueueName {
    /// Splits `queues` into lists that each fit into one row. Each item of `queues` is a full queue
    /// name with an offset.
    pub(super) fn chunks<N: AsRef<str>>(queues: &[(N, i64)]) -> impl Iterator<Item = Self> {
        queues.chunks(ITEMS_PER_ROW).map(|chunk| {
            // Shorten the first name until it is a prefix of all names in the chunk.
            let mut prefix = chunk[0].0.as_ref().to_owned();
            for (name, _) in chunk {
                while !name.as_ref().starts_with(&prefix) {
                    prefix.pop();
                }
            }
            let queues = chunk
                .iter()
                .map(|(name, offset)| (name.as_ref()[prefix.len()..].to_owned(), *offset))
                .collect();
            Self { prefix, queues }
        })
    }

    /// The pairs of full queue name and offset.
    fn iter(&self) -> impl Iterator<Item = (String, i64)> {
        self.queues
            .iter()
            .map(|(rest, offset)| ([self.prefix.as_str(), rest].concat(), *offset))
            .filter(|(name, _)| store::is_light_queue(name))
    }
}

impl StateLogRow {
    /// Whether this row is a *barrier*: a deletion, an offset reset or a new fork of the log. A
    /// slave receives a barrier with a delay, and consumers may commit offsets to the slave in the
    /// meantime. When the barrier arrives, it invalidates or limits those offsets.
    pub(super) fn is_barrier(&self) -> bool {
        match self {
            Self::Offsets(row) => !row.reset_queue_ids.is_empty(),
            Self::TopicDeleted { position, .. } => position.is_none(),
            Self::GroupDeleted { offsets, .. } => *offsets,
            Self::Forks(row) => *row == ForkRow::Created,
            _ => false,
        }
    }

    /// Whether this [barrier](Self::is_barrier) invalidates a consumer offset of this group, topic
    /// and queue.
    pub(super) fn invalidates_offset(
        &self,
        offset_group: &str,
        offset_topic: &str,
        queue_id: i32,
    ) -> bool {
        match self {
            Self::Offsets(row) => {
                row.group == offset_group
                    && row.topic == offset_topic
                    && row.reset_queue_ids.contains(&queue_id)
            }
            Self::TopicDeleted { topic, .. } => {
                let parent_topic = protocol::lite::parse_queue_name(offset_topic)
                    .map_or(offset_topic, |(parent, _)| parent);
                *topic == parent_topic
            }
            Self::GroupDeleted { group, .. } => group == offset_group,
            _ => false,
        }
    }
}

/// Why a record cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StateLogRecordError {
    /// The record was written by a newer version of the broker.
    #[error(
        "the log has state records of format {0}, and this broker reads only format {VERSION}: start the newer version that wrote them"
    )]
    NewerVersion(u8),
    /// The record was written by a build before the first release.
    #[error(
        "the log has state records of format {0}, which a build before 0.1.0 wrote and no release reads: start with an empty store"
    )]
    UnreleasedVersion(u8),
    /// The record is no longer in the log, or is corrupted.
    #[error("a state record is missing or damaged")]
    Damaged,
    /// Reading the record failed, but a retry may succeed. The store has logged the cause.
    #[error("the state records in the log cannot be read")]
    Unreadable,
}

impl From<ReadError> for StateLogRecordError {
    fn from(_: ReadError) -> Self {
        Self::Unreadable
    }
}

/// Encodes rows incrementally into record bodies. Each body has about `max_body_bytes` bytes, and
/// contains at least one row.
pub(super) struct StateLogRecordEncoder {
    max_body_bytes: usize,
    pub(super) bodies: Vec<Vec<u8>>,
}

impl StateLogRecordEncoder {
    pub(super) fn new(max_body_bytes: usize) -> Self {
        Self {
            max_body_bytes,
            bodies: Vec::new(),
        }
    }

    pub(super) fn push(&mut self, row: &StateLogRow) {
        let mut line = json::to_string(row).into_bytes();
        line.push(b'\n');
        match self.bodies.last_mut() {
            Some(body) if body.len() + line.len() <= self.max_body_bytes => body.extend(line),
            last_body => {
                if let Some(full_body) = last_body {
                    full_body.shrink_to_fit();
                }
                self.bodies.push([NO_ROWS, &line].concat());
            }
        }
    }

    pub(super) fn extend(&mut self, rows: impl IntoIterator<Item = StateLogRow>) {
        rows.into_iter().for_each(|row| self.push(&row));
    }
}

/// Encodes rows into record bodies of about `limit` bytes, with at least one row each.
pub(super) fn encode(rows: &[StateLogRow], limit: usize) -> Vec<Vec<u8>> {
    let mut encoder = StateLogRecordEncoder::new(limit);
    rows.iter().for_each(|row| encoder.push(row));
    encoder.bodies
}

pub(super) fn decode(body: &[u8]) -> Result<Vec<StateLogRow>, StateLogRecordError> {
    match body.split_first() {
        Some((&VERSION, lines)) => serde_json::Deserializer::from_slice(lines)
            .into_iter()
            .filter(|row| !matches!(row, Ok(StateLogRow::Optional(_))))
            .collect::<Result<_, _>>()
            .map_err(|_| StateLogRecordError::Damaged),
        Some((&version, _)) if (1..VERSION).contains(&version) => {
            Err(StateLogRecordError::UnreleasedVersion(version))
        }
        Some((&version, _)) if version > VERSION => Err(StateLogRecordError::NewerVersion(version)),
        _ => Err(StateLogRecordError::Damaged),
    }
}

/// Fuzz target: decodes a record and merges its rows. Also checks that the rows can be encoded and
/// decoded again.
#[cfg(any(test, feature = "fuzz"))]
pub(crate) fn fuzz(body: &[u8]) {
    let Ok(rows) = decode(body) else {
        return;
    };
    let bodies = encode(&rows, body.len());
    let decoded_rows = bodies.iter().filter_map(|body| decode(body).ok());
    assert_eq!(Vec::from_iter(decoded_rows.flatten()), rows);
    let mut merged = MergedStateLogChanges::default();
    for row in rows {
        merged.push(row, 0);
    }
}

/// The delivery progress of delayed messages, both with delay levels and with timers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DelayProgress {
    /// The next queue offset to deliver, by delay level.
    pub offset_by_level: BTreeMap<i32, i64>,
    /// The progress of timer messages; `None` if this value does not include it.
    pub timers: Option<TimerDeliveryProgress>,
}

impl DelayProgress {
    pub fn of_levels(levels: impl IntoIterator<Item = (i32, i64)>) -> Self {
        Self {
            offset_by_level: levels.into_iter().collect(),
            timers: None,
        }
    }

    pub fn of_timers(timers: TimerDeliveryProgress) -> Self {
        Self {
            offset_by_level: BTreeMap::new(),
            timers: Some(timers),
        }
    }

    /// Overwrites the values that `newer` contains, and keeps the others.
    pub(super) fn merge(&mut self, newer: &Self) {
        self.offset_by_level.extend(&newer.offset_by_level);
        self.timers = newer.timers.or(self.timers);
    }

    /// Returns a row for each value in `self` that differs from the corresponding value in
    /// `before`.
    pub(super) fn rows_since(&self, before: &Self) -> Vec<StateLogRow> {
        let levels = self
            .offset_by_level
            .iter()
            .filter(|(level, offset)| before.offset_by_level.get(level) != Some(offset))
            .map(|(&level, &offset)| StateLogRow::DelayLevel { level, offset });
        let timers = self
            .timers
            .filter(|timers| before.timers != Some(*timers))
            .map(StateLogRow::Timers);
        levels.chain(timers).collect()
    }
}

/// The latest configuration of each topic and consumer group that has changed. The value is `None`
/// if the topic or group was deleted.
#[derive(Debug, Default)]
pub(super) struct MergedMetadataChanges {
    pub(super) topics: BTreeMap<String, Option<TopicConfig>>,
    pub(super) groups: BTreeMap<String, Option<SubscriptionGroupRow>>,
}

/// The combined effect of a sequence of state log rows. It contains all deletions. It also contains
/// the latest value of each item, unless a later row has deleted the item.
#[derive(Debug, Default)]
pub(super) struct MergedStateLogChanges {
    pub(super) metadata: MergedMetadataChanges,
    /// Encrypted changes of users, in their order.
    pub(super) encrypted_users: Vec<String>,
    pub(super) offsets: StateLogOffsetTable,
    pub(super) request_modes: Vec<SetMessageRequestModeRequestBody>,
    /// Changes of locks, in their order.
    pub(super) locks: Vec<QueueLockStateLogRow>,
    /// Changes of subscriptions to lite topics, in their order.
    pub(super) lite_subscriptions: Vec<LiteSubscriptionRow>,
    /// Rows about forks, in their order.
    pub(super) forks: Vec<ForkRow>,
    pub(super) progress: DelayProgress,
    /// The announced delivery of a batch of due messages. This field is set if the last merged row
    /// is such an announcement, and no row has confirmed the delivery yet.
    pub(super) unfinished_delivery_intent: Option<DeliveryIntent>,
    /// See [`StateLogRow::Delivered`].
    pub(super) delivered_delayed_phy_offsets: Vec<u64>,
    /// Position of the last record with a [barrier](StateLogRow::is_barrier).
    pub(super) last_barrier_phy_offset: Option<u64>,
    /// The position of each topic's last deletion.
    pub(super) deletion_phy_offset_by_topic: BTreeMap<String, u64>,
    /// The deleted groups, each with a flag that says whether its offsets are deleted, too.
    pub(super) deleted_groups: Vec<(String, bool)>,
    pub(super) queue_max_offsets: BTreeMap<String, BTreeMap<i32, Option<i64>>>,
    /// The next offset of each light queue.
    pub(super) light_queue_max_offsets: LightQueueMap<i64>,
}

impl MergedStateLogChanges {
    /// Merges one row of a state log record into the state that was collected so far. The *state
    /// log* consists of the records in the commit log that carry the broker's metadata and offsets.
    /// `record_position` is the log position of the row's record.
    ///
    /// Rows must be pushed in log order, because a row overrides earlier values. The deletion of a
    /// topic or group also removes the earlier values that belong to that topic or group. In
    /// `self.metadata`, the value `None` marks a deleted topic or group.
    pub(super) fn push(&mut self, row: StateLogRow, record_position: u64) {
        // A `Delivering` row announces a delivery of delayed messages. That delivery counts as
        // unfinished only while its row is the last one. So every new row clears the earlier
        // announcement.
        self.unfinished_delivery_intent = None;

        // A *barrier* is a row that invalidates or limits the offsets that consumers have committed
        // to a slave. Barriers are deletions, offset resets, and rows that say that the log has
        // lost its tail.
        if row.is_barrier() {
            self.last_barrier_phy_offset = Some(record_position);
        }

        match row {
            StateLogRow::Delivering(source_phy_offsets) => {
                let phy_offset = record_position;
                self.unfinished_delivery_intent = Some(DeliveryIntent {
                    phy_offset,
                    source_phy_offsets,
                });
            }
            StateLogRow::Delivered(positions) => {
                self.delivered_delayed_phy_offsets.extend(positions)
            }
            StateLogRow::Topics(topics) => {
                let entries = topics
                    .into_iter()
                    .map(|topic| (topic.topic_name.clone(), Some(topic)));
                self.metadata.topics.extend(entries);
            }
            StateLogRow::Groups(groups) => {
                let entries = groups
                    .into_iter()
                    .map(|group| (group.config.group_name.clone(), Some(group)));
                self.metadata.groups.extend(entries);
            }
            StateLogRow::Forks(row) => self.forks.push(row),
            StateLogRow::Users(users) => self.encrypted_users.push(users),
            StateLogRow::Offsets(row) => self.offsets.push(row),
            StateLogRow::RequestMode(mode) => self.request_modes.push(mode),
            StateLogRow::DelayLevel { level, offset } => {
                self.progress.offset_by_level.insert(level, offset);
            }
            StateLogRow::Timers(timers) => self.progress.timers = Some(timers),
            StateLogRow::TopicDeleted { topic, position } => {
                self.metadata.topics.insert(topic.clone(), None);
                self.offsets.remove_topic(&topic);
                self.light_queue_max_offsets.remove_topic(&topic);
                self.request_modes.retain(|mode| mode.topic != topic);
                self.queue_max_offsets.remove(&topic);

                // The deletion applies to the topic's data before `position`. Without a `position`,
                // it applies to the data before this record.
                self.deletion_phy_offset_by_topic
                    .insert(topic, position.unwrap_or(record_position));
            }
            StateLogRow::GroupDeleted {
                group,
                offsets: deletes_offsets,
            } => {
                if deletes_offsets {
                    self.offsets.remove_group(&group);
                }
                self.request_modes
                    .retain(|mode| mode.consumer_group != group);
                self.metadata.groups.insert(group.clone(), None);
                self.deleted_groups.push((group, deletes_offsets));
            }
            StateLogRow::QueueEnds { topic, ends } => {
                self.queue_max_offsets
                    .entry(topic)
                    .or_default()
                    .extend(ends);
            }
            StateLogRow::LightQueueEnds(ends) => {
                for (queue, end) in ends.iter() {
                    *self.light_queue_max_offsets.get_or_default(&queue) = end;
                }
            }
            StateLogRow::OffsetsByLightQueueName { group, offsets } => {
                for (queue, offset) in offsets.iter() {
                    self.offsets.push_light(&group, &queue, offset);
                }
            }
            StateLogRow::QueueLock(row) => self.locks.push(row),
            StateLogRow::LiteSubscriptions(row) => self.lite_subscriptions.push(row),
            StateLogRow::SnapshotEnd { .. } | StateLogRow::Optional(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_is_stable() {
        let rows = [
            StateLogRow::Offsets(ConsumerOffsetRow {
                group: "G".to_owned(),
                topic: "T".to_owned(),
                queues: vec![(0, Some(5)), (1, None)],
                reset_queue_ids: vec![0],
            }),
            StateLogRow::TopicDeleted {
                topic: "T".to_owned(),
                position: None,
            },
            StateLogRow::QueueLock(QueueLockStateLogRow {
                group: "G".to_owned(),
                queue: protocol::body::MessageQueue::new("T", "b", 1),
                client_id: Some("c".to_owned()),
                user: None,
            }),
            StateLogRow::LightQueueEnds(
                OffsetsByLightQueueName::chunks(&[("%LMQ%$T$a", 3), ("%LMQ%$T$b", 0)])
                    .next()
                    .unwrap(),
            ),
        ];

        let body = concat!(
            "\u{3}",
            r#"{"offsets":{"group":"G","topic":"T","queues":[[0,5],[1,null]],"resets":[0]}}"#,
            "\n",
            r#"{"topicDeleted":{"topic":"T","position":null}}"#,
            "\n",
            r#"{"queueLock":{"group":"G","queue":{"topic":"T","brokerName":"b","queueId":1},"clientId":"c"}}"#,
            "\n",
            r#"{"lightQueueEnds":{"prefix":"%LMQ%$T$","queues":[["a",3],["b",0]]}}"#,
            "\n"
        );
        assert_eq!(encode(&rows, 1024), [body.as_bytes()]);
        assert_eq!(decode(body.as_bytes()).unwrap(), rows);

        let parts = encode(&rows, 1);
        assert_eq!(decode(&parts[1]).unwrap(), rows[1..2]);
    }

    #[test]
    fn only_an_optional_row_may_be_unknown() {
        let body = |row: &str| format!("\u{3}{row}\n{{\"delivered\":[7]}}\n");
        assert_eq!(
            decode(body(r#"{"optional":{"later":[1]}}"#).as_bytes()),
            Ok(vec![StateLogRow::Delivered(vec![7])])
        );
        assert_eq!(
            decode(body(r#"{"later":[1]}"#).as_bytes()),
            Err(StateLogRecordError::Damaged)
        );
    }

    #[test]
    fn another_format_version_is_distinguished_from_corruption() {
        assert_eq!(decode(b"\x04{}"), Err(StateLogRecordError::NewerVersion(4)));
        assert_eq!(
            decode(b"\x01"),
            Err(StateLogRecordError::UnreleasedVersion(1))
        );
        for damaged in [&b""[..], b"\x00", b"\x03{\"offsets\""] {
            assert_eq!(decode(damaged), Err(StateLogRecordError::Damaged));
        }
    }

    proptest::proptest! {
        #[test]
        fn light_queues_keep_their_names(
            queues in proptest::collection::vec(("%LMQ%[$aäö]{1,4}", 0..9i64), 0..2 * ITEMS_PER_ROW),
        ) {
            let rows = Vec::from_iter(OffsetsByLightQueueName::chunks(&queues));
            assert_eq!(Vec::from_iter(rows.iter().flat_map(OffsetsByLightQueueName::iter)), queues);
        }
    }
}

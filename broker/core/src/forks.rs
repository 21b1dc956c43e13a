//! Keeps consumers from skipping messages after the log has lost its tail
//! (`docs/adr/0028-forks-of-the-log.md`).
//!
//! After such a loss, new messages get the queue offsets of the lost messages. A consumer that had
//! read some lost messages would continue at its own offset, and skip the same number of new
//! messages. So the master that continues the log records a *fork*, which lists the end offset of
//! each queue. A consumer may pull or commit past a queue's end offset only after it has *crossed*
//! the fork. It crosses the fork by reading from that end offset or from an earlier one.
//!
//! This module holds plain data and does no I/O. Its lock is taken after all other locks, and may
//! be taken on the event loop.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use runtime::sync::Mutex;
use serde::{Deserialize, Serialize};

/// A fork expires after this time. A fork should not last forever, because it also rewinds
/// consumers that never read a lost message and merely chose a later offset.
const FORK_LIFETIME_MS: i64 = 7 * 24 * 60 * 60 * 1000;
/// Consumers that were running when the log lost its tail are expected to reconnect within this
/// time after the fork.
const RECONNECT_PERIOD_MS: i64 = 10 * 60 * 1000;
/// The maximum number of forks in the fork table. When the table is full, a new fork replaces the
/// oldest one.
const MAX_FORKS: usize = 8;
/// A fork records the end offsets of light queues only if the broker has at most this many light
/// queues.
pub(crate) const MAX_LIGHT_QUEUES: usize = 20_000;
/// Maximum number of entries in each table of crossings (groups, broadcasting members and
/// connections).
const MAX_CROSSINGS: usize = 50_000;
/// After one member has crossed a fork for its consumer group, the other members must still cross
/// individually for this long. The reason is that a member may keep using its old offset until it
/// has rebalanced, even in a queue that another member has taken over. Stock clients send a
/// heartbeat every 30 s, and rebalance every 20 s.
const REBALANCE_PERIOD: Duration = Duration::from_mins(2);
/// Maximum number of offsets that [`ForkTable::record_offered`] remembers.
const MAX_OFFERED_OFFSETS: usize = 10_000;
/// The maximum number of queues in one `QueueEnds` row. The limit allows a long list of queues to
/// be split across several records of the state log.
const QUEUES_PER_ROW: usize = 32;
/// The maximum length of a client id in the fork table. Longer ids are truncated, so ids with the
/// same beginning count as one consumer.
const MAX_MEMBER_BYTES: usize = 256;

/// Identifies a fork by its log position and its time. The position alone would not suffice:
/// restoring the same backup twice creates two forks at the same position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ForkId {
    /// The position at which the log ended after it had lost its tail, in bytes.
    pub position: u64,
    /// The time at which a master continued the shortened log, in milliseconds since 1970.
    pub time_ms: i64,
}

/// A reader of one queue: either a whole consumer group, or one of its broadcasting members.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct QueueReader {
    group: String,
    /// The client id of a broadcasting member. Empty for the group as a whole.
    member: String,
    topic: String,
    queue_id: i32,
}

impl QueueReader {
    /// The reader that stands for a whole consumer group in this queue.
    pub fn of_group(group: &str, topic: &str, queue_id: i32) -> Self {
        Self {
            group: group.to_owned(),
            member: String::new(),
            topic: topic.to_owned(),
            queue_id,
        }
    }

    /// The reader for one broadcasting member of this group, in the same queue.
    #[must_use]
    pub fn member(&self, client_id: &str) -> Self {
        Self {
            member: client_id[..client_id.floor_char_boundary(MAX_MEMBER_BYTES)].to_owned(),
            ..self.clone()
        }
    }
}

/// Identifies the consumer that sent a pull or an offset commit.
///
/// Fork crossings are tracked per group, per connection and, for broadcasting consumers, per
/// member. The three fields provide the keys for these three kinds of crossing.
#[derive(Clone, Debug)]
pub struct ConsumerIdentity {
    /// The key for the crossings of the whole group: the consumer group, the topic and the queue id.
    pub group: QueueReader,
    /// The socket address of the client, which identifies its connection. For a forwarded request,
    /// this is still the address of the original client.
    pub address: SocketAddr,
    /// Whether the consumer is a clustering or a broadcasting member of its group, according to the
    /// heartbeats on its connection.
    pub membership: Membership,
}

/// How a consumer belongs to its group.
#[derive(Clone, Debug)]
pub enum Membership {
    /// The consumer has not sent a heartbeat on this connection, or its request was forwarded.
    Unknown,
    /// The consumer shares the offsets of its group.
    Clustering,
    /// The consumer keeps its own offsets, so it crosses forks individually. The field is the
    /// reader under which its crossings are recorded.
    Broadcasting(QueueReader),
}

/// A row in the state log that describes a fork or a crossing of a fork.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub(crate) enum ForkRow {
    /// A master has just created a fork. This row is the *barrier* that marks the moment at which
    /// the fork was created, so snapshots of the state log repeat the fork's other rows but not
    /// this one.
    Created,
    /// Declares a fork. Later [`Self::QueueEnds`] rows give the end offsets of its queues. A queue
    /// that none of these rows lists was empty at the fork.
    Fork { id: ForkId, has_light_queues: bool },
    /// The end offsets of some queues of a topic at a fork, as `(queue id, end offset)`.
    QueueEnds {
        fork: ForkId,
        topic: String,
        ends: Vec<(i32, i64)>,
    },
    /// The reader has crossed this fork and all earlier ones.
    Crossed { reader: QueueReader, fork: ForkId },
    /// The consumer group's first committed offset is past the queue's end offset at a fork. That
    /// offset may come from lost messages, so it does not prove a crossing, and the group counts as
    /// having crossed no fork.
    Unproven { group: QueueReader },
}

/// The next offset of each queue that is not empty, by topic and queue id.
pub(crate) type QueueEnds = BTreeMap<String, BTreeMap<i32, i64>>;

struct Fork {
    id: ForkId,
    has_light_queues: bool,
    ends: QueueEnds,
}

impl Fork {
    /// The end offset of a queue at this fork, or `None` if the fork does not cover the queue.
    fn end(&self, topic: &str, queue_id: i32) -> Option<i64> {
        let is_lite = protocol::lite::parse_queue_name(topic).is_some();
        let is_omitted_light_queue = !self.has_light_queues && store::is_light_queue(topic);
        if is_lite || is_omitted_light_queue {
            return None;
        }

        let end = self.ends.get(topic).and_then(|ends| ends.get(&queue_id));
        Some(end.copied().unwrap_or(0))
    }

    /// The state log rows that describe this fork.
    fn rows(&self) -> Vec<ForkRow> {
        let mut rows = vec![ForkRow::Fork {
            id: self.id,
            has_light_queues: self.has_light_queues,
        }];
        for (topic, ends) in &self.ends {
            let ends = Vec::from_iter(ends.iter().map(|(id, end)| (*id, *end)));
            rows.extend(ends.chunks(QUEUES_PER_ROW).map(|ends| ForkRow::QueueEnds {
                fork: self.id,
                topic: topic.clone(),
                ends: ends.to_vec(),
            }));
        }
        rows
    }
}

/// A map that forgets its older half when it has more than `LIMIT` entries.
struct BoundedMap<K, V, const LIMIT: usize> {
    /// Each value is stored with the sequence number of its insertion.
    entries: BTreeMap<K, (V, usize)>,
    insertions: usize,
}

impl<K, V, const LIMIT: usize> Default for BoundedMap<K, V, LIMIT> {
    fn default() -> Self {
        Self {
            entries: BTreeMap::new(),
            insertions: 0,
        }
    }
}

impl<K: Ord, V: Copy, const LIMIT: usize> BoundedMap<K, V, LIMIT> {
    fn get(&self, key: &K) -> Option<V> {
        self.entries.get(key).map(|(value, _)| *value)
    }

    fn insert(&mut self, key: K, value: V) {
        self.insertions += 1;
        self.entries.insert(key, (value, self.insertions));
        if self.entries.len() > LIMIT {
            let oldest_kept = self.insertions - LIMIT / 2;
            self.entries.retain(|_, (_, number)| *number > oldest_kept);
        }
    }
}

/// The [period](REBALANCE_PERIOD) after a consumer group has crossed a fork, during which each of
/// its members must still cross individually.
#[derive(Clone, Copy)]
struct Rebalance {
    /// When the period ends, on the monotonic clock.
    deadline: Duration,
    /// The newest fork that the group had crossed before the period began.
    previous_crossing: Option<ForkId>,
}

#[derive(Default)]
struct Tables {
    /// The current forks, oldest first.
    forks: Vec<Fork>,
    /// The newest fork that each group has crossed, or `None` for [`ForkRow::Unproven`]. It is
    /// harmless to evict a group's crossing from this map: the group's committed offset is past the
    /// fork, and that still proves the crossing.
    group_crossings: BoundedMap<QueueReader, Option<ForkId>, MAX_CROSSINGS>,
    /// The newest fork that each broadcasting member has crossed. A full table accepts no new
    /// members instead of evicting old ones, because an evicted member would reread everything
    /// since the fork.
    member_crossings: BTreeMap<QueueReader, ForkId>,
    /// The newest fork that each client connection has crossed, keyed by the client's address and
    /// its group's reader. These crossings are not written to the state log.
    connection_crossings: BoundedMap<(SocketAddr, QueueReader), ForkId, MAX_CROSSINGS>,
    /// The latest rebalance period of each group. Not in the state log.
    rebalances: BoundedMap<QueueReader, Rebalance, MAX_CROSSINGS>,
    /// The offsets that the broker has returned to clients, keyed by client address, topic, queue
    /// id and offset. Not in the state log.
    offered_offsets: BoundedMap<(SocketAddr, String, i32, i64), (), MAX_OFFERED_OFFSETS>,
    /// On the master: the rows that have not been appended to the state log yet.
    unlogged: Vec<ForkRow>,
}

impl Tables {
    /// Applies a row of the state log to these tables.
    ///
    /// A *fork* is a point at which the log lost its tail, so that new messages reuse the queue
    /// offsets of lost ones. A *reader* is a consumer group or a broadcasting consumer, in one
    /// queue. A reader has *crossed* a fork once it has gone back to where the queue ended at the
    /// fork, and so skips no new message.
    fn apply(&mut self, row: ForkRow) {
        match row {
            // `Created` only marks that a master has just created a fork. The fork's data arrives
            // in `Fork` and `QueueEnds` rows.
            ForkRow::Created => {}
            ForkRow::Fork {
                id,
                has_light_queues,
            } => {
                // Ignore a fork that is already known. A snapshot, for example, repeats existing
                // forks.
                if self.forks.iter().all(|fork| fork.id != id) {
                    self.push(Fork {
                        id,
                        has_light_queues,
                        ends: QueueEnds::new(),
                    });
                }
            }
            ForkRow::QueueEnds {
                fork: fork_id,
                topic,
                ends,
            } => {
                if let Some(fork) = self.forks.iter_mut().find(|fork| fork.id == fork_id) {
                    fork.ends.entry(topic).or_default().extend(ends);
                }
            }
            // A reader without a member id stands for a whole consumer group.
            ForkRow::Crossed { reader, fork } if reader.member.is_empty() => {
                self.group_crossings.insert(reader, Some(fork));
            }
            // Any other reader is a broadcasting consumer. Its crossing is dropped if the table has
            // no room for it.
            ForkRow::Crossed { reader, fork } => {
                if self.can_track(&reader) {
                    self.member_crossings.insert(reader, fork);
                }
            }
            // A committed offset past a fork normally proves that the group has crossed the fork.
            // But this group's offset is its first commit, and may come from lost messages. The
            // value `None` records that the offset proves nothing.
            ForkRow::Unproven { group } => self.group_crossings.insert(group, None),
        }
    }

    fn push(&mut self, fork: Fork) {
        self.forks.push(fork);
        if self.forks.len() > MAX_FORKS {
            self.forks.remove(0);
        }
    }

    /// Whether `member_crossings` already has an entry for this broadcasting member, or has room
    /// for one.
    fn can_track(&self, member: &QueueReader) -> bool {
        self.member_crossings.len() < MAX_CROSSINGS || self.member_crossings.contains_key(member)
    }

    /// Records a crossing, unless it is already recorded.
    fn record(&mut self, reader: &QueueReader, fork: ForkId, is_master: bool) {
        let is_new = if reader.member.is_empty() {
            self.group_crossing(reader) != Some(fork)
        } else {
            self.can_track(reader) && self.member_crossings.get(reader) != Some(&fork)
        };
        if is_new {
            let reader = reader.clone();
            self.append(ForkRow::Crossed { reader, fork }, is_master);
        }
    }

    /// Applies a row to the tables. On a master, also queues the row to be appended to the state
    /// log.
    fn append(&mut self, row: ForkRow, is_master: bool) {
        if is_master && self.unlogged.len() < MAX_CROSSINGS {
            self.unlogged.push(row.clone());
        }
        self.apply(row);
    }

    fn group_crossing(&self, group: &QueueReader) -> Option<ForkId> {
        self.group_crossings.get(group).flatten()
    }

    fn is_unproven(&self, group: &QueueReader) -> bool {
        self.group_crossings.get(group) == Some(None)
    }

    /// The number of forks up to and including `fork`; 0 if `fork` is `None` or not in the table.
    fn fork_count_up_to(&self, fork: Option<ForkId>) -> usize {
        let index = self.forks.iter().position(|other| Some(other.id) == fork);
        index.map_or(0, |index| index + 1)
    }

    /// The number of forks, counted from the oldest, that `consumer` is recorded to have crossed.
    /// `rebalance` is the running rebalance period of the consumer's group, if any.
    #[inline]
    fn recorded_crossing_count(
        &self,
        consumer: &ConsumerIdentity,
        rebalance: Option<Rebalance>,
    ) -> usize {
        // Find the consumer's crossing in the state log. A broadcasting member has its own record
        // there, and all other consumers use their group's record. The broker learns that a member
        // broadcasts only from its first heartbeat, so until then that member uses the group's
        // record too.
        let logged_crossing = match (&consumer.membership, rebalance) {
            (Membership::Broadcasting(member), _) if self.can_track(member) => {
                self.member_crossings.get(member).copied()
            }
            (_, Some(rebalance)) => rebalance.previous_crossing,
            (_, None) => self.group_crossing(&consumer.group),
        };

        // A crossing may also be recorded for the consumer's connection. The later crossing counts.
        let connection_crossing = self.connection_crossing(consumer);
        self.fork_count_up_to(logged_crossing)
            .max(self.fork_count_up_to(connection_crossing))
    }

    fn connection_crossing(&self, consumer: &ConsumerIdentity) -> Option<ForkId> {
        let connection = (consumer.address, consumer.group.clone());
        self.connection_crossings.get(&connection)
    }
}

/// The oldest fork that a reader has not crossed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UncrossedFork {
    /// The highest offset that the reader may use. A higher offset may come from lost messages.
    ///
    /// This is the end offset of the queue at the fork. During a rebalance period, it is the
    /// group's committed offset instead, if that is higher.
    pub end_offset: i64,
    /// The newest fork of the log. When the reader crosses its oldest uncrossed fork, it crosses
    /// all forks up to `newest` at once, because it cannot have read the messages that were lost at
    /// the later forks.
    pub newest: ForkId,
}

/// The forks of the log, and the readers that have crossed them. No method blocks.
#[derive(Default)]
pub struct ForkTable {
    /// Lets requests skip the lock while there is no fork.
    has_forks: AtomicBool,
    tables: Mutex<Tables>,
}

impl ForkTable {
    /// Whether there is no fork.
    #[inline]
    pub fn is_empty(&self) -> bool {
        !self.has_forks.load(Ordering::Acquire)
    }

    /// Finds the oldest fork that a consumer has not crossed in its queue.
    ///
    /// A *fork* is a point at which the log lost its tail, so that new messages reuse the queue
    /// offsets of lost ones. The fork's *end offset* is where the queue ended after the loss. A
    /// consumer *crosses* a fork by reading from the end offset, or from an earlier offset. A
    /// crossing is known either from a record in the tables, or from the group's committed offset.
    ///
    /// Returns the highest offset that the consumer may use until it crosses, or `None` if the
    /// consumer has crossed all forks. The result also names the log's newest fork, because
    /// crossing the oldest uncrossed fork crosses all later forks too.
    ///
    /// - `committed_offset` is the group's committed offset, if the consumer shares the group's
    ///   offsets.
    /// - `now` is the time of the monotonic clock.
    /// - `is_relevant` receives the log position of a fork. It returns false if the topic was
    ///   deleted after that fork, because the topic's offsets have then started again from 0.
    pub fn first_uncrossed(
        &self,
        consumer: &ConsumerIdentity,
        committed_offset: Option<i64>,
        now: Duration,
        is_relevant: impl Fn(u64) -> bool,
    ) -> Option<UncrossedFork> {
        let group = &consumer.group;
        let tables = self.tables.lock();
        let newest_fork_id = tables.forks.last()?.id;

        // When one member crosses a fork for its group, a rebalance period starts. Until that
        // period ends, the other members may still use their old offsets, so each must cross by
        // itself.
        let rebalance = tables
            .rebalances
            .get(group)
            .filter(|rebalance| now < rebalance.deadline);

        let crossed_count = tables.recorded_crossing_count(consumer, rebalance);

        // The queue's end offset at each fork without a recorded crossing, oldest fork first.
        let mut end_offsets = tables.forks[crossed_count..]
            .iter()
            .filter(|fork| is_relevant(fork.id.position))
            .filter_map(|fork| fork.end(&group.topic, group.queue_id));

        // A committed offset past a fork's end offset normally proves a crossing: only an offset
        // reset, or a consumer that has crossed the fork, can move the offset there. The exception
        // is a group's first commit, which may come from lost messages. Such a group is marked as
        // *unproven*.
        //
        // An unproven or missing commit counts as offset 0, which is not past any fork.
        let trusted_commit = if tables.is_unproven(group) {
            0
        } else {
            committed_offset.unwrap_or(0)
        };
        let end_offset = match rebalance {
            // During a rebalance period, the committed offset may come from another member, so it
            // does not prove that this consumer has crossed the fork. But the consumer is allowed
            // to read up to the committed offset.
            Some(_) => end_offsets.next()?.max(trusted_commit),
            // Skip the forks that the committed offset has passed.
            None => end_offsets.find(|end| trusted_commit <= *end)?,
        };
        Some(UncrossedFork {
            end_offset,
            newest: newest_fork_id,
        })
    }

    /// The end offset of a queue at the newest fork.
    pub(crate) fn newest_end(&self, topic: &str, queue_id: i32) -> Option<i64> {
        self.tables.lock().forks.last()?.end(topic, queue_id)
    }

    /// Returns the end offset of a queue at the oldest recent fork. A fork is recent while
    /// consumers may still be reconnecting after it. `now_ms` is in milliseconds since 1970.
    pub fn end_at_recent_fork(&self, topic: &str, queue_id: i32, now_ms: i64) -> Option<i64> {
        let tables = self.tables.lock();
        let is_recent = |fork: &&Fork| now_ms.saturating_sub(fork.id.time_ms) < RECONNECT_PERIOD_MS;
        tables.forks.iter().find(is_recent)?.end(topic, queue_id)
    }

    /// The newest fork.
    pub fn newest(&self) -> Option<ForkId> {
        self.tables.lock().forks.last().map(|fork| fork.id)
    }

    /// Records a consumer's crossing of `fork` and of all earlier forks, in one queue.
    ///
    /// A *fork* is a point at which the log lost its tail, so that new messages reuse the queue
    /// offsets of lost ones. A consumer has *crossed* a fork once it has gone back to where the
    /// queue ended at the fork, and so skips no new message.
    ///
    /// The crossing is recorded for the consumer's connection and for its group. A broadcasting
    /// consumer also gets a record of its own. Only a master writes the crossing to the state log.
    /// `now` is the time of the monotonic clock.
    pub(crate) fn cross(
        &self,
        consumer: &ConsumerIdentity,
        fork: ForkId,
        now: Duration,
        is_master: bool,
    ) {
        let group = &consumer.group;
        let mut tables = self.tables.lock();

        // The group's crossing normally counts for all members. But this consumer may have just
        // taken over the queue from another member, and that member may still read at its offset
        // from before the fork. So start a *rebalance period*, during which the other members must
        // each cross by themselves.
        //
        // A consumer of `Unknown` membership starts no such period. Without a heartbeat it is not a
        // member yet, so it cannot have taken over a queue.
        let previous_crossing = tables.group_crossing(group);
        let is_member = !matches!(consumer.membership, Membership::Unknown);
        let is_new_for_group = previous_crossing != Some(fork);
        if is_member && is_new_for_group {
            let rebalance = Rebalance {
                deadline: now + REBALANCE_PERIOD,
                previous_crossing,
            };
            tables.rebalances.insert(group.clone(), rebalance);
        }

        let connection = (consumer.address, group.clone());
        tables.connection_crossings.insert(connection, fork);
        tables.record(group, fork, is_master);
        if let Membership::Broadcasting(member) = &consumer.membership {
            tables.record(member, fork, is_master);
        }
    }

    /// Marks all forks as crossed for a consumer group. There is no rebalance period: the crossing
    /// applies at once to all members that share the group's offsets.
    pub(crate) fn exempt(&self, group: &QueueReader, is_master: bool) {
        let mut tables = self.tables.lock();
        if let Some(newest) = tables.forks.last().map(|fork| fork.id) {
            tables.rebalances.entries.remove(group);
            tables.record(group, newest, is_master);
        }
    }

    /// Records that the group's committed offset does not prove a crossing ([`ForkRow::Unproven`]).
    pub(crate) fn distrust_commit(&self, group: QueueReader, is_master: bool) {
        let row = ForkRow::Unproven { group };
        self.tables.lock().append(row, is_master);
    }

    /// Whether this group's committed offset may have been committed after reading messages that
    /// the log has since lost. Such an offset does not prove that the group has crossed a fork.
    pub fn is_commit_unproven(&self, group: &str, topic: &str, queue_id: i32) -> bool {
        if self.is_empty() {
            return false;
        }
        let reader = QueueReader::of_group(group, topic, queue_id);
        self.tables.lock().is_unproven(&reader)
    }

    /// Returns the fork that a broadcasting member crossed before its first heartbeat. At that
    /// time, the broker could record the crossing only for the member's connection.
    ///
    /// Returns `None` if there is no such crossing. Also returns `None` if the crossing is already
    /// recorded under the member's client id, or if there is no room to record it.
    pub fn crossing_before_first_heartbeat(&self, consumer: &ConsumerIdentity) -> Option<ForkId> {
        let Membership::Broadcasting(member) = &consumer.membership else {
            return None;
        };
        let tables = self.tables.lock();
        let fork = tables.connection_crossing(consumer)?;
        let is_known = tables.member_crossings.get(member) == Some(&fork);
        (tables.can_track(member) && !is_known).then_some(fork)
    }

    /// Records that the broker has returned this offset to a client, for example as the end of the
    /// queue.
    pub fn record_offered(&self, client: SocketAddr, topic: &str, queue_id: i32, offset: i64) {
        if !self.is_empty() {
            let key = (client, topic.to_owned(), queue_id, offset);
            self.tables.lock().offered_offsets.insert(key, ());
        }
    }

    /// Whether the broker has [returned](Self::record_offered) this offset to the client since the last
    /// fork.
    pub fn was_offered(&self, client: SocketAddr, topic: &str, queue_id: i32, offset: i64) -> bool {
        let key = (client, topic.to_owned(), queue_id, offset);
        self.tables.lock().offered_offsets.get(&key).is_some()
    }

    /// Adds a fork on the master that continues the log.
    pub(crate) fn create(&self, id: ForkId, ends: QueueEnds, has_light_queues: bool) {
        let fork = Fork {
            id,
            has_light_queues,
            ends,
        };
        self.change(|tables| {
            tables.unlogged.extend(fork.rows());
            tables.unlogged.push(ForkRow::Created);
            tables.offered_offsets = BoundedMap::default();
            tables.push(fork);
        });
    }

    /// Applies rows of the state log. If the rows are a snapshot, they replace the existing forks.
    /// The existing crossings are kept even then, because a crossing that only a slave has seen is
    /// not in the log.
    pub(crate) fn apply_logged(&self, rows: Vec<ForkRow>, is_snapshot: bool) {
        self.change(|tables| {
            if is_snapshot {
                tables.forks.clear();
            }
            tables.unlogged.clear();
            rows.into_iter().for_each(|row| tables.apply(row));
        });
    }

    /// Removes the forks that have expired, or that lie before the start of the log.
    pub(crate) fn expire(&self, min_phy_offset: u64, now_ms: i64) {
        let is_current = |fork: &Fork| {
            fork.id.position >= min_phy_offset
                && now_ms.saturating_sub(fork.id.time_ms) < FORK_LIFETIME_MS
        };
        if !self.is_empty() {
            self.change(|tables| {
                let count_before = tables.forks.len();
                tables.forks.retain(is_current);

                let forks = &tables.forks;
                if forks.len() < count_before {
                    let is_known = |id: &ForkId| forks.iter().any(|fork| fork.id == *id);
                    tables.member_crossings.retain(|_, id| is_known(id));
                }
            });
        }
    }

    /// Changes the tables under their lock, and updates `has_forks`. Once no fork is left, all
    /// tables are cleared.
    fn change(&self, change: impl FnOnce(&mut Tables)) {
        let mut tables = self.tables.lock();
        change(&mut tables);

        let has_forks = !tables.forks.is_empty();
        if !has_forks {
            *tables = Tables::default();
        }
        self.has_forks.store(has_forks, Ordering::Release);
    }

    pub(crate) fn has_unlogged(&self) -> bool {
        !self.is_empty() && !self.tables.lock().unlogged.is_empty()
    }

    pub(crate) fn take_unlogged(&self) -> Vec<ForkRow> {
        std::mem::take(&mut self.tables.lock().unlogged)
    }

    /// Puts back rows that [`Self::take_unlogged`] has returned. Call this if the rows could not be
    /// appended to the state log.
    pub(crate) fn restore_unlogged(&self, rows: Vec<ForkRow>) {
        self.tables.lock().unlogged.splice(..0, rows);
    }

    /// The rows for a snapshot of the state log: all forks, and the crossings that still matter.
    pub(crate) fn snapshot_rows(&self) -> Vec<ForkRow> {
        let tables = self.tables.lock();
        let mut rows = Vec::from_iter(tables.forks.iter().flat_map(Fork::rows));

        let groups = tables
            .group_crossings
            .entries
            .iter()
            .map(|(group, (fork, _))| (group, *fork));
        let members = tables
            .member_crossings
            .iter()
            .map(|(member, fork)| (member, Some(*fork)));
        for (reader, crossing) in groups.chain(members) {
            let reader = reader.clone();
            match crossing {
                None => rows.push(ForkRow::Unproven { group: reader }),
                Some(fork) if tables.fork_count_up_to(crossing) > 0 => {
                    rows.push(ForkRow::Crossed { reader, fork });
                }
                // The fork has expired or was replaced, so its crossing no longer matters.
                Some(_) => {}
            }
        }
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds a fork at which queue 0 of `T` ended at `end`.
    fn fork(table: &ForkTable, position: u64, time_ms: i64, end: i64) -> ForkId {
        let id = ForkId { position, time_ms };
        let ends = QueueEnds::from([("T".to_owned(), BTreeMap::from([(0, end)]))]);
        table.create(id, ends, false);
        id
    }

    fn group() -> QueueReader {
        QueueReader::of_group("G", "T", 0)
    }

    fn consumer(port: u16, membership: Membership) -> ConsumerIdentity {
        ConsumerIdentity {
            group: group(),
            address: SocketAddr::from(([127, 0, 0, 1], port)),
            membership,
        }
    }

    fn broadcaster(port: u16, client_id: &str) -> ConsumerIdentity {
        consumer(port, Membership::Broadcasting(group().member(client_id)))
    }

    fn limit_at(
        table: &ForkTable,
        consumer: &ConsumerIdentity,
        committed_offset: Option<i64>,
        now: Duration,
    ) -> Option<i64> {
        let fork = table.first_uncrossed(consumer, committed_offset, now, |_| true);
        fork.map(|fork| fork.end_offset)
    }

    /// The highest offset that the consumer may use once its group's rebalance period has ended.
    fn limit(table: &ForkTable, consumer: &ConsumerIdentity) -> Option<i64> {
        limit_at(table, consumer, None, REBALANCE_PERIOD)
    }

    fn cross_newest(table: &ForkTable, consumer: &ConsumerIdentity) {
        table.cross(consumer, table.newest().unwrap(), Duration::ZERO, true);
    }

    #[test]
    fn a_reader_is_limited_by_the_oldest_fork_that_it_has_not_crossed() {
        let table = ForkTable::default();
        fork(&table, 1_000, 1, 10);
        cross_newest(&table, &broadcaster(1, "early"));
        fork(&table, 2_000, 2, 20);
        cross_newest(&table, &broadcaster(2, "late"));

        let replica = ForkTable::default();
        replica.apply_logged(table.take_unlogged(), false);
        let restarted = ForkTable::default();
        restarted.apply_logged(table.snapshot_rows(), true);

        let other_group = |topic: &str| ConsumerIdentity {
            group: QueueReader::of_group("other", topic, 0),
            ..consumer(3, Membership::Clustering)
        };
        for table in [table, replica, restarted] {
            let limit_with = |offset| limit_at(&table, &other_group("T"), offset, Duration::ZERO);
            assert_eq!(limit_with(None), Some(10));
            assert_eq!(limit_with(Some(10)), Some(10));
            assert_eq!(limit_with(Some(11)), Some(20));
            assert_eq!(limit_with(Some(21)), None);

            assert_eq!(limit(&table, &broadcaster(3, "absent")), Some(10));
            assert_eq!(limit(&table, &broadcaster(3, "early")), Some(20));
            assert_eq!(limit(&table, &broadcaster(3, "late")), None);

            // A topic that the fork does not list was empty, so its limit is 0. This fork does not
            // cover light queues, so they have no limit.
            assert_eq!(limit(&table, &other_group("lost")), Some(0));
            assert_eq!(limit(&table, &other_group("%LMQ%left-out")), None);
        }
    }

    #[test]
    fn the_crossing_of_one_member_applies_to_the_others_only_after_the_rebalance() {
        let table = ForkTable::default();
        let first = consumer(1, Membership::Clustering);
        fork(&table, 1_000, 1, 10);
        table.exempt(&group(), true);
        fork(&table, 2_000, 2, 20);
        cross_newest(&table, &first);

        let now = REBALANCE_PERIOD / 2;
        assert_eq!(limit_at(&table, &first, Some(25), now), None);
        for membership in [Membership::Unknown, Membership::Clustering] {
            let second = consumer(2, membership);
            assert_eq!(limit_at(&table, &second, None, now), Some(20));
            assert_eq!(limit_at(&table, &second, Some(25), now), Some(25));
            assert_eq!(limit(&table, &second), None);
        }

        table.exempt(&group(), true);
        let after_reset = consumer(2, Membership::Clustering);
        assert_eq!(limit_at(&table, &after_reset, Some(25), now), None);
    }

    #[test]
    fn a_crossing_does_not_apply_to_another_fork_at_the_same_position() {
        let reader = consumer(1, Membership::Unknown);
        let slave = ForkTable::default();
        fork(&slave, 1_000, 1, 10);
        cross_newest(&slave, &reader);

        let master = ForkTable::default();
        fork(&master, 1_000, 2, 10);
        slave.apply_logged(master.snapshot_rows(), true);
        assert_eq!(limit(&slave, &reader), Some(10));
    }

    #[test]
    fn forks_are_bounded_in_number_and_age() {
        let reader = consumer(1, Membership::Unknown);
        let table = ForkTable::default();
        for n in 0..=MAX_FORKS as i64 {
            fork(&table, 1_000 * n.unsigned_abs(), n, n);
        }
        assert_eq!(limit(&table, &reader), Some(1));

        table.expire(2_000, 0);
        assert_eq!(limit(&table, &reader), Some(2));
        table.expire(0, FORK_LIFETIME_MS + 2);
        assert_eq!(limit(&table, &reader), Some(3));
        table.expire(u64::MAX, 0);
        assert!(table.is_empty());
    }

    #[test]
    fn no_broadcasting_member_is_rewound_twice_when_the_table_is_full() {
        let table = ForkTable::default();
        fork(&table, 1_000, 1, 10);
        for n in 0..=MAX_CROSSINGS {
            cross_newest(&table, &broadcaster(1, &n.to_string()));
        }
        assert_eq!(table.tables.lock().member_crossings.len(), MAX_CROSSINGS);

        for n in [0, MAX_CROSSINGS] {
            assert_eq!(limit(&table, &broadcaster(2, &n.to_string())), None);
        }
    }
}

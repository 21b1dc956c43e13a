//! Messages that consumers have popped (5.x). A popped message is *on lease*: no other consumer
//! gets it until it is acknowledged or its invisible time expires. An expired message goes to the
//! group's retry topic. A lease may have a *holder*: a connected consumer for which the broker
//! renews it automatically.
//!
//! Every change of a lease is stored in a dedicated topic ([`record`]) before the broker responds,
//! so leases are replicated like messages. When a broker becomes master, it restores the leases
//! from that topic. [`queue`] decides what happens to a lease.
//!
//! A group's committed offset is the offset of its first unacknowledged message. A consumer
//! therefore misses no message if it switches from popping to pulling, or to an Apache broker.

pub mod batch_limit;
pub mod handle;
pub mod queue;
pub mod record;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;
use runtime::sync::{Mutex, MutexGuard, RwLock};
use tokio::sync::watch;

use self::batch_limit::PopBatchLimit;
use self::queue::{PopAutoRenewConsumerId, PopBatchId, QueuePopLeases};
use self::record::PopLeaseRecordEntry;
use crate::quota::QuotaLimiter;
use crate::service::ServiceWakeupSignal;

/// Where a popped message is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum PopSourceTopicKind {
    /// The message is in the popped topic itself.
    Topic = 0,
    /// The message is in the pop retry topic that belongs to the consumer group and the popped
    /// topic.
    Retry = 1,
    /// The message is in the group's pop retry topic, and that topic has the name format that
    /// `enableRetryTopicV2` selects.
    RetryV2 = 2,
}

impl PopSourceTopicKind {
    /// The name of the topic in which the messages are stored (upstream `KeyBuilder`).
    pub fn topic<'a>(self, group: &str, topic: &'a str) -> Cow<'a, str> {
        match self {
            Self::Topic => Cow::Borrowed(topic),
            _ if store::is_light_queue(topic) => self
                .topic_for_client(group, &escape_light_queue(topic))
                .into(),
            _ => self.topic_for_client(group, topic).into(),
        }
    }

    /// The topic name that clients derive from a receipt handle. It differs from [`Self::topic`]
    /// only for a light queue whose name is not a valid topic name.
    pub fn topic_for_client(self, group: &str, topic: &str) -> String {
        let separator = match self {
            Self::Topic => return topic.to_owned(),
            Self::Retry => '_',
            Self::RetryV2 => '+',
        };
        format!("{RETRY_GROUP_TOPIC_PREFIX}{group}{separator}{topic}")
    }

    /// The inverse of [`Self::topic_for_client`]. `stored` is the topic in which messages are
    /// stored, such as a retry topic. Returns the topic that the consumer names when it pops those
    /// messages. Returns `None` if `stored` is not a topic of this kind for `group`.
    pub fn original_topic<'a>(self, group: &str, stored: &'a str) -> Option<&'a str> {
        let separator = match self {
            Self::Topic => return Some(stored),
            Self::Retry => '_',
            Self::RetryV2 => '+',
        };
        let rest = stored.strip_prefix(RETRY_GROUP_TOPIC_PREFIX)?;
        rest.strip_prefix(group)?.strip_prefix(separator)
    }
}

/// Replaces each byte that is not allowed in a topic name by `|` and two hexadecimal digits.
fn escape_light_queue(name: &str) -> String {
    let mut escaped = String::with_capacity(name.len());
    for byte in name.bytes() {
        if byte.is_ascii_alphanumeric() || matches!(byte, b'%' | b'_' | b'-') {
            escaped.push(byte.into());
        } else {
            // Writing to a String cannot fail.
            let _ = write!(escaped, "|{byte:02X}");
        }
    }
    escaped
}

/// Identifies one of the queues from which a consumer group receives messages when it pops a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PopQueueId {
    /// Whether the queue belongs to the topic itself or to a retry topic.
    pub topic_kind: PopSourceTopicKind,
    /// The queue id within that topic.
    pub id: i32,
}

impl PopQueueId {
    /// The only queue of a lite topic.
    pub const LITE: Self = Self {
        topic_kind: PopSourceTopicKind::Topic,
        id: 0,
    };
}

/// The leases of one group on one topic, or on the queue of one lite topic.
#[derive(Debug)]
pub struct GroupTopicPopLeases {
    /// The consumer group.
    pub group: Box<str>,
    /// The topic.
    pub topic: Box<str>,
    lease_queues: Mutex<GroupTopicPopLeasesInner>,
}

/// The queues of a [`GroupTopicPopLeases`].
#[derive(Debug, Default)]
pub struct GroupTopicPopLeasesInner {
    /// The leases by queue. A queue that nobody has popped from is missing.
    pub queues: BTreeMap<PopQueueId, QueuePopLeases>,
    /// Queues that a thread is currently reading from disk, without holding the lock.
    pub queues_being_read: HashSet<PopQueueId>,
    /// Whether a pop has skipped a queue because another thread was reading it (see
    /// [`Self::queues_being_read`]). If so, a waiting consumer must be woken when one of the reads
    /// ends.
    pub needs_consumer_wakeup: bool,
    /// When a consumer has last asked for messages, on the monotonic clock.
    pub last_pop_at: Option<Duration>,
    /// The quota of the user who sent the latest pop request. Retries and dead letters are charged
    /// to it.
    pub retry_quota: Option<Arc<QuotaLimiter>>,
    /// The user to whom these leases are charged in the [`PopBatchLimit`]. The log does not record
    /// the user, so a new master learns it only from the next pop request.
    pub user: Option<Arc<str>>,
    /// Set when this entry has been removed from the [`PopLeaseTable`].
    is_closed: bool,
}

impl GroupTopicPopLeasesInner {
    /// Charges these leases to `user`, who is about to pop. Their retries are charged to that
    /// user's `quota`. If several users consume in one group, the user who has popped last is
    /// charged.
    pub fn charge_to(&mut self, user: Option<&Arc<str>>, quota: Option<&Arc<QuotaLimiter>>) {
        self.retry_quota = quota.cloned();
        if user.is_some() && self.user.as_ref() != user {
            self.user = user.cloned();
        }
    }

    /// Whether all queues are [idle](QueuePopLeases::is_idle): no message is on lease, and all
    /// copies in other topics are durable.
    pub fn is_idle(&self) -> bool {
        self.queues.values().all(QueuePopLeases::is_idle)
    }
}

impl GroupTopicPopLeases {
    /// Locks the leases. Returns `None` if this entry has been removed from the [`PopLeaseTable`],
    /// for example because the leases must be reloaded from the log.
    pub fn lock(&self) -> Option<MutexGuard<'_, GroupTopicPopLeasesInner>> {
        Some(self.lease_queues.lock()).filter(|lease_queues| !lease_queues.is_closed)
    }
}

/// A batch whose lease the broker renews automatically for a connected consumer.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AutoRenewedPopBatch {
    /// The consumer group.
    pub group: Box<str>,
    /// The topic.
    pub topic: Box<str>,
    /// The queue that holds the batch.
    pub queue: PopQueueId,
    /// The id of the batch within its queue.
    pub batch: PopBatchId,
    /// The lease lasts at least until this time, in ms since 1970.
    pub invisible_until_ms: i64,
}

type BatchesByHolder = HashMap<PopAutoRenewConsumerId, Vec<AutoRenewedPopBatch>>;

/// Collects the leases while they are being read from the log.
#[derive(Debug, Default)]
pub struct PopLeaseTableLoader(HashMap<(Box<str>, Box<str>), BTreeMap<PopQueueId, QueuePopLeases>>);

impl PopLeaseTableLoader {
    /// Extends each lease that has a holder, so that the lease lasts at least until `held_until`. A
    /// holder is a consumer whose leases the broker renews automatically. Returns the batches of
    /// these leases, grouped by holder.
    fn extend_held_leases(&mut self, held_until: i64) -> BatchesByHolder {
        let mut batches_by_holder = BatchesByHolder::new();
        for (group, topic, queue, leases) in self.queues() {
            for (holder, batch) in leases.extend_held_leases(held_until) {
                batches_by_holder
                    .entry(holder)
                    .or_default()
                    .push(AutoRenewedPopBatch {
                        group: group.into(),
                        topic: topic.into(),
                        queue,
                        batch,
                        invisible_until_ms: held_until,
                    });
            }
        }
        batches_by_holder
    }

    fn into_table(self) -> PopLeasesByConsumerGroup {
        let mut table = PopLeasesByConsumerGroup::new();
        for ((group, topic), queues) in self.0 {
            let topic_leases = GroupTopicPopLeases {
                group: group.clone(),
                topic: topic.clone(),
                lease_queues: Mutex::new(GroupTopicPopLeasesInner {
                    queues,
                    ..GroupTopicPopLeasesInner::default()
                }),
            };
            let topics = table.entry(group).or_default();
            topics.insert(topic, Arc::new(topic_leases));
        }
        table
    }

    /// Applies the lease changes in the `body` of a log record. A change is skipped unless
    /// `should_apply` returns true for its group, topic and queue id. The records must be applied
    /// in log order.
    pub fn apply_record(
        &mut self,
        body: &[u8],
        mut should_apply: impl FnMut(&str, &str, PopQueueId) -> bool,
    ) -> Result<(), record::MalformedPopLeaseRecord> {
        record::read(body, |entry| match entry {
            PopLeaseRecordEntry::GroupCleared(cleared) => {
                self.0.retain(|(group, _), _| **group != *cleared)
            }
            PopLeaseRecordEntry::Change {
                group,
                topic,
                queue,
                change,
            } => {
                if should_apply(group, topic, queue) {
                    let queues = self.0.entry((group.into(), topic.into())).or_default();
                    queues.entry(queue).or_default().apply(&change);
                }
            }
        })
    }

    /// All queues, with group and topic.
    pub fn queues(
        &mut self,
    ) -> impl Iterator<Item = (&str, &str, PopQueueId, &mut QueuePopLeases)> {
        self.0.iter_mut().flat_map(|((group, topic), queues)| {
            queues
                .iter_mut()
                .map(|(id, queue)| (&**group, &**topic, *id, queue))
        })
    }
}

/// The leases by group, then by topic. The maps are sorted, so that the same requests always
/// produce the same log.
type PopLeasesByConsumerGroup = BTreeMap<Box<str>, BTreeMap<Box<str>, Arc<GroupTopicPopLeases>>>;

/// All leases of this broker.
#[derive(Debug)]
pub struct PopLeaseTable {
    /// The leases by group, then by topic.
    table: RwLock<PopLeasesByConsumerGroup>,
    /// Whether the leases have been loaded from the log.
    is_loaded: watch::Sender<bool>,
    /// Incremented each time the table is cleared or queues are removed. If the generation changes
    /// while leases are being loaded from the log, the loaded leases are discarded.
    generation: Mutex<u64>,
    /// Automatically renewed batches that were loaded from the log. They are kept here until the
    /// consumers that hold them reconnect.
    batches_awaiting_reconnect: Mutex<BatchesByHolder>,
    /// Decides who may lease further batches.
    pub batch_limit: PopBatchLimit,
    /// The state of the random number generator in [`Self::next_random`].
    rng_state: AtomicU64,
    revive_timer: Mutex<PopReviveWakeupTimer>,
    signal: Arc<ServiceWakeupSignal>,
}

impl Default for PopLeaseTable {
    fn default() -> Self {
        Self {
            table: RwLock::default(),
            is_loaded: watch::Sender::new(false),
            generation: Mutex::default(),
            batches_awaiting_reconnect: Mutex::default(),
            batch_limit: PopBatchLimit::default(),
            rng_state: AtomicU64::new(0),
            revive_timer: Mutex::default(),
            signal: Arc::default(),
        }
    }
}

/// The time of the next step of the revive service, which moves expired messages to retry topics.
#[derive(Debug, Default)]
struct PopReviveWakeupTimer {
    /// When the next lease expires, in ms since 1970.
    due_ms: i64,
    /// Whether the revive service is sleeping until `due_ms`. If so, the service must be woken when
    /// `due_ms` moves to an earlier time. False while the service scans for expired leases.
    is_armed: bool,
}

impl PopLeaseTable {
    /// Returns the leases of this group on this topic, and creates the entry if it is missing.
    pub fn open(&self, group: &str, topic: &str) -> Arc<GroupTopicPopLeases> {
        if let Some(topic_leases) = self.find(group, topic) {
            return topic_leases;
        }

        let mut table = self.table.write();
        let topics = table.entry(group.into()).or_default();
        let new_entry = || {
            Arc::new(GroupTopicPopLeases {
                group: group.into(),
                topic: topic.into(),
                lease_queues: Mutex::default(),
            })
        };
        Arc::clone(topics.entry(topic.into()).or_insert_with(new_entry))
    }

    /// Returns the leases of this group on this topic; `None` if there is no such entry.
    pub fn find(&self, group: &str, topic: &str) -> Option<Arc<GroupTopicPopLeases>> {
        let table = self.table.read();
        table.get(group)?.get(topic).cloned()
    }

    /// The leases of all groups on all topics.
    pub fn all(&self) -> Vec<Arc<GroupTopicPopLeases>> {
        let table = self.table.read();
        table.values().flat_map(BTreeMap::values).cloned().collect()
    }

    /// Removes the leases of a group on a topic if `is_done` returns true. From then on, the
    /// committed offsets alone describe the group's progress.
    pub fn remove_if(
        &self,
        topic_leases: &GroupTopicPopLeases,
        is_done: impl FnOnce(&GroupTopicPopLeasesInner) -> bool,
    ) {
        let mut table = self.table.write();
        let mut lease_queues = topic_leases.lease_queues.lock();
        if !lease_queues.is_closed && is_done(&lease_queues) {
            lease_queues.is_closed = true;
            if let Some(topics) = table.get_mut(&topic_leases.group) {
                topics.remove(&topic_leases.topic);
                if topics.is_empty() {
                    table.remove(&topic_leases.group);
                }
            }
        }
    }

    /// Removes the leases of a group on a topic if they are
    /// [idle](GroupTopicPopLeasesInner::is_idle).
    pub fn remove_if_idle(&self, topic_leases: &GroupTopicPopLeases) {
        if topic_leases
            .lock()
            .is_some_and(|lease_queues| lease_queues.is_idle())
        {
            self.remove_if(topic_leases, GroupTopicPopLeasesInner::is_idle);
        }
    }

    /// Removes the leases of the queues that `is_deleted` selects by group, topic and id.
    pub fn remove_queues(&self, mut is_deleted: impl FnMut(&str, &str, PopQueueId) -> bool) {
        // If the leases are being loaded from the log right now, the loaded leases may still
        // include the deleted queues. Increment the generation, so that the load is discarded and
        // starts again.
        *self.generation.lock() += 1;

        for topic_leases in self.all() {
            let GroupTopicPopLeases {
                group,
                topic,
                lease_queues,
            } = &*topic_leases;
            lease_queues
                .lock()
                .queues
                .retain(|id, _| !is_deleted(group, topic, *id));
        }
    }

    /// Whether the leases have been loaded from the log.
    pub fn is_loaded(&self) -> bool {
        *self.is_loaded.borrow()
    }

    /// Waits until the leases are read from the log.
    pub async fn wait_loaded(&self) {
        // The wait fails only if the sender is dropped, which cannot happen while `self` is
        // borrowed.
        let _ = self
            .is_loaded
            .subscribe()
            .wait_for(|is_loaded| *is_loaded)
            .await;
    }

    /// Clears the table of leases. Call this when the log may change without the table being
    /// updated, for example when this broker stops being master. Returns the generation to pass to
    /// [`Self::install_if_current`].
    pub fn invalidate(&self) -> u64 {
        let mut generation = self.generation.lock();
        *generation += 1;
        self.is_loaded.send_replace(false);
        self.batches_awaiting_reconnect.lock().clear();
        let table = std::mem::take(&mut *self.table.write());
        for topic_leases in table.values().flat_map(BTreeMap::values) {
            topic_leases.lease_queues.lock().is_closed = true;
        }
        self.signal.wake();
        *generation
    }

    /// Replaces the table of leases with the leases that `loader` has read from the log, and
    /// returns true.
    ///
    /// `generation` is the value that [`Self::invalidate`] returned before the load began. If the
    /// table has been invalidated again since then, or queues have been removed, the loaded leases
    /// are outdated. Then nothing is replaced, and the result is false.
    ///
    /// A *holder* is a consumer whose leases the broker renews automatically. No lease was renewed
    /// while there was no master, so the leases of holders are extended to at least `held_until`.
    /// This gives each holder time to reconnect and to [claim](Self::claim) its batches.
    pub fn install_if_current(
        &self,
        mut loader: PopLeaseTableLoader,
        generation: u64,
        held_until: i64,
    ) -> bool {
        let current_generation = self.generation.lock();
        if *current_generation != generation {
            return false;
        }

        let batches_by_holder = loader.extend_held_leases(held_until);
        let new_table = loader.into_table();

        // A pop that arrived during the load may still refer to an entry of the old table. If that
        // pop added leases to the old entry, they would be missing from the new table. So close all
        // old entries.
        let old_table = std::mem::replace(&mut *self.table.write(), new_table);
        for topic_leases in old_table.values().flat_map(BTreeMap::values) {
            topic_leases.lease_queues.lock().is_closed = true;
        }

        *self.batches_awaiting_reconnect.lock() = batches_by_holder;
        self.is_loaded.send_replace(true);
        true
    }

    /// Removes and returns the batches that the consumer `holder` had on lease when the leases were
    /// read from the log. The caller must renew these batches from now on.
    pub fn claim(&self, holder: PopAutoRenewConsumerId) -> Vec<AutoRenewedPopBatch> {
        self.batches_awaiting_reconnect
            .lock()
            .remove(&holder)
            .unwrap_or_default()
    }

    /// Forgets the lease-holding consumers that did not reconnect before their leases expired.
    pub fn forget_overdue_holders(&self, now: i64) {
        let is_waiting = |batches: &[AutoRenewedPopBatch]| {
            batches.first().is_some_and(|b| b.invisible_until_ms > now)
        };
        self.batches_awaiting_reconnect
            .lock()
            .retain(|_, batches| is_waiting(batches));
    }

    /// Returns a random number that decides which queue a pop reads first (SplitMix64, with a fixed
    /// seed).
    ///
    /// A simple counter would not do. It could fall into lockstep with consumers that poll their
    /// topics or queues round-robin, or with pops that need two attempts each. Some queues would
    /// then never be read first.
    pub fn next_random(&self) -> u64 {
        const STEP: u64 = 0x9e37_79b9_7f4a_7c15;
        let mut z = self.rng_state.fetch_add(STEP, Ordering::Relaxed);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// The signal that wakes the revive service, which moves expired messages to retry topics.
    pub fn signal(&self) -> &Arc<ServiceWakeupSignal> {
        &self.signal
    }

    /// Tells the revive service that a lease expires at `until`, in ms since 1970.
    pub fn schedule_expiry(&self, until: i64) {
        let mut timer = self.revive_timer.lock();
        if until < timer.due_ms {
            timer.due_ms = until;
            if timer.is_armed {
                self.signal.wake();
            }
        }
    }

    /// Sets the revive timer, and returns the time of the revive service's next step. Normally this
    /// time is the result of `scan`, which finds the next expiry of a lease. If
    /// [`Self::schedule_expiry`] sets an earlier time during the scan, the earlier time is used.
    pub fn scan_and_arm_timer(&self, scan: impl FnOnce() -> i64) -> i64 {
        *self.revive_timer.lock() = PopReviveWakeupTimer {
            due_ms: i64::MAX,
            is_armed: false,
        };
        let scanned_expiry = scan();

        let mut timer = self.revive_timer.lock();
        timer.due_ms = timer.due_ms.min(scanned_expiry);
        timer.is_armed = true;
        timer.due_ms
    }
}

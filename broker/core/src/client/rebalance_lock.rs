//! Queue locks for ordered consumers (LOCK_BATCH_MQ 41, UNLOCK_BATCH_MQ 42). A lock expires 60
//! seconds after its last renewal. It belongs to a client id and survives the closing of the
//! client's connection, as in upstream's `RebalanceLockManager`.
//!
//! In a broker group that elects its master, lock holders are recorded in the [state
//! log](crate::state_log). Renewing a lock before it expires is not recorded, because a new master
//! renews all locks anyway.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use protocol::body::MessageQueue;
use runtime::sync::Mutex;
use serde::{Deserialize, Serialize};

use crate::shared_limit::{SharePermit, SharedLimit};

/// How long a lock lives without renewal (upstream `rocketmq.broker.rebalance.lockMaxLiveTime`).
/// Clients renew their locks every 20 s.
pub const LOCK_MAX_LIVE: Duration = Duration::from_secs(60);
/// How long a client assumes that it still holds a lock (upstream
/// `rocketmq.client.rebalance.lockMaxLiveTime`).
const CLIENT_LOCK_LIVE: Duration = Duration::from_secs(30);

/// The memory limit of the lock table, enough for about 200,000 typical locks.
const MAX_BYTES: usize = 64 << 20;
/// The maximum number of locks per group, so that one group cannot starve the others.
const MAX_LOCKS_PER_GROUP: usize = 65_536;
/// The maximum total length of the names in one lock: group, client id, topic and broker name. Real
/// names are far shorter.
const MAX_NAME_BYTES: usize = 2048;
/// The estimated overhead of a lock, excluding its names.
const LOCK_BYTES: usize = 192;
/// The table's mutex is released each time this many expired locks have been deleted.
const EXPIRY_SLICE_LOCKS: usize = 4_096;

#[derive(Debug)]
pub struct RebalanceLockManager {
    memory: SharedLimit,
    locks_by_group: Mutex<HashMap<String, HashMap<MessageQueue, QueueLockEntry>>>,
    /// The locks whose holder has changed since the last [`Self::take_unlogged`]. It is `None`
    /// unless this broker writes locks to the state log. Acquire this mutex after `locks_by_group`.
    locks_pending_state_log: Mutex<Option<BTreeSet<(String, MessageQueue)>>>,
    /// The number of lock grants that have been queued for the state log.
    grant_count: AtomicU64,
    /// How many of the grants in `grant_count` are known to be durable.
    durable_grant_count: AtomicU64,
}

/// The holder of a queue lock, as recorded in the state log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct QueueLockStateLogRow {
    pub group: String,
    pub queue: MessageQueue,
    /// The holder's client id, or `None` if the lock was released or has expired.
    pub client_id: Option<String>,
    /// The holder's user. The lock counts toward this user's share of the lock table.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
}

impl Default for RebalanceLockManager {
    fn default() -> Self {
        Self {
            memory: SharedLimit::new(MAX_BYTES),
            locks_by_group: Mutex::default(),
            locks_pending_state_log: Mutex::default(),
            grant_count: AtomicU64::new(0),
            durable_grant_count: AtomicU64::new(0),
        }
    }
}

#[derive(Debug)]
struct QueueLockEntry {
    memory: SharePermit,
    client_id: String,
    /// When the lock was granted or last renewed, on the monotonic clock.
    renewed_at: Duration,
}

impl QueueLockEntry {
    fn user(&self) -> Option<String> {
        self.memory.user().map(ToString::to_string)
    }

    fn is_expired(&self, now: Duration) -> bool {
        now.saturating_sub(self.renewed_at) > LOCK_MAX_LIVE
    }
}

/// Estimates the memory of a lock, in bytes. Returns `None` if the lock's names are too long.
fn lock_bytes(group: &str, queue: &MessageQueue, client_id: &str) -> Option<usize> {
    let name_bytes = group.len() + client_id.len() + queue.topic.len() + queue.broker_name.len();
    (name_bytes <= MAX_NAME_BYTES).then_some(LOCK_BYTES + name_bytes)
}

impl RebalanceLockManager {
    /// The memory that the locks of each user take, in bytes.
    pub fn memory(&self) -> &SharedLimit {
        &self.memory
    }

    /// Tries to lock each of `queues` for the client `client_id` of the consumer group `group`.
    /// Returns the queues that the client now holds.
    ///
    /// A queue is granted if it is free or its lock has expired. A lock that the client already
    /// holds is renewed. No new lock is granted while the lock table is full, or while `user` has
    /// used up its share of the table.
    pub fn try_lock_batch<'q>(
        &self,
        user: Option<&Arc<str>>,
        group: &str,
        queues: impl IntoIterator<Item = &'q MessageQueue>,
        client_id: &str,
        now: Duration,
    ) -> BTreeSet<MessageQueue> {
        let mut groups = self.locks_by_group.lock();
        let locks = match groups.get_mut(group) {
            Some(locks) => locks,
            None => groups.entry(group.to_owned()).or_default(),
        };

        let mut locked_queues = BTreeSet::new();
        for queue in queues {
            let has_room = locks.len() < MAX_LOCKS_PER_GROUP;
            let try_create_lock = || self.new_lock(user, group, queue, client_id, now);
            match locks.get_mut(queue) {
                Some(lock) if lock.client_id == client_id => {
                    // The client renews its own lock.
                    let lock_age = now.saturating_sub(lock.renewed_at);
                    if Self::must_log_renewal(lock_age) {
                        self.note_grant(group, queue);
                    }
                    lock.renewed_at = now;
                }
                // The client takes over another client's expired lock.
                Some(lock) if lock.is_expired(now) => {
                    let Some(granted_lock) = try_create_lock() else {
                        continue;
                    };
                    tracing::info!(
                        group,
                        topic = queue.topic,
                        queue_id = queue.queue_id,
                        from = lock.client_id,
                        to = client_id,
                        "an expired queue lock goes to another client"
                    );
                    *lock = granted_lock;
                    self.note_grant(group, queue);
                }
                // The queue is free.
                None if has_room => {
                    let Some(granted_lock) = try_create_lock() else {
                        continue;
                    };
                    locks.insert(queue.clone(), granted_lock);
                    self.note_grant(group, queue);
                }
                // Another client holds the lock, or the group has too many locks.
                Some(_) | None => continue,
            }
            locked_queues.insert(queue.clone());
        }

        if locks.is_empty() {
            groups.remove(group);
        }
        locked_queues
    }

    /// Whether the renewal of a lock must be written to the state log like a grant. `lock_age` is
    /// the time since the previous renewal.
    ///
    /// A grant is written so that the lock survives a failover. A renewal is normally not written.
    /// Instead, a new master keeps each lock for `LOCK_MAX_LIVE` (60 s) after its takeover. That
    /// normally outlasts the `CLIENT_LOCK_LIVE` (30 s) for which the client trusts a renewal.
    ///
    /// But during a gap that exceeds the difference of these two times, another broker may have
    /// become master without this broker knowing it. The client could then trust the renewal for
    /// longer than the new master keeps the lock. Writing the renewal prevents that, because the
    /// write succeeds only on the current master.
    fn must_log_renewal(lock_age: Duration) -> bool {
        lock_age > LOCK_MAX_LIVE - CLIENT_LOCK_LIVE
    }

    /// Estimates how many bytes the new locks would take if [`Self::try_lock_batch`] were called
    /// for these queues. Renewals, and queues that other clients hold, do not count.
    pub fn new_lock_bytes<'q>(
        &self,
        group: &str,
        queues: impl IntoIterator<Item = &'q MessageQueue>,
        client_id: &str,
        now: Duration,
    ) -> usize {
        let groups = self.locks_by_group.lock();
        let locks = groups.get(group);
        let is_free = |queue: &&MessageQueue| {
            let lock = locks.and_then(|locks| locks.get(*queue));
            lock.is_none_or(|lock| lock.is_expired(now))
        };

        let free_queues = queues.into_iter().filter(is_free);
        free_queues
            .filter_map(|queue| lock_bytes(group, queue, client_id))
            .sum()
    }

    /// Creates a lock entry. Returns `None` if its names are too long, or if the table has no room
    /// for `user`.
    fn new_lock(
        &self,
        user: Option<&Arc<str>>,
        group: &str,
        queue: &MessageQueue,
        client_id: &str,
        now: Duration,
    ) -> Option<QueueLockEntry> {
        Some(QueueLockEntry {
            memory: self
                .memory
                .try_take(user, lock_bytes(group, queue, client_id)?)?,
            client_id: client_id.to_owned(),
            renewed_at: now,
        })
    }

    /// Queues a changed lock for the state log. Returns false if this broker does not log locks.
    fn note_change(&self, group: &str, queue: &MessageQueue) -> bool {
        let mut pending = self.locks_pending_state_log.lock();
        let Some(changed_locks) = pending.as_mut() else {
            return false;
        };
        changed_locks.insert((group.to_owned(), queue.clone()));
        true
    }

    /// Queues a granted lock for the state log, and counts it as not yet durable.
    fn note_grant(&self, group: &str, queue: &MessageQueue) {
        if self.note_change(group, queue) {
            self.grant_count.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Releases the client's locks on these queues.
    pub fn unlock_batch<'q>(
        &self,
        group: &str,
        queues: impl IntoIterator<Item = &'q MessageQueue>,
        client_id: &str,
    ) {
        let mut groups = self.locks_by_group.lock();
        let Some(locks) = groups.get_mut(group) else {
            return;
        };

        for queue in queues {
            if locks
                .get(queue)
                .is_some_and(|lock| lock.client_id == client_id)
            {
                locks.remove(queue);
                self.note_change(group, queue);
            }
        }

        if locks.is_empty() {
            groups.remove(group);
        }
    }

    /// Whether the group holds an unexpired lock. RocketMQ 5.x treats such a group as an ordered
    /// consumer.
    pub fn is_locked(&self, group: &str, now: Duration) -> bool {
        self.locks_by_group
            .lock()
            .get(group)
            .is_some_and(|locks| locks.values().any(|lock| !lock.is_expired(now)))
    }

    /// Deletes expired locks, so that old groups use no memory.
    pub fn remove_expired(&self, now: Duration) {
        while self.remove_expired_slice(now) == EXPIRY_SLICE_LOCKS {}
    }

    /// Deletes up to [`EXPIRY_SLICE_LOCKS`] expired locks, and returns their number.
    fn remove_expired_slice(&self, now: Duration) -> usize {
        let mut removed_count = 0;
        self.locks_by_group.lock().retain(|group, locks| {
            let expired_locks = locks.extract_if(|_, lock| lock.is_expired(now));
            for (queue, _) in expired_locks.take(EXPIRY_SLICE_LOCKS - removed_count) {
                self.note_change(group, &queue);
                removed_count += 1;
            }
            !locks.is_empty()
        });
        removed_count
    }

    /// Returns the grant count to pass to [`Self::confirm_grants`], or `None` if all grants are
    /// known to be durable in the state log.
    ///
    /// Call this even for a request that only renews locks. The client's first request for a lock
    /// may have failed after the lock was granted, and that grant may still not be durable.
    pub fn grant_count_to_confirm(&self) -> Option<u64> {
        let grants = self.grant_count.load(Ordering::Acquire);
        (self.durable_grant_count.load(Ordering::Acquire) < grants).then_some(grants)
    }

    /// Records that the first `grants` grants are durable in the log.
    pub fn confirm_grants(&self, grants: u64) {
        self.durable_grant_count.fetch_max(grants, Ordering::AcqRel);
    }

    /// Renews all locks, and starts queuing changes for the state log.
    pub(crate) fn begin_logging(&self, now: Duration) {
        let mut groups = self.locks_by_group.lock();
        for lock in groups.values_mut().flat_map(HashMap::values_mut) {
            lock.renewed_at = now;
        }
        *self.locks_pending_state_log.lock() = Some(BTreeSet::new());
    }

    pub(crate) fn end_logging(&self) {
        *self.locks_pending_state_log.lock() = None;
    }

    pub(crate) fn has_unlogged(&self) -> bool {
        self.locks_pending_state_log
            .lock()
            .as_ref()
            .is_some_and(|changed_locks| !changed_locks.is_empty())
    }

    /// The locks that have changed since the last call.
    pub(crate) fn take_unlogged(&self) -> Vec<QueueLockStateLogRow> {
        let groups = self.locks_by_group.lock();
        let changed_locks = self
            .locks_pending_state_log
            .lock()
            .as_mut()
            .map(std::mem::take);

        let to_row = |(group, queue): (String, MessageQueue)| {
            let lock = groups.get(&group).and_then(|locks| locks.get(&queue));
            QueueLockStateLogRow {
                client_id: lock.map(|lock| lock.client_id.clone()),
                user: lock.and_then(QueueLockEntry::user),
                group,
                queue,
            }
        };
        changed_locks.into_iter().flatten().map(to_row).collect()
    }

    /// Queues the changed locks for the state log again. This undoes [`Self::take_unlogged`] if
    /// appending `rows` to the log has failed.
    pub(crate) fn restore_unlogged(&self, rows: &[QueueLockStateLogRow]) {
        for row in rows {
            self.note_change(&row.group, &row.queue);
        }
    }

    /// All locks, for a snapshot.
    pub(crate) fn rows(&self) -> Vec<QueueLockStateLogRow> {
        let mut rows = Vec::new();
        for (group, locks) in &*self.locks_by_group.lock() {
            rows.extend(locks.iter().map(|(queue, lock)| QueueLockStateLogRow {
                group: group.clone(),
                queue: queue.clone(),
                client_id: Some(lock.client_id.clone()),
                user: lock.user(),
            }));
        }
        rows
    }

    /// Applies rows from the state log. The rows of a snapshot replace all existing locks.
    pub(crate) fn apply(&self, rows: Vec<QueueLockStateLogRow>, is_snapshot: bool, now: Duration) {
        let mut groups = self.locks_by_group.lock();
        if is_snapshot {
            groups.clear();
        }

        for row in rows {
            let locks = groups.entry(row.group.clone()).or_default();
            locks.remove(&row.queue);

            // The master has already granted this lock, so keep it even if it exceeds its user's
            // share.
            if let Some(client_id) = row.client_id
                && let Some(bytes) = lock_bytes(&row.group, &row.queue, &client_id)
            {
                let user = row.user.map(Arc::from);
                let lock = QueueLockEntry {
                    memory: self.memory.charge(user.as_ref(), bytes),
                    client_id,
                    renewed_at: now,
                };
                locks.insert(row.queue, lock);
            }
            if locks.is_empty() {
                groups.remove(&row.group);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn queue(id: i32) -> MessageQueue {
        MessageQueue::new("T", "b", id)
    }

    #[test]
    fn a_second_client_gets_only_free_expired_or_released_queues() {
        let locks = RebalanceLockManager::default();
        assert_eq!(
            locks
                .try_lock_batch(None, "G", &[queue(0), queue(1)], "c1", ms(0))
                .len(),
            2
        );
        assert_eq!(
            locks.try_lock_batch(None, "G", &[queue(0), queue(2)], "c2", ms(1000)),
            BTreeSet::from([queue(2)])
        );
        assert_eq!(
            locks.try_lock_batch(None, "H", &[queue(0)], "c2", ms(1000)),
            BTreeSet::from([queue(0)])
        );

        locks.unlock_batch("G", &[queue(0), queue(2)], "c1");
        assert_eq!(
            locks.try_lock_batch(None, "G", &[queue(0), queue(1)], "c2", ms(2000)),
            BTreeSet::from([queue(0)])
        );
        assert_eq!(
            locks.try_lock_batch(None, "G", &[queue(1)], "c2", LOCK_MAX_LIVE),
            BTreeSet::from([])
        );
        assert_eq!(
            locks.try_lock_batch(None, "G", &[queue(1)], "c2", LOCK_MAX_LIVE + ms(1)),
            BTreeSet::from([queue(1)])
        );
    }

    #[test]
    fn a_full_table_renews_locks_and_grants_new_ones_once_there_is_room() {
        let locks = RebalanceLockManager {
            memory: SharedLimit::new(10 * (LOCK_BYTES + "Gc1Tb".len())),
            ..RebalanceLockManager::default()
        };
        let queues: Vec<_> = (0..20).map(queue).collect();
        let lock = |group, client, now| {
            locks
                .try_lock_batch(None, group, &queues, client, ms(now))
                .len()
        };
        let too_long = "c".repeat(MAX_NAME_BYTES);
        assert_eq!(lock("G", &too_long, 0), 0);
        assert_eq!(
            [lock("G", "c1", 0), lock("H", "c1", 0), lock("G", "c1", 1)],
            [10, 0, 10]
        );
        locks.remove_expired(ms(100_000));
        assert_eq!(lock("H", "c1", 100_000), 10);
    }

    #[test]
    fn one_user_cannot_use_up_the_lock_table_even_after_a_failover() {
        let [master, next] = [(); 2].map(|()| RebalanceLockManager {
            memory: SharedLimit::new(16 * (LOCK_BYTES + "Gc1Tb".len())),
            ..RebalanceLockManager::default()
        });
        let queues: Vec<_> = (0..20).map(queue).collect();
        let lock = |locks: &RebalanceLockManager, user: &str, group| {
            let user = user.into();
            let locked = locks.try_lock_batch(Some(&user), group, &queues, "c1", ms(0));
            locked.len()
        };

        master.begin_logging(ms(0));
        assert_eq!(lock(&master, "noisy", "G"), 12);
        next.apply(master.take_unlogged(), false, ms(0));
        assert_eq!(lock(&next, "noisy", "H"), 0);

        // The second user's locks shrink the share of the first, who still keeps all its locks.
        assert_eq!(lock(&master, "quiet", "I"), 3);
        next.apply(master.rows(), true, ms(0));
        assert_eq!(next.rows().len(), 15);
        assert_eq!(lock(&next, "noisy", "G"), 12);
        assert_eq!(lock(&next, "noisy", "H"), 0);
    }

    #[test]
    fn a_new_master_restores_logged_locks_and_renews_them() {
        let (master, next) = <(RebalanceLockManager, RebalanceLockManager)>::default();
        master.try_lock_batch(None, "G", &[queue(0)], "c1", ms(0));
        assert_eq!(master.grant_count_to_confirm(), None, "fixed roles");
        master.begin_logging(ms(0));
        next.apply(master.rows(), true, ms(0));
        master.try_lock_batch(None, "G", &[queue(1), queue(2), queue(3)], "c1", ms(0));
        master.confirm_grants(master.grant_count_to_confirm().unwrap());
        next.apply(master.take_unlogged(), false, ms(0));
        for renewed_ms in [20_000, 40_000, 60_000] {
            master.try_lock_batch(None, "G", &[queue(0), queue(1)], "c1", ms(renewed_ms));
        }
        assert!(!master.has_unlogged() && master.grant_count_to_confirm().is_none());
        master.unlock_batch("G", &[queue(2)], "c1");
        master.remove_expired(ms(100_000));
        next.apply(master.take_unlogged(), false, ms(100_000));

        next.begin_logging(ms(100_000));
        let all = [0, 1, 2, 3].map(queue);
        let free = next.try_lock_batch(None, "G", &all, "c2", ms(160_000));
        assert_eq!(free, BTreeSet::from([queue(2), queue(3)]));
    }

    #[test]
    fn renewal_extends_a_lock_and_the_sweep_removes_expired_ones() {
        let locks = RebalanceLockManager::default();
        locks.try_lock_batch(None, "G", &[queue(0)], "c1", ms(0));
        locks.try_lock_batch(None, "G", &[queue(0)], "c1", ms(50_000));
        assert!(locks.is_locked("G", ms(100_000)));
        locks.remove_expired(ms(100_000));
        assert!(locks.is_locked("G", ms(100_000)));
        locks.remove_expired(ms(110_001));
        assert!(!locks.is_locked("G", ms(0)));
    }

    #[test]
    fn many_expired_locks_are_removed_in_slices() {
        let locks = RebalanceLockManager::default();
        let queues: Vec<_> = (0..).take(EXPIRY_SLICE_LOCKS - 1).map(queue).collect();
        for group in ["G", "H", "I"] {
            locks.try_lock_batch(None, group, &queues, "c", ms(0));
        }

        assert_eq!(locks.remove_expired_slice(ms(100_000)), EXPIRY_SLICE_LOCKS);
        locks.remove_expired(ms(100_000));
        assert_eq!(locks.memory().used(), 0);
    }

    #[test]
    fn a_late_renewal_waits_for_the_log() {
        let locks = RebalanceLockManager::default();
        let queue = MessageQueue::default();
        locks.begin_logging(Duration::ZERO);
        let waits = [0, 20, 40, 71].map(|second| {
            locks.try_lock_batch(None, "G", [&queue], "c", Duration::from_secs(second));
            locks
                .grant_count_to_confirm()
                .map(|grants| locks.confirm_grants(grants))
                .is_some()
        });
        assert_eq!(waits, [true, false, false, true]);
    }
}

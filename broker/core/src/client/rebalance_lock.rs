//! Locks of queues for ordered consumers (LOCK_BATCH_MQ 41, UNLOCK_BATCH_MQ 42). A lock expires 60
//! s after its last renewal. It belongs to a client id and is kept when the client's connection
//! closes, as in upstream's `RebalanceLockManager`.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use memory::{MemoryPool, MemoryReservation};
use parking_lot::Mutex;
use protocol::body::MessageQueue;

/// As upstream's `rocketmq.broker.rebalance.lockMaxLiveTime`. Clients renew their locks every 20 s.
pub const LOCK_MAX_LIVE: Duration = Duration::from_secs(60);

/// Limit of the table: about 200,000 usual locks.
const MAX_BYTES: usize = 64 << 20;
/// Limit of one group's locks, so that it cannot keep all others from theirs.
const MAX_LOCKS_PER_GROUP: usize = 65_536;
/// Limit of the names in one lock together; real ones are far shorter.
const MAX_NAME_BYTES: usize = 2048;
/// What a lock takes besides its names.
const LOCK_BYTES: usize = 192;

#[derive(Debug)]
pub struct RebalanceLockManager {
    memory: MemoryPool,
    groups: Mutex<HashMap<String, HashMap<MessageQueue, QueueLockEntry>>>,
}

impl Default for RebalanceLockManager {
    fn default() -> Self {
        Self {
            memory: MemoryPool::new(MAX_BYTES),
            groups: Mutex::default(),
        }
    }
}

#[derive(Debug)]
struct QueueLockEntry {
    _memory: MemoryReservation,
    client_id: String,
    /// Time on the monotonic clock.
    renewed_at: Duration,
}

impl QueueLockEntry {
    fn is_expired(&self, now: Duration) -> bool {
        now.saturating_sub(self.renewed_at) > LOCK_MAX_LIVE
    }
}

impl RebalanceLockManager {
    /// Locks queues that are free or expired, and renews the client's own locks. Returns the queues
    /// that the client has locked now. A full table has no new locks.
    pub fn try_lock_batch<'q>(
        &self,
        group: &str,
        queues: impl IntoIterator<Item = &'q MessageQueue>,
        client_id: &str,
        now: Duration,
    ) -> BTreeSet<MessageQueue> {
        let mut groups = self.groups.lock();
        let locks = match groups.get_mut(group) {
            Some(locks) => locks,
            None => groups.entry(group.to_owned()).or_default(),
        };
        let mut locked = BTreeSet::new();
        for queue in queues {
            let has_room = locks.len() < MAX_LOCKS_PER_GROUP;
            let new_lock = || {
                let names =
                    group.len() + client_id.len() + queue.topic.len() + queue.broker_name.len();
                let memory =
                    (names <= MAX_NAME_BYTES).then(|| self.memory.try_reserve(LOCK_BYTES + names));
                Some(QueueLockEntry {
                    _memory: memory.flatten()?,
                    client_id: client_id.to_owned(),
                    renewed_at: now,
                })
            };
            match locks.get_mut(queue) {
                Some(lock) if lock.client_id == client_id => lock.renewed_at = now,
                Some(lock) if lock.is_expired(now) => {
                    let Some(new) = new_lock() else { continue };
                    tracing::info!(group, queue = ?queue, from = lock.client_id, to = client_id, "an expired queue lock goes to another client");
                    *lock = new;
                }
                None if has_room => {
                    let Some(new) = new_lock() else { continue };
                    locks.insert(queue.clone(), new);
                }
                Some(_) | None => continue,
            }
            locked.insert(queue.clone());
        }
        if locks.is_empty() {
            groups.remove(group);
        }
        locked
    }

    /// Releases the client's locks on these queues.
    pub fn unlock_batch<'q>(
        &self,
        group: &str,
        queues: impl IntoIterator<Item = &'q MessageQueue>,
        client_id: &str,
    ) {
        let mut groups = self.groups.lock();
        let Some(locks) = groups.get_mut(group) else {
            return;
        };
        for queue in queues {
            if locks
                .get(queue)
                .is_some_and(|lock| lock.client_id == client_id)
            {
                locks.remove(queue);
            }
        }
        if locks.is_empty() {
            groups.remove(group);
        }
    }

    /// Whether the group has a lock that has not expired. In 5.x such a group consumes in order.
    pub fn is_locked(&self, group: &str, now: Duration) -> bool {
        self.groups
            .lock()
            .get(group)
            .is_some_and(|locks| locks.values().any(|lock| !lock.is_expired(now)))
    }

    /// Deletes expired locks, so that old groups use no memory.
    pub fn remove_expired(&self, now: Duration) {
        self.groups.lock().retain(|_, locks| {
            locks.retain(|_, lock| !lock.is_expired(now));
            !locks.is_empty()
        });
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
                .try_lock_batch("G", &[queue(0), queue(1)], "c1", ms(0))
                .len(),
            2
        );
        assert_eq!(
            locks.try_lock_batch("G", &[queue(0), queue(2)], "c2", ms(1000)),
            BTreeSet::from([queue(2)])
        );
        assert_eq!(
            locks.try_lock_batch("H", &[queue(0)], "c2", ms(1000)),
            BTreeSet::from([queue(0)])
        );
        locks.unlock_batch("G", &[queue(0), queue(2)], "c1");
        assert_eq!(
            locks.try_lock_batch("G", &[queue(0), queue(1)], "c2", ms(2000)),
            BTreeSet::from([queue(0)])
        );
        assert_eq!(
            locks.try_lock_batch("G", &[queue(1)], "c2", LOCK_MAX_LIVE),
            BTreeSet::from([])
        );
        assert_eq!(
            locks.try_lock_batch("G", &[queue(1)], "c2", LOCK_MAX_LIVE + ms(1)),
            BTreeSet::from([queue(1)])
        );
    }

    #[test]
    fn a_full_table_renews_locks_and_takes_new_ones_when_others_have_ended() {
        let locks = RebalanceLockManager {
            memory: MemoryPool::new(10 * (LOCK_BYTES + "Gc1Tb".len())),
            ..RebalanceLockManager::default()
        };
        let queues: Vec<_> = (0..20).map(queue).collect();
        let lock = |group, client, now| locks.try_lock_batch(group, &queues, client, ms(now)).len();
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
    fn renewal_extends_the_lease_and_the_sweep_forgets_the_rest() {
        let locks = RebalanceLockManager::default();
        locks.try_lock_batch("G", &[queue(0)], "c1", ms(0));
        locks.try_lock_batch("G", &[queue(0)], "c1", ms(50_000));
        assert!(locks.is_locked("G", ms(100_000)));
        locks.remove_expired(ms(100_000));
        assert!(locks.is_locked("G", ms(100_000)));
        locks.remove_expired(ms(110_001));
        assert!(!locks.is_locked("G", ms(0)));
    }
}

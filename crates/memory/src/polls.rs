//! Accounts for the memory that polls hold. A poll is a pull, a pop or a gRPC receive call, and may
//! wait for minutes.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use runtime::sync::Mutex;

use crate::{MemoryBudget, MemoryReservation};

/// The number of bytes that a poll may retain without a reservation. The total for all polls is
/// still bounded, because the number of waiting polls is limited.
const SMALL_POLL_BYTES: usize = 1024;
/// A poll that retains more than this many bytes is large. Large polls may together use only half
/// of the memory pool. The other half stays available for polls with filters of ordinary size.
const LARGE_POLL_BYTES: usize = 64 * 1024;

/// The memory that a poll has reserved in [`MemoryBudget::long_polls`]. It is released on drop. The
/// default value reserves nothing.
#[derive(Debug, Default)]
pub struct LongPollReservation(Option<Arc<MemoryReservation>>);

impl MemoryBudget {
    /// Reserves the bytes that a poll retains. Returns `None` if there is no room for them.
    #[inline]
    pub fn reserve_for_poll(&self, bytes: usize) -> Option<LongPollReservation> {
        if bytes <= SMALL_POLL_BYTES {
            return Some(LongPollReservation::default());
        }

        let memory = if bytes <= LARGE_POLL_BYTES {
            self.long_polls.try_reserve(bytes)?
        } else {
            self.long_polls.try_reserve_spare(bytes)?
        };
        Some(LongPollReservation(Some(Arc::new(memory))))
    }
}

/// Memory that several polls share. It is charged once to each user who has such a poll, until the
/// last of that user's polls releases its reservation. So one user's polls never keep memory
/// charged to another user.
#[derive(Debug)]
pub struct SharedLongPollReservation {
    bytes: usize,
    /// The reservation in each pool or share, by the id of that pool.
    reservations: Mutex<BTreeMap<usize, Weak<MemoryReservation>>>,
}

impl SharedLongPollReservation {
    /// Describes `bytes` of shared memory, without reserving them yet.
    pub fn new(bytes: usize) -> Self {
        Self {
            bytes,
            reservations: Mutex::default(),
        }
    }

    /// The size of the shared memory.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Like [`MemoryBudget::reserve_for_poll`].
    pub fn reserve(&self, budget: &MemoryBudget) -> Option<LongPollReservation> {
        if self.bytes <= SMALL_POLL_BYTES {
            return Some(LongPollReservation::default());
        }

        let pool_id = budget.long_polls.id();
        let mut reservations = self.reservations.lock();
        if let Some(memory) = reservations.get(&pool_id).and_then(Weak::upgrade) {
            return Some(LongPollReservation(Some(memory)));
        }

        let reservation = budget.reserve_for_poll(self.bytes)?;
        reservations.retain(|_, memory| memory.strong_count() > 0);
        if let Some(memory) = &reservation.0 {
            reservations.insert(pool_id, Arc::downgrade(memory));
        }
        Some(reservation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_polls_leave_room_for_usual_ones_and_small_ones_need_none() {
        let budget = MemoryBudget::new(4 << 20);
        let fill = |bytes| Vec::from_iter(std::iter::from_fn(|| budget.reserve_for_poll(bytes)));
        let large = fill(2 * LARGE_POLL_BYTES);
        let usual = fill(LARGE_POLL_BYTES);
        assert_eq!((large.len(), usual.len()), (4, 8));
        assert!(budget.reserve_for_poll(SMALL_POLL_BYTES).is_some());
    }

    #[test]
    fn shared_memory_counts_once_until_its_last_poll_ends() {
        let budget = MemoryBudget::new(4 << 20);
        let shared = SharedLongPollReservation::new(5_000);
        let [first, second] = [(); 2].map(|()| shared.reserve(&budget).unwrap());
        assert_eq!(budget.long_polls.used(), 5_000);
        drop(first);
        assert_eq!(budget.long_polls.used(), 5_000);
        drop(second);
        assert_eq!(budget.long_polls.used(), 0);
    }

    #[test]
    fn shared_memory_counts_for_each_user_whose_polls_hold_it() {
        let budget = MemoryBudget::new(4 << 20);
        let users = ["a", "b"].map(|user| budget.for_user(&user.into()));
        let shared = SharedLongPollReservation::new(5_000);
        let [first, _second] = users.each_ref().map(|user| shared.reserve(user).unwrap());
        drop(first);
        assert_eq!(users.map(|user| user.long_polls.used()), [0, 5_000]);
    }
}

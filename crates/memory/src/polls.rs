//! The memory of polls: pulls, pops and receives, which may wait for minutes.

use std::sync::{Arc, Weak};

use runtime::sync::Mutex;

use crate::{MemoryBudget, MemoryReservation};

/// A poll may keep this much without asking. The number of waiting polls has a limit.
const SMALL_POLL_BYTES: usize = 1024;
/// Polls that keep more get only half of the pool, and leave the rest to usual filters.
const LARGE_POLL_BYTES: usize = 64 * 1024;

/// What a poll has of [`MemoryBudget::long_polls`], until this is dropped. The default is nothing.
#[derive(Debug, Default)]
pub struct LongPollMemoryReservation(Option<Arc<MemoryReservation>>);

impl MemoryBudget {
    /// Counts the bytes that a poll keeps. Returns `None` if there is no room for them.
    #[inline]
    pub fn reserve_for_poll(&self, bytes: usize) -> Option<LongPollMemoryReservation> {
        let memory = if bytes <= SMALL_POLL_BYTES {
            return Some(LongPollMemoryReservation::default());
        } else if bytes <= LARGE_POLL_BYTES {
            self.long_polls.try_reserve(bytes)?
        } else {
            self.long_polls.try_reserve_spare(bytes)?
        };
        Some(LongPollMemoryReservation(Some(Arc::new(memory))))
    }
}

/// Memory that polls share. It counts once, for as long as one of them has its reservation.
#[derive(Debug)]
pub struct SharedLongPollReservation {
    bytes: usize,
    reservation: Mutex<Weak<MemoryReservation>>,
}

impl SharedLongPollReservation {
    /// So many bytes, which do not count yet.
    pub fn new(bytes: usize) -> Self {
        let reserved = Mutex::default();
        Self {
            bytes,
            reservation: reserved,
        }
    }

    /// Its size.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Like [`MemoryBudget::reserve_for_poll`]. The budget must be the same in all calls.
    pub fn reserve(&self, budget: &MemoryBudget) -> Option<LongPollMemoryReservation> {
        if self.bytes <= SMALL_POLL_BYTES {
            return Some(LongPollMemoryReservation::default());
        }
        let mut reserved = self.reservation.lock();
        if let Some(memory) = reserved.upgrade() {
            return Some(LongPollMemoryReservation(Some(memory)));
        }
        let new = budget.reserve_for_poll(self.bytes)?;
        *reserved = new.0.as_ref().map(Arc::downgrade).unwrap_or_default();
        Some(new)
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
}

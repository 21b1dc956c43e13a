//! Accounts for the memory that polls hold. A poll is a pull, a pop or a gRPC receive call, and may
//! wait for minutes.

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

/// Memory that several polls share. It is counted against the budget only once, for as long as any
/// of the polls holds a reservation.
#[derive(Debug)]
pub struct SharedLongPollReservation {
    bytes: usize,
    reservation: Mutex<Weak<MemoryReservation>>,
}

impl SharedLongPollReservation {
    /// Describes `bytes` of shared memory, without reserving them yet.
    pub fn new(bytes: usize) -> Self {
        Self {
            bytes,
            reservation: Mutex::default(),
        }
    }

    /// The size of the shared memory.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Like [`MemoryBudget::reserve_for_poll`]. The budget must be the same in all calls.
    pub fn reserve(&self, budget: &MemoryBudget) -> Option<LongPollReservation> {
        if self.bytes <= SMALL_POLL_BYTES {
            return Some(LongPollReservation::default());
        }

        let mut shared = self.reservation.lock();
        if let Some(memory) = shared.upgrade() {
            return Some(LongPollReservation(Some(memory)));
        }

        let reservation = budget.reserve_for_poll(self.bytes)?;
        *shared = reservation
            .0
            .as_ref()
            .map(Arc::downgrade)
            .unwrap_or_default();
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
}

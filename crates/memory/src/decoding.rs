//! Accounts for the memory that requests take once they are decoded. That can be hundreds of times
//! their length, so it is reserved before a request is decoded.
//!
//! There are two pools. [`MemoryBudget::decoding`] is for requests that are served without waiting,
//! so it is never full for long. [`MemoryBudget::decoded_requests`] is for requests that may wait
//! for a thread, a quota or the log.
//!
//! A request always reserves the memory for its encoded form first, and the memory for its decoded
//! form afterwards. Because of this fixed order, the waits cannot deadlock.

use std::time::Duration;

use crate::{LARGE_BYTES, MemoryBudget, MemoryReservation, SMALL_BYTES, allocator};

/// How long a connection defers a request for which [`MemoryBudget::try_reserve_for_decoding`] has
/// found no room.
pub const DECODING_RETRY_DELAY: Duration = Duration::from_millis(10);

/// When a reservation of at least this many bytes is released, free memory is returned to the
/// operating system. Without that, the allocator would keep the freed memory for the thread that
/// allocated it. Each thread would then hold enough for its largest request, even if no two large
/// requests were ever decoded at the same time.
const TRIM_BYTES: usize = 8 << 20;

/// The memory that is reserved for a decoded request. It is released on drop, so drop the request
/// first. The default value reserves nothing.
#[derive(Debug, Default)]
#[must_use]
pub struct DecodeReservation {
    memory: Option<MemoryReservation>,
}

impl Drop for DecodeReservation {
    #[inline]
    fn drop(&mut self) {
        let is_large = |memory: &MemoryReservation| memory.bytes() >= TRIM_BYTES;
        if self.memory.as_ref().is_some_and(is_large) {
            // Trim only if the process has really grown. The reservation is only an upper bound,
            // and the request may not have been decoded at all.
            allocator::trim_after_growth(TRIM_BYTES);
        }
    }
}

impl From<MemoryReservation> for DecodeReservation {
    fn from(memory: MemoryReservation) -> Self {
        Self {
            memory: Some(memory),
        }
    }
}

impl MemoryBudget {
    /// Reserves `bytes` for a request that the calling thread decodes and serves without waiting.
    /// Returns `None` if there is no room now. The pool's statistics count that case as a wait.
    ///
    /// A request of up to [`LARGE_BYTES`] needs no reservation, because each thread serves only one
    /// request at a time.
    pub fn try_reserve_for_decoding(&self, bytes: usize) -> Option<DecodeReservation> {
        if bytes <= LARGE_BYTES {
            return Some(DecodeReservation::default());
        }

        let memory = self.decoding.try_reserve(bytes);
        if memory.is_none() {
            self.decoding.count_wait();
        }
        memory.map(Into::into)
    }

    /// Reserves `bytes` for the decoded form of a request that may wait. Returns `None` if there is
    /// no room now.
    ///
    /// A request of up to [`SMALL_BYTES`] needs no reservation. A request of up to [`LARGE_BYTES`]
    /// can also use spare memory of [`MemoryBudget::requests`], so that large requests do not hold
    /// it up.
    #[inline]
    pub fn try_reserve_decoded(&self, bytes: usize) -> Option<DecodeReservation> {
        if bytes <= SMALL_BYTES {
            return Some(DecodeReservation::default());
        }

        let memory = match self.decoded_requests.try_reserve(bytes) {
            None if bytes <= LARGE_BYTES => self.requests.try_reserve_spare(bytes),
            memory => memory,
        };
        memory.map(Into::into)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn a_request_that_is_larger_than_its_pool_is_decoded_alone() {
        let budget = MemoryBudget::new(16 * MIB);
        let first = budget.try_reserve_for_decoding(60 * MIB).unwrap();
        assert!(budget.try_reserve_for_decoding(LARGE_BYTES + 1).is_none());
        assert!(budget.try_reserve_for_decoding(LARGE_BYTES).is_some());

        drop(first);
        assert!(budget.try_reserve_for_decoding(60 * MIB).is_some());
    }

    #[test]
    fn large_waiting_requests_do_not_hold_up_usual_ones() {
        let budget = MemoryBudget::new(16 * MIB);
        let _large = budget.try_reserve_decoded(60 * MIB).unwrap();
        assert!(budget.try_reserve_decoded(LARGE_BYTES + 1).is_none());

        let _usual = budget.try_reserve_decoded(LARGE_BYTES).unwrap();
        assert_eq!(budget.requests.used(), LARGE_BYTES);
    }
}

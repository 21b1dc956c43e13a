//! A memory pool, which counts the bytes in use against a limit, and lets tasks wait until bytes
//! are free.
//!
//! A semaphore is not enough, for two reasons. Output that is already in memory must be counted
//! even if that exceeds the limit. And a frame that is larger than the whole limit must still be
//! granted its memory eventually.
//!
//! Waiting tasks never deadlock, because of three invariants:
//! - While a task waits for a pool, the only memory of that pool that it holds is *spare* memory,
//!   which is reserved with `try_reserve_spare`.
//! - Spare memory takes up at most half of the pool in total.
//! - While at most half of the pool is used, a request of any size is granted.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

use bytes::Bytes;
use tokio::sync::{Mutex, Notify};

use crate::LARGE_BYTES;

/// The maximum length of a protocol frame. This is also the most by which a single reservation can
/// exceed the pool's limit.
const MAX_MESSAGE_BYTES: usize = 16 << 20;

/// One part of the [`crate::MemoryBudget`]. Clones refer to the same pool. All sizes are in bytes.
#[derive(Clone, Debug)]
pub struct MemoryPool(Arc<MemoryPoolState>);

#[derive(Debug, Default)]
struct MemoryPoolState {
    limit_bytes: usize,
    used_bytes: AtomicUsize,
    waiter_count: AtomicUsize,
    /// A lock on which the waiting tasks queue up. Only the task that holds the lock waits for the
    /// `freed` notification.
    waiter_queue: Mutex<()>,
    freed: Notify,
    was_over_half_full: AtomicBool,
    wait_count: AtomicU64,
    eviction_count: AtomicU64,
}

impl MemoryPool {
    /// An empty pool.
    pub fn new(limit: usize) -> Self {
        Self(Arc::new(MemoryPoolState {
            limit_bytes: limit,
            ..MemoryPoolState::default()
        }))
    }

    /// The size of the pool.
    #[inline]
    pub fn limit(&self) -> usize {
        self.0.limit_bytes
    }

    /// The sum of all reservations.
    #[inline]
    pub fn used(&self) -> usize {
        self.0.used_bytes.load(Relaxed)
    }

    /// Number of tasks in [`MemoryPool::reserve`].
    #[inline]
    pub fn waiting(&self) -> usize {
        self.0.waiter_count.load(Relaxed)
    }

    /// The number of times that a task had to wait for memory of this pool.
    pub fn waits(&self) -> u64 {
        self.0.wait_count.load(Relaxed)
    }

    pub(crate) fn count_wait(&self) {
        self.0.wait_count.fetch_add(1, Relaxed);
    }

    /// Number of calls of [`MemoryPool::count_eviction`].
    pub fn evictions(&self) -> u64 {
        self.0.eviction_count.load(Relaxed)
    }

    /// Records that a peer was disconnected because it held memory of this pool.
    pub fn count_eviction(&self) {
        self.0.eviction_count.fetch_add(1, Relaxed);
    }

    /// Whether the pool has memory to spare. If so, callers may keep optional buffers, which only
    /// improve performance.
    #[inline]
    pub fn has_spare(&self) -> bool {
        self.used() <= self.limit() / 2 && self.waiting() == 0
    }

    /// Whether callers should reserve as little as they can.
    #[inline]
    pub fn is_under_pressure(&self) -> bool {
        self.used() > self.limit() / 4 * 3 || self.waiting() > 0
    }

    /// Whether the pool is full or tasks are waiting for it. In that state, whoever holds memory of
    /// the pool blocks other work.
    pub fn is_exhausted(&self) -> bool {
        self.used() >= self.limit() || self.waiting() > 0
    }

    /// Whether the pool's usage is far beyond its limit. In that state, all work must pause, even
    /// work that cannot reserve its memory in advance.
    ///
    /// Reservations that wait for room cannot overdraw the pool on their own, even if each reserved
    /// buffer is also copied once.
    pub fn is_overdrawn(&self) -> bool {
        self.used() / 2 > self.limit() + MAX_MESSAGE_BYTES
    }

    /// Charges the pool for memory that is already in use. This always succeeds, even if the usage
    /// then exceeds the pool's limit.
    pub fn charge(&self, bytes: usize) -> MemoryReservation {
        let mut reservation = self.granted(0);
        reservation.resize(bytes);
        reservation
    }

    /// Reserves spare memory, which is memory that the caller can do without. Succeeds only if the
    /// pool stays at most half full.
    pub fn try_reserve_spare(&self, bytes: usize) -> Option<MemoryReservation> {
        self.take(bytes, |used| {
            used + bytes <= self.limit() / 2 && self.waiting() == 0
        })
    }

    /// Reserves memory if there is room now. A large reservation does not overtake waiting tasks.
    pub fn try_reserve(&self, bytes: usize) -> Option<MemoryReservation> {
        if bytes > LARGE_BYTES && self.waiting() > 0 {
            return None;
        }
        self.take(bytes, |used| self.fits(used, bytes))
    }

    /// Reserves memory, waiting until there is room. Callers are served in the order of their
    /// calls. The caller must keep polling the future or drop it, because all later callers wait
    /// behind it.
    pub async fn reserve(&self, bytes: usize) -> MemoryReservation {
        if let Some(reservation) = self.try_reserve(bytes) {
            return reservation;
        }

        self.count_wait();
        self.0.waiter_count.fetch_add(1, SeqCst);
        let _waiter_guard = WaiterCountGuard(&self.0.waiter_count);
        let _turn = self.0.waiter_queue.lock().await;

        loop {
            if let Some(reservation) = self.take(bytes, |used| self.fits(used, bytes)) {
                return reservation;
            }
            // No wakeup is lost here. If memory was released after the failed attempt above,
            // `freed` has stored the notification, and this wait returns at once.
            self.0.freed.notified().await;
        }
    }

    /// Whether `bytes` can be granted while `used` bytes are reserved. Any size fits while at most
    /// half of the pool is used.
    fn fits(&self, used: usize, bytes: usize) -> bool {
        let limit = self.limit();
        let kept_for_small = if bytes > LARGE_BYTES { limit / 8 } else { 0 };
        used <= limit / 2 || used + bytes <= limit - kept_for_small
    }

    fn take(&self, bytes: usize, fits: impl Fn(usize) -> bool) -> Option<MemoryReservation> {
        let add = |used| fits(used).then(|| used + bytes);
        let before = self.0.used_bytes.fetch_update(SeqCst, SeqCst, add).ok()?;
        self.note_use(before + bytes);
        Some(self.granted(bytes))
    }

    fn granted(&self, bytes: usize) -> MemoryReservation {
        let pool = self.clone();
        MemoryReservation { pool, bytes }
    }

    fn note_use(&self, used: usize) {
        if used > self.limit() / 2 {
            self.0.was_over_half_full.store(true, Relaxed);
        }
    }

    pub(crate) fn take_was_busy(&self) -> bool {
        self.0.was_over_half_full.swap(false, Relaxed)
    }
}

struct WaiterCountGuard<'a>(&'a AtomicUsize);

impl Drop for WaiterCountGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

/// A number of bytes that are reserved in a [`MemoryPool`]. Dropping the reservation frees them.
#[derive(Debug)]
#[must_use]
pub struct MemoryReservation {
    pool: MemoryPool,
    bytes: usize,
}

impl MemoryReservation {
    /// The size of the reservation.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The pool to which the reservation belongs.
    #[inline]
    pub fn pool(&self) -> &MemoryPool {
        &self.pool
    }

    /// Changes the size of the reservation, even beyond the pool's limit.
    pub fn resize(&mut self, bytes: usize) {
        let state = &self.pool.0;
        let old_bytes = self.bytes;
        self.bytes = bytes;

        if bytes > old_bytes {
            let growth = bytes - old_bytes;
            let used = state.used_bytes.fetch_add(growth, SeqCst) + growth;
            self.pool.note_use(used);
        } else if bytes < old_bytes {
            state.used_bytes.fetch_sub(old_bytes - bytes, SeqCst);
            if state.waiter_count.load(SeqCst) > 0 {
                state.freed.notify_one();
            }
        }
    }

    /// Grows the reservation to at least `bytes` if the pool has room now. Returns whether the
    /// reservation has at least that size afterwards.
    #[must_use]
    pub fn try_grow_to(&mut self, bytes: usize) -> bool {
        if bytes > self.bytes {
            let Some(mut more) = self.pool.try_reserve(bytes - self.bytes) else {
                return false;
            };
            self.bytes += std::mem::take(&mut more.bytes);
        }
        true
    }

    /// Ties the reservation to `buffer`. The reservation is released when the last reference to the
    /// returned `Bytes` is dropped.
    pub fn attach(self, buffer: impl AsRef<[u8]> + Send + 'static) -> Bytes {
        Bytes::from_owner(ReservedBuffer {
            buffer,
            _memory: self,
        })
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}

struct ReservedBuffer<B> {
    buffer: B,
    _memory: MemoryReservation,
}

impl<B: AsRef<[u8]>> AsRef<[u8]> for ReservedBuffer<B> {
    fn as_ref(&self) -> &[u8] {
        self.buffer.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn large_reservations_take_turns_and_small_ones_pass_them() {
        let pool = MemoryPool::new(8 * MIB);
        let held = pool.try_reserve(6 * MIB).unwrap();
        let mut first = Box::pin(pool.reserve(5 * MIB));
        let mut second = Box::pin(pool.reserve(MIB));
        assert!(first.as_mut().now_or_never().is_none());
        assert!(second.as_mut().now_or_never().is_none(), "it would fit");
        assert!(pool.is_exhausted() && pool.try_reserve(LARGE_BYTES).is_some());
        drop(held);
        assert!(second.as_mut().now_or_never().is_none());
        let granted = [first, second].map(|wait| wait.now_or_never().unwrap());
        assert_eq!((pool.used(), pool.waiting(), pool.waits()), (6 * MIB, 0, 2));
        drop(granted);
        assert_eq!(pool.used(), 0);
    }

    #[test]
    fn large_reservations_leave_room_for_small_ones() {
        let pool = MemoryPool::new(8 * MIB);
        let large: Vec<_> = std::iter::from_fn(|| pool.try_reserve(MIB)).collect();
        let small: Vec<_> = std::iter::from_fn(|| pool.try_reserve(LARGE_BYTES)).collect();
        assert_eq!((large.len(), small.len()), (7, 4));
    }

    #[test]
    fn spare_memory_keeps_nobody_waiting() {
        let pool = MemoryPool::new(8 * MIB);
        let spare: Vec<_> = std::iter::from_fn(|| pool.try_reserve_spare(MIB)).collect();
        assert_eq!(spare.len(), 4);
        assert!(pool.reserve(16 * MIB).now_or_never().is_some());
    }

    #[test]
    fn a_cancelled_wait_unblocks_the_next_waiter() {
        let pool = MemoryPool::new(8 * MIB);
        let _held = pool.charge(6 * MIB);
        let mut first = Box::pin(pool.reserve(5 * MIB));
        let mut second = Box::pin(pool.reserve(MIB));
        assert!(first.as_mut().now_or_never().is_none());
        assert!(second.as_mut().now_or_never().is_none());
        drop(first);
        assert!(second.now_or_never().is_some());
        assert_eq!(pool.waiting(), 0);
    }
}

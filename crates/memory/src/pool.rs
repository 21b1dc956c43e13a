//! A memory pool, which counts the bytes in use against a limit, and lets tasks wait until bytes
//! are free.
//!
//! A semaphore is not enough, for two reasons. Output that is already in memory must be counted
//! even if that exceeds the limit. And a frame that is larger than the whole limit must still be
//! granted its memory eventually.
//!
//! Waiting tasks never deadlock, because of three invariants:
//! - A task that waits for a pool holds no memory of that pool, except *spare* memory. Spare memory
//!   is reserved with `try_reserve_spare`.
//! - Spare memory takes up at most half of the pool in total.
//! - While at most half of the pool is used, a request of any size is granted.
//!
//! A *share* is a smaller pool inside a *whole* pool, and belongs to one user. It follows the same
//! rules as any pool. A reservation in a share needs room first in the share, and then in the whole
//! pool. Two more invariants keep one user from delaying another:
//! - A share is smaller than half of the whole pool.
//! - If a share exceeds its limit, the whole pool ignores the *excess* when it grants memory.
//!
//! So whatever one user holds, the other users find the whole pool less than half full.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicIsize, AtomicU64, AtomicUsize};

use bytes::Bytes;
use tokio::sync::{Mutex, MutexGuard, Notify};

use crate::LARGE_BYTES;

/// The maximum length of a protocol frame. This is also the most by which a single reservation can
/// exceed the pool's limit.
const MAX_MESSAGE_BYTES: usize = 16 << 20;
/// The size of a share, in eighths of the whole pool. With one full share, the pool is less than
/// half full, so it still has spare memory. With two full shares, a quarter of the pool is free.
const SHARE_EIGHTHS: usize = 3;

/// One part of the [`crate::MemoryBudget`]. Clones refer to the same pool. All sizes are in bytes.
#[derive(Clone, Debug)]
pub struct MemoryPool(Arc<MemoryPoolState>);

#[derive(Debug, Default)]
struct MemoryPoolState {
    limit_bytes: usize,
    /// The pool of which this pool is a share, if any.
    whole: Option<MemoryPool>,
    /// The sum of all reservations, without `excess_bytes`.
    counted_bytes: AtomicUsize,
    /// The bytes by which the shares of this pool exceed their limits. The value can briefly be
    /// negative, because concurrent updates arrive in any order.
    excess_bytes: AtomicIsize,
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

    /// Creates an empty share of this pool.
    pub(crate) fn new_share(&self) -> Self {
        debug_assert!(!self.is_share(), "a share has no shares");
        Self(Arc::new(MemoryPoolState {
            limit_bytes: self.limit() / 8 * SHARE_EIGHTHS,
            whole: Some(self.clone()),
            ..MemoryPoolState::default()
        }))
    }

    fn is_share(&self) -> bool {
        self.0.whole.is_some()
    }

    /// The pool of which this pool is a share, or else this pool itself.
    fn whole(&self) -> &Self {
        self.0.whole.as_ref().unwrap_or(self)
    }

    /// Whether `condition` holds for this pool, or for the pool of which it is a share.
    #[inline]
    fn share_or_whole(&self, condition: impl Fn(&Self) -> bool) -> bool {
        condition(self) || self.0.whole.as_ref().is_some_and(condition)
    }

    /// Whether the pool is referred to by another handle or by a reservation.
    pub(crate) fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// A number that tells this pool from all other pools and shares that currently exist.
    #[inline]
    pub fn id(&self) -> usize {
        Arc::as_ptr(&self.0) as usize
    }

    /// The size of the pool.
    #[inline]
    pub fn limit(&self) -> usize {
        self.0.limit_bytes
    }

    /// The sum of all reservations, including those in the pool's shares.
    pub fn used(&self) -> usize {
        let excess_bytes = self.0.excess_bytes.load(Relaxed);
        self.counted().saturating_add_signed(excess_bytes)
    }

    #[inline]
    fn counted(&self) -> usize {
        self.0.counted_bytes.load(SeqCst)
    }

    /// Number of tasks in [`MemoryPool::reserve`].
    #[inline]
    pub fn waiting(&self) -> usize {
        self.0.waiter_count.load(Relaxed)
    }

    /// The number of times that a task had to wait for memory of this pool.
    pub fn waits(&self) -> u64 {
        self.whole().0.wait_count.load(Relaxed)
    }

    pub(crate) fn count_wait(&self) {
        self.whole().0.wait_count.fetch_add(1, Relaxed);
    }

    /// Number of calls of [`MemoryPool::count_eviction`].
    pub fn evictions(&self) -> u64 {
        self.whole().0.eviction_count.load(Relaxed)
    }

    /// Records that a peer was disconnected because it held memory of this pool.
    pub fn count_eviction(&self) {
        self.whole().0.eviction_count.fetch_add(1, Relaxed);
    }

    /// Whether the pool has memory to spare. If so, callers may keep optional buffers, which only
    /// improve performance.
    #[inline]
    pub fn has_spare(&self) -> bool {
        !self.share_or_whole(|pool| pool.counted() > pool.limit() / 2 || pool.waiting() > 0)
    }

    /// Whether memory is getting scarce: the pool is more than three quarters full, or tasks are
    /// waiting for it. Callers should then reserve as little as they can.
    #[inline]
    pub fn is_under_pressure(&self) -> bool {
        self.share_or_whole(|pool| pool.counted() > pool.limit() / 4 * 3 || pool.waiting() > 0)
    }

    /// Whether the pool is full or tasks are waiting for it. In that state, whoever holds memory of
    /// the pool blocks other work.
    pub fn is_exhausted(&self) -> bool {
        self.share_or_whole(|pool| pool.counted() >= pool.limit() || pool.waiting() > 0)
    }

    /// Whether the pool's usage is far beyond its limit. In that state, all work must pause, even
    /// work that cannot reserve its memory in advance.
    ///
    /// The threshold is so high that reservations which wait for room never reach it on their own,
    /// even if each reserved buffer is also copied once.
    pub fn is_overdrawn(&self) -> bool {
        self.share_or_whole(|pool| pool.used() / 2 > pool.limit() + MAX_MESSAGE_BYTES)
    }

    /// Charges the pool for memory that is already in use. This always succeeds, even if the usage
    /// then exceeds the pool's limit.
    pub fn charge(&self, bytes: usize) -> MemoryReservation {
        let mut reservation = self.granted(0);
        reservation.resize(bytes);
        reservation
    }

    /// Reserves spare memory, which is memory that the caller can do without. Succeeds only if no
    /// task is waiting and the pool stays at most half full.
    ///
    /// A user's share that is still empty may become more than half full. The whole pool to which
    /// the share belongs must still stay at most half full.
    pub fn try_reserve_spare(&self, bytes: usize) -> Option<MemoryReservation> {
        self.take(bytes, |pool, used| {
            let is_empty_share = used == 0 && pool.is_share();
            (is_empty_share || used + bytes <= pool.limit() / 2) && pool.waiting() == 0
        })
    }

    /// Reserves memory if there is room now. A large reservation does not overtake waiting tasks.
    pub fn try_reserve(&self, bytes: usize) -> Option<MemoryReservation> {
        self.take(bytes, |pool, used| pool.fits_now(used, bytes))
    }

    /// Like [`MemoryPool::try_reserve`], for a request that already holds `held_bytes` of this
    /// pool.
    ///
    /// If this pool is a user's share, `held_bytes` do not count toward its limit here. Otherwise a
    /// request that is larger than the share could never get the rest of its memory.
    pub fn try_reserve_more(&self, bytes: usize, held_bytes: usize) -> Option<MemoryReservation> {
        self.take(bytes, |pool, used| {
            if pool.is_share() {
                pool.fits(used.saturating_sub(held_bytes), bytes)
            } else {
                pool.fits_now(used, bytes)
            }
        })
    }

    /// Reserves memory, waiting until there is room. Callers are served in the order of their
    /// calls. The caller must keep polling the future or drop it, because all later callers wait
    /// behind it.
    ///
    /// If this pool is a user's share, the caller also needs room in the whole pool. Only one
    /// caller per share waits in the whole pool's queue at a time, so users take turns.
    pub async fn reserve(&self, bytes: usize) -> MemoryReservation {
        if let Some(reservation) = self.try_reserve(bytes) {
            return reservation;
        }

        self.count_wait();
        let fits = |pool: &Self, used| pool.fits(used, bytes);
        let _turn = self.wait_for_turn().await;
        let Some(whole) = &self.0.whole else {
            return self.retry_when_freed(|| self.take(bytes, fits)).await;
        };

        // This pool is a share. Wait for room in the share first, and then for room in the whole
        // pool.
        loop {
            self.retry_when_freed(|| fits(self, self.counted()).then_some(()))
                .await;

            let _turn_in_whole = whole.wait_for_turn().await;
            let take_room = || whole.take(bytes.min(self.limit()), fits);
            let room = whole.retry_when_freed(take_room).await;

            // This fails if small reservations have filled the share in the meantime. In that case,
            // start over.
            if let Some(reservation) = self.take_in_share(room, bytes, fits) {
                return reservation;
            }
        }
    }

    /// Waits until the caller is the first of the waiting tasks. The caller counts as waiting until
    /// it drops the result.
    async fn wait_for_turn(&self) -> (MutexGuard<'_, ()>, WaiterCountGuard<'_>) {
        self.0.waiter_count.fetch_add(1, SeqCst);
        let waiter_guard = WaiterCountGuard(&self.0.waiter_count);
        (self.0.waiter_queue.lock().await, waiter_guard)
    }

    /// Repeats `attempt` whenever memory is freed, until it succeeds. It must be the caller's turn.
    async fn retry_when_freed<T>(&self, attempt: impl Fn() -> Option<T>) -> T {
        loop {
            if let Some(result) = attempt() {
                return result;
            }
            // No wakeup is lost here. If memory was released after the failed attempt above,
            // `freed` has stored the notification, and this wait returns at once.
            self.0.freed.notified().await;
        }
    }

    /// Whether `bytes` more can be reserved while `used` bytes are in use. While at most half of
    /// the pool is in use, any size is granted, so that even a frame larger than the pool gets its
    /// memory eventually.
    fn fits(&self, used: usize, bytes: usize) -> bool {
        let limit = self.limit();
        let kept_for_small = if bytes > LARGE_BYTES { limit / 8 } else { 0 };
        used <= limit / 2 || used + bytes <= limit - kept_for_small
    }

    /// Like [`MemoryPool::fits`], for a caller that has not queued up. Such a caller may overtake
    /// waiting tasks only if its reservation is not large.
    fn fits_now(&self, used: usize, bytes: usize) -> bool {
        (bytes <= LARGE_BYTES || self.waiting() == 0) && self.fits(used, bytes)
    }

    /// Reserves `bytes` if `fits` returns true. `fits` is called with a pool and the number of
    /// bytes in use there. If this pool is a share, `fits` must return true for the whole pool too.
    fn take(
        &self,
        bytes: usize,
        fits: impl Fn(&Self, usize) -> bool + Copy,
    ) -> Option<MemoryReservation> {
        let Some(whole) = &self.0.whole else {
            self.add_if(bytes, fits)?;
            return Some(self.granted(bytes));
        };

        // Check the share before reserving in the whole pool. Otherwise a user who has used up
        // their share would briefly hold memory that other users need.
        if !fits(self, self.counted()) {
            return None;
        }
        let room = whole.take(bytes.min(self.limit()), fits)?;
        self.take_in_share(room, bytes, fits)
    }

    /// Reserves `bytes` in this share, after the caller has reserved `room` for them in the whole
    /// pool. `room` has the size `bytes`, or the share's limit if that is smaller. Returns `None`
    /// if `fits` returns false for this share.
    fn take_in_share(
        &self,
        mut room: MemoryReservation,
        bytes: usize,
        fits: impl Fn(&Self, usize) -> bool,
    ) -> Option<MemoryReservation> {
        let before = self.add_if(bytes, fits)?;
        let (counted_bytes, excess_bytes) = self.split_at_limit(before, bytes);
        room.pool.add_excess(excess_bytes.cast_signed());

        // The share's reservation takes over these bytes, so `room` must not release them.
        room.resize(counted_bytes);
        room.bytes = 0;
        Some(self.granted(bytes))
    }

    /// If `fits` returns true, adds `bytes` to this pool's count, but not to that of the whole
    /// pool. Returns the previous count.
    fn add_if(&self, bytes: usize, fits: impl Fn(&Self, usize) -> bool) -> Option<usize> {
        let add = |used| fits(self, used).then(|| used + bytes);
        let before = self.0.counted_bytes.try_update(SeqCst, SeqCst, add).ok()?;
        self.note_use(before + bytes);
        Some(before)
    }

    fn add(&self, bytes: usize) {
        let before = self.0.counted_bytes.fetch_add(bytes, SeqCst);
        self.note_use(before + bytes);

        if let Some(whole) = &self.0.whole {
            let (counted_bytes, excess_bytes) = self.split_at_limit(before, bytes);
            whole.add(counted_bytes);
            whole.add_excess(excess_bytes.cast_signed());
        }
    }

    fn subtract(&self, bytes: usize) {
        let after = self.0.counted_bytes.fetch_sub(bytes, SeqCst) - bytes;
        if let Some(whole) = &self.0.whole {
            let (counted_bytes, excess_bytes) = self.split_at_limit(after, bytes);
            whole.subtract(counted_bytes);
            whole.add_excess(-excess_bytes.cast_signed());
        }

        if self.0.waiter_count.load(SeqCst) > 0 {
            self.0.freed.notify_one();
        }
    }

    fn add_excess(&self, bytes: isize) {
        if bytes != 0 {
            self.0.excess_bytes.fetch_add(bytes, Relaxed);
        }
    }

    /// Splits `bytes` into the part that is within the limit and the part that exceeds it, given
    /// that `used` bytes are already in use.
    fn split_at_limit(&self, used: usize, bytes: usize) -> (usize, usize) {
        let within_limit = bytes.min(self.limit().saturating_sub(used));
        (within_limit, bytes - within_limit)
    }

    fn granted(&self, bytes: usize) -> MemoryReservation {
        let pool = self.clone();
        MemoryReservation { pool, bytes }
    }

    fn note_use(&self, used: usize) {
        if used > self.limit() / 2 {
            self.whole().0.was_over_half_full.store(true, Relaxed);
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
        let old_bytes = self.bytes;
        self.bytes = bytes;

        if bytes > old_bytes {
            self.pool.add(bytes - old_bytes);
        } else if bytes < old_bytes {
            self.pool.subtract(old_bytes - bytes);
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

    #[test]
    fn whatever_one_share_holds_another_gets_any_size_at_once() {
        let fill_gradually: fn(&MemoryPool) -> Vec<MemoryReservation> =
            |share| std::iter::from_fn(|| share.try_reserve(1_024)).collect();
        let fills = [
            fill_gradually,
            |share| vec![share.try_reserve(16 * MIB).unwrap()],
            |share| vec![share.charge(2 * MIB), share.charge(20 * MIB)],
        ];

        for fill in fills {
            let pool = MemoryPool::new(8 * MIB);
            let [noisy, quiet] = [(); 2].map(|()| pool.new_share());
            let held = fill(&noisy);
            let mut waiter = Box::pin(noisy.reserve(MIB));
            assert!(waiter.as_mut().now_or_never().is_none());
            assert!(noisy.is_exhausted() && noisy.is_under_pressure());
            assert_eq!(pool.used(), held.iter().map(MemoryReservation::bytes).sum());

            for other in [&quiet, &pool] {
                assert!(other.has_spare() && !other.is_under_pressure());
                assert!(other.try_reserve_spare(MIB).is_some());
                assert!(other.reserve(16 * MIB).now_or_never().is_some());
            }

            drop(held);
            assert!(waiter.now_or_never().is_some());
            assert_eq!((pool.used(), pool.counted(), pool.waits()), (0, 0, 1));
        }
    }

    #[test]
    fn at_most_two_shares_get_more_than_fits() {
        let pool = MemoryPool::new(8 * MIB);
        let reservations = [(); 3].map(|()| pool.new_share().try_reserve(16 * MIB));
        assert_eq!(reservations.iter().flatten().count(), 2);
        assert!(pool.new_share().try_reserve(MIB).is_some());
    }

    #[test]
    fn shares_take_turns_at_a_full_pool() {
        let pool = MemoryPool::new(8 * MIB);
        let [noisy, quiet] = [(); 2].map(|()| pool.new_share());
        let mut others = pool.charge(7 * MIB);
        let mut waiters = [&noisy, &noisy, &quiet].map(|share| Box::pin(share.reserve(MIB)));
        for waiter in &mut waiters {
            assert!(waiter.now_or_never().is_none());
        }

        others.resize(5 * MIB);
        let results = waiters.each_mut().map(|waiter| waiter.now_or_never());
        assert_eq!(results.map(|result| result.is_some()), [true, false, true]);
    }

    #[test]
    fn an_empty_share_admits_the_largest_spare_reservation_and_the_copy_of_a_large_buffer() {
        let share = MemoryPool::new(8 * MIB).new_share();
        assert!(share.try_reserve_spare(4 * MIB + 1).is_none());
        let _buffer = share.try_reserve_spare(4 * MIB).unwrap();
        assert!(share.try_reserve(4 * MIB).is_none());

        let _copy = share.try_reserve_more(4 * MIB, 4 * MIB).unwrap();
        assert!(share.try_reserve_more(4 * MIB, 4 * MIB).is_none());
    }
}

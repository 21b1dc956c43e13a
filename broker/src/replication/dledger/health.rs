//! Detects a group thread that hangs.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use runtime::sync::{Condvar, Mutex, MutexGuard};
use tokio::time::Instant;

/// Notes when the group's thread last finished a loop, so that other threads can see whether it
/// hangs.
pub(super) struct RaftDriverWatchdog {
    /// The group's thread hangs if it has not finished a loop for this long.
    stall_timeout: Duration,
    started_at: Instant,
    last_loop_finished_at_ms: AtomicU64,
    /// Whether the broker lost its role because the thread hung.
    has_stepped_down_on_stall: Mutex<bool>,
    is_stopped: Mutex<bool>,
    stop_signal: Condvar,
}

impl RaftDriverWatchdog {
    pub(super) fn new(stall_timeout: Duration) -> Self {
        Self {
            stall_timeout,
            started_at: Instant::now(),
            last_loop_finished_at_ms: AtomicU64::new(0),
            has_stepped_down_on_stall: Mutex::new(false),
            is_stopped: Mutex::new(false),
            stop_signal: Condvar::new(),
        }
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Notes that the thread has finished a loop.
    pub(super) fn beat(&self) {
        self.last_loop_finished_at_ms
            .store(self.now_ms(), Ordering::Release);
    }

    /// Whether the thread hangs.
    pub(super) fn is_stalled(&self) -> bool {
        let last = self.last_loop_finished_at_ms.load(Ordering::Acquire);
        Duration::from_millis(self.now_ms().saturating_sub(last)) >= self.stall_timeout
    }

    /// Whether the broker lost its role meanwhile. While the guard is held, no other thread can
    /// take the role away.
    pub(super) fn deposed(&self) -> MutexGuard<'_, bool> {
        self.has_stepped_down_on_stall.lock()
    }

    /// Notes that the thread has ended.
    pub(super) fn end(&self) {
        *self.is_stopped.lock() = true;
        self.stop_signal.notify_all();
    }

    /// Waits for this time, or until the thread ends; returns true if it has ended.
    pub(super) fn ended_within(&self, time: Duration) -> bool {
        let mut ended = self.is_stopped.lock();
        if !*ended {
            self.stop_signal.wait_for(&mut ended, time);
        }
        *ended
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_that_comes_round_does_not_hang() {
        let watchdog = RaftDriverWatchdog::new(Duration::MAX);
        watchdog.beat();
        assert!(!watchdog.is_stalled());
        assert!(!watchdog.ended_within(Duration::ZERO));
        watchdog.end();
        assert!(watchdog.ended_within(Duration::MAX));
    }
}

//! Detects that the Raft thread of a dledger member hangs. This module calls that thread the
//! group's thread.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use runtime::sync::{Condvar, Mutex, MutexGuard};
use tokio::time::Instant;

/// Records when the group's thread last finished an iteration of its loop, so that other threads
/// can see whether it hangs.
pub(super) struct RaftDriverWatchdog {
    /// The group's thread is considered stalled if it has not finished an iteration for this long.
    stall_timeout: Duration,
    started_at: Instant,
    last_loop_finished_at_ms: AtomicU64,
    /// Whether the watchdog took the broker's role away because the group's thread was stalled.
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

    /// Records that the group's thread has finished an iteration of its loop.
    pub(super) fn beat(&self) {
        self.last_loop_finished_at_ms
            .store(self.now_ms(), Ordering::Release);
    }

    /// Whether the group's thread hangs.
    pub(super) fn is_stalled(&self) -> bool {
        let last = self.last_loop_finished_at_ms.load(Ordering::Acquire);
        Duration::from_millis(self.now_ms().saturating_sub(last)) >= self.stall_timeout
    }

    /// Locks the step-down flag. The flag is true if the watchdog has taken the broker's role away
    /// because the group's thread was stalled. While the guard is held, no other thread can take
    /// the role away.
    pub(super) fn lock_step_down_flag(&self) -> MutexGuard<'_, bool> {
        self.has_stepped_down_on_stall.lock()
    }

    /// Records that the group's thread has ended.
    pub(super) fn end(&self) {
        *self.is_stopped.lock() = true;
        self.stop_signal.notify_all();
    }

    /// Waits until the group's thread ends, but at most for `timeout`. Returns whether it has
    /// ended.
    pub(super) fn ended_within(&self, timeout: Duration) -> bool {
        let mut is_stopped = self.is_stopped.lock();
        if !*is_stopped {
            self.stop_signal.wait_for(&mut is_stopped, timeout);
        }
        *is_stopped
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_that_keeps_looping_is_not_stalled() {
        let watchdog = RaftDriverWatchdog::new(Duration::MAX);
        watchdog.beat();
        assert!(!watchdog.is_stalled());
        assert!(!watchdog.ended_within(Duration::ZERO));
        watchdog.end();
        assert!(watchdog.ended_within(Duration::MAX));
    }
}

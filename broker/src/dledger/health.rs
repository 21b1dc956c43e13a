//! Detects a group thread that hangs, and a log that accepts nothing.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use broker_raft::member::{STALL_TICKS, TICK_MS};
use parking_lot::{Condvar, Mutex, MutexGuard};
use store::MessageStore;

/// The group's thread hangs if it has not finished a loop for this long. A log that has accepted
/// nothing for this long counts as full.
const STALL: Duration = Duration::from_millis(STALL_TICKS * TICK_MS);
/// Time that a background flush may take after it is due. A slow disk may need long for everything
/// that is waiting.
const FLUSH_STALL: Duration = Duration::from_secs(30);

/// Notes when the group's thread last finished a loop, so that other threads can see whether it
/// hangs.
pub(super) struct RaftDriverWatchdog {
    began: Instant,
    last_ms: AtomicU64,
    /// Whether the broker lost its role because the thread hung.
    deposed: Mutex<bool>,
    ended: Mutex<bool>,
    end: Condvar,
}

impl RaftDriverWatchdog {
    pub(super) fn new() -> Self {
        Self {
            began: Instant::now(),
            last_ms: AtomicU64::new(0),
            deposed: Mutex::new(false),
            ended: Mutex::new(false),
            end: Condvar::new(),
        }
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Notes that the thread has finished a loop.
    pub(super) fn beat(&self) {
        self.last_ms.store(self.now_ms(), Ordering::Release);
    }

    /// Whether the thread hangs.
    pub(super) fn is_stalled(&self) -> bool {
        let last = self.last_ms.load(Ordering::Acquire);
        Duration::from_millis(self.now_ms().saturating_sub(last)) >= STALL
    }

    /// Whether the broker lost its role meanwhile. While the guard is held, no other thread can
    /// take the role away.
    pub(super) fn deposed(&self) -> MutexGuard<'_, bool> {
        self.deposed.lock()
    }

    /// Notes that the thread has ended.
    pub(super) fn end(&self) {
        *self.ended.lock() = true;
        self.end.notify_all();
    }

    /// Waits for this time, or until the thread ends; returns true if it has ended.
    pub(super) fn ended_within(&self, time: Duration) -> bool {
        let mut ended = self.ended.lock();
        if !*ended {
            self.end.wait_for(&mut ended, time);
        }
        *ended
    }
}

/// State of the log at one moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct CommitLogHealthSample {
    /// False while the disk is full.
    pub(super) writable: bool,
    /// Whether the log is below its own limits and accepts appends.
    pub(super) has_room: bool,
    pub(super) written: u64,
    pub(super) flushed: u64,
}

impl CommitLogHealthSample {
    pub(super) fn of(store: &MessageStore) -> Self {
        Self {
            writable: store.writable().is_ok(),
            has_room: store.has_capacity(1),
            written: store.written(),
            flushed: store.flushed(),
        }
    }
}

/// Decides whether the log accepts appends, and since when.
pub(super) struct CommitLogCapacityMonitor {
    flush_due_after: Duration,
    full_since: Option<Instant>,
    flushed: u64,
    flushed_at: Instant,
}

impl CommitLogCapacityMonitor {
    /// `flush_due_after` is the longest time until written data is flushed
    /// (`flushCommitLogThoroughInterval`).
    pub(super) fn new(flush_due_after: Duration, now: Instant) -> Self {
        Self {
            flush_due_after,
            full_since: None,
            flushed: 0,
            flushed_at: now,
        }
    }

    /// Whether the log accepts appends. It does not while the disk is full. If it is only at a
    /// limit of its own, because its disk is slower than its senders, it usually accepts appends
    /// again in a moment. If its background flushes hang, it will soon accept none.
    pub(super) fn accepts_appends(&mut self, log: CommitLogHealthSample, now: Instant) -> bool {
        self.full_since = if log.has_room {
            None
        } else {
            self.full_since.or(Some(now))
        };
        if log.flushed >= log.written || log.flushed != self.flushed {
            (self.flushed, self.flushed_at) = (log.flushed, now);
        }
        log.writable
            && self.full_since.is_none_or(|since| now - since < STALL)
            && now - self.flushed_at < self.flush_due_after + FLUSH_STALL
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DUE: Duration = Duration::from_secs(10);
    const SECOND: Duration = Duration::from_secs(1);

    fn log(written: u64, flushed: u64) -> CommitLogHealthSample {
        CommitLogHealthSample {
            writable: true,
            has_room: true,
            written,
            flushed,
        }
    }

    #[test]
    fn a_full_disk_is_no_room_at_once_and_a_bound_of_the_log_only_after_a_while() {
        let now = Instant::now();
        let mut room = CommitLogCapacityMonitor::new(DUE, now);
        let full = CommitLogHealthSample {
            writable: false,
            ..log(9, 9)
        };
        assert!(!room.accepts_appends(full, now));
        assert!(room.accepts_appends(log(9, 9), now));
        let bounded = CommitLogHealthSample {
            has_room: false,
            ..log(9, 9)
        };
        assert!(room.accepts_appends(bounded, now));
        assert!(room.accepts_appends(bounded, now + STALL - SECOND));
        assert!(room.accepts_appends(log(9, 9), now + STALL - SECOND));
        assert!(
            room.accepts_appends(bounded, now + STALL),
            "it took something since"
        );
        assert!(!room.accepts_appends(bounded, now + 2 * STALL));
    }

    #[test]
    fn a_background_flush_that_hangs_is_no_room_in_the_end() {
        let now = Instant::now();
        let mut room = CommitLogCapacityMonitor::new(DUE, now);
        let late = DUE + FLUSH_STALL;
        assert!(
            room.accepts_appends(log(9, 9), now + 5 * late),
            "nothing to flush"
        );
        let now = now + 5 * late;
        assert!(room.accepts_appends(log(20, 9), now + late - SECOND));
        assert!(!room.accepts_appends(log(20, 9), now + late));
        assert!(
            room.accepts_appends(log(30, 15), now + late),
            "slow, but it goes on"
        );
        assert!(room.accepts_appends(log(30, 15), now + 2 * late - SECOND));
    }

    #[test]
    fn a_thread_that_comes_round_does_not_hang() {
        let pulse = RaftDriverWatchdog::new();
        pulse.beat();
        assert!(!pulse.is_stalled());
        assert!(!pulse.ended_within(Duration::ZERO));
        pulse.end();
        assert!(pulse.ended_within(Duration::MAX));
    }
}

//! The simulated time, which outlives a broker's process.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

/// The simulated wall-clock time at the start of a history. The real modification times of files
/// are later than this, so no file expires by itself.
const EPOCH_MS: i64 = 1_000_000_000_000;

/// The clocks of all machines.
#[derive(Default)]
pub(super) struct SimulatedTime {
    elapsed_ms: AtomicI64,
    set_forward_ms: AtomicI64,
    set_back_ms: AtomicI64,
}

impl SimulatedTime {
    pub(super) fn advance(&self, ms: i64) {
        self.elapsed_ms.fetch_add(ms, Ordering::Relaxed);
    }

    /// Sets the wall clock forward or back.
    pub(super) fn jump(&self, ms: i64) {
        self.set_forward_ms.fetch_add(ms.max(0), Ordering::Relaxed);
        self.set_back_ms.fetch_sub(ms.min(0), Ordering::Relaxed);
    }

    pub(super) fn now_ms(&self) -> i64 {
        self.latest_ms() - self.set_back_ms.load(Ordering::Relaxed)
    }

    /// Returns what the wall clock would show if it had never been set back. Checks use this time
    /// to decide whether an event has happened before it was due.
    pub(super) fn latest_ms(&self) -> i64 {
        EPOCH_MS
            + self.elapsed_ms.load(Ordering::Relaxed)
            + self.set_forward_ms.load(Ordering::Relaxed)
    }

    pub(super) fn monotonic(&self) -> Duration {
        let elapsed = self.elapsed_ms.load(Ordering::Relaxed).unsigned_abs();
        Duration::from_hours(24) + Duration::from_millis(elapsed)
    }
}

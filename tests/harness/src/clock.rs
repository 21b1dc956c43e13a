use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use store::{Clock, SystemClock};

/// A clock that follows the machine's clock, with an offset that a test can change.
#[derive(Default)]
pub struct AdjustableClock {
    ahead_ms: AtomicI64,
    frozen_ms: AtomicU64,
}

impl AdjustableClock {
    pub fn set_forward(&self, by: Duration) {
        let by = i64::try_from(by.as_millis()).unwrap();
        self.ahead_ms.fetch_add(by, Ordering::SeqCst);
    }

    /// Moves both the wall clock and the monotonic clock forward by `time`. This is what a process
    /// observes after it was frozen for that long.
    pub fn freeze(&self, time: Duration) {
        let ms = u64::try_from(time.as_millis()).unwrap();
        self.frozen_ms.fetch_add(ms, Ordering::SeqCst);
        self.set_forward(time);
    }

    /// Sets the clock `ahead` milliseconds ahead of the machine's clock.
    pub fn set(&self, ahead: i64) {
        self.ahead_ms.store(ahead, Ordering::SeqCst);
    }

    pub fn set_back(&self, by: Duration) {
        let by = i64::try_from(by.as_millis()).unwrap();
        self.ahead_ms.fetch_sub(by, Ordering::SeqCst);
    }
}

impl Clock for AdjustableClock {
    fn now_ms(&self) -> i64 {
        SystemClock.now_ms() + self.ahead_ms.load(Ordering::SeqCst)
    }

    fn monotonic(&self) -> Duration {
        SystemClock.monotonic() + Duration::from_millis(self.frozen_ms.load(Ordering::SeqCst))
    }
}

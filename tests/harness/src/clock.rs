use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use store::{Clock, SystemClock};

/// The machine's clock, moved forward by this many milliseconds.
#[derive(Default)]
pub struct AdjustableClock(AtomicI64);

impl AdjustableClock {
    pub fn set_forward(&self, by: Duration) {
        let by = i64::try_from(by.as_millis()).unwrap();
        self.0.fetch_add(by, Ordering::SeqCst);
    }

    /// So many ms ahead of the machine's clock.
    pub fn set(&self, ahead: i64) {
        self.0.store(ahead, Ordering::SeqCst);
    }

    pub fn set_back(&self, by: Duration) {
        let by = i64::try_from(by.as_millis()).unwrap();
        self.0.fetch_sub(by, Ordering::SeqCst);
    }
}

impl Clock for AdjustableClock {
    fn now_ms(&self) -> i64 {
        SystemClock.now_ms() + self.0.load(Ordering::SeqCst)
    }
}

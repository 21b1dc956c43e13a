//! Signals between threads. No signal is lost, and several wake-up requests in a row wake the
//! waiting thread only once.

use std::time::Duration;

use crate::sync::{AtomicBool, Condvar, Mutex, Ordering, fence};

/// Wakes a waiting thread. If the thread is not waiting at that moment, its next wait returns at
/// once.
pub(crate) struct WakeSignal {
    is_signaled: Mutex<bool>,
    condition: Condvar,
}

impl Default for WakeSignal {
    fn default() -> Self {
        Self {
            is_signaled: Mutex::new(false),
            condition: Condvar::new(),
        }
    }
}

impl WakeSignal {
    pub(crate) fn raise(&self) {
        let mut raised = self.is_signaled.lock();
        if !*raised {
            *raised = true;
            self.condition.notify_one();
        }
    }

    pub(crate) fn wait(&self, timeout: Duration) {
        let mut raised = self.is_signaled.lock();
        if !*raised {
            self.condition.wait_for(&mut raised, timeout);
        }
        *raised = false;
    }
}

/// A flag that asks another thread to wake up. If several requests are made before that thread
/// reacts, only one signal is sent. The thread then sees everything that happened before any of the
/// requests.
pub(crate) struct CoalescingWakeupFlag(AtomicBool);

impl CoalescingWakeupFlag {
    pub(crate) fn new() -> Self {
        Self(AtomicBool::new(false))
    }

    pub(crate) fn request(&self, signal: &WakeSignal) {
        if !self.0.swap(true, Ordering::AcqRel) {
            signal.raise();
        }
    }

    /// Whether there was a request since the last call.
    pub(crate) fn take(&self) -> bool {
        let was_requested = self.0.swap(false, Ordering::AcqRel);
        fence(Ordering::SeqCst);
        was_requested
    }
}

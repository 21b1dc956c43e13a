//! Whether this slave acts for its master. While the master of the group is down, the slave with
//! the smallest id sends messages that become due to other masters.

use std::sync::Arc;
use std::time::Duration;

use runtime::sync::{Condvar, Mutex};

use crate::service::ServiceWakeupSignal;

/// The state of a slave's work for its master.
#[derive(Debug, Default)]
pub struct ActingMasterState {
    inner: Mutex<ActingMasterInner>,
    changed: Condvar,
    signal: Arc<ServiceWakeupSignal>,
}

#[derive(Debug, Default)]
struct ActingMasterInner {
    is_acting: bool,
    /// When a returning master asked this slave to stop, on the monotonic clock.
    master_returned_at: Option<Duration>,
}

impl ActingMasterState {
    /// Whether this slave acts for its master now.
    pub fn is_acting(&self) -> bool {
        self.inner.lock().is_acting
    }

    /// Starts acting for the master, and returns true, unless a master has returned since the
    /// caller read `seen_return_time` from [`Self::master_returned`].
    pub fn begin(&self, seen_return_time: Option<Duration>) -> bool {
        let mut state = self.inner.lock();
        state.is_acting = state.master_returned_at == seen_return_time;
        state.is_acting
    }

    /// Notes that this slave no longer acts for its master. Call this only when its delivery
    /// progress has stopped changing, because a returning master then takes that progress over.
    pub fn end(&self) {
        self.inner.lock().is_acting = false;
        self.changed.notify_all();
    }

    /// When a returning master asked this slave to stop.
    pub fn master_returned(&self) -> Option<Duration> {
        self.inner.lock().master_returned_at
    }

    /// Asks this slave to stop acting, and waits until it has. Called when the master returns,
    /// before it takes over this slave's progress. Returns false if the slave is still acting after
    /// `timeout`.
    pub fn end_for_master(&self, now: Duration, timeout: Duration) -> bool {
        let mut state = self.inner.lock();
        state.master_returned_at = Some(now);
        self.signal.wake();
        self.changed
            .wait_while_for(&mut state, |state| state.is_acting, timeout);
        !state.is_acting
    }

    /// The signal that is woken when a master returns.
    pub fn signal(&self) -> &Arc<ServiceWakeupSignal> {
        &self.signal
    }
}

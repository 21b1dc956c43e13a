//! Tracks whether this slave acts for its master. While the master of a group is down, the slave
//! with the smallest id acts for it: when delayed messages become due, that slave sends them to
//! other masters.

use std::sync::Arc;
use std::time::Duration;

use runtime::sync::{Condvar, Mutex};

use crate::service::ServiceWakeupSignal;

/// Tracks whether this slave is acting for its master, and lets a returning master stop it.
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

    /// Starts acting for the master, unless a master has just returned. Returns whether this slave
    /// is now acting.
    ///
    /// `seen_return_time` is the value that the caller read earlier from [`Self::master_returned`].
    /// If that value has changed since, a master has returned.
    pub fn begin(&self, seen_return_time: Option<Duration>) -> bool {
        let mut state = self.inner.lock();
        state.is_acting = state.master_returned_at == seen_return_time;
        state.is_acting
    }

    /// Records that this slave no longer acts for its master. After this call, a returning master
    /// takes over the slave's progress in delivering delayed messages. So call this method only
    /// once that progress has stopped changing.
    pub fn end(&self) {
        self.inner.lock().is_acting = false;
        self.changed.notify_all();
    }

    /// When a returning master asked this slave to stop.
    pub fn master_returned(&self) -> Option<Duration> {
        self.inner.lock().master_returned_at
    }

    /// Asks this slave to stop acting for its master, and waits until it has stopped. This is
    /// called when the master returns, before the master takes over the slave's delivery progress.
    /// Returns false if the slave is still acting after `timeout`.
    pub fn stop_acting_and_wait(&self, now: Duration, timeout: Duration) -> bool {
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

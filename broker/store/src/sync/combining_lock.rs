//! A lock whose holder does the work of all threads. While there is work, some thread always does
//! it.

use crate::sync::{Mutex, MutexGuard, Ordering, fence};

/// Protects the state that the working thread uses. Holding the lock is the right to work.
pub(crate) struct CombiningLock<T>(Mutex<T>);

impl<T> CombiningLock<T> {
    pub(crate) fn new(state: T) -> Self {
        Self(Mutex::new(state))
    }

    /// Stops other threads from working. They do not wait for the lock but leave their work undone,
    /// so call [`CombiningLock::drive`] after releasing it.
    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock()
    }

    /// Works until nothing is left or another thread has taken over. Each call of `round` does a
    /// part of the work and returns false if there was none. Returns false if work remains after
    /// `rounds` calls.
    pub(crate) fn drive(
        &self,
        mut rounds: usize,
        has_work: impl Fn() -> bool,
        mut round: impl FnMut(&mut T) -> bool,
    ) -> bool {
        loop {
            // Together with the fence below this ensures that the thread that holds the lock sees
            // our caller's work, or that we get the lock.
            fence(Ordering::SeqCst);
            let Some(mut state) = self.0.try_lock() else {
                return true;
            };

            while rounds > 0 && round(&mut state) {
                rounds -= 1;
            }
            drop(state);

            fence(Ordering::SeqCst);
            if !has_work() {
                return true;
            }
            if rounds == 0 {
                return false;
            }
        }
    }
}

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

    /// Calls `round` until no work is left, another thread holds the lock, or `rounds` calls have
    /// done work. `round` does a part of the work, and returns false if there was none.
    ///
    /// Returns false if work remains and nobody is doing it, because the rounds are used up.
    pub(crate) fn drive(
        &self,
        mut rounds: usize,
        has_work: impl Fn() -> bool,
        mut round: impl FnMut(&mut T) -> bool,
    ) -> bool {
        loop {
            // This fence and the one below ensure that our caller's work is not left undone: either
            // we get the lock, or its holder sees the work when it checks after unlocking.
            fence(Ordering::SeqCst);
            let Some(mut state) = self.0.try_lock() else {
                return true;
            };

            while rounds > 0 && round(&mut state) {
                rounds -= 1;
            }
            drop(state);

            // Work may have been added after the last round, by a thread that found the lock taken.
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

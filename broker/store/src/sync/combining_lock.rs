//! A combining lock: the thread that holds it does the pending work of all threads. As long as work
//! is pending, some thread is doing it.

use crate::sync::{Mutex, MutexGuard, Ordering, fence};

/// Protects the state that is needed to do the pending work. Only the thread that holds the lock
/// may do that work.
pub(crate) struct CombiningLock<T>(Mutex<T>);

impl<T> CombiningLock<T> {
    pub(crate) fn new(state: T) -> Self {
        Self(Mutex::new(state))
    }

    /// Takes the lock, which stops other threads from doing the pending work. A thread that finds
    /// the lock taken does not wait, and leaves its work undone. So call [`CombiningLock::drive`]
    /// after releasing the lock, to do that work.
    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock()
    }

    /// Does the pending work of all threads, unless another thread holds the lock and is therefore
    /// doing that work.
    ///
    /// The work is done by calling `round` repeatedly under the lock. Each call does a part of the
    /// work, or returns false if there is none. At most `rounds` calls do work. `has_work` tells,
    /// without the lock, whether any work is pending.
    ///
    /// Returns true if no work is left, or if another thread holds the lock. Returns false if work
    /// remains after the last allowed round.
    pub(crate) fn drive(
        &self,
        mut rounds: usize,
        has_work: impl Fn() -> bool,
        mut round: impl FnMut(&mut T) -> bool,
    ) -> bool {
        loop {
            // This fence and the one below ensure that our caller's work is not left undone. Either
            // we get the lock, or the thread that holds the lock sees the work when it checks again
            // after unlocking.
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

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

    /// Takes the lock, which stops other threads from doing the pending work. Those threads do not
    /// wait for the lock, but leave their work undone. So call [`CombiningLock::drive`] after
    /// releasing the lock.
    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock()
    }

    /// Calls `round` until no work is left, another thread holds the lock, or `rounds` calls have
    /// done work. `round` does a part of the work, and returns false if there was none.
    ///
    /// Returns false if the limit of `rounds` was reached while work remains that no other thread
    /// is doing.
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

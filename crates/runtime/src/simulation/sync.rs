//! Wrappers for the locks of `parking_lot`, with the same semantics. A simulated thread that has to
//! wait for a lock is suspended.

use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use parking_lot::lock_api::{self, GetThreadId};
use parking_lot::{RawMutex, RawThreadId, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::Notify;

use super::meter::MeteredGuard;
use super::scheduler::{self, is_simulated};

/// Acquires a lock. This is a macro to avoid the cost of function calls: tests are built without
/// optimization, and they acquire many locks.
macro_rules! acquire {
    ($lock:expr, $try_lock:ident, $block:ident) => {
        match $lock.$try_lock() {
            Some(guard) => guard,
            None if is_simulated() => scheduler::acquire(|| $lock.$try_lock()),
            None => $lock.$block(),
        }
    };
}

/// See [`parking_lot::MutexGuard`].
pub type MutexGuard<'a, T> = MeteredGuard<parking_lot::MutexGuard<'a, T>>;

impl<T> MutexGuard<'_, T> {
    pub fn unlocked<R>(this: &mut Self, work: impl FnOnce() -> R) -> R {
        Self::between_holds(this, |guard| run_unlocked(guard, work))
    }
}

/// Releases the mutex, runs `work`, and takes the mutex again.
fn run_unlocked<T, R>(guard: &mut parking_lot::MutexGuard<'_, T>, work: impl FnOnce() -> R) -> R {
    let mutex = parking_lot::MutexGuard::mutex(guard);
    parking_lot::MutexGuard::unlocked(guard, || {
        let result = work();

        // `parking_lot` takes the mutex again by blocking the operating system thread, which all
        // simulated threads share. So stay suspended until the mutex is free.
        if is_simulated() {
            drop(scheduler::acquire(|| mutex.try_lock()));
        }
        result
    })
}

/// See [`parking_lot::Mutex`].
#[derive(Debug, Default)]
pub struct Mutex<T>(parking_lot::Mutex<T>);

impl<T> Mutex<T> {
    pub const fn new(value: T) -> Self {
        Self(parking_lot::Mutex::new(value))
    }

    pub fn lock(&self) -> MutexGuard<'_, T> {
        MeteredGuard::new(acquire!(self.0, try_lock, lock))
    }

    pub fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        self.0.try_lock().map(MeteredGuard::new)
    }

    pub fn get_mut(&mut self) -> &mut T {
        self.0.get_mut()
    }

    pub fn into_inner(self) -> T {
        self.0.into_inner()
    }
}

/// See [`parking_lot::RwLock`].
#[derive(Debug, Default)]
pub struct RwLock<T>(parking_lot::RwLock<T>);

impl<T> RwLock<T> {
    pub const fn new(value: T) -> Self {
        Self(parking_lot::RwLock::new(value))
    }

    pub fn read(&self) -> MeteredGuard<RwLockReadGuard<'_, T>> {
        MeteredGuard::new(acquire!(self.0, try_read, read))
    }

    pub fn write(&self) -> MeteredGuard<RwLockWriteGuard<'_, T>> {
        MeteredGuard::new(acquire!(self.0, try_write, write))
    }
}

/// Distinguishes simulated threads, which all share one operating system thread.
#[derive(Debug)]
pub struct SimulatedThreadId;

// SAFETY: the id of a thread, whether simulated or real, is the address of a value that lives as
// long as that thread.
unsafe impl GetThreadId for SimulatedThreadId {
    const INIT: Self = Self;

    fn nonzero_thread_id(&self) -> NonZeroUsize {
        let simulated = scheduler::current_id().and_then(NonZeroUsize::new);
        simulated.unwrap_or_else(|| RawThreadId.nonzero_thread_id())
    }
}

/// See [`parking_lot::ReentrantMutex`].
#[derive(Debug)]
pub struct ReentrantMutex<T>(lock_api::ReentrantMutex<RawMutex, SimulatedThreadId, T>);

impl<T> ReentrantMutex<T> {
    pub const fn new(value: T) -> Self {
        Self(lock_api::ReentrantMutex::new(value))
    }

    pub fn lock(&self) -> lock_api::ReentrantMutexGuard<'_, RawMutex, SimulatedThreadId, T> {
        acquire!(self.0, try_lock, lock)
    }
}

/// See [`parking_lot::WaitTimeoutResult`].
#[derive(Debug)]
pub struct WaitTimeoutResult(bool);

impl WaitTimeoutResult {
    pub fn timed_out(self) -> bool {
        self.0
    }
}

/// See [`parking_lot::Condvar`]. In a simulation, `notify_one` wakes all threads.
#[derive(Debug, Default)]
pub struct Condvar {
    native: parking_lot::Condvar,
    simulated: Notify,
}

impl Condvar {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn notify_one(&self) {
        self.native.notify_one();
        self.simulated.notify_waiters();
    }

    pub fn notify_all(&self) {
        self.native.notify_all();
        self.simulated.notify_waiters();
    }

    pub fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        self.wait_for(guard, Duration::MAX);
    }

    pub fn wait_for<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        timeout: Duration,
    ) -> WaitTimeoutResult {
        MeteredGuard::between_holds(guard, |guard| self.release_and_wait(guard, timeout))
    }

    fn release_and_wait<T>(
        &self,
        guard: &mut parking_lot::MutexGuard<'_, T>,
        timeout: Duration,
    ) -> WaitTimeoutResult {
        if !is_simulated() {
            return WaitTimeoutResult(self.native.wait_for(guard, timeout).timed_out());
        }
        run_unlocked(guard, || self.suspend(timeout))
    }

    fn suspend(&self, timeout: Duration) -> WaitTimeoutResult {
        WaitTimeoutResult(!scheduler::wait(self.simulated.notified(), timeout))
    }

    pub fn wait_until<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        deadline: Instant,
    ) -> WaitTimeoutResult {
        self.wait_for(guard, deadline.saturating_duration_since(scheduler::now()))
    }

    pub fn wait_while<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        condition: impl FnMut(&mut T) -> bool,
    ) {
        self.wait_while_for(guard, condition, Duration::MAX);
    }

    pub fn wait_while_for<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        mut condition: impl FnMut(&mut T) -> bool,
        timeout: Duration,
    ) -> WaitTimeoutResult {
        let started = scheduler::now();
        while condition(guard) {
            let left = timeout.saturating_sub(scheduler::now() - started);
            if self.wait_for(guard, left).timed_out() {
                return WaitTimeoutResult(true);
            }
        }
        WaitTimeoutResult(false)
    }
}

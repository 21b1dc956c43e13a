//! Replaces the store's `sync` module with types from the loom library.

use std::cell::UnsafeCell;
use std::ops::{Deref, DerefMut, Range};
use std::time::Duration;

pub(crate) use loom::sync::Arc;
pub(crate) use loom::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering, fence};

/// The chunk size of the tail cache. It is tiny, so that a few bytes fill a chunk.
pub(crate) const CHUNK: usize = 2;

pub(crate) struct Mutex<T>(loom::sync::Mutex<T>);

pub(crate) struct MutexGuard<'a, T>(Option<loom::sync::MutexGuard<'a, T>>);

impl<T> Mutex<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(loom::sync::Mutex::new(value))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        MutexGuard(self.0.lock().ok())
    }

    pub(crate) fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        self.0.try_lock().ok().map(|guard| MutexGuard(Some(guard)))
    }
}

impl<T> Deref for MutexGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().unwrap()
    }
}

impl<T> DerefMut for MutexGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.as_mut().unwrap()
    }
}

pub(crate) struct Condvar(loom::sync::Condvar);

impl Condvar {
    pub(crate) fn new() -> Self {
        Self(loom::sync::Condvar::new())
    }

    pub(crate) fn notify_one(&self) {
        self.0.notify_one();
    }

    /// Ignores the timeout, so that loom reports a lost signal as a deadlock.
    pub(crate) fn wait_for<T>(&self, guard: &mut MutexGuard<'_, T>, _timeout: Duration) {
        let held = guard.0.take().unwrap();
        guard.0 = self.0.wait(held).ok();
    }
}

pub(crate) struct RwLock<T>(loom::sync::RwLock<T>);

impl<T> RwLock<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(loom::sync::RwLock::new(value))
    }

    pub(crate) fn read(&self) -> loom::sync::RwLockReadGuard<'_, T> {
        self.0.read().unwrap()
    }

    pub(crate) fn write(&self) -> loom::sync::RwLockWriteGuard<'_, T> {
        self.0.write().unwrap()
    }
}

/// A shared buffer in which each byte has its own loom cell, so that loom detects concurrent access
/// to a byte.
pub(crate) struct UnsafeSharedBuffer {
    bytes: Box<[UnsafeCell<u8>]>,
    seen: Box<[loom::cell::UnsafeCell<()>]>,
}

// SAFETY: as in the store's `sync` module, users of the buffer must ensure that no byte is read and
// written at the same time. In this version of the type, loom checks that condition.
unsafe impl Sync for UnsafeSharedBuffer {}

impl UnsafeSharedBuffer {
    pub(crate) fn zeroed(len: usize) -> Self {
        Self {
            bytes: (0..len).map(|_| UnsafeCell::new(0)).collect(),
            seen: (0..len).map(|_| loom::cell::UnsafeCell::new(())).collect(),
        }
    }

    pub(crate) fn reads(&self, range: Range<usize>) {
        self.seen[range].iter().for_each(|cell| cell.with(|_| ()));
    }

    pub(crate) fn writes(&self, range: Range<usize>) {
        self.seen[range]
            .iter()
            .for_each(|cell| cell.with_mut(|_| ()));
    }

    pub(crate) fn as_ptr(&self) -> *mut u8 {
        self.bytes.as_ptr().cast::<u8>().cast_mut()
    }
}

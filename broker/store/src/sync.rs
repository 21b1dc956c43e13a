//! Synchronization types that the ring, the combining lock and the signals use.
//! `tests/interleavings` compiles these files with types of the loom library instead, which tries
//! all possible orders of the threads' steps.

pub(crate) mod combining_lock;
pub(crate) mod signal;
pub(crate) mod waiters;

use std::cell::UnsafeCell;
use std::ops::Range;
pub(crate) use std::sync::Arc;
pub(crate) use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering, fence};

pub(crate) use runtime::sync::{Condvar, Mutex, MutexGuard, RwLock};

/// Size of a chunk of the ring. Small, so that memory is used only when needed, but large enough
/// that most batches fit into one chunk.
pub(crate) const CHUNK: usize = 1 << 20;

/// A buffer that threads can read and write at the same time. Its owner must ensure that they never
/// use the same bytes.
pub(crate) struct UnsafeSharedBuffer(Box<[UnsafeCell<u8>]>);

// SAFETY: the type only returns a raw pointer. Whoever uses the pointer must ensure that no byte is
// read and written at the same time.
unsafe impl Sync for UnsafeSharedBuffer {}

impl UnsafeSharedBuffer {
    pub(crate) fn zeroed(len: usize) -> Self {
        let zeroed = Box::into_raw(vec![0u8; len].into_boxed_slice());
        // SAFETY: `UnsafeCell<u8>` has the same layout as `u8`, and the box was converted to a raw
        // pointer just before.
        Self(unsafe { Box::from_raw(zeroed as *mut [UnsafeCell<u8>]) })
    }

    /// Call this before reading a range. Loom's version checks that nobody writes it at the same
    /// time.
    pub(crate) fn reads(&self, _range: Range<usize>) {}

    /// Call this before writing a range. Loom's version checks that nobody else uses it at the same
    /// time.
    pub(crate) fn writes(&self, _range: Range<usize>) {}

    pub(crate) fn as_ptr(&self) -> *mut u8 {
        // The pointer is derived from the whole slice. The bytes are `UnsafeCell`s, so writing
        // through it is allowed.
        self.0.as_ptr().cast::<u8>().cast_mut()
    }
}

//! The synchronization types that are used by the store's ring buffer, combining lock and signals.
//! `tests/interleavings` compiles those three modules with the types of the loom library instead.
//! Loom tries all possible interleavings of the threads.

pub(crate) mod combining_lock;
pub(crate) mod signal;
pub(crate) mod waiters;

use std::cell::UnsafeCell;
use std::ops::Range;
pub(crate) use std::sync::Arc;
pub(crate) use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering, fence};

pub(crate) use runtime::sync::{Condvar, Mutex, MutexGuard, RwLock};

/// The size of one chunk of the ring buffer, in bytes. Chunks are small, so that the buffer uses
/// memory only when needed. They are still large enough that most batches fit into one chunk.
pub(crate) const CHUNK: usize = 1 << 20;

/// A buffer that several threads can read and write at the same time. The owner of the buffer must
/// ensure that the threads never use the same bytes at the same time.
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

    /// Call this before reading a range of the buffer. It does nothing here, but the loom version
    /// checks that no other thread writes the range at the same time.
    pub(crate) fn reads(&self, _range: Range<usize>) {}

    /// Call this before writing a range of the buffer. It does nothing here, but the loom version
    /// checks that no other thread uses the range at the same time.
    pub(crate) fn writes(&self, _range: Range<usize>) {}

    pub(crate) fn as_ptr(&self) -> *mut u8 {
        // The pointer is derived from the whole slice. The bytes are `UnsafeCell`s, so writing
        // through it is allowed.
        self.0.as_ptr().cast::<u8>().cast_mut()
    }
}

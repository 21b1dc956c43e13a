//! An allocator that counts the bytes that each thread allocates. Existing crates do not fit: they
//! either count all threads together, or replace mimalloc, which the simulations need for their
//! speed.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;

use mimalloc::MiMalloc;

thread_local! {
    static ALLOCATED_BYTES: Cell<usize> = const { Cell::new(0) };
    static FREED_BYTES: Cell<usize> = const { Cell::new(0) };
    static ALLOCATION_COUNT: Cell<usize> = const { Cell::new(0) };
}

/// The bytes that the current thread has allocated so far, including those that it has freed.
pub(crate) fn allocated_bytes() -> usize {
    ALLOCATED_BYTES.get()
}

/// The bytes that the current thread has freed so far.
pub(crate) fn freed_bytes() -> usize {
    FREED_BYTES.get()
}

/// How often the current thread has allocated memory so far.
pub(crate) fn allocation_count() -> usize {
    ALLOCATION_COUNT.get()
}

/// Runs `work` without counting its allocations.
pub(crate) fn uncounted<T>(work: impl FnOnce() -> T) -> T {
    let earlier_bytes = ALLOCATED_BYTES.get();
    let earlier_count = ALLOCATION_COUNT.get();
    let result = work();
    ALLOCATED_BYTES.set(earlier_bytes);
    ALLOCATION_COUNT.set(earlier_count);
    result
}

fn count(bytes: usize) {
    ALLOCATION_COUNT.set(ALLOCATION_COUNT.get().wrapping_add(1));
    ALLOCATED_BYTES.set(ALLOCATED_BYTES.get().wrapping_add(bytes));
}

fn count_freed(bytes: usize) {
    FREED_BYTES.set(FREED_BYTES.get().wrapping_add(bytes));
}

pub(crate) struct CountingAllocator;

// SAFETY: each method passes its arguments on to `MiMalloc`, and counting does not allocate.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size());
        // SAFETY: the caller upholds the contract of `GlobalAlloc`.
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size());
        // SAFETY: the caller upholds the contract of `GlobalAlloc`.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        count(new_size);
        count_freed(layout.size());
        // SAFETY: the caller upholds the contract of `GlobalAlloc`.
        unsafe { MiMalloc.realloc(pointer, layout, new_size) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count_freed(layout.size());
        // SAFETY: the caller upholds the contract of `GlobalAlloc`.
        unsafe { MiMalloc.dealloc(pointer, layout) }
    }
}

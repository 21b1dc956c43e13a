//! Makes glibc return freed buffers to the system. With other allocators, these functions do
//! nothing.

/// Gives each large buffer its own memory mapping, which is unmapped when the buffer is freed. Call
/// this before any threads are started.
///
/// By default, glibc raises the mmap threshold to the size of the largest buffer freed so far.
/// Later buffers of that size then come from each thread's arena, and stay there when they are
/// freed (`man 3 mallopt`).
pub fn configure() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        /// glibc gives a buffer its own memory mapping if the buffer has at least this size. The
        /// threshold is larger than the buffers that are allocated all the time, such as
        /// replication buffers.
        const MMAP_THRESHOLD_BYTES: i32 = 2 << 20;
        /// The trim threshold that glibc itself would derive from the mmap threshold.
        const TRIM_THRESHOLD_BYTES: i32 = 2 * MMAP_THRESHOLD_BYTES;
        // SAFETY: The calls take only numbers, and change how later allocations are made.
        unsafe {
            libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES);
            libc::mallopt(libc::M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES);
        }
    }
}

/// Gives free pages back to the operating system, including pages that lie between small
/// allocations. May take milliseconds.
pub fn trim() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    // SAFETY: The call locks the allocator like any allocation, and changes only unused memory.
    unsafe {
        libc::malloc_trim(0);
    }
}

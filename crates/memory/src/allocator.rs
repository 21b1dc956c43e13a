//! Makes glibc return freed buffers to the system. With other allocators these do nothing.

/// Gives each large buffer a mapping of its own, which ends when the buffer is freed. By default
/// glibc raises this threshold to the size of the largest buffer that was freed, and then keeps
/// such buffers in the arena of each thread (`man 3 mallopt`). Call it before threads are started.
pub fn configure() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        /// Above the buffers that are allocated all the time, such as those of replication.
        const MMAP_THRESHOLD_BYTES: i32 = 2 << 20;
        /// What glibc itself would choose for this threshold.
        const TRIM_THRESHOLD_BYTES: i32 = 2 * MMAP_THRESHOLD_BYTES;
        // SAFETY: The calls take only numbers, and change how later allocations are made.
        unsafe {
            libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES);
            libc::mallopt(libc::M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES);
        }
    }
}

/// Returns the free pages between smaller allocations. May take milliseconds.
pub fn trim() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    // SAFETY: It locks the allocator like any allocation, and changes only memory that nobody uses.
    unsafe {
        libc::malloc_trim(0);
    }
}

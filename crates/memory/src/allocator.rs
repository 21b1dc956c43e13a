//! Makes glibc return freed buffers to the system. With other allocators, these functions do
//! nothing.

use std::sync::atomic::{AtomicUsize, Ordering};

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

/// Calls [`trim`] if the resident memory of the process has grown by at least `min_growth_bytes`
/// since this function last trimmed. The time spent on trimming thus depends on how much memory was
/// really used, and not on how often this function is called.
pub(crate) fn trim_after_growth(min_growth_bytes: usize) {
    static GROWTH: ResidentGrowth = ResidentGrowth::new();

    if resident_bytes().is_some_and(|bytes| GROWTH.record(bytes) >= min_growth_bytes) {
        trim();
        GROWTH.restart_at(resident_bytes().unwrap_or(0));
    }
}

/// The resident anonymous memory of this process, or `None` if the system does not report it.
fn resident_bytes() -> Option<usize> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let (_, value) = status.split_once("RssAnon:")?;
    let kibibytes: usize = value.split_whitespace().next()?.parse().ok()?;
    Some(kibibytes << 10)
}

/// Measures how far the resident memory has grown beyond its lowest recorded value.
struct ResidentGrowth {
    lowest_bytes: AtomicUsize,
}

impl ResidentGrowth {
    const fn new() -> Self {
        Self {
            lowest_bytes: AtomicUsize::new(0),
        }
    }

    /// Records the current resident memory, and returns its growth in bytes.
    fn record(&self, bytes: usize) -> usize {
        let lowest_bytes = self.lowest_bytes.fetch_min(bytes, Ordering::Relaxed);
        bytes.saturating_sub(lowest_bytes)
    }

    fn restart_at(&self, bytes: usize) {
        self.lowest_bytes.store(bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_is_measured_from_the_lowest_value_since_the_restart() {
        let growth = ResidentGrowth::new();
        growth.restart_at(50);
        let samples = [50, 57, 20, 29];
        assert_eq!(samples.map(|bytes| growth.record(bytes)), [0, 7, 0, 9]);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn resident_memory_includes_a_filled_buffer() {
        let buffer = std::hint::black_box(vec![1_u8; 8 << 20]);
        assert!(resident_bytes().unwrap() >= buffer.len());
    }
}

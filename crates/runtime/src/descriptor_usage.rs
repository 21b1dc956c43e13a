//! The counters of [`crate::descriptors`]. Each simulated process has its own.

use std::sync::atomic::AtomicUsize;

/// Counts the descriptors that clients and long-lived files use in one process. Both draw on the
/// same part of the limit on open files.
#[derive(Debug)]
pub(crate) struct DescriptorUsage {
    pub(crate) long_lived_files: AtomicUsize,
    pub(crate) client_permits: AtomicUsize,
}

impl DescriptorUsage {
    pub(crate) const fn new() -> Self {
        Self {
            long_lived_files: AtomicUsize::new(0),
            client_permits: AtomicUsize::new(0),
        }
    }
}

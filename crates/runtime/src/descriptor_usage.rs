//! The counters of [`crate::descriptors`]. Each simulated process has its own.

use std::sync::atomic::AtomicUsize;

/// The descriptors of one process that count toward the part for clients.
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

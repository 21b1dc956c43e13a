//! A test disk. The test sets how full the disk claims to be.

use std::fs::File;
use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use store::{Disk, DiskUsage, RealDisk};

#[derive(Default)]
pub(crate) struct FillingDisk {
    percent_used: AtomicU64,
}

impl FillingDisk {
    pub(crate) fn fill(&self, percent: u64) {
        self.percent_used.store(percent, Ordering::SeqCst);
    }
}

impl Disk for FillingDisk {
    fn write_at(&self, file: &File, buffers: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        RealDisk.write_at(file, buffers, position)
    }

    fn sync_data(&self, file: &File) -> io::Result<()> {
        RealDisk.sync_data(file)
    }

    fn usage(&self, _: &Path) -> io::Result<DiskUsage> {
        Ok(DiskUsage {
            total_bytes: 100 << 30,
            free_bytes: (100 - self.percent_used.load(Ordering::SeqCst)) << 30,
        })
    }
}

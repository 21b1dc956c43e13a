//! A [`Disk`] that knows whether any thread is inside one of its operations.

use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::fs::disk::{DirectoryUpdate, Disk, DiskUsage};

/// Passes every call to another disk, and counts the calls that have not returned yet.
pub(crate) struct MonitoredDisk {
    disk: Arc<dyn Disk>,
    running_count: AtomicUsize,
}

impl MonitoredDisk {
    pub(crate) fn new(disk: Arc<dyn Disk>) -> Self {
        Self {
            disk,
            running_count: AtomicUsize::new(0),
        }
    }

    /// Whether any thread is inside a file operation.
    pub(crate) fn is_busy(&self) -> bool {
        self.running_count.load(Ordering::Relaxed) > 0
    }

    fn run<T>(&self, operation: impl FnOnce(&dyn Disk) -> T) -> T {
        self.running_count.fetch_add(1, Ordering::Relaxed);
        let result = operation(&*self.disk);
        self.running_count.fetch_sub(1, Ordering::Relaxed);
        result
    }
}

impl Disk for MonitoredDisk {
    fn open(&self, path: &Path, options: &OpenOptions) -> io::Result<File> {
        self.run(|disk| disk.open(path, options))
    }

    fn read_at(&self, file: &File, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        self.run(|disk| disk.read_at(file, buffer, position))
    }

    fn write_at(&self, file: &File, buffers: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        self.run(|disk| disk.write_at(file, buffers, position))
    }

    fn sync_data(&self, file: &File) -> io::Result<()> {
        self.run(|disk| disk.sync_data(file))
    }

    fn sync_all(&self, file: &File) -> io::Result<()> {
        self.run(|disk| disk.sync_all(file))
    }

    fn set_len(&self, file: &File, len: u64) -> io::Result<()> {
        self.run(|disk| disk.set_len(file, len))
    }

    fn update_directory(&self, update: DirectoryUpdate<'_>) -> io::Result<()> {
        self.run(|disk| disk.update_directory(update))
    }

    fn drop_page_cache(&self, file: &File, at: u64, len: u64) {
        self.run(|disk| disk.drop_page_cache(file, at, len));
    }

    fn sync_file_system(&self, directory: &File) -> Option<io::Result<()>> {
        self.run(|disk| disk.sync_file_system(directory))
    }

    fn usage(&self, path: &Path) -> io::Result<DiskUsage> {
        self.run(|disk| disk.usage(path))
    }
}

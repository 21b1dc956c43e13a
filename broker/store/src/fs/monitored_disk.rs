//! A [`Disk`] wrapper that tracks whether a file operation is in progress. It can also retry failed
//! operations, for changes that must not stop halfway, such as truncating the log.

use std::fs::{DirEntry, File, Metadata, OpenOptions};
use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use runtime::descriptors::RETRY_INTERVAL;
use runtime::sync::Mutex;
use runtime::thread::{self, ThreadId};
use rustix::io::Errno;

use crate::fs::disk::{DirectoryUpdate, Disk, DiskUsage, FallocateMode};

/// The errors after which [`MonitoredDisk::retry_on`] repeats an operation.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RetriedErrors {
    /// Only `EIO`. This is for code that has its own way to handle a full disk and a lack of file
    /// descriptors.
    Device,
    /// `EIO`, a full disk, and a lack of file descriptors.
    AllTemporary,
}

impl RetriedErrors {
    fn contains(self, error: &io::Error) -> bool {
        match Errno::from_io_error(error) {
            Some(Errno::IO) => true,
            Some(Errno::NOSPC | Errno::DQUOT | Errno::MFILE | Errno::NFILE) => {
                matches!(self, Self::AllTemporary)
            }
            _ => false,
        }
    }
}

/// Passes every call to another disk, and counts the calls that have not returned yet.
pub(crate) struct MonitoredDisk {
    disk: Arc<dyn Disk>,
    running_count: AtomicUsize,
    /// The threads that currently retry failed operations, each with the errors that it retries.
    /// There is one entry for each live [`RetryGuard`].
    retrying_threads: Mutex<Vec<(ThreadId, RetriedErrors)>>,
    is_closing: AtomicBool,
}

/// Ends the effect of [`MonitoredDisk::retry_on`] when it is dropped.
#[must_use]
pub(crate) struct RetryGuard<'a>(&'a MonitoredDisk);

impl Drop for RetryGuard<'_> {
    fn drop(&mut self) {
        let caller = thread::current_id();
        let mut entries = self.0.retrying_threads.lock();
        if let Some(index) = entries.iter().rposition(|(thread, _)| *thread == caller) {
            entries.remove(index);
        }
    }
}

impl MonitoredDisk {
    pub(crate) fn new(disk: Arc<dyn Disk>) -> Self {
        Self {
            disk,
            running_count: AtomicUsize::new(0),
            retrying_threads: Mutex::default(),
            is_closing: AtomicBool::new(false),
        }
    }

    /// Whether any thread is inside a file operation.
    pub(crate) fn is_busy(&self) -> bool {
        self.running_count.load(Ordering::Relaxed) > 0
    }

    /// Enables retries for the calling thread until the guard is dropped: a file operation that
    /// fails with one of `errors` is repeated until it succeeds or fails differently. To the rest
    /// of the broker, the disk then seems to hang.
    ///
    /// This is for a change that would leave the store unusable if it stopped halfway. A sync is
    /// never repeated, because its data may be lost.
    pub(crate) fn retry_on(&self, errors: RetriedErrors) -> RetryGuard<'_> {
        let entry = (thread::current_id(), errors);
        self.retrying_threads.lock().push(entry);
        RetryGuard(self)
    }

    /// Disables retries for all threads, so that the store can shut down. From now on, every
    /// operation returns its next error.
    pub(crate) fn stop_retrying(&self) {
        self.is_closing.store(true, Ordering::Relaxed);
    }

    /// Whether [`Self::stop_retrying`] has been called.
    pub(crate) fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Relaxed)
    }

    fn run_once<T>(&self, operation: impl FnOnce(&dyn Disk) -> T) -> T {
        self.running_count.fetch_add(1, Ordering::Relaxed);
        let result = operation(&*self.disk);
        self.running_count.fetch_sub(1, Ordering::Relaxed);
        result
    }

    /// Runs an operation that is safe to repeat. After an error, repeats the operation if the
    /// calling thread has enabled retries for that error.
    fn run<T>(&self, mut operation: impl FnMut(&dyn Disk) -> io::Result<T>) -> io::Result<T> {
        self.run_once(|disk| {
            let mut failure_count = 0;
            loop {
                match operation(disk) {
                    Err(error) if self.is_retried(&error) => pause_after(&error, failure_count),
                    result => return result,
                }
                failure_count += 1;
            }
        })
    }

    /// Returns true if the calling thread should retry an operation that has failed with `error`.
    #[cold]
    fn is_retried(&self, error: &io::Error) -> bool {
        let caller = thread::current_id();
        let entries = self.retrying_threads.lock();
        let is_requested = entries
            .iter()
            .any(|(thread, errors)| *thread == caller && errors.contains(error));
        is_requested && !self.is_closing.load(Ordering::Relaxed)
    }
}

/// Waits until a failed operation may be repeated. The first repetition follows at once.
#[cold]
fn pause_after(error: &io::Error, earlier_failures: u64) {
    if earlier_failures == 0 {
        tracing::error!(%error, "the store waits for its disk to finish truncating the log");
    } else {
        thread::sleep(RETRY_INTERVAL);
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
        self.run_once(|disk| disk.sync_data(file))
    }

    fn sync_all(&self, file: &File) -> io::Result<()> {
        self.run_once(|disk| disk.sync_all(file))
    }

    fn set_len(&self, file: &File, len: u64) -> io::Result<()> {
        self.run(|disk| disk.set_len(file, len))
    }

    fn fallocate(&self, file: &File, mode: FallocateMode, at: u64, len: u64) -> io::Result<()> {
        // Never retry this operation, because its callers can do without it.
        self.run_once(|disk| disk.fallocate(file, mode, at, len))
    }

    fn file_len(&self, file: &File) -> io::Result<u64> {
        self.run(|disk| disk.file_len(file))
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        self.run(|disk| disk.metadata(path))
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        self.run(|disk| disk.read_dir(path))
    }

    fn update_directory(&self, update: DirectoryUpdate<'_>) -> io::Result<()> {
        self.run(|disk| disk.update_directory(update))
    }

    fn drop_page_cache(&self, file: &File, at: u64, len: u64) {
        self.run_once(|disk| disk.drop_page_cache(file, at, len));
    }

    fn sync_file_system(&self, directory: &File) -> Option<io::Result<()>> {
        self.run_once(|disk| disk.sync_file_system(directory))
    }

    fn usage(&self, path: &Path) -> io::Result<DiskUsage> {
        self.run_once(|disk| disk.usage(path))
    }
}

//! File operations that tests can replace to simulate failing disks.

use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice};
use std::path::Path;

/// The file operations that tests can replace: creating, writing and syncing log, queue and index
/// files, opening queue files, evicting pages from the page cache, and reading the log. Everything
/// else uses `std::fs`.
pub trait Disk: Send + Sync + 'static {
    /// Opens or creates a file, or opens a directory.
    ///
    /// # Errors
    ///
    /// If the file cannot be opened, for example because no file descriptor is free.
    fn open(&self, path: &Path, options: &OpenOptions) -> io::Result<File> {
        options.open(path)
    }
    /// Reads until the buffer is full or the file ends. Returns the number of bytes read.
    ///
    /// # Errors
    ///
    /// If the read fails.
    fn read_at(&self, file: &File, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        read_full_at(file, buffer, position)
    }
    /// Writes `buffers` at `position`, and returns the number of bytes written. Like `pwritev`, it
    /// may write fewer bytes than given.
    ///
    /// # Errors
    ///
    /// If the write fails, for example on a full disk.
    fn write_at(&self, file: &File, buffers: &[IoSlice<'_>], position: u64) -> io::Result<usize>;
    /// Makes the file's data durable, like `fdatasync`.
    ///
    /// # Errors
    ///
    /// If syncing fails; the data may then be lost.
    fn sync_data(&self, file: &File) -> io::Result<()>;
    /// Removes a part of a file from the page cache, except data that is not written to disk yet.
    fn drop_page_cache(&self, file: &File, at: u64, len: u64) {
        crate::fs::platform::drop_page_cache(file, at, len);
    }
    /// Syncs the whole file system that contains this directory. Returns `None` on systems that
    /// cannot do this; then each file must be synced.
    fn sync_file_system(&self, directory: &File) -> Option<io::Result<()>> {
        crate::fs::platform::sync_file_system(directory)
    }
    /// Usage of the file system that contains `path`.
    ///
    /// # Errors
    ///
    /// If `statvfs` fails.
    fn usage(&self, path: &Path) -> io::Result<DiskUsage> {
        let stat = rustix::fs::statvfs(path)?;
        Ok(DiskUsage {
            total_bytes: (stat.f_blocks - (stat.f_bfree - stat.f_bavail)) * stat.f_frsize,
            free_bytes: stat.f_bavail * stat.f_frsize,
        })
    }
}

/// The size and the free space of a file system, in bytes. As in `df`, neither value includes the
/// space that is reserved for root.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskUsage {
    /// Used plus available bytes.
    pub total_bytes: u64,
    /// Bytes available to an unprivileged process.
    pub free_bytes: u64,
}

impl DiskUsage {
    /// The used fraction, from 0 to 1.
    pub(crate) fn ratio(self) -> f64 {
        if self.total_bytes == 0 {
            0.0
        } else {
            1.0 - self.free_bytes as f64 / self.total_bytes as f64
        }
    }
}

/// The [`Disk`] that passes every call to the operating system.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

impl Disk for RealDisk {
    fn write_at(&self, file: &File, buffers: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        if let [buffer] = buffers {
            return std::os::unix::fs::FileExt::write_at(file, buffer, position);
        }
        Ok(rustix::io::pwritev(file, buffers, position)?)
    }

    fn sync_data(&self, file: &File) -> io::Result<()> {
        runtime::blocking::debug_assert_may_block();
        file.sync_data()
    }
}

/// Opens a file or directory for reading. That is enough to sync it.
pub(crate) fn open_read_only(disk: &dyn Disk, path: &Path) -> io::Result<File> {
    disk.open(path, OpenOptions::new().read(true))
}

/// Creates an empty file for reading and writing. An existing file is truncated.
pub(crate) fn create_empty(disk: &dyn Disk, path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(true);
    disk.open(path, &options)
}

/// Writes all bytes. Continues after a short write, or when a signal interrupts the write.
pub(crate) fn write_all_at(
    disk: &dyn Disk,
    file: &File,
    mut bytes: &[u8],
    mut position: u64,
) -> io::Result<()> {
    while !bytes.is_empty() {
        match disk.write_at(file, &[IoSlice::new(bytes)], position) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(n) => {
                bytes = &bytes[n..];
                position += n as u64;
            }
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(())
}

/// Fills the range `position..end` of a file with zeros, without changing the file's length.
pub(crate) fn zero_from(
    disk: &dyn Disk,
    file: &File,
    mut position: u64,
    end: u64,
) -> io::Result<()> {
    if position >= end || crate::fs::platform::punch_hole(file, position, end - position) {
        return Ok(());
    }

    // The file system does not support holes, so write zeros instead. Skip the parts that are
    // already zero.
    const STEP: u64 = 1 << 20;
    let mut buffer = vec![0u8; STEP as usize];
    let zeros = vec![0u8; STEP as usize];

    while position < end {
        let step_len = (end - position).min(STEP) as usize;
        let n = read_full_at(file, &mut buffer[..step_len], position)?;
        if n == 0 {
            break;
        }
        if buffer[..n].iter().any(|b| *b != 0) {
            write_all_at(disk, file, &zeros[..n], position)?;
        }
        position += n as u64;
    }
    Ok(())
}

/// Reads until the buffer is full or the file ends. Returns the number of bytes read.
pub(crate) fn read_full_at(file: &File, buffer: &mut [u8], position: u64) -> io::Result<usize> {
    let mut filled_len = 0;
    while filled_len < buffer.len() {
        match std::os::unix::fs::FileExt::read_at(
            file,
            &mut buffer[filled_len..],
            position + filled_len as u64,
        ) {
            Ok(0) => break,
            Ok(n) => filled_len += n,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(filled_len)
}

//! File operations that tests can replace to simulate failing disks.

use std::fs::{self, DirEntry, File, Metadata, OpenOptions};
use std::io::{self, IoSlice};
use std::path::Path;

/// The file operations that a running broker performs on its store. Tests replace them to simulate
/// a faulty disk. `tests/it/layers/file_access.rs` lists the code that may use `std::fs` instead.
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
    /// Makes the data and the metadata of a file or directory durable, like `fsync`.
    ///
    /// # Errors
    ///
    /// If syncing fails; the data may then be lost.
    fn sync_all(&self, file: &File) -> io::Result<()> {
        self.sync_data(file)
    }
    /// Truncates or extends a file.
    ///
    /// # Errors
    ///
    /// If the length cannot be changed.
    fn set_len(&self, file: &File, len: u64) -> io::Result<()> {
        file.set_len(len)
    }
    /// Allocates or frees the disk space of a part of a file, like `fallocate`. The file's length
    /// does not change.
    ///
    /// # Errors
    ///
    /// If the system cannot do this, or if the disk fails or is full.
    fn fallocate(&self, file: &File, mode: FallocateMode, at: u64, len: u64) -> io::Result<()> {
        crate::fs::platform::fallocate(file, mode, at, len)
    }
    /// Returns the length of an open file, in bytes.
    ///
    /// # Errors
    ///
    /// If `fstat` fails.
    fn file_len(&self, file: &File) -> io::Result<u64> {
        Ok(file.metadata()?.len())
    }
    /// Returns the metadata of a file or directory.
    ///
    /// # Errors
    ///
    /// If the file does not exist, or if `stat` fails for another reason.
    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        fs::metadata(path)
    }
    /// Returns the entries of a directory, in no particular order.
    ///
    /// # Errors
    ///
    /// If the directory does not exist, or cannot be opened or read.
    fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        fs::read_dir(path)?.collect()
    }
    /// Adds, removes or renames an entry of a directory.
    ///
    /// # Errors
    ///
    /// If the directory cannot be changed.
    fn update_directory(&self, update: DirectoryUpdate<'_>) -> io::Result<()> {
        match update {
            DirectoryUpdate::CreateDirAll(path) => fs::create_dir_all(path),
            DirectoryUpdate::RemoveFile(path) => fs::remove_file(path),
            DirectoryUpdate::RemoveDir(path) => fs::remove_dir(path),
            DirectoryUpdate::RemoveDirAll(path) => fs::remove_dir_all(path),
            DirectoryUpdate::Rename(from, to) => fs::rename(from, to),
            DirectoryUpdate::LinkOrCopy(from, to) => {
                fs::hard_link(from, to).or_else(|_| fs::copy(from, to).map(drop))
            }
        }
    }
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

/// The operation that [`Disk::fallocate`] performs on a part of a file.
#[derive(Clone, Copy, Debug)]
pub enum FallocateMode {
    /// Allocates disk space, so that later writes do not have to allocate it.
    Reserve,
    /// Frees the disk space. The part then reads as zeros.
    PunchHole,
}

/// The argument of [`Disk::update_directory`].
#[derive(Clone, Copy, Debug)]
pub enum DirectoryUpdate<'a> {
    /// Creates a directory and its missing parents.
    CreateDirAll(&'a Path),
    /// Removes a file.
    RemoveFile(&'a Path),
    /// Removes an empty directory.
    RemoveDir(&'a Path),
    /// Removes a directory with its content.
    RemoveDirAll(&'a Path),
    /// Renames the first path to the second.
    Rename(&'a Path, &'a Path),
    /// Creates the second path as a hard link to the first, or as a copy if linking fails.
    LinkOrCopy(&'a Path, &'a Path),
}

impl std::fmt::Debug for dyn Disk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Disk")
    }
}

/// Equivalents of the functions of `std::fs` that have the same names.
#[expect(
    clippy::missing_errors_doc,
    reason = "the errors are those of `std::fs`"
)]
impl dyn Disk {
    /// Creates a directory and its missing parents.
    pub fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.update_directory(DirectoryUpdate::CreateDirAll(path))
    }

    /// Whether a file or directory exists.
    pub fn exists(&self, path: &Path) -> io::Result<bool> {
        match self.metadata(path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
            result => result.map(|_| true),
        }
    }

    /// Removes a file.
    pub fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.update_directory(DirectoryUpdate::RemoveFile(path))
    }

    /// Removes a file. It is not an error if the file does not exist.
    pub(crate) fn remove_file_if_exists(&self, path: &Path) -> io::Result<()> {
        match self.remove_file(path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Renames a file, and replaces any file that has the new name.
    pub fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.update_directory(DirectoryUpdate::Rename(from, to))
    }

    /// Reads a whole file.
    pub fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = open_read_only(self, path)?;
        let mut bytes = vec![0; self.file_len(&file)? as usize];
        let read_len = self.read_at(&file, &mut bytes, 0)?;
        bytes.truncate(read_len);
        Ok(bytes)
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

    fn sync_all(&self, file: &File) -> io::Result<()> {
        runtime::blocking::debug_assert_may_block();
        file.sync_all()
    }
}

/// Opens a file or directory for reading. That is enough to sync it.
pub(crate) fn open_read_only(disk: &dyn Disk, path: &Path) -> io::Result<File> {
    disk.open(path, OpenOptions::new().read(true))
}

/// Creates an empty file for reading and writing. An existing file is truncated.
///
/// # Errors
///
/// If the file cannot be created.
pub fn create_empty(disk: &dyn Disk, path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(true);
    disk.open(path, &options)
}

/// Opens a file for reading and writing. Creates the file if it is missing.
///
/// # Errors
///
/// If the file cannot be opened or created.
pub fn open_or_create(disk: &dyn Disk, path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false);
    disk.open(path, &options)
}

/// Opens an existing file for reading and writing.
///
/// # Errors
///
/// If the file is missing or cannot be opened.
pub fn open_existing(disk: &dyn Disk, path: &Path) -> io::Result<File> {
    disk.open(path, OpenOptions::new().read(true).write(true))
}

/// Writes all bytes. Continues after a short write, or when a signal interrupts the write.
///
/// # Errors
///
/// If a write fails.
pub fn write_all_at(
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
    if position >= end {
        return Ok(());
    }
    let hole = disk.fallocate(file, FallocateMode::PunchHole, position, end - position);
    if hole.is_ok() {
        return Ok(());
    }

    // The file system cannot punch the hole, so write zeros instead. Skip the parts that are
    // already zero.
    const STEP: u64 = 1 << 20;
    let mut buffer = vec![0u8; STEP as usize];
    let zeros = vec![0u8; STEP as usize];

    while position < end {
        let step_len = (end - position).min(STEP) as usize;
        let n = disk.read_at(file, &mut buffer[..step_len], position)?;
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

//! Replaces blocks that the disk cannot read, in files that the store can rebuild or do without.
//!
//! A read also fails with `EIO` while the whole disk is unavailable, and the data is intact
//! afterwards. So nothing is replaced until [`is_unreadable`] has shown that the rest of the disk
//! works.

use std::fs::File;
use std::io;
use std::path::Path;

use crate::error::is_device_error;
use crate::fs::disk::{Disk, FallocateMode, create_empty, write_all_at};

/// The kernel reads and writes files in pages of this size.
pub(crate) const PAGE_BYTES: usize = 4096;
/// A temporary file that shows whether the disk works.
const PROBE_FILE: &str = ".probe";
/// One attempt is not enough, because an outage may end between the failed read and the probe.
const READ_ATTEMPTS: usize = 2;

/// Whether `read` keeps failing with `EIO` although the disk that holds `directory` works. Fails if
/// that disk does not work, or if `read` fails with another error.
pub(crate) fn is_unreadable<T>(
    disk: &dyn Disk,
    directory: &Path,
    mut read: impl FnMut() -> io::Result<T>,
) -> io::Result<bool> {
    for _ in 0..READ_ATTEMPTS {
        match read() {
            Ok(_) => return Ok(false),
            Err(error) if is_device_error(&error) => probe(disk, directory)?,
            Err(error) => return Err(error),
        }
    }
    Ok(true)
}

/// Writes a new file and reads it back from the disk itself, not from the page cache.
pub(crate) fn probe(disk: &dyn Disk, directory: &Path) -> io::Result<()> {
    // Another thread may probe the same directory, and remove the file first.
    let path = directory.join(PROBE_FILE);
    let file = create_empty(disk, &path)?;
    disk.remove_file_if_exists(&path)?;

    let mut page = [1; PAGE_BYTES];
    write_all_at(disk, &file, &page, 0)?;
    disk.sync_data(&file)?;
    disk.drop_page_cache(&file, 0, PAGE_BYTES as u64);
    disk.read_at(&file, &mut page, 0).map(drop)
}

/// Overwrites the unreadable page at `position`. `content` must fill the page, or reach the end of
/// the file.
pub(crate) fn replace_page(
    disk: &dyn Disk,
    file: &File,
    position: u64,
    content: &[u8],
) -> io::Result<()> {
    // Before a write to a part of a page, the kernel reads that page unless it is a hole. If the file
    // system cannot make a hole, the write reports the failure.
    if content.len() < PAGE_BYTES {
        let _ = disk.fallocate(file, FallocateMode::PunchHole, position, PAGE_BYTES as u64);
    }
    write_all_at(disk, file, content, position)
}

/// Runs `access`, which reads or writes a file of at most one page. If that page is unreadable,
/// replaces it with zeros and runs `access` again. A reader then finds a corrupted file.
pub(crate) fn access_small_file<T>(
    disk: &dyn Disk,
    path: &Path,
    file: &File,
    mut access: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    let error = match access() {
        Err(error) if is_device_error(&error) => error,
        result => return result,
    };
    let Some(directory) = path.parent() else {
        return Err(error);
    };

    let read_page = || disk.read_at(file, &mut [0; PAGE_BYTES], 0);
    if is_unreadable(disk, directory, read_page)? {
        tracing::warn!(path = %path.display(), "an unreadable file is replaced");
        let len = disk.file_len(file)?.min(PAGE_BYTES as u64) as usize;
        replace_page(disk, file, 0, &vec![0; len])?;
    }
    access()
}

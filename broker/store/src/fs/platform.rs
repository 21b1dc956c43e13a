//! Functions that depend on the operating system. All of these functions work on Linux. On other
//! systems, some functions are unavailable, which makes the store slower but no less safe.

use std::fs::{File, OpenOptions};
use std::io;

use super::disk::FallocateMode;

/// The memory size that is assumed if the machine does not report its memory.
const ASSUMED_MEMORY_BYTES: u64 = 4 << 30;

/// The memory in bytes that a process can use: the smaller of its `limit` and the machine's memory.
pub fn memory_bytes(limit: Option<u64>) -> u64 {
    let machine = machine_memory_bytes().unwrap_or(ASSUMED_MEMORY_BYTES);
    limit.map_or(machine, |limit| limit.min(machine))
}

#[cfg(target_os = "linux")]
fn machine_memory_bytes() -> Option<u64> {
    let info = rustix::system::sysinfo();
    let total = info.totalram.saturating_mul(u64::from(info.mem_unit));
    (total > 0).then_some(total)
}

#[cfg(not(target_os = "linux"))]
fn machine_memory_bytes() -> Option<u64> {
    None
}

/// See [`Disk::fallocate`](super::disk::Disk::fallocate).
#[cfg(target_os = "linux")]
pub(crate) fn fallocate(file: &File, mode: FallocateMode, at: u64, len: u64) -> io::Result<()> {
    use rustix::fs::FallocateFlags;
    let flags = match mode {
        FallocateMode::Reserve => FallocateFlags::KEEP_SIZE,
        FallocateMode::PunchHole => FallocateFlags::KEEP_SIZE | FallocateFlags::PUNCH_HOLE,
    };
    Ok(rustix::fs::fallocate(file, flags, at, len)?)
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn fallocate(_file: &File, _mode: FallocateMode, _at: u64, _len: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Whether the file has data at or after this position. Returns true if the system cannot determine
/// this.
#[cfg(target_os = "linux")]
pub(crate) fn has_data_from(file: &File, at: u64) -> bool {
    let next = rustix::fs::seek(file, rustix::fs::SeekFrom::Data(at));
    !matches!(next, Err(rustix::io::Errno::NXIO))
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn has_data_from(_file: &File, _at: u64) -> bool {
    true
}

/// Tells the system that a part of a file will not be read again soon.
#[cfg(target_os = "linux")]
pub(crate) fn drop_page_cache(file: &File, at: u64, len: u64) {
    let len = std::num::NonZeroU64::new(len);
    if len.is_some() {
        let _ = rustix::fs::fadvise(file, at, len, rustix::fs::Advice::DontNeed);
    }
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn drop_page_cache(_file: &File, _at: u64, _len: u64) {}

/// Enables or disables the system's read-ahead for a file.
#[cfg(target_os = "linux")]
pub(crate) fn set_read_ahead(file: &File, enabled: bool) {
    use rustix::fs::Advice;
    let advice = if enabled {
        Advice::Normal
    } else {
        Advice::Random
    };
    let _ = rustix::fs::fadvise(file, 0, None, advice);
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn set_read_ahead(_file: &File, _enabled: bool) {}

/// The options that open a file for reads that bypass the page cache. On other systems than Linux,
/// the reads use the page cache.
pub(crate) fn direct_read_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.read(true);
    #[cfg(target_os = "linux")]
    std::os::unix::fs::OpenOptionsExt::custom_flags(
        &mut options,
        rustix::fs::OFlags::DIRECT.bits().cast_signed(),
    );
    options
}

/// Syncs the whole file system that contains this directory. Returns `None` on systems that cannot
/// do this; then each file must be synced.
#[cfg(target_os = "linux")]
pub(crate) fn sync_file_system(directory: &File) -> Option<io::Result<()>> {
    Some(rustix::fs::syncfs(directory).map_err(Into::into))
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn sync_file_system(_directory: &File) -> Option<io::Result<()>> {
    None
}

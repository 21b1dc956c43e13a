//! Functions that depend on the operating system. All of these functions work on Linux. On other
//! systems, some functions are unavailable, which makes the store slower but no less safe.

use std::fs::File;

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

/// Allocates disk space for a part of a file without changing its length. Returns false if the
/// system cannot do this.
#[cfg(target_os = "linux")]
pub(crate) fn reserve(file: &File, at: u64, len: u64) -> bool {
    rustix::fs::fallocate(file, rustix::fs::FallocateFlags::KEEP_SIZE, at, len).is_ok()
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn reserve(_file: &File, _at: u64, _len: u64) -> bool {
    false
}

/// Punches a hole in a file, so that the range reads as zeros. Returns false if the system cannot
/// do this.
#[cfg(target_os = "linux")]
pub(crate) fn punch_hole(file: &File, at: u64, len: u64) -> bool {
    use rustix::fs::FallocateFlags;
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    rustix::fs::fallocate(file, flags, at, len).is_ok()
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn punch_hole(_file: &File, _at: u64, _len: u64) -> bool {
    false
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

/// Syncs the whole file system that contains this directory. Returns `None` on systems that cannot
/// do this; then each file must be synced.
#[cfg(target_os = "linux")]
pub(crate) fn sync_file_system(directory: &File) -> Option<std::io::Result<()>> {
    Some(rustix::fs::syncfs(directory).map_err(Into::into))
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn sync_file_system(_directory: &File) -> Option<std::io::Result<()>> {
    None
}

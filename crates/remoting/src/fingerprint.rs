//! Finds out whether a file has changed.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// Identifies a version of a file. Kubernetes replaces the files of a Secret by others, so the
/// inode is a part of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileFingerprint(Option<(u64, i64, i64, u64)>);

impl FileFingerprint {
    /// Reads inode, modification time and size. All missing files compare equal.
    pub fn of(path: &Path) -> Self {
        let found = std::fs::metadata(path).ok();
        Self(found.map(|m| (m.ino(), m.mtime(), m.mtime_nsec(), m.len())))
    }
}

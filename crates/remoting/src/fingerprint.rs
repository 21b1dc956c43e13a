//! Finds out whether a file has changed.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// Identifies a version of a file. It includes the inode, because Kubernetes updates a Secret by
/// replacing its files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileFingerprint(Option<(u64, i64, i64, u64)>);

impl FileFingerprint {
    /// Reads the inode, modification time and size of the file at `path`. All missing files have
    /// the same fingerprint.
    pub fn of(path: &Path) -> Self {
        let metadata = std::fs::metadata(path).ok();
        Self(metadata.map(|m| (m.ino(), m.mtime(), m.mtime_nsec(), m.len())))
    }
}

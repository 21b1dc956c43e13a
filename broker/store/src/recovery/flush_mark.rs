//! The file `flushed`, which stores the position up to which the log was synced.
//!
//! That position is the *durable end* of the log. Invalid bytes before it cannot be a torn write,
//! so recovery treats them as corruption. The file is synced about once a second, and before the log
//! is truncated. After a power cut, the durable end may therefore be too low, but never too high.
//!
//! Until the machine reboots, the position also says which data may be only in the page cache.
//! If writing a page to disk fails, Linux marks the page as clean. The page can still be read, and
//! a later fdatasync succeeds without writing it, so a power cut loses the page. Therefore, after a
//! process has died, a sync alone does not make its unsynced data durable. The next process first
//! writes that data again ([`CommitLogSegments::rewrite`]).
//!
//! The consume queues and the key index do not have to be written again. After a failure, their
//! pages are removed from the page cache, and missing content is rebuilt from the log.
//!
//! After a reboot, the page cache is empty and everything is read from disk, so nothing has to be
//! written again.
//!
//! The file also stores the start of the log, which shows whether the oldest files are missing or
//! were deleted by retention.
//!
//! | magic 8 | boot id 16 | position 8 | a sync failed 1 | records were lost 1 | log start 8 | CRC 4 |
//!
//! [`CommitLogSegments::rewrite`]: crate::commit_log::segment::CommitLogSegments::rewrite

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use runtime::sync::Mutex;

use crate::error::StoreError;
use crate::fs::bad_block::access_small_file;
use crate::fs::disk::{Disk, open_or_create, open_read_only, write_all_at};
use crate::recovery::checkpoint::boot_id;

const MAGIC: &[u8; 8] = b"RCflsh03";
const LEN: usize = 8 + 16 + 8 + 1 + 1 + 8 + 4;
pub(super) const FILE: &str = "flushed";

/// The content of the file `flushed`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SavedCommitLogFlushState {
    /// The log was synced up to this position.
    pub(crate) flushed_offset: u64,
    /// Whether the store has failed, for example in a write or a sync. If so, data that was not
    /// synced can be lost when it is evicted from the page cache.
    pub(crate) io_failed: bool,
    /// Whether a recovery has found that the log ends before its durable end, and the broker has not
    /// dealt with that loss yet.
    pub(crate) has_lost_records: bool,
    /// The broker has deleted no file from this position on. `u64::MAX` if that is unknown.
    pub(crate) log_start: u64,
    /// Whether the content was saved since the machine's last boot.
    pub(crate) is_from_this_boot: bool,
}

impl SavedCommitLogFlushState {
    fn encode(self, boot: [u8; 16]) -> [u8; LEN] {
        let mut out = [0; LEN];
        out[..8].copy_from_slice(MAGIC);
        out[8..24].copy_from_slice(&boot);
        out[24..32].copy_from_slice(&self.flushed_offset.to_be_bytes());
        out[32] = u8::from(self.io_failed);
        out[33] = u8::from(self.has_lost_records);
        out[34..42].copy_from_slice(&self.log_start.to_be_bytes());
        let crc = crc32fast::hash(&out[..LEN - 4]);
        out[LEN - 4..].copy_from_slice(&crc.to_be_bytes());
        out
    }

    /// Reads the file `flushed` of the store in `root`, even while a broker is using that store.
    /// Returns `None` if the file is missing or damaged, or was written before the last reboot.
    pub(crate) fn read(root: &Path) -> Result<Option<Self>, StoreError> {
        let path = root.join(FILE);
        match fs::read(&path) {
            Ok(bytes) => Ok(bytes
                .first_chunk()
                .and_then(|bytes| Self::decode(bytes, boot_id()))
                .filter(|state| state.is_from_this_boot)),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(StoreError::io("read", path, e)),
        }
    }

    fn decode(bytes: &[u8; LEN], boot: [u8; 16]) -> Option<Self> {
        let (content, crc) = bytes.split_at(LEN - 4);
        let is_valid = content.starts_with(MAGIC) && crc32fast::hash(content).to_be_bytes() == crc;
        is_valid.then_some(Self {
            flushed_offset: crate::commit_log::record::i64_at(content, 24)? as u64,
            io_failed: content[32] != 0,
            has_lost_records: content[33] != 0,
            log_start: crate::commit_log::record::i64_at(content, 34)? as u64,
            // On a system without boot ids, the boot id consists of zeros and always matches. (For
            // the file `offsets`, in contrast, a boot id of zeros never matches.)
            is_from_this_boot: content[8..24] == boot,
        })
    }
}

/// The open file `flushed`, with a copy of its content.
pub(crate) struct CommitLogFlushStateFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    file: File,
    os_boot_id: [u8; 16],
    saved: Mutex<SavedCommitLogFlushState>,
    /// Whether the file was written since its last sync began.
    is_dirty: AtomicBool,
}

impl CommitLogFlushStateFile {
    /// Opens the file in the store's directory, and returns its content if that is valid.
    /// Call [`CommitLogFlushStateFile::begin`] before writing to the log.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        root: &Path,
    ) -> Result<(Self, Option<SavedCommitLogFlushState>), StoreError> {
        let path = root.join(FILE);
        let file = open_or_create(&*disk, &path).map_err(|e| StoreError::io("open", &path, e))?;

        let mut bytes = [0; LEN];
        access_small_file(&*disk, &path, &file, || disk.read_at(&file, &mut bytes, 0))
            .map_err(|e| StoreError::io("read", &path, e))?;
        let boot = boot_id();
        let saved_state = SavedCommitLogFlushState::decode(&bytes, boot);

        let initial_state = SavedCommitLogFlushState {
            flushed_offset: saved_state.map_or(0, |state| state.flushed_offset),
            io_failed: saved_state.is_some_and(|state| state.io_failed && state.is_from_this_boot),
            has_lost_records: saved_state.is_some_and(|state| state.has_lost_records),
            log_start: saved_state.map_or(u64::MAX, |state| state.log_start),
            is_from_this_boot: true,
        };
        let state_file = Self {
            disk,
            path,
            file,
            os_boot_id: boot,
            saved: Mutex::new(initial_state),
            is_dirty: AtomicBool::new(false),
        };
        Ok((state_file, saved_state))
    }

    fn change(&self, change: impl FnOnce(&mut SavedCommitLogFlushState)) -> Result<(), StoreError> {
        let mut state = self.saved.lock();
        change(&mut state);
        self.write(*state)
            .map_err(|e| StoreError::io("write", &self.path, e))?;
        self.is_dirty.store(true, Ordering::Release);
        Ok(())
    }

    /// Syncs the file. A failed sync is harmless, because each change writes the whole content
    /// again. It is therefore reported like a failed write, which can be repeated.
    fn sync(&self) -> Result<(), StoreError> {
        self.disk
            .sync_data(&self.file)
            .map_err(|e| StoreError::io("sync", &self.path, e))
    }

    /// Syncs the file if it has changed, so that the durable end survives a power cut.
    pub(crate) fn sync_if_dirty(&self) {
        if self.is_dirty.swap(false, Ordering::AcqRel)
            && let Err(error) = self.sync()
        {
            tracing::warn!(%error, "could not save how far the log is synced");
        }
    }

    fn write(&self, state: SavedCommitLogFlushState) -> io::Result<()> {
        let bytes = state.encode(self.os_boot_id);
        access_small_file(&*self.disk, &self.path, &self.file, || {
            write_all_at(&*self.disk, &self.file, &bytes, 0)
        })
    }

    /// Records durably, at the start of a process, that the log is on disk from `log_start` up to
    /// `flushed_offset`, and whether it has lost synced records. If the previous process recorded an
    /// I/O failure, that flag stays set until a sync of the log succeeds.
    pub(crate) fn begin(
        &self,
        log_start: u64,
        flushed_offset: u64,
        has_lost_records: bool,
    ) -> Result<(), StoreError> {
        self.change(|state| {
            state.flushed_offset = flushed_offset;
            state.has_lost_records = has_lost_records;
            state.log_start = log_start;
        })?;
        self.sync()
    }

    /// Records that an empty log is synced up to its start at `position`. Call
    /// [`Self::record_truncation`] first.
    pub(crate) fn record_start(&self, position: u64) -> Result<(), StoreError> {
        self.change(|state| state.flushed_offset = position)
    }

    /// Records durably that the files before `log_start` are about to be deleted.
    ///
    /// A failure is only logged, because a full disk must not prevent a deletion. The next start may
    /// then ask the other members for these files.
    pub(crate) fn record_deletion(&self, log_start: u64) {
        let result = self.change(|state| state.log_start = log_start);
        if let Err(error) = result.and_then(|()| self.sync()) {
            tracing::warn!(%error, "could not save where the log starts");
        }
    }

    /// Records durably that the stopped store in `root` may have lost synced records. The rest of
    /// the file keeps its meaning for the next recovery.
    pub(crate) fn record_loss(disk: Arc<dyn Disk>, root: &Path) -> Result<(), StoreError> {
        let (mut state_file, saved_state) = Self::open(disk, root)?;

        // Content from an earlier boot must not get the id of this boot.
        if !saved_state.is_some_and(|state| state.is_from_this_boot) {
            state_file.os_boot_id = state_file.os_boot_id.map(|byte| !byte);
        }

        state_file.change(|state| {
            *state = saved_state.unwrap_or(*state);
            state.has_lost_records = true;
        })?;
        state_file.sync()
    }

    /// Records that the broker has dealt with the loss of synced records.
    pub(crate) fn clear_loss(&self) -> Result<(), StoreError> {
        self.change(|state| state.has_lost_records = false)
    }

    /// Records a successful sync of the log. If the file `flushed` cannot be updated because the
    /// disk is full, the file keeps an older position, which is safe.
    pub(crate) fn record_sync(&self, flushed_offset: u64) {
        let result = self.change(|state| {
            state.flushed_offset = flushed_offset;
            state.io_failed = false;
        });
        if let Err(error) = result {
            tracing::warn!(%error, "could not save how far the log is synced");
        }
    }

    /// Records durably that the log will be truncated at `position`, so that the log no longer
    /// counts as synced beyond that position.
    pub(crate) fn record_truncation(&self, position: u64) -> Result<(), StoreError> {
        self.change(|state| state.flushed_offset = state.flushed_offset.min(position))?;
        self.sync()
    }

    /// Records that a write or a sync failed.
    pub(crate) fn record_failure(&self) {
        if let Err(error) = self.change(|state| state.io_failed = true) {
            tracing::warn!(%error, "could not save that the disk failed");
        }
    }
}

/// Removes all files below this directory from the page cache, so that they are read from disk
/// again.
pub(crate) fn drop_dir_page_cache(directory: &Path, disk: &dyn Disk) -> io::Result<()> {
    let entries = match disk.read_dir(directory) {
        Ok(entries) => entries,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(e),
    };

    for entry in entries {
        if entry.file_type()?.is_dir() {
            drop_dir_page_cache(&entry.path(), disk)?;
            continue;
        }

        let file = open_read_only(disk, &entry.path())?;
        // Sync the file first, because dirty pages cannot be dropped from the page cache. Pages
        // whose write has failed count as clean, so they are dropped even if the sync fails.
        if let Err(error) = disk.sync_data(&file) {
            tracing::warn!(%error, path = %entry.path().display(), "a file could not be synced");
        }
        disk.drop_page_cache(&file, 0, disk.file_len(&file)?);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RealDisk;

    #[test]
    fn flush_state_shows_a_reboot_and_is_ignored_if_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let (mark, none) = CommitLogFlushStateFile::open(Arc::new(RealDisk), dir.path()).unwrap();
        assert_eq!(none, None);
        mark.begin(0, 5, true).unwrap();
        mark.record_sync(9);
        mark.record_deletion(3);
        mark.record_failure();
        let noted = SavedCommitLogFlushState {
            flushed_offset: 9,
            io_failed: true,
            has_lost_records: true,
            log_start: 3,
            is_from_this_boot: true,
        };
        let (mark, read) = CommitLogFlushStateFile::open(Arc::new(RealDisk), dir.path()).unwrap();
        assert_eq!(read, Some(noted));

        mark.begin(3, 7, false).unwrap();
        mark.record_truncation(8).unwrap();
        assert!(
            CommitLogFlushStateFile::open(Arc::new(RealDisk), dir.path())
                .unwrap()
                .1
                .unwrap()
                .io_failed
        );

        mark.record_sync(7);
        mark.record_truncation(6).unwrap();
        let (_, read) = CommitLogFlushStateFile::open(Arc::new(RealDisk), dir.path()).unwrap();
        assert_eq!(
            read.map(|n| (n.flushed_offset, n.io_failed)),
            Some((6, false))
        );

        let bytes = noted.encode([7; 16]);
        assert_eq!(
            SavedCommitLogFlushState::decode(&bytes, [7; 16]),
            Some(noted)
        );
        assert_eq!(
            SavedCommitLogFlushState::decode(&bytes, [8; 16]),
            Some(SavedCommitLogFlushState {
                is_from_this_boot: false,
                ..noted
            })
        );

        for at in 0..LEN {
            let mut bad = bytes;
            bad[at] ^= 1;
            assert_eq!(
                SavedCommitLogFlushState::decode(&bad, [7; 16]),
                None,
                "byte {at}"
            );
        }
    }
}

//! Decides whether the checkpoint of a store describes the commit log that is found on disk.
//!
//! The log may be on another volume than the rest of the store, so it can be missing or be replaced
//! by another log. The log's directory cannot hold an id file, because Apache's broker accepts only
//! log files there. A log is therefore recognized by the first bytes of a record, which include the
//! record's position, its store timestamp and the checksum of its body.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use super::checkpoint::{CheckpointReadResult, CrashRecoveryCheckpoint};
use crate::commit_log::frame::FRAME_HEADER;
use crate::commit_log::record::STORE_TIMESTAMP_HEAD;
use crate::commit_log::segment::{CommitLogSegments, file_name, numbered_files};
use crate::config::StoreConfig;
use crate::error::{StoreError, is_device_error};
use crate::fs::disk::{RealDisk, read_full_at};

/// The number of bytes at the start of a record that identify the record. Every record is at least
/// this long.
pub(crate) const RECORD_HEAD_BYTES: usize = STORE_TIMESTAMP_HEAD;

/// The checksum of the bytes that identify a record or a file of the log.
pub(crate) fn fingerprint(head: &[u8]) -> u32 {
    crc32fast::hash(head)
}

/// Returns the start offset of the log file that contains the last byte below `synced_phy_offset`.
/// Returns `None` if the log has no such byte.
pub(crate) fn synced_file(log: &CommitLogSegments, synced_phy_offset: u64) -> Option<u64> {
    let last_byte = synced_phy_offset.checked_sub(1)?;
    let segment = log.at(last_byte)?;
    (!segment.is_missing).then_some(segment.base_offset)
}

/// Whether the bytes at `position` in the log have the given fingerprint.
pub(super) fn has_fingerprint(
    log: &CommitLogSegments,
    position: u64,
    expected: u32,
) -> Result<bool, StoreError> {
    let mut head = [0; RECORD_HEAD_BYTES];
    log.read(position, &mut head)
        .map_err(|e| StoreError::io("read", log.dir(), e))?;
    Ok(fingerprint(&head) == expected)
}

/// Fails if the store has consume queues, but its commit log is missing entirely. Does not change
/// any file.
pub(crate) fn check_log_exists(config: &StoreConfig) -> Result<(), StoreError> {
    let log_dir = config.commit_log_dir();
    let queues_dir = config.root.join("consumequeue");
    if !has_log_lost_content(&config.root, &log_dir)? {
        return Ok(());
    }

    let has_queues =
        has_queue_files(&queues_dir).map_err(|e| StoreError::io("list", &queues_dir, e))?;
    if !has_queues {
        return Ok(());
    }

    let key = if config.raft_log.is_some() {
        "storePathDLedgerCommitLog"
    } else {
        "storePathCommitLog"
    };
    Err(StoreError::LogMissing(format!(
        "the commit log is missing: {log} has no messages, but this store has consume queues. Nothing was changed. \
         Mount the volume with the log, or correct {key}. \
         To start with an empty log instead and give up its messages, remove the directory {queues}",
        log = log_dir.display(),
        queues = queues_dir.display(),
    )))
}

/// Whether the log has lost all its content. A file is *blank* if it begins with zeros instead of a
/// record. The content is lost in two cases:
///
/// - The log directory has no log files.
/// - All log files are blank, although the recovery checkpoint says that records in them were
///   synced.
fn has_log_lost_content(root: &Path, log_dir: &Path) -> Result<bool, StoreError> {
    let list_error = |e| StoreError::io("list", log_dir, e);

    // Collect each blank file, with the range of log positions that it covers. A file of length 0
    // counts as missing. If any file begins with data, the content is not lost.
    let mut blank_files = Vec::new();
    for file_start in numbered_files(&RealDisk, log_dir).map_err(list_error)? {
        let path = log_dir.join(file_name(file_start));
        let length = fs::metadata(&path).map_err(list_error)?.len();
        if length == 0 {
            continue;
        }
        if !is_blank_at(&path, 0)? {
            return Ok(false);
        }
        blank_files.push((file_start..file_start + length, path));
    }

    let Some((first_range, _)) = blank_files.first() else {
        return Ok(true);
    };

    // A power cut can also leave a file blank, but only if nothing in the file was synced. So blank
    // files prove a loss only if the checkpoint reports a synced position past the start of the
    // first file.
    let CheckpointReadResult::Valid(checkpoint) = CrashRecoveryCheckpoint::read(root)? else {
        return Ok(false);
    };
    if checkpoint.dispatch_synced_phy_offset <= first_range.start {
        return Ok(false);
    }

    // A file also looks blank if only its first block is damaged. The log's last record would then
    // still exist. So the content is lost only if that record is zeroed too, or lies in none of the
    // files.
    let last_record_position = checkpoint.last_record_phy_offset;
    match blank_files
        .iter()
        .find(|(range, _)| range.contains(&last_record_position))
    {
        Some((range, path)) => is_blank_at(path, last_record_position - range.start),
        None => Ok(true),
    }
}

/// Whether the file has only zeros at `position`. That position is one at which a record or a Raft
/// frame would begin.
fn is_blank_at(path: &Path, position: u64) -> Result<bool, StoreError> {
    let mut head = [0; FRAME_HEADER];
    match File::open(path).and_then(|file| read_full_at(&file, &mut head, position)) {
        Ok(_) => Ok(head.iter().all(|byte| *byte == 0)),
        // An unreadable block must not keep the store from being opened for its repair.
        Err(error) if is_device_error(&error) => Ok(false),
        Err(error) => Err(StoreError::io("read", path, error)),
    }
}

/// Whether any directory `TOPIC/QUEUE_ID` has a file of a consume queue.
fn has_queue_files(queues_dir: &Path) -> io::Result<bool> {
    if !queues_dir.is_dir() {
        return Ok(false);
    }
    for topic in fs::read_dir(queues_dir)? {
        let topic_dir = topic?.path();
        if !topic_dir.is_dir() {
            continue;
        }
        for queue in fs::read_dir(topic_dir)? {
            let queue_dir = queue?.path();
            if queue_dir.is_dir() && !numbered_files(&RealDisk, &queue_dir)?.is_empty() {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

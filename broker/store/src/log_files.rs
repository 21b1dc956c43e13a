//! Access to the log for backups: reads the log of a store that a broker may be using, and
//! truncates the log of a restored store.
//!
//! The log of a dledger group is backed up only up to the position that this member knows to be
//! committed, so no later leader can replace the backed-up part. This position is read from the
//! file `offsets`, which records how far the log has been dispatched to the consume queues. Only
//! committed entries are dispatched.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::commit_log::frame::{
    COMPACTED_FILE, FRAME_HEADER, RaftEntryId, RaftFrameHeader, begins_frame, write_compacted_mark,
};
use crate::commit_log::record;
use crate::commit_log::record::STORE_TIMESTAMP_HEAD;
use crate::commit_log::segment::{CommitLogSegments, common_size, file_name, numbered_files};
use crate::commit_log::verify::{CorruptedRecords, LogVerifier, ReadAt, verify_log};
use crate::error::StoreError;
use crate::fs::disk::{RealDisk, read_full_at, write_all_at};
use crate::fs::slot_file::DoubleBufferedFile;
use crate::recovery::checkpoint::{CheckpointReadResult, CrashRecoveryCheckpoint};
use crate::recovery::flush_mark::SavedCommitLogFlushState;

const READ_ATTEMPTS: usize = 20;
const READ_RETRY_DELAY: Duration = Duration::from_millis(10);

/// Name prefix of the directories that contain the log of a dledger group's member.
const MEMBER_DIR_PREFIX: &str = "dledger-";
/// The name of a marker file in the directory of a dledger log. The file means that the log was
/// restored, and that no member has started with this log yet.
pub const RESTORED: &str = "restored";
/// The term of all entries of a restored log. Terms of the new group are higher.
const RESTORED_TERM: u64 = 1;

/// The log of a store that a broker may be using. Opens files only for reading and changes nothing.
#[derive(Clone, Debug)]
pub struct ReadOnlyCommitLog {
    root: PathBuf,
    dir: PathBuf,
    is_dledger: bool,
}

/// The part of a log that can be copied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DurableCommitLogRange {
    /// Size of each file, or 0 if there is none yet.
    pub segment_size: u64,
    /// The log positions that can be copied. The range begins at the first file after the last gap
    /// in the log. It ends where the log is synced to disk and, in a dledger group, committed.
    /// Nothing in this range can later be replaced by other messages.
    pub range: Range<u64>,
}

/// Log positions that the broker has saved in its store.
struct SavedLogEnds {
    synced: u64,
    /// The position up to which the log is committed. Only meaningful in a dledger group.
    committed: u64,
}

impl ReadOnlyCommitLog {
    /// Finds the log of the store in `root`.
    ///
    /// `commit_log` is the log's directory, if `storePathCommitLog` or `storePathDLedgerCommitLog`
    /// sets one. Otherwise the log is in the subdirectory `dledger-<member>`, of which there must
    /// be at most one. Without such a subdirectory, the log is in `commitlog`.
    ///
    /// # Errors
    ///
    /// If `root` cannot be listed or does not hold exactly one log of a supported kind.
    pub fn open(root: &Path, commit_log: Option<&Path>) -> Result<Self, StoreError> {
        let mut member_dirs = Vec::new();
        for entry in fs::read_dir(root).map_err(|e| StoreError::io("list", root, e))? {
            let path = entry.map_err(|e| StoreError::io("list", root, e))?.path();
            let name = path.file_name().and_then(|name| name.to_str());
            if name.is_some_and(|name| name.starts_with(MEMBER_DIR_PREFIX)) {
                member_dirs.push(path);
            }
        }

        let dir = match (commit_log, &member_dirs[..]) {
            (Some(dir), _) => dir.to_owned(),
            (None, []) => root.join("commitlog"),
            (None, [member]) => member.clone(),
            (None, [first, second, ..]) => {
                return Err(StoreError::Invalid(format!(
                    "{} and {} are the logs of two members of a dledger group: specify the directory of the log to back up",
                    first.display(),
                    second.display()
                )));
            }
        };

        if !dir.is_dir() {
            return Err(StoreError::Invalid(format!(
                "{} does not exist, so {} is not the directory of a broker's store (storePathRootDir)",
                dir.display(),
                root.display()
            )));
        }

        // Only the Java broker keeps the log of a dledger member in a subdirectory `data`.
        if dir.join("data").is_dir() {
            return Err(StoreError::Unsupported(format!(
                "{} is the log of a DLedger group of the Java broker, which cannot be backed up",
                dir.display()
            )));
        }

        // A dledger log is recognized by the name of its directory or, at a custom path, by its
        // file `compacted`.
        let has_compacted_file = DoubleBufferedFile::exists(&dir.join(COMPACTED_FILE));
        Ok(Self {
            root: root.to_owned(),
            is_dledger: member_dirs.contains(&dir) || has_compacted_file,
            dir,
        })
    }

    /// Whether this is the log of a member of a dledger group.
    pub fn is_dledger(&self) -> bool {
        self.is_dledger
    }

    /// The directory with the files of the log.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the part of the log that can be backed up. That part starts with the first file
    /// after the last gap between files. It extends as far as the log is known to be on disk. In a
    /// dledger group, the part must also be known to be committed. The range is empty if the log
    /// has no files.
    ///
    /// # Errors
    ///
    /// If the files of the log cannot be listed or read.
    pub fn extent(&self) -> Result<DurableCommitLogRange, StoreError> {
        let (segment_size, bases) = self.segments()?;
        let Some(&last_base) = bases.last() else {
            return Ok(DurableCommitLogRange::default());
        };

        // Walk back from the last file until a file is missing.
        let mut start = last_base;
        for &base in bases.iter().rev().skip(1) {
            let is_followed_by_gap = base + segment_size != start;
            if is_followed_by_gap {
                break;
            }
            start = base;
        }

        let end = self.durable_end()?.clamp(start, last_base + segment_size);
        Ok(DurableCommitLogRange {
            segment_size,
            range: start..end,
        })
    }

    /// Returns the segment size, and the *base* of each file in ascending order. The base is the log
    /// position at which a file starts. The size is 0 if there are no files.
    fn segments(&self) -> Result<(u64, Vec<u64>), StoreError> {
        let mut bases_and_lengths = Vec::new();
        for base in numbered_files(&RealDisk, &self.dir)
            .map_err(|e| StoreError::io("list", &self.dir, e))?
        {
            let path = self.dir.join(file_name(base));
            match fs::metadata(&path) {
                Ok(metadata) => bases_and_lengths.push((base, metadata.len())),
                // Retention has deleted the file since it was listed.
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                Err(e) => return Err(StoreError::io("look at", path, e)),
            }
        }

        // The segment size is the most frequent length of the files.
        let Some(segment_size) = common_size(&bases_and_lengths) else {
            return Ok((0, Vec::new()));
        };

        // Ignore a file whose base is not a multiple of the segment size, because such a file does
        // not belong to this log.
        let bases = bases_and_lengths
            .iter()
            .map(|(base, _)| *base)
            .filter(|base| base % segment_size == 0)
            .collect();
        Ok((segment_size, bases))
    }

    /// Checks every record against its checksums. Returns the checked part of the log, and the
    /// [corrupted ranges](verify_log) in it. A missing file between two others counts as corrupted.
    /// The log must not be in use by a broker.
    ///
    /// The check ends where the log is known to be on disk. Apache's broker does not save that
    /// position, and a restored store does not have it yet. The check then ends at the last
    /// complete record.
    ///
    /// # Errors
    ///
    /// If the files of the log cannot be listed or read.
    pub fn verify(&self) -> Result<(Range<u64>, Vec<CorruptedRecords>), StoreError> {
        let (segment_size, bases) = self.segments()?;
        let Some(&start) = bases.first() else {
            return Ok(Default::default());
        };
        let read_at: ReadAt<'_> = &|position, buffer| {
            let file_offset = position % segment_size;
            match File::open(self.dir.join(file_name(position - file_offset))) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
                file => read_full_at(&file?, buffer, file_offset),
            }
        };
        let read_error = |e| StoreError::io("read", &self.dir, e);

        let end = match self.read_saved_ends()? {
            Some(ends) => ends.synced,
            None => search_log_end(read_at, segment_size, &bases).map_err(read_error)?,
        };
        let range = start..end.max(start);
        let (corrupted, _) =
            verify_log(read_at, segment_size, range.clone()).map_err(read_error)?;
        Ok((range, corrupted))
    }

    /// Returns the position up to which the log is final: certainly on disk and, in a dledger
    /// group, committed.
    ///
    /// Fails if the store's files give no usable position, even after retries.
    fn durable_end(&self) -> Result<u64, StoreError> {
        // Retry, because a running broker may be in the middle of writing the files that give the
        // position.
        for _ in 0..READ_ATTEMPTS {
            match self.read_saved_ends()? {
                Some(ends) if self.is_dledger => return Ok(ends.synced.min(ends.committed)),
                Some(ends) => return Ok(ends.synced),
                None => {}
            }
            runtime::thread::sleep(READ_RETRY_DELAY);
        }

        Err(StoreError::Unsupported(format!(
            "{} was last used by another broker, and does not say up to which position its log is on disk: start this broker \
             on it first",
            self.root.display()
        )))
    }

    /// Reads how far the log is synced and committed. Returns `None` if the files give no usable
    /// position.
    ///
    /// The saved flush state says how much of the log is on disk. If the flush state is missing,
    /// the checkpoint (the file `offsets`) is used instead, which gives a lower bound for that
    /// position.
    fn read_saved_ends(&self) -> Result<Option<SavedLogEnds>, StoreError> {
        let flushed_offset =
            SavedCommitLogFlushState::read(&self.root)?.map(|state| state.flushed_offset);

        // Only committed entries are dispatched to the queues. Without a checkpoint, no entry is
        // known to be committed.
        let (synced, committed) = match (CrashRecoveryCheckpoint::read(&self.root)?, flushed_offset)
        {
            (CheckpointReadResult::Valid(checkpoint), _) => (
                flushed_offset.unwrap_or(checkpoint.dispatch_synced_phy_offset),
                checkpoint.dispatched_phy_offset,
            ),
            (CheckpointReadResult::Unavailable, Some(flushed_offset)) => (flushed_offset, 0),
            (CheckpointReadResult::Unavailable, None) | (CheckpointReadResult::Outdated, _) => {
                return Ok(None);
            }
        };

        Ok(Some(SavedLogEnds { synced, committed }))
    }

    /// Whether a broker in another process, ours or Apache's, has locked the store. Do not call
    /// this in a broker's own process. This function opens and closes the lock file, and closing it
    /// releases the lock that the calling process holds (fcntl(2)).
    ///
    /// # Errors
    ///
    /// If the file `lock` exists and cannot be read.
    pub fn is_locked(&self) -> Result<bool, StoreError> {
        let path = self.root.join("lock");
        let file = match File::open(&path) {
            Ok(file) => file,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(e) => return Err(StoreError::io("open", path, e)),
        };

        match rustix::fs::fcntl_lock(&file, rustix::fs::FlockOperation::NonBlockingLockShared) {
            Ok(()) => Ok(false),
            Err(rustix::io::Errno::WOULDBLOCK | rustix::io::Errno::ACCESS) => Ok(true),
            Err(e) => Err(StoreError::io("lock", path, e.into())),
        }
    }

    /// Returns the physical offset at which the log's last run of consecutive files begins. No file
    /// of that run is missing or empty. Returns 0 if the log has no record. Reads only the header
    /// of each file's first record.
    ///
    /// # Errors
    ///
    /// If the files of the log cannot be listed or read.
    pub fn min_phy_offset(&self) -> Result<u64, StoreError> {
        let bases = numbered_files(&RealDisk, &self.dir)
            .map_err(|e| StoreError::io("list", &self.dir, e))?;

        // `start..end` is the latest run of consecutive files that have records.
        let mut start = 0;
        let mut end = 0;
        for base in bases {
            let path = self.dir.join(file_name(base));
            let length =
                length_if_used(&path, base).map_err(|e| StoreError::io("read", &path, e))?;
            if let Some(length) = length {
                if base != end {
                    start = base;
                }
                end = base.saturating_add(length);
            }
        }

        Ok(start)
    }

    /// Returns the physical offset and the bytes of the log's last record, which may be incomplete.
    /// The log must not be in use by a broker, and must not be a dledger log. A log that Apache's
    /// broker has written is supported.
    ///
    /// # Errors
    ///
    /// If the files of the log cannot be listed or read.
    pub fn last_record(&self) -> Result<Option<(u64, Vec<u8>)>, StoreError> {
        let bases = numbered_files(&RealDisk, &self.dir)
            .map_err(|e| StoreError::io("list", &self.dir, e))?;
        // The last files may have been created in advance and be empty, so go back until a file has
        // a record.
        for base in bases.into_iter().rev() {
            let path = self.dir.join(file_name(base));
            let last_record =
                last_record_of_file(&path, base).map_err(|e| StoreError::io("read", &path, e))?;
            if last_record.is_some() {
                return Ok(last_record);
            }
        }
        Ok(None)
    }

    /// Reads a range of the log. The range must lie within one file. Returns `None` if retention
    /// has deleted that file.
    ///
    /// # Errors
    ///
    /// If the file cannot be read or ends before the range does.
    pub fn read(
        &self,
        segment_size: u64,
        range: Range<u64>,
    ) -> Result<Option<Vec<u8>>, StoreError> {
        if range.is_empty() {
            return Ok(Some(Vec::new()));
        }

        let file_start = range.start - range.start % segment_size;
        debug_assert!(range.end <= file_start + segment_size);
        let path = self.dir.join(file_name(file_start));
        let file = match File::open(&path) {
            Ok(file) => file,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(StoreError::io("open", path, e)),
        };

        let mut bytes = vec![0; (range.end - range.start) as usize];
        let read_len = read_full_at(&file, &mut bytes, range.start - file_start)
            .map_err(|e| StoreError::io("read", &path, e))?;
        if read_len != bytes.len() {
            return Err(StoreError::io(
                "read",
                path,
                io::ErrorKind::UnexpectedEof.into(),
            ));
        }
        Ok(Some(bytes))
    }
}

/// Finds the end of the last complete record in the files that begin at `bases`. Returns 0 if there
/// is none.
fn search_log_end(read_at: ReadAt<'_>, segment_size: u64, bases: &[u64]) -> io::Result<u64> {
    // The last files may have been created in advance, and be empty.
    for &base in bases.iter().rev() {
        let end = LogVerifier::new(read_at, segment_size, base + segment_size).search_end(base)?;
        if end > base {
            return Ok(end);
        }
    }
    Ok(0)
}

/// The bytes of a record up to and including its physical offset.
type RecordHead = [u8; record::PHY_OFFSET_AT + 8];

/// Returns the size of the record that starts with `head`, or `None` if `head` is not the start of
/// a record that belongs at `position` in the log.
fn record_size(head: &RecordHead, position: u64) -> Option<usize> {
    let record::PeekResult::Record { size } = record::peek(head) else {
        return None;
    };
    let phy_offset = record::i64_at(head, record::PHY_OFFSET_AT)?;
    (phy_offset.cast_unsigned() == position).then_some(size)
}

/// The length of the file, or `None` if it does not begin with a record.
fn length_if_used(path: &Path, base: u64) -> io::Result<Option<u64>> {
    let file = File::open(path)?;
    let mut head: RecordHead = [0; _];
    read_full_at(&file, &mut head, 0)?;
    let length = file.metadata()?.len();
    Ok(record_size(&head, base).map(|_| length))
}

/// The physical offset and the bytes of the last record in the file that starts at `base`.
fn last_record_of_file(path: &Path, base: u64) -> io::Result<Option<(u64, Vec<u8>)>> {
    let file = File::open(path)?;
    let length = file.metadata()?.len();
    let mut reader = io::BufReader::new(&file);

    let mut head: RecordHead = [0; _];
    let mut file_offset = 0;
    let mut last_record = None;
    while file_offset + head.len() as u64 <= length {
        io::Read::read_exact(&mut reader, &mut head)?;
        let size = record_size(&head, base.saturating_add(file_offset));
        let Some(size) = size.filter(|size| file_offset + *size as u64 <= length) else {
            break;
        };
        reader.seek_relative((size - head.len()) as i64)?;
        last_record = Some((file_offset, size));
        file_offset += size as u64;
    }

    let Some((file_offset, size)) = last_record else {
        return Ok(None);
    };
    let mut bytes = vec![0; size];
    read_full_at(&file, &mut bytes, file_offset)?;
    Ok(Some((base + file_offset, bytes)))
}

/// Cuts the log before the first message that was stored after `until_ms`, if that time is given.
/// An incomplete message at the end is removed too. Returns the new end of the log.
///
/// The data in the log's files must end at the position `end`, and no broker may be using the log.
///
/// # Errors
///
/// If the log is damaged, or cannot be read, changed or synced.
pub fn truncate_log(
    dir: &Path,
    segment_size: u64,
    end: u64,
    until_ms: Option<i64>,
) -> Result<u64, StoreError> {
    let log = CommitLogSegments::open(dir.to_owned(), segment_size, Arc::new(RealDisk))?;
    // Tell the scan below that the log reaches `end`. The scan then skips a damaged part before
    // `end`, instead of treating the damage as the end of the log.
    log.set_known_end_offset(end);

    let scan_start = start_of_last_kept_segment(&log, dir, end, until_ms)?;

    // The log is cut at the first record that is too late or incomplete.
    let mut first_removed_position = None;
    let scan_end = crate::commit_log::scan::scan(&log, scan_start, end, |position, record, _| {
        let is_late = until_ms.is_some_and(|until| record.store_timestamp > until);
        let is_incomplete = position + record.size as u64 > end;
        if is_late || is_incomplete {
            first_removed_position.get_or_insert(position);
        }
        Ok(())
    })?;

    let new_end = first_removed_position.unwrap_or(scan_end.min(end));
    log.truncate(new_end)?;
    sync_segments(&log)?;
    Ok(new_end)
}

/// Returns the start of the newest segment that begins before `end` and whose first record was
/// stored no later than `until_ms`. Returns the start of the log if there is no such segment.
/// [`truncate_log`] keeps everything before the returned position, so it only has to scan the rest.
fn start_of_last_kept_segment(
    log: &CommitLogSegments,
    dir: &Path,
    end: u64,
    until_ms: Option<i64>,
) -> Result<u64, StoreError> {
    for segment in log
        .all()
        .iter()
        .rev()
        .filter(|segment| segment.base_offset < end)
    {
        let mut head = [0; record::STORE_TIMESTAMP_HEAD];
        let read_len = log
            .read(segment.base_offset, &mut head)
            .map_err(|e| StoreError::io("read", dir, e))?;
        let is_first_record_kept = record::store_timestamp(&head[..read_len])
            .is_some_and(|time| until_ms.is_none_or(|until| time <= until));
        if is_first_record_kept {
            return Ok(segment.base_offset);
        }
    }
    Ok(log.min_offset())
}

fn sync_segments(log: &CommitLogSegments) -> Result<(), StoreError> {
    for segment in log.all() {
        log.sync(&segment)
            .map_err(|e| StoreError::sync(&segment.path, e))?;
    }
    Ok(())
}

/// Prepares the restored log of a dledger group, so that a new group can start from it. The log
/// must end at `end`, and must not be in use by a broker. Removes what was stored after `until_ms`,
/// and an incomplete entry at the end. Returns the new end of the log.
///
/// - Only messages have a timestamp; changes of topics, groups or users do not. Such a change is
///   kept if a later message is kept, or if the change ends at or before `known_end`. The caller
///   passes as `known_end` a position that the log had reached by `until_ms`. Without `until_ms`,
///   all changes are kept.
/// - All entries get the same term, which is lower than every term of the new group. So two members
///   agree about the old group's entries even if their backups end at different positions. They
///   also never mistake an old entry for an entry of the new group.
/// - Membership changes of the old group become empty entries. The new group takes its members from
///   its own configuration.
///
/// # Errors
///
/// If the log is damaged, or cannot be read, changed or synced.
pub fn init_dledger_group(
    dir: &Path,
    segment_size: u64,
    end: u64,
    until_ms: Option<i64>,
    known_end: u64,
) -> Result<u64, StoreError> {
    let log = CommitLogSegments::open(dir.to_owned(), segment_size, Arc::new(RealDisk))?;
    let last_kept_frame = rewrite_frame_headers(&log, dir, end, until_ms, known_end)?;

    let new_end = match last_kept_frame {
        Some(frame) => {
            log.truncate(frame.end())?;
            frame.end()
        }
        None => {
            log.clear(0)?;
            0
        }
    };
    sync_segments(&log)?;

    let marker_path = dir.join(RESTORED);
    File::create(&marker_path)
        .and_then(|file| file.sync_all())
        .and_then(|()| File::open(dir)?.sync_all())
        .map_err(|e| StoreError::io("write", marker_path, e))?;
    Ok(new_end)
}

/// Prepares a Raft log that was restored from a backup for use by a new dledger group. The log
/// stores each Raft entry as a *frame*. This function rewrites the header of each complete frame
/// before the position `end`. The [restored header](restored_header) has the term `RESTORED_TERM`.
///
/// Returns the original header of the last entry to keep, or `None` if no entry is kept. The caller
/// truncates the log after that entry.
///
/// `until_ms`, if set, is the point in time to restore. `position_at_until` is a position that
/// the log had reached by that time. The rewrite stops at the first entry whose message was stored
/// after `until_ms`.
fn rewrite_frame_headers(
    log: &CommitLogSegments,
    dir: &Path,
    end: u64,
    until_ms: Option<i64>,
    position_at_until: u64,
) -> Result<Option<RaftFrameHeader>, StoreError> {
    let mut head = [0; FRAME_HEADER + STORE_TIMESTAMP_HEAD];
    let mut position = log.min_offset();
    let mut previous_frame: Option<RaftFrameHeader> = None;
    let mut last_kept_frame = None;

    while position < end
        && let Some(segment) = log.at(position)
    {
        let read_len = log
            .read(position, &mut head)
            .map_err(|e| StoreError::io("read", &segment.path, e))?;

        let frame = match classify_head(&head[..read_len], position, end, previous_frame) {
            FrameHead::Next(frame) => frame,
            FrameHead::Incomplete => break,
            // Every file must start with the next entry.
            FrameHead::Other if position == segment.base_offset => {
                return Err(StoreError::Damaged(format!(
                    "{}: an entry of the log is missing at {position}",
                    segment.path.display()
                )));
            }
            // Elsewhere in a file, anything but the next entry is taken for padding.
            FrameHead::Other => {
                position = segment.end();
                continue;
            }
        };

        // Stop at the first entry whose message was stored after the time to restore.
        let has_messages = frame.kind == RaftFrameHeader::RECORDS;
        let store_timestamp = record::store_timestamp(&head[FRAME_HEADER..read_len]);
        let is_late =
            until_ms.is_some_and(|until| store_timestamp.is_some_and(|time| time > until));
        if has_messages && is_late {
            break;
        }

        // Rewrite the header, unless it already has the restored form.
        let header = restored_header(frame).header();
        if header != head[..FRAME_HEADER] {
            let file_offset = position - segment.base_offset;
            write_all_at(&RealDisk, &segment.file, &header, file_offset)
                .map_err(|e| StoreError::io("write", &segment.path, e))?;
        }

        // If the log does not begin with the entry of index 1, mark the earlier entries as
        // compacted.
        if previous_frame.is_none() && frame.index > 1 {
            let compacted_entry = RaftEntryId {
                index: frame.index - 1,
                term: RESTORED_TERM,
            };
            write_compacted_mark(dir, compacted_entry, position)?;
        }

        previous_frame = Some(frame);

        // An entry with messages has passed the check of its timestamp above, so keep it. An entry
        // without messages has no timestamp. It is known to be early enough only if it ends at or
        // before `position_at_until`. Otherwise it is kept only if a later entry is kept.
        let is_early_enough = until_ms.is_none() || frame.end() <= position_at_until;
        if has_messages || is_early_enough {
            last_kept_frame = Some(frame);
        }

        position = frame.end();
    }
    Ok(last_kept_frame)
}

/// The kind of data that a restored log has at a position where a frame is expected.
enum FrameHead {
    /// A complete frame whose index follows that of the previous frame.
    Next(RaftFrameHeader),
    /// A frame or a header that is cut off by the end of the log.
    Incomplete,
    /// No frame, or a frame that is out of sequence.
    Other,
}

/// Classifies `head`, the bytes at `position` of a log that ends at `log_end`.
fn classify_head(
    head: &[u8],
    position: u64,
    log_end: u64,
    previous_frame: Option<RaftFrameHeader>,
) -> FrameHead {
    // Ignore the header's CRC, because the header may be torn. A restore rewrites headers, so a
    // backup of a restored log may hold one part of the old header and one part of the new header.
    // Real damage is still detected, because the backup's objects have their own checksums.
    let frame =
        RaftFrameHeader::parse_without_crc(head).filter(|frame| frame.phy_offset == position);
    let follows_previous =
        |index| previous_frame.is_none_or(|previous| previous.index + 1 == index);

    match frame {
        Some(frame) if frame.end() > log_end => FrameHead::Incomplete,
        Some(frame) if follows_previous(frame.index) => FrameHead::Next(frame),
        None if log_end - position < FRAME_HEADER as u64 => FrameHead::Incomplete,
        Some(_) | None => FrameHead::Other,
    }
}

/// Returns the header that an entry has after [`init_dledger_group`] has rewritten it.
fn restored_header(frame: RaftFrameHeader) -> RaftFrameHeader {
    RaftFrameHeader {
        term: RESTORED_TERM,
        kind: match frame.kind {
            RaftFrameHeader::CHANGE => RaftFrameHeader::EMPTY,
            kind => kind,
        },
        ..frame
    }
}

/// Normalizes an arbitrary byte range of a dledger group's log. The result is the same whether the
/// range was read before or after [`init_dledger_group`] rewrote the log.
///
/// Use the result only for comparisons. Anything that looks like a complete frame header is
/// replaced by its restored form, even if it is really part of a message body. The range may begin
/// or end in the middle of a header, so the bytes that may belong to such a partial header are
/// zeroed.
pub fn normalize_dledger_log(bytes: &mut [u8]) {
    let mut leading_unknown_len = bytes.len().min(FRAME_HEADER - 1);
    let mut position = 0;
    while position < bytes.len() {
        let rest = &mut bytes[position..];
        if let Some(frame) = RaftFrameHeader::parse(rest) {
            rest[..FRAME_HEADER].copy_from_slice(&restored_header(frame).header());
            leading_unknown_len = leading_unknown_len.min(position);
            position += FRAME_HEADER;
        } else {
            // Zero a header that is cut off by the end of the range.
            if rest.len() < FRAME_HEADER && begins_frame(rest) {
                rest.fill(0);
            }
            position += 1;
        }
    }

    // The range may begin with the tail of a header, which cannot be recognized. So zero the bytes
    // before the first complete header, but no more than `FRAME_HEADER - 1` of them.
    bytes[..leading_unknown_len].fill(0);
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicI64, Ordering};

    use super::*;
    use crate::{
        Clock, FlushDiskType, MessageStore, PutMessage, RaftLogOpenState, StoreConfig, TagsCode,
    };

    /// Builds a Raft log with several terms and a membership change. The bodies of the entries
    /// consist of the byte `filler`.
    fn raft_log(filler: u8, change: fn(RaftFrameHeader) -> RaftFrameHeader) -> Vec<u8> {
        let entries = [
            (1, RaftFrameHeader::EMPTY, 0),
            (2, RaftFrameHeader::RECORDS, 70),
            (2, RaftFrameHeader::CHANGE, 9),
            (7, RaftFrameHeader::EMPTY, 0),
            (7, RaftFrameHeader::RECORDS, 20),
        ];
        let mut log = Vec::new();

        for (index, (term, kind, len)) in (1..).zip(entries) {
            let body = vec![filler; len];
            let frame = RaftFrameHeader {
                index,
                term,
                phy_offset: log.len() as u64,
                frame_len: (FRAME_HEADER + len) as u32,
                kind,
                crc: crc32fast::hash(&body),
            };
            log.extend(change(frame).header().into_iter().chain(body));
        }

        log
    }

    #[test]
    fn a_log_with_parts_from_before_and_after_a_restore_is_restored_completely() {
        let old = raft_log(1, |frame| frame);
        let new = raft_log(1, restored_header);
        let dir = tempfile::tempdir().unwrap();
        let end = old.len() as u64;
        let file = dir.path().join(file_name(0));
        for cut in 0..old.len() {
            for (first, second) in [(&old, &new), (&new, &old)] {
                let mut mixed = [&first[..cut], &second[cut..]].concat();
                mixed.resize(4096, 0);
                fs::write(&file, mixed).unwrap();
                let restored_end = init_dledger_group(dir.path(), 4096, end, None, 0).unwrap();
                assert_eq!(restored_end, end, "cut at {cut}");
                assert!(fs::read(&file).unwrap().starts_with(&new), "cut at {cut}");
            }
        }
    }

    #[test]
    fn every_range_of_a_restored_log_compares_equal_and_other_messages_do_not() {
        let normalized = |bytes: &[u8]| {
            let mut bytes = bytes.to_vec();
            normalize_dledger_log(&mut bytes);
            bytes
        };
        let old = raft_log(1, |frame| frame);
        let new = raft_log(1, restored_header);
        let other = raft_log(2, restored_header);
        for start in 0..old.len() {
            for end in start..=old.len() {
                let [old, new] = [&old, &new].map(|log| normalized(&log[start..end]));
                assert_eq!(old, new, "{start}..{end}");
            }
            if old.len() - start >= FRAME_HEADER {
                assert_ne!(normalized(&old[start..]), normalized(&other[start..]));
            }
        }
    }

    struct SteppingClock(AtomicI64);

    impl Clock for SteppingClock {
        fn now_ms(&self) -> i64 {
            self.0.load(Ordering::Relaxed)
        }
    }

    #[test]
    fn backup_of_a_running_store_is_truncated_at_a_point_in_time() {
        copy_and_cut("commitlog");
    }

    #[test]
    fn restored_dledger_log_is_truncated_at_a_point_in_time_and_has_the_first_term() {
        copy_and_cut("dledger-n0");
    }

    fn copy_and_cut(directory: &str) {
        let of_group = directory != "commitlog";
        let dir = tempfile::tempdir().unwrap();
        let mut config = StoreConfig::new(dir.path().join("store"));
        config.segment_size = 4096;
        config.commit_log_path = Some(config.root.join(directory));
        config.raft_log = of_group.then(RaftLogOpenState::default);
        config.flush = FlushDiskType::SyncFlush;
        config.disk_space_warning_level_ratio = 100;
        let clock = Arc::new(SteppingClock(AtomicI64::new(0)));
        let store = MessageStore::open(config.clone(), clock.clone()).unwrap();

        if of_group {
            store.open_gate(7).unwrap();
        }
        let files = ReadOnlyCommitLog::open(&config.root, None).unwrap();
        let host = "10.0.0.1:10911".parse().unwrap();
        let mut ends = vec![0];

        for time in 1..=60 {
            clock.0.store(time * 1_000, Ordering::Relaxed);
            let queue = store.queue("T", 0).unwrap();
            let message = PutMessage {
                queue: &queue,
                flag: 0,
                sys_flag: 0,
                born_timestamp: 0,
                born_host: host,
                store_host: host,
                reconsume_times: 0,
                body: &[7; 200],
                properties: b"",
                tags_code: TagsCode::Hash(0),
                unique_key: "",
                keys: "",
            };
            store.append(&[message]).unwrap();
            store.drive_blocking();
            store.advance_confirm(store.written_offset());

            assert!(store.wait_flushed(store.written_offset(), Duration::from_secs(60)));
            ends.push(store.written_offset());
        }

        store.shutdown();
        let extent = files.extent().unwrap();
        assert_eq!((extent.segment_size, &extent.range), (4096, &(0..ends[60])));
        if !of_group {
            // Apache's broker creates the next file in advance.
            let next = files.dir().join(file_name(ends[60].next_multiple_of(4096)));
            fs::write(&next, [0; 4096]).unwrap();
            let (start, record) = files.last_record().unwrap().unwrap();
            assert_eq!(start + record.len() as u64, ends[60]);
            assert!(record::is_valid(&record, start));
            assert_eq!(files.min_phy_offset().unwrap(), 0);
            fs::remove_file(next).unwrap();
            for base in [0, 4096] {
                let path = files.dir().join(file_name(base));
                let bytes = fs::read(&path).unwrap();
                for damaged in [&[0; 4096][..], &[]] {
                    fs::write(&path, damaged).unwrap();
                    assert_eq!(files.min_phy_offset().unwrap(), base + 4096);
                }
                fs::remove_file(&path).unwrap();
                assert_eq!(files.min_phy_offset().unwrap(), base + 4096);
                fs::write(&path, bytes).unwrap();
            }
        }

        let copy = dir.path().join("copy").join(directory);
        for until in [45, 44, 20, 0] {
            fs::create_dir_all(&copy).unwrap();
            for base in (0..ends[60]).step_by(4096) {
                let bytes = files.read(4096, base..base + 4096).unwrap().unwrap();
                fs::write(copy.join(file_name(base)), bytes).unwrap();
            }
            let until_ms = Some(until * 1_000 + 999);
            let end = if of_group {
                init_dledger_group(&copy, 4096, ends[60], until_ms, 0)
            } else {
                truncate_log(&copy, 4096, ends[60], until_ms)
            };
            let end = end.unwrap();

            // The log may be cut a little after the last kept message, because padding may precede
            // the next message.
            assert!(end >= ends[until as usize] && end < ends[until as usize] + 300);
            let mut config = config.clone();
            config.root = dir.path().join("copy");
            config.commit_log_path = Some(copy.clone());
            if let Some(frames) = &mut config.raft_log {
                frames.committed_phy_offset = u64::MAX;
            }
            let restored = MessageStore::open(config, clock.clone()).unwrap();
            assert_eq!(restored.max_offset("T", 0), until);

            let last = restored.last_entry();
            let expected = if of_group { until as u64 } else { 0 };
            assert_eq!((last.index, last.term), (expected, expected.min(1)));
            restored.shutdown();
            drop(restored);
            fs::remove_dir_all(dir.path().join("copy")).unwrap();
        }

        assert_eq!(files.read(4096, 1 << 20..(1 << 20) + 1).unwrap(), None);
        store.shutdown();
    }
}

//! Recovery at start: finds the end of the log, and makes queues and index match it.
//!
//! The log is the source of truth; everything else can be rebuilt from it. Recovery scans the log
//! from the *saved offsets* (the file `offsets`, see [`CrashRecoveryCheckpoint`]), if they match
//! upstream's checkpoint file. After a reboot of the machine, only the offsets that describe synced
//! data are used. Without valid offsets, upstream's rules determine where the scan starts
//! (`CommitLog.recoverNormally` and `recoverAbnormally`). If the offsets describe [another
//! log](identity), everything is rebuilt.
//!
//! The log normally ends at the first position without a valid record. If the log is known to be
//! longer, the invalid bytes are treated as damage, and are listed for repair. Everything after
//! the end of the log is [saved](quarantine), and then overwritten with zeros.

pub(crate) mod checkpoint;
pub(crate) mod flush_mark;
pub(crate) mod format_check;
pub(crate) mod identity;
pub(crate) mod lost_tail;

mod light_queues;
mod start;

use std::io;
use std::ops::Range;
use std::sync::Arc;

use self::start::{QueueRecoveryStart, StoreRecoveryInputs};
use crate::commit_log::frame::{FRAME_HEADER, RaftFrameHeader, frame_at};
use crate::commit_log::record::{HeaderCheck, StoredRecord};
use crate::commit_log::scan::{is_valid_scan_start, scan, with_verifier};
use crate::commit_log::segment::CommitLogSegments;
use crate::commit_log::verify::MAX_ITEM_BYTES;
use crate::commit_log::{frame, lmq, quarantine, record};
use crate::config::StoreConfig;
use crate::consume_queue::queue_table::CheckpointedRanges;
use crate::consume_queue::{ConsumeQueueStore, CqUnit, queue_table};
use crate::error::StoreError;
use crate::index::{IndexService, PendingIndexEntry};
use crate::put::DispatchedMessage;
use crate::recovery::checkpoint::{CrashRecoveryCheckpoint, StoreCheckpoint, is_same_boot};
use crate::recovery::flush_mark::SavedCommitLogFlushState;

/// Maximum number of units, or of index entries, that a long rebuild keeps in memory before it
/// writes them.
const REBUILD_BATCH: usize = 1 << 20;
/// The most entries that a replay reserves at the start of a queue for records that it has skipped.
const MAX_LEADING_FILLERS: u64 = 1_024;

/// File name of the table of queues.
pub(crate) const QUEUE_TABLE: &str = "queues";

/// The state of the store, as determined by [`recover`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct StoreRecoveryResult {
    pub(crate) end_phy_offset: u64,
    /// The consume queues and the index are complete below this position. In a plain log, the
    /// position equals `end_phy_offset`. In a Raft log, it is the end of the entries that are known
    /// to be committed.
    pub(crate) confirm_offset: u64,
    /// Start of the last record below `end_phy_offset`, if the scan found one.
    pub(crate) last_record_phy_offset: Option<u64>,
    pub(crate) last_store_timestamp: Option<i64>,
    pub(crate) scanned_record_count: u64,
    /// Queues and index are on disk below this position.
    pub(crate) dispatch_synced_phy_offset: u64,
    /// See [`CrashRecoveryCheckpoint::queue_table_end_phy_offset`].
    pub(crate) queue_table_end_phy_offset: u64,
    /// True if the saved offsets were valid and no data before these offsets was lost.
    pub(crate) was_recovery_checkpoint_valid: bool,
    /// Whether the checkpoint's timestamp for the consume queues is stale, because recovery has
    /// rebuilt the queues completely or in part.
    pub(crate) is_queue_timestamp_stale: bool,
    /// Whether the store now has a different log than before, or has lost records that were already
    /// on disk.
    pub(crate) was_log_replaced: bool,
    /// Whether the log ends before its durable end, because its last records were corrupted or are
    /// missing.
    pub(crate) has_lost_synced_records: bool,
}

/// How the previous process stopped, as far as recovery needs to know.
#[derive(Clone, Copy)]
pub(crate) struct PreviousStop {
    was_clean: bool,
    /// A position up to which the log was certainly synced, and has not been truncated since.
    pub(crate) flushed_offset: u64,
    /// A position up to which this broker had synced the log. See [`flush_mark`].
    durable_end: u64,
    /// Whether an earlier recovery has reported a loss that nobody has acknowledged.
    has_lost_records: bool,
}

impl PreviousStop {
    /// `flush_state` is the content of the file `flushed`. `has_saved_offsets` says whether the file
    /// `offsets` is valid, which shows that Apache's broker has not used the store since.
    pub(crate) fn new(
        was_clean: bool,
        flush_state: Option<SavedCommitLogFlushState>,
        has_saved_offsets: bool,
    ) -> Self {
        let durable_end = flush_state.map_or(0, |state| state.flushed_offset);

        // A failed write can also spoil the synced bytes of its page. And Apache's broker does not
        // lower the durable end when it truncates the log.
        let is_certain = flush_state.is_some_and(|state| {
            !state.io_failed && (state.is_from_this_boot || has_saved_offsets)
        });
        Self {
            was_clean,
            flushed_offset: if is_certain { durable_end } else { 0 },
            durable_end,
            has_lost_records: flush_state.is_some_and(|state| state.has_lost_records),
        }
    }

    /// Whether records that were synced lie after `scan_end`, the end of the valid part of the log.
    fn has_synced_records_after(
        self,
        log: &CommitLogSegments,
        scan_end: u64,
    ) -> Result<bool, StoreError> {
        if self.durable_end <= scan_end {
            return Ok(false);
        }

        // A slave also syncs the first part of a record whose rest it has not received yet.
        let is_incomplete_record = with_verifier(log, self.durable_end, |verifier| {
            verifier.is_cut_off(scan_end)
        })
        .map_err(|e| StoreError::io("read", log.dir(), e))?;
        Ok(!is_incomplete_record)
    }
}

/// Returns a log position that the log has certainly reached, even if parts before that position
/// are damaged.
///
/// After a clean stop, everything that was written is on disk, so the saved offsets and the log
/// files show how far the log reached. After any other stop, only synced data counts. There are
/// four lower bounds for the end of the synced data, and the highest one is returned.
fn known_min_end(
    log: &CommitLogSegments,
    config: &StoreConfig,
    checkpoint: &StoreCheckpoint,
    saved_offsets: Option<&CrashRecoveryCheckpoint>,
    previous_stop: PreviousStop,
) -> Result<u64, StoreError> {
    let min_end_by_files = min_end_by_files(log)?;
    if previous_stop.was_clean {
        let known_end = match saved_offsets {
            Some(offsets) => offsets
                .dispatched_phy_offset
                .max(previous_stop.flushed_offset),
            None => end_of_last_files(log, min_end_by_files)
                .map_err(|e| StoreError::io("read", log.dir(), e))?,
        };
        return Ok(known_end.max(min_end_by_files));
    }

    // Flow control limits how much data can be unsynced. The log reached `min_end_by_files`, so it
    // was synced at least up to that position minus the limit.
    let unsynced_limit = config.max_unflushed_bytes + config.tail_cache_bytes as u64;
    let synced_by_limit = min_end_by_files.saturating_sub(unsynced_limit);

    // Three more positions are known to be synced: one each from the saved offsets, the checkpoint
    // and `previous_stop`. Return the highest of all four.
    let synced_by_offsets = saved_offsets.map_or(0, |offsets| offsets.dispatch_synced_phy_offset);
    let synced_by_checkpoint = scan_start_by_timestamp(log, checkpoint)?;

    Ok(previous_stop
        .flushed_offset
        .max(synced_by_offsets)
        .max(synced_by_checkpoint)
        .max(synced_by_limit))
}

/// Returns the position up to which a Raft log has no torn write.
fn known_frames_end(
    saved_offsets: Option<&CrashRecoveryCheckpoint>,
    previous_stop: PreviousStop,
) -> u64 {
    // A restore also syncs the whole log, and counts as a clean stop.
    if previous_stop.was_clean {
        return u64::MAX;
    }

    let synced_by_offsets = saved_offsets.map_or(0, |offsets| offsets.dispatch_synced_phy_offset);
    previous_stop.flushed_offset.max(synced_by_offsets)
}

/// Returns the highest [`end_of_own_records`] of the files that end at or after `position`. These can
/// be several files, because the first record of a file may be corrupted too.
fn end_of_last_files(log: &CommitLogSegments, position: u64) -> io::Result<u64> {
    for segment in log.all().iter().rev().take_while(|s| s.end() >= position) {
        let end = end_of_own_records(log, segment.base_offset)?;
        if end > segment.base_offset {
            return Ok(end);
        }
    }
    Ok(0)
}

/// Returns the end of the records that this broker has written to the file that begins at `start`.
/// Call this only if the log has no torn write, as after a clean stop or a restore.
///
/// This broker leaves only zeros after the end of its log, so a record that follows invalid bytes
/// normally still belongs to the log. But Apache's broker may have truncated the log since, and
/// that broker leaves the removed records in place. A removed record is recognized by its store
/// time, which is earlier than that of the record before it.
fn end_of_own_records(log: &CommitLogSegments, start: u64) -> io::Result<u64> {
    let file_end = start + log.segment_size();
    let mut end = start;
    let mut last_timestamp = i64::MIN;
    with_verifier(log, file_end, |verifier| {
        loop {
            let next_start = match verifier.item_end(end)? {
                Some(_) => Some(end),
                None => verifier.find_item(end..file_end.min(end + 2 * MAX_ITEM_BYTES))?,
            };
            let Some(next_start) = next_start else {
                return Ok(end);
            };

            let record = verifier
                .unverified_record(next_start)?
                .filter(|bytes| HeaderCheck::of(bytes) == HeaderCheck::Intact)
                .and_then(|bytes| StoredRecord::parse(bytes, false))
                .filter(|record| next_start == end || record.store_timestamp >= last_timestamp);
            let Some(record) = record else {
                return Ok(end);
            };
            end = next_start + record.size as u64;
            last_timestamp = record.store_timestamp;
        }
    })
}

/// Finds the last log file that begins with a record, and returns the position after the file's
/// first byte. The log extends at least that far. Returns 0 if there is no such file.
fn min_end_by_files(log: &CommitLogSegments) -> Result<u64, StoreError> {
    for segment in log.all().iter().rev().filter(|s| !s.is_missing) {
        if is_valid_scan_start(log, segment.base_offset)? {
            return Ok(segment.base_offset + 1);
        }
    }
    Ok(0)
}

/// Appends the index hashes of a record's keys to `out`.
pub(crate) fn index_hashes(
    record: &StoredRecord<'_>,
    key_prefix: i32,
    out: &mut smallvec::SmallVec<i32, 2>,
) {
    if !record::is_indexed(record.sys_flag) {
        return;
    }

    if let Some(key) = record.property("UNIQ_KEY") {
        out.push(record::index_hash(key_prefix, &key));
    }
    if let Some(keys) = record.property("KEYS") {
        out.extend(
            keys.split(' ')
                .filter(|k| !k.is_empty())
                .map(|k| record::index_hash(key_prefix, k)),
        );
    }
}

/// Extracts from a log record what is needed to add the record to its consume queue and to the key
/// index. Returns `None` for a filler, and if the record's topic or queue id is invalid.
pub(crate) fn to_dispatched_message(
    queues: &ConsumeQueueStore,
    record: &StoredRecord<'_>,
    config: &StoreConfig,
) -> Result<Option<DispatchedMessage>, StoreError> {
    let queue = match queues.get(record.topic, record.queue_id) {
        Ok(queue) => queue,
        // A filler has an empty topic, and is meant to belong to no queue.
        Err(StoreError::Invalid(_)) if record.topic.is_empty() => return Ok(None),
        Err(StoreError::Invalid(text)) => {
            tracing::warn!(
                text,
                phy_offset = record.phy_offset,
                "a record belongs to no valid queue"
            );
            return Ok(None);
        }
        Err(e) => return Err(e),
    };

    let mut key_hashes = smallvec::SmallVec::new();
    if config.message_index_enable {
        index_hashes(record, queue.index_key_prefix_hash(), &mut key_hashes);
    }

    Ok(Some(DispatchedMessage {
        queue_offset: record.queue_offset,
        phy_offset: record.phy_offset,
        size: record.size as u32,
        tags_code: record.tags_code(&config.delay_levels_ms),
        store_timestamp: record.store_timestamp,
        in_consume_queue: record::enters_queue(record.sys_flag),
        queue,
        index_key_hashes: key_hashes,
    }))
}

/// Returns one copy of `message` for each light queue that the record is added to, or that the
/// record removes. `message` is the entry for the record's ordinary consume queue.
pub(crate) fn light_queue_messages(
    queues: &ConsumeQueueStore,
    record: &StoredRecord<'_>,
    message: &DispatchedMessage,
) -> Vec<DispatchedMessage> {
    lmq::lmq_offsets(record)
        .into_iter()
        .filter(|(name, _)| queues.light_queue_index.owns(name))
        .map(|(name, queue_offset)| DispatchedMessage {
            queue: queues.light_queue_index.get(&name),
            queue_offset,
            in_consume_queue: queue_offset != lmq::REMOVED,
            index_key_hashes: smallvec::SmallVec::new(),
            ..message.clone()
        })
        .collect()
}

/// The consume queue unit that points to this record.
pub(crate) fn queue_unit(message: &DispatchedMessage) -> CqUnit {
    CqUnit {
        phy_offset: message.phy_offset as i64,
        size: message.size as i32,
        tags_code: message.tags_code,
    }
}

/// Returns the position at which the scan of the log starts after an unclean stop.
///
/// The checkpoint has a *safe timestamp*, up to which log and queues are on disk. A log file is
/// *old enough* if its first record is not newer than that timestamp. As in upstream, the scan
/// starts at the newest file that is old enough. If there is no such file, the scan starts at the
/// beginning of the log.
///
/// Unlike upstream, this function skips two kinds of files:
///
/// - A file whose first record is incomplete, because such a record can have any timestamp.
/// - A file that was written after the clock was set back, because it only appears to be old.
fn scan_start_by_timestamp(
    log: &CommitLogSegments,
    checkpoint: &StoreCheckpoint,
) -> Result<u64, StoreError> {
    let safe_timestamp = checkpoint.safe_timestamp();
    let mut candidate_starts = Vec::new();
    let mut last_candidate_timestamp = i64::MIN;

    // Collect the candidates: the files that are old enough, in the order of the log. A timestamp
    // below that of the previous candidate means that the clock was set back.
    for segment in log.all().iter().filter(|s| !s.is_missing) {
        let mut record_head = [0; record::STORE_TIMESTAMP_HEAD];
        let Some(first_record_position) = first_record(log, segment.base_offset)? else {
            continue;
        };
        let read_len = log
            .read(first_record_position, &mut record_head)
            .map_err(|e| StoreError::io("read", &segment.path, e))?;

        match record::store_timestamp(&record_head[..read_len]) {
            Some(time) if (last_candidate_timestamp..=safe_timestamp).contains(&time) => {
                candidate_starts.push(segment.base_offset);
                last_candidate_timestamp = time;
            }
            // The file's first record is complete, so its timestamp can be trusted. That timestamp
            // shows that the file is too new, or was written after the clock was set back. So
            // neither this file nor any later one is a candidate.
            Some(_) if is_valid_scan_start(log, segment.base_offset)? => break,
            // The first record is incomplete, so its timestamp means nothing.
            _ => {}
        }
    }

    // Choose the newest candidate whose first record is complete.
    for start in candidate_starts.into_iter().rev() {
        if is_valid_scan_start(log, start)? {
            return Ok(start);
        }
    }
    Ok(log.min_offset())
}

/// Whether the saved offsets match the log. The offsets include the position of the last dispatched
/// record. They match only if the log contains that whole record.
fn offsets_are_valid(
    log: &CommitLogSegments,
    offsets: &CrashRecoveryCheckpoint,
) -> Result<bool, StoreError> {
    let dispatched_end = offsets.dispatched_phy_offset;
    if dispatched_end < log.min_offset() || dispatched_end > log.last_end() {
        return Ok(false);
    }

    let last_record = offsets.last_record_phy_offset;
    let names_record = last_record != u64::MAX;
    if !names_record || last_record < log.min_offset() {
        // There is no record whose fingerprint could identify the log. Accept the offsets only if a
        // scan from `dispatched_end` cannot start in the middle of a record.
        return Ok(dispatched_end == log.min_offset()
            || (names_record && is_valid_scan_start(log, dispatched_end)?));
    }

    Ok(last_record < dispatched_end
        && identity::has_fingerprint(log, last_record, offsets.last_record_fingerprint)?
        && is_valid_scan_start(log, last_record)?)
}

/// Returns true if the log contains the part that the saved offsets report as synced. The check
/// compares only a fingerprint, not the whole part.
fn has_synced_part(
    log: &CommitLogSegments,
    offsets: &CrashRecoveryCheckpoint,
) -> Result<bool, StoreError> {
    match identity::synced_file(log, offsets.dispatch_synced_phy_offset) {
        Some(base) => identity::has_fingerprint(log, base, offsets.synced_file_fingerprint),
        None => Ok(offsets.dispatch_synced_phy_offset <= log.min_offset()),
    }
}

/// Whether the last record that the saved offsets name is in the log, but is corrupted. The offsets
/// then still describe this log, and the record is repaired when it is read.
fn is_last_record_corrupted(
    log: &CommitLogSegments,
    offsets: &CrashRecoveryCheckpoint,
) -> Result<bool, StoreError> {
    // A record that was not synced may be torn instead.
    let record = offsets.last_record_phy_offset..offsets.dispatched_phy_offset;
    let synced_end = log.known_min_end().max(log.known_frames_end());
    if record.is_empty() || record.end > synced_end || !log.has_file_for(record.start) {
        return Ok(false);
    }

    // The header of a Raft frame cannot be repaired before the store is open.
    let is_raft_log = log.known_frames_end() > 0;
    if is_raft_log && !frame::has_frame_ending_at(log, record.end)? {
        return Ok(false);
    }

    let is_same_log =
        identity::has_fingerprint(log, record.start, offsets.last_record_fingerprint)?
            || has_synced_part(log, offsets)?;

    // A log that has only zeros there may be an older copy of this log.
    let is_corrupted = with_verifier(log, record.end + MAX_ITEM_BYTES, |verifier| {
        let bytes = verifier.bytes(record.start..record.end.min(record.start + MAX_ITEM_BYTES))?;
        let has_data = bytes.iter().any(|byte| *byte != 0);
        Ok(has_data && verifier.is_corrupted_or_lost(record.start)?)
    });
    Ok(is_same_log && is_corrupted.map_err(|e| StoreError::io("read", log.dir(), e))?)
}

/// Position of the first record in the segment that starts at `base`. In a plain log, that is
/// `base` itself. In a Raft log, this skips frame headers and frames without records, and returns
/// `None` if no frame with records follows.
fn first_record(log: &CommitLogSegments, base: u64) -> Result<Option<u64>, StoreError> {
    let mut position = base;
    loop {
        match frame_at(log, position)? {
            Some(frame) if frame.kind == RaftFrameHeader::RECORDS => {
                return Ok(Some(position + FRAME_HEADER as u64));
            }
            Some(frame) => position = frame.end(),
            None => return Ok((position == base).then_some(position)),
        }
    }
}

/// Recovers the store at start: finds the end of the log, truncates the log there, and makes the
/// queues and the index match the log.
///
/// `saved_offsets` say how far the previous process had dispatched records to the queues and the
/// index. Recovery *replays* the log from there: it scans the records and dispatches them.
pub(crate) fn recover(
    log: &Arc<CommitLogSegments>,
    queues: &ConsumeQueueStore,
    index: Option<&IndexService>,
    config: &StoreConfig,
    previous_stop: PreviousStop,
    checkpoint: &StoreCheckpoint,
    saved_offsets: Option<CrashRecoveryCheckpoint>,
) -> Result<StoreRecoveryResult, StoreError> {
    let recovery = Recovery {
        log,
        queues,
        index,
        config,
    };
    if log.last_end() == 0 {
        return recovery.reset_for_empty_log(previous_stop);
    }

    // Invalid bytes normally mark the end of the log. But invalid bytes before a position that the
    // log is known to have reached are only damage, and the scan must skip them. So find such a
    // position.
    if config.raft_log.is_some() {
        log.set_known_frames_end(known_frames_end(saved_offsets.as_ref(), previous_stop));
    } else {
        let min_end = known_min_end(
            log,
            config,
            checkpoint,
            saved_offsets.as_ref(),
            previous_stop,
        )?;
        log.set_known_end_offset(min_end);
    }

    // The log may have been replaced by another log since the offsets were saved. In that case, the
    // queues and the index still describe the old log, so they must be rebuilt.
    let inputs = gather_inputs(log, queues, previous_stop.was_clean, saved_offsets)?;
    if inputs.is_other_log {
        tracing::warn!(
            directory = %log.dir().display(),
            "the commit log does not match the checkpoint, rebuilding queues and index from it"
        );
        recovery.clear_queues_and_index()?;
    }

    // Plan the replay, and bring the index up to the position where the replay begins.
    let plan = recovery.plan_replay(&inputs, checkpoint)?;
    recovery.catch_up_index(&plan, inputs.min_phy_offset)?;

    // The log is *foreign* if Apache's broker has written it. That broker saves no offsets. So the
    // log may be foreign, unless the saved offsets match the whole log or at least its synced part.
    let offsets_match_log = inputs.matching_saved_offsets.is_some();
    // A log that has lost only its unsynced records still matches in its synced part.
    let offsets_match_synced_part = inputs.records_lost_after_phy_offset.is_some();
    let may_be_foreign_log = !offsets_match_log && !offsets_match_synced_part;

    // Like the index, the light queues (LMQ) must reach the position where the replay begins. In a
    // foreign log, this step also looks for light queues that Apache's broker has created.
    let light_queues_end = plan.queue_start.min(plan.committed_end);
    light_queues::catch_up(log, queues, config, light_queues_end, may_be_foreign_log)?;

    // Replay the rest of the log. The replay finds the end of the log, and everything after that
    // end is removed.
    let replay = recovery.replay_log(&plan, previous_stop)?;
    log.set_known_frames_end(log.known_frames_end().min(replay.confirm_offset));
    recovery.truncate_after(&replay, &inputs)?;
    recovery.finish(&inputs, &plan, &replay)
}

/// The parts of a store that [`recover`] works on.
struct Recovery<'a> {
    log: &'a CommitLogSegments,
    queues: &'a ConsumeQueueStore,
    index: Option<&'a IndexService>,
    config: &'a StoreConfig,
}

/// The parts of the log that recovery *replays*, that is, adds to the queues and the index again.
struct ReplayPlan {
    /// Records from this position on are added to their queues.
    queue_start: u64,
    /// Records from this position on are added to the index; `u64::MAX` if there is no index.
    index_start: u64,
    /// Position of the newest record that the index already has.
    last_indexed_phy_offset: Option<u64>,
    /// Records from this position on are not dispatched, because they may not be committed.
    /// `u64::MAX` unless this is a Raft log.
    committed_end: u64,
}

/// The result of scanning the log with [`Recovery::replay_log`].
struct ReplayOutcome {
    /// The end of the valid part of the log.
    end_phy_offset: u64,
    /// Queues and index are complete below this position.
    confirm_offset: u64,
    /// Number of scanned records, including uncommitted ones.
    record_count: u64,
    /// Store timestamp of the last scanned record, even if it is uncommitted.
    last_store_timestamp: Option<i64>,
    last_dispatched_record: Option<LastRecord>,
    has_lost_synced_records: bool,
}

/// The last record that is in the queues.
#[derive(Clone, Copy)]
struct LastRecord {
    phy_offset: u64,
    /// `None` if the record's header is corrupted.
    store_timestamp: Option<i64>,
}

impl Recovery<'_> {
    fn clear_queues_and_index(&self) -> Result<(), StoreError> {
        self.queues.clear()?;
        if let Some(index) = self.index {
            index.clear(&[])?;
        }
        Ok(())
    }

    /// Recovers a store whose log has no content: queues and index must be empty, too.
    fn reset_for_empty_log(
        &self,
        previous_stop: PreviousStop,
    ) -> Result<StoreRecoveryResult, StoreError> {
        let end_phy_offset = self.log.min_offset();
        self.clear_queues_and_index()?;
        self.queues.set_obsolete_from(end_phy_offset);

        Ok(StoreRecoveryResult {
            end_phy_offset,
            confirm_offset: end_phy_offset,
            last_record_phy_offset: None,
            last_store_timestamp: None,
            scanned_record_count: 0,
            dispatch_synced_phy_offset: 0,
            queue_table_end_phy_offset: end_phy_offset,
            was_recovery_checkpoint_valid: false,
            is_queue_timestamp_stale: false,
            was_log_replaced: false,
            has_lost_synced_records: previous_stop.has_lost_records
                || previous_stop.durable_end > end_phy_offset,
        })
    }

    /// Plans the *replay*, in which recovery scans the log and dispatches its records to the queues
    /// and the index. Decides where the replay starts for the queues and for the index, and up to
    /// where it may dispatch records. The plan is based on the *saved offsets*, which say how far
    /// the previous process had dispatched.
    ///
    /// Also prepares the index and the queues for the replay, by comparing them with the *table of
    /// queues*. That file lists the names of the index files and the offset range of each queue, as
    /// of the last sync.
    fn plan_replay(
        &self,
        inputs: &StoreRecoveryInputs,
        checkpoint: &StoreCheckpoint,
    ) -> Result<ReplayPlan, StoreError> {
        let saved_offsets = inputs.matching_saved_offsets.as_ref();
        let queue_start = self.find_queue_start(inputs, checkpoint)?;
        let queue_table = self.read_queue_table(saved_offsets)?;

        // Find where the replay starts for the index. Clearing the index changes that position, so
        // it comes first. `u64::MAX` means that there is no index.
        self.clear_index_if_files_are_lost(&queue_table.index_file_names, inputs.min_phy_offset)?;
        let last_indexed_phy_offset = self.index.and_then(IndexService::last_phy);
        let index_start = self.index.map_or(u64::MAX, |index| {
            inputs.index_recovery_start(last_indexed_phy_offset, index.is_newest_file_empty())
        });

        // The replay does not rebuild the queue entries before `queue_start`, so the queues must
        // check that they still have these entries.
        if let Some(offsets) = saved_offsets {
            self.set_expected_queue_ranges(offsets, queue_table.queues, queue_start)?;
        }

        Ok(ReplayPlan {
            queue_start: inputs.clamp_to_log(queue_start),
            index_start,
            last_indexed_phy_offset,
            committed_end: self.committed_end(saved_offsets),
        })
    }

    /// Returns the log position from which the replay adds records to the queues.
    fn find_queue_start(
        &self,
        inputs: &StoreRecoveryInputs,
        checkpoint: &StoreCheckpoint,
    ) -> Result<u64, StoreError> {
        if inputs.lacks_queues()
            && let Some(offsets) = &inputs.matching_saved_offsets
        {
            tracing::warn!(
                found = inputs.queue_count,
                expected = offsets.queue_count,
                "consume queues are missing, rebuilding all of them from the log"
            );
        }
        Ok(match inputs.queue_recovery_start() {
            QueueRecoveryStart::At(position) => position,
            QueueRecoveryStart::NewestInQueues => self.queues.max_phy_offset()?,
            QueueRecoveryStart::ByCheckpoint => scan_start_by_timestamp(self.log, checkpoint)?,
        })
    }

    /// Reads the table of queues. The file is valid only together with the saved offsets, so
    /// without them the result is an empty table.
    fn read_queue_table(
        &self,
        saved_offsets: Option<&CrashRecoveryCheckpoint>,
    ) -> Result<queue_table::QueueTable, StoreError> {
        if saved_offsets.is_none() {
            return Ok(queue_table::QueueTable::default());
        }
        let path = self.config.root.join(QUEUE_TABLE);
        queue_table::read(&*self.log.disk, &path).map_err(|e| StoreError::io("read", path, e))
    }

    /// Tells each queue which entries it must have for the records before the log position
    /// `queue_start`, so that the queue notices missing entries when it is loaded. `ranges` are the
    /// offset ranges from the table of queues.
    fn set_expected_queue_ranges(
        &self,
        saved_offsets: &CrashRecoveryCheckpoint,
        mut ranges: CheckpointedRanges,
        queue_start: u64,
    ) -> Result<(), StoreError> {
        // Normally the replay starts at or after the position up to which the queues were synced.
        // It starts earlier only if queues are missing, and it then rebuilds all queues from the
        // start of the log. In that case, the queues are not expected to have any entries yet.
        let rebuilds_all_queues = queue_start < saved_offsets.dispatch_synced_phy_offset;
        if rebuilds_all_queues {
            return Ok(());
        }

        // The table covers the records up to `queue_table_end_phy_offset`. Extend its ranges by the
        // remaining records before `queue_start`, which are read from the log.
        let unsynced_range = saved_offsets.queue_table_end_phy_offset..queue_start;
        expect_unsynced_units(self.log, self.queues, unsynced_range, &mut ranges)?;
        self.queues.set_expected(ranges);
        Ok(())
    }

    /// Returns the log position up to which the replay may dispatch records. In a Raft log, this is
    /// the end of the entries that are known to be committed. Other logs have no limit
    /// (`u64::MAX`).
    fn committed_end(&self, saved_offsets: Option<&CrashRecoveryCheckpoint>) -> u64 {
        // The previous process dispatched only committed entries, so everything that it has
        // dispatched is known to be committed.
        let dispatched_end = saved_offsets.map_or(0, |offsets| offsets.dispatched_phy_offset);
        match self.config.raft_log {
            Some(raft_log) => raft_log.committed_phy_offset.max(dispatched_end),
            None => u64::MAX,
        }
    }

    /// Clears the index if it lacks any of `expected_files`, so that it is rebuilt from the
    /// beginning of the log.
    fn clear_index_if_files_are_lost(
        &self,
        expected_files: &[u64],
        min_phy_offset: u64,
    ) -> Result<(), StoreError> {
        if let Some(index) = self.index
            && index.has_lost_files(expected_files, min_phy_offset)
        {
            tracing::warn!("index files are missing, rebuilding the index from the log");
            index.clear(expected_files)?;
            let directory = crate::index::index_dir(&self.config.root);
            self.log.corrupted_ranges.note_repaired_file(&directory);
        }
        Ok(())
    }

    /// Adds the records before `plan.queue_start` to the index, which may lag far behind the
    /// consume queues. This scan is not used to find the end of the log.
    fn catch_up_index(&self, plan: &ReplayPlan, log_start: u64) -> Result<(), StoreError> {
        if plan.index_start >= plan.queue_start {
            return Ok(());
        }

        let scan_start = if is_valid_scan_start(self.log, plan.index_start)? {
            plan.index_start
        } else {
            log_start
        };
        let scan_end = scan(
            self.log,
            scan_start,
            plan.queue_start,
            |position, record, _| self.index_record(plan, position, record),
        )?;

        // A scan cannot get past a corrupted Raft frame.
        let unread_range = scan_end..plan.queue_start;
        self.log.corrupted_ranges.mark_skipped(unread_range);
        Ok(())
    }

    /// Adds a record to the index, unless the index already contains a later record.
    fn index_record(
        &self,
        plan: &ReplayPlan,
        position: u64,
        record: &StoredRecord<'_>,
    ) -> Result<(), StoreError> {
        let is_indexed = plan
            .last_indexed_phy_offset
            .is_some_and(|last| position < last);
        match self.index {
            Some(index) if !is_indexed => dispatch_to_index(index, position, record),
            _ => Ok(()),
        }
    }

    /// Scans the log from `plan.queue_start` to the end of the log. Each committed record is
    /// *dispatched*, that is, added to the queues and the index. Returns where the log ends, and
    /// what the scan found on the way.
    fn replay_log(
        &self,
        plan: &ReplayPlan,
        previous_stop: PreviousStop,
    ) -> Result<ReplayOutcome, StoreError> {
        let log_start = self.log.min_offset();
        let mut last_dispatched_record = None;
        let mut last_store_timestamp = None;
        let mut record_count = 0u64;

        let no_end_limit = u64::MAX;
        let mut scan_end = scan(
            self.log,
            plan.queue_start,
            no_end_limit,
            |position, record, _bytes| {
                record_count += 1;
                last_store_timestamp = Some(record.store_timestamp);

                // In a Raft log, the records from `committed_end` on are not known to be committed.
                // They stay in the log, but are not dispatched.
                if position >= plan.committed_end {
                    return Ok(());
                }

                last_dispatched_record = Some(LastRecord {
                    phy_offset: position,
                    store_timestamp: Some(record.store_timestamp),
                });
                self.replay_record(plan, position, record)
            },
        )?;

        // Missing files belong to the log only if a record follows them. Otherwise nothing shows
        // where the log ended, nor which copy of these files would continue it.
        while scan_end > log_start && self.log.is_lost(scan_end - 1) {
            scan_end -= self.log.segment_size();
        }

        let has_lost_synced_records = previous_stop.has_synced_records_after(self.log, scan_end)?;
        if has_lost_synced_records {
            tracing::error!(
                directory = %self.log.dir().display(),
                from = scan_end,
                to = previous_stop.durable_end,
                "the end of the commit log is damaged or missing, although it was synced"
            );
        }

        // A Raft log ends with its last entry. The scan may have continued over padding after that
        // entry, so take the padding off.
        let end_phy_offset = match self.config.raft_log {
            Some(_) => frame::unpadded_end(self.log, scan_end)?,
            None => scan_end,
        };
        Ok(ReplayOutcome {
            end_phy_offset,
            confirm_offset: end_phy_offset.min(plan.committed_end).max(log_start),
            record_count,
            last_store_timestamp,
            last_dispatched_record,
            has_lost_synced_records: has_lost_synced_records || previous_stop.has_lost_records,
        })
    }

    /// Adds a committed record to its queues and to the index.
    fn replay_record(
        &self,
        plan: &ReplayPlan,
        position: u64,
        record: &StoredRecord<'_>,
    ) -> Result<(), StoreError> {
        // The replay adds this record and all later ones to their queues again. So any existing
        // queue entries (*units*) that point to these records are obsolete.
        self.queues.set_obsolete_from(position);
        if record::enters_queue(record.sys_flag) {
            dispatch_to_queues(self.log, self.queues, record, self.config)?;
            light_queues::dispatch(self.queues, record, self.config)?;
        }

        if position >= plan.index_start {
            self.index_record(plan, position, record)?;
        }
        Ok(())
    }

    /// Cuts the store back after recovery has *replayed* (scanned) the log. The log is truncated at
    /// the end that the replay found. The queues and the key index are truncated at the *confirm
    /// offset*, which is the end of the committed records. Also removes the entries of expired
    /// records from the light queues (LMQ).
    fn truncate_after(
        &self,
        replay: &ReplayOutcome,
        inputs: &StoreRecoveryInputs,
    ) -> Result<(), StoreError> {
        let confirm_offset = replay.confirm_offset;

        // A queue's units (its entries) are obsolete if they point to the confirm offset or beyond.
        // Normally each queue drops its obsolete units later, when it is loaded. But in a Raft log
        // without usable *saved offsets*, all queues drop them now. The saved offsets say how far
        // the previous process had filled the queues.
        self.queues.set_obsolete_from(confirm_offset);
        if self.config.raft_log.is_some() && inputs.matching_saved_offsets.is_none() {
            self.queues.truncate_to(confirm_offset)?;
        }

        // Make the index of the light queues end exactly at the confirm offset.
        let light_index = &self.queues.light_queue_index;
        light_index.truncate_to(confirm_offset, inputs.min_phy_offset)?;
        light_index.mark_indexed_until(confirm_offset);
        if let Err(error) = light_index.expire(inputs.min_phy_offset) {
            tracing::error!(%error, "expired messages stay in their light queues");
        }

        // Save a copy of the data after the end of the log, and only then truncate the log.
        let removed_range = replay.end_phy_offset..self.log.last_end();
        quarantine::keep(self.log, &self.config.root, removed_range);
        self.log.truncate(replay.end_phy_offset)?;

        // Truncate the key index only if its last record (`last_phy`) is at or after the confirm
        // offset. `last_phy` sees only the index files, and the replay may have left keys in
        // memory. So `catch_up` first adds those keys to the files.
        if let Some(index) = self.index {
            ignore_disk_full(index.catch_up())?;
            if index.last_phy().is_some_and(|last| last >= confirm_offset) {
                index.prepare_truncation(confirm_offset)?;
                index.truncate_to(confirm_offset)?;
            }
        }
        Ok(())
    }

    /// Reads the record at the position that the saved offsets give for the last record, if that
    /// position is still in the log.
    fn saved_last_record(
        &self,
        inputs: &StoreRecoveryInputs,
        log_end: u64,
    ) -> Result<Option<LastRecord>, StoreError> {
        let Some(offsets) = &inputs.matching_saved_offsets else {
            return Ok(None);
        };
        let phy_offset = offsets.last_record_phy_offset;
        let is_in_log = phy_offset != u64::MAX
            && phy_offset >= inputs.min_phy_offset
            && offsets.dispatched_phy_offset <= log_end;
        if !is_in_log {
            return Ok(None);
        }

        let store_timestamp = with_verifier(self.log, phy_offset + MAX_ITEM_BYTES, |verifier| {
            let intact_header = verifier
                .unverified_record(phy_offset)?
                .filter(|bytes| HeaderCheck::of(bytes) != HeaderCheck::Corrupted);
            Ok(intact_header.and_then(record::store_timestamp))
        })
        .map_err(|e| StoreError::io("read", self.log.dir(), e))?;
        Ok(Some(LastRecord {
            phy_offset,
            store_timestamp,
        }))
    }

    /// Completes the recovery after the *replay*, which has scanned the log and has *dispatched*
    /// its records, that is, added them to the queues and the index. Decides whether the saved
    /// offsets are still valid, and builds the result.
    ///
    /// The *saved offsets* say how far the previous process had dispatched. They come with the
    /// *table of queues*, a file that lists the offset range of each queue. If the saved offsets
    /// are invalid, so is that table.
    fn finish(
        &self,
        inputs: &StoreRecoveryInputs,
        plan: &ReplayPlan,
        replay: &ReplayOutcome,
    ) -> Result<StoreRecoveryResult, StoreError> {
        // Find the last dispatched record. If the replay dispatched nothing, this is the record
        // that the saved offsets name.
        let last_record = match replay.last_dispatched_record {
            Some(record) => Some(record),
            None => self.saved_last_record(inputs, replay.end_phy_offset)?,
        };

        // The saved offsets stay valid if three conditions hold:
        // - no power cut can have lost the data that they describe (`intact_offsets`);
        // - the replay began (`queue_start`) exactly where the previous process stopped
        //   dispatching;
        // - the log still reaches that position.
        let valid_offsets = inputs.intact_offsets().filter(|offsets| {
            offsets.dispatched_phy_offset == plan.queue_start
                && offsets.dispatched_phy_offset <= replay.end_phy_offset
        });

        // Invalid offsets are about to be deleted together with the table of queues. So this is the
        // last chance to check the queues against that table.
        if valid_offsets.is_none() {
            self.verify_all_queues()?;
        }

        // Find the log positions up to which the queues and the index are synced, and up to which
        // the table of queues reflects the records. The entries that the replay has added are not
        // known to be synced.
        let synced_end = previously_synced_end(inputs).min(plan.queue_start);
        let queue_table_end = valid_offsets.map_or(plan.queue_start, |offsets| {
            offsets.queue_table_end_phy_offset
        });

        let is_timestamp_stale =
            is_queue_timestamp_outdated(inputs, replay, valid_offsets.is_some());

        Ok(StoreRecoveryResult {
            end_phy_offset: replay.end_phy_offset,
            confirm_offset: replay.confirm_offset,
            last_record_phy_offset: last_record.map(|record| record.phy_offset),
            last_store_timestamp: replay
                .last_store_timestamp
                .or(last_record.and_then(|record| record.store_timestamp)),
            scanned_record_count: replay.record_count,
            dispatch_synced_phy_offset: synced_end.min(replay.confirm_offset),
            queue_table_end_phy_offset: queue_table_end.min(replay.confirm_offset),
            was_recovery_checkpoint_valid: valid_offsets.is_some(),
            is_queue_timestamp_stale: is_timestamp_stale,
            was_log_replaced: inputs.is_other_log,
            has_lost_synced_records: replay.has_lost_synced_records,
        })
    }

    /// Verifies the queues that are not verified yet, and makes the result durable. A queue is
    /// *verified* when it is loaded: it is compared with the table of queues, and its missing
    /// entries are rebuilt.
    fn verify_all_queues(&self) -> Result<(), StoreError> {
        if self.queues.has_unverified_queues() {
            self.queues.load_all()?;
            let evict_all_written = u64::MAX;
            self.queues.write_dirty(evict_all_written)?;
            self.queues.sync()?;
        }
        Ok(())
    }
}

/// Returns the log position up to which the previous process had synced the queues and the index,
/// or 0 if that is unknown.
fn previously_synced_end(inputs: &StoreRecoveryInputs) -> u64 {
    match inputs.intact_offsets() {
        // A clean stop has synced everything that was dispatched.
        Some(offsets) if inputs.was_clean_shutdown => offsets.dispatched_phy_offset,
        _ => inputs
            .matching_saved_offsets
            .as_ref()
            .map_or(0, |offsets| offsets.dispatch_synced_phy_offset),
    }
}

/// Whether the checkpoint's timestamp for the consume queues can no longer be trusted after
/// `replay`. That timestamp says up to which time the queues are on disk.
fn is_queue_timestamp_outdated(
    inputs: &StoreRecoveryInputs,
    replay: &ReplayOutcome,
    are_offsets_still_valid: bool,
) -> bool {
    let were_queues_rebuilt =
        inputs.queue_count == 0 || inputs.lacks_queues() || inputs.is_other_log;

    // A clean stop leaves nothing to replay. If records were replayed nevertheless, the checkpoint
    // was written for another log.
    let had_matching_offsets = inputs.matching_saved_offsets.is_some();
    let is_checkpoint_of_other_log =
        inputs.was_clean_shutdown && !had_matching_offsets && replay.record_count > 0;

    // If the saved offsets are discarded, the next recovery starts at the checkpoint's timestamp.
    // That recovery could skip units that this replay has rewritten but that are not on disk yet.
    // So the timestamp is outdated in this case too.
    let had_offsets = had_matching_offsets || inputs.records_lost_after_phy_offset.is_some();
    let are_offsets_discarded = had_offsets && !are_offsets_still_valid;

    were_queues_rebuilt || is_checkpoint_of_other_log || are_offsets_discarded
}

/// Extends `expected_ranges` to cover the records in `unsynced_range`.
///
/// The expected ranges come from the table of queues, which describes the queues at the last sync.
/// The records in `unsynced_range` were dispatched after that sync, and recovery does not replay
/// them. Without this step, recovery would not notice if their consume queue units were lost.
fn expect_unsynced_units(
    log: &CommitLogSegments,
    queues: &ConsumeQueueStore,
    unsynced_range: Range<u64>,
    expected_ranges: &mut CheckpointedRanges,
) -> Result<(), StoreError> {
    let from = unsynced_range.start.max(log.min_offset());
    scan(log, from, unsynced_range.end, |_, record, _| {
        // Skip queues that have no directory. These are light queues, and the queues of a topic
        // that was deleted during a send.
        if record::enters_queue(record.sys_flag) && queues.contains(record.topic, record.queue_id) {
            let queue = (record.topic.to_owned(), record.queue_id);
            expected_ranges.entry(queue).or_default().max_offset =
                record.queue_offset.saturating_add(1);
        }
        Ok(())
    })?;
    Ok(())
}

/// Collects what recovery knows before it scans the log. `saved_offsets` say how far the previous
/// process had dispatched the log's records to the queues. The function checks these offsets
/// against the log, with three main outcomes:
///
/// - The offsets match the log. Only then are they included in the result.
/// - The offsets describe another log.
/// - The offsets describe this log, but a power cut has removed records that were not synced.
fn gather_inputs(
    log: &CommitLogSegments,
    queues: &ConsumeQueueStore,
    was_clean_shutdown: bool,
    saved_offsets: Option<CrashRecoveryCheckpoint>,
) -> Result<StoreRecoveryInputs, StoreError> {
    let mut inputs = StoreRecoveryInputs {
        min_phy_offset: log.min_offset(),
        last_segment_end: log.last_end(),
        was_clean_shutdown,
        // Recovery takes a `queue_count` of 0 as a sign that the ordinary queues may have been
        // lost. But `count_on_disk` also counts the shared index of the light queues (LMQ) as one
        // queue. So use 0 if there is no ordinary queue, even if that index exists.
        queue_count: match queues.count() {
            0 => 0,
            _ => queues.count_on_disk() as u64,
        },
        ..StoreRecoveryInputs::default()
    };
    let Some(saved_offsets) = saved_offsets else {
        return Ok(inputs);
    };

    // Unsynced data can be lost only if the machine went down while the store was open.
    let is_unsynced_data_intact = was_clean_shutdown || is_same_boot(&saved_offsets.os_boot_id);

    // A corrupted last record is kept only if the replay begins after it, because a replay would
    // end the log at that record.
    let are_queues_complete = inputs.queue_count >= saved_offsets.queue_count
        && (is_unsynced_data_intact
            || saved_offsets.dispatched_phy_offset <= saved_offsets.dispatch_synced_phy_offset);
    if offsets_are_valid(log, &saved_offsets)?
        || (are_queues_complete && is_last_record_corrupted(log, &saved_offsets)?)
    {
        inputs.is_checkpointed_data_intact = is_unsynced_data_intact;
        inputs.matching_saved_offsets = Some(saved_offsets);
        return Ok(inputs);
    }

    // The offsets do not match, because the log lacks the last record that they name (`u64::MAX` if
    // they name none). That is harmless if a power cut has lost the record, or if the record has
    // expired. The offsets describe another log in two cases:
    // - Neither harmless cause is possible, so this log should have the record.
    // - This log lacks even the part that the offsets report as synced.
    let last_record = saved_offsets.last_record_phy_offset;
    let names_last_record = last_record != u64::MAX;
    let is_last_record_unexpired = names_last_record && last_record >= log.min_offset();
    let should_have_last_record = is_unsynced_data_intact && is_last_record_unexpired;
    if should_have_last_record || !has_synced_part(log, &saved_offsets)? {
        inputs.is_other_log = true;
    } else if is_valid_scan_start(log, saved_offsets.dispatch_synced_phy_offset)? {
        // A power cut removed the newest records. The replay can start where the synced part ends.
        inputs.records_lost_after_phy_offset = Some(saved_offsets.dispatch_synced_phy_offset);
    }
    Ok(inputs)
}

/// Submits the keys of the record at `position` to the index, and writes the index if many entries
/// are pending.
fn dispatch_to_index(
    index: &IndexService,
    position: u64,
    record: &StoredRecord<'_>,
) -> Result<(), StoreError> {
    let mut hashes = smallvec::SmallVec::new();
    let prefix = record::java_hash(record::java_hash(0, record.topic), "#");
    index_hashes(record, prefix, &mut hashes);

    let store_timestamp = record.store_timestamp;
    let entries = hashes.iter().map(|&hash| PendingIndexEntry {
        key_hash: hash,
        phy_offset: position,
        store_timestamp,
    });
    if index.submit(entries) >= REBUILD_BATCH {
        ignore_disk_full(index.write())?;
    }
    Ok(())
}

/// Adds a record to its consume queue, unless that queue is a light queue. If many units have
/// accumulated in memory, also writes the queues to disk.
fn dispatch_to_queues(
    log: &CommitLogSegments,
    queues: &ConsumeQueueStore,
    record: &StoredRecord<'_>,
    config: &StoreConfig,
) -> Result<(), StoreError> {
    if let Some(message) = to_dispatched_message(queues, record, config)?
        && !message.queue.is_light_queue
    {
        // The first records of the queue may be in corrupted ranges that the scan has skipped. Begin
        // the queue with fillers, which the repair replaces.
        if message.queue.max_offset() == 0 {
            let max_skipped_count =
                log.corrupted_ranges.skipped_bytes() / record::MIN_RECORD as u64;
            let filler_count = max_skipped_count.min(MAX_LEADING_FILLERS) as i64;
            let first_offset = (message.queue_offset - filler_count).max(0);
            if first_offset < message.queue_offset {
                queues.push(&message.queue, first_offset, CqUnit::FILLER)?;
            }
        }

        queues.push(&message.queue, message.queue_offset, queue_unit(&message))?;
        queues.reset_next_append_offset(&message.queue);
    }
    if queues.unwritten_units() >= REBUILD_BATCH {
        ignore_disk_full(queues.write_dirty(u64::MAX))?;
    }
    Ok(())
}

/// Turns a disk-full error into `Ok`, because the data that could not be written stays in memory.
/// This lets a broker with a full disk start, serve consumers and vote in a dledger group.
pub(crate) fn ignore_disk_full(result: Result<(), StoreError>) -> Result<(), StoreError> {
    match result {
        Err(error) if error.is_disk_full() => {
            tracing::warn!(%error, "the disk is full");
            Ok(())
        }
        other => other,
    }
}

/// The index entries for the keys of this record.
pub(crate) fn index_entries(
    message: &DispatchedMessage,
) -> impl Iterator<Item = PendingIndexEntry> + '_ {
    message
        .index_key_hashes
        .iter()
        .map(|hash| PendingIndexEntry {
            key_hash: *hash,
            phy_offset: message.phy_offset,
            store_timestamp: message.store_timestamp,
        })
}

//! Recovery at start: finds the end of the log, and makes queues and index match it.
//!
//! Only the log is always right; everything else can be rebuilt from it. Reading starts at our own
//! `offsets`, if they match the checkpoint. After a restart of the machine only their synced part
//! is used. Without valid offsets, the start follows upstream's rules (`CommitLog.recoverNormally`
//! and `recoverAbnormally`). If the offsets describe [another log](identity), everything is
//! rebuilt.
//!
//! The log ends at the first position without a valid record. If the log is known to be longer,
//! this part is damaged and is skipped. Everything after the end is overwritten with zeros.

pub(crate) mod checkpoint;
pub(crate) mod flush_mark;
pub(crate) mod format_check;
pub(crate) mod identity;
pub(crate) mod lost_tail;

mod light_queues;
mod start;

use std::ops::Range;
use std::sync::Arc;

use self::start::{ConsumeQueueRecoveryStartPoint, StoreRecoveryInputs};
use crate::commit_log::frame::{FRAME_HEADER, RaftFrameHeader, frame_at};
use crate::commit_log::record::StoredRecord;
use crate::commit_log::scan::{is_valid_scan_start, scan};
use crate::commit_log::segment::CommitLogSegments;
use crate::commit_log::{frame, lmq, record};
use crate::config::StoreConfig;
use crate::consume_queue::queue_table::CheckpointedQueueOffsetRanges;
use crate::consume_queue::{ConsumeQueueStore, CqUnit, queue_table};
use crate::error::StoreError;
use crate::index::{IndexService, PendingIndexEntry};
use crate::put::DispatchedMessage;
use crate::recovery::checkpoint::{CrashRecoveryCheckpoint, StoreCheckpoint, is_same_boot};

/// Most units and index entries that are kept in memory during a long rebuild before they are
/// written.
const REBUILD_BATCH: usize = 1 << 20;

/// File name of the table of queues.
pub(crate) const QUEUE_TABLE: &str = "queues";

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct StoreRecoveryResult {
    pub(crate) end_phy_offset: u64,
    /// Queues and index are complete below this position. It equals `end_phy_offset`, except in a
    /// Raft log, where only entries that are known to be committed count.
    pub(crate) confirm_offset: u64,
    /// Start of the last record below `end_phy_offset`, if the scan found one.
    pub(crate) last_record_phy_offset: Option<u64>,
    pub(crate) last_store_timestamp: Option<i64>,
    pub(crate) scanned_record_count: u64,
    /// Queues and index are on disk below this position.
    pub(crate) dispatch_synced_phy_offset: u64,
    /// See [`CrashRecoveryCheckpoint::queue_manifest_end_phy_offset`].
    pub(crate) queue_manifest_end_phy_offset: u64,
    /// Our own offsets were valid, and nothing below them was lost.
    pub(crate) was_recovery_checkpoint_valid: bool,
    /// Queues were missing and were rebuilt. What was known about them is no longer valid.
    pub(crate) queues_rebuilt: bool,
    /// The log is not the one that the store had before, or records that were on disk are gone.
    pub(crate) was_log_replaced: bool,
}

/// Returns a position that the log reached for certain, even if parts before it are damaged. After
/// a clean stop that is at least the start of the last file with a record. After any other stop, it
/// is the highest position that was on disk for certain. It follows from `flushed`, from our own
/// offsets, from the checkpoint and from the limit of unflushed bytes.
fn known_min_end(
    log: &CommitLogSegments,
    config: &StoreConfig,
    checkpoint: &StoreCheckpoint,
    own: Option<&CrashRecoveryCheckpoint>,
    (clean, flushed): (bool, u64),
) -> Result<u64, StoreError> {
    let mut last_file = 0;
    for segment in log.all().iter().rev().filter(|s| !s.is_missing) {
        if is_valid_scan_start(log, segment.base_offset)? {
            last_file = segment.base_offset + 1;
            break;
        }
    }
    Ok(if clean {
        own.map_or(0, |own| own.dispatched_phy_offset)
            .max(last_file)
    } else {
        let unflushed = config.max_unflushed_bytes + config.tail_cache_bytes as u64;
        own.map_or(0, |own| own.dispatch_synced_phy_offset)
            .max(flushed)
            .max(start_by_time(log, checkpoint)?)
            .max(last_file.saturating_sub(unflushed))
    })
}

/// Adds the hashes of a record's keys for the index.
pub(crate) fn index_hashes(
    record: &StoredRecord<'_>,
    key_prefix: i32,
    out: &mut smallvec::SmallVec<[i32; 2]>,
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

/// Converts a record from the log into the form that queues and index need.
pub(crate) fn arrival(
    queues: &ConsumeQueueStore,
    record: &StoredRecord<'_>,
    config: &StoreConfig,
) -> Result<Option<DispatchedMessage>, StoreError> {
    let queue = match queues.get(record.topic, record.queue_id) {
        Ok(queue) => queue,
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

/// The same for the light queues that contain the record, or that it removes.
pub(crate) fn light_arrivals(
    queues: &ConsumeQueueStore,
    record: &StoredRecord<'_>,
    own: &DispatchedMessage,
) -> Vec<DispatchedMessage> {
    lmq::lmq_offsets(record)
        .into_iter()
        .filter(|(name, _)| queues.light_queue_index.owns(name))
        .map(|(name, queue_offset)| DispatchedMessage {
            queue: queues.light_queue_index.get(&name),
            queue_offset,
            in_consume_queue: queue_offset != lmq::REMOVED,
            index_key_hashes: smallvec::SmallVec::new(),
            ..own.clone()
        })
        .collect()
}

pub(crate) fn unit(arrival: &DispatchedMessage) -> CqUnit {
    CqUnit {
        phy_offset: arrival.phy_offset as i64,
        size: arrival.size as i32,
        tags_code: arrival.tags_code,
    }
}

/// Upstream's rule after an unclean stop: start at the newest file whose first record is not newer
/// than the checkpoint's safe timestamp. Unlike upstream, this requires a complete record, because
/// a partly written one can have any timestamp. And it ignores files from after the clock was set
/// back, which only look older than the checkpoint.
fn start_by_time(log: &CommitLogSegments, checkpoint: &StoreCheckpoint) -> Result<u64, StoreError> {
    let safe = checkpoint.safe_timestamp();
    let mut older = Vec::new();
    let mut latest = i64::MIN;
    for segment in log.all().iter().filter(|s| !s.is_missing) {
        let mut head = [0; record::STORE_TIMESTAMP_HEAD];
        let Some(first) = first_record(log, segment.base_offset)? else {
            continue;
        };
        let n = log
            .read(first, &mut head)
            .map_err(|e| StoreError::io("read", &segment.path, e))?;
        match record::store_timestamp(&head[..n]) {
            Some(time) if (latest..=safe).contains(&time) => {
                older.push(segment.base_offset);
                latest = time;
            }
            Some(_) if is_valid_scan_start(log, segment.base_offset)? => break,
            _ => {}
        }
    }
    for base in older.into_iter().rev() {
        if is_valid_scan_start(log, base)? {
            return Ok(base);
        }
    }
    Ok(log.min_offset())
}

/// Whether our own offsets are valid. The last record that they name must exist completely.
fn offsets_are_valid(
    log: &CommitLogSegments,
    own: &CrashRecoveryCheckpoint,
) -> Result<bool, StoreError> {
    if own.dispatched_phy_offset < log.min_offset() || own.dispatched_phy_offset > log.last_end() {
        return Ok(false);
    }

    let last_record = own.last_record_phy_offset;
    if last_record == u64::MAX || last_record < log.min_offset() {
        // No record identifies the log, so reading must start where it cannot cut one off.
        return Ok(own.dispatched_phy_offset == log.min_offset()
            || last_record != u64::MAX && is_valid_scan_start(log, own.dispatched_phy_offset)?);
    }
    Ok(last_record < own.dispatched_phy_offset
        && identity::has_fingerprint(log, last_record, own.last_record_fingerprint)?
        && is_valid_scan_start(log, last_record)?)
}

/// Whether the log has the part that our own offsets call synced, as far as that can be told.
fn has_synced_part(
    log: &CommitLogSegments,
    own: &CrashRecoveryCheckpoint,
) -> Result<bool, StoreError> {
    match identity::synced_file(log, own.dispatch_synced_phy_offset) {
        Some(base) => identity::has_fingerprint(log, base, own.synced_file_fingerprint),
        None => Ok(own.dispatch_synced_phy_offset <= log.min_offset()),
    }
}

/// Position of the first record in a segment. In a Raft log, this skips frame headers and frames
/// without records.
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

/// `flushed` is a position up to which the log was synced for certain.
pub(crate) fn recover(
    log: &Arc<CommitLogSegments>,
    queues: &ConsumeQueueStore,
    index: Option<&IndexService>,
    config: &StoreConfig,
    (clean, flushed): (bool, u64),
    checkpoint: &StoreCheckpoint,
    own: Option<CrashRecoveryCheckpoint>,
) -> Result<StoreRecoveryResult, StoreError> {
    if log.last_end() == 0 {
        let end_phy_offset = log.min_offset();
        queues.clear()?;
        if let Some(index) = index {
            index.clear(&[])?;
        }
        queues.set_obsolete_from(end_phy_offset);
        return Ok(StoreRecoveryResult {
            end_phy_offset,
            confirm_offset: end_phy_offset,
            last_record_phy_offset: None,
            last_store_timestamp: None,
            scanned_record_count: 0,
            dispatch_synced_phy_offset: 0,
            queue_manifest_end_phy_offset: end_phy_offset,
            was_recovery_checkpoint_valid: false,
            queues_rebuilt: false,
            was_log_replaced: false,
        });
    }
    let min = log.min_offset();
    if config.raft_log.is_none() {
        let stop = (clean, flushed);
        log.set_known_min_end(known_min_end(log, config, checkpoint, own.as_ref(), stop)?);
    }

    let known = gather_inputs(log, queues, clean, own)?;
    if known.is_other_log {
        tracing::warn!(
            directory = %log.dir().display(),
            "the commit log does not match the checkpoint, rebuilding queues and index from it"
        );
        queues.clear()?;
        if let Some(index) = index {
            index.clear(&[])?;
        }
    }

    let own = &known.recovery_checkpoint;
    let trusted = known.complete_offsets();
    let queues_rebuilt = known.queue_count == 0 || known.lacks_queues() || known.is_other_log;
    if let Some(own) = own.as_ref().filter(|_| known.lacks_queues()) {
        tracing::warn!(
            found = known.queue_count,
            expected = own.queue_count,
            "consume queues are missing, rebuilding all of them from the log"
        );
    }
    let queue_start = match known.for_queues() {
        ConsumeQueueRecoveryStartPoint::At(position) => position,
        ConsumeQueueRecoveryStartPoint::NewestInQueues => queues.max_phy_offset()?,
        ConsumeQueueRecoveryStartPoint::ByCheckpoint => start_by_time(log, checkpoint)?,
    };
    let mut expected = match own {
        Some(_) => {
            let path = config.root.join(QUEUE_TABLE);
            queue_table::read(&path).map_err(|e| StoreError::io("read", path, e))?
        }
        None => queue_table::ConsumeQueueAndIndexManifest::default(),
    };
    if let Some(index) = index
        && index.lost_files(&expected.index_file_names, min)
    {
        tracing::warn!("index files are missing, rebuilding the index from the log");
        index.clear(&expected.index_file_names)?;
    }
    let indexed_to = index.and_then(IndexService::last_phy);
    let index_start = index.map_or(u64::MAX, |index| {
        known.for_index(indexed_to, index.is_newest_file_empty())
    });
    if let Some(own) = own
        && queue_start >= own.dispatch_synced_phy_offset
    {
        expect_unsynced_units(
            log,
            queues,
            own.queue_manifest_end_phy_offset..queue_start,
            &mut expected.queues,
        )?;
        queues.set_expected(expected.queues);
    }
    let index_record = |position: u64, record: &StoredRecord<'_>| -> Result<(), StoreError> {
        let Some(index) = index.filter(|_| indexed_to.is_none_or(|to| position >= to)) else {
            return Ok(());
        };
        dispatch_to_index(index, position, record)
    };
    let queue_start = known.clamp_to_log(queue_start);
    // The index may be much further behind than the queues. The end of this part says nothing about
    // the end of the log.
    if index_start < queue_start {
        let from = if is_valid_scan_start(log, index_start)? {
            index_start
        } else {
            min
        };
        scan(log, from, queue_start, |position, record, _| {
            index_record(position, record)
        })?;
    }
    // Only committed entries are added to queues, so everything below `dispatched` was committed.
    let committed = match config.raft_log {
        Some(frames) => frames
            .committed_phy_offset
            .max(own.as_ref().map_or(0, |own| own.dispatched_phy_offset)),
        None => u64::MAX,
    };
    let is_foreign = own.is_none() && known.records_lost_after_phy_offset.is_none();
    light_queues::catch_up(log, queues, config, queue_start.min(committed), is_foreign)?;
    let mut last = None;
    let mut newest = None;
    let mut record_count = 0u64;
    let end = scan(log, queue_start, u64::MAX, |position, record, _| {
        record_count += 1;
        newest = Some(record.store_timestamp);
        if position >= committed {
            return Ok(());
        }
        last = Some((position, record.store_timestamp));
        // Units that point to this record or beyond are obsolete, because these records are being
        // read again.
        queues.set_obsolete_from(position);
        if record::enters_queue(record.sys_flag) {
            dispatch_to_queues(queues, record, config)?;
            light_queues::dispatch(queues, record, config)?;
        }
        if position >= index_start {
            index_record(position, record)
        } else {
            Ok(())
        }
    })?;
    let end_phy_offset = match config.raft_log {
        Some(_) => frame::unpadded_end(log, end)?,
        None => end,
    };
    let confirm = end_phy_offset.min(committed).max(min);
    queues.set_obsolete_from(confirm);
    if config.raft_log.is_some() && own.is_none() {
        queues.truncate_to(confirm)?;
    }
    queues.light_queue_index.truncate_to(confirm, min)?;
    queues.light_queue_index.cover(confirm);
    if let Err(error) = queues.light_queue_index.expire(min) {
        tracing::error!(%error, "expired messages stay in their light queues");
    }
    log.truncate(end_phy_offset)?;
    if let Some(index) = index {
        ignore_disk_full(index.catch_up())?;
        if index.last_phy().is_some_and(|last| last >= confirm) {
            index.truncate_to(confirm)?;
        }
    }
    if let (None, Some(own)) = (last, own)
        && own.last_record_phy_offset != u64::MAX
        && own.last_record_phy_offset >= min
        && own.dispatched_phy_offset <= end_phy_offset
    {
        let mut head = [0; record::STORE_TIMESTAMP_HEAD];
        log.read(own.last_record_phy_offset, &mut head)
            .map_err(|e| StoreError::io("read", log.dir(), e))?;
        last = record::store_timestamp(&head).map(|t| (own.last_record_phy_offset, t));
    }
    let recovery_offsets_valid = trusted.is_some_and(|own| {
        own.dispatched_phy_offset == queue_start && own.dispatched_phy_offset <= end_phy_offset
    });
    if !recovery_offsets_valid && queues.has_unverified_queues() {
        // The table of queues will be deleted. Rebuild now what it shows to be missing.
        queues.load_all()?;
        queues.write_dirty(u64::MAX)?;
        queues.sync()?;
    }
    let synced = match trusted {
        Some(own) if clean => own.dispatched_phy_offset,
        _ => own.as_ref().map_or(0, |own| own.dispatch_synced_phy_offset),
    };
    // A clean stop leaves no record to dispatch, so this checkpoint was written for another log.
    let is_checkpoint_wrong = clean && own.is_none() && record_count > 0;
    Ok(StoreRecoveryResult {
        end_phy_offset,
        confirm_offset: confirm,
        last_record_phy_offset: last.map(|l| l.0),
        last_store_timestamp: newest.or(last.map(|l| l.1)),
        scanned_record_count: record_count,
        dispatch_synced_phy_offset: synced.min(queue_start).min(confirm),
        queue_manifest_end_phy_offset: match trusted {
            Some(own) if recovery_offsets_valid => own.queue_manifest_end_phy_offset.min(confirm),
            _ => queue_start.min(confirm),
        },
        was_recovery_checkpoint_valid: recovery_offsets_valid,
        // Without our offsets, the next start would begin at the checkpoint. That may lie behind
        // units that were replaced here and are not on disk yet.
        queues_rebuilt: queues_rebuilt
            || is_checkpoint_wrong
            || !recovery_offsets_valid
                && (own.is_some() || known.records_lost_after_phy_offset.is_some()),
        was_log_replaced: known.is_other_log,
    })
}

/// The table of queues is as old as the last sync. Extends it by the records that were dispatched
/// since then and that recovery skips, so that the loss of their units is noticed, too.
fn expect_unsynced_units(
    log: &CommitLogSegments,
    queues: &ConsumeQueueStore,
    unsynced: Range<u64>,
    expected: &mut CheckpointedQueueOffsetRanges,
) -> Result<(), StoreError> {
    let from = unsynced.start.max(log.min_offset());
    scan(log, from, unsynced.end, |_, record, _| {
        // Light queues have no directory, and neither has a topic that was deleted during a send.
        if record::enters_queue(record.sys_flag) && queues.contains(record.topic, record.queue_id) {
            let queue = (record.topic.to_owned(), record.queue_id);
            expected.entry(queue).or_default().max_offset = record.queue_offset.saturating_add(1);
        }
        Ok(())
    })?;
    Ok(())
}

/// Checks the saved offsets against the log.
fn gather_inputs(
    log: &CommitLogSegments,
    queues: &ConsumeQueueStore,
    was_clean_shutdown: bool,
    own: Option<CrashRecoveryCheckpoint>,
) -> Result<StoreRecoveryInputs, StoreError> {
    let mut known = StoreRecoveryInputs {
        min_phy_offset: log.min_offset(),
        last_segment_end: log.last_end(),
        was_clean_shutdown,
        // The index of the light queues alone does not show that the other queues are there.
        queue_count: match queues.count() {
            0 => 0,
            _ => queues.count_on_disk() as u64,
        },
        ..StoreRecoveryInputs::default()
    };
    let Some(own) = own else {
        return Ok(known);
    };

    let is_intact = was_clean_shutdown || is_same_boot(&own.os_boot_id);
    let names_record = (log.min_offset()..u64::MAX).contains(&own.last_record_phy_offset);
    if offsets_are_valid(log, &own)? {
        known.is_checkpointed_data_intact = is_intact;
        known.recovery_checkpoint = Some(own);
    } else if is_intact && names_record || !has_synced_part(log, &own)? {
        // A power cut does not explain the difference.
        known.is_other_log = true;
    } else if is_valid_scan_start(log, own.dispatch_synced_phy_offset)? {
        known.records_lost_after_phy_offset = Some(own.dispatch_synced_phy_offset);
    }
    Ok(known)
}

fn dispatch_to_index(
    index: &IndexService,
    position: u64,
    record: &StoredRecord<'_>,
) -> Result<(), StoreError> {
    let mut hashes = smallvec::SmallVec::new();
    let prefix = record::java_hash(record::java_hash(0, record.topic), "#");
    index_hashes(record, prefix, &mut hashes);
    let store_timestamp = record.store_timestamp;
    let requests = hashes.iter().map(|&hash| PendingIndexEntry {
        key_hash: hash,
        phy_offset: position,
        store_timestamp,
    });
    if index.submit(requests) >= REBUILD_BATCH {
        ignore_disk_full(index.write())?;
    }
    Ok(())
}

fn dispatch_to_queues(
    queues: &ConsumeQueueStore,
    record: &StoredRecord<'_>,
    config: &StoreConfig,
) -> Result<(), StoreError> {
    if let Some(own) = arrival(queues, record, config)?.filter(|own| !own.queue.is_light_queue) {
        queues.push(&own.queue, own.queue_offset, unit(&own))?;
        queues.sync_next_offset(&own.queue);
    }
    if queues.unwritten_units() >= REBUILD_BATCH {
        ignore_disk_full(queues.write_dirty(u64::MAX))?;
    }
    Ok(())
}

/// Ignores the error if the disk is full, because the data stays in memory. So a broker with a full
/// disk can start, serve consumers and vote in a dledger group.
pub(crate) fn ignore_disk_full(result: Result<(), StoreError>) -> Result<(), StoreError> {
    match result {
        Err(error) if error.is_disk_full() => {
            tracing::warn!(%error, "the disk is full");
            Ok(())
        }
        other => other,
    }
}

pub(crate) fn requests(
    arrival: &DispatchedMessage,
) -> impl Iterator<Item = PendingIndexEntry> + '_ {
    arrival
        .index_key_hashes
        .iter()
        .map(|hash| PendingIndexEntry {
            key_hash: *hash,
            phy_offset: arrival.phy_offset,
            store_timestamp: arrival.store_timestamp,
        })
}

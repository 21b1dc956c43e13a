//! Repairs the parts of the log that recovery needs, before the store is opened.
//!
//! Recovery can only skip a corrupted record, and adding that record later can take a rebuild of the
//! key index and the light queues. In a Raft log, recovery cannot even do that, and removes the rest
//! of the log. With the log repaired first, neither happens.

mod unreadable;

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use super::open::lock_and_check;
use super::retention::add_missing_oldest_files;
use super::{MessageStore, StoreDirLock, abort_file};
use crate::commit_log::frame::{self, RaftCompactionPointFile};
use crate::commit_log::record::HeaderCheck;
use crate::commit_log::repair::{LogCopy, LogRepairer, RepairOutcome, RepairPlan};
use crate::commit_log::scan::{is_valid_scan_start, with_verifier};
use crate::commit_log::segment::CommitLogSegments;
use crate::config::StoreConfig;
use crate::error::StoreError;
use crate::fs::disk::Disk;
use crate::recovery::checkpoint::{CheckpointReadResult, CrashRecoveryCheckpoint, is_same_boot};
use crate::recovery::flush_mark::CommitLogFlushStateFile;

/// The log of a store that is not open yet. The store stays locked until this value is dropped.
///
/// Only ranges before the durable end are repaired, and only if an intact record follows them. A log
/// whose very end is invalid may be an older copy. Recovery must see that, and report the loss.
/// [`Self::open_unreadable`] makes an exception for blocks that the disk cannot read.
pub struct StoppedLog {
    log: CommitLogSegments,
    /// The durable end, or the end of the last file if that comes first.
    end: u64,
    durable_end: u64,
    root: PathBuf,
    _store_dir_lock: StoreDirLock,
}

impl StoppedLog {
    fn open(config: &StoreConfig, disk: &Arc<dyn Disk>) -> Result<Self, StoreError> {
        let store_dir_lock = lock_and_check(config)?;
        let (_, flush_state) = CommitLogFlushStateFile::open(Arc::clone(disk), &config.root)?;
        let durable_end = flush_state.map_or(0, |state| state.flushed_offset);

        // The log knows where it starts, so its first files can be found missing too.
        let directory = config.commit_log_dir();
        let log = CommitLogSegments::open(directory, config.segment_size, Arc::clone(disk))?;
        if config.raft_log.is_some() {
            let (_, start) = RaftCompactionPointFile::read(log.dir())?;
            log.extend_back_to(start)?;
        } else if let Some(state) = flush_state {
            add_missing_oldest_files(&log, config, state.log_start)?;
        }

        Ok(Self {
            end: durable_end.min(log.last_end()),
            log,
            durable_end,
            root: config.root.clone(),
            _store_dir_lock: store_dir_lock,
        })
    }

    /// Verifies the parts of the log that recovery will read. Returns `None` if they are intact, or
    /// if this broker has never synced the log. Blocks.
    ///
    /// # Errors
    ///
    /// If the store is in use or of another kind, or if its files cannot be opened or read.
    pub fn open_if_corrupted(
        config: &StoreConfig,
        disk: &Arc<dyn Disk>,
    ) -> Result<Option<Self>, StoreError> {
        let stopped = Self::open(config, disk)?;
        if stopped.durable_end == 0 {
            return Ok(None);
        }

        stopped.list_corrupted_file_starts(config)?;
        let replay_start = stopped.replay_start(config)?;
        stopped.list_corruption(replay_start..stopped.end)?;
        Ok(stopped.range_before(u64::MAX).map(|_| stopped))
    }

    /// Lists the files that do not begin with an intact record, because recovery reads that record
    /// of each file. In a plain log, a missing file does not hinder recovery, and is repaired later.
    fn list_corrupted_file_starts(&self, config: &StoreConfig) -> Result<(), StoreError> {
        for segment in self.log.all() {
            let start = segment.base_offset;
            let needs_repair = if segment.is_missing {
                config.raft_log.is_some()
            } else {
                !is_valid_scan_start(&self.log, start).unwrap_or(false)
            };
            if needs_repair {
                self.list_corruption(start..start + 1)?;
            }
        }
        Ok(())
    }

    /// Returns the start of a record or of a file, after which recovery reads the whole log.
    fn replay_start(&self, config: &StoreConfig) -> Result<u64, StoreError> {
        let file_start = |end: u64| {
            let last_byte = end.saturating_sub(1);
            last_byte - last_byte % self.log.segment_size()
        };
        // Recovery treats an unreadable checkpoint like a missing one.
        let checkpoint = match CrashRecoveryCheckpoint::read(&config.root) {
            Err(error) if error.is_device_error() => CheckpointReadResult::Unavailable,
            result => result?,
        };
        let CheckpointReadResult::Valid(offsets) = checkpoint else {
            return Ok(file_start(self.end));
        };

        let was_clean = !self.log.disk.exists(&abort_file(config)).unwrap_or(true);
        let dispatched_end = offsets.dispatched_phy_offset;
        let mut start = if was_clean || is_same_boot(&offsets.os_boot_id) {
            dispatched_end
        } else {
            offsets.dispatch_synced_phy_offset
        };

        // After a crash, the key index and the table of queues end at their last sync.
        if !was_clean {
            start = start.min(offsets.queue_table_end_phy_offset);
        }

        // Recovery identifies the log by the last dispatched record. In a Raft log, it also follows
        // the headers of the entries up to that record.
        start = start.min(offsets.last_record_phy_offset);
        if config.raft_log.is_some()
            && dispatched_end > self.log.min_offset()
            && !frame::has_frame_ending_at(&self.log, dispatched_end).unwrap_or(false)
        {
            start = start.min(file_start(dispatched_end));
        }
        Ok(start)
    }

    /// Lists the corrupted ranges that overlap `range`, except for one at the very end of the log.
    fn list_corruption(&self, range: Range<u64>) -> Result<(), StoreError> {
        let range = range.start.max(self.log.min_offset())..range.end.min(self.end);
        if range.is_empty() {
            return Ok(());
        }

        let search = self.repairer().with_tolerant_verifier(|verifier| {
            let start = match verifier.item_end(range.start)? {
                Some(_) => range.start,
                None => verifier.span_around(range.start)?.range.start,
            };
            verifier.corrupted_spans(start..range.end)
        });
        let (spans, _) = search.map_err(self.read_error())?;

        for span in spans.into_iter().filter(|span| span.end < self.end) {
            if let Some(segment) = self.log.at(span.start) {
                self.log.corrupted_ranges.add(span, &segment.path);
            }
        }
        Ok(())
    }

    /// Returns the last corrupted range that starts before `position`. Repair the ranges from last
    /// to first, because the records after a range show which copies of it belong to this log.
    pub fn range_before(&self, position: u64) -> Option<Range<u64>> {
        let listed = self.log.corrupted_ranges.report().awaiting_repair;
        let mut ranges = listed.into_iter().map(|listed| listed.range);
        ranges.rfind(|range| range.start < position)
    }

    /// Plans the repair of the listed range that begins at `start`. Returns `None` if that range
    /// cannot be repaired before recovery. Blocks.
    ///
    /// # Errors
    ///
    /// If the log cannot be read.
    pub fn plan_repair(&self, start: u64) -> Result<Option<RepairPlan>, StoreError> {
        let plan = self.repairer().plan_anchored(start);
        let plan = plan.map_err(self.read_error())?;
        Ok(plan.filter(|plan| plan.corrupted.start == start))
    }

    /// Whether only the body of one record is corrupted in `range`. Recovery keeps such a record,
    /// even in a Raft log. Blocks.
    pub fn is_only_body_corrupted(&self, range: &Range<u64>) -> bool {
        with_verifier(&self.log, self.end, |verifier| {
            let record = verifier.unverified_record(range.start).ok().flatten();
            record.is_some_and(|bytes| {
                bytes.len() as u64 == range.end - range.start
                    && HeaderCheck::of(bytes) == HeaderCheck::Intact
            })
        })
    }

    /// Repairs the range of `plan` from `copy`, like [`MessageStore::repair`]. Blocks.
    ///
    /// # Errors
    ///
    /// If the log cannot be read, written or synced.
    pub fn repair(&self, plan: &RepairPlan, copy: &LogCopy) -> Result<RepairOutcome, StoreError> {
        let repairer = self.repairer();
        let needs_anchor = true;
        let choice = repairer.choose_items(plan, copy, needs_anchor);
        let items = match choice.map_err(self.read_error())? {
            Ok(items) => items,
            Err(outcome) => return Ok(outcome),
        };

        self.overwrite(plan, items.iter().map(|item| copy.piece(plan, item)))?;
        repairer
            .finish(plan, items.len())
            .map_err(self.read_error())?;
        Ok(RepairOutcome::Repaired)
    }

    /// Returns up to `max_bytes` unverified bytes from `position` on, for the repair of another
    /// member's log. The bytes end with their file, and there are none if that file is missing.
    /// Blocks.
    ///
    /// # Errors
    ///
    /// If the log cannot be read.
    pub fn read_range(&self, position: u64, max_bytes: usize) -> Result<Vec<u8>, StoreError> {
        if self.log.at(position).is_none_or(|file| file.is_missing) {
            return Ok(Vec::new());
        }

        let mut bytes = vec![0; max_bytes];
        let read = self.log.read_unreported(position, &mut bytes);
        bytes.truncate(read.map_err(self.read_error())?);
        Ok(bytes)
    }

    /// Writes each piece at its position in the corrupted range of `plan`, and syncs the file.
    fn overwrite<'a>(
        &self,
        plan: &RepairPlan,
        pieces: impl Iterator<Item = (u64, &'a [u8])>,
    ) -> Result<(), StoreError> {
        // Nobody can tell which records an unreadable page had after the durable end.
        if plan.replaces_page_past(self.durable_end) {
            CommitLogFlushStateFile::record_loss(Arc::clone(&self.log.disk), &self.root)?;
        }

        let repairer = self.repairer();
        let segment = repairer.segment_for(plan)?;
        repairer.write(plan, &segment, pieces, segment.end() <= self.end)?;
        self.log
            .sync(&segment)
            .map_err(|e| StoreError::sync(&segment.path, e))
    }

    /// The number of repairs so far. Pass it to [`MessageStore::count_earlier_repairs`].
    pub fn repaired_count(&self) -> u64 {
        self.log.corrupted_ranges.report().repaired_count
    }

    fn repairer(&self) -> LogRepairer<'_> {
        LogRepairer {
            log: &self.log,
            end: self.end,
        }
    }

    fn read_error(&self) -> impl FnOnce(io::Error) -> StoreError {
        |error| StoreError::io("read", self.log.dir(), error)
    }
}

impl MessageStore {
    /// Adds the repairs of a [`StoppedLog`] to this store's [report](Self::corruption_report).
    pub fn count_earlier_repairs(&self, count: u64) {
        self.log
            .corrupted_ranges
            .count(|totals| totals.repaired_count += count);
        if count > 0 {
            self.report_repaired_file(self.log.dir());
        }
    }
}

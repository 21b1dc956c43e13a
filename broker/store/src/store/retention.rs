//! Deletes old log files, by age or because the disk is too full, and refuses writes if the disk is
//! nearly full.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use crate::commit_log::scan::is_valid_scan_start;
use crate::commit_log::segment::CommitLogSegments;
use crate::config::StoreConfig;
use crate::error::{NotWritableReason, StoreError, error_chain};
use crate::fs::disk::{Disk, DiskUsage};
use crate::put::AppendPriority;
use crate::recovery::checkpoint::{CheckpointReadResult, CrashRecoveryCheckpoint};
use crate::store::MessageStore;
use crate::store::dynamic_config::DynamicStoreConfig;

/// The number of bytes on the disk that no append may use. They are kept for queue files and
/// metadata files. On a small disk, 1 % of the disk's size is kept instead.
const SPARE_BYTES: u64 = 8 << 20;

fn modified_ms(disk: &dyn Disk, path: &Path) -> io::Result<i64> {
    let modified = disk.metadata(path)?.modified()?;
    Ok(modified
        .duration_since(SystemTime::UNIX_EPOCH)
        .map_or(0, |since_epoch| {
            i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX)
        }))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SegmentDeletionReason {
    Expired,
    Forced,
    /// The file is missing, and no other member has a copy.
    Missing,
}

/// Adds placeholders for the oldest files of a plain log if they are missing, so that they are
/// repaired. `recorded_start` is where the log started when this broker last used it.
///
/// Returns false if files are missing, but count as expired.
pub(super) fn add_missing_oldest_files(
    log: &CommitLogSegments,
    config: &StoreConfig,
    recorded_start: u64,
) -> Result<bool, StoreError> {
    let missing_bytes = log.min_offset().saturating_sub(recorded_start);
    if missing_bytes == 0 {
        return Ok(true);
    }

    // Apache's broker does not record which files it deletes.
    let offsets = CrashRecoveryCheckpoint::read(&config.root);
    let was_used_by_apache = matches!(offsets, Ok(CheckpointReadResult::Outdated));

    // Administrators delete the oldest files to free a full disk. Copying them back would undo that.
    let limits = DynamicStoreConfig::new(config);
    let max_percent = limits
        .clean_forcibly_percent()
        .unwrap_or_else(|| limits.warning_level_percent());
    let mut usage = log.disk.usage(log.dir()).unwrap_or_default();
    usage.free_bytes = usage.free_bytes.saturating_sub(missing_bytes);
    let is_short_of_space = usage.ratio() * 100.0 > max_percent;

    // Recovery removes missing files that no record follows, which would move the log's end back.
    let has_record = log
        .all()
        .iter()
        .any(|segment| is_valid_scan_start(log, segment.base_offset).unwrap_or(false));

    if has_record && !was_used_by_apache && !is_short_of_space {
        log.extend_back_to(recorded_start)?;
    }
    Ok(log.min_offset() <= recorded_start)
}

impl MessageStore {
    /// The usage of the disk that contains `path`, or zeros if it cannot be measured. As in
    /// upstream (`UtilAll.getDiskPartitionSpaceUsedPercent`), a failed measurement is only logged:
    /// the zeros cause no message to be rejected or deleted.
    pub(crate) fn disk_usage(&self, path: &Path) -> DiskUsage {
        self.disk.usage(path).unwrap_or_else(|error| {
            self.disk_usage_error_logger.of_disk_usage(path, &error);
            DiskUsage::default()
        })
    }

    /// The usage in per cent of the log's disk or of the store's disk, whichever is fuller.
    fn disk_percent(&self) -> f64 {
        let log = self.disk_usage(self.log.dir()).ratio();
        let root = self.disk_usage(&self.config.root).ratio();
        log.max(root) * 100.0
    }

    /// Like [`MessageStore::writable`], but for an append that may use the disk's reserve. `bytes`
    /// returns the size of the append, and is called only while the disk is full.
    ///
    /// # Errors
    ///
    /// The same as for [`MessageStore::writable`], except that a full disk is not an error if the
    /// append fits into the reserve.
    #[inline]
    pub fn check_writable(
        &self,
        priority: AppendPriority,
        bytes: impl FnOnce() -> usize,
    ) -> Result<(), NotWritableReason> {
        match self.writable() {
            Err(NotWritableReason::DiskFull(_))
                if self.fits_in_reserve(priority, bytes() as u64) =>
            {
                Ok(())
            }
            other => other,
        }
    }

    /// Whether `bytes` fit into the disk's reserve. `priority` determines how much of the reserve
    /// the append may use.
    #[cold]
    fn fits_in_reserve(&self, priority: AppendPriority, bytes: u64) -> bool {
        let off_limits_percent = match priority {
            AppendPriority::Producer => return false,
            AppendPriority::FollowUp => (100.0 - self.dynamic_config.warning_level_percent()) / 2.0,
            AppendPriority::Essential => 0.0,
        };

        let usage = self.disk_usage(self.log.dir());
        let one_percent = usage.total_bytes / 100;
        let off_limits_bytes = SPARE_BYTES
            .min(one_percent)
            .max((one_percent as f64 * off_limits_percent) as u64);

        let unwritten_bytes = self.appended_offset().saturating_sub(self.written_offset());
        usage.free_bytes > off_limits_bytes + unwritten_bytes + bytes
            && !self.is_write_postponed.load(Ordering::Acquire)
    }

    /// Pauses writes if the disk is fuller than `diskSpaceWarningLevelRatio`. Otherwise ends any
    /// pause, provided that the failed writes have succeeded by now.
    pub(crate) fn check_disk(&self) {
        let limit = self.dynamic_config.warning_level_percent();
        let percent = self.disk_percent();
        let is_full = percent > limit;

        // Return if nothing changes, which is the case in three situations:
        // - Writes are paused, and the failed writes are still outstanding.
        // - Writes are paused because of a full disk, and the disk is still full.
        // - Writes are not paused, and the disk is not full.
        if self.are_writes_paused.load(Ordering::Acquire) {
            let has_failed_writes = self.written_offset() < self.appended_offset()
                || self.is_background_write_failing.load(Ordering::Acquire);
            let was_full = matches!(*self.pause_reason.lock(), NotWritableReason::DiskFull(_));
            if has_failed_writes || (is_full && was_full) {
                return;
            }
        } else if !is_full {
            return;
        }

        if is_full {
            // Pause writes. If they were paused for another reason that is now gone, the full disk
            // becomes the new reason. That matters because only `DiskFull` lets the broker use the
            // reserved disk space, which it needs in order to free space.
            let text = format!("{percent:.1} % of the disk is used, the limit is {limit} %");
            tracing::error!(text, "writes are refused");
            self.pause_writes(NotWritableReason::DiskFull(text));
        } else {
            // The cause of the pause is gone, so resume writes.
            match *self.pause_reason.lock() {
                NotWritableReason::OutOfDescriptors => {
                    tracing::info!("files can be opened again, writes are accepted");
                }
                NotWritableReason::DeviceError(_) => {
                    tracing::info!("the disk works again, writes are accepted");
                }
                _ => tracing::info!("the disk has space again, writes are accepted"),
            }
            self.are_writes_paused.store(false, Ordering::Release);
        }
    }

    /// Makes the next retention check delete expired segments, regardless of the time of day. This
    /// serves the request DELETE_EXPIRED_COMMITLOG.
    pub fn delete_expired_now(&self) {
        self.is_manual_cleanup_requested
            .store(true, Ordering::Release);
    }

    /// Asks the guard that was set with [`Self::set_deletion_guard`] whether this part of the log
    /// may be deleted. This call may block.
    pub fn deletion_guard_allows(&self, file: Range<u64>) -> bool {
        match self.segment_deletion_predicate.get() {
            Some(guard) => guard(file),
            None => !self.config.requires_deletion_guard,
        }
    }

    /// Deletes the log segments that retention allows to be deleted. Also deletes the parts of the
    /// queues and the index that point into those segments.
    pub(crate) fn retention_round(&self) {
        if self.poisoned().is_some() {
            return;
        }

        // Read the clock once, because it can be set at any moment.
        let now = self.clock.now_ms();
        let clock_step = self
            .clock_step_detector
            .lock()
            .detect_step(now, self.clock.monotonic());
        if let Some(clock_step) = clock_step {
            self.move_file_times(clock_step, now);
        }

        let result = self
            .delete_segments(now)
            .and_then(|()| self.expire_if_pending());
        if let Err(error) = result {
            tracing::error!(
                error = error_chain(&error),
                "old files could not be deleted"
            );
        }
    }

    /// Corrects the modification times of the log's files after the clock has jumped by `step`
    /// milliseconds to `now`. Retention calculates the age of a file from its modification time.
    ///
    /// After a forward jump, the times of the files from before the jump are moved forward too.
    /// Otherwise recent files would expire at once.
    ///
    /// After a backward jump, a file's time is moved back only if it now lies in the future. That
    /// happens, for example, if the time was corrected after an earlier forward jump. Moving the
    /// other times back could cause files to be deleted too early.
    fn move_file_times(&self, step: i64, now: i64) {
        tracing::warn!(
            seconds = step / 1000,
            "the clock was set, correcting the files' modification times"
        );

        for segment in self.log.all() {
            let Ok(modified) = modified_ms(&*self.disk, &segment.path) else {
                continue;
            };

            let needs_correction = if step > 0 {
                modified <= now.saturating_sub(step)
            } else {
                modified > now
            };
            if !needs_correction {
                continue;
            }

            let corrected_ms = modified.saturating_add(step).max(0).unsigned_abs();
            let time = SystemTime::UNIX_EPOCH + Duration::from_millis(corrected_ms);
            if let Err(error) = segment.file.set_modified(time) {
                tracing::warn!(path = %segment.path.display(), %error, "could not correct a file's modification time, it may be deleted too early");
            }
        }
    }

    /// Deletes expired commit log segments, oldest first (upstream
    /// `CleanCommitLogService.deleteExpiredFiles`).
    ///
    /// Deletion runs at the configured hour, when the disk is too full, or on request. If the disk
    /// usage is above the limit for forced deletion, unexpired segments are deleted too.
    fn delete_segments(&self, now: i64) -> Result<(), StoreError> {
        let percent = self.disk_percent();
        let is_deletion_hour = self.dynamic_config.deletes_at(self.clock.local_hour());
        let is_disk_too_full = percent > self.dynamic_config.max_used_percent();
        let is_forced = self
            .dynamic_config
            .clean_forcibly_percent()
            .is_some_and(|limit| percent > limit);
        let is_requested = self
            .is_manual_cleanup_requested
            .swap(false, Ordering::AcqRel);

        // An earlier round may have failed to delete a file.
        self.log.finish_removal()?;

        if !(is_deletion_hour || is_disk_too_full || is_forced || is_requested) {
            return Ok(());
        }

        let mut deleted_count = 0;
        while deleted_count < self.config.delete_file_batch_max {
            let Some(deletion_reason) = self.reason_to_delete_oldest(is_forced, now)? else {
                break;
            };

            // Other services may still need records in the segment. The *deletion guard* asks them.
            let segment_start = self.log.min_offset();
            if !self.deletion_guard_allows(segment_start..segment_start + self.log.segment_size()) {
                break;
            }

            if deleted_count > 0 {
                // Pause, because deleting a large file keeps the file system busy.
                runtime::thread::sleep(self.config.delete_commit_log_files_interval);
            }

            // Sync the consume queues before deleting the segment. Otherwise a power cut could lose
            // queue entries that can no longer be rebuilt from the log, and a queue would restart
            // below the offsets that consumers have read.
            //
            // If the sync fails, delete the segment anyway, because a full disk may be the cause.
            if let Err(error) = self.sync_queues_up_to(segment_start + self.log.segment_size()) {
                tracing::warn!(
                    error = error_chain(&error),
                    "the queues could not be synced"
                );
            }

            let was_deleted =
                self.delete_oldest_segment(segment_start, deletion_reason, percent)?;
            if !was_deleted {
                break;
            }
            deleted_count += 1;
        }
        Ok(())
    }

    /// Deletes the oldest segment, provided that it still starts at `segment_start`. Returns false
    /// if the segment must stay. `deletion_reason` and `percent`, the disk usage, are only logged.
    fn delete_oldest_segment(
        &self,
        segment_start: u64,
        deletion_reason: SegmentDeletionReason,
        percent: f64,
    ) -> Result<bool, StoreError> {
        // The log may have been reset to a new start since the caller chose the segment. The lock
        // prevents a reset from now on.
        let _resetting = self.commit_log_reset_lock.lock();
        if self.log.min_offset() != segment_start {
            return Ok(false);
        }
        let may_delete = self.prepare_raft_log_for_deletion()?;
        if !may_delete {
            return Ok(false);
        }

        self.flush_state_file
            .record_deletion(segment_start + self.log.segment_size());

        // `remove_first` returns false for the only segment of the log, which is never deleted.
        let removal = self.log.remove_first();
        if matches!(removal, Ok(false)) {
            return Ok(false);
        }

        // The queues and the index still point into the segment. Record that before returning an
        // error, because the segment has left the log even if its file could not be deleted.
        self.is_expiry_pending.store(true, Ordering::Release);
        removal?;

        let reason_text = match deletion_reason {
            SegmentDeletionReason::Expired => "it has expired",
            SegmentDeletionReason::Forced => "the disk is nearly full",
            SegmentDeletionReason::Missing => {
                tracing::warn!(
                    segment = segment_start,
                    "the oldest commit log file is missing and counts as expired, because no copy is available"
                );
                return Ok(true);
            }
        };
        tracing::info!(
            segment = segment_start,
            percent,
            "a commit log file was deleted, because {reason_text}"
        );
        Ok(true)
    }

    /// Lets the missing file at `segment_start` expire if it is the oldest one, and returns whether
    /// it has. The next round of retention removes its queue entries.
    pub(super) fn expire_missing_segment(&self, segment_start: u64) -> Result<bool, StoreError> {
        // Dispatching continues at the confirm offset, so that position must stay in the log.
        if segment_start + self.log.segment_size() > self.confirm_offset() {
            return Ok(false);
        }

        let reason = SegmentDeletionReason::Missing;
        let has_expired = self.delete_oldest_segment(segment_start, reason, self.disk_percent())?;
        self.log.corrupted_ranges.remove(0..self.log.min_offset());
        Ok(has_expired)
    }

    /// Prepares the deletion of the oldest segment, and returns whether it may be deleted.
    ///
    /// Only a Raft log needs preparation: it first writes to its `compacted` file which entries
    /// the deletion removes.
    fn prepare_raft_log_for_deletion(&self) -> Result<bool, StoreError> {
        match &self.raft_frame_index {
            Some(frames) => frames.compact_oldest_segment(|at| self.header_at(at)),
            None => Ok(true),
        }
    }

    /// Returns why the oldest segment may be deleted, or `None` if it must stay. A segment always
    /// stays until it is synced and its records have been dispatched to the queues and the index.
    /// In a Raft log, a segment also stays as long as its entries could still be truncated.
    fn reason_to_delete_oldest(
        &self,
        is_forced: bool,
        now: i64,
    ) -> Result<Option<SegmentDeletionReason>, StoreError> {
        let Some(oldest) = self.log.at(self.log.min_offset()) else {
            return Ok(None);
        };
        if oldest.end() > self.confirm_offset().min(self.flushed_offset())
            || oldest.end() >= self.deletable_below_phy_offset.load(Ordering::Acquire)
        {
            return Ok(None);
        }

        if is_forced {
            return Ok(Some(SegmentDeletionReason::Forced));
        }

        // A missing file may still be repaired. It is at least as old as the next file.
        let ranges = &self.log.corrupted_ranges;
        let may_be_repaired =
            ranges.are_reads_held() && ranges.around(oldest.base_offset).is_some();
        if oldest.is_missing && !may_be_repaired {
            return Ok(Some(SegmentDeletionReason::Expired));
        }
        let Some(file) = self.log.first_file() else {
            return Ok(Some(SegmentDeletionReason::Expired));
        };

        let modified = modified_ms(&*self.disk, &file.path)
            .map_err(|e| StoreError::io("look at", &file.path, e))?;
        let reserved_ms = self.dynamic_config.reserved_ms();
        Ok((now.saturating_sub(modified) > reserved_ms).then_some(SegmentDeletionReason::Expired))
    }

    /// Calls [`Self::expire`] if segments have been deleted. After a temporary error, the next
    /// round calls it again.
    fn expire_if_pending(&self) -> Result<(), StoreError> {
        if !self.is_expiry_pending.swap(false, Ordering::AcqRel) {
            return Ok(());
        }

        let result = self.expire();
        if result.as_ref().is_err_and(StoreError::is_retryable) {
            self.is_expiry_pending.store(true, Ordering::Release);
        }
        result
    }

    /// Removes the queue entries and index entries that point into deleted log segments.
    fn expire(&self) -> Result<(), StoreError> {
        let min = self.log.min_offset();
        let queues_result = match self.queues.expire(min) {
            // Only the index of the light queues reports damage here.
            Err(StoreError::Damaged(_)) => {
                self.request_light_queue_check();
                Ok(())
            }
            Err(error) if error.is_device_error() => {
                self.request_light_queue_check();
                Err(error)
            }
            result => result,
        };

        let index_result = self
            .index
            .as_ref()
            .map_or(Ok(()), |index| index.expire(min));
        queues_result.and(index_result)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{RaftLogOpenState, StoreConfig, SystemClock};

    #[test]
    fn entry_and_position_at_the_start_of_a_raft_log_belong_together_while_a_file_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = StoreConfig::new(dir.path());
        config.commit_log_path = Some(dir.path().join("log"));
        config.segment_size = 16 * 1024;
        config.max_message_size = 4 * 1024;
        config.raft_log = Some(RaftLogOpenState::default());
        let store = MessageStore::open(config, Arc::new(SystemClock)).unwrap();

        while store.written_offset() < 2 * store.segment_size() {
            store.append_entry(1, 1, &[7; 1_000]).unwrap();
            store.drive_blocking();
        }
        assert_eq!(store.log_start().1, 0);
        // Mark the entries of the first file as compacted, but stop before retention would delete
        // the file.
        assert!(store.prepare_raft_log_for_deletion().unwrap());
        assert_eq!(store.min_phy_offset(), 0);

        let (before, start) = store.log_start();
        let first = store.frame(before.index + 1).unwrap().unwrap();
        assert_eq!(start, first.phy_offset);
        assert_eq!(store.entry_end(before.index).unwrap(), Some(start));
    }
}

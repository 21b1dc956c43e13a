//! Deletes old log files, by age or because the disk is too full, and refuses writes if the disk is
//! nearly full.

use std::fs;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use crate::error::{NotWritableReason, StoreError, error_chain};
use crate::fs::disk::DiskUsage;
use crate::put::AppendPriorityOnFullDisk;
use crate::store::MessageStore;

/// No append uses the last bytes of the disk, which are for queues and metadata files. On a small
/// disk this is 1 %.
const SPARE_BYTES: u64 = 8 << 20;

fn modified_ms(path: &Path) -> io::Result<i64> {
    let modified = fs::metadata(path)?.modified()?;
    let since = modified.duration_since(SystemTime::UNIX_EPOCH);
    Ok(since.map_or(0, |since| {
        i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
    }))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SegmentDeletionReason {
    Expired,
    Forced,
}

impl MessageStore {
    /// Zeros if the disk cannot be measured. As upstream (`UtilAll.getDiskPartitionSpaceUsedPercent`),
    /// that is logged, and neither refuses messages nor deletes any.
    pub(crate) fn disk_usage(&self, path: &Path) -> DiskUsage {
        self.disk.usage(path).unwrap_or_else(|error| {
            self.disk_usage_error_logger.of_disk_usage(path, &error);
            DiskUsage::default()
        })
    }

    fn disk_percent(&self) -> f64 {
        let log = self.disk_usage(self.log.dir()).ratio();
        let root = self.disk_usage(&self.config.root).ratio();
        log.max(root) * 100.0
    }

    /// Like [`MessageStore::writable`], for an append that may use the disk's reserve. `bytes` is
    /// called only while the disk is full.
    ///
    /// # Errors
    ///
    /// As [`MessageStore::writable`], except for a full disk whose reserve has room.
    #[inline]
    pub fn check_writable(
        &self,
        priority: AppendPriorityOnFullDisk,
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

    #[cold]
    fn fits_in_reserve(&self, priority: AppendPriorityOnFullDisk, bytes: u64) -> bool {
        let kept_percent = match priority {
            AppendPriorityOnFullDisk::Producer => return false,
            AppendPriorityOnFullDisk::FollowUp => {
                (100.0 - self.dynamic_config.warning_level_percent()) / 2.0
            }
            AppendPriorityOnFullDisk::Essential => 0.0,
        };
        let usage = self.disk_usage(self.log.dir());
        let one_percent = usage.total_bytes / 100;
        let kept = SPARE_BYTES
            .min(one_percent)
            .max((one_percent as f64 * kept_percent) as u64);
        let unwritten = self.appended_offset().saturating_sub(self.written_offset());
        usage.free_bytes > kept + unwritten + bytes
            && !self.is_write_postponed.load(Ordering::Acquire)
    }

    /// Refuses producers above `diskSpaceWarningLevelRatio`, and accepts them again below.
    pub(crate) fn check_disk(&self) {
        let limit = self.dynamic_config.warning_level_percent();
        let percent = self.disk_percent();
        let full = percent > limit;
        if full == self.are_writes_paused.load(Ordering::Acquire) {
            return;
        }

        if full {
            let text = format!("{percent:.1} % of the disk is used, the limit is {limit} %");
            tracing::error!(text, "writes are refused");
            self.pause_writes(NotWritableReason::DiskFull(text));
        } else if self.written_offset() >= self.appended_offset() {
            // After a failed write, only a successful one ends the pause.
            match *self.pause_reason.lock() {
                NotWritableReason::OutOfDescriptors => {
                    tracing::info!("files can be opened again, writes are accepted");
                }
                _ => tracing::info!("the disk has space again, writes are accepted"),
            }
            self.are_writes_paused.store(false, Ordering::Release);
        }
    }

    /// Deletes expired segments at the next check, at any hour (request DELETE_EXPIRED_COMMITLOG).
    pub fn delete_expired_now(&self) {
        self.is_manual_cleanup_requested
            .store(true, Ordering::Release);
    }

    /// Whether the guard of [`Self::set_deletion_guard`] lets this part of the log go. May block.
    pub fn ask_deletion_guard(&self, file: Range<u64>) -> bool {
        match self.segment_deletion_predicate.get() {
            Some(guard) => guard(file),
            None => !self.config.requires_deletion_guard,
        }
    }

    pub(crate) fn retention_round(&self) {
        if self.poisoned().is_some() {
            return;
        }
        // Read the clock once, because it can be set at any moment.
        let now = self.clock.now_ms();
        let step = self
            .clock_step_detector
            .lock()
            .detect_step(now, self.clock.monotonic());
        if let Some(step) = step {
            self.move_file_times(step, now);
        }
        let result = self
            .delete_segments(now)
            .and_then(|n| if n > 0 { self.expire() } else { Ok(()) });
        if let Err(error) = result {
            tracing::error!(
                error = error_chain(&error),
                "old files could not be deleted"
            );
        }
    }

    /// Corrects the files' modification times after the clock was set, because a file's age is
    /// calculated from them. Without this, setting the clock forward would let new files expire at
    /// once. If the clock is set back afterwards, the times are moved back too. A step back alone
    /// changes no times, because files with earlier times could be deleted too early.
    fn move_file_times(&self, step: i64, now: i64) {
        tracing::warn!(
            seconds = step / 1000,
            "the clock was set, correcting the files' modification times"
        );
        for segment in self.log.all() {
            let Ok(modified) = modified_ms(&segment.path) else {
                continue;
            };
            let has_old_time = if step > 0 {
                modified <= now.saturating_sub(step)
            } else {
                modified > now
            };
            if !has_old_time {
                continue;
            }
            let moved = modified.saturating_add(step).max(0).unsigned_abs();
            let time = SystemTime::UNIX_EPOCH + Duration::from_millis(moved);
            if let Err(error) = segment.file.set_modified(time) {
                tracing::warn!(path = %segment.path.display(), %error, "could not correct a file's modification time, it may be deleted too early");
            }
        }
    }

    /// Deletes segments at the configured hour, if the disk is too full, or on request (upstream
    /// `CleanCommitLogService.deleteExpiredFiles`).
    fn delete_segments(&self, now: i64) -> Result<usize, StoreError> {
        let percent = self.disk_percent();
        let due = self.dynamic_config.deletes_at(self.clock.local_hour());
        let full = percent > self.dynamic_config.max_used_percent();
        let forced = self
            .dynamic_config
            .clean_forcibly_percent()
            .is_some_and(|limit| percent > limit);
        let asked = self
            .is_manual_cleanup_requested
            .swap(false, Ordering::AcqRel);
        if !(due || full || forced || asked) {
            return Ok(0);
        }
        let mut deleted = 0;
        while deleted < self.config.delete_file_batch_max {
            let Some(reason) = self.can_delete_oldest(forced, now)? else {
                break;
            };
            let first = self.log.min_offset();
            if !self.ask_deletion_guard(first..first + self.log.segment_size()) {
                break;
            }
            if deleted > 0 {
                // Pause, because deleting a large file keeps the file system busy.
                runtime::thread::sleep(self.config.delete_commit_log_files_interval);
            }
            // Queues that lost their entries in a power cut would begin anew below what consumers
            // have read: so they are on disk first. A disk that is too full for that is no reason
            // to keep what fills it.
            if let Err(error) = self.sync_queues_up_to(first + self.log.segment_size()) {
                tracing::warn!(
                    error = error_chain(&error),
                    "the queues could not be synced"
                );
            }
            let _resetting = self.commit_log_reset_lock.lock();
            if self.log.min_offset() != first || !self.compact_frames()? {
                break;
            }
            if !self.log.remove_first()? {
                break;
            }
            let reason = match reason {
                SegmentDeletionReason::Expired => "it has expired",
                SegmentDeletionReason::Forced => "the disk is nearly full",
            };
            tracing::info!(
                segment = first,
                percent,
                "a commit log file was deleted, because {reason}"
            );
            deleted += 1;
        }
        Ok(deleted)
    }

    /// In a Raft log, saves which entries are about to be deleted. Returns false if the segment
    /// must stay.
    fn compact_frames(&self) -> Result<bool, StoreError> {
        match &self.raft_frame_index {
            Some(frames) => frames.compact(|at| self.header_at(at)),
            None => Ok(true),
        }
    }

    /// Whether the oldest segment may be deleted. It must be synced, and queues and index must
    /// include its records.
    fn can_delete_oldest(
        &self,
        forced: bool,
        now: i64,
    ) -> Result<Option<SegmentDeletionReason>, StoreError> {
        let Some(first) = self.log.at(self.log.min_offset()) else {
            return Ok(None);
        };
        if first.end() > self.confirm_offset().min(self.flushed_offset())
            || first.end() >= self.deletable_below_phy_offset.load(Ordering::Acquire)
        {
            return Ok(None);
        }
        if forced {
            return Ok(Some(SegmentDeletionReason::Forced));
        }
        if first.is_missing {
            return Ok(Some(SegmentDeletionReason::Expired));
        }
        let modified =
            modified_ms(&first.path).map_err(|e| StoreError::io("look at", &first.path, e))?;
        let reserved = self.dynamic_config.reserved_ms();
        Ok((now.saturating_sub(modified) > reserved).then_some(SegmentDeletionReason::Expired))
    }

    fn expire(&self) -> Result<(), StoreError> {
        let min = self.log.min_offset();
        self.queues.expire(min)?;
        self.index
            .as_ref()
            .map_or(Ok(()), |index| index.expire(min))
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
        // The next step of retention would delete the file.
        assert!(store.compact_frames().unwrap());
        assert_eq!(store.min_phy_offset(), 0);

        let (before, start) = store.log_start();
        let first = store.frame(before.index + 1).unwrap().unwrap();
        assert_eq!(start, first.phy_offset);
        assert_eq!(store.entry_end(before.index).unwrap(), Some(start));
    }
}

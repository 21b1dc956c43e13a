//! Opens the files of a store and recovers them.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use super::retention::add_missing_oldest_files;
use super::{
    LastShutdown, MessageStore, StoreDirLock, abort_file, began_in_this_boot, create_abort_file,
    lock,
};
use crate::clock::Clock;
use crate::commit_log::frame;
use crate::commit_log::frame::RaftFramePositionIndex;
use crate::commit_log::record::END_FILE_MIN_BLANK;
use crate::commit_log::segment::CommitLogSegments;
use crate::config::StoreConfig;
use crate::consume_queue::ConsumeQueueStore;
use crate::consume_queue::light::{self, LightQueueIndex};
use crate::error::StoreError;
use crate::fs::disk::Disk;
use crate::index::{IndexService, IndexShutdownKind, index_dir};
use crate::recovery::checkpoint::{
    CrashRecoveryCheckpoint, StoreCheckpoint, StoreCheckpointFiles, boot_id, is_same_boot,
};
use crate::recovery::flush_mark::{self, CommitLogFlushStateFile, SavedCommitLogFlushState};
use crate::recovery::lost_tail::LostTailMarker;
use crate::recovery::{self, PreviousStop, StoreRecoveryResult, format_check, identity};
use crate::timer::{discard_unsynced_progress, timer_dir};

/// The ratio of the size of a commit log segment to the size of a journal file of the light queues.
const JOURNAL_FILES_PER_SEGMENT: u64 = 4;

/// The files of a store after recovery, before any thread uses them.
pub(super) struct RecoveredStoreComponents {
    pub(super) store_dir_lock: StoreDirLock,
    pub(super) log: Arc<CommitLogSegments>,
    pub(super) raft_frame_index: Option<RaftFramePositionIndex>,
    pub(super) queues: ConsumeQueueStore,
    pub(super) index: Option<IndexService>,
    pub(super) checkpoint_files: StoreCheckpointFiles,
    pub(super) checkpoint: StoreCheckpoint,
    pub(super) flush_state_file: CommitLogFlushStateFile,
    pub(super) recovery_result: StoreRecoveryResult,
    pub(super) last_shutdown: LastShutdown,
    pub(super) lost_tail: LostTailMarker,
    pub(super) flushed_offset: u64,
    pub(super) previous_run_end_phy_offset: u64,
}

impl MessageStore {
    /// Checks that this broker can open the store, without changing any file. [`Self::open`]
    /// performs the same check.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::Unsupported`] for a store of another kind. Returns
    /// [`StoreError::LogMissing`] if the log is missing and [`StoreConfig::allows_missing_log`] is
    /// not set. Also fails if a file cannot be read.
    pub fn check(config: &StoreConfig) -> Result<(), StoreError> {
        if !config.root.is_dir() {
            return Ok(());
        }
        format_check::check_supported_format(config)?;
        format_check::check_dledger_mode(config)?;
        if !config.allows_missing_log {
            identity::check_log_exists(config)?;
        }
        Ok(())
    }

    /// Whether the store found, when it was opened, that its log had been replaced by a different
    /// log. Any state that is kept elsewhere about the old log, such as epochs or a vote, does not
    /// apply to the new log.
    pub fn was_log_replaced(&self) -> bool {
        self.was_log_replaced
    }

    /// Whether the store found, when it was opened, that its log ends before records that had been
    /// synced. Unlike after a power cut, even a store with SYNC_FLUSH may then lack acknowledged
    /// messages.
    ///
    /// Each later start reports the loss again, as [`LastShutdown::PowerLost`] too, until
    /// [`Self::acknowledge_lost_records`] is called.
    pub fn has_lost_synced_records(&self) -> bool {
        self.has_lost_synced_records
    }

    /// Tells the store that the loss in [`Self::has_lost_synced_records`] is durably recorded
    /// wherever it matters. May block.
    pub fn acknowledge_lost_records(&self) {
        if self.has_lost_synced_records
            && let Err(error) = self.flush_state_file.clear_loss()
        {
            tracing::warn!(%error, "the next start will report the lost records again");
        }
    }

    /// Returns the lost-tail mark, which is set if the log may have lost records that consumers
    /// have already read. The mark is the position at which the log ended when the store noticed
    /// the possible loss.
    ///
    /// The store notices a power cut, a restored backup and a replaced log. The mark survives
    /// restarts, until [`Self::clear_lost_tail`] is called.
    pub fn lost_tail(&self) -> Option<u64> {
        self.lost_tail.get()
    }

    /// Sets the lost-tail mark, which records that another copy of the log may have been longer
    /// than this store's copy. May block.
    pub fn mark_lost_tail(&self) {
        self.lost_tail.set(self.appended_offset());
    }

    /// Clears the mark that [`Self::lost_tail`] reports. May block.
    pub fn clear_lost_tail(&self) {
        self.lost_tail.clear();
    }
}

impl RecoveredStoreComponents {
    /// Locks the store's directory, opens the store's files and recovers them. Finally creates the
    /// file `abort`, which marks the store as running. A clean shutdown removes that file.
    pub(super) fn open(
        config: &StoreConfig,
        clock: &Arc<dyn Clock>,
        disk: &Arc<dyn Disk>,
    ) -> Result<Self, StoreError> {
        let root = &config.root;
        let store_dir_lock = lock_and_check(config)?;

        // Phase 1: find out how the previous process ended.
        //
        // `flush_state` is what that process recorded about its syncs, and is `None` after a
        // reboot. If one of its writes or syncs failed (`io_failed`), the page cache may show data
        // that is not on disk.
        let (flush_state_file, saved_flush_state) =
            CommitLogFlushStateFile::open(Arc::clone(disk), root)?;
        let flush_state = saved_flush_state.filter(|state| state.is_from_this_boot);
        let io_failed = flush_state.is_some_and(|state| state.io_failed);
        let was_clean = !file_exists(&**disk, abort_file(config))? && !io_failed;
        if io_failed {
            drop_cached_queues_and_index(config, &**disk)?;
        }

        // Phase 2: open the files. `lost_tail` marks a log that may have lost its newest records.
        let recorded_start = saved_flush_state.map_or(u64::MAX, |state| state.log_start);
        let (log, compaction_point_file) = open_log(config, disk, recorded_start)?;
        let queues = open_queues(config, disk, &log)?;
        let lost_tail = open_lost_tail_marker(config, disk, &log)?;

        let (checkpoint_files, saved_checkpoint, mut recovery_checkpoint) =
            StoreCheckpointFiles::open(Arc::clone(disk), root)?;
        if io_failed && let Some(recovery_checkpoint) = &mut recovery_checkpoint {
            // After an I/O failure, unsynced data may be missing, just as after a power cut. Clear
            // the saved boot id, so that the recovery acts as if the machine had rebooted.
            recovery_checkpoint.os_boot_id = [0; 16];
        }

        let previous_run = PreviousStoreRunState::inspect(
            config,
            &log,
            recovery_checkpoint.as_ref(),
            was_clean,
            io_failed,
        );
        let index = open_index(config, disk, clock, &previous_run)?;

        // Phase 3: recover.
        //
        // Restore the timer progress before the recovery saves the new boot id, because a later
        // start can then no longer detect the power cut.
        if previous_run.last_shutdown() == LastShutdown::PowerLost {
            restore_timer_progress(config, &**disk)?;
        }

        // Find the end of the log, and make queues and index match it.
        let previous_stop =
            PreviousStop::new(was_clean, saved_flush_state, recovery_checkpoint.is_some());
        let recovery_result = recovery::recover(
            &log,
            &queues,
            index.as_ref(),
            config,
            previous_stop,
            &saved_checkpoint,
            recovery_checkpoint,
        )
        .map_err(|error| log.locate_read_error(error))?;
        let end = recovery_result.end_phy_offset;

        // If recovery found a different or shorter log than before, the log may lack records that
        // consumers have read. Treat that like a power cut.
        let last_shutdown =
            if recovery_result.was_log_replaced || recovery_result.has_lost_synced_records {
                LastShutdown::PowerLost
            } else {
                previous_run.last_shutdown()
            };

        // If the log may have lost its tail, now or earlier, store its current end in `lost_tail`.
        if last_shutdown == LastShutdown::PowerLost || lost_tail.get().is_some() {
            lost_tail.set(end);
        }

        // Apache's broker keeps light queues in separate files. Import them into this store's index
        // of light queues. If the disk is too full for that, the files stay, and the next start
        // tries again.
        recovery::ignore_disk_full(queues.import_light_queues(clock.now_ms()))?;

        // Phase 4: deal with the data that the previous process may have left unsynced.
        //
        // After an unclean stop, the next sync must include the queue files that it wrote.
        if !was_clean {
            queues.mark_all_unsynced();
        }

        // Find out how far the log is on disk. After an I/O failure, the log beyond that point is
        // written again and synced right away.
        let mut flushed_offset = certainly_flushed_offset(was_clean, flush_state, end, config)
            .max(log.min_offset().max(previous_stop.flushed_offset).min(end));
        flush_state_file.begin(
            log.min_offset(),
            flushed_offset,
            recovery_result.has_lost_synced_records,
        )?;
        if io_failed {
            log.rewrite_and_sync(flushed_offset, end)?;
            flushed_offset = end;
        }

        // If the previous process died but the machine did not reboot, the page cache may hold
        // unsynced data up to `end`. The kernel may already have failed to write that data, and a
        // sync alone would not retry. So the first flush writes the log again up to
        // `previous_run_end_phy_offset`. The value 0 means that nothing has to be written again.
        let previous_run_end_phy_offset = if was_clean || flush_state.is_none() {
            0
        } else {
            end
        };

        // Phase 5: index the entries of a Raft log, save the results of the recovery, and mark the
        // store as running.
        let raft_frame_index = compaction_point_file
            .map(|point| RaftFramePositionIndex::open(log.clone(), point, end))
            .transpose()
            .map_err(|error| log.locate_read_error(error))?;

        let checkpoint = invalidate_stale_checkpoints(
            &**disk,
            &checkpoint_files,
            &recovery_result,
            saved_checkpoint,
            config,
        )?;
        tracing::info!(
            clean = was_clean,
            min = log.min_offset(),
            end,
            records = recovery_result.scanned_record_count,
            queues = queues.count(),
            "the store is recovered"
        );
        mark_running(config, &**disk, last_shutdown)?;

        Ok(Self {
            store_dir_lock,
            log,
            raft_frame_index,
            queues,
            index,
            checkpoint_files,
            checkpoint,
            flush_state_file,
            recovery_result,
            last_shutdown,
            lost_tail,
            flushed_offset,
            previous_run_end_phy_offset,
        })
    }
}

fn file_exists(disk: &dyn Disk, path: PathBuf) -> Result<bool, StoreError> {
    disk.exists(&path)
        .map_err(|e| StoreError::io("look at", path, e))
}

/// Opens the marker file which remembers across restarts that the log may lack its *tail*, that is,
/// its newest records. Sets the marker if the log was restored from a backup.
///
/// Every broker writes the file `checkpoint`, but no backup contains it. So a log without that file
/// was restored. Call this function before that file is created.
fn open_lost_tail_marker(
    config: &StoreConfig,
    disk: &Arc<dyn Disk>,
    log: &CommitLogSegments,
) -> Result<LostTailMarker, StoreError> {
    let marker = LostTailMarker::open(Arc::clone(disk), &config.root)?;
    let was_restored = log.last_end() > 0 && !file_exists(&**disk, config.root.join("checkpoint"))?;
    if was_restored {
        // The marker stores the end of the log, which is known only after the recovery. Use 0 until
        // then.
        let placeholder_log_end = 0;
        marker.set(placeholder_log_end);
    }
    Ok(marker)
}

/// Resets the progress of timer delivery to its last synced state. A full disk is not an error.
fn restore_timer_progress(config: &StoreConfig, disk: &dyn Disk) -> Result<(), StoreError> {
    let directory = timer_dir(&config.root);
    let result = discard_unsynced_progress(disk, &directory)
        .map_err(|e| StoreError::io("restore the timer progress in", &directory, e));
    recovery::ignore_disk_full(result)?;
    Ok(())
}

/// Locks the directories of the store and of its log, and checks that this broker can open the
/// store.
pub(super) fn lock_and_check(config: &StoreConfig) -> Result<StoreDirLock, StoreError> {
    let root = &config.root;
    fs::create_dir_all(root).map_err(|e| StoreError::io("create", root, e))?;
    let mut store_dir_lock = lock(root)?;
    MessageStore::check(config)?;
    store_dir_lock.lock_log_dir(&config.commit_log_dir())?;
    Ok(store_dir_lock)
}

/// Evicts the queue files and the index files from the page cache. This also evicts any content
/// that failed to sync. Recovery then sees only what is on disk, and repairs the files as it would
/// after a power cut.
fn drop_cached_queues_and_index(config: &StoreConfig, disk: &dyn Disk) -> Result<(), StoreError> {
    let root = &config.root;
    for directory in [
        root.join("consumequeue"),
        root.join(light::DIRECTORY),
        index_dir(root),
    ] {
        flush_mark::drop_dir_page_cache(&directory, disk)
            .map_err(|e| StoreError::io("read", directory, e))?;
    }
    Ok(())
}

/// Opens the files of the commit log. For a Raft log, also returns the file that records up to
/// which point the log was compacted. `recorded_start` is the log's start in the file `flushed`.
fn open_log(
    config: &StoreConfig,
    disk: &Arc<dyn Disk>,
    recorded_start: u64,
) -> Result<
    (
        Arc<CommitLogSegments>,
        Option<frame::RaftCompactionPointFile>,
    ),
    StoreError,
> {
    let log = Arc::new(CommitLogSegments::open(
        config.commit_log_dir(),
        config.segment_size,
        disk.clone(),
    )?);
    let is_raft_log = config.raft_log.is_some();
    if !is_raft_log && !add_missing_oldest_files(&log, config, recorded_start)? {
        tracing::warn!(
            from = recorded_start,
            to = log.min_offset(),
            "the oldest commit log files were deleted while this broker was stopped, and count as expired"
        );
    }
    log.check_complete(is_raft_log)?;
    log.set_read_ahead(config.read_ahead);

    let compaction_point_file = match config.raft_log {
        Some(_) => {
            Some(frame::prepare_recovery(&log).map_err(|error| log.locate_read_error(error))?)
        }
        None => None,
    };

    if log.segment_size() < 2 * END_FILE_MIN_BLANK {
        return Err(StoreError::Invalid(format!(
            "commit log files of {} bytes are too small for a record",
            log.segment_size()
        )));
    }
    Ok((log, compaction_point_file))
}

/// Opens the consume queues and the index of the light queues.
fn open_queues(
    config: &StoreConfig,
    disk: &Arc<dyn Disk>,
    log: &Arc<CommitLogSegments>,
) -> Result<ConsumeQueueStore, StoreError> {
    // A crash may have interrupted the rebuild of an index.
    let unfinished_index = config.root.join(super::rebuild::DIRECTORY);
    let _ = crate::consume_queue::remove_directory(&**disk, &unfinished_index);

    let light_index = LightQueueIndex::open(
        config.root.join(light::DIRECTORY),
        log.segment_size() / JOURNAL_FILES_PER_SEGMENT,
        disk.clone(),
        config.enable_lmq,
    )?;
    ConsumeQueueStore::open(
        config.root.join("consumequeue"),
        config.consume_queue_file_size,
        disk.clone(),
        log.clone(),
        runtime::descriptors::cached_files(),
        config.delay_levels_ms.clone(),
        light_index,
    )
}

/// Opens the index of message keys, if it is enabled.
fn open_index(
    config: &StoreConfig,
    disk: &Arc<dyn Disk>,
    clock: &Arc<dyn Clock>,
    previous_run: &PreviousStoreRunState,
) -> Result<Option<IndexService>, StoreError> {
    if !config.message_index_enable {
        return Ok(None);
    }
    let index = IndexService::open(
        index_dir(&config.root),
        config.max_hash_slot_num,
        config.max_index_num,
        disk.clone(),
        clock.clone(),
        previous_run.index_shutdown_kind(),
    )?;
    Ok(Some(index))
}

/// Creates the file `abort`, which marks the store as running.
fn mark_running(
    config: &StoreConfig,
    disk: &dyn Disk,
    last_shutdown: LastShutdown,
) -> Result<(), StoreError> {
    // After a power loss, this broker must first inform the other brokers that messages may be
    // missing. So do not write the boot id into the `abort` file yet. This process might be killed
    // before it has informed the other brokers. Without the boot id, the next process then assumes
    // a power loss again, rather than a harmless kill.
    let boot = match last_shutdown {
        LastShutdown::PowerLost => None,
        LastShutdown::Clean | LastShutdown::Killed => Some(boot_id()),
    };
    create_abort_file(config, boot, disk)
        .map_err(|e| StoreError::io("create", abort_file(config), e))
}

/// Facts about the previous broker process, inferred from the store's files.
#[derive(Clone, Copy, Debug)]
pub(super) struct PreviousStoreRunState {
    pub(super) was_clean_shutdown: bool,
    /// Whether a write or a sync failed in the previous process.
    pub(super) io_failed: bool,
    pub(super) are_last_segments_missing: bool,
    /// A summary of the recovery checkpoint (the file `offsets`) that the previous process saved.
    /// `None` if there is no valid checkpoint.
    pub(super) saved_offsets: Option<SavedOffsetsSummary>,
    /// Whether the previous process was started after the machine's last boot.
    pub(super) started_since_os_boot: bool,
}

/// A summary of the recovery checkpoint (the file `offsets`) that the previous broker process
/// saved.
#[derive(Clone, Copy, Debug)]
pub(super) struct SavedOffsetsSummary {
    /// Whether the recovery checkpoint was saved after the machine's last boot.
    is_same_boot: bool,
    /// Queues and index were synced up to this position.
    synced_phy_offset: u64,
}

impl PreviousStoreRunState {
    /// Collects what the files show about the last process. Logs an error if the last files of the
    /// log are missing.
    fn inspect(
        config: &StoreConfig,
        log: &CommitLogSegments,
        saved_offsets: Option<&CrashRecoveryCheckpoint>,
        was_clean_shutdown: bool,
        io_failed: bool,
    ) -> Self {
        let offsets_past_end = saved_offsets
            .filter(|offsets| offsets.dispatched_phy_offset > log.last_end().max(log.min_offset()));
        if let Some(offsets) = offsets_past_end {
            tracing::error!(
                reached = offsets.dispatched_phy_offset,
                ends = log.last_end(),
                directory = %log.dir().display(),
                "the last files of the commit log are missing, with their messages"
            );
        }

        Self {
            was_clean_shutdown,
            io_failed,
            are_last_segments_missing: offsets_past_end.is_some(),
            saved_offsets: saved_offsets.map(|offsets| SavedOffsetsSummary {
                is_same_boot: is_same_boot(&offsets.os_boot_id),
                synced_phy_offset: offsets.dispatch_synced_phy_offset,
            }),
            started_since_os_boot: began_in_this_boot(config),
        }
    }

    pub(super) fn last_shutdown(&self) -> LastShutdown {
        // If the last log files are missing, report a power loss, even after a clean stop. As after
        // a power loss, slaves or other members may have messages that this log lacks.
        if self.are_last_segments_missing {
            return LastShutdown::PowerLost;
        }
        if self.was_clean_shutdown {
            return LastShutdown::Clean;
        }

        let saved_in_this_boot = self
            .saved_offsets
            .is_some_and(|offsets| offsets.is_same_boot);
        // If the machine has not been rebooted since the previous process ran, that process was
        // merely killed. The boot id in the saved offsets normally shows whether there was a
        // reboot. But a process that died shortly after its start has saved no offsets. In that
        // case, the file `abort` shows whether the process started after the last boot.
        if saved_in_this_boot || (self.started_since_os_boot && !self.io_failed) {
            LastShutdown::Killed
        } else {
            LastShutdown::PowerLost
        }
    }

    /// How the last process ended, as far as the recovery of the index is concerned.
    pub(super) fn index_shutdown_kind(&self) -> IndexShutdownKind {
        if self.was_clean_shutdown {
            return IndexShutdownKind::Clean;
        }
        match self.saved_offsets {
            Some(offsets) if !offsets.is_same_boot => {
                IndexShutdownKind::PowerLost(offsets.synced_phy_offset)
            }
            _ => IndexShutdownKind::Killed,
        }
    }
}

/// Returns the position up to which the log is certainly on disk. After a crash, the last part of
/// the log may exist only in the page cache.
///
/// `end` is the end of the log. `flush_state` is what the previous process recorded about its
/// syncs. It is `None` after a reboot, or if another broker implementation was the last to use the
/// store.
fn certainly_flushed_offset(
    was_clean: bool,
    flush_state: Option<SavedCommitLogFlushState>,
    end: u64,
    config: &StoreConfig,
) -> u64 {
    if was_clean {
        return end;
    }
    let recorded_offset = flush_state.map(|state| state.flushed_offset);

    // A Raft member must not count an entry as stored if a power cut could still remove the entry.
    // So it relies only on what was recorded, and otherwise treats the whole log as unsynced.
    if config.raft_log.is_some() {
        return recorded_offset.unwrap_or(0).min(end);
    }

    let Some(recorded_offset) = recorded_offset else {
        // No process has recorded how far the log is synced. Assume that only the last
        // `max_unflushed_bytes / 2` bytes can be unsynced.
        return end.saturating_sub(config.max_unflushed_bytes / 2);
    };

    // This broker never leaves more than `max_unsynced_bytes` unsynced. The recorded offset can be
    // further behind only if another broker implementation has appended to the log since. Assume the
    // same limit for that implementation.
    let max_unsynced_bytes = config.max_unflushed_bytes + config.tail_cache_bytes as u64;
    let min_flushed_offset = end.saturating_sub(max_unsynced_bytes);
    recorded_offset.max(min_flushed_offset).min(end)
}

/// Invalidates the checkpoint data on disk that recovery has found to be stale, before the store
/// writes anything new. Returns the updated `checkpoint`.
///
/// A store has two checkpoints:
/// - `checkpoint` is in Apache's format. Its *queue timestamp* (`logics_msg_timestamp`) is the time
///   up to which the consume queues are on disk.
/// - The *recovery checkpoint*, in the file `offsets`, tells this broker where to resume after a
///   crash.
pub(super) fn invalidate_stale_checkpoints(
    disk: &dyn Disk,
    files: &StoreCheckpointFiles,
    recovered: &StoreRecoveryResult,
    mut checkpoint: StoreCheckpoint,
    config: &StoreConfig,
) -> Result<StoreCheckpoint, StoreError> {
    if recovered.is_queue_timestamp_stale {
        // The queues were rebuilt and are not on disk yet. A queue timestamp of 0 says so, even to
        // a Java broker. `files.write` writes both checkpoints from one value, so wrap `checkpoint`
        // in an empty recovery checkpoint.
        checkpoint.logics_msg_timestamp = 0;
        let empty_recovery_checkpoint = CrashRecoveryCheckpoint {
            apache_checkpoint: checkpoint,
            ..CrashRecoveryCheckpoint::default()
        };
        files
            .write(&empty_recovery_checkpoint)
            .and_then(|()| files.sync())
            .map_err(|e| StoreError::io("write", config.root.join("checkpoint"), e))?;
    }

    if !recovered.was_recovery_checkpoint_valid {
        // The saved recovery checkpoint describes content that no longer exists. A power cut must
        // not bring it back, so sync the file.
        files
            .invalidate_recovery_checkpoint()
            .and_then(|()| files.sync())
            .map_err(|e| StoreError::io("write", config.root.join("offsets"), e))?;
        super::remove_queue_table(disk, config)?;
    }
    Ok(checkpoint)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEFT: PreviousStoreRunState = PreviousStoreRunState {
        was_clean_shutdown: false,
        io_failed: false,
        are_last_segments_missing: false,
        saved_offsets: Some(SavedOffsetsSummary {
            is_same_boot: true,
            synced_phy_offset: 70,
        }),
        started_since_os_boot: true,
    };

    #[test]
    fn a_stop_is_harmless_only_if_no_unsynced_data_can_be_missing() {
        let own = |offsets: Option<(bool, u64)>| PreviousStoreRunState {
            saved_offsets: offsets.map(|(is_same_boot, synced_phy_offset)| SavedOffsetsSummary {
                is_same_boot,
                synced_phy_offset,
            }),
            ..LEFT
        };
        for (case, left, stop) in [
            ("killed", LEFT, LastShutdown::Killed),
            (
                "closed",
                PreviousStoreRunState {
                    was_clean_shutdown: true,
                    ..LEFT
                },
                LastShutdown::Clean,
            ),
            (
                "restart of the machine",
                PreviousStoreRunState {
                    started_since_os_boot: false,
                    ..own(Some((false, 70)))
                },
                LastShutdown::PowerLost,
            ),
            (
                "killed at its start",
                own(Some((false, 70))),
                LastShutdown::Killed,
            ),
            ("killed at its first start", own(None), LastShutdown::Killed),
            (
                "a sync failed",
                PreviousStoreRunState {
                    io_failed: true,
                    ..own(Some((false, 70)))
                },
                LastShutdown::PowerLost,
            ),
            (
                "closed, then files were lost",
                PreviousStoreRunState {
                    was_clean_shutdown: true,
                    are_last_segments_missing: true,
                    ..LEFT
                },
                LastShutdown::PowerLost,
            ),
        ] {
            assert_eq!(left.last_shutdown(), stop, "{case}");
        }

        assert_eq!(
            own(Some((false, 70))).index_shutdown_kind(),
            IndexShutdownKind::PowerLost(70)
        );
        assert_eq!(own(None).index_shutdown_kind(), IndexShutdownKind::Killed);
    }
}

//! Opens the files of a store and recovers them.

use std::fs;
use std::sync::Arc;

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
use crate::index::{IndexService, LastShutdownForIndexRecovery, index_dir};
use crate::recovery::checkpoint::{
    CrashRecoveryCheckpoint, StoreCheckpoint, StoreCheckpointFiles, boot_id, is_same_boot,
};
use crate::recovery::flush_mark::{self, CommitLogFlushStateFile, SavedCommitLogFlushState};
use crate::recovery::lost_tail::LostTailMarker;
use crate::recovery::{self, StoreRecoveryResult, format_check, identity};

/// A file of the light queues' journal is this many times smaller than one of the log.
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
    /// Checks that this broker can open the store, and changes no file. [`Self::open`] does this,
    /// too.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unsupported`] for a store of another kind, [`StoreError::LogMissing`] unless
    /// [`StoreConfig::allows_missing_log`] is set, or if a file cannot be read.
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

    /// Whether this start has found another log than the one that the store had before. What is kept
    /// about that log elsewhere, such as its epochs or a vote, does not describe this one.
    pub fn was_log_replaced(&self) -> bool {
        self.was_log_replaced
    }

    /// If the log may have lost records that consumers have read: where it ended when that was
    /// noticed. The store notices a power cut, a restored backup and a log that was replaced. The
    /// suspicion outlasts restarts, until [`Self::clear_lost_tail`].
    pub fn lost_tail(&self) -> Option<u64> {
        self.lost_tail.get()
    }

    /// Notes that another copy of the log may have been longer than this one. May block.
    pub fn mark_lost_tail(&self) {
        self.lost_tail.set(self.appended_offset());
    }

    /// Ends [`Self::lost_tail`]. May block.
    pub fn clear_lost_tail(&self) {
        self.lost_tail.clear();
    }
}

impl RecoveredStoreComponents {
    pub(super) fn open(
        config: &StoreConfig,
        clock: &Arc<dyn Clock>,
        disk: &Arc<dyn Disk>,
    ) -> Result<Self, StoreError> {
        let root = config.root.clone();
        fs::create_dir_all(&root).map_err(|e| StoreError::io("create", &root, e))?;
        let mut root_lock = lock(&root)?;
        MessageStore::check(config)?;
        root_lock.include_log(&config.commit_log_dir())?;

        let (flush_mark, noted) = CommitLogFlushStateFile::open(&root)?;
        let io_failed = noted.is_some_and(|noted| noted.io_failed);
        let clean = !abort_file(config).exists() && !io_failed;
        if io_failed {
            // Remove unsynced content from the page cache. Queues and index are then repaired from
            // what is on disk, as after a power cut.
            let queues = ["consumequeue", light::DIRECTORY].map(|name| root.join(name));
            for directory in queues.into_iter().chain([index_dir(&root)]) {
                flush_mark::drop_dir_page_cache(&directory, &**disk)
                    .map_err(|e| StoreError::io("read", directory, e))?;
            }
        }
        let log = Arc::new(CommitLogSegments::open(
            config.commit_log_dir(),
            config.segment_size,
            disk.clone(),
        )?);
        log.check_complete(config.raft_log.is_some())?;
        log.set_read_ahead(config.read_ahead);
        let compacted = match config.raft_log {
            Some(_) => Some(frame::prepare(&log)?),
            None => None,
        };
        if log.segment_size() < 2 * END_FILE_MIN_BLANK {
            return Err(StoreError::Invalid(format!(
                "commit log files of {} bytes are too small for a record",
                log.segment_size()
            )));
        }
        let light = LightQueueIndex::open(
            root.join(light::DIRECTORY),
            log.segment_size() / JOURNAL_FILES_PER_SEGMENT,
            disk.clone(),
            config.enable_lmq,
        )?;
        let queues = ConsumeQueueStore::open(
            root.join("consumequeue"),
            config.consume_queue_file_size,
            disk.clone(),
            log.clone(),
            runtime::descriptors::cached_files(),
            config.delay_levels_ms.clone(),
            light,
        )?;

        // Every broker writes a checkpoint, and no backup contains one. The marker is set before
        // that file is created.
        let lost_tail = LostTailMarker::open(&root)?;
        if log.last_end() > 0 && !root.join("checkpoint").exists() {
            lost_tail.set(0);
        }

        let (files, checkpoint, mut own) = StoreCheckpointFiles::open(&root)?;
        if let Some(own) = own.as_mut().filter(|_| io_failed) {
            // Treat this like a power cut: data that was not synced may be missing, although the
            // machine kept running.
            own.os_boot_id = [0; 16];
        }
        let lost_end = own
            .as_ref()
            .filter(|own| own.dispatched_phy_offset > log.last_end().max(log.min_offset()));
        if let Some(own) = lost_end {
            tracing::error!(
                reached = own.dispatched_phy_offset,
                ends = log.last_end(),
                directory = %log.dir().display(),
                "the last files of the commit log are missing, with their messages"
            );
        }
        let left = PreviousStoreRunState {
            was_clean_shutdown: clean,
            io_failed,
            are_last_segments_missing: lost_end.is_some(),
            same_boot_and_synced_offset: own.as_ref().map(|own| {
                (
                    is_same_boot(&own.os_boot_id),
                    own.dispatch_synced_phy_offset,
                )
            }),
            started_since_os_boot: began_in_this_boot(config),
        };
        let index = if config.message_index_enable {
            let slots = config.max_hash_slot_num;
            let max = config.max_index_num;
            Some(IndexService::open(
                index_dir(&root),
                slots,
                max,
                disk.clone(),
                clock.clone(),
                left.index_shutdown_kind(),
            )?)
        } else {
            None
        };
        let recovered = recovery::recover(
            &log,
            &queues,
            index.as_ref(),
            config,
            (
                clean,
                noted.filter(|_| !io_failed).map_or(0, |n| n.flushed_offset),
            ),
            &checkpoint,
            own,
        )?;
        let end = recovered.end_phy_offset;

        let last_shutdown = if recovered.was_log_replaced {
            LastShutdown::PowerLost
        } else {
            left.last_shutdown()
        };
        if last_shutdown == LastShutdown::PowerLost || lost_tail.get().is_some() {
            lost_tail.set(end);
        }

        // After a failure the files stay, and the next start tries again.
        recovery::ignore_disk_full(queues.import_light_queues(clock.now_ms()))?;
        if !clean {
            queues.mark_all_unsynced();
        }
        let flushed = flushed(clean, noted, end, config);
        let flushed = flushed.max(log.min_offset().min(end));
        flush_mark.begin(flushed)?;
        let flushed_offset = if io_failed {
            log.rewrite_and_sync(flushed, end)?;
            end
        } else {
            flushed
        };
        let previous_process_end = if clean || noted.is_none() { 0 } else { end };
        let frames = match compacted {
            Some(compacted) => Some(RaftFramePositionIndex::open(log.clone(), compacted, end)?),
            None => None,
        };
        let checkpoint = persist_recovery(&files, &recovered, checkpoint, config)?;
        tracing::info!(
            clean,
            min = log.min_offset(),
            end,
            records = recovered.scanned_record_count,
            queues = queues.count(),
            "the store is recovered"
        );
        // After a power loss, other brokers must first be informed that messages may be missing. If
        // this process dies before that, the next one must not mistake the stop for a harmless one,
        // so no boot id is saved.
        let boot = match last_shutdown {
            LastShutdown::PowerLost => None,
            LastShutdown::Clean | LastShutdown::Killed => Some(boot_id()),
        };
        create_abort_file(config, boot, &**disk)
            .map_err(|e| StoreError::io("create", abort_file(config), e))?;

        Ok(Self {
            store_dir_lock: root_lock,
            log,
            raft_frame_index: frames,
            queues,
            index,
            checkpoint_files: files,
            checkpoint,
            flush_state_file: flush_mark,
            recovery_result: recovered,
            last_shutdown,
            lost_tail,
            flushed_offset,
            previous_run_end_phy_offset: previous_process_end,
        })
    }
}

/// What the last process left behind.
#[derive(Clone, Copy, Debug)]
pub(super) struct PreviousStoreRunState {
    pub(super) was_clean_shutdown: bool,
    /// A write or a sync of the process failed.
    pub(super) io_failed: bool,
    pub(super) are_last_segments_missing: bool,
    /// Our own offsets exist: were they saved since the machine started? And up to where were
    /// queues and index synced?
    pub(super) same_boot_and_synced_offset: Option<(bool, u64)>,
    /// The process began since the machine started.
    pub(super) started_since_os_boot: bool,
}

impl PreviousStoreRunState {
    pub(super) fn last_shutdown(&self) -> LastShutdown {
        match self.same_boot_and_synced_offset {
            // Slaves or other members may still have the missing messages.
            _ if self.are_last_segments_missing => LastShutdown::PowerLost,
            _ if self.was_clean_shutdown => LastShutdown::Clean,
            Some((true, _)) => LastShutdown::Killed,
            // A process that died shortly after its start has not saved any offsets yet.
            _ if self.started_since_os_boot && !self.io_failed => LastShutdown::Killed,
            _ => LastShutdown::PowerLost,
        }
    }

    /// The same for the index.
    pub(super) fn index_shutdown_kind(&self) -> LastShutdownForIndexRecovery {
        match self.same_boot_and_synced_offset {
            _ if self.was_clean_shutdown => LastShutdownForIndexRecovery::Clean,
            Some((false, synced)) => LastShutdownForIndexRecovery::PowerLost(synced),
            _ => LastShutdownForIndexRecovery::Killed,
        }
    }
}

/// Up to where the log is on disk for certain. After a crash, its end may exist only in the page
/// cache, and the first flush syncs it.
pub(super) fn flushed(
    clean: bool,
    noted: Option<SavedCommitLogFlushState>,
    end: u64,
    config: &StoreConfig,
) -> u64 {
    let is_raft_log = config.raft_log.is_some();
    match noted {
        _ if clean => end,
        Some(noted) if is_raft_log => noted.flushed_offset.min(end),
        // More is unsynced than one of our processes can leave. So another broker has written to
        // this log since, and only the last part may be unsynced.
        Some(noted) => {
            let bound = config.max_unflushed_bytes + config.tail_cache_bytes as u64;
            noted.flushed_offset.max(end.saturating_sub(bound)).min(end)
        }
        // In a dledger group, an entry must not be counted as stored if a power cut could still
        // remove it.
        None if is_raft_log => 0,
        None => end.saturating_sub(config.max_unflushed_bytes / 2),
    }
}

/// Saves what recovery found to be no longer valid, before new content takes its place. Returns the
/// checkpoint.
pub(super) fn persist_recovery(
    files: &StoreCheckpointFiles,
    recovered: &StoreRecoveryResult,
    mut checkpoint: StoreCheckpoint,
    config: &StoreConfig,
) -> Result<StoreCheckpoint, StoreError> {
    if recovered.queues_rebuilt {
        // The queues were rebuilt and are not on disk yet. With 0, a Java broker knows this too.
        checkpoint.logics_msg_timestamp = 0;
        let offsets = CrashRecoveryCheckpoint {
            checkpoint,
            ..CrashRecoveryCheckpoint::default()
        };
        files
            .write(&offsets)
            .and_then(|()| files.sync())
            .map_err(|e| StoreError::io("write", config.root.join("checkpoint"), e))?;
    }
    if !recovered.was_recovery_checkpoint_valid {
        // The offsets describe content that no longer exists.
        files
            .invalidate_offsets()
            .map_err(|e| StoreError::io("write", config.root.join("offsets"), e))?;
        super::remove_queue_table(config)?;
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
        same_boot_and_synced_offset: Some((true, 70)),
        started_since_os_boot: true,
    };

    #[test]
    fn a_stop_is_harmless_only_if_no_unsynced_data_can_be_missing() {
        let own = |same_boot_and_synced_offset| PreviousStoreRunState {
            same_boot_and_synced_offset,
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
            LastShutdownForIndexRecovery::PowerLost(70)
        );
        assert_eq!(
            own(None).index_shutdown_kind(),
            LastShutdownForIndexRecovery::Killed
        );
    }
}

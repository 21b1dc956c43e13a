//! Steps of [`Store::open_with_disk`](super::Store::open_with_disk).

use super::LastShutdown;
use crate::config::StoreConfig;
use crate::error::StoreError;
use crate::index::IndexShutdownKind;
use crate::recovery::RecoveryResult;
use crate::recovery::checkpoint::{CheckpointFiles, RecoveryOffsets, StoreCheckpoint};
use crate::recovery::flush_mark::FlushMarkState;

/// What the last process left behind.
#[derive(Clone, Copy, Debug)]
pub(super) struct PreviousRunState {
    /// The process closed the store.
    pub(super) clean: bool,
    /// A write or a sync of the process failed.
    pub(super) failed: bool,
    /// Log files are missing at the end.
    pub(super) lacks_end: bool,
    /// Our own offsets exist: were they saved since the machine started? And up to where were
    /// queues and index synced?
    pub(super) own: Option<(bool, u64)>,
    /// The process began since the machine started.
    pub(super) began_in_this_boot: bool,
}

impl PreviousRunState {
    pub(super) fn last_shutdown(&self) -> LastShutdown {
        match self.own {
            // Slaves or other members may still have the missing messages.
            _ if self.lacks_end => LastShutdown::PowerLost,
            _ if self.clean => LastShutdown::Clean,
            Some((true, _)) => LastShutdown::Killed,
            // A process that died shortly after its start has not saved any offsets yet.
            _ if self.began_in_this_boot && !self.failed => LastShutdown::Killed,
            _ => LastShutdown::PowerLost,
        }
    }

    /// The same for the index.
    pub(super) fn index_shutdown_kind(&self) -> IndexShutdownKind {
        match self.own {
            _ if self.clean => IndexShutdownKind::Clean,
            Some((false, synced)) => IndexShutdownKind::PowerLost(synced),
            _ => IndexShutdownKind::Killed,
        }
    }
}

/// Up to where the log is on disk for certain. After a crash, its end may exist only in the page
/// cache, and the first flush syncs it.
pub(super) fn flushed(
    clean: bool,
    noted: Option<FlushMarkState>,
    end: u64,
    config: &StoreConfig,
) -> u64 {
    let is_raft_log = config.frames.is_some();
    match noted {
        _ if clean => end,
        Some(noted) if is_raft_log => noted.flushed.min(end),
        // More is unsynced than one of our processes can leave. So another broker has written to
        // this log since, and only the last part may be unsynced.
        Some(noted) => {
            let bound = config.max_unflushed_bytes + config.tail_ring_bytes as u64;
            noted.flushed.max(end.saturating_sub(bound)).min(end)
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
    files: &CheckpointFiles,
    recovered: &RecoveryResult,
    mut checkpoint: StoreCheckpoint,
    config: &StoreConfig,
) -> Result<StoreCheckpoint, StoreError> {
    if recovered.queues_rebuilt {
        // The queues were rebuilt and are not on disk yet. With 0, a Java broker knows this too.
        checkpoint.logics_msg_timestamp = 0;
        let offsets = RecoveryOffsets {
            checkpoint,
            ..RecoveryOffsets::default()
        };
        files
            .write(&offsets)
            .and_then(|()| files.sync())
            .map_err(|e| StoreError::io("write", config.root.join("checkpoint"), e))?;
    }
    if !recovered.own_offsets_hold {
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

    const LEFT: PreviousRunState = PreviousRunState {
        clean: false,
        failed: false,
        lacks_end: false,
        own: Some((true, 70)),
        began_in_this_boot: true,
    };

    #[test]
    fn a_stop_is_harmless_only_if_no_unsynced_data_can_be_missing() {
        let own = |own| PreviousRunState { own, ..LEFT };
        for (case, left, stop) in [
            ("killed", LEFT, LastShutdown::Killed),
            (
                "closed",
                PreviousRunState {
                    clean: true,
                    ..LEFT
                },
                LastShutdown::Clean,
            ),
            (
                "restart of the machine",
                PreviousRunState {
                    began_in_this_boot: false,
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
                PreviousRunState {
                    failed: true,
                    ..own(Some((false, 70)))
                },
                LastShutdown::PowerLost,
            ),
            (
                "closed, then files were lost",
                PreviousRunState {
                    clean: true,
                    lacks_end: true,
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

//! Steps of [`Store::open_with_disk`](super::Store::open_with_disk).

use super::LastStop;
use crate::checkpoint::{Checkpoint, CheckpointFiles, Offsets};
use crate::config::StoreConfig;
use crate::error::Error;
use crate::flush_mark::Noted;
use crate::index_file::Stop;
use crate::recovery::Recovered;

/// What the last process left behind.
#[derive(Clone, Copy, Debug)]
pub(super) struct Left {
    /// The process closed the store.
    pub(super) clean: bool,
    /// A write or a sync of the process failed.
    pub(super) failed: bool,
    /// Log files are missing at the end.
    pub(super) lacks_end: bool,
    /// Our own offsets exist: were they saved since the machine started? And up to where were queues and index synced?
    pub(super) own: Option<(bool, u64)>,
    /// The process began since the machine started.
    pub(super) began_in_this_boot: bool,
}

impl Left {
    pub(super) fn last_stop(&self) -> LastStop {
        match self.own {
            // Slaves or other members may still have the missing messages.
            _ if self.lacks_end => LastStop::PowerLost,
            _ if self.clean => LastStop::Clean,
            Some((true, _)) => LastStop::Killed,
            // A process that died shortly after its start has not saved any offsets yet.
            _ if self.began_in_this_boot && !self.failed => LastStop::Killed,
            _ => LastStop::PowerLost,
        }
    }

    /// The same for the index.
    pub(super) fn stop_of_index(&self) -> Stop {
        match self.own {
            _ if self.clean => Stop::Clean,
            Some((false, synced)) => Stop::PowerLost(synced),
            _ => Stop::Killed,
        }
    }
}

/// Up to where the log is on disk for certain. After a crash, its end may exist only in the page cache, and the first
/// flush syncs it.
pub(super) fn flushed(clean: bool, noted: Option<Noted>, end: u64, config: &StoreConfig) -> u64 {
    let is_raft_log = config.frames.is_some();
    match noted {
        _ if clean => end,
        Some(noted) if is_raft_log => noted.flushed.min(end),
        // More is unsynced than one of our processes can leave. So another broker has written to this log since, and
        // only the last part may be unsynced.
        Some(noted) => {
            let bound = config.max_unflushed_bytes + config.tail_ring_bytes as u64;
            noted.flushed.max(end.saturating_sub(bound)).min(end)
        }
        // In a dledger group, an entry must not be counted as stored if a power cut could still remove it.
        None if is_raft_log => 0,
        None => end.saturating_sub(config.max_unflushed_bytes / 2),
    }
}

/// Saves what recovery found to be no longer valid, before new content takes its place. Returns the checkpoint.
pub(super) fn settle(
    files: &CheckpointFiles,
    recovered: &Recovered,
    mut checkpoint: Checkpoint,
    config: &StoreConfig,
) -> Result<Checkpoint, Error> {
    if recovered.queues_rebuilt {
        // The queues were rebuilt and are not on disk yet. With 0, a Java broker knows this too.
        checkpoint.logics_msg_timestamp = 0;
        let offsets = Offsets {
            checkpoint,
            ..Offsets::default()
        };
        files
            .write(&offsets)
            .and_then(|()| files.sync())
            .map_err(|e| Error::io("write", config.root.join("checkpoint"), e))?;
    }
    if !recovered.own_offsets_hold {
        // The offsets describe content that no longer exists.
        files
            .forget()
            .map_err(|e| Error::io("write", config.root.join("offsets"), e))?;
        super::forget_table(config)?;
    }
    Ok(checkpoint)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEFT: Left = Left {
        clean: false,
        failed: false,
        lacks_end: false,
        own: Some((true, 70)),
        began_in_this_boot: true,
    };

    #[test]
    fn a_stop_is_harmless_only_if_no_unsynced_data_can_be_missing() {
        let own = |own| Left { own, ..LEFT };
        for (case, left, stop) in [
            ("killed", LEFT, LastStop::Killed),
            (
                "closed",
                Left {
                    clean: true,
                    ..LEFT
                },
                LastStop::Clean,
            ),
            (
                "restart of the machine",
                Left {
                    began_in_this_boot: false,
                    ..own(Some((false, 70)))
                },
                LastStop::PowerLost,
            ),
            (
                "killed at its start",
                own(Some((false, 70))),
                LastStop::Killed,
            ),
            ("killed at its first start", own(None), LastStop::Killed),
            (
                "a sync failed",
                Left {
                    failed: true,
                    ..own(Some((false, 70)))
                },
                LastStop::PowerLost,
            ),
            (
                "closed, then files were lost",
                Left {
                    clean: true,
                    lacks_end: true,
                    ..LEFT
                },
                LastStop::PowerLost,
            ),
        ] {
            assert_eq!(left.last_stop(), stop, "{case}");
        }
        assert_eq!(own(Some((false, 70))).stop_of_index(), Stop::PowerLost(70));
        assert_eq!(own(None).stop_of_index(), Stop::Killed);
    }
}

//! Decides where recovery starts reading the log, in order to rebuild the consume queues and the
//! index.

use crate::recovery::checkpoint::CrashRecoveryCheckpoint;

/// The facts about the store that recovery collects before it scans the log.
#[derive(Clone, Debug, Default)]
pub(super) struct StoreRecoveryInputs {
    pub(super) min_phy_offset: u64,
    /// End of the last log file that has content.
    pub(super) last_segment_end: u64,
    pub(super) was_clean_shutdown: bool,
    /// The *saved offsets* from the file `offsets`, which say where recovery may start. They are
    /// present only if the log still contains the last record that they refer to.
    pub(super) matching_saved_offsets: Option<CrashRecoveryCheckpoint>,
    /// Whether all data that `matching_saved_offsets` describes is known to be intact. That is the
    /// case if the stop was clean, or if the machine has not been rebooted since the stop.
    pub(super) is_checkpointed_data_intact: bool,
    /// The position at which the synced part of the log ends. It is set only if the log still has
    /// all synced records, but has lost records after them.
    pub(super) records_lost_after_phy_offset: Option<u64>,
    /// Number of queues on disk.
    pub(super) queue_count: u64,
    /// Whether the saved offsets and the queues belong to another log. Recovery concludes this if
    /// they describe records that this log does not have.
    pub(super) is_other_log: bool,
}

/// Where recovery starts reading the log to rebuild the consume queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QueueRecoveryStart {
    At(u64),
    /// At the newest record that any queue points to.
    NewestInQueues,
    /// At the newest log file that is not newer than the checkpoint.
    ByCheckpoint,
}

impl StoreRecoveryInputs {
    /// Returns the saved offsets, provided that all data that they describe is known to be intact.
    pub(super) fn intact_offsets(&self) -> Option<&CrashRecoveryCheckpoint> {
        self.matching_saved_offsets
            .as_ref()
            .filter(|_| self.is_checkpointed_data_intact)
    }

    /// Whether the disk has fewer queues than the number that is recorded in the saved offsets.
    pub(super) fn lacks_queues(&self) -> bool {
        self.matching_saved_offsets
            .as_ref()
            .is_some_and(|offsets| self.queue_count < offsets.queue_count)
    }

    /// Returns where recovery starts reading the log to rebuild the consume queues.
    pub(super) fn queue_recovery_start(&self) -> QueueRecoveryStart {
        let has_no_offsets_or_queues =
            self.matching_saved_offsets.is_none() && self.queue_count == 0;
        if self.is_other_log || self.lacks_queues() || has_no_offsets_or_queues {
            return QueueRecoveryStart::At(self.min_phy_offset);
        }

        if let Some(offsets) = self.intact_offsets() {
            return QueueRecoveryStart::At(offsets.dispatched_phy_offset);
        }
        if let Some(offsets) = &self.matching_saved_offsets {
            return QueueRecoveryStart::At(offsets.dispatch_synced_phy_offset);
        }

        match self.records_lost_after_phy_offset {
            Some(synced_end) => QueueRecoveryStart::At(synced_end),
            None if self.was_clean_shutdown => QueueRecoveryStart::NewestInQueues,
            None => QueueRecoveryStart::ByCheckpoint,
        }
    }

    /// Returns where recovery starts reading the log to rebuild the index. `last_indexed` is the
    /// position of the newest record in the index.
    pub(super) fn index_recovery_start(
        &self,
        last_indexed: Option<u64>,
        is_newest_file_empty: bool,
    ) -> u64 {
        let start = match (last_indexed, &self.matching_saved_offsets) {
            // None of the dispatched records had a key.
            (None, Some(offsets)) if offsets.last_indexed_phy_offset == u64::MAX => {
                offsets.dispatched_phy_offset
            }
            (None, _) => self.min_phy_offset,
            // The newest index file is empty. The previous file may have filled up before all keys
            // of the last indexed record were added, so read that record again.
            (Some(position), _) if is_newest_file_empty => position,
            (Some(position), _) => match self.intact_offsets() {
                // The index still has every record that it had when the offsets were saved. So if a
                // dispatched record comes after the last indexed record, it has no keys. Recovery
                // can skip all such records.
                Some(offsets)
                    if offsets.last_indexed_phy_offset != u64::MAX
                        && position >= offsets.last_indexed_phy_offset =>
                {
                    offsets.dispatched_phy_offset.max(position)
                }
                _ => position,
            },
        };
        start.max(self.min_phy_offset)
    }

    /// Limits a start position to the range of the log. A position past the end means that log
    /// files were removed. The scan then starts at the beginning of the log, which is certain to be
    /// the start of a record.
    pub(super) fn clamp_to_log(&self, start: u64) -> u64 {
        if start > self.last_segment_end {
            self.min_phy_offset
        } else {
            start.max(self.min_phy_offset)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the inputs for a log that spans the positions 100 to 1000. Its queues were synced up
    /// to 700 and written up to 900.
    fn known() -> StoreRecoveryInputs {
        StoreRecoveryInputs {
            min_phy_offset: 100,
            last_segment_end: 1000,
            matching_saved_offsets: Some(CrashRecoveryCheckpoint {
                dispatched_phy_offset: 900,
                dispatch_synced_phy_offset: 700,
                queue_count: 4,
                last_indexed_phy_offset: 850,
                ..CrashRecoveryCheckpoint::default()
            }),
            is_checkpointed_data_intact: true,
            queue_count: 4,
            ..StoreRecoveryInputs::default()
        }
    }

    fn without_own() -> StoreRecoveryInputs {
        StoreRecoveryInputs {
            matching_saved_offsets: None,
            ..known()
        }
    }

    #[test]
    fn queue_recovery_starts_at_the_last_reliable_position() {
        for (case, known, start) in [
            ("killed or stopped", known(), QueueRecoveryStart::At(900)),
            (
                "power cut",
                StoreRecoveryInputs {
                    is_checkpointed_data_intact: false,
                    ..known()
                },
                QueueRecoveryStart::At(700),
            ),
            (
                "a queue is missing",
                StoreRecoveryInputs {
                    queue_count: 3,
                    ..known()
                },
                QueueRecoveryStart::At(100),
            ),
            (
                "no queue, nothing known",
                StoreRecoveryInputs {
                    queue_count: 0,
                    ..without_own()
                },
                QueueRecoveryStart::At(100),
            ),
            (
                "the newest records are lost",
                StoreRecoveryInputs {
                    records_lost_after_phy_offset: Some(700),
                    ..without_own()
                },
                QueueRecoveryStart::At(700),
            ),
            (
                "Apache's broker stopped",
                StoreRecoveryInputs {
                    was_clean_shutdown: true,
                    ..without_own()
                },
                QueueRecoveryStart::NewestInQueues,
            ),
            (
                "Apache's broker was killed",
                without_own(),
                QueueRecoveryStart::ByCheckpoint,
            ),
        ] {
            assert_eq!(known.queue_recovery_start(), start, "{case}");
        }
    }

    #[test]
    fn index_recovery_starts_at_the_last_indexed_record() {
        let no_keys = |recovery_offsets_intact| {
            let mut known = known();
            known
                .matching_saved_offsets
                .as_mut()
                .unwrap()
                .last_indexed_phy_offset = u64::MAX;
            StoreRecoveryInputs {
                is_checkpointed_data_intact: recovery_offsets_intact,
                ..known
            }
        };

        let after_power_cut = StoreRecoveryInputs {
            is_checkpointed_data_intact: false,
            ..known()
        };
        for (case, known, last, start) in [
            ("complete", known(), Some(850), 900),
            ("behind", known(), Some(400), 400),
            ("empty", known(), None, 100),
            ("no record had a key", no_keys(true), None, 900),
            ("power cut", after_power_cut, Some(850), 850),
            ("nothing known", without_own(), Some(850), 850),
            ("older than the log", without_own(), Some(20), 100),
        ] {
            assert_eq!(known.index_recovery_start(last, false), start, "{case}");
        }

        assert_eq!(known().index_recovery_start(Some(850), true), 850);
    }

    #[test]
    fn a_start_past_the_end_of_the_log_becomes_its_beginning() {
        assert_eq!(known().clamp_to_log(1001), 100);
        assert_eq!(known().clamp_to_log(1000), 1000);
        assert_eq!(known().clamp_to_log(50), 100);
    }
}

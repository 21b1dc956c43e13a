//! Decides where recovery starts to read the log for the queues and for the index.

use crate::recovery::checkpoint::RecoveryOffsets;

/// What is known before the log is read.
#[derive(Clone, Debug, Default)]
pub(super) struct StoreRecoveryInputs {
    /// Start of the log.
    pub(super) min: u64,
    /// End of the last log file that has content.
    pub(super) last_end: u64,
    /// The last process closed the store.
    pub(super) clean: bool,
    /// Our own offsets, if the last record that they name exists.
    pub(super) own: Option<RecoveryOffsets>,
    /// Everything that `own` names was written since the machine started, or by a clean stop.
    pub(super) own_is_whole: bool,
    /// If the newest records are lost, but not the synced ones: the end of the synced ones.
    pub(super) lost_behind: Option<u64>,
    /// Number of queues on disk.
    pub(super) queues: u64,
}

/// Where to start reading for the queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QueueRecoveryStartPoint {
    At(u64),
    /// At the newest record that a queue names.
    NewestInQueues,
    /// At the newest file that is not newer than the checkpoint.
    ByCheckpoint,
}

impl StoreRecoveryInputs {
    /// Our own offsets, if nothing that they name can be missing.
    pub(super) fn complete_offsets(&self) -> Option<&RecoveryOffsets> {
        self.own.as_ref().filter(|_| self.own_is_whole)
    }

    /// Whether there are fewer queues on disk than our own offsets name.
    pub(super) fn lacks_queues(&self) -> bool {
        self.own
            .as_ref()
            .is_some_and(|own| self.queues < own.queues)
    }

    pub(super) fn for_queues(&self) -> QueueRecoveryStartPoint {
        match (&self.own, self.complete_offsets()) {
            _ if self.lacks_queues() || (self.own.is_none() && self.queues == 0) => {
                QueueRecoveryStartPoint::At(self.min)
            }
            (_, Some(own)) => QueueRecoveryStartPoint::At(own.dispatched),
            (Some(own), None) => QueueRecoveryStartPoint::At(own.synced),
            (None, None) => match self.lost_behind {
                Some(synced) => QueueRecoveryStartPoint::At(synced),
                None if self.clean => QueueRecoveryStartPoint::NewestInQueues,
                None => QueueRecoveryStartPoint::ByCheckpoint,
            },
        }
    }

    /// `last` is the newest record in the index.
    pub(super) fn for_index(&self, last: Option<u64>) -> u64 {
        let start = match (last, &self.own) {
            // No record below `dispatched` had a key.
            (None, Some(own)) if own.index_last_phy == u64::MAX => own.dispatched,
            (None, _) => self.min,
            (Some(last), _) => match self.complete_offsets() {
                Some(own) if own.index_last_phy != u64::MAX && last >= own.index_last_phy => {
                    own.dispatched.max(last)
                }
                _ => last,
            },
        };
        start.max(self.min)
    }

    /// Moves a start into the log. If log files were removed, reading starts at the beginning,
    /// where a record is certain to start.
    pub(super) fn clamp_to_log(&self, start: u64) -> u64 {
        if start > self.last_end {
            self.min
        } else {
            start.max(self.min)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A log of 100 to 1000 whose queues were synced up to 700 and written up to 900.
    fn known() -> StoreRecoveryInputs {
        StoreRecoveryInputs {
            min: 100,
            last_end: 1000,
            own: Some(RecoveryOffsets {
                dispatched: 900,
                synced: 700,
                queues: 4,
                index_last_phy: 850,
                ..RecoveryOffsets::default()
            }),
            own_is_whole: true,
            queues: 4,
            ..StoreRecoveryInputs::default()
        }
    }

    fn without_own() -> StoreRecoveryInputs {
        StoreRecoveryInputs {
            own: None,
            ..known()
        }
    }

    #[test]
    fn queues_are_read_on_from_what_is_certain() {
        for (case, known, start) in [
            (
                "killed or stopped",
                known(),
                QueueRecoveryStartPoint::At(900),
            ),
            (
                "power cut",
                StoreRecoveryInputs {
                    own_is_whole: false,
                    ..known()
                },
                QueueRecoveryStartPoint::At(700),
            ),
            (
                "a queue is missing",
                StoreRecoveryInputs {
                    queues: 3,
                    ..known()
                },
                QueueRecoveryStartPoint::At(100),
            ),
            (
                "no queue, nothing known",
                StoreRecoveryInputs {
                    queues: 0,
                    ..without_own()
                },
                QueueRecoveryStartPoint::At(100),
            ),
            (
                "the newest records are lost",
                StoreRecoveryInputs {
                    lost_behind: Some(700),
                    ..without_own()
                },
                QueueRecoveryStartPoint::At(700),
            ),
            (
                "Apache's broker stopped",
                StoreRecoveryInputs {
                    clean: true,
                    ..without_own()
                },
                QueueRecoveryStartPoint::NewestInQueues,
            ),
            (
                "Apache's broker was killed",
                without_own(),
                QueueRecoveryStartPoint::ByCheckpoint,
            ),
        ] {
            assert_eq!(known.for_queues(), start, "{case}");
        }
    }

    #[test]
    fn the_index_is_read_on_from_its_last_record() {
        let no_keys = |own_is_whole| {
            let mut known = known();
            known.own.as_mut().unwrap().index_last_phy = u64::MAX;
            StoreRecoveryInputs {
                own_is_whole,
                ..known
            }
        };
        let after_power_cut = StoreRecoveryInputs {
            own_is_whole: false,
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
            assert_eq!(known.for_index(last), start, "{case}");
        }
    }

    #[test]
    fn a_start_behind_the_log_is_its_beginning() {
        assert_eq!(known().clamp_to_log(1001), 100);
        assert_eq!(known().clamp_to_log(1000), 1000);
        assert_eq!(known().clamp_to_log(50), 100);
    }
}

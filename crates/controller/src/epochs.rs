//! Where each epoch begins in a member's log, and where two logs diverge (Kafka's KIP-101).

use serde::{Deserialize, Serialize};

/// The beginning of an epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MasterEpochStartOffset {
    /// The epoch.
    pub epoch: u64,
    /// The end of the master's log at the time of its election, in bytes.
    #[serde(rename = "start")]
    pub start_offset: u64,
}

/// The error for a text that is not in the format that [`MasterEpochHistory::encode`] writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("its count, checksum or order is wrong")]
pub struct EpochHistoryParseError;

/// The epochs of a log, oldest first. Their numbers may have gaps. A slave copies its master's
/// history, so the last epochs may begin past the end of the slave's log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MasterEpochHistory(Vec<MasterEpochStartOffset>);

impl MasterEpochHistory {
    /// Parses upstream's `epochFileCheckpoint` (`CheckpointFile`, `EpochFileCache`): a line with
    /// the number of epochs, a line with a checksum, and a line `epoch-start` for each epoch.
    ///
    /// # Errors
    ///
    /// If the text is damaged.
    pub fn decode(text: &str) -> Result<Self, EpochHistoryParseError> {
        let lines: Vec<&str> = text.lines().collect();
        let [count, stored_checksum, entry_lines @ ..] = &lines[..] else {
            return Err(EpochHistoryParseError);
        };

        let parse_entry = |line: &&str| {
            let (epoch, start) = line.split_once('-')?;
            let epoch = epoch.parse().ok()?;
            let start_offset = start.parse().ok()?;
            Some(MasterEpochStartOffset {
                epoch,
                start_offset,
            })
        };
        let list: Vec<_> = entry_lines
            .iter()
            .map(parse_entry)
            .collect::<Option<_>>()
            .ok_or(EpochHistoryParseError)?;

        let is_intact = count.parse() == Ok(list.len())
            && stored_checksum.parse() == Ok(checksum(&list_lines(&list)))
            && list.is_sorted_by(|a, b| a.epoch < b.epoch && a.start_offset <= b.start_offset);
        if !is_intact {
            return Err(EpochHistoryParseError);
        }
        Ok(Self(list))
    }

    /// Returns the text of an `epochFileCheckpoint`: the count, the checksum, and a line
    /// `epoch-start` for each epoch.
    pub fn encode(&self) -> String {
        let lines = list_lines(&self.0);
        format!("{}\n{}\n{lines}", self.0.len(), checksum(&lines))
    }

    /// The highest epoch; 0 if there is none.
    pub fn highest(&self) -> u64 {
        self.0.last().map_or(0, |last| last.epoch)
    }

    /// Where the highest epoch begins; 0 if there is none.
    pub fn last_start(&self) -> u64 {
        self.0.last().map_or(0, |last| last.start_offset)
    }

    /// Returns each epoch of a log that ends at `end`, together with the offset at which the epoch
    /// ends.
    pub fn ranges(
        &self,
        end: u64,
    ) -> impl DoubleEndedIterator<Item = (MasterEpochStartOffset, u64)> {
        let entries = &self.0[..self.0.partition_point(|entry| entry.start_offset <= end)];
        let end_of =
            move |index: usize| entries.get(index + 1).map_or(end, |next| next.start_offset);
        let numbered = entries.iter().enumerate();
        numbered.map(move |(index, entry)| (*entry, end_of(index)))
    }

    /// The last epoch of a log that ends at `end`; 0 if there is none.
    pub fn epoch_at(&self, end: u64) -> u64 {
        self.ranges(end).next_back().map_or(0, |(e, _)| e.epoch)
    }

    /// Begins `epoch` at the end of the log. `log` is the range of offsets that are still stored.
    /// Earlier epochs without messages in that range are dropped.
    pub fn begin(&mut self, epoch: u64, log: std::ops::Range<u64>) {
        let has_messages =
            |(entry, end): &(MasterEpochStartOffset, u64)| *end > entry.start_offset.max(log.start);
        let kept = self.ranges(log.end).filter(has_messages);
        let start_offset = log.end;
        let next = MasterEpochStartOffset {
            epoch,
            start_offset,
        };
        self.0 = kept.map(|(entry, _)| entry).chain([next]).collect();
    }

    /// Returns the offset up to which this log and another one are equal. That offset is the end of
    /// the last epoch that both logs have. If the epoch ends at different offsets in the two logs,
    /// the lower offset counts. Returns `None` if the logs have no epoch in common.
    pub fn common_end(&self, end: u64, other: &Self, other_end: u64) -> Option<u64> {
        self.ranges(end).rev().find_map(|(entry, end)| {
            let (_, other_end) = other.ranges(other_end).find(|(other, _)| *other == entry)?;
            Some(end.min(other_end))
        })
    }

    /// Returns the offset at which the first epoch begins, in a log that ends at `end`. Returns
    /// `end` if no epoch begins before the end of the log.
    pub fn first_start(&self, end: u64) -> u64 {
        self.0
            .first()
            .map_or(end, |first| first.start_offset.min(end))
    }
}

fn list_lines(entries: &[MasterEpochStartOffset]) -> String {
    let line = |entry: &MasterEpochStartOffset| format!("{}-{}\n", entry.epoch, entry.start_offset);
    entries.iter().map(line).collect()
}

/// Upstream's `UtilAll.crc32`, which clears the sign bit.
fn checksum(lines: &str) -> u32 {
    crc32fast::hash(lines.as_bytes()) & 0x7fff_ffff
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(entries: &[(u64, u64)]) -> MasterEpochHistory {
        let entry = |&(epoch, start_offset)| MasterEpochStartOffset {
            epoch,
            start_offset,
        };
        MasterEpochHistory(entries.iter().map(entry).collect())
    }

    #[test]
    fn logs_diverge_where_the_last_common_epoch_ends() {
        let master = list(&[(1, 0), (3, 100), (7, 250)]);
        for (own, end, common) in [
            (list(&[(1, 0)]), 80, Some(80)),
            (list(&[(1, 0)]), 130, Some(100)),
            (list(&[(1, 0), (2, 90)]), 500, Some(90)),
            (list(&[(1, 0), (3, 100), (5, 260)]), 270, Some(250)),
            (master.clone(), 50, Some(50)),
            (master.clone(), 300, Some(300)),
            (list(&[(3, 90)]), 200, None),
            (list(&[]), 200, None),
        ] {
            assert_eq!(own.common_end(end, &master, 400), common, "{own:?} {end}");
        }
    }

    #[test]
    fn a_new_epoch_drops_those_without_messages() {
        let mut epochs = list(&[(1, 0), (2, 100), (3, 200), (4, 300), (5, 400)]);
        epochs.begin(9, 100..300);
        assert_eq!(epochs, list(&[(2, 100), (3, 200), (9, 300)]));
        assert_eq!((epochs.epoch_at(299), epochs.epoch_at(300)), (3, 9));
    }

    #[test]
    fn a_damaged_file_is_refused() {
        let epochs = list(&[(1, 0), (2, 0), (7, 4_711)]);
        let text = epochs.encode();
        assert_eq!(MasterEpochHistory::decode(&text), Ok(epochs));
        let unordered = list(&[(2, 0), (1, 5)]).encode();
        for damaged in ["", &text[..text.len() - 2], &text[2..], &unordered] {
            assert_eq!(
                MasterEpochHistory::decode(damaged),
                Err(EpochHistoryParseError)
            );
        }
    }
}

//! The stored progress of the delivery of timer messages.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Buf as _;
use serde::{Deserialize, Serialize};

use super::checkpoint::TimerCheckpoint;
use crate::error::is_device_error;
use crate::fs::bad_block::is_unreadable;
use crate::fs::disk::{Disk, create_empty, open_or_create, write_all_at};
use crate::fs::slot_file::DoubleBufferedFile;

/// The maximum number of clock rollbacks that are remembered. A rollback must be remembered until
/// delivery is back at the point that it had reached before the clock was set back.
const MAX_ROLLBACKS: usize = 4;

/// How far the delivery of timer messages has progressed. The fields form one consistent state: a
/// broker that continues from this state delivers each message once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TimerDeliveryProgress {
    /// The time up to which timer messages have been delivered. This time applies only to the timer
    /// topic's records below `queue_offset`. If such a record is due before this time, it has been
    /// delivered. Otherwise it waits in the timer index.
    pub read_time_ms: i64,
    /// A record that is due exactly at `read_time_ms` has been delivered if it lies below this
    /// position in the log.
    #[serde(rename = "deliveredBelow")]
    pub delivered_phy_offset: u64,
    /// An offset in the queue of the timer topic. Every record below this offset has been delivered
    /// or is in the index.
    pub queue_offset: i64,
    /// The progress that delivery had reached before each rollback of the clock.
    #[serde(default, skip_serializing_if = "TimerClockRollbackHistory::is_empty")]
    pub rollbacks: TimerClockRollbackHistory,
}

/// The history of clock rollbacks. In a rollback, the clock is set back, and
/// [`TimerDeliveryProgress::read_time_ms`] moves back with it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimerClockRollbackHistory {
    count: u64,
    /// The latest rollbacks, newest first. Unused elements are zero.
    latest: [ClockRollback; MAX_ROLLBACKS],
}

impl TimerClockRollbackHistory {
    /// Whether a timer record was delivered before one of the rollbacks. The record is due at
    /// `due_ms`, and lies at the log position `phy_offset`.
    pub fn is_delivered(&self, due_ms: i64, phy_offset: u64) -> bool {
        self.latest.iter().any(|former| {
            phy_offset < former.log_end && (due_ms, phy_offset) < former.delivered_until
        })
    }

    fn is_empty(&self) -> bool {
        self.count == 0
    }
}

/// The progress that timer delivery had reached just before the clock was set back. After the
/// rollback, this progress still tells which of the records below `log_end` have been delivered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ClockRollback {
    delivered_until: (i64, u64),
    log_end: u64,
}

impl TimerDeliveryProgress {
    /// Length in bytes of the result of [`Self::encode`].
    pub const LEN: usize = 32 + 24 * MAX_ROLLBACKS;

    /// Encodes the progress as big-endian 64-bit fields. The first fields are the read time, the
    /// delivered position, the queue offset and the number of rollbacks. Three fields follow for
    /// each of the latest rollbacks: its read time, its delivered position and its log end.
    pub fn encode(&self) -> Vec<u8> {
        let mut fields = vec![
            self.read_time_ms as u64,
            self.delivered_phy_offset,
            self.queue_offset as u64,
            self.rollbacks.count,
        ];
        for rollback in self.rollbacks.latest {
            let (read_time_ms, delivered_below) = rollback.delivered_until;
            fields.extend([read_time_ms as u64, delivered_below, rollback.log_end]);
        }
        fields.into_iter().flat_map(u64::to_be_bytes).collect()
    }

    /// Decodes the stored form of the delivery progress. Returns `None` if `bytes` is too short.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut bytes = bytes.get(..Self::LEN)?;
        Some(Self {
            read_time_ms: bytes.get_i64(),
            delivered_phy_offset: bytes.get_u64(),
            queue_offset: bytes.get_i64(),
            rollbacks: TimerClockRollbackHistory {
                count: bytes.get_u64(),
                latest: std::array::from_fn(|_| ClockRollback {
                    delivered_until: (bytes.get_i64(), bytes.get_u64()),
                    log_end: bytes.get_u64(),
                }),
            },
        })
    }

    /// Whether a timer record has been delivered. The record is due at `due_ms`, and lies at the
    /// log position `phy_offset`.
    pub fn is_delivered(&self, due_ms: i64, phy_offset: u64) -> bool {
        (due_ms, phy_offset) < self.delivered_until()
            || self.rollbacks.is_delivered(due_ms, phy_offset)
    }

    fn delivered_until(&self) -> (i64, u64) {
        (self.read_time_ms, self.delivered_phy_offset)
    }

    /// Whether this progress is ahead of `other`. Both must describe the delivery of the same timer
    /// messages.
    ///
    /// The comparison first looks at the latest time that each delivery has ever reached, even if
    /// the clock was set back afterwards. So a peer that has delivered beyond this broker's latest
    /// time counts as ahead, even if the peer does not know of this broker's clock rollbacks.
    pub fn is_after(&self, other: &Self) -> bool {
        let key = |progress: &Self| {
            let current = progress.delivered_until();
            let rollbacks = progress.rollbacks;
            let furthest = rollbacks
                .latest
                .iter()
                .map(|former| former.delivered_until)
                .fold(current, Ord::max);
            (furthest, rollbacks.count, current, progress.queue_offset)
        };
        key(self) > key(other)
    }

    /// Moves the read time back after the clock was set back. All records that were delivered so
    /// far must lie below `log_end`. They still count as delivered afterwards.
    pub fn roll_back_clock(&mut self, read_time_ms: i64, log_end: u64) {
        let newest = ClockRollback {
            delivered_until: self.delivered_until(),
            log_end,
        };

        // Each older rollback records how far delivery had come at that time. Keep the rollback
        // only if delivery has not reached that point again.
        let older_rollbacks = self
            .rollbacks
            .latest
            .into_iter()
            .filter(|former| former.delivered_until > newest.delivered_until);
        let mut rollbacks = [newest].into_iter().chain(older_rollbacks);
        self.rollbacks.latest = std::array::from_fn(|_| rollbacks.next().unwrap_or_default());
        self.rollbacks.count = self.rollbacks.count.saturating_add(1);

        self.read_time_ms = read_time_ms;
        self.delivered_phy_offset = 0;
    }

    /// Caps the progress at `queue_end`, the end of the timer topic's queue, and at `log_end`, the
    /// end of the log. Records that are later appended beyond these positions are then not mistaken
    /// as handled.
    pub fn truncate(&mut self, queue_end: i64, log_end: u64) {
        self.queue_offset = self.queue_offset.min(queue_end);
        self.delivered_phy_offset = self.delivered_phy_offset.min(log_end);
        for rollback in &mut self.rollbacks.latest {
            rollback.log_end = rollback.log_end.min(log_end);
        }
    }
}

/// Describes the entries of the timer index at the moment when a progress is saved. The next start
/// can then tell whether the index has lost one of these entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TimerIndexSummary {
    /// Entries that are added later have at least this serial number.
    pub(super) next_serial: u64,
    /// The number of entries in the files that the progress still needs.
    pub(super) entry_count: u64,
}

/// The length of a progress file's content, which consists of the progress, a copy of
/// `config/timercheck`, a [`TimerIndexSummary`] (16 bytes) and a CRC (4 bytes). If the copy differs
/// from the current `config/timercheck`, Apache's broker has used the store since the progress was
/// saved.
const NEWEST_LEN: usize = TimerDeliveryProgress::LEN + TimerCheckpoint::LEN + 16 + 4;

/// Decodes the content of a progress file. Returns `None` if the content is damaged, or if it was
/// saved with a checkpoint other than `apache_checkpoint`.
fn decode_content(
    bytes: &[u8],
    apache_checkpoint: &[u8],
) -> Option<(TimerDeliveryProgress, TimerIndexSummary)> {
    let (fields, crc) = bytes.get(..NEWEST_LEN)?.split_last_chunk::<4>()?;
    if crc32fast::hash(fields).to_be_bytes() != *crc {
        return None;
    }

    let (progress, rest) = fields.split_at(TimerDeliveryProgress::LEN);
    let mut summary_bytes = rest.strip_prefix(apache_checkpoint)?;
    let summary = TimerIndexSummary {
        next_serial: summary_bytes.get_u64(),
        entry_count: summary_bytes.get_u64(),
    };
    Some((TimerDeliveryProgress::decode(progress)?, summary))
}

/// Reads the timer progress from the file `synced`, or returns `None` if there is no progress. A
/// backup stores the result in place of the file `newest`. The synced progress is safe to back up,
/// because all messages that it reports as delivered are on disk.
///
/// # Errors
///
/// If the file cannot be read or is damaged.
pub fn synced_timer_progress(synced: &Path) -> io::Result<Option<Vec<u8>>> {
    Ok(DoubleBufferedFile::read(synced)?.filter(|bytes| bytes.len() == NEWEST_LEN))
}

/// Replaces the progress in the file `newest` with the progress in the file `synced`. After a power
/// cut, `newest` may count index entries that have not reached the disk.
///
/// The store calls this while it recovers, because only the first start after a power cut knows
/// about that power cut. The broker may stop again before it has opened the timer index.
pub(crate) fn discard_unsynced_progress(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    let synced_bytes = match synced_timer_progress(&dir.join("synced")) {
        Err(e) if e.kind() == io::ErrorKind::InvalidData => None,
        result => result?,
    };
    let newest_file = match create_empty(disk, &dir.join("newest")) {
        // The store has no timer directory yet.
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        result => result?,
    };

    if let Some(bytes) = synced_bytes {
        write_all_at(disk, &newest_file, &bytes, 0)?;
    }
    disk.sync_data(&newest_file)
}

/// Reads the file `newest`. If the disk cannot read this one file, first replaces it with the progress
/// in the file `synced`, as after a power cut.
fn read_newest_progress(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<u8>> {
    let path = dir.join("newest");
    match disk.read(&path) {
        Err(error) if is_device_error(&error) => {}
        result => return result,
    }
    if !is_unreadable(disk, dir, || disk.read(&path))? {
        return disk.read(&path);
    }

    tracing::error!(path = %path.display(), "an unreadable file is replaced by its last synced version");
    disk.remove_file(&path)?;
    discard_unsynced_progress(disk, dir)?;
    disk.read(&path)
}

/// The two files that store the delivery progress. The broker resumes from the file `newest`, which
/// survives `kill -9`. After a power cut, the store first restores `newest` from the file `synced`.
pub struct TimerProgressFiles {
    disk: Arc<dyn Disk>,
    latest_unsynced_file: File,
    synced_file: DoubleBufferedFile,
    encoded_apache_checkpoint: [u8; TimerCheckpoint::LEN],
}

impl TimerProgressFiles {
    /// Opens the two files in `dir` that record how far timer messages have been delivered:
    /// `newest` and `synced`. Returns the files, and the recorded progress with its summary of the
    /// index. The progress is `None` if it is missing or damaged, or if Apache's broker has used
    /// the store since the progress was saved.
    ///
    /// `checkpoint` is the current content of `config/timercheck`, the timer checkpoint of Apache's
    /// broker.
    ///
    /// # Errors
    ///
    /// If the files cannot be created or read.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        checkpoint: Option<&TimerCheckpoint>,
    ) -> io::Result<(Self, Option<(TimerDeliveryProgress, TimerIndexSummary)>)> {
        disk.create_dir_all(dir)?;
        let newest_path = dir.join("newest");
        let synced_path = dir.join("synced");

        let bytes = match read_newest_progress(&*disk, dir) {
            Ok(bytes) => Some(bytes),
            Err(e) if e.kind() == io::ErrorKind::NotFound => None,
            Err(e) => return Err(e),
        };

        // Each file holds the progress, followed by a copy of Apache's checkpoint from the time of
        // saving. If the current checkpoint differs from that copy, Apache's broker has run since,
        // and the progress is stale.
        let apache_checkpoint =
            checkpoint.map_or([0; TimerCheckpoint::LEN], TimerCheckpoint::encode);
        let progress = bytes.and_then(|bytes| decode_content(&bytes, &apache_checkpoint));

        let newest_file = open_or_create(&*disk, &newest_path)?;
        let files = Self {
            latest_unsynced_file: newest_file,
            synced_file: DoubleBufferedFile::new(Arc::clone(&disk), synced_path),
            disk,
            encoded_apache_checkpoint: apache_checkpoint,
        };
        Ok((files, progress))
    }

    fn content(&self, progress: &TimerDeliveryProgress, summary: TimerIndexSummary) -> Vec<u8> {
        let mut bytes = progress.encode();
        bytes.extend(self.encoded_apache_checkpoint);
        bytes.extend(summary.next_serial.to_be_bytes());
        bytes.extend(summary.entry_count.to_be_bytes());
        let crc = crc32fast::hash(&bytes);
        bytes.extend(crc.to_be_bytes());
        bytes
    }

    /// Writes the progress without syncing it. The progress then survives a kill of the process,
    /// but not a power cut.
    ///
    /// # Errors
    ///
    /// If the write fails, for example on a full disk.
    pub fn save(
        &self,
        progress: &TimerDeliveryProgress,
        summary: TimerIndexSummary,
    ) -> io::Result<()> {
        let content = self.content(progress, summary);
        write_all_at(&*self.disk, &self.latest_unsynced_file, &content, 0)
    }

    /// Writes and syncs the progress, so that it survives a power cut. The index and the delivered
    /// messages must already be on disk.
    ///
    /// # Errors
    ///
    /// If writing or syncing fails.
    pub fn sync(
        &mut self,
        progress: &TimerDeliveryProgress,
        summary: TimerIndexSummary,
    ) -> io::Result<()> {
        let content = self.content(progress, summary);
        self.synced_file.save(&content)
    }

    /// Saves and syncs the progress together with a copy of the new `checkpoint`. Call it after
    /// `config/timercheck` was written.
    ///
    /// # Errors
    ///
    /// If writing or syncing fails.
    pub fn save_with_checkpoint(
        &mut self,
        checkpoint: &TimerCheckpoint,
        progress: &TimerDeliveryProgress,
        summary: TimerIndexSummary,
    ) -> io::Result<()> {
        self.encoded_apache_checkpoint = checkpoint.encode();
        self.sync(progress, summary)?;
        self.save(progress, summary)
    }
}

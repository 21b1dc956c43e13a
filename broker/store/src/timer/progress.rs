//! The stored progress of the delivery of timer messages.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::Buf as _;
use serde::{Deserialize, Serialize};

use super::checkpoint::TimerCheckpoint;
use crate::fs::slot_file::DoubleBufferedFile;

/// Maximum number of clock rollbacks that are remembered until the delivery has passed their time
/// again.
const MAX_ROLLBACKS: usize = 4;

/// How far timer messages are delivered. The fields form one consistent state: a broker that
/// continues from it delivers each message once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TimerDeliveryProgress {
    /// Of the timer topic's records below `queue_offset`, those that are due before this time are
    /// delivered. The others are in the index.
    pub read_time_ms: i64,
    /// Records that are due exactly at `read_time_ms` are delivered up to this position in the log.
    #[serde(rename = "deliveredBelow")]
    pub delivered_phy_offset: u64,
    /// Offset in the queue of the timer topic below which all records are delivered or in the
    /// index.
    pub queue_offset: i64,
    /// How far the delivery had come each time before the clock was set back.
    #[serde(default, skip_serializing_if = "TimerClockRollbackHistory::is_empty")]
    pub rollbacks: TimerClockRollbackHistory,
}

/// The occasions on which [`TimerDeliveryProgress::read_time_ms`] has gone back with the clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimerClockRollbackHistory {
    count: u64,
    /// The latest rollbacks, newest first. Unused elements are zero.
    latest: [ClockRollback; MAX_ROLLBACKS],
}

impl TimerClockRollbackHistory {
    /// Whether a record with this time and position was delivered before one of the rollbacks.
    pub fn is_delivered(&self, due_ms: i64, phy_offset: u64) -> bool {
        self.latest.iter().any(|former| {
            phy_offset < former.log_end && (due_ms, phy_offset) < former.delivered_until
        })
    }

    fn is_empty(&self) -> bool {
        self.count == 0
    }
}

/// The progress before the clock was set back. It still holds for the records below `log_end`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ClockRollback {
    delivered_until: (i64, u64),
    log_end: u64,
}

impl TimerDeliveryProgress {
    /// Length in bytes of the result of [`Self::encode`].
    pub const LEN: usize = 32 + 24 * MAX_ROLLBACKS;

    /// The stored form, which consists of big-endian 64-bit fields: the read time, the delivered
    /// position, the queue offset and the number of rollbacks. Each of the latest rollbacks follows
    /// with its read time, its delivered position and its end of the log.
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

    /// Reads the stored form; `None` if it is too short.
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

    /// Whether a record with this time and position is delivered.
    pub fn is_delivered(&self, due_ms: i64, phy_offset: u64) -> bool {
        (due_ms, phy_offset) < self.delivered_until()
            || self.rollbacks.is_delivered(due_ms, phy_offset)
    }

    fn delivered_until(&self) -> (i64, u64) {
        (self.read_time_ms, self.delivered_phy_offset)
    }

    /// Whether this progress is later than `other`, a progress of the same delivery. The furthest
    /// time ever reached, including before rollbacks, is compared first, because a peer that has
    /// passed that time is ahead even if it does not know the rollbacks.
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

    /// Moves the read time back after the clock was set back. The delivered records lie below
    /// `log_end`, and stay delivered.
    pub fn roll_back_clock(&mut self, read_time_ms: i64, log_end: u64) {
        let newest = ClockRollback {
            delivered_until: self.delivered_until(),
            log_end,
        };

        // An older rollback is still needed only if the delivery has not passed it again.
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

    /// Limits the progress to these ends of the timer topic and of the log, so that no record
    /// appended after them is treated as handled.
    pub fn truncate(&mut self, queue_end: i64, log_end: u64) {
        self.queue_offset = self.queue_offset.min(queue_end);
        self.delivered_phy_offset = self.delivered_phy_offset.min(log_end);
        for rollback in &mut self.rollbacks.latest {
            rollback.log_end = rollback.log_end.min(log_end);
        }
    }
}

/// Length of a progress file's content: the progress, and a copy of `config/timercheck`. If the
/// copy differs from that file, Apache's broker has used the store since then.
const NEWEST_LEN: usize = TimerDeliveryProgress::LEN + TimerCheckpoint::LEN;

/// Returns the content for the file `newest` in a copy of the store: the progress in the file
/// `synced`, if there is any. The messages which that progress reports as delivered are on disk.
///
/// # Errors
///
/// If the file cannot be read or is damaged.
pub fn synced_timer_progress(synced: &Path) -> io::Result<Option<Vec<u8>>> {
    Ok(DoubleBufferedFile::read(synced)?.filter(|bytes| bytes.len() == NEWEST_LEN))
}

/// The progress in two files: `newest` is used after `kill -9`, `synced` after a power cut.
pub struct TimerProgressFiles {
    latest_unsynced_file: File,
    synced_file: DoubleBufferedFile,
    encoded_apache_checkpoint: [u8; TimerCheckpoint::LEN],
}

impl TimerProgressFiles {
    /// Opens the two progress files in `dir`, and returns them with the stored progress. The
    /// progress is `None` if it is missing or damaged, or if Apache's broker has used the store
    /// since the progress was saved.
    ///
    /// `checkpoint` is the current content of `config/timercheck`, the timer checkpoint of Apache's
    /// broker.
    ///
    /// # Errors
    ///
    /// If the files cannot be created or read.
    pub fn open(
        dir: &Path,
        power_lost: bool,
        checkpoint: Option<&TimerCheckpoint>,
    ) -> io::Result<(Self, Option<TimerDeliveryProgress>)> {
        std::fs::create_dir_all(dir)?;
        let newest_path = dir.join("newest");
        let synced_path = dir.join("synced");

        // The file `newest` is never synced, so only the file `synced` can be trusted after a power
        // cut.
        let bytes = if power_lost {
            DoubleBufferedFile::read(&synced_path).or_else(|e| match e.kind() {
                io::ErrorKind::InvalidData => Ok(None),
                _ => Err(e),
            })?
        } else {
            match std::fs::read(&newest_path) {
                Ok(bytes) => Some(bytes),
                Err(e) if e.kind() == io::ErrorKind::NotFound => None,
                Err(e) => return Err(e),
            }
        };

        // Each file holds the progress, followed by a copy of Apache's checkpoint from the time of
        // saving. If the current checkpoint differs from that copy, Apache's broker has run since,
        // and the progress is stale.
        let apache_checkpoint =
            checkpoint.map_or([0; TimerCheckpoint::LEN], TimerCheckpoint::encode);
        let progress = bytes
            .filter(|bytes| {
                bytes.len() == NEWEST_LEN
                    && bytes[TimerDeliveryProgress::LEN..] == apache_checkpoint
            })
            .and_then(|bytes| TimerDeliveryProgress::decode(&bytes));

        let newest_file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&newest_path)?;
        let files = Self {
            latest_unsynced_file: newest_file,
            synced_file: DoubleBufferedFile::new(synced_path),
            encoded_apache_checkpoint: apache_checkpoint,
        };
        Ok((files, progress))
    }

    fn content(&self, progress: &TimerDeliveryProgress) -> [u8; NEWEST_LEN] {
        let mut bytes = [0; NEWEST_LEN];
        bytes[..TimerDeliveryProgress::LEN].copy_from_slice(&progress.encode());
        bytes[TimerDeliveryProgress::LEN..].copy_from_slice(&self.encoded_apache_checkpoint);
        bytes
    }

    /// Stores the progress for the case that the process is killed.
    ///
    /// # Errors
    ///
    /// If the write fails, for example on a full disk.
    pub fn save(&self, progress: &TimerDeliveryProgress) -> io::Result<()> {
        self.latest_unsynced_file
            .write_all_at(&self.content(progress), 0)
    }

    /// Stores the progress for the case of a power cut. The index and the delivered messages must
    /// already be on disk.
    ///
    /// # Errors
    ///
    /// If writing or syncing fails.
    pub fn sync(&mut self, progress: &TimerDeliveryProgress) -> io::Result<()> {
        let content = self.content(progress);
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
    ) -> io::Result<()> {
        self.encoded_apache_checkpoint = checkpoint.encode();
        self.sync(progress)?;
        self.save(progress)
    }
}

//! The stored progress of the delivery of timer messages.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::upstream::TimerCheckpoint;
use crate::commit_log::record::i64_at;
use crate::fs::slot_file::DoubleBufferedFile;

/// The three fields belong together. A broker that continues from here delivers each message once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TimerProgress {
    /// Records below `queue_offset` that are due before this time are delivered. All others below
    /// `queue_offset` are in the index.
    pub read_time_ms: i64,
    /// Records that are due exactly at `read_time_ms` are delivered up to this position in the log.
    pub delivered_below: u64,
    /// Offset in the queue of the timer topic.
    pub queue_offset: i64,
}

impl TimerProgress {
    /// Bytes of [`Self::encode`].
    pub const LEN: usize = 24;

    /// | read time 8 | delivered below 8 | queue offset 8 |
    pub fn encode(&self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        bytes[..8].copy_from_slice(&self.read_time_ms.to_be_bytes());
        bytes[8..16].copy_from_slice(&self.delivered_below.to_be_bytes());
        bytes[16..].copy_from_slice(&self.queue_offset.to_be_bytes());
        bytes
    }

    /// Reads the stored form; `None` if it is too short.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        Some(Self {
            read_time_ms: i64_at(bytes, 0)?,
            delivered_below: i64_at(bytes, 8)? as u64,
            queue_offset: i64_at(bytes, 16)?,
        })
    }

    /// Whether a record with this time and position is delivered.
    pub fn is_delivered(&self, due_ms: i64, phy_offset: u64) -> bool {
        due_ms < self.read_time_ms
            || (due_ms == self.read_time_ms && phy_offset < self.delivered_below)
    }
}

/// Each file contains the progress and a copy of `config/timercheck`. If the copy differs from that
/// file, Apache's broker has used the store since then.
const NEWEST_LEN: usize = TimerProgress::LEN + TimerCheckpoint::LEN;

/// The content for the file `newest` of a copy of the store: the progress that is in the file
/// `synced`, if there is any. Its delivered messages are on disk.
pub fn synced_timer_progress(synced: &Path) -> Option<Vec<u8>> {
    let bytes = DoubleBufferedFile::read(synced).ok()??;
    (bytes.len() == NEWEST_LEN).then_some(bytes)
}

/// The progress in two files: `newest` is used after `kill -9`, `synced` after a power cut.
pub struct TimerProgressFiles {
    newest: File,
    synced: DoubleBufferedFile,
    seen: [u8; TimerCheckpoint::LEN],
}

impl TimerProgressFiles {
    /// Opens the files. Returns the stored progress, unless Apache's broker has used the store
    /// since then.
    ///
    /// # Errors
    ///
    /// If the files cannot be created or read.
    pub fn open(
        dir: &Path,
        power_lost: bool,
        checkpoint: Option<&TimerCheckpoint>,
    ) -> io::Result<(Self, Option<TimerProgress>)> {
        std::fs::create_dir_all(dir)?;
        let path = dir.join("newest");
        let synced = dir.join("synced");
        let bytes = if power_lost {
            DoubleBufferedFile::read(&synced).or_else(|e| match e.kind() {
                io::ErrorKind::InvalidData => Ok(None),
                _ => Err(e),
            })?
        } else {
            match std::fs::read(&path) {
                Ok(bytes) => Some(bytes),
                Err(e) if e.kind() == io::ErrorKind::NotFound => None,
                Err(e) => return Err(e),
            }
        };
        let seen = checkpoint.map_or([0; TimerCheckpoint::LEN], TimerCheckpoint::encode);
        let known = bytes
            .filter(|bytes| bytes.len() == NEWEST_LEN && bytes[TimerProgress::LEN..] == seen)
            .and_then(|bytes| TimerProgress::decode(&bytes));
        let newest = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)?;
        let files = Self {
            newest,
            synced: DoubleBufferedFile::new(synced),
            seen,
        };
        Ok((files, known))
    }

    fn content(&self, progress: &TimerProgress) -> [u8; NEWEST_LEN] {
        let mut bytes = [0; NEWEST_LEN];
        bytes[..TimerProgress::LEN].copy_from_slice(&progress.encode());
        bytes[TimerProgress::LEN..].copy_from_slice(&self.seen);
        bytes
    }

    /// Stores the progress for the case that the process is killed.
    ///
    /// # Errors
    ///
    /// If the write fails, for example on a full disk.
    pub fn save(&self, progress: &TimerProgress) -> io::Result<()> {
        self.newest.write_all_at(&self.content(progress), 0)
    }

    /// Stores the progress for the case of a power cut. The index and the delivered messages must
    /// already be on disk.
    ///
    /// # Errors
    ///
    /// If writing or syncing fails.
    pub fn sync(&mut self, progress: &TimerProgress) -> io::Result<()> {
        let content = self.content(progress);
        self.synced.save(&content)
    }

    /// Must be called after `config/timercheck` was written.
    ///
    /// # Errors
    ///
    /// If writing or syncing fails.
    pub fn written_for_upstream(
        &mut self,
        checkpoint: &TimerCheckpoint,
        progress: &TimerProgress,
    ) -> io::Result<()> {
        self.seen = checkpoint.encode();
        self.sync(progress)?;
        self.save(progress)
    }
}

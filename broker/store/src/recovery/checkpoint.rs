//! The two files that record how much of the store is on disk: upstream's `checkpoint`, and this
//! broker's more precise `offsets`.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::error::StoreError;
use crate::fs::bad_block::access_small_file;
use crate::fs::disk::{Disk, open_or_create, write_all_at};

const CHECKPOINT_LEN: u64 = 4096;
const CHECKPOINT_FIELDS: usize = 40;

/// The content of upstream's file `checkpoint`. The fields are big-endian 64-bit integers, starting
/// at byte 0.
///
/// Three fields are store timestamps. Each belongs to the newest record that is durable in one part
/// of the store: the log (`physic`), the queues (`logics`) or the index. The other two fields are
/// log positions that this broker does not use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StoreCheckpoint {
    pub(crate) physic_msg_timestamp: i64,
    pub(crate) logics_msg_timestamp: i64,
    pub(crate) index_msg_timestamp: i64,
    pub(crate) master_flushed_offset: i64,
    pub(crate) confirm_phy_offset: i64,
}

/// The start of the year 2100. A timestamp at or after this time is treated as damaged.
const MAX_TIMESTAMP_MS: i64 = 4_102_444_800_000;

/// A safety margin. Upstream takes the older of the log's and the queues' checkpoint timestamps,
/// and subtracts this margin from it (`StoreCheckpoint.getMinTimestamp`).
pub(crate) const SAFETY_MS: i64 = 3_000;

impl StoreCheckpoint {
    pub(crate) fn encode(&self) -> [u8; CHECKPOINT_FIELDS] {
        let mut bytes = [0; CHECKPOINT_FIELDS];
        let fields = [
            self.physic_msg_timestamp,
            self.logics_msg_timestamp,
            self.index_msg_timestamp,
            self.master_flushed_offset,
            self.confirm_phy_offset,
        ];
        let (chunks, _) = bytes.as_chunks_mut();
        for (chunk, field) in chunks.iter_mut().zip(fields) {
            *chunk = field.to_be_bytes();
        }
        bytes
    }

    /// Decodes the file. If one of the three timestamps is damaged, returns a checkpoint of zeros,
    /// which means "unknown". A damaged timestamp could lie in the future, and recovery would then
    /// start too late in the log.
    fn decode(bytes: &[u8; CHECKPOINT_FIELDS]) -> Self {
        let field = |i: usize| crate::commit_log::record::i64_at(bytes, i * 8).unwrap_or(0);
        let is_damaged = (0..3).any(|i| !(0..MAX_TIMESTAMP_MS).contains(&field(i)));
        let field_or_zero = |i: usize| if is_damaged { 0 } else { field(i) };
        Self {
            physic_msg_timestamp: field_or_zero(0),
            logics_msg_timestamp: field_or_zero(1),
            index_msg_timestamp: field_or_zero(2),
            master_flushed_offset: field_or_zero(3),
            confirm_phy_offset: field_or_zero(4),
        }
    }

    /// Returns the store timestamp up to which all records are on disk, both in the log and in the
    /// queues.
    pub(crate) fn safe_timestamp(&self) -> i64 {
        (self.physic_msg_timestamp.min(self.logics_msg_timestamp) - SAFETY_MS).max(0)
    }
}

/// The content of the file `offsets`. These *saved offsets* say where recovery may start reading
/// the log. The file also contains a copy of the checkpoint. If the file `checkpoint` differs from
/// that copy, another broker has used this store in the meantime, and the offsets are invalid.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CrashRecoveryCheckpoint {
    pub(crate) apache_checkpoint: StoreCheckpoint,
    pub(crate) os_boot_id: [u8; 16],
    /// Queues and index contain everything below this position, at least in the page cache.
    pub(crate) dispatched_phy_offset: u64,
    /// Queues and index are on disk below this position. Never greater than
    /// `dispatched_phy_offset`.
    pub(crate) dispatch_synced_phy_offset: u64,
    /// The start of the last record below `dispatched_phy_offset`, or `u64::MAX` if there is none.
    /// Recovery checks that this record still exists.
    pub(crate) last_record_phy_offset: u64,
    pub(crate) queue_count: u64,
    /// The log position of the last indexed record, or `u64::MAX` if the index is empty.
    pub(crate) last_indexed_phy_offset: u64,
    /// The table of queues includes the records below this position. No queue was deleted or
    /// truncated after the log had reached this position.
    pub(crate) queue_table_end_phy_offset: u64,
    /// The [fingerprint](super::identity) of the record at `last_record_phy_offset`.
    pub(crate) last_record_fingerprint: u32,
    /// The fingerprint of the log file that contains the end of the synced data. This fingerprint
    /// identifies the log even if the last record was lost in a power cut.
    pub(crate) synced_file_fingerprint: u32,
}

/// Result of [`CrashRecoveryCheckpoint::read`].
pub(crate) enum CheckpointReadResult {
    Valid(CrashRecoveryCheckpoint),
    /// The file `offsets` is missing, incomplete, damaged or of another version.
    Unavailable,
    /// Another broker has used the store since the offsets were saved.
    Outdated,
}

const OFFSETS_MAGIC: &[u8; 8] = b"RCoffs03";
const OFFSETS_LEN: usize = 8 + CHECKPOINT_FIELDS + 16 + 8 * 8 + 4;

impl CrashRecoveryCheckpoint {
    fn encode(&self) -> [u8; OFFSETS_LEN] {
        let mut out = [0; OFFSETS_LEN];
        let mut position = 0;
        let mut put = |bytes: &[u8]| {
            out[position..position + bytes.len()].copy_from_slice(bytes);
            position += bytes.len();
        };

        put(OFFSETS_MAGIC);
        put(&self.apache_checkpoint.encode());
        put(&self.os_boot_id);
        for field in [
            self.dispatched_phy_offset,
            self.dispatch_synced_phy_offset,
            self.last_record_phy_offset,
            self.queue_count,
            self.last_indexed_phy_offset,
            self.queue_table_end_phy_offset,
            self.last_record_fingerprint.into(),
            self.synced_file_fingerprint.into(),
        ] {
            put(&field.to_be_bytes());
        }

        let crc = crc32fast::hash(&out[..OFFSETS_LEN - 4]);
        out[OFFSETS_LEN - 4..].copy_from_slice(&crc.to_be_bytes());
        out
    }

    /// Reads the files `checkpoint` and `offsets` without changing anything. A broker may be using
    /// the store at the same time.
    pub(crate) fn read(root: &Path) -> Result<CheckpointReadResult, StoreError> {
        let read = |name: &str| match fs::read(root.join(name)) {
            Ok(bytes) => Ok(bytes),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(e) => Err(StoreError::io("read", root.join(name), e)),
        };
        let checkpoint = read("checkpoint")?
            .first_chunk()
            .map(StoreCheckpoint::decode);
        let saved_offsets = read("offsets")?.first_chunk().and_then(Self::decode);

        Ok(match saved_offsets {
            None => CheckpointReadResult::Unavailable,
            Some(offsets) if Some(offsets.apache_checkpoint) == checkpoint => {
                CheckpointReadResult::Valid(offsets)
            }
            Some(_) => CheckpointReadResult::Outdated,
        })
    }

    /// Returns `None` if the file is incomplete, damaged or of another version.
    fn decode(bytes: &[u8; OFFSETS_LEN]) -> Option<Self> {
        let (content, crc) = bytes.split_at(OFFSETS_LEN - 4);
        if !content.starts_with(OFFSETS_MAGIC) || crc32fast::hash(content).to_be_bytes() != crc {
            return None;
        }

        let fields_start = 8 + CHECKPOINT_FIELDS + 16;
        let field = |i: usize| {
            Some(crate::commit_log::record::i64_at(content, fields_start + i * 8)? as u64)
        };
        Some(Self {
            apache_checkpoint: StoreCheckpoint::decode(
                content[8..8 + CHECKPOINT_FIELDS].try_into().ok()?,
            ),
            os_boot_id: content[8 + CHECKPOINT_FIELDS..fields_start]
                .try_into()
                .ok()?,
            dispatched_phy_offset: field(0)?,
            dispatch_synced_phy_offset: field(1)?,
            last_record_phy_offset: field(2)?,
            queue_count: field(3)?,
            last_indexed_phy_offset: field(4)?,
            queue_table_end_phy_offset: field(5)?,
            last_record_fingerprint: field(6)?.try_into().ok()?,
            synced_file_fingerprint: field(7)?.try_into().ok()?,
        })
    }
}

/// Identifies the current boot of the machine. As long as the boot id is unchanged, everything that
/// a process wrote is still in its files, even after `kill -9`.
pub fn boot_id() -> [u8; 16] {
    let mut id = [0; 16];
    if let Ok(text) = fs::read_to_string("/proc/sys/kernel/random/boot_id") {
        let digits: Vec<u8> = text
            .bytes()
            .filter_map(|b| char::from(b).to_digit(16).map(|d| d as u8))
            .collect();
        let (pairs, _) = digits.as_chunks();
        for (byte, [high, low]) in id.iter_mut().zip(pairs) {
            *byte = high << 4 | low;
        }
    }
    id
}

/// Returns true if the machine has not rebooted since the boot id `saved_id` was saved. Returns
/// false if the system has no boot id, because a power loss cannot be ruled out in that case.
pub fn is_same_boot(saved_id: &[u8; 16]) -> bool {
    is_known_and_equal(saved_id, &boot_id())
}

fn is_known_and_equal(saved_id: &[u8; 16], current_id: &[u8; 16]) -> bool {
    *current_id != [0; 16] && saved_id == current_id
}

/// A file whose content is at its start, and is overwritten in place. If the disk cannot read the
/// file, its content becomes zeros.
struct CheckpointFile {
    path: PathBuf,
    file: File,
}

impl CheckpointFile {
    fn open(disk: &dyn Disk, path: PathBuf) -> Result<Self, StoreError> {
        let file = open_or_create(disk, &path).map_err(|e| StoreError::io("open", &path, e))?;
        Ok(Self { path, file })
    }

    /// Returns the first bytes of the file. Bytes past its end are zeros.
    fn read<const LEN: usize>(&self, disk: &dyn Disk) -> Result<[u8; LEN], StoreError> {
        let mut bytes = [0; LEN];
        let read = || disk.read_at(&self.file, &mut bytes, 0);
        access_small_file(disk, &self.path, &self.file, read)
            .map_err(|e| StoreError::io("read", &self.path, e))?;
        Ok(bytes)
    }

    fn write(&self, disk: &dyn Disk, bytes: &[u8]) -> io::Result<()> {
        let write = || write_all_at(disk, &self.file, bytes, 0);
        access_small_file(disk, &self.path, &self.file, write)
    }
}

/// The open files `checkpoint` and `offsets`.
pub(crate) struct StoreCheckpointFiles {
    disk: Arc<dyn Disk>,
    checkpoint: CheckpointFile,
    offsets: CheckpointFile,
}

impl StoreCheckpointFiles {
    /// Opens or creates two files. `checkpoint` has the format of Apache's broker. `offsets` has
    /// this broker's own offsets for crash recovery.
    ///
    /// Returns the open files, the checkpoint, and the saved offsets.
    ///
    /// The saved offsets are `None` if they are missing or damaged, or if they were saved together
    /// with a different checkpoint.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        root: &Path,
    ) -> Result<(Self, StoreCheckpoint, Option<CrashRecoveryCheckpoint>), StoreError> {
        let checkpoint_file = CheckpointFile::open(&*disk, root.join("checkpoint"))?;
        let offsets_file = CheckpointFile::open(&*disk, root.join("offsets"))?;

        // A new, empty file gives a checkpoint of zeros.
        let checkpoint = StoreCheckpoint::decode(&checkpoint_file.read(&*disk)?);
        let offsets = CrashRecoveryCheckpoint::decode(&offsets_file.read(&*disk)?)
            .filter(|saved| saved.apache_checkpoint == checkpoint);

        // Extend the file `checkpoint` to the length that it has in Apache's broker.
        let length = disk
            .file_len(&checkpoint_file.file)
            .map_err(|e| StoreError::io("look at", &checkpoint_file.path, e))?;
        if length < CHECKPOINT_LEN {
            disk.set_len(&checkpoint_file.file, CHECKPOINT_LEN)
                .map_err(|e| StoreError::io("extend", &checkpoint_file.path, e))?;
        }

        let files = Self {
            disk,
            checkpoint: checkpoint_file,
            offsets: offsets_file,
        };
        Ok((files, checkpoint, offsets))
    }

    pub(crate) fn write(&self, offsets: &CrashRecoveryCheckpoint) -> io::Result<()> {
        let apache_bytes = offsets.apache_checkpoint.encode();
        self.checkpoint.write(&*self.disk, &apache_bytes)?;
        self.offsets.write(&*self.disk, &offsets.encode())
    }

    /// Invalidates the saved offsets by overwriting them with zeros.
    pub(crate) fn invalidate_recovery_checkpoint(&self) -> io::Result<()> {
        self.offsets.write(&*self.disk, &[0; OFFSETS_LEN])
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        self.disk.sync_data(&self.checkpoint.file)?;
        self.disk.sync_data(&self.offsets.file)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::RealDisk;

    #[test]
    fn an_unknown_boot_is_never_the_same() {
        assert!(is_known_and_equal(&[7; 16], &[7; 16]));
        assert!(!is_known_and_equal(&[7; 16], &[8; 16]));
        assert!(!is_known_and_equal(&[0; 16], &[0; 16]));
    }

    #[test]
    fn saved_offsets_are_valid_only_if_intact_and_matching_the_checkpoint() {
        let dir = tempfile::tempdir().unwrap();
        let (files, checkpoint, none) =
            StoreCheckpointFiles::open(Arc::new(RealDisk), dir.path()).unwrap();
        assert_eq!((checkpoint, none), (StoreCheckpoint::default(), None));
        let checkpoint = StoreCheckpoint {
            physic_msg_timestamp: 9_000,
            logics_msg_timestamp: 8_000,
            ..Default::default()
        };

        let offsets = CrashRecoveryCheckpoint {
            apache_checkpoint: checkpoint,
            os_boot_id: boot_id(),
            dispatched_phy_offset: 7,
            dispatch_synced_phy_offset: 5,
            last_record_phy_offset: 3,
            queue_count: 2,
            last_indexed_phy_offset: 3,
            queue_table_end_phy_offset: 6,
            last_record_fingerprint: u32::MAX,
            synced_file_fingerprint: 9,
        };
        files.write(&offsets).unwrap();

        let (files, read, own) =
            StoreCheckpointFiles::open(Arc::new(RealDisk), dir.path()).unwrap();
        assert_eq!((read.safe_timestamp(), own), (5_000, Some(offsets)));
        assert_eq!(
            fs::metadata(dir.path().join("checkpoint")).unwrap().len(),
            CHECKPOINT_LEN
        );

        files.offsets.file.write_all_at(&[0xff], 60).unwrap();
        assert_eq!(
            StoreCheckpointFiles::open(Arc::new(RealDisk), dir.path())
                .unwrap()
                .2,
            None
        );

        files
            .write(&CrashRecoveryCheckpoint {
                apache_checkpoint: checkpoint,
                ..Default::default()
            })
            .unwrap();
        files.checkpoint.file.write_all_at(&[1], 30).unwrap();
        assert_eq!(
            StoreCheckpointFiles::open(Arc::new(RealDisk), dir.path())
                .unwrap()
                .2,
            None
        );
    }
}

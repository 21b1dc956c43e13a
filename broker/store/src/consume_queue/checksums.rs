//! Checksums of the units in queue files, for readers that rely on a unit without reading its
//! record.
//!
//! Apache's format has no room for them, so each queue has a file in a directory that Apache's
//! broker ignores. The file holds one checksum for each *block* of consecutive units.
//!
//! A checksum is computed only from units that come from memory, or that were compared with the
//! log. So a matching checksum proves that the units are intact. Any other checksum proves nothing,
//! and the reader compares the block with the log. The files therefore need no sync, no recovery
//! and no truncation, and their errors are ignored.

use std::ops::Range;

use super::*;
use crate::fs::disk::open_or_create;

/// The name of the directory, which is next to that of the queues.
const DIRECTORY: &str = "queuechecksums";
const BLOCK_UNITS: i64 = 128;
const CHECKSUM_BYTES: usize = size_of::<u64>();
/// A file is a ring with the checksums of this many blocks, so it needs no retention.
const BLOCKS_PER_FILE: i64 = 1 << 20;

/// Returns the checksum of no units, for a block whose first unit has this offset.
fn initial_checksum(first_offset: i64) -> u64 {
    !(first_offset as u64)
}

/// Adds a unit to a checksum. Each step is a bijection, so changing one field always changes the
/// result. For 20 bytes, this takes far fewer instructions than a CRC.
#[inline]
fn extend_checksum(checksum: u64, unit: &CqUnit) -> u64 {
    const ODD_FACTOR: u64 = 0x9E37_79B9_7F4A_7C15;
    let fields = [unit.phy_offset, i64::from(unit.size), unit.tags_code];
    fields.into_iter().fold(checksum, |checksum, field| {
        (checksum ^ field as u64)
            .wrapping_mul(ODD_FACTOR)
            .rotate_left(32)
    })
}

fn checksum_of(first_offset: i64, units: &[CqUnit]) -> u64 {
    units
        .iter()
        .fold(initial_checksum(first_offset), extend_checksum)
}

/// The position in a checksum file for the block that contains `offset`.
fn file_position(offset: i64) -> u64 {
    (offset / BLOCK_UNITS % BLOCKS_PER_FILE) as u64 * CHECKSUM_BYTES as u64
}

impl ConsumeQueue {
    /// Returns the offsets of the written and unexpired units in the block that contains `offset`.
    pub(crate) fn block_around(&self, offset: i64) -> Range<i64> {
        let start = offset - offset % BLOCK_UNITS;
        let written_end = self.inner.lock().written_until_queue_offset;
        start.max(self.min_offset())..written_end.min(start.saturating_add(BLOCK_UNITS))
    }

    /// Whether the checksum of an incomplete block is saved too. That costs a file operation for
    /// each write, but the log cannot confirm a due time after the delay levels have been changed.
    fn saves_incomplete_blocks(&self) -> bool {
        self.topic() == record::SCHEDULE_TOPIC
    }
}

impl ConsumeQueueStore {
    /// Whether `units`, which are a block that begins at `first_offset`, match their checksum.
    pub(crate) fn matches_checksum(
        &self,
        queue: &ConsumeQueue,
        first_offset: i64,
        units: &[CqUnit],
    ) -> bool {
        let checksum = checksum_of(first_offset, units);
        let last_block_checksum = queue.inner.lock().last_block_checksum;
        checksum == last_block_checksum || self.read_checksum(queue, first_offset) == Some(checksum)
    }

    /// Saves the checksum of a block whose units were compared with the log.
    pub(crate) fn save_checksum(&self, queue: &ConsumeQueue, first_offset: i64, units: &[CqUnit]) {
        let checksum = checksum_of(first_offset, units);
        let mut inner = queue.inner.lock();
        if inner.written_until_queue_offset == first_offset + units.len() as i64 {
            inner.last_block_checksum = checksum;
        }
        drop(inner);

        let _ = self.write_checksums(queue, first_offset, &checksum.to_be_bytes());
    }

    /// Adds units that were just written to the checksums, and saves those of completed blocks.
    /// Returns the new checksum of the queue's last block.
    pub(super) fn checksum_written_units(
        &self,
        queue: &ConsumeQueue,
        first_offset: i64,
        encoded_units: &[u8],
        mut checksum: u64,
    ) -> u64 {
        let mut encoded_checksums = Vec::new();
        let mut offset = first_offset;
        let (mut remaining, _) = encoded_units.as_chunks::<UNIT>();
        while !remaining.is_empty() {
            if offset % BLOCK_UNITS == 0 {
                checksum = initial_checksum(offset);
            }
            let room = (BLOCK_UNITS - offset % BLOCK_UNITS) as usize;
            let (block, rest) = remaining.split_at(room.min(remaining.len()));
            for bytes in block {
                checksum = extend_checksum(checksum, &CqUnit::decode(bytes));
            }

            if block.len() == room || queue.saves_incomplete_blocks() {
                encoded_checksums.extend(checksum.to_be_bytes());
            }
            offset += block.len() as i64;
            remaining = rest;
        }

        if !encoded_checksums.is_empty() {
            let _ = self.write_checksums(queue, first_offset, &encoded_checksums);
        }
        checksum
    }

    /// Restores the checksum of the last block of a queue that is being loaded, if it was saved.
    pub(super) fn load_last_block_checksum(&self, queue: &ConsumeQueue) {
        if queue.saves_incomplete_blocks()
            && let Some(checksum) = self.read_checksum(queue, queue.max_offset())
        {
            queue.inner.lock().last_block_checksum = checksum;
        }
    }

    pub(super) fn checksum_dir(&self, topic: &str) -> PathBuf {
        self.root.with_file_name(DIRECTORY).join(topic)
    }

    fn checksum_path(&self, queue: &ConsumeQueue) -> PathBuf {
        self.checksum_dir(queue.topic())
            .join(queue.queue_id().to_string())
    }

    fn read_checksum(&self, queue: &ConsumeQueue, offset: i64) -> Option<u64> {
        let file = open_read_only(&*self.disk, &self.checksum_path(queue)).ok()?;
        let mut bytes = [0; CHECKSUM_BYTES];
        self.disk
            .read_at(&file, &mut bytes, file_position(offset))
            .ok()?;
        Some(u64::from_be_bytes(bytes))
    }

    /// Writes the checksums of consecutive blocks, the first of which contains `offset`.
    fn write_checksums(&self, queue: &ConsumeQueue, offset: i64, bytes: &[u8]) -> io::Result<()> {
        let path = self.checksum_path(queue);
        let file = match open_or_create(&*self.disk, &path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !queue.is_deleted() => {
                self.disk
                    .create_dir_all(&self.checksum_dir(queue.topic()))?;
                open_or_create(&*self.disk, &path)?
            }
            result => result?,
        };

        let position = file_position(offset);
        let room = BLOCKS_PER_FILE as usize * CHECKSUM_BYTES - position as usize;
        let (before_wrap, after_wrap) = bytes.split_at(room.min(bytes.len()));
        write_all_at(&*self.disk, &file, before_wrap, position)?;
        if !after_wrap.is_empty() {
            write_all_at(&*self.disk, &file, after_wrap, 0)?;
        }
        Ok(())
    }
}

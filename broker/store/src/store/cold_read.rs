//! Reads records from the log's files. Only a few threads may read at the same time. Records that
//! are close together are fetched with one system call.

use std::io;
use std::ops::{Deref, DerefMut};

use runtime::sync::{Condvar, Mutex};

use crate::commit_log::segment::CommitLogSegments;
use crate::consume_queue::CqUnit;
use crate::error::ReadError;

/// Maximum number of concurrent reads from disk. More reads would slow down the writing of the log.
const COLD_READERS: usize = 4;
/// Largest size of one read, unless a single record is longer.
const MAX_READ_BYTES: u64 = 256 << 10;
/// Two requested records are read with one system call if the gap between them is at most this many
/// bytes. Reading a small gap costs less than another call.
const MAX_GAP: u64 = 4 << 10;

/// Limits the number of concurrent reads from disk, and keeps a buffer for each.
pub(crate) struct ColdReadBufferPool {
    free_buffers: Mutex<Vec<ColdReadBuffer>>,
    buffer_returned: Condvar,
}

impl Default for ColdReadBufferPool {
    fn default() -> Self {
        Self {
            free_buffers: Mutex::new(
                (0..COLD_READERS)
                    .map(|_| ColdReadBuffer::default())
                    .collect(),
            ),
            buffer_returned: Condvar::new(),
        }
    }
}

impl ColdReadBufferPool {
    /// Takes a buffer, and waits for one if all are in use.
    pub(crate) fn acquire(&self) -> ColdReadBufferGuard<'_> {
        let mut free = self.free_buffers.lock();
        loop {
            if let Some(buffer) = free.pop() {
                return ColdReadBufferGuard { pool: self, buffer };
            }
            self.buffer_returned.wait(&mut free);
        }
    }
}

/// A buffer taken from the [`ColdReadBufferPool`]. Dropping the guard returns it to the pool.
pub(crate) struct ColdReadBufferGuard<'a> {
    pool: &'a ColdReadBufferPool,
    buffer: ColdReadBuffer,
}

impl Deref for ColdReadBufferGuard<'_> {
    type Target = ColdReadBuffer;

    fn deref(&self) -> &ColdReadBuffer {
        &self.buffer
    }
}

impl DerefMut for ColdReadBufferGuard<'_> {
    fn deref_mut(&mut self) -> &mut ColdReadBuffer {
        &mut self.buffer
    }
}

impl Drop for ColdReadBufferGuard<'_> {
    fn drop(&mut self) {
        let mut buffer = std::mem::take(&mut self.buffer);
        // Invalidate the buffer, because the log may change before the next read.
        buffer.valid_len = 0;
        buffer.bytes.truncate(MAX_READ_BYTES as usize);
        buffer.bytes.shrink_to(MAX_READ_BYTES as usize);
        self.pool.free_buffers.lock().push(buffer);
        self.pool.buffer_returned.notify_one();
    }
}

/// A part of the log that was read with one call.
#[derive(Default)]
pub(crate) struct ColdReadBuffer {
    bytes: Vec<u8>,
    phy_offset: u64,
    valid_len: usize,
}

impl ColdReadBuffer {
    /// Returns the bytes of the record that `unit` points to, or `None` if the log does not have
    /// them. If the record is not in the buffer yet, it is read from disk. That read continues up
    /// to the position that `read_ahead_end` returns.
    pub(crate) fn record(
        &mut self,
        log: &CommitLogSegments,
        unit: CqUnit,
        read_ahead_end: impl FnOnce() -> u64,
    ) -> Result<Option<&[u8]>, ReadError> {
        let position = unit.phy_offset as u64;
        let size = unit.size as usize;
        if position < log.min_offset() || size > log.segment_size() as usize {
            return Ok(None);
        }

        if !self.holds(position, size) {
            let len = read_ahead_end().saturating_sub(position) as usize;
            if self.read(log, position, len.max(size)).is_err() {
                // The unreadable part of the disk may lie after this record, so retry without
                // reading ahead.
                self.read(log, position, size)
                    .map_err(|error| log.read_error_logger.of_log(position, error))?;
            }
        }

        let start = (position - self.phy_offset) as usize;
        Ok(self.bytes[..self.valid_len].get(start..start + size))
    }

    fn holds(&self, position: u64, size: usize) -> bool {
        position >= self.phy_offset
            && position + size as u64 <= self.phy_offset + self.valid_len as u64
    }

    fn read(&mut self, log: &CommitLogSegments, position: u64, len: usize) -> io::Result<()> {
        if self.bytes.len() < len {
            self.bytes.resize(len, 0);
        }
        self.phy_offset = position;
        self.valid_len = 0;
        self.valid_len = log.read(position, &mut self.bytes[..len])?;
        Ok(())
    }
}

/// Plans one read of the log that covers several records, and returns the log position at which the
/// read ends. `units` are consume queue entries, each of which points to a record. Returns 0 if
/// none of the units is wanted.
///
/// The read starts with the record of the first wanted unit. It includes the records of further
/// wanted units as long as they are close together and fit within `remaining_count` and
/// `remaining_bytes`.
pub(crate) fn coalesced_end(
    units: &[CqUnit],
    is_wanted: impl Fn(&CqUnit) -> bool,
    mut remaining_count: u32,
    mut remaining_bytes: usize,
) -> u64 {
    let mut first_position = None;
    let mut read_end = 0;
    for unit in units.iter().filter(|unit| is_wanted(unit)) {
        let position = unit.phy_offset as u64;
        let size = unit.size as usize;
        let record_end = position + size as u64;
        let read_start = *first_position.get_or_insert(position);

        // The first record is always read. Each further record must closely follow the previous
        // one, and stay within the limits.
        let is_first_record = read_end == 0;
        if !is_first_record {
            let is_close = position >= read_end && position - read_end <= MAX_GAP;
            let is_within_limits = || {
                remaining_count > 0
                    && size <= remaining_bytes
                    && record_end - read_start <= MAX_READ_BYTES
            };
            if !is_close || !is_within_limits() {
                break;
            }
        }

        read_end = record_end;
        remaining_count = remaining_count.saturating_sub(1);
        remaining_bytes = remaining_bytes.saturating_sub(size);
    }
    read_end
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_of_nearby_wanted_records_are_coalesced() {
        const FAR: i64 = MAX_GAP as i64 + 1;
        const LONG: i32 = MAX_READ_BYTES as i32;
        for (units, count, bytes, end) in [
            (&[][..], 32, 1_000, 0),
            (&[(100, 10)], 32, 1_000, 110),
            (&[(100, 10), (110, 10), (150, 10)], 32, 1_000, 160),
            // The records of size 7 are not wanted. The read skips them, and ends with the last
            // wanted record.
            (&[(100, 10), (110, 7), (150, 10)], 32, 1_000, 160),
            (&[(100, 10), (110, 7)], 32, 1_000, 110),
            // The read ends before a record that is too far away, or that lies before the first
            // record. A record can lie before its predecessor if the topic was deleted and created
            // again, or if the unit is damaged.
            (&[(100, 10), (110 + FAR, 10)], 32, 1_000, 110),
            (&[(100, 10), (109 + FAR, 10)], 32, 1_000, 119 + FAR as u64),
            (&[(100, 10), (20, 10)], 32, 1_000, 110),
            // The read stops at the limits on the number of records and bytes, but it always
            // includes the first record.
            (&[(100, 10), (110, 10), (120, 10)], 2, 1_000, 120),
            (&[(100, 10), (110, 10), (120, 10)], 32, 25, 120),
            (&[(100, 10), (110, 10)], 0, 0, 110),
            (
                &[(100, LONG), (100 + LONG as i64, 1)],
                32,
                usize::MAX,
                100 + MAX_READ_BYTES,
            ),
            (&[(100, LONG + 1)], 32, usize::MAX, 101 + MAX_READ_BYTES),
        ] {
            let units: Vec<CqUnit> = units
                .iter()
                .map(|&(phy_offset, size)| CqUnit {
                    phy_offset,
                    size,
                    tags_code: 0,
                })
                .collect();
            let reached = coalesced_end(&units, |unit| unit.size != 7, count, bytes);
            assert_eq!(reached, end, "{units:?}");
        }
    }
}

//! Reads queue entries (*units*) for a reader that relies on their tags codes. Such a reader skips
//! or postpones a message without reading its record, so it would not notice a corrupted unit.

use std::io;
use std::ops::Range;

use crate::consume_queue::{ConsumeQueue, CqUnit};
use crate::store::MessageStore;

/// The signature of [`ConsumeQueueStore::units`](crate::consume_queue::ConsumeQueueStore::units),
/// without the queue.
type ReadUnits<'a> = &'a dyn Fn(i64, usize, &mut Vec<CqUnit>) -> io::Result<()>;

/// Reads the units at `offsets`, up to the first one that is missing.
fn read_range(offsets: &Range<i64>, read: ReadUnits<'_>) -> io::Result<Vec<CqUnit>> {
    let count = (offsets.end - offsets.start) as usize;
    let mut units = Vec::with_capacity(count);
    while units.len() < count {
        let previous_len = units.len();
        let next_offset = offsets.start + previous_len as i64;
        read(next_offset, count - previous_len, &mut units)?;
        if units.len() == previous_len {
            break;
        }
    }
    Ok(units)
}

impl MessageStore {
    /// Reads units like [`Self::checked_units`], but returns a unit from a file only if it matches
    /// the checksum of its block, or its record. Wrong units are rebuilt.
    pub(super) fn verified_units(
        &self,
        queue: &ConsumeQueue,
        offset: i64,
        count: usize,
        out: &mut Vec<CqUnit>,
    ) -> io::Result<()> {
        if queue.units_in_memory(offset, count, out) {
            return Ok(());
        }
        // Each unit of a light queue has a checksum of its own.
        let block = queue.block_around(offset);
        if queue.is_light_queue || !block.contains(&offset) {
            return self.checked_units(queue, offset, count, out);
        }

        let mut units = read_range(&block, &|offset, count, out| {
            self.queues.units(queue, offset, count, out)
        })?;
        let is_complete = units.len() as i64 == block.end - block.start;
        if !is_complete || !self.queues.matches_checksum(queue, block.start, &units) {
            units = self.compare_block_with_log(queue, &block, offset)?;
        }

        // Retention may have deleted the start of the block meanwhile. Returning no units would
        // make the reader skip the rest of the file.
        let skipped_count = (offset - block.start) as usize;
        if units.len() <= skipped_count {
            return self.checked_units(queue, offset, count, out);
        }
        out.extend(units.iter().skip(skipped_count).take(count));
        Ok(())
    }

    /// Compares the units of a block with their records, and returns the corrected units.
    ///
    /// A record may be unreadable or await repair. The result then ends before its unit, unless the
    /// reader begins after that unit, at `first_needed_offset`.
    #[cold]
    fn compare_block_with_log(
        &self,
        queue: &ConsumeQueue,
        block: &Range<i64>,
        first_needed_offset: i64,
    ) -> io::Result<Vec<CqUnit>> {
        let stored_units = read_range(block, &|offset, count, out| {
            self.checked_units(queue, offset, count, out)
        })?;

        let mut units = Vec::with_capacity(stored_units.len());
        let mut are_all_verified = true;
        for (offset, stored) in block.clone().zip(stored_units) {
            match self.compare_unit_with_log(queue, offset, stored) {
                Ok(unit) => units.push(unit),
                Err(_) if offset < first_needed_offset => {
                    are_all_verified = false;
                    units.push(stored);
                }
                Err(error) if offset == first_needed_offset => return Err(error),
                Err(_) => return Ok(units),
            }
        }

        if are_all_verified {
            self.queues.save_checksum(queue, block.start, &units);
        }
        Ok(units)
    }

    /// Returns the correct value of the unit at `offset`, and replaces the stored one if it
    /// differs.
    fn compare_unit_with_log(
        &self,
        queue: &ConsumeQueue,
        offset: i64,
        stored: CqUnit,
    ) -> io::Result<CqUnit> {
        let position = stored.phy_offset as u64;
        let has_no_record = stored.is_filler()
            || (position < self.log.min_offset() && !self.has_predecessor(queue, offset));
        if has_no_record {
            return Ok(stored);
        }

        let truncation_count = self.log.truncation_count();
        let Some(unit) = self.unit_of_record(queue, position)? else {
            if self.is_record_lost(position)? || self.log.is_lost(position) {
                return Ok(stored);
            }
            self.rebuild_units(queue, offset)?;
            let rebuilt = self.queues.unit(queue, offset).map_err(io::Error::other)?;
            return rebuilt.ok_or_else(|| io::ErrorKind::NotFound.into());
        };

        let corrections = [(offset, unit)];
        let is_current = || self.log.truncation_count() == truncation_count;
        if unit != stored && self.queues.replace_units(queue, &corrections, is_current)? {
            self.report_corrections(queue, &corrections);
        }
        Ok(unit)
    }
}

//! Decides why a read has found no valid record: either the log is corrupted, or the position is
//! wrong. A corrupted range is listed for [repair](super::repair). A wrong entry of a consume queue
//! is rebuilt from the log.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::time::Duration;

use crate::commit_log::corruption::{CorruptionListener, CorruptionReport, RangeState};
use crate::commit_log::record::{self, StoredRecord};
use crate::commit_log::repair::span_to_repair;
use crate::commit_log::scan::with_verifier;
use crate::commit_log::verify::{LogVerifier, MAX_ITEM_BYTES};
use crate::consume_queue::{ConsumeQueue, CqUnit};
use crate::error::{ReadError, StoreError};
use crate::store::MessageStore;

/// How long a read of messages waits for the repair of a corrupted range, counted from the moment
/// when the range was found. Most repairs take less, so consumers usually get no error.
const NEW_RANGE_WAIT: Duration = Duration::from_secs(1);
/// How often a thread that waits for a repair checks again.
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Remembers how far a reader of raw log bytes has verified the log, so that each record is
/// verified only once. See [`MessageStore::verify`].
#[derive(Clone, Copy, Debug, Default)]
pub struct VerifyCursor {
    /// The end of the last verified record. It is valid while the log is not truncated.
    boundary: Option<u64>,
    truncation_count: u64,
}

impl MessageStore {
    /// Registers a listener that is called for each newly found corrupted range. The caller thereby
    /// takes on the job of repairing these ranges, or of giving them up.
    ///
    /// Without a listener, reads skip a corrupted range. With a listener, a read fails with a
    /// [`ReadError`] while the range awaits repair. Only the first call has an effect.
    pub fn on_corruption(&self, listener: CorruptionListener) {
        self.log.corrupted_ranges.set_listener(listener);
    }

    /// Returns the corruption that this store has found since it was opened.
    pub fn corruption_report(&self) -> CorruptionReport {
        // Retention may have deleted the files of some ranges.
        let ranges = &self.log.corrupted_ranges;
        ranges.remove(0..self.log.min_offset());
        ranges.report()
    }

    /// Whether recovery has skipped records that are neither back in their queues nor given up.
    pub fn has_undispatched_corruption(&self) -> bool {
        self.log.corrupted_ranges.has_pending_gaps()
    }

    /// Logs and counts the rebuild of a corrupted index, whose files are in `directory`.
    pub fn report_rebuilt_index(&self, directory: &std::path::Path) {
        tracing::warn!(path = %directory.display(), "a corrupted index is rebuilt from the log");
        self.log
            .corrupted_ranges
            .count(|totals| totals.rebuilt_index_count += 1);
        self.report_repaired_file(directory);
    }

    /// Adds a corrupted file that has been repaired or replaced to the
    /// [report](Self::corruption_report). The file need not be one of the store's own.
    pub fn report_repaired_file(&self, path: &std::path::Path) {
        self.log.corrupted_ranges.note_repaired_file(path);
    }

    /// Counts the reads that have failed because their records await repair.
    pub fn repair_wait_count(&self) -> u64 {
        self.log.corrupted_ranges.wait_count()
    }

    /// Sleeps briefly before a read that awaits a repair is repeated. Returns false if the store is
    /// shutting down, so that the repair will not happen.
    pub fn pause_for_repair(&self) -> bool {
        let is_running = !self.monitored_disk.is_closing();
        if is_running {
            runtime::thread::sleep(REPAIR_POLL_INTERVAL);
        }
        is_running
    }

    /// Calls `read`. If that fails on a record that was just found corrupted, waits briefly for the
    /// repair and calls `read` again. This is for a request that acts on a record. Blocks.
    ///
    /// # Errors
    ///
    /// The error of the last call of `read`.
    pub fn read_after_repair<T>(
        &self,
        read: impl Fn() -> Result<T, ReadError>,
    ) -> Result<T, ReadError> {
        let wait_count = self.repair_wait_count();
        let result = read();
        if result.is_ok() || self.repair_wait_count() == wait_count {
            return result;
        }

        self.wait_for_new_repairs();
        read()
    }

    /// Waits until each recently found corrupted range is repaired or given up, but no longer than
    /// `NEW_RANGE_WAIT`.
    pub(super) fn wait_for_new_repairs(&self) {
        let ranges = &self.log.corrupted_ranges;
        let deadline = runtime::time::now() + NEW_RANGE_WAIT;
        let has_new_range = || {
            let report = ranges.report();
            let mut ages = report.awaiting_repair.iter().map(|range| range.age);
            ranges.are_reads_held() && ages.any(|age| age < NEW_RANGE_WAIT)
        };
        while has_new_range() && runtime::time::now() < deadline && self.pause_for_repair() {}
    }

    /// The end of the last record that is known to be complete in the log's files. The written
    /// bytes of a slave can end inside a record.
    pub(super) fn verifiable_end(&self) -> u64 {
        // Read the written offset before checking the store's role. If the check then shows that
        // the store is not a slave, that offset is the end of a record.
        let written = self.written_offset();
        if self.is_dispatching_from_log() && !self.is_raft_log() {
            self.confirm_offset()
        } else {
            written
        }
    }

    /// Calls `work` with a verifier of the log's files, and with the end of the verifiable bytes.
    pub(super) fn with_verifier<T>(
        &self,
        work: impl FnOnce(&mut LogVerifier<'_>, u64) -> io::Result<T>,
    ) -> io::Result<T> {
        let end = self.verifiable_end();
        with_verifier(&self.log, end, |verifier| work(verifier, end))
    }

    /// Returns the corrupted range that contains `position`, and lists it for repair. Returns
    /// `None` if the position lies in an intact record, or outside of the log.
    #[cold]
    pub(super) fn find_corruption(&self, position: u64) -> io::Result<Option<Range<u64>>> {
        match self.log.corrupted_ranges.around(position) {
            Some(range) => Ok(Some(range)),
            None => self.search_for_corruption(position),
        }
    }

    /// Like [`Self::find_corruption`], but reads the log even if the position is listed already.
    pub(super) fn search_for_corruption(&self, position: u64) -> io::Result<Option<Range<u64>>> {
        let truncation_count = self.log.truncation_count();
        let span = self.with_verifier(|verifier, end| {
            let is_in_log = (self.log.min_offset()..end).contains(&position);
            is_in_log
                .then(|| span_to_repair(&self.log, verifier, position))
                .transpose()
        })?;
        let Some(span) = span.filter(|span| !span.is_intact) else {
            return Ok(None);
        };

        // The bytes may have been invalid only because they were truncated or deleted meanwhile.
        let is_in_log = self.log.truncation_count() == truncation_count
            && span.range.end <= self.verifiable_end();
        if !is_in_log {
            return Ok(None);
        }
        let Some(segment) = self.log.at(position) else {
            return Ok(None);
        };
        self.log
            .corrupted_ranges
            .add(span.range.clone(), &segment.path);
        Ok(Some(span.range))
    }

    /// Examines a position at which a reader expected a valid record, but found none. Returns
    /// whether the record is lost to corruption. If not, the position is wrong or outdated, or the
    /// record has just been repaired.
    ///
    /// Fails if the record awaits repair, or if the log cannot be read.
    #[cold]
    pub(super) fn is_record_lost(&self, position: u64) -> Result<bool, ReadError> {
        let corrupted_range = self
            .find_corruption(position)
            .map_err(|error| self.log.read_error_logger.of_log(position, error))?;
        let Some(range) = corrupted_range else {
            return Ok(false);
        };

        match self.log.corrupted_ranges.state(range.start) {
            RangeState::AwaitingRepair => Err(ReadError::awaiting_repair(range.start)),
            RangeState::Lost => Ok(true),
        }
    }

    /// Verifies the records that overlap `range`, before their raw bytes are passed on. The range
    /// may begin and end inside a record. Returns the end of the part that is intact, which is
    /// `range.end` unless a corrupted range was found and listed for repair. May block.
    ///
    /// `cursor` remembers the record boundary at which the previous call stopped, and is updated.
    ///
    /// Bytes that are still in memory are not read from their file, so they count as intact.
    ///
    /// # Errors
    ///
    /// If the log cannot be read.
    pub fn verify(&self, range: Range<u64>, cursor: &mut VerifyCursor) -> Result<u64, StoreError> {
        if range.start >= self.oldest_in_memory() || range.start < self.log.min_offset() {
            return Ok(range.end);
        }

        // Continue at the cursor, unless the log was truncated since, or the cursor lies more than
        // one record of the maximum size before the range. Otherwise begin at the start of the
        // range, which is usually the start of a record.
        let truncation_count = self.log.truncation_count();
        let is_cursor_valid = cursor.truncation_count == truncation_count;
        let earliest_start = range
            .start
            .saturating_sub(MAX_ITEM_BYTES)
            .max(self.log.min_offset());
        let start = match cursor.boundary {
            Some(boundary) if is_cursor_valid && boundary >= earliest_start => boundary,
            _ => range.start,
        };

        let (boundary, is_corrupted) = self
            .with_verifier(|verifier, end| self.skip_intact(verifier, start..range.end.min(end)))
            .map_err(|e| StoreError::io("read", self.log.dir(), e))?;
        *cursor = VerifyCursor {
            boundary: Some(boundary),
            truncation_count,
        };
        Ok(if is_corrupted {
            boundary.max(range.start)
        } else {
            range.end
        })
    }

    /// Follows the intact records that overlap `range`. Returns the position at which it stopped,
    /// and whether a corrupted range starts there.
    fn skip_intact(
        &self,
        verifier: &mut LogVerifier<'_>,
        range: Range<u64>,
    ) -> io::Result<(u64, bool)> {
        let mut position = range.start;
        while position < range.end {
            if let Some(end) = verifier.item_end(position)? {
                position = end;
                continue;
            }

            if let Some(listed) = self.log.corrupted_ranges.around(position) {
                return Ok((listed.start, true));
            }

            // No record starts at the position, but it may be in the middle of an intact record.
            let span = verifier.span_around(position)?;
            if !span.is_intact
                && let Some(corrupted) = self.find_corruption(position)?
            {
                return Ok((corrupted.start, true));
            }
            position = span.range.end;
        }
        Ok((position, false))
    }

    /// Reads units like [`ConsumeQueueStore::units`], but first rebuilds units that are obviously
    /// corrupted: those that are missing or zeroed, and those that are out of order.
    ///
    /// [`ConsumeQueueStore::units`]: crate::consume_queue::ConsumeQueueStore::units
    pub(super) fn checked_units(
        &self,
        queue: &ConsumeQueue,
        offset: i64,
        count: usize,
        out: &mut Vec<CqUnit>,
    ) -> io::Result<()> {
        let original_len = out.len();
        if queue.is_light_queue {
            return self.light_queue_units(queue, offset, count, out);
        }

        // Check this before the read, because a unit that is added after the read is not missing.
        let expects_units = count > 0 && offset < queue.max_offset();
        self.queues.units(queue, offset, count, out)?;
        let is_file_incomplete = expects_units && out.len() == original_len;
        let first_missing = is_file_incomplete.then_some(0);
        let Some(index) = first_missing.or_else(|| first_implausible(&out[original_len..])) else {
            return Ok(());
        };
        let corrupted_offset = offset + index as i64;
        if corrupted_offset < queue.min_offset() {
            return Ok(());
        }

        // Later units may be corrupted too, so return only those up to the first rebuilt one.
        out.truncate(original_len);
        self.rebuild_units(queue, corrupted_offset)?;
        self.queues.units(queue, offset, index + 1, out)
    }

    /// Rebuilds the *unit* (queue entry) at `offset` from the log, together with the wrong units
    /// around it. A unit whose record is lost becomes a *filler*, which points to no record.
    ///
    /// Fails if a part of the log that may contain these records awaits repair.
    #[cold]
    pub(super) fn rebuild_units(&self, queue: &ConsumeQueue, offset: i64) -> io::Result<()> {
        let truncation_count = self.log.truncation_count();
        let queue_offsets = queue.min_offset()..queue.max_offset();
        if queue.is_deleted() || !queue_offsets.contains(&offset) {
            return Ok(());
        }

        // Find the nearest correct unit on each side, with its offset. The records of the wrong
        // units lie between the records of these two.
        let before = self.first_correct_unit(queue, (queue_offsets.start..offset).rev())?;
        let after = self.first_correct_unit(queue, offset + 1..queue_offsets.end)?;
        if let (Some((_, unit_before)), Some((_, unit_after))) = (before, after)
            && unit_before.phy_offset >= unit_after.phy_offset
        {
            return Err(io::Error::other(
                "the queue's entries contradict each other",
            ));
        }

        // Read that part of the log. Include the two correct units, because their tag hashes may be
        // corrupted. On a side without a correct unit, continue to the queue's start or end.
        let (first_offset, scan_start) = match before {
            Some((offset, unit)) => (offset, unit.phy_offset as u64),
            None => (queue_offsets.start, self.log.min_offset()),
        };
        let (end_offset, scan_end) = match after {
            Some((offset, unit)) => (offset + 1, unit.phy_offset as u64 + 1),
            None => (queue_offsets.end, u64::MAX),
        };
        let units_in_log = self.units_from_log(queue, scan_start..scan_end)?;

        // Compare each stored unit with the log. If the scan found no record for a unit, the unit
        // stays as long as it is plausible, and otherwise becomes a filler.
        let may_have_expired = before.is_none();
        let mut corrections = Vec::new();
        for offset in first_offset..end_offset {
            let stored = self.queues.unit(queue, offset).map_err(io::Error::other)?;
            let correct = match (units_in_log.get(&offset), stored) {
                (Some(unit), _) => *unit,
                (None, Some(unit)) if self.may_be_correct(unit, may_have_expired) => unit,
                (None, Some(unit)) if self.points_into_queue(queue, unit)? => unit,
                (None, _) => CqUnit::FILLER,
            };
            if stored != Some(correct) {
                corrections.push((offset, correct));
            }
        }

        // Apply the corrections, unless a truncation of the log has made them outdated.
        let is_current = || self.log.truncation_count() == truncation_count;
        if !corrections.is_empty() && self.queues.replace_units(queue, &corrections, is_current)? {
            self.report_corrections(queue, &corrections);
        }
        Ok(())
    }

    /// Returns the first unit at one of `offsets` that points to its own record in the log,
    /// together with that unit's offset.
    fn first_correct_unit(
        &self,
        queue: &ConsumeQueue,
        offsets: impl Iterator<Item = i64>,
    ) -> io::Result<Option<(i64, CqUnit)>> {
        for offset in offsets {
            if let Some(unit) = self.queues.unit(queue, offset).map_err(io::Error::other)?
                && self.is_correct_unit(queue, offset, unit)?
            {
                return Ok(Some((offset, unit)));
            }
        }
        Ok(None)
    }

    /// Whether a unit points to the header of its record.
    fn is_correct_unit(&self, queue: &ConsumeQueue, offset: i64, unit: CqUnit) -> io::Result<bool> {
        Ok(unit.is_written()
            && !unit.is_filler()
            && self.log.has_file_for(unit.phy_offset as u64)
            && self.queues.points_at_its_record(queue, offset, unit)?)
    }

    /// Whether a unit points to a record of its queue, whatever the offset of that record is.
    fn points_into_queue(&self, queue: &ConsumeQueue, unit: CqUnit) -> io::Result<bool> {
        if !unit.is_written() || unit.is_filler() {
            return Ok(false);
        }

        // Read up to the written offset, not just up to `verifiable_end`. A slave adds a unit to
        // its queue shortly before `verifiable_end` advances past the unit's record.
        with_verifier(&self.log, self.written_offset(), |verifier| {
            let bytes = verifier.unverified_record(unit.phy_offset as u64)?;
            Ok(bytes.is_some_and(|bytes| {
                bytes.len() == unit.size as usize
                    && record::is_in_queue(bytes, queue.topic(), queue.queue_id())
            }))
        })
    }

    /// Whether the record before `offset` is still in the log. If so, the record at `offset` cannot
    /// have expired.
    pub(super) fn has_predecessor(&self, queue: &ConsumeQueue, offset: i64) -> bool {
        let previous_offsets = (offset - 1).max(queue.min_offset())..offset;
        self.first_correct_unit(queue, previous_offsets)
            .is_ok_and(|unit| unit.is_some())
    }

    /// Whether a unit may be correct although the log has no intact record for it. That is the case
    /// if the unit points into a missing file or a corrupted range. With `may_have_expired`, the
    /// unit may also point before the start of the log.
    fn may_be_correct(&self, unit: CqUnit, may_have_expired: bool) -> bool {
        let position = unit.phy_offset as u64;
        unit.is_written()
            && ((may_have_expired && position < self.log.min_offset())
                || self.log.is_lost(position)
                || self.log.corrupted_ranges.around(position).is_some())
    }

    /// Scans `range` of the log, and returns the *units* (queue entries) for the records of `queue`
    /// that start there, by queue offset. Fails if a corrupted part of the range awaits repair.
    fn units_from_log(
        &self,
        queue: &ConsumeQueue,
        range: Range<u64>,
    ) -> io::Result<BTreeMap<i64, CqUnit>> {
        // The scan can be long, so do not begin it if it is certain to fail. `is_record_lost` is
        // called only for its error, which it returns if the position awaits repair.
        for listed in self.log.corrupted_ranges.report().awaiting_repair {
            if range.contains(&listed.range.start) {
                self.is_record_lost(listed.range.start)?;
            }
        }

        self.with_verifier(|verifier, end| {
            let mut units = BTreeMap::new();
            let mut position = range.start;

            while position < range.end.min(end) {
                let span = verifier.span_at(position)?;
                if !span.is_intact {
                    // Skip the corrupted span, but fail if it awaits repair.
                    self.is_record_lost(position)?;
                    let ranges = &self.log.corrupted_ranges;
                    ranges.mark_skipped_if_repairable(&span.range);
                } else if let Some(bytes) = verifier.unverified_record(position)?
                    && let Some(record) = StoredRecord::parse(bytes, false)
                    && let Some(offset) = record.offset_in(queue.topic(), queue.queue_id())
                {
                    // If the offsets go back, the topic was deleted and created again.
                    if units
                        .last_key_value()
                        .is_some_and(|(last, _)| offset <= *last)
                    {
                        units.clear();
                    }
                    units.insert(offset, CqUnit::of(&record, &self.config.delay_levels_ms));
                }
                position = span.range.end;
            }
            Ok(units)
        })
    }

    /// Logs the corrections that were made in a queue, and counts the rebuilt entries. Each
    /// correction has a queue offset and the new entry, which is a filler if the message is lost.
    pub(super) fn report_corrections(&self, queue: &ConsumeQueue, corrections: &[(i64, CqUnit)]) {
        let topic = queue.topic();
        let queue_id = queue.queue_id();
        let (lost, rebuilt): (Vec<_>, Vec<_>) =
            corrections.iter().partition(|(_, unit)| unit.is_filler());

        if let Some(&&(offset, _)) = lost.first() {
            let count = lost.len();
            tracing::error!(
                topic,
                queue_id,
                offset,
                count,
                "consumers skip messages that are lost"
            );
        }
        if let Some(&&(offset, _)) = rebuilt.first() {
            let count = rebuilt.len();
            tracing::warn!(
                topic,
                queue_id,
                offset,
                count,
                "damaged entries of a consume queue were rebuilt from the log"
            );
            self.log
                .corrupted_ranges
                .count(|totals| totals.rebuilt_queue_entry_count += count as u64);
            self.report_repaired_file(&queue.dir);
        }
    }
}

/// The index of the first unit that is zeroed, or that does not point past its predecessor.
#[inline]
fn first_implausible(units: &[CqUnit]) -> Option<usize> {
    let mut previous_position = -1;
    units.iter().position(|unit| {
        if unit.is_filler() {
            return false;
        }
        let is_in_order =
            unit.phy_offset > std::mem::replace(&mut previous_position, unit.phy_offset);
        !unit.is_written() || !is_in_order
    })
}

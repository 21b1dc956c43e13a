//! Reads the files of a consume queue when the queue is first used, and repairs any damage from a
//! crash.

use super::*;
use crate::commit_log::scan::with_verifier;
use crate::commit_log::verify::MAX_ITEM_BYTES;
use crate::error::is_device_error;

impl ConsumeQueueStore {
    /// Returns the queue in `slot`. On first use, reads the queue's files and repairs their entries
    /// (*units*) from the log.
    pub(super) fn load(
        &self,
        slot: &LazyConsumeQueue,
        topic: &str,
        queue_id: i32,
    ) -> Result<Arc<ConsumeQueue>, StoreError> {
        if let Some(queue) = slot.loaded.get() {
            return Ok(queue.clone());
        }

        // The mutex of `end_if_empty` also lets only one thread load the queue. Check again under
        // that lock, because another thread may just have done so.
        let load_guard = slot.end_if_empty.lock();
        if let Some(queue) = slot.loaded.get() {
            return Ok(queue.clone());
        }
        let end_if_empty = *load_guard;

        let queue = Arc::new(self.new_queue(topic, queue_id));
        self.recover(&queue)?;
        self.load_last_block_checksum(&queue);

        // The queue should still have the range of offsets that it had at the last checkpoint. If
        // units are missing at the start or at the end of that range, rebuild them from the log.
        let key = (topic.to_owned(), queue_id);
        let checkpointed_range = self.checkpointed_ranges.lock().get(&key).copied();
        if self.are_first_files_missing(&queue, checkpointed_range.as_ref())? {
            self.rebuild_first_files(&queue)?;
        }
        let is_end_missing =
            checkpointed_range.is_some_and(|range| queue.max_offset() < range.max_offset);
        if is_end_missing {
            // The log may have lost the same records, and the queue is then not at fault.
            let end_offset = queue.max_offset();
            self.rebuild_end(&queue)?;
            if queue.max_offset() > end_offset {
                self.log.corrupted_ranges.note_repaired_file(&queue.dir);
            }
        }

        // A queue whose messages have all expired has no units that show where it ended.
        // `end_if_empty` remembers that end, so that the queue's offsets do not go back.
        let is_empty = queue.min_offset() == queue.max_offset();
        if is_empty && queue.max_offset() < end_if_empty {
            self.continue_empty_queue_at(&queue, end_if_empty)?;
        }

        // Forget the checkpointed range only now. If a step above fails, the next attempt to load
        // the queue needs that range again.
        self.checkpointed_ranges.lock().remove(&key);

        if let Some(listener) = self.on_load.get() {
            listener(&queue);
        }
        Ok(slot.loaded.get_or_init(|| queue).clone())
    }

    /// Makes `end` the next offset of a queue that has no readable units.
    fn continue_empty_queue_at(&self, queue: &ConsumeQueue, end: i64) -> Result<(), StoreError> {
        if queue.has_files() {
            // The queue's files are left over from an earlier commit log, so discard them and
            // restart the queue at `end`.
            self.restart_queue(queue, end)?;
        }

        let mut inner = queue.inner.lock();
        inner.written_until_queue_offset = end;
        inner.cached_tail_start_offset = end;
        for offset in [
            &queue.min_offset,
            &queue.max_offset,
            &queue.next_append_offset,
        ] {
            offset.store(end, Ordering::Release);
        }
        Ok(())
    }

    /// Sets the offsets of a queue from its files, and erases everything after the queue's last
    /// valid entry (*unit*). A unit is valid if it points to a log record that has the same queue
    /// and offset as the unit.
    pub(super) fn recover(&self, queue: &ConsumeQueue) -> Result<(), StoreError> {
        let io = |e| StoreError::io("read", &queue.dir, e);
        let mut file_starts = self.usable_files(queue).map_err(io)?;

        // Find three queue offsets: where the files begin, where their written units end, and where
        // the valid units end.
        let first_offset = file_starts
            .first()
            .map_or(0, |file_start| (file_start / UNIT as u64) as i64);
        let written_end = self
            .find_written_end(queue, &file_starts)
            .map_err(io)?
            .unwrap_or(first_offset);
        let valid_end = self
            .find_valid_end(queue, first_offset, written_end)
            .map_err(io)?;

        if valid_end == first_offset {
            // The files contain no valid unit. Remove them; new ones are written from the log.
            for file_start in std::mem::take(&mut file_starts) {
                self.open_files
                    .lock()
                    .files_by_queue_and_position
                    .remove(&(queue.instance_id, file_start));
                let path = queue.dir.join(file_name(file_start));
                self.disk
                    .remove_file(&path)
                    .map_err(|e| StoreError::io("remove", path, e))?;
            }
        }

        // The queue ends at `valid_end`, and has no units in memory yet.
        let mut inner = queue.inner.lock();
        inner.file_start_positions.clone_from(&file_starts);
        inner.cached_tail_start_offset = valid_end;
        inner.written_until_queue_offset = valid_end;
        queue.next_append_offset.store(valid_end, Ordering::Relaxed);
        queue.max_offset.store(valid_end, Ordering::Release);
        drop(inner);

        // Erase the invalid units, and move the queue's start past the units of expired records.
        self.zero_after_end(queue, valid_end, &file_starts)
            .map_err(|e| StoreError::io("cut", &queue.dir, e))?;
        self.correct_min_offset(queue, self.log.min_offset())
    }

    /// Returns the start positions of the queue's files that can be used. The queue's entries
    /// (*units*) must have no gap, so only the files after the last missing or truncated file are
    /// usable. The newest file is usable even if it is truncated.
    ///
    /// Also extends each truncated file to its full length.
    fn usable_files(&self, queue: &ConsumeQueue) -> io::Result<Vec<u64>> {
        let mut file_starts =
            self.open_with_cache_as_reserve(|| numbered_files(&*self.disk, &queue.dir))?;
        file_starts.retain(|file_start| file_start % self.file_size == 0);

        // Use only the newest run of consecutive files.
        let first_after_gap = file_starts
            .windows(2)
            .rposition(|pair| pair[1] != pair[0] + self.file_size)
            .map_or(0, |i| i + 1);
        file_starts.drain(..first_after_gap);

        // A truncated file other than the last leaves a gap in the units, so that file and all
        // earlier files count as missing.
        let mut first_usable_index = 0;
        for (index, file_start) in file_starts.iter().enumerate() {
            let path = queue.dir.join(file_name(*file_start));
            let is_truncated = self.disk.metadata(&path)?.len() < self.file_size;
            if !is_truncated {
                continue;
            }

            // Extend the file, because Apache's broker rejects short files. The units that were cut
            // off are rebuilt later.
            let file = open_existing(&*self.disk, &path)?;
            self.disk.set_len(&file, self.file_size)?;

            let is_last_file = index + 1 == file_starts.len();
            if !is_last_file {
                first_usable_index = index + 1;
            }
        }

        file_starts.drain(..first_usable_index);
        Ok(file_starts)
    }

    /// Returns the queue offset after the last written unit in the queue's files, or `None` if the
    /// files contain no unit. `bases` are the start positions of the files.
    fn find_written_end(&self, queue: &ConsumeQueue, bases: &[u64]) -> io::Result<Option<i64>> {
        let units_per_file = (self.file_size / UNIT as u64) as i64;
        for &base in bases.iter().rev() {
            let start = (base / UNIT as u64) as i64;
            let written_count = partition(0, units_per_file, |i| {
                self.read_unit_from_file(queue, start + i)
                    .map(|unit| unit.is_some_and(CqUnit::is_written))
            })?;
            if written_count > 0 {
                return Ok(Some(start + written_count));
            }
        }
        Ok(None)
    }

    /// Returns the offset after the last valid unit in `first..written_end`, or `first` if there is
    /// none.
    fn find_valid_end(
        &self,
        queue: &ConsumeQueue,
        first: i64,
        written_end: i64,
    ) -> io::Result<i64> {
        let log_end = self.truncate_units_from_phy_offset.load(Ordering::Acquire);
        let mut end = partition(first, written_end, |offset| {
            self.read_unit_from_file(queue, offset)
                .map(|unit| unit.is_some_and(|u| u.end() <= log_end))
        })?;

        // The units before this offset were valid at the last checkpoint.
        let key = (queue.topic.to_string(), queue.queue_id);
        let checkpointed_range = self.checkpointed_ranges.lock().get(&key).copied();
        let checkpointed_end = checkpointed_range.map_or(0, |range| range.max_offset);

        // A power cut can lose pages in the middle of a file. The lost pages read as zeros, which
        // can mislead the binary search above. So check the unit before `end`, and move `end` back
        // until that unit is valid.
        while end > first {
            if let Some(unit) = self.read_unit_from_file(queue, end - 1)? {
                let is_in_log = unit.is_written() && !unit.is_filler() && unit.end() <= log_end;
                let is_checkpointed = end <= checkpointed_end;
                if is_in_log {
                    match self.points_at_its_record(queue, end - 1, unit) {
                        Ok(true) => break,
                        Ok(false) => {}
                        // An unreadable record must not keep the whole queue from being used.
                        Err(error) if is_checkpointed && is_device_error(&error) => break,
                        Err(error) => return Err(error),
                    }
                }

                // Keep the unit if it is the record that has changed, because a new message would
                // otherwise get the same offset. That is known for a unit of the checkpoint. A later
                // unit is kept only if its record is corrupted although it was synced.
                if is_checkpointed && unit.is_filler() {
                    break;
                }

                let position = unit.phy_offset as u64;
                let synced_end = self.log.known_min_end().max(self.log.known_frames_end());
                if is_in_log && (is_checkpointed || unit.end() <= synced_end) {
                    let has_record_changed =
                        with_verifier(&self.log, position + MAX_ITEM_BYTES, |verifier| {
                            let span = verifier.span_around(position)?;
                            io::Result::Ok(
                                !span.is_intact
                                    || (is_checkpointed
                                        && verifier.is_padding_or_filler(&span.range)?),
                            )
                        })?;
                    if has_record_changed {
                        break;
                    }
                }
            }
            end -= 1;
        }
        Ok(end)
    }

    /// Writes zeros over the queue's files, from the queue offset `end` onwards. `files` are
    /// the start positions of the files.
    ///
    /// This is needed because a power cut can lose one page of a file and keep later pages. Once
    /// new units filled the gap, the stale units in the later pages would become visible again.
    /// They could not be checked against the log then, because retention may have deleted their
    /// records.
    pub(super) fn zero_after_end(
        &self,
        queue: &ConsumeQueue,
        end: i64,
        files: &[u64],
    ) -> io::Result<()> {
        let end = end as u64 * UNIT as u64;
        for &base in files.iter().filter(|base| **base + self.file_size > end) {
            let file = self.file(queue, base, false)?;
            let from = end.max(base) - base;

            // Look for leftovers: read the rest of the page that contains `from`, and ask the file
            // system whether the sparse file has data in later pages.
            let page_end = from.next_multiple_of(PAGE as u64).min(self.file_size);
            let mut buffer = [0; PAGE];
            let rest_of_page = &mut buffer[..(page_end - from) as usize];
            let n = self.read_file(queue, QueueEnd::Known, base + from, rest_of_page)?;
            let has_leftovers = rest_of_page[..n].iter().any(|b| *b != 0)
                || (page_end < self.file_size
                    && crate::fs::platform::has_data_from(&file, page_end));

            if has_leftovers {
                tracing::debug!(topic = %queue.topic, queue_id = queue.queue_id, end, "removed invalid units at the end");
                zero_from(&*self.disk, &file, from, self.file_size)?;
            }
        }
        Ok(())
    }

    /// Rebuilds the end of a damaged queue from the log, starting after the queue's last valid
    /// entry (*unit*).
    pub(super) fn rebuild_end(&self, queue: &Arc<ConsumeQueue>) -> Result<(), StoreError> {
        // Scan the log from the end of the last unit's record, or else from the start of the log.
        let last_unit = self.last_real_unit(queue)?;
        let from = last_unit
            .map_or(0, |(_, unit)| unit.end())
            .max(self.log.min_offset());
        tracing::warn!(topic = %queue.topic, queue_id = queue.queue_id, max_offset = queue.max_offset(), from, "a damaged consume queue is rebuilt");

        // If the queues were truncated, the units that point to `scan_end` or beyond are obsolete
        // and must not be recreated. So the scan stops there. Without a truncation, `scan_end` is
        // `u64::MAX`.
        let scan_end = self.truncate_units_from_phy_offset.load(Ordering::Acquire);
        crate::commit_log::scan::scan(
            &self.log,
            from,
            scan_end,
            |_, record: &StoredRecord<'_>, _| {
                let Some(offset) = record.offset_in(&queue.topic, queue.queue_id) else {
                    return Ok(());
                };
                self.push(queue, offset, CqUnit::of(record, &self.delay_levels_ms))
            },
        )?;
        self.reset_next_append_offset(queue);

        // Write and sync the units now. The checkpoint file `offsets` already says that these units
        // are on disk, and retention relies on the checkpoint.
        let io = |e| StoreError::io("write", &queue.dir, e);
        self.write_queue(&mut self.flush_state.lock(), queue)
            .map_err(io)?;
        let file_starts = queue.inner.lock().file_start_positions.clone();
        for file_start in file_starts {
            let create = false;
            let file = self.file(queue, file_start, create).map_err(io)?;
            self.disk
                .sync_data(&file)
                .map_err(|e| StoreError::sync(&queue.dir, e))?;
        }

        self.correct_min_offset(queue, self.log.min_offset())
    }

    /// Whether the queue's first files are missing.
    ///
    /// Retention deletes a queue file only when all its records have expired. So an earlier file
    /// may be missing if both of these conditions hold:
    ///
    /// - The first existing file does not start at offset 0.
    /// - The first unit of that file points past the start of the log.
    ///
    /// However, no file is missing if the checkpointed range `expected` shows that the queue
    /// already started with the first existing file.
    pub(super) fn are_first_files_missing(
        &self,
        queue: &ConsumeQueue,
        expected: Option<&CheckpointedRange>,
    ) -> Result<bool, StoreError> {
        let first_in_files = {
            let inner = queue.inner.lock();
            inner
                .file_start_positions
                .first()
                .map(|base| (base / UNIT as u64) as i64)
        };
        let Some(first) = first_in_files.filter(|first| *first > 0 && *first < queue.max_offset())
        else {
            return Ok(false);
        };

        let may_have_had_earlier_files =
            expected.is_none_or(|expected| expected.first_offset < first);
        if !may_have_had_earlier_files {
            return Ok(false);
        }
        Ok(self.unit(queue, first)?.is_some_and(|unit| {
            !unit.is_filler() && unit.phy_offset as u64 > self.log.min_offset()
        }))
    }

    /// Repairs a queue whose first files were lost. Rebuilds the lost entries (*units*) from the
    /// log's records. The rebuilt offsets must reach the first remaining file without a gap. If the
    /// log no longer has the records for that, the queue stays unchanged.
    pub(crate) fn rebuild_first_files(&self, queue: &ConsumeQueue) -> Result<(), StoreError> {
        let first_offset_in_files = queue
            .inner
            .lock()
            .file_start_positions
            .first()
            .map_or(0, |file_start| file_start / UNIT as u64)
            as i64;
        let scan_end = self
            .unit(queue, first_offset_in_files)?
            .map_or(0, |unit| unit.phy_offset as u64);

        // Scan the log up to the record of the first existing unit, and collect the last run of
        // consecutive offsets. A new run starts wherever the offsets jump, for example because the
        // topic was deleted and created again.
        let mut run_start_offset = first_offset_in_files;
        let mut units = Vec::new();
        crate::commit_log::scan::scan(
            &self.log,
            self.log.min_offset(),
            scan_end,
            |_, record, _| {
                let Some(offset) = record.offset_in(&queue.topic, queue.queue_id) else {
                    return Ok(());
                };
                if offset != run_start_offset + units.len() as i64 {
                    run_start_offset = offset;
                    units = Vec::new();
                }
                units.push(CqUnit::of(record, &self.delay_levels_ms));
                Ok(())
            },
        )?;

        let reaches_first_file = !units.is_empty()
            && run_start_offset >= 0
            && run_start_offset + units.len() as i64 == first_offset_in_files;
        if !reaches_first_file {
            return Ok(());
        }

        tracing::warn!(topic = %queue.topic, queue_id = queue.queue_id, from = run_start_offset, to = first_offset_in_files, "the first files of a consume queue are missing: they are rebuilt");
        self.prepend_units(queue, run_start_offset, &units)?;
        self.log.corrupted_ranges.note_repaired_file(&queue.dir);
        self.correct_min_offset(queue, self.log.min_offset())
    }

    /// Recreates the lost first files of a queue from `units` (the queue's entries), and syncs
    /// these files. The units start at the offset `first_offset`, and end where the first remaining
    /// file starts.
    fn prepend_units(
        &self,
        queue: &ConsumeQueue,
        first_offset: i64,
        units: &[CqUnit],
    ) -> Result<(), StoreError> {
        let io = |e| StoreError::io("write", &queue.dir, e);
        let _flush_state = self.flush_state.lock();

        // Write the files from the last to the first. A crash then leaves no gap between files,
        // only missing first files, which the next startup detects.
        let mut to = first_offset + units.len() as i64;
        while to > first_offset {
            // This iteration writes the file that contains the unit before `to`.
            let last_unit_position = (to - 1) as u64 * UNIT as u64;
            let file_start = last_unit_position / self.file_size * self.file_size;
            let first_offset_in_file = (file_start / UNIT as u64) as i64;

            // The file gets the units with the offsets `from..to`. If the file begins before
            // `from`, pad its beginning with placeholder units (*fillers*).
            let from = first_offset.max(first_offset_in_file);
            let filler_count = (from - first_offset_in_file) as usize;
            let mut bytes = CqUnit::FILLER.encode().repeat(filler_count);
            for unit in &units[(from - first_offset) as usize..(to - first_offset) as usize] {
                bytes.extend_from_slice(&unit.encode());
            }

            let create = true;
            let file = self.file(queue, file_start, create).map_err(io)?;

            // Sync now, because the checkpoint file `offsets` already says that these units are on
            // disk.
            write_all_at(&*self.disk, &file, &bytes, 0).map_err(io)?;
            self.disk
                .sync_data(&file)
                .map_err(|e| StoreError::sync(&queue.dir, e))?;
            queue
                .inner
                .lock()
                .file_start_positions
                .insert(0, file_start);
            to = from;
        }
        Ok(())
    }

    pub(crate) fn set_expected(&self, expected: CheckpointedRanges) {
        *self.checkpointed_ranges.lock() = expected;
    }

    /// Whether the files of some queues have not yet been checked against their checkpointed
    /// ranges.
    pub(crate) fn has_unverified_queues(&self) -> bool {
        !self.checkpointed_ranges.lock().is_empty()
    }

    /// Returns the end offset of each loaded queue that has ever had a message, keyed by the
    /// queue's [`instance_id`](ConsumeQueue::instance_id).
    pub(crate) fn ends(&self) -> HashMap<u64, i64> {
        let mut ends = HashMap::new();
        for queues in self.queues_by_topic.read().values() {
            for slot in queues.values() {
                if let Some(queue) = slot.loaded.get()
                    && queue.max_offset() > 0
                {
                    ends.insert(queue.instance_id, queue.max_offset());
                }
            }
        }
        ends
    }

    /// Returns, for each queue, the range of offsets that are certain to be in its files after a
    /// sync. These ranges are saved in the table of queues. A queue that is not loaded keeps its
    /// checkpointed range.
    ///
    /// The range of a loaded queue is capped at the queue's end offset in `ends`. The caller must
    /// get `ends` from [`Self::ends`] before it chooses the log positions for the checkpoint file
    /// `offsets`. Recovery starts at those log positions, so it rebuilds all units after `ends`.
    /// Losing those units therefore does not count as damage.
    pub(crate) fn durable_ranges(&self, ends: &HashMap<u64, i64>) -> CheckpointedRanges {
        let mut ranges = self.checkpointed_ranges.lock().clone();
        for (topic, queues) in self.queues_by_topic.read().iter() {
            for (queue_id, slot) in queues {
                if let Some(queue) = slot.loaded.get() {
                    // Use `written_until_queue_offset` instead of `max_offset`. `max_offset`
                    // includes units that have not been written to the files yet, and a sync does
                    // not cover those units.
                    let inner = queue.inner.lock();
                    let Some(base) = inner.file_start_positions.first() else {
                        continue;
                    };

                    let end = ends
                        .get(&queue.instance_id)
                        .map_or(0, |end| inner.written_until_queue_offset.min(*end));
                    if end > 0 {
                        let range = CheckpointedRange {
                            first_offset: (base / UNIT as u64) as i64,
                            max_offset: end,
                        };
                        ranges.insert((topic.to_string(), *queue_id), range);
                    }
                }
            }
        }
        ranges
    }

    /// Whether `unit`, the entry at `offset` in `queue`, points to a log record that has the same
    /// queue and offset.
    ///
    /// Also returns true if there is no record to check: the unit is a *filler* (a placeholder
    /// without a record), the record has expired, or the record's log file is missing.
    pub(crate) fn points_at_its_record(
        &self,
        queue: &ConsumeQueue,
        offset: i64,
        unit: CqUnit,
    ) -> io::Result<bool> {
        let position = unit.phy_offset as u64;
        if unit.is_filler() || position < self.log.min_offset() || self.log.is_lost(position) {
            return Ok(true);
        }

        // The offset in a light queue is stored in the record's properties, which come last. So
        // read the whole record.
        if is_light_queue(&queue.topic) {
            let mut bytes = vec![0; unit.size as usize];
            let read_len = self.log.read(position, &mut bytes)?;
            let check_crc = false;
            let record = StoredRecord::parse(&bytes[..read_len], check_crc)
                .filter(|record| record.phy_offset == position);
            let record_offset =
                record.and_then(|record| record.offset_in(&queue.topic, queue.queue_id));
            return Ok(record_offset == Some(offset));
        }

        // For a queue that is not a light queue, the first fields of the record's header are enough
        // for the check.
        const QUEUE_ID_AT: usize = 12;
        let mut head = [0; record::PHY_OFFSET_AT + size_of::<i64>()];
        let read_len = self.log.read(position, &mut head)?;
        let expected_record = PeekResult::Record {
            size: unit.size as usize,
        };
        Ok(read_len == head.len()
            && record::peek(&head) == expected_record
            && record::i32_at(&head, QUEUE_ID_AT) == Some(queue.queue_id)
            && record::i64_at(&head, record::QUEUE_OFFSET_AT) == Some(offset)
            && record::i64_at(&head, record::PHY_OFFSET_AT) == Some(unit.phy_offset))
    }
}

//! Reads the files of a queue, and rebuilds from the log each page that the disk cannot read.
//!
//! A page is overwritten only once its new content is known. Zeroing it first would be simpler, but
//! zeros mislead the searches for the start and the end of a queue.

use std::ops::Range;

use super::*;
use crate::commit_log::scan::scan;
use crate::error::{error_chain, is_device_error};
use crate::fs::bad_block::{is_unreadable, replace_page};

/// Says how far the units in a queue's files must reach.
#[derive(Clone, Copy, Debug)]
pub(super) enum QueueEnd {
    /// The queue is being loaded, and only its files show where it ends.
    Unknown,
    /// The files end at [`ConsumeQueueInner::written_until_queue_offset`].
    Known,
}

impl ConsumeQueueStore {
    /// Reads from the file that contains the byte `position` of the queue. Returns the number of
    /// bytes read, which is 0 if the file is missing.
    pub(super) fn read_file(
        &self,
        queue: &ConsumeQueue,
        queue_end: QueueEnd,
        position: u64,
        buffer: &mut [u8],
    ) -> io::Result<usize> {
        match self.read_file_once(queue, position, buffer) {
            Err(error) if is_device_error(&error) => {
                let bytes = position..position + buffer.len() as u64;
                let mut flush_state = self.flush_state.lock();
                self.rebuild_unreadable_pages(&mut flush_state, queue, queue_end, bytes);
                self.read_file_once(queue, position, buffer)
            }
            result => result,
        }
    }

    fn read_file_once(
        &self,
        queue: &ConsumeQueue,
        position: u64,
        buffer: &mut [u8],
    ) -> io::Result<usize> {
        let file_offset = position % self.file_size;
        let creates_missing_file = false;
        match self.file(queue, position - file_offset, creates_missing_file) {
            Ok(file) => self.disk.read_at(&file, buffer, file_offset),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(0),
            Err(e) => Err(e),
        }
    }

    /// Rebuilds the unreadable pages that overlap `bytes`, which lie in one file of the queue. The
    /// caller then repeats the operation that has failed, and thereby learns the result.
    ///
    /// The lock of `flush_state` keeps the queue from being written or truncated meanwhile.
    #[cold]
    pub(super) fn rebuild_unreadable_pages(
        &self,
        flush_state: &mut QueueFlushState,
        queue: &ConsumeQueue,
        queue_end: QueueEnd,
        bytes: Range<u64>,
    ) {
        let file_offset = bytes.start % self.file_size;
        let file_end = bytes.start - file_offset + self.file_size;
        let first_page_start = bytes.start - file_offset % PAGE as u64;

        let result = (first_page_start..bytes.end)
            .step_by(PAGE)
            .map(|start| start..file_end.min(start + PAGE as u64))
            .try_for_each(|page| self.rebuild_if_unreadable(flush_state, queue, queue_end, page));
        if let Err(error) = result {
            let error = error_chain(&error);
            tracing::debug!(error, "an unreadable consume queue cannot be rebuilt now");
        }
    }

    fn rebuild_if_unreadable(
        &self,
        flush_state: &mut QueueFlushState,
        queue: &ConsumeQueue,
        queue_end: QueueEnd,
        page: Range<u64>,
    ) -> Result<(), StoreError> {
        let file_offset = page.start % self.file_size;
        let file_start = page.start - file_offset;
        let path = queue.dir.join(file_name(file_start));
        let io = |e| StoreError::io("rebuild", &path, e);

        let mut content = vec![0; (page.end - page.start) as usize];
        let read_page = || self.read_file_once(queue, page.start, &mut content);
        if queue.is_deleted() || !is_unreadable(&*self.disk, &self.root, read_page).map_err(io)? {
            return Ok(());
        }

        // The first and the last unit may lie partly outside of the page.
        let offsets = (page.start / UNIT as u64) as i64..page.end.div_ceil(UNIT as u64) as i64;
        let units = self.units_from_log(queue, queue_end, offsets)?;
        let encoded_units = units.iter().flat_map(|unit| unit.encode());
        let bytes_in_page = encoded_units.skip((page.start % UNIT as u64) as usize);
        content.fill(0);
        for (target, byte) in content.iter_mut().zip(bytes_in_page) {
            *target = byte;
        }

        let creates_missing_file = false;
        let file = self
            .file(queue, file_start, creates_missing_file)
            .map_err(io)?;
        replace_page(&*self.disk, &file, file_offset, &content).map_err(io)?;

        tracing::warn!(
            path = %path.display(),
            file_offset,
            "an unreadable block of a consume queue was rebuilt from the log"
        );
        let ranges = &self.log.corrupted_ranges;
        ranges.count(|totals| totals.rebuilt_queue_entry_count += units.len() as u64);
        ranges.note_repaired_file(&path);
        flush_state
            .unsynced_files
            .insert((queue.instance_id, file_start, path));
        Ok(())
    }

    /// Returns the units for `offsets`, up to the last one that is known to exist. A unit whose
    /// record has expired or was skipped becomes a filler, as it does in a recovery.
    fn units_from_log(
        &self,
        queue: &ConsumeQueue,
        queue_end: QueueEnd,
        offsets: Range<i64>,
    ) -> Result<Vec<CqUnit>, StoreError> {
        let (end_offset, log_end) = match queue_end {
            QueueEnd::Unknown => {
                let obsolete_from = self.truncate_units_from_phy_offset.load(Ordering::Acquire);
                (offsets.end, obsolete_from)
            }
            QueueEnd::Known => (queue.inner.lock().written_until_queue_offset, u64::MAX),
        };

        // The records lie between those of the two neighboring units.
        let record_before = self.record_position(queue, offsets.start - 1)?;
        let record_after = self.record_position(queue, offsets.end)?;
        let scan_start = record_before.unwrap_or(self.log.min_offset());
        let scan_end = record_after.map_or(log_end, |position| log_end.min(position + 1));

        let mut units_by_offset = HashMap::new();
        let mut found_end = 0;
        scan(&self.log, scan_start, scan_end, |_, record, _| {
            let Some(offset) = record.offset_in(&queue.topic, queue.queue_id) else {
                return Ok(());
            };

            // If the offsets go back, the topic was deleted and created again.
            if offset < found_end {
                units_by_offset.clear();
            }
            found_end = offset.saturating_add(1);
            if offsets.contains(&offset) {
                units_by_offset.insert(offset, CqUnit::of(record, &self.delay_levels_ms));
            }
            Ok(())
        })?;

        let known_end = found_end.max(queue.min_offset()).min(end_offset);
        let unit_at = |offset| units_by_offset.remove(&offset).unwrap_or(CqUnit::FILLER);
        Ok(Vec::from_iter(
            (offsets.start..offsets.end.min(known_end)).map(unit_at),
        ))
    }

    /// Returns the log position of the record at `offset`, provided that its unit is readable and
    /// correct, and that the record is still in the log.
    fn record_position(
        &self,
        queue: &ConsumeQueue,
        offset: i64,
    ) -> Result<Option<u64>, StoreError> {
        let io = |e| StoreError::io("read", &queue.dir, e);
        if offset < 0 {
            return Ok(None);
        }

        let mut bytes = [0; UNIT];
        match self.read_file_once(queue, offset as u64 * UNIT as u64, &mut bytes) {
            Err(error) if is_device_error(&error) => return Ok(None),
            result => result.map_err(io)?,
        };

        let unit = CqUnit::decode(&bytes);
        let position = unit.phy_offset as u64;
        let is_correct = unit.is_written()
            && !unit.is_filler()
            && self.log.has_file_for(position)
            && self.points_at_its_record(queue, offset, unit).map_err(io)?;
        Ok(is_correct.then_some(position))
    }
}

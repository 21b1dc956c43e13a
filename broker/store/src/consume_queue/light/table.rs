//! Saves and loads the heads of the light queues, and shortens the journal at both ends.
//!
//! The file `table` has an entry with the head of each queue, followed by a [`SnapshotCoverage`].
//! The file is written page by page while messages arrive, so some heads in the file are newer than
//! others. Loading the table therefore replays the journal to bring all heads up to date. The
//! replay starts where the journal ended before the first page was written.

use std::fs::File;
use std::io;

use runtime::descriptors::retry_on_shortage;

use super::entry::{
    CommitLogPoint, JournalEntry, JournalPayload, LightQueueState, LightQueueUnit, MAX_ENTRY,
    SnapshotCoverage, TRAILER,
};
use super::journal::scan;
use super::{LightQueueIndex, LightQueueStateTable, PAGE_QUEUES, find_unit_in_journal};
use crate::consume_queue::partition;
use crate::error::StoreError;
use crate::fs::disk::{create_empty, open_read_only, write_all_at};

const TABLE: &str = "table";
const NEW_TABLE: &str = "table.tmp";
/// A periodic save of the table is due once the journal has grown by at least this many bytes. This
/// threshold limits how much of the journal is replayed at startup.
///
/// With many queues, the threshold rises to [`BYTES_PER_QUEUE`] times the number of queues. That
/// keeps the cost of saving a large table proportional to the amount of data written.
const MIN_JOURNAL_BYTES: u64 = 32 << 20;
const BYTES_PER_QUEUE: u64 = 64;

#[derive(Default)]
pub(super) struct SnapshotProgress {
    saved_journal_positions: SnapshotCoverage,
    /// The end position of the journal at the last attempt to save the table.
    journal_end_at_last_attempt: u64,
    /// The journal position up to which expiry has been applied. The queues' minimum offsets
    /// already exclude all units below this position.
    expired_until_journal_position: u64,
}

impl LightQueueIndex {
    fn scan_journal(
        &self,
        from: u64,
        visit: impl FnMut(u64, JournalEntry<'_>) -> bool,
    ) -> Result<u64, StoreError> {
        let read = |position, buffer: &mut [u8]| self.journal.read(position, buffer);
        scan(read, from, visit).map_err(self.journal.error("read"))
    }

    /// Restores the in-memory state of the light queues. The state of one queue is its *head*.
    ///
    /// Reads the saved heads from a file, the *table*. Then replays the *journal*, which has the
    /// changes since the table was saved. If the table or the journal is damaged, resets the light
    /// queues so that recovery rebuilds them from the commit log.
    pub(super) fn load(&self) -> Result<(), StoreError> {
        let mut heads = LightQueueStateTable::default();

        // `coverage` says which part of the journal the table reflects. It is `None` if the table
        // is damaged.
        let coverage = self
            .read_table(&mut heads)
            .map_err(self.journal.error("read"))?;
        let Some(coverage) = coverage else {
            return self.reset_for_rebuild();
        };

        // The saved heads may point to journal entries as far back as `expiry_applied_until`. So
        // the journal must still reach back that far.
        let lacks_old_entries = self.journal.start() > coverage.expiry_applied_until;
        if lacks_old_entries || self.journal.is_lost()? {
            return self.reset_for_rebuild();
        }

        // Replay the journal up to its last valid entry.
        let valid_end = self.scan_journal(coverage.fully_included_until, |position, entry| {
            heads.apply(position, entry);
            true // Continue the scan.
        })?;

        // The saved heads may point to journal entries up to `partly_included_until`. So the valid
        // part of the journal must reach at least that far.
        let has_all_entries =
            (coverage.partly_included_until..=self.journal.end()).contains(&valid_end);
        if !has_all_entries {
            return self.reset_for_rebuild();
        }

        // Install the restored state, and remove any invalid tail from the journal.
        *self.queue_states.lock() = heads;
        *self.snapshot_progress.lock() = SnapshotProgress {
            saved_journal_positions: coverage,
            journal_end_at_last_attempt: coverage.fully_included_until,
            expired_until_journal_position: coverage.expiry_applied_until,
        };
        self.journal.cut(valid_end)
    }

    /// Replaces a damaged index by an empty one, which recovery then rebuilds from the log.
    pub(super) fn reset_for_rebuild(&self) -> Result<(), StoreError> {
        tracing::warn!(
            "the index of the light queues is damaged or missing, rebuilding it from the log"
        );
        self.clear()?;
        self.create_first_file()
    }

    /// Writes one entry to an empty journal. Without any file, the store would look as if it had no
    /// light queues.
    pub(super) fn create_first_file(&self) -> Result<(), StoreError> {
        self.journal.append(&JournalEntry {
            commit_log_point: CommitLogPoint::default(),
            queue_name: "",
            payload: JournalPayload::Progress,
        });
        match self.journal.write() {
            // A full disk is not an error if the journal file was created. Even an empty file shows
            // that the store has light queues.
            Err(error) if error.is_disk_full() && self.journal.has_files() => Ok(()),
            result => result,
        }
    }

    /// Reads the table into `heads`, and returns which part of the journal it covers. Returns
    /// `None` if the table is damaged. A missing table is treated as empty.
    fn read_table(&self, heads: &mut LightQueueStateTable) -> io::Result<Option<SnapshotCoverage>> {
        let file = match open_read_only(&*self.journal.disk, &self.journal.dir.join(TABLE)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Some(Default::default())),
            file => file?,
        };

        let mut coverage = None;
        let read = |position, buffer: &mut [u8]| self.journal.disk.read_at(&file, buffer, position);
        scan(read, 0, |position, entry| {
            if let JournalPayload::TableEnd(end) = entry.payload {
                coverage = Some(end);
            }
            heads.apply(position, entry);
            true
        })?;
        Ok(coverage)
    }

    /// Saves the table if the journal has grown enough.
    pub(crate) fn save_if_due(&self) -> Result<(), StoreError> {
        // Skip this attempt instead of waiting, because retention may hold the lock for seconds.
        let Some(mut progress) = self.snapshot_progress.try_lock() else {
            return Ok(());
        };
        let min_growth = MIN_JOURNAL_BYTES.max(BYTES_PER_QUEUE * self.count() as u64);
        if self.journal.end() < progress.journal_end_at_last_attempt + min_growth {
            return Ok(());
        }
        self.save(&mut progress, None)
    }

    /// Saves the table, whether or not the journal has grown.
    pub(crate) fn save_now(&self) -> Result<(), StoreError> {
        self.save(&mut self.snapshot_progress.lock(), None)
    }

    /// Saves the state of all light queues to a file, the *table*. A new table is written first,
    /// and then replaces the old one.
    ///
    /// The state of one light queue is its *head*. Between two saves, each change of a head is
    /// appended to the *journal*.
    ///
    /// Messages keep arriving while the heads are written, so the journal grows from
    /// `journal_end_before` to `journal_end_after`. The table includes all changes before the first
    /// position, and perhaps some changes between the two. The table's last entry records both
    /// positions.
    ///
    /// A caller that is about to truncate the journal passes the journal's new end as
    /// `truncated_journal_end`. That value is then used for both positions.
    fn save(
        &self,
        progress: &mut SnapshotProgress,
        truncated_journal_end: Option<u64>,
    ) -> Result<(), StoreError> {
        let (log_point, journal_end_before) = self.log_point_and_journal_end(truncated_journal_end);
        progress.journal_end_at_last_attempt = journal_end_before;

        let result = self.replace_table(
            log_point,
            journal_end_before,
            progress.expired_until_journal_position,
            truncated_journal_end,
        );
        let journal = &self.journal;
        if result.is_err() {
            // The usual cause is a full disk, so do not leave the incomplete file behind.
            let _ = journal.disk.remove_file(&journal.dir.join(NEW_TABLE));
        }

        progress.saved_journal_positions = result?;
        journal.sync_directory()
    }

    /// Returns the point in the commit log up to which records have been applied to the heads, and
    /// the end of the journal at the same moment. If `truncated_journal_end` is given, it is
    /// returned as the journal's end.
    fn log_point_and_journal_end(
        &self,
        truncated_journal_end: Option<u64>,
    ) -> (CommitLogPoint, u64) {
        let heads = self.queue_states.lock();
        let journal_end = truncated_journal_end.unwrap_or_else(|| self.journal.end());
        (heads.dispatched_until, journal_end)
    }

    /// Replaces the *table*, the file with the saved state (*head*) of each light queue. Writes the
    /// new table to a temporary file, syncs that file, and renames it over the old table.
    ///
    /// Returns which part of the *journal*, the list of all changes of the light queues, the new
    /// table covers. [`Self::save`] explains the journal positions.
    fn replace_table(
        &self,
        log_point: CommitLogPoint,
        journal_end_before: u64,
        expiry_applied_until: u64,
        truncated_journal_end: Option<u64>,
    ) -> Result<SnapshotCoverage, StoreError> {
        let journal = &self.journal;
        let new_table_path = journal.dir.join(NEW_TABLE);

        // Write out the journal's buffered entries, and then write the heads to the new file.
        journal.write()?;
        let file =
            create_empty(&*journal.disk, &new_table_path).map_err(journal.error("create"))?;
        let heads_len = self.write_heads(&file)?;

        // End the table with an entry that says which part of the journal it covers. The queues may
        // have changed while the heads were written, so the journal entries of that time are only
        // partly included.
        let (_, journal_end_after) = self.log_point_and_journal_end(truncated_journal_end);
        let coverage = SnapshotCoverage {
            fully_included_until: journal_end_before,
            partly_included_until: journal_end_after,
            expiry_applied_until,
        };
        let last_entry = JournalEntry {
            commit_log_point: log_point,
            queue_name: "", // This entry belongs to no queue.
            payload: JournalPayload::TableEnd(coverage),
        };
        let mut bytes = Vec::new();
        last_entry.encode(&mut bytes);
        write_all_at(&*journal.disk, &file, &bytes, heads_len).map_err(journal.error("write"))?;

        // The heads point into the journal, so the journal must be durable before the table is.
        journal.write()?;
        journal.sync()?;
        journal
            .disk
            .sync_data(&file)
            .map_err(journal.sync_error())?;
        journal
            .disk
            .rename(&new_table_path, &journal.dir.join(TABLE))
            .map_err(journal.error("rename"))?;
        Ok(coverage)
    }

    /// Writes the heads of all queues to a new table, page by page. Returns the number of bytes
    /// written.
    fn write_heads(&self, file: &File) -> Result<u64, StoreError> {
        let mut bytes = Vec::new();
        let mut written_len = 0;
        for parent in self.parents() {
            let mut next_cursor = Some(0);
            while let Some(cursor) = next_cursor {
                bytes.clear();
                next_cursor = self.encode_page(&parent, cursor, &mut bytes);
                write_all_at(&*self.journal.disk, file, &bytes, written_len)
                    .map_err(self.journal.error("write"))?;
                written_len += bytes.len() as u64;
            }
        }
        Ok(written_len)
    }

    fn encode_page(&self, parent: &str, cursor: usize, out: &mut Vec<u8>) -> Option<usize> {
        let heads = self.queue_states.lock();
        heads
            .queues_by_name
            .visit_page(parent, cursor, PAGE_QUEUES, |queue_name, row| {
                if row.state.max_offset > 0 {
                    let entry = JournalEntry {
                        commit_log_point: CommitLogPoint::default(),
                        queue_name,
                        payload: JournalPayload::Head(row.state.clone(), None),
                    };
                    entry.encode(out);
                }
            })
    }

    /// Raises the minimum offsets of the light queues after old commit log files were deleted.
    /// `log_min` is the new start of the commit log.
    ///
    /// The *journal* lists the changes of all light queues, in the order of the commit log. A
    /// journal entry is *expired* if its record lies before `log_min`, and *live* otherwise. This
    /// function also deletes the journal files that have only expired entries.
    ///
    /// The cost depends only on the number of deleted messages.
    pub(crate) fn expire(&self, log_min: u64) -> Result<(), StoreError> {
        let mut progress = self.snapshot_progress.lock();
        let journal_end = self.journal.end();

        // Scan the journal from where the previous call stopped, up to the first live entry. A
        // `Unit` entry stands for one message. If such an entry is expired, raise the minimum
        // offset of the message's queue.
        let mut has_reached_live_entry = false;
        let expired_until =
            self.scan_journal(progress.expired_until_journal_position, |_, entry| {
                let record_position = entry.commit_log_point.position();
                if record_position >= log_min {
                    has_reached_live_entry = true;
                    return false; // Stop the scan.
                }
                if let JournalPayload::Unit(unit) = &entry.payload {
                    self.expire_unit(entry.queue_name, unit.queue_offset, record_position);
                }
                true // Continue the scan.
            })?;
        progress.expired_until_journal_position = expired_until;

        // The *table* is a file with the saved states of the queues. The last saved table may still
        // refer to expired journal files, so save a new table before deleting these files.
        if self.journal.has_file_below(expired_until) {
            let truncated_journal_end = None;
            self.save(&mut progress, truncated_journal_end)?;
            self.journal.remove_below(expired_until)?;
        }

        // The scan normally stops at a live entry or at the journal's end. If it stopped anywhere
        // else, the entry there cannot be decoded.
        if !has_reached_live_entry && expired_until < journal_end {
            return Err(self.damaged(expired_until));
        }
        Ok(())
    }

    /// Marks the unit at `queue_offset` as expired, by raising the queue's minimum offset past that
    /// unit. `record_position` is the log position of the unit's record.
    fn expire_unit(&self, queue_name: &str, queue_offset: i64, record_position: u64) {
        self.queue_states.lock().update(queue_name, |queue_state| {
            // If the queue was removed or restarted after this unit, the unit no longer belongs to
            // the queue.
            if queue_state.min_phy_offset <= record_position {
                queue_state.min_offset = queue_state
                    .min_offset
                    .max(queue_offset + 1)
                    .min(queue_state.max_offset);
            }
        });
    }

    fn damaged(&self, position: u64) -> StoreError {
        StoreError::Damaged(format!(
            "the index of the light queues is damaged at {position}, in {}",
            self.journal.dir.display()
        ))
    }

    /// Rolls the index back after the log is truncated at `position`. The journal entries of the
    /// records from `position` on are undone and then removed. `log_min` is the start of the log.
    ///
    /// The caller must ensure that nothing is added to the index during this call.
    pub(crate) fn truncate_to(&self, position: u64, log_min: u64) -> Result<(), StoreError> {
        let mut progress = self.snapshot_progress.lock();
        let truncation_point = CommitLogPoint::before(position);
        if self.queue_states.lock().dispatched_until > truncation_point {
            let new_journal_end = self.undo_entries_after(truncation_point, log_min)?;
            self.queue_states.lock().dispatched_until = truncation_point;
            self.truncate_journal(&mut progress, new_journal_end)?;

            // Append a progress entry, which records how far the index now covers the log. Without
            // this entry, the journal's last entry could refer to a position before the start of
            // the log. The journal would then look as if it had lost entries.
            self.append_progress(truncation_point);
            match retry_on_shortage(|| self.journal.write()) {
                Ok(()) => self.journal.sync()?,
                // The progress entry stays in memory until a later write.
                Err(error) if error.is_disk_full() => {}
                Err(error) => return Err(error),
            }
        }

        self.reset_next_append_offsets();
        Ok(())
    }

    /// Undoes the journal entries after `kept_until`, newest first. Returns the journal position at
    /// which the remaining entries end.
    fn undo_entries_after(
        &self,
        kept_until: CommitLogPoint,
        log_min: u64,
    ) -> Result<u64, StoreError> {
        let mut end = self.journal.end();
        while let Some(undone_entry_start) = self.undo_last(end, kept_until, log_min)? {
            end = undone_entry_start;
        }
        Ok(end)
    }

    /// Removes the journal entries from `new_end` on, which the caller has undone.
    fn truncate_journal(
        &self,
        progress: &mut SnapshotProgress,
        new_end: u64,
    ) -> Result<(), StoreError> {
        progress.expired_until_journal_position =
            progress.expired_until_journal_position.min(new_end);
        progress.journal_end_at_last_attempt = progress.journal_end_at_last_attempt.min(new_end);

        // If the saved table of heads may reflect entries that were undone, save a new table first.
        if new_end < progress.saved_journal_positions.partly_included_until {
            match retry_on_shortage(|| self.save(progress, Some(new_end))) {
                Ok(()) => {}
                // There is no space for a new table. The saved table is wrong now, so delete it.
                // The next startup may then have to rebuild the index.
                Err(error) if error.is_disk_full() => self.remove_table(progress)?,
                Err(error) => return Err(error),
            }
        }
        self.journal.cut(new_end)
    }

    fn remove_table(&self, progress: &mut SnapshotProgress) -> Result<(), StoreError> {
        self.journal
            .disk
            .remove_file(&self.journal.dir.join(TABLE))
            .map_err(self.journal.error("remove"))?;
        progress.saved_journal_positions = SnapshotCoverage::default();
        progress.journal_end_at_last_attempt = 0;
        retry_on_shortage(|| self.journal.sync_directory())
    }

    /// Undoes one entry of the *journal*, which lists the changes of the light queues. When the
    /// commit log is truncated, the caller undoes the journal in this way, newest entry first.
    ///
    /// `end` is the journal position at which the entry ends. `kept_until` is the last point of the
    /// commit log that the truncation keeps. `log_min` is the start of the commit log.
    ///
    /// Returns the journal position at which the undone entry starts. Returns `None` without
    /// undoing anything if the journal has no entry left, or if the entry belongs to the kept part
    /// of the commit log.
    fn undo_last(
        &self,
        end: u64,
        kept_until: CommitLogPoint,
        log_min: u64,
    ) -> Result<Option<u64>, StoreError> {
        if end <= self.journal.start() {
            return Ok(None);
        }

        // An entry ends with a trailer, whose first two bytes hold the entry's length.
        let mut buffer = [0; MAX_ENTRY];
        let trailer_start = end.saturating_sub(TRAILER as u64);
        self.journal
            .read(trailer_start, &mut buffer[..TRAILER])
            .map_err(self.journal.error("read"))?;
        let entry_len = u16::from_be_bytes([buffer[0], buffer[1]]);
        let start = end.saturating_sub(u64::from(entry_len));

        let read_len = self
            .journal
            .read(start, &mut buffer)
            .map_err(self.journal.error("read"))?;
        let (entry, _) = JournalEntry::decode(&buffer[..read_len])
            .filter(|(_, length)| start + *length as u64 == end)
            .ok_or_else(|| self.damaged(start))?;
        if entry.commit_log_point <= kept_until {
            return Ok(None);
        }

        // A `Unit` entry added one message to a queue. A `Head` entry replaced the queue's whole
        // state (its *head*). The other entries changed no queue.
        match entry.payload {
            JournalPayload::Unit(unit) => self.undo_unit(entry.queue_name, unit)?,
            JournalPayload::Head(_, former_head) => {
                self.restore_head(entry.queue_name, former_head.unwrap_or_default(), log_min)?;
            }
            JournalPayload::Progress | JournalPayload::TableEnd(_) => {}
        }
        Ok(Some(start))
    }

    /// Removes `unit`, which is the newest unit of `queue`, from the queue's head.
    fn undo_unit(&self, queue: &str, unit: LightQueueUnit) -> Result<(), StoreError> {
        let previous = if unit.is_first_in_queue {
            None
        } else {
            self.find_unit(queue, unit.queue_offset, &unit.links, unit.queue_offset - 1)?
        };

        self.queue_states.lock().update(queue, |head| {
            head.min_offset = head.min_offset.min(unit.queue_offset);
            head.max_offset = unit.queue_offset;
            head.set_links(unit.links);
            if let Some((_, previous_unit)) = previous {
                head.last_store_timestamp = previous_unit.store_timestamp;
            }
        });
        Ok(())
    }

    /// Restores `former` as the head of `queue`. This undoes the journal entry that had replaced
    /// that head.
    fn restore_head(
        &self,
        queue: &str,
        mut former: LightQueueState,
        log_min: u64,
    ) -> Result<(), StoreError> {
        // Log files may have been deleted since `former` was replaced, and retention updates only a
        // queue's current head. So advance the minimum offset of `former` past the expired units
        // now.
        let links = former.all_links();
        let is_expired = |offset| {
            self.find_unit(queue, former.max_offset, &links, offset)
                .map(|unit| unit.is_none_or(|(log_point, _)| log_point.position() < log_min))
        };
        former.min_offset = partition(former.min_offset, former.max_offset, is_expired)?;

        self.queue_states
            .lock()
            .update(queue, |head| *head = former);
        Ok(())
    }

    /// Finds the unit at the queue offset `target`. The search follows the skip list backwards from
    /// the later offset `from`. `links` are the skip list links at `from`. Returns `None` if the
    /// unit has expired or is damaged.
    fn find_unit(
        &self,
        queue: &str,
        from: i64,
        links: &[u64],
        target: i64,
    ) -> Result<Option<(CommitLogPoint, LightQueueUnit)>, StoreError> {
        let read = |position, buffer: &mut [u8]| self.journal.read(position, buffer);
        match find_unit_in_journal(&read, queue, from, links, target) {
            Err(e) if e.kind() == io::ErrorKind::InvalidData => Ok(None),
            result => result.map(Some).map_err(self.journal.error("read")),
        }
    }

    /// Removes all light queues and their files. During this call, no record may be appended to the
    /// log, and no unit may be pushed to the index.
    pub(crate) fn clear(&self) -> Result<(), StoreError> {
        let mut progress = self.snapshot_progress.lock();
        let mut heads = self.queue_states.lock();
        let mut former = std::mem::take(&mut *heads);

        // Pull requests that are waiting for messages still hold handles to their queues, so move
        // the handles to the new table.
        heads.adopt_handles(&mut former);
        drop(heads);

        self.reset_next_append_offsets();
        *progress = SnapshotProgress::default();
        self.journal.clear()
    }
}

//! Saves and loads the heads of the light queues, and shortens the journal at both ends.
//!
//! The file `table` has an entry for each queue, followed by a [`SnapshotCoverage`]. The file is
//! written page by page while messages arrive, so some heads in it are newer than others. To bring
//! all heads up to date, the journal is replayed from the position at which it ended before the
//! first page was written.

use std::fs::{self, File};
use std::io;

use runtime::descriptors::retry_on_shortage;

use super::entry::{
    CommitLogPoint, JournalEntry, JournalPayload, LightQueueState, LightQueueUnit, MAX_ENTRY,
    SnapshotCoverage, TRAILER,
};
use super::journal::scan;
use super::{LightQueueIndex, LightQueueStateTable, PAGE_QUEUES, seek};
use crate::consume_queue::partition;
use crate::error::StoreError;
use crate::fs::disk::{read_full_at, write_all_at};

const TABLE: &str = "table";
const NEW_TABLE: &str = "table.tmp";
/// The minimum growth of the journal between two saves of the table. With many queues, the journal
/// must grow by [`BYTES_PER_QUEUE`] for each queue instead, if that is more. The threshold limits
/// how much of the journal is replayed at startup. Scaling it with the queues keeps the cost of
/// saving a large table proportional to the writes.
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

    /// Restores the head (the in-memory state) of each light queue: reads the saved table of heads,
    /// and replays the journal on top of it. If the table or the journal is damaged, starts with an
    /// empty index instead.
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

        // The heads may point to any journal entry from `expiry_applied_until` on, so the journal
        // must still reach back that far.
        if self.journal.start() > coverage.expiry_applied_until || self.journal.is_lost() {
            return self.reset_for_rebuild();
        }

        // Replay the journal up to its last valid entry.
        let valid_end = self.scan_journal(coverage.fully_included_until, |position, entry| {
            heads.apply(position, entry);
            true // Continue the scan.
        })?;

        // The saved heads may point to journal entries up to `partly_included_until`. If the valid
        // part of the journal ends earlier, some of those entries are lost.
        if !(coverage.partly_included_until..=self.journal.end()).contains(&valid_end) {
            return self.reset_for_rebuild();
        }

        *self.queue_states.lock() = heads;
        *self.snapshot_progress.lock() = SnapshotProgress {
            saved_journal_positions: coverage,
            journal_end_at_last_attempt: coverage.fully_included_until,
            expired_until_journal_position: coverage.expiry_applied_until,
        };
        self.journal.cut(valid_end)
    }

    /// Replaces a damaged index by an empty one, which recovery then rebuilds from the log.
    fn reset_for_rebuild(&self) -> Result<(), StoreError> {
        tracing::warn!(
            "the index of the light queues is damaged or missing, rebuilding it from the log"
        );
        self.clear()?;

        // Write one entry, so that the journal has a file. Without any file, the store would look
        // as if it had no light queues.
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
        let file = match File::open(self.journal.dir.join(TABLE)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Some(Default::default())),
            file => file?,
        };

        let mut coverage = None;
        let read = |position, buffer: &mut [u8]| read_full_at(&file, buffer, position);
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

    /// Writes the heads (the in-memory states) of all light queues to a new file, which then
    /// replaces the saved table.
    ///
    /// Messages keep arriving while the heads are written. So the table reflects all journal
    /// entries up to `journal_end_before`, and perhaps some up to `journal_end_after`. The table's
    /// last entry records both positions.
    ///
    /// A caller that is about to truncate the journal passes the journal's new end as `cut`. Both
    /// positions are then `cut`.
    fn save(&self, progress: &mut SnapshotProgress, cut: Option<u64>) -> Result<(), StoreError> {
        let journal = &self.journal;
        let log_point_and_journal_end = || {
            let heads = self.queue_states.lock();
            (heads.dispatched_until, cut.unwrap_or_else(|| journal.end()))
        };
        let (log_point, journal_end_before) = log_point_and_journal_end();
        progress.journal_end_at_last_attempt = journal_end_before;

        let new_table_path = journal.dir.join(NEW_TABLE);
        let write_table = || -> Result<SnapshotCoverage, StoreError> {
            // Write out the journal's buffered entries first.
            journal.write()?;
            let file = File::create(&new_table_path).map_err(journal.error("create"))?;
            let heads_len = self.write_heads(&file)?;

            let (_, journal_end_after) = log_point_and_journal_end();
            let coverage = SnapshotCoverage {
                fully_included_until: journal_end_before,
                partly_included_until: journal_end_after,
                expiry_applied_until: progress.expired_until_journal_position,
            };
            let last_entry = JournalEntry {
                commit_log_point: log_point,
                queue_name: "", // This entry belongs to no queue.
                payload: JournalPayload::TableEnd(coverage),
            };
            let mut bytes = Vec::new();
            last_entry.encode(&mut bytes);
            write_all_at(&*journal.disk, &file, &bytes, heads_len)
                .map_err(journal.error("write"))?;

            // The heads point into the journal, so the journal must be durable before the table is.
            journal.write()?;
            journal.sync()?;
            journal
                .disk
                .sync_data(&file)
                .map_err(journal.sync_error())?;
            fs::rename(&new_table_path, journal.dir.join(TABLE))
                .map_err(journal.error("rename"))?;
            Ok(coverage)
        };

        progress.saved_journal_positions = write_table().inspect_err(|_| {
            // The usual cause is a full disk, so do not leave the incomplete file behind.
            let _ = fs::remove_file(&new_table_path);
        })?;
        journal.sync_directory().map_err(journal.sync_error())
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

    /// Raises the minimum offsets of the light queues after old log files were deleted. `log_min`
    /// is the new start of the log. Also deletes the journal files in which all entries have
    /// expired.
    ///
    /// The cost depends only on the number of deleted messages.
    pub(crate) fn expire(&self, log_min: u64) -> Result<(), StoreError> {
        let mut progress = self.snapshot_progress.lock();
        let journal_end = self.journal.end();

        // The journal has the same order as the log. Scan it from where the previous call stopped,
        // up to the first live entry, that is, an entry whose record still exists. Each expired
        // unit raises the minimum offset of its queue.
        let mut has_reached_live_entry = false;
        let expired_until =
            self.scan_journal(progress.expired_until_journal_position, |_, entry| {
                let record_position = entry.commit_log_point.position();
                if record_position >= log_min {
                    has_reached_live_entry = true;
                    return false; // Stop the scan.
                }
                if let JournalPayload::Unit(unit) = &entry.payload {
                    self.queue_states
                        .lock()
                        .update(entry.queue_name, |queue_state| {
                            // If the queue was removed or restarted after this unit, the unit no longer
                            // belongs to the queue.
                            if queue_state.min_phy_offset <= record_position {
                                queue_state.min_offset = queue_state
                                    .min_offset
                                    .max(unit.queue_offset + 1)
                                    .min(queue_state.max_offset);
                            }
                        });
                }
                true
            })?;
        progress.expired_until_journal_position = expired_until;

        // Save the table of queue states before deleting journal files, because the previously
        // saved table may still need those files.
        if self.journal.has_file_below(expired_until) {
            let journal_cut = None;
            self.save(&mut progress, journal_cut)?;
            self.journal.remove_below(expired_until)?;
        }

        // The scan normally stops at a live entry or at the journal's end. If it stopped anywhere
        // else, the entry there cannot be decoded.
        if !has_reached_live_entry && expired_until < journal_end {
            return Err(self.damaged(expired_until));
        }
        Ok(())
    }

    fn damaged(&self, position: u64) -> StoreError {
        StoreError::Damaged(format!(
            "the index of the light queues is damaged at {position}: stop the broker and delete {}",
            self.journal.dir.display()
        ))
    }

    /// Rolls the index back for a log that is truncated at `position`: undoes the journal entries
    /// of the records from `position` on, and removes these entries. `log_min` is the start of the
    /// log.
    ///
    /// The caller must ensure that nothing is added to the index during this call.
    pub(crate) fn truncate_to(&self, position: u64, log_min: u64) -> Result<(), StoreError> {
        let mut progress = self.snapshot_progress.lock();
        let truncation_point = CommitLogPoint::before(position);
        if self.queue_states.lock().dispatched_until > truncation_point {
            // Undo the entries, newest first.
            let mut new_journal_end = self.journal.end();
            while let Some(undone_entry_start) =
                self.undo_last(new_journal_end, truncation_point, log_min)?
            {
                new_journal_end = undone_entry_start;
            }
            self.queue_states.lock().dispatched_until = truncation_point;

            progress.expired_until_journal_position =
                progress.expired_until_journal_position.min(new_journal_end);
            progress.journal_end_at_last_attempt =
                progress.journal_end_at_last_attempt.min(new_journal_end);

            // If the saved table of heads may reflect entries that were undone, save a new table
            // before the journal is truncated.
            if new_journal_end < progress.saved_journal_positions.partly_included_until {
                match retry_on_shortage(|| self.save(&mut progress, Some(new_journal_end))) {
                    // There is no space for a new table. The saved table is wrong now, so delete
                    // it. The next startup may then have to rebuild the index.
                    Err(error) if error.is_disk_full() => self.remove_table(&mut progress)?,
                    other => other?,
                }
            }

            self.journal.cut(new_journal_end)?;

            // Append a progress entry, which records how far the index now covers the log. Without
            // it, the journal's last entry could be older than the start of the log, which would
            // look like lost entries.
            self.append_progress(truncation_point);

            // If the disk is full, the progress entry stays in memory until a later write.
            match retry_on_shortage(|| self.journal.write()) {
                Err(error) if error.is_disk_full() => {}
                result => result.and_then(|()| self.journal.sync())?,
            }
        }

        self.sync_next_offsets();
        Ok(())
    }

    fn remove_table(&self, progress: &mut SnapshotProgress) -> Result<(), StoreError> {
        fs::remove_file(self.journal.dir.join(TABLE)).map_err(self.journal.error("remove"))?;
        progress.saved_journal_positions = SnapshotCoverage::default();
        progress.journal_end_at_last_attempt = 0;
        let synced = retry_on_shortage(|| self.journal.sync_directory());
        synced.map_err(self.journal.sync_error())
    }

    /// Undoes the journal entry that ends at the journal position `end`, and returns the position
    /// at which the entry starts. `log_min` is the start of the commit log.
    ///
    /// Returns `None` if there is nothing more to undo: either the journal has no entry left, or
    /// the entry belongs to the part of the commit log that is kept (up to and including
    /// `kept_until`).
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

    /// Gives `queue` back its `former` head, which a journal entry had replaced.
    fn restore_head(
        &self,
        queue: &str,
        mut former: LightQueueState,
        log_min: u64,
    ) -> Result<(), StoreError> {
        // Retention has not updated the former head since it was replaced. So advance its minimum
        // offset past the expired units now.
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

    /// Finds the unit at the queue offset `target`. The search goes backwards from the later offset
    /// `from`, whose links are given in `links`. Returns `None` if the unit has expired or is
    /// damaged.
    fn find_unit(
        &self,
        queue: &str,
        from: i64,
        links: &[u64],
        target: i64,
    ) -> Result<Option<(CommitLogPoint, LightQueueUnit)>, StoreError> {
        let read = |position, buffer: &mut [u8]| self.journal.read(position, buffer);
        match seek(&read, queue, (from, links), target) {
            Err(e) if e.kind() == io::ErrorKind::InvalidData => Ok(None),
            result => result.map(Some).map_err(self.journal.error("read")),
        }
    }

    /// Removes all queues and files. Nothing may be appended or pushed meanwhile.
    pub(crate) fn clear(&self) -> Result<(), StoreError> {
        let mut progress = self.snapshot_progress.lock();
        let mut heads = self.queue_states.lock();
        let former = std::mem::take(&mut *heads);

        // Pull requests that are waiting for messages still hold handles to their queues, so move
        // the handles to the new table. The empty `update` call resets the offsets in each handle.
        for handle in former
            .handles_oldest_first
            .into_iter()
            .filter(|h| !h.is_deleted())
        {
            heads.queues_by_name.get_or_default(handle.topic()).handle = Some(handle.clone());
            heads.update(handle.topic(), |_| {});
            heads.handles_oldest_first.push_back(handle);
        }
        drop(heads);

        self.sync_next_offsets();
        *progress = SnapshotProgress::default();
        self.journal.clear()
    }
}

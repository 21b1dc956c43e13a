//! Saves and loads the heads of the light queues, and shortens the journal at both ends.
//!
//! The file `table` has an entry for each queue, followed by a
//! [`SnapshotCoverage`]. It is written page by page while messages arrive, so
//! some heads are newer than others. Replaying the journal from where it ended before the first
//! page brings all of them up to date.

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
/// The table is saved when the journal has grown by this much or by [`BYTES_PER_QUEUE`] for each
/// queue, whichever is more. This limits how much of the journal startup must replay, while saving
/// a large table stays a fixed share of the work.
const MIN_JOURNAL_BYTES: u64 = 32 << 20;
const BYTES_PER_QUEUE: u64 = 64;

#[derive(Default)]
pub(super) struct SnapshotProgress {
    saved_journal_positions: SnapshotCoverage,
    /// Where the journal ended at the last attempt to save.
    journal_end_at_last_attempt: u64,
    /// The queues' minimum offsets already exclude all units below this position of the journal.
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

    /// Reads the table and replays the journal. If either is damaged, starts an empty index.
    pub(super) fn load(&self) -> Result<(), StoreError> {
        let mut heads = LightQueueStateTable::default();
        let coverage = self
            .read_table(&mut heads)
            .map_err(self.journal.error("read"))?;
        let Some(coverage) = coverage else {
            return self.reset_for_rebuild();
        };

        // The journal must still have all entries that the table does not treat as expired.
        if self.journal.start() > coverage.expiry_applied_until || self.journal.is_lost() {
            return self.reset_for_rebuild();
        }

        let valid_end = self.scan_journal(coverage.fully_included_until, |position, entry| {
            heads.apply(position, entry);
            true
        })?;
        // The table may contain entries up to `partly_included_until`. If the valid journal ends
        // earlier, some heads may point to entries that are lost.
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

        // Write one entry. Without files, the store would look as if it had no light queues.
        self.journal.append(&JournalEntry {
            commit_log_point: CommitLogPoint::default(),
            queue_name: "",
            payload: JournalPayload::Progress,
        });
        match self.journal.write() {
            // A journal file that stayed empty also shows that the store has light queues.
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

    /// Writes the heads of all queues to a new file, which then replaces the saved table.
    ///
    /// Messages keep arriving meanwhile. So the table contains all entries up to the journal's end
    /// before the heads are written, and perhaps some up to its end afterwards. The table's last
    /// entry records both positions. If the caller is about to truncate the journal, `cut` is the
    /// journal's new end, and is used for both.
    fn save(&self, progress: &mut SnapshotProgress, cut: Option<u64>) -> Result<(), StoreError> {
        let journal = &self.journal;
        let current_ends = || {
            let heads = self.queue_states.lock();
            (heads.dispatched_until, cut.unwrap_or_else(|| journal.end()))
        };
        let (log_point, journal_end_before) = current_ends();
        progress.journal_end_at_last_attempt = journal_end_before;

        let path = journal.dir.join(NEW_TABLE);
        let write = || -> Result<SnapshotCoverage, StoreError> {
            journal.write()?;
            let file = File::create(&path).map_err(journal.error("create"))?;
            let heads_len = self.write_heads(&file)?;

            let (_, journal_end_after) = current_ends();
            let coverage = SnapshotCoverage {
                fully_included_until: journal_end_before,
                partly_included_until: journal_end_after,
                expiry_applied_until: progress.expired_until_journal_position,
            };
            let last_entry = JournalEntry {
                commit_log_point: log_point,
                queue_name: "",
                payload: JournalPayload::TableEnd(coverage),
            };
            let mut bytes = Vec::new();
            last_entry.encode(&mut bytes);
            write_all_at(&*journal.disk, &file, &bytes, heads_len)
                .map_err(journal.error("write"))?;

            // The heads point into the journal, so it must be durable before the table is.
            journal.write()?;
            journal.sync()?;
            journal
                .disk
                .sync_data(&file)
                .map_err(journal.sync_error())?;
            fs::rename(&path, journal.dir.join(TABLE)).map_err(journal.error("rename"))?;
            Ok(coverage)
        };

        progress.saved_journal_positions = write().inspect_err(|_| {
            // Usually the disk is full. Do not leave the incomplete file there.
            let _ = fs::remove_file(&path);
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

    /// Raises the minimum offsets after log files were deleted, so that the log now starts at
    /// `log_min`. Also deletes the journal files that contain only expired units. The work depends
    /// only on the number of deleted messages.
    pub(crate) fn expire(&self, log_min: u64) -> Result<(), StoreError> {
        let mut progress = self.snapshot_progress.lock();
        let journal_end = self.journal.end();

        // The journal is in the order of the log. Continue where the last call stopped, and move
        // each queue's minimum past its units, up to the first entry whose record still exists.
        let mut has_reached_live_entry = false;
        let expired_until =
            self.scan_journal(progress.expired_until_journal_position, |_, entry| {
                let position = entry.commit_log_point.position();
                if position >= log_min {
                    has_reached_live_entry = true;
                    return false;
                }
                if let JournalPayload::Unit(unit) = &entry.payload {
                    self.queue_states.lock().update(entry.queue_name, |head| {
                        // Ignore a unit from before the queue was last removed or restarted.
                        if head.min_phy_offset <= position {
                            head.min_offset = head
                                .min_offset
                                .max(unit.queue_offset + 1)
                                .min(head.max_offset);
                        }
                    });
                }
                true
            })?;
        progress.expired_until_journal_position = expired_until;

        // Save the table first, because the old table may need the files that are deleted here.
        if self.journal.has_file_below(expired_until) {
            self.save(&mut progress, None)?;
            self.journal.remove_below(expired_until)?;
        }

        // If the scan stopped before both a live entry and the journal's end, it found an entry
        // that cannot be decoded.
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

    /// Undoes the effects of the records from `position` on, and removes their entries from the
    /// journal. `log_min` is the start of the log. Nothing may be appended or pushed meanwhile.
    pub(crate) fn truncate_to(&self, position: u64, log_min: u64) -> Result<(), StoreError> {
        let mut progress = self.snapshot_progress.lock();
        let log_point = CommitLogPoint::before(position);
        if self.queue_states.lock().dispatched_until > log_point {
            // Undo the entries from the newest backwards. `end` becomes the journal's new end.
            let mut end = self.journal.end();
            while let Some(start) = self.undo_last(end, log_point, log_min)? {
                end = start;
            }
            self.queue_states.lock().dispatched_until = log_point;

            progress.expired_until_journal_position =
                progress.expired_until_journal_position.min(end);
            progress.journal_end_at_last_attempt = progress.journal_end_at_last_attempt.min(end);

            // If the saved table may contain entries that were undone, replace it before the
            // journal is truncated.
            if end < progress.saved_journal_positions.partly_included_until {
                match retry_on_shortage(|| self.save(&mut progress, Some(end))) {
                    // There is no space for a new table, and the old one is wrong, so delete it.
                    // The next startup may then have to rebuild the index.
                    Err(error) if error.is_disk_full() => self.remove_table(&mut progress)?,
                    other => other?,
                }
            }

            self.journal.cut(end)?;

            // Record how far the index now covers the log. Otherwise the journal's last entry may
            // be older than the start of the log, as if entries were lost. On a full disk, the new
            // entry stays in memory until a later write.
            self.append_progress(log_point);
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

    /// Undoes the journal entry that ends at `end`, and returns its start. Returns `None` if the
    /// journal has no entry left, or if the entry must stay because its point in the log is at or
    /// before `kept_until`. `log_min` is the start of the log.
    fn undo_last(
        &self,
        end: u64,
        kept_until: CommitLogPoint,
        log_min: u64,
    ) -> Result<Option<u64>, StoreError> {
        if end <= self.journal.start() {
            return Ok(None);
        }

        // An entry's trailer begins with the entry's length, which gives the entry's start.
        let mut buffer = [0; MAX_ENTRY];
        let trailer = end.saturating_sub(TRAILER as u64);
        self.journal
            .read(trailer, &mut buffer[..TRAILER])
            .map_err(self.journal.error("read"))?;
        let start = end.saturating_sub(u64::from(u16::from_be_bytes([buffer[0], buffer[1]])));

        let n = self
            .journal
            .read(start, &mut buffer)
            .map_err(self.journal.error("read"))?;
        let (entry, _) = JournalEntry::decode(&buffer[..n])
            .filter(|(_, length)| start + *length as u64 == end)
            .ok_or_else(|| self.damaged(start))?;
        if entry.commit_log_point <= kept_until {
            return Ok(None);
        }

        match entry.payload {
            JournalPayload::Unit(unit) => self.undo_unit(entry.queue_name, unit)?,
            JournalPayload::Head(_, former) => {
                self.restore_head(entry.queue_name, former.unwrap_or_default(), log_min)?;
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
        // Retention has not updated this head since it was replaced, so skip its expired units now.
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

    /// Finds the unit with the offset `target`, starting at the later offset `from` and its
    /// `links`. Returns `None` if the unit has expired or is damaged.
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

        // Pull requests that are waiting for messages still hold their handles, so move the handles
        // to the new table. The empty update resets their offsets.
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

//! Saves and loads the heads of the light queues, and shortens the journal at both ends.
//!
//! The file `table` has an entry for each queue, and a [`LightQueueSnapshotJournalPositions`]. It
//! is written page by page while messages arrive, so some heads are newer than others. Applying the
//! journal from where it ended before the first page makes all of them right.

use std::fs::{self, File};
use std::io;

use runtime::descriptors::retry_on_shortage;

use super::entry::{
    LightQueueJournalEntry, LightQueueJournalOrderKey, LightQueueJournalPayload,
    LightQueueSnapshotJournalPositions, LightQueueState, MAX_ENTRY, TRAILER,
};
use super::journal::scan;
use super::{LightQueueIndex, LightQueueStateTable, PAGE_QUEUES, seek};
use crate::consume_queue::partition;
use crate::error::StoreError;
use crate::fs::disk::{read_full_at, write_all_at};

const TABLE: &str = "table";
const NEW_TABLE: &str = "table.tmp";
/// The table is saved when the journal has grown by this much, and by [`BYTES_PER_QUEUE`] for each
/// queue. So a start reads less of the journal than of a large table, and saving takes a fixed
/// share of the work.
const MIN_JOURNAL_BYTES: u64 = 32 << 20;
const BYTES_PER_QUEUE: u64 = 64;

#[derive(Default)]
pub(super) struct LightQueueSnapshotBookkeeping {
    saved_journal_positions: LightQueueSnapshotJournalPositions,
    /// Where the journal ended at the last attempt to save.
    journal_end_at_last_attempt: u64,
    /// The minimum offsets lie behind the units below this position of the journal.
    expired_until_journal_position: u64,
}

impl LightQueueIndex {
    fn scan_journal(
        &self,
        from: u64,
        visit: impl FnMut(u64, LightQueueJournalEntry<'_>) -> bool,
    ) -> Result<u64, StoreError> {
        let read = |position, buffer: &mut [u8]| self.journal.read(position, buffer);
        scan(read, from, visit).map_err(self.journal.error("read"))
    }

    pub(super) fn load(&self) -> Result<(), StoreError> {
        let mut heads = LightQueueStateTable::default();
        let saved = self.read_table(&mut heads);
        let saved = saved.map_err(self.journal.error("read"))?;
        let mut end = None;
        let saved = saved.filter(|saved| {
            self.journal.start() <= saved.expiry_applied_until && !self.journal.is_lost()
        });
        if let Some(saved) = saved {
            let valid = self.scan_journal(saved.fully_included_until, |position, entry| {
                heads.apply(position, entry);
                true
            })?;
            end = (saved.partly_included_until..=self.journal.end())
                .contains(&valid)
                .then_some(valid);
        }
        let (Some(saved), Some(end)) = (saved, end) else {
            tracing::warn!(
                "the index of the light queues is damaged or missing, rebuilding it from the log"
            );
            self.clear()?;
            // An index without files would pass for that of a store without light queues.
            self.journal.append(&LightQueueJournalEntry {
                commit_log_point: LightQueueJournalOrderKey::default(),
                queue_name: "",
                payload: LightQueueJournalPayload::Progress,
            });
            return match self.journal.write() {
                // An empty file says the same.
                Err(error) if error.is_disk_full() && self.journal.has_files() => Ok(()),
                written => written,
            };
        };
        *self.queue_states.lock() = heads;
        *self.snapshot_progress.lock() = LightQueueSnapshotBookkeeping {
            saved_journal_positions: saved,
            journal_end_at_last_attempt: saved.fully_included_until,
            expired_until_journal_position: saved.expiry_applied_until,
        };
        self.journal.cut(end)
    }

    /// Returns `None` if the table is damaged. A missing one is empty.
    fn read_table(
        &self,
        heads: &mut LightQueueStateTable,
    ) -> io::Result<Option<LightQueueSnapshotJournalPositions>> {
        let file = match File::open(self.journal.dir.join(TABLE)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Some(Default::default())),
            file => file?,
        };
        let mut extent = None;
        let read = |position, buffer: &mut [u8]| read_full_at(&file, buffer, position);
        scan(read, 0, |position, entry| {
            if let LightQueueJournalPayload::TableEnd(end) = entry.payload {
                extent = Some(end);
            }
            heads.apply(position, entry);
            true
        })?;
        Ok(extent)
    }

    /// Saves the table if the journal has grown enough.
    pub(crate) fn save_if_due(&self) -> Result<(), StoreError> {
        // Retention may hold the lock for seconds.
        let Some(mut table) = self.snapshot_progress.try_lock() else {
            return Ok(());
        };
        let due = MIN_JOURNAL_BYTES.max(BYTES_PER_QUEUE * self.count() as u64);
        if self.journal.end() < table.journal_end_at_last_attempt + due {
            return Ok(());
        }
        self.save(&mut table, None)
    }

    /// `cut` is where the journal ends, if the caller is about to cut it there.
    fn save(
        &self,
        table: &mut LightQueueSnapshotBookkeeping,
        cut: Option<u64>,
    ) -> Result<(), StoreError> {
        let journal = &self.journal;
        let end = || {
            let heads = self.queue_states.lock();
            (heads.dispatched_until, cut.unwrap_or_else(|| journal.end()))
        };
        let (log_point, complete_until) = end();
        table.journal_end_at_last_attempt = complete_until;
        let path = journal.dir.join(NEW_TABLE);
        let write = || -> Result<LightQueueSnapshotJournalPositions, StoreError> {
            journal.write()?;
            let file = File::create(&path).map_err(journal.error("create"))?;
            let mut bytes = Vec::new();
            let mut length = 0;
            let mut flush = |bytes: &mut Vec<u8>| {
                let written = write_all_at(&*journal.disk, &file, bytes, length);
                length += bytes.len() as u64;
                bytes.clear();
                written.map_err(journal.error("write"))
            };
            for parent in self.parents() {
                let mut cursor = Some(0);
                while let Some(at) = cursor {
                    cursor = self.encode_page(&parent, at, &mut bytes);
                    flush(&mut bytes)?;
                }
            }
            let extent = LightQueueSnapshotJournalPositions {
                fully_included_until: complete_until,
                partly_included_until: end().1,
                expiry_applied_until: table.expired_until_journal_position,
            };
            let last = LightQueueJournalEntry {
                commit_log_point: log_point,
                queue_name: "",
                payload: LightQueueJournalPayload::TableEnd(extent),
            };
            last.encode(&mut bytes);
            flush(&mut bytes)?;
            // The heads point into the journal.
            journal.write()?;
            journal.sync()?;
            let synced = journal.disk.sync_data(&file);
            synced.map_err(journal.sync_error())?;
            fs::rename(&path, journal.dir.join(TABLE)).map_err(journal.error("rename"))?;
            Ok(extent)
        };
        table.saved_journal_positions = write().inspect_err(|_| {
            // Usually the disk is full. Do not leave the incomplete file there.
            let _ = fs::remove_file(&path);
        })?;
        journal.sync_directory().map_err(journal.sync_error())
    }

    fn encode_page(&self, parent: &str, cursor: usize, out: &mut Vec<u8>) -> Option<usize> {
        let heads = self.queue_states.lock();
        heads
            .queues_by_name
            .visit_page(parent, cursor, PAGE_QUEUES, |queue_name, row| {
                if row.state.max_offset > 0 {
                    let entry = LightQueueJournalEntry {
                        commit_log_point: LightQueueJournalOrderKey::default(),
                        queue_name,
                        payload: LightQueueJournalPayload::Head(row.state.clone(), None),
                    };
                    entry.encode(out);
                }
            })
    }

    /// Raises the minimum offsets after log files were deleted, and deletes the journal's files
    /// that have only such units. The work depends on the number of deleted messages alone.
    pub(crate) fn expire(&self, log_min: u64) -> Result<(), StoreError> {
        let mut table = self.snapshot_progress.lock();
        let end = self.journal.end();
        let mut is_behind = false;
        table.expired_until_journal_position =
            self.scan_journal(table.expired_until_journal_position, |_, entry| {
                let position = entry.commit_log_point.position();
                is_behind = position >= log_min;
                if let (LightQueueJournalPayload::Unit(unit), false) = (&entry.payload, is_behind) {
                    self.queue_states.lock().update(entry.queue_name, |head| {
                        if head.min_phy_offset <= position {
                            head.min_offset = head
                                .min_offset
                                .max(unit.queue_offset + 1)
                                .min(head.max_offset);
                        }
                    });
                }
                !is_behind
            })?;
        if self
            .journal
            .has_file_below(table.expired_until_journal_position)
        {
            self.save(&mut table, None)?;
            self.journal
                .remove_below(table.expired_until_journal_position)?;
        }
        if !is_behind && table.expired_until_journal_position < end {
            return Err(self.damaged(table.expired_until_journal_position));
        }
        Ok(())
    }

    fn damaged(&self, position: u64) -> StoreError {
        StoreError::Damaged(format!(
            "the index of the light queues is damaged at {position}: stop the broker and delete {}",
            self.journal.dir.display()
        ))
    }

    /// Takes back what the records from `position` on have done. Nothing may be appended or pushed
    /// meanwhile.
    pub(crate) fn truncate_to(&self, position: u64, log_min: u64) -> Result<(), StoreError> {
        let mut table = self.snapshot_progress.lock();
        let order = LightQueueJournalOrderKey::before(position);
        if self.queue_states.lock().dispatched_until > order {
            let mut end = self.journal.end();
            while let Some(start) = self.undo_last(end, order, log_min)? {
                end = start;
            }
            self.queue_states.lock().dispatched_until = order;
            table.expired_until_journal_position = table.expired_until_journal_position.min(end);
            table.journal_end_at_last_attempt = table.journal_end_at_last_attempt.min(end);
            if end < table.saved_journal_positions.partly_included_until {
                match retry_on_shortage(|| self.save(&mut table, Some(end))) {
                    // Without a table, the next start may have to rebuild the index.
                    Err(error) if error.is_disk_full() => self.remove_table(&mut table)?,
                    other => other?,
                }
            }
            self.journal.cut(end)?;
            self.append_progress(order);
            // Without this entry, the journal may seem to end before the start of the log.
            match retry_on_shortage(|| self.journal.write()) {
                Err(error) if error.is_disk_full() => {}
                written => written.and_then(|()| self.journal.sync())?,
            }
        }
        self.sync_next_offsets();
        Ok(())
    }

    fn remove_table(&self, table: &mut LightQueueSnapshotBookkeeping) -> Result<(), StoreError> {
        fs::remove_file(self.journal.dir.join(TABLE)).map_err(self.journal.error("remove"))?;
        (
            table.saved_journal_positions,
            table.journal_end_at_last_attempt,
        ) = (LightQueueSnapshotJournalPositions::default(), 0);
        let synced = retry_on_shortage(|| self.journal.sync_directory());
        synced.map_err(self.journal.sync_error())
    }

    /// Takes back the entry that ends at `end`, if it is behind `kept`. Returns its start.
    fn undo_last(
        &self,
        end: u64,
        kept: LightQueueJournalOrderKey,
        log_min: u64,
    ) -> Result<Option<u64>, StoreError> {
        if end <= self.journal.start() {
            return Ok(None);
        }
        let read = |position, buffer: &mut [u8]| self.journal.read(position, buffer);
        let mut buffer = [0; MAX_ENTRY];
        let trailer = end.saturating_sub(TRAILER as u64);
        read(trailer, &mut buffer[..TRAILER]).map_err(self.journal.error("read"))?;
        let start = end.saturating_sub(u64::from(u16::from_be_bytes([buffer[0], buffer[1]])));
        let n = read(start, &mut buffer).map_err(self.journal.error("read"))?;
        let (entry, _) = LightQueueJournalEntry::decode(&buffer[..n])
            .filter(|(_, length)| start + *length as u64 == end)
            .ok_or_else(|| self.damaged(start))?;
        if entry.commit_log_point <= kept {
            return Ok(None);
        }
        let queue = entry.queue_name;
        // `None` for a unit that has expired or is damaged.
        let find = |from: (i64, &[u64]), target| match seek(&read, queue, from, target) {
            Err(e) if e.kind() == io::ErrorKind::InvalidData => Ok(None),
            found => found.map(Some).map_err(self.journal.error("read")),
        };
        match entry.payload {
            LightQueueJournalPayload::Unit(unit) => {
                let previous = if unit.is_first_in_queue {
                    None
                } else {
                    find((unit.queue_offset, &unit.links), unit.queue_offset - 1)?
                };
                self.queue_states.lock().update(queue, |head| {
                    (head.min_offset, head.max_offset) =
                        (head.min_offset.min(unit.queue_offset), unit.queue_offset);
                    head.set_links(unit.links);
                    if let Some((_, previous)) = previous {
                        head.last_store_timestamp = previous.store_timestamp;
                    }
                });
            }
            LightQueueJournalPayload::Head(_, former) => {
                let mut former: LightQueueState = former.unwrap_or_default();
                // Retention has not seen this queue since it was replaced.
                let links = former.all_links();
                let is_expired = |offset| {
                    let found = find((former.max_offset, &links), offset);
                    found.map(|found| found.is_none_or(|(order, _)| order.position() < log_min))
                };
                former.min_offset = partition(former.min_offset, former.max_offset, is_expired)?;
                self.queue_states
                    .lock()
                    .update(queue, |head| *head = former);
            }
            LightQueueJournalPayload::Progress | LightQueueJournalPayload::TableEnd(_) => {}
        }
        Ok(Some(start))
    }

    /// Removes all queues and files. Nothing may be appended or pushed meanwhile.
    pub(crate) fn clear(&self) -> Result<(), StoreError> {
        let mut table = self.snapshot_progress.lock();
        let mut heads = self.queue_states.lock();
        let former = std::mem::take(&mut *heads);
        // Pulls that wait keep their handles.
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
        *table = LightQueueSnapshotBookkeeping::default();
        self.journal.clear()
    }
}

//! Finds corruption in the index files, and replaces them by files that were built from the log.
//!
//! Apache's format has no checksums, but needs none. The entries are in the order of the log, so
//! the scrubber can compare them with the records as it goes. The links and the slots follow from
//! the entries.

use std::collections::HashMap;
use std::ops::Range;

use super::*;
use crate::consume_queue::remove_directory;

/// The number of entries that a check reads at once.
const ENTRIES_PER_READ: i32 = 4096;

/// The store timestamps of the keys that the index must have, by log position and key hash.
pub(crate) type ExpectedKeys = HashMap<(i64, i32), i64>;

/// How far the check of one index file has come.
pub(crate) struct IndexCheckCursor {
    file_number: u64,
    next_entry_number: i32,
    last_phy_offset: i64,
    /// The content that the hash slots must have after the entries that were checked so far.
    slots: Vec<[u8; 4]>,
}

impl IndexCheckCursor {
    fn at_start_of(file: &IndexFile) -> Self {
        Self {
            file_number: file.number().unwrap_or(0),
            next_entry_number: FIRST_ENTRY_NUMBER,
            last_phy_offset: file.header.begin_phy_offset,
            slots: vec![[0; 4]; file.layout.hash_slots as usize],
        }
    }

    /// Advances past the next entry. Returns false if it contradicts the header or earlier entries.
    fn advance(&mut self, header: &IndexHeader, entry: &IndexEntry) -> bool {
        let slot_index = entry.key_hash as u32 as usize % self.slots.len();
        let number = self.next_entry_number.to_be_bytes();
        let previous_head = std::mem::replace(&mut self.slots[slot_index], number);
        let previous_position = std::mem::replace(&mut self.last_phy_offset, entry.phy_offset);
        self.next_entry_number += 1;

        previous_head == entry.previous_entry_in_slot.to_be_bytes()
            && (previous_position..=header.end_phy_offset).contains(&entry.phy_offset)
    }
}

impl IndexEntry {
    /// Whether a query for the time `store_timestamp` finds this entry.
    fn has_time(&self, header: &IndexHeader, store_timestamp: i64) -> bool {
        // Apache's broker computes the time of a file's first entry from the previous file.
        if self.phy_offset == header.begin_phy_offset {
            return store_timestamp == header.begin_timestamp;
        }

        // A truncation rounds the header's end time down to whole seconds.
        let is_end_time_correct = self.phy_offset != header.end_phy_offset
            || store_timestamp <= header.end_timestamp.saturating_add(999);
        is_end_time_correct && self.time_diff_seconds == header.seconds_until(store_timestamp)
    }
}

impl IndexFile {
    fn corrupted(&self, part: &str) -> StoreError {
        let path = self.path.display();
        StoreError::Damaged(format!("index file {path} has corrupted {part}"))
    }

    /// Fills `buffer` from the file. A file that is too short or unreadable counts as corrupted.
    fn read_for_check(&self, buffer: &mut [u8], position: u64) -> Result<(), StoreError> {
        self.read_exact(buffer, position)
            .map_err(|error| StoreError::io("read", &self.path, error))
    }

    /// Reads some encoded entries, beginning with `first_number`.
    fn entries_from(&self, first_number: i32) -> Result<Vec<u8>, StoreError> {
        if let Ok(index) = usize::try_from(first_number - self.first_unwritten_entry_number) {
            return Ok(self.unwritten_entries[index * ENTRY..].to_vec());
        }

        let count = ENTRIES_PER_READ.min(self.first_unwritten_entry_number - first_number);
        let mut bytes = vec![0; count as usize * ENTRY];
        let position = self.layout.entry_at(first_number);
        self.read_for_check(&mut bytes, position)?;
        // Old entries must not displace recent messages from the page cache.
        self.disk
            .drop_page_cache(&self.file, position, bytes.len() as u64);
        Ok(bytes)
    }

    /// Checks the entries after `cursor` whose records start before `log_end`, and removes them
    /// from `keys`. Returns whether it has reached the end of the file.
    fn check_entries(
        &self,
        cursor: &mut IndexCheckCursor,
        log_end: i64,
        keys: &mut ExpectedKeys,
    ) -> Result<bool, StoreError> {
        while cursor.next_entry_number < self.header.next_entry_number {
            let bytes = self.entries_from(cursor.next_entry_number)?;
            for entry in bytes.chunks(ENTRY).filter_map(IndexEntry::decode) {
                if (log_end..=self.header.end_phy_offset).contains(&entry.phy_offset) {
                    return Ok(false);
                }

                let store_timestamp = keys.remove(&(entry.phy_offset, entry.key_hash));
                let is_intact = cursor.advance(&self.header, &entry)
                    && store_timestamp.is_none_or(|time| entry.has_time(&self.header, time));
                if !is_intact {
                    return Err(self.corrupted("entries"));
                }
            }
        }
        Ok(true)
    }

    /// Checks the hash slots. `cursor` must be at the end of the file.
    fn check_slots(&self, cursor: &IndexCheckCursor) -> Result<(), StoreError> {
        let mut buffer = [0; PAGE];
        for (index, expected) in cursor.slots.as_flattened().chunks(PAGE).enumerate() {
            let stored = &mut buffer[..expected.len()];
            match self.hash_slot_pages.get(index) {
                Some(Some(page)) => stored.copy_from_slice(&page.bytes[..expected.len()]),
                _ => self.read_for_check(stored, HEADER + (index * PAGE) as u64)?,
            }
            if stored != expected {
                return Err(self.corrupted("hash slots"));
            }
        }
        Ok(())
    }
}

impl IndexService {
    /// Checks the entries for the records in `range` of the log, which must include `keys`. The
    /// caller must have added the pending entries.
    ///
    /// `cursor` is `None` for the first range, and is valid only for a later range of the same
    /// files.
    ///
    /// Fails only if the index is corrupted.
    pub(crate) fn check(
        &self,
        cursor: &mut Option<IndexCheckCursor>,
        range: &Range<u64>,
        mut keys: ExpectedKeys,
    ) -> Result<(), StoreError> {
        let mut min_file_number = cursor.as_ref().map_or(0, |cursor| cursor.file_number);
        let current_file_number = cursor.as_ref().map(|cursor| cursor.file_number);
        while let Some((file, is_sealed)) = self.view_of_oldest_file(|file| {
            let is_needed = file.header.end_phy_offset >= range.start as i64
                || file.number() == current_file_number;
            is_needed && file.number() >= Some(min_file_number) && !file.header.is_empty()
        }) {
            cursor.take_if(|cursor| Some(cursor.file_number) != file.number());
            let file_cursor = cursor.get_or_insert_with(|| IndexCheckCursor::at_start_of(&file));
            if !file.check_entries(file_cursor, range.end as i64, &mut keys)? || !is_sealed {
                break;
            }

            file.check_slots(file_cursor)?;
            min_file_number = file_cursor.file_number + 1;
            *cursor = None;
        }

        match keys.keys().min() {
            Some((position, _)) => Err(StoreError::Damaged(format!(
                "the files in {} lack a key of the record at {position}",
                self.dir.display()
            ))),
            None => Ok(()),
        }
    }

    /// Checks the rest of the file at `cursor`, after the last range of the log.
    ///
    /// Fails only if the index is corrupted.
    pub(crate) fn finish_check(&self, mut cursor: IndexCheckCursor) -> Result<(), StoreError> {
        let number = Some(cursor.file_number);
        let no_keys = &mut ExpectedKeys::new();

        // The slots change with each new entry, so they are checked under the lock. Check most of
        // the entries before taking it.
        if let Some((file, _)) = self.view_of_oldest_file(|file| file.number() == number) {
            file.check_entries(&mut cursor, i64::MAX, no_keys)?;
        }
        let files = self.files.lock();
        let Some(file) = files.newest_first().find(|file| file.number() == number) else {
            return Ok(());
        };
        file.check_entries(&mut cursor, i64::MAX, no_keys)?;
        file.check_slots(&cursor)
    }

    /// Returns a view of all entries of the oldest file that `is_wanted` accepts, and whether that
    /// file is sealed. The view can be used without a lock.
    pub(super) fn view_of_oldest_file(
        &self,
        is_wanted: impl Fn(&IndexFile) -> bool,
    ) -> Option<(IndexFile, bool)> {
        let files = self.files.lock();
        if let Some(file) = files.sealed.iter().find(|file| is_wanted(file)) {
            return Some((file.written_entries(), true));
        }

        let active = files.active.as_ref().filter(|file| is_wanted(file))?;
        let view = IndexFile {
            unwritten_entries: active.unwritten_entries.clone(),
            ..active.written_entries()
        };
        Some((view, false))
    }

    /// Creates an empty index with the same settings, within the empty directory `parent`.
    pub(crate) fn create_replacement(&self, parent: &Path) -> Result<Self, StoreError> {
        Self::open(
            index_dir(parent),
            self.layout.hash_slots,
            self.layout.max_entries,
            Arc::clone(&self.disk),
            Arc::clone(&self.clock),
            IndexShutdownKind::Clean,
        )
    }

    /// Takes over the files and the pending entries of `rebuilt`. Nothing may be submitted during
    /// this call. The deleted files stay open in `rebuilt`, because freeing their space can take
    /// long.
    pub(crate) fn replace_with(&self, rebuilt: &Self) -> Result<(), StoreError> {
        if rebuilt.is_corrupted() {
            let text = format!("{} is corrupted too", rebuilt.dir.display());
            return Err(StoreError::Damaged(text));
        }

        let mut files = self.files.lock();
        remove_directory(&*self.disk, &self.dir)?;
        if let Err(error) = self.disk.rename(&rebuilt.dir, &self.dir) {
            // The open files remain usable, but their successor needs the directory.
            let _ = self.disk.create_dir_all(&self.dir);
            return Err(StoreError::io("rename", &rebuilt.dir, error));
        }

        std::mem::swap(&mut *files, &mut *rebuilt.files.lock());
        let IndexFileSet { sealed, active } = &mut *files;
        // No query has used these files yet, so they are not shared.
        for file in sealed.iter_mut().filter_map(Arc::get_mut).chain(active) {
            file.path = self.path_of(file.number().unwrap_or(0));
        }

        self.forget_former_files();
        self.pending_entries.lock().clear();
        self.submit(rebuilt.pending_entries.lock().drain(..));
        let last_phy_offset = rebuilt.last_indexed_phy_offset.load(Ordering::Acquire);
        self.last_indexed_phy_offset
            .store(last_phy_offset, Ordering::Release);
        self.last_indexed_timestamp
            .store(rebuilt.last_timestamp(), Ordering::Release);
        Ok(())
    }
}

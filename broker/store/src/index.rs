//! IndexFile: finds positions in the CommitLog by the hash of `topic#key`.
//!
//! | header 40 | slots × 4 | entries × 20 |
//!
//! The header's fields, with their sizes in bytes: beginTimestamp 8, endTimestamp 8, beginPhyOffset
//! 8, endPhyOffset 8, hashSlotCount 4, indexCount 4 (one more than the number of entries).
//!
//! A slot contains the number of its newest entry.
//!
//! An entry's fields: keyHash 4, phyOffset 8, seconds since beginTimestamp 4, number of the slot's
//! previous entry 4.
//!
//! Slots are accessed in random order. So the changed pages of the newest file are kept in memory,
//! and are written when the index is synced. The entries are written first, then the slots, and the
//! header last. After a crash, slots can therefore point to entries that the header does not count
//! yet. Such slots are repaired when the file is opened. Queries also search the entries that are
//! not written yet, so a query finds every visible record.

mod corruption;
pub(crate) mod rebuild;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use runtime::descriptors::{LongLivedFile, retry_on_shortage};
use runtime::sync::Mutex;

use self::corruption::{corruption, count_used_slots, is_corruption, marker_path};
use crate::clock::Clock;
use crate::commit_log::record::{i32_at, i64_at};
use crate::error::StoreError;
use crate::fs::disk::{Disk, open_existing, open_or_create, write_all_at};

const HEADER: u64 = 40;
const ENTRY: usize = 20;
/// Entries are numbered from 1, because 0 marks the end of a hash chain.
const FIRST_ENTRY_NUMBER: i32 = 1;
const PAGE: usize = 4096;
/// A query reads this many neighbouring entries at once. However long a hash chain is, searching a
/// file therefore takes at most one read for this many of its entries.
const ENTRIES_PER_QUERY_READ: i32 = (PAGE / ENTRY) as i32;
/// A query begins no further file after this many reads. That is about what a full file of the
/// default size takes if all its entries are in one chain.
const MAX_QUERY_READS: usize = 100_000;
const SLOTS_PER_PAGE: u32 = (PAGE / 4) as u32;
/// New entries are buffered in memory, and are written when the buffer reaches this many bytes.
const ENTRY_BUFFER: usize = 1 << 20;
/// Maximum number of adjacent slot pages that are written with one call.
const MAX_PAGES_PER_WRITE: usize = 64;
/// If this many consecutive calls of [`IndexFile::write`] have nothing to write, the cached slot
/// pages are freed.
const IDLE_WRITES: u32 = 10;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct IndexHeader {
    pub(crate) begin_timestamp: i64,
    pub(crate) end_timestamp: i64,
    pub(crate) begin_phy_offset: i64,
    pub(crate) end_phy_offset: i64,
    pub(crate) hash_slot_count: i32,
    /// The number that the next entry gets (upstream `indexCount`). Entries are numbered from 1, so
    /// this is the entry count plus one.
    pub(crate) next_entry_number: i32,
}

impl IndexHeader {
    fn encode(&self) -> [u8; HEADER as usize] {
        let mut bytes = [0; HEADER as usize];
        bytes[..8].copy_from_slice(&self.begin_timestamp.to_be_bytes());
        bytes[8..16].copy_from_slice(&self.end_timestamp.to_be_bytes());
        bytes[16..24].copy_from_slice(&self.begin_phy_offset.to_be_bytes());
        bytes[24..32].copy_from_slice(&self.end_phy_offset.to_be_bytes());
        bytes[32..36].copy_from_slice(&self.hash_slot_count.to_be_bytes());
        bytes[36..].copy_from_slice(&self.next_entry_number.to_be_bytes());
        bytes
    }

    fn decode(bytes: &[u8; HEADER as usize]) -> Self {
        let long = |at| i64_at(bytes, at).unwrap_or(0);
        let int = |at| i32_at(bytes, at).unwrap_or(0);
        Self {
            begin_timestamp: long(0),
            end_timestamp: long(8),
            begin_phy_offset: long(16),
            end_phy_offset: long(24),
            hash_slot_count: int(32),
            next_entry_number: int(36).max(1),
        }
    }

    /// Returns the initial header for the next index file, which has no entries yet (upstream's
    /// constructor of `IndexFile`).
    fn successor(&self) -> Self {
        Self {
            begin_timestamp: self.end_timestamp,
            begin_phy_offset: self.end_phy_offset,
            hash_slot_count: 0,
            next_entry_number: 1,
            ..*self
        }
    }

    /// Returns the time field of an entry whose record was stored at `store_timestamp`.
    fn seconds_until(&self, store_timestamp: i64) -> i32 {
        let seconds = store_timestamp.saturating_sub(self.begin_timestamp) / 1000;
        seconds.clamp(0, i64::from(i32::MAX)) as i32
    }

    /// Whether the file has no entries.
    fn is_empty(&self) -> bool {
        self.next_entry_number <= 1
    }

    /// Whether the file's time range overlaps the range from `begin` to `end` (upstream
    /// `IndexFile.isTimeMatched`).
    fn overlaps(&self, begin: i64, end: i64) -> bool {
        begin <= self.end_timestamp && end >= self.begin_timestamp
    }
}

struct IndexEntry {
    key_hash: i32,
    phy_offset: i64,
    time_diff_seconds: i32,
    previous_entry_in_slot: i32,
}

impl IndexEntry {
    fn encode(&self) -> [u8; ENTRY] {
        let mut bytes = [0; ENTRY];
        bytes[..4].copy_from_slice(&self.key_hash.to_be_bytes());
        bytes[4..12].copy_from_slice(&self.phy_offset.to_be_bytes());
        bytes[12..16].copy_from_slice(&self.time_diff_seconds.to_be_bytes());
        bytes[16..].copy_from_slice(&self.previous_entry_in_slot.to_be_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        Some(Self {
            key_hash: i32_at(bytes, 0)?,
            phy_offset: i64_at(bytes, 4)?,
            time_diff_seconds: i32_at(bytes, 12)?,
            previous_entry_in_slot: i32_at(bytes, 16)?,
        })
    }
}

#[derive(Clone, Copy)]
struct IndexFileCapacity {
    hash_slots: u32,
    max_entries: u32,
}

impl IndexFileCapacity {
    fn len(self) -> u64 {
        HEADER + u64::from(self.hash_slots) * 4 + u64::from(self.max_entries) * ENTRY as u64
    }

    fn slot_page_count(self) -> usize {
        self.hash_slots.div_ceil(SLOTS_PER_PAGE) as usize
    }

    fn entry_at(self, number: i32) -> u64 {
        HEADER + u64::from(self.hash_slots) * 4 + number as u64 * ENTRY as u64
    }
}

struct IndexHashSlotPage {
    bytes: Box<[u8; PAGE]>,
    dirty: bool,
}

struct IndexFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    file: Arc<LongLivedFile>,
    layout: IndexFileCapacity,
    header: IndexHeader,
    hash_slot_pages: Vec<Option<IndexHashSlotPage>>,
    /// How many slots of each page have an entry. It is known before any slot is changed.
    used_slots_by_page: OnceLock<Vec<u16>>,
    /// Encoded entries that are not in the file yet. The first one has the number
    /// [`Self::first_unwritten_entry_number`].
    unwritten_entries: Vec<u8>,
    first_unwritten_entry_number: i32,
    has_unwritten_changes: bool,
    needs_fsync: bool,
    idle_write_rounds: u32,
}

impl IndexFile {
    fn create(
        path: PathBuf,
        layout: IndexFileCapacity,
        header: IndexHeader,
        disk: &Arc<dyn Disk>,
    ) -> Result<Self, StoreError> {
        let file = open_or_create(&**disk, &path)
            .and_then(|f| disk.set_len(&f, layout.len()).map(|()| f))
            .map_err(|e| StoreError::io("create", &path, e))?;
        Ok(Self {
            used_slots_by_page: vec![0; layout.slot_page_count()].into(),
            ..Self::new(path, file, layout, header, disk)
        })
    }

    fn new(
        path: PathBuf,
        file: File,
        layout: IndexFileCapacity,
        header: IndexHeader,
        disk: &Arc<dyn Disk>,
    ) -> Self {
        let first_unwritten_entry_number = header.next_entry_number;
        Self {
            disk: Arc::clone(disk),
            path,
            file: Arc::new(file.into()),
            layout,
            header,
            hash_slot_pages: Vec::new(),
            used_slots_by_page: OnceLock::new(),
            unwritten_entries: Vec::new(),
            first_unwritten_entry_number,
            has_unwritten_changes: false,
            needs_fsync: false,
            idle_write_rounds: 0,
        }
    }

    /// Opens an existing index file. Returns `None` if the file's size does not match `layout`.
    /// Fails with [`StoreError::Damaged`] if the header has impossible values.
    fn open(
        path: PathBuf,
        layout: IndexFileCapacity,
        disk: &Arc<dyn Disk>,
    ) -> Result<Option<Self>, StoreError> {
        let file = open_existing(&**disk, &path).map_err(|e| StoreError::io("open", &path, e))?;

        let length = disk
            .file_len(&file)
            .map_err(|e| StoreError::io("look at", &path, e))?;
        if length != layout.len() {
            tracing::warn!(path = %path.display(), length, expected = layout.len(), "ignoring an index file whose size does not match the configuration");
            return Ok(None);
        }

        let mut bytes = [0; HEADER as usize];
        disk.read_at(&file, &mut bytes, 0)
            .map_err(|e| StoreError::io("read", &path, e))?;
        let header = IndexHeader::decode(&bytes);
        let is_impossible = header.next_entry_number as u32 > layout.max_entries
            || header.begin_phy_offset < 0
            || header.begin_phy_offset > header.end_phy_offset;
        if is_impossible {
            return Err(StoreError::Damaged(format!(
                "index file {} has an impossible header",
                path.display()
            )));
        }
        Ok(Some(Self::new(path, file, layout, header, disk)))
    }

    /// The file's name as a number.
    fn number(&self) -> Option<u64> {
        self.path.file_name()?.to_str()?.parse().ok()
    }

    fn is_full(&self) -> bool {
        self.header.next_entry_number as u32 >= self.layout.max_entries
    }

    /// Returns the page that contains a hash slot, and reads it from the file if necessary.
    fn page(&mut self, slot: u32) -> io::Result<&mut IndexHashSlotPage> {
        let page_index = (slot / SLOTS_PER_PAGE) as usize;
        if self.hash_slot_pages.is_empty() {
            self.hash_slot_pages
                .resize_with(self.layout.slot_page_count(), || None);
        }

        if self.hash_slot_pages[page_index].is_none() {
            let bytes = self.read_slot_page(page_index)?;
            self.check_slot_page(page_index, &bytes[..])?;
            self.hash_slot_pages[page_index] = Some(IndexHashSlotPage {
                bytes,
                dirty: false,
            });
        }
        self.hash_slot_pages[page_index]
            .as_mut()
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Returns `number` if the file has an entry with that number. Otherwise returns 0, which marks
    /// the end of a hash chain.
    fn checked_entry_number(&self, number: i32) -> i32 {
        if number > 0 && number < self.header.next_entry_number {
            number
        } else {
            0
        }
    }

    fn slot(&mut self, slot: u32) -> io::Result<i32> {
        let at = (slot % SLOTS_PER_PAGE) as usize * 4;
        let number = i32_at(&self.page(slot)?.bytes[..], at).unwrap_or(0);
        Ok(self.checked_entry_number(number))
    }

    fn set_slot(&mut self, slot: u32, number: i32) -> io::Result<()> {
        let at = (slot % SLOTS_PER_PAGE) as usize * 4;
        let page = self.page(slot)?;
        let was_unused = page.bytes[at..at + 4] == [0; 4];
        page.bytes[at..at + 4].copy_from_slice(&number.to_be_bytes());
        page.dirty = true;

        if was_unused && let Some(counts) = self.used_slots_by_page.get_mut() {
            counts[(slot / SLOTS_PER_PAGE) as usize] += 1;
        }
        Ok(())
    }

    /// Adds an index entry for a record, in memory only. The entry becomes the head of its hash
    /// slot's chain (upstream `IndexFile.putKey`). If this fails, the entry has not been added.
    fn put(&mut self, hash: i32, phy_offset: i64, store_timestamp: i64) -> io::Result<()> {
        if self.unwritten_entries.len() >= ENTRY_BUFFER {
            self.write_entries()?;
        }

        let slot = hash as u32 % self.layout.hash_slots;
        let previous_head = self.slot(slot)?;
        let entry_number = self.header.next_entry_number;

        // Entries are numbered from 1. The first entry sets the log position and the time at which
        // the file begins.
        if entry_number <= 1 {
            self.header.begin_phy_offset = phy_offset;
            self.header.begin_timestamp = store_timestamp;
        }

        let time_diff_seconds = self.header.seconds_until(store_timestamp);
        self.unwritten_entries.extend_from_slice(
            &IndexEntry {
                key_hash: hash,
                phy_offset,
                time_diff_seconds,
                previous_entry_in_slot: previous_head,
            }
            .encode(),
        );
        self.set_slot(slot, entry_number)?;

        // The header counts the slots that are in use. A previous head of 0 means that this slot
        // was empty.
        if previous_head == 0 {
            self.header.hash_slot_count = self.header.hash_slot_count.saturating_add(1);
        }
        self.header.next_entry_number += 1;
        self.header.end_phy_offset = phy_offset;
        self.header.end_timestamp = store_timestamp;
        self.has_unwritten_changes = true;
        Ok(())
    }

    fn write_entries(&mut self) -> io::Result<()> {
        if !self.unwritten_entries.is_empty() {
            write_all_at(
                &*self.disk,
                &self.file,
                &self.unwritten_entries,
                self.layout.entry_at(self.first_unwritten_entry_number),
            )?;
            self.unwritten_entries.clear();
            self.first_unwritten_entry_number = self.header.next_entry_number;
        }
        Ok(())
    }

    /// Writes the changes to the file: entries, then slots, then the header. Does not sync.
    ///
    /// After [`IDLE_WRITES`] calls in a row without changes, frees the cached slot pages and the
    /// entry buffer.
    fn write(&mut self) -> io::Result<()> {
        if !self.has_unwritten_changes {
            self.idle_write_rounds += 1;
            if self.idle_write_rounds >= IDLE_WRITES {
                self.free_buffers();
            }
            return Ok(());
        }

        self.idle_write_rounds = 0;
        self.write_entries()?;
        self.write_dirty_slot_pages()?;
        write_all_at(&*self.disk, &self.file, &self.header.encode(), 0)?;

        self.has_unwritten_changes = false;
        self.needs_fsync = true;
        Ok(())
    }

    /// Frees the cached slot pages and the entry buffer. All changes must have been written.
    fn free_buffers(&mut self) {
        self.hash_slot_pages = Vec::new();
        self.unwritten_entries = Vec::new();
    }

    /// Writes the changed pages of the slot table, with as few calls as possible for each run of
    /// adjacent pages.
    fn write_dirty_slot_pages(&mut self) -> io::Result<()> {
        // Each hash slot has 4 bytes.
        let slot_table_len = self.layout.hash_slots as usize * 4;

        // Split the pages into *runs* of adjacent pages that are either all dirty or all clean.
        let is_dirty = |page: &Option<IndexHashSlotPage>| page.as_ref().is_some_and(|p| p.dirty);
        let runs = self
            .hash_slot_pages
            .chunk_by_mut(|a, b| is_dirty(a) == is_dirty(b));

        let mut offset_in_table = 0;
        let mut bytes = Vec::new();
        for pages in runs.flat_map(|run| run.chunks_mut(MAX_PAGES_PER_WRITE)) {
            if is_dirty(&pages[0]) {
                bytes.clear();
                for page in pages.iter().flatten() {
                    bytes.extend_from_slice(&page.bytes[..]);
                }
                // The last page may be only partly filled with slots. Cut off the rest, which would
                // overwrite the entries that follow the slot table in the file.
                bytes.truncate(slot_table_len - offset_in_table);
                write_all_at(
                    &*self.disk,
                    &self.file,
                    &bytes,
                    HEADER + offset_in_table as u64,
                )?;
                pages
                    .iter_mut()
                    .flatten()
                    .for_each(|page| page.dirty = false);
            }
            offset_in_table += pages.len() * PAGE;
        }
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        if self.needs_fsync {
            self.disk.sync_data(&self.file)?;
            self.needs_fsync = false;
        }
        Ok(())
    }

    /// Returns an entry for `search`. Chains lead to lower numbers, so the entries before a written
    /// entry are read together with it. So is the next entry, for [`Self::check_chain_entry`].
    fn entry(&self, number: i32, search: &mut IndexSearch) -> io::Result<IndexEntry> {
        let decode = |entries: &[u8], index: i32| {
            let bytes = entries.get(index as usize * ENTRY..);
            let entry = bytes.and_then(IndexEntry::decode);
            entry.ok_or_else(|| corruption(format!("entry {number} is missing")))
        };
        let written_end = self.first_unwritten_entry_number;
        if number >= written_end {
            return decode(&self.unwritten_entries, number - written_end);
        }

        if !search.block_numbers.contains(&number) {
            let first_number = (number - ENTRIES_PER_QUERY_READ + 1).max(FIRST_ENTRY_NUMBER);
            let numbers = first_number..written_end.min(number + 2);
            search.block.resize(numbers.len() * ENTRY, 0);
            self.read_exact(&mut search.block, self.layout.entry_at(first_number))?;
            search.block_numbers = numbers;
            search.read_count += 1;
        }
        decode(&search.block, number - search.block_numbers.start)
    }

    /// Returns the number of the newest entry in the slot of this key hash, or 0 if there is none.
    /// Does not cache the slot's page.
    fn chain_head(&self, hash: i32) -> io::Result<i32> {
        if self.disk.file_len(&self.file)? < self.layout.len() {
            return Err(corruption("the file has lost its end"));
        }

        let slot = hash as u32 % self.layout.hash_slots;
        let page_index = (slot / SLOTS_PER_PAGE) as usize;
        let at = (slot % SLOTS_PER_PAGE) as usize * 4;
        let number = match self.hash_slot_pages.get(page_index) {
            Some(Some(page)) => i32_at(&page.bytes[..], at).unwrap_or(0),
            _ => {
                let bytes = self.read_slot_page(page_index)?;
                let number = i32_at(&bytes[..], at).unwrap_or(0);
                // A used slot is checked together with the entry that it points to.
                if number == 0 {
                    self.check_slot_page(page_index, &bytes[..])?;
                }
                number
            }
        };

        if !(0..self.header.next_entry_number).contains(&number) {
            return Err(corruption(format!("hash slot {slot} is invalid")));
        }
        Ok(number)
    }

    /// Returns a view for reading the entries that are already written. Written entries do not
    /// change when new entries are added, so the view can be used without a lock. The view's hash
    /// slots may be outdated.
    fn written_entries(&self) -> Self {
        Self {
            disk: Arc::clone(&self.disk),
            path: self.path.clone(),
            file: Arc::clone(&self.file),
            hash_slot_pages: Vec::new(),
            used_slots_by_page: OnceLock::new(),
            unwritten_entries: Vec::new(),
            ..*self
        }
    }

    /// Follows a hash chain from the entry `entry_number` to older entries, and adds the log
    /// positions of the matching records to `search`. Stops when the query has enough positions, or
    /// before the first entry whose number is below `min_entry_number`.
    ///
    /// Returns the number of the entry at which the search can continue, or 0 at the chain's end.
    fn search_chain(
        &self,
        mut entry_number: i32,
        min_entry_number: i32,
        query: &IndexQuery,
        search: &mut IndexSearch,
    ) -> io::Result<i32> {
        let IndexQuery {
            hash,
            max_count,
            begin_ms,
            end_ms,
            position_limit,
        } = *query;

        // The block may be from another file.
        search.block_numbers = 0..0;

        while entry_number >= min_entry_number && search.positions.len() < max_count {
            let entry = self.entry(entry_number, search)?;
            self.check_chain_entry(entry_number, &entry, hash, search)?;

            // An entry holds only whole seconds, so the record was stored up to 999 ms after
            // `earliest_ms`.
            let time_diff_ms = i64::from(entry.time_diff_seconds) * 1000;
            let earliest_ms = self.header.begin_timestamp.saturating_add(time_diff_ms);
            let is_in_time_range =
                earliest_ms.saturating_add(999) >= begin_ms && earliest_ms <= end_ms;
            if entry.key_hash == hash && is_in_time_range {
                let phy_offset = entry.phy_offset as u64;
                // The entries of one record follow each other, so search from the end.
                let mut found_positions = search.positions.iter().rev();
                if phy_offset < position_limit && !found_positions.any(|&p| p == phy_offset) {
                    search.positions.push(phy_offset);
                }
            }
            entry_number = entry.previous_entry_in_slot;
        }
        Ok(entry_number)
    }

    /// Repairs the file after an unclean shutdown, by rebuilding the hash chains from the entries.
    ///
    /// If `trusted_until` is `None`, the chains are rebuilt only if the slots contradict the
    /// header. After a power loss or a truncation, the caller passes a log
    /// position in `trusted_until`. The chains are then always rebuilt, and only the entries of
    /// records below that position are kept.
    fn repair(&mut self, trusted_until: Option<u64>) -> io::Result<()> {
        // Data that the previous broker process wrote may not be on disk yet.
        self.needs_fsync = true;

        let mut slots = vec![0; self.layout.hash_slots as usize * 4];
        self.disk.read_at(&self.file, &mut slots, HEADER)?;
        let count = self.header.next_entry_number;
        let is_out_of_range = |slot: &[u8; 4]| !(0..count).contains(&i32::from_be_bytes(*slot));
        let matches_header = || {
            !slots.as_chunks().0.iter().any(is_out_of_range)
                && count_used_slots(&slots) as i64 >= i64::from(self.header.hash_slot_count)
        };
        if trusted_until.is_none() && matches_header() {
            return Ok(());
        }
        tracing::warn!(path = %self.path.display(), entries = count - 1, "an index file is incomplete, rebuilding its chains");
        self.used_slots_by_page = OnceLock::new();
        self.rebuild_chains(&mut slots, trusted_until)?;

        self.first_unwritten_entry_number = self.header.next_entry_number;
        write_all_at(&*self.disk, &self.file, &slots, HEADER)?;
        write_all_at(&*self.disk, &self.file, &self.header.encode(), 0)?;
        self.needs_fsync = true;
        Ok(())
    }

    /// Rebuilds the file's hash table after a crash or a truncation.
    ///
    /// Entry numbers start at 1. Each hash slot holds the number of its newest entry, and each
    /// entry links to the previous entry of its slot. These links form the slot's *chain*.
    ///
    /// The rebuild stops at the first entry that a crash has lost. If the log position
    /// `trusted_until` is given, the rebuild also stops at the first entry whose record is at or
    /// past that position. The entry at which it stops and all later entries are dropped: the
    /// header no longer counts them.
    ///
    /// The rebuilt entries are written to the file. The hash slots are only built in `slots`, so
    /// the caller must write the slots and the header.
    fn rebuild_chains(&mut self, slots: &mut [u8], trusted_until: Option<u64>) -> io::Result<()> {
        const ENTRIES_PER_BATCH: usize = 4096;

        slots.fill(0);
        self.header.hash_slot_count = 0;

        let end_number = self.header.next_entry_number;
        let mut buffer = vec![0; ENTRY * ENTRIES_PER_BATCH];
        let mut next_number = 1;
        let mut last_phy_offset = self.header.begin_phy_offset;
        let mut last_time_diff_seconds = 0;

        // Read the entries in batches, relink them in the buffer, and write them back.
        while next_number < end_number {
            let batch_position = self.layout.entry_at(next_number);
            let max_len = ((end_number - next_number) as usize).min(ENTRIES_PER_BATCH) * ENTRY;
            let read_len = self
                .disk
                .read_at(&self.file, &mut buffer[..max_len], batch_position)?;
            let batch_len = read_len / ENTRY * ENTRY;

            let mut kept_count = 0;
            for entry_bytes in buffer[..batch_len].as_chunks_mut::<ENTRY>().0 {
                let Some(entry) = IndexEntry::decode(entry_bytes) else {
                    break;
                };
                // The log positions of a file's entries never decrease. If a crash has lost a page
                // of the file, the entries in that page read as position 0, which breaks this
                // order.
                let is_lost = entry.phy_offset < last_phy_offset || entry.is_zeroed();
                let is_untrusted =
                    trusted_until.is_some_and(|limit| entry.phy_offset >= limit as i64);
                if is_lost || is_untrusted {
                    break;
                }
                last_phy_offset = entry.phy_offset;
                last_time_diff_seconds = entry.time_diff_seconds;

                self.link_into_chain(entry_bytes, entry.key_hash, next_number + kept_count, slots);
                kept_count += 1;
            }

            let kept_len = kept_count as usize * ENTRY;
            write_all_at(&*self.disk, &self.file, &buffer[..kept_len], batch_position)?;
            next_number += kept_count;

            // Stop after a rejected entry, or if the file ends early.
            if kept_len < batch_len || batch_len == 0 {
                break;
            }
        }

        // If entries were dropped, the header must end with the last entry that was kept.
        if next_number < end_number {
            self.header.next_entry_number = next_number;
            self.header.end_phy_offset = last_phy_offset;
            let time_diff_ms = i64::from(last_time_diff_seconds) * 1000;
            self.header.end_timestamp = self.header.begin_timestamp.saturating_add(time_diff_ms);
        }
        Ok(())
    }

    /// Makes the encoded entry with this `number` the head of its slot's chain.
    fn link_into_chain(&mut self, entry: &mut [u8], key_hash: i32, number: i32, slots: &mut [u8]) {
        // A slot has 4 bytes, and holds the number of the entry at the head of the slot's chain.
        let slot_start = (key_hash as u32 % self.layout.hash_slots) as usize * 4;
        let slot = &mut slots[slot_start..slot_start + 4];
        if *slot == [0; 4] {
            self.header.hash_slot_count = self.header.hash_slot_count.saturating_add(1);
        }

        // Link the entry to the former head of the chain. The link is in the entry's last 4 bytes,
        // which start at byte 16.
        entry[16..].copy_from_slice(slot);
        slot.copy_from_slice(&number.to_be_bytes());
    }
}

/// The arguments of [`IndexService::query`].
#[derive(Clone, Copy)]
struct IndexQuery {
    hash: i32,
    max_count: usize,
    begin_ms: i64,
    end_ms: i64,
    position_limit: u64,
}

/// The progress of one query.
#[derive(Default)]
struct IndexSearch {
    /// The log positions that were found, newest first.
    positions: Vec<u64>,
    /// The entries that were read last.
    block: Vec<u8>,
    /// The numbers of the entries in `block`.
    block_numbers: Range<i32>,
    read_count: usize,
}

#[derive(Clone, Copy)]
pub(crate) struct PendingIndexEntry {
    pub(crate) key_hash: i32,
    pub(crate) phy_offset: u64,
    pub(crate) store_timestamp: i64,
}

/// How the last run of the store ended, which decides how the index is repaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IndexShutdownKind {
    Clean,
    /// The process died, but everything it wrote is in the files.
    Killed,
    /// The machine went down. Only entries of records below this position are certain to be in the
    /// files.
    PowerLost(u64),
}

/// The files of an index, oldest first.
#[derive(Default)]
struct IndexFileSet {
    /// Full files, which do not change any more. Queries hold them through an `Arc`, so a query
    /// neither waits for writes nor fails when a file is deleted.
    sealed: Vec<Arc<IndexFile>>,
    /// The newest file, which receives new entries.
    active: Option<IndexFile>,
}

impl IndexFileSet {
    /// All files from the newest to the oldest.
    fn newest_first(&self) -> impl Iterator<Item = &IndexFile> {
        self.active
            .iter()
            .chain(self.sealed.iter().rev().map(|file| &**file))
    }

    /// Makes the newest sealed file the active file. Call this after removing [`Self::active`].
    fn reactivate_newest_sealed(&mut self, layout: IndexFileCapacity) -> Result<(), StoreError> {
        if self.active.is_none()
            && let Some(last) = self.sealed.pop()
        {
            self.active = match Arc::try_unwrap(last) {
                Ok(file) => Some(file),
                // A query still holds a reference to the file, so open the file a second time.
                Err(shared) => retry_on_shortage(|| {
                    IndexFile::open(shared.path.clone(), layout, &shared.disk)
                })?,
            };
        }
        Ok(())
    }
}

/// Builds and queries the index files of a store.
pub(crate) struct IndexService {
    dir: PathBuf,
    layout: IndexFileCapacity,
    disk: Arc<dyn Disk>,
    clock: Arc<dyn Clock>,
    pending_entries: Mutex<Vec<PendingIndexEntry>>,
    pending_entry_count: AtomicUsize,
    files: Mutex<IndexFileSet>,
    /// The log position of the last indexed record, or `u64::MAX` if the index is empty.
    last_indexed_phy_offset: AtomicU64,
    last_indexed_timestamp: AtomicI64,
    /// This flag and [`generation`](field@Self::generation) change only under the lock of the files.
    is_corrupted: AtomicBool,
    generation: AtomicU64,
}

impl IndexService {
    /// Opens the index files in `dir`. Each file has `hash_slots` hash slots and up to
    /// `max_entries` entries. Repairs the newest file unless the last shutdown was clean.
    pub(crate) fn open(
        dir: PathBuf,
        hash_slots: u32,
        max_entries: u32,
        disk: Arc<dyn Disk>,
        clock: Arc<dyn Clock>,
        last_shutdown: IndexShutdownKind,
    ) -> Result<Self, StoreError> {
        let layout = IndexFileCapacity {
            hash_slots: hash_slots.max(1),
            max_entries: max_entries.max(2),
        };
        disk.create_dir_all(&dir)
            .map_err(|e| StoreError::io("create", &dir, e))?;

        // The newest file is *active*: it takes the new entries. All older files are *sealed*. Only
        // the active file can need a repair, because a file is synced before it is sealed. After a
        // power loss, the repair keeps only the entries of records before the log position
        // `trusted_until`.
        let mut sealed = open_index_files(&dir, layout, &disk)?;
        let mut active = sealed.pop();
        if let Some(file) = &mut active {
            let repair_result = match last_shutdown {
                IndexShutdownKind::Clean => Ok(()),
                IndexShutdownKind::Killed => file.repair(None),
                IndexShutdownKind::PowerLost(trusted_until) => file.repair(Some(trusted_until)),
            };
            match repair_result.map_err(|e| StoreError::io("repair", &file.path, e)) {
                Err(error) if error.is_device_error() => {
                    remove_damaged_file(&*disk, &file.path, &error)?;
                    active = sealed.pop();
                }
                result => result?,
            }
        }
        let has_zeroed_header = sealed.iter().any(|file| file.header.is_empty());
        let marker = marker_path(&dir);
        let is_marked = disk
            .exists(&marker)
            .map_err(|e| StoreError::io("look at", marker, e))?;

        let files = IndexFileSet {
            sealed: sealed.into_iter().map(Arc::new).collect(),
            active,
        };

        let service = Self {
            dir,
            layout,
            disk,
            clock,
            pending_entries: Mutex::new(Vec::new()),
            pending_entry_count: AtomicUsize::new(0),
            files: Mutex::new(files),
            last_indexed_phy_offset: AtomicU64::new(u64::MAX),
            last_indexed_timestamp: AtomicI64::new(0),
            is_corrupted: AtomicBool::new(is_marked || has_zeroed_header),
            generation: AtomicU64::new(0),
        };

        // Find the last indexed record in the newest file that has entries.
        if let Some(newest_file) = service
            .files
            .lock()
            .newest_first()
            .find(|f| !f.header.is_empty())
        {
            service.last_indexed_phy_offset.store(
                newest_file.header.end_phy_offset.max(0) as u64,
                Ordering::Release,
            );
            service
                .last_indexed_timestamp
                .store(newest_file.header.end_timestamp, Ordering::Release);
        }
        Ok(service)
    }

    /// The log position of the last indexed record, or `None` if the index is empty.
    pub(crate) fn last_phy(&self) -> Option<u64> {
        Some(self.last_indexed_phy_offset.load(Ordering::Acquire)).filter(|p| *p != u64::MAX)
    }

    pub(crate) fn is_newest_file_empty(&self) -> bool {
        let files = self.files.lock();
        files
            .active
            .as_ref()
            .is_some_and(|file| file.header.is_empty())
    }

    pub(crate) fn last_timestamp(&self) -> i64 {
        self.last_indexed_timestamp.load(Ordering::Acquire)
    }

    pub(crate) fn pending(&self) -> usize {
        self.pending_entry_count.load(Ordering::Relaxed)
    }

    /// Adds new entries to the list of pending entries. Returns the number of entries that are now
    /// pending.
    pub(crate) fn submit(&self, batch: impl Iterator<Item = PendingIndexEntry>) -> usize {
        let mut pending = self.pending_entries.lock();
        pending.extend(batch);
        self.pending_entry_count
            .store(pending.len(), Ordering::Relaxed);
        pending.len()
    }

    /// Moves the pending entries into the in-memory buffers of the index files.
    pub(crate) fn catch_up(&self) -> Result<(), StoreError> {
        let mut files = self.files.lock();
        self.catch_up_locked(&mut files)
    }

    /// Adds the entries that are pending now. Entries that arrive meanwhile wait for the next call,
    /// so that a steady stream of keys cannot keep the caller from its other work.
    fn catch_up_locked(&self, files: &mut IndexFileSet) -> Result<(), StoreError> {
        let batch = std::mem::take(&mut *self.pending_entries.lock());
        for (i, entry) in batch.iter().enumerate() {
            // The rebuild of a corrupted index takes the keys from the log.
            if self.is_corrupted() {
                break;
            }

            let result = self.put(files, entry);
            if let Err(e) = result.or_else(|error| self.absorb_corruption(files, error)) {
                // Keep the remaining entries, in order, for the next attempt.
                let mut pending = self.pending_entries.lock();
                let newer = std::mem::take(&mut *pending);
                pending.extend_from_slice(&batch[i..]);
                pending.extend(newer);
                return Err(e);
            }
        }

        let pending = self.pending_entries.lock();
        self.pending_entry_count
            .store(pending.len(), Ordering::Relaxed);
        Ok(())
    }

    /// Adds one entry to the active file. If the active file is full, it is first written, synced
    /// and sealed. A new active file is created when needed.
    fn put(&self, files: &mut IndexFileSet, entry: &PendingIndexEntry) -> Result<(), StoreError> {
        self.seal_active_file_if_full(files)?;
        let active = self.active_file_or_create(files)?;
        active
            .put(
                entry.key_hash,
                entry.phy_offset as i64,
                entry.store_timestamp,
            )
            .map_err(|e| StoreError::io("write", &active.path, e))?;

        self.last_indexed_phy_offset
            .store(entry.phy_offset, Ordering::Release);
        self.last_indexed_timestamp
            .store(entry.store_timestamp, Ordering::Release);
        Ok(())
    }

    /// If the active file is full, writes and syncs it, and moves it to the sealed files.
    #[inline]
    fn seal_active_file_if_full(&self, files: &mut IndexFileSet) -> Result<(), StoreError> {
        let Some(full_file) = files.active.as_mut().filter(|file| file.is_full()) else {
            return Ok(());
        };
        full_file
            .write()
            .map_err(|e| StoreError::io("write", &full_file.path, e))?;
        full_file
            .sync()
            .map_err(|e| StoreError::sync(&full_file.path, e))?;

        full_file.free_buffers();
        files.sealed.extend(files.active.take().map(Arc::new));
        Ok(())
    }

    /// Returns the active file. If there is none, creates the successor of the newest sealed file.
    #[inline]
    fn active_file_or_create<'f>(
        &self,
        files: &'f mut IndexFileSet,
    ) -> Result<&'f mut IndexFile, StoreError> {
        let vacancy = match &mut files.active {
            Some(active) => return Ok(active),
            vacancy @ None => vacancy,
        };

        let previous = files.sealed.last();
        let path = self.new_path(previous);
        let previous_header = previous.map(|file| file.header).unwrap_or_default();
        let new_file =
            IndexFile::create(path, self.layout, previous_header.successor(), &self.disk)?;
        let active = vacancy.insert(new_file);

        // Write the header at once, in case this process is killed and Apache's broker opens the
        // store next. Apache's broker replays the log, and skips the records before the end
        // position in the newest file's header (`IndexService.buildIndex`). If that header were all
        // zeros, Apache's broker would index those records a second time.
        write_all_at(&*self.disk, &active.file, &active.header.encode(), 0)
            .map_err(|e| StoreError::io("write", &active.path, e))?;
        Ok(active)
    }

    /// Returns the path for a new index file. The file name is the local time as
    /// `yyyyMMddHHmmssSSS`. If necessary, that number is raised so that it exceeds the name of the
    /// `newest` file.
    fn new_path(&self, newest: Option<&Arc<IndexFile>>) -> PathBuf {
        let now = jiff::Timestamp::from_millisecond(self.clock.now_ms()).unwrap_or_default();
        let local = now.to_zoned_datetime(jiff::tz::TimeZone::system());
        let mut number: u64 = local
            .strftime("%Y%m%d%H%M%S%3f")
            .to_string()
            .parse()
            .unwrap_or(0);
        let last = newest.and_then(|f| f.number());
        if let Some(last) = last {
            number = number.max(last + 1);
        }
        self.path_of(number)
    }

    /// Adds the pending entries to the index, and writes the changes to the active file. Does not
    /// sync.
    pub(crate) fn write(&self) -> Result<(), StoreError> {
        let mut files = self.files.lock();
        self.catch_up_locked(&mut files)?;
        let result = match &mut files.active {
            Some(active) if !self.is_corrupted() => active
                .write()
                .map_err(|e| StoreError::io("write", &active.path, e)),
            _ => Ok(()),
        };
        result.or_else(|error| self.absorb_corruption(&files, error))
    }

    pub(crate) fn sync(&self) -> Result<(), StoreError> {
        let file = {
            let mut files = self.files.lock();
            let Some(active) = files.active.as_mut().filter(|f| f.needs_fsync) else {
                return Ok(());
            };
            let file = active
                .file
                .try_clone()
                .map_err(|e| StoreError::io("open", &active.path, e))?;
            active.needs_fsync = false;
            file
        };
        self.disk
            .sync_data(&file)
            .map_err(|e| StoreError::sync(&self.dir, e))
    }

    /// Returns the log positions of up to `max_count` records that have this key hash and were
    /// stored in the time range `begin_ms..=end_ms`, newest first. Only positions before
    /// `position_limit` are returned. Fails if the index is corrupted.
    pub(crate) fn query(
        &self,
        hash: i32,
        max_count: usize,
        begin_ms: i64,
        end_ms: i64,
        position_limit: u64,
    ) -> Result<Vec<u64>, StoreError> {
        let query = IndexQuery {
            hash,
            max_count,
            begin_ms,
            end_ms,
            position_limit,
        };

        let generation = self.generation();
        let result = self.query_within(query, MAX_QUERY_READS);
        if let Err(error) = &result
            && is_corruption(error)
        {
            self.report_corruption(generation, error)?;
        }
        result
    }

    /// Runs `query`, but begins no further file after `max_reads` reads. The result then has only
    /// the newest positions, and is an error if there are none.
    fn query_within(&self, query: IndexQuery, max_reads: usize) -> Result<Vec<u64>, StoreError> {
        let is_relevant = |file: &IndexFile| {
            let header = &file.header;
            !header.is_empty()
                && header.overlaps(query.begin_ms, query.end_ms)
                && (header.begin_phy_offset.max(0) as u64) < query.position_limit
        };
        let chain_head = |file: &IndexFile| {
            file.chain_head(query.hash)
                .map_err(|e| StoreError::io("read", &file.path, e))
        };
        let search = |file: &IndexFile, first_entry, min_entry, progress: &mut IndexSearch| {
            file.search_chain(first_entry, min_entry, &query, progress)
                .map_err(|e| StoreError::io("read", &file.path, e))
        };
        let mut progress = IndexSearch::default();

        // The entries with one hash form a *chain*, from the newest entry (its head) to the oldest.
        // The newest file is *active*, and its newest entries may be only in memory.
        //
        // Under the lock, add the pending keys, and search only the entries in memory. The lock
        // must be held briefly, although a chain can have millions of entries: no key is indexed
        // meanwhile, and new messages are refused if the index falls too far behind.
        let mut files = self.files.lock();
        self.catch_up_locked(&mut files)?;
        if self.is_corrupted() {
            let text = format!("{} awaits its rebuild", self.dir.display());
            return Err(StoreError::Damaged(text));
        }

        let mut rest_of_active_file = None;
        if let Some(active) = files.active.as_ref().filter(|f| is_relevant(f)) {
            let first_unwritten = active.first_unwritten_entry_number;
            let next_entry = search(active, chain_head(active)?, first_unwritten, &mut progress)?;
            rest_of_active_file = Some((active.written_entries(), next_entry));
        }

        // All older files are *sealed*. Note the relevant ones before releasing the lock.
        let newest_first = files.sealed.iter().rev();
        let sealed: Vec<_> = newest_first.filter(|f| is_relevant(f)).cloned().collect();
        drop(files);

        // Without the lock, search the written entries: first the rest of the active file, and then
        // the sealed files, newest first.
        if let Some((file, next_entry)) = rest_of_active_file {
            search(&file, next_entry, FIRST_ENTRY_NUMBER, &mut progress)?;
        }
        for file in &sealed {
            let is_exhausted = progress.read_count >= max_reads;
            if is_exhausted && progress.positions.is_empty() {
                return Err(StoreError::QueryTooExpensive);
            }
            if is_exhausted || progress.positions.len() >= query.max_count {
                break;
            }
            search(file, chain_head(file)?, FIRST_ENTRY_NUMBER, &mut progress)?;
        }
        Ok(progress.positions)
    }

    /// Removes the index entries of all records at or past the log position `position`, because the
    /// log is being truncated there. Call [`Self::prepare_truncation`] first.
    pub(crate) fn truncate_to(&self, position: u64) -> Result<(), StoreError> {
        let mut files = self.files.lock();
        self.pending_entries
            .lock()
            .retain(|entry| entry.phy_offset < position);
        self.generation.fetch_add(1, Ordering::AcqRel);
        if self.is_corrupted() {
            return Ok(());
        }

        // Delete the newest files as long as all their entries are at or past `position`. Only the
        // newest file is *active* (writable), so after each deletion the next older file becomes
        // active.
        let has_nothing_to_keep = |file: &mut IndexFile| {
            file.header.is_empty() || file.header.begin_phy_offset >= position as i64
        };
        while let Some(removed) = files.active.take_if(has_nothing_to_keep) {
            self.disk
                .remove_file(&removed.path)
                .map_err(|e| StoreError::io("remove", &removed.path, e))?;
            files.reactivate_newest_sealed(self.layout)?;
        }

        // The active file may still have entries at or past `position`, which `repair` removes.
        // `repair` works directly on the file, so first write all changes and drop the cached slot
        // pages.
        if let Some(active) = &mut files.active
            && active.header.end_phy_offset >= position as i64
        {
            let to_store_error = |e| StoreError::io("cut", &self.dir, e);
            active.has_unwritten_changes = true;
            active.write().map_err(to_store_error)?;
            active.hash_slot_pages = Vec::new();
            active.repair(Some(position)).map_err(to_store_error)?;
        }

        // `u64::MAX` means that the index is empty.
        let last_phy_offset = files
            .active
            .as_ref()
            .map_or(u64::MAX, |f| f.header.end_phy_offset as u64);
        self.last_indexed_phy_offset
            .store(last_phy_offset, Ordering::Release);
        Ok(())
    }

    /// Deletes the index files that refer only to records before `log_min`, which are no longer in
    /// the log. The newest file is always kept.
    pub(crate) fn expire(&self, log_min: u64) -> Result<(), StoreError> {
        let mut files = self.files.lock();
        while files
            .sealed
            .first()
            .is_some_and(|f| f.header.end_phy_offset < log_min as i64)
        {
            // Remove a file from the list only after it is deleted. If the deletion fails, the next
            // call then tries again.
            let path = &files.sealed[0].path;
            self.disk
                .remove_file_if_exists(path)
                .map_err(|e| StoreError::io("remove", path, e))?;
            files.sealed.remove(0);
        }
        Ok(())
    }

    /// Returns the names of the index files as numbers, oldest first. The store saves these names
    /// in its table of queues.
    pub(crate) fn names(&self) -> Vec<u64> {
        let mut names: Vec<u64> = self
            .files
            .lock()
            .newest_first()
            .filter_map(IndexFile::number)
            .collect();
        names.reverse();
        names
    }

    /// Returns true if one of the `expected` index files is lost. A file is *lost* if it is missing
    /// although the records that it indexed may still be in the log.
    ///
    /// A missing file between two existing files always counts as lost. A missing file that is
    /// older than all existing files may simply have expired. It counts as lost only if the log,
    /// which starts at `log_min`, has records that precede the oldest existing file. Expected files
    /// that are newer than all existing files are not checked.
    pub(crate) fn has_lost_files(&self, expected: &[u64], log_min: u64) -> bool {
        let names = self.names();
        let (Some(oldest), Some(newest)) = (names.first(), names.last()) else {
            return false;
        };
        let oldest_begin_phy_offset = {
            let files = self.files.lock();
            let oldest = files.newest_first().last();
            oldest.map_or(0, |oldest| oldest.header.begin_phy_offset as u64)
        };

        expected
            .iter()
            .filter(|name| *name < newest && !names.contains(name))
            .any(|name| name > oldest || oldest_begin_phy_offset > log_min)
    }

    /// Deletes all index files, so that the index can be rebuilt from the log. This includes
    /// unreadable files that are listed in `expected`.
    pub(crate) fn clear(&self, expected: &[u64]) -> Result<(), StoreError> {
        let mut files = self.files.lock();
        self.pending_entries.lock().clear();

        let IndexFileSet { sealed, active } = std::mem::take(&mut *files);
        let open_paths = sealed
            .iter()
            .map(|file| &**file)
            .chain(&active)
            .map(|file| file.path.clone());
        for path in open_paths.chain(expected.iter().map(|name| self.path_of(*name))) {
            match self.disk.remove_file(&path) {
                Err(e) if e.kind() != io::ErrorKind::NotFound => {
                    return Err(StoreError::io("remove", path, e));
                }
                _ => {}
            }
        }

        self.forget_former_files();
        self.last_indexed_phy_offset
            .store(u64::MAX, Ordering::Release);
        Ok(())
    }

    fn path_of(&self, number: u64) -> PathBuf {
        self.dir.join(format!("{number:017}"))
    }

    #[cfg(test)]
    pub(crate) fn headers(&self) -> Vec<IndexHeader> {
        let mut headers: Vec<_> = self.files.lock().newest_first().map(|f| f.header).collect();
        headers.reverse();
        headers
    }
}

/// Opens the index files in `dir`, oldest first. An index file is named after a timestamp of 17
/// digits. Deletes damaged files, and skips files whose size does not match `layout`.
fn open_index_files(
    dir: &Path,
    layout: IndexFileCapacity,
    disk: &Arc<dyn Disk>,
) -> Result<Vec<IndexFile>, StoreError> {
    let mut names = Vec::new();
    for entry in disk
        .read_dir(dir)
        .map_err(|e| StoreError::io("list", dir, e))?
    {
        let file_name = entry.file_name();
        if let Some(name) = file_name
            .to_str()
            .filter(|n| n.len() == 17 && n.bytes().all(|b| b.is_ascii_digit()))
        {
            names.push(name.to_owned());
        }
    }
    names.sort_unstable();

    let mut files = Vec::new();
    for name in names {
        let path = dir.join(name);
        match IndexFile::open(path.clone(), layout, disk) {
            Ok(Some(file)) => files.push(file),
            // The file's size does not match `layout`.
            Ok(None) => {}
            Err(error) if matches!(error, StoreError::Damaged(_)) || error.is_device_error() => {
                remove_damaged_file(&**disk, &path, &error)?;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(files)
}

/// Removes a damaged or unreadable file at startup. Recovery rebuilds its entries from the log.
fn remove_damaged_file(disk: &dyn Disk, path: &Path, cause: &StoreError) -> Result<(), StoreError> {
    let text = crate::error::error_chain(cause);
    tracing::warn!(text, "the file is removed");
    disk.remove_file(path)
        .map_err(|e| StoreError::io("remove", path, e))
}

pub(crate) fn index_dir(root: &Path) -> PathBuf {
    root.join("index")
}

#[cfg(test)]
mod tests {
    use std::io::IoSlice;
    use std::sync::Weak;

    use super::*;
    use crate::clock::SystemClock;
    use crate::commit_log::record::{index_hash, java_hash};
    use crate::fs::disk::RealDisk;

    fn open(dir: &Path, stop: IndexShutdownKind) -> IndexService {
        IndexService::open(
            dir.to_owned(),
            10,
            50,
            Arc::new(RealDisk),
            Arc::new(SystemClock),
            stop,
        )
        .unwrap()
    }

    fn put(index: &IndexService, key: &str, phy_offset: u64, store_timestamp: i64) {
        let hash = index_hash(java_hash(0, "t#"), key);
        index.submit(
            [PendingIndexEntry {
                key_hash: hash,
                phy_offset,
                store_timestamp,
            }]
            .into_iter(),
        );
    }

    fn find(index: &IndexService, key: &str, begin: i64, end: i64) -> Vec<u64> {
        index
            .query(
                index_hash(java_hash(0, "t#"), key),
                64,
                begin,
                end,
                u64::MAX,
            )
            .unwrap()
    }

    #[test]
    fn keys_are_found_at_once_across_files_and_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let index = open(dir.path(), IndexShutdownKind::Clean);
        for i in 0..120u64 {
            put(&index, &format!("k{}", i % 60), i * 100, 1_000 * i as i64);
        }
        assert_eq!(find(&index, "k7", 0, i64::MAX), [6700, 700]);
        assert_eq!(find(&index, "k7", 60_000, i64::MAX), [6700]);
        assert_eq!(find(&index, "k7", 0, 60_000), [700]);
        assert_eq!(
            index
                .headers()
                .iter()
                .map(|h| h.next_entry_number)
                .collect::<Vec<_>>(),
            [50, 50, 23]
        );

        index.write().unwrap();
        assert_eq!(
            find(
                &open(dir.path(), IndexShutdownKind::Clean),
                "k59",
                0,
                i64::MAX
            ),
            [11900, 5900]
        );

        index.expire(5_000).unwrap();
        assert_eq!(find(&index, "k7", 0, i64::MAX), [6700]);
    }

    #[test]
    fn after_a_kill_the_newest_header_covers_all_full_files() {
        let dir = tempfile::tempdir().unwrap();
        let index = open(dir.path(), IndexShutdownKind::Clean);
        for i in 1..=120 {
            put(&index, "k", i * 100, i as i64);
            index.catch_up().unwrap();
            let reopened = open(dir.path(), IndexShutdownKind::Killed);
            if let [.., full, newest] = reopened.headers()[..] {
                assert_eq!(newest.end_phy_offset, full.end_phy_offset, "entry {i}");
                assert_eq!(reopened.last_phy(), Some(full.end_phy_offset as u64));
            }
        }
        assert_eq!(index.headers().len(), 3);
    }

    #[test]
    fn an_entry_retried_after_a_full_disk_is_added_once() {
        struct FillingDisk(AtomicBool);
        impl Disk for FillingDisk {
            fn write_at(&self, file: &File, data: &[IoSlice<'_>], at: u64) -> io::Result<usize> {
                if self.0.load(Ordering::Relaxed) {
                    return Err(io::ErrorKind::StorageFull.into());
                }
                RealDisk.write_at(file, data, at)
            }
            fn sync_data(&self, file: &File) -> io::Result<()> {
                RealDisk.sync_data(file)
            }
        }

        let dir = tempfile::tempdir().unwrap();
        let disk = Arc::new(FillingDisk(AtomicBool::new(false)));
        let index = IndexService {
            disk: Arc::clone(&disk) as _,
            layout: IndexFileCapacity {
                hash_slots: 10,
                max_entries: 100_000,
            },
            ..open(dir.path(), IndexShutdownKind::Clean)
        };

        let count = ENTRY_BUFFER / ENTRY + 10;
        put(&index, "k", 0, 0);
        index.catch_up().unwrap();
        disk.0.store(true, Ordering::Relaxed);
        (1..count).for_each(|i| put(&index, "k", i as u64, 0));
        index.catch_up().unwrap_err();
        disk.0.store(false, Ordering::Relaxed);
        index.catch_up().unwrap();
        assert_eq!(index.headers()[0].next_entry_number as usize - 1, count);
    }

    #[test]
    fn a_query_reads_written_entries_without_blocking_the_index() {
        #[derive(Default)]
        struct ObservedDisk {
            index: OnceLock<Weak<IndexService>>,
            unlocked_read_count: AtomicUsize,
        }
        impl Disk for ObservedDisk {
            fn read_at(&self, file: &File, buffer: &mut [u8], at: u64) -> io::Result<usize> {
                let index = self.index.get().and_then(Weak::upgrade);
                if index.is_some_and(|index| index.files.try_lock().is_some()) {
                    self.unlocked_read_count.fetch_add(1, Ordering::Relaxed);
                }
                RealDisk.read_at(file, buffer, at)
            }
            fn write_at(&self, file: &File, data: &[IoSlice<'_>], at: u64) -> io::Result<usize> {
                RealDisk.write_at(file, data, at)
            }
            fn sync_data(&self, file: &File) -> io::Result<()> {
                RealDisk.sync_data(file)
            }
        }

        let dir = tempfile::tempdir().unwrap();
        let disk = Arc::new(ObservedDisk::default());
        let index = Arc::new(IndexService {
            disk: Arc::clone(&disk) as _,
            ..open(dir.path(), IndexShutdownKind::Clean)
        });
        (0..20).for_each(|position| put(&index, "k", position, 0));
        index.write().unwrap();
        (20..30).for_each(|position| put(&index, "k", position, 0));

        disk.index.set(Arc::downgrade(&index)).unwrap();
        assert_eq!(find(&index, "k", 0, 0), Vec::from_iter((0..30).rev()));
        assert_eq!(disk.unlocked_read_count.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn a_query_reads_long_chains_in_blocks_and_limits_its_reads() {
        let dir = tempfile::tempdir().unwrap();
        let index = IndexService::open(
            dir.path().to_owned(),
            10,
            1_001,
            Arc::new(RealDisk),
            Arc::new(SystemClock),
            IndexShutdownKind::Clean,
        )
        .unwrap();

        // Three files with 1,000 entries each, all in one chain. The time grows by 1 s per entry.
        (0..3_000).for_each(|position| put(&index, "k", position, position as i64 * 1_000));
        index.catch_up().unwrap();
        index.write().unwrap();
        let query = |hash, max_count, position_limit, max_reads| {
            let query = IndexQuery {
                hash,
                max_count,
                begin_ms: 0,
                end_ms: i64::MAX,
                position_limit,
            };
            index.query_within(query, max_reads)
        };

        // Each file takes five reads.
        let hash = index_hash(java_hash(0, "t#"), "k");
        let newest_first = |positions: Range<u64>| Vec::from_iter(positions.rev());
        let all_positions = query(hash, 3_000, u64::MAX, 11).unwrap();
        assert_eq!(all_positions, newest_first(0..3_000));
        let newest_positions = query(hash, 3_000, u64::MAX, 10).unwrap();
        assert_eq!(newest_positions, newest_first(1_000..3_000));

        // A later page skips the files that it has left behind.
        assert_eq!(query(hash, 64, 3, 1).unwrap(), [2, 1, 0]);

        // A query that has given up does not claim that there is no such message.
        let hash_of_same_slot = hash % 10;
        let result = query(hash_of_same_slot, 64, u64::MAX, 10);
        assert!(matches!(result, Err(StoreError::QueryTooExpensive)));
    }

    #[test]
    fn slots_past_the_header_count_are_repaired() {
        let dir = tempfile::tempdir().unwrap();
        let index = open(dir.path(), IndexShutdownKind::Clean);
        for i in 0..20u64 {
            put(&index, &format!("k{i}"), i, 0);
        }
        index.write().unwrap();
        let old = index.headers()[0];

        for i in 20..40u64 {
            put(&index, &format!("k{i}"), i, 0);
        }
        index.write().unwrap();
        let files = index.files.lock();
        write_all_at(
            &RealDisk,
            &files.active.as_ref().unwrap().file,
            &old.encode(),
            0,
        )
        .unwrap();
        drop(files);

        let index = open(dir.path(), IndexShutdownKind::Killed);
        for i in 0..20u64 {
            assert_eq!(find(&index, &format!("k{i}"), 0, i64::MAX), [i]);
        }
        assert_eq!(index.last_phy(), Some(19));
    }
}

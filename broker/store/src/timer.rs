//! The index of timer messages. A timer message is a message with an individual delivery time. The
//! index maps that time to the message's position in the log.
//!
//! The messages themselves are records of [`TIMER_TOPIC`]. The index has a file for each period of
//! about 17 minutes, with one entry (a *unit*) of 40 bytes for each message. Only the file of the
//! current period is in memory, so only the disk limits the number of waiting messages. The broker
//! does not have to read the log at startup.
//!
//! Units are only ever appended to a file. After a crash, or when a slave is promoted, the records
//! after the last [`TimerDeliveryProgress`] are added to the index again. The index therefore
//! ignores duplicate units. This module never reads a clock.
//!
//! A power cut can damage the units that were not synced yet, so a damaged unit alone does not
//! prove corruption. Instead, the index counts its intact units, and each saved progress includes a
//! [`TimerIndexSummary`]. If a file turns out to lack a unit that was counted, the index [is
//! corrupted](TimerIndex::is_corrupted), and its owner rebuilds it from the timer topic.
//!
//! Apache's broker has the same information in `timerwheel`, `timerlog/` and `config/timercheck`:
//! see [`upstream`].

mod checkpoint;
mod progress;
#[cfg(test)]
mod tests;
mod upstream;

use std::cell::Cell;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use checkpoint::TimerCheckpoint;
pub(crate) use progress::discard_unsynced_progress;
pub use progress::{
    TimerClockRollbackHistory, TimerDeliveryProgress, TimerIndexSummary, TimerProgressFiles,
    synced_timer_progress,
};
pub use upstream::{ApacheTimerWheelFiles, TimerWheelExportParams as TimerHandOver};

use crate::commit_log::record::{StoredRecord, i32_at, i64_at, java_hash};
use crate::commit_log::segment::{file_name, numbered_files};
use crate::fs::disk::{Disk, open_or_create, open_read_only, write_all_at};
use crate::fs::slot_file::replace_file;

/// Messages wait in queue 0 of this topic (upstream `TimerMessageStore.TIMER_TOPIC`).
pub const TIMER_TOPIC: &str = "rmq_sys_wheel_timer";
/// The property that holds the time of the timer slot in which the message is due, in ms.
pub const TIMER_OUT_MS: &str = "TIMER_OUT_MS";
/// The property of a record that recalls a message. Its value identifies that message:
/// `<topic>+<UNIQ_KEY>`.
pub const TIMER_DEL_UNIQKEY: &str = "TIMER_DEL_UNIQKEY";
/// The property that counts how often a message was copied within the timer topic. The original
/// message does not have this property.
pub const TIMER_ROLL_TIMES: &str = "TIMER_ROLL_TIMES";
/// The property of a copied timer message that holds the log position of the record it was copied
/// from. Only our broker sets this property.
pub const TIMER_ROLLED_FROM: &str = "TIMER_ROLLED_FROM";

/// The length of the time period that one index file covers, in ms.
pub const PERIOD_MS: i64 = 1 << 20;
/// The size of a unit (an index entry) in bytes. Its fields and their sizes are: due time (8),
/// position in the log (8), size of the record (4), Java hash of the real topic (4), kind (4),
/// serial number (8), CRC of the rest (4).
const ENTRY_BYTES: usize = 40;
/// The maximum number of units (index entries) that are read from a file at once.
const ENTRIES_PER_READ: usize = 8 << 10;

/// The meaning of a record of the timer topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TimerRecordKind {
    /// A message to deliver.
    Message,
    /// A copy of a timer message that Apache's broker made (`TIMER_ROLL_TIMES`). The copy replaces
    /// earlier records with the same key.
    Rolled,
    /// A record that recalls a message. This record and the recalled message are due at the same
    /// time.
    Delete,
    /// Marks the record at the entry's log position as replaced. That record must not be delivered,
    /// because it was copied to the end of the log.
    Replaced,
}

impl TimerRecordKind {
    const ALL: [Self; 4] = [Self::Message, Self::Rolled, Self::Delete, Self::Replaced];

    fn number(self) -> u8 {
        match self {
            Self::Message => 0,
            Self::Rolled => 1,
            Self::Delete => 2,
            Self::Replaced => 3,
        }
    }

    fn from_number(number: u64) -> Option<Self> {
        Self::ALL.get(usize::try_from(number).ok()?).copied()
    }

    /// How a record of this kind changes the number of waiting messages.
    fn pending_delta(self) -> i64 {
        match self {
            Self::Message | Self::Rolled => 1,
            Self::Delete | Self::Replaced => -1,
        }
    }
}

/// An entry of the index for a record of the timer topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct TimerIndexEntry {
    /// The time at which the message is due, from its property `TIMER_OUT_MS`.
    pub due_ms: i64,
    /// Byte position of the record in the commit log.
    pub phy_offset: u64,
    /// Length of the whole record in bytes.
    pub size: u32,
    /// Java's `String.hashCode` of the real topic.
    pub topic_hash: i32,
    /// Whether the record is a message, a copy, a recall, or has been replaced.
    pub kind: TimerRecordKind,
}

impl TimerIndexEntry {
    fn encode(&self, serial: u64) -> [u8; ENTRY_BYTES] {
        let mut bytes = [0; ENTRY_BYTES];
        bytes[..8].copy_from_slice(&self.due_ms.to_be_bytes());
        bytes[8..16].copy_from_slice(&self.phy_offset.to_be_bytes());
        bytes[16..20].copy_from_slice(&self.size.to_be_bytes());
        bytes[20..24].copy_from_slice(&self.topic_hash.to_be_bytes());
        bytes[24..28].copy_from_slice(&u32::from(self.kind.number()).to_be_bytes());
        bytes[28..36].copy_from_slice(&serial.to_be_bytes());
        let crc = crc32fast::hash(&bytes[..36]);
        bytes[36..].copy_from_slice(&crc.to_be_bytes());
        bytes
    }

    /// Decodes an index entry and its serial number. Returns `None` if the entry is damaged.
    fn decode(bytes: &[u8]) -> Option<(Self, u64)> {
        let (fields, crc) = bytes.split_last_chunk::<4>()?;
        if crc32fast::hash(fields).to_be_bytes() != *crc {
            return None;
        }
        let entry = Self {
            due_ms: i64_at(fields, 0)?,
            phy_offset: i64_at(fields, 8)? as u64,
            size: i32_at(fields, 16)? as u32,
            topic_hash: i32_at(fields, 20)?,
            kind: TimerRecordKind::from_number(i32_at(fields, 24)? as u32 as u64)?,
        };
        Some((entry, i64_at(fields, 28)? as u64))
    }

    /// Creates the index entries for a record of the timer topic. Returns `None` if `bytes` are not
    /// such a record, or if the record has no due time.
    ///
    /// The first entry stands for the record itself. A second entry exists only for some *rolled*
    /// records, which are copies of a waiting message at the end of the log:
    ///
    /// - If this broker has rolled the message, the copy names the position of its original. The
    ///   first entry has the kind `Message`, and the second entry marks the original as replaced.
    /// - If Apache's broker has rolled the message, the copy has only a roll count. The first entry
    ///   has the kind `Rolled`, and there is no second entry.
    pub fn from_record(bytes: &[u8]) -> Option<(Self, Option<Self>)> {
        let check_crc = false;
        let record =
            StoredRecord::parse(bytes, check_crc).filter(|record| record.topic == TIMER_TOPIC)?;
        let numeric_property = |name: &str| record.property(name)?.parse::<i64>().ok();
        let original_position =
            numeric_property(TIMER_ROLLED_FROM).and_then(|position| u64::try_from(position).ok());
        let due_ms = numeric_property(TIMER_OUT_MS)?;

        let is_rolled_by_apache =
            || original_position.is_none() && numeric_property(TIMER_ROLL_TIMES).is_some();
        let kind = if record.property(TIMER_DEL_UNIQKEY).is_some() {
            TimerRecordKind::Delete
        } else if is_rolled_by_apache() {
            TimerRecordKind::Rolled
        } else {
            TimerRecordKind::Message
        };

        let entry = Self {
            due_ms,
            phy_offset: record.phy_offset,
            size: record.size as u32,
            topic_hash: java_hash(0, &record.property("REAL_TOPIC").unwrap_or_default()),
            kind,
        };
        let replaced_entry = original_position.map(|phy_offset| Self {
            phy_offset,
            size: 0,
            kind: TimerRecordKind::Replaced,
            ..entry
        });
        Some((entry, replaced_entry))
    }
}

/// The start of the period that contains this time.
fn period_start_of(due_ms: i64) -> i64 {
    due_ms.max(0) / PERIOD_MS * PERIOD_MS
}

/// An index entry in memory, without its due time. One million of these need 16 MB.
#[derive(Clone, Copy, PartialEq, Eq)]
struct CompactTimerIndexEntry {
    /// The record's kind in the two highest bits, and its log position in the remaining bits.
    kind_and_phy_offset: u64,
    size: u32,
    topic_hash: i32,
}

impl CompactTimerIndexEntry {
    const KIND_SHIFT: u32 = 62;

    fn new(unit: &TimerIndexEntry) -> Self {
        let kind = u64::from(unit.kind.number()) << Self::KIND_SHIFT;
        Self {
            kind_and_phy_offset: kind | unit.phy_offset & ((1 << Self::KIND_SHIFT) - 1),
            size: unit.size,
            topic_hash: unit.topic_hash,
        }
    }

    fn unit(self, due_ms: i64) -> TimerIndexEntry {
        TimerIndexEntry {
            due_ms,
            phy_offset: self.kind_and_phy_offset & ((1 << Self::KIND_SHIFT) - 1),
            size: self.size,
            topic_hash: self.topic_hash,
            kind: TimerRecordKind::from_number(self.kind_and_phy_offset >> Self::KIND_SHIFT)
                .unwrap_or(TimerRecordKind::Message),
        }
    }
}

/// Adds `entry` to the loaded entries of its due time. The list grows by a sixteenth instead of
/// doubling, because users' shares of memory allow for only that much spare capacity.
fn push_loaded(entries: &mut Vec<CompactTimerIndexEntry>, entry: &TimerIndexEntry) {
    if entries.len() == entries.capacity() {
        entries.reserve_exact(entries.len() / 16 + 1);
    }
    entries.push(CompactTimerIndexEntry::new(entry));
}

/// An in-memory summary of the index file of one period.
#[derive(Default)]
struct TimerIndexPeriodFile {
    /// The number of entries in the file, including those that a power cut has damaged.
    entry_count: u64,
    intact_count: u64,
    /// Whether the file must be synced.
    needs_fsync: bool,
    /// Whether the last sync of the file has failed.
    has_sync_failed: bool,
    pending_count_by_topic_hash: HashMap<i32, i64>,
    /// The entry with the highest log position in this file.
    newest: Option<TimerIndexEntry>,
    duplicate_check_cache: Option<DuplicateCheckCache>,
}

/// A cache for detecting duplicate index entries. It is needed after a crash or a promotion to
/// master, when records that may already be in the index are added again.
#[derive(Debug)]
struct DuplicateCheckCache {
    from_phy_offset: u64,
    /// The entries in the index file whose log position is at or after `from_phy_offset`. An entry
    /// is removed from this set once its record has been added again.
    stored_entries: HashSet<TimerIndexEntry>,
}

impl TimerIndexPeriodFile {
    /// Changes the number of waiting messages of a topic by `delta`.
    fn adjust_pending_count(&mut self, topic_hash: i32, delta: i64) {
        let pending_count = self
            .pending_count_by_topic_hash
            .entry(topic_hash)
            .or_default();
        *pending_count += delta;
        if *pending_count == 0 {
            self.pending_count_by_topic_hash.remove(&topic_hash);
        }
    }
}

/// The index of waiting timer messages by their due time. The module documentation describes the
/// index files.
pub struct TimerIndex {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// The files by the start of their period.
    files_by_period_start_ms: BTreeMap<i64, TimerIndexPeriodFile>,
    /// The entries of the current period, by due time.
    loaded_entries_by_due_ms: BTreeMap<i64, Vec<CompactTimerIndexEntry>>,
    /// If a period begins before this time, its file has been loaded into
    /// `loaded_entries_by_due_ms`.
    loaded_until_ms: i64,
    /// Messages that are due before this time were delivered before the index was opened.
    delivered_until_ms: i64,
    /// The entry with the highest log position. It is kept even after its index file is deleted.
    last_appended_entry: Option<TimerIndexEntry>,
    /// The serial number that the next entry gets.
    next_serial: u64,
    /// The number of intact entries in all files.
    intact_count: u64,
    is_corrupted: Cell<bool>,
}

/// Updates `newest` to `unit` if the record of `unit` comes later in the log than the record of
/// `newest`. A unit of the kind `Replaced` is ignored, because it holds the position of the older
/// record that it marks as replaced.
fn keep_newest(newest: &mut Option<TimerIndexEntry>, unit: &TimerIndexEntry) {
    let is_newer = newest.is_none_or(|newest| newest.phy_offset < unit.phy_offset);
    if is_newer && unit.kind != TimerRecordKind::Replaced {
        *newest = Some(*unit);
    }
}

impl TimerIndex {
    /// Opens the timer index in `dir`, and counts the waiting messages in each of its files.
    ///
    /// Messages that are due before `delivered_until_ms` have already been delivered. Files that
    /// contain only such messages are deleted.
    ///
    /// `expected` is the [summary](Self::summary) that was saved with that time. If the files do
    /// not match it, the index [is corrupted](Self::is_corrupted). The default summary expects
    /// nothing.
    ///
    /// # Errors
    ///
    /// If the directory cannot be created, read or cleaned up.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        delivered_until_ms: i64,
        expected: TimerIndexSummary,
    ) -> io::Result<Self> {
        disk.create_dir_all(&dir)?;
        let mut index = Self {
            files_by_period_start_ms: BTreeMap::new(),
            loaded_entries_by_due_ms: BTreeMap::new(),
            loaded_until_ms: i64::MIN,
            delivered_until_ms,
            last_appended_entry: None,
            next_serial: expected.next_serial,
            intact_count: 0,
            is_corrupted: Cell::new(false),
            disk,
            dir,
        };

        let mut newest_of_all_files = None;
        let mut next_serial = expected.next_serial;
        let mut summarized_count = 0;
        for file_number in numbered_files(&*index.disk, &index.dir)? {
            // Each file covers one period of due times, and is named after the start of that
            // period. Ignore a file whose number is not the start of a period.
            let period_start = i64::try_from(file_number).unwrap_or(i64::MAX);
            if period_start != period_start_of(period_start) {
                continue;
            }
            if period_start.saturating_add(PERIOD_MS) <= delivered_until_ms {
                index.disk.remove_file(&index.path(period_start))?;
                continue;
            }

            let file_len = index.disk.metadata(&index.path(period_start))?.len();
            let mut period_file = TimerIndexPeriodFile {
                // An incomplete entry at the end is not counted, and will be overwritten.
                entry_count: file_len / ENTRY_BYTES as u64,
                // The previous process may have written entries without syncing them.
                needs_fsync: true,
                ..TimerIndexPeriodFile::default()
            };
            let result = index.read_file(period_start, period_file.entry_count, |entry, serial| {
                summarized_count += u64::from(serial < expected.next_serial);
                next_serial = next_serial.max(serial.saturating_add(1));
                period_file.intact_count += 1;

                keep_newest(&mut newest_of_all_files, &entry);
                keep_newest(&mut period_file.newest, &entry);
                if entry.due_ms >= delivered_until_ms {
                    period_file.adjust_pending_count(entry.topic_hash, entry.kind.pending_delta());
                }
            });
            // An unreadable file must be listed too, so that the rebuild deletes it.
            if !index.is_corrupted() {
                result?;
            }

            index.intact_count += period_file.intact_count;
            index
                .files_by_period_start_ms
                .insert(period_start, period_file);
        }

        if summarized_count != expected.entry_count {
            index.mark_corrupted(&index.dir, &"the files do not match the saved progress");
        }
        index.last_appended_entry = newest_of_all_files;
        index.next_serial = next_serial;
        Ok(index)
    }

    /// Describes the entries that [`Self::open`] must find if it is called with
    /// `delivered_until_ms`. No files match the summary of a corrupted index.
    pub fn summary(&self, delivered_until_ms: i64) -> TimerIndexSummary {
        let delivered_count: u64 = self
            .files_by_period_start_ms
            .iter()
            .take_while(|(start, _)| start.saturating_add(PERIOD_MS) <= delivered_until_ms)
            .map(|(_, period_file)| period_file.intact_count)
            .sum();
        let entry_count = if self.is_corrupted() {
            u64::MAX
        } else {
            self.intact_count - delivered_count
        };
        TimerIndexSummary {
            next_serial: self.next_serial,
            entry_count,
        }
    }

    /// Whether the index has lost entries. Reading from the index then fails, until it is
    /// [cleared](Self::clear).
    pub fn is_corrupted(&self) -> bool {
        self.is_corrupted.get()
    }

    fn mark_corrupted(&self, path: &Path, reason: &dyn std::fmt::Display) {
        if !self.is_corrupted.replace(true) {
            tracing::error!(path = %path.display(), %reason, "the timer index is corrupted");
        }
    }

    fn ensure_intact(&self) -> io::Result<()> {
        if self.is_corrupted() {
            let text = "it is corrupted, and awaits its rebuild";
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        Ok(())
    }

    /// Returns the entry with the highest log position. If this entry's record lies before the end
    /// of the log, then so do the records of all other entries.
    pub fn newest(&self) -> Option<TimerIndexEntry> {
        self.last_appended_entry
    }

    /// Removes all units.
    ///
    /// # Errors
    ///
    /// If a file cannot be deleted.
    pub fn clear(&mut self) -> io::Result<()> {
        // Remove a file from the map only after it is deleted. After an error, a repeated call then
        // still finds the remaining files.
        while let Some((&period_start, _)) = self.files_by_period_start_ms.first_key_value() {
            self.remove_period(period_start)?;
        }
        self.loaded_entries_by_due_ms.clear();
        self.last_appended_entry = None;
        self.loaded_until_ms = i64::MIN;
        self.is_corrupted.set(false);
        Ok(())
    }

    /// Deletes the index file of the period that begins at `period_start`.
    fn remove_period(&mut self, period_start: i64) -> io::Result<()> {
        self.disk.remove_file_if_exists(&self.path(period_start))?;
        if let Some(period_file) = self.files_by_period_start_ms.remove(&period_start) {
            self.intact_count -= period_file.intact_count;
        }
        Ok(())
    }

    fn path(&self, period_start: i64) -> PathBuf {
        self.dir.join(file_name(period_start.unsigned_abs()))
    }

    /// Calls `visit` with each intact entry of the index file for the period that begins at
    /// `period_start`. Fails if the file has lost an entry.
    fn visit_file_entries(
        &self,
        period_start: i64,
        mut visit: impl FnMut(TimerIndexEntry),
    ) -> io::Result<()> {
        let Some(period_file) = self.files_by_period_start_ms.get(&period_start) else {
            return Ok(());
        };

        let mut intact_count = 0;
        self.read_file(period_start, period_file.entry_count, |entry, _| {
            intact_count += 1;
            visit(entry);
        })?;
        if intact_count < period_file.intact_count {
            self.mark_corrupted(&self.path(period_start), &"entries are damaged or missing");
        }
        self.ensure_intact()
    }

    /// Reads the first `entry_count` entries of an index file, and calls `visit` with each intact
    /// entry and its serial number. A missing or unreadable file makes the index corrupted.
    fn read_file(
        &self,
        period_start: i64,
        entry_count: u64,
        mut visit: impl FnMut(TimerIndexEntry, u64),
    ) -> io::Result<()> {
        let path = self.path(period_start);
        let on_error = |error: &io::Error| {
            if !runtime::descriptors::is_shortage(error) {
                self.mark_corrupted(&path, error);
            }
        };
        let file = open_read_only(&*self.disk, &path).inspect_err(on_error)?;

        let mut buffer = vec![0; ENTRY_BYTES * ENTRIES_PER_READ.min(entry_count as usize)];
        let mut next_entry = 0;
        while next_entry < entry_count {
            let wanted_len =
                ENTRY_BYTES * ENTRIES_PER_READ.min((entry_count - next_entry) as usize);
            let position = next_entry * ENTRY_BYTES as u64;
            let read_len = self
                .disk
                .read_at(&file, &mut buffer[..wanted_len], position)
                .inspect_err(on_error)?;
            if read_len < ENTRY_BYTES {
                break;
            }

            for bytes in buffer[..read_len].as_chunks::<ENTRY_BYTES>().0 {
                if let Some((entry, serial)) = TimerIndexEntry::decode(bytes) {
                    visit(entry, serial);
                }
            }
            next_entry += (read_len / ENTRY_BYTES) as u64;
        }
        Ok(())
    }

    /// Adds those of `units` that the index does not have yet. The added units survive `kill -9`
    /// immediately. They survive a power cut only after [`Self::sync`].
    ///
    /// # Errors
    ///
    /// If an index file cannot be read or written.
    pub fn add(&mut self, units: &[TimerIndexEntry]) -> io::Result<()> {
        let mut units_by_period: BTreeMap<i64, Vec<&TimerIndexEntry>> = BTreeMap::new();
        for unit in units {
            units_by_period
                .entry(period_start_of(unit.due_ms))
                .or_default()
                .push(unit);
        }

        for (period_start, mut period_units) in units_by_period {
            self.remove_duplicates(period_start, &mut period_units)?;
            self.append_to_period(period_start, &period_units)?;
        }
        Ok(())
    }

    /// Appends entries to the index file of one *period*, which is a span of due times that begins
    /// at `period_start`. If that file has been loaded into memory, also adds the entries to
    /// memory.
    fn append_to_period(
        &mut self,
        period_start: i64,
        entries: &[&TimerIndexEntry],
    ) -> io::Result<()> {
        // Write directly after the last complete entry. This overwrites an incomplete entry at the
        // end of the file.
        let bytes: Vec<u8> = (0..)
            .zip(entries)
            .flat_map(|(number, entry)| entry.encode(self.next_serial.saturating_add(number)))
            .collect();
        let stored_count = self
            .files_by_period_start_ms
            .get(&period_start)
            .map_or(0, |period_file| period_file.entry_count);
        let file = open_or_create(&*self.disk, &self.path(period_start))?;
        write_all_at(
            &*self.disk,
            &file,
            &bytes,
            stored_count * ENTRY_BYTES as u64,
        )?;

        // Update the counts that are kept for the file.
        let period_file = self
            .files_by_period_start_ms
            .entry(period_start)
            .or_default();
        let added_count = entries.len() as u64;
        self.next_serial = self.next_serial.saturating_add(added_count);
        self.intact_count += added_count;
        period_file.entry_count += added_count;
        period_file.intact_count += added_count;
        period_file.needs_fsync = true;

        for &entry in entries {
            keep_newest(&mut self.last_appended_entry, entry);
            keep_newest(&mut period_file.newest, entry);
            period_file.adjust_pending_count(entry.topic_hash, entry.kind.pending_delta());

            // The file of a loaded period is not read again, so add the entry to memory too.
            if period_start < self.loaded_until_ms {
                let entries_at_due_time = self
                    .loaded_entries_by_due_ms
                    .entry(entry.due_ms)
                    .or_default();
                push_loaded(entries_at_due_time, entry);
            }
        }
        Ok(())
    }

    /// Removes from `new_entries` each entry that is already in the index file for `period_start`,
    /// so that no message is counted twice. Each index file covers one *period* of due times.
    /// Duplicates arise after a crash, when the broker indexes the recent records of the timer
    /// topic again, with one call of this function for each batch of records.
    ///
    /// It is not enough to drop all entries up to the file's newest log position. A power cut may
    /// have damaged an earlier entry in the file, and that entry must be added again.
    fn remove_duplicates(
        &mut self,
        period_start: i64,
        new_entries: &mut Vec<&TimerIndexEntry>,
    ) -> io::Result<()> {
        // Find the range of log positions that the new entries cover. Leave out `Replaced` entries,
        // because they have no record of their own. Such an entry marks an older record as
        // obsolete, and holds the position of that older record.
        let has_own_record = |entry: &TimerIndexEntry| entry.kind != TimerRecordKind::Replaced;
        let positions = || {
            new_entries
                .iter()
                .filter(|entry| has_own_record(entry))
                .map(|entry| entry.phy_offset)
        };
        let Some((first_position, last_position)) = positions().min().zip(positions().max()) else {
            return Ok(());
        };
        let Some(period_file) = self.files_by_period_start_ms.get_mut(&period_start) else {
            return Ok(());
        };

        // The previous call may have cached the entries that it read from the file. Take that cache
        // before the early returns below, because it serves only the directly following call.
        let cache = period_file.duplicate_check_cache.take();

        // There can be duplicates only if the file has an entry at or after `first_position`.
        let Some(newest_stored) = period_file.newest else {
            return Ok(());
        };
        if newest_stored.phy_offset < first_position {
            return Ok(());
        }

        // Collect the stored entries that the new entries could duplicate. Read the file only if
        // the cache does not reach back to `first_position`.
        let mut stored_entries = match cache {
            Some(cache) if cache.from_phy_offset <= first_position => cache.stored_entries,
            _ => self.read_possible_duplicates(period_start, first_position)?,
        };
        new_entries.retain(|entry| {
            let is_duplicate = stored_entries.remove(*entry);
            !is_duplicate
        });

        // If the file has entries beyond `last_position`, the next call can bring more duplicates.
        // Cache the remaining stored entries, so that the next call need not read the file again.
        if last_position < newest_stored.phy_offset
            && let Some(period_file) = self.files_by_period_start_ms.get_mut(&period_start)
        {
            period_file.duplicate_check_cache = Some(DuplicateCheckCache {
                from_phy_offset: last_position + 1,
                stored_entries,
            });
        }
        Ok(())
    }

    /// Reads the entries of an index file that a record at or after the log position
    /// `first_position` could duplicate. These are the entries from that position on, and all
    /// `Replaced` entries, whose positions can be arbitrarily old.
    fn read_possible_duplicates(
        &self,
        period_start: i64,
        first_position: u64,
    ) -> io::Result<HashSet<TimerIndexEntry>> {
        let mut entries = HashSet::new();
        self.visit_file_entries(period_start, |entry| {
            if entry.phy_offset >= first_position || entry.kind == TimerRecordKind::Replaced {
                entries.insert(entry);
            }
        })?;
        Ok(entries)
    }

    /// Syncs all added units to disk.
    ///
    /// # Errors
    ///
    /// If syncing fails. The call can be repeated.
    pub fn sync(&mut self) -> io::Result<()> {
        let dirty_periods: Vec<i64> = self
            .files_by_period_start_ms
            .iter()
            .filter(|(_, period_file)| period_file.needs_fsync)
            .map(|(period_start, _)| *period_start)
            .collect();

        for period_start in &dirty_periods {
            let result = self.sync_period(*period_start);
            if let Err(error) = &result
                && error.kind() == io::ErrorKind::NotFound
            {
                self.mark_corrupted(&self.path(*period_start), error);
            }
            result?;
        }
        if !dirty_periods.is_empty() {
            self.disk
                .sync_data(&open_read_only(&*self.disk, &self.dir)?)?;
        }

        for period_start in dirty_periods {
            if let Some(period_file) = self.files_by_period_start_ms.get_mut(&period_start) {
                period_file.needs_fsync = false;
            }
        }
        Ok(())
    }

    /// Syncs the index file of the period that begins at `period_start`.
    fn sync_period(&mut self, period_start: i64) -> io::Result<()> {
        let path = self.path(period_start);
        let Some(period_file) = self.files_by_period_start_ms.get_mut(&period_start) else {
            return Ok(());
        };

        // After a failed sync, Linux treats the unwritten pages as clean, so a second sync would
        // succeed without writing them. Copy the content from the page cache to a new file instead.
        let result = if period_file.has_sync_failed {
            replace_file(&*self.disk, &path, &self.disk.read(&path)?)
        } else {
            self.disk.sync_data(&open_read_only(&*self.disk, &path)?)
        };
        period_file.has_sync_failed = result.is_err();
        result
    }

    /// The next time at which a message may be due.
    pub fn next(&self) -> Option<i64> {
        let next_unloaded_period = self
            .files_by_period_start_ms
            .range(self.loaded_until_ms..)
            .next()
            .map(|(period_start, _)| *period_start);
        let next_loaded_due = self
            .loaded_entries_by_due_ms
            .first_key_value()
            .map(|(due, _)| *due);
        next_loaded_due
            .into_iter()
            .chain(next_unloaded_period)
            .min()
    }

    /// Takes the units with the earliest due time out of the index, and returns them with that
    /// time. Returns `None` if nothing is due by `until`. The units are in the order of the log,
    /// and include no duplicates and no replaced units.
    ///
    /// # Errors
    ///
    /// If an index file cannot be read.
    pub fn take_due(&mut self, until: i64) -> io::Result<Option<(i64, Vec<TimerIndexEntry>)>> {
        self.ensure_intact()?;
        loop {
            if let Some(slot) = self.loaded_entries_by_due_ms.first_entry() {
                if *slot.key() > until {
                    return Ok(None);
                }

                let (due, entries) = slot.remove_entry();

                // The units that were just taken no longer count as waiting messages.
                if let Some(period_file) =
                    self.files_by_period_start_ms.get_mut(&period_start_of(due))
                {
                    for entry in &entries {
                        let delta = entry.unit(due).kind.pending_delta();
                        period_file.adjust_pending_count(entry.topic_hash, -delta);
                    }
                }
                let units = entries.into_iter().map(|entry| entry.unit(due)).collect();
                return Ok(Some((due, sort_and_dedup(units))));
            }

            // No units are left in memory, so continue with the next period's file.
            if !self.load_next(until)? {
                return Ok(None);
            }
        }
    }

    /// Loads the next index file into memory, without the entries that are already delivered. Each
    /// file covers one *period* of due times, and the files are loaded in the order of their
    /// periods.
    ///
    /// Returns false, and loads nothing, if no file is left or if the next period begins after
    /// `until_ms`.
    fn load_next(&mut self, until_ms: i64) -> io::Result<bool> {
        let Some((&period_start, _)) = self
            .files_by_period_start_ms
            .range(self.loaded_until_ms..)
            .next()
        else {
            return Ok(false);
        };
        if period_start > until_ms {
            return Ok(false);
        }

        // Collect the entries in a temporary map, so that a failed read leaves the index unchanged.
        let mut entries_by_due: BTreeMap<i64, Vec<CompactTimerIndexEntry>> = BTreeMap::new();
        self.visit_file_entries(period_start, |entry| {
            if entry.due_ms >= self.delivered_until_ms {
                push_loaded(entries_by_due.entry(entry.due_ms).or_default(), &entry);
            }
        })?;

        for (due_ms, entries) in entries_by_due {
            self.loaded_entries_by_due_ms
                .entry(due_ms)
                .or_default()
                .extend(entries);
        }
        self.loaded_until_ms = period_start.saturating_add(PERIOD_MS);
        Ok(true)
    }

    /// Removes the units that are due before `until` from memory, because another broker has
    /// delivered their messages.
    ///
    /// # Errors
    ///
    /// If an index file cannot be read.
    pub fn skip_until(&mut self, until: i64) -> io::Result<()> {
        while self.take_due(until.saturating_sub(1))?.is_some() {}
        Ok(())
    }

    /// Deletes the files of periods that end before `until`.
    ///
    /// # Errors
    ///
    /// If a file cannot be deleted.
    pub fn delete_files_before(&mut self, until: i64) -> io::Result<()> {
        while let Some((&period_start, _)) = self.files_by_period_start_ms.first_key_value() {
            if period_start > until.saturating_sub(PERIOD_MS) {
                break;
            }
            self.remove_period(period_start)?;
        }
        Ok(())
    }

    /// Number of waiting messages by the hash of their topic.
    pub fn waiting(&self) -> HashMap<i32, i64> {
        let mut counts = HashMap::new();
        for (hash, count) in self
            .files_by_period_start_ms
            .values()
            .flat_map(|period_file| &period_file.pending_count_by_topic_hash)
        {
            *counts.entry(*hash).or_default() += count;
        }
        counts
    }

    /// Calls `visit` with the units that are due at or after `from_ms`, without duplicates.
    ///
    /// # Errors
    ///
    /// If an index file cannot be read, or `visit` fails.
    pub fn for_each(
        &self,
        from_ms: i64,
        mut visit: impl FnMut(TimerIndexEntry) -> io::Result<()>,
    ) -> io::Result<()> {
        self.ensure_intact()?;
        for (period_start, _) in self
            .files_by_period_start_ms
            .range(period_start_of(from_ms)..)
        {
            let mut units = Vec::new();
            self.visit_file_entries(*period_start, |unit| {
                if unit.due_ms >= from_ms {
                    units.push(unit);
                }
            })?;
            sort_and_dedup(units).into_iter().try_for_each(&mut visit)?;
        }
        Ok(())
    }

    /// Returns the units that are due at or after `from_ms` and whose records lie in `log_range`. A
    /// unit is left out if its record was copied to a later part of the log.
    ///
    /// # Errors
    ///
    /// If an index file cannot be read.
    pub fn entries_stored_only_in(
        &self,
        from_ms: i64,
        log_range: Range<u64>,
    ) -> io::Result<Vec<TimerIndexEntry>> {
        self.ensure_intact()?;
        let mut units = Vec::new();
        for (period_start, _) in self
            .files_by_period_start_ms
            .range(period_start_of(from_ms)..)
        {
            self.visit_file_entries(*period_start, |unit| {
                if unit.due_ms >= from_ms && log_range.contains(&unit.phy_offset) {
                    units.push(unit);
                }
            })?;
        }
        Ok(sort_and_dedup(units))
    }
}

/// Sorts the units by time and position. Removes duplicates and replaced units.
fn sort_and_dedup(mut units: Vec<TimerIndexEntry>) -> Vec<TimerIndexEntry> {
    // A unit of the kind `Replaced` is sorted directly after the unit that it replaces.
    units.sort_unstable_by_key(|u| (u.due_ms, u.phy_offset, u.kind.number()));

    // Keep only the last unit of each record. If that unit is of the kind `Replaced`, drop it too.
    // A plain `dedup` would not be enough, because two units of one record can have different
    // kinds. The kinds can differ because Apache's timer log has no kind `Rolled`.
    let record_key = |unit: &TimerIndexEntry| (unit.due_ms, unit.phy_offset);
    units.dedup_by(|later_unit, kept_unit| {
        let is_same_record = record_key(later_unit) == record_key(kept_unit);
        if is_same_record {
            *kept_unit = *later_unit;
        }
        is_same_record
    });
    units.retain(|unit| unit.kind != TimerRecordKind::Replaced);
    units
}

/// The directory of the index in a store.
pub fn timer_dir(root: &Path) -> PathBuf {
    root.join("timers")
}

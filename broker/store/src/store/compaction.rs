//! Finds the records that a compacted topic must keep when the oldest part of the log is deleted. A
//! record must be kept if it is still the newest record with its key.
//!
//! The caller appends copies of these records to the log ([`MessageStore::append_copies`]). While a
//! [`CompactionScan`] exists, each append to the scanned queue marks the keys of its messages as
//! superseded in the scan. The marking happens under the append lock, which also determines the
//! order of the records. A copy is therefore never appended after a newer record with the same key.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use smallvec::SmallVec;

use crate::commit_log::record::StoredRecord;
use crate::consume_queue::{ConsumeQueue, CqUnit};
use crate::error::{NotWritableReason, PutError, StoreError};
use crate::put::{AppendPriority, AppendResult, PutMessage};
use crate::store::MessageStore;

/// The maximum number of keys that one scan remembers. This is the capacity of a hash table with
/// 2^18 buckets, which takes about 9 MB. A queue with more keys is read several times.
const MAX_KEYS: usize = 7 << 15;
/// Number of queue entries that are read together.
const UNITS: usize = 1_024;
/// The maximum number of bytes in one batch of reads. A single record that is larger is still read.
const READ_BYTES: usize = 1 << 20;

/// Hash of a key. It has 128 bits and random seeds, so collisions can be ignored.
type CompactionKeyHash = [u64; 2];

/// The key of a record in a compacted topic.
struct RecordKey<'a> {
    name: &'a str,
    /// Whether the record is a tombstone: a record with an empty body, which deletes its key.
    is_deleted: bool,
}

/// The newest record of a key within the scanned part of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewestKeyRecord {
    key: CompactionKeyHash,
    /// Byte position of the record in the commit log.
    pub phy_offset: u64,
    /// Length of the whole record in bytes.
    pub size: u32,
}

#[derive(Clone, Copy)]
struct CompactionRecordLocation {
    phy_offset: u64,
    size: u32,
    /// Whether a newer record with the same key has been appended. The newer record may not be
    /// visible to consumers yet.
    is_superseded: bool,
}

/// Maps each key to its newest record. Deleted keys are left out.
#[derive(Default)]
struct CompactionOffsetMap {
    hashers: [RandomState; 2],
    locations: HashMap<CompactionKeyHash, CompactionRecordLocation>,
}

impl CompactionOffsetMap {
    fn hash(&self, key: &str) -> CompactionKeyHash {
        [self.hashers[0].hash_one(key), self.hashers[1].hash_one(key)]
    }

    /// Adds the next record of the scanned queue to the map. Returns false if the map has no room
    /// for the record's key.
    fn add(&mut self, key: &str, location: CompactionRecordLocation, max_keys: usize) -> bool {
        let hash = self.hash(key);
        if self.locations.len() >= max_keys && !self.locations.contains_key(&hash) {
            return false;
        }
        self.locations.insert(hash, location);
        true
    }

    fn remove(&mut self, key: &str) {
        let hash = self.hash(key);
        self.locations.remove(&hash);
    }

    /// Notes that a newer record of this key was appended.
    fn mark_superseded(&mut self, key: &str) {
        let hash = self.hash(key);
        if let Some(location) = self.locations.get_mut(&hash) {
            location.is_superseded = true;
        }
    }

    /// Returns the records that have not been superseded, in log order.
    fn to_copy(&self) -> Vec<NewestKeyRecord> {
        let mut records: Vec<NewestKeyRecord> = self
            .locations
            .iter()
            .filter(|(_, location)| !location.is_superseded)
            .map(|(&key, location)| NewestKeyRecord {
                key,
                phy_offset: location.phy_offset,
                size: location.size,
            })
            .collect();
        records.sort_unstable_by_key(|record| record.phy_offset);
        records
    }
}

/// The queue that is being compacted, with the keys whose records may have to be copied.
pub(crate) struct QueueUnderCompaction {
    queue: Arc<ConsumeQueue>,
    newest_record_by_key: CompactionOffsetMap,
}

/// The result of scanning one part of a queue: the newest record of each key in that part. A key is
/// left out if it has a newer record later in the queue.
pub struct CompactionScan<'a> {
    store: &'a MessageStore,
    queue: &'a Arc<ConsumeQueue>,
    /// If the queue has too many keys, it is scanned in several parts. This is the queue offset at
    /// which the next part begins, or `None` if this scan covers the last part.
    next_part_start_queue_offset: Option<i64>,
    /// Records from this queue offset on have not been scanned.
    first_unscanned_queue_offset: i64,
}

/// Whether a unit points to a record.
fn has_record(unit: &CqUnit) -> bool {
    !unit.is_filler() && unit.is_written()
}

/// Chooses the next read batch from the start of `units`. The records of a batch take up at most
/// [`READ_BYTES`], unless the first record alone is larger.
///
/// Returns the number of units in the batch, and the log position and size of each record.
fn next_read_batch(units: &[CqUnit]) -> (usize, SmallVec<(u64, u32), 64>) {
    let mut locations = SmallVec::<(u64, u32), 64>::new();
    let mut total_bytes = 0;
    let mut unit_count = 0;
    for unit in units {
        if has_record(unit) {
            let size = unit.size.unsigned_abs();
            if !locations.is_empty() && total_bytes + size as usize > READ_BYTES {
                break;
            }
            total_bytes += size as usize;
            locations.push((unit.phy_offset.unsigned_abs(), size));
        }
        unit_count += 1;
    }
    (unit_count, locations)
}

impl MessageStore {
    /// Scans a queue for the newest record of each key. The scan starts at the queue offset `from`,
    /// and collects only records that begin below the log position `below`.
    ///
    /// If there are too many keys, the scan covers only a part of the queue
    /// ([`CompactionScan::next_part_offset`]). Only one scan can exist at a time. This method reads
    /// the log, and returns an error if `stopped` is set while it runs.
    ///
    /// # Errors
    ///
    /// If the scan of the queue and its records cannot be completed.
    pub fn scan_newest_records<'a>(
        &'a self,
        queue: &'a Arc<ConsumeQueue>,
        from: i64,
        below: u64,
        stopped: &AtomicBool,
    ) -> Result<CompactionScan<'a>, StoreError> {
        self.scan_with_key_limit(queue, (from, below), MAX_KEYS, stopped)
    }

    /// Scans a queue for the newest record of each key, which compaction must keep. Implements
    /// [`Self::scan_newest_records`] with a limit of `max_keys` keys.
    ///
    /// Scans from the queue offset `from` up to the log position `below`. Then starts to *watch*
    /// the queue: from then on, each append marks the scanned record with the same key as
    /// superseded, so that this record need not be kept.
    fn scan_with_key_limit<'a>(
        &'a self,
        queue: &'a Arc<ConsumeQueue>,
        (from, below): (i64, u64),
        max_keys: usize,
        stopped: &AtomicBool,
    ) -> Result<CompactionScan<'a>, StoreError> {
        let mut newest_by_key = CompactionOffsetMap::default();
        let mut next_part_offset = None;

        // The scan stops at `below`, or at the first new key for which the map has no room. In the
        // second case, a later scan covers the next part of the queue, from `next_part_offset` on.
        let first_unscanned_offset =
            self.read_keys(queue, from, stopped, |offset, unit, key| {
                if unit.phy_offset.unsigned_abs() >= below {
                    return ControlFlow::Break(());
                }

                match key {
                    // The unit's record is missing or has no key.
                    None => {}
                    // The record has an empty body, which deletes its key.
                    Some(key) if key.is_deleted => {
                        newest_by_key.remove(key.name);
                    }
                    Some(key) => {
                        let location = CompactionRecordLocation {
                            phy_offset: unit.phy_offset.unsigned_abs(),
                            size: unit.size.unsigned_abs(),
                            is_superseded: false,
                        };
                        let has_space = newest_by_key.add(key.name, location, max_keys);
                        if !has_space {
                            next_part_offset = Some(offset);
                            return ControlFlow::Break(());
                        }
                    }
                }
                ControlFlow::Continue(())
            })?;

        // Start watching the queue under the append lock. Then each append either is complete
        // before the watch begins, or marks the records that it supersedes.
        let _append = self.append_state.lock();
        *self.queue_under_compaction.lock() = Some(QueueUnderCompaction {
            queue: Arc::clone(queue),
            newest_record_by_key: newest_by_key,
        });
        queue.watch(true);

        Ok(CompactionScan {
            store: self,
            queue,
            next_part_start_queue_offset: next_part_offset,
            first_unscanned_queue_offset: first_unscanned_offset,
        })
    }

    /// Calls `visit` for each visible *unit* (queue entry) from the offset `from` on, until `visit`
    /// breaks. Returns the offset of the unit at which `visit` broke, or else the end of the queue.
    /// Fails if `stopped` is set.
    ///
    /// `visit` gets the unit's queue offset, the unit, and its record's key. The key is `None` if
    /// the record is missing or has no key.
    fn read_keys(
        &self,
        queue: &ConsumeQueue,
        from: i64,
        stopped: &AtomicBool,
        mut visit: impl FnMut(i64, &CqUnit, Option<RecordKey<'_>>) -> ControlFlow<()>,
    ) -> Result<i64, StoreError> {
        let mut next_offset = from.max(queue.min_offset());
        let mut units = Vec::new();
        let mut bytes = Vec::new();

        while next_offset < queue.max_offset() {
            if stopped.load(Ordering::Relaxed) {
                return Err(NotWritableReason::Shutdown.into());
            }

            units.clear();
            self.queues
                .units(queue, next_offset, UNITS, &mut units)
                .map_err(|e| StoreError::io("read the queues in", &self.config.root, e))?;
            if units.is_empty() {
                // The queue file with this offset is missing, so continue in the next file.
                next_offset = self
                    .queues
                    .next_file_offset(queue, next_offset)
                    .min(queue.max_offset());
                continue;
            }

            // Read the units' records in batches of limited size. `record_ranges` has one element
            // for each unit that points to a record: where the record is in `bytes`, or `None` if
            // the log lacks it.
            let mut remaining_units = units.as_slice();
            while !remaining_units.is_empty() {
                let (unit_count, locations) = next_read_batch(remaining_units);
                bytes.clear();
                let mut record_ranges = self.read_records(&locations, &mut bytes)?.into_iter();

                for unit in &remaining_units[..unit_count] {
                    // Parse the unit's record, if there is one, and take its key.
                    let range = if has_record(unit) {
                        record_ranges.next().flatten()
                    } else {
                        None
                    };
                    let check_crc = false;
                    let record =
                        range.and_then(|range| StoredRecord::parse(&bytes[range], check_crc));
                    let key_name = record.as_ref().and_then(|record| record.property("KEYS"));

                    // A record with an empty body deletes its key.
                    let key = key_name.as_deref().map(|name| RecordKey {
                        name,
                        is_deleted: record.as_ref().is_some_and(|record| record.body_len == 0),
                    });
                    if visit(next_offset, unit, key).is_break() {
                        return Ok(next_offset);
                    }
                    next_offset += 1;
                }
                remaining_units = &remaining_units[unit_count..];
            }
        }
        Ok(next_offset)
    }

    /// Appends copies of records that the current scan has found. If one of the records has been
    /// superseded since the scan, nothing is appended, and the error is [`PutError::Busy`].
    ///
    /// Copies are accepted even if the disk usage exceeds `diskSpaceWarningLevelRatio`. They help
    /// to free space, because the log's oldest file cannot be deleted until its records are copied.
    ///
    /// # Errors
    ///
    /// As [`MessageStore::append`]; also [`PutError::Busy`] if a copy is outdated.
    pub fn append_copies(
        &self,
        copies: &[(NewestKeyRecord, PutMessage<'_>)],
    ) -> Result<AppendResult, PutError> {
        let messages: Vec<PutMessage<'_>> = copies.iter().map(|(_, message)| *message).collect();
        self.check_writable(AppendPriority::Essential, || {
            copies.iter().map(|(record, _)| record.size as usize).sum()
        })?;

        let mut encoded = SmallVec::new();
        // Apply no size limit: the records were accepted before, perhaps with a larger
        // `maxMessageSize`.
        self.encode(&messages, usize::MAX, &mut encoded)?;

        self.append_encoded(&messages, &mut encoded, || {
            if copies.iter().all(|(record, _)| self.is_newest(record)) {
                Ok(())
            } else {
                Err(PutError::Busy("a record has become newer than its copy"))
            }
        })
    }

    fn is_newest(&self, record: &NewestKeyRecord) -> bool {
        let compaction = self.queue_under_compaction.lock();
        let location = compaction
            .as_ref()
            .and_then(|compaction| compaction.newest_record_by_key.locations.get(&record.key));
        location.is_some_and(|location| {
            location.phy_offset == record.phy_offset && !location.is_superseded
        })
    }

    /// Marks the keys of `messages` as superseded in the running compaction scan. Called under the
    /// append lock.
    #[cold]
    pub(crate) fn mark_superseded_keys(&self, messages: &[PutMessage<'_>]) {
        if let Some(compaction) = &mut *self.queue_under_compaction.lock() {
            for message in messages {
                if Arc::ptr_eq(message.queue, &compaction.queue) {
                    compaction
                        .newest_record_by_key
                        .mark_superseded(message.keys);
                }
            }
        }
    }
}

impl CompactionScan<'_> {
    /// The queue offset at which the next scan of this queue must begin; `None` if this scan covers
    /// the last part.
    pub fn next_part_offset(&self) -> Option<i64> {
        self.next_part_start_queue_offset
    }

    /// Removes the superseded keys from the scan's *key map*, and returns how many keys remain.
    ///
    /// The key map has the newest record of each key in the scanned part of the queue, and
    /// compaction copies these records. But the queue may continue after the scanned part. A later
    /// record with the same key *supersedes* the scanned record, which then needs no copy. So this
    /// function reads the keys of the visible records after the scanned part.
    ///
    /// # Errors
    ///
    /// If the scan of the queue and its records cannot be completed.
    pub fn drop_superseded_keys(&mut self, stopped: &AtomicBool) -> Result<usize, StoreError> {
        let mut superseded_keys = Vec::with_capacity(UNITS);
        let mut remaining_keys = self.with_key_map(|key_map| key_map.locations.len());

        // Records that are appended from now on need not be read, because each append itself marks
        // its key in the key map as superseded.
        let end = self.queue.max_offset();
        while remaining_keys > 0 && self.first_unscanned_queue_offset < end {
            // Collect the keys of one batch of at most `UNITS` records. Do so without the lock of
            // the key map, because appends need that lock. A record without a key is collected as
            // `None`.
            superseded_keys.clear();
            self.first_unscanned_queue_offset = self.store.read_keys(
                self.queue,
                self.first_unscanned_queue_offset,
                stopped,
                |_offset, _unit, key| {
                    if superseded_keys.len() == UNITS {
                        return ControlFlow::Break(());
                    }
                    superseded_keys.push(key.map(|key| key.name.to_owned()));
                    ControlFlow::Continue(())
                },
            )?;

            remaining_keys = self.with_key_map(|key_map| {
                for key in superseded_keys.iter().flatten() {
                    key_map.remove(key);
                }
                key_map.locations.len()
            });
        }
        Ok(remaining_keys)
    }

    /// Returns the records that must be copied: all records of this scan that no newer record with
    /// the same key has superseded.
    pub fn to_copy(&self) -> Vec<NewestKeyRecord> {
        self.with_key_map(|newest| newest.to_copy())
    }

    /// Whether this record is still the newest of its key.
    pub fn is_newest(&self, record: &NewestKeyRecord) -> bool {
        self.store.is_newest(record)
    }

    /// Removes from the scan a record that can no longer be read.
    pub fn discard(&self, record: &NewestKeyRecord) {
        self.with_key_map(|newest| newest.locations.remove(&record.key));
    }

    /// The log position of the oldest record that this scan still holds.
    pub fn min_phy_offset(&self) -> Option<u64> {
        self.with_key_map(|newest| {
            newest
                .locations
                .values()
                .map(|location| location.phy_offset)
                .min()
        })
    }

    /// Locks the running compaction, and calls `change` with the compaction's key map. The map
    /// holds the newest record of each key.
    fn with_key_map<T: Default>(&self, change: impl FnOnce(&mut CompactionOffsetMap) -> T) -> T {
        let mut compaction = self.store.queue_under_compaction.lock();
        compaction
            .as_mut()
            .map(|compaction| change(&mut compaction.newest_record_by_key))
            .unwrap_or_default()
    }
}

impl Drop for CompactionScan<'_> {
    fn drop(&mut self) {
        self.queue.watch(false);
        *self.store.queue_under_compaction.lock() = None;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::clock::SystemClock;
    use crate::config::StoreConfig;
    use crate::put::TagsCode;

    static RUNNING: AtomicBool = AtomicBool::new(false);

    fn open(change: impl FnOnce(&mut StoreConfig)) -> (tempfile::TempDir, Arc<MessageStore>) {
        let dir = tempfile::tempdir().unwrap();
        let mut config = StoreConfig::new(dir.path());
        config.segment_size = 16 << 10;
        config.consume_queue_file_size = 20 * 50;
        config.disk_space_warning_level_ratio = 100;
        change(&mut config);
        let store = MessageStore::open(config, Arc::new(SystemClock)).unwrap();
        (dir, store)
    }

    fn message<'a>(
        queue: &'a Arc<ConsumeQueue>,
        properties: &'a str,
        body: &'a [u8],
    ) -> PutMessage<'a> {
        PutMessage {
            queue,
            flag: 0,
            sys_flag: 0,
            born_timestamp: 0,
            born_host: "127.0.0.1:1".parse().unwrap(),
            store_host: "127.0.0.1:2".parse().unwrap(),
            reconsume_times: 0,
            body,
            properties: properties.as_bytes(),
            tags_code: TagsCode::Hash(0),
            unique_key: "",
            keys: key(properties),
        }
    }

    fn key(properties: &str) -> &str {
        properties
            .strip_prefix("KEYS\u{1}")
            .and_then(|rest| rest.strip_suffix('\u{2}'))
            .unwrap_or_default()
    }

    fn put(store: &MessageStore, queue: &Arc<ConsumeQueue>, key: &str, value: &str) {
        let properties = format!("KEYS\u{1}{key}\u{2}");
        let message = message(queue, &properties, value.as_bytes());
        while store.append(&[message]).is_err() {
            store.drive_blocking();
        }
        store.drive_blocking();
    }

    /// All records from the position `from` on, as position, key and value.
    fn read(store: &MessageStore, queue: &ConsumeQueue, from: u64) -> Vec<(u64, String, String)> {
        let units = store
            .query_consume_queue(queue.topic(), queue.queue_id(), 0, usize::MAX)
            .unwrap();
        units
            .into_iter()
            .map(|(at, ..)| at as u64)
            .filter(|at| *at >= from)
            .map(|at| {
                let bytes = store.record_at(at).unwrap().unwrap();
                let record = StoredRecord::parse(&bytes, true).unwrap();
                let properties = std::str::from_utf8(record.properties).unwrap();
                let body = &bytes[88..88 + record.body_len];
                let value = String::from_utf8(body.to_vec()).unwrap();
                (at, key(properties).to_owned(), value)
            })
            .collect()
    }

    fn values(store: &MessageStore, queue: &ConsumeQueue, from: u64) -> BTreeMap<String, String> {
        let all = read(store, queue, from);
        all.into_iter()
            .map(|(_, key, value)| (key, value))
            .collect()
    }

    /// Copies the records that must be kept, as the broker does.
    fn copy(store: &MessageStore, queue: &Arc<ConsumeQueue>, below: u64, limit: usize) {
        let mut from = 0;
        loop {
            let list = store.scan_with_key_limit(queue, (from, below), limit, &RUNNING);
            let mut newest = list.unwrap();
            loop {
                let appended = store.appended_offset();
                while store.confirm_offset() < appended {
                    store.drive_blocking();
                }
                if newest.drop_superseded_keys(&RUNNING).unwrap() == 0 {
                    break;
                }
                for record in newest.to_copy() {
                    let bytes = store.record_at(record.phy_offset).unwrap().unwrap();
                    let old = StoredRecord::parse(&bytes, true).unwrap();
                    let properties = std::str::from_utf8(old.properties).unwrap();
                    let message = message(queue, properties, &bytes[88..88 + old.body_len]);
                    while newest.is_newest(&record)
                        && store.append_copies(&[(record, message)]).is_err()
                    {
                        store.drive_blocking();
                    }
                }
            }

            match newest.next_part_offset() {
                Some(next) => from = next,
                None => return,
            }
        }
    }

    #[test]
    fn compaction_copies_the_newest_record_of_each_key_past_the_border() {
        let (_dir, store) = open(|_| {});
        let queue = store.queue("state", 0).unwrap();
        for round in 0..3 {
            for n in 0..40 {
                put(&store, &queue, &format!("k{n}"), &format!("{n} {round}"));
            }
        }

        put(&store, &queue, "k7", "");
        put(&store, &queue, "", "without a key");
        let border = store.appended_offset();
        put(&store, &queue, "k8", "after the border");
        let before = values(&store, &queue, 0);

        // Limit each scan to 16 keys, so that the queue must be scanned in several parts.
        copy(&store, &queue, border, 16);
        let mut after = values(&store, &queue, border);
        assert_eq!(after.len(), 39, "all but the deleted one");
        after.insert("k7".to_owned(), String::new());
        after.insert(String::new(), "without a key".to_owned());
        assert_eq!(after, before);

        // A second compaction of the same range finds nothing to copy.
        let end = store.appended_offset();
        copy(&store, &queue, border, 1 << 10);
        assert_eq!(store.appended_offset(), end);
        store.shutdown();
    }

    #[test]
    fn a_copy_never_follows_a_newer_record_of_its_key() {
        let (_dir, store) = open(|_| {});
        let queue = store.queue("state", 0).unwrap();
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for n in 0..3_000 {
                    // Some keys change all the time, others seldom.
                    let key = if n % 7 == 0 { n % 97 } else { n % 5 };
                    put(&store, &queue, &format!("k{key}"), &format!("{n:08}"));
                }
            });
            while !writer.is_finished() {
                copy(&store, &queue, store.confirm_offset(), 50);
            }
        });

        let mut newest = BTreeMap::new();
        for (at, key, value) in read(&store, &queue, 0) {
            let before = newest.insert(key.clone(), value.clone());
            assert!(before.is_none_or(|b| b <= value), "{key} at {at}");
        }
        store.shutdown();
    }

    #[test]
    fn compaction_copies_are_accepted_on_a_full_disk() {
        let (_dir, store) = open(|_| {});
        let queue = store.queue("state", 0).unwrap();
        put(&store, &queue, "k", "v");
        let border = store.appended_offset();
        store.are_writes_paused.store(true, Ordering::Release);
        let refused = store.append(&[message(&queue, "", b"")]);
        assert!(matches!(refused, Err(PutError::NotWritable(_))));
        copy(&store, &queue, border, 10);
        assert_eq!(values(&store, &queue, border)["k"], "v");
        store.shutdown();
    }
}

//! ConsumeQueue: for each queue, a list of 20-byte units that point into the CommitLog.
//!
//! A background thread writes new units to the queue's files. A unit also stays in memory as long
//! as its record is in the in-memory tail of the log ([`crate::commit_log::ring`]). Queue files are
//! sparse, have a fixed length and are never memory-mapped. The number of open files is limited.
//! The queue directories are listed at startup, but a queue's files are read only when the queue is
//! first used.
//!
//! Light queues have no files of their own, but share an [index](light).

pub(crate) mod light;
pub(crate) mod lmq_dispatch;
pub(crate) mod queue_table;

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::fs::{File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use runtime::descriptors::{self, retry_on_shortage};
use runtime::sync::{Mutex, RwLock};

use crate::commit_log::lmq::is_light_queue;
use crate::commit_log::record;
use crate::commit_log::record::{PeekResult, StoredRecord};
use crate::commit_log::segment::{CommitLogSegments, file_name, numbered_files};
use crate::consume_queue::queue_table::{CheckpointedRange, CheckpointedRanges};
use crate::error::StoreError;
use crate::fs::disk::{
    DirectoryUpdate, Disk, open_existing, open_read_only, write_all_at, zero_from,
};

mod checksums;
mod files;
mod light_files;
mod load;
mod queue;
mod unit;
mod unreadable;

use files::{OpenFileCache, QueueFlushState};
use light::LightQueueIndex;
pub use queue::ConsumeQueue;
use queue::ConsumeQueueInner;
pub(crate) use unit::CqUnit;
use unreadable::QueueEnd;

pub(crate) const UNIT: usize = 20;
/// Queue flag: the queue refuses new records, because its topic is about to be deleted.
pub(crate) const QUEUE_BEING_DELETED: u8 = 1;
/// Queue flag: the queue is being scanned for compaction. While the flag is set, each append must
/// mark the keys for which it supplies a newer message ([`crate::store::compaction`]).
pub(crate) const QUEUE_BEING_COMPACTED: u8 = 2;
/// The value of [`CqUnit::size`] in a filler unit. Upstream uses filler units to pad a file up to
/// its first real unit (`ConsumeQueue.fillPreBlank`).
const FILLER_SIZE: i32 = i32::MAX;
/// The largest gap in a queue's offsets that is padded with filler units. A gap arises when log
/// files are missing. The padding keeps the offsets before the gap readable.
const MAX_FILLER_GAP: i64 = 4 << 20;
/// The number of existing queue files that are sampled to determine the size of a queue file.
const SIZE_SAMPLES: usize = 64;
/// Size of the pages that the disk writes. A power cut can lose single pages.
const PAGE: usize = crate::fs::bad_block::PAGE_BYTES;
/// If at least this many files have changed, they are synced with one `syncfs`, which is much
/// faster than syncing each of them (0.37 s for 10,000 files).
const SYNCFS_THRESHOLD: usize = 64;

/// A queue whose directory exists, but whose files may not have been read yet.
#[derive(Default)]
struct LazyConsumeQueue {
    /// Set once the queue's files have been read. Reading this field never waits for the disk.
    loaded: OnceLock<Arc<ConsumeQueue>>,
    /// The queue's next offset if its files turn out to contain no units. This mutex also serves as
    /// the lock for loading the queue: a thread holds it while it reads the files.
    end_if_empty: Mutex<i64>,
}

impl LazyConsumeQueue {
    /// Returns the queue if it is loaded. If another thread is loading it, waits for that thread.
    fn wait_if_loading(&self) -> Option<&Arc<ConsumeQueue>> {
        self.loaded.get().or_else(|| {
            let _load_guard = self.end_if_empty.lock();
            self.loaded.get()
        })
    }
}

type ConsumeQueueTable = HashMap<Box<str>, BTreeMap<i32, Arc<LazyConsumeQueue>>>;

/// Called when a queue's files have been read for the first time, before anything is appended.
pub type ConsumeQueueLoadListener = Box<dyn Fn(&ConsumeQueue) + Send + Sync>;

/// All queues of a store.
pub(crate) struct ConsumeQueueStore {
    root: PathBuf,
    file_size: u64,
    disk: Arc<dyn Disk>,
    log: Arc<CommitLogSegments>,
    queues_by_topic: RwLock<ConsumeQueueTable>,
    pub(crate) light_queue_index: LightQueueIndex,
    /// The part of [`unwritten_units`](field@Self::unwritten_units) that belongs to light queues.
    unwritten_light_units: AtomicUsize,
    next_queue_instance_id: AtomicU64,
    open_files: Mutex<OpenFileCache>,
    /// The number of times that a file could not be opened for lack of file descriptors.
    pub(crate) descriptor_shortages: AtomicU64,
    dirty_queues: Mutex<Vec<Arc<ConsumeQueue>>>,
    /// Number of units that are in memory but not in files.
    unwritten_units: AtomicUsize,
    /// A queue unit is obsolete if it points to this log position or beyond. Obsolete units are
    /// removed when their queue is loaded.
    truncate_units_from_phy_offset: AtomicU64,
    /// For each queue that is not loaded yet, the range of offsets that the queue's files had at
    /// the last checkpoint. If the files turn out to lack part of that range, the files are
    /// repaired from the log.
    checkpointed_ranges: Mutex<CheckpointedRanges>,
    delay_levels_ms: Vec<i64>,
    pub(crate) on_load: OnceLock<ConsumeQueueLoadListener>,
    /// The state of writing and syncing. Locked while files are written, truncated or deleted.
    flush_state: Mutex<QueueFlushState>,
}

impl ConsumeQueueStore {
    /// Opens the consume queues in `root`, which has a directory `<topic>/<queue id>` for each
    /// queue. The queues are only listed here. The entries (*units*) of a queue are read when the
    /// queue is first used.
    ///
    /// If queue files exist, their size takes precedence over `configured_file_size`.
    pub(crate) fn open(
        root: PathBuf,
        configured_file_size: u64,
        disk: Arc<dyn Disk>,
        log: Arc<CommitLogSegments>,
        descriptor_limit: usize,
        delay_levels_ms: Vec<i64>,
        light_queue_index: LightQueueIndex,
    ) -> Result<Self, StoreError> {
        /// The minimum capacity of the cache of open files. It applies even if `descriptor_limit`
        /// is lower.
        const MIN_OPEN_FILES: usize = 16;

        disk.create_dir_all(&root)
            .map_err(|e| StoreError::io("create", &root, e))?;
        // A file holds a whole number of units.
        let mut file_size = configured_file_size.div_ceil(UNIT as u64) * UNIT as u64;
        let mut topics = ConsumeQueueTable::new();

        // List the queues, and sample the lengths of their first few files.
        let mut file_size_samples = FileSizeSamples::default();
        for (topic, topic_dir) in list_subdirectories(&*disk, &root)? {
            let mut queues = BTreeMap::new();
            for (dir_name, dir) in list_subdirectories(&*disk, &topic_dir)? {
                let Ok(queue_id) = dir_name.parse::<i32>() else {
                    continue;
                };

                if file_size_samples.count < SIZE_SAMPLES {
                    file_size_samples.add_files_in(&*disk, &dir)?;
                }
                queues.insert(queue_id, Arc::default());
            }
            topics.insert(topic.into(), queues);
        }

        // A truncated file is shorter than the others, so the longest sample is the size that the
        // files were created with.
        let longest_file_len = file_size_samples.longest_len;
        if longest_file_len > 0 && longest_file_len != file_size {
            tracing::warn!(
                longest = longest_file_len,
                file_size,
                "consume queues keep the file size they were created with"
            );
            file_size = longest_file_len;
        }

        Ok(Self {
            root,
            file_size,
            disk,
            log,
            light_queue_index,
            unwritten_light_units: AtomicUsize::new(0),
            queues_by_topic: RwLock::new(topics),
            next_queue_instance_id: AtomicU64::new(0),
            descriptor_shortages: AtomicU64::new(0),
            open_files: Mutex::new(OpenFileCache {
                max_open_files: descriptor_limit.max(MIN_OPEN_FILES),
                files_by_queue_and_position: HashMap::new(),
                lru_counter: 0,
            }),
            dirty_queues: Mutex::new(Vec::new()),
            unwritten_units: AtomicUsize::new(0),
            truncate_units_from_phy_offset: AtomicU64::new(u64::MAX),
            checkpointed_ranges: Mutex::new(CheckpointedRanges::new()),
            delay_levels_ms,
            on_load: OnceLock::new(),
            flush_state: Mutex::new(QueueFlushState::default()),
        })
    }

    pub(crate) fn set_obsolete_from(&self, position: u64) {
        self.truncate_units_from_phy_offset
            .store(position, Ordering::Release);
    }

    pub(crate) fn unwritten_units(&self) -> usize {
        self.unwritten_units.load(Ordering::Relaxed)
    }

    pub(crate) fn count(&self) -> usize {
        self.queues_by_topic
            .read()
            .values()
            .map(BTreeMap::len)
            .sum()
    }

    pub(crate) fn contains(&self, topic: &str, queue_id: i32) -> bool {
        let topics = self.queues_by_topic.read();
        topics
            .get(topic)
            .is_some_and(|queues| queues.contains_key(&queue_id))
    }

    /// The number of queues that have files. All light queues together count as one queue. The next
    /// startup must find the same number of queues on disk.
    pub(crate) fn count_on_disk(&self) -> usize {
        let topics = self.queues_by_topic.read();
        let with_files = topics
            .values()
            .flat_map(BTreeMap::values)
            .filter(|slot| slot.loaded.get().is_none_or(|queue| queue.has_files()))
            .count();
        with_files + usize::from(self.light_queue_index.has_files())
    }

    pub(crate) fn names(&self) -> BTreeMap<String, Vec<i32>> {
        let topics = self.queues_by_topic.read();
        topics
            .iter()
            .map(|(topic, queues)| (topic.to_string(), queues.keys().copied().collect()))
            .collect()
    }

    /// Topics that have queues, except those for which `is_excluded` returns true.
    pub(crate) fn topics_except(&self, is_excluded: impl Fn(&str) -> bool) -> Vec<String> {
        let topics = self.queues_by_topic.read();
        topics
            .keys()
            .map(|topic| &**topic)
            .filter(|topic| !is_excluded(topic))
            .map(str::to_owned)
            .collect()
    }

    pub(crate) fn queues_of(&self, topic: &str) -> Vec<i32> {
        self.queues_by_topic
            .read()
            .get(topic)
            .map(|queues| queues.keys().copied().collect())
            .unwrap_or_default()
    }

    /// The offset that the queue's next record will get, or 0 if the queue does not exist. Returns
    /// `None` if the queue is not loaded yet, because the answer would require reading its files.
    pub(crate) fn cached_end_offset(&self, topic: &str, queue_id: i32) -> Option<i64> {
        if self.light_queue_index.owns(topic) {
            if queue_id != 0 {
                return Some(0);
            }
            let info = self.light_queue_index.info(topic);
            return Some(info.map_or(0, |info| info.next_append_offset));
        }

        match self.slot(topic, queue_id) {
            None => Some(0),
            Some(slot) => slot.wait_if_loading().map(|queue| queue.end_offset()),
        }
    }

    /// Whether the queue has files that have not been read yet. Never waits for the disk.
    pub(crate) fn is_cold(&self, topic: &str, queue_id: i32) -> bool {
        let slot = self.slot(topic, queue_id);
        slot.is_some_and(|slot| slot.loaded.get().is_none()) && !self.light_queue_index.owns(topic)
    }

    /// Returns the unit at `offset`, if the queue is loaded and the unit is in memory.
    pub(crate) fn unit_in_memory(&self, topic: &str, queue_id: i32, offset: i64) -> Option<CqUnit> {
        let slot = self.slot(topic, queue_id)?;
        let mut units = Vec::with_capacity(1);
        slot.loaded.get()?.units_in_memory(offset, 1, &mut units);
        units.pop()
    }

    fn slot(&self, topic: &str, queue_id: i32) -> Option<Arc<LazyConsumeQueue>> {
        self.queues_by_topic
            .read()
            .get(topic)?
            .get(&queue_id)
            .cloned()
    }

    /// Sets the next offset that a queue will use if its files turn out to contain no units.
    /// Returns false and does nothing if the queue is loaded already or does not exist.
    pub(crate) fn set_end_if_empty(&self, topic: &str, queue_id: i32, end: i64) -> bool {
        let Some(slot) = self.slot(topic, queue_id) else {
            return false;
        };

        let mut end_if_empty = slot.end_if_empty.lock();
        *end_if_empty = end;
        slot.loaded.get().is_none()
    }

    pub(crate) fn find(
        &self,
        topic: &str,
        queue_id: i32,
    ) -> Result<Option<Arc<ConsumeQueue>>, StoreError> {
        if self.light_queue_index.owns(topic) {
            let queue = self.light_queue_index.find(topic);
            return Ok(if queue_id == 0 { queue } else { None });
        }
        self.find_in_files(topic, queue_id)
    }

    fn find_in_files(
        &self,
        topic: &str,
        queue_id: i32,
    ) -> Result<Option<Arc<ConsumeQueue>>, StoreError> {
        let slot = self
            .queues_by_topic
            .read()
            .get(topic)
            .and_then(|queues| queues.get(&queue_id))
            .cloned();
        let Some(slot) = slot else { return Ok(None) };
        self.load(&slot, topic, queue_id).map(Some)
    }

    /// Returns a queue, which is loaded or created if necessary.
    pub(crate) fn get(&self, topic: &str, queue_id: i32) -> Result<Arc<ConsumeQueue>, StoreError> {
        if self.light_queue_index.owns(topic) {
            return match queue_id {
                0 => Ok(self.light_queue_index.get(topic)),
                _ => Err(StoreError::Invalid(format!("{topic} has only queue 0"))),
            };
        }
        if let Some(queue) = self.find_in_files(topic, queue_id)? {
            return Ok(queue);
        }

        // The queue is new. Its topic and id become directory names, so check them first.
        let is_invalid_name = topic.is_empty()
            || topic.len() > record::MAX_TOPIC
            || topic.contains(['/', '\0'])
            || matches!(topic, "." | "..");
        if is_invalid_name {
            return Err(StoreError::Invalid(format!(
                "topic {topic:?} cannot name a directory"
            )));
        }
        if queue_id < 0 {
            return Err(StoreError::Invalid(format!(
                "queue id {queue_id} of topic {topic} is negative"
            )));
        }

        // Insert the new queue into the table. If another thread has inserted it meanwhile, use
        // that entry instead.
        let lazy_queue = {
            let mut topics = self.queues_by_topic.write();
            let queues = match topics.get_mut(topic) {
                Some(queues) => queues,
                None => topics.entry(topic.into()).or_default(),
            };
            queues
                .entry(queue_id)
                .or_insert_with(|| {
                    Arc::new(LazyConsumeQueue {
                        loaded: Arc::new(self.new_queue(topic, queue_id)).into(),
                        ..LazyConsumeQueue::default()
                    })
                })
                .clone()
        };
        self.load(&lazy_queue, topic, queue_id)
    }

    fn new_queue(&self, topic: &str, queue_id: i32) -> ConsumeQueue {
        ConsumeQueue {
            instance_id: self.next_queue_instance_id.fetch_add(1, Ordering::Relaxed),
            dir: self.root.join(topic).join(queue_id.to_string()),
            ..ConsumeQueue::new(topic, queue_id, 0..0)
        }
    }

    /// Position after the last record that any queue points to. Loads every queue.
    pub(crate) fn max_phy_offset(&self) -> Result<u64, StoreError> {
        let mut highest = 0;
        for queue in self.load_all()? {
            if let Some((_, unit)) = self.last_real_unit(&queue)? {
                highest = highest.max(unit.end());
            }
        }
        Ok(highest)
    }

    pub(crate) fn load_all(&self) -> Result<Vec<Arc<ConsumeQueue>>, StoreError> {
        let mut queues = Vec::new();
        for (topic, queue_ids) in self.names() {
            for queue_id in queue_ids {
                queues.extend(self.find_in_files(&topic, queue_id)?);
            }
        }
        Ok(queues)
    }

    /// Calls [`LightQueueIndex::push`] for the light queue `queue`. Does nothing if `queue` has
    /// been deleted.
    pub(crate) fn push_light(&self, queue: &ConsumeQueue, offset: i64, unit: CqUnit, time: i64) {
        if !queue.is_deleted() {
            self.light_queue_index
                .push(queue.topic(), offset, unit, time);
            self.unwritten_units.fetch_add(1, Ordering::Relaxed);
            self.unwritten_light_units.fetch_add(1, Ordering::Release);
        }
    }

    /// Adds a record's unit (queue entry) at `offset` to a queue. The queue must have files of its
    /// own, so it must not be a light queue. The unit is only added in memory, and the background
    /// writer writes it later. Does nothing if the queue is deleted.
    ///
    /// Normally `offset` is the queue's next offset. In recovery and replication it can differ. It
    /// is lower if a record is replayed, or if its topic was deleted and created again. It is
    /// higher if records are missing.
    pub(crate) fn push(
        &self,
        queue: &Arc<ConsumeQueue>,
        offset: i64,
        unit: CqUnit,
    ) -> Result<(), StoreError> {
        let mut inner = queue.inner.lock();
        if queue.is_deleted() {
            return Ok(());
        }

        let mut max_offset = queue.max_offset.load(Ordering::Relaxed);
        if offset < max_offset {
            drop(inner);

            // The queue already has a unit at this offset. If that unit points to this record or a
            // later one, the record is only being replayed.
            let existing = retry_on_shortage(|| self.unit(queue, offset))?;
            let is_replayed = existing.is_some_and(|existing| {
                let points_to_record = existing.is_written() && !existing.is_filler();
                points_to_record && existing.phy_offset >= unit.phy_offset
            });
            if is_replayed {
                return Ok(());
            }

            // The existing unit is invalid, or points to an earlier record because the topic was
            // deleted and created again. The new unit replaces it and all units after it.
            self.truncate_queue(queue, offset)?;
            inner = queue.inner.lock();
            max_offset = queue.max_offset.load(Ordering::Relaxed);
        }
        if offset > max_offset {
            self.bridge_gap(queue, &mut inner, max_offset, offset);
        }

        inner.cached_tail_units.push_back(unit);
        queue.max_offset.store(offset + 1, Ordering::Release);
        drop(inner);

        self.unwritten_units.fetch_add(1, Ordering::Relaxed);

        // Only the push that sets `has_unwritten_units` adds the queue to `dirty_queues`. The load
        // avoids the more expensive swap if the flag is set already.
        if !queue.has_unwritten_units.load(Ordering::Relaxed)
            && !queue.has_unwritten_units.swap(true, Ordering::AcqRel)
        {
            self.dirty_queues.lock().push(queue.clone());
        }
        Ok(())
    }

    /// Prepares a queue that ends at `end_offset` for a unit (queue entry) at the higher `offset`.
    /// A small gap between the two offsets is padded with *fillers*, which are units that point to
    /// no record. If the gap is large, or if the queue has no units, the queue instead gives up its
    /// earlier units and restarts at `offset`.
    #[inline]
    fn bridge_gap(
        &self,
        queue: &ConsumeQueue,
        inner: &mut ConsumeQueueInner,
        end_offset: i64,
        offset: i64,
    ) {
        let units_per_file = (self.file_size / UNIT as u64) as i64;

        // Choose the largest gap that is padded with fillers. The purpose of padding is to keep the
        // units before the gap readable. If all those units have expired, pad only a gap of at most
        // one file's worth of units.
        let has_unexpired_units = queue.min_offset.load(Ordering::Relaxed) < end_offset;
        let max_gap = if has_unexpired_units {
            MAX_FILLER_GAP
        } else {
            units_per_file
        };
        let is_empty = inner.file_start_positions.is_empty() && inner.cached_tail_units.is_empty();

        if is_empty || offset - end_offset > max_gap {
            if end_offset > 0 {
                tracing::warn!(topic = %queue.topic, queue_id = queue.queue_id, max = end_offset, offset, "the queue continues after a gap");
            }

            // Restart at `offset`. The units that were not written yet are dropped.
            self.unwritten_units.fetch_sub(
                (end_offset - inner.written_until_queue_offset).max(0) as usize,
                Ordering::Relaxed,
            );
            inner.cached_tail_units.clear();
            inner.cached_tail_start_offset = offset;
            inner.written_until_queue_offset = offset;
            queue.min_offset.store(offset, Ordering::Release);
            return;
        }

        for _ in end_offset..offset {
            inner.cached_tail_units.push_back(CqUnit::FILLER);
        }
        // If all units before the gap have expired, the minimum moves past the gap.
        if queue.min_offset.load(Ordering::Relaxed) >= end_offset {
            queue.min_offset.store(offset, Ordering::Release);
        }
        self.unwritten_units
            .fetch_add((offset - end_offset) as usize, Ordering::Relaxed);
    }

    /// Makes the next local append to `queue` continue at the queue's maximum offset. Call this
    /// method after adding units whose offsets were assigned by a master or found by recovery.
    pub(crate) fn reset_next_append_offset(&self, queue: &ConsumeQueue) {
        queue
            .next_append_offset
            .store(queue.max_offset(), Ordering::Relaxed);
    }

    /// Returns one unit of a queue, or `None` if the unit is missing or damaged. If the unit is not
    /// in memory, it is read from disk.
    pub(crate) fn unit(
        &self,
        queue: &ConsumeQueue,
        offset: i64,
    ) -> Result<Option<CqUnit>, StoreError> {
        let mut units = Vec::with_capacity(1);
        match self.units(queue, offset, 1, &mut units) {
            Err(e) if e.kind() != io::ErrorKind::InvalidData => {
                Err(StoreError::io("read", &queue.dir, e))
            }
            _ => Ok(units.pop()),
        }
    }

    /// Finds the first unit at or after `offset` that is not a filler, and returns it with its
    /// offset. Filler units do not point to a position in the log.
    fn first_real_unit_from(
        &self,
        queue: &ConsumeQueue,
        mut offset: i64,
    ) -> io::Result<Option<(i64, CqUnit)>> {
        let mut units = Vec::new();
        let mut batch_size = 1;
        loop {
            units.clear();
            self.units(queue, offset, batch_size, &mut units)?;
            if let Some(index) = units.iter().position(|unit| !unit.is_filler()) {
                return Ok(Some((offset + index as i64, units[index])));
            }
            if units.is_empty() {
                return Ok(None);
            }
            offset += units.len() as i64;
            batch_size = 1024;
        }
    }

    /// Finds the queue's last unit that is not a filler, and returns it with its offset. A queue
    /// ends with fillers if its last records are lost.
    fn last_real_unit(&self, queue: &ConsumeQueue) -> Result<Option<(i64, CqUnit)>, StoreError> {
        for offset in (queue.min_offset()..queue.max_offset()).rev() {
            match self.unit(queue, offset)? {
                Some(unit) if unit.is_filler() => {}
                unit => return Ok(unit.map(|unit| (offset, unit))),
            }
        }
        Ok(None)
    }

    /// Reads up to `count` units (queue entries), starting at `offset`, and appends them to `out`.
    /// The units come either from memory or from a single file. Appends nothing if the queue does
    /// not have `offset`, or if the file is missing.
    pub(crate) fn units(
        &self,
        queue: &ConsumeQueue,
        offset: i64,
        count: usize,
        out: &mut Vec<CqUnit>,
    ) -> io::Result<()> {
        if queue.is_light_queue {
            return self
                .light_queue_index
                .units(queue.topic(), offset, count, out);
        }
        let is_in_queue = offset >= 0 && offset < queue.max_offset();
        if !is_in_queue {
            return Ok(());
        }
        let was_read_from_memory = queue.units_in_memory(offset, count, out);
        if was_read_from_memory {
            return Ok(());
        }

        // The unit at `offset` is not in memory, so read its file. Stop at the end of that file.
        // Also stop before the *cached tail*: the queue's newest units, which are kept in memory
        // and may not be in the file yet.
        let position = offset as u64 * UNIT as u64;
        let file_start = position - position % self.file_size;
        let tail_start = queue.inner.lock().cached_tail_start_offset;
        let count_before_tail = usize::try_from(tail_start - offset).unwrap_or(0);
        let count_in_file = ((file_start + self.file_size - position) / UNIT as u64) as usize;
        let count = count.min(count_before_tail).min(count_in_file);

        let mut bytes = vec![0; count * UNIT];
        let read_len = self.read_file(queue, QueueEnd::Known, position, &mut bytes)?;
        let (units, _) = bytes[..read_len].as_chunks::<UNIT>();
        out.extend(units.iter().map(CqUnit::decode));
        Ok(())
    }

    /// Advances the queue's minimum offset past the units (queue entries) whose records have
    /// expired. `log_min` is the position at which the log now starts, so a record has expired if
    /// it lies before `log_min`.
    pub(crate) fn correct_min_offset(
        &self,
        queue: &ConsumeQueue,
        log_min: u64,
    ) -> Result<(), StoreError> {
        // Search from the queue's oldest unit, which is in its first file, or in memory if the
        // queue has no files.
        let max_offset = queue.max_offset();
        let first_offset = {
            let inner = queue.inner.lock();
            match inner.file_start_positions.first() {
                Some(base) => (base / UNIT as u64) as i64,
                None => inner.cached_tail_start_offset,
            }
        };

        let read_error = |e| StoreError::io("read", &queue.dir, e);

        // A queue may contain *fillers*: units that only pad a gap, and point to no record. All
        // other units are *real*. A filler counts as expired if the next real unit has expired.
        let is_expired = |offset| {
            self.first_real_unit_from(queue, offset)
                .map(|found| match found {
                    // A zeroed unit says nothing about its record, and is rebuilt when it is read.
                    Some((_, unit)) => unit.is_written() && (unit.phy_offset as u64) < log_min,
                    // There are only fillers from `offset` to the end of the queue.
                    None => true,
                })
        };

        // The units are in the order of the log, so a binary search finds the first unexpired one.
        // Fillers at the end of the queue would look expired, so the search ends before them.
        let search_end = self
            .last_real_unit(queue)?
            .map_or(max_offset, |(offset, _)| max_offset.min(offset + 1));
        let first_unexpired =
            partition(first_offset, search_end, is_expired).map_err(read_error)?;

        // That unit may be a filler. The minimum offset is that of the next real unit.
        let min_offset = self
            .first_real_unit_from(queue, first_unexpired)
            .map_err(read_error)?
            .map_or(first_unexpired, |(offset, _)| offset);
        queue.min_offset.store(min_offset, Ordering::Release);
        Ok(())
    }

    /// Sets whether the loaded queues of a topic refuse new records.
    pub(crate) fn set_topic_blocked(&self, topic: &str, is_blocked: bool) {
        // Another thread may be loading one of the queues, and may hang on the disk. So copy the
        // topic's queues, and release the table's lock before waiting for that thread.
        let queues = self.queues_by_topic.read().get(topic).cloned();
        for slot in queues.iter().flat_map(BTreeMap::values) {
            if let Some(queue) = slot.wait_if_loading() {
                queue.mark(QUEUE_BEING_DELETED, is_blocked);
            }
        }
    }

    /// Whether the queue has a record at or after the log position `position`.
    pub(crate) fn has_record_from(
        &self,
        queue: &ConsumeQueue,
        position: u64,
    ) -> Result<bool, StoreError> {
        let last = self.last_real_unit(queue)?;
        Ok(last.is_some_and(|(_, unit)| unit.phy_offset as u64 >= position))
    }

    /// Empties a queue and removes its files. The queue's next record gets the offset `end`. The
    /// caller must ensure that no unit is added during this call.
    pub(crate) fn restart_queue(&self, queue: &ConsumeQueue, end: i64) -> Result<(), StoreError> {
        let mut flush_state = self.flush_state.lock();
        let mut inner = queue.inner.lock();
        self.discard_units(&mut flush_state, queue, &mut inner, end);
        inner.file_start_positions.clear();
        for offset in [
            &queue.min_offset,
            &queue.max_offset,
            &queue.next_append_offset,
        ] {
            offset.store(end, Ordering::Release);
        }
        drop(inner);

        remove_directory(&*self.disk, &queue.dir)?;
        if let Some(topic_dir) = queue.dir.parent() {
            // Also remove the topic's directory if it is now empty. The removal fails if the topic
            // has other queues, so ignore the error.
            let _ = self
                .disk
                .update_directory(DirectoryUpdate::RemoveDir(topic_dir));
        }
        Ok(())
    }

    /// Drops the cached units and open files of a queue whose files are about to be removed. The
    /// empty cache then starts at the offset `end`.
    fn discard_units(
        &self,
        flush_state: &mut QueueFlushState,
        queue: &ConsumeQueue,
        inner: &mut ConsumeQueueInner,
        end: i64,
    ) {
        let unwritten = (queue.max_offset() - inner.written_until_queue_offset).max(0) as usize;
        self.unwritten_units.fetch_sub(unwritten, Ordering::Relaxed);
        inner.written_until_queue_offset = end;
        inner.cached_tail_start_offset = end;
        inner.cached_tail_units.clear();

        self.open_files
            .lock()
            .files_by_queue_and_position
            .retain(|(id, _), _| *id != queue.instance_id);
        flush_state
            .unsynced_files
            .retain(|(id, ..)| *id != queue.instance_id);
    }

    /// Removes a topic's queues and their directory.
    pub(crate) fn delete_topic(&self, topic: &str) -> Result<(), StoreError> {
        // A thread that loads a queue may need `flush_state`, so wait for such threads first.
        let slots = self.queues_by_topic.read().get(topic).cloned();
        let all_slots = slots.iter().flat_map(BTreeMap::values);
        let _load_guards = Vec::from_iter(all_slots.map(|slot| slot.end_if_empty.lock()));

        let mut flush_state = self.flush_state.lock();
        let Some(queues) = self.queues_by_topic.write().remove(topic) else {
            return Ok(());
        };

        self.checkpointed_ranges
            .lock()
            .retain(|(name, _), _| name != topic);
        for slot in queues.values() {
            if let Some(queue) = slot.loaded.get() {
                let mut inner = queue.inner.lock();
                queue.deleted.store(true, Ordering::Release);
                self.discard_units(&mut flush_state, queue, &mut inner, queue.max_offset());
            }
        }

        // Leftover checksums are harmless.
        let _ = remove_directory(&*self.disk, &self.checksum_dir(topic));
        remove_directory(&*self.disk, &self.root.join(topic))
    }

    /// Deletes all queues before they are rebuilt from the log.
    pub(crate) fn clear(&self) -> Result<(), StoreError> {
        for topic in self.names().into_keys() {
            self.delete_topic(&topic)?;
        }
        self.light_queue_index.clear()
    }
}

/// The lengths of some existing queue files.
#[derive(Default)]
struct FileSizeSamples {
    count: usize,
    /// The length of the longest sampled file that may be complete, or 0 if no such file was
    /// sampled.
    longest_len: u64,
}

impl FileSizeSamples {
    fn add_files_in(&mut self, disk: &dyn Disk, dir: &Path) -> Result<(), StoreError> {
        for base in numbered_files(disk, dir).map_err(|e| StoreError::io("list", dir, e))? {
            let path = dir.join(file_name(base));
            let length = disk
                .metadata(&path)
                .map_err(|e| StoreError::io("look at", path, e))?
                .len();
            self.count += 1;

            // The length of a complete file is a multiple of the unit size. The file's start
            // position (`base`) is a multiple of that length.
            let is_plausible_size = length > 0 && length % UNIT as u64 == 0 && base % length == 0;
            if is_plausible_size {
                self.longest_len = self.longest_len.max(length);
            }
        }
        Ok(())
    }
}

/// Returns the name and path of each subdirectory that can belong to a topic or a queue.
fn list_subdirectories(disk: &dyn Disk, dir: &Path) -> Result<Vec<(String, PathBuf)>, StoreError> {
    // Directories with these names are created by the file system or by a desktop environment. No
    // topic can have such a name.
    let is_foreign = |name: &str| name.starts_with('.') || name == "lost+found";

    let mut subdirectories = Vec::new();
    for entry in disk
        .read_dir(dir)
        .map_err(|e| StoreError::io("list", dir, e))?
    {
        let is_dir = entry
            .file_type()
            .map_err(|e| StoreError::io("list", dir, e))?
            .is_dir();
        if is_dir
            && let Ok(name) = entry.file_name().into_string()
            && !is_foreign(&name)
        {
            subdirectories.push((name, entry.path()));
        }
    }
    Ok(subdirectories)
}

pub(crate) fn remove_directory(disk: &dyn Disk, dir: &Path) -> Result<(), StoreError> {
    match retry_on_shortage(|| disk.update_directory(DirectoryUpdate::RemoveDirAll(dir))) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(StoreError::io("remove", dir, e)),
        _ => Ok(()),
    }
}

/// Binary search: returns the first index in `from..to` for which `predicate` is false. `predicate`
/// must be true before that index and false after it.
pub(crate) fn partition<E>(
    mut from: i64,
    mut to: i64,
    mut predicate: impl FnMut(i64) -> Result<bool, E>,
) -> Result<i64, E> {
    while from < to {
        let middle = from + (to - from) / 2;
        if predicate(middle)? {
            from = middle + 1;
        } else {
            to = middle;
        }
    }
    Ok(from)
}

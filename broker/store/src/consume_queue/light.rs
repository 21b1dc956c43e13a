//! The index that all light queues share (`docs/adr/0014-light-queue-index.md`).
//!
//! The units of all queues are entries of one [journal], in the order of the log. The units of one
//! queue form a skip list that points backwards, and only its head is in memory. From time to time
//! the heads are saved in a [table], so that a start need not read the whole journal. An entry has
//! what is needed to take it back, for a log that is cut.
//!
//! A [`ConsumeQueue`] of a light queue is only a handle: it has a copy of the offsets, and exists
//! while somebody uses it.

mod entry;
mod journal;
mod table;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use runtime::sync::Mutex;

use self::entry::{
    LightQueueJournalEntry, LightQueueJournalOrderKey, LightQueueJournalPayload, LightQueueState,
    LightQueueUnit, MAX_ENTRY, best_link, levels,
};
use self::journal::LightQueueJournal;
use self::table::LightQueueSnapshotBookkeeping;
use super::{ConsumeQueue, CqUnit};
use crate::commit_log::lmq::{REMOVED, is_light_queue, split_lite_queue};
use crate::error::StoreError;
use crate::fs::disk::Disk;
use crate::light_queue_map::{LightQueueMap, split};

/// Name of the index's directory.
pub(crate) const DIRECTORY: &str = "lightqueues";
/// Handles that are kept although nobody uses them. They are few, so that the row of a handle is
/// still in the processor's cache when it is closed.
const CACHED_HANDLES: usize = 64;
/// Most units that one call reads. Each may be a read from disk.
const MAX_UNITS_PER_READ: usize = 32;
/// Largest gap in the offsets that is filled, so that the units before it stay readable. Such gaps
/// come from damaged or missing parts of the log.
const MAX_FILLER_GAP: i64 = 4096;
/// Queues that are looked at under the lock at once.
pub(crate) const PAGE_QUEUES: usize = 1024;

/// The offsets of a light queue at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LightQueueOffsetSummary {
    /// First offset that can be read.
    pub min_offset: i64,
    /// The offset that the next visible record will have.
    pub max_offset: i64,
    /// The offset that the next appended record will get; at least `max_offset`.
    pub next_append_offset: i64,
    /// When its last message was stored, in milliseconds since the epoch. If this store never had
    /// that message: when it learned of the queue.
    pub last_store_timestamp: i64,
}

/// All light queues of a store.
pub(crate) struct LightQueueIndex {
    /// False if only lite queues are light queues, and other `%LMQ%…` ordinary topics.
    indexes_non_lite_lmq: bool,
    journal: LightQueueJournal,
    /// Locked before `heads`, while the table is saved and the journal is cut or expired.
    snapshot_progress: Mutex<LightQueueSnapshotBookkeeping>,
    queue_states: Mutex<LightQueueStateTable>,
}

#[derive(Default)]
struct LightQueueStateTable {
    queues_by_name: LightQueueMap<LightQueueStateAndHandle>,
    /// Queues that exist, by parent, and their sum. A row that only has a handle does not count.
    queue_count_by_parent_topic: BTreeMap<Box<str>, usize>,
    queue_count: usize,
    /// All handles, the oldest first.
    handles_oldest_first: VecDeque<Arc<ConsumeQueue>>,
    /// How far the log has been read.
    dispatched_until: LightQueueJournalOrderKey,
}

#[derive(Default)]
struct LightQueueStateAndHandle {
    state: LightQueueState,
    handle: Option<Arc<ConsumeQueue>>,
}

impl LightQueueStateAndHandle {
    fn info(&self) -> LightQueueOffsetSummary {
        let head = &self.state;
        let handle = self.handle.as_ref();
        LightQueueOffsetSummary {
            min_offset: head.min_offset,
            max_offset: head.max_offset,
            next_append_offset: handle.map_or(head.max_offset, |handle| handle.end_offset()),
            last_store_timestamp: head.last_store_timestamp,
        }
    }
}

impl LightQueueStateTable {
    /// Changes a head, and with it the counts and the handle.
    fn update(&mut self, queue: &str, change: impl FnOnce(&mut LightQueueState)) {
        let row = self.queues_by_name.get_or_default(queue);
        let existed = row.state.max_offset > 0;
        change(&mut row.state);
        let exists = row.state.max_offset > 0;
        if let Some(handle) = &row.handle {
            handle
                .min_offset
                .store(row.state.min_offset, Ordering::Release);
            handle
                .max_offset
                .store(row.state.max_offset, Ordering::Release);
        } else if !exists {
            self.queues_by_name.remove(queue);
        }
        if exists != existed {
            let parent = split(queue).0;
            let step = if exists { 1 } else { -1 };
            self.queue_count = self.queue_count.saturating_add_signed(step);
            match self.queue_count_by_parent_topic.get_mut(parent) {
                Some(1) if existed => drop(self.queue_count_by_parent_topic.remove(parent)),
                Some(count) => *count = count.saturating_add_signed(step),
                None => drop(self.queue_count_by_parent_topic.insert(parent.into(), 1)),
            }
        }
    }

    /// Applies an entry that is at this position of the journal.
    fn apply(&mut self, position: u64, entry: LightQueueJournalEntry<'_>) {
        self.dispatched_until = entry.commit_log_point;
        match entry.payload {
            LightQueueJournalPayload::Unit(unit) => self.update(entry.queue_name, |head| {
                head.link(position, entry.commit_log_point, &unit);
            }),
            LightQueueJournalPayload::Head(new, _) => {
                self.update(entry.queue_name, |head| *head = new)
            }
            LightQueueJournalPayload::Progress | LightQueueJournalPayload::TableEnd(_) => {}
        }
    }

    /// Drops the oldest handle if nobody uses it, and its head says everything.
    fn close_oldest_handle(&mut self) {
        let Some(handle) = self
            .handles_oldest_first
            .pop_front()
            .filter(|h| !h.is_deleted())
        else {
            return;
        };
        // The row has the other reference.
        if Arc::strong_count(&handle) > 2 {
            return self.handles_oldest_first.push_back(handle);
        }
        // The last user may have changed the handle just before it dropped it.
        std::sync::atomic::fence(Ordering::Acquire);
        // After a removal that was not finished, consumers still have the old offsets.
        if handle.end_offset() > handle.max_offset() {
            return self.handles_oldest_first.push_back(handle);
        }
        if let Some(row) = self.queues_by_name.get_mut(handle.topic()) {
            row.handle = None;
            if row.state.max_offset == 0 {
                self.queues_by_name.remove(handle.topic());
            }
        }
    }
}

impl LightQueueState {
    /// Adds a unit that is at this position of the journal. What it sets does not depend on what
    /// was there, so entries can be applied again to a table that has them already.
    fn link(&mut self, position: u64, order: LightQueueJournalOrderKey, unit: &LightQueueUnit) {
        if unit.is_first_in_queue {
            (self.min_offset, self.min_phy_offset) = (unit.queue_offset, order.position());
        }
        (self.max_offset, self.last_store_timestamp) =
            (unit.queue_offset + 1, unit.store_timestamp);
        self.set_links(unit.links.iter().map(|_| position));
    }
}

impl LightQueueIndex {
    /// Reads the table and the journal behind it. If they are damaged, the index is empty, and
    /// [`Self::covered`] says so.
    pub(crate) fn open(
        dir: PathBuf,
        file_size: u64,
        disk: Arc<dyn Disk>,
        includes_all_lmq: bool,
    ) -> Result<Self, StoreError> {
        let journal = LightQueueJournal::open(dir.clone(), file_size, disk);
        let mut index = Self {
            indexes_non_lite_lmq: includes_all_lmq,
            journal: journal.map_err(|e| StoreError::io("open", dir, e))?,
            snapshot_progress: Mutex::default(),
            queue_states: Mutex::default(),
        };
        index.load()?;
        // A start without the setting must not take them for empty, and reset their consumers.
        index.indexes_non_lite_lmq |= index.count_of("") > 0;
        Ok(index)
    }

    /// Whether this name belongs to the index, and not to a topic with files of its own.
    #[inline]
    pub(crate) fn owns(&self, topic: &str) -> bool {
        topic.starts_with('%')
            && is_light_queue(topic)
            && (self.indexes_non_lite_lmq || split_lite_queue(topic).is_some())
    }

    /// Number of queues that have had a message and were not removed.
    pub(crate) fn count(&self) -> usize {
        self.queue_states.lock().queue_count
    }

    pub(crate) fn count_of(&self, parent: &str) -> usize {
        self.queue_states
            .lock()
            .queue_count_by_parent_topic
            .get(parent)
            .copied()
            .unwrap_or(0)
    }

    pub(crate) fn parents(&self) -> Vec<String> {
        let heads = self.queue_states.lock();
        heads.queues_by_name.parents().map(str::to_owned).collect()
    }

    pub(crate) fn info(&self, queue: &str) -> Option<LightQueueOffsetSummary> {
        self.queue_states
            .lock()
            .queues_by_name
            .get(queue)
            .map(LightQueueStateAndHandle::info)
    }

    /// See [`LightQueueMap::visit_page`].
    pub(crate) fn page(
        &self,
        parent: &str,
        cursor: usize,
        limit: usize,
    ) -> (Vec<(String, LightQueueOffsetSummary)>, Option<usize>) {
        let heads = self.queue_states.lock();
        let mut page = Vec::new();
        let next = heads
            .queues_by_name
            .visit_page(parent, cursor, limit, |queue, row| {
                let info = row.info();
                page.extend((info.next_append_offset > 0).then(|| (queue.to_owned(), info)));
            });
        (page, next)
    }

    /// Whether the queue has units, and none that is older than this position of the log.
    pub(crate) fn began_from(&self, queue: &str, position: u64) -> bool {
        let heads = self.queue_states.lock();
        let head = heads.queues_by_name.get(queue).map(|row| &row.state);
        head.is_some_and(|head| !head.is_empty() && head.min_phy_offset >= position)
    }

    /// The handle of a queue, if it exists or somebody has one.
    pub(crate) fn find(&self, queue: &str) -> Option<Arc<ConsumeQueue>> {
        self.info(queue).map(|_| self.get(queue))
    }

    /// The handle of a queue. The queue itself begins with its first unit.
    pub(crate) fn get(&self, queue: &str) -> Arc<ConsumeQueue> {
        let mut heads = self.queue_states.lock();
        let row = heads.queues_by_name.get_or_default(queue);
        if let Some(handle) = &row.handle {
            return Arc::clone(handle);
        }
        let handle = Arc::new(ConsumeQueue {
            is_light_queue: true,
            ..ConsumeQueue::new(queue, 0, row.state.min_offset..row.state.max_offset)
        });
        row.handle = Some(Arc::clone(&handle));
        heads.handles_oldest_first.push_back(Arc::clone(&handle));
        if heads.handles_oldest_first.len() > CACHED_HANDLES {
            // Two, so that the list shrinks again after many handles were in use at once.
            heads.close_oldest_handle();
            heads.close_oldest_handle();
        }
        handle
    }

    /// Lets appends continue at each queue's maximum offset. Nothing may be appended meanwhile.
    pub(crate) fn sync_next_offsets(&self) {
        for handle in &self.queue_states.lock().handles_oldest_first {
            handle
                .next_append_offset
                .store(handle.max_offset(), Ordering::Relaxed);
        }
    }

    /// Adds a record's unit, or removes the queue if `offset` is [`REMOVED`]. Records must come in
    /// the order of the log, and only once.
    pub(crate) fn push(&self, queue_name: &str, offset: i64, unit: CqUnit, timestamp: i64) {
        let log_point = LightQueueJournalOrderKey::at(unit.phy_offset as u64);
        let mut heads = self.queue_states.lock();
        heads.dispatched_until = log_point;
        heads.update(queue_name, |head| {
            if offset == REMOVED {
                return self.replace(log_point, queue_name, head, LightQueueState::default());
            }
            if !(0..i64::MAX).contains(&offset) {
                return;
            }
            let bridged = if head.is_empty() { 0 } else { MAX_FILLER_GAP };
            if !(0..=bridged).contains(&(offset - head.max_offset)) {
                // The queue was deleted and begins again, or this log lacks its earlier records.
                self.replace(
                    log_point,
                    queue_name,
                    head,
                    LightQueueState::empty(offset, timestamp),
                );
            }
            for next in head.max_offset..=offset {
                let unit = if next < offset { CqUnit::FILLER } else { unit };
                let entry = LightQueueJournalEntry {
                    commit_log_point: log_point,
                    queue_name,
                    payload: LightQueueJournalPayload::Unit(LightQueueUnit {
                        queue_offset: next,
                        record_size: unit.size,
                        tags_code: unit.tags_code,
                        store_timestamp: timestamp,
                        is_first_in_queue: head.is_empty(),
                        links: head.links(levels(next)),
                    }),
                };
                let position = self.journal.append(&entry);
                if let LightQueueJournalPayload::Unit(unit) = &entry.payload {
                    head.link(position, log_point, unit);
                }
            }
        });
    }

    fn replace(
        &self,
        log_point: LightQueueJournalOrderKey,
        queue_name: &str,
        head: &mut LightQueueState,
        new: LightQueueState,
    ) {
        if head.max_offset > 0 || new.max_offset > 0 {
            let former = std::mem::replace(head, new.clone());
            self.journal.append(&LightQueueJournalEntry {
                commit_log_point: log_point,
                queue_name,
                payload: LightQueueJournalPayload::Head(new, Some(former)),
            });
        }
    }

    /// Empties a queue, so that its next record gets the offset `end`; with 0 it does not exist any
    /// more. Records that wait to become visible never enter it. Nothing may be appended or pushed
    /// meanwhile.
    pub(crate) fn restart(&self, queue: &str, end: i64, now: i64) {
        let mut heads = self.queue_states.lock();
        if let Some(row) = heads.queues_by_name.get_mut(queue) {
            if let Some(busy) = row.handle.take_if(|h| h.end_offset() > h.max_offset()) {
                busy.deleted.store(true, Ordering::Release);
            } else if let Some(handle) = &row.handle {
                handle.next_append_offset.store(end, Ordering::Relaxed);
            }
        }
        let order = heads.dispatched_until;
        heads.update(queue, |head| {
            self.replace(order, queue, head, LightQueueState::empty(end, now));
        });
    }

    /// Notes that all records below this position have been pushed. A store that never had a light
    /// queue gets no file from this.
    pub(crate) fn cover(&self, position: u64) {
        let mut heads = self.queue_states.lock();
        if heads.dispatched_until < LightQueueJournalOrderKey::before(position) {
            heads.dispatched_until = LightQueueJournalOrderKey::before(position);
            self.append_progress(heads.dispatched_until);
        }
    }

    fn append_progress(&self, log_point: LightQueueJournalOrderKey) {
        if self.journal.end() > 0 || self.journal.has_files() {
            self.journal.append(&LightQueueJournalEntry {
                commit_log_point: log_point,
                queue_name: "",
                payload: LightQueueJournalPayload::Progress,
            });
        }
    }

    /// The index has all records below this position.
    pub(crate) fn covered(&self) -> u64 {
        self.queue_states.lock().dispatched_until.position()
    }

    pub(crate) fn has_files(&self) -> bool {
        self.journal.has_files()
    }

    /// Writes new entries to the journal's files.
    pub(crate) fn write(&self) -> Result<(), StoreError> {
        self.journal.write()
    }

    /// The same if there are many. For callers that add them faster than sends can.
    pub(crate) fn write_if_large(&self) -> Result<(), StoreError> {
        self.journal.write_if_large()
    }

    /// Makes everything written so far durable.
    pub(crate) fn sync(&self) -> Result<(), StoreError> {
        self.journal.sync()
    }

    /// Reads some of `count` units from `offset` on. Returns false, and no unit, if one of the
    /// entries on the way to them is not in memory.
    pub(crate) fn units_in_memory(
        &self,
        queue: &str,
        offset: i64,
        count: usize,
        out: &mut Vec<CqUnit>,
    ) -> bool {
        let read = |position, buffer: &mut [u8]| {
            let n = self.journal.read_from_memory(position, buffer);
            n.ok_or_else(|| io::ErrorKind::WouldBlock.into())
        };
        let before = out.len();
        self.read_units(read, queue, offset, count, out).is_ok() && out.len() > before
    }

    /// The same from memory and files. Returns none for an offset that the queue does not have.
    pub(crate) fn units(
        &self,
        queue: &str,
        offset: i64,
        count: usize,
        out: &mut Vec<CqUnit>,
    ) -> io::Result<()> {
        let read = |position, buffer: &mut [u8]| self.journal.read(position, buffer);
        self.read_units(read, queue, offset, count, out)
    }

    fn read_units(
        &self,
        read: impl Fn(u64, &mut [u8]) -> io::Result<usize>,
        queue: &str,
        offset: i64,
        count: usize,
        out: &mut Vec<CqUnit>,
    ) -> io::Result<()> {
        let (max, links) = match self
            .queue_states
            .lock()
            .queues_by_name
            .get(queue)
            .map(|row| &row.state)
        {
            Some(head) if (head.min_offset..head.max_offset).contains(&offset) => {
                (head.max_offset, head.all_links())
            }
            _ => return Ok(()),
        };
        let end = max.min(offset.saturating_add(count.min(MAX_UNITS_PER_READ) as i64));
        let start = out.len();
        let mut from = max;
        let mut links = links;
        for target in (offset..end).rev() {
            let (order, unit) = seek(&read, queue, (from, &links), target).inspect_err(|_| {
                out.truncate(start);
            })?;
            let found = CqUnit {
                phy_offset: order.position() as i64,
                size: unit.record_size,
                tags_code: unit.tags_code,
            };
            out.push(if found.is_filler() {
                CqUnit::FILLER
            } else {
                found
            });
            (from, links) = (target, unit.links);
        }
        out[start..].reverse();
        Ok(())
    }
}

/// Finds the unit with the offset `target`, starting at a later offset and its links.
fn seek(
    read: &impl Fn(u64, &mut [u8]) -> io::Result<usize>,
    queue: &str,
    (from, links): (i64, &[u64]),
    target: i64,
) -> io::Result<(LightQueueJournalOrderKey, LightQueueUnit)> {
    let mut buffer = [0; MAX_ENTRY];
    let mut next = best_link(from, links, target);
    while let Some((position, offset)) = next {
        let n = read(position, &mut buffer)?;
        let entry = LightQueueJournalEntry::decode(&buffer[..n])
            .filter(|(entry, _)| entry.queue_name == queue);
        match entry.map(|(entry, _)| (entry.commit_log_point, entry.payload)) {
            Some((order, LightQueueJournalPayload::Unit(unit))) if unit.queue_offset == offset => {
                if offset == target {
                    return Ok((order, unit));
                }
                next = best_link(offset, &unit.links, target);
            }
            _ => break,
        }
    }
    Err(io::Error::new(
        io::ErrorKind::InvalidData,
        format!(
            "unit {target} has just been removed, or is damaged: if this persists, stop the broker and delete the directory {DIRECTORY}"
        ),
    ))
}

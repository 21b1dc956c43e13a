//! The index that all light queues share (`docs/adr/0014-light-queue-index.md`).
//!
//! The units of all queues are entries of one [journal], in the order of the log. The units of one
//! queue form a skip list that points backwards, and only its *head* (a [`LightQueueState`]) is in
//! memory. From time to time the heads are saved in a [table], so that startup need not read the
//! whole journal. Each entry contains what is needed to undo it when the log is truncated.
//!
//! The [`ConsumeQueue`] of a light queue is only a *handle*. A handle has a copy of the queue's
//! offsets, and exists only while the queue is in use.

mod entry;
mod journal;
mod rebuild;
mod table;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use runtime::sync::Mutex;

use self::entry::{
    CommitLogPoint, JournalEntry, JournalPayload, LightQueueState, LightQueueUnit, MAX_ENTRY,
    best_link, levels,
};
use self::journal::LightQueueJournal;
use self::table::SnapshotProgress;
use super::{ConsumeQueue, CqUnit};
use crate::commit_log::lmq::{REMOVED, is_light_queue, split_lite_queue};
use crate::error::StoreError;
use crate::fs::disk::Disk;
use crate::light_queue_map::{LightQueueMap, split};

/// Name of the index's directory.
pub(crate) const DIRECTORY: &str = "lightqueues";
/// Number of unused queue handles that are kept open. The number is small, so that a queue's
/// `LightQueueRow` is still in the CPU cache when its handle is closed.
const CACHED_HANDLES: usize = 64;
/// Maximum number of units that one call reads. Each unit may need a read from disk.
const MAX_UNITS_PER_READ: usize = 32;
/// The largest gap in a queue's offsets that is closed with filler units. Gaps come from damaged or
/// missing parts of the log. When a gap is filled, the units before the gap stay readable.
const MAX_FILLER_GAP: i64 = 4096;
/// The maximum number of queues that are visited before the lock [`LightQueueIndex::queue_states`]
/// is released again.
pub(crate) const PAGE_QUEUES: usize = 1024;

/// The offsets of a light queue at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LightQueueOffsetSummary {
    /// First offset that can be read.
    pub min_offset: i64,
    /// The offset that the next visible record will have.
    pub max_offset: i64,
    /// The offset that the next appended record will get; at least [`Self::max_offset`].
    pub next_append_offset: i64,
    /// When the queue's last message was stored, in milliseconds since the epoch. If this store
    /// never had that message, the value is the time at which the store learned of the queue.
    pub last_store_timestamp: i64,
}

/// All light queues of a store.
pub(crate) struct LightQueueIndex {
    /// If false, only the queues of lite topics are light queues, and all other `%LMQ%…` names are
    /// ordinary topics.
    indexes_non_lite_lmq: bool,
    journal: LightQueueJournal,
    /// The progress of saving the table of queue heads. This mutex is held while the table is
    /// saved, and while the journal is truncated or its entries expire. Lock it before
    /// [`Self::queue_states`].
    snapshot_progress: Mutex<SnapshotProgress>,
    queue_states: Mutex<LightQueueStateTable>,
    /// Counts the calls of [`Self::restart`], which change a queue without a record in the log.
    restart_count: AtomicU64,
}

#[derive(Default)]
struct LightQueueStateTable {
    queues_by_name: LightQueueMap<LightQueueRow>,
    /// The number of existing light queues of each parent topic. A queue that has a handle but does
    /// not exist yet is not counted.
    queue_count_by_parent_topic: BTreeMap<Box<str>, usize>,
    /// The sum of [`Self::queue_count_by_parent_topic`].
    queue_count: usize,
    /// All handles, the oldest first.
    handles_oldest_first: VecDeque<Arc<ConsumeQueue>>,
    /// The point of the log up to which records have been dispatched to the index.
    dispatched_until: CommitLogPoint,
}

/// The head of one light queue, and its handle if it has one.
#[derive(Default)]
struct LightQueueRow {
    state: LightQueueState,
    handle: Option<Arc<ConsumeQueue>>,
}

impl LightQueueRow {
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
    /// Applies `change` to the state of a queue. Then brings the queue's handle, if there is one,
    /// and the queue counts up to date.
    ///
    /// A queue exists while its maximum offset is above 0. Its row in `queues_by_name` is kept as
    /// long as the queue exists or has a handle.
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
            self.adjust_queue_counts(queue, exists);
        }
    }

    /// Updates the queue counts after `queue` was created (`is_created`) or removed. A parent topic
    /// has a count only while it has queues.
    #[inline]
    fn adjust_queue_counts(&mut self, queue: &str, is_created: bool) {
        let step = if is_created { 1 } else { -1 };
        self.queue_count = self.queue_count.saturating_add_signed(step);

        let (parent, _) = split(queue);
        match self.queue_count_by_parent_topic.get_mut(parent) {
            // The parent's last queue was removed.
            Some(1) if !is_created => {
                self.queue_count_by_parent_topic.remove(parent);
            }
            Some(count) => *count = count.saturating_add_signed(step),
            None => {
                self.queue_count_by_parent_topic.insert(parent.into(), 1);
            }
        }
    }

    /// Applies a journal entry to the queue heads. `position` is the entry's position in the
    /// journal.
    fn apply(&mut self, position: u64, entry: JournalEntry<'_>) {
        self.dispatched_until = entry.commit_log_point;
        match entry.payload {
            JournalPayload::Unit(unit) => self.update(entry.queue_name, |head| {
                head.link(position, entry.commit_log_point, &unit);
            }),
            JournalPayload::Head(new, _) => self.update(entry.queue_name, |head| *head = new),
            JournalPayload::Progress | JournalPayload::TableEnd(_) => {}
        }
    }

    /// Takes over the handles of `former`, and gives them the offsets of this table.
    fn adopt_handles(&mut self, former: &mut Self) {
        let handles = former.handles_oldest_first.drain(..);
        for handle in handles.filter(|handle| !handle.is_deleted()) {
            self.queues_by_name.get_or_default(handle.topic()).handle = Some(handle.clone());
            self.update(handle.topic(), |_| {});
            handle
                .next_append_offset
                .fetch_max(handle.max_offset(), Ordering::Relaxed);
            self.handles_oldest_first.push_back(handle);
        }
    }

    /// Frees the oldest *handle* of a light queue. A handle is an in-memory copy of the queue's
    /// offsets, and is needed only while the queue is in use.
    ///
    /// If the handle is still in use, or holds offsets that are stored nowhere else, it is moved to
    /// the back of `handles_oldest_first` instead.
    fn close_oldest_handle(&mut self) {
        let Some(handle) = self.handles_oldest_first.pop_front() else {
            return;
        };
        if handle.is_deleted() {
            return;
        }

        // This function holds one reference, and the queue's row in `queues_by_name` holds another.
        // Any further reference means that the handle is in use.
        if Arc::strong_count(&handle) > 2 {
            self.handles_oldest_first.push_back(handle);
            return;
        }

        // The last user may have changed the handle just before dropping it. The fence makes that
        // change visible here.
        std::sync::atomic::fence(Ordering::Acquire);

        // Only the handle knows the offsets between `max_offset` and `end_offset`, so keep the
        // handle while there are any. Such offsets exist in two cases: records are appended but not
        // visible yet, or the queue's removal is unfinished and consumers still refer to the old
        // offsets.
        if handle.end_offset() > handle.max_offset() {
            self.handles_oldest_first.push_back(handle);
            return;
        }

        if let Some(row) = self.queues_by_name.get_mut(handle.topic()) {
            row.handle = None;

            // A queue that has never had a message needs no row.
            if row.state.max_offset == 0 {
                self.queues_by_name.remove(handle.topic());
            }
        }
    }
}

impl LightQueueState {
    /// Updates this queue head for a new unit, which is at `position` in the journal. The head's
    /// new values do not depend on its old ones. So it is safe to replay a journal entry whose
    /// effect is already in the saved table.
    fn link(&mut self, position: u64, log_point: CommitLogPoint, unit: &LightQueueUnit) {
        if unit.is_first_in_queue {
            self.min_offset = unit.queue_offset;
            self.min_phy_offset = log_point.position();
        }
        self.max_offset = unit.queue_offset + 1;
        self.last_store_timestamp = unit.store_timestamp;
        self.set_links(unit.links.iter().map(|_| position));
    }
}

impl LightQueueIndex {
    /// Opens the index: reads the saved table of queue heads, and replays the newer journal
    /// entries. If the table or the journal is damaged or unreadable, the index starts empty, and
    /// [`Self::indexed_until`] returns 0.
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
            restart_count: AtomicU64::new(0),
        };
        match index.load() {
            Err(error) if error.is_device_error() => index.reset_for_rebuild()?,
            result => result?,
        }

        // If the index already has light queues that do not belong to lite topics, keep indexing
        // such queues even if `enable_lmq` is off now. Otherwise these queues would look empty, and
        // the offsets of their consumers would be reset.
        index.indexes_non_lite_lmq |= index.count_of("") > 0;
        Ok(index)
    }

    /// Whether `topic` is a light queue of this index, rather than an ordinary topic with files of
    /// its own.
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
            .map(LightQueueRow::info)
    }

    /// Returns the offsets of one page of a parent topic's queues, and the next cursor. See
    /// [`LightQueueMap::visit_page`].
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

    /// Returns true if the queue has units, and all of them point to the log position `position` or
    /// beyond.
    pub(crate) fn starts_at_or_after(&self, queue: &str, position: u64) -> bool {
        let heads = self.queue_states.lock();
        let head = heads.queues_by_name.get(queue).map(|row| &row.state);
        head.is_some_and(|head| !head.is_empty() && head.min_phy_offset >= position)
    }

    /// Returns the handle of a queue. Returns `None` if the queue does not exist and no handle is
    /// open for it.
    pub(crate) fn find(&self, queue: &str) -> Option<Arc<ConsumeQueue>> {
        self.info(queue).map(|_| self.get(queue))
    }

    /// Returns the handle of a queue, and creates the handle if necessary. The queue itself exists
    /// only once it has a unit.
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
            // One handle was just opened, but close two. That way the list of handles shrinks again
            // after many handles were in use at once.
            heads.close_oldest_handle();
            heads.close_oldest_handle();
        }
        handle
    }

    /// Resets the next append offset of each queue to the queue's maximum offset. Nothing may be
    /// appended during this call.
    pub(crate) fn reset_next_append_offsets(&self) {
        for handle in &self.queue_states.lock().handles_oldest_first {
            handle
                .next_append_offset
                .store(handle.max_offset(), Ordering::Relaxed);
        }
    }

    /// Adds a record's index entry (*unit*) to a light queue at `offset`. The unit is appended to
    /// the journal that all light queues share, with links to the queue's earlier units.
    ///
    /// Some values of `offset` are special. [`REMOVED`] removes the queue instead. Any other
    /// negative value, and `i64::MAX`, leave the queue unchanged.
    ///
    /// Call this once for each record, in the order of the log.
    pub(crate) fn push(&self, queue_name: &str, offset: i64, unit: CqUnit, timestamp: i64) {
        let log_point = CommitLogPoint::at(unit.phy_offset as u64);
        self.push_at(log_point, queue_name, offset, unit, timestamp);
    }

    /// Like [`Self::push`], but also for a filler, which has no position of its own.
    #[inline]
    fn push_at(
        &self,
        log_point: CommitLogPoint,
        queue_name: &str,
        offset: i64,
        unit: CqUnit,
        timestamp: i64,
    ) {
        let mut states = self.queue_states.lock();
        states.dispatched_until = log_point;

        states.update(queue_name, |state| {
            if offset == REMOVED {
                self.replace(log_point, queue_name, state, LightQueueState::default());
                return;
            }
            if !(0..i64::MAX).contains(&offset) {
                return;
            }

            // Normally `offset` is the end of the queue, or lies after a small gap. In two other
            // cases, the queue is replaced by an empty queue that starts at `offset`:
            // - `offset` is before the end, because the queue was deleted and created again.
            // - `offset` lies after a larger gap, because this log lacks the earlier records.
            let max_gap = if state.is_empty() { 0 } else { MAX_FILLER_GAP };
            let continues_queue = (0..=max_gap).contains(&(offset - state.max_offset));
            if !continues_queue {
                self.replace(
                    log_point,
                    queue_name,
                    state,
                    LightQueueState::empty(offset, timestamp),
                );
            }

            // Append a *filler*, a unit without a record, for each offset of a small gap. Then
            // append the unit itself.
            for next_offset in state.max_offset..=offset {
                let next_unit = if next_offset < offset {
                    CqUnit::FILLER
                } else {
                    unit
                };
                let entry = JournalEntry {
                    commit_log_point: log_point,
                    queue_name,
                    payload: JournalPayload::Unit(LightQueueUnit {
                        queue_offset: next_offset,
                        record_size: next_unit.size,
                        tags_code: next_unit.tags_code,
                        store_timestamp: timestamp,
                        is_first_in_queue: state.is_empty(),
                        links: state.links(levels(next_offset)),
                    }),
                };

                // Append the entry, and make its unit the head of the queue.
                let position = self.journal.append(&entry);
                if let JournalPayload::Unit(journal_unit) = &entry.payload {
                    state.link(position, log_point, journal_unit);
                }
            }
        });
    }

    /// Replaces the head of a queue. The old and the new head are both recorded in the journal, so
    /// that the change can be undone.
    fn replace(
        &self,
        log_point: CommitLogPoint,
        queue_name: &str,
        head: &mut LightQueueState,
        new: LightQueueState,
    ) {
        if head.max_offset > 0 || new.max_offset > 0 {
            let former = std::mem::replace(head, new.clone());
            self.journal.append(&JournalEntry {
                commit_log_point: log_point,
                queue_name,
                payload: JournalPayload::Head(new, Some(former)),
            });
        }
    }

    /// Empties a queue, so that its next record gets the offset `end`. If `end` is 0, the queue no
    /// longer exists. Records that were appended earlier but are not visible yet are never added to
    /// the queue. Nothing may be appended or pushed during this call.
    pub(crate) fn restart(&self, queue: &str, end: i64, now: i64) {
        let mut heads = self.queue_states.lock();
        self.restart_count.fetch_add(1, Ordering::AcqRel);
        if let Some(row) = heads.queues_by_name.get_mut(queue) {
            // Units that are not visible yet hold a reference to the queue's handle. If there are
            // such units, detach the handle and mark it as deleted, so that the units are
            // discarded.
            if let Some(busy_handle) = row.handle.take_if(|h| h.end_offset() > h.max_offset()) {
                busy_handle.deleted.store(true, Ordering::Release);
            } else if let Some(handle) = &row.handle {
                handle.next_append_offset.store(end, Ordering::Relaxed);
            }
        }

        let log_point = heads.dispatched_until;
        heads.update(queue, |head| {
            self.replace(log_point, queue, head, LightQueueState::empty(end, now));
        });
    }

    /// Notes that all records below this log position have been pushed to the index. If the store
    /// has never had a light queue, the call does not create any index file.
    pub(crate) fn mark_indexed_until(&self, position: u64) {
        let mut heads = self.queue_states.lock();
        if heads.dispatched_until < CommitLogPoint::before(position) {
            heads.dispatched_until = CommitLogPoint::before(position);
            self.append_progress(heads.dispatched_until);
        }
    }

    fn append_progress(&self, log_point: CommitLogPoint) {
        if self.journal.end() > 0 || self.journal.has_files() {
            self.journal.append(&JournalEntry {
                commit_log_point: log_point,
                queue_name: "",
                payload: JournalPayload::Progress,
            });
        }
    }

    /// Returns the log position up to which all records are in the index.
    pub(crate) fn indexed_until(&self) -> u64 {
        self.queue_states.lock().dispatched_until.position()
    }

    pub(crate) fn has_files(&self) -> bool {
        self.journal.has_files()
    }

    /// Writes new entries to the journal's files.
    pub(crate) fn write(&self) -> Result<(), StoreError> {
        self.journal.write()
    }

    /// Like [`Self::write`], but writes only if many journal entries are waiting in memory. This is
    /// for bulk operations such as recovery, which add entries faster than producers do.
    pub(crate) fn write_if_large(&self) -> Result<(), StoreError> {
        self.journal.write_if_large()
    }

    /// Makes everything written so far durable.
    pub(crate) fn sync(&self) -> Result<(), StoreError> {
        self.journal.sync()
    }

    /// Reads up to `count` units from `offset` on, from memory only. Finding the units means
    /// following the queue's skip list through the journal. If a journal entry on that path is not
    /// in memory, returns false and reads nothing.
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
        let previous_len = out.len();
        self.read_units(read, queue, offset, count, out).is_ok() && out.len() > previous_len
    }

    /// Reads up to `count` units from `offset` on, from memory and files. Reads nothing if the
    /// queue does not have that offset.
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

    /// Appends to `out` the index entries (*units*) of the light queue `queue` from `offset` on: at
    /// most `count`, and at most [`MAX_UNITS_PER_READ`]. Appends nothing if the queue does not have
    /// `offset`, or if an error occurs.
    ///
    /// The units of all light queues are in one shared file, the *journal*. `read_journal` fills a
    /// buffer from a position in the journal.
    fn read_units(
        &self,
        read_journal: impl Fn(u64, &mut [u8]) -> io::Result<usize>,
        queue: &str,
        offset: i64,
        count: usize,
        out: &mut Vec<CqUnit>,
    ) -> io::Result<()> {
        let (max_offset, mut links) = {
            let states = self.queue_states.lock();
            let Some(LightQueueRow { state, .. }) = states.queues_by_name.get(queue) else {
                return Ok(());
            };
            if !(state.min_offset..state.max_offset).contains(&offset) {
                return Ok(());
            }
            (state.max_offset, state.all_links())
        };
        let max_count = count.min(MAX_UNITS_PER_READ) as i64;
        let end = max_offset.min(offset.saturating_add(max_count));

        // Each unit in the journal links to earlier units. So read the units from the last to the
        // first, and then reverse them. The first search starts at the end of the queue, and each
        // further search at the unit just found.
        let previous_len = out.len();
        let mut from = max_offset;
        for target in (offset..end).rev() {
            let (log_point, journal_unit) =
                find_unit_in_journal(&read_journal, queue, from, &links, target).inspect_err(
                    |_| {
                        out.truncate(previous_len);
                    },
                )?;
            let cq_unit = CqUnit {
                phy_offset: log_point.position() as i64,
                size: journal_unit.record_size,
                tags_code: journal_unit.tags_code,
            };

            // A *filler* is a unit that only closes a gap in the offsets. It has no record, so drop
            // the log position that the journal stores with it.
            out.push(if cq_unit.is_filler() {
                CqUnit::FILLER
            } else {
                cq_unit
            });
            (from, links) = (target, journal_unit.links);
        }

        out[previous_len..].reverse();
        Ok(())
    }
}

/// Finds the index entry (*unit*) of `queue` at `target_offset`. The units in the journal form a
/// skip list whose links point backwards. The search starts at `start_offset`, which is greater
/// than `target_offset`, and `links` are the links from there. `read_journal` fills a buffer from a
/// position in the journal.
///
/// Returns the place of the unit's record in the commit log, and the unit. Fails with `InvalidData`
/// if a link does not lead to the expected unit.
fn find_unit_in_journal(
    read_journal: &impl Fn(u64, &mut [u8]) -> io::Result<usize>,
    queue: &str,
    start_offset: i64,
    links: &[u64],
    target_offset: i64,
) -> io::Result<(CommitLogPoint, LightQueueUnit)> {
    let mut buffer = [0; MAX_ENTRY];
    let mut next_link = best_link(start_offset, links, target_offset);
    while let Some((position, offset)) = next_link {
        let read_len = read_journal(position, &mut buffer)?;
        let Some((entry, _)) = JournalEntry::decode(&buffer[..read_len]) else {
            break;
        };
        let JournalPayload::Unit(unit) = entry.payload else {
            break;
        };
        if entry.queue_name != queue || unit.queue_offset != offset {
            break;
        }

        if offset == target_offset {
            return Ok((entry.commit_log_point, unit));
        }
        next_link = best_link(offset, &unit.links, target_offset);
    }

    Err(io::Error::new(
        io::ErrorKind::InvalidData,
        format!("unit {target_offset} has just been removed, or is damaged"),
    ))
}

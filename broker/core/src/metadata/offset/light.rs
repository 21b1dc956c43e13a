//! Consumer offsets of light queues, of which there may be millions.
//!
//! The offset of a light queue is stored in one of two places. While the offset has state besides
//! its value, it has a *cell*: its own locked entry, like any other offset. For example, the offset
//! may not be in the state log yet, or a reset may be pending. Once that state is gone, the offset
//! becomes *idle*: it is stored as a plain number in a compact map. An offset is never in both
//! places, and moves only while the table of cells is locked for writing.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;
use protocol::lite::parse_queue_name;
use store::LightQueueMap;

use super::{ConsumerOffsetManager, GroupTopicOffsets, OffsetCell};

/// Above this number of light queue offsets, the JSON file and the response to
/// GET_ALL_CONSUMER_OFFSET (43) omit these offsets, provided that the state log stores them. The
/// value is the number of light queues that Apache's broker allowed before 5.5.
const MAX_EXPORTED: usize = 20_000;
/// A round of *compaction* replaces cells by idle offsets. A cell that could not become idle in one
/// round is retried in later rounds, oldest cell first. Each round retries at most this many cells.
const RETRIED_CELLS: usize = 4096;
/// How many cells or offsets are handled for each acquisition of a lock.
const PAGE: usize = 512;

/// The offsets of light queues, by group and then by queue.
pub(super) type LightQueueOffsetsByGroup = HashMap<Box<str>, LightQueueMap<i64>>;

/// The `(group, light queue)` pairs that have a cell, and are waiting to become idle.
#[derive(Debug, Default)]
pub(super) struct CompactionQueue {
    new_keys: Vec<(Box<str>, Box<str>)>,
    keys_to_retry: VecDeque<(Box<str>, Box<str>)>,
}

/// Where the offsets of a group on a topic are stored.
pub(super) enum OffsetLocation {
    Cell(Arc<OffsetCell>),
    /// The offsets have no cell. The variant holds the idle offset of queue 0, if there is one.
    Idle(Option<i64>),
}

/// Whether `queue` is a lite queue of this topic.
pub(super) fn is_lite_queue_of(queue: &str, topic: &str) -> bool {
    parse_queue_name(queue).is_some_and(|(parent, _)| parent == topic)
}

/// Sets an idle offset, or removes it if `offset` is negative.
pub(super) fn set_idle(
    table: &mut LightQueueOffsetsByGroup,
    group: &str,
    queue: &str,
    offset: i64,
) {
    if offset < 0 {
        take_idle(table, group, queue);
    } else if let Some(queues) = table.get_mut(group) {
        *queues.get_or_default(queue) = offset;
    } else {
        *table.entry(group.into()).or_default().get_or_default(queue) = offset;
    }
}

pub(super) fn take_idle(
    table: &mut LightQueueOffsetsByGroup,
    group: &str,
    queue: &str,
) -> Option<i64> {
    let queues = table.get_mut(group)?;
    let offset = queues.remove(queue);
    if queues.is_empty() {
        table.remove(group);
    }
    offset
}

fn count(table: &LightQueueOffsetsByGroup) -> usize {
    table.values().map(LightQueueMap::len).sum()
}

impl GroupTopicOffsets {
    /// The idle offset that can replace this cell: the committed offset of queue 0, or -1 if there
    /// is none. Returns `None` if the cell has more state than an idle offset can represent.
    pub(super) fn as_idle(&self) -> Option<i64> {
        let offset = self.committed.get(&0).copied().unwrap_or(-1);
        let has_only_queue_zero = self.committed.keys().all(|id| *id == 0);
        let has_committed_all_pulls = self
            .pulled
            .iter()
            .all(|(id, pulled)| *id == 0 && *pulled <= offset.max(0));
        let has_nothing_pending = self.pending_resets.is_empty()
            && self.master_offsets_at_slave_commit.is_empty()
            && self.queue_ids_pending_state_log.is_empty();
        (has_only_queue_zero && has_committed_all_pulls && has_nothing_pending).then_some(offset)
    }
}

impl ConsumerOffsetManager {
    /// Looks up the offsets of a group on a topic, without creating a cell.
    #[inline]
    pub(super) fn locate(&self, group: &str, topic: &str) -> OffsetLocation {
        let groups = self.offsets_by_group.read();
        match groups.get(group).and_then(|topics| topics.get(topic)) {
            Some(cell) => OffsetLocation::Cell(Arc::clone(cell)),
            None => {
                let idle_offsets = self.idle_light_queue_offsets.read();
                OffsetLocation::Idle(
                    idle_offsets
                        .get(group)
                        .and_then(|queues| queues.get(topic))
                        .copied(),
                )
            }
        }
    }

    /// Creates a *cell*, which holds one group's offsets in one topic, and counts it. The table of
    /// cells must be locked for writing.
    ///
    /// An offset in a light queue may be *idle*: stored as a plain number, without a cell. Such an
    /// offset moves into the new cell.
    pub(super) fn new_cell(&self, group: &str, topic: &str) -> Arc<OffsetCell> {
        let cell = OffsetCell::default();
        if store::is_light_queue(topic) {
            // Register the cell, so that `release_light_cells` can make its offset idle again.
            self.light_queue_compaction_queue
                .lock()
                .new_keys
                .push((group.into(), topic.into()));

            let idle_offset = take_idle(&mut self.idle_light_queue_offsets.write(), group, topic);
            cell.offsets
                .lock()
                .committed
                .extend(idle_offset.map(|offset| (0, offset)));

            // Count the offset only if it is new. If it was idle before, it is already counted.
            if idle_offset.is_none() {
                self.counts.on_light_queues.fetch_add(1, Ordering::Relaxed);
            }
        } else {
            // Only light queues have idle offsets, so this pair of group and topic is new. Count
            // it.
            self.counts.on_topics.fetch_add(1, Ordering::Relaxed);
            if topic.starts_with(RETRY_GROUP_TOPIC_PREFIX) {
                self.counts.on_retry_topics.fetch_add(1, Ordering::Relaxed);
            }

            // Also count the pair's extra blocks of queues. If the topic has many queues, each
            // extra block counts as one more entry in the users' shares.
            let extra_blocks = self.extra_blocks_per_pair(topic);
            self.queue_blocks
                .count
                .fetch_add(extra_blocks, Ordering::Relaxed);
        }

        Arc::new(cell)
    }

    /// Calls `select` with the queue and the value of each idle offset, and creates a cell for each
    /// offset that `select` accepts. The cells cannot become idle again until the returned vector
    /// is dropped.
    pub(super) fn create_cells_for_idle(
        &self,
        select: impl Fn(&str, i64) -> bool,
    ) -> Vec<Arc<OffsetCell>> {
        let mut keys = Vec::new();
        for (group, queues) in self.idle_light_queue_offsets.read().iter() {
            queues.visit(|queue, offset| {
                keys.extend(select(queue, *offset).then(|| (group.clone(), queue.to_owned())));
            });
        }
        keys.iter()
            .map(|(group, queue)| self.cell_or_insert(group, queue))
            .collect()
    }

    /// Saves memory by storing the consumer offsets of light queues (LMQ) compactly. An offset in
    /// use lives in a *cell*: a locked entry that also holds the offset's other state. This
    /// function frees the cells that are no longer needed. Their offsets become *idle*: plain
    /// numbers in `idle_light_queue_offsets`.
    ///
    /// The state log, which persists the offsets, is the only caller of this function. So an offset
    /// cannot become idle while the state log reads or replaces all offsets.
    pub(crate) fn release_light_cells(&self) {
        let keys = self.take_light_cell_keys_to_examine();

        // Release the lock of `offsets_by_group` after each page, so that commits are not blocked
        // for long.
        for page in keys.chunks(PAGE) {
            let mut groups = self.offsets_by_group.write();
            for (group, queue) in page {
                let Some(cells_by_queue) = groups.get_mut(group) else {
                    continue;
                };
                let Some(cell) = cells_by_queue.get(queue) else {
                    continue;
                };

                // The cell must stay if another thread still references it, or if it holds more
                // than the committed offset (`as_idle` then returns `None`). A later call examines
                // such a cell again.
                let is_in_use = Arc::strong_count(cell) > 1;
                let idle_offset = if is_in_use {
                    None
                } else {
                    cell.offsets.lock().as_idle()
                };
                let Some(offset) = idle_offset else {
                    self.light_queue_compaction_queue
                        .lock()
                        .keys_to_retry
                        .push_back((group.clone(), queue.clone()));
                    continue;
                };

                set_idle(
                    &mut self.idle_light_queue_offsets.write(),
                    group,
                    queue,
                    offset,
                );
                cells_by_queue.remove(queue);
                if cells_by_queue.is_empty() {
                    groups.remove(group);
                }
            }
        }
    }

    /// Takes the keys of all new cells, and of some of the cells that earlier calls of
    /// [`Self::release_light_cells`] could not free.
    fn take_light_cell_keys_to_examine(&self) -> Vec<(Box<str>, Box<str>)> {
        let CompactionQueue {
            new_keys,
            keys_to_retry,
        } = &mut *self.light_queue_compaction_queue.lock();
        let retry_count = keys_to_retry.len().min(RETRIED_CELLS);
        let mut keys = std::mem::take(new_keys);
        keys.extend(keys_to_retry.drain(..retry_count));
        keys
    }

    /// Visits all idle consumer offsets of light queues (LMQ). An offset is *idle* if it is stored
    /// as a plain number in `idle_light_queue_offsets`. The offsets are read in pages. `visit` is
    /// called once for each page, with a group name and a list of (queue name, offset) pairs.
    ///
    /// Commits are not blocked between pages, and a committed offset stops being idle. So the visit
    /// may miss an offset that is committed meanwhile.
    pub(crate) fn visit_idle(&self, mut visit: impl FnMut(&str, Vec<(String, i64)>)) {
        // Each light queue belongs to a parent topic. A page holds offsets of one group in one
        // parent topic, so list these pairs first.
        let mut groups_and_parents = Vec::new();
        for (group, queues) in self.idle_light_queue_offsets.read().iter() {
            groups_and_parents.extend(
                queues
                    .parents()
                    .map(|parent| (group.clone(), parent.to_owned())),
            );
        }
        groups_and_parents.sort();

        // The lock is released between pages. `cursor` becomes `None` after the last page.
        for (group, parent) in &groups_and_parents {
            let mut cursor = Some(0);
            while let Some(position) = cursor {
                let mut page = Vec::new();
                cursor = self
                    .idle_light_queue_offsets
                    .read()
                    .get(group)
                    .and_then(|queues| {
                        queues.visit_page(parent, position, PAGE, |queue, offset| {
                            page.push((queue.to_owned(), *offset));
                        })
                    });
                visit(group, page);
            }
        }
    }

    /// Removes the offsets of all groups on these lite queues, and queues the removals for the
    /// state log.
    pub(crate) fn remove_lite_queues(&self, queues: &[&str]) {
        for group in &self.groups_on_parents_of(queues) {
            for queue in queues {
                if matches!(self.locate(group, queue), OffsetLocation::Idle(None)) {
                    continue;
                }

                let cell = self.cell_or_insert(group, queue);
                let mut offsets = cell.offsets.lock();
                offsets.committed.clear();
                offsets.pulled.clear();
                offsets.pending_resets.clear();
                self.mark_unlogged((group, queue), &mut offsets, 0);
                drop(offsets);
                self.mark_changed_backwards();
            }
        }
    }

    /// Returns the groups that have an offset on any lite topic that shares its parent topic with
    /// one of `queues`.
    fn groups_on_parents_of(&self, queues: &[&str]) -> BTreeSet<Box<str>> {
        let parents: BTreeSet<&str> = queues
            .iter()
            .filter_map(|queue| Some(parse_queue_name(queue)?.0))
            .collect();

        // Start with the groups that have idle offsets on these parent topics.
        let mut groups = BTreeSet::new();
        for (group, idle_offsets) in self.idle_light_queue_offsets.read().iter() {
            if idle_offsets
                .parents()
                .any(|parent| parents.contains(parent))
            {
                groups.insert(group.clone());
            }
        }

        // Add the groups whose offsets are in cells. Find them through the compaction queue, which
        // lists every cell of a light queue.
        let keys = self.light_queue_compaction_queue.lock();
        for (group, queue) in keys.new_keys.iter().chain(&keys.keys_to_retry) {
            let has_selected_parent =
                parse_queue_name(queue).is_some_and(|(parent, _)| parents.contains(parent));
            if has_selected_parent && !groups.contains(group) {
                groups.insert(group.clone());
            }
        }
        groups
    }

    /// The number of consumer offsets on light queues, summed over all groups. The number is
    /// approximate while offsets are changing.
    pub fn light_offset_count(&self) -> usize {
        let idle_count = count(&self.idle_light_queue_offsets.read());
        idle_count + self.light_cell_count()
    }

    pub(super) fn light_cell_count(&self) -> usize {
        let keys = self.light_queue_compaction_queue.lock();
        keys.new_keys.len() + keys.keys_to_retry.len()
    }

    /// Sets whether the state log stores all offsets. If so, the JSON form may omit the offsets of
    /// light queues.
    pub(crate) fn set_logged(&self, is_logged: bool) {
        self.uses_state_log.store(is_logged, Ordering::Relaxed);
    }

    /// From now on, writes all light queue offsets to the file, regardless of their number. This
    /// lets Apache's broker read them (`exportLightQueues`).
    pub fn export_light_offsets(&self) {
        self.exports_light_queue_offsets
            .store(true, Ordering::Relaxed);
        self.dirty.store(true, Ordering::Relaxed);
    }

    /// Whether the JSON form leaves out the offsets of light queues.
    pub(super) fn omits_light_offsets(&self) -> bool {
        self.uses_state_log.load(Ordering::Relaxed)
            && !self.exports_light_queue_offsets.load(Ordering::Relaxed)
            && self.light_offset_count() > MAX_EXPORTED
    }
}

/// Removes the entries with a negative value, which marks a deleted offset.
pub(super) fn remove_deleted(table: &mut LightQueueOffsetsByGroup) {
    table.retain(|_, queues| {
        let mut deleted = Vec::new();
        queues.visit(|queue, offset| deleted.extend((*offset < 0).then(|| queue.to_owned())));
        for queue in &deleted {
            queues.remove(queue);
        }
        !queues.is_empty()
    });
}

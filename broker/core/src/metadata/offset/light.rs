//! Consumer offsets of light queues, of which there may be millions.
//!
//! Such an offset has a cell like any other only while there is more to know than its value: it is
//! not logged yet, or a reset waits. Then it becomes *idle*, and is a number in a compact map. It
//! is never in both places, and moves only while the table of cells is locked for writing.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use protocol::lite::parse_queue_name;
use store::LightQueueMap;

use super::{ConsumerGroupTopicOffsets, ConsumerGroupTopicOffsetsMutex, ConsumerOffsetManager};

/// With more idle offsets than this, the JSON file and the response to 43 leave them out while the
/// state log has them. It is the number of light queues that Apache's broker allowed before 5.5.
const MAX_EXPORTED: usize = 20_000;
/// Cells that could not become idle are looked at again in turn, this many in each round.
const RETRIED_CELLS: usize = 4096;
/// Cells or offsets that are handled under a lock at once.
const PAGE: usize = 512;

/// By group.
pub(super) type LightQueueOffsetsByGroup = HashMap<Box<str>, LightQueueMap<i64>>;

/// Groups and light queues that have a cell.
#[derive(Debug, Default)]
pub(super) struct LightQueueOffsetCompactionQueue {
    new_keys: Vec<(Box<str>, Box<str>)>,
    keys_to_retry: VecDeque<(Box<str>, Box<str>)>,
}

/// Where the offsets of a group on a topic are.
pub(super) enum FullOrCompactConsumerOffsets {
    Cell(Arc<ConsumerGroupTopicOffsetsMutex>),
    /// The offset of queue 0, if there is one.
    Idle(Option<i64>),
}

/// Whether `queue` is a lite queue of this topic.
pub(super) fn is_lite_queue_of(queue: &str, topic: &str) -> bool {
    parse_queue_name(queue).is_some_and(|(parent, _)| parent == topic)
}

/// Sets an offset, or removes it if it is negative.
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

impl ConsumerGroupTopicOffsets {
    /// The value that says everything about these offsets, or -1 if there is nothing to say.
    pub(super) fn as_idle(&self) -> Option<i64> {
        let offset = self.committed.get(&0).copied().unwrap_or(-1);
        let is_idle = self.committed.keys().all(|id| *id == 0)
            && self
                .pulled
                .iter()
                .all(|(id, pulled)| *id == 0 && *pulled <= offset.max(0))
            && self.pending_resets.is_empty()
            && self.master_offsets_at_slave_commit.is_empty()
            && self.queue_ids_pending_state_log.is_empty();
        is_idle.then_some(offset)
    }
}

impl ConsumerOffsetManager {
    #[inline]
    pub(super) fn place(&self, group: &str, topic: &str) -> FullOrCompactConsumerOffsets {
        let groups = self.offsets_by_group.read();
        match groups.get(group).and_then(|topics| topics.get(topic)) {
            Some(cell) => FullOrCompactConsumerOffsets::Cell(Arc::clone(cell)),
            None => {
                let idle = self.compact_light_queue_offsets.read();
                FullOrCompactConsumerOffsets::Idle(
                    idle.get(group).and_then(|of| of.get(topic)).copied(),
                )
            }
        }
    }

    /// A new cell, with the idle offset if there is one. The table of cells must be locked for
    /// writing.
    pub(super) fn new_cell(&self, group: &str, topic: &str) -> Arc<ConsumerGroupTopicOffsetsMutex> {
        let cell = ConsumerGroupTopicOffsetsMutex::default();
        if store::is_light_queue(topic) {
            self.light_queue_compaction_queue
                .lock()
                .new_keys
                .push((group.into(), topic.into()));
            let idle = take_idle(&mut self.compact_light_queue_offsets.write(), group, topic);
            cell.offsets
                .lock()
                .committed
                .extend(idle.map(|offset| (0, offset)));
            let new = usize::from(idle.is_none());
            self.counts
                .on_light_queues
                .fetch_add(new, Ordering::Relaxed);
        } else {
            self.counts.on_topics.fetch_add(1, Ordering::Relaxed);
        }
        Arc::new(cell)
    }

    /// Gives a cell to each idle offset that `select` accepts by queue and value. They keep it
    /// while the result lives.
    pub(super) fn activate(
        &self,
        select: impl Fn(&str, i64) -> bool,
    ) -> Vec<Arc<ConsumerGroupTopicOffsetsMutex>> {
        let mut keys = Vec::new();
        for (group, queues) in self.compact_light_queue_offsets.read().iter() {
            queues.visit(|queue, offset| {
                keys.extend(select(queue, *offset).then(|| (group.clone(), queue.to_owned())));
            });
        }
        keys.iter()
            .map(|(group, queue)| self.cell_or_insert(group, queue))
            .collect()
    }

    /// Makes the offsets of light queues idle that need no cell any more. Only the state log calls
    /// this, so that it does not happen while the log reads or replaces all offsets.
    pub(crate) fn release_light_cells(&self) {
        let keys = {
            let LightQueueOffsetCompactionQueue {
                new_keys: new,
                keys_to_retry: still_in_use,
            } = &mut *self.light_queue_compaction_queue.lock();
            let mut keys = std::mem::take(new);
            keys.extend(still_in_use.drain(..still_in_use.len().min(RETRIED_CELLS)));
            keys
        };
        for page in keys.chunks(PAGE) {
            let mut groups = self.offsets_by_group.write();
            for (group, queue) in page {
                let Some(topics) = groups.get_mut(group) else {
                    continue;
                };
                let Some(cell) = topics.get(queue) else {
                    continue;
                };
                let is_used = Arc::strong_count(cell) > 1;
                let idle = (!is_used).then(|| cell.offsets.lock().as_idle());
                let Some(offset) = idle.flatten() else {
                    self.light_queue_compaction_queue
                        .lock()
                        .keys_to_retry
                        .push_back((group.clone(), queue.clone()));
                    continue;
                };
                set_idle(
                    &mut self.compact_light_queue_offsets.write(),
                    group,
                    queue,
                    offset,
                );
                topics.remove(queue);
                if topics.is_empty() {
                    groups.remove(group);
                }
            }
        }
    }

    /// Calls `each` with a group and some of its idle offsets, by the full name of the queue.
    /// Commits go on meanwhile; those offsets have cells afterwards.
    pub(crate) fn visit_idle(&self, mut each: impl FnMut(&str, Vec<(String, i64)>)) {
        let mut keys = Vec::new();
        for (group, queues) in self.compact_light_queue_offsets.read().iter() {
            keys.extend(
                queues
                    .parents()
                    .map(|parent| (group.clone(), parent.to_owned())),
            );
        }
        keys.sort();
        for (group, parent) in &keys {
            let mut cursor = Some(0);
            while let Some(at) = cursor {
                let mut page = Vec::new();
                cursor = self
                    .compact_light_queue_offsets
                    .read()
                    .get(group)
                    .and_then(|queues| {
                        queues.visit_page(parent, at, PAGE, |queue, offset| {
                            page.push((queue.to_owned(), *offset));
                        })
                    });
                each(group, page);
            }
        }
    }

    /// Removes the offsets of all groups on these lite queues, so that this reaches the state log.
    pub(crate) fn remove_lite_queues(&self, queues: &[&str]) {
        let parents: BTreeSet<&str> = queues
            .iter()
            .filter_map(|queue| Some(parse_queue_name(queue)?.0))
            .collect();
        let mut groups = BTreeSet::new();
        for (group, idle) in self.compact_light_queue_offsets.read().iter() {
            if idle.parents().any(|parent| parents.contains(parent)) {
                groups.insert(group.clone());
            }
        }
        let keys = self.light_queue_compaction_queue.lock();
        for (group, queue) in keys.new_keys.iter().chain(&keys.keys_to_retry) {
            let is_of_parent = |(parent, _)| parents.contains(parent);
            if parse_queue_name(queue).is_some_and(is_of_parent) && !groups.contains(group) {
                groups.insert(group.clone());
            }
        }
        drop(keys);
        for group in &groups {
            for queue in queues {
                if !matches!(
                    self.place(group, queue),
                    FullOrCompactConsumerOffsets::Idle(None)
                ) {
                    let cell = self.cell_or_insert(group, queue);
                    let mut offsets = cell.offsets.lock();
                    offsets.committed.clear();
                    offsets.pulled.clear();
                    offsets.pending_resets.clear();
                    self.mark_unlogged((group, queue), &mut offsets, 0);
                    drop(offsets);
                    self.changed_backwards();
                }
            }
        }
    }

    /// Number of consumer offsets on light queues, of all groups. It is approximate while they
    /// change.
    pub fn light_offset_count(&self) -> usize {
        let idle = count(&self.compact_light_queue_offsets.read());
        idle + self.light_cell_count()
    }

    pub(super) fn light_cell_count(&self) -> usize {
        let keys = self.light_queue_compaction_queue.lock();
        keys.new_keys.len() + keys.keys_to_retry.len()
    }

    /// Sets whether the state log has all offsets.
    pub(crate) fn set_logged(&self, is_logged: bool) {
        self.uses_state_log.store(is_logged, Ordering::Relaxed);
    }

    /// Makes the file have all offsets of light queues from now on, however many they are.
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

/// Drops the entries that stand for a removed offset.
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

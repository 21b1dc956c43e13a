//! Consumer offsets on their way into the state log, and out of it.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicI64, Ordering};

use serde::{Deserialize, Serialize};

use super::light::{LightQueueOffsetsByGroup, remove_deleted, set_idle, take_idle};
use super::{ConsumerGroupTopicOffsets, ConsumerOffsetManager};
use crate::metadata::merge::{self, NO_OFFSET};

/// Offsets of one group on some queues of one topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ConsumerOffsetStateLogRow {
    pub(crate) group: String,
    pub(crate) topic: String,
    /// Queue id and offset; `None` removes the offset.
    pub(crate) queues: Vec<(i32, Option<i64>)>,
    /// Those of the queues whose offset is the target of a reset that no consumer has taken yet.
    #[serde(rename = "resets", default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) reset_queue_ids: Vec<i32>,
}

/// What some records of the log say about one queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StateLogConsumerOffset {
    pub(crate) offset: Option<i64>,
    pub(crate) is_reset_pending: bool,
}

impl StateLogConsumerOffset {
    /// From a value of [`StateLogOffsetTable::light_queues`].
    fn of_light(offset: i64) -> Self {
        Self {
            offset: (offset >= 0).then_some(offset),
            is_reset_pending: false,
        }
    }
}

/// What some records of the log say about offsets.
#[derive(Debug, Default)]
pub(crate) struct StateLogOffsetTable {
    /// By group, topic and queue id.
    by_group_topic_queue: HashMap<String, HashMap<String, BTreeMap<i32, StateLogConsumerOffset>>>,
    /// Those of light queues that can be idle; [`NO_OFFSET`] if they are removed.
    pub(super) light_queues: LightQueueOffsetsByGroup,
}

impl StateLogOffsetTable {
    pub(crate) fn push(&mut self, row: ConsumerOffsetStateLogRow) {
        let mut others = Vec::new();
        for (queue_id, offset) in row.queues {
            let is_reset_pending = row.reset_queue_ids.contains(&queue_id);
            if queue_id == 0 && store::is_light_queue(&row.topic) {
                if !is_reset_pending {
                    self.push_light(&row.group, &row.topic, offset.unwrap_or(NO_OFFSET));
                    continue;
                }
                take_idle(&mut self.light_queues, &row.group, &row.topic);
            }
            let logged = StateLogConsumerOffset {
                offset,
                is_reset_pending,
            };
            others.push((queue_id, logged));
        }
        if !others.is_empty() {
            let topics = self.by_group_topic_queue.entry(row.group).or_default();
            topics.entry(row.topic).or_default().extend(others);
        }
    }

    /// Sets an offset on a light queue for which no reset waits.
    pub(crate) fn push_light(&mut self, group: &str, queue: &str, offset: i64) {
        if let Some(queues) = self
            .by_group_topic_queue
            .get_mut(group)
            .and_then(|of| of.get_mut(queue))
        {
            queues.remove(&0);
        }
        let queues = match self.light_queues.get_mut(group) {
            Some(queues) => queues,
            None => self.light_queues.entry(group.into()).or_default(),
        };
        *queues.get_or_default(queue) = offset;
    }

    /// Also removes the offsets on its lite topics.
    pub(crate) fn remove_topic(&mut self, topic: &str) {
        for topics in self.by_group_topic_queue.values_mut() {
            topics.retain(|name, _| name != topic && !super::is_lite_queue_of(name, topic));
        }
        for queues in self.light_queues.values_mut() {
            queues.remove_topic(topic);
        }
    }

    pub(crate) fn remove_group(&mut self, group: &str) {
        self.by_group_topic_queue.remove(group);
        self.light_queues.remove(group);
    }
}

impl ConsumerGroupTopicOffsets {
    /// Takes the master's offset, unless one that was committed to this slave is newer.
    fn apply(&mut self, queue_id: i32, logged: StateLogConsumerOffset) {
        let own = self
            .master_offsets_at_slave_commit
            .remove(&queue_id)
            .filter(|_| !logged.is_reset_pending);
        let offset = match (self.committed.remove(&queue_id), own) {
            (Some(here), Some(base)) => merge::with_logged(here, base, logged.offset),
            _ => logged.offset,
        };
        if offset != logged.offset {
            self.master_offsets_at_slave_commit
                .insert(queue_id, logged.offset.unwrap_or(NO_OFFSET));
        }
        self.pending_resets.remove(&queue_id);
        if let Some(offset) = offset {
            self.committed.insert(queue_id, offset);
            if logged.is_reset_pending {
                self.pending_resets.insert(queue_id, offset);
            }
        }
    }

    /// Rows for these queues, with at most `per_row` queues each.
    fn rows(
        &self,
        (group, topic): (&str, &str),
        queue_ids: &[i32],
        per_row: usize,
    ) -> Vec<ConsumerOffsetStateLogRow> {
        let row = |ids: &[i32]| ConsumerOffsetStateLogRow {
            group: group.to_owned(),
            topic: topic.to_owned(),
            queues: ids
                .iter()
                .map(|id| (*id, self.committed.get(id).copied()))
                .collect(),
            reset_queue_ids: ids
                .iter()
                .copied()
                .filter(|id| self.pending_resets.contains_key(id))
                .collect(),
        };
        queue_ids.chunks(per_row).map(row).collect()
    }
}

impl ConsumerOffsetManager {
    /// Takes the log's offsets of light queues although the file is newer, if it has none: it may
    /// have left them out.
    pub(crate) fn restore_omitted(&self, mut logged: StateLogOffsetTable) {
        remove_deleted(&mut logged.light_queues);
        let _groups = self.offsets_by_group.write();
        if self.light_offset_count() == 0 {
            *self.compact_light_queue_offsets.write() = logged.light_queues;
        }
    }

    /// Snapshots of the state log from this queue offset on replace this table; earlier ones are
    /// older than it. `None` if the table comes from a file that another program has written, which
    /// makes it newer than the whole log.
    pub(crate) fn state_log_offset(&self) -> Option<i64> {
        *self.state_log_resume_queue_offset.lock()
    }

    pub(crate) fn set_state_log_offset(&self, offset: i64) {
        if self.state_log_resume_queue_offset.lock().replace(offset) != Some(offset) {
            self.dirty.store(true, Ordering::Relaxed);
        }
    }

    pub(super) fn mark_unlogged(
        &self,
        (group, topic): (&str, &str),
        offsets: &mut ConsumerGroupTopicOffsets,
        queue_id: i32,
    ) {
        if self.is_replica() {
            return;
        }
        if offsets.queue_ids_pending_state_log.is_empty() {
            self.group_topics_pending_state_log
                .lock()
                .push((group.into(), topic.into()));
        }
        offsets.queue_ids_pending_state_log.insert(queue_id);
    }

    /// Whether offsets may have been committed to this slave that its master does not have.
    pub(crate) fn may_have_own_commits(&self) -> bool {
        self.may_have_slave_commits.load(Ordering::Acquire)
    }

    /// The commits to this slave have met the state records below this queue offset.
    pub(crate) fn slave_commits_checked_offset(&self) -> &AtomicI64 {
        &self.slave_commits_state_log_offset
    }

    /// Keeps those commits to this slave for which `keep` is true. It gets group, topic and queue
    /// id. Commits that equal the logged offset are dropped, because no record would confirm them.
    pub(crate) fn retain_own_commits(&self, keep: impl Fn(&str, &str, i32) -> bool) {
        if !self.may_have_slave_commits.swap(false, Ordering::AcqRel) {
            return;
        }
        for (group, topics) in self.offsets_by_group.read().iter() {
            for (topic, cell) in topics {
                let ConsumerGroupTopicOffsets {
                    master_offsets_at_slave_commit: slave_commit_bases,
                    committed,
                    ..
                } = &mut *cell.offsets.lock();
                let before = slave_commit_bases.len();
                slave_commit_bases
                    .retain(|id, base| committed.get(id) != Some(base) && keep(group, topic, *id));
                self.dirty
                    .fetch_or(slave_commit_bases.len() < before, Ordering::Relaxed);
                self.may_have_slave_commits
                    .fetch_or(!slave_commit_bases.is_empty(), Ordering::AcqRel);
            }
        }
    }

    pub(crate) fn has_unlogged(&self) -> bool {
        !self.group_topics_pending_state_log.lock().is_empty()
    }

    /// Forgets which offsets have changed, because a snapshot has or replaces all of them.
    pub(crate) fn clear_unlogged(&self) {
        let keys = std::mem::take(&mut *self.group_topics_pending_state_log.lock());
        for cell in keys
            .iter()
            .filter_map(|(group, topic)| self.cell(group, topic))
        {
            cell.offsets.lock().queue_ids_pending_state_log.clear();
        }
    }

    /// The offsets that have changed since they were last taken.
    pub(crate) fn take_unlogged(&self, queues_per_row: usize) -> Vec<ConsumerOffsetStateLogRow> {
        let keys = std::mem::take(&mut *self.group_topics_pending_state_log.lock());
        let mut rows = Vec::with_capacity(keys.len());
        for (group, topic) in &keys {
            if let Some(cell) = self.cell(group, topic) {
                let mut offsets = cell.offsets.lock();
                let queue_ids =
                    Vec::from_iter(std::mem::take(&mut offsets.queue_ids_pending_state_log));
                rows.extend(offsets.rows((group, topic), &queue_ids, queues_per_row));
            }
        }
        rows
    }

    /// Undoes [`Self::take_unlogged`], because the log has refused the rows.
    pub(crate) fn restore_unlogged(&self, rows: &[ConsumerOffsetStateLogRow]) {
        for row in rows {
            if let Some(cell) = self.cell(&row.group, &row.topic) {
                let mut offsets = cell.offsets.lock();
                for (queue_id, _) in &row.queues {
                    self.mark_unlogged((&row.group, &row.topic), &mut offsets, *queue_id);
                }
            }
        }
    }

    /// All offsets but the [idle](Self::visit_idle) ones, sorted by group and topic.
    pub(crate) fn rows(&self, queues_per_row: usize) -> Vec<ConsumerOffsetStateLogRow> {
        let mut rows = Vec::new();
        for (group, topics) in self.offsets_by_group.read().iter() {
            for (topic, cell) in topics {
                let offsets = cell.offsets.lock();
                let queue_ids = Vec::from_iter(offsets.committed.keys().copied());
                rows.extend(offsets.rows((group, topic), &queue_ids, queues_per_row));
            }
        }
        rows.sort_by(|a, b| (&a.group, &a.topic).cmp(&(&b.group, &b.topic)));
        rows
    }

    /// Replaces the table by that of the log. Offsets that were committed here and that the master
    /// does not have yet are kept.
    pub(crate) fn replace_from_log(&self, mut table: StateLogOffsetTable) {
        self.clear_unlogged();
        let mut emptied = Vec::new();
        let mut light = std::mem::take(&mut table.light_queues);
        remove_deleted(&mut light);
        let groups = self.offsets_by_group.read();
        for (group, topics) in groups.iter() {
            for (topic, cell) in topics {
                let logged = table
                    .by_group_topic_queue
                    .get(&**group)
                    .and_then(|of| of.get(&**topic));
                let mut offsets = cell.offsets.lock();
                let first = take_idle(&mut light, group, topic);
                if let Some(offset) = first {
                    offsets.apply(0, StateLogConsumerOffset::of_light(offset));
                }
                let is_missing = |id: &i32| {
                    logged.is_none_or(|queues| !queues.contains_key(id))
                        && (*id != 0 || first.is_none())
                };
                let missing = Vec::from_iter(offsets.committed.keys().copied().filter(is_missing));
                for queue_id in &missing {
                    offsets.apply(*queue_id, StateLogConsumerOffset::default());
                }
                if !missing.is_empty() {
                    emptied.push((group.clone(), topic.clone()));
                }
            }
        }
        let former = std::mem::replace(&mut *self.compact_light_queue_offsets.write(), light);
        drop((groups, former));
        self.remove_if_empty(emptied);
        self.update_from_log(&table);
        self.dirty.store(true, Ordering::Relaxed);
    }

    /// Applies changes that the master has logged.
    pub(crate) fn update_from_log(&self, changes: &StateLogOffsetTable) {
        for (group, queues) in &changes.light_queues {
            queues.visit(|queue, offset| {
                let groups = self.offsets_by_group.read();
                match groups.get(group).and_then(|topics| topics.get(queue)) {
                    Some(cell) => cell
                        .offsets
                        .lock()
                        .apply(0, StateLogConsumerOffset::of_light(*offset)),
                    None => set_idle(
                        &mut self.compact_light_queue_offsets.write(),
                        group,
                        queue,
                        *offset,
                    ),
                }
            });
            self.dirty.store(true, Ordering::Relaxed);
        }
        for (group, topics) in &changes.by_group_topic_queue {
            for (topic, queues) in topics {
                let cell = self.cell_or_insert(group, topic);
                let mut offsets = cell.offsets.lock();
                for (queue_id, logged) in queues {
                    offsets.apply(*queue_id, *logged);
                }
                self.dirty.store(true, Ordering::Relaxed);
            }
        }
    }
}

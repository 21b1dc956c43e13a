//! Writes consumer offsets to the state log, and applies the offsets that are read from it.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicI64, Ordering};

use serde::{Deserialize, Serialize};

use super::light::{LightQueueOffsetsByGroup, remove_deleted, set_idle, take_idle};
use super::{ConsumerOffsetManager, GroupTopicOffsets};
use crate::metadata::merge::{self, NO_OFFSET};

/// Offsets of one group on some queues of one topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ConsumerOffsetRow {
    pub(crate) group: String,
    pub(crate) topic: String,
    /// Pairs of a queue id and its consumer offset. An offset of `None` removes the queue's offset.
    pub(crate) queues: Vec<(i32, Option<i64>)>,
    /// The ids of the queues in `queues` that have a pending reset. A reset is pending if the
    /// queue's offset was reset, but no consumer has received the new offset yet.
    #[serde(rename = "resets", default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) reset_queue_ids: Vec<i32>,
}

/// The offset of one queue according to the state log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StateLogConsumerOffset {
    pub(crate) offset: Option<i64>,
    pub(crate) is_reset_pending: bool,
}

impl StateLogConsumerOffset {
    /// Creates the offset from its compact form in [`StateLogOffsetTable::light_queues`], where a
    /// negative value marks a removed offset.
    fn of_light(offset: i64) -> Self {
        Self {
            offset: (offset >= 0).then_some(offset),
            is_reset_pending: false,
        }
    }
}

/// The offsets that result from a sequence of state log records.
#[derive(Debug, Default)]
pub(crate) struct StateLogOffsetTable {
    /// All offsets that are not in [`Self::light_queues`], by group, topic and queue id.
    by_group_topic_queue: HashMap<String, HashMap<String, BTreeMap<i32, StateLogConsumerOffset>>>,
    /// The offsets of light queues, in compact form. An offset with a pending reset is not stored
    /// here. [`NO_OFFSET`] marks a removed offset.
    pub(super) light_queues: LightQueueOffsetsByGroup,
}

impl StateLogOffsetTable {
    /// Applies a row, replacing earlier offsets of the same queues.
    pub(crate) fn push(&mut self, row: ConsumerOffsetRow) {
        let mut regular_offsets = Vec::new();
        for (queue_id, offset) in row.queues {
            let is_reset_pending = row.reset_queue_ids.contains(&queue_id);

            // A light queue's offset is normally stored in the compact table `light_queues`. That
            // table cannot represent a pending reset, so an offset with a pending reset moves to
            // the regular table.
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
            regular_offsets.push((queue_id, logged));
        }

        if !regular_offsets.is_empty() {
            let topics = self.by_group_topic_queue.entry(row.group).or_default();
            topics.entry(row.topic).or_default().extend(regular_offsets);
        }
    }

    /// Like [`Self::push`], but never raises or removes an offset.
    pub(crate) fn push_if_lower(&mut self, mut row: ConsumerOffsetRow) {
        row.queues.retain(|(queue_id, offset)| {
            let earlier_offset = self.offset(&row.group, &row.topic, *queue_id);
            offset.is_some_and(|offset| earlier_offset.is_none_or(|earlier| offset < earlier))
        });
        self.push(row);
    }

    fn offset(&self, group: &str, topic: &str, queue_id: i32) -> Option<i64> {
        let topics = self.by_group_topic_queue.get(group);
        if let Some(logged) = topics.and_then(|topics| topics.get(topic)?.get(&queue_id)) {
            return logged.offset;
        }
        if queue_id != 0 || !store::is_light_queue(topic) {
            return None;
        }

        let light_offset = self.light_queues.get(group)?.get(topic)?;
        StateLogConsumerOffset::of_light(*light_offset).offset
    }

    /// Sets the offset of a light queue that has no pending reset.
    pub(crate) fn push_light(&mut self, group: &str, queue: &str, offset: i64) {
        if let Some(queues) = self
            .by_group_topic_queue
            .get_mut(group)
            .and_then(|topics| topics.get_mut(queue))
        {
            queues.remove(&0);
        }

        let queues = match self.light_queues.get_mut(group) {
            Some(queues) => queues,
            None => self.light_queues.entry(group.into()).or_default(),
        };
        *queues.get_or_default(queue) = offset;
    }

    /// Removes the offsets on a topic and on its lite topics.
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

impl GroupTopicOffsets {
    /// On a slave, applies an offset that the master has logged. If a consumer has committed an
    /// offset directly to this slave, the slave normally keeps that offset. The logged offset wins
    /// only if the master has since reset or deleted its offset, or has advanced past the slave's.
    fn apply(&mut self, queue_id: i32, logged: StateLogConsumerOffset) {
        let commit_base = self.master_offsets_at_slave_commit.remove(&queue_id);
        let offset = match (self.committed.remove(&queue_id), commit_base) {
            // A pending reset overrides any commit to this slave.
            (Some(slave_offset), Some(base)) if !logged.is_reset_pending => {
                merge::resolve_with_logging_master(slave_offset, base, logged.offset)
            }
            _ => logged.offset,
        };

        // If the slave has kept its own offset, that offset still has to reach the master. So keep
        // it marked as a commit to this slave. Record the logged offset as the base, against which
        // the master's later offsets are compared.
        if offset != logged.offset {
            self.master_offsets_at_slave_commit
                .insert(queue_id, logged.offset.unwrap_or(NO_OFFSET));
        }

        // Store the offset, and make the pending reset match the log.
        self.pending_resets.remove(&queue_id);
        if let Some(offset) = offset {
            self.committed.insert(queue_id, offset);
            if logged.is_reset_pending {
                self.pending_resets.insert(queue_id, offset);
            }
        }
    }

    /// On a slave, removes the offsets of the queues that a snapshot lacks. As in [`Self::apply`],
    /// an offset is kept if it was committed to this slave and the master does not have it yet.
    /// Returns whether the snapshot lacks any queue.
    fn remove_missing(&mut self, is_in_snapshot: impl Fn(&i32) -> bool) -> bool {
        let missing_queue_ids: Vec<i32> = self
            .committed
            .keys()
            .copied()
            .filter(|id| !is_in_snapshot(id))
            .collect();

        let no_offset = StateLogConsumerOffset::default();
        for queue_id in &missing_queue_ids {
            self.apply(*queue_id, no_offset);
        }
        !missing_queue_ids.is_empty()
    }

    /// Returns the state log rows for the offsets of `queue_ids`. Each row has at most `per_row`
    /// queues.
    fn rows(
        &self,
        (group, topic): (&str, &str),
        queue_ids: &[i32],
        per_row: usize,
    ) -> Vec<ConsumerOffsetRow> {
        let row = |ids: &[i32]| ConsumerOffsetRow {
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
    /// Restores the light queue offsets from the state log if the offset file contained none. This
    /// is done even if the file is newer than the log, because the file may have been written
    /// without light queue offsets.
    pub(crate) fn restore_omitted(&self, mut logged: StateLogOffsetTable) {
        remove_deleted(&mut logged.light_queues);
        let _groups = self.offsets_by_group.write();
        if self.light_offset_count() == 0 {
            *self.idle_light_queue_offsets.write() = logged.light_queues;
        }
    }

    /// Returns the first queue offset in the state log that this table does not reflect. A snapshot
    /// at or after this offset is newer than the table and replaces it. An earlier snapshot does
    /// not.
    ///
    /// Returns `None` if the table comes from a file that another program has written. The table is
    /// then newer than the whole log.
    pub(crate) fn state_log_offset(&self) -> Option<i64> {
        *self.state_log_resume_queue_offset.lock()
    }

    pub(crate) fn set_state_log_offset(&self, offset: i64) {
        if self.state_log_resume_queue_offset.lock().replace(offset) != Some(offset) {
            self.dirty.store(true, Ordering::Relaxed);
        }
    }

    /// Marks the consumer offset of a queue as changed, so that it will be written to the state
    /// log. Does nothing on a replica.
    pub(super) fn mark_unlogged(
        &self,
        (group, topic): (&str, &str),
        offsets: &mut GroupTopicOffsets,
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

    /// Whether this slave may hold committed offsets that its master does not have.
    pub(crate) fn may_have_own_commits(&self) -> bool {
        self.may_have_slave_commits.load(Ordering::Acquire)
    }

    /// Returns the queue offset up to which this slave has checked the state log. The slave checks
    /// the log for records that supersede offsets that consumers committed directly to this slave.
    pub(crate) fn slave_commits_checked_offset(&self) -> &AtomicI64 {
        &self.slave_commits_checked_until
    }

    /// Filters the pending commits: the offset commits that this slave still has to pass on to the
    /// master. A commit stays pending only if `keep` returns true for its group, topic and queue
    /// id. The committed offset itself stays in the table either way.
    ///
    /// A commit also stops being pending if its offset equals the offset that the master has
    /// logged. The master would see no change, so it would never write a record that confirms the
    /// commit.
    pub(crate) fn retain_slave_commits(&self, keep: impl Fn(&str, &str, i32) -> bool) {
        if !self.may_have_slave_commits.swap(false, Ordering::AcqRel) {
            return;
        }

        for (group, topics) in self.offsets_by_group.read().iter() {
            for (topic, cell) in topics {
                let GroupTopicOffsets {
                    master_offsets_at_slave_commit: slave_commit_bases,
                    committed,
                    ..
                } = &mut *cell.offsets.lock();
                let count_before = slave_commit_bases.len();
                slave_commit_bases
                    .retain(|id, base| committed.get(id) != Some(base) && keep(group, topic, *id));

                self.dirty
                    .fetch_or(slave_commit_bases.len() < count_before, Ordering::Relaxed);
                self.may_have_slave_commits
                    .fetch_or(!slave_commit_bases.is_empty(), Ordering::AcqRel);
            }
        }
    }

    pub(crate) fn has_unlogged(&self) -> bool {
        !self.group_topics_pending_state_log.lock().is_empty()
    }

    /// Forgets which offsets still have to be logged. Call this when writing or loading a state log
    /// snapshot, because a snapshot covers all offsets.
    pub(crate) fn clear_unlogged(&self) {
        let keys = std::mem::take(&mut *self.group_topics_pending_state_log.lock());
        for cell in keys
            .iter()
            .filter_map(|(group, topic)| self.cell(group, topic))
        {
            cell.offsets.lock().queue_ids_pending_state_log.clear();
        }
    }

    /// Takes the rows for the offsets that have changed since the last call.
    pub(crate) fn take_unlogged(&self, queues_per_row: usize) -> Vec<ConsumerOffsetRow> {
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

    /// Undoes [`Self::take_unlogged`] after the state log has rejected the rows.
    pub(crate) fn restore_unlogged(&self, rows: &[ConsumerOffsetRow]) {
        for row in rows {
            if let Some(cell) = self.cell(&row.group, &row.topic) {
                let mut offsets = cell.offsets.lock();
                for (queue_id, _) in &row.queues {
                    self.mark_unlogged((&row.group, &row.topic), &mut offsets, *queue_id);
                }
            }
        }
    }

    /// Returns the state log rows for all offsets, sorted by group and topic. The
    /// [idle](Self::visit_idle) offsets of light queues are left out.
    pub(crate) fn rows(&self, queues_per_row: usize) -> Vec<ConsumerOffsetRow> {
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

    /// On a slave, replaces all consumer offsets with those of a state log snapshot. But an offset
    /// is kept if a client has committed it directly to this slave and the master does not have it
    /// yet.
    ///
    /// Offsets are stored in two places. A *cell* is a locked entry of `offsets_by_group` for one
    /// group and topic. If a light queue (an LMQ) has no cell, its offset is an *idle offset*: a
    /// plain number in a separate, compact map.
    pub(crate) fn replace_from_log(&self, mut snapshot: StateLogOffsetTable) {
        self.clear_unlogged();
        let mut idle_offsets = std::mem::take(&mut snapshot.light_queues);
        remove_deleted(&mut idle_offsets);

        // First go through the existing cells, and remove each offset that the snapshot lacks.
        // `offsets_by_group` stays locked until the idle offsets are replaced, so that no offset
        // moves between a cell and the idle map.
        let mut shrunk_cells = Vec::new();
        let groups = self.offsets_by_group.read();
        for (group, topics) in groups.iter() {
            for (topic, cell) in topics {
                let snapshot_queues = snapshot
                    .by_group_topic_queue
                    .get(&**group)
                    .and_then(|snapshot_topics| snapshot_topics.get(&**topic));
                let mut offsets = cell.offsets.lock();

                // The cell may belong to a light queue, which must not have both a cell and an idle
                // offset. So move the snapshot's offset for that queue out of `idle_offsets` and
                // into the cell.
                const LIGHT_QUEUE_ID: i32 = 0;
                let light_offset = take_idle(&mut idle_offsets, group, topic);
                if let Some(offset) = light_offset {
                    offsets.apply(LIGHT_QUEUE_ID, StateLogConsumerOffset::of_light(offset));
                }

                let is_in_snapshot = |id: &i32| {
                    snapshot_queues.is_some_and(|queues| queues.contains_key(id))
                        || (*id == LIGHT_QUEUE_ID && light_offset.is_some())
                };
                let may_have_shrunk = offsets.remove_missing(is_in_snapshot);
                if may_have_shrunk {
                    shrunk_cells.push((group.clone(), topic.clone()));
                }
            }
        }

        // Then replace the idle offsets. The old map may be large, so it is freed after the lock is
        // released.
        let old_idle_offsets =
            std::mem::replace(&mut *self.idle_light_queue_offsets.write(), idle_offsets);
        drop(groups);
        drop(old_idle_offsets);

        // Finally remove the emptied cells, and apply the snapshot's other offsets.
        self.remove_if_empty(shrunk_cells);
        self.update_from_log(&snapshot);
        self.dirty.store(true, Ordering::Relaxed);
    }

    /// Applies the changes of consumer offsets that the master has written to the state log.
    pub(crate) fn update_from_log(&self, changes: &StateLogOffsetTable) {
        // A light queue is a topic with a single queue. A group's offset in it is stored in one of
        // two places. If `offsets_by_group` has an entry (a *cell*) for the group and the light
        // queue, the offset is there. Otherwise the offset is in the compact map
        // `idle_light_queue_offsets`. `offsets_by_group` stays locked while an offset is updated,
        // so that no cell can be created meanwhile.
        for (group, queues) in &changes.light_queues {
            queues.visit(|queue, offset| {
                let groups = self.offsets_by_group.read();
                match groups.get(group).and_then(|topics| topics.get(queue)) {
                    // A light queue has only the queue id 0.
                    Some(cell) => cell
                        .offsets
                        .lock()
                        .apply(0, StateLogConsumerOffset::of_light(*offset)),
                    None => set_idle(
                        &mut self.idle_light_queue_offsets.write(),
                        group,
                        queue,
                        *offset,
                    ),
                }
            });
            self.dirty.store(true, Ordering::Relaxed);
        }

        // The offsets of ordinary topics are always stored in cells.
        for (group, topics) in &changes.by_group_topic_queue {
            for (topic, queues) in topics {
                let cell = self.cell_or_insert(group, topic);
                let mut offsets = cell.offsets.lock();
                for (queue_id, logged_offset) in queues {
                    offsets.apply(*queue_id, *logged_offset);
                }
                self.dirty.store(true, Ordering::Relaxed);
            }
        }
    }
}

//! Consumer offsets on their way into the state log, and out of it.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicI64, Ordering};

use serde::{Deserialize, Serialize};

use super::{ConsumerOffsetManager, GroupTopicOffsets};
use crate::metadata::merge::{self, NO_OFFSET};

/// Offsets of one group on some queues of one topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ConsumerOffsetRow {
    pub(crate) group: String,
    pub(crate) topic: String,
    /// Queue id and offset; `None` removes the offset.
    pub(crate) queues: Vec<(i32, Option<i64>)>,
    /// Those of the queues whose offset is the target of a reset that no consumer has taken yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) resets: Vec<i32>,
}

/// What some records of the log say about one queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LoggedOffset {
    pub(crate) offset: Option<i64>,
    pub(crate) is_reset_pending: bool,
}

/// By group, topic and queue id.
pub(crate) type LoggedOffsetTable = HashMap<String, HashMap<String, BTreeMap<i32, LoggedOffset>>>;

impl GroupTopicOffsets {
    /// Takes the master's offset, unless one that was committed to this slave is newer.
    fn apply(&mut self, queue_id: i32, logged: LoggedOffset) {
        let own = self
            .own
            .remove(&queue_id)
            .filter(|_| !logged.is_reset_pending);
        let offset = match (self.committed.remove(&queue_id), own) {
            (Some(here), Some(base)) => merge::with_logged(here, base, logged.offset),
            _ => logged.offset,
        };
        if offset != logged.offset {
            self.own
                .insert(queue_id, logged.offset.unwrap_or(NO_OFFSET));
        }
        self.reset.remove(&queue_id);
        if let Some(offset) = offset {
            self.committed.insert(queue_id, offset);
            if logged.is_reset_pending {
                self.reset.insert(queue_id, offset);
            }
        }
    }

    /// Rows for these queues, with at most `per_row` queues each.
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
            resets: ids
                .iter()
                .copied()
                .filter(|id| self.reset.contains_key(id))
                .collect(),
        };
        queue_ids.chunks(per_row).map(row).collect()
    }
}

impl ConsumerOffsetManager {
    /// Snapshots of the state log from this queue offset on replace this table; earlier ones are
    /// older than it. `None` if the table comes from a file that another program has written, which
    /// makes it newer than the whole log.
    pub(crate) fn state_log_offset(&self) -> Option<i64> {
        *self.state_log_offset.lock()
    }

    pub(crate) fn set_state_log_offset(&self, offset: i64) {
        if self.state_log_offset.lock().replace(offset) != Some(offset) {
            self.dirty.store(true, Ordering::Relaxed);
        }
    }

    pub(super) fn mark_unlogged(
        &self,
        (group, topic): (&str, &str),
        offsets: &mut GroupTopicOffsets,
        queue_id: i32,
    ) {
        if self.is_copy() {
            return;
        }
        if offsets.unlogged.is_empty() {
            self.unlogged.lock().push((group.into(), topic.into()));
        }
        offsets.unlogged.insert(queue_id);
    }

    /// Whether offsets may have been committed to this slave that its master does not have.
    pub(crate) fn may_have_own_commits(&self) -> bool {
        self.may_have_own.load(Ordering::Acquire)
    }

    /// The commits to this slave have met the state records below this queue offset.
    pub(crate) fn own_commits_checked(&self) -> &AtomicI64 {
        &self.own_commits_checked
    }

    /// Keeps those commits to this slave for which `keep` is true. It gets group, topic and queue
    /// id. Commits that equal the logged offset are dropped, because no record would confirm them.
    pub(crate) fn retain_own_commits(&self, keep: impl Fn(&str, &str, i32) -> bool) {
        if !self.may_have_own.swap(false, Ordering::AcqRel) {
            return;
        }
        for (group, topics) in self.groups.read().iter() {
            for (topic, cell) in topics {
                let GroupTopicOffsets { own, committed, .. } = &mut *cell.offsets.lock();
                let before = own.len();
                own.retain(|id, base| committed.get(id) != Some(base) && keep(group, topic, *id));
                self.dirty.fetch_or(own.len() < before, Ordering::Relaxed);
                self.may_have_own
                    .fetch_or(!own.is_empty(), Ordering::AcqRel);
            }
        }
    }

    pub(crate) fn has_unlogged(&self) -> bool {
        !self.unlogged.lock().is_empty()
    }

    /// Forgets which offsets have changed, because a snapshot has or replaces all of them.
    pub(crate) fn clear_unlogged(&self) {
        let keys = std::mem::take(&mut *self.unlogged.lock());
        for cell in keys
            .iter()
            .filter_map(|(group, topic)| self.cell(group, topic))
        {
            cell.offsets.lock().unlogged.clear();
        }
    }

    /// The offsets that have changed since they were last taken.
    pub(crate) fn take_unlogged(&self, queues_per_row: usize) -> Vec<ConsumerOffsetRow> {
        let keys = std::mem::take(&mut *self.unlogged.lock());
        let mut rows = Vec::with_capacity(keys.len());
        for (group, topic) in &keys {
            if let Some(cell) = self.cell(group, topic) {
                let mut offsets = cell.offsets.lock();
                let queue_ids = Vec::from_iter(std::mem::take(&mut offsets.unlogged));
                rows.extend(offsets.rows((group, topic), &queue_ids, queues_per_row));
            }
        }
        rows
    }

    /// Undoes [`Self::take_unlogged`], because the log has refused the rows.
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

    /// All offsets, sorted by group and topic.
    pub(crate) fn rows(&self, queues_per_row: usize) -> Vec<ConsumerOffsetRow> {
        let mut rows = Vec::new();
        for (group, topics) in self.groups.read().iter() {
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
    pub(crate) fn replace_from_log(&self, table: &LoggedOffsetTable) {
        self.clear_unlogged();
        let mut emptied = Vec::new();
        for (group, topics) in self.groups.read().iter() {
            for (topic, cell) in topics {
                let logged = table.get(&**group).and_then(|topics| topics.get(&**topic));
                let mut offsets = cell.offsets.lock();
                let is_missing = |id: &i32| logged.is_none_or(|queues| !queues.contains_key(id));
                let missing = Vec::from_iter(offsets.committed.keys().copied().filter(is_missing));
                for queue_id in &missing {
                    offsets.apply(*queue_id, LoggedOffset::default());
                }
                if !missing.is_empty() {
                    emptied.push((group.clone(), topic.clone()));
                }
            }
        }
        self.remove_if_empty(emptied);
        self.update_from_log(table);
        self.dirty.store(true, Ordering::Relaxed);
    }

    /// Applies changes that the master has logged.
    pub(crate) fn update_from_log(&self, changes: &LoggedOffsetTable) {
        for (group, topics) in changes {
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

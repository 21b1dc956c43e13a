//! Replaces the damaged index of a running store by one that was built from the log.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::entry::{CommitLogPoint, LightQueueState};
use super::table::SnapshotProgress;
use super::{DIRECTORY, LightQueueIndex, PAGE_QUEUES};
use crate::commit_log::lmq;
use crate::commit_log::record::{self, StoredRecord};
use crate::consume_queue::CqUnit;
use crate::error::{StoreError, is_device_error};

/// The result of [`LightQueueIndex::compare_heads`].
pub(crate) struct HeadDifferences {
    queues: BTreeSet<String>,
    restart_count: u64,
}

impl LightQueueIndex {
    /// Adds a record to its light queues. A *removal* record removes the queues that it names.
    pub(crate) fn push_record(&self, record: &StoredRecord<'_>, delay_levels_ms: &[i64]) {
        let queue_names_and_offsets = self.offsets_of(record);
        if queue_names_and_offsets.is_empty() {
            return;
        }

        let unit = CqUnit::of(record, delay_levels_ms);
        for (queue_name, offset) in queue_names_and_offsets {
            self.push(&queue_name, offset, unit, record.store_timestamp);
        }
    }

    /// Returns the queues of this index that a record belongs to, each with the record's offset.
    pub(crate) fn offsets_of(&self, record: &StoredRecord<'_>) -> Vec<(String, i64)> {
        // The record's properties name its light queues, each with the record's offset in that
        // queue. In a removal record, each offset is the marker `REMOVED`.
        let mut queue_names_and_offsets = lmq::lmq_offsets(record);

        // A record can also be sent directly to a light queue. The record's topic is then the name
        // of that queue.
        let is_sent_to_light_queue = self.owns(record.topic)
            && record.queue_id == 0
            && record::enters_queue(record.sys_flag);
        if is_sent_to_light_queue {
            queue_names_and_offsets.insert(0, (record.topic.to_owned(), record.queue_offset));
        }
        queue_names_and_offsets.retain(|(queue_name, _)| self.owns(queue_name));
        queue_names_and_offsets
    }

    /// Whether damage prevents reading these units. A read can also fail because the journal was
    /// shortened meanwhile, which this check rules out.
    pub(crate) fn is_damaged_at(&self, queue: &str, offset: i64, count: usize) -> bool {
        let _progress = self.snapshot_progress.lock();
        let result = self.units(queue, offset, count, &mut Vec::new());
        result.is_err_and(|error| Self::may_be_damage(&error))
    }

    /// Whether an error of [`Self::units`] may mean that the journal is damaged or unreadable.
    pub(crate) fn may_be_damage(error: &io::Error) -> bool {
        error.kind() == io::ErrorKind::InvalidData || is_device_error(error)
    }

    /// Creates an empty index with the same settings, within the empty directory `parent`.
    pub(crate) fn create_replacement(&self, parent: &Path) -> Result<Self, StoreError> {
        let disk = Arc::clone(&self.journal.disk);
        let file_size = self.journal.file_size;
        let dir = parent.join(DIRECTORY);
        let replacement = Self::open(dir, file_size, disk, self.indexes_non_lite_lmq)?;
        replacement.create_first_file()?;
        Ok(replacement)
    }

    /// Finds the queues that have other offsets in `rebuilt`. Records may be pushed meanwhile, so
    /// this work, which grows with the number of queues, delays no message.
    pub(crate) fn compare_heads(&self, rebuilt: &Self) -> HeadDifferences {
        let restart_count = self.restart_count.load(Ordering::Acquire);
        let mut queues = BTreeSet::new();
        for (index, other) in [(self, rebuilt), (rebuilt, self)] {
            index.for_each_head(|queue, head| {
                let other_head = other.head(queue);
                if head.min_offset != other_head.min_offset
                    || head.max_offset != other_head.max_offset
                {
                    queues.insert(queue.to_owned());
                }
            });
        }
        HeadDifferences {
            queues,
            restart_count,
        }
    }

    fn head(&self, queue: &str) -> LightQueueState {
        let heads = self.queue_states.lock();
        let row = heads.queues_by_name.get(queue);
        row.map(|row| row.state.clone()).unwrap_or_default()
    }

    /// Takes over the files and the heads of `rebuilt`, which has all records of the log before
    /// `log_end`. Nothing may be pushed or restarted during this call.
    ///
    /// `differences` may be from an earlier moment, because the same records keep equal heads equal.
    /// `is_incomplete` says whether a queue of this index is known to lack a record.
    pub(crate) fn replace_with(
        &self,
        rebuilt: &Self,
        log_end: u64,
        mut differences: HeadDifferences,
        is_incomplete: &dyn Fn(&str) -> bool,
    ) -> Result<(), StoreError> {
        let mut progress = self.snapshot_progress.lock();
        rebuilt.mark_indexed_until(log_end);
        if differences.restart_count != self.restart_count.load(Ordering::Acquire) {
            differences = self.compare_heads(rebuilt);
        }

        // The heads in memory are intact. They also reflect what the log does not show, such as
        // deleted topics and queues whose messages have all expired.
        for queue in &differences.queues {
            let head = self.head(queue);
            if is_incomplete(queue) {
                rebuilt.extend_to_end_of(queue, &head, log_end);
            } else {
                rebuilt.adopt_offsets(queue, &head, log_end);
            }
        }

        self.journal.replace_with(&rebuilt.journal)?;
        *progress = SnapshotProgress::default();

        // Appends and waiting pull requests hold handles, so move the handles to the new heads.
        let mut heads = self.queue_states.lock();
        let mut former_heads = rebuilt.queue_states.lock();
        std::mem::swap(&mut *heads, &mut *former_heads);
        heads.adopt_handles(&mut former_heads);
        Ok(())
    }

    /// Gives a queue the offsets of `head`.
    fn adopt_offsets(&self, queue: &str, head: &LightQueueState, log_end: u64) {
        if head.is_empty() {
            return self.restart(queue, head.max_offset, head.last_store_timestamp);
        }

        self.extend_to_end_of(queue, head, log_end);
        self.queue_states.lock().update(queue, |state| {
            state.min_offset = state.min_offset.max(head.min_offset).min(state.max_offset);
            state.min_phy_offset = state.min_phy_offset.max(head.min_phy_offset);
        });
    }

    /// Adds fillers to a queue that ends before `head`, because its last records are lost.
    fn extend_to_end_of(&self, queue: &str, head: &LightQueueState, log_end: u64) {
        if self.head(queue).max_offset < head.max_offset {
            let log_point = CommitLogPoint::before(log_end);
            let last_offset = head.max_offset - 1;
            let timestamp = head.last_store_timestamp;
            self.push_at(log_point, queue, last_offset, CqUnit::FILLER, timestamp);
        }
    }

    fn for_each_head(&self, mut visit: impl FnMut(&str, &LightQueueState)) {
        for parent in self.parents() {
            let mut next_cursor = Some(0);
            while let Some(cursor) = next_cursor {
                let heads = self.queue_states.lock();
                next_cursor =
                    heads
                        .queues_by_name
                        .visit_page(&parent, cursor, PAGE_QUEUES, |queue, row| {
                            visit(queue, &row.state)
                        });
            }
        }
    }
}

//! Replaces the damaged index of a running store by one that was built from the log.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::entry::{CommitLogPoint, LightQueueState};
use super::table::SnapshotProgress;
use super::{DIRECTORY, LightQueueIndex, PAGE_QUEUES};
use crate::commit_log::lmq;
use crate::commit_log::record::{self, StoredRecord};
use crate::consume_queue::CqUnit;
use crate::error::{StoreError, is_device_error};

impl LightQueueIndex {
    /// Adds a record to its light queues. A *removal* record removes the queues that it names.
    pub(crate) fn push_record(&self, record: &StoredRecord<'_>, delay_levels_ms: &[i64]) {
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
        if queue_names_and_offsets.is_empty() {
            return;
        }

        let unit = CqUnit::of(record, delay_levels_ms);
        for (queue_name, offset) in queue_names_and_offsets {
            if self.owns(&queue_name) {
                self.push(&queue_name, offset, unit, record.store_timestamp);
            }
        }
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

    /// Takes over the files and the heads of `rebuilt`, which has all records of the log before
    /// `log_end`. Nothing may be appended or pushed during this call.
    pub(crate) fn replace_with(&self, rebuilt: &Self, log_end: u64) -> Result<(), StoreError> {
        let mut progress = self.snapshot_progress.lock();
        rebuilt.mark_indexed_until(log_end);

        // The heads in memory are intact. They also reflect what the log does not show, such as
        // deleted topics and queues whose messages have all expired.
        let mut deleted_queues = Vec::new();
        rebuilt.for_each_head(|queue, _| {
            if self.info(queue).is_none() {
                deleted_queues.push(queue.to_owned());
            }
        });
        for queue in deleted_queues {
            rebuilt.restart(&queue, 0, 0);
        }
        self.for_each_head(|queue, head| rebuilt.adopt_offsets(queue, head, log_end));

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
        let timestamp = head.last_store_timestamp;
        if head.is_empty() {
            return self.restart(queue, head.max_offset, timestamp);
        }

        // The queue is too short if its last records are lost.
        if self.info(queue).map_or(0, |info| info.max_offset) < head.max_offset {
            let log_point = CommitLogPoint::before(log_end);
            self.push_at(
                log_point,
                queue,
                head.max_offset - 1,
                CqUnit::FILLER,
                timestamp,
            );
        }
        self.queue_states.lock().update(queue, |state| {
            state.min_offset = state.min_offset.max(head.min_offset).min(state.max_offset);
            state.min_phy_offset = state.min_phy_offset.max(head.min_phy_offset);
        });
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

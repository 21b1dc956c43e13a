//! Imports and exports light queues in Apache's format, in which each light queue has files of its
//! own.

use super::light::PAGE_QUEUES;
use super::*;

impl ConsumeQueueStore {
    /// The light queues that had files of their own when the store was opened.
    pub(crate) fn light_queues_with_files(&self) -> Vec<String> {
        self.topics_except(|topic| !self.light_queue_index.owns(topic))
    }

    /// Moves light queues that have files of their own into the shared index, and deletes those
    /// files.
    ///
    /// The index must already contain all records of the log. The files supply only what is not in
    /// the log: the end offsets of queues whose messages have all expired.
    pub(crate) fn import_light_queues(&self, now: i64) -> Result<(), StoreError> {
        let names = self.light_queues_with_files();
        if names.is_empty() {
            return Ok(());
        }

        for name in &names {
            let end = self.find_in_files(name, 0)?.map_or(0, |q| q.max_offset());
            if self.light_queue_index.info(name).is_none() {
                self.light_queue_index.restart(name, end, now);
            }
        }
        self.light_queue_index.write()?;
        self.light_queue_index.sync()?;

        // Close the cached open files first. Otherwise the deletion of each queue would scan the
        // whole cache.
        self.open_files.lock().files_by_queue_and_position.clear();
        tracing::info!(
            queues = names.len(),
            "light queues are in the shared index now, deleting their own files"
        );
        names.iter().try_for_each(|name| self.delete_topic(name))
    }

    /// Writes and syncs files in Apache's format for all light queues of the index.
    pub(crate) fn export_light_queues(&self) -> Result<(), StoreError> {
        for parent in self.light_queue_index.parents() {
            let mut next_cursor = Some(0);
            while let Some(cursor) = next_cursor {
                let (page, next) = self.light_queue_index.page(&parent, cursor, PAGE_QUEUES);
                for (name, info) in page {
                    self.export(&name, info.min_offset, info.max_offset)?;
                }
                self.write_dirty(u64::MAX)?;
                self.sync()?;
                next_cursor = next;
            }
        }
        Ok(())
    }

    /// Exports the light queue `name` to a new queue with consume queue files of its own. Normally,
    /// light queues share one index instead of having such files.
    ///
    /// A *unit* is an entry of a consume queue. `min..max` are the queue offsets of the light
    /// queue's units.
    ///
    /// The last units may still be in memory afterwards, so the caller must write them and sync the
    /// files.
    fn export(&self, name: &str, min: i64, max: i64) -> Result<(), StoreError> {
        let queue = Arc::new(self.new_queue(name, 0));
        if min == max && max > 0 {
            // The queue is empty, but its end offset must survive. Queue files record the end
            // offset only through their last unit. So write a last unit that points to an expired
            // record.
            let expired = CqUnit {
                phy_offset: 0,
                size: 1,
                tags_code: 0,
            };
            return self.push(&queue, max - 1, expired);
        }

        let mut offset = min;
        let mut units = Vec::new();
        loop {
            self.light_queue_index
                .units(name, offset, usize::MAX, &mut units)
                .map_err(|e| StoreError::io("read", name, e))?;
            if units.is_empty() {
                return Ok(());
            }

            for unit in units.drain(..) {
                self.push(&queue, offset, unit)?;
                offset += 1;
            }
            if self.unwritten_units() >= EXPORT_BATCH {
                // `write_dirty` evicts the written units that point to records before the given log
                // position. Evict all of them, to bound the memory of the export.
                let evict_before = u64::MAX;
                self.write_dirty(evict_before)?;
            }
        }
    }
}

/// Maximum number of units that an export keeps in memory.
const EXPORT_BATCH: usize = 64 << 10;

//! Light queues as files of their own, which Apache's broker has.

use super::light::PAGE_QUEUES;
use super::*;

impl ConsumeQueueStore {
    /// The light queues that had files of their own when the store was opened.
    pub(crate) fn light_queues_with_files(&self) -> Vec<String> {
        self.topics_except(|topic| !self.light_queue_index.owns(topic))
    }

    /// Deletes those files. The index must have all records of the log. It takes from the files
    /// what the log does not say: where queues end whose messages have all expired.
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
        // Each deletion looks at all open files.
        self.open_files.lock().files_by_queue_and_position.clear();
        tracing::info!(
            queues = names.len(),
            "light queues are in the shared index now, deleting their own files"
        );
        names.iter().try_for_each(|name| self.delete_topic(name))
    }

    pub(crate) fn export_light_queues(&self) -> Result<(), StoreError> {
        for parent in self.light_queue_index.parents() {
            let mut cursor = Some(0);
            while let Some(at) = cursor {
                let (page, next) = self.light_queue_index.page(&parent, at, PAGE_QUEUES);
                for (name, info) in page {
                    self.export(&name, info.min_offset, info.max_offset)?;
                }
                self.write_dirty(u64::MAX)?;
                self.sync()?;
                cursor = next;
            }
        }
        Ok(())
    }

    fn export(&self, name: &str, min: i64, max: i64) -> Result<(), StoreError> {
        let queue = Arc::new(self.new_queue(name, 0));
        if min == max && max > 0 {
            // Only a unit says where a queue ends. This one names a record that has expired.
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
            let read = self
                .light_queue_index
                .units(name, offset, usize::MAX, &mut units);
            read.map_err(|e| StoreError::io("read", name, e))?;
            if units.is_empty() {
                return Ok(());
            }
            for unit in units.drain(..) {
                self.push(&queue, offset, unit)?;
                offset += 1;
            }
            if self.unwritten_units() >= EXPORT_BATCH {
                self.write_dirty(u64::MAX)?;
            }
        }
    }
}

/// Most units that an export keeps in memory.
const EXPORT_BATCH: usize = 64 << 10;

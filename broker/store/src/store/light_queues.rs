//! Store operations that exist only for light queues: counting them, listing them, and removing
//! them by appending a record to the log.

use super::*;
use crate::commit_log::lmq::{REMOVED_NAMES, STATE_TOPIC};
use crate::consume_queue::light::{LightQueueOffsetSummary, PAGE_QUEUES};

/// Light queues whose removal has been appended to the log. Until [`MessageStore::finish_removal`]
/// is called, a new message for such a queue gets the offset at which the removed queue ended.
pub struct PendingLightQueueRemoval {
    /// Each removed queue, with the offset at which it ended.
    queues_with_end_offset: Vec<(Arc<ConsumeQueue>, i64)>,
    /// The end of the removal record in the log. The queues are gone once the confirm offset has
    /// reached this position.
    pub removal_end_phy_offset: u64,
}

impl PendingLightQueueRemoval {
    /// The full names of the queues.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.queues_with_end_offset
            .iter()
            .map(|(queue, _)| queue.topic())
    }
}

impl MessageStore {
    /// Whether this store treats `topic` as the name of a light queue.
    ///
    /// If [`StoreConfig::enable_lmq`] is off, only the queues of lite topics count as light queues.
    /// However, the setting is treated as on if the store already had other light queues when it
    /// was opened.
    pub fn is_light_queue(&self, topic: &str) -> bool {
        self.queues.light_queue_index.owns(topic)
    }

    /// A light queue by its full name; `None` if it has no message yet, or was removed. Does not
    /// block.
    pub fn light_queue(&self, queue: &str) -> Option<LightQueueOffsetSummary> {
        self.queues
            .light_queue_index
            .info(queue)
            .filter(|info| info.max_offset > 0)
    }

    /// Number of light queues, including those of lite topics.
    pub fn light_queue_count(&self) -> usize {
        self.queues.light_queue_index.count()
    }

    /// Number of lite topics of a parent topic.
    pub fn lite_queue_count(&self, parent: &str) -> usize {
        self.queues.light_queue_index.count_of(parent)
    }

    /// Returns the parent topics that have lite queues. The result also contains `""` if there are
    /// light queues that belong to no parent topic.
    pub fn light_queue_parents(&self) -> Vec<String> {
        self.queues.light_queue_index.parents()
    }

    /// One page of the light queues of a [parent](Self::light_queue_parents), with their full names
    /// and in no particular order.
    ///
    /// Begin with the cursor 0. The second return value is the next cursor, or `None` after the
    /// last page. A page can be empty even though more pages follow. While a page is being copied,
    /// new messages for light queues have to wait.
    pub fn light_queue_page(
        &self,
        parent: &str,
        cursor: usize,
    ) -> (Vec<(String, LightQueueOffsetSummary)>, Option<usize>) {
        self.light_queue_page_with_limit(parent, cursor, PAGE_QUEUES)
    }

    /// Like [`Self::light_queue_page`], for a page of at most `limit` queues.
    pub fn light_queue_page_with_limit(
        &self,
        parent: &str,
        cursor: usize,
        limit: usize,
    ) -> (Vec<(String, LightQueueOffsetSummary)>, Option<usize>) {
        self.queues.light_queue_index.page(parent, cursor, limit)
    }

    /// Iterates over all [pages](Self::light_queue_page) of a parent's light queues. Each page is
    /// copied only when the iterator reaches it.
    pub fn light_queue_pages<'a>(
        &'a self,
        parent: &'a str,
    ) -> impl Iterator<Item = Vec<(String, LightQueueOffsetSummary)>> + 'a {
        let mut cursor = Some(0);
        std::iter::from_fn(move || {
            let (page, next) = self.light_queue_page(parent, cursor?);
            cursor = next;
            Some(page)
        })
    }

    /// Appends a record that removes light queues. The removal takes effect wherever the record is
    /// dispatched: in this store, on a replica, or during recovery.
    ///
    /// `queues` has the name and the expected end offset of each queue to remove. The names are
    /// added to the properties of `record`, which must belong to [`STATE_TOPIC`].
    ///
    /// # Errors
    ///
    /// Fails like [`MessageStore::append_with`]. Also fails with `Busy` if a queue has received a
    /// message beyond its expected end offset.
    pub fn append_removal(
        &self,
        record: PutMessage<'_>,
        queues: &[(String, i64)],
    ) -> Result<PendingLightQueueRemoval, PutError> {
        debug_assert_eq!(record.queue.topic(), STATE_TOPIC);

        // Prepend a property with the queue names to the record's properties. A property is stored
        // as `key 0x01 value 0x02`.
        let names: Vec<&str> = queues.iter().map(|(name, _)| &**name).collect();
        let property = format!("{REMOVED_NAMES}\u{1}{}\u{2}", names.join(","));
        let properties = [property.as_bytes(), record.properties].concat();
        let messages = [PutMessage {
            properties: &properties,
            ..record
        }];

        let queues_with_end_offset: Vec<(Arc<ConsumeQueue>, i64)> = queues
            .iter()
            .map(|(name, end)| (self.queues.light_queue_index.get(name), *end))
            .collect();

        // Encode the record, and have it dispatched to each of the queues as a removal.
        self.check_writable(AppendPriority::FollowUp, || properties.len())?;
        let mut encoded = SmallVec::new();
        let no_body_limit = usize::MAX;
        self.encode(&messages, no_body_limit, &mut encoded)?;
        let removed_queues = queues_with_end_offset
            .iter()
            .map(|(queue, _)| Arc::clone(queue));
        encoded[0].lmq_dispatch = Some(RecordLmqDispatchPlan::removal(&properties, removed_queues));

        // Check under the append lock that each queue still has its expected end offset. Otherwise
        // the removal would also delete a message that the caller has not seen.
        let appended = self.append_encoded(&messages, &mut encoded, || {
            if queues_with_end_offset
                .iter()
                .all(|(queue, end)| queue.end_offset() == *end)
            {
                Ok(())
            } else {
                Err(PutError::Busy("a light queue has got another message"))
            }
        })?;
        Ok(PendingLightQueueRemoval {
            queues_with_end_offset,
            removal_end_phy_offset: appended.end_phy_offset,
        })
    }

    /// Resets the next offset of each removed queue to 0, unless the queue has received a message
    /// since its removal. Call this when nothing refers to the old offsets any more.
    pub fn finish_removal(&self, removal: &PendingLightQueueRemoval) {
        let _append = self.append_state.lock();
        for (queue, end) in &removal.queues_with_end_offset {
            if queue.max_offset() == 0 && queue.end_offset() == *end {
                self.queues.reset_next_append_offset(queue);
            }
        }
    }

    /// Removes the light queue named `topic`, and the lite queues whose parent is `topic`.
    /// `position` is where the log ended when the topic was deleted; queues that began after that
    /// position stay.
    ///
    /// # Errors
    ///
    /// If the index cannot be written.
    pub fn delete_light_queues(&self, topic: &str, position: u64) -> Result<(), StoreError> {
        self.exclude_skipped_records(topic, position);

        let light_index = &self.queues.light_queue_index;
        let remove = |page: Vec<(String, LightQueueOffsetSummary)>| {
            if page.is_empty() {
                return Ok(());
            }
            self.change_light_queues(|| {
                for (queue, _) in page
                    .iter()
                    .filter(|(q, _)| !light_index.starts_at_or_after(q, position))
                {
                    light_index.restart(queue, 0, 0);
                }
            })
        };

        let queue_of_that_name = light_index.info(topic).map(|info| (topic.to_owned(), info));
        remove(Vec::from_iter(queue_of_that_name))?;

        // Never remove the queues of the parent `""`. That parent stands for all light queues that
        // belong to no lite topic.
        if !topic.is_empty() {
            self.light_queue_pages(topic).try_for_each(remove)?;
        }
        Ok(())
    }

    /// Sets the next offset of an empty light queue to `end`, the offset at which the queue ended
    /// in another store. If `end` is 0, removes the queue instead.
    ///
    /// A store needs this if its copy of the other store's log does not start at the beginning.
    /// Such a store cannot learn from the log about queues whose messages have all expired.
    ///
    /// # Errors
    ///
    /// If the index cannot be written.
    pub fn set_light_queue_end(&self, queue: &str, end: i64) -> Result<(), StoreError> {
        let light_index = &self.queues.light_queue_index;
        let is_outdated = || {
            light_index.info(queue).map_or(end > 0, |info| {
                let is_empty = info.min_offset == info.next_append_offset;
                let is_too_short = info.max_offset < end;
                let was_removed = end == 0 && info.max_offset > 0;
                is_empty && (is_too_short || was_removed)
            })
        };

        if !is_outdated() {
            return Ok(());
        }

        // Check again under the locks, because a message may have been appended meanwhile.
        self.change_light_queues(|| {
            if is_outdated() {
                light_index.restart(queue, end, self.clock.now_ms());
            }
        })
    }

    /// Runs `change` while appending to the log and dispatching to the queues are both blocked.
    fn change_light_queues(&self, change: impl FnOnce()) -> Result<(), StoreError> {
        {
            let _writer = self.writer.lock();
            let _append = self.append_state.lock();
            change();
        }
        // Other threads may have appended records while we held the writer lock. They rely on the
        // lock holder to write those records, so write them now.
        self.drive();
        recovery::ignore_disk_full(self.queues.light_queue_index.write_if_large())
    }

    /// Exports each light queue in the file format that Apache's broker reads. Call this as the
    /// last step before [`MessageStore::shutdown`]. The exported files are deleted when this store
    /// starts again.
    ///
    /// # Errors
    ///
    /// If the index cannot be read or a file cannot be written.
    pub fn export_light_queues(&self) -> Result<(), StoreError> {
        self.drive();
        self.queues.export_light_queues()
    }
}

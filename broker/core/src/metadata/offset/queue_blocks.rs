//! Gives consumer offsets more weight in the users' shares if their topic has many queues.
//!
//! A pair of group and topic needs memory for each queue. In the users'
//! [shares](crate::metadata::shares), it therefore counts as one more entry for each
//! [extra block of queues](extra_queue_blocks). The limit `maxConsumerOffsets` counts only pairs.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use protocol::body::DataVersion;
use runtime::sync::Mutex;

use super::{ConsumerOffsetManager, GroupTopicOffsets};
use crate::metadata::topic::{TopicConfigManager, extra_queue_blocks};

/// Counts the extra blocks of queues, summed over all pairs of group and topic.
#[derive(Default)]
pub(super) struct PairQueueBlocks {
    /// The source of the topics' sizes. If this is `None`, no blocks are counted.
    topics: Option<Arc<TopicConfigManager>>,
    /// The number of extra blocks. New blocks are added immediately, but blocks are subtracted only
    /// by [`ConsumerOffsetManager::recount_queue_blocks`].
    pub(super) count: AtomicUsize,
    /// The version of the topic table at the last recount, or `None` if a recount is due. No other
    /// lock is taken while this one is held.
    counted_version: Mutex<Option<DataVersion>>,
}

impl PairQueueBlocks {
    pub(super) fn request_recount(&self) {
        *self.counted_version.lock() = None;
    }
}

impl GroupTopicOffsets {
    /// The number of extra blocks up to the last queue that has an offset. Offsets outlive their
    /// queues, so this number may exceed the topic's current number of extra blocks.
    fn used_extra_blocks(&self) -> usize {
        let last_queue_id = [&self.committed, &self.pulled, &self.pending_resets]
            .into_iter()
            .filter_map(|offsets| offsets.keys().next_back())
            .max();
        last_queue_id.map_or(0, |id| extra_queue_blocks(id.saturating_add(1)))
    }
}

impl ConsumerOffsetManager {
    /// Enables the counting of blocks. `topics` provides each topic's number of queues.
    pub fn count_queue_blocks_of(&mut self, topics: Arc<TopicConfigManager>) {
        self.queue_blocks.topics = Some(topics);
    }

    /// The number of extra blocks of queues that a new pair on this topic has. The pair counts as
    /// one entry, plus one for each extra block.
    pub(crate) fn extra_blocks_per_pair(&self, topic: &str) -> usize {
        let Some(topics) = &self.queue_blocks.topics else {
            return 0;
        };
        let table = topics.table();
        table
            .get(topic)
            .map_or(0, |topic| topic.extra_queue_blocks())
    }

    /// The groups that have any kind of offset on the topic, which must not be a light queue.
    pub(crate) fn groups_paired_with(&self, topic: &str) -> Vec<Box<str>> {
        let groups = self.offsets_by_group.read();
        groups
            .iter()
            .filter(|(_, topics)| topics.contains_key(topic))
            .map(|(group, _)| group.clone())
            .collect()
    }

    /// Adds `block_count` to the count in advance. Call this when a topic is about to get more
    /// queues, which gives its existing pairs more blocks.
    pub(crate) fn expect_queue_blocks(&self, block_count: usize) {
        let blocks = &self.queue_blocks;
        blocks.count.fetch_add(block_count, Ordering::Relaxed);
        blocks.request_recount();
    }

    /// Recounts the blocks if topics have changed or offsets were removed. That takes time in
    /// proportion to the number of pairs.
    pub(crate) fn recount_queue_blocks(&self) {
        let blocks = &self.queue_blocks;
        let Some(topics) = &blocks.topics else {
            return;
        };
        let version = *topics.table().version();
        let previous_version = blocks.counted_version.lock().replace(version);
        if previous_version == Some(version) {
            return;
        }

        // Keep the table locked until the count is stored, so that no new pair is missed.
        let groups = self.offsets_by_group.read();
        let mut block_count = 0;
        for (topic, cell) in groups.values().flatten() {
            let used_blocks = cell.offsets.lock().used_extra_blocks();
            block_count += used_blocks.max(self.extra_blocks_per_pair(topic));
        }
        blocks.count.store(block_count, Ordering::Relaxed);
    }
}

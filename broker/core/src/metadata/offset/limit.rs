//! Limits the number of consumer offsets. Only client requests that would add an offset are
//! checked; offsets from a file, the state log or a master are always accepted.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use config::broker::BrokerConfig;
use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;

use super::ConsumerOffsetManager;
use super::light::OffsetLocation;

/// The number of `(group, topic)` pairs that have offsets. A new pair is counted immediately. All
/// other changes, such as removals, take effect at the next [`ConsumerOffsetManager::recount`].
#[derive(Debug, Default)]
pub(super) struct ConsumerOffsetCounts {
    pub(super) on_topics: AtomicUsize,
    pub(super) on_light_queues: AtomicUsize,
}

/// A group cannot start consuming a topic, because the limit of consumer offsets is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this broker keeps offsets for {limit} pairs of a consumer group and a topic ({key}): delete groups that are not used, or raise the limit"
)]
pub struct TooManyConsumerOffsets {
    key: &'static str,
    limit: i32,
}

fn has_reached(count: &AtomicUsize, limit: i32) -> bool {
    count.load(Ordering::Relaxed) >= usize::try_from(limit).unwrap_or(0)
}

impl ConsumerOffsetManager {
    /// Checks that the group may commit offsets for the topic. A commit is allowed if the group
    /// already has offsets for the topic, or if the limit leaves room for new offsets. Commits for
    /// the group's retry topic are always allowed, because retried messages would otherwise be
    /// stuck.
    ///
    /// # Errors
    ///
    /// Fails if `maxConsumerOffsets` is reached, or `maxLmqConsumerOffsets` for a light queue.
    #[inline]
    pub fn check_room(
        &self,
        config: &BrokerConfig,
        group: &str,
        topic: &str,
    ) -> Result<(), TooManyConsumerOffsets> {
        let counts = &self.counts;
        if has_reached(&counts.on_topics, config.max_consumer_offsets)
            || has_reached(&counts.on_light_queues, config.max_lmq_consumer_offsets)
        {
            return self.check_at_limit(config, group, topic);
        }
        Ok(())
    }

    #[cold]
    fn check_at_limit(
        &self,
        config: &BrokerConfig,
        group: &str,
        topic: &str,
    ) -> Result<(), TooManyConsumerOffsets> {
        let (count, key, limit) = if store::is_light_queue(topic) {
            let limit = config.max_lmq_consumer_offsets;
            (&self.counts.on_light_queues, "maxLmqConsumerOffsets", limit)
        } else {
            let limit = config.max_consumer_offsets;
            (&self.counts.on_topics, "maxConsumerOffsets", limit)
        };

        let location = self.locate(group, topic);
        let is_new = matches!(location, OffsetLocation::Idle(None));
        let is_retry = topic.strip_prefix(RETRY_GROUP_TOPIC_PREFIX) == Some(group);
        if is_new && !is_retry && has_reached(count, limit) {
            return Err(TooManyConsumerOffsets { key, limit });
        }
        Ok(())
    }

    /// Recounts the offsets for [`Self::check_room`]. The time taken is proportional to the number
    /// of groups.
    pub fn recount(&self) {
        let groups = self.offsets_by_group.read();
        let cells: usize = groups.values().map(HashMap::len).sum();
        let on_topics = cells.saturating_sub(self.light_cell_count());
        self.counts.on_topics.store(on_topics, Ordering::Relaxed);
        self.counts
            .on_light_queues
            .store(self.light_offset_count(), Ordering::Relaxed);
    }
}

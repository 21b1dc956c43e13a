//! Limits the number of consumer offsets. Only client requests that would add an offset are
//! checked; offsets from a file, the state log or a master are always accepted.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use config::broker::BrokerConfig;
use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;

use super::ConsumerOffsetManager;
use super::light::OffsetLocation;
use crate::metadata::shares::{TableUsage, limit_of};

/// The number of `(group, topic)` pairs that have offsets. A new pair is counted immediately. All
/// other changes, such as removals, take effect at the next [`ConsumerOffsetManager::recount`].
#[derive(Debug, Default)]
pub(super) struct ConsumerOffsetCounts {
    pub(super) on_topics: AtomicUsize,
    /// How many of the pairs in [`Self::on_topics`] have a retry topic.
    pub(super) on_retry_topics: AtomicUsize,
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
    count.load(Ordering::Relaxed) >= limit_of(limit)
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
        let is_light_queue = store::is_light_queue(topic);
        let (key, limit) = if is_light_queue {
            ("maxLmqConsumerOffsets", config.max_lmq_consumer_offsets)
        } else {
            ("maxConsumerOffsets", config.max_consumer_offsets)
        };

        let usage = self.usage(config, is_light_queue);
        let is_full = usage.entries.saturating_sub(usage.exempt_entries) >= usage.limit;
        let is_retry = topic.strip_prefix(RETRY_GROUP_TOPIC_PREFIX) == Some(group);
        if is_full && !is_retry && !self.contains(group, topic) {
            return Err(TooManyConsumerOffsets { key, limit });
        }
        Ok(())
    }

    /// Whether the table has an entry for the group on the topic.
    pub(crate) fn contains(&self, group: &str, topic: &str) -> bool {
        !matches!(self.locate(group, topic), OffsetLocation::Idle(None))
    }

    /// Returns the number of offsets and their limit. `is_for_light_queues` selects between the
    /// offsets on light queues and those on all other topics.
    ///
    /// With access control, offsets on retry topics are exempt from the limit. Such offsets are
    /// added even when the limit is reached. If they counted, one user could use them to leave no
    /// room for other users. The [extra blocks of queues](super::queue_blocks) are always exempt.
    #[inline]
    pub(crate) fn usage(&self, config: &BrokerConfig, is_for_light_queues: bool) -> TableUsage {
        let counts = &self.counts;
        if is_for_light_queues {
            return TableUsage {
                limit: limit_of(config.max_lmq_consumer_offsets),
                entries: counts.on_light_queues.load(Ordering::Relaxed),
                exempt_entries: 0,
            };
        }

        let exempt_pairs = if config.has_access_control() {
            counts.on_retry_topics.load(Ordering::Relaxed)
        } else {
            0
        };
        let extra_blocks = self.queue_blocks.count.load(Ordering::Relaxed);
        TableUsage {
            limit: limit_of(config.max_consumer_offsets),
            entries: counts.on_topics.load(Ordering::Relaxed) + extra_blocks,
            exempt_entries: exempt_pairs + extra_blocks,
        }
    }

    /// Recounts the offsets for [`Self::check_room`]. Normally this takes time in proportion to the
    /// number of groups. If offsets on topics were removed, it takes time in proportion to the
    /// number of all offsets on topics.
    pub fn recount(&self) {
        let groups = self.offsets_by_group.read();
        let cells: usize = groups.values().map(HashMap::len).sum();
        let on_topics = cells.saturating_sub(self.light_cell_count());
        let previous_count = self.counts.on_topics.swap(on_topics, Ordering::Relaxed);
        if previous_count != on_topics {
            let topics = groups.values().flat_map(HashMap::keys);
            let retry_topics = topics.filter(|topic| topic.starts_with(RETRY_GROUP_TOPIC_PREFIX));
            self.counts
                .on_retry_topics
                .store(retry_topics.count(), Ordering::Relaxed);
            self.queue_blocks.request_recount();
        }

        self.counts
            .on_light_queues
            .store(self.light_offset_count(), Ordering::Relaxed);
    }
}

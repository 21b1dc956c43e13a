//! The lag of a lite consumer group (upstream `LiteConsumerLagCalculator`).
//!
//! The lag covers each lite topic in which the group has an offset, or to which the group
//! subscribes. For a wildcard group, the lag covers all lite topics. Nothing is cached: each call
//! iterates over the lite topics of the parent topic.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use broker_core::BrokerState;
use protocol::body::LiteLagInfo;
use protocol::lite::{LiteGroupAttributes, parse_queue_name};
use store::{LightQueueOffsetSummary, ReadError};

/// The minimum length of the two rankings of lite topics: the ranking by lag, and the ranking by
/// idle time. The broker searches only the ranked lite topics for the oldest unacknowledged
/// message, so shorter rankings would more often miss that message.
const MIN_RANKED: usize = 8;

/// The unacknowledged messages of a group in its lite topics.
#[derive(Debug, Default)]
pub(crate) struct LiteConsumerGroupLag {
    pub(crate) parent_topic: String,
    /// The number of unacknowledged messages in all lite topics.
    pub(crate) unacked_message_count: i64,
    /// The number of unacknowledged messages that are currently leased to a consumer.
    pub(crate) in_flight_message_count: i64,
    /// The lite topics with the most unacknowledged messages, in descending order.
    pub(crate) top_lite_topics_by_count: Vec<LiteLagInfo>,
    /// The lite topics with the oldest unacknowledged messages, oldest first. Reading a message
    /// from every lite topic would take too long. So this list considers only the lite topics that
    /// have the largest lag or have been idle longest.
    pub(crate) top_lite_topics_by_age: Vec<LiteLagInfo>,
    /// Set if the store time of a message could not be read. The counts are still correct.
    pub(crate) failed_read: Option<ReadError>,
}

impl LiteConsumerGroupLag {
    /// Computes the lag of a consumer group in its *lite topics*, which are lightweight subtopics
    /// of one parent topic. Returns `None` if the group is not bound to a parent topic.
    ///
    /// The result ranks the lite topics in two ways: by the number of unacknowledged messages, and
    /// by the age of the oldest such message. Each ranking has at least `ranking_len` rows, if that
    /// many lite topics have lag. One message is read for each row, so this may block.
    pub(crate) fn of(broker: &BrokerState, group: &str, ranking_len: usize) -> Option<Self> {
        let settings = broker.metadata.groups.find(group)?;
        let attributes = LiteGroupAttributes::of(&settings.attributes)?;
        let mut lag = Self {
            parent_topic: attributes.parent_topic.to_owned(),
            ..Self::default()
        };

        // Sum up the lag, and choose the candidates for the rankings without reading any message.
        // Each heap keeps at most `ranking_len` candidates:
        // - `most_lagging` keeps the lite topics with the most unacknowledged messages.
        // - `longest_idle` keeps the lite topics whose last message is oldest. These candidates for
        //   the ranking by age are only a guess, because the age of the oldest unacknowledged
        //   message is known only after a read.
        let ranking_len = ranking_len.max(MIN_RANKED);
        let mut most_lagging = BinaryHeap::new();
        let mut longest_idle = BinaryHeap::new();
        for (queue_name, info) in broker
            .store
            .light_queue_pages(attributes.parent_topic)
            .flatten()
        {
            let Some(first_offset) =
                first_unacknowledged(broker, group, &attributes, &queue_name, info)
            else {
                // The group does not consume this lite topic.
                continue;
            };
            let has_lag = first_offset < info.max_offset;
            if !has_lag {
                continue;
            }

            let lag_count = info.max_offset - first_offset;
            lag.unacked_message_count += lag_count;
            lag.in_flight_message_count += in_flight(broker, group, &queue_name).min(lag_count);
            let candidate = (queue_name, first_offset, lag_count);
            keep_smallest(
                &mut most_lagging,
                ranking_len,
                Reverse(lag_count),
                &candidate,
            );
            keep_smallest(
                &mut longest_idle,
                ranking_len,
                info.last_store_timestamp,
                &candidate,
            );
        }

        // Build a row for each candidate. `read_row` reads the store time of the candidate's oldest
        // unacknowledged message.
        let by_count: Vec<_> = most_lagging
            .into_sorted_vec()
            .into_iter()
            .map(|(_, candidate)| lag.read_row(broker, candidate))
            .collect();
        let mut by_age: Vec<_> = longest_idle
            .into_iter()
            .map(|(_, candidate)| lag.read_row(broker, candidate))
            .collect();

        // The ranking by age includes the candidates from both heaps. Leave out rows whose store
        // time is unknown, and remove duplicates.
        by_age.extend_from_slice(&by_count);
        by_age.retain(|row| row.earliest_unconsumed_timestamp > 0);
        by_age
            .sort_by_cached_key(|row| (row.earliest_unconsumed_timestamp, row.lite_topic.clone()));
        by_age.dedup();

        lag.top_lite_topics_by_count = by_count;
        lag.top_lite_topics_by_age = by_age;
        Some(lag)
    }

    /// Builds the ranking entry for one lite topic. To do so, reads the store time of the topic's
    /// first unacknowledged message. A read error is recorded in [`Self::failed_read`].
    fn read_row(
        &mut self,
        broker: &BrokerState,
        (queue_name, first_offset, lag_count): (String, i64, i64),
    ) -> LiteLagInfo {
        let store_time = match broker.store.store_time_at(&queue_name, 0, first_offset) {
            Ok(store_time) => store_time,
            Err(error) => {
                self.failed_read = Some(error);
                None
            }
        };
        LiteLagInfo {
            lite_topic: parse_queue_name(&queue_name)
                .map_or("", |(_, name)| name)
                .into(),
            lag_count,
            earliest_unconsumed_timestamp: store_time.unwrap_or(-1),
        }
    }

    /// Returns `self`, or the read error if the store time of a message could not be read.
    pub(crate) fn fail_if_times_unreadable(mut self) -> Result<Self, ReadError> {
        self.failed_read.take().map_or(Ok(self), Err)
    }

    /// The store time of the first message in [`Self::top_lite_topics_by_age`], in ms since 1970.
    pub(crate) fn earliest_ms(&self) -> Option<i64> {
        let oldest = self.top_lite_topics_by_age.first()?;
        Some(oldest.earliest_unconsumed_timestamp)
    }

    /// The age of the oldest unacknowledged message in ms; 0 if there is none.
    pub(crate) fn age_ms(&self, now_ms: i64) -> i64 {
        self.earliest_ms().map_or(0, |at| (now_ms - at).max(0))
    }
}

/// Whether the lite consumer group is bound to `topic` as its parent topic.
pub(crate) fn is_parent_of(broker: &BrokerState, group: &str, topic: &str) -> bool {
    bound_parent(broker, group).is_some_and(|parent| parent == topic)
}

/// The parent topic to which the lite consumer group is bound.
pub(crate) fn bound_parent(broker: &BrokerState, group: &str) -> Option<String> {
    let settings = broker.metadata.groups.find(group)?;
    let attributes = LiteGroupAttributes::of(&settings.attributes)?;
    Some(attributes.parent_topic.to_owned())
}

/// The total number of messages in unclaimed lite topics of `parent`. A lite topic is unclaimed if
/// no group consumes it.
pub(crate) fn unclaimed_in_lite_topics(broker: &BrokerState, parent: &str) -> i64 {
    let table = &broker.metadata.groups;
    let groups = Vec::from_iter(table.names().iter().filter_map(|name| table.find(name)));
    let bound_groups: Vec<_> = groups
        .iter()
        .filter_map(|group| {
            let attributes = LiteGroupAttributes::of(&group.attributes)?;
            Some((&group.group_name, attributes))
        })
        .filter(|(_, attributes)| attributes.parent_topic == parent)
        .collect();

    let is_unclaimed = |(queue, info): &(String, LightQueueOffsetSummary)| {
        bound_groups.iter().all(|(group, attributes)| {
            first_unacknowledged(broker, group, attributes, queue, *info).is_none()
        })
    };
    let queues = broker.store.light_queue_pages(parent).flatten();
    queues
        .filter(is_unclaimed)
        .map(|(_, info)| info.max_offset - info.min_offset)
        .sum()
}

/// Returns the offset of the first stored message in a lite topic that the group has not
/// acknowledged. Returns `None` if the group does not consume that lite topic.
pub(crate) fn first_unacknowledged(
    broker: &BrokerState,
    group: &str,
    attributes: &LiteGroupAttributes<'_>,
    queue: &str,
    info: LightQueueOffsetSummary,
) -> Option<i64> {
    let committed = broker.metadata.offsets.query(group, queue, 0);
    let (parent, name) = parse_queue_name(queue)?;
    let is_consumed = committed.is_some()
        || attributes.is_wildcard
        || broker
            .lite_subscriptions
            .has_subscriber(parent, group, name);
    is_consumed.then(|| {
        committed
            .unwrap_or(0)
            .max(info.min_offset)
            .min(info.max_offset)
    })
}

fn in_flight(broker: &BrokerState, group: &str, queue: &str) -> i64 {
    let leased = broker.pop_leases.find(group, queue).and_then(|leases| {
        let lease_queues = leases.lock()?;
        let counts = lease_queues
            .queues
            .values()
            .map(|queue| queue.message_count());
        Some(counts.sum())
    });
    leased.map_or(0, u64::cast_signed)
}

/// Adds a row to `kept` if its key is among the `limit` smallest so far.
fn keep_smallest<K: Ord, R: Ord + Clone>(
    kept: &mut BinaryHeap<(K, R)>,
    limit: usize,
    key: K,
    row: &R,
) {
    if kept.len() < limit {
        kept.push((key, row.clone()));
    } else if let Some(mut last) = kept.peek_mut().filter(|last| key < last.0) {
        *last = (key, row.clone());
    }
}

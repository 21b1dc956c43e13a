//! How far consumer groups are behind, for `/metrics` (upstream `ConsumerLagCalculator`).
//!
//! Upstream reports only groups that are online. Here a group without consumers is included as
//! well, because its messages are waiting too.

use std::time::Duration;

use broker_core::BrokerState;
use broker_core::filter::SubscriptionFilter;
use broker_core::pop::queue::QueuePopLeases;
use broker_core::pop::{GroupTopicPopLeases, PopQueueId, PopSourceTopicKind};
use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;

use crate::backlog::BacklogScanner;
use crate::group_topics::ConsumerGroupTopics;
use crate::pop::lite_lag::{LiteConsumerGroupLag, bound_parent, is_parent_of};

/// The time that one scrape may spend on determining message ages, which may need reads from disk.
/// When this time is used up, the remaining ages are left out. Otherwise the collector could time
/// out and miss all other metrics.
const AGE_READ_BUDGET: Duration = Duration::from_secs(2);

/// The backlog of one consumer group in one topic.
#[derive(Debug)]
pub(super) struct ConsumerLag {
    pub(super) group: String,
    pub(super) topic: String,
    /// Whether this is the backlog in a pop retry topic of [`Self::topic`].
    pub(super) is_retry_topic: bool,
    /// The sum of the committed offsets. It is `None` for lite topics, because they are constantly
    /// created and deleted.
    pub(super) committed_offset_sum: Option<i64>,
    /// Messages that have not been delivered yet.
    pub(super) ready_message_count: i64,
    /// Messages that were delivered but not acknowledged.
    pub(super) in_flight_message_count: i64,
    /// The age of the oldest unacknowledged message; `None` if there was no time to read it, or the
    /// read failed.
    pub(super) oldest_unacked_age_ms: Option<i64>,
    /// The age of the oldest undelivered message; `None` if it is unknown.
    pub(super) oldest_unread_age_ms: Option<i64>,
}

/// Returns each pair of a consumer group and a topic that the group reads. Retry topics and light
/// queues are left out.
pub(super) fn pairs(broker: &BrokerState) -> Vec<(String, String)> {
    let mut pairs = Vec::new();
    for group in broker.metadata.groups.names() {
        let mut topics = ConsumerGroupTopics::of(broker, &group).all();
        topics.extend(bound_parent(broker, &group));
        topics.retain(|topic| {
            !topic.starts_with(RETRY_GROUP_TOPIC_PREFIX) && !store::is_light_queue(topic)
        });
        pairs.extend(topics.into_iter().map(|topic| (group.clone(), topic)));
    }
    pairs
}

/// Measures the backlog of each `(group, topic)` in `pairs`. May read from disk.
pub(super) fn backlogs(broker: &BrokerState, pairs: Vec<(String, String)>) -> Vec<ConsumerLag> {
    let age_read_deadline = broker.node.clock.monotonic() + AGE_READ_BUDGET;
    let mut backlogs = Vec::with_capacity(pairs.len());
    let scanner = BacklogScanner::new(broker);

    for (group, topic) in pairs {
        // If the group consumes the lite topics under this parent topic, one backlog covers all of
        // them.
        if is_parent_of(broker, &group, &topic) {
            backlogs.extend(of_lite_topics(broker, group));
            continue;
        }

        // A group that pops also has a backlog in its pop retry topics. Each retry topic is
        // reported as a separate backlog.
        let is_popped = broker.pop_leases.find(&group, &topic).is_some();
        let topic_kinds: &[PopSourceTopicKind] = if is_popped {
            &[
                PopSourceTopicKind::Topic,
                PopSourceTopicKind::Retry,
                PopSourceTopicKind::RetryV2,
            ]
        } else {
            &[PopSourceTopicKind::Topic]
        };

        for topic_kind in topic_kinds {
            let Some((mut backlog, oldest)) =
                measure(broker, &scanner, &group, &topic, *topic_kind)
            else {
                continue;
            };

            // Reading a message's age may need the disk, so the ages stay unset once the deadline
            // has passed.
            let stored_topic = topic_kind.topic(&group, &topic);
            let age = |message: OldestMessage| {
                if broker.node.clock.monotonic() < age_read_deadline {
                    message.age_ms(broker, &stored_topic)
                } else {
                    None
                }
            };
            backlog.oldest_unacked_age_ms = age(oldest.unacknowledged);
            backlog.oldest_unread_age_ms = if oldest.unread == oldest.unacknowledged {
                backlog.oldest_unacked_age_ms
            } else {
                age(oldest.unread)
            };
            backlogs.push(backlog);
        }
    }
    backlogs
}

/// The total backlog of a group in all its lite topics. It is reported under the name of their
/// parent topic.
fn of_lite_topics(broker: &BrokerState, group: String) -> Option<ConsumerLag> {
    let lag = LiteConsumerGroupLag::of(broker, &group, 0)?;
    let age_ms = lag.age_ms(broker.node.clock.now_ms());
    Some(ConsumerLag {
        group,
        is_retry_topic: false,
        committed_offset_sum: None,
        ready_message_count: lag.unacked_message_count - lag.in_flight_message_count,
        in_flight_message_count: lag.in_flight_message_count,
        oldest_unacked_age_ms: lag.failed_read.is_none().then_some(age_ms),
        oldest_unread_age_ms: None,
        topic: lag.parent_topic,
    })
}

/// Tracks the oldest of several messages in different queues of a topic: the one with the lowest
/// log position.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct OldestMessage {
    /// The log position, queue id and queue offset of the oldest message so far.
    location: Option<(i64, i32, i64)>,
    /// Whether one of the queues could not be read. That queue may have an older message, so the
    /// oldest message is unknown.
    is_unknown: bool,
}

impl OldestMessage {
    /// Compares the first message in the range `offset..end` of a queue with the oldest message so
    /// far, and remembers the older of the two.
    fn keep_older(
        &mut self,
        broker: &BrokerState,
        topic: &str,
        queue_id: i32,
        offset: i64,
        end: i64,
    ) {
        // Messages before the queue's minimum offset have been deleted.
        let offset = offset.max(broker.store.min_offset(topic, queue_id));
        if offset >= end {
            return;
        }

        let Ok(unit) = broker.store.query_consume_queue(topic, queue_id, offset, 1) else {
            self.is_unknown = true;
            return;
        };
        let candidate = unit
            .first()
            .map(|(position, ..)| (*position, queue_id, offset));
        self.location = self.location.into_iter().chain(candidate).min();
    }

    /// The age of the oldest message. Returns 0 if there is no message, and `None` if a read has
    /// failed.
    fn age_ms(self, broker: &BrokerState, topic: &str) -> Option<i64> {
        if self.is_unknown {
            return None;
        }

        let store_time_ms = match self.location {
            Some((_, queue_id, offset)) => {
                broker.store.store_time_at(topic, queue_id, offset).ok()?
            }
            None => None,
        };
        Some(store_time_ms.map_or(0, |time_ms| (broker.node.clock.now_ms() - time_ms).max(0)))
    }
}

/// The oldest unacknowledged and the oldest undelivered message of a backlog. The metrics report
/// the ages of these two messages.
#[derive(Default)]
struct BacklogHeads {
    unacknowledged: OldestMessage,
    unread: OldestMessage,
}

/// Measures the backlog of `group`. `topic_kind` selects what is measured: `topic` itself, or one
/// of the group's pop retry topics for `topic`.
///
/// Returns the backlog with its ages unset, and the locations of the oldest messages, from which
/// the caller reads the ages. Returns `None` if the topic does not exist, or a queue cannot be
/// loaded.
fn measure(
    broker: &BrokerState,
    scanner: &BacklogScanner<'_>,
    group: &str,
    topic: &str,
    topic_kind: PopSourceTopicKind,
) -> Option<(ConsumerLag, BacklogHeads)> {
    let stored_topic = &*topic_kind.topic(group, topic);
    let config = &broker.metadata.topics.get(stored_topic)?.config;
    let progress_in = group_progress(broker, group, topic, topic_kind, stored_topic);

    // All messages of a retry topic are meant for the group, so they are not filtered.
    let filter = match topic_kind {
        PopSourceTopicKind::Topic => scanner.filter(group, topic),
        _ => SubscriptionFilter::All,
    };

    let mut committed_sum = 0_i64;
    let mut ready_count = 0;
    let mut in_flight_count = 0;
    let mut oldest = BacklogHeads::default();
    for queue_id in 0..config.write_queue_nums.max(config.read_queue_nums) {
        let (_, queue_end) = broker.store.offset_range(stored_topic, queue_id).ok()?;

        let Some(QueueProgress {
            unacked_offset,
            unread_offset,
            leased_count,
        }) = progress_in(queue_id, queue_end)
        else {
            // The group has not begun to consume this queue. Upstream counts nothing either.
            continue;
        };

        // Messages from `unacked_offset` to `unread_offset` have been delivered. Later messages are
        // unread, and count as ready.
        let queue = (stored_topic, queue_id);
        let delivered = scanner
            .scan(queue, &filter, unacked_offset..unread_offset)
            .ok()?;
        let unread = scanner
            .scan(queue, &filter, unread_offset..queue_end)
            .ok()?;
        committed_sum = committed_sum.saturating_add(unacked_offset);

        // Count the messages that are *in flight*: delivered, but not yet acknowledged. For a
        // pulling group, `leased_count` is `None`, and all of `delivered` is in flight. Popped
        // messages can be acknowledged out of order, so only those that are still leased are in
        // flight.
        in_flight_count += leased_count.unwrap_or(delivered.message_count);
        ready_count += unread.message_count;

        // Track the oldest unacknowledged and the oldest unread message of all queues. If no
        // message is in flight, the first unread message is also the first unacknowledged one.
        let first_unread = unread.first_matching_offset().unwrap_or(queue_end);
        let first_unacked = delivered.first_matching_offset().unwrap_or(first_unread);
        oldest
            .unacknowledged
            .keep_older(broker, stored_topic, queue_id, first_unacked, queue_end);
        oldest
            .unread
            .keep_older(broker, stored_topic, queue_id, first_unread, queue_end);
    }

    let backlog = ConsumerLag {
        group: group.to_owned(),
        topic: topic.to_owned(),
        is_retry_topic: topic_kind != PopSourceTopicKind::Topic,
        committed_offset_sum: Some(committed_sum),
        ready_message_count: ready_count,
        in_flight_message_count: in_flight_count,
        oldest_unacked_age_ms: None,
        oldest_unread_age_ms: None,
    };
    Some((backlog, oldest))
}

/// Returns a function from the id and the end of a queue to the progress of `group` in that queue.
/// That function returns `None` if the group has not begun to consume the queue.
///
/// `stored_topic` is the topic that `topic` and `topic_kind` select.
fn group_progress<'a>(
    broker: &'a BrokerState,
    group: &'a str,
    topic: &'a str,
    topic_kind: PopSourceTopicKind,
    stored_topic: &'a str,
) -> impl Fn(i32, i64) -> Option<QueueProgress> {
    let offsets = &broker.metadata.offsets;
    let committed_offsets = offsets.offsets(group, stored_topic);
    let topic_leases = broker.pop_leases.find(group, topic);

    // Decide whether the queues without a committed offset count. They do if the group pulls (it
    // has no pop leases) and evidently reads the topic: it has an offset in another queue, or
    // assigns its queues itself. The group's statistics use the same rule.
    let is_pulling = topic_leases.is_none();
    let counts_uncommitted_queues = is_pulling
        && (committed_offsets.is_some() || ConsumerGroupTopics::of(broker, group).assigns_queues());

    move |queue_id, queue_end| {
        // Use the group's pop leases in the queue if it has any.
        let pop_queue = PopQueueId {
            topic_kind,
            id: queue_id,
        };
        if let Some(leases) = &topic_leases
            && let Some(progress) = pop_progress(leases, pop_queue)
        {
            return Some(progress);
        }

        // Otherwise use its offsets. Without an offset, the backlog starts at the oldest message.
        let stored_offset = committed_offsets
            .as_ref()
            .and_then(|offsets| offsets.get(&queue_id).copied());
        let committed = match stored_offset {
            Some(offset) => offset,
            None if counts_uncommitted_queues => broker.store.min_offset(stored_topic, queue_id),
            None => return None,
        };
        let pulled = offsets.query_pull_offset(group, stored_topic, queue_id);
        Some(QueueProgress::of_pulls(committed, pulled, queue_end))
    }
}

/// Returns how far a group has popped `queue`, or `None` if it has no leases for that queue.
fn pop_progress(topic_leases: &GroupTopicPopLeases, queue: PopQueueId) -> Option<QueueProgress> {
    let lease_queues = topic_leases.lock()?;
    lease_queues.queues.get(&queue).map(QueueProgress::of_pops)
}

/// How far a group has consumed one queue.
struct QueueProgress {
    /// The offset of the first unacknowledged message.
    unacked_offset: i64,
    /// The offset of the first undelivered message.
    unread_offset: i64,
    /// The number of popped messages that are on lease; `None` if the group consumes with pull
    /// instead of pop.
    leased_count: Option<i64>,
}

impl QueueProgress {
    fn of_pops(leases: &QueuePopLeases) -> Self {
        Self {
            unacked_offset: leases.committable_offset(),
            unread_offset: leases.next_pop_offset(),
            leased_count: Some(i64::try_from(leases.message_count()).unwrap_or(i64::MAX)),
        }
    }

    /// Returns the progress of a group that pulls. `pulled` is the next offset after the group's
    /// last pull, and `end` is the end of the queue.
    fn of_pulls(committed: i64, pulled: Option<i64>, end: i64) -> Self {
        Self {
            unacked_offset: committed,
            unread_offset: pulled.unwrap_or(0).clamp(committed, end.max(committed)),
            leased_count: None,
        }
    }
}

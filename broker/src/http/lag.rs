//! How far consumer groups are behind, for `/metrics` (upstream `ConsumerLagCalculator`).
//!
//! Upstream knows only groups that are online. Here a group whose consumers are all gone is
//! included as well, because its messages wait, too.

use std::time::Duration;

use broker_core::BrokerState;
use broker_core::filter::SubscriptionFilter;
use broker_core::pop::queue::QueuePopLeases;
use broker_core::pop::{PopSourceTopicKind, PopTopicKindAndQueueId};
use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;

use crate::backlog::BacklogScanner;
use crate::group_topics::ConsumerGroupTopicsSnapshot;
use crate::pop::lite_lag::{LiteConsumerGroupLag, bound_parent, is_parent_of};

/// The age of a message may have to be read from disk. After this time, the remaining ages are left
/// out, so that a collector does not give up and miss all other metrics.
const AGE_READ_BUDGET: Duration = Duration::from_secs(2);

/// What a group has to do in a topic.
#[derive(Debug)]
pub(super) struct ConsumerLag {
    pub(super) group: String,
    pub(super) topic: String,
    /// Whether these are messages that were popped before, and are delivered again.
    pub(super) is_retry_topic: bool,
    /// The sum of the committed offsets; `None` for lite topics, which come and go.
    pub(super) committed_offset_sum: Option<i64>,
    /// Messages that no consumer has got yet.
    pub(super) ready_message_count: i64,
    /// Messages that consumers have got, but not acknowledged.
    pub(super) in_flight_message_count: i64,
    /// How long the first message that is not acknowledged has been waiting; `None` if there was no
    /// time to read it, or the read failed.
    pub(super) oldest_unacked_age_ms: Option<i64>,
    /// The same for the first message that no consumer has got.
    pub(super) oldest_unread_age_ms: Option<i64>,
}

/// Groups with their topics, except retry topics.
pub(super) fn pairs(broker: &BrokerState) -> Vec<(String, String)> {
    let mut pairs = Vec::new();
    for group in broker.metadata.groups.names() {
        let mut topics = ConsumerGroupTopicsSnapshot::of(broker, &group).all();
        topics.extend(bound_parent(broker, &group));
        let topics = topics.into_iter().filter(|topic| {
            !topic.starts_with(RETRY_GROUP_TOPIC_PREFIX) && !store::is_light_queue(topic)
        });
        pairs.extend(topics.map(|topic| (group.clone(), topic)));
    }
    pairs
}

/// The backlogs of these pairs. May read from disk.
pub(super) fn backlogs(broker: &BrokerState, pairs: Vec<(String, String)>) -> Vec<ConsumerLag> {
    let deadline = broker.node.clock.monotonic() + AGE_READ_BUDGET;
    let mut all = Vec::with_capacity(pairs.len());
    let scanner = BacklogScanner::new(broker);
    for (group, topic) in pairs {
        if is_parent_of(broker, &group, &topic) {
            all.extend(of_lite_topics(broker, group));
            continue;
        }
        let is_popped = broker.pop_leases.find(&group, &topic).is_some();
        let sources: &[PopSourceTopicKind] = if is_popped {
            &[
                PopSourceTopicKind::Topic,
                PopSourceTopicKind::Retry,
                PopSourceTopicKind::RetryV2,
            ]
        } else {
            &[PopSourceTopicKind::Topic]
        };
        let found = sources.iter().filter_map(|source| {
            let (mut backlog, first) = measure(broker, &scanner, &group, &topic, *source)?;
            let stored = source.topic(&group, &topic);
            let age = |first: OldestBacklogMessagePosition| {
                let in_time = broker.node.clock.monotonic() < deadline;
                in_time.then(|| first.age_ms(broker, &stored))?
            };
            backlog.oldest_unacked_age_ms = age(first.unacknowledged);
            backlog.oldest_unread_age_ms = if first.unread == first.unacknowledged {
                backlog.oldest_unacked_age_ms
            } else {
                age(first.unread)
            };
            Some(backlog)
        });
        all.extend(found);
    }
    all
}

/// The backlog in all lite topics of a group, under the name of their parent.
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

/// The first of several messages in the log, in different queues of a topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct OldestBacklogMessagePosition {
    /// Position, queue, and offset there.
    place: Option<(i64, i32, i64)>,
    /// A queue could not be read, and may have an older message.
    is_unknown: bool,
}

impl OldestBacklogMessagePosition {
    /// Looks at the messages of a queue from `offset` to `end`.
    fn add(&mut self, broker: &BrokerState, topic: &str, queue_id: i32, offset: i64, end: i64) {
        // Older messages are deleted.
        let offset = offset.max(broker.store.min_offset(topic, queue_id));
        if offset >= end {
            return;
        }
        let Ok(unit) = broker.store.query_consume_queue(topic, queue_id, offset, 1) else {
            self.is_unknown = true;
            return;
        };
        let found = unit.first().map(|unit| (unit.0, queue_id, offset));
        self.place = self.place.into_iter().chain(found).min();
    }

    /// 0 without a message; `None` after a failed read.
    fn age_ms(self, broker: &BrokerState, topic: &str) -> Option<i64> {
        if self.is_unknown {
            return None;
        }
        let stored = match self.place {
            Some((_, queue_id, offset)) => {
                broker.store.store_time_at(topic, queue_id, offset).ok()?
            }
            None => None,
        };
        Some(stored.map_or(0, |at| (broker.node.clock.now_ms() - at).max(0)))
    }
}

#[derive(Default)]
struct OldestUnackedAndUnreadMessages {
    unacknowledged: OldestBacklogMessagePosition,
    unread: OldestBacklogMessagePosition,
}

/// Everything but the ages. Returns `None` if there is no such topic, or a queue cannot be loaded.
fn measure(
    broker: &BrokerState,
    scanner: &BacklogScanner<'_>,
    group: &str,
    topic: &str,
    topic_kind: PopSourceTopicKind,
) -> Option<(ConsumerLag, OldestUnackedAndUnreadMessages)> {
    let stored = &*topic_kind.topic(group, topic);
    let config = &broker.metadata.topics.get(stored)?.config;
    let committed = broker.metadata.offsets.offsets(group, stored);
    let leases = broker.pop_leases.find(group, topic);
    // As in its statistics, a group that pulls from a topic has all of its queues to read.
    let reads_all_queues = leases.is_none()
        && (committed.is_some() || ConsumerGroupTopicsSnapshot::of(broker, group).assigns_queues());
    let filter = match topic_kind {
        PopSourceTopicKind::Topic => scanner.filter(group, topic),
        _ => SubscriptionFilter::All,
    };
    let mut committed_sum = 0_i64;
    let mut ready = 0;
    let mut in_flight = 0;
    let mut firsts = OldestUnackedAndUnreadMessages::default();
    for id in 0..config.write_queue_nums.max(config.read_queue_nums) {
        let (_, end) = broker.store.offset_range(stored, id).ok()?;
        let on_lease = leases.as_ref().and_then(|leases| {
            let lease_queues = leases.lock()?;
            lease_queues
                .queues
                .get(&PopTopicKindAndQueueId { topic_kind, id })
                .map(of_leases)
        });
        let committed = committed
            .as_ref()
            .and_then(|offsets| offsets.get(&id).copied());
        let committed =
            committed.or_else(|| reads_all_queues.then(|| broker.store.min_offset(stored, id)));
        let (done, next, leased) = match (on_lease, committed) {
            (Some((done, next, leased)), _) => (done, next, Some(leased)),
            (None, Some(done)) => {
                let pulled = broker.metadata.offsets.query_pull_offset(group, stored, id);
                (done, pulled.unwrap_or(0).clamp(done, end.max(done)), None)
            }
            // The group has not begun to consume this queue. Upstream counts nothing, either.
            (None, None) => continue,
        };
        let handed_out = scanner.scan((stored, id), &filter, done..next).ok()?;
        let unread = scanner.scan((stored, id), &filter, next..end).ok()?;
        committed_sum = committed_sum.saturating_add(done);
        in_flight += leased.unwrap_or(handed_out.message_count);
        ready += unread.message_count;
        let first_unread = unread.first_wanted_offset().unwrap_or(end);
        let first = handed_out.first_wanted_offset().unwrap_or(first_unread);
        firsts.unacknowledged.add(broker, stored, id, first, end);
        firsts.unread.add(broker, stored, id, first_unread, end);
    }
    let backlog = ConsumerLag {
        group: group.to_owned(),
        topic: topic.to_owned(),
        is_retry_topic: topic_kind != PopSourceTopicKind::Topic,
        committed_offset_sum: Some(committed_sum),
        ready_message_count: ready,
        in_flight_message_count: in_flight,
        oldest_unacked_age_ms: None,
        oldest_unread_age_ms: None,
    };
    Some((backlog, firsts))
}

/// The first message that is not acknowledged, the first that nobody has got, and the number of
/// messages on lease.
fn of_leases(queue: &QueuePopLeases) -> (i64, i64, i64) {
    let in_flight = i64::try_from(queue.messages()).unwrap_or(i64::MAX);
    (
        queue.committable_offset(),
        queue.next_pop_offset(),
        in_flight,
    )
}

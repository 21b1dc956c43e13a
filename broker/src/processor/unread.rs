//! GET_UNREAD_MESSAGES (20201): what would be missing if this broker were removed. The operator
//! asks this before it removes a broker group.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::metadata::subscription::is_system_group;
use broker_core::metadata::topic::TRANS_HALF_TOPIC;
use protocol::body::{UnreadByGroup, UnreadMessages};
use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;
use protocol::{RemotingCommand, lite};
use store::{LIGHT_QUEUE_PREFIX, TIMER_TOPIC};

use super::handler::{RequestError, RequestHandlerResult, ok_json};
use crate::group_topics::{ConsumerGroupTopicsSnapshot, popped_topic};
use crate::pop::lite_lag::{LiteConsumerGroupLag, unclaimed_messages};

/// Opens the queues of all topics, so it may block.
pub(crate) fn get_unread_messages(
    broker: &Arc<BrokerState>,
    _request: &RemotingCommand,
) -> RequestHandlerResult {
    if !broker.half_messages.is_loaded() {
        let still = "this master is still reading which transactions are open";
        return Err(RequestError::system_error(still));
    }
    let Some(timed) = broker.timers.undelivered() else {
        let still = "this master is still reading which messages are delayed";
        return Err(RequestError::system_error(still));
    };
    // A queue that cannot be read must not count as consumed.
    broker.store.load_queues(broker.store.queues().keys())?;
    let half_queue_end = broker.store.max_offset(TRANS_HALF_TOPIC, 0);
    let by_level = broker.schedule.waiting().into_iter();
    let delayed: i64 = by_level.map(|level| level.message_count).sum();
    let reading = topics_by_group(broker);
    let mut topics = read_by_nobody(broker, &reading);
    let groups = by_groups(broker, &reading);

    let unclaimed = unclaimed_in_light_queues(broker, &reading);
    if unclaimed > 0 {
        topics.insert(LIGHT_QUEUE_PREFIX.to_owned(), unclaimed);
    }

    // While timers are disabled, it is unknown which of their messages were delivered. Waiting would
    // not change that, so the user has to decide, as for a topic that nobody reads.
    let (first_timer, timers_end) = range(broker, TIMER_TOPIC, 0);
    if !broker.timers.settings().enabled && timers_end > first_timer {
        topics.insert(TIMER_TOPIC.to_owned(), timers_end - first_timer);
    }

    // A retry may move to a queue that is already counted. That ends the quiet time, so it is read
    // last.
    ok_json(&UnreadMessages {
        quiet_ms: broker.node.stats.idle_ms(),
        delayed: delayed + timed,
        half: i64::try_from(broker.half_messages.count(half_queue_end)).unwrap_or(i64::MAX),
        topics,
        groups,
    })
}

type TopicsByConsumerGroup = BTreeMap<String, BTreeSet<String>>;

/// The topics that each consumer group reads, also retry topics in which it has no offset yet.
/// Groups of tools and brokers read nothing that anybody waits for.
fn topics_by_group(broker: &BrokerState) -> TopicsByConsumerGroup {
    let mut groups = BTreeSet::from_iter(broker.metadata.groups.names());
    groups.extend(broker.clients.consumers.all().into_keys());
    // A group that is named like a light queue is not in the table of groups.
    let groups_with_offsets = broker.metadata.offsets.groups().into_iter();
    groups.extend(groups_with_offsets.filter(|group| store::is_light_queue(group)));
    let mut reading = TopicsByConsumerGroup::new();
    for group in groups {
        let topics = ConsumerGroupTopicsSnapshot::of(broker, &group).all();
        reading.insert(group, topics);
    }
    let known: BTreeSet<String> = reading.values().flatten().cloned().collect();
    for topic in broker.metadata.topics.table().iter() {
        let name = topic.name();
        if let Some(rest) = name.strip_prefix(RETRY_GROUP_TOPIC_PREFIX)
            && (!known.contains(name) || reading.contains_key(rest))
        {
            let pops = |group: &&String| popped_topic(broker, group, name).is_some();
            let group = if reading.contains_key(rest) {
                rest
            } else {
                reading.keys().find(pops).map_or(rest, String::as_str)
            };
            if ConsumerGroupTopicsSnapshot::of(broker, group).reads(name) {
                let topics = reading.entry(group.to_owned()).or_default();
                topics.insert(name.to_owned());
            }
        }
    }
    reading.retain(|group, _| !is_system_group(group));
    reading
}

fn by_groups(broker: &BrokerState, reading: &TopicsByConsumerGroup) -> Vec<UnreadByGroup> {
    let mut unread = Vec::new();
    for (group, topics) in reading {
        let members = broker.clients.consumers.group(group);
        // A broadcasting member keeps its own offsets. Committed ones belong to members that are
        // offline.
        let topics = match &members {
            Some(members) if members.has_only_broadcasting_members() => {
                &ConsumerGroupTopicsSnapshot::of(broker, group).committed()
            }
            _ => topics,
        };
        let topics = topics.iter().filter(|topic| {
            broker.store.is_light_queue(topic) || broker.metadata.topics.get(topic).is_some()
        });
        let lite = LiteConsumerGroupLag::of(broker, group, 0).map(|lag| lag.unacked_message_count);
        let messages = topics
            .map(|topic| unread_of(broker, group, topic))
            .chain(lite)
            .sum();
        if messages > 0 {
            unread.push(UnreadByGroup {
                group: group.clone(),
                messages,
                online: members.is_some(),
            });
        }
    }
    unread
}

/// Messages that were pulled or popped count until the committed offset has passed them.
fn unread_of(broker: &BrokerState, group: &str, topic: &str) -> i64 {
    let of_queue = |queue_id| {
        let (min, max) = range(broker, topic, queue_id);
        let read = broker.metadata.offsets.query(group, topic, queue_id);
        (max - read.unwrap_or(min).max(min)).max(0)
    };
    queues(broker, topic).map(of_queue).sum()
}

/// Topics with messages that nobody reads, without those that all former readers have read. In a
/// compacted topic, they are a state that later consumers need.
fn read_by_nobody(broker: &BrokerState, reading: &TopicsByConsumerGroup) -> BTreeMap<String, i64> {
    let read: BTreeSet<&String> = reading.values().flatten().collect();
    let topics = &broker.metadata.topics;
    let mut unread = BTreeMap::new();
    for topic in topics.table().iter() {
        let name = topic.name().to_owned();
        // A group that reads a parent as an ordinary topic does not acknowledge its lite topics.
        let is_lite_parent = lite::is_parent(&topic.config.attributes);
        let is_read = read.contains(&name) && !topic.is_compacted && !is_lite_parent;
        if topics.is_system_topic(&name) || is_read {
            continue;
        }
        let count = |queue_id| {
            let (min, max) = range(broker, &name, queue_id);
            (max - min).max(0)
        };
        let messages = if is_lite_parent {
            unclaimed_messages(broker, &name)
        } else {
            let former = broker.metadata.offsets.groups_of_topic(&name);
            let former = former.iter().filter(|group| !is_system_group(group));
            let left = former.map(|group| unread_of(broker, group, &name)).max();
            let left = left.filter(|_| !topic.is_compacted);
            left.unwrap_or_else(|| queues(broker, &name).map(count).sum())
        };
        if messages > 0 {
            unread.insert(name, messages);
        }
    }
    unread
}

/// The messages in light queues that no group reads, without those that all former readers have
/// read. There may be millions of such queues, so they are not named.
fn unclaimed_in_light_queues(broker: &BrokerState, reading: &TopicsByConsumerGroup) -> i64 {
    let read_topics: BTreeSet<&String> = reading.values().flatten().collect();

    let mut slowest_offsets = BTreeMap::new();
    let offsets = &broker.metadata.offsets;
    for group in reading.keys() {
        for queue in offsets.topics_of_group(group) {
            let is_left = store::is_light_queue(&queue) && !read_topics.contains(&queue);
            if is_left && let Some(offset) = offsets.query(group, &queue, 0) {
                let slowest = slowest_offsets.entry(queue).or_insert(offset);
                *slowest = offset.min(*slowest);
            }
        }
    }

    let light_queues = broker.store.light_queue_pages("").flatten();
    light_queues
        .filter(|(name, _)| !read_topics.contains(name))
        .map(|(name, queue)| {
            let slowest = slowest_offsets.get(&name).copied().unwrap_or(0);
            (queue.max_offset - slowest.max(queue.min_offset)).max(0)
        })
        .sum()
}

/// All stored queues, also those that a lower number of queues hides from consumers.
fn queues(broker: &BrokerState, topic: &str) -> impl Iterator<Item = i32> {
    if broker.store.is_light_queue(topic) {
        vec![0].into_iter()
    } else {
        broker.store.queues_of(topic).into_iter()
    }
}

fn range(broker: &BrokerState, topic: &str, queue_id: i32) -> (i64, i64) {
    let store = &broker.store;
    let min = store.min_offset(topic, queue_id);
    let max = store.max_offset(topic, queue_id);
    (min.max(0), max.max(0))
}

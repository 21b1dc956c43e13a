//! GET_UNREAD_MESSAGES (20201): what would be missing if this broker were removed. The operator
//! asks this before it removes a broker group.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::metadata::subscription::is_system_group;
use broker_core::metadata::topic::{TRANS_HALF_TOPIC, Topic};
use protocol::body::{UnreadByGroup, UnreadMessages};
use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;
use protocol::{RemotingCommand, lite};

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
    ok_json(&UnreadMessages {
        quiet_ms: broker.node.stats.idle_ms(),
        delayed: delayed + timed,
        half: i64::try_from(broker.half_messages.count(half_queue_end)).unwrap_or(i64::MAX),
        topics: read_by_nobody(broker, &reading),
        groups: by_groups(broker, &reading),
    })
}

type TopicsByConsumerGroup = BTreeMap<String, BTreeSet<String>>;

/// The topics that each consumer group reads, also retry topics in which it has no offset yet.
/// Groups of tools and brokers read nothing that anybody waits for.
fn topics_by_group(broker: &BrokerState) -> TopicsByConsumerGroup {
    let mut groups = BTreeSet::from_iter(broker.metadata.groups.names());
    groups.extend(broker.clients.consumers.all().into_keys());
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
        let topics = topics.iter();
        let topics = topics.filter_map(|topic| broker.metadata.topics.get(topic));
        let lite = LiteConsumerGroupLag::of(broker, group, 0).map(|lag| lag.unacked_message_count);
        let messages = topics
            .map(|topic| unread_of(broker, group, &topic))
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
fn unread_of(broker: &BrokerState, group: &str, topic: &Topic) -> i64 {
    let (offsets, name) = (&broker.metadata.offsets, topic.name());
    let of_queue = |queue_id| {
        let (min, max) = range(broker, name, queue_id);
        let read = offsets.query(group, name, queue_id);
        (max - read.unwrap_or(min).max(min)).max(0)
    };
    queues(broker, topic).map(of_queue).sum()
}

/// Topics with messages that nobody reads, without those that all former readers have read. In a
/// compacted topic, they are a state that later consumers need.
fn read_by_nobody(broker: &BrokerState, reading: &TopicsByConsumerGroup) -> BTreeMap<String, i64> {
    let read: BTreeSet<&String> = reading.values().flatten().collect();
    let (topics, mut unread) = (&broker.metadata.topics, BTreeMap::new());
    for topic in topics.table().iter() {
        let name = topic.name().to_owned();
        if topics.is_system_topic(&name) || read.contains(&name) && !topic.is_compacted {
            continue;
        }
        let count = |queue_id| {
            let (min, max) = range(broker, &name, queue_id);
            (max - min).max(0)
        };
        let messages = if lite::is_parent(&topic.config.attributes) {
            unclaimed_messages(broker, &name)
        } else {
            let former = broker.metadata.offsets.groups_of_topic(&name);
            let former = former.iter().filter(|group| !is_system_group(group));
            let left = former.map(|group| unread_of(broker, group, topic)).max();
            let left = left.filter(|_| !topic.is_compacted);
            left.unwrap_or_else(|| queues(broker, topic).map(count).sum())
        };
        if messages > 0 {
            unread.insert(name, messages);
        }
    }
    unread
}

/// All stored queues, also those that a lower number of queues hides from consumers.
fn queues(broker: &BrokerState, topic: &Topic) -> impl Iterator<Item = i32> {
    broker.store.queues_of(topic.name()).into_iter()
}

fn range(broker: &BrokerState, topic: &str, queue_id: i32) -> (i64, i64) {
    let store = &broker.store;
    let (min, max) = (
        store.min_offset(topic, queue_id),
        store.max_offset(topic, queue_id),
    );
    (min.max(0), max.max(0))
}

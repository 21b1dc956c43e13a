//! GET_UNREAD_MESSAGES (20201): counts the unconsumed messages, which would be lost if this broker
//! were removed. The operator sends this request before it removes a broker group.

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
use crate::group_topics::{ConsumerGroupTopics, popped_topic};
use crate::pop::lite_lag::{LiteConsumerGroupLag, unclaimed_in_lite_topics};

/// Serves GET_UNREAD_MESSAGES. The response counts four kinds of messages: delayed messages, half
/// messages of open transactions, the unread messages of each consumer group, and *unclaimed*
/// messages, which are in topics that no group reads.
///
/// This function opens the queues of all topics, so it may block.
pub(crate) fn get_unread_messages(
    broker: &Arc<BrokerState>,
    _request: &RemotingCommand,
) -> RequestHandlerResult {
    if !broker.half_messages.is_loaded() {
        let remark = "this master is still reading which transactions are open";
        return Err(RequestError::system_error(remark));
    }
    let Some(timer_delayed_count) = broker.timers.undelivered() else {
        let remark = "this master is still reading which messages are delayed";
        return Err(RequestError::system_error(remark));
    };

    // Open all queues first, and fail if one cannot be read. Otherwise the messages of an
    // unreadable queue would count as consumed.
    broker.store.load_queues(broker.store.queues().keys())?;
    let half_queue_end = broker.store.max_offset(TRANS_HALF_TOPIC, 0);
    let delay_levels = broker.schedule.waiting().into_iter();
    let level_delayed_count: i64 = delay_levels.map(|level| level.message_count).sum();

    let group_topics = topics_by_group(broker);
    let mut unclaimed_counts = unclaimed_by_topic(broker, &group_topics);
    let unread_groups = unread_by_group(broker, &group_topics);

    // All light queues share one entry in `unclaimed_counts`. Its key is the common prefix of their
    // names.
    let unclaimed_light_count = unclaimed_in_light_queues(broker, &group_topics);
    if unclaimed_light_count > 0 {
        unclaimed_counts.insert(LIGHT_QUEUE_PREFIX.to_owned(), unclaimed_light_count);
    }

    // While timers are disabled, the broker cannot tell which timer messages were delivered, and it
    // delivers no more of them. So report all timer messages as unclaimed. The user must then
    // decide whether they may be lost.
    let (first_timer, timers_end) = offset_range(broker, TIMER_TOPIC, 0);
    if !broker.timers.settings().enabled && timers_end > first_timer {
        unclaimed_counts.insert(TIMER_TOPIC.to_owned(), timers_end - first_timer);
    }

    // `quiet_ms` is the time since the broker last stored a message. The counts above miss a
    // message, such as a retry, that was stored in a queue after that queue was counted. So
    // `quiet_ms` is read last: a small value then warns the caller that the counts may be too low.
    ok_json(&UnreadMessages {
        quiet_ms: broker.node.stats.idle_ms(),
        delayed: level_delayed_count + timer_delayed_count,
        half: i64::try_from(broker.half_messages.count(half_queue_end)).unwrap_or(i64::MAX),
        topics: unclaimed_counts,
        groups: unread_groups,
    })
}

type TopicsByConsumerGroup = BTreeMap<String, BTreeSet<String>>;

/// Returns the topics that each consumer group reads. They include retry topics in which the group
/// has no offset yet. The system groups of tools and brokers are omitted, because nobody waits for
/// their progress.
fn topics_by_group(broker: &BrokerState) -> TopicsByConsumerGroup {
    let mut groups = BTreeSet::from_iter(broker.metadata.groups.names());
    groups.extend(broker.clients.consumers.all().into_keys());
    // The table of consumer groups does not contain groups that are named like a light queue. Find
    // such groups through their committed offsets.
    let groups_with_offsets = broker.metadata.offsets.groups().into_iter();
    groups.extend(groups_with_offsets.filter(|group| store::is_light_queue(group)));

    let mut group_topics = TopicsByConsumerGroup::new();
    for group in groups {
        let topics = ConsumerGroupTopics::of(broker, &group).all();
        group_topics.insert(group, topics);
    }
    add_retry_topics(broker, &mut group_topics);

    group_topics.retain(|group, _| !is_system_group(group));
    group_topics
}

/// Finds the consumer group that reads each retry topic of this broker, and adds the topic to that
/// group's entry in `group_topics`.
fn add_retry_topics(broker: &BrokerState, group_topics: &mut TopicsByConsumerGroup) {
    let assigned_topics: BTreeSet<String> = group_topics.values().flatten().cloned().collect();

    for topic in broker.metadata.topics.table().iter() {
        let name = topic.name();
        let Some(suffix) = name.strip_prefix(RETRY_GROUP_TOPIC_PREFIX) else {
            continue;
        };

        // Find the group that owns the retry topic. Normally, `suffix` is the name of that group.
        // In a retry topic for POP, `suffix` also contains the name of the original topic.
        let group = if group_topics.contains_key(suffix) {
            suffix
        } else if assigned_topics.contains(name) {
            continue;
        } else {
            group_topics
                .keys()
                .find(|group| popped_topic(broker, group, name).is_some())
                .map_or(suffix, String::as_str)
        };

        if ConsumerGroupTopics::of(broker, group).reads(name) {
            let topics = group_topics.entry(group.to_owned()).or_default();
            topics.insert(name.to_owned());
        }
    }
}

/// Returns the consumer groups that have unread messages, each with its message count.
/// `group_topics` has the subscribed topics of each group.
fn unread_by_group(
    broker: &BrokerState,
    group_topics: &TopicsByConsumerGroup,
) -> Vec<UnreadByGroup> {
    let mut unread_groups = Vec::new();
    for (group, subscribed_topics) in group_topics {
        let online_members = broker.clients.consumers.group(group);
        // Broadcasting members keep their own offsets, so the broker cannot tell what they have
        // read. If all online members are broadcasting, count only the topics in which the group
        // has committed offsets. Those offsets come from clustering members that are now offline.
        let counted_topics = match &online_members {
            Some(online_members) if online_members.has_only_broadcasting_members() => {
                &ConsumerGroupTopics::of(broker, group).committed()
            }
            _ => subscribed_topics,
        };
        let existing_topics = counted_topics.iter().filter(|topic| {
            broker.store.is_light_queue(topic) || broker.metadata.topics.get(topic).is_some()
        });

        // A group may be bound to a parent of lite topics, and then also has unread messages in
        // those lite topics. `LiteConsumerGroupLag` can rank the lite topics by their lag, but only
        // the total is needed here.
        let ranking_len = 0;
        let lite_count = LiteConsumerGroupLag::of(broker, group, ranking_len)
            .map(|lag| lag.unacked_message_count);
        let messages = existing_topics
            .map(|topic| unread_count(broker, group, topic))
            .chain(lite_count)
            .sum();

        if messages > 0 {
            unread_groups.push(UnreadByGroup {
                group: group.clone(),
                messages,
                online: online_members.is_some(),
            });
        }
    }
    unread_groups
}

/// The number of messages in a topic that a group has not consumed. A message that was pulled or
/// popped still counts as unconsumed until the group's committed offset has passed it.
fn unread_count(broker: &BrokerState, group: &str, topic: &str) -> i64 {
    let unread_in_queue = |queue_id| {
        let (min, max) = offset_range(broker, topic, queue_id);
        let committed_offset = broker.metadata.offsets.query(group, topic, queue_id);
        (max - committed_offset.unwrap_or(min).max(min)).max(0)
    };
    queue_ids(broker, topic).map(unread_in_queue).sum()
}

/// Returns the number of *unclaimed* messages in each topic that has any. Someone may still need
/// these messages, although they are not in the backlog of any current consumer group. System
/// topics are omitted.
///
/// - In a topic that no group reads, the unclaimed messages are those that the slowest former
///   reader has not consumed. If the topic never had a reader, all messages are unclaimed.
/// - In a compacted topic, all messages are unclaimed, because they hold state that future
///   consumers need.
/// - In a parent of lite topics, the unclaimed messages are those in lite topics that no group
///   consumes (see [`unclaimed_in_lite_topics`]).
fn unclaimed_by_topic(
    broker: &BrokerState,
    group_topics: &TopicsByConsumerGroup,
) -> BTreeMap<String, i64> {
    let topics_with_readers: BTreeSet<&String> = group_topics.values().flatten().collect();
    let topics = &broker.metadata.topics;
    let mut unclaimed_counts = BTreeMap::new();

    for topic in topics.table().iter() {
        let name = topic.name().to_owned();
        if topics.is_system_topic(&name) {
            continue;
        }

        let unclaimed_count = if lite::is_parent(&topic.config.attributes) {
            // A group may read the parent as an ordinary topic. Such a group does not acknowledge
            // the messages in the lite topics, so `topics_with_readers` is irrelevant here.
            unclaimed_in_lite_topics(broker, &name)
        } else if topic.is_compacted {
            stored_count(broker, &name)
        } else if topics_with_readers.contains(&name) {
            0
        } else {
            unread_by_slowest_group(broker, &name).unwrap_or_else(|| stored_count(broker, &name))
        };
        if unclaimed_count > 0 {
            unclaimed_counts.insert(name, unclaimed_count);
        }
    }
    unclaimed_counts
}

/// Returns the number of messages in a topic that the slowest consumer group has not read. Only
/// groups that have committed offsets in the topic count, and system groups are ignored. Returns
/// `None` if there is no such group.
fn unread_by_slowest_group(broker: &BrokerState, topic: &str) -> Option<i64> {
    let groups = broker.metadata.offsets.groups_of_topic(topic);
    groups
        .iter()
        .filter(|group| !is_system_group(group))
        .map(|group| unread_count(broker, group, topic))
        .max()
}

/// The number of messages in all queues of a topic.
fn stored_count(broker: &BrokerState, topic: &str) -> i64 {
    queue_ids(broker, topic)
        .map(|queue_id| {
            let (min, max) = offset_range(broker, topic, queue_id);
            (max - min).max(0)
        })
        .sum()
}

/// Counts the messages in abandoned light queues, which no consumer group currently reads. A
/// message is not counted if all former readers of its queue have consumed the message. There may
/// be millions of such queues, so only the total is reported.
fn unclaimed_in_light_queues(broker: &BrokerState, group_topics: &TopicsByConsumerGroup) -> i64 {
    let read_topics: BTreeSet<&String> = group_topics.values().flatten().collect();

    let mut slowest_offsets = BTreeMap::new();
    let offsets = &broker.metadata.offsets;
    for group in group_topics.keys() {
        for queue in offsets.topics_of_group(group) {
            let is_abandoned = store::is_light_queue(&queue) && !read_topics.contains(&queue);
            if is_abandoned && let Some(offset) = offsets.query(group, &queue, 0) {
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

/// The ids of all stored queues of a topic, including queues that consumers no longer see because
/// the number of queues was reduced.
fn queue_ids(broker: &BrokerState, topic: &str) -> impl Iterator<Item = i32> {
    if broker.store.is_light_queue(topic) {
        vec![0].into_iter()
    } else {
        broker.store.queues_of(topic).into_iter()
    }
}

/// The minimum and maximum offset of a queue. Neither is negative.
fn offset_range(broker: &BrokerState, topic: &str, queue_id: i32) -> (i64, i64) {
    let store = &broker.store;
    let min = store.min_offset(topic, queue_id);
    let max = store.max_offset(topic, queue_id);
    (min.max(0), max.max(0))
}

//! Progress and subscriptions of consumer groups (upstream `AdminBrokerProcessor`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::filter::SubscriptionFilter;
use broker_core::metadata::subscription::validate_group;
use broker_core::metadata::topic::Topic;
use broker_core::pop::{GroupTopicPopLeases, PopQueueId, PopSourceTopicKind};
use protocol::body::{
    ConsumeQueueData, ConsumeStats, ConsumeStatsList, GroupList, MessageQueue, OffsetWrapper,
    QueryConsumeQueueResponseBody, QueryConsumeTimeSpanBody, QueryCorrectionOffsetBody,
    QuerySubscriptionResponseBody, QueueTimeSpan, SubscriptionData, TopicList,
};
use protocol::{RemotingCommand, response_code};

use super::handler::{
    ExtFieldGetters, RequestError, RequestHandlerResult, invalid, ok, ok_json, ok_keyed,
};
use super::queue_rows::reserve_queue_rows;
use crate::authorization::{Principal, inspect_resource};
use crate::backlog::BacklogScanner;
use crate::group_topics::{ConsumerGroupTopics, groups_of_topic};
use crate::pop::lite_lag::{LiteConsumerGroupLag, bound_parent};

/// Separates topics in the `topicList` of GET_CONSUME_STATS.
pub(super) const TOPIC_LIST_SEPARATOR: char = ';';
/// The maximum number of entries in a response to QUERY_CONSUME_QUEUE, whatever the request asks
/// for.
const MAX_QUEUE_ENTRIES: i32 = 4096;

/// GET_CONSUME_STATS (208): a consumer group's offsets and consumption rate. The response covers
/// the topic in the field `topic`. If that field is empty, it covers the topics in `topicList`. If
/// both are empty, it covers all topics of the group.
///
/// Reads timestamps of messages, so it may block.
pub(crate) fn get_consume_stats(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let group = request.text("consumerGroup")?;
    let requested_topic = request.text_or_blank("topic");
    let requested_list = request.text_or_blank("topicList");
    let group_topics = ConsumerGroupTopics::of(broker, group);
    let topics: BTreeSet<String> = match (requested_topic, requested_list) {
        ("", "") => group_topics.topics_in_statistics(),
        ("", list) => list
            .split(TOPIC_LIST_SEPARATOR)
            .filter(|name| !name.is_empty())
            .map(str::to_owned)
            .collect(),
        (topic, _) => BTreeSet::from([topic.to_owned()]),
    };

    let read_topics: Vec<_> = topics
        .iter()
        .filter(|name| group_topics.reads(name))
        .filter_map(|name| broker.metadata.topics.get(name))
        .collect();
    let queue_counts = read_topics.iter().map(|topic| topic.config.read_queue_nums);
    let _memory = reserve_queue_rows(broker, principal, queue_counts)?;

    // A group that consumes lite topics is bound to the parent topic of these lite topics. If the
    // request covers that parent topic, report the group's lag in the lite topics.
    let mut stats = ConsumeStats::default();
    let wants_all_topics = requested_topic.is_empty() && requested_list.is_empty();
    let is_requested = |parent: String| wants_all_topics || topics.contains(&parent);
    if bound_parent(broker, group).is_some_and(is_requested) {
        add_lite_lag(broker, principal, request.code, group, &mut stats)?;
    }

    let scanner = BacklogScanner::new(broker);
    for topic in read_topics {
        add_consume_stats(broker, &scanner, group, &topic, &mut stats)?;
    }
    ok_keyed(request, &stats)
}

/// Adds two values to `stats`: the consumer group's lag in its lite topics, and the rate at which
/// the group consumes those topics.
fn add_lite_lag(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    request_code: i32,
    group: &str,
    stats: &mut ConsumeStats,
) -> Result<(), RequestError> {
    let min_ranking_len = 0;
    let Some(lag) = LiteConsumerGroupLag::of(broker, group, min_ranking_len) else {
        return Ok(());
    };
    let lag = lag.fail_if_times_unreadable()?;
    stats.lite_lag = Some(lag.unacked_message_count);
    stats.lite_lag_ms = Some(lag.age_ms(broker.node.clock.now_ms()));
    stats.consume_tps = broker.node.stats.group_tps(&lag.parent_topic, group);

    // The ranking of lite topics by lag reveals the names of those topics. So include the ranking
    // only if the caller may inspect the parent topic.
    if principal.may(request_code, inspect_resource(&lag.parent_topic)) {
        stats.lite_lag_top_k = lag.top_lite_topics_by_count;
    }
    Ok(())
}

/// GET_BROKER_CONSUME_STATS (317): the offsets and the lag of every consumer group, topic by topic.
/// With the flag `isOrder`, only ordered topics are included. May block.
pub(crate) fn get_broker_consume_stats(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let only_ordered_topics = request.flag("isOrder");
    let mut topics_by_group = Vec::new();
    for group in broker.metadata.groups.names() {
        let topics: Vec<_> = ConsumerGroupTopics::of(broker, &group)
            .topics_in_statistics()
            .iter()
            .filter_map(|name| broker.metadata.topics.get(name))
            .filter(|topic| topic.config.order || !only_ordered_topics)
            .collect();
        topics_by_group.push((group, topics));
    }

    let all_topics = topics_by_group.iter().flat_map(|(_, topics)| topics);
    let queue_counts = all_topics.map(|topic| topic.config.read_queue_nums);
    let _memory = reserve_queue_rows(broker, principal, queue_counts)?;
    let mut list = ConsumeStatsList {
        broker_addr: Some(broker.node.address()),
        ..ConsumeStatsList::default()
    };

    let scanner = BacklogScanner::new(broker);
    for (group, topics) in topics_by_group {
        let mut group_stats = Vec::new();
        for topic in topics {
            let mut stats = ConsumeStats::default();
            add_consume_stats(broker, &scanner, &group, &topic, &mut stats)?;
            for offsets in stats.offset_table.values() {
                list.total_diff += offsets.lag();

                // Messages are in flight if they were pulled but not committed yet.
                let pull_offset = offsets.pull_offset.unwrap_or(offsets.consumer_offset);
                list.total_inflight_diff += pull_offset - offsets.consumer_offset;
            }
            group_stats.push(stats);
        }

        // If the group consumes lite topics, add one more entry with the group's total lag in these
        // topics. `LiteConsumerGroupLag` also ranks the lite topics, but no ranking is needed here.
        let min_ranking_len = 0;
        if !only_ordered_topics
            && let Some(lag) = LiteConsumerGroupLag::of(broker, &group, min_ranking_len)
        {
            group_stats.push(ConsumeStats {
                lite_lag: Some(lag.unacked_message_count),
                ..ConsumeStats::default()
            });
        }

        list.consume_stats_list
            .push(BTreeMap::from([(group, group_stats)]));
    }

    ok_keyed(request, &list)
}

/// Adds the offsets of each queue of `topic`, and the group's consumption rate, to `stats`.
///
/// Stock tools compute the lag by subtracting the consumer offset from the broker offset. Messages
/// that the group's tag filter excludes should not count as lag. So the reported consumer offset is
/// the committed offset, advanced past any excluded messages that directly follow it.
fn add_consume_stats(
    broker: &BrokerState,
    scanner: &BacklogScanner<'_>,
    group: &str,
    topic: &Topic,
    stats: &mut ConsumeStats,
) -> Result<(), RequestError> {
    let topic_name = topic.name();
    let leases = broker.pop_leases.find(group, topic_name);
    let filter = scanner.filter(group, topic_name);

    for queue_id in 0..topic.config.read_queue_nums {
        let (_, broker_offset) = broker.store.offset_range(topic_name, queue_id)?;
        let committed_offset = broker.metadata.offsets.query(group, topic_name, queue_id);
        let backlog = scanner.scan(
            (topic_name, queue_id),
            &filter,
            committed_offset.unwrap_or(0)..broker_offset,
        )?;
        let consumer_offset = backlog.first_offset;

        // The number of messages after `consumer_offset` that the filter excludes.
        let filtered_count = broker_offset - consumer_offset - backlog.message_count;

        // The pull offset is the offset after the last message that was delivered to the group. It
        // is never reported as less than the consumer offset.
        let recorded_pull_offset = broker
            .metadata
            .offsets
            .query_pull_offset(group, topic_name, queue_id)
            .unwrap_or(0)
            .max(consumer_offset);
        // A restart loses the recorded pull offset. For a group that pops, the pop leases survive
        // the restart and also show how far messages were delivered.
        let pop_offset = leases
            .as_ref()
            .and_then(|leases| next_pop_offset(leases, queue_id));
        let pull_offset = recorded_pull_offset.max(pop_offset.unwrap_or(0));

        // The store time of the last consumed message, or 0 if there is none.
        let last_timestamp = match consumer_offset {
            0 => 0,
            offset => broker
                .store
                .store_time_at(topic_name, queue_id, offset - 1)?
                .unwrap_or(0)
                .max(0),
        };

        let offsets = OffsetWrapper {
            broker_offset,
            consumer_offset,
            last_timestamp,
            pull_offset: Some(pull_offset),
            filtered_count: (filtered_count > 0).then_some(filtered_count),
        };
        stats.offset_table.insert(
            MessageQueue::new(topic_name, broker.node.name(), queue_id),
            offsets,
        );
    }

    stats.consume_tps += broker.node.stats.group_tps(topic_name, group);
    Ok(())
}

/// Returns the offset of the first message in a queue that has not been popped yet. Returns `None`
/// if the queue has no leases.
fn next_pop_offset(leases: &GroupTopicPopLeases, queue_id: i32) -> Option<i64> {
    let queue = PopQueueId {
        topic_kind: PopSourceTopicKind::Topic,
        id: queue_id,
    };
    let lease_queues = leases.lock()?;
    Some(lease_queues.queues.get(&queue)?.next_pop_offset())
}

/// QUERY_TOPIC_CONSUME_BY_WHO (300): the groups that read the topic or have offsets for it.
/// RocketMQ 5.3.3 also lists the topic's own name; this broker does not.
pub(crate) fn query_topic_consume_by_who(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let group_list = groups_of_topic(broker, request.text("topic")?);
    ok_json(&GroupList { group_list })
}

/// QUERY_CORRECTION_OFFSET (308): returns, for each queue of a topic, the smallest consumer offset
/// of all groups that are not listed in `filterGroups`. If the offset of the group `compareGroup`
/// is even smaller, the result for that queue is `i64::MAX` instead.
///
/// Upstream modifies its offset table while it responds
/// (`ConsumerOffsetManager.queryMinOffsetInAllGroup`). This broker only reads.
pub(crate) fn query_correction_offset(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let topic = request.text("topic")?;
    let compared_group = request.text("compareGroup")?;
    let excluded_groups: Vec<&str> = request.text_or_blank("filterGroups").split(',').collect();

    let offsets = &broker.metadata.offsets;
    let mut min_offsets = offsets.min_offsets(topic, &excluded_groups);
    for (queue, offset) in offsets.offsets(compared_group, topic).unwrap_or_default() {
        if let Some(min_offset) = min_offsets
            .get_mut(&queue)
            .filter(|min_offset| **min_offset > offset)
        {
            *min_offset = i64::MAX;
        }
    }

    let body = QueryCorrectionOffsetBody {
        correction_offsets: min_offsets,
    };
    ok_keyed(request, &body)
}

/// QUERY_TOPICS_BY_CONSUMER (343).
pub(crate) fn query_topics_by_consumer(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let group = request.text("group")?;
    let mut topics = broker.metadata.offsets.topics_of_group(group);
    topics.extend(ConsumerGroupTopics::of(broker, group).topics_in_statistics());
    let response = ok_json(&TopicList {
        broker_addr: Some(broker.node.address()),
        topic_list: topics,
    })?;
    super::consumer_manage::answer_peer_question(broker, request, response)
}

/// QUERY_SUBSCRIPTION_BY_CONSUMER (345).
pub(crate) fn query_subscription_by_consumer(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let group = request.text("group")?;
    let topic = request.text("topic")?;
    ok_json(&QuerySubscriptionResponseBody {
        group: group.to_owned(),
        subscription_data: subscription(broker, group, topic),
        topic: topic.to_owned(),
    })
}

fn subscription(broker: &BrokerState, group: &str, topic: &str) -> Option<SubscriptionData> {
    Some((*broker.clients.consumers.group(group)?.subscription(topic)?).clone())
}

/// QUERY_CONSUME_TIME_SPAN (303): reports four values for each queue of a topic:
///
/// - the store time of the first message;
/// - the store time of the last message;
/// - the store time of the last message that the group has consumed;
/// - the age of the oldest message that the group has not consumed.
///
/// The store time of a missing message is -1.
///
/// Reads timestamps of messages, so it may block.
pub(crate) fn query_consume_time_span(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let topic_name = request.text("topic")?;
    let group = request.text("group")?;
    let topic = broker
        .metadata
        .topics
        .get(topic_name)
        .ok_or_else(|| RequestError::topic_absent(topic_name))?;
    broker.store.load_queues([topic_name])?;
    let _memory = reserve_queue_rows(broker, principal, [topic.config.read_queue_nums])?;

    let scanner = BacklogScanner::new(broker);
    let filter = scanner.filter(group, topic_name);
    let spans = (0..topic.config.read_queue_nums)
        .map(|queue_id| queue_time_span(broker, &scanner, &filter, group, topic_name, queue_id));
    ok_json(&QueryConsumeTimeSpanBody {
        consume_time_span_set: spans.collect::<Result<_, _>>()?,
    })
}

/// Computes the values that [`query_consume_time_span`] reports for one queue. `filter` is the
/// group's filter for the topic.
fn queue_time_span(
    broker: &BrokerState,
    scanner: &BacklogScanner<'_>,
    filter: &SubscriptionFilter,
    group: &str,
    topic_name: &str,
    queue_id: i32,
) -> Result<QueueTimeSpan, RequestError> {
    let store = &broker.store;

    // The store time is -1 if there is no message at the offset.
    let store_time_at = |offset| {
        let time = store.store_time_at(topic_name, queue_id, offset);
        time.map(|time| time.unwrap_or(-1))
    };

    let max_offset = store.max_offset(topic_name, queue_id);
    let min_time = store.earliest_store_time(topic_name, queue_id)?;
    let max_time = if max_offset > 0 {
        store_time_at(max_offset - 1)?
    } else {
        -1
    };

    // Messages that the group's filter excludes count as consumed. So `next_offset` is the
    // first message at or after the committed offset that passes the filter.
    let committed_offset = broker
        .metadata
        .offsets
        .query(group, topic_name, queue_id)
        .unwrap_or(0);
    let backlog = scanner.scan((topic_name, queue_id), filter, committed_offset..max_offset)?;
    let next_offset = backlog.first_offset;

    // `consume_time` is the store time of the last consumed message, or of the oldest message if
    // none was consumed. `unconsumed_age_ms` is the age of the next message to consume.
    let consume_time = if next_offset > 0 {
        store_time_at(next_offset - 1)?
    } else {
        min_time
    };
    let unconsumed_age_ms = if backlog.message_count > 0 {
        broker.node.clock.now_ms() - store_time_at(next_offset)?
    } else {
        0
    };

    Ok(QueueTimeSpan {
        consume_time_stamp: consume_time,
        consume_time_stamp_str: Some(time_text(consume_time)),
        delay_time: unconsumed_age_ms,
        max_time_stamp: max_time,
        max_time_stamp_str: Some(time_text(max_time)),
        message_queue: MessageQueue::new(topic_name, broker.node.name(), queue_id),
        min_time_stamp: min_time,
        min_time_stamp_str: Some(time_text(min_time)),
    })
}

/// Formats a timestamp as `yyyy-MM-dd#HH:mm:ss:SSS` in local time.
fn time_text(millis: i64) -> String {
    let time = jiff::Timestamp::from_millisecond(millis)
        .unwrap_or_default()
        .to_zoned_datetime(jiff::tz::TimeZone::system());
    format!(
        "{}:{:03}",
        time.strftime("%Y-%m-%d#%H:%M:%S"),
        millis.rem_euclid(1000)
    )
}

/// CLONE_GROUP_OFFSET (314). Waits for the log, so it may block.
pub(crate) fn clone_group_offset(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    broker.change_state(|| clone_offsets(broker, principal, request))
}

/// Copies the offsets of `srcGroup` to `destGroup`. If the request names a topic, only that topic's
/// offsets are copied. Topics that `srcGroup` does not read are skipped, unless the request sets
/// `offline`.
fn clone_offsets(
    broker: &BrokerState,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let source = request.text("srcGroup")?;
    let destination = request.text("destGroup")?;
    // A user's share limits the number of stored entries, but not their size. So validate the name
    // of an unknown group, or an ordinary user could store names of any length.
    if principal.ordinary_user().is_some() && broker.metadata.groups.find(destination).is_none() {
        validate_group(destination).map_err(|error| invalid(error.to_string()))?;
    }

    let topics = match request.text_or_blank("topic") {
        "" => broker.metadata.offsets.topics_of_group(source),
        topic => BTreeSet::from([topic.to_owned()]),
    };

    let source_topics = ConsumerGroupTopics::of(broker, source);
    for topic in topics {
        if broker.metadata.topics.get(&topic).is_none() {
            tracing::warn!(
                topic,
                "skipped cloning the offsets of a topic that does not exist"
            );
        } else if !request.flag("offline") && !source_topics.reads(&topic) {
            tracing::warn!(
                topic,
                group = source,
                "skipped cloning the offsets of a topic that the online group does not subscribe to"
            );
        } else {
            let offsets = &broker.metadata.offsets;
            let config = broker.node.config();
            offsets.check_room(&config, destination, &topic)?;
            broker.admit_offsets(&config, principal.ordinary_user(), destination, &topic)?;
            offsets.clone_offset(source, destination, &topic);
        }
    }
    ok()
}

/// QUERY_CONSUME_QUEUE (321): up to `count` entries of a consume queue, starting at the queue
/// offset `index`. If the request names a consumer group, the response also contains that group's
/// subscription to the topic. Reads queue files, so it may block.
pub(crate) fn query_consume_queue(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let topic: &str = request.text("topic")?;
    let queue_id: i32 = request.number("queueId")?;
    let index: i64 = request.number("index")?;
    let count: i32 = request.number("count")?;
    let Some(queue) = broker.store.try_find_queue(topic, queue_id)? else {
        return Err(RequestError::system_error(format!(
            "{queue_id}@{topic} is not exist!"
        )));
    };

    let group = request.text_or_blank("consumerGroup");
    let mut response = QueryConsumeQueueResponseBody {
        max_queue_index: queue.max_offset(),
        min_queue_index: queue.min_offset(),
        ..QueryConsumeQueueResponseBody::default()
    };
    if !group.is_empty() {
        response.subscription_data = subscription(broker, group, topic);

        // For a group with a subscription, upstream puts the JSON of the compiled filter into
        // `filter_data`. This broker sends the text `null` instead.
        response.filter_data = Some(match &response.subscription_data {
            None => format!("{group}@{topic} is not online!"),
            Some(_) => "null".to_owned(),
        });
    }

    let max_count = usize::try_from(count.clamp(0, MAX_QUEUE_ENTRIES)).unwrap_or(0);
    let entries = broker
        .store
        .query_consume_queue(topic, queue_id, index, max_count)?;
    if entries.is_empty() {
        let remark = format!("Index {index} of {queue_id}@{topic} is not exist!");
        return Ok(RemotingCommand::response(response_code::SUCCESS)
            .json_body(&response)
            .with_remark(remark));
    }

    // The field `eval` keeps its default, false. Upstream sets it only if the subscription has a
    // compiled SQL92 filter.
    let to_queue_data = |(physic_offset, physic_size, tags_code)| ConsumeQueueData {
        physic_offset,
        physic_size,
        tags_code,
        ..ConsumeQueueData::default()
    };
    response.queue_data = Some(entries.into_iter().map(to_queue_data).collect());
    ok_json(&response)
}

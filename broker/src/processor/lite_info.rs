//! Requests with which tools inspect lite topics (upstream `LiteManagerProcessor`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::metadata::topic::Topic;
use protocol::body::*;
use protocol::header::*;
use protocol::lite::{self, LiteGroupAttributes};
use protocol::{RemotingCommand, response_code};
use store::ReadError;

use super::handler::{RequestError, RequestHandlerResult, ok, ok_json};
use crate::authorization::{Principal, inspect_resource, names_of, required_permissions};
use crate::pop::lite_lag::{LiteConsumerGroupLag, bound_parent, first_unacknowledged};
use crate::pop::pop_request::require_topic;

/// The number of subscriptions in a response to GET_LITE_CLIENT_INFO if the request sets no limit.
const DEFAULT_SUBSCRIPTIONS: i32 = 1_000;
/// The maximum number of subscriptions in a response to GET_LITE_CLIENT_INFO.
const MAX_SUBSCRIPTIONS: i32 = 10_000;
/// The maximum number of rows in a top-k list of GET_LITE_GROUP_INFO. Computing a row may require
/// reading a message from disk.
const MAX_TOP_K: i32 = 1_000;

/// GET_BROKER_LITE_INFO (200074).
pub(crate) fn get_broker_lite_info(
    broker: &Arc<BrokerState>,
    _request: &RemotingCommand,
) -> RequestHandlerResult {
    let topics = broker.metadata.topics.table();
    let parents = topics.iter().filter(|topic| is_parent(topic));
    let leases = broker.pop_leases.all();
    let leased_lite_topics = leases
        .iter()
        .filter(|leases| lite::parse_queue_name(&leases.topic).is_some());
    let light_queue_count = broker.store.light_queue_count();

    ok_json(&GetBrokerLiteInfoResponseBody {
        store_type: "default".to_owned(),
        max_lmq_num: broker.node.config().max_lmq_consume_queue_num,
        current_lmq_num: java_int(light_queue_count),
        lite_subscription_count: java_int(broker.lite_subscriptions.len()),
        order_info_count: java_int(leased_lite_topics.count()),
        cq_table_size: java_int(topics.len() + light_queue_count),
        offset_table_size: java_int(broker.metadata.offsets.light_offset_count()),
        event_map_size: java_int(broker.lite_subscriptions.ready_len()),
        topic_meta: parents
            .map(|topic| (topic.name().to_owned(), expiration_minutes(topic)))
            .collect(),
        group_meta: groups_by_parent(broker),
    })
}

/// GET_PARENT_TOPIC_INFO (200075).
pub(crate) fn get_parent_topic_info(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let GetParentTopicInfoRequestHeader { topic } = request.header()?;
    ok_json(&GetParentTopicInfoResponseBody {
        ttl: expiration_minutes(&*find_parent_topic(broker, &topic)?),
        groups: groups_by_parent(broker).remove(&topic).unwrap_or_default(),
        lmq_num: java_int(broker.store.light_queue_count()),
        lite_topic_count: java_int(broker.store.lite_queue_count(&topic)),
        topic,
    })
}

/// GET_LITE_TOPIC_INFO (200076): returns the subscribers and the offsets of one lite topic, and
/// whether the lite topic belongs on this broker group.
pub(crate) fn get_lite_topic_info(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let header: GetLiteTopicInfoRequestHeader = request.header()?;
    let lite_topic = &header.lite_topic;
    let parent_topic = find_parent_topic(broker, &header.parent_topic)?;
    let queue = broker
        .store
        .light_queue(&lite::queue_name(parent_topic.name(), lite_topic));
    let subscribers = broker
        .lite_subscriptions
        .subscribers(parent_topic.name(), lite_topic)
        .into_iter();

    // Producers choose the broker group of a lite topic by hashing its name over the parent's
    // queues.
    let owner = parent_topic
        .order_queues()
        .and_then(|queues| queues.owner(lite_topic));
    let belongs_here =
        owner.is_some_and(|(broker_group, _queue_id)| broker_group == broker.node.name());

    ok_json(&GetLiteTopicInfoResponseBody {
        subscriber: subscribers
            .map(|(group, client_id)| ClientGroup { client_id, group })
            .collect(),
        topic_offset: queue.map_or_else(TopicOffset::default, |queue| TopicOffset {
            last_update_timestamp: queue.last_store_timestamp,
            max_offset: queue.max_offset,
            min_offset: queue.min_offset,
        }),
        sharding_to_broker: belongs_here,
        parent_topic: header.parent_topic,
        lite_topic: header.lite_topic,
    })
}

/// GET_LITE_CLIENT_INFO (200077): the lite topics that a client subscribes to, and when it was last
/// active. For an unknown client, the access time and the count are -1.
pub(crate) fn get_lite_client_info(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let header: GetLiteClientInfoRequestHeader = request.header()?;
    let parent_topic = &header.parent_topic;
    let group = &header.group;
    find_parent_topic(broker, parent_topic)?;

    // A consumer group of lite topics is bound to exactly one parent topic, which must be the topic
    // in the request.
    let group_config = require_group(broker, group)?;
    let attributes = require_lite_attributes(group, &group_config)?;
    if attributes.parent_topic != parent_topic {
        let remark = format!("the group {group} is bound to another topic than {parent_topic}");
        return Err(RequestError::new(response_code::INVALID_PARAMETER, remark));
    }

    let limit = header.max_count.unwrap_or(DEFAULT_SUBSCRIPTIONS);
    let registered_client =
        broker
            .lite_subscriptions
            .client(parent_topic, group, &header.client_id);
    let client = registered_client.as_ref();
    let lite_topics = client.iter().flat_map(|client| &client.lite_topics);

    ok_json(&GetLiteClientInfoResponseBody {
        last_access_time: client.map_or(-1, |client| client.last_access_ms),
        last_consume_time: client.and_then(|c| c.last_consume_ms).unwrap_or(0),
        lite_topic_count: client.map_or(-1, |client| java_int(client.lite_topics.len())),
        lite_topic_set: lite_topics
            .take(clamp_row_count(limit, MAX_SUBSCRIPTIONS))
            .map(|name| lite::queue_name(parent_topic, name))
            .collect(),
        parent_topic: header.parent_topic,
        group: header.group,
        client_id: header.client_id,
    })
}

/// GET_LITE_GROUP_INFO (200078): returns the lag of a consumer group in the lite topic that the
/// request names. If the request names no lite topic, returns the lag in all lite topics.
///
/// This reads the timestamps of stored messages, so it may block.
pub(crate) fn get_lite_group_info(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let header: GetLiteGroupInfoRequestHeader = request.header()?;
    let group = &header.group;
    let lite_topic_name = header.lite_topic.as_ref().filter(|name| !name.is_empty());

    let group_config = require_group(broker, group)?;
    let attributes = require_lite_attributes(group, &group_config)?;

    // Check the caller's permission on the parent topic. This could not be done earlier, because
    // the parent topic comes from the group's attributes, not from the request.
    let parent_resources = [inspect_resource(attributes.parent_topic)];
    principal.check(
        request.code,
        || required_permissions(&parent_resources),
        || names_of(&parent_resources),
    )?;

    let lag = match lite_topic_name {
        Some(name) => lag_in_lite_topic(broker, group, &attributes, name)?,
        None => {
            let top_k = clamp_row_count(header.top_k.unwrap_or(0), MAX_TOP_K);
            lag_in_all_lite_topics(broker, group, top_k)?
        }
    };
    ok_json(&GetLiteGroupInfoResponseBody {
        group: group.clone(),
        parent_topic: attributes.parent_topic.to_owned(),
        lite_topic: lite_topic_name.cloned(),
        ..lag
    })
}

/// Returns a group's total lag across all its lite topics, and the `top_k` lite topics with the
/// highest lag.
fn lag_in_all_lite_topics(
    broker: &BrokerState,
    group: &str,
    top_k: usize,
) -> Result<GetLiteGroupInfoResponseBody, ReadError> {
    let lag = LiteConsumerGroupLag::of(broker, group, top_k)
        .unwrap_or_default()
        .fail_if_times_unreadable()?;
    Ok(GetLiteGroupInfoResponseBody {
        earliest_unconsumed_timestamp: lag.earliest_ms().unwrap_or(-1),
        total_lag_count: lag.unacked_message_count,
        lag_count_top_k: lag
            .top_lite_topics_by_count
            .into_iter()
            .take(top_k)
            .collect(),
        lag_timestamp_top_k: lag.top_lite_topics_by_age.into_iter().take(top_k).collect(),
        ..GetLiteGroupInfoResponseBody::default()
    })
}

/// Returns the offsets and the lag of a consumer group in the lite topic `name`.
///
/// The lag is -1 if the lite topic does not exist, and 0 if the group does not consume it. The
/// timestamp of the earliest unconsumed message is -1 if there is no such message.
fn lag_in_lite_topic(
    broker: &BrokerState,
    group: &str,
    attributes: &LiteGroupAttributes<'_>,
    name: &str,
) -> Result<GetLiteGroupInfoResponseBody, ReadError> {
    let queue_name = lite::queue_name(attributes.parent_topic, name);
    let time_at = |offset| broker.store.store_time_at(&queue_name, 0, offset);

    let without_lag = |total_lag_count| GetLiteGroupInfoResponseBody {
        earliest_unconsumed_timestamp: -1,
        total_lag_count,
        ..GetLiteGroupInfoResponseBody::default()
    };
    let Some(queue_info) = broker.store.light_queue(&queue_name) else {
        return Ok(without_lag(-1));
    };
    let Some(first_unacked) =
        first_unacknowledged(broker, group, attributes, &queue_name, queue_info)
    else {
        // The group does not consume this lite topic.
        return Ok(without_lag(0));
    };

    let offsets = OffsetWrapper {
        broker_offset: queue_info.max_offset,
        consumer_offset: first_unacked,
        last_timestamp: time_at(first_unacked - 1)?.unwrap_or(0),
        ..OffsetWrapper::default()
    };
    let lag = offsets.lag();
    let earliest_timestamp = if lag > 0 {
        time_at(first_unacked)?
    } else {
        None
    };
    Ok(GetLiteGroupInfoResponseBody {
        earliest_unconsumed_timestamp: earliest_timestamp.unwrap_or(-1),
        total_lag_count: lag,
        lite_topic_offset_wrapper: Some(offsets),
        ..GetLiteGroupInfoResponseBody::default()
    })
}

/// TRIGGER_LITE_DISPATCH (200079).
pub(crate) fn trigger_lite_dispatch(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let TriggerLiteDispatchRequestHeader { group, client_id } = request.header()?;
    let client = client_id.as_deref().filter(|id| !id.is_empty());
    let group_config = require_group(broker, &group)?;
    let attributes = require_lite_attributes(&group, &group_config)?;
    broker.dispatch_lite(attributes.parent_topic, &group, client);
    ok()
}

fn is_parent(topic: &Topic) -> bool {
    lite::is_parent(&topic.config.attributes)
}

/// Finds a topic, and fails unless it is a parent of lite topics.
fn find_parent_topic(broker: &BrokerState, name: &str) -> Result<Arc<Topic>, RequestError> {
    let topic = require_topic(broker, name)?;
    if !is_parent(&topic) {
        let remark = format!("the topic {name} has no lite topics: its message.type is not LITE");
        return Err(RequestError::new(response_code::INVALID_PARAMETER, remark));
    }
    Ok(topic)
}

fn require_group(
    broker: &BrokerState,
    group: &str,
) -> Result<Arc<SubscriptionGroupConfig>, RequestError> {
    broker.metadata.groups.find(group).ok_or_else(|| {
        let remark = format!("the group {group} does not exist");
        RequestError::new(response_code::SUBSCRIPTION_GROUP_NOT_EXIST, remark)
    })
}

/// Returns a group's lite attributes. Fails unless the group is bound to a parent topic.
fn require_lite_attributes<'a>(
    group: &str,
    config: &'a SubscriptionGroupConfig,
) -> Result<LiteGroupAttributes<'a>, RequestError> {
    LiteGroupAttributes::of(&config.attributes).ok_or_else(|| {
        let remark = format!("the group {group} has no attribute {}", lite::BIND_TOPIC);
        RequestError::new(response_code::INVALID_PARAMETER, remark)
    })
}

fn groups_by_parent(broker: &BrokerState) -> BTreeMap<String, BTreeSet<String>> {
    let mut groups: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for group in broker.metadata.groups.names() {
        if let Some(parent) = bound_parent(broker, &group) {
            groups.entry(parent).or_default().insert(group);
        }
    }
    groups
}

fn expiration_minutes(topic: &Topic) -> i32 {
    lite::expiration(&topic.config.attributes).map_or(-1, |time| java_int(time.as_secs() / 60))
}

/// Converts a count to Java's `int`, saturating at its maximum.
fn java_int(count: impl TryInto<i32>) -> i32 {
    count.try_into().unwrap_or(i32::MAX)
}

/// Limits a requested number of rows to the range from 0 to `max_count`.
fn clamp_row_count(requested_count: i32, max_count: i32) -> usize {
    usize::try_from(requested_count.min(max_count)).unwrap_or(0)
}

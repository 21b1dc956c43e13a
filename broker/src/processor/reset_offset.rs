//! INVOKE_BROKER_TO_RESET_OFFSET (222).
//!
//! As in RocketMQ 5.x, the broker resets the offsets itself. It remembers the new offset of each
//! queue, and returns that offset in response to the next pull from the queue. So no consumer needs
//! to be online during the reset.
//!
//! With `useServerSideResetOffset=false`, the clients perform the reset, as in 4.9. Every member of
//! the group receives the new offsets in request 220, drops its queues, and continues from the new
//! offsets.

use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::metadata::topic::Topic;
use memory::SMALL_BYTES;
use protocol::body::{
    MessageQueue, MessageQueueForC, MessageQueueMap, ResetOffsetBody, ResetOffsetBodyForC,
};
use protocol::json::{self, MessageQueueJsonKeyStyle};
use protocol::{CustomHeaderError, LanguageCode, RemotingCommand, request_code, response_code};
use store::{BoundaryType, ReadError};

use super::handler::{ExtFieldGetters, RequestError, RequestHandlerResult};
use super::queue_rows::reserve_queue_rows;
use crate::authorization::Principal;
use crate::pop::leases;
use crate::pull;
use crate::request_error::busy;

/// First client version that supports a reset (V3_0_7_SNAPSHOT).
pub(super) const VERSION_WITH_RESET: i32 = 28;

/// INVOKE_BROKER_TO_RESET_OFFSET (222): resets a consumer group's offsets in a topic, and returns
/// the new offsets. The broker either stores the offsets itself, or tells the group's members to
/// reset theirs.
///
/// May block, because it looks up offsets by time.
pub(crate) fn reset_offset(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let topic_name = request.text("topic")?;
    let group = request.text("group")?;
    // The timestamp is optional, because a reset on the broker may name an offset instead.
    let timestamp: Option<i64> = request.optional_number("timestamp")?;
    tracing::info!(topic = topic_name, group, timestamp, "reset offsets");

    let Some(topic) = broker.metadata.topics.get(topic_name) else {
        return Err(RequestError::new(
            response_code::TOPIC_NOT_EXIST,
            format!("Topic {topic_name} does not exist"),
        ));
    };

    let _memory = reserve_queue_rows(broker, principal, [topic.config.read_queue_nums])?;
    let new_offsets = if broker.node.config().use_server_side_reset_offset {
        reset_on_server(broker, principal, request, &topic, group, timestamp)?
    } else {
        reset_through_clients(
            broker,
            request,
            &topic,
            group,
            require_timestamp(timestamp)?,
        )?
    };

    // A queue can lose its newest messages, and then reuses their offsets for new messages. The
    // offset at which the loss began is a *fork*. A group that had read past a fork is normally
    // rewound to the fork. But the offsets of this reset already refer to the current messages, so
    // exempt the group from that rewind.
    for queue in new_offsets.keys() {
        broker
            .state_log
            .exempt_from_forks(group, topic.name(), queue.queue_id);
    }

    let body = ResetOffsetBody {
        offset_table: new_offsets,
    };
    Ok(
        RemotingCommand::response(response_code::SUCCESS).with_body(json::to_vec(
            &body,
            MessageQueueJsonKeyStyle::for_language(request.language),
        )),
    )
}

type ResetOffsetTable = MessageQueueMap<i64>;

fn require_timestamp(timestamp: Option<i64>) -> Result<i64, CustomHeaderError> {
    timestamp.ok_or_else(|| CustomHeaderError::missing("timestamp"))
}

/// Resets a consumer group's offsets on the broker, as RocketMQ 5.x does. Returns the new offsets.
fn reset_on_server(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    request: &RemotingCommand,
    topic: &Topic,
    group: &str,
    timestamp: Option<i64>,
) -> Result<ResetOffsetTable, RequestError> {
    if broker.metadata.groups.find(group).is_none() {
        return Err(RequestError::new(
            response_code::SUBSCRIPTION_GROUP_NOT_EXIST,
            format!("Group {group} does not exist"),
        ));
    }

    // The reset may add offsets, so check the limit on the number of stored offsets.
    let config = broker.node.config();
    broker
        .metadata
        .offsets
        .check_room(&config, group, topic.name())?;
    broker.admit_offsets(&config, principal.ordinary_user(), group, topic.name())?;
    let new_offsets = requested_offsets(broker, request, topic, timestamp)?;
    if new_offsets.is_empty() {
        return Err(RequestError::system_error("No queues to reset."));
    }

    // The reset also ends the *leases* of popped messages, which keep these messages invisible to
    // other consumers. A new master loads the leases from the log. Wait for that load, because it
    // would otherwise restore the leases that are ended below.
    leases::block_until_loaded(broker)?;

    // Commit the new offset of each queue, so that the response to the next pull returns that
    // offset. Also end the queue's leases. `change_state` then blocks until these changes are
    // durable.
    let durability_result = broker.change_state(|| {
        let offsets = &broker.metadata.offsets;
        for (queue, new_offset) in new_offsets.iter() {
            offsets.assign_reset(group, topic.name(), queue.queue_id, *new_offset);
            leases::reset(broker, group, topic.name(), queue.queue_id, *new_offset);
        }
        Ok::<(), RequestError>(())
    });

    // Wake the waiting pulls even if the reset has not become durable, because it is already in
    // effect in memory.
    for queue in new_offsets.keys() {
        pull::wake(broker, topic.name(), queue.queue_id);
    }
    durability_result?;
    Ok(new_offsets)
}

/// Returns the offsets to which the request resets a group: for the queue that the request names,
/// or for all queues of the topic if it names no queue.
///
/// For a single queue, the request may give an explicit offset. Otherwise the offset is looked up
/// by `timestamp`, which is then required. A negative value in the field "queueId" or "offset"
/// means that the field is absent.
fn requested_offsets(
    broker: &BrokerState,
    request: &RemotingCommand,
    topic: &Topic,
    timestamp: Option<i64>,
) -> Result<ResetOffsetTable, RequestError> {
    let queue_id: i32 = request.number_or("queueId", -1)?;
    let explicit_offset: i64 = request.number_or("offset", -1)?;
    let mut new_offsets = ResetOffsetTable::default();

    if queue_id < 0 {
        for id in 0..topic.config.read_queue_nums {
            let new_offset =
                offset_by_time(broker, topic.name(), id, require_timestamp(timestamp)?)?;
            new_offsets.insert(message_queue(broker, topic, id), new_offset);
        }
        return Ok(new_offsets);
    }

    // The request names a single queue.
    if queue_id >= topic.config.read_queue_nums {
        return Err(RequestError::system_error(format!(
            "Queue {queue_id} of topic {} does not exist",
            topic.name()
        )));
    }

    let new_offset = if explicit_offset >= 0 {
        let (min, max) = broker.store.offset_range(topic.name(), queue_id)?;
        if explicit_offset < min || explicit_offset > max + 1 {
            return Err(RequestError::system_error(format!(
                "Target offset {explicit_offset} not in consume queue range [{min}-{max}]"
            )));
        }
        explicit_offset
    } else {
        offset_by_time(
            broker,
            topic.name(),
            queue_id,
            require_timestamp(timestamp)?,
        )?
    };
    new_offsets.insert(message_queue(broker, topic, queue_id), new_offset);
    Ok(new_offsets)
}

/// Tells the members of a consumer group to reset their offsets, as RocketMQ 4.9 does. Returns the
/// new offsets.
///
/// The members commit the new offsets themselves. So the group must be online, and all its members
/// must support the request. The group must also have a committed offset in each queue.
fn reset_through_clients(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
    topic: &Topic,
    group: &str,
    timestamp: i64,
) -> Result<ResetOffsetTable, RequestError> {
    let is_forced = request.flag("isForce");
    let mut new_offsets = ResetOffsetTable::default();
    for queue_id in 0..topic.config.read_queue_nums {
        let Some(committed) = broker.metadata.offsets.query(group, topic.name(), queue_id) else {
            return Err(RequestError::system_error(format!(
                "THe consumer group <{group}> not exist"
            )));
        };
        let offset_at_time = offset_by_time(broker, topic.name(), queue_id, timestamp)?;
        // Only a forced reset may move the offset forward, which skips messages.
        let new_offset = if is_forced {
            offset_at_time
        } else {
            offset_at_time.min(committed)
        };
        new_offsets.insert(message_queue(broker, topic, queue_id), new_offset);
    }

    let members = broker
        .clients
        .consumers
        .group(group)
        .map(|members| members.members())
        .unwrap_or_default();
    if members.is_empty() {
        return Err(RequestError::new(
            response_code::CONSUMER_NOT_ONLINE,
            format!(
                "Consumer not online, so can not reset offset, Group: {group} Topic: {} Timestamp: {timestamp}",
                topic.name()
            ),
        ));
    }
    if let Some(outdated_member) = members
        .iter()
        .find(|member| member.version < VERSION_WITH_RESET)
    {
        return Err(RequestError::system_error(format!(
            "the client does not support this feature. version={}",
            outdated_member.version
        )));
    }

    let reset_request = RemotingCommand::request(request_code::RESET_CONSUMER_CLIENT_OFFSET)
        .with_ext("topic", topic.name())
        .with_ext("group", group)
        .with_ext("timestamp", timestamp.to_string())
        .with_ext("isForce", is_forced.to_string());
    for member in members {
        let Some(connection) = broker.clients.connections.get(member.connection_id) else {
            continue;
        };
        let body = body_for(member.language, &new_offsets);

        // A reset must not be dropped silently. If it fails here, it can be repeated. The
        // reservation only tests for room, because the connection charges its output itself. Up to
        // `SMALL_BYTES` of unsent output need no room.
        if body.len() + connection.unsent_bytes() > SMALL_BYTES {
            let responses = &connection.memory().responses;
            drop(responses.try_reserve(body.len()).ok_or_else(busy)?);
        }
        connection.oneway(reset_request.clone().with_body(body));
    }
    Ok(new_offsets)
}

/// Encodes the new offsets for a client. C++ clients expect a list. All other clients expect a map
/// whose keys are queues.
fn body_for(language: LanguageCode, targets: &ResetOffsetTable) -> Vec<u8> {
    if language == LanguageCode::Cpp {
        let entry = |(queue, offset): (&MessageQueue, &i64)| MessageQueueForC {
            broker_name: queue.broker_name.clone(),
            offset: *offset,
            queue_id: queue.queue_id,
            topic: queue.topic.clone(),
        };
        let body = ResetOffsetBodyForC {
            offset_table: targets.iter().map(entry).collect(),
        };
        return json::to_vec(&body, MessageQueueJsonKeyStyle::Escaped);
    }

    json::to_vec(
        &ResetOffsetBody {
            offset_table: targets.clone(),
        },
        MessageQueueJsonKeyStyle::for_language(language),
    )
}

fn message_queue(broker: &BrokerState, topic: &Topic, queue_id: i32) -> MessageQueue {
    MessageQueue::new(topic.name(), broker.node.name(), queue_id)
}

/// Returns a queue's offset at `timestamp`, or its end if `timestamp` is negative.
fn offset_by_time(
    broker: &BrokerState,
    topic: &str,
    queue_id: i32,
    timestamp: i64,
) -> Result<i64, ReadError> {
    if timestamp < 0 {
        let (_, max) = broker.store.offset_range(topic, queue_id)?;
        Ok(max)
    } else {
        broker
            .store
            .offset_by_time(topic, queue_id, timestamp, BoundaryType::Lower)
    }
}

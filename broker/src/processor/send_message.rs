//! Handles SEND_MESSAGE (10), SEND_MESSAGE_V2 (310) and SEND_BATCH_MESSAGE (320). Translates each
//! request into a call of [`put`](crate::send::put), and the result of that call into a response.
//!
//! A message is appended to the log in memory as soon as its request is read. One read from the
//! socket can contain several requests. After all of them are handled, [`finish`] passes their
//! responses to [`crate::append::group_commit`].

use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::ack::{PendingSendAck, SendAck, SendAckPayload};
use broker_core::metadata::topic::Topic;
use bytes::BytesMut;
use memory::MemoryReservation;
use protocol::request_code;
use protocol::response_code;
use protocol::send::SendHeader;
use remoting::Connection;
use remoting::server::RemotingRequestView;
use tokio::time::Instant;

use super::handler::RequestError;
use super::{RemotingConnectionState, pop, queue_load};
use crate::append::static_topics::translate_send;
use crate::authorization::Principal;
use crate::context::BrokerContext;
use crate::request_error::busy;
use crate::send::backlog_shares::{PacingStep, must_wait_for_replication};
use crate::send::put::{
    AppendedMessage, MessageAppender, ProducerHandle, ProducerSendRequest, ResolvedTopic,
    wait_for_new_topic,
};
use crate::send::quotas::SendNotAppendedReason;

/// The first client version (V3_4_9) for which the broker honors the request's `maxReconsumeTimes`
/// field.
const VERSION_MAX_RECONSUME_TIMES: i32 = 121;
/// The estimated memory of a task that waits until a new topic is registered.
const WAITING_TASK_BYTES: usize = 2 << 10;

/// A send response that must also wait until the name servers know the message's topic.
pub(super) struct AckAwaitingRoute {
    pending: PendingSendAck,
    topic: Arc<Topic>,
    /// The memory for the wait, if the sender is an ordinary user.
    memory: Option<Arc<MemoryReservation>>,
}

/// Checks the message or batch of one send request, and appends it to the log. [`finish`] sends the
/// response later.
///
/// A request is deferred and tried again later if it exceeds a quota, needs a [cold
/// queue](crate::cold_queues), [must wait for replication](must_wait_for_replication), or arrives
/// during a master election. For any other refusal, the error response is written to `out`
/// immediately.
pub(super) fn send(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    principal: &Principal,
    local: &mut RemotingConnectionState,
    request: &RemotingRequestView<'_>,
    out: &mut BytesMut,
) {
    // While the sender must wait for replication, its sends are *paced*: `local.pacing` decides
    // whether this send is retried after a pause, refused, or served anyway.
    let config = local.config.get_or_insert_with(|| broker.node.config());
    if must_wait_for_replication(broker, config, principal) {
        let is_oneway = request.header.is_oneway();
        match local
            .pacing
            .step(request.frame_len, is_oneway, Instant::now())
        {
            PacingStep::Pause(pause) => {
                // If an earlier attempt has charged the send to its quotas, the retry must not
                // charge it again.
                local.throttled_sends.keep_charge_if_charged();
                return connection.defer_request(pause);
            }
            PacingStep::Refuse => {
                let refusal = busy();
                broker.node.metrics.failed_sends.record(refusal.code);
                return refusal.write_send(broker, request, out);
            }
            PacingStep::Serve => {}
        }
    } else {
        local.pacing.end_wait();
    }

    // `local`, the connection's state, caches the configuration and the topic table. Take both out
    // and put them back at the end, because cloning the `Arc`s would update their reference counts
    // for each message.
    let config = local.config.take().unwrap_or_else(|| broker.node.config());
    let topic_table = local
        .topics
        .take()
        .unwrap_or_else(|| broker.metadata.topics.snapshot());

    // The ack epoch changes when the log may have lost records. The response carries the epoch from
    // before the append, so that such a loss can be detected.
    let ack_epoch = broker.pending_send_acks.epoch();

    let appender = MessageAppender {
        broker,
        config: &config,
        topics: &topic_table,
    };

    // Parse, authorize and append the send.
    //
    // A send to a static topic names a logical queue. `translate_send` puts the physical queue into
    // `header`. The response must name the logical queue, so keep it in `logical_queue`.
    let mut logical_queue = None;
    let result = SendHeader::parse(&request.header)
        .map_err(|error| SendNotAppendedReason::Refused(RequestError::from(error)))
        .and_then(|mut header| {
            if topic_table.has_static_topics() {
                logical_queue = translate_send(&topic_table, request, &mut header)?;
            }
            let send_request = principal.authorize(ProducerSendRequest {
                request_code: request.header.code,
                header: &header,
                body: request.body,
                is_batch: header.batch || request.header.code == request_code::SEND_BATCH_MESSAGE,
                uses_max_reconsume_times: request.header.version >= VERSION_MAX_RECONSUME_TIMES,
                in_flight_bytes: if request.header.is_oneway() {
                    0
                } else {
                    request.frame_len
                },
                connection_in_flight_bytes: connection.in_flight(),
                quota_permits: &local.quota_permits,
                throttle_mode: local.throttled_sends.mode(request.header.is_oneway()),
            })?;
            if local.excess_route_wait_memory.strong_count() > 0 && !request.header.is_oneway() {
                return Err(busy().into());
            }
            appender.put(&mut local.put_buffers, &send_request)
        });

    // Queue the response, defer the request, or refuse it.
    let mut has_created_topic = false;
    match result {
        Ok(mut stored) => {
            stored.queue_id = logical_queue.unwrap_or(stored.queue_id);
            has_created_topic = matches!(stored.topic, ResolvedTopic::Made(_));
            local.needs_commit_log_write = true;
            if !request.header.is_oneway() {
                queue_ack(broker, principal, local, request, stored, ack_epoch);
            }
        }
        // A quota delays the send. Unlike the other cases, do not put the configuration and the
        // topic table back into `local`, because both may change during the delay.
        Err(SendNotAppendedReason::Deferred(delay)) => {
            return local.throttled_sends.defer(connection, request, delay);
        }
        Err(SendNotAppendedReason::Refused(error)) => {
            // If the only obstacle is a cold queue, load that queue instead of refusing the send.
            let Err(refusal) =
                queue_load::defer_if_cold(broker, connection, principal, local, error)
            else {
                // The request is deferred until its queue is loaded. It has already been charged to
                // its quotas, so the retry must not be charged again.
                return local.throttled_sends.keep_charge();
            };

            // During a master election, hold the send and try it again, instead of refusing it.
            if refusal.is_not_master
                && let Some(delay) = election_hold_delay(broker, local)
            {
                return connection.defer_request(delay);
            }

            broker.node.metrics.failed_sends.record(refusal.code);
            refusal.write_send(broker, request, out);
        }
    }

    // Put the configuration and the topic table back into `local`. But if this send has created a
    // topic, the table lacks that topic, so let the next request take a new snapshot.
    local.config = Some(config);
    if !has_created_topic {
        local.topics = Some(topic_table);
    }
}

/// Returns how long to hold a send while the group elects a master, instead of refusing the send.
/// Returns `None` if no new master can be expected, or if the client has waited long enough.
#[inline]
fn election_hold_delay(
    broker: &BrokerState,
    local: &mut RemotingConnectionState,
) -> Option<Duration> {
    if !broker.node.elects_master() || broker.clients.forwarding.has_no_successor() {
        return None;
    }
    local.forwarder.hold(broker)
}

/// Queues the response to a send whose message was stored. The response waits until the message is
/// as durable as its acknowledgement level requires. If the name servers do not know the topic yet,
/// the response also waits until the topic is registered with them.
///
/// `ack_epoch` is the epoch that was read before the append. A different epoch later means that the
/// log may have lost the message.
fn queue_ack(
    broker: &BrokerState,
    principal: &Principal,
    local: &mut RemotingConnectionState,
    request: &RemotingRequestView<'_>,
    stored: AppendedMessage<'_>,
    ack_epoch: u64,
) {
    let appended = stored.appended;
    let payload = match stored.handle {
        Some(ProducerHandle::Transaction(id)) => SendAckPayload::HalfMessage(id),
        Some(ProducerHandle::Recall(handle)) => SendAckPayload::TimerMessage(handle),
        // The response to a batch needs the log position of every message. `SendAck` has the first
        // position, so the payload has the others.
        None if appended.records.len() > 1 => {
            SendAckPayload::Batch(appended.records[1..].iter().map(|r| r.phy_offset).collect())
        }
        None => SendAckPayload::Message,
    };

    let pending = PendingSendAck {
        level: stored.ack_level,
        ack: SendAck {
            opaque: request.header.opaque,
            serialize_type: request.serialize_type,
            response_code: stored.response_code,
            queue_id: stored.queue_id,
            queue_offset: appended.queue_offset,
            phy_offset: appended.phy_offset,
            payload,
            end_phy_offset: appended.end_phy_offset,
            request_bytes: request.frame_len,
            received_at: request.received,
            ack_epoch_at_append: ack_epoch,
        },
    };

    if stored.was_topic_known_to_namesrv {
        local.pending_acks.push(pending);
    } else {
        let memory = charge_route_wait(broker, principal, local, appended.records.len());
        local.has_deferred_responses = true;
        local.acks_awaiting_topic_route.push(AckAwaitingRoute {
            pending,
            topic: Arc::clone(&stored.topic),
            memory,
        });
    }
}

/// Charges an ordinary user for a response that waits until its topic is registered. The response
/// holds the log positions of `message_count` messages.
///
/// These messages are stored already, so the charge is made even if the user's share is full. The
/// connection then accepts no sends until this wait has ended.
#[cold]
fn charge_route_wait(
    broker: &BrokerState,
    principal: &Principal,
    local: &mut RemotingConnectionState,
    message_count: usize,
) -> Option<Arc<MemoryReservation>> {
    let pool = &principal.user_memory(broker)?.decoded_requests;
    let bytes = WAITING_TASK_BYTES + message_count * size_of::<u64>();
    if let Some(memory) = pool.try_reserve(bytes) {
        return Some(Arc::new(memory));
    }

    let excess_memory = Arc::new(pool.charge(bytes));
    local.excess_route_wait_memory = Arc::downgrade(&excess_memory);
    Some(excess_memory)
}

/// Finishes the requests that arrived in one read from the socket. Stores the changes that these
/// requests made to pop leases, and then passes the responses to the group commit. If a response
/// must wait until a new topic is registered, a separate task sends that response.
pub(super) fn finish(
    context: &BrokerContext,
    connection: &Arc<Connection>,
    local: &mut RemotingConnectionState,
    out: &mut BytesMut,
) {
    if !std::mem::take(&mut local.needs_commit_log_write) {
        return;
    }

    if std::mem::take(&mut local.has_deferred_responses) {
        let broker = &context.state;
        for awaiting in local.acks_awaiting_topic_route.drain(..) {
            respond_when_registered(broker, connection, awaiting);
        }
        pop::store_lease_changes(
            broker,
            &mut local.lease_changes,
            &mut local.pending_acks,
            out,
        );
    }

    context
        .group_commit
        .enqueue(connection, &mut local.pending_acks);
}

/// Responds to a send whose topic was just created. The response waits until the new topic is
/// recorded in the commit log and registered with the name servers. A spawned task does the
/// waiting, so that the connection's other requests are not delayed.
fn respond_when_registered(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    awaiting: AckAwaitingRoute,
) {
    let level = awaiting.pending.level;
    let mut response = awaiting.pending.ack;

    // The request is in flight during the wait, which limits the number of a connection's tasks.
    let waiting_bytes = response.request_bytes + WAITING_TASK_BYTES;
    connection.begin_waiting(waiting_bytes);

    let event_loop = &broker.event_loop;
    let broker = Arc::clone(broker);
    let connection = Arc::clone(connection);
    event_loop.spawn_in_share(connection.memory().time_share, async move {
        // The response must also wait until the record of the new topic is durable. That record
        // ends at the log position `topic_end`. `None` means that the record could not be appended.
        // A crash may then lose the message, so warn the producer with `FLUSH_DISK_TIMEOUT`.
        match wait_for_new_topic(&broker, &awaiting.topic).await {
            Some(topic_end) => response.end_phy_offset = response.end_phy_offset.max(topic_end),
            None => response.response_code = response_code::FLUSH_DISK_TIMEOUT,
        }
        connection.end_waiting(waiting_bytes);
        drop(awaiting.memory);

        // If the log is already as durable as `level` requires, `queue_unless_ready` hands the
        // response back, and this task sends it. Otherwise the response is queued and sent later.
        let reached_offset = || broker.durable_offset(level);
        if let Some(response) = broker.pending_send_acks.queue_unless_ready(
            level,
            &connection,
            response,
            reached_offset,
        ) {
            let mut out = BytesMut::new();
            let remark = None;
            let id_buffer = &mut String::new();
            broker.pending_send_acks.encoder().write(
                &mut out,
                &response,
                response.response_code,
                remark,
                id_buffer,
            );
            connection.send_encoded(&out);
            let latency = response.received_at.elapsed();
            response.record(&broker.node.metrics, response.response_code, latency);
        } else if let Some(reason) = broker.store.poisoned() {
            // The store has failed, so the response that was just queued would wait forever.
            broker.pending_send_acks.fail_all(&reason);
        }
    });
}

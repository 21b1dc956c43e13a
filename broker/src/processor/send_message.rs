//! SEND_MESSAGE (10), SEND_MESSAGE_V2 (310), SEND_BATCH_MESSAGE (320): translates requests for
//! [`put`](crate::send::put) and its results into responses.
//!
//! A message is appended to the log's memory while its request is read. [`finish`] then passes the
//! responses of all requests of one socket read to [`crate::append::group_commit`].

use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::ack::{PendingSendAck, SendAck, SendAckLevel, SendAckPayload};
use broker_core::metadata::topic::Topic;
use bytes::BytesMut;
use protocol::request_code;
use protocol::response_code;
use protocol::send::SendHeader;
use remoting::Connection;
use remoting::server::RemotingRequestView;

use super::handler::RequestError;
use super::{RemotingConnectionState, pop};
use crate::append::static_topics::translate_send;
use crate::authorization::Principal;
use crate::context::BrokerContext;
use crate::send::put::{
    AppendedMessage, MessageAppender, ProducerHandle, ProducerSendRequest, ResolvedTopic,
    wait_for_new_topic,
};
use crate::send::quotas::SendNotAppendedReason;

/// First client version whose `maxReconsumeTimes` is used (V3_4_9).
const VERSION_MAX_RECONSUME_TIMES: i32 = 121;

/// Checks the message or batch of one send request, and appends it to the log. [`finish`] sends the
/// response later.
///
/// A send that exceeds a quota, or arrives during a master election, is deferred. Any other refusal
/// is written to `out` immediately.
pub(super) fn send(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    principal: &Principal,
    local: &mut RemotingConnectionState,
    request: &RemotingRequestView<'_>,
    out: &mut BytesMut,
) {
    // `config` and `topics` are taken out of `local` and put back below. Cloning the `Arc`s would
    // change their reference counts for each message.
    let config = local.config.take().unwrap_or_else(|| broker.node.config());
    let topic_table = local
        .topics
        .take()
        .unwrap_or_else(|| broker.metadata.topics.snapshot());

    let epoch = broker.pending_send_acks.epoch();
    let appender = MessageAppender {
        broker,
        config: &config,
        topics: &topic_table,
    };

    // A send to a static topic names a logical queue. The message is stored in the physical queue,
    // but the response must name the logical one.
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
                connection_in_flight_bytes: connection.in_flight(),
                quota_permits: &local.quota_permits,
                throttle_mode: local.throttled_sends.mode(request.header.is_oneway()),
            })?;
            appender.put(&mut local.put_buffers, &send_request)
        });

    let mut has_created_topic = false;
    match result {
        Ok(mut stored) => {
            stored.queue_id = logical_queue.unwrap_or(stored.queue_id);
            has_created_topic = matches!(stored.topic, ResolvedTopic::Made(_));
            local.needs_commit_log_write = true;
            if !request.header.is_oneway() {
                queue_ack(local, request, stored, epoch);
            }
        }
        // A quota makes the send wait. Return without putting the configuration and topics back,
        // because they may change during the wait.
        Err(SendNotAppendedReason::Deferred(delay)) => {
            return local
                .throttled_sends
                .defer(broker, connection, request, delay);
        }
        Err(SendNotAppendedReason::Refused(refusal)) => {
            // During a master election, hold the request instead of refusing it, unless this broker
            // is shutting down without a successor.
            if refusal.is_not_master
                && broker.node.elects_master()
                && !broker.clients.forwarding.is_last_master()
                && let Some(delay) = local.forwarder.hold(broker)
            {
                return connection.defer_request(delay);
            }

            broker.node.metrics.failed_sends.record(refusal.code);
            refusal.write_send(broker, request, out);
        }
    }

    local.config = Some(config);
    // If this call created a topic, the next request must take a new snapshot, which contains it.
    if !has_created_topic {
        local.topics = Some(topic_table);
    }
}

/// Queues the response to a stored message until the message is as durable as its level requires.
/// If the name servers do not know the topic yet, the response also waits for its registration.
fn queue_ack(
    local: &mut RemotingConnectionState,
    request: &RemotingRequestView<'_>,
    stored: AppendedMessage<'_>,
    ack_epoch: u64,
) {
    let appended = stored.appended;
    let payload = match stored.handle {
        Some(ProducerHandle::Transaction(id)) => SendAckPayload::HalfMessage(id),
        Some(ProducerHandle::Recall(handle)) => SendAckPayload::TimerMessage(handle),
        // The response to a batch also needs the positions of the messages after the first.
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
        local.has_deferred_responses = true;
        local
            .acks_awaiting_topic_route
            .push((pending, Arc::clone(&stored.topic)));
    }
}

/// Passes the responses of one socket read to the group commit, after storing the lease changes of
/// that read. Responses that wait for the registration of a new topic get their own tasks.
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
        for (PendingSendAck { level, ack }, topic) in local.acks_awaiting_topic_route.drain(..) {
            respond_when_registered(broker, connection, level, ack, topic);
        }
        pop::finish(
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

/// Sends the response to a message whose topic was just created, once the topic is logged and
/// registered with the name servers. A separate task does this, so that the connection's other
/// requests need not wait.
fn respond_when_registered(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    level: SendAckLevel,
    mut response: SendAck,
    topic: Arc<Topic>,
) {
    let broker = Arc::clone(broker);
    let connection = Arc::clone(connection);
    runtime::task::spawn(async move {
        // The response must also wait for the topic's record in the log. If the topic could not be
        // logged, tell the producer that the message may be lost in a crash.
        match wait_for_new_topic(&broker, &topic).await {
            Some(topic_end) => response.end_phy_offset = response.end_phy_offset.max(topic_end),
            None => response.response_code = response_code::FLUSH_DISK_TIMEOUT,
        }

        // If the log has already reached `level`, `wait` returns the response, and it is sent here.
        // Otherwise the table of pending acknowledgements keeps it and sends it later.
        let reached_offset = || broker.reached(level);
        if let Some(response) =
            broker
                .pending_send_acks
                .wait(level, &connection, response, reached_offset)
        {
            let mut out = BytesMut::new();
            let id_buffer = &mut String::new();
            broker.pending_send_acks.encoder().write(
                &mut out,
                &response,
                response.response_code,
                None,
                id_buffer,
            );
            connection.send_encoded(&out);
            let latency = response.received_at.elapsed();
            response.record(&broker.node.metrics, response.response_code, latency);
        } else if let Some(reason) = broker.store.poisoned() {
            // The store has failed, so the log will never reach the response that was just queued.
            broker.pending_send_acks.fail_all(&reason);
        }
    });
}

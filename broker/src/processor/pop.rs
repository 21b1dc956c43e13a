//! Serves the requests of consumers that pop (5.x): POP_MESSAGE (200050), ACK_MESSAGE (200051),
//! BATCH_ACK_MESSAGE (200151), CHANGE_MESSAGE_INVISIBLETIME (200053), PEEK_MESSAGE (200052),
//! NOTIFICATION (200054), POLLING_INFO (200055), POP_LITE_MESSAGE (200070).
//!
//! The rules are in [`mod@pop`] and [`leases`]. All acknowledgements that arrive in one socket read
//! are stored in a single record.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use broker_core::BrokerState;
use broker_core::ack::{PendingSendAck, SendAckPayload};
use broker_core::pop::handle::ReceiptHandle;
use broker_core::pop::queue::{MAX_BATCH, PopBatchId};
use broker_core::pop::record::PopLeaseRecordEncoder;
use broker_core::pop::{PopQueueId, PopSourceTopicKind};
use broker_core::quota::ConnectionQuotaPermits;
use bytes::{Bytes, BytesMut};
use config::broker::BrokerConfig;
use protocol::body::BatchAckMessageRequestBody;
use protocol::command::OwnedCorrelationFields;
use protocol::header::{
    AckMessageRequestHeader, ChangeInvisibleTimeRequestHeader, ChangeInvisibleTimeResponseHeader,
    NotificationRequestHeader, NotificationResponseHeader, PeekMessageRequestHeader,
    PollingInfoRequestHeader, PollingInfoResponseHeader, PopLiteMessageRequestHeader,
    PopMessageRequestHeader, PopMessageResponseHeader,
};
use protocol::message::{MessageRecord, property, records, set_property};
use protocol::namespace::Namespace;
use protocol::remark::shorten_remark;
use protocol::{RemotingCommand, json, request_code, response_code};
use remoting::Connection;
use remoting::server::RemotingRequestView;
use tokio::time::Instant;

use super::deferred::{self, DeferredResponseContext};
use super::handler::{RequestError, RequestHandlerResult};
use super::{BACKPRESSURE_PAUSE, MIN_REQUEST_WEIGHT, RemotingConnectionState, queue_load};
use crate::authorization::{Authorized, Principal};
use crate::cold_queues::require_loaded;
use crate::pop::consume_request::ConsumeAuthorizationRequest;
use crate::pop::leases::{self, InvisibleTimeChange, PoppedMessageId};
use crate::pop::pop_request::{
    self, PopOptions, receipt_handle, require_master, require_topic, revive_queue_id,
    validate_common,
};
use crate::pop::{
    self, EmptyPopReason, MessageWaitOutcome, PopAttemptOutcome, PopResult, PoppedQueueBatch,
    ValidatedPopRequest,
};

/// Value of `initMode` for a group that begins at the last message.
const FROM_LAST: i32 = 1;
/// The longest long-poll time of a pop. Clients ask for 15 to 20 s.
const MAX_POLL: Duration = Duration::from_secs(120);
/// The grace period, in milliseconds, for a pop that arrives after its poll time has already
/// expired. A pop that is later than this is rejected.
const TOO_LATE_MS: i64 = 500;
/// The maximum number of bits that are read from a batch acknowledgement's bit set. Each bit stands
/// for one offset, counted from the first message.
const MAX_BITS: usize = 1 << 16;
/// The memory limit for the message ids in one BATCH_ACK_MESSAGE. It is enough for about 100,000
/// messages.
const MAX_BATCH_ACK_BYTES: usize = 4 << 20;

/// Serves POP_MESSAGE and POP_LITE_MESSAGE.
///
/// A popped message is *leased*: it is invisible to other consumers for a while. If messages are
/// available in memory, this function leases them at once, and the response waits until the lease
/// is in the log. Otherwise a separate task waits for messages or reads them from disk.
pub(super) fn pop(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    principal: &Principal,
    local: &mut RemotingConnectionState,
    request: &RemotingRequestView<'_>,
    out: &mut BytesMut,
) {
    // Responses that wait for the log use up a memory budget. If the budget is exhausted and this
    // connection has such responses, pause the connection; the request is served again after the
    // pause. A connection without waiting responses may continue, because a small response needs no
    // room in the budget.
    let has_waiting_responses = connection.in_flight() > 0 || !local.pending_acks.is_empty();
    if has_waiting_responses && principal.memory(broker).responses.is_exhausted() {
        return connection.defer_request(BACKPRESSURE_PAUSE);
    }

    let config = local.config.get_or_insert_with(|| broker.node.config());
    let validated = read_header(request).and_then(|(header, lite_client_id)| {
        let connection_id_and_permits = (connection.id(), &local.quota_permits);
        validate_pop(
            broker,
            config,
            principal,
            &header,
            lite_client_id.as_deref(),
            connection_id_and_permits,
        )
    });
    let (pop_request, poll_time) = match validated {
        Ok(validated) => validated,
        Err(error) => return error.write(request, out),
    };

    let reply_context = DeferredResponseContext::of(request);
    match pop::attempt(broker, &pop_request) {
        PopAttemptOutcome::Popped(popped) => {
            let durability = popped.durability;
            let payload = SendAckPayload::Frame(Box::new(pop_response(
                broker,
                &pop_request,
                *popped,
                request.namespace(),
                &reply_context.correlation,
            )));
            local.needs_commit_log_write = true;
            local
                .pending_acks
                .push(reply_context.pending(payload, durability));
        }
        PopAttemptOutcome::Refused(error) => error.write(request, out),
        PopAttemptOutcome::NoMessages if poll_time.is_zero() && broker.pop_leases.is_loaded() => {
            // No message is available and the consumer does not want to wait, so respond at once.
            // This arm requires `is_loaded`, because `NoMessages` is also returned while the broker
            // is still loading the existing leases. That case goes to the next arm.
            empty_response(&pop_request, response_code::POLLING_TIMEOUT)
                .reply_to(request)
                .encode(out);
        }
        // The pop has to wait or needs more attempts, so a separate task completes it.
        PopAttemptOutcome::NoMessages
        | PopAttemptOutcome::TryAgain
        | PopAttemptOutcome::MoreQueues(_)
        | PopAttemptOutcome::NeedsQueues
        | PopAttemptOutcome::NeedsDisk(_)
        | PopAttemptOutcome::NeedsMemory(_) => {
            let event_loop = &broker.event_loop;
            let time_share = principal.memory(broker).time_share;
            let broker = Arc::clone(broker);
            let connection = Arc::clone(connection);
            let deadline = reply_context.received_at + poll_time;
            let namespace = request.namespace().cloned();
            event_loop.spawn_in_share(time_share, async move {
                let pop_request = Arc::new(pop_request);
                let namespace = namespace.as_ref();
                wait_and_respond(
                    &broker,
                    &connection,
                    pop_request,
                    namespace,
                    &reply_context,
                    deadline,
                )
                .await;
            });
        }
    }
}

/// Completes a pop that has to wait for messages or read from disk, and sends its response. If the
/// consumer has disconnected in the meantime, no response is sent. The popped messages are then
/// released, so that they are redelivered soon.
async fn wait_and_respond(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    pop_request: Arc<ValidatedPopRequest>,
    namespace: Option<&Namespace>,
    reply_context: &DeferredResponseContext,
    deadline: Instant,
) {
    let popping = pop::pop(broker, &pop_request, deadline, || connection.is_open());
    let result = runtime::blocking::forbid_blocking(popping).await;

    let send = |response: RemotingCommand| {
        connection.send(&response.reply_to(&reply_context.correlation));
    };
    match result {
        Ok(popped) if !connection.is_open() => {
            pop::release_undelivered(broker, &pop_request, &popped);
        }
        Ok(popped) => {
            let durability = popped.durability;
            let frame = pop_response(
                broker,
                &pop_request,
                popped,
                namespace,
                &reply_context.correlation,
            );
            let pending = reply_context.pending(SendAckPayload::Frame(Box::new(frame)), durability);
            deferred::respond(broker, connection, pending);
        }
        Err(EmptyPopReason::Refused(error)) => send(RemotingCommand::from(error)),
        Err(EmptyPopReason::NoMessages) => {
            send(empty_response(&pop_request, response_code::POLLING_TIMEOUT))
        }
        Err(EmptyPopReason::TooManyWaiting) => {
            send(empty_response(&pop_request, response_code::POLLING_FULL))
        }
    }
}

/// Decodes the header of a pop. A POP_LITE_MESSAGE request is converted to an ordered pop, and the
/// request's client id is returned too.
fn read_header(
    request: &RemotingRequestView<'_>,
) -> Result<(PopMessageRequestHeader, Option<String>), RequestError> {
    if request.header.code == request_code::POP_MESSAGE {
        return Ok((request.header.header()?, None));
    }
    let lite: PopLiteMessageRequestHeader = request.header.header()?;
    let header = PopMessageRequestHeader {
        consumer_group: lite.consumer_group,
        topic: lite.topic,
        queue_id: -1,
        max_msg_nums: lite.max_msg_num,
        invisible_time: lite.invisible_time,
        poll_time: lite.poll_time,
        born_time: lite.born_time,
        order: Some(true),
        attempt_id: lite.attempt_id,
        ..PopMessageRequestHeader::default()
    };
    Ok((header, Some(lite.client_id)))
}

/// Authorizes and validates a pop request. Returns the validated request and its long-poll time.
///
/// `lite_client_id` is set for a pop of lite topics. The last parameter has the id and the quota
/// permits of the connection on which the request arrived.
fn validate_pop(
    broker: &Arc<BrokerState>,
    config: &BrokerConfig,
    principal: &Principal,
    header: &PopMessageRequestHeader,
    lite_client_id: Option<&str>,
    (connection_id, quota_permits): (u64, &ConnectionQuotaPermits),
) -> Result<(ValidatedPopRequest, Duration), RequestError> {
    let group = &header.consumer_group;
    let topic = &header.topic;
    let code = if lite_client_id.is_some() {
        request_code::POP_LITE_MESSAGE
    } else {
        request_code::POP_MESSAGE
    };
    let authorized = principal.authorize(ConsumeAuthorizationRequest::new(code, group, topic))?;

    // Reject a request that took so long to arrive that its consumer has probably stopped waiting.
    // `born_time` is the time at which the consumer sent the request.
    let now = broker.node.clock.now_ms();
    let is_late = header.born_time > 0
        && header.born_time.saturating_add(header.poll_time) < now.saturating_sub(TOO_LATE_MS);
    if is_late {
        return Err(RequestError::new(
            response_code::POLLING_TIMEOUT,
            format!(
                "the broker[{}] pop message is timeout too much",
                broker.node.settings.advertised_ip
            ),
        ));
    }
    if usize::try_from(header.max_msg_nums).is_ok_and(|count| count > MAX_BATCH) {
        return Err(RequestError::new(
            response_code::INVALID_PARAMETER,
            format!(
                "the broker[{}] pop message's num is greater than {MAX_BATCH}",
                broker.node.settings.advertised_ip
            ),
        ));
    }

    let is_ordered = header.order.unwrap_or(false);
    let options = PopOptions {
        queue_id: header.queue_id,
        max_count: header.max_msg_nums,
        invisible_ms: header.invisible_time,
        filter_type_and_expression: (
            header.exp_type.as_deref().unwrap_or_default(),
            header.exp.as_deref().unwrap_or_default(),
        ),
        new_group_starts_from_last: header.init_mode == FROM_LAST,
        order_attempt_id: is_ordered
            .then(|| header.attempt_id.as_deref().unwrap_or_default().into()),
        connection_id,
        lite_client_id,
        quota_permits,
    };
    let validated = pop_request::validate(broker, config, &authorized, options)?;

    let poll_time = Duration::from_millis(u64::try_from(header.poll_time).unwrap_or(0));
    Ok((validated, poll_time.min(MAX_POLL)))
}

/// Builds a response without messages. It still has the header fields, which Java's consumer needs.
fn empty_response(job: &ValidatedPopRequest, code: i32) -> RemotingCommand {
    let header = PopMessageResponseHeader {
        invisible_time: job.invisible_ms,
        revive_qid: revive_queue_id(job),
        ..PopMessageResponseHeader::default()
    };
    RemotingCommand::error(code, "NO_MESSAGE_IN_QUEUE").with_header(&header)
}

/// Appends a queue's entry to a semicolon-separated list in the response header. An entry has the
/// form `<topic kind> <queue id> <value>`.
fn push_entry(list: &mut String, queue: PopQueueId, value: std::fmt::Arguments<'_>) {
    if !list.is_empty() {
        list.push(';');
    }
    let PopQueueId { topic_kind, id } = queue;
    let _ = write!(list, "{} {id} {value}", topic_kind as u8);
}

/// Encodes the response frame that carries the popped messages.
fn pop_response(
    broker: &BrokerState,
    pop_request: &ValidatedPopRequest,
    popped: PopResult,
    namespace: Option<&Namespace>,
    reply: &OwnedCorrelationFields,
) -> Bytes {
    let header = pop_response_header(pop_request, &popped);

    // Consumers do not know the retry topics of pops, so records from such a topic are rewritten to
    // name the original topic.
    let is_retry = |batch: &PoppedQueueBatch| batch.queue.topic_kind != PopSourceTopicKind::Topic;
    let record_bytes: Bytes = if popped.batches.iter().any(is_retry) {
        rewrite_retry_records(broker, pop_request, &popped).into()
    } else {
        popped.records.freeze()
    };

    // A client in a namespace must get the topic names without that namespace.
    let body = match namespace {
        Some(namespace) => namespace.strip_records(&record_bytes).into(),
        None => record_bytes,
    };

    let frame = RemotingCommand::response(response_code::SUCCESS)
        .with_remark("FOUND")
        .with_header(&header)
        .with_body(body)
        .reply_to(reply)
        .to_frame();

    // The frame counts against the memory budget for responses until it is sent. Use the memory
    // that the pop has reserved, or charge the budget now if the pop has no reservation.
    let charge = || pop_request.memory(broker).responses.charge(frame.len());
    popped.memory.unwrap_or_else(charge).attach(frame)
}

/// Builds the response header of a successful pop.
///
/// The header has up to three lists, each with entries for every batch. The lists depend on the
/// kind of pop:
///
/// - An ordinary pop has the start offsets and the message offsets.
/// - An ordered pop has these two lists, and also the reconsume counts.
/// - A pop of lite topics has only the reconsume counts.
#[inline]
fn pop_response_header(
    pop_request: &ValidatedPopRequest,
    popped: &PopResult,
) -> PopMessageResponseHeader {
    let is_lite = pop_request.lite_client.is_some();
    let mut start_offsets = String::new();
    let mut message_offsets = String::new();
    let mut reconsume_counts = String::new();

    for popped_batch in &popped.batches {
        if is_lite {
            push_lite_reconsume_times(&mut reconsume_counts, popped_batch);
            continue;
        }

        push_entry(
            &mut start_offsets,
            popped_batch.queue,
            format_args!("{}", popped_batch.batch.start_offset),
        );

        push_entry(
            &mut message_offsets,
            popped_batch.queue,
            format_args!("{}", comma_separated(&popped_batch.offsets)),
        );

        let is_ordered = pop_request.order_attempt_id.is_some();
        if is_ordered {
            push_reconsume_times(&mut reconsume_counts, popped_batch);
        }
    }

    PopMessageResponseHeader {
        pop_time: popped.pop_time,
        invisible_time: pop_request.invisible_ms,
        revive_qid: revive_queue_id(pop_request),
        rest_num: popped.remaining_count,
        start_offset_info: (!is_lite).then_some(start_offsets),
        msg_offset_info: (!is_lite).then_some(message_offsets),
        order_count_info: (!reconsume_counts.is_empty()).then_some(reconsume_counts),
    }
}

#[inline]
fn comma_separated(offsets: &[i64]) -> String {
    let mut list = String::new();
    for offset in offsets {
        let comma = if list.is_empty() { "" } else { "," };
        let _ = write!(list, "{comma}{offset}");
    }
    list
}

/// Appends to `counts` how many times each message of an ordered batch was delivered before.
///
/// There is one entry for the queue and one for each message
/// (`<topic kind> qo<queue id>%<offset> <count>`). A consumer looks for the message's entry first,
/// and then for the queue's entry. Early 5.0 clients apply the queue's entry to all messages, so
/// that entry holds the smallest count of the batch (upstream `ConsumerOrderInfoManager.update`).
fn push_reconsume_times(counts: &mut String, batch: &PoppedQueueBatch) {
    let min_count = batch.reconsume_times.iter().min().copied().unwrap_or(0);
    push_entry(counts, batch.queue, format_args!("{min_count}"));
    let topic_kind = batch.queue.topic_kind as u8;
    for (offset, repeats) in batch.offsets.iter().zip(&batch.reconsume_times) {
        let _ = write!(
            counts,
            ";{topic_kind} qo{}%{offset} {repeats}",
            batch.queue.id
        );
    }
}

/// Appends to `counts` how many times each message of a lite topic was delivered before. There is
/// exactly one entry for each message: `0 qo0%<offset> <count>` for a redelivery, and just `0`
/// otherwise.
fn push_lite_reconsume_times(counts: &mut String, batch: &PoppedQueueBatch) {
    for (index, offset) in batch.offsets.iter().enumerate() {
        let separator = if counts.is_empty() { "" } else { ";" };
        let _ = match batch.reconsume_times.get(index) {
            Some(repeats @ 1..) => write!(counts, "{separator}0 qo0%{offset} {repeats}"),
            _ => write!(counts, "{separator}0"),
        };
    }
}

/// Returns the popped records as a response body. Records from retry topics are rewritten, and all
/// other records are copied unchanged.
///
/// Consumers do not know about the retry topics of pops, so a rewritten record carries the name of
/// the original topic. A consumer normally derives the *receipt handle*, with which it acknowledges
/// a message, from the record and the response header. The changed topic name makes that
/// impossible, so a rewritten record also carries its complete handle in the property `POP_CK`.
fn rewrite_retry_records(
    broker: &BrokerState,
    pop_request: &ValidatedPopRequest,
    popped: &PopResult,
) -> Vec<u8> {
    // Rewritten records are longer, so reserve some extra room.
    let mut body = Vec::with_capacity(popped.records.len() + 1024);
    for batch in &popped.batches {
        let bytes = &popped.records[batch.record_byte_range.clone()];
        if batch.queue.topic_kind == PopSourceTopicKind::Topic {
            body.extend_from_slice(bytes);
            continue;
        }

        // This batch comes from a retry topic. Keep the original bytes of each record, in case it
        // cannot be rewritten.
        let mut remaining_bytes = bytes;
        for record in records(bytes).map_while(Result::ok) {
            let (original_bytes, following_bytes) = remaining_bytes.split_at(record.size);
            remaining_bytes = following_bytes;

            let handle = receipt_handle(broker, pop_request, batch, record.queue_offset);
            let mut properties = record.properties.to_vec();
            let handle_text = handle.to_string();
            set_property(&mut properties, property::POP_CK, handle_text.as_bytes());
            let rewritten = MessageRecord {
                topic: pop_request.topic.name().as_bytes(),
                properties: &properties,
                ..MessageRecord::from(&record)
            };

            let encoded = rewritten.encode(&mut body);
            if let Err(error) = encoded {
                // Send the record unchanged. The consumer then has no handle to acknowledge the
                // message, so the message is redelivered after its invisible time.
                tracing::warn!(%error, "a retried message has no room for its handle");
                body.extend_from_slice(original_bytes);
            }
        }
    }
    body
}

/// A batch id that no lease has.
const UNMATCHABLE_BATCH_ID: PopBatchId = PopBatchId {
    start_offset: -1,
    pop_time: -1,
};

/// The owner of the leases that a request changes.
struct LeaseOwner {
    /// The consumer group and the topic for which the request was authorized.
    consumer: Authorized<ConsumeAuthorizationRequest<'static>>,
    /// The lite topic, if the leases belong to one.
    lite_topic: Option<String>,
}

/// A request that changes leases.
enum LeaseRequest {
    /// Acknowledges messages. They are grouped by the owner of their leases.
    Acknowledge(Vec<(LeaseOwner, Vec<PoppedMessageId>)>),
    /// Changes a message's invisible time.
    ChangeInvisibleTime {
        owner: LeaseOwner,
        message: PoppedMessageId,
        time_change: InvisibleTimeChange,
        /// The revive queue id in the message's receipt handle.
        revive_queue_id: i32,
    },
}

/// Lease changes that are not stored yet, together with the responses that must wait until the
/// changes are stored.
#[derive(Default)]
pub(super) struct PendingPopLeaseChanges {
    writer: PopLeaseRecordEncoder,
    responses: Vec<(DeferredResponseContext, SendAckPayload)>,
}

impl PendingPopLeaseChanges {
    /// Applies `request` to the leases in memory. The resulting changes and the response are kept
    /// in `self` until the changes are stored.
    #[inline]
    fn add(
        &mut self,
        broker: &BrokerState,
        request: &LeaseRequest,
        reply_context: DeferredResponseContext,
    ) {
        let payload = request.execute(broker, &reply_context.correlation, &mut self.writer);
        self.responses.push((reply_context, payload));
    }
}

/// Serves ACK_MESSAGE, BATCH_ACK_MESSAGE and CHANGE_MESSAGE_INVISIBLETIME. Each of them ends or
/// changes *leases*, which keep popped messages invisible to other consumers.
///
/// This function changes the leases in memory. It collects the changes and the responses in
/// `local`, which is the state of the connection. After all requests of one socket read have been
/// served, [`store_lease_changes`] stores the changes and queues the responses. If the request is
/// refused, the response is written to `out` at once.
pub(super) fn change_leases(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    principal: &Principal,
    local: &mut RemotingConnectionState,
    request: &RemotingRequestView<'_>,
    out: &mut BytesMut,
) {
    let code = request.header.code;
    let lease_request = match read_lease_request(broker, principal, request) {
        Ok(lease_request) => lease_request,
        Err(error) => {
            // A request that has failed only because its queue is cold is deferred until the queue
            // is loaded.
            if let Err(refusal) =
                queue_load::defer_if_cold(broker, connection, principal, local, error)
            {
                super::respond_inline(&lease_refusal(code, refusal).reply_to(request), out);
            }
            return;
        }
    };

    let reply_context = DeferredResponseContext::of(request);

    // In the usual case, the leases are loaded and can be changed at once.
    if broker.pop_leases.is_loaded() {
        local
            .lease_changes
            .add(broker, &lease_request, reply_context);
        local.needs_commit_log_write = true;
        local.has_deferred_responses = true;
        return;
    }

    // The leases are still being loaded after a start or a master change, so the request has to
    // wait in a task of its own. A waiting request counts against the memory budget. If the budget
    // has no room, the connection delivers the request to this function again after a pause.
    let request_bytes = (request.frame_len + lease_request.heap_bytes()).max(MIN_REQUEST_WEIGHT);
    let Some(reservation) = principal
        .memory(broker)
        .requests
        .try_reserve_spare(request_bytes)
    else {
        return connection.defer_request(BACKPRESSURE_PAUSE);
    };

    let event_loop = &broker.event_loop;
    let time_share = principal.memory(broker).time_share;
    let broker = Arc::clone(broker);
    let connection = Arc::clone(connection);
    event_loop.spawn_in_share(time_share, async move {
        let _reservation = reservation;
        leases::wait_until_loaded(&broker).await;

        let mut changes = PendingPopLeaseChanges::default();
        changes.add(&broker, &lease_request, reply_context);

        // If storing succeeds, the response goes to `pending_acks`, where it waits for the log. If
        // storing fails, an error response goes to `out`.
        let mut out = BytesMut::new();
        let mut pending_acks = Vec::new();
        store_lease_changes(&broker, &mut changes, &mut pending_acks, &mut out);
        connection.send_encoded(&out);
        for pending in pending_acks {
            deferred::respond(&broker, &connection, pending);
        }
    });
}

fn lease_refusal(code: i32, error: RequestError) -> RemotingCommand {
    let response = RemotingCommand::from(error);
    match code {
        // Java's client reads the header fields even from an error response.
        request_code::CHANGE_MESSAGE_INVISIBLETIME => {
            response.with_header(&ChangeInvisibleTimeResponseHeader::default())
        }
        _ => response,
    }
}

/// Stores, in a single record, the lease changes of all requests that arrived in one socket read.
/// On success, the responses are added to `pending_acks`. If storing fails, error responses are
/// written to `out`.
pub(super) fn store_lease_changes(
    broker: &Arc<BrokerState>,
    changes: &mut PendingPopLeaseChanges,
    pending_acks: &mut Vec<PendingSendAck>,
    out: &mut BytesMut,
) {
    if changes.responses.is_empty() {
        return;
    }

    let store_result = leases::store_for_response(broker, &mut changes.writer);
    for (reply_context, payload) in changes.responses.drain(..) {
        match &store_result {
            Ok(_) if reply_context.correlation.oneway => {}
            Ok(durability) => pending_acks.push(reply_context.pending(payload, *durability)),
            Err(error) => {
                let response = RemotingCommand::from(error.clone());
                super::respond_inline(&response.reply_to(&reply_context.correlation), out);
            }
        }
    }
}

/// Decodes and authorizes a request that changes leases, before the request is forwarded to the
/// master. The check must happen here, because an Apache master would serve the request with this
/// broker's permissions.
///
/// The request is also validated, and the validation may fail because this broker is not the
/// master. That error is ignored, because it occurs only after the authorization has passed.
pub(super) fn authorize_lease_change(
    broker: &BrokerState,
    principal: &Principal,
    request: &RemotingRequestView<'_>,
) -> Result<(), RequestError> {
    match read_lease_request(broker, principal, request) {
        Err(refused) if !refused.is_not_master => Err(refused),
        _ => Ok(()),
    }
}

/// Decodes, authorizes and validates a request that changes leases.
fn read_lease_request(
    broker: &BrokerState,
    principal: &Principal,
    request: &RemotingRequestView<'_>,
) -> Result<LeaseRequest, RequestError> {
    let code = request.header.code;
    let fields = match code {
        request_code::ACK_MESSAGE => SingleLeaseFields::of_ack(request.header.header()?),
        request_code::CHANGE_MESSAGE_INVISIBLETIME => {
            SingleLeaseFields::of_change(request.header.header()?)
        }
        _ => {
            let acks = read_batch_acks(principal, request.body)?;
            require_master(broker)?;
            return Ok(LeaseRequest::Acknowledge(acks));
        }
    };
    fields.validate(broker, principal, code)
}

/// The fields of ACK_MESSAGE or CHANGE_MESSAGE_INVISIBLETIME, which both concern one message.
struct SingleLeaseFields {
    group: String,
    /// The topic as the client names it, which may be a retry topic.
    topic: String,
    queue_id: i32,
    offset: i64,
    receipt_handle: String,
    lite_topic: Option<String>,
    /// `None` for an acknowledgement.
    time_change: Option<InvisibleTimeChange>,
}

impl SingleLeaseFields {
    #[inline]
    fn of_ack(header: AckMessageRequestHeader) -> Self {
        Self {
            group: header.consumer_group,
            topic: header.topic,
            queue_id: header.queue_id,
            offset: header.offset,
            receipt_handle: header.extra_info,
            lite_topic: header.lite_topic,
            time_change: None,
        }
    }

    #[inline]
    fn of_change(header: ChangeInvisibleTimeRequestHeader) -> Self {
        Self {
            group: header.consumer_group,
            topic: header.topic,
            queue_id: header.queue_id,
            offset: header.offset,
            receipt_handle: header.extra_info,
            lite_topic: header.lite_topic,
            time_change: Some(InvisibleTimeChange {
                duration_ms: header.invisible_time,
                keeps_reconsume_times: header.suspend.unwrap_or(false),
            }),
        }
    }

    /// Authorizes this request, checks that it names a valid message, and converts it to a
    /// [`LeaseRequest`]. `code` is the request code.
    ///
    /// The request is about a popped message, which is *leased* to its consumer. A request with a
    /// `time_change` changes how long the lease keeps the message invisible. A request without a
    /// `time_change` acknowledges the message, which ends the lease.
    #[inline]
    fn validate(
        self,
        broker: &BrokerState,
        principal: &Principal,
        code: i32,
    ) -> Result<LeaseRequest, RequestError> {
        let Self {
            group,
            topic,
            queue_id,
            offset,
            receipt_handle,
            lite_topic,
            time_change,
        } = self;

        // Permissions apply to the original topic, even for a message from a retry topic. The
        // receipt handle says which kind of topic the message is from.
        //
        // An invalid handle is reported only after the other checks. Until then, assume an ordinary
        // topic.
        let parsed_handle = receipt_handle.parse::<ReceiptHandle>();
        let topic_kind = parsed_handle
            .as_ref()
            .map_or(PopSourceTopicKind::Topic, |handle| handle.queue.topic_kind);
        let original_topic = topic_kind
            .original_topic(&group, &topic)
            .unwrap_or(&topic)
            .to_owned();
        let consumer = principal.authorize(ConsumeAuthorizationRequest::new(
            code,
            group,
            original_topic,
        ))?;
        require_master(broker)?;

        // For a message of a lite topic, check only that the parent topic exists. For any other
        // message, check that its offset lies within its queue.
        let lite_topic = lite_topic.filter(|name| !name.is_empty());
        if lite_topic.is_some() {
            require_topic(broker, &topic)?;
        } else {
            let stored_topic = topic_kind.topic(&consumer.group, &consumer.topic);

            // An acknowledgement may name the end offset of the queue, but a change of the
            // invisible time must name an existing message.
            let min_distance_to_end = if time_change.is_some() { 1 } else { 0 };
            check_queue_offset(broker, &stored_topic, queue_id, offset, min_distance_to_end)?;
        }
        let handle = parsed_handle.map_err(|_| {
            RequestError::system_error(format!(
                "{:?} is not the handle of a popped message",
                shorten_remark(&receipt_handle)
            ))
        })?;

        // Leases are looked up by the id of the popped batch. A handle from another broker may
        // happen to have the same batch id as a lease on this broker, but must not affect that
        // lease. So a handle from another broker gets an id that matches no lease.
        let is_own_handle = *handle.broker_name == *broker.node.name();
        let batch = if is_own_handle {
            handle.batch
        } else {
            UNMATCHABLE_BATCH_ID
        };
        let message = PoppedMessageId {
            queue: PopQueueId {
                topic_kind,
                id: queue_id,
            },
            batch,
            offset,
        };

        let owner = LeaseOwner {
            consumer,
            lite_topic,
        };
        Ok(match time_change {
            Some(time_change) => LeaseRequest::ChangeInvisibleTime {
                owner,
                message,
                time_change,
                revive_queue_id: handle.revive_queue_id,
            },
            None => LeaseRequest::Acknowledge(vec![(owner, vec![message])]),
        })
    }
}

/// Checks that the queue exists and that `offset` lies within it. The offset must be at least
/// `min_distance_to_end` before the end of the queue.
fn check_queue_offset(
    broker: &BrokerState,
    stored_topic: &str,
    queue_id: i32,
    offset: i64,
    min_distance_to_end: i64,
) -> Result<(), RequestError> {
    let topic = require_topic(broker, stored_topic)?;
    if !(0..topic.config.read_queue_nums).contains(&queue_id) {
        return Err(RequestError::new(
            response_code::MESSAGE_ILLEGAL,
            format!(
                "queueId[{queue_id}] is illegal, topic:[{stored_topic}] topicConfig.readQueueNums:[{}]",
                topic.config.read_queue_nums
            ),
        ));
    }

    require_loaded(broker, &topic, queue_id)?;
    let (min, max) = broker.store.offset_range(stored_topic, queue_id)?;
    if !(min..=max - min_distance_to_end).contains(&offset) {
        return Err(RequestError::new(
            response_code::NO_MESSAGE,
            format!(
                "offset is illegal, key:{stored_topic}@{queue_id}, commit:{offset}, store:{min}~{max}"
            ),
        ));
    }
    Ok(())
}

/// Decodes and authorizes the body of BATCH_ACK_MESSAGE, and returns the acknowledged messages of
/// each of its entries.
///
/// Each entry names one popped batch, and has a base64-encoded bitmap. Bit `i` of the bitmap
/// acknowledges the message at the batch's start offset plus `i`. Bits are counted from the lowest
/// bit of the first byte.
fn read_batch_acks(
    principal: &Principal,
    body: &[u8],
) -> Result<Vec<(LeaseOwner, Vec<PoppedMessageId>)>, RequestError> {
    let body: BatchAckMessageRequestBody = json::from_request(body).map_err(|error| {
        RequestError::system_error(format!("the acknowledgements cannot be read: {error}"))
    })?;
    if body.acks.is_empty() {
        return Err(RequestError::new(response_code::NO_MESSAGE, "no messages"));
    }

    let mut acks = Vec::new();
    let mut total_bytes = 0;
    for ack in body.acks {
        let topic_kind = match &*ack.retry {
            "1" => PopSourceTopicKind::Retry,
            "2" => PopSourceTopicKind::RetryV2,
            _ => PopSourceTopicKind::Topic,
        };
        let bitmap = STANDARD.decode(&ack.bit_set).map_err(|_| {
            let excerpt = shorten_remark(&ack.bit_set);
            RequestError::system_error(format!("{excerpt:?} is no set of bits in base64"))
        })?;
        let is_set = |index: &usize| bitmap[index / 8] & (1 << (index % 8)) != 0;

        let queue = PopQueueId {
            topic_kind,
            id: ack.queue_id,
        };
        let batch = PopBatchId {
            start_offset: ack.start_offset,
            pop_time: ack.pop_time,
        };
        let message_at_bit = |index: usize| PoppedMessageId {
            queue,
            batch,
            offset: batch.start_offset.saturating_add(index as i64),
        };

        let code = request_code::BATCH_ACK_MESSAGE;
        let consumer = principal.authorize(ConsumeAuthorizationRequest::new(
            code,
            ack.consumer_group,
            ack.topic,
        ))?;

        let bit_count = bitmap.len().saturating_mul(8).min(MAX_BITS);
        let set_bits = (0..bit_count).filter(is_set);
        let messages: Vec<_> = set_bits.map(message_at_bit).collect();

        // Each set bit expands to a whole message id, so a small request can take much memory once
        // it is decoded. Limit that memory.
        total_bytes += size_of::<LeaseOwner>() + size_of_val(&*messages);
        if total_bytes > MAX_BATCH_ACK_BYTES {
            let remark = "too many acknowledgements in one request";
            return Err(RequestError::new(response_code::INVALID_PARAMETER, remark));
        }
        let owner = LeaseOwner {
            consumer,
            lite_topic: None,
        };
        acks.push((owner, messages));
    }
    Ok(acks)
}

impl LeaseRequest {
    /// Returns the heap memory that the request uses. The names of groups and topics are not
    /// counted, because they are already included in the length of the request's frame.
    fn heap_bytes(&self) -> usize {
        let Self::Acknowledge(acks) = self else {
            return 0;
        };
        let list_sizes = acks.iter().map(|(_, messages)| size_of_val(&**messages));
        size_of_val(&**acks) + list_sizes.sum::<usize>()
    }

    /// Applies this request to the leases in memory, encodes the changes into `writer`, and returns
    /// the content of the response. As in upstream, an unknown or expired receipt handle is not an
    /// error.
    fn execute(
        &self,
        broker: &BrokerState,
        reply: &OwnedCorrelationFields,
        writer: &mut PopLeaseRecordEncoder,
    ) -> SendAckPayload {
        match self {
            Self::Acknowledge(acks) => {
                for (owner, messages) in acks {
                    leases::acknowledge_all(
                        broker,
                        &owner.consumer,
                        owner.lite_topic.as_deref(),
                        messages,
                        writer,
                        |_outcome| {},
                    );
                }
                SendAckPayload::Done
            }
            Self::ChangeInvisibleTime {
                owner,
                message,
                time_change,
                revive_queue_id,
            } => {
                let change_result = leases::change_invisible_time(
                    broker,
                    &owner.consumer,
                    owner.lite_topic.as_deref(),
                    *message,
                    *time_change,
                    writer,
                );
                let new_batch = match change_result {
                    Ok(new_batch) => new_batch,
                    Err(error) => {
                        let code = request_code::CHANGE_MESSAGE_INVISIBLETIME;
                        let refusal = lease_refusal(code, error).reply_to(reply);
                        return SendAckPayload::Frame(Box::new(refusal.to_frame().freeze()));
                    }
                };

                // The consumer builds its new receipt handle from this header. Changing the
                // invisible time has moved the message to `new_batch`, so the header carries the
                // pop time of that batch. `new_batch` is `None` if the lease no longer exists. The
                // header then carries the current time instead.
                let now = || broker.node.clock.now_ms();
                let header = ChangeInvisibleTimeResponseHeader {
                    pop_time: new_batch.map_or_else(now, |batch_id| batch_id.pop_time),
                    invisible_time: time_change.duration_ms,
                    revive_qid: *revive_queue_id,
                };
                let response = RemotingCommand::response(response_code::SUCCESS)
                    .with_header(&header)
                    .reply_to(reply);
                SendAckPayload::Frame(Box::new(response.to_frame().freeze()))
            }
        }
    }
}

/// PEEK_MESSAGE (200052): returns a group's next messages without leasing them. May read from disk.
pub(crate) fn peek_message(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let header: PeekMessageRequestHeader = request.header()?;
    let group = &*header.consumer_group;
    let topic = &*header.topic;
    let config = broker.node.config();

    let authorized =
        principal.authorize(ConsumeAuthorizationRequest::new(request.code, group, topic))?;
    let mut job = validate_common(broker, &config, &authorized, header.queue_id, None)?;
    job.max_count = usize::try_from(header.max_msg_nums).unwrap_or(0);

    let (record_bytes, remaining_count) = pop::peek(broker, &job);
    let (code, remark) = if record_bytes.is_empty() {
        (response_code::PULL_NOT_FOUND, "NO_MESSAGE_IN_QUEUE")
    } else {
        (response_code::SUCCESS, "FOUND")
    };
    let response_header = PopMessageResponseHeader {
        rest_num: remaining_count,
        ..PopMessageResponseHeader::default()
    };
    Ok(RemotingCommand::error(code, remark)
        .with_header(&response_header)
        .with_body(record_bytes.freeze()))
}

/// NOTIFICATION (200054): waits until a message is available for a group to pop, or until the poll
/// time is over. The response says whether there is a message, and whether too many requests were
/// waiting.
pub(super) async fn notification(
    broker: Arc<BrokerState>,
    principal: Principal,
    request: RemotingCommand,
) -> RequestHandlerResult {
    let code = request.code;
    let header = request.header::<NotificationRequestHeader>()?;
    drop(request);

    let group = &*header.consumer_group;
    let topic = &*header.topic;
    let is_ordered = header.order.unwrap_or(false);
    let attempt_id = is_ordered.then(|| header.attempt_id.as_deref().unwrap_or_default().into());

    let config = broker.node.config();
    let authorized = principal.authorize(ConsumeAuthorizationRequest::new(code, group, topic))?;
    let mut job = validate_common(&broker, &config, &authorized, header.queue_id, attempt_id)?;
    if let (Some(kind), Some(expression)) = (&header.exp_type, &header.exp) {
        pop_request::set_filter(&broker, &config, &mut job, (kind, expression))?;
    }

    let poll_time = Duration::from_millis(u64::try_from(header.poll_time).unwrap_or(0));
    let outcome = pop::wait_for_message(&broker, &job, poll_time.min(MAX_POLL)).await;
    let response_header = NotificationResponseHeader {
        has_msg: outcome == MessageWaitOutcome::Available,
        polling_full: outcome == MessageWaitOutcome::TooManyWaiting,
    };
    Ok(RemotingCommand::response(response_code::SUCCESS).with_header(&response_header))
}

/// POLLING_INFO (200055): how many consumers of a group wait for a message.
pub(crate) fn polling_info(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let header: PollingInfoRequestHeader = request.header()?;
    require_topic(broker, &header.topic)?;
    let group = &*header.consumer_group;
    let topic = &*header.topic;

    let waiting_count = broker
        .suspended_polls
        .waiting_pop_count(group, topic, header.queue_id);
    let response_header = PollingInfoResponseHeader {
        polling_num: i32::try_from(waiting_count).unwrap_or(i32::MAX),
    };
    Ok(RemotingCommand::response(response_code::SUCCESS).with_header(&response_header))
}

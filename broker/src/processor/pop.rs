//! Messages that are popped (5.x): POP_MESSAGE (200050), ACK_MESSAGE (200051), BATCH_ACK_MESSAGE
//! (200151), CHANGE_MESSAGE_INVISIBLETIME (200053), PEEK_MESSAGE (200052), NOTIFICATION (200054),
//! POLLING_INFO (200055), POP_LITE_MESSAGE (200070).
//!
//! The rules are in [`pop`] and [`leases`]. Acknowledgements of one socket read are stored in one
//! record.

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
use broker_core::pop::{PopSourceTopicKind, PopTopicKindAndQueueId};
use broker_core::quota::ConnectionQuotaPermits;
use bytes::{Bytes, BytesMut};
use config::broker::BrokerConfig;
use protocol::body::BatchAckMessageRequestBody;
use protocol::command::OwnedRequestCorrelationFields;
use protocol::header::{
    AckMessageRequestHeader, ChangeInvisibleTimeRequestHeader, ChangeInvisibleTimeResponseHeader,
    NotificationRequestHeader, NotificationResponseHeader, PeekMessageRequestHeader,
    PollingInfoRequestHeader, PollingInfoResponseHeader, PopLiteMessageRequestHeader,
    PopMessageRequestHeader, PopMessageResponseHeader,
};
use protocol::message::{MessageRecord, property, records, set_property};
use protocol::namespace::Namespace;
use protocol::{RemotingCommand, json, request_code, response_code};
use remoting::Connection;
use remoting::server::RemotingRequestView;
use tokio::time::Instant;

use super::deferred::{self, DeferredResponseContext};
use super::handler::{RequestError, RequestHandlerResult};
use super::{BACKPRESSURE_PAUSE, MIN_REQUEST_WEIGHT, RemotingConnectionState};
use crate::authorization::{Authorized, Principal};
use crate::pop::consume_request::ConsumeAuthorizationRequest;
use crate::pop::leases::{self, InvisibleTimeChange, PoppedMessageId};
use crate::pop::pop_request::{
    self, PopOptions, handle, job, on_master, revive_queue_id, topic_of,
};
use crate::pop::{
    self, EmptyPopReason, PopAttemptOutcome, PopResult, PoppedQueueBatch, ValidatedPopRequest,
};

/// Value of `initMode` for a group that begins at the last message.
const FROM_LAST: i32 = 1;
/// Longest wait that a pop may ask for. Clients ask for 15 to 20 s.
const MAX_POLL: Duration = Duration::from_secs(120);
/// A request that was on its way for this much longer than its consumer waits is not served.
const TOO_LATE_MS: i64 = 500;
/// Highest distance from the first message in a batch of acknowledgements.
const MAX_BITS: usize = 1 << 16;
/// Limit of the memory for the messages that one batch names: enough for about 100,000.
const MAX_BATCH_ACK_BYTES: usize = 4 << 20;

/// Serves POP_MESSAGE and POP_LITE_MESSAGE. If there is no message in memory, a task of its own
/// waits or reads from disk.
pub(super) fn pop(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    principal: &Principal,
    local: &mut RemotingConnectionState,
    request: &RemotingRequestView<'_>,
    out: &mut BytesMut,
) {
    // A small response needs room in the budget only if others of its connection wait for the log.
    let has_waiting_responses = connection.in_flight() > 0 || !local.pending_acks.is_empty();
    if has_waiting_responses && broker.node.memory.responses.is_exhausted() {
        return connection.defer_request(BACKPRESSURE_PAUSE);
    }
    let config = local.config.get_or_insert_with(|| broker.node.config());
    let checked = read_header(request).and_then(|(header, lite_client)| {
        let from = (connection.id(), &local.quota_permits);
        check(
            broker,
            config,
            principal,
            &header,
            lite_client.as_deref(),
            from,
        )
    });
    let (job, poll) = match checked {
        Ok(checked) => checked,
        Err(refused) => return refused.write(request, out),
    };
    let asked = DeferredResponseContext::of(request);
    match pop::attempt(broker, &job) {
        PopAttemptOutcome::Popped(popped) => {
            let target = popped.durability;
            let payload = SendAckPayload::Frame(Box::new(pop_response(
                broker,
                &job,
                *popped,
                request.namespace(),
                &asked.correlation,
            )));
            local.needs_commit_log_write = true;
            local.pending_acks.push(asked.pending(payload, target));
        }
        PopAttemptOutcome::Refused(refused) => refused.write(request, out),
        PopAttemptOutcome::Nothing if poll.is_zero() && broker.pop_leases.is_loaded() => {
            empty_response(&job, response_code::POLLING_TIMEOUT)
                .reply_to(request)
                .encode(out);
        }
        PopAttemptOutcome::Nothing
        | PopAttemptOutcome::More
        | PopAttemptOutcome::Disk(_)
        | PopAttemptOutcome::Memory(_) => {
            let broker = Arc::clone(broker);
            let connection = Arc::clone(connection);
            let deadline = asked.received_at + poll;
            let namespace = request.namespace().cloned();
            runtime::task::spawn(async move {
                let job = Arc::new(job);
                let namespace = namespace.as_ref();
                wait(&broker, &connection, job, namespace, &asked, deadline).await;
            });
        }
    }
}

async fn wait(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    job: Arc<ValidatedPopRequest>,
    namespace: Option<&Namespace>,
    asked: &DeferredResponseContext,
    deadline: Instant,
) {
    let popped = pop::pop(broker, &job, deadline, || connection.is_open()).await;
    let code = match popped {
        Ok(popped) if !connection.is_open() => {
            return pop::release_undelivered(broker, &job, &popped);
        }
        Ok(popped) => {
            let target = popped.durability;
            let payload = SendAckPayload::Frame(Box::new(pop_response(
                broker,
                &job,
                popped,
                namespace,
                &asked.correlation,
            )));
            let pending = asked.pending(payload, target);
            return deferred::respond(broker, connection, pending);
        }
        Err(EmptyPopReason::Refused(refused)) => {
            connection.send(&RemotingCommand::from(refused).reply_to(&asked.correlation));
            return;
        }
        Err(EmptyPopReason::Nothing) => response_code::POLLING_TIMEOUT,
        Err(EmptyPopReason::TooMany) => response_code::POLLING_FULL,
    };
    connection.send(&empty_response(&job, code).reply_to(&asked.correlation));
}

/// The header of a pop. One from lite topics is an ordered pop that also names its client.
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

/// Authorizes and checks a pop. Returns it with the time for which it may wait.
fn check(
    broker: &Arc<BrokerState>,
    config: &BrokerConfig,
    principal: &Principal,
    header: &PopMessageRequestHeader,
    lite_client_id: Option<&str>,
    (connection_id, quota_slots): (u64, &ConnectionQuotaPermits),
) -> Result<(ValidatedPopRequest, Duration), RequestError> {
    let group = &header.consumer_group;
    let topic = &header.topic;
    let code = lite_client_id.map_or(request_code::POP_MESSAGE, |_| {
        request_code::POP_LITE_MESSAGE
    });
    let request = principal.authorize(ConsumeAuthorizationRequest::new(code, group, topic))?;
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
    if usize::try_from(header.max_msg_nums).is_ok_and(|most| most > MAX_BATCH) {
        return Err(RequestError::new(
            response_code::INVALID_PARAMETER,
            format!(
                "the broker[{}] pop message's num is greater than {MAX_BATCH}",
                broker.node.settings.advertised_ip
            ),
        ));
    }
    let order = header.order.unwrap_or(false);
    let options = PopOptions {
        queue_id: header.queue_id,
        max_count: header.max_msg_nums,
        invisible_ms: header.invisible_time,
        filter_type_and_expression: (
            header.exp_type.as_deref().unwrap_or_default(),
            header.exp.as_deref().unwrap_or_default(),
        ),
        new_group_starts_from_last: header.init_mode == FROM_LAST,
        order_attempt_id: order.then(|| header.attempt_id.as_deref().unwrap_or_default().into()),
        connection_id,
        lite_client_id,
        quota_permits: quota_slots,
    };
    let job = pop_request::validate(broker, config, &request, options)?;
    let poll = Duration::from_millis(u64::try_from(header.poll_time).unwrap_or(0));
    Ok((job, poll.min(MAX_POLL)))
}

/// A response without messages. Java's consumer needs the fields.
fn empty_response(job: &ValidatedPopRequest, code: i32) -> RemotingCommand {
    let header = PopMessageResponseHeader {
        invisible_time: job.invisible_ms,
        revive_qid: revive_queue_id(job),
        ..PopMessageResponseHeader::default()
    };
    RemotingCommand::error(code, "NO_MESSAGE_IN_QUEUE").with_header(&header)
}

/// Appends an entry of a list in the header; the entries are separated by semicolons.
fn push(list: &mut String, queue: PopTopicKindAndQueueId, value: std::fmt::Arguments<'_>) {
    if !list.is_empty() {
        list.push(';');
    }
    let PopTopicKindAndQueueId { topic_kind, id } = queue;
    let _ = write!(list, "{} {id} {value}", topic_kind as u8);
}

/// The frame with the messages.
fn pop_response(
    broker: &BrokerState,
    job: &ValidatedPopRequest,
    popped: PopResult,
    namespace: Option<&Namespace>,
    reply: &OwnedRequestCorrelationFields,
) -> Bytes {
    let mut starts = String::new();
    let mut offsets = String::new();
    let mut counts = String::new();
    for part in &popped.batches {
        if job.lite_client.is_some() {
            push_lite_repeats(&mut counts, part);
            continue;
        }
        push(
            &mut starts,
            part.queue,
            format_args!("{}", part.batch.start_offset),
        );
        let mut list = String::new();
        for offset in &part.offsets {
            let comma = if list.is_empty() { "" } else { "," };
            let _ = write!(list, "{comma}{offset}");
        }
        push(&mut offsets, part.queue, format_args!("{list}"));
        if job.order_attempt_id.is_some() {
            push_repeats(&mut counts, part);
        }
    }
    let header = PopMessageResponseHeader {
        pop_time: popped.pop_time,
        invisible_time: job.invisible_ms,
        revive_qid: revive_queue_id(job),
        rest_num: popped.rest_num,
        start_offset_info: job.lite_client.is_none().then_some(starts),
        msg_offset_info: job.lite_client.is_none().then_some(offsets),
        order_count_info: Some(counts).filter(|counts| !counts.is_empty()),
    };
    let is_retry = |part: &PoppedQueueBatch| part.queue.topic_kind != PopSourceTopicKind::Topic;
    let body: Bytes = if popped.batches.iter().any(is_retry) {
        under_original_topic(broker, job, &popped).into()
    } else {
        popped.records.freeze()
    };
    let body = match namespace {
        Some(namespace) => namespace.strip_records(&body).into(),
        None => body,
    };
    let frame = RemotingCommand::response(response_code::SUCCESS)
        .with_remark("FOUND")
        .with_header(&header)
        .with_body(body)
        .reply_to(reply)
        .to_frame();
    let charge = || broker.node.memory.responses.charge(frame.len());
    popped.memory.unwrap_or_else(charge).attach(frame)
}

/// How many times each message was handed out before. The consumer looks for an entry of the
/// message, and then for one of the queue. Early 5.0 clients apply the second to all messages, so
/// it is the smallest count (upstream `ConsumerOrderInfoManager.update`).
fn push_repeats(counts: &mut String, part: &PoppedQueueBatch) {
    let fewest = part.reconsume_times.iter().min().copied().unwrap_or(0);
    push(counts, part.queue, format_args!("{fewest}"));
    let source = part.queue.topic_kind as u8;
    for (offset, repeats) in part.offsets.iter().zip(&part.reconsume_times) {
        let _ = write!(counts, ";{source} qo{}%{offset} {repeats}", part.queue.id);
    }
}

/// The same for a lite topic: exactly one entry for each message.
fn push_lite_repeats(counts: &mut String, part: &PoppedQueueBatch) {
    for (at, offset) in part.offsets.iter().enumerate() {
        let separator = if counts.is_empty() { "" } else { ";" };
        let _ = match part.reconsume_times.get(at) {
            Some(repeats @ 1..) => write!(counts, "{separator}0 qo0%{offset} {repeats}"),
            _ => write!(counts, "{separator}0"),
        };
    }
}

/// A consumer does not know the retry topics of pops. It gets their messages with the original
/// topic and a complete handle.
fn under_original_topic(
    broker: &BrokerState,
    job: &ValidatedPopRequest,
    popped: &PopResult,
) -> Vec<u8> {
    let mut body = Vec::with_capacity(popped.records.len() + 1024);
    for part in &popped.batches {
        let bytes = &popped.records[part.record_byte_range.clone()];
        if part.queue.topic_kind == PopSourceTopicKind::Topic {
            body.extend_from_slice(bytes);
            continue;
        }
        let mut rest = bytes;
        for record in records(bytes).map_while(Result::ok) {
            let (own, others) = rest.split_at(record.size);
            rest = others;
            let handle = handle(broker, job, part, record.queue_offset);
            let mut properties = record.properties.to_vec();
            let text = handle.to_string();
            set_property(&mut properties, property::POP_CK, text.as_bytes());
            let renamed = MessageRecord {
                topic: job.topic.name().as_bytes(),
                properties: &properties,
                ..MessageRecord::from(&record)
            };
            let encoded = renamed.encode(&mut body);
            if let Err(error) = encoded {
                // The consumer gets it without the handle, and again when its lease has ended.
                tracing::warn!(%error, "a retried message has no room for its handle");
                body.extend_from_slice(own);
            }
        }
    }
    body
}

/// An authorized group and topic whose leases are changed, and the lite topic that has them.
type AuthorizedPopGroupAndTopic = (
    Authorized<ConsumeAuthorizationRequest<'static>>,
    Option<String>,
);

/// A request that changes leases.
enum AckOrChangeInvisibleRequest {
    Acknowledge(Vec<(AuthorizedPopGroupAndTopic, Vec<PoppedMessageId>)>),
    /// With the new invisible time, and the revive queue of the handle.
    Extend(
        AuthorizedPopGroupAndTopic,
        PoppedMessageId,
        InvisibleTimeChange,
        i32,
    ),
}

/// Changes of leases that were not stored yet, and the responses that wait for that.
#[derive(Default)]
pub(super) struct PendingPopLeaseChanges {
    writer: PopLeaseRecordEncoder,
    responses: Vec<(DeferredResponseContext, SendAckPayload)>,
}

/// Serves ACK_MESSAGE, BATCH_ACK_MESSAGE and CHANGE_MESSAGE_INVISIBLETIME. [`finish`] stores the
/// changes.
pub(super) fn change_leases(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    principal: &Principal,
    local: &mut RemotingConnectionState,
    request: &RemotingRequestView<'_>,
    out: &mut BytesMut,
) {
    let code = request.header.code;
    let work = match read_work(broker, principal, request) {
        Ok(work) => work,
        Err(refused) => {
            return super::respond_inline(&lease_refusal(code, refused).reply_to(request), out);
        }
    };
    let asked = DeferredResponseContext::of(request);
    if broker.pop_leases.is_loaded() {
        let payload = work.execute(broker, &asked.correlation, &mut local.lease_changes.writer);
        local.lease_changes.responses.push((asked, payload));
        local.needs_commit_log_write = true;
        local.has_deferred_responses = true;
        return;
    }
    // Right after a start or a change of the master.
    let weight = (request.frame_len + work.heap_bytes()).max(MIN_REQUEST_WEIGHT);
    let Some(memory) = broker.node.memory.requests.try_reserve_spare(weight) else {
        return connection.defer_request(BACKPRESSURE_PAUSE);
    };
    let broker = Arc::clone(broker);
    let connection = Arc::clone(connection);
    runtime::task::spawn(async move {
        let _memory = memory;
        leases::loaded(&broker).await;
        let mut changed = PendingPopLeaseChanges::default();
        let payload = work.execute(&broker, &asked.correlation, &mut changed.writer);
        changed.responses.push((asked, payload));
        let mut out = BytesMut::new();
        let mut pending = Vec::new();
        finish(&broker, &mut changed, &mut pending, &mut out);
        connection.send_encoded(&out);
        for pending in pending {
            deferred::respond(&broker, &connection, pending);
        }
    });
}

fn lease_refusal(code: i32, refused: RequestError) -> RemotingCommand {
    let response = RemotingCommand::from(refused);
    match code {
        // Java's client reads the fields before it looks at the code.
        request_code::CHANGE_MESSAGE_INVISIBLETIME => {
            response.with_header(&ChangeInvisibleTimeResponseHeader::default())
        }
        _ => response,
    }
}

/// Stores the changes of a socket read in one record.
pub(super) fn finish(
    broker: &Arc<BrokerState>,
    changed: &mut PendingPopLeaseChanges,
    pending: &mut Vec<PendingSendAck>,
    out: &mut BytesMut,
) {
    if changed.responses.is_empty() {
        return;
    }
    let stored = leases::store_for_response(broker, &mut changed.writer);
    for (asked, payload) in changed.responses.drain(..) {
        match &stored {
            Ok(_) if asked.correlation.oneway => {}
            Ok(target) => pending.push(asked.pending(payload, *target)),
            Err(refused) => {
                let refused = RemotingCommand::from(refused.clone());
                super::respond_inline(&refused.reply_to(&asked.correlation), out);
            }
        }
    }
}

/// Decodes and authorizes a request that changes leases, before it is forwarded. Apache's masters
/// would serve it with the permissions of this broker.
pub(super) fn authorize_lease_change(
    broker: &BrokerState,
    principal: &Principal,
    request: &RemotingRequestView<'_>,
) -> Result<(), RequestError> {
    match read_work(broker, principal, request) {
        Err(refused) if !refused.is_not_master => Err(refused),
        _ => Ok(()),
    }
}

/// Decodes, authorizes and checks a request.
fn read_work(
    broker: &BrokerState,
    principal: &Principal,
    request: &RemotingRequestView<'_>,
) -> Result<AckOrChangeInvisibleRequest, RequestError> {
    let code = request.header.code;
    let (group, stored, queue_id, offset, text, lite_topic, time) = match code {
        request_code::ACK_MESSAGE => {
            let h: AckMessageRequestHeader = request.header.header()?;
            (
                h.consumer_group,
                h.topic,
                h.queue_id,
                h.offset,
                h.extra_info,
                h.lite_topic,
                None,
            )
        }
        request_code::CHANGE_MESSAGE_INVISIBLETIME => {
            let h: ChangeInvisibleTimeRequestHeader = request.header.header()?;
            let time = Some(InvisibleTimeChange {
                duration_ms: h.invisible_time,
                keeps_reconsume_times: h.suspend.unwrap_or(false),
            });
            (
                h.consumer_group,
                h.topic,
                h.queue_id,
                h.offset,
                h.extra_info,
                h.lite_topic,
                time,
            )
        }
        _ => {
            let work = AckOrChangeInvisibleRequest::Acknowledge(batch(principal, request.body)?);
            return on_master(broker).map(|()| work);
        }
    };
    let handle = text.parse::<ReceiptHandle>();
    let topic_kind = handle
        .as_ref()
        .map_or(PopSourceTopicKind::Topic, |handle| handle.queue.topic_kind);
    let original = topic_kind
        .original(&group, &stored)
        .unwrap_or(&stored)
        .to_owned();
    let owner = principal.authorize(ConsumeAuthorizationRequest::new(code, group, original))?;
    on_master(broker)?;
    let lite_topic = lite_topic.filter(|name| !name.is_empty());
    if lite_topic.is_some() {
        topic_of(broker, &stored)?;
    } else {
        let stored = topic_kind.topic(&owner.group, &owner.topic);
        check_place(broker, &stored, queue_id, offset, time.is_some().into())?;
    }
    let owner = (owner, lite_topic);
    let handle = handle.map_err(|_| {
        RequestError::system_error(format!("{text:?} is not the handle of a popped message"))
    })?;
    // A handle of another broker names no lease here, even if its numbers fit.
    let is_ours = *handle.broker_name == *broker.node.name();
    let none = PopBatchId {
        start_offset: -1,
        pop_time: -1,
    };
    let message = PoppedMessageId {
        queue: PopTopicKindAndQueueId {
            topic_kind,
            id: queue_id,
        },
        batch: if is_ours { handle.batch } else { none },
        offset,
    };
    Ok(match time {
        Some(time) => {
            AckOrChangeInvisibleRequest::Extend(owner, message, time, handle.revive_queue_id)
        }
        None => AckOrChangeInvisibleRequest::Acknowledge(vec![(owner, vec![message])]),
    })
}

/// `behind`: how far the offset must lie before the end of its queue.
fn check_place(
    broker: &BrokerState,
    stored: &str,
    queue_id: i32,
    offset: i64,
    behind: i64,
) -> Result<(), RequestError> {
    let topic = topic_of(broker, stored)?;
    if !(0..topic.config.read_queue_nums).contains(&queue_id) {
        return Err(RequestError::new(
            response_code::MESSAGE_ILLEGAL,
            format!(
                "queueId[{queue_id}] is illegal, topic:[{stored}] topicConfig.readQueueNums:[{}]",
                topic.config.read_queue_nums
            ),
        ));
    }
    let (min, max) = broker.store.offset_range(stored, queue_id)?;
    if !(min..=max - behind).contains(&offset) {
        return Err(RequestError::new(
            response_code::NO_MESSAGE,
            format!(
                "offset is illegal, key:{stored}@{queue_id}, commit:{offset}, store:{min}~{max}"
            ),
        ));
    }
    Ok(())
}

fn batch(
    principal: &Principal,
    body: &[u8],
) -> Result<Vec<(AuthorizedPopGroupAndTopic, Vec<PoppedMessageId>)>, RequestError> {
    let body: BatchAckMessageRequestBody = json::from_slice(body).map_err(|error| {
        RequestError::system_error(format!("the acknowledgements cannot be read: {error}"))
    })?;
    if body.acks.is_empty() {
        return Err(RequestError::new(response_code::NO_MESSAGE, "no messages"));
    }
    let mut all = Vec::new();
    let mut bytes = 0;
    for ack in body.acks {
        let topic_kind = match &*ack.retry {
            "1" => PopSourceTopicKind::Retry,
            "2" => PopSourceTopicKind::RetryV2,
            _ => PopSourceTopicKind::Topic,
        };
        let bits = STANDARD.decode(&ack.bit_set).map_err(|_| {
            RequestError::system_error(format!("{:?} is no set of bits in base64", ack.bit_set))
        })?;
        let is_set = |at: &usize| bits[at / 8] & 1 << (at % 8) != 0;
        let queue = PopTopicKindAndQueueId {
            topic_kind,
            id: ack.queue_id,
        };
        let batch = PopBatchId {
            start_offset: ack.start_offset,
            pop_time: ack.pop_time,
        };
        let message = |at: usize| PoppedMessageId {
            queue,
            batch,
            offset: batch.start_offset.saturating_add(at as i64),
        };
        let code = request_code::BATCH_ACK_MESSAGE;
        let owner = principal.authorize(ConsumeAuthorizationRequest::new(
            code,
            ack.consumer_group,
            ack.topic,
        ))?;
        let set = (0..bits.len().saturating_mul(8).min(MAX_BITS)).filter(is_set);
        let messages: Vec<_> = set.map(message).collect();
        bytes += size_of::<AuthorizedPopGroupAndTopic>() + size_of_val(&*messages);
        if bytes > MAX_BATCH_ACK_BYTES {
            let remark = "too many acknowledgements in one request";
            return Err(RequestError::new(response_code::INVALID_PARAMETER, remark));
        }
        all.push(((owner, None), messages));
    }
    Ok(all)
}

impl AckOrChangeInvisibleRequest {
    /// Its memory besides the names, which are as long as in the request.
    fn heap_bytes(&self) -> usize {
        let Self::Acknowledge(all) = self else {
            return 0;
        };
        let lists = all.iter().map(|(_, messages)| size_of_val(&**messages));
        size_of_val(&**all) + lists.sum::<usize>()
    }

    /// Changes the leases in memory. Returns the content of the response. As in upstream, a handle
    /// that is not known or no longer valid is no error.
    fn execute(
        &self,
        broker: &BrokerState,
        reply: &OwnedRequestCorrelationFields,
        writer: &mut PopLeaseRecordEncoder,
    ) -> SendAckPayload {
        match self {
            Self::Acknowledge(all) => {
                for ((owner, lite_topic), messages) in all {
                    let lite_topic = lite_topic.as_deref();
                    leases::acknowledge_all(broker, owner, lite_topic, messages, writer, |_| {});
                }
                SendAckPayload::Done
            }
            Self::Extend((owner, lite_topic), message, time, revive_queue_id) => {
                let lite_topic = lite_topic.as_deref();
                let new = leases::change_invisible_time(
                    broker, owner, lite_topic, *message, *time, writer,
                );
                let now = || broker.node.clock.now_ms();
                let header = ChangeInvisibleTimeResponseHeader {
                    pop_time: new.map_or_else(now, |id| id.pop_time),
                    invisible_time: time.duration_ms,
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

/// PEEK_MESSAGE (200052): the next messages of a group, which stay where they are. May read from
/// disk.
pub(crate) fn peek_message(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let header: PeekMessageRequestHeader = request.header()?;
    let group = &*header.consumer_group;
    let topic = &*header.topic;
    let config = broker.node.config();
    let request =
        principal.authorize(ConsumeAuthorizationRequest::new(request.code, group, topic))?;
    let mut job = job(broker, &config, &request, header.queue_id, None)?;
    job.max_count = usize::try_from(header.max_msg_nums).unwrap_or(0);
    let (found, rest) = pop::peek(broker, &job);
    let (code, remark) = if found.is_empty() {
        (response_code::PULL_NOT_FOUND, "NO_MESSAGE_IN_QUEUE")
    } else {
        (response_code::SUCCESS, "FOUND")
    };
    let header = PopMessageResponseHeader {
        rest_num: rest,
        ..PopMessageResponseHeader::default()
    };
    Ok(RemotingCommand::error(code, remark)
        .with_header(&header)
        .with_body(found.freeze()))
}

/// NOTIFICATION (200054): waits until a group would get a message.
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
    let order = header.order.unwrap_or(false);
    let attempt = order.then(|| header.attempt_id.as_deref().unwrap_or_default().into());
    let config = broker.node.config();
    let request = principal.authorize(ConsumeAuthorizationRequest::new(code, group, topic))?;
    let mut job = job(&broker, &config, &request, header.queue_id, attempt)?;
    if let (Some(kind), Some(expression)) = (&header.exp_type, &header.exp) {
        pop_request::set_filter(&broker, &config, &mut job, (kind, expression))?;
    }
    let poll = Duration::from_millis(u64::try_from(header.poll_time).unwrap_or(0));
    let (has_msg, polling_full) = pop::wait_for_message(&broker, &job, poll.min(MAX_POLL)).await;
    let header = NotificationResponseHeader {
        has_msg,
        polling_full,
    };
    Ok(RemotingCommand::response(response_code::SUCCESS).with_header(&header))
}

/// POLLING_INFO (200055): how many consumers of a group wait for a message.
pub(crate) fn polling_info(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let header: PollingInfoRequestHeader = request.header()?;
    topic_of(broker, &header.topic)?;
    let group = &*header.consumer_group;
    let topic = &*header.topic;
    let waiting = broker
        .suspended_polls
        .waiting_pops(group, topic, header.queue_id);
    let header = PollingInfoResponseHeader {
        polling_num: i32::try_from(waiting).unwrap_or(i32::MAX),
    };
    Ok(RemotingCommand::response(response_code::SUCCESS).with_header(&header))
}

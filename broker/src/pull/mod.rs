//! Serves a pull after its checks: reads messages, waits for new ones, answers.
//!
//! Messages in memory are read on the connection's task. Reads from disk run on a limited number of
//! blocking threads.
//!
//! A response is read first and admitted then, because only then its size is known. A large one for
//! which the connection or the memory budget has no room is dropped, and read again when there is.
//! Consumers that get the same large records share one copy of them.

pub(crate) mod forks;
pub(crate) mod quotas;
pub(crate) mod subscription;
pub(crate) mod tag_search;

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::cold_reads::ColdReadLimits;
use broker_core::longpolling::{SuspendedPull, ValidatedPullRequest};
use broker_core::metadata::subscription::is_system_group;
use broker_core::node::role::ReplicaRole;
use bytes::{Bytes, BytesMut};
use config::broker::BrokerConfig;
use memory::{LARGE_BYTES, MemoryReservation, SMALL_BYTES};
use protocol::constants::MASTER_ID;
use protocol::namespace::Namespace;
use protocol::pull::{OutgoingPullResponseHeader, encode_pull_response};
use protocol::{RemotingCommand, response_code};
use remoting::Connection;
use remoting::connection::LargeResponseQueuePermit;
use store::{
    GetMessageRequest, GetMessageResult, GetMessageStatus, MessageFilter, NonBlockingGetOutcome,
};
use tokio::time::Instant;

use crate::request_error::RequestError;

/// How long the pull of a group waits that has read too much from the old part of the log.
const COLD_PAUSE: Duration = Duration::from_secs(1);

/// How long a pull waits for memory. Stock push consumers give up after 30 s.
const MAX_MEMORY_WAIT: Duration = Duration::from_secs(20);

/// What a pull has got by waiting for room.
struct PullResponseMemoryPermit {
    large_response_permit: LargeResponseQueuePermit,
    memory: MemoryReservation,
}

/// Result of one attempt to answer a pull.
enum PullAttemptOutcome {
    /// The response is in the output, or is sent in another way.
    Answered,
    Wait(ValidatedPullRequest),
    Cold(ValidatedPullRequest),
}

thread_local! {
    /// The header of the last response that this thread wrote.
    static HEADER: RefCell<PullResponseHeaderBuffer> = RefCell::default();
    /// Reused for the responses to pulls that have waited.
    static RESPONSE: Cell<BytesMut> = Cell::default();
}

#[derive(Default)]
struct PullResponseHeaderBuffer {
    bytes: BytesMut,
    /// Its length without the digits of the numbers that differ from response to response.
    len_without_variable_digits: usize,
}

/// Digits of the request number and of the next, lowest and highest offset in the header of a
/// response.
fn digits(opaque: i32, offsets: [i64; 3]) -> usize {
    let width = |number: i64| {
        let sign = usize::from(number < 0);
        let digits = number.unsigned_abs().checked_ilog10().unwrap_or(0);
        sign + digits as usize + 1
    };
    width(opaque.into()) + offsets.map(width).iter().sum::<usize>()
}

/// A response whose records are copied to their place before its header is known. The room in front
/// of them is as long as a header like the last one would be, if the pull gets all messages that it
/// asks for. That is nearly always right.
struct PullResponseFrameWriter<'o> {
    out: &'o mut BytesMut,
    frame_start: usize,
    records_start: usize,
}

impl<'o> PullResponseFrameWriter<'o> {
    fn begin(out: &'o mut BytesMut, job: &ValidatedPullRequest) -> Self {
        let min = job.queue.min_offset();
        let max = job.queue.max_offset();
        let next = job
            .queue_offset
            .saturating_add(job.max_message_count.into())
            .min(max);
        let header = HEADER.with_borrow(|header| header.len_without_variable_digits)
            + digits(job.opaque, [next, min, max]);
        let frame_start = out.len();
        let records_start = frame_start + header;
        out.resize(records_start, 0);
        Self {
            out,
            frame_start,
            records_start,
        }
    }

    fn records_len(&self) -> usize {
        self.out.len() - self.records_start
    }

    #[cold]
    fn strip_namespace(&mut self, namespace: &Namespace) {
        let records = namespace.strip_records(&self.out[self.records_start..]);
        self.out.truncate(self.records_start);
        self.out.extend_from_slice(&records);
    }

    /// Discards the draft, because the pull is not answered now.
    fn discard(self) {
        self.out.truncate(self.frame_start);
    }

    /// Takes the records out of the output, without a copy.
    fn into_records(self, mut memory: MemoryReservation) -> Bytes {
        let mut all = Vec::from(std::mem::take(self.out));
        self.out.extend_from_slice(&all[..self.frame_start]);
        all.shrink_to_fit();
        memory.resize(all.len());
        memory.attach(all).slice(self.records_start..)
    }

    fn finish(self, response: &OutgoingPullResponseHeader<'_>) {
        let len = self.records_len();
        HEADER.with_borrow_mut(
            |PullResponseHeaderBuffer {
                 bytes,
                 len_without_variable_digits: fixed_len,
             }| {
                bytes.clear();
                encode_pull_response(bytes, response, len);
                let offsets = [
                    response.next_begin_offset,
                    response.min_offset,
                    response.max_offset,
                ];
                *fixed_len = bytes.len().saturating_sub(digits(response.opaque, offsets));
                let records = self.frame_start + bytes.len();
                if records != self.records_start {
                    self.out.resize(records.max(self.records_start) + len, 0);
                    self.out
                        .copy_within(self.records_start..self.records_start + len, records);
                    self.out.truncate(records + len);
                }
                self.out[self.frame_start..records].copy_from_slice(bytes);
            },
        );
    }
}

/// Answers a pull now if possible. Otherwise the response follows when messages arrive, when the
/// waiting time ends, or when the messages are read from disk.
pub(crate) fn serve(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    job: ValidatedPullRequest,
    out: &mut BytesMut,
) {
    match run(broker, connection, job, out, true) {
        PullAttemptOutcome::Answered => {}
        PullAttemptOutcome::Cold(job) => read_cold(broker, connection, job),
        PullAttemptOutcome::Wait(mut job) => {
            if let Err(exceeded) = job.admit_waiting() {
                let refusal = RemotingCommand::from(RequestError::from(exceeded));
                return refusal.reply_to(&job.reply_key()).encode(out);
            }
            let wait = job.suspend_timeout.unwrap_or_default();
            if let Some(job) = broker
                .suspended_polls
                .hold(connection, job, Instant::now() + wait)
            {
                // The pull was not kept, because a message arrived meanwhile or the connection is
                // closed. Try once more, without waiting.
                if let PullAttemptOutcome::Cold(job) = run(broker, connection, job, out, false) {
                    read_cold(broker, connection, job);
                }
            }
        }
    }
}

/// Retries the pulls that wait for a queue, because its offset was reset or its topic was deleted.
pub(crate) fn wake(broker: &Arc<BrokerState>, topic: &str, queue_id: i32) {
    if let Some(queue) = broker.store.find_queue(topic, queue_id) {
        let woken = broker.suspended_polls.wake_queue(&queue);
        if !woken.is_empty() {
            resume_on_blocking_pool(broker, woken);
        }
    }
}

/// Retries pulls on a thread that may block, because many of them would delay the caller.
pub(crate) fn resume_on_blocking_pool(broker: &Arc<BrokerState>, woken: Vec<SuspendedPull>) {
    let state = Arc::clone(broker);
    let runtime = broker.pools.admin_requests.runtime();
    runtime.spawn_blocking(move || resume(&state, woken));
}

/// Retries waiting pulls, because a message arrived or their waiting time is over.
pub(crate) fn resume(broker: &Arc<BrokerState>, woken: Vec<SuspendedPull>) {
    let mut out = RESPONSE.take();
    for suspended in woken {
        out.clear();
        match run(
            broker,
            &suspended.connection,
            suspended.request,
            &mut out,
            false,
        ) {
            PullAttemptOutcome::Answered | PullAttemptOutcome::Wait(_) => {
                suspended.connection.send_encoded(&out);
            }
            PullAttemptOutcome::Cold(job) => read_cold(broker, &suspended.connection, job),
        }
    }
    if out.capacity() <= SMALL_BYTES {
        RESPONSE.set(out);
    }
}

/// The limits of reads from the old part of the log.
pub(crate) fn cold_read_limits(config: &BrokerConfig) -> ColdReadLimits {
    ColdReadLimits {
        group_bytes: config.cg_cold_read_threshold,
        global_bytes: config.global_cold_read_threshold,
    }
}

/// Whether this pull asks for an old message, and its group has read too many of them. May read
/// from disk.
fn exceeds_cold_read_limit(broker: &BrokerState, job: &ValidatedPullRequest) -> bool {
    let config = broker.node.config();
    let now = broker.node.clock.monotonic();
    config.cold_data_flow_control_enable
        && !is_system_group(&job.group)
        && broker
            .cold_reads
            .is_over_limit(&job.group, cold_read_limits(&config), now)
        && broker
            .is_in_memory(job.topic.name(), job.queue.queue_id(), job.queue_offset)
            .is_ok_and(|found| found == Some(false))
}

/// Slows down a group that has read too much. A push consumer is told to try again later. A pull
/// consumer may not do that, so its pull waits and then gets one message.
fn throttle(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    mut job: ValidatedPullRequest,
) {
    let members = broker.clients.consumers.group(&job.group);
    let is_push = members.is_some_and(|members| !members.is_pull());
    let permit = Arc::clone(&broker.cold_reads.waiting_pull_permits).try_acquire_owned();
    let permit = match permit {
        Ok(permit) if !is_push => permit,
        _ => {
            let busy = RemotingCommand::error(
                response_code::SYSTEM_BUSY,
                "This consumer group is reading cold data. It has been flow control",
            );
            connection.send(&busy.reply_to(&job.reply_key()));
            return;
        }
    };
    job.max_message_count = 1;
    let broker = Arc::clone(broker);
    let connection = Arc::clone(connection);
    let runtime = broker.pools.admin_requests.runtime().clone();
    runtime.spawn(async move {
        tokio::time::sleep(COLD_PAUSE).await;
        drop(permit);
        read_from_disk(&broker, &connection, job, true, None);
    });
}

fn read_cold(broker: &Arc<BrokerState>, connection: &Arc<Connection>, job: ValidatedPullRequest) {
    read_from_disk(broker, connection, job, false, None);
}

/// Reads the messages of a pull again when there is room for this many bytes.
fn wait_for_room(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    mut job: ValidatedPullRequest,
    bytes: usize,
) {
    let permit = Arc::clone(&broker.pools.waiting_pull_permits).try_acquire_owned();
    let broker = Arc::clone(broker);
    let connection = Arc::clone(connection);
    let runtime = broker.pools.admin_requests.runtime().clone();
    runtime.spawn(async move {
        let room = async {
            let _permit = permit.ok()?;
            let turn = connection.response_turn().await?;
            let memory = broker.node.memory.responses.reserve(bytes).await;
            Some(PullResponseMemoryPermit {
                large_response_permit: turn,
                memory,
            })
        };
        if let Ok(Some(room)) = tokio::time::timeout(MAX_MEMORY_WAIT, room).await {
            job.max_bytes = job.max_bytes.min(bytes);
            read_from_disk(&broker, &connection, job, true, Some(room));
        } else {
            let remark = "[OVERLOAD]no memory for the response";
            let busy = RemotingCommand::error(response_code::SYSTEM_BUSY, remark);
            connection.send(&busy.reply_to(&job.reply_key()));
        }
    });
}

/// The request to the store. Under pressure it asks only for a batch that needs no reservation, or
/// for one message.
fn store_request<'j>(broker: &BrokerState, job: &'j ValidatedPullRequest) -> GetMessageRequest<'j> {
    let mut request = job.request();
    if broker.node.memory.responses.is_under_pressure() {
        request.max_bytes = request.max_bytes.min(SMALL_BYTES);
    }
    request
}

/// Under pressure: the size of the first message of a read, if that needs a reservation. So it is
/// not read from disk only to be dropped. With a filter the size is unknown. May read from disk.
pub(crate) fn bytes_to_reserve(
    broker: &BrokerState,
    request: &GetMessageRequest<'_>,
) -> Option<usize> {
    let is_unfiltered = matches!(request.filter, MessageFilter::All);
    if !is_unfiltered || !broker.node.memory.responses.is_under_pressure() {
        return None;
    }
    let units =
        broker
            .store
            .query_consume_queue(request.topic, request.queue_id, request.offset, 1);
    let (phy_offset, size, _) = *units.ok()?.first()?;
    let size = usize::try_from(size).ok()?;
    // A unit that only fills a gap of the queue is longer than any log file.
    let is_record = phy_offset >= 0 && size as u64 <= broker.store.segment_size();
    (is_record && size > SMALL_BYTES).then_some(size)
}

/// `has_waited`: the group was slowed down, and this pull is answered now in any case.
fn read_from_disk(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    job: ValidatedPullRequest,
    has_waited: bool,
    room: Option<PullResponseMemoryPermit>,
) {
    let busy = RemotingCommand::error(
        response_code::SYSTEM_BUSY,
        "[OVERLOAD]too many reads from disk",
    )
    .reply_to(&job.reply_key());
    let reader = Arc::clone(broker);
    let waiting = Arc::clone(connection);
    let taken = broker.pools.cold_reads.run(move || {
        if !waiting.is_open() {
            return;
        }
        if !has_waited && exceeds_cold_read_limit(&reader, &job) {
            return throttle(&reader, &waiting, job);
        }
        if room.is_none() && let Some(bytes) = bytes_to_reserve(&reader, &job.request()) {
            return wait_for_room(&reader, &waiting, job, bytes);
        }
        let mut out = BytesMut::new();
        let draft = PullResponseFrameWriter::begin(&mut out, &job);
        let begun = Instant::now();
        let request = store_request(&reader, &job);
        let mut result = reader.store.get_message_cold(&request, draft.out);
        let took = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
        reader.node.stats.get_time(took);
        if result.suggest_pulling_from_slave
            && result.message_count > 0
            && reader.node.config().cold_data_flow_control_enable
        {
            let clock = &reader.node.clock;
            let now = clock.monotonic();
            let now_ms = clock.now_ms();
            reader.cold_reads.add(&job.group, result.total_bytes, now, now_ms);
        }
        let first_new = outlived_log(&job, &result)
            .then(|| reader.store.first_offset_since_promotion(&job.queue));
        if let Some(Err(_)) = first_new {
            result.status = GetMessageStatus::ServiceNotAvailable;
            result.next_begin_offset = job.queue_offset;
        } else if let Some(Ok(Some(next))) = first_new {
            tracing::warn!(
                group = &*job.group,
                topic = job.topic.name(),
                queue_id = job.queue.queue_id(),
                offset = job.queue_offset,
                next,
                "a consumer had read further than the log goes; it continues with the first message since this master took over"
            );
            result.next_begin_offset = next;
        }
        answer(&reader, &waiting, job, &result, draft, room);
        waiting.send_encoded(&out);
    });
    if !taken {
        connection.send(&busy);
    }
}

fn run(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    job: ValidatedPullRequest,
    out: &mut BytesMut,
    may_wait: bool,
) -> PullAttemptOutcome {
    let offsets = &broker.metadata.offsets;
    let reset = offsets.take_reset(&job.group, job.topic.name(), job.queue.queue_id());
    // A consumer that has started after the reset is at its target already.
    let moved_to = match reset {
        Some(target) => {
            forks::advance(broker, &job, target);
            Some(target).filter(|target| *target != job.request().offset)
        }
        None => forks::resume_offset(&job),
    };
    if let Some(target) = moved_to {
        let min_offset = job.queue.min_offset();
        let max_offset = job.queue.max_offset();
        PullResponseFrameWriter::begin(out, &job).finish(&response(
            &job,
            response_code::PULL_OFFSET_MOVED,
            "OFFSET_RESET",
            job.suggested_broker_ids.1,
            (target, min_offset, max_offset),
        ));
        return PullAttemptOutcome::Answered;
    }
    let draft = PullResponseFrameWriter::begin(out, &job);
    let result =
        match broker
            .store
            .get_message(Some(&job.queue), &store_request(broker, &job), draft.out)
        {
            NonBlockingGetOutcome::Cold => {
                draft.discard();
                return PullAttemptOutcome::Cold(job);
            }
            NonBlockingGetOutcome::Done(result) if outlived_log(&job, &result) => {
                draft.discard();
                return PullAttemptOutcome::Cold(job);
            }
            NonBlockingGetOutcome::Done(result) => result,
        };
    if may_wait
        && job.suspend_timeout.is_some()
        && verdict(broker, &job, &result).code == response_code::PULL_NOT_FOUND
    {
        broker.node.stats.get_missed();
        draft.discard();
        return PullAttemptOutcome::Wait(job);
    }
    answer(broker, connection, job, &result, draft, None);
    PullAttemptOutcome::Answered
}

/// Whether the consumer was running while this master lost messages that it had read. Upstream
/// sends it to the end of the queue, past the messages that came since
/// (`DefaultMessageStore.getMessage`).
fn outlived_log(job: &ValidatedPullRequest, result: &GetMessageResult) -> bool {
    job.has_committed_past_queue_end && result.status == GetMessageStatus::OffsetOverflowBadly
}

/// Response code and remark of a store's status (upstream `PullMessageProcessor`).
fn code(result: &GetMessageResult, requested: i64) -> (i32, &'static str) {
    let empty = if requested == 0 {
        response_code::PULL_NOT_FOUND
    } else {
        response_code::PULL_OFFSET_MOVED
    };
    match result.status {
        GetMessageStatus::Found => (response_code::SUCCESS, "FOUND"),
        GetMessageStatus::NoMatchedMessage => {
            (response_code::PULL_RETRY_IMMEDIATELY, "NO_MATCHED_MESSAGE")
        }
        GetMessageStatus::MessageWasRemoving => (
            response_code::PULL_RETRY_IMMEDIATELY,
            "MESSAGE_WAS_REMOVING",
        ),
        GetMessageStatus::OffsetOverflowOne => {
            (response_code::PULL_NOT_FOUND, "OFFSET_OVERFLOW_ONE")
        }
        GetMessageStatus::OffsetFoundNull => (response_code::PULL_NOT_FOUND, "OFFSET_FOUND_NULL"),
        GetMessageStatus::NoMessageInQueue => (empty, "NO_MESSAGE_IN_QUEUE"),
        GetMessageStatus::NoMatchedLogicQueue => (empty, "NO_MATCHED_LOGIC_QUEUE"),
        GetMessageStatus::OffsetTooSmall => (response_code::PULL_OFFSET_MOVED, "OFFSET_TOO_SMALL"),
        GetMessageStatus::OffsetOverflowBadly => {
            (response_code::PULL_OFFSET_MOVED, "OFFSET_OVERFLOW_BADLY")
        }
        GetMessageStatus::ServiceNotAvailable => {
            (response_code::SYSTEM_ERROR, "SERVICE_NOT_AVAILABLE")
        }
    }
}

/// The fields of a pull's response, without the messages.
#[derive(Debug, PartialEq, Eq)]
struct PullResponseHeaderFields {
    code: i32,
    remark: &'static str,
    suggested_broker_id: i64,
    next_begin_offset: i64,
}

fn verdict(
    broker: &BrokerState,
    job: &ValidatedPullRequest,
    result: &GetMessageResult,
) -> PullResponseHeaderFields {
    let (code, remark) = code(result, job.queue_offset);
    let lags = result.suggest_pulling_from_slave;
    let verdict = PullResponseHeaderFields {
        code,
        remark,
        suggested_broker_id: if lags {
            job.suggested_broker_ids.0
        } else {
            job.suggested_broker_ids.1
        },
        next_begin_offset: result.next_begin_offset,
    };
    match broker.node.role.role() {
        ReplicaRole::Slave => on_a_slave(
            verdict,
            result,
            job.queue_offset,
            broker.metadata_sync.is_master_reachable(),
            broker.node.config().offset_check_in_slave,
        ),
        _ if verdict.next_begin_offset < job.queue_offset
            && may_have_read_elsewhere(broker, job) =>
        {
            on_a_slave(verdict, result, job.queue_offset, false, false)
        }
        _ => verdict,
    }
}

/// Whether a consumer may rightly be ahead of this master: at its successor, or at a follower that
/// shows committed messages sooner.
#[cold]
fn may_have_read_elsewhere(broker: &BrokerState, job: &ValidatedPullRequest) -> bool {
    crate::forward::may_be_replaced(broker) || job.queue_offset <= job.queue.end_offset()
}

/// Adapts a response for a slave.
///
/// While the master is reachable, consumers that are not far behind should read from it, so the
/// response names the master as the next broker. If the slave has no messages for the consumer, the
/// consumer retries there at once.
///
/// Only the master knows whether an offset is outside the queue: a slave may be behind, and its
/// copy may start later. So the slave does not correct offsets, unless `checks` is set (upstream
/// `nextOffsetCorrection`).
fn on_a_slave(
    verdict: PullResponseHeaderFields,
    result: &GetMessageResult,
    requested: i64,
    master_answers: bool,
    checks: bool,
) -> PullResponseHeaderFields {
    let outside = matches!(
        result.status,
        GetMessageStatus::OffsetTooSmall
            | GetMessageStatus::OffsetOverflowBadly
            | GetMessageStatus::NoMessageInQueue
            | GetMessageStatus::NoMatchedLogicQueue
    );
    let next_begin_offset = if outside && !checks {
        requested
    } else {
        verdict.next_begin_offset
    };
    if master_answers && !result.suggest_pulling_from_slave {
        let code = match result.status {
            GetMessageStatus::Found => verdict.code,
            _ => response_code::PULL_RETRY_IMMEDIATELY,
        };
        return PullResponseHeaderFields {
            code,
            suggested_broker_id: MASTER_ID,
            next_begin_offset,
            ..verdict
        };
    }
    // The slave may receive the missing messages later, so the pull waits as it does at the end of
    // a queue.
    let waits = outside && !checks && result.status != GetMessageStatus::OffsetTooSmall;
    PullResponseHeaderFields {
        code: if waits {
            response_code::PULL_NOT_FOUND
        } else {
            verdict.code
        },
        next_begin_offset,
        ..verdict
    }
}

/// Finishes the response in its draft, or sends it past the output, or lets it wait for room.
fn answer(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    job: ValidatedPullRequest,
    result: &GetMessageResult,
    mut draft: PullResponseFrameWriter<'_>,
    room: Option<PullResponseMemoryPermit>,
) {
    // A pull that waits for room reads this many bytes from the store again.
    let stored_bytes = draft.records_len();
    if let Some(namespace) = &job.namespace {
        draft.strip_namespace(namespace);
    }
    let bytes = draft.records_len();
    let pool = &broker.node.memory.responses;
    let needs_no_room = if pool.is_under_pressure() {
        bytes == 0 || bytes <= SMALL_BYTES && !connection.is_congested()
    } else {
        bytes <= LARGE_BYTES
    };
    if needs_no_room && room.is_none() {
        return draft.finish(&count_response(broker, &job, result, bytes));
    }
    let (turn, granted) = room
        .map(|room| (room.large_response_permit, room.memory))
        .unzip();
    let Some(_turn) = turn.or_else(|| connection.try_response_turn()) else {
        draft.discard();
        return wait_for_room(broker, connection, job, stored_bytes);
    };
    let shared = &broker.pools.shared_response_buffers;
    let key = (Arc::as_ptr(&job.queue) as usize, result.next_begin_offset);
    let records = if let Some(records) = shared.find(&key, &draft.out[draft.records_start..]) {
        draft.discard();
        records
    } else if let Some(memory) = granted.or_else(|| pool.try_reserve(bytes)) {
        shared.insert(key, draft.into_records(memory))
    } else {
        draft.discard();
        return wait_for_room(broker, connection, job, stored_bytes);
    };
    let mut head = BytesMut::new();
    encode_pull_response(
        &mut head,
        &count_response(broker, &job, result, bytes),
        bytes,
    );
    connection.send_with_body(&head, records);
}

/// The header of a response with `bytes` of records, which count as delivered from now on.
fn count_response(
    broker: &BrokerState,
    job: &ValidatedPullRequest,
    result: &GetMessageResult,
    bytes: usize,
) -> OutgoingPullResponseHeader<'static> {
    let PullResponseHeaderFields {
        code,
        remark,
        suggested_broker_id,
        next_begin_offset,
    } = verdict(broker, job, result);
    forks::advance(broker, job, next_begin_offset);
    if result.message_count > 0 {
        broker.node.stats.get(
            &job.topic.group_stats(&broker.node.stats, &job.group),
            u64::from(result.message_count),
            bytes as u64,
        );
        let now = || broker.node.clock.monotonic();
        job.quotas()
            .charge_poll((result.message_count.into(), bytes as u64), now);
        broker.metadata.offsets.commit_pull_offset(
            &job.group,
            job.topic.name(),
            job.queue.queue_id(),
            result.next_begin_offset,
        );
    } else {
        broker.node.stats.get_missed();
    }
    let offsets = (next_begin_offset, result.min_offset, result.max_offset);
    response(job, code, remark, suggested_broker_id, offsets)
}

fn response<'a>(
    job: &ValidatedPullRequest,
    code: i32,
    remark: &'a str,
    suggest: i64,
    (next, min, max): (i64, i64, i64),
) -> OutgoingPullResponseHeader<'a> {
    OutgoingPullResponseHeader {
        opaque: job.opaque,
        serialize_type: job.serialize_type,
        code,
        remark: Some(remark),
        suggest_which_broker_id: suggest,
        next_begin_offset: next,
        min_offset: min,
        max_offset: max,
        topic_sys_flag: job.topic.config.topic_sys_flag,
        group_sys_flag: 0,
    }
}

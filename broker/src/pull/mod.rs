//! Serves a validated pull: reads messages, waits for new ones, and responds.
//!
//! Messages in memory are read on the connection's task. Reads from disk run on a limited number of
//! blocking threads.
//!
//! Memory for a response is reserved after the messages are read, because only then is the size of
//! the response known. If the connection or the memory budget has no room for a large response, the
//! response is dropped, and the messages are read again when there is room. Consumers that get the
//! same large records share one copy of them.

pub(crate) mod forks;
pub(crate) mod quotas;
pub(crate) mod subscription;
pub(crate) mod tag_search;

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::cold_reads::ColdReadLimits;
use broker_core::longpolling::{SuspendedPull, ValidatedPullRequest, WokenPulls};
use broker_core::metadata::subscription::is_system_group;
use broker_core::node::role::ReplicaRole;
use bytes::{Bytes, BytesMut};
use config::broker::BrokerConfig;
use memory::{LARGE_BYTES, MemoryPool, MemoryReservation, SMALL_BYTES};
use protocol::constants::MASTER_ID;
use protocol::namespace::Namespace;
use protocol::pull::{OutgoingPullResponseHeader, encode_pull_response};
use protocol::{RemotingCommand, response_code};
use remoting::Connection;
use remoting::connection::LargeResponsePermit;
use store::{
    GetMessageRequest, GetMessageResult, GetMessageStatus, MessageFilter, NonBlockingGetOutcome,
};
use tokio::time::Instant;

use crate::request_error::RequestError;

/// How long a pull is delayed if its group has read too much cold data (the old part of the log).
const COLD_PAUSE: Duration = Duration::from_secs(1);

/// The longest time that a pull waits for memory for its response. It is shorter than the 30 s
/// after which stock push consumers give up on a pull.
const MAX_MEMORY_WAIT: Duration = Duration::from_secs(20);

/// The resources that a pull needs to send a large response: its turn to write to the connection,
/// and a memory reservation. A pull obtains both in [`wait_for_room`].
struct ResponseRoom {
    large_response_permit: LargeResponsePermit,
    memory: MemoryReservation,
}

/// Result of one attempt to answer a pull.
enum PullAttemptOutcome {
    /// The response is in the output buffer, or is sent directly on the connection.
    Answered,
    /// There are no new messages, and the pull may wait for some.
    Wait(ValidatedPullRequest),
    /// The pull must be answered on a thread that may block, usually to read from disk.
    MustBlock(ValidatedPullRequest),
}

thread_local! {
    /// The header of the last response that this thread wrote.
    static HEADER: RefCell<HeaderBuffer> = RefCell::default();
    /// A buffer that is reused for the responses to suspended pulls.
    static RESPONSE: Cell<BytesMut> = Cell::default();
}

/// The last response header that was encoded. It is kept to predict the length of the next header.
#[derive(Default)]
struct HeaderBuffer {
    bytes: BytesMut,
    /// The length of `bytes` without the characters that [`variable_digits`] counts.
    len_without_variable_digits: usize,
}

/// The number of characters that the request id (`opaque`) and the `offsets` (next, minimum and
/// maximum) occupy in the header of a response.
fn variable_digits(opaque: i32, offsets: [i64; 3]) -> usize {
    let width = |number: i64| {
        let sign = usize::from(number < 0);
        let digits = number.unsigned_abs().checked_ilog10().unwrap_or(0);
        sign + digits as usize + 1
    };
    width(opaque.into()) + offsets.map(width).iter().sum::<usize>()
}

/// A response whose records are copied into the output buffer before its header is known.
///
/// The draft leaves space for the header in front of the records. The header's size is predicted
/// from the previous header, assuming that the pull gets all the messages that it asks for. The
/// prediction is nearly always right. If it is wrong, the records are moved.
struct ResponseDraft<'o> {
    out: &'o mut BytesMut,
    frame_start: usize,
    records_start: usize,
}

impl<'o> ResponseDraft<'o> {
    fn begin(out: &'o mut BytesMut, job: &ValidatedPullRequest) -> Self {
        let min_offset = job.queue.min_offset();
        let max_offset = job.queue.max_offset();
        let next_offset = job
            .queue_offset
            .saturating_add(job.max_message_count.into())
            .min(max_offset);
        let header_len = HEADER.with_borrow(|header| header.len_without_variable_digits)
            + variable_digits(job.opaque, [next_offset, min_offset, max_offset]);

        let frame_start = out.len();
        let records_start = frame_start + header_len;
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

    /// Takes the records out of the output buffer without copying them, and charges them to
    /// `memory`.
    fn into_records(self, mut memory: MemoryReservation) -> Bytes {
        let mut buffer = Vec::from(std::mem::take(self.out));
        self.out.extend_from_slice(&buffer[..self.frame_start]);
        buffer.shrink_to_fit();
        memory.resize(buffer.len());
        memory.attach(buffer).slice(self.records_start..)
    }

    /// Encodes the header and writes it in front of the records.
    fn finish(self, response: &OutgoingPullResponseHeader<'_>) {
        let records_len = self.records_len();
        HEADER.with_borrow_mut(|header| {
            header.bytes.clear();
            encode_pull_response(&mut header.bytes, response, records_len);
            let header_len = header.bytes.len();

            // Remember the length, to predict the length of the next header.
            let offsets = [
                response.next_begin_offset,
                response.min_offset,
                response.max_offset,
            ];
            header.len_without_variable_digits =
                header_len.saturating_sub(variable_digits(response.opaque, offsets));

            // Move the records if the prediction for this header was wrong.
            let header_end = self.frame_start + header_len;
            if header_end != self.records_start {
                let records = self.records_start..self.records_start + records_len;
                self.out
                    .resize(header_end.max(self.records_start) + records_len, 0);
                self.out.copy_within(records, header_end);
                self.out.truncate(header_end + records_len);
            }

            self.out[self.frame_start..header_end].copy_from_slice(&header.bytes);
        });
    }
}

/// Answers a pull now if possible. Otherwise the response follows when messages arrive, when the
/// suspend timeout expires, or when the messages have been read from disk.
pub(crate) fn serve(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    job: ValidatedPullRequest,
    out: &mut BytesMut,
) {
    let may_wait = true;
    match try_from_memory(broker, connection, job, out, may_wait) {
        PullAttemptOutcome::Answered => {}
        PullAttemptOutcome::MustBlock(job) => read_cold(broker, connection, job),
        PullAttemptOutcome::Wait(mut job) => {
            // There are no messages yet, so suspend the pull, unless its quotas allow no further
            // waiting poll.
            if let Err(exceeded) = job.admit_waiting() {
                let refusal = RemotingCommand::from(RequestError::from(exceeded));
                return refusal.reply_to(&job.reply_key()).encode(out);
            }

            let timeout = job.suspend_timeout.unwrap_or_default();
            let deadline = Instant::now() + timeout;
            let (max_pulls, user_cap) = quotas::waiting_pull_limits(broker, &job);

            // `hold` hands the job back if it has not suspended the pull.
            let polls = &broker.suspended_polls;
            if let Some(job) = polls.hold(connection, job, deadline, max_pulls, user_cap) {
                // A message has arrived meanwhile, the connection is closed, or too many pulls are
                // waiting. Try once more, without waiting.
                if let PullAttemptOutcome::MustBlock(job) =
                    try_from_memory(broker, connection, job, out, false)
                {
                    read_cold(broker, connection, job);
                }
            }
        }
    }
}

/// Retries the pulls that are suspended on a queue. Call this after a consumer offset of the queue
/// was reset, or after the topic was deleted.
pub(crate) fn wake(broker: &Arc<BrokerState>, topic: &str, queue_id: i32) {
    if let Some(queue) = broker.store.find_queue(topic, queue_id) {
        let pulls = broker.suspended_polls.take_pulls_of_queue(&queue);
        resume_on_blocking_pool(broker, pulls);
    }
}

/// Retries suspended pulls on a thread that may block, because retrying many pulls on the current
/// thread would delay the caller.
pub(crate) fn resume_on_blocking_pool(broker: &Arc<BrokerState>, pulls: WokenPulls) {
    let Some(drain) = broker.suspended_polls.woken_pulls.push(pulls) else {
        return;
    };
    let state = Arc::clone(broker);
    let runtime = broker.pools.admin_requests.runtime();
    runtime.spawn_blocking(move || resume(&state, drain));
}

/// Retries suspended pulls, because a message has arrived or their timeout has expired.
pub(crate) fn resume(broker: &Arc<BrokerState>, pulls: impl IntoIterator<Item = SuspendedPull>) {
    let mut out = RESPONSE.take();
    for pull in pulls {
        if !pull.connection.is_open() {
            continue;
        }

        out.clear();
        match try_from_memory(broker, &pull.connection, pull.request, &mut out, false) {
            PullAttemptOutcome::Answered | PullAttemptOutcome::Wait(_) => {
                pull.connection.send_encoded(&out);
            }
            PullAttemptOutcome::MustBlock(job) => read_cold(broker, &pull.connection, job),
        }
    }

    if out.capacity() <= SMALL_BYTES {
        RESPONSE.set(out);
    }
}

/// Returns the configured limits for cold reads, which are reads from the old part of the log.
pub(crate) fn cold_read_limits(config: &BrokerConfig) -> ColdReadLimits {
    ColdReadLimits {
        group_bytes: config.cg_cold_read_threshold,
        global_bytes: config.global_cold_read_threshold,
    }
}

/// Whether this pull asks for a message that is not in memory (a cold read), and the pull's
/// consumer group has exceeded its limit for cold reads. May read from disk.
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
            .is_ok_and(|is_in_memory| is_in_memory == Some(false))
}

/// Slows down a pull of a consumer group that has read too much *cold* data. Cold data is the old
/// part of the log.
///
/// A push consumer gets SYSTEM_BUSY and retries later. A pull consumer might not retry, so its
/// request is delayed and then answered with one message. Each delayed request holds a permit. If
/// no permit is left, a pull consumer gets SYSTEM_BUSY too.
fn throttle(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    mut job: ValidatedPullRequest,
) {
    let members = broker.clients.consumers.group(&job.group);
    let is_push = members.is_some_and(|members| !members.is_pull());
    let acquired_permit = broker
        .cold_reads
        .waiting_pull_permits
        .try_take(job.user.as_ref(), 1);
    let permit = match acquired_permit {
        Some(permit) if !is_push => permit,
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
        let has_waited = true;
        let reserved_room = None;
        read_from_disk(&broker, &connection, job, has_waited, reserved_room);
    });
}

/// Starts the first attempt to read the messages of a pull from disk.
fn read_cold(broker: &Arc<BrokerState>, connection: &Arc<Connection>, job: ValidatedPullRequest) {
    read_from_disk(broker, connection, job, false, None);
}

/// Spawns a task that waits until there is room for a response of `bytes`, then reads the messages
/// of the pull `job` and responds. A large response has *room* once it has its turn to write to the
/// connection, and a memory reservation.
///
/// Responds with SYSTEM_BUSY if too many pulls are already waiting, or if there is no room within
/// [`MAX_MEMORY_WAIT`].
fn wait_for_room(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    mut job: ValidatedPullRequest,
    bytes: usize,
) {
    let waiting_permit = broker
        .pools
        .waiting_pull_permits
        .try_take(job.user.as_ref(), 1);
    let broker = Arc::clone(broker);
    let connection = Arc::clone(connection);
    let runtime = broker.pools.admin_requests.runtime().clone();

    runtime.spawn(async move {
        let acquire_room = async {
            let _permit = waiting_permit?; // No permit: too many pulls are waiting.
            let turn = connection.response_turn().await?;
            let memory = response_pool(&broker, &job).reserve(bytes).await;
            Some(ResponseRoom {
                large_response_permit: turn,
                memory,
            })
        };

        if let Ok(Some(room)) = tokio::time::timeout(MAX_MEMORY_WAIT, acquire_room).await {
            // Read no more than the memory reservation covers, even if further messages have
            // arrived meanwhile.
            job.max_bytes = job.max_bytes.min(bytes);
            let has_waited = true;
            read_from_disk(&broker, &connection, job, has_waited, Some(room));
        } else {
            let remark = "[OVERLOAD]no memory for the response";
            let busy = RemotingCommand::error(response_code::SYSTEM_BUSY, remark);
            connection.send(&busy.reply_to(&job.reply_key()));
        }
    });
}

/// The memory pool to which the response to `job` is charged.
#[inline]
fn response_pool<'a>(broker: &'a BrokerState, job: &'a ValidatedPullRequest) -> &'a MemoryPool {
    &broker
        .node
        .memory_or_whole(job.user_memory.as_ref())
        .responses
}

/// Builds the store request for a pull. Under memory pressure, the request asks for so few bytes
/// that the response needs no memory reservation. If the first message alone is larger than that,
/// only that message is read.
fn store_request<'j>(broker: &BrokerState, job: &'j ValidatedPullRequest) -> GetMessageRequest<'j> {
    let mut request = job.request();
    if response_pool(broker, job).is_under_pressure() {
        request.max_bytes = request.max_bytes.min(SMALL_BYTES);
    }
    request
}

/// Returns the size of the first message that `request` would read. Reserving this much memory
/// before reading from disk avoids reading a message that then has to be dropped for lack of
/// memory.
///
/// Returns `None` if there is no memory pressure, if that message needs no reservation, or if a
/// filter makes its size unknown. May read from disk.
pub(crate) fn bytes_to_reserve(
    broker: &BrokerState,
    pool: &MemoryPool,
    request: &GetMessageRequest<'_>,
) -> Option<usize> {
    let is_unfiltered = matches!(request.filter, MessageFilter::All);
    if !is_unfiltered || !pool.is_under_pressure() {
        return None;
    }

    let units =
        broker
            .store
            .query_consume_queue(request.topic, request.queue_id, request.offset, 1);
    let (phy_offset, size, _) = *units.ok()?.first()?;
    let size = usize::try_from(size).ok()?;
    // A queue entry that only fills a gap refers to no record. It is recognized by its size, which
    // is larger than any log file.
    let is_record = phy_offset >= 0 && size as u64 <= broker.store.segment_size();
    (is_record && size > SMALL_BYTES).then_some(size)
}

/// Reads the messages of a pull on a blocking thread, and sends the response.
///
/// `has_waited` is true if the pull has already been delayed, and must not be throttled again.
/// `room` is set if the pull has already obtained the resources for a large response.
fn read_from_disk(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    job: ValidatedPullRequest,
    has_waited: bool,
    room: Option<ResponseRoom>,
) {
    let busy = RemotingCommand::error(
        response_code::SYSTEM_BUSY,
        "[OVERLOAD]too many reads from disk",
    )
    .reply_to(&job.reply_key());

    let state = Arc::clone(broker);
    let client_connection = Arc::clone(connection);
    let user = job.user.clone();
    let is_accepted = broker.pools.cold_reads.run_for(user.as_ref(), move || {
        read_blocking(&state, &client_connection, job, has_waited, room);
    });
    if !is_accepted {
        connection.send(&busy);
    }
}

/// The part of [`read_from_disk`] that runs on the blocking thread: reads the messages of a pull,
/// and sends the response.
///
/// The read is postponed in two cases:
/// - The group has read too much *cold* data, which is the old part of the log. The pull is then
///   throttled, unless `has_waited` says that it has already been delayed.
/// - The response is large, and so needs *room*: memory, and its turn on the connection. The pull
///   then waits for room, unless `room` is already set.
#[inline]
fn read_blocking(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    job: ValidatedPullRequest,
    has_waited: bool,
    room: Option<ResponseRoom>,
) {
    if !connection.is_open() {
        return;
    }
    if !has_waited && exceeds_cold_read_limit(broker, &job) {
        return throttle(broker, connection, job);
    }
    if room.is_none()
        && let Some(bytes) = bytes_to_reserve(broker, response_pool(broker, &job), &job.request())
    {
        return wait_for_room(broker, connection, job, bytes);
    }

    let mut out = BytesMut::new();
    let draft = ResponseDraft::begin(&mut out, &job);
    let started_at = Instant::now();
    let request = store_request(broker, &job);
    let mut result = broker.store.get_message_cold(&request, draft.out);
    let elapsed_ms = u64::try_from(started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
    broker.node.stats.record_get_time(elapsed_ms);

    // Count the read against the group's limit for cold data.
    record_cold_read(broker, &job, &result);

    // If the consumer has read messages that were lost in a failover, let it continue with the
    // first message that was stored after the failover.
    if has_read_lost_messages(&job, &result) {
        rewind_to_promotion(broker, &job, &mut result);
    }

    // A small response is left in `out`, and is sent here. After a large response, `out` is empty.
    finish_or_send_response(broker, connection, job, &result, draft, room);
    connection.send_encoded(&out);
}

/// Charges a read from the old part of the log to the cold read limit of the pull's group.
#[inline]
fn record_cold_read(broker: &BrokerState, job: &ValidatedPullRequest, result: &GetMessageResult) {
    let has_cold_messages = result.suggest_pulling_from_slave && result.message_count > 0;
    if has_cold_messages && broker.node.config().cold_data_flow_control_enable {
        let clock = &broker.node.clock;
        let now = clock.monotonic();
        let now_ms = clock.now_ms();
        broker
            .cold_reads
            .add(&job.group, result.total_bytes, now, now_ms);
    }
}

/// Rewinds a consumer that has read messages which the log later lost in a failover. Changes
/// `result` so that the consumer continues with the first message that was stored after this broker
/// became master. May read from disk.
#[cold]
fn rewind_to_promotion(
    broker: &BrokerState,
    job: &ValidatedPullRequest,
    result: &mut GetMessageResult,
) {
    match broker.store.first_offset_since_promotion(&job.queue) {
        Ok(Some(next)) => {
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

        // This broker was not promoted recently, so a failover does not explain why the consumer's
        // offset is past the end of the queue. Leave the result unchanged.
        Ok(None) => {}
        Err(_) => {
            result.status = GetMessageStatus::ServiceNotAvailable;
            result.next_begin_offset = job.queue_offset;
        }
    }
}

/// Tries to answer the pull `job` from memory, without blocking. A small response is written to
/// `out`, and a large response is sent on `connection`.
///
/// An unanswered `job` is handed back to the caller in the outcome:
/// - `MustBlock` if the pull needs a read from disk.
/// - `Wait` if there are no messages yet. This happens only if `may_wait` is set.
fn try_from_memory(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    job: ValidatedPullRequest,
    out: &mut BytesMut,
    may_wait: bool,
) -> PullAttemptOutcome {
    // The consumer gets a new offset instead of messages if its offset was reset, or must be
    // rewound because the log has lost its tail.
    if let Some(new_offset) = reset_or_rewound_offset(broker, &job) {
        let (_, default_broker_id) = job.suggested_broker_ids;
        let min_offset = job.queue.min_offset();
        let max_offset = job.queue.max_offset();
        ResponseDraft::begin(out, &job).finish(&response_header(
            &job,
            response_code::PULL_OFFSET_MOVED,
            "OFFSET_RESET",
            default_broker_id,
            (new_offset, min_offset, max_offset),
        ));
        return PullAttemptOutcome::Answered;
    }

    let draft = ResponseDraft::begin(out, &job);
    let request = store_request(broker, &job);
    let result = match broker
        .store
        .get_message(Some(&job.queue), &request, draft.out)
    {
        NonBlockingGetOutcome::Done(result) if !has_read_lost_messages(&job, &result) => result,
        // Two cases are left to the blocking path:
        // - `Done`: the consumer has read messages that this master has since lost. The consumer
        //   needs a new offset, and finding that offset may require a read from disk.
        // - `Cold`: the messages are not in memory.
        NonBlockingGetOutcome::Done(_) | NonBlockingGetOutcome::Cold => {
            draft.discard();
            return PullAttemptOutcome::MustBlock(job);
        }
    };

    // Long polling: wait for new messages instead of responding that there are none.
    if may_wait
        && job.suspend_timeout.is_some()
        && verdict(broker, &job, &result).code == response_code::PULL_NOT_FOUND
    {
        broker.node.stats.record_empty_pull();
        draft.discard();
        return PullAttemptOutcome::Wait(job);
    }

    // A large response needs *room*: memory, and its turn on the connection. This pull has not
    // reserved any in advance.
    let reserved_room = None;
    finish_or_send_response(broker, connection, job, &result, draft, reserved_room);
    PullAttemptOutcome::Answered
}

/// Returns the offset to which the consumer must move, or `None` if the pull may read at the
/// requested offset. The consumer must move in two cases: if its offset was reset, or if its offset
/// lies past a fork of the log and may therefore refer to lost messages.
///
/// This call clears a pending reset, so each reset is applied only once.
#[inline]
fn reset_or_rewound_offset(broker: &BrokerState, job: &ValidatedPullRequest) -> Option<i64> {
    let offsets = &broker.metadata.offsets;
    let Some(target) = offsets.take_reset(&job.group, job.topic.name(), job.queue.queue_id())
    else {
        return forks::resume_offset(job);
    };

    forks::cross_if_reached(broker, job, target);
    // A consumer that started after the reset already pulls at the target, and need not move.
    (target != job.request().offset).then_some(target)
}

/// Whether the consumer has read messages that this master has since lost.
///
/// Such a consumer needs [`rewind_to_promotion`]. Upstream (`DefaultMessageStore.getMessage`) moves
/// the consumer to the end of the queue instead, which skips the messages that have arrived since
/// the loss.
fn has_read_lost_messages(job: &ValidatedPullRequest, result: &GetMessageResult) -> bool {
    job.has_committed_past_queue_end && result.status == GetMessageStatus::OffsetOverflowBadly
}

/// The response code and the remark for the status of a read (upstream `PullMessageProcessor`).
fn code_and_remark(result: &GetMessageResult, requested_offset: i64) -> (i32, &'static str) {
    // In an empty queue, only offset 0 is valid. A consumer at any other offset is told to correct
    // its offset.
    let empty_queue_code = if requested_offset == 0 {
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
        GetMessageStatus::NoMessageInQueue => (empty_queue_code, "NO_MESSAGE_IN_QUEUE"),
        GetMessageStatus::NoMatchedLogicQueue => (empty_queue_code, "NO_MATCHED_LOGIC_QUEUE"),
        GetMessageStatus::OffsetTooSmall => (response_code::PULL_OFFSET_MOVED, "OFFSET_TOO_SMALL"),
        GetMessageStatus::OffsetOverflowBadly => {
            (response_code::PULL_OFFSET_MOVED, "OFFSET_OVERFLOW_BADLY")
        }
        GetMessageStatus::ServiceNotAvailable => {
            (response_code::SYSTEM_ERROR, "SERVICE_NOT_AVAILABLE")
        }
    }
}

/// The header fields of a pull's response that tell the consumer how to continue.
#[derive(Debug, PartialEq, Eq)]
struct PullVerdict {
    code: i32,
    remark: &'static str,
    suggested_broker_id: i64,
    next_begin_offset: i64,
}

/// Decides how to respond to a pull, given the result of the read and the role of this broker.
fn verdict(
    broker: &BrokerState,
    job: &ValidatedPullRequest,
    result: &GetMessageResult,
) -> PullVerdict {
    let (code, remark) = code_and_remark(result, job.queue_offset);
    let (slow_consumer_broker_id, default_broker_id) = job.suggested_broker_ids;
    let verdict = PullVerdict {
        code,
        remark,
        suggested_broker_id: if result.suggest_pulling_from_slave {
            slow_consumer_broker_id
        } else {
            default_broker_id
        },
        next_begin_offset: result.next_begin_offset,
    };

    match broker.node.role.role() {
        ReplicaRole::Slave => adapt_for_slave(
            verdict,
            result,
            job.queue_offset,
            broker.metadata_sync.is_master_reachable(),
            broker.node.config().offset_check_in_slave,
        ),
        // The consumer's offset is past the end of the queue, so `verdict` would move the consumer
        // back. But the offset may be valid. The consumer may have got it from a new master that
        // has replaced this broker, or from a follower that makes messages visible sooner. So let
        // the consumer keep its offset, by responding like a slave that cannot reach its master.
        _ if verdict.next_begin_offset < job.queue_offset
            && may_have_read_elsewhere(broker, job) =>
        {
            let is_master_reachable = false;
            let corrects_offsets = false;
            adapt_for_slave(
                verdict,
                result,
                job.queue_offset,
                is_master_reachable,
                corrects_offsets,
            )
        }
        _ => verdict,
    }
}

/// Returns true if the consumer may have read further on another broker. Its offset can then be
/// past the end of this master's queue although no message was lost. The consumer may have read
/// from a new master that has replaced this broker. It may also have read from a follower that
/// makes committed messages visible sooner than this master does.
#[cold]
fn may_have_read_elsewhere(broker: &BrokerState, job: &ValidatedPullRequest) -> bool {
    crate::forward::may_be_replaced(broker) || job.queue_offset <= job.queue.end_offset()
}

/// Adapts the `verdict` on a pull to the case that this broker is a slave.
///
/// While the master is reachable, consumers that are not far behind should read from the master.
/// The response therefore suggests the master for the next pull. If the slave has found no
/// messages, the consumer retries on the master at once.
///
/// Only the master knows whether an offset is outside the queue, because the slave's copy of the
/// queue may end earlier or start later. So the slave does not correct offsets, unless
/// `corrects_offsets` is set (upstream `nextOffsetCorrection`).
fn adapt_for_slave(
    verdict: PullVerdict,
    result: &GetMessageResult,
    requested_offset: i64,
    is_master_reachable: bool,
    corrects_offsets: bool,
) -> PullVerdict {
    let is_outside_queue = matches!(
        result.status,
        GetMessageStatus::OffsetTooSmall
            | GetMessageStatus::OffsetOverflowBadly
            | GetMessageStatus::NoMessageInQueue
            | GetMessageStatus::NoMatchedLogicQueue
    );
    let next_begin_offset = if is_outside_queue && !corrects_offsets {
        requested_offset
    } else {
        verdict.next_begin_offset
    };

    // Send a consumer that is not far behind back to the master.
    if is_master_reachable && !result.suggest_pulling_from_slave {
        let code = match result.status {
            GetMessageStatus::Found => verdict.code,
            _ => response_code::PULL_RETRY_IMMEDIATELY,
        };
        return PullVerdict {
            code,
            suggested_broker_id: MASTER_ID,
            next_begin_offset,
            ..verdict
        };
    }

    // The consumer stays on this slave. If its offset is past the slave's copy of the queue, the
    // missing messages may still arrive from the master. PULL_NOT_FOUND makes the pull wait for
    // these messages.
    let is_past_end = is_outside_queue && result.status != GetMessageStatus::OffsetTooSmall;
    let should_wait = is_past_end && !corrects_offsets;
    PullVerdict {
        code: if should_wait {
            response_code::PULL_NOT_FOUND
        } else {
            verdict.code
        },
        next_begin_offset,
        ..verdict
    }
}

/// Responds to a pull whose records are in `draft`.
///
/// A small response is finished in the output buffer. A large response is sent directly on the
/// connection, and identical responses share one copy of the records.
///
/// A large response needs *room*: its turn on the connection, and memory. If there is no room now,
/// the draft is discarded, and the pull waits for room and reads again. On that second attempt,
/// `room` is set.
fn finish_or_send_response(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    job: ValidatedPullRequest,
    result: &GetMessageResult,
    mut draft: ResponseDraft<'_>,
    room: Option<ResponseRoom>,
) {
    // Remember the size of the records before the client's namespace is stripped from them. If the
    // pull has to wait for room, it reads this many bytes from the store again.
    let stored_bytes = draft.records_len();
    if let Some(namespace) = &job.namespace {
        draft.strip_namespace(namespace);
    }
    let bytes = draft.records_len();

    let memory_pool = response_pool(broker, &job);
    if is_small_response(memory_pool, connection, bytes) && room.is_none() {
        let header = record_delivery_and_build_header(broker, &job, result, bytes);
        return draft.finish(&header);
    }

    // A large response needs its turn on the connection.
    let (reserved_turn, reserved_memory) = match room {
        Some(room) => (Some(room.large_response_permit), Some(room.memory)),
        None => (None, None),
    };
    let Some(_turn) = reserved_turn.or_else(|| connection.try_response_turn()) else {
        draft.discard();
        return wait_for_room(broker, connection, job, stored_bytes);
    };

    // Look for a buffer that already holds the same records. Responses with identical records end
    // at the same offset of the same queue, so the queue and that offset form the key. The queue is
    // identified by its address in memory. Users do not share buffers, because a user who stops
    // reading responses would keep another user's memory occupied.
    let shared_buffers = &broker.pools.shared_response_buffers;
    let queue_address = Arc::as_ptr(&job.queue) as usize;
    let records_key = (memory_pool.id(), queue_address, result.next_begin_offset);
    let identical_records = shared_buffers.find(&records_key, &draft.out[draft.records_start..]);

    // Reuse the records of an identical response. Otherwise these records need memory of their own.
    let records = if let Some(records) = identical_records {
        draft.discard();
        records
    } else if let Some(memory) = reserved_memory.or_else(|| memory_pool.try_reserve(bytes)) {
        shared_buffers.insert(records_key, draft.into_records(memory))
    } else {
        draft.discard();
        return wait_for_room(broker, connection, job, stored_bytes);
    };

    let header = record_delivery_and_build_header(broker, &job, result, bytes);
    let mut encoded_header = BytesMut::new();
    encode_pull_response(&mut encoded_header, &header, bytes);
    connection.send_with_body(&encoded_header, records);
}

/// Whether a response with `bytes` of records is small enough to stay in the output buffer. Under
/// memory pressure, the size limit is lower. If there is memory pressure and the connection is
/// congested, only an empty response counts as small.
#[inline]
fn is_small_response(pool: &MemoryPool, connection: &Connection, bytes: usize) -> bool {
    if pool.is_under_pressure() {
        bytes == 0 || (bytes <= SMALL_BYTES && !connection.is_congested())
    } else {
        bytes <= LARGE_BYTES
    }
}

/// Records that a response delivers `bytes` of records: updates the statistics, the quotas and the
/// pull offset. A result without messages is counted as an empty pull. Returns the header of the
/// response.
fn record_delivery_and_build_header(
    broker: &BrokerState,
    job: &ValidatedPullRequest,
    result: &GetMessageResult,
    bytes: usize,
) -> OutgoingPullResponseHeader<'static> {
    let PullVerdict {
        code,
        remark,
        suggested_broker_id,
        next_begin_offset,
    } = verdict(broker, job, result);

    // A *fork* is a point at which the log lost its tail, so that new messages reuse the offsets of
    // lost ones. Consumers are sent back to a fork until they have *crossed* it. If this response
    // takes the consumer to a fork or past it, record that crossing.
    forks::cross_if_reached(broker, job, next_begin_offset);

    if result.message_count > 0 {
        broker.node.stats.record_get(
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
        broker.node.stats.record_empty_pull();
    }

    let offsets = (next_begin_offset, result.min_offset, result.max_offset);
    response_header(job, code, remark, suggested_broker_id, offsets)
}

/// Builds the header of the response to a pull.
fn response_header<'a>(
    job: &ValidatedPullRequest,
    code: i32,
    remark: &'a str,
    suggested_broker_id: i64,
    (next_begin_offset, min_offset, max_offset): (i64, i64, i64),
) -> OutgoingPullResponseHeader<'a> {
    OutgoingPullResponseHeader {
        opaque: job.opaque,
        serialize_type: job.serialize_type,
        code,
        remark: Some(remark),
        suggest_which_broker_id: suggested_broker_id,
        next_begin_offset,
        min_offset,
        max_offset,
        topic_sys_flag: job.topic.config.topic_sys_flag,
        group_sys_flag: 0,
    }
}

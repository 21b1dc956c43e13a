//! Serves a pull after its checks: reads messages, waits for new ones, answers.
//!
//! Messages in memory are read on the connection's task. Reads from disk run on a limited number of blocking threads.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use protocol::pull::{PullResponse, encode_pull_response};
use protocol::{RemotingCommand, response_code};
use remoting::Connection;
use store::{GetOutcome, GetResult, GetStatus};

use crate::State;
use crate::cold_reads::Limits;
use crate::config::BrokerConfig;
use crate::longpolling::{Held, PullJob};
use crate::role::Role;
use crate::subscription::is_system_group;

/// Broker id of a master.
const MASTER_ID: i64 = 0;

/// How long the pull of a group waits that has read too much from the old part of the log.
const COLD_PAUSE: Duration = Duration::from_secs(1);

/// Result of one attempt to answer a pull.
enum Run {
    Answered,
    Wait(PullJob),
    Cold(PullJob),
}

thread_local! {
    /// The header of the last answer that this thread wrote.
    static HEADER: RefCell<Header> = RefCell::default();
}

#[derive(Default)]
struct Header {
    bytes: BytesMut,
    /// Its length without the digits of the numbers that differ from answer to answer.
    rest: usize,
}

/// Digits of the request number and of the next, lowest and highest offset in the header of an answer.
fn digits(opaque: i32, offsets: [i64; 3]) -> usize {
    let width = |number: i64| {
        let sign = usize::from(number < 0);
        let digits = number.unsigned_abs().checked_ilog10().unwrap_or(0);
        sign + digits as usize + 1
    };
    width(opaque.into()) + offsets.map(width).iter().sum::<usize>()
}

/// An answer whose records are copied to their place before its header is known. The room in front of them is as long as a
/// header like the last one would be, if the pull gets all messages that it asks for. That is nearly always right.
struct Draft<'o> {
    out: &'o mut BytesMut,
    start: usize,
    records: usize,
}

impl<'o> Draft<'o> {
    fn begin(out: &'o mut BytesMut, job: &PullJob) -> Self {
        let (min, max) = (job.queue.min_offset(), job.queue.max_offset());
        let next = job.offset.saturating_add(job.max_count.into()).min(max);
        let header =
            HEADER.with_borrow(|header| header.rest) + digits(job.opaque, [next, min, max]);
        let start = out.len();
        let records = start + header;
        out.resize(records, 0);
        Self {
            out,
            start,
            records,
        }
    }

    fn records_len(&self) -> usize {
        self.out.len() - self.records
    }

    /// Discards the draft, because the pull is not answered now.
    fn drop_it(self) {
        self.out.truncate(self.start);
    }

    fn finish(self, response: &PullResponse<'_>) {
        let len = self.records_len();
        HEADER.with_borrow_mut(|Header { bytes, rest }| {
            bytes.clear();
            encode_pull_response(bytes, response, len);
            let offsets = [
                response.next_begin_offset,
                response.min_offset,
                response.max_offset,
            ];
            *rest = bytes.len().saturating_sub(digits(response.opaque, offsets));
            let records = self.start + bytes.len();
            if records != self.records {
                self.out.resize(records.max(self.records) + len, 0);
                self.out
                    .copy_within(self.records..self.records + len, records);
                self.out.truncate(records + len);
            }
            self.out[self.start..records].copy_from_slice(bytes);
        });
    }
}

/// Answers a pull now if possible. Otherwise the answer follows when messages arrive, when the waiting time ends, or
/// when the messages are read from disk.
pub(crate) fn serve(
    broker: &Arc<State>,
    connection: &Arc<Connection>,
    job: PullJob,
    out: &mut BytesMut,
) {
    match run(broker, job, out, true) {
        Run::Answered => {}
        Run::Cold(job) => read_cold(broker, connection, job),
        Run::Wait(job) => {
            let wait = job.suspend.unwrap_or_default();
            if let Some(job) = broker.held.hold(connection, job, Instant::now() + wait) {
                // The pull was not kept, because a message arrived meanwhile or the connection is closed. Try once
                // more, without waiting.
                if let Run::Cold(job) = run(broker, job, out, false) {
                    read_cold(broker, connection, job);
                }
            }
        }
    }
}

/// Retries the pulls that wait for a queue, because its offset was reset or its topic was deleted.
pub(crate) fn wake(broker: &Arc<State>, topic: &str, queue_id: i32) {
    if let Some(queue) = broker.store.find_queue(topic, queue_id) {
        let woken = broker.held.wake_queue(&queue);
        if !woken.is_empty() {
            resume_elsewhere(broker, woken);
        }
    }
}

/// Retries pulls on a thread that may block, because many of them would delay the caller.
pub(crate) fn resume_elsewhere(broker: &Arc<State>, woken: Vec<Held>) {
    let state = Arc::clone(broker);
    let runtime = broker.pools.blocking.runtime();
    runtime.spawn_blocking(move || resume(&state, woken));
}

/// Retries waiting pulls, because a message arrived or their waiting time is over.
pub(crate) fn resume(broker: &Arc<State>, woken: Vec<Held>) {
    let mut out = BytesMut::new();
    for held in woken {
        out.clear();
        match run(broker, held.job, &mut out, false) {
            Run::Answered | Run::Wait(_) => {
                held.connection.send_encoded(&out);
            }
            Run::Cold(job) => read_cold(broker, &held.connection, job),
        }
    }
}

/// The limits of reads from the old part of the log.
pub(crate) fn cold_read_limits(config: &BrokerConfig) -> Limits {
    Limits {
        group: config.cg_cold_read_threshold,
        all: config.global_cold_read_threshold,
    }
}

/// Whether this pull asks for an old message, and its group has read too many of them. May read from disk.
fn reads_too_much(broker: &State, job: &PullJob) -> bool {
    let config = broker.node.config();
    let now = broker.node.clock.monotonic();
    config.cold_data_flow_control_enable
        && !is_system_group(&job.group)
        && broker
            .cold_reads
            .is_over(&job.group, cold_read_limits(&config), now)
        && broker.is_in_memory(job.topic.name(), job.queue.queue_id(), job.offset) == Some(false)
}

/// Slows down a group that has read too much. A push consumer is told to try again later. A pull consumer may not do
/// that, so its pull waits and then gets one message.
fn hold_back(broker: &Arc<State>, connection: &Arc<Connection>, mut job: PullJob) {
    let members = broker.clients.consumers.group(&job.group);
    let is_push = members.is_some_and(|members| !members.is_pull());
    let permit = Arc::clone(&broker.cold_reads.held).try_acquire_owned();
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
    job.max_count = 1;
    let (broker, connection) = (Arc::clone(broker), Arc::clone(connection));
    let runtime = broker.pools.blocking.runtime().clone();
    runtime.spawn(async move {
        tokio::time::sleep(COLD_PAUSE).await;
        drop(permit);
        read_from_disk(&broker, &connection, job, true);
    });
}

fn read_cold(broker: &Arc<State>, connection: &Arc<Connection>, job: PullJob) {
    read_from_disk(broker, connection, job, false);
}

/// `has_waited`: the group was slowed down, and this pull is answered now in any case.
fn read_from_disk(
    broker: &Arc<State>,
    connection: &Arc<Connection>,
    job: PullJob,
    has_waited: bool,
) {
    let busy = RemotingCommand::error(
        response_code::SYSTEM_BUSY,
        "[OVERLOAD]too many reads from disk",
    )
    .reply_to(&job.reply_key());
    let (reader, waiting) = (Arc::clone(broker), Arc::clone(connection));
    let taken = broker.pools.cold_reads.run(move || {
        if !waiting.is_open() {
            return;
        }
        if !has_waited && reads_too_much(&reader, &job) {
            return hold_back(&reader, &waiting, job);
        }
        let mut out = BytesMut::new();
        let draft = Draft::begin(&mut out, &job);
        let begun = Instant::now();
        let mut result = reader.store.get_message_cold(&job.request(), draft.out);
        let took = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
        reader.node.stats.get_time(took);
        if result.suggest_pulling_from_slave
            && result.count > 0
            && reader.node.config().cold_data_flow_control_enable
        {
            let clock = &reader.node.clock;
            let (now, now_ms) = (clock.monotonic(), clock.now_ms());
            reader.cold_reads.add(&job.group, result.bytes, now, now_ms);
        }
        if outlived_log(&job, &result)
            && let Some(next) = reader.store.first_since_take_over(&job.queue)
        {
            tracing::warn!(
                group = &*job.group,
                topic = job.topic.name(),
                queue_id = job.queue.queue_id(),
                offset = job.offset,
                next,
                "a consumer had read further than the log goes; it continues with the first message since this master took over"
            );
            result.next_begin_offset = next;
        }
        answer(&reader, &job, &result, draft);
        waiting.send_encoded(&out);
    });
    if !taken {
        connection.send(&busy);
    }
}

fn run(broker: &Arc<State>, job: PullJob, out: &mut BytesMut, may_wait: bool) -> Run {
    if let Some(target) =
        broker
            .metadata
            .offsets
            .take_reset(&job.group, job.topic.name(), job.queue.queue_id())
    {
        let (min_offset, max_offset) = (job.queue.min_offset(), job.queue.max_offset());
        Draft::begin(out, &job).finish(&response(
            &job,
            response_code::PULL_OFFSET_MOVED,
            "OFFSET_RESET",
            job.suggest.1,
            (target, min_offset, max_offset),
        ));
        return Run::Answered;
    }
    let draft = Draft::begin(out, &job);
    let result = match broker.store.get_message(&job.request(), draft.out) {
        GetOutcome::Cold => {
            draft.drop_it();
            return Run::Cold(job);
        }
        GetOutcome::Done(result) if outlived_log(&job, &result) => {
            draft.drop_it();
            return Run::Cold(job);
        }
        GetOutcome::Done(result) => result,
    };
    if may_wait
        && job.suspend.is_some()
        && verdict(broker, &job, &result).code == response_code::PULL_NOT_FOUND
    {
        broker.node.stats.get_missed();
        draft.drop_it();
        return Run::Wait(job);
    }
    answer(broker, &job, &result, draft);
    Run::Answered
}

/// Whether the consumer was running while this master lost messages that it had read. Upstream sends it to the end of the
/// queue, past the messages that came since (`DefaultMessageStore.getMessage`).
fn outlived_log(job: &PullJob, result: &GetResult) -> bool {
    job.outlived_log && result.status == GetStatus::OffsetOverflowBadly
}

/// Response code and remark of a store's status (upstream `PullMessageProcessor`).
fn code(result: &GetResult, requested: i64) -> (i32, &'static str) {
    let empty = if requested == 0 {
        response_code::PULL_NOT_FOUND
    } else {
        response_code::PULL_OFFSET_MOVED
    };
    match result.status {
        GetStatus::Found => (response_code::SUCCESS, "FOUND"),
        GetStatus::NoMatchedMessage => {
            (response_code::PULL_RETRY_IMMEDIATELY, "NO_MATCHED_MESSAGE")
        }
        GetStatus::MessageWasRemoving => (
            response_code::PULL_RETRY_IMMEDIATELY,
            "MESSAGE_WAS_REMOVING",
        ),
        GetStatus::OffsetOverflowOne => (response_code::PULL_NOT_FOUND, "OFFSET_OVERFLOW_ONE"),
        GetStatus::OffsetFoundNull => (response_code::PULL_NOT_FOUND, "OFFSET_FOUND_NULL"),
        GetStatus::NoMessageInQueue => (empty, "NO_MESSAGE_IN_QUEUE"),
        GetStatus::NoMatchedLogicQueue => (empty, "NO_MATCHED_LOGIC_QUEUE"),
        GetStatus::OffsetTooSmall => (response_code::PULL_OFFSET_MOVED, "OFFSET_TOO_SMALL"),
        GetStatus::OffsetOverflowBadly => {
            (response_code::PULL_OFFSET_MOVED, "OFFSET_OVERFLOW_BADLY")
        }
        GetStatus::ServiceNotAvailable => (response_code::SYSTEM_ERROR, "SERVICE_NOT_AVAILABLE"),
    }
}

/// The fields of a pull's answer, without the messages.
#[derive(Debug, PartialEq, Eq)]
struct Verdict {
    code: i32,
    remark: &'static str,
    suggest: i64,
    next: i64,
}

fn verdict(broker: &State, job: &PullJob, result: &GetResult) -> Verdict {
    let (code, remark) = code(result, job.offset);
    let lags = result.suggest_pulling_from_slave;
    let verdict = Verdict {
        code,
        remark,
        suggest: if lags { job.suggest.0 } else { job.suggest.1 },
        next: result.next_begin_offset,
    };
    match broker.node.role.role() {
        Role::Slave => on_a_slave(
            verdict,
            result,
            job.offset,
            broker.copies.master_answers(),
            broker.node.config().offset_check_in_slave,
        ),
        _ => verdict,
    }
}

/// Adapts an answer for a slave.
///
/// While the master is reachable, consumers that are not far behind should read from it, so the answer names the master
/// as the next broker. If the slave has no messages for the consumer, the consumer retries there at once.
///
/// Only the master knows whether an offset is outside the queue: a slave may be behind, and its copy may start later.
/// So the slave does not correct offsets, unless `checks` is set (upstream `nextOffsetCorrection`).
fn on_a_slave(
    verdict: Verdict,
    result: &GetResult,
    requested: i64,
    master_answers: bool,
    checks: bool,
) -> Verdict {
    let outside = matches!(
        result.status,
        GetStatus::OffsetTooSmall
            | GetStatus::OffsetOverflowBadly
            | GetStatus::NoMessageInQueue
            | GetStatus::NoMatchedLogicQueue
    );
    let next = if outside && !checks {
        requested
    } else {
        verdict.next
    };
    if master_answers && !result.suggest_pulling_from_slave {
        let code = match result.status {
            GetStatus::Found => verdict.code,
            _ => response_code::PULL_RETRY_IMMEDIATELY,
        };
        return Verdict {
            code,
            suggest: MASTER_ID,
            next,
            ..verdict
        };
    }
    // The slave may receive the missing messages later, so the pull waits as it does at the end of a queue.
    let waits = outside && !checks && result.status != GetStatus::OffsetTooSmall;
    Verdict {
        code: if waits {
            response_code::PULL_NOT_FOUND
        } else {
            verdict.code
        },
        next,
        ..verdict
    }
}

fn answer(broker: &State, job: &PullJob, result: &GetResult, draft: Draft<'_>) {
    let Verdict {
        code,
        remark,
        suggest,
        next,
    } = verdict(broker, job, result);
    if result.count > 0 {
        broker.node.stats.get(
            &job.topic.group_stats(&broker.node.stats, &job.group),
            u64::from(result.count),
            draft.records_len() as u64,
        );
        broker.metadata.offsets.commit_pull_offset(
            &job.group,
            job.topic.name(),
            job.queue.queue_id(),
            result.next_begin_offset,
        );
    } else {
        broker.node.stats.get_missed();
    }
    let offsets = (next, result.min_offset, result.max_offset);
    draft.finish(&response(job, code, remark, suggest, offsets));
}

fn response<'a>(
    job: &PullJob,
    code: i32,
    remark: &'a str,
    suggest: i64,
    (next, min, max): (i64, i64, i64),
) -> PullResponse<'a> {
    PullResponse {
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

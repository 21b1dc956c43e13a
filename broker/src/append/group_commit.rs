//! One write for the sends of many connections.
//!
//! With many connections and one request in flight on each, every read from a socket returns one
//! message. Writing each message separately would cost a `pwrite`, a dispatch and several locks for
//! each. Instead a worker thread collects the messages of all connections that it serves. This is
//! its *turn*. The turn ends when the thread has nothing else to do, or at the limits below; tokio
//! calls a hook right before it parks a worker ([`install`]). Then one call writes all messages,
//! and this thread sends their responses. A single message is written at once, because its thread
//! is about to sleep anyway.
//!
//! Threads without the hook (tests, other runtimes) have no turns; there each read is written
//! directly.

use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::ack::{DurabilityWaiter, PendingSendAck, SendAck, SendAckLevel};
use bytes::BytesMut;
use protocol::response_code;
use remoting::Connection;
use store::CommitLogWatermarks;
use tokio::time::Instant;

use crate::request_error::RequestError;

/// Limit of socket reads in one turn, so that a thread that always has work still ends its turns.
const MAX_READS: usize = 64;
/// Limit of message bytes in one turn, so that they are still in the CPU cache when they are
/// written.
const MAX_BYTES: usize = 128 * 1024;

/// Sends the responses right after a write. Responses whose position is not reached yet have to
/// wait.
pub struct SendAckWriter<'a> {
    broker: &'a BrokerState,
    watermarks: CommitLogWatermarks,
    replicated_phy_offset: u64,
    now: Instant,
    has_queued_acks: bool,
}

impl<'a> SendAckWriter<'a> {
    /// Reads the watermarks once for all responses.
    pub fn new(broker: &'a BrokerState) -> Self {
        Self {
            broker,
            watermarks: broker.store.watermarks(),
            replicated_phy_offset: broker.replicas.replicated_position(),
            now: Instant::now(),
            has_queued_acks: false,
        }
    }

    /// Appends to `out` the responses for this connection that can be sent now.
    pub fn write_acks(
        &mut self,
        connection: &Arc<Connection>,
        responses: impl Iterator<Item = PendingSendAck>,
        out: &mut BytesMut,
        ids: &mut String,
    ) {
        let broker = self.broker;
        let writer = broker.pending_send_acks.encoder();
        for PendingSendAck { level, ack } in responses {
            let ready = if level.reached(&self.watermarks, self.replicated_phy_offset)
                >= ack.end_phy_offset
            {
                Some(broker.pending_send_acks.check_epoch(level, ack))
            } else {
                let reached = || broker.reached(level);
                broker
                    .pending_send_acks
                    .wait(level, connection, ack, reached)
            };
            match ready {
                Some(answer) => {
                    writer.write(out, &answer, answer.response_code, None, ids);
                    let took = self.now.saturating_duration_since(answer.received_at);
                    broker.node.metrics.put_latency.record(took);
                }
                None => self.has_queued_acks = true,
            }
        }
    }

    /// If the store failed after the watermarks were read, nobody would send the responses that
    /// were just queued. So they are answered with the error here.
    pub fn end(self) {
        if self.has_queued_acks
            && let Some(reason) = self.broker.store.poisoned()
        {
            self.broker.pending_send_acks.fail_all(&reason);
        }
    }
}

thread_local! {
    /// Whether this thread is a worker with the hook.
    static TELLS: Cell<bool> = const { Cell::new(false) };
    static TURN: RefCell<GroupCommitBatch> = RefCell::default();
}

#[derive(Default)]
struct GroupCommitBatch {
    /// The broker whose log must be written; `None` while nothing was appended.
    broker: Option<Arc<BrokerState>>,
    /// The connections of the responses, each with the number of its responses.
    ack_counts_by_connection: Vec<(Arc<Connection>, usize)>,
    acks: Vec<PendingSendAck>,
    socket_read_count: usize,
    request_bytes: usize,
    response_buffer: BytesMut,
    msg_id_buffer: String,
}

/// Makes the workers of a runtime end their turns before they sleep.
pub fn install(runtime: &mut tokio::runtime::Builder) -> &mut tokio::runtime::Builder {
    runtime.on_thread_park(|| {
        TELLS.set(true);
        end();
    })
}

/// Whether this thread is a worker of such a runtime.
pub fn is_worker() -> bool {
    TELLS.get()
}

/// Keeps the messages and responses of one socket read for the end of this thread's turn. Returns
/// false if this thread has no turns; then the caller must write the log.
pub fn enqueue(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    answers: &mut Vec<PendingSendAck>,
) -> bool {
    if !TELLS.get() {
        return false;
    }
    let another = |turn: &GroupCommitBatch| {
        turn.broker
            .as_ref()
            .is_some_and(|b| !Arc::ptr_eq(b, broker))
    };
    if TURN.with_borrow(another) {
        end();
    }
    let full = TURN.with_borrow_mut(|turn| {
        turn.broker.get_or_insert_with(|| Arc::clone(broker));
        turn.socket_read_count += 1;
        if !answers.is_empty() {
            turn.request_bytes += answers
                .iter()
                .map(|one| one.ack.request_bytes)
                .sum::<usize>();
            turn.ack_counts_by_connection
                .push((Arc::clone(connection), answers.len()));
            turn.acks.append(answers);
        }
        turn.socket_read_count >= MAX_READS || turn.request_bytes >= MAX_BYTES
    });
    if full {
        end();
    }
    true
}

/// What must have happened to the log before a request is answered.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResponseDurabilityRequirement {
    pub(crate) ack_level: SendAckLevel,
    /// End of the request's records.
    pub(crate) end_phy_offset: u64,
    /// The value of `PendingSendAckTable::epoch` before they were appended.
    pub(crate) pending_ack_table_epoch: u64,
}

impl ResponseDurabilityRequirement {
    /// For a request that has appended nothing.
    pub(crate) fn nothing(broker: &BrokerState) -> Self {
        Self {
            ack_level: SendAckLevel::Confirmed,
            end_phy_offset: 0,
            pending_ack_table_epoch: broker.pending_send_acks.epoch(),
        }
    }

    /// Waits for the target, for a request that has a task and no remoting connection. `bytes`
    /// count as in flight meanwhile, and timeouts count from `received`.
    ///
    /// # Errors
    ///
    /// With the code that a remoting send would get: a timeout of the disk or the slaves, or an
    /// unknown outcome.
    pub(crate) async fn wait(
        self,
        broker: &BrokerState,
        bytes: usize,
        received: Instant,
    ) -> Result<(), RequestError> {
        let Self {
            ack_level: level,
            end_phy_offset,
            pending_ack_table_epoch: ack_epoch,
        } = self;
        let reached = || broker.reached(level);
        if reached() < end_phy_offset || broker.pending_send_acks.epoch() != ack_epoch {
            let notifier = Arc::new(DurabilityWaiter::default());
            let answer = SendAck::with_notifier(
                Arc::clone(&notifier),
                (end_phy_offset, ack_epoch),
                bytes,
                received,
            );
            let mut round = SendAckWriter::new(broker);
            match broker
                .pending_send_acks
                .wait_detached(level, answer, reached)
            {
                Some(answer) => notifier.complete(answer.response_code, None),
                None => round.has_queued_acks = true,
            }
            round.end();
            let (code, remark) = notifier.outcome().await;
            return match code {
                response_code::SUCCESS => Ok(()),
                _ => Err(RequestError::new(code, remark.unwrap_or_default())),
            };
        }
        broker.node.metrics.put_latency.record(received.elapsed());
        Ok(())
    }
}

/// Writes what a task has appended, after the other tasks of this thread have added their records:
/// the first of them that goes on writes for all. The log is also written if the task is cancelled.
pub(crate) fn write(broker: &BrokerState) -> impl Future<Output = ()> {
    struct WriteCommitLogOnDrop<'a>(&'a BrokerState);
    impl Drop for WriteCommitLogOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store.drive();
        }
    }
    let drive = WriteCommitLogOnDrop(broker);
    async move {
        let _drive = drive;
        tokio::task::yield_now().await;
    }
}

/// Ends this thread's turn: writes its messages and sends the responses.
pub fn end() {
    let Some(mut turn) = TURN
        .try_with(|turn| {
            let mut turn = turn.borrow_mut();
            turn.broker.is_some().then(|| std::mem::take(&mut *turn))
        })
        .ok()
        .flatten()
    else {
        return;
    };
    // tokio does not catch panics of the hook, and the worker thread must survive.
    if catch_unwind(AssertUnwindSafe(|| turn.run())).is_err() {
        tracing::error!("writing and answering the sends of one turn panicked");
        turn = GroupCommitBatch::default();
    }
    TURN.set(turn);
}

impl GroupCommitBatch {
    fn run(&mut self) {
        (self.socket_read_count, self.request_bytes) = (0, 0);
        let Some(broker) = self.broker.take() else {
            return;
        };
        broker.store.drive();
        let mut round = SendAckWriter::new(&broker);
        let mut answers = self.acks.drain(..);
        for (connection, count) in self.ack_counts_by_connection.drain(..) {
            self.response_buffer.clear();
            let these = answers.by_ref().take(count);
            round.write_acks(
                &connection,
                these,
                &mut self.response_buffer,
                &mut self.msg_id_buffer,
            );
            if !self.response_buffer.is_empty() {
                connection.send_encoded(&self.response_buffer);
            }
        }
        round.end();
        // Responses to pops have passed through it, and it belongs to no budget.
        if self.response_buffer.capacity() > memory::LARGE_BYTES {
            self.response_buffer = BytesMut::new();
        }
    }
}

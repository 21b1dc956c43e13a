//! One write for the sends of many connections.
//!
//! With many connections and one request in flight on each, every read from a socket returns one
//! message. Writing each message separately would cost a `pwrite`, a dispatch and several locks for
//! each. Instead the first message of a batch spawns a task on the event loop, which runs after all
//! connections that are ready by then. It writes their messages with one call, and sends the
//! responses. A single message is written at once, because no other task is ready.

use std::sync::Arc;
use std::task::{Poll, Waker};

use broker_core::BrokerState;
use broker_core::ack::{DurabilityWaiter, PendingSendAck, SendAck, SendAckLevel};
use bytes::BytesMut;
use protocol::response_code;
use remoting::Connection;
use runtime::sync::{Mutex, MutexGuard};
use store::CommitLogWatermarks;
use tokio::time::Instant;

use crate::request_error::RequestError;

/// Limit of socket reads in one batch, for a connection that always has more to read.
const MAX_READS: usize = 64;
/// Limit of message bytes in one batch, so that they are still in the CPU cache when they are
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
                    answer.record(&broker.node.metrics, answer.response_code, took);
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

/// Collects what the connections of a broker have appended.
pub(crate) struct GroupCommit {
    broker: Arc<BrokerState>,
    batches: Mutex<GroupCommitBatches>,
}

#[derive(Default)]
struct GroupCommitBatches {
    open: GroupCommitBatch,
    /// Empty batches that keep their buffers, at most one for each thread.
    spare: Vec<GroupCommitBatch>,
    /// A task that will commit `open` is in the run queue.
    is_scheduled: bool,
}

#[derive(Default)]
struct GroupCommitBatch {
    /// The connections of the responses, each with the number of its responses.
    ack_counts_by_connection: Vec<(Arc<Connection>, usize)>,
    acks: Vec<PendingSendAck>,
    /// The tasks that wait in [`GroupCommit::write`].
    wakers: Vec<Waker>,
    socket_read_count: usize,
    request_bytes: usize,
    response_buffer: BytesMut,
    msg_id_buffer: String,
}

impl GroupCommit {
    pub(crate) fn new(broker: &Arc<BrokerState>) -> Arc<Self> {
        Arc::new(Self {
            broker: Arc::clone(broker),
            batches: Mutex::default(),
        })
    }

    /// Takes the responses of one socket read, and has them sent when its messages are written.
    pub(crate) fn enqueue(
        self: &Arc<Self>,
        connection: &Arc<Connection>,
        acks: &mut Vec<PendingSendAck>,
    ) {
        let mut batches = self.batches.lock();
        let batch = &mut batches.open;
        batch.socket_read_count += 1;
        if !acks.is_empty() {
            batch.request_bytes += acks.iter().map(|one| one.ack.request_bytes).sum::<usize>();
            batch
                .ack_counts_by_connection
                .push((Arc::clone(connection), acks.len()));
            batch.acks.append(acks);
        }
        if batch.socket_read_count >= MAX_READS || batch.request_bytes >= MAX_BYTES {
            self.commit_open(batches);
        } else {
            self.schedule(batches);
        }
    }

    /// Has what the caller has appended written with the next batch, also if it is cancelled after
    /// its first poll. It may return earlier: only [`ResponseDurabilityRequirement::wait`] tells.
    pub(crate) async fn write(self: &Arc<Self>) {
        let mut is_enqueued = false;
        std::future::poll_fn(|cx| {
            if std::mem::replace(&mut is_enqueued, true) {
                return Poll::Ready(());
            }
            let mut batches = self.batches.lock();
            batches.open.wakers.push(cx.waker().clone());
            self.schedule(batches);
            Poll::Pending
        })
        .await;
    }

    fn schedule(self: &Arc<Self>, mut batches: MutexGuard<'_, GroupCommitBatches>) {
        // A simulation that runs the store's threads as steps has no tasks for connections either.
        if !self.broker.store.config().spawns_background_threads {
            return self.commit_open(batches);
        }
        if std::mem::replace(&mut batches.is_scheduled, true) {
            return;
        }
        drop(batches);
        let group_commit = Arc::downgrade(self);
        self.broker.event_loop.spawn(async move {
            if let Some(group_commit) = group_commit.upgrade() {
                group_commit.commit();
            }
        });
    }

    /// Writes the open batch and sends its responses. Another thread may still be sending those of
    /// the batch before.
    fn commit(&self) {
        let mut batches = self.batches.lock();
        batches.is_scheduled = false;
        if batches.open.socket_read_count + batches.open.wakers.len() > 0 {
            self.commit_open(batches);
        }
    }

    fn commit_open(&self, mut batches: MutexGuard<'_, GroupCommitBatches>) {
        let next = batches.spare.pop().unwrap_or_default();
        let mut batch = std::mem::replace(&mut batches.open, next);
        drop(batches);
        batch.commit(&self.broker);
        self.batches.lock().spare.push(batch);
    }
}

impl GroupCommitBatch {
    fn commit(&mut self, broker: &BrokerState) {
        (self.socket_read_count, self.request_bytes) = (0, 0);
        broker.store.drive();
        self.wakers.drain(..).for_each(Waker::wake);
        if self.acks.is_empty() {
            return;
        }
        let mut round = SendAckWriter::new(broker);
        let mut acks = self.acks.drain(..);
        for (connection, count) in self.ack_counts_by_connection.drain(..) {
            self.response_buffer.clear();
            round.write_acks(
                &connection,
                acks.by_ref().take(count),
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

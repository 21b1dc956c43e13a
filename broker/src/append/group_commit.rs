//! Group commit: writes the messages of many connections with one system call.
//!
//! With many connections and one request in flight on each, every read from a socket returns one
//! message. Writing the messages separately would cost a `pwrite`, a dispatch and several locks per
//! message.
//!
//! Instead, when the first message of a batch arrives, the broker spawns a commit task on the event
//! loop. The commit task runs after the tasks of all connections that are already ready to run. It
//! writes the messages of those connections with one call, and sends the responses. A lone message
//! is written at once, because no other task is ready.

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

/// The maximum number of socket reads in one batch. This limit ends the batch even if a connection
/// always has more to read.
const MAX_READS: usize = 64;
/// The maximum total size of the messages in one batch. This limit keeps a batch so small that its
/// data is still in the CPU cache when the batch is written.
const MAX_BYTES: usize = 128 * 1024;

/// Responds to send requests right after a log write. If a request's message has not reached the
/// required ack level yet, the response is queued instead.
pub struct SendAckWriter<'a> {
    broker: &'a BrokerState,
    watermarks: CommitLogWatermarks,
    replicated_phy_offset: u64,
    now: Instant,
    has_queued_acks: bool,
}

impl<'a> SendAckWriter<'a> {
    /// Creates a writer. The log's watermarks are read once here, and used for all responses.
    pub fn new(broker: &'a BrokerState) -> Self {
        Self {
            broker,
            watermarks: broker.store.watermarks(),
            replicated_phy_offset: broker.replicas.replicated_position(),
            now: Instant::now(),
            has_queued_acks: false,
        }
    }

    /// Handles `acks`, the responses to the send requests of one connection. An ack is *ready* once
    /// its message is as durable as the ack's `level` requires. A ready ack is encoded into `out`.
    /// Every other ack is queued in the broker's table of pending acks.
    pub fn write_acks(
        &mut self,
        connection: &Arc<Connection>,
        acks: impl Iterator<Item = PendingSendAck>,
        out: &mut BytesMut,
        msg_id_buffer: &mut String,
    ) {
        let broker = self.broker;
        let encoder = broker.pending_send_acks.encoder();

        for PendingSendAck { level, ack } in acks {
            // `durable_offset` is the log position up to which messages satisfy `level`. It comes
            // from the positions saved in `self`, which may be outdated. So `queue_unless_ready`
            // checks again with the current position, and returns the ack if it is ready after all.
            let durable_offset = level.durable_offset(&self.watermarks, self.replicated_phy_offset);
            let pending_acks = &broker.pending_send_acks;
            let ready_ack = if durable_offset >= ack.end_phy_offset {
                // The *ack epoch* ends when the broker can no longer know whether uncommitted
                // messages will stay in the log. Their acks then say "outcome unknown".
                Some(pending_acks.mark_unknown_if_epoch_ended(level, ack))
            } else {
                pending_acks
                    .queue_unless_ready(level, connection, ack, || broker.durable_offset(level))
            };

            match ready_ack {
                Some(ack) => {
                    encoder.write(out, &ack, ack.response_code, None, msg_id_buffer);
                    let latency = self.now.saturating_duration_since(ack.received_at);
                    ack.record(&broker.node.metrics, ack.response_code, latency);
                }
                None => self.has_queued_acks = true,
            }
        }
    }

    /// Finishes the responses that follow one log write.
    ///
    /// The store may have failed since this writer read the log's watermarks. The log then no
    /// longer advances, so the responses that were just queued would wait forever. In that case,
    /// this method answers the waiting requests with the store's error.
    pub fn end(self) {
        if self.has_queued_acks
            && let Some(reason) = self.broker.store.poisoned()
        {
            self.broker.pending_send_acks.fail_all(&reason);
        }
    }
}

/// Batches the log writes and the responses of all connections of a broker.
pub(crate) struct GroupCommit {
    broker: Arc<BrokerState>,
    batches: Mutex<GroupCommitBatches>,
}

#[derive(Default)]
struct GroupCommitBatches {
    open: GroupCommitBatch,
    /// Empty batches whose buffers can be reused. There is at most one for each thread.
    spare: Vec<GroupCommitBatch>,
    /// Whether a task that will commit the batch in `open` is already in the run queue.
    is_scheduled: bool,
}

#[derive(Default)]
struct GroupCommitBatch {
    /// The connections to which the entries of `acks` belong, in the order of `acks`. Each
    /// connection is paired with the number of consecutive entries that belong to that connection.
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

    /// Adds pending responses to the open batch. The responses belong to the requests from one
    /// socket read. Each response is sent once the message of its request has been written.
    pub(crate) fn enqueue(
        self: &Arc<Self>,
        connection: &Arc<Connection>,
        acks: &mut Vec<PendingSendAck>,
    ) {
        let mut batches = self.batches.lock();
        let batch = &mut batches.open;
        batch.socket_read_count += 1;
        if !acks.is_empty() {
            batch.request_bytes += acks
                .iter()
                .map(|pending| pending.ack.request_bytes)
                .sum::<usize>();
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

    /// Schedules the records that the caller has appended to be written with the next batch. Once
    /// this future has been polled, the records are written even if the future is cancelled.
    ///
    /// The future may complete before the records are written. Use [`DurabilityRequirement::wait`]
    /// to wait for the write.
    pub(crate) async fn write(self: &Arc<Self>) {
        let mut is_enqueued = false;
        std::future::poll_fn(|cx| {
            if is_enqueued {
                return Poll::Ready(());
            }
            is_enqueued = true;

            let mut batches = self.batches.lock();
            batches.open.wakers.push(cx.waker().clone());
            self.schedule(batches);
            Poll::Pending
        })
        .await;
    }

    /// Makes sure that a task will commit the open batch.
    fn schedule(self: &Arc<Self>, mut batches: MutexGuard<'_, GroupCommitBatches>) {
        // A simulation has neither background threads nor connection tasks, so commit at once.
        if !self.broker.store.config().spawns_background_threads {
            return self.commit_open(batches);
        }

        if batches.is_scheduled {
            return;
        }
        batches.is_scheduled = true;
        drop(batches);

        let group_commit = Arc::downgrade(self);
        self.broker.event_loop.spawn(async move {
            if let Some(group_commit) = group_commit.upgrade() {
                group_commit.commit();
            }
        });
    }

    /// Commits the open batch, unless it is empty. Another thread may still be sending the
    /// responses of the previous batch.
    fn commit(&self) {
        let mut batches = self.batches.lock();
        batches.is_scheduled = false;
        if batches.open.socket_read_count + batches.open.wakers.len() > 0 {
            self.commit_open(batches);
        }
    }

    /// Takes the open batch, and leaves an empty batch in its place. Then releases the lock, and
    /// commits the batch that was taken.
    fn commit_open(&self, mut batches: MutexGuard<'_, GroupCommitBatches>) {
        let next = batches.spare.pop().unwrap_or_default();
        let mut batch = std::mem::replace(&mut batches.open, next);
        drop(batches);
        batch.commit(&self.broker);
        self.batches.lock().spare.push(batch);
    }
}

impl GroupCommitBatch {
    /// Commits this batch: writes the appended records to the log, wakes the tasks that wait for
    /// that write, and sends the acks. Leaves the batch empty.
    fn commit(&mut self, broker: &BrokerState) {
        self.socket_read_count = 0;
        self.request_bytes = 0;

        // Write all appended records, including those of the waiting tasks.
        broker.store.drive();
        self.wakers.drain(..).for_each(Waker::wake);
        if self.acks.is_empty() {
            return;
        }

        // The acks of one connection are adjacent in `acks`. For each connection, take its `count`
        // acks from the front, and send them in one write.
        let mut ack_writer = SendAckWriter::new(broker);
        let mut acks = self.acks.drain(..);
        for (connection, count) in self.ack_counts_by_connection.drain(..) {
            self.response_buffer.clear();
            ack_writer.write_acks(
                &connection,
                acks.by_ref().take(count),
                &mut self.response_buffer,
                &mut self.msg_id_buffer,
            );
            if !self.response_buffer.is_empty() {
                connection.send_encoded(&self.response_buffer);
            }
        }
        ack_writer.end();

        // Pop responses also pass through `response_buffer`, and can make it large. The buffer is
        // not charged to any memory budget, so free it if it has become large.
        if self.response_buffer.capacity() > memory::LARGE_BYTES {
            self.response_buffer = BytesMut::new();
        }
    }
}

/// The position and ack level that the log must reach before a request gets its response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DurabilityRequirement {
    pub(crate) ack_level: SendAckLevel,
    /// End of the request's records.
    pub(crate) end_phy_offset: u64,
    /// The value of `PendingSendAckTable::epoch` before the request's records were appended.
    pub(crate) pending_ack_table_epoch: u64,
}

impl DurabilityRequirement {
    /// Returns the requirement of a request that has appended nothing.
    pub(crate) fn nothing(broker: &BrokerState) -> Self {
        Self {
            ack_level: SendAckLevel::Confirmed,
            end_phy_offset: 0,
            pending_ack_table_epoch: broker.pending_send_acks.epoch(),
        }
    }

    /// Waits until the log has reached `end_phy_offset` at the required ack level. This method
    /// serves requests that run in a task and have no remoting connection.
    ///
    /// During the wait, the request counts as `bytes` bytes in flight. Timeouts are measured from
    /// `received_at`.
    ///
    /// The *ack epoch* is a counter that rises whenever the outcome of the waiting sends becomes
    /// unknown, for example because the log may have been truncated. `self` holds the epoch from
    /// before the request's records were appended. If the epoch has risen since then, the records
    /// may be lost, even if the log has reached `end_phy_offset`.
    ///
    /// # Errors
    ///
    /// Fails with the code that a remoting send would get: a flush timeout, a replication timeout,
    /// or an unknown outcome.
    pub(crate) async fn wait(
        self,
        broker: &BrokerState,
        bytes: usize,
        received_at: Instant,
    ) -> Result<(), RequestError> {
        let Self {
            ack_level: level,
            end_phy_offset,
            pending_ack_table_epoch: ack_epoch_before_append,
        } = self;
        let durable_offset = || broker.durable_offset(level);

        // Return at once if the log has already reached `end_phy_offset`, and the ack epoch has not
        // changed since the append.
        if durable_offset() >= end_phy_offset
            && broker.pending_send_acks.epoch() == ack_epoch_before_append
        {
            broker
                .node
                .metrics
                .put_latency
                .record(received_at.elapsed());
            return Ok(());
        }

        // Otherwise, queue an *ack* (a response that is held back until the log is durable), as a
        // remoting send does. The outcome goes to a notifier instead of a connection.
        let notifier = Arc::new(DurabilityWaiter::default());
        let ack = SendAck::with_notifier(
            Arc::clone(&notifier),
            (end_phy_offset, ack_epoch_before_append),
            bytes,
            received_at,
        );

        // If the store has failed, a queued ack would wait forever. `ack_writer.end()` prevents
        // that by failing the queued acks. `ack_writer` has no other purpose here.
        let mut ack_writer = SendAckWriter::new(broker);
        match broker
            .pending_send_acks
            .queue_detached_unless_ready(level, ack, durable_offset)
        {
            Some(ready_ack) => notifier.complete(ready_ack.response_code, None),
            None => ack_writer.has_queued_acks = true,
        }
        ack_writer.end();

        let (code, remark) = notifier.outcome().await;
        match code {
            response_code::SUCCESS => Ok(()),
            _ => Err(RequestError::new(code, remark.unwrap_or_default())),
        }
    }
}

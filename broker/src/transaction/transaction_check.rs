//! Checks open transactions on a master. One thread finds the open half messages, asks their
//! producers for a decision (CHECK_TRANSACTION_STATE), and advances the consumer offsets of the
//! half queue and the op queue. These offsets mark how far all transactions are settled.
//!
//! The thread reads a half message from the log only when its producer may have to be asked.
//!
//! A slave that acts for its master sends all open half messages to other masters ([`escape`]).
//! Those masters then check the transactions.

mod escape;
mod rocksdb;
mod waiting;

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::client::GrpcClientSession;
use broker_core::delay::delivery::DueMessageDestination;
use broker_core::metadata::topic::{TRANS_HALF_TOPIC, TRANS_OP_HALF_TOPIC};
use broker_core::service::{NextStep, Service, ServiceWakeupSignal};
use broker_core::transaction::{
    FinishHalfMessageOutcome, HalfMessageOffsets, HalfMessageTableLoader,
    TransactionConsumerOffsets, TransactionQueueEnds,
};
use bytes::Bytes;
use protocol::header::CheckTransactionStateRequestHeader;
use protocol::message::{MessageId, MessageRecord, MessageRecordView};
use protocol::{RemotingCommand, request_code};
use remoting::Connection;
use store::{AppendResult, PutError, ReadError};

use self::waiting::{WaitReason, WaitingHalfMessages};
use super::half_queue::{HalfMessageMoveReason, discard, is_of_deleted_topic, move_half_messages};
use super::op_queue::{first_op_after, positions};
use crate::append::half_message::{
    HalfMessage, TransactionCheckAction, TransactionCheckParams, op_states,
};
use crate::authorization::{Authorizer, Principal, publish_resource};

/// The consumer group under which the broker stores its progress in the half queue and the op
/// queue.
pub(crate) const GROUP: &str = "CID_RMQ_SYS_TRANS";
/// The interval at which the consumer offsets of the half queue and the op queue are advanced. A
/// broker that restarts after `kill -9` reads the op messages of the last few intervals again.
const ADVANCE_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of half messages that are checked and copied in one batch.
const BATCH_MESSAGES: usize = 64;
/// The size at which a batch of half messages is full.
const BATCH_BYTES: usize = 1 << 20;
/// If this many half messages follow an open half message, the open one is copied to the end of the
/// queue. The consumer offsets can then move past its old position. The limit is higher while many
/// messages wait ([`WaitingHalfMessages::following_allowance`]).
const MAX_FOLLOWING_MESSAGES: i64 = 200_000;
/// Pause after an error.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// How long the thread pauses for each check request that it has sent. A Java producer answers
/// check requests one after the other, and drops them if more than 2,000 are waiting
/// (`checkRequestHoldMax`).
const PAUSE_PER_CHECK: Duration = Duration::from_micros(200);
/// The number of equal shares into which the memory pool for responses is divided. A producer whose
/// unsent bytes fill one share is too busy to be asked. Another producer of its group is asked
/// instead, or the check waits for the next round. So a producer that reads nothing cannot use up
/// the memory that the checks of other producers need.
const RESPONSE_MEMORY_SHARES: usize = 8;
/// A producer with this many unsent bytes is too busy to be asked, even if
/// [`RESPONSE_MEMORY_SHARES`] would allow more on a broker with a large memory budget.
const MAX_UNSENT_BYTES: usize = 16 << 20;
/// Once this many [shares](RESPONSE_MEMORY_SHARES) of the response memory are in use, the broker
/// asks only producers that have read their earlier check requests.
///
/// The threshold is low because check requests for gRPC producers may fill only half of the
/// response memory. A few producers that read nothing could otherwise fill that half, and leave no
/// room for the other producers.
const SHARES_FOR_SLOW_PRODUCERS: usize = 2;

/// How long to wait until copies of half messages are on disk.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// After a half message is finished, [`broker_core::transaction::HalfMessageTable::advance`] must
/// be called this many times before the consumer offsets move past that message.
pub(crate) const ADVANCES_TO_PASS: usize = 3;

/// Whether this part of the log may be deleted. It may be deleted only if all half messages in it
/// are known to be finished or moved.
///
/// All half messages before the consumer offset of the half queue are finished or moved. Slaves
/// have that offset too, so this function also works on a slave. If the result is false on a
/// master, the master arranges for the open half messages to be copied to the end of the log.
pub(crate) fn can_release(broker: &BrokerState, log: &Range<u64>) -> bool {
    let committed = broker.metadata.offsets.query(GROUP, TRANS_HALF_TOPIC, 0);
    let Ok(entries) =
        broker
            .store
            .query_consume_queue(TRANS_HALF_TOPIC, 0, committed.unwrap_or(0), 1)
    else {
        return false;
    };

    let is_free = entries
        .first()
        .is_none_or(|(position, ..)| position.unsigned_abs() >= log.end);
    if !is_free && broker.node.is_master() {
        broker.half_messages.request_release(log.end);
    }
    is_free
}

/// The service that asks producers to commit or roll back their open transactions. It works only
/// while this broker is the master.
pub(crate) struct TransactionCheckService {
    state: Arc<BrokerState>,
}

/// The state that the check thread keeps between two calls of [`TransactionCheckService::step`].
struct CheckWorkerState {
    waiting: WaitingHalfMessages,
    /// The time at which the last round of checks began, on the monotonic clock.
    last_check_at: Duration,
    /// On an acting master: whether the last step failed to send a half message to another master.
    is_remote_escape_failing: bool,
}

/// The running service.
struct TransactionCheckWorker {
    service: TransactionCheckService,
    destination: DueMessageDestination,
    state: CheckWorkerState,
}

impl Service for TransactionCheckWorker {
    fn signal(&self) -> &Arc<ServiceWakeupSignal> {
        self.service.state.half_messages.signal()
    }

    fn step(&mut self) -> NextStep {
        match &self.destination {
            DueMessageDestination::OwnLog => self.service.step(&mut self.state),
            DueMessageDestination::OtherMasters(others) => self
                .service
                .escape_step(&**others, &mut self.state.is_remote_escape_failing),
        }
    }

    /// Invalidates the table of half messages, because another broker is now responsible for them.
    fn finish(&mut self) {
        self.service.state.half_messages.invalidate();
        self.service.state.transaction_shares.clear();
    }
}

impl TransactionCheckService {
    pub(crate) fn new(state: &Arc<BrokerState>) -> Self {
        Self {
            state: Arc::clone(state),
        }
    }

    pub(crate) fn service(self, destination: DueMessageDestination) -> impl Service {
        let state = CheckWorkerState {
            waiting: WaitingHalfMessages::default(),
            last_check_at: self.state.node.clock.monotonic(),
            is_remote_escape_failing: false,
        };
        TransactionCheckWorker {
            service: self,
            destination,
            state,
        }
    }

    fn is_stopped(&self) -> bool {
        self.state.half_messages.signal().is_stopped()
    }

    /// Runs one step of the transaction check service on a master. The *half queue* holds the half
    /// messages. The *op queue* holds the marks that say which of them are finished.
    ///
    /// 1. Loads the table of open half messages from these queues, if necessary.
    /// 2. Checks the open transactions, if a round of checks is due.
    /// 3. Moves open half messages out of the log files that retention wants to delete.
    /// 4. Advances the consumer offsets, up to which the two queues are settled.
    fn step(&self, worker: &mut CheckWorkerState) -> NextStep {
        let clock = &self.state.node.clock;
        let table = &self.state.half_messages;
        if !self.state.state_log.is_writer() {
            // A new master does not write the state log until it has recovered its slaves'
            // progress. Wait for that recovery, because it may reveal that a slave, while acting as
            // master, has handed open transactions to another master.
            return NextStep::Retry(RETRY_AFTER);
        }

        if !table.is_loaded() {
            // The waiting messages and the users' shares refer to the previous table of half
            // messages, so discard them.
            worker.waiting = WaitingHalfMessages::default();
            self.state.transaction_shares.clear();

            // The table is loaded from the half queue and the op queue. So first wait until these
            // queues have all records that came from the previous master.
            let store = &self.state.store;
            let acks = &self.state.pending_send_acks;
            let are_queues_complete = self
                .state
                .wait_written(store.appended_offset(), acks.epoch());
            if !are_queues_complete {
                return NextStep::Retry(RETRY_AFTER);
            }

            // An Apache broker may have left open transactions in RocksDB. Move them to the half
            // queue before the table is loaded.
            let is_loaded = self.take_over_from_rocksdb() && self.load_table();
            if !is_loaded {
                return NextStep::Retry(RETRY_AFTER);
            }
        }

        let interval_ms = self.state.node.config().transaction_check_interval;
        let interval = Duration::from_millis(interval_ms.unsigned_abs());
        if clock.monotonic() >= worker.last_check_at + interval {
            worker.last_check_at = clock.monotonic();
            let next_round_at = worker.last_check_at + interval;
            if let Err(error) = self.check_round(&mut worker.waiting, next_round_at) {
                tracing::warn!(%error, "the check of open transactions failed; it is retried in the next round");
            }
            self.release_ended_shares();
        }

        if let Some(position) = table.take_release_request()
            && let Err(error) = self.release_log_before(position)
        {
            tracing::warn!(%error, "the oldest file of the commit log stays for now: it has open half messages");
        }
        self.advance_committed_offsets();

        let until_next_round = (worker.last_check_at + interval).saturating_sub(clock.monotonic());
        NextStep::After(until_next_round.min(ADVANCE_INTERVAL))
    }

    /// Stops charging users for transactions that have ended without a decision, for example
    /// because the broker has given up on them.
    fn release_ended_shares(&self) {
        let table = &self.state.half_messages;
        let is_open = |offset: i64| !table.open_offsets(offset, offset + 1, 1).is_empty();
        self.state.transaction_shares.retain_open(is_open);
    }

    /// Loads the table that says which half messages are still open. It is built from the half
    /// queue and the *op queue*, whose op messages mark half messages as finished. Returns false if
    /// loading was interrupted or a read has failed.
    ///
    /// A half message has *escaped* if a slave, while acting as master, has sent it to the master
    /// of another broker group. An escaped message counts as finished. If this broker is the
    /// master, it also appends an op message that says so.
    fn load_table(&self) -> bool {
        let BrokerState {
            store,
            half_messages,
            ..
        } = &*self.state;

        // Clear the current table. If the table is cleared again during the load, `replace` below
        // notices that `generation` is outdated, and rejects the result.
        let generation = half_messages.invalidate();

        // Begin at the consumer offsets, because everything before them is settled.
        let start_offsets = TransactionConsumerOffsets {
            half: self.clamped_consumer_offset(TRANS_HALF_TOPIC),
            op: self.clamped_consumer_offset(TRANS_OP_HALF_TOPIC),
        };
        let half_end = store.max_offset(TRANS_HALF_TOPIC, 0);
        let mut loader = HalfMessageTableLoader::new(start_offsets, half_end);

        let first_op = self.first_op_to_load(&start_offsets);
        if !self.load_ops(&mut loader, first_op) {
            return false;
        }

        // Mark the escaped messages as finished in `loader`. The result lists those that were still
        // open, and so lack an op message.
        let open_escaped_offsets: Vec<i64> = half_messages
            .escaped_offsets()
            .into_iter()
            .flat_map(|range| loader.finish_escaped(range))
            .collect();

        // Only the master writes the state log, so only the master appends the op messages.
        if !self.is_stopped() && self.state.state_log.is_writer() {
            match self.append_ops_for_escaped(&open_escaped_offsets) {
                Ok(()) => {
                    half_messages.forget_escaped();

                    // Load the table again if op messages were appended. An escaped message may be
                    // a copy that an earlier check made. Its new op message then finishes the
                    // original half message too, but `loader` has not seen that op message.
                    //
                    // Do not install the outdated table first, because that would wake the commits
                    // and rollbacks that wait for a table.
                    let has_new_ops = !open_escaped_offsets.is_empty();
                    if has_new_ops {
                        let epoch = self.state.pending_send_acks.epoch();
                        return self.state.wait_written(store.appended_offset(), epoch)
                            && self.load_table();
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "after a restart, transactions that a slave has handed over may be delivered twice");
                }
            }
        }

        // Install the table, unless the service is stopping or `generation` is outdated.
        let is_loaded = !self.is_stopped() && half_messages.replace(loader, generation);
        if is_loaded {
            let open = half_messages.count(half_end);
            tracing::debug!(open, from = start_offsets.half, "read the half messages");
        }
        is_loaded
    }

    /// Returns this service's consumer offset in the only queue of `topic`, clamped to the queue's
    /// range. Without a consumer offset, returns the start of the queue.
    fn clamped_consumer_offset(&self, topic: &str) -> i64 {
        let min_offset = self.state.store.min_offset(topic, 0);
        let max_offset = self.state.store.max_offset(topic, 0);
        let committed = self.state.metadata.offsets.query(GROUP, topic, 0);
        committed
            .unwrap_or(min_offset)
            .min(max_offset)
            .max(min_offset)
    }

    /// Returns the op queue offset at which loading must start. This is the offset of the earliest
    /// op message that may refer to an unsettled or escaped half message.
    ///
    /// The op queue's consumer offset is not always a safe start, because it may lie after that op
    /// message. There are two reasons: the consumer offsets of the two queues are not stored
    /// together, and Apache's broker advances them by a different rule.
    fn first_op_to_load(&self, committed: &TransactionConsumerOffsets) -> i64 {
        let escaped_ranges = self.state.half_messages.escaped_offsets();
        let first_half = escaped_ranges
            .iter()
            .map(|range| range.start)
            .fold(committed.half, i64::min);
        committed
            .op
            .min(first_op_after(&self.state.store, first_half))
    }

    /// Feeds the op messages from this offset on into `loader`, until the service stops. Returns
    /// false if a read has failed.
    fn load_ops(&self, loader: &mut HalfMessageTableLoader, op_offset: i64) -> bool {
        let store = &self.state.store;
        for position in positions(store, TRANS_OP_HALF_TOPIC, op_offset) {
            if self.is_stopped() {
                break;
            }
            let Ok(record) = position.and_then(|position| store.record_at_known_position(position))
            else {
                return false;
            };

            if let Some(bytes) = record
                && let Ok(op) = MessageRecordView::parse(&bytes)
            {
                for (offset, half_state) in op_states(&op) {
                    loader.apply_op(offset, half_state);
                }
            }
        }
        true
    }

    /// Appends op messages for half messages that a slave has sent to another master.
    fn append_ops_for_escaped(&self, offsets: &[i64]) -> Result<(), PutError> {
        for offset in offsets {
            if let Some(bytes) = self.half_message_at(*offset)?
                && let Some(half) = HalfMessage::parse(&bytes)
            {
                discard(&self.state, &half)?;
            }
        }
        self.state.store.drive();
        Ok(())
    }

    /// Finishes an open half message if its topic was deleted. Returns whether the topic was
    /// deleted. `end` is the end of the half queue.
    ///
    /// A half message of a deleted topic must not be copied. In the log, the copy would come after
    /// the topic's deletion, and so would seem to belong to a new topic of the same name.
    fn finish_if_topic_deleted(&self, half: &HalfMessage<'_>, end: i64) -> Result<bool, PutError> {
        if !is_of_deleted_topic(&self.state, half) {
            return Ok(false);
        }

        // Make sure that the topic's deletion record is in the log before the op message. Earlier
        // attempts to append that record may have been rejected.
        self.state.state_log.flush_metadata()?;
        let table = &self.state.half_messages;
        if let FinishHalfMessageOutcome::Finished(undo) = table.finish(half.offset, end) {
            discard(&self.state, half).inspect_err(|_| table.undo_finish(undo))?;
            self.state.store.drive();
        } else {
            // `half` is a copy of a half message whose transaction has already ended. So append no
            // op message, and only record in the table that the copy is no longer open.
            table.mark_moved(half.offset, end);
        }
        Ok(true)
    }

    /// Lets retention delete the log before `position`.
    ///
    /// Retention must keep every half message at or after the consumer offset of the half queue,
    /// and that offset cannot pass an open half message. So this function copies the open half
    /// messages that lie before `position` to the end of the log. Then it advances the consumer
    /// offset past the originals.
    fn release_log_before(&self, position: u64) -> Result<(), PutError> {
        let store = &self.state.store;
        let table = &self.state.half_messages;
        let half_queue_end = store.max_offset(TRANS_HALF_TOPIC, 0);

        let mut batch = MoveBatch::default();
        let mut next_offset = 0;

        // Visit the open half messages one at a time, in order.
        while let Some(offset) = table.open_offsets(next_offset, half_queue_end, 1).pop() {
            next_offset = offset + 1;
            let Some(bytes) = self.read_open_half_message(offset, half_queue_end) else {
                continue;
            };
            let Some(half) = HalfMessage::parse(&bytes) else {
                continue;
            };
            if half.record.physical_offset.unsigned_abs() >= position || self.is_stopped() {
                break;
            }
            if !self.finish_if_topic_deleted(&half, half_queue_end)? {
                self.add_move(&mut batch, bytes, HalfMessageMoveReason::Forward)?;
            }
        }
        self.execute_batch(&batch)?;

        // Once the copies are on disk, the consumer offset may pass the originals. That offset
        // advances in stages, so passing a message takes `ADVANCES_TO_PASS` calls.
        if store.wait_flushed(store.appended_offset(), FLUSH_TIMEOUT) {
            (0..ADVANCES_TO_PASS).for_each(|_| self.advance_committed_offsets());
        }
        if can_release(&self.state, &(0..position)) {
            store.delete_expired_now();
        }

        // If `can_release` has returned false, it has also requested another run of
        // `release_log_before`. Discard that request to avoid a busy loop. Retention asks again in
        // its next round.
        table.take_release_request();
        Ok(())
    }

    /// Reads an open half message. If the message is gone from the log, it no longer counts as
    /// open. If the read fails, the message stays open and is read again in the next round of
    /// checks.
    fn read_open_half_message(&self, offset: i64, end: i64) -> Option<Bytes> {
        let bytes = self.half_message_at(offset).ok()?;
        if bytes.is_none() {
            let offsets = HalfMessageOffsets {
                queue_offset: offset,
                original_queue_offset: offset,
            };
            self.state.half_messages.mark_moved(offsets, end);
            tracing::warn!(offset, "an open half message is gone from the log");
        }
        bytes
    }

    /// Adds a half message to the batch, and executes the batch when it is full.
    fn add_move(
        &self,
        batch: &mut MoveBatch,
        bytes: Bytes,
        reason: HalfMessageMoveReason,
    ) -> Result<(), PutError> {
        batch.bytes += bytes.len();
        batch.records_with_reason.push((bytes, reason));
        if batch.records_with_reason.len() == BATCH_MESSAGES || batch.bytes >= BATCH_BYTES {
            self.execute_batch(&std::mem::take(batch))?;
        }
        Ok(())
    }

    /// Advances the consumer offsets of the half queue and the op queue as far as the transactions
    /// are settled.
    fn advance_committed_offsets(&self) {
        let store = &self.state.store;
        let ends = TransactionQueueEnds {
            op_queue: store.max_offset(TRANS_OP_HALF_TOPIC, 0),
            half_queue: store.max_offset(TRANS_HALF_TOPIC, 0),
            commit_log: store.appended_offset(),
        };
        let durable_offset = store.flushed_offset().min(store.confirm_offset());
        if let Some(TransactionConsumerOffsets { half, op }) =
            self.state.half_messages.advance(ends, durable_offset)
        {
            let offsets = &self.state.metadata.offsets;
            offsets.commit(GROUP, TRANS_HALF_TOPIC, 0, half);
            offsets.commit(GROUP, TRANS_OP_HALF_TOPIC, 0, op);
        }
    }

    /// Runs one round over the *open* half messages, which are neither committed nor rolled back.
    /// For each message, the round does one of four things:
    ///
    /// - It checks the message, that is, asks a producer for the outcome.
    /// - It gives up on the message.
    /// - It copies the message *forward* to the end of the log, without a check.
    /// - It lets the message wait.
    ///
    /// The round ends early at a message that is too new. A message waits during its *immunity*
    /// time, which its producer has requested. It also waits while all its producers are busy, so
    /// that it does not hold up the checks of other producer groups. `waiting` remembers these
    /// messages, so that they need not be read from the log in every round.
    ///
    /// Transactions that exceed their user's [share](broker_core::transaction_shares) are
    /// *surplus*. They are checked last, and only until `next_round_at` on the monotonic clock. A
    /// check moves its message to the end of the queue, so the next round continues with the
    /// surplus transactions that this round has not reached.
    fn check_round(
        &self,
        waiting: &mut WaitingHalfMessages,
        next_round_at: Duration,
    ) -> Result<(), PutError> {
        let BrokerState { node, store, .. } = &*self.state;
        let config = node.config();
        let params = TransactionCheckParams {
            now_ms: node.clock.now_ms(),
            transaction_timeout_ms: config.transaction_time_out,
            max_check_times: config.transaction_check_max,
            file_reserved_ms: i64::from(config.file_reserved_time).saturating_mul(3_600_000),
        };

        // The round stops at the current end of the half queue, so it does not visit its own
        // copies.
        let half_queue_end = store.max_offset(TRANS_HALF_TOPIC, 0);

        // A waiting message holds back the consumer offset, so only a limited number of messages
        // may follow that message. A waiting message before `min_offset` exceeds that limit, and is
        // copied to the end of the half queue.
        waiting.begin_round();
        let round = CheckRound {
            params,
            half_queue_end,
            min_offset: half_queue_end - MAX_FOLLOWING_MESSAGES - waiting.following_allowance(),
        };

        let surplus_offsets = self.state.transaction_shares.surplus_offsets();
        let is_surplus = |offset: &i64| surplus_offsets.binary_search(offset).is_ok();
        let open_offsets = || self.open_offsets_before(half_queue_end);

        // First check the transactions that are within their shares, and then the surplus ones.
        let regular_offsets = open_offsets().filter(|offset| !is_surplus(offset));
        let no_deadline = None;
        self.check_messages(&round, regular_offsets, waiting, no_deadline)?;
        if surplus_offsets.is_empty() {
            return Ok(());
        }

        let open_surplus_offsets = open_offsets().filter(is_surplus);
        self.check_messages(&round, open_surplus_offsets, waiting, Some(next_round_at))
    }

    /// Examines the open half messages at `offsets` as part of a [round](Self::check_round). Each
    /// message is checked, given up, copied forward or left waiting. `offsets` must be in ascending
    /// order. Stops at `deadline` on the monotonic clock, but reads at least one batch, so that
    /// every round makes progress.
    fn check_messages(
        &self,
        round: &CheckRound,
        offsets: impl Iterator<Item = i64>,
        waiting: &mut WaitingHalfMessages,
        deadline: Option<Duration>,
    ) -> Result<(), PutError> {
        let CheckRound {
            params,
            half_queue_end,
            min_offset,
        } = *round;
        let clock = &self.state.node.clock;
        let mut batch = MoveBatch::default();
        let mut read_count = 0;

        for offset in offsets {
            if self.is_stopped() {
                return Ok(());
            }

            // A waiting message may stay in place unless it is too far back in the half queue or in
            // the log. It must then be copied *forward*, to the end of the log.
            let may_stay = |phy_offset| !self.must_move_forward(offset, phy_offset, min_offset);

            // Skip the read if the message still waits for the same reason as in the previous
            // round, and may stay in place.
            if waiting.renew(offset, params.now_ms).is_some_and(may_stay) {
                continue;
            }

            let has_read_one_batch = read_count >= BATCH_MESSAGES;
            if has_read_one_batch && deadline.is_some_and(|end| clock.monotonic() >= end) {
                break;
            }
            read_count += 1;

            let Some(bytes) = self.read_open_half_message(offset, half_queue_end) else {
                continue;
            };
            let Some(half) = HalfMessage::parse(&bytes) else {
                continue;
            };
            if self.finish_if_topic_deleted(&half, half_queue_end)? {
                continue;
            }

            // Unless the message waits, it is *moved*: a copy is appended that replaces the
            // original. Executing `batch` appends the copies, and then sends the check requests.
            let wait_reason = match half.examine(&params) {
                TransactionCheckAction::EndRound => break,
                TransactionCheckAction::GiveUp => {
                    self.add_move(&mut batch, bytes, HalfMessageMoveReason::GiveUp)?;
                    continue;
                }
                TransactionCheckAction::Check(number) if !self.is_group_busy(&half, number) => {
                    self.add_move(&mut batch, bytes, HalfMessageMoveReason::Check(number))?;
                    continue;
                }
                // A check is due, but the group's producers are busy.
                TransactionCheckAction::Check(_) => {
                    waiting.mark_busy(half.producer_group, half.real_topic)
                }
                TransactionCheckAction::Wait(until_ms) => WaitReason::Immune { until_ms },
            };

            // The message waits. Leave it in place, unless it must be copied forward.
            let phy_offset = half.record.physical_offset.unsigned_abs();
            if may_stay(phy_offset) {
                waiting.insert(offset, phy_offset, bytes.len(), wait_reason);
            } else {
                waiting.count_bytes(bytes.len());
                self.add_move(&mut batch, bytes, HalfMessageMoveReason::Forward)?;
            }
        }
        self.execute_batch(&batch)
    }

    /// The offsets of the open half messages before `end`, in ascending order. They are fetched in
    /// batches, so that the table is never locked for long.
    fn open_offsets_before(&self, end: i64) -> impl Iterator<Item = i64> {
        let table = &self.state.half_messages;
        let batch_from = move |offset| table.open_offsets(offset, end, BATCH_MESSAGES);
        let next_batch = move |batch: &Vec<i64>| Some(batch_from(batch.last()? + 1));
        std::iter::successors(Some(batch_from(0)), next_batch).flatten()
    }

    /// Reads the record at an offset of the half queue; `None` if it is no longer in the log.
    fn half_message_at(&self, offset: i64) -> Result<Option<Bytes>, ReadError> {
        let bytes = self
            .state
            .store
            .first_record_from(TRANS_HALF_TOPIC, 0, offset)?;
        Ok(bytes.filter(|bytes| {
            MessageRecordView::parse(bytes).is_ok_and(|record| record.queue_offset == offset)
        }))
    }

    /// Whether a half message must be copied to the end of the half queue although no check is due.
    /// A copy is needed in two cases:
    ///
    /// - The message lies before `min_offset`, so too many messages follow it.
    /// - The message is in the older half of the log, which will soon be deleted. This applies only
    ///   if the log is longer than two files.
    fn must_move_forward(&self, offset: i64, phy_offset: u64, min_offset: i64) -> bool {
        let store = &self.state.store;
        let oldest = store.min_phy_offset();
        let newest = store.confirm_offset();
        let log_bytes = newest.saturating_sub(oldest);
        offset < min_offset
            || (log_bytes > 2 * store.segment_size() && phy_offset < oldest + log_bytes / 2)
    }

    /// Marks the batch's half messages as moved, appends their copies, and asks the producers. A
    /// message that has been decided meanwhile is skipped.
    fn execute_batch(&self, batch: &MoveBatch) -> Result<(), PutError> {
        let table = &self.state.half_messages;
        let end = self.state.store.max_offset(TRANS_HALF_TOPIC, 0);

        let mut moves = Vec::new();
        for (bytes, reason) in &batch.records_with_reason {
            if let Some(half) = HalfMessage::parse(bytes)
                && table.mark_moved(half.offset, end)
            {
                moves.push((half, *reason));
            }
        }
        self.carry_out_moves(&moves)
    }

    /// *Moves* each half message in `moves`: appends a copy that replaces the message. Then sends a
    /// check request to a producer for each move whose reason is `Check`.
    ///
    /// The caller has already marked the half messages as moved. If the copies cannot be appended,
    /// the half messages are marked as open again.
    fn carry_out_moves(
        &self,
        moves: &[(HalfMessage<'_>, HalfMessageMoveReason)],
    ) -> Result<(), PutError> {
        if moves.is_empty() {
            return Ok(());
        }

        // The epoch changes whenever the log may have lost records. Read it before the append, so
        // that `wait_written` can notice a loss of the copies.
        let epoch = self.state.pending_send_acks.epoch();
        let appended = match move_half_messages(&self.state, moves) {
            Ok(appended) => appended,
            Err(
                error @ (PutError::MessageTooLarge { .. }
                | PutError::TopicTooLong(_)
                | PutError::PropertiesTooLong(_)),
            ) => {
                return self.handle_oversized_moves(moves, &error);
            }
            Err(error) => {
                self.reopen(moves);
                return Err(error);
            }
        };

        self.account_for_copies(moves, &appended);

        // A producer's response refers to the copy, so the copy must be in the half queue before
        // the check request is sent.
        if !self.state.wait_written(appended.end_phy_offset, epoch) {
            return Err(PutError::Busy("the log was not written in time"));
        }

        self.ask_producers(moves, &appended);
        Ok(())
    }

    /// Charges the copies of half messages to the users who began the transactions. Record `i` of
    /// `appended` is the copy for `moves[i]`.
    fn account_for_copies(
        &self,
        moves: &[(HalfMessage<'_>, HalfMessageMoveReason)],
        appended: &AppendResult,
    ) {
        let shares = &self.state.transaction_shares;
        let now = self.state.node.clock.monotonic();

        for ((half, reason), copy) in moves.iter().zip(appended.records.iter()) {
            let original_offset = half.offset.original_queue_offset;
            let bytes = half.record.body.len() + half.record.properties.len();
            shares.charge_copy(original_offset, bytes, now);
            if *reason != HalfMessageMoveReason::GiveUp {
                shares.record_move(original_offset, copy.queue_offset);
            }
        }
    }

    /// Handles a batch in which at least one half message is too large to be copied, by trying each
    /// message separately.
    fn handle_oversized_moves(
        &self,
        moves: &[(HalfMessage<'_>, HalfMessageMoveReason)],
        error: &PutError,
    ) -> Result<(), PutError> {
        if let [(half, reason)] = moves {
            self.handle_oversized_message(half, *reason, error);
            return Ok(());
        }

        for (index, single_move) in moves.iter().enumerate() {
            self.carry_out_moves(std::slice::from_ref(single_move))
                .inspect_err(|_| self.reopen(&moves[index + 1..]))?;
        }
        Ok(())
    }

    /// Asks the producers for the state of their transactions. The caller has just *moved* the half
    /// messages in `moves`, that is, copied them to the end of the log. Record `i` of `appended` is
    /// the copy for `moves[i]`.
    ///
    /// Each move has a reason. For `Check`, this function sends a check request that refers to the
    /// copy. For `GiveUp`, it logs a warning. `Forward` needs nothing besides the copy. At the end,
    /// the function pauses, so that the producers can keep up with the requests.
    fn ask_producers(
        &self,
        moves: &[(HalfMessage<'_>, HalfMessageMoveReason)],
        appended: &AppendResult,
    ) {
        let mut request_count = 0;
        for (index, (half, reason)) in moves.iter().enumerate() {
            match reason {
                HalfMessageMoveReason::Check(check_number) => {
                    let Some(copy) = appended.records.get(index) else {
                        continue;
                    };
                    let position = HalfMessagePosition {
                        queue_offset: copy.queue_offset,
                        phy_offset: i64::try_from(copy.phy_offset).unwrap_or(i64::MAX),
                        store_timestamp: appended.store_timestamp,
                        store_host: self.state.node.store_host(),
                    };
                    let properties = half.copied_properties(Some(*check_number));
                    let is_sent =
                        self.send_check_request(half, *check_number, &position, &properties);
                    request_count += u32::from(is_sent);
                }
                HalfMessageMoveReason::GiveUp => {
                    tracing::warn!(
                        topic = half.real_topic,
                        group = half.producer_group,
                        offset = half.offset.queue_offset,
                        "a half message was checked too often, or is too old: moved to TRANS_CHECK_MAX_TIME_TOPIC"
                    );
                }
                HalfMessageMoveReason::Forward => {}
            }
        }

        if request_count > 0 {
            let signal = self.state.half_messages.signal();
            signal.sleep(PAUSE_PER_CHECK * request_count);
        }
    }

    fn reopen(&self, moves: &[(HalfMessage<'_>, HalfMessageMoveReason)]) {
        for (half, _) in moves {
            self.state.half_messages.reopen(half.offset);
        }
    }

    /// Handles a half message that is too large to be copied. This happens if the message's
    /// properties have no room for the check count that a copy carries, or if `maxMessageSize` was
    /// lowered.
    ///
    /// If the transaction is being abandoned, the message is simply dropped. Otherwise the message
    /// stays open at its old position, and its producer is asked whenever a check is due.
    fn handle_oversized_message(
        &self,
        half: &HalfMessage<'_>,
        reason: HalfMessageMoveReason,
        error: &PutError,
    ) {
        tracing::warn!(topic = half.real_topic, offset = half.offset.queue_offset, %error, "a half message cannot be copied");
        if reason == HalfMessageMoveReason::GiveUp {
            return;
        }

        self.state.half_messages.reopen(half.offset);
        let HalfMessageMoveReason::Check(check_number) = reason else {
            return;
        };

        let record = &half.record;
        let position = HalfMessagePosition {
            queue_offset: record.queue_offset,
            phy_offset: record.physical_offset,
            store_timestamp: record.store_timestamp,
            store_host: record.store_host,
        };
        self.send_check_request(half, check_number, &position, record.properties);
    }

    /// Sends CHECK_TRANSACTION_STATE (39) for `half` to one producer of its producer group.
    /// `check_number` counts the checks of `half`, including this one.
    ///
    /// The producer's response will refer to a record in the half queue. That record is usually a
    /// new copy of `half`, so its `position` and `properties` are passed separately.
    ///
    /// Returns false if no producer was asked. As in upstream, such an attempt still counts as a
    /// check.
    fn send_check_request(
        &self,
        half: &HalfMessage<'_>,
        check_number: i32,
        position: &HalfMessagePosition,
        properties: &[u8],
    ) -> bool {
        if self.state.half_messages.is_finished(half.offset) {
            return false;
        }

        // The check has already been counted. So ask the producer even if the earlier requests of
        // the same batch have made it busy.
        let (ProducerAvailability::Ready(producer) | ProducerAvailability::Busy(producer)) =
            self.choose_producer(half, check_number)
        else {
            tracing::debug!(
                group = half.producer_group,
                "no producer is there to be asked for an open transaction"
            );
            return false;
        };

        let half_record = &half.record;
        // Send the message under its real topic, as the producer sent it.
        let record = MessageRecord {
            queue_id: half.queue_id,
            flag: half_record.flag,
            queue_offset: position.queue_offset,
            physical_offset: position.phy_offset,
            sys_flag: half_record.sys_flag,
            born_timestamp: half_record.born_timestamp,
            born_host: half_record.born_host,
            store_timestamp: position.store_timestamp,
            store_host: position.store_host,
            reconsume_times: half_record.reconsume_times,
            prepared_transaction_offset: 0,
            body: half_record.body,
            topic: half.real_topic.as_bytes(),
            properties,
        };
        let mut body = Vec::new();
        if let Err(error) = record.encode(&mut body) {
            tracing::warn!(%error, "a half message cannot be sent to its producer");
            return false;
        }

        let connection = match producer {
            ProducerChannel::Remoting(connection) => connection,
            ProducerChannel::Grpc(session) => return session.check_transaction(&body),
        };

        // Remoting producers get the position of the half message in a header.
        let unique_key = half.unique_key().map(str::to_owned);
        let offset_msg_id = MessageId {
            host: position.store_host,
            phy_offset: position.phy_offset,
        };
        let header = CheckTransactionStateRequestHeader {
            topic: Some(TRANS_HALF_TOPIC.to_owned()),
            tran_state_table_offset: position.queue_offset,
            commit_log_offset: position.phy_offset,
            msg_id: unique_key.clone(),
            transaction_id: unique_key,
            offset_msg_id: Some(offset_msg_id.to_string()),
            bname: Some(self.state.node.name().to_owned()),
        };
        connection.oneway(
            RemotingCommand::request(request_code::CHECK_TRANSACTION_STATE)
                .with_header(&header)
                .with_body(body),
        )
    }

    /// Whether `half` has producers that could be asked, but all of them are busy.
    fn is_group_busy(&self, half: &HalfMessage<'_>, check_number: i32) -> bool {
        let availability = self.choose_producer(half, check_number);
        matches!(availability, ProducerAvailability::Busy(_))
    }

    /// Chooses the producer to ask in check number `check_number` of `half`, or says why no
    /// producer can be asked.
    ///
    /// Successive checks rotate through the producers of the group, because some producers may be
    /// unable to answer. An example is a producer of normal messages that uses the same group name.
    fn choose_producer(&self, half: &HalfMessage<'_>, check_number: i32) -> ProducerAvailability {
        let clients = &self.state.clients;

        // Successive checks of a message go to different producers, because the check number
        // selects the producer. The message's offset is added, so that different messages begin
        // with different producers.
        let rotation = half
            .offset
            .original_queue_offset
            .wrapping_add(check_number.into());
        let start_index = usize::try_from(rotation).unwrap_or(0);

        // Only authorized producers are asked: anybody can join a producer group, and the check
        // request contains the message.
        let authorizer = Authorizer::of(&self.state);
        let connection_ids =
            clients
                .producers
                .connections_from(half.producer_group, start_index, |member| {
                    let producer = Principal::of_client(authorizer.as_ref(), member);
                    producer.may(
                        request_code::END_TRANSACTION,
                        publish_resource(half.real_topic),
                    )
                });

        // Limit the bytes that may wait to be sent to one producer. The limit is much lower while
        // the response memory is filling up.
        let pool = &self.state.node.memory.responses;
        let memory_share = pool.limit() / RESPONSE_MEMORY_SHARES;
        let max_unsent_bytes = if pool.used() < SHARES_FOR_SLOW_PRODUCERS * memory_share {
            memory_share.min(MAX_UNSENT_BYTES)
        } else {
            memory::SMALL_BYTES
        };
        let message_bytes = half.record.body.len() + half.record.properties.len();

        // Take the first connected producer that has room for the check request.
        let mut availability = ProducerAvailability::Absent;
        for id in connection_ids {
            let (producer, has_room) = if let Some(session) = clients.connections.session(id) {
                let has_room = session.has_room_for_check(message_bytes, max_unsent_bytes);
                (ProducerChannel::Grpc(session), has_room)
            } else if let Some(connection) = clients.connections.get(id)
                && connection.is_open()
            {
                let has_room = connection.unsent_bytes() < max_unsent_bytes;
                (ProducerChannel::Remoting(connection), has_room)
            } else {
                continue;
            };

            if has_room {
                return ProducerAvailability::Ready(producer);
            }
            availability = ProducerAvailability::Busy(producer);
        }
        availability
    }
}

/// The values that stay the same during one round of checks.
struct CheckRound {
    params: TransactionCheckParams,
    /// The end of the half queue when the round began.
    half_queue_end: i64,
    /// Waiting half messages before this offset are copied to the end of the half queue.
    min_offset: i64,
}

/// A batch of half messages that are copied to the end of the half queue together.
#[derive(Default)]
struct MoveBatch {
    records_with_reason: Vec<(Bytes, HalfMessageMoveReason)>,
    bytes: usize,
}

/// The position of the record that a producer is asked about: a half message, or a copy of one.
struct HalfMessagePosition {
    queue_offset: i64,
    phy_offset: i64,
    store_timestamp: i64,
    store_host: SocketAddr,
}

enum ProducerChannel {
    Remoting(Arc<Connection>),
    Grpc(Arc<dyn GrpcClientSession>),
}

/// The result of searching a producer group for a producer that can be asked about a transaction.
enum ProducerAvailability {
    Ready(ProducerChannel),
    /// No connected producer of the group has room for a check request. The variant holds one of
    /// these busy producers.
    Busy(ProducerChannel),
    /// No authorized producer of the group is connected.
    Absent,
}

//! Writes the decisions about half messages: commits and rollbacks, copies to the end of the half
//! queue, and moves to TRANS_CHECK_MAX_TIME_TOPIC.
//!
//! Each decision is appended together with an *op message*, a record that marks the half message as
//! finished. Except in DLedger mode, a power cut can end the log between the decision and the op
//! message. The half message is then still open. It is not lost, but its commit or its move may be
//! repeated.

use std::borrow::Cow;
use std::sync::atomic::{AtomicU64, Ordering};

use broker_core::BrokerState;
use broker_core::ack::SendAckLevel;
use broker_core::metadata::topic::{
    TRANS_CHECK_MAX_TIME_TOPIC, TRANS_HALF_TOPIC, TRANS_OP_HALF_TOPIC, Topic,
};
use broker_core::transaction::{FinishHalfMessageOutcome, FinishUndoRecord, HalfMessageState};
use protocol::message::{MessageRecordView, property, sys_flag};
use protocol::response_code;
use smallvec::SmallVec;
use store::{AppendResult, PutError};

use super::op_queue::logged_state;
use crate::append::half_message::{HalfMessage, TransactionDecision, op_properties};
use crate::append::inner::{
    BrokerProducedMessage, append_inner, copy_of, internal_message, on_demand_topic, system_topic,
};
use crate::append::properties::scan;
use crate::request_error::RequestError;
use crate::send::put::{MAX_PROPERTIES_BYTES, MessageAppender};

/// A commit or rollback that was appended but is not written yet.
pub(crate) struct PendingDecision {
    pub(crate) end_phy_offset: u64,
    /// The durability that the response waits for.
    pub(crate) level: SendAckLevel,
}

impl MessageAppender<'_> {
    /// Commits a half message or rolls it back, according to the producer's `decision`. A repeated
    /// decision changes nothing.
    ///
    /// The in-memory table of half messages knows only the recent decisions. For an older message,
    /// the table reports `TooOld`. The function must then read the op queue, which stores all
    /// decisions on disk, and that read blocks. If the read is needed but `may_block` is false, the
    /// function does nothing and returns `None`.
    pub(super) fn end_transaction(
        &self,
        half: &HalfMessage<'_>,
        decision: TransactionDecision,
        may_block: bool,
    ) -> Result<Option<PendingDecision>, RequestError> {
        // Finish the transaction in the table first, so that only one of several concurrent
        // decisions is appended.
        let table = &self.broker.half_messages;
        let outcome = match table.finish(half.offset, half_queue_end(self.broker)) {
            FinishHalfMessageOutcome::TooOld if may_block => self.finish_using_op_queue(half)?,
            outcome => outcome,
        };

        let undo = match outcome {
            FinishHalfMessageOutcome::TooOld => return Ok(None),
            FinishHalfMessageOutcome::Finished(undo) => undo,
            FinishHalfMessageOutcome::NoSuchMessage => {
                return Err(RequestError::system_error("no such half message"));
            }
            // This decision repeats an earlier decision, which may not be on disk yet. So the
            // response waits for everything that has been appended to the log.
            FinishHalfMessageOutcome::AlreadyFinished => {
                let skips_store_wait = false;
                let log_end = self.broker.store.appended_offset();
                return Ok(Some(self.pending_decision(skips_store_wait, log_end)));
            }
            FinishHalfMessageOutcome::NotLoaded => {
                return Err(RequestError::new(
                    response_code::SYSTEM_BUSY,
                    "the half messages are being read from the log",
                ));
            }
        };

        // Append the decision. If that fails, reopen the transaction, so that it can be decided
        // again.
        let result = self.store_decision(half, decision);
        match (&result, decision) {
            (Err(_), _) => table.undo_finish(undo),
            (Ok(_), TransactionDecision::Commit) => {
                count(&self.broker.node.metrics.committed_transactions)
            }
            (Ok(_), TransactionDecision::Rollback | TransactionDecision::Unknown) => {
                count(&self.broker.node.metrics.rolled_back_transactions)
            }
        }

        // The transaction has ended, so it no longer counts toward its user's share of open
        // transactions.
        if result.is_ok() {
            let shares = &self.broker.transaction_shares;
            shares.end(half.offset.original_queue_offset);
        }
        result.map(Some)
    }

    /// Finishes the transaction of a half message that is too old to be in the in-memory table of
    /// half messages. The transaction is not finished again if the op queue shows that it has
    /// already ended. Reads from disk, so it may block.
    fn finish_using_op_queue(
        &self,
        half: &HalfMessage<'_>,
    ) -> Result<FinishHalfMessageOutcome, RequestError> {
        match logged_state(self.broker, half.offset)? {
            HalfMessageState::Finished => Ok(FinishHalfMessageOutcome::AlreadyFinished),
            HalfMessageState::Moved => {
                let table = &self.broker.half_messages;
                Ok(table.finish_undecided(half.offset, half_queue_end(self.broker)))
            }
            // A half message that is this old and undecided must have been replaced by a copy. But
            // no op message records the move. So the copy was made by Apache's broker or by a slave
            // acting as master, and such a copy has no reference to its original. Refuse the
            // decision. Otherwise both the original and the copy could be committed, and consumers
            // would get a duplicate.
            HalfMessageState::Open => Err(RequestError::system_error(
                "this half message was replaced by a copy: only the answer to a check counts",
            )),
        }
    }

    /// Appends the producer's `decision` about a transaction to the log, as *op messages*: records
    /// that mark the transaction's half message as finished. For a commit, also appends the message
    /// to its real topic, where consumers see it.
    ///
    /// The result says which log position the response to the producer has to wait for.
    fn store_decision(
        &self,
        half: &HalfMessage<'_>,
        decision: TransactionDecision,
    ) -> Result<PendingDecision, RequestError> {
        let broker = self.broker;
        let record = &half.record;

        let op_topic =
            system_topic(broker, TRANS_OP_HALF_TOPIC).map_err(|e| self.map_put_error(&e))?;
        let check_times = 0;
        let ops = OpMessages::new(half, HalfMessageState::Finished, check_times);

        let properties = String::from_utf8_lossy(record.properties);
        let known_properties = scan(properties.as_bytes());
        let mut messages: SmallVec<BrokerProducedMessage<'_>, 4> = SmallVec::new();

        // `commit_topic` is the message's real topic for a commit, and `None` otherwise. That topic
        // must exist, and must not have been deleted and recreated since the half message was
        // stored.
        let commit_topic = match decision {
            TransactionDecision::Commit => {
                let Some(topic) = self.topics.get(half.real_topic) else {
                    return Err(RequestError::topic_absent(half.real_topic));
                };
                if is_of_deleted_topic(broker, half) {
                    return Err(RequestError::topic_absent(half.real_topic));
                }
                Some(topic)
            }
            TransactionDecision::Rollback | TransactionDecision::Unknown => None,
        };

        // Append the committed message, if there is one, and the op messages in a single call, so
        // that either all of them are stored or none.
        if let Some(topic) = commit_topic {
            messages.push(BrokerProducedMessage {
                queue_id: topic.existing_queue_id(half.queue_id),
                sys_flag: (record.sys_flag & !sys_flag::TRANSACTION_MASK)
                    | sys_flag::TRANSACTION_COMMIT,
                delay_level: known_properties.delay_level,
                ..copy_of(record, topic, &properties)
            });
        }
        ops.add_to(&mut messages, broker, &op_topic);

        let appended = append_inner(broker, &messages).map_err(|e| self.map_put_error(&e))?;

        // Count a committed message, which is the first appended record, in its topic's statistics.
        if let (Some(topic), Some(record_info)) = (commit_topic, appended.records.first()) {
            let stats = &broker.node.stats;
            let message_count = 1;
            stats.put(topic.stats(stats), message_count, record_info.size.into());
        }
        Ok(self.pending_decision(known_properties.skips_store_wait, appended.end_phy_offset))
    }

    /// Chooses how durable a commit or rollback must be before the broker responds. It must be as
    /// durable as a normal message.
    ///
    /// If a required slave is missing, a send fails with SLAVE_NOT_AVAILABLE, but a commit or
    /// rollback waits for the slave instead. The broker cannot use that code here: in a response to
    /// END_TRANSACTION, it means that the broker is not the master.
    fn pending_decision(&self, skips_store_wait: bool, end_phy_offset: u64) -> PendingDecision {
        let is_referenced = true;
        let level = match self.broker.send_ack_level(
            self.config,
            skips_store_wait,
            is_referenced,
            end_phy_offset,
        ) {
            (level, response_code::SUCCESS) => level,
            (SendAckLevel::Flushed, _) => SendAckLevel::FlushedReplicated,
            _ => SendAckLevel::Replicated,
        };
        PendingDecision {
            end_phy_offset,
            level,
        }
    }
}

/// Whether the half message's topic was deleted after the message was stored. This can be true even
/// if a new topic with the same name exists.
pub(super) fn is_of_deleted_topic(broker: &BrokerState, half: &HalfMessage<'_>) -> bool {
    broker
        .state_log
        .is_deleted(half.real_topic, half.record.physical_offset)
}

/// Discards a half message: appends the op messages that finish it, but delivers nothing to its
/// topic.
pub(super) fn discard(broker: &BrokerState, half: &HalfMessage<'_>) -> Result<(), PutError> {
    let op_topic = system_topic(broker, TRANS_OP_HALF_TOPIC)?;
    let ops = OpMessages::new(half, HalfMessageState::Finished, 0);
    let mut messages = Vec::new();
    ops.add_to(&mut messages, broker, &op_topic);
    append_inner(broker, &messages).map(drop)
}

fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

/// Why an open half message is copied, which also decides where the copy goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HalfMessageMoveReason {
    /// The message is copied to the end of the half queue, because the broker is asking its
    /// producer for the outcome. Holds the number of checks, including this one.
    Check(i32),
    /// The message is copied to the end of the half queue, without a check. This is needed if the
    /// message would soon be deleted with the oldest log files. It is also needed if the open
    /// message holds back the consumer offsets of the half queue and the op queue.
    Forward,
    /// The broker gives up checking the message, and moves it to TRANS_CHECK_MAX_TIME_TOPIC.
    GiveUp,
}

/// Moves half messages, which are the messages of undecided transactions. A move appends a copy of
/// the half message, and an *op message*, which marks the old half message as moved.
///
/// If the broker gives up asking for a message's decision, the copy goes to
/// TRANS_CHECK_MAX_TIME_TOPIC. Any other copy goes to the end of the half queue.
///
/// In the result, record `i` is the copy for `moves[i]`, and the op messages follow.
pub(super) fn move_half_messages(
    broker: &BrokerState,
    moves: &[(HalfMessage<'_>, HalfMessageMoveReason)],
) -> Result<AppendResult, PutError> {
    let half_topic = system_topic(broker, TRANS_HALF_TOPIC)?;
    let op_topic = system_topic(broker, TRANS_OP_HALF_TOPIC)?;
    let is_any_given_up = moves
        .iter()
        .any(|(_, reason)| *reason == HalfMessageMoveReason::GiveUp);
    let given_up_topic = if is_any_given_up {
        Some(on_demand_topic(broker, TRANS_CHECK_MAX_TIME_TOPIC)?)
    } else {
        None
    };

    // The messages to append borrow their properties and the bodies of the op messages, so build
    // those first.
    let properties: Vec<Cow<'_, str>> = moves
        .iter()
        .map(|(half, reason)| properties_of_copy(half, *reason))
        .collect();

    let ops: Vec<OpMessages> = moves
        .iter()
        .map(|(half, reason)| match reason {
            HalfMessageMoveReason::Check(check_times) => OpMessages::of_moved(half, *check_times),
            HalfMessageMoveReason::Forward | HalfMessageMoveReason::GiveUp => {
                let check_times = 0;
                OpMessages::of_moved(half, check_times)
            }
        })
        .collect();

    let mut messages = Vec::with_capacity(moves.len() * 2);
    for ((half, reason), properties) in moves.iter().zip(&properties) {
        let topic = match (reason, &given_up_topic) {
            (HalfMessageMoveReason::GiveUp, Some(topic)) => topic,
            _ => &half_topic,
        };
        messages.push(copy_of(&half.record, topic, properties));
    }
    for move_ops in &ops {
        move_ops.add_to(&mut messages, broker, &op_topic);
    }
    append_inner(broker, &messages)
}

/// Returns the properties of the copy that replaces `half` when it is moved for `reason`.
fn properties_of_copy<'a>(
    half: &'a HalfMessage<'_>,
    reason: HalfMessageMoveReason,
) -> Cow<'a, str> {
    let unchanged_check_times = None;
    match reason {
        HalfMessageMoveReason::Check(check_times) => {
            lossy(half.copied_properties(Some(check_times)))
        }
        HalfMessageMoveReason::Forward => lossy(half.copied_properties(unchanged_check_times)),
        HalfMessageMoveReason::GiveUp => {
            // `copied_properties` adds the offset of the original half message. With that offset,
            // the broker can later see that the producer has decided the transaction after all, and
            // refuse a request to resume the checks. If the offset makes the properties too long,
            // keep the old properties.
            let copied = half.copied_properties(unchanged_check_times);
            if copied.len() <= MAX_PROPERTIES_BYTES {
                lossy(copied)
            } else {
                String::from_utf8_lossy(half.record.properties)
            }
        }
    }
}

fn lossy(properties: Vec<u8>) -> Cow<'static, str> {
    match String::from_utf8(properties) {
        Ok(text) => Cow::Owned(text),
        Err(error) => Cow::Owned(String::from_utf8_lossy(error.as_bytes()).into_owned()),
    }
}

/// Handles RESUME_CHECK_HALF_MESSAGE, which makes the broker ask a producer again about an
/// undecided transaction. `record` is the transaction's half message, called the *old message*
/// below. The function appends a copy of it to the half queue, with no checks counted.
///
/// The old message is in the half queue or, more often, in TRANS_CHECK_MAX_TIME_TOPIC. The broker
/// moves a half message to that topic when it gives up checking the message.
pub(crate) fn resume(
    broker: &BrokerState,
    record: MessageRecordView<'_>,
) -> Result<AppendResult, RequestError> {
    let mut half = HalfMessage::of(record)
        .filter(|half| !half.producer_group.is_empty())
        .ok_or_else(|| resume_failed("it is no half message"))?;

    // The table of half messages identifies a transaction by an offset in the half queue. If the
    // old message is in another topic, its `queue_offset` is not such an offset. Use the offset at
    // which the transaction first entered the half queue (`original_queue_offset`). That offset is
    // known only if the record has the property TRAN_PREPARED_QUEUE_OFFSET.
    let is_in_half_queue = record.topic == TRANS_HALF_TOPIC.as_bytes();
    if !is_in_half_queue {
        half.offset.queue_offset = half.offset.original_queue_offset;
    }
    let has_half_queue_offset = is_in_half_queue
        || record
            .property(property::TRAN_PREPARED_QUEUE_OFFSET)
            .is_some();

    // Mark the old message as finished, so that the producer cannot commit both the old message and
    // the new copy. This is possible only if the offset in the half queue is known.
    let undo = if has_half_queue_offset {
        Some(finish_for_resume(broker, &half)?)
    } else {
        None
    };

    // Append the copy. If that fails, undo the mark.
    let has_finished_old_message = undo.is_some();
    append_resumed_copy(broker, &half, has_finished_old_message).map_err(|error| {
        if let Some(undo) = undo {
            broker.half_messages.undo_finish(undo);
        }
        resume_failed(&error.to_string())
    })
}

/// Marks a half message as finished in the table of half messages, before its checks are resumed on
/// a new copy. Returns a record with which the mark can be undone. Fails if the transaction has
/// already ended.
fn finish_for_resume(
    broker: &BrokerState,
    half: &HalfMessage<'_>,
) -> Result<FinishUndoRecord, RequestError> {
    let table = &broker.half_messages;
    let mut outcome = table.finish(half.offset, half_queue_end(broker));

    // The table of half messages knows only recent decisions. For an older message, consult the op
    // queue.
    if outcome == FinishHalfMessageOutcome::TooOld {
        outcome = match logged_state(broker, half.offset)? {
            HalfMessageState::Finished => FinishHalfMessageOutcome::AlreadyFinished,
            HalfMessageState::Open | HalfMessageState::Moved => {
                table.finish_undecided(half.offset, half_queue_end(broker))
            }
        };
    }

    match outcome {
        FinishHalfMessageOutcome::Finished(undo) => Ok(undo),
        FinishHalfMessageOutcome::NoSuchMessage => Err(resume_failed("it is no half message")),
        FinishHalfMessageOutcome::AlreadyFinished => {
            Err(resume_failed("its transaction has ended"))
        }
        FinishHalfMessageOutcome::NotLoaded | FinishHalfMessageOutcome::TooOld => Err(
            resume_failed("the half messages are being read from the log"),
        ),
    }
}

/// Appends a copy of `half` to the half queue, as if the message had never been checked. If
/// `has_finished_old_message` is true, also appends the op messages that mark `half` itself as
/// finished.
fn append_resumed_copy(
    broker: &BrokerState,
    half: &HalfMessage<'_>,
    has_finished_old_message: bool,
) -> Result<AppendResult, PutError> {
    let half_topic = system_topic(broker, TRANS_HALF_TOPIC)?;
    let op_topic = system_topic(broker, TRANS_OP_HALF_TOPIC)?;
    let properties = lossy(half.resumed_properties());
    let mut messages = vec![copy_of(&half.record, &half_topic, &properties)];

    let check_times = 0;
    let ops = OpMessages::new(half, HalfMessageState::Finished, check_times);
    if has_finished_old_message {
        ops.add_to(&mut messages, broker, &op_topic);
    }
    append_inner(broker, &messages)
}

/// Returns the offset at which the half queue ends.
fn half_queue_end(broker: &BrokerState) -> i64 {
    let half_queue_id = 0;
    broker.store.max_offset(TRANS_HALF_TOPIC, half_queue_id)
}

fn resume_failed(reason: &str) -> RequestError {
    RequestError::system_error(format!(
        "Put message back to {TRANS_HALF_TOPIC} failed: {reason}"
    ))
}

/// The op messages for one half message. If the half message is a copy, both its own queue offset
/// and the original's offset must be marked. Each offset gets its own op message, because RocketMQ
/// 4.9 reads only one offset per op message.
struct OpMessages {
    bodies: SmallVec<String, 2>,
    properties: Cow<'static, str>,
}

impl OpMessages {
    fn new(half: &HalfMessage<'_>, half_state: HalfMessageState, check_times: i32) -> Self {
        let mut bodies = SmallVec::new();
        bodies.push(half.offset.queue_offset.to_string());
        if half.offset.original_queue_offset != half.offset.queue_offset {
            // This half message is a copy. Also finish the original, so that a late response for
            // the original is recognized after a restart.
            bodies.push(half.offset.original_queue_offset.to_string());
        }
        Self {
            bodies,
            properties: lossy(op_properties(half_state, check_times)),
        }
    }

    /// Builds the op message that marks `half` as moved, after it was copied. `half` may itself be
    /// a copy of an original half message. That original is not marked, so that a late decision for
    /// the original still takes effect.
    fn of_moved(half: &HalfMessage<'_>, check_times: i32) -> Self {
        let mut ops = Self::new(half, HalfMessageState::Moved, check_times);
        ops.bodies.truncate(1);
        ops
    }

    fn add_to<'a>(
        &'a self,
        messages: &mut impl Extend<BrokerProducedMessage<'a>>,
        broker: &BrokerState,
        topic: &'a Topic,
    ) {
        messages.extend(self.bodies.iter().map(|body| BrokerProducedMessage {
            properties: &self.properties,
            ..internal_message(broker, topic, body.as_bytes())
        }));
    }
}

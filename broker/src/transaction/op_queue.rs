//! Reads the decisions about half messages from the op queue. An op message comes after its half
//! message in the log, so the op message is retained at least as long as the half message. All
//! functions in this module may read from disk.

use broker_core::BrokerState;
use broker_core::metadata::topic::{TRANS_HALF_TOPIC, TRANS_OP_HALF_TOPIC};
use broker_core::transaction::{HalfMessageOffsets, HalfMessageState};
use protocol::message::MessageRecordView;
use protocol::response_code;
use store::{MessageStore, ReadError};

use crate::append::half_message::op_states;
use crate::request_error::RequestError;

/// Number of queue entries that are read together.
const UNITS: usize = 1_024;

/// Iterates over the log positions of the records in a topic's only queue, starting at queue offset
/// `from`. The caller must stop at the first error, because the iterator would repeat the failed
/// read.
pub(super) fn positions<'a>(
    store: &'a MessageStore,
    topic: &'static str,
    from: i64,
) -> impl Iterator<Item = Result<u64, ReadError>> + 'a {
    let mut next = from.max(store.min_offset(topic, 0));
    let mut units = Vec::new().into_iter();
    std::iter::from_fn(move || {
        if units.as_slice().is_empty() {
            match store.query_consume_queue(topic, 0, next, UNITS) {
                Ok(read) => units = read.into_iter(),
                Err(error) => return Some(Err(error)),
            }
        }
        let (position, ..) = units.next()?;
        next += 1;
        Some(Ok(position.unsigned_abs()))
    })
}

/// Returns the queue offset of the first op message that can refer to the half message at
/// `half_offset` or to a later half message.
///
/// A *half message* is the message of an open transaction. An *op message* records the outcome of
/// half messages, such as their commit. So in the commit log, an op message always comes after the
/// half messages that it refers to.
///
/// A failed read can only make the result lower, which is safe: the caller then reads more op
/// messages than necessary.
pub(super) fn first_op_after(store: &MessageStore, half_offset: i64) -> i64 {
    /// The half topic and the op topic each have a single queue.
    const QUEUE_ID: i32 = 0;

    let log_position_at = |topic, offset| {
        let units = store.query_consume_queue(topic, QUEUE_ID, offset, 1).ok()?;
        units.first().map(|(position, ..)| *position)
    };

    let mut low = store.min_offset(TRANS_OP_HALF_TOPIC, QUEUE_ID);
    let mut high = store.max_offset(TRANS_OP_HALF_TOPIC, QUEUE_ID);

    // If the half message does not exist yet, no existing op message refers to it.
    if half_offset >= store.max_offset(TRANS_HALF_TOPIC, QUEUE_ID) {
        return high;
    }

    // If the half message is unreadable, its position is unknown, so any op message may refer to
    // it.
    let Some(half_position) = log_position_at(TRANS_HALF_TOPIC, half_offset) else {
        return low;
    };

    // A half message that has been deleted has no known position either, so again any op message
    // may refer to it.
    if half_offset < store.min_offset(TRANS_HALF_TOPIC, QUEUE_ID) {
        return low;
    }

    // Binary search for the first op message that comes after the half message in the log.
    while low < high {
        let middle = low.midpoint(high);
        if log_position_at(TRANS_OP_HALF_TOPIC, middle)
            .is_some_and(|position| position < half_position)
        {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    low
}

/// Returns the state of the half message `half` according to the op queue. The op queue has *op
/// messages*, which record the new states of half messages:
///
/// - `Finished`: the transaction was committed or rolled back. This state is final.
/// - `Moved`: the half message was copied elsewhere. The producer can still commit it.
///
/// A half message for which no op message is found is `Open`. The search begins with the first op
/// message after `half`.
///
/// # Errors
///
/// An op message cannot be read, or this broker is no longer the master.
pub(super) fn logged_state(
    broker: &BrokerState,
    half: HalfMessageOffsets,
) -> Result<HalfMessageState, RequestError> {
    let store = &broker.store;
    let unreadable = || {
        RequestError::new(
            response_code::SYSTEM_BUSY,
            "the decisions about old half messages cannot be read now",
        )
    };

    let mut last_state = HalfMessageState::Open;
    let op_positions = positions(
        store,
        TRANS_OP_HALF_TOPIC,
        first_op_after(store, half.queue_offset),
    );
    for op_position in op_positions {
        let position = op_position.map_err(|_| unreadable())?;
        // Stop at the unconfirmed end of the log, which consumers cannot see yet. That part need
        // not be searched, because the in-memory table `half_messages` has its commits and
        // rollbacks.
        if position >= store.confirm_offset() {
            break;
        }

        let Some(bytes) = store
            .read_after_repair(|| store.record_at_known_position(position))
            .map_err(|_| unreadable())?
        else {
            return Err(unreadable());
        };
        // If `half_messages` is no longer loaded, this broker has stopped being master. Its log may
        // then have been truncated, so the record that was just read cannot be trusted.
        if !broker.half_messages.is_loaded() {
            return Err(unreadable());
        }

        // `half` may be a copy of an original half message. Both then belong to the same
        // transaction, so the transaction is finished if either of them is `Finished`. Any other
        // state applies only if the op message names `half` itself, and a later op message may
        // still change that state.
        let op = MessageRecordView::parse(&bytes).map_err(|_| unreadable())?;
        for (offset, state) in op_states(&op) {
            let is_about_half = offset == half.queue_offset;
            let is_about_original = offset == half.original_queue_offset;
            if state == HalfMessageState::Finished && (is_about_half || is_about_original) {
                return Ok(state);
            }
            if is_about_half {
                last_state = state;
            }
        }
    }
    Ok(last_state)
}

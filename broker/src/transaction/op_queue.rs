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

/// Returns the offset of the first op message that can refer to the half message at `half_offset`
/// or to a later half message. An op message always comes after its half message in the log.
///
/// A failed read can only make the result lower, which is safe: the caller then reads more op
/// messages than necessary.
pub(super) fn first_op_after(store: &MessageStore, half_offset: i64) -> i64 {
    let log_position_at = |topic, offset| {
        let units = store.query_consume_queue(topic, 0, offset, 1).ok()?;
        units.first().map(|(position, ..)| *position)
    };

    let mut low = store.min_offset(TRANS_OP_HALF_TOPIC, 0);
    let mut high = store.max_offset(TRANS_OP_HALF_TOPIC, 0);
    if half_offset >= store.max_offset(TRANS_HALF_TOPIC, 0) {
        return high;
    }

    // If the half message is unreadable or deleted, its position is unknown, so any op message may
    // refer to it.
    let Some(half_position) = log_position_at(TRANS_HALF_TOPIC, half_offset) else {
        return low;
    };
    if half_offset < store.min_offset(TRANS_HALF_TOPIC, 0) {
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

/// Returns the state of a half message according to the op queue. The search begins with the first
/// op message after `half`, and ends when it finds a commit or rollback (a *decision*). So the
/// search reaches the end of the op queue only for an undecided transaction.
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
        // Stop at the unconfirmed part of the log. The in-memory table of half messages has the
        // decisions in that part.
        if position >= store.confirm_offset() {
            break;
        }

        let Some(bytes) = store.record_at_known(position).map_err(|_| unreadable())? else {
            return Err(unreadable());
        };
        // The table of half messages is unloaded when this broker stops being master. The log may
        // then be truncated, so the record that was just read cannot be trusted.
        if !broker.half_messages.is_loaded() {
            return Err(unreadable());
        }

        // `half` may be a copy of an original half message. `Finished` is final, whether it refers
        // to `half` or to that original. The state `Moved` is not final, because a decision may
        // still follow.
        let op = MessageRecordView::parse(&bytes).map_err(|_| unreadable())?;
        for (offset, state) in op_states(&op) {
            if state == HalfMessageState::Finished
                && [half.queue_offset, half.original_queue_offset].contains(&offset)
            {
                return Ok(state);
            }
            if offset == half.queue_offset {
                last_state = state;
            }
        }
    }
    Ok(last_state)
}

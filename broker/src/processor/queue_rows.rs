//! Reserves the memory for a response that has a row for each queue. The size of such a response
//! depends on the broker's state, so the reservation for its request does not cover it.

use std::time::Duration;

use broker_core::BrokerState;
use memory::DecodeReservation;
use protocol::frame::MAX_BODY;

use crate::authorization::Principal;
use crate::request_error::{RequestError, busy};

/// The estimated memory of one row, as a value and as text together.
const ROW_BYTES: usize = 1 << 10;
/// The length of the shortest row with consumer offsets. Only tables of such rows can cover more
/// than one topic.
const MIN_ROW_TEXT_BYTES: usize = 112;
/// More rows do not fit into a frame.
const MAX_ROWS: usize = MAX_BODY / MIN_ROW_TEXT_BYTES;
/// How long a request waits for memory. Apache's admin tools time out after 5 s or more.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(2);

/// Reserves the memory for a response about topics with these numbers of queues. Keep the result
/// until the response is encoded. Blocks.
///
/// # Errors
///
/// If the response would not fit into a frame, or if there is no room in time.
pub(super) fn reserve_queue_rows(
    broker: &BrokerState,
    principal: &Principal,
    queue_counts: impl IntoIterator<Item = i32>,
) -> Result<DecodeReservation, RequestError> {
    let row_count: usize = queue_counts
        .into_iter()
        .map(|count| usize::try_from(count).unwrap_or(0))
        .sum();
    if row_count > MAX_ROWS {
        return Err(RequestError::system_error(format!(
            "the response would have {row_count} queues, which do not fit into a frame: ask for one group and topic at a time"
        )));
    }

    let bytes = row_count * ROW_BYTES;
    let memory = principal.memory(broker);
    if let Some(reservation) = memory.try_reserve_decoded(bytes) {
        return Ok(reservation);
    }

    let reserving = memory.decoded_requests.reserve(bytes);
    let waiting = async { tokio::time::timeout(MEMORY_TIMEOUT, reserving).await };
    let reservation = broker.pools.admin_requests.wait(waiting);
    reservation.map(Into::into).map_err(|_| busy())
}

//! Translates the logical queues of static topics to physical queues (upstream
//! `TopicQueueMappingManager`). In this implementation, a queue never moves to another broker. A
//! logical queue and its physical queue therefore differ only in their ids, and have the same
//! offsets.
//!
//! Requests are translated where they are decoded, and all lower layers know only physical queues.
//! When a broker or a tool sends a request that already names a physical queue, it marks the
//! request with `for_physical_queue`.

use broker_core::metadata::topic::TopicTable;
use protocol::response_code;
use protocol::send::SendHeader;
use protocol::static_topic::{LOGICAL_FIELD, TopicQueueMappingDetail};
use remoting::server::RemotingRequestView;

use crate::request_error::RequestError;

/// Whether a request with this value of [`LOGICAL_FIELD`] names a logical queue.
fn is_logical(field: Option<&str>) -> bool {
    field.is_none_or(|value| !value.eq_ignore_ascii_case("false"))
}

/// Returns the physical id of the queue that a request names. `field` is the request's value of
/// [`LOGICAL_FIELD`].
#[cold]
pub(crate) fn physical_queue(
    mapping: &TopicQueueMappingDetail,
    queue_id: i32,
    field: Option<&str>,
) -> Result<i32, RequestError> {
    if !is_logical(field) {
        return Ok(queue_id);
    }
    // `NOT_LEADER_FOR_QUEUE` makes the client ask for a new route.
    mapping.physical_id(queue_id).ok_or_else(|| {
        RequestError::new(
            response_code::NOT_LEADER_FOR_QUEUE,
            format!(
                "queue {queue_id} of the static topic {} is not on {}; only Java clients of 5.0 and newer find the queues of such a topic",
                mapping.topic, mapping.bname
            ),
        )
    })
}

/// Replaces the logical queue id in the header of a send to a static topic with the physical id.
/// Returns the logical id, which the response must carry, or `None` if nothing was translated.
#[cold]
pub(crate) fn translate_send(
    table: &TopicTable,
    request: &RemotingRequestView<'_>,
    header: &mut SendHeader<'_>,
) -> Result<Option<i32>, RequestError> {
    let topic = table.get(&header.topic);
    let Some(mapping) = topic.and_then(|topic| topic.config.mapping_detail.as_deref()) else {
        return Ok(None);
    };
    if !is_logical(request.header.ext_get(LOGICAL_FIELD).as_deref()) {
        return Ok(None);
    }

    // A negative id leaves the choice of the queue to the broker.
    let logical_id = match mapping.queues().next() {
        Some((first, _)) if header.queue_id < 0 => first,
        _ => header.queue_id,
    };
    header.queue_id = physical_queue(mapping, logical_id, None)?;
    Ok(Some(logical_id))
}

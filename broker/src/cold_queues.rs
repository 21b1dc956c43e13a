//! Keeps the first use of a queue off the event loop.
//!
//! After the broker starts, a queue is *cold* until its files have been read. Reading them blocks.
//! So a request that finds a cold queue waits while another thread loads that queue:
//!
//! - The handler of a remoting send, pull or acknowledgement request returns the error of
//!   [`require_loaded`]. Instead of responding with that error, the connection pauses, and serves
//!   the request again once the queue is loaded.
//! - An asynchronous handler awaits [`load_topic`].
//!
//! In debug builds, the store panics if the task of a connection uses a cold queue.

use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::metadata::topic::Topic;
use broker_core::state::QUEUE_LOADERS;
use futures::future::join_all;
use protocol::response_code;

use crate::blocking::run_on;
use crate::request_error::{ColdQueue, RequestError};

/// Checks that a queue can be used without blocking.
///
/// # Errors
///
/// Returns an error with [`RequestError::cold_queue`] if the queue is cold.
#[inline]
pub(crate) fn require_loaded(
    broker: &BrokerState,
    topic: &Topic,
    queue_id: i32,
) -> Result<(), RequestError> {
    if topic.is_queue_cold(&broker.store, queue_id) {
        return Err(cold_queue_error(topic, queue_id));
    }
    Ok(())
}

#[cold]
fn cold_queue_error(topic: &Topic, queue_id: i32) -> RequestError {
    let topic = topic.name().to_owned();
    let remark = format!("queue {queue_id} of the topic {topic} has not been read from disk");
    RequestError {
        cold_queue: Some(Box::new(ColdQueue { topic, queue_id })),
        ..RequestError::new(response_code::SYSTEM_BUSY, remark)
    }
}

/// Loads a queue for `user` on a thread that may block.
///
/// # Errors
///
/// Fails if the queue is damaged or cannot be read now, or if too many loads are waiting.
pub(crate) async fn load(
    broker: &Arc<BrokerState>,
    user: Option<&Arc<str>>,
    queue: ColdQueue,
) -> Result<(), RequestError> {
    let ColdQueue { topic, queue_id } = queue;
    let load_queue = move |broker: &Arc<BrokerState>| {
        broker.store.try_find_queue(&topic, queue_id)?;
        if broker.store.is_queue_cold(&topic, queue_id) {
            return Err(RequestError::system_error(format!(
                "queue {queue_id} of the topic {topic} is damaged"
            )));
        }
        Ok(())
    };
    run_on(&broker.pools.queue_loads, broker, user, load_queue).await
}

/// Loads the cold queues of a topic. A queue that cannot be loaded stays cold, and the store logs
/// the reason.
pub(crate) async fn load_topic(broker: &Arc<BrokerState>, user: Option<&Arc<str>>, topic: &Topic) {
    // Load only a few queues at a time, so that other requests need not wait for the whole topic.
    for queue_ids in topic.cold_queue_ids(&broker.store).chunks(QUEUE_LOADERS) {
        let mut loads = Vec::new();
        for &queue_id in queue_ids {
            let topic = topic.name().to_owned();
            loads.push(load(broker, user, ColdQueue { topic, queue_id }));
        }
        join_all(loads).await;
    }
}

//! Pauses a connection while a [cold queue](crate::cold_queues) is loaded for its current request.
//! The pause keeps the connection's sends in order.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use broker_core::BrokerState;
use remoting::Connection;
use tokio::sync::oneshot;

use super::handler::RequestError;
use super::{BACKPRESSURE_PAUSE, RemotingConnectionState};
use crate::authorization::Principal;
use crate::cold_queues;
use crate::request_error::ColdQueue;

/// If a load takes longer than this, the paused connection begins to poll for its end.
const MAX_PAUSE: Duration = Duration::from_secs(10);

/// The last load that a connection has started. A connection runs only one load at a time.
pub(super) struct QueueLoad {
    queue: ColdQueue,
    result: OnceLock<Result<(), RequestError>>,
}

/// If `error` says that the current request needs a cold queue, starts loading that queue and
/// defers the request.
///
/// # Errors
///
/// Returns the error with which the request must be refused. That is `error` itself if it has
/// another cause, or else the reason why the queue could not be loaded.
#[cold]
pub(super) fn defer_if_cold(
    broker: &Arc<BrokerState>,
    connection: &Connection,
    principal: &Principal,
    local: &mut RemotingConnectionState,
    mut error: RequestError,
) -> Result<(), RequestError> {
    let Some(queue) = error.cold_queue.take() else {
        return Err(error);
    };

    if let Some(last_load) = local.queue_load.take() {
        match last_load.result.get() {
            None => {
                local.queue_load = Some(last_load);
                connection.defer_request(BACKPRESSURE_PAUSE);
                return Ok(());
            }
            Some(Err(load_error)) if last_load.queue == *queue => return Err(load_error.clone()),
            Some(_) => {}
        }
    }

    let load = Arc::new(QueueLoad {
        queue: *queue,
        result: OnceLock::new(),
    });
    local.queue_load = Some(Arc::clone(&load));

    // A send that waits in a queue of throttled sends is retried only by a timer.
    let max_pause = if local.throttled_sends.is_serving_queued_send() {
        BACKPRESSURE_PAUSE
    } else {
        MAX_PAUSE
    };
    let (end_sender, end_signal) = oneshot::channel();
    connection.defer_request_until(end_signal, max_pause);

    let broker = Arc::clone(broker);
    let user = principal.user_name().cloned();
    runtime::task::spawn(async move {
        let result = cold_queues::load(&broker, user.as_ref(), load.queue.clone()).await;
        load.result.get_or_init(|| result);
        drop(end_sender);
    });
    Ok(())
}

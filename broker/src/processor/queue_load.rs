//! Pauses a connection while a [cold queue](crate::cold_queues) is loaded for its current request.
//! The pause keeps the connection's send requests in order.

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

/// How long a paused connection waits for the signal that its queue has been loaded. If the load
/// takes longer, the connection stops waiting for the signal, and polls for the result instead.
const MAX_PAUSE: Duration = Duration::from_secs(10);

/// The queue that a connection has most recently started to load, and the result. A connection
/// loads only one queue at a time.
pub(super) struct QueueLoad {
    queue: ColdQueue,
    result: OnceLock<Result<(), RequestError>>,
}

/// If `error` says that the current request needs a cold queue, starts loading that queue and
/// defers the request.
///
/// # Errors
///
/// Returns the error with which the request must be refused. If `error` is not about a cold queue,
/// it is returned unchanged. Otherwise the error says why the queue could not be loaded.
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

    // If an earlier load is still running, keep waiting. If it has failed for the same queue,
    // refuse the request. Otherwise start a new load.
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

    // If throttling has set this send aside in a queue, only a timer retries it. The signal below
    // cannot end its pause early, so the pause must be short.
    let max_pause = if local.throttled_sends.is_serving_queued_send() {
        BACKPRESSURE_PAUSE
    } else {
        MAX_PAUSE
    };
    let (end_sender, end_signal) = oneshot::channel();
    connection.defer_request_until(end_signal, max_pause);

    // Load the queue in the background. Dropping `end_sender` fires `end_signal`, which ends the
    // pause.
    let broker = Arc::clone(broker);
    let user = principal.user_name().cloned();
    runtime::task::spawn(async move {
        let result = cold_queues::load(&broker, user.as_ref(), load.queue.clone()).await;
        load.result.get_or_init(|| result);
        drop(end_sender);
    });
    Ok(())
}

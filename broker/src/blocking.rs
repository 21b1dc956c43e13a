//! Runs requests that may block.

use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::state::BlockingPool;
use tokio::sync::OwnedSemaphorePermit;

use crate::authorization::Principal;
use crate::request_error::{RequestError, busy};

/// Runs a request of `principal` on a thread that may block. The work continues if the caller stops
/// waiting.
///
/// # Errors
///
/// Returns the error of `work`, or `SYSTEM_BUSY` if too many requests are waiting for a thread.
pub(crate) async fn run_blocking<T: Send + 'static>(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    work: impl FnOnce(&Arc<BrokerState>) -> Result<T, RequestError> + Send + 'static,
) -> Result<T, RequestError> {
    run_on(
        &broker.pools.admin_requests,
        broker,
        principal.user_name(),
        work,
    )
    .await
}

/// Runs `work` on a thread of `pool`, where it may block. The work counts toward `user`'s share of
/// that pool.
pub(crate) async fn run_on<T: Send + 'static>(
    pool: &BlockingPool,
    broker: &Arc<BrokerState>,
    user: Option<&Arc<str>>,
    work: impl FnOnce(&Arc<BrokerState>) -> Result<T, RequestError> + Send + 'static,
) -> Result<T, RequestError> {
    run_with_permit(pool, broker, user, None, work).await
}

/// Like [`run_on`], but the work is never refused if it has a `permit`. See
/// [`BlockingPool::run_with_permit`].
pub(crate) async fn run_with_permit<T: Send + 'static>(
    pool: &BlockingPool,
    broker: &Arc<BrokerState>,
    user: Option<&Arc<str>>,
    permit: Option<OwnedSemaphorePermit>,
    work: impl FnOnce(&Arc<BrokerState>) -> Result<T, RequestError> + Send + 'static,
) -> Result<T, RequestError> {
    let state = Arc::clone(broker);
    let (sender, result) = tokio::sync::oneshot::channel();
    let job = move || drop(sender.send(work(&state)));
    let is_queued = pool.run_with_permit(user, permit, job);
    if !is_queued {
        return Err(busy());
    }

    let failed = |_| Err(RequestError::system_error("the request has failed"));
    result.await.unwrap_or_else(failed)
}

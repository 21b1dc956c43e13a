//! Runs requests that may block.

use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::state::BlockingPool;
use runtime::sync::Mutex;
use tokio::sync::OwnedSemaphorePermit;

use crate::authorization::Principal;
use crate::request_error::{RequestError, busy};

/// Runs a request of `principal` on a thread that may block.
///
/// If the caller stops waiting, work that has begun continues. Work that has not begun is dropped
/// at once, because the request's memory is reserved only for as long as the caller waits.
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

/// Like [`run_blocking`], but on a thread of `pool`. The work counts toward `user`'s share of that
/// pool.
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
    // This future owns the work until a thread takes it, and the queued job only refers to it.
    let waiting_work = Arc::new(Mutex::new(Some(work)));
    let work_reference = Arc::downgrade(&waiting_work);
    let job = move |broker: &Arc<BrokerState>| {
        let work = work_reference.upgrade().and_then(|work| work.lock().take());
        let work = work.ok_or_else(|| RequestError::system_error("the request was cancelled"))?;
        work(broker)
    };
    queue_and_wait(pool, broker, user, permit, job).await
}

/// Like [`run_on`], but the work runs even if the caller stops waiting before it has begun. Nothing
/// accounts for its memory then, so `work` must hold only data of a small, bounded size.
pub(crate) async fn run_uncancellable<T: Send + 'static>(
    pool: &BlockingPool,
    broker: &Arc<BrokerState>,
    user: Option<&Arc<str>>,
    work: impl FnOnce(&Arc<BrokerState>) -> Result<T, RequestError> + Send + 'static,
) -> Result<T, RequestError> {
    queue_and_wait(pool, broker, user, None, work).await
}

async fn queue_and_wait<T: Send + 'static>(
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

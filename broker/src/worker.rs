//! Threads: one that goes on until it is told to stop, and those for requests that may block.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use broker_core::BrokerState;
use parking_lot::Mutex;

use crate::request_error::{RequestError, busy};

/// Starts and stops one thread, as often as needed.
pub(crate) struct ServiceThread {
    name: &'static str,
    stopped: AtomicBool,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl ServiceThread {
    /// `name` is the name of the thread.
    pub(crate) fn new(name: &'static str) -> Self {
        Self {
            name,
            stopped: AtomicBool::new(false),
            thread: Mutex::new(None),
        }
    }

    /// Starts the thread, unless it runs. `work` must end soon after [`Self::is_stopped`] is true.
    pub(crate) fn start(&self, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let mut thread = self.thread.lock();
        if thread.is_none() {
            self.stopped.store(false, Ordering::SeqCst);
            let builder = std::thread::Builder::new().name(self.name.to_owned());
            *thread = Some(builder.spawn(work)?);
        }
        Ok(())
    }

    /// Stops the thread and waits for its end. `wake` ends what it waits for. Returns whether it
    /// ran.
    pub(crate) fn stop(&self, wake: impl FnOnce()) -> bool {
        let Some(thread) = self.thread.lock().take() else {
            return false;
        };
        self.stopped.store(true, Ordering::SeqCst);
        wake();
        thread.thread().unpark();
        if thread.join().is_err() {
            tracing::error!(thread = self.name, "a thread of the broker panicked");
        }
        true
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::SeqCst)
    }

    /// The same as a flag, for functions that look at it while they wait or read.
    pub(crate) fn stopped(&self) -> &AtomicBool {
        &self.stopped
    }
}

/// Runs a request on a thread that may block. It goes on if the caller stops waiting.
///
/// # Errors
///
/// Those of `work`, and `SYSTEM_BUSY` if too many requests wait for a thread.
pub(crate) async fn run_blocking<T: Send + 'static>(
    broker: &Arc<BrokerState>,
    work: impl FnOnce(&Arc<BrokerState>) -> Result<T, RequestError> + Send + 'static,
) -> Result<T, RequestError> {
    let (state, (sender, result)) = (Arc::clone(broker), tokio::sync::oneshot::channel());
    if !broker
        .pools
        .blocking
        .run(move || drop(sender.send(work(&state))))
    {
        return Err(busy());
    }
    let failed = |_| Err(RequestError::system_error("the request has failed"));
    result.await.unwrap_or_else(failed)
}

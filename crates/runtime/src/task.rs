//! Tasks and runtimes, as in `tokio::task` and `tokio::runtime`.

use std::io;

#[cfg(not(feature = "simulation"))]
pub use tokio::runtime::{Handle, Runtime};
use tokio::task::{AbortHandle, JoinHandle, JoinSet};
use tokio_util::task::TaskTracker;

#[cfg(feature = "simulation")]
pub use crate::simulation::handle::{Handle, Runtime};
#[cfg(feature = "simulation")]
use crate::simulation::scheduler::Executor;

/// Starts a task on the caller's runtime.
#[inline]
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    #[cfg(feature = "simulation")]
    return Handle::current().spawn(task);
    #[cfg(not(feature = "simulation"))]
    tokio::spawn(task)
}

/// Like [`spawn`], but adds the task to `set`.
#[inline]
pub fn spawn_in<T: Send + 'static>(
    set: &mut JoinSet<T>,
    task: impl Future<Output = T> + Send + 'static,
) -> AbortHandle {
    #[cfg(feature = "simulation")]
    if let Some(executor) = Executor::current() {
        let task = set.spawn(executor.adopt(Box::pin(task)));
        executor.track(task.clone());
        return task;
    }
    set.spawn(task)
}

/// Like [`spawn`], but lets `tracker` wait for the task.
#[inline]
pub fn spawn_tracked<T: Send + 'static>(
    tracker: &TaskTracker,
    task: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    spawn(tracker.track_future(task))
}

/// Runs `work` on the blocking thread pool of the caller's runtime.
#[inline]
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    Handle::current().spawn_blocking(work)
}

/// A runtime with timers and sockets, whose tasks run on the thread that calls its `block_on`.
///
/// # Errors
///
/// Fails if the operating system cannot provide the runtime's resources.
pub fn current_thread_runtime() -> io::Result<Runtime> {
    #[cfg(feature = "simulation")]
    if let Some(executor) = Executor::current() {
        return Ok(Runtime::simulated(&executor));
    }
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build();
    #[cfg(feature = "simulation")]
    let runtime = runtime.map(Runtime::native);
    runtime
}

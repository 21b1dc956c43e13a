//! Tasks and runtimes, as in `tokio::task` and `tokio::runtime`.

use std::io;

use tokio::runtime::RuntimeFlavor;
#[cfg(not(feature = "simulation"))]
pub use tokio::runtime::{Handle, Runtime};
use tokio::task::{AbortHandle, JoinHandle, JoinSet};
use tokio_util::task::TaskTracker;

#[cfg(feature = "simulation")]
pub use crate::simulation::handle::{Handle, Runtime};
#[cfg(feature = "simulation")]
use crate::simulation::meter::{Measurement, Section};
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

/// Runs `work`, which computes for a long time, on this thread. Meanwhile, another thread takes
/// over the other tasks of this worker and polls the sockets. A runtime with a single thread, such
/// as that of a simulation, just runs `work`.
pub fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    #[cfg(feature = "simulation")]
    let _measurement = Measurement::begin(Section::BlockInPlace);

    hand_over_worker(work)
}

/// Like [`block_in_place`], but a simulation's meter still counts `work` as part of the turn.
pub(crate) fn hand_over_worker<T>(work: impl FnOnce() -> T) -> T {
    let flavor = tokio::runtime::Handle::try_current().map(|runtime| runtime.runtime_flavor());
    match flavor {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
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

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_the_only_worker_blocks_in_place() {
        let blocking_task = spawn(async {
            let (sender, receiver) = mpsc::channel();
            spawn(async move { sender.send(()).unwrap() });
            block_in_place(|| receiver.recv().unwrap());
        });
        blocking_task.await.unwrap();
    }

    #[tokio::test]
    async fn a_runtime_with_one_thread_can_block_in_place() {
        assert_eq!(block_in_place(|| 1), 1);
    }
}

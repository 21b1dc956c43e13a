//! Threads, as in `std::thread`.

use std::io;
use std::time::Duration;

#[cfg(feature = "simulation")]
use crate::simulation::scheduler::{self, Executor, is_simulated};

/// A running thread. Dropping the handle detaches it.
#[derive(Debug)]
pub struct JoinHandle(Thread);

#[derive(Debug)]
enum Thread {
    Native(std::thread::JoinHandle<()>),
    #[cfg(feature = "simulation")]
    Simulated(tokio::task::JoinHandle<()>),
}

impl JoinHandle {
    /// Blocks until the thread has ended.
    ///
    /// # Errors
    ///
    /// The payload of the thread's panic, if it panicked.
    pub fn join(self) -> std::thread::Result<()> {
        match self.0 {
            Thread::Native(thread) => thread.join(),
            #[cfg(feature = "simulation")]
            Thread::Simulated(task) => {
                scheduler::block_on(task).map_err(tokio::task::JoinError::into_panic)
            }
        }
    }

    /// Whether the caller runs on this thread.
    pub fn is_current(&self) -> bool {
        match &self.0 {
            Thread::Native(thread) => thread.thread().id() == std::thread::current().id(),
            #[cfg(feature = "simulation")]
            Thread::Simulated(task) => tokio::task::try_id() == Some(task.id()),
        }
    }
}

/// Identifies a running thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ThreadId {
    native: std::thread::ThreadId,
    /// Distinguishes simulated threads, which all run on one native thread.
    #[cfg(feature = "simulation")]
    coroutine: Option<usize>,
}

/// Returns the id of the calling thread.
pub fn current_id() -> ThreadId {
    ThreadId {
        native: std::thread::current().id(),
        #[cfg(feature = "simulation")]
        coroutine: scheduler::current_id(),
    }
}

/// Starts a thread with this name.
///
/// # Errors
///
/// Fails if the operating system cannot create the thread.
pub fn spawn(name: &str, main: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle> {
    #[cfg(feature = "simulation")]
    if let Some(executor) = Executor::current() {
        return Ok(JoinHandle(Thread::Simulated(executor.spawn_blocking(main))));
    }
    let thread = std::thread::Builder::new().name(name.to_owned());
    thread.spawn(main).map(Thread::Native).map(JoinHandle)
}

/// Blocks for at least this time.
pub fn sleep(time: Duration) {
    crate::blocking::debug_assert_may_block();
    #[cfg(feature = "simulation")]
    if is_simulated() {
        return scheduler::sleep(time);
    }
    std::thread::sleep(time);
}

/// Lets other threads run.
pub fn yield_now() {
    #[cfg(feature = "simulation")]
    if is_simulated() {
        return scheduler::sleep(Duration::ZERO);
    }
    std::thread::yield_now();
}

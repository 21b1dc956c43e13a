//! A thread that goes on until it is told to stop.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use parking_lot::Mutex;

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

//! Thread-local state of the running task. The simulation saves it when it suspends a task.

use std::cell::Cell;

thread_local! {
    pub(crate) static MAY_BLOCK: Cell<bool> = const { Cell::new(true) };
    /// Whether a driver of an event loop is polling tasks on this thread.
    #[cfg(feature = "tokio")]
    pub(crate) static IS_DRIVING: Cell<bool> = const { Cell::new(false) };
}

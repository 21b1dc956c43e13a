//! Thread-local state of the running task. The simulation saves it when it suspends a task.

use std::cell::Cell;

thread_local! {
    pub(crate) static MAY_BLOCK: Cell<bool> = const { Cell::new(true) };
    /// Whether a driver of an event loop is polling tasks on this thread.
    #[cfg(feature = "tokio")]
    pub(crate) static IS_DRIVING: Cell<bool> = const { Cell::new(false) };
    /// Whether the task that a driver is polling on this thread has a long turn.
    #[cfg(feature = "tokio")]
    pub(crate) static IS_LONG_TURN: Cell<bool> = const { Cell::new(false) };
}

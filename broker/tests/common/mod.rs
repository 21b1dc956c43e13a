//! Helpers for tests that run brokers in separate processes. They manage those processes, and
//! provide senders whose acknowledged messages are checked.

pub(crate) mod load;
pub(crate) mod process;

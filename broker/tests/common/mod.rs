//! Helpers for tests that run brokers in separate processes. The helpers manage those processes.
//! They also provide senders that remember which messages were acknowledged, so that a test can
//! check these messages.

pub(crate) mod load;
pub(crate) mod process;

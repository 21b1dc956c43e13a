//! Helpers for tests with brokers in processes of their own: the processes, and senders whose
//! acknowledgements are checked.

pub(crate) mod load;
pub(crate) mod process;

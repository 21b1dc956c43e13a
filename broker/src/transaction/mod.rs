//! Decisions about half messages, and the checks that ask producers for them.

pub(crate) mod end_transaction;
pub(crate) mod half_queue;
mod op_queue;
pub(crate) mod transaction_check;

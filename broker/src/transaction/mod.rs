//! Decisions about half messages, and the checks that ask producers for them.
//!
//! A send stores a half message in a system topic. Its commit appends the real message together
//! with an op message that marks the half message as finished (`half_queue`). A master keeps the
//! outcome of recent half messages in [`broker_core::transaction`], and looks up older ones in the
//! op queue (`op_queue`). Both are derived from the log, so nothing else has to survive a restart.
//! `transaction_check` asks producers about the open half messages.

pub(crate) mod end_transaction;
pub(crate) mod half_queue;
mod op_queue;
pub(crate) mod transaction_check;

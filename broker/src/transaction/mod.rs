//! Transactions: the commit or rollback of half messages, and the checks that ask producers for
//! these decisions.
//!
//! A transactional send stores a half message in a system topic. A commit appends the real message,
//! together with an op message that marks the half message as finished (`half_queue`). A master
//! keeps the outcomes of recent half messages in [`broker_core::transaction`], and looks up older
//! outcomes in the op queue (`op_queue`). Both sources are derived from the log, so only the log
//! has to survive a restart. `transaction_check` asks producers about the open half messages.

pub(crate) mod end_transaction;
pub(crate) mod half_queue;
mod op_queue;
pub(crate) mod transaction_check;

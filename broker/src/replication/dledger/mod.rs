//! A broker in a dledger group. The Raft member of [`broker_raft`] makes the decisions, and this
//! module provides its threads, connections and files.
//!
//! The CommitLog is the Raft log: an entry is a small header followed by a batch of messages. The
//! leader assigns each batch its index during the append, and proposes the batches in that order.

pub(crate) mod handshake;
mod health;
pub mod log;
mod metrics;
mod peers;
pub mod service;
pub mod transport;

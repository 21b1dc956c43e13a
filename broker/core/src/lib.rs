//! The shared state of a broker: data and handles. This crate has no code for requests, replication
//! or elections.
//!
//! The `broker` crate builds on this one, and adds request handling, replication, dledger groups
//! and registration.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod access;
pub mod ack;
pub mod client;
pub mod cold_reads;
pub mod config_file;
pub mod delay;
pub mod fair_share;
pub mod filter;
pub mod forks;
pub mod leadership;
pub mod lite;
pub mod longpolling;
pub mod metadata;
pub mod metadata_admission;
pub mod node;
pub mod pop;
pub mod quota;
pub mod replication;
pub mod retry_topics;
pub mod send_backlog;
pub mod service;
mod shared_flush;
pub mod shared_limit;
pub mod state;
pub mod state_log;
pub mod stored_message;
pub mod transaction;
pub mod transaction_shares;

#[cfg(any(test, feature = "fuzz"))]
#[doc(hidden)]
pub mod fuzz;

pub use state::{BrokerState, CommitLogEndSnapshot};

//! The shared state of a broker: data and handles. This crate has no code for requests, replication or elections.
//!
//! The directories are layers: a file uses only its own directory and directories on lower layers. The crate `broker` builds on
//! top of them: requests, replication, dledger groups, registration.

pub mod node;

pub mod access;

pub mod client;

mod metadata;

mod waiting;

pub mod state;

#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;

pub use client::rebalance_lock;
pub use metadata::{
    committer, config_file, merge, offset, request_mode, subscription, topic, users,
};
pub use node::{config, metrics, registrar, role, stats};
pub use state::BrokerState;
pub use waiting::{
    ack, acting_state, cold_reads, delivery, filter, ha_client, half_messages, leases, longpolling,
    metadata_sync, replicas, schedule, sql92, timers,
};

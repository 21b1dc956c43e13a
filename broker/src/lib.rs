//! The broker: it stores messages, serves producers and consumers, and registers with the name servers.
//!
//! A request is handled completely on its connection's task ([`processor`]). Responses that have to wait for the disk are
//! in [`ack`], and pulls that wait for messages in [`longpolling`]. Nothing on a connection's task blocks.

pub mod broker;
pub mod cli;
mod context;
pub mod http;
mod request_error;

pub mod processor;
mod proxy_config;

pub mod messaging;

mod acting_master;
pub mod dledger;
mod gateway;
pub mod ha;
mod master_services;
pub mod registration;
pub mod slave;

// The shared state of the parts above.
pub use broker_core::{
    BrokerState, access, ack, acting_state, client, cold_reads, committer, config, config_file,
    delivery, filter, ha_client, half_messages, leases, longpolling, merge, metadata_sync, metrics,
    node, offset, rebalance_lock, registrar, replicas, request_mode, role, schedule, state, stats,
    subscription, timers, topic, users,
};

pub use broker::{Broker, StartError};
pub use config::{BrokerConfig, BrokerSettings};

//! The broker: it stores messages, serves producers and consumers, and registers with the name servers.
//!
//! A request is handled completely on its connection's task ([`processor`]). Answers that have to wait for the disk are
//! in [`ack`], and pulls that wait for messages in [`longpolling`]. Nothing on a connection's task blocks.

pub mod broker;
pub mod cli;
mod context;
pub mod http;
mod refused;

pub mod processor;
mod proxy_config;

pub mod messaging;

mod acting_master;
pub mod dledger;
mod duties;
mod gateway;
pub mod ha;
pub mod registration;
pub mod slave;

// The shared state of the parts above.
pub use broker_core::{
    State, access, ack, acting, agreement, client, cold_reads, config, config_file, copies,
    delivery, filter, half_messages, leases, link, longpolling, merge, metrics, node, offset,
    rebalance_lock, registrar, replicas, request_mode, role, schedule, state, stats, subscription,
    timers, topic, users,
};

pub use broker::{Broker, StartError};
pub use config::{BrokerConfig, Settings};

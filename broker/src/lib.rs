//! The broker: it stores messages, serves producers and consumers, and registers with the name
//! servers.
//!
//! A request is handled completely on its connection's task ([`processor`]). Responses that have to
//! wait for the disk are in [`broker_core::ack`], and pulls that wait for messages in
//! [`broker_core::longpolling`]. Nothing on a connection's task blocks.

mod authorization;
pub mod broker;
pub mod cli;
mod context;
pub mod http;
mod request_error;
mod role_change;

pub mod processor;
mod proxy_config;

pub mod messaging;

mod acting_master;
pub mod dledger;
mod gateway;
pub mod ha;
mod log_health;
mod master_services;
mod placement;
pub mod registration;
#[cfg(test)]
mod simulation;
mod state_log;

pub use broker::{Broker, BrokerStartError};
pub use broker_core::node::settings::BrokerSettings;
pub use config::broker::BrokerConfig;

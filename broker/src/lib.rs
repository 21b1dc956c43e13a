//! The broker: it stores messages, serves producers and consumers, and registers with the name
//! servers.
//!
//! A request is handled completely on its connection's task ([`processor`]). Responses that have to
//! wait for the disk are held in [`broker_core::ack`]. Pulls that wait for messages are held in
//! [`broker_core::longpolling`]. Nothing on a connection's task blocks.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod append;
mod authorization;
mod background;
mod backlog;
mod blocking;
pub mod broker;
pub mod cli;
mod cold_queues;
mod connection_shares;
mod context;
mod forward;
#[cfg(any(test, feature = "fuzz"))]
#[doc(hidden)]
pub mod fuzz;
mod gateway;
mod group_topics;
mod health;
pub mod http;
pub mod master_services;
mod placement;
mod pop;
pub mod processor;
mod proxy_config;
mod pull;
pub mod registration;
pub mod replication;
mod request_error;
mod retention;
mod role_change;
mod send;
#[cfg(test)]
mod simulation;
mod state_log;
mod system_queues;
mod transaction;
mod watchdog;

pub use broker::{Broker, BrokerStartError};
pub use broker_core::node::settings::BrokerSettings;
pub use config::broker::BrokerConfig;

#[cfg(test)]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

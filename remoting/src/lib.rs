//! RocketMQ's wire protocol, and the connections that use it.
//!
//! [`protocol`] has frames, headers, bodies and the format of stored messages as functions over bytes, without clocks
//! and sockets. [`server`] and [`client`] use it over tokio, and [`admin`] adds typed functions for administrative
//! requests. [`resolver`] resolves names, [`listen`] opens ports, and [`http`] serves probes and [`metrics`].
//! [`properties`] reads configuration files, and [`start_line`] command lines that were written for Apache's servers.
//! [`within`] connects a client and a service in the same process. [`outage`] limits log lines about repeated failures, [`tls`] encrypts connections, and
//! [`signature`] signs requests. [`stamp`] finds out whether a file has changed.

pub mod admin;
pub mod client;
pub mod connection;
pub mod http;
pub mod listen;
pub mod metrics;
pub mod outage;
pub mod properties;
pub mod protocol;
pub mod resolver;
pub mod server;
pub mod signature;
pub mod stamp;
pub mod start_line;
pub mod system_properties;
pub mod tls;
pub mod within;

pub use admin::Admin;
pub use client::{ClientConfig, RemotingClient};
pub use connection::{Connection, InvokeError, Request};
pub use outage::Outage;
pub use protocol::RemotingCommand;
pub use resolver::Resolver;
pub use server::{ServerConfig, Service, serve};
pub use signature::Credentials;
pub use tls::Tls;

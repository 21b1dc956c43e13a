//! Connections that speak RocketMQ's remoting [`protocol`].
//!
//! [`server`] and [`client`] exchange frames over tokio, and [`within`] does so inside one process.
//! [`resolver`] resolves names, [`listen`] opens ports, [`tls`] encrypts connections and
//! [`signature`] signs requests. [`http`] serves probes and [`metrics`].

pub mod client;
pub mod connection;
pub mod http;
pub mod listen;
pub mod metrics;
pub mod outage;
pub mod resolver;
pub mod server;
pub mod signature;
pub mod stamp;
pub mod tls;
pub mod within;

pub use client::{ClientConfig, RemotingClient};
pub use connection::{Connection, InvokeError, Request};
pub use outage::Outage;
pub use resolver::Resolver;
pub use server::{ServerConfig, Service, serve};
pub use signature::Credentials;
pub use tls::Tls;

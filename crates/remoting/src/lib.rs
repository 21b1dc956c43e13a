//! Connections that speak RocketMQ's remoting [`protocol`].
//!
//! [`server`] and [`client`] exchange frames over tokio. [`resolver`] resolves names, [`listen`]
//! opens ports, [`tls`] encrypts connections and [`signature`] signs requests. [`http`] serves
//! probes and [`metrics`].
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use protocol::{RemotingCommand, request_code};
//! use remoting::{ClientConfig, RemotingClient};
//!
//! # async fn example() -> Result<(), remoting::InvokeError> {
//! let client = RemotingClient::new(ClientConfig::default());
//! let request = RemotingCommand::request(request_code::GET_ALL_TOPIC_CONFIG);
//! let response = client.invoke("127.0.0.1:10911", request, Duration::from_secs(3)).await?;
//! assert!(response.is_success());
//! # Ok(())
//! # }
//! ```

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod client;
pub mod connection;
pub mod fingerprint;
#[cfg(any(test, feature = "fuzz"))]
#[doc(hidden)]
pub mod fuzz;
pub mod http;
pub mod ignored_namespaces;
pub mod keepalive;
pub mod listen;
pub mod log_throttle;
pub mod metrics;
mod metrics_pages;
pub mod proxy_protocol;
pub mod resolver;
pub mod server;
pub mod sign_in_throttle;
pub mod signature;
pub mod tls;

pub use client::{ClientConfig, RemotingClient};
pub use connection::{Connection, InvokeError, RemotingRequestView};
pub use ignored_namespaces::IgnoredNamespaceLog;
pub use log_throttle::LogThrottle;
pub use resolver::HostResolver;
pub use server::{RemotingService, ServerConfig, serve};
pub use sign_in_throttle::SignInThrottle;
pub use signature::Credentials;
pub use tls::TlsContext;

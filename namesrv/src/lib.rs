//! The name server: brokers register here, and clients ask which brokers serve a topic. Apart from
//! the controller's files, only the KV tables are on disk. Brokers send all other data again every
//! 30 seconds, and it is removed when their connection closes.
//!
//! Name servers do not exchange routes. The tables and their rules are in [`route_info`], which
//! uses no sockets or clocks; `processor` serves the requests. Name servers talk to each other only
//! to elect masters, in `controller`.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod cli;
mod controller;
mod external;
#[cfg(any(test, feature = "fuzz"))]
#[doc(hidden)]
pub mod fuzz;
pub mod kv_config;
mod metrics;
mod processor;
pub mod route_info;
mod server;
mod state;

pub use self::controller::{ControllerConfigError, ControllerStartError};
pub use config::namesrv::NamesrvConfig;
pub use external::PublishedAddressFn;
pub use server::{NameServer, NamesrvStartError};

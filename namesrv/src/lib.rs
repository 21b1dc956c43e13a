//! The name server: brokers register here, and clients ask which brokers serve a topic. Only the KV
//! tables and the controller's files are stored on disk. All other data comes from the brokers,
//! which send it again every 30 seconds. A broker's data is removed when that broker's connection
//! closes.
//!
//! Name servers do not exchange routes. The routing tables and their rules are in [`route_info`],
//! which uses no sockets or clocks. `processor` serves the requests. Name servers talk to each
//! other only to elect broker masters, which is implemented in `controller`.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod cli;
mod controller;
mod external;
#[cfg(any(test, feature = "fuzz"))]
#[doc(hidden)]
pub mod fuzz;
pub mod kv_config;
mod listing;
mod metrics;
mod processor;
pub mod route_info;
mod server;
mod state;

pub use self::controller::{ControllerConfigError, ControllerStartError};
pub use config::namesrv::NamesrvConfig;
pub use external::PublishedAddressFn;
pub use server::{NameServer, NamesrvStartError};

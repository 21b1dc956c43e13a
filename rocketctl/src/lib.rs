//! `rocketctl` is a single executable. It contains the local cluster runner (`up`, `down`,
//! `status`, `logs`), mqadmin's commands, a small producer and consumer, a load generator, and the
//! servers. A server is selected by the executable's name or by the first argument.
//!
//! The main modules are:
//!
//! - `local` runs a RocketCluster on this computer.
//! - `standalone` runs all servers in one process, for application tests.
//! - `admin` sends administrative requests, and `mqadmin` has the commands of upstream's tool.
//! - `message` sends and consumes messages, and `bench` measures performance.
//! - `console` serves the web console.
//! - `kubernetes` is the kubectl plugin, and `convert` reads the objects of other operators.
//! - `backup` saves and restores a broker's store, and `store` converts the store of a Java DLedger
//!   group.

#[macro_use]
mod output;

mod admin;
mod backup;
#[cfg(target_os = "linux")] // epoll and /proc
mod bench;
mod cli;
mod client;
mod confirm;
mod console;
mod convert;
mod credentials;
mod global_args;
mod help;
mod kubernetes;
mod local;
mod manifest;
mod message;
mod mqadmin;
mod servers;
mod signals;
mod standalone;
mod state;
mod store;
mod time_args;

pub use backup::backup_metrics;
pub use cli::main;

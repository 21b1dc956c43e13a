//! `rocketctl`, one program that contains everything: the laptop runner (`up`, `down`, `status`,
//! `logs`), mqadmin's commands, a small producer and consumer, a load generator, and the servers.
//! Its name or first argument selects a server.
//!
//! `local` runs a RocketCluster on this computer, `admin` sends administrative requests, `mqadmin`
//! has the commands of upstream's tool, `message` sends and consumes, `bench` measures, `console`
//! serves web pages, `kubernetes` is the kubectl plugin, and `convert` reads the objects of other
//! operators. `backup` saves and restores the store of a broker, and `store` converts that of a
//! Java DLedger group. `standalone` runs all servers in one process, for tests of applications.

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

//! A broker in a dledger group: threads, connections and files around the Raft member of
//! [`broker_raft`], which makes the decisions.

mod handshake;
mod health;
pub mod log;
pub mod metadata;
mod metrics;
mod peers;
pub mod service;
pub mod transport;

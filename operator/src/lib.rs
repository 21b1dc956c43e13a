//! The operator, which keeps every RocketCluster in a Kubernetes cluster in the state that its spec
//! describes.
//!
//! [`controller`] reads the cluster, lets `operator_core` decide, and carries the decision out. It
//! may be stopped at any point and continue later. [`lease`] elects one of several replicas.
//! `operator_executor` sends the requests to brokers and name servers. This crate does not depend
//! on the servers' code; it uses only their wire protocol and the Kubernetes API.

pub mod config;
pub mod controller;
pub mod error;
pub mod lease;
pub mod metrics;
pub mod run;
mod traces;

#[cfg(test)]
mod fixtures;

#[cfg(test)]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

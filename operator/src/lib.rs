//! The operator, which keeps every RocketCluster in a Kubernetes cluster in the state that its spec
//! describes.
//!
//! [`controller`] reads the state of a cluster, lets `operator_core` decide what to do, and carries
//! out the decision. The controller may be stopped at any point and continue later. [`lease`]
//! elects a leader among the operator's replicas. `operator_executor` sends the requests to brokers
//! and name servers. This crate does not depend on the servers' code; it uses only their wire
//! protocol and the Kubernetes API.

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

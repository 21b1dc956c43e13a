//! The operator: it keeps every RocketCluster in a Kubernetes cluster as its spec says.
//!
//! [`controller`] reads the cluster, lets `operator_core` decide, and carries the decision out. It
//! may be stopped at any point and continue later. [`lease`] elects one of several replicas.
//! [`inspect`] sends requests to brokers and name servers. This crate does not depend on the code
//! of broker and name server; it uses only the wire protocol and the Kubernetes API.

pub mod backup_agent;
pub mod config;
pub mod context;
pub mod controller;
pub mod error;
pub mod inspect;
pub mod lease;
pub mod metrics;
pub mod run;
mod traces;

#[cfg(test)]
mod fixtures;

//! The types of a RocketCluster, and all decisions that need no access to a cluster.
//!
//! - [`api`] defines the resources that users write.
//! - [`validate`] checks a spec and turns it into a
//!   [`ValidatedClusterSpec`](validate::ValidatedClusterSpec).
//! - [`build`] generates the Kubernetes objects of a validated spec.
//! - [`plan`] decides what may be done now, and gives a reason for everything that must wait. It
//!   also writes a [`record`] with the facts that the next plan needs.
//! - [`upgrade_queue`] decides which cluster adopts the changes of a new operator version next.
//! - [`status`] computes the status that users see.
//! - [`topics`] plans the changes and computes the status of topics and consumer groups.
//! - [`security`] generates the content of the Secrets.
//!
//! All of this code is pure: it uses no client, no clock and no async. The operator executes a plan
//! on Kubernetes, and `rocketctl` uses the same objects to start local processes.

pub mod api;
pub mod backups;
pub mod build;
#[cfg(test)]
mod fixtures;
pub mod keys;
pub mod listeners;
pub mod names;
pub mod plan;
pub mod ports;
pub mod record;
pub mod security;
pub mod spec_hash;
pub mod status;
pub mod survival;
mod text;
pub mod topics;
pub mod upgrade_queue;
pub mod validate;

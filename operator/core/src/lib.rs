//! The types of a RocketCluster, and all decisions that need no access to a cluster.
//!
//! [`api`] has the types that users write. [`validate`] turns a spec into a
//! [`ValidatedClusterSpec`](validate::ValidatedClusterSpec), which has passed all checks. [`build`]
//! makes its Kubernetes objects. [`plan`] decides what may be done now, with a reason for
//! everything that must wait, and keeps what the next plan has to know in a [`record`].
//! [`upgrade_queue`] decides which cluster takes over what a new version of the operator changes.
//! [`status`] reports to the user. [`topics`] does the same for topics and consumer groups.
//! [`security`] has the content of the Secrets. All of this is pure: no client, no clock, no async.
//! The operator carries out a plan on Kubernetes; `rocketctl` uses the same objects to start local
//! processes.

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

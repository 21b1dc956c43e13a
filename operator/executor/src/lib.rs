//! The part of a reconcile that talks to brokers and name servers.
//!
//! The operator and `rocketctl up` both run [`observe()`], `operator_core::plan::plan` and
//! [`execute()`]. They differ only in how they start and stop pods. Both also use [`metadata`] to
//! reconcile topics, consumer groups and users. Invariant: this crate has no Kubernetes client.

pub mod backup_agent;
mod cluster_admin;
mod error;
mod execute;
pub mod http;
mod inventory;
pub mod metadata;
mod migration;
mod observe;
mod readers;
mod send_check;

pub use cluster_admin::{
    BrokerToInspect, ClusterAdmin, InspectServersRequest, NameServerToInspect,
    RemotingClusterAdmin, ReplicationQuery, client_config, is_master,
};
pub use error::AdminRequestError;
pub use execute::{ClusterEvent, PlanExecutionReport, execute};
pub use migration::SourceToInspect;
pub use observe::{observe, with_existing_brokers};

//! The status of a RocketCluster, written by the operator.
//!
//! Nothing in it changes with traffic, and every list has a key and a bound. The rows of long lists
//! are atomic, so that `managedFields` does not repeat each of their fields.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::backup::RestoreDrillStatus;
use super::console::ConsoleStatus;
use super::failover::ElectionStatus;
use super::listener::{ListenerStatus, MAX_LISTENERS};
use super::migration::MigrationStatus;
use super::rocket_cluster::{MAX_GROUPS, MAX_NAME_SERVERS, MAX_REPLICAS_PER_GROUP};
use super::scaling::ScaleInStatus;

/// The most conditions of an object of any kind.
pub const MAX_CONDITIONS: usize = 16;
/// The most rows in `status.brokers`.
pub const MAX_BROKER_ROWS: usize = 200;
/// The most rows in each of `status.waiting`, `status.migration` and `status.overrides`.
pub const MAX_STATUS_ROWS: usize = 100;

/// The status of a RocketCluster, written by the operator.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct RocketClusterStatus {
    /// The generation of the spec to which this status belongs; -1 until the operator has looked at
    /// it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// Version of the operator that wrote this status.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operator_version: Option<String>,
    /// The oldest version of the operator whose pod settings and default images the cluster still
    /// has. While it differs from operatorVersion, the condition UpdatePending says what the update
    /// waits for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// A fingerprint of the spec, without spec.paused, that was last carried out completely.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub applied_spec_hash: Option<String>,
    /// Conditions: Ready, Available, Progressing, Degraded, UpdatePending, SurvivesNodeLoss,
    /// SurvivesZoneLoss; and while they are true, Reconciling, Stalled and SecurityWarning.
    #[serde(default)]
    #[schemars(length(max = MAX_CONDITIONS))]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"]))]
    pub conditions: Vec<Condition>,
    /// The name servers and their addresses for clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name_servers: Option<NameServersStatus>,
    /// Addresses for clients that speak gRPC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grpc: Option<GrpcEndpointStatus>,
    /// One row for each entry of spec.listeners.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = MAX_LISTENERS))]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"]))]
    pub listeners: Vec<ListenerStatus>,
    /// One row for each broker. If desiredBrokers is above 200, whole groups are left out: first
    /// those whose brokers are all ready and up to date.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = MAX_BROKER_ROWS))]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["pod"]))]
    pub brokers: Vec<BrokerStatus>,
    /// One row for each broker group, in the order of their numbers. None is left out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = MAX_GROUPS))]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"]))]
    pub broker_groups: Vec<BrokerGroupStatus>,
    /// The console, while the spec has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub console: Option<ConsoleStatus>,
    /// What the cluster is waiting for, with the start of each wait. Of more than 100 waits, those
    /// for pods that do not run and the oldest ones are listed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = MAX_STATUS_ROWS))]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["for"]))]
    pub waiting: Vec<ClusterWaitStatus>,
    /// The removal of a broker group, while one goes on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scale_in: Option<ScaleInStatus>,
    /// One row for each broker group, while the spec has bootstrap.migration. Of more than 100
    /// groups, those that have taken over are left out first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = MAX_STATUS_ROWS))]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"]))]
    pub migration: Vec<MigrationStatus>,
    /// What users have asked for that differs from normal operation: a paused or hibernated
    /// cluster, fenced brokers, and annotations of pods.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = MAX_STATUS_ROWS), extend("x-kubernetes-list-type" = "set"))]
    pub overrides: Vec<String>,
    /// Whether all brokers have run since the cluster began with a backup. From then on, an empty
    /// volume is never filled from bootstrap.restore.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restored: bool,
    /// When a broker was last filled from a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_at: Option<Time>,
    /// The last restore drills, with broker.backup.drill.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore_drill: Option<RestoreDrillStatus>,
    /// The size of the largest volume of the brokers, without pools that have their own size;
    /// spec.broker.storage cannot ask for less.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 24))]
    pub broker_volume_size: Option<String>,
    /// The size of the largest volume of the name servers; the spec cannot ask for less.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 24))]
    pub name_server_volume_size: Option<String>,
    /// The number of broker groups that spec.broker.groups counts, without new ones that have not
    /// opened yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub groups: Option<i32>,
    /// For the scale subresource: a label selector for the first broker of each of these groups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<String>,
    /// The number of brokers that should run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub desired_brokers: Option<i32>,
    /// The number of brokers that are ready and registered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready_brokers: Option<i32>,
    /// The number of brokers that run with the requested settings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub up_to_date_brokers: Option<i32>,
    /// The number of brokers that have everything their master has, masters included. Only for
    /// groups with more than one broker.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_sync_brokers: Option<i32>,
}

impl RocketClusterStatus {
    /// The number of brokers that have no row in [`Self::brokers`].
    pub fn omitted_brokers(&self) -> usize {
        let desired = usize::try_from(self.desired_brokers.unwrap_or(0)).unwrap_or(0);
        desired.saturating_sub(self.brokers.len())
    }
}

/// The name servers and their addresses for clients.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct NameServersStatus {
    /// Number of ready name servers.
    pub ready: i32,
    /// Number of requested name servers.
    pub replicas: i32,
    /// `name:port`, for Java clients.
    pub address: String,
    /// `ip:port`, for any client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_ip_address: Option<String>,
    /// `http://name:port`, for Go clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http_address: Option<String>,
    /// The addresses of all name servers, separated by `;`, for tools that must reach each of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes: Option<String>,
    /// One row for each name server.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = MAX_NAME_SERVERS))]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["pod"]))]
    pub pods: Vec<NameServerPodStatus>,
}

/// One name server.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
pub struct NameServerPodStatus {
    /// Its pod.
    pub pod: String,
    /// Whether the pod is ready and answers the operator.
    pub ready: bool,
    #[serde(flatten)]
    pub placement: PodPlacement,
}

// Where a pod runs. A doc comment would become part of the description of each row.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
pub struct PodPlacement {
    /// The node of its pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The zone of that node, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
}

/// Where clients that speak gRPC (5.x) connect. They find all brokers from there.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct GrpcEndpointStatus {
    /// `name:port`.
    pub address: String,
}

/// One broker group.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-map-type" = "atomic"))]
pub struct BrokerGroupStatus {
    /// Broker name.
    pub name: String,
    /// Its pool, if the spec has or had one for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// The pod that has the role of the master.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub master: Option<String>,
    /// The address of the master, while it is ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub master_address: Option<String>,
    /// The number of its brokers that should run.
    #[serde(default)]
    pub replicas: i32,
    /// The number of its brokers that are ready, registered and in sync.
    #[serde(default)]
    pub ready_replicas: i32,
    /// The master's election term (dledger).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub term: Option<i64>,
    /// The number of the last election (failover).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<i64>,
    /// The pods that may become master without a loss, including the master (failover). Only for
    /// groups that have rows in status.brokers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = MAX_REPLICAS_PER_GROUP), extend("x-kubernetes-list-type" = "set"))]
    pub in_sync_set: Vec<String>,
    /// The last election (failover). Only for groups that have rows in status.brokers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_election: Option<ElectionStatus>,
}

/// Something that the cluster is waiting for. If it takes longer than five minutes, the condition
/// Degraded reports it.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-map-type" = "atomic"))]
pub struct ClusterWaitStatus {
    /// The pod or the step that is waited for.
    pub r#for: String,
    /// Start of the wait.
    pub since: Time,
    /// The reason, if it is known.
    pub message: String,
}

/// The role of a broker in its group.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum BrokerStatusRole {
    Master,
    Slave,
}

/// One broker.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-map-type" = "atomic"))]
pub struct BrokerStatus {
    /// Broker name; all brokers of a group have the same.
    pub name: String,
    /// Its pod.
    pub pod: String,
    /// Master or slave; not set while its group has no master.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<BrokerStatusRole>,
    /// The broker id; 0 is the master.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub broker_id: Option<i64>,
    /// The address given to clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The address given to the clients of each listener, by its name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub listener_addresses: BTreeMap<String, String>,
    /// Whether the pod is ready and every name server knows the broker.
    pub ready: bool,
    /// Whether every name server knows the broker under its address.
    pub registered: bool,
    /// Whether the broker runs with the requested configuration, image and pod settings.
    pub up_to_date: bool,
    /// Whether the broker follows its master and has caught up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_sync: Option<bool>,
    /// Version of the broker.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Hash of the configuration file with which the broker started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config_hash: Option<String>,
    #[serde(flatten)]
    pub placement: PodPlacement,
}

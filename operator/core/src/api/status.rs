//! The status of a RocketCluster, written by the operator.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::backup::RestoreDrillStatus;
use super::console::ConsoleStatus;
use super::failover::ElectionStatus;
use super::migration::MigrationStatus;
use super::scaling::ScaleInStatus;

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
    /// Conditions: Ready, Progressing, Degraded, UpdatePending, SurvivesNodeLoss, SurvivesZoneLoss;
    /// and while they are true, Reconciling, Stalled and SecurityWarning.
    #[serde(default)]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"]))]
    pub conditions: Vec<Condition>,
    /// The name servers and their addresses for clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name_servers: Option<NameServersStatus>,
    /// Addresses for clients that speak gRPC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grpc: Option<GrpcEndpointStatus>,
    /// One row for each broker.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub brokers: Vec<BrokerStatus>,
    /// One row for each group, if groups have more than one broker.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub broker_groups: Vec<BrokerGroupStatus>,
    /// The console, while the spec has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub console: Option<ConsoleStatus>,
    /// What the cluster is waiting for, with the start of each wait; at most a hundred rows.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waiting: Vec<ClusterWaitStatus>,
    /// The removal of a broker group, while one goes on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scale_in: Option<ScaleInStatus>,
    /// One row for each broker group, while the spec has broker.migration.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub migration: Vec<MigrationStatus>,
    /// What users have asked for that differs from normal operation: a paused or hibernated
    /// cluster, fenced brokers, and annotations of pods.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overrides: Vec<String>,
    /// Whether all brokers have run since the cluster began with a backup. From then on, an empty
    /// volume is never filled from broker.restore.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restored: bool,
    /// When a broker was last filled from a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_at: Option<Time>,
    /// The last restore drills, with broker.backup.drill.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore_drill: Option<RestoreDrillStatus>,
    /// The size of the largest volume of the brokers; the spec cannot ask for less.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 24))]
    pub broker_volume_size: Option<String>,
    /// The size of the largest volume of the name servers; the spec cannot ask for less.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 24))]
    pub name_server_volume_size: Option<String>,
    /// The pods that accept sends; only the first few.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub masters: Option<String>,
    /// The election terms of these pods (dledger) or their epochs (failover), in the same order.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub terms: Option<String>,
    /// `4/4`: brokers that have everything their master has, of all brokers in groups with copies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_sync: Option<String>,
    /// The number of broker groups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub groups: Option<i32>,
    /// A label selector for the broker pods, for the scale subresource.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<String>,
    /// `4/4`: registered and ready brokers, of those requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready_brokers: Option<String>,
    /// `2/2`: ready name servers, of those requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready_name_servers: Option<String>,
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
    /// The address for clients outside of the Kubernetes cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external_address: Option<String>,
    /// The addresses of all name servers, separated by `;`, for tools that must reach each of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes: Option<String>,
    /// One row for each name server.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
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
    /// The same for clients outside of the Kubernetes cluster. Several addresses are separated by
    /// `;`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external_address: Option<String>,
}

/// A group with more than one broker. On a busy cluster the numbers can be some seconds old.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct BrokerGroupStatus {
    /// Broker name.
    pub name: String,
    /// The pod that accepts sends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub master: Option<String>,
    /// `3/3`: brokers that have everything the master has, of those requested.
    pub in_sync: String,
    /// The end, in bytes, of the part of the log that consumers can read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit_offset: Option<i64>,
    /// The master's election term (dledger).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub term: Option<i64>,
    /// The last log entry that a majority has (dledger).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit_index: Option<i64>,
    /// The last entry that the master has applied (dledger).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub applied_index: Option<i64>,
    /// The number of the last election (failover).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<i64>,
    /// The pods that may become master without a loss, including the master (failover).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub in_sync_set: Vec<String>,
    /// The last election (failover).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_election: Option<ElectionStatus>,
}

/// Something that the cluster is waiting for. If it takes longer than five minutes, the condition
/// Degraded reports it.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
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
    /// The address for clients outside of the Kubernetes cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external_address: Option<String>,
    /// Whether the pod is ready and every name server knows the broker.
    pub ready: bool,
    /// Whether every name server knows the broker under its address.
    pub registered: bool,
    /// Whether the broker runs with the requested configuration, image and pod settings.
    pub up_to_date: bool,
    /// How many bytes the broker is behind its master. On a busy cluster the number can be some
    /// seconds old.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_bytes: Option<i64>,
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

//! The status of a RocketCluster, written by the operator.
//!
//! Nothing in the status changes with traffic, and every list has a key and a maximum length. The
//! rows of long lists are atomic, so that `managedFields` does not repeat each of their fields.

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

/// The maximum number of conditions in a resource of any kind.
pub const MAX_CONDITIONS: usize = 16;
/// The maximum number of rows in `status.brokers`.
pub const MAX_BROKER_ROWS: usize = 200;
/// The maximum number of rows in each of `status.waiting`, `status.migration` and
/// `status.overrides`.
pub const MAX_STATUS_ROWS: usize = 100;

/// The status of a RocketCluster, written by the operator.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct RocketClusterStatus {
    /// The generation of the spec that this status describes. It is -1 until the operator has
    /// processed the resource.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// The version of the operator that wrote this status.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operator_version: Option<String>,
    /// The operator version whose pod settings and default images the cluster uses. During an
    /// update, this is an older version that is still in use. While this version differs from
    /// `operatorVersion`, the UpdatePending condition explains what the update is waiting for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// A hash of the last spec that the operator applied completely. The hash does not include
    /// `spec.paused`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub applied_spec_hash: Option<String>,
    /// The conditions of the cluster are Ready, Available, Progressing, Degraded, UpdatePending,
    /// SurvivesNodeLoss and SurvivesZoneLoss. In addition, Reconciling, Stalled and SecurityWarning
    /// are listed while they are true.
    #[serde(default)]
    #[schemars(length(max = MAX_CONDITIONS))]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"]))]
    pub conditions: Vec<Condition>,
    /// The state of the name servers, and the addresses at which clients reach them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name_servers: Option<NameServersStatus>,
    /// The endpoint for gRPC clients, from which they discover all brokers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grpc: Option<GrpcEndpointStatus>,
    /// The addresses of each listener in `spec.listeners`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = MAX_LISTENERS))]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"]))]
    pub listeners: Vec<ListenerStatus>,
    /// One entry for each broker, up to 200 entries. In a larger cluster, whole groups are omitted.
    /// Groups whose brokers are all ready and up to date are omitted first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = MAX_BROKER_ROWS))]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["pod"]))]
    pub brokers: Vec<BrokerStatus>,
    /// One entry for each broker group, ordered by group number. This list is always complete.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = MAX_GROUPS))]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"]))]
    pub broker_groups: Vec<BrokerGroupStatus>,
    /// The status of the console. It is present only if the spec enables the console.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub console: Option<ConsoleStatus>,
    /// Lists what the cluster is waiting for, and since when. The list holds at most 100 entries.
    /// If there are more, entries for pods that are not running have priority, followed by the
    /// oldest entries.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = MAX_STATUS_ROWS))]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["for"]))]
    pub waiting: Vec<ClusterWaitStatus>,
    /// The progress of removing a broker group. It is present only during a removal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scale_in: Option<ScaleInStatus>,
    /// The migration progress of each broker group, while `bootstrap.migration` is set. If there
    /// are more than 100 groups, the groups that have already taken over are omitted first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = MAX_STATUS_ROWS))]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"]))]
    pub migration: Vec<MigrationStatus>,
    /// The manual overrides of normal operation that are in effect: a paused or hibernated cluster,
    /// fenced brokers, and pod annotations that control the operator.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = MAX_STATUS_ROWS), extend("x-kubernetes-list-type" = "set"))]
    pub overrides: Vec<String>,
    /// Whether all brokers have started since the cluster was restored from a backup. Once this is
    /// true, an empty volume is never restored from `bootstrap.restore` again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restored: bool,
    /// The last time that a broker was restored from a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_at: Option<Time>,
    /// The results of the latest restore drills, if `broker.backup.drill` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore_drill: Option<RestoreDrillStatus>,
    /// The size of the largest broker volume, excluding pools that set their own size. You cannot
    /// set `spec.broker.storage.size` below this value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 24))]
    pub broker_volume_size: Option<String>,
    /// The size of the largest name server volume. You cannot set `spec.nameServer.storage.size`
    /// below this value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 24))]
    pub name_server_volume_size: Option<String>,
    /// The current number of broker groups, as the scale subresource reports it. Pools that set
    /// their own size are not included. A new group is included once it accepts messages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub groups: Option<i32>,
    /// The label selector of the scale subresource. For each group that is counted in
    /// `spec.broker.groups`, it selects the first broker.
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
    /// The number of masters, plus the number of brokers that have caught up with their master. It
    /// is reported only if groups have more than one broker.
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
    /// The number of name servers that are ready.
    pub ready: i32,
    /// The number of name servers that the spec requests.
    pub replicas: i32,
    /// The name server address for Java clients, in the form `name:port`.
    pub address: String,
    /// The name server address in the form `ip:port`, which works with any client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_ip_address: Option<String>,
    /// The name server address for Go clients, in the form `http://name:port`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http_address: Option<String>,
    /// The addresses of all name servers, separated by `;`, for tools that must reach each of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes: Option<String>,
    /// One entry for each name server.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = MAX_NAME_SERVERS))]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["pod"]))]
    pub pods: Vec<NameServerPodStatus>,
}

/// One name server.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
pub struct NameServerPodStatus {
    /// The name of the name server's pod.
    pub pod: String,
    /// Whether the pod is ready and responds to the operator.
    pub ready: bool,
    #[serde(flatten)]
    pub placement: PodPlacement,
}

// Where a pod runs. This is not a doc comment, because schemars would add it to the description of
// every row that includes these fields.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
pub struct PodPlacement {
    /// The node on which the pod runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The zone of the pod's node, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
}

/// The endpoint for gRPC (5.x) clients, from which they discover all brokers.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct GrpcEndpointStatus {
    /// The address for gRPC clients, in the form `name:port`.
    pub address: String,
}

/// One broker group.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-map-type" = "atomic"))]
pub struct BrokerGroupStatus {
    /// The broker name of the group.
    pub name: String,
    /// The pool to which the group belongs or last belonged, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// The pod that is currently the master.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub master: Option<String>,
    /// The address of the master. It is set only while the master is ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub master_address: Option<String>,
    /// The number of brokers that should run in the group.
    #[serde(default)]
    pub replicas: i32,
    /// The number of brokers in the group that are ready, registered and in sync.
    #[serde(default)]
    pub ready_replicas: i32,
    /// The election term of the master. It is set only in mode dledger.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub term: Option<i64>,
    /// The sequence number of the last election. It is set only with failover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<i64>,
    /// The pods that can become master without losing messages, including the current master. It is
    /// set only with failover, and only for groups that are listed in `status.brokers`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = MAX_REPLICAS_PER_GROUP), extend("x-kubernetes-list-type" = "set"))]
    pub in_sync_set: Vec<String>,
    /// The group's last election. It is set only with failover, and only for groups that are listed
    /// in `status.brokers`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_election: Option<ElectionStatus>,
}

/// Something that the cluster is waiting for. If it takes longer than five minutes, the condition
/// Degraded reports it.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-map-type" = "atomic"))]
pub struct ClusterWaitStatus {
    /// The pod or the step that the cluster is waiting for.
    pub r#for: String,
    /// The time at which the wait started.
    pub since: Time,
    /// The reason for the wait, if it is known.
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
    /// The broker name, which all brokers of a group share.
    pub name: String,
    /// The name of the broker's pod.
    pub pod: String,
    /// The role of the broker. It is not set while the group has no master.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<BrokerStatusRole>,
    /// The broker ID. The master has the ID 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub broker_id: Option<i64>,
    /// The address that is advertised to clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The address that is advertised to the clients of each listener, keyed by listener name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub listener_addresses: BTreeMap<String, String>,
    /// Whether the pod is ready and the broker is registered with every name server.
    pub ready: bool,
    /// Whether the broker is registered with every name server under its current address.
    pub registered: bool,
    /// Whether the broker runs with the requested configuration, image and pod settings.
    pub up_to_date: bool,
    /// Whether the broker replicates from its master and has caught up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_sync: Option<bool>,
    /// The software version of the broker.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The hash of the configuration file with which the broker started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config_hash: Option<String>,
    #[serde(flatten)]
    pub placement: PodPlacement,
}

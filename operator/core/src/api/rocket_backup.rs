//! `RocketBackup`: a backup of a whole RocketCluster, made on request.

// KubeSchema derives the schema from a copy of each struct inside a function.
#![expect(unreachable_pub)]

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::cluster_reference::LocalClusterReference;
use super::duration::DurationSpec;
use super::rocket_cluster::MAX_GROUPS;
use super::status::MAX_CONDITIONS;

/// A backup of all broker groups of a RocketCluster.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[kube(
    group = "rocketcluster.io",
    version = "v1beta1",
    kind = "RocketBackup",
    plural = "rocketbackups",
    namespaced,
    doc = "A backup of all broker groups of a RocketCluster. A new cluster can begin with it (bootstrap.restore.backup).",
    status = "RocketBackupStatus",
    derive = "PartialEq",
    cel,
    printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.clusterRef.name"),
    printcolumn(name = "Phase", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "Completed", type_ = "date", json_path = ".status.completedAt"),
    printcolumn(name = "Bytes", type_ = "integer", json_path = ".status.sizeBytes"),
    printcolumn(name = "Expires", type_ = "string", json_path = ".status.expiresAt", priority = 1),
    printcolumn(name = "Status", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].message", priority = 1),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    validation = Rule::new("self.spec == oldSelf.spec").message("a backup cannot be changed: create another RocketBackup"),
)]
#[x_kube(
    validation = Rule::new("!has(self.keep) || !self.keep.startsWith('0')").field_path(".keep")
        .message("spec.keep must be longer than 0; without it, the backup is kept for ever"),
)]
#[serde(rename_all = "camelCase")]
pub struct RocketBackupSpec {
    /// The RocketCluster, in the same namespace. It must have broker.backup.
    pub cluster_ref: LocalClusterReference,
    /// How long the backup is kept, for example 30d. Then the operator deletes this object.
    /// Default: for ever.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<DurationSpec>,
}

/// The status of a backup, written by the operator.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct RocketBackupStatus {
    /// The generation of the spec to which this status belongs; -1 until the operator has looked at
    /// it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// How far the backup is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub phase: Option<BackupPhase>,
    /// When it was complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub completed_at: Option<Time>,
    /// When it may be deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<Time>,
    /// The sum of all broker groups. Other backups share most of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<i64>,
    /// One row for each broker group that is saved.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = MAX_GROUPS))]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"]))]
    pub broker_groups: Vec<BrokerGroupBackupStatus>,
    /// Conditions: Ready, which is true when the backup is complete and otherwise says what is
    /// missing; and until then, Reconciling.
    #[serde(default)]
    #[schemars(length(max = MAX_CONDITIONS))]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"]))]
    pub conditions: Vec<Condition>,
}

/// How far a backup is.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupPhase {
    /// It cannot begin.
    Pending,
    Running,
    Completed,
}

/// The backup of a broker group.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-map-type" = "atomic"))]
pub struct BrokerGroupBackupStatus {
    /// The broker name.
    pub name: String,
    /// The pod that made it.
    pub pod: String,
    /// The time whose state it has.
    pub time: Time,
    /// Its size.
    pub size_bytes: i64,
}

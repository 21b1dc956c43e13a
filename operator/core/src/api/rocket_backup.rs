//! `RocketBackup`: an on-demand backup of a whole RocketCluster.

// The `KubeSchema` derive copies each struct into a function, where `pub` is unreachable.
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
    doc = "An on-demand backup of all broker groups of a RocketCluster. To restore it, create a new cluster that names it in bootstrap.restore.backup.",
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
        .message("spec.keep must be greater than 0; to keep the backup forever, omit the field"),
)]
#[serde(rename_all = "camelCase")]
pub struct RocketBackupSpec {
    /// The RocketCluster to back up. It must be in the same namespace, and must have
    /// `spec.broker.backup` set.
    pub cluster_ref: LocalClusterReference,
    /// How long the backup is kept, for example 30d. After this time, the operator deletes this
    /// RocketBackup. Default: forever.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<DurationSpec>,
}

/// The status of a backup, written by the operator.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct RocketBackupStatus {
    /// The generation of the spec that this status describes. It is -1 until the operator has
    /// processed the resource.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// The progress of the backup. Pending means that the backup cannot start yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub phase: Option<BackupPhase>,
    /// The time at which the backup was completed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub completed_at: Option<Time>,
    /// The time after which the backup may be deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<Time>,
    /// The total size of the backup across all broker groups, in bytes. Most of this data is shared
    /// with other backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<i64>,
    /// One entry for each broker group that has been backed up.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = MAX_GROUPS))]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"]))]
    pub broker_groups: Vec<BrokerGroupBackupStatus>,
    /// The Ready condition is true when the backup is complete. Until then, its message says what
    /// is missing, and the Reconciling condition is also listed.
    #[serde(default)]
    #[schemars(length(max = MAX_CONDITIONS))]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"]))]
    pub conditions: Vec<Condition>,
}

/// The progress of a backup. Pending means that the backup cannot start yet.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupPhase {
    /// The backup cannot start yet.
    Pending,
    Running,
    Completed,
}

/// The backup of a broker group.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-map-type" = "atomic"))]
pub struct BrokerGroupBackupStatus {
    /// The broker name of the group.
    pub name: String,
    /// The pod that created the group's backup.
    pub pod: String,
    /// The point in time that the group's backup captures.
    pub time: Time,
    /// The size of the group's backup, in bytes.
    pub size_bytes: i64,
}

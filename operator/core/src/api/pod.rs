//! The settings that a user may change on pods. They are few on purpose: the definition stays
//! small, and users cannot remove anything that the operator needs.

// KubeSchema derives the schema from a copy of each struct inside a function.
#![expect(unreachable_pub)]

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    Affinity, CSIVolumeSource, ConfigMapVolumeSource, Container, EmptyDirVolumeSource, EnvVar,
    LocalObjectReference, PersistentVolumeClaimVolumeSource, ProjectedVolumeSource,
    SecretVolumeSource, Toleration, TopologySpreadConstraint,
};
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Whether the brokers of a group, and the name servers, may share a node.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AntiAffinity {
    /// They use different nodes if there are enough.
    #[default]
    Preferred,
    /// Each needs a node of its own; a pod without one waits.
    Required,
}

/// Whether the brokers of a group, and the name servers, must be spread over zones.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ZoneSpread {
    #[default]
    Preferred,
    Required,
}

/// Settings of the pods.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[x_kube(
    validation = Rule::new("!has(self.affinity) || !has(self.antiAffinity) || self.antiAffinity == 'Preferred'").message("affinity replaces antiAffinity: set only one of them"),
    validation = Rule::new("!has(self.topologySpreadConstraints) || !has(self.zoneSpread) || self.zoneSpread == 'Preferred'").message("topologySpreadConstraints replaces zoneSpread: set only one of them"),
)]
#[serde(rename_all = "camelCase")]
pub struct PodOverrides {
    /// Additional labels. Those under rocketcluster.io/, and name, instance, component and
    /// managed-by under app.kubernetes.io/, belong to the operator.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 64))]
    pub labels: BTreeMap<String, String>,
    /// Additional annotations.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 64))]
    pub annotations: BTreeMap<String, String>,
    /// Whether the pods of one broker group, of the name servers or of the console may share a
    /// node. Preferred (the default): only if there are not enough nodes. Required: never; a pod
    /// without a node of its own waits. A change restarts the pods one by one.
    #[serde(default)]
    pub anti_affinity: AntiAffinity,
    /// Replaces the default affinity, which antiAffinity describes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub affinity: Option<Affinity>,
    /// Labels that the nodes must have.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 64))]
    pub node_selector: BTreeMap<String, String>,
    /// Tolerations for taints of the nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    pub tolerations: Vec<Toleration>,
    /// How the pods of one broker group, of the name servers or of the console are spread over
    /// zones. Preferred (the default): as far as nodes have room. Required: evenly, and over at
    /// least two; a pod without such a place waits. A change restarts the pods one by one.
    #[serde(default)]
    pub zone_spread: ZoneSpread,
    /// Replaces the default constraint, which zoneSpread describes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 16))]
    pub topology_spread_constraints: Option<Vec<TopologySpreadConstraint>>,
    /// Priority class.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub priority_class_name: Option<String>,
    /// A service account of yours. Default: the operator creates one without any permissions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub service_account_name: Option<String>,
    /// Secrets for private registries.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    pub image_pull_secrets: Vec<LocalObjectReference>,
    /// Additional environment variables. In name servers and brokers, POD_NAME, NAMESRV_ADDR and
    /// names that begin with ROCKETMQ_ belong to the operator.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    pub env: Vec<EnvVar>,
    /// User and group of the processes, and group of the volume. Default: 10001, unless the
    /// operator was installed with another one, or with none, as OpenShift wants it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub user_id: Option<i64>,
    /// Additional containers of the pods, for example for logs or a service mesh. They can mount
    /// the additional volumes and, by the name data, the volume with the store.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8))]
    pub sidecars: Vec<Container>,
    /// Containers that run before the server starts, and before a backup is restored. They can
    /// mount the same volumes as sidecars.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8))]
    pub init_containers: Vec<Container>,
    /// Additional volumes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    pub volumes: Vec<ExtraVolume>,
    /// Where the additional volumes are mounted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    pub volume_mounts: Vec<ExtraMount>,
}

/// An additional volume with exactly one source.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[x_kube(
    validation = Rule::new("[has(self.configMap), has(self.secret), has(self.emptyDir), has(self.persistentVolumeClaim), has(self.projected), has(self.csi)].filter(x, x).size() == 1")
        .message("a volume has exactly one source: configMap, secret, emptyDir, persistentVolumeClaim, projected or csi"),
    validation = Rule::new("!(self.name in ['data', 'config'])").field_path(".name").message("the volume names data and config belong to the operator"),
)]
#[serde(rename_all = "camelCase")]
pub struct ExtraVolume {
    /// Name, as used in volumeMounts.
    #[schemars(length(min = 1, max = 63))]
    pub name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config_map: Option<ConfigMapVolumeSource>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<SecretVolumeSource>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub empty_dir: Option<EmptyDirVolumeSource>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub persistent_volume_claim: Option<PersistentVolumeClaimVolumeSource>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub projected: Option<ProjectedVolumeSource>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub csi: Option<CSIVolumeSource>,
}

/// Where an additional volume is mounted.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[x_kube(
    validation = Rule::new("!self.mountPath.startsWith('/etc/rocketmq') && self.mountPath != '/data' && !self.mountPath.startsWith('/data/')").field_path(".mountPath").message("the directories /etc/rocketmq and /data belong to the operator"),
)]
#[serde(rename_all = "camelCase")]
pub struct ExtraMount {
    /// Name of the volume.
    #[schemars(length(min = 1, max = 63))]
    pub name: String,
    /// Path in the container.
    #[schemars(length(min = 1, max = 1024), regex(pattern = r"^/"))]
    pub mount_path: String,
    /// Path within the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub sub_path: Option<String>,
    /// Whether the volume is mounted read-only.
    #[serde(default)]
    pub read_only: bool,
}

//! The pod settings that a user may change. The list is deliberately short, so that the CRD stays
//! small and users cannot remove anything that the operator needs.

// The `KubeSchema` derive copies each struct into a function, where `pub` is unreachable.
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
    /// The pods run on different nodes if there are enough nodes.
    #[default]
    Preferred,
    /// Each pod needs its own node, and stays pending if there is none.
    Required,
}

/// Whether the brokers of a group, and the name servers, must be spread over zones.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ZoneSpread {
    #[default]
    Preferred,
    Required,
}

/// User-defined settings for pods.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[x_kube(
    validation = Rule::new("!has(self.affinity) || !has(self.antiAffinity) || self.antiAffinity == 'Preferred'").message("affinity replaces antiAffinity: set only one of them"),
    validation = Rule::new("!has(self.topologySpreadConstraints) || !has(self.zoneSpread) || self.zoneSpread == 'Preferred'").message("topologySpreadConstraints replaces zoneSpread: set only one of them"),
)]
#[serde(rename_all = "camelCase")]
pub struct PodOverrides {
    /// Additional labels for the pods. The operator reserves all labels with the prefix
    /// `rocketcluster.io/`. Under `app.kubernetes.io/`, it reserves `name`, `instance`, `component`
    /// and `managed-by`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 64))]
    pub labels: BTreeMap<String, String>,
    /// Additional annotations for the pods.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 64))]
    pub annotations: BTreeMap<String, String>,
    /// Whether two of these pods may run on the same node. For brokers, this applies within each
    /// group. With Preferred (the default), they share a node only if there are not enough nodes.
    /// With Required, they never share a node, and a pod stays pending until it can have its own
    /// node. A change causes a rolling restart.
    #[serde(default)]
    pub anti_affinity: AntiAffinity,
    /// The affinity of the pods. It replaces the rules that the operator derives from
    /// `antiAffinity`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub affinity: Option<Affinity>,
    /// The labels that a node must have to run the pods.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 64))]
    pub node_selector: BTreeMap<String, String>,
    /// The pods' tolerations for node taints.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    pub tolerations: Vec<Toleration>,
    /// How related pods are spread across zones. Related pods are the brokers of one group, the
    /// name servers, or the console pods. With Preferred (the default), they are spread as evenly
    /// as node capacity allows. With Required, they must be spread evenly across at least two
    /// zones, and a pod stays pending if that is not possible. A change causes a rolling restart.
    #[serde(default)]
    pub zone_spread: ZoneSpread,
    /// The topology spread constraints of the pods. They replace the constraint that the operator
    /// derives from `zoneSpread`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 16))]
    pub topology_spread_constraints: Option<Vec<TopologySpreadConstraint>>,
    /// The name of the pods' PriorityClass.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub priority_class_name: Option<String>,
    /// The name of an existing service account for the pods. Default: the operator creates a
    /// service account without any permissions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub service_account_name: Option<String>,
    /// The Secrets for pulling images from private registries.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    pub image_pull_secrets: Vec<LocalObjectReference>,
    /// Additional environment variables. For name servers and brokers, the operator reserves
    /// POD_NAME, NAMESRV_ADDR and all names that begin with `ROCKETMQ_`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    pub env: Vec<EnvVar>,
    /// The ID that the processes use as both user ID and group ID. The volume also belongs to this
    /// group. Default: the ID that was chosen when the operator was installed (normally 10001, but
    /// unset for OpenShift).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub user_id: Option<i64>,
    /// Additional containers in the pods, for example for log shipping or a service mesh. They can
    /// mount the volumes listed in `volumes`, and also the server's data volume, which is named
    /// `data`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8))]
    pub sidecars: Vec<Container>,
    /// Containers that run before the server starts, and before a backup is restored. They can
    /// mount the same volumes as the containers in `sidecars`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8))]
    pub init_containers: Vec<Container>,
    /// Additional volumes for the pods.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    pub volumes: Vec<ExtraVolume>,
    /// Where the additional volumes are mounted in the main container.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    pub volume_mounts: Vec<ExtraMount>,
}

/// An additional volume with exactly one source.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[x_kube(
    validation = Rule::new("[has(self.configMap), has(self.secret), has(self.emptyDir), has(self.persistentVolumeClaim), has(self.projected), has(self.csi)].filter(x, x).size() == 1")
        .message("a volume must have exactly one source: configMap, secret, emptyDir, persistentVolumeClaim, projected or csi"),
    validation = Rule::new("!(self.name in ['data', 'config'])").field_path(".name").message("the volume names data and config belong to the operator"),
)]
#[serde(rename_all = "camelCase")]
pub struct ExtraVolume {
    /// The name of the volume. Entries in `volumeMounts` refer to this name.
    #[schemars(length(min = 1, max = 63))]
    pub name: String,
    /// A ConfigMap as the source of the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config_map: Option<ConfigMapVolumeSource>,
    /// A Secret as the source of the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<SecretVolumeSource>,
    /// An empty temporary directory as the source of the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub empty_dir: Option<EmptyDirVolumeSource>,
    /// An existing PersistentVolumeClaim as the source of the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub persistent_volume_claim: Option<PersistentVolumeClaimVolumeSource>,
    /// A projected volume, which combines several sources in one directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub projected: Option<ProjectedVolumeSource>,
    /// An ephemeral volume that a CSI driver provides.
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
    /// The name of the volume to mount.
    #[schemars(length(min = 1, max = 63))]
    pub name: String,
    /// The path in the container at which the volume is mounted.
    #[schemars(length(min = 1, max = 1024), regex(pattern = r"^/"))]
    pub mount_path: String,
    /// A path within the volume to mount instead of the volume's root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub sub_path: Option<String>,
    /// Whether the volume is mounted read-only.
    #[serde(default)]
    pub read_only: bool,
}

//! Continuous backups of the brokers' stores, and restoring a new cluster from a backup.

// The `KubeSchema` derive copies each struct into a function, where `pub` is unreachable.
#![expect(unreachable_pub)]

use k8s_openapi::api::core::v1::ResourceRequirements;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::duration::{DurationRange, DurationSpec};
use super::secret_reference::SecretReference;

/// Continuous backups to S3. A sidecar in each broker pod creates them.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[x_kube(
    validation = DurationRange::POSITIVE.rule("every"),
    validation = DurationRange::POSITIVE.rule("keep"),
)]
#[serde(rename_all = "camelCase")]
pub struct BackupSpec {
    /// The location of the backups, in the form `s3://bucket/directory`. Each broker writes to the
    /// subdirectory NAMESPACE/POD.
    #[schemars(
        length(max = 512),
        regex(pattern = r"^s3://[a-zA-Z0-9._-]+(/[a-zA-Z0-9._-]+)*$")
    )]
    pub to: String,
    /// The interval between backups, for example 30s or 5m. It can take about this long until a new
    /// message is backed up.
    #[serde(default = "default_every")]
    pub every: DurationSpec,
    /// How long old backups are kept, for example 7d. Default: forever.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<DurationSpec>,
    /// A Secret with the settings for the object store. It can have the keys AWS_ACCESS_KEY_ID,
    /// AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL, which work like the environment
    /// variables. If the object store uses a private CA, add the key ca.crt. Changes to the Secret
    /// take effect without a restart. Default: the pods use the role of their service account.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretReference>,
    /// If true, a broker group is restored from its newest backup when none of its brokers has any
    /// data. The group starts without data only if the object store confirms that there is no
    /// backup. This field lets you use the same manifest for the first installation and for
    /// disaster recovery.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restore_when_empty: bool,
    /// Enables restore drills, which test the backups. In a drill, each sidecar restores its newest
    /// backup, starts a temporary broker on it, and reads from all queues. Set `drill: {}` to use
    /// the default settings. Default: no drills.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-kubernetes-map-type" = "atomic"))]
    pub drill: Option<RestoreDrillSpec>,
    /// Resource requests and limits of the backup sidecar. The sidecar needs up to 256 MiB of
    /// memory while it uploads large logs. Default: requests of 20m CPU and 64Mi memory, and a
    /// memory limit of 512Mi (1Gi with drills).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<ResourceRequirements>,
}

/// Restore drills on a schedule.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[x_kube(
    validation = Rule::new("has(self.volumeSize) || !has(self.storageClassName)").message("storageClassName requires volumeSize"),
    validation = DurationRange::POSITIVE.rule("every"),
)]
#[serde(rename_all = "camelCase")]
pub struct RestoreDrillSpec {
    /// The interval between drills. A failed drill is retried within an hour.
    #[serde(default = "default_drill_every")]
    pub every: DurationSpec,
    /// If set, each broker pod gets an ephemeral volume of this size, into which drills restore the
    /// backup. Default: drills use the node's disk, and leave 15% of it free.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 24),
        regex(pattern = r"^[1-9][0-9]{0,14}(Ki|Mi|Gi|Ti|k|M|G|T)$")
    )]
    pub volume_size: Option<String>,
    /// The storage class of the drill's ephemeral volume. Default: the default storage class of the
    /// Kubernetes cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub storage_class_name: Option<String>,
}

/// A summary of the latest restore drill of each broker.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct RestoreDrillStatus {
    /// Whether the latest drill of every broker succeeded.
    pub succeeded: bool,
    /// Every broker has finished a drill at or after this time. It is the oldest end time among the
    /// brokers' latest drills.
    pub time: Time,
    /// How long the latest drill took on the slowest broker, from the first download to the last
    /// check.
    pub duration_seconds: i64,
    /// A description of the results of the drills.
    pub message: String,
}

/// The backup from which a new cluster is restored.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[x_kube(
    validation = Rule::new("!(has(self.at) && has(self.backup))").message("set only one of `at` and `backup`"),
)]
#[serde(rename_all = "camelCase")]
pub struct RestoreSpec {
    /// The location of the backups. Copy it from `broker.backup.to` in the cluster that was backed
    /// up.
    #[schemars(
        length(max = 512),
        regex(pattern = r"^s3://[a-zA-Z0-9._-]+(/[a-zA-Z0-9._-]+)*$")
    )]
    pub from: String,
    /// The name of the cluster that was backed up. Default: the name of this RocketCluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 41),
        regex(pattern = r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$")
    )]
    pub cluster: Option<String>,
    /// The namespace of the cluster that was backed up. Default: the namespace of this
    /// RocketCluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 63),
        regex(pattern = r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$")
    )]
    pub namespace: Option<String>,
    /// The point in time to restore, for example 2026-01-31T12:00:00Z. Default: the newest backup
    /// is restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(max = 35),
        regex(
            pattern = r"^[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}:[0-9]{2}:[0-9]{2}(\.[0-9]{1,9})?(Z|[+-][0-9]{2}:[0-9]{2})$"
        )
    )]
    pub at: Option<String>,
    /// The name of the RocketBackup whose data is restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 253),
        regex(pattern = r"^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$")
    )]
    pub backup: Option<String>,
    /// A Secret with the settings for the object store. It has the same keys as the Secret in
    /// `broker.backup.secretRef`. Default: the pods use the role of their service account.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretReference>,
}

impl BackupSpec {
    /// Returns the source for `restoreWhenEmpty`, which is the cluster's own newest backups, or
    /// `None` if that option is off.
    pub(crate) fn own_backups(&self) -> Option<RestoreSpec> {
        self.restore_when_empty.then(|| RestoreSpec {
            from: self.to.clone(),
            cluster: None,
            namespace: None,
            at: None,
            backup: None,
            secret_ref: self.secret_ref.clone(),
        })
    }
}

fn default_drill_every() -> DurationSpec {
    DurationSpec::from_days(1)
}

fn default_every() -> DurationSpec {
    DurationSpec::from_secs(30)
}

//! Continuous backups of the brokers' stores, and clusters that begin with one.

// KubeSchema derives the schema from a copy of each struct inside a function.
#![expect(unreachable_pub)]

use k8s_openapi::api::core::v1::ResourceRequirements;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::duration::{DurationRange, DurationSpec};
use super::secret_reference::SecretReference;

/// Continuous backups to S3, by a sidecar of each broker.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[x_kube(
    validation = DurationRange::POSITIVE.rule("every"),
    validation = DurationRange::POSITIVE.rule("keep"),
)]
#[serde(rename_all = "camelCase")]
pub struct BackupSpec {
    /// Where to save: s3://bucket/directory. Each broker uses the directory NAMESPACE/POD below it.
    #[schemars(
        length(max = 512),
        regex(pattern = r"^s3://[a-zA-Z0-9._-]+(/[a-zA-Z0-9._-]+)*$")
    )]
    pub to: String,
    /// Time between two backups, for example 30s or 5m. The newest messages are not saved for about
    /// this long.
    #[serde(default = "default_every")]
    pub every: DurationSpec,
    /// How long old backups are kept, for example 7d. Default: for ever.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<DurationSpec>,
    /// A Secret whose keys are environment variables: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY,
    /// AWS_REGION, AWS_ENDPOINT_URL; and ca.crt for a server with a private CA. Changes need no
    /// restart. Default: the role of the pods' service account.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretReference>,
    /// A broker group in which no member has data is restored from its newest backup. It begins
    /// empty only if the object store answers that there is none. So the same file serves on the
    /// first day and after a disaster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restore_when_empty: bool,
    /// Restore drills: each sidecar restores its newest backup, starts a broker with it, and reads
    /// from all queues; `drill: {}` is enough. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-kubernetes-map-type" = "atomic"))]
    pub drill: Option<RestoreDrillSpec>,
    /// Resource requests and limits of the sidecar. It needs up to 256 MiB of memory while it saves
    /// large logs. Default: requests of 20m and 64Mi, and a memory limit of 512Mi, or 1Gi with
    /// drills.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<ResourceRequirements>,
}

/// Restore drills on a schedule.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[x_kube(
    validation = Rule::new("has(self.volumeSize) || !has(self.storageClassName)").message("storageClassName needs volumeSize"),
    validation = DurationRange::POSITIVE.rule("every"),
)]
#[serde(rename_all = "camelCase")]
pub struct RestoreDrillSpec {
    /// Time between two drills. One that has failed is repeated after an hour at the latest.
    #[serde(default = "default_drill_every")]
    pub every: DurationSpec,
    /// Size of an ephemeral volume of each broker's pod for the restored store. Default: the disk
    /// of the node, of which a drill leaves 15 % free.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 24),
        regex(pattern = r"^[1-9][0-9]{0,14}(Ki|Mi|Gi|Ti|k|M|G|T)$")
    )]
    pub volume_size: Option<String>,
    /// Storage class of this volume. Default: the cluster's default class.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub storage_class_name: Option<String>,
}

/// The last restore drills of all brokers.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct RestoreDrillStatus {
    /// Whether all of them have succeeded.
    pub succeeded: bool,
    /// When the oldest of them ended.
    pub time: Time,
    /// How long the slowest of them took, from the first download to the last check.
    pub duration_seconds: i64,
    /// What they have found.
    pub message: String,
}

/// The backup with which a new cluster begins.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[x_kube(
    validation = Rule::new("!(has(self.at) && has(self.backup))").message("set only one of `at` and `backup`"),
)]
#[serde(rename_all = "camelCase")]
pub struct RestoreSpec {
    /// Where the backups are: `broker.backup.to` of the old cluster.
    #[schemars(
        length(max = 512),
        regex(pattern = r"^s3://[a-zA-Z0-9._-]+(/[a-zA-Z0-9._-]+)*$")
    )]
    pub from: String,
    /// The name of the old cluster. Default: the name of this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 41),
        regex(pattern = r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$")
    )]
    pub cluster: Option<String>,
    /// The namespace of the old cluster. Default: the namespace of this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 63),
        regex(pattern = r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$")
    )]
    pub namespace: Option<String>,
    /// Restore the state of this time, for example 2026-01-31T12:00:00Z. Default: the newest
    /// backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(max = 35),
        regex(
            pattern = r"^[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}:[0-9]{2}:[0-9]{2}(\.[0-9]{1,9})?(Z|[+-][0-9]{2}:[0-9]{2})$"
        )
    )]
    pub at: Option<String>,
    /// Restore the backup that was made for the RocketBackup with this name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 253),
        regex(pattern = r"^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$")
    )]
    pub backup: Option<String>,
    /// A Secret as in `broker.backup.secretRef`. Default: the role of the pods' service account.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretReference>,
}

impl BackupSpec {
    /// What `restoreWhenEmpty` restores: the newest backups of the cluster itself.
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

//! Continuous backups of the brokers' stores, and clusters that begin with one.

// KubeSchema derives the schema from a copy of each struct inside a function.
#![expect(unreachable_pub)]

use k8s_openapi::api::core::v1::ResourceRequirements;
use kube::KubeSchema;
use serde::{Deserialize, Serialize};

/// Continuous backups to S3, by a sidecar of each broker.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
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
    #[schemars(length(max = 8), regex(pattern = r"^[1-9][0-9]*[smhd]$"))]
    pub every: String,
    /// How long old backups are kept, for example 7d. Default: for ever.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 8), regex(pattern = r"^[1-9][0-9]*[smhd]$"))]
    pub keep: Option<String>,
    /// A Secret whose keys are environment variables: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY,
    /// AWS_REGION, AWS_ENDPOINT_URL. Default: the role of the pods' service account.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub secret_name: Option<String>,
    /// Resource requests and limits of the sidecar. It needs up to 256 MiB of memory while it saves
    /// large logs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<ResourceRequirements>,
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
    /// A Secret as in `backup.secretName`. Default: the role of the pods' service account.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub secret_name: Option<String>,
}

fn default_every() -> String {
    "30s".to_owned()
}

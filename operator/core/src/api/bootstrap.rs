//! The initial data of a new cluster.

// The `KubeSchema` derive copies each struct into a function, where `pub` is unreachable.
#![expect(unreachable_pub)]

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use super::backup::RestoreSpec;
use super::migration::MigrationSpec;

/// The source of a new cluster's initial data.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[x_kube(
    validation = Rule::new("!(has(self.restore) && has(self.migration))").message("set only one of `restore` and `migration`"),
)]
pub struct BootstrapSpec {
    /// Restores the new cluster from a backup. Existing data is never overwritten.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<RestoreSpec>,
    /// Migrates from a running Apache RocketMQ cluster. The new cluster copies all data from the
    /// old cluster and then takes over from it. Remove this field once all clients use the new name
    /// servers. Removing it causes a rolling restart of the brokers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<MigrationSpec>,
}

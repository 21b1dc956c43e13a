//! What a new cluster begins with.

// KubeSchema derives the schema from a copy of each struct inside a function.
#![expect(unreachable_pub)]

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use super::backup::RestoreSpec;
use super::migration::MigrationSpec;

/// The data with which a new cluster begins.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[x_kube(
    validation = Rule::new("!(has(self.restore) && has(self.migration))").message("set only one of `restore` and `migration`"),
)]
pub struct BootstrapSpec {
    /// The backup with which the cluster begins. Existing data is never replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<RestoreSpec>,
    /// A running cluster of Apache RocketMQ from which the cluster copies everything, and takes
    /// over. Remove it when all clients use the new name servers; that restarts the brokers one by
    /// one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<MigrationSpec>,
}

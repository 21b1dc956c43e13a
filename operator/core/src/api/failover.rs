//! Automatic failover in the modes with slaves.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The name servers promote a slave when its master is lost.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct FailoverSpec {
    /// In 2m-2s-sync: what a master does while no slave is in sync. With Required (the default) it
    /// refuses sends, so a group of two takes none until its second broker is back. With Preferred
    /// it acknowledges them with one copy. A change needs no restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_durability: Option<DataDurability>,
}

/// What a master does while no slave is in sync. The term is CloudNativePG's.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DataDurability {
    #[default]
    Required,
    Preferred,
}

/// The election that began a group's epoch.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ElectionStatus {
    /// Created, MasterLost, MasterRestarted, MasterResigned, Requested, LongestLog or Forced.
    pub reason: String,
    /// When it was held.
    pub time: Time,
    /// The pod that was elected.
    pub elected: String,
    /// The pod that was master before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_master: Option<String>,
}

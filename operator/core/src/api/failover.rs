//! Automatic failover in the modes with slaves.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Settings for automatic failover, in which the name servers promote a slave when its master is
/// lost.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct FailoverSpec {
    /// Sets what a master does in mode 2m-2s-sync while none of its slaves is in sync. With
    /// Required (the default), the master rejects messages, so a group of two brokers accepts no
    /// messages until its second broker is back. With Preferred, the master acknowledges messages
    /// even though no slave has them. A change takes effect without a restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_durability: Option<DataDurability>,
}

/// The behavior of a master while no slave is in sync. The term comes from CloudNativePG.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DataDurability {
    #[default]
    Required,
    Preferred,
}

/// The election that started a group's current epoch.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ElectionStatus {
    /// Why the election was held: Created, MasterLost, MasterRestarted, MasterResigned, Requested,
    /// LongestLog or Forced.
    pub reason: String,
    /// The time of the election.
    pub time: Time,
    /// The pod that was elected.
    pub elected: String,
    /// The pod that was the master before the election.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_master: Option<String>,
}

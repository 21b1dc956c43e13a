//! The status of topics and consumer groups.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::rocket_cluster::VolumeRetentionPolicy;

/// The status of a topic or consumer group, written by the operator.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct MetadataResourceStatus {
    /// The generation of the spec to which this status belongs; -1 until the operator has looked at
    /// it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// Conditions: Ready; and while they are true, Reconciling and Stalled.
    #[serde(default)]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"]))]
    pub conditions: Vec<Condition>,
    /// The name in RocketMQ.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// `2/2`: broker groups that have it as requested, of all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub broker_groups: Option<String>,
    /// What happens when this object is deleted. A change of spec.whenDeleted is in effect when it
    /// is here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub when_deleted: Option<VolumeRetentionPolicy>,
}

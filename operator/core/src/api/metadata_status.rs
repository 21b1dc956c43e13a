//! The status of topics, consumer groups and users.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::rocket_cluster::VolumeRetentionPolicy;
use super::status::MAX_CONDITIONS;

/// The status of a topic, consumer group or user, written by the operator.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct MetadataResourceStatus {
    /// The generation of the spec to which this status belongs; -1 until the operator has looked at
    /// it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// Conditions: Ready; and while they are true, Reconciling and Stalled.
    #[serde(default)]
    #[schemars(length(max = MAX_CONDITIONS))]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"]))]
    pub conditions: Vec<Condition>,
    /// The name in RocketMQ.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The number of broker groups, without one that is being removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total_broker_groups: Option<i32>,
    /// The number of broker groups that have it as requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready_broker_groups: Option<i32>,
    /// What happens when this object is deleted. A change of spec.whenDeleted is in effect when it
    /// is here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub when_deleted: Option<VolumeRetentionPolicy>,
    /// The accounts that all brokers had when the user was last ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<UserCredentialsStatus>,
    /// The Secret with all that an application needs, as servicebinding.io defines it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub binding: Option<ServiceBindingReference>,
}

/// The fields of [`MetadataResourceStatus`] that objects of this kind never have.
pub(super) fn unused_fields(kind: &str) -> &'static [&'static str] {
    match kind {
        "RocketTopic" | "RocketConsumerGroup" => &["credentials", "binding"],
        "RocketUser" => &["whenDeleted"],
        _ => &[],
    }
}

/// The accounts of a user in the brokers.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct UserCredentialsStatus {
    /// The uid of the object that gave them their passwords.
    pub uid: String,
    /// The account in the Secret.
    pub username: String,
    /// Since when it is there. The overlap of a renewal begins at this time.
    pub since: Time,
    /// The account from before a renewal, while it is still valid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_username: Option<String>,
}

/// A Secret in the same namespace.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
pub struct ServiceBindingReference {
    /// The name of the Secret.
    pub name: String,
}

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
    /// The generation of the spec that this status describes. It is -1 until the operator has
    /// processed the resource.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// The Ready condition is always reported. The Reconciling and Stalled conditions are listed
    /// only while they are true.
    #[serde(default)]
    #[schemars(length(max = MAX_CONDITIONS))]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"]))]
    pub conditions: Vec<Condition>,
    /// The name of the topic, consumer group or user in RocketMQ.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The number of broker groups in the cluster, excluding a group that is being removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total_broker_groups: Option<i32>,
    /// The number of broker groups on which this resource exists and matches its spec.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready_broker_groups: Option<i32>,
    /// The policy that applies when this resource is deleted. A change to `spec.whenDeleted` has
    /// taken effect once it appears here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub when_deleted: Option<VolumeRetentionPolicy>,
    /// The user's accounts on the brokers, as recorded when this RocketUser was last ready. A user
    /// has two accounts during a password renewal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<UserCredentialsStatus>,
    /// The Secret that contains everything an application needs to connect, in the format that
    /// servicebinding.io defines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub binding: Option<ServiceBindingReference>,
}

/// Returns the fields of [`MetadataResourceStatus`] that resources of the given kind never set.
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
    /// The UID of the RocketUser that set the passwords of these accounts.
    pub uid: String,
    /// The username of the current account, which is stored in the Secret.
    pub username: String,
    /// The time at which the current account was written to the Secret. The overlap period of a
    /// password renewal starts at this time.
    pub since: Time,
    /// The username of the account that was used before the last password renewal. It is shown only
    /// while that account is still valid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_username: Option<String>,
}

/// A Secret in the same namespace.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
pub struct ServiceBindingReference {
    /// The name of the Secret.
    pub name: String,
}

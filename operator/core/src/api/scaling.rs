//! How broker groups are added and removed.

// KubeSchema derives the schema from a copy of each struct inside a function.
#![expect(unreachable_pub)]

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What does not keep a broker group from being removed. A group goes when its messages have been
/// read.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ScaleInSpec {
    /// Consumer groups that will not come back. What they have not read on the removed brokers is
    /// lost to them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 256), inner(length(min = 1, max = 255)))]
    pub ignored_consumer_groups: Vec<String>,
    /// Topics that no consumer group reads, for example dead-letter topics (%DLQ%orders), whose
    /// messages are not needed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 256), inner(length(min = 1, max = 255)))]
    pub ignored_topics: Vec<String>,
    /// Broker groups (broker-2) whose master is gone for good. They are removed without it, and
    /// consumers lose what they have not read there. The master must have been absent for five
    /// minutes. An entry no longer counts once its group has had a working master or was created
    /// again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 256), inner(length(min = 1, max = 255)))]
    pub lost_broker_groups: Vec<String>,
}

/// The broker group that is being removed.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ScaleInStatus {
    /// Broker name of the group.
    pub group: String,
    /// What is being done.
    pub step: ScaleInStep,
    /// How many messages still have to be read or delivered, if the group reports it. The number is
    /// rounded up to two significant digits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub messages: Option<i64>,
    /// What the step is waiting for.
    pub message: String,
    /// When the step began or that number fell last.
    pub progressed: Time,
}

/// A step of the removal of a broker group.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScaleInStep {
    /// Its topics and consumer groups are created on the groups that stay.
    MovingTopics,
    /// It takes no new messages, and consumers read the rest.
    Draining,
    /// Its objects are deleted.
    Removing,
}

//! The settings and the status of the removal of broker groups.

// The `KubeSchema` derive copies each struct into a function, where `pub` is unreachable.
#![expect(unreachable_pub)]

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Exceptions to the rule that a broker group is removed only after its messages have been
/// consumed.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ScaleInSpec {
    /// Consumer groups that are no longer in use. The removal of a broker group does not wait for
    /// them. These consumer groups lose their unconsumed messages on the removed brokers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 256), inner(length(min = 1, max = 255)))]
    pub ignored_consumer_groups: Vec<String>,
    /// Topics that no consumer group reads and whose messages may be discarded, for example
    /// dead-letter topics such as %DLQ%orders.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 256), inner(length(min = 1, max = 255)))]
    pub ignored_topics: Vec<String>,
    /// The names of broker groups whose master is permanently lost, such as broker-2. When you
    /// scale in, these groups are removed without being drained, so their unconsumed messages are
    /// lost. An entry takes effect only after the master has been absent for five minutes. If the
    /// master returns or the group is recreated, the entry no longer has any effect.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 256), inner(length(min = 1, max = 255)))]
    pub lost_broker_groups: Vec<String>,
}

/// The broker group that is being removed.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ScaleInStatus {
    /// The broker name of the group that is being removed.
    pub group: String,
    /// The current step of the removal.
    pub step: ScaleInStep,
    /// The number of messages that still have to be consumed or delivered, if the group reports it.
    /// The number is rounded up to two significant digits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub messages: Option<i64>,
    /// Describes what the step is waiting for.
    pub message: String,
    /// When the removal last made progress, that is, when the step started or `messages` last
    /// decreased.
    pub progressed: Time,
}

/// A step of the removal of a broker group.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScaleInStep {
    /// The group's topics and consumer groups are being created on the remaining groups.
    MovingTopics,
    /// The group accepts no new messages, and consumers read the remaining ones.
    Draining,
    /// The group's Kubernetes objects are being deleted.
    Removing,
}

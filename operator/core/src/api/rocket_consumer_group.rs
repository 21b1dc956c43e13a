//! `RocketConsumerGroup`: a consumer group of a RocketCluster.

// The `KubeSchema` derive copies each struct into a function, where `pub` is unreachable.
#![expect(unreachable_pub)]

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::cluster_reference::ClusterReference;
use super::metadata_status::MetadataResourceStatus;
use super::quota::ConsumerQuotaSpec;
use super::rocket_cluster::VolumeRetentionPolicy;

/// A consumer group of a RocketCluster.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[kube(
    group = "rocketcluster.io",
    version = "v1beta1",
    kind = "RocketConsumerGroup",
    plural = "rocketconsumergroups",
    namespaced,
    doc = "A consumer group of a RocketCluster. The operator creates it on every broker group.",
    status = "MetadataResourceStatus",
    derive = "PartialEq",
    cel,
    printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.clusterRef.name"),
    printcolumn(name = "Group", type_ = "string", json_path = ".status.name"),
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].status"),
    printcolumn(name = "Groups", type_ = "integer", json_path = ".status.readyBrokerGroups", description = "broker groups on which the consumer group matches its spec"),
    printcolumn(name = "Status", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].message", priority = 1),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    validation = Rule::new("has(self.spec.group) || !self.metadata.name.contains('.')")
        .message("metadata.name is not a valid consumer group name, because it contains '.': set spec.group"),
    validation = Rule::new("(has(self.spec.group) ? self.spec.group : self.metadata.name) == (has(oldSelf.spec.group) ? oldSelf.spec.group : oldSelf.metadata.name)")
        .message("spec.group cannot be changed, because offsets do not move to another group: create another RocketConsumerGroup"),
)]
#[x_kube(
    validation = Rule::new("self.clusterRef == oldSelf.clusterRef").field_path(".clusterRef")
        .message("spec.clusterRef cannot be changed, because offsets do not move to another cluster: create another RocketConsumerGroup"),
)]
#[serde(rename_all = "camelCase")]
pub struct RocketConsumerGroupSpec {
    /// The RocketCluster in which the consumer group is created. It cannot be changed.
    pub cluster_ref: ClusterReference,
    /// The name of the consumer group in RocketMQ. It cannot be changed. Default: `metadata.name`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 255), regex(pattern = r"^[%|a-zA-Z0-9_-]+$"))]
    pub group: Option<String>,
    /// Whether the group may consume. Default: true for a new group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub enabled: Option<bool>,
    /// Whether the group's consumers may use broadcasting mode. Default: true for a new group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub broadcasting: Option<bool>,
    /// Whether RocketMQ 5.x clients receive the messages of each queue in order. Default: false for
    /// a new group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ordered: Option<bool>,
    /// The number of times that a failed message is redelivered before it is moved to the
    /// dead-letter topic. Default: 16 for a new group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 1_000_000))]
    pub max_retries: Option<i32>,
    /// The number of retry queues in each broker group. Retry queues hold the messages that are
    /// waiting for redelivery. Default: 1 for a new group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 65536))]
    pub retry_queues: Option<i32>,
    /// Configures the group to consume lite topics. If you omit this field, the brokers keep the
    /// group's existing lite settings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lite: Option<LiteConsumerSpec>,
    /// Limits for the whole group across all its topics. Each broker enforces them separately. Set
    /// `quota: {}` to remove all limits. If you omit this field, the brokers keep the existing
    /// limits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<ConsumerQuotaSpec>,
    /// Whether the consumer group, its offsets and its retry messages are kept when this resource
    /// is deleted.
    #[serde(default)]
    pub when_deleted: VolumeRetentionPolicy,
}

/// How the clients of a group consume lite topics.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct LiteConsumerSpec {
    /// The parent topic of the lite topics, given by its name in RocketMQ. The parent must have
    /// `messageType: Lite`.
    #[schemars(length(min = 1, max = 127), regex(pattern = r"^[%|a-zA-Z0-9_-]+$"))]
    pub topic: String,
    /// Sets what happens if several clients subscribe to the same lite topic. With Shared, each
    /// message goes to one of the clients. With Exclusive, the newest subscriber receives all
    /// messages, and the others lose their subscription. Default: Shared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub model: Option<LiteSubscriptionModel>,
    /// If true, clients receive messages from every lite topic under the parent topic, without
    /// subscribing to each one.
    #[serde(default)]
    pub wildcard: bool,
    /// The maximum number of lite topics to which one client may subscribe. Default: 2000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub max_subscriptions_per_client: Option<i32>,
    /// If true, a client that takes over an exclusive subscription starts at the first message of
    /// the lite topic.
    #[serde(default)]
    pub reset_on_takeover: bool,
    /// If true, after a client unsubscribes from a lite topic, the next subscriber starts at the
    /// first message.
    #[serde(default)]
    pub reset_on_unsubscribe: bool,
}

/// The way in which several clients of a group share one lite topic. With Shared (the default),
/// each message goes to one of the clients. With Exclusive, the newest subscriber receives all
/// messages, and the others lose their subscription.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum LiteSubscriptionModel {
    /// Each message goes to one of the subscribers.
    Shared,
    /// The newest subscriber gets all messages, and the others lose their subscription.
    Exclusive,
}

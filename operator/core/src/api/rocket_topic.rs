//! `RocketTopic`: a topic of a RocketCluster.

// The `KubeSchema` derive copies each struct into a function, where `pub` is unreachable.
#![expect(unreachable_pub)]

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::cluster_reference::ClusterReference;
use super::duration::DurationSpec;
use super::metadata_status::MetadataResourceStatus;
use super::quota::QuotaSpec;
use super::rocket_cluster::VolumeRetentionPolicy;

/// A topic of a RocketCluster.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[kube(
    group = "rocketcluster.io",
    version = "v1beta1",
    kind = "RocketTopic",
    plural = "rockettopics",
    namespaced,
    doc = "A topic of a RocketCluster. The operator creates it on every broker group.",
    status = "MetadataResourceStatus",
    derive = "PartialEq",
    cel,
    printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.clusterRef.name"),
    printcolumn(name = "Topic", type_ = "string", json_path = ".status.name"),
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].status"),
    printcolumn(name = "Groups", type_ = "integer", json_path = ".status.readyBrokerGroups", description = "broker groups on which the topic matches its spec"),
    printcolumn(name = "Status", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].message", priority = 1),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    validation = Rule::new("has(self.spec.topic) || (size(self.metadata.name) <= 127 && !self.metadata.name.contains('.'))")
        .message("metadata.name is not a valid topic name, because it is longer than 127 characters or contains '.': set spec.topic"),
    validation = Rule::new("(has(self.spec.topic) ? self.spec.topic : self.metadata.name) == (has(oldSelf.spec.topic) ? oldSelf.spec.topic : oldSelf.metadata.name)")
        .message("spec.topic cannot be changed, because messages do not move to another topic: create another RocketTopic"),
)]
#[x_kube(
    validation = Rule::new("self.clusterRef == oldSelf.clusterRef").field_path(".clusterRef")
        .message("spec.clusterRef cannot be changed, because messages do not move to another cluster: create another RocketTopic"),
    validation = Rule::new("!has(self.cleanupPolicy) || !has(oldSelf.cleanupPolicy) || self.cleanupPolicy == oldSelf.cleanupPolicy").field_path(".cleanupPolicy")
        .message("spec.cleanupPolicy cannot be changed, because brokers set it when they create a topic: create another topic"),
    validation = Rule::new("!has(self.liteTopicExpiration) || (has(self.messageType) && self.messageType == 'Lite')").field_path(".liteTopicExpiration")
        .message("only lite topics expire: set spec.messageType to Lite, or remove this field"),
    validation = Rule::new("!has(self.liteTopicExpiration) || (self.liteTopicExpiration.endsWith('d') ? self.liteTopicExpiration.matches('^([12]?[0-9]|30)d$') : duration(self.liteTopicExpiration) <= duration('720h'))").field_path(".liteTopicExpiration")
        .message("spec.liteTopicExpiration may be at most 30d; with 0s, lite topics never expire"),
    validation = Rule::new("!has(self.topic) || !(self.topic.startsWith('%RETRY%') || self.topic.startsWith('%DLQ%'))").field_path(".topic")
        .message("topics that begin with %RETRY% or %DLQ% belong to consumer groups, and brokers create them: choose another name"),
    validation = Rule::new("!has(self.topic) || !(self.topic.startsWith('rmq_sys_') || self.topic.startsWith('RMQ_SYS_') || self.topic in ['TBW102', 'SCHEDULE_TOPIC_XXXX', 'BenchmarkTest', 'OFFSET_MOVED_EVENT', 'SELF_TEST_TOPIC', 'TRANS_CHECK_MAX_TIME_TOPIC'])").field_path(".topic")
        .message("this name is reserved for a system topic that brokers use themselves: choose another name"),
)]
#[serde(rename_all = "camelCase")]
pub struct RocketTopicSpec {
    /// The RocketCluster in which the topic is created. It cannot be changed.
    pub cluster_ref: ClusterReference,
    /// The name of the topic in RocketMQ. It cannot be changed. Default: `metadata.name`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 127), regex(pattern = r"^[%|a-zA-Z0-9_-]+$"))]
    pub topic: Option<String>,
    /// The number of queues in each broker group. If you reduce the number, consumers can still
    /// read the removed queues until their messages expire. Default: 8 for a new topic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 65536))]
    pub queues: Option<i32>,
    /// Whether clients may send to the topic, consume from it, or both. Default: ReadWrite for a
    /// new topic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permission: Option<TopicPermission>,
    /// The type of the topic's messages. RocketMQ 5.x clients and tools check this type. The type
    /// Lite makes the topic a parent of lite topics.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message_type: Option<MessageType>,
    /// How the message groups (ordering keys) of gRPC clients are assigned to queues. With Cluster,
    /// the queue is chosen from the queues of all broker groups. With Broker, the producer chooses
    /// a broker group, which then chooses one of its own queues. Changing this field moves most
    /// message groups to a different queue. Default: Cluster for a new topic; an existing topic
    /// keeps its setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub order_placement: Option<OrderPlacement>,
    /// How long a lite topic is kept after it has received its last message. The broker then
    /// removes the lite topic, even if its messages have not been consumed.
    /// The value is rounded up to whole minutes, and the maximum is 30d. With 0s, lite
    /// topics never expire. Default: 0s for a new topic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lite_topic_expiration: Option<DurationSpec>,
    /// The policy for old messages. With Delete, they are deleted when they expire. With
    /// Compaction, the newest message of each key is kept. The policy cannot be changed. Default:
    /// Delete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cleanup_policy: Option<CleanupPolicy>,
    /// Limits for all clients of the topic together. Each broker enforces them separately. Set
    /// `quota: {}` to remove all limits. If you omit this field, the brokers keep the existing
    /// limits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<QuotaSpec>,
    /// Whether the topic and its messages are kept when this resource is deleted.
    #[serde(default)]
    pub when_deleted: VolumeRetentionPolicy,
}

/// The operations that clients may perform on a topic.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopicPermission {
    ReadWrite,
    ReadOnly,
    WriteOnly,
}

/// The kind of a topic's messages.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageType {
    Normal,
    #[serde(rename = "FIFO")]
    Fifo,
    Delay,
    Transaction,
    Mixed,
    Lite,
}

/// How a message group (ordering key) is assigned to a queue. With Cluster, the queue is chosen
/// from all broker groups. With Broker, it is chosen from the broker group that the producer picks.
/// Default: Cluster for a new topic; an existing topic keeps its setting.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum OrderPlacement {
    /// The queues of all broker groups, regardless of the producer's programming language.
    Cluster,
    /// The queues of the broker group that the producer chooses.
    Broker,
}

/// The policy for old messages. With Delete (the default), they are deleted when they expire. With
/// Compaction, the newest message of each key is kept. The policy of a topic cannot be changed.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum CleanupPolicy {
    /// Messages are deleted when they expire.
    Delete,
    /// The newest message of each key is kept.
    Compaction,
}

//! `RocketTopic`: a topic of a RocketCluster.

// KubeSchema derives the schema from a copy of each struct inside a function.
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
    doc = "A topic of a RocketCluster. It exists on every broker group.",
    status = "MetadataResourceStatus",
    derive = "PartialEq",
    cel,
    printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.clusterRef.name"),
    printcolumn(name = "Topic", type_ = "string", json_path = ".status.name"),
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].status"),
    printcolumn(name = "Groups", type_ = "integer", json_path = ".status.readyBrokerGroups", description = "broker groups that have the topic as requested"),
    printcolumn(name = "Status", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].message", priority = 1),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    validation = Rule::new("has(self.spec.topic) || (size(self.metadata.name) <= 127 && !self.metadata.name.contains('.'))")
        .message("metadata.name is no name for a topic, which has at most 127 characters and no '.': set spec.topic"),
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
        .message("this name belongs to a topic that brokers use themselves: choose another name"),
)]
#[serde(rename_all = "camelCase")]
pub struct RocketTopicSpec {
    /// The RocketCluster. Cannot be changed.
    pub cluster_ref: ClusterReference,
    /// The name of the topic. Default: metadata.name. Cannot be changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 127), regex(pattern = r"^[%|a-zA-Z0-9_-]+$"))]
    pub topic: Option<String>,
    /// Number of queues in each broker group. Default: 8 for a new topic. If it becomes smaller,
    /// consumers still read the other queues until their messages have expired.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 65536))]
    pub queues: Option<i32>,
    /// What clients may do. Default: ReadWrite for a new topic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permission: Option<TopicPermission>,
    /// The kind of messages, which 5.x clients and tools check. Lite makes the topic a parent of
    /// lite topics.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message_type: Option<MessageType>,
    /// Among which queues a message group of gRPC clients gets its own. A change moves most groups.
    /// Default: Cluster for a new topic; an existing one stays as it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub order_placement: Option<OrderPlacement>,
    /// A lite topic is removed so long after its last message, even if that is unread. It is
    /// rounded up to minutes, and at most 30d. 0s keeps them all. Default: 0s for a new topic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lite_topic_expiration: Option<DurationSpec>,
    /// What happens to old messages. Default: Delete. Cannot be changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cleanup_policy: Option<CleanupPolicy>,
    /// Limits on each broker, for all clients of the topic together. `{}` removes all limits;
    /// without this field, brokers keep those that they have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<QuotaSpec>,
    /// Whether the topic and its messages are kept when this object is deleted.
    #[serde(default)]
    pub when_deleted: VolumeRetentionPolicy,
}

/// What clients may do with a topic.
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

/// Among which queues a message group gets its own.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum OrderPlacement {
    /// Those of all broker groups, whatever the language of the producer.
    Cluster,
    /// Those of the broker group that the producer chooses.
    Broker,
}

/// What happens to old messages.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum CleanupPolicy {
    /// They are deleted after some time.
    Delete,
    /// The newest message of each key is kept.
    Compaction,
}

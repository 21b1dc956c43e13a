//! The quotas of a `RocketTopic`, a `RocketUser` and a `RocketConsumerGroup`.

use protocol::quota::{Quota, QuotaKind};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Limits that each broker enforces separately. An omitted field means no limit.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
// Without `atomic`, server-side apply sets the object to null when its last field is removed.
#[schemars(extend("x-kubernetes-map-type" = "atomic"))]
pub struct QuotaSpec {
    /// The maximum number of messages per second that producers may send.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub messages_in_per_second: Option<i64>,
    /// The maximum number of bytes per second that producers may send.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub bytes_in_per_second: Option<i64>,
    /// The maximum number of messages per second that consumers may receive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub messages_out_per_second: Option<i64>,
    /// The maximum number of bytes per second that consumers may receive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub bytes_out_per_second: Option<i64>,
    /// The maximum number of connections that may send or consume messages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub connections: Option<i64>,
    /// The maximum number of pull and pop requests that may wait for messages at the same time. A
    /// push consumer keeps one such request open for each queue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub waiting_polls: Option<i64>,
}

impl From<&QuotaSpec> for Quota {
    fn from(spec: &QuotaSpec) -> Self {
        [
            (QuotaKind::MessagesIn, spec.messages_in_per_second),
            (QuotaKind::BytesIn, spec.bytes_in_per_second),
            (QuotaKind::MessagesOut, spec.messages_out_per_second),
            (QuotaKind::BytesOut, spec.bytes_out_per_second),
            (QuotaKind::Connections, spec.connections),
            (QuotaKind::WaitingPolls, spec.waiting_polls),
        ]
        .into_iter()
        .filter_map(|(kind, limit)| Some((kind, u64::try_from(limit?).ok()?)))
        .collect()
    }
}

/// Limits for a consumer group, which each broker enforces separately. An omitted field means no
/// limit.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-map-type" = "atomic"))]
pub struct ConsumerQuotaSpec {
    /// The maximum number of messages per second that the group's consumers may receive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub messages_out_per_second: Option<i64>,
    /// The maximum number of bytes per second that the group's consumers may receive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub bytes_out_per_second: Option<i64>,
    /// The maximum number of connections that may consume messages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub connections: Option<i64>,
    /// The maximum number of pull and pop requests that may wait for messages at the same time. A
    /// push consumer keeps one such request open for each queue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub waiting_polls: Option<i64>,
}

impl From<&ConsumerQuotaSpec> for Quota {
    fn from(spec: &ConsumerQuotaSpec) -> Self {
        Self::from(&QuotaSpec {
            messages_out_per_second: spec.messages_out_per_second,
            bytes_out_per_second: spec.bytes_out_per_second,
            connections: spec.connections,
            waiting_polls: spec.waiting_polls,
            ..QuotaSpec::default()
        })
    }
}

//! Names and ids with a fixed meaning (upstream `MixAll`, `TopicValidator`, `NamesrvUtil`).

/// The `brokerId` of a master.
pub const MASTER_ID: i64 = 0;
/// The name server's KV namespace that lists the queues of ordered topics.
pub const ORDER_TOPIC_CONFIG: &str = "ORDER_TOPIC_CONFIG";
/// A topic attribute that controls where the ordered messages of gRPC clients are stored. Upstream
/// does not have this attribute. Each message group is assigned to one queue, and the attribute
/// selects the set of queues to choose from.
pub const ORDER_PLACEMENT: &str = "order.placement";
/// Value of [`ORDER_PLACEMENT`]: the queues of all broker groups, as with upstream's proxy in
/// cluster mode.
pub const PLACEMENT_CLUSTER: &str = "cluster";
/// Value of [`ORDER_PLACEMENT`]: the queues of the broker that the client chooses, as with
/// upstream's proxy in local mode.
pub const PLACEMENT_BROKER: &str = "broker";
/// The template topic. Automatically created topics inherit its configuration.
pub const AUTO_CREATE_TOPIC_KEY_TOPIC: &str = "TBW102";
/// Prefix of a consumer group's retry topic.
pub const RETRY_GROUP_TOPIC_PREFIX: &str = "%RETRY%";
/// Prefix of a consumer group's dead-letter topic.
pub const DLQ_GROUP_TOPIC_PREFIX: &str = "%DLQ%";
/// The name server's KV namespace for external addresses. These addresses are for clients that
/// cannot reach a broker at its registered address. The namespace maps an [`external_address_key`]
/// to `host:port`.
pub const EXTERNAL_ADDRESSES: &str = "EXTERNAL_ADDRESSES";

/// Returns the key in [`EXTERNAL_ADDRESSES`] under which a broker's external address for `listener`
/// is stored. `address` is the broker's registered `host:port`, or the `host:port` of its
/// `grpcServerPort`.
pub fn external_address_key(listener: &str, address: &str) -> String {
    format!("{listener}/{address}")
}

/// An ext field of GET_SUBSCRIPTIONGROUP_CONFIG (352) that upstream does not have. If the field is
/// `false`, the broker does not create a missing group.
pub const AUTO_CREATE_FIELD: &str = "autoCreate";
/// Our own ext field of GET_ALL_CONSUMER_OFFSET (43), for paging when the offsets do not fit into
/// one frame. In a request, the field holds the key after which the page starts. In a response, the
/// field holds the last key of the page, and is present only if another page follows.
pub const OFFSETS_AFTER_FIELD: &str = "offsetsAfter";

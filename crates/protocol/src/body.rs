//! The JSON bodies of requests and responses, with upstream's names. Read a body with
//! [`super::json::from_slice`], which accepts fastjson's dialect and treats `null` as a missing
//! field. Every field has a default, as in Java.
//!
//! Maps with message queues as keys have the type [`MessageQueueMap`]. The caller of
//! [`super::json::to_vec`] decides how the keys of these maps are written.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::{Deref, DerefMut};

use serde::de::{MapAccess, Visitor};
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::static_topic::{TopicQueueMappingDetail, TopicQueueMappingInfo};
use super::{LanguageCode, json};

macro_rules! bodies {
    ($($(#[$meta:meta])* $name:ident { $($(#[$field_meta:meta])* $field:ident: $type:ty),* $(,)? })*) => {
        $(
            $(#[$meta])*
            #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
            #[serde(rename_all = "camelCase", default)]
            pub struct $name { $($(#[$field_meta])* pub $field: $type),* }
        )*
    };
}

/// Defines enums that are written as strings in JSON. An unknown string is read as `Unknown`, so it
/// does not make the whole body unreadable. The variants are in upstream's order, because some
/// clients send a variant's ordinal instead of its name.
macro_rules! names {
    ($($(#[$meta:meta])* $name:ident { $($(#[$variant_meta:meta])* $variant:ident = $text:literal),* $(,)? })*) => {
        $(
            $(#[$meta])*
            #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
            pub enum $name {
                $($(#[$variant_meta])* #[serde(rename = $text)] $variant,)*
                /// A name that this version of the crate does not know.
                #[serde(rename = "UNKNOWN", other)]
                Unknown,
            }

            impl $name {
                /// The name as it is written in JSON.
                pub fn as_str(self) -> &'static str {
                    match self { $(Self::$variant => $text,)* Self::Unknown => "UNKNOWN" }
                }

                /// Returns the variant with this name, ignoring case.
                pub fn from_name(name: &str) -> Self {
                    $(if name.eq_ignore_ascii_case($text) { return Self::$variant; })*
                    Self::Unknown
                }
            }

            impl fmt::Display for $name {
                fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                    f.write_str(self.as_str())
                }
            }
        )*
    };
}

/// A user account, as in RocketMQ 5.3 (requests 3001 to 3005). If an update omits a field, the
/// field keeps its current value.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct UserInfo {
    /// The user's password. It is in clear text, because the password is also the key that signs
    /// the user's requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    /// The user's quota. Upstream does not have this field. A quota in an update replaces all
    /// limits of the user, so an empty quota removes all limits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quota: Option<crate::quota::Quota>,
    /// `enable` or `disable`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_status: Option<String>,
    /// `Super` or `Normal`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_type: Option<String>,
    /// Identifies the user; sent as `AccessKey` in signed requests.
    pub username: String,
}

impl fmt::Debug for UserInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "UserInfo({})", self.username)
    }
}

bodies! {
    /// The permissions of a user, as in RocketMQ 5.3 (requests 3006 to 3010).
    AclInfo {
        /// One policy for each policy type.
        policies: Vec<PolicyInfo>,
        /// The user who has these permissions, in the form `User:<name>`.
        #[serde(skip_serializing_if = "Option::is_none")]
        subject: Option<String>,
    }

    /// The rules of one policy type within an [`AclInfo`].
    PolicyInfo {
        /// One rule for each resource.
        entries: Vec<PolicyEntryInfo>,
        /// The policy type: `Custom` or `Default`. The entries of a `Default` policy apply only if
        /// no entry of the `Custom` policy matches.
        #[serde(skip_serializing_if = "Option::is_none")]
        policy_type: Option<String>,
    }

    /// A rule that allows or denies actions on a resource.
    PolicyEntryInfo {
        /// The actions to which the rule applies: any of `All`, `Pub`, `Sub`, `Create`, `Update`,
        /// `Delete`, `Get` and `List`.
        actions: Vec<String>,
        /// `Allow` or `Deny`.
        decision: String,
        /// The resource to which the rule applies, for example `Topic:orders`, `Group:team-*` or
        /// `*`.
        resource: String,
        /// The source addresses and networks to which the entry applies; empty means all.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        source_ips: Vec<String>,
    }
}

names! {
    /// How a consumer fetches: pull (actively), push (passively) or POP.
    ConsumeType {
        /// The application pulls messages itself (pull consumer).
        ConsumeActively = "CONSUME_ACTIVELY",
        /// The client library pulls and calls a listener (push consumer).
        #[default]
        ConsumePassively = "CONSUME_PASSIVELY",
        /// Messages are leased and acknowledged individually.
        ConsumePop = "CONSUME_POP",
    }

    /// Whether each member of a group gets all messages, or the members share them.
    MessageModel {
        /// Every member gets every message.
        Broadcasting = "BROADCASTING",
        /// Each message goes to one member.
        #[default]
        Clustering = "CLUSTERING",
    }

    /// Whether a topic's messages carry one tag or several.
    TopicFilterType {
        /// At most one tag per message.
        #[default]
        SingleTag = "SINGLE_TAG",
        /// Messages get the `MULTI_TAGS` flag.
        MultiTag = "MULTI_TAG",
    }

    /// Where a consumer group starts to read a queue for which it has no stored offset.
    ConsumeFromWhere {
        /// Start at the end of the queue, unless the topic is a retry topic or the message at
        /// offset 0 is still in memory. In those two cases, start at offset 0.
        #[default]
        ConsumeFromLastOffset = "CONSUME_FROM_LAST_OFFSET",
        /// Deprecated; clients treat it like `ConsumeFromLastOffset`.
        ConsumeFromLastOffsetAndFromMinWhenBootFirst = "CONSUME_FROM_LAST_OFFSET_AND_FROM_MIN_WHEN_BOOT_FIRST",
        /// Deprecated; clients treat it like `ConsumeFromLastOffset`.
        ConsumeFromMinOffset = "CONSUME_FROM_MIN_OFFSET",
        /// Deprecated; clients treat it like `ConsumeFromLastOffset`.
        ConsumeFromMaxOffset = "CONSUME_FROM_MAX_OFFSET",
        /// Start at the oldest message of the queue.
        ConsumeFromFirstOffset = "CONSUME_FROM_FIRST_OFFSET",
        /// Start at the time that the client's setting `consumeTimestamp` specifies.
        ConsumeFromTimestamp = "CONSUME_FROM_TIMESTAMP",
    }
}

/// Identifies a queue. Queues are sorted as upstream sorts them: by topic, then broker name, then
/// queue id.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MessageQueue {
    /// Full topic name, including any namespace or retry prefix.
    pub topic: String,
    /// The `brokerName` that a master and its slaves share.
    pub broker_name: String,
    /// Index of the queue within its topic on one broker, from 0.
    pub queue_id: i32,
}

impl MessageQueue {
    /// Creates the identifier of a queue. Does not check that the queue exists.
    pub fn new(topic: impl Into<String>, broker_name: impl Into<String>, queue_id: i32) -> Self {
        Self {
            topic: topic.into(),
            broker_name: broker_name.into(),
            queue_id,
        }
    }

    /// Returns this queue's JSON text, for use as a map key. The members are in alphabetical order,
    /// as fastjson writes them.
    fn key_text(&self) -> String {
        let members = serde_json::json!({
            "brokerName": self.broker_name,
            "queueId": self.queue_id,
            "topic": self.topic,
        });
        members.to_string()
    }
}

/// The limit on the estimated memory for decoding one key of a [`MessageQueueMap`], in bytes.
const MAX_QUEUE_KEY_MEMORY: usize = 64 << 10;

/// A map with message queues as keys. In JSON, each key is either an object or a string that
/// contains the object's JSON text. See [`json::MessageQueueJsonKeyStyle`].
#[derive(Clone, Debug, PartialEq)]
pub struct MessageQueueMap<V>(pub BTreeMap<MessageQueue, V>);

impl<V> Default for MessageQueueMap<V> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<V> Deref for MessageQueueMap<V> {
    type Target = BTreeMap<MessageQueue, V>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<V> DerefMut for MessageQueueMap<V> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl<V> FromIterator<(MessageQueue, V)> for MessageQueueMap<V> {
    fn from_iter<I: IntoIterator<Item = (MessageQueue, V)>>(entries: I) -> Self {
        Self(entries.into_iter().collect())
    }
}

impl<V> IntoIterator for MessageQueueMap<V> {
    type Item = (MessageQueue, V);
    type IntoIter = std::collections::btree_map::IntoIter<MessageQueue, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl<V: Serialize> Serialize for MessageQueueMap<V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.0.len()))?;
        for (queue, value) in &self.0 {
            map.serialize_entry(&queue.key_text(), value)?;
        }
        map.end()
    }
}

impl<'de, V: Deserialize<'de>> Deserialize<'de> for MessageQueueMap<V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct MessageQueueMapVisitor<V>(std::marker::PhantomData<V>);

        impl<'de, V: Deserialize<'de>> Visitor<'de> for MessageQueueMapVisitor<V> {
            type Value = MessageQueueMap<V>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a map keyed by message queues")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
                let mut entries = BTreeMap::new();
                while let Some(key) = map.next_key::<String>()? {
                    let queue = json::from_slice_within(key.as_bytes(), MAX_QUEUE_KEY_MEMORY)
                        .map_err(serde::de::Error::custom)?;
                    entries.insert(queue, map.next_value()?);
                }
                Ok(MessageQueueMap(entries))
            }
        }

        deserializer.deserialize_map(MessageQueueMapVisitor(std::marker::PhantomData))
    }
}

// The bodies that describe data versions, topics and consumer groups.

/// The version of a metadata table, such as the table of topics. Upstream compares versions by all
/// three fields. RocketMQ 4.9 does not send `stateVersion`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DataVersion {
    /// A counter that is incremented by every change to the table.
    pub counter: i64,
    /// Version of the broker's state machine in 5.x; 0 if absent.
    pub state_version: i64,
    /// Time of the last change, in milliseconds since the epoch.
    pub timestamp: i64,
}

impl DataVersion {
    /// Advances the version after a change to the table at the time `now_ms`.
    pub fn next_version(&mut self, now_ms: i64) {
        self.timestamp = now_ms;
        self.counter += 1;
    }
}

/// Permission bit of a topic: the topic is a template, and automatically created topics inherit its
/// settings.
pub const PERM_INHERIT: i32 = 1;
/// Permission bit of a topic: producers may send to it.
pub const PERM_WRITE: i32 = 2;
/// Permission bit of a topic: consumers may read it.
pub const PERM_READ: i32 = 4;

/// Settings of a topic on one broker.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TopicConfig {
    /// The topic's attributes (since 5.x), such as `message.type`. In an update, `+key` sets an
    /// attribute and `-key` removes it.
    pub attributes: BTreeMap<String, String>,
    /// The logical queues of a static topic, as in upstream's `TopicConfigAndQueueMapping`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mapping_detail: Option<Box<TopicQueueMappingDetail>>,
    /// Whether the topic is marked as ordered.
    pub order: bool,
    /// Bit set of [`PERM_READ`], [`PERM_WRITE`] and the other permission bits.
    pub perm: i32,
    /// Consumers read the queues with ids below this number.
    pub read_queue_nums: i32,
    /// Whether messages carry one tag or several.
    pub topic_filter_type: TopicFilterType,
    /// Full topic name, including any namespace or retry prefix.
    pub topic_name: String,
    /// Bits of upstream's `TopicSysFlag`: 1 marks a unit topic, and 2 marks a topic with a unit
    /// subscription.
    pub topic_sys_flag: i32,
    /// Producers send to the queues with ids below this number.
    pub write_queue_nums: i32,
}

impl Default for TopicConfig {
    fn default() -> Self {
        Self {
            attributes: BTreeMap::new(),
            mapping_detail: None,
            order: false,
            perm: PERM_READ | PERM_WRITE,
            read_queue_nums: 16,
            topic_filter_type: TopicFilterType::SingleTag,
            topic_name: String::new(),
            topic_sys_flag: 0,
            write_queue_nums: 16,
        }
    }
}

impl TopicConfig {
    /// Creates the settings of a topic with `queue_nums` read queues and `queue_nums` write queues.
    /// All fields that have no parameter here get their default values.
    pub fn new(topic_name: impl Into<String>, queue_nums: i32, perm: i32) -> Self {
        Self {
            topic_name: topic_name.into(),
            read_queue_nums: queue_nums,
            write_queue_nums: queue_nums,
            perm,
            ..Self::default()
        }
    }

    /// Whether [`PERM_READ`] is set.
    pub fn readable(&self) -> bool {
        self.perm & PERM_READ != 0
    }

    /// Whether [`PERM_WRITE`] is set.
    pub fn writable(&self) -> bool {
        self.perm & PERM_WRITE != 0
    }

    /// The number of queues to which clients may send.
    pub fn writable_queues(&self) -> i32 {
        if self.writable() {
            self.write_queue_nums
        } else {
            0
        }
    }
}

/// Settings of a consumer group on one broker.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SubscriptionGroupConfig {
    /// The group's attributes (since 5.x). In an update, `+key` sets an attribute and `-key`
    /// removes it.
    pub attributes: BTreeMap<String, String>,
    /// Id of the broker that the group normally pulls from; 0 is the master. A group that lags far
    /// behind uses `which_broker_when_consume_slowly` instead.
    pub broker_id: i64,
    /// Whether members may consume in broadcasting mode.
    pub consume_broadcast_enable: bool,
    /// If false, the group's pulls are refused.
    pub consume_enable: bool,
    /// Upstream's legacy setting for starting consumption at the oldest message.
    pub consume_from_min_enable: bool,
    /// Whether the group consumes in FIFO order (5.x).
    pub consume_message_orderly: bool,
    /// Time allowed for consuming one message, in minutes.
    pub consume_timeout_minute: i32,
    /// Name of the consumer group, including any namespace.
    pub group_name: String,
    /// Upstream's `GroupRetryPolicy`: the delays between retries.
    pub group_retry_policy: serde_json::Value,
    /// Flag bits of the consumer group (5.x); usually 0.
    pub group_sys_flag: i32,
    /// Whether the group's members are told to rebalance when a member joins or leaves.
    pub notify_consumer_ids_changed_enable: bool,
    /// The maximum number of retries before a message goes to the dead-letter queue.
    pub retry_max_times: i32,
    /// Number of queues of the group's retry topic.
    pub retry_queue_nums: i32,
    /// Array of upstream's `SimpleSubscriptionData`, kept as JSON.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subscription_data_set: Option<serde_json::Value>,
    /// Id of the broker to pull from when the group lags far behind.
    pub which_broker_when_consume_slowly: i64,
}

impl Default for SubscriptionGroupConfig {
    fn default() -> Self {
        Self {
            attributes: BTreeMap::new(),
            broker_id: 0,
            consume_broadcast_enable: true,
            consume_enable: true,
            consume_from_min_enable: true,
            consume_message_orderly: false,
            consume_timeout_minute: 15,
            group_name: String::new(),
            group_retry_policy: serde_json::json!({"type": "CUSTOMIZED"}),
            group_sys_flag: 0,
            notify_consumer_ids_changed_enable: true,
            retry_max_times: 16,
            retry_queue_nums: 1,
            subscription_data_set: None,
            which_broker_when_consume_slowly: 1,
        }
    }
}

impl SubscriptionGroupConfig {
    /// A group with the default settings.
    pub fn new(group_name: impl Into<String>) -> Self {
        Self {
            group_name: group_name.into(),
            ..Self::default()
        }
    }
}

bodies! {
    /// The topics of a broker. This is the response to GET_ALL_TOPIC_CONFIG (21), the content of
    /// `topics.json`, and a part of every broker registration.
    TopicConfigSerializeWrapper {
        /// Version of the table, by which a reader detects changes.
        data_version: DataVersion,
        /// Version of the static topic mappings.
        #[serde(skip_serializing_if = "Option::is_none")]
        mapping_data_version: Option<DataVersion>,
        /// The settings of each topic, keyed by topic name.
        topic_config_table: BTreeMap<String, TopicConfig>,
        /// The queue mappings of static topics, keyed by topic name. Our brokers do not use this
        /// table: they keep each mapping in the settings of its topic.
        #[serde(skip_serializing_if = "Option::is_none")]
        topic_queue_mapping_detail_map: Option<BTreeMap<String, TopicQueueMappingDetail>>,
        /// The queue mapping of each static topic, keyed by topic name.
        #[serde(skip_serializing_if = "Option::is_none")]
        topic_queue_mapping_info_map: Option<BTreeMap<String, TopicQueueMappingInfo>>,
    }

    /// Body of UPDATE_AND_CREATE_TOPIC_LIST (18).
    CreateTopicListRequestBody {
        /// The topics to create. A topic that already exists is updated.
        topic_config_list: Vec<TopicConfig>,
    }

    /// Body of DELETE_TOPIC_IN_BROKER_LIST (5002).
    DeleteTopicListRequestBody {
        /// Full topic names.
        topic_list: Vec<String>,
    }

    /// Body of DELETE_SUBSCRIPTION_GROUP_LIST (5003).
    DeleteSubscriptionGroupListRequestBody {
        /// Whether the offsets of the groups are deleted, too.
        clean_offset: bool,
        /// Names of consumer groups.
        group_name_list: Vec<String>,
    }

    /// Response to GET_ALL_SUBSCRIPTIONGROUP_CONFIG (201), and content of `subscriptionGroup.json`.
    SubscriptionGroupWrapper {
        /// Version of the table, by which a reader detects changes.
        data_version: DataVersion,
        /// Bit sets of the permissions that are denied, keyed by consumer group and then by topic.
        forbidden_table: BTreeMap<String, BTreeMap<String, i32>>,
        /// The settings of each consumer group, keyed by group name.
        subscription_group_table: BTreeMap<String, SubscriptionGroupConfig>,
    }

    /// Several consumer groups to create or update in one request.
    SubscriptionGroupList {
        /// The consumer groups to create. A group that already exists is updated.
        group_config_list: Vec<SubscriptionGroupConfig>,
    }

    /// Response to GET_ALL_CONSUMER_OFFSET (43), and content of `consumerOffset.json`. The keys
    /// have the form `topic@group`.
    ConsumerOffsetSerializeWrapper {
        /// Version of the table, by which a reader detects changes.
        #[serde(skip_serializing_if = "Option::is_none")]
        data_version: Option<DataVersion>,
        /// The topics in which each group has offsets.
        #[serde(skip_serializing_if = "Option::is_none")]
        group_topic_map: Option<BTreeMap<String, BTreeSet<String>>>,
        /// The consumer offsets in light queues. A light queue has no queue ids, so each key has a
        /// single offset. Only `lmqConsumerOffset.json` contains this field.
        #[serde(skip_serializing_if = "Option::is_none")]
        lmq_offset_table: Option<BTreeMap<String, i64>>,
        /// Committed offsets by `topic@group` and then queue id.
        offset_table: BTreeMap<String, BTreeMap<i32, i64>>,
        /// The consumer offsets that this slave had copied from the master, before consumers
        /// replaced them by committing directly to the slave. The keys are the same as in
        /// `offset_table`, which holds the new offsets. Only the responses of our own slaves
        /// contain this field.
        #[serde(skip_serializing_if = "Option::is_none")]
        slave_commit_table: Option<BTreeMap<String, BTreeMap<i32, i64>>>,
        /// A queue offset in the state log. The slave has checked `slave_commit_table` against all
        /// state log records before this offset. Later records may still supersede entries of that
        /// table. Only the files of our own slaves contain this field.
        #[serde(skip_serializing_if = "Option::is_none")]
        slave_commits_checked: Option<i64>,
        /// The queue offset in the state log up to which this file reflects the log. If the state
        /// log has a snapshot at or after this offset, the snapshot replaces the consumer offsets
        /// in this file. Only the files of our own brokers contain this field.
        #[serde(skip_serializing_if = "Option::is_none")]
        state_log: Option<i64>,
    }

    /// Response to GET_ALL_DELAY_OFFSET (45), and content of `delayOffset.json`. The keys are delay
    /// levels.
    DelayOffsetSerializeWrapper {
        /// Version of the table, by which a reader detects changes.
        #[serde(skip_serializing_if = "Option::is_none")]
        data_version: Option<DataVersion>,
        /// For each delay level, the queue offset of the next message to deliver.
        offset_table: BTreeMap<i32, i64>,
    }

    /// Response to GET_ALL_MESSAGE_REQUEST_MODE (402).
    MessageRequestModeSerializeWrapper {
        /// The request mode (pull or POP), keyed by topic and then by consumer group.
        message_request_mode_map: BTreeMap<String, BTreeMap<String, SetMessageRequestModeRequestBody>>,
    }
}

// The bodies that concern routing.

/// Body of REGISTER_BROKER (103).
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RegisterBrokerBody {
    /// Addresses of legacy filter servers; normally empty.
    pub filter_server_list: Vec<String>,
    /// The broker's topics and their data version.
    pub topic_config_serialize_wrapper: TopicConfigSerializeWrapper,
}

bodies! {
    /// The number of queues and the permissions that a topic has under one broker name.
    QueueData {
        /// The `brokerName` that a master and its slaves share.
        broker_name: String,
        /// Permission bits: 4 read, 2 write, 1 inherit.
        perm: i32,
        /// Consumers read the queues with ids below this number.
        read_queue_nums: i32,
        /// Bits of upstream's `TopicSysFlag`: 1 marks a unit topic, and 2 marks a topic with a unit
        /// subscription.
        topic_sys_flag: i32,
        /// Producers send to the queues with ids below this number.
        write_queue_nums: i32,
    }

    /// A master and its slaves, as they appear in a route.
    BrokerData {
        /// `host:port` by broker id; 0 is the master.
        broker_addrs: BTreeMap<i64, String>,
        /// The `brokerName` that a master and its slaves share.
        broker_name: String,
        /// The brokers' `brokerClusterName`.
        cluster: String,
        /// Whether a slave may stand in for an absent master.
        enable_acting_master: bool,
        /// Availability zone, for routing by zone.
        #[serde(skip_serializing_if = "Option::is_none")]
        zone_name: Option<String>,
    }

    /// Response to GET_ROUTEINFO_BY_TOPIC (105), body of REGISTER_TOPIC_IN_NAMESRV (217).
    TopicRouteData {
        /// The brokers that have the topic, with one entry for each broker name.
        broker_datas: Vec<BrokerData>,
        /// Legacy filter servers by broker address.
        filter_server_table: BTreeMap<String, Vec<String>>,
        /// The queue counts of an ordered topic, as `brokerName:queueCount` pairs separated by `;`.
        #[serde(skip_serializing_if = "Option::is_none")]
        order_topic_conf: Option<String>,
        /// The topic's queue counts and permissions, with one entry for each broker name.
        queue_datas: Vec<QueueData>,
        /// The queue mappings, keyed by broker name. Only static topics have them.
        #[serde(skip_serializing_if = "Option::is_none")]
        topic_queue_mapping_by_broker: Option<BTreeMap<String, TopicQueueMappingInfo>>,
    }

    /// Response to GET_BROKER_CLUSTER_INFO (106).
    ClusterInfo {
        /// Each master with its slaves, keyed by broker name.
        broker_addr_table: BTreeMap<String, BrokerData>,
        /// Broker names (not addresses) by cluster name.
        cluster_addr_table: BTreeMap<String, BTreeSet<String>>,
    }

    /// The registered brokers that share a broker name.
    BrokerMemberGroup {
        /// `host:port` by broker id; 0 is the master.
        broker_addrs: BTreeMap<i64, String>,
        /// The `brokerName` that a master and its slaves share.
        broker_name: String,
        /// The brokers' `brokerClusterName`.
        cluster: String,
    }

    /// Response to GET_BROKER_MEMBER_GROUP (901).
    GetBrokerMemberGroupResponseBody {
        /// The brokers that are registered under the requested broker name.
        #[serde(skip_serializing_if = "Option::is_none")]
        broker_member_group: Option<BrokerMemberGroup>,
    }

    /// Body of the responses that list topics.
    TopicList {
        /// The broker's `host:port` for clients.
        #[serde(skip_serializing_if = "Option::is_none")]
        broker_addr: Option<String>,
        /// The topic names, sorted.
        topic_list: BTreeSet<String>,
    }

    /// Body of the responses that list consumer groups.
    GroupList {
        /// The group names, sorted.
        group_list: BTreeSet<String>,
    }

    /// Response to GET_BROKER_RUNTIME_INFO (28) and GET_KVLIST_BY_NAMESPACE (219).
    KVTable {
        /// The keys and their values. Numeric values are also sent as strings.
        table: BTreeMap<String, String>,
    }
}

// The bodies that describe clients.

/// A consumer's subscription to one topic.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SubscriptionData {
    /// Whether the subscription uses a legacy Java filter class.
    pub class_filter_mode: bool,
    /// Hashes of the tags.
    pub code_set: BTreeSet<i32>,
    /// `TAG` or `SQL92`.
    pub expression_type: String,
    /// The expression: `*`, tags joined by `||`, or an SQL92 condition.
    pub sub_string: String,
    /// Version of the subscription: the client's time in milliseconds since the epoch.
    pub sub_version: i64,
    /// The tags of a `TAG` expression; empty for `*`.
    pub tags_set: BTreeSet<String>,
    /// Full topic name, including any namespace or retry prefix.
    pub topic: String,
}

impl Default for SubscriptionData {
    fn default() -> Self {
        Self {
            class_filter_mode: false,
            code_set: BTreeSet::new(),
            // This default applies to the C++ client, which does not send the field.
            expression_type: "TAG".to_owned(),
            sub_string: String::new(),
            sub_version: 0,
            tags_set: BTreeSet::new(),
            topic: String::new(),
        }
    }
}

bodies! {
    /// A producer group in a heartbeat.
    ProducerData {
        /// Name of the producer group, including any namespace.
        group_name: String,
    }

    /// A consumer group in a heartbeat.
    ConsumerData {
        /// Where the group starts if it has no stored offset.
        consume_from_where: ConsumeFromWhere,
        /// Pull, push or POP.
        consume_type: ConsumeType,
        /// Name of the consumer group, including any namespace.
        group_name: String,
        /// Clustering or broadcasting.
        message_model: MessageModel,
        /// The group's subscriptions, one for each topic.
        subscription_data_set: Vec<SubscriptionData>,
        /// The client's `unitMode` setting.
        unit_mode: bool,
    }

    /// Response to GET_TIMER_METRICS (61).
    TimerMetrics {
        /// The pending timer messages, keyed by topic.
        timing_count: BTreeMap<String, TimerMetric>,
    }

    /// The messages of a topic that wait for their delivery time.
    TimerMetric {
        /// Number of pending timer messages.
        count: i64,
        /// When `count` last changed, in milliseconds since 1970.
        time_stamp: i64,
    }

    /// Body of HEART_BEAT (34).
    HeartbeatData {
        /// Id of the client instance, usually `ip@instanceName`.
        #[serde(rename = "clientID")]
        client_id: String,
        /// One entry for each consumer group in the client.
        consumer_data_set: Vec<ConsumerData>,
        /// A hash by which a 5.x broker detects that the heartbeat has not changed; 0 if unused.
        heartbeat_fingerprint: i32,
        /// One entry for each producer group in the client.
        producer_data_set: Vec<ProducerData>,
        /// Whether subscriptions are omitted because they have not changed.
        without_sub: bool,
    }

    /// Body of CHECK_CLIENT_CONFIG (46).
    CheckClientRequestBody {
        /// Id of the client instance, usually `ip@instanceName`.
        client_id: String,
        /// Name of the consumer group, including any namespace.
        group: String,
        /// The client's resource namespace, if any.
        #[serde(skip_serializing_if = "Option::is_none")]
        namespace: Option<String>,
        /// The group's filter for the topic.
        #[serde(skip_serializing_if = "Option::is_none")]
        subscription_data: Option<SubscriptionData>,
    }

    /// Response to GET_CONSUMER_LIST_BY_GROUP (38).
    GetConsumerListByGroupResponseBody {
        /// Client ids of the connected members.
        consumer_id_list: Vec<String>,
    }

    /// Body of LOCK_BATCH_MQ (41) and of UNLOCK_BATCH_MQ (42).
    LockBatchRequestBody {
        /// Id of the client instance, usually `ip@instanceName`.
        client_id: String,
        /// Name of the consumer group, including any namespace.
        consumer_group: String,
        /// The queues to lock or unlock.
        mq_set: BTreeSet<MessageQueue>,
        /// If true, the broker does not forward the request to the other replicas.
        only_this_broker: bool,
    }

    /// Response to LOCK_BATCH_MQ (41).
    LockBatchResponseBody {
        /// The requested queues whose locks the client now holds.
        #[serde(rename = "lockOKMQSet")]
        lock_ok_mq_set: BTreeSet<MessageQueue>,
    }

    /// A connected client, as administrative requests report it.
    Connection {
        /// The client's address as the broker sees it.
        client_addr: String,
        /// Id of the client instance, usually `ip@instanceName`.
        client_id: String,
        /// Implementation language of the client.
        language: LanguageCode,
        /// The client's release as a number; see [`crate::version_name`].
        version: i32,
    }

    /// Response to GET_CONSUMER_CONNECTION_LIST (203).
    ConsumerConnection {
        /// The connections of the group's members, one for each connected member.
        connection_set: Vec<Connection>,
        /// Where the group starts if it has no stored offset.
        consume_from_where: ConsumeFromWhere,
        /// Pull, push or POP.
        consume_type: ConsumeType,
        /// Clustering or broadcasting.
        message_model: MessageModel,
        /// The group's subscriptions, keyed by topic name.
        subscription_table: BTreeMap<String, SubscriptionData>,
    }

    /// Response to GET_PRODUCER_CONNECTION_LIST (204).
    ProducerConnection {
        /// The connections of the group's members, one for each connected member.
        connection_set: Vec<Connection>,
    }

    /// A connected producer in a [`ProducerTableInfo`].
    ProducerInfo {
        /// Id of the client instance, usually `ip@instanceName`.
        client_id: String,
        /// Implementation language of the client.
        language: LanguageCode,
        /// Time of the last heartbeat, in milliseconds since the epoch.
        last_update_timestamp: i64,
        /// The client's address as the broker sees it.
        #[serde(rename = "remoteIP")]
        remote_ip: String,
        /// The client's release as a number; see [`crate::version_name`].
        version: i32,
    }

    /// Response to GET_ALL_PRODUCER_INFO (328).
    ProducerTableInfo {
        /// The connected producers, keyed by the name of their group.
        data: BTreeMap<String, Vec<ProducerInfo>>,
    }

    /// A consumer's local state for a queue that it pulls from.
    ProcessQueueInfo {
        /// Number of messages that the client has pulled but not yet consumed.
        cached_msg_count: i64,
        /// Highest queue offset in the client's cache.
        cached_msg_max_offset: i64,
        /// Lowest queue offset in the client's cache.
        cached_msg_min_offset: i64,
        /// Total size of the cached message bodies, in MiB.
        #[serde(rename = "cachedMsgSizeInMiB")]
        cached_msg_size_in_mib: i64,
        /// Queue offset of the next message that the group will consume.
        commit_offset: i64,
        /// Whether a rebalance has taken the queue away from this consumer. The misspelled name is
        /// upstream's.
        droped: bool,
        /// When the client last consumed a message, in milliseconds since the epoch on the client's
        /// clock.
        last_consume_timestamp: i64,
        /// When the client last locked the queue, in milliseconds since the epoch on the client's
        /// clock.
        last_lock_timestamp: i64,
        /// When the client last pulled, in milliseconds since the epoch on the client's clock.
        last_pull_timestamp: i64,
        /// Whether the client holds the queue's lock for ordered consumption.
        locked: bool,
        /// Number of messages that an ordered consumer has taken but not yet committed.
        transaction_msg_count: i64,
        /// Highest queue offset of the uncommitted messages.
        transaction_msg_max_offset: i64,
        /// Lowest queue offset of the uncommitted messages.
        transaction_msg_min_offset: i64,
        /// Number of failed attempts to release the queue's lock.
        try_unlock_times: i64,
    }

    /// A consumer's local state for a queue that it pops from.
    PopProcessQueueInfo {
        /// Whether a rebalance has taken the queue away from this consumer. The misspelled name is
        /// upstream's.
        droped: bool,
        /// When the client last popped, in milliseconds since the epoch on the client's clock.
        last_pop_timestamp: i64,
        /// Number of popped messages that are not yet acknowledged.
        wait_ack_count: i64,
    }

    /// A consumer's own statistics for one topic.
    ConsumeStatus {
        /// Number of messages whose consumption failed in the last hour.
        consume_failed_msgs: i64,
        /// Failed consumptions, in messages per second.
        #[serde(rename = "consumeFailedTPS")]
        consume_failed_tps: f64,
        /// Successful consumptions, in messages per second.
        #[serde(rename = "consumeOKTPS")]
        consume_ok_tps: f64,
        /// Average duration of a consumption, in milliseconds.
        #[serde(rename = "consumeRT")]
        consume_rt: f64,
        /// Average duration of a pull, in milliseconds.
        #[serde(rename = "pullRT")]
        pull_rt: f64,
        /// Pulled messages per second.
        #[serde(rename = "pullTPS")]
        pull_tps: f64,
    }

    /// A client's response to GET_CONSUMER_RUNNING_INFO (307).
    ConsumerRunningInfo {
        /// The client's thread dump, if requested.
        #[serde(skip_serializing_if = "Option::is_none")]
        jstack: Option<String>,
        /// The queues that the client pops from.
        #[serde(skip_serializing_if = "Option::is_none")]
        mq_pop_table: Option<MessageQueueMap<PopProcessQueueInfo>>,
        /// The queues that the client pulls from.
        mq_table: MessageQueueMap<ProcessQueueInfo>,
        /// The consumer's settings.
        properties: BTreeMap<String, String>,
        /// The consumer's statistics, keyed by topic name.
        status_table: BTreeMap<String, ConsumeStatus>,
        /// The consumer's subscriptions, one for each topic.
        subscription_set: Vec<SubscriptionData>,
        /// Further details supplied by the application.
        #[serde(skip_serializing_if = "Option::is_none")]
        user_consumer_info: Option<BTreeMap<String, String>>,
    }

    /// A client's response to CONSUME_MESSAGE_DIRECTLY (309).
    ConsumeMessageDirectlyResult {
        /// The `autoCommit` setting of an ordered listener.
        auto_commit: bool,
        /// Upstream's `CMResult`, such as `CR_SUCCESS`.
        #[serde(skip_serializing_if = "Option::is_none")]
        consume_result: Option<String>,
        /// Whether consumption is in FIFO order.
        order: bool,
        /// Free text, usually the reason for an error.
        #[serde(skip_serializing_if = "Option::is_none")]
        remark: Option<String>,
        /// Time spent in the listener, in milliseconds.
        spent_time_mills: i64,
    }

    /// Body of RESET_CONSUMER_CLIENT_OFFSET (220) for all clients except the C++ client. It is also
    /// the response to INVOKE_BROKER_TO_RESET_OFFSET (222).
    ResetOffsetBody {
        /// The new consumer offset of each queue.
        offset_table: MessageQueueMap<i64>,
    }

    /// A queue and its offset in the flat form that C++ clients read.
    MessageQueueForC {
        /// The `brokerName` that a master and its slaves share.
        broker_name: String,
        /// Queue offset of the next message that the group will consume.
        offset: i64,
        /// Index of the queue within its topic on one broker, from 0.
        queue_id: i32,
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
    }

    /// Body of RESET_CONSUMER_CLIENT_OFFSET (220) for C++ clients.
    ResetOffsetBodyForC {
        /// The new consumer offset of each queue.
        offset_table: Vec<MessageQueueForC>,
    }

    /// The response to two requests. GET_CONSUMER_STATUS_FROM_CLIENT (221) uses
    /// `message_queue_table`, and INVOKE_BROKER_TO_GET_CONSUMER_STATUS (223) uses `consumer_table`.
    GetConsumerStatusBody {
        /// Consumer offsets by client id.
        consumer_table: BTreeMap<String, MessageQueueMap<i64>>,
        /// Consumer offsets of a single client.
        message_queue_table: MessageQueueMap<i64>,
    }

    /// An acknowledgement of several messages that were returned by the same pop request.
    BatchAck {
        /// The acknowledged messages, as a Java `BitSet` encoded in base64. Each message has one
        /// bit, and bit 0 stands for the message at `start_offset`.
        #[serde(rename = "b", alias = "bitSet")]
        bit_set: String,
        /// Name of the consumer group, including any namespace.
        #[serde(rename = "c", alias = "consumerGroup")]
        consumer_group: String,
        /// How long popped messages stay hidden, in milliseconds.
        #[serde(rename = "it", alias = "invisibleTime")]
        invisible_time: i64,
        /// Start of the invisible time, in milliseconds since the epoch.
        #[serde(rename = "pt", alias = "popTime")]
        pop_time: i64,
        /// Index of the queue within its topic on one broker, from 0.
        #[serde(rename = "q", alias = "queueId")]
        queue_id: i32,
        /// Where the messages were popped from: 0 for the topic itself, 1 or 2 for a retry topic.
        #[serde(rename = "r", alias = "retry")]
        retry: String,
        /// The id of a queue of the revive topic. The id comes from the receipt handle.
        #[serde(rename = "rq", alias = "reviveQueueId")]
        revive_queue_id: i32,
        /// Queue offset of the first message that the acknowledged pop request returned.
        #[serde(rename = "so", alias = "startOffset")]
        start_offset: i64,
        /// Full topic name, including any namespace or retry prefix.
        #[serde(rename = "t", alias = "topic")]
        topic: String,
    }

    /// Body of BATCH_ACK_MESSAGE (200151).
    BatchAckMessageRequestBody {
        /// The acknowledgements, one for each pop request and queue.
        acks: Vec<BatchAck>,
        /// The `brokerName` that a master and its slaves share.
        broker_name: String,
    }

    /// Body of QUERY_ASSIGNMENT (400).
    QueryAssignmentRequestBody {
        /// Id of the client instance, usually `ip@instanceName`.
        client_id: String,
        /// Name of the consumer group, including any namespace.
        consumer_group: String,
        /// Clustering or broadcasting.
        message_model: MessageModel,
        /// Allocation strategy, such as `AVG`.
        strategy_name: String,
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
    }

    /// A queue that the broker assigned to a consumer.
    MessageQueueAssignment {
        /// Free-form key-value pairs that accompany the assignment; normally absent.
        #[serde(skip_serializing_if = "Option::is_none")]
        attachments: Option<BTreeMap<String, String>>,
        /// The queue that this entry describes.
        message_queue: MessageQueue,
        /// `PULL` or `POP`.
        mode: String,
    }

    /// The result of rebalancing on the broker.
    QueryAssignmentResponseBody {
        /// The requesting client's share of the queues.
        message_queue_assignments: Vec<MessageQueueAssignment>,
    }

    /// Body of SET_MESSAGE_REQUEST_MODE (401).
    SetMessageRequestModeRequestBody {
        /// Name of the consumer group, including any namespace.
        consumer_group: String,
        /// `PULL` or `POP`.
        mode: String,
        /// In POP mode, each member of the group pops from its own queues and from the queues of
        /// this many other members. If the number is 0 or less, each member pops from all queues.
        pop_share_queue_num: i32,
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
    }
}

// Administration of lite topics (5.5). The fields are those of upstream's `LiteManagerProcessor`.
bodies! {
    /// Response to GET_BROKER_LITE_INFO (200074).
    GetBrokerLiteInfoResponseBody {
        /// The value of the config key `storeType`.
        store_type: String,
        /// The value of the config key `maxLmqConsumeQueueNum`.
        max_lmq_num: i32,
        /// Number of light queues, including the light queues of lite topics.
        current_lmq_num: i32,
        /// Total number of subscriptions to lite topics, over all clients.
        lite_subscription_count: i32,
        /// Number of lite topics with unacknowledged messages. If several consumer groups have
        /// unacknowledged messages in the same lite topic, it is counted once for each group.
        order_info_count: i32,
        /// Number of topics and light queues in the store.
        cq_table_size: i32,
        /// Number of consumer offsets. Our brokers count only the offsets in light queues.
        offset_table_size: i32,
        /// Number of subscriptions that are marked as ready. A subscription is ready if its lite
        /// topic may have messages for the subscribed client.
        event_map_size: i32,
        /// For each parent topic, the time after which its lite topics expire, in minutes; -1 if
        /// they never expire.
        topic_meta: BTreeMap<String, i32>,
        /// For each parent topic, the groups that are bound to it.
        group_meta: BTreeMap<String, BTreeSet<String>>,
    }

    /// Response to GET_PARENT_TOPIC_INFO (200075).
    GetParentTopicInfoResponseBody {
        /// Name of the parent topic.
        topic: String,
        /// The time after which the lite topics of this parent topic expire, in minutes; -1 if they
        /// never expire.
        ttl: i32,
        /// The consumer groups that are bound to the parent topic.
        groups: BTreeSet<String>,
        /// Number of all light queues of the broker.
        lmq_num: i32,
        /// Number of lite topics of this parent on the broker.
        lite_topic_count: i32,
    }

    /// A subscriber of a lite topic.
    ClientGroup {
        /// The client's id. Upstream uses `*` to stand for all clients of a wildcard group.
        client_id: String,
        /// Name of the consumer group.
        group: String,
    }

    /// Response to GET_LITE_TOPIC_INFO (200076).
    GetLiteTopicInfoResponseBody {
        /// Name of the parent topic.
        parent_topic: String,
        /// Name of the lite topic within its parent.
        lite_topic: String,
        /// The clients that subscribe to the lite topic.
        subscriber: Vec<ClientGroup>,
        /// The offset range of the lite topic's queue on this broker. All fields are zero if this
        /// broker has no such queue.
        topic_offset: TopicOffset,
        /// Whether new messages of the lite topic go to this broker.
        sharding_to_broker: bool,
    }

    /// Response to GET_LITE_CLIENT_INFO (200077).
    GetLiteClientInfoResponseBody {
        /// Name of the parent topic.
        parent_topic: String,
        /// Name of the consumer group.
        group: String,
        /// Id of the client.
        client_id: String,
        /// Time of the client's last request, in milliseconds since the epoch; not positive if
        /// unknown.
        last_access_time: i64,
        /// When the client last got messages, in milliseconds since the epoch; not positive if
        /// unknown.
        last_consume_time: i64,
        /// Number of the client's subscriptions; -1 if the broker does not know the client.
        lite_topic_count: i32,
        /// The light queue names of the lite topics to which the client subscribes. The request's
        /// `maxCount` limits the number of names. If there are more, only the first ones are
        /// listed.
        lite_topic_set: BTreeSet<String>,
    }

    /// The lag of a group in one lite topic.
    LiteLagInfo {
        /// Name of the lite topic within its parent.
        lite_topic: String,
        /// Number of messages that are not acknowledged.
        lag_count: i64,
        /// Store time of the first unacknowledged message, in milliseconds since the epoch; -1 if
        /// unknown.
        earliest_unconsumed_timestamp: i64,
    }

    /// Response to GET_LITE_GROUP_INFO (200078).
    GetLiteGroupInfoResponseBody {
        /// Name of the consumer group.
        group: String,
        /// The topic to which the group is bound.
        parent_topic: String,
        /// The lite topic that the request asked about, if any.
        #[serde(skip_serializing_if = "Option::is_none")]
        lite_topic: Option<String>,
        /// Store time of the oldest message that is not acknowledged, in milliseconds since the
        /// epoch; -1 if there is none.
        earliest_unconsumed_timestamp: i64,
        /// Number of messages that are not acknowledged; -1 if the lite topic does not exist.
        total_lag_count: i64,
        /// The group's progress in the requested lite topic; `None` if the group has no consumer
        /// offset there.
        #[serde(skip_serializing_if = "Option::is_none")]
        lite_topic_offset_wrapper: Option<OffsetWrapper>,
        /// The lite topics in which the group has the largest lag, in descending order of lag.
        lag_count_top_k: Vec<LiteLagInfo>,
        /// The lite topics with the oldest unacknowledged messages, oldest first.
        lag_timestamp_top_k: Vec<LiteLagInfo>,
    }
}

// The bodies that report statistics.
bodies! {
    /// The offset range of one queue.
    TopicOffset {
        /// Store time of the newest message, in milliseconds since the epoch.
        last_update_timestamp: i64,
        /// Offset after the newest message of the queue.
        max_offset: i64,
        /// Offset of the oldest message that the queue still has.
        min_offset: i64,
    }

    /// Response to GET_TOPIC_STATS_INFO (202).
    TopicStatsTable {
        /// The offset range of each queue of the topic.
        offset_table: MessageQueueMap<TopicOffset>,
        /// The rate at which the topic receives messages, per second.
        #[serde(skip_serializing_if = "Option::is_none")]
        topic_put_tps: Option<f64>,
    }

    /// A group's progress in one queue.
    OffsetWrapper {
        /// Offset after the newest message of the queue.
        broker_offset: i64,
        /// Queue offset of the next message that the group will consume.
        consumer_offset: i64,
        /// Store time of the last consumed message, in milliseconds since the epoch.
        last_timestamp: i64,
        /// The queue offset up to which the group has pulled messages, including messages that it
        /// has not committed.
        #[serde(skip_serializing_if = "Option::is_none")]
        pull_offset: Option<i64>,
        /// The number of messages between `consumer_offset` and `broker_offset` that the group's
        /// tag filter excludes. Upstream does not have this field.
        #[serde(skip_serializing_if = "Option::is_none")]
        filtered_count: Option<i64>,
    }

    /// Response to GET_CONSUME_STATS (208).
    ConsumeStats {
        /// Consumed messages per second.
        consume_tps: f64,
        /// The group's progress in each queue.
        offset_table: MessageQueueMap<OffsetWrapper>,
        /// The number of unacknowledged messages in the group's lite topics, if the group consumes
        /// lite topics. Upstream does not have this field.
        #[serde(skip_serializing_if = "Option::is_none")]
        lite_lag: Option<i64>,
        /// The age of the oldest unacknowledged message in the group's lite topics, in
        /// milliseconds. Upstream does not have this field.
        #[serde(skip_serializing_if = "Option::is_none")]
        lite_lag_ms: Option<i64>,
        /// The few lite topics with the most unacknowledged messages, in descending order. Upstream
        /// does not have this field.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        lite_lag_top_k: Vec<LiteLagInfo>,
    }

    /// Response to GET_BROKER_CONSUME_STATS (317).
    ConsumeStatsList {
        /// The broker's `host:port` for clients.
        #[serde(skip_serializing_if = "Option::is_none")]
        broker_addr: Option<String>,
        /// A list of maps from a group name to that group's statistics, which have one entry for
        /// each topic.
        consume_stats_list: Vec<BTreeMap<String, Vec<ConsumeStats>>>,
        /// Sum of all lags, in messages.
        total_diff: i64,
        /// Total number of messages that have been pulled but not yet committed.
        total_inflight_diff: i64,
    }

    /// The store times of a queue's oldest and newest messages, and of the message that a consumer
    /// group has last consumed.
    QueueTimeSpan {
        /// Store time of the last consumed message, in milliseconds since the epoch.
        consume_time_stamp: i64,
        /// `consume_time_stamp`, formatted for display.
        #[serde(skip_serializing_if = "Option::is_none")]
        consume_time_stamp_str: Option<String>,
        /// Age of the oldest unconsumed message, in milliseconds.
        delay_time: i64,
        /// Store time of the newest message, in milliseconds since the epoch.
        max_time_stamp: i64,
        /// `max_time_stamp`, formatted for display.
        #[serde(skip_serializing_if = "Option::is_none")]
        max_time_stamp_str: Option<String>,
        /// The queue that this entry describes.
        message_queue: MessageQueue,
        /// Store time of the oldest message, in milliseconds since the epoch.
        min_time_stamp: i64,
        /// `min_time_stamp`, formatted for display.
        #[serde(skip_serializing_if = "Option::is_none")]
        min_time_stamp_str: Option<String>,
    }

    /// Response to QUERY_CONSUME_TIME_SPAN (303).
    QueryConsumeTimeSpanBody {
        /// The time span of each queue of the topic.
        consume_time_span_set: Vec<QueueTimeSpan>,
    }

    /// One unit of a consume queue, for inspection.
    ConsumeQueueData {
        /// Upstream's Bloom filter bits for the message.
        #[serde(skip_serializing_if = "Option::is_none")]
        bit_map: Option<String>,
        /// Whether the unit matches the group's filter.
        eval: bool,
        /// Free text, usually the reason for an error.
        #[serde(skip_serializing_if = "Option::is_none")]
        msg: Option<String>,
        /// Byte position of the record in the commit log.
        physic_offset: i64,
        /// Length of the whole record in bytes.
        physic_size: i32,
        /// The tag code in the consume queue unit: the tag's hash, or the due time of a delayed
        /// message.
        tags_code: i64,
        /// Upstream's `CqExtUnit` as JSON.
        #[serde(skip_serializing_if = "Option::is_none")]
        extend_data_json: Option<String>,
    }

    /// Response to QUERY_CONSUME_QUEUE (321).
    QueryConsumeQueueResponseBody {
        /// A description of the group's filter, or the reason why the group has no filter.
        #[serde(skip_serializing_if = "Option::is_none")]
        filter_data: Option<String>,
        /// Offset after the newest message of the queue.
        max_queue_index: i64,
        /// Offset of the oldest message that the queue still has.
        min_queue_index: i64,
        /// The units of the consume queue, starting at the requested offset.
        #[serde(skip_serializing_if = "Option::is_none")]
        queue_data: Option<Vec<ConsumeQueueData>>,
        /// The group's filter for the topic.
        #[serde(skip_serializing_if = "Option::is_none")]
        subscription_data: Option<SubscriptionData>,
    }

    /// A counter's statistics over one period.
    BrokerStatsItem {
        /// The counter's average increase per recorded event.
        avgpt: f64,
        /// The counter's total increase in the period.
        sum: i64,
        /// The counter's increase per second.
        tps: f64,
    }

    /// Response to VIEW_BROKER_STATS_DATA (315).
    BrokerStatsData {
        /// The counter's statistics over the last 24 hours.
        stats_day: BrokerStatsItem,
        /// The counter's statistics over the last 60 minutes.
        stats_hour: BrokerStatsItem,
        /// The counter's statistics over the last 60 seconds.
        stats_minute: BrokerStatsItem,
    }

    /// Response to QUERY_CORRECTION_OFFSET (308).
    QueryCorrectionOffsetBody {
        /// The lowest consumer offset in each queue, keyed by queue id. The request's
        /// `filterGroups` are left out. The value is `i64::MAX` if the request's `compareGroup` has
        /// an even lower offset.
        correction_offsets: BTreeMap<i32, i64>,
    }

    /// Response to QUERY_SUBSCRIPTION_BY_CONSUMER (345).
    QuerySubscriptionResponseBody {
        /// Name of the consumer group, including any namespace.
        group: String,
        /// The group's filter for the topic.
        #[serde(skip_serializing_if = "Option::is_none")]
        subscription_data: Option<SubscriptionData>,
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
    }

    /// Response to UPDATE_AND_GET_GROUP_FORBIDDEN (353).
    GroupForbidden {
        /// Name of the consumer group, including any namespace.
        group: String,
        /// Whether the group may consume the topic.
        readable: bool,
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
    }

    /// A slave's view of its replication connection.
    HAClientRuntimeInfo {
        /// When the slave last read from the connection, in milliseconds since the epoch on the
        /// slave's clock.
        last_read_timestamp: i64,
        /// When the slave last wrote to the connection, in milliseconds since the epoch on the
        /// slave's clock.
        last_write_timestamp: i64,
        /// The address that the slave replicates from.
        #[serde(skip_serializing_if = "Option::is_none")]
        master_addr: Option<String>,
        /// Log position up to which the master had flushed.
        master_flush_offset: i64,
        /// End of the commit log, in bytes.
        max_offset: i64,
        /// Replication throughput in bytes per second.
        transferred_byte_in_second: i64,
    }

    /// A master's view of the connection of one slave.
    HAConnectionRuntimeInfo {
        /// The slave's address as the master sees it.
        addr: String,
        /// The number of bytes by which the slave lags behind the master.
        diff: i64,
        /// Whether the slave's lag is within the allowed limit.
        in_sync: bool,
        /// Log position that the slave has acknowledged.
        slave_ack_offset: i64,
        /// Log position of the next data that the master will send to the slave.
        transfer_from_where: i64,
        /// Replication throughput in bytes per second.
        transferred_byte_in_second: i64,
    }

    /// Response to GET_BROKER_HA_STATUS (907).
    HARuntimeInfo {
        /// A slave's view of its replication connection.
        ha_client_runtime_info: HAClientRuntimeInfo,
        /// One entry for each connected slave, if the responding broker is a master.
        ha_connection_info: Vec<HAConnectionRuntimeInfo>,
        /// Number of slaves whose lag is within the allowed limit.
        in_sync_slave_nums: i32,
        /// Whether the responding broker is a master.
        master: bool,
        /// End of the commit log, in bytes.
        master_commit_log_max_offset: i64,
    }

    /// A consumer group that still has unread messages on this broker.
    UnreadByGroup {
        /// Name of the consumer group, including any namespace.
        group: String,
        /// How many messages the group has not consumed.
        messages: i64,
        /// Whether a member of the group is connected.
        online: bool,
    }

    /// Response to GET_UNREAD_MESSAGES (20201). It counts the messages that would be lost if the
    /// broker were removed.
    UnreadMessages {
        /// Number of delayed messages that are not due yet.
        delayed: i64,
        /// Number of half messages: transactions that are neither committed nor rolled back.
        half: i64,
        /// The backlog by consumer group.
        groups: Vec<UnreadByGroup>,
        /// The time since the broker last stored a message, or since it stopped accepting new
        /// messages if that was later. The unit is milliseconds. The value is capped at ten
        /// minutes.
        quiet_ms: i64,
        /// The topics that no consumer group reads, such as dead-letter topics, each with its
        /// number of messages.
        topics: BTreeMap<String, i64>,
    }

    /// The status of one member of a dledger group. Only the leader reports all fields; a follower
    /// reports only `id` and `address`.
    DLedgerMember {
        /// The `host:port` at which the other members reach this member.
        address: String,
        /// The member's `flushDiskType`; empty if unknown. It tells whether an entry that the
        /// member has acknowledged is already on its disk.
        flush_disk_type: String,
        /// The member's `dLegerSelfId`, such as `n0`.
        id: String,
        /// Bytes of the log that the member has not acknowledged yet.
        lag_bytes: i64,
        /// Index of the last log entry that the member is known to have.
        match_index: i64,
        /// Whether the leadership may be transferred to the member. False if the member's disk
        /// accepts no writes, or if the member is about to stop.
        may_lead: bool,
        /// Whether the leader has heard from the member within an election timeout; true for the
        /// leader itself.
        recently_active: bool,
        /// Whether the member is sure that its log still contains every entry that it has
        /// acknowledged. A member that is not sure may neither vote nor acknowledge new entries.
        sure: bool,
        /// Whether the member is a voter; false for a learner, which only copies the log.
        voter: bool,
    }

    /// Response to DLEDGER_STATUS (20101). Any member can respond, even while the group has no
    /// leader.
    DLedgerStatus {
        /// Index of the last log entry that this member has applied.
        applied_index: i64,
        /// Index of the last log entry that is known to be committed.
        commit_index: i64,
        /// End of the committed part of the log, in bytes.
        commit_offset: i64,
        /// The name of the dledger group (`dLegerGroup`).
        group: String,
        /// Index of the last entry in this member's log.
        last_index: i64,
        /// End of the log, in bytes.
        last_offset: i64,
        /// The id of the leader; empty while the group has no leader.
        leader_id: String,
        /// The members of the group, as the responding member knows them.
        members: Vec<DLedgerMember>,
        /// The responding member's `dLegerSelfId`.
        self_id: String,
        /// This member's Raft role.
        state: DLedgerState,
        /// The current Raft election term.
        term: i64,
    }
}

impl OffsetWrapper {
    /// Returns the number of messages that the group has not consumed yet.
    pub fn lag(&self) -> i64 {
        (self.broker_offset - self.consumer_offset - self.filtered_count.unwrap_or(0)).max(0)
    }
}

names! {
    /// The current state of a dledger member.
    DLedgerState {
        /// Copies the leader's log.
        #[default]
        Follower = "FOLLOWER",
        /// The member is asking for votes to become the leader.
        Candidate = "CANDIDATE",
        /// Accepts writes and replicates them.
        Leader = "LEADER",
        /// Copies the log but does not vote.
        Learner = "LEARNER",
        /// No longer belongs to the group.
        Removed = "REMOVED",
    }
}

//! Lite topics, which are small ordered channels within a parent topic. This module defines their
//! names, the attributes of parent topics and consumer groups, and subscription changes.
//!
//! ```
//! use protocol::lite::{parse_queue_name, queue_name};
//!
//! let queue = queue_name("chat", "session-1");
//! assert_eq!(queue, "%LMQ%$chat$session-1");
//! assert_eq!(parse_queue_name(&queue), Some(("chat", "session-1")));
//! assert_eq!(parse_queue_name("%LMQ%chat"), None);
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::message::find_property;

/// The message property that holds the name of the message's lite topic.
pub const LITE_TOPIC_PROPERTY: &str = "__LITE_TOPIC";
/// The message property that lists the light queues of the message, separated by commas.
pub const QUEUES_PROPERTY: &str = "INNER_MULTI_DISPATCH";
/// The message property that lists the message's offset in each queue of [`QUEUES_PROPERTY`].
pub const QUEUE_OFFSETS_PROPERTY: &str = "INNER_MULTI_QUEUE_OFFSET";
/// The name prefix of the light queues that belong to lite topics.
pub const QUEUE_PREFIX: &str = "%LMQ%$";

/// The `message.type` of a parent topic.
pub const MESSAGE_TYPE: &str = "LITE";
/// Parent topic attribute: a lite topic is removed this many minutes after its last message. With
/// -1, lite topics are never removed.
pub const EXPIRATION: &str = "lite.topic.expiration";
/// Highest value of [`EXPIRATION`]: 30 days.
pub const MAX_EXPIRATION_MINUTES: i64 = 30 * 24 * 60;

/// Group attribute: the parent topic whose lite topics the group consumes.
pub const BIND_TOPIC: &str = "lite.bind.topic";
/// Group attribute: the subscription model, [`SHARED`] or [`EXCLUSIVE`].
pub const SUB_MODEL: &str = "lite.sub.model";
/// The [`SUB_MODEL`] in which several clients of a group may subscribe to the same lite topic.
pub const SHARED: &str = "Shared";
/// The [`SUB_MODEL`] in which the newest subscriber of a lite topic replaces the other subscribers
/// from the same consumer group.
pub const EXCLUSIVE: &str = "Exclusive";
/// Group attribute: the maximum number of subscriptions per client, or -1 for no limit.
pub const CLIENT_QUOTA: &str = "lite.sub.client.quota";
/// Group attribute: the maximum length of a client's event queue in upstream's broker.
pub const CLIENT_MAX_EVENT_COUNT: &str = "lite.sub.client.max.event.cnt";
/// Group attribute: whether the offset in a lite topic is reset to the start when one subscriber
/// replaces another.
pub const RESET_OFFSET_EXCLUSIVE: &str = "lite.sub.reset.offset.exclusive";
/// Group attribute: whether the offset in a lite topic is reset to the start when a client
/// unsubscribes.
pub const RESET_OFFSET_UNSUBSCRIBE: &str = "lite.sub.reset.offset.unsubscribe";
/// Group attribute: if it is set, to any value, the group consumes all lite topics without
/// subscribing to them.
pub const WILDCARD: &str = "lite.sub.wildcard";
/// Default of [`CLIENT_QUOTA`].
pub const DEFAULT_CLIENT_QUOTA: usize = 2_000;

/// The light queue of a lite topic (upstream `LiteUtil.toLmqName`).
pub fn queue_name(parent: &str, lite_topic: &str) -> String {
    [QUEUE_PREFIX, parent, "$", lite_topic].concat()
}

/// Splits the name of a light queue into the parent topic and the lite topic. Returns `None` if the
/// name does not belong to a lite topic.
pub fn parse_queue_name(queue: &str) -> Option<(&str, &str)> {
    let (parent, name) = queue.strip_prefix(QUEUE_PREFIX)?.split_once('$')?;
    (!parent.is_empty() && !name.is_empty()).then_some((parent, name))
}

/// Returns the lite topic of a stored message and its offset in that topic, from the message's
/// properties.
pub fn position(properties: &[u8]) -> Option<(&str, i64)> {
    let text = |name| std::str::from_utf8(find_property(properties, name)?).ok();
    let (_, lite_topic) = parse_queue_name(text(QUEUES_PROPERTY)?)?;
    Some((lite_topic, text(QUEUE_OFFSETS_PROPERTY)?.parse().ok()?))
}

/// Returns the offset of a stored message in the light queue `queue`, from the message's
/// properties.
pub fn offset_in_light_queue(properties: &[u8], queue: &str) -> Option<i64> {
    let split_property = |name| {
        let value = find_property(properties, name)?;
        Some(std::str::from_utf8(value).ok()?.split(','))
    };
    let queues = split_property(QUEUES_PROPERTY)?;
    let offsets = split_property(QUEUE_OFFSETS_PROPERTY)?;

    let (_, offset) = queues.zip(offsets).find(|(name, _)| *name == queue)?;
    offset.parse().ok()
}

/// The name of a lite topic is not valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the name of a lite topic must have 1 to {max_bytes} letters, digits, - and _")]
pub struct InvalidLiteTopicName {
    max_bytes: usize,
}

/// Checks the name of a lite topic.
///
/// # Errors
///
/// If the name is empty, is longer than `max_bytes`, or contains a character other than ASCII
/// letters, digits, `-` and `_`.
pub fn validate_name(name: &str, max_bytes: usize) -> Result<(), InvalidLiteTopicName> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    if (1..=max_bytes).contains(&name.len()) && name.bytes().all(is_allowed) {
        Ok(())
    } else {
        Err(InvalidLiteTopicName { max_bytes })
    }
}

/// Whether a topic with these attributes is the parent of lite topics.
pub fn is_parent(attributes: &BTreeMap<String, String>) -> bool {
    let kind = attributes.get("message.type");
    kind.is_some_and(|kind| kind == MESSAGE_TYPE)
}

/// Reads [`EXPIRATION`] from the attributes of a parent topic. Returns `None` if its lite topics
/// never expire.
pub fn expiration(attributes: &BTreeMap<String, String>) -> Option<Duration> {
    let minutes: u32 = attributes.get(EXPIRATION)?.parse().ok()?;
    (minutes > 0).then(|| Duration::from_mins(minutes.into()))
}

/// The attributes of a group that consumes lite topics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LiteGroupAttributes<'a> {
    /// See [`BIND_TOPIC`].
    pub parent_topic: &'a str,
    /// Whether [`SUB_MODEL`] is [`EXCLUSIVE`].
    pub is_exclusive: bool,
    /// See [`WILDCARD`].
    pub is_wildcard: bool,
    /// See [`CLIENT_QUOTA`]; `usize::MAX` for no limit.
    pub max_lite_topics_per_client: usize,
    /// See [`RESET_OFFSET_EXCLUSIVE`].
    pub resets_offset_on_takeover: bool,
    /// See [`RESET_OFFSET_UNSUBSCRIBE`].
    pub resets_offset_on_unsubscribe: bool,
}

impl<'a> LiteGroupAttributes<'a> {
    /// Reads the attributes of a consumer group. Returns `None` if the group is not bound to a
    /// parent topic.
    pub fn of(attributes: &'a BTreeMap<String, String>) -> Option<Self> {
        let get = |name: &str| attributes.get(name).map(String::as_str);
        let is_true = |name: &str| get(name).is_some_and(|text| text.eq_ignore_ascii_case("true"));
        let parent_topic = get(BIND_TOPIC).filter(|parent| !parent.is_empty())?;
        let quota = get(CLIENT_QUOTA).and_then(|quota| quota.parse::<i64>().ok());

        Some(Self {
            parent_topic,
            is_exclusive: get(SUB_MODEL) == Some(EXCLUSIVE),
            is_wildcard: get(WILDCARD).is_some(),
            max_lite_topics_per_client: quota.map_or(DEFAULT_CLIENT_QUOTA, |quota| {
                usize::try_from(quota).unwrap_or(usize::MAX)
            }),
            resets_offset_on_takeover: is_true(RESET_OFFSET_EXCLUSIVE),
            resets_offset_on_unsubscribe: is_true(RESET_OFFSET_UNSUBSCRIBE),
        })
    }
}

/// Body of LITE_SUBSCRIPTION_CTL (200071).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LiteSubscriptionCtlRequestBody {
    /// The changes, which are carried out in this order.
    pub subscription_set: Vec<LiteSubscriptionChange>,
}

/// A change of the subscriptions of one client (upstream `LiteSubscriptionDTO`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LiteSubscriptionChange {
    /// Whether the lite topics are subscribed to or unsubscribed from.
    pub action: LiteSubscriptionAction,
    /// The id of the client whose subscriptions change. This client need not be the sender of the
    /// request.
    pub client_id: String,
    /// The client's consumer group.
    pub group: String,
    /// The parent topic.
    pub topic: String,
    /// Names of lite topics.
    pub lite_topic_set: BTreeSet<String>,
    /// Where the group resumes consuming. Used with [`LiteSubscriptionAction::PartialAdd`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offset_option: Option<LiteOffsetOption>,
}

/// The kind of a [`LiteSubscriptionChange`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum LiteSubscriptionAction {
    /// Subscribes to the lite topics.
    #[default]
    PartialAdd,
    /// Unsubscribes from the lite topics.
    PartialRemove,
    /// Replaces the client's subscriptions. Clients repeat this every 30 s.
    CompleteAdd,
    /// Removes the client with all of its subscriptions.
    CompleteRemove,
}

/// Where a group resumes consuming a lite topic (upstream `OffsetOption`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiteOffsetOption {
    /// The meaning of `value`.
    #[serde(rename = "type")]
    pub kind: LiteOffsetKind,
    /// See [`LiteOffsetKind`].
    #[serde(default)]
    pub value: i64,
}

impl LiteOffsetOption {
    /// The offset policy with which a consumer group resumes at its current offset.
    pub const POLICY_LAST: i64 = 0;
    /// The offset policy with which a consumer group begins at the first stored message.
    pub const POLICY_MIN: i64 = 1;
    /// The offset policy with which a consumer group begins after the last message.
    pub const POLICY_MAX: i64 = 2;
}

/// The meaning of [`LiteOffsetOption::value`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum LiteOffsetKind {
    /// One of the policies, such as [`LiteOffsetOption::POLICY_MIN`].
    Policy,
    /// An offset in the lite topic.
    Offset,
    /// A number of messages before the end of the lite topic.
    TailN,
    /// A time in milliseconds since the epoch.
    Timestamp,
}

//! Converts sent messages, status codes and ids between their gRPC form and the form that the
//! broker uses internally. All functions here are pure.

use std::borrow::Cow;
use std::collections::BTreeMap;

use broker_core::metadata::topic::Topic;
use bytes::Bytes;
use config::broker::BrokerConfig;
use grpc::code;
use grpc::message::{
    self, Message, SendResultEntry, Status, SystemProperties, Timestamp, encoding, message_type,
};
use protocol::compression::decompress_gzip;
use protocol::message::{property, push_property, sys_flag};
use protocol::placement::queue_of_key;
use protocol::{lite, response_code};

use crate::request_error::RequestError;
use crate::send::put::validate_lite_topic;

/// The maximum number of user properties in a message, as in upstream. [`MAX_PROPERTY_BYTES`]
/// limits their total size.
const MAX_PROPERTIES: usize = 128;
const MAX_PROPERTY_BYTES: usize = 16 * 1024;
/// The name of a message group must be shorter than this many bytes.
const MAX_GROUP_BYTES: usize = 64;
/// The maximum number of retry delays that are computed for a retry policy. This is ample: a delay
/// that doubles with each retry reaches the policy's maximum much sooner.
pub(super) const MAX_RETRY_DELAYS: usize = 64;

pub(super) const TRACE_CONTEXT: &str = "TRACE_CONTEXT";
pub(super) const BORN_HOST: &str = "__BORNHOST";
const BORN_TIMESTAMP: &str = "BORN_TIMESTAMP";
pub(super) const PRIORITY: &str = "_SYS_MSG_PRIORITY_";

/// The reserved properties with which a sender requests a feature. A new message is rejected if it
/// has one of these names as a user property. Accepting the message would silently ignore the
/// sender's request.
///
/// The sharding key is deliberately not listed. Apache's proxy delivers the sharding key as a user
/// property (`MessageConst.STRING_HASH_SET` lacks it), and an application may copy that property
/// into a new message. Such a message is accepted, and only the property is dropped.
const SENDER_OPTIONS: &[&str] = &[
    property::KEYS,
    property::TAGS,
    property::UNIQ_KEY,
    property::DELAY,
    property::TRAN_MSG,
    property::TIMER_DELIVER_MS,
    property::TIMER_DELAY_SEC,
    property::TIMER_DELAY_MS,
    PRIORITY,
    lite::LITE_TOPIC_PROPERTY,
    store::TIMER_DEL_UNIQKEY,
];

/// Names that are neither accepted nor delivered as user properties. Some of these properties have
/// their own fields in [`SystemProperties`].
pub(super) const RESERVED: &[&str] = &[
    property::KEYS,
    property::TAGS,
    property::WAIT,
    property::DELAY,
    property::RETRY_TOPIC,
    property::REAL_TOPIC,
    property::REAL_QID,
    property::TRAN_MSG,
    property::PGROUP,
    property::MIN_OFFSET,
    property::MAX_OFFSET,
    property::BUYER_ID,
    property::ORIGIN_MESSAGE_ID,
    property::TRANSFER_FLAG,
    property::CORRECTION_FLAG,
    property::MQ2_FLAG,
    property::RECONSUME_TIME,
    property::MSG_REGION,
    property::TRACE_ON,
    property::UNIQ_KEY,
    property::MAX_RECONSUME_TIMES,
    property::CONSUME_START_TIME,
    property::TRAN_PREPARED_QUEUE_OFFSET,
    property::TRANSACTION_CHECK_TIMES,
    property::TRANSACTION_ID,
    property::INSTANCE_ID,
    property::CORRELATION_ID,
    property::MESSAGE_REPLY_TO_CLIENT,
    property::MESSAGE_TTL,
    property::PUSH_REPLY_TIME,
    property::CLUSTER,
    property::MESSAGE_TYPE,
    property::POP_CK,
    property::SHARDING_KEY,
    property::CRC32,
    property::INNER_NUM,
    property::INNER_BASE,
    property::TIMER_DELIVER_MS,
    property::TIMER_DELAY_SEC,
    property::TIMER_DELAY_MS,
    property::DLQ_ORIGIN_TOPIC,
    property::DLQ_ORIGIN_MESSAGE_ID,
    TRACE_CONTEXT,
    BORN_HOST,
    BORN_TIMESTAMP,
    PRIORITY,
    lite::LITE_TOPIC_PROPERTY,
    "ARRIVE_TIME",
    "DUP_INFO",
    "EXTEND_UNIQ_INFO",
    lite::QUEUE_OFFSETS_PROPERTY,
    "POP_CK_OFFSET",
    "1ST_POP_TIME",
    "TIMER_OUT_MS",
    "TIMER_ENQUEUE_MS",
    "TIMER_DEQUEUE_MS",
    "TIMER_ROLL_TIMES",
    "TIMER_DEL_UNIQKEY",
    "TIMER_DELAY_LEVEL",
];

/// A validated message, in the form in which the broker stores it.
#[derive(Debug)]
pub(super) struct ValidatedGrpcMessage {
    pub(super) message_id: String,
    /// The message body. It is never compressed, because some clients cannot read compressed
    /// bodies.
    pub(super) body: Bytes,
    pub(super) born_timestamp: i64,
    /// One of the [`message_type`] constants.
    pub(super) message_type: i32,
    pub(super) message_group: Option<String>,
    pub(super) lite_topic: Option<String>,
}

impl ValidatedGrpcMessage {
    /// Maps the message's message group to one of this broker's queues, and returns the queue id.
    /// Returns -1, which means any queue, if the message has no message group.
    pub(super) fn queue_id(&self, topic: &Topic) -> i32 {
        let group = self.message_group.as_deref();
        let queues = topic.config.write_queue_nums;
        group.map_or(-1, |group| queue_of_key(group, queues))
    }

    pub(super) fn sys_flag(&self) -> i32 {
        match self.message_type {
            message_type::TRANSACTION => sys_flag::TRANSACTION_PREPARED,
            _ => 0,
        }
    }
}

/// Validates a gRPC message, running the checks in the same order as upstream. Clears the buffer
/// `properties`, and encodes the message's user and system properties into it.
pub(super) fn validate_message(
    topic: &str,
    message: Message,
    max_body_bytes: usize,
    properties: &mut Vec<u8>,
) -> Result<ValidatedGrpcMessage, Status> {
    let mut system = message.system_properties.unwrap_or_default();
    let mut user_properties = message.user_properties;
    drop_empty_fields(&mut system);

    let body = decode_body(message.body, system.body_encoding, max_body_bytes)?;
    let has_reserved_name = user_properties
        .keys()
        .any(|name| RESERVED.contains(&name.as_str()));
    if has_reserved_name {
        drop_reserved(&mut user_properties, &mut system)?;
    }
    check_user_properties(&user_properties, &system)?;
    check_system_properties(&system)?;

    let kind = message_type_of(&system);
    let born_timestamp = system.born_timestamp.as_ref().map(Timestamp::millis);
    properties.clear();
    for (name, value) in &user_properties {
        push_property(properties, name, value.as_bytes());
    }
    push_system_properties(properties, topic, &system, kind, born_timestamp);

    Ok(ValidatedGrpcMessage {
        message_id: system.message_id,
        body,
        born_timestamp: born_timestamp.unwrap_or(0),
        message_type: kind,
        message_group: system.message_group,
        lite_topic: system.lite_topic,
    })
}

/// Drops the empty strings from `system`. This is needed because the Go client sends
/// whatever the application has set, even an empty string.
#[inline]
fn drop_empty_fields(system: &mut SystemProperties) {
    for field in [
        &mut system.tag,
        &mut system.message_group,
        &mut system.lite_topic,
    ] {
        field.take_if(|text| text.is_empty());
    }
    system.keys.retain(|key| !key.is_empty());
}

/// Returns the uncompressed body. Fails if it is empty, corrupted or longer than `max_bytes`.
#[inline]
fn decode_body(body: Bytes, body_encoding: i32, max_bytes: usize) -> Result<Bytes, Status> {
    if body.is_empty() {
        return Err(Status::new(
            code::MESSAGE_BODY_EMPTY,
            "the body of the message is empty",
        ));
    }

    let is_compressed = body_encoding == encoding::GZIP;
    let plain_body = if is_compressed {
        inflate(&body, max_bytes)?
    } else {
        body
    };

    if plain_body.len() > max_bytes {
        return Err(Status::new(
            code::MESSAGE_BODY_TOO_LARGE,
            format!("the body of a message may have {max_bytes} bytes"),
        ));
    }
    Ok(plain_body)
}

/// Decompresses a gzip body. If the body is larger than `max_bytes`, returns only its first
/// `max_bytes + 1` bytes, so that the caller can reject it. Fails if the body is corrupted, has too
/// many blocks, or is longer than it declares.
#[cold]
fn inflate(body: &[u8], max_bytes: usize) -> Result<Bytes, Status> {
    // One byte more than a limit is enough to detect a body that exceeds it.
    let declared_bytes = declared_plain_bytes(body);
    let read_limit = declared_bytes.min(max_bytes) + 1;

    match decompress_gzip(body, read_limit) {
        Ok(plain_body) if plain_body.len() <= declared_bytes => Ok(plain_body.into()),
        _ => Err(Status::new(
            code::MESSAGE_CORRUPTED,
            "the body of the message cannot be decompressed",
        )),
    }
}

/// The length after decompression that a gzip body declares in its last four bytes (RFC 1952).
fn declared_plain_bytes(body: &[u8]) -> usize {
    body.last_chunk()
        .map_or(0, |length| u32::from_le_bytes(*length) as usize)
}

/// Checks that the compressed bodies of one call have at most `max_bytes` in total after
/// decompression. This adds up the lengths that the bodies declare, without decompressing them.
/// That is safe because [`inflate`] rejects a body that is longer than it declares.
pub(super) fn check_compressed_total(messages: &[Message], max_bytes: usize) -> Result<(), Status> {
    let is_compressed = |message: &&Message| {
        let system = message.system_properties.as_ref();
        system.is_some_and(|system| system.body_encoding == encoding::GZIP)
    };
    let total_bytes = messages
        .iter()
        .filter(is_compressed)
        .map(|message| declared_plain_bytes(&message.body))
        .fold(0, usize::saturating_add);

    if total_bytes > max_bytes {
        return Err(Status::new(
            code::MESSAGE_BODY_TOO_LARGE,
            format!(
                "the compressed bodies of one request may have {max_bytes} bytes in total after decompression"
            ),
        ));
    }
    Ok(())
}

/// Checks the number, size and characters of the user properties. The tag and the keys count
/// towards the size.
#[inline]
fn check_user_properties(
    user_properties: &BTreeMap<String, String>,
    system: &SystemProperties,
) -> Result<(), Status> {
    let property_sizes = user_properties
        .iter()
        .map(|(name, value)| name.len() + value.len());
    let key_sizes = system.keys.iter().map(String::len);
    let tag_size = system.tag.as_ref().map_or(0, String::len);
    let total_bytes = property_sizes.chain(key_sizes).sum::<usize>() + tag_size;
    if user_properties.len() > MAX_PROPERTIES || total_bytes > MAX_PROPERTY_BYTES {
        return Err(Status::new(
            code::MESSAGE_PROPERTIES_TOO_LARGE,
            format!(
                "a message may have {MAX_PROPERTIES} properties with {MAX_PROPERTY_BYTES} bytes"
            ),
        ));
    }

    for (name, value) in user_properties {
        if name.is_empty() || has_control_char(name) || has_control_char(value) {
            return Err(Status::new(
                code::ILLEGAL_MESSAGE_PROPERTY_KEY,
                format!("the property {name:?} has no name, or a control character"),
            ));
        }
    }
    Ok(())
}

/// Validates the system properties of a gRPC message: its tag, keys, message group, id and
/// priority.
#[inline]
fn check_system_properties(system: &SystemProperties) -> Result<(), Status> {
    let refuse = |code, text: &str| Err(Status::new(code, text));
    let is_blank_or_has_control_char =
        |text: &str| text.trim().is_empty() || has_control_char(text);

    if let Some(tag) = &system.tag
        && (is_blank_or_has_control_char(tag) || tag.contains('|'))
    {
        return refuse(
            code::ILLEGAL_MESSAGE_TAG,
            "a tag may not be blank, and may not contain | or control characters",
        );
    }

    if system
        .keys
        .iter()
        .any(|key| is_blank_or_has_control_char(key))
    {
        return refuse(
            code::ILLEGAL_MESSAGE_KEY,
            "a key may not be blank, and may not contain control characters",
        );
    }

    if let Some(group) = &system.message_group
        && (group.len() >= MAX_GROUP_BYTES || is_blank_or_has_control_char(group))
    {
        return refuse(
            code::ILLEGAL_MESSAGE_GROUP,
            &format!(
                "a message group must have 1 to {} bytes",
                MAX_GROUP_BYTES - 1
            ),
        );
    }

    if is_blank_or_has_control_char(&system.message_id) {
        return refuse(code::ILLEGAL_MESSAGE_ID, "the message has no id");
    }
    if system.priority.is_some_and(|priority| priority < 0) {
        return refuse(code::BAD_REQUEST, "a priority may not be negative");
    }
    Ok(())
}

/// Derives the [`message_type`] from the fields that are set. The type that the client declares is
/// used only to recognize transactional messages.
#[inline]
fn message_type_of(system: &SystemProperties) -> i32 {
    if system.message_type == message_type::TRANSACTION {
        message_type::TRANSACTION
    } else if system.delivery_timestamp.is_some() {
        message_type::DELAY
    } else if system.message_group.is_some() {
        message_type::FIFO
    } else if system.priority.is_some() {
        message_type::PRIORITY
    } else if system.lite_topic.is_some() {
        message_type::LITE
    } else {
        message_type::NORMAL
    }
}

/// Appends the system properties of a gRPC message to `properties`, under the names that the
/// remoting protocol uses. `kind` is one of the [`message_type`] constants.
///
/// A gRPC producer has no group, so `topic` serves as the producer group.
#[inline]
fn push_system_properties(
    properties: &mut Vec<u8>,
    topic: &str,
    system: &SystemProperties,
    kind: i32,
    born_timestamp: Option<i64>,
) {
    let is_half_message = kind == message_type::TRANSACTION;

    // An invalid trace context or born host is dropped instead of failing the message.
    let trace_context = system
        .trace_context
        .as_deref()
        .filter(|text| !has_control_char(text));
    let born_host = Some(&*system.born_host).filter(|text| !has_control_char(text));

    // Text properties. `push_property` skips an empty value, so an absent field adds nothing.
    for (name, value) in [
        (property::UNIQ_KEY, Some(&*system.message_id)),
        (property::TAGS, system.tag.as_deref()),
        (property::KEYS, Some(&*system.keys.join(" "))),
        (property::TRAN_MSG, is_half_message.then_some("true")),
        (property::SHARDING_KEY, system.message_group.as_deref()),
        (lite::LITE_TOPIC_PROPERTY, system.lite_topic.as_deref()),
        (property::PGROUP, Some(topic)),
        (TRACE_CONTEXT, trace_context),
        (BORN_HOST, born_host),
    ] {
        push_property(properties, name, value.unwrap_or_default().as_bytes());
    }

    // Numeric properties. What gRPC calls the recovery duration of an orphaned transaction is the
    // check immunity time in the remoting protocol.
    let immunity_seconds = match &system.orphaned_transaction_recovery_duration {
        Some(immunity) if is_half_message && immunity.seconds > 0 => Some(immunity.seconds),
        _ => None,
    };
    let deliver_at_ms = system.delivery_timestamp.as_ref().map(Timestamp::millis);
    for (name, number) in [
        (property::CHECK_IMMUNITY_TIME_IN_SECONDS, immunity_seconds),
        (property::TIMER_DELIVER_MS, deliver_at_ms),
        (PRIORITY, system.priority.map(i64::from)),
        (BORN_TIMESTAMP, born_timestamp),
    ] {
        if let Some(number) = number {
            push_property(
                properties,
                name,
                itoa::Buffer::new().format(number).as_bytes(),
            );
        }
    }
}

/// Removes the user properties that have reserved names. A message has such properties if an
/// application has consumed it and now resends it. A removed tag or removed keys are moved to the
/// matching field of `system`, unless that field is already set.
///
/// Fails if the message is not a resent one and has one of the [`SENDER_OPTIONS`] as a user
/// property. Each of these reserved names requests a feature, such as a delay, so removing the
/// property would silently ignore the request.
#[cold]
fn drop_reserved(
    user_properties: &mut BTreeMap<String, String>,
    system: &mut SystemProperties,
) -> Result<(), Status> {
    // Brokers add `CLUSTER` to every stored message. So a message that has this property was
    // consumed earlier and is now being resent.
    let was_consumed = user_properties.contains_key(property::CLUSTER);
    if !was_consumed
        && let Some(name) = SENDER_OPTIONS
            .iter()
            .find(|name| user_properties.contains_key(**name))
    {
        return Err(Status::new(
            code::ILLEGAL_MESSAGE_PROPERTY_KEY,
            format!("the property {name:?} is reserved"),
        ));
    }

    if system.tag.is_none() {
        system.tag = user_properties.remove(property::TAGS);
    }
    if system.keys.is_empty()
        && let Some(keys) = user_properties.get(property::KEYS)
    {
        system.keys = keys.split_whitespace().map(str::to_owned).collect();
    }

    user_properties.retain(|name, _| !RESERVED.contains(&&**name));
    Ok(())
}

/// Whether the text has a control character. In the usual case, the text is printable ASCII and is
/// checked without decoding UTF-8.
fn has_control_char(text: &str) -> bool {
    let is_printable_ascii = text
        .bytes()
        .fold(true, |so_far, byte| so_far & matches!(byte, b' '..=b'~'));
    !is_printable_ascii && text.chars().any(char::is_control)
}

pub(super) fn check_lite_topic(config: &BrokerConfig, name: &str) -> Result<(), Status> {
    validate_lite_topic(config, name)
        .map_err(|error| Status::new(code::ILLEGAL_LITE_TOPIC, error.to_string()))
}

/// The message types that a topic accepts, given the value of its `message.type` attribute.
pub(super) fn accepted_message_types(attribute: Option<&str>) -> &'static [i32] {
    match attribute {
        Some("FIFO") => &[message_type::FIFO],
        Some("DELAY") => &[message_type::DELAY],
        Some("TRANSACTION") => &[message_type::TRANSACTION],
        Some("PRIORITY") => &[message_type::PRIORITY],
        Some(lite::MESSAGE_TYPE) => &[message_type::LITE],
        Some("MIXED") => &[
            message_type::NORMAL,
            message_type::FIFO,
            message_type::DELAY,
            message_type::TRANSACTION,
        ],
        _ => &[message_type::NORMAL],
    }
}

/// Returns the delay in ms before each redelivery of a failed message, according to a consumer
/// group's retry policy (upstream `CustomizedRetryPolicy`, `ExponentialRetryPolicy`). Once the list
/// is used up, clients repeat its last delay. Returns `None` if the policy lists no delays. The
/// broker's delay levels apply in that case.
pub(super) fn retry_delays_ms(policy: &serde_json::Value) -> Option<Vec<i64>> {
    const LONGEST_MS: f64 = 2.0 * 3_600_000.0;

    if policy["type"] != "EXPONENTIAL" {
        let entries = policy["customizedRetryPolicy"]["next"].as_array()?;
        let delays: Vec<i64> = entries
            .iter()
            .filter_map(serde_json::Value::as_i64)
            .collect();
        return (!delays.is_empty()).then_some(delays);
    }

    let field = |name: &str, default: f64| {
        let value = policy["exponentialRetryPolicy"][name].as_f64();
        value.unwrap_or(default)
    };
    let max = field("max", LONGEST_MS);
    let multiplier = field("multiplier", 2.0).max(1.0);

    // Multiply the delay until it reaches the maximum.
    let mut delays = vec![field("initial", 5_000.0).min(max)];
    while let Some(last) = delays.last().filter(|last| **last < max)
        && delays.len() < MAX_RETRY_DELAYS
    {
        delays.push((last * multiplier).min(max));
    }
    Some(delays.into_iter().map(|time| time as i64).collect())
}

pub(super) fn failed(status: Status) -> SendResultEntry {
    SendResultEntry {
        status: Some(status),
        ..SendResultEntry::default()
    }
}

impl From<RequestError> for Status {
    fn from(error: RequestError) -> Self {
        let grpc_code = match error.code {
            response_code::SYSTEM_BUSY
            | response_code::FLOW_CONTROL
            | response_code::POLLING_FULL => code::TOO_MANY_REQUESTS,
            response_code::FLUSH_DISK_TIMEOUT => code::MASTER_PERSISTENCE_TIMEOUT,
            response_code::FLUSH_SLAVE_TIMEOUT => code::SLAVE_PERSISTENCE_TIMEOUT,
            response_code::SLAVE_NOT_AVAILABLE | response_code::SERVICE_NOT_AVAILABLE => {
                code::HA_NOT_AVAILABLE
            }
            response_code::MESSAGE_ILLEGAL if error.is_illegal_delivery_time => {
                code::ILLEGAL_DELIVERY_TIME
            }
            response_code::MESSAGE_ILLEGAL | response_code::INVALID_PARAMETER => code::BAD_REQUEST,
            response_code::LMQ_QUOTA_EXCEEDED => code::LITE_TOPIC_QUOTA_EXCEEDED,
            response_code::LITE_SUBSCRIPTION_QUOTA_EXCEEDED => {
                code::LITE_SUBSCRIPTION_QUOTA_EXCEEDED
            }
            response_code::NO_PERMISSION => code::FORBIDDEN,
            response_code::TOPIC_NOT_EXIST => code::TOPIC_NOT_FOUND,
            response_code::SUBSCRIPTION_GROUP_NOT_EXIST => code::CONSUMER_GROUP_NOT_FOUND,
            response_code::SUBSCRIPTION_PARSE_FAILED => code::ILLEGAL_FILTER_EXPRESSION,
            response_code::PULL_NOT_FOUND | response_code::POLLING_TIMEOUT => {
                code::MESSAGE_NOT_FOUND
            }
            _ => code::INTERNAL_SERVER_ERROR,
        };
        Self::new(grpc_code, error.remark)
    }
}

/// The transaction id that gRPC clients get. It consists of the half message's location and its
/// message id.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TransactionId<'a> {
    pub(super) phy_offset: i64,
    pub(super) queue_offset: i64,
    pub(super) message_id: Cow<'a, str>,
}

impl std::fmt::Display for TransactionId<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self {
            phy_offset,
            queue_offset,
            message_id,
        } = self;
        write!(f, "{phy_offset}-{queue_offset}-{message_id}")
    }
}

impl<'a> TransactionId<'a> {
    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        let mut parts = text.splitn(3, '-');
        Some(Self {
            phy_offset: parts.next()?.parse().ok()?,
            queue_offset: parts.next()?.parse().ok()?,
            message_id: parts.next()?.into(),
        })
    }
}

/// Converts milliseconds to a protobuf duration.
pub(super) fn duration(millis: i64) -> message::Duration {
    std::time::Duration::from_millis(millis.unsigned_abs()).into()
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use flate2::Compression;
    use flate2::write::GzEncoder;
    use grpc::message::Resource;
    use protocol::message::find_property;

    use super::*;

    fn validate(message: Message, most: usize) -> Result<(ValidatedGrpcMessage, Vec<u8>), Status> {
        let mut text = b"of the last message".to_vec();
        validate_message("T", message, most, &mut text).map(|sent| (sent, text))
    }

    #[test]
    fn an_empty_optional_field_is_treated_as_absent() {
        let empty = SystemProperties {
            tag: Some(String::new()),
            keys: vec![String::new()],
            message_group: Some(String::new()),
            lite_topic: Some(String::new()),
            trace_context: Some(String::new()),
            ..SystemProperties::default()
        };
        let (sent, text) = validate(message(empty), 100).unwrap();
        let (_, absent) = validate(message(SystemProperties::default()), 100).unwrap();
        assert_eq!(
            (sent.message_type, sent.message_group, text),
            (message_type::NORMAL, None, absent)
        );
    }

    fn message(system: SystemProperties) -> Message {
        Message {
            topic: Some(Resource::named("T")),
            user_properties: BTreeMap::from([("colour".to_owned(), "red".to_owned())]),
            system_properties: Some(SystemProperties {
                message_id: "01ID".to_owned(),
                ..system
            }),
            body: Bytes::from_static(b"body"),
        }
    }

    #[test]
    fn a_message_is_checked_and_gets_the_properties_of_upstream() {
        let sent = validate(
            message(SystemProperties {
                tag: Some("t".to_owned()),
                keys: vec!["a".to_owned(), "b".to_owned()],
                message_group: Some("g".to_owned()),
                ..SystemProperties::default()
            }),
            100,
        )
        .unwrap();
        assert_eq!(
            (sent.0.message_type, &*sent.0.body),
            (message_type::FIFO, &b"body"[..])
        );

        for (name, value) in [
            ("colour", "red"),
            ("UNIQ_KEY", "01ID"),
            ("TAGS", "t"),
            ("KEYS", "a b"),
            ("__SHARDINGKEY", "g"),
            ("PGROUP", "T"),
        ] {
            let found = find_property(&sent.1, name);
            assert_eq!(found, Some(value.as_bytes()), "{name}");
        }

        let wrong = |change: &dyn Fn(&mut Message)| {
            let mut message = message(SystemProperties::default());
            change(&mut message);
            validate(message, 100).unwrap_err().code
        };
        let system = |message: &mut Message| message.system_properties.take().unwrap();
        assert_eq!(wrong(&|m| m.body = Bytes::new()), code::MESSAGE_BODY_EMPTY);
        assert_eq!(
            wrong(&|m| m.body = vec![0; 101].into()),
            code::MESSAGE_BODY_TOO_LARGE
        );
        assert_eq!(
            wrong(&|m| {
                m.user_properties.insert("KEYS".to_owned(), "x".to_owned());
            }),
            code::ILLEGAL_MESSAGE_PROPERTY_KEY
        );
        assert_eq!(
            wrong(&|m| {
                let tag = Some("a|b".to_owned());
                m.system_properties = Some(SystemProperties { tag, ..system(m) });
            }),
            code::ILLEGAL_MESSAGE_TAG
        );
        assert_eq!(
            wrong(&|m| m.system_properties = None),
            code::ILLEGAL_MESSAGE_ID
        );
    }

    #[test]
    fn compressed_bodies_are_stored_plain() {
        let text = b"text ".repeat(100);
        let mut gzip = GzEncoder::new(Vec::new(), Compression::default());
        gzip.write_all(&text).unwrap();
        let sent = Message {
            body: gzip.finish().unwrap().into(),
            ..message(SystemProperties {
                body_encoding: encoding::GZIP,
                ..SystemProperties::default()
            })
        };
        assert_eq!(validate(sent.clone(), 500).unwrap().0.body, text);
        assert_eq!(
            validate(sent, 499).unwrap_err().code,
            code::MESSAGE_BODY_TOO_LARGE
        );
    }

    #[test]
    fn a_compressed_body_may_not_be_longer_than_it_declares() {
        let mut gzip = GzEncoder::new(Vec::new(), Compression::default());
        gzip.write_all(&[7; 500]).unwrap();
        let mut body = gzip.finish().unwrap();
        body.extend(10u32.to_le_bytes());

        let refusal = inflate(&body, 1_000).unwrap_err();
        assert_eq!(refusal.code, code::MESSAGE_CORRUPTED);
    }

    #[test]
    fn a_short_compressed_body_may_have_only_a_few_blocks() {
        for (block_count, is_accepted) in [(1, true), (20, false)] {
            let mut gzip = GzEncoder::new(Vec::new(), Compression::default());
            for _ in 0..block_count {
                gzip.write_all(b"text").unwrap();
                gzip.flush().unwrap();
            }
            let body = gzip.finish().unwrap();
            assert_eq!(inflate(&body, 1_000).is_ok(), is_accepted);
        }
    }

    #[test]
    fn a_transaction_is_found_by_its_id() {
        let id = TransactionId {
            phy_offset: 4_711,
            queue_offset: 3,
            message_id: "01-A".into(),
        };
        let text = id.to_string();
        assert_eq!(TransactionId::parse(&text), Some(id));
        for wrong in ["", "1", "1-2", "x-2-3"] {
            assert_eq!(TransactionId::parse(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn producers_may_set_light_queues_and_the_transaction_check_immunity_time() {
        for name in ["INNER_MULTI_DISPATCH", "CHECK_IMMUNITY_TIME_IN_SECONDS"] {
            let mut message = message(SystemProperties::default());
            message
                .user_properties
                .insert(name.to_owned(), "1".to_owned());
            let sent = validate(message, 100).unwrap();
            assert!(find_property(&sent.1, name).is_some());
        }
    }
}

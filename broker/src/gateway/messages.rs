//! Translates sent messages, codes and ids from gRPC to the broker's forms. Everything here is a
//! function over data.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::Read;

use broker_core::metadata::topic::Topic;
use bytes::Bytes;
use config::broker::BrokerConfig;
use flate2::read::GzDecoder;
use grpc::code;
use grpc::message::{
    self, Message, SendResultEntry, Status, SystemProperties, Timestamp, encoding, message_type,
};
use protocol::message::{property, push_property, sys_flag};
use protocol::placement::queue_of_key;
use protocol::{lite, response_code};

use crate::request_error::RequestError;
use crate::send::put::validate_lite_topic;

/// Limits for the properties of users, as in upstream.
const MAX_PROPERTIES: usize = 128;
const MAX_PROPERTY_BYTES: usize = 16 * 1024;
/// A message group must be shorter than this.
const MAX_GROUP_BYTES: usize = 64;
/// Longest list of delays that is computed. Doubled times reach their limit long before.
pub(super) const MAX_RETRY_DELAYS: usize = 64;

pub(super) const TRACE_CONTEXT: &str = "TRACE_CONTEXT";
pub(super) const BORN_HOST: &str = "__BORNHOST";
const BORN_TIMESTAMP: &str = "BORN_TIMESTAMP";
pub(super) const PRIORITY: &str = "_SYS_MSG_PRIORITY_";

/// Reserved properties with which a sender would ask for something. They are refused in a new
/// message, so that the wish is not ignored. Apache's proxy hands out the sharding key as a user
/// property (`MessageConst.STRING_HASH_SET` lacks it), so that one is only dropped.
const OF_SENDER: &[&str] = &[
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

/// Properties that users cannot set and do not get, in addition to those with their own fields.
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

/// A checked message as the broker stores it.
#[derive(Debug)]
pub(super) struct ValidatedGrpcMessage {
    pub(super) message_id: String,
    /// Never compressed, because some clients cannot read compressed bodies.
    pub(super) body: Bytes,
    pub(super) born_timestamp: i64,
    /// See [`message_type`].
    pub(super) message_type: i32,
    pub(super) message_group: Option<String>,
    pub(super) lite_topic: Option<String>,
}

impl ValidatedGrpcMessage {
    /// The queue of its message group among those of this broker; -1 for any.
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

/// Checks a message in the same order as upstream. `most` is the limit for its body. Its properties
/// replace the content of `text`.
pub(super) fn validate_message(
    topic: &str,
    message: Message,
    most: usize,
    text: &mut Vec<u8>,
) -> Result<ValidatedGrpcMessage, Status> {
    let refuse = |code, text: &str| Err(Status::new(code, text));
    let mut system = message.system_properties.unwrap_or_default();
    let mut users = message.user_properties;
    // Go's client sends what the application has set, also if that is empty.
    for optional in [
        &mut system.tag,
        &mut system.message_group,
        &mut system.lite_topic,
    ] {
        optional.take_if(|text| text.is_empty());
    }
    system.keys.retain(|key| !key.is_empty());
    if message.body.is_empty() {
        return refuse(code::MESSAGE_BODY_EMPTY, "the body of the message is empty");
    }
    let body = match system.body_encoding {
        encoding::GZIP => {
            unpack(GzDecoder::new(&*message.body), most as u64 + 1).map_err(|_| {
                Status::new(
                    code::MESSAGE_CORRUPTED,
                    "the body of the message cannot be decompressed",
                )
            })?
        }
        _ => message.body,
    };
    if body.len() > most {
        return refuse(
            code::MESSAGE_BODY_TOO_LARGE,
            &format!("the body of a message may have {most} bytes"),
        );
    }
    if users.keys().any(|name| RESERVED.contains(&&**name)) {
        drop_reserved(&mut users, &mut system)?;
    }
    let users = &users;
    let own = users.iter().map(|(name, value)| name.len() + value.len());
    let keys = system.keys.iter().map(String::len);
    let tag = system.tag.as_ref().map_or(0, String::len);
    let bytes = own.chain(keys).sum::<usize>() + tag;
    if users.len() > MAX_PROPERTIES || bytes > MAX_PROPERTY_BYTES {
        return refuse(
            code::MESSAGE_PROPERTIES_TOO_LARGE,
            &format!(
                "a message may have {MAX_PROPERTIES} properties with {MAX_PROPERTY_BYTES} bytes"
            ),
        );
    }
    for (name, value) in users {
        if name.is_empty() || is_controlled(name) || is_controlled(value) {
            return refuse(
                code::ILLEGAL_MESSAGE_PROPERTY_KEY,
                &format!("the property {name:?} has no name, or a control character"),
            );
        }
    }
    if let Some(tag) = &system.tag
        && (tag.trim().is_empty() || tag.contains('|') || is_controlled(tag))
    {
        return refuse(
            code::ILLEGAL_MESSAGE_TAG,
            "a tag may not be blank, and may not contain | or control characters",
        );
    }
    if system
        .keys
        .iter()
        .any(|key| key.trim().is_empty() || is_controlled(key))
    {
        return refuse(
            code::ILLEGAL_MESSAGE_KEY,
            "a key may not be blank, and may not contain control characters",
        );
    }
    if let Some(group) = &system.message_group
        && (group.trim().is_empty() || group.len() >= MAX_GROUP_BYTES || is_controlled(group))
    {
        return refuse(
            code::ILLEGAL_MESSAGE_GROUP,
            &format!(
                "a message group must have 1 to {} bytes",
                MAX_GROUP_BYTES - 1
            ),
        );
    }
    if system.message_id.trim().is_empty() || is_controlled(&system.message_id) {
        return refuse(code::ILLEGAL_MESSAGE_ID, "the message has no id");
    }
    let kind = match &system {
        system if system.message_type == message_type::TRANSACTION => message_type::TRANSACTION,
        system if system.delivery_timestamp.is_some() => message_type::DELAY,
        system if system.message_group.is_some() => message_type::FIFO,
        system if system.priority.is_some() => message_type::PRIORITY,
        system if system.lite_topic.is_some() => message_type::LITE,
        _ => message_type::NORMAL,
    };
    if system.priority.is_some_and(|priority| priority < 0) {
        return refuse(code::BAD_REQUEST, "a priority may not be negative");
    }
    text.clear();
    for (name, value) in users {
        push_property(text, name, value.as_bytes());
    }
    let is_half = kind == message_type::TRANSACTION;
    let immunity = system.orphaned_transaction_recovery_duration;
    let immunity = immunity.map(|time| time.seconds).filter(|time| *time > 0);
    let born = system.born_timestamp.as_ref().map(Timestamp::millis);
    let is_clean = |value: &str| !is_controlled(value);
    for (name, value) in [
        (property::UNIQ_KEY, Some(&*system.message_id)),
        (property::TAGS, system.tag.as_deref()),
        (property::KEYS, Some(&*system.keys.join(" "))),
        (property::TRAN_MSG, is_half.then_some("true")),
        (property::SHARDING_KEY, system.message_group.as_deref()),
        (lite::LITE_TOPIC_PROPERTY, system.lite_topic.as_deref()),
        (property::PGROUP, Some(topic)),
        (
            TRACE_CONTEXT,
            system
                .trace_context
                .as_deref()
                .filter(|value| is_clean(value)),
        ),
        (
            BORN_HOST,
            Some(&*system.born_host).filter(|value| is_clean(value)),
        ),
    ] {
        push_property(text, name, value.unwrap_or_default().as_bytes());
    }
    for (name, number) in [
        (
            property::CHECK_IMMUNITY_TIME_IN_SECONDS,
            immunity.filter(|_| is_half),
        ),
        (
            property::TIMER_DELIVER_MS,
            system.delivery_timestamp.as_ref().map(Timestamp::millis),
        ),
        (PRIORITY, system.priority.map(i64::from)),
        (BORN_TIMESTAMP, born),
    ] {
        if let Some(number) = number {
            push_property(text, name, itoa::Buffer::new().format(number).as_bytes());
        }
    }
    Ok(ValidatedGrpcMessage {
        message_id: system.message_id,
        body,
        born_timestamp: born.unwrap_or(0),
        message_type: kind,
        message_group: system.message_group,
        lite_topic: system.lite_topic,
    })
}

/// Removes the reserved properties, which a consumed message has when it is sent on. Its tag and
/// keys move to their fields, unless these are set.
#[cold]
fn drop_reserved(
    users: &mut BTreeMap<String, String>,
    system: &mut SystemProperties,
) -> Result<(), Status> {
    // Brokers add this to every message.
    let was_consumed = users.contains_key(property::CLUSTER);
    let wish = OF_SENDER.iter().find(|name| users.contains_key(**name));
    if let Some(name) = wish.filter(|_| !was_consumed) {
        return Err(Status::new(
            code::ILLEGAL_MESSAGE_PROPERTY_KEY,
            format!("the property {name:?} is reserved"),
        ));
    }
    if system.tag.is_none() {
        system.tag = users.remove(property::TAGS);
    }
    if let Some(keys) = users.get(property::KEYS).filter(|_| system.keys.is_empty()) {
        system.keys = keys.split_whitespace().map(str::to_owned).collect();
    }
    users.retain(|name, _| !RESERVED.contains(&&**name));
    Ok(())
}

/// Whether the text has a control character. Printable ASCII, the usual case, is not decoded.
fn is_controlled(text: &str) -> bool {
    let is_printable = |all, byte| all & matches!(byte, b' '..=b'~');
    !text.bytes().fold(true, is_printable) && text.chars().any(char::is_control)
}

fn unpack(packed: impl Read, most: u64) -> std::io::Result<Bytes> {
    let mut body = Vec::new();
    packed.take(most).read_to_end(&mut body)?;
    Ok(body.into())
}

pub(super) fn check_lite_topic(config: &BrokerConfig, name: &str) -> Result<(), Status> {
    validate_lite_topic(config, name)
        .map_err(|error| Status::new(code::ILLEGAL_LITE_TOPIC, error.to_string()))
}

/// The types of messages that a topic takes, by its attribute `message.type`.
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

/// When a failed message comes again, by a group's retry policy; `None` if the delay levels decide
/// (upstream `CustomizedRetryPolicy`, `ExponentialRetryPolicy`). Clients use the last time for all
/// further attempts.
pub(super) fn retry_times(policy: &serde_json::Value) -> Option<Vec<i64>> {
    const LONGEST_MS: f64 = 2.0 * 3_600_000.0;
    if policy["type"] != "EXPONENTIAL" {
        let next = policy["customizedRetryPolicy"]["next"].as_array()?;
        let next: Vec<i64> = next.iter().filter_map(serde_json::Value::as_i64).collect();
        return (!next.is_empty()).then_some(next);
    }
    let field = |name: &str, default: f64| {
        let value = policy["exponentialRetryPolicy"][name].as_f64();
        value.unwrap_or(default)
    };
    let max = field("max", LONGEST_MS);
    let multiplier = field("multiplier", 2.0).max(1.0);
    let mut next = vec![field("initial", 5_000.0).min(max)];
    while let Some(last) = next.last().filter(|last| **last < max)
        && next.len() < MAX_RETRY_DELAYS
    {
        next.push((last * multiplier).min(max));
    }
    Some(next.into_iter().map(|time| time as i64).collect())
}

pub(super) fn failed(status: Status) -> SendResultEntry {
    SendResultEntry {
        status: Some(status),
        ..SendResultEntry::default()
    }
}

impl From<RequestError> for Status {
    fn from(refused: RequestError) -> Self {
        let translated = match refused.code {
            response_code::SYSTEM_BUSY
            | response_code::FLOW_CONTROL
            | response_code::POLLING_FULL => code::TOO_MANY_REQUESTS,
            response_code::FLUSH_DISK_TIMEOUT => code::MASTER_PERSISTENCE_TIMEOUT,
            response_code::FLUSH_SLAVE_TIMEOUT => code::SLAVE_PERSISTENCE_TIMEOUT,
            response_code::SLAVE_NOT_AVAILABLE | response_code::SERVICE_NOT_AVAILABLE => {
                code::HA_NOT_AVAILABLE
            }
            response_code::MESSAGE_ILLEGAL if refused.is_illegal_delivery_time => {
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
        Self::new(translated, refused.remark)
    }
}

/// Where the half message of a transaction is, and its id.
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

/// A duration in ms for the interface.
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
    fn an_optional_text_that_is_empty_counts_as_absent() {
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
    fn producers_may_name_light_queues_and_the_time_of_the_first_check() {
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

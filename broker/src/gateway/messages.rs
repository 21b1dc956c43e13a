//! Translates messages, codes and handles between gRPC and remoting. Everything here is a function
//! over data.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::Read;

use broker_core::pop::handle::ReceiptHandle;
use broker_core::pop::queue::PopBatchId;
use broker_core::pop::{PopQueueId, PopTopicKind};
use bytes::Bytes;
use flate2::read::GzDecoder;
use grpc::code;
use grpc::message::{
    self, Digest, Message, RecoverOrphanedTransactionCommand, Resource, Status, SystemProperties,
    TelemetryCommand, Timestamp, digest, encoding, message_type,
};
use md5::Digest as _;
use protocol::compression::decompress;
use protocol::header::{CheckTransactionStateRequestHeader, PopMessageResponseHeader};
use protocol::message::{
    MessageId, MessageRecordView, java_string_hash, properties, property, push_property, records,
    sys_flag,
};
use protocol::{RemotingCommand, response_code};

/// Limits for the properties of users, as in upstream.
const MAX_PROPERTIES: usize = 128;
const MAX_PROPERTY_BYTES: usize = 16 * 1024;
/// A message group must be shorter than this.
const MAX_GROUP_BYTES: usize = 64;
/// Limit of a decompressed body. No client sends a longer one.
const MAX_BODY: u64 = 64 << 20;

const TRACE_CONTEXT: &str = "TRACE_CONTEXT";
const BORN_HOST: &str = "__BORNHOST";
const BORN_TIMESTAMP: &str = "BORN_TIMESTAMP";
const PRIORITY: &str = "_SYS_MSG_PRIORITY_";

/// Properties that users cannot set and do not get, in addition to those with their own fields.
const RESERVED: &[&str] = &[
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
    "ARRIVE_TIME",
    "DUP_INFO",
    "EXTEND_UNIQ_INFO",
    "INNER_MULTI_QUEUE_OFFSET",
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
    pub(super) properties: String,
    /// Never compressed, because some clients cannot read compressed bodies.
    pub(super) body: Bytes,
    pub(super) born_timestamp: i64,
    /// See [`message_type`].
    pub(super) kind: i32,
    pub(super) group: Option<String>,
}

/// Checks a message in the same order as upstream. `most` is the limit for its body.
pub(super) fn validate_message(
    topic: &str,
    message: Message,
    most: usize,
) -> Result<ValidatedGrpcMessage, Status> {
    let refuse = |code, text: &str| Err(Status::new(code, text));
    let system = message.system_properties.unwrap_or_default();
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
    let users = &message.user_properties;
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
    let is_controlled = |text: &str| text.chars().any(char::is_control);
    for (name, value) in users {
        if name.is_empty()
            || RESERVED.contains(&&**name)
            || is_controlled(name)
            || is_controlled(value)
        {
            return refuse(
                code::ILLEGAL_MESSAGE_PROPERTY_KEY,
                &format!("the property {name:?} is reserved, or has a control character"),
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
    if system.lite_topic.is_some() {
        return refuse(code::NOT_IMPLEMENTED, "lite topics are not served");
    }
    let kind = match &system {
        system if system.message_type == message_type::TRANSACTION => message_type::TRANSACTION,
        system if system.delivery_timestamp.is_some() => message_type::DELAY,
        system if system.message_group.is_some() => message_type::FIFO,
        system if system.priority.is_some() => message_type::PRIORITY,
        _ => message_type::NORMAL,
    };
    if system.priority.is_some_and(|priority| priority < 0) {
        return refuse(code::BAD_REQUEST, "a priority may not be negative");
    }
    let mut text = Vec::new();
    for (name, value) in users {
        push_property(&mut text, name, value.as_bytes());
    }
    let is_half = kind == message_type::TRANSACTION;
    let immunity = system.orphaned_transaction_recovery_duration;
    let immunity = immunity.map(|time| time.seconds).filter(|time| *time > 0);
    let born = system.born_timestamp.as_ref().map(Timestamp::millis);
    let number = |value: Option<i64>| value.map(|value| value.to_string());
    for (name, value) in [
        (property::UNIQ_KEY, Some(system.message_id.clone())),
        (property::TAGS, system.tag),
        (property::KEYS, Some(system.keys.join(" "))),
        (property::TRAN_MSG, is_half.then(|| "true".to_owned())),
        (
            property::CHECK_IMMUNITY_TIME_IN_SECONDS,
            number(immunity.filter(|_| is_half)),
        ),
        (
            property::TIMER_DELIVER_MS,
            number(system.delivery_timestamp.as_ref().map(Timestamp::millis)),
        ),
        (property::SHARDING_KEY, system.message_group.clone()),
        (PRIORITY, number(system.priority.map(i64::from))),
        (property::PGROUP, Some(topic.to_owned())),
        (TRACE_CONTEXT, system.trace_context),
        (BORN_HOST, Some(system.born_host)),
        (BORN_TIMESTAMP, number(born)),
    ] {
        let value = value.unwrap_or_default();
        if !is_controlled(&value) {
            push_property(&mut text, name, value.as_bytes());
        }
    }
    Ok(ValidatedGrpcMessage {
        message_id: system.message_id,
        properties: String::from_utf8_lossy(&text).into_owned(),
        body,
        born_timestamp: born.unwrap_or(0),
        kind,
        group: system.message_group,
    })
}

fn unpack(packed: impl Read, most: u64) -> std::io::Result<Bytes> {
    let mut body = Vec::new();
    packed.take(most).read_to_end(&mut body)?;
    Ok(body.into())
}

/// The queue of a message group among this many (Guava `Hashing.consistentHash` over Java's hash).
/// It must never change, or the order of a group would be lost.
pub(super) fn queue_of_group(group: &str, queues: i32) -> i32 {
    let mut state = i64::from(java_string_hash(group)).cast_unsigned();
    let mut queue = 0;
    loop {
        state = state
            .wrapping_mul(2_862_933_555_777_941_757)
            .wrapping_add(1);
        let step = ((state >> 33) as i32).wrapping_add(1);
        let next = f64::from(queue + 1) / (f64::from(step) / f64::from(1_u32 << 31));
        let next = next as i32;
        if !(0..queues).contains(&next) {
            return queue;
        }
        queue = next;
    }
}

/// The types of messages that a topic takes, by its attribute `message.type`.
pub(super) fn accepted_message_types(attribute: Option<&str>) -> Vec<i32> {
    match attribute {
        Some("FIFO") => vec![message_type::FIFO],
        Some("DELAY") => vec![message_type::DELAY],
        Some("TRANSACTION") => vec![message_type::TRANSACTION],
        Some("PRIORITY") => vec![message_type::PRIORITY],
        Some("MIXED") => vec![
            message_type::NORMAL,
            message_type::FIFO,
            message_type::DELAY,
            message_type::TRANSACTION,
        ],
        _ => vec![message_type::NORMAL],
    }
}

/// When a failed message comes again, by a group's retry policy; `None` if the delay levels decide
/// (upstream `CustomizedRetryPolicy`, `ExponentialRetryPolicy`). Clients use the last time for all
/// further attempts. All clients know a list, and some know nothing else.
pub(super) fn retry_times(policy: &serde_json::Value) -> Option<Vec<i64>> {
    /// Longest list. Doubled times reach their limit long before.
    const MAX_RETRY_DELAYS: usize = 64;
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
    let (max, multiplier) = (field("max", LONGEST_MS), field("multiplier", 2.0).max(1.0));
    let mut next = vec![field("initial", 5_000.0).min(max)];
    while let Some(last) = next.last().filter(|last| **last < max)
        && next.len() < MAX_RETRY_DELAYS
    {
        next.push((last * multiplier).min(max));
    }
    Some(next.into_iter().map(|time| time as i64).collect())
}

/// The code for a response of the broker.
pub(super) fn status(code: i32, remark: Option<&str>) -> Status {
    let translated = match code {
        response_code::SUCCESS => return Status::ok(),
        response_code::SYSTEM_BUSY | response_code::FLOW_CONTROL | response_code::POLLING_FULL => {
            code::TOO_MANY_REQUESTS
        }
        response_code::FLUSH_DISK_TIMEOUT => code::MASTER_PERSISTENCE_TIMEOUT,
        response_code::FLUSH_SLAVE_TIMEOUT => code::SLAVE_PERSISTENCE_TIMEOUT,
        response_code::SLAVE_NOT_AVAILABLE | response_code::SERVICE_NOT_AVAILABLE => {
            code::HA_NOT_AVAILABLE
        }
        response_code::MESSAGE_ILLEGAL | response_code::INVALID_PARAMETER => code::BAD_REQUEST,
        response_code::NO_PERMISSION => code::FORBIDDEN,
        response_code::TOPIC_NOT_EXIST => code::TOPIC_NOT_FOUND,
        response_code::SUBSCRIPTION_GROUP_NOT_EXIST => code::CONSUMER_GROUP_NOT_FOUND,
        response_code::SUBSCRIPTION_PARSE_FAILED => code::ILLEGAL_FILTER_EXPRESSION,
        response_code::PULL_NOT_FOUND | response_code::POLLING_TIMEOUT => code::MESSAGE_NOT_FOUND,
        _ => code::INTERNAL_SERVER_ERROR,
    };
    Status::new(translated, remark.unwrap_or_default())
}

/// A message that a consumer gets.
pub(super) struct PoppedMessage<'a> {
    pub(super) record: MessageRecordView<'a>,
    pub(super) handle: ReceiptHandle,
    /// How many times it was handed out before.
    pub(super) repeats: i32,
}

/// Entries of a list in the response to a pop: source, queue, and value.
fn entries(list: Option<&str>) -> impl Iterator<Item = (&str, &str, &str)> {
    list.unwrap_or_default().split(';').filter_map(|entry| {
        let mut parts = entry.split(' ');
        Some((parts.next()?, parts.next()?, parts.next()?))
    })
}

/// The messages of a response to POP_MESSAGE. A message from a retry topic has its handle with it.
pub(super) fn popped<'a>(
    response: &'a RemotingCommand,
    broker_name: &str,
) -> Vec<PoppedMessage<'a>> {
    let Ok(header) = response.header::<PopMessageResponseHeader>() else {
        return Vec::new();
    };
    let starts: BTreeMap<i32, i64> = entries(header.start_offset_info.as_deref())
        .filter(|(source, ..)| *source == "0")
        .filter_map(|(_, queue, start)| Some((queue.parse().ok()?, start.parse().ok()?)))
        .collect();
    let repeats: BTreeMap<(&str, &str), i32> = entries(header.order_count_info.as_deref())
        .filter_map(|(source, place, count)| Some(((source, place), count.parse().ok()?)))
        .collect();
    let all = records(&response.body).map_while(Result::ok);
    all.filter_map(|record| {
        let (queue, offset) = (record.queue_id, record.queue_offset);
        let own = record.property(property::POP_CK);
        let own = own.and_then(|text| std::str::from_utf8(text).ok()?.parse().ok());
        let handle: ReceiptHandle = match own {
            Some(handle) => handle,
            None => ReceiptHandle {
                batch: PopBatchId {
                    start: *starts.get(&queue)?,
                    pop_time: header.pop_time,
                },
                invisible_ms: header.invisible_time,
                revive_queue_id: header.revive_qid,
                queue: PopQueueId {
                    source: PopTopicKind::Topic,
                    id: queue,
                },
                broker_name: broker_name.into(),
                offset,
            },
        };
        let source = (handle.queue.source as u8).to_string();
        let place = format!("qo{queue}%{offset}");
        let counted = repeats.get(&(&*source, &*place)).copied();
        Some(PoppedMessage {
            repeats: counted.unwrap_or(record.reconsume_times),
            record,
            handle,
        })
    })
    .collect()
}

/// A stored message as clients get it.
pub(super) fn to_grpc_message(record: &MessageRecordView<'_>) -> Message {
    let mut users = BTreeMap::new();
    let mut own = BTreeMap::new();
    for (name, value) in properties(record.properties) {
        let (name, value) = (
            String::from_utf8_lossy(name),
            String::from_utf8_lossy(value),
        );
        if RESERVED.contains(&&*name) {
            own.insert(name.into_owned(), value.into_owned())
        } else {
            users.insert(name.into_owned(), value.into_owned())
        };
    }
    let (body, body_encoding) = body(record.sys_flag, record.body);
    let mut take = |name| own.remove(name);
    let delivered = take(property::TIMER_DELIVER_MS).and_then(|time| time.parse().ok());
    let message_group = take(property::SHARDING_KEY);
    let priority = take(PRIORITY).and_then(|priority| priority.parse().ok());
    let is_delayed = delivered.is_some() || take(property::DELAY).is_some_and(|level| level != "0");
    let kind = match take(property::TRAN_MSG).as_deref() {
        Some("true") => message_type::TRANSACTION,
        _ if is_delayed => message_type::DELAY,
        _ if message_group.is_some() => message_type::FIFO,
        _ if priority.is_some() => message_type::PRIORITY,
        _ => message_type::NORMAL,
    };
    let keys = take(property::KEYS).unwrap_or_default();
    let system = SystemProperties {
        tag: take(property::TAGS),
        keys: keys.split_whitespace().map(str::to_owned).collect(),
        message_id: take(property::UNIQ_KEY).unwrap_or_else(|| record.message_id().to_string()),
        body_digest: Some(Digest {
            kind: digest::MD5,
            checksum: md5(&body),
        }),
        body_encoding,
        message_type: kind,
        born_timestamp: Some(Timestamp::of_millis(record.born_timestamp)),
        born_host: take(BORN_HOST).unwrap_or_else(|| record.born_host.ip().to_string()),
        store_timestamp: Some(Timestamp::of_millis(record.store_timestamp)),
        store_host: record.store_host.to_string(),
        delivery_timestamp: delivered.map(Timestamp::of_millis),
        queue_id: record.queue_id,
        queue_offset: Some(record.queue_offset),
        message_group,
        priority,
        trace_context: take(TRACE_CONTEXT),
        ..SystemProperties::default()
    };
    Message {
        topic: Some(Resource::named(record.topic_str())),
        user_properties: users,
        system_properties: Some(system),
        body,
    }
}

/// The digest with which Java's, Go's, Python's and Node's clients check a body. Node's needs one.
fn md5(body: &[u8]) -> String {
    let mut text = String::with_capacity(32);
    for byte in md5::Md5::digest(body) {
        let _ = write!(text, "{byte:02X}");
    }
    text
}

/// The body for a consumer, and its [`encoding`]. Not all gRPC clients can read what remoting
/// producers compress, so it is decompressed here. If that fails, it is marked `GZIP`, as upstream
/// marks every compression, so that no application takes it for the content.
fn body(flags: i32, stored: &[u8]) -> (Bytes, i32) {
    if flags & sys_flag::COMPRESSED == 0 {
        return (Bytes::copy_from_slice(stored), encoding::IDENTITY);
    }
    match decompress(flags, stored, MAX_BODY + 1) {
        Ok(content) if content.len() as u64 <= MAX_BODY => (content.into(), encoding::IDENTITY),
        _ => (Bytes::copy_from_slice(stored), encoding::GZIP),
    }
}

/// Where the half message of a transaction is, and its id.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TransactionId<'a> {
    pub(super) log_offset: i64,
    pub(super) queue_offset: i64,
    pub(super) message_id: Cow<'a, str>,
}

impl std::fmt::Display for TransactionId<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self {
            log_offset,
            queue_offset,
            message_id,
        } = self;
        write!(f, "{log_offset}-{queue_offset}-{message_id}")
    }
}

impl<'a> TransactionId<'a> {
    pub(super) fn parse(text: &'a str) -> Option<Self> {
        let mut parts = text.splitn(3, '-');
        Some(Self {
            log_offset: parts.next()?.parse().ok()?,
            queue_offset: parts.next()?.parse().ok()?,
            message_id: parts.next()?.into(),
        })
    }

    /// From the response to a send.
    pub(super) fn of_send(msg_id: &str, queue_offset: i64, message_id: &'a str) -> Option<Self> {
        Some(Self {
            log_offset: MessageId::parse(msg_id)?.offset,
            queue_offset,
            message_id: message_id.into(),
        })
    }
}

/// Asks a producer what became of a transaction, from a CHECK_TRANSACTION_STATE.
pub(super) fn transaction_check_command(asked: &RemotingCommand) -> Option<TelemetryCommand> {
    let header: CheckTransactionStateRequestHeader = asked.header().ok()?;
    let record = MessageRecordView::parse(&asked.body).ok()?;
    let message = to_grpc_message(&record);
    let system = message.system_properties.as_ref()?;
    let transaction = TransactionId {
        log_offset: header.commit_log_offset,
        queue_offset: header.tran_state_table_offset,
        message_id: (&*system.message_id).into(),
    };
    let transaction_id = transaction.to_string();
    Some(TelemetryCommand {
        status: Some(Status::ok()),
        recover_orphaned_transaction_command: Some(RecoverOrphanedTransactionCommand {
            message: Some(message),
            transaction_id,
        }),
        ..TelemetryCommand::default()
    })
}

/// A duration in ms for the interface.
pub(super) fn duration(millis: i64) -> message::Duration {
    std::time::Duration::from_millis(millis.unsigned_abs()).into()
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use flate2::Compression;
    use flate2::write::{GzEncoder, ZlibEncoder};
    use protocol::message::{MessageRecord, find_property};

    use super::*;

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
    fn a_group_stays_in_the_queue_where_upstream_puts_it() {
        for (group, queue) in [
            ("a", 0),
            ("group-0", 1),
            ("group-1", 7),
            ("group-2", 0),
            ("group-3", 6),
            ("order-1", 3),
            ("order-2", 2),
        ] {
            assert_eq!(queue_of_group(group, 8), queue, "{group}");
            assert_eq!(queue_of_group(group, 1), 0);
        }
    }

    #[test]
    fn a_message_is_checked_and_gets_the_properties_of_upstream() {
        let sent = validate_message(
            "T",
            message(SystemProperties {
                tag: Some("t".to_owned()),
                keys: vec!["a".to_owned(), "b".to_owned()],
                message_group: Some("g".to_owned()),
                ..SystemProperties::default()
            }),
            100,
        )
        .unwrap();
        assert_eq!((sent.kind, &*sent.body), (message_type::FIFO, &b"body"[..]));
        for (name, value) in [
            ("colour", "red"),
            ("UNIQ_KEY", "01ID"),
            ("TAGS", "t"),
            ("KEYS", "a b"),
            ("__SHARDINGKEY", "g"),
            ("PGROUP", "T"),
        ] {
            let found = find_property(sent.properties.as_bytes(), name);
            assert_eq!(found, Some(value.as_bytes()), "{name}");
        }
        let wrong = |change: &dyn Fn(&mut Message)| {
            let mut message = message(SystemProperties::default());
            change(&mut message);
            validate_message("T", message, 100).unwrap_err().code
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
    fn compressed_bodies_are_stored_and_delivered_plain() {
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
        assert_eq!(validate_message("T", sent.clone(), 500).unwrap().body, text);
        assert_eq!(
            validate_message("T", sent, 499).unwrap_err().code,
            code::MESSAGE_BODY_TOO_LARGE
        );
        let mut zlib = ZlibEncoder::new(Vec::new(), Compression::default());
        zlib.write_all(&text).unwrap();
        let host = "10.0.0.1:10911".parse().unwrap();
        let mut bytes = Vec::new();
        MessageRecord {
            queue_id: 1,
            flag: 0,
            queue_offset: 2,
            physical_offset: 3,
            sys_flag: sys_flag::COMPRESSED,
            born_timestamp: 1_500,
            born_host: host,
            store_timestamp: 2_500,
            store_host: host,
            reconsume_times: 0,
            prepared_transaction_offset: 0,
            body: &zlib.finish().unwrap(),
            topic: b"T",
            properties: b"TAGS\x01t\x02colour\x01red\x02UNIQ_KEY\x01ID\x02CLUSTER\x01c\x02",
        }
        .encode(&mut bytes)
        .unwrap();
        let got = to_grpc_message(&MessageRecordView::parse(&bytes).unwrap());
        assert_eq!(got.body, text);
        assert_eq!(got.user_properties.len(), 1);
        let system = got.system_properties.unwrap();
        assert_eq!(
            (&*system.message_id, system.tag.as_deref()),
            ("ID", Some("t"))
        );
        let born = system.born_timestamp.unwrap();
        assert_eq!((born.seconds, born.nanos), (1, 500_000_000));
        assert_eq!(md5(b"abc"), "900150983CD24FB0D6963F7D28E17F72");
    }

    #[test]
    fn a_transaction_is_found_by_its_id() {
        let id = TransactionId {
            log_offset: 4_711,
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
            let sent = validate_message("T", message, 100).unwrap();
            assert!(find_property(sent.properties.as_bytes(), name).is_some());
        }
    }

    #[test]
    fn every_compression_is_undone_or_marked() {
        use base64::Engine as _;
        // From the compressors of the Java client 5.3.3: LZ4, ZSTD, zlib.
        for (flags, recorded) in [
            (
                0x101,
                "BCJNGGBwczYAAACfYW4gb3JkZXIgCQD//////////////////////////////////////////////ypQcmRlciAAAAAA",
            ),
            (0x201, "KLUv/QBYjAAASGFuIG9yZGVyIAEAHIN8OQIBAAA="),
            (
                0x301,
                "eF7txrEJADAIALBXfE3QVcH/h/5Rkik5sVd9kSIiIiIiIiIiIiIiIiIiIiIi/+YB30FgrQ==",
            ),
        ] {
            let stored = base64::prelude::BASE64_STANDARD.decode(recorded).unwrap();
            let content = Bytes::from("an order ".repeat(1000));
            assert_eq!(body(flags, &stored), (content, encoding::IDENTITY));
            for (flags, stored) in [(flags, &stored[..20]), (0x401, &stored)] {
                assert_eq!(
                    body(flags, stored),
                    (Bytes::copy_from_slice(stored), encoding::GZIP)
                );
            }
        }
    }
}

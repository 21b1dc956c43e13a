//! The binary encoding of messages: records (as stored in the CommitLog and sent in pull
//! responses), properties, message ids, hashes and batch bodies.
//!
//! The functions in this module borrow their input bytes, and check every length field.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use super::DecodeError;

/// Magic of a record whose topic length takes one byte.
pub const MAGIC_V1: i32 = 0xDAA3_20A7_u32 as i32;
/// Magic of a record whose topic length takes two bytes.
pub const MAGIC_V2: i32 = 0xDAA3_20AB_u32 as i32;
/// Magic number of the blank record that fills the end of a file.
pub const MAGIC_BLANK: i32 = 0xCBD4_3194_u32 as i32;

/// Maximum length in bytes of the topic name in a V1 record. V1 stores this length in a signed
/// byte.
pub const MAX_V1_TOPIC: usize = 127;
/// Maximum length in bytes of a record's encoded properties. A record stores this length in a
/// signed 16-bit field.
pub const MAX_PROPERTIES: usize = i16::MAX as usize;

/// Bits of `sysFlag`.
pub mod sys_flag {
    /// The producer compressed the body.
    pub const COMPRESSED: i32 = 0x1;
    /// The topic's filter type is `MULTI_TAG`.
    pub const MULTI_TAGS: i32 = 0x2;
    /// Transaction state of a half message.
    pub const TRANSACTION_PREPARED: i32 = 0x4;
    /// Transaction state of a committed message.
    pub const TRANSACTION_COMMIT: i32 = 0x8;
    /// Transaction state after a rollback: both state bits are set.
    pub const TRANSACTION_ROLLBACK: i32 = 0xC;
    /// Both transaction bits; 0 means no transaction.
    pub const TRANSACTION_MASK: i32 = 0xC;
    /// The producer's address has 16 bytes instead of 4.
    pub const BORN_HOST_V6: i32 = 0x10;
    /// The broker's address has 16 bytes instead of 4.
    pub const STORE_HOST_V6: i32 = 0x20;
    /// The client must split the record into the messages of its batch.
    pub const NEED_UNWRAP: i32 = 0x40;
    /// The body holds a whole batch that is stored as one record.
    pub const INNER_BATCH: i32 = 0x80;
    /// The bits that hold the compression type: 1 is LZ4, 2 is ZSTD, 3 is ZLIB. Old clients leave
    /// the type at 0, and compress with ZLIB.
    pub const COMPRESSION_MASK: i32 = 0x700;
}

/// Bits of a pull's `sysFlag`.
pub mod pull_sys_flag {
    /// The pull also commits `commitOffset`.
    pub const COMMIT_OFFSET: i32 = 1;
    /// The broker may hold the pull until a message arrives (long polling).
    pub const SUSPEND: i32 = 2;
    /// The header carries the subscription expression.
    pub const SUBSCRIPTION: i32 = 4;
    /// The subscription filters messages with a Java class, which is a legacy feature.
    pub const CLASS_FILTER: i32 = 8;
    /// The sender is a lite pull consumer.
    pub const LITE_PULL: i32 = 16;
}

/// Names of message properties.
pub mod property {
    /// Keys for the index, separated by spaces.
    pub const KEYS: &str = "KEYS";
    /// The tag that subscriptions filter by.
    pub const TAGS: &str = "TAGS";
    /// `false` if the broker may respond without waiting for the flush and for replication.
    pub const WAIT: &str = "WAIT";
    /// The delay level of a message. Levels start at 1, and 0 means no delay.
    pub const DELAY: &str = "DELAY";
    /// The topic that a retried message was first sent to.
    pub const RETRY_TOPIC: &str = "RETRY_TOPIC";
    /// Destination topic of a message that waits in a system topic.
    pub const REAL_TOPIC: &str = "REAL_TOPIC";
    /// Destination queue id of a message that waits in a system topic.
    pub const REAL_QID: &str = "REAL_QID";
    /// `true` for a transactional message.
    pub const TRAN_MSG: &str = "TRAN_MSG";
    /// The producer group that the broker asks for the state of this message's transaction.
    pub const PGROUP: &str = "PGROUP";
    /// The queue's minimum offset, added by the client after a pull.
    pub const MIN_OFFSET: &str = "MIN_OFFSET";
    /// The queue's maximum offset, added by the client after a pull.
    pub const MAX_OFFSET: &str = "MAX_OFFSET";
    /// Legacy application field of upstream's `Message`.
    pub const BUYER_ID: &str = "BUYER_ID";
    /// The id that a retried message had when it was first delivered.
    pub const ORIGIN_MESSAGE_ID: &str = "ORIGIN_MESSAGE_ID";
    /// Legacy marker that upstream reserves as a system property.
    pub const TRANSFER_FLAG: &str = "TRANSFER_FLAG";
    /// Legacy marker that upstream reserves as a system property.
    pub const CORRECTION_FLAG: &str = "CORRECTION_FLAG";
    /// Legacy marker that upstream reserves as a system property.
    pub const MQ2_FLAG: &str = "MQ2_FLAG";
    /// The retry count of a message. The client sets this property when it sends the message to the
    /// retry topic itself.
    pub const RECONSUME_TIME: &str = "RECONSUME_TIME";
    /// The broker's `regionId`.
    pub const MSG_REGION: &str = "MSG_REGION";
    /// Tells the client whether the broker has message tracing enabled.
    pub const TRACE_ON: &str = "TRACE_ON";
    /// The message id that the producer generated.
    pub const UNIQ_KEY: &str = "UNIQ_KEY";
    /// The maximum number of retries, as set by the client. A message that has used up its retries
    /// goes to the dead-letter queue.
    pub const MAX_RECONSUME_TIMES: &str = "MAX_RECONSUME_TIMES";
    /// When the client began to consume the message, in milliseconds since the epoch.
    pub const CONSUME_START_TIME: &str = "CONSUME_START_TIME";
    /// In a copy of a half message: the queue offset of the original half message.
    pub const TRAN_PREPARED_QUEUE_OFFSET: &str = "TRAN_PREPARED_QUEUE_OFFSET";
    /// The number of times that the broker has asked the producer for the state of the transaction.
    pub const TRANSACTION_CHECK_TIMES: &str = "TRANSACTION_CHECK_TIMES";
    /// The minimum age of a half message, in seconds, before the broker first checks the state of
    /// its transaction.
    pub const CHECK_IMMUNITY_TIME_IN_SECONDS: &str = "CHECK_IMMUNITY_TIME_IN_SECONDS";
    /// A copy of the `UNIQ_KEY` property. RocketMQ 5.x adds it to half messages.
    pub const TRANSACTION_ID: &str = "__transactionId__";
    /// The instance (namespace) that the message belongs to.
    pub const INSTANCE_ID: &str = "INSTANCE_ID";
    /// Matches a reply message to its request message.
    pub const CORRELATION_ID: &str = "CORRELATION_ID";
    /// Id of the client that waits for the reply.
    pub const MESSAGE_REPLY_TO_CLIENT: &str = "REPLY_TO_CLIENT";
    /// How long the requester waits for a reply, in milliseconds.
    pub const MESSAGE_TTL: &str = "TTL";
    /// When the broker forwarded a reply, in milliseconds since the epoch.
    pub const PUSH_REPLY_TIME: &str = "PUSH_REPLY_TIME";
    /// Cluster name of the broker that received the message.
    pub const CLUSTER: &str = "CLUSTER";
    /// `reply` for a reply message.
    pub const MESSAGE_TYPE: &str = "MSG_TYPE";
    /// The receipt handle that a consumer uses to acknowledge a popped message.
    pub const POP_CK: &str = "POP_CK";
    /// The message group of a FIFO message. Messages of the same group are delivered in order.
    pub const SHARDING_KEY: &str = "__SHARDINGKEY";
    /// Upstream's optional checksum over the record, including its properties.
    pub const CRC32: &str = "__CRC32#";
    /// Number of messages in an inner batch.
    pub const INNER_NUM: &str = "INNER_NUM";
    /// Queue offset of the first message of an inner batch.
    pub const INNER_BASE: &str = "INNER_BASE";
    /// Delivery time in milliseconds since the epoch.
    pub const TIMER_DELIVER_MS: &str = "TIMER_DELIVER_MS";
    /// Relative delivery time in seconds.
    pub const TIMER_DELAY_SEC: &str = "TIMER_DELAY_SEC";
    /// Relative delivery time in milliseconds.
    pub const TIMER_DELAY_MS: &str = "TIMER_DELAY_MS";
    /// The topic that a dead letter came from.
    pub const DLQ_ORIGIN_TOPIC: &str = "DLQ_ORIGIN_TOPIC";
    /// The id that a message had before it became a dead letter.
    pub const DLQ_ORIGIN_MESSAGE_ID: &str = "DLQ_ORIGIN_MESSAGE_ID";
}

/// A decoded message record that borrows its body, topic and properties from the encoded bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageRecordView<'a> {
    /// [`MAGIC_V1`], or [`MAGIC_V2`] if the topic's length takes two bytes.
    pub magic: i32,
    /// Stored checksum of the body; see [`Self::crc_ok`].
    pub body_crc: i32,
    /// Index of the queue within its topic on one broker, from 0.
    pub queue_id: i32,
    /// Application-defined value that the broker does not interpret.
    pub flag: i32,
    /// Position in the queue, counted in messages.
    pub queue_offset: i64,
    /// Byte position of the record in the commit log.
    pub physical_offset: i64,
    /// Bits of [`crate::message::sys_flag`].
    pub sys_flag: i32,
    /// Creation time by the producer's clock, in milliseconds since the epoch.
    pub born_timestamp: i64,
    /// The producer's address as the broker saw it.
    pub born_host: SocketAddr,
    /// Time of the append, in milliseconds since the epoch.
    pub store_timestamp: i64,
    /// Advertised address of the broker that stores the message.
    pub store_host: SocketAddr,
    /// Number of retries so far; 0 for a new message.
    pub reconsume_times: i32,
    /// If this record commits or rolls back a transaction, the commit log position of the
    /// transaction's half message. Otherwise 0.
    pub prepared_transaction_offset: i64,
    /// The payload as the producer sent it.
    pub body: &'a [u8],
    /// The topic name, normally UTF-8.
    pub topic: &'a [u8],
    /// Pairs of the form `name 0x01 value`, separated by `0x02`.
    pub properties: &'a [u8],
    /// Length of the whole record.
    pub size: usize,
}

/// Reads big-endian fields from the beginning of a slice.
struct BigEndianSliceReader<'a>(&'a [u8]);

impl<'a> BigEndianSliceReader<'a> {
    fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let (value, rest) = self.0.split_first_chunk().ok_or(DecodeError::Truncated)?;
        self.0 = rest;
        Ok(*value)
    }

    fn i32(&mut self) -> Result<i32, DecodeError> {
        self.array().map(i32::from_be_bytes)
    }

    fn i64(&mut self) -> Result<i64, DecodeError> {
        self.array().map(i64::from_be_bytes)
    }

    /// Reads `length` bytes. The caller passes `None` if the length field was negative, which
    /// results in an error.
    fn bytes(&mut self, length: Option<usize>) -> Result<&'a [u8], DecodeError> {
        let (value, rest) = length
            .and_then(|length| self.0.split_at_checked(length))
            .ok_or(DecodeError::Truncated)?;
        self.0 = rest;
        Ok(value)
    }

    fn host(&mut self, is_ipv6: bool) -> Result<SocketAddr, DecodeError> {
        let ip = if is_ipv6 {
            IpAddr::V6(Ipv6Addr::from(self.array::<16>()?))
        } else {
            IpAddr::V4(Ipv4Addr::from(self.array::<4>()?))
        };
        // The port field has four bytes, but real ports fit into two. Larger values are truncated,
        // as by a cast in Java.
        Ok(SocketAddr::new(ip, self.i32()? as u16))
    }
}

impl<'a> MessageRecordView<'a> {
    /// Parses the record at the beginning of `bytes`. The CRC is not checked, see
    /// [`MessageRecordView::crc_ok`].
    ///
    /// # Errors
    ///
    /// If the record is truncated, or its magic number or size is wrong.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        // A record begins with its total size, which includes the four bytes of the size field.
        let size = usize::try_from(BigEndianSliceReader(bytes).i32()?)
            .map_err(|_| DecodeError::Truncated)?;
        let mut fields = BigEndianSliceReader(bytes.get(4..size).ok_or(DecodeError::Truncated)?);
        let magic = fields.i32()?;
        if magic != MAGIC_V1 && magic != MAGIC_V2 {
            return Err(DecodeError::Magic(magic));
        }

        let body_crc = fields.i32()?;
        let queue_id = fields.i32()?;
        let flag = fields.i32()?;
        let queue_offset = fields.i64()?;
        let physical_offset = fields.i64()?;
        let sys_flag = fields.i32()?;
        let born_timestamp = fields.i64()?;
        let born_host = fields.host(sys_flag & sys_flag::BORN_HOST_V6 != 0)?;
        let store_timestamp = fields.i64()?;
        let store_host = fields.host(sys_flag & sys_flag::STORE_HOST_V6 != 0)?;
        let reconsume_times = fields.i32()?;
        let prepared_transaction_offset = fields.i64()?;

        // Body, topic and properties are each preceded by their length, and together must fill the
        // rest of the record exactly. A negative length becomes `None`, which `fields.bytes`
        // rejects.
        let body_length = usize::try_from(fields.i32()?).ok();
        let body = fields.bytes(body_length)?;
        let topic_length = if magic == MAGIC_V1 {
            usize::from(fields.array::<1>()?[0])
        } else {
            usize::from(u16::from_be_bytes(fields.array()?))
        };
        let topic = fields.bytes(Some(topic_length))?;
        let properties_length = usize::try_from(i16::from_be_bytes(fields.array()?)).ok();
        let properties = fields.bytes(properties_length)?;
        if !fields.0.is_empty() {
            return Err(DecodeError::RecordSize(size));
        }

        Ok(Self {
            magic,
            body_crc,
            queue_id,
            flag,
            queue_offset,
            physical_offset,
            sys_flag,
            born_timestamp,
            born_host,
            store_timestamp,
            store_host,
            reconsume_times,
            prepared_transaction_offset,
            body,
            topic,
            properties,
            size,
        })
    }

    /// Whether the body matches its stored checksum.
    pub fn crc_ok(&self) -> bool {
        self.body_crc == body_crc(self.body)
    }

    /// The topic as text, with invalid UTF-8 replaced.
    pub fn topic_str(&self) -> std::borrow::Cow<'a, str> {
        String::from_utf8_lossy(self.topic)
    }

    /// The value of a property.
    pub fn property(&self, name: &str) -> Option<&'a [u8]> {
        find_property(self.properties, name)
    }

    /// Returns the message id, which encodes the broker's address and the message's position in the
    /// commit log.
    pub fn message_id(&self) -> MessageId {
        MessageId {
            host: self.store_host,
            phy_offset: self.physical_offset,
        }
    }
}

/// Iterates over the records in a pull response. Stops after the first malformed record.
pub fn records(bytes: &[u8]) -> impl Iterator<Item = Result<MessageRecordView<'_>, DecodeError>> {
    let mut rest = bytes;
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let record = MessageRecordView::parse(rest);
        rest = match &record {
            Ok(record) => &rest[record.size..],
            Err(_) => &[],
        };
        Some(record)
    })
}

/// The content of a record to encode. The encoder computes the sizes, the CRC and the IPv6 bits of
/// `sys_flag`.
#[derive(Clone, Copy, Debug)]
pub struct MessageRecord<'a> {
    /// Index of the queue within its topic on one broker, from 0.
    pub queue_id: i32,
    /// Application-defined value that the broker does not interpret.
    pub flag: i32,
    /// Position in the queue, counted in messages.
    pub queue_offset: i64,
    /// Byte position of the record in the commit log.
    pub physical_offset: i64,
    /// Bits of [`crate::message::sys_flag`].
    pub sys_flag: i32,
    /// Creation time by the producer's clock, in milliseconds since the epoch.
    pub born_timestamp: i64,
    /// The producer's address as the broker saw it.
    pub born_host: SocketAddr,
    /// Time of the append, in milliseconds since the epoch.
    pub store_timestamp: i64,
    /// Advertised address of the broker that stores the message.
    pub store_host: SocketAddr,
    /// Number of retries so far; 0 for a new message.
    pub reconsume_times: i32,
    /// If this record commits or rolls back a transaction, the commit log position of the
    /// transaction's half message. Otherwise 0.
    pub prepared_transaction_offset: i64,
    /// The payload as the producer sent it.
    pub body: &'a [u8],
    /// The topic name, normally UTF-8.
    pub topic: &'a [u8],
    /// Pairs of the form `name 0x01 value`, separated by `0x02`.
    pub properties: &'a [u8],
}

impl<'a> From<&MessageRecordView<'a>> for MessageRecord<'a> {
    fn from(record: &MessageRecordView<'a>) -> Self {
        Self {
            queue_id: record.queue_id,
            flag: record.flag,
            queue_offset: record.queue_offset,
            physical_offset: record.physical_offset,
            sys_flag: record.sys_flag,
            born_timestamp: record.born_timestamp,
            born_host: record.born_host,
            store_timestamp: record.store_timestamp,
            store_host: record.store_host,
            reconsume_times: record.reconsume_times,
            prepared_transaction_offset: record.prepared_transaction_offset,
            body: record.body,
            topic: record.topic,
            properties: record.properties,
        }
    }
}

/// Why a message does not fit into a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MessageRecordEncodeError {
    /// The topic name is longer than 65,535 bytes. Holds the length of the name.
    #[error("topic of {0} bytes is too long")]
    Topic(usize),
    /// The encoded properties are longer than 32,767 bytes. Holds their length.
    #[error("properties of {0} bytes are too long")]
    Properties(usize),
    /// The body is so long that the total size of the record overflows an `i32`. Holds the length
    /// of the body.
    #[error("body of {0} bytes is too long")]
    Body(usize),
}

fn host_len(host: SocketAddr) -> usize {
    if host.is_ipv4() { 8 } else { 20 }
}

impl MessageRecord<'_> {
    /// Length of the encoded record.
    pub fn encoded_len(&self) -> usize {
        let topic_width = if self.topic.len() > MAX_V1_TOPIC {
            2
        } else {
            1
        };

        // The fixed-width fields take 74 bytes, not counting the two host addresses and the length
        // field of the topic.
        74 + host_len(self.born_host)
            + host_len(self.store_host)
            + self.body.len()
            + topic_width
            + self.topic.len()
            + self.properties.len()
    }

    /// Appends the record to `out` in the CommitLog format, which [`MessageRecordView::parse`]
    /// reads.
    ///
    /// # Errors
    ///
    /// If topic, properties or body are too long for their length fields.
    pub fn encode(&self, out: &mut Vec<u8>) -> Result<(), MessageRecordEncodeError> {
        if self.topic.len() > usize::from(u16::MAX) {
            return Err(MessageRecordEncodeError::Topic(self.topic.len()));
        }
        if self.properties.len() > MAX_PROPERTIES {
            return Err(MessageRecordEncodeError::Properties(self.properties.len()));
        }
        let size = i32::try_from(self.encoded_len())
            .map_err(|_| MessageRecordEncodeError::Body(self.body.len()))?;

        // Readers learn the width of each host field from the IPv6 bits of the sys flag. Derive
        // these bits from the addresses, so that they always match.
        let mut encoded_sys_flag =
            self.sys_flag & !(sys_flag::BORN_HOST_V6 | sys_flag::STORE_HOST_V6);
        if self.born_host.is_ipv6() {
            encoded_sys_flag |= sys_flag::BORN_HOST_V6;
        }
        if self.store_host.is_ipv6() {
            encoded_sys_flag |= sys_flag::STORE_HOST_V6;
        }

        out.reserve(size as usize);
        out.extend_from_slice(&size.to_be_bytes());
        // The magic number tells readers whether the topic's length takes one byte or two.
        let has_long_topic = self.topic.len() > MAX_V1_TOPIC;
        let magic = if has_long_topic { MAGIC_V2 } else { MAGIC_V1 };
        out.extend_from_slice(&magic.to_be_bytes());
        out.extend_from_slice(&body_crc(self.body).to_be_bytes());
        out.extend_from_slice(&self.queue_id.to_be_bytes());
        out.extend_from_slice(&self.flag.to_be_bytes());
        out.extend_from_slice(&self.queue_offset.to_be_bytes());
        out.extend_from_slice(&self.physical_offset.to_be_bytes());
        out.extend_from_slice(&encoded_sys_flag.to_be_bytes());
        out.extend_from_slice(&self.born_timestamp.to_be_bytes());
        put_host(out, self.born_host);
        out.extend_from_slice(&self.store_timestamp.to_be_bytes());
        put_host(out, self.store_host);
        out.extend_from_slice(&self.reconsume_times.to_be_bytes());
        out.extend_from_slice(&self.prepared_transaction_offset.to_be_bytes());

        // Body, topic and properties are each preceded by their length.
        out.extend_from_slice(&(self.body.len() as i32).to_be_bytes());
        out.extend_from_slice(self.body);
        if has_long_topic {
            out.extend_from_slice(&(self.topic.len() as u16).to_be_bytes());
        } else {
            out.push(self.topic.len() as u8);
        }
        out.extend_from_slice(self.topic);
        out.extend_from_slice(&(self.properties.len() as u16).to_be_bytes());
        out.extend_from_slice(self.properties);

        Ok(())
    }
}

fn put_host(out: &mut Vec<u8>, host: SocketAddr) {
    match host.ip() {
        IpAddr::V4(ip) => out.extend_from_slice(&ip.octets()),
        IpAddr::V6(ip) => out.extend_from_slice(&ip.octets()),
    }
    out.extend_from_slice(&i32::from(host.port()).to_be_bytes());
}

/// Returns the 31-bit CRC of a body. Message records and broker registrations both use this
/// checksum.
pub fn body_crc(body: &[u8]) -> i32 {
    (crc32fast::hash(body) & 0x7FFF_FFFF) as i32
}

/// Separates a property's name from its value.
pub const NAME_VALUE_SEPARATOR: u8 = 1;
/// Ends a property. This separator may be missing after the last property.
pub const PROPERTY_SEPARATOR: u8 = 2;

/// Returns the position of the first separator (byte 1 or 2) at or after `position`, or the length
/// of `text` if there is none. Properties are short, so this loop is faster than calling a search
/// function.
#[inline]
pub fn next_separator(text: &[u8], mut position: usize) -> usize {
    const ONE_IN_EACH_BYTE: u64 = u64::from_ne_bytes([0x01; 8]);
    const HIGH_BITS: u64 = u64::from_ne_bytes([0x80; 8]);

    // Scan eight bytes at a time.
    while let Some(chunk) = text.get(position..).and_then(<[u8]>::first_chunk) {
        let word = u64::from_le_bytes(*chunk);
        // Mark each byte below 3 by its high bit. Subtracting 3 sets the high bit of such a byte, and
        // `!word` excludes the bytes whose high bit was set before. Only the first mark is reliable,
        // because the subtraction's borrow can also mark later bytes.
        let marks = word.wrapping_sub(3 * ONE_IN_EACH_BYTE) & !word & HIGH_BITS;
        if marks == 0 {
            position += 8;
            continue;
        }

        // The first marked byte is 0, 1 or 2. A zero byte is not a separator, so the scan continues
        // after it.
        position += (marks.trailing_zeros() / 8) as usize;
        if text[position] != 0 {
            return position;
        }
        position += 1;
    }

    // Fewer than eight bytes remain.
    let rest = text.get(position..).unwrap_or_default();
    let is_separator = |byte: &u8| matches!(*byte, NAME_VALUE_SEPARATOR | PROPERTY_SEPARATOR);
    rest.iter()
        .position(is_separator)
        .map_or(text.len(), |index| position + index)
}

/// Iterates over the names and values of encoded properties, in order. Like upstream, it skips
/// entries without a separator or with an empty value.
pub fn properties(text: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    text.split(|&byte| byte == PROPERTY_SEPARATOR)
        .filter_map(|entry| {
            let separator_index = memchr::memchr(NAME_VALUE_SEPARATOR, entry)?;
            let value = &entry[separator_index + 1..];
            (!value.is_empty()).then_some((&entry[..separator_index], value))
        })
}

/// Returns the value of the property `name`. If the name occurs several times, the last value wins,
/// as in a Java map.
pub fn find_property<'a>(text: &'a [u8], name: &str) -> Option<&'a [u8]> {
    properties(text)
        .filter(|(entry_name, _)| *entry_name == name.as_bytes())
        .last()
        .map(|(_, value)| value)
}

/// A precompiled search for one property in the properties of many messages.
#[derive(Debug)]
pub struct MessagePropertyFinder(memchr::memmem::Finder<'static>);

impl MessagePropertyFinder {
    /// Creates a finder for the property `name`, which must not contain separators.
    pub fn new(name: &str) -> Self {
        let entry = [name.as_bytes(), &[NAME_VALUE_SEPARATOR]].concat();
        Self(memchr::memmem::Finder::new(&entry).into_owned())
    }

    /// Returns the same as [`find_property`], but faster.
    pub fn find<'a>(&self, text: &'a [u8]) -> Option<&'a [u8]> {
        let mut last_value = None;
        let mut rest = text;
        while let Some(index) = self.0.find(rest) {
            let match_start = text.len() - rest.len() + index;
            rest = &rest[index + self.0.needle().len()..];

            // The search can also match the end of a longer name, or a part of a value. A match is
            // the wanted property only if it is at the start of an entry.
            let starts_entry = match_start == 0 || text[match_start - 1] == PROPERTY_SEPARATOR;
            if starts_entry {
                let end = memchr::memchr(PROPERTY_SEPARATOR, rest).unwrap_or(rest.len());
                let (value, after_value) = rest.split_at(end);
                rest = after_value;
                if !value.is_empty() {
                    last_value = Some(value);
                }
            }
        }
        last_value
    }
}

/// Appends a property to `text`. If the last property in `text` lacks its separator, the separator
/// is added first. A property with an empty value is not written, because readers would ignore it.
pub fn push_property(text: &mut Vec<u8>, name: &str, value: &[u8]) {
    if value.is_empty() {
        return;
    }
    if text.last().is_some_and(|&last| last != PROPERTY_SEPARATOR) {
        text.push(PROPERTY_SEPARATOR);
    }
    text.extend_from_slice(name.as_bytes());
    text.push(NAME_VALUE_SEPARATOR);
    text.extend_from_slice(value);
    text.push(PROPERTY_SEPARATOR);
}

/// Removes every entry with this name and keeps the others unchanged.
pub fn remove_property(text: &mut Vec<u8>, name: &str) {
    if find_property(text, name).is_none() {
        return;
    }

    let other_entries: Vec<u8> = text
        .split(|&byte| byte == PROPERTY_SEPARATOR)
        .filter(|entry| {
            !entry.is_empty()
                && entry.split(|&byte| byte == NAME_VALUE_SEPARATOR).next() != Some(name.as_bytes())
        })
        .flat_map(|entry| entry.iter().copied().chain([PROPERTY_SEPARATOR]))
        .collect();
    *text = other_entries;
}

/// Sets a property; replaces it if it exists.
pub fn set_property(text: &mut Vec<u8>, name: &str, value: &[u8]) {
    remove_property(text, name);
    push_property(text, name, value);
}

/// Java's `String.hashCode`, which uses UTF-16 code units.
pub fn java_string_hash(text: &str) -> i32 {
    if text.is_ascii() {
        return text.bytes().fold(0i32, |hash, byte| {
            hash.wrapping_mul(31).wrapping_add(byte.into())
        });
    }
    text.encode_utf16().fold(0i32, |hash, unit| {
        hash.wrapping_mul(31).wrapping_add(unit.into())
    })
}

/// Returns the tags code for a ConsumeQueue entry. The code is the hash of the `TAGS` property, or
/// 0 if the message has no tags.
pub fn tags_code(tags: Option<&[u8]>) -> i64 {
    match tags {
        Some(tags) if !tags.is_empty() => java_string_hash(&String::from_utf8_lossy(tags)).into(),
        _ => 0,
    }
}

/// A message id. It consists of the broker's address and the position of the message in that
/// broker's commit log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct MessageId {
    /// Advertised address of the broker that stores the message.
    pub host: SocketAddr,
    /// Byte position of the record in the commit log.
    pub phy_offset: i64,
}

/// A buffer that is large enough for the text form of any message id.
pub type MessageIdBuffer = [u8; 56];

impl MessageId {
    /// Writes the text form without allocating memory: 32 or 56 upper-case hexadecimal digits.
    pub fn format(self, buffer: &mut MessageIdBuffer) -> &str {
        const HEX: &[u8; 16] = b"0123456789ABCDEF";
        let mut length = 0;
        let mut put_hex = |bytes: &[u8]| {
            for byte in bytes {
                buffer[length] = HEX[usize::from(byte >> 4)];
                buffer[length + 1] = HEX[usize::from(byte & 15)];
                length += 2;
            }
        };

        match self.host.ip() {
            IpAddr::V4(ip) => put_hex(&ip.octets()),
            IpAddr::V6(ip) => put_hex(&ip.octets()),
        }
        put_hex(&i32::from(self.host.port()).to_be_bytes());
        put_hex(&self.phy_offset.to_be_bytes());
        std::str::from_utf8(&buffer[..length]).unwrap_or_default()
    }

    /// Parses the text form, in any letter case.
    pub fn parse(text: &str) -> Option<Self> {
        let digits = text.as_bytes();
        let mut bytes = [0; 28];
        let length = match digits.len() {
            32 => 16,
            56 => 28,
            _ => return None,
        };

        let (pairs, _) = digits.as_chunks::<2>();
        for (byte, pair) in bytes.iter_mut().zip(pairs) {
            let high = (pair[0] as char).to_digit(16)?;
            let low = (pair[1] as char).to_digit(16)?;
            *byte = (high << 4 | low) as u8;
        }

        let mut fields = BigEndianSliceReader(&bytes[..length]);
        Some(Self {
            host: fields.host(length == 28).ok()?,
            phy_offset: fields.i64().ok()?,
        })
    }
}

impl fmt::Display for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.format(&mut [0; 56]))
    }
}

/// One message in the body of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchMessage<'a> {
    /// Application-defined value that the broker does not interpret.
    pub flag: i32,
    /// The payload as the producer sent it.
    pub body: &'a [u8],
    /// Pairs of the form `name 0x01 value`, separated by `0x02`.
    pub properties: &'a [u8],
}

/// Iterates over the messages in a batch body (request 320), and stops after the first malformed
/// message.
///
/// Some clients write a wrong value into the total size field of an entry. Like upstream, this
/// function ignores that field, and relies on the length fields of the body and the properties.
pub fn batch_messages(body: &[u8]) -> impl Iterator<Item = Result<BatchMessage<'_>, DecodeError>> {
    let mut fields = BigEndianSliceReader(body);
    std::iter::from_fn(move || {
        if fields.0.is_empty() {
            return None;
        }
        let message = batch_message(&mut fields);
        if message.is_err() {
            fields.0 = &[];
        }
        Some(message)
    })
}

fn batch_message<'a>(
    fields: &mut BigEndianSliceReader<'a>,
) -> Result<BatchMessage<'a>, DecodeError> {
    let _total_size = fields.i32()?;
    let _magic = fields.i32()?;
    let _crc = fields.i32()?;
    let flag = fields.i32()?;
    let body_length = usize::try_from(fields.i32()?).ok();
    let body = fields.bytes(body_length)?;
    let properties_length = usize::try_from(i16::from_be_bytes(fields.array()?)).ok();
    let properties = fields.bytes(properties_length)?;
    Ok(BatchMessage {
        flag,
        body,
        properties,
    })
}

/// Appends a message to the body of a batch.
///
/// # Errors
///
/// If properties or body are too long for their length fields.
pub fn push_batch_message(
    out: &mut Vec<u8>,
    message: &BatchMessage<'_>,
) -> Result<(), MessageRecordEncodeError> {
    if message.properties.len() > MAX_PROPERTIES {
        return Err(MessageRecordEncodeError::Properties(
            message.properties.len(),
        ));
    }

    // The fixed-width fields take 22 bytes: size, magic number, CRC, flag and the two lengths.
    let size = i32::try_from(22 + message.body.len() + message.properties.len())
        .map_err(|_| MessageRecordEncodeError::Body(message.body.len()))?;

    out.extend_from_slice(&size.to_be_bytes());
    out.extend_from_slice(&[0; 8]); // The magic number and the CRC, which readers ignore.
    out.extend_from_slice(&message.flag.to_be_bytes());
    out.extend_from_slice(&(message.body.len() as i32).to_be_bytes());
    out.extend_from_slice(message.body);
    out.extend_from_slice(&(message.properties.len() as u16).to_be_bytes());
    out.extend_from_slice(message.properties);
    Ok(())
}

#[cfg(test)]
mod tests;

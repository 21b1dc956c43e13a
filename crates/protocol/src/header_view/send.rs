//! The headers of send requests and their responses, read and written without maps or allocations.

use std::borrow::Cow;
use std::num::NonZeroU32;

use bytes::{BufMut, BytesMut};

use super::send_cache::SendHeaderCacheHit;
use crate::ext::{CustomHeaderError, parse_bool};
use crate::frame::{
    FLAG_RESPONSE, FixedHeaderFields, FrameHeaderWriter, SerializeType, end_frame, put_int,
    put_json_str,
};
use crate::text::{EscapedHeaderText, int_field};
use crate::{LanguageCode, RemotingHeaderView, VERSION, request_code};

/// The header of a send request. Requests 310, 320 and 325 use single letters as field names.
/// Requests 10 and 324 use full names.
#[derive(Clone, Debug, Default)]
pub struct SendHeader<'a> {
    /// Name of the sender's group, not yet unescaped.
    pub producer_group: EscapedHeaderText<'a>,
    /// Full topic name, including any namespace or retry prefix.
    pub topic: Cow<'a, str>,
    /// Template for creating the topic automatically, normally `TBW102`.
    pub default_topic: EscapedHeaderText<'a>,
    /// Number of queues requested for an automatically created topic.
    pub default_topic_queue_nums: i32,
    /// Index of the queue within its topic on one broker, from 0.
    pub queue_id: i32,
    /// Bits of [`crate::message::sys_flag`].
    pub sys_flag: i32,
    /// Creation time by the producer's clock, in milliseconds since the epoch.
    pub born_timestamp: i64,
    /// Application-defined value that the broker does not interpret.
    pub flag: i32,
    /// The message's properties, still with their JSON escapes. [`EscapedHeaderText::append_to`]
    /// decodes them directly into the record.
    pub properties: EscapedHeaderText<'a>,
    /// Number of retries so far; 0 for a new message.
    pub reconsume_times: i32,
    /// The client's `unitMode` setting.
    pub unit_mode: bool,
    /// The maximum number of retries that the client allows before the message goes to the
    /// dead-letter queue.
    pub max_reconsume_times: Option<i32>,
    /// Whether the body holds several messages.
    pub batch: bool,
    /// The broker that the client addresses; older clients send none.
    pub broker_name: Option<Cow<'a, str>>,
    /// Set if this header was found in the connection's cache of earlier send headers.
    pub(super) cache_hit: Option<SendHeaderCacheHit<'a>>,
}

/// Whether requests with this code use single letters as field names.
pub(super) fn uses_short_field_names(code: i32) -> bool {
    matches!(
        code,
        request_code::SEND_MESSAGE_V2
            | request_code::SEND_BATCH_MESSAGE
            | request_code::SEND_REPLY_MESSAGE_V2
    )
}

/// Returns the one-letter name of a field of [`SendHeader`], or `None` for an unknown field.
#[inline]
pub(super) fn short_field_name(has_short_names: bool, name: &[u8]) -> Option<u8> {
    match (has_short_names, name) {
        (true, [letter @ b'a'..=b'n']) => Some(*letter),
        (true, _) => None,
        (false, name) => Some(match name {
            b"producerGroup" => b'a',
            b"topic" => b'b',
            b"defaultTopic" => b'c',
            b"defaultTopicQueueNums" => b'd',
            b"queueId" => b'e',
            b"sysFlag" => b'f',
            b"bornTimestamp" => b'g',
            b"flag" => b'h',
            b"properties" => b'i',
            b"reconsumeTimes" => b'j',
            b"unitMode" => b'k',
            b"maxReconsumeTimes" => b'l',
            b"batch" => b'm',
            b"brokerName" => b'n',
            _ => return None,
        }),
    }
}

impl<'a> SendHeader<'a> {
    /// Reads the header from a view. Only `topic` and `queueId` are required; other missing fields
    /// default to zero or empty.
    ///
    /// # Errors
    ///
    /// If a required field is missing or a value does not fit its type.
    pub fn parse(view: &RemotingHeaderView<'a>) -> Result<Self, CustomHeaderError> {
        // Each connection caches a parsed send header. If this header matches the cached one, it
        // needs no parsing.
        if let Some(header) = view
            .send_cache_hit
            .and_then(SendHeaderCacheHit::send_header)
        {
            return Ok(header);
        }

        // Full field names are mapped to the one-letter names of SEND_MESSAGE_V2, so that one
        // `match` serves both forms.
        let has_short_names = uses_short_field_names(view.code);
        let mut header = SendHeader::default();
        let mut topic = None;
        let mut queue_id = None;
        for (key, value) in view.ext() {
            let Some(letter) = short_field_name(has_short_names, key.bytes) else {
                continue;
            };
            match letter {
                b'a' => header.producer_group = value,
                b'b' => topic = Some(value.to_cow()),
                b'c' => header.default_topic = value,
                b'd' => {
                    header.default_topic_queue_nums = int_field("defaultTopicQueueNums", value)?
                }
                b'e' => queue_id = Some(int_field("queueId", value)?),
                b'f' => header.sys_flag = int_field("sysFlag", value)?,
                b'g' => header.born_timestamp = int_field("bornTimestamp", value)?,
                b'h' => header.flag = int_field("flag", value)?,
                b'i' => header.properties = value,
                b'j' => header.reconsume_times = int_field("reconsumeTimes", value)?,
                b'k' => header.unit_mode = parse_bool(value.bytes),
                b'l' => header.max_reconsume_times = Some(int_field("maxReconsumeTimes", value)?),
                b'm' => header.batch = parse_bool(value.bytes),
                b'n' => header.broker_name = Some(value.to_cow()),
                _ => {}
            }
        }

        header.topic = topic.ok_or_else(|| CustomHeaderError::missing("topic"))?;
        header.queue_id = queue_id.ok_or_else(|| CustomHeaderError::missing("queueId"))?;
        Ok(header)
    }

    /// Appends the message's properties to `out` as UTF-8 text. If this header was found in the
    /// connection's cache of send headers, returns the *layout id* of the properties.
    ///
    /// If two messages of one connection have the same layout id, they have the same properties at
    /// the same positions. The values are equal too, except those of UNIQ_KEY, KEYS and TAGS.
    pub fn append_properties(&self, out: &mut Vec<u8>) -> Option<NonZeroU32> {
        match self.cache_hit {
            Some(hit) => Some(hit.append_properties(out)),
            None => {
                self.properties.append_to(out);
                None
            }
        }
    }
}

/// A response to a send.
#[derive(Clone, Copy, Debug)]
pub struct SendResponse<'a> {
    /// Request id within a connection, which the response repeats.
    pub opaque: i32,
    /// Header format of the request, which the response uses too.
    pub serialize_type: SerializeType,
    /// A [`crate::response_code`].
    pub code: i32,
    /// Free text, usually the reason for an error.
    pub remark: Option<&'a str>,
    /// Offset message id in hexadecimal; for a batch, the ids separated by commas.
    pub msg_id: &'a str,
    /// The queue that received the message.
    pub queue_id: i32,
    /// Queue offset of the message, or of the first one of a batch.
    pub queue_offset: i64,
    /// Id by which the producer refers to the transaction; omitted if `None`.
    pub transaction_id: Option<&'a str>,
    /// The handle with which the producer can recall the message. Only a message with a delivery
    /// time has one.
    pub recall_handle: Option<&'a str>,
    /// The broker's `regionId`.
    pub region: &'a str,
    /// Tells the client whether the broker has message tracing enabled.
    pub trace_on: bool,
}

/// Encodes the response to a send, and appends it to `out`. The fields `region` and `trace_on` are
/// always included, because Java clients fail without them.
pub fn encode_send_response(out: &mut BytesMut, response: &SendResponse<'_>) {
    let mut frame = FrameHeaderWriter::begin(
        out,
        response.serialize_type,
        &FixedHeaderFields {
            code: response.code,
            language: LanguageCode::Java,
            version: VERSION,
            opaque: response.opaque,
            flag: FLAG_RESPONSE,
            remark: response.remark,
        },
    );

    frame.text("MSG_REGION", response.region);
    frame.text("TRACE_ON", if response.trace_on { "true" } else { "false" });
    frame.text("msgId", response.msg_id);
    frame.int("queueId", response.queue_id);
    frame.int("queueOffset", response.queue_offset);
    if let Some(id) = response.transaction_id {
        frame.text("transactionId", id);
    }
    if let Some(handle) = response.recall_handle {
        frame.text("recallHandle", handle);
    }

    frame.end(0);
}

/// A template for the most frequent response: a JSON response to a successful send of one message.
/// The template holds the parts that are the same in all such responses of a broker, so that they
/// are encoded only once.
#[derive(Clone, Debug)]
pub struct SendResponseTemplate {
    /// The bytes of the frame before the value of `opaque`. They begin with room for the length
    /// fields.
    bytes_before_opaque: Vec<u8>,
    /// The bytes of the frame between the value of `opaque` and the message's log position. That
    /// position is the last part of the message id.
    bytes_before_offset: Vec<u8>,
}

/// A stack buffer for the end of a response. Appending each piece to the output buffer instead
/// would cost a capacity check and a call.
struct SendResponseSuffixBuffer {
    bytes: [u8; Self::LONGEST],
    len: usize,
}

impl SendResponseSuffixBuffer {
    /// The maximum length of the end of a response: 16 hexadecimal digits, two numbers, and the
    /// text around them.
    const LONGEST: usize = 96;

    #[inline]
    fn put(&mut self, piece: &[u8]) {
        self.bytes[self.len..self.len + piece.len()].copy_from_slice(piece);
        self.len += piece.len();
    }
}

impl SendResponseTemplate {
    /// Creates the response template of a broker. `host` is the broker's address and port in
    /// upper-case hexadecimal digits. Every message id begins with this text.
    pub fn new(host: &str, region: &str, trace_on: bool) -> Self {
        let mut before_offset = BytesMut::new();
        before_offset.put_slice(b",\"serializeTypeCurrentRPC\":\"JSON\",\"version\":");
        put_int(&mut before_offset, VERSION);
        before_offset.put_slice(b",\"extFields\":{\"MSG_REGION\":");
        put_json_str(&mut before_offset, region);
        before_offset.put_slice(b",\"TRACE_ON\":");
        put_json_str(&mut before_offset, if trace_on { "true" } else { "false" });
        before_offset.put_slice(b",\"msgId\":\"");
        before_offset.put_slice(host.as_bytes());

        Self {
            bytes_before_opaque:
                b"\0\0\0\0\0\0\0\0{\"code\":0,\"flag\":1,\"language\":\"JAVA\",\"opaque\":".to_vec(),
            bytes_before_offset: before_offset.to_vec(),
        }
    }

    /// Appends to `out` the send response for the message at `phy_offset`. `self` holds the bytes
    /// that all responses share. Only four values differ between responses: the opaque, the end of
    /// the message id, the queue id and the queue offset.
    pub fn encode(
        &self,
        out: &mut BytesMut,
        opaque: i32,
        phy_offset: u64,
        queue_id: i32,
        queue_offset: i64,
    ) {
        const HEX: &[u8; 16] = b"0123456789ABCDEF";

        let start = out.len();
        out.put_slice(&self.bytes_before_opaque);
        put_int(out, opaque);
        out.put_slice(&self.bytes_before_offset);

        // Assemble the rest of the JSON header on the stack, and append it to `out` in one step.
        let mut tail = SendResponseSuffixBuffer {
            bytes: [0; SendResponseSuffixBuffer::LONGEST],
            len: 0,
        };

        // The message id ends with `phy_offset` as 16 hexadecimal digits, most significant first.
        let digit = |index: usize| HEX[(phy_offset >> (60 - 4 * index)) as usize & 0xF];
        tail.put(&std::array::from_fn::<u8, 16, _>(digit));
        tail.put(b"\",\"queueId\":\"");
        tail.put(itoa::Buffer::new().format(queue_id).as_bytes());
        tail.put(b"\",\"queueOffset\":\"");
        tail.put(itoa::Buffer::new().format(queue_offset).as_bytes());
        tail.put(b"\"}}");

        out.put_slice(&tail.bytes[..tail.len]);
        let body_len = 0;
        end_frame(out, start, SerializeType::Json, body_len);
    }
}

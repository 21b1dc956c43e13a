//! Parses pull requests and encodes pull responses without building a map of ext fields.

use std::borrow::Cow;

use bytes::BytesMut;

use super::ext::CustomHeaderError;
use super::frame::{FLAG_RESPONSE, FixedHeaderFields, FrameHeaderWriter, SerializeType};
use super::text::int_field;
use super::{LanguageCode, RemotingHeaderView, VERSION};

/// Header of PULL_MESSAGE (11) and LITE_PULL_MESSAGE (361).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PullHeader<'a> {
    /// Name of the consumer group, including any namespace.
    pub consumer_group: Cow<'a, str>,
    /// Full topic name, including any namespace or retry prefix.
    pub topic: Cow<'a, str>,
    /// Index of the queue within its topic on one broker, from 0.
    pub queue_id: i32,
    /// Queue offset of the first message to read.
    pub queue_offset: i64,
    /// Upper limit for the number of messages returned.
    pub max_msg_nums: i32,
    /// Bits of [`crate::message::pull_sys_flag`].
    pub sys_flag: i32,
    /// Consumer offset to store if the `COMMIT_OFFSET` bit is set.
    pub commit_offset: i64,
    /// How long the broker may hold the pull, in milliseconds. Applies only if `sys_flag` has the
    /// `SUSPEND` bit.
    pub suspend_timeout_millis: i64,
    /// Filter expression, used if the `SUBSCRIPTION` bit is set.
    pub subscription: Option<Cow<'a, str>>,
    /// Version of the subscription: the client's time in milliseconds since the epoch.
    pub sub_version: i64,
    /// `TAG` or `SQL92`; `None` means `TAG`.
    pub expression_type: Option<Cow<'a, str>>,
    /// Size limit for the returned messages; older clients send none.
    pub max_msg_bytes: Option<i32>,
    /// The broker that the client addresses; older clients send none.
    pub broker_name: Option<Cow<'a, str>>,
}

impl<'a> PullHeader<'a> {
    /// Parses the header. Group, topic, queue id and queue offset are required; other missing
    /// fields default to zero or `None`.
    ///
    /// # Errors
    ///
    /// If a required field is missing or a value does not fit its type.
    pub fn parse(view: &RemotingHeaderView<'a>) -> Result<Self, CustomHeaderError> {
        let mut header = PullHeader {
            consumer_group: Cow::Borrowed(""),
            topic: Cow::Borrowed(""),
            queue_id: 0,
            queue_offset: 0,
            max_msg_nums: 0,
            sys_flag: 0,
            commit_offset: 0,
            suspend_timeout_millis: 0,
            subscription: None,
            sub_version: 0,
            expression_type: None,
            max_msg_bytes: None,
            broker_name: None,
        };

        // The required fields are collected separately, so that a missing one can be reported.
        let mut group = None;
        let mut topic = None;
        let mut queue_id = None;
        let mut queue_offset = None;
        for (key, value) in view.ext() {
            match key.bytes {
                b"consumerGroup" => group = Some(value.to_cow()),
                b"topic" => topic = Some(value.to_cow()),
                b"queueId" => queue_id = Some(int_field("queueId", value)?),
                b"queueOffset" => queue_offset = Some(int_field("queueOffset", value)?),
                b"maxMsgNums" => header.max_msg_nums = int_field("maxMsgNums", value)?,
                b"sysFlag" => header.sys_flag = int_field("sysFlag", value)?,
                b"commitOffset" => header.commit_offset = int_field("commitOffset", value)?,
                b"suspendTimeoutMillis" => {
                    header.suspend_timeout_millis = int_field("suspendTimeoutMillis", value)?;
                }
                b"subscription" => header.subscription = Some(value.to_cow()),
                b"subVersion" => header.sub_version = int_field("subVersion", value)?,
                b"expressionType" => header.expression_type = Some(value.to_cow()),
                b"maxMsgBytes" => header.max_msg_bytes = Some(int_field("maxMsgBytes", value)?),
                b"bname" => header.broker_name = Some(value.to_cow()),
                _ => {}
            }
        }

        header.consumer_group = group.ok_or_else(|| CustomHeaderError::missing("consumerGroup"))?;
        header.topic = topic.ok_or_else(|| CustomHeaderError::missing("topic"))?;
        header.queue_id = queue_id.ok_or_else(|| CustomHeaderError::missing("queueId"))?;
        header.queue_offset =
            queue_offset.ok_or_else(|| CustomHeaderError::missing("queueOffset"))?;
        Ok(header)
    }
}

/// A response to a pull, without its body.
#[derive(Clone, Copy, Debug)]
pub struct OutgoingPullResponseHeader<'a> {
    /// Request id within a connection, which the response repeats.
    pub opaque: i32,
    /// Header format of the request, which the response uses too.
    pub serialize_type: SerializeType,
    /// A [`crate::response_code`].
    pub code: i32,
    /// The name of the store's status (`FOUND`, `OFFSET_RESET`, …), as in upstream's remark.
    pub remark: Option<&'a str>,
    /// The broker to pull from next; 0 is the master.
    pub suggest_which_broker_id: i64,
    /// Queue offset at which the next read should start.
    pub next_begin_offset: i64,
    /// Offset of the oldest message that the queue still has.
    pub min_offset: i64,
    /// Offset after the newest message of the queue.
    pub max_offset: i64,
    /// The bits of upstream's `TopicSysFlag`. The value 1 marks a unit topic, and 2 marks a topic
    /// that has a unit subscription.
    pub topic_sys_flag: i32,
    /// Flag bits of the consumer group (5.x); usually 0.
    pub group_sys_flag: i32,
}

/// Appends a response to a pull, without its body. The caller then appends exactly `body_len` bytes
/// of records.
pub fn encode_pull_response(
    out: &mut BytesMut,
    response: &OutgoingPullResponseHeader<'_>,
    body_len: usize,
) {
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

    frame.int("groupSysFlag", response.group_sys_flag);
    frame.int("maxOffset", response.max_offset);
    frame.int("minOffset", response.min_offset);
    frame.int("nextBeginOffset", response.next_begin_offset);
    frame.int("suggestWhichBrokerId", response.suggest_which_broker_id);
    frame.int("topicSysFlag", response.topic_sys_flag);
    frame.end(body_len);
}

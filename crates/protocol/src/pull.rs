//! Pulls and their responses, read and written without a map.

use std::borrow::Cow;

use bytes::BytesMut;

use super::ext::HeaderError;
use super::frame::{FLAG_RESPONSE, FixedHeaderFields, FrameWriter, SerializeType};
use super::text::int_field;
use super::{HeaderView, LanguageCode, VERSION};

/// Header of PULL_MESSAGE (11) and LITE_PULL_MESSAGE (361).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PullHeader<'a> {
    pub consumer_group: Cow<'a, str>,
    pub topic: Cow<'a, str>,
    pub queue_id: i32,
    pub queue_offset: i64,
    pub max_msg_nums: i32,
    pub sys_flag: i32,
    pub commit_offset: i64,
    pub suspend_timeout_millis: i64,
    pub subscription: Option<Cow<'a, str>>,
    pub sub_version: i64,
    pub expression_type: Option<Cow<'a, str>>,
    pub max_msg_bytes: Option<i32>,
    pub broker_name: Option<Cow<'a, str>>,
}

impl<'a> PullHeader<'a> {
    /// Group, topic, queue and offset are required. Other missing fields count as zero.
    pub fn parse(view: &HeaderView<'a>) -> Result<Self, HeaderError> {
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
        let (mut group, mut topic, mut queue_id, mut queue_offset) = (None, None, None, None);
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
        header.consumer_group = group.ok_or_else(|| HeaderError::missing("consumerGroup"))?;
        header.topic = topic.ok_or_else(|| HeaderError::missing("topic"))?;
        header.queue_id = queue_id.ok_or_else(|| HeaderError::missing("queueId"))?;
        header.queue_offset = queue_offset.ok_or_else(|| HeaderError::missing("queueOffset"))?;
        Ok(header)
    }
}

/// A response to a pull, without its body.
#[derive(Clone, Copy, Debug)]
pub struct PullResponse<'a> {
    pub opaque: i32,
    pub serialize_type: SerializeType,
    pub code: i32,
    /// Like upstream, the remark is the name of the store's status (`FOUND`, `OFFSET_RESET`, …).
    pub remark: Option<&'a str>,
    pub suggest_which_broker_id: i64,
    pub next_begin_offset: i64,
    pub min_offset: i64,
    pub max_offset: i64,
    pub topic_sys_flag: i32,
    pub group_sys_flag: i32,
}

/// Appends a response to a pull, without its body. The caller then appends exactly `body_len` bytes
/// of records.
pub fn encode_pull_response(out: &mut BytesMut, response: &PullResponse<'_>, body_len: usize) {
    let mut frame = FrameWriter::begin(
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

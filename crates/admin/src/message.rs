//! Stored messages on one broker.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use protocol::body::*;
use protocol::compression::{DecompressError, decompress};
use protocol::header::*;
use protocol::message::{MessageRecordView, property, records, sys_flag};
use protocol::trace::{self, TraceRecord};
use protocol::{RemotingCommand, request_code, response_code};

use crate::client::{AdminClient, header, request};
use crate::error::{AdminError, Result};
use crate::names::TOOLS_GROUP;

/// The maximum size of a decompressed body, in bytes. Longer bodies are truncated.
pub const MAX_CONTENT: u64 = 64 * 1024 * 1024;
/// The maximum body size of a trace message, in bytes. Clients send up to 128 KB.
const MAX_TRACE_CONTENT: u64 = 1024 * 1024;

/// A stored message that owns its data, for use in tools.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MessageExt {
    /// The topic in which the message is stored.
    pub topic: String,
    /// The number of the queue on its broker.
    pub queue_id: i32,
    /// The position in the queue.
    pub queue_offset: i64,
    /// The position in the CommitLog.
    pub physical_offset: i64,
    /// The offset message id, which encodes `store_host` and `physical_offset`.
    pub msg_id: String,
    /// A number whose meaning the application defines.
    pub flag: i32,
    /// Bits of [`sys_flag`].
    pub sys_flag: i32,
    /// When the message was sent, in milliseconds since the epoch.
    pub born_timestamp: i64,
    /// The producer's address.
    pub born_host: SocketAddr,
    /// When the message was stored, in milliseconds since the epoch.
    pub store_timestamp: i64,
    /// The broker's address.
    pub store_host: SocketAddr,
    /// How many times the consumption of the message has failed.
    pub reconsume_times: i32,
    /// The checksum of the body.
    pub body_crc: i32,
    /// The length of the whole record.
    pub size: usize,
    /// The body as it is stored; see [`MessageExt::content`].
    pub body: Vec<u8>,
    /// System and user properties.
    pub properties: BTreeMap<String, String>,
}

impl MessageExt {
    /// The id that the producer gave the message, or else its offset id.
    pub fn unique_id(&self) -> &str {
        self.properties
            .get(property::UNIQ_KEY)
            .unwrap_or(&self.msg_id)
    }

    /// Returns the body, decompressed if necessary and truncated to `max_bytes`.
    ///
    /// # Errors
    ///
    /// Fails if the body is corrupted or its compression type is unknown.
    pub fn content(&self, max_bytes: u64) -> std::result::Result<Cow<'_, [u8]>, DecompressError> {
        if self.sys_flag & sys_flag::COMPRESSED == 0 {
            let max_bytes = usize::try_from(max_bytes).unwrap_or(usize::MAX);
            return Ok(Cow::Borrowed(&self.body[..self.body.len().min(max_bytes)]));
        }
        decompress(self.sys_flag, &self.body, max_bytes).map(Cow::Owned)
    }

    /// Decodes this trace message, and returns the trace records in it that are about the message
    /// `msg_id`. In each returned record, the client host is set to the host that sent the trace
    /// message.
    pub fn trace_records(&self, msg_id: &str) -> Vec<TraceRecord> {
        let content = self.content(MAX_TRACE_CONTENT).unwrap_or_default();
        let mut records = trace::decode(&String::from_utf8_lossy(&content));
        records.retain(|record| record.msg_id == msg_id);
        for record in &mut records {
            record.client_host = self.born_host.ip().to_string();
        }
        records
    }
}

impl From<&MessageRecordView<'_>> for MessageExt {
    fn from(record: &MessageRecordView<'_>) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Self {
            topic: text(record.topic),
            queue_id: record.queue_id,
            queue_offset: record.queue_offset,
            physical_offset: record.physical_offset,
            msg_id: record.message_id().to_string(),
            flag: record.flag,
            sys_flag: record.sys_flag,
            born_timestamp: record.born_timestamp,
            born_host: record.born_host,
            store_timestamp: record.store_timestamp,
            store_host: record.store_host,
            reconsume_times: record.reconsume_times,
            body_crc: record.body_crc,
            size: record.size,
            body: record.body.to_vec(),
            properties: protocol::message::properties(record.properties)
                .map(|(name, value)| (text(name), text(value)))
                .collect(),
        }
    }
}

/// The property in which a [`MessageKeyQuery`] looks for its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageKeyKind {
    /// One of `KEYS`.
    Key,
    /// The id that the producer gave the message.
    UniqueKey,
    /// The message's tag. Apache's brokers support searching by tag since 5.4.
    Tag,
}

/// A search for the messages of a topic by key.
#[derive(Clone, Copy, Debug)]
pub struct MessageKeyQuery<'a> {
    /// Full topic name.
    pub topic: &'a str,
    /// The property that `key` is compared with.
    pub key_kind: MessageKeyKind,
    /// The value to look for.
    pub key: &'a str,
    /// The maximum number of messages to return.
    pub max_count: i32,
    /// Earliest and latest store time, in milliseconds.
    pub store_time_range_ms: (i64, i64),
    /// Where to continue when reading the results in pages: the index key of the oldest message of
    /// the previous page. `None` requests the first page.
    pub previous_page_last_key: Option<&'a str>,
}

impl<'a> MessageKeyQuery<'a> {
    /// Creates a query for the first page, without a time limit.
    pub fn new(topic: &'a str, kind: MessageKeyKind, key: &'a str, max_count: i32) -> Self {
        Self {
            topic,
            key_kind: kind,
            key,
            max_count,
            store_time_range_ms: (0, i64::MAX),
            previous_page_last_key: None,
        }
    }

    /// Whether a message has the topic and the key of this query.
    fn matches(&self, message: &MessageExt) -> bool {
        let value = |name: &str| message.properties.get(name).map_or("", String::as_str);
        let has_key = match self.key_kind {
            MessageKeyKind::Key => value("KEYS")
                .split_whitespace()
                .any(|word| word == self.key),
            MessageKeyKind::UniqueKey => value("UNIQ_KEY") == self.key,
            MessageKeyKind::Tag => value("TAGS") == self.key,
        };
        message.topic == self.topic && has_key
    }
}

fn messages(address: &str, response: &RemotingCommand) -> Result<Vec<MessageExt>> {
    records(&response.body)
        .map(|record| {
            record
                .map(|record| MessageExt::from(&record))
                .map_err(|source| AdminError::Record {
                    address: address.to_owned(),
                    source,
                })
        })
        .collect()
}

/// Returns a consumer group's status for a message, such as `CONSUMED` or `NOT_CONSUME_YET`. The
/// result is the name of an upstream `TrackType` (`DefaultMQAdminExtImpl.messageTrackDetail`).
///
/// `broker_names` are the broker groups that may store the message, normally just one. `members`
/// and `stats` are the consumer group's connections and offsets, as the brokers report them.
pub fn track_type(
    message: &MessageExt,
    broker_names: &[&str],
    members: &ConsumerConnection,
    stats: &ConsumeStats,
) -> &'static str {
    if members.consume_type == ConsumeType::ConsumeActively {
        return "PULL";
    }

    // Broadcasting members store their offsets themselves, so the brokers report none.
    if stats.offset_table.is_empty() {
        return "CONSUME_BROADCASTING";
    }

    let is_committed = stats.offset_table.iter().any(|(queue, offsets)| {
        queue.topic == message.topic
            && queue.queue_id == message.queue_id
            && broker_names.contains(&queue.broker_name.as_str())
            && offsets.consumer_offset > message.queue_offset
    });
    if !is_committed {
        return "NOT_CONSUME_YET";
    }

    // The committed offset also moves past messages that the group has filtered out. So check
    // whether the subscription includes the message's tag. A missing tag is compared as the text
    // "null".
    let tag = message
        .properties
        .get("TAGS")
        .map_or("null", String::as_str);
    let is_subscribed = match members.subscription_table.get(&message.topic) {
        Some(subscription) => {
            let tags = &subscription.tags_set;
            tags.is_empty() || tags.contains("*") || tags.contains(tag)
        }
        // Without a known subscription, assume that the group has no filter.
        None => true,
    };
    if is_subscribed {
        "CONSUMED"
    } else {
        "CONSUMED_BUT_FILTERED"
    }
}

impl AdminClient {
    /// Asks the broker to send a stored message to one client of a consumer group. The client
    /// consumes the message at once.
    pub async fn consume_directly(
        &self,
        broker: &str,
        group: &str,
        client_id: &str,
        message: &MessageExt,
        broker_name: &str,
    ) -> Result<ConsumeMessageDirectlyResult> {
        let header = ConsumeMessageDirectlyResultRequestHeader {
            consumer_group: group.to_owned(),
            client_id: Some(client_id.to_owned()),
            msg_id: Some(message.msg_id.clone()),
            broker_name: Some(broker_name.to_owned()),
            topic: Some(message.topic.clone()),
            topic_sys_flag: None,
            group_sys_flag: None,
        };
        self.json(
            broker,
            request(request_code::CONSUME_MESSAGE_DIRECTLY, &header),
        )
        .await
    }

    /// The message at a position of the log.
    pub async fn view_message(&self, broker: &str, offset: i64) -> Result<Option<MessageExt>> {
        let header = ViewMessageRequestHeader {
            topic: None,
            offset,
        };
        let response = self
            .call(broker, request(request_code::VIEW_MESSAGE_BY_ID, &header))
            .await?;
        Ok(messages(broker, &response)?.into_iter().next())
    }

    /// Returns the newest messages that match the query. The broker compares only the hashes of
    /// keys, so its response may include messages with other keys. This function filters those
    /// messages out.
    pub async fn query_message(
        &self,
        broker: &str,
        query: &MessageKeyQuery<'_>,
    ) -> Result<Vec<MessageExt>> {
        // In the protocol, the index type "T" selects the index of tags.
        let index_type = (query.key_kind == MessageKeyKind::Tag).then(|| "T".to_owned());
        let (begin_timestamp, end_timestamp) = query.store_time_range_ms;
        let header = QueryMessageRequestHeader {
            topic: query.topic.to_owned(),
            key: query.key.to_owned(),
            max_num: query.max_count,
            begin_timestamp,
            end_timestamp,
            unique_key_query: Some(query.key_kind == MessageKeyKind::UniqueKey),
            index_type,
            last_key: query.previous_page_last_key.map(str::to_owned),
        };

        let response = self
            .invoke(broker, request(request_code::QUERY_MESSAGE, &header))
            .await?;
        if response.code == response_code::QUERY_NOT_FOUND {
            return Ok(Vec::new());
        }
        if !response.is_success() {
            return Err(AdminError::Refused {
                address: broker.to_owned(),
                code: response.code,
                remark: response.remark.unwrap_or_default(),
            });
        }

        let mut candidates = messages(broker, &response)?;
        candidates.retain(|message| query.matches(message));
        Ok(candidates)
    }

    /// Raw entries of a ConsumeQueue.
    pub async fn query_consume_queue(
        &self,
        broker: &str,
        topic: &str,
        queue_id: i32,
        index: i64,
        count: i32,
        group: Option<&str>,
    ) -> Result<QueryConsumeQueueResponseBody> {
        let header = QueryConsumeQueueRequestHeader {
            topic: topic.to_owned(),
            queue_id,
            index,
            count,
            consumer_group: group.map(str::to_owned),
        };
        self.json(broker, request(request_code::QUERY_CONSUME_QUEUE, &header))
            .await
    }

    /// Pulls once, without long polling. Returns at most `max_messages` messages from
    /// `queue_offset` on, and the response header, which has the next offset.
    pub async fn pull(
        &self,
        broker: &str,
        topic: &str,
        queue_id: i32,
        queue_offset: i64,
        max_messages: i32,
    ) -> Result<(Vec<MessageExt>, PullMessageResponseHeader)> {
        let request_header = PullMessageRequestHeader {
            consumer_group: TOOLS_GROUP.to_owned(),
            topic: topic.to_owned(),
            queue_id,
            queue_offset,
            max_msg_nums: max_messages,
            sys_flag: protocol::message::pull_sys_flag::SUBSCRIPTION,
            subscription: Some("*".to_owned()),
            expression_type: Some("TAG".to_owned()),
            ..PullMessageRequestHeader::default()
        };

        let response = self
            .invoke(
                broker,
                request(request_code::PULL_MESSAGE, &request_header).for_physical_queue(),
            )
            .await?;

        // The three `PULL_` codes mean that there is no message at this offset. They are not errors
        // here, and such a response still has the next offset in its header.
        match response.code {
            response_code::SUCCESS
            | response_code::PULL_NOT_FOUND
            | response_code::PULL_RETRY_IMMEDIATELY
            | response_code::PULL_OFFSET_MOVED => {
                Ok((messages(broker, &response)?, header(broker, &response)?))
            }
            code => Err(AdminError::Refused {
                address: broker.to_owned(),
                code,
                remark: response.remark.unwrap_or_default(),
            }),
        }
    }
}

//! Writes message traces for gRPC clients, which write none themselves.
//!
//! A gRPC call only adds trace records to a bounded buffer. A single background task stores the
//! records with the client as their sender, so that tools show them like the traces of remoting
//! clients. Records that do not fit into the buffer or cannot be stored are dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::fair_share::user_share;
use broker_core::metadata::topic::perm;
use broker_core::pop::handle::ReceiptHandle;
use futures::future::join_all;
use grpc::code;
use grpc::message::{Message, SendResultEntry, Status, message_type};
use protocol::header::SendMessageRequestHeader;
use protocol::message::{MessageRecordView, property, push_property};
use protocol::trace::{self, TraceRecord, TraceType, field_text};
use protocol::{RemotingCommand, request_code};
use runtime::sync::Mutex;
use store::{PutError, PutMessage, TagsCode};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::delivery::ReceiveMessageStream;
use crate::append::group_commit::GroupCommit;
use crate::append::inner::{queue_of, system_topic};
use crate::authorization::{Principal, publish_resource};
use crate::cold_queues;
use crate::forward::{SharedGroupLinks, is_serving_master};
use crate::request_error::RequestError;

/// How long records are buffered, so that those of one client can share a trace message.
const LINGER: Duration = Duration::from_millis(100);
/// The size limit of the buffer of trace records. Records that were taken from the buffer and are
/// being written to the log do not count, so the total memory can be twice this limit.
const MAX_BUFFERED_BYTES: usize = 4 << 20;
/// Once the body of a trace message reaches this size, no more records are added to the message.
/// The limit ensures that the message's keys fit into its properties: every key also occurs in the
/// body, so limiting the body limits the keys.
const FULL_MESSAGE_BYTES: usize = 16 << 10;
/// The maximum number of messages that are traced for one call.
const MAX_RECORDS_PER_CALL: usize = 1_024;

/// A message for the trace topic, with the records of one client.
struct TraceMessage {
    sender: Principal,
    /// The keys of the trace message. They are kept in a set, because a duplicate key would make a
    /// search return the message twice.
    keys: BTreeSet<String>,
    body: String,
}

impl TraceMessage {
    /// Returns the value of the `KEYS` property, and the encoded properties.
    fn properties(&self) -> (String, Vec<u8>) {
        let keys = Vec::from_iter(self.keys.iter().map(String::as_str)).join(" ");
        let mut properties = Vec::new();
        push_property(&mut properties, property::KEYS, keys.as_bytes());
        (keys, properties)
    }
}

#[derive(Default)]
struct TraceBuffer {
    messages_by_client: BTreeMap<SocketAddr, Vec<TraceMessage>>,
    bytes: usize,
    bytes_by_user: BTreeMap<Arc<str>, usize>,
    dropped_records: usize,
}

impl TraceBuffer {
    /// Adds `record` to a buffered trace message of the client `sender`. Drops the record if the
    /// buffer is full, or if `user` has used up its share of the buffer.
    fn push(&mut self, sender: &Principal, user: Option<&Arc<str>>, record: &TraceRecord) {
        let user_bytes = user.map(|user| self.bytes_by_user.entry(Arc::clone(user)).or_default());
        let has_room = match user_bytes.as_deref() {
            Some(&bytes) => bytes < user_share(MAX_BUFFERED_BYTES, self.bytes - bytes),
            None => self.bytes < MAX_BUFFERED_BYTES,
        };
        if !has_room {
            self.dropped_records += 1;
            return;
        }

        // Append to the client's last trace message if that message has room and is from the same
        // user. Otherwise begin a new trace message.
        let messages = self.messages_by_client.entry(sender.address()).or_default();
        let can_append_to = |last: &mut TraceMessage| {
            last.body.len() < FULL_MESSAGE_BYTES && last.sender.user() == sender.user()
        };
        let mut message = messages
            .pop_if(can_append_to)
            .unwrap_or_else(|| TraceMessage {
                sender: sender.clone(),
                keys: BTreeSet::new(),
                body: String::new(),
            });

        // Add the record, and count the bytes that it takes in the buffer.
        let line = record.encode();
        let mut added_bytes = line.len();
        message.body += &line;

        // Tools search for traces by the id and the keys of the traced message, so make these the
        // keys of the trace message.
        for text in [&record.msg_id, &record.keys].map(|text| field_text(text)) {
            for key in text.split_whitespace() {
                added_bytes += size_of::<String>() + key.len();
                message.keys.insert(key.to_owned());
            }
        }
        messages.push(message);

        self.bytes += added_bytes;
        if let Some(user_bytes) = user_bytes {
            *user_bytes += added_bytes;
        }
    }
}

pub(super) struct MessageTracer {
    broker: Arc<BrokerState>,
    topic: String,
    buffer: Mutex<TraceBuffer>,
    has_records: Notify,
    master_connections: SharedGroupLinks,
}

/// The tracer for the calls of one client.
pub(super) struct ClientTracer<'a> {
    tracer: &'a MessageTracer,
    client: &'a Principal,
}

impl MessageTracer {
    /// Creates the broker's tracer; `None` unless `traceTopicEnable` is set.
    pub(super) fn of(broker: &Arc<BrokerState>) -> Option<Self> {
        let config = &broker.node.settings.raw_config;
        config.trace_topic_enable.then(|| Self {
            broker: Arc::clone(broker),
            topic: config.msg_trace_topic_name.clone(),
            buffer: Mutex::default(),
            has_records: Notify::new(),
            master_connections: SharedGroupLinks::default(),
        })
    }

    /// Returns the tracer for one client's calls. Returns `None` if `traceOn` is off, or if the
    /// user may not send to the trace topic. In these cases, a remoting client would leave no trace
    /// either.
    pub(super) fn for_client<'a>(&'a self, client: &'a Principal) -> Option<ClientTracer<'a>> {
        let is_traced = self.broker.node.config().trace_on
            && client.may(request_code::SEND_MESSAGE_V2, publish_resource(&self.topic));
        is_traced.then_some(ClientTracer {
            tracer: self,
            client,
        })
    }

    /// Stores records until `stop` is cancelled.
    pub(super) async fn run(&self, group_commit: &Arc<GroupCommit>, stop: &CancellationToken) {
        let storing = async {
            let mut was_dropping = false;
            loop {
                self.has_records.notified().await;
                tokio::time::sleep(LINGER).await;
                let drop_reason = self.flush(group_commit).await;

                // Warn only when dropping begins, not at every flush.
                if !was_dropping && let Some(reason) = &drop_reason {
                    tracing::warn!(reason, "message traces of gRPC clients are dropped");
                }
                was_dropping = drop_reason.is_some();
            }
        };
        stop.run_until_cancelled(storing).await;
    }

    /// Stores the buffered records. If some were dropped, returns the reason.
    async fn flush(&self, group_commit: &Arc<GroupCommit>) -> Option<String> {
        let buffer = std::mem::take(&mut *self.buffer.lock());
        let mut drop_reason = (buffer.dropped_records > 0).then(|| "the buffer is full".to_owned());
        let messages = buffer.messages_by_client.into_values().flatten();

        if is_serving_master(&self.broker) {
            if let Some(topic) = self.broker.metadata.topics.get(&self.topic) {
                cold_queues::load_topic(&self.broker, None, &topic).await;
            }
            for message in messages {
                if let Err(error) = self.append(&message) {
                    drop_reason = Some(error.to_string());
                }
                // Write each trace message before appending the next, so that traces never take
                // buffer space from real messages.
                group_commit.write().await;
            }
        } else if let Err(error) = self.send_to_master(messages.collect()).await {
            drop_reason = Some(error.remark);
        }
        drop_reason
    }

    /// Appends a trace message to this broker's log. The message is only buffered in memory, so the
    /// caller must afterwards have the store write it to the log's files.
    fn append(&self, message: &TraceMessage) -> Result<(), PutError> {
        let broker = &*self.broker;
        // A read-only broker stores no traces. Otherwise its log would keep growing, because even a
        // rejected send leaves a trace.
        if !perm::is_writable(broker.node.config().broker_permission) {
            return Err(PutError::Busy("brokerPermission forbids writes"));
        }

        let topic = system_topic(broker, &self.topic)?;
        if topic.is_queue_cold(&broker.store, 0) {
            return Err(PutError::Busy("the queue of the traces cannot be loaded"));
        }

        let (keys, properties) = message.properties();
        let put_message = PutMessage {
            queue: queue_of(broker, &topic, 0)?,
            flag: 0,
            sys_flag: 0,
            born_timestamp: broker.node.clock.now_ms(),
            born_host: message.sender.address(),
            store_host: broker.node.store_host(),
            reconsume_times: 0,
            body: message.body.as_bytes(),
            properties: &properties,
            tags_code: TagsCode::Hash(0),
            unique_key: "",
            keys: &keys,
        };
        let appended = broker.store.append(&[put_message])?;

        let stats = &broker.node.stats;
        let bytes = appended.end_phy_offset - appended.phy_offset;
        let message_count = 1;
        stats.put(topic.stats(stats), message_count, bytes);
        Ok(())
    }

    /// Forwards trace messages to the master of this broker's group, on behalf of their clients.
    async fn send_to_master(&self, messages: Vec<TraceMessage>) -> Result<(), RequestError> {
        let broker = &self.broker;
        let send = |message: TraceMessage| async move {
            let links = self
                .master_connections
                .of_user(message.sender.user_memory(broker));
            let link = links.get(broker, &self.topic, broker.node.name()).await?;

            let (_, properties) = message.properties();
            let header = SendMessageRequestHeader {
                producer_group: self.topic.clone(),
                topic: self.topic.clone(),
                born_timestamp: broker.node.clock.now_ms(),
                properties: Some(String::from_utf8_lossy(&properties).into_owned()),
                ..SendMessageRequestHeader::default()
            };
            let request = RemotingCommand::request(request_code::SEND_MESSAGE)
                .with_header(&header)
                .with_body(message.body);
            link.send(broker, &message.sender, request).await
        };

        for response in join_all(messages.into_iter().map(send)).await {
            RequestError::check(response?)?;
        }
        Ok(())
    }
}

/// The id that pairs the `SubBefore` and `SubAfter` records of a delivery. It stays the same if the
/// consumer extends its lease.
fn request_id(group: &str, handle: &ReceiptHandle) -> String {
    let kind = handle.queue.topic_kind as u8;
    let id = handle.queue.id;
    let broker = &handle.broker_name;
    let offset = handle.queue_offset;
    format!("{group}@{broker}-{kind}-{id}-{offset}")
}

fn saturating_i32(number: impl TryInto<i32>) -> i32 {
    number.try_into().unwrap_or(i32::MAX)
}

impl ClientTracer<'_> {
    /// A new record with the current time and the client's address.
    fn record(&self, trace_type: TraceType, group: &str) -> TraceRecord {
        let node = &self.tracer.broker.node;
        TraceRecord {
            trace_type,
            time_ms: Some(node.clock.now_ms()),
            region: node.config().region_id.clone(),
            group: field_text(group),
            client_host: self.client.address().ip().to_string(),
            ..TraceRecord::default()
        }
    }

    fn elapsed_ms(&self, since_ms: i64) -> i32 {
        let now = self.tracer.broker.node.clock.now_ms();
        saturating_i32(now.saturating_sub(since_ms).max(0))
    }

    fn push(&self, record: &TraceRecord) {
        if !record.msg_id.is_empty() {
            let user = self.client.user_name();
            self.tracer.buffer.lock().push(self.client, user, record);
            self.tracer.has_records.notify_one();
        }
    }

    /// Prepares one trace record for each message of a send request. [`Self::sent`] later completes
    /// the records with the results.
    pub(super) fn sending(&self, messages: &[Message]) -> Vec<TraceRecord> {
        let to_record = |message: &Message| {
            let topic = message.topic.as_ref().map_or("", |topic| &topic.name);
            // A gRPC client has no producer group, so the topic's name stands in for it.
            let producer_group = topic;
            let mut record = TraceRecord {
                topic: field_text(topic),
                store_host: self.tracer.broker.node.store_host().to_string(),
                body_bytes: saturating_i32(message.body.len()),
                ..self.record(TraceType::Pub, producer_group)
            };
            if let Some(system) = &message.system_properties {
                record.msg_id = field_text(&system.message_id);
                record.tag = field_text(system.tag.as_deref().unwrap_or_default());
                record.keys = field_text(&system.keys.join(" "));
                record.message_type = if system.message_type == message_type::TRANSACTION {
                    trace::message_type::HALF
                } else if system.delivery_timestamp.is_some() {
                    trace::message_type::DELAYED
                } else {
                    trace::message_type::NORMAL
                };
            }
            record
        };

        messages
            .iter()
            .take(MAX_RECORDS_PER_CALL)
            .map(to_record)
            .collect()
    }

    /// Adds the results in `entries` to the trace records of a send request, and buffers the
    /// records. `entries` is empty if the whole call failed.
    pub(super) fn sent(&self, records: Vec<TraceRecord>, entries: &[SendResultEntry]) {
        for (index, mut record) in records.into_iter().enumerate() {
            record.success = entries.get(index).is_some_and(|entry| is_ok(&entry.status));
            record.cost_ms = self.elapsed_ms(record.time_ms.unwrap_or(0));
            self.push(&record);
        }
    }

    pub(super) fn received(&self, group: &str, messages: &ReceiveMessageStream) {
        let text = |stored: &MessageRecordView<'_>, name| {
            Some(String::from_utf8_lossy(stored.property(name)?).into_owned())
        };
        messages.for_each_delivery(|stored, handle, retry_times| {
            let id = text(stored, property::UNIQ_KEY);
            self.push(&TraceRecord {
                msg_id: id.unwrap_or_else(|| stored.message_id().to_string()),
                keys: text(stored, property::KEYS).unwrap_or_default(),
                request_id: request_id(group, handle),
                retry_times,
                ..self.record(TraceType::SubBefore, group)
            });
        });
    }

    /// Traces that a consumer has reported success or failure for a message, and that the broker
    /// has accepted the report.
    pub(super) fn consumed(&self, group: &str, message_id: &str, handle: &str, success: bool) {
        if let Ok(handle) = handle.parse::<ReceiptHandle>() {
            self.push(&TraceRecord {
                msg_id: field_text(message_id),
                request_id: request_id(group, &handle),
                cost_ms: self.elapsed_ms(handle.batch.pop_time),
                success,
                ..self.record(TraceType::SubAfter, group)
            });
        }
    }
}

pub(super) fn is_ok(status: &Option<Status>) -> bool {
    matches!(status, Some(status) if status.code == code::OK)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_buffer_is_bounded_and_each_of_its_messages_can_be_stored() {
        let client = Principal::unrestricted(([10, 0, 0, 1], 1).into());
        let mut buffer = TraceBuffer::default();
        for number in 0..5_000 {
            let record = TraceRecord {
                msg_id: format!("{number:02000}"),
                keys: format!("{number}").repeat(2_000),
                ..TraceRecord::default()
            };
            buffer.push(&client, None, &record);
        }
        assert!(buffer.dropped_records > 0);
        let messages = &buffer.messages_by_client[&client.address()];
        let bytes: usize = messages.iter().map(|message| message.body.len()).sum();
        assert!(bytes <= MAX_BUFFERED_BYTES, "{bytes}");
        for message in messages {
            assert!(i16::try_from(message.properties().1.len()).is_ok());
        }
    }

    #[test]
    fn one_user_cannot_use_up_the_trace_buffer() {
        let client = Principal::unrestricted(([10, 0, 0, 1], 1).into());
        let record = TraceRecord {
            msg_id: "1".repeat(2_000),
            ..TraceRecord::default()
        };
        let mut buffer = TraceBuffer::default();
        while buffer.dropped_records == 0 {
            buffer.push(&client, Some(&"noisy".into()), &record);
        }

        buffer.push(&client, Some(&"quiet".into()), &record);
        assert_eq!(buffer.dropped_records, 1);
    }
}

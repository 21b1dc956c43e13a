//! Converts stored messages into the form in which gRPC clients receive them.
//!
//! The messages of a response are converted lazily, when the client is ready for them. A single
//! `Message` value is reused for all of them, so that its strings keep their allocations.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};

use broker_core::BrokerState;
use broker_core::pop::PopQueueId;
use broker_core::pop::handle::ReceiptHandle;
use broker_core::pop::queue::PopBatchId;
use bytes::Bytes;
use grpc::GrpcResponseChunk;
use grpc::message::{
    Digest, Message, ReceiveMessageResponse, RecoverOrphanedTransactionCommand, Resource, Status,
    SystemProperties, TelemetryCommand, Timestamp, digest, encoding, message_type,
};
use md5::Digest as _;
use memory::MemoryReservation;
use protocol::compression::decompress;
use protocol::header::PopMessageResponseHeader;
use protocol::message::{MessageRecordView, properties, property, records, sys_flag};
use protocol::namespace::Namespace;
use protocol::{RemotingCommand, lite};

use super::messages::{self, BORN_HOST, PRIORITY, RESERVED, TRACE_CONTEXT, TransactionId};
use super::namespace;
use crate::pop::{PopResult, ValidatedPopRequest};
use crate::pop::{leases, pop_request};

/// The size limit for a decompressed body. It equals the maximum frame size, and is four times the
/// clients' default size limit.
const MAX_BODY: u64 = 16 << 20;
/// The approximate number of bytes by which a message grows when its log record is converted for a
/// response.
const BYTES_ADDED_TO_RECORD: usize = 128;

/// The stream of responses to a ReceiveMessage call. The stream yields the status, the messages,
/// and the time of the delivery.
pub(super) struct ReceiveMessageStream {
    records: Bytes,
    _memory: Option<MemoryReservation>,
    /// A cursor for each queue that has undelivered messages. The cursors are processed from last
    /// to first.
    cursors: Vec<QueueCursor>,
    remaining_messages: usize,
    has_sent_status: bool,
    /// Whether the messages were popped from lite topics. If so, the offset of each message is its
    /// offset in its lite topic.
    is_from_lite_topics: bool,
    now_ms: i64,
    converter: MessageConverter,
    response: ReceiveMessageResponse,
    /// The client's namespace and the full name of the popped topic. The response names the topic
    /// without the namespace.
    namespace_and_topic: Option<(Namespace, String)>,
}

/// The undelivered messages that were popped from one queue.
struct QueueCursor {
    /// The byte range of the undelivered records within the stream's `records`.
    record_byte_range: std::ops::Range<usize>,
    /// The common prefix of the receipt handles of these messages. Each message's handle is this
    /// prefix followed by the message's offset.
    receipt_handle_prefix: String,
    /// For an ordered queue, how many times each message was delivered before.
    reconsume_times: std::vec::IntoIter<u16>,
}

impl ReceiveMessageStream {
    pub(super) fn new(broker: &BrokerState, job: &ValidatedPopRequest, popped: PopResult) -> Self {
        let remaining_messages = popped.batches.iter().map(|batch| batch.offsets.len()).sum();
        let cursors = popped.batches.into_iter().rev().map(|batch| QueueCursor {
            receipt_handle_prefix: pop_request::receipt_handle(broker, job, &batch, 0)
                .batch_prefix(),
            record_byte_range: batch.record_byte_range,
            reconsume_times: batch.reconsume_times.into_vec().into_iter(),
        });

        Self {
            cursors: cursors.collect(),
            _memory: popped.memory,
            is_from_lite_topics: job.lite_client.is_some(),
            remaining_messages,
            ..Self::of_records(
                broker,
                job.topic.name(),
                job.invisible_ms,
                popped.records.freeze(),
            )
        }
    }

    /// Adapts the stream to a client. The stream then strips the client's `namespace` from names,
    /// and uses the cheapest body digest that the client accepts. `language` is the client's
    /// `x-mq-language` header.
    pub(super) fn for_client(mut self, language: &str, namespace: Option<&Namespace>) -> Self {
        self.namespace_and_topic =
            namespace.map(|namespace| (namespace.clone(), popped_topic(&self.response).to_owned()));
        let message = self.response.message.get_or_insert_default();
        namespace::strip(namespace, &mut message.topic);
        self.converter.digest_format = BodyDigestFormat::of_client(language);
        self
    }

    /// Creates a stream from the master's response to a pop. Returns `None` if the response is
    /// malformed.
    pub(super) fn of_response(
        broker: &BrokerState,
        broker_name: &str,
        topic: &str,
        is_lite: bool,
        response: &RemotingCommand,
    ) -> Option<Self> {
        let header: PopMessageResponseHeader = response.header().ok()?;
        let body = response.body.clone();
        let mut stream = Self::of_records(broker, topic, header.invisible_time, body);
        stream.is_from_lite_topics = is_lite;
        if is_lite {
            stream.add_lite_messages(broker_name, &header)?;
        } else {
            stream.add_batches(broker_name, &header)?;
        }
        Some(stream)
    }

    /// Adds a cursor for each queue in the master's response to a forwarded pop. A *cursor* holds
    /// the queue's undelivered records, and the common prefix of their receipt handles. Returns
    /// `Some(())` on success, and `None` if the response is malformed.
    ///
    /// The header describes the queues in three lists, whose entries are separated by `;`:
    ///
    /// - `start_offset_info`: `<topic kind> <queue id> <start offset>` for each queue. The topic
    ///   kind is 0 for the topic itself, and 1 or 2 for a retry topic.
    /// - `msg_offset_info`: `<topic kind> <queue id> <offset>,<offset>,...`, in the same order.
    /// - `order_count_info`: `<topic kind> qo<queue id>%<offset> <reconsume times>` for each
    ///   message of an ordered pop.
    fn add_batches(&mut self, broker_name: &str, header: &PopMessageResponseHeader) -> Option<()> {
        let start_entries = header.start_offset_info.as_deref()?.split(';');
        let offset_entries = header.msg_offset_info.as_deref()?.split(';');
        let reconsume_times_by_message: HashMap<&str, &str> = header
            .order_count_info
            .as_deref()
            .unwrap_or_default()
            .split(';')
            .filter_map(|entry| entry.rsplit_once(' '))
            .collect();

        let mut stored_records = records(&self.records);
        let mut byte_end = 0;
        for (start_entry, offset_entry) in start_entries.zip(offset_entries) {
            let (topic_kind, rest) = start_entry.split_once(' ')?;
            let (queue_id, start_offset) = rest.split_once(' ')?;
            let (_, offsets) = offset_entry.rsplit_once(' ')?;

            // The response body (`self.records`) has one record for each offset, in the same order.
            let byte_start = byte_end;
            let mut reconsume_times = Vec::new();
            for offset in offsets.split(',') {
                let record = stored_records.next()?.ok()?;
                byte_end += record.size;
                self.remaining_messages += 1;

                let message_key = format!("{topic_kind} qo{queue_id}%{offset}");
                let times = reconsume_times_by_message.get(message_key.as_str());
                reconsume_times.extend(times.and_then(|times| times.parse::<u16>().ok()));
            }

            let receipt_handle_prefix = format!(
                "{start_offset} {} {} {} {topic_kind} {broker_name} {queue_id} ",
                header.pop_time, header.invisible_time, header.revive_qid,
            );
            self.cursors.push(QueueCursor {
                record_byte_range: byte_start..byte_end,
                receipt_handle_prefix,
                reconsume_times: reconsume_times.into_iter(),
            });
        }

        // The last cursor is delivered first, so reverse the cursors to keep the order of the
        // queues.
        self.cursors.reverse();
        Some(())
    }

    /// Adds a *cursor* for the messages in the master's response to a pop from lite topics
    /// (lightweight subtopics). A cursor holds the byte range of undelivered records, and the
    /// common prefix of their receipt handles. One cursor covers the whole response, because this
    /// kind of response is not divided by queue.
    ///
    /// Returns `Some(())` on success, and `None` if the response is malformed.
    fn add_lite_messages(
        &mut self,
        broker_name: &str,
        header: &PopMessageResponseHeader,
    ) -> Option<()> {
        // `order_count_info` has one entry for each message. The last word of an entry says how
        // many times the message was delivered before.
        let entries = header.order_count_info.as_deref()?.split(';');
        let reconsume_times: Vec<u16> = entries
            .map(|entry| entry.rsplit(' ').next()?.parse().ok())
            .collect::<Option<_>>()?;

        // Build a receipt handle only to get its prefix, which is the same for all messages.
        // `queue_offset` and `lite_topic` are not part of the prefix, so they are placeholders
        // here. Each message's own values are appended to the prefix on delivery.
        let handle = ReceiptHandle {
            batch: PopBatchId {
                start_offset: 0,
                pop_time: header.pop_time,
            },
            invisible_ms: header.invisible_time,
            revive_queue_id: header.revive_qid,
            queue: PopQueueId::LITE,
            broker_name: broker_name.into(),
            queue_offset: 0,
            lite_topic: None,
        };

        self.remaining_messages = reconsume_times.len();
        self.cursors.push(QueueCursor {
            record_byte_range: 0..self.records.len(),
            receipt_handle_prefix: handle.batch_prefix(),
            reconsume_times: reconsume_times.into_iter(),
        });
        Some(())
    }

    /// Calls `visit` for each message that this stream has not delivered yet. `visit` also receives
    /// the message's receipt handle and its number of earlier deliveries.
    pub(super) fn for_each_delivery(
        &self,
        mut visit: impl FnMut(&MessageRecordView<'_>, &ReceiptHandle, i32),
    ) {
        let topic = popped_topic(&self.response);
        for cursor in self.cursors.iter().rev() {
            let mut reconsume_counts = cursor.reconsume_times.clone();
            let stored = records(&self.records[cursor.record_byte_range.clone()]);
            for record in stored.map_while(Result::ok) {
                let times = reconsume_counts
                    .next()
                    .map_or(record.reconsume_times, i32::from);
                let (offset, _) = popped_position(topic, self.is_from_lite_topics, &record);
                if let Ok(handle) = format!("{}{offset}", cursor.receipt_handle_prefix).parse() {
                    visit(&record, &handle, times);
                }
            }
        }
    }

    /// Creates a stream over `records` that has no cursors yet.
    fn of_records(broker: &BrokerState, topic: &str, invisible_ms: i64, records: Bytes) -> Self {
        let message = Message {
            // Every message carries the name of the topic that the client popped, even a message
            // that came from a retry topic.
            topic: Some(Resource::named(topic)),
            system_properties: Some(SystemProperties {
                invisible_duration: Some(messages::duration(invisible_ms)),
                ..SystemProperties::default()
            }),
            ..Message::default()
        };

        Self {
            cursors: Vec::new(),
            records,
            _memory: None,
            remaining_messages: 0,
            has_sent_status: false,
            is_from_lite_topics: false,
            now_ms: broker.node.clock.now_ms(),
            converter: MessageConverter::default(),
            response: ReceiveMessageResponse {
                message: Some(message),
                ..ReceiveMessageResponse::default()
            },
            namespace_and_topic: None,
        }
    }
}

fn popped_topic(response: &ReceiveMessageResponse) -> &str {
    let topic = response
        .message
        .as_ref()
        .and_then(|message| message.topic.as_ref());
    topic.map_or("", |topic| &topic.name)
}

/// Returns the offset of a record in the queue from which it was popped. If that queue belongs to a
/// lite topic, also returns the lite topic's name.
fn popped_position<'a>(
    topic: &str,
    is_from_lite_topics: bool,
    record: &MessageRecordView<'a>,
) -> (i64, Option<&'a str>) {
    let in_lite_topic = is_from_lite_topics.then(|| lite::position(record.properties));
    match in_lite_topic.flatten() {
        Some((name, offset)) => (offset, Some(name)),
        None => (leases::queue_offset_in(topic, record), None),
    }
}

impl Iterator for ReceiveMessageStream {
    type Item = GrpcResponseChunk;

    /// Returns the next chunk of the encoded responses to a ReceiveMessage call, or `None` after
    /// the last chunk. The responses are, in order: the status, one response for each popped
    /// message, and the time of the delivery.
    ///
    /// `self.records` holds the popped records of all queues. `self.cursors` is a stack with one
    /// *cursor* for each queue. A cursor has the byte range of its queue's undelivered records.
    fn next(&mut self) -> Option<GrpcResponseChunk> {
        // If no cursor is left, the last chunk has already been returned.
        let next_record_start = self.cursors.last()?.record_byte_range.start;

        // Size the chunk for the remaining responses: one for each message, and one for the time of
        // the delivery.
        let remaining_bytes = self.records.len() - next_record_start;
        let remaining_responses = self.remaining_messages + 1;
        let mut chunk = GrpcResponseChunk::for_remaining(
            remaining_bytes + remaining_responses * BYTES_ADDED_TO_RECORD,
        );

        if !self.has_sent_status {
            self.has_sent_status = true;
            chunk.push(&ReceiveMessageResponse {
                status: Some(Status::ok()),
                ..ReceiveMessageResponse::default()
            });
        }

        let mut has_decompressed = false;
        while let Some(cursor) = self.cursors.last_mut() {
            // Parsing fails when the cursor has no records left. In that case, continue with the
            // next cursor.
            let Ok(record) =
                MessageRecordView::parse(&self.records[cursor.record_byte_range.clone()])
            else {
                self.cursors.pop();
                continue;
            };

            // Decompressing even a short body can take a long time, so a compressed message ends
            // the chunk too. Other connections can be served between two chunks.
            if chunk.is_full() || has_decompressed {
                return Some(chunk);
            }
            has_decompressed = record.sys_flag & sys_flag::COMPRESSED != 0;

            cursor.record_byte_range.start += record.size;
            self.remaining_messages = self.remaining_messages.saturating_sub(1);

            // Find the record's offset in the queue from which it was popped. That queue may belong
            // to a *lite topic*, which is a lightweight subtopic of the popped topic.
            let topic = match &self.namespace_and_topic {
                Some((_, qualified_topic)) => qualified_topic,
                None => popped_topic(&self.response),
            };
            let (offset, lite_topic) = popped_position(topic, self.is_from_lite_topics, &record);

            // Convert the record, and add the fields that depend on this delivery. The receipt
            // handle is the cursor's prefix, the offset, and ` $<lite topic>` if there is one.
            let message = self.response.message.get_or_insert_default();
            let system_properties = self.converter.fill(message, &record, &self.records);
            let handle = system_properties.receipt_handle.get_or_insert_default();
            handle.clone_from(&cursor.receipt_handle_prefix);
            handle.push_str(itoa::Buffer::new().format(offset));
            if let Some(name) = lite_topic {
                handle.extend([" $", name]);
            }
            system_properties.queue_offset = Some(offset);

            // Find out how often the message was delivered before. For an ordered queue, this count
            // is in the cursor. For any other queue, it is in the record.
            let earlier_deliveries = cursor
                .reconsume_times
                .next()
                .map_or(record.reconsume_times, i32::from);
            system_properties.delivery_attempt = Some(earlier_deliveries.saturating_add(1));

            if let Some((client_namespace, _)) = &self.namespace_and_topic {
                namespace::strip_light_queues(client_namespace, message);
            }

            chunk.push(&self.response);
            // Free the body, which may be a decompressed copy.
            self.response.message.get_or_insert_default().body = Bytes::new();
        }

        chunk.push(&ReceiveMessageResponse {
            delivery_timestamp: Some(Timestamp::of_millis(self.now_ms)),
            ..ReceiveMessageResponse::default()
        });
        Some(chunk)
    }
}

/// Builds the command that asks a producer for the outcome of the transaction whose half message is
/// in `stored`. Returns `None` if the record is malformed.
pub(super) fn transaction_check_command(
    stored: &Bytes,
    namespace: Option<&Namespace>,
) -> Option<TelemetryCommand> {
    let record = MessageRecordView::parse(stored).ok()?;
    let mut message = Message {
        topic: Some(Resource::named(record.topic_str())),
        ..Message::default()
    };
    namespace::strip(namespace, &mut message.topic);

    let system_properties = MessageConverter::default().fill(&mut message, &record, stored);
    let transaction = TransactionId {
        phy_offset: record.physical_offset,
        queue_offset: record.queue_offset,
        message_id: system_properties.message_id.as_str().into(),
    };
    let transaction_id = transaction.to_string();
    if let Some(client_namespace) = namespace {
        namespace::strip_light_queues(client_namespace, &mut message);
    }

    Some(TelemetryCommand {
        status: Some(Status::ok()),
        recover_orphaned_transaction_command: Some(RecoverOrphanedTransactionCommand {
            transaction_id,
            message: Some(message),
        }),
        ..TelemetryCommand::default()
    })
}

/// Converts stored records into gRPC messages. The converter caches the host addresses that it
/// formatted last, because consecutive messages usually have the same hosts.
#[derive(Default)]
struct MessageConverter {
    digest_format: BodyDigestFormat,
    last_born_host: Option<IpAddr>,
    last_store_host: Option<SocketAddr>,
}

/// The stored properties that map to fields of [`SystemProperties`].
#[derive(Default)]
struct StoredSystemProperties<'a> {
    tag: Option<&'a str>,
    keys: Option<&'a str>,
    message_id: Option<&'a str>,
    message_group: Option<&'a str>,
    trace_context: Option<&'a str>,
    born_host: Option<&'a str>,
    delivery_timestamp_ms: Option<&'a str>,
    delay_seconds: Option<&'a str>,
    delay_ms: Option<&'a str>,
    delay_level: Option<&'a str>,
    priority: Option<&'a str>,
    transaction_prepared: Option<&'a str>,
    lite_topic: Option<&'a str>,
}

impl<'a> StoredSystemProperties<'a> {
    /// Splits the encoded properties in `text` into system properties and user properties. The
    /// system properties are returned. The user properties replace those of `message`. Other
    /// properties with a reserved name are dropped.
    #[inline]
    fn extract(text: &'a str, message: &mut Message) -> Self {
        let mut system = Self::default();
        message.user_properties.clear();

        for (name, value) in text_properties(text) {
            // Find the field of `system` that stores this property.
            let field = match name {
                property::TAGS => &mut system.tag,
                property::KEYS => &mut system.keys,
                property::UNIQ_KEY => &mut system.message_id,
                property::SHARDING_KEY => &mut system.message_group,
                TRACE_CONTEXT => &mut system.trace_context,
                BORN_HOST => &mut system.born_host,
                property::TIMER_DELIVER_MS => &mut system.delivery_timestamp_ms,
                property::TIMER_DELAY_SEC => &mut system.delay_seconds,
                property::TIMER_DELAY_MS => &mut system.delay_ms,
                property::DELAY => &mut system.delay_level,
                PRIORITY => &mut system.priority,
                property::TRAN_MSG => &mut system.transaction_prepared,
                lite::LITE_TOPIC_PROPERTY => &mut system.lite_topic,
                // This property lists the message's light queues. The queue of a lite topic is
                // internal, so clients must not see it.
                lite::QUEUES_PROPERTY if value.starts_with(lite::QUEUE_PREFIX) => continue,
                _ => {
                    if !RESERVED.contains(&name) {
                        message
                            .user_properties
                            .insert(name.to_owned(), value.to_owned());
                    }
                    continue;
                }
            };
            *field = Some(value);
        }
        system
    }

    /// Returns the delivery time in ms, if the message has one. A relative delay is counted from
    /// `born_timestamp`.
    #[inline]
    fn delivery_ms(&self, born_timestamp: i64) -> Option<i64> {
        let number = |text: Option<&str>| text?.parse::<i64>().ok();
        let delay_ms = number(self.delay_seconds)
            .map(|seconds| seconds.saturating_mul(1_000))
            .or_else(|| number(self.delay_ms));
        match delay_ms {
            Some(delay_ms) => Some(born_timestamp.saturating_add(delay_ms)),
            None => number(self.delivery_timestamp_ms),
        }
    }
}

impl MessageConverter {
    /// Sets all fields of `message` that come from the record, except the topic. Returns the
    /// message's system properties, so that the caller can add to them.
    ///
    /// `record` must point into `stored`. Every call on this converter must pass the same
    /// `message`, because the born host and the store host are written only if they differ from
    /// those of the previous call.
    fn fill<'m>(
        &mut self,
        message: &'m mut Message,
        record: &MessageRecordView<'_>,
        stored: &Bytes,
    ) -> &'m mut SystemProperties {
        let properties_text = match std::str::from_utf8(record.properties) {
            Ok(properties_text) => properties_text.into(),
            Err(_) => String::from_utf8_lossy(record.properties),
        };
        let stored_properties = StoredSystemProperties::extract(&properties_text, message);

        let system = message.system_properties.get_or_insert_default();
        (message.body, system.body_encoding) =
            deliverable_body(record.sys_flag, stored.slice_ref(record.body));
        self.digest_format
            .write(system.body_digest.get_or_insert_default(), &message.body);

        // The message type is not stored, so derive it from the properties.
        let delivery_ms = stored_properties.delivery_ms(record.born_timestamp);
        system.delivery_timestamp = delivery_ms.map(Timestamp::of_millis);
        system.priority = stored_properties
            .priority
            .and_then(|priority| priority.parse().ok());
        let is_delayed = delivery_ms.is_some()
            || stored_properties
                .delay_level
                .is_some_and(|level| level != "0");
        system.message_type = match stored_properties.transaction_prepared {
            Some("true") => message_type::TRANSACTION,
            _ if is_delayed => message_type::DELAY,
            _ if stored_properties.message_group.is_some() => message_type::FIFO,
            _ if system.priority.is_some() => message_type::PRIORITY,
            _ if stored_properties.lite_topic.is_some() => message_type::LITE,
            _ => message_type::NORMAL,
        };

        set_optional(&mut system.tag, stored_properties.tag);
        set_optional(&mut system.message_group, stored_properties.message_group);
        set_optional(&mut system.lite_topic, stored_properties.lite_topic);
        set_optional(&mut system.trace_context, stored_properties.trace_context);
        system.keys.clear();
        let keys = stored_properties
            .keys
            .unwrap_or_default()
            .split_whitespace();
        system.keys.extend(keys.map(str::to_owned));
        match stored_properties.message_id {
            Some(id) => id.clone_into(&mut system.message_id),
            None => system.message_id = record.message_id().to_string(),
        }

        self.fill_hosts(system, record, stored_properties.born_host);
        system.born_timestamp = Some(Timestamp::of_millis(record.born_timestamp));
        system.store_timestamp = Some(Timestamp::of_millis(record.store_timestamp));
        system.queue_id = record.queue_id;
        system.queue_offset = Some(record.queue_offset);
        system
    }

    /// Sets the born host and the store host, formatting an address only if it differs from that of
    /// the previous message. `born_host_name` takes precedence over the record's born address.
    #[inline]
    fn fill_hosts(
        &mut self,
        system: &mut SystemProperties,
        record: &MessageRecordView<'_>,
        born_host_name: Option<&str>,
    ) {
        let born_ip = record.born_host.ip();
        if let Some(name) = born_host_name {
            name.clone_into(&mut system.born_host);
            self.last_born_host = None;
        } else if self.last_born_host != Some(born_ip) {
            system.born_host.clear();
            // Writing to a String cannot fail.
            let _ = write!(system.born_host, "{born_ip}");
            self.last_born_host = Some(born_ip);
        }

        if self.last_store_host != Some(record.store_host) {
            system.store_host = record.store_host.to_string();
            self.last_store_host = Some(record.store_host);
        }
    }
}

/// Like [`properties`], but for text that is known to be UTF-8. The separators are ASCII, so
/// slicing the text at them cannot split a character.
fn text_properties(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let part = move |bytes: &[u8]| {
        let start = bytes.as_ptr().addr() - text.as_ptr().addr();
        &text[start..start + bytes.len()]
    };
    properties(text.as_bytes()).map(move |(name, value)| (part(name), part(value)))
}

fn set_optional(field: &mut Option<String>, value: Option<&str>) {
    match value {
        Some(value) => value.clone_into(field.get_or_insert_default()),
        None => *field = None,
    }
}

/// The format in which a client expects the digest of a body. All clients accept MD5, which
/// Apache's proxy sends. CRC-32 is far cheaper, but clients compare the checksum as text, and
/// clients of different languages format that text differently.
#[derive(Clone, Copy, Default)]
enum BodyDigestFormat {
    #[default]
    Md5,
    /// CRC-32 in upper-case hexadecimal digits, padded with zeros to `width` digits.
    Crc32 { width: usize },
}

impl BodyDigestFormat {
    /// Chooses the format for a client, by its `x-mq-language` header.
    fn of_client(language: &str) -> Self {
        match language {
            "JAVA" | "GO" => Self::Crc32 { width: 1 },
            "PYTHON" => Self::Crc32 { width: 8 },
            _ => Self::Md5,
        }
    }

    fn write(self, out: &mut Digest, body: &[u8]) {
        let (kind, number, width) = match self {
            Self::Md5 => {
                let md5 = u128::from_be_bytes(md5::Md5::digest(body).into());
                (digest::MD5, md5, 32)
            }
            Self::Crc32 { width } => (digest::CRC32, crc32fast::hash(body).into(), width),
        };
        out.kind = kind;
        out.checksum.clear();
        // Writing to a String cannot fail.
        let _ = write!(out.checksum, "{number:0width$X}");
    }
}

/// Returns the body to deliver, and its [`encoding`].
///
/// Remoting producers may compress a body in a format that not all gRPC clients can read, so the
/// body is decompressed here. If decompression fails or the result is too large, the stored body is
/// delivered and marked as `GZIP`, which is how upstream marks any compression. The mark keeps
/// applications from mistaking the compressed bytes for the plain content.
fn deliverable_body(flags: i32, stored: Bytes) -> (Bytes, i32) {
    if flags & sys_flag::COMPRESSED == 0 {
        return (stored, encoding::IDENTITY);
    }
    match decompress(flags, &stored, MAX_BODY + 1) {
        Ok(content) if content.len() as u64 <= MAX_BODY => (content.into(), encoding::IDENTITY),
        _ => (stored, encoding::GZIP),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use flate2::Compression;
    use flate2::write::ZlibEncoder;
    use protocol::message::MessageRecord;

    use super::*;

    #[test]
    fn a_converted_record_overwrites_the_previous_message_and_is_uncompressed() {
        let text = b"text ".repeat(100);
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

        // Start with a message that still has the fields of a previous conversion. The new
        // conversion must overwrite or clear all of them.
        let mut got = Message {
            user_properties: [("size".to_owned(), "1".to_owned())].into(),
            system_properties: Some(SystemProperties {
                keys: vec!["key".to_owned()],
                message_group: Some("group".to_owned()),
                ..SystemProperties::default()
            }),
            ..Message::default()
        };

        let bytes = Bytes::from(bytes);
        let record = MessageRecordView::parse(&bytes).unwrap();
        MessageConverter::default().fill(&mut got, &record, &bytes);
        assert_eq!(got.body, text);
        assert_eq!(got.user_properties.len(), 1);

        let system = got.system_properties.unwrap();
        assert_eq!(
            (&*system.message_id, system.tag.as_deref()),
            ("ID", Some("t"))
        );

        let born = system.born_timestamp.unwrap();
        assert_eq!((born.seconds, born.nanos), (1, 500_000_000));
        assert_eq!((system.keys.len(), system.message_group), (0, None));
        assert_eq!(
            (&*system.born_host, &*system.store_host),
            ("10.0.0.1", "10.0.0.1:10911")
        );
    }

    #[test]
    fn each_client_gets_a_digest_in_the_form_that_it_compares() {
        let mut got = Digest::default();
        for (language, body, kind, checksum) in [
            ("HTTP", "a", digest::MD5, "0CC175B9C0F1B6A831C399E269772661"),
            ("JAVA", "c", digest::CRC32, "6B9DF6F"),
            ("GO", "c", digest::CRC32, "6B9DF6F"),
            ("PYTHON", "c", digest::CRC32, "06B9DF6F"),
        ] {
            BodyDigestFormat::of_client(language).write(&mut got, body.as_bytes());
            assert_eq!((got.kind, &*got.checksum), (kind, checksum), "{language}");
        }
    }

    #[test]
    fn compressed_bodies_are_decompressed_or_marked_as_gzip() {
        use base64::Engine as _;
        // These bodies were recorded from the LZ4, ZSTD and zlib compressors of the Java client
        // 5.3.3.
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
            assert_eq!(
                deliverable_body(flags, stored.clone().into()),
                (content, encoding::IDENTITY)
            );
            for (flags, stored) in [(flags, &stored[..20]), (0x401, &stored)] {
                assert_eq!(
                    deliverable_body(flags, Bytes::copy_from_slice(stored)),
                    (Bytes::copy_from_slice(stored), encoding::GZIP)
                );
            }
        }
    }
}

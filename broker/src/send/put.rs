//! Stores the messages of producers: the checks of upstream `SendMessageProcessor`, the properties
//! that the broker adds, delay levels, retry and dead-letter topics. This file knows nothing of
//! frames; its results are data.
//!
//! A message is only appended to the log's memory here. The caller writes it together with the
//! others of the same batch ([`crate::append::group_commit`]).

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::ack::SendAckLevel;
use broker_core::delay::timers::TIMER_PROPERTY_BYTES;
use broker_core::metadata::topic;
use broker_core::metadata::topic::{
    AutoCreateTopicParams, MAX_TOPIC_BYTES, SCHEDULE_TOPIC, TRANS_HALF_TOPIC, Topic, TopicTable,
    perm,
};
use broker_core::quota::ConnectionQuotaPermits;
use broker_core::state::MetadataAckLevel;
use config::broker::BrokerConfig;
use protocol::body::SubscriptionGroupConfig;
use protocol::constants::{DLQ_GROUP_TOPIC_PREFIX, RETRY_GROUP_TOPIC_PREFIX};
use protocol::lite::{self, InvalidLiteTopicName};
use protocol::message::{
    batch_messages, find_property, property, push_property, remove_property, set_property, sys_flag,
};
use protocol::response_code;
use protocol::send::SendHeader;
use smallvec::{SmallVec, smallvec};
use store::{AppendPriorityOnFullDisk, AppendResult, PutError, PutMessage, TIMER_TOPIC, TagsCode};

use super::quotas::{self, SendNotAppendedReason, SendThrottleMode};
use crate::append::delivery_time::{
    RecallHandle, TIMER_PROPERTIES, TimerDeliveryTimeLimits, out_ms, set_target,
};
use crate::append::half_message;
use crate::append::inner::{append, queue_of, system_topic};
use crate::append::properties::{
    LIGHT_QUEUE_PROPERTIES, MessagePropertyScanCache, ScannedMessageProperties, close_properties,
    has_broker_properties, has_waited, inherit, inheritable, light_queues, remove_properties, scan,
    strip_broker_properties, tags_code, was_half_message,
};
use crate::authorization::{
    AccessControlledRequest, AclResources, Authorized, names_of, published, wanting,
};
use crate::forward::is_serving_master;
use crate::request_error::RequestError;

/// Upstream's limit: the length field is a signed 16-bit integer.
pub(crate) const MAX_PROPERTIES_BYTES: usize = 32_767;
/// Number of queues of a dead-letter topic.
const DLQ_QUEUES: i32 = 1;
/// Most messages in one batch. Without a limit, one frame with empty messages could create a
/// million records.
const MAX_BATCH_MESSAGES: usize = 65_536;
/// The two bits of `sysFlag` that mark a message of a transaction.
const TRANSACTION_BITS: i32 = 0xC;

/// A request of a producer: one message, or a batch of messages in one body.
#[derive(Clone, Copy)]
pub(crate) struct ProducerSendRequest<'a> {
    /// The request's code; a gRPC call counts as SEND_MESSAGE_V2.
    pub(crate) request_code: i32,
    pub(crate) header: &'a SendHeader<'a>,
    pub(crate) body: &'a [u8],
    /// Whether the body is a batch.
    pub(crate) is_batch: bool,
    /// Whether the `maxReconsumeTimes` of the header is used.
    pub(crate) uses_max_reconsume_times: bool,
    /// Bytes of this connection's requests that are not answered yet.
    pub(crate) connection_in_flight_bytes: usize,
    /// Those of this connection.
    pub(crate) quota_permits: &'a ConnectionQuotaPermits,
    pub(crate) throttle_mode: SendThrottleMode,
}

impl AccessControlledRequest for ProducerSendRequest<'_> {
    fn code(&self) -> i32 {
        self.request_code
    }

    fn resources(&self) -> AclResources<'_> {
        smallvec![published(&self.header.topic)]
    }
}

/// The result for a message that was appended but is not written yet.
pub(crate) struct AppendedMessage<'a> {
    pub(crate) topic: ResolvedTopic<'a>,
    /// As of before the append. Otherwise the topic's record may be behind the message.
    pub(crate) was_topic_known_to_namesrv: bool,
    pub(crate) queue_id: i32,
    pub(crate) appended: AppendResult,
    /// How durable the message must be before the response is sent.
    pub(crate) ack_level: SendAckLevel,
    /// The response code of that answer: success, or SLAVE_NOT_AVAILABLE.
    pub(crate) response_code: i32,
    /// With which the producer decides on the message later.
    pub(crate) handle: Option<TransactionOrRecallHandle>,
    /// How long a quota delays the response, with [`SendThrottleMode::DelayedResponse`].
    pub(crate) quota_delay: Duration,
}

/// What a producer needs to decide on its message later.
pub(crate) enum TransactionOrRecallHandle {
    /// The id of the transaction.
    Transaction(Box<str>),
    /// The handle to recall a message that waits for its delivery time.
    Recall(Box<str>),
}

/// Settings and topics that are looked up once and used for all messages of a socket read.
#[derive(Clone, Copy)]
pub(crate) struct MessageAppender<'a> {
    pub(crate) broker: &'a Arc<BrokerState>,
    pub(crate) config: &'a BrokerConfig,
    pub(crate) topics: &'a TopicTable,
}

/// Buffers that are reused for the next message, to avoid allocations.
pub(crate) struct PutMessageBuffers {
    properties: Vec<u8>,
    scan_cache: MessagePropertyScanCache,
    rng_state: u32,
}

impl Default for PutMessageBuffers {
    fn default() -> Self {
        Self {
            properties: Vec::new(),
            scan_cache: MessagePropertyScanCache::default(),
            rng_state: 0x9E37_79B9,
        }
    }
}

impl PutMessageBuffers {
    /// Frees what is too large to be kept outside the memory budget.
    #[inline]
    pub(crate) fn release_large(&mut self) {
        if self.properties.capacity() > memory::SMALL_BYTES {
            self.properties = Vec::new();
        }
    }

    /// Returns a random queue. It uses xorshift, which is good enough to spread load.
    fn random_below(&mut self, limit: i32) -> i32 {
        self.rng_state ^= self.rng_state << 13;
        self.rng_state ^= self.rng_state >> 17;
        self.rng_state ^= self.rng_state << 5;
        let limit = u32::try_from(limit).unwrap_or(0).max(1);
        i32::try_from(self.rng_state % limit).unwrap_or(0)
    }
}

/// A topic from the snapshot, or one that was just created.
pub(crate) enum ResolvedTopic<'a> {
    Known(&'a Arc<Topic>),
    Made(Arc<Topic>),
}

impl std::ops::Deref for ResolvedTopic<'_> {
    type Target = Arc<Topic>;

    fn deref(&self) -> &Arc<Topic> {
        match self {
            Self::Known(topic) => topic,
            Self::Made(topic) => topic,
        }
    }
}

impl<'a> MessageAppender<'a> {
    /// Checks a message or a batch, charges it to its quotas and appends it.
    pub(crate) fn put(
        &self,
        scratch: &mut PutMessageBuffers,
        sent: &Authorized<ProducerSendRequest<'_>>,
    ) -> Result<AppendedMessage<'a>, SendNotAppendedReason> {
        let (topic, queue_id) = self.check(scratch, sent)?;
        let delay = quotas::admit_send(self.broker, sent, &topic)?;
        let was_topic_registered = topic.is_registered();
        let mut stored = if sent.is_batch {
            self.put_batch(scratch, sent, topic, queue_id)?
        } else {
            self.put_one(scratch, sent, topic, queue_id)?
        };
        stored.quota_delay = delay;
        // A retry may have gone to the dead-letter topic instead.
        stored.was_topic_known_to_namesrv = was_topic_registered && stored.topic.is_registered();
        Ok(stored)
    }

    /// Returns the topic and the queue.
    #[inline]
    fn check(
        &self,
        scratch: &mut PutMessageBuffers,
        sent: &Authorized<ProducerSendRequest<'_>>,
    ) -> Result<(ResolvedTopic<'a>, i32), RequestError> {
        let header = sent.header;
        if let Err(error) = self.broker.accepts_sends() {
            // A master that lacks slaves refuses at once, so that clients use other groups.
            return Err(RequestError {
                is_not_master: !is_serving_master(self.broker),
                ..error.into()
            });
        }
        let of_connection = i64::try_from(sent.connection_in_flight_bytes).unwrap_or(i64::MAX);
        if self.broker.pending_send_acks.bytes_in_flight() > self.config.max_in_flight_bytes
            || of_connection > self.config.max_in_flight_bytes_per_connection
        {
            return Err(busy());
        }
        let opens_at = self.config.start_accept_send_request_time_stamp;
        if opens_at > 0 && self.broker.node.clock.now_ms() < opens_at {
            return Err(RequestError::system_error(format!(
                "broker unable to service, until {opens_at}"
            )));
        }
        let topic = self.destination(sent)?;
        let queues = topic
            .config
            .read_queue_nums
            .max(topic.config.write_queue_nums);
        let queue_id = match header.queue_id {
            id if id >= queues => {
                return Err(RequestError::system_error(format!(
                    "request queueId[{id}] is illegal, topic[{}] has {queues} queues, producer: {}",
                    header.topic,
                    sent.principal().address()
                )));
            }
            id if id < 0 => scratch.random_below(topic.config.write_queue_nums),
            id => id,
        };
        if sent.body.len() > usize::try_from(self.config.max_message_size).unwrap_or(0) {
            return Err(self.illegal());
        }
        // The 4.x consumers for Java fail with such a message, and lose those beside it. In a
        // compacted topic it deletes a key.
        if sent.body.is_empty() && !topic.is_compacted {
            return Err(RequestError::new(
                response_code::MESSAGE_ILLEGAL,
                "the message has no body",
            ));
        }
        Ok((topic, queue_id))
    }

    fn put_one(
        &self,
        scratch: &mut PutMessageBuffers,
        sent: &Authorized<ProducerSendRequest<'_>>,
        topic: ResolvedTopic<'a>,
        queue_id: i32,
    ) -> Result<AppendedMessage<'a>, RequestError> {
        let header = sent.header;
        let properties = &mut scratch.properties;
        properties.clear();
        let layout = header.append_properties(properties);
        close_properties(properties);
        let mut seen = scratch.scan_cache.scan(layout, properties);
        if seen.has_invalid_delay {
            return Err(invalid_delay());
        }
        if topic.is_compacted {
            check_key(&properties[seen.keys.clone()])?;
        }

        let (topic, queue_id, dead) = match self.dead_letter(sent)? {
            Some(dead_letters) => (ResolvedTopic::Made(dead_letters), 0, true),
            // The queue is the priority, whatever the client chose (upstream 5.4 and newer).
            None => match seen.priority {
                Some(priority) => {
                    let highest = topic.config.write_queue_nums - 1;
                    (topic, priority.min(highest).max(0), false)
                }
                None => (topic, queue_id, false),
            },
        };
        let half = (seen.is_transactional || header.sys_flag & TRANSACTION_BITS != 0)
            && self.is_half_message(header, &seen, properties)?;
        // The delay of a half message starts when it is committed.
        let delay_level = if dead || half {
            0
        } else {
            seen.delay_level.min(self.broker.schedule.levels().max())
        };
        let slot = if seen.has_delivery_time && delay_level <= 0 {
            // A half message waits for its time after its commit, but a time that cannot be kept is
            // refused at once.
            self.timer_slot(properties)?.filter(|_| !half)
        } else {
            None
        };

        if (seen.is_multi_dispatch || topic.is_lite_parent) && !dead {
            seen = self.choose_light_queues(sent, &topic, properties)?;
        }

        debug_assert!(seen.has_reserved_property || !has_broker_properties(properties));
        // Changes that few messages need. Properties are removed before others are added.
        if seen.has_reserved_property || seen.has_delivery_time || dead || delay_level > 0 || half {
            if seen.has_reserved_property {
                strip_broker_properties(properties)?;
            }
            if seen.has_delivery_time && delay_level > 0 {
                remove_properties(properties, TIMER_PROPERTIES);
            }
            if dead {
                set_property(properties, "DELAY", b"0");
                remove_properties(properties, LIGHT_QUEUE_PROPERTIES);
            }
            if delay_level > 0 {
                set_property(properties, "REAL_TOPIC", topic.name().as_bytes());
                set_property(properties, "REAL_QID", queue_id.to_string().as_bytes());
            }
            if half {
                if seen.unique_key.is_empty() {
                    let key = self.broker.node.next_unique_key();
                    push_property(properties, "UNIQ_KEY", key.as_bytes());
                }
                half_message::prepare(properties, topic.name(), queue_id);
            }
            if let Some(slot) = slot {
                set_target(properties, topic.name(), queue_id, slot);
            }
            seen = scan(properties);
        }
        if seen.unique_key.is_empty() {
            push_property(
                properties,
                "UNIQ_KEY",
                self.broker.node.next_unique_key().as_bytes(),
            );
            seen = scan(properties);
        }
        properties.extend_from_slice(&self.broker.node.added_message_properties());
        let kept = slot.map_or(0, |_| TIMER_PROPERTY_BYTES);
        if properties.len() + kept > MAX_PROPERTIES_BYTES {
            return Err(self.illegal());
        }

        let part = |place: Range<usize>| plain_text(&properties[place]);
        let (scheduled, half_topic);
        let (stored_under, stored_queue, tags_code) = if delay_level > 0 {
            scheduled =
                system_topic(self.broker, SCHEDULE_TOPIC).map_err(|e| self.map_put_error(&e))?;
            (
                &scheduled,
                delay_level - 1,
                TagsCode::DelayMs(self.broker.schedule.levels().delay_ms(delay_level)),
            )
        } else if half {
            half_topic =
                system_topic(self.broker, TRANS_HALF_TOPIC).map_err(|e| self.map_put_error(&e))?;
            (&half_topic, 0, TagsCode::Hash(tags_code(part(seen.tags)?)))
        } else if slot.is_some() {
            scheduled =
                system_topic(self.broker, TIMER_TOPIC).map_err(|e| self.map_put_error(&e))?;
            (&scheduled, 0, TagsCode::Hash(tags_code(part(seen.tags)?)))
        } else {
            (
                &*topic,
                queue_id,
                TagsCode::Hash(tags_code(part(seen.tags)?)),
            )
        };
        let unique_key = part(seen.unique_key)?;
        let message = PutMessage {
            queue: queue_of(self.broker, stored_under, stored_queue)
                .map_err(|e| self.map_put_error(&e))?,
            flag: header.flag,
            // Clear the transaction bits, as upstream does. With them, the half message would not
            // enter any queue.
            sys_flag: header.sys_flag & !TRANSACTION_BITS,
            born_timestamp: header.born_timestamp,
            born_host: sent.principal().address(),
            store_host: self.broker.node.store_host(),
            reconsume_times: header.reconsume_times,
            prepared_transaction_offset: 0,
            body: sent.body,
            properties,
            tags_code,
            unique_key,
            keys: part(seen.keys)?,
        };
        let appended = self.append(&[message])?;
        // A half message is counted for its real topic only when it is committed.
        self.count(if half { stored_under } else { &topic }, &appended);
        let recall = slot.filter(|_| !topic.name().starts_with(RETRY_GROUP_TOPIC_PREFIX));
        let ticket = match recall {
            // As in upstream, the handle contains a time within the slot.
            Some(slot) => Some(TransactionOrRecallHandle::Recall(
                RecallHandle {
                    topic: topic.name().to_owned(),
                    broker_name: self.broker.node.name().to_owned(),
                    delivery_timestamp_ms: slot + 1,
                    unique_key: unique_key.to_owned(),
                }
                .encode()
                .into(),
            )),
            None => half.then(|| TransactionOrRecallHandle::Transaction(unique_key.into())),
        };
        Ok(self.stored(topic, queue_id, seen.skips_store_wait, appended, ticket))
    }

    /// Decides which light queues a message enters, and returns what its properties have then. Only
    /// the broker names the queue of a lite topic: a consumed message that is sent on must not
    /// enter its lite topic again.
    #[inline(never)]
    fn choose_light_queues(
        &self,
        sent: &Authorized<ProducerSendRequest<'_>>,
        topic: &Topic,
        properties: &mut Vec<u8>,
    ) -> Result<ScannedMessageProperties, RequestError> {
        let is_lite_queue = |name: &str| name.starts_with(lite::QUEUE_PREFIX);
        if topic.is_lite_parent || light_queues(plain_text(properties)?).any(is_lite_queue) {
            remove_property(properties, lite::QUEUES_PROPERTY);
        } else {
            self.check_light_queues(sent, properties)?;
        }
        let name = find_property(properties, lite::LITE_TOPIC_PROPERTY);
        if let Some(name) = name.filter(|name| topic.is_lite_parent && !name.is_empty()) {
            let name = plain_text(name)?;
            validate_lite_topic(self.config, name).map_err(|error| {
                RequestError::new(response_code::MESSAGE_ILLEGAL, error.to_string())
            })?;
            let queue = lite::queue_name(topic.name(), name);
            // The store looks for it only in the first place.
            let others = properties.len();
            push_property(properties, lite::QUEUES_PROPERTY, queue.as_bytes());
            properties.rotate_left(others);
        }
        Ok(scan(properties))
    }

    /// Each light queue that a message enters needs the permission of a send to it. A retry enters
    /// none.
    #[cold]
    fn check_light_queues(
        &self,
        sent: &Authorized<ProducerSendRequest<'_>>,
        properties: &[u8],
    ) -> Result<(), RequestError> {
        if !self.config.enable_multi_dispatch
            || sent.header.topic.starts_with(RETRY_GROUP_TOPIC_PREFIX)
        {
            return Ok(());
        }
        let properties = String::from_utf8_lossy(properties);
        let resources: AclResources<'_> = light_queues(&properties).map(published).collect();
        sent.principal().check(
            sent.request_code,
            || wanting(&resources),
            || names_of(&resources),
        )
    }

    /// The slot of a message with a delivery time; None if it is due already.
    #[cold]
    fn timer_slot(&self, properties: &[u8]) -> Result<Option<i64>, RequestError> {
        let rules = TimerDeliveryTimeLimits::new(self.broker, self.config);
        let slot = out_ms(properties, self.broker.node.clock.now_ms(), &rules);
        if slot != Ok(None) && !self.broker.timers.settings().enabled {
            return Err(RequestError::system_error(
                "accurate timer message is not enabled, timerWheelEnable is false",
            ));
        }
        slot.map_err(|_| RequestError::illegal_delivery_time(rules.max_delay_ms))
    }

    fn put_batch(
        &self,
        scratch: &mut PutMessageBuffers,
        sent: &Authorized<ProducerSendRequest<'_>>,
        topic: ResolvedTopic<'a>,
        queue_id: i32,
    ) -> Result<AppendedMessage<'a>, RequestError> {
        let header = sent.header;
        let illegal = |why: String| RequestError::new(response_code::MESSAGE_ILLEGAL, why);
        if header.topic.len() > MAX_TOPIC_BYTES {
            return Err(illegal(format!(
                "message topic length over {MAX_TOPIC_BYTES}"
            )));
        }
        if header.topic.starts_with(RETRY_GROUP_TOPIC_PREFIX) {
            return Err(illegal(
                "batch request does not support retry group".to_owned(),
            ));
        }
        // The property TRAN_MSG does not count: a message of a committed transaction still has it
        // when a consumer sends it on.
        if header.sys_flag & TRANSACTION_BITS != 0 {
            self.allows_transactions()?;
            return Err(illegal(
                "messages of a batch cannot be transaction messages".to_owned(),
            ));
        }
        struct DecodedBatchSendMessage<'a> {
            flag: i32,
            body: &'a [u8],
            /// Range of this message's properties in the buffer of all properties.
            properties: Range<usize>,
            scanned: ScannedMessageProperties,
        }
        let all = &mut scratch.properties;
        all.clear();
        header.append_properties(all);
        let inherited = inheritable(all);
        all.clear();
        let mut messages: SmallVec<[DecodedBatchSendMessage<'_>; 16]> = SmallVec::new();
        for inner in batch_messages(sent.body) {
            let inner = inner.map_err(|e| illegal(format!("the batch cannot be read: {e}")))?;
            if messages.len() == MAX_BATCH_MESSAGES {
                return Err(illegal(format!(
                    "more than {MAX_BATCH_MESSAGES} messages in a batch"
                )));
            }
            let start = all.len();
            let mut seen = scan(plain_text(inner.properties)?.as_bytes());
            if seen.has_invalid_delay {
                return Err(invalid_delay());
            }
            if topic.is_compacted {
                check_key(&inner.properties[seen.keys.clone()])?;
            } else if inner.body.is_empty() {
                return Err(illegal("a message of the batch has no body".to_owned()));
            }
            // A level counts before a delivery time, as for a single message.
            let is_delayed = if seen.delay_level > 0 {
                !has_waited(inner.properties)
            } else {
                seen.has_delivery_time && !matches!(self.timer_slot(inner.properties), Ok(None))
            };
            if is_delayed {
                return Err(illegal("messages of a batch cannot be delayed".to_owned()));
            }
            if seen.has_reserved_property || seen.is_transactional || seen.unique_key.is_empty() {
                let mut own = inner.properties.to_vec();
                strip_broker_properties(&mut own)?;
                if seen.is_transactional {
                    // It would begin a transaction when a consumer sends the message on.
                    remove_property(&mut own, property::TRAN_MSG);
                }
                if seen.delay_level > 0 {
                    remove_property(&mut own, "DELAY");
                    remove_properties(&mut own, TIMER_PROPERTIES);
                }
                if seen.unique_key.is_empty() {
                    push_property(
                        &mut own,
                        "UNIQ_KEY",
                        self.broker.node.next_unique_key().as_bytes(),
                    );
                }
                seen = scan(&own);
                all.extend_from_slice(&own);
            } else {
                all.extend_from_slice(inner.properties);
            }
            close_properties(all);
            if !inherited.is_empty() {
                // Otherwise a small request could grow to gigabytes.
                if inherited.len() * messages.len()
                    > usize::try_from(self.config.max_message_size).unwrap_or(0)
                {
                    return Err(self.illegal());
                }
                inherit(all, inner.properties, &inherited);
            }
            if seen.is_multi_dispatch || topic.is_lite_parent {
                let mut own = all.split_off(start);
                seen = self.choose_light_queues(sent, &topic, &mut own)?;
                all.append(&mut own);
            }
            all.extend_from_slice(&self.broker.node.added_message_properties());
            if all.len() - start > MAX_PROPERTIES_BYTES {
                return Err(self.illegal());
            }
            messages.push(DecodedBatchSendMessage {
                flag: inner.flag,
                body: inner.body,
                properties: start..all.len(),
                scanned: seen,
            });
        }
        if messages.is_empty() {
            return Err(illegal("the batch is empty".to_owned()));
        }
        let queue = queue_of(self.broker, &topic, queue_id).map_err(|e| self.map_put_error(&e))?;
        let text = plain_text(all)?;
        let mut puts: SmallVec<[PutMessage<'_>; 16]> = SmallVec::with_capacity(messages.len());
        for inner in &messages {
            let own = &text[inner.properties.clone()];
            puts.push(PutMessage {
                queue,
                flag: inner.flag,
                sys_flag: header.sys_flag,
                born_timestamp: header.born_timestamp,
                born_host: sent.principal().address(),
                store_host: self.broker.node.store_host(),
                reconsume_times: header.reconsume_times,
                prepared_transaction_offset: 0,
                body: inner.body,
                properties: own.as_bytes(),
                tags_code: TagsCode::Hash(tags_code(&own[inner.scanned.tags.clone()])),
                unique_key: &own[inner.scanned.unique_key.clone()],
                keys: &own[inner.scanned.keys.clone()],
            });
        }
        let no_wait = messages.iter().all(|m| m.scanned.skips_store_wait);
        let appended = self.append(&puts)?;
        drop(puts);
        self.count(&topic, &appended);
        Ok(self.stored(topic, queue_id, no_wait, appended, None))
    }

    fn append(&self, messages: &[PutMessage<'_>]) -> Result<AppendResult, RequestError> {
        append(
            &self.broker.store,
            AppendPriorityOnFullDisk::Producer,
            messages,
        )
        .map_err(|e| self.map_put_error(&e))
    }

    fn count(&self, topic: &Topic, appended: &AppendResult) {
        let bytes: u64 = appended.records.iter().map(|r| u64::from(r.size)).sum();
        let messages = appended.records.len() as u64;
        let stats = &self.broker.node.stats;
        stats.put(topic.stats(stats), messages, bytes);
    }

    fn stored(
        &self,
        topic: ResolvedTopic<'a>,
        queue_id: i32,
        no_wait: bool,
        appended: AppendResult,
        handle: Option<TransactionOrRecallHandle>,
    ) -> AppendedMessage<'a> {
        let broker = self.broker;
        let end = appended.end_phy_offset;
        let (level, code) = broker.send_ack_level(self.config, no_wait, handle.is_some(), end);
        AppendedMessage {
            topic,
            was_topic_known_to_namesrv: false,
            queue_id,
            appended,
            ack_level: level,
            response_code: code,
            handle,
            quota_delay: Duration::ZERO,
        }
    }

    /// The topic of the message. It is created if it does not exist and may be created.
    fn destination(
        &self,
        sent: &Authorized<ProducerSendRequest<'_>>,
    ) -> Result<ResolvedTopic<'a>, RequestError> {
        let header = sent.header;
        let name = &*header.topic;
        let no_sends = || {
            RequestError::new(
                response_code::NO_PERMISSION,
                format!("Sending message to topic[{name}] is forbidden."),
            )
        };
        if let Some(topic) = self.topics.get(name) {
            if !perm::is_writable(self.config.broker_permission) && topic.config.order {
                return Err(self.forbidden());
            }
            if !topic.accepts_client_sends {
                return Err(no_sends());
            }
            return Ok(ResolvedTopic::Known(topic));
        }
        if let Some(topic) = self.broker.metadata.topics.light_queue(name) {
            if !topic.accepts_client_sends {
                return Err(no_sends());
            }
            return Ok(ResolvedTopic::Made(topic));
        }
        topic::validate_name(name)
            .map_err(|error| RequestError::system_error(error.to_string()))?;
        if !topic::may_be_sent_to(name) {
            return Err(no_sends());
        }
        let request = AutoCreateTopicParams {
            topic: name,
            default_topic: &header.default_topic.to_cow(),
            default_queue_nums: header.default_topic_queue_nums,
            unit_mode: header.unit_mode,
        };
        let topics = &self.broker.metadata.topics;
        let room = topics.check_room(self.config, [name]);
        if room.is_ok() {
            let made = topics.create_in_send(request, sent.principal().address());
            if let Some(topic) = made.map_err(|e| self.map_put_error(&e))? {
                return Ok(ResolvedTopic::Made(topic));
            }
        }
        if let Some(group) = name.strip_prefix(RETRY_GROUP_TOPIC_PREFIX) {
            self.retry_group(group)?;
            let topic = topics
                .create_for_group(name, 1, perm::READ | perm::WRITE, header.unit_mode)
                .map_err(|e| self.map_put_error(&e))?;
            return Ok(ResolvedTopic::Made(topic));
        }
        room?;
        Err(RequestError::new(
            response_code::TOPIC_NOT_EXIST,
            format!("topic[{name}] not exist, apply first please!"),
        ))
    }

    fn retry_group(&self, group: &str) -> Result<Arc<SubscriptionGroupConfig>, RequestError> {
        let absent = || {
            RequestError::new(
                response_code::SUBSCRIPTION_GROUP_NOT_EXIST,
                format!("subscription group not exist, {group}"),
            )
        };
        self.broker.metadata.groups.find(group).ok_or_else(absent)
    }

    /// The dead-letter topic, if the message was retried too often.
    fn dead_letter(
        &self,
        sent: &Authorized<ProducerSendRequest<'_>>,
    ) -> Result<Option<Arc<Topic>>, RequestError> {
        let header = sent.header;
        let Some(group) = header.topic.strip_prefix(RETRY_GROUP_TOPIC_PREFIX) else {
            return Ok(None);
        };
        let config = self.retry_group(group)?;
        let most = header
            .max_reconsume_times
            .filter(|_| sent.uses_max_reconsume_times)
            .unwrap_or(config.retry_max_times);
        if header.reconsume_times <= most {
            return Ok(None);
        }
        let name = format!("{DLQ_GROUP_TOPIC_PREFIX}{group}");
        let permission = perm::READ | perm::WRITE;
        let topics = &self.broker.metadata.topics;
        topics
            .create_for_group(&name, DLQ_QUEUES, permission, false)
            .map(Some)
            .map_err(|e| self.map_put_error(&e))
    }

    fn forbidden(&self) -> RequestError {
        let host = self.broker.node.settings.advertised_ip;
        RequestError::new(
            response_code::NO_PERMISSION,
            format!("the broker[{host}] sending message is forbidden"),
        )
    }

    fn allows_transactions(&self) -> Result<(), RequestError> {
        if self.config.reject_transaction_message {
            Err(RequestError::new(
                response_code::NO_PERMISSION,
                "sending transaction message is forbidden",
            ))
        } else {
            Ok(())
        }
    }

    /// Whether a message that is marked as part of a transaction is a half message. Clients before
    /// 4.6.1 keep the mark on messages that they send to a retry topic. A committed message that is
    /// sent on keeps it, too, and stock clients then set `sysFlag`. It begins a new transaction
    /// only if `PGROUP` does not name the group of another producer.
    #[cold]
    fn is_half_message(
        &self,
        header: &SendHeader<'_>,
        seen: &ScannedMessageProperties,
        properties: &[u8],
    ) -> Result<bool, RequestError> {
        let is_prepared = header.sys_flag & TRANSACTION_BITS == sys_flag::TRANSACTION_PREPARED;
        let begins_transaction = is_prepared
            && find_property(properties, property::PGROUP)
                .is_none_or(|group| group == header.producer_group.to_cow().as_bytes());
        if seen.is_transactional
            && (header.reconsume_times > 0 || !begins_transaction && was_half_message(properties))
        {
            return Ok(false);
        }
        self.allows_transactions()?;
        if !seen.is_transactional {
            return Err(RequestError::new(
                response_code::MESSAGE_ILLEGAL,
                format!(
                    "sysFlag {} marks a transaction message, which needs the property TRAN_MSG=true; nothing was stored",
                    header.sys_flag
                ),
            ));
        }
        Ok(true)
    }

    fn illegal(&self) -> RequestError {
        let limit = self.config.max_message_size;
        RequestError::new(
            response_code::MESSAGE_ILLEGAL,
            format!(
                "the message is illegal: its body may have {limit} bytes, its properties {MAX_PROPERTIES_BYTES}"
            ),
        )
    }

    /// Translates an error of the store into a response code. No other place does this.
    pub(crate) fn map_put_error(&self, error: &PutError) -> RequestError {
        match error {
            PutError::NotWritable(reason) => RequestError::new(
                response_code::SERVICE_NOT_AVAILABLE,
                format!("service not available now: {reason}"),
            ),
            PutError::NotLeader => RequestError::not_master(
                response_code::SERVICE_NOT_AVAILABLE,
                format!("service not available now: {error}"),
            ),
            PutError::Busy(_) => busy(),
            PutError::MessageTooLarge { .. }
            | PutError::TopicTooLong(_)
            | PutError::PropertiesTooLong(_) => self.illegal(),
            PutError::TooManyLightQueues(_) => {
                RequestError::new(response_code::LMQ_QUOTA_EXCEEDED, error.to_string())
            }
            PutError::WrongPosition { .. } => RequestError::system_error(error.to_string()),
        }
    }
}

/// Waits until a topic that a send has just created is logged and registered at the name servers, as
/// upstream does. Returns the position in the log that the response must also wait for, or `None`
/// if the message is stored but a crash could take its topic.
pub(crate) async fn wait_for_new_topic(broker: &Arc<BrokerState>, topic: &Topic) -> Option<u64> {
    // The topic's record may be behind the message.
    let end = broker
        .publish_metadata(MetadataAckLevel::Appended)
        .await
        .ok()?;
    topic.set_registered();
    Some(end)
}

/// Checks the name of a lite topic against `maxLiteTopicSize`.
pub(crate) fn validate_lite_topic(
    config: &BrokerConfig,
    name: &str,
) -> Result<(), InvalidLiteTopicName> {
    let max_bytes = usize::try_from(config.max_lite_topic_size).unwrap_or(0);
    lite::validate_name(name, max_bytes)
}

pub(crate) fn busy() -> RequestError {
    RequestError::new(
        response_code::SYSTEM_BUSY,
        "[PC_SYNCHRONIZED]broker busy, start flow control for a while",
    )
}

#[cold]
fn invalid_delay() -> RequestError {
    let remark = "the property DELAY is not a number";
    RequestError::new(response_code::MESSAGE_ILLEGAL, remark)
}

/// In a compacted topic, a message without a key could not stay.
#[cold]
fn check_key(keys: &[u8]) -> Result<(), RequestError> {
    if keys.trim_ascii().is_empty() {
        Err(RequestError::new(
            response_code::MESSAGE_ILLEGAL,
            "Required message key is missing",
        ))
    } else {
        Ok(())
    }
}

fn plain_text(properties: &[u8]) -> Result<&str, RequestError> {
    std::str::from_utf8(properties).map_err(|_| {
        RequestError::new(
            response_code::MESSAGE_ILLEGAL,
            "the properties are not UTF-8",
        )
    })
}

//! Stores the messages of producers. This module runs the checks of upstream's
//! `SendMessageProcessor`, adds the broker's properties, and handles delay levels, retry topics and
//! dead-letter topics. It knows nothing about protocol frames, and returns its results as plain
//! data.
//!
//! This module only appends a message to the log's in-memory buffer. The caller then writes the
//! message out, together with the other messages of the same batch
//! ([`crate::append::group_commit`]).

use std::ops::Range;
use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::ack::SendAckLevel;
use broker_core::delay::timers::TIMER_PROPERTY_BYTES;
use broker_core::metadata::shares::Creation;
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
use runtime::event_loop;
use smallvec::SmallVec;
use store::{
    AppendPriority, AppendResult, ConsumeQueue, PutError, PutMessage, TIMER_TOPIC, TagsCode,
};

use super::backlog_shares::BackloggedSend;
use super::light_queue_limit::LightQueueCounter;
use super::quotas::{self, SendNotAppendedReason, SendThrottleMode};
use super::waiting_shares::WaitingShare;
use crate::append::delivery_time::{
    DeliveryTimeLimits, RecallHandle, TIMER_PROPERTIES, delivery_slot_ms, set_timer_target,
};
use crate::append::half_message;
use crate::append::inner::{append, queue_of, system_topic};
use crate::append::properties::{
    LIGHT_QUEUE_PROPERTIES, PropertyScanCache, ScannedProperties, close_properties,
    has_broker_properties, has_waited, inherit, inheritable, light_queues, remove_properties, scan,
    strip_broker_properties, tags_code, was_half_message,
};
use crate::authorization::{
    AccessControlledRequest, AclResources, Authorized, Principal, names_of, publish_resource,
    required_permissions,
};
use crate::cold_queues::require_loaded;
use crate::forward::is_serving_master;
use crate::request_error::RequestError;

/// The maximum size of a message's properties, in bytes. The limit comes from upstream, which
/// stores the length of the properties as a signed 16-bit integer.
pub(crate) const MAX_PROPERTIES_BYTES: usize = 32_767;
/// The size above which the properties in a request's header are refused without being examined. It
/// is higher than [`MAX_PROPERTIES_BYTES`], because the broker may still remove some properties.
const HEADER_PROPERTIES_LIMIT: usize = 2 * MAX_PROPERTIES_BYTES;
/// Number of queues of a dead-letter topic.
const DLQ_QUEUES: i32 = 1;
/// Maximum number of messages in one batch. Without a limit, one frame with empty messages could
/// create a million records.
const MAX_BATCH_MESSAGES: usize = 65_536;
/// The size above which a batch is appended in `block_in_place`, so that another thread serves the
/// other connections meanwhile. Such a batch can have so many messages that appending them takes
/// tens of milliseconds.
const LARGE_BATCH_BYTES: usize = 128 << 10;
/// A batch with more messages than this is appended in slices of this size, so that other producers
/// wait for one slice at most. A stock client's batch of 1 MiB fits into one slice.
const BATCH_SLICE_MESSAGES: usize = 16_384;
/// The maximum number of keys in a batch in which a message [has many](PutMessage::has_many_keys).
/// A slice of any other batch cannot have more keys either. This many keys are not enough for a
/// backlog in the index, so the store does not refuse a slice because of the earlier slices.
pub(crate) const MAX_BATCH_KEYS: usize = 16 * BATCH_SLICE_MESSAGES;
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
    /// Whether the header's `maxReconsumeTimes` overrides the retry limit of the consumer group.
    pub(crate) uses_max_reconsume_times: bool,
    /// The number of bytes that this request adds to the bytes in flight. It is 0 if no response
    /// waits for the log.
    pub(crate) in_flight_bytes: usize,
    /// The total size of the unanswered requests on the producer's connection.
    pub(crate) connection_in_flight_bytes: usize,
    /// The quota permits of the producer's connection.
    pub(crate) quota_permits: &'a ConnectionQuotaPermits,
    pub(crate) throttle_mode: SendThrottleMode,
}

impl AccessControlledRequest for ProducerSendRequest<'_> {
    fn code(&self) -> i32 {
        self.request_code
    }

    fn resources(&self) -> AclResources<'_> {
        SmallVec::inline([publish_resource(&self.header.topic)])
    }
}

/// The result of a send whose message was appended to the log's buffer, but is not written to the
/// file yet.
pub(crate) struct AppendedMessage<'a> {
    pub(crate) topic: ResolvedTopic<'a>,
    /// Whether the name servers knew the topic before the message was appended. If they did not,
    /// the topic is new, and the record of its creation may come after the message in the log.
    pub(crate) was_topic_known_to_namesrv: bool,
    pub(crate) queue_id: i32,
    pub(crate) appended: AppendResult,
    /// How durable the message must be before the response is sent.
    pub(crate) ack_level: SendAckLevel,
    /// The code to respond with once the message is durable: success, or SLAVE_NOT_AVAILABLE.
    pub(crate) response_code: i32,
    /// The handle with which the producer can later commit, roll back or recall the message.
    pub(crate) handle: Option<ProducerHandle>,
}

/// The handle with which a producer can later commit, roll back or recall its message.
pub(crate) enum ProducerHandle {
    /// The id of the transaction.
    Transaction(Box<str>),
    /// The handle to recall a message that waits for its delivery time.
    Recall(Box<str>),
}

/// Describes the special handling that a single message needs when it is stored. An ordinary
/// message needs none.
#[derive(Clone, Copy)]
struct MessageHandling {
    /// The message was retried too often, and goes to the dead-letter topic.
    is_dead_letter: bool,
    /// The message begins a transaction, and waits in the half topic.
    is_half_message: bool,
    /// If positive, the message waits in the queue of this delay level.
    delay_level: i32,
    /// If set, the message waits in the timer topic until this time, in ms.
    timer_slot: Option<i64>,
}

/// One message of a batch. The message has been checked, and its properties are in their final
/// form.
struct BatchEntry<'a> {
    flag: i32,
    body: &'a [u8],
    /// The range of this message's properties in the buffer that the whole batch shares.
    properties: Range<usize>,
    scanned: ScannedProperties,
}

/// Appends the messages of producers to the log. It looks up settings and topics once, and reuses
/// them for all messages of one socket read.
#[derive(Clone, Copy)]
pub(crate) struct MessageAppender<'a> {
    pub(crate) broker: &'a Arc<BrokerState>,
    pub(crate) config: &'a BrokerConfig,
    pub(crate) topics: &'a TopicTable,
}

/// Buffers that are reused for the next message, to avoid allocations.
pub(crate) struct PutMessageBuffers {
    properties: Vec<u8>,
    scan_cache: PropertyScanCache,
    rng_state: u32,
}

impl Default for PutMessageBuffers {
    fn default() -> Self {
        Self {
            properties: Vec::new(),
            scan_cache: PropertyScanCache::default(),
            rng_state: 0x9E37_79B9,
        }
    }
}

impl PutMessageBuffers {
    /// Frees the buffers that have grown large. The memory budget does not count these buffers, so
    /// only small ones are kept.
    #[inline]
    pub(crate) fn release_large(&mut self) {
        if self.properties.capacity() > memory::SMALL_BYTES {
            self.properties = Vec::new();
        }
    }

    /// Returns a random queue id below `limit`. It uses xorshift, which is good enough to spread
    /// load.
    fn random_below(&mut self, limit: i32) -> i32 {
        self.rng_state ^= self.rng_state << 13;
        self.rng_state ^= self.rng_state >> 17;
        self.rng_state ^= self.rng_state << 5;
        let limit = u32::try_from(limit).unwrap_or(0).max(1);
        i32::try_from(self.rng_state % limit).unwrap_or(0)
    }
}

/// The topic of a send. `Known` borrows the topic from the appender's snapshot of the topic table.
/// `Made` owns a topic that is not in that snapshot, usually because it has just been created.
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
        request: &Authorized<ProducerSendRequest<'_>>,
    ) -> Result<AppendedMessage<'a>, SendNotAppendedReason> {
        let (topic, queue_id) = self.check(scratch, request)?;

        // While many sends wait for their response or for replication, each user may add only a
        // limited share to that backlog. Check now that the user has room in its share, and count
        // the send after the append.
        let backlogged_send = BackloggedSend::of(self.broker, self.config, request.principal());
        if backlogged_send
            .as_ref()
            .is_some_and(|send| !send.has_room())
        {
            return Err(busy().into());
        }

        quotas::admit_send(self.broker, request, &topic)?;
        let was_topic_registered = topic.is_registered();

        // Appending a large batch takes long, so it runs as blocking work.
        let mut stored = if !request.is_batch {
            self.put_one(scratch, request, topic, queue_id)?
        } else if request.body.len() <= LARGE_BATCH_BYTES {
            self.put_batch(scratch, request, topic, queue_id)?
        } else {
            runtime::task::block_in_place(|| self.put_batch(scratch, request, topic, queue_id))?
        };

        if let Some(send) = &backlogged_send {
            send.count(&stored.appended, stored.ack_level, request.in_flight_bytes);
        }

        // The response must wait for the name servers unless they know both the requested topic and
        // the topic in which the message was stored. The two differ if the message went to the
        // dead-letter topic.
        stored.was_topic_known_to_namesrv = was_topic_registered && stored.topic.is_registered();
        Ok(stored)
    }

    /// Checks that the broker and the topic accept this request, and creates the topic if it is
    /// missing and may be created. Returns the topic and the queue id, which is random if the
    /// request has a negative one.
    #[inline]
    fn check(
        &self,
        scratch: &mut PutMessageBuffers,
        request: &Authorized<ProducerSendRequest<'_>>,
    ) -> Result<(ResolvedTopic<'a>, i32), RequestError> {
        let header = request.header;
        if let Err(error) = self.broker.accepts_sends() {
            // This broker accepts no sends now, for one of two reasons:
            // - The broker is not a running master. Then `is_not_master` is set, and the send may
            //   wait until a new master is elected.
            // - The broker is a master with too few slaves. Then the send is rejected at once, so
            //   that the client uses another broker group.
            return Err(RequestError {
                is_not_master: !is_serving_master(self.broker),
                ..error.into()
            });
        }

        // Limit the total size of the sends that still wait for their response. There is one limit
        // for the whole broker, and one for each connection.
        let connection_bytes =
            i64::try_from(request.connection_in_flight_bytes).unwrap_or(i64::MAX);
        if self.broker.pending_send_acks.bytes_in_flight() > self.config.max_in_flight_bytes
            || connection_bytes > self.config.max_in_flight_bytes_per_connection
        {
            return Err(busy());
        }

        let opens_at = self.config.start_accept_send_request_time_stamp;
        if opens_at > 0 && self.broker.node.clock.now_ms() < opens_at {
            return Err(RequestError::system_error(format!(
                "broker unable to service, until {opens_at}"
            )));
        }

        let topic = self.resolve_topic(request)?;
        let queue_count = topic
            .config
            .read_queue_nums
            .max(topic.config.write_queue_nums);
        let queue_id = match header.queue_id {
            id if id >= queue_count => {
                return Err(RequestError::system_error(format!(
                    "request queueId[{id}] is illegal, topic[{}] has {queue_count} queues, producer: {}",
                    header.topic,
                    request.principal().address()
                )));
            }
            id if id < 0 => scratch.random_below(topic.config.write_queue_nums),
            id => id,
        };

        if request.body.len() > usize::try_from(self.config.max_message_size).unwrap_or(0) {
            return Err(self.too_large());
        }

        // Reject an empty body. A 4.x Java consumer fails on such a message, and loses the other
        // messages of the same pull response. Compacted topics are exempt, because there an empty
        // message deletes a key.
        if request.body.is_empty() && !topic.is_compacted {
            return Err(RequestError::new(
                response_code::MESSAGE_ILLEGAL,
                "the message has no body",
            ));
        }
        Ok((topic, queue_id))
    }

    /// Completes the properties of a single message, and appends the message to the log.
    ///
    /// A message that was retried too often goes to the dead-letter topic. A delayed, timer or half
    /// message is stored in a system topic, where it waits for its delivery.
    fn put_one(
        &self,
        scratch: &mut PutMessageBuffers,
        request: &Authorized<ProducerSendRequest<'_>>,
        topic: ResolvedTopic<'a>,
        queue_id: i32,
    ) -> Result<AppendedMessage<'a>, RequestError> {
        let header = request.header;

        // Copy the properties to the scratch buffer.
        let properties = &mut scratch.properties;
        properties.clear();
        let layout_id = header.append_properties(properties);
        if properties.len() > HEADER_PROPERTIES_LIMIT {
            return Err(self.too_large());
        }
        close_properties(properties);

        // Scan and check the properties. `scanned` holds flags such as `has_invalid_delay`, and the
        // byte ranges of the tags, the keys and the unique key. The scan is cached under
        // `layout_id`, which is shared by messages whose properties are laid out alike.
        let mut scanned = scratch.scan_cache.scan(layout_id, properties);
        if scanned.has_invalid_delay {
            return Err(invalid_delay());
        }
        if topic.is_compacted {
            check_key(&properties[scanned.keys.clone()])?;
        }

        // Choose the topic and the queue to which the message is finally delivered.
        let dead_letter_topic = self.dead_letter_topic_for(request)?;
        let is_dead_letter = dead_letter_topic.is_some();
        let (topic, queue_id) =
            Self::choose_destination(topic, queue_id, dead_letter_topic, scanned.priority);

        // Decide whether the message has to wait for its delivery: as a half message, for a delay
        // level, or for a timer.
        let handling = self.choose_handling(header, &scanned, properties, is_dead_letter)?;
        let MessageHandling {
            is_half_message,
            delay_level,
            timer_slot,
            ..
        } = handling;

        // A message can enter *light queues* in addition to the queue of its topic. If this message
        // may do so, record those queues in its properties. A message that has to wait creates new
        // light queues only when it is delivered.
        let creation = if is_half_message || delay_level > 0 || timer_slot.is_some() {
            Creation::Deferred
        } else {
            Creation::Immediate
        };
        if (scanned.is_multi_dispatch || topic.is_lite_parent) && !is_dead_letter {
            scanned = self.choose_light_queues(request, &topic, properties, creation)?;
        }

        // The message's topic may itself be a light queue. If the message has to wait, that queue
        // is created only on delivery, so check now that the user has room for the queue.
        if creation == Creation::Deferred && store::is_light_queue(topic.name()) {
            self.admit_light_queue(request, topic.name(), creation)?;
        }

        self.complete_properties(properties, &mut scanned, handling, &topic, queue_id)?;

        // A message that has to wait is stored in a system topic instead of its own topic.
        let text_at = |range: Range<usize>| plain_text(&properties[range]);
        let waiting_topic;
        let (stored_topic, stored_queue_id, tags_code) = if delay_level > 0 {
            // The schedule topic has one queue for each delay level. In its consume queues, the
            // tags code holds the delay instead of a hash of the tags.
            waiting_topic =
                system_topic(self.broker, SCHEDULE_TOPIC).map_err(|e| self.map_put_error(&e))?;
            let delay_ms = self.broker.schedule.levels().delay_ms(delay_level);
            (&waiting_topic, delay_level - 1, TagsCode::DelayMs(delay_ms))
        } else if is_half_message || timer_slot.is_some() {
            let name = if is_half_message {
                TRANS_HALF_TOPIC
            } else {
                TIMER_TOPIC
            };
            waiting_topic = system_topic(self.broker, name).map_err(|e| self.map_put_error(&e))?;
            let tags_hash = tags_code(text_at(scanned.tags)?);
            (&waiting_topic, 0, TagsCode::Hash(tags_hash))
        } else {
            let tags_hash = tags_code(text_at(scanned.tags)?);
            (&*topic, queue_id, TagsCode::Hash(tags_hash))
        };

        let unique_key = text_at(scanned.unique_key)?;
        let message = PutMessage {
            queue: self.loaded_queue(stored_topic, stored_queue_id)?,
            flag: header.flag,
            // Clear the transaction bits, as upstream does. The store would not add a half message
            // with these bits to any consume queue.
            sys_flag: header.sys_flag & !TRANSACTION_BITS,
            born_timestamp: header.born_timestamp,
            born_host: request.principal().address(),
            store_host: self.broker.node.store_host(),
            reconsume_times: header.reconsume_times,
            body: request.body,
            properties,
            tags_code,
            unique_key,
            keys: text_at(scanned.keys)?,
        };

        // A message that has to wait counts toward its sender's share of such messages. Check for
        // room before the append, and count the message after it.
        let sender = request.principal();
        let waiting_share = if creation == Creation::Deferred {
            self.reserve_waiting_share(sender, &message, handling, scanned.delay_level)?
        } else {
            None
        };
        let appended = self.append(&[message])?;
        if let Some(share) = waiting_share {
            share.count(self.broker, sender, appended.queue_offset);
        }
        quotas::charge_index_entries(self.broker, sender, &topic, &message);

        // In the statistics, a half message counts for the half topic now, and for its real topic
        // only when it is committed.
        let counted_topic = if is_half_message {
            stored_topic
        } else {
            &*topic
        };
        self.record_stats(counted_topic, &appended);

        // The producer of a timer message gets a handle with which it can recall the message. The
        // producer of a half message gets a handle with which it can end the transaction.
        let handle = self.producer_handle(&topic, handling, unique_key);
        Ok(self.build_result(topic, queue_id, scanned.skips_store_wait, appended, handle))
    }

    /// Returns the topic and the queue to which a message is finally delivered. `topic` and
    /// `queue_id` are the producer's choice, which a dead-letter topic or a priority overrides.
    #[inline]
    fn choose_destination(
        topic: ResolvedTopic<'a>,
        queue_id: i32,
        dead_letter_topic: Option<Arc<Topic>>,
        priority: Option<i32>,
    ) -> (ResolvedTopic<'a>, i32) {
        if let Some(dead_letter_topic) = dead_letter_topic {
            // A dead-letter topic receives all messages in queue 0.
            (ResolvedTopic::Made(dead_letter_topic), 0)
        } else if let Some(priority) = priority {
            // The priority of a message is used as its queue id (as in upstream 5.4 and newer).
            let highest_queue_id = topic.config.write_queue_nums - 1;
            (topic, priority.min(highest_queue_id).max(0))
        } else {
            (topic, queue_id)
        }
    }

    /// Brings the properties of a single message into the form in which they are stored, and checks
    /// their size. A change invalidates the byte ranges in `scanned`, so `scanned` is updated too.
    #[inline]
    fn complete_properties(
        &self,
        properties: &mut Vec<u8>,
        scanned: &mut ScannedProperties,
        handling: MessageHandling,
        topic: &Topic,
        queue_id: i32,
    ) -> Result<(), RequestError> {
        debug_assert!(scanned.has_reserved_property || !has_broker_properties(properties));
        let needs_rewrite = scanned.has_reserved_property
            || scanned.has_delivery_time
            || handling.is_dead_letter
            || handling.delay_level > 0
            || handling.is_half_message;
        if needs_rewrite {
            self.rewrite_properties(properties, scanned, handling, topic, queue_id)?;
            *scanned = scan(properties);
        }

        if scanned.unique_key.is_empty() {
            self.push_unique_key(properties);
            *scanned = scan(properties);
        }
        properties.extend_from_slice(&self.broker.node.added_message_properties());

        // A timer message gets more properties later, so leave room for them.
        let reserved_bytes = handling.timer_slot.map_or(0, |_| TIMER_PROPERTY_BYTES);
        if properties.len() + reserved_bytes > MAX_PROPERTIES_BYTES {
            return Err(self.too_large());
        }
        Ok(())
    }

    /// Checks that `sender` has room for `message`, which has to wait for its delivery. Returns
    /// `None` if the sender needs no share. `requested_delay_level` is the value of the message's
    /// property `DELAY`, or 0.
    #[inline]
    fn reserve_waiting_share(
        &self,
        sender: &Principal,
        message: &PutMessage<'_>,
        handling: MessageHandling,
        requested_delay_level: i32,
    ) -> Result<Option<WaitingShare>, RequestError> {
        // A half message may also have a delivery time or a delay level. The message begins to wait
        // for that time only when its transaction is committed, and the broker cannot refuse the
        // commit. So count the message toward the sender's share of delayed messages now.
        let due_ms = if handling.is_half_message {
            self.timer_slot(message.properties).ok().flatten()
        } else {
            handling.timer_slot
        };
        WaitingShare::reserve(
            self.broker,
            sender,
            message,
            handling.is_half_message,
            due_ms,
            requested_delay_level,
        )
    }

    /// Decides how a single message is stored: as a half message, with a delay level, as a timer
    /// message, or as an ordinary message. A timer message has a delivery time, and waits in the
    /// *timer slot* that contains this time.
    #[inline]
    fn choose_handling(
        &self,
        header: &SendHeader<'_>,
        scanned: &ScannedProperties,
        properties: &[u8],
        is_dead_letter: bool,
    ) -> Result<MessageHandling, RequestError> {
        let has_transaction_mark =
            scanned.is_transactional || header.sys_flag & TRANSACTION_BITS != 0;
        let is_half_message =
            has_transaction_mark && self.is_half_message(header, scanned, properties)?;

        // A dead letter is never delayed. A half message is not delayed now, because its delay
        // starts when it is committed.
        let delay_level = if is_dead_letter || is_half_message {
            0
        } else {
            scanned.delay_level.min(self.broker.schedule.levels().max())
        };

        // A delay level takes precedence over a delivery time.
        let timer_slot = if scanned.has_delivery_time && delay_level <= 0 {
            // A half message gets its timer slot only after its commit. The slot is nevertheless
            // computed here, so that an illegal delivery time is rejected immediately.
            let slot = self.timer_slot(properties)?;
            if is_half_message { None } else { slot }
        } else {
            None
        };

        Ok(MessageHandling {
            is_dead_letter,
            is_half_message,
            delay_level,
            timer_slot,
        })
    }

    /// Removes the properties that producers may not set, and adds the properties that `handling`
    /// requires. Only few messages need this.
    #[inline]
    fn rewrite_properties(
        &self,
        properties: &mut Vec<u8>,
        scanned: &ScannedProperties,
        handling: MessageHandling,
        topic: &Topic,
        queue_id: i32,
    ) -> Result<(), RequestError> {
        // Remove the reserved properties that the producer has set. This comes first, because the
        // broker sets some of the same properties below.
        if scanned.has_reserved_property {
            strip_broker_properties(properties)?;
        }

        // A delay level takes precedence over a delivery time.
        if scanned.has_delivery_time && handling.delay_level > 0 {
            remove_properties(properties, TIMER_PROPERTIES);
        }

        // A dead letter is neither delayed nor dispatched to light queues.
        if handling.is_dead_letter {
            set_property(properties, "DELAY", b"0");
            remove_properties(properties, LIGHT_QUEUE_PROPERTIES);
        }

        // Delayed, half and timer messages wait in a system topic, so each of them records its real
        // topic and queue.
        if handling.delay_level > 0 {
            set_property(properties, "REAL_TOPIC", topic.name().as_bytes());
            set_property(properties, "REAL_QID", queue_id.to_string().as_bytes());
        }
        if handling.is_half_message {
            if scanned.unique_key.is_empty() {
                self.push_unique_key(properties);
            }
            half_message::prepare(properties, topic.name(), queue_id);
        }
        if let Some(slot) = handling.timer_slot {
            set_timer_target(properties, topic.name(), queue_id, slot);
        }
        Ok(())
    }

    /// Adds a new `UNIQ_KEY` to the properties of a message that has none.
    #[inline]
    fn push_unique_key(&self, properties: &mut Vec<u8>) {
        let key = self.broker.node.next_unique_key();
        push_property(properties, "UNIQ_KEY", key.as_bytes());
    }

    /// The handle that the producer gets for a timer message or a half message.
    #[inline]
    fn producer_handle(
        &self,
        topic: &Topic,
        handling: MessageHandling,
        unique_key: &str,
    ) -> Option<ProducerHandle> {
        if let Some(slot) = handling.timer_slot
            && !topic.name().starts_with(RETRY_GROUP_TOPIC_PREFIX)
        {
            let recall = RecallHandle {
                topic: topic.name().to_owned(),
                broker_name: self.broker.node.name().to_owned(),
                // As in upstream, the handle's time is 1 ms after the start of the message's timer
                // slot. That time maps back to the same slot, whereas the start itself would map to
                // the previous slot.
                delivery_timestamp_ms: slot + 1,
                unique_key: unique_key.to_owned(),
            };
            return Some(ProducerHandle::Recall(recall.encode().into()));
        }

        handling
            .is_half_message
            .then(|| ProducerHandle::Transaction(unique_key.into()))
    }

    /// Decides which light queues a message enters, and updates the list of these queues in
    /// `properties`. Returns a new scan of the properties.
    ///
    /// A *light queue* is a queue that a message enters in addition to the queue of its topic. A
    /// *lite topic* is a lightweight subtopic of a *parent* topic, and is stored in a light queue.
    ///
    /// A producer may list light queues itself, but only the broker may list the queue of a lite
    /// topic. Otherwise a consumed message that is sent again would re-enter its lite topic. So the
    /// producer's list is dropped if it names such a queue, or if `topic` is a parent topic.
    #[inline(never)]
    fn choose_light_queues(
        &self,
        request: &Authorized<ProducerSendRequest<'_>>,
        topic: &Topic,
        properties: &mut Vec<u8>,
        creation: Creation,
    ) -> Result<ScannedProperties, RequestError> {
        let is_lite_queue = |name: &str| name.starts_with(lite::QUEUE_PREFIX);
        if topic.is_lite_parent || light_queues(plain_text(properties)?).any(is_lite_queue) {
            remove_property(properties, lite::QUEUES_PROPERTY);
        } else {
            self.check_light_queues(request, properties, creation)?;
        }

        // If the message names a lite topic, add it to the queue of that lite topic.
        if let Some(lite_topic_bytes) = find_property(properties, lite::LITE_TOPIC_PROPERTY)
            && topic.is_lite_parent
            && !lite_topic_bytes.is_empty()
        {
            let name = plain_text(lite_topic_bytes)?;
            validate_lite_topic(self.config, name).map_err(|error| {
                RequestError::new(response_code::MESSAGE_ILLEGAL, error.to_string())
            })?;
            let queue = lite::queue_name(topic.name(), name);
            self.admit_light_queue(request, &queue, creation)?;

            // The store finds the list of light queues only if it is the first property. So append
            // the list, and then rotate it to the front.
            let other_properties_len = properties.len();
            push_property(properties, lite::QUEUES_PROPERTY, queue.as_bytes());
            properties.rotate_left(other_properties_len);
        }

        Ok(scan(properties))
    }

    /// Checks that the producer is allowed to send to each light queue that the message will be
    /// added to. A retried message is not added to any light queue.
    #[cold]
    fn check_light_queues(
        &self,
        request: &Authorized<ProducerSendRequest<'_>>,
        properties: &[u8],
        creation: Creation,
    ) -> Result<(), RequestError> {
        if !self.config.enable_multi_dispatch
            || request.header.topic.starts_with(RETRY_GROUP_TOPIC_PREFIX)
        {
            return Ok(());
        }

        let properties = String::from_utf8_lossy(properties);
        let resources: AclResources<'_> = light_queues(&properties).map(publish_resource).collect();
        request.principal().check(
            request.request_code,
            || required_permissions(&resources),
            || names_of(&resources),
        )?;

        resources
            .iter()
            .try_for_each(|queue| self.admit_light_queue(request, &queue.name, creation))
    }

    /// Checks that the producer's user has room for the light queue, unless the queue exists.
    #[inline(never)]
    fn admit_light_queue(
        &self,
        request: &Authorized<ProducerSendRequest<'_>>,
        queue: &str,
        creation: Creation,
    ) -> Result<(), RequestError> {
        let user = request.principal().ordinary_user();
        self.broker
            .admit_light_queue(user, queue, creation)
            .map_err(|error| {
                RequestError::new(response_code::LMQ_QUOTA_EXCEEDED, error.to_string())
            })
    }

    /// The timer slot of a message with a delivery time; `None` if it is already due.
    #[cold]
    fn timer_slot(&self, properties: &[u8]) -> Result<Option<i64>, RequestError> {
        let limits = DeliveryTimeLimits::new(self.broker, self.config);
        let slot = delivery_slot_ms(properties, self.broker.node.clock.now_ms(), &limits);
        if slot != Ok(None) && !self.broker.timers.settings().enabled {
            return Err(RequestError::system_error(
                "accurate timer message is not enabled, timerWheelEnable is false",
            ));
        }
        slot.map_err(|_| RequestError::illegal_delivery_time(limits.max_delay_ms))
    }

    /// Checks all messages of a batch, and then appends them to one queue. If any message is
    /// illegal, the whole batch is rejected.
    ///
    /// The request's body holds the encoded messages, each with its own flag, body and properties.
    fn put_batch(
        &self,
        scratch: &mut PutMessageBuffers,
        request: &Authorized<ProducerSendRequest<'_>>,
        topic: ResolvedTopic<'a>,
        queue_id: i32,
    ) -> Result<AppendedMessage<'a>, RequestError> {
        let header = request.header;
        self.check_batch_header(header)?;

        // The messages inherit some of the properties in the request header, such as a trace
        // context. `buffer` serves as temporary space to extract these properties.
        let buffer = &mut scratch.properties;
        buffer.clear();
        header.append_properties(buffer);
        if buffer.len() > HEADER_PROPERTIES_LIMIT {
            return Err(self.too_large());
        }
        let inherited_properties = inheritable(buffer);
        buffer.clear();

        // Check each message, and collect the final properties of all messages in `buffer`, one
        // message after the other.
        let mut entries: SmallVec<BatchEntry<'_>, 16> = SmallVec::new();
        let mut light_queue_counter = LightQueueCounter::default();
        for decoded in batch_messages(request.body) {
            let message =
                decoded.map_err(|e| illegal_batch(format!("the batch cannot be read: {e}")))?;
            if entries.len() == MAX_BATCH_MESSAGES {
                return Err(illegal_batch(format!(
                    "more than {MAX_BATCH_MESSAGES} messages in a batch"
                )));
            }
            let mut scanned = self.check_batch_message(&topic, message.properties, message.body)?;

            // Copy the message's own properties, and then add the inherited ones. `scanned` holds
            // the byte ranges of the tags and the keys, relative to `properties_start`.
            let properties_start = buffer.len();
            self.copy_batch_properties(message.properties, &mut scanned, buffer)?;

            if !inherited_properties.is_empty() {
                // Every message gets a copy of the inherited properties. Limit the total size of
                // the copies made so far, because otherwise a small request could grow to
                // gigabytes.
                let max_bytes = usize::try_from(self.config.max_message_size).unwrap_or(0);
                if inherited_properties.len() * entries.len() > max_bytes {
                    return Err(self.too_large());
                }
                inherit(buffer, message.properties, &inherited_properties);
            }

            // A message can enter *light queues* in addition to the queue of its topic.
            // `choose_light_queues` records those queues in the properties of a single message. So
            // split this message's properties off the buffer, and append them again afterwards.
            if scanned.is_multi_dispatch || topic.is_lite_parent {
                let mut properties = buffer.split_off(properties_start);
                scanned = self.choose_light_queues(
                    request,
                    &topic,
                    &mut properties,
                    Creation::Immediate,
                )?;
                for queue in light_queues(plain_text(&properties)?) {
                    light_queue_counter.add(queue)?;
                }
                buffer.append(&mut properties);
            }

            buffer.extend_from_slice(&self.broker.node.added_message_properties());

            if buffer.len() - properties_start > MAX_PROPERTIES_BYTES {
                return Err(self.too_large());
            }
            entries.push(BatchEntry {
                flag: message.flag,
                body: message.body,
                properties: properties_start..buffer.len(),
                scanned,
            });
        }
        if entries.is_empty() {
            return Err(illegal_batch("the batch is empty"));
        }

        // The store may refuse a slice because of its light queues, however often the producer
        // retries. So such a batch must fit into one slice, and a refusal then stores nothing.
        if entries.len() > BATCH_SLICE_MESSAGES && !light_queue_counter.is_empty() {
            return Err(illegal_batch(format!(
                "a batch with light queues or lite topics can have at most {BATCH_SLICE_MESSAGES} messages: send smaller batches"
            )));
        }

        // The buffer is complete, so the messages can now borrow their properties from it.
        let queue = self.loaded_queue(&topic, queue_id)?;
        let all_properties = plain_text(buffer)?;
        let mut messages: SmallVec<PutMessage<'_>, 16> = SmallVec::with_capacity(entries.len());
        for entry in &entries {
            let properties = &all_properties[entry.properties.clone()];
            messages.push(PutMessage {
                queue,
                flag: entry.flag,
                sys_flag: header.sys_flag,
                born_timestamp: header.born_timestamp,
                born_host: request.principal().address(),
                store_host: self.broker.node.store_host(),
                reconsume_times: header.reconsume_times,
                body: entry.body,
                properties: properties.as_bytes(),
                tags_code: TagsCode::Hash(tags_code(&properties[entry.scanned.tags.clone()])),
                unique_key: &properties[entry.scanned.unique_key.clone()],
                keys: &properties[entry.scanned.keys.clone()],
            });
        }

        // A key and its separator take at least two bytes.
        if all_properties.len() > 2 * MAX_BATCH_KEYS {
            check_key_count(&messages)?;
        }

        // The batch does not wait for the store if all its messages have the property `WAIT=false`.
        let skips_store_wait = entries.iter().all(|entry| entry.scanned.skips_store_wait);

        let appended = self.append_batch(request.principal(), &topic, &messages)?;
        drop(messages);

        // Only the producer of a timer message or a half message gets a handle, and a batch has
        // neither.
        let no_handle = None;
        Ok(self.build_result(topic, queue_id, skips_store_wait, appended, no_handle))
    }

    /// Appends the `properties` of one message of a batch to `buffer`. If the properties have to be
    /// rewritten first, `scanned` is updated to describe the rewritten properties.
    #[inline]
    fn copy_batch_properties(
        &self,
        properties: &[u8],
        scanned: &mut ScannedProperties,
        buffer: &mut Vec<u8>,
    ) -> Result<(), RequestError> {
        let start = buffer.len();
        if scanned.has_reserved_property || scanned.is_transactional {
            let rewritten = rewrite_batch_properties(properties, scanned)?;
            *scanned = scan(&rewritten);
            buffer.extend_from_slice(&rewritten);
        } else {
            buffer.extend_from_slice(properties);
        }
        close_properties(buffer);

        if scanned.unique_key.is_empty() {
            let key = self.broker.node.next_unique_key();
            push_property(buffer, "UNIQ_KEY", key.as_bytes());

            // The new key is at the end of the buffer, followed only by a one-byte separator.
            let key_end = buffer.len() - 1 - start;
            scanned.unique_key = key_end - key.len()..key_end;
        }
        Ok(())
    }

    /// Checks the request header of a batch.
    #[inline]
    fn check_batch_header(&self, header: &SendHeader<'_>) -> Result<(), RequestError> {
        if header.topic.len() > MAX_TOPIC_BYTES {
            return Err(illegal_batch(format!(
                "message topic length over {MAX_TOPIC_BYTES}"
            )));
        }
        if header.topic.starts_with(RETRY_GROUP_TOPIC_PREFIX) {
            return Err(illegal_batch("batch request does not support retry group"));
        }

        // Only `sysFlag` marks a batch as transactional. The property TRAN_MSG is ignored, because
        // it can be a leftover: when a consumer resends a message of a committed transaction, the
        // message still has that property.
        if header.sys_flag & TRANSACTION_BITS != 0 {
            self.allows_transactions()?;
            return Err(illegal_batch(
                "messages of a batch cannot be transaction messages",
            ));
        }
        Ok(())
    }

    /// Checks one message of a batch, and returns the result of scanning its properties.
    #[inline]
    fn check_batch_message(
        &self,
        topic: &Topic,
        properties: &[u8],
        body: &[u8],
    ) -> Result<ScannedProperties, RequestError> {
        let scanned = scan(plain_text(properties)?.as_bytes());
        if scanned.has_invalid_delay {
            return Err(invalid_delay());
        }
        if topic.is_compacted {
            check_key(&properties[scanned.keys.clone()])?;
        } else if body.is_empty() {
            return Err(illegal_batch("a message of the batch has no body"));
        }

        // As for a single message, a delay level takes precedence over a delivery time. A message
        // does not count as delayed if it has already waited for its delay level, or if its
        // delivery time is already due.
        let is_delayed = if scanned.delay_level > 0 {
            !has_waited(properties)
        } else {
            scanned.has_delivery_time && !matches!(self.timer_slot(properties), Ok(None))
        };
        if is_delayed {
            return Err(illegal_batch("messages of a batch cannot be delayed"));
        }
        Ok(scanned)
    }

    /// Returns the queue in which a message is stored. If the queue is [cold](crate::cold_queues),
    /// fails instead of blocking.
    #[inline]
    fn loaded_queue<'t>(
        &self,
        topic: &'t Topic,
        queue_id: i32,
    ) -> Result<&'t Arc<ConsumeQueue>, RequestError> {
        if let Some(queue) = topic.cached_queue(queue_id) {
            return Ok(queue);
        }
        require_loaded(self.broker, topic, queue_id)?;
        queue_of(self.broker, topic, queue_id).map_err(|e| self.map_put_error(&e))
    }

    fn append(&self, messages: &[PutMessage<'_>]) -> Result<AppendResult, RequestError> {
        append(&self.broker.store, AppendPriority::Producer, messages)
            .map_err(|e| self.map_put_error(&e))
    }

    /// If the caller has a long turn on the event loop, waits until the earlier records are written.
    ///
    /// The writer handles all records that are waiting in one round, and each producer waits for the
    /// end of that round. So a user must not append large batches faster than they are written.
    #[inline]
    pub(crate) fn pace_long_turn(&self) {
        if !event_loop::is_long_turn() {
            return;
        }

        // `drive` returns at once if another thread is writing.
        let store = &self.broker.store;
        let end = store.appended_offset();
        store.drive();
        event_loop::pause_long_turn_until(|| {
            store.written_offset() >= end || store.writable().is_err()
        });
    }

    /// Appends the messages of a batch in slices of [`BATCH_SLICE_MESSAGES`]. The messages of other
    /// producers can end up between two slices.
    ///
    /// If a later slice fails, the earlier ones stay in the log, and the error says so.
    fn append_batch(
        &self,
        sender: &Principal,
        topic: &Topic,
        messages: &[PutMessage<'_>],
    ) -> Result<AppendResult, RequestError> {
        let append_slice = |slice: &[PutMessage<'_>]| {
            self.pace_long_turn();
            let appended = self.append(slice)?;
            for message in slice {
                quotas::charge_index_entries(self.broker, sender, topic, message);
            }
            self.record_stats(topic, &appended);
            Ok::<_, RequestError>(appended)
        };

        let (first_slice, rest) = messages.split_at(messages.len().min(BATCH_SLICE_MESSAGES));
        if !rest.is_empty()
            && let Some(send) = BackloggedSend::of(self.broker, self.config, sender)
            && !send.has_room_for_batch(messages)
        {
            return Err(busy());
        }

        let mut batch = append_slice(first_slice)?;

        for slice in rest.chunks(BATCH_SLICE_MESSAGES) {
            // Write the previous slice now, because the next producer would have to wait for it.
            self.broker.store.drive();

            let appended = match append_slice(slice) {
                Ok(appended) => appended,
                Err(error) => return Err(self.abandon_batch(sender, &batch, &error)),
            };
            batch.end_phy_offset = appended.end_phy_offset;
            batch.records.extend(appended.records);
        }
        Ok(batch)
    }

    /// Handles a batch of which only the slices in `stored` were appended. Counts them toward the
    /// sender's backlog, and returns the error for the response.
    #[cold]
    fn abandon_batch(
        &self,
        sender: &Principal,
        stored: &AppendResult,
        error: &RequestError,
    ) -> RequestError {
        if let Some(send) = BackloggedSend::of(self.broker, self.config, sender) {
            send.count_records(stored.end_phy_offset, stored.record_bytes() as usize);
        }

        // The code and the flags of `error` say that nothing was stored, so the broker might serve
        // the whole request again. Return a new error instead.
        RequestError::system_error(format!(
            "the first {} messages of the batch may be stored, but the others are not: {}",
            stored.records.len(),
            error.remark
        ))
    }

    /// Adds appended messages to the statistics of this topic.
    fn record_stats(&self, topic: &Topic, appended: &AppendResult) {
        let bytes = appended.record_bytes();
        let messages = appended.records.len() as u64;
        let stats = &self.broker.node.stats;
        stats.put(topic.stats(stats), messages, bytes);
    }

    /// Builds the result for an appended message. The result includes the durability level that the
    /// message must reach before the response is sent.
    fn build_result(
        &self,
        topic: ResolvedTopic<'a>,
        queue_id: i32,
        skips_store_wait: bool,
        appended: AppendResult,
        handle: Option<ProducerHandle>,
    ) -> AppendedMessage<'a> {
        let broker = self.broker;
        let end = appended.end_phy_offset;
        let (level, code) =
            broker.send_ack_level(self.config, skips_store_wait, handle.is_some(), end);
        AppendedMessage {
            topic,
            was_topic_known_to_namesrv: false,
            queue_id,
            appended,
            ack_level: level,
            response_code: code,
            handle,
        }
    }

    /// Resolves the topic of the request, and checks that producers may send to it.
    ///
    /// The result is the first of these that applies:
    ///
    /// 1. an existing topic,
    /// 2. a light queue (an LMQ), which exists implicitly and is never in the topic table,
    /// 3. a new topic that is created from the request's default topic,
    /// 4. a new retry topic for an existing consumer group.
    ///
    /// The result is `Known` in the first case, and `Made` in the others.
    fn resolve_topic(
        &self,
        request: &Authorized<ProducerSendRequest<'_>>,
    ) -> Result<ResolvedTopic<'a>, RequestError> {
        let header = request.header;
        let name = &*header.topic;
        let sends_forbidden = || {
            RequestError::new(
                response_code::NO_PERMISSION,
                format!("Sending message to topic[{name}] is forbidden."),
            )
        };

        // Case 1: an existing topic.
        if let Some(topic) = self.topics.get(name) {
            // As in upstream, this check of the broker's write permission applies only to ordered
            // topics.
            if !perm::is_writable(self.config.broker_permission) && topic.config.order {
                return Err(self.forbidden());
            }
            if !topic.accepts_client_sends {
                return Err(sends_forbidden());
            }
            return Ok(ResolvedTopic::Known(topic));
        }

        // Case 2: a light queue.
        if let Some(topic) = self.broker.metadata.topics.light_queue(name) {
            if !topic.accepts_client_sends {
                return Err(sends_forbidden());
            }
            self.admit_light_queue(request, name, Creation::Immediate)?;
            return Ok(ResolvedTopic::Made(topic));
        }

        // The remaining cases create the topic, so check its name.
        topic::validate_name(name)
            .map_err(|error| RequestError::system_error(error.to_string()))?;
        if !topic::may_be_sent_to(name) {
            return Err(sends_forbidden());
        }

        // Case 3: a new topic from the default topic, unless the limit on topics is reached.
        let params = AutoCreateTopicParams {
            topic: name,
            default_topic: &header.default_topic.to_cow(),
            default_queue_nums: header.default_topic_queue_nums,
            unit_mode: header.unit_mode,
        };
        let topics = &self.broker.metadata.topics;
        let topic_limit_check = topics.check_room(self.config, [name]);
        let user = request.principal().ordinary_user();
        if topic_limit_check.is_ok() {
            // Count the new topic toward the user's share only if the default topic can serve as
            // its template. A send that cannot create its topic must not use up any of that share.
            let template = topics.get(params.default_topic);
            if let Some(template) = template
                && template.config.perm & perm::INHERIT != 0
            {
                let queue_count = params
                    .default_queue_nums
                    .min(template.config.write_queue_nums);
                self.broker
                    .admit_topic_with_queues(user, name, queue_count)?;
            }

            let created = topics.create_from_template(params, request.principal().address());
            if let Some(topic) = created.map_err(|e| self.map_put_error(&e))? {
                return Ok(ResolvedTopic::Made(topic));
            }
        }

        // Case 4: a group's retry topic. It is created even if automatic creation is off or the
        // topic limit is reached.
        if let Some(group) = name.strip_prefix(RETRY_GROUP_TOPIC_PREFIX) {
            // Fail if the group does not exist.
            self.retry_group(group)?;
            self.broker.admit_topic(user, name)?;
            let queue_count = 1;
            let topic = topics
                .create_for_group(
                    name,
                    queue_count,
                    perm::READ | perm::WRITE,
                    header.unit_mode,
                )
                .map_err(|e| self.map_put_error(&e))?;
            return Ok(ResolvedTopic::Made(topic));
        }

        // The topic was not created. If the topic limit was the reason, report that error.
        topic_limit_check?;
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

    /// Returns the consumer group's dead-letter topic if the message has been retried more often
    /// than the group allows. The topic is created if necessary. Returns `None` for any other
    /// message.
    fn dead_letter_topic_for(
        &self,
        request: &Authorized<ProducerSendRequest<'_>>,
    ) -> Result<Option<Arc<Topic>>, RequestError> {
        let header = request.header;
        let Some(group) = header.topic.strip_prefix(RETRY_GROUP_TOPIC_PREFIX) else {
            return Ok(None);
        };

        let config = self.retry_group(group)?;
        let max_retries = match header.max_reconsume_times {
            Some(times) if request.uses_max_reconsume_times => times,
            _ => config.retry_max_times,
        };
        if header.reconsume_times <= max_retries {
            return Ok(None);
        }

        let name = format!("{DLQ_GROUP_TOPIC_PREFIX}{group}");
        self.broker
            .admit_topic(request.principal().ordinary_user(), &name)?;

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

    /// Decides whether a message with a transaction mark is a half message. The mark is either the
    /// property `TRAN_MSG` or a bit of `sysFlag`. Fails if transactions are disabled, or if only
    /// `sysFlag` has the mark.
    ///
    /// The mark can be left over from an earlier transaction in two cases:
    ///
    /// - Clients before 4.6.1 keep it on messages that they send to a retry topic.
    /// - When a consumer resends a committed message, the message still has `TRAN_MSG`, and stock
    ///   clients then set `sysFlag` too. Such a message begins a new transaction only if its
    ///   `PGROUP` is absent or names the sender's group.
    #[cold]
    fn is_half_message(
        &self,
        header: &SendHeader<'_>,
        scanned: &ScannedProperties,
        properties: &[u8],
    ) -> Result<bool, RequestError> {
        let is_prepared = header.sys_flag & TRANSACTION_BITS == sys_flag::TRANSACTION_PREPARED;
        let begins_transaction = is_prepared
            && find_property(properties, property::PGROUP)
                .is_none_or(|group| group == header.producer_group.to_cow().as_bytes());
        let has_leftover_mark = scanned.is_transactional
            && (header.reconsume_times > 0
                || (!begins_transaction && was_half_message(properties)));
        if has_leftover_mark {
            return Ok(false);
        }

        self.allows_transactions()?;
        if !scanned.is_transactional {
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

    /// The error for a message whose body or properties are too large.
    fn too_large(&self) -> RequestError {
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
            | PutError::PropertiesTooLong(_) => self.too_large(),
            PutError::TooManyLightQueues(_) => {
                RequestError::new(response_code::LMQ_QUOTA_EXCEEDED, error.to_string())
            }
            PutError::WrongPosition { .. } => RequestError::system_error(error.to_string()),
        }
    }
}

/// After a send has created a topic, waits until the topic is recorded in the log and registered
/// with the name servers. Upstream waits too.
///
/// Returns the log position at which the topic's record ends. The response to the send must wait
/// for the log to reach that position, in addition to the message's own position. Returns `None` if
/// the topic could not be recorded. In that case, the message is stored, but a crash could lose its
/// topic.
pub(crate) async fn wait_for_new_topic(broker: &Arc<BrokerState>, topic: &Topic) -> Option<u64> {
    // The topic's record may come after the message in the log.
    let end = broker
        .publish_metadata(MetadataAckLevel::Appended)
        .await
        .ok()?;
    topic.set_registered();
    Some(end)
}

/// Checks a batch against [`MAX_BATCH_KEYS`].
#[cold]
fn check_key_count(messages: &[PutMessage<'_>]) -> Result<(), RequestError> {
    if !messages.iter().any(PutMessage::has_many_keys) {
        return Ok(());
    }

    let mut keys = messages
        .iter()
        .flat_map(|message| message.keys.split(' '))
        .filter(|key| !key.is_empty());
    if keys.nth(MAX_BATCH_KEYS).is_some() {
        return Err(illegal_batch(format!(
            "a batch can have at most {MAX_BATCH_KEYS} keys if a message has more than 16: send smaller batches"
        )));
    }
    Ok(())
}

/// Returns the properties of one message of a batch without those that must not be stored.
fn rewrite_batch_properties(
    original: &[u8],
    scanned: &ScannedProperties,
) -> Result<Vec<u8>, RequestError> {
    let mut properties = original.to_vec();
    strip_broker_properties(&mut properties)?;

    if scanned.is_transactional {
        // Remove `TRAN_MSG`. If a consumer later resent this message, the property would begin a
        // transaction.
        remove_property(&mut properties, property::TRAN_MSG);
    }

    // Remove the delay properties. Any delay has already passed, because `check_batch_message`
    // rejects messages that still have to wait.
    if scanned.delay_level > 0 {
        remove_property(&mut properties, "DELAY");
        remove_properties(&mut properties, TIMER_PROPERTIES);
    }
    Ok(properties)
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
fn illegal_batch(remark: impl Into<String>) -> RequestError {
    RequestError::new(response_code::MESSAGE_ILLEGAL, remark)
}

#[cold]
fn invalid_delay() -> RequestError {
    let remark = "the property DELAY is not a number";
    RequestError::new(response_code::MESSAGE_ILLEGAL, remark)
}

/// Rejects a message without a key, because a compacted topic retains messages by their keys.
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

//! Messages that the broker produces itself. Examples are messages that consumers have sent back,
//! delayed messages that are due, and the results of transactions.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::metadata::topic::{LEASE_TOPIC, SCHEDULE_TOPIC, Topic, perm};
use protocol::message::{MessageRecordView, set_property};
use smallvec::SmallVec;
use store::{
    AppendPriority, AppendResult, ConsumeQueue, MessageStore, PutError, PutMessage, TIMER_TOPIC,
    TagsCode,
};

use super::delivery_time::{DeliveryTimeLimits, delivery_slot_ms, set_timer_target};
use super::properties::{scan, tags_code};

/// A message that the broker produces itself, with all its properties.
#[derive(Clone, Copy)]
pub(crate) struct BrokerProducedMessage<'a> {
    /// The target topic. A message with a delay level above 0 first goes to the schedule topic. A
    /// message with a delivery time first goes to the timer topic.
    pub topic: &'a Topic,
    /// Target queue.
    pub queue_id: i32,
    /// The producer's flag.
    pub flag: i32,
    /// System flag, including the transaction bits.
    pub sys_flag: i32,
    /// When the producer created the message.
    pub born_timestamp: i64,
    /// The producer's address.
    pub born_host: SocketAddr,
    /// How many times consumers failed to handle the message.
    pub reconsume_times: i32,
    /// Body as stored.
    pub body: &'a [u8],
    /// Properties as stored.
    pub properties: &'a str,
    /// Delay level, or 0 for none.
    pub delay_level: i32,
}

/// Builds a copy of a stored message for queue 0 of another topic.
pub(crate) fn copy_of<'a>(
    record: &MessageRecordView<'a>,
    topic: &'a Topic,
    properties: &'a str,
) -> BrokerProducedMessage<'a> {
    BrokerProducedMessage {
        topic,
        queue_id: 0,
        flag: record.flag,
        sys_flag: record.sys_flag,
        born_timestamp: record.born_timestamp,
        born_host: record.born_host,
        reconsume_times: record.reconsume_times,
        body: record.body,
        properties,
        delay_level: 0,
    }
}

/// Builds a message that the broker writes for itself, in queue 0 and without properties.
pub(crate) fn internal_message<'a>(
    broker: &BrokerState,
    topic: &'a Topic,
    body: &'a [u8],
) -> BrokerProducedMessage<'a> {
    BrokerProducedMessage {
        topic,
        queue_id: 0,
        flag: 0,
        sys_flag: 0,
        born_timestamp: broker.node.clock.now_ms(),
        born_host: broker.node.store_host(),
        reconsume_times: 0,
        body,
        properties: "",
        delay_level: 0,
    }
}

/// Stores the message and waits until it is written. Blocks, so call it only from a thread that may
/// block.
pub(crate) fn put_message(
    broker: &BrokerState,
    message: &BrokerProducedMessage<'_>,
) -> Result<AppendResult, PutError> {
    if !broker.node.is_master() {
        return Err(PutError::Busy("this broker is not the master of its group"));
    }
    let epoch = broker.pending_send_acks.epoch();
    let appended = append_inner(broker, std::slice::from_ref(message))?;
    if broker.wait_written(appended.end_phy_offset, epoch) {
        Ok(appended)
    } else {
        Err(PutError::Busy("the log was not written in time"))
    }
}

/// Appends messages that the broker has produced, either all or none. The messages are only
/// buffered, so the caller must then have the store write the log.
pub(crate) fn append_inner(
    broker: &BrokerState,
    messages: &[BrokerProducedMessage<'_>],
) -> Result<AppendResult, PutError> {
    // First decide where each message is stored, because each `PutMessage` below borrows from that
    // placement.
    let mut placements: SmallVec<MessagePlacement<'_>, 4> = SmallVec::new();
    for message in messages {
        placements.push(place(broker, message)?);
    }

    let puts: SmallVec<PutMessage<'_>, 4> = messages
        .iter()
        .zip(&placements)
        .map(|(message, placement)| PutMessage {
            queue: &placement.queue,
            flag: message.flag,
            sys_flag: message.sys_flag,
            born_timestamp: message.born_timestamp,
            born_host: message.born_host,
            store_host: broker.node.store_host(),
            reconsume_times: message.reconsume_times,
            body: message.body,
            properties: &placement.properties,
            tags_code: placement.tags_code,
            unique_key: placement.unique_key,
            keys: placement.keys,
        })
        .collect();
    append(&broker.store, AppendPriority::FollowUp, &puts)
}

/// The queue and the properties under which a message is stored.
struct MessagePlacement<'a> {
    queue: Arc<ConsumeQueue>,
    properties: Cow<'a, [u8]>,
    tags_code: TagsCode,
    unique_key: &'a str,
    keys: &'a str,
}

/// Decides where a message is stored:
/// - in the schedule topic, if the message has a delay level;
/// - in the timer topic, if the message has a delivery time in the future;
/// - otherwise in the message's *real* topic and queue, from which consumers read it.
fn place<'a>(
    broker: &BrokerState,
    message: &BrokerProducedMessage<'a>,
) -> Result<MessagePlacement<'a>, PutError> {
    let scanned_properties = scan(message.properties.as_bytes());
    let mut properties = Cow::Borrowed(message.properties.as_bytes());
    let delay_levels = broker.schedule.levels();
    let delay_level = message.delay_level.min(delay_levels.max());
    let tags = &message.properties[scanned_properties.tags];

    // A message in the schedule or timer topic moves to its real topic and queue when it is due. So
    // such a message gets properties that name the real topic and queue.
    let (queue, tags_code) = if delay_level > 0 {
        let properties = properties.to_mut();
        set_property(properties, "REAL_TOPIC", message.topic.name().as_bytes());
        let queue_id = message.queue_id.to_string();
        set_property(properties, "REAL_QID", queue_id.as_bytes());

        // The schedule topic has one queue for each delay level: level 1 uses queue 0.
        let schedule_topic = system_topic(broker, SCHEDULE_TOPIC)?;
        let queue = Arc::clone(queue_of(broker, &schedule_topic, delay_level - 1)?);
        (queue, TagsCode::DelayMs(delay_levels.delay_ms(delay_level)))
    } else if let Some(slot_ms) =
        timer_slot_of(broker, message, scanned_properties.has_delivery_time)?
    {
        let real_topic = message.topic.name();
        set_timer_target(properties.to_mut(), real_topic, message.queue_id, slot_ms);

        let timer_topic = system_topic(broker, TIMER_TOPIC)?;
        let queue = Arc::clone(queue_of(broker, &timer_topic, 0)?);
        (queue, TagsCode::Hash(tags_code(tags)))
    } else {
        let queue = Arc::clone(queue_of(broker, message.topic, message.queue_id)?);
        (queue, TagsCode::Hash(tags_code(tags)))
    };

    Ok(MessagePlacement {
        queue,
        properties,
        tags_code,
        unique_key: &message.properties[scanned_properties.unique_key],
        keys: &message.properties[scanned_properties.keys],
    })
}

/// Returns the time of the timer slot in which a message waits, or `None` if it does not wait.
#[inline]
fn timer_slot_of(
    broker: &BrokerState,
    message: &BrokerProducedMessage<'_>,
    has_delivery_time: bool,
) -> Result<Option<i64>, PutError> {
    // A message for an internal topic, such as the broker's copy of a half message, never waits for
    // a timer. A transactional message starts to wait only when it is committed and stored in its
    // real topic.
    let may_wait = broker.timers.settings().enabled && message.topic.accepts_client_sends;
    if !has_delivery_time || !may_wait {
        return Ok(None);
    }

    let limits = DeliveryTimeLimits::new(broker, &broker.node.config());
    delivery_slot_ms(
        message.properties.as_bytes(),
        broker.node.clock.now_ms(),
        &limits,
    )
    .map_err(|_| PutError::Busy("its delivery time is past, or too far away"))
}

/// Appends either all messages or none.
pub(crate) fn append(
    store: &MessageStore,
    priority: AppendPriority,
    messages: &[PutMessage<'_>],
) -> Result<AppendResult, PutError> {
    match store.append_with(priority, messages) {
        Err(PutError::Busy(_)) => {
            // The store's write buffer may be full of unwritten messages that arrived in the same
            // read from the socket. Write those messages, and try once more.
            store.drive();
            store.append_with(priority, messages)
        }
        other => other,
    }
}

/// Returns a topic that every broker creates at its start.
pub(crate) fn system_topic(broker: &BrokerState, name: &str) -> Result<Arc<Topic>, PutError> {
    let topic = broker.metadata.topics.get(name);
    topic.ok_or(PutError::Busy("a system topic is missing"))
}

/// Returns a topic that the broker creates on demand, with one queue. Creating the topic blocks.
pub(crate) fn on_demand_topic(broker: &BrokerState, name: &str) -> Result<Arc<Topic>, PutError> {
    let topics = &broker.metadata.topics;
    // A topic must be in the state log before it is used, and writing it there blocks. So return an
    // existing topic at once only if all metadata is already logged.
    //
    // The lease topic is an exception, because its callers may be unable to block. That is safe:
    // before a pop request creates a lease, it waits until the lease topic is in the state log.
    if let Some(topic) = topics.get(name)
        && (name == LEASE_TOPIC || !broker.state_log.has_unlogged_metadata())
    {
        return Ok(topic);
    }

    let topic = topics
        .create_for_group(name, 1, perm::READ | perm::WRITE, false)
        .map_err(|_| PutError::Busy("a topic of the broker cannot be made"))?;
    // Write the topic to the state log before it is used. Otherwise a crash could leave messages of
    // an unknown topic.
    broker.state_log.flush_metadata()?;
    Ok(topic)
}

pub(crate) fn queue_of<'t>(
    broker: &BrokerState,
    topic: &'t Topic,
    queue_id: i32,
) -> Result<&'t Arc<ConsumeQueue>, PutError> {
    match topic.queue(&broker.store, queue_id) {
        Some(Ok(queue)) => Ok(queue),
        Some(Err(error)) => {
            tracing::error!(topic = topic.name(), queue_id, %error, "cannot open the queue");
            Err(PutError::Busy("the queue cannot be opened"))
        }
        None => Err(PutError::Busy("no such queue")),
    }
}

//! The last step for delayed messages and timer messages: they are stored in their real topics.
//!
//! A master stores them in its own log, in one append with the state record that says so. A slave
//! that acts for its master sends them to other masters of the cluster.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use admin::AdminError;
use protocol::message::{MessageRecordView, property, remove_property, set_property};
use store::{AppendPriorityOnFullDisk, ConsumeQueue, MessageStore, PutError, PutMessage};

use crate::metadata::topic::{TRANS_HALF_TOPIC, TopicConfigManager, validate_name};
use crate::node::stats::BrokerStatsManager;
use crate::state_log::{DelayLevelAndTimerProgress, StateLog};
use crate::stored_message::{copy_of, text_property};

/// Limit of messages that are read and delivered at once.
pub(super) const BATCH_MESSAGES: usize = 1024;
/// Limit of bytes that are delivered at once; far below the size of the tail ring.
pub(super) const BATCH_BYTES: usize = 1024 * 1024;
/// Pause after a message could not be stored (upstream `DELAY_FOR_A_PERIOD`).
pub(super) const RETRY_AFTER: Duration = Duration::from_millis(10_000);
/// The same if the log was only busy.
const BUSY_RETRY_AFTER: Duration = Duration::from_millis(20);

/// Properties that would delay a message again on the broker that it is sent to, or that belong to
/// the place where it waited.
const DELAY_PROPERTIES: &[&str] = &[
    "DELAY",
    "TIMER_DELAY_SEC",
    "TIMER_DELAY_MS",
    "TIMER_DELIVER_MS",
    property::REAL_TOPIC,
    property::REAL_QID,
];

/// Where messages go when they are due.
#[derive(Clone)]
pub enum DueMessageDestination {
    /// Into the log of this broker, which is the master.
    OwnLog,
    /// To other masters of the cluster, because this broker is a slave that acts for its master. It
    /// never writes to its own log.
    OtherMasters(Arc<dyn EscapeBridge>),
}

/// Sends messages to other masters of the cluster.
pub trait EscapeBridge: Send + Sync {
    /// Sends the messages and blocks until each has an outcome: it is stored, or the reason why no
    /// master has stored it.
    fn send(&self, messages: &[EscapeMessage<'_>]) -> Vec<Result<(), EscapeError>>;
}

/// Why no other master has stored a message. If several were tried, this is about the last one.
#[derive(Debug, thiserror::Error)]
pub enum EscapeError {
    #[error("the route of {topic}: {error}")]
    Route {
        topic: String,
        error: Arc<AdminError>,
    },
    #[error(
        "no other broker group takes messages of the topic {topic}, so they wait for the master of this group. Create the topic in another group, too"
    )]
    NoDestination { topic: String },
    #[error("no master answered")]
    MissingOutcome,
    #[error("{broker_name}: {error}")]
    NoResponse {
        broker_name: String,
        error: Box<AdminError>,
    },
    #[error("{broker_name} answered {code} {remark}")]
    Refused {
        broker_name: String,
        code: i32,
        remark: String,
    },
}

/// A message for another master.
#[derive(Clone, Debug)]
pub struct EscapeMessage<'a> {
    /// Its topic there.
    pub topic: &'a str,
    /// Its queue here. The other master may have fewer.
    pub queue_id: i32,
    /// Whether it is a half message of a transaction.
    pub is_half_message: bool,
    /// Its record in the log of this broker.
    pub record: MessageRecordView<'a>,
    /// Its properties there.
    pub properties: Vec<u8>,
}

/// Why a batch was not delivered.
#[derive(Debug, thiserror::Error)]
pub enum DueMessageDeliveryError {
    /// The log is busy and will accept messages again soon.
    #[error("{0}")]
    Busy(PutError),
    /// The store does not accept messages at the moment.
    #[error("{0}")]
    Unavailable(PutError),
    /// One of the messages can never be stored.
    #[error("{0}")]
    Unusable(PutError),
    #[error("{0}")]
    OpenQueue(store::StoreError),
    #[error(transparent)]
    Read(#[from] store::ReadError),
    #[error("{0}")]
    Escape(EscapeError),
    #[error("the timer index is not open")]
    TimerIndexClosed,
    #[error("the timer index: {0}")]
    TimerIndex(std::io::Error),
    #[error("the progress of timer messages: {0}")]
    TimerProgress(std::io::Error),
    #[error("the files of upstream's timer wheel cannot be written: {0}")]
    TimerWheelExport(std::io::Error),
}

impl DueMessageDeliveryError {
    pub(super) fn retry_delay(&self) -> Duration {
        match self {
            Self::Busy(_) => BUSY_RETRY_AFTER,
            _ => RETRY_AFTER,
        }
    }
}

impl From<PutError> for DueMessageDeliveryError {
    fn from(error: PutError) -> Self {
        match error {
            PutError::Busy(_) => Self::Busy(error),
            PutError::MessageTooLarge { .. }
            | PutError::TopicTooLong(_)
            | PutError::PropertiesTooLong(_) => Self::Unusable(error),
            PutError::NotWritable(_)
            | PutError::NotLeader
            | PutError::TooManyLightQueues(_)
            | PutError::WrongPosition { .. } => Self::Unavailable(error),
        }
    }
}

/// The number of these records that fit into one batch, at least one.
pub(super) fn batch_len(sizes: impl Iterator<Item = u32>) -> usize {
    let mut bytes = 0;
    let mut count = 0;
    for size in sizes.take(BATCH_MESSAGES) {
        bytes += size as usize;
        if count > 0 && bytes > BATCH_BYTES {
            break;
        }
        count += 1;
    }
    count
}

/// A message that will be stored.
pub(super) struct DueDelayedMessage<'a> {
    topic: &'a str,
    queue_id: i32,
    record: MessageRecordView<'a>,
    properties: Cow<'a, [u8]>,
}

impl<'a> DueDelayedMessage<'a> {
    /// The same message of a delay level, to wait as a timer message with this `TIMER_OUT_MS`.
    pub(super) fn into_timer_message(mut self, slot_ms: i64) -> Self {
        let properties = self.properties.to_mut();
        // Apache's broker would delay it again. A retry may have the others from its first wait.
        for name in ["DELAY", store::TIMER_ROLLED_FROM, store::TIMER_DEL_UNIQKEY] {
            remove_property(properties, name);
        }
        set_property(
            properties,
            store::TIMER_OUT_MS,
            slot_ms.to_string().as_bytes(),
        );
        Self {
            topic: store::TIMER_TOPIC,
            queue_id: 0,
            ..self
        }
    }

    fn outgoing(&self) -> EscapeMessage<'a> {
        let mut properties = self.properties.to_vec();
        for name in DELAY_PROPERTIES {
            remove_property(&mut properties, name);
        }
        EscapeMessage {
            topic: self.topic,
            queue_id: self.queue_id,
            is_half_message: false,
            record: self.record,
            properties,
        }
    }

    fn put<'b>(&'b self, queue: &'b Arc<ConsumeQueue>) -> PutMessage<'b> {
        copy_of(queue, &self.record, &self.properties)
    }
}

/// Stores messages that are due in their real topics.
pub struct DueMessageDeliverer {
    store: Arc<MessageStore>,
    topics: Arc<TopicConfigManager>,
    stats: Arc<BrokerStatsManager>,
    state_log: Arc<StateLog>,
    /// End of the last segment whose deletion has waited for all messages of this delivery.
    retention_wait_end_phy_offset: AtomicU64,
}

impl DueMessageDeliverer {
    pub fn new(
        store: Arc<MessageStore>,
        topics: Arc<TopicConfigManager>,
        stats: Arc<BrokerStatsManager>,
        state_log: Arc<StateLog>,
    ) -> Self {
        Self {
            store,
            topics,
            stats,
            state_log,
            retention_wait_end_phy_offset: AtomicU64::new(0),
        }
    }

    /// Notes that the segment that ends here cannot be deleted while any delivery is held up.
    pub(super) fn blocks_retention(&self, segment_end: u64) {
        self.retention_wait_end_phy_offset
            .store(segment_end, Ordering::Relaxed);
    }

    /// On a full disk, a batch may use the whole reserve only if it helps to free the oldest
    /// segment.
    fn priority(&self, first: &DueDelayedMessage<'_>) -> AppendPriorityOnFullDisk {
        let oldest_end = self.store.min_phy_offset() + self.store.segment_size();
        if first.record.physical_offset.unsigned_abs() < oldest_end
            || self.retention_wait_end_phy_offset.load(Ordering::Relaxed) == oldest_end
        {
            AppendPriorityOnFullDisk::Essential
        } else {
            AppendPriorityOnFullDisk::FollowUp
        }
    }

    /// Notes progress that no delivery has brought into the log.
    pub(super) fn note_progress(&self, progress: &DelayLevelAndTimerProgress) {
        self.state_log.note_progress(progress);
    }

    /// Whether [`Self::is_of_deleted_topic`] can be true.
    pub(super) fn has_deletions(&self) -> bool {
        self.state_log.has_deletions()
    }

    /// Whether the real topic of a waiting message was deleted after it was sent.
    pub(super) fn is_of_deleted_topic(&self, record: &MessageRecordView<'_>) -> bool {
        let topic = record.property(property::REAL_TOPIC).unwrap_or_default();
        std::str::from_utf8(topic)
            .is_ok_and(|topic| self.state_log.is_deleted(topic, record.physical_offset))
    }

    /// Prepares a record for its real topic and queue. None if it has none any more, or is there
    /// already.
    pub(super) fn restore<'a>(
        &self,
        record: MessageRecordView<'a>,
        properties: Cow<'a, [u8]>,
    ) -> Option<DueDelayedMessage<'a>> {
        let text = |name| text_property(&record, name);
        let topic = text(property::REAL_TOPIC);
        // The topic's name is used for a directory, so it is checked again here.
        // Upstream drops delayed half messages, too (`messageTimeup`).
        if topic == TRANS_HALF_TOPIC || validate_name(topic).is_err() {
            tracing::error!(topic, "a delayed message has no topic to go to; dropped");
            return None;
        }
        let queue_id = match text(property::REAL_QID).parse::<i32>() {
            Ok(queue_id) => queue_id.max(0),
            Err(error) => {
                tracing::warn!(topic, %error, "a delayed message names no queue; using queue 0");
                0
            }
        };
        let is_delivered = self.state_log.is_delivered(record.physical_offset);
        (!is_delivered && !self.is_of_deleted_topic(&record))
            .then(|| Self::message(topic, queue_id, record, properties))
    }

    /// Prepares a record for the given queue.
    pub(super) fn message<'a>(
        topic: &'a str,
        queue_id: i32,
        record: MessageRecordView<'a>,
        properties: Cow<'a, [u8]>,
    ) -> DueDelayedMessage<'a> {
        DueDelayedMessage {
            topic,
            queue_id,
            record,
            properties,
        }
    }

    /// Delivers the messages. Returns the end of the last one in the log, or 0 if they are not in
    /// this log. `progress` includes them.
    pub(super) fn deliver(
        &self,
        messages: &[DueDelayedMessage<'_>],
        progress: &DelayLevelAndTimerProgress,
        target: &DueMessageDestination,
    ) -> Result<u64, DueMessageDeliveryError> {
        match target {
            DueMessageDestination::OwnLog => self.store(messages, Some(progress)),
            DueMessageDestination::OtherMasters(others) => {
                self.send(messages, &**others).map(|()| 0)
            }
        }
    }

    /// Messages that were stored before one of their batch failed are not sent again.
    fn send(
        &self,
        messages: &[DueDelayedMessage<'_>],
        others: &dyn EscapeBridge,
    ) -> Result<(), DueMessageDeliveryError> {
        let position =
            |message: &DueDelayedMessage<'_>| message.record.physical_offset.unsigned_abs();
        let batch = Vec::from_iter(messages.iter().map(position));
        let escaped = self.state_log.escaped();
        let missing = || EscapeError::MissingOutcome;
        let sent = escaped.send_rest(&batch, missing, |unsent| {
            others.send(&Vec::from_iter(
                unsent.iter().map(|at| messages[*at].outgoing()),
            ))
        });
        sent.map_err(DueMessageDeliveryError::Escape)
    }

    /// Appends the messages to this log. Returns the end of the last one, or 0 without any.
    pub(super) fn store(
        &self,
        messages: &[DueDelayedMessage<'_>],
        progress: Option<&DelayLevelAndTimerProgress>,
    ) -> Result<u64, DueMessageDeliveryError> {
        match self.append(messages, progress) {
            Err(DueMessageDeliveryError::Unusable(_)) => {}
            done => return done,
        }
        // One of the messages can never be stored. They are tried one by one, so that the others
        // are delivered. The caller notes the progress afterwards.
        let mut end = 0;
        for message in messages {
            match self.append(std::slice::from_ref(message), None) {
                Ok(reached) => end = end.max(reached),
                Err(DueMessageDeliveryError::Unusable(reason)) => {
                    tracing::error!(
                        topic = message.topic,
                        %reason,
                        "a delayed message cannot be stored; dropped"
                    );
                }
                Err(failure) => return Err(failure),
            }
        }
        Ok(end)
    }

    fn append(
        &self,
        messages: &[DueDelayedMessage<'_>],
        progress: Option<&DelayLevelAndTimerProgress>,
    ) -> Result<u64, DueMessageDeliveryError> {
        if messages.is_empty() {
            return Ok(0);
        }
        let queue = |message: &DueDelayedMessage<'_>| {
            let topic = self.topics.get(message.topic);
            let queue_id = topic.map_or(message.queue_id, |t| t.queue_now(message.queue_id));
            self.store.queue(message.topic, queue_id)
        };
        let queues = messages
            .iter()
            .map(queue)
            .collect::<Result<Vec<_>, _>>()
            .map_err(DueMessageDeliveryError::OpenQueue)?;
        let puts: Vec<PutMessage<'_>> = messages
            .iter()
            .zip(&queues)
            .map(|(message, queue)| message.put(queue))
            .collect();
        let priority = self.priority(&messages[0]);
        let appended = match progress {
            Some(progress) => {
                let source = |m: &DueDelayedMessage<'_>| m.record.physical_offset.unsigned_abs();
                let sources = messages.iter().map(source).collect();
                self.state_log
                    .append_delivery(priority, &puts, sources, progress)?
            }
            None => self.store.append_with(priority, &puts)?,
        };
        self.store.drive();
        let stored: Vec<_> = messages.iter().zip(&appended.records).collect();
        let of_same_topic = |a: &(&DueDelayedMessage<'_>, _), b: &(&DueDelayedMessage<'_>, _)| {
            a.0.topic == b.0.topic
        };
        for stored in stored.chunk_by(of_same_topic) {
            let topic = self.stats.topic(stored[0].0.topic);
            let bytes = stored
                .iter()
                .map(|(_, record)| u64::from(record.size))
                .sum();
            self.stats.put(&topic, stored.len() as u64, bytes);
        }
        Ok(appended.end_phy_offset)
    }
}

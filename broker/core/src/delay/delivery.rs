//! The final step for delayed and timer messages: storing them in their real topics.
//!
//! A master stores due messages in its own log. The same append also contains the state record that
//! marks them as delivered. A slave that is acting for its master sends due messages to other
//! masters in the cluster.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use admin::AdminError;
use protocol::message::{MessageRecordView, property, remove_property, set_property};
use store::{AppendPriority, ConsumeQueue, MessageStore, PutError, PutMessage};

use crate::metadata::topic::{TRANS_HALF_TOPIC, TopicConfigManager, validate_name};
use crate::node::stats::BrokerStatsManager;
use crate::state_log::{DelayProgress, StateLog};
use crate::stored_message::{copy_of, text_property};

/// The maximum number of messages read and delivered in one batch.
pub(super) const BATCH_MESSAGES: usize = 1024;
/// The maximum size of a delivery batch. It is far below the size of the tail ring, the memory
/// buffer that holds the newest part of the log.
pub(super) const BATCH_BYTES: usize = 1024 * 1024;
/// The retry delay after a message could not be stored (upstream `DELAY_FOR_A_PERIOD`).
pub(super) const RETRY_AFTER: Duration = Duration::from_millis(10_000);
/// The retry delay when the log was merely busy.
const BUSY_RETRY_AFTER: Duration = Duration::from_millis(20);

/// The properties to remove from a due message before it is sent to another master. Some of these
/// properties would make that master delay the message again. The other properties apply only to
/// the queue in which the message has waited.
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
    /// The messages are stored in the log of this broker, which is the master.
    OwnLog,
    /// The messages are sent to other masters of the cluster, because this broker is a slave that
    /// acts for its master. Such a slave never writes to its own log.
    OtherMasters(Arc<dyn EscapeBridge>),
}

/// Sends messages to other masters of the cluster.
pub trait EscapeBridge: Send + Sync {
    /// Sends the messages, and blocks until the outcome of each message is known. The outcome is
    /// `Ok` if a master has stored the message, or else an error that says why no master did.
    fn send(&self, messages: &[EscapeMessage<'_>]) -> Vec<Result<(), EscapeError>>;
}

/// Why no other master stored a message. If several masters were tried, this is the last error.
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
    /// The destination topic.
    pub topic: &'a str,
    /// The message's queue id on this broker. The other master may have fewer queues.
    pub queue_id: i32,
    /// Whether the message is the half message of a transaction.
    pub is_half_message: bool,
    /// The message's record in this broker's log.
    pub record: MessageRecordView<'a>,
    /// The encoded properties to send with the message.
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

/// How many records, given their `sizes`, fit into one batch. The first always fits, however large
/// it is.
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

/// A due message, prepared for storing in its destination queue.
pub(super) struct DueDelayedMessage<'a> {
    topic: &'a str,
    queue_id: i32,
    record: MessageRecordView<'a>,
    properties: Cow<'a, [u8]>,
}

impl<'a> DueDelayedMessage<'a> {
    /// Converts a delay-level message to a timer message whose `TIMER_OUT_MS` is `slot_ms`.
    pub(super) fn into_timer_message(mut self, slot_ms: i64) -> Self {
        let properties = self.properties.to_mut();
        // Remove `DELAY`, which would make Apache's broker delay the message again. A retried
        // message may also still have timer properties from its first delay. Remove these too,
        // because they would mark the message as a copy of a timer message, or as a recall.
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

    /// Prepares the message for sending to another master.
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
    /// The end position of the latest log segment that retention could not delete because it had to
    /// wait for this deliverer. While that segment is the oldest in the log, every delivery brings
    /// its deletion closer.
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

    /// Records that retention cannot delete the log segment that ends at `segment_end` until the
    /// pending deliveries have made progress.
    pub(super) fn note_blocked_retention(&self, segment_end: u64) {
        self.retention_wait_end_phy_offset
            .store(segment_end, Ordering::Relaxed);
    }

    /// Returns the append priority of the batch that starts with `first`. When the disk is full, a
    /// batch may use all of the reserved disk space only if delivering the batch helps to free the
    /// oldest segment.
    fn priority(&self, first: &DueDelayedMessage<'_>) -> AppendPriority {
        let oldest_end = self.store.min_phy_offset() + self.store.segment_size();
        let is_in_oldest_segment = first.record.physical_offset.unsigned_abs() < oldest_end;
        if is_in_oldest_segment
            || self.retention_wait_end_phy_offset.load(Ordering::Relaxed) == oldest_end
        {
            AppendPriority::Essential
        } else {
            AppendPriority::FollowUp
        }
    }

    /// Records in the state log how far delivery has progressed. Use this only if `progress` was
    /// not already appended together with the delivered messages.
    pub(super) fn note_progress(&self, progress: &DelayProgress) {
        self.state_log.note_progress(progress);
    }

    /// Whether any topic deletions are recorded. If not, [`Self::is_of_deleted_topic`] is always
    /// false.
    pub(super) fn has_deletions(&self) -> bool {
        self.state_log.has_deletions()
    }

    /// Whether the real topic of a waiting message was deleted after the message was sent.
    pub(super) fn is_of_deleted_topic(&self, record: &MessageRecordView<'_>) -> bool {
        let topic = record.property(property::REAL_TOPIC).unwrap_or_default();
        std::str::from_utf8(topic)
            .is_ok_and(|topic| self.state_log.is_deleted(topic, record.physical_offset))
    }

    /// Prepares a record for delivery to its real topic and queue. `properties` replaces the
    /// record's own properties.
    ///
    /// Returns `None` if the record has already been delivered. Also returns `None` if the real
    /// topic is invalid, is the half message topic, or was deleted.
    pub(super) fn restore<'a>(
        &self,
        record: MessageRecordView<'a>,
        properties: Cow<'a, [u8]>,
    ) -> Option<DueDelayedMessage<'a>> {
        let text = |name| text_property(&record, name);
        let topic = text(property::REAL_TOPIC);

        // Revalidate the topic name, because it becomes a directory name. Drop delayed half
        // messages too, as upstream's `messageTimeup` does.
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
        if is_delivered || self.is_of_deleted_topic(&record) {
            return None;
        }
        Some(Self::message(topic, queue_id, record, properties))
    }

    /// Wraps `record` as a due message that will be stored in the queue `queue_id` of `topic`.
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

    /// Delivers the messages to `target`. `progress` must already count these messages as
    /// delivered. Returns the log position at which the last message ends, or 0 if the messages
    /// were not stored in this broker's log.
    pub(super) fn deliver(
        &self,
        messages: &[DueDelayedMessage<'_>],
        progress: &DelayProgress,
        target: &DueMessageDestination,
    ) -> Result<u64, DueMessageDeliveryError> {
        match target {
            DueMessageDestination::OwnLog => self.store(messages, Some(progress)),
            DueMessageDestination::OtherMasters(others) => {
                self.send(messages, &**others).map(|()| 0)
            }
        }
    }

    /// Sends the messages to other masters. When a partly failed batch is retried, the messages
    /// that were already stored are not sent again.
    fn send(
        &self,
        messages: &[DueDelayedMessage<'_>],
        others: &dyn EscapeBridge,
    ) -> Result<(), DueMessageDeliveryError> {
        let phy_offsets: Vec<u64> = messages
            .iter()
            .map(|message| message.record.physical_offset.unsigned_abs())
            .collect();
        let missing_outcome = || EscapeError::MissingOutcome;

        self.state_log
            .escaped()
            .send_rest(&phy_offsets, missing_outcome, |unsent_indexes| {
                let outgoing: Vec<_> = unsent_indexes
                    .iter()
                    .map(|index| messages[*index].outgoing())
                    .collect();
                others.send(&outgoing)
            })
            .map_err(DueMessageDeliveryError::Escape)
    }

    /// Appends the messages to this broker's log, together with `progress` if it is given. Returns
    /// the position at which the last one ends, or 0 if none was stored.
    ///
    /// A message that can never be stored is dropped. In that case, `progress` is not appended, and
    /// the caller must record the progress.
    pub(super) fn store(
        &self,
        messages: &[DueDelayedMessage<'_>],
        progress: Option<&DelayProgress>,
    ) -> Result<u64, DueMessageDeliveryError> {
        match self.append(messages, progress) {
            Err(DueMessageDeliveryError::Unusable(_)) => {}
            result => return result,
        }

        // One of the messages can never be stored. Append them one by one, so that the others are
        // still delivered. The caller records the progress afterwards.
        let mut end = 0;
        for message in messages {
            match self.append(std::slice::from_ref(message), None) {
                Ok(message_end) => end = end.max(message_end),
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

    /// Delivers delayed messages that are due. Each of these messages has been waiting as a record
    /// in the log. To deliver a message means to append a copy of that record to the topic that the
    /// producer named.
    ///
    /// All `messages` are appended in one batch. If `progress` is given, the batch also records how
    /// far the delivery has come. Returns the log position at which the batch ends, or 0 if there
    /// are no messages.
    fn append(
        &self,
        messages: &[DueDelayedMessage<'_>],
        progress: Option<&DelayProgress>,
    ) -> Result<u64, DueMessageDeliveryError> {
        if messages.is_empty() {
            return Ok(0);
        }

        // A topic may have fewer queues than when the message was sent, so map the queue id to a
        // queue that still exists.
        let open_queue = |message: &DueDelayedMessage<'_>| {
            let topic = self.topics.get(message.topic);
            let queue_id =
                topic.map_or(message.queue_id, |t| t.existing_queue_id(message.queue_id));
            self.store.queue(message.topic, queue_id)
        };
        let queues = messages
            .iter()
            .map(open_queue)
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
                // The progress is recorded in the *state log*, which describes changes of the
                // broker's state. The state log also needs to know which waiting records have been
                // copied, so pass their log positions.
                let source_offset =
                    |m: &DueDelayedMessage<'_>| m.record.physical_offset.unsigned_abs();
                let source_offsets = messages.iter().map(source_offset).collect();
                self.state_log
                    .append_delivery(priority, &puts, source_offsets, progress)?
            }
            None => self.store.append_with(priority, &puts)?,
        };

        // Write the appended records and dispatch them to their queues.
        self.store.drive();

        // Update the statistics once for each run of consecutive messages with the same topic.
        let stored: Vec<_> = messages.iter().zip(&appended.records).collect();
        for run in stored.chunk_by(|(a, _), (b, _)| a.topic == b.topic) {
            let (first_message, _) = run[0];
            let topic_stats = self.stats.topic(first_message.topic);
            let bytes = run.iter().map(|(_, record)| u64::from(record.size)).sum();
            self.stats.put(&topic_stats, run.len() as u64, bytes);
        }

        Ok(appended.end_phy_offset)
    }
}

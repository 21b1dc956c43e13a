//! Acknowledges popped messages, and changes the duration of their leases (upstream
//! `AckMessageProcessor`, `ChangeInvisibleTimeProcessor`).
//!
//! A change to a lease takes effect in memory at once. The caller collects the changes of several
//! requests, and stores them in one log record before it responds.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::metadata::topic::LEASE_TOPIC;
use broker_core::pop::handle::ReceiptHandle;
use broker_core::pop::queue::{PopAutoRenewConsumerId, PopBatchId, PopLeaseChange, QueuePopLeases};
use broker_core::pop::record::PopLeaseRecordEncoder;
use broker_core::pop::{PopQueueId, PopSourceTopicKind};
use bytes::Bytes;
use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;
use protocol::message::MessageRecordView;
use protocol::{lite, response_code};
use store::{AppendResult, PutError, ReadError};
use tokio::time::timeout;

use super::append_leases;
use super::consume_request::ConsumeAuthorizationRequest;
use crate::append::group_commit::DurabilityRequirement;
use crate::append::inner::on_demand_topic;
use crate::authorization::Authorized;
use crate::request_error::RequestError;

/// How long a request waits until the leases have been read from the log.
const LOAD_TIMEOUT: Duration = Duration::from_secs(5);

/// Identifies a popped message. The id is unique only within one consumer group and topic.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PoppedMessageId {
    pub(crate) queue: PopQueueId,
    pub(crate) batch: PopBatchId,
    pub(crate) offset: i64,
}

impl From<&ReceiptHandle> for PoppedMessageId {
    fn from(handle: &ReceiptHandle) -> Self {
        Self {
            queue: handle.queue,
            batch: handle.batch,
            offset: handle.queue_offset,
        }
    }
}

/// Identifies a popped message across all groups and topics. The broker uses this type for the
/// lease changes that it makes itself.
#[derive(Clone, Copy, Debug)]
pub(super) struct PoppedMessageRef<'a> {
    pub(super) group: &'a str,
    /// The original topic, even if the message comes from a retry topic. For a message of a lite
    /// topic, this is the name of that lite topic's queue.
    pub(super) topic: &'a str,
    pub(super) queue: PopQueueId,
    pub(super) batch: PopBatchId,
    pub(super) offset: i64,
}

/// Returns where the lease table keeps a message's lease: the topic, and the message's id within
/// that topic.
///
/// For a message of a lite topic, the returned topic is the name of the lite topic's queue. The
/// message's id includes its pop batch, but a lite consumer is not told where that batch starts. So
/// this function looks the batch up in the lease table.
fn locate<'a>(
    broker: &BrokerState,
    request: &'a ConsumeAuthorizationRequest<'_>,
    lite_topic: Option<&str>,
    mut message: PoppedMessageId,
) -> (Cow<'a, str>, PoppedMessageId) {
    let Some(name) = lite_topic else {
        return (Cow::Borrowed(&request.topic), message);
    };

    let queue = lite::queue_name(&request.topic, name);
    message.queue = PopQueueId::LITE;
    if let Some(topic_leases) = broker.pop_leases.find(&request.group, &queue)
        && let Some(lease_queues) = topic_leases.lock()
        && let Some(leases) = lease_queues.queues.get(&message.queue)
        && let Some(batch) = leases.batch_of(message.batch.pop_time, message.offset)
    {
        message.batch = batch;
    }
    (Cow::Owned(queue), message)
}

/// A change of a message's lease, which sets how long the message stays invisible from now on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InvisibleTimeChange {
    pub(crate) duration_ms: i64,
    /// Whether the next delivery counts as the same attempt, so that the message's reconsume count
    /// does not increase.
    pub(crate) keeps_reconsume_times: bool,
}

impl InvisibleTimeChange {
    /// Creates a change that extends the lease to `ms` milliseconds from now. If the message is not
    /// acknowledged by then, the delivery counts as a failed attempt.
    pub(super) fn counted(ms: i64) -> Self {
        Self {
            duration_ms: ms,
            keeps_reconsume_times: false,
        }
    }
}

/// The outcome of acknowledging one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PopAckOutcome {
    /// The message was on lease with the given handle, and the lease has now ended.
    Released,
    /// The message's lease had already ended, and no consumer holds the message now.
    AlreadyEnded,
    /// The handle is stale: another consumer may hold the message.
    StaleHandle,
}

/// Acknowledges popped messages by ending their *leases*, which hide the messages from other
/// consumers. `lite_topic` is set if the messages were popped from a lite topic (a lightweight
/// subtopic). Calls `on_outcome` for each message, in order.
pub(crate) fn acknowledge_all(
    broker: &BrokerState,
    request: &Authorized<ConsumeAuthorizationRequest<'_>>,
    lite_topic: Option<&str>,
    messages: &[PoppedMessageId],
    encoder: &mut PopLeaseRecordEncoder,
    mut on_outcome: impl FnMut(PopAckOutcome),
) {
    let group = &*request.group;
    if lite_topic.is_none() {
        return release(
            broker,
            (group, &request.topic),
            messages,
            encoder,
            on_outcome,
        );
    }

    // Ending a lease requires the batch in which the message was popped. For a lite topic, the
    // receipt handle does not identify that batch. So look up the batch of each message, and
    // release the messages one by one.
    for message in messages {
        let (lite_queue_name, message) = locate(broker, request, lite_topic, *message);
        release(
            broker,
            (group, &lite_queue_name),
            &[message],
            encoder,
            &mut on_outcome,
        );
    }
}

/// Ends the lease of a message that the broker has moved to another topic.
pub(super) fn acknowledge(
    broker: &BrokerState,
    leased: &PoppedMessageRef<'_>,
    encoder: &mut PopLeaseRecordEncoder,
) {
    let message = PoppedMessageId {
        queue: leased.queue,
        batch: leased.batch,
        offset: leased.offset,
    };
    release(
        broker,
        (leased.group, leased.topic),
        &[message],
        encoder,
        |_| {},
    );
}

/// Ends the leases of acknowledged messages of one group and topic. A *lease* hides a popped
/// message from other consumers. Calls `on_outcome` for each message, in order.
///
/// `encoder` collects the lease changes for the log. Adjacent messages of the same batch share one
/// such change, and one offset commit.
fn release(
    broker: &BrokerState,
    (group, topic): (&str, &str),
    messages: &[PoppedMessageId],
    encoder: &mut PopLeaseRecordEncoder,
    mut on_outcome: impl FnMut(PopAckOutcome),
) {
    let topic_leases = broker.pop_leases.find(group, topic);
    let mut lease_queues = topic_leases
        .as_ref()
        .and_then(|topic_leases| topic_leases.lock());
    let is_lite = topic.starts_with(lite::QUEUE_PREFIX);
    let mut must_wake_consumers = false;

    for same_batch in messages.chunk_by(|a, b| (a.queue, a.batch) == (b.queue, b.batch)) {
        let PoppedMessageId { queue, batch, .. } = same_batch[0];
        let Some(leases) = lease_queues
            .as_mut()
            .and_then(|lease_queues| lease_queues.queues.get_mut(&queue))
        else {
            report_unleased(broker, (group, topic), same_batch, &mut on_outcome);
            continue;
        };

        // `released_bits` has a bit for each message in `same_batch` that is still on lease.
        let released_bits = bits_to_release(leases, batch, same_batch, &mut on_outcome);
        if released_bits == 0 {
            continue;
        }

        let change = PopLeaseChange::Released {
            id: batch,
            messages: released_bits,
        };
        let was_ordered = leases.is_ordered();
        leases.apply(&change);
        encoder.push(group, topic, queue, &change);
        commit_acked_offset(broker, group, topic, queue, leases);

        // An ordered queue is blocked while any of its messages is on lease. So wake the waiting
        // consumers once the queue has no unexpired lease left. A lite topic that has nothing left
        // to pop is *drained*, and waking its consumers would be useless.
        let is_drained = is_lite
            && leases.batch_count() == 0
            && leases.next_pop_offset() >= broker.store.max_offset(topic, 0);
        let is_worth_waking = was_ordered && !is_drained;
        must_wake_consumers |=
            is_worth_waking && !leases.has_unexpired_lease(broker.node.clock.now_ms());
    }

    drop(lease_queues);

    // The leases of a lite topic are kept in the table only while they are in use.
    if is_lite && let Some(topic_leases) = &topic_leases {
        broker.pop_leases.remove_if_idle(topic_leases);
    }
    if must_wake_consumers {
        broker.wake_consumers(topic, group);
    }
}

/// Handles the acknowledgement of `messages` whose queue has no leases. Calls `on_outcome` for each
/// message.
///
/// For an ordinary topic, the outcome is always a stale receipt handle. A lite topic, however, is
/// removed from the lease table once all its messages are acknowledged. So for a lite topic, the
/// committed offset decides whether a message was already acknowledged.
fn report_unleased(
    broker: &BrokerState,
    (group, topic): (&str, &str),
    messages: &[PoppedMessageId],
    on_outcome: &mut impl FnMut(PopAckOutcome),
) {
    let committed = if topic.starts_with(lite::QUEUE_PREFIX) {
        broker.metadata.offsets.query(group, topic, 0)
    } else {
        None
    };
    for message in messages {
        on_outcome(match committed {
            Some(committed) if message.offset < committed => PopAckOutcome::AlreadyEnded,
            _ => PopAckOutcome::StaleHandle,
        });
    }
}

/// Finds which of `messages` are on lease in `batch`, and returns them as a bit mask. Calls
/// `on_outcome` for each of `messages`. The caller must release the messages in the mask.
#[inline]
fn bits_to_release(
    leases: &QueuePopLeases,
    batch: PopBatchId,
    messages: &[PoppedMessageId],
    on_outcome: &mut impl FnMut(PopAckOutcome),
) -> u32 {
    let mut released_bits = 0;
    for message in messages {
        on_outcome(match leases.prepare_release(batch, message.offset) {
            Some(PopLeaseChange::Released { messages: bit, .. }) => {
                released_bits |= bit;
                PopAckOutcome::Released
            }
            _ if leases.has_lease_ended(message.offset) => PopAckOutcome::AlreadyEnded,
            _ => PopAckOutcome::StaleHandle,
        });
    }
    released_bits
}

/// Changes the invisible time of a message at a consumer's request; see [`set_expiry`].
///
/// The change may split the message off its popped batch, which creates another batch. Fails if the
/// limit on the number of batches does not allow that. The message then keeps its lease.
pub(crate) fn change_invisible_time(
    broker: &BrokerState,
    request: &Authorized<ConsumeAuthorizationRequest<'_>>,
    lite_topic: Option<&str>,
    message: PoppedMessageId,
    time: InvisibleTimeChange,
    encoder: &mut PopLeaseRecordEncoder,
) -> Result<Option<PopBatchId>, RequestError> {
    let (topic, message) = locate(broker, request, lite_topic, message);
    let leased = PoppedMessageRef {
        group: &request.group,
        topic: &topic,
        queue: message.queue,
        batch: message.batch,
        offset: message.offset,
    };

    if exceeds_batch_limit(broker, &leased, request.principal().user()) {
        let remark = "too many popped messages are not acknowledged";
        return Err(RequestError::new(response_code::SYSTEM_BUSY, remark));
    }
    Ok(set_expiry(broker, &leased, time, encoder))
}

/// Whether a change of the message's lease must be refused because of the limit on the number of
/// leased batches. The limit applies if the change would split the message's batch in two.
///
/// If such a split is allowed, this call also charges the new batch to the share of the user to
/// whom the leases belong.
fn exceeds_batch_limit(
    broker: &BrokerState,
    leased: &PoppedMessageRef<'_>,
    requesting_user: Option<&str>,
) -> bool {
    let Some(topic_leases) = broker.pop_leases.find(leased.group, leased.topic) else {
        return false;
    };
    let Some(mut lease_queues) = topic_leases.lock() else {
        return false;
    };
    let leases = lease_queues.queues.get(&leased.queue);
    if !leases.is_some_and(|leases| leases.would_split(leased.batch, leased.offset)) {
        return false;
    }

    // Leases that were loaded from the log have no user until the next pop. Assign them to the
    // requesting user, so that the new batch can be charged to a user.
    if lease_queues.user.is_none() {
        lease_queues.user = requesting_user.map(Arc::from);
    }
    let batch_limit = &broker.pop_leases.batch_limit;
    !batch_limit.admit_split(lease_queues.user.as_ref())
}

/// Makes a message's lease expire after `time`, counted from now. Returns the pop batch to which
/// the message now belongs. Returns `None` if the message is not on lease with this receipt handle.
pub(super) fn set_expiry(
    broker: &BrokerState,
    leased: &PoppedMessageRef<'_>,
    time: InvisibleTimeChange,
    encoder: &mut PopLeaseRecordEncoder,
) -> Option<PopBatchId> {
    let topic_leases = broker.pop_leases.find(leased.group, leased.topic)?;
    let mut lease_queues = topic_leases.lock()?;
    let leases = lease_queues.queues.get_mut(&leased.queue)?;

    let now = broker.node.clock.now_ms();
    let invisible_until_ms = now.saturating_add(time.duration_ms.max(0));
    let (new_batch, changes) = if time.keeps_reconsume_times {
        leases.suspend(leased.batch, leased.offset, (now, invisible_until_ms))?
    } else {
        leases.extend(leased.batch, leased.offset, (now, invisible_until_ms))?
    };

    for change in &changes {
        leases.apply(change);
        encoder.push(leased.group, leased.topic, leased.queue, change);
    }
    drop(lease_queues);
    broker.pop_leases.schedule_expiry(invisible_until_ms);
    Some(new_batch)
}

/// Returns the log position of a popped message, if the consumer still holds the message's *lease*
/// (the claim that hides a popped message from other consumers). `message` comes from the
/// consumer's receipt handle.
///
/// Returns `None` if that handle has no lease, or if the message is no longer stored. May read from
/// disk.
pub(crate) fn position_if_held(
    broker: &BrokerState,
    request: &Authorized<ConsumeAuthorizationRequest<'_>>,
    lite_topic: Option<&str>,
    message: PoppedMessageId,
) -> Result<Option<i64>, ReadError> {
    let (topic, message) = locate(broker, request, lite_topic, message);
    let PoppedMessageId {
        queue,
        batch,
        offset,
    } = message;

    // The consumer holds the lease if its receipt handle could release that lease.
    // `prepare_release` tests that without releasing anything.
    let topic_leases = broker.pop_leases.find(&request.group, &topic);
    let is_held = topic_leases
        .and_then(|leases| {
            leases
                .lock()?
                .queues
                .get(&queue)?
                .prepare_release(batch, offset)
        })
        .is_some();
    if !is_held {
        return Ok(None);
    }

    // The message may have been popped from the group's retry topic instead of `topic` itself.
    let stored_topic = queue.topic_kind.topic(&request.group, &topic);
    let read = || record_at(broker, &stored_topic, queue.id, offset);
    let bytes = broker.store.read_after_repair(read)?;
    Ok(bytes.and_then(|bytes| Some(MessageRecordView::parse(&bytes).ok()?.physical_offset)))
}

/// Renews the leases of a popped batch's unacknowledged messages, so that the messages stay hidden
/// from other consumers for `invisible_ms` from now. Their receipt handles stay valid. `encoder`
/// collects the change for the log.
///
/// `holder` is the consumer for which the broker will keep renewing the leases, if there is one.
/// Returns false if no message of the batch is still on lease.
pub(crate) fn renew(
    broker: &BrokerState,
    group: &str,
    topic: &str,
    (queue, batch): (PopQueueId, PopBatchId),
    invisible_ms: i64,
    holder: Option<PopAutoRenewConsumerId>,
    encoder: &mut PopLeaseRecordEncoder,
) -> bool {
    let Some(topic_leases) = broker.pop_leases.find(group, topic) else {
        return false;
    };
    let Some(mut lease_queues) = topic_leases.lock() else {
        return false;
    };
    let Some(leases) = lease_queues.queues.get_mut(&queue) else {
        return false;
    };

    let invisible_until_ms = broker.node.clock.now_ms().saturating_add(invisible_ms);
    let Some(change) = leases.renew(batch, invisible_until_ms, holder) else {
        return false;
    };
    leases.apply(&change);
    encoder.push(group, topic, queue, &change);
    drop(lease_queues);

    broker.pop_leases.schedule_expiry(invisible_until_ms);
    true
}

/// Restarts popping from a queue after an offset reset. Ends the queue's leases, makes the next pop
/// begin at the offset `next`, and records the restart in the log. Does nothing if the queue has no
/// leases and is already at `next`.
pub(super) fn restart(
    broker: &BrokerState,
    group: &str,
    topic: &str,
    (id, leases): (PopQueueId, &mut QueuePopLeases),
    next: i64,
) {
    if !leases.is_idle() || leases.next_pop_offset() != next {
        log_restart(broker, group, topic, (id, leases), next);
    }
}

/// Ends the queue's leases, makes the next pop begin at the offset `next`, and records that in the
/// log. Unlike [`restart`], this writes the record even if nothing changes in memory.
pub(super) fn log_restart(
    broker: &BrokerState,
    group: &str,
    topic: &str,
    (id, leases): (PopQueueId, &mut QueuePopLeases),
    next: i64,
) {
    let change = PopLeaseChange::Restarted { next };
    leases.apply(&change);
    let mut encoder = PopLeaseRecordEncoder::default();
    encoder.push(group, topic, id, &change);
    if let Err(error) = append_changes(broker, &mut encoder) {
        tracing::warn!(group, topic, %error, "cannot store an offset reset; it is lost if the broker stops now");
    }
}

/// Waits up to [`LOAD_TIMEOUT`] for a new master to load the leases from the log. A timeout is not
/// reported, so the leases may still be missing afterwards.
pub(crate) async fn wait_until_loaded(broker: &BrokerState) {
    if !broker.pop_leases.is_loaded() {
        let _ = timeout(LOAD_TIMEOUT, broker.pop_leases.wait_loaded()).await;
    }
}

/// Blocks until a new master has loaded the leases from the log. Fails after [`LOAD_TIMEOUT`].
/// Returns at once on a slave.
///
/// Call this before offsets are reset or deleted. Such a change has to end the affected leases, but
/// it cannot end leases that are not loaded yet. The load would then restore those leases.
pub(crate) fn block_until_loaded(broker: &BrokerState) -> Result<(), RequestError> {
    let is_ready = || broker.pop_leases.is_loaded() || !broker.node.is_master();
    if !is_ready() {
        broker.node.clock.wait(&is_ready, &mut || {
            broker.pools.admin_requests.wait(wait_until_loaded(broker));
        });
    }

    if is_ready() {
        return Ok(());
    }
    let remark = "the leases of popped messages are being read from the log";
    Err(RequestError::new(response_code::SYSTEM_BUSY, remark))
}

/// Applies an offset reset to the leases of a queue right away. Otherwise a broker restart before
/// the next pop would restore the old leases.
pub(crate) fn reset(broker: &BrokerState, group: &str, topic: &str, queue_id: i32, next: i64) {
    let id = PopQueueId {
        topic_kind: PopSourceTopicKind::Topic,
        id: queue_id,
    };
    if let Some(topic_leases) = broker.pop_leases.find(group, topic)
        && let Some(mut lease_queues) = topic_leases.lock()
        && let Some(leases) = lease_queues.queues.get_mut(&id)
    {
        restart(broker, group, topic, (id, leases), next);
    }
    broker.wake_consumers(topic, group);
}

/// Ends all leases of groups whose offsets are being deleted. Otherwise the remaining leases would
/// cause the old offsets to be committed again.
pub(crate) fn clear_groups(broker: &BrokerState, groups: &[String]) -> Result<(), PutError> {
    let deleted_groups: BTreeSet<&str> = groups.iter().map(String::as_str).collect();
    broker
        .pop_leases
        .remove_queues(|group, _, _| deleted_groups.contains(group));

    let mut encoder = PopLeaseRecordEncoder::default();
    // Log the deletion even if the in-memory lease table had no queue of a group. The table
    // omits idle queues, but their old lease records may still be in the log, where a new master
    // would read them. The deletion is unnecessary only if the lease topic has never had a record.
    let queue = broker.store.find_queue(LEASE_TOPIC, 0);
    if queue.is_some_and(|queue| queue.end_offset() > 0) {
        for group in deleted_groups {
            encoder.push_group_cleared(group);
        }
    }
    append_changes(broker, &mut encoder)?;
    broker.store.drive();
    Ok(())
}

/// Advances the group's committed offset in a queue to the first unacknowledged message.
pub(super) fn commit_acked_offset(
    broker: &BrokerState,
    group: &str,
    topic: &str,
    id: PopQueueId,
    leases: &QueuePopLeases,
) {
    let stored_topic = id.topic_kind.topic(group, topic);
    let offsets = &broker.metadata.offsets;
    offsets.advance(group, &stored_topic, id.id, leases.committable_offset());
}

/// Appends the lease changes in `encoder` to the log. The caller must then make the store write the
/// log. Returns `None` if there are no changes.
pub(crate) fn append_changes(
    broker: &BrokerState,
    encoder: &mut PopLeaseRecordEncoder,
) -> Result<Option<AppendResult>, PutError> {
    if encoder.is_empty() {
        return Ok(None);
    }
    let topic = on_demand_topic(broker, LEASE_TOPIC)?;
    append_leases(broker, &topic, &encoder.take()).map(Some)
}

/// Appends to the log the lease changes that consumers have requested. The caller must then make
/// the store write the log. Returns the durability that the changes must reach before the broker
/// responds. The requirement is the same as for a send request, except that these responses never
/// wait for an unavailable slave.
pub(crate) fn store_for_response(
    broker: &BrokerState,
    encoder: &mut PopLeaseRecordEncoder,
) -> Result<DurabilityRequirement, RequestError> {
    let mut durability = DurabilityRequirement::nothing(broker);
    if let Some(appended) = append_changes(broker, encoder).map_err(|error| refusal(&error))? {
        (durability.ack_level, _) =
            broker.ack_level(&broker.node.config(), false, appended.end_phy_offset);
        durability.end_phy_offset = appended.end_phy_offset;
    }
    Ok(durability)
}

/// Returns the error with which a request is refused if its lease changes cannot be stored.
pub(crate) fn refusal(error: &PutError) -> RequestError {
    let code = match error {
        PutError::Busy(_) => response_code::SYSTEM_BUSY,
        PutError::NotLeader | PutError::NotWritable(_) => response_code::SERVICE_NOT_AVAILABLE,
        _ => response_code::SYSTEM_ERROR,
    };
    RequestError::new(code, format!("the lease cannot be stored: {error}"))
}

/// The record at an offset of a queue. May read from disk.
pub(super) fn record_at(
    broker: &BrokerState,
    topic: &str,
    queue_id: i32,
    offset: i64,
) -> Result<Option<Bytes>, ReadError> {
    let bytes = broker.store.first_record_from(topic, queue_id, offset)?;
    // If the message at `offset` has been deleted, the store returns a later one.
    Ok(bytes.filter(|bytes| {
        MessageRecordView::parse(bytes)
            .is_ok_and(|record| queue_offset_in(topic, &record) == offset)
    }))
}

/// Returns the queue offset that `record` has in `topic`. `topic` may be a light queue. For a
/// retried message, returns the offset in the retry topic.
pub(crate) fn queue_offset_in(topic: &str, record: &MessageRecordView<'_>) -> i64 {
    // If a message was dispatched to a light queue, its offset in that queue is stored in a
    // property. The field `queue_offset` refers to the topic to which the message was sent.
    let was_dispatched = store::is_light_queue(topic)
        && record.topic != topic.as_bytes()
        && !record
            .topic
            .starts_with(RETRY_GROUP_TOPIC_PREFIX.as_bytes());
    if was_dispatched && let Some(offset) = lite::offset_in_light_queue(record.properties, topic) {
        return offset;
    }
    record.queue_offset
}

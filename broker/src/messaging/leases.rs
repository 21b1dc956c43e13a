//! Acknowledges popped messages and changes how long they are on lease (upstream
//! `AckMessageProcessor`, `ChangeInvisibleTimeProcessor`).
//!
//! A change counts in memory at once. The caller collects the changes of several requests and
//! stores them in one record before it answers.

use std::time::Duration;

use broker_core::BrokerState;
use broker_core::metadata::topic::LEASE_TOPIC;
use broker_core::pop::queue::{PopBatchId, PopLeaseChange, PopLeaseHolder, QueuePopLeases};
use broker_core::pop::record::PopLeaseRecordWriter;
use broker_core::pop::{PopQueueId, PopTopicKind};
use bytes::Bytes;
use protocol::message::MessageRecordView;
use protocol::response_code;
use store::{AppendResult, PutError};
use tokio::time::timeout;

use super::inner::own_topic;
use super::pop::append_leases;
use crate::request_error::RequestError;

/// How long a request waits until the leases have been read from the log.
pub(crate) const LOAD_TIMEOUT: Duration = Duration::from_secs(5);

/// A message that a consumer has popped.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeasedMessageRef<'a> {
    pub(crate) group: &'a str,
    /// The original topic, also if the message comes from a retry topic.
    pub(crate) topic: &'a str,
    pub(crate) queue: PopQueueId,
    pub(crate) batch: PopBatchId,
    pub(crate) offset: i64,
}

/// Ends the lease of a message that was consumed. Returns false if the message is not on lease with
/// this handle.
pub(crate) fn acknowledge(
    broker: &BrokerState,
    claim: &LeasedMessageRef<'_>,
    writer: &mut PopLeaseRecordWriter,
) -> bool {
    let Some(consumption) = broker.leases.find(claim.group, claim.topic) else {
        return false;
    };
    let Some(mut book) = consumption.lock() else {
        return false;
    };
    let Some(leases) = book.queues.get_mut(&claim.queue) else {
        return false;
    };
    let Some(change) = leases.release(claim.batch, claim.offset) else {
        return false;
    };
    let was_ordered = leases.is_ordered();
    leases.apply(&change);
    writer.push(claim.group, claim.topic, claim.queue, &change);
    commit(broker, claim.group, claim.topic, claim.queue, leases);
    let is_free = was_ordered && leases.batches() == 0;
    drop(book);
    if is_free {
        broker.held.wake_pop(claim.topic, claim.group);
    }
    true
}

/// Puts a message on lease for this time from now on. Returns its new batch, or `None` if it is not
/// on lease with this handle.
pub(crate) fn extend(
    broker: &BrokerState,
    claim: &LeasedMessageRef<'_>,
    invisible_ms: i64,
    writer: &mut PopLeaseRecordWriter,
) -> Option<PopBatchId> {
    let consumption = broker.leases.find(claim.group, claim.topic)?;
    let mut book = consumption.lock()?;
    let leases = book.queues.get_mut(&claim.queue)?;
    let now = broker.node.clock.now_ms();
    let until = now.saturating_add(invisible_ms.max(0));
    let (id, changes) = leases.extend(claim.batch, claim.offset, (now, until))?;
    for change in &changes {
        leases.apply(change);
        writer.push(claim.group, claim.topic, claim.queue, change);
    }
    drop(book);
    broker.leases.schedule_expiry(until);
    Some(id)
}

/// Whether the message is on lease with this handle.
pub(crate) fn is_held(broker: &BrokerState, claim: &LeasedMessageRef<'_>) -> bool {
    is(broker, claim, |leases| {
        leases.release(claim.batch, claim.offset).is_some()
    })
}

/// Whether a message that was on lease was acknowledged.
pub(crate) fn is_acknowledged(broker: &BrokerState, claim: &LeasedMessageRef<'_>) -> bool {
    is(broker, claim, |leases| leases.has_ended(claim.offset))
}

/// Whether this is so for the queue of the message. It is not if nobody has popped from there.
fn is(
    broker: &BrokerState,
    claim: &LeasedMessageRef<'_>,
    so: impl FnOnce(&QueuePopLeases) -> bool,
) -> bool {
    let Some(consumption) = broker.leases.find(claim.group, claim.topic) else {
        return false;
    };
    let book = consumption.lock();
    book.as_ref()
        .and_then(|book| book.queues.get(&claim.queue))
        .is_some_and(so)
}

/// Puts what is left of a batch on lease for this time from now on. Its handles stay valid.
/// `holder` is set if further renewals follow. Returns false if nothing is left.
pub(crate) fn renew(
    broker: &BrokerState,
    group: &str,
    topic: &str,
    (queue, batch): (PopQueueId, PopBatchId),
    invisible_ms: i64,
    holder: Option<PopLeaseHolder>,
    writer: &mut PopLeaseRecordWriter,
) -> bool {
    let Some(consumption) = broker.leases.find(group, topic) else {
        return false;
    };
    let Some(mut book) = consumption.lock() else {
        return false;
    };
    let Some(leases) = book.queues.get_mut(&queue) else {
        return false;
    };
    let until = broker.node.clock.now_ms().saturating_add(invisible_ms);
    let Some(change) = leases.renew(batch, until, holder) else {
        return false;
    };
    leases.apply(&change);
    writer.push(group, topic, queue, &change);
    drop(book);
    broker.leases.schedule_expiry(until);
    true
}

/// Begins a queue again at another offset, because it was reset.
pub(super) fn restart(
    broker: &BrokerState,
    group: &str,
    topic: &str,
    (id, leases): (PopQueueId, &mut QueuePopLeases),
    next: i64,
) {
    if leases.is_idle() && leases.next() == next {
        return;
    }
    let change = PopLeaseChange::Restarted { next };
    leases.apply(&change);
    let mut writer = PopLeaseRecordWriter::default();
    writer.push(group, topic, id, &change);
    if let Err(error) = store(broker, &mut writer) {
        tracing::warn!(group, topic, %error, "a reset offset is lost if the broker stops now");
    }
}

/// Blocks until a new master has read the leases. A reset or a deletion before that would miss
/// them, and they would come back.
pub(crate) fn wait_loaded(broker: &BrokerState) -> Result<(), RequestError> {
    let is_ready = || broker.leases.is_loaded() || !broker.node.is_master();
    if !is_ready() {
        broker.node.clock.wait(&is_ready, &mut || {
            let loaded = async { timeout(LOAD_TIMEOUT, broker.leases.wait_loaded()).await };
            let _ = broker.pools.blocking.wait(loaded);
        });
    }
    let remark = "the leases of popped messages are being read from the log";
    let busy = || RequestError::new(response_code::SYSTEM_BUSY, remark);
    is_ready().then_some(()).ok_or_else(busy)
}

/// The offset of a queue was reset by a request. Without this, the old leases would come back after
/// a restart, if no consumer pops before.
pub(crate) fn reset(broker: &BrokerState, group: &str, topic: &str, queue_id: i32, next: i64) {
    let Some(consumption) = broker.leases.find(group, topic) else {
        return;
    };
    let id = PopQueueId {
        source: PopTopicKind::Topic,
        id: queue_id,
    };
    if let Some(mut book) = consumption.lock()
        && let Some(leases) = book.queues.get_mut(&id)
    {
        restart(broker, group, topic, (id, leases), next);
    }
    broker.held.wake_pop(topic, group);
}

/// Ends all leases of a group whose offsets are deleted. They would commit the old offsets again.
pub(crate) fn clear_group(broker: &BrokerState, deleted: &str) -> Result<(), PutError> {
    let mut writer = PopLeaseRecordWriter::default();
    broker.leases.remove_queues(|group, topic, id| {
        if group == deleted {
            writer.push(group, topic, id, &PopLeaseChange::CLEARED);
        }
        group == deleted
    });
    // Idle queues are forgotten, but a new master may still read their records.
    if broker.store.max_offset(LEASE_TOPIC, 0) > 0 {
        let (offsets, source) = (&broker.metadata.offsets, PopTopicKind::Topic);
        for topic in offsets.topics_of_group(deleted) {
            for id in offsets.offsets(deleted, &topic).unwrap_or_default().keys() {
                let queue = PopQueueId { source, id: *id };
                writer.push(deleted, &topic, queue, &PopLeaseChange::CLEARED);
            }
        }
    }
    store(broker, &mut writer)?;
    broker.store.drive();
    Ok(())
}

/// Commits the offset of the first message that is not acknowledged.
pub(super) fn commit(
    broker: &BrokerState,
    group: &str,
    topic: &str,
    id: PopQueueId,
    leases: &QueuePopLeases,
) {
    let stored = id.source.topic(group, topic);
    let offsets = &broker.metadata.offsets;
    offsets.advance(group, &stored, id.id, leases.committable_offset());
}

/// Appends the collected changes. The caller must write the log. Returns `None` if there are no
/// changes.
pub(crate) fn store(
    broker: &BrokerState,
    writer: &mut PopLeaseRecordWriter,
) -> Result<Option<AppendResult>, PutError> {
    if writer.is_empty() {
        return Ok(None);
    }
    let topic = own_topic(broker, LEASE_TOPIC)?;
    append_leases(broker, &topic, &writer.take()).map(Some)
}

/// The response if leases cannot be stored.
pub(crate) fn refusal(error: &PutError) -> RequestError {
    let code = match error {
        PutError::Busy(_) => response_code::SYSTEM_BUSY,
        PutError::NotLeader | PutError::NotWritable(_) => response_code::SERVICE_NOT_AVAILABLE,
        _ => response_code::SYSTEM_ERROR,
    };
    RequestError::new(code, format!("the lease cannot be stored: {error}"))
}

/// The record at an offset of a queue. May read from disk.
pub(crate) fn record_at(
    broker: &BrokerState,
    topic: &str,
    queue_id: i32,
    offset: i64,
) -> Option<Bytes> {
    let units = broker.store.query_consume_queue(topic, queue_id, offset, 1);
    let (phy_offset, ..) = *units.first()?;
    let bytes = broker
        .store
        .record_at_known(u64::try_from(phy_offset).ok()?)?;
    // The log may begin after this offset.
    let is_it = MessageRecordView::parse(&bytes).is_ok_and(|record| record.queue_offset == offset);
    is_it.then_some(bytes)
}

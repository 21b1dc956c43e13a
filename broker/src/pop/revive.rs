//! The work of a master for popped messages. One thread restores the leases from the log, and
//! copies messages whose lease has ended to the group's retry topic, or after too many attempts to
//! its dead-letter topic (upstream `PopReviveService`).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::metadata::topic::LEASE_TOPIC;
use broker_core::pop::queue::{PopBatchId, PopLeaseChange};
use broker_core::pop::record::PopLeaseRecordEncoder;
use broker_core::pop::{
    GroupTopicPopLeases, GroupTopicPopLeasesInner, PopLeaseTableLoader, PopTopicKindAndQueueId,
};
use broker_core::service::{Service, ServiceNextStepSchedule, ServiceWakeupSignal};
use bytes::Bytes;
use protocol::body::SubscriptionGroupConfig;
use protocol::lite;
use protocol::message::MessageRecordView;
use store::PutError;

use super::checkpoints;
use super::leases::{self, InvisibleTimeChange, record_at};
use super::retries::{self, PopRedeliveryTarget, redelivery_target};
use crate::append::inner::{append_inner, of_broker, own_topic};

/// The consumer group whose offset says from where the leases must be read.
const GROUP: &str = "CID_RMQ_SYS_LEASES";
/// Interval of the periodic work: offsets, moved retries, summaries.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(5);
/// The clock may be set, so the thread looks at it again after this time.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// While copies are not on disk, the thread looks again after this many ms.
const FLUSH_POLL_INTERVAL_MS: i64 = 100;
/// Limit for the wait until the log is on disk; then the thread looks whether it must stop.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause after an error.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// Messages and bytes that are copied together.
const MAX_BATCH_MESSAGES: usize = 64;
const MAX_BYTES: usize = 1 << 20;
/// Number of records that are read together.
const UNITS: usize = 1_024;
/// After this many records, and more than four for each lease, all leases are stored again. So a
/// new master has little to read.
const SUMMARY_AFTER: i64 = 20_000;
/// Size of a record of such a summary.
const SUMMARY_BYTES: usize = 256 * 1024;
/// With more batches on lease than this, nothing more is handed out. They need about 200 MB.
const MAX_BATCHES: usize = 2_000_000;
/// What a group has popped is forgotten after this time without leases.
const FORGET_AFTER: Duration = Duration::from_mins(10);
/// A message that cannot be copied stays on lease for this time.
const NOT_COPIED: i64 = 600_000;
/// A message that cannot be read stays on lease for this time.
const READ_RETRY_DELAY_MS: i64 = 10_000;
/// The holders of leases have this time to find a new master, in ms. Clients update their route
/// every 30 s.
const HOLDER_GRACE_MS: i64 = 60_000;

/// See the description of this file.
pub(crate) struct PopReviveService {
    state: Arc<BrokerState>,
}

/// The running service.
struct RunningPopReviveService {
    service: PopReviveService,
    /// When this broker became master, and when the periodic work was last done.
    became_master_at: Duration,
    last_cleanup_at: Duration,
    progress: ReviveOffsetCommitState,
}

impl Service for RunningPopReviveService {
    fn signal(&self) -> &Arc<ServiceWakeupSignal> {
        self.service.state.pop_leases.signal()
    }

    fn step(&mut self) -> ServiceNextStepSchedule {
        let state = &self.service.state;
        let BrokerState {
            node,
            store,
            pending_send_acks: acks,
            pop_leases: leases,
            ..
        } = &**state;
        let clock = &node.clock;
        if !leases.is_loaded() {
            // First wait until everything that was received from the previous master is in its
            // queues, and on disk. Otherwise a power cut could lose copies of messages whose
            // offsets are committed soon.
            let end = store.appended_offset();
            let is_complete =
                state.wait_written(end, acks.epoch()) && store.wait_flushed(end, FLUSH_TIMEOUT);
            if !is_complete || !self.service.read(&mut self.progress) {
                return ServiceNextStepSchedule::Retry(RETRY_AFTER);
            }
        }
        if clock.monotonic().saturating_sub(self.last_cleanup_at) >= HOUSEKEEPING_INTERVAL {
            self.last_cleanup_at = clock.monotonic();
            self.service.housekeep(&mut self.progress);
            checkpoints::finish(state, leases.signal());
            retries::migrate_retries(state, self.became_master_at);
        }
        let now = clock.now_ms();
        match leases.next_expiry(|| self.service.revive(now)) {
            i64::MAX => ServiceNextStepSchedule::After(HOUSEKEEPING_INTERVAL),
            next => {
                let rest = u64::try_from(next - now).unwrap_or(0);
                ServiceNextStepSchedule::After(
                    Duration::from_millis(rest).min(CLOCK_CHECK_INTERVAL),
                )
            }
        }
    }

    /// Another broker is now responsible for the leases.
    fn finish(&mut self) {
        self.service.state.pop_leases.invalidate();
    }
}

/// From where the leases must be read.
#[derive(Default)]
struct ReviveOffsetCommitState {
    committed_offset: i64,
    /// The next offset, and the position up to which the log must be safe before it is committed.
    pending_offset_and_log_end: Option<(i64, u64)>,
}

/// Messages of one batch whose lease has ended.
type ExpiredPopBatch = (PopTopicKindAndQueueId, PopBatchId, Vec<i64>);

impl PopReviveService {
    pub(crate) fn new(state: &Arc<BrokerState>) -> Self {
        Self {
            state: Arc::clone(state),
        }
    }

    pub(crate) fn service(self) -> impl Service {
        let now = self.state.node.clock.monotonic();
        RunningPopReviveService {
            service: self,
            became_master_at: now,
            last_cleanup_at: now,
            progress: ReviveOffsetCommitState::default(),
        }
    }

    fn is_stopped(&self) -> bool {
        self.state.pop_leases.signal().is_stopped()
    }

    /// Restores the leases from the log. Returns false if that was interrupted, or a read has
    /// failed.
    fn read(&self, progress: &mut ReviveOffsetCommitState) -> bool {
        let BrokerState {
            store,
            metadata,
            pop_leases: leases,
            ..
        } = &*self.state;
        let offsets = &metadata.offsets;
        let generation = leases.invalidate();
        let min = store.min_offset(LEASE_TOPIC, 0);
        let max = store.max_offset(LEASE_TOPIC, 0);
        let begin = offsets
            .query(GROUP, LEASE_TOPIC, 0)
            .unwrap_or(min)
            .min(max)
            .max(min);
        let mut reading = PopLeaseTableLoader::default();
        // A record that is older than the first message of its queue is about messages that are
        // gone: they have expired, or the topic was deleted and perhaps created again.
        let mut queue_starts = HashMap::new();
        let mut applies = |position: i64, group: &str, topic: &str, id: PopTopicKindAndQueueId| {
            queue_starts
                .entry((id.topic_kind.topic(group, topic).into_owned(), id.id))
                .or_insert_with_key(|(topic, id)| store.query_consume_queue(topic, *id, 0, 1))
                .as_ref()
                .is_ok_and(|units| units.first().is_some_and(|(start, ..)| *start < position))
        };
        let mut next = begin;
        while next < max && !self.is_stopped() {
            let Ok(units) = store.query_consume_queue(LEASE_TOPIC, 0, next, UNITS) else {
                return false;
            };
            if units.is_empty() {
                break;
            }
            next += i64::try_from(units.len()).unwrap_or(i64::MAX);
            let place = |(at, size, _): &(i64, i32, i64)| (at.unsigned_abs(), size.unsigned_abs());
            let places: Vec<(u64, u32)> = units.iter().map(place).collect();
            let mut bytes = Vec::new();
            let Ok(records) = store.read_records(&places, &mut bytes) else {
                return false;
            };
            for record in records.into_iter().flatten() {
                let record = MessageRecordView::parse(&bytes[record]);
                let read = record.map(|record| {
                    reading.record(record.body, |group, topic, id| {
                        applies(record.physical_offset, group, topic, id)
                    })
                });
                if !matches!(read, Ok(Ok(()))) {
                    tracing::warn!(
                        "a record of leases cannot be read; its messages may come twice"
                    );
                }
            }
        }
        if queue_starts.values().any(Result::is_err) {
            return false;
        }
        for (group, topic, id, leases) in reading.queues() {
            let stored = id.topic_kind.topic(group, topic);
            // This also corrects an offset that lies beyond the end of the queue.
            let Ok((_, end)) = store.offset_range(&stored, id.id) else {
                return false;
            };
            leases.skip_to(offsets.query(group, &stored, id.id).unwrap_or(0));
            leases.truncate(end);
            offsets.advance(group, &stored, id.id, leases.committable_offset());
        }
        *progress = ReviveOffsetCommitState {
            committed_offset: begin,
            pending_offset_and_log_end: None,
        };
        let held_until = self.state.node.clock.now_ms() + HOLDER_GRACE_MS;
        let is_read = !self.is_stopped() && leases.replace(reading, generation, held_until);
        if is_read {
            self.state
                .lite_subscriptions
                .mark_all_ready(|_| true, &self.state.suspended_polls);
        }
        tracing::debug!(records = next - begin, is_read, "read the leases");
        is_read
    }

    /// Copies the messages whose lease has ended. Returns when the next one ends.
    fn revive(&self, now: i64) -> i64 {
        let mut next = i64::MAX;
        for topic_leases in self.state.pop_leases.all() {
            loop {
                let Some(mut lease_queues) = topic_leases.lock() else {
                    break;
                };
                if self.commit_durable(&topic_leases, &mut lease_queues) {
                    next = next.min(now + FLUSH_POLL_INTERVAL_MS);
                }
                let (ended, is_free, due) = expired(&mut lease_queues, now);
                drop(lease_queues);
                if is_free {
                    let GroupTopicPopLeases { topic, group, .. } = &*topic_leases;
                    self.state.wake_consumers(topic, group);
                }
                if ended.is_empty() {
                    next = next.min(due);
                    break;
                }
                let redelivery = ExpiredPopReviver {
                    broker: &self.state,
                    topic_leases: &topic_leases,
                    orderly_reconsume_times: 0,
                };
                if let Err(error) = redelivery.run(&ended) {
                    tracing::warn!(
                        group = &*topic_leases.group,
                        topic = &*topic_leases.topic,
                        %error,
                        "messages that were not acknowledged in time are handed out later"
                    );
                    next = next.min(now + i64::try_from(RETRY_AFTER.as_millis()).unwrap_or(1));
                    break;
                }
                if self.is_stopped() {
                    return next;
                }
            }
        }
        next
    }

    /// Commits offsets behind messages whose copies are safe now. Returns whether others are not.
    fn commit_durable(
        &self,
        topic_leases: &GroupTopicPopLeases,
        lease_queues: &mut GroupTopicPopLeasesInner,
    ) -> bool {
        let store = &self.state.store;
        let safe = store.flushed_offset().min(store.confirm_offset());
        let GroupTopicPopLeases { group, topic, .. } = topic_leases;
        let mut is_open = false;
        for (id, leases) in &mut lease_queues.queues {
            if leases.has_moved() {
                leases.mark_durable(safe);
                leases::commit(&self.state, group, topic, *id, leases);
                is_open |= leases.has_moved();
            }
        }
        is_open
    }

    /// Commits offsets, forgets groups without leases, and decides from where a new master must
    /// read the leases.
    fn housekeep(&self, progress: &mut ReviveOffsetCommitState) {
        let BrokerState {
            store,
            metadata,
            node,
            pop_leases: leases,
            ..
        } = &*self.state;
        let safe = store.flushed_offset().min(store.confirm_offset());
        // The end is read first: leases in later records are read again in any case.
        let end = store.max_offset(LEASE_TOPIC, 0);
        let log = store.appended_offset();
        let now = node.clock.monotonic();
        let mut batches = 0;
        for topic_leases in leases.all() {
            let Some(mut lease_queues) = topic_leases.lock() else {
                continue;
            };
            let GroupTopicPopLeases { group, topic, .. } = &*topic_leases;
            for (id, leases) in &mut lease_queues.queues {
                // This also commits what was skipped because no consumer wants it.
                leases::commit(&self.state, group, topic, *id, leases);
                batches += leases.batches() + usize::from(leases.has_moved());
            }
            drop(lease_queues);
            leases.remove_if(&topic_leases, |lease_queues| {
                let asked = lease_queues.last_pop_at.unwrap_or_default();
                let is_lite = topic.starts_with(lite::QUEUE_PREFIX);
                lease_queues.is_idle() && (is_lite || now.saturating_sub(asked) > FORGET_AFTER)
            });
        }
        let timeout = node.config().lite_subscription_check_timeout_mills;
        let timeout = Duration::from_millis(timeout.unsigned_abs());
        self.state
            .lite_subscriptions
            .remove_clients(|_, idle| idle > timeout);
        if batches > MAX_BATCHES && !leases.is_full() {
            tracing::warn!(
                batches,
                "consumers have popped too many messages without acknowledging them; they get no more until they do"
            );
        }
        leases.set_full(batches > MAX_BATCHES);
        leases.forget_unclaimed(node.clock.now_ms());
        if let Some((offset, _)) = progress
            .pending_offset_and_log_end
            .take_if(|(_, log)| *log <= safe)
        {
            metadata.offsets.commit(GROUP, LEASE_TOPIC, 0, offset);
            progress.committed_offset = offset;
        }
        let records = end - progress.committed_offset;
        if progress.pending_offset_and_log_end.is_some() || records <= 0 {
            return;
        }
        let many = i64::try_from(batches).unwrap_or(i64::MAX);
        if batches == 0 {
            progress.pending_offset_and_log_end = Some((end, log));
        } else if records > SUMMARY_AFTER.max(many.saturating_mul(4)) {
            match self.summarize() {
                Ok(proposed) => progress.pending_offset_and_log_end = proposed,
                Err(error) => tracing::debug!(%error, "the leases are stored again later"),
            }
        }
    }

    /// Stores all leases again. Returns the offset of the first record and the end of the last one.
    fn summarize(&self) -> Result<Option<(i64, u64)>, PutError> {
        let mut summary: Option<(i64, u64)> = None;
        for topic_leases in self.state.pop_leases.all() {
            // The lock is held until the last record of this group and topic, so that no change
            // comes in between.
            let Some(lease_queues) = topic_leases.lock() else {
                return Ok(None);
            };
            let mut writer = PopLeaseRecordEncoder::default();
            let mut append = |writer: &mut PopLeaseRecordEncoder| {
                if let Some(appended) = leases::store(&self.state, writer)? {
                    let first = summary.map_or(appended.queue_offset, |(first, _)| first);
                    summary = Some((first, appended.end_phy_offset));
                }
                Ok::<(), PutError>(())
            };
            for (id, leases) in &lease_queues.queues {
                for change in leases.summary() {
                    writer.push(&topic_leases.group, &topic_leases.topic, *id, &change);
                    if writer.body().len() >= SUMMARY_BYTES {
                        append(&mut writer)?;
                    }
                }
            }
            append(&mut writer)?;
        }
        self.state.store.drive();
        Ok(summary)
    }
}

/// Moves messages whose lease has ended to the group's retry topic or dead-letter topic.
pub(super) struct ExpiredPopReviver<'a> {
    pub(super) broker: &'a BrokerState,
    pub(super) topic_leases: &'a GroupTopicPopLeases,
    /// How often the messages were retried without leaving their queue, because it is ordered.
    pub(super) orderly_reconsume_times: i32,
}

impl ExpiredPopReviver<'_> {
    /// Blocks until the copies are written. Messages that cannot be read are postponed, and reported
    /// as an error after the others are copied.
    pub(super) fn run(&self, ended: &[ExpiredPopBatch]) -> Result<(), PutError> {
        let broker = self.broker;
        let GroupTopicPopLeases { group, topic, .. } = self.topic_leases;
        let settings = broker.metadata.groups.find(group);
        let mut found = Vec::new();
        let mut gone = Vec::new();
        let mut bytes = 0;
        let mut read_result = Ok(());
        'read: for (queue, batch, offsets) in ended {
            let stored = queue.topic_kind.topic(group, topic);
            for offset in offsets {
                let place = (*queue, *batch, *offset);
                // Without the group, nobody will ever read the copy.
                let record = match settings {
                    Some(_) => record_at(broker, &stored, queue.id, *offset),
                    None => Ok(None),
                };
                let record = match record {
                    Ok(record) => record,
                    Err(error) => {
                        let time = InvisibleTimeChange {
                            duration_ms: READ_RETRY_DELAY_MS,
                            keeps_reconsume_times: self.is_suspended(*queue, *batch),
                        };
                        self.postpone(place, time)?;
                        read_result = Err(PutError::from(error));
                        continue;
                    }
                };
                let record = record.filter(|record| MessageRecordView::parse(record).is_ok());
                let Some(record) = record else {
                    gone.push(place);
                    continue;
                };
                bytes += record.len();
                found.push((place, record));
                if bytes >= MAX_BYTES {
                    break 'read;
                }
            }
        }
        if !gone.is_empty() {
            let messages = gone.len();
            tracing::warn!(%group, %topic, messages, "messages that were not acknowledged are no longer in the log");
            self.release(&gone)?;
        }
        if let Some(settings) = settings {
            self.copy(&settings, &found)?;
        }
        read_result
    }

    fn is_suspended(&self, queue: PopTopicKindAndQueueId, batch: PopBatchId) -> bool {
        self.topic_leases.lock().is_some_and(|lease_queues| {
            let leases = lease_queues.queues.get(&queue);
            leases.is_some_and(|leases| leases.is_suspended(batch))
        })
    }

    /// Extends the lease of one message, so that it does not hold up the others.
    fn postpone(
        &self,
        (queue, batch, offset): (PopTopicKindAndQueueId, PopBatchId, i64),
        time: InvisibleTimeChange,
    ) -> Result<(), PutError> {
        let claim = leases::PoppedMessageRef {
            group: &self.topic_leases.group,
            topic: &self.topic_leases.topic,
            queue,
            batch,
            offset,
        };
        let mut writer = PopLeaseRecordEncoder::default();
        leases::extend(self.broker, &claim, time, &mut writer);
        leases::store(self.broker, &mut writer)?;
        self.broker.store.drive();
        Ok(())
    }

    fn release(
        &self,
        places: &[(PopTopicKindAndQueueId, PopBatchId, i64)],
    ) -> Result<(), PutError> {
        let mut writer = PopLeaseRecordEncoder::default();
        for (queue, batch, offset) in places {
            let claim = leases::PoppedMessageRef {
                group: &self.topic_leases.group,
                topic: &self.topic_leases.topic,
                queue: *queue,
                batch: *batch,
                offset: *offset,
            };
            leases::acknowledge(self.broker, &claim, &mut writer);
        }
        leases::store(self.broker, &mut writer)?;
        self.broker.store.drive();
        Ok(())
    }

    /// Appends the copies together with the end of the leases. The copies come first: if the log
    /// ends between them, the messages are still on lease.
    fn copy(
        &self,
        settings: &SubscriptionGroupConfig,
        found: &[((PopTopicKindAndQueueId, PopBatchId, i64), Bytes)],
    ) -> Result<(), PutError> {
        if found.is_empty() {
            return Ok(());
        }
        let broker = self.broker;
        let GroupTopicPopLeases { group, topic, .. } = self.topic_leases;
        let records: Vec<MessageRecordView<'_>> = found
            .iter()
            .filter_map(|((queue, batch, _), bytes)| {
                let record = MessageRecordView::parse(bytes).ok()?;
                let retries = record.reconsume_times.max(self.orderly_reconsume_times);
                Some(MessageRecordView {
                    // The copy counts one more.
                    reconsume_times: retries
                        .saturating_sub(self.is_suspended(*queue, *batch).into()),
                    ..record
                })
            })
            .collect();
        let original = lite::parse_queue_name(topic).map_or(&**topic, |(parent, _)| parent);
        let lease_topic = own_topic(broker, LEASE_TOPIC)?;
        let copies: Vec<PopRedeliveryTarget> = records
            .iter()
            .zip(found)
            .map(|(record, ((queue, batch, _), _))| {
                redelivery_target(
                    broker,
                    settings,
                    (original, queue.id),
                    record,
                    batch.pop_time,
                )
            })
            .collect::<Result<_, _>>()?;

        let epoch = broker.pending_send_acks.epoch();
        let Some(mut lease_queues) = self.topic_leases.lock() else {
            return Ok(());
        };
        // Some may have been acknowledged meanwhile.
        let changes: Vec<Option<PopLeaseChange>> = found
            .iter()
            .map(|((queue, batch, offset), _)| {
                lease_queues.queues.get(queue)?.release(*batch, *offset)
            })
            .collect();
        let mut writer = PopLeaseRecordEncoder::default();
        let mut messages = Vec::with_capacity(found.len() + 1);
        for (at, change) in changes.iter().enumerate() {
            let Some(change) = change else { continue };
            messages.push(copies[at].copy_of(&records[at]));
            writer.push(group, topic, found[at].0.0, change);
        }
        if messages.is_empty() {
            return Ok(());
        }
        messages.push(of_broker(broker, &lease_topic, writer.body()));
        let appended = match append_inner(broker, &messages) {
            Ok(appended) => appended,
            Err(
                error @ (PutError::MessageTooLarge { .. }
                | PutError::TopicTooLong(_)
                | PutError::PropertiesTooLong(_)),
            ) => {
                drop(lease_queues);
                return self.copy_singly(settings, found, &error);
            }
            Err(error) => return Err(error),
        };
        for (((queue, _, offset), _), change) in found.iter().zip(&changes) {
            if let (Some(change), Some(leases)) = (change, lease_queues.queues.get_mut(queue)) {
                leases.apply(change);
                leases.moved(*offset, appended.end_phy_offset);
            }
        }
        drop(lease_queues);
        if !broker.wait_written(appended.end_phy_offset, epoch) {
            return Err(PutError::Busy("the log was not written in time"));
        }
        // Not earlier: a sync covers only what is written, and another thread may be the writer.
        broker.store.request_flush();
        let stats = &broker.node.stats;
        for copy in &copies {
            stats.put(copy.topic.stats(stats), 1, 0);
        }
        broker.wake_consumers(topic, group);
        Ok(())
    }

    /// One of the messages can never be copied, for example because `maxMessageSize` was lowered.
    fn copy_singly(
        &self,
        settings: &SubscriptionGroupConfig,
        found: &[((PopTopicKindAndQueueId, PopBatchId, i64), Bytes)],
        error: &PutError,
    ) -> Result<(), PutError> {
        if let [((queue, batch, offset), _)] = found {
            let GroupTopicPopLeases { group, topic, .. } = self.topic_leases;
            tracing::error!(%group, %topic, queue = queue.id, offset, %error, "a message that was not acknowledged cannot be copied to a retry topic");
            return self.postpone(
                (*queue, *batch, *offset),
                InvisibleTimeChange::counted(NOT_COPIED),
            );
        }
        found
            .iter()
            .try_for_each(|one| self.copy(settings, std::slice::from_ref(one)))
    }
}

/// Messages whose lease has ended, whether an ordered queue is free again, and when the next lease
/// ends.
fn expired(
    lease_queues: &mut GroupTopicPopLeasesInner,
    now: i64,
) -> (Vec<ExpiredPopBatch>, bool, i64) {
    let mut ended = Vec::new();
    let mut is_free = false;
    let mut due = i64::MAX;
    let mut rest = MAX_BATCH_MESSAGES;
    for (id, leases) in &mut lease_queues.queues {
        let expired = leases.expired(now, rest);
        is_free |= expired.unblocks_ordered_queue;
        for (batch, offsets) in expired.batches {
            rest = rest.saturating_sub(offsets.len());
            ended.push((*id, batch, offsets));
        }
        due = due.min(leases.next_expiry().unwrap_or(i64::MAX));
    }
    (ended, is_free, due)
}

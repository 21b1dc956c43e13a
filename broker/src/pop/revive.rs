//! The master's background work for popped messages (upstream `PopReviveService`). One thread
//! restores the leases from the log. When a message's lease expires, the same thread copies the
//! message to the group's retry topic. After too many attempts, the message goes to the group's
//! dead-letter topic instead.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::metadata::topic::LEASE_TOPIC;
use broker_core::pop::queue::{PopBatchId, PopLeaseChange};
use broker_core::pop::record::PopLeaseRecordEncoder;
use broker_core::pop::{
    GroupTopicPopLeases, GroupTopicPopLeasesInner, PopLeaseTableLoader, PopQueueId,
};
use broker_core::service::{NextStep, Service, ServiceWakeupSignal};
use bytes::Bytes;
use protocol::body::SubscriptionGroupConfig;
use protocol::lite;
use protocol::message::MessageRecordView;
use store::PutError;

use super::checkpoints;
use super::leases::{self, InvisibleTimeChange, record_at};
use super::retries::{self, PopRedeliveryTarget, redelivery_target};
use crate::append::inner::{append_inner, of_broker, on_demand_topic};

/// The consumer group whose offset marks where a new master must begin to read the lease topic.
const GROUP: &str = "CID_RMQ_SYS_LEASES";
/// The interval of the periodic work: committing offsets, migrating retries and writing summaries.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(5);
/// The longest sleep while a lease is pending, because the wall clock may be adjusted.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often the revive thread checks whether the copies of expired messages have become durable,
/// in ms.
const FLUSH_POLL_INTERVAL_MS: i64 = 100;
/// The timeout of one wait for a flush, after which the thread checks whether it must stop.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause after an error.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// The maximum number of expired messages that are copied in one batch.
const MAX_BATCH_MESSAGES: usize = 64;
/// The size in bytes at which a batch of copied messages is full.
const MAX_BYTES: usize = 1 << 20;
/// Number of records that are read together.
const RECORDS_PER_READ: usize = 1_024;
/// A summary of all leases is stored once the number of uncommitted records in the lease topic
/// exceeds both this value and four times the number of leased batches. A new master starts reading
/// at the latest summary, so this limits how much it must read.
const SUMMARY_AFTER: i64 = 20_000;
/// The size at which a summary record is full.
const SUMMARY_BYTES: usize = 256 * 1024;
/// If more batches than this are on lease, no further messages are delivered. This many batches
/// need about 200 MB.
const MAX_BATCHES: usize = 2_000_000;
/// A group's entry for a topic is removed from the lease table if the entry has no leases and the
/// group has not popped for this long.
const FORGET_AFTER: Duration = Duration::from_mins(10);
/// If an expired message cannot be copied, its lease is extended by this time.
const COPY_RETRY_DELAY_MS: i64 = 600_000;
/// If an expired message cannot be read, its lease is extended by this time.
const READ_RETRY_DELAY_MS: i64 = 10_000;
/// The time that a consumer with automatically renewed leases is given to find a new master, in ms.
/// Clients update their route every 30 s.
const HOLDER_GRACE_MS: i64 = 60_000;

/// The service that restores leases and redelivers expired messages; see the module documentation.
pub(crate) struct PopReviveService {
    state: Arc<BrokerState>,
}

/// The running service.
struct RunningPopReviveService {
    service: PopReviveService,
    /// When this broker became master.
    became_master_at: Duration,
    /// When the periodic work was last done.
    last_cleanup_at: Duration,
    progress: ReviveOffsetCommitState,
}

impl Service for RunningPopReviveService {
    fn signal(&self) -> &Arc<ServiceWakeupSignal> {
        self.service.state.pop_leases.signal()
    }

    /// Loads the leases if necessary, does the housekeeping when it is due, and redelivers expired
    /// messages. Returns how long to sleep before the next step.
    fn step(&mut self) -> NextStep {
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
            // Before loading, wait until the log of the previous master is written and flushed.
            // That log may hold copies of messages in retry topics, and loading commits the
            // consumer offsets past their originals. A power failure must not keep these offsets
            // but lose the copies.
            let log_end = store.appended_offset();
            let is_flushed = state.wait_written(log_end, acks.epoch())
                && store.wait_flushed(log_end, FLUSH_TIMEOUT);
            if !is_flushed || !self.service.load_leases(&mut self.progress) {
                return NextStep::Retry(RETRY_AFTER);
            }
        }

        if clock.monotonic().saturating_sub(self.last_cleanup_at) >= HOUSEKEEPING_INTERVAL {
            self.last_cleanup_at = clock.monotonic();
            self.service.housekeep(&mut self.progress);
            checkpoints::redeliver_expired(state, leases.signal());
            retries::migrate_retries(state, self.became_master_at);
        }

        // Redeliver the messages whose lease has expired. `next_expiry` runs `revive`, and returns
        // the time at which `revive` must run again, or `i64::MAX` if no lease is pending.
        let now = clock.now_ms();
        match leases.next_expiry(|| self.service.revive(now)) {
            i64::MAX => NextStep::After(HOUSEKEEPING_INTERVAL),
            next_expiry_ms => {
                let remaining_ms = u64::try_from(next_expiry_ms - now).unwrap_or(0);
                NextStep::After(Duration::from_millis(remaining_ms).min(CLOCK_CHECK_INTERVAL))
            }
        }
    }

    /// Discards the leases in memory, because another broker is now responsible for them.
    fn finish(&mut self) {
        self.service.state.pop_leases.invalidate();
    }
}

/// Tracks the offset from which a new master must read the lease topic.
#[derive(Default)]
struct ReviveOffsetCommitState {
    committed_offset: i64,
    /// The next offset to commit, and a log position. The offset may be committed once the log is
    /// durable up to that position.
    pending_commit: Option<(i64, u64)>,
}

/// The queue, the batch and the offsets of messages whose lease has expired.
type ExpiredPopBatch = (PopQueueId, PopBatchId, Vec<i64>);

/// The queue, the batch and the offset of one message whose lease has expired.
type ExpiredMessage = (PopQueueId, PopBatchId, i64);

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

    /// Restores the leases from the lease topic. Returns false if a read has failed, the service is
    /// stopping, or the lease table was invalidated during the load.
    fn load_leases(&self, progress: &mut ReviveOffsetCommitState) -> bool {
        let BrokerState {
            store,
            metadata,
            pop_leases: lease_table,
            ..
        } = &*self.state;
        let offsets = &metadata.offsets;
        let generation = lease_table.invalidate();

        // The lease records before the committed offset of the lease topic are obsolete, so replay
        // only the later records.
        let min_offset = store.min_offset(LEASE_TOPIC, 0);
        let max_offset = store.max_offset(LEASE_TOPIC, 0);
        let committed = offsets.query(GROUP, LEASE_TOPIC, 0);
        let replay_start = committed
            .unwrap_or(min_offset)
            .min(max_offset)
            .max(min_offset);
        let mut loader = PopLeaseTableLoader::default();
        let Some(replay_end) = self.replay_records(&mut loader, replay_start..max_offset) else {
            return false;
        };

        // Reconcile the leases of each popped queue with the group's consumer offset and with the
        // end of the queue.
        for (group, topic, id, leases) in loader.queues() {
            let stored_topic = id.topic_kind.topic(group, topic);
            // `offset_range` loads the queue. As a side effect, that corrects a consumer offset
            // that lies beyond the end of the queue.
            let Ok((_, queue_end)) = store.offset_range(&stored_topic, id.id) else {
                return false;
            };
            leases.skip_to(offsets.query(group, &stored_topic, id.id).unwrap_or(0));
            leases.truncate(queue_end);
            offsets.advance(group, &stored_topic, id.id, leases.committable_offset());
        }

        *progress = ReviveOffsetCommitState {
            committed_offset: replay_start,
            pending_commit: None,
        };

        // Install the leases, unless the service is stopping or the table was invalidated
        // meanwhile. Automatically renewed leases are extended to `held_until`, so that their
        // consumers have time to reconnect.
        let held_until = self.state.node.clock.now_ms() + HOLDER_GRACE_MS;
        let is_installed =
            !self.is_stopped() && lease_table.replace(loader, generation, held_until);

        // Any lite topic may now have messages to deliver, so wake all lite clients.
        if is_installed {
            self.state
                .lite_subscriptions
                .mark_all_ready(|_| true, &self.state.suspended_polls);
        }
        tracing::debug!(
            records = replay_end - replay_start,
            is_read = is_installed,
            "read the leases"
        );
        is_installed
    }

    /// Feeds the lease records at `offsets` of the lease topic to `loader`. Returns the offset of
    /// the first record that was not replayed, or `None` if a read has failed.
    fn replay_records(&self, loader: &mut PopLeaseTableLoader, offsets: Range<i64>) -> Option<i64> {
        let store = &self.state.store;

        // A lease record describes leases on the messages of a popped queue. If the record precedes
        // that queue's oldest stored message in the log, the leased messages are gone: they have
        // expired, or their topic was deleted. Such a record does not apply.
        //
        // `first_units` caches the first consume queue unit of each popped queue.
        let mut first_units = HashMap::new();
        let mut record_applies =
            |record_position: i64, group: &str, topic: &str, id: PopQueueId| {
                first_units
                    .entry((id.topic_kind.topic(group, topic).into_owned(), id.id))
                    .or_insert_with_key(|(topic, id)| store.query_consume_queue(topic, *id, 0, 1))
                    .as_ref()
                    .is_ok_and(|units| {
                        units.first().is_some_and(|(first_message_position, ..)| {
                            *first_message_position < record_position
                        })
                    })
            };

        let mut next_offset = offsets.start;
        while next_offset < offsets.end && !self.is_stopped() {
            let units = store
                .query_consume_queue(LEASE_TOPIC, 0, next_offset, RECORDS_PER_READ)
                .ok()?;
            if units.is_empty() {
                break;
            }
            next_offset += i64::try_from(units.len()).unwrap_or(i64::MAX);

            let locations: Vec<(u64, u32)> = units
                .iter()
                .map(|(record_position, size, _)| {
                    (record_position.unsigned_abs(), size.unsigned_abs())
                })
                .collect();
            let mut bytes = Vec::new();
            let byte_ranges = store.read_records(&locations, &mut bytes).ok()?;

            for range in byte_ranges.into_iter().flatten() {
                let is_readable = MessageRecordView::parse(&bytes[range]).is_ok_and(|record| {
                    let result = loader.record(record.body, |group, topic, id| {
                        record_applies(record.physical_offset, group, topic, id)
                    });
                    result.is_ok()
                });
                if !is_readable {
                    tracing::warn!(
                        "a record of leases cannot be read; its messages may be delivered twice"
                    );
                }
            }
        }

        // If the first unit of a popped queue could not be read, the lease records of that queue
        // may have been skipped wrongly.
        let has_failed_read = first_units.values().any(Result::is_err);
        (!has_failed_read).then_some(next_offset)
    }

    /// Copies the messages whose lease has expired to their retry or dead-letter topics. Returns
    /// when this function must run again, in ms since 1970, or `i64::MAX` if there is nothing to
    /// wait for.
    fn revive(&self, now: i64) -> i64 {
        let mut next_run_ms = i64::MAX;
        for topic_leases in self.state.pop_leases.all() {
            // Each pass copies a limited number of messages, so repeat until no expired message is
            // left.
            loop {
                let Some(mut lease_queues) = topic_leases.lock() else {
                    break;
                };

                // Commit the consumer offsets for earlier copies that have become durable. If some
                // copies are not durable yet, check again soon.
                let has_pending_copies = self.commit_durable(&topic_leases, &mut lease_queues);
                if has_pending_copies {
                    next_run_ms = next_run_ms.min(now + FLUSH_POLL_INTERVAL_MS);
                }
                let scan = scan_for_expired(&mut lease_queues, now);
                drop(lease_queues);

                // The expired messages of an ordered queue are not copied, because the next pop
                // delivers them again from the same queue. So only wake the waiting consumers.
                if scan.unblocks_ordered_queue {
                    let GroupTopicPopLeases { topic, group, .. } = &*topic_leases;
                    self.state.wake_consumers(topic, group);
                }
                if scan.batches.is_empty() {
                    next_run_ms = next_run_ms.min(scan.next_expiry_ms);
                    break;
                }

                let reviver = ExpiredPopReviver {
                    broker: &self.state,
                    topic_leases: &topic_leases,
                    orderly_reconsume_times: 0,
                };
                if let Err(error) = reviver.run(&scan.batches) {
                    tracing::warn!(
                        group = &*topic_leases.group,
                        topic = &*topic_leases.topic,
                        %error,
                        "cannot yet redeliver messages that were not acknowledged in time; will try again"
                    );
                    let retry_after_ms = i64::try_from(RETRY_AFTER.as_millis()).unwrap_or(1);
                    next_run_ms = next_run_ms.min(now + retry_after_ms);
                    break;
                }

                if self.is_stopped() {
                    return next_run_ms;
                }
            }
        }
        next_run_ms
    }

    /// Advances the committed offsets past the expired messages whose copies have become durable.
    /// Returns whether any other copies are not durable yet.
    fn commit_durable(
        &self,
        topic_leases: &GroupTopicPopLeases,
        lease_queues: &mut GroupTopicPopLeasesInner,
    ) -> bool {
        let store = &self.state.store;
        let durable_end = store.flushed_offset().min(store.confirm_offset());
        let GroupTopicPopLeases { group, topic, .. } = topic_leases;

        let mut has_pending_copies = false;
        for (id, leases) in &mut lease_queues.queues {
            if leases.has_unconfirmed_revives() {
                leases.mark_durable(durable_end);
                leases::commit(&self.state, group, topic, *id, leases);
                has_pending_copies |= leases.has_unconfirmed_revives();
            }
        }
        has_pending_copies
    }

    /// Does the periodic work: commits consumer offsets, removes idle groups and lite clients, and
    /// advances the *replay offset*. That is the offset from which a new master must read the lease
    /// topic.
    ///
    /// The replay offset advances in two steps. One call proposes a new replay offset, together
    /// with a log position. A later call commits the proposed offset once the log is durable up to
    /// that position.
    fn housekeep(&self, progress: &mut ReviveOffsetCommitState) {
        let BrokerState {
            store,
            metadata,
            node,
            pop_leases: lease_table,
            ..
        } = &*self.state;

        // Read these positions before `commit_and_prune` counts the leases. A lease that is added
        // in between is logged after `lease_topic_end`, so a new master still reads its record.
        let durable_end = store.flushed_offset().min(store.confirm_offset());
        let lease_topic_end = store.max_offset(LEASE_TOPIC, 0);
        let log_end = store.appended_offset();
        let leased_batches = self.commit_and_prune();

        // Remove the lite clients that have been idle for too long.
        let timeout_ms = node.config().lite_subscription_check_timeout_mills;
        let timeout = Duration::from_millis(timeout_ms.unsigned_abs());
        self.state
            .lite_subscriptions
            .remove_clients(|_, idle| idle > timeout);

        // A full lease table stops all deliveries. Warn when the table becomes full.
        let is_full = leased_batches > MAX_BATCHES;
        if is_full && !lease_table.is_full() {
            tracing::warn!(
                batches = leased_batches,
                "consumers have popped too many messages without acknowledging them; they get no more until they do"
            );
        }
        lease_table.set_full(is_full);

        // Forget the consumers of the previous master that have not reconnected in time.
        lease_table.forget_unclaimed(node.clock.now_ms());

        // Commit the replay offset that an earlier call has proposed, if the log is now durable up
        // to the proposal's log position.
        let pending_commit = &mut progress.pending_commit;
        if let Some((offset, _)) =
            pending_commit.take_if(|(_, required_end)| *required_end <= durable_end)
        {
            metadata.offsets.commit(GROUP, LEASE_TOPIC, 0, offset);
            progress.committed_offset = offset;
        }

        // Propose no new offset while one is pending, or if there are no new records.
        let uncommitted_records = lease_topic_end - progress.committed_offset;
        if pending_commit.is_some() || uncommitted_records <= 0 {
            return;
        }

        // If no leases are left, all records are obsolete, so propose the end of the lease topic.
        // Otherwise, once the records far outnumber the leased batches, write a summary of the
        // leases and propose the offset at which that summary starts.
        let batch_count = i64::try_from(leased_batches).unwrap_or(i64::MAX);
        let summary_threshold = SUMMARY_AFTER.max(batch_count.saturating_mul(4));
        if leased_batches == 0 {
            *pending_commit = Some((lease_topic_end, log_end));
        } else if uncommitted_records > summary_threshold {
            match self.summarize() {
                Ok(proposal) => *pending_commit = proposal,
                Err(error) => {
                    tracing::debug!(%error, "cannot store a summary of the leases; will try again")
                }
            }
        }
    }

    /// Commits the offsets of all popped queues, and removes idle entries from the lease table.
    /// Returns the number of batches on lease, plus one for each queue whose copies are not durable
    /// yet.
    fn commit_and_prune(&self) -> usize {
        let lease_table = &self.state.pop_leases;
        let now = self.state.node.clock.monotonic();

        let mut batches = 0;
        for topic_leases in lease_table.all() {
            let Some(mut lease_queues) = topic_leases.lock() else {
                continue;
            };
            let GroupTopicPopLeases { group, topic, .. } = &*topic_leases;
            for (id, leases) in &mut lease_queues.queues {
                // The commit also covers messages that were skipped because no filter matches them.
                leases::commit(&self.state, group, topic, *id, leases);
                batches += leases.batch_count() + usize::from(leases.has_unconfirmed_revives());
            }
            drop(lease_queues);

            // The idle entry of a lite topic is removed at once. The entry of any other topic is
            // kept until the group has stopped popping.
            lease_table.remove_if(&topic_leases, |lease_queues| {
                let last_pop_at = lease_queues.last_pop_at.unwrap_or_default();
                let is_lite = topic.starts_with(lite::QUEUE_PREFIX);
                lease_queues.is_idle()
                    && (is_lite || now.saturating_sub(last_pop_at) > FORGET_AFTER)
            });
        }
        batches
    }

    /// Appends a summary of all current leases to the lease topic, which makes the earlier lease
    /// records unnecessary.
    ///
    /// Returns the queue offset of the summary's first record, and the log position after its last
    /// record. Returns `None` if there are no leases, or if the summary is incomplete because the
    /// lease table has changed.
    fn summarize(&self) -> Result<Option<(i64, u64)>, PutError> {
        let mut summary_bounds: Option<(i64, u64)> = None;
        for topic_leases in self.state.pop_leases.all() {
            // Hold the lock until all leases of this group and topic are appended, so that no other
            // change of these leases is logged in between.
            let Some(lease_queues) = topic_leases.lock() else {
                return Ok(None);
            };

            let mut encoder = PopLeaseRecordEncoder::default();

            // Appends the content of `encoder` as one record, and extends `summary_bounds` to
            // include that record.
            let mut append_record = |encoder: &mut PopLeaseRecordEncoder| {
                if let Some(appended) = leases::store(&self.state, encoder)? {
                    let first_offset = summary_bounds
                        .map_or(appended.queue_offset, |(first_offset, _)| first_offset);
                    summary_bounds = Some((first_offset, appended.end_phy_offset));
                }
                Ok::<(), PutError>(())
            };

            for (queue_id, leases) in &lease_queues.queues {
                for change in leases.snapshot_changes() {
                    encoder.push(&topic_leases.group, &topic_leases.topic, *queue_id, &change);
                    if encoder.body().len() >= SUMMARY_BYTES {
                        append_record(&mut encoder)?;
                    }
                }
            }
            append_record(&mut encoder)?;
        }

        // Write the appended records.
        self.state.store.drive();
        Ok(summary_bounds)
    }
}

/// Moves messages whose lease has expired to the group's retry topic or dead-letter topic.
pub(super) struct ExpiredPopReviver<'a> {
    pub(super) broker: &'a BrokerState,
    pub(super) topic_leases: &'a GroupTopicPopLeases,
    /// For messages of an ordered queue: how often they were retried in place, without leaving the
    /// queue.
    pub(super) orderly_reconsume_times: i32,
}

impl ExpiredPopReviver<'_> {
    /// Copies the expired messages of `batches` to their retry or dead-letter topics, and blocks
    /// until the copies are written. At most about [`MAX_BYTES`] are copied; the other messages
    /// stay expired for the next call.
    ///
    /// If a message is no longer in the log, its lease ends without a copy. If reading a message
    /// fails, its lease is extended, and the read error is returned after the other messages are
    /// copied.
    pub(super) fn run(&self, batches: &[ExpiredPopBatch]) -> Result<(), PutError> {
        let broker = self.broker;
        let GroupTopicPopLeases { group, topic, .. } = self.topic_leases;
        let group_config = broker.metadata.groups.find(group);

        let mut readable = Vec::new();
        let mut missing = Vec::new();
        let mut total_bytes = 0;
        let mut read_result = Ok(());
        'read: for (queue, batch, offsets) in batches {
            let stored_topic = queue.topic_kind.topic(group, topic);
            for offset in offsets {
                let message = (*queue, *batch, *offset);
                // If the group was deleted, nobody will ever read a copy, so treat the message as
                // missing.
                let lookup = match group_config {
                    Some(_) => record_at(broker, &stored_topic, queue.id, *offset),
                    None => Ok(None),
                };

                match lookup {
                    Ok(Some(record)) if MessageRecordView::parse(&record).is_ok() => {
                        total_bytes += record.len();
                        readable.push((message, record));
                    }
                    Ok(_) => missing.push(message),
                    Err(error) => {
                        let lease_extension = InvisibleTimeChange {
                            duration_ms: READ_RETRY_DELAY_MS,
                            keeps_reconsume_times: self.is_suspended(*queue, *batch),
                        };
                        self.postpone(message, lease_extension)?;
                        read_result = Err(PutError::from(error));
                    }
                }
                if total_bytes >= MAX_BYTES {
                    break 'read;
                }
            }
        }

        if !missing.is_empty() {
            let messages = missing.len();
            tracing::warn!(%group, %topic, messages, "messages that were not acknowledged are no longer in the log");
            self.release(&missing)?;
        }
        if let Some(group_config) = group_config {
            self.copy(&group_config, &readable)?;
        }
        read_result
    }

    /// Whether the batch is suspended, which means that its lease was extended with
    /// [`InvisibleTimeChange::keeps_reconsume_times`].
    fn is_suspended(&self, queue: PopQueueId, batch: PopBatchId) -> bool {
        self.topic_leases.lock().is_some_and(|lease_queues| {
            let leases = lease_queues.queues.get(&queue);
            leases.is_some_and(|leases| leases.is_suspended(batch))
        })
    }

    /// Extends the lease of one message, so that it does not hold up the others.
    fn postpone(
        &self,
        (queue, batch, offset): ExpiredMessage,
        time: InvisibleTimeChange,
    ) -> Result<(), PutError> {
        let claim = leases::PoppedMessageRef {
            group: &self.topic_leases.group,
            topic: &self.topic_leases.topic,
            queue,
            batch,
            offset,
        };
        let mut encoder = PopLeaseRecordEncoder::default();
        leases::extend(self.broker, &claim, time, &mut encoder);
        leases::store(self.broker, &mut encoder)?;
        self.broker.store.drive();
        Ok(())
    }

    /// Ends the leases of messages without copying them.
    fn release(&self, messages: &[ExpiredMessage]) -> Result<(), PutError> {
        let mut encoder = PopLeaseRecordEncoder::default();
        for (queue, batch, offset) in messages {
            let claim = leases::PoppedMessageRef {
                group: &self.topic_leases.group,
                topic: &self.topic_leases.topic,
                queue: *queue,
                batch: *batch,
                offset: *offset,
            };
            leases::acknowledge(self.broker, &claim, &mut encoder);
        }
        leases::store(self.broker, &mut encoder)?;
        self.broker.store.drive();
        Ok(())
    }

    /// Copies expired messages to their retry or dead-letter topics, ends their leases, and waits
    /// until the copies are written. `expired` pairs each message with its stored bytes.
    ///
    /// The copies are appended before the lease record that ends the leases. So if a truncation of
    /// the log removes a copy, the original message is still on lease.
    fn copy(
        &self,
        settings: &SubscriptionGroupConfig,
        expired: &[(ExpiredMessage, Bytes)],
    ) -> Result<(), PutError> {
        if expired.is_empty() {
            return Ok(());
        }
        let broker = self.broker;
        let GroupTopicPopLeases { group, topic, .. } = self.topic_leases;

        // Look up the target topic of each copy before the leases are locked, because the lookup
        // may create a topic, which blocks.
        let records = self.parse_records(expired);
        let lease_topic = on_demand_topic(broker, LEASE_TOPIC)?;
        let targets = self.redelivery_targets(settings, expired, &records)?;

        let ack_epoch = broker.pending_send_acks.epoch();
        let Some(mut lease_queues) = self.topic_leases.lock() else {
            return Ok(());
        };

        // Compute the change that ends each lease, without applying it yet. A message that was
        // acknowledged meanwhile has no change, and is not copied.
        let changes: Vec<Option<PopLeaseChange>> = expired
            .iter()
            .map(|((queue, batch, offset), _)| {
                lease_queues.queues.get(queue)?.release(*batch, *offset)
            })
            .collect();

        // `expired`, `records`, `targets` and `changes` have the same index for the same message.
        let mut encoder = PopLeaseRecordEncoder::default();
        let mut messages = Vec::with_capacity(expired.len() + 1);
        for (index, change) in changes.iter().enumerate() {
            let Some(change) = change else { continue };
            let ((queue, ..), _) = expired[index];
            messages.push(targets[index].copy_of(&records[index]));
            encoder.push(group, topic, queue, change);
        }
        if messages.is_empty() {
            return Ok(());
        }
        messages.push(of_broker(broker, &lease_topic, encoder.body()));

        let appended = match append_inner(broker, &messages) {
            Ok(appended) => appended,
            Err(
                error @ (PutError::MessageTooLarge { .. }
                | PutError::TopicTooLong(_)
                | PutError::PropertiesTooLong(_)),
            ) => {
                // One of the messages can never be stored. Copy each message separately, so that
                // the other messages are still copied.
                drop(lease_queues);
                return self.copy_singly(settings, expired, &error);
            }
            Err(error) => return Err(error),
        };

        // End the leases now. The consumer offset moves past an original message only later, once
        // the copy is durable.
        for (((queue, _, offset), _), change) in expired.iter().zip(&changes) {
            if let (Some(change), Some(leases)) = (change, lease_queues.queues.get_mut(queue)) {
                leases.apply(change);
                leases.record_revive(*offset, appended.end_phy_offset);
            }
        }
        drop(lease_queues);

        if !broker.wait_written(appended.end_phy_offset, ack_epoch) {
            return Err(PutError::Busy("the log was not written in time"));
        }
        // A flush covers only what is already written, and another thread may have been doing the
        // write. So the flush is requested only after the wait above.
        broker.store.request_flush();

        let stats = &broker.node.stats;
        for target in &targets {
            stats.put(target.topic.stats(stats), 1, 0);
        }
        broker.wake_consumers(topic, group);
        Ok(())
    }

    /// Parses the records of expired messages, and adjusts their reconsume counts for copying.
    fn parse_records<'r>(
        &self,
        expired: &'r [(ExpiredMessage, Bytes)],
    ) -> Vec<MessageRecordView<'r>> {
        expired
            .iter()
            .filter_map(|((queue, batch, _), bytes)| {
                let record = MessageRecordView::parse(bytes).ok()?;
                let retries = record.reconsume_times.max(self.orderly_reconsume_times);
                // Copying adds one to the count. A suspended message must keep its count, so
                // subtract one in advance.
                let discount = i32::from(self.is_suspended(*queue, *batch));
                Some(MessageRecordView {
                    reconsume_times: retries.saturating_sub(discount),
                    ..record
                })
            })
            .collect()
    }

    /// Determines where each message is copied. `records` are the parsed records of `expired`.
    fn redelivery_targets(
        &self,
        settings: &SubscriptionGroupConfig,
        expired: &[(ExpiredMessage, Bytes)],
        records: &[MessageRecordView<'_>],
    ) -> Result<Vec<PopRedeliveryTarget>, PutError> {
        let topic = &*self.topic_leases.topic;
        let original_topic = lite::parse_queue_name(topic).map_or(topic, |(parent, _)| parent);

        records
            .iter()
            .zip(expired)
            .map(|(record, ((queue, batch, _), _))| {
                let source = (original_topic, queue.id);
                redelivery_target(self.broker, settings, source, record, batch.pop_time)
            })
            .collect()
    }

    /// Handles an `error` which shows that one of these messages can never be copied, for example
    /// because `maxMessageSize` was lowered. If there are several messages, tries to copy them one
    /// by one. If there is only one, that message is the cause of the error, and is postponed.
    fn copy_singly(
        &self,
        settings: &SubscriptionGroupConfig,
        expired: &[(ExpiredMessage, Bytes)],
        error: &PutError,
    ) -> Result<(), PutError> {
        if let [((queue, batch, offset), _)] = expired {
            let GroupTopicPopLeases { group, topic, .. } = self.topic_leases;
            tracing::error!(%group, %topic, queue = queue.id, offset, %error, "a message that was not acknowledged cannot be copied to a retry topic");
            return self.postpone(
                (*queue, *batch, *offset),
                InvisibleTimeChange::counted(COPY_RETRY_DELAY_MS),
            );
        }

        expired
            .iter()
            .try_for_each(|message| self.copy(settings, std::slice::from_ref(message)))
    }
}

/// The result of [`scan_for_expired`].
struct ExpiryScan {
    /// The messages whose lease has expired, up to about [`MAX_BATCH_MESSAGES`].
    batches: Vec<ExpiredPopBatch>,
    /// Whether an ordered queue is free for the next consumer.
    unblocks_ordered_queue: bool,
    /// When the next lease expires; `i64::MAX` if there is none.
    next_expiry_ms: i64,
}

/// Finds the expired leases in the queues of one group and topic.
fn scan_for_expired(lease_queues: &mut GroupTopicPopLeasesInner, now: i64) -> ExpiryScan {
    let mut scan = ExpiryScan {
        batches: Vec::new(),
        unblocks_ordered_queue: false,
        next_expiry_ms: i64::MAX,
    };

    let mut remaining = MAX_BATCH_MESSAGES;
    for (id, leases) in &mut lease_queues.queues {
        let expired = leases.collect_expired(now, remaining);
        scan.unblocks_ordered_queue |= expired.unblocks_ordered_queue;
        for (batch, offsets) in expired.batches {
            remaining = remaining.saturating_sub(offsets.len());
            scan.batches.push((*id, batch, offsets));
        }
        let next_expiry_ms = leases.next_expiry().unwrap_or(i64::MAX);
        scan.next_expiry_ms = scan.next_expiry_ms.min(next_expiry_ms);
    }
    scan
}

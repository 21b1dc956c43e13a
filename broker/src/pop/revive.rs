//! The master's background work for popped messages (upstream `PopReviveService`). One thread
//! restores the leases from the log. When a message's lease expires, the same thread copies the
//! message to the group's retry topic. After too many attempts, the message goes to the group's
//! dead-letter topic instead.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::lite::LiteClientKey;
use broker_core::metadata::topic::LEASE_TOPIC;
use broker_core::pop::batch_limit::PopBatchCounts;
use broker_core::pop::queue::PopBatchId;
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
use crate::append::inner::{
    BrokerProducedMessage, append_inner, internal_message, on_demand_topic,
};

/// The name of an internal consumer group. The group's committed offset marks where a new master
/// must begin to read the lease topic.
const GROUP: &str = "CID_RMQ_SYS_LEASES";
/// The interval of the periodic work: committing offsets, migrating retries and writing summaries.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(5);
/// The longest time for which the revive thread sleeps while a lease is pending. The sleep is
/// limited because the wall clock may be adjusted in the meantime.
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
/// The number of batches after which one step of the revive thread stops copying. Users take turns
/// at having a batch copied, and the step first finishes the current round of turns, so that no
/// user is left out. The next step continues the copying, and also finds the leases that have
/// expired in the meantime.
const BATCHES_PER_STEP: usize = 256;
/// The size in bytes at which a batch of copied messages is full.
const MAX_BYTES: usize = 1 << 20;
/// The number of records that are read from the lease topic at a time.
const RECORDS_PER_READ: usize = 1_024;
/// The threshold for storing a summary of all leases. A new master starts reading the lease topic
/// at the latest summary, so summaries limit how much it must read.
///
/// A summary is stored once the number of records that a new master would have to read exceeds both
/// this value and four times the number of leased batches.
const SUMMARY_AFTER: i64 = 20_000;
/// The size at which a summary record is full.
const SUMMARY_BYTES: usize = 256 * 1024;
/// A group's entry for a topic is removed from the lease table if the entry has no leases and the
/// group has not popped for this long.
const FORGET_AFTER: Duration = Duration::from_mins(10);
/// If an expired message cannot be copied, its lease is extended by this time.
const COPY_RETRY_DELAY_MS: i64 = 600_000;
/// If an expired message cannot be read, its lease is extended by this time.
const READ_RETRY_DELAY_MS: i64 = 10_000;
/// How long a new master extends automatically renewed leases, in ms. This gives their consumers
/// time to find the new master. Clients update their route every 30 s.
const HOLDER_GRACE_MS: i64 = 60_000;

/// The service that restores leases and redelivers expired messages; see the module documentation.
pub(crate) struct PopReviveService {
    state: Arc<BrokerState>,
}

/// The state of a `PopReviveService` while it runs on a master.
struct RunningPopReviveService {
    service: PopReviveService,
    /// When this broker became master.
    became_master_at: Duration,
    /// When the periodic work was last done.
    last_housekeeping_at: Duration,
    /// Whether the next step looks for retries that have to be moved to another retry topic.
    is_migration_due: bool,
    replay_offset: ReplayOffsetState,
}

impl Service for RunningPopReviveService {
    fn signal(&self) -> &Arc<ServiceWakeupSignal> {
        self.service.state.pop_leases.signal()
    }

    /// Runs one step of the revive service, which redelivers popped messages whose lease (invisible
    /// time) has expired. First loads the leases if necessary, and does the housekeeping if it is
    /// due. Returns how long to sleep before the next step.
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
            // The previous master may have copied expired messages to retry topics. Loading the
            // leases moves the consumer offsets past those expired messages. So first wait until
            // the log, which contains the copies, is flushed. Otherwise a power failure could keep
            // the offsets but lose the copies.
            let log_end = store.appended_offset();
            let is_flushed = state.wait_written(log_end, acks.epoch())
                && store.wait_flushed(log_end, FLUSH_TIMEOUT);
            if !is_flushed || !self.service.load_leases(&mut self.replay_offset) {
                return NextStep::Retry(RETRY_AFTER);
            }
        }

        if clock.monotonic().saturating_sub(self.last_housekeeping_at) >= HOUSEKEEPING_INTERVAL {
            self.last_housekeeping_at = clock.monotonic();
            self.service.housekeep(&mut self.replay_offset);

            // Redeliver the expired messages that were popped while Apache's broker used this
            // store.
            checkpoints::redeliver_expired(state, leases.signal());
            self.is_migration_due = true;
        }

        // Move the retries of groups that have switched between pulling and popping. The move is
        // spread over several steps, so that it does not hold up the redelivery of other groups'
        // expired messages.
        if self.is_migration_due {
            self.is_migration_due = retries::migrate_retries(state, self.became_master_at);
        }

        // Redeliver the expired messages. `revive` returns the time at which it must run again, or
        // `i64::MAX` if there is nothing to wait for.
        let now = clock.now_ms();
        let next_run_ms = leases.scan_and_arm_timer(|| self.service.revive(now));
        if self.is_migration_due {
            return NextStep::After(Duration::ZERO);
        }
        if next_run_ms == i64::MAX {
            return NextStep::After(HOUSEKEEPING_INTERVAL);
        }

        // Limit the sleep, because the wall clock may be adjusted meanwhile.
        let remaining_ms = u64::try_from(next_run_ms - now).unwrap_or(0);
        NextStep::After(Duration::from_millis(remaining_ms).min(CLOCK_CHECK_INTERVAL))
    }

    /// Discards the leases in memory, because another broker is now responsible for them.
    fn finish(&mut self) {
        self.service.state.pop_leases.invalidate();
    }
}

/// Tracks the *replay offset*, from which a new master must read the lease topic.
#[derive(Default)]
struct ReplayOffsetState {
    committed_offset: i64,
    proposal: Option<ReplayOffsetProposal>,
}

/// A replay offset that waits to be committed. The replay offset is where a new master begins to
/// read the lease topic.
struct ReplayOffsetProposal {
    offset: i64,
    /// The offset may be committed once the log is durable up to this position.
    required_durable_end: u64,
}

/// Caches the log position of the oldest stored message of each popped queue.
struct OldestMessagePositions<'a> {
    broker: &'a BrokerState,
    position_by_queue: HashMap<(String, i32), Option<i64>>,
    has_failed_read: bool,
}

impl<'a> OldestMessagePositions<'a> {
    fn new(broker: &'a BrokerState) -> Self {
        Self {
            broker,
            position_by_queue: HashMap::new(),
            has_failed_read: false,
        }
    }

    /// Returns `None` if the queue is empty or cannot be read.
    fn position(&mut self, group: &str, topic: &str, queue: PopQueueId) -> Option<i64> {
        let stored_topic = queue.topic_kind.topic(group, topic).into_owned();
        let entry = self.position_by_queue.entry((stored_topic, queue.id));
        *entry.or_insert_with_key(|(topic, queue_id)| {
            let units = self
                .broker
                .store
                .query_consume_queue(topic, *queue_id, 0, 1);
            self.has_failed_read |= units.is_err();
            units.ok()?.first().map(|(position, ..)| *position)
        })
    }
}

/// The queue, the batch and the offsets of messages whose lease has expired.
type ExpiredPopBatch = (PopQueueId, PopBatchId, Vec<i64>);

/// The queue, the batch and the offset of one message whose lease has expired.
type ExpiredMessage = (PopQueueId, PopBatchId, i64);

/// The groups and topics of one user that have expired messages, in the order of their next turns.
type RedeliveryQueue = VecDeque<Arc<GroupTopicPopLeases>>;

/// Expired messages of one group and topic that may be copied now.
struct DueRedelivery {
    batches: Vec<ExpiredPopBatch>,
    /// When the oldest lease expired, in ms since 1970.
    expired_at_ms: i64,
    /// See [`GroupTopicPopLeasesInner::user`].
    user: Option<Arc<str>>,
}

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
            last_housekeeping_at: now,
            is_migration_due: false,
            replay_offset: ReplayOffsetState::default(),
        }
    }

    fn is_stopped(&self) -> bool {
        self.state.pop_leases.signal().is_stopped()
    }

    /// Rebuilds the table of the leases on popped messages, by replaying the records of the lease
    /// topic. Resets `replay_offset` to the offset at which the replay has started.
    ///
    /// Returns false if a read has failed, if the service is stopping, or if another thread has
    /// invalidated the table during the load.
    fn load_leases(&self, replay_offset: &mut ReplayOffsetState) -> bool {
        let BrokerState {
            store,
            metadata,
            pop_leases: lease_table,
            ..
        } = &*self.state;
        let offsets = &metadata.offsets;

        // Invalidate the table, which clears it. `generation` shows later whether another thread
        // has invalidated the table again.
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

        let has_read_failed = self.reconcile_with_queues(&mut loader).is_none();
        if has_read_failed {
            return false;
        }

        *replay_offset = ReplayOffsetState {
            committed_offset: replay_start,
            proposal: None,
        };

        // Install the leases, unless the service is stopping or the table was invalidated
        // meanwhile.
        //
        // The broker renews the leases of some consumers automatically, but no lease was renewed
        // while there was no master. So these leases are extended to `held_until`, which gives
        // their consumers time to reconnect.
        let held_until = self.state.node.clock.now_ms() + HOLDER_GRACE_MS;
        let is_installed =
            !self.is_stopped() && lease_table.install_if_current(loader, generation, held_until);

        // Any lite topic may now have messages to deliver, so wake all lite clients.
        if is_installed {
            let every_client = |_: LiteClientKey<'_>| true;
            self.state
                .lite_subscriptions
                .mark_all_ready(every_client, &self.state.suspended_polls);
        }
        tracing::debug!(
            records = replay_end - replay_start,
            is_read = is_installed,
            "read the leases"
        );
        is_installed
    }

    /// Reconciles the loaded leases of each popped queue with the group's consumer offset and with
    /// the end of the queue. Returns `None` if a queue cannot be read.
    fn reconcile_with_queues(&self, loader: &mut PopLeaseTableLoader) -> Option<()> {
        let store = &self.state.store;
        let offsets = &self.state.metadata.offsets;

        for (group, topic, queue, leases) in loader.queues() {
            let stored_topic = queue.topic_kind.topic(group, topic);
            // Query the queue's range before the consumer offset. `offset_range` loads the queue,
            // and loading it corrects a consumer offset that lies beyond the end of the queue.
            let (_, queue_end) = store.offset_range(&stored_topic, queue.id).ok()?;
            let consumer_offset = offsets.query(group, &stored_topic, queue.id).unwrap_or(0);

            leases.skip_to(consumer_offset);
            leases.truncate(queue_end);
            offsets.advance(group, &stored_topic, queue.id, leases.committable_offset());
        }
        Some(())
    }

    /// Replays the lease records at `offsets` of the lease topic into `loader`, which rebuilds the
    /// leases on popped messages. Returns the offset of the first record that was not replayed, or
    /// `None` if a read has failed.
    fn replay_records(&self, loader: &mut PopLeaseTableLoader, offsets: Range<i64>) -> Option<i64> {
        let store = &self.state.store;

        let mut oldest_messages = OldestMessagePositions::new(&self.state);

        let mut next_offset = offsets.start;
        while next_offset < offsets.end && !self.is_stopped() {
            // Read the next chunk of lease records.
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
                let is_readable = Self::replay_record(loader, &bytes[range], &mut oldest_messages);
                if !is_readable {
                    tracing::warn!(
                        "a record of leases cannot be read; its messages may be delivered twice"
                    );
                }
            }
        }

        // Fail if `oldest_messages` could not read a queue. The replay has treated that queue as
        // empty, so it may have skipped leases that are still valid.
        (!oldest_messages.has_failed_read).then_some(next_offset)
    }

    /// Replays the lease record in `bytes` into `loader`, but skips the leases whose messages are
    /// gone. Returns false if the record cannot be decoded.
    fn replay_record(
        loader: &mut PopLeaseTableLoader,
        bytes: &[u8],
        oldest_messages: &mut OldestMessagePositions<'_>,
    ) -> bool {
        let Ok(record) = MessageRecordView::parse(bytes) else {
            return false;
        };

        // A lease record is always written after the messages that it leases. So if even the oldest
        // stored message of a queue lies after the record in the log, the leased messages are gone:
        // retention has removed them, or their topic was deleted.
        let applies_to = |group: &str, topic: &str, queue: PopQueueId| {
            let oldest_message = oldest_messages.position(group, topic, queue);
            oldest_message.is_some_and(|position| position < record.physical_offset)
        };
        loader.apply_record(record.body, applies_to).is_ok()
    }

    /// Redelivers the popped messages whose lease (invisible time) has expired, by copying them to
    /// their retry or dead-letter topics.
    ///
    /// Users take turns, and each turn copies one batch. A user's groups and topics share that
    /// user's turns. So neither a long backlog nor a large number of groups delays another user by
    /// more than one step; see [`BATCHES_PER_STEP`].
    ///
    /// Returns when this function must run again, in ms since 1970, or `i64::MAX` if there is
    /// nothing to wait for.
    fn revive(&self, now: i64) -> i64 {
        let mut next_run_ms = i64::MAX;
        let mut user_queues = self.queue_redeliveries(now, &mut next_run_ms);

        let mut copied_batches = 0;
        while !user_queues.is_empty() {
            if copied_batches >= BATCHES_PER_STEP {
                return now;
            }

            for user_queue in &mut user_queues {
                if let Some(topic_leases) = user_queue.pop_front()
                    && self.redeliver_batch(&topic_leases, now, &mut next_run_ms)
                {
                    copied_batches += 1;
                    user_queue.push_back(topic_leases);
                }
                if self.is_stopped() {
                    return next_run_ms;
                }
            }
            user_queues.retain(|user_queue| !user_queue.is_empty());
        }
        next_run_ms
    }

    /// Returns a queue for each user who has expired messages that may be copied now. Lowers
    /// `next_run_ms` to the time at which any other group or topic needs attention.
    ///
    /// Each queue begins with the oldest expiry, so that a group that gets no turn in one step
    /// moves ahead in the following steps.
    fn queue_redeliveries(&self, now: i64, next_run_ms: &mut i64) -> Vec<RedeliveryQueue> {
        let mut due_entries = Vec::new();
        for topic_leases in self.state.pop_leases.all() {
            if let Some(due) = self.find_due(&topic_leases, now, next_run_ms) {
                due_entries.push((due.expired_at_ms, due.user, topic_leases));
            }
        }
        due_entries.sort_by_key(|(expired_at_ms, ..)| *expired_at_ms);

        let mut queues_by_user: BTreeMap<Option<Arc<str>>, RedeliveryQueue> = BTreeMap::new();
        for (_, user, topic_leases) in due_entries {
            let user_queue = queues_by_user.entry(user).or_default();
            user_queue.push_back(topic_leases);
        }
        queues_by_user.into_values().collect()
    }

    /// Returns the next batch of expired messages of one group and topic, if it may be copied now.
    /// Lowers `next_run_ms` to the time at which these leases must be examined again.
    fn find_due(
        &self,
        topic_leases: &GroupTopicPopLeases,
        now: i64,
        next_run_ms: &mut i64,
    ) -> Option<DueRedelivery> {
        let mut lease_queues = topic_leases.lock()?;

        // A consumer offset moves past an expired message only once the message's copy is durable.
        // Move the offsets now for the copies of earlier batches. If some copies are not durable
        // yet, check again soon.
        let has_pending_copies = self.commit_durable(topic_leases, &mut lease_queues);
        if has_pending_copies {
            *next_run_ms = (*next_run_ms).min(now + FLUSH_POLL_INTERVAL_MS);
        }
        let scan = scan_for_expired(&mut lease_queues, now);
        let quota_delay = match &lease_queues.retry_quota {
            Some(quota) => quota.redelivery_delay(self.state.node.clock.monotonic()),
            None => Duration::ZERO,
        };
        let user = lease_queues.user.clone();
        drop(lease_queues);

        // The expired messages of an ordered queue are not copied, because the next pop delivers
        // them again from the same queue. So only wake the waiting consumers.
        if scan.unblocks_ordered_queue {
            let GroupTopicPopLeases { topic, group, .. } = topic_leases;
            self.state.wake_consumers(topic, group);
        }
        if scan.batches.is_empty() {
            *next_run_ms = (*next_run_ms).min(scan.next_expiry_ms);
            return None;
        }

        // While the consumer's user is over its quota, postpone copying the expired messages.
        if !quota_delay.is_zero() {
            let delay_ms = quota_delay.min(CLOCK_CHECK_INTERVAL).as_millis() as i64 + 1;
            *next_run_ms = (*next_run_ms).min(now + delay_ms);
            return None;
        }

        Some(DueRedelivery {
            batches: scan.batches,
            expired_at_ms: scan.next_expiry_ms,
            user,
        })
    }

    /// Copies one batch of expired messages of one group and topic, and returns true. If no batch
    /// can be copied now, lowers `next_run_ms` to the time of the next attempt and returns false.
    fn redeliver_batch(
        &self,
        topic_leases: &GroupTopicPopLeases,
        now: i64,
        next_run_ms: &mut i64,
    ) -> bool {
        let Some(due) = self.find_due(topic_leases, now, next_run_ms) else {
            return false;
        };

        let reviver = ExpiredPopReviver {
            broker: &self.state,
            topic_leases,
            orderly_reconsume_times: 0,
        };
        let Err(error) = reviver.redeliver(&due.batches) else {
            return true;
        };

        tracing::warn!(
            group = &*topic_leases.group,
            topic = &*topic_leases.topic,
            %error,
            "cannot yet redeliver messages that were not acknowledged in time; will try again"
        );
        let retry_after_ms = i64::try_from(RETRY_AFTER.as_millis()).unwrap_or(1);
        *next_run_ms = (*next_run_ms).min(now + retry_after_ms);
        false
    }

    /// Advances the committed offsets past each expired message whose copy in a retry or
    /// dead-letter topic has become durable. Returns whether any other copies are not durable yet.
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
                leases::commit_acked_offset(&self.state, group, topic, *id, leases);
                has_pending_copies |= leases.has_unconfirmed_revives();
            }
        }
        has_pending_copies
    }

    /// Does the periodic work for the leases on popped messages: commits consumer offsets, removes
    /// idle groups and lite clients, and shortens the replay that a new master needs.
    ///
    /// Each change of a lease is a record in the lease topic. A new master rebuilds the leases by
    /// replaying these records, starting at the *replay offset*. Records become obsolete when all
    /// leases have ended, or when a summary of the current leases is appended.
    ///
    /// The replay offset may skip obsolete records only once the part of the log that makes them
    /// obsolete is durable. So the offset advances in two steps. One call *proposes* a new offset.
    /// A later call commits the proposal, once the log is durable up to the proposal's
    /// `required_durable_end`.
    fn housekeep(&self, replay_offset: &mut ReplayOffsetState) {
        let BrokerState {
            store,
            metadata,
            node,
            pop_leases: lease_table,
            ..
        } = &*self.state;

        let durable_end = store.flushed_offset().min(store.confirm_offset());

        // Read the end of the lease topic before `commit_and_prune` counts the leased batches. The
        // count may miss a lease that is granted meanwhile. Such a lease is then recorded after
        // `lease_topic_end`, so a replay that starts at `lease_topic_end` still includes it.
        let lease_topic_end = store.max_offset(LEASE_TOPIC, 0);
        let log_end = store.appended_offset();
        let batch_counts = self.commit_and_prune();
        let leased_batches = batch_counts.total();

        self.remove_idle_lite_clients();
        lease_table.batch_limit.update(&batch_counts);
        lease_table.forget_overdue_holders(node.clock.now_ms());

        // Commit the replay offset that an earlier call has proposed.
        let is_durable =
            |proposal: &mut ReplayOffsetProposal| proposal.required_durable_end <= durable_end;
        if let Some(proposal) = replay_offset.proposal.take_if(is_durable) {
            metadata
                .offsets
                .commit(GROUP, LEASE_TOPIC, 0, proposal.offset);
            replay_offset.committed_offset = proposal.offset;
        }

        // Propose no new offset while one is pending, or if there are no new records.
        let records_to_replay = lease_topic_end - replay_offset.committed_offset;
        if replay_offset.proposal.is_some() || records_to_replay <= 0 {
            return;
        }

        // A new offset can skip only obsolete records. So propose one if all leases have ended, or
        // if there are so many records that it is worth replacing them by a summary.
        let batch_count = i64::try_from(leased_batches).unwrap_or(i64::MAX);
        let summary_threshold = SUMMARY_AFTER.max(batch_count.saturating_mul(4));
        if leased_batches == 0 {
            // No leases are left, so all records are obsolete.
            replay_offset.proposal = Some(ReplayOffsetProposal {
                offset: lease_topic_end,
                required_durable_end: log_end,
            });
        } else if records_to_replay > summary_threshold {
            // The records far outnumber the leased batches, so replace them by a summary.
            match self.append_summary() {
                Ok(proposal) => replay_offset.proposal = proposal,
                Err(error) => {
                    tracing::debug!(%error, "cannot store a summary of the leases; will try again")
                }
            }
        }
    }

    fn remove_idle_lite_clients(&self) {
        let timeout_ms = self
            .state
            .node
            .config()
            .lite_subscription_check_timeout_mills;
        let timeout = Duration::from_millis(timeout_ms.unsigned_abs());
        self.state
            .lite_subscriptions
            .remove_clients(|_, idle| idle > timeout);
    }

    /// Commits the offsets of all popped queues, and removes idle entries from the lease table.
    /// Returns the number of batches on lease.
    ///
    /// A queue is not idle while the copies of its expired messages are not durable yet. So such a
    /// queue adds one to the count, even if it has no batch on lease.
    fn commit_and_prune(&self) -> PopBatchCounts {
        let lease_table = &self.state.pop_leases;
        let now = self.state.node.clock.monotonic();

        let mut counts = PopBatchCounts::default();
        for topic_leases in lease_table.all() {
            let Some(mut lease_queues) = topic_leases.lock() else {
                continue;
            };
            let GroupTopicPopLeases { group, topic, .. } = &*topic_leases;
            let mut batches = 0;
            for (id, leases) in &mut lease_queues.queues {
                // The commit also covers messages that were skipped because no filter matches them.
                leases::commit_acked_offset(&self.state, group, topic, *id, leases);
                batches += leases.batch_count() + usize::from(leases.has_unconfirmed_revives());
            }
            counts.add(lease_queues.user.as_ref(), batches);
            drop(lease_queues);

            // Remove the entry from the lease table if the entry is idle. For a lite topic, that is
            // enough. For any other topic, the group must also have sent no pop for `FORGET_AFTER`.
            lease_table.remove_if(&topic_leases, |lease_queues| {
                let last_pop_at = lease_queues.last_pop_at.unwrap_or_default();
                let is_lite = topic.starts_with(lite::QUEUE_PREFIX);
                lease_queues.is_idle()
                    && (is_lite || now.saturating_sub(last_pop_at) > FORGET_AFTER)
            });
        }
        counts
    }

    /// Appends a summary of all current leases on popped messages to the lease topic. A new master
    /// rebuilds the leases by replaying that topic, and the summary makes the earlier records
    /// unnecessary.
    ///
    /// Returns a proposal to start future replays at the summary. Returns `None` if there are no
    /// leases, or if the summary is incomplete because the lease table has changed.
    fn append_summary(&self) -> Result<Option<ReplayOffsetProposal>, PutError> {
        let mut appended_records = Vec::new();
        for topic_leases in self.state.pop_leases.all() {
            // Hold the lock until all leases of this group and topic are appended, so that no other
            // change of these leases is logged in between.
            let Some(lease_queues) = topic_leases.lock() else {
                return Ok(None);
            };

            let mut encoder = PopLeaseRecordEncoder::default();

            // Append a record whenever it has reached `SUMMARY_BYTES`, and another with the rest.
            for (queue_id, leases) in &lease_queues.queues {
                for change in leases.snapshot_changes() {
                    encoder.push(&topic_leases.group, &topic_leases.topic, *queue_id, &change);
                    if encoder.body().len() >= SUMMARY_BYTES {
                        appended_records.extend(leases::append_changes(&self.state, &mut encoder)?);
                    }
                }
            }
            appended_records.extend(leases::append_changes(&self.state, &mut encoder)?);
        }

        // So far the records are only in memory, so make the store write them.
        self.state.store.drive();

        let first_and_last = appended_records.first().zip(appended_records.last());
        Ok(first_and_last.map(|(first, last)| ReplayOffsetProposal {
            offset: first.queue_offset,
            required_durable_end: last.end_phy_offset,
        }))
    }
}

/// The result of reading expired messages from the log.
#[derive(Default)]
struct ExpiredRecords {
    /// The messages that were read, each with its stored bytes.
    found: Vec<(ExpiredMessage, Bytes)>,
    /// The messages that are no longer in the log, or cannot be parsed.
    missing: Vec<ExpiredMessage>,
    last_error: Option<PutError>,
}

impl ExpiredRecords {
    fn all_missing(batches: &[ExpiredPopBatch]) -> Self {
        let mut missing = Vec::new();
        for (queue, batch, offsets) in batches {
            missing.extend(offsets.iter().map(|offset| (*queue, *batch, *offset)));
        }
        Self {
            missing,
            ..Self::default()
        }
    }
}

/// Moves messages whose lease has expired to the group's retry topic or dead-letter topic.
pub(super) struct ExpiredPopReviver<'a> {
    pub(super) broker: &'a BrokerState,
    pub(super) topic_leases: &'a GroupTopicPopLeases,
    /// How often the messages were already retried in place, without leaving their queue. This
    /// applies only to an ordered queue.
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
    pub(super) fn redeliver(&self, batches: &[ExpiredPopBatch]) -> Result<(), PutError> {
        let GroupTopicPopLeases { group, topic, .. } = self.topic_leases;
        let group_config = self.broker.metadata.groups.find(group);
        let read = match group_config {
            Some(_) => self.read_or_postpone(batches)?,
            // The group was deleted, so nobody would ever read a copy.
            None => ExpiredRecords::all_missing(batches),
        };

        if !read.missing.is_empty() {
            let messages = read.missing.len();
            tracing::warn!(%group, %topic, messages, "messages that were not acknowledged are no longer in the log");
            self.release_without_copy(&read.missing)?;
        }
        if let Some(group_config) = group_config {
            self.copy_and_release(&group_config, &read.found)?;
        }
        read.last_error.map_or(Ok(()), Err)
    }

    /// Reads the popped messages of `batches` from the log, so that they can be redelivered. The
    /// leases of these messages have expired. Stops after about [`MAX_BYTES`].
    ///
    /// If the read of a message fails, the message is *postponed*: its lease is extended, so that
    /// the lease expires again later and the read is retried. The read error is returned in the
    /// result's `last_error`. The function itself fails only if an extension cannot be stored.
    fn read_or_postpone(&self, batches: &[ExpiredPopBatch]) -> Result<ExpiredRecords, PutError> {
        let GroupTopicPopLeases { group, topic, .. } = self.topic_leases;
        let mut read = ExpiredRecords::default();
        let mut total_bytes = 0;

        for (queue, batch, offsets) in batches {
            let stored_topic = queue.topic_kind.topic(group, topic);
            for offset in offsets {
                let message = (*queue, *batch, *offset);
                match record_at(self.broker, &stored_topic, queue.id, *offset) {
                    Ok(Some(record)) if MessageRecordView::parse(&record).is_ok() => {
                        total_bytes += record.len();
                        read.found.push((message, record));
                    }
                    Ok(_) => read.missing.push(message),
                    Err(error) => {
                        // A *suspended* batch is one whose next delivery does not increase the
                        // reconsume count. The extension preserves that.
                        let lease_extension = InvisibleTimeChange {
                            duration_ms: READ_RETRY_DELAY_MS,
                            keeps_reconsume_times: self.is_suspended(*queue, *batch),
                        };
                        self.postpone(message, lease_extension)?;
                        read.last_error = Some(PutError::from(error));
                    }
                }

                if total_bytes >= MAX_BYTES {
                    return Ok(read);
                }
            }
        }
        Ok(read)
    }

    /// Whether the batch is suspended, which means that its lease was extended with
    /// [`InvisibleTimeChange::keeps_reconsume_times`].
    fn is_suspended(&self, queue: PopQueueId, batch: PopBatchId) -> bool {
        self.topic_leases.lock().is_some_and(|lease_queues| {
            let leases = lease_queues.queues.get(&queue);
            leases.is_some_and(|leases| leases.is_suspended(batch))
        })
    }

    /// Extends the lease of one expired message, so that this message does not delay the redelivery
    /// of other expired messages.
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
        leases::set_expiry(self.broker, &claim, time, &mut encoder);
        leases::append_changes(self.broker, &mut encoder)?;
        self.broker.store.drive();
        Ok(())
    }

    /// Ends the leases of messages without copying them.
    fn release_without_copy(&self, messages: &[ExpiredMessage]) -> Result<(), PutError> {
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
        leases::append_changes(self.broker, &mut encoder)?;
        self.broker.store.drive();
        Ok(())
    }

    /// Copies popped messages whose lease (invisible time) has expired to their retry or
    /// dead-letter topics. Then *releases* the messages, which ends their leases, and waits until
    /// the copies are written. `expired` pairs each message with its stored bytes.
    ///
    /// The releases are stored in one log record, which is appended after the copies. So if a
    /// truncation of the log removes a copy, it also removes the release, and the original message
    /// is still on lease.
    fn copy_and_release(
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

        // The ack epoch changes when the log may have lost records. Read it before the append, so
        // that `wait_written` below can detect such a loss.
        let ack_epoch = broker.pending_send_acks.epoch();

        let Some(mut lease_queues) = self.topic_leases.lock() else {
            return Ok(());
        };

        // Build the copy and the release of each message. The releases are applied in memory only
        // after the append. `expired`, `records` and `targets` have the same order.
        let mut messages = Vec::with_capacity(expired.len() + 1);
        let mut encoder = PopLeaseRecordEncoder::default();
        let mut pending_releases = Vec::with_capacity(expired.len());
        let mut used_targets = Vec::with_capacity(expired.len());
        for (index, &((queue, batch, offset), _)) in expired.iter().enumerate() {
            let leases = lease_queues.queues.get(&queue);
            let Some(release) = leases.and_then(|leases| leases.prepare_release(batch, offset))
            else {
                // The message was acknowledged meanwhile.
                continue;
            };
            messages.push(targets[index].copy_of(&records[index]));
            encoder.push(group, topic, queue, &release);
            pending_releases.push((queue, offset, release));
            used_targets.push(&targets[index]);
        }
        if messages.is_empty() {
            return Ok(());
        }

        let size_of_copy =
            |copy: &BrokerProducedMessage<'_>| copy.body.len() + copy.properties.len();
        let copied_bytes = messages.iter().map(size_of_copy).sum();

        // Append the copies, followed by the record with their releases.
        messages.push(internal_message(broker, &lease_topic, encoder.body()));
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

        if let Some(quota) = &lease_queues.retry_quota {
            quota.charge_retry(copied_bytes, broker.node.clock.monotonic());
        }

        // Apply the releases now. `record_revive` keeps the consumer offset from moving past an
        // original message until the copy is durable.
        for (queue, offset, release) in &pending_releases {
            if let Some(leases) = lease_queues.queues.get_mut(queue) {
                leases.apply(release);
                leases.record_revive(*offset, appended.end_phy_offset);
            }
        }
        drop(lease_queues);

        // Wait until the copies are written, and only then request their flush. A flush covers only
        // what is already written, and another thread may be doing the write.
        if !broker.wait_written(appended.end_phy_offset, ack_epoch) {
            return Err(PutError::Busy("the log was not written in time"));
        }
        broker.store.request_flush();

        // Count each copy in the statistics of its topic, and wake the group's waiting consumers.
        let stats = &broker.node.stats;
        for target in used_targets {
            let message_count = 1;
            let byte_count = 0;
            stats.put(target.topic.stats(stats), message_count, byte_count);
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
                // Copying a message adds one to its `reconsume_times`. A message of a suspended
                // batch must keep its count, so subtract one in advance.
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

    /// Handles an `error` that means that one of the `expired` messages can never be copied, for
    /// example because `maxMessageSize` was lowered. If there are several messages, tries to copy
    /// them one by one. If there is only one message, it has caused the error, so its lease is
    /// extended.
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
            .try_for_each(|message| self.copy_and_release(settings, std::slice::from_ref(message)))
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

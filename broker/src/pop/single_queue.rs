//! Pops one batch from one queue. All pops that read from disk or from lite topics use this path.
//!
//! A pop first decides what to read, while it holds the lease lock. It then reads without the lock,
//! checks that its decision still holds, and stores the lease.

use broker_core::metadata::topic::Topic;
use broker_core::pop::queue::{
    MAX_BATCH, OrderedPopBatchInfo, OrderedPopDecision, PopBatchId, PopLeaseChange, QueuePopLeases,
};
use broker_core::pop::record::PopLeaseRecordEncoder;
use broker_core::pop::{GroupTopicPopLeases, GroupTopicPopLeasesInner, PopQueueId};
use bytes::BytesMut;
use protocol::message::records;
use runtime::sync::MutexGuard;
use store::{GetMessageStatus, NonBlockingGetOutcome};

use super::revive::ExpiredPopReviver;
use super::{PopAttemptOutcome, PopResultBuilder, PoppedQueueBatch, append_leases, leases};
use crate::pull;
use crate::send::put::busy;

/// The messages for a new batch.
#[derive(Default)]
struct BatchDraft {
    offsets: Vec<i64>,
    /// How many times each message was delivered before. Empty unless the batch is a redelivery.
    reconsume_times: Vec<u16>,
    /// The offsets of leased messages that are no longer in the log.
    offsets_missing_from_log: Vec<i64>,
    /// The offset after the last message that was examined.
    next_offset: i64,
}

/// One attempt to pop a batch from a queue. When a method of this type returns an error, the error
/// tells the caller how to continue the pop without this batch.
pub(super) struct SingleQueuePopContext<'a, 'b> {
    pub(super) result_builder: &'a mut PopResultBuilder<'b>,
    pub(super) topic_leases: &'a GroupTopicPopLeases,
    /// The name of the queue's topic in the store, which may be a retry topic or a light queue.
    pub(super) stored_topic: &'a str,
    pub(super) queue: PopQueueId,
    pub(super) lease_record_topic: &'a Topic,
    pub(super) allows_blocking_reads: bool,
}

impl SingleQueuePopContext<'_, '_> {
    /// Pops one batch from the queue: reads messages, leases them to the consumer, and adds them to
    /// the result builder. The lease is stored in the log. Returns the log position after the
    /// stored lease, or `None` if the queue has no message available.
    ///
    /// Message records are appended to the result builder before they are leased. So after `None`
    /// or an error, the caller must discard the records that this call has appended.
    ///
    /// `lease_queues` is the lock on the leases. The caller has applied the pending offset resets
    /// and commits under this lock.
    pub(super) fn run(
        mut self,
        lease_queues: MutexGuard<'_, GroupTopicPopLeasesInner>,
    ) -> Result<Option<u64>, PopAttemptOutcome> {
        let records_start = self.result_builder.records.len();

        // Decide whether to read new messages, redeliveries or nothing. The call releases the lock,
        // so that the read runs without it. `first_undelivered_offset` is the queue's first offset
        // that was never delivered.
        let (first_undelivered_offset, decision) = self.decide_and_unlock(lease_queues)?;
        let mut draft = BatchDraft {
            next_offset: first_undelivered_offset,
            ..BatchDraft::default()
        };
        match &decision {
            OrderedPopDecision::Blocked => return Ok(None),
            OrderedPopDecision::Next(_) => self.read_next(&mut draft)?,
            OrderedPopDecision::Redeliver(messages) => {
                self.read_redeliveries(messages, &mut draft)?;
            }
        }

        // The records that were read must fit into the memory budget before they are leased.
        let additional_bytes = 0;
        self.reserve(additional_bytes)?;

        // Take the lock again, and lease the messages only if the decision still holds.
        let mut lease_queues = self
            .topic_leases
            .lock()
            .ok_or(PopAttemptOutcome::TryAgain)?;
        match lease_queues.queues.get_mut(&self.queue) {
            Some(leases)
                if leases.next_pop_offset() == first_undelivered_offset
                    && self.result_builder.decide(leases) == decision =>
            {
                self.lease_draft(leases, draft, records_start)
            }
            // While the lock was released, the offset was reset, or a message was acknowledged or
            // delivered. The records that were read may be the wrong ones, so start again.
            _ => Err(PopAttemptOutcome::TryAgain),
        }
    }

    fn is_lite(&self) -> bool {
        self.result_builder.request.lite_client.is_some()
    }

    /// The outcome of the attempt if the store cannot read the queue.
    fn unreadable_outcome(&self) -> PopAttemptOutcome {
        // Refuse a pop from an unreadable lite topic, because a refusal lets the client's other
        // lite topics go first. With any other outcome, the client's next pop would try the
        // unreadable topic first again.
        if self.is_lite() {
            PopAttemptOutcome::Refused(busy())
        } else {
            PopAttemptOutcome::NoMessages
        }
    }

    /// Reserves memory for the records read so far and for `additional` bytes.
    fn reserve(&mut self, additional: usize) -> Result<(), PopAttemptOutcome> {
        let bytes = self.result_builder.records.len() + additional;
        if !self.result_builder.reserve(bytes) {
            return Err(PopAttemptOutcome::NeedsMemory(bytes));
        }
        Ok(())
    }

    /// Decides what this pop reads from the queue: new messages, redeliveries, or nothing. An
    /// unordered pop always reads new messages.
    ///
    /// Releases the lock `lease_queues`. Returns the queue's first offset that was never delivered,
    /// together with the decision.
    ///
    /// Two cases end this attempt to pop:
    /// - A redelivery is due, but this attempt must not block, and a redelivery may have to read
    ///   from the disk. The result is [`PopAttemptOutcome::NeedsDisk`].
    /// - Messages of an ordered queue have exhausted their retries. They are moved to the
    ///   dead-letter topic, and the result is [`PopAttemptOutcome::TryAgain`].
    fn decide_and_unlock(
        &self,
        mut lease_queues: MutexGuard<'_, GroupTopicPopLeasesInner>,
    ) -> Result<(i64, OrderedPopDecision), PopAttemptOutcome> {
        let broker = self.result_builder.broker;
        let now = self.result_builder.pop_time;
        let leases = lease_queues
            .queues
            .get_mut(&self.queue)
            .ok_or(PopAttemptOutcome::TryAgain)?;

        let decision = self.result_builder.decide(leases);
        match decision {
            OrderedPopDecision::Next(_) => {}
            OrderedPopDecision::Blocked => {
                // Another consumer has a lease on the queue. This pop waits until a timer reports
                // that the lease has expired. If the clock was set back, that timer may already
                // have fired, so schedule it again.
                if let Some(expires_at) = leases.rearm_expiry_reports(now) {
                    broker.pop_leases.schedule_expiry(expires_at);
                }
            }
            OrderedPopDecision::Redeliver(_) if !self.allows_blocking_reads => {
                return Err(PopAttemptOutcome::NeedsDisk(self.queue));
            }
            OrderedPopDecision::Redeliver(_) => {
                let group = broker.metadata.groups.find(&self.topic_leases.group);
                let max_retries = group.map_or(i32::MAX, |group| group.retry_max_times);
                let exhausted: Vec<_> = leases
                    .exhausted_messages(now, max_retries)
                    .map(|(batch, offsets)| (self.queue, batch, offsets))
                    .collect();

                if !exhausted.is_empty() {
                    // Unlock first, because `move_to_dead_letters` takes the lock itself. That call
                    // also changes the leases, so `decision` becomes stale and the pop must start
                    // again.
                    drop(lease_queues);
                    self.move_to_dead_letters(&exhausted, max_retries)?;
                    return Err(PopAttemptOutcome::TryAgain);
                }
            }
        }

        Ok((leases.next_pop_offset(), decision))
    }

    /// Moves messages that have exhausted their retries to the dead-letter topic. The caller must
    /// not hold the lock on the leases.
    fn move_to_dead_letters(
        &self,
        exhausted: &[(PopQueueId, PopBatchId, Vec<i64>)],
        max_retries: i32,
    ) -> Result<(), PopAttemptOutcome> {
        let broker = self.result_builder.broker;
        let reviver = ExpiredPopReviver {
            broker,
            topic_leases: self.topic_leases,
            orderly_reconsume_times: max_retries,
        };
        let move_result = reviver.redeliver(exhausted);
        broker.pop_leases.signal().wake();
        move_result.map_err(|error| PopAttemptOutcome::Refused(leases::refusal(&error)))?;
        Ok(())
    }

    /// Adds as many undelivered messages to `draft` as fit, starting at `draft.next_offset`.
    /// Advances that offset past the messages that were examined. On an error, no message is added.
    fn read_next(&mut self, draft: &mut BatchDraft) -> Result<(), PopAttemptOutcome> {
        let broker = self.result_builder.broker;
        let topic = self.stored_topic;
        let queue = self.queue;

        // Skip messages that were already deleted from the log.
        draft.next_offset = draft
            .next_offset
            .max(broker.store.min_offset(topic, queue.id));
        if draft.next_offset >= broker.store.max_offset(topic, queue.id) {
            return Ok(());
        }

        // A blocking read may go to the disk, so reserve its memory in advance. For a non-blocking
        // read, the caller `Self::run` reserves the memory afterwards.
        if self.allows_blocking_reads {
            let request = self
                .result_builder
                .store_request(topic, queue, draft.next_offset);
            let pool = &self.result_builder.request.memory(broker).responses;
            let needed_bytes = pull::bytes_to_reserve(broker, pool, &request);
            self.reserve(needed_bytes.unwrap_or(0))?;
        }

        // The draft may already hold redeliveries, which leave less room for new messages.
        let mut request = self
            .result_builder
            .store_request(topic, queue, draft.next_offset);
        request.max_count -= draft.offsets.len() as u32;
        let mut fetched_records = BytesMut::new();
        let result = if self.allows_blocking_reads {
            broker
                .store
                .get_message_cold(&request, &mut fetched_records)
        } else {
            let known_queue = None;
            match broker
                .store
                .get_message(known_queue, &request, &mut fetched_records)
            {
                NonBlockingGetOutcome::Done(result) => result,
                NonBlockingGetOutcome::Cold => return Err(PopAttemptOutcome::NeedsDisk(queue)),
            }
        };
        if result.status == GetMessageStatus::ServiceNotAvailable {
            return Err(self.unreadable_outcome());
        }

        for record in records(&fetched_records).map_while(Result::ok) {
            draft.offsets.push(leases::queue_offset_in(topic, &record));
        }
        draft.next_offset = draft.next_offset.max(result.next_begin_offset);
        self.result_builder.records.unsplit(fetched_records);
        Ok(())
    }

    /// Reads the `messages` that are to be redelivered, and adds them to `draft`. Each message is
    /// given as its offset and its reconsume count. The reads may block on the disk.
    ///
    /// For an ordinary queue, new messages then fill the remaining room in the response. For a lite
    /// topic they do not, because several lite topics share one response.
    fn read_redeliveries(
        &mut self,
        messages: &[(i64, u16)],
        draft: &mut BatchDraft,
    ) -> Result<(), PopAttemptOutcome> {
        let broker = self.result_builder.broker;
        let topic = self.stored_topic;
        let room = self.result_builder.request.max_count.min(MAX_BATCH)
            - self.result_builder.message_count;

        // Stop when the response is full. The remaining messages keep their leases, and are
        // redelivered before any new message.
        for &(offset, reconsume_times) in messages.iter().take(room) {
            if self.result_builder.is_full() {
                break;
            }

            let record = leases::record_at(broker, topic, self.queue.id, offset);
            if let Some(record) = record.map_err(|_| self.unreadable_outcome())? {
                self.result_builder.records.extend_from_slice(&record);
                draft.offsets.push(offset);
                draft.reconsume_times.push(reconsume_times);
            } else {
                draft.offsets_missing_from_log.push(offset);
            }
        }

        // Add new messages only if all redeliveries have fit. Otherwise a new message would
        // overtake an unacknowledged one.
        let have_all_redeliveries_fit = messages.len() < room && !self.result_builder.is_full();
        let may_fill = !self.is_lite() && have_all_redeliveries_fit;

        // If the new messages cannot be read, deliver the redeliveries alone.
        if may_fill && self.read_next(draft).is_ok() {
            // The new messages have a reconsume count of 0.
            draft.reconsume_times.resize(draft.offsets.len(), 0);
        }
        Ok(())
    }

    /// Leases the messages of `draft` to the consumer, and adds them to the pop's result as a
    /// batch. A lease hides the messages from the group's other consumers until the lease expires.
    /// The bytes of the messages are already in the result builder, from `records_start` on.
    ///
    /// Each lease is stored as a record in the log. Returns the log position after that record, or
    /// `None` if the queue has no message available. Returns [`PopAttemptOutcome::TryAgain`] if
    /// nothing was leased but another attempt may succeed.
    fn lease_draft(
        self,
        queue_leases: &mut QueuePopLeases,
        draft: BatchDraft,
        records_start: usize,
    ) -> Result<Option<u64>, PopAttemptOutcome> {
        let is_lite = self.is_lite();
        let result_builder = self.result_builder;
        let queue = self.queue;
        let broker = result_builder.broker;
        let request = result_builder.request;
        let GroupTopicPopLeases { group, topic, .. } = self.topic_leases;

        // Messages that are no longer in the log cannot be redelivered, so end their leases.
        for offset in &draft.offsets_missing_from_log {
            queue_leases.remove_lease(*offset);
        }

        // Prepare the lease, without applying it yet.
        let order_info = request
            .order_attempt_id
            .clone()
            .map(|attempt_id| OrderedPopBatchInfo {
                attempt_id,
                reconsume_times: draft.reconsume_times.as_slice().into(),
            });
        let invisible_until = result_builder.invisible_until_ms();
        let lease_period = (result_builder.pop_time, invisible_until);
        let prepared =
            queue_leases.prepare_lease(&draft.offsets, draft.next_offset, lease_period, order_info);
        let Some(change @ PopLeaseChange::Leased { id: batch_id, .. }) = prepared else {
            // There is no message to lease. If the read has skipped messages or found some missing,
            // advance the queue past them and try again.
            let has_skipped_messages = draft.next_offset != queue_leases.next_pop_offset()
                || !draft.offsets_missing_from_log.is_empty();
            if has_skipped_messages {
                queue_leases.advance(draft.next_offset);
                leases::commit_acked_offset(broker, group, topic, queue, queue_leases);
                return Err(PopAttemptOutcome::TryAgain);
            }
            return Ok(None);
        };

        // A batch's id consists of its start offset and its pop time. If that id was already taken,
        // `prepare_lease` has given the batch a later pop time.
        //
        // All batches of a response must have the same pop time, because consumers build all
        // receipt handles from the response's single pop time. If this batch is the first, the
        // response adopts the later time (below). Otherwise the batch is left to a later pop.
        let has_changed_pop_time = batch_id.pop_time != result_builder.pop_time;
        let is_first_batch = result_builder.batches.is_empty();
        if has_changed_pop_time && !is_first_batch {
            return Err(PopAttemptOutcome::TryAgain);
        }

        // Append the lease to the log before it takes effect in memory.
        let mut encoder = PopLeaseRecordEncoder::default();
        encoder.push(group, topic, queue, &change);
        let appended = append_leases(broker, self.lease_record_topic, encoder.body())
            .map_err(|error| PopAttemptOutcome::Refused(leases::refusal(&error)))?;
        queue_leases.apply(&change);
        broker.pop_leases.schedule_expiry(invisible_until);

        // Except for a lite topic, report the progress: the pull offset for statistics, and the
        // remaining backlog for the consumer.
        if !is_lite {
            let offsets = &broker.metadata.offsets;
            let stored_topic = self.stored_topic;
            offsets.commit_pull_offset(group, stored_topic, queue.id, draft.next_offset);
            result_builder.remaining_count +=
                (broker.store.max_offset(stored_topic, queue.id) - draft.next_offset).max(0);
        }

        // Add the batch to the result, which adopts the pop time of the batch.
        result_builder.pop_time = batch_id.pop_time;
        result_builder.message_count += draft.offsets.len();
        result_builder.batches.push(PoppedQueueBatch {
            lite_topic_queue_name: is_lite.then(|| topic.clone()),
            queue,
            batch: batch_id,
            offsets: draft.offsets,
            reconsume_times: draft.reconsume_times.into(),
            record_byte_range: records_start..result_builder.records.len(),
        });
        Ok(Some(appended.end_phy_offset))
    }
}

//! Pops one batch from one queue: decides under the lock of the leases, reads without it, checks
//! the decision again, and stores the lease. All pops from disk and from lite topics take this way.

use broker_core::metadata::topic::Topic;
use broker_core::pop::queue::{
    MAX_BATCH, OrderedPopBatchInfo, OrderedPopDecision, PopLeaseChange, QueuePopLeases,
};
use broker_core::pop::record::PopLeaseRecordEncoder;
use broker_core::pop::{GroupTopicPopLeases, GroupTopicPopLeasesInner, PopTopicKindAndQueueId};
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
struct SingleQueuePopBatchBuilder {
    offsets: Vec<i64>,
    /// How many times each was handed out before. Empty unless the batch is a redelivery.
    reconsume_times: Vec<u16>,
    /// Messages on lease that the log no longer has.
    offsets_missing_from_log: Vec<i64>,
    /// The offset behind the last message that was looked at.
    next_offset: i64,
}

/// The errors of its functions say how the pop goes on without this batch.
pub(super) struct SingleQueuePopContext<'a, 'b> {
    pub(super) result_builder: &'a mut PopResultBuilder<'b>,
    pub(super) topic_leases: &'a GroupTopicPopLeases,
    /// The topic under which the store has the queue.
    pub(super) stored_topic: &'a str,
    pub(super) queue: PopTopicKindAndQueueId,
    pub(super) lease_record_topic: &'a Topic,
    pub(super) allows_blocking_reads: bool,
}

impl SingleQueuePopContext<'_, '_> {
    /// Adds a batch to the collector, and returns the end of its lease in the log; `None` if the
    /// queue has nothing now. Without a batch, the caller must discard the added records.
    ///
    /// `lease_queues` is the lock under which the caller has applied resets and commits.
    pub(super) fn run(
        mut self,
        lease_queues: MutexGuard<'_, GroupTopicPopLeasesInner>,
    ) -> Result<Option<u64>, PopAttemptOutcome> {
        let start = self.result_builder.records.len();
        let (from, decision) = self.decide(lease_queues)?;
        let mut draft = SingleQueuePopBatchBuilder {
            next_offset: from,
            ..SingleQueuePopBatchBuilder::default()
        };
        match &decision {
            OrderedPopDecision::Taken => return Ok(None),
            OrderedPopDecision::Next(_) => self.read_next(&mut draft)?,
            OrderedPopDecision::Again(messages) => self.read_again(messages, &mut draft)?,
        }
        self.reserve(0)?;
        let mut lease_queues = self.topic_leases.lock().ok_or(PopAttemptOutcome::More)?;
        match lease_queues.queues.get_mut(&self.queue) {
            Some(leases)
                if leases.next_pop_offset() == from
                    && self.result_builder.decide(leases) == decision =>
            {
                self.lease(leases, draft, start)
            }
            // Meanwhile the offset was reset, or a message was acknowledged or handed out.
            _ => Err(PopAttemptOutcome::More),
        }
    }

    fn is_lite(&self) -> bool {
        self.result_builder.request.lite_client.is_some()
    }

    fn unreadable(&self) -> PopAttemptOutcome {
        // A lite topic stays in its ready list, where only a refusal lets the others pass it.
        if self.is_lite() {
            PopAttemptOutcome::Refused(busy())
        } else {
            PopAttemptOutcome::Nothing
        }
    }

    /// Counts the records so far and `additional` bytes in the memory budget.
    fn reserve(&mut self, additional: usize) -> Result<(), PopAttemptOutcome> {
        let bytes = self.result_builder.records.len() + additional;
        if !self.result_builder.reserve(bytes) {
            return Err(PopAttemptOutcome::Memory(bytes));
        }
        Ok(())
    }

    /// Returns the first offset that was never handed out, and what to read. Messages of an ordered
    /// queue that have had their last attempt go to the dead-letter topic first.
    fn decide(
        &self,
        mut lease_queues: MutexGuard<'_, GroupTopicPopLeasesInner>,
    ) -> Result<(i64, OrderedPopDecision), PopAttemptOutcome> {
        let broker = self.result_builder.broker;
        let now = self.result_builder.pop_time;
        let leases = lease_queues.queues.get_mut(&self.queue);
        let leases = leases.ok_or(PopAttemptOutcome::More)?;
        let decision = self.result_builder.decide(leases);
        match decision {
            OrderedPopDecision::Next(_) => {}
            OrderedPopDecision::Taken => {
                // If the clock was set back, the end of a lease must be reported once more.
                if let Some(until) = leases.watch_expiry(now) {
                    broker.pop_leases.schedule_expiry(until);
                }
            }
            OrderedPopDecision::Again(_) if !self.allows_blocking_reads => {
                return Err(PopAttemptOutcome::Disk(self.queue));
            }
            OrderedPopDecision::Again(_) => {
                let group = broker.metadata.groups.find(&self.topic_leases.group);
                let max_retries = group.map_or(i32::MAX, |group| group.retry_max_times);
                let exhausted: Vec<_> = leases
                    .exhausted(now, max_retries)
                    .map(|(batch, offsets)| (self.queue, batch, offsets))
                    .collect();
                if !exhausted.is_empty() {
                    drop(lease_queues);
                    let dead_letters = ExpiredPopReviver {
                        broker,
                        topic_leases: self.topic_leases,
                        orderly_reconsume_times: max_retries,
                    };
                    let moved = dead_letters.run(&exhausted);
                    broker.pop_leases.signal().wake();
                    moved.map_err(|error| PopAttemptOutcome::Refused(leases::refusal(&error)))?;
                    return Err(PopAttemptOutcome::More);
                }
            }
        }
        Ok((leases.next_pop_offset(), decision))
    }

    /// Adds messages that were never handed out, as far as there is room. Adds none if it fails.
    fn read_next(
        &mut self,
        draft: &mut SingleQueuePopBatchBuilder,
    ) -> Result<(), PopAttemptOutcome> {
        let broker = self.result_builder.broker;
        let topic = self.stored_topic;
        let queue = self.queue;
        draft.next_offset = draft
            .next_offset
            .max(broker.store.min_offset(topic, queue.id));
        if draft.next_offset >= broker.store.max_offset(topic, queue.id) {
            return Ok(());
        }
        if self.allows_blocking_reads {
            let request = self.result_builder.request(topic, queue, draft.next_offset);
            let needed = pull::bytes_to_reserve(broker, &request);
            self.reserve(needed.unwrap_or(0))?;
        }
        let mut request = self.result_builder.request(topic, queue, draft.next_offset);
        request.max_count -= draft.offsets.len() as u32;
        let mut found = BytesMut::new();
        let result = if self.allows_blocking_reads {
            broker.store.get_message_cold(&request, &mut found)
        } else {
            match broker.store.get_message(None, &request, &mut found) {
                NonBlockingGetOutcome::Done(result) => result,
                NonBlockingGetOutcome::Cold => return Err(PopAttemptOutcome::Disk(queue)),
            }
        };
        if result.status == GetMessageStatus::ServiceNotAvailable {
            return Err(self.unreadable());
        }
        for record in records(&found).map_while(Result::ok) {
            draft.offsets.push(leases::offset_in(topic, &record));
        }
        draft.next_offset = draft.next_offset.max(result.next_begin_offset);
        self.result_builder.records.unsplit(found);
        Ok(())
    }

    /// Adds messages that were handed out before. Lite topics share a response; any other queue has
    /// it alone, and fills it with later messages. Blocks.
    fn read_again(
        &mut self,
        messages: &[(i64, u16)],
        draft: &mut SingleQueuePopBatchBuilder,
    ) -> Result<(), PopAttemptOutcome> {
        let broker = self.result_builder.broker;
        let topic = self.stored_topic;
        let room = self.result_builder.request.max_count.min(MAX_BATCH)
            - self.result_builder.message_count;
        for &(offset, repeats) in messages.iter().take(room) {
            if self.is_lite() && self.result_builder.is_full() {
                break;
            }
            let record = leases::record_at(broker, topic, self.queue.id, offset);
            if let Some(record) = record.map_err(|_| self.unreadable())? {
                self.result_builder.records.extend_from_slice(&record);
                draft.offsets.push(offset);
                draft.reconsume_times.push(repeats);
            } else {
                draft.offsets_missing_from_log.push(offset);
            }
        }
        // Later messages must not pass one that is open and does not fit into this batch.
        let may_fill = !self.is_lite() && messages.len() < room && !self.result_builder.is_full();
        if may_fill && self.read_next(draft).is_ok() {
            draft.reconsume_times.resize(draft.offsets.len(), 0);
        }
        Ok(())
    }

    /// Stores the lease on the collector's records from `start` on.
    fn lease(
        self,
        leases: &mut QueuePopLeases,
        draft: SingleQueuePopBatchBuilder,
        start: usize,
    ) -> Result<Option<u64>, PopAttemptOutcome> {
        let is_lite = self.is_lite();
        let collector = self.result_builder;
        let queue = self.queue;
        let broker = collector.broker;
        let job = collector.request;
        let GroupTopicPopLeases { group, topic, .. } = self.topic_leases;
        draft
            .offsets_missing_from_log
            .iter()
            .for_each(|offset| leases.lose(*offset));
        let order = job
            .order_attempt_id
            .clone()
            .map(|attempt_id| OrderedPopBatchInfo {
                attempt_id,
                reconsume_times: draft.reconsume_times.as_slice().into(),
            });
        let until = collector.until();
        let times = (collector.pop_time, until);
        let Some(change @ PopLeaseChange::Leased { id, .. }) =
            leases.lease(&draft.offsets, draft.next_offset, times, order)
        else {
            if draft.next_offset == leases.next_pop_offset()
                && draft.offsets_missing_from_log.is_empty()
            {
                return Ok(None);
            }
            leases.advance(draft.next_offset);
            leases::commit(broker, group, topic, queue, leases);
            return Err(PopAttemptOutcome::More);
        };
        // Consumers build their handles from the response's time, so all its batches must have it.
        if id.pop_time != collector.pop_time && !collector.batches.is_empty() {
            return Err(PopAttemptOutcome::More);
        }
        let mut writer = PopLeaseRecordEncoder::default();
        writer.push(group, topic, queue, &change);
        let appended = append_leases(broker, self.lease_record_topic, writer.body())
            .map_err(|error| PopAttemptOutcome::Refused(leases::refusal(&error)))?;
        leases.apply(&change);
        broker.pop_leases.schedule_expiry(until);
        if !is_lite {
            let offsets = &broker.metadata.offsets;
            let stored = self.stored_topic;
            offsets.commit_pull_offset(group, stored, queue.id, draft.next_offset);
            collector.rest_num +=
                (broker.store.max_offset(stored, queue.id) - draft.next_offset).max(0);
        }
        collector.pop_time = id.pop_time;
        collector.message_count += draft.offsets.len();
        collector.batches.push(PoppedQueueBatch {
            lite_topic_queue_name: is_lite.then(|| topic.clone()),
            queue,
            batch: id,
            offsets: draft.offsets,
            reconsume_times: draft.reconsume_times.into(),
            record_byte_range: start..collector.records.len(),
        });
        Ok(Some(appended.end_phy_offset))
    }
}

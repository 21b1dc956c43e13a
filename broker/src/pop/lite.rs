//! Hands out the messages of lite topics (upstream `PopLiteMessageProcessor`). Each is an ordered
//! queue with the usual leases, which are in memory only while it has messages in flight. A pop
//! looks only at the lite topics in its client's ready list ([`broker_core::lite`]).

use broker_core::BrokerState;
use broker_core::lite::LiteClientKey;
use broker_core::metadata::topic::Topic;
use broker_core::pop::queue::{
    MAX_BATCH, OrderedPopBatchInfo, OrderedPopDecision, PopLeaseChange, QueuePopLeases,
};
use broker_core::pop::record::PopLeaseRecordWriter;
use broker_core::pop::{GroupTopicPopLeases, PopQueueId};
use bytes::BytesMut;
use memory::MemoryReservation;
use protocol::lite;
use protocol::message::records;
use store::{GetMessageOutcome, GetMessageStatus};

use super::{
    PopAttemptOutcome, PopCollector, PopResult, PoppedQueueBatch, ValidatedPopRequest,
    append_leases, bury,
};
use crate::append::group_commit::DurabilityTarget;
use crate::pop::leases;
use crate::pull;
use crate::send::put::busy;

const QUEUE: PopQueueId = PopQueueId::LITE;
/// Most lite topics that one attempt looks at, so that it does not keep its thread for long.
const MAX_EXAMINED: usize = 256;

/// The client of a pop from lite topics.
pub(crate) struct LiteConsumer {
    pub(crate) client_id: Box<str>,
    /// Its group gets all lite topics.
    pub(crate) is_wildcard: bool,
}

impl LiteConsumer {
    pub(super) fn key<'a>(&'a self, job: &'a ValidatedPopRequest) -> LiteClientKey<'a> {
        LiteClientKey {
            parent: job.topic.name(),
            group: &job.group,
            client: &self.client_id,
        }
    }
}

/// When a pop ends, in whatever way, the next one takes over what it has left in the ready list.
pub(super) struct ReadyListGuard<'a>(pub(super) &'a BrokerState, pub(super) LiteClientKey<'a>);

impl Drop for ReadyListGuard<'_> {
    fn drop(&mut self) {
        self.0.lite.wake_if_ready(self.1, &self.0.suspended_polls);
    }
}

/// Hands out messages of the lite topics that are ready for the client. It reads from disk only if
/// it `may_block`.
pub(super) fn attempt(
    broker: &BrokerState,
    (job, consumer): (&ValidatedPopRequest, &LiteConsumer),
    lease_topic: &Topic,
    memory: &mut Option<MemoryReservation>,
    may_block: bool,
) -> PopAttemptOutcome {
    let (table, key) = (&broker.lite, consumer.key(job));
    let attempt = job.attempt.as_deref().unwrap_or_default();
    match table.begin_pop(key, consumer.is_wildcard, attempt, job.connection) {
        Ok(false) => {}
        Ok(true) if may_block => scan(broker, key),
        Ok(true) => return PopAttemptOutcome::Disk(QUEUE),
        Err(exceeded) => return PopAttemptOutcome::Refused(exceeded.into()),
    }
    let mut collector = LitePopCollector {
        inner: PopCollector::new(broker, job, memory),
        lease_topic,
        may_block,
        target: DurabilityTarget::nothing(broker),
    };
    let (mut served, mut otherwise) = (Vec::new(), PopAttemptOutcome::More);
    for _ in 0..MAX_EXAMINED {
        if collector.inner.is_full() {
            break;
        }
        let Some(name) = table.take_ready(key) else {
            otherwise = PopAttemptOutcome::Nothing;
            break;
        };
        // It would count as a repeated attempt. The end of its lease marks it again.
        if served.contains(&name) {
            continue;
        }
        let start = collector.inner.records.len();
        match collector.read(&lite::queue_name(key.parent, &name)) {
            Ok(true) => served.push(name),
            Ok(false) => collector.inner.records.truncate(start),
            Err(outcome) => {
                collector.inner.records.truncate(start);
                if matches!(outcome, PopAttemptOutcome::Refused(_)) {
                    // It may be refused for long, for example a dead letter on a full disk. So the
                    // other lite topics come first.
                    table.mark_ready(key.parent, key.group, &name, &broker.suspended_polls);
                } else {
                    table.put_back(key, name);
                }
                otherwise = outcome;
                break;
            }
        }
    }
    if served.is_empty() {
        return otherwise;
    }
    table.note_delivery(key, attempt, served);
    table.wake_if_ready(key, &broker.suspended_polls);
    let LitePopCollector { inner, target, .. } = collector;
    inner.count_delivery();
    PopAttemptOutcome::Popped(Box::new(PopResult {
        pop_time: inner.pop_time,
        rest: 0,
        parts: inner.parts,
        records: inner.records,
        memory: inner.memory.take(),
        target,
    }))
}

/// Marks the lite topics in which a wildcard group has a backlog. Blocks.
fn scan(broker: &BrokerState, LiteClientKey { parent, group, .. }: LiteClientKey<'_>) {
    if !broker.lite.begin_scan(parent, group) {
        return;
    }
    for (queue, info) in broker.store.light_queue_pages(parent).flatten() {
        let committed = broker.metadata.offsets.query(group, &queue, 0);
        if committed.unwrap_or(0) < info.max_offset {
            broker.wake_consumers(&queue, group);
        }
    }
}

/// The messages for a new batch.
#[derive(Default)]
struct LiteBatchDraft {
    /// Their offsets, with how many times each was handed out before.
    messages: Vec<(i64, u16)>,
    /// Messages on lease that the log no longer has.
    lost: Vec<i64>,
    /// The offset behind the last message that was looked at.
    next: i64,
}

/// What was found for one pop so far. The errors of its functions say why a lite topic has to stay
/// in the ready list.
struct LitePopCollector<'a> {
    inner: PopCollector<'a>,
    lease_topic: &'a Topic,
    may_block: bool,
    target: DurabilityTarget,
}

impl LitePopCollector<'_> {
    /// Adds a batch from the queue of a lite topic. Returns false if it has none now.
    fn read(&mut self, queue: &str) -> Result<bool, PopAttemptOutcome> {
        let (broker, group) = (self.inner.broker, &*self.inner.job.group);
        let committed = broker.metadata.offsets.query(group, queue, 0);
        if committed.unwrap_or(0) >= broker.store.max_offset(queue, 0)
            && broker.leases.find(group, queue).is_none()
        {
            return Ok(false);
        }
        let topic_leases = broker.leases.open(group, queue);
        let is_leased = self.read_from(&topic_leases);
        if !matches!(is_leased, Ok(true)) {
            broker.leases.remove_if_idle(&topic_leases);
        }
        is_leased
    }

    /// The messages are read without the lock of the leases, so [`Self::lease`] checks the decision
    /// again.
    fn read_from(&mut self, topic_leases: &GroupTopicPopLeases) -> Result<bool, PopAttemptOutcome> {
        let start = self.inner.records.len();
        let decision = self.decide(topic_leases)?;
        let draft = match &decision {
            OrderedPopDecision::Taken => return Ok(false),
            OrderedPopDecision::Next(from) => self.read_next(&topic_leases.topic, *from)?,
            OrderedPopDecision::Again(messages) => self.read_again(&topic_leases.topic, messages),
        };
        if !self.inner.reserve(self.inner.records.len()) {
            return Err(PopAttemptOutcome::Memory(self.inner.records.len()));
        }
        self.lease(topic_leases, &decision, draft, start)
    }

    fn decide(
        &self,
        topic_leases: &GroupTopicPopLeases,
    ) -> Result<OrderedPopDecision, PopAttemptOutcome> {
        let (broker, now) = (self.inner.broker, self.inner.pop_time);
        let GroupTopicPopLeases { group, topic, .. } = topic_leases;
        let mut lease_queues = topic_leases.lock().ok_or(PopAttemptOutcome::More)?;
        let (reset, committed) = broker.metadata.offsets.position(group, topic, 0);
        let committed = committed.unwrap_or(0);
        let entry = lease_queues.queues.entry(QUEUE);
        let leases = entry.or_insert_with(|| QueuePopLeases::new(committed));
        if let Some(next) = reset {
            // The log may have leases that are no longer in memory.
            leases::log_restart(broker, group, topic, (QUEUE, leases), next);
        }
        if committed > leases.committable_offset() {
            leases.skip_to(committed);
        }
        let decision = self.inner.decide(leases);
        match decision {
            OrderedPopDecision::Next(_) => {}
            OrderedPopDecision::Taken => {
                // If the clock was set back, the end of a lease must be reported once more.
                if let Some(until) = leases.watch_expiry(now) {
                    broker.leases.schedule_expiry(until);
                }
            }
            OrderedPopDecision::Again(_) if !self.may_block => {
                return Err(PopAttemptOutcome::Disk(QUEUE));
            }
            OrderedPopDecision::Again(_) => {
                let settings = broker.metadata.groups.find(group);
                let max_retries = settings.map_or(i32::MAX, |group| group.retry_max_times);
                let exhausted: Vec<_> = leases
                    .exhausted(now, max_retries)
                    .map(|(batch, offsets)| (QUEUE, batch, offsets))
                    .collect();
                if !exhausted.is_empty() {
                    drop(lease_queues);
                    return Err(bury(broker, topic_leases, max_retries, &exhausted));
                }
            }
        }
        Ok(decision)
    }

    fn read_next(&mut self, queue: &str, from: i64) -> Result<LiteBatchDraft, PopAttemptOutcome> {
        let (inner, mut found) = (&mut self.inner, BytesMut::new());
        let (broker, store) = (inner.broker, &inner.broker.store);
        let from = from.max(store.min_offset(queue, 0));
        let mut draft = LiteBatchDraft {
            next: from,
            ..LiteBatchDraft::default()
        };
        if from >= store.max_offset(queue, 0) {
            return Ok(draft);
        }
        let result = if self.may_block {
            let needed = pull::bytes_to_reserve(broker, &inner.request(queue, QUEUE, from));
            let needed = inner.records.len() + needed.unwrap_or(0);
            if !inner.reserve(needed) {
                return Err(PopAttemptOutcome::Memory(needed));
            }
            store.get_message_cold(&inner.request(queue, QUEUE, from), &mut found)
        } else {
            match store.get_message(&inner.request(queue, QUEUE, from), &mut found) {
                GetMessageOutcome::Done(result) => result,
                GetMessageOutcome::Cold => return Err(PopAttemptOutcome::Disk(QUEUE)),
            }
        };
        if result.status == GetMessageStatus::ServiceNotAvailable {
            return Err(PopAttemptOutcome::Refused(busy()));
        }
        for record in records(&found).map_while(Result::ok) {
            draft.messages.push((leases::offset_in(queue, &record), 0));
        }
        draft.next = result.next_begin_offset.max(from);
        inner.records.unsplit(found);
        Ok(draft)
    }

    /// Blocks.
    fn read_again(&mut self, queue: &str, messages: &[(i64, u16)]) -> LiteBatchDraft {
        let (inner, mut draft) = (&mut self.inner, LiteBatchDraft::default());
        let room = inner.job.max_count.min(MAX_BATCH) - inner.count;
        for (offset, repeats) in messages.iter().take(room) {
            if inner.is_full() {
                break;
            }
            if let Some(record) = leases::record_at(inner.broker, queue, 0, *offset) {
                inner.records.extend_from_slice(&record);
                draft.messages.push((*offset, *repeats));
            } else {
                draft.lost.push(*offset);
            }
        }
        draft
    }

    /// Stores the lease on the records from `start` on, unless the leases have changed since
    /// `decision`.
    fn lease(
        &mut self,
        topic_leases: &GroupTopicPopLeases,
        decision: &OrderedPopDecision,
        draft: LiteBatchDraft,
        start: usize,
    ) -> Result<bool, PopAttemptOutcome> {
        let (inner, GroupTopicPopLeases { group, topic, .. }) = (&mut self.inner, topic_leases);
        let broker = inner.broker;
        let mut lease_queues = topic_leases.lock().ok_or(PopAttemptOutcome::More)?;
        let leases = lease_queues.queues.get_mut(&QUEUE);
        let leases = leases.filter(|leases| inner.decide(leases) == *decision);
        let leases = leases.ok_or(PopAttemptOutcome::More)?;
        draft.lost.iter().for_each(|offset| leases.lose(*offset));
        let (offsets, repeats): (Vec<i64>, Vec<u16>) = draft.messages.into_iter().unzip();
        let repeats: Box<[u16]> = match decision {
            OrderedPopDecision::Again(_) => repeats.into(),
            _ => Box::default(),
        };
        let order = OrderedPopBatchInfo {
            attempt: inner.job.attempt.clone().unwrap_or_default(),
            repeats: repeats.clone(),
        };
        let times = (inner.pop_time, inner.until());
        let Some(change @ PopLeaseChange::Leased { id, .. }) =
            leases.lease(&offsets, draft.next, times, Some(order))
        else {
            let has_moved = draft.next > leases.next() || !draft.lost.is_empty();
            if !has_moved {
                return Ok(false);
            }
            leases.advance(draft.next);
            leases::commit(broker, group, topic, QUEUE, leases);
            return Err(PopAttemptOutcome::More);
        };
        // A response has one time for all its batches, which tells each from the one before it.
        if id.pop_time != inner.pop_time && !inner.parts.is_empty() {
            return Err(PopAttemptOutcome::More);
        }
        let mut writer = PopLeaseRecordWriter::default();
        writer.push(group, topic, QUEUE, &change);
        let appended = append_leases(broker, self.lease_topic, writer.body())
            .map_err(|error| PopAttemptOutcome::Refused(leases::refusal(&error)))?;
        leases.apply(&change);
        drop(lease_queues);
        broker.leases.schedule_expiry(times.1);
        (self.target.end, inner.pop_time) = (appended.end, id.pop_time);
        inner.count += offsets.len();
        inner.parts.push(PoppedQueueBatch {
            lite_queue: Some(topic.clone()),
            queue: QUEUE,
            batch: id,
            offsets,
            repeats,
            records: start..inner.records.len(),
        });
        Ok(true)
    }
}

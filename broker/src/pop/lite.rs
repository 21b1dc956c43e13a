//! Hands out the messages of lite topics (upstream `PopLiteMessageProcessor`). Each is an ordered
//! queue with the usual leases, which are in memory only while it has messages in flight. A pop
//! looks only at the lite topics in its client's ready list ([`broker_core::lite`]).

use broker_core::BrokerState;
use broker_core::lite::LiteParentTopicGroupClientKey;
use broker_core::metadata::offset::TooManyConsumerOffsets;
use broker_core::metadata::topic::Topic;
use broker_core::pop::PopTopicKindAndQueueId;
use broker_core::pop::queue::QueuePopLeases;
use memory::MemoryReservation;
use protocol::lite;

use super::single_queue::SingleQueuePopContext;
use super::{PopAttemptOutcome, PopResultBuilder, ValidatedPopRequest};
use crate::append::group_commit::ResponseDurabilityRequirement;
use crate::pop::leases;

const QUEUE: PopTopicKindAndQueueId = PopTopicKindAndQueueId::LITE;
/// Most lite topics that one attempt looks at, so that it does not keep its thread for long.
const MAX_EXAMINED: usize = 256;

/// The client of a pop from lite topics.
pub(crate) struct LitePopClient {
    pub(crate) client_id: Box<str>,
    pub(crate) user: Option<Box<str>>,
    /// Its group gets all lite topics.
    pub(crate) subscribes_all_lite_topics: bool,
}

impl LitePopClient {
    pub(super) fn key<'a>(
        &'a self,
        job: &'a ValidatedPopRequest,
    ) -> LiteParentTopicGroupClientKey<'a> {
        LiteParentTopicGroupClientKey {
            parent_topic: job.topic.name(),
            group: &job.group,
            client_id: &self.client_id,
        }
    }
}

/// When a pop ends, in whatever way, the next one takes over what it has left in the ready list.
pub(super) struct WakeNextLitePopWaiterOnDrop<'a>(
    pub(super) &'a BrokerState,
    pub(super) LiteParentTopicGroupClientKey<'a>,
);

impl Drop for WakeNextLitePopWaiterOnDrop<'_> {
    fn drop(&mut self) {
        self.0
            .lite_subscriptions
            .wake_if_ready(self.1, &self.0.suspended_polls);
    }
}

/// Hands out messages of the lite topics that are ready for the client. It reads from disk only if
/// it `may_block`.
pub(super) fn attempt(
    broker: &BrokerState,
    (job, consumer): (&ValidatedPopRequest, &LitePopClient),
    lease_topic: &Topic,
    memory: &mut Option<MemoryReservation>,
    may_block: bool,
) -> PopAttemptOutcome {
    let table = &broker.lite_subscriptions;
    let key = consumer.key(job);
    let attempt = job.order_attempt_id.as_deref().unwrap_or_default();
    match table.begin_pop(
        key,
        consumer.user.as_deref(),
        consumer.subscribes_all_lite_topics,
        attempt,
        job.connection_id,
    ) {
        Ok(false) => {}
        Ok(true) if may_block => scan(broker, key),
        Ok(true) => return PopAttemptOutcome::Disk(QUEUE),
        Err(exceeded) => return PopAttemptOutcome::Refused(exceeded.into()),
    }
    let mut collector = PopResultBuilder::new(broker, job, memory);
    let mut target = ResponseDurabilityRequirement::nothing(broker);
    let mut served = Vec::new();
    let mut otherwise = PopAttemptOutcome::More;
    let mut without_room = Vec::new();
    for _ in 0..MAX_EXAMINED {
        if collector.is_full() {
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
        let start = collector.records.len();
        let queue = lite::queue_name(key.parent_topic, &name);
        if let Err(error) = check_room(broker, key.group, &queue) {
            without_room.push((name, error));
            continue;
        }
        match pop_queue(&mut collector, &queue, lease_topic, may_block) {
            Ok(Some(end)) => {
                target.end_phy_offset = end;
                served.push(name);
            }
            Ok(None) => collector.records.truncate(start),
            Err(outcome) => {
                collector.records.truncate(start);
                if matches!(outcome, PopAttemptOutcome::Refused(_)) {
                    // It may be refused for long, for example a dead letter on a full disk. So the
                    // other lite topics come first.
                    table.mark_ready(key.parent_topic, key.group, &name, &broker.suspended_polls);
                } else {
                    table.put_back(key, name);
                }
                otherwise = outcome;
                break;
            }
        }
    }
    for (name, error) in without_room {
        table.mark_ready(key.parent_topic, key.group, &name, &broker.suspended_polls);
        if matches!(
            otherwise,
            PopAttemptOutcome::Nothing | PopAttemptOutcome::More
        ) {
            otherwise = PopAttemptOutcome::Refused(error.into());
        }
    }
    if served.is_empty() {
        return otherwise;
    }
    table.note_delivery(key, attempt, served);
    collector.deliver(target)
}

/// Checks `maxLmqConsumerOffsets` before a group begins with the messages of a lite topic.
pub(super) fn check_room(
    broker: &BrokerState,
    group: &str,
    queue: &str,
) -> Result<(), TooManyConsumerOffsets> {
    let room = broker
        .metadata
        .offsets
        .check_room(&broker.node.config(), group, queue);
    let needs_offset =
        || broker.pop_leases.find(group, queue).is_none() && broker.store.max_offset(queue, 0) > 0;
    room.or_else(|error| if needs_offset() { Err(error) } else { Ok(()) })
}

/// Marks the lite topics in which a wildcard group has a backlog. Blocks.
fn scan(
    broker: &BrokerState,
    LiteParentTopicGroupClientKey {
        parent_topic,
        group,
        ..
    }: LiteParentTopicGroupClientKey<'_>,
) {
    if !broker.lite_subscriptions.begin_scan(parent_topic, group) {
        return;
    }
    for (queue, info) in broker.store.light_queue_pages(parent_topic).flatten() {
        let committed = broker.metadata.offsets.query(group, &queue, 0);
        if committed.unwrap_or(0) < info.max_offset {
            broker.wake_consumers(&queue, group);
        }
    }
}

/// [`SingleQueuePopContext::run`] for the queue of a lite topic. After an error, the lite topic has
/// to stay in the ready list.
fn pop_queue(
    collector: &mut PopResultBuilder<'_>,
    queue: &str,
    lease_topic: &Topic,
    may_block: bool,
) -> Result<Option<u64>, PopAttemptOutcome> {
    let broker = collector.broker;
    let group = &*collector.request.group;
    let committed = broker.metadata.offsets.query(group, queue, 0);
    if committed.unwrap_or(0) >= broker.store.max_offset(queue, 0)
        && broker.pop_leases.find(group, queue).is_none()
    {
        return Ok(None);
    }
    let topic_leases = broker.pop_leases.open(group, queue);
    let mut lease_queues = topic_leases.lock().ok_or(PopAttemptOutcome::More)?;
    let (reset, committed) = broker.metadata.offsets.position(group, queue, 0);
    let committed = committed.unwrap_or(0);
    let entry = lease_queues.queues.entry(QUEUE);
    let leases = entry.or_insert_with(|| QueuePopLeases::new(committed));
    if let Some(next) = reset {
        // The log may have leases that are no longer in memory.
        leases::log_restart(broker, group, queue, (QUEUE, leases), next);
    }
    if committed > leases.committable_offset() {
        leases.skip_to(committed);
    }
    let pop = SingleQueuePopContext {
        result_builder: collector,
        topic_leases: &topic_leases,
        stored_topic: queue,
        queue: QUEUE,
        lease_record_topic: lease_topic,
        allows_blocking_reads: may_block,
    };
    let leased = pop.run(lease_queues);
    if !matches!(leased, Ok(Some(_))) {
        broker.pop_leases.remove_if_idle(&topic_leases);
    }
    leased
}

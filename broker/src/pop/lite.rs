//! Delivers the messages of lite topics (upstream `PopLiteMessageProcessor`). Each lite topic is an
//! ordered queue with the usual leases, which stay in memory only while it has messages in flight.
//! A pop examines only the lite topics in its client's ready list ([`broker_core::lite`]).

use broker_core::BrokerState;
use broker_core::lite::LiteClientKey;
use broker_core::metadata::offset::TooManyConsumerOffsets;
use broker_core::metadata::topic::Topic;
use broker_core::pop::PopQueueId;
use broker_core::pop::queue::QueuePopLeases;
use memory::MemoryReservation;
use protocol::lite;

use super::single_queue::SingleQueuePopContext;
use super::{PopAttemptOutcome, PopResultBuilder, ValidatedPopRequest};
use crate::append::group_commit::DurabilityRequirement;
use crate::pop::leases;

const QUEUE: PopQueueId = PopQueueId::LITE;
/// The most lite topics that one attempt examines, so that it does not occupy its thread for long.
const MAX_EXAMINED: usize = 256;

/// The client of a pop from lite topics.
pub(crate) struct LitePopClient {
    pub(crate) client_id: Box<str>,
    pub(crate) user: Option<Box<str>>,
    /// Whether the client's group is a wildcard group, which gets all lite topics.
    pub(crate) subscribes_all_lite_topics: bool,
}

impl LitePopClient {
    pub(super) fn key<'a>(&'a self, request: &'a ValidatedPopRequest) -> LiteClientKey<'a> {
        LiteClientKey {
            parent_topic: request.topic.name(),
            group: &request.group,
            client_id: &self.client_id,
        }
    }
}

/// Wakes the client's next waiting pop when this pop ends, however it ends. That pop takes over the
/// lite topics that remain in the ready list.
pub(super) struct LitePopWakeGuard<'a>(pub(super) &'a BrokerState, pub(super) LiteClientKey<'a>);

impl Drop for LitePopWakeGuard<'_> {
    fn drop(&mut self) {
        let Self(broker, key) = *self;
        broker
            .lite_subscriptions
            .wake_if_ready(key, &broker.suspended_polls);
    }
}

/// Pops messages from the lite topics in the client's ready list, one batch from each. Reads from
/// disk only if `may_block` is set.
///
/// The ready list is served in rounds, and examining a lite topic removes it from the list. A lite
/// topic that cannot be served now is therefore returned: to the current round if the next attempt
/// can serve it, and otherwise to the next round, so that the other lite topics go first.
pub(super) fn attempt(
    broker: &BrokerState,
    (request, client): (&ValidatedPopRequest, &LitePopClient),
    lease_topic: &Topic,
    memory: &mut Option<MemoryReservation>,
    may_block: bool,
) -> PopAttemptOutcome {
    let subscriptions = &broker.lite_subscriptions;
    let key = client.key(request);
    let attempt_id = request.order_attempt_id.as_deref().unwrap_or_default();

    // At the first pop of a wildcard group, a scan fills the ready list. The scan needs the disk.
    let needs_scan = subscriptions.begin_pop(
        key,
        client.user.as_deref(),
        client.subscribes_all_lite_topics,
        attempt_id,
        request.connection_id,
    );
    match needs_scan {
        Ok(false) => {}
        Ok(true) if may_block => mark_backlogs_ready(broker, key),
        Ok(true) => return PopAttemptOutcome::NeedsDisk(QUEUE),
        Err(exceeded) => return PopAttemptOutcome::Refused(exceeded.into()),
    }

    let mut builder = PopResultBuilder::new(broker, request, memory);
    let mut durability = DurabilityRequirement::nothing(broker);
    let mut served_topics = Vec::new();
    let mut topics_over_offset_limit = Vec::new();
    // The result if no lite topic has messages. If the loop stops at its limit, more are ready.
    let mut outcome_if_empty = PopAttemptOutcome::TryAgain;
    let defer_to_next_round = |name: &str| {
        subscriptions.mark_ready(key.parent_topic, key.group, name, &broker.suspended_polls)
    };

    for _ in 0..MAX_EXAMINED {
        if builder.is_full() {
            break;
        }
        let Some(name) = subscriptions.take_ready(key) else {
            outcome_if_empty = PopAttemptOutcome::NoMessages;
            break;
        };
        // Skip a lite topic that this attempt has already served, because a second pop with the
        // same attempt id would redeliver its batch. The lite topic becomes ready again when its
        // lease ends.
        if served_topics.contains(&name) {
            continue;
        }

        let queue = lite::queue_name(key.parent_topic, &name);
        if let Err(error) = check_room(broker, key.group, &queue) {
            topics_over_offset_limit.push((name, error));
            continue;
        }

        let records_start = builder.records.len();
        match pop_queue(&mut builder, &queue, lease_topic, may_block) {
            Ok(Some(lease_record_end)) => {
                durability.end_phy_offset = lease_record_end;
                served_topics.push(name);
            }
            // No message is available, so the lite topic stays out of the ready list.
            Ok(None) => builder.records.truncate(records_start),
            Err(outcome) => {
                builder.records.truncate(records_start);
                if matches!(outcome, PopAttemptOutcome::Refused(_)) {
                    // The refusal may persist, for example for a dead letter on a full disk, and
                    // must not hold up the other lite topics.
                    defer_to_next_round(&name);
                } else {
                    // The next attempt, with the disk or more memory if needed, can serve this
                    // lite topic. So it returns to the current round.
                    subscriptions.put_back(key, name);
                }
                outcome_if_empty = outcome;
                break;
            }
        }
    }

    // The lite topics for which the group may not add an offset were kept out of the ready list
    // until now, or the loop above would have taken them again. Their error is reported unless the
    // attempt has messages or has stopped at another obstacle.
    for (name, error) in topics_over_offset_limit {
        defer_to_next_round(&name);
        if matches!(
            outcome_if_empty,
            PopAttemptOutcome::NoMessages | PopAttemptOutcome::TryAgain
        ) {
            outcome_if_empty = PopAttemptOutcome::Refused(error.into());
        }
    }

    if served_topics.is_empty() {
        return outcome_if_empty;
    }
    subscriptions.note_delivery(key, attempt_id, served_topics);
    builder.deliver(durability)
}

/// Checks `maxLmqConsumerOffsets` before a group begins to consume a lite topic. The limit applies
/// only if the group would need a new offset.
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
    match room {
        Err(error) if needs_offset() => Err(error),
        _ => Ok(()),
    }
}

/// Marks as ready the lite topics in which a wildcard group has a backlog. Blocks.
fn mark_backlogs_ready(
    broker: &BrokerState,
    LiteClientKey {
        parent_topic,
        group,
        ..
    }: LiteClientKey<'_>,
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

/// Pops one batch from the queue of a lite topic into `builder`. Returns the log position after its
/// lease record, or `None` if no message is available. After an error, the caller must return the
/// lite topic to the ready list.
fn pop_queue(
    builder: &mut PopResultBuilder<'_>,
    queue: &str,
    lease_topic: &Topic,
    may_block: bool,
) -> Result<Option<u64>, PopAttemptOutcome> {
    let broker = builder.broker;
    let group = &*builder.request.group;

    // Do not create an entry in the lease table if there is nothing to deliver or to redeliver.
    let committed = broker.metadata.offsets.query(group, queue, 0);
    let is_caught_up = committed.unwrap_or(0) >= broker.store.max_offset(queue, 0);
    if is_caught_up && broker.pop_leases.find(group, queue).is_none() {
        return Ok(None);
    }

    // Bring the leases in line with offset resets and commits.
    let topic_leases = broker.pop_leases.open(group, queue);
    let mut lease_queues = topic_leases.lock().ok_or(PopAttemptOutcome::TryAgain)?;
    let (reset, committed) = broker.metadata.offsets.position(group, queue, 0);
    let committed = committed.unwrap_or(0);
    let entry = lease_queues.queues.entry(QUEUE);
    let leases = entry.or_insert_with(|| QueuePopLeases::new(committed));
    if let Some(next) = reset {
        // Always log the restart, because the log may have leases of this queue that are no longer
        // in memory.
        leases::log_restart(broker, group, queue, (QUEUE, leases), next);
    }
    if committed > leases.committable_offset() {
        leases.skip_to(committed);
    }

    let pop = SingleQueuePopContext {
        result_builder: builder,
        topic_leases: &topic_leases,
        stored_topic: queue,
        queue: QUEUE,
        lease_record_topic: lease_topic,
        allows_blocking_reads: may_block,
    };
    let leased = pop.run(lease_queues);

    // Without a new lease, the entry that was opened above may be unused.
    if !matches!(leased, Ok(Some(_))) {
        broker.pop_leases.remove_if_idle(&topic_leases);
    }
    leased
}

//! Delivers the messages of lite topics (upstream `PopLiteMessageProcessor`). Each lite topic is an
//! ordered queue with the usual pop leases. The leases stay in memory only while the lite topic has
//! messages in flight. A pop examines only the lite topics in its client's ready list
//! ([`broker_core::lite`]).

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
/// The maximum number of lite topics that one pop attempt examines. The limit keeps an attempt from
/// occupying its thread for long.
const MAX_EXAMINED: usize = 256;

/// A client that pops from lite topics.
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

/// A guard that wakes the client's next waiting pop when the current pop ends for any reason. The
/// woken pop takes over the lite topics that remain in the ready list.
pub(super) struct LitePopWakeGuard<'a>(pub(super) &'a BrokerState, pub(super) LiteClientKey<'a>);

impl Drop for LitePopWakeGuard<'_> {
    fn drop(&mut self) {
        let Self(broker, key) = *self;
        broker
            .lite_subscriptions
            .wake_if_ready(key, &broker.suspended_polls);
    }
}

/// Pops one batch from each lite topic in the client's *ready list*, which holds the lite topics
/// that may have messages for the client. Reads from disk only if `may_block` is set.
///
/// The ready list is served in rounds. Examining a lite topic removes it from the list, so a lite
/// topic that cannot be served now has to be put back:
/// - If the next attempt can serve the lite topic, it goes back into the current round.
/// - Otherwise it goes into the next round, so that the other lite topics come first.
pub(super) fn attempt(
    broker: &BrokerState,
    (request, client): (&ValidatedPopRequest, &LitePopClient),
    lease_topic: &Topic,
    memory: &mut Option<MemoryReservation>,
    may_block: bool,
) -> PopAttemptOutcome {
    let subscriptions = &broker.lite_subscriptions;
    let client_key = client.key(request);
    let attempt_id = request.order_attempt_id.as_deref().unwrap_or_default();

    // A wildcard group subscribes to all lite topics. At the first pop of such a group, a scan for
    // lite topics with a backlog fills the ready list. The scan reads from disk.
    let needs_scan = subscriptions.begin_pop(
        client_key,
        client.user.as_deref(),
        client.subscribes_all_lite_topics,
        attempt_id,
        request.connection_id,
    );
    match needs_scan {
        Ok(false) => {}
        Ok(true) if may_block => mark_backlogs_ready(broker, client_key),
        Ok(true) => return PopAttemptOutcome::NeedsDisk(QUEUE),
        Err(exceeded) => return PopAttemptOutcome::Refused(exceeded.into()),
    }

    let mut builder = PopResultBuilder::new(broker, request, memory);
    let mut durability = DurabilityRequirement::nothing(broker);
    let mut served_topics = Vec::new();
    let mut topics_over_offset_limit = Vec::new();

    // The outcome to return if the loop pops no messages. It starts as `TryAgain`, which is right
    // if the loop reaches `MAX_EXAMINED` while more lite topics are ready.
    let mut outcome_if_empty = PopAttemptOutcome::TryAgain;

    let defer_to_next_round = |lite_topic: &str| {
        subscriptions.mark_ready(
            client_key.parent_topic,
            client_key.group,
            lite_topic,
            &broker.suspended_polls,
        )
    };

    for _ in 0..MAX_EXAMINED {
        if builder.is_full() {
            break;
        }
        let Some(lite_topic) = subscriptions.take_ready(client_key) else {
            outcome_if_empty = PopAttemptOutcome::NoMessages;
            break;
        };
        // Skip a lite topic that this attempt has already served, because a second pop with the
        // same attempt id would redeliver the same batch. The lite topic becomes ready again when
        // the batch's lease ends.
        if served_topics.contains(&lite_topic) {
            continue;
        }

        // Set a lite topic aside if the group needs a new consumer offset for it, but the limit on
        // consumer offsets is reached.
        let queue = lite::queue_name(client_key.parent_topic, &lite_topic);
        if let Err(error) = check_room(broker, client_key.group, &queue) {
            topics_over_offset_limit.push((lite_topic, error));
            continue;
        }

        let records_start = builder.records.len();
        match pop_queue(&mut builder, &queue, lease_topic, may_block) {
            Ok(Some(lease_record_end)) => {
                durability.end_phy_offset = lease_record_end;
                served_topics.push(lite_topic);
            }
            // No message is available, so the lite topic stays out of the ready list.
            Ok(None) => builder.records.truncate(records_start),
            Err(outcome) => {
                builder.records.truncate(records_start);
                if matches!(outcome, PopAttemptOutcome::Refused(_)) {
                    // The refusal may persist, for example if a dead letter cannot be stored on a
                    // full disk. So let the other lite topics go first.
                    defer_to_next_round(&lite_topic);
                } else {
                    // The next attempt can serve this lite topic, if necessary by reading from disk
                    // or with more memory. So put the lite topic back into the current round.
                    subscriptions.put_back(client_key, lite_topic);
                }
                outcome_if_empty = outcome;
                break;
            }
        }
    }

    // Put the lite topics that were set aside back on the ready list. Doing so inside the loop
    // would have made the loop take them again. The error about the offset limit is reported only
    // if the attempt has popped no messages and has met no other obstacle.
    for (lite_topic, error) in topics_over_offset_limit {
        defer_to_next_round(&lite_topic);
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
    subscriptions.note_delivery(client_key, attempt_id, served_topics);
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

/// Finds the lite topics in which a wildcard group has a backlog, and marks them as ready. Blocks
/// the thread.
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

/// Pops one batch from `queue`, the queue of a lite topic, into `builder`. Returns the log position
/// after the batch's lease record, or `None` if no message is available.
///
/// After an error, the caller must put the lite topic back on the client's ready list.
fn pop_queue(
    builder: &mut PopResultBuilder<'_>,
    queue: &str,
    lease_topic: &Topic,
    may_block: bool,
) -> Result<Option<u64>, PopAttemptOutcome> {
    let broker = builder.broker;
    let group = &*builder.request.group;

    // Return before the lease table gets an entry for this queue if there is nothing to deliver
    // (the group has caught up) and nothing to redeliver (the group has no leases). A lite topic
    // has only queue 0.
    let committed_offset = broker.metadata.offsets.query(group, queue, 0);
    let is_caught_up = committed_offset.unwrap_or(0) >= broker.store.max_offset(queue, 0);
    if is_caught_up && broker.pop_leases.find(group, queue).is_none() {
        return Ok(None);
    }

    // Bring the leases in line with the group's consumer offset, which may have been reset or
    // committed since the last pop.
    let topic_leases = broker.pop_leases.open(group, queue);
    let mut lease_queues = topic_leases.lock().ok_or(PopAttemptOutcome::TryAgain)?;
    let (reset_offset, committed_offset) = broker.metadata.offsets.position(group, queue, 0);
    let committed_offset = committed_offset.unwrap_or(0);
    let entry = lease_queues.queues.entry(QUEUE);
    let leases = entry.or_insert_with(|| QueuePopLeases::new(committed_offset));
    if let Some(restart_offset) = reset_offset {
        // A reset restarts the queue's leases at the new offset. Log the restart even if it changes
        // nothing in memory, because the log may still have older leases of this queue.
        leases::log_restart(broker, group, queue, (QUEUE, leases), restart_offset);
    }
    if committed_offset > leases.committable_offset() {
        leases.skip_to(committed_offset);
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

    // If no message was leased, the lease table's entry for this queue may be empty. Remove it
    // then.
    if !matches!(leased, Ok(Some(_))) {
        broker.pop_leases.remove_if_idle(&topic_leases);
    }
    leased
}

//! Delivers the messages of lite topics (upstream `PopLiteMessageProcessor`). Each lite topic is an
//! ordered queue with the usual pop leases. The leases stay in memory only while the lite topic has
//! messages in flight. Each client has a *ready list* of lite topics that may have messages for it
//! ([`broker_core::lite`]). A pop examines only the lite topics in that list.

use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::lite::LiteClientKey;
use broker_core::metadata::topic::Topic;
use broker_core::pop::PopQueueId;
use broker_core::pop::queue::QueuePopLeases;
use memory::MemoryReservation;
use protocol::lite;

use super::single_queue::SingleQueuePopContext;
use super::{PopAttemptOutcome, PopResultBuilder, ValidatedPopRequest};
use crate::append::group_commit::DurabilityRequirement;
use crate::pop::leases;
use crate::request_error::RequestError;

const QUEUE: PopQueueId = PopQueueId::LITE;
/// The maximum number of lite topics that one pop attempt examines. The limit keeps an attempt from
/// occupying its thread for long.
const MAX_EXAMINED: usize = 256;

/// A client that pops from lite topics.
pub(crate) struct LitePopClient {
    pub(crate) client_id: Box<str>,
    pub(crate) user: Option<Box<str>>,
    pub(crate) is_administrator: bool,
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

/// Makes one *attempt* to pop messages from lite topics. The returned outcome may ask the caller
/// for another attempt. Reads from disk only if `may_block` is set.
///
/// The client has a *ready list* of the lite topics that may have messages for it. The attempt
/// takes lite topics off that list, and pops one batch from each. A lite topic that cannot be
/// served now has to be put back. The list is served in rounds, so there are two ways to do that:
/// - If the next attempt can serve the lite topic, the lite topic goes back into the current round.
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
    let ordinary_user = if client.is_administrator {
        None
    } else {
        client.user.as_deref()
    };
    let order_attempt_id = request.order_attempt_id.as_deref().unwrap_or_default();

    if let Err(outcome) = begin_pop(broker, (request, client), order_attempt_id, may_block) {
        return outcome;
    }

    let mut builder = PopResultBuilder::new(broker, request, memory);
    let mut durability = DurabilityRequirement::nothing(broker);
    let mut served_topics = Vec::new();
    let mut topics_over_offset_limit = Vec::new();

    // The outcome to return if the loop pops no messages. The initial value covers the case that
    // the loop stops at `MAX_EXAMINED`: more lite topics may then be ready, so try again.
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
            // The ready list is empty. But a client that subscribes to all lite topics may still
            // await a scan for lite topics with a backlog. The next attempt continues that scan, so
            // keep `TryAgain` in that case.
            let is_scan_due = client.subscribes_all_lite_topics
                && subscriptions.is_scan_due(client_key.parent_topic, client_key.group);
            if !is_scan_due {
                outcome_if_empty = PopAttemptOutcome::NoMessages;
            }
            break;
        };

        // Skip a lite topic that this call has already served. A second `pop_queue` would use the
        // same `order_attempt_id`, so it would count as a retry by the client and deliver the same
        // batch again. Skipping loses nothing, because the lite topic becomes ready again when the
        // lease on that batch ends.
        if served_topics.contains(&lite_topic) {
            continue;
        }

        // The group may need a new consumer offset for this lite topic, but the number of consumer
        // offsets is limited. If that limit is reached, set the lite topic aside until after the
        // loop.
        let queue = lite::queue_name(client_key.parent_topic, &lite_topic);
        if let Err(error) = check_offset_limit(broker, ordinary_user, client_key.group, &queue) {
            topics_over_offset_limit.push((lite_topic, error));
            continue;
        }

        // Pop one batch. Unless that succeeds, discard any records that it has added to the result.
        let records_start = builder.records.len();
        match pop_queue(&mut builder, &queue, lease_topic, may_block) {
            Ok(Some(lease_record_end)) => {
                durability.end_phy_offset = lease_record_end;
                served_topics.push(lite_topic);
            }
            // No message is available, so the lite topic stays out of the ready list.
            Ok(None) => builder.records.truncate(records_start),
            // The refusal may persist, for example if a dead letter cannot be stored on a full
            // disk. So let the other lite topics go first.
            Err(refusal @ PopAttemptOutcome::Refused(_)) => {
                builder.records.truncate(records_start);
                defer_to_next_round(&lite_topic);
                outcome_if_empty = refusal;
                break;
            }
            // Any other error asks for another attempt, for example one that reads from disk or has
            // more memory. That attempt can serve this lite topic, so put the lite topic back into
            // the current round.
            Err(retry_outcome) => {
                builder.records.truncate(records_start);
                subscriptions.put_back(client_key, lite_topic);
                outcome_if_empty = retry_outcome;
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
            outcome_if_empty = PopAttemptOutcome::Refused(error);
        }
    }

    if served_topics.is_empty() {
        return outcome_if_empty;
    }
    subscriptions.note_delivery(client_key, order_attempt_id, served_topics);
    builder.deliver(durability)
}

/// Registers the client's pop. If the pop cannot proceed, the returned error is the outcome of this
/// pop attempt.
///
/// A wildcard group subscribes to all lite topics. At the first pop of such a group, and after its
/// ready list has overflowed, the broker scans for lite topics that have a backlog, and adds them
/// to the ready list. The scan reads from disk.
#[inline]
fn begin_pop(
    broker: &BrokerState,
    (request, client): (&ValidatedPopRequest, &LitePopClient),
    attempt_id: &str,
    may_block: bool,
) -> Result<(), PopAttemptOutcome> {
    let client_key = client.key(request);
    let needs_scan = broker
        .lite_subscriptions
        .begin_pop(
            client_key,
            client.user.as_deref(),
            client.subscribes_all_lite_topics,
            attempt_id,
            request.connection_id,
        )
        .map_err(|exceeded| PopAttemptOutcome::Refused(exceeded.into()))?;

    if needs_scan {
        if !may_block {
            return Err(PopAttemptOutcome::NeedsDisk(QUEUE));
        }
        mark_backlogs_ready(broker, client_key);
    }
    Ok(())
}

/// Checks that there is room for a new consumer offset, before a group begins to consume a lite
/// topic. Two limits apply: `maxLmqConsumerOffsets`, and the share of that number which the
/// ordinary user `user` may use. The check passes if the group needs no new offset.
pub(super) fn check_offset_limit(
    broker: &BrokerState,
    user: Option<&str>,
    group: &str,
    queue: &str,
) -> Result<(), RequestError> {
    let config = broker.node.config();
    let room = broker.metadata.offsets.check_room(&config, group, queue);
    let needs_share = user.is_some() && broker.needs_share_of_offsets(&config, group, queue);
    let needs_offset =
        || broker.pop_leases.find(group, queue).is_none() && broker.store.max_offset(queue, 0) > 0;

    // The limits matter only if the group would need a new offset: the lite topic has messages, and
    // the group has no leases in it yet.
    if (room.is_err() || needs_share) && needs_offset() {
        room?;
        broker.admit_offsets(&config, user, group, queue)?;
    }
    Ok(())
}

/// Continues the scan for lite topics in which a wildcard group has a backlog, and adds those that
/// it finds to the ready list. Blocks the thread.
fn mark_backlogs_ready(
    broker: &BrokerState,
    LiteClientKey {
        parent_topic,
        group,
        ..
    }: LiteClientKey<'_>,
) {
    let read_page = |cursor: usize, limit: usize| {
        let (page, next_cursor) =
            broker
                .store
                .light_queue_page_with_limit(parent_topic, cursor, limit);

        let mut names: Vec<Arc<str>> = Vec::new();
        for (queue, info) in page {
            let committed = broker.metadata.offsets.query(group, &queue, 0);
            if committed.unwrap_or(0) < info.max_offset
                && let Some((_, name)) = lite::parse_queue_name(&queue)
            {
                names.push(name.into());
            }
        }
        (names, next_cursor)
    };

    let subscriptions = &broker.lite_subscriptions;
    subscriptions.continue_scan(parent_topic, group, &broker.suspended_polls, read_page);
}

/// Pops one batch from `queue`, the queue of a lite topic, into `builder`. The batch gets a
/// *lease*, which hides it from other consumers and is stored as a record in the log. Returns the
/// log position after that record, or `None` if no message is available.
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

    // Return early if there is nothing to deliver (the group has caught up) and nothing to
    // redeliver (the group has no leases). Returning here avoids creating an entry in the lease
    // table. The `0` is the queue id, because a lite topic has only one queue.
    let committed_offset = broker.metadata.offsets.query(group, queue, 0);
    let is_caught_up = committed_offset.unwrap_or(0) >= broker.store.max_offset(queue, 0);
    if is_caught_up && broker.pop_leases.find(group, queue).is_none() {
        return Ok(None);
    }

    // Bring the leases in line with the group's consumer offset, which may have been reset or
    // committed since the last pop.
    let topic_leases = broker.pop_leases.open(group, queue);
    let mut lease_queues = topic_leases.lock().ok_or(PopAttemptOutcome::TryAgain)?;
    let request = builder.request;
    lease_queues.charge_to(request.user.as_ref(), request.user_quota.as_ref());
    let (reset_offset, committed_offset) = broker
        .metadata
        .offsets
        .take_reset_and_query(group, queue, 0);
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

    // `open` above may have created an entry in the lease table. If no message was leased, that
    // entry may be empty, and is then removed.
    let has_leased_messages = matches!(leased, Ok(Some(_)));
    if !has_leased_messages {
        broker.pop_leases.remove_if_idle(&topic_leases);
    }
    leased
}

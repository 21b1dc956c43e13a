//! Consumer requests other than pulls: group members (38), offsets (14, 15, 29–32) and queue locks
//! (41, 42).

use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::client::ReaderStart;
use broker_core::metadata::offset::OffsetCommitOutcome;
use broker_core::metadata::subscription::validate_group;
use broker_core::node::role::ReplicaRole;
use broker_core::state::DurabilityWaitError;
use futures::future::join_all;
use protocol::body::{
    GetConsumerListByGroupResponseBody, LockBatchRequestBody, LockBatchResponseBody, TopicList,
};
use protocol::constants::{MASTER_ID, RETRY_GROUP_TOPIC_PREFIX};
use protocol::static_topic::LOGICAL_FIELD;
use protocol::{RemotingCommand, request_code, response_code};
use remoting::Connection;
use store::BoundaryType;
use tokio::time::Instant;

use super::handler::{ExtFieldGetters, RequestError, RequestHandlerResult, body, ok, ok_json};
use crate::append::static_topics::physical_queue;
use crate::authorization::Principal;
use crate::blocking::run_blocking;
use crate::pop::{leases, pop_request};
use crate::pull::forks;
use crate::replication::ha::metadata_sync;

/// How long a master that may have been replaced keeps renewing queue locks. A consumer trusts a
/// renewed lock for 30 s, and the next master keeps the lock for 60 s. So the consumer stops
/// consuming before the next master can grant the lock to another consumer.
const MAX_UNCONFIRMED_RENEWALS: Duration = Duration::from_secs(15);
/// The timeout for asking another broker group whether a consumer group reads a topic. It is
/// shorter than the request timeout of the waiting consumer, which is at least 3 s.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);
/// An ext field of QUERY_TOPICS_BY_CONSUMER. A broker sets it to ask another broker group whether a
/// consumer group is new to a topic. The field's value is that topic.
const DECIDING_TOPIC_FIELD: &str = "decidingTopic";
/// An ext field of the response to a [`DECIDING_TOPIC_FIELD`] question. It says how many
/// milliseconds ago the new consumer group began to read the topic.
const READER_AGE_FIELD: &str = "readerAgeMs";
/// The placeholder that is reported as a group's only member during a forced rebalance. An empty
/// member list would have no effect, because clients ignore it.
const NO_MEMBER: &str = "forced-rebalance";

/// GET_CONSUMER_LIST_BY_GROUP (38).
pub(crate) fn get_consumer_list_by_group(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let group = request.text("consumerGroup")?;
    let forced = &broker.clients.forced_rebalances;
    if forced.hides_members(group, Instant::now()) {
        return ok_json(&GetConsumerListByGroupResponseBody {
            consumer_id_list: vec![NO_MEMBER.to_owned()],
        });
    }

    let ids = broker
        .clients
        .consumers
        .group(group)
        .map(|members| members.client_ids())
        .unwrap_or_default();
    if ids.is_empty() {
        return Err(RequestError::system_error(format!(
            "no consumer for this group, {group}"
        )));
    }
    ok_json(&GetConsumerListByGroupResponseBody {
        consumer_id_list: ids.iter().map(ToString::to_string).collect(),
    })
}

/// Rejects a request for offsets until a restarted master has fetched the offsets that were
/// committed to its slaves while it was down. Otherwise a consumer that still has this broker's
/// address would resume at a stale offset. A rejected consumer retries.
pub(super) fn ensure_offsets_known(broker: &BrokerState) -> Result<(), RequestError> {
    let is_undecided = broker.node.role.role() == ReplicaRole::Undecided;

    // A master with a fixed role begins to accept slaves as soon as it has fetched their offsets.
    // So if it accepts slaves, it knows the offsets, even if its role is still undecided.
    if is_undecided && (broker.node.elects_master() || !broker.node.accepts_slaves()) {
        return Err(broker.not_master().into());
    }
    Ok(())
}

/// QUERY_CONSUMER_OFFSET (14).
///
/// If the group has no stored offset, the response depends on the queue. If the queue's first
/// message is still in memory, the response is 0, so the client reads the queue from the start.
/// Otherwise the response is QUERY_NOT_FOUND (22), and the client decides where to start.
///
/// For an empty queue, upstream answers 22 too. A client that wants to start at the end then asks
/// for the maximum offset with a second request, and misses messages that arrive between the two
/// requests. An empty queue has only one possible offset, so this broker returns that offset
/// directly.
///
/// With `honorConsumeFromWhere`, the client decides where to start only if the queue already had
/// messages when the group began to read the topic.
pub(crate) async fn query_consumer_offset(
    broker: Arc<BrokerState>,
    principal: Principal,
    request: RemotingCommand,
) -> RequestHandlerResult {
    let reader = if broker.node.config().honor_consume_from_where {
        reader_status(&broker, &request).await?
    } else {
        ReaderStatus::Unknown
    };
    run_blocking(&broker, move |broker| {
        start_offset(broker, &principal, &request, reader)
    })
    .await
}

/// Whether a consumer group is new to a topic.
#[derive(Clone, Copy)]
enum ReaderStatus {
    /// The status cannot be determined, for example because another broker group does not respond.
    Unknown,
    /// The group has offsets for the topic, so a queue without an offset was added later.
    Established,
    /// The group began to read the topic recently. The value says when.
    New(ReaderStart),
}

/// Determines whether the request's consumer group is a new or an established reader of the
/// request's topic. For a new reader, also determines when it began to read.
///
/// If this broker has no offsets of the consumer group, it asks the masters of the other broker
/// groups that have the topic. The consumer group is new only if all these masters respond, and
/// none of them reports it as established.
async fn reader_status(
    broker: &BrokerState,
    request: &RemotingCommand,
) -> Result<ReaderStatus, RequestError> {
    let group = request.text("consumerGroup")?;
    let topic = request.text("topic")?;

    // The status cannot be determined while this broker's own consumer offsets are incomplete.
    if ensure_offsets_known(broker).is_err() || broker.metadata_sync.is_initial_copy() {
        return Ok(ReaderStatus::Unknown);
    }

    // Reuse an earlier finding that the group is new.
    let new_readers = &broker.clients.new_readers;
    let clock = &broker.node.clock;
    if let Some(start) = new_readers.get(group, topic, clock.monotonic()) {
        return Ok(ReaderStatus::New(start));
    }

    // A consumer group with offsets for the topic is established. The reader of a retry topic
    // always counts as established, because even a new group must read all its retry messages.
    if broker.metadata.offsets.offsets(group, topic).is_some()
        || topic.starts_with(RETRY_GROUP_TOPIC_PREFIX)
    {
        return Ok(ReaderStatus::Established);
    }

    // Asking the other broker groups is pointless if the topic is unknown, if the consumer group's
    // name is invalid, or if the client wants only a stored offset (`setZeroIfNotFound=false`).
    if broker.metadata.topics.get(topic).is_none()
        || validate_group(group).is_err()
        || request.ext_bool("setZeroIfNotFound") == Some(false)
    {
        return Ok(ReaderStatus::Unknown);
    }

    // Take the time of the subscription as the start of reading, rather than the current time. A
    // consumer that was started before its topic existed finds this broker only much later.
    let members = broker.clients.consumers.group(group);
    let subscribed_at = members.and_then(|members| members.subscribed_at_ms(topic, &**clock));
    let mut start = ReaderStart {
        time_ms: subscribed_at.unwrap_or_else(|| clock.now_ms()),
        phy_offset: broker.store.appended_offset(),
    };

    let Some(route) = broker.routes.topic_route(topic).await else {
        return Ok(ReaderStatus::Unknown);
    };
    let question = RemotingCommand::request(request_code::QUERY_TOPICS_BY_CONSUMER)
        .with_ext("group", group)
        .with_ext(DECIDING_TOPIC_FIELD, topic);
    let peers = route
        .broker_datas
        .iter()
        .filter(|peer| peer.broker_name != broker.node.name());
    let answers = join_all(peers.map(async |peer| {
        let address = peer.broker_addrs.get(&MASTER_ID)?;
        ask_peer(broker, address, &question, topic).await
    }))
    .await;

    // An answer is `None` if that broker group has no master or did not respond.
    if answers.iter().flatten().any(PeerAnswer::is_established) {
        return Ok(ReaderStatus::Established);
    }
    if answers.iter().any(Option::is_none) {
        return Ok(ReaderStatus::Unknown);
    }

    // The consumer group is new on all broker groups. Its start is the earliest start that any of
    // them has recorded.
    let peer_start_times = answers.into_iter().filter_map(|answer| answer?.began_at_ms);
    start.time_ms = peer_start_times.fold(start.time_ms, i64::min);
    new_readers.insert(group, topic, start, clock.monotonic());
    Ok(ReaderStatus::New(start))
}

/// What another broker group knows about a consumer group on a topic.
struct PeerAnswer {
    reads_topic: bool,
    /// When the consumer group began to read the topic, if the other broker group considers it new.
    began_at_ms: Option<i64>,
}

impl PeerAnswer {
    fn is_established(&self) -> bool {
        self.reads_topic && self.began_at_ms.is_none()
    }
}

/// Sends a [`DECIDING_TOPIC_FIELD`] question to the master at `address`. Returns `None` if there is
/// no valid response in time.
async fn ask_peer(
    broker: &BrokerState,
    address: &str,
    question: &RemotingCommand,
    topic: &str,
) -> Option<PeerAnswer> {
    let response = broker
        .other_masters_client
        .invoke(address, question.clone(), PEER_TIMEOUT)
        .await
        .ok()
        .filter(RemotingCommand::is_success)?;

    let topics = response.json::<TopicList>().ok()?.topic_list;
    let age_ms = response.optional_number::<i64>(READER_AGE_FIELD).ok()?;
    Some(PeerAnswer {
        reads_topic: topics.contains(topic),
        began_at_ms: age_ms.map(|age_ms| broker.node.clock.now_ms().saturating_sub(age_ms)),
    })
}

/// Completes the response to a QUERY_TOPICS_BY_CONSUMER request. If another broker group has asked
/// whether a consumer group is new, and it is new on this broker, [`READER_AGE_FIELD`] is added. In
/// all other cases the response is returned unchanged.
pub(super) fn answer_peer_question(
    broker: &BrokerState,
    request: &RemotingCommand,
    response: RemotingCommand,
) -> RequestHandlerResult {
    let Some(topic) = request.ext(DECIDING_TOPIC_FIELD) else {
        return Ok(response);
    };
    if !broker.node.is_master() {
        return Err(RequestError::system_error(
            "it is not known whether the group is new",
        ));
    }

    let readers = &broker.clients.new_readers;
    let clock = &broker.node.clock;
    let Some(start) = readers.get(request.text("group")?, topic, clock.monotonic()) else {
        return Ok(response);
    };
    let age_ms = clock.now_ms().saturating_sub(start.time_ms);
    Ok(response.with_ext(READER_AGE_FIELD, age_ms.to_string()))
}

/// Builds the response to QUERY_CONSUMER_OFFSET. May read from disk.
///
/// The response has the group's stored offset, if there is one. Otherwise it has the offset at
/// which this broker wants the group to start, or it is QUERY_NOT_FOUND, which lets the client
/// choose.
///
/// If the log once lost its tail, that point is called a [fork](broker_core::forks). An offset past
/// a fork may refer to lost messages, so the broker rewinds consumers with such offsets to the
/// fork.
fn start_offset(
    broker: &BrokerState,
    principal: &Principal,
    request: &RemotingCommand,
    reader_status: ReaderStatus,
) -> RequestHandlerResult {
    ensure_offsets_known(broker)?;
    let group = request.text("consumerGroup")?;
    let topic = request.text("topic")?;
    let queue_id = queue_of(broker, request)?;

    if broker.metadata.offsets.is_unchecked(topic, queue_id) {
        // Opening the queue checks whether the stored offset is beyond the queue's end, and
        // corrects it.
        broker.store.try_find_queue(topic, queue_id)?;
    }
    if broker.metadata_sync.is_initial_copy() {
        let remark = "service not available now: this broker is still copying its master's offsets";
        return Err(RequestError::new(
            response_code::SERVICE_NOT_AVAILABLE,
            remark,
        ));
    }

    if let Some(offset) = broker.metadata.offsets.query(group, topic, queue_id) {
        // Record that the client got this offset from the broker, so that the client is not rewound
        // to a fork when it uses the offset. Skip this if the stored offset itself may refer to
        // lost messages.
        let forks = broker.state_log.forks();
        if !forks.is_commit_unproven(group, topic, queue_id) {
            forks.offer(principal.address(), topic, queue_id, offset);
        }
        return offset_response(offset);
    }

    // The group has no offset for this queue, and this client wants only a stored one.
    if request.ext_bool("setZeroIfNotFound") == Some(false) {
        return Err(not_found(
            "Not found, do not set to zero, maybe this group boot first",
        ));
    }

    // Choose a start offset. If the queue is empty, its end is the only choice.
    let (min_offset, max_offset) = broker.store.offset_range(topic, queue_id)?;
    if min_offset >= max_offset {
        return offset_response(max_offset);
    }

    // Decide whether the group should read the queue from its start.
    let reads_from_start = match reader_status {
        // Yes if the queue is young, which means that its very first message is still in memory.
        ReaderStatus::Unknown => {
            min_offset <= 0 && broker.is_in_memory(topic, queue_id, 0)? == Some(true)
        }
        // Yes, because the queue was added to a topic that the group already reads.
        ReaderStatus::Established => true,
        // Yes if the queue's first message was stored after the group began to read.
        ReaderStatus::New(start) => {
            let stored_at = broker.store.earliest_store_time(topic, queue_id)?;
            let first_entries = broker
                .store
                .query_consume_queue(topic, queue_id, min_offset, 1)?;
            first_entries.first().is_some_and(|(phy_offset, _, _)| {
                start.precedes(stored_at, phy_offset.unsigned_abs())
            })
        }
    };
    if reads_from_start {
        return offset_response(min_offset.max(0));
    }

    // Soon after a fork, a group without an offset may be a running group whose offsets were lost.
    // If its members started at the end of the queue, they would skip the messages stored since the
    // fork. So such members are told to start at the fork.
    let forks = broker.state_log.forks();
    let members = broker.clients.consumers.group(group);
    let members_start_at_end = members.is_some_and(|members| members.starts_at_end());
    match forks.recent_end(topic, queue_id, broker.node.clock.now_ms()) {
        Some(offset_at_fork) if members_start_at_end => {
            return offset_response(offset_at_fork.clamp(min_offset, max_offset));
        }
        // The members do not start at the end, so let the client choose its first offset. If that
        // offset is past the fork, the client is still rewound.
        Some(_) => {}
        // Without a recent fork, the group is really new. It cannot have read lost messages, so it
        // never needs to be rewound.
        None => broker.state_log.exempt_from_forks(group, topic, queue_id),
    }
    Err(not_found(
        "Not found, V3_0_6_SNAPSHOT maybe this group consumer boot first",
    ))
}

/// The physical queue that a request names.
fn queue_of(broker: &BrokerState, request: &RemotingCommand) -> Result<i32, RequestError> {
    let queue_id = request.number("queueId")?;
    let table = broker.metadata.topics.table();
    let topic = table.get(request.text("topic")?);
    match topic.and_then(|topic| topic.config.mapping_detail.as_ref()) {
        Some(mapping) => physical_queue(mapping, queue_id, request.ext(LOGICAL_FIELD)),
        None => Ok(queue_id),
    }
}

fn not_found(remark: &str) -> RequestError {
    RequestError::new(response_code::QUERY_NOT_FOUND, remark)
}

fn offset_response(offset: i64) -> RequestHandlerResult {
    Ok(RemotingCommand::response(response_code::SUCCESS).with_ext("offset", offset.to_string()))
}

/// UPDATE_CONSUMER_OFFSET (15): commits a group's offset in a queue.
///
/// The sender is a consumer, a tool, or a slave. A slave accepts commits while its master is
/// unavailable, and passes them on later. It adds two fields to such a commit:
/// - the position up to which the slave has applied the state log;
/// - the base offset, which is the master's offset that the slave had before the commit.
pub(crate) fn update_consumer_offset(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    ensure_offsets_known(broker)?;
    let group = request.text("consumerGroup")?;
    let topic = request.text("topic")?;
    let queue_id = queue_of(broker, request)?;
    let offset = request.number::<i64>("commitOffset")?;

    if broker.is_isolated() {
        return Err(RequestError::new(
            response_code::SERVICE_NOT_AVAILABLE,
            "this master is cut off from its group, and may have been replaced",
        ));
    }

    // A slave's commit may predate the deletion of a topic or group, or an offset reset. Reject
    // such a commit, because it would undo the deletion or reset.
    let slave_position = request.optional_number(metadata_sync::STATE_LOG_POSITION)?;
    if slave_position.is_some_and(|position| broker.state_log.is_stale(position)) {
        return Err(RequestError::system_error(
            "this slave has not applied the last deletion or reset",
        ));
    }

    check_commit_target(broker, group, topic, queue_id)?;
    let offsets = &broker.metadata.offsets;
    offsets.check_room(&broker.node.config(), group, topic)?;

    let consumer = forks::Consumer {
        group,
        topic,
        queue_id,
        connection_id: connection.id(),
        address: principal.address(),
    };
    // If the log once lost its tail (a "fork"), the consumer's offset may count lost messages.
    // `limit_commit` then lowers the offset to the fork, so that no new message is skipped. A slave
    // has already done this for the commits that it passes on.
    let offset = match slave_position {
        Some(_) => offset,
        None => consumer.limit_commit(broker, offset),
    };

    // A slave's commit must not undo progress that consumers have made on this master in the
    // meantime. Such progress is possible if the stored offset is no longer the base offset, or if
    // the group consumes by popping. In these cases, the commit may only move the offset forward.
    if let Some(base_offset) = request.optional_number::<i64>(metadata_sync::BASE_OFFSET)? {
        let has_changed_here = offsets
            .query(group, topic, queue_id)
            .is_some_and(|stored_offset| stored_offset != base_offset);
        if has_changed_here || broker.pop_leases.find(group, topic).is_some() {
            offsets.advance(group, topic, queue_id, offset);
            return ok();
        }
    }

    match offsets.commit(group, topic, queue_id, offset) {
        OffsetCommitOutcome::Stored => {
            // A commit for a popping group without members comes from a tool that resets the
            // offset. The leases on the popped messages must then be reset too. A commit from a
            // member only reports that member's progress.
            if broker.pop_leases.find(group, topic).is_some()
                && broker.clients.consumers.group(group).is_none()
            {
                leases::reset(broker, group, topic, queue_id, offset);
            }
            ok()
        }
        OffsetCommitOutcome::ResetPending => Ok(RemotingCommand::response(response_code::SUCCESS)
            .with_remark("Offset has been previously reset")),
    }
}

/// Checks that the consumer group, the topic and the queue that an offset commit names all exist.
fn check_commit_target(
    broker: &BrokerState,
    group: &str,
    topic: &str,
    queue_id: i32,
) -> Result<(), RequestError> {
    // A slave takes commits while its master is unavailable, but cannot create a consumer group. So
    // it accepts an unknown group if the master would create that group automatically.
    let accepts_unknown_groups =
        !broker.node.is_master() && broker.node.config().auto_create_subscription_group;
    let is_group_accepted = broker.metadata.groups.find(group).is_some()
        || (accepts_unknown_groups && validate_group(group).is_ok());
    if !is_group_accepted {
        return Err(RequestError::new(
            response_code::SUBSCRIPTION_GROUP_NOT_EXIST,
            format!("Group {group} not exist!"),
        ));
    }

    let Some(stored_topic) = broker.metadata.topics.get(topic) else {
        return Err(RequestError::new(
            response_code::TOPIC_NOT_EXIST,
            format!("Topic {topic} not exist!"),
        ));
    };

    // The queue must exist, or the group must already have an offset for it. The latter case covers
    // a queue that was removed by shrinking the topic.
    let config = &stored_topic.config;
    let queue_count = config.read_queue_nums.max(config.write_queue_nums);
    let offsets = &broker.metadata.offsets;
    if !(0..queue_count).contains(&queue_id) && offsets.query(group, topic, queue_id).is_none() {
        return Err(RequestError::new(
            response_code::INVALID_PARAMETER,
            format!("the topic {topic} has no queue {queue_id}"),
        ));
    }
    Ok(())
}

/// SEARCH_OFFSET_BY_TIMESTAMP (29). May read from disk.
pub(crate) fn search_offset_by_timestamp(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let boundary = match request.text_or_blank("boundaryType") {
        upper if upper.eq_ignore_ascii_case("upper") => BoundaryType::Upper,
        _ => BoundaryType::Lower,
    };
    let topic = request.text("topic")?;
    let queue_id = queue_of(broker, request)?;
    let timestamp = request.number("timestamp")?;
    let offset = broker
        .store
        .offset_by_time(topic, queue_id, timestamp, boundary)?;

    let forks = broker.state_log.forks();
    forks.offer(principal.address(), topic, queue_id, offset);
    offset_response(offset)
}

/// GET_MAX_OFFSET (30).
pub(crate) fn get_max_offset(
    broker: &Arc<BrokerState>,
    _connection: &Arc<Connection>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let topic = request.text("topic")?;
    let queue_id = queue_of(broker, request)?;
    let (_, max) = broker.store.offset_range(topic, queue_id)?;

    let forks = broker.state_log.forks();
    forks.offer(principal.address(), topic, queue_id, max);
    offset_response(max)
}

/// GET_MIN_OFFSET (31).
pub(crate) fn get_min_offset(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let topic = request.text("topic")?;
    let queue_id = queue_of(broker, request)?;
    let (min, _) = broker.store.offset_range(topic, queue_id)?;
    offset_response(min)
}

/// GET_EARLIEST_MSG_STORETIME (32). May read from disk.
pub(crate) fn get_earliest_msg_storetime(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let timestamp = broker
        .store
        .earliest_store_time(request.text("topic")?, queue_of(broker, request)?)?;
    Ok(RemotingCommand::response(response_code::SUCCESS)
        .with_ext("timestamp", timestamp.to_string()))
}

/// Whether this broker has been the master without interruption since the caller read `term` and
/// `epoch`. `epoch` is the epoch of the pending send acknowledgements.
///
/// In controller mode, a master keeps its role during a network partition. In that mode, the broker
/// must therefore also have been confirmed as master within the last [`MAX_UNCONFIRMED_RENEWALS`].
fn still_leads(broker: &BrokerState, term: u64, epoch: u64) -> bool {
    let since = broker
        .node
        .clock
        .monotonic()
        .saturating_sub(MAX_UNCONFIRMED_RENEWALS);
    broker.state_log.is_writer()
        && broker.pending_send_acks.epoch() == epoch
        && broker
            .controller_mode_state
            .get()
            .is_none_or(|election| election.replica().has_led_at(term, since))
}

/// LOCK_BATCH_MQ (41): grants or renews queue locks, and returns the queues that the client holds.
///
/// A consumer relies on a lock for 30 s, even if the master changes in that time. So if the broker
/// group elects its master, the response waits until new locks are durable in the log. The next
/// master finds the locks there.
pub(crate) async fn lock_batch_mq(
    broker: Arc<BrokerState>,
    request: RemotingCommand,
) -> RequestHandlerResult {
    let lock_request: LockBatchRequestBody = body(&request)?;

    // Remember the current epoch and term, to detect below whether the master has changed.
    let epoch = broker.pending_send_acks.epoch();
    let term = broker.node.role.current().term;
    if broker.node.elects_master() {
        pop_request::on_master(&broker)?;
    }

    let locked_queues = broker.clients.locks.try_lock_batch(
        &lock_request.consumer_group,
        &lock_request.mq_set,
        &lock_request.client_id,
        broker.node.clock.monotonic(),
    );

    // If this master may have been replaced, it must not report the locks as granted. Its successor
    // may grant the same locks to other consumers.
    if broker.node.elects_master() && !still_leads(&broker, term, epoch) {
        return Err(DurabilityWaitError::Unconfirmed.into());
    }

    // If any granted lock may not be durable yet, flush the state log, and respond only when the
    // log is durable.
    if let Some(grant_count) = broker.clients.locks.unconfirmed_grants() {
        run_blocking(&broker, move |broker| {
            broker
                .state_log
                .flush()
                .map_err(DurabilityWaitError::from)?;
            broker.wait_durable(broker.store.appended_offset(), epoch)?;
            broker.clients.locks.confirm_grants(grant_count);
            Ok(())
        })
        .await?;
    }

    ok_json(&LockBatchResponseBody {
        lock_ok_mq_set: locked_queues,
    })
}

/// UNLOCK_BATCH_MQ (42).
pub(crate) fn unlock_batch_mq(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let unlock: LockBatchRequestBody = body(request)?;
    if broker.node.elects_master() {
        pop_request::on_master(broker)?;
    }
    broker
        .clients
        .locks
        .unlock_batch(&unlock.consumer_group, &unlock.mq_set, &unlock.client_id);
    ok()
}

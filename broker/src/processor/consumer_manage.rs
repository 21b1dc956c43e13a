//! Consumer requests other than pulls: group members (38), offsets (14, 15, 29–32) and queue locks
//! (41, 42).

use std::collections::BTreeSet;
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
    GetConsumerListByGroupResponseBody, LockBatchRequestBody, LockBatchResponseBody, MessageQueue,
    TopicList,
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
use crate::pop::send_back::{retry_quota, wait_for_retry_quota};
use crate::pop::{leases, pop_request};
use crate::pull::forks;
use crate::replication::ha::metadata_sync;

/// How long a master keeps renewing queue locks after it was last confirmed as master.
///
/// The limit is needed because another broker may have replaced this master in the meantime. A
/// consumer trusts a renewed lock for 30 s, so it stops consuming at most 15 s + 30 s = 45 s after
/// the replacement. The new master waits 60 s before it grants the lock to another consumer. So the
/// two consumers never read the queue at the same time.
const MAX_UNCONFIRMED_RENEWALS: Duration = Duration::from_secs(15);
/// The number of queues that a request locks before other tasks get their turn.
const LOCK_SLICE_QUEUES: usize = 1_024;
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

/// Rejects a request for consumer offsets while this broker's offsets may be stale. The consumer
/// then retries.
///
/// While a master is down, consumers commit their offsets to its slaves. After its restart, the
/// master must first fetch those offsets. Otherwise a consumer that still has the master's address
/// would resume at a stale offset.
pub(super) fn ensure_offsets_known(broker: &BrokerState) -> Result<(), RequestError> {
    let is_undecided = broker.node.role.role() == ReplicaRole::Undecided;

    // A master with a fixed role can have current offsets while its role is still undecided. It
    // begins to accept replication connections as soon as it has fetched the slaves' offsets, so
    // `accepts_slaves` shows that its offsets are current.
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
    run_blocking(&broker, &principal.clone(), move |broker| {
        consumer_offset_response(broker, &principal, &request, reader)
    })
    .await
}

/// Whether a consumer group is new to a topic.
#[derive(Clone, Copy)]
enum ReaderStatus {
    /// The status cannot be determined, for example because another broker group does not respond.
    Unknown,
    /// The group already has offsets for the topic. If one of the topic's queues has no offset,
    /// that queue was added after the group began to read.
    Established,
    /// The group began to read the topic recently. The value says when.
    New(ReaderStart),
}

/// Determines whether the request's consumer group is new to the request's topic. The result helps
/// to choose where the group starts in a queue without an offset. The result is one of:
/// - `Established`: the group already has offsets for the topic, or the topic is a retry topic.
/// - `New`: the group has no offsets. The result then also says when the group began to read.
/// - `Unknown`: the status could not be determined, or is not needed.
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

    // Work out where the group starts reading if it turns out to be new. Use the time of its
    // subscription, not the current time. A consumer that was started before its topic existed
    // finds this broker only much later, and would otherwise miss the messages sent in between.
    let members = broker.clients.consumers.group(group);
    let subscribed_at = members.and_then(|members| members.subscribed_at_ms(topic, &**clock));
    let mut start = ReaderStart {
        time_ms: subscribed_at.unwrap_or_else(|| clock.now_ms()),
        phy_offset: broker.store.appended_offset(),
    };

    // Ask the master of every other broker group that has the topic.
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
    let peer_start_times_ms = answers.into_iter().filter_map(|answer| answer?.began_at_ms);
    start.time_ms = peer_start_times_ms.fold(start.time_ms, i64::min);
    new_readers.insert(group, topic, start, clock.monotonic());
    Ok(ReaderStatus::New(start))
}

/// Another broker group's answer to the question whether a consumer group reads a topic.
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

/// Completes the response to a QUERY_TOPICS_BY_CONSUMER request. Another broker group may use this
/// request to ask whether a consumer group is new to a topic. If this broker considers the consumer
/// group new, this function adds [`READER_AGE_FIELD`] to the response. In all other cases, the
/// response is returned unchanged.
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
fn consumer_offset_response(
    broker: &BrokerState,
    principal: &Principal,
    request: &RemotingCommand,
    reader_status: ReaderStatus,
) -> RequestHandlerResult {
    ensure_offsets_known(broker)?;
    let group = request.text("consumerGroup")?;
    let topic = request.text("topic")?;
    let queue_id = queue_of(broker, request)?;

    if broker.metadata.offsets.awaits_clamping(topic, queue_id) {
        // The broker lowers (*clamps*) stored offsets that are beyond the end of their queue when
        // it opens that queue. This has not happened for this queue yet, so open the queue now.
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
        // A *fork* is a point at which the log lost its tail, and then continued with new messages
        // at the same offsets. A client whose offset lies past a fork may have got there by reading
        // the lost messages, so the broker normally rewinds it to the fork. If the stored offset is
        // known to be unaffected by the loss, record that this client got it from the broker. The
        // client is then not rewound when it pulls at this offset.
        let forks = broker.state_log.forks();
        let may_count_lost_messages = forks.is_commit_unproven(group, topic, queue_id);
        if !may_count_lost_messages {
            forks.record_offered(principal.address(), topic, queue_id, offset);
        }
        return offset_response(offset);
    }

    // The group has no offset for this queue. With `setZeroIfNotFound=false`, the client wants only
    // a stored offset, so do not choose one.
    if request.ext_bool("setZeroIfNotFound") == Some(false) {
        return Err(not_found(
            "Not found, do not set to zero, maybe this group boot first",
        ));
    }

    match choose_start_offset(broker, group, topic, queue_id, reader_status)? {
        Some(offset) => offset_response(offset),
        None => Err(not_found(
            "Not found, V3_0_6_SNAPSHOT maybe this group consumer boot first",
        )),
    }
}

/// Chooses where a group without a stored offset starts to read a queue. Returns `None` to let the
/// client choose. May read from disk.
///
/// A log can lose its tail, and then continue with new messages at the same offsets. That point is
/// called a [fork](broker_core::forks). A consumer's offset past a fork may count lost messages, so
/// the broker rewinds such a consumer to the fork. A new group has read no lost messages. So if the
/// group is certain to be new, this function *exempts* it from the rewinding.
fn choose_start_offset(
    broker: &BrokerState,
    group: &str,
    topic: &str,
    queue_id: i32,
    reader_status: ReaderStatus,
) -> Result<Option<i64>, RequestError> {
    // If the queue is empty, its end is the only choice.
    let (min_offset, max_offset) = broker.store.offset_range(topic, queue_id)?;
    if min_offset >= max_offset {
        return Ok(Some(max_offset));
    }
    if should_read_whole_queue(broker, topic, queue_id, min_offset, reader_status)? {
        return Ok(Some(min_offset.max(0)));
    }

    // The log may have lost its tail recently (a *fork*). In that case, a group without an offset
    // is not certain to be new: it may be a running group whose offsets were lost with that tail.
    let forks = broker.state_log.forks();
    let members = broker.clients.consumers.group(group);
    let members_start_at_end = members.is_some_and(|members| members.starts_at_end());
    match forks.end_at_recent_fork(topic, queue_id, broker.node.clock.now_ms()) {
        // The members would choose the end of the queue, and so skip the messages stored since the
        // fork. Make them start at the fork instead.
        Some(offset_at_fork) if members_start_at_end => {
            Ok(Some(offset_at_fork.clamp(min_offset, max_offset)))
        }
        // Let the client choose. The group may have read lost messages, so it gets no exemption
        // from rewinding. If the client chooses an offset past the fork, the broker rewinds it.
        Some(_) => Ok(None),
        // Without a recent fork, the group is certain to be new.
        None => {
            broker.state_log.exempt_from_forks(group, topic, queue_id);
            Ok(None)
        }
    }
}

/// Whether a group without a stored offset should read a queue from its first message, which is at
/// `min_offset`. May read from disk.
fn should_read_whole_queue(
    broker: &BrokerState,
    topic: &str,
    queue_id: i32,
    min_offset: i64,
    reader_status: ReaderStatus,
) -> Result<bool, RequestError> {
    match reader_status {
        // Read the whole queue if it is young, which means that its very first message is still in
        // memory.
        ReaderStatus::Unknown => {
            Ok(min_offset <= 0 && broker.is_in_memory(topic, queue_id, 0)? == Some(true))
        }
        // Read the whole queue, because it was added to a topic that the group already reads.
        ReaderStatus::Established => Ok(true),
        // Read the whole queue if its first message was stored after the group began to read the
        // topic.
        ReaderStatus::New(reader_start) => {
            let stored_at = broker.store.earliest_store_time(topic, queue_id)?;
            let first_entries = broker
                .store
                .query_consume_queue(topic, queue_id, min_offset, 1)?;
            Ok(first_entries.first().is_some_and(|(phy_offset, _, _)| {
                reader_start.precedes(stored_at, phy_offset.unsigned_abs())
            }))
        }
    }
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
/// unavailable, and passes them on later. The slave adds two fields to such a commit:
/// - `STATE_LOG_POSITION`: how far the slave had read the *state log*, which carries the master's
///   metadata changes;
/// - `BASE_OFFSET`: the group's offset as the slave last got it from the master, before the commit.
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
    let config = broker.node.config();
    offsets.check_room(&config, group, topic)?;
    broker.admit_offsets(&config, principal.ordinary_user(), group, topic)?;
    let is_popping_group = || broker.pop_leases.find(group, topic).is_some();

    let consumer = forks::Consumer {
        group,
        topic,
        queue_id,
        connection_id: connection.id(),
        address: principal.address(),
    };
    // A *fork* is a point at which the log lost its tail, and then continued with new messages at
    // the same offsets. A consumer that read the lost messages would skip the new ones. So
    // `limit_commit` lowers the offset of such a consumer to the fork. A slave has already done
    // this for the commits that it passes on.
    let is_from_slave = slave_position.is_some();
    let offset = if is_from_slave {
        offset
    } else {
        consumer.limit_commit(broker, offset)
    };

    // A commit that a slave passes on must not undo progress that consumers have made on this
    // master in the meantime. `base_offset` is the offset that the slave last got from this master.
    // Consumers may have made progress here if the stored offset differs from it, or if the group
    // consumes by popping. In these cases, the commit may only move the offset forward.
    if let Some(base_offset) = request.optional_number::<i64>(metadata_sync::BASE_OFFSET)? {
        let has_changed_here = offsets
            .query(group, topic, queue_id)
            .is_some_and(|stored_offset| stored_offset != base_offset);
        if has_changed_here || is_popping_group() {
            offsets.advance(group, topic, queue_id, offset);
            return ok();
        }
    }

    match offsets.commit(group, topic, queue_id, offset) {
        OffsetCommitOutcome::Stored => {
            // If a popping group has no members, the commit comes from a tool that resets the
            // offset. The group's *leases*, its holds on popped and unacknowledged messages, must
            // then be reset too. A commit from a member only reports that member's progress.
            if is_popping_group() && broker.clients.consumers.group(group).is_none() {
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
    let queue_exists = (0..queue_count).contains(&queue_id);
    let is_queue_accepted = queue_exists || offsets.query(group, topic, queue_id).is_some();
    if !is_queue_accepted {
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
    forks.record_offered(principal.address(), topic, queue_id, offset);
    offset_response(offset)
}

/// Whether the offsets of the request's queue may have to be read from disk. An invalid request
/// names no queue, and is refused without a read.
pub(super) fn may_read_offsets_from_disk(broker: &BrokerState, request: &RemotingCommand) -> bool {
    let (Ok(topic), Ok(queue_id)) = (request.text("topic"), queue_of(broker, request)) else {
        return false;
    };
    store::is_light_queue(topic) || broker.store.is_queue_cold(topic, queue_id)
}

/// GET_MAX_OFFSET (30). [May read from disk](may_read_offsets_from_disk).
pub(crate) fn get_max_offset(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let topic = request.text("topic")?;
    let queue_id = queue_of(broker, request)?;
    let (_, max) = broker.store.offset_range(topic, queue_id)?;

    let forks = broker.state_log.forks();
    forks.record_offered(principal.address(), topic, queue_id, max);
    offset_response(max)
}

/// GET_MIN_OFFSET (31). [May read from disk](may_read_offsets_from_disk).
pub(crate) fn get_min_offset(
    broker: &Arc<BrokerState>,
    _principal: &Principal,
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
    principal: Principal,
    request: RemotingCommand,
) -> RequestHandlerResult {
    let lock_request: LockBatchRequestBody = body(&request)?;
    if broker.node.elects_master() {
        charge_new_locks(&broker, &principal, &lock_request).await;
    }

    // `still_leads` below detects a change of the master by comparing two counters with the values
    // that are read here. One is the term of this broker's role. The other is the *ack epoch*,
    // which grows whenever the broker can no longer be sure that its latest records will stay in
    // the log.
    let ack_epoch = broker.pending_send_acks.epoch();
    let term = broker.node.role.current().term;
    let locked_queues = lock_in_slices(&broker, &principal, &lock_request).await?;

    // If this master may have been replaced, it must not report the locks as granted. Its successor
    // may grant the same locks to other consumers.
    if broker.node.elects_master() && !still_leads(&broker, term, ack_epoch) {
        return Err(DurabilityWaitError::Unconfirmed.into());
    }

    // The *state log* writes new locks to the log. If any granted lock may not be durable yet,
    // write the pending changes, and respond only when they are durable.
    if let Some(total_grant_count) = broker.clients.locks.grant_count_to_confirm() {
        run_blocking(&broker, &principal, move |broker| {
            broker
                .state_log
                .flush()
                .map_err(DurabilityWaitError::from)?;
            broker.wait_durable(broker.store.appended_offset(), ack_epoch)?;
            broker.clients.locks.confirm_grants(total_grant_count);
            Ok(())
        })
        .await?;
    }

    ok_json(&LockBatchResponseBody {
        lock_ok_mq_set: locked_queues,
    })
}

/// Tries to lock the queues of `request`, and returns those that the client now holds. After each
/// [`LOCK_SLICE_QUEUES`] queues, the lock table and the event loop are free for other requests.
async fn lock_in_slices(
    broker: &BrokerState,
    principal: &Principal,
    request: &LockBatchRequestBody,
) -> Result<BTreeSet<MessageQueue>, RequestError> {
    let mut remaining_queues = request.mq_set.iter();
    let mut locked_queues = BTreeSet::new();

    loop {
        // The broker's role can change between two slices.
        if broker.node.elects_master() {
            pop_request::require_master(broker)?;
        }

        let locked_slice = broker.clients.locks.try_lock_batch(
            principal.user_name(),
            &request.consumer_group,
            remaining_queues.by_ref().take(LOCK_SLICE_QUEUES),
            &request.client_id,
            broker.node.clock.monotonic(),
        );
        locked_queues.extend(locked_slice);

        if remaining_queues.len() == 0 {
            return Ok(locked_queues);
        }
        tokio::task::yield_now().await;
    }
}

/// Charges the new locks that `request` asks for to the user's quota, because new locks are written
/// to the log. Like a send-back, a request for new locks first waits until the quota allows it. A
/// request that only renews locks never waits, so a consumer does not lose its locks because of a
/// quota.
async fn charge_new_locks(
    broker: &BrokerState,
    principal: &Principal,
    request: &LockBatchRequestBody,
) {
    let Some(quota) = retry_quota(principal) else {
        return;
    };
    let clock = &broker.node.clock;
    let new_lock_bytes = || {
        let locks = &broker.clients.locks;
        locks.new_lock_bytes(
            &request.consumer_group,
            &request.mq_set,
            &request.client_id,
            clock.monotonic(),
        )
    };
    if new_lock_bytes() == 0 {
        return;
    }

    // While this request waits for the quota, its consumer may time out and repeat it, and the
    // repeated request may obtain the same locks first. This request then no longer adds them, so
    // `new_lock_bytes` computes the size of the new locks again on each call.
    let _turn = wait_for_retry_quota(broker, principal, || new_lock_bytes() > 0).await;
    quota.charge_retry(new_lock_bytes(), clock.monotonic());
}

/// UNLOCK_BATCH_MQ (42).
pub(crate) fn unlock_batch_mq(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let unlock: LockBatchRequestBody = body(request)?;
    if broker.node.elects_master() {
        pop_request::require_master(broker)?;
    }
    broker
        .clients
        .locks
        .unlock_batch(&unlock.consumer_group, &unlock.mq_set, &unlock.client_id);
    ok()
}

#[cfg(test)]
mod tests {
    use config::broker::BrokerConfig;
    use futures::FutureExt;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_long_list_of_queues_is_locked_in_slices() {
        const SLICES: usize = 2;
        let directory = tempfile::tempdir().unwrap();
        let config = BrokerConfig {
            bind_address: "127.0.0.1".to_owned(),
            listen_port: 0,
            http_port: 0,
            store_path_root_dir: directory.path().to_string_lossy().into_owned(),
            mapped_file_size_commit_log: 1 << 20,
            shutdown_drain_ms: 0,
            ..BrokerConfig::default()
        };
        let settings = crate::BrokerSettings::new(config).unwrap();
        let broker = crate::Broker::start(settings).await.unwrap();

        let queues = (0..).map(|queue_id| MessageQueue::new("T", "b", queue_id));
        let lock = LockBatchRequestBody {
            client_id: "c".to_owned(),
            consumer_group: "G".to_owned(),
            mq_set: queues.take(SLICES * LOCK_SLICE_QUEUES).collect(),
            only_this_broker: false,
        };
        let request = RemotingCommand::request(request_code::LOCK_BATCH_MQ).json_body(&lock);
        let principal = Principal::unrestricted(([127, 0, 0, 1], 1).into());
        let mut locking = Box::pin(lock_batch_mq(Arc::clone(&broker.state), principal, request));

        let lock_memory = broker.state.clients.locks.memory();
        assert!(locking.as_mut().now_or_never().is_none());
        let slice_bytes = lock_memory.used();

        let granted: LockBatchResponseBody = locking.await.unwrap().json().unwrap();
        assert_eq!(granted.lock_ok_mq_set, lock.mq_set);
        assert_eq!(lock_memory.used(), SLICES * slice_bytes);
        broker.shutdown().await;
    }
}

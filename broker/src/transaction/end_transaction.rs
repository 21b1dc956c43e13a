//! Handles the request with which a producer commits a half message or rolls it back (upstream
//! `EndTransactionProcessor`).

use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::metadata::topic::TRANS_HALF_TOPIC;
use protocol::{request_code, response_code};
use store::{MessageStore, ReadError};

use crate::append::group_commit::DurabilityRequirement;
use crate::append::half_message::{HalfMessage, TransactionDecision};
use crate::authorization::{AccessControlledRequest, AclResources, Authorized, publish_resource};
use crate::request_error::{RequestError, busy};
use crate::send::backlog_shares::BackloggedSend;
use crate::send::put::MessageAppender;

/// How long a request waits for the table of half messages to be loaded. After this time the
/// request fails. A later transaction check then asks the producer for its decision again.
const HALF_TABLE_LOAD_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct EndTransactionRequest {
    /// The topic of the message. 4.x clients do not send it.
    pub(crate) topic: Option<String>,
    pub(crate) producer_group: String,
    /// The position of the half message in the log.
    pub(crate) phy_offset: i64,
    /// The offset of the half message in the half queue.
    pub(crate) queue_offset: i64,
    pub(crate) decision: TransactionDecision,
}

impl AccessControlledRequest for EndTransactionRequest {
    fn code(&self) -> i32 {
        request_code::END_TRANSACTION
    }

    /// Returns the resource to authorize: the topic that the request names, if any. The real topic
    /// of the half message is checked later, once that message has been read.
    fn resources(&self) -> AclResources<'_> {
        let named = self.topic.as_deref().filter(|topic| !topic.is_empty());
        named.map(publish_resource).into_iter().collect()
    }
}

/// Appends the commit or rollback if the half message is in memory, as it usually is. Returns the
/// durability requirement that the response must wait for. The caller must then write the log.
///
/// Returns `None` if a disk read is needed. The caller must then continue with [`end_from_disk`].
pub(crate) fn end_in_memory(
    appender: &MessageAppender<'_>,
    request: &Authorized<EndTransactionRequest>,
) -> Result<Option<DurabilityRequirement>, RequestError> {
    let broker = appender.broker;
    if !broker.node.is_master() {
        let remark = broker.not_master().to_string();
        return Err(RequestError::new(
            response_code::SLAVE_NOT_AVAILABLE,
            remark,
        ));
    }

    let position = u64::try_from(request.phy_offset).map_err(|_| not_found())?;
    if request.decision == TransactionDecision::Unknown {
        // The producer has not decided, so store nothing and only acknowledge the request, as
        // upstream does. A later check asks the producer again.
        return Ok(Some(DurabilityRequirement::nothing(broker)));
    }

    if !broker.half_messages.is_loaded() {
        return Ok(None);
    }

    // Check a user's permission before the body is copied, because the body may be large.
    if request.principal().user().is_some() {
        let Some(bodyless) = broker.store.bodyless_record_in_memory(position) else {
            return Ok(None);
        };
        check_request(request, &bodyless)?;
    }

    match broker.store.record_in_memory(position) {
        Some(bytes) => end(appender, request, &bytes, false),
        None => Ok(None),
    }
}

/// Appends the commit or rollback when [`end_in_memory`] cannot. That is the case if the half
/// message is on disk, if the table of half messages does not know it, or if its real queue is
/// [cold](crate::cold_queues). This function blocks, and it writes the log itself.
pub(crate) fn end_from_disk(
    broker: &Arc<BrokerState>,
    request: &Authorized<EndTransactionRequest>,
) -> Result<DurabilityRequirement, RequestError> {
    broker.half_messages.wait_loaded(HALF_TABLE_LOAD_TIMEOUT);
    let position = u64::try_from(request.phy_offset).map_err(|_| not_found())?;
    let store = &broker.store;

    // Check a user's permission before the body is read, because the body may be large.
    if request.principal().user().is_some() {
        let bodyless = read_half_message(store, request, || store.bodyless_record_at(position))?;
        check_request(request, &bodyless)?;
    }
    let half_message = read_half_message(store, request, || store.record_at(position))?;

    let appender = MessageAppender {
        broker,
        config: &broker.node.config(),
        topics: &broker.metadata.topics.table(),
    };
    let requirement = end(&appender, request, &half_message, true)?.ok_or_else(not_found)?;
    broker.store.drive();
    Ok(requirement)
}

/// Reads the half message of `request` with `read`, and waits briefly if it needs a repair. If the
/// repair takes longer, the transaction stays open, and a later check asks the producer again.
fn read_half_message<T>(
    store: &MessageStore,
    request: &EndTransactionRequest,
    read: impl Fn() -> Result<Option<T>, ReadError>,
) -> Result<T, RequestError> {
    let half_message = store.read_after_repair(|| {
        if let Some(half_message) = read()? {
            return Ok(Some(half_message));
        }

        // A corrupted header looks like a wrong position. The store searches for corruption only at
        // a position that it can trust, so look the position up in the half queue.
        let entries = store.query_consume_queue(TRANS_HALF_TOPIC, 0, request.queue_offset, 1)?;
        match entries[..] {
            [(position, ..)] if position == request.phy_offset => {
                store.record_at_known_position(position.unsigned_abs())?;
                read()
            }
            _ => Ok(None),
        }
    })?;
    half_message.ok_or_else(not_found)
}

/// Checks the request against the stored half message, and appends the commit or rollback. Returns
/// `None` if a disk read is needed but the caller must not block.
fn end(
    appender: &MessageAppender<'_>,
    request: &Authorized<EndTransactionRequest>,
    half_message: &[u8],
    may_block: bool,
) -> Result<Option<DurabilityRequirement>, RequestError> {
    let ack_epoch = appender.broker.pending_send_acks.epoch();
    let half = check_request(request, half_message)?;

    // A commit appends the message to its real queue, which may have to be loaded first.
    let is_real_queue_cold = || {
        appender.topics.get(half.real_topic).is_some_and(|topic| {
            let queue_id = topic.existing_queue_id(half.queue_id);
            topic.is_queue_cold(&appender.broker.store, queue_id)
        })
    };
    let is_commit = request.decision == TransactionDecision::Commit;
    if !may_block && is_commit && is_real_queue_cold() {
        return Ok(None);
    }

    // A commit stores the whole message again, so it counts towards the user's share of the
    // replication backlog. If that share is used up, refuse the commit. A later transaction check
    // then asks the producer again.
    let backlog = if is_commit {
        BackloggedSend::of(appender.broker, appender.config, request.principal())
    } else {
        None
    };
    if backlog
        .as_ref()
        .is_some_and(|commit| !commit.has_room_for_records())
    {
        return Err(busy());
    }

    let ended = appender.end_transaction(&half, request.decision, may_block)?;
    if let (Some(commit), Some(ended)) = (&backlog, &ended) {
        commit.count_records(ended.end_phy_offset, half_message.len());
    }

    Ok(ended.map(|ended| DurabilityRequirement {
        ack_level: ended.level,
        end_phy_offset: ended.end_phy_offset,
        pending_ack_table_epoch: ack_epoch,
    }))
}

/// Parses a half message, and checks that the request matches it and is allowed to end it.
fn check_request<'a>(
    request: &Authorized<EndTransactionRequest>,
    half_message: &'a [u8],
) -> Result<HalfMessage<'a>, RequestError> {
    let half = HalfMessage::parse(half_message).ok_or_else(not_found)?;
    let principal = request.principal();
    principal.check_stored(request.code(), publish_resource(half.real_topic))?;

    half.matches(
        &request.producer_group,
        request.queue_offset,
        request.phy_offset,
    )
    .map_err(|error| RequestError::system_error(error.to_string()))?;
    Ok(half)
}

fn not_found() -> RequestError {
    RequestError::system_error("Find prepared transaction message failed")
}

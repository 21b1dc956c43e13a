//! END_TRANSACTION (37) and RESUME_CHECK_HALF_MESSAGE (323).

use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::access::AclActionSet;
use broker_core::ack::SendAckPayload;
use bytes::BytesMut;
use protocol::RemotingCommand;
use protocol::header::EndTransactionRequestHeader;
use protocol::message::{MessageId, MessageRecordView};
use remoting::Connection;
use remoting::server::RemotingRequestView;

use super::client_manage::check_name_length;
use super::deferred::{self, DeferredResponseContext};
use super::handler::{ExtFieldGetters, RequestError, RequestHandlerResult, ok};
use super::{RemotingConnectionState, busy};
use crate::append::half_message::TransactionDecision;
use crate::authorization::{Authorized, Principal};
use crate::send::put::MessageAppender;
use crate::transaction::end_transaction::{EndTransactionRequest, end_from_disk, end_in_memory};
use crate::transaction::half_queue;

/// Serves END_TRANSACTION, with which a producer commits or rolls back a half message.
///
/// If the half message is in memory, as it usually is, the request is served at once. Otherwise it
/// is served on a thread that may block.
///
/// As with a send, the response is deferred until the log is durable. So only an immediate error is
/// written to `out`.
pub(super) fn end_transaction(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    principal: &Principal,
    connection_state: &mut RemotingConnectionState,
    request: &RemotingRequestView<'_>,
    out: &mut BytesMut,
) {
    let end_request = match decode(request).and_then(|end_request| principal.authorize(end_request))
    {
        Ok(end_request) => end_request,
        Err(error) => return error.write(request, out),
    };

    let config = connection_state
        .config
        .get_or_insert_with(|| broker.node.config());
    let topics = connection_state
        .topics
        .get_or_insert_with(|| broker.metadata.topics.snapshot());
    let appender = MessageAppender {
        broker,
        config,
        topics,
    };

    let response_context = DeferredResponseContext::of(request);
    match end_in_memory(&appender, &end_request) {
        // The request is served. Its response is sent once the log meets `durability`.
        Ok(Some(durability)) => {
            connection_state.needs_commit_log_write = true;
            if !response_context.correlation.oneway {
                connection_state
                    .pending_acks
                    .push(response_context.pending(SendAckPayload::Done, durability));
            }
        }
        // The half message is not in memory, so a blocking thread must read it from disk.
        Ok(None) => {
            let is_accepted =
                end_on_blocking_thread(broker, connection, end_request, response_context);
            if !is_accepted {
                busy().write(request, out);
            }
        }
        Err(error) => error.write(request, out),
    }
}

/// Ends a transaction on a blocking thread, because its half message must be read from disk.
/// Returns false if too many requests are already waiting for such a thread.
fn end_on_blocking_thread(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    end_request: Authorized<EndTransactionRequest>,
    response_context: DeferredResponseContext,
) -> bool {
    let state = Arc::clone(broker);
    let connection = Arc::clone(connection);
    let user = end_request.principal().user_name().cloned();
    broker.pools.admin_requests.run_for(user.as_ref(), move || {
        match end_from_disk(&state, &end_request) {
            Ok(_) if response_context.correlation.oneway => {}
            Ok(target) => {
                let pending = response_context.pending(SendAckPayload::Done, target);
                deferred::respond(&state, &connection, pending);
            }
            Err(error) => {
                connection
                    .send(&RemotingCommand::from(error).reply_to(&response_context.correlation));
            }
        }
    })
}

fn decode(request: &RemotingRequestView<'_>) -> Result<EndTransactionRequest, RequestError> {
    let header: EndTransactionRequestHeader = request.header.header()?;

    // The request may wait for a thread without a reservation of memory, so it must be small.
    check_name_length("producer group", &header.producer_group)?;
    check_name_length("topic", header.topic.as_deref().unwrap_or(""))?;

    let decision = TransactionDecision::of(header.commit_or_rollback).ok_or_else(|| {
        RequestError::system_error(format!(
            "commitOrRollback is {}; it must be 8 to commit, 12 to roll back, or 0 when that is not known yet",
            header.commit_or_rollback
        ))
    })?;
    Ok(EndTransactionRequest {
        topic: header.topic,
        producer_group: header.producer_group,
        phy_offset: header.commit_log_offset,
        queue_offset: header.tran_state_table_offset,
        decision,
    })
}

/// RESUME_CHECK_HALF_MESSAGE (323): puts a half message back into the half queue, so that its
/// transaction is checked again. The message usually comes from TRANS_CHECK_MAX_TIME_TOPIC.
pub(crate) fn resume_check_half_message(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let id = request.text("msgId")?;
    let position = MessageId::parse(id).map_or(-1, |id| id.phy_offset);
    let required_access = (request.code, AclActionSet::UPDATE);
    let record_bytes = principal.read_message(broker, required_access, None, position)?;

    let record = record_bytes
        .as_deref()
        .and_then(|bytes| MessageRecordView::parse(bytes).ok());
    let Some(record) = record else {
        return Err(RequestError::system_error(format!(
            "can not find message by the id {id}"
        )));
    };

    let epoch = broker.pending_send_acks.epoch();
    let appended = half_queue::resume(broker, record)?;
    broker.wait_durable(appended.end_phy_offset, epoch)?;
    ok()
}

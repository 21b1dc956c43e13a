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

use super::deferred::{self, DeferredResponseContext};
use super::handler::{ExtFieldGetters, RequestError, RequestHandlerResult, ok};
use super::{RemotingConnectionState, busy};
use crate::append::half_message::TransactionDecision;
use crate::authorization::{Authorized, Principal};
use crate::send::put::MessageAppender;
use crate::transaction::end_transaction::{EndTransactionRequest, end_from_disk, end_in_memory};
use crate::transaction::half_queue;

/// Serves END_TRANSACTION. Usually the half message is in memory, and the request is served at
/// once; otherwise on a thread that may block. The response waits for the log like the response to
/// a send.
pub(super) fn end_transaction(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    principal: &Principal,
    local: &mut RemotingConnectionState,
    request: &RemotingRequestView<'_>,
    out: &mut BytesMut,
) {
    let ending = match decode(request).and_then(|ending| principal.authorize(ending)) {
        Ok(ending) => ending,
        Err(refused) => return refused.write(request, out),
    };
    let config = local.config.get_or_insert_with(|| broker.node.config());
    let table = local
        .topics
        .get_or_insert_with(|| broker.metadata.topics.snapshot());
    let appender = MessageAppender {
        broker,
        config,
        topics: table,
    };
    let asked = DeferredResponseContext::of(request);
    match end_in_memory(&appender, &ending) {
        Ok(Some(target)) => {
            local.needs_commit_log_write = true;
            if !asked.correlation.oneway {
                local
                    .pending_acks
                    .push(asked.pending(SendAckPayload::Done, target));
            }
        }
        Ok(None) => {
            if !end_on_blocking_thread(broker, connection, ending, asked) {
                busy().write(request, out);
            }
        }
        Err(refused) => refused.write(request, out),
    }
}

/// Returns false if too many requests wait for a thread.
fn end_on_blocking_thread(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    ending: Authorized<EndTransactionRequest>,
    asked: DeferredResponseContext,
) -> bool {
    let state = Arc::clone(broker);
    let connection = Arc::clone(connection);
    broker
        .pools
        .admin_requests
        .run(move || match end_from_disk(&state, &ending) {
            Ok(_) if asked.correlation.oneway => {}
            Ok(target) => {
                let pending = asked.pending(SendAckPayload::Done, target);
                deferred::respond(&state, &connection, pending);
            }
            Err(refused) => {
                connection.send(&RemotingCommand::from(refused).reply_to(&asked.correlation));
            }
        })
}

fn decode(request: &RemotingRequestView<'_>) -> Result<EndTransactionRequest, RequestError> {
    let header: EndTransactionRequestHeader = request.header.header()?;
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

/// RESUME_CHECK_HALF_MESSAGE (323): puts a half message back, so that its checks start again. It
/// usually comes from TRANS_CHECK_MAX_TIME_TOPIC.
pub(crate) fn resume_check_half_message(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let id = request.text("msgId")?;
    let position = MessageId::parse(id).map_or(-1, |id| id.phy_offset);
    let needs = (request.code, AclActionSet::UPDATE);
    let record = principal.read_message(broker, needs, None, position)?;
    let record = record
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

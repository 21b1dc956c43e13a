//! END_TRANSACTION (37) and RESUME_CHECK_HALF_MESSAGE (323).

use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::ack::{PendingSendAck, SendAckPayload};
use bytes::BytesMut;
use protocol::header::EndTransactionRequestHeader;
use protocol::message::{MessageId, MessageRecordView};
use protocol::{RemotingCommand, response_code};
use remoting::Connection;
use remoting::server::RemotingRequestView;

use super::deferred::{self, DeferredReply};
use super::handler::{ExtFieldAccess, RequestError, RequestHandlerResult, ok};
use super::{ConnectionState, busy};
use crate::messaging::half_queue;
use crate::messaging::put::MessageAppender;
use crate::messaging::transactions::{HalfMessage, TransactionDecision};

/// How long an END_TRANSACTION waits until the table of half messages has been read. After that it
/// fails, and the producer will be asked again.
const HALF_TABLE_LOAD_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves END_TRANSACTION. Usually the half message is in memory, and the request is served at
/// once; otherwise on a thread that may block. The response waits for the log like the response to
/// a send.
pub(super) fn end_transaction(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    local: &mut ConnectionState,
    request: &RemotingRequestView<'_>,
    out: &mut BytesMut,
) {
    let ending = match ParsedEndTransaction::read(broker, request) {
        Ok(ending) => ending,
        Err(refused) => return refused.write(request, out),
    };
    if ending.decision == TransactionDecision::Unknown {
        // Only confirm the request, as upstream does. The producer will be asked later.
        let done = RemotingCommand::response(response_code::SUCCESS).reply_to(request);
        return super::respond_inline(&done, out);
    }
    let half_message = if broker.half_messages.is_loaded() {
        broker.store.record_in_memory(ending.position)
    } else {
        None
    };
    let Some(half_message) = half_message else {
        return end_transaction_slow(broker, connection, ending, request, out);
    };
    let config = local.config.get_or_insert_with(|| broker.node.config());
    let table = local
        .topics
        .get_or_insert_with(|| broker.metadata.topics.snapshot());
    let putter = MessageAppender {
        broker,
        config,
        table,
    };
    match ending.end(&putter, &half_message) {
        Ok(pending) => {
            local.driven = true;
            if !request.header.is_oneway() {
                local.pending.push(pending);
            }
        }
        Err(refused) => refused.write(request, out),
    }
}

/// Serves END_TRANSACTION if the half message must be read from disk, or if the table of half
/// messages has not been read yet.
fn end_transaction_slow(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    ending: ParsedEndTransaction,
    request: &RemotingRequestView<'_>,
    out: &mut BytesMut,
) {
    let (state, connection) = (Arc::clone(broker), Arc::clone(connection));
    let taken = broker.pools.blocking.run(move || {
        state.half_messages.wait_loaded(HALF_TABLE_LOAD_TIMEOUT);
        let half_message = state.store.record_at(ending.position);
        let putter = MessageAppender {
            broker: &state,
            config: &state.node.config(),
            table: &state.metadata.topics.table(),
        };
        match ending.end(&putter, half_message.as_deref().unwrap_or_default()) {
            Ok(pending) => {
                if ending.asked.reply.oneway {
                    return state.store.drive();
                }
                deferred::respond(&state, &connection, pending);
            }
            Err(refused) => {
                connection.send(&RemotingCommand::from(refused).reply_to(&ending.asked.reply));
            }
        }
    });
    if !taken {
        busy().write(request, out);
    }
}

/// A parsed END_TRANSACTION request.
struct ParsedEndTransaction {
    header: EndTransactionRequestHeader,
    decision: TransactionDecision,
    /// Position of the half message in the log.
    position: u64,
    asked: DeferredReply,
}

impl ParsedEndTransaction {
    fn read(broker: &BrokerState, request: &RemotingRequestView<'_>) -> Result<Self, RequestError> {
        if !broker.node.is_master() {
            let (_, why) = broker.not_master();
            return Err(RequestError::new(response_code::SLAVE_NOT_AVAILABLE, why));
        }
        let header: EndTransactionRequestHeader = request.header.header()?;
        let decision = TransactionDecision::of(header.commit_or_rollback).ok_or_else(|| {
            RequestError::system_error(format!(
                "commitOrRollback is {}; it must be 8 to commit, 12 to roll back, or 0 when that is not known yet",
                header.commit_or_rollback
            ))
        })?;
        Ok(Self {
            decision,
            position: u64::try_from(header.commit_log_offset).map_err(|_| not_found())?,
            asked: DeferredReply::of(request),
            header,
        })
    }

    /// Appends the commit or rollback. The caller must write the log, and send the response when
    /// the log has reached the returned level.
    fn end(
        &self,
        putter: &MessageAppender<'_>,
        half_message: &[u8],
    ) -> Result<PendingSendAck, RequestError> {
        let era = putter.broker.acks.epoch();
        let half = HalfMessage::parse(half_message).ok_or_else(not_found)?;
        let EndTransactionRequestHeader {
            producer_group,
            tran_state_table_offset,
            commit_log_offset,
            ..
        } = &self.header;
        half.matches(producer_group, *tran_state_table_offset, *commit_log_offset)
            .map_err(RequestError::system_error)?;
        let ended = putter.end_transaction(&half, self.decision)?;
        Ok(self
            .asked
            .pending(SendAckPayload::Done, ended.level, ended.end, era))
    }
}

fn not_found() -> RequestError {
    RequestError::system_error("Find prepared transaction message failed")
}

/// RESUME_CHECK_HALF_MESSAGE (323): puts a half message back, so that its checks start again. It
/// usually comes from TRANS_CHECK_MAX_TIME_TOPIC.
pub(crate) fn resume_check_half_message(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let id = request.text("msgId")?;
    let record = MessageId::parse(id)
        .and_then(|id| u64::try_from(id.offset).ok())
        .and_then(|position| broker.store.record_at(position));
    let record = record
        .as_deref()
        .and_then(|bytes| MessageRecordView::parse(bytes).ok());
    let Some(record) = record else {
        return Err(RequestError::system_error(format!(
            "can not find message by the id {id}"
        )));
    };
    let era = broker.acks.epoch();
    let appended = half_queue::resume(broker, record)?;
    broker.store.drive();
    if broker.wait_written(appended.end, era) {
        ok()
    } else {
        Err(RequestError::system_error(
            "the log was not written in time",
        ))
    }
}

//! Responses that wait until the log is written, to requests other than sends.

use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::ack::{PendingSendAck, SendAck, SendAckPayload};
use bytes::BytesMut;
use protocol::command::OwnedResponseCorrelation;
use protocol::response_code;
use remoting::Connection;
use remoting::server::RemotingRequestView;
use tokio::time::Instant;

use crate::append::group_commit::{DurabilityTarget, SendAckWriter};

/// What the response repeats from its request.
#[derive(Clone, Copy)]
pub(super) struct DeferredRequestContext {
    pub(super) reply: OwnedResponseCorrelation,
    frame_len: usize,
    pub(super) received: Instant,
}

impl DeferredRequestContext {
    pub(super) fn of(request: &RemotingRequestView<'_>) -> Self {
        Self {
            reply: request.reply_key(),
            frame_len: request.frame_len,
            received: request.received,
        }
    }

    /// A response that waits for the log.
    pub(super) fn pending(
        &self,
        payload: SendAckPayload,
        target: DurabilityTarget,
    ) -> PendingSendAck {
        let DurabilityTarget {
            level,
            end_phy_offset,
            ack_epoch,
        } = target;
        PendingSendAck {
            level,
            ack: SendAck {
                opaque: self.reply.opaque,
                serialize_type: self.reply.serialize_type,
                code: response_code::SUCCESS,
                queue_id: 0,
                queue_offset: 0,
                phy_offset: 0,
                payload,
                end_phy_offset,
                request_bytes: self.frame_len,
                received_at: self.received,
                ack_epoch,
            },
        }
    }
}

/// Writes the log and sends the response when its position is reached.
pub(super) fn respond(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    pending: PendingSendAck,
) {
    broker.store.drive();
    let mut out = BytesMut::new();
    let mut round = SendAckWriter::new(broker);
    let ids = &mut String::new();
    round.write_acks(connection, std::iter::once(pending), &mut out, ids);
    round.end();
    if !out.is_empty() {
        connection.send_encoded(&out);
    }
}

//! Responses that wait until the log is written, to requests other than sends.

use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::ack::{PendingSendAck, SendAck, SendAckPayload};
use bytes::BytesMut;
use protocol::command::OwnedRequestCorrelationFields;
use protocol::response_code;
use remoting::Connection;
use remoting::server::RemotingRequestView;
use tokio::time::Instant;

use crate::append::group_commit::{ResponseDurabilityRequirement, SendAckWriter};

/// What the response repeats from its request.
#[derive(Clone, Copy)]
pub(super) struct DeferredResponseContext {
    pub(super) correlation: OwnedRequestCorrelationFields,
    request_frame_bytes: usize,
    pub(super) received_at: Instant,
}

impl DeferredResponseContext {
    pub(super) fn of(request: &RemotingRequestView<'_>) -> Self {
        Self {
            correlation: request.reply_key(),
            request_frame_bytes: request.frame_len,
            received_at: request.received,
        }
    }

    /// A response that waits for the log.
    pub(super) fn pending(
        &self,
        payload: SendAckPayload,
        target: ResponseDurabilityRequirement,
    ) -> PendingSendAck {
        let ResponseDurabilityRequirement {
            ack_level: level,
            end_phy_offset,
            pending_ack_table_epoch: ack_epoch,
        } = target;
        PendingSendAck {
            level,
            ack: SendAck {
                opaque: self.correlation.opaque,
                serialize_type: self.correlation.serialize_type,
                response_code: response_code::SUCCESS,
                queue_id: 0,
                queue_offset: 0,
                phy_offset: 0,
                payload,
                end_phy_offset,
                request_bytes: self.request_frame_bytes,
                received_at: self.received_at,
                ack_epoch_at_append: ack_epoch,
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

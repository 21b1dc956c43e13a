//! Responses that must wait until the log is written, for requests other than sends.

use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::ack::{PendingSendAck, SendAck, SendAckPayload};
use bytes::BytesMut;
use protocol::command::OwnedCorrelationFields;
use protocol::response_code;
use remoting::Connection;
use remoting::server::RemotingRequestView;
use tokio::time::Instant;

use crate::append::group_commit::{DurabilityRequirement, SendAckWriter};

/// The nominal size with which a request other than a send counts toward the bytes in flight while
/// its response waits.
///
/// The real size is not used, because one user could then fill `maxInFlightBytes` with such
/// requests. They are never refused by that limit, and do not count toward the user's share of it,
/// so the broker would refuse the sends of all users instead. The size is not 0 either, because
/// callers use [`Connection::in_flight`] to find out whether any response is waiting.
const WAITING_REQUEST_BYTES: usize = 1;

/// The details of a request that are needed to respond to it later.
#[derive(Clone, Copy)]
pub(super) struct DeferredResponseContext {
    pub(super) correlation: OwnedCorrelationFields,
    pub(super) received_at: Instant,
}

impl DeferredResponseContext {
    pub(super) fn of(request: &RemotingRequestView<'_>) -> Self {
        Self {
            correlation: request.reply_key(),
            received_at: request.received,
        }
    }

    /// Builds a successful response that is held back until the log meets `target`. The response
    /// uses the same type as the pending acknowledgement of a send. The fields of that type that
    /// describe a stored message are 0.
    pub(super) fn pending(
        &self,
        payload: SendAckPayload,
        target: DurabilityRequirement,
    ) -> PendingSendAck {
        let DurabilityRequirement {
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
                request_bytes: WAITING_REQUEST_BYTES,
                received_at: self.received_at,
                ack_epoch_at_append: ack_epoch,
            },
        }
    }
}

/// Starts a write of the log, and sends the response `pending` once the log has reached the
/// position that the response waits for.
pub(super) fn respond(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    pending: PendingSendAck,
) {
    broker.store.drive();
    let mut out = BytesMut::new();
    let mut ack_writer = SendAckWriter::new(broker);
    let id_buffer = &mut String::new();
    ack_writer.write_acks(connection, std::iter::once(pending), &mut out, id_buffer);
    ack_writer.end();
    if !out.is_empty() {
        connection.send_encoded(&out);
    }
}

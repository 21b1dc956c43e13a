//! Applies [`broker_core::send_backlog`] to the send requests of ordinary users.

use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::ack::SendAckLevel;
use broker_core::send_backlog::{BacklogSize, MAX_UNCOMMITTED_BYTES, SendRun};
use config::broker::BrokerConfig;
use store::AppendResult;

use crate::authorization::Principal;

/// A user's send request at a time when a backlog is large enough to be counted by user.
pub(super) struct BackloggedSend<'a> {
    broker: &'a BrokerState,
    user: &'a Arc<str>,
    in_flight: BacklogSize,
    uncommitted: BacklogSize,
}

impl<'a> BackloggedSend<'a> {
    /// Returns `None` if the send needs no share, which is the usual case.
    #[inline]
    pub(super) fn of(
        broker: &'a BrokerState,
        config: &BrokerConfig,
        principal: &'a Principal,
    ) -> Option<Self> {
        let user = principal.user_name()?;
        let in_flight = BacklogSize {
            bytes: broker.pending_send_acks.bytes_in_flight() as usize,
            limit: config.max_in_flight_bytes as usize,
        };

        let uncommitted_bytes = if broker.node.settings.dledger.is_some() {
            let store = &broker.store;
            store
                .appended_offset()
                .saturating_sub(store.confirm_offset())
        } else {
            0
        };
        let uncommitted = BacklogSize {
            bytes: uncommitted_bytes as usize,
            limit: MAX_UNCOMMITTED_BYTES as usize,
        };

        let is_counted = in_flight.is_counted() || uncommitted.is_counted();
        (is_counted && !principal.is_administrator()).then_some(Self {
            broker,
            user,
            in_flight,
            uncommitted,
        })
    }

    /// Whether the user is within its share of both backlogs.
    #[cold]
    pub(super) fn has_room(&self) -> bool {
        let marks = self.broker.store.watermarks();
        let replicated = self.broker.replicas.replicated_position();
        let durable_offset = |level: SendAckLevel| level.durable_offset(&marks, replicated);

        let backlogs = &self.broker.send_backlogs;
        backlogs
            .in_flight
            .has_room(self.user, self.in_flight, durable_offset)
            && backlogs
                .uncommitted
                .has_room(self.user, self.uncommitted, durable_offset)
    }

    /// Counts the send after its messages were appended. `in_flight_bytes` is what the request adds
    /// to the bytes in flight until the messages have reached `level`.
    #[cold]
    pub(super) fn count(
        &self,
        appended: &AppendResult,
        level: SendAckLevel,
        in_flight_bytes: usize,
    ) {
        let backlogs = &self.broker.send_backlogs;
        let end_phy_offset = appended.end_phy_offset;

        if self.in_flight.is_counted() {
            let request = SendRun {
                level,
                end_phy_offset,
                bytes: in_flight_bytes,
            };
            backlogs.in_flight.add(self.user, self.in_flight, request);
        }

        if self.uncommitted.is_counted() {
            let records = SendRun {
                level: SendAckLevel::Confirmed,
                end_phy_offset,
                bytes: (end_phy_offset - appended.phy_offset) as usize,
            };
            backlogs
                .uncommitted
                .add(self.user, self.uncommitted, records);
        }
    }
}

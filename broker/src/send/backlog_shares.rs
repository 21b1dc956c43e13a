//! Applies [`broker_core::send_backlog`] to the send requests and transaction commits of ordinary
//! users.

use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::ack::SendAckLevel;
use broker_core::send_backlog::{
    BacklogShares, BacklogSize, DispatchBacklog, MAX_UNCOMMITTED_BYTES, PACING_BYTES, SendRun,
};
use config::broker::{BrokerConfig, BrokerRole};
use store::{AppendResult, PutMessage};
use tokio::time::Instant;

use crate::authorization::Principal;

/// The shortest pause of a send request that [must wait for
/// replication](must_wait_for_replication).
pub(crate) const PACING_PAUSE: Duration = Duration::from_millis(2);
/// The longest time for which a send request waits for replication. Stock producers give up after
/// 3 s.
pub(crate) const MAX_PACING_WAIT: Duration = Duration::from_secs(1);
/// The number of request bytes that lengthen a request's pause by one millisecond. A large request
/// pauses longer because a remoting request is authenticated again after each pause.
const BYTES_PER_PAUSE_MS: usize = 128 << 10;

/// The decision about a remoting send request that must wait for replication.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PacingStep {
    Pause(Duration),
    /// The request has waited long enough, and is served because it cannot be refused.
    Serve,
    Refuse,
}

/// Limits how long a remoting connection waits for replication.
#[derive(Debug, Default)]
pub(crate) struct ConnectionPacing {
    waiting_since: Option<Instant>,
}

impl ConnectionPacing {
    /// Records that a send request did not have to wait.
    #[inline]
    pub(crate) fn end_wait(&mut self) {
        self.waiting_since = None;
    }

    /// Decides whether to pause, serve or refuse a send request that must wait for replication.
    /// `frame_len` is the size of the request.
    ///
    /// A connection waits for at most [`MAX_PACING_WAIT`]. During a second period of that length,
    /// requests that would have to wait are refused at once. Otherwise each request in the
    /// connection's socket would wait for the full time, one after the other. A oneway request
    /// cannot be refused, so it is served instead, which ends the wait.
    #[cold]
    pub(crate) fn step(&mut self, frame_len: usize, is_oneway: bool, now: Instant) -> PacingStep {
        self.waiting_since
            .take_if(|since| now >= *since + 2 * MAX_PACING_WAIT);
        let waiting_since = *self.waiting_since.get_or_insert(now);

        if now < waiting_since + MAX_PACING_WAIT {
            let extra_pause = Duration::from_millis((frame_len / BYTES_PER_PAUSE_MS) as u64);
            PacingStep::Pause(PACING_PAUSE + extra_pause)
        } else if is_oneway {
            self.end_wait();
            PacingStep::Serve
        } else {
            PacingStep::Refuse
        }
    }
}

/// Whether the next send request of `principal` must wait until more of that user's earlier
/// messages are replicated. A request that would be refused anyway does not wait.
#[inline]
pub(crate) fn must_wait_for_replication(
    broker: &BrokerState,
    config: &BrokerConfig,
    principal: &Principal,
) -> bool {
    BackloggedSend::of(broker, config, principal).is_some_and(|send| send.is_ahead_of_replication())
}

/// Returns the replication backlog: the part of the log that must be replicated before a new
/// message can be acknowledged. The backlog is empty if sends need not wait for a slave. Also
/// returns the ack level that a record must reach to leave the backlog.
#[inline]
fn replication_backlog(broker: &BrokerState, config: &BrokerConfig) -> (BacklogSize, SendAckLevel) {
    let end = broker.store.appended_offset();
    if broker.node.settings.dledger.is_some() {
        let backlog = BacklogSize {
            bytes: end.saturating_sub(broker.store.confirm_offset()) as usize,
            limit: MAX_UNCOMMITTED_BYTES.min(config.max_in_flight_bytes as u64) as usize,
        };
        return (backlog, SendAckLevel::Confirmed);
    }

    let replicas = &broker.replicas;
    let replicated_end = if config.enable_controller_mode {
        // A new master does not know its slaves' positions yet. But the slaves have at least the
        // records up to the confirm offset, so use that offset as a lower bound.
        replicas
            .replicated_position()
            .max(broker.store.confirm_offset())
    } else if config.broker_role == BrokerRole::SyncMaster
        && replicas.has_slaves_to_wait_for(config, end)
    {
        replicas.replicated_position()
    } else {
        end
    };

    // Unlike a dledger leader, a master with slaves never rejects a send because of the size of
    // this backlog, so the backlog has no limit. It only slows down the users who add much to it.
    let backlog = BacklogSize {
        bytes: end.saturating_sub(replicated_end) as usize,
        limit: usize::MAX,
    };
    (backlog, SendAckLevel::Replicated)
}

/// A user's send request or transaction commit that arrives while the broker has a large backlog.
/// There are three backlogs: sends that await their response, records that await replication, and
/// queue and index entries that wait to be written. Once one of them is large, the broker counts
/// how much each user adds.
pub(crate) struct BackloggedSend<'a> {
    broker: &'a BrokerState,
    user: &'a Arc<str>,
    in_flight: BacklogSize,
    unreplicated: BacklogSize,
    /// The ack level that a record must reach to leave the `unreplicated` backlog.
    replicated_level: SendAckLevel,
    undispatched: DispatchBacklog,
}

impl<'a> BackloggedSend<'a> {
    /// Returns `None` if the send need not be counted toward a user's share. That is the usual
    /// case: all backlogs are small, or the sender is an administrator or has no user.
    #[inline]
    pub(crate) fn of(
        broker: &'a BrokerState,
        config: &BrokerConfig,
        principal: &'a Principal,
    ) -> Option<Self> {
        let user = principal.user_name()?;
        let in_flight = BacklogSize {
            bytes: broker.pending_send_acks.bytes_in_flight() as usize,
            limit: config.max_in_flight_bytes as usize,
        };

        let (unreplicated, replicated_level) = replication_backlog(broker, config);
        let undispatched = DispatchBacklog::of(&broker.store);

        let is_counted =
            in_flight.is_counted() || unreplicated.is_counted() || undispatched.is_counted();
        (is_counted && !principal.is_administrator()).then_some(Self {
            broker,
            user,
            in_flight,
            unreplicated,
            replicated_level,
            undispatched,
        })
    }

    /// Whether the user is within its share of each backlog.
    #[cold]
    pub(super) fn has_room(&self) -> bool {
        let backlogs = &self.broker.send_backlogs;
        self.has_room_in(&backlogs.in_flight, self.in_flight)
            && self.has_room_for_records()
            && backlogs.undispatched.has_room(self.user, self.undispatched)
    }

    /// Whether a very large batch leaves room for other users' queue and index entries.
    /// [`Self::has_room`] does not consider the size of the request.
    #[cold]
    pub(super) fn has_room_for_batch(&self, messages: &[PutMessage<'_>]) -> bool {
        // Each message has an entry in its queue, one for its unique key, and one for each key.
        let entry_counts = messages
            .iter()
            .map(|message| 2 + message.keys.split_terminator(' ').count());
        self.undispatched.leaves_room_after(entry_counts.sum())
    }

    /// Whether the user is within its share of the records that are not replicated yet.
    #[cold]
    pub(crate) fn has_room_for_records(&self) -> bool {
        self.has_room_in(&self.broker.send_backlogs.unreplicated, self.unreplicated)
    }

    #[cold]
    fn is_ahead_of_replication(&self) -> bool {
        let shares = &self.broker.send_backlogs.unreplicated;
        let user_bytes = shares.user_bytes(self.user, self.unreplicated, self.durable_offsets());
        user_bytes >= PACING_BYTES
            && self.broker.accepts_sends().is_ok()
            && self.broker.store.writable().is_ok()
    }

    fn has_room_in(&self, shares: &BacklogShares, size: BacklogSize) -> bool {
        shares.has_room(self.user, size, self.durable_offsets())
    }

    /// Returns a function from each level to the log position up to which messages have reached it.
    fn durable_offsets(&self) -> impl Fn(SendAckLevel) -> u64 {
        let marks = self.broker.store.watermarks();
        let replicated = self.broker.replicas.replicated_position();
        move |level: SendAckLevel| level.durable_offset(&marks, replicated)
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

        if self.undispatched.is_counted() {
            backlogs
                .undispatched
                .add(self.user, self.undispatched, appended);
        }

        self.count_records(end_phy_offset, appended.record_bytes() as usize);
    }

    /// Counts records of `bytes` bytes that were appended for the user, and end at `end_phy_offset`.
    #[cold]
    pub(crate) fn count_records(&self, end_phy_offset: u64, bytes: usize) {
        if self.unreplicated.is_counted() {
            let records = SendRun {
                level: self.replicated_level,
                end_phy_offset,
                bytes,
            };
            let shares = &self.broker.send_backlogs.unreplicated;
            shares.add(self.user, self.unreplicated, records);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_waits_for_replication_only_for_a_limited_time() {
        let start = Instant::now();
        let pause = PacingStep::Pause(PACING_PAUSE);

        let mut pacing = ConnectionPacing::default();
        let mut step_at = |waits: u32| pacing.step(100, false, start + waits * MAX_PACING_WAIT);
        assert_eq!(step_at(0), pause);
        assert_eq!(
            [step_at(1), step_at(1)],
            [PacingStep::Refuse, PacingStep::Refuse]
        );
        assert_eq!(step_at(2), pause);

        // A oneway request is never refused, and the next one waits again.
        let mut pacing = ConnectionPacing::default();
        let mut step_at = |waits: u32| pacing.step(100, true, start + waits * MAX_PACING_WAIT);
        assert_eq!(step_at(0), pause);
        assert_eq!(step_at(1), PacingStep::Serve);
        assert_eq!(step_at(1), pause);
    }
}

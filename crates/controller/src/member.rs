//! What a broker does in its group, from the controller's responses and what it hears of its
//! master.

use std::ops::Range;
use std::time::Duration;

use protocol::controller::{
    ControllerBrokerGroupState, ElectionTimeout, ReplicaActivityInEpoch, ReplicaAddresses,
    ReplicaHeartbeat, ReplicaHeartbeatResponse, ReplicaId,
};
use serde::{Deserialize, Serialize};

use crate::MAX_MEMBERS;
use crate::epochs::MasterEpochHistory;
use crate::in_sync::SyncStateSetTracker;

/// An elected member resigns if it has not begun its epoch after this many election timeouts: its
/// disk may hang.
const BEGIN_EPOCH_TIMEOUTS: f64 = 2.5;

/// What a member keeps on its volume, besides its id and its epochs. Backups leave it out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaLocalPersistentState {
    /// As [`ReplicaHeartbeat::log_id`].
    pub log_id: Option<u64>,
    /// As [`ReplicaHeartbeat::is_trusted`].
    pub is_trusted: bool,
    /// The number of members in the last state of the group that it has seen.
    #[serde(rename = "members")]
    pub replica_count: usize,
    /// The version of that state. It shows when the name servers have got older volumes.
    #[serde(rename = "seenVersion")]
    pub seen_state_version: u64,
}

/// What a member must do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AssignedReplicaRole {
    /// Neither of the others.
    #[default]
    Wait,
    /// Be the master of this epoch.
    Lead(u64),
    /// Copy the log of the master of this epoch.
    Follow(u64, ReplicaAddresses),
}

/// See the description of this module. All times are on the member's monotonic clock.
#[derive(Clone, Debug)]
pub struct ReplicaFailoverStateMachine {
    /// Its last report. The identity and the activity are kept here.
    last_sent_heartbeat: ReplicaHeartbeat,
    persisted_state: ReplicaLocalPersistentState,
    epochs: MasterEpochHistory,
    broker_group_state: Option<ControllerBrokerGroupState>,
    switchover_successor: Option<ReplicaId>,
    /// Why the controller has no master for the group, or why its state does not fit this log.
    no_master_reason: Option<String>,
    /// When it heard of the current epoch, or from its master.
    last_heard_from_master_at: Duration,
    /// The controller may have a report that the master is lost, and may act on it.
    has_reported_master_lost: bool,
    /// When the controller last said that it does not hear the master.
    controller_lost_master_at: Option<Duration>,
    sync_state_set_tracker: Option<SyncStateSetTracker>,
}

impl ReplicaFailoverStateMachine {
    /// A member that starts. Of `identity`, the names, the id, the session, the addresses and the
    /// election timeout count.
    pub fn new(
        identity: ReplicaHeartbeat,
        stored: ReplicaLocalPersistentState,
        epochs: MasterEpochHistory,
    ) -> Self {
        Self {
            last_sent_heartbeat: identity,
            persisted_state: stored,
            epochs,
            broker_group_state: None,
            switchover_successor: None,
            no_master_reason: None,
            last_heard_from_master_at: Duration::ZERO,
            has_reported_master_lost: false,
            controller_lost_master_at: None,
            sync_state_set_tracker: None,
        }
    }

    /// Its id; 0 until the group has a state that lists it.
    pub fn id(&self) -> ReplicaId {
        self.last_sent_heartbeat.id
    }

    /// Its last report, with its current activity.
    pub fn last_report(&self) -> &ReplicaHeartbeat {
        &self.last_sent_heartbeat
    }

    /// What must be on its volume.
    pub fn stored(&self) -> ReplicaLocalPersistentState {
        self.persisted_state
    }

    /// The epochs of its log.
    pub fn epochs(&self) -> &MasterEpochHistory {
        &self.epochs
    }

    /// The newest state of the group that it has seen.
    pub fn state(&self) -> Option<&ControllerBrokerGroupState> {
        self.broker_group_state.as_ref()
    }

    /// The election timeout of the group, or its own while it knows of no master.
    pub fn election_timeout(&self) -> ElectionTimeout {
        self.broker_group_state
            .as_ref()
            .map_or(self.last_sent_heartbeat.election_timeout, |state| {
                state.election_timeout
            })
    }

    /// The member for which this master shall resign.
    pub fn successor(&self) -> Option<ReplicaId> {
        self.switchover_successor
    }

    /// Why it cannot lead or follow, as far as the controller's last response shows.
    pub fn problem(&self) -> Option<&str> {
        self.no_master_reason.as_deref()
    }

    /// Its next heartbeat. `log` is the part of the log that it has; `total_replicas` is the
    /// configured size of the group, or 1.
    pub fn report(
        &mut self,
        log: Range<u64>,
        total_replicas: usize,
        may_lead: bool,
        now: Duration,
    ) -> ReplicaHeartbeat {
        use ReplicaActivityInEpoch::{
            Following, Leading, MasterRefused, MasterSilent, Resigned, Waiting,
        };
        let silence = now.saturating_sub(self.last_heard_from_master_at);
        let timeout = self.election_timeout().duration();
        let is_late = silence >= timeout.mul_f64(BEGIN_EPOCH_TIMEOUTS);
        if is_late
            && self.last_sent_heartbeat.activity == Leading
            && self.sync_state_set_tracker.is_none()
        {
            self.last_sent_heartbeat.activity = Resigned;
        }
        let is_silent = silence >= timeout;
        if is_silent
            && self.broker_group_state.is_some()
            && matches!(self.last_sent_heartbeat.activity, Waiting | Following)
        {
            self.last_sent_heartbeat.activity = MasterSilent;
        }
        self.has_reported_master_lost |= matches!(
            self.last_sent_heartbeat.activity,
            MasterRefused | MasterSilent
        );
        // A store from elsewhere has most likely had a peer, whose log may be longer.
        let is_foreign = self.persisted_state.log_id.is_none() && !log.is_empty();
        let id = usize::try_from(self.id()).unwrap_or(0).min(MAX_MEMBERS);
        let state = self.broker_group_state.as_ref();
        self.last_sent_heartbeat = ReplicaHeartbeat {
            sequence: self.last_sent_heartbeat.sequence + 1,
            replicas: match total_replicas {
                0 | 1 => {
                    self.persisted_state
                        .replica_count
                        .max(if is_foreign { id.max(2) } else { 1 })
                }
                configured => configured,
            },
            log_id: self.persisted_state.log_id,
            last_epoch: self.epochs.epoch_at(log.end),
            max_phy_offset: if log.is_empty() { 0 } else { log.end },
            is_trusted: self.persisted_state.is_trusted,
            may_lead,
            seen_epoch: state.map_or(self.epochs.highest(), |state| state.epoch),
            seen_state_version: self.persisted_state.seen_state_version,
            proposed_in_sync: self
                .sync_state_set_tracker
                .as_ref()
                .and_then(|tracker| tracker.proposed_set().cloned()),
            ..std::mem::take(&mut self.last_sent_heartbeat)
        };
        self.last_sent_heartbeat.clone()
    }

    /// Takes the response to the last report, which was sent at `sent_at`.
    pub fn accept(
        &mut self,
        sent: &ReplicaHeartbeat,
        response: ReplicaHeartbeatResponse,
        sent_at: Duration,
        now: Duration,
    ) {
        use ReplicaActivityInEpoch::{Leading, MasterRefused, MasterSilent, Resigned, Waiting};
        self.has_reported_master_lost = matches!(sent.activity, MasterRefused | MasterSilent);
        (self.switchover_successor, self.no_master_reason) = (None, response.problem);
        self.controller_lost_master_at = response.is_master_cut_off.then_some(now);
        let Some(state) = response.state else {
            return;
        };
        self.last_sent_heartbeat.id = response.id;
        let is_elected =
            state.master == self.id() && state.master_session == self.last_sent_heartbeat.session;
        let is_other_log = self
            .persisted_state
            .log_id
            .is_some_and(|own| own != state.log_id);
        if is_other_log && sent.max_phy_offset > 0 || state.epoch < self.epochs.highest() {
            self.no_master_reason = Some(
                "this log is newer than that of the group, or the group's was restored or begun again. It is kept: empty this member's volume to let it join".to_owned(),
            );
            if is_other_log {
                (
                    self.broker_group_state,
                    self.sync_state_set_tracker,
                    self.last_sent_heartbeat.activity,
                ) = (None, None, Waiting);
            }
            return;
        }
        let known = self
            .broker_group_state
            .as_ref()
            .map_or((0, 0), |s| (s.epoch, s.version));
        if (state.epoch, state.version) < known {
            return;
        }
        if state.epoch > known.0 {
            // It may have cut its log since it reported that it can be trusted.
            let may_serve = self.persisted_state.is_trusted || !state.election.reason.is_clean();
            self.last_sent_heartbeat.activity = match (is_elected, may_serve) {
                (true, true) => Leading,
                (true, false) => Resigned,
                (false, _) => Waiting,
            };
            (self.sync_state_set_tracker, self.last_heard_from_master_at) = (None, now);
        }
        if let Some(tracker) = &mut self.sync_state_set_tracker {
            tracker.renew_lease(sent_at);
            if state.version > known.1 {
                tracker.set_committed(&state.in_sync);
            }
        }
        self.switchover_successor = response.successor.filter(|_| is_elected);
        (
            self.persisted_state.replica_count,
            self.persisted_state.seen_state_version,
        ) = (state.members.len(), state.version);
        self.broker_group_state = Some(state);
    }

    /// Takes the state that another member has seen, if it has a later epoch with another master.
    /// A member without the controller can then still follow, and forward its clients.
    pub fn learn(&mut self, state: ControllerBrokerGroupState, now: Duration) {
        let is_later = |known: &ControllerBrokerGroupState| {
            known.log_id == state.log_id && known.epoch < state.epoch
        };
        if self.state().is_some_and(is_later) && state.master != self.id() {
            (
                self.last_sent_heartbeat.activity,
                self.last_heard_from_master_at,
            ) = (ReplicaActivityInEpoch::Waiting, now);
            (self.sync_state_set_tracker, self.switchover_successor) = (None, None);
            self.persisted_state.seen_state_version = state.version;
            self.broker_group_state = Some(state);
        }
    }

    /// Whether this is a master that can confirm nothing, and may have been replaced.
    pub fn is_isolated(&mut self, now: Duration) -> bool {
        self.sync_state_set_tracker
            .as_mut()
            .is_some_and(|tracker| tracker.is_isolated(now))
    }

    /// What it must do now.
    pub fn assignment(&self) -> AssignedReplicaRole {
        let Some(state) = &self.broker_group_state else {
            return AssignedReplicaRole::Wait;
        };
        match state.members.get(&state.master) {
            _ if self.last_sent_heartbeat.activity == ReplicaActivityInEpoch::Leading => {
                AssignedReplicaRole::Lead(state.epoch)
            }
            Some(master) if state.master != self.id() => {
                AssignedReplicaRole::Follow(state.epoch, master.clone())
            }
            _ => AssignedReplicaRole::Wait,
        }
    }

    /// On an elected member whose log is synced and ends with a whole record: adds the epoch. The
    /// caller saves [`Self::epochs`] and [`Self::stored`], and then calls [`Self::lead`]. Returns
    /// false if the assignment has changed.
    pub fn begin_epoch(&mut self, epoch: u64, log: Range<u64>) -> bool {
        let is_current = self.assignment() == AssignedReplicaRole::Lead(epoch);
        if is_current {
            self.epochs.begin(epoch, log);
            self.persisted_state.log_id =
                self.broker_group_state.as_ref().map(|state| state.log_id);
            self.persisted_state.is_trusted = true;
        }
        is_current
    }

    /// Lets slaves connect. The master may serve when its confirm mark has reached the beginning of
    /// the epoch.
    pub fn lead(&mut self, epoch: u64, now: Duration) {
        if let Some(state) = &self.broker_group_state
            && self.assignment() == AssignedReplicaRole::Lead(epoch)
        {
            let mut tracker =
                SyncStateSetTracker::new(self.id(), &state.in_sync, state.election_timeout, now);
            state
                .leaving_in_sync
                .iter()
                .for_each(|id| tracker.give_up(*id));
            self.sync_state_set_tracker = Some(tracker);
        }
    }

    /// The epoch in which slaves may connect to this member.
    pub fn leading_epoch(&self) -> Option<u64> {
        self.sync_state_set_tracker
            .as_ref()
            .and(self.state())
            .map(|s| s.epoch)
    }

    /// The slaves of this master in this epoch.
    pub fn tracker(&mut self, epoch: u64) -> Option<&mut SyncStateSetTracker> {
        let is_current = self.leading_epoch() == Some(epoch);
        self.sync_state_set_tracker.as_mut().filter(|_| is_current)
    }

    /// Whether this is the master of the epoch, and nobody can have replaced it before `time`.
    pub fn has_led_at(&mut self, epoch: u64, time: Duration) -> bool {
        let marks = self.tracker(epoch).map(|tracker| tracker.marks(1));
        marks.is_some_and(|marks| {
            marks.confirm_offset == u64::MAX || marks.master_lease_until > Some(time)
        })
    }

    /// Whether every member that could be elected after this epoch has the log up to `end`.
    pub fn is_replicated(&mut self, epoch: u64, end: u64) -> bool {
        self.tracker(epoch)
            .is_some_and(|tracker| tracker.marks(1).confirm_offset >= end)
    }

    /// Ends the leadership of this epoch for good, so that the controller elects another master.
    /// The master has acknowledged nothing behind `end`, and will not. Returns false, and goes on
    /// leading, while a member that could be elected lacks a part of that.
    pub fn resign(&mut self, epoch: u64, end: u64) -> bool {
        let is_replicated = self.is_replicated(epoch, end);
        if is_replicated {
            (
                self.last_sent_heartbeat.activity,
                self.sync_state_set_tracker,
            ) = (ReplicaActivityInEpoch::Resigned, None);
        }
        is_replicated
    }

    /// Up to where this log is equal to the master's. `None` if it comes from elsewhere, where the
    /// same epochs may have had other messages.
    pub fn common_end(
        &self,
        end: u64,
        master: &MasterEpochHistory,
        master_end: u64,
    ) -> Option<u64> {
        let is_same_log = self.persisted_state.log_id == self.state().map(|state| state.log_id);
        let before_epochs = self
            .epochs
            .first_start(end)
            .min(master.first_start(master_end));
        let common = self.epochs.common_end(end, master, master_end);
        is_same_log.then(|| common.unwrap_or(before_epochs))
    }

    /// On a slave whose log is a beginning of the master's: takes the master's epochs. The caller
    /// saves them and [`Self::stored`] before it copies. Returns false if the epoch is over.
    pub fn adopt(&mut self, epochs: MasterEpochHistory) -> bool {
        let Some(state) = self
            .broker_group_state
            .as_ref()
            .filter(|s| s.epoch == epochs.highest())
        else {
            return false;
        };
        self.persisted_state.is_trusted &= self.persisted_state.log_id == Some(state.log_id);
        (self.persisted_state.log_id, self.epochs) = (Some(state.log_id), epochs);
        true
    }

    /// Whether messages that the master lacks may be cut off. In a log from elsewhere they may be
    /// acknowledged ones, unless the election has compared it with the master's.
    pub fn may_cut(&self) -> bool {
        let was_compared = |state: &ControllerBrokerGroupState| !state.election.reason.is_clean();
        self.persisted_state.log_id.is_some() || self.state().is_some_and(was_compared)
    }

    /// Must be called, and [`Self::stored`] saved, before a cut that may remove confirmed messages.
    pub fn distrust(&mut self) {
        self.persisted_state.is_trusted = false;
    }

    fn follows(&self, epoch: u64) -> bool {
        let is_current =
            |state: &ControllerBrokerGroupState| state.epoch == epoch && state.master != self.id();
        self.state().is_some_and(is_current)
    }

    /// Whether the master counts as silent for lack of the controller. Its lease then runs out.
    fn has_given_up_master(&self, now: Duration) -> bool {
        let timeout = self.election_timeout().duration();
        self.controller_lost_master_at
            .is_some_and(|at| now < at + timeout)
    }

    /// Notes that the master of this epoch has answered a request, so that a slave that cannot copy
    /// its log does not take it for lost.
    pub fn master_answered(&mut self, epoch: u64, now: Duration) {
        if self.follows(epoch) && !self.has_given_up_master(now) {
            (
                self.last_sent_heartbeat.activity,
                self.last_heard_from_master_at,
            ) = (ReplicaActivityInEpoch::Waiting, now);
        }
    }

    /// Notes a heartbeat of the master of this epoch. Returns whether the slave may confirm it,
    /// which extends the master's lease.
    pub fn master_heard(&mut self, epoch: u64, now: Duration) -> bool {
        if self.has_given_up_master(now) {
            return false;
        }
        if self.follows(epoch) {
            (
                self.last_sent_heartbeat.activity,
                self.last_heard_from_master_at,
            ) = (ReplicaActivityInEpoch::Following, now);
        }
        self.follows(epoch) && !self.has_reported_master_lost
    }

    /// Notes the master's confirm mark on the current connection, and the end of this log.
    pub fn master_confirmed(&mut self, epoch: u64, confirm: u64, end: u64) {
        let is_caught_up = end >= confirm.max(self.epochs.last_start());
        self.persisted_state.is_trusted |= is_caught_up && self.follows(epoch);
    }

    /// Notes that a connection to the master has ended or failed.
    pub fn master_disconnected(&mut self, epoch: u64, is_refused: bool) {
        if self.follows(epoch) {
            self.last_sent_heartbeat.activity = if is_refused {
                ReplicaActivityInEpoch::MasterRefused
            } else {
                ReplicaActivityInEpoch::Waiting
            };
        }
    }
}

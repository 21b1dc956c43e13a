//! Decides a broker's role in its group, based on the controller's responses and on its contact
//! with the master.

use std::ops::Range;
use std::time::Duration;

use protocol::controller::{
    BrokerGroupState, ElectionTimeout, ReplicaActivityInEpoch, ReplicaAddresses, ReplicaHeartbeat,
    ReplicaHeartbeatResponse, ReplicaId,
};
use serde::{Deserialize, Serialize};

use crate::MAX_MEMBERS;
use crate::epochs::MasterEpochHistory;
use crate::in_sync::SyncStateSetTracker;

/// An elected member resigns if it has not begun its epoch after this many election timeouts. Such
/// a delay may mean that the member's disk is hanging.
const BEGIN_EPOCH_TIMEOUTS: f64 = 2.5;

/// The state that a member stores on its volume, besides its id and its epochs. Backups do not
/// include this state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PersistentReplicaState {
    /// See [`ReplicaHeartbeat::log_id`].
    pub log_id: Option<u64>,
    /// See [`ReplicaHeartbeat::is_trusted`].
    pub is_trusted: bool,
    /// The number of members in the last group state that this member has seen.
    #[serde(rename = "members")]
    pub replica_count: usize,
    /// The version of the last group state that this member has seen. If the controller's version
    /// is lower, the name servers were restored from older volumes.
    #[serde(rename = "seenVersion")]
    pub seen_state_version: u64,
}

/// The role that a member must take in its group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AssignedReplicaRole {
    /// Neither lead nor follow for now.
    #[default]
    Wait,
    /// Be the master of this epoch.
    Lead(u64),
    /// Copy the log of the master of this epoch.
    Follow(u64, ReplicaAddresses),
}

/// The failover state of one member: builds its heartbeats, and derives its role from the
/// controller's responses. All times are on the member's monotonic clock.
#[derive(Clone, Debug)]
pub struct ReplicaStateMachine {
    /// The last heartbeat that was sent to the controller. It also holds the member's identity and
    /// current activity.
    last_sent_heartbeat: ReplicaHeartbeat,
    persisted_state: PersistentReplicaState,
    epochs: MasterEpochHistory,
    broker_group_state: Option<BrokerGroupState>,
    switchover_successor: Option<ReplicaId>,
    /// Why this member has no master. Either the controller has no master for the group, or the
    /// controller's group state does not fit this member's log.
    no_master_reason: Option<String>,
    /// When this member last heard from its master. A new epoch resets this to the time at which
    /// the member learned of that epoch.
    last_heard_from_master_at: Duration,
    /// Whether this member has reported the master as lost, and the controller may still act on
    /// that report.
    has_reported_master_lost: bool,
    /// When the controller last reported that it gets no heartbeats from the master.
    controller_lost_master_at: Option<Duration>,
    sync_state_set_tracker: Option<SyncStateSetTracker>,
}

impl ReplicaStateMachine {
    /// Creates the state of a starting member. Only the names, id, session, addresses and election
    /// timeout of `identity` are used.
    pub fn new(
        identity: ReplicaHeartbeat,
        stored: PersistentReplicaState,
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

    /// The member's id. It is 0 until a group state lists this member.
    pub fn id(&self) -> ReplicaId {
        self.last_sent_heartbeat.id
    }

    /// The member's last heartbeat, with its current activity.
    pub fn last_report(&self) -> &ReplicaHeartbeat {
        &self.last_sent_heartbeat
    }

    /// The state that the caller must persist on the member's volume.
    pub fn stored(&self) -> PersistentReplicaState {
        self.persisted_state
    }

    /// The epochs of the member's log.
    pub fn epochs(&self) -> &MasterEpochHistory {
        &self.epochs
    }

    /// The newest state of the group that the member has seen.
    pub fn state(&self) -> Option<&BrokerGroupState> {
        self.broker_group_state.as_ref()
    }

    /// The group's election timeout, or the member's own configured timeout while it knows no group
    /// state.
    pub fn election_timeout(&self) -> ElectionTimeout {
        self.broker_group_state
            .as_ref()
            .map_or(self.last_sent_heartbeat.election_timeout, |state| {
                state.election_timeout
            })
    }

    /// The member to which this master should hand over its role, if any.
    pub fn successor(&self) -> Option<ReplicaId> {
        self.switchover_successor
    }

    /// Why the member can neither lead nor follow, according to the controller's last response.
    pub fn problem(&self) -> Option<&str> {
        self.no_master_reason.as_deref()
    }

    /// Builds this group member's next heartbeat to the controller.
    ///
    /// `log_range` is the range of offsets in the member's log. `total_replicas` is the configured
    /// size of the group; 0 or 1 means that no size is configured. `may_lead` says whether the
    /// member could serve as master.
    pub fn next_heartbeat(
        &mut self,
        log_range: Range<u64>,
        total_replicas: usize,
        may_lead: bool,
        now: Duration,
    ) -> ReplicaHeartbeat {
        self.apply_timeouts(now);

        // The new heartbeat reports the member's current activity. If it reports the master as
        // lost, the controller may elect another master, even if its response never arrives. So
        // this slave must stop extending the old master's lease now. The flag stays set until the
        // controller answers a heartbeat that does not report the master as lost.
        self.has_reported_master_lost |= matches!(
            self.last_sent_heartbeat.activity,
            ReplicaActivityInEpoch::MasterRefused | ReplicaActivityInEpoch::MasterSilent
        );

        let replica_count = match total_replicas {
            0 | 1 => self.inferred_replica_count(&log_range),
            configured => configured,
        };
        let group_state = self.broker_group_state.as_ref();

        // The remaining fields, which are the member's identity and activity, carry over.
        self.last_sent_heartbeat = ReplicaHeartbeat {
            sequence: self.last_sent_heartbeat.sequence + 1,
            replicas: replica_count,
            log_id: self.persisted_state.log_id,
            last_epoch: self.epochs.epoch_at(log_range.end),
            max_phy_offset: if log_range.is_empty() {
                0
            } else {
                log_range.end
            },
            is_trusted: self.persisted_state.is_trusted,
            may_lead,
            seen_epoch: group_state.map_or(self.epochs.highest(), |group_state| group_state.epoch),
            seen_state_version: self.persisted_state.seen_state_version,
            proposed_in_sync: self
                .sync_state_set_tracker
                .as_ref()
                .and_then(|tracker| tracker.proposed_set().cloned()),
            ..std::mem::take(&mut self.last_sent_heartbeat)
        };
        self.last_sent_heartbeat.clone()
    }

    /// Checks two timeouts, and updates the activity that this member reports in its heartbeats. If
    /// the member was elected but has failed to begin its epoch in time, it reports `Resigned`. If
    /// its master has been silent for an election timeout, it reports `MasterSilent`.
    fn apply_timeouts(&mut self, now: Duration) {
        use ReplicaActivityInEpoch::{Following, Leading, MasterSilent, Resigned, Waiting};

        let silence = now.saturating_sub(self.last_heard_from_master_at);
        let timeout = self.election_timeout().duration();
        let activity = &mut self.last_sent_heartbeat.activity;

        let is_beginning_epoch = *activity == Leading && self.sync_state_set_tracker.is_none();
        if is_beginning_epoch && silence >= timeout.mul_f64(BEGIN_EPOCH_TIMEOUTS) {
            *activity = Resigned;
        }

        let expects_master =
            self.broker_group_state.is_some() && matches!(*activity, Waiting | Following);
        if expects_master && silence >= timeout {
            *activity = MasterSilent;
        }
    }

    /// Estimates the number of members in the group. The member reports this estimate if no group
    /// size is configured.
    fn inferred_replica_count(&self, log: &Range<u64>) -> usize {
        // A log with messages but without a log id was written outside of controller mode. Its
        // broker most likely had a master or a slave, whose log may be longer. Report at least two
        // members, so that the first election waits for that other broker. Member ids count from 1,
        // so the group also has at least as many members as this member's id.
        let is_foreign = self.persisted_state.log_id.is_none() && !log.is_empty();
        let id = usize::try_from(self.id()).unwrap_or(0).min(MAX_MEMBERS);
        let min_count = if is_foreign { id.max(2) } else { 1 };
        self.persisted_state.replica_count.max(min_count)
    }

    /// Applies the controller's response to `sent_heartbeat`, which was sent at `sent_at`.
    ///
    /// The response has the *state* of the broker group: its master, its members and its in-sync
    /// set. The state's *epoch* rises with each election, and its *version* with each change.
    ///
    /// This member adopts that state, unless the state is stale or does not fit the member's log. A
    /// new epoch ends the member's previous role. If the member is master, adopting the state
    /// renews its *lease*, the limited time for which it may act as master.
    pub fn accept_response(
        &mut self,
        sent_heartbeat: &ReplicaHeartbeat,
        response: ReplicaHeartbeatResponse,
        sent_at: Duration,
        now: Duration,
    ) {
        use ReplicaActivityInEpoch::{MasterRefused, MasterSilent};

        // The controller has received `sent_heartbeat`, and acts only on a member's latest
        // heartbeat. So an earlier report that the master is lost no longer counts, unless
        // `sent_heartbeat` repeats it.
        self.has_reported_master_lost =
            matches!(sent_heartbeat.activity, MasterRefused | MasterSilent);

        // Forget any earlier request to hand the master role to a successor. If the response
        // repeats the request, it is recorded again at the end of this function.
        self.switchover_successor = None;

        self.no_master_reason = response.problem;
        self.controller_lost_master_at = response.is_master_cut_off.then_some(now);

        let Some(state) = response.state else {
            return;
        };

        // The controller assigns the member's id.
        self.last_sent_heartbeat.id = response.id;

        if self.refuse_state_of_other_log(&state, sent_heartbeat) {
            return;
        }

        // Ignore a stale state.
        let (known_epoch, known_version) = self
            .state()
            .map_or((0, 0), |known| (known.epoch, known.version));
        if (state.epoch, state.version) < (known_epoch, known_version) {
            return;
        }

        // An election applies to one *session*, which is one run of the member's process, so a
        // restarted master is no longer elected.
        let is_elected =
            state.master == self.id() && state.master_session == self.last_sent_heartbeat.session;
        if state.epoch > known_epoch {
            self.reset_role_for_new_epoch(&state, is_elected, now);
        }

        // Only the master has a tracker of the in-sync set. The response renews the master's lease.
        // A new version of the state also tells which in-sync set the controller has committed.
        if let Some(tracker) = &mut self.sync_state_set_tracker {
            tracker.renew_lease(sent_at);
            if state.version > known_version {
                tracker.set_committed(&state.in_sync);
            }
        }

        // Adopt the state. Only the elected master can be asked to hand over its role.
        self.switchover_successor = if is_elected { response.successor } else { None };
        self.persisted_state.replica_count = state.members.len();
        self.persisted_state.seen_state_version = state.version;
        self.broker_group_state = Some(state);
    }

    /// Refuses to join the group if its `state` does not fit this member's log, and returns true in
    /// that case. There are two causes:
    ///
    /// - The member has messages under another log id than the group's. A group gets a new log id
    ///   when its log is restored or recreated.
    /// - The member's log has a newer epoch than the group.
    fn refuse_state_of_other_log(
        &mut self,
        state: &BrokerGroupState,
        sent_heartbeat: &ReplicaHeartbeat,
    ) -> bool {
        let has_other_log_id = self
            .persisted_state
            .log_id
            .is_some_and(|log_id| log_id != state.log_id);
        let has_messages_of_other_log = has_other_log_id && sent_heartbeat.max_phy_offset > 0;
        let has_newer_epoch_than_group = self.epochs.highest() > state.epoch;
        if !has_messages_of_other_log && !has_newer_epoch_than_group {
            return false;
        }

        self.no_master_reason = Some(
            "this member's log is newer than the group's, or the group's log was restored or recreated. The member's log is kept: empty this member's volume to let it join".to_owned(),
        );

        // If the group has replaced its log, forget the group state that was adopted earlier.
        if has_other_log_id {
            self.broker_group_state = None;
            self.sync_state_set_tracker = None;
            self.last_sent_heartbeat.activity = ReplicaActivityInEpoch::Waiting;
        }
        true
    }

    /// Ends the member's previous role, because `state` has a new epoch.
    fn reset_role_for_new_epoch(
        &mut self,
        state: &BrokerGroupState,
        is_elected: bool,
        now: Duration,
    ) {
        // A *clean* election promises that the winner has all confirmed messages. But the
        // controller chose the winner from a heartbeat, and this member may have truncated its log
        // since then. The member is then no longer trusted to have those messages, so it must
        // resign at once if it has won.
        let must_resign = state.election.reason.is_clean() && !self.persisted_state.is_trusted;
        self.last_sent_heartbeat.activity = if !is_elected {
            ReplicaActivityInEpoch::Waiting
        } else if must_resign {
            ReplicaActivityInEpoch::Resigned
        } else {
            ReplicaActivityInEpoch::Leading
        };
        self.sync_state_set_tracker = None;
        self.last_heard_from_master_at = now;
    }

    /// Adopts a group state that came from another member instead of the controller. In this way, a
    /// member that cannot reach the controller can still follow a new master and forward client
    /// requests to it.
    ///
    /// The state is adopted only if it has a later epoch than the known state of the same log, and
    /// names another member as the master.
    pub fn learn(&mut self, state: BrokerGroupState, now: Duration) {
        let is_later =
            |known: &BrokerGroupState| known.log_id == state.log_id && known.epoch < state.epoch;
        if self.state().is_some_and(is_later) && state.master != self.id() {
            self.last_sent_heartbeat.activity = ReplicaActivityInEpoch::Waiting;
            self.last_heard_from_master_at = now;
            self.sync_state_set_tracker = None;
            self.switchover_successor = None;
            self.persisted_state.seen_state_version = state.version;
            self.broker_group_state = Some(state);
        }
    }

    /// Whether this member is an isolated master, which cannot confirm any message and may already
    /// have been replaced.
    pub fn is_isolated(&mut self, now: Duration) -> bool {
        self.sync_state_set_tracker
            .as_mut()
            .is_some_and(|tracker| tracker.is_isolated(now))
    }

    /// The role that the member must take now.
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

    /// Adds `epoch` to the epoch history of an elected member. The member's log must be flushed,
    /// and must end with a whole record. Returns false if the member's assigned role has changed
    /// meanwhile.
    ///
    /// The caller then saves [`Self::epochs`] and [`Self::stored`], and calls [`Self::lead`].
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

    /// Starts to lead `epoch`, which allows slaves to connect. The master may serve clients once
    /// its confirm offset has reached the start of the epoch, that is, once the in-sync slaves have
    /// the log of all earlier epochs.
    pub fn lead(&mut self, epoch: u64, now: Duration) {
        if let Some(state) = &self.broker_group_state
            && self.assignment() == AssignedReplicaRole::Lead(epoch)
        {
            let mut tracker =
                SyncStateSetTracker::new(self.id(), &state.in_sync, state.election_timeout, now);
            for id in &state.leaving_in_sync {
                tracker.give_up(*id);
            }
            self.sync_state_set_tracker = Some(tracker);
        }
    }

    /// The epoch in which slaves may connect to this member.
    pub fn leading_epoch(&self) -> Option<u64> {
        self.sync_state_set_tracker.as_ref()?;
        self.state().map(|state| state.epoch)
    }

    /// The tracker of this master's slaves, if it leads in `epoch`.
    pub fn tracker(&mut self, epoch: u64) -> Option<&mut SyncStateSetTracker> {
        if self.leading_epoch() != Some(epoch) {
            return None;
        }
        self.sync_state_set_tracker.as_mut()
    }

    /// Whether this member is the master of `epoch`, and cannot have been replaced before `time`.
    /// That is certain if no other member is electable, or if the master's lease extends past
    /// `time`.
    pub fn has_led_at(&mut self, epoch: u64, time: Duration) -> bool {
        let marks = self
            .tracker(epoch)
            .map(|tracker| tracker.update_watermarks(1));
        marks.is_some_and(|marks| {
            marks.confirm_offset == u64::MAX || marks.master_lease_until > Some(time)
        })
    }

    /// Whether every member that could be elected as the next master has the log up to `end`.
    /// Returns false unless this member is the master of `epoch`.
    pub fn is_replicated(&mut self, epoch: u64, end: u64) -> bool {
        self.tracker(epoch)
            .is_some_and(|tracker| tracker.update_watermarks(1).confirm_offset >= end)
    }

    /// Permanently ends the leadership of this epoch, so that the controller elects another master.
    ///
    /// The caller guarantees that nothing past `end` has been or will be acknowledged. If a member
    /// that could be elected lacks part of the log up to `end`, this function returns false, and
    /// this member keeps leading.
    pub fn resign(&mut self, epoch: u64, end: u64) -> bool {
        let is_replicated = self.is_replicated(epoch, end);
        if is_replicated {
            self.last_sent_heartbeat.activity = ReplicaActivityInEpoch::Resigned;
            self.sync_state_set_tracker = None;
        }
        is_replicated
    }

    /// Returns the offset up to which this member's log equals the master's log. `end` is the end
    /// of this member's log. If the logs have no epoch in common, the result is the start of the
    /// earliest epoch in either log.
    ///
    /// Returns `None` if this member's log id differs from the group's log id. In that case, the
    /// same epoch may hold different messages in the two logs.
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

    /// Adopts the master's epoch history. Call this on a slave whose log is a prefix of the
    /// master's log. Returns false if the master's epoch is no longer the current epoch.
    ///
    /// The caller must save the epochs and [`Self::stored`] before it starts to replicate.
    pub fn adopt(&mut self, epochs: MasterEpochHistory) -> bool {
        let Some(state) = self
            .broker_group_state
            .as_ref()
            .filter(|s| s.epoch == epochs.highest())
        else {
            return false;
        };
        self.persisted_state.is_trusted &= self.persisted_state.log_id == Some(state.log_id);
        self.persisted_state.log_id = Some(state.log_id);
        self.epochs = epochs;
        true
    }

    /// Whether this member may truncate its log to drop messages that the master lacks.
    ///
    /// A log that has a log id was written in controller mode, and may always be truncated. A log
    /// without an id may hold acknowledged messages that the master never saw. Such a log may be
    /// truncated only after an *unclean* election, which does not guarantee that the master has
    /// every acknowledged message. That election has already compared this log with the master's.
    pub fn may_truncate(&self) -> bool {
        let was_compared = |state: &BrokerGroupState| !state.election.reason.is_clean();
        self.persisted_state.log_id.is_some() || self.state().is_some_and(was_compared)
    }

    /// Marks the log as untrusted. Before a truncation that may remove confirmed messages, call
    /// this function and then save [`Self::stored`].
    pub fn distrust(&mut self) {
        self.persisted_state.is_trusted = false;
    }

    fn follows(&self, epoch: u64) -> bool {
        let is_current =
            |state: &BrokerGroupState| state.epoch == epoch && state.master != self.id();
        self.state().is_some_and(is_current)
    }

    /// Whether this slave treats the master as silent, because the controller has recently reported
    /// that it has lost contact with the master. The slave then confirms none of the master's
    /// heartbeats, so the master's lease expires.
    fn has_given_up_master(&self, now: Duration) -> bool {
        let timeout = self.election_timeout().duration();
        self.controller_lost_master_at
            .is_some_and(|at| now < at + timeout)
    }

    /// Records that the master of this epoch has responded to a request. This keeps a slave from
    /// considering the master lost when only replication is failing.
    pub fn master_answered(&mut self, epoch: u64, now: Duration) {
        if self.follows(epoch) && !self.has_given_up_master(now) {
            self.last_sent_heartbeat.activity = ReplicaActivityInEpoch::Waiting;
            self.last_heard_from_master_at = now;
        }
    }

    /// Records a heartbeat from the master of `epoch`. Returns whether the slave may confirm the
    /// heartbeat. A confirmation extends the master's lease.
    pub fn master_heard(&mut self, epoch: u64, now: Duration) -> bool {
        if self.has_given_up_master(now) {
            return false;
        }
        if self.follows(epoch) {
            self.last_sent_heartbeat.activity = ReplicaActivityInEpoch::Following;
            self.last_heard_from_master_at = now;
        }
        self.follows(epoch) && !self.has_reported_master_lost
    }

    /// Marks this slave as trusted (certain to have all confirmed messages) if it has caught up
    /// with the master of `epoch`. For that, the slave's log must reach both `confirm` and the
    /// start of the latest epoch.
    ///
    /// `confirm` is the confirm offset that the master sent on the current connection. `end` is the
    /// end of the slave's log.
    pub fn apply_master_confirm_offset(&mut self, epoch: u64, confirm: u64, end: u64) {
        let is_caught_up = end >= confirm.max(self.epochs.last_start());
        self.persisted_state.is_trusted |= is_caught_up && self.follows(epoch);
    }

    /// Records that a connection to the master has ended or failed.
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

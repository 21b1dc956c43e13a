//! The decisions that the controller's leader makes, based on the heartbeats of the members of each
//! broker group.
//!
//! For each heartbeat, the leader calls [`Controller::record`], commits the change that
//! [`Controller::decide`] returns, and only then sends [`Controller::response`]. While the leader
//! does not know whether a change was committed, it must not answer any heartbeat from the affected
//! broker group.
//!
//! In synchronous mode, no acknowledged message is lost as long as the new master is elected from
//! the in-sync set. Timeouts decide only when an election takes place, so safety does not depend on
//! timeouts.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use protocol::controller::{
    BrokerGroupFailoverStatus, BrokerGroupState, ElectionReason, MasterElectionRecord,
    ReplicaActivityInEpoch, ReplicaAddresses, ReplicaHeartbeat, ReplicaHeartbeatResponse,
    ReplicaId, ReplicaLiveness,
};

use crate::table::{BrokerGroupStateTable, GroupStateChange};
use crate::{MAX_GROUPS, MAX_MEMBERS};

/// A requested switchover that has not begun within this time is dropped.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// If the controller hears nothing from a master for this many election timeouts, the master is
/// replaced even if its slaves can still reach it. The controller runs in the name servers, so such
/// a master cannot register with the name servers either.
const CUT_OFF_TIMEOUTS: u32 = 2;
/// If an election is forced while some member has not reported, the group's epoch and state version
/// both jump by this amount. The absent member may have seen higher numbers that the name servers
/// have since lost. The jump makes the new epoch and version exceed those numbers too. etcd's
/// restore option `--bump-revision` serves the same purpose.
const FORCED_ELECTION_GAP: u64 = 100_000;
/// Maximum length of a name or an address in a heartbeat.
const MAX_TEXT_BYTES: usize = 300;
/// The upper bound of member ids and epochs. Upstream's requests carry these numbers as a Java
/// `int`.
const MAX_NUMBER: u64 = i32::MAX as u64;
/// Upper bound of state versions, far below an overflow.
const MAX_VERSION: u64 = 1 << 53;

/// Why a heartbeat is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeartbeatRejectionReason {
    /// Two running processes have the same id.
    #[error(
        "{address} is running as member {id} of this group: unless that process has just ended, give each member its own brokerId above 0"
    )]
    DuplicateId {
        /// The member id that both processes use.
        id: ReplicaId,
        /// The address of the process that had the id first.
        address: String,
    },
    /// Two clusters have a broker group with the same name.
    #[error("the cluster {0} has a group of this name: choose another brokerName")]
    OtherCluster(String),
    /// The heartbeat exceeds one of the controller's limits.
    #[error("the report exceeds the limit of {0}")]
    Limit(&'static str),
    /// A newer heartbeat of this member has already arrived.
    #[error("the report is outdated")]
    Outdated,
}

/// Why a request of an administrator is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ControllerAdminError {
    /// The group has no committed state, and none of its members has sent a heartbeat.
    #[error("the controller knows no group {0}")]
    UnknownGroup(String),
    /// The member sends no heartbeats.
    #[error("member {0} is not running, or cannot reach the controller")]
    NotAlive(ReplicaId),
    /// The member is stopping, or cannot write or register.
    #[error(
        "member {0} cannot be master: it is stopping, its disk is full or hangs, or it cannot register"
    )]
    MayNotLead(ReplicaId),
    /// The member to promote has not caught up with the master, and the master is healthy.
    #[error(
        "member {id} is not in sync, {bytes} bytes behind its master: wait until it has caught up"
    )]
    Behind {
        /// The member that was to be promoted.
        id: ReplicaId,
        /// How far the member's log lags behind the master's, in bytes.
        bytes: u64,
    },
    /// The master is gone, and the member may lack messages that the master acknowledged.
    #[error(
        "member {id} may lack acknowledged messages ({loss}): start the missing members, or promote it with --accept-loss"
    )]
    WouldLose {
        /// The member that was to be promoted.
        id: ReplicaId,
        /// How much of the log would be lost.
        loss: ForcedElectionLostBytes,
    },
    /// The request names no member to promote, and no member is able to take over as master.
    #[error("the group has no other member that is running")]
    NoSuccessor,
    /// The member cannot be removed, because it is still needed.
    #[error("member {0} is running or in sync: stop it first")]
    InUse(ReplicaId),
}

/// The estimated loss of a forced election, in bytes. It is the length of the group's longest log
/// minus the length of the elected member's log, according to the last heartbeats. The value is
/// `None` if an in-sync member has not reported to the controller's current leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForcedElectionLostBytes(pub Option<u64>);

impl std::fmt::Display for ForcedElectionLostBytes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            Some(bytes) => write!(
                f,
                "{bytes} bytes of the log, and what was sent after the master's last heartbeat"
            ),
            None => f.write_str("an unknown amount, because a member has not reported its log"),
        }
    }
}

/// The result of [`Controller::promote`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MasterPromotionOutcome {
    /// This member is already the master, or will be elected when the next heartbeats arrive.
    Awaited(ReplicaId),
    /// The election is forced, with this estimated loss. The caller must commit the change.
    Forced(Box<GroupStateChange>, ForcedElectionLostBytes),
}

#[derive(Clone, Debug)]
struct ReplicaHeartbeatSession {
    last_heartbeat: ReplicaHeartbeat,
    /// The connection that carried the last heartbeat; `None` once it has closed.
    connection_id: Option<u64>,
    last_heartbeat_at: Duration,
    /// Whether the controller chose this member's id, because the member's heartbeat had no id.
    is_id_assigned_by_controller: bool,
}

impl ReplicaHeartbeatSession {
    fn is_silent(&self, now: Duration) -> bool {
        now.saturating_sub(self.last_heartbeat_at)
            >= self.last_heartbeat.election_timeout.duration()
    }

    fn is_alive(&self, now: Duration) -> bool {
        self.connection_id.is_some() && !self.is_silent(now)
    }
}

#[derive(Clone, Copy, Debug)]
struct PendingMasterSwitchover {
    successor: ReplicaId,
    master_epoch: u64,
    deadline: Duration,
}

#[derive(Clone, Debug, Default)]
struct GroupSessions {
    replicas: BTreeMap<ReplicaId, ReplicaHeartbeatSession>,
    switchover: Option<PendingMasterSwitchover>,
}

/// The state that the controller's leader keeps during its current term. It holds the received
/// heartbeats, on which the leader bases the elections of masters. All times are on the leader's
/// monotonic clock.
#[derive(Clone, Debug)]
pub struct Controller {
    controller_leader_since: Duration,
    broker_groups: BTreeMap<String, GroupSessions>,
}

impl Controller {
    /// Creates the state of a new leader, which must have applied all entries of earlier terms.
    pub fn new(now: Duration) -> Self {
        Self {
            controller_leader_since: now,
            broker_groups: BTreeMap::new(),
        }
    }

    /// Records a heartbeat that a member (a broker of a group) has sent on `connection`, and
    /// returns the member's id. The heartbeat replaces what was known about that member. A member
    /// without an id sends the id 0, and is assigned an id here. `table` holds the committed state
    /// of each group.
    ///
    /// # Errors
    ///
    /// See [`HeartbeatRejectionReason`].
    pub fn record(
        &mut self,
        table: &BrokerGroupStateTable,
        connection: u64,
        mut heartbeat: ReplicaHeartbeat,
        now: Duration,
    ) -> Result<ReplicaId, HeartbeatRejectionReason> {
        check_limits(&heartbeat)?;
        let committed_state = table.get(&heartbeat.broker_name);
        self.make_room_for_group(table, &heartbeat.broker_name, now)?;

        // Forget each member that has sent no heartbeat for an election timeout, unless the
        // committed state lists it.
        let members = &mut self
            .broker_groups
            .entry(heartbeat.broker_name.clone())
            .or_default()
            .replicas;
        let is_committed_member = |id: &ReplicaId| {
            committed_state.is_some_and(|committed_state| committed_state.members.contains_key(id))
        };
        members.retain(|id, member| is_committed_member(id) || !member.is_silent(now));
        check_cluster(committed_state, members, &heartbeat.cluster)?;

        // Collect the addresses of all known members. The addresses in a member's last heartbeat
        // override those in the committed state.
        let mut addresses_by_id = committed_state
            .map(|committed_state| committed_state.members.clone())
            .unwrap_or_default();
        for (id, member) in members.iter() {
            addresses_by_id.insert(*id, member.last_heartbeat.addresses.clone());
        }

        let needs_assigned_id = heartbeat.id == 0;
        if needs_assigned_id {
            heartbeat.id = id_to_assign(&addresses_by_id, &heartbeat.addresses);
        }

        let id = heartbeat.id;
        if let Some(existing) = members.get(&id) {
            // The id is already in use, either by the sender itself or by another member. Another
            // member can lose its id only if that id is *provisional*: assigned by the controller,
            // but not committed yet. In that case, a sender that has the id from its own
            // configuration or store takes it over.
            let is_id_provisional =
                existing.is_id_assigned_by_controller && !is_committed_member(&id);
            let takes_over_id = is_id_provisional && !needs_assigned_id;
            check_may_replace(existing, &heartbeat, takes_over_id, now)?;
        }

        let is_new_member = !addresses_by_id.contains_key(&id);
        if is_new_member && addresses_by_id.len() >= MAX_MEMBERS {
            return Err(HeartbeatRejectionReason::Limit("members"));
        }

        let member = ReplicaHeartbeatSession {
            last_heartbeat: heartbeat,
            connection_id: Some(connection),
            last_heartbeat_at: now,
            is_id_assigned_by_controller: needs_assigned_id,
        };
        members.insert(id, member);
        Ok(id)
    }

    /// Checks that there is room for the group `broker_name` within [`MAX_GROUPS`]. If the limit is
    /// reached, first drops the sessions of groups that have neither a committed state nor a live
    /// member.
    fn make_room_for_group(
        &mut self,
        table: &BrokerGroupStateTable,
        broker_name: &str,
        now: Duration,
    ) -> Result<(), HeartbeatRejectionReason> {
        if !self.broker_groups.contains_key(broker_name) && self.broker_groups.len() >= MAX_GROUPS {
            let is_active =
                |group: &GroupSessions| group.replicas.values().any(|member| member.is_alive(now));
            self.broker_groups
                .retain(|name, group| table.get(name).is_some() || is_active(group));
        }

        let is_new =
            table.get(broker_name).is_none() && !self.broker_groups.contains_key(broker_name);
        if is_new && self.broker_groups.len().max(table.rows().len()) >= MAX_GROUPS {
            return Err(HeartbeatRejectionReason::Limit("groups"));
        }
        Ok(())
    }

    /// Records that a connection has closed.
    pub fn connection_closed(&mut self, connection: u64) {
        let groups = self.broker_groups.values_mut();
        for member in groups.flat_map(|group| group.replicas.values_mut()) {
            member.connection_id.take_if(|id| *id == connection);
        }
    }

    fn view<'a>(
        &'a self,
        table: &'a BrokerGroupStateTable,
        group: &'a str,
        now: Duration,
    ) -> BrokerGroupElectionView<'a> {
        static NO_SESSIONS: GroupSessions = GroupSessions {
            replicas: BTreeMap::new(),
            switchover: None,
        };
        BrokerGroupElectionView {
            broker_name: group,
            committed_state: table.get(group),
            sessions: self.broker_groups.get(group).unwrap_or(&NO_SESSIONS),
            controller_leader_since: self.controller_leader_since,
            now,
        }
    }

    /// Decides from a group's heartbeats whether the group's state must change, and returns the
    /// change. An election takes priority over an update of the group's members and in-sync set.
    /// `now_ms` is the Unix time in milliseconds.
    pub fn decide(
        &self,
        table: &BrokerGroupStateTable,
        group: &str,
        now: Duration,
        now_ms: i64,
    ) -> Option<GroupStateChange> {
        let view = self.view(table, group, now);
        let next = match view.winner() {
            Some((winner, reason)) => view.state_after_election(winner, reason, now_ms),
            None => view.updated_state(view.current_state()?)?,
        };
        Some(view.change_to(Some(next)))
    }

    /// The response to a heartbeat of this member.
    pub fn response(
        &self,
        table: &BrokerGroupStateTable,
        group: &str,
        id: ReplicaId,
        now: Duration,
    ) -> ReplicaHeartbeatResponse {
        let view = self.view(table, group, now);
        ReplicaHeartbeatResponse {
            id,
            state: view.current_state().cloned(),
            successor: view.current_state().and_then(|row| view.successor(row)),
            has_candidate: view
                .current_state()
                .is_some_and(|row| view.has_candidate(row)),
            is_master_cut_off: view.current_state().is_some_and(|row| {
                view.master_silence(row) >= row.election_timeout.duration() * CUT_OFF_TIMEOUTS
                    && view.has_candidate(row)
            }),
            problem: view.problem(),
        }
    }

    /// Returns the status of all broker groups that have a committed state or a live member.
    pub fn status(
        &self,
        table: &BrokerGroupStateTable,
        now: Duration,
    ) -> Vec<BrokerGroupFailoverStatus> {
        let committed_names = table.rows().map(|row| &row.broker_name);
        let names: BTreeSet<_> = committed_names.chain(self.broker_groups.keys()).collect();

        names
            .into_iter()
            .filter_map(|name| self.view(table, name, now).status())
            .collect()
    }

    /// Promotes the member `target` of a broker group to master. Without a target, promotes the
    /// best member other than the current master.
    ///
    /// A member is *eligible* if it is certain to have all confirmed messages. The outcome depends
    /// on that:
    /// - `Awaited`: an eligible member takes over without loss. The caller only has to wait.
    /// - `Forced`: any other member needs a forced election, which may lose messages. The caller
    ///   must commit the returned change.
    ///
    /// `now` is on the monotonic clock, and `now_ms` is the Unix time in milliseconds.
    ///
    /// # Errors
    ///
    /// Fails if the group is unknown, or if the member is not running or cannot serve as master.
    /// Also fails if the member is not eligible, unless `accept_loss` is set and the group has no
    /// working master.
    pub fn promote(
        &mut self,
        table: &BrokerGroupStateTable,
        group: &str,
        target: Option<ReplicaId>,
        accept_loss: bool,
        (now, now_ms): (Duration, i64),
    ) -> Result<MasterPromotionOutcome, ControllerAdminError> {
        let view = self.view(table, group, now);
        if view.committed_state.is_none() && view.sessions.replicas.is_empty() {
            return Err(ControllerAdminError::UnknownGroup(group.to_owned()));
        }

        // Choose the member to promote, which must be running.
        let group_state = view.current_state();
        let master = group_state.and_then(|group_state| view.working_master(group_state));
        let successor = match target {
            Some(id) => view
                .live_heartbeats()
                .find(|heartbeat| heartbeat.id == id)
                .ok_or(ControllerAdminError::NotAlive(id))?,
            None => view
                .best_member_to_promote(group_state, master.map(|master| master.id))
                .ok_or(ControllerAdminError::NoSuccessor)?,
        };

        let id = successor.id;
        if master.is_some_and(|master| master.id == id) {
            // The member is the master already, so the caller's wait ends at once.
            return Ok(MasterPromotionOutcome::Awaited(id));
        }
        if !successor.may_lead {
            return Err(ControllerAdminError::MayNotLead(id));
        }

        // An eligible member takes over by a *switchover*: a planned change of the master. Only
        // record the request here. The next heartbeats carry it out.
        if let Some(group_state) = group_state
            && is_eligible(group_state, successor)
        {
            let request = PendingMasterSwitchover {
                successor: id,
                master_epoch: group_state.epoch,
                deadline: now + SWITCHOVER_TIMEOUT,
            };
            self.broker_groups
                .entry(group.to_owned())
                .or_default()
                .switchover = Some(request);
            return Ok(MasterPromotionOutcome::Awaited(id));
        }

        // Any other member needs a forced election. That is refused while the group has a working
        // master, unless the master is *stuck*. A stuck master runs, but cannot serve, and no
        // member can catch up with it.
        if let Some(master) = master
            && !view.is_master_stuck()
        {
            let bytes = master
                .max_phy_offset
                .saturating_sub(successor.max_phy_offset);
            return Err(ControllerAdminError::Behind { id, bytes });
        }
        let loss = view.estimated_loss(successor);
        if !accept_loss {
            return Err(ControllerAdminError::WouldLose { id, loss });
        }

        let mut next = view.state_after_election(successor, ElectionReason::Forced, now_ms);

        // A member that has sent this controller no heartbeat may have seen a higher epoch and
        // state version than the controller knows of. If there is such a member, raise both numbers
        // by a large gap, so that it does not mistake the new state for a stale one.
        let has_reported = |id| view.sessions.replicas.contains_key(id);
        let have_all_reported =
            group_state.is_some_and(|group_state| group_state.members.keys().all(has_reported));
        if !have_all_reported {
            next.epoch += FORCED_ELECTION_GAP;
            next.version += FORCED_ELECTION_GAP;
        }
        Ok(MasterPromotionOutcome::Forced(
            Box::new(view.change_to(Some(next))),
            loss,
        ))
    }

    /// Returns the change that removes `members` from a group, or removes the whole group if
    /// `members` is empty.
    ///
    /// # Errors
    ///
    /// Fails if the group has no committed state, or if a member to be removed is still running.
    /// Removing individual members also fails if one of them is in the in-sync set.
    pub fn forget(
        &self,
        table: &BrokerGroupStateTable,
        group: &str,
        members: &[ReplicaId],
        now: Duration,
    ) -> Result<GroupStateChange, ControllerAdminError> {
        let view = self.view(table, group, now);
        let unknown_group = || ControllerAdminError::UnknownGroup(group.to_owned());
        let mut next = view.committed_state.ok_or_else(unknown_group)?.clone();

        let mut running_ids = view.live_heartbeats().map(|report| report.id);
        let running_member = running_ids.find(|id| members.is_empty() || members.contains(id));
        let in_sync_member = members.iter().copied().find(|id| next.in_sync.contains(id));
        if let Some(id) = running_member.or(in_sync_member) {
            return Err(ControllerAdminError::InUse(id));
        }

        next.members.retain(|id, _| !members.contains(id));
        next.version += 1;
        Ok(view.change_to((!members.is_empty()).then_some(next)))
    }
}

/// Checks that `heartbeat` may replace the last heartbeat of `existing`, the member with the same
/// id. The same process must not go back to an older heartbeat. Another process must not use the id
/// of a live member, unless `takes_over_id` is set.
fn check_may_replace(
    existing: &ReplicaHeartbeatSession,
    heartbeat: &ReplicaHeartbeat,
    takes_over_id: bool,
    now: Duration,
) -> Result<(), HeartbeatRejectionReason> {
    // Each process chooses a random `session` number when it starts, and counts its heartbeats in
    // `sequence`.
    let previous = &existing.last_heartbeat;
    let is_same_process = previous.session == heartbeat.session;
    if is_same_process && previous.sequence > heartbeat.sequence {
        return Err(HeartbeatRejectionReason::Outdated);
    }

    if !is_same_process && existing.is_alive(now) && !takes_over_id {
        return Err(HeartbeatRejectionReason::DuplicateId {
            id: heartbeat.id,
            address: previous.addresses.for_brokers.clone(),
        });
    }
    Ok(())
}

/// Checks that a group's committed state and all of its sessions belong to `cluster`.
fn check_cluster(
    row: Option<&BrokerGroupState>,
    members: &BTreeMap<ReplicaId, ReplicaHeartbeatSession>,
    cluster: &str,
) -> Result<(), HeartbeatRejectionReason> {
    let committed_cluster = row.map(|row| &row.cluster);
    let reported_clusters = members
        .values()
        .map(|member| &member.last_heartbeat.cluster);
    let mut clusters = committed_cluster.into_iter().chain(reported_clusters);
    match clusters.find(|other| other.as_str() != cluster) {
        Some(other) => Err(HeartbeatRejectionReason::OtherCluster(other.clone())),
        None => Ok(()),
    }
}

/// Chooses an id for a member that has none. If a known member has the same addresses, the result
/// is that member's id. Otherwise it is the highest known id plus one.
fn id_to_assign(
    known_members: &BTreeMap<ReplicaId, ReplicaAddresses>,
    addresses: &ReplicaAddresses,
) -> ReplicaId {
    match known_members.iter().find(|(_, known)| *known == addresses) {
        Some((id, _)) => *id,
        None => known_members.last_key_value().map_or(1, |(id, _)| id + 1),
    }
}

fn check_limits(report: &ReplicaHeartbeat) -> Result<(), HeartbeatRejectionReason> {
    let addresses = &report.addresses;
    let texts = [
        &report.cluster,
        &report.broker_name,
        &addresses.for_clients,
        &addresses.pod,
        &addresses.for_brokers,
        &addresses.replication,
    ];
    let proposed_count = report.proposed_in_sync.as_ref().map_or(0, BTreeSet::len);

    if texts.iter().any(|text| text.len() > MAX_TEXT_BYTES) {
        Err(HeartbeatRejectionReason::Limit("a name's length"))
    } else if report.replicas.max(proposed_count) > MAX_MEMBERS {
        Err(HeartbeatRejectionReason::Limit("members"))
    } else if report.id.max(report.seen_epoch).max(report.last_epoch) >= MAX_NUMBER
        || report.seen_state_version >= MAX_VERSION
    {
        Err(HeartbeatRejectionReason::Limit("a number"))
    } else {
        Ok(())
    }
}

/// Whether the member can be elected without losing a confirmed message. The member must be in the
/// in-sync set, must be sure that it has lost no data, and must have the group's log.
fn is_eligible(row: &BrokerGroupState, report: &ReplicaHeartbeat) -> bool {
    row.in_sync.contains(&report.id) && report.is_trusted && report.log_id == Some(row.log_id)
}

/// A read-only view of one group's committed state and sessions at one instant.
struct BrokerGroupElectionView<'a> {
    broker_name: &'a str,
    committed_state: Option<&'a BrokerGroupState>,
    sessions: &'a GroupSessions,
    controller_leader_since: Duration,
    now: Duration,
}

impl<'a> BrokerGroupElectionView<'a> {
    /// The last heartbeats of the members that are alive.
    fn live_heartbeats(&self) -> impl Iterator<Item = &'a ReplicaHeartbeat> + use<'a> {
        let members = self.sessions.replicas.values();
        let now = self.now;
        members
            .filter(move |m| m.is_alive(now))
            .map(|m| &m.last_heartbeat)
    }

    /// Returns the group's committed state, or `None` if that state is missing or outdated. The
    /// state is outdated if a live member has seen a newer one, which happens when the name servers
    /// were restored from old volumes.
    fn current_state(&self) -> Option<&'a BrokerGroupState> {
        self.committed_state.filter(|row| {
            !self.live_heartbeats().any(|report| {
                report.log_id == Some(row.log_id)
                    && (report.seen_epoch > row.epoch || report.seen_state_version > row.version)
            })
        })
    }

    /// Returns the last heartbeat of the master that `row` names, if that master is running and has
    /// not resigned.
    fn working_master(&self, row: &BrokerGroupState) -> Option<&'a ReplicaHeartbeat> {
        let report = self
            .live_heartbeats()
            .find(|report| report.id == row.master)?;
        self.vacancy_reason(row).is_none().then_some(report)
    }

    /// If the master is known to have stopped serving in the current epoch, returns the reason.
    fn vacancy_reason(&self, row: &BrokerGroupState) -> Option<ElectionReason> {
        let report = &self.sessions.replicas.get(&row.master)?.last_heartbeat;
        if report.session != row.master_session {
            return Some(ElectionReason::MasterRestarted);
        }
        (report.seen_epoch == row.epoch && report.activity == ReplicaActivityInEpoch::Resigned)
            .then_some(ElectionReason::MasterResigned)
    }

    /// Whether the master cannot serve, and no member can replace it without a possible loss. The
    /// master has resigned, but was elected again for lack of a successor. No eligible member can
    /// serve, and no slave is following the master, so none will catch up.
    fn is_master_stuck(&self) -> bool {
        self.current_state().is_some_and(|row| {
            let could_take_over = |report: &ReplicaHeartbeat| {
                report.activity == ReplicaActivityInEpoch::Following
                    || report.may_lead && is_eligible(row, report)
            };

            // The master resigned, and was elected again for lack of a successor.
            let was_reelected = row.election.reason == ElectionReason::MasterResigned
                && row.election.previous_master == Some(row.master);
            was_reelected
                && self
                    .working_master(row)
                    .is_some_and(|master| !master.may_lead)
                && !self.live_heartbeats().any(could_take_over)
        })
    }

    /// Returns the time since the controller's leader last heard from the master. If the leader has
    /// never received a heartbeat from the master, the time is counted from the leader's own
    /// election.
    fn master_silence(&self, row: &BrokerGroupState) -> Duration {
        let master = self.sessions.replicas.get(&row.master);
        let heard_at = master.map_or(self.controller_leader_since, |master| {
            master.last_heartbeat_at
        });
        self.now.saturating_sub(heard_at)
    }

    /// Whether both this slave and the controller have lost contact with the master.
    fn has_lost_master(&self, row: &BrokerGroupState, slave: &ReplicaHeartbeat) -> bool {
        let master = self.sessions.replicas.get(&row.master);
        let is_silent = self.master_silence(row) >= row.election_timeout.duration();
        let is_closed = master.is_some_and(|master| master.connection_id.is_none());
        slave.seen_epoch == row.epoch
            && match slave.activity {
                ReplicaActivityInEpoch::MasterRefused => is_silent || is_closed,
                ReplicaActivityInEpoch::MasterSilent => is_silent,
                _ => false,
            }
    }

    /// Returns the member to which a switchover was requested, if the request was made in the
    /// current epoch and has not timed out.
    fn requested_successor(&self, row: &BrokerGroupState) -> Option<ReplicaId> {
        let is_current =
            |r: &PendingMasterSwitchover| r.master_epoch == row.epoch && self.now < r.deadline;
        Some(self.sessions.switchover.filter(is_current)?.successor)
    }

    /// A sort key that is greatest for the member with the most complete log. The lower id wins a
    /// tie.
    fn log_rank(&self, report: &ReplicaHeartbeat) -> impl Ord + use<> {
        // A master ranks above the slaves of its epoch, whatever offsets they report, because a
        // slave's log is never longer than its master's. A slave can still report a higher offset,
        // if its last heartbeat is more recent than the master's.
        let is_leading = report.activity == ReplicaActivityInEpoch::Leading;
        let epoch = if is_leading {
            report.seen_epoch
        } else {
            report.last_epoch
        };
        let has_data = report.max_phy_offset > 0 || is_leading;
        let position = (epoch, is_leading, report.max_phy_offset);
        (has_data, position, Reverse(report.id))
    }

    /// How many members must still report before logs can be compared.
    fn missing_member_count(&self) -> usize {
        let is_alive = |id: &ReplicaId| self.live_heartbeats().any(|report| report.id == *id);
        match self.current_state() {
            Some(row) => row.members.keys().filter(|id| !is_alive(id)).count(),
            None => {
                let expected = self.live_heartbeats().map(|report| report.replicas).max();
                expected
                    .unwrap_or(1)
                    .saturating_sub(self.live_heartbeats().count())
            }
        }
    }

    /// Whether members have logs of different origin, whose epochs and lengths cannot be compared.
    fn has_logs_of_different_origin(&self) -> bool {
        let with_data = self
            .live_heartbeats()
            .filter(|report| report.max_phy_offset > 0);
        let ids: BTreeSet<_> = with_data.map(|report| report.log_id).collect();
        ids.len() > 1
    }

    /// Returns the member to elect now and the reason, or `None` if no election is due or possible.
    fn winner(&self) -> Option<(&'a ReplicaHeartbeat, ElectionReason)> {
        // A group without a current state gets its first master.
        let Some(state) = self.current_state() else {
            return Some((self.member_with_longest_log()?, ElectionReason::Created));
        };

        let vacancy = self.vacancy_reason(state);
        if let Some(successor) = self.best_eligible_successor(state, vacancy) {
            let is_requested = self.requested_successor(state) == Some(successor.id);
            let reason = match vacancy {
                Some(ElectionReason::MasterResigned) if is_requested => ElectionReason::Requested,
                Some(reason) => reason,
                None => ElectionReason::MasterLost,
            };
            return Some((successor, reason));
        }

        // No member can be elected without a possible loss. If the master has stopped serving,
        // elect the member with the longest log instead. But first wait until no slave follows the
        // old master any more, because the log of such a slave may have grown since the slave's
        // last report.
        let has_following_slave = self
            .live_heartbeats()
            .any(|report| report.activity == ReplicaActivityInEpoch::Following);
        if vacancy.is_some() && !has_following_slave {
            return Some((self.member_with_longest_log()?, ElectionReason::LongestLog));
        }
        None
    }

    /// Returns the best member that may replace the master now without losing a confirmed message.
    ///
    /// A member may replace the master in two cases:
    /// - The master is known to have stopped serving. `vacancy` then has the reason.
    /// - Both that member and the controller have lost contact with the master.
    fn best_eligible_successor(
        &self,
        state: &BrokerGroupState,
        vacancy: Option<ElectionReason>,
    ) -> Option<&'a ReplicaHeartbeat> {
        let requested_id = self.requested_successor(state);
        let resigned_id = (vacancy == Some(ElectionReason::MasterResigned)).then_some(state.master);

        self.live_heartbeats()
            .filter(|report| is_eligible(state, report))
            .filter(|report| vacancy.is_some() || self.has_lost_master(state, report))
            .max_by_key(|report| {
                let is_requested = requested_id == Some(report.id);
                let has_resigned = resigned_id == Some(report.id);

                // The tuple is the sort key, with the most important criterion first.
                (
                    report.may_lead,
                    is_requested,
                    !has_resigned,
                    self.log_rank(report),
                )
            })
    }

    /// Chooses a live member other than `master_id`, for a promotion that names no target. Prefers
    /// an eligible member, then one that can serve as master, then the most complete log.
    fn best_member_to_promote(
        &self,
        state: Option<&BrokerGroupState>,
        master_id: Option<ReplicaId>,
    ) -> Option<&'a ReplicaHeartbeat> {
        self.live_heartbeats()
            .filter(|report| Some(report.id) != master_id)
            .max_by_key(|report| {
                let is_member_eligible = state.is_some_and(|state| is_eligible(state, report));
                (is_member_eligible, report.may_lead, self.log_rank(report))
            })
    }

    /// Returns the member with the most complete log, or `None` if the logs cannot be compared. They
    /// can be compared only if every member has reported and all logs have the same origin.
    fn member_with_longest_log(&self) -> Option<&'a ReplicaHeartbeat> {
        if self.missing_member_count() > 0 || self.has_logs_of_different_origin() {
            return None;
        }
        self.live_heartbeats()
            .max_by_key(|report| self.log_rank(report))
    }

    /// Returns the group's state after the election of `winner`. An election raises two counters:
    /// the epoch, which numbers the masters, and the version, which numbers the group's states.
    fn state_after_election(
        &self,
        winner: &ReplicaHeartbeat,
        reason: ElectionReason,
        now_ms: i64,
    ) -> BrokerGroupState {
        let all_heartbeats = || {
            self.sessions
                .replicas
                .values()
                .map(|member| &member.last_heartbeat)
        };

        // The new epoch must exceed the committed epoch and every epoch that a member has seen. The
        // same holds for the new version.
        let committed_epoch = self.committed_state.map_or(0, |state| state.epoch);
        let highest_epoch = all_heartbeats()
            .map(|heartbeat| heartbeat.seen_epoch.max(heartbeat.last_epoch))
            .fold(committed_epoch, u64::max);
        let committed_version = self.committed_state.map_or(0, |state| state.version);
        let highest_version = all_heartbeats()
            .map(|heartbeat| heartbeat.seen_state_version)
            .fold(committed_version, u64::max);

        let (in_sync, leaving_in_sync) = self.in_sync_after_election(winner, reason);

        // Keep all committed members, and add or update the live ones.
        let mut members = self
            .committed_state
            .map(|state| state.members.clone())
            .unwrap_or_default();
        members.extend(
            self.live_heartbeats()
                .map(|heartbeat| (heartbeat.id, heartbeat.addresses.clone())),
        );

        BrokerGroupState {
            cluster: winner.cluster.clone(),
            broker_name: self.broker_name.to_owned(),
            version: highest_version + 1,
            // The winner has no log id if its store was never part of a group. The winner then
            // starts a new log, and the winner's random session number becomes the id of that log.
            log_id: winner.log_id.unwrap_or(winner.session),
            epoch: highest_epoch + 1,
            master: winner.id,
            master_session: winner.session,
            election_timeout: winner.election_timeout,
            in_sync,
            leaving_in_sync,
            members,
            election: MasterElectionRecord {
                reason,
                previous_master: self.committed_state.map(|state| state.master),
                time_ms: now_ms,
            },
        }
    }

    /// Returns the in-sync set after the election of `winner`, and the members of that set that are
    /// *leaving*. A leaving member stays in the set until the new master proposes a set without it.
    fn in_sync_after_election(
        &self,
        winner: &ReplicaHeartbeat,
        reason: ElectionReason,
    ) -> (BTreeSet<ReplicaId>, BTreeSet<ReplicaId>) {
        let mut in_sync = BTreeSet::from([winner.id]);
        let mut leaving = BTreeSet::new();

        // An election is *clean* if its winner has all confirmed messages. The old in-sync set is
        // kept only after a clean election, and only if the committed state is not outdated.
        // Otherwise the winner alone is in sync.
        if let Some(state) = self.current_state()
            && reason.is_clean()
        {
            // An in-sync member is marked as leaving if it is not running, or if it is not
            // *eligible*, which means that it may have lost messages.
            let is_alive_and_eligible = |id: &ReplicaId| {
                self.live_heartbeats()
                    .any(|heartbeat| heartbeat.id == *id && is_eligible(state, heartbeat))
            };
            in_sync.extend(&state.in_sync);
            leaving.extend(state.in_sync.iter().filter(|id| !is_alive_and_eligible(id)));
        }
        (in_sync, leaving)
    }

    /// Returns the next version of the group state `current`. The next version includes all live
    /// members, and the in-sync set that the master proposes in its heartbeat. Returns `None` if no
    /// new version is needed.
    fn updated_state(&self, current: &BrokerGroupState) -> Option<BrokerGroupState> {
        let mut next = current.clone();
        next.members.extend(
            self.live_heartbeats()
                .map(|heartbeat| (heartbeat.id, heartbeat.addresses.clone())),
        );

        // Accept a proposal only from a master that has seen the current version.
        let up_to_date_master = self
            .working_master(current)
            .filter(|heartbeat| heartbeat.seen_state_version == current.version);
        let proposal = up_to_date_master.and_then(|master| master.proposed_in_sync.as_ref());
        if let Some(proposal) = proposal {
            let is_member = |id: &ReplicaId| next.members.contains_key(id);
            let proposed = proposal.iter().copied().filter(is_member);
            next.in_sync = proposed.chain([current.master]).collect();
            next.leaving_in_sync.clear();
        }

        // The master's heartbeat says how many members the group should have (`replicas`). If the
        // group has more, a member was removed or replaced, so drop that *surplus* member. Some
        // elections, for example after a power cut, need a heartbeat from every member, and would
        // wait forever for the surplus member.
        if let Some(master) = up_to_date_master
            && let Some(id) = self.surplus_member(&next, master.replicas.max(1))
        {
            next.members.remove(&id);
        }

        // A proposal from the master always leads to a new version, even if the state is unchanged.
        // The new version tells the master that its proposal has been handled.
        (next != *current || proposal.is_some()).then(|| BrokerGroupState {
            version: current.version + 1,
            ..next
        })
    }

    /// Returns a member to remove from `state`, if the group has more than `replicas` members. Only
    /// a member that is neither running nor in sync is removed.
    fn surplus_member(&self, state: &BrokerGroupState, replicas: usize) -> Option<ReplicaId> {
        if state.members.len() <= replicas {
            return None;
        }

        let is_alive = |id: &ReplicaId| self.live_heartbeats().any(|report| report.id == *id);
        let is_surplus = |id: &ReplicaId| !state.in_sync.contains(id) && !is_alive(id);
        let mut ids = state.members.keys().copied();
        if state.in_sync.len() >= replicas {
            ids.rfind(is_surplus)
        } else {
            // Too few members are in sync, so a member that is not running may be one that the
            // group still needs, and only down temporarily. Consider only the member with the
            // highest id for removal.
            ids.next_back().filter(is_surplus)
        }
    }

    /// Returns the slave to which the master should hand over its role, if any. The slave must be
    /// eligible for election, follow the master, and be able to serve. A handover takes place only
    /// if the master can no longer serve, or if a switchover to that slave was requested.
    fn successor(&self, row: &BrokerGroupState) -> Option<ReplicaId> {
        let master = self.working_master(row)?;
        let requested = self.requested_successor(row);
        let best = self
            .live_heartbeats()
            .filter(|r| is_eligible(row, r) && r.may_lead && r.id != master.id)
            .filter(|r| {
                r.seen_epoch == row.epoch && r.activity == ReplicaActivityInEpoch::Following
            })
            .filter(|r| !master.may_lead || requested == Some(r.id))
            .max_by_key(|r| (requested == Some(r.id), self.log_rank(r)))?;
        Some(best.id)
    }

    /// Whether the controller's leader was elected so recently that some members may not have found
    /// it yet.
    fn is_controller_leader_new(&self, row: &BrokerGroupState) -> bool {
        self.now.saturating_sub(self.controller_leader_since) < row.election_timeout.duration()
    }

    /// Whether an in-sync slave is alive and able to succeed the master. While the controller's
    /// leader is new, an in-sync slave that has not reported yet also counts.
    fn has_candidate(&self, row: &BrokerGroupState) -> bool {
        let mut slaves = row.in_sync.iter().filter(|id| **id != row.master);
        slaves.any(|id| match self.sessions.replicas.get(id) {
            Some(slave) => slave.is_alive(self.now) && slave.last_heartbeat.may_lead,
            None => self.is_controller_leader_new(row),
        })
    }

    /// Estimates the loss if the member that sent `report` is elected by force.
    fn estimated_loss(&self, report: &ReplicaHeartbeat) -> ForcedElectionLostBytes {
        let members = &self.sessions.replicas;
        let has_reported =
            |row: &BrokerGroupState| row.in_sync.iter().all(|id| members.contains_key(id));
        if !self.current_state().is_some_and(has_reported) {
            return ForcedElectionLostBytes(None);
        }

        let longest_end = members
            .values()
            .map(|member| member.last_heartbeat.max_phy_offset)
            .max();
        ForcedElectionLostBytes(longest_end.map(|end| end.saturating_sub(report.max_phy_offset)))
    }

    /// Describes why the group has no working master, and the remedy. Returns `None` if the group
    /// has a working master. Also returns `None` if this controller has only just become the
    /// leader, so that the master's first heartbeat may still arrive.
    fn problem(&self) -> Option<String> {
        let name = self.broker_name;
        let missing_members = protocol::wording::plural(self.missing_member_count(), "member");
        let last_resort = format!("or accept a loss with `rocketctl promote {name} --accept-loss`");

        // An election is needed if the group has no current state, or if its master has restarted
        // or resigned (a *vacancy*). The election cannot choose between logs of different origin,
        // because such logs cannot be compared.
        let needs_election = match self.current_state() {
            Some(state) => self.vacancy_reason(state).is_some(),
            None => true,
        };
        if needs_election && self.has_logs_of_different_origin() {
            return Some(format!(
                "the members have logs of different origin, for example from a backup or from fixed roles: choose one with `rocketctl promote {name} --to MEMBER --accept-loss`"
            ));
        }

        // Without a current state (none is committed, or it is outdated), the election counts as a
        // first election, which needs all members.
        let Some(state) = self.current_state() else {
            return Some(format!(
                "the first election needs all members, and lacks the report of {missing_members}: start them all, {last_resort}"
            ));
        };

        let master = state.member_name(state.master);
        if self.is_master_stuck() {
            return Some(format!(
                "only {master} is in sync, and it cannot serve: free or repair its disk, {last_resort}"
            ));
        }

        // There is no problem if the master works, or if its first heartbeat may still arrive.
        let has_heard_from_master = self.sessions.replicas.contains_key(&state.master);
        let may_still_hear_from_master =
            !has_heard_from_master && self.is_controller_leader_new(state);
        if self.working_master(state).is_some() || may_still_hear_from_master {
            return None;
        }

        // The master is missing, and no successor was elected. Find out why. Only an *eligible*
        // member can be elected: one that is in sync, and is certain that it has lost no data.
        let has_eligible_member = self
            .live_heartbeats()
            .any(|heartbeat| is_eligible(state, heartbeat));
        let has_in_sync_member = self
            .live_heartbeats()
            .any(|heartbeat| state.in_sync.contains(&heartbeat.id));
        Some(if has_eligible_member {
            // An eligible member would have been elected if it had lost contact with the master. So
            // the master still runs, and only the master's link to the controller is down.
            format!("{master}, the master, does not reach the controller")
        } else if has_in_sync_member {
            format!(
                "the running in-sync members may have lost data in a power cut or with their volumes, and the group lacks {missing_members}: start them all, {last_resort}"
            )
        } else {
            format!(
                "{master}, the master, is gone, and no running member is in sync: start it, {last_resort}"
            )
        })
    }

    /// Returns the group's status, or `None` if the group has neither a committed state nor a live
    /// member.
    fn status(&self) -> Option<BrokerGroupFailoverStatus> {
        let cluster = match self.committed_state {
            Some(state) => &state.cluster,
            None => &self.live_heartbeats().next()?.cluster,
        };

        let liveness = |member: &ReplicaHeartbeatSession| ReplicaLiveness {
            is_alive: member.is_alive(self.now),
            report: member.last_heartbeat.clone(),
        };
        let members = self.sessions.replicas.iter();
        Some(BrokerGroupFailoverStatus {
            cluster: cluster.clone(),
            broker_name: self.broker_name.to_owned(),
            state: self.committed_state.cloned(),
            members: members
                .map(|(id, member)| (*id, liveness(member)))
                .collect(),
            problem: self.problem(),
        })
    }

    /// Returns the change that replaces the committed state with `state`; `None` deletes the group.
    fn change_to(&self, state: Option<BrokerGroupState>) -> GroupStateChange {
        GroupStateChange {
            broker_name: self.broker_name.to_owned(),
            expected_version: self.committed_state.map(|row| row.version),
            state,
        }
    }
}

#[cfg(test)]
mod tests {
    use protocol::controller::ElectionTimeout;

    use super::*;

    const GROUP: &str = "group";
    const LOG_ID: u64 = 7;

    /// Returns a table with one group, in which member 1 is the master and member 2 is in sync.
    fn table_with_pair() -> BrokerGroupStateTable {
        let state = BrokerGroupState {
            cluster: String::new(),
            broker_name: GROUP.to_owned(),
            version: 1,
            log_id: LOG_ID,
            epoch: 1,
            master: 1,
            master_session: 1,
            election_timeout: ElectionTimeout::default(),
            in_sync: BTreeSet::from([1, 2]),
            leaving_in_sync: BTreeSet::new(),
            members: BTreeMap::from([1, 2].map(|id| (id, ReplicaAddresses::default()))),
            election: MasterElectionRecord {
                reason: ElectionReason::Created,
                previous_master: None,
                time_ms: 0,
            },
        };

        let mut table = BrokerGroupStateTable::default();
        assert!(table.apply(GroupStateChange {
            broker_name: GROUP.to_owned(),
            expected_version: None,
            state: Some(state),
        }));
        table
    }

    /// Returns the member that is elected when the master restarts after a power cut, while its
    /// slave has a log with the id `slave_log_id`.
    fn winner_after_power_cut(slave_log_id: u64) -> Option<ReplicaId> {
        let master = ReplicaHeartbeat {
            broker_name: GROUP.to_owned(),
            id: 1,
            session: 2,
            log_id: Some(LOG_ID),
            max_phy_offset: 100,
            is_trusted: false,
            may_lead: true,
            ..ReplicaHeartbeat::default()
        };
        let slave = ReplicaHeartbeat {
            id: 2,
            log_id: Some(slave_log_id),
            is_trusted: true,
            ..master.clone()
        };

        let now = Duration::ZERO;
        let table = table_with_pair();
        let mut controller = Controller::new(now);
        controller.record(&table, 1, master, now).unwrap();
        controller.record(&table, 2, slave, now).unwrap();

        let change = controller.decide(&table, GROUP, now, 0)?;
        change.state.map(|state| state.master)
    }

    /// An in-sync member may restart with a volume from before the group was restored. Electing it
    /// would replace the group's log with the old one.
    #[test]
    fn an_in_sync_member_with_another_log_id_is_not_elected() {
        assert_eq!(winner_after_power_cut(LOG_ID), Some(2));
        assert_eq!(winner_after_power_cut(LOG_ID + 1), None);
    }
}

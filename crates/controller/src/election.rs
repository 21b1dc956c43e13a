//! What the controller's leader decides from the heartbeats of the members.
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
    ReplicaActivityInEpoch, ReplicaHeartbeat, ReplicaHeartbeatResponse, ReplicaId, ReplicaLiveness,
};

use crate::table::{BrokerGroupStateTable, GroupStateChange};
use crate::{MAX_GROUPS, MAX_MEMBERS};

/// A requested switchover that has not begun within this time is dropped.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// If the controller hears nothing from a master for this many election timeouts, the master is
/// replaced even if its slaves can still reach it. Such a master cannot register with the name
/// servers either.
const CUT_OFF_TIMEOUTS: u32 = 2;
/// How many epochs and versions a forced election skips if a member has not reported. That member
/// may have seen higher numbers that the name servers have since lost. The gap makes the new epoch
/// and version exceed those numbers too. Compare `--bump-revision` of etcd's restore.
const FORCED_ELECTION_GAP: u64 = 100_000;
/// Maximum length of a name or an address in a heartbeat.
const MAX_TEXT_BYTES: usize = 300;
/// Upper bound of ids and epochs, which upstream's requests carry as `int`.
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
    /// The master is healthy, and the member has not caught up with it.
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

/// The estimated loss of a forced election: the number of bytes by which the longest log exceeds
/// the log of the elected member, according to the last heartbeats. It is `None` if an in-sync
/// member has not reported to the controller's current leader.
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
    /// Whether the controller chose the id, because the member reported none.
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

/// The controller leader's state for its current term: the heartbeats that it has received, from
/// which it decides on elections. All times are on the leader's monotonic clock.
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

    /// Records a heartbeat that arrived on `connection`, and returns the id of the member that sent
    /// it. The heartbeat creates or replaces that member's session. A member without an id sends
    /// the id 0, and is assigned an id here.
    ///
    /// # Errors
    ///
    /// See [`HeartbeatRejectionReason`].
    pub fn record(
        &mut self,
        table: &BrokerGroupStateTable,
        connection: u64,
        mut report: ReplicaHeartbeat,
        now: Duration,
    ) -> Result<ReplicaId, HeartbeatRejectionReason> {
        check_limits(&report)?;
        let committed_state = table.get(&report.broker_name);
        self.make_room_for_group(table, &report.broker_name, now)?;

        // Forget silent members, unless the committed state lists them.
        let members = &mut self
            .broker_groups
            .entry(report.broker_name.clone())
            .or_default()
            .replicas;
        let is_committed_member = |id: &ReplicaId| {
            committed_state.is_some_and(|committed_state| committed_state.members.contains_key(id))
        };
        members.retain(|id, member| is_committed_member(id) || !member.is_silent(now));
        check_cluster(committed_state, members, &report.cluster)?;

        // Collect the addresses of all known members. The addresses in a member's last heartbeat
        // override those in the committed state.
        let mut addresses_by_id = committed_state
            .map(|committed_state| committed_state.members.clone())
            .unwrap_or_default();
        for (id, member) in members.iter() {
            addresses_by_id.insert(*id, member.last_heartbeat.addresses.clone());
        }

        // A member without an id gets the id of the known member with the same addresses. If there
        // is no such member, it gets the highest known id plus one.
        let needs_assigned_id = report.id == 0;
        if needs_assigned_id {
            let previous_entry = addresses_by_id
                .iter()
                .find(|(_, addresses)| **addresses == report.addresses);
            report.id = match previous_entry {
                Some((id, _)) => *id,
                None => addresses_by_id.last_key_value().map_or(1, |(id, _)| id + 1),
            };
        }

        // Decide whether to accept the heartbeat. `existing` is the session that already has its
        // id.
        let id = report.id;
        let is_same_process =
            |existing: &ReplicaHeartbeatSession| existing.last_heartbeat.session == report.session;
        match members.get(&id) {
            Some(existing)
                if is_same_process(existing)
                    && existing.last_heartbeat.sequence > report.sequence =>
            {
                return Err(HeartbeatRejectionReason::Outdated);
            }
            // The controller has assigned this id to the existing session, but has not committed it
            // yet. A member that brings the same id from its configuration or store takes it over.
            Some(existing)
                if existing.is_id_assigned_by_controller
                    && !needs_assigned_id
                    && !is_committed_member(&id) => {}
            Some(existing) if !is_same_process(existing) && existing.is_alive(now) => {
                let address = existing.last_heartbeat.addresses.for_brokers.clone();
                return Err(HeartbeatRejectionReason::DuplicateId { id, address });
            }
            _ if !addresses_by_id.contains_key(&id) && addresses_by_id.len() >= MAX_MEMBERS => {
                return Err(HeartbeatRejectionReason::Limit("members"));
            }
            _ => {}
        }

        let session = ReplicaHeartbeatSession {
            last_heartbeat: report,
            connection_id: Some(connection),
            last_heartbeat_at: now,
            is_id_assigned_by_controller: needs_assigned_id,
        };
        members.insert(id, session);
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
            Some((winner, reason)) => view.elect(winner, reason, now_ms),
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

        let group_status = |name: &String| {
            let view = self.view(table, name, now);

            // Take the cluster's name from the committed state, or else from a live member. A group
            // that has neither is left out.
            let cluster = view
                .committed_state
                .map(|row| &row.cluster)
                .or_else(|| view.live_heartbeats().next().map(|report| &report.cluster))?;

            let liveness = |member: &ReplicaHeartbeatSession| ReplicaLiveness {
                is_alive: member.is_alive(now),
                report: member.last_heartbeat.clone(),
            };
            let members = view.sessions.replicas.iter();
            Some(BrokerGroupFailoverStatus {
                cluster: cluster.clone(),
                broker_name: name.clone(),
                state: view.committed_state.cloned(),
                members: members
                    .map(|(id, member)| (*id, liveness(member)))
                    .collect(),
                problem: view.problem(),
            })
        };

        names.into_iter().filter_map(group_status).collect()
    }

    /// Promotes `target` to master. Without a target, promotes the best member other than the
    /// current master.
    ///
    /// An eligible member (see `is_eligible`) takes over without loss, and the caller only has to
    /// wait. Any other member needs a forced election, which the caller must commit. `now` is on
    /// the monotonic clock, and `now_ms` is the Unix time in milliseconds.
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

        // Choose the member to promote. Without a target, prefer an eligible member, then one that
        // can serve as master, then the most complete log.
        let group_state = view.current_state();
        let master = group_state.and_then(|group_state| view.master(group_state));
        let is_eligible = |report: &ReplicaHeartbeat| {
            group_state.is_some_and(|group_state| is_eligible(group_state, report))
        };
        let successor = match target {
            Some(id) => view
                .live_heartbeats()
                .find(|report| report.id == id)
                .ok_or(ControllerAdminError::NotAlive(id))?,
            None => view
                .live_heartbeats()
                .filter(|report| master.is_none_or(|master| master.id != report.id))
                .max_by_key(|r| (is_eligible(r), r.may_lead, view.log_rank(r)))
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

        // An eligible member takes over by a switchover, which the next heartbeats carry out.
        if let Some(group_state) = group_state
            && is_eligible(successor)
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

        // Any other member needs a forced election, which is allowed only without a working master.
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

        // A member that has not reported may have seen a higher epoch and version than the
        // controller knows of. Raise both numbers by a large gap, so that such a member does not
        // mistake the new state for a stale one.
        let mut next = view.elect(successor, ElectionReason::Forced, now_ms);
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
    /// If a member that is to be removed is still running, or if it is in sync and the group is not
    /// removed with it.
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
    fn master(&self, row: &BrokerGroupState) -> Option<&'a ReplicaHeartbeat> {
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

    /// Whether the group is stuck: its master is unable to serve, but is the only eligible member,
    /// and no other member can catch up with it.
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
                && self.master(row).is_some_and(|master| !master.may_lead)
                && !self.live_heartbeats().any(could_take_over)
        })
    }

    /// How long the controller's leader has not heard from the master. If the leader has never
    /// received a heartbeat from the master, the time is counted from the leader's own election.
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

    /// The successor in a switchover that was requested in this epoch and has not timed out.
    fn requested_successor(&self, row: &BrokerGroupState) -> Option<ReplicaId> {
        let is_current =
            |r: &PendingMasterSwitchover| r.master_epoch == row.epoch && self.now < r.deadline;
        Some(self.sessions.switchover.filter(is_current)?.successor)
    }

    /// A sort key that is greatest for the member with the most complete log. The lower id wins a
    /// tie.
    fn log_rank(&self, report: &ReplicaHeartbeat) -> impl Ord + use<> {
        // A master ranks above the slaves of its epoch, whatever offsets they report. The master
        // keeps appending, so a slave's newer heartbeat may report a longer log than the master's
        // older heartbeat.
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
    fn has_several_logs(&self) -> bool {
        let with_data = self
            .live_heartbeats()
            .filter(|report| report.max_phy_offset > 0);
        let ids: BTreeSet<_> = with_data.map(|report| report.log_id).collect();
        ids.len() > 1
    }

    /// Returns the member to elect now and the reason, or `None` if no election is due or possible.
    fn winner(&self) -> Option<(&'a ReplicaHeartbeat, ElectionReason)> {
        // This is the fallback when no member is known to have all confirmed messages. The logs can
        // be compared only if every member has reported and all logs have the same origin.
        let elect_longest_log = |reason| {
            let best = self
                .live_heartbeats()
                .max_by_key(|report| self.log_rank(report))?;
            let can_compare_logs = self.missing_member_count() == 0 && !self.has_several_logs();
            can_compare_logs.then_some((best, reason))
        };

        // A group without a current state gets its first master.
        let Some(state) = self.current_state() else {
            return elect_longest_log(ElectionReason::Created);
        };

        // Prefer an eligible member, that is, one whose election loses no confirmed message. Such a
        // member may replace the master in two cases:
        // - The master is known to have stopped serving. `vacancy` then has the reason.
        // - Both that member and the controller have lost contact with the master.
        let vacancy = self.vacancy_reason(state);
        let requested_id = self.requested_successor(state);
        let has_resigned = vacancy == Some(ElectionReason::MasterResigned);
        let is_following =
            |report: &ReplicaHeartbeat| report.activity == ReplicaActivityInEpoch::Following;
        let best_eligible = self
            .live_heartbeats()
            .filter(|report| is_eligible(state, report))
            .filter(|report| vacancy.is_some() || self.has_lost_master(state, report))
            .max_by_key(|report| {
                let is_not_resigning = !has_resigned || report.id != state.master;
                let is_requested = requested_id == Some(report.id);

                // The criteria, most important first.
                (
                    report.may_lead,
                    is_requested,
                    is_not_resigning,
                    self.log_rank(report),
                )
            });

        match (best_eligible, vacancy) {
            // The master has resigned in favour of the successor that was requested.
            (Some(best_eligible), _) if has_resigned && requested_id == Some(best_eligible.id) => {
                Some((best_eligible, ElectionReason::Requested))
            }
            (Some(best_eligible), _) => {
                Some((best_eligible, vacancy.unwrap_or(ElectionReason::MasterLost)))
            }
            // The master has stopped serving and no member is eligible, so fall back to the longest
            // log. Wait until no slave is following the old master, because a following slave's log
            // may have grown since its last report.
            (None, Some(_)) if !self.live_heartbeats().any(is_following) => {
                elect_longest_log(ElectionReason::LongestLog)
            }
            (None, _) => None,
        }
    }

    /// Returns the group's state after the election of `winner`.
    fn elect(
        &self,
        winner: &ReplicaHeartbeat,
        reason: ElectionReason,
        now_ms: i64,
    ) -> BrokerGroupState {
        let reports = || {
            self.sessions
                .replicas
                .values()
                .map(|member| &member.last_heartbeat)
        };

        // The new epoch must exceed the committed epoch and every epoch that a member has seen. The
        // same holds for the new version.
        let committed_epoch = self.committed_state.map_or(0, |state| state.epoch);
        let highest_epoch = reports()
            .map(|report| report.seen_epoch.max(report.last_epoch))
            .fold(committed_epoch, u64::max);
        let committed_version = self.committed_state.map_or(0, |state| state.version);
        let highest_version = reports()
            .map(|report| report.seen_state_version)
            .fold(committed_version, u64::max);

        // An election is clean if its winner has all confirmed messages. A clean election keeps the
        // in-sync set, and marks the dead or ineligible members of that set as leaving. After any
        // other election, only the winner is in sync.
        let mut in_sync = BTreeSet::from([winner.id]);
        let mut leaving_in_sync = BTreeSet::new();
        if let Some(state) = self.current_state()
            && reason.is_clean()
        {
            let is_alive_and_eligible = |id: &ReplicaId| {
                self.live_heartbeats()
                    .any(|report| report.id == *id && is_eligible(state, report))
            };
            in_sync.extend(&state.in_sync);
            leaving_in_sync.extend(state.in_sync.iter().filter(|id| !is_alive_and_eligible(id)));
        }

        // Keep all committed members, and add or update the live ones.
        let mut members = self
            .committed_state
            .map(|state| state.members.clone())
            .unwrap_or_default();
        members.extend(
            self.live_heartbeats()
                .map(|report| (report.id, report.addresses.clone())),
        );

        BrokerGroupState {
            cluster: winner.cluster.clone(),
            broker_name: self.broker_name.to_owned(),
            version: highest_version + 1,
            // If the winner's store was never part of a group, the winner starts a new log. Its
            // random session number becomes the id of that log.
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

    /// Returns the version that follows the group state `current`, updated with the live members
    /// and with the in-sync set that the master proposes. Returns `None` if there is nothing to
    /// commit.
    fn updated_state(&self, current: &BrokerGroupState) -> Option<BrokerGroupState> {
        let mut next = current.clone();
        next.members.extend(
            self.live_heartbeats()
                .map(|report| (report.id, report.addresses.clone())),
        );

        // Accept a proposal only from a master that has seen the current version.
        let up_to_date_master = self
            .master(current)
            .filter(|report| report.seen_state_version == current.version);
        let proposal = up_to_date_master.and_then(|master| master.proposed_in_sync.as_ref());
        if let Some(proposal) = proposal {
            let is_member = |id: &ReplicaId| next.members.contains_key(id);
            let proposed = proposal.iter().copied().filter(is_member);
            next.in_sync = proposed.chain([current.master]).collect();
            next.leaving_in_sync.clear();
        }

        // Drop a member that was removed or replaced. Some elections, for example after a power
        // cut, compare the logs of all members, and would wait forever for that member's report.
        if let Some(master) = up_to_date_master
            && let Some(id) = self.surplus_member(&next, master.replicas.max(1))
        {
            next.members.remove(&id);
        }

        // A proposal always leads to a new version, even if nothing changes. The new version tells
        // the master that its proposal has been handled.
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
            // While the in-sync set is incomplete, a member that is not running may only be down
            // temporarily. So only the member with the highest id can be considered surplus.
            ids.next_back().filter(is_surplus)
        }
    }

    /// Returns the slave to which the master should hand over its role, if any. The slave must be
    /// eligible, follow the master, and be able to serve. The master hands over only if it can no
    /// longer serve, or if a switchover to that slave was requested.
    fn successor(&self, row: &BrokerGroupState) -> Option<ReplicaId> {
        let master = self.master(row)?;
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
    fn is_new_leader(&self, row: &BrokerGroupState) -> bool {
        self.now.saturating_sub(self.controller_leader_since) < row.election_timeout.duration()
    }

    /// Whether an in-sync slave is alive and able to succeed the master. While the controller's
    /// leader is new, an in-sync slave that has not reported yet also counts.
    fn has_candidate(&self, row: &BrokerGroupState) -> bool {
        let mut slaves = row.in_sync.iter().filter(|id| **id != row.master);
        slaves.any(|id| match self.sessions.replicas.get(id) {
            Some(slave) => slave.is_alive(self.now) && slave.last_heartbeat.may_lead,
            None => self.is_new_leader(row),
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
    /// leader, and the master may not have found it yet.
    fn problem(&self) -> Option<String> {
        let name = self.broker_name;
        let missing_members = protocol::wording::plural(self.missing_member_count(), "member");
        let last_resort = format!("or accept a loss with `rocketctl promote {name} --accept-loss`");

        let needs_election = self
            .current_state()
            .is_none_or(|state| self.vacancy_reason(state).is_some());
        if needs_election && self.has_several_logs() {
            return Some(format!(
                "the members have logs of different origin, for example from a backup or from fixed roles: choose one with `rocketctl promote {name} --to MEMBER --accept-loss`"
            ));
        }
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

        let may_still_report =
            !self.sessions.replicas.contains_key(&state.master) && self.is_new_leader(state);
        if self.master(state).is_some() || may_still_report {
            return None;
        }

        // The master is missing, and no successor was elected. Find out why.
        let has_eligible_member = self
            .live_heartbeats()
            .any(|report| is_eligible(state, report));
        let has_in_sync_member = self
            .live_heartbeats()
            .any(|report| state.in_sync.contains(&report.id));
        Some(if has_eligible_member {
            // That member would have been elected if it had lost contact with the master, too.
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

    /// Returns the change that replaces the committed state with `state`; `None` deletes the group.
    fn change_to(&self, state: Option<BrokerGroupState>) -> GroupStateChange {
        GroupStateChange {
            broker_name: self.broker_name.to_owned(),
            expected_version: self.committed_state.map(|row| row.version),
            state,
        }
    }
}

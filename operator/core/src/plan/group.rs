//! The observed state of a broker group: which broker accepts messages, and how far the others lag
//! behind it.

use std::collections::BTreeMap;

use protocol::controller::{
    BrokerGroupState, ReplicaActivityInEpoch, ReplicaFailoverStatus, ReplicaId,
};

use super::{
    ObservedCluster, ObservedPod, ObservedRaftMember, ObservedRaftPeer, ObservedSlave,
    ReplicationStatus,
};
use crate::api::{BrokerStatusRole, ClusterMode};
use crate::build::{PERMISSION, allows_writes, configured_role};
use crate::names;
use crate::validate::{FailoverStage, ValidatedClusterSpec};

/// A broker counts as caught up if it lags at most this many bytes behind its master.
///
/// The value is twice the broker's own limit for readiness (`haReadyMaxLagBytes`, 8 MiB). The
/// margin is needed because the operator reads the end of the master's log and the end of the
/// slave's log at different moments. When the master is stopped, the slave copies the remaining
/// bytes during the master's shutdown.
pub const MAX_LAG_BYTES: i64 = 16 << 20;

/// One broker of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedReplica {
    pub pod: String,
    pub ordinal: i32,
    /// The broker's role, or `None` while no master is elected or if the pod does not respond.
    pub role: Option<BrokerStatusRole>,
    /// The broker id under which the broker is registered with the name servers.
    pub broker_id: Option<i64>,
    /// How many bytes the broker lags behind its master, if the ends of both logs are known. It is
    /// 0 for the master itself.
    pub lag_bytes: Option<i64>,
    /// Whether the broker follows its master and has caught up, or `None` if no master responds.
    /// True for the master itself.
    pub in_sync: Option<bool>,
    /// Whether the broker may vote in its dledger group, or `None` if no leader has reported on
    /// this broker.
    pub voter: Option<bool>,
}

/// The observed state of a broker group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedBrokerGroup {
    pub group: i32,
    /// The `brokerName` of the group.
    pub name: String,
    pub brokers: Vec<ObservedReplica>,
    /// The pod of the master.
    pub master: Option<String>,
    /// Whether the master cannot acknowledge messages because no slave is in sync.
    pub lacks_in_sync_slave: bool,
    /// The report of the leader, in a dledger group.
    pub raft: Option<ObservedRaftGroup>,
    /// The reports of the members, in a group with failover.
    pub failover: Option<ObservedFailoverGroup>,
}

/// The observed state of a group with failover. In such a group, the name servers elect the master.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedFailoverGroup {
    /// The newest group state that is known to any member or to the controller. `None` before the
    /// first election.
    pub state: Option<BrokerGroupState>,
    /// The pod of each member.
    pub pods: BTreeMap<ReplicaId, String>,
    /// Whether the master reaches the controller.
    pub has_controller: bool,
    /// Whether the master rejects messages, because no slave is in sync.
    pub refuses_sends: bool,
    /// If the group has no master, a text that gives the reason and the remedy.
    pub problem: Option<String>,
}

/// The members of a dledger group that has a leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedRaftGroup {
    pub leader_id: String,
    pub term: i64,
    /// All members that the leader knows. This includes members whose pods are no longer in the
    /// spec.
    pub members: Vec<String>,
    pub voters: Vec<String>,
    /// Voters that are up and have the whole log.
    pub active: Vec<String>,
}

impl ObservedRaftGroup {
    /// Returns the group as its leader reports it.
    fn from_leader(leader: &ObservedRaftMember) -> Self {
        let ids_where = |predicate: &dyn Fn(&ObservedRaftPeer) -> bool| -> Vec<String> {
            leader
                .peers
                .iter()
                .filter(|peer| predicate(peer))
                .map(|peer| peer.id.clone())
                .collect()
        };

        Self {
            members: ids_where(&|_| true),
            voters: ids_where(&|peer| peer.voter),
            active: ids_where(&|peer| peer.voter && (peer.id == leader.id || peer.caught_up())),
            leader_id: leader.id.clone(),
            term: leader.term,
        }
    }

    /// The number of voters that form a majority in a group with `voters` voters.
    pub fn quorum(voters: usize) -> usize {
        voters / 2 + 1
    }

    /// Returns two numbers for the case that the member `id` is down: the number of remaining
    /// active voters, and the size of a majority.
    pub fn quorum_without(&self, id: &str) -> (usize, usize) {
        let remaining = self.active.iter().filter(|voter| *voter != id).count();
        (remaining, Self::quorum(self.voters.len()))
    }

    /// Returns two numbers for the case that the member `id` is removed from the group: the number
    /// of remaining active voters, and the size of a majority in the smaller group.
    pub fn quorum_after_removal(&self, id: &str) -> (usize, usize) {
        let voters = self.voters.iter().filter(|voter| *voter != id).count();
        (self.quorum_without(id).0, Self::quorum(voters))
    }
}

impl ObservedBrokerGroup {
    /// Builds the observed state of one broker group. Only the pods that should currently exist are
    /// considered.
    pub fn observe(cluster: &ValidatedClusterSpec, observed: &ObservedCluster, group: i32) -> Self {
        let name = cluster.broker.name(group);
        let pods: Vec<(i32, Option<&ObservedPod>)> = (0..cluster.broker.replicas(group))
            .map(|ordinal| {
                let pod = names::broker_pod(&cluster.name, group, ordinal);
                (ordinal, observed.pod(&pod))
            })
            .collect();

        let mut state = Self {
            group,
            name,
            ..Self::default()
        };

        if cluster.mode == ClusterMode::DLedger {
            state.observe_dledger(cluster, &pods);
        } else if cluster.failover.stage(group) == FailoverStage::Off {
            state.observe_fixed_roles(cluster, &pods);
        } else {
            state.observe_failover(cluster, observed, &pods);
        }
        state
    }

    /// Returns the broker with this ordinal.
    pub fn broker(&self, ordinal: i32) -> Option<&ObservedReplica> {
        self.brokers.iter().find(|b| b.ordinal == ordinal)
    }

    /// Whether the group has a master that clients can find and that acknowledges messages.
    pub fn accepts_messages(&self, observed: &ObservedCluster) -> bool {
        let master = self.master.as_ref().and_then(|pod| observed.pod(pod));
        let report = master.and_then(|pod| pod.server.as_ref());
        !self.lacks_in_sync_slave
            && report.is_some_and(|s| s.registered && allows_writes(s.values.get(PERMISSION)))
    }

    /// Finds the first of these ordinals whose broker is not known to have caught up, and returns
    /// the name of its pod.
    pub(super) fn first_lagging_pod(&self, ordinals: &[i32]) -> Option<&str> {
        self.brokers
            .iter()
            .find(|b| ordinals.contains(&b.ordinal) && b.in_sync != Some(true))
            .map(|b| b.pod.as_str())
    }

    fn replica_with_unknown_state(
        &self,
        cluster: &ValidatedClusterSpec,
        ordinal: i32,
    ) -> ObservedReplica {
        ObservedReplica {
            pod: names::broker_pod(&cluster.name, self.group, ordinal),
            ordinal,
            ..ObservedReplica::default()
        }
    }

    /// Fills in the state of a group with fixed roles, whose first broker is the master. `pods`
    /// holds each broker's ordinal and, if it exists, its pod.
    fn observe_fixed_roles(
        &mut self,
        cluster: &ValidatedClusterSpec,
        pods: &[(i32, Option<&ObservedPod>)],
    ) {
        let first_pod = pods.first().and_then(|(_, pod)| *pod);
        let first_server = first_pod.and_then(|pod| pod.server.as_ref());
        let first_replication = first_server.map(|server| &server.replication);

        for (ordinal, pod) in pods {
            let mut broker = self.replica_with_unknown_state(cluster, *ordinal);
            broker.role = configured_role(cluster, self.group, *ordinal);
            broker.broker_id = pod.and_then(|pod| pod.server.as_ref()?.broker_id);
            if let Some(ReplicationStatus::Master { end, slaves }) = first_replication {
                broker.compare_with_fixed_master(*pod, *end, slaves);
            }
            self.brokers.push(broker);
        }

        // A synchronous master acknowledges no messages while none of its slaves is in sync, so
        // detect that situation. The master counts as synchronous if either the spec or its running
        // config says so. After the spec's mode changes, the master keeps its old `brokerRole`
        // until it restarts.
        let running_role = first_server.and_then(|server| server.values.get("brokerRole"));
        let is_synchronous = cluster.mode == ClusterMode::MasterSlaveSync
            || running_role.is_some_and(|role| role == "SYNC_MASTER");
        self.lacks_in_sync_slave = is_synchronous
            && self.brokers.len() > 1
            && self.brokers[1..].iter().all(|b| b.in_sync == Some(false));

        // The first broker counts as the master only if it is ready and registered, and is not a
        // slave. It can be a slave in two cases:
        // - `follows_source`: a migration is under way, so the broker replicates from the master of
        //   the old cluster.
        // - `runs_as_slave`: the broker reports that it is a slave, as it does after a migration
        //   until it restarts.
        let runs_as_slave = matches!(first_replication, Some(ReplicationStatus::Slave { .. }));
        let is_registered = first_server.is_some_and(|server| server.registered);
        if is_registered && !runs_as_slave && !cluster.broker.follows_source(self.group) {
            self.master = first_pod
                .filter(|pod| pod.ready)
                .map(|pod| pod.name.clone());
        }
    }

    /// Fills in the state of a group with failover, from the reports of the group's members and of
    /// the failover controller. `pods` holds each broker's ordinal and, if it exists, its pod.
    fn observe_failover(
        &mut self,
        cluster: &ValidatedClusterSpec,
        observed: &ObservedCluster,
        pods: &[(i32, Option<&ObservedPod>)],
    ) {
        let members = || pods.iter().filter_map(|(_, pod)| (*pod)?.failover_status());
        let controller_report = observed.controller().and_then(|(_, group_reports)| {
            group_reports
                .iter()
                .find(|report| report.broker_name == self.name)
        });

        // The members and the controller each report a state of the group. Use the newest of these
        // states. The controller's state is not always the newest, because the controller is
        // queried before the members.
        let state = members()
            .filter_map(|member| member.state.as_ref())
            .chain(controller_report.and_then(|report| report.state.as_ref()))
            .max_by_key(|state| (state.epoch, state.version));

        // A master that was replaced may still claim to be the master. Each election starts a new
        // *epoch*, so accept the claim only from a member that has seen the newest epoch.
        let master = members().find(|member| {
            member.is_master && state.is_some_and(|state| state.epoch == member.report.seen_epoch)
        });

        let mut pods_by_replica_id = BTreeMap::new();
        for (ordinal, pod) in pods {
            let mut broker = self.replica_with_unknown_state(cluster, *ordinal);
            broker.broker_id = pod.and_then(|pod| pod.server.as_ref()?.broker_id);
            let status = pod.and_then(ObservedPod::failover_status);

            map_replica_id_to_pod(&mut pods_by_replica_id, &broker, status);

            // Without a master, the broker's role and lag stay unknown.
            if let Some((master, state)) = master.zip(state) {
                broker.compare_with_elected_master(status, master, state);
                if broker.role == Some(BrokerStatusRole::Master) {
                    self.master = Some(broker.pod.clone());
                }
            }
            self.brokers.push(broker);
        }

        self.lacks_in_sync_slave = master.is_some_and(|master| master.refuses_sends);
        self.failover = Some(ObservedFailoverGroup {
            state: state.cloned(),
            pods: pods_by_replica_id,
            has_controller: master.is_some_and(|master| master.has_controller),
            refuses_sends: master.is_some_and(|master| master.refuses_sends),
            problem: controller_report
                .and_then(|report| report.problem.clone())
                .or_else(|| members().find_map(|member| member.problem.clone())),
        });
    }

    /// Fills in the state of a dledger group, from the report of the group's leader. `pods` holds
    /// each broker's ordinal and, if it exists, its pod.
    fn observe_dledger(
        &mut self,
        cluster: &ValidatedClusterSpec,
        pods: &[(i32, Option<&ObservedPod>)],
    ) {
        // Two members may both believe that they are the leader. The one with the later term is
        // right.
        let leader = pods
            .iter()
            .filter_map(|(_, pod)| raft_report(*pod))
            .filter(|member| member.leads)
            .max_by_key(|member| member.term);

        for (ordinal, pod) in pods {
            let mut broker = self.replica_with_unknown_state(cluster, *ordinal);
            broker.broker_id = pod.and_then(|pod| pod.server.as_ref()?.broker_id);

            if let Some(leader) = leader {
                let id = names::member_id(*ordinal);
                let has_responded = raft_report(*pod).is_some();
                broker.compare_with_raft_leader(&id, has_responded, leader);
                if leader.id == id {
                    self.master = Some(broker.pod.clone());
                }
            }
            self.brokers.push(broker);
        }

        self.raft = leader.map(ObservedRaftGroup::from_leader);
    }
}

/// Maps the replica id of `broker` to its pod. `status` is the broker's own report.
///
/// The replica id is normally the pod's ordinal plus one. But a store that was moved into this pod
/// keeps its old id. So if the broker reports an id, the reported id takes precedence.
fn map_replica_id_to_pod(
    pods_by_replica_id: &mut BTreeMap<ReplicaId, String>,
    broker: &ObservedReplica,
    status: Option<&ReplicaFailoverStatus>,
) {
    // A reported id of 0 means that the broker has no id yet.
    let reported_id = status.map(|status| status.report.id).filter(|id| *id != 0);
    if let Some(id) = reported_id {
        pods_by_replica_id.insert(id, broker.pod.clone());
    } else {
        let id = ReplicaId::from(broker.ordinal.unsigned_abs()) + 1;
        pods_by_replica_id
            .entry(id)
            .or_insert_with(|| broker.pod.clone());
    }
}

/// Returns the report of a pod that runs as a member of a dledger group.
fn raft_report(pod: Option<&ObservedPod>) -> Option<&ObservedRaftMember> {
    match &pod?.server.as_ref()?.replication {
        ReplicationStatus::Member(member) => Some(member),
        _ => None,
    }
}

impl ObservedReplica {
    /// Sets the lag and the sync state of a broker with a fixed role. `master_end` and `slaves`
    /// come from the report of its master.
    fn compare_with_fixed_master(
        &mut self,
        pod: Option<&ObservedPod>,
        master_end: i64,
        slaves: &[ObservedSlave],
    ) {
        if self.role == Some(BrokerStatusRole::Master) {
            self.lag_bytes = Some(0);
            self.in_sync = Some(true);
            return;
        }

        let server = pod.and_then(|pod| pod.server.as_ref());
        if let Some(ReplicationStatus::Slave { end }) = server.map(|server| &server.replication) {
            self.lag_bytes = Some((master_end - end).max(0));
        }
        let has_caught_up = self.lag_bytes.is_some_and(|lag| lag <= MAX_LAG_BYTES);

        // A slave that connects through a proxy appears to the master under the proxy's address. So
        // if the master does not list this slave's IP address, use the readiness of the slave's pod
        // to decide whether the slave is in sync.
        let ip = pod.and_then(|pod| pod.ip.as_deref());
        let follows = match slaves.iter().find(|slave| Some(slave.ip.as_str()) == ip) {
            Some(slave) => slave.in_sync,
            None => pod.is_some_and(|pod| pod.ready),
        };
        self.in_sync = Some(has_caught_up && follows);
    }

    /// Sets the lag, sync state and voter flag of the dledger member `id` from the leader's report.
    /// The member gets a role only if the member itself has responded.
    fn compare_with_raft_leader(
        &mut self,
        id: &str,
        has_responded: bool,
        leader: &ObservedRaftMember,
    ) {
        let is_leader = leader.id == id;
        let role = if is_leader {
            BrokerStatusRole::Master
        } else {
            BrokerStatusRole::Slave
        };
        self.role = has_responded.then_some(role);

        let peer = leader.peers.iter().find(|peer| peer.id == id);
        self.lag_bytes = peer.map(|peer| if is_leader { 0 } else { peer.lag_bytes });
        self.in_sync = Some(peer.is_some_and(|peer| is_leader || peer.caught_up()));
        self.voter = Some(peer.is_some_and(|peer| peer.voter));
    }

    /// Sets this broker's role, lag and `in_sync` flag by comparing it with the elected `master`.
    /// `status` is this broker's own report, or `None` if the broker does not respond.
    fn compare_with_elected_master(
        &mut self,
        status: Option<&ReplicaFailoverStatus>,
        master: &ReplicaFailoverStatus,
        group_state: &BrokerGroupState,
    ) {
        let Some(status) = status else {
            self.in_sync = Some(false);
            return;
        };

        let report = &status.report;
        let is_master = report.id == master.report.id;

        // A slave is in sync if the controller lists it as in sync, and the slave's own report
        // agrees. The report must say that the slave follows the master of the current epoch. It
        // must also confirm that the slave still has every message that it has acknowledged
        // (`is_trusted`).
        let is_in_sync_slave = group_state.in_sync.contains(&report.id)
            && report.activity == ReplicaActivityInEpoch::Following
            && report.is_trusted
            && report.seen_epoch == group_state.epoch;
        let lag = master
            .report
            .max_phy_offset
            .saturating_sub(report.max_phy_offset);

        self.role = Some(if is_master {
            BrokerStatusRole::Master
        } else {
            BrokerStatusRole::Slave
        });
        self.lag_bytes = lag.try_into().ok();
        self.in_sync = Some(is_master || is_in_sync_slave);
    }
}

//! The observed state of a broker group: which broker accepts sends, and how far the others are
//! behind.

use std::collections::BTreeMap;

use protocol::controller::{
    ControllerBrokerGroupState, ReplicaActivityInEpoch, ReplicaFailoverStatus, ReplicaId,
};

use super::{ObservedCluster, ObservedPod, ObservedRaftMember, ReplicationStatus};
use crate::api::{BrokerStatusRole, ClusterMode};
use crate::build::{PERMISSION, allows_writes, configured_role};
use crate::names;
use crate::validate::{FailoverStage, ValidatedClusterSpec};

/// A broker counts as caught up if it is at most this many bytes behind its master. This is the
/// broker's own limit for readiness (`haReadyMaxLagBytes`, 8 MiB) plus the same again, because the
/// two ends of the log are read one after the other. While the master stops, the slave copies the
/// rest.
pub const MAX_LAG_BYTES: i64 = 16 << 20;

/// One broker of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedReplica {
    pub pod: String,
    pub ordinal: i32,
    /// `None` while no master is elected, or if the pod does not answer.
    pub role: Option<BrokerStatusRole>,
    /// The broker id in the name servers.
    pub broker_id: Option<i64>,
    /// Bytes behind its master, if both ends are known; 0 for the master itself.
    pub lag_bytes: Option<i64>,
    /// Whether it follows its master and has caught up; `None` if no master answers. True for the
    /// master itself.
    pub in_sync: Option<bool>,
    /// Whether it may vote in a dledger group, if a leader reports it.
    pub voter: Option<bool>,
}

/// A broker group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedBrokerGroup {
    pub group: i32,
    /// `brokerName`.
    pub name: String,
    pub brokers: Vec<ObservedReplica>,
    /// The broker that accepts sends.
    pub master: Option<String>,
    /// The master acknowledges no sends, because no slave is in sync.
    pub lacks_copies: bool,
    /// The report of the leader, in a dledger group.
    pub elected: Option<ObservedRaftGroup>,
    /// The reports of the members, in a group with failover.
    pub failover: Option<ObservedFailoverGroup>,
}

/// A group whose master the name servers elect.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedFailoverGroup {
    /// The newest state that a member or the controller knows; `None` before the first election.
    pub state: Option<ControllerBrokerGroupState>,
    /// The pod of each member.
    pub pods: BTreeMap<ReplicaId, String>,
    /// The master reaches the controller.
    pub has_controller: bool,
    /// The master refuses sends, because no slave is in sync.
    pub refuses_sends: bool,
    /// Why there is no master, and the remedy.
    pub problem: Option<String>,
}

/// The members of a dledger group that has a leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedRaftGroup {
    pub leader_id: String,
    pub term: i64,
    /// All members that the leader knows, including those whose pods are no longer wanted.
    pub members: Vec<String>,
    pub voters: Vec<String>,
    /// Voters that are up and have the whole log.
    pub active: Vec<String>,
}

impl ObservedRaftGroup {
    /// The number of voters that are a majority.
    pub fn quorum(voters: usize) -> usize {
        voters / 2 + 1
    }

    /// How many voters with the whole log are left while this member is down, and how many are
    /// needed.
    pub fn quorum_without(&self, id: &str) -> (usize, usize) {
        let left = self.active.iter().filter(|voter| *voter != id).count();
        (left, Self::quorum(self.voters.len()))
    }

    /// The same after the member was removed from the group.
    pub fn quorum_after_removal(&self, id: &str) -> (usize, usize) {
        let voters = self.voters.iter().filter(|voter| *voter != id).count();
        (self.quorum_without(id).0, Self::quorum(voters))
    }
}

impl ObservedBrokerGroup {
    /// The state of one group, looking only at the pods that are currently wanted.
    pub fn observe(cluster: &ValidatedClusterSpec, observed: &ObservedCluster, group: i32) -> Self {
        let name = cluster.broker.name(group);
        let pods: Vec<(i32, Option<&ObservedPod>)> = (0..cluster.broker.replicas(group))
            .map(|ordinal| {
                let pod = names::broker_pod(&cluster.name, group, ordinal);
                (ordinal, observed.pod(&pod))
            })
            .collect();
        let mut seen = Self {
            group,
            name,
            ..Self::default()
        };
        if cluster.mode == ClusterMode::DLedger {
            seen.observe_members(cluster, &pods);
        } else if cluster.failover.stage(group) == FailoverStage::Off {
            seen.observe_slaves(cluster, &pods);
        } else {
            seen.observe_failover(cluster, observed, &pods);
        }
        seen
    }

    /// One of its brokers.
    pub fn broker(&self, ordinal: i32) -> Option<&ObservedReplica> {
        self.brokers.iter().find(|b| b.ordinal == ordinal)
    }

    /// Whether it has a master that clients find and that acknowledges sends.
    pub fn takes_messages(&self, observed: &ObservedCluster) -> bool {
        let master = self.master.as_ref().and_then(|pod| observed.pod(pod));
        let report = master.and_then(|pod| pod.server.as_ref());
        !self.lacks_copies
            && report.is_some_and(|s| s.registered && allows_writes(s.values.get(PERMISSION)))
    }

    /// The pod of the first of these ordinals that is not known to have caught up.
    pub(super) fn first_behind(&self, ordinals: &[i32]) -> Option<&str> {
        self.brokers
            .iter()
            .find(|b| ordinals.contains(&b.ordinal) && b.in_sync != Some(true))
            .map(|b| b.pod.as_str())
    }

    fn replica_state(&self, cluster: &ValidatedClusterSpec, ordinal: i32) -> ObservedReplica {
        ObservedReplica {
            pod: names::broker_pod(&cluster.name, self.group, ordinal),
            ordinal,
            ..ObservedReplica::default()
        }
    }

    fn observe_slaves(
        &mut self,
        cluster: &ValidatedClusterSpec,
        pods: &[(i32, Option<&ObservedPod>)],
    ) {
        let replication = |pod: Option<&ObservedPod>| {
            let server = pod.and_then(|pod| pod.server.as_ref());
            server.map_or(ReplicationStatus::Unknown, |server| {
                server.replication.clone()
            })
        };
        let master = pods
            .first()
            .map_or(ReplicationStatus::Unknown, |(_, pod)| replication(*pod));
        for (ordinal, pod) in pods {
            let mut broker = self.replica_state(cluster, *ordinal);
            broker.role = configured_role(cluster, self.group, *ordinal);
            broker.broker_id = pod.and_then(|pod| pod.server.as_ref()?.broker_id);
            match (&master, broker.role) {
                (ReplicationStatus::Master { .. }, Some(BrokerStatusRole::Master)) => {
                    broker.lag_bytes = Some(0);
                    broker.in_sync = Some(true);
                }
                (ReplicationStatus::Master { end, slaves }, _) => {
                    if let ReplicationStatus::Slave { end: own } = replication(*pod) {
                        broker.lag_bytes = Some((end - own).max(0));
                    }
                    let caught_up = broker.lag_bytes.is_some_and(|lag| lag <= MAX_LAG_BYTES);
                    // If the master does not report this slave, it may see it under the address of
                    // a proxy. Then the slave's own report counts.
                    let ip = pod.and_then(|pod| pod.ip.as_deref());
                    let known = slaves.iter().find(|s| Some(s.ip.as_str()) == ip);
                    let follows = known.map_or(pod.is_some_and(|pod| pod.ready), |s| s.in_sync);
                    broker.in_sync = Some(caught_up && follows);
                }
                _ => {}
            }
            self.brokers.push(broker);
        }
        // After a change of the mode, a master keeps its role until it restarts.
        let report = pods.first().and_then(|&(_, pod)| pod?.server.as_ref());
        let role = report.and_then(|report| report.values.get("brokerRole"));
        let is_synchronous = cluster.mode == ClusterMode::MasterSlaveSync
            || role.is_some_and(|role| role == "SYNC_MASTER");
        self.lacks_copies = is_synchronous
            && self.brokers.len() > 1
            && self.brokers[1..].iter().all(|b| b.in_sync == Some(false));
        let serves = |pod: &&ObservedPod| {
            pod.ready && pod.server.as_ref().is_some_and(|server| server.registered)
        };
        let first = pods.first().and_then(|(_, pod)| *pod).filter(serves);
        // After a takeover, the first broker runs as a slave until it has restarted.
        let is_slave = matches!(master, ReplicationStatus::Slave { .. });
        if !is_slave && !cluster.broker.follows_source(self.group) {
            self.master = first.map(|pod| pod.name.clone());
        }
    }

    fn observe_failover(
        &mut self,
        cluster: &ValidatedClusterSpec,
        observed: &ObservedCluster,
        pods: &[(i32, Option<&ObservedPod>)],
    ) {
        let members = || pods.iter().filter_map(|(_, pod)| (*pod)?.failover_status());
        let row = observed
            .controller()
            .and_then(|(_, rows)| rows.iter().find(|g| g.broker_name == self.name));
        // The controller is asked first, so a member may know a newer state.
        let state = members()
            .filter_map(|member| member.state.as_ref())
            .chain(row.and_then(|row| row.state.as_ref()))
            .max_by_key(|state| (state.epoch, state.version));
        let is_current = |member: &ReplicaFailoverStatus| {
            state.is_some_and(|state| state.epoch == member.report.seen_epoch)
        };
        // A master that was replaced may not know it yet.
        let master = members().find(|member| member.is_master && is_current(member));
        let mut ids = BTreeMap::new();
        for (ordinal, pod) in pods {
            let mut broker = self.replica_state(cluster, *ordinal);
            broker.broker_id = pod.and_then(|pod| pod.server.as_ref()?.broker_id);
            let own = pod.and_then(ObservedPod::failover_status);
            // A store that comes from elsewhere brings its id along.
            match own.map(|own| own.report.id).filter(|id| *id != 0) {
                Some(id) => drop(ids.insert(id, broker.pod.clone())),
                None => {
                    let id = ReplicaId::from(ordinal.unsigned_abs()) + 1;
                    ids.entry(id).or_insert_with(|| broker.pod.clone());
                }
            }
            if let Some((master, state)) = master.zip(state) {
                let leads = own.is_some_and(|own| own.report.id == master.report.id);
                let follows = own.is_some_and(|own| {
                    state.in_sync.contains(&own.report.id)
                        && own.report.activity == ReplicaActivityInEpoch::Following
                        && own.report.is_trusted
                        && is_current(own)
                });
                broker.role = own.map(|_| BrokerStatusRole::Slave);
                broker.lag_bytes = own.and_then(|own| {
                    master
                        .report
                        .max_phy_offset
                        .saturating_sub(own.report.max_phy_offset)
                        .try_into()
                        .ok()
                });
                broker.in_sync = Some(leads || follows);
                if leads {
                    broker.role = Some(BrokerStatusRole::Master);
                    self.master = Some(broker.pod.clone());
                }
            }
            self.brokers.push(broker);
        }
        self.lacks_copies = master.is_some_and(|master| master.refuses_sends);
        self.failover = Some(ObservedFailoverGroup {
            state: state.cloned(),
            pods: ids,
            has_controller: master.is_some_and(|master| master.has_controller),
            refuses_sends: master.is_some_and(|master| master.refuses_sends),
            problem: row
                .and_then(|row| row.problem.clone())
                .or_else(|| members().find_map(|member| member.problem.clone())),
        });
    }

    fn observe_members(
        &mut self,
        cluster: &ValidatedClusterSpec,
        pods: &[(i32, Option<&ObservedPod>)],
    ) {
        let member = |pod: Option<&ObservedPod>| -> Option<ObservedRaftMember> {
            match &pod?.server.as_ref()?.replication {
                ReplicationStatus::Member(member) => Some(member.clone()),
                _ => None,
            }
        };
        // Two members may both believe that they are leader. The one with the later term is right.
        let leader: Option<ObservedRaftMember> = pods
            .iter()
            .filter_map(|(_, pod)| member(*pod))
            .filter(|member| member.leads)
            .max_by_key(|member| member.term);
        for (ordinal, pod) in pods {
            let mut broker = self.replica_state(cluster, *ordinal);
            broker.broker_id = pod.and_then(|pod| pod.server.as_ref()?.broker_id);
            let own = member(*pod);
            if let Some(leader) = &leader {
                let id = names::member_id(*ordinal);
                let leads = leader.id == id;
                let peer = leader.peers.iter().find(|peer| peer.id == id);
                broker.role = own.is_some().then_some(if leads {
                    BrokerStatusRole::Master
                } else {
                    BrokerStatusRole::Slave
                });
                broker.lag_bytes = peer.map(|peer| if leads { 0 } else { peer.lag_bytes });
                broker.in_sync = Some(peer.is_some_and(|peer| leads || peer.caught_up()));
                broker.voter = Some(peer.is_some_and(|peer| peer.voter));
                if leads {
                    self.master = Some(broker.pod.clone());
                }
            }
            self.brokers.push(broker);
        }
        let Some(leader) = leader else { return };
        let ids = |wanted: &dyn Fn(&super::ObservedRaftPeer) -> bool| -> Vec<String> {
            leader
                .peers
                .iter()
                .filter(|peer| wanted(peer))
                .map(|peer| peer.id.clone())
                .collect()
        };
        self.elected = Some(ObservedRaftGroup {
            members: ids(&|_| true),
            voters: ids(&|peer| peer.voter),
            active: ids(&|peer| peer.voter && (peer.id == leader.id || peer.caught_up())),
            leader_id: leader.id.clone(),
            term: leader.term,
        });
    }
}

//! Predicts what the loss of a node or a zone does to a cluster (`docs/node-loss.md`).
//!
//! The prediction needs only the spec and the status of the RocketCluster. So the operator's
//! conditions and the plugin command `kubectl rocket what-if` give the same answer, and the plugin
//! needs no permission to read Nodes. Pods that are currently not ready also count as lost.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::Serialize;

use crate::api::{
    BrokerStatus, BrokerStatusRole, ClusterMode, DataDurability, PodPlacement, RocketClusterStatus,
};
use crate::names;
use crate::plan::scaling::TopicSummary;
use crate::validate::{FailoverStage, ValidatedClusterSpec};

/// A node or a zone. All pods in a failure domain fail together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FailureDomain {
    Node(String),
    Zone(String),
}

impl FailureDomain {
    fn contains(&self, placement: &PodPlacement) -> bool {
        match self {
            Self::Node(name) => placement.node.as_ref() == Some(name),
            Self::Zone(name) => placement.zone.as_ref() == Some(name),
        }
    }
}

impl FromStr for FailureDomain {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once('/').filter(|(_, name)| !name.is_empty()) {
            Some(("node", name)) => Ok(Self::Node(name.to_owned())),
            Some(("zone", name)) => Ok(Self::Zone(name.to_owned())),
            _ => Err("expected node/NAME or zone/NAME".to_owned()),
        }
    }
}

impl fmt::Display for FailureDomain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(name) => write!(f, "node/{name}"),
            Self::Zone(name) => write!(f, "zone/{name}"),
        }
    }
}

/// Which acknowledged messages of a broker group are lost if the failed pods' volumes never come
/// back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum MessagesAtRisk {
    Nothing,
    /// The messages that the remaining brokers have not replicated yet.
    Newest,
    All,
}

/// The predicted state of a broker group after the loss of a node or zone, once any elections have
/// finished.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct BrokerGroupPrediction {
    /// The name of the broker group (`brokerName`).
    pub name: String,
    /// Whether the group answers sends with `SEND_OK`.
    pub takes_sends: bool,
    /// Whether consumers can read the group's messages.
    pub is_readable: bool,
    pub at_risk: MessagesAtRisk,
}

/// The predicted state of a cluster after the loss of a node or zone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct LossPrediction {
    pub lost_pods: Vec<String>,
    /// The number of ready name servers that remain. If none remains, newly started clients cannot
    /// find any broker.
    pub name_servers: usize,
    pub groups: Vec<BrokerGroupPrediction>,
}

/// The topics that are affected by the loss of a node or zone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct AffectedTopics {
    /// Topics for which no group accepts messages any more.
    pub stopped: BTreeSet<String>,
    /// Ordered topics that lose some of their queues. Messages whose keys map to those queues
    /// cannot be sent.
    pub partly_stopped: BTreeSet<String>,
    /// Topics of which some messages cannot be read.
    pub unreadable: BTreeSet<String>,
}

impl LossPrediction {
    /// Returns the topics that suffer from the predicted loss of brokers. `topics` has the topics
    /// of each broker group, by the group's `brokerName`.
    pub fn affected_topics(
        &self,
        topics: &BTreeMap<String, BTreeMap<String, TopicSummary>>,
    ) -> AffectedTopics {
        let mut affected = AffectedTopics::default();
        let mut still_writable = BTreeSet::new();

        for group in &self.groups {
            for (name, topic) in topics.get(&group.name).into_iter().flatten() {
                if !group.is_readable {
                    affected.unreadable.insert(name.clone());
                }

                // A group without write queues for the topic accepted no sends before the loss either.
                if topic.write_queues == 0 {
                    continue;
                }
                if group.takes_sends {
                    still_writable.insert(name);
                    continue;
                }

                // The topic loses its write queues in this group. So the topic is a candidate for
                // `stopped` and, if it is ordered, for `partly_stopped`. The candidates are
                // filtered below, when all groups have been seen.
                affected.stopped.insert(name.clone());
                if topic.ordered {
                    affected.partly_stopped.insert(name.clone());
                }
            }
        }

        // Keep only the topics that really suffer. A topic is *stopped* if no broker group accepts
        // its messages any more. An ordered topic is *partly stopped* if only some of its groups
        // do. Its messages whose keys map to the lost queues cannot be sent to the other groups.
        affected
            .stopped
            .retain(|name| !still_writable.contains(name));
        affected
            .partly_stopped
            .retain(|name| still_writable.contains(name));
        affected
    }
}

/// The pod names of all name servers and brokers, with their nodes and zones.
pub fn placements(status: &RocketClusterStatus) -> impl Iterator<Item = (&String, &PodPlacement)> {
    let name_servers = status.name_servers.iter().flat_map(|servers| &servers.pods);
    let brokers = status.brokers.iter().map(|row| (&row.pod, &row.placement));
    name_servers
        .map(|row| (&row.pod, &row.placement))
        .chain(brokers)
}

/// Predicts the state of the cluster after it has lost all pods in `lost` at once.
pub fn predict(
    cluster: &ValidatedClusterSpec,
    status: &RocketClusterStatus,
    lost: &FailureDomain,
) -> LossPrediction {
    let name_server_rows = || status.name_servers.iter().flat_map(|servers| &servers.pods);
    let name_servers = name_server_rows()
        .filter(|row| row.ready && !lost.contains(&row.placement))
        .count();
    let has_controller = name_servers > name_server_rows().count() / 2;

    // `chunk_by` is enough, because `status.brokers` is sorted by group.
    let groups = status.brokers.chunk_by(|a, b| a.name == b.name);
    LossPrediction {
        lost_pods: placements(status)
            .filter(|(_, place)| lost.contains(place))
            .map(|(pod, _)| pod.clone())
            .collect(),
        name_servers,
        groups: groups
            .filter_map(|brokers| predict_group(cluster, brokers, lost, has_controller))
            .collect(),
    }
}

/// Predicts what a broker group can still do after the failure domain `lost` has failed.
///
/// `brokers` has the status of each broker of the group. `has_controller` says whether a majority
/// of the name servers, which host the controller, survives.
///
/// Returns `None` if `brokers` is empty, or if the name of its first pod is not that of a broker
/// pod.
fn predict_group(
    cluster: &ValidatedClusterSpec,
    brokers: &[BrokerStatus],
    lost: &FailureDomain,
    has_controller: bool,
) -> Option<BrokerGroupPrediction> {
    let first_broker = brokers.first()?;
    let group = names::group_of(&first_broker.pod)?;

    // Split the ready brokers into lost brokers and survivors. The other brokers are left out.
    let (lost_brokers, survivors): (Vec<_>, Vec<_>) = brokers
        .iter()
        .filter(|broker| broker.ready)
        .partition(|broker| lost.contains(&broker.placement));

    let loss = GroupLoss {
        cluster,
        lost_brokers,
        survivors,
    };
    let remaining = if cluster.mode == ClusterMode::DLedger {
        loss.with_dledger(brokers.len())
    } else {
        match cluster.failover.stage(group) {
            FailoverStage::On(durability) => loss.with_failover(durability, has_controller),
            FailoverStage::Off | FailoverStage::Leaving => loss.with_fixed_roles(),
        }
    };

    // A group that the operator has closed takes no sends, whatever survives.
    Some(BrokerGroupPrediction {
        name: first_broker.name.clone(),
        takes_sends: remaining.takes_sends && !cluster.broker.closed.contains_key(&group),
        is_readable: remaining.is_readable,
        at_risk: loss.messages_at_risk(remaining.guaranteed_copies),
    })
}

/// The ready brokers of one group, split into those that are lost with a node or zone and those
/// that survive.
struct GroupLoss<'a> {
    cluster: &'a ValidatedClusterSpec,
    lost_brokers: Vec<&'a BrokerStatus>,
    survivors: Vec<&'a BrokerStatus>,
}

/// The service that a broker group still provides after a loss.
struct RemainingService {
    takes_sends: bool,
    is_readable: bool,
    /// The number of brokers that are sure to have an acknowledged message.
    guaranteed_copies: usize,
}

impl GroupLoss<'_> {
    /// A dledger group needs a majority of its members for both sends and reads.
    fn with_dledger(&self, member_count: usize) -> RemainingService {
        let majority = member_count / 2 + 1;
        let has_leader = self.survivors.len() >= majority;
        RemainingService {
            takes_sends: has_leader && self.has_unfenced_survivor(),
            is_readable: has_leader,
            guaranteed_copies: majority,
        }
    }

    /// Predicts the remaining service of a group with failover. If the master is lost, the
    /// controller elects a surviving broker.
    fn with_failover(&self, durability: DataDurability, has_controller: bool) -> RemainingService {
        // Without the controller, no master is elected, and a lost slave is never removed from the
        // in-sync set. Sends are then acknowledged only if the group has lost no broker at all.
        let keeps_master = master_among(&self.survivors).is_some();
        let can_acknowledge = has_controller || (keeps_master && self.lost_brokers.is_empty());

        let needs_slave = self.is_sync() && durability == DataDurability::Required;
        let min_brokers = if needs_slave { 2 } else { 1 };
        let has_enough_brokers = self.survivors.len() >= min_brokers;

        let ready_count = self.lost_brokers.len() + self.survivors.len();
        RemainingService {
            takes_sends: can_acknowledge && has_enough_brokers && self.has_unfenced_survivor(),
            is_readable: keeps_master || (has_controller && !self.survivors.is_empty()),
            guaranteed_copies: if self.is_sync() { ready_count } else { 1 },
        }
    }

    /// With fixed roles, sends need the master, but a slave may serve reads.
    fn with_fixed_roles(&self) -> RemainingService {
        let guaranteed_copies = if self.is_sync() {
            required_copies(self.cluster)
        } else {
            1
        };
        let master = master_among(&self.survivors);
        let slaves_serve_reads = !is_set(self.cluster, "slaveReadEnable", "false");
        RemainingService {
            takes_sends: master.is_some_and(|master| self.is_unfenced(master))
                && self.survivors.len() >= guaranteed_copies,
            is_readable: master.is_some() || (slaves_serve_reads && !self.survivors.is_empty()),
            guaranteed_copies,
        }
    }

    /// Returns which acknowledged messages the loss puts at risk. Each message is sure to be on
    /// `guaranteed_copies` brokers, including the master. So the newest messages are at risk if at
    /// least that many brokers are lost, and the master is among them.
    fn messages_at_risk(&self, guaranteed_copies: usize) -> MessagesAtRisk {
        let loses_master = master_among(&self.lost_brokers).is_some();
        if self.survivors.is_empty() && !self.lost_brokers.is_empty() {
            MessagesAtRisk::All
        } else if loses_master && self.lost_brokers.len() >= guaranteed_copies {
            MessagesAtRisk::Newest
        } else {
            MessagesAtRisk::Nothing
        }
    }

    fn is_sync(&self) -> bool {
        self.cluster.mode == ClusterMode::MasterSlaveSync
    }

    fn is_unfenced(&self, broker: &BrokerStatus) -> bool {
        !self.cluster.broker.fenced.contains(&broker.pod)
    }

    fn has_unfenced_survivor(&self) -> bool {
        self.survivors.iter().any(|broker| self.is_unfenced(broker))
    }
}

fn master_among<'a>(brokers: &[&'a BrokerStatus]) -> Option<&'a BrokerStatus> {
    brokers
        .iter()
        .copied()
        .find(|broker| broker.role == Some(BrokerStatusRole::Master))
}

/// Whether the spec sets this broker key to this value.
fn is_set(cluster: &ValidatedClusterSpec, key: &str, value: &str) -> bool {
    let given = cluster.broker.config.get(key);
    given.is_some_and(|given| given.trim().eq_ignore_ascii_case(value))
}

/// The number of brokers that must have a message before a synchronous master with a fixed role
/// acknowledges it.
fn required_copies(cluster: &ValidatedClusterSpec) -> usize {
    let number = |key: &str| cluster.broker.config.get(key)?.trim().parse().ok();
    let adapts = is_set(cluster, "enableAutoInSyncReplicas", "true");
    let in_sync_replicas = if adapts {
        None
    } else {
        number("inSyncReplicas")
    };

    [number("minInSyncReplicas"), in_sync_replicas]
        .into_iter()
        .flatten()
        .fold(2, usize::max)
}

#[cfg(test)]
mod tests;

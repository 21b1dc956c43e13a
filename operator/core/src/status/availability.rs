//! The condition `Available`: a client finds a name server, and through it a master that takes its
//! messages and delivers them.

use super::{AVAILABLE, ConditionUpdate, HIBERNATED, list};
use crate::api::BrokerStatusRole;
use crate::build::{ClusterComponent, PERMISSION, allows_writes};
use crate::plan::group::{ObservedBrokerGroup, ObservedRaftGroup, ObservedReplica};
use crate::plan::{DesiredPod, ObservedCluster, ReconcilePlan, ReplicationStatus, check_healthy};

/// Reason of `Available` and `Ready`.
pub(super) const NO_WRITABLE_BROKER: &str = "NoWritableBroker";

pub(super) fn available_condition(
    plan: &ReconcilePlan,
    observed: &ObservedCluster,
    wanted: &[DesiredPod],
    groups: &[ObservedBrokerGroup],
) -> ConditionUpdate {
    if plan.cluster.hibernated {
        return ConditionUpdate::new(AVAILABLE, false, HIBERNATED, "spec.hibernated is true");
    }
    let has_name_server = wanted.iter().any(|w| {
        w.component == ClusterComponent::NameServer
            && check_healthy(observed, w, None).is_ok()
            && !is_restarted(plan, &w.pod)
    });
    if !has_name_server {
        return ConditionUpdate::new(AVAILABLE, false, "NoNameServer", "no name server is ready");
    }
    let closed: Vec<String> = (groups.iter())
        .filter(|group| !serves(plan, observed, group))
        .map(|group| format!("{} takes no messages", group.name))
        .collect();
    if closed.is_empty() {
        ConditionUpdate::new(
            AVAILABLE,
            true,
            "AllGroups",
            "all broker groups take messages",
        )
    } else if closed.len() < groups.len() {
        ConditionUpdate::new(AVAILABLE, true, "SomeGroups", list(&closed))
    } else {
        ConditionUpdate::new(AVAILABLE, false, NO_WRITABLE_BROKER, list(&closed))
    }
}

/// The observation is older than the restarts of this reconcile.
fn is_restarted(plan: &ReconcilePlan, pod: &str) -> bool {
    plan.restarts().iter().any(|restart| restart.pod == pod)
}

/// Unlike [`ObservedBrokerGroup::takes_messages`], this does not wait until a name server that has
/// just started knows the master, too.
fn serves(plan: &ReconcilePlan, observed: &ObservedCluster, group: &ObservedBrokerGroup) -> bool {
    let master = (group.brokers.iter()).find(|b| b.role == Some(BrokerStatusRole::Master));
    let master = master.and_then(|master| observed.pod(&master.pod));
    let Some((pod, server)) = master.and_then(|pod| Some((pod, pod.server.as_ref()?))) else {
        return false;
    };
    let address = observed.broker_ips.get(&pod.name);
    let is_in_routes = server.registered || address.is_some_and(|ip| server.group_ips.contains(ip));
    // An elected master hands over before it stops.
    let stops = !plan.cluster.elects_master(group.group)
        && (pod.terminating || is_restarted(plan, &pod.name));
    // A leader that has lost its majority needs a moment to notice.
    let lacks_majority = (group.elected.as_ref())
        .is_some_and(|raft| raft.active.len() < ObservedRaftGroup::quorum(raft.voters.len()));
    // After a change of the mode, a master keeps its role until it restarts.
    let waits_for_slave = server
        .values
        .get("brokerRole")
        .is_some_and(|role| role == "SYNC_MASTER")
        && matches!(&server.replication, ReplicationStatus::Master { slaves, .. } if slaves.is_empty());
    // The in-sync set shrinks only some seconds after a member is lost.
    let is_up = |broker: &&ObservedReplica| {
        broker.in_sync == Some(true) || observed.pod(&broker.pod).is_some_and(|pod| pod.ready)
    };
    let needed = (server.values.get("minInSyncReplicas")).and_then(|count| count.parse().ok());
    let lacks_slave =
        group.failover.is_some() && Some(group.brokers.iter().filter(is_up).count()) < needed;
    pod.ready
        && !lacks_slave
        && !lacks_majority
        && !waits_for_slave
        && is_in_routes
        && !stops
        && !group.lacks_copies
        && allows_writes(server.values.get(PERMISSION))
}

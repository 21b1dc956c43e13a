//! Computes the condition `Available`. It is true if a client can find a name server, and through
//! that name server a master that accepts and delivers messages.

use protocol::health::ReplicaCounts;

use super::{AVAILABLE, ConditionUpdate, HIBERNATED, list};
use crate::api::BrokerStatusRole;
use crate::build::{ClusterComponent, PERMISSION, allows_writes};
use crate::plan::group::{ObservedBrokerGroup, ObservedReplica};
use crate::plan::{
    DesiredPod, ObservedCluster, ObservedPod, ObservedServerStatus, ReconcilePlan,
    ReplicationStatus, check_healthy,
};

/// The reason of the conditions `Available` and `Ready` when no broker accepts messages.
pub(super) const NO_WRITABLE_BROKER: &str = "NoWritableBroker";

/// Computes the condition `Available`. It is true if a name server is ready and at least one broker
/// group accepts messages. The condition's message names the groups that do not accept messages.
pub(super) fn available_condition(
    plan: &ReconcilePlan,
    observed: &ObservedCluster,
    desired_pods: &[DesiredPod],
    groups: &[ObservedBrokerGroup],
) -> ConditionUpdate {
    if plan.cluster.hibernated {
        return ConditionUpdate::new(AVAILABLE, false, HIBERNATED, "spec.hibernated is true");
    }

    // A name server belongs to no broker group.
    let broker_group = None;
    let has_name_server = desired_pods.iter().any(|pod| {
        pod.component == ClusterComponent::NameServer
            && check_healthy(observed, pod, broker_group).is_ok()
            && !is_restarting(plan, &pod.pod)
    });
    if !has_name_server {
        return ConditionUpdate::new(AVAILABLE, false, "NoNameServer", "no name server is ready");
    }

    // Collect one sentence for each group that accepts no messages.
    let group_problems: Vec<String> = groups
        .iter()
        .filter_map(|group| unwritable_group_message(plan, observed, group))
        .collect();
    if group_problems.is_empty() {
        ConditionUpdate::new(
            AVAILABLE,
            true,
            "AllGroups",
            "all broker groups take messages",
        )
    } else if group_problems.len() < groups.len() {
        ConditionUpdate::new(AVAILABLE, true, "SomeGroups", list(&group_problems))
    } else {
        ConditionUpdate::new(AVAILABLE, false, NO_WRITABLE_BROKER, list(&group_problems))
    }
}

/// If `group` accepts no messages, returns a status text that says so. Otherwise returns `None`.
fn unwritable_group_message(
    plan: &ReconcilePlan,
    observed: &ObservedCluster,
    group: &ObservedBrokerGroup,
) -> Option<String> {
    let name = &group.name;
    if let Some(ReplicaCounts {
        required, in_sync, ..
    }) = too_few_replicas(observed, group)
    {
        return Some(format!(
            "{name} takes no messages: it needs {required} replicas in sync and has {in_sync}"
        ));
    }
    (!has_writable_master(plan, observed, group)).then(|| format!("{name} takes no messages"))
}

/// Whether this reconcile restarts the pod. The pod was observed before the restart, so it may
/// still appear to be ready.
fn is_restarting(plan: &ReconcilePlan, pod: &str) -> bool {
    plan.restarts().iter().any(|restart| restart.pod == pod)
}

/// Whether the group has a master that clients can find and send to.
///
/// Unlike [`ObservedBrokerGroup::accepts_messages`], this tolerates a name server that has just
/// started and does not know the master yet.
fn has_writable_master(
    plan: &ReconcilePlan,
    observed: &ObservedCluster,
    group: &ObservedBrokerGroup,
) -> bool {
    let master = master_pod(observed, group);
    let Some((pod, server)) = master.and_then(|pod| Some((pod, pod.server.as_ref()?))) else {
        return false;
    };

    let address = observed.broker_ips.get(&pod.name);
    let is_in_routes = server.registered || address.is_some_and(|ip| server.group_ips.contains(ip));
    // A master with a fixed role stops serving when its pod stops. An elected master hands over
    // first, so its group keeps serving.
    let is_stopping = !plan.cluster.elects_master(group.group)
        && (pod.terminating || is_restarting(plan, &pod.name));

    pod.ready
        && is_in_routes
        && !is_stopping
        && !group.lacks_in_sync_slave
        && allows_writes(server.values.get(PERMISSION))
}

fn master_pod<'a>(
    observed: &'a ObservedCluster,
    group: &ObservedBrokerGroup,
) -> Option<&'a ObservedPod> {
    let master = group
        .brokers
        .iter()
        .find(|b| b.role == Some(BrokerStatusRole::Master))?;
    observed.pod(&master.pod)
}

/// Returns the replica counts of a group if fewer replicas are in sync than a send needs. Returns
/// `None` if there are enough, or if the group has no master that reports its state.
///
/// The replicas are counted differently for dledger, for fixed roles, and for failover.
fn too_few_replicas(
    observed: &ObservedCluster,
    group: &ObservedBrokerGroup,
) -> Option<ReplicaCounts> {
    let master = master_pod(observed, group)?.server.as_ref()?;
    [
        dledger_replica_counts(group),
        sync_master_replica_counts(group, master),
        failover_replica_counts(observed, group, master),
    ]
    .into_iter()
    .flatten()
    .find(|counts| counts.is_under_min_in_sync())
}

/// The replica counts of a dledger group, in which a send needs a majority of the voters. Returns
/// `None` for other groups.
fn dledger_replica_counts(group: &ObservedBrokerGroup) -> Option<ReplicaCounts> {
    // Count the active voters instead of trusting the leader, because a leader needs a moment to
    // notice that it has lost its majority.
    let raft = group.raft.as_ref()?;
    Some(ReplicaCounts::of_raft(raft.voters.len(), raft.active.len()))
}

/// The replica counts of a group with fixed roles and a synchronous master. A send needs two
/// copies: the master's and one slave's. Returns `None` for other groups.
fn sync_master_replica_counts(
    group: &ObservedBrokerGroup,
    master: &ObservedServerStatus,
) -> Option<ReplicaCounts> {
    let ReplicationStatus::Master { slaves, .. } = &master.replication else {
        return None;
    };

    // Use the role that the master reports, not the one in the spec, because after a change of the
    // mode the master keeps its old role until it restarts.
    let is_synchronous = master
        .values
        .get("brokerRole")
        .is_some_and(|role| role == "SYNC_MASTER");
    is_synchronous.then_some(ReplicaCounts {
        expected: group.brokers.len(),
        required: 2,
        in_sync: 1 + slaves.len(),
    })
}

/// The replica counts of a group with failover, in which a send needs `minInSyncReplicas` copies.
/// Returns `None` for other groups, or if the master does not report that setting.
fn failover_replica_counts(
    observed: &ObservedCluster,
    group: &ObservedBrokerGroup,
    master: &ObservedServerStatus,
) -> Option<ReplicaCounts> {
    let required = group
        .failover
        .as_ref()
        .and_then(|_| master.values.get("minInSyncReplicas")?.parse().ok())?;

    // Count the members that are up, instead of relying on the size of the in-sync set. That set
    // shrinks only some seconds after a member is lost.
    let is_up = |broker: &&ObservedReplica| {
        broker.in_sync == Some(true) || observed.pod(&broker.pod).is_some_and(|pod| pod.ready)
    };
    Some(ReplicaCounts {
        expected: group.brokers.len(),
        required,
        in_sync: group.brokers.iter().filter(is_up).count(),
    })
}

//! The condition `Available`: a client finds a name server, and through it a master that takes its
//! messages and delivers them.

use protocol::health::ReplicaCounts;

use super::{AVAILABLE, ConditionUpdate, HIBERNATED, list};
use crate::api::BrokerStatusRole;
use crate::build::{ClusterComponent, PERMISSION, allows_writes};
use crate::plan::group::{ObservedBrokerGroup, ObservedReplica};
use crate::plan::{
    DesiredPod, ObservedCluster, ObservedPod, ReconcilePlan, ReplicationStatus, check_healthy,
};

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
    let closed: Vec<String> = groups.iter()
        .filter_map(|group| {
            let name = &group.name;
            match too_few_replicas(observed, group) {
                Some(ReplicaCounts { required, in_sync, .. }) => Some(format!(
                    "{name} takes no messages: it needs {required} replicas in sync and has {in_sync}"
                )),
                None => (!serves(plan, observed, group)).then(|| format!("{name} takes no messages")),
            }
        })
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
    let master = master_pod(observed, group);
    let Some((pod, server)) = master.and_then(|pod| Some((pod, pod.server.as_ref()?))) else {
        return false;
    };
    let address = observed.broker_ips.get(&pod.name);
    let is_in_routes = server.registered || address.is_some_and(|ip| server.group_ips.contains(ip));
    // An elected master hands over before it stops.
    let stops = !plan.cluster.elects_master(group.group)
        && (pod.terminating || is_restarted(plan, &pod.name));
    pod.ready
        && is_in_routes
        && !stops
        && !group.lacks_copies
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

/// The counts of a group whose master has fewer replicas than a send needs.
fn too_few_replicas(
    observed: &ObservedCluster,
    group: &ObservedBrokerGroup,
) -> Option<ReplicaCounts> {
    let server = master_pod(observed, group)?.server.as_ref()?;
    let counts = |required, in_sync| ReplicaCounts {
        expected: group.brokers.len(),
        required,
        in_sync,
    };
    // A leader that has lost its majority needs a moment to notice.
    let of_raft = group
        .elected
        .as_ref()
        .map(|raft| ReplicaCounts::of_raft(raft.voters.len(), raft.active.len()));
    // After a change of the mode, a master keeps its role until it restarts.
    let is_synchronous = server
        .values
        .get("brokerRole")
        .is_some_and(|role| role == "SYNC_MASTER");
    let of_fixed_roles = match &server.replication {
        ReplicationStatus::Master { slaves, .. } if is_synchronous => {
            Some(counts(2, 1 + slaves.len()))
        }
        _ => None,
    };
    // The in-sync set shrinks only some seconds after a member is lost.
    let is_up = |broker: &&ObservedReplica| {
        broker.in_sync == Some(true) || observed.pod(&broker.pod).is_some_and(|pod| pod.ready)
    };
    let of_failover = group
        .failover
        .as_ref()
        .and_then(|_| server.values.get("minInSyncReplicas")?.parse().ok())
        .map(|required| counts(required, group.brokers.iter().filter(is_up).count()));
    [of_raft, of_fixed_roles, of_failover]
        .into_iter()
        .flatten()
        .find(|counts| counts.is_under_min_in_sync())
}

//! The status of groups with failover.

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use protocol::controller::{BrokerGroupState, ReplicaId};

use super::{MISSING_WAIT_SECONDS, elapsed_seconds};
use crate::api::{
    ClusterMode, ClusterWaitStatus, ElectionStatus, MAX_REPLICAS_PER_GROUP, RocketClusterStatus,
};
use crate::plan::group::{ObservedBrokerGroup, ObservedFailoverGroup};
use crate::validate::ValidatedClusterSpec;

/// How long a group may take to elect a master and to bring its other members back into the in-sync
/// set. After this time, the cluster is `Degraded`.
const SETTLE_SECONDS: i64 = 10;

fn state_of(group: &ObservedBrokerGroup) -> Option<(&ObservedFailoverGroup, &BrokerGroupState)> {
    let failover = group.failover.as_ref()?;
    Some((failover, failover.state.as_ref()?))
}

/// The name of the pod that has this replica id, or "member N" if it is unknown.
fn pod_of(failover: &ObservedFailoverGroup, id: ReplicaId) -> String {
    let pod = failover.pods.get(&id).cloned();
    pod.unwrap_or_else(|| format!("member {id}"))
}

pub(super) fn epoch(group: &ObservedBrokerGroup) -> Option<i64> {
    state_of(group)?.1.epoch.try_into().ok()
}

pub(super) fn in_sync_set(group: &ObservedBrokerGroup) -> Vec<String> {
    state_of(group).map_or_else(Vec::new, |(failover, state)| {
        let pods = BTreeSet::from_iter(state.in_sync.iter().map(|id| pod_of(failover, *id)));
        let bound = MAX_REPLICAS_PER_GROUP.unsigned_abs() as usize;
        pods.into_iter().take(bound).collect()
    })
}

pub(super) fn last_election(group: &ObservedBrokerGroup) -> Option<ElectionStatus> {
    let (failover, state) = state_of(group)?;
    Some(ElectionStatus {
        reason: state.election.reason.to_string(),
        // The API server keeps whole seconds.
        time: Time(Timestamp::from_second(state.election.time_ms / 1_000).ok()?),
        elected: pod_of(failover, state.master),
        previous_master: state
            .election
            .previous_master
            .map(|id| pod_of(failover, id)),
    })
}

/// Returns the reason and message for the condition `Degraded`, if the failover group is degraded.
/// Nothing is reported right after an election, or while the controller has not reported on the
/// group.
///
/// `waiting` lists what the operator is waiting for, and since when. A member of the group is
/// *missing* once the operator has waited for its pod for a grace period. The group is *degraded*
/// if a member is missing and, in addition, the group has no master, rejects sends, or keeps only
/// one copy of new messages.
pub(super) fn degraded_reason(
    cluster: &ValidatedClusterSpec,
    group: &ObservedBrokerGroup,
    waiting: &[ClusterWaitStatus],
    in_rolling_restart: bool,
    now: &Time,
) -> Option<(&'static str, String)> {
    let failover = group.failover.as_ref()?;
    let name = &group.name;

    // The grace period is longer while members are expected to be absent: in a rolling restart,
    // while failover is being turned on or off, and before the controller has reported the group's
    // state.
    let is_absence_expected =
        in_rolling_restart || !cluster.failover.is_settled() || failover.state.is_none();
    let grace_seconds = if is_absence_expected {
        MISSING_WAIT_SECONDS
    } else {
        SETTLE_SECONDS
    };
    let is_missing = |pod: &str| {
        waiting
            .iter()
            .any(|wait| wait.r#for == pod && elapsed_seconds(wait, now) >= grace_seconds)
    };
    let missing_pod = &group
        .brokers
        .iter()
        .find(|broker| is_missing(&broker.pod))?
        .pod;

    let Some(master) = &group.master else {
        let problem = if let Some(reported_problem) = &failover.problem {
            reported_problem.clone()
        } else if failover.state.is_some() {
            // The controller knows the group but names no cause, so give general advice.
            format!("start {missing_pod}, and a majority of the name servers")
        } else {
            // The controller has not reported on the group, so the cause is unknown. Other
            // conditions of the cluster report what is wrong with the pods.
            return None;
        };
        return Some(("NoMaster", format!("{name} has no master: {problem}")));
    };

    // The group has a master. Right after an election, the other members need a moment to return to
    // the in-sync set. Report nothing during that time.
    let state = failover.state.as_ref()?;
    let is_settling = now.0.as_second() - state.election.time_ms / 1_000 < SETTLE_SECONDS;
    if is_settling {
        None
    } else if failover.refuses_sends {
        let message = format!(
            "{name} takes no sends, because {master} has no slave in sync: bring {missing_pod} back, add a broker with replicasPerGroup, or accept a single copy with failover.dataDurability: Preferred"
        );
        Some(("SendsRefused", message))
    } else if state.in_sync.len() == 1 {
        let consequence = match cluster.mode {
            ClusterMode::MasterSlaveSync => "acknowledges messages with a single copy",
            _ => "has no slave in sync",
        };
        let message = format!(
            "{master} {consequence}, and {name} cannot fail over: bring {missing_pod} back"
        );
        Some(("SingleCopy", message))
    } else {
        None
    }
}

/// Finds the elections that are in `after` but not in `before`. For each one, returns a sentence
/// that describes it, and whether it was planned.
pub fn new_elections(
    before: Option<&RocketClusterStatus>,
    after: &RocketClusterStatus,
) -> Vec<(String, bool)> {
    let old_groups = || before.iter().flat_map(|status| &status.broker_groups);
    let changed_groups = after
        .broker_groups
        .iter()
        .filter(|new| !old_groups().any(|old| old.name == new.name && old.epoch == new.epoch));

    changed_groups
        .filter_map(|group| {
            let election = group.last_election.as_ref()?;
            let epoch = group.epoch?;
            let elected = &election.elected;
            let name = &group.name;
            let reason = &election.reason;
            let is_planned = ["Created", "Requested", "MasterResigned"].contains(&reason.as_str());
            let sentence = format!("{elected} is the master of {name} in epoch {epoch}: {reason}");
            Some((sentence, is_planned))
        })
        .collect()
}

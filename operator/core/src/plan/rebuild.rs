//! Gives a broker an empty volume when a user requests a rebuild. The broker then copies everything
//! from its master or leader.
//!
//! A broker's volume is deleted only if all other brokers of the group are healthy and have every
//! message, and if no other change is in progress. The user requests a rebuild with an annotation
//! on the pod. The annotation disappears with the pod, so the request is carried out only once.
//!
//! A pod is *stranded* if its volume is unreachable. A stranded pod serves no client and blocks
//! other changes to the cluster, so its rebuild does not wait for those changes. A stranded name
//! server can be rebuilt too. If no master has the messages of a stranded broker, the user has to
//! accept the loss of those messages.

use std::collections::BTreeSet;

use super::gate::{GatedStep, SafetyGate};
use super::{
    DesiredPod, ObservedCluster, ObservedPod, PodRestart, RefusalReason, RejectedSpecChange,
    RollingRestartPlan, desired_pods, target_revision,
};
use crate::api::PoolPlacementSpec;
use crate::build::{ANNOTATION_REBUILD, ClusterComponent, REBUILD_ACCEPT_LOSS};
use crate::validate::ValidatedClusterSpec;

/// The decisions about all rebuild requests.
#[derive(Default)]
pub(super) struct ReplicaRebuildPlan {
    /// The pod to remove with its volume, if one may be removed now.
    pub(super) next: Option<PodRestart>,
    pub(super) refusals: Vec<RejectedSpecChange>,
}

/// Decides about all pods for which a user has requested a *rebuild*, which replaces the pod's
/// volume with an empty one. Picks the first pod that can be rebuilt now, and returns a refusal for
/// each request that is blocked.
///
/// `ongoing_change` describes a change of the cluster that is in progress, if there is one.
/// Rebuilds wait for that change.
pub(super) fn decide(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    rolling_restart: &RollingRestartPlan,
    ongoing_change: Option<&str>,
) -> ReplicaRebuildPlan {
    let mut rebuilds = ReplicaRebuildPlan::default();
    let requested_pods: BTreeSet<&str> = observed
        .pods
        .iter()
        .filter(|pod| pod.rebuild && !pod.terminating)
        .map(|pod| pod.name.as_str())
        .collect();
    if requested_pods.is_empty() {
        return rebuilds;
    }

    let safety_gate = SafetyGate::new(cluster, observed);
    for desired in desired_pods(cluster) {
        let name = &desired.pod;
        if !requested_pods.contains(name.as_str()) {
            continue;
        }
        let Some(pod) = observed.pod(name) else {
            continue;
        };

        let blocking_reason = match safety_gate.check(GatedStep::DeleteVolume(&desired, pod)) {
            Err(blocker) => Some(blocker.why),
            // A stranded pod cannot be scheduled, because its volume is out of reach. Other changes
            // may be waiting for that pod, so its rebuild must not wait for those changes.
            Ok(()) if pod.is_stranded() => None,
            Ok(()) => ongoing_change
                .map(str::to_owned)
                .or_else(|| rolling_restart_blocker(rolling_restart, name)),
        };
        if let Some(why) = blocking_reason {
            rebuilds.refusals.push(RejectedSpecChange {
                reason: RefusalReason::RebuildRefused,
                message: format!(
                    "{name} keeps its volume: {why}. The operator keeps trying until you cancel the request with `kubectl annotate pod {name} {ANNOTATION_REBUILD}-`"
                ),
            });
            continue;
        }

        // Only one pod is rebuilt at a time. The rebuild needs the target revision of the pod's
        // StatefulSet, which is unknown while Kubernetes is still processing a change of the
        // StatefulSet.
        let stateful_set = observed.stateful_set(&desired.stateful_set);
        if rebuilds.next.is_none()
            && let Some(revision) = target_revision(stateful_set)
        {
            rebuilds.next = Some(PodRestart {
                pod: name.clone(),
                evict: pod.ready,
                uid: pod.uid.clone(),
                why: "a user asked for an empty volume, and it copies everything again".to_owned(),
                stateful_set: desired.stateful_set.clone(),
                revision,
            });
        }
    }
    rebuilds
}

/// Returns a status message about the *stranded* pods, which cannot be scheduled because their
/// volumes are on an unavailable node. Returns `None` if no pod is stranded.
///
/// The text gives a command that rebuilds these pods with empty volumes, and says which RocketMQ
/// messages the rebuild would lose.
pub(crate) fn stranded_remedy(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> Option<String> {
    let mut stranded = desired_pods(cluster);
    stranded.retain(|desired| {
        observed
            .pod(&desired.pod)
            .is_some_and(ObservedPod::is_stranded)
    });
    if stranded.is_empty() {
        return None;
    }

    let gate = SafetyGate::new(cluster, observed);
    let losses: BTreeSet<String> = stranded
        .iter()
        .filter_map(|desired| gate.loss_with_volume(desired))
        .collect();
    let (annotation_value, loss_text) = if losses.is_empty() {
        ("true", "no message is lost".to_owned())
    } else {
        (REBUILD_ACCEPT_LOSS, Vec::from_iter(losses).join(", and "))
    };

    // If the placement settings of its pool restrict where a stranded broker may run, changing
    // these settings is a remedy too.
    let is_placed_by_pool = |desired: &DesiredPod| {
        desired.component == ClusterComponent::Broker
            && cluster.broker.pool(desired.group).pod_settings.placement
                != PoolPlacementSpec::default()
    };
    let remedy = if stranded.iter().any(is_placed_by_pool) {
        "bring it back, make room there, or let their pool run there"
    } else {
        "bring it back, or make room there"
    };

    let pods = Vec::from_iter(stranded.into_iter().map(|desired| desired.pod)).join(" ");
    Some(format!(
        "volumes are on a node or in a zone that takes no pod now: {remedy}. If it is gone for good, `kubectl annotate pod {pods} {ANNOTATION_REBUILD}={annotation_value} --overwrite` gives these pods empty volumes elsewhere, and {loss_text}"
    ))
}

/// If the rebuild of `pod` has to wait for a rolling restart, returns the reason. The rebuild need
/// not wait if `pod` is the next pod to be restarted.
fn rolling_restart_blocker(roll: &RollingRestartPlan, pod: &str) -> Option<String> {
    let has_its_turn = roll.restarts.first().is_some_and(|next| next.pod == pod);
    (!has_its_turn && !roll.outdated.is_empty()).then(|| "a rolling restart goes on".to_owned())
}

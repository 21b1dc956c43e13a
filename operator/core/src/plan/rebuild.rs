//! Gives a broker an empty volume when a user asks for it. It then copies everything from its
//! master or leader.
//!
//! A volume is deleted only while all other brokers of its group are healthy and have everything,
//! and while nothing else changes. The request is an annotation of the pod and ends with it, so it
//! is carried out once.
//!
//! A stranded pod, whose volume is out of reach, serves nobody and keeps other changes waiting. So
//! it waits for none of them, and it may be a name server. If no master has its messages, the user
//! has to accept their loss.

use std::collections::BTreeSet;

use super::gate::{GatedStep, SafetyGate};
use super::{
    DesiredPod, ObservedCluster, ObservedPod, PodRestart, RefusalReason, RejectedSpecChange,
    RollingRestartPlan, desired_pods, target_revision,
};
use crate::api::PoolPlacementSpec;
use crate::build::{ANNOTATION_REBUILD, ClusterComponent, REBUILD_ACCEPT_LOSS};
use crate::validate::ValidatedClusterSpec;

/// The decisions about all requests.
#[derive(Default)]
pub(super) struct ReplicaRebuildPlan {
    /// The pod to remove with its volume, if one may be removed now.
    pub(super) next: Option<PodRestart>,
    pub(super) refusals: Vec<RejectedSpecChange>,
}

/// Decides about all requests. `resizes` says which change of sizes goes on.
pub(super) fn decide(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    roll: &RollingRestartPlan,
    resizes: Option<&str>,
) -> ReplicaRebuildPlan {
    let mut rebuilds = ReplicaRebuildPlan::default();
    let asked = |pod: &&ObservedPod| pod.rebuild && !pod.terminating;
    let asked: BTreeSet<&str> = observed
        .pods
        .iter()
        .filter(asked)
        .map(|pod| pod.name.as_str())
        .collect();
    if asked.is_empty() {
        return rebuilds;
    }
    let all = desired_pods(cluster);
    let gate = SafetyGate::new(cluster, observed);
    for wanted in all.iter().filter(|w| asked.contains(w.pod.as_str())) {
        let Some(pod) = observed.pod(&wanted.pod) else {
            continue;
        };
        let other_change = || {
            let resizes = resizes.map(str::to_owned);
            resizes.or_else(|| rolling_restart_blocker(roll, &wanted.pod))
        };
        let why = gate
            .check(GatedStep::DeleteVolume(wanted, pod))
            .err()
            .map(|blocker| blocker.why)
            .or_else(|| other_change().filter(|_| !pod.is_stranded()));
        if let Some(why) = why {
            let name = &wanted.pod;
            rebuilds.refusals.push(RejectedSpecChange {
                reason: RefusalReason::RebuildRefused,
                message: format!(
                    "{name} keeps its volume: {why}. The operator looks at this again until `kubectl annotate pod {name} {ANNOTATION_REBUILD}-`"
                ),
            });
            continue;
        }
        // Without a revision, Kubernetes is just processing a change.
        let set = observed.stateful_set(&wanted.stateful_set);
        if let (None, Some(revision)) = (&rebuilds.next, target_revision(set)) {
            rebuilds.next = Some(PodRestart {
                pod: wanted.pod.clone(),
                evict: pod.ready,
                uid: pod.uid.clone(),
                why: "a user asked for an empty volume, and it copies everything again".to_owned(),
                stateful_set: wanted.stateful_set.clone(),
                revision,
            });
        }
    }
    rebuilds
}

/// The one command that heals all stranded pods, and what it costs; `None` if there are none.
pub(crate) fn stranded_remedy(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> Option<String> {
    let mut stranded = desired_pods(cluster);
    stranded.retain(|wanted| {
        observed
            .pod(&wanted.pod)
            .is_some_and(ObservedPod::is_stranded)
    });
    if stranded.is_empty() {
        return None;
    }
    let losses = stranded.iter();
    let gate = SafetyGate::new(cluster, observed);
    let losses: BTreeSet<String> = losses
        .filter_map(|wanted| gate.loss_with_volume(wanted))
        .collect();
    let (value, cost) = if losses.is_empty() {
        ("true", "no message is lost".to_owned())
    } else {
        (REBUILD_ACCEPT_LOSS, Vec::from_iter(losses).join(", and "))
    };
    let is_placed_by_pool = |wanted: &DesiredPod| {
        wanted.component == ClusterComponent::Broker
            && cluster.broker.pool(wanted.group).pod_settings.placement
                != PoolPlacementSpec::default()
    };
    let remedy = if stranded.iter().any(is_placed_by_pool) {
        "bring it back, make room there, or let their pool run there"
    } else {
        "bring it back, or make room there"
    };
    let pods = Vec::from_iter(stranded.into_iter().map(|wanted| wanted.pod)).join(" ");
    Some(format!(
        "volumes are on a node or in a zone that takes no pod now: {remedy}. If it is gone for good, `kubectl annotate pod {pods} {ANNOTATION_REBUILD}={value} --overwrite` gives these pods empty volumes elsewhere, and {cost}"
    ))
}

/// A rolling restart that goes on, unless it is the turn of this very pod.
fn rolling_restart_blocker(roll: &RollingRestartPlan, pod: &str) -> Option<String> {
    let has_its_turn = roll.restarts.first().is_some_and(|next| next.pod == pod);
    (!has_its_turn && !roll.outdated.is_empty()).then(|| "a rolling restart goes on".to_owned())
}

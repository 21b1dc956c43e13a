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

use super::group::ObservedBrokerGroup;
use super::{
    DesiredPod, ObservedCluster, ObservedPod, PodAvailability, PodRestart, RejectedSpecChange,
    RollingRestartPlan, check_healthy, desired_pods, failover, quorum_blocker, target_revision,
};
use crate::api::BrokerStatusRole;
use crate::build::{ANNOTATION_REBUILD, ClusterComponent, REBUILD_ACCEPT_LOSS};
use crate::validate::ValidatedClusterSpec;

/// Reason of a condition: a broker keeps its volume although a user asked for an empty one.
pub const REBUILD_REFUSED: &str = "RebuildRefused";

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
    for wanted in all.iter().filter(|w| asked.contains(w.pod.as_str())) {
        let Some(pod) = observed.pod(&wanted.pod) else {
            continue;
        };
        let why = if pod.is_stranded() {
            let loss = loss_with_volume(cluster, observed, wanted).filter(|_| !pod.accepts_loss);
            loss.map(|loss| {
                format!("{loss}, which {ANNOTATION_REBUILD}={REBUILD_ACCEPT_LOSS} accepts")
            })
        } else {
            rebuild_blocker(cluster, observed, &all, wanted, pod)
                .or_else(|| resizes.map(str::to_owned))
                .or_else(|| rolling_restart_blocker(roll, &wanted.pod))
        };
        if let Some(why) = why {
            let name = &wanted.pod;
            rebuilds.refusals.push(RejectedSpecChange {
                reason: REBUILD_REFUSED,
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

/// What is lost with the volume of a stranded pod; `None` if a master has everything.
fn loss_with_volume(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    wanted: &DesiredPod,
) -> Option<String> {
    if wanted.component != ClusterComponent::Broker {
        return None;
    }
    let group = ObservedBrokerGroup::observe(cluster, observed, wanted.group);
    let name = &group.name;
    let master = group.master.as_ref().and_then(|pod| observed.pod(pod));
    if master.is_some_and(|pod| pod.ready) {
        return None;
    }
    let mut pods = group.brokers.iter().map(|broker| observed.pod(&broker.pod));
    Some(
        if pods.all(|pod| pod.is_some_and(ObservedPod::is_stranded)) {
            format!("{name} loses all its messages")
        } else {
            format!("{name} loses the messages that its other brokers lack")
        },
    )
}

/// The one command that heals all stranded pods, and what it costs; `None` if there are none.
pub(crate) fn stranded_remedy(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> Option<String> {
    let mut stranded = desired_pods(cluster);
    stranded.retain(|wanted| (observed.pod(&wanted.pod)).is_some_and(ObservedPod::is_stranded));
    if stranded.is_empty() {
        return None;
    }
    let losses = stranded.iter();
    let losses: BTreeSet<String> = losses
        .filter_map(|wanted| loss_with_volume(cluster, observed, wanted))
        .collect();
    let (value, cost) = if losses.is_empty() {
        ("true", "no message is lost".to_owned())
    } else {
        (REBUILD_ACCEPT_LOSS, Vec::from_iter(losses).join(", and "))
    };
    let pods = Vec::from_iter(stranded.into_iter().map(|wanted| wanted.pod)).join(" ");
    Some(format!(
        "volumes are on a node or in a zone that takes no pod now: bring it back, or make room there. If it is gone for good, `kubectl annotate pod {pods} {ANNOTATION_REBUILD}={value} --overwrite` gives these pods empty volumes elsewhere, and {cost}"
    ))
}

/// A rolling restart that goes on, unless it is the turn of this very pod.
fn rolling_restart_blocker(roll: &RollingRestartPlan, pod: &str) -> Option<String> {
    let has_its_turn = roll.restart.as_ref().is_some_and(|next| next.pod == pod);
    (!has_its_turn && !roll.outdated.is_empty()).then(|| "a rolling restart goes on".to_owned())
}

/// Why the volume may not be deleted now, if it may not.
fn rebuild_blocker(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    all: &[DesiredPod],
    wanted: &DesiredPod,
    pod: &ObservedPod,
) -> Option<String> {
    if wanted.component == ClusterComponent::NameServer {
        return Some("a name server copies nothing from others".to_owned());
    }
    let group = ObservedBrokerGroup::observe(cluster, observed, wanted.group);
    let name = &group.name;
    if group.brokers.len() < 2 {
        return Some(format!("it has the only copy of the messages of {name}"));
    }
    let standing = group.broker(wanted.ordinal);
    if standing.is_some_and(|broker| broker.role == Some(BrokerStatusRole::Master)) {
        return Some(match group.elected {
            Some(_) => format!(
                "it is the leader of {name}; `kubectl rocket drain {}` hands the leadership over",
                wanted.pod
            ),
            None if group.failover.is_some() => format!(
                "it is the master of {name}; `kubectl rocket drain {}` lets a slave take over",
                wanted.pod
            ),
            None => format!("it is the master of {name}, from which the others copy"),
        });
    }
    for other in all.iter().filter(|other| other.pod != wanted.pod) {
        let is_copy = other.component == ClusterComponent::Broker && other.group == wanted.group;
        if is_copy {
            if let Err(unwell) = check_healthy(observed, other, Some(&group)) {
                return Some(unwell.why);
            }
            let standing = group.broker(other.ordinal);
            if standing.is_none_or(|broker| broker.in_sync != Some(true)) {
                return Some(format!("{} has not caught up", other.pod));
            }
            continue;
        }
        if observed.pod(&other.pod).is_some_and(|other| other.ignored) {
            continue;
        }
        let of_other = (other.component == ClusterComponent::Broker)
            .then(|| ObservedBrokerGroup::observe(cluster, observed, other.group));
        // Brokers that are not ready need not wait for each other, for example after a disk with
        // several volumes was lost.
        match check_healthy(observed, other, of_other.as_ref()) {
            Err(unwell) if pod.ready || unwell.availability == PodAvailability::Away => {
                return Some(unwell.why);
            }
            _ => {}
        }
    }
    let elects = group.elected.is_some();
    elects
        .then(|| quorum_blocker(&group, wanted, pod))
        .flatten()
        .or_else(|| failover::restart_blocker(&group, pod))
}

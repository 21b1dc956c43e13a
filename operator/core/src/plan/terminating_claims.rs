//! PersistentVolumeClaims that were deleted while their pods are still running.
//!
//! Kubernetes keeps such a claim until its pod ends, and the deletion cannot be undone. So any step
//! that stops the pod also deletes a volume, and the `SafetyGate` checks the step as a volume
//! deletion. To resolve the situation, the user deletes the pod, and may save the volume first.

use super::gate::{GatedStep, SafetyGate};
use super::{ObservedCluster, OutdatedPod, RefusalReason, RejectedSpecChange, desired_pods};
use crate::build::{CLAIM, DesiredKubeObjects, disruption_budget};
use crate::names;
use crate::validate::ValidatedClusterSpec;

/// A patch for a PersistentVolume. It lets the volume outlive its claim, and reserves the volume
/// for the next claim with the same name.
const RESERVE_VOLUME: &str =
    r#"{"spec":{"persistentVolumeReclaimPolicy":"Retain","claimRef":{"uid":null}}}"#;

/// Postpones hibernation and the scale-in of name servers, if they would stop a pod whose
/// PersistentVolumeClaim is terminating. Only the running pod keeps such a claim alive. Hibernation
/// also waits while a broker group moves to another storage class.
///
/// To postpone a change, this function reverts the change in `cluster`, and returns a status
/// message. Returns `None` if nothing is postponed.
///
/// This function must not use the status that brokers and name servers report, because the modified
/// `cluster` decides which servers are asked for their status.
pub fn postpone_stops(
    cluster: &mut ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> Option<String> {
    let gate = SafetyGate::new(cluster, observed);
    // Returns why the pods of a StatefulSet may not stop, or `None` if they may.
    let stop_blocker = |set: &String| {
        let verdict = gate.check(GatedStep::StopPods(set));
        verdict.err().map(|blocker| blocker.why)
    };
    let name_server_set = names::name_server(&cluster.name);

    let hibernation_blocker = if cluster.hibernated {
        observed
            .groups()
            .map(|group| names::broker_group(&cluster.name, group))
            .chain([name_server_set.clone()])
            .find_map(|set| stop_blocker(&set))
            .or_else(|| {
                // If a group hibernated while it moves to another storage class, its pods would
                // wake up on nodes that may be unable to reach their volumes.
                let group = super::pools::moving_group(cluster, observed)?;
                let name = cluster.broker.name(group);
                Some(format!("{name} is moving to another storage class"))
            })
    } else {
        None
    };

    // If a scale-in of the name servers is blocked, this holds their current number and the reason.
    let blocked_scale_in = observed
        .running_size(&name_server_set)
        .filter(|running_replicas| *running_replicas > cluster.name_server.replicas)
        .and_then(|running_replicas| Some((running_replicas, stop_blocker(&name_server_set)?)));

    // Revert the blocked changes.
    if hibernation_blocker.is_some() {
        cluster.hibernated = false;
    }
    if let Some((running_replicas, _)) = blocked_scale_in {
        cluster.name_server.replicas = running_replicas;
    }

    hibernation_blocker
        .map(|why| format!("hibernation is postponed: {why}"))
        .or(blocked_scale_in
            .map(|(_, why)| format!("the removal of name servers is postponed: {why}")))
}

/// Protects the pods whose PersistentVolumeClaim is terminating. Such a claim is deleted as soon as
/// its pod stops.
///
/// If stopping such a pod is unsafe, adds a PodDisruptionBudget to `objects`, so that a node drain
/// cannot evict the pod.
///
/// Returns one refusal per pod, which tells the user how to proceed. A pod gets no refusal if it is
/// safe to stop and the operator is going to restart it anyway.
pub(super) fn protect(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    outdated_pods: &[OutdatedPod],
    objects: &mut DesiredKubeObjects,
) -> Vec<RejectedSpecChange> {
    let gate = SafetyGate::new(cluster, observed);
    let mut pods = desired_pods(cluster);
    // `desired_pods` lists the brokers last. Reverse the list so that their refusals come first,
    // because a long status message is truncated.
    pods.reverse();

    let mut refusals = Vec::new();
    for desired_pod in pods {
        let name = &desired_pod.pod;
        let Some((observed_pod, volume)) = observed.claim_holder(name) else {
            continue;
        };

        let problem = match gate.check(GatedStep::StopPod(&desired_pod)) {
            Err(blocker) => {
                let budget =
                    disruption_budget::single_pod_budget(cluster, name, desired_pod.component);
                objects.pod_disruption_budgets.push(budget);
                blocker.why
            }
            // Stopping the pod is safe, and the operator is going to restart it anyway.
            Ok(()) if observed_pod.rebuild || outdated_pods.iter().any(|old| old.pod == *name) => {
                continue;
            }
            // Stopping the pod is safe, but the operator has no reason to restart it, so the user
            // must.
            Ok(()) => format!(
                "the claim {CLAIM}-{name} is being deleted, and other brokers have its messages"
            ),
        };

        refusals.push(RejectedSpecChange {
            reason: RefusalReason::ClaimTerminating,
            message: format!(
                "{problem}. Remedy: to keep the volume, first run `kubectl patch pv {volume} -p '{RESERVE_VOLUME}'`, and block new pods until it is bound again, as in docs/operations.md. Then `kubectl delete pod {name}` restarts the pod: with this volume if you have patched it, otherwise with an empty one"
            ),
        });
    }

    refusals
}

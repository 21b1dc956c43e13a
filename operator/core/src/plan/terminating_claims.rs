//! PersistentVolumeClaims that were deleted while their pods are still running.
//!
//! Kubernetes keeps such a claim until its pod ends, and the deletion cannot be undone. So any step
//! that stops the pod also deletes a volume. The `SafetyGate` therefore treats such a step as the
//! deletion of a volume. To resolve the situation, the user deletes the pod. The user may save the
//! volume first.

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
/// PersistentVolumeClaim is terminating. Stopping that pod would complete the deletion of the
/// claim. Hibernation is also postponed while a broker group moves to another storage class.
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
    let hibernation_blocker = hibernation_blocker(cluster, observed, &gate);
    let blocked_scale_in = blocked_name_server_scale_in(cluster, observed, &gate);

    let mut message = None;
    if let Some(why) = hibernation_blocker {
        cluster.hibernated = false;
        message = Some(format!("hibernation is postponed: {why}"));
    }
    if let Some((running_replicas, why)) = blocked_scale_in {
        cluster.name_server.replicas = running_replicas;
        message.get_or_insert_with(|| format!("the removal of name servers is postponed: {why}"));
    }
    message
}

/// If the spec asks for hibernation and that has to wait, returns the reason.
fn hibernation_blocker(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    gate: &SafetyGate<'_>,
) -> Option<String> {
    if !cluster.hibernated {
        return None;
    }

    let stop_blocker = observed
        .groups()
        .map(|group| names::broker_group(&cluster.name, group))
        .chain([names::name_server(&cluster.name)])
        .find_map(|set| gate.check(GatedStep::StopPods(&set)).err());
    if let Some(blocker) = stop_blocker {
        return Some(blocker.why);
    }

    // A group must not hibernate while it moves to another storage class. After the hibernation,
    // its pods could start on nodes that cannot reach their volumes.
    let group = super::pools::moving_group(cluster, observed)?;
    let name = cluster.broker.name(group);
    Some(format!("{name} is moving to another storage class"))
}

/// If a scale-in of the name servers has to wait, returns the current number of name servers and
/// the reason for the wait.
fn blocked_name_server_scale_in(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    gate: &SafetyGate<'_>,
) -> Option<(i32, String)> {
    let set = names::name_server(&cluster.name);
    let running_replicas = observed.running_size(&set)?;
    if running_replicas <= cluster.name_server.replicas {
        return None;
    }

    let blocker = gate.check(GatedStep::StopPods(&set)).err()?;
    Some((running_replicas, blocker.why))
}

/// Protects the pods whose PersistentVolumeClaim is terminating. Somebody has deleted such a claim,
/// and Kubernetes keeps it only while its pod runs. So stopping the pod may lose its data.
///
/// If stopping such a pod is unsafe, adds a PodDisruptionBudget to `objects`, so that a node drain
/// cannot evict the pod.
///
/// Returns a *refusal* for each pod with a terminating claim, unless the pod is safe to stop and
/// the operator is going to restart it anyway. A refusal is a message for the cluster's status that
/// tells the user how to proceed.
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
        let Some((observed_pod, volume)) = observed.holder_of_terminating_claim(name) else {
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

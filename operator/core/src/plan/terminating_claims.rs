//! PersistentVolumeClaims that were deleted while their pods are still running.
//!
//! Kubernetes keeps such a claim until its pod ends, and the deletion cannot be undone. So any step
//! that stops the pod also deletes a volume, and the gate treats it as such. The user resolves this
//! by deleting the pod, with or without saving the volume first.

use super::gate::{GatedStep, SafetyGate};
use super::{ObservedCluster, OutdatedPod, RefusalReason, RejectedSpecChange, desired_pods};
use crate::build::{CLAIM, DesiredKubeObjects, disruption_budget};
use crate::names;
use crate::validate::ValidatedClusterSpec;

/// A patch that lets a PersistentVolume outlive its claim, and reserves it for the next claim with
/// the same name.
const RESERVE_VOLUME: &str =
    r#"{"spec":{"persistentVolumeReclaimPolicy":"Retain","claimRef":{"uid":null}}}"#;

/// Postpones hibernation and the removal of name servers while stopping a pod would delete its
/// claim. Hibernation also waits while a group moves to another storage class.
///
/// A change is postponed by undoing it in `cluster`. Returns a status message in that case.
///
/// This function must not depend on the servers' reports, because its result decides which servers
/// are queried.
pub fn postpone_stops(
    cluster: &mut ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> Option<String> {
    let gate = SafetyGate::new(cluster, observed);
    let stop_blocker = |set: &String| Some(gate.check(GatedStep::StopPods(set)).err()?.why);
    let name_servers = names::name_server(&cluster.name);

    let hibernation_blocker = if cluster.hibernated {
        observed
            .groups()
            .map(|group| names::broker_group(&cluster.name, group))
            .chain([name_servers.clone()])
            .find_map(|set| stop_blocker(&set))
            .or_else(|| {
                // If a group hibernated in the middle of its move, its pods would wake up on nodes
                // that may not reach their volumes.
                let group = super::pools::moving_group(cluster, observed)?;
                let name = cluster.broker.name(group);
                Some(format!("{name} is moving to another storage class"))
            })
    } else {
        None
    };

    // If the name servers are to be scaled in but may not stop: their current number, and why.
    let blocked_scale_in = observed
        .running_size(&name_servers)
        .filter(|size| *size > cluster.name_server.replicas)
        .and_then(|size| Some((size, stop_blocker(&name_servers)?)));

    if hibernation_blocker.is_some() {
        cluster.hibernated = false;
    }
    if let Some((size, _)) = blocked_scale_in {
        cluster.name_server.replicas = size;
    }

    hibernation_blocker
        .map(|why| format!("hibernation is postponed: {why}"))
        .or(blocked_scale_in
            .map(|(_, why)| format!("the removal of name servers is postponed: {why}")))
}

/// Handles the pods whose claims are being deleted.
///
/// Adds a PodDisruptionBudget for each such pod that the operator may not stop, so that a node
/// drain cannot stop it either. Returns a refusal that tells the user how to proceed for each such
/// pod, unless the operator is going to restart the pod anyway.
pub(super) fn protect(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    outdated: &[OutdatedPod],
    objects: &mut DesiredKubeObjects,
) -> Vec<RejectedSpecChange> {
    let gate = SafetyGate::new(cluster, observed);
    let mut pods = desired_pods(cluster);
    // Put the refusals for brokers first, because a long status message is truncated.
    pods.reverse();

    let mut refusals = Vec::new();
    for desired in pods {
        let name = &desired.pod;
        let Some((pod, volume)) = observed.claim_holder(name) else {
            continue;
        };

        let problem = match gate.check(GatedStep::StopPod(&desired)) {
            Err(blocker) => {
                let budget = disruption_budget::single_pod_budget(cluster, name, desired.component);
                objects.pod_disruption_budgets.push(budget);
                blocker.why
            }
            // Stopping the pod is safe, and the operator is going to restart it anyway.
            Ok(()) if pod.rebuild || outdated.iter().any(|old| old.pod == *name) => continue,
            // Stopping the pod is safe, but nothing will do so unless the user does.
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

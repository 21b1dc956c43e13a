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
/// claim. Returns a status message if something is postponed.
///
/// This must not depend on the servers' reports, because it decides which servers are queried.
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
                // The group's pods would wake up on nodes that may not reach their volumes.
                let group = super::pools::moving_group(cluster, observed)?;
                let name = cluster.broker.name(group);
                Some(format!("{name} is moving to another storage class"))
            })
    } else {
        None
    };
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

/// Adds a PodDisruptionBudget for each pod that the operator may not stop, so that a node drain
/// cannot stop it either. Returns refusals that tell the user how to proceed.
pub(super) fn protect(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    outdated: &[OutdatedPod],
    objects: &mut DesiredKubeObjects,
) -> Vec<RejectedSpecChange> {
    let gate = SafetyGate::new(cluster, observed);
    let mut pods = desired_pods(cluster);
    // Brokers come first, because a long status message is truncated.
    pods.reverse();

    let mut refusals = Vec::new();
    for desired in pods {
        let name = &desired.pod;
        let Some((pod, volume)) = observed.claim_holder(name) else {
            continue;
        };

        let problem = match gate.check(GatedStep::StopPod(&desired)) {
            Err(blocker) => {
                let budget = disruption_budget::of_pod(cluster, name, desired.component);
                objects.pod_disruption_budgets.push(budget);
                blocker.why
            }
            Ok(()) if pod.rebuild || outdated.iter().any(|old| old.pod == *name) => continue,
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

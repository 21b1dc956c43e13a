//! Claims that somebody has deleted while their pods run.
//!
//! Kubernetes keeps such a claim until its pod ends, and the deletion cannot be taken back. So a
//! step that ends the pod deletes a volume, and the gate treats it like that. A person goes on by
//! deleting the pod, with or without saving the volume first.

use super::gate::{GatedStep, SafetyGate};
use super::{ObservedCluster, OutdatedPod, RefusalReason, RejectedSpecChange, desired_pods};
use crate::build::{CLAIM, DesiredKubeObjects, disruption_budget};
use crate::names;
use crate::validate::ValidatedClusterSpec;

/// Lets a PersistentVolume outlive its claim, and reserves it for the next claim with that name.
const RESERVE_VOLUME: &str =
    r#"{"spec":{"persistentVolumeReclaimPolicy":"Retain","claimRef":{"uid":null}}}"#;

/// Keeps a cluster awake, and its name servers at their number, while that keeps a claim. Returns
/// why, if it does. This needs no reports of servers, because it decides which of them are asked.
pub fn postpone_stops(
    cluster: &mut ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> Option<String> {
    let gate = SafetyGate::new(cluster, observed);
    let blocker = |set: &String| Some(gate.check(GatedStep::StopPods(set)).err()?.why);
    let name_servers = names::name_server(&cluster.name);
    let groups = observed
        .groups()
        .map(|group| names::broker_group(&cluster.name, group));
    let stays_awake = groups
        .chain([name_servers.clone()])
        .take_while(|_| cluster.hibernated)
        .find_map(|set| blocker(&set))
        .or_else(|| {
            // Its pods would wake up on nodes that may not reach their volumes.
            let group = cluster
                .hibernated
                .then(|| super::pools::moving_group(cluster, observed))??;
            let name = cluster.broker.name(group);
            Some(format!("{name} is moving to another storage class"))
        });
    let kept = observed
        .running_size(&name_servers)
        .filter(|size| *size > cluster.name_server.replicas)
        .and_then(|size| Some((size, blocker(&name_servers)?)));
    cluster.hibernated &= stays_awake.is_none();
    if let Some((size, _)) = kept {
        cluster.name_server.replicas = size;
    }
    stays_awake
        .map(|why| format!("the cluster hibernates later: {why}"))
        .or(kept.map(|(_, why)| format!("name servers are removed later: {why}")))
}

/// Keeps node drains from the pods that the operator may not stop either, and tells the user how to
/// go on.
pub(super) fn protect(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    outdated: &[OutdatedPod],
    objects: &mut DesiredKubeObjects,
) -> Vec<RejectedSpecChange> {
    let gate = SafetyGate::new(cluster, observed);
    let mut pods = desired_pods(cluster);
    // Brokers first: a long message is cut off.
    pods.reverse();
    let mut refusals = Vec::new();
    for wanted in pods {
        let name = &wanted.pod;
        let Some((pod, volume)) = observed.claim_holder(name) else {
            continue;
        };
        let verdict = match gate.check(GatedStep::StopPod(&wanted)) {
            Err(blocker) => {
                let budget = disruption_budget::of_pod(cluster, name, wanted.component);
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
                "{verdict}. Remedy: to keep the volume, first run `kubectl patch pv {volume} -p '{RESERVE_VOLUME}'`, and block new pods until it is bound again, as in docs/operations.md. Then `kubectl delete pod {name}` starts the pod again: with this volume, or without the patch with an empty one"
            ),
        });
    }
    refusals
}

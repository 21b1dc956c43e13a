//! Stops all pods of a cluster and keeps everything else: volumes, addresses, and the size of each
//! group.

use k8s_openapi::api::apps::v1::StatefulSet;

use super::ObservedCluster;
use crate::build::{ANNOTATION_SIZE, DesiredKubeObjects};
use crate::names;
use crate::validate::ValidatedClusterSpec;

/// Keeps the size of each group, because a change of it needs running brokers.
pub(super) fn keep_sizes(cluster: &mut ValidatedClusterSpec, observed: &ObservedCluster) {
    for group in 0..cluster.broker.groups {
        let set = names::broker_group(&cluster.name, group);
        if let Some(size) = observed.size_before_resize(&set, cluster.broker.replicas_per_group) {
            cluster.broker.staged.insert(group, size);
        }
    }
}

/// Lets every StatefulSet stop its pods. Kubernetes would delete the volumes with them if
/// `whenScaled` were `Delete`.
pub(super) fn stop_all(objects: &mut DesiredKubeObjects) {
    for set in &mut objects.stateful_sets {
        let Some(spec) = &mut set.spec else { continue };
        let size = spec.replicas.replace(0).unwrap_or(0);
        let policy = &mut spec.persistent_volume_claim_retention_policy;
        if let Some(policy) = policy {
            policy.when_scaled = Some("Retain".to_owned());
        }
        let annotations = set.metadata.annotations.get_or_insert_default();
        annotations.insert(ANNOTATION_SIZE.to_owned(), size.to_string());
    }
}

/// The number of pods that a StatefulSet has, or will have when its cluster wakes up.
pub(super) fn size(set: &StatefulSet) -> Option<i32> {
    let annotations = set.metadata.annotations.as_ref();
    let noted = annotations.and_then(|all| all.get(ANNOTATION_SIZE)?.parse().ok());
    let now = set.spec.as_ref()?.replicas;
    now.filter(|size| *size > 0).or(noted).or(now)
}

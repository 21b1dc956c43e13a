//! Stops all pods of a cluster and keeps everything else: volumes, addresses, and the size of each
//! group.

use super::ObservedCluster;
use crate::build::DesiredKubeObjects;
use crate::names;
use crate::validate::ValidatedClusterSpec;

/// Keeps the current size of each group, because resizing needs running brokers.
pub(super) fn keep_sizes(cluster: &mut ValidatedClusterSpec, observed: &ObservedCluster) {
    for group in cluster.broker.group_numbers() {
        let set = names::broker_group(&cluster.name, group);
        if let Some(size) = observed.size_before_resize(&set, cluster.broker.replicas_per_group) {
            cluster.broker.interim_group_sizes.insert(group, size);
        }
    }
}

/// Scales every StatefulSet to zero. The operator's record of each StatefulSet keeps the previous
/// number of pods.
pub(super) fn stop_all(objects: &mut DesiredKubeObjects) {
    for set in &mut objects.stateful_sets {
        set.spec.get_or_insert_default().replicas = Some(0);
    }
}

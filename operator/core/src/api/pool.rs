//! Pools: broker groups with their own resources, storage and placement.

// KubeSchema derives the schema from a copy of each struct inside a function.
#![expect(unreachable_pub)]

use std::collections::BTreeMap;
use std::ops::Range;

use k8s_openapi::api::core::v1::{Affinity, ResourceRequirements, Toleration};
use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use super::pod::PodOverrides;

/// The most pools of a cluster.
pub const MAX_POOLS: usize = 16;

/// Broker groups with consecutive numbers, and what they have instead of the settings of
/// spec.broker.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct BrokerPoolSpec {
    /// Name of the pool, for the status. No object is named after it.
    #[schemars(
        length(min = 1, max = 32),
        regex(pattern = r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$")
    )]
    pub name: String,
    /// The number of its first broker group. A group keeps its name, queues and messages in
    /// whichever pool has its number.
    #[serde(default)]
    #[schemars(range(min = 0, max = 998))]
    pub first_group: i32,
    /// Number of its broker groups. One pool may leave it out; it has spec.broker.groups, so
    /// `kubectl scale` and autoscalers change this pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 999))]
    pub groups: Option<i32>,
    /// The volumes of its brokers.
    #[serde(default)]
    pub storage: PoolStorageSpec,
    /// Replaces spec.broker.resources.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<ResourceRequirements>,
    /// Where its pods run.
    #[serde(default)]
    pub pod: PoolPlacementSpec,
}

impl BrokerPoolSpec {
    /// The numbers of its groups. `scaled` is their count if the pool has none of its own.
    pub(crate) fn numbers(&self, scaled: i32) -> Range<i32> {
        self.first_group
            ..self
                .first_group
                .saturating_add(self.groups.unwrap_or(scaled))
    }
}

/// The volumes of a pool. What is left out is as in spec.broker.storage.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct PoolStorageSpec {
    /// Size, as in Kubernetes (20Gi). Volumes grow while the pods run, and cannot shrink.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 24),
        regex(pattern = r"^[0-9]{1,15}(\.[0-9]{1,3})?(Ki|Mi|Gi|Ti|Pi|Ei|k|M|G|T|P|E)?$")
    )]
    pub size: Option<String>,
    /// Storage class. Brokers that have volumes of another class get new ones, one after the other,
    /// and copy everything from their masters. This needs mode dledger or spec.broker.failover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub storage_class_name: Option<String>,
}

/// Where the pods of a pool run. Each field replaces that of spec.broker.pod.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct PoolPlacementSpec {
    /// Labels that the nodes must have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("maxProperties" = 64))]
    pub node_selector: Option<BTreeMap<String, String>>,
    /// Also replaces the default affinity, which antiAffinity describes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub affinity: Option<Affinity>,
    /// Tolerations for taints of the nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub tolerations: Option<Vec<Toleration>>,
}

impl PoolPlacementSpec {
    /// These settings of all brokers, with the fields that this pool replaces.
    pub(crate) fn applied_to(&self, shared: &PodOverrides) -> PodOverrides {
        let own = self.clone();
        let shared = shared.clone();
        PodOverrides {
            node_selector: own.node_selector.unwrap_or(shared.node_selector),
            affinity: own.affinity.or(shared.affinity),
            tolerations: own.tolerations.unwrap_or(shared.tolerations),
            ..shared
        }
    }
}

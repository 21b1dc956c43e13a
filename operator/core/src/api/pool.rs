//! Pools: broker groups with their own resources, storage and placement.

// The `KubeSchema` derive copies each struct into a function, where `pub` is unreachable.
#![expect(unreachable_pub)]

use std::collections::BTreeMap;
use std::ops::Range;

use k8s_openapi::api::core::v1::{Affinity, ResourceRequirements, Toleration};
use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use super::pod::PodOverrides;

/// The maximum number of pools in a cluster.
pub const MAX_POOLS: usize = 16;

/// A range of consecutively numbered broker groups, with settings that override those in
/// `spec.broker`.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct BrokerPoolSpec {
    /// The name of the pool, which is shown in the status. No Kubernetes object is named after the
    /// pool.
    #[schemars(
        length(min = 1, max = 32),
        regex(pattern = r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$")
    )]
    pub name: String,
    /// The group number of the pool's first broker group. A group that moves to another pool keeps
    /// its name, queues and messages.
    #[serde(default)]
    #[schemars(range(min = 0, max = 998))]
    pub first_group: i32,
    /// The number of broker groups in the pool. At most one pool may omit this field. The size of
    /// that pool then comes from `spec.broker.groups`, which `kubectl scale` and autoscalers
    /// change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 999))]
    pub groups: Option<i32>,
    /// The volumes of the pool's brokers. Fields that you omit are taken from
    /// `spec.broker.storage`.
    #[serde(default)]
    pub storage: PoolStorageSpec,
    /// Resource requests and limits of the pool's brokers. They replace `spec.broker.resources`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<ResourceRequirements>,
    /// Where the pool's pods run. Each field replaces the same field of `spec.broker.pod`.
    #[serde(default)]
    pub pod: PoolPlacementSpec,
}

impl BrokerPoolSpec {
    /// Returns the pool's group numbers. `scaled_count` is the number of groups to use if the pool
    /// does not set `groups`.
    pub(crate) fn numbers(&self, scaled_count: i32) -> Range<i32> {
        let count = self.groups.unwrap_or(scaled_count);
        self.first_group..self.first_group.saturating_add(count)
    }
}

/// The volumes of a pool. Omitted fields are taken from `spec.broker.storage`.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct PoolStorageSpec {
    /// The size of each volume, as a Kubernetes quantity such as 20Gi. Volumes are expanded while
    /// the pods run, and cannot shrink.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 24),
        regex(pattern = r"^[0-9]{1,15}(\.[0-9]{1,3})?(Ki|Mi|Gi|Ti|Pi|Ei|k|M|G|T|P|E)?$")
    )]
    pub size: Option<String>,
    /// The storage class of the volumes. If existing volumes have a different class, their brokers
    /// get new volumes, one broker at a time, and copy all data from their masters. Such a change
    /// requires either mode dledger or `spec.broker.failover`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub storage_class_name: Option<String>,
}

/// Where the pods of a pool run. Each field replaces the same field of `spec.broker.pod`.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct PoolPlacementSpec {
    /// The labels that a node must have to run the pool's pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("maxProperties" = 64))]
    pub node_selector: Option<BTreeMap<String, String>>,
    /// The affinity of the pool's pods. It replaces `spec.broker.pod.affinity`, and also the rules
    /// that the operator derives from `antiAffinity`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub affinity: Option<Affinity>,
    /// The tolerations of the pool's pods for node taints.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub tolerations: Option<Vec<Toleration>>,
}

impl PoolPlacementSpec {
    /// Returns the pod settings that all brokers share, with this pool's overrides applied.
    pub(crate) fn applied_to(&self, shared: &PodOverrides) -> PodOverrides {
        let pool = self.clone();
        let shared = shared.clone();
        PodOverrides {
            node_selector: pool.node_selector.unwrap_or(shared.node_selector),
            affinity: pool.affinity.or(shared.affinity),
            tolerations: pool.tolerations.unwrap_or(shared.tolerations),
            ..shared
        }
    }
}

//! `spec.broker.groups` and `spec.broker.pools`: which broker groups there are, and to which pool
//! each belongs.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use k8s_openapi::api::core::v1::ResourceRequirements;
use serde::{Deserialize, Serialize};

use super::{SpecFieldErrors, ValidatedBrokerSpec, check_size};
use crate::api::{
    AntiAffinity, ClusterMode, MAX_GROUPS, PoolPlacementSpec, RocketCluster, StorageSpec,
};

/// A pool of broker groups, with the settings that override `spec.broker` for these groups.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BrokerPool {
    /// The name of the pool. A spec without `pools` has one implicit pool, whose name is empty.
    pub name: String,
    pub first_group: i32,
    pub size: Option<String>,
    /// The storage class of the pool's volumes. If the pool sets none, this is the class in
    /// `spec.broker.storage`. `None` selects the default class.
    pub storage_class_name: Option<String>,
    pub pod_settings: PoolPodSettings,
}

/// The settings of a pool that go into the pod template.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PoolPodSettings {
    pub resources: Option<ResourceRequirements>,
    pub placement: PoolPlacementSpec,
}

/// The pools and their broker groups. Each field ends up in the field of the same name in
/// [`ValidatedBrokerSpec`].
#[derive(Default)]
pub(super) struct PoolLayout {
    pub(super) pools: Vec<Arc<BrokerPool>>,
    pub(super) groups: BTreeMap<i32, Arc<BrokerPool>>,
    pub(super) scaled_groups: Option<Range<i32>>,
}

impl ValidatedBrokerSpec {
    /// The numbers of the groups, in ascending order.
    pub fn group_numbers(&self) -> Vec<i32> {
        self.groups.keys().copied().collect()
    }

    /// Returns the pool of a broker group. If the cluster does not have this group, returns the
    /// pool that would contain the group after scaling up. If there is no such pool either, returns
    /// a pool without settings of its own.
    pub fn pool(&self, group: i32) -> Arc<BrokerPool> {
        let nearest_below = || {
            self.pools
                .iter()
                .filter(|pool| pool.first_group <= group)
                .max_by_key(|pool| pool.first_group)
        };
        let pool = self.groups.get(&group).or_else(nearest_below);

        pool.cloned().unwrap_or_else(|| {
            Arc::new(BrokerPool {
                storage_class_name: self.storage.storage_class_name.clone(),
                ..BrokerPool::default()
            })
        })
    }

    /// Adds a broker group that exists in the cluster, even if the spec does not include that
    /// group.
    pub fn add_group(&mut self, group: i32) {
        self.groups.insert(group, self.pool(group));
    }

    /// Returns the storage settings of a broker group, including the overrides of the group's pool.
    pub(crate) fn storage_of(&self, group: i32) -> StorageSpec {
        let pool = self.pool(group);
        StorageSpec {
            size: pool.size.as_ref().unwrap_or(&self.storage.size).clone(),
            storage_class_name: pool.storage_class_name.clone(),
            ..self.storage.clone()
        }
    }
}

/// Validates `spec.broker.groups`, and returns the number of broker groups that it asks for. This
/// number applies to the pool that does not set its own `groups`.
fn scaled_group_count(cluster: &RocketCluster, problems: &mut SpecFieldErrors) -> i32 {
    const PATH: &str = "spec.broker.groups";
    let broker = &cluster.spec.broker;
    let mode = cluster.spec.mode;

    // With pools, `spec.broker.groups` is the group count of the pool that has no `groups` field.
    // So if `spec.broker.groups` is set, exactly one pool must omit `groups`. If it is unset, every
    // pool must set `groups`.
    let pools_without_count = broker.pools.iter().filter(|pool| pool.groups.is_none());
    if !broker.pools.is_empty()
        && pools_without_count.count() != usize::from(broker.groups.is_some())
    {
        problems.add(
            PATH,
            "is the number of groups of the one pool that has none of its own: leave groups out of exactly one pool, or out of spec.broker",
        );
    }

    // Omitting `spec.broker.groups` must not remove broker groups, so the default is at least the
    // current number of groups.
    let current_groups = match mode {
        ClusterMode::SingleMaster => None,
        _ => cluster.status.as_ref().and_then(|status| status.groups),
    };
    let default = mode.default_groups().max(current_groups.unwrap_or(0));
    let groups = broker.groups.unwrap_or(default);
    problems.range(PATH, groups, MAX_GROUPS);
    groups.clamp(1, MAX_GROUPS)
}

/// Validates the broker pools, adds any errors to `problems`, and assigns each broker group to its
/// pool. A *pool* is a range of consecutively numbered broker groups that share their storage and
/// pod settings.
pub(super) fn check(cluster: &RocketCluster, problems: &mut SpecFieldErrors) -> PoolLayout {
    let broker = &cluster.spec.broker;
    // `scaled_count` is the number of groups in a pool that has no `groups` count of its own. It
    // comes from `spec.broker.groups`.
    let scaled_count = scaled_group_count(cluster, problems);

    let mut layout = PoolLayout::default();
    let pools = &mut layout.pools;
    let groups = &mut layout.groups;

    for (index, pool_spec) in broker.pools_or_default().into_iter().enumerate() {
        let path = format!("spec.broker.pools[{index}]");
        if pools.iter().any(|other| other.name == pool_spec.name) {
            problems.add(&path, format!("there is another pool {}", pool_spec.name));
        }
        if let Some(size) = &pool_spec.storage.size {
            check_size(&format!("{path}.storage"), size, problems);
        }
        if pool_spec.pod.affinity.is_some() && broker.pod.anti_affinity != AntiAffinity::default() {
            let message = "affinity replaces spec.broker.pod.antiAffinity: set only one of them";
            problems.add(format!("{path}.pod"), message);
        }

        // The pool's group numbers must be in range, and must not overlap with those of an earlier
        // pool.
        let group_numbers = pool_spec.numbers(scaled_count);
        if group_numbers.start < 0 || group_numbers.end > MAX_GROUPS {
            let message = format!("the numbers of broker groups are 0 to {}", MAX_GROUPS - 1);
            problems.add(path, message);
            continue;
        }
        if let Some((group, other)) = group_numbers.clone().find_map(|n| groups.get_key_value(&n)) {
            let message = format!(
                "broker group {group} already belongs to the pool {}",
                other.name
            );
            problems.add(path, message);
        }

        // Remember which groups `spec.broker.groups` scales: those of the pool without a count of
        // its own.
        if pool_spec.groups.is_none() {
            layout.scaled_groups = Some(group_numbers.clone());
        }

        let pool = Arc::new(BrokerPool {
            name: pool_spec.name,
            first_group: pool_spec.first_group,
            size: pool_spec.storage.size,
            storage_class_name: pool_spec
                .storage
                .storage_class_name
                .or_else(|| broker.storage.storage_class_name.clone()),
            pod_settings: PoolPodSettings {
                resources: pool_spec.resources,
                placement: pool_spec.pod,
            },
        });
        groups.extend(group_numbers.map(|group| (group, Arc::clone(&pool))));
        pools.push(pool);
    }

    if groups.is_empty() {
        problems.add("spec.broker.pools", "a cluster needs a broker group");
    } else if cluster.spec.mode == ClusterMode::SingleMaster && groups.len() > 1 {
        problems.add(
            "spec.broker.groups",
            "single-master has one broker group; use mode multi-master for more",
        );
    }

    layout
}

//! Checks that a broker's memory limit has room for the memory that its config keys reserve
//! (`docs/memory.md`).

use std::collections::BTreeMap;

use super::{SpecFieldErrors, size_bytes};
use crate::api::BrokerSpec;

/// The ratio of a server's memory limit to its memory budget.
const LIMIT_PER_BUDGET: u64 = 4;
const MIN_DEFAULT_LIMIT_MIB: u64 = 1_024;

/// `memoryBudgetBytes` and `tailRingBytes` in MiB; 0 for a key that is not set.
fn reserved_mib(config: &BTreeMap<String, String>) -> [u64; 2] {
    ["memoryBudgetBytes", "tailRingBytes"].map(|key| {
        let bytes: Option<u64> = config.get(key).and_then(|bytes| bytes.trim().parse().ok());
        bytes.unwrap_or(0).div_ceil(1 << 20)
    })
}

/// The memory limit of a broker with this configuration, if the spec sets none.
pub(crate) fn default_limit_mib(config: &BTreeMap<String, String>) -> u64 {
    let [budget, ring] = reserved_mib(config);
    (budget.max(ring) * LIMIT_PER_BUDGET).max(MIN_DEFAULT_LIMIT_MIB)
}

/// Rejects a broker's memory limit if it is not larger than the memory that `config` reserves
/// (`memoryBudgetBytes` plus `tailRingBytes`). A broker with such a limit would start normally. It
/// would run out of memory only later, under load, when a rollback no longer helps.
pub(super) fn check(
    broker: &BrokerSpec,
    config: &BTreeMap<String, String>,
    problems: &mut SpecFieldErrors,
) {
    let reserved: u64 = reserved_mib(config).iter().sum();
    let reserved_bytes = u128::from(reserved) << 20;

    for (path, limit) in memory_limits_by_spec_path(broker) {
        // Kubernetes treats a limit of 0 as no limit, so 0 is allowed.
        if size_bytes(&limit).is_some_and(|bytes| bytes != 0 && bytes <= reserved_bytes) {
            problems.add(
                format!("{path}.resources.limits.memory"),
                format!(
                    "{limit} is too little, because memoryBudgetBytes and tailRingBytes in spec.broker.config take {reserved}Mi: raise the limit, or lower these keys"
                ),
            );
        }
    }
}

/// Returns the memory limits of the broker pools. The key is the path of the part of the spec that
/// sets the limit. All pools that do not set their own resources share the key `spec.broker`.
fn memory_limits_by_spec_path(broker: &BrokerSpec) -> BTreeMap<String, String> {
    let pools = broker.pools_or_default().into_iter().enumerate();
    pools
        .filter_map(|(index, pool)| {
            let (path, resources) = match pool.resources {
                Some(pool_resources) => (format!("spec.broker.pools[{index}]"), pool_resources),
                None => ("spec.broker".to_owned(), broker.resources.clone()?),
            };
            let memory_limit = resources.limits?.remove("memory")?;
            Some((path, memory_limit.0))
        })
        .collect()
}

//! Settings that limit how many pods Kubernetes may evict at the same time.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The PodDisruptionBudgets, which limit node drains and other evictions.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct DisruptionBudgetSpec {
    /// Whether the operator manages the PodDisruptionBudgets. With Managed (the default), the
    /// operator creates them. With Unmanaged, it creates none, so that you can provide your own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<DisruptionBudgetPolicy>,
    /// The maximum number of pods in one budget that may be unavailable. With a value above 1, a
    /// node drain can block all producers. Default: 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 27))]
    pub max_unavailable: Option<i32>,
}

/// Whether the operator creates the PodDisruptionBudgets.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum DisruptionBudgetPolicy {
    Managed,
    Unmanaged,
}

impl DisruptionBudgetSpec {
    /// The upper bound of `maxUnavailable`, which is the size of the largest budget: three groups
    /// of nine brokers each.
    pub const MAX_UNAVAILABLE: i32 = 27;

    /// Returns how many pods of a budget may be unavailable, or `None` if the operator creates no
    /// budgets.
    pub fn limit(self) -> Option<i32> {
        (self.policy != Some(DisruptionBudgetPolicy::Unmanaged))
            .then(|| self.max_unavailable.unwrap_or(1))
    }
}

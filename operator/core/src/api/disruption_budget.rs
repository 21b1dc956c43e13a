//! How many pods Kubernetes may evict at the same time.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The PodDisruptionBudgets, which limit node drains and other evictions.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct DisruptionBudgetSpec {
    /// Managed (the default): the operator makes the budgets. Unmanaged: it makes none, for example
    /// because you have your own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<DisruptionBudgetPolicy>,
    /// Pods of one budget that may be missing. With more, a drain can stop all sends. Default: 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 27))]
    pub max_unavailable: Option<i32>,
}

/// Who makes the PodDisruptionBudgets.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum DisruptionBudgetPolicy {
    Managed,
    Unmanaged,
}

impl DisruptionBudgetSpec {
    /// The largest `maxUnavailable`: all brokers of three groups, which share a budget at most.
    pub const MAX_UNAVAILABLE: i32 = 27;

    /// The pods of a budget that may be missing; `None` if there are no budgets.
    pub fn limit(self) -> Option<i32> {
        (self.policy != Some(DisruptionBudgetPolicy::Unmanaged))
            .then(|| self.max_unavailable.unwrap_or(1))
    }
}

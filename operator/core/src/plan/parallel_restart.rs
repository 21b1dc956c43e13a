//! Chooses the brokers that restart at the same time. Restarting one at a time would take too long
//! in large clusters.
//!
//! The chosen brokers belong to different groups, and nothing else restarts until all of them are
//! healthy again. The first master and the first slave that get new settings are canaries. No other
//! broker in the same role restarts together with a canary, so a bad change spreads no further.
//! During the restarts, clients can send to every topic that exists on more than one group.

use std::collections::BTreeSet;

use super::PodRestart;
use super::gate::{GatedStep, SafetyGate};
use crate::api::ClusterMode;
use crate::build::disruption_budget::budget_of;
use crate::validate::ValidatedClusterSpec;

/// Limits parallel restarts: at most one in every N groups may have a broker down at the same time,
/// where N is this value.
const GROUPS_PER_BROKER_RESTART: usize = 2;
/// Limits parallel restarts: at most one in every N groups may have its master down at the same
/// time, where N is this value.
const GROUPS_PER_MASTER_RESTART: usize = 4;

/// Returns how many groups may have a broker down at the same time during a planned restart.
pub(crate) fn max_unavailable_groups(cluster: &ValidatedClusterSpec) -> usize {
    fraction_of_groups(cluster, GROUPS_PER_BROKER_RESTART)
}

fn fraction_of_groups(cluster: &ValidatedClusterSpec, divisor: usize) -> usize {
    (cluster.broker.groups.len() / divisor).max(1)
}

/// The broker that is next to restart within its group.
pub(super) struct RestartCandidate {
    pub(super) group: i32,
    pub(super) is_master: bool,
    pub(super) restart: PodRestart,
}

/// Whether a healthy master and a healthy slave already run with the new settings.
#[derive(Clone, Copy, Default)]
pub(super) struct RestartCanaryStatus {
    pub(super) master: bool,
    pub(super) slave: bool,
}

/// Chooses the brokers that restart now. `candidates` has at most one broker of each group.
///
/// The first candidate is always chosen. A further candidate is chosen if all of these hold:
///
/// - The limit on restarts for its role (master or slave) is not reached.
/// - No chosen broker has the same PodDisruptionBudget.
/// - Every topic that several groups share keeps a writable queue.
pub(super) fn choose(
    cluster: &ValidatedClusterSpec,
    gate: &SafetyGate<'_>,
    candidates: Vec<RestartCandidate>,
    canaries: RestartCanaryStatus,
) -> Vec<PodRestart> {
    let max_restarts = max_unavailable_groups(cluster);
    let max_masters = fraction_of_groups(cluster, GROUPS_PER_MASTER_RESTART);

    let mut restarts = Vec::new();
    let mut master_count = 0;
    let mut slave_count = 0;
    let mut interrupted_groups = Vec::new();
    let mut used_budgets = BTreeSet::new();
    for candidate in candidates {
        // Masters and slaves are limited separately. A canary is a healthy broker that already runs
        // with the new settings. Until a role has a canary, only one broker in that role restarts.
        let (count, limit, has_canary) = if candidate.is_master {
            (&mut master_count, max_masters, canaries.master)
        } else {
            (&mut slave_count, max_restarts, canaries.slave)
        };
        let is_within_limit = *count == 0 || (has_canary && *count < limit);

        // A group stops accepting messages while its master restarts, and in synchronous mode also
        // while its slave restarts.
        let interrupts_group = candidate.is_master || cluster.mode == ClusterMode::MasterSlaveSync;
        let step = GatedStep::RestartInParallel {
            group: candidate.group,
            others: &interrupted_groups,
        };
        let budget = budget_of(cluster, candidate.group);
        let may_join = is_within_limit
            && !used_budgets.contains(&budget)
            && (!interrupts_group || gate.check(step).is_ok());
        if !restarts.is_empty() && !may_join {
            continue;
        }

        *count += 1;
        used_budgets.insert(budget);
        if interrupts_group {
            interrupted_groups.push(candidate.group);
        }
        restarts.push(candidate.restart);
        if restarts.len() == max_restarts {
            break;
        }
    }
    restarts
}

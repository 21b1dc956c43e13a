//! Chooses the brokers that restart at the same time. Restarting one at a time would take too long
//! in large clusters.
//!
//! The chosen brokers belong to different groups. Nothing else restarts until all chosen brokers
//! are healthy again. The first master and the first slave that get new settings are canaries. No
//! other broker in the same role restarts together with a canary, so a bad change does not spread
//! beyond the canary. During the restarts, clients can still send to every topic that exists on
//! more than one group.

use std::collections::BTreeSet;

use super::PodRestart;
use super::gate::{GatedStep, SafetyGate};
use crate::api::ClusterMode;
use crate::build::disruption_budget::budget_of;
use crate::validate::ValidatedClusterSpec;

/// At most one in this many broker groups may have a broker down during parallel restarts. A
/// smaller cluster may still restart one broker at a time.
const GROUPS_PER_BROKER_RESTART: usize = 2;
/// At most one in this many broker groups may have its master down during parallel restarts. A
/// smaller cluster may still restart one master at a time.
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

/// The state of the canaries of a rolling restart. For each role (master and slave), says whether a
/// healthy broker in that role already runs with the new settings.
#[derive(Clone, Copy, Default)]
pub(super) struct RestartCanaryStatus {
    pub(super) master: bool,
    pub(super) slave: bool,
}

/// Chooses the brokers that restart now, in parallel. `candidates` has at most one broker of each
/// group.
///
/// The first candidate is always chosen, and the total is limited by `max_unavailable_groups`. A
/// further candidate is chosen if all of these hold:
///
/// - The limit on restarts for the candidate's role (master or slave) is not reached.
/// - No chosen broker has the same PodDisruptionBudget.
/// - Every topic that several groups share keeps a writable queue. `gate` checks this.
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
        // Masters and slaves are limited separately. A *canary* is a healthy broker that already
        // runs with the new settings. If a role has no canary yet, the settings are untested in
        // that role, so only one broker of the role restarts.
        let (role_count, role_limit, has_canary) = if candidate.is_master {
            (&mut master_count, max_masters, canaries.master)
        } else {
            (&mut slave_count, max_restarts, canaries.slave)
        };
        let is_within_role_limit = *role_count == 0 || (has_canary && *role_count < role_limit);

        // A group stops accepting messages while its master restarts, and in synchronous mode also
        // while its slave restarts.
        let interrupts_group = candidate.is_master || cluster.mode == ClusterMode::MasterSlaveSync;

        // The first candidate always restarts. Each further one must meet all conditions.
        let parallel_restart = GatedStep::RestartInParallel {
            group: candidate.group,
            others: &interrupted_groups,
        };
        let budget = budget_of(cluster, candidate.group);
        let is_first_restart = restarts.is_empty();
        let may_run_in_parallel = is_within_role_limit
            && !used_budgets.contains(&budget)
            && (!interrupts_group || gate.check(parallel_restart).is_ok());
        if !(is_first_restart || may_run_in_parallel) {
            continue;
        }

        *role_count += 1;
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

//! Which brokers restart at the same time. One after the other, large clusters would need too long.
//!
//! Each of them belongs to another group, and nothing else restarts until all are healthy again.
//! The first master and the first slave with new settings are the only ones in their role, so that
//! a bad change stops there. Clients can always send to every topic, except to those that only one
//! group has.

use std::collections::BTreeSet;

use super::PodRestart;
use super::gate::{GatedStep, SafetyGate};
use crate::api::ClusterMode;
use crate::build::disruption_budget::budget_of;
use crate::validate::ValidatedClusterSpec;

/// One of so many groups may be without one of its brokers.
const GROUPS_PER_BROKER_RESTART: usize = 2;
/// One of so many groups may be without its master.
const GROUPS_PER_MASTER_RESTART: usize = 4;

/// How many groups may be without one of their brokers in a planned restart.
pub(crate) fn max_unavailable_groups(cluster: &ValidatedClusterSpec) -> usize {
    fraction_of_groups(cluster, GROUPS_PER_BROKER_RESTART)
}

fn fraction_of_groups(cluster: &ValidatedClusterSpec, groups: usize) -> usize {
    (cluster.broker.groups.len() / groups).max(1)
}

/// The broker of a group that restarts next.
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

/// Chooses the brokers that restart now: always the first candidate, and others that may go with
/// it. Each group has one candidate at most.
pub(super) fn choose(
    cluster: &ValidatedClusterSpec,
    gate: &SafetyGate<'_>,
    candidates: Vec<RestartCandidate>,
    proven: RestartCanaryStatus,
) -> Vec<PodRestart> {
    let most = max_unavailable_groups(cluster);
    let most_masters = fraction_of_groups(cluster, GROUPS_PER_MASTER_RESTART);
    let mut interrupted = Vec::new();
    let mut masters = 0;
    let mut slaves = 0;
    let mut chosen = Vec::new();
    let mut used_budgets = BTreeSet::new();
    for next in candidates {
        let (count, limit, is_proven) = if next.is_master {
            (&mut masters, most_masters, proven.master)
        } else {
            (&mut slaves, most, proven.slave)
        };
        // A synchronous master refuses messages while its slave is away.
        let interrupts = next.is_master || cluster.mode == ClusterMode::MasterSlaveSync;
        let step = GatedStep::RestartInParallel {
            group: next.group,
            others: &interrupted,
        };
        let budget = budget_of(cluster, next.group);
        let may_go = (*count == 0 || is_proven && *count < limit)
            && !used_budgets.contains(&budget)
            && (!interrupts || gate.check(step).is_ok());
        if !chosen.is_empty() && !may_go {
            continue;
        }
        *count += 1;
        used_budgets.insert(budget);
        if interrupts {
            interrupted.push(next.group);
        }
        chosen.push(next.restart);
        if chosen.len() == most {
            break;
        }
    }
    chosen
}

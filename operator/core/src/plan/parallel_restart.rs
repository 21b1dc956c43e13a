//! Which brokers restart at the same time. One after the other, large clusters would need too long.
//!
//! Each of them belongs to another group, and nothing else restarts until all are healthy again.
//! The first master and the first slave with new settings are the only ones in their role, so that
//! a bad change stops there. Clients can always send to every topic, except to those that only one
//! group has.

use std::collections::{BTreeMap, BTreeSet};

use super::scaling::{MasterMetadataInventories, masters};
use super::{ObservedCluster, PodRestart};
use crate::api::ClusterMode;
use crate::build::disruption_budget::budget_of;
use crate::validate::ValidatedClusterSpec;

/// One of so many groups may be without one of its brokers.
const GROUPS_PER_BROKER_RESTART: i32 = 2;
/// One of so many groups may be without its master.
const GROUPS_PER_MASTER_RESTART: i32 = 4;

/// How many groups may be without one of their brokers in a planned restart.
pub(crate) fn max_unavailable_groups(cluster: &ValidatedClusterSpec) -> usize {
    fraction_of_groups(cluster, GROUPS_PER_BROKER_RESTART)
}

fn fraction_of_groups(cluster: &ValidatedClusterSpec, groups: i32) -> usize {
    usize::try_from(cluster.broker.groups / groups).map_or(1, |most| most.max(1))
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
    observed: &ObservedCluster,
    candidates: Vec<RestartCandidate>,
    proven: RestartCanaryStatus,
) -> Vec<PodRestart> {
    let (most, most_masters) = (
        max_unavailable_groups(cluster),
        fraction_of_groups(cluster, GROUPS_PER_MASTER_RESTART),
    );
    let known = masters(cluster, observed);
    let mut topics = TopicAvailability::of(cluster, &known);
    let (mut masters, mut slaves) = (0, 0);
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
        let budget = budget_of(cluster, next.group);
        let may_go = (*count == 0 || is_proven && *count < limit)
            && !used_budgets.contains(&budget)
            && (!interrupts || topics.can_spare(next.group));
        if !chosen.is_empty() && !may_go {
            continue;
        }
        *count += 1;
        used_budgets.insert(budget);
        if interrupts {
            topics.mark_unavailable(next.group);
        }
        chosen.push(next.restart);
        if chosen.len() == most {
            break;
        }
    }
    chosen
}

/// Where clients can send messages.
struct TopicAvailability<'a> {
    /// The topics of each group that takes messages.
    of_groups: BTreeMap<i32, Vec<&'a str>>,
    /// The number of groups that take messages of a topic. Topics that only one group has are left
    /// out.
    groups: BTreeMap<&'a str, usize>,
    /// All masters have told their topics.
    is_complete: bool,
    /// No group has been taken away yet.
    is_whole: bool,
}

impl<'a> TopicAvailability<'a> {
    fn of(cluster: &ValidatedClusterSpec, known: &'a MasterMetadataInventories) -> Self {
        let broker = &cluster.broker;
        let open = known.iter().filter(|(group, (pod, _))| {
            !broker.closed.contains_key(group) && !broker.fenced.contains(pod)
        });
        let of_groups: BTreeMap<i32, Vec<&str>> = open
            .map(|(group, (_, inventory))| {
                let topics = inventory.topics.iter();
                let writable = topics.filter(|(_, topic)| topic.write_queues > 0);
                (*group, writable.map(|(name, _)| name.as_str()).collect())
            })
            .collect();
        let mut groups: BTreeMap<&str, usize> = BTreeMap::new();
        for topic in of_groups.values().flatten() {
            *groups.entry(topic).or_default() += 1;
        }
        groups.retain(|_, count| *count > 1);
        Self {
            of_groups,
            groups,
            is_complete: (0..broker.groups).all(|group| known.contains_key(&group)),
            is_whole: true,
        }
    }

    fn topics_of(&self, group: i32) -> Vec<&'a str> {
        self.of_groups.get(&group).cloned().unwrap_or_default()
    }

    /// Whether every topic is left in another group.
    fn can_spare(&self, group: i32) -> bool {
        let topics = self.topics_of(group);
        let mut counts = topics.iter().filter_map(|topic| self.groups.get(topic));
        self.is_whole || self.is_complete && counts.all(|count| *count > 1)
    }

    fn mark_unavailable(&mut self, group: i32) {
        self.is_whole = false;
        for topic in self.topics_of(group) {
            if let Some(count) = self.groups.get_mut(topic) {
                *count -= 1;
            }
        }
    }
}

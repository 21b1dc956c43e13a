//! Changes the size of groups step by step, and the members of dledger groups.
//!
//! New slaves are added at once. Slaves are removed one by one, when the master runs with the
//! current settings and the remaining slaves have caught up. With failover, a master that is to be
//! removed or is fenced hands over first.
//!
//! Members of a dledger group are added and removed one at a time, because each change changes what
//! a majority is. A new member is started, then added to the group, and it must catch up before the
//! next change. Before a member is stopped, it transfers its leadership and the leader removes it
//! from the group. A member that lost its volume stays a member; it catches up by itself.

use super::gate::{GatedStep, SafetyGate, StepBlocker};
use super::group::ObservedBrokerGroup;
use super::{
    ObservedCluster, PlannedMembershipChange, PlannedMembershipStep, RefusalReason,
    RejectedSpecChange, failover,
};
use crate::api::ClusterMode;
use crate::build::raft_address;
use crate::names;
use crate::validate::{FailoverStage, ValidatedClusterSpec};

/// The decisions about sizes.
#[derive(Default)]
pub(super) struct BrokerGroupResizePlan {
    pub(super) step: Option<PlannedMembershipStep>,
    pub(super) waiting: Option<String>,
    pub(super) refusals: Vec<RejectedSpecChange>,
}

/// Decides how many brokers every group has for now, and stores that in `cluster`.
pub(super) fn plan_resize(
    cluster: &mut ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> BrokerGroupResizePlan {
    let mut staged = BrokerGroupResizePlan::default();
    let wanted = cluster.broker.replicas_per_group;
    for group in cluster.broker.group_numbers() {
        let set = names::broker_group(&cluster.name, group);
        let Some(live) = observed.size_before_resize(&set, wanted) else {
            continue;
        };
        if live > wanted
            && let Err(blocker) =
                SafetyGate::new(cluster, observed).check(GatedStep::StopPods(&set))
        {
            cluster.broker.staged.insert(group, live);
            let name = cluster.broker.name(group);
            wait(
                &mut staged,
                format!("{name} keeps its size: {}", blocker.why),
            );
            continue;
        }
        cluster.broker.staged.insert(group, live);
        let elects = cluster.mode == ClusterMode::DLedger;
        let has_failover = cluster.failover.stage(group) != FailoverStage::Off;
        let size = if has_failover && !cluster.failover.is_wanted() {
            // Its first broker must become the master before anything else.
            live
        } else if !elects && !has_failover && wanted >= live {
            wanted
        } else if let Some(pod) = surplus_pod(cluster, observed, group, live) {
            if live != wanted {
                wait(&mut staged, format!("{pod} is being removed"));
            }
            live
        } else {
            let sizing = BrokerGroupResizer {
                cluster,
                observed,
                seen: ObservedBrokerGroup::observe(cluster, observed, group),
                live,
            };
            if elects {
                sizing.members(&mut staged)
            } else if has_failover {
                sizing.failover_members(&mut staged)
            } else {
                sizing.scale_in_slaves(&mut staged)
            }
        };
        if size == wanted {
            cluster.broker.staged.remove(&group);
        } else {
            cluster.broker.staged.insert(group, size);
        }
    }
    staged
}

fn wait(staged: &mut BrokerGroupResizePlan, why: String) {
    staged.waiting.get_or_insert(why);
}

/// The pod that a StatefulSet no longer wants, while it still exists.
fn surplus_pod(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: i32,
    live: i32,
) -> Option<String> {
    (live..=crate::api::MAX_REPLICAS_PER_GROUP)
        .map(|ordinal| names::broker_pod(&cluster.name, group, ordinal))
        .find(|pod| observed.pod(pod).is_some())
}

/// A group that has not yet the requested size, or a dledger group.
struct BrokerGroupResizer<'a> {
    cluster: &'a ValidatedClusterSpec,
    observed: &'a ObservedCluster,
    seen: ObservedBrokerGroup,
    /// The number of pods that should exist now.
    live: i32,
}

impl BrokerGroupResizer<'_> {
    fn pod(&self, ordinal: i32) -> String {
        names::broker_pod(&self.cluster.name, self.seen.group, ordinal)
    }

    fn check(&self, step: GatedStep<'_>) -> Result<(), StepBlocker> {
        SafetyGate::new(self.cluster, self.observed).check(step)
    }

    /// Removes one slave if it is not needed any more. Returns the number of pods that should exist
    /// now.
    fn scale_in_slaves(&self, staged: &mut BrokerGroupResizePlan) -> i32 {
        match self.check(GatedStep::RemoveSlave(&self.seen)) {
            Err(StepBlocker { why, .. }) => {
                wait(
                    staged,
                    format!("{} goes when {why}", self.pod(self.live - 1)),
                );
                self.live
            }
            Ok(()) => self.live - 1,
        }
    }

    /// Takes one step towards the requested size of a group with failover. Returns the number of
    /// pods that should exist now.
    fn failover_members(&self, staged: &mut BrokerGroupResizePlan) -> i32 {
        let cluster = self.cluster;
        let seen = &self.seen;
        let live = self.live;
        let wanted = cluster.broker.replicas_per_group;
        let master = seen
            .brokers
            .iter()
            .find(|b| seen.master.as_ref() == Some(&b.pod));
        let is_surplus = master.is_some_and(|master| master.ordinal >= wanted);
        if let (Some(master), None) = (master, &staged.step)
            && (is_surplus || cluster.broker.fenced.contains(&master.pod))
        {
            let what = if is_surplus {
                "will be removed"
            } else {
                "is fenced"
            };
            let why = format!("{} {what}", master.pod);
            staged.step = failover::switchover(cluster, self.observed, seen, &why);
        }
        if wanted >= live {
            return wanted;
        }
        self.scale_in_slaves(staged)
    }

    /// Takes one step towards the requested members. Returns the number of pods that should exist
    /// now.
    fn members(&self, staged: &mut BrokerGroupResizePlan) -> i32 {
        let seen = &self.seen;
        let live = self.live;
        let wanted = self.cluster.broker.replicas_per_group;
        let Some(elected) = &seen.elected else {
            if live != wanted {
                let name = &seen.name;
                wait(
                    staged,
                    format!(
                        "{name} changes its size when it has a leader; if it never had one, all {live} members must run"
                    ),
                );
            }
            return live;
        };
        if staged.step.is_some() {
            return live;
        }
        let step = |change: PlannedMembershipChange, why: String| {
            seen.master.clone().map(|leader| PlannedMembershipStep {
                group: seen.name.clone(),
                leader,
                change,
                why,
            })
        };
        // The pods that should be members. The pod that will be removed stays a member until the
        // leader has removed it.
        let stays = live.min(wanted.max(live - 1));
        for ordinal in 0..stays {
            let id = names::member_id(ordinal);
            let Some(broker) = seen.broker(ordinal) else {
                continue;
            };
            let is_member = elected.members.contains(&id);
            let responses = self
                .observed
                .pod(&broker.pod)
                .is_some_and(|pod| pod.server.is_some() && !pod.terminating);
            if !is_member && responses {
                staged.step = step(
                    PlannedMembershipChange::Add {
                        address: raft_address(self.cluster, seen.group, ordinal),
                        id,
                    },
                    format!("{} joins", broker.pod),
                );
                return live;
            }
            // A new member is added only when all others are healthy.
            if live < wanted && broker.in_sync != Some(true) {
                let how = broker.lag_bytes.map_or("is a member", |_| "has caught up");
                wait(
                    staged,
                    format!("{} grows further when {} {how}", seen.name, broker.pod),
                );
                return live;
            }
            if live != wanted && broker.voter != Some(true) {
                wait(
                    staged,
                    format!("{} changes further when {} votes", seen.name, broker.pod),
                );
                return live;
            }
        }
        let fenced = |id: &String| {
            let pod = names::member_ordinal(id).map(|ordinal| self.pod(ordinal));
            pod.is_some_and(|pod| self.cluster.broker.fenced.contains(&pod))
        };
        if fenced(&elected.leader_id)
            && let Some(heir) = elected.active.iter().find(|id| !fenced(id))
        {
            staged.step = step(
                PlannedMembershipChange::Transfer { to: heir.clone() },
                format!("{} is fenced", elected.leader_id),
            );
            return live;
        }
        // Members without a pod, left by an interrupted removal.
        let stray = elected
            .members
            .iter()
            .find(|id| names::member_ordinal(id).is_none_or(|ordinal| ordinal >= live));
        let goes = match stray {
            Some(id) => Some(id.clone()),
            None if live > wanted => {
                Some(names::member_id(live - 1)).filter(|id| elected.members.contains(id))
            }
            None => None,
        };
        if let Some(id) = goes {
            if let Err(blocker) = self.check(GatedStep::RemoveMember(seen, &id)) {
                staged.refusals.push(RejectedSpecChange {
                    reason: RefusalReason::QuorumAtRisk,
                    message: blocker.why,
                });
            } else if elected.leader_id == id {
                let heir = elected
                    .active
                    .iter()
                    .find(|voter| **voter != id)
                    .cloned()
                    .unwrap_or_default();
                staged.step = step(
                    PlannedMembershipChange::Transfer { to: heir },
                    format!("{id} of {} is the leader and will be removed", seen.name),
                );
            } else {
                staged.step = step(
                    PlannedMembershipChange::Remove { id: id.clone() },
                    format!(
                        "the spec asks for {}",
                        protocol::wording::plural(wanted, "member")
                    ),
                );
            }
            return live;
        }
        match live.cmp(&wanted) {
            std::cmp::Ordering::Less => live + 1,
            std::cmp::Ordering::Greater => live - 1,
            std::cmp::Ordering::Equal => live,
        }
    }
}

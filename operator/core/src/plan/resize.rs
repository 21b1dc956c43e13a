//! Changes the size of broker groups step by step. For a dledger group, this includes changing its
//! Raft membership.
//!
//! New slaves are added all at once. Slaves are removed one at a time. A slave is removed only when
//! the master runs with the current settings and the remaining slaves have caught up. In a group
//! with failover, the master may itself be fenced or due for removal. In that case, the master
//! first hands its role over to a slave.
//!
//! Members of a dledger group are added and removed one at a time, because each change alters which
//! members form a majority. A new member is started and then added to the group. It must catch up
//! before the next change. A member is stopped only after the leader has removed it from the group.
//! If the member to remove is the leader, it first transfers the leadership. A member that has lost
//! its volume stays in the group, and catches up by itself.

use super::gate::{GatedStep, SafetyGate, StepBlocker};
use super::group::{ObservedBrokerGroup, ObservedRaftGroup};
use super::{
    ObservedCluster, PlannedMembershipChange, PlannedMembershipStep, RefusalReason,
    RejectedSpecChange, failover,
};
use crate::api::ClusterMode;
use crate::build::raft_address;
use crate::names;
use crate::validate::{FailoverStage, ValidatedClusterSpec};

/// The next step in resizing the broker groups. The new group sizes are not part of this plan,
/// because [`plan_resize`] writes them directly into the validated cluster spec.
#[derive(Default)]
pub(super) struct BrokerGroupResizePlan {
    pub(super) step: Option<PlannedMembershipStep>,
    pub(super) waiting: Option<String>,
    pub(super) refusals: Vec<RejectedSpecChange>,
}

impl BrokerGroupResizePlan {
    /// Records why the resize is waiting. If a reason is already recorded, that reason is kept.
    fn record_wait_reason(&mut self, why: String) {
        self.waiting.get_or_insert(why);
    }
}

/// Decides how many brokers each group should have at this step of a resize. Returns the membership
/// change to make, and the reasons for waiting.
///
/// The sizes are stored in `cluster.broker.interim_group_sizes`. That map has an entry only for the
/// groups that have not reached the desired size.
pub(super) fn plan_resize(
    cluster: &mut ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> BrokerGroupResizePlan {
    let mut plan = BrokerGroupResizePlan::default();
    let desired_size = cluster.broker.replicas_per_group;

    for group in cluster.broker.group_numbers() {
        let stateful_set = names::broker_group(&cluster.name, group);

        // A new group has no current size. It gets no entry, so it has the desired size at once.
        let Some(current_size) = observed.size_before_resize(&stateful_set, desired_size) else {
            continue;
        };

        // Shrinking stops pods. The safety gate forbids that while a volume claim of the group is
        // being deleted.
        if current_size > desired_size
            && let Err(blocker) =
                SafetyGate::new(cluster, observed).check(GatedStep::StopPods(&stateful_set))
        {
            cluster
                .broker
                .interim_group_sizes
                .insert(group, current_size);
            let name = cluster.broker.name(group);
            plan.record_wait_reason(format!("{name} keeps its size: {}", blocker.why));
            continue;
        }

        // `next_size` derives the group's pods from `cluster`. Store the current size there first,
        // so that `next_size` sees all pods that exist now.
        cluster
            .broker
            .interim_group_sizes
            .insert(group, current_size);
        let new_size = next_size(cluster, observed, group, current_size, &mut plan);
        if new_size == desired_size {
            cluster.broker.interim_group_sizes.remove(&group);
        } else {
            cluster.broker.interim_group_sizes.insert(group, new_size);
        }
    }
    plan
}

/// Takes one step towards the desired size of the broker group number `group`. Returns the number
/// of pods that should exist now. Membership changes and reasons for waiting are added to `plan`.
fn next_size(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: i32,
    current_size: i32,
    plan: &mut BrokerGroupResizePlan,
) -> i32 {
    let desired_size = cluster.broker.replicas_per_group;
    let is_dledger = cluster.mode == ClusterMode::DLedger;
    let has_failover = cluster.failover.stage(group) != FailoverStage::Off;

    // While failover is being turned off, the group's first broker must become the master. The size
    // does not change until then.
    let is_turning_failover_off = has_failover && !cluster.failover.is_wanted();
    if is_turning_failover_off {
        return current_size;
    }

    // With fixed roles, all new slaves are added at once.
    let has_fixed_roles = !is_dledger && !has_failover;
    if has_fixed_roles && desired_size >= current_size {
        return desired_size;
    }

    // An earlier step may have scaled the group down. Wait until the removed pod is gone.
    if let Some(pod) = surplus_pod(cluster, observed, group, current_size) {
        if current_size != desired_size {
            plan.record_wait_reason(format!("{pod} is being removed"));
        }
        return current_size;
    }

    let resizer = BrokerGroupResizer {
        cluster,
        observed,
        group: ObservedBrokerGroup::observe(cluster, observed, group),
        current_size,
        desired_size,
    };
    if is_dledger {
        resizer.resize_dledger_group(plan)
    } else if has_failover {
        resizer.resize_failover_group(plan)
    } else {
        resizer.scale_in_slaves(plan)
    }
}

/// The condition that a pod of a dledger group has yet to meet before the group's size can change
/// further. This applies only to pods that remain in the group after the resize.
enum StayingPodNeed {
    /// The leader has to add the pod as a member.
    Membership {
        change: PlannedMembershipChange,
        why: String,
    },
    /// The pod needs time to join, to catch up or to become a voter.
    Time { wait_reason: String },
}

/// Returns a pod that still exists although its StatefulSet was already scaled down to `size` pods.
fn surplus_pod(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: i32,
    size: i32,
) -> Option<String> {
    (size..=crate::api::MAX_REPLICAS_PER_GROUP)
        .map(|ordinal| names::broker_pod(&cluster.name, group, ordinal))
        .find(|pod| observed.pod(pod).is_some())
}

/// Decides the next resize step for one broker group. A resizer is needed only for a group that has
/// to shrink, or that elects its master.
struct BrokerGroupResizer<'a> {
    cluster: &'a ValidatedClusterSpec,
    observed: &'a ObservedCluster,
    group: ObservedBrokerGroup,
    /// The number of pods that the last plan gave the group.
    current_size: i32,
    /// The number of pods that the spec asks for.
    desired_size: i32,
}

impl BrokerGroupResizer<'_> {
    fn pod(&self, ordinal: i32) -> String {
        names::broker_pod(&self.cluster.name, self.group.group, ordinal)
    }

    fn check(&self, step: GatedStep<'_>) -> Result<(), StepBlocker> {
        SafetyGate::new(self.cluster, self.observed).check(step)
    }

    /// Removes one slave if the group no longer needs that slave. Returns the number of pods that
    /// should exist now.
    fn scale_in_slaves(&self, plan: &mut BrokerGroupResizePlan) -> i32 {
        match self.check(GatedStep::RemoveSlave(&self.group)) {
            Err(StepBlocker { why, .. }) => {
                plan.record_wait_reason(format!(
                    "{} is removed when {why}",
                    self.pod(self.current_size - 1)
                ));
                self.current_size
            }
            Ok(()) => self.current_size - 1,
        }
    }

    /// Takes one step towards the desired size of a group with failover. Returns the number of pods
    /// that should exist now.
    fn resize_failover_group(&self, plan: &mut BrokerGroupResizePlan) -> i32 {
        if plan.step.is_none() {
            plan.step = self.required_switchover();
        }

        if self.desired_size >= self.current_size {
            return self.desired_size;
        }
        self.scale_in_slaves(plan)
    }

    /// Returns a switchover if the group's master is fenced or is going to be removed. Applies to
    /// groups with failover.
    fn required_switchover(&self) -> Option<PlannedMembershipStep> {
        let group = &self.group;
        let master = group
            .brokers
            .iter()
            .find(|b| group.master.as_ref() == Some(&b.pod))?;

        let why = if master.ordinal >= self.desired_size {
            format!("{} will be removed", master.pod)
        } else if self.cluster.broker.fenced.contains(&master.pod) {
            format!("{} is fenced", master.pod)
        } else {
            return None;
        };
        failover::switchover(self.cluster, self.observed, group, &why)
    }

    /// Takes one step towards the desired members of a dledger group. Returns the number of pods
    /// that should exist now.
    ///
    /// The next change of the Raft membership is stored in `plan`. The number of pods changes only
    /// when the membership needs no further change.
    fn resize_dledger_group(&self, plan: &mut BrokerGroupResizePlan) -> i32 {
        let size = self.current_size;

        // The group's Raft state is unknown while the group has no leader.
        let Some(raft) = &self.group.raft else {
            if size != self.desired_size {
                let name = &self.group.name;
                plan.record_wait_reason(format!(
                    "{name} changes its size when it has a leader; if it never had one, all {size} members must run"
                ));
            }
            return size;
        };

        // A plan holds only one membership change for the whole cluster. If a change is already
        // planned for another group, this group waits.
        if plan.step.is_some() {
            return size;
        }

        // Do the first of these things that applies:
        // - Add a pod that stays in the group as a Raft member, or wait until such a pod has caught
        //   up and votes.
        // - Move the leadership away from a *fenced* leader, which the spec forbids to accept new
        //   messages.
        // - Remove a member.
        if let Some(need) = self.first_need_of_staying_pods(raft) {
            match need {
                StayingPodNeed::Membership { change, why } => {
                    plan.step = self.leader_request(change, why)
                }
                StayingPodNeed::Time { wait_reason } => plan.record_wait_reason(wait_reason),
            }
            return size;
        }
        if let Some((change, why)) = self.transfer_from_fenced_leader(raft) {
            plan.step = self.leader_request(change, why);
            return size;
        }
        if let Some(id) = self.member_to_remove(raft) {
            self.remove_member(raft, id, plan);
            return size;
        }

        // The membership is settled, so one pod may be started or stopped.
        match size.cmp(&self.desired_size) {
            std::cmp::Ordering::Less => size + 1,
            std::cmp::Ordering::Greater => size - 1,
            std::cmp::Ordering::Equal => size,
        }
    }

    /// Checks whether the pods that stay in a dledger group are prepared for a change of the
    /// group's size. Returns what the first unprepared pod needs: either to be added as a Raft
    /// member, or more time. Returns `None` if all staying pods are prepared.
    ///
    /// A pod that responds but is not a member is added even if the size does not change.
    fn first_need_of_staying_pods(&self, raft: &ObservedRaftGroup) -> Option<StayingPodNeed> {
        let name = &self.group.name;
        let is_growing = self.current_size < self.desired_size;
        let is_shrinking = self.current_size > self.desired_size;

        // When the group shrinks, its last pod is the next to be removed, and may already have left
        // the Raft group. Skip that pod, or the loop below would add it as a member again.
        let staying_count = if is_shrinking {
            self.current_size - 1
        } else {
            self.current_size
        };
        for ordinal in 0..staying_count {
            let Some(broker) = self.group.broker(ordinal) else {
                continue;
            };

            let id = names::member_id(ordinal);
            let responds = self
                .observed
                .pod(&broker.pod)
                .is_some_and(|pod| pod.server.is_some() && !pod.terminating);
            if responds && !raft.members.contains(&id) {
                let address = raft_address(self.cluster, self.group.group, ordinal);
                let change = PlannedMembershipChange::Add { id, address };
                let why = format!("{} joins", broker.pod);
                return Some(StayingPodNeed::Membership { change, why });
            }

            // The group grows only when all existing brokers are in sync.
            if is_growing && broker.in_sync != Some(true) {
                // The leader reports a lag only for brokers that are members.
                let is_member = broker.lag_bytes.is_some();
                let condition = if is_member {
                    "has caught up"
                } else {
                    "is a member"
                };
                let wait_reason = format!("{name} grows further when {} {condition}", broker.pod);
                return Some(StayingPodNeed::Time { wait_reason });
            }

            // A change of the size affects the majority, so it waits until all staying members are
            // voters.
            if (is_growing || is_shrinking) && broker.voter != Some(true) {
                let wait_reason = format!("{name} changes further when {} votes", broker.pod);
                return Some(StayingPodNeed::Time { wait_reason });
            }
        }
        None
    }

    /// If the leader is fenced, returns a step that transfers the leadership, together with the
    /// reason for the transfer. The new leader must be an active voter that is not fenced. Returns
    /// `None` if there is no such voter.
    fn transfer_from_fenced_leader(
        &self,
        raft: &ObservedRaftGroup,
    ) -> Option<(PlannedMembershipChange, String)> {
        let is_fenced = |id: &str| {
            let pod = names::member_ordinal(id).map(|ordinal| self.pod(ordinal));
            pod.is_some_and(|pod| self.cluster.broker.fenced.contains(&pod))
        };
        if !is_fenced(&raft.leader_id) {
            return None;
        }

        let successor = raft.active.iter().find(|id| !is_fenced(id))?;
        let change = PlannedMembershipChange::Transfer {
            to: successor.clone(),
        };
        Some((change, format!("{} is fenced", raft.leader_id)))
    }

    /// Returns the id of the member that has to leave the group next, if any.
    fn member_to_remove(&self, raft: &ObservedRaftGroup) -> Option<String> {
        // An interrupted removal may have left a member without a pod.
        let stray_member = raft.members.iter().find(|id| {
            names::member_ordinal(id).is_none_or(|ordinal| ordinal >= self.current_size)
        });
        if let Some(id) = stray_member {
            return Some(id.clone());
        }

        if self.current_size <= self.desired_size {
            return None;
        }
        let last_member = names::member_id(self.current_size - 1);
        raft.members.contains(&last_member).then_some(last_member)
    }

    /// Plans the removal of a member if the `SafetyGate` allows it. If the member is the leader,
    /// plans a transfer of its leadership first.
    fn remove_member(
        &self,
        raft: &ObservedRaftGroup,
        id: String,
        plan: &mut BrokerGroupResizePlan,
    ) {
        if let Err(blocker) = self.check(GatedStep::RemoveMember(&self.group, &id)) {
            plan.refusals.push(RejectedSpecChange {
                reason: RefusalReason::QuorumAtRisk,
                message: blocker.why,
            });
            return;
        }

        plan.step = if raft.leader_id == id {
            let successor = raft.active.iter().find(|voter| **voter != id);
            let to = successor.cloned().unwrap_or_default();
            let why = format!(
                "{id} of {} is the leader and will be removed",
                self.group.name
            );
            self.leader_request(PlannedMembershipChange::Transfer { to }, why)
        } else {
            let members = protocol::wording::plural(self.desired_size, "member");
            let why = format!("the spec asks for {members}");
            self.leader_request(PlannedMembershipChange::Remove { id }, why)
        };
    }

    /// Returns the step that asks the leader to make `change`, or `None` if the leader's pod is
    /// unknown.
    fn leader_request(
        &self,
        change: PlannedMembershipChange,
        why: String,
    ) -> Option<PlannedMembershipStep> {
        Some(PlannedMembershipStep {
            group: self.group.name.clone(),
            leader: self.group.master.clone()?,
            change,
            why,
        })
    }
}

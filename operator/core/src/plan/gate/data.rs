//! The safety gate's rules that protect data. The operator never deletes data that is still needed.
//! It also never bases a deletion on a stale report, or on a report about another object.

use super::{SafetyGate, StepBlocker, StepRisk};
use crate::api::{BrokerStatusRole, VolumeRetentionPolicy};
use crate::build::{
    ANNOTATION_REBUILD, CLAIM, ClusterComponent, PERM_READ_ONLY, PERMISSION, REBUILD_ACCEPT_LOSS,
};
use crate::names;
use crate::plan::group::ObservedBrokerGroup;
use crate::plan::scaling::lost::{self, LostBrokerGroupEntry, MIN_ABSENCE_SECONDS};
use crate::plan::scaling::{readers, recorded_close_reason, remaining_backlog};
use crate::plan::update::build_effective;
use crate::plan::{
    DesiredPod, ObservedPod, PodAvailability, check_healthy, claim_class, desired_pods, failover,
    outdated, target_revision,
};
use crate::validate::{BrokerGroupCloseReason, FailoverStage};

fn claim_deletion_message(pod: &str) -> String {
    format!("the claim {CLAIM}-{pod} is being deleted")
}

/// Checks that the brokers with these ordinals have caught up. The reason in the error is worded as
/// a condition to wait for, as in [`SafetyGate::can_spare_slave`].
fn have_caught_up(group: &ObservedBrokerGroup, ordinals: &[i32]) -> Result<(), StepBlocker> {
    match group.first_lagging_pod(ordinals) {
        Some(lagging_pod) => StepRisk::LastCopy.waits(format!("{lagging_pod} has caught up")),
        None => Ok(()),
    }
}

impl SafetyGate<'_> {
    /// Checks that a group is drained: none of its brokers accepts messages, no message has arrived
    /// for a while, and all messages have been consumed.
    ///
    /// The number of unread messages comes from the group's master. That number is trusted only if
    /// no slave has messages that the master lacks, and if the master knows all consumer groups
    /// that read its topics.
    pub(super) fn is_drained(&self, group: i32) -> Result<(), StepBlocker> {
        let is_writable_member = |pod: &&ObservedPod| {
            let accepts_messages = pod.server.as_ref().is_some_and(|server| {
                server
                    .values
                    .get(PERMISSION)
                    .is_none_or(|permission| permission != PERM_READ_ONLY)
            });
            names::group_of(&pod.name) == Some(group) && accepts_messages
        };
        if let Some(writable_pod) = self.observed.pods.iter().find(is_writable_member) {
            return StepRisk::LastCopy.waits(format!("{} still takes messages", writable_pod.name));
        }

        if let Some(slave) = self.diverged_slave(group) {
            return StepRisk::LastCopy.waits(format!(
                "{slave} is not in sync, and may have messages that its master lacks"
            ));
        }
        let unknown_consumer_groups =
            readers::missing_readers_of_group(self.cluster, self.inventories(), group);
        if !unknown_consumer_groups.is_empty() {
            return StepRisk::LastCopy.waits(format!(
                "{} does not know all consumer groups that read its topics yet",
                self.name(group)
            ));
        }

        match remaining_backlog(self.cluster, self.observed, group) {
            None => StepRisk::LastCopy.waits(format!(
                "the master of {} does not report its unread messages",
                self.name(group)
            )),
            Some(backlog) if backlog.is_quiet() && backlog.messages() == 0 => Ok(()),
            Some(_) => StepRisk::UnreadMessages.waits("it may have unread messages"),
        }
    }

    /// Returns the pod of a slave that may have messages which its fixed-role master lacks. That
    /// happens when the master starts a new log on an empty volume, and its slaves refuse to follow
    /// it.
    fn diverged_slave(&self, group: i32) -> Option<&str> {
        if self.cluster.elects_master(group) {
            return None;
        }

        let mut slaves = self.group(group)?.brokers.iter().skip(1);
        let slave = slaves.find(|slave| {
            slave.in_sync == Some(false)
                && self.observed.has_used_volume(&slave.pod)
                && !self.observed.pod(&slave.pod).is_some_and(|pod| pod.ignored)
        })?;
        Some(slave.pod.as_str())
    }

    /// Checks that a group has never accepted messages. If the group's master is running, it must
    /// also report that it has no messages.
    pub(super) fn was_never_open(&self, group: i32) -> Result<(), StepBlocker> {
        let cluster = self.cluster;
        let observed = self.observed;
        if recorded_close_reason(cluster, observed, group) == Some(BrokerGroupCloseReason::New)
            && remaining_backlog(cluster, observed, group)
                .is_none_or(|backlog| backlog.messages() == 0)
        {
            return Ok(());
        }
        StepRisk::UnreadMessages.waits("it may have unread messages")
    }

    /// Checks that the user has declared the group lost during its current outage, and that the
    /// group's master has been absent for longer than a restart takes.
    pub(super) fn is_given_up(&self, group: i32) -> Result<(), StepBlocker> {
        let cluster = self.cluster;
        let observed = self.observed;
        let is_gone = lost::absent_since(cluster, observed, group).is_some_and(|since| {
            observed.now.duration_since(since).as_secs() >= MIN_ABSENCE_SECONDS
        });
        if is_gone && lost::entry(cluster, observed, group) == LostBrokerGroupEntry::Current {
            return Ok(());
        }
        StepRisk::UnreadMessages.waits("it has not been declared lost")
    }

    /// Checks that the broker with the highest ordinal can be removed from a group. The remaining
    /// brokers must have every message, and the master must not depend on the removed broker.
    ///
    /// The reason in the error is worded as a condition. It completes a sentence of the form "the
    /// pod is removed when ...".
    pub(super) fn can_spare_slave(&self, group: &ObservedBrokerGroup) -> Result<(), StepBlocker> {
        let Some(failover) = &group.failover else {
            return self.can_spare_fixed_slave(group);
        };

        let staying_ordinals = Vec::from_iter(0..self.cluster.broker.replicas_per_group);
        have_caught_up(group, &staying_ordinals)?;

        let master_ordinal = group.master.as_deref().and_then(names::ordinal_of);
        if master_ordinal.is_some_and(|ordinal| !staying_ordinals.contains(&ordinal)) {
            return StepRisk::LastWritableQueue.waits("one of the remaining brokers is the master");
        }
        if !failover.has_controller {
            return StepRisk::Quorum.waits("the master reaches a majority of the name servers");
        }
        Ok(())
    }

    /// Implements [`Self::can_spare_slave`] for a group with fixed roles. The master must be ready
    /// and run with the settings of the current spec. No message may exist only on a slave that is
    /// to be removed.
    ///
    /// The reason in the error names the condition that is not met yet, such as "the master is
    /// ready".
    fn can_spare_fixed_slave(&self, group: &ObservedBrokerGroup) -> Result<(), StepBlocker> {
        let cluster = self.cluster;
        let observed = self.observed;
        let stateful_set = names::broker_group(&cluster.name, group.group);
        let master_name = names::broker_pod(&cluster.name, group.group, 0);

        // The master's pod must exist, and its StatefulSet must have a target revision. That
        // revision is known once Kubernetes has processed the StatefulSet's last change, and is
        // needed below to tell whether the master has its new settings.
        let master_pod = observed.pod(&master_name).filter(|pod| !pod.terminating);
        let Some((master_pod, revision)) =
            master_pod.zip(target_revision(observed.stateful_set(&stateful_set)))
        else {
            return StepRisk::LastCopy.waits(format!("{master_name} is running"));
        };

        // With its old settings, the master may still wait for a slave to acknowledge each message.
        let (desired_objects, _) = build_effective(cluster, observed);
        let has_new_settings = master_pod.server.is_some()
            && outdated(&desired_objects, master_pod, &revision).is_none();
        if !has_new_settings {
            let why = format!("{master_name} runs with its new settings");
            return StepRisk::LastWritableQueue.waits(why);
        }

        // A master that has lost its volume copies the log from a slave before it becomes ready.
        if !master_pod.ready {
            return StepRisk::LastCopy.waits(format!("{master_name} is ready"));
        }

        // The slaves that remain must have caught up with the master.
        //
        // If no slave remains, check the slaves that are to be removed instead, but only those that
        // run without being ready. Such a slave does not follow the master, and may have the only
        // copy of some messages.
        let desired_size = cluster.broker.replicas_per_group;
        let runs_without_following = |ordinal: &i32| {
            let pod = observed.pod(&names::broker_pod(&cluster.name, group.group, *ordinal));
            pod.is_some_and(|pod| pod.server.is_some() && !pod.ready && !pod.ignored)
        };
        let mut slaves_to_check = Vec::from_iter(1..desired_size);
        if desired_size == 1 {
            slaves_to_check
                .extend((1..cluster.broker.replicas(group.group)).filter(runs_without_following));
        }
        have_caught_up(group, &slaves_to_check)
    }

    /// While failover is being turned off, checks that the group's first broker is the master
    /// before another broker gets the fixed role of a slave. Otherwise the broker that becomes a
    /// slave might be the one with the latest messages.
    pub(super) fn keeps_last_master(&self, desired: &DesiredPod) -> Result<(), StepBlocker> {
        let first_broker = names::broker_pod(&self.cluster.name, desired.group, 0);
        if self.cluster.failover.stage(desired.group) == FailoverStage::Leaving
            && self
                .group(desired.group)
                .is_none_or(|group| group.master.as_ref() != Some(&first_broker))
        {
            return StepRisk::LastCopy.waits(format!("{first_broker} is not the master"));
        }
        Ok(())
    }

    /// Describes what is lost if the volume of a stranded pod is deleted. Returns `None` if the pod
    /// is a name server, or if its group has a ready master, because that master has every message.
    pub(in crate::plan) fn loss_with_volume(&self, desired: &DesiredPod) -> Option<String> {
        if desired.component != ClusterComponent::Broker {
            return None;
        }
        let group = self.group(desired.group)?;
        let master = group.master.as_ref().and_then(|pod| self.observed.pod(pod));
        if master.is_some_and(|pod| pod.ready) {
            return None;
        }

        let mut pods = group.brokers.iter().map(|b| self.observed.pod(&b.pod));
        let lost_messages = if pods.all(|pod| pod.is_some_and(ObservedPod::is_stranded)) {
            "all its messages"
        } else {
            "the messages that its other brokers lack"
        };
        Some(format!("{} loses {lost_messages}", group.name))
    }

    /// Checks that every message on an unreachable volume has a copy elsewhere, or that the user
    /// accepts the loss.
    pub(super) fn is_loss_accepted(
        &self,
        desired: &DesiredPod,
        pod: &ObservedPod,
    ) -> Result<(), StepBlocker> {
        if pod.accepts_loss {
            return Ok(());
        }
        match self.loss_with_volume(desired) {
            Some(loss) => StepRisk::LastCopy.waits(format!(
                "{loss}; set {ANNOTATION_REBUILD}={REBUILD_ACCEPT_LOSS} to accept that"
            )),
            None => Ok(()),
        }
    }

    /// Checks that stopping a pod does not delete a volume that is still needed. A claim that is
    /// being deleted disappears as soon as its pod stops. So the pod of such a claim may stop only
    /// if it could safely start with an empty volume.
    pub(super) fn keeps_claim(&self, desired: &DesiredPod) -> Result<(), StepBlocker> {
        let Some((pod, _)) = self.observed.claim_holder(&desired.pod) else {
            return Ok(());
        };
        self.can_spare_volume(desired, pod).or_else(|blocker| {
            StepRisk::LastCopy.waits(format!(
                "the claim {CLAIM}-{} is being deleted, and its pod is left running to keep it: {}",
                pod.name, blocker.why
            ))
        })
    }

    /// Checks that no pod of a StatefulSet keeps a terminating claim alive. While such a claim
    /// exists, the other pods may not stop either, because they hold the only copies that will
    /// remain.
    pub(super) fn keeps_claims(&self, set: &str) -> Result<(), StepBlocker> {
        let mut pods = self.observed.claims.keys();
        pods.find(|pod| self.observed.claim_holder(pod).is_some() && names::is_pod_of(pod, set))
            .map_or(Ok(()), |pod| {
                StepRisk::LastCopy.waits(claim_deletion_message(pod))
            })
    }

    /// Checks that removing a group deletes its claims only if `storage.whenScaled` says so.
    pub(super) fn keeps_retained_claims(&self, group: i32) -> Result<(), StepBlocker> {
        match self.cluster.broker.storage.when_scaled {
            VolumeRetentionPolicy::Delete => Ok(()),
            VolumeRetentionPolicy::Retain => {
                self.keeps_claims(&names::broker_group(&self.cluster.name, group))
            }
        }
    }

    /// Checks that the group loses neither a message nor its majority if the volume of this pod is
    /// deleted.
    pub(super) fn can_spare_volume(
        &self,
        desired: &DesiredPod,
        pod: &ObservedPod,
    ) -> Result<(), StepBlocker> {
        if self.observed.is_truncated_copy(self.cluster, &pod.name) {
            return Ok(());
        }
        self.has_other_copies(desired, pod, false)?;
        self.keeps_quorum(desired, pod)
    }

    /// Checks that a pod's volume can be replaced by a new volume that has the storage class of the
    /// pod's pool.
    ///
    /// The rules are those of [`Self::can_spare_volume`], except that the pod may be a master if it
    /// can first hand its role over to another broker.
    pub(super) fn can_replace_volume(
        &self,
        desired: &DesiredPod,
        pod: &ObservedPod,
    ) -> Result<(), StepBlocker> {
        let cluster = self.cluster;
        let observed = self.observed;
        let set = &desired.stateful_set;

        // The StatefulSet's claim template must already have the pool's storage class. Otherwise
        // the new volume would be created with the old class again.
        let templates = observed
            .stateful_set(set)
            .and_then(|set| set.spec.as_ref()?.volume_claim_templates.as_deref());
        let pool = cluster.broker.pool(desired.group);
        let template_class = templates.map(claim_class);
        let desired_class = pool.storage_class_name.as_ref();
        if template_class != Some(desired_class) {
            return StepRisk::LastCopy
                .waits(format!("{set} does not have its new claim template yet"));
        }

        // A claim that has never had a volume holds no messages.
        if observed.has_unbound_claim(&pod.name) {
            return Ok(());
        }

        let hands_over = cluster.elects_master(desired.group)
            && self
                .group(desired.group)
                .is_some_and(|group| failover::successor(cluster, observed, group).is_some());
        self.has_other_copies(desired, pod, hands_over)?;
        self.keeps_quorum(desired, pod)
    }

    /// Checks that the messages on the volume of `pod` have other copies: all other brokers of its
    /// group must be healthy and have every message, on volumes that are not being deleted. An
    /// unhealthy pod outside the group can also fail the check; see [`Self::need_not_wait_for`].
    ///
    /// `hands_over` says whether another broker takes over the master role before the volume is
    /// deleted. Only then may `pod` be the master.
    fn has_other_copies(
        &self,
        desired: &DesiredPod,
        pod: &ObservedPod,
        hands_over: bool,
    ) -> Result<(), StepBlocker> {
        let risk = StepRisk::LastCopy;
        let group = match self.group(desired.group) {
            Some(group) if desired.component == ClusterComponent::Broker => group,
            _ => return risk.waits("a name server copies nothing from others"),
        };
        let group_name = &group.name;
        if group.brokers.len() < 2 {
            return risk.waits(format!(
                "it has the only copy of the messages of {group_name}"
            ));
        }

        let role = group.broker(desired.ordinal).and_then(|broker| broker.role);
        if role == Some(BrokerStatusRole::Master) && !hands_over {
            return risk.waits(self.why_master_keeps_volume(desired, group));
        }

        for other in desired_pods(self.cluster) {
            if other.pod == desired.pod {
                continue;
            }
            if other.component == ClusterComponent::Broker && other.group == desired.group {
                self.has_full_copy(&other, group)?;
            } else {
                self.need_not_wait_for(&other, pod)?;
            }
        }
        Ok(())
    }

    /// Explains why the volume of a master cannot be deleted, and what the user can do about it, if
    /// anything.
    fn why_master_keeps_volume(&self, master: &DesiredPod, group: &ObservedBrokerGroup) -> String {
        let name = &group.name;
        let pod = &master.pod;
        let spec = &self.cluster.broker;
        let are_successors_fenced = group
            .brokers
            .iter()
            .filter(|broker| broker.pod != *pod && broker.ordinal < spec.replicas_per_group)
            .all(|broker| spec.fenced.contains(&broker.pod));

        if self.cluster.elects_master(master.group) && are_successors_fenced {
            format!(
                "it is the master of {name}, and all brokers that could take over are fenced: take a broker out of spec.broker.fenced"
            )
        } else if group.raft.is_some() {
            format!(
                "it is the leader of {name}; `kubectl rocket drain {pod}` hands the leadership over"
            )
        } else if group.failover.is_some() {
            format!(
                "it is the master of {name}; `kubectl rocket drain {pod}` lets a slave take over"
            )
        } else {
            format!("it is the master of {name}, from which the others copy")
        }
    }

    /// Checks that a broker is healthy and has caught up, and that its claim is not being deleted.
    fn has_full_copy(
        &self,
        broker: &DesiredPod,
        group: &ObservedBrokerGroup,
    ) -> Result<(), StepBlocker> {
        let risk = StepRisk::LastCopy;
        if let Err(unhealthy) = check_healthy(self.observed, broker, Some(group)) {
            return risk.waits(unhealthy.why);
        }
        if let Some(lagging_pod) = group.first_lagging_pod(&[broker.ordinal]) {
            return risk.waits(format!("{lagging_pod} has not caught up"));
        }
        if self.observed.claim_holder(&broker.pod).is_some() {
            return risk.waits(claim_deletion_message(&broker.pod));
        }
        Ok(())
    }

    /// Checks that the volume of `pod` can be deleted without waiting for `other`. `other` is a
    /// name server, or a broker of another group.
    fn need_not_wait_for(&self, other: &DesiredPod, pod: &ObservedPod) -> Result<(), StepBlocker> {
        let other_group = match other.component {
            ClusterComponent::Broker => self.group(other.group),
            _ => None,
        };
        let Err(unhealthy) = check_healthy(self.observed, other, other_group) else {
            return Ok(());
        };
        if self
            .observed
            .pod(&other.pod)
            .is_some_and(|other_pod| other_pod.ignored)
        {
            return Ok(());
        }

        // If `pod` is not ready itself, it waits only for pods that are missing or stopping.
        // Otherwise broken brokers would wait for each other forever, for example after a disk with
        // several volumes was lost.
        if !pod.ready && unhealthy.availability != PodAvailability::Absent {
            return Ok(());
        }
        StepRisk::LastCopy.waits(unhealthy.why)
    }
}

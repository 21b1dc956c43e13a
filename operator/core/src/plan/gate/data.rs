//! The safety gate's rules that protect data. The operator never deletes data that is still needed.
//! The operator also never bases a deletion on a stale report, or on a report about a different
//! object than the one to be deleted.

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

/// Checks that the brokers with these ordinals have caught up with their master. The error's text
/// names the event to wait for, such as "POD has caught up", because it completes the sentence "the
/// pod is removed when ...". See [`SafetyGate::check_can_spare_slave`].
fn check_have_caught_up(group: &ObservedBrokerGroup, ordinals: &[i32]) -> Result<(), StepBlocker> {
    match group.first_lagging_pod(ordinals) {
        Some(lagging_pod) => {
            StepRisk::LastCopy.block_for_now(format!("{lagging_pod} has caught up"))
        }
        None => Ok(()),
    }
}

impl SafetyGate<'_> {
    /// Checks that a broker group is *drained*: none of its brokers accepts messages, no message
    /// has arrived for a while, and all messages have been consumed.
    ///
    /// The number of unread messages comes from the group's master. That number is trusted only on
    /// two conditions: no slave has messages that the master lacks, and the master knows all
    /// consumer groups that read its topics.
    ///
    /// If only unread or recent messages are in the way, the error has the risk
    /// [`StepRisk::UnreadMessages`]. All other errors have the risk [`StepRisk::LastCopy`].
    pub(super) fn check_is_drained(&self, group: i32) -> Result<(), StepBlocker> {
        // Every broker that responds must be read-only.
        let is_writable_member = |pod: &&ObservedPod| {
            let accepts_messages = pod.server.as_ref().is_some_and(|server| {
                let permission = server.values.get(PERMISSION);
                let is_read_only =
                    permission.is_some_and(|permission| permission == PERM_READ_ONLY);
                !is_read_only
            });
            names::group_of(&pod.name) == Some(group) && accepts_messages
        };
        if let Some(writable_pod) = self.observed.pods.iter().find(is_writable_member) {
            return StepRisk::LastCopy
                .block_for_now(format!("{} still takes messages", writable_pod.name));
        }

        // Check the two conditions on which the master's count of unread messages can be trusted.
        if let Some(slave) = self.diverged_slave(group) {
            return StepRisk::LastCopy.block_for_now(format!(
                "{slave} is not in sync, and may have messages that its master lacks"
            ));
        }
        let unknown_consumer_groups =
            readers::missing_readers_of_group(self.cluster, self.inventories(), group);
        if !unknown_consumer_groups.is_empty() {
            return StepRisk::LastCopy.block_for_now(format!(
                "{} does not know all consumer groups that read its topics yet",
                self.name(group)
            ));
        }

        // The master must report that all messages are consumed, and that none has arrived
        // recently.
        match remaining_backlog(self.cluster, self.observed, group) {
            None => StepRisk::LastCopy.block_for_now(format!(
                "the master of {} does not report its unread messages",
                self.name(group)
            )),
            Some(backlog) if backlog.is_quiet() && backlog.messages() == 0 => Ok(()),
            Some(_) => StepRisk::UnreadMessages.block_for_now("it may have unread messages"),
        }
    }

    /// In a group with fixed roles, returns the pod of a slave that may have messages which the
    /// master lacks. A slave diverges like this when the master starts a new log on an empty
    /// volume, and the slave refuses to replicate the new log.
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
    pub(super) fn check_was_never_open(&self, group: i32) -> Result<(), StepBlocker> {
        let cluster = self.cluster;
        let observed = self.observed;
        if recorded_close_reason(cluster, observed, group) == Some(BrokerGroupCloseReason::New)
            && remaining_backlog(cluster, observed, group)
                .is_none_or(|backlog| backlog.messages() == 0)
        {
            return Ok(());
        }
        StepRisk::UnreadMessages.block_for_now("it may have unread messages")
    }

    /// Checks that the user has declared the broker group lost during the group's current outage.
    /// Also checks that the group's master has been absent for longer than a restart takes.
    pub(super) fn check_is_given_up(&self, group: i32) -> Result<(), StepBlocker> {
        let cluster = self.cluster;
        let observed = self.observed;
        let is_gone = lost::absent_since(cluster, observed, group).is_some_and(|since| {
            observed.now.duration_since(since).as_secs() >= MIN_ABSENCE_SECONDS
        });
        if is_gone && lost::entry(cluster, observed, group) == LostBrokerGroupEntry::Current {
            return Ok(());
        }
        StepRisk::UnreadMessages.block_for_now("it has not been declared lost")
    }

    /// Checks that the broker with the highest ordinal can be removed from a group. The remaining
    /// brokers must have every message, and the master must not depend on the removed broker.
    ///
    /// The reason in the error is worded as a condition. It completes a sentence of the form "the
    /// pod is removed when ...".
    pub(super) fn check_can_spare_slave(
        &self,
        group: &ObservedBrokerGroup,
    ) -> Result<(), StepBlocker> {
        let Some(failover) = &group.failover else {
            return self.check_can_spare_fixed_slave(group);
        };

        let staying_ordinals = Vec::from_iter(0..self.cluster.broker.replicas_per_group);
        check_have_caught_up(group, &staying_ordinals)?;

        let master_ordinal = group.master.as_deref().and_then(names::ordinal_of);
        if master_ordinal.is_some_and(|ordinal| !staying_ordinals.contains(&ordinal)) {
            return StepRisk::LastWritableQueue
                .block_for_now("one of the remaining brokers is the master");
        }
        if !failover.has_controller {
            return StepRisk::Quorum
                .block_for_now("the master reaches a majority of the name servers");
        }
        Ok(())
    }

    /// Checks that a slave can be removed from a group with fixed roles; see
    /// [`Self::check_can_spare_slave`]. The master must be ready and run with the settings of the
    /// current spec. No message may exist only on a slave that is to be removed.
    ///
    /// The text of each error completes the sentence "wait until ...". So "the master is ready" is
    /// the error for a master that is *not* ready yet.
    fn check_can_spare_fixed_slave(&self, group: &ObservedBrokerGroup) -> Result<(), StepBlocker> {
        let cluster = self.cluster;
        let observed = self.observed;
        let stateful_set = names::broker_group(&cluster.name, group.group);
        let master_name = names::broker_pod(&cluster.name, group.group, 0);

        let Some(master_pod) = observed.pod(&master_name).filter(|pod| !pod.terminating) else {
            return StepRisk::LastCopy.block_for_now(format!("{master_name} is running"));
        };
        // The revision that the master should run is unknown until Kubernetes has processed the
        // StatefulSet's last change. While the revision is unknown, the master may be about to
        // restart, so treat the master as not running.
        let Some(revision) = target_revision(observed.stateful_set(&stateful_set)) else {
            return StepRisk::LastCopy.block_for_now(format!("{master_name} is running"));
        };

        // With its old settings, the master may still wait for a slave to acknowledge each message.
        let (desired_objects, _) = build_effective(cluster, observed);
        let has_new_settings = master_pod.server.is_some()
            && outdated(&desired_objects, master_pod, &revision).is_none();
        if !has_new_settings {
            let why = format!("{master_name} runs with its new settings");
            return StepRisk::LastWritableQueue.block_for_now(why);
        }

        // A master that has lost its volume copies the log from a slave before it becomes ready.
        if !master_pod.ready {
            return StepRisk::LastCopy.block_for_now(format!("{master_name} is ready"));
        }

        check_have_caught_up(group, &self.slaves_that_must_catch_up(group.group))
    }

    /// Returns the ordinals of the slaves that must have caught up with the master (ordinal 0)
    /// before a group with fixed roles shrinks.
    fn slaves_that_must_catch_up(&self, group: i32) -> Vec<i32> {
        let cluster = self.cluster;
        let desired_size = cluster.broker.replicas_per_group;

        // If some slaves remain, it is enough that these have every message.
        if desired_size != 1 {
            return Vec::from_iter(1..desired_size);
        }

        // The group shrinks to its master alone, so the master must have every message. A ready
        // slave follows the master, and has nothing that the master lacks. A slave that is running
        // but not ready may have the only copy of some messages. So return these unready slaves,
        // except those that the user has marked as ignored.
        let runs_without_following = |ordinal: &i32| {
            let pod = self
                .observed
                .pod(&names::broker_pod(&cluster.name, group, *ordinal));
            pod.is_some_and(|pod| pod.server.is_some() && !pod.ready && !pod.ignored)
        };
        let removed_slaves = 1..cluster.broker.replicas(group);
        Vec::from_iter(removed_slaves.filter(runs_without_following))
    }

    /// Checks that a broker may get the fixed role of a slave while failover is being turned off.
    /// This is allowed only if the group's first broker is already the master. Otherwise the broker
    /// that becomes a slave might be the one with the latest messages.
    pub(super) fn check_keeps_last_master(&self, desired: &DesiredPod) -> Result<(), StepBlocker> {
        let first_broker = names::broker_pod(&self.cluster.name, desired.group, 0);
        if self.cluster.failover.stage(desired.group) == FailoverStage::Leaving
            && self
                .group(desired.group)
                .is_none_or(|group| group.master.as_ref() != Some(&first_broker))
        {
            return StepRisk::LastCopy.block_for_now(format!("{first_broker} is not the master"));
        }
        Ok(())
    }

    /// Describes what is lost if the volume of a stranded pod is deleted. A pod is stranded if it
    /// cannot be scheduled on the node that has its volume.
    ///
    /// Returns `None` if nothing is lost. That is the case for a name server, and for a broker
    /// whose group has a ready master, because a ready master has every message.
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
    pub(super) fn check_loss_is_accepted(
        &self,
        desired: &DesiredPod,
        pod: &ObservedPod,
    ) -> Result<(), StepBlocker> {
        if pod.accepts_loss {
            return Ok(());
        }
        match self.loss_with_volume(desired) {
            Some(loss) => StepRisk::LastCopy.block_for_now(format!(
                "{loss}; set {ANNOTATION_REBUILD}={REBUILD_ACCEPT_LOSS} to accept that"
            )),
            None => Ok(()),
        }
    }

    /// Checks that stopping a pod does not delete a volume that is still needed. A terminating
    /// volume claim disappears as soon as its pod stops. So a pod with a terminating claim may stop
    /// only if the pod could safely start again with an empty volume.
    pub(super) fn check_stop_keeps_volume(&self, desired: &DesiredPod) -> Result<(), StepBlocker> {
        let Some((pod, _)) = self.observed.holder_of_terminating_claim(&desired.pod) else {
            return Ok(());
        };
        self.check_can_spare_volume(desired, pod)
            .or_else(|blocker| {
                StepRisk::LastCopy.block_for_now(format!(
                "the claim {CLAIM}-{} is being deleted, and its pod is left running to keep it: {}",
                pod.name, blocker.why
            ))
            })
    }

    /// Checks that no pod of the StatefulSet `set` still uses a terminating volume claim. While
    /// such a claim exists, no pod of the StatefulSet may stop, because the other pods will hold
    /// the only copies of the data once the claim is gone.
    pub(super) fn check_no_claim_is_being_deleted(&self, set: &str) -> Result<(), StepBlocker> {
        let mut pods = self.observed.claims.keys();
        pods.find(|pod| {
            self.observed.holder_of_terminating_claim(pod).is_some() && names::is_pod_of(pod, set)
        })
        .map_or(Ok(()), |pod| {
            StepRisk::LastCopy.block_for_now(claim_deletion_message(pod))
        })
    }

    /// Checks that removing a broker group does not delete the group's volume claims, unless
    /// `storage.whenScaled` is `Delete`.
    pub(super) fn check_keeps_retained_claims(&self, group: i32) -> Result<(), StepBlocker> {
        match self.cluster.broker.storage.when_scaled {
            VolumeRetentionPolicy::Delete => Ok(()),
            VolumeRetentionPolicy::Retain => self
                .check_no_claim_is_being_deleted(&names::broker_group(&self.cluster.name, group)),
        }
    }

    /// Checks that the volume of this pod can be deleted. The pod's group must not lose any
    /// message, and must keep its quorum.
    pub(super) fn check_can_spare_volume(
        &self,
        desired: &DesiredPod,
        pod: &ObservedPod,
    ) -> Result<(), StepBlocker> {
        // During a migration, the old master has every message of a partial copy of its log.
        if self
            .observed
            .is_partial_copy_of_source(self.cluster, &pod.name)
        {
            return Ok(());
        }

        let can_hand_over_master_role = false;
        self.check_other_copies(desired, pod, can_hand_over_master_role)?;
        self.check_keeps_quorum(desired, pod)
    }

    /// Checks that a pod's volume can be replaced by a new volume that has the storage class of the
    /// pod's pool.
    ///
    /// As in [`Self::check_can_spare_volume`], the pod's group must lose no message, and must keep
    /// its quorum. This check differs in that the pod may be the master, if it can first hand its
    /// role over to another broker.
    pub(super) fn check_can_replace_volume(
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
        let has_new_template = templates
            .is_some_and(|templates| claim_class(templates) == pool.storage_class_name.as_ref());
        if !has_new_template {
            return StepRisk::LastCopy
                .block_for_now(format!("{set} does not have its new claim template yet"));
        }

        // A claim that has never had a volume holds no messages.
        if observed.has_unbound_claim(&pod.name) {
            return Ok(());
        }

        let can_hand_over_master_role = cluster.elects_master(desired.group)
            && self
                .group(desired.group)
                .is_some_and(|group| failover::successor(cluster, observed, group).is_some());
        self.check_other_copies(desired, pod, can_hand_over_master_role)?;
        self.check_keeps_quorum(desired, pod)
    }

    /// Checks that the messages on the volume of `pod` have other copies. Every other broker of its
    /// group must be healthy, have every message, and have a volume that is not being deleted. An
    /// unhealthy pod outside the group can also fail the check; see
    /// [`Self::check_pod_outside_group`].
    ///
    /// `can_hand_over_master_role` says whether another broker takes over the master role before
    /// the volume is deleted. Only then may `pod` be the master.
    fn check_other_copies(
        &self,
        desired: &DesiredPod,
        pod: &ObservedPod,
        can_hand_over_master_role: bool,
    ) -> Result<(), StepBlocker> {
        let risk = StepRisk::LastCopy;
        let group = match self.group(desired.group) {
            Some(group) if desired.component == ClusterComponent::Broker => group,
            _ => return risk.block_for_now("a name server copies nothing from others"),
        };
        let group_name = &group.name;
        if group.brokers.len() < 2 {
            return risk.block_for_now(format!(
                "it has the only copy of the messages of {group_name}"
            ));
        }

        let role = group.broker(desired.ordinal).and_then(|broker| broker.role);
        if role == Some(BrokerStatusRole::Master) && !can_hand_over_master_role {
            return risk.block_for_now(self.why_master_keeps_volume(desired, group));
        }

        for other in desired_pods(self.cluster) {
            if other.pod == desired.pod {
                continue;
            }
            if other.component == ClusterComponent::Broker && other.group == desired.group {
                self.check_has_full_copy(&other, group)?;
            } else {
                self.check_pod_outside_group(&other, pod)?;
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
    fn check_has_full_copy(
        &self,
        broker: &DesiredPod,
        group: &ObservedBrokerGroup,
    ) -> Result<(), StepBlocker> {
        let risk = StepRisk::LastCopy;
        if let Err(unhealthy) = check_healthy(self.observed, broker, Some(group)) {
            return risk.block_for_now(unhealthy.why);
        }
        if let Some(lagging_pod) = group.first_lagging_pod(&[broker.ordinal]) {
            return risk.block_for_now(format!("{lagging_pod} has not caught up"));
        }
        if self
            .observed
            .holder_of_terminating_claim(&broker.pod)
            .is_some()
        {
            return risk.block_for_now(claim_deletion_message(&broker.pod));
        }
        Ok(())
    }

    /// Checks that `other`, a name server or a broker of another group, does not delay the deletion
    /// of the volume of `pod`. The deletion normally waits while `other` is unhealthy.
    fn check_pod_outside_group(
        &self,
        other: &DesiredPod,
        pod: &ObservedPod,
    ) -> Result<(), StepBlocker> {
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

        // `other` is unhealthy. If `pod` is not ready either, the deletion of its volume waits only
        // if `other` is missing or stopping. Otherwise two broken brokers would wait for each other
        // forever, for example after the loss of a disk that held both their volumes.
        if !pod.ready && unhealthy.availability != PodAvailability::Absent {
            return Ok(());
        }
        StepRisk::LastCopy.block_for_now(unhealthy.why)
    }
}

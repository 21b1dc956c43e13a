//! Nothing is deleted that is still needed, and nothing on old or foreign evidence.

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

fn is_being_deleted(pod: &str) -> String {
    format!("the claim {CLAIM}-{pod} is being deleted")
}

impl SafetyGate<'_> {
    /// All brokers of the group take no messages, none has arrived for a while, and all are read.
    pub(super) fn is_drained(&self, group: i32) -> Result<(), StepBlocker> {
        let is_open = |pod: &&ObservedPod| {
            let permission = pod.server.as_ref().map(|s| s.values.get(PERMISSION));
            names::group_of(&pod.name) == Some(group)
                && permission.is_some_and(|now| now.is_none_or(|now| now != PERM_READ_ONLY))
        };
        if let Some(open) = self.observed.pods.iter().find(is_open) {
            return StepRisk::LastCopy.waits(format!("{} still takes messages", open.name));
        }
        // A master on an empty volume has begun a new log, which its slaves refuse.
        let slaves = self
            .group(group)
            .filter(|_| !self.cluster.elects_master(group));
        let mut slaves = slaves.iter().flat_map(|own| own.brokers.iter().skip(1));
        if let Some(slave) = slaves.find(|own| {
            own.in_sync == Some(false)
                && self.observed.has_used_volume(&own.pod)
                && !self.observed.pod(&own.pod).is_some_and(|pod| pod.ignored)
        }) {
            return StepRisk::LastCopy.waits(format!(
                "{} is not in sync, and may have messages that its master lacks",
                slave.pod
            ));
        }
        if !readers::uncounted(self.cluster, self.inventories(), group).is_empty() {
            return StepRisk::LastCopy.waits(format!(
                "{} does not know all consumer groups that read its topics yet",
                self.name(group)
            ));
        }
        match remaining_backlog(self.cluster, self.observed, group) {
            None => StepRisk::LastCopy.waits(format!(
                "the master of {} does not tell what it still has",
                self.name(group)
            )),
            Some(left) if left.is_quiet() && left.messages() == 0 => Ok(()),
            Some(_) => StepRisk::UnreadMessages.waits("it may have unread messages"),
        }
    }

    /// The group has never taken messages, and its master, if it runs, knows of none.
    pub(super) fn was_never_open(&self, group: i32) -> Result<(), StepBlocker> {
        let cluster = self.cluster;
        let observed = self.observed;
        if recorded_close_reason(cluster, observed, group) == Some(BrokerGroupCloseReason::New)
            && remaining_backlog(cluster, observed, group).is_none_or(|left| left.messages() == 0)
        {
            return Ok(());
        }
        StepRisk::UnreadMessages.waits("it may have unread messages")
    }

    /// The user has given up this very loss of the group, and it is more than a restart.
    pub(super) fn is_given_up(&self, group: i32) -> Result<(), StepBlocker> {
        let cluster = self.cluster;
        let observed = self.observed;
        let is_gone = lost::absent_since(cluster, observed, group).is_some_and(|since| {
            observed.now.duration_since(since).as_secs() >= MIN_ABSENCE_SECONDS
        });
        if is_gone && lost::entry(cluster, observed, group) == LostBrokerGroupEntry::Current {
            return Ok(());
        }
        StepRisk::UnreadMessages.waits("it is not given up")
    }

    /// The brokers that stay have everything, and the master does not need this slave. The reason
    /// completes "it goes when".
    pub(super) fn can_spare_slave(&self, group: &ObservedBrokerGroup) -> Result<(), StepBlocker> {
        let cluster = self.cluster;
        let observed = self.observed;
        let caught_up = |staying: &[i32]| match group.first_behind(staying) {
            Some(behind) => StepRisk::LastCopy.waits(format!("{behind} has caught up")),
            None => Ok(()),
        };
        if let Some(failover) = &group.failover {
            let staying = Vec::from_iter(0..cluster.broker.replicas_per_group);
            caught_up(&staying)?;
            let master = group.master.as_deref().and_then(names::ordinal_of);
            return if master.is_some_and(|master| !staying.contains(&master)) {
                StepRisk::LastWritableQueue.waits("a broker that stays is the master")
            } else if failover.has_controller {
                Ok(())
            } else {
                StepRisk::Quorum.waits("the master reaches a majority of the name servers")
            };
        }
        let set = names::broker_group(&cluster.name, group.group);
        let master = names::broker_pod(&cluster.name, group.group, 0);
        let (Some(pod), Some(revision)) = (
            observed.pod(&master).filter(|pod| !pod.terminating),
            target_revision(observed.stateful_set(&set)),
        ) else {
            return StepRisk::LastCopy.waits(format!("{master} is there"));
        };
        // While the master still waits for a copy of each message, its last slave must stay.
        let (objects, _) = build_effective(cluster, observed);
        if pod.server.is_none() || outdated(&objects, pod, &revision).is_some() {
            let why = format!("{master} runs with its new settings");
            return StepRisk::LastWritableQueue.waits(why);
        }
        // After the loss of its volume, it copies the log from a slave before it is ready.
        if !pod.ready {
            return StepRisk::LastCopy.waits(format!("{master} is ready"));
        }
        let staying = cluster.broker.replicas_per_group;
        // If no slave stays, one that runs and does not follow may have the only copy.
        let refuses_master = |ordinal: &i32| {
            let pod = observed.pod(&names::broker_pod(&cluster.name, group.group, *ordinal));
            staying == 1
                && pod.is_some_and(|pod| pod.server.is_some() && !pod.ready && !pod.ignored)
        };
        let leaving = (staying..cluster.broker.replicas(group.group)).filter(refuses_master);
        caught_up(&Vec::from_iter((1..staying).chain(leaving)))
    }

    /// While failover is turned off, a slave gets its fixed role only under the first broker.
    /// Otherwise it may be the one that has the last messages.
    pub(super) fn keeps_last_master(&self, wanted: &DesiredPod) -> Result<(), StepBlocker> {
        let first = names::broker_pod(&self.cluster.name, wanted.group, 0);
        if self.cluster.failover.stage(wanted.group) == FailoverStage::Leaving
            && self
                .group(wanted.group)
                .is_none_or(|group| group.master.as_ref() != Some(&first))
        {
            return StepRisk::LastCopy.waits(format!("{first} is not the master"));
        }
        Ok(())
    }

    /// What is lost with the volume of a stranded pod; `None` if a master has everything.
    pub(in crate::plan) fn loss_with_volume(&self, wanted: &DesiredPod) -> Option<String> {
        let group = self.group(wanted.group);
        let group = group.filter(|_| wanted.component == ClusterComponent::Broker)?;
        let master = group.master.as_ref().and_then(|pod| self.observed.pod(pod));
        if master.is_some_and(|pod| pod.ready) {
            return None;
        }
        let mut pods = group.brokers.iter().map(|b| self.observed.pod(&b.pod));
        let what = if pods.all(|pod| pod.is_some_and(ObservedPod::is_stranded)) {
            "all its messages"
        } else {
            "the messages that its other brokers lack"
        };
        Some(format!("{} loses {what}", group.name))
    }

    /// A volume that is out of reach has nothing of its own, or the user accepts the loss.
    pub(super) fn is_loss_accepted(
        &self,
        wanted: &DesiredPod,
        pod: &ObservedPod,
    ) -> Result<(), StepBlocker> {
        match self.loss_with_volume(wanted).filter(|_| !pod.accepts_loss) {
            Some(loss) => StepRisk::LastCopy.waits(format!(
                "{loss}, which {ANNOTATION_REBUILD}={REBUILD_ACCEPT_LOSS} accepts"
            )),
            None => Ok(()),
        }
    }

    /// A pod that keeps a deleted claim ends only when it could get an empty volume.
    pub(super) fn keeps_claim(&self, wanted: &DesiredPod) -> Result<(), StepBlocker> {
        let Some((pod, _)) = self.observed.claim_holder(&wanted.pod) else {
            return Ok(());
        };
        self.can_spare_volume(wanted, pod).or_else(|blocker| {
            StepRisk::LastCopy.waits(format!(
                "the claim {CLAIM}-{} is being deleted, and its pod is left running to keep it: {}",
                pod.name, blocker.why
            ))
        })
    }

    /// No pod of a StatefulSet keeps a deleted claim. The other pods count, too: they have the
    /// copies that will be left.
    pub(super) fn keeps_claims(&self, set: &str) -> Result<(), StepBlocker> {
        let mut pods = self.observed.claims.keys();
        pods.find(|pod| self.observed.claim_holder(pod).is_some() && names::is_pod_of(pod, set))
            .map_or(Ok(()), |pod| {
                StepRisk::LastCopy.waits(is_being_deleted(pod))
            })
    }

    /// A group goes with its claims only if the spec says so.
    pub(super) fn keeps_retained_claims(&self, group: i32) -> Result<(), StepBlocker> {
        match self.cluster.broker.storage.when_scaled {
            VolumeRetentionPolicy::Delete => Ok(()),
            VolumeRetentionPolicy::Retain => {
                self.keeps_claims(&names::broker_group(&self.cluster.name, group))
            }
        }
    }

    /// The group loses no message and no majority with the volume of this pod.
    pub(super) fn can_spare_volume(
        &self,
        wanted: &DesiredPod,
        pod: &ObservedPod,
    ) -> Result<(), StepBlocker> {
        if self.observed.is_truncated_copy(self.cluster, &pod.name) {
            return Ok(());
        }
        self.has_other_copies(wanted, pod, false)?;
        self.keeps_quorum(wanted, pod)
    }

    /// The same once a master has handed over, and the next claim gets the class of its pool.
    pub(super) fn can_replace_volume(
        &self,
        wanted: &DesiredPod,
        pod: &ObservedPod,
    ) -> Result<(), StepBlocker> {
        let cluster = self.cluster;
        let observed = self.observed;
        let set = &wanted.stateful_set;
        let templates = observed
            .stateful_set(set)
            .and_then(|set| set.spec.as_ref()?.volume_claim_templates.as_deref());
        let pool = cluster.broker.pool(wanted.group);
        if templates.map(claim_class) != Some(pool.storage_class_name.as_ref()) {
            return StepRisk::LastCopy.waits(format!("{set} gets another claim template"));
        }
        if observed.has_unbound_claim(&pod.name) {
            return Ok(());
        }
        let hands_over = cluster.elects_master(wanted.group)
            && self
                .group(wanted.group)
                .is_some_and(|group| failover::successor(cluster, observed, group).is_some());
        self.has_other_copies(wanted, pod, hands_over)?;
        self.keeps_quorum(wanted, pod)
    }

    /// All other brokers of the group are healthy and have every message, on volumes that stay.
    /// `hands_over`: the pod may be the master, because another one takes its role first.
    fn has_other_copies(
        &self,
        wanted: &DesiredPod,
        pod: &ObservedPod,
        hands_over: bool,
    ) -> Result<(), StepBlocker> {
        let observed = self.observed;
        let risk = StepRisk::LastCopy;
        let group = self.group(wanted.group);
        let Some(group) = group.filter(|_| wanted.component == ClusterComponent::Broker) else {
            return risk.waits("a name server copies nothing from others");
        };
        let name = &group.name;
        if group.brokers.len() < 2 {
            return risk.waits(format!("it has the only copy of the messages of {name}"));
        }
        let standing = group.broker(wanted.ordinal).filter(|_| !hands_over);
        if standing.is_some_and(|broker| broker.role == Some(BrokerStatusRole::Master)) {
            let brokers = &self.cluster.broker;
            let mut candidates = group
                .brokers
                .iter()
                .filter(|own| own.pod != wanted.pod && own.ordinal < brokers.replicas_per_group);
            let are_fenced = self.cluster.elects_master(wanted.group)
                && candidates.all(|own| brokers.fenced.contains(&own.pod));
            return risk.waits(match group.elected {
                _ if are_fenced => format!(
                    "it is the master of {name}, and all brokers that could take over are fenced: take a broker out of spec.broker.fenced"
                ),
                Some(_) => format!(
                    "it is the leader of {name}; `kubectl rocket drain {}` hands the leadership over",
                    wanted.pod
                ),
                None if group.failover.is_some() => format!(
                    "it is the master of {name}; `kubectl rocket drain {}` lets a slave take over",
                    wanted.pod
                ),
                None => format!("it is the master of {name}, from which the others copy"),
            });
        }
        let all = desired_pods(self.cluster);
        for other in all.iter().filter(|other| other.pod != wanted.pod) {
            let is_broker = other.component == ClusterComponent::Broker;
            let health = check_healthy(
                observed,
                other,
                self.group(other.group).filter(|_| is_broker),
            );
            if is_broker && other.group == wanted.group {
                health.or_else(|unwell| risk.waits(unwell.why))?;
                if let Some(behind) = group.first_behind(&[other.ordinal]) {
                    return risk.waits(format!("{behind} has not caught up"));
                }
                if observed.claim_holder(&other.pod).is_some() {
                    return risk.waits(is_being_deleted(&other.pod));
                }
            } else if let Err(unwell) = health
                && !observed.pod(&other.pod).is_some_and(|other| other.ignored)
                // Brokers that are not ready need not wait for each other, for example after a disk
                // with several volumes was lost.
                && (pod.ready || unwell.availability == PodAvailability::Away)
            {
                return risk.waits(unwell.why);
            }
        }
        Ok(())
    }
}

//! The one place that says whether a disruptive step may be taken now (`docs/guarantees.md`).
//!
//! The other modules of a plan find the next step towards the spec, and [`SafetyGate::check`] holds
//! it against the rules. A step that is held back holds back nothing else. The annotation
//! `rocketcluster.io/restart: now` skips all rules but that of [`GatedStep::StopPod`].

mod availability;
mod data;
mod migration;

use std::cell::OnceCell;

pub(super) use self::availability::may_take_messages;
use super::group::ObservedBrokerGroup;
use super::scaling::{MasterMetadataInventories, has_pinned_keys, masters};
use super::{
    DesiredPod, ObservedCluster, ObservedPod, OutdatedPod, PodRestart, check_healthy, send_check,
};
use crate::names;
use crate::text::list;
use crate::validate::{ValidatedClusterSpec, ValidatedTlsSpec};

/// A step that can cost availability, protection, messages or their order.
#[derive(Clone, Copy)]
pub(super) enum GatedStep<'a> {
    /// End a pod, for whatever reason. If its claim is being deleted, that deletes its volume.
    StopPod(&'a DesiredPod),
    /// End several pods of this StatefulSet at once, or one of them for good.
    StopPods(&'a str),
    /// Restart a broker.
    RestartBroker(&'a DesiredPod, &'a ObservedPod),
    /// Restart a broker so that its group takes no messages, together with those of `others`.
    RestartInParallel { group: i32, others: &'a [i32] },
    /// Restart a healthy name server, while these pods still have old settings.
    RestartNameServer(&'a [OutdatedPod]),
    /// Restart a broker to turn failover on or off.
    ChangeMode(&'a DesiredPod),
    /// Let a running broker take no new messages, while these pods restart.
    Fence(&'a str, &'a [PodRestart]),
    /// Let a group take no new messages, because the spec has it no more.
    CloseGroup(i32),
    /// Move the queues of a group's topics to other groups.
    MoveQueues(i32),
    /// Delete a closed group.
    RemoveGroup(i32),
    /// Delete a group without draining it.
    DiscardGroup(i32),
    /// Delete a group whose master is gone, with its unread messages.
    GiveUpGroup(i32),
    /// Stop the last broker of a group with slaves for good.
    RemoveSlave(&'a ObservedBrokerGroup),
    /// Take the member with this id out of a dledger group.
    RemoveMember(&'a ObservedBrokerGroup, &'a str),
    /// Restart a broker with an empty volume.
    DeleteVolume(&'a DesiredPod, &'a ObservedPod),
    /// The same for the storage class of its pool. A master hands over first.
    ReplaceVolume(&'a DesiredPod, &'a ObservedPod),
    /// Let the Apache master of a group take no new messages.
    CloseSource(i32),
    /// Replace the Apache master of a group by its first broker.
    TakeOver(i32),
    /// Give the servers these settings for TLS.
    ChangeTls(&'a ValidatedTlsSpec),
}

/// What a step would put at risk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StepRisk {
    /// The majority that elects a master.
    Quorum,
    /// The last writable queue of a topic.
    LastWritableQueue,
    /// The broker from which consumers read while its master is away.
    LastReadableQueue,
    /// The only copy of a message.
    LastCopy,
    /// Messages that consumers have not read.
    UnreadMessages,
    /// A protection that both the running servers and the spec have.
    WeakerSecurity,
    /// The order of the messages of a key.
    KeyOrder,
    /// A working server, for settings that may not work.
    UnprovenSettings,
}

/// Why a step may not be taken now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StepBlocker {
    pub(super) risk: StepRisk,
    pub(super) why: String,
    /// What the user has to do; `None` if waiting is enough.
    pub(super) remedy: Option<String>,
}

impl StepRisk {
    fn waits(self, why: impl Into<String>) -> Result<(), StepBlocker> {
        Err(StepBlocker {
            risk: self,
            why: why.into(),
            remedy: None,
        })
    }

    fn refuses(self, why: String, remedy: &str) -> Result<(), StepBlocker> {
        Err(StepBlocker {
            risk: self,
            why,
            remedy: Some(remedy.to_owned()),
        })
    }
}

/// Holds steps against one observation of a cluster.
pub(super) struct SafetyGate<'a> {
    cluster: &'a ValidatedClusterSpec,
    observed: &'a ObservedCluster,
    groups: OnceCell<Vec<ObservedBrokerGroup>>,
    sends: OnceCell<Vec<availability::GroupSendState>>,
    inventories: OnceCell<MasterMetadataInventories>,
}

impl<'a> SafetyGate<'a> {
    pub(super) fn new(cluster: &'a ValidatedClusterSpec, observed: &'a ObservedCluster) -> Self {
        Self {
            cluster,
            observed,
            groups: OnceCell::new(),
            sends: OnceCell::new(),
            inventories: OnceCell::new(),
        }
    }

    /// Whether the step may be taken now.
    pub(super) fn check(&self, step: GatedStep<'_>) -> Result<(), StepBlocker> {
        match step {
            GatedStep::StopPod(wanted) => self.keeps_claim(wanted),
            GatedStep::StopPods(set) => self.keeps_claims(set),
            GatedStep::RestartBroker(wanted, pod) => {
                self.keeps_quorum(wanted, pod)?;
                self.restart_keeps_queues(wanted, pod)?;
                self.keeps_readable_queues(wanted, pod)?;
                if check_healthy(self.observed, wanted, None).is_ok() {
                    self.has_proven_image()?;
                    self.spreads_no_failure(wanted.group)?;
                }
                Ok(())
            }
            GatedStep::RestartInParallel { group, others } => self.keeps_shared(group, others),
            GatedStep::RestartNameServer(outdated) => {
                self.has_proven_image()?;
                self.keeps_controller(outdated)
            }
            GatedStep::ChangeMode(wanted) => {
                self.keeps_claims(&wanted.stateful_set)?;
                self.keeps_last_master(wanted)
            }
            GatedStep::Fence(pod, restarts) => self.fence_keeps_queues(pod, restarts),
            GatedStep::CloseGroup(group) => self.close_keeps_queues(group),
            GatedStep::MoveQueues(group) => self.keeps_keys(group),
            GatedStep::RemoveGroup(group) => {
                self.is_drained(group)?;
                self.keeps_retained_claims(group)
            }
            GatedStep::DiscardGroup(group) => {
                self.was_never_open(group)?;
                self.keeps_retained_claims(group)
            }
            GatedStep::GiveUpGroup(group) => {
                self.is_given_up(group)?;
                self.keeps_retained_claims(group)
            }
            GatedStep::RemoveSlave(group) => self.can_spare_slave(group),
            GatedStep::RemoveMember(group, id) => availability::can_spare_member(group, id),
            GatedStep::DeleteVolume(wanted, pod) if pod.is_stranded() => {
                self.is_loss_accepted(wanted, pod)
            }
            GatedStep::DeleteVolume(wanted, pod) => self.can_spare_volume(wanted, pod),
            GatedStep::ReplaceVolume(wanted, pod) => self.can_replace_volume(wanted, pod),
            GatedStep::CloseSource(group) => {
                self.keeps_claims(&names::broker_group(&self.cluster.name, group))?;
                self.can_replace_source(group)
            }
            GatedStep::TakeOver(group) => self.has_all_of_source(group),
            GatedStep::ChangeTls(next) => self.keeps_protection(next),
        }
    }

    fn groups(&self) -> &[ObservedBrokerGroup] {
        self.groups.get_or_init(|| {
            self.cluster
                .broker
                .groups
                .keys()
                .map(|group| ObservedBrokerGroup::observe(self.cluster, self.observed, *group))
                .collect()
        })
    }

    fn group(&self, group: i32) -> Option<&ObservedBrokerGroup> {
        let all = self.groups();
        all.get(all.binary_search_by_key(&group, |own| own.group).ok()?)
    }

    fn inventories(&self) -> &MasterMetadataInventories {
        self.inventories
            .get_or_init(|| masters(self.cluster, self.observed))
    }

    fn name(&self, group: i32) -> String {
        self.cluster.broker.name(group)
    }

    /// A restart for the rest of a change would have to be repeated for its image.
    fn has_proven_image(&self) -> Result<(), StepBlocker> {
        let waiting = self.cluster.rollout.image_check.as_ref();
        waiting.map_or(Ok(()), |why| StepRisk::UnprovenSettings.waits(why))
    }

    /// While a group fails its send check, only that group restarts, and only with other settings.
    fn spreads_no_failure(&self, group: i32) -> Result<(), StepBlocker> {
        let own = self.cluster.rollout.send_failures.get(&group);
        match send_check::waiting(self.cluster) {
            Some(why) if own.is_none_or(|own| !own.has_other_spec) => {
                StepRisk::UnprovenSettings.waits(why)
            }
            _ => Ok(()),
        }
    }

    /// No step is weaker than both the running servers and the spec.
    fn keeps_protection(&self, next: &ValidatedTlsSpec) -> Result<(), StepBlocker> {
        let pods = self.observed.staying_pods();
        let mut running = pods.filter_map(|pod| pod.tls.as_ref());
        let is_weaker = |other: &ValidatedTlsSpec| {
            other.checks && !next.checks || other.enforces() && !next.enforces()
        };
        if self.cluster.security.tls.as_ref().is_some_and(is_weaker) && running.any(is_weaker) {
            return StepRisk::WeakerSecurity.waits("the servers would check less than before");
        }
        Ok(())
    }

    /// With other queues, a key goes to another queue. Only the user may allow that.
    fn keeps_keys(&self, group: i32) -> Result<(), StepBlocker> {
        let Some((_, own)) = self.inventories().get(&group) else {
            return StepRisk::KeyOrder.waits(self.no_answer(group));
        };
        let fixed: Vec<String> = own
            .topics
            .iter()
            .filter(|(_, topic)| topic.logical_queues.is_some_and(|queues| queues > 0))
            .map(|(name, _)| name.clone())
            .collect();
        if !fixed.is_empty() {
            return StepRisk::KeyOrder.refuses(
                format!(
                    "the queues of its static topics ({}) cannot move",
                    list(&fixed)
                ),
                "delete these topics, or add the group to the spec again",
            );
        }
        let lost = self
            .observed
            .topic_placements
            .iter()
            .filter(|(name, groups)| {
                groups.contains(&self.name(group)) && !own.topics.contains_key(*name)
            })
            .map(|(name, _)| name.clone())
            .filter(|name| !self.cluster.broker.rebalance_topics.contains(name));
        let pinned: Vec<String> = own
            .topics
            .iter()
            .filter(|(_, topic)| topic.write_queues > 0)
            .filter(|(name, _)| has_pinned_keys(self.cluster, self.inventories(), name))
            .map(|(name, _)| name.clone())
            .chain(lost)
            .collect();
        if pinned.is_empty() {
            return Ok(());
        }
        StepRisk::KeyOrder.refuses(
            format!(
                "the keys of its ordered or compacted topics ({}) would move to other queues",
                list(&pinned)
            ),
            "name these topics in spec.broker.rebalanceTopics if new messages may overtake unread ones, or add the group to the spec again",
        )
    }

    fn no_answer(&self, group: i32) -> String {
        format!("the master of {} does not answer", self.name(group))
    }
}

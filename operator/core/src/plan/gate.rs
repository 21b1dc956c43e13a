//! The one place that says whether a disruptive step may be taken now (`docs/guarantees.md`).
//!
//! The other planning modules find the next step towards the spec, and [`SafetyGate::check`] checks
//! that step against the rules. A blocked step does not block any other step. The annotation
//! `rocketcluster.io/restart: now` skips all rules except the rule for [`GatedStep::StopPod`].

mod availability;
mod data;
mod migration;

use std::cell::OnceCell;

pub(super) use self::availability::may_accept_messages;
use super::group::ObservedBrokerGroup;
use super::scaling::{MasterInventories, has_pinned_keys, masters};
use super::{
    DesiredPod, ObservedCluster, ObservedPod, OutdatedPod, PodRestart, check_healthy, send_check,
};
use crate::names;
use crate::text::list;
use crate::validate::{ValidatedClusterSpec, ValidatedTlsSpec};

/// A step that can reduce availability or security, lose messages, or break their order.
#[derive(Clone, Copy)]
pub(super) enum GatedStep<'a> {
    /// Stop a pod, for whatever reason. If the pod's volume claim is being deleted, stopping the
    /// pod also deletes the volume.
    StopPod(&'a DesiredPod),
    /// Stop several pods of this StatefulSet at once, or one of them permanently.
    StopPods(&'a str),
    /// Restart a broker.
    RestartBroker(&'a DesiredPod, &'a ObservedPod),
    /// Restart a broker of `group` while the groups in `others` are already interrupted. During the
    /// restart, `group` accepts no messages either.
    RestartInParallel { group: i32, others: &'a [i32] },
    /// Restart a healthy name server. The field lists the pods that still have old settings.
    RestartNameServer(&'a [OutdatedPod]),
    /// Restart a broker to turn failover on or off.
    ChangeMode(&'a DesiredPod),
    /// Stop a running broker from accepting messages. The fields are the broker's pod, and the
    /// restarts that happen at the same time.
    Fence(&'a str, &'a [PodRestart]),
    /// Stop a group from accepting messages, because it was removed from the spec.
    CloseGroup(i32),
    /// Move the queues of a group's topics to other groups.
    MoveQueues(i32),
    /// Delete a closed group.
    RemoveGroup(i32),
    /// Delete a group without draining it.
    DiscardGroup(i32),
    /// Delete a group whose master is gone. The group's unread messages are lost.
    GiveUpGroup(i32),
    /// Permanently stop the broker with the highest ordinal in a master-slave group.
    RemoveSlave(&'a ObservedBrokerGroup),
    /// Take the member with this id out of a dledger group.
    RemoveMember(&'a ObservedBrokerGroup, &'a str),
    /// Restart a broker with an empty volume.
    DeleteVolume(&'a DesiredPod, &'a ObservedPod),
    /// Restart a broker with a new, empty volume that has the storage class of the broker's pool.
    /// If the broker is a master, it hands over its role first.
    ReplaceVolume(&'a DesiredPod, &'a ObservedPod),
    /// Stop the Apache master of a group from accepting messages.
    CloseSource(i32),
    /// Replace a group's Apache master with the group's first broker.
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
    /// The last broker from which consumers can read while the group's master is down.
    LastReadableQueue,
    /// The only copy of a message.
    LastCopy,
    /// Messages that consumers have not read.
    UnreadMessages,
    /// A security protection that is in effect on the running servers, and that the spec still
    /// requests.
    WeakerSecurity,
    /// The order of the messages that have the same key.
    KeyOrder,
    /// A working server, which would be restarted with settings that may not work.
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
    /// Returns the error for a step that this risk blocks temporarily. The user does not have to
    /// act.
    fn waits(self, why: impl Into<String>) -> Result<(), StepBlocker> {
        Err(StepBlocker {
            risk: self,
            why: why.into(),
            remedy: None,
        })
    }

    /// Returns the error for a step that is blocked by this risk until the user applies `remedy`.
    fn refuses(self, why: String, remedy: &str) -> Result<(), StepBlocker> {
        Err(StepBlocker {
            risk: self,
            why,
            remedy: Some(remedy.to_owned()),
        })
    }
}

/// Checks disruptive steps against one observation of a cluster.
pub(super) struct SafetyGate<'a> {
    cluster: &'a ValidatedClusterSpec,
    observed: &'a ObservedCluster,
    groups: OnceCell<Vec<ObservedBrokerGroup>>,
    send_states: OnceCell<Vec<availability::GroupSendState>>,
    inventories: OnceCell<MasterInventories>,
}

impl<'a> SafetyGate<'a> {
    pub(super) fn new(cluster: &'a ValidatedClusterSpec, observed: &'a ObservedCluster) -> Self {
        Self {
            cluster,
            observed,
            groups: OnceCell::new(),
            send_states: OnceCell::new(),
            inventories: OnceCell::new(),
        }
    }

    /// Checks whether the step may be taken now. If not, the error comes from the first rule that
    /// the step would break.
    pub(super) fn check(&self, step: GatedStep<'_>) -> Result<(), StepBlocker> {
        match step {
            GatedStep::StopPod(desired) => self.keeps_claim(desired),
            GatedStep::StopPods(set) => self.keeps_claims(set),
            GatedStep::RestartBroker(desired, pod) => {
                self.keeps_quorum(desired, pod)?;
                self.restart_keeps_queues(desired, pod)?;
                self.keeps_readable_queues(desired, pod)?;

                // Do not restart a healthy broker with an image that is still being checked, or
                // while a failed send check could spread. An unhealthy broker may restart anyway,
                // because the new settings may repair it.
                if check_healthy(self.observed, desired, None).is_ok() {
                    self.has_proven_image()?;
                    self.spreads_no_failure(desired.group)?;
                }
                Ok(())
            }
            GatedStep::RestartInParallel { group, others } => {
                self.keeps_shared_topics(group, others)
            }
            GatedStep::RestartNameServer(outdated) => {
                self.has_proven_image()?;
                self.keeps_controller(outdated)
            }
            GatedStep::ChangeMode(desired) => {
                self.keeps_claims(&desired.stateful_set)?;
                self.keeps_last_master(desired)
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
            GatedStep::DeleteVolume(desired, pod) if pod.is_stranded() => {
                self.is_loss_accepted(desired, pod)
            }
            GatedStep::DeleteVolume(desired, pod) => self.can_spare_volume(desired, pod),
            GatedStep::ReplaceVolume(desired, pod) => self.can_replace_volume(desired, pod),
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
        let groups = self.groups();
        let index = groups
            .binary_search_by_key(&group, |candidate| candidate.group)
            .ok()?;
        groups.get(index)
    }

    fn inventories(&self) -> &MasterInventories {
        self.inventories
            .get_or_init(|| masters(self.cluster, self.observed))
    }

    fn name(&self, group: i32) -> String {
        self.cluster.broker.name(group)
    }

    /// Checks that no image check is pending. Otherwise a pod would restart now for the other parts
    /// of a change, and once more for the new image.
    fn has_proven_image(&self) -> Result<(), StepBlocker> {
        let waiting = self.cluster.rollout.image_check.as_ref();
        waiting.map_or(Ok(()), |why| StepRisk::UnprovenSettings.waits(why))
    }

    /// Checks that restarting a broker of `group` does not spread settings that have failed. While
    /// any group fails its send check, only the failing group may restart. Even that group may
    /// restart only with settings that differ from the failed ones.
    fn spreads_no_failure(&self, group: i32) -> Result<(), StepBlocker> {
        let failure = self.cluster.rollout.send_failures.get(&group);
        match send_check::waiting(self.cluster) {
            Some(why) if failure.is_none_or(|failure| !failure.has_other_spec) => {
                StepRisk::UnprovenSettings.waits(why)
            }
            _ => Ok(()),
        }
    }

    /// Checks that the TLS settings `next` keep every protection that is both requested and in
    /// effect. `next` is rejected if it is weaker than the spec and also weaker than the settings
    /// of a running server.
    fn keeps_protection(&self, next: &ValidatedTlsSpec) -> Result<(), StepBlocker> {
        let is_weaker_than = |other: &ValidatedTlsSpec| {
            (other.verifies_peers && !next.verifies_peers) || (other.enforces() && !next.enforces())
        };
        let is_weaker_than_spec = self
            .cluster
            .security
            .tls
            .as_ref()
            .is_some_and(is_weaker_than);
        let mut running_settings = self
            .observed
            .staying_pods()
            .filter_map(|pod| pod.tls.as_ref());

        if is_weaker_than_spec && running_settings.any(is_weaker_than) {
            return StepRisk::WeakerSecurity
                .waits("the servers would have weaker TLS checks than before");
        }
        Ok(())
    }

    /// Checks that moving the queues of a group to other groups does not break the order of any
    /// message key. When the queues of a topic change, its keys map to other queues, and only the
    /// user may allow that.
    fn keeps_keys(&self, group: i32) -> Result<(), StepBlocker> {
        let Some((_, inventory)) = self.inventories().get(&group) else {
            return StepRisk::KeyOrder.waits(self.no_answer(group));
        };

        // The queues of a static topic are fixed, so they can never move.
        let static_topics: Vec<String> = inventory
            .topics
            .iter()
            .filter(|(_, topic)| topic.logical_queues.is_some_and(|queues| queues > 0))
            .map(|(name, _)| name.clone())
            .collect();
        if !static_topics.is_empty() {
            return StepRisk::KeyOrder.refuses(
                format!(
                    "the queues of its static topics ({}) cannot move",
                    list(&static_topics)
                ),
                "delete these topics, or add the group to the spec again",
            );
        }

        // The keys of an ordered or compacted topic are pinned to their queues, unless
        // `rebalanceTopics` lists the topic.
        //
        // A group that has started with an empty volume lacks its ordered topics for a moment. So
        // also include the topics that are recorded as placed on the group, but are missing from
        // its inventory.
        let missing_topics = self
            .observed
            .topic_placements
            .iter()
            .filter(|(name, groups)| {
                groups.contains(&self.name(group)) && !inventory.topics.contains_key(*name)
            })
            .map(|(name, _)| name.clone())
            .filter(|name| !self.cluster.broker.rebalance_topics.contains(name));
        let pinned_topics: Vec<String> = inventory
            .topics
            .iter()
            .filter(|(_, topic)| topic.write_queues > 0)
            .filter(|(name, _)| has_pinned_keys(self.cluster, self.inventories(), name))
            .map(|(name, _)| name.clone())
            .chain(missing_topics)
            .collect();
        if pinned_topics.is_empty() {
            return Ok(());
        }

        StepRisk::KeyOrder.refuses(
            format!(
                "the keys of its ordered or compacted topics ({}) would move to other queues",
                list(&pinned_topics)
            ),
            "name these topics in spec.broker.rebalanceTopics if new messages may overtake unread ones, or add the group to the spec again",
        )
    }

    fn no_answer(&self, group: i32) -> String {
        format!("the master of {} does not answer", self.name(group))
    }
}

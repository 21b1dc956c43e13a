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
    /// Stop several pods of this StatefulSet at once, or stop one of its pods permanently.
    StopPods(&'a str),
    /// Restart a broker.
    RestartBroker(&'a DesiredPod, &'a ObservedPod),
    /// Restart a broker of `group` while the groups in `others` are already unavailable. During the
    /// restart, `group` does not accept messages either.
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
    /// Delete a group that no longer accepts messages, once its messages are consumed.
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

/// The harm that a step could do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StepRisk {
    /// The step risks losing the majority that elects a master.
    Quorum,
    /// The step risks leaving a topic without a writable queue.
    LastWritableQueue,
    /// The step risks stopping the last broker from which consumers can read while the group's
    /// master is down.
    LastReadableQueue,
    /// The step risks losing the only copy of a message.
    LastCopy,
    /// The step risks losing messages that consumers have not read.
    UnreadMessages,
    /// The step risks removing a security protection that the running servers have and that the
    /// spec still requests.
    WeakerSecurity,
    /// The step risks reordering messages that have the same key.
    KeyOrder,
    /// The step risks breaking a working server, by restarting it with settings that may not work.
    UnprovenSettings,
}

/// Why a step may not be taken now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StepBlocker {
    pub(super) risk: StepRisk,
    pub(super) why: String,
    /// The action that the user has to take; `None` if waiting is enough.
    pub(super) remedy: Option<String>,
}

impl StepRisk {
    /// Returns the error for a step that this risk blocks temporarily. The user does not have to
    /// act.
    fn block_for_now(self, why: impl Into<String>) -> Result<(), StepBlocker> {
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

    /// Checks whether the operator may take `step` now. A step could reduce availability or
    /// security, or could lose or reorder messages. Each `check_` method is a safety rule that
    /// prevents one such harm. The error comes from the first rule that the step would break.
    pub(super) fn check(&self, step: GatedStep<'_>) -> Result<(), StepBlocker> {
        match step {
            GatedStep::StopPod(desired) => self.check_stop_keeps_volume(desired),
            GatedStep::StopPods(set) => self.check_no_claim_is_being_deleted(set),
            GatedStep::RestartBroker(desired, pod) => {
                self.check_keeps_quorum(desired, pod)?;
                self.check_restart_keeps_writable_queues(desired, pod)?;
                self.check_keeps_readable_queues(desired, pod)?;

                // Do not restart a healthy broker into settings that may be bad: an image that is
                // still being checked, or settings with which a test send has failed. An unhealthy
                // broker may restart anyway, because the new settings may repair it. Here a broker
                // need not be in sync with its group to count as healthy.
                let group_to_be_in_sync_with = None;
                if check_healthy(self.observed, desired, group_to_be_in_sync_with).is_ok() {
                    self.check_image_is_proven()?;
                    self.check_spreads_no_send_failure(desired.group)?;
                }
                Ok(())
            }
            GatedStep::RestartInParallel { group, others } => {
                self.check_keeps_shared_topics(group, others)
            }
            GatedStep::RestartNameServer(outdated) => {
                self.check_image_is_proven()?;
                self.check_keeps_controller(outdated)
            }
            GatedStep::ChangeMode(desired) => {
                self.check_no_claim_is_being_deleted(&desired.stateful_set)?;
                self.check_keeps_last_master(desired)
            }
            GatedStep::Fence(pod, restarts) => {
                self.check_fence_keeps_writable_queues(pod, restarts)
            }
            GatedStep::CloseGroup(group) => self.check_close_keeps_writable_queues(group),
            GatedStep::MoveQueues(group) => self.check_keeps_key_order(group),
            GatedStep::RemoveGroup(group) => {
                self.check_is_drained(group)?;
                self.check_keeps_retained_claims(group)
            }
            GatedStep::DiscardGroup(group) => {
                self.check_was_never_open(group)?;
                self.check_keeps_retained_claims(group)
            }
            GatedStep::GiveUpGroup(group) => {
                self.check_is_given_up(group)?;
                self.check_keeps_retained_claims(group)
            }
            GatedStep::RemoveSlave(group) => self.check_can_spare_slave(group),
            GatedStep::RemoveMember(group, id) => availability::check_can_spare_member(group, id),
            // A pod is *stranded* if it cannot be scheduled because its volume is out of reach.
            GatedStep::DeleteVolume(desired, pod) if pod.is_stranded() => {
                self.check_loss_is_accepted(desired, pod)
            }
            GatedStep::DeleteVolume(desired, pod) => self.check_can_spare_volume(desired, pod),
            GatedStep::ReplaceVolume(desired, pod) => self.check_can_replace_volume(desired, pod),
            // In a migration, the *source* is the Apache master that a group will replace.
            GatedStep::CloseSource(group) => {
                self.check_no_claim_is_being_deleted(&names::broker_group(
                    &self.cluster.name,
                    group,
                ))?;
                self.check_can_replace_source(group)
            }
            GatedStep::TakeOver(group) => self.check_has_copied_all_of_source(group),
            GatedStep::ChangeTls(next) => self.check_keeps_tls_protection(next),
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

    /// Blocks a restart while a new image is still being checked. If the spec changes both the
    /// image and other settings, a pod would otherwise restart twice: now for the other settings,
    /// and later for the new image.
    fn check_image_is_proven(&self) -> Result<(), StepBlocker> {
        let waiting = self.cluster.rollout.image_check.as_ref();
        waiting.map_or(Ok(()), |why| StepRisk::UnprovenSettings.block_for_now(why))
    }

    /// Checks that restarting a broker of `group` does not spread settings with which a test send
    /// has failed. While the test send fails in any group, a broker may restart only if its own
    /// group is failing, and the spec has changed since that group last passed the test.
    fn check_spreads_no_send_failure(&self, group: i32) -> Result<(), StepBlocker> {
        let failure = self.cluster.rollout.send_failures.get(&group);
        match send_check::waiting(self.cluster) {
            Some(why) if failure.is_none_or(|failure| !failure.has_other_spec) => {
                StepRisk::UnprovenSettings.block_for_now(why)
            }
            _ => Ok(()),
        }
    }

    /// Checks that the TLS settings `next` keep every protection that is both requested and in
    /// effect. `next` is rejected if it is weaker than the spec and also weaker than the settings
    /// of a running server.
    fn check_keeps_tls_protection(&self, next: &ValidatedTlsSpec) -> Result<(), StepBlocker> {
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
                .block_for_now("the servers would have weaker TLS checks than before");
        }
        Ok(())
    }

    /// Checks that the queues of the broker group `group` can move to other groups without
    /// reordering messages. The queues move before the group is removed.
    ///
    /// When the queues of a topic change, its message keys map to other queues, so new messages may
    /// overtake unread ones. A topic is *pinned* if that must not happen: the topic is ordered or
    /// compacted, and the user has not listed it in `rebalanceTopics`. The check fails if `group`
    /// has a pinned topic or a static topic.
    fn check_keeps_key_order(&self, group: i32) -> Result<(), StepBlocker> {
        // The inventory lists the topics that the group's master has reported.
        let Some((_, inventory)) = self.inventories().get(&group) else {
            return StepRisk::KeyOrder.block_for_now(self.no_answer(group));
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

        // Find the pinned topics that have writable queues in this group.
        let reported_pinned_topics = inventory
            .topics
            .iter()
            .filter(|(_, topic)| topic.write_queues > 0)
            .map(|(name, _)| name)
            .filter(|name| has_pinned_keys(self.cluster, self.inventories(), name));

        // A group that has started with an empty volume lacks its ordered topics for a moment.
        // `topic_placements` records the groups on which each ordered topic belongs, so use it to
        // find the pinned topics that the inventory lacks.
        let missing_pinned_topics = self
            .observed
            .topic_placements
            .iter()
            .filter(|(_, groups)| groups.contains(&self.name(group)))
            .map(|(name, _)| name)
            .filter(|name| !inventory.topics.contains_key(*name))
            .filter(|name| !self.cluster.broker.rebalance_topics.contains(*name));

        let pinned_topics: Vec<String> = reported_pinned_topics
            .chain(missing_pinned_topics)
            .cloned()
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

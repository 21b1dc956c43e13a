//! The gate's rules for availability. No step may take away the last writable queue of a topic,
//! unless the spec or the cluster's mode makes that unavoidable.

use k8s_openapi::jiff::SignedDuration;

use super::{SafetyGate, StepBlocker, StepRisk};
use crate::api::{BrokerStatusRole, ClusterMode};
use crate::build::{PERMISSION, allows_writes, configured_role};
use crate::names;
use crate::plan::group::{ObservedBrokerGroup, ObservedRaftGroup};
use crate::plan::{
    DesiredPod, ObservedPod, ObservedServerStatus, OutdatedPod, PodRestart, ReplicationStatus,
    failover,
};
use crate::validate::{BrokerGroupCloseReason, ValidatedClusterSpec};

/// Brokers register with the name servers this often (`registerNameServerPeriod`).
const REGISTRATION_PERIOD: SignedDuration = SignedDuration::from_secs(30);

/// Whether a broker group accepts messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GroupSendState {
    Writable,
    /// The group accepts no messages yet, but it will accept them later without any change to the
    /// spec.
    Pending,
    /// The group accepts no messages. It has an ignored pod, so restarts in other groups do not
    /// wait for it.
    Ignored,
    /// The group is fenced or being removed.
    Closed,
}

/// Whether the spec allows this group to accept messages, assuming that the group is running and
/// has its topics.
pub(in crate::plan) fn may_accept_messages(cluster: &ValidatedClusterSpec, group: i32) -> bool {
    let broker = &cluster.broker;

    // At least one candidate for master must be unfenced. If the master is elected, every broker of
    // the group is a candidate. Otherwise only the first broker is. While failover is being turned
    // off, the first broker is also the only candidate, because it becomes the master even if it is
    // fenced.
    let keeps_elections = cluster.mode == ClusterMode::DLedger || cluster.failover.is_wanted();
    let candidate_count = if cluster.elects_master(group) && keeps_elections {
        broker.replicas_per_group
    } else {
        1
    };

    let is_fenced = |ordinal| {
        broker
            .fenced
            .contains(&names::broker_pod(&cluster.name, group, ordinal))
    };
    allows_writes(broker.config.get(PERMISSION)) && !(0..candidate_count).all(is_fenced)
}

impl SafetyGate<'_> {
    /// Returns the group number and the send state of each broker group.
    fn send_states(&self) -> impl Iterator<Item = (i32, GroupSendState)> {
        let states = self.send_states.get_or_init(|| {
            self.groups()
                .iter()
                .map(|group| self.send_state(group))
                .collect()
        });
        let numbers = self.cluster.broker.groups.keys().copied();
        numbers.zip(states.iter().copied())
    }

    fn send_state(&self, group: &ObservedBrokerGroup) -> GroupSendState {
        let close_reason = self.cluster.broker.closed.get(&group.group);
        let is_leaving = close_reason == Some(&BrokerGroupCloseReason::Leaving);
        let mut pods = group
            .brokers
            .iter()
            .filter_map(|b| self.observed.pod(&b.pod));

        if is_leaving || !may_accept_messages(self.cluster, group.group) {
            GroupSendState::Closed
        } else if group.accepts_messages(self.observed) {
            GroupSendState::Writable
        } else if pods.any(|pod| pod.ignored) {
            GroupSendState::Ignored
        } else {
            GroupSendState::Pending
        }
    }

    /// The groups in this state.
    fn groups_in(&self, expected_state: GroupSendState) -> impl Iterator<Item = i32> {
        self.send_states()
            .filter_map(move |(group, state)| (state == expected_state).then_some(group))
    }

    /// Returns the topics for which `group` accepts messages, or `None` if the group's master has
    /// not reported its topics.
    fn writable_topics(&self, group: i32) -> Option<impl Iterator<Item = &String>> {
        let topics = self.inventories().get(&group)?.1.topics.iter();
        Some(topics.filter_map(|(name, topic)| (topic.write_queues > 0).then_some(name)))
    }

    /// The groups other than `group` that currently accept messages for `topic`.
    fn other_groups_serving(&self, topic: &str, group: i32) -> impl Iterator<Item = i32> {
        self.groups_in(GroupSendState::Writable)
            .filter(move |other| {
                let inventory = self.inventories().get(other);
                let summary = inventory.and_then(|(_, inventory)| inventory.topics.get(topic));
                *other != group && summary.is_some_and(|summary| summary.write_queues > 0)
            })
    }

    /// Returns a pending group that must start accepting messages before `group` may stop accepting
    /// them. See [`Self::needed_group`].
    fn awaited_group(&self, group: i32) -> Option<i32> {
        self.needed_group(group, GroupSendState::Pending)
    }

    /// Returns a group in `state` that is needed to replace the queues of `group`. Groups that are
    /// in the spec are preferred.
    ///
    /// Returns `None` if no other group is in that state, or if writable groups already serve all
    /// topics of `group`.
    fn needed_group(&self, group: i32, state: GroupSendState) -> Option<i32> {
        let candidate = self
            .groups_in(state)
            .filter(|other| *other != group)
            .min_by_key(|other| !self.cluster.broker.desired_groups.contains(other))?;

        // `group` needs no replacement if another group is writable and each topic of `group` is
        // writable elsewhere. If the topics of `group` are unknown, assume that it needs a
        // replacement.
        let is_replaced = self.writable_topics(group).is_some_and(|mut topics| {
            self.groups_in(GroupSendState::Writable)
                .any(|other| other != group)
                && topics.all(|topic| self.other_groups_serving(topic, group).next().is_some())
        });
        (!is_replaced).then_some(candidate)
    }

    /// Checks that restarting `pod` does not needlessly take away the last writable queues of a
    /// topic.
    ///
    /// The restart waits only if another group is about to provide writable queues. If there is no
    /// such group, waiting would not help, so the restart is allowed.
    pub(super) fn restart_keeps_queues(
        &self,
        desired: &DesiredPod,
        pod: &ObservedPod,
    ) -> Result<(), StepBlocker> {
        let Some(group) = self.group(desired.group) else {
            return Ok(());
        };

        // Two kinds of restart interrupt the group's producers. The first is the restart of a
        // master with a fixed role, because no other broker takes over.
        let is_fixed_master =
            !self.cluster.elects_master(desired.group) && group.master.as_ref() == Some(&pod.name);

        // The second is the restart of an in-sync broker in synchronous mode, because the master
        // rejects messages while its slave is down.
        let is_synchronous_replica = self.cluster.mode == ClusterMode::MasterSlaveSync
            && pod.ready
            && group
                .broker(desired.ordinal)
                .is_some_and(|b| b.in_sync == Some(true));

        let interrupts_producers =
            (is_fixed_master || is_synchronous_replica) && group.accepts_messages(self.observed);

        // A master that is still registering is not ready, but already serves the producers that
        // have its route. So its restart is not harmless either.
        if !interrupts_producers && !self.is_registering(pod) {
            return Ok(());
        }

        match self.awaited_group(desired.group) {
            Some(awaited_group) => StepRisk::LastWritableQueue.waits(format!(
                "{} is restarted when {} takes messages",
                pod.name,
                self.name(awaited_group)
            )),
            None => Ok(()),
        }
    }

    /// Whether `pod` is a master whose only reason for not being ready is that it has not
    /// registered with a name server yet.
    ///
    /// A master with a fixed role is not ready until it has registered with a name server.
    /// Meanwhile, it serves the clients that still have a route to it. After the master or a name
    /// server starts, the registration may take one [`REGISTRATION_PERIOD`].
    fn is_registering(&self, pod: &ObservedPod) -> bool {
        let name_servers = self
            .observed
            .pods
            .iter()
            .filter(|pod| names::group_of(&pod.name).is_none());
        let is_recent = |since| self.observed.now.duration_since(since) < REGISTRATION_PERIOD;
        let accepts_messages = |server: &ObservedServerStatus| {
            matches!(server.replication, ReplicationStatus::Master { .. })
                && allows_writes(server.values.get(PERMISSION))
        };

        !pod.ready
            && name_servers
                .chain([pod])
                .filter_map(|pod| pod.ready_changed)
                .any(is_recent)
            && pod.server.as_ref().is_some_and(accepts_messages)
    }

    /// Checks that a restart does not stop a slave from which consumers are reading. With fixed
    /// roles, a slave still serves consumers while its master is down, although the slave's pod is
    /// not ready.
    pub(super) fn keeps_readable_queues(
        &self,
        desired: &DesiredPod,
        pod: &ObservedPod,
    ) -> Result<(), StepBlocker> {
        let cluster = self.cluster;
        let master = names::broker_pod(&cluster.name, desired.group, 0);
        let has_no_master =
            |group: &ObservedBrokerGroup| group.failover.is_none() && group.master.is_none();
        let serves_consumers = configured_role(cluster, desired.group, desired.ordinal)
            == Some(BrokerStatusRole::Slave)
            && !cluster.broker.follows_source(desired.group)
            && self.group(desired.group).is_some_and(has_no_master)
            && pod.server.as_ref().is_some_and(|server| server.registered);

        // If the user has marked the master's pod as ignored, the master is not expected to return.
        // The slave's restart then does not wait for the master.
        if !serves_consumers || self.observed.pod(&master).is_some_and(|pod| pod.ignored) {
            return Ok(());
        }
        StepRisk::LastReadableQueue.waits(format!(
            "{} serves the consumers until {master} is ready",
            pod.name
        ))
    }

    /// Checks that the broker `pod` may stop accepting messages without interrupting producers
    /// unnecessarily. `restarts` are the restarts that are planned in the same reconcile.
    ///
    /// Only a master ever has to wait. It waits until it has handed its role to a successor, until
    /// another group accepts messages, or until a pod of another group has restarted.
    pub(super) fn fence_keeps_queues(
        &self,
        pod: &str,
        restarts: &[PodRestart],
    ) -> Result<(), StepBlocker> {
        let group = names::group_of(pod).and_then(|group| self.group(group));

        // While no name server responds, no broker is ready, so `group.master` is `None`. But
        // clients keep their routes and still send to the master. So a broker that reports the
        // master role itself also counts as the master.
        let has_pod_as_master = |group: &&ObservedBrokerGroup| {
            let has_master_role = group.brokers.iter().any(|broker| {
                broker.pod == pod
                    && broker.role == Some(BrokerStatusRole::Master)
                    && broker.in_sync == Some(true)
            });
            has_master_role || group.master.as_deref() == Some(pod)
        };
        let Some(group) = group.filter(has_pod_as_master) else {
            return Ok(());
        };

        // A master that the spec fences hands its role to another broker, if its group can hold an
        // election and has a successor.
        let has_controller = group
            .failover
            .as_ref()
            .is_some_and(|failover| failover.has_controller);
        let can_elect =
            group.raft.is_some() || (self.cluster.failover.is_wanted() && has_controller);
        let hands_over = can_elect
            && self.cluster.broker.fenced.contains(pod)
            && failover::successor(self.cluster, self.observed, group).is_some();
        let restart_in_other_group = restarts.iter().find(|restart| {
            names::group_of(&restart.pod).is_some_and(|other| other != group.group)
        });

        // Find the event that the master has to wait for. The text completes the message below.
        let awaited_event = if hands_over {
            "it has handed over".to_owned()
        } else if let Some(other) = self.awaited_group(group.group) {
            format!("{} takes messages", self.name(other))
        } else if let Some(restart) = restart_in_other_group {
            // That restart may stop the other group from accepting messages. The next reconcile
            // will see whether it has.
            format!("{} is restarted", restart.pod)
        } else {
            return Ok(());
        };
        StepRisk::LastWritableQueue
            .waits(format!("{pod} stops taking messages when {awaited_event}"))
    }

    /// Checks that `group` can be closed, that is, stop accepting messages permanently before its
    /// removal.
    ///
    /// Every topic must keep a writable queue, and the clients of every listener must be able to
    /// reach such a queue. The group's master must also be registered, so that its ordered topics
    /// are known.
    pub(super) fn close_keeps_queues(&self, group: i32) -> Result<(), StepBlocker> {
        let remaining_groups = &self.cluster.broker.desired_groups;

        // A master that is still copying its log back from a slave does not know its ordered topics
        // yet. The check that protects the order of messages would miss these topics. So wait until
        // the master registers, which it does only when the copy is complete.
        let master = self
            .inventories()
            .get(&group)
            .and_then(|(pod, _)| self.observed.pod(pod));
        let is_registered =
            |pod: &ObservedPod| pod.server.as_ref().is_some_and(|server| server.registered);
        if let Some(master) = master.filter(|pod| !is_registered(pod) && !pod.ignored) {
            return StepRisk::KeyOrder.waits(format!("{} is not registered", master.name));
        }

        // A group that is fenced accepts no messages already, so it has no writable queues to lose.
        if !may_accept_messages(self.cluster, group) {
            return Ok(());
        }

        if !remaining_groups
            .iter()
            .any(|other| may_accept_messages(self.cluster, *other))
        {
            return StepRisk::LastWritableQueue.refuses(
                "all remaining groups are fenced, so no writable queue would be left".to_owned(),
                "take a broker out of spec.broker.fenced, or add the group to the spec again",
            );
        }

        // Wait if a remaining group is needed to replace the queues of `group`, but accepts no
        // messages yet. A restart would wait only for `Pending` groups. Closing is permanent, so it
        // also waits for `Ignored` groups.
        let states = [GroupSendState::Pending, GroupSendState::Ignored].into_iter();
        let mut needed_groups = states.filter_map(|state| self.needed_group(group, state));
        match needed_groups.find(|other| remaining_groups.contains(other)) {
            Some(other) => StepRisk::LastWritableQueue
                .waits(format!("{} takes no messages yet", self.name(other))),
            None => self.close_keeps_listeners(group),
        }
    }

    /// Checks that `group` can be closed without cutting off the clients of a listener. Each
    /// listener through which clients reach `group` must also let them reach the masters of the
    /// remaining groups.
    fn close_keeps_listeners(&self, group: i32) -> Result<(), StepBlocker> {
        let staying_groups = &self.cluster.broker.desired_groups;
        for (listener, addresses) in &self.observed.listeners {
            let reaches_group = addresses
                .brokers
                .keys()
                .any(|pod| names::group_of(pod) == Some(group));
            let unreachable_master = staying_groups
                .iter()
                .filter_map(|other| self.group(*other)?.master.as_ref())
                .find(|pod| !addresses.brokers.contains_key(*pod));

            if reaches_group && let Some(master) = unreachable_master {
                return StepRisk::LastWritableQueue.waits(format!(
                    "{master} has no address of the listener {listener} yet"
                ));
            }
        }
        Ok(())
    }

    /// Checks that each topic keeps a writable queue if `group` is interrupted together with the
    /// `interrupted` groups.
    ///
    /// A topic that exists in only one group is exempt, because every order of restarts interrupts
    /// that topic.
    pub(super) fn keeps_shared_topics(
        &self,
        group: i32,
        interrupted: &[i32],
    ) -> Result<(), StepBlocker> {
        if interrupted.is_empty() {
            return Ok(());
        }

        // A group's inventory lists the topics of its master. Without the inventories of all
        // groups, the check is impossible, so wait.
        let inventories = self.inventories();
        let mut groups = self.cluster.broker.groups.keys();
        if let Some(silent_group) = groups.find(|other| !inventories.contains_key(other)) {
            return StepRisk::LastWritableQueue.waits(self.no_answer(*silent_group));
        }

        // Look for a shared topic for which `group` has the last writable queues: other groups
        // serve the topic too, but all of them are interrupted already.
        let has_last_queues = |topic: &&String| {
            let mut others = self.other_groups_serving(topic, group).peekable();
            others.peek().is_some() && others.all(|other| interrupted.contains(&other))
        };
        let mut topics = self.writable_topics(group).into_iter().flatten();
        match topics.find(has_last_queues) {
            Some(topic) => StepRisk::LastWritableQueue.waits(format!(
                "{} has the last queues of {topic}",
                self.name(group)
            )),
            None => Ok(()),
        }
    }

    /// Checks that the group of a broker can still elect a master after the broker stops.
    ///
    /// - A dledger group must keep a majority of members that are up and caught up. A member that
    ///   is down or lagging does not count towards that majority, so it may restart at any time.
    /// - In a group with failover, the master must reach the controller, which runs in the name
    ///   servers. Without the controller, a stopped master is not replaced, and a running master
    ///   keeps waiting for a stopped slave.
    pub(super) fn keeps_quorum(
        &self,
        desired: &DesiredPod,
        pod: &ObservedPod,
    ) -> Result<(), StepBlocker> {
        let Some(group) = self.group(desired.group) else {
            return Ok(());
        };

        let group_name = &group.name;
        let member_id = names::member_id(desired.ordinal);

        // `wait_reason` is `None` if the broker may stop.
        let wait_reason = match (&group.raft, &group.failover) {
            // A dledger group with a leader.
            (Some(raft), _) => {
                let (remaining, quorum) = raft.quorum_without(&member_id);
                (raft.active.contains(&member_id) && remaining < quorum).then(|| {
                    format!(
                        "{remaining} of the {} members of {group_name} would be up and caught up without it, and {quorum} are needed",
                        raft.voters.len()
                    )
                })
            }
            // A group with failover.
            (None, Some(failover)) => (pod.ready && !failover.has_controller)
                .then(|| format!("{group_name} has no master that reaches a majority of the name servers")),
            // Either a dledger group without a leader, whose quorum is unknown, or a group with
            // fixed roles, which needs no quorum.
            (None, None) => (pod.ready && self.cluster.mode == ClusterMode::DLedger).then(|| {
                let member_count = group.brokers.len();
                format!(
                    "without an answer from the leader of {group_name} it is unknown how many of its {member_count} members are up and caught up, and {} are needed",
                    ObservedRaftGroup::quorum(member_count)
                )
            }),
        };

        wait_reason.map_or(Ok(()), |wait_reason| {
            StepRisk::Quorum.waits(format!("{} is not restarted: {wait_reason}", pod.name))
        })
    }

    /// Checks that every restarted name server has rejoined the controller. Checking readiness is
    /// not enough, because a name server becomes ready before it has rejoined.
    ///
    /// The `outdated` name servers are exempt, because they may not host a controller yet.
    pub(super) fn keeps_controller(&self, outdated: &[OutdatedPod]) -> Result<(), StepBlocker> {
        let cluster = self.cluster;
        let observed = self.observed;

        // If the controller has no leader, it has no working majority that a restart could break.
        let Some((joined_pod, _)) = observed.controller() else {
            return Ok(());
        };

        let unjoined_pod = (0..cluster.failover.controllers.unwrap_or(0))
            .filter_map(|ordinal| observed.pod(&names::name_server_pod(&cluster.name, ordinal)))
            .filter(|pod| !pod.ignored && outdated.iter().all(|old| old.pod != pod.name))
            // A name server that requires authentication cannot join name servers that do not use
            // authentication yet, so do not wait for it.
            .filter(|pod| pod.password_rotation.is_some() == joined_pod.password_rotation.is_some())
            .find(|pod| pod.server.as_ref().is_none_or(|s| s.controller.is_none()));
        unjoined_pod.map_or(Ok(()), |pod| {
            StepRisk::Quorum.waits(format!("{} has not joined the controller yet", pod.name))
        })
    }
}

/// Checks that a dledger group still has a majority of members that are up and caught up after the
/// member `id` is removed.
pub(super) fn can_spare_member(group: &ObservedBrokerGroup, id: &str) -> Result<(), StepBlocker> {
    let name = &group.name;
    let Some(raft) = &group.raft else {
        return StepRisk::Quorum.waits(format!("{name} has no leader"));
    };

    let (remaining, quorum) = raft.quorum_after_removal(id);
    if remaining >= quorum {
        return Ok(());
    }
    StepRisk::Quorum.waits(format!(
        "{id} of {name} is not removed: {remaining} of the {} other members are up and caught up, and {quorum} are needed",
        raft.voters.iter().filter(|voter| *voter != id).count()
    ))
}

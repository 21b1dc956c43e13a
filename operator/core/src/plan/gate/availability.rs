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
    /// The group accepts no messages, and the user has marked one of its pods as ignored. So
    /// restarts in other groups do not wait for this group.
    Ignored,
    /// The group is fenced or being removed.
    Closed,
}

/// Whether the spec allows this group to accept messages, assuming that the group is running and
/// has its topics.
pub(in crate::plan) fn may_accept_messages(cluster: &ValidatedClusterSpec, group: i32) -> bool {
    let broker = &cluster.broker;

    // At least one candidate for master must be unfenced. If the master is elected, every broker of
    // the group is a candidate. With fixed roles, only the first broker is a candidate. The first
    // broker is also the only candidate while failover is being turned off, because it then becomes
    // the master even if it is fenced.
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
    /// them. See [`Self::needed_replacement_group`].
    fn pending_replacement_group(&self, group: i32) -> Option<i32> {
        self.needed_replacement_group(group, GroupSendState::Pending)
    }

    /// Returns another group that is in `state`, and that must accept messages before `group` may
    /// stop accepting them. Groups that are in the spec are preferred.
    ///
    /// Returns `None` if no other group is in that state, or if writable groups already serve all
    /// topics of `group`.
    fn needed_replacement_group(&self, group: i32, state: GroupSendState) -> Option<i32> {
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
    pub(super) fn check_restart_keeps_writable_queues(
        &self,
        desired: &DesiredPod,
        pod: &ObservedPod,
    ) -> Result<(), StepBlocker> {
        let Some(group) = self.group(desired.group) else {
            return Ok(());
        };

        // Find out whether the restart takes writable queues away. It does if the pod is a master
        // with a fixed role, because no other broker takes over.
        let is_fixed_master =
            !self.cluster.elects_master(desired.group) && group.master.as_ref() == Some(&pod.name);

        // In synchronous mode, restarting any in-sync broker takes writable queues away, because
        // the master rejects messages while its slave is down.
        let is_synchronous_replica = self.cluster.mode == ClusterMode::MasterSlaveSync
            && pod.ready
            && group
                .broker(desired.ordinal)
                .is_some_and(|b| b.in_sync == Some(true));

        // Restarting a fixed master or a synchronous replica takes nothing away unless the group
        // accepts messages now.
        let stops_writable_group =
            (is_fixed_master || is_synchronous_replica) && group.accepts_messages(self.observed);

        // The restart also takes writable queues away if the pod is a master that has yet to
        // register with a name server. Such a master is not ready, but it already serves the
        // producers that still have a route to it.
        let takes_queues_away = stops_writable_group || self.is_registering(pod);
        if !takes_queues_away {
            return Ok(());
        }

        match self.pending_replacement_group(desired.group) {
            Some(replacement) => StepRisk::LastWritableQueue.block_for_now(format!(
                "{} is restarted when {} takes messages",
                pod.name,
                self.name(replacement)
            )),
            None => Ok(()),
        }
    }

    /// Whether `pod` is a master that is unready only because it has not registered with a name
    /// server yet.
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
    pub(super) fn check_keeps_readable_queues(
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
        StepRisk::LastReadableQueue.block_for_now(format!(
            "{} serves the consumers until {master} is ready",
            pod.name
        ))
    }

    /// Checks that the broker `pod` may stop accepting messages without interrupting producers
    /// unnecessarily. `restarts` are the restarts that are planned in the same reconcile.
    ///
    /// Only a master ever has to wait. Depending on the situation, the master waits until it has
    /// handed its role to a successor, until another group accepts messages, or until a pod of
    /// another group has restarted.
    pub(super) fn check_fence_keeps_writable_queues(
        &self,
        pod: &str,
        restarts: &[PodRestart],
    ) -> Result<(), StepBlocker> {
        let group = names::group_of(pod).and_then(|group| self.group(group));
        let Some(group) = group.filter(|group| serves_as_master(group, pod)) else {
            return Ok(());
        };

        let restart_in_other_group = restarts.iter().find(|restart| {
            names::group_of(&restart.pod).is_some_and(|other| other != group.group)
        });

        // Find the event that the master has to wait for. The text completes the message below.
        let awaited_event = if self.will_hand_over(group, pod) {
            "it has handed over".to_owned()
        } else if let Some(other) = self.pending_replacement_group(group.group) {
            format!("{} takes messages", self.name(other))
        } else if let Some(restart) = restart_in_other_group {
            // A pod of another group restarts in this reconcile, which may stop that group from
            // accepting messages. So delay the fence until the next reconcile, which sees whether
            // that group still accepts messages.
            format!("{} is restarted", restart.pod)
        } else {
            return Ok(());
        };
        StepRisk::LastWritableQueue
            .block_for_now(format!("{pod} stops taking messages when {awaited_event}"))
    }

    /// Whether the master `pod` will hand its role to another broker. This requires that the spec
    /// fences `pod`, that the group can hold an election, and that the group has a successor for
    /// `pod`.
    fn will_hand_over(&self, group: &ObservedBrokerGroup, pod: &str) -> bool {
        let has_controller = group
            .failover
            .as_ref()
            .is_some_and(|failover| failover.has_controller);
        let can_elect =
            group.raft.is_some() || (self.cluster.failover.is_wanted() && has_controller);
        can_elect
            && self.cluster.broker.fenced.contains(pod)
            && failover::successor(self.cluster, self.observed, group).is_some()
    }

    /// Checks that `group` can be closed. A closed group stops accepting messages permanently,
    /// before it is removed.
    ///
    /// Every topic must keep a writable queue, and the clients of every listener must be able to
    /// reach such a queue. The group's master must also be registered with a name server.
    pub(super) fn check_close_keeps_writable_queues(&self, group: i32) -> Result<(), StepBlocker> {
        let remaining_groups = &self.cluster.broker.desired_groups;

        // Wait until the master has registered, unless the user has marked its pod as ignored. An
        // unregistered master may still be copying its log back from a slave, so its list of
        // ordered topics may be incomplete. The gate needs the complete list to decide whether
        // closing the group's queues would reorder messages.
        let is_registered =
            |pod: &ObservedPod| pod.server.as_ref().is_some_and(|server| server.registered);
        if let Some((master_name, _)) = self.inventories().get(&group)
            && let Some(master) = self.observed.pod(master_name)
            && !master.ignored
            && !is_registered(master)
        {
            return StepRisk::KeyOrder.block_for_now(format!("{} is not registered", master.name));
        }

        // A group is *fenced* if the spec has already stopped it from accepting messages. Such a
        // group has no writable queues to lose.
        if !may_accept_messages(self.cluster, group) {
            return Ok(());
        }

        // Refuse if every remaining group is fenced, because waiting would not help.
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
        // messages yet. There are two such states:
        // - `Pending`: the group will start to accept messages by itself.
        // - `Ignored`: the user has marked one of the group's pods as ignored. A restart would not
        //   wait for such a group, but closing does, because closing is permanent.
        let awaited_replacement = [GroupSendState::Pending, GroupSendState::Ignored]
            .into_iter()
            .filter_map(|state| self.needed_replacement_group(group, state))
            .find(|other| remaining_groups.contains(other));
        match awaited_replacement {
            Some(other) => StepRisk::LastWritableQueue
                .block_for_now(format!("{} takes no messages yet", self.name(other))),
            None => self.check_close_keeps_listeners(group),
        }
    }

    /// Checks that `group` can be closed without cutting off the clients of a listener. If clients
    /// reach `group` through a listener, they must also be able to reach the masters of the
    /// remaining groups through that listener.
    fn check_close_keeps_listeners(&self, group: i32) -> Result<(), StepBlocker> {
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
                return StepRisk::LastWritableQueue.block_for_now(format!(
                    "{master} has no address of the listener {listener} yet"
                ));
            }
        }
        Ok(())
    }

    /// Checks that each topic keeps a writable queue if `group` stops accepting messages for a
    /// restart. The `interrupted` groups have already stopped accepting messages.
    ///
    /// A topic that exists in only one group is exempt, because every order of restarts interrupts
    /// that topic.
    pub(super) fn check_keeps_shared_topics(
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
            return StepRisk::LastWritableQueue.block_for_now(self.no_answer(*silent_group));
        }

        // Look for a shared topic for which `group` has the last writable queues: other groups
        // serve the topic too, but all of them are interrupted already.
        let has_last_queues = |topic: &&String| {
            let mut others = self.other_groups_serving(topic, group).peekable();
            let is_shared = others.peek().is_some();
            is_shared && others.all(|other| interrupted.contains(&other))
        };
        let mut topics = self.writable_topics(group).into_iter().flatten();
        match topics.find(has_last_queues) {
            Some(topic) => StepRisk::LastWritableQueue.block_for_now(format!(
                "{} has the last queues of {topic}",
                self.name(group)
            )),
            None => Ok(()),
        }
    }

    /// Checks that the group of the broker `pod` can still elect a master after that broker stops.
    ///
    /// - A dledger group must keep a majority of members that are up and caught up. A member that
    ///   is down or lagging does not count towards that majority, so it may restart at any time.
    /// - In a group with failover, the master must reach the controller, which runs in the name
    ///   servers. Without the controller, a stopped master is not replaced, and a running master
    ///   keeps waiting for a stopped slave.
    pub(super) fn check_keeps_quorum(
        &self,
        desired: &DesiredPod,
        pod: &ObservedPod,
    ) -> Result<(), StepBlocker> {
        let Some(group) = self.group(desired.group) else {
            return Ok(());
        };

        let group_name = &group.name;
        let member_id = names::member_id(desired.ordinal);
        let wait = |wait_reason: String| {
            StepRisk::Quorum.block_for_now(format!("{} is not restarted: {wait_reason}", pod.name))
        };

        if let Some(raft) = &group.raft {
            // A dledger group with a leader. `raft.active` lists the members that are up and caught
            // up, and `remaining` counts them without this member.
            let (remaining, quorum) = raft.quorum_without(&member_id);
            if raft.active.contains(&member_id) && remaining < quorum {
                return wait(format!(
                    "{remaining} of the {} members of {group_name} would be up and caught up without it, and {quorum} are needed",
                    raft.voters.len()
                ));
            }
        } else if let Some(failover) = &group.failover {
            // A group with failover. A pod that is not ready may restart in any case.
            if pod.ready && !failover.has_controller {
                return wait(format!(
                    "{group_name} has no master that reaches a majority of the name servers"
                ));
            }
        } else if self.cluster.mode == ClusterMode::DLedger && pod.ready {
            // A dledger group without a leader, whose quorum is unknown.
            let member_count = group.brokers.len();
            return wait(format!(
                "without an answer from the leader of {group_name} it is unknown how many of its {member_count} members are up and caught up, and {} are needed",
                ObservedRaftGroup::quorum(member_count)
            ));
        }
        Ok(())
    }

    /// Checks that every restarted name server has rejoined the controller. Checking readiness is
    /// not enough, because a name server becomes ready before it has rejoined.
    ///
    /// The `outdated` name servers are exempt, because they may not host a controller yet.
    pub(super) fn check_keeps_controller(
        &self,
        outdated: &[OutdatedPod],
    ) -> Result<(), StepBlocker> {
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
            StepRisk::Quorum
                .block_for_now(format!("{} has not joined the controller yet", pod.name))
        })
    }
}

/// Checks that a dledger group still has a majority of members that are up and caught up after the
/// member `id` is removed.
pub(super) fn check_can_spare_member(
    group: &ObservedBrokerGroup,
    id: &str,
) -> Result<(), StepBlocker> {
    let name = &group.name;
    let Some(raft) = &group.raft else {
        return StepRisk::Quorum.block_for_now(format!("{name} has no leader"));
    };

    let (remaining, quorum) = raft.quorum_after_removal(id);
    if remaining >= quorum {
        return Ok(());
    }
    StepRisk::Quorum.block_for_now(format!(
        "{id} of {name} is not removed: {remaining} of the {} other members are up and caught up, and {quorum} are needed",
        raft.voters.iter().filter(|voter| *voter != id).count()
    ))
}

/// Whether clients send their messages for `group` to the broker `pod`.
///
/// While no name server responds, no broker is ready, so `group.master` is `None`. But clients keep
/// their routes and still send to the master. So a broker that reports the master role itself also
/// counts as the master.
fn serves_as_master(group: &ObservedBrokerGroup, pod: &str) -> bool {
    let reports_master_role = group.brokers.iter().any(|broker| {
        broker.pod == pod
            && broker.role == Some(BrokerStatusRole::Master)
            && broker.in_sync == Some(true)
    });
    reports_master_role || group.master.as_deref() == Some(pod)
}

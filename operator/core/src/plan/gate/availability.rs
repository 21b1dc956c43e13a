//! No step takes away the last writable queue of a topic, unless the spec or the mode leaves no
//! other way.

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

/// Whether a group takes messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GroupSendState {
    Writable,
    /// Not yet, but it will without a change of the spec.
    Pending,
    /// Not now, and restarts do not wait for it, because it has an ignored pod.
    Ignored,
    /// It is fenced or being removed.
    Closed,
}

/// Whether the spec lets this group take messages, once it runs and has its topics.
pub(in crate::plan) fn may_take_messages(cluster: &ValidatedClusterSpec, group: i32) -> bool {
    let broker = &cluster.broker;
    // While failover is turned off, the first broker becomes the master even if it is fenced.
    let keeps_elections = cluster.mode == ClusterMode::DLedger || cluster.failover.is_wanted();
    let candidates = if cluster.elects_master(group) && keeps_elections {
        broker.replicas_per_group
    } else {
        1
    };
    let is_fenced = |ordinal| {
        broker
            .fenced
            .contains(&names::broker_pod(&cluster.name, group, ordinal))
    };
    allows_writes(broker.config.get(PERMISSION)) && !(0..candidates).all(is_fenced)
}

impl SafetyGate<'_> {
    fn send_states(&self) -> impl Iterator<Item = (i32, GroupSendState)> {
        let state = |group: &ObservedBrokerGroup| {
            let closed = self.cluster.broker.closed.get(&group.group);
            let mut pods = group
                .brokers
                .iter()
                .filter_map(|b| self.observed.pod(&b.pod));
            if closed == Some(&BrokerGroupCloseReason::Leaving)
                || !may_take_messages(self.cluster, group.group)
            {
                GroupSendState::Closed
            } else if group.takes_messages(self.observed) {
                GroupSendState::Writable
            } else if pods.any(|pod| pod.ignored) {
                GroupSendState::Ignored
            } else {
                GroupSendState::Pending
            }
        };
        let all = self
            .sends
            .get_or_init(|| self.groups().iter().map(state).collect());
        self.cluster
            .broker
            .groups
            .keys()
            .copied()
            .zip(all.iter().copied())
    }

    /// The groups in this state.
    fn groups_in(&self, wanted: GroupSendState) -> impl Iterator<Item = i32> {
        self.send_states()
            .filter_map(move |(group, state)| (state == wanted).then_some(group))
    }

    /// The topics to which clients can send in a group; `None` if its master has not told them.
    fn writable_topics(&self, group: i32) -> Option<impl Iterator<Item = &String>> {
        let topics = self.inventories().get(&group)?.1.topics.iter();
        Some(topics.filter_map(|(name, topic)| (topic.write_queues > 0).then_some(name)))
    }

    /// The groups other than `group` that take messages of a topic now.
    fn others_with(&self, topic: &str, group: i32) -> impl Iterator<Item = i32> {
        self.groups_in(GroupSendState::Writable)
            .filter(move |other| {
                let inventory = self.inventories().get(other);
                let there = inventory.and_then(|(_, inventory)| inventory.topics.get(topic));
                *other != group && there.is_some_and(|there| there.write_queues > 0)
            })
    }

    /// A group that will take messages later, if `group` has queues that no other replaces now.
    /// Groups of the spec come first.
    fn awaited_group(&self, group: i32) -> Option<i32> {
        self.needed_group(group, GroupSendState::Pending)
    }

    /// The same among the groups in this state.
    fn needed_group(&self, group: i32, state: GroupSendState) -> Option<i32> {
        let others = self.groups_in(state).filter(|other| *other != group);
        let pending =
            others.min_by_key(|other| !self.cluster.broker.desired_groups.contains(other))?;
        let is_replaced = self.writable_topics(group).is_some_and(|mut topics| {
            self.groups_in(GroupSendState::Writable).any(|g| g != group)
                && topics.all(|topic| self.others_with(topic, group).next().is_some())
        });
        (!is_replaced).then_some(pending)
    }

    pub(super) fn restart_keeps_queues(
        &self,
        wanted: &DesiredPod,
        pod: &ObservedPod,
    ) -> Result<(), StepBlocker> {
        let Some(group) = self.group(wanted.group) else {
            return Ok(());
        };
        let interrupts = !self.cluster.elects_master(wanted.group)
            && group.master.as_ref() == Some(&pod.name)
            // A synchronous master refuses messages while its slave is away.
            || self.cluster.mode == ClusterMode::MasterSlaveSync
                && pod.ready
                && group.broker(wanted.ordinal).is_some_and(|b| b.in_sync == Some(true));
        let is_serving =
            interrupts && group.takes_messages(self.observed) || self.is_registering(pod);
        match is_serving
            .then(|| self.awaited_group(wanted.group))
            .flatten()
        {
            Some(other) => StepRisk::LastWritableQueue.waits(format!(
                "{} is restarted when {} takes messages",
                pod.name,
                self.name(other)
            )),
            None => Ok(()),
        }
    }

    /// A master with a fixed role is not ready until a name server knows it, but it serves the
    /// clients that have its route. That may take one period after its start, or after theirs.
    fn is_registering(&self, pod: &ObservedPod) -> bool {
        let name_servers = self
            .observed
            .pods
            .iter()
            .filter(|pod| names::group_of(&pod.name).is_none());
        let is_recent = |since| self.observed.now.duration_since(since) < REGISTRATION_PERIOD;
        let takes_messages = |server: &ObservedServerStatus| {
            matches!(server.replication, ReplicationStatus::Master { .. })
                && allows_writes(server.values.get(PERMISSION))
        };
        !pod.ready
            && name_servers
                .chain([pod])
                .filter_map(|pod| pod.ready_changed)
                .any(is_recent)
            && pod.server.as_ref().is_some_and(takes_messages)
    }

    /// With fixed roles, a slave is not ready while its master is away, but consumers read from it.
    pub(super) fn keeps_readable_queues(
        &self,
        wanted: &DesiredPod,
        pod: &ObservedPod,
    ) -> Result<(), StepBlocker> {
        let cluster = self.cluster;
        let master = names::broker_pod(&cluster.name, wanted.group, 0);
        let has_no_master =
            |group: &ObservedBrokerGroup| group.failover.is_none() && group.master.is_none();
        let serves_consumers = configured_role(cluster, wanted.group, wanted.ordinal)
            == Some(BrokerStatusRole::Slave)
            && !cluster.broker.follows_source(wanted.group)
            && self.group(wanted.group).is_some_and(has_no_master)
            && pod.server.as_ref().is_some_and(|server| server.registered);
        if !serves_consumers || self.observed.pod(&master).is_some_and(|pod| pod.ignored) {
            return Ok(());
        }
        StepRisk::LastReadableQueue.waits(format!(
            "{} serves the consumers until {master} is ready",
            pod.name
        ))
    }

    pub(super) fn fence_keeps_queues(
        &self,
        pod: &str,
        restarts: &[PodRestart],
    ) -> Result<(), StepBlocker> {
        let group = names::group_of(pod).and_then(|group| self.group(group));
        // While no name server answers, clients keep their routes and no slave is ready.
        let is_serving = |group: &&ObservedBrokerGroup| {
            let mut own = group.brokers.iter().filter(|broker| broker.pod == pod);
            let leads =
                own.any(|b| b.role == Some(BrokerStatusRole::Master) && b.in_sync == Some(true));
            leads || group.master.as_deref() == Some(pod)
        };
        let Some(group) = group.filter(is_serving) else {
            return Ok(());
        };
        let can_elect = group.elected.is_some()
            || self.cluster.failover.is_wanted()
                && group
                    .failover
                    .as_ref()
                    .is_some_and(|failover| failover.has_controller);
        let hands_over = can_elect
            && self.cluster.broker.fenced.contains(pod)
            && failover::successor(self.cluster, self.observed, group).is_some();
        let is_of_other_group = |restart: &&PodRestart| {
            names::group_of(&restart.pod).is_some_and(|other| other != group.group)
        };
        let until = match self.awaited_group(group.group) {
            _ if hands_over => "it has handed over".to_owned(),
            Some(other) => format!("{} takes messages", self.name(other)),
            // The next plan sees whether that group takes messages without this pod.
            None => match restarts.iter().find(is_of_other_group) {
                Some(restart) => format!("{} is restarted", restart.pod),
                None => return Ok(()),
            },
        };
        StepRisk::LastWritableQueue.waits(format!("{pod} stops taking messages when {until}"))
    }

    pub(super) fn close_keeps_queues(&self, group: i32) -> Result<(), StepBlocker> {
        let staying = &self.cluster.broker.desired_groups;
        // While a master copies its log back from a slave, it does not know its ordered topics. It
        // registers afterwards.
        let master = self
            .inventories()
            .get(&group)
            .and_then(|(pod, _)| self.observed.pod(pod));
        let is_registered =
            |pod: &ObservedPod| pod.server.as_ref().is_some_and(|own| own.registered);
        if let Some(master) = master.filter(|pod| !is_registered(pod) && !pod.ignored) {
            return StepRisk::KeyOrder.waits(format!("{} is not registered", master.name));
        }
        if !may_take_messages(self.cluster, group) {
            return Ok(());
        }
        if !staying
            .iter()
            .any(|other| may_take_messages(self.cluster, *other))
        {
            return StepRisk::LastWritableQueue.refuses(
                "all groups that stay are fenced, so no writable queue would be left".to_owned(),
                "take a broker out of spec.broker.fenced, or add the group to the spec again",
            );
        }
        // Unlike a restart, this takes the queues away for good.
        let states = [GroupSendState::Pending, GroupSendState::Ignored].into_iter();
        let mut needed = states.filter_map(|state| self.needed_group(group, state));
        match needed.find(|other| staying.contains(other)) {
            Some(other) => StepRisk::LastWritableQueue
                .waits(format!("{} takes no messages yet", self.name(other))),
            None => self.close_keeps_listeners(group),
        }
    }

    /// The clients of a listener that reach this group also reach the masters that stay.
    fn close_keeps_listeners(&self, group: i32) -> Result<(), StepBlocker> {
        let staying = &self.cluster.broker.desired_groups;
        for (listener, found) in &self.observed.listeners {
            let mut masters = staying
                .iter()
                .filter_map(|own| self.group(*own)?.master.as_ref());
            if found
                .brokers
                .keys()
                .any(|pod| names::group_of(pod) == Some(group))
                && let Some(master) = masters.find(|pod| !found.brokers.contains_key(*pod))
            {
                return StepRisk::LastWritableQueue.waits(format!(
                    "{master} has no address of the listener {listener} yet"
                ));
            }
        }
        Ok(())
    }

    /// Topics that only one group has are interrupted in any order of restarts.
    pub(super) fn keeps_shared(&self, group: i32, away: &[i32]) -> Result<(), StepBlocker> {
        if away.is_empty() {
            return Ok(());
        }
        let known = self.inventories();
        if let Some(silent) = self
            .cluster
            .broker
            .groups
            .keys()
            .find(|g| !known.contains_key(g))
        {
            return StepRisk::LastWritableQueue.waits(self.no_answer(*silent));
        }
        let is_last = |topic: &&String| {
            let mut others = self.others_with(topic, group).peekable();
            others.peek().is_some() && others.all(|other| away.contains(&other))
        };
        match self
            .writable_topics(group)
            .into_iter()
            .flatten()
            .find(is_last)
        {
            Some(topic) => StepRisk::LastWritableQueue.waits(format!(
                "{} has the last queues of {topic}",
                self.name(group)
            )),
            None => Ok(()),
        }
    }

    /// A dledger group keeps a majority of members that are up and caught up; a member that does
    /// not count now may restart at any time. With failover, a master cannot be replaced without
    /// the controller, and it waits for a slave that is gone.
    pub(super) fn keeps_quorum(
        &self,
        wanted: &DesiredPod,
        pod: &ObservedPod,
    ) -> Result<(), StepBlocker> {
        let Some(group) = self.group(wanted.group) else {
            return Ok(());
        };
        let name = &group.name;
        let id = names::member_id(wanted.ordinal);
        let why = match (&group.elected, &group.failover) {
            (Some(elected), _) => {
                let (left, needed) = elected.quorum_without(&id);
                (elected.active.contains(&id) && left < needed).then(|| {
                    format!(
                        "{left} of the {} members of {name} would be up and caught up without it, and {needed} are needed",
                        elected.voters.len()
                    )
                })
            }
            (None, Some(failover)) => (pod.ready && !failover.has_controller).then(|| {
                format!("{name} has no master that reaches a majority of the name servers")
            }),
            (None, None) => (pod.ready && self.cluster.mode == ClusterMode::DLedger).then(|| {
                let members = group.brokers.len();
                format!(
                    "without an answer from the leader of {name} it is unknown how many of its {members} members are up and caught up, and {} are needed",
                    ObservedRaftGroup::quorum(members)
                )
            }),
        };
        why.map_or(Ok(()), |why| {
            StepRisk::Quorum.waits(format!("{} is not restarted: {why}", pod.name))
        })
    }

    /// A name server that has restarted is ready before it has joined the controller again.
    /// `outdated` ones may not have a controller yet.
    pub(super) fn keeps_controller(&self, outdated: &[OutdatedPod]) -> Result<(), StepBlocker> {
        let cluster = self.cluster;
        let observed = self.observed;
        // Without a leader there is no majority to keep.
        let Some((joined, _)) = observed.controller() else {
            return Ok(());
        };
        let missing = (0..cluster.failover.controllers.unwrap_or(0))
            .filter_map(|ordinal| observed.pod(&names::name_server_pod(&cluster.name, ordinal)))
            .filter(|pod| !pod.ignored && outdated.iter().all(|old| old.pod != pod.name))
            // One that asks for a user cannot join those that have none yet.
            .filter(|pod| pod.signs.is_some() == joined.signs.is_some())
            .find(|pod| pod.server.as_ref().is_none_or(|s| s.controller.is_none()));
        missing.map_or(Ok(()), |pod| {
            StepRisk::Quorum.waits(format!("{} has not joined the controller yet", pod.name))
        })
    }
}

/// Enough of the other members must be up and caught up.
pub(super) fn can_spare_member(group: &ObservedBrokerGroup, id: &str) -> Result<(), StepBlocker> {
    let name = &group.name;
    let Some(elected) = &group.elected else {
        return StepRisk::Quorum.waits(format!("{name} has no leader"));
    };
    let (left, needed) = elected.quorum_after_removal(id);
    if left >= needed {
        return Ok(());
    }
    StepRisk::Quorum.waits(format!(
        "{id} of {name} is not removed: {left} of the {} other members are up and caught up, and {needed} are needed",
        elected.voters.iter().filter(|voter| *voter != id).count()
    ))
}

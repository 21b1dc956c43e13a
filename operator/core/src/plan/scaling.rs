//! Adds and removes whole broker groups.
//!
//! A new group accepts no messages until it has the topics and consumer groups of the other groups.
//! Ordered and compacted topics are not copied unless the user lists them in `rebalanceTopics`,
//! because with more queues their message keys would map to other queues. For the same reason, a
//! group that has such a topic is removed only if the topic is in `rebalanceTopics`. Static topics
//! are never copied, and a group that has a queue of a static topic is not removed.
//!
//! A group that has lost all its volumes gets the same topics as a new group. Unlike a new group,
//! it accepts messages in the meantime, because the other groups may be down.
//!
//! Groups that were removed from the spec are deleted one at a time, the highest number first:
//! 1. The remaining groups get all topics and consumer groups of the leaving group, with at least
//!    as many writable queues.
//! 2. The group is closed: it accepts no new messages. Clients learn that with their next routes.
//! 3. When no message has arrived for a while and consumers have read everything, the group's
//!    volumes are released (see `retention`), and the group is deleted.
//!
//! A broker group is also told which consumer groups read its topics. This happens before the
//! broker group opens, and while it is drained (see `readers`).
//!
//! A group whose master is gone can take none of these steps. It is deleted when the user lists it
//! in `lostBrokerGroups`. A group that has never accepted messages is deleted at once.
//!
//! If the user adds a leaving group back to the spec before it is deleted, the group opens again.
//! The record of a closed group holds the reason why the group is closed, so the operator needs no
//! other state.

pub(super) mod lost;
pub(super) mod readers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use protocol::body::{TopicConfig, UnreadMessages};

use self::lost::{LostBrokerGroupEntry, MIN_ABSENCE_SECONDS};
use self::readers::missing_readers;
use super::gate::{GatedStep, SafetyGate, StepBlocker, StepRisk, may_accept_messages};
use super::group::ObservedBrokerGroup;
use super::{ObservedCluster, parallel_restart, retention};
use crate::api::{MAX_GROUPS, MAX_REPLICAS_PER_GROUP, ScaleInSpec, ScaleInStep};
use crate::names;
use crate::validate::{BrokerGroupCloseReason, ValidatedClusterSpec};

/// If a closed broker group has received no message for this long, all clients are assumed to know
/// that it is closed. Clients refresh their routes every 30 s.
pub const QUIET_MS: i64 = 60_000;

/// The topics and consumer groups of a broker. The topics that every broker creates by itself are
/// not included.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BrokerMetadataInventory {
    pub topics: BTreeMap<String, TopicSummary>,
    pub consumer_groups: BTreeSet<String>,
    /// Whether each user has a password, by user name. The users are read only if
    /// [`RequiredScalingReports::users`] is set.
    pub users: BTreeMap<String, bool>,
    /// The consumer groups that have offsets on this broker. They are read only if
    /// [`RequiredScalingReports::readers`] is set.
    pub readers: TopicReaders,
}

/// The consumer groups that read each topic, by the name of the topic.
pub type TopicReaders = BTreeMap<String, BTreeSet<String>>;

/// A topic on one broker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TopicSummary {
    /// The number of queues to which clients may send.
    pub write_queues: i32,
    /// Whether the topic has no queue at all, not even a read-only one.
    pub lacks_queues: bool,
    /// Whether a message's key determines its queue, and the messages of each key must stay in
    /// order. This is true for FIFO topics, parents of lite topics, and compacted topics.
    pub ordered: bool,
    /// For a static topic, the number of its logical queues on this broker. A static topic is never
    /// copied, because its queues are fixed.
    pub logical_queues: Option<usize>,
}

/// The topic attribute that holds the type of its messages (5.x).
pub(crate) const MESSAGE_TYPE: &str = "message.type";
/// The value of [`MESSAGE_TYPE`] for ordered messages.
pub(crate) const FIFO: &str = "FIFO";
/// The topic attribute that says what happens to old messages.
pub(crate) const CLEANUP_POLICY: &str = "cleanup.policy";
/// The value of [`CLEANUP_POLICY`] that keeps the newest message of each key.
pub(crate) const COMPACTION: &str = "COMPACTION";

impl From<&TopicConfig> for TopicSummary {
    fn from(config: &TopicConfig) -> Self {
        let message_type = config.attributes.get(MESSAGE_TYPE);
        let policy = config.attributes.get(CLEANUP_POLICY);
        Self {
            write_queues: config.writable_queues(),
            lacks_queues: config.read_queue_nums.max(config.write_queue_nums) <= 0,
            ordered: config.order
                || message_type.is_some_and(|kind| kind == FIFO)
                || protocol::lite::is_parent(&config.attributes)
                || policy.is_some_and(|policy| policy.eq_ignore_ascii_case(COMPACTION)),
            logical_queues: config
                .mapping_detail
                .as_ref()
                .map(|mapping| mapping.queues().count()),
        }
    }
}

/// The unread messages that prevent a broker from being removed.
#[derive(Clone, Debug, PartialEq)]
pub struct ScaleInBlockingBacklog(pub(crate) UnreadMessages);

impl ScaleInBlockingBacklog {
    fn new(mut unread: UnreadMessages, ignored: &ScaleInSpec) -> Self {
        unread
            .groups
            .retain(|row| !ignored.ignored_consumer_groups.contains(&row.group));
        unread
            .topics
            .retain(|topic, _| !ignored.ignored_topics.contains(topic));
        Self(unread)
    }

    /// The number of messages that still have to be read or delivered.
    pub fn messages(&self) -> i64 {
        let group_backlogs = self.0.groups.iter().map(|group| group.messages);
        self.0.delayed
            + self.0.half
            + group_backlogs.sum::<i64>()
            + self.0.topics.values().sum::<i64>()
    }

    /// Whether no message has arrived for [`QUIET_MS`].
    pub fn is_quiet(&self) -> bool {
        self.0.quiet_ms >= QUIET_MS
    }

    /// Whether the backlog will stay as it is until the user intervenes.
    pub fn is_stuck(&self) -> bool {
        let has_online_consumer = self.0.groups.iter().any(|group| group.online);
        self.is_quiet()
            && self.0.delayed + self.0.half == 0
            && !has_online_consumer
            && self.messages() > 0
    }
}

/// The information that the scaling plan needs from the brokers, in addition to their usual status
/// reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequiredScalingReports {
    /// Whether to read every master's [`BrokerMetadataInventory`], and the order topics of the name
    /// servers.
    pub inventory: bool,
    /// Whether the inventories have to include the users.
    pub users: bool,
    /// Whether the inventories have to include the consumer groups that read each topic.
    pub readers: bool,
    /// The group whose master has to report its [`UnreadMessages`].
    pub unread: Option<i32>,
}

/// Returns which additional reports the next plan needs. These reports can be large, so they are
/// requested only in these cases:
///
/// - Groups are being added or removed.
/// - Topics are being rebalanced, or brokers are fenced.
/// - Brokers of several groups restart together.
pub fn required_reports(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> RequiredScalingReports {
    if cluster.hibernated || cluster.paused {
        return RequiredScalingReports::default();
    }

    let leaving_group = next_to_leave(cluster, observed);
    let is_closed = |group: i32| recorded_close_reason(cluster, observed, group).is_some();
    let has_emptied_group = !retention::emptied_groups(cluster, observed).is_empty();
    let has_joining_group = cluster.broker.desired_groups.iter().copied().any(is_closed);
    let changes_groups =
        leaving_group.is_some() || observed.groups().any(is_closed) || has_emptied_group;
    let restarts_in_parallel =
        observed.is_rolling && parallel_restart::max_unavailable_groups(cluster) > 1;

    RequiredScalingReports {
        inventory: changes_groups
            || !cluster.broker.rebalance_topics.is_empty()
            || !cluster.broker.fenced.is_empty()
            || restarts_in_parallel,
        users: has_emptied_group || has_joining_group,
        readers: changes_groups,
        unread: leaving_group,
    }
}

/// Topics and consumer groups to copy from one master to another. Any users that the target master
/// lacks are copied too.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlannedMetadataCopy {
    /// The pod of the master to copy from.
    pub from: String,
    /// The pod of the master to copy to.
    pub to: String,
    pub topics: BTreeSet<String>,
    pub consumer_groups: BTreeSet<String>,
    /// The consumer groups that read each topic. On the target master, they get a consumer offset
    /// at the oldest message of each queue. Even a broker that returns with its old volume may have
    /// messages that these groups have not read.
    pub readers: TopicReaders,
}

/// The progress of the removal of a group.
#[derive(Clone, Debug, PartialEq)]
pub struct ScaleInProgress {
    /// The `brokerName` of the group.
    pub group: String,
    pub step: ScaleInStep,
    /// The unread messages of the group, if its master has reported them.
    pub backlog: Option<ScaleInBlockingBacklog>,
    /// What the removal waits for.
    pub waiting: Option<String>,
    /// What the user can do if the wait does not end.
    pub remedy: Option<String>,
    /// Whether the removal cannot continue until the user has applied the remedy.
    pub is_refused: bool,
}

/// The steps to take now in order to add and remove broker groups.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ScalingPlan {
    pub copies: Vec<PlannedMetadataCopy>,
    /// The order topic entries to set in the name servers, by topic. Each value lists the topic's
    /// queues in the form `broker-0:4;broker-1:4`.
    pub order_topics: BTreeMap<String, String>,
    pub scale_in: Option<ScaleInProgress>,
    /// The group whose removal has passed the safety checks (`GatedStep::RemoveGroup`), and whose
    /// volumes are being released.
    pub(super) released: Option<i32>,
    /// What a new group is waiting for.
    pub waiting: Option<String>,
}

impl ScalingPlan {
    pub fn is_converged(&self) -> bool {
        *self == Self::default()
    }
}

/// Returns the broker groups that are running, or whose volumes may still have unread messages.
pub(super) fn existing_groups(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> BTreeSet<i32> {
    let mut groups: BTreeSet<i32> = observed.groups().collect();
    if cluster.broker.migration.is_none() {
        groups.extend(retention::kept_groups(cluster, observed));
    }
    groups.retain(|group| (0..MAX_GROUPS).contains(group));
    groups
}

/// Returns the broker group to remove next. A group that never accepted messages comes first,
/// because it need not be drained. Next comes a group that is already being drained, and then the
/// group with the highest number.
fn next_to_leave(cluster: &ValidatedClusterSpec, observed: &ObservedCluster) -> Option<i32> {
    let surplus = &existing_groups(cluster, observed) - &cluster.broker.desired_groups;
    surplus.into_iter().max_by_key(|group| {
        let reason = recorded_close_reason(cluster, observed, *group);
        let was_never_open = reason == Some(BrokerGroupCloseReason::New);
        let is_draining = reason == Some(BrokerGroupCloseReason::Leaving);
        (was_never_open, is_draining, *group)
    })
}

/// Why a group accepts no messages, according to its record.
pub(super) fn recorded_close_reason(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: i32,
) -> Option<BrokerGroupCloseReason> {
    observed.group_record(&cluster.name, group)?.close_reason
}

/// Decides which broker groups exist for now and which of them are closed to new messages, and
/// stores both decisions in `cluster`. Returns the metadata to copy between groups, and the
/// progress of the group that is being removed, if any.
///
/// If `may_act` is false, every group stays as it is, and the plan is empty.
pub(super) fn scale(
    cluster: &mut ValidatedClusterSpec,
    observed: &ObservedCluster,
    may_act: bool,
) -> ScalingPlan {
    cluster.broker.closed = closed_groups(cluster, observed);
    cluster.broker.emptied = retention::emptied_groups(cluster, observed);
    if !may_act {
        return ScalingPlan::default();
    }

    // During a migration from another cluster, each group gets its topics from its master in that
    // cluster. So nothing is copied between groups, and only a group that is already closed can be
    // removed.
    let is_migrating = cluster.broker.migration.is_some();
    let leaving_group = next_to_leave(cluster, observed)
        .filter(|group| !is_migrating || cluster.broker.closed.contains_key(group));

    let mut planner = ScalingPlanner {
        inventories: masters(cluster, observed),
        desired_groups: cluster.broker.desired_groups.clone(),
        cluster,
        observed,
        scaling: ScalingPlan::default(),
    };
    if !is_migrating {
        planner.reopen_groups();
        planner.join();
        planner.refill();
        planner.rebalance();
    }
    if let Some(group) = leaving_group {
        planner.leave(group);
    }
    planner.scaling
}

/// Returns the broker groups that are closed to new messages before this plan takes any step, each
/// with its reason.
///
/// A running group keeps its recorded reason. A group that has yet to start is closed as `New` if
/// it has no data. If it restarts on retained volumes, it is either open or closed as `Joining`.
fn closed_groups(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> BTreeMap<i32, BrokerGroupCloseReason> {
    let groups = cluster.broker.group_numbers();
    let running_groups: BTreeSet<i32> = observed.groups().collect();
    let has_retained_data = |group: i32| retention::has_unreleased_claim(cluster, observed, group);
    let is_new_cluster =
        running_groups.is_empty() && !groups.iter().copied().any(has_retained_data);
    let is_migrating = cluster.broker.migration.is_some();

    let mut closed = BTreeMap::new();
    for group in groups {
        let is_desired = cluster.broker.desired_groups.contains(&group);
        let recorded_reason = recorded_close_reason(cluster, observed, group);

        let reason = if !is_desired && has_no_own_messages(cluster, observed, group) {
            // The group was removed from the spec before it ever started. Marking it as `New` lets
            // it be deleted without a drain.
            Some(BrokerGroupCloseReason::New)
        } else if running_groups.contains(&group) {
            // During a migration, a group in the spec is open: it does not wait for the topics of
            // the other groups.
            if is_migrating && is_desired {
                None
            } else {
                recorded_reason
            }
        } else if is_desired && (is_new_cluster || is_migrating) {
            // All groups start at the same time, so no group has to wait for topics.
            None
        } else if recorded_reason == Some(BrokerGroupCloseReason::New) || !has_retained_data(group)
        {
            // The group starts without messages, and waits for the topics of the others.
            Some(BrokerGroupCloseReason::New)
        } else {
            // The group restarts on its retained volumes. If it was open, it stays open. If it was
            // closed, even because it was leaving, it is now closed as `Joining`.
            //
            // If its former state is unknown, it is open only if it is in the spec and no other
            // group has run. Only then is it certain that the group lacks no topics.
            let have_others_run =
                !running_groups.is_empty() || observed.kept_claim_record().is_some();
            let must_join =
                was_closed(cluster, observed, group).unwrap_or(have_others_run || !is_desired);
            must_join.then_some(BrokerGroupCloseReason::Joining)
        };

        if let Some(reason) = reason {
            closed.insert(group, reason);
        }
    }
    closed
}

/// Whether the broker group has never started, and so cannot hold the only copy of any message.
fn has_no_own_messages(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: i32,
) -> bool {
    if cluster.broker.migration.is_none() {
        return retention::has_never_started(cluster, observed, group);
    }

    // During a migration, a group that has caught up with its old master may hold the only copy of
    // some messages.
    let record = observed.group_record(&cluster.name, group);
    cluster.broker.follows_source(group) && record.is_some_and(|record| record.awaits_first_start)
}

/// Whether a broker group was closed to new messages. The answer comes from the group's record, or
/// else from its retained volume claims. Returns `None` if the group has neither.
fn was_closed(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: i32,
) -> Option<bool> {
    let name = names::broker_group(&cluster.name, group);
    match observed.records.get(&name) {
        Some(record) => Some(record.close_reason.is_some()),
        None => Some(observed.claim_record(&name)?.is_closed),
    }
}

/// The pod and the inventory of each master that has reported its topics, by group number.
pub(super) type MasterInventories = BTreeMap<i32, (String, Arc<BrokerMetadataInventory>)>;

/// The number of a group, with the pod and the inventory of its master.
type GroupInventory = (i32, String, Arc<BrokerMetadataInventory>);

/// Collects the inventories that the masters have reported.
pub(super) fn masters(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> MasterInventories {
    let master_of = |group: i32| {
        (0..MAX_REPLICAS_PER_GROUP).find_map(|ordinal| {
            let name = names::broker_pod(&cluster.name, group, ordinal);
            let pod = observed.pod(&name).filter(|pod| !pod.terminating)?;
            let inventory = pod.server.as_ref()?.inventory.clone()?;
            Some((name, inventory))
        })
    };
    observed
        .groups()
        .filter_map(|group| Some((group, master_of(group)?)))
        .collect()
}

/// Whether a topic must keep its queues, because its message keys are tied to them. It is enough
/// that the topic is ordered in one broker group, because a change to the topic may not have
/// reached the other groups yet.
pub(super) fn has_pinned_keys(
    cluster: &ValidatedClusterSpec,
    masters: &MasterInventories,
    topic: &str,
) -> bool {
    let mut copies = masters
        .values()
        .filter_map(|(_, inventory)| inventory.topics.get(topic));
    !cluster.broker.rebalance_topics.contains(topic) && copies.any(|copy| copy.ordered)
}

/// Decides the next steps for the groups that are added, refilled, rebalanced or removed.
struct ScalingPlanner<'a> {
    cluster: &'a mut ValidatedClusterSpec,
    observed: &'a ObservedCluster,
    desired_groups: BTreeSet<i32>,
    inventories: MasterInventories,
    scaling: ScalingPlan,
}

impl ScalingPlanner<'_> {
    fn name(&self, group: i32) -> String {
        self.cluster.broker.name(group)
    }

    /// Returns the pod and the inventory of a group's master, or an error message if the master has
    /// not responded.
    fn master_of(&self, group: i32) -> Result<(String, Arc<BrokerMetadataInventory>), String> {
        self.inventories
            .get(&group)
            .cloned()
            .ok_or_else(|| format!("the master of {} does not answer", self.name(group)))
    }

    /// Returns the inventories of the masters of these groups. If a master has not responded,
    /// returns an error message that names it. That is no error for a group that the user has
    /// declared lost; such a group is left out.
    fn masters_of(&self, groups: impl Iterator<Item = i32>) -> Result<Vec<GroupInventory>, String> {
        let mut inventories = Vec::new();
        for group in groups {
            match self.master_of(group) {
                Ok((pod, inventory)) => inventories.push((group, pod, inventory)),
                Err(_) if self.is_declared_lost(group) => {}
                Err(why) => return Err(why),
            }
        }
        Ok(inventories)
    }

    /// Whether the user has given up on the master of a group. With fixed roles, the user does so
    /// by marking the master's pod as ignored. If the group elects its master, a majority of its
    /// pods must be marked as ignored.
    fn is_declared_lost(&self, group: i32) -> bool {
        let is_ignored = |ordinal: i32| {
            let pod = names::broker_pod(&self.cluster.name, group, ordinal);
            self.observed.pod(&pod).is_some_and(|pod| pod.ignored)
        };
        if !self.cluster.elects_master(group) {
            return is_ignored(0);
        }
        let ignored_count: i32 = (0..MAX_REPLICAS_PER_GROUP)
            .map(is_ignored)
            .map(i32::from)
            .sum();
        ignored_count > self.cluster.broker.replicas(group) / 2
    }

    /// Reopens the leaving groups that the user has added back to the spec.
    fn reopen_groups(&mut self) {
        let closed = &mut self.cluster.broker.closed;
        closed.retain(|group, why| {
            !self.desired_groups.contains(group) || *why != BrokerGroupCloseReason::Leaving
        });
    }

    /// Copies the metadata of the established broker groups to each joining group, and opens the
    /// joining groups that have all of that metadata. A group is joining while it is closed as
    /// `New` or `Joining`. Every other running group is established.
    fn join(&mut self) {
        use BrokerGroupCloseReason::{Joining, New};

        let closed = self.cluster.broker.closed.clone();
        let (mut joining_groups, mut source_groups): (Vec<i32>, Vec<i32>) = self
            .observed
            .groups()
            .partition(|group| matches!(closed.get(group), Some(New | Joining)));

        // If no group is established, the sources are the groups that are closed as `Joining`.
        // Unlike `New` groups, they may have data on their volumes.
        if source_groups.is_empty() {
            source_groups.extend(
                joining_groups
                    .iter()
                    .filter(|group| closed[group] == Joining),
            );
        }

        // A joining group that was removed from the spec may be a source, but is not opened.
        joining_groups.retain(|group| self.desired_groups.contains(group));

        for group in joining_groups {
            let name = self.name(group);
            let copies = self.master_of(group).and_then(|(to, inventory)| {
                let sources = self.masters_of(source_groups.iter().copied())?;
                Ok(self.missing_metadata(&to, &inventory, &sources))
            });

            match copies {
                Ok(copies) if copies.is_empty() => self.open(group),
                Ok(copies) => {
                    self.wait(format!("{name} gets the topics of the other groups"));
                    self.scaling.copies.extend(copies);
                }
                Err(why) => self.wait(format!(
                    "{name} takes messages when it has the topics of all groups: {why}"
                )),
            }
        }
    }

    /// Copies the topics of the other groups to each group that has lost all its volumes.
    ///
    /// The plan does not wait for a master that is down, because that wait would also block the
    /// rebuild that brings the master back.
    fn refill(&mut self) {
        for group in &self.cluster.broker.emptied & &self.desired_groups {
            let Ok((to, inventory)) = self.master_of(group) else {
                continue;
            };

            let sources = self
                .masters_of(self.inventories.keys().copied())
                .unwrap_or_default();
            let copies = self.missing_metadata(&to, &inventory, &sources);
            if !copies.is_empty() {
                let name = self.name(group);
                self.wait(format!("{name} gets the topics of the other groups"));
                self.scaling.copies.extend(copies);
            } else if self.masters_of(self.observed.groups()).is_ok() {
                // The group counts as refilled only once its topics have been compared with those
                // of every other master.
                self.cluster.broker.emptied.remove(&group);
            }
        }
    }

    /// Takes the next step in opening a group for messages, once the group has all topics.
    ///
    /// A new group first becomes a joining group. It opens only when neither its record nor its
    /// volume claims mark it as empty any more. Otherwise it could receive messages and then be
    /// deleted without being drained.
    fn open(&mut self, group: i32) {
        let is_new = self.cluster.broker.closed.get(&group) == Some(&BrokerGroupCloseReason::New);
        if is_new
            && ObservedBrokerGroup::observe(self.cluster, self.observed, group).lacks_in_sync_slave
        {
            self.wait(format!(
                "{} takes messages when it has a slave",
                self.name(group)
            ));
        } else if is_new || retention::has_released_claim(self.cluster, self.observed, group) {
            self.cluster
                .broker
                .closed
                .insert(group, BrokerGroupCloseReason::Joining);
            self.wait(format!("{} is being opened", self.name(group)));
        } else {
            self.cluster.broker.closed.remove(&group);
        }
    }

    fn check(&self, step: GatedStep<'_>) -> Result<(), StepBlocker> {
        SafetyGate::new(self.cluster, self.observed).check(step)
    }

    fn wait(&mut self, why: String) {
        self.scaling.waiting.get_or_insert(why);
    }

    /// Plans how to copy from the `sources` the metadata that the master `to` lacks. `inventory`
    /// lists the metadata that `to` has now.
    ///
    /// Each topic and consumer group comes from the first source that has it. Once all of these are
    /// in place, the topics' readers are copied: the consumer groups that have offsets in a topic.
    fn missing_metadata(
        &self,
        to: &str,
        inventory: &BrokerMetadataInventory,
        sources: &[GroupInventory],
    ) -> Vec<PlannedMetadataCopy> {
        // A topic or consumer group is covered if `to` has it, or if a copy from an earlier source
        // brings it.
        let mut covered_topics: BTreeSet<&String> = inventory.topics.keys().collect();
        let mut covered_groups: BTreeSet<&String> = inventory.consumer_groups.iter().collect();

        let mut copies = Vec::new();
        for (_, from, source) in sources {
            let mut copy = PlannedMetadataCopy {
                from: from.clone(),
                to: to.to_owned(),
                ..PlannedMetadataCopy::default()
            };
            for (name, topic) in &source.topics {
                // Static topics are not copied. Neither are ordered topics whose message keys must
                // keep their queues.
                let may_spread = topic.logical_queues.is_none()
                    && !has_pinned_keys(self.cluster, &self.inventories, name);
                if may_spread && covered_topics.insert(name) {
                    copy.topics.insert(name.clone());
                }
            }
            for name in &source.consumer_groups {
                if covered_groups.insert(name) {
                    copy.consumer_groups.insert(name.clone());
                }
            }

            // Executing a copy also transfers the users that `to` lacks. So if users are missing, a
            // copy is needed even if it has no topic and no consumer group.
            let lacks_users = source
                .users
                .iter()
                .any(|(name, has_password)| *has_password && !inventory.users.contains_key(name));
            if lacks_users || !copy.topics.is_empty() || !copy.consumer_groups.is_empty() {
                copies.push(copy);
            }
        }
        if !copies.is_empty() {
            return copies;
        }

        let masters = sources
            .iter()
            .map(|(_, pod, source)| (pod, source.as_ref()));
        missing_readers(to, inventory, masters, &[])
    }

    /// Spreads the topics that are listed in `rebalanceTopics` over all groups of the spec. Each
    /// topic is first copied to the groups that lack it. For an order topic, the name servers' list
    /// of queues is then updated.
    fn rebalance(&mut self) {
        let topics = self.cluster.broker.rebalance_topics.clone();
        if topics.is_empty() {
            return;
        }
        // If a master does not respond, a later reconcile does the work.
        let Ok(masters) = self.masters_of(self.desired_groups.iter().copied()) else {
            return;
        };

        for topic in topics {
            let has_topic =
                |inventory: &BrokerMetadataInventory| inventory.topics.contains_key(&topic);

            // Copy from the first master that has the topic.
            let Some((_, from, source_inventory)) =
                masters.iter().find(|(.., inventory)| has_topic(inventory))
            else {
                continue;
            };
            // Static topics are never copied.
            if source_inventory.topics[&topic].logical_queues.is_some() {
                continue;
            }

            let copies: Vec<PlannedMetadataCopy> = masters
                .iter()
                .filter(|(.., inventory)| !has_topic(inventory))
                .map(|(_, to, _)| PlannedMetadataCopy {
                    from: from.clone(),
                    to: to.clone(),
                    topics: BTreeSet::from([topic.clone()]),
                    ..PlannedMetadataCopy::default()
                })
                .collect();

            // Add the new queues to the name servers' list only once every group has the topic.
            if copies.is_empty() {
                let leaving_group = None;
                self.update_order_topic(&topic, leaving_group, &masters);
            }
            self.scaling.copies.extend(copies);
        }
        self.scaling.copies.dedup();
    }

    /// Corrects the queue list that the name servers have for an order topic, if they have one.
    ///
    /// If a group is `leaving`, that group is removed from the list. Otherwise, each of `groups` is
    /// added to the list if it is open and has writable queues of the topic.
    fn update_order_topic(
        &mut self,
        topic: &str,
        leaving: Option<&str>,
        groups: &[GroupInventory],
    ) {
        let queues: Vec<(String, i32)> = groups
            .iter()
            .filter_map(|(group, _, inventory)| {
                let queue_count = inventory.topics.get(topic)?.write_queues;
                let is_open = recorded_close_reason(self.cluster, self.observed, *group).is_none();
                (queue_count > 0 && is_open).then(|| (self.name(*group), queue_count))
            })
            .collect();

        // Each name server has its own list. Among the lists that need a correction, take that of
        // the last name server. The corrected list is then set in all name servers.
        let corrected_list = self
            .observed
            .pods
            .iter()
            .rev()
            .filter_map(|pod| pod.server.as_ref()?.order_topics.get(topic))
            .find_map(|list| corrected_order_conf(list, leaving, &queues));
        if let Some(list) = corrected_list {
            self.scaling.order_topics.insert(topic.to_owned(), list);
        }
    }

    /// Takes the next step in removing a group, and reports its progress.
    ///
    /// A group is removed without a drain if it was never open, or if the user has declared it
    /// lost. Any other group is closed and drained first.
    fn leave(&mut self, group: i32) {
        let is_closed = recorded_close_reason(self.cluster, self.observed, group)
            == Some(BrokerGroupCloseReason::Leaving);
        let mut progress = ScaleInProgress {
            group: self.name(group),
            step: if is_closed {
                ScaleInStep::Draining
            } else {
                ScaleInStep::MovingTopics
            },
            backlog: None,
            waiting: None,
            remedy: None,
            is_refused: false,
        };

        match self.check(GatedStep::DiscardGroup(group)) {
            // A group that was never open needs no drain, and is closed already.
            Ok(()) => {
                let is_closed = true;
                self.remove(group, is_closed, &mut progress);
            }
            // The user has declared the group lost, so its unread messages are given up.
            Err(_) if self.check(GatedStep::GiveUpGroup(group)).is_ok() => {
                self.remove(group, is_closed, &mut progress);
            }
            // The group was never open, but its removal is blocked by something other than unread
            // messages. Just wait. Do not start a drain, because a drain can reopen the group,
            // which would then be open without the topics of the other groups.
            Err(blocker) if blocker.risk != StepRisk::UnreadMessages => {
                progress.waiting = Some(blocker.why);
                progress.remedy = blocker.remedy;
            }
            Err(_) => self.close_and_drain(group, is_closed, &mut progress),
        }
        self.scaling.scale_in = Some(progress);
    }

    /// Takes the next step in removing a group that may have unread messages: copies its topics to
    /// the staying groups, closes it, or waits until it is drained. `is_closed` says whether an
    /// earlier plan has closed the group.
    fn close_and_drain(&mut self, group: i32, is_closed: bool, progress: &mut ScaleInProgress) {
        let (from, inventory) = match self.master_of(group) {
            Ok(master) => master,
            Err(why) => return self.report_missing_master(group, why, progress),
        };
        let staying = match self.staying_masters() {
            Ok(staying) => staying,
            Err(why) => return self.report_missing_master(group, why, progress),
        };

        let copies = metadata_to_migrate(self.cluster, &from, &inventory, &staying);
        let close_blocker = self.check(GatedStep::CloseGroup(group)).err();
        let move_blocker = self.move_blocker(group, is_closed, &copies);

        // A blocker that has a remedy does not go away until the user applies that remedy. Such a
        // blocker stops the removal. If the group was closed for the removal, it is opened again.
        let mut blockers = close_blocker.iter().chain(&move_blocker);
        if let Some(refusal) = blockers.find(|blocker| blocker.remedy.is_some()) {
            let closed = &mut self.cluster.broker.closed;
            if closed.get(&group) == Some(&BrokerGroupCloseReason::Leaving) {
                closed.remove(&group);
            }
            progress.step = ScaleInStep::MovingTopics;
            progress.waiting = Some(refusal.why.clone());
            progress.remedy.clone_from(&refusal.remedy);
            progress.is_refused = true;
            return;
        }

        // The group has handed over its work when no metadata is left to copy, and no order topic
        // lists the group any more. If the group is still open and something blocks closing it, the
        // handover waits.
        let has_handed_over = if !is_closed && let Some(blocker) = close_blocker {
            progress.waiting = Some(blocker.why);
            false
        } else if copies.is_empty() {
            self.remove_from_order_topics(&progress.group, &staying);
            self.scaling.order_topics.is_empty()
        } else {
            false
        };
        self.scaling.copies.extend(copies);

        // Close the group once it has handed over. A closed group stays closed, even if a topic is
        // created on it later.
        if has_handed_over || is_closed {
            self.cluster
                .broker
                .closed
                .insert(group, BrokerGroupCloseReason::Leaving);
            progress.step = ScaleInStep::Draining;
        }

        // The drain begins only when an earlier plan has closed the group.
        if is_closed {
            self.drain(group, has_handed_over, progress);
        }
    }

    /// Returns the inventories of the broker groups that are not being removed. Fails if there is
    /// no such group.
    fn staying_masters(&self) -> Result<Vec<GroupInventory>, String> {
        let staying = self.masters_of(self.desired_groups.iter().copied())?;
        if staying.is_empty() {
            return Err("none of the remaining groups responds".to_owned());
        }
        Ok(staying)
    }

    /// Reports that the removal of `group` is waiting for a master, with `why` as the reason. If it
    /// is the master of `group` itself that is missing, the report also tells the user how to give
    /// up the group.
    fn report_missing_master(&self, group: i32, why: String, progress: &mut ScaleInProgress) {
        if lost::absent_since(self.cluster, self.observed, group).is_none() {
            progress.waiting = Some(why);
            return;
        }

        let entry = lost::entry(self.cluster, self.observed, group);
        progress.remedy = lost::remedy(entry, &progress.group);
        progress.waiting = Some(match entry {
            LostBrokerGroupEntry::Current => format!(
                "{why}; it is given up after {} minutes without a master",
                MIN_ABSENCE_SECONDS / 60
            ),
            _ => why,
        });
    }

    /// Returns why the queues of a leaving group must not move to the other groups, or `None` if
    /// they may move.
    fn move_blocker(
        &self,
        group: i32,
        is_closed: bool,
        copies: &[PlannedMetadataCopy],
    ) -> Option<StepBlocker> {
        // Once a group is closed, its message keys already map to the queues of other groups. So no
        // more keys move, unless the group has received an ordered topic again since it was closed.
        let mut copied_topics = copies.iter().flat_map(|copy| &copy.topics);
        let moves_keys = !is_closed
            || copied_topics.any(|topic| has_pinned_keys(self.cluster, &self.inventories, topic));
        if !moves_keys {
            return None;
        }
        self.check(GatedStep::MoveQueues(group)).err()
    }

    /// Removes the group with this broker name from the queue lists of all order topics.
    fn remove_from_order_topics(&mut self, broker_name: &str, staying: &[GroupInventory]) {
        let topics: BTreeSet<String> = self
            .observed
            .pods
            .iter()
            .filter_map(|pod| pod.server.as_ref())
            .flat_map(|server| server.order_topics.keys().cloned())
            .collect();
        for topic in topics {
            self.update_order_topic(&topic, Some(broker_name), staying);
        }
    }

    /// Reports the backlog of a closed group, and removes the group once it is drained.
    /// `has_handed_over` says whether the other groups have all its topics, which the removal also
    /// requires.
    fn drain(&mut self, group: i32, has_handed_over: bool, progress: &mut ScaleInProgress) {
        let reader_copies =
            readers::missing_readers_of_group(self.cluster, &self.inventories, group);
        self.scaling.copies.extend(reader_copies);
        progress.backlog = remaining_backlog(self.cluster, self.observed, group);

        match self.check(GatedStep::RemoveGroup(group)) {
            Ok(()) if has_handed_over => self.remove(group, true, progress),
            // Unread messages are not given as a reason to wait, because the status lists them in
            // detail.
            Err(blocker) if blocker.risk != StepRisk::UnreadMessages => {
                progress.waiting = Some(blocker.why);
            }
            _ => {}
        }
    }

    /// Takes the next step in removing a group, after the safety checks have allowed the removal.
    /// First the group is closed and its volumes are released. Once both have taken effect, the
    /// group is dropped from the cluster.
    fn remove(&mut self, group: i32, is_closed: bool, progress: &mut ScaleInProgress) {
        if is_closed && retention::is_released(self.cluster, self.observed, group) {
            self.cluster.broker.closed.remove(&group);
            self.cluster.broker.groups.remove(&group);
        } else {
            if !is_closed {
                self.cluster
                    .broker
                    .closed
                    .insert(group, BrokerGroupCloseReason::Leaving);
            }
            self.scaling.released = Some(group);
        }
        progress.step = ScaleInStep::Removing;
    }
}

/// Returns the unread messages of a group, if its master has reported them.
pub(super) fn remaining_backlog(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: i32,
) -> Option<ScaleInBlockingBacklog> {
    let unread = observed
        .pods
        .iter()
        .filter(|pod| names::group_of(&pod.name) == Some(group) && !pod.terminating)
        .find_map(|pod| pod.server.as_ref()?.unread.clone())?;
    Some(ScaleInBlockingBacklog::new(
        unread,
        &cluster.broker.scale_in,
    ))
}

/// Plans how to copy the metadata of a leaving broker group to the `staying` broker groups. `from`
/// is the pod of the leaving group's master, and `leaving` is the inventory of that master.
///
/// Topics and consumer groups are copied first. A later plan then copies the topics' readers, which
/// are the consumer groups that have offsets in a topic. An empty result means that the staying
/// groups have everything.
fn metadata_to_migrate(
    cluster: &ValidatedClusterSpec,
    from: &str,
    leaving: &BrokerMetadataInventory,
    staying: &[GroupInventory],
) -> Vec<PlannedMetadataCopy> {
    // A topic moves if the staying groups have too few queues of it. Static topics are never
    // copied.
    let topics_to_move: Vec<(&String, &TopicSummary)> = leaving
        .topics
        .iter()
        .filter(|(name, topic)| {
            topic.logical_queues.is_none() && needs_more_queues(cluster, name, topic, staying)
        })
        .collect();

    // Each staying group gets the consumer groups that it lacks. It also gets a topic from
    // `topics_to_move`, unless it already has as many writable queues of that topic as the leaving
    // group.
    let mut copies = Vec::new();
    for (_, to, inventory) in staying {
        let topics = topics_to_move.iter().filter(|(name, topic)| {
            let existing = inventory.topics.get(name.as_str());
            existing.is_none_or(|existing| existing.write_queues < topic.write_queues)
        });
        let consumer_groups = leaving
            .consumer_groups
            .difference(&inventory.consumer_groups);

        let copy = PlannedMetadataCopy {
            from: from.to_owned(),
            to: to.clone(),
            topics: topics.map(|(name, _)| (*name).clone()).collect(),
            consumer_groups: consumer_groups.cloned().collect(),
            ..PlannedMetadataCopy::default()
        };
        if !copy.topics.is_empty() || !copy.consumer_groups.is_empty() {
            copies.push(copy);
        }
    }
    if !copies.is_empty() {
        return copies;
    }

    // All topics are in place, so copy their readers now. The leaving group may be the only broker
    // group that knows these readers.
    let from = from.to_owned();
    let ignored_groups = &cluster.broker.scale_in.ignored_consumer_groups;
    staying
        .iter()
        .flat_map(|(_, to, inventory)| {
            missing_readers(
                to,
                inventory,
                [(&from, leaving)].into_iter(),
                ignored_groups,
            )
        })
        .collect()
}

/// Whether the `staying` groups need more queues to replace the leaving group. They do if they lack
/// one of its topics, or if together they have fewer writable queues of that topic than the leaving
/// group. The queues of fenced groups do not count.
fn needs_more_queues(
    cluster: &ValidatedClusterSpec,
    name: &str,
    topic: &TopicSummary,
    staying: &[GroupInventory],
) -> bool {
    let queue_counts: Vec<i32> = staying
        .iter()
        .filter(|(group, ..)| may_accept_messages(cluster, *group))
        .filter_map(|(.., inventory)| Some(inventory.topics.get(name)?.write_queues))
        .collect();
    queue_counts.is_empty() || queue_counts.iter().sum::<i32>() < topic.write_queues
}

/// Returns the corrected queue list of an order topic, or `None` if `list` is already correct or
/// would become empty. A list has the form `broker-0:4;broker-1:4`.
///
/// The `leaving` broker is removed from the list. The brokers in `queues` are added if no broker is
/// leaving, or if the list would otherwise become empty.
fn corrected_order_conf(
    list: &str,
    leaving: Option<&str>,
    queues: &[(String, i32)],
) -> Option<String> {
    let broker_of = |entry: &str| entry.split(':').next().unwrap_or_default().to_owned();
    let old_entries: Vec<&str> = list.split(';').filter(|entry| !entry.is_empty()).collect();
    let mut new_entries: Vec<String> = old_entries
        .iter()
        .filter(|entry| leaving != Some(&broker_of(entry)))
        .map(|entry| (*entry).to_owned())
        .collect();

    if leaving.is_none() || new_entries.is_empty() {
        let missing = queues
            .iter()
            .filter(|(broker, _)| !old_entries.iter().any(|entry| broker_of(entry) == *broker));
        new_entries.extend(missing.map(|(broker, queues)| format!("{broker}:{queues}")));
    }

    (!new_entries.is_empty() && new_entries != old_entries).then(|| new_entries.join(";"))
}

#[cfg(test)]
mod tests;

//! Adds and removes whole broker groups.
//!
//! A new group accepts no messages until it has the topics and consumer groups of the other broker
//! groups. Ordered and compacted topics are not copied unless the user lists them in
//! `rebalanceTopics`. Copying such a topic would add queues, so its message keys would map to other
//! queues. Removing queues has the same effect, so a group that has such a topic is removed only if
//! the topic is in `rebalanceTopics`. Static topics are never copied, and a group that has a queue
//! of a static topic is not removed.
//!
//! A group that has lost all its volumes gets the same topics as a new group. Unlike a new group,
//! it accepts messages in the meantime, because the other groups may be down.
//!
//! Groups that were removed from the spec are deleted one at a time, the highest number first:
//! 1. The remaining groups get all topics and consumer groups of the leaving group, with at least
//!    as many writable queues.
//! 2. The group is closed: it accepts no new messages. Clients notice this when they next refresh
//!    their routes.
//! 3. When no message has arrived for a while and consumers have read everything, the group's
//!    volumes are released (see `retention`), and the group is deleted.
//!
//! A broker group is also told which consumer groups read its topics. This happens before the
//! broker group opens, and while it is drained (see `readers`).
//!
//! If a leaving group has lost its master, none of these steps is possible. Such a group is deleted
//! when the user lists it in `lostBrokerGroups`. A leaving group that has never accepted messages
//! is deleted at once.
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
    /// Whether each user has a password, by user name. The users are fetched from the broker only
    /// if [`RequiredScalingReports::users`] is set.
    pub users: BTreeMap<String, bool>,
    /// The consumer groups that have offsets on this broker. They are fetched from the broker only
    /// if [`RequiredScalingReports::readers`] is set.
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
    /// The consumer groups that read each topic. On the target master, these groups get a consumer
    /// offset at the oldest message of each queue. This also applies to a target that returns with
    /// its old volume, because that volume may hold messages that the groups have not read.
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
    /// The reason why the removal is waiting, if it is.
    pub waiting: Option<String>,
    /// Advice for the user in case the wait does not end.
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
    /// The reason why a new or emptied group is waiting, if one is.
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

/// Plans the addition and removal of broker groups. Returns the metadata to copy between groups,
/// and the progress of the group that is being removed, if any.
///
/// Also updates these fields of `cluster.broker`:
/// - `groups`: the groups that exist for now
/// - `closed`: the groups that accept no new messages
/// - `emptied`: the groups that have lost all their volumes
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
    let may_leave = |group: &i32| !is_migrating || cluster.broker.closed.contains_key(group);
    let leaving_group = next_to_leave(cluster, observed).filter(may_leave);

    let mut planner = ScalingPlanner {
        inventories: masters(cluster, observed),
        desired_groups: cluster.broker.desired_groups.clone(),
        cluster,
        observed,
        scaling: ScalingPlan::default(),
    };
    if !is_migrating {
        planner.reopen_groups();
        planner.admit_joining_groups();
        planner.refill_emptied_groups();
        planner.spread_rebalanced_topics();
    }
    if let Some(group) = leaving_group {
        planner.advance_removal(group);
    }
    planner.scaling
}

/// Returns the broker groups that are *closed*, which means that they accept no new messages, each
/// with its reason. This is the state before this plan takes any step.
///
/// A running group normally keeps the reason that an earlier plan has recorded. A group that has
/// yet to start is normally closed until it has the topics of the other groups. The reason is then
/// `New` if the group has no data, and `Joining` if it restarts on volumes that were retained from
/// an earlier run.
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

        // The reason is `None` if the group is open.
        let reason = if !is_desired && has_no_own_messages(cluster, observed, group) {
            // The group was removed from the spec before it ever started. Close it as `New`,
            // because such a group is deleted at once, without waiting for consumers.
            Some(BrokerGroupCloseReason::New)
        } else if running_groups.contains(&group) {
            // A running group keeps its recorded reason, unless it is in the spec during a
            // migration. Such a group is open, because it gets its topics from the old cluster
            // instead of waiting for the other groups.
            if is_migrating && is_desired {
                None
            } else {
                recorded_reason
            }
        } else if is_desired && (is_new_cluster || is_migrating) {
            // The group has yet to start, but it need not wait for the other groups' topics. In a
            // new cluster, all groups start together. In a migration, each group gets its topics
            // from the old cluster.
            None
        } else if recorded_reason == Some(BrokerGroupCloseReason::New) || !has_retained_data(group)
        {
            // The group starts without messages, and waits for the topics of the others.
            Some(BrokerGroupCloseReason::New)
        } else {
            // The group restarts on its retained volumes. It is open at once, unless it may lack
            // topics of the other groups.
            let may_lack_topics = must_rejoin(cluster, observed, group);
            may_lack_topics.then_some(BrokerGroupCloseReason::Joining)
        };

        if let Some(reason) = reason {
            closed.insert(group, reason);
        }
    }
    closed
}

/// Whether a group that restarts on its retained volumes must get the topics of the other groups
/// before it accepts messages. It must if it was closed when it last ran. The reason for closing
/// does not matter: both a joining group and a leaving group may lack topics.
fn must_rejoin(cluster: &ValidatedClusterSpec, observed: &ObservedCluster, group: i32) -> bool {
    if let Some(was_closed) = was_closed(cluster, observed, group) {
        return was_closed;
    }

    // It is unknown whether the group was closed. So assume that it lacks topics if another group
    // has ever run, or if it is not in the spec.
    let have_others_run =
        observed.groups().next().is_some() || observed.kept_claim_record().is_some();
    have_others_run || !cluster.broker.desired_groups.contains(&group)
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

    // During a migration, a group counts as never started only if it still follows its old master
    // and has never had a ready pod. Any other group may have caught up with the old master, and
    // may now hold the only copy of some messages.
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

/// The master of a broker group, with the inventory that it has reported.
struct GroupMaster {
    group: i32,
    pod: String,
    inventory: Arc<BrokerMetadataInventory>,
}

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

/// Whether a topic must keep its queues, because its message keys are tied to those queues. This is
/// true as soon as the topic is ordered in one broker group, because a change to the topic may not
/// have reached the other groups yet.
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
    /// returns an error message that names that master. If the user has declared that master's
    /// group lost, the group is skipped instead.
    fn masters_of(&self, groups: impl Iterator<Item = i32>) -> Result<Vec<GroupMaster>, String> {
        let mut inventories = Vec::new();
        for group in groups {
            match self.master_of(group) {
                Ok((pod, inventory)) => inventories.push(GroupMaster {
                    group,
                    pod,
                    inventory,
                }),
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

    /// Prepares the joining broker groups for messages.
    ///
    /// A running group is *joining* if it is closed to messages until it has the metadata of the
    /// other groups. Its close reason is `New` if it has never accepted messages, and `Joining` if
    /// it may have data on its volumes. Every other running group is *established*.
    ///
    /// This function copies the metadata of the established groups to each joining group, and opens
    /// each joining group that has all of that metadata.
    fn admit_joining_groups(&mut self) {
        use BrokerGroupCloseReason::{Joining, New};

        let closed = self.cluster.broker.closed.clone();
        let (mut joining_groups, mut source_groups): (Vec<i32>, Vec<i32>) = self
            .observed
            .groups()
            .partition(|group| matches!(closed.get(group), Some(New | Joining)));

        // The established groups are the sources of the copies. If there are none, the groups with
        // the reason `Joining` are the sources instead, because they may have data on their
        // volumes.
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
                Ok(copies) if copies.is_empty() => self.advance_opening(group),
                Ok(copies) => {
                    self.report_waiting(format!("{name} gets the topics of the other groups"));
                    self.scaling.copies.extend(copies);
                }
                Err(why) => self.report_waiting(format!(
                    "{name} takes messages when it has the topics of all groups: {why}"
                )),
            }
        }
    }

    /// Copies the topics of the other groups to each group that has lost all its volumes.
    ///
    /// The plan does not wait for a master that is down, because that wait would also block the
    /// rebuild that brings the master back.
    fn refill_emptied_groups(&mut self) {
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
                self.report_waiting(format!("{name} gets the topics of the other groups"));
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
    /// A new group first changes from `New` to `Joining`. The group opens only once its record and
    /// its volume claims no longer mark it as empty. A group that is marked as empty can be deleted
    /// without being drained, so it must not receive messages.
    fn advance_opening(&mut self, group: i32) {
        let is_new = self.cluster.broker.closed.get(&group) == Some(&BrokerGroupCloseReason::New);
        if is_new
            && ObservedBrokerGroup::observe(self.cluster, self.observed, group).lacks_in_sync_slave
        {
            self.report_waiting(format!(
                "{} takes messages when it has a slave",
                self.name(group)
            ));
        } else if is_new || retention::has_released_claim(self.cluster, self.observed, group) {
            self.cluster
                .broker
                .closed
                .insert(group, BrokerGroupCloseReason::Joining);
            self.report_waiting(format!("{} is being opened", self.name(group)));
        } else {
            self.cluster.broker.closed.remove(&group);
        }
    }

    fn check(&self, step: GatedStep<'_>) -> Result<(), StepBlocker> {
        SafetyGate::new(self.cluster, self.observed).check(step)
    }

    fn report_waiting(&mut self, why: String) {
        self.scaling.waiting.get_or_insert(why);
    }

    /// Plans how to copy from the `sources` the metadata that the master `to` lacks. `inventory`
    /// lists the metadata that `to` has now.
    ///
    /// A topic's *readers* are the consumer groups that have offsets in that topic. The copying
    /// takes two rounds. First, each topic and consumer group is copied from the first source that
    /// has it. Once all of these are in place, a later call plans to copy the readers.
    fn missing_metadata(
        &self,
        to: &str,
        inventory: &BrokerMetadataInventory,
        sources: &[GroupMaster],
    ) -> Vec<PlannedMetadataCopy> {
        // A topic or consumer group is covered if `to` has it, or if a copy from an earlier source
        // brings it.
        let mut covered_topics: BTreeSet<&String> = inventory.topics.keys().collect();
        let mut covered_groups: BTreeSet<&String> = inventory.consumer_groups.iter().collect();

        let mut copies = Vec::new();
        for source in sources {
            let mut copy = PlannedMetadataCopy {
                from: source.pod.clone(),
                to: to.to_owned(),
                ..PlannedMetadataCopy::default()
            };
            for (name, topic) in &source.inventory.topics {
                // Two kinds of topic are not copied. One is a static topic, which has
                // `logical_queues`. The other is an ordered topic whose message keys must stay in
                // their queues (*pinned keys*), because more queues would map the keys to other
                // queues.
                let may_spread = topic.logical_queues.is_none()
                    && !has_pinned_keys(self.cluster, &self.inventories, name);
                if may_spread && covered_topics.insert(name) {
                    copy.topics.insert(name.clone());
                }
            }
            for name in &source.inventory.consumer_groups {
                if covered_groups.insert(name) {
                    copy.consumer_groups.insert(name.clone());
                }
            }

            // Executing a copy also transfers the users that `to` lacks. So if users are missing, a
            // copy is needed even if it has no topic and no consumer group. A user without a
            // password does not count, because such a user is never transferred.
            let lacks_users =
                source.inventory.users.iter().any(|(name, has_password)| {
                    *has_password && !inventory.users.contains_key(name)
                });
            if lacks_users || !copy.topics.is_empty() || !copy.consumer_groups.is_empty() {
                copies.push(copy);
            }
        }
        if !copies.is_empty() {
            return copies;
        }

        // `to` has all topics and consumer groups, so copy the readers now.
        let masters = sources
            .iter()
            .map(|source| (&source.pod, source.inventory.as_ref()));
        let ignored_groups = [];
        missing_readers(to, inventory, masters, &ignored_groups)
    }

    /// Spreads the topics that are listed in `rebalanceTopics` over all groups of the spec. Each
    /// topic is first copied to the groups that lack it. An *order topic* also has a list of its
    /// queues in the name servers, and that list is then updated.
    fn spread_rebalanced_topics(&mut self) {
        let topics = self.cluster.broker.rebalance_topics.clone();
        if topics.is_empty() {
            return;
        }
        // If a master does not respond, a later reconcile does the work.
        let Ok(masters) = self.masters_of(self.desired_groups.iter().copied()) else {
            return;
        };

        for topic in topics {
            let has_topic = |master: &GroupMaster| master.inventory.topics.contains_key(&topic);

            // Copy from the first master that has the topic.
            let Some(source) = masters.iter().find(|master| has_topic(master)) else {
                continue;
            };
            // Static topics, which are those with `logical_queues`, are never copied.
            if source.inventory.topics[&topic].logical_queues.is_some() {
                continue;
            }

            let copies: Vec<PlannedMetadataCopy> = masters
                .iter()
                .filter(|master| !has_topic(master))
                .map(|target| PlannedMetadataCopy {
                    from: source.pod.clone(),
                    to: target.pod.clone(),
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

    /// Corrects the queue list of an order topic in the name servers. Does nothing if the name
    /// servers have no list for the topic.
    ///
    /// If a group is `leaving`, that group is removed from the list. Otherwise, each of `groups` is
    /// added to the list if it is open and has writable queues of the topic.
    fn update_order_topic(&mut self, topic: &str, leaving: Option<&str>, groups: &[GroupMaster]) {
        let queues: Vec<(String, i32)> = groups
            .iter()
            .filter_map(|master| {
                let queue_count = master.inventory.topics.get(topic)?.write_queues;
                let is_open =
                    recorded_close_reason(self.cluster, self.observed, master.group).is_none();
                (queue_count > 0 && is_open).then(|| (self.name(master.group), queue_count))
            })
            .collect();

        // Each name server has its own list. Correct the list of the last name server whose list is
        // wrong. The result is then set in all name servers.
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
    /// A group is normally closed to new messages and then *drained*: its removal waits until
    /// consumers have read its messages. The drain is skipped if the group was never open, or if
    /// the user has declared the group lost.
    fn advance_removal(&mut self, group: i32) {
        let is_closed_as_leaving = recorded_close_reason(self.cluster, self.observed, group)
            == Some(BrokerGroupCloseReason::Leaving);
        let mut progress = ScaleInProgress {
            group: self.name(group),
            step: if is_closed_as_leaving {
                ScaleInStep::Draining
            } else {
                ScaleInStep::MovingTopics
            },
            backlog: None,
            waiting: None,
            remedy: None,
            is_refused: false,
        };

        // First check whether the group may be discarded, that is, removed without a drain.
        match self.check(GatedStep::DiscardGroup(group)) {
            // The group was never open, so it has no messages and is still closed.
            Ok(()) => {
                let is_already_closed = true;
                self.release_and_drop(group, is_already_closed, &mut progress);
            }
            // The user has declared the group lost, so its unread messages are given up.
            Err(_) if self.check(GatedStep::GiveUpGroup(group)).is_ok() => {
                self.release_and_drop(group, is_closed_as_leaving, &mut progress);
            }
            // `DiscardGroup` rejects a group that has ever been open with the risk
            // `UnreadMessages`. Any other risk means that the group was never open, and that
            // something else blocks its removal. Wait instead of starting a drain: a drain could
            // end with the group being opened, although it lacks the topics of the other groups.
            Err(blocker) if blocker.risk != StepRisk::UnreadMessages => {
                progress.waiting = Some(blocker.why);
                progress.remedy = blocker.remedy;
            }
            // The group may have unread messages.
            Err(_) => self.close_and_drain(group, is_closed_as_leaving, &mut progress),
        }
        self.scaling.scale_in = Some(progress);
    }

    /// Takes the next step in removing a broker group that may have unread messages.
    ///
    /// The removal has three steps:
    /// 1. The group *hands over*: its metadata is copied to the staying groups, and it is removed
    ///    from the queue lists of the order topics.
    /// 2. The group is *closed* to new messages. `is_closed` says whether an earlier plan has done
    ///    that.
    /// 3. The group is *drained*: consumers read its remaining messages.
    fn close_and_drain(&mut self, group: i32, is_closed: bool, progress: &mut ScaleInProgress) {
        // Every step needs the masters of the leaving group and of all staying groups.
        let (leaving_master_pod, inventory) = match self.master_of(group) {
            Ok(master) => master,
            Err(why) => return self.report_missing_master(group, why, progress),
        };
        let staying = match self.staying_masters() {
            Ok(staying) => staying,
            Err(why) => return self.report_missing_master(group, why, progress),
        };

        // `copies` is the metadata that the staying groups still lack.
        let copies = metadata_to_migrate(self.cluster, &leaving_master_pod, &inventory, &staying);

        // A *blocker* is a reason why a step is unsafe now. `close_blocker` forbids closing the
        // group. `move_blocker` forbids moving the group's queues to the staying groups.
        let close_blocker = self.check(GatedStep::CloseGroup(group)).err();
        let move_blocker = self.move_blocker(group, is_closed, &copies);

        // A blocker that has a remedy stays until the user applies that remedy, so refuse the
        // removal instead of waiting. Only `close_blocker` can be temporary, and it is handled
        // below. The check for `move_blocker` waits only if the group's master has not responded,
        // and this function has already returned in that case.
        let mut blockers = close_blocker.iter().chain(&move_blocker);
        if let Some(refusal) = blockers.find(|blocker| blocker.remedy.is_some()) {
            return self.refuse_removal(group, refusal, progress);
        }

        if is_closed {
            // The closed group may have received a new topic, so hand over again. The group stays
            // closed meanwhile.
            let has_handed_over = self.hand_over(&progress.group, copies, &staying);
            self.close_as_leaving(group, progress);
            self.drain(group, has_handed_over, progress);
        } else if let Some(blocker) = close_blocker {
            // `close_blocker` keeps the group open for now. Its metadata can be copied meanwhile.
            progress.waiting = Some(blocker.why);
            self.scaling.copies.extend(copies);
        } else {
            // Close the group once it has handed over. A later plan begins the drain.
            let has_handed_over = self.hand_over(&progress.group, copies, &staying);
            if has_handed_over {
                self.close_as_leaving(group, progress);
            }
        }
    }

    /// Stops the removal of a group. If the group was closed for the removal, it is opened again.
    fn refuse_removal(
        &mut self,
        group: i32,
        refusal: &StepBlocker,
        progress: &mut ScaleInProgress,
    ) {
        let closed = &mut self.cluster.broker.closed;
        if closed.get(&group) == Some(&BrokerGroupCloseReason::Leaving) {
            closed.remove(&group);
        }
        progress.step = ScaleInStep::MovingTopics;
        progress.waiting = Some(refusal.why.clone());
        progress.remedy.clone_from(&refusal.remedy);
        progress.is_refused = true;
    }

    /// Takes the next step in handing the work of a leaving group to the `staying` groups. First
    /// the `copies` are made. Then the leaving group is removed from the queue lists of the order
    /// topics. Returns true once both steps are done.
    fn hand_over(
        &mut self,
        broker_name: &str,
        copies: Vec<PlannedMetadataCopy>,
        staying: &[GroupMaster],
    ) -> bool {
        if !copies.is_empty() {
            self.scaling.copies.extend(copies);
            return false;
        }
        self.remove_from_order_topics(broker_name, staying);
        self.scaling.order_topics.is_empty()
    }

    fn close_as_leaving(&mut self, group: i32, progress: &mut ScaleInProgress) {
        self.cluster
            .broker
            .closed
            .insert(group, BrokerGroupCloseReason::Leaving);
        progress.step = ScaleInStep::Draining;
    }

    /// Returns the inventories of the broker groups that are not being removed. Fails if there is
    /// no such group.
    fn staying_masters(&self) -> Result<Vec<GroupMaster>, String> {
        let staying = self.masters_of(self.desired_groups.iter().copied())?;
        if staying.is_empty() {
            return Err("none of the remaining groups responds".to_owned());
        }
        Ok(staying)
    }

    /// Reports that the removal of `group` is waiting for a master, with `why` as the reason. If
    /// the missing master belongs to `group`, the report also tells the user how to declare the
    /// group lost.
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
    fn remove_from_order_topics(&mut self, broker_name: &str, staying: &[GroupMaster]) {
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

    /// Reports the backlog of a closed group, and removes the group once it is drained. The removal
    /// also requires `has_handed_over`, which says that the other groups have all topics of the
    /// closed group.
    fn drain(&mut self, group: i32, has_handed_over: bool, progress: &mut ScaleInProgress) {
        let reader_copies =
            readers::missing_readers_of_group(self.cluster, &self.inventories, group);
        self.scaling.copies.extend(reader_copies);
        progress.backlog = remaining_backlog(self.cluster, self.observed, group);

        match self.check(GatedStep::RemoveGroup(group)) {
            Ok(()) if has_handed_over => {
                let is_closed = true;
                self.release_and_drop(group, is_closed, progress);
            }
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
    fn release_and_drop(&mut self, group: i32, is_closed: bool, progress: &mut ScaleInProgress) {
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
/// A topic's *readers* are the consumer groups that have offsets in that topic. The copying takes
/// two rounds. First, topics and consumer groups are copied. Once these are in place, a later plan
/// copies the readers. An empty result means that the staying groups have everything.
fn metadata_to_migrate(
    cluster: &ValidatedClusterSpec,
    from: &str,
    leaving: &BrokerMetadataInventory,
    staying: &[GroupMaster],
) -> Vec<PlannedMetadataCopy> {
    // A topic moves if the staying groups have too few queues of it. Static topics, which are those
    // with `logical_queues`, are never copied.
    let topics_to_move: Vec<(&String, &TopicSummary)> = leaving
        .topics
        .iter()
        .filter(|(name, topic)| {
            topic.logical_queues.is_none() && needs_more_queues(cluster, name, topic, staying)
        })
        .collect();

    // Each staying group gets the consumer groups that it lacks. It also gets each topic in
    // `topics_to_move` for which it has fewer writable queues than the leaving group.
    let mut copies = Vec::new();
    for GroupMaster { pod, inventory, .. } in staying {
        let topics = topics_to_move.iter().filter(|(name, topic)| {
            let Some(existing) = inventory.topics.get(name.as_str()) else {
                return true;
            };
            existing.write_queues < topic.write_queues
        });
        let consumer_groups = leaving
            .consumer_groups
            .difference(&inventory.consumer_groups);

        let copy = PlannedMetadataCopy {
            from: from.to_owned(),
            to: pod.clone(),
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

    // The staying groups have all topics, so copy the topics' readers (the consumer groups with
    // offsets in them) now. The leaving group may be the only broker group that knows these
    // readers.
    let from = from.to_owned();
    let ignored_groups = &cluster.broker.scale_in.ignored_consumer_groups;
    staying
        .iter()
        .flat_map(|master| {
            missing_readers(
                &master.pod,
                &master.inventory,
                [(&from, leaving)].into_iter(),
                ignored_groups,
            )
        })
        .collect()
}

/// Whether the `staying` groups need more queues of the topic `name` to replace the leaving group.
/// This is the case if none of them has the topic, or if together they have fewer writable queues
/// of it than the leaving group. The queues of fenced groups do not count.
fn needs_more_queues(
    cluster: &ValidatedClusterSpec,
    name: &str,
    topic: &TopicSummary,
    staying: &[GroupMaster],
) -> bool {
    let queue_counts: Vec<i32> = staying
        .iter()
        .filter(|master| may_accept_messages(cluster, master.group))
        .filter_map(|master| Some(master.inventory.topics.get(name)?.write_queues))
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

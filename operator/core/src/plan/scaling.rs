//! Adds and removes whole broker groups.
//!
//! A new group takes no messages until it has the topics and consumer groups of the others. Ordered
//! and compacted topics are left out, because with more queues a key goes to another queue, unless
//! the user names them in `rebalanceTopics`. A group that has such a topic is removed only then,
//! too. Static topics are never copied, and a group with a queue of one is not removed. A group that has
//! lost all its volumes gets the same topics, but stays open: the others may be away.
//!
//! Groups that the spec has no more are removed one at a time, the highest first:
//! 1. The groups that stay get all its topics and consumer groups, with at least as many writable
//!    queues.
//! 2. It takes no new messages. Clients hear that with their next routes.
//! 3. When no message has arrived for a while and consumers have read everything, its volumes are
//!    released (`retention`), and it is removed.
//!
//! A group also learns who reads its topics, before it opens and while it is drained (`readers`).
//!
//! A group whose master is gone can do none of this. It is removed when the user gives it up in
//! `lostBrokerGroups`. One that has never taken messages is removed at once.
//!
//! Until then, the group opens again if the spec has it again. The record of a closed group
//! has the reason, so nothing else has to be remembered.

pub(super) mod lost;
pub(super) mod readers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use protocol::body::{TopicConfig, UnreadMessages};

use self::lost::{LostBrokerGroupEntry, MIN_ABSENCE_SECONDS};
use self::readers::missing_readers;
use super::gate::{GatedStep, SafetyGate, StepBlocker, StepRisk, may_take_messages};
use super::group::ObservedBrokerGroup;
use super::{ObservedCluster, parallel_restart, retention};
use crate::api::{MAX_GROUPS, MAX_REPLICAS_PER_GROUP, ScaleInSpec, ScaleInStep};
use crate::names;
use crate::validate::{BrokerGroupCloseReason, ValidatedClusterSpec};

/// Clients ask for routes every 30 s. If no message has arrived for this long, they all know that
/// the group is closed.
pub const QUIET_MS: i64 = 60_000;

/// The topics and consumer groups of a broker, without the topics that every broker makes itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BrokerMetadataInventory {
    pub topics: BTreeMap<String, TopicSummary>,
    pub consumer_groups: BTreeSet<String>,
    /// Whether each user has a password. They are read only for [`RequiredScalingReports::users`].
    pub users: BTreeMap<String, bool>,
    /// The consumer groups that have offsets here. They are read only for
    /// [`RequiredScalingReports::readers`].
    pub readers: TopicReaders,
}

/// The consumer groups that read each topic, by the name of the topic.
pub type TopicReaders = BTreeMap<String, BTreeSet<String>>;

/// A topic on one broker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TopicSummary {
    /// Queues to which clients may send.
    pub write_queues: i32,
    /// It has no queue at all, not even one that is only read.
    pub lacks_queues: bool,
    /// The order of each key's messages matters, and the key decides about the queue: the topic is
    /// FIFO, a parent of lite topics, or compacted.
    pub ordered: bool,
    /// Of a static topic: its logical queues on this broker. Such a topic is never copied, because
    /// its queues are fixed.
    pub logical_queues: Option<usize>,
}

/// Attribute of a topic: the type of its messages (5.x).
pub(crate) const MESSAGE_TYPE: &str = "message.type";
/// Value of [`MESSAGE_TYPE`] for messages with an order.
pub(crate) const FIFO: &str = "FIFO";
/// Attribute of a topic: what happens to old messages.
pub(crate) const CLEANUP_POLICY: &str = "cleanup.policy";
/// Value of [`CLEANUP_POLICY`]: the newest message of each key stays.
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

/// The unread messages that keep a broker from being removed.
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
        let read_later = self.0.groups.iter().map(|group| group.messages);
        self.0.delayed + self.0.half + read_later.sum::<i64>() + self.0.topics.values().sum::<i64>()
    }

    pub fn is_quiet(&self) -> bool {
        self.0.quiet_ms >= QUIET_MS
    }

    /// Whether nothing will change until the user does something.
    pub fn is_stuck(&self) -> bool {
        let is_read = self.0.groups.iter().any(|group| group.online);
        self.is_quiet() && self.0.delayed + self.0.half == 0 && !is_read && self.messages() > 0
    }
}

/// What to ask the brokers, in addition to their usual reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequiredScalingReports {
    /// Every master's [`BrokerMetadataInventory`], and the order topics of the name servers.
    pub inventory: bool,
    /// The inventories have the users, too.
    pub users: bool,
    /// The inventories have the readers of the topics, too.
    pub readers: bool,
    /// [`UnreadMessages`] of the master of this group.
    pub unread: Option<i32>,
}

/// Which of these reports the next plan needs. They can be long, so they are read only while groups
/// come or go, while brokers are fenced, or while brokers of several groups restart together.
pub fn required_reports(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> RequiredScalingReports {
    if cluster.hibernated || cluster.paused {
        return RequiredScalingReports::default();
    }
    let leaving = next_to_leave(cluster, observed);
    let is_closed = observed
        .groups()
        .any(|group| recorded_close_reason(cluster, observed, group).is_some());
    let is_emptied = !retention::emptied_groups(cluster, observed).is_empty();
    let changes_groups = leaving.is_some() || is_closed || is_emptied;
    RequiredScalingReports {
        inventory: changes_groups
            || !cluster.broker.rebalance_topics.is_empty()
            || !cluster.broker.fenced.is_empty()
            || observed.rolls && parallel_restart::max_unavailable_groups(cluster) > 1,
        users: is_emptied
            || cluster
                .broker
                .desired_groups
                .iter()
                .any(|group| recorded_close_reason(cluster, observed, *group).is_some()),
        readers: changes_groups,
        unread: leaving,
    }
}

/// Topics and consumer groups that a broker gets as another one has them. The users that it lacks
/// come along.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlannedMetadataCopy {
    /// The pods of the two masters.
    pub from: String,
    pub to: String,
    pub topics: BTreeSet<String>,
    pub consumer_groups: BTreeSet<String>,
    /// These consumer groups get an offset at the oldest message of each queue of these topics. Even a
    /// broker that returns on its volume may have messages that they have not read.
    pub readers: TopicReaders,
}

/// The removal of a group.
#[derive(Clone, Debug, PartialEq)]
pub struct ScaleInProgress {
    /// `brokerName`.
    pub group: String,
    pub step: ScaleInStep,
    /// What its master still has, if it told that.
    pub left: Option<ScaleInBlockingBacklog>,
    /// Which answer is missing.
    pub waiting: Option<String>,
    /// What the user can do if it stays missing.
    pub remedy: Option<String>,
    /// It does not go on before the user has applied the remedy.
    pub is_refused: bool,
}

/// What to do now so that groups can come and go.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ScalingPlan {
    pub copies: Vec<PlannedMetadataCopy>,
    /// Order topics to set in the name servers: each lists its queues as `broker-0:4;broker-1:4`.
    pub orders: BTreeMap<String, String>,
    pub scale_in: Option<ScaleInProgress>,
    /// The group that may go, and whose volumes are being released.
    pub(super) released: Option<i32>,
    /// What a new group is waiting for.
    pub waiting: Option<String>,
}

impl ScalingPlan {
    pub fn is_converged(&self) -> bool {
        *self == Self::default()
    }
}

/// The groups that run, or whose volumes may have unread messages.
pub(super) fn existing_groups(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> BTreeSet<i32> {
    let kept =
        retention::kept_groups(cluster, observed).filter(|_| cluster.broker.migration.is_none());
    let all = observed.groups().chain(kept);
    all.filter(|group| (0..MAX_GROUPS).contains(group))
        .collect()
}

/// The group that is being removed. One that never opened goes first, because it needs no drain.
/// Otherwise a drain that has begun is finished.
fn next_to_leave(cluster: &ValidatedClusterSpec, observed: &ObservedCluster) -> Option<i32> {
    let surplus = &existing_groups(cluster, observed) - &cluster.broker.desired_groups;
    surplus.into_iter().max_by_key(|group| {
        let reason = recorded_close_reason(cluster, observed, *group);
        let is = |expected| reason == Some(expected);
        (
            is(BrokerGroupCloseReason::New),
            is(BrokerGroupCloseReason::Leaving),
            *group,
        )
    })
}

/// Why a group takes no messages, as its record says.
pub(super) fn recorded_close_reason(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: i32,
) -> Option<BrokerGroupCloseReason> {
    observed.group_record(&cluster.name, group)?.close_reason
}

/// Decides which groups stay for now and which of them are closed, and stores that in `cluster`. If
/// nothing may be done, everything stays as it is.
pub(super) fn scale(
    cluster: &mut ValidatedClusterSpec,
    observed: &ObservedCluster,
    acts: bool,
) -> ScalingPlan {
    let wanted = cluster.broker.desired_groups.clone();
    let all = cluster.broker.group_numbers();
    // While a cluster moves in, each group gets its topics from its old master.
    let has_own_groups = cluster.broker.migration.is_none();
    let running: BTreeSet<i32> = observed.groups().collect();
    let is_kept = |group: i32| retention::has_unreleased_claim(cluster, observed, group);
    let is_new_cluster = running.is_empty() && !all.iter().copied().any(is_kept);
    let has_no_own_messages = |group: i32| match &cluster.broker.migration {
        // Once it has caught up, it may have the only copy.
        Some(_) => {
            let record = observed.group_record(&cluster.name, group);
            cluster.broker.follows_source(group) && record.is_some_and(|own| own.awaits_first_start)
        }
        None => retention::has_never_started(cluster, observed, group),
    };
    let close_reason = |group: i32| {
        let recorded = recorded_close_reason(cluster, observed, group);
        if !wanted.contains(&group) && has_no_own_messages(group) {
            Some(BrokerGroupCloseReason::New)
        } else if running.contains(&group) {
            recorded.filter(|_| has_own_groups || !wanted.contains(&group))
        } else if wanted.contains(&group) && (is_new_cluster || !has_own_groups) {
            // All groups begin at the same time, and there is nothing to copy.
            None
        } else if recorded == Some(BrokerGroupCloseReason::New) || !is_kept(group) {
            Some(BrokerGroupCloseReason::New)
        } else {
            // It goes on as it was. A closed one has to pass the checks of a leaving group again.
            let name = names::broker_group(&cluster.name, group);
            let was_closed = observed
                .records
                .contains_key(&name)
                .then_some(recorded.is_some())
                .or_else(|| Some(observed.claim_record(&name)?.is_closed));
            let others_have_run = !running.is_empty() || observed.kept_claim_record().is_some();
            let joins = was_closed.unwrap_or(others_have_run || !wanted.contains(&group));
            joins.then_some(BrokerGroupCloseReason::Joining)
        }
    };
    let closed = all
        .iter()
        .filter_map(|group| Some((*group, close_reason(*group)?)));
    cluster.broker.closed = closed.collect();
    cluster.broker.emptied = retention::emptied_groups(cluster, observed);
    if !acts {
        return ScalingPlan::default();
    }
    let leaving = next_to_leave(cluster, observed)
        .filter(|group| has_own_groups || cluster.broker.closed.contains_key(group));
    let mut decides = ScalingPlanner {
        known: masters(cluster, observed),
        cluster,
        observed,
        wanted,
        scaling: ScalingPlan::default(),
    };
    if has_own_groups {
        decides.reopen_groups();
        decides.join();
        decides.refill();
        decides.rebalance();
    }
    if let Some(group) = leaving {
        decides.leave(group);
    }
    decides.scaling
}

/// The master of each group that has told its topics.
pub(super) type MasterMetadataInventories = BTreeMap<i32, (String, Arc<BrokerMetadataInventory>)>;

pub(super) fn masters(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> MasterMetadataInventories {
    let of_group = |group: i32| {
        let pods = (0..MAX_REPLICAS_PER_GROUP)
            .map(|ordinal| names::broker_pod(&cluster.name, group, ordinal));
        let mut inventories = pods.filter_map(|pod| {
            let seen = observed.pod(&pod).filter(|seen| !seen.terminating)?;
            let inventory = seen.server.as_ref()?.inventory.clone()?;
            Some((pod, inventory))
        });
        Some((group, inventories.next()?))
    };
    observed.groups().filter_map(of_group).collect()
}

/// Whether a topic must keep its queues. It is enough that one group has it as an ordered topic,
/// because a change may not have reached the others.
pub(super) fn has_pinned_keys(
    cluster: &ValidatedClusterSpec,
    masters: &MasterMetadataInventories,
    topic: &str,
) -> bool {
    let mut copies = masters
        .values()
        .filter_map(|(_, own)| own.topics.get(topic));
    !cluster.broker.rebalance_topics.contains(topic) && copies.any(|copy| copy.ordered)
}

struct ScalingPlanner<'a> {
    cluster: &'a mut ValidatedClusterSpec,
    observed: &'a ObservedCluster,
    wanted: BTreeSet<i32>,
    known: MasterMetadataInventories,
    scaling: ScalingPlan,
}

impl ScalingPlanner<'_> {
    fn name(&self, group: i32) -> String {
        self.cluster.broker.name(group)
    }

    fn master_of(&self, group: i32) -> Result<(String, Arc<BrokerMetadataInventory>), String> {
        self.known
            .get(&group)
            .cloned()
            .ok_or_else(|| format!("the master of {} does not answer", self.name(group)))
    }

    /// The masters of these groups, or which one has not answered. Groups that the user has given
    /// up do not count.
    fn masters_of(
        &self,
        groups: impl Iterator<Item = i32>,
    ) -> Result<Vec<(i32, String, Arc<BrokerMetadataInventory>)>, String> {
        let mut all = Vec::new();
        for group in groups {
            match self.master_of(group) {
                Ok((pod, inventory)) => all.push((group, pod, inventory)),
                Err(_) if self.is_declared_lost(group) => {}
                Err(why) => return Err(why),
            }
        }
        Ok(all)
    }

    /// Whether the user ignores the master of a group, or most of the brokers that elect it.
    fn is_declared_lost(&self, group: i32) -> bool {
        let is_ignored = |ordinal: i32| {
            let pod = names::broker_pod(&self.cluster.name, group, ordinal);
            self.observed.pod(&pod).is_some_and(|pod| pod.ignored)
        };
        if !self.cluster.elects_master(group) {
            return is_ignored(0);
        }
        let ignored: i32 = (0..MAX_REPLICAS_PER_GROUP)
            .map(is_ignored)
            .map(i32::from)
            .sum();
        ignored > self.cluster.broker.replicas(group) / 2
    }

    /// Groups that are wanted again take messages again.
    fn reopen_groups(&mut self) {
        let closed = &mut self.cluster.broker.closed;
        closed.retain(|group, why| {
            !self.wanted.contains(group) || *why != BrokerGroupCloseReason::Leaving
        });
    }

    fn join(&mut self) {
        use BrokerGroupCloseReason::{Joining, New};
        let closed = self.cluster.broker.closed.clone();
        let (mut joining, mut established): (Vec<i32>, Vec<i32>) = self
            .observed
            .groups()
            .partition(|group| matches!(closed.get(group), Some(New | Joining)));
        if established.is_empty() {
            established.extend(joining.iter().filter(|group| closed[group] == Joining));
        }
        joining.retain(|group| self.wanted.contains(group));
        for group in joining {
            let others = self.masters_of(established.iter().copied());
            match (self.master_of(group), others) {
                (Ok((to, own)), Ok(others)) => {
                    let lacks = self.missing_metadata(&to, &own, &others);
                    if lacks.is_empty() {
                        self.open(group);
                    } else {
                        let name = self.name(group);
                        self.wait(format!("{name} gets the topics of the other groups"));
                        self.scaling.copies.extend(lacks);
                    }
                }
                (Err(why), _) | (_, Err(why)) => {
                    let name = self.name(group);
                    self.wait(format!(
                        "{name} takes messages when it has the topics of all groups: {why}"
                    ));
                }
            }
        }
    }

    /// Gives emptied groups the topics of the others. Nothing waits for a master that is away,
    /// because the rebuild that brings it back would wait, too.
    fn refill(&mut self) {
        for group in &self.cluster.broker.emptied & &self.wanted {
            let Ok((to, own)) = self.master_of(group) else {
                continue;
            };
            let present = self.masters_of(self.known.keys().copied());
            let present = present.unwrap_or_default();
            let lacks = self.missing_metadata(&to, &own, &present);
            if !lacks.is_empty() {
                let name = self.name(group);
                self.wait(format!("{name} gets the topics of the other groups"));
                self.scaling.copies.extend(lacks);
            } else if self.masters_of(self.observed.groups()).is_ok() {
                self.cluster.broker.emptied.remove(&group);
            }
        }
    }

    /// Opens a group that has all topics, once neither its record nor its claims say that it has no
    /// messages.
    fn open(&mut self, group: i32) {
        let is_new = self.cluster.broker.closed.get(&group) == Some(&BrokerGroupCloseReason::New);
        if is_new && ObservedBrokerGroup::observe(self.cluster, self.observed, group).lacks_copies {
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

    /// What a new group does not have yet. Each topic comes from the first group that has it.
    /// The readers follow when it has all topics.
    fn missing_metadata(
        &self,
        to: &str,
        own: &BrokerMetadataInventory,
        others: &[(i32, String, Arc<BrokerMetadataInventory>)],
    ) -> Vec<PlannedMetadataCopy> {
        let may_spread = |name: &String, topic: &TopicSummary| {
            topic.logical_queues.is_none() && !has_pinned_keys(self.cluster, &self.known, name)
        };
        let mut topics: BTreeSet<&String> = own.topics.keys().collect();
        let mut groups: BTreeSet<&String> = own.consumer_groups.iter().collect();
        let mut copies = Vec::new();
        for (_, from, other) in others {
            let new = other
                .topics
                .iter()
                .filter(|(name, topic)| may_spread(name, topic) && topics.insert(name));
            let copy = PlannedMetadataCopy {
                from: from.clone(),
                to: to.to_owned(),
                topics: new.map(|(name, _)| name.clone()).collect(),
                consumer_groups: other
                    .consumer_groups
                    .iter()
                    .filter(|name| groups.insert(name))
                    .cloned()
                    .collect(),
                ..PlannedMetadataCopy::default()
            };
            let lacks_users = other
                .users
                .iter()
                .any(|(name, has_password)| *has_password && !own.users.contains_key(name));
            if lacks_users || !copy.topics.is_empty() || !copy.consumer_groups.is_empty() {
                copies.push(copy);
            }
        }
        if !copies.is_empty() {
            return copies;
        }

        let others = others.iter().map(|(_, pod, other)| (pod, other.as_ref()));
        missing_readers(to, own, others, &[])
    }

    /// Creates the topics that the user names on every group.
    fn rebalance(&mut self) {
        let topics = self.cluster.broker.rebalance_topics.clone();
        if topics.is_empty() {
            return;
        }
        // The next look does the rest if a master does not answer.
        let Ok(all) = self.masters_of(self.wanted.iter().copied()) else {
            return;
        };
        for topic in topics {
            let has = |inventory: &BrokerMetadataInventory| inventory.topics.contains_key(&topic);
            let Some((_, from, source)) = all.iter().find(|(.., inventory)| has(inventory)) else {
                continue;
            };
            if source.topics[&topic].logical_queues.is_some() {
                continue;
            }
            let lacking = all.iter().filter(|(.., inventory)| !has(inventory));
            let copies: Vec<PlannedMetadataCopy> = lacking
                .map(|(_, to, _)| PlannedMetadataCopy {
                    from: from.clone(),
                    to: to.clone(),
                    topics: BTreeSet::from([topic.clone()]),
                    ..PlannedMetadataCopy::default()
                })
                .collect();
            if copies.is_empty() {
                self.update_order_topic(&topic, None, &all);
            }
            self.scaling.copies.extend(copies);
        }
        self.scaling.copies.dedup();
    }

    /// Corrects the list of queues of an order topic in the name servers, if it has one: all these
    /// groups are in it, or `leaving` is not.
    fn update_order_topic(
        &mut self,
        topic: &str,
        leaving: Option<&str>,
        groups: &[(i32, String, Arc<BrokerMetadataInventory>)],
    ) {
        let lists = self
            .observed
            .pods
            .iter()
            .filter_map(|pod| pod.server.as_ref()?.order_topics.get(topic));
        let queues: Vec<(String, i32)> = groups
            .iter()
            .filter_map(|(group, _, inventory)| {
                let queues = inventory.topics.get(topic)?.write_queues;
                let is_open = recorded_close_reason(self.cluster, self.observed, *group).is_none();
                (queues > 0 && is_open).then(|| (self.name(*group), queues))
            })
            .collect();
        let mut wrong = lists.filter_map(|list| corrected_order_conf(list, leaving, &queues));
        if let Some(list) = wrong.next_back() {
            self.scaling.orders.insert(topic.to_owned(), list);
        }
    }

    fn leave(&mut self, group: i32) {
        let name = self.name(group);
        let own = self.master_of(group);
        let inventories = own.and_then(|own| {
            let stay = self.masters_of(self.wanted.iter().copied())?;
            if stay.is_empty() {
                Err("no other group answers".to_owned())
            } else {
                Ok((own, stay))
            }
        });
        let is_closed = recorded_close_reason(self.cluster, self.observed, group)
            == Some(BrokerGroupCloseReason::Leaving);
        let mut scale_in = ScaleInProgress {
            group: name.clone(),
            step: if is_closed {
                ScaleInStep::Draining
            } else {
                ScaleInStep::MovingTopics
            },
            left: None,
            waiting: None,
            remedy: None,
            is_refused: false,
        };
        let entry = lost::entry(self.cluster, self.observed, group);
        let absent_since = lost::absent_since(self.cluster, self.observed, group);
        let discards = self.check(GatedStep::DiscardGroup(group));
        let is_unused = discards.is_ok();
        if is_unused || self.check(GatedStep::GiveUpGroup(group)).is_ok() {
            self.remove(group, is_closed || is_unused, &mut scale_in);
            self.scaling.scale_in = Some(scale_in);
            return;
        }
        // An unused group is not drained: it could then open again without the topics of the others.
        if let Err(blocker) = discards
            && blocker.risk != StepRisk::UnreadMessages
        {
            (scale_in.waiting, scale_in.remedy) = (Some(blocker.why), blocker.remedy);
            self.scaling.scale_in = Some(scale_in);
            return;
        }
        let ((from, own), stay) = match inventories {
            Ok(inventories) => inventories,
            Err(why) => {
                scale_in.waiting = Some(match absent_since.map(|_| entry) {
                    Some(LostBrokerGroupEntry::Current) => format!(
                        "{why}; it is given up after {} minutes without a master",
                        MIN_ABSENCE_SECONDS / 60
                    ),
                    _ => why,
                });
                scale_in.remedy = absent_since.and_then(|_| lost::remedy(entry, &name));
                self.scaling.scale_in = Some(scale_in);
                return;
            }
        };
        let closes = self.check(GatedStep::CloseGroup(group));
        let copies = metadata_to_migrate(self.cluster, &from, &own, &stay);
        // The keys of a closed group have moved already, unless it got an ordered topic back later.
        let mut copied = copies.iter().flat_map(|copy| &copy.topics);
        let moves_keys =
            !is_closed || copied.any(|topic| has_pinned_keys(self.cluster, &self.known, topic));
        let moves = moves_keys.then(|| self.check(GatedStep::MoveQueues(group)));
        let blockers = [closes.clone().err(), moves.and_then(Result::err)];
        if let Some(refusal) = blockers.into_iter().flatten().find(|b| b.remedy.is_some()) {
            self.cluster
                .broker
                .closed
                .retain(|closed, why| *closed != group || *why != BrokerGroupCloseReason::Leaving);
            self.scaling.scale_in = Some(ScaleInProgress {
                step: ScaleInStep::MovingTopics,
                waiting: Some(refusal.why),
                remedy: refusal.remedy,
                is_refused: true,
                ..scale_in
            });
            return;
        }
        let ready = if let (Err(blocker), false) = (closes, is_closed) {
            scale_in.waiting = Some(blocker.why);
            self.scaling.copies.extend(copies);
            false
        } else if copies.is_empty() {
            let topics = self
                .observed
                .pods
                .iter()
                .flat_map(|pod| pod.server.iter().flat_map(|s| s.order_topics.keys()));
            for topic in topics.cloned().collect::<BTreeSet<String>>() {
                self.update_order_topic(&topic, Some(&name), &stay);
            }
            self.scaling.orders.is_empty()
        } else {
            self.scaling.copies.extend(copies);
            false
        };
        // A closed group stays closed, whatever is created on it.
        if ready || is_closed {
            self.cluster
                .broker
                .closed
                .insert(group, BrokerGroupCloseReason::Leaving);
            scale_in.step = ScaleInStep::Draining;
        }
        if is_closed {
            let readers = readers::uncounted(self.cluster, &self.known, group);
            self.scaling.copies.extend(readers);
            scale_in.left = remaining_backlog(self.cluster, self.observed, group);
            match self.check(GatedStep::RemoveGroup(group)) {
                Ok(()) if ready => self.remove(group, is_closed, &mut scale_in),
                // The status names the unread messages in detail.
                Err(blocker) if blocker.risk != StepRisk::UnreadMessages => {
                    scale_in.waiting = Some(blocker.why);
                }
                _ => {}
            }
        }
        self.scaling.scale_in = Some(scale_in);
    }

    /// Takes the next step with a group that the gate lets go.
    fn remove(&mut self, group: i32, is_closed: bool, scale_in: &mut ScaleInProgress) {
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
        scale_in.step = ScaleInStep::Removing;
    }
}

/// What the master of a group still has for consumers, if it has told that.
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

/// What the groups that stay do not have, or have with fewer writable queues than the group that
/// leaves. Queues of fenced groups do not count.
fn metadata_to_migrate(
    cluster: &ValidatedClusterSpec,
    from: &str,
    own: &BrokerMetadataInventory,
    stay: &[(i32, String, Arc<BrokerMetadataInventory>)],
) -> Vec<PlannedMetadataCopy> {
    let queues = |name: &str, inventory: &BrokerMetadataInventory| {
        let topic = inventory.topics.get(name);
        topic.map(|topic| topic.write_queues)
    };
    let moves = |name: &String, topic: &TopicSummary| {
        let open = stay.iter().filter(|(g, ..)| may_take_messages(cluster, *g));
        let there: Vec<i32> = open.filter_map(|(.., i)| queues(name, i)).collect();
        there.is_empty() || there.iter().sum::<i32>() < topic.write_queues
    };
    let topics: Vec<(&String, &TopicSummary)> = own
        .topics
        .iter()
        .filter(|(name, topic)| topic.logical_queues.is_none() && moves(name, topic))
        .collect();
    let copies: Vec<PlannedMetadataCopy> = stay
        .iter()
        .map(|(_, to, inventory)| {
            let fewer = topics.iter().filter(|(name, topic)| {
                queues(name, inventory).is_none_or(|q| q < topic.write_queues)
            });
            PlannedMetadataCopy {
                from: from.to_owned(),
                to: to.clone(),
                topics: fewer.map(|(name, _)| (*name).clone()).collect(),
                consumer_groups: own
                    .consumer_groups
                    .difference(&inventory.consumer_groups)
                    .cloned()
                    .collect(),
                ..PlannedMetadataCopy::default()
            }
        })
        .filter(|copy| !copy.topics.is_empty() || !copy.consumer_groups.is_empty())
        .collect();
    if !copies.is_empty() {
        return copies;
    }

    // The readers follow when the topics are there. No other group may know them.
    let from = from.to_owned();
    let ignored_groups = &cluster.broker.scale_in.ignored_consumer_groups;
    stay.iter()
        .flat_map(|(_, to, inventory)| {
            missing_readers(to, inventory, [(&from, own)].into_iter(), ignored_groups)
        })
        .collect()
}

/// The list of an order topic without the broker that leaves, or with all these brokers; `None` if
/// it is right already. A list never becomes empty.
fn corrected_order_conf(
    list: &str,
    leaving: Option<&str>,
    queues: &[(String, i32)],
) -> Option<String> {
    let name = |entry: &str| entry.split(':').next().unwrap_or_default().to_owned();
    let listed: Vec<&str> = list.split(';').filter(|entry| !entry.is_empty()).collect();
    let mut new: Vec<String> = listed
        .iter()
        .filter(|entry| leaving != Some(&name(entry)))
        .map(|entry| (*entry).to_owned())
        .collect();
    if leaving.is_none() || new.is_empty() {
        let missing = queues
            .iter()
            .filter(|(broker, _)| !listed.iter().any(|entry| name(entry) == *broker));
        new.extend(missing.map(|(broker, queues)| format!("{broker}:{queues}")));
    }
    (!new.is_empty() && new != listed).then(|| new.join(";"))
}

#[cfg(test)]
mod tests;

//! Which pool each broker group has now, and the move of a group to another storage class.
//!
//! A group that the spec has no more keeps its recorded pool until it is drained and removed.
//!
//! A group whose pool asks for another storage class keeps its name, queues and offsets, so no key
//! moves. Its StatefulSet is made again with the new claim template. Then a rolling restart gives
//! one broker after the other an empty volume, and the master hands over before its turn. Until
//! that is possible the group keeps its recorded pool, because its volumes may not be able to follow
//! its pods to other nodes.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::gate::{GatedStep, SafetyGate};
use super::group::ObservedBrokerGroup;
use super::{
    DisruptivePlanStep, ObservedClaim, ObservedCluster, ObservedPod, PlannedMembershipChange,
    PlannedMembershipStep, PodRestart, PodRestartUrgency, RefusalReason, RejectedSpecChange,
    desired_pods, failover, scaling,
};
use crate::api::ClusterMode;
use crate::build::{ANNOTATION_STORAGE_CLASS, CLAIM};
use crate::names;
use crate::validate::{
    BrokerPool, FailoverStage, PREFERRED_LEADER, ValidatedClusterSpec, size_bytes,
};

/// Why a pod with a replaced volume restarts.
pub(super) const RESTART_REASON: &str = "it gets a volume of another storage class";

/// The groups that cannot have the pool of the spec yet.
#[derive(Default)]
pub(super) struct PoolChangePlan {
    pub(super) waiting: Option<String>,
    pub(super) refusal: Option<RejectedSpecChange>,
}

impl ObservedClaim {
    /// The class in the template from which it was made, which is empty for the default class;
    /// `None` if somebody else has made it.
    fn asked_class(&self) -> Option<&String> {
        self.metadata
            .annotations
            .as_ref()?
            .get(ANNOTATION_STORAGE_CLASS)
    }

    /// Whether it was made for another class. A claim that somebody else has made is left alone.
    fn has_other_class(&self, wanted: Option<&str>) -> bool {
        self.asked_class()
            .is_some_and(|asked| asked != wanted.unwrap_or_default())
            && (wanted.is_none() || self.storage_class_name.as_deref() != wanted)
    }
}

/// Stores in `cluster` all groups that exist, their pools, and the volumes to replace.
pub(super) fn recall(
    cluster: &mut ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> PoolChangePlan {
    let mut plan = PoolChangePlan::default();
    // A pod that restarts before its turn may not reach its volume, so only one group is exposed.
    let mut moving = moving_group(cluster, observed);
    for group in scaling::existing_groups(cluster, observed) {
        let recorded = recorded_pool(cluster, observed, group);
        let recorded = recorded.as_deref();
        if !cluster.broker.desired_groups.contains(&group) {
            match recorded.map(|recorded| current_version(cluster, recorded)) {
                Some(pool) => drop(cluster.broker.groups.insert(group, pool)),
                None => cluster.broker.add_group(group),
            }
            continue;
        }
        let mut pool = cluster.broker.pool(group);
        let class = pool.storage_class_name.clone();
        let volumes = GroupVolumes::observe(cluster, observed, group, class.as_deref());
        let is_recorded = recorded.is_none_or(|recorded| recorded.storage_class_name == class);
        // A group that has both classes, as after a revert, can only go on.
        let has_begun = is_recorded || volumes.is_mixed();
        let name = cluster.broker.name(group);
        let size = cluster.broker.storage_of(group).size;
        // A copy on a smaller volume would delete unread messages, and still count as in sync.
        let least = volumes
            .largest_replaced_size()
            .filter(|least| size_bytes(least) > size_bytes(&size));
        let foreign = volumes
            .foreign_claim(class.as_deref())
            .filter(|_| !has_begun);
        let refusal = if let Some(least) = least {
            Arc::make_mut(&mut pool).size = Some(least.clone());
            Some(RejectedSpecChange {
                reason: RefusalReason::VolumeCannotShrink,
                message: format!(
                    "the volumes of {name} have {least}, and smaller ones of another class may not hold its messages: set storage.size to {least} or more"
                ),
            })
        } else if let Some(pod) = foreign {
            let remedy = format!(
                "`kubectl annotate pvc {CLAIM}-{pod} {ANNOTATION_STORAGE_CLASS}=other` lets the operator delete it"
            );
            Some(class_refusal(
                &name,
                "somebody else has made one of its claims",
                &remedy,
            ))
        } else {
            let remedy = obstacle(cluster).filter(|_| volumes.has_to_move());
            remedy.map(|remedy| class_refusal(&name, "its master cannot hand over", remedy))
        };
        let is_its_turn = moving.is_none_or(|moving| moving == group);
        let may_begin = refusal.is_none()
            && (!volumes.has_to_move() || is_its_turn && elects_now(cluster, observed, group));
        if let Some(recorded) = recorded.filter(|_| !has_begun && !may_begin) {
            if refusal.is_none() && !cluster.hibernated {
                plan.waiting.get_or_insert(format!(
                    "{name} changes its storage class when it has an elected master, and no other group is moving"
                ));
            }
            pool = Arc::new(recorded.clone());
        }
        cluster.broker.groups.insert(group, pool);
        if mark_volumes(cluster, observed, group) {
            moving.get_or_insert(group);
        }
        plan.refusal = plan.refusal.or(refusal);
    }
    plan
}

/// Marks the volumes that do not have the class of the group's pool, if they can be replaced.
/// Returns whether any of them has messages.
fn mark_volumes(
    cluster: &mut ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: i32,
) -> bool {
    let pool = cluster.broker.pool(group);
    let volumes =
        GroupVolumes::observe(cluster, observed, group, pool.storage_class_name.as_deref());
    let has_to_move = volumes.has_to_move();
    if has_to_move && !is_configured_to_elect(cluster, observed, group) {
        return false;
    }
    cluster.broker.replaced_volumes.extend(volumes.replaced);
    has_to_move
}

fn class_refusal(group: &str, cause: &str, remedy: &str) -> RejectedSpecChange {
    RejectedSpecChange {
        reason: RefusalReason::StorageClassChangeRefused,
        message: format!(
            "{group} cannot move to another storage class, because {cause}. Remedy: {remedy}; or give the pool other numbers with firstGroup, so that this group is drained"
        ),
    }
}

fn recorded_pool<'a>(
    cluster: &ValidatedClusterSpec,
    observed: &'a ObservedCluster,
    group: i32,
) -> Option<Cow<'a, BrokerPool>> {
    let name = names::broker_group(&cluster.name, group);
    match observed.records.get(&name) {
        Some(record) => record.pool.as_ref().map(Cow::Borrowed),
        None => Some(Cow::Owned(observed.claim_record(&name)?.pool)),
    }
}

/// A running group that has its new pool, and volumes that are still to be replaced.
pub(super) fn moving_group(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> Option<i32> {
    observed.groups().find(|&group| {
        let runs = |pod: &ObservedPod| {
            pod.ready && !pod.terminating && names::group_of(&pod.name) == Some(group)
        };
        recorded_pool(cluster, observed, group).is_some_and(|pool| {
            let class = pool.storage_class_name.as_deref();
            GroupVolumes::observe(cluster, observed, group, class).has_to_move()
        }) && cluster.broker.desired_groups.contains(&group)
            && is_configured_to_elect(cluster, observed, group)
            && observed.pods.iter().any(runs)
    })
}

/// A recorded pool as the spec has it now, so that a group that is being drained can be repaired.
fn current_version(cluster: &ValidatedClusterSpec, recorded: &BrokerPool) -> Arc<BrokerPool> {
    let same = cluster.broker.pools.iter().find(|pool| {
        (&pool.name, pool.first_group) == (&recorded.name, recorded.first_group)
            && pool.storage_class_name == recorded.storage_class_name
    });
    same.map_or_else(|| Arc::new(recorded.clone()), Arc::clone)
}

/// The claims of a group, compared with a storage class.
struct GroupVolumes<'a> {
    /// The bound claims of the brokers that stay, by pod.
    bound: BTreeMap<&'a String, &'a ObservedClaim>,
    /// The pods with a claim of another class, bound or not.
    replaced: BTreeSet<String>,
}

impl<'a> GroupVolumes<'a> {
    fn observe(
        cluster: &ValidatedClusterSpec,
        observed: &'a ObservedCluster,
        group: i32,
        class: Option<&str>,
    ) -> Self {
        let name = names::broker_group(&cluster.name, group);
        let mut claims = BTreeMap::from_iter(observed.remaining_claims_of(&name));
        let others = claims
            .iter()
            .filter(|(_, claim)| claim.has_other_class(class));
        let replaced = others.map(|(pod, _)| (*pod).clone()).collect();
        claims.retain(|pod, claim| {
            names::ordinal_of(pod) < Some(cluster.broker.replicas_per_group)
                && claim.volume.is_some()
        });
        Self {
            bound: claims,
            replaced,
        }
    }

    /// Whether messages are on a volume of another class.
    fn has_to_move(&self) -> bool {
        self.bound.keys().any(|pod| self.replaced.contains(*pod))
    }

    fn is_mixed(&self) -> bool {
        let mut claims = self.bound.iter();
        self.has_to_move()
            && claims
                .any(|(pod, claim)| !self.replaced.contains(*pod) && claim.asked_class().is_some())
    }

    fn largest_replaced_size(&self) -> Option<&'a String> {
        let claims = self.replaced.iter().filter_map(|pod| self.bound.get(pod));
        claims
            .map(|claim| &claim.size)
            .max_by_key(|size| size_bytes(size))
    }

    /// The pod of a claim that the operator has not made, unless it is known to have this class.
    fn foreign_claim(&self, class: Option<&str>) -> Option<&'a String> {
        let found = self.bound.iter().find(|(_, claim)| {
            claim.asked_class().is_none()
                && (class.is_none() || claim.storage_class_name.as_deref() != class)
        });
        found.map(|(pod, _)| *pod)
    }
}

/// What the user has to change so that a master can hand over for good.
pub(super) fn obstacle(cluster: &ValidatedClusterSpec) -> Option<&'static str> {
    let preferred = cluster.broker.config.get(PREFERRED_LEADER);
    match cluster.mode {
        ClusterMode::DLedger => preferred
            .filter(|id| !id.is_empty())
            .map(|_| "remove preferredLeaderId from spec.broker.config"),
        _ if cluster.failover.is_wanted() => None,
        ClusterMode::MasterSlaveAsync | ClusterMode::MasterSlaveSync => {
            Some("add spec.broker.failover")
        }
        ClusterMode::SingleMaster | ClusterMode::MultiMaster => {
            Some("use mode 2m-2s-async with spec.broker.failover until the volumes are replaced")
        }
    }
}

/// Whether the files of the group have an election. Failover is not turned off while pods are
/// outdated, so this lasts until a move has ended.
fn is_configured_to_elect(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: i32,
) -> bool {
    let stage = || failover::recorded_stage(observed, &names::broker_group(&cluster.name, group));
    cluster.mode == ClusterMode::DLedger || matches!(stage(), FailoverStage::On(_))
}

/// Whether the group runs, and none of its brokers has yet to restart for failover.
fn elects_now(cluster: &ValidatedClusterSpec, observed: &ObservedCluster, group: i32) -> bool {
    let pods = || {
        observed
            .pods
            .iter()
            .filter(|pod| names::group_of(&pod.name) == Some(group))
    };
    let is_dledger = cluster.mode == ClusterMode::DLedger;
    let elects = |pod: &ObservedPod| is_dledger || pod.runs_failover() == Some(true);
    !cluster.hibernated
        && is_configured_to_elect(cluster, observed, group)
        && pods().any(|pod| pod.ready && elects(pod))
        && pods().all(|pod| elects(pod) || pod.server.is_none())
}

/// Whether the next restart of this pod should replace its volume. During a rollback, the new
/// volume would be made on a node that the pool does not ask for.
pub(super) fn replaces_volume(cluster: &ValidatedClusterSpec, pod: &ObservedPod) -> bool {
    cluster.broker.replaced_volumes.contains(&pod.name)
        && !cluster.rollout.is_rolled_back
        && pod.restart != Some(PodRestartUrgency::Now)
}

/// The step that takes the place of these restarts, if one of them replaces a volume.
pub(super) fn replacement(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    restarts: &[PodRestart],
) -> Option<DisruptivePlanStep> {
    restarts.iter().find_map(|restart| {
        let pod = observed
            .pod(&restart.pod)
            .filter(|pod| replaces_volume(cluster, pod))?;
        let wanted = desired_pods(cluster)
            .into_iter()
            .find(|w| w.pod == pod.name)?;
        let gate = SafetyGate::new(cluster, observed);
        gate.check(GatedStep::ReplaceVolume(&wanted, pod)).ok()?;
        let group = ObservedBrokerGroup::observe(cluster, observed, wanted.group);
        if group.master.as_ref() != Some(&pod.name) {
            return Some(DisruptivePlanStep::Rebuild(restart.clone()));
        }
        let why = format!("{} gets a volume of another storage class", pod.name);
        let step = match &group.elected {
            None => failover::switchover(cluster, observed, &group, &why)?,
            Some(_) => PlannedMembershipStep {
                change: PlannedMembershipChange::Transfer {
                    to: names::member_id(failover::successor(cluster, observed, &group)?.ordinal),
                },
                group: group.name,
                leader: pod.name.clone(),
                why,
            },
        };
        Some(DisruptivePlanStep::ChangeMembers(step))
    })
}

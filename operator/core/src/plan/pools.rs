//! Decides which pool each broker group has now, and moves groups to another storage class.
//!
//! A group that was removed from the spec keeps its recorded pool until it is drained and deleted.
//!
//! When the pool of a group asks for another storage class, the group is *moved*. The group keeps
//! its name, queues and offsets, so every message key still maps to the same queue. First the
//! StatefulSet is recreated with the new claim template. Then a rolling restart gives each broker
//! in turn an empty volume. The master hands over its role before its own restart.
//!
//! Until such a move is possible, the group keeps its recorded pool. The new pool might schedule
//! the pods on nodes that cannot reach the old volumes.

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

/// The restart reason that is shown for a pod whose volume is being replaced.
pub(super) const RESTART_REASON: &str = "it gets a volume of another storage class";

/// The reasons why broker groups cannot yet switch to the pools that the spec assigns to them.
#[derive(Default)]
pub(super) struct PoolChangePlan {
    pub(super) waiting: Option<String>,
    pub(super) refusal: Option<RejectedSpecChange>,
}

impl ObservedClaim {
    /// Returns the storage class of the claim template from which this claim was created. The
    /// string is empty for the default class. Returns `None` if the operator did not create the
    /// claim.
    fn template_class(&self) -> Option<&String> {
        self.metadata
            .annotations
            .as_ref()?
            .get(ANNOTATION_STORAGE_CLASS)
    }

    /// Whether the claim was created for a storage class other than `desired_class`. Returns false
    /// for a claim that the operator did not create, so that such a claim is left alone.
    fn has_other_class(&self, desired_class: Option<&str>) -> bool {
        self.template_class()
            .is_some_and(|class| class != desired_class.unwrap_or_default())
            && (desired_class.is_none() || self.storage_class_name.as_deref() != desired_class)
    }
}

/// Stores three things in `cluster`: the broker groups that exist, the pool that each group uses
/// for now, and the volumes to replace. A *pool* holds the pod and storage settings that several
/// broker groups share.
///
/// A group normally gets the pool that the spec assigns to it. But if that pool has a different
/// storage class than the group's volumes, the group has to *move*: its volumes are replaced. Until
/// the move can begin, the group keeps its previous pool, which the operator has recorded.
///
/// If any move has to wait or is refused, the returned plan gives the first reason.
pub(super) fn restore_progress(
    cluster: &mut ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> PoolChangePlan {
    let mut plan = PoolChangePlan::default();

    // Only one group moves at a time, because a move is risky: a pod that restarts before its
    // volume is replaced may be unable to reach its old volume.
    let mut current_moving_group = moving_group(cluster, observed);
    for group in scaling::existing_groups(cluster, observed) {
        let previous_pool = recorded_pool(cluster, observed, group);
        if !cluster.broker.desired_groups.contains(&group) {
            keep_leaving_group(cluster, group, previous_pool.as_deref());
            continue;
        }

        let is_this_groups_turn =
            current_moving_group.is_none() || current_moving_group == Some(group);
        let pool = choose_pool(
            cluster,
            observed,
            group,
            previous_pool,
            is_this_groups_turn,
            &mut plan,
        );

        // Mark the volumes to replace. If any of them holds messages, this group is moving, and the
        // groups after it have to wait.
        cluster.broker.groups.insert(group, pool);
        let has_messages_to_move = mark_volumes(cluster, observed, group);
        if has_messages_to_move {
            current_moving_group.get_or_insert(group);
        }
    }
    plan
}

/// Returns the pool that a broker group uses for now. A *pool* holds the pod and storage settings
/// that several groups share.
///
/// The result is normally the *wanted* pool, which the spec assigns to the group. If the group's
/// volumes do not have the storage class of the wanted pool, the group has to *move*: the operator
/// replaces the volumes. Only one group moves at a time, and `is_this_groups_turn` is true if no
/// other group is moving.
///
/// While the move is refused or has to wait, the group keeps `previous_pool`, the pool that the
/// operator has recorded for it. The reason goes into `plan.refusal` or `plan.waiting`, unless that
/// field is already set.
fn choose_pool(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: i32,
    previous_pool: Option<Cow<'_, BrokerPool>>,
    is_this_groups_turn: bool,
    plan: &mut PoolChangePlan,
) -> Arc<BrokerPool> {
    let mut wanted_pool = cluster.broker.pool(group);
    let wanted_class = wanted_pool.storage_class_name.clone();
    let volumes = GroupVolumes::observe(cluster, observed, group, wanted_class.as_deref());
    let group_name = cluster.broker.name(group);

    // The group can fall back on its previous pool only until the move begins. Either of two signs
    // shows that it has begun: the previous pool already has the wanted class, or the group has
    // volumes of both classes. The latter happens, for example, if the spec was reverted during a
    // move.
    let fallback_pool =
        previous_pool.filter(|pool| pool.storage_class_name != wanted_class && !volumes.is_mixed());

    // New volumes must be as large as the volumes that they replace: a replica on a smaller volume
    // would delete unread messages, and still count as in sync.
    let desired_size = cluster.broker.storage_of(group).size;
    let larger_old_size = volumes
        .largest_replaced_size()
        .filter(|size| size_bytes(size) > size_bytes(&desired_size));
    if let Some(size) = larger_old_size {
        // The spec asks for smaller volumes, so the move is refused below. A refused group normally
        // stays in `fallback_pool`. If there is none, the group gets `wanted_pool` despite the
        // refusal, so raise that pool's volume size to the old size.
        Arc::make_mut(&mut wanted_pool).size = Some(size.clone());
    }

    // A move is refused in three cases: the volumes would shrink, a claim that the operator has not
    // created would be deleted, or the master cannot hand over its role.
    let refusal = if let Some(size) = larger_old_size {
        Some(size_refusal(&group_name, size))
    } else if fallback_pool.is_some()
        && let Some(pod) = volumes.foreign_claim(wanted_class.as_deref())
    {
        Some(foreign_claim_refusal(&group_name, pod))
    } else if volumes.has_to_move() {
        // `remedy_for_handover` returns `None` if the master can hand over.
        remedy_for_handover(cluster)
            .map(|remedy| class_refusal(&group_name, "its master cannot hand over", remedy))
    } else {
        None
    };
    if let Some(refusal) = refusal {
        plan.refusal.get_or_insert(refusal);
        return fallback_pool.map_or(wanted_pool, |pool| Arc::new(pool.into_owned()));
    }

    // The move is allowed, but it must wait while another group is moving, or until this group
    // elects its master. The group stays in `fallback_pool` meanwhile. Without a fallback pool, the
    // group has nowhere to stay, so it gets the wanted pool at once.
    let can_move_now = is_this_groups_turn && has_running_elections(cluster, observed, group);
    let must_wait = volumes.has_to_move() && !can_move_now;
    if must_wait && let Some(fallback_pool) = fallback_pool {
        if !cluster.hibernated {
            plan.waiting.get_or_insert(format!(
                "{group_name} changes its storage class when it has an elected master, and no other group is moving"
            ));
        }
        return Arc::new(fallback_pool.into_owned());
    }
    wanted_pool
}

/// Adds to `cluster` a group that still exists although it was removed from the spec.
fn keep_leaving_group(
    cluster: &mut ValidatedClusterSpec,
    group: i32,
    recorded: Option<&BrokerPool>,
) {
    match recorded {
        Some(recorded) => {
            let pool = current_version(cluster, recorded);
            cluster.broker.groups.insert(group, pool);
        }
        None => cluster.broker.add_group(group),
    }
}

/// Marks volumes of the group for replacement if their storage class differs from that of the
/// group's pool. Marks nothing if the volumes cannot be replaced. Returns whether any marked volume
/// holds messages.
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

fn size_refusal(group: &str, min_size: &str) -> RejectedSpecChange {
    RejectedSpecChange {
        reason: RefusalReason::VolumeCannotShrink,
        message: format!(
            "the volumes of {group} have {min_size}, and smaller ones of another class may not hold its messages: set storage.size to {min_size} or more"
        ),
    }
}

fn foreign_claim_refusal(group: &str, pod: &str) -> RejectedSpecChange {
    let remedy = format!(
        "`kubectl annotate pvc {CLAIM}-{pod} {ANNOTATION_STORAGE_CLASS}=other` lets the operator delete it"
    );
    class_refusal(
        group,
        "one of its claims was not created by the operator",
        &remedy,
    )
}

fn class_refusal(group: &str, cause: &str, remedy: &str) -> RejectedSpecChange {
    RejectedSpecChange {
        reason: RefusalReason::StorageClassChangeRefused,
        message: format!(
            "{group} cannot move to another storage class, because {cause}. Remedy: {remedy}; or give the pool other numbers with firstGroup, so that this group is drained"
        ),
    }
}

/// Returns the pool that the operator has recorded for a broker group. If the group has no record
/// of its own, the pool is read from the group's retained volume claims.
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

/// Returns a running group that already has its new pool, but still has volumes to replace.
pub(super) fn moving_group(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> Option<i32> {
    observed.groups().find(|&group| {
        let runs = |pod: &ObservedPod| {
            pod.ready && !pod.terminating && names::group_of(&pod.name) == Some(group)
        };
        let has_to_move = recorded_pool(cluster, observed, group).is_some_and(|pool| {
            let class = pool.storage_class_name.as_deref();
            GroupVolumes::observe(cluster, observed, group, class).has_to_move()
        });

        has_to_move
            && cluster.broker.desired_groups.contains(&group)
            && is_configured_to_elect(cluster, observed, group)
            && observed.pods.iter().any(runs)
    })
}

/// Returns the spec's current version of the `recorded` pool, or `recorded` itself if the spec no
/// longer has that pool. The spec is preferred so that the user can repair a group that is being
/// drained by editing the group's pool.
fn current_version(cluster: &ValidatedClusterSpec, recorded: &BrokerPool) -> Arc<BrokerPool> {
    let pool_in_spec = cluster.broker.pools.iter().find(|pool| {
        (&pool.name, pool.first_group) == (&recorded.name, recorded.first_group)
            && pool.storage_class_name == recorded.storage_class_name
    });
    pool_in_spec.map_or_else(|| Arc::new(recorded.clone()), Arc::clone)
}

/// The volume claims of a group, classified by whether they have the desired storage class.
struct GroupVolumes<'a> {
    /// The bound claims of the brokers that remain in the group, by pod name.
    bound: BTreeMap<&'a String, &'a ObservedClaim>,
    /// The pods whose claims must be replaced because they have another storage class. This
    /// includes unbound claims.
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

        let other_class_claims = claims
            .iter()
            .filter(|(_, claim)| claim.has_other_class(class));
        let replaced = other_class_claims.map(|(pod, _)| (*pod).clone()).collect();

        claims.retain(|pod, claim| {
            names::ordinal_of(pod) < Some(cluster.broker.replicas_per_group)
                && claim.volume.is_some()
        });
        Self {
            bound: claims,
            replaced,
        }
    }

    /// Whether the group has messages on a volume that does not have the desired storage class.
    fn has_to_move(&self) -> bool {
        self.bound.keys().any(|pod| self.replaced.contains(*pod))
    }

    /// Whether some bound claims have the desired storage class and others have a different one.
    /// Claims that the operator did not create are ignored.
    fn is_mixed(&self) -> bool {
        let mut claims = self.bound.iter();
        self.has_to_move()
            && claims.any(|(pod, claim)| {
                !self.replaced.contains(*pod) && claim.template_class().is_some()
            })
    }

    fn largest_replaced_size(&self) -> Option<&'a String> {
        let claims = self.replaced.iter().filter_map(|pod| self.bound.get(pod));
        claims
            .map(|claim| &claim.size)
            .max_by_key(|size| size_bytes(size))
    }

    /// Looks for a claim that the operator did not create, and returns the name of its pod. A claim
    /// that is known to have the storage class `class` is skipped.
    fn foreign_claim(&self, class: Option<&str>) -> Option<&'a String> {
        let entry = self.bound.iter().find(|(_, claim)| {
            claim.template_class().is_none()
                && (class.is_none() || claim.storage_class_name.as_deref() != class)
        });
        entry.map(|(pod, _)| *pod)
    }
}

/// Returns what the user has to change so that a master can permanently hand over its role to
/// another broker. Returns `None` if nothing has to change.
pub(super) fn remedy_for_handover(cluster: &ValidatedClusterSpec) -> Option<&'static str> {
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

/// Whether the group is configured to elect its master. This configuration cannot be lost in the
/// middle of a move to another storage class: some pods are outdated until the move ends, and the
/// operator does not turn failover off while any pod is outdated.
fn is_configured_to_elect(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: i32,
) -> bool {
    let stage = || failover::recorded_stage(observed, &names::broker_group(&cluster.name, group));
    cluster.mode == ClusterMode::DLedger || matches!(stage(), FailoverStage::On(_))
}

/// Whether the group already elects its master: the group is running, and none of its brokers still
/// needs a restart to turn failover on.
fn has_running_elections(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: i32,
) -> bool {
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

/// Whether the next restart of this pod should replace its volume.
///
/// No volume is replaced during a rollback. The pod is then scheduled with older settings, so its
/// new volume could be created on a node that the pool does not ask for. A restart that the user
/// forces also keeps the volume.
pub(super) fn should_replace_volume(cluster: &ValidatedClusterSpec, pod: &ObservedPod) -> bool {
    cluster.broker.replaced_volumes.contains(&pod.name)
        && !cluster.rollout.is_rolled_back
        && pod.restart != Some(PodRestartUrgency::Now)
}

/// Looks in `restarts` for a pod that needs a new volume, and whose volume the safety gate allows
/// to be replaced. If there is such a pod, returns the step to take instead of the restarts.
///
/// That step is a rebuild of the pod. If the pod is still the master, the step is a handover of its
/// role.
pub(super) fn plan_volume_replacement(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    restarts: &[PodRestart],
) -> Option<DisruptivePlanStep> {
    restarts.iter().find_map(|restart| {
        let pod = observed
            .pod(&restart.pod)
            .filter(|pod| should_replace_volume(cluster, pod))?;
        let desired_pod = desired_pods(cluster)
            .into_iter()
            .find(|candidate| candidate.pod == pod.name)?;
        let gate = SafetyGate::new(cluster, observed);
        gate.check(GatedStep::ReplaceVolume(&desired_pod, pod))
            .ok()?;

        let group = ObservedBrokerGroup::observe(cluster, observed, desired_pod.group);
        if group.master.as_ref() != Some(&pod.name) {
            return Some(DisruptivePlanStep::Rebuild(restart.clone()));
        }

        // The master hands over its role first, and gets its new volume later, as a slave.
        plan_handover(cluster, observed, group, &pod.name).map(DisruptivePlanStep::ChangeMembers)
    })
}

/// Returns the step by which `master_pod` hands over its role before it gets a new volume, or
/// `None` if no broker can take over now.
fn plan_handover(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: ObservedBrokerGroup,
    master_pod: &str,
) -> Option<PlannedMembershipStep> {
    let why = format!("{master_pod} gets a volume of another storage class");
    let is_dledger_group = group.raft.is_some();
    if !is_dledger_group {
        // With failover, the controller promotes the successor.
        return failover::switchover(cluster, observed, &group, &why);
    }

    let successor = failover::successor(cluster, observed, &group)?;
    Some(PlannedMembershipStep {
        change: PlannedMembershipChange::Transfer {
            to: names::member_id(successor.ordinal),
        },
        group: group.name,
        leader: master_pod.to_owned(),
        why,
    })
}

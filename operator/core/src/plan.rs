//! Decides which changes may be made to a cluster now, and explains why the others must wait.
//!
//! Each reconcile makes a new plan. The inputs are the observed cluster and the
//! [`record`](crate::record) that the previous plan left. A plan contains all objects to apply. A
//! change that is refused becomes a [`RejectedSpecChange`], whose message appears in a condition
//! and an event. A plan contains a disruptive step only if the rules in `gate` allow it.
//!
//! Invariant: a plan restarts at most **one** pod of each broker group. Further pods restart only
//! when all pods are ready and registered again. In a cluster with four or more groups, brokers of
//! different groups can restart together.
//!
//! # Terms
//!
//! - A *record* is the state that the operator stores with each StatefulSet, so that the next
//!   reconcile can continue from it.
//! - A *refusal* is a change of the spec that the operator rejects.
//! - A cluster is *on hold* if it cannot be turned into the requested cluster. The operator then
//!   makes no changes to it.
//! - An *image check* is a test pod that runs a new image before that image reaches the servers.
//! - An *operator update* is a change of the pod templates that comes from a new operator version,
//!   not from the spec.
//! - The *rollout guard* records which pod settings work, and rolls back the settings that fail.
//! - A *start check* is a test pod that detects whether the cause of a rollback is gone.
//! - A *fence* is a config update that stops a broker from accepting messages.
//! - A *rebuild* restarts a broker with an empty volume.
//! - A pod is *given up* if it is down and not expected back.
//! - A pod is *stranded* if it cannot be scheduled, because its volume is on an unavailable node.

mod dynamic_config;
mod failover;
pub mod forecast;
mod gate;
pub mod group;
mod hibernate;
mod image_check;
pub mod lending;
pub mod migration;
mod observed;
pub(crate) mod parallel_restart;
mod pools;
mod rebuild;
mod refusal;
mod resize;
mod retention;
mod rollback;
mod rolling_restart;
pub mod scaling;
mod security;
mod send_check;
mod terminating_claims;
mod update;
mod waiting;

use std::collections::{BTreeMap, BTreeSet};

pub use failover::recorded_controllers;
pub use image_check::{ObservedImageCheck, image_check_failed, start_check_refused};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
pub use observed::{
    BackupAgentReport, ListenerAddresses, ObservedClaim, ObservedCluster, ObservedConsole,
    ObservedPod, ObservedRaftMember, ObservedRaftPeer, ObservedServerStatus, ObservedSlave,
    PodRestartUrgency, ReplicationStatus, RestoreDrillResult,
};
pub(crate) use rebuild::stranded_remedy;
pub use refusal::{RefusalReason, RejectedSpecChange};
pub use retention::ClaimUpdate;
pub use security::effective_security;
pub use send_check::required_send_checks;
pub use terminating_claims::postpone_stops;
pub use update::settings_version;
pub use waiting::{WaitReason, Waits};

use self::group::{MAX_LAG_BYTES, ObservedBrokerGroup};
use self::rolling_restart::{RollingRestartPlan, plan_rolling_restart};
use self::scaling::ScalingPlan;
use crate::api::{BrokerStatusRole, ClusterMode};
use crate::build::{
    CLAIM, ClusterComponent, DesiredKubeObjects, LABEL_COMPONENT, config_hash, disruption_budget,
    replication_port,
};
use crate::names;
use crate::upgrade_queue::PendingUpgrade;
use crate::validate::{ValidatedClusterSpec, size_bytes};

/// A step that affects the availability of a broker group. A plan has at most one such step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DisruptivePlanStep {
    /// Restart one pod, or several brokers that all belong to different groups.
    Restart(Vec<PodRestart>),
    /// Restart a broker with an empty volume.
    Rebuild(PodRestart),
    /// Ask the leader of a dledger group, or the controller, to change the members of a group or
    /// their roles.
    ChangeMembers(PlannedMembershipStep),
}

impl ReconcilePlan {
    /// The pods to restart now.
    pub fn restarts(&self) -> &[PodRestart] {
        match &self.disruption {
            Some(DisruptivePlanStep::Restart(pods)) => pods,
            _ => &[],
        }
    }

    /// The membership change to request now.
    pub fn member_step(&self) -> Option<&PlannedMembershipStep> {
        match &self.disruption {
            Some(DisruptivePlanStep::ChangeMembers(step)) => Some(step),
            _ => None,
        }
    }

    /// Returns true if all changes have finished: no pod is outdated, and no step is due or
    /// waiting.
    pub fn is_converged(&self) -> bool {
        self.outdated.is_empty()
            && self.waiting.is_empty()
            && self.disruption.is_none()
            && self.scaling.is_converged()
            && self.migration.is_converged()
    }
}

/// The actions that one reconcile may take, and the reasons why other changes must wait.
#[derive(Clone, Debug, PartialEq)]
pub struct ReconcilePlan {
    /// The spec to apply: the requested spec without the refused changes.
    pub cluster: ValidatedClusterSpec,
    /// The Kubernetes objects that the cluster should have, in the order in which to apply them.
    /// Any object of the cluster that is not listed here must be deleted.
    pub objects: DesiredKubeObjects,
    /// The test pods that check new images or settings. Any test pod that is not listed here must
    /// be deleted.
    pub image_checks: Vec<Pod>,
    /// Whether this plan changes the state that the operator persists. That is the case if the
    /// records in `objects` differ from the observed records.
    pub changes_record: bool,
    /// The disruptive step to take now, if any.
    pub disruption: Option<DisruptivePlanStep>,
    /// All pods with old settings, in the order in which they will restart.
    pub outdated: Vec<OutdatedPod>,
    /// The conditions that the next steps are waiting for.
    pub waiting: Waits,
    /// The requested changes that are refused, each with its reason.
    pub refusals: Vec<RejectedSpecChange>,
    /// Config keys to set in running brokers.
    pub config_updates: Vec<BrokerConfigUpdate>,
    /// The StatefulSets whose volumes should be larger, or of another storage class.
    pub volume_expansions: Vec<VolumeExpansion>,
    /// Volume claims whose owners or annotations have to change.
    pub claim_updates: Vec<ClaimUpdate>,
    /// Steps that add or remove broker groups.
    pub scaling: ScalingPlan,
    /// Steps that take broker groups over from Apache RocketMQ.
    pub migration: migration::MigrationPlan,
    /// The changes that this version of the operator would roll out to the cluster after an
    /// operator upgrade. They are set only while the cluster is waiting for its turn in the upgrade
    /// queue.
    pub queued_update: Option<PendingUpgrade>,
    /// Whether the cluster's turn in the upgrade queue has come, so that this version of the
    /// operator may roll out its changes.
    pub may_apply_update: bool,
    /// Whether all changes are on hold, because the existing cluster cannot be turned into the
    /// requested one.
    pub is_on_hold: bool,
}

/// A planned change to the members of a broker group, or to the members' roles. It applies only to
/// groups that elect their master.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedMembershipStep {
    /// The `brokerName` of the group.
    pub group: String,
    /// The pod that gets the request: the leader of a dledger group, or a name server.
    pub leader: String,
    pub change: PlannedMembershipChange,
    /// The reason for the change, as shown to the user.
    pub why: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlannedMembershipChange {
    /// The leadership is transferred to this member.
    Transfer { to: String },
    /// The member `id` is added to the group. `address` is its `host:port`.
    Add { id: String, address: String },
    /// The member is removed.
    Remove { id: String },
    /// The controller makes the member `id` the master. That member runs in `pod`.
    Promote { id: u64, pod: String },
    /// The controller deletes everything that it has stored about the broker group.
    Forget,
}

impl std::fmt::Display for PlannedMembershipChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Transfer { to } => write!(f, "hands over to {to}"),
            Self::Add { id, .. } => write!(f, "adds the member {id}"),
            Self::Remove { id } => write!(f, "removes the member {id}"),
            Self::Promote { pod, .. } => write!(f, "hands over to {pod}"),
            Self::Forget => f.write_str("is forgotten by the controller"),
        }
    }
}

/// A StatefulSet that needs larger volumes, or volumes of another storage class.
///
/// Claim templates are immutable, so the StatefulSet is recreated once all volumes have grown. The
/// pods keep running while the StatefulSet is recreated.
#[derive(Clone, Debug, PartialEq)]
pub struct VolumeExpansion {
    pub stateful_set: String,
    /// The uid of the existing StatefulSet.
    pub uid: String,
    /// The current size of the smallest volume, such as `20Gi`.
    pub from: String,
    /// The requested size.
    pub to: String,
    /// The new claim templates.
    pub claims: Vec<PersistentVolumeClaim>,
    /// Whether the new claim templates have another storage class.
    pub changes_class: bool,
    /// The pods whose volumes will be replaced, and therefore need not be expanded.
    pub replaced: BTreeSet<String>,
}

/// Config keys to set in one running broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokerConfigUpdate {
    pub pod: String,
    pub changes: BTreeMap<String, String>,
}

/// A pod to evict or delete. Its StatefulSet then creates it again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodRestart {
    pub pod: String,
    /// Whether the pod is evicted rather than deleted.
    ///
    /// A ready pod is evicted. Eviction respects the PodDisruptionBudget, so a concurrent node
    /// drain cannot take a second pod of the group. A pod that is not ready is deleted: it serves
    /// no client, and Kubernetes might refuse its eviction forever.
    pub evict: bool,
    /// The uid of the pod to remove. Checking the uid prevents the removal of a newer pod with the
    /// same name.
    pub uid: String,
    pub why: String,
    /// The StatefulSet of the pod.
    pub stateful_set: String,
    /// The revision that the StatefulSet had when this restart was planned.
    pub revision: String,
}

/// A pod with old settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutdatedPod {
    pub pod: String,
    pub why: String,
}

/// A pod that should exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredPod {
    pub pod: String,
    pub stateful_set: String,
    pub component: ClusterComponent,
    pub group: i32,
    pub ordinal: i32,
}

/// Returns every pod that a cluster should have. A hibernated cluster should have no pods.
///
/// The name servers come first, followed by the broker groups. Within each StatefulSet, the pods
/// are listed from the highest ordinal down. A rolling restart uses this order as its starting
/// point.
pub fn desired_pods(cluster: &ValidatedClusterSpec) -> Vec<DesiredPod> {
    if cluster.hibernated {
        return Vec::new();
    }

    let mut pods: Vec<DesiredPod> = (0..cluster.name_server.replicas)
        .rev()
        .map(|ordinal| DesiredPod {
            pod: names::name_server_pod(&cluster.name, ordinal),
            stateful_set: names::name_server(&cluster.name),
            component: ClusterComponent::NameServer,
            group: 0,
            ordinal,
        })
        .collect();

    for group in cluster.broker.group_numbers() {
        pods.extend(
            (0..cluster.broker.replicas(group))
                .rev()
                .map(|ordinal| DesiredPod {
                    pod: names::broker_pod(&cluster.name, group, ordinal),
                    stateful_set: names::broker_group(&cluster.name, group),
                    component: ClusterComponent::Broker,
                    group,
                    ordinal,
                }),
        );
    }

    pods
}

/// Whether this pod is a broker that is about to be removed from its group. Such a pod needs no
/// restart, and other pods need not wait for it.
fn is_surplus_member(cluster: &ValidatedClusterSpec, pod: &str) -> bool {
    names::group_of(pod).is_some()
        && names::ordinal_of(pod) >= Some(cluster.broker.replicas_per_group)
}

/// Makes the plan for one reconcile from the requested spec and the observed state.
///
/// Planning has five phases:
/// 1. Restore the progress of earlier reconciles into a copy of the requested spec.
/// 2. Advance that progress. The copy is then the spec that can be applied now.
/// 3. Build the Kubernetes objects from that spec.
/// 4. Compare the objects with the running servers.
/// 5. Choose the disruptive step, and assemble the plan.
///
/// The [module documentation](self) defines the terms. Each step reports the changes that it
/// refuses, and what it is waiting for.
pub fn plan(cluster: &ValidatedClusterSpec, observed: &ObservedCluster) -> ReconcilePlan {
    // Phase 1: restore the progress of earlier reconciles into a copy of the spec.
    let mut cluster = cluster.clone();

    // Postpone the changes that would stop a pod whose claim is being deleted.
    let postponed_stop = terminating_claims::postpone_stops(&mut cluster, observed);

    // A recreated cluster that has kept all its volumes must not be restored from a backup.
    cluster.broker.restored |= retention::resumes_all_groups(&cluster, observed);

    let pools = pools::restore_progress(&mut cluster, observed);
    let mut rollout_guard = rollback::RolloutGuard::restore_progress(&mut cluster, observed);
    security::apply_effective_security(&mut cluster, observed);

    // Two refusals put the whole cluster on hold: a switch to or from dledger, and the removal of
    // an unfinished migration from the spec.
    let mut refusals = Vec::from_iter(reject_dledger_switch(&cluster, observed));
    refusals.extend(migration::restore_progress(&mut cluster, observed));
    let is_on_hold = !refusals.is_empty();
    let may_act = !cluster.paused && !is_on_hold;
    let may_scale = may_act && !cluster.hibernated;

    // Each refusal from here on blocks only the change that it refuses.
    refusals.extend(failover::restore_progress(&mut cluster, observed));
    refusals.extend(pools.refusal);

    // Phase 2: advance the progress. First decide which groups exist for now, and how many brokers
    // each of them has.
    let scaling = scaling::scale(&mut cluster, observed, may_scale);
    let migration = migration::advance(&mut cluster, observed, may_scale, &mut refusals);
    let resize = if is_on_hold {
        resize::BrokerGroupResizePlan::default()
    } else {
        plan_group_sizes(&mut cluster, observed)
    };
    refusals.extend(resize.refusals);
    refusals.extend(reject_unknown_fence(&cluster));

    // Check new images before they reach the servers.
    let image_plan = if may_act {
        image_check::decide(&cluster, observed, |image| rollout_guard.is_good(image))
    } else {
        image_check::ImageCheckPlan::default()
    };
    cluster.rollout.image_check.clone_from(&image_plan.waiting);

    // Failover is not turned on or off while an image check is pending.
    let failover_rollout = if may_scale && image_plan.waiting.is_none() {
        failover::advance(&mut cluster, observed)
    } else {
        failover::FailoverRolloutPlan::default()
    };

    // Phase 3: build the Kubernetes objects. `cluster` is final from here on.
    //
    // The StatefulSets keep their old templates while an operator update is pending.
    let (mut objects, waiting_update) = update::build_effective(&cluster, observed);
    let queued_operator_update = waiting_update.or_else(|| rollout_guard.pending_update(&cluster));

    // They also keep their old templates while an image check is pending. The console takes its
    // image from the resulting records, so it is pinned afterwards.
    image_plan.hold_templates(observed, &mut objects);
    update::pin_console(&cluster, &mut objects);
    refusals.extend(image_plan.refusal);

    if cluster.hibernated {
        hibernate::stop_all(&mut objects);
    }

    // Build the PodDisruptionBudgets again, so that pods that are given up do not count against
    // them.
    objects.pod_disruption_budgets =
        disruption_budget::build(&cluster, |name: &str| is_given_up(&cluster, observed, name));

    // For the groups that are being removed, record since when their masters have been absent.
    scaling::lost::record(&cluster, observed, &mut objects);

    // Decide which volumes outlive their pods.
    let last_good = rollout_guard.last_good_versions();
    let claim_updates = retention::apply(
        &cluster,
        observed,
        scaling.released,
        &last_good,
        &mut objects,
    );

    // Decide which volumes grow or change their storage class.
    let volume_expansions = keep_claim_templates(&cluster, &mut objects, observed, &mut refusals);

    if let Some(why) = &observed.unusable_tls_secret {
        refusals.push(RejectedSpecChange {
            reason: RefusalReason::SecretNotUsable,
            message: why.clone(),
        });
    }

    // Phase 4: compare the objects with the running servers.
    //
    // Find the brokers that need new values for config keys that can change at runtime.
    let mut config_updates = dynamic_config::configure(&cluster, &mut objects, observed);

    // Find the pods that need a restart.
    let rolling_restart = plan_rolling_restart(&cluster, &objects, observed);
    assert_one_restart_per_group(&rolling_restart.restarts);

    // Hold a fence back if its broker cannot be spared yet.
    let fence_wait = dynamic_config::hold_fences(
        &cluster,
        observed,
        &rolling_restart.restarts,
        &mut config_updates,
    );

    // The rollout guard judges the current pod settings, and starts a rollback if they fail.
    if may_scale {
        refusals.extend(rollout_guard.review(&cluster, observed, &objects, &rolling_restart));
    }

    // `finish` is the last step that changes the records, so they are written into the objects only
    // after it.
    let start_checks = rollout_guard.finish(&cluster, &rolling_restart, &mut objects);
    objects.write_records();

    // Phase 5: choose the disruptive step, and assemble the plan.
    //
    // A requested rebuild waits until all other changes have finished.
    let ongoing_change = if resize.step.is_some() || !cluster.broker.interim_group_sizes.is_empty()
    {
        Some("the size of broker groups is changing")
    } else if failover_rollout.waiting.is_some() {
        Some("failover is being turned on or off")
    } else if !scaling.is_converged() {
        Some("broker groups are being added or removed")
    } else if !volume_expansions.is_empty() {
        Some("volumes are growing")
    } else {
        None
    };
    let rebuilds = if may_act {
        rebuild::decide(&cluster, observed, &rolling_restart, ongoing_change)
    } else {
        rebuild::ReplicaRebuildPlan::default()
    };
    refusals.extend(rebuilds.refusals);

    // A claim that is being deleted survives only while its pod runs. Protect such pods from
    // eviction.
    let claim_refusals =
        terminating_claims::protect(&cluster, observed, &rolling_restart.outdated, &mut objects);

    // Several of the steps above may propose a disruptive step, but a plan takes at most one.
    let disruption = if may_act {
        let membership_step = resize.step.or(failover_rollout.step);
        choose_disruption(
            &cluster,
            observed,
            &rolling_restart,
            membership_step,
            rebuilds.next,
        )
    } else {
        None
    };

    // Collect what each step is waiting for.
    let mut waiting = Waits::from_iter([
        (WaitReason::Migration, migration.waiting.clone()),
        (WaitReason::ClaimTerminating, postponed_stop),
        (WaitReason::Resize, resize.waiting),
        (WaitReason::ImageCheck, image_plan.waiting),
        (WaitReason::SendCheck, send_check::waiting(&cluster)),
        (WaitReason::Failover, failover_rollout.waiting),
        (WaitReason::StorageClass, pools.waiting),
        (WaitReason::ScaleOut, scaling.waiting.clone()),
        (WaitReason::Fence, fence_wait),
        (WaitReason::Secret, observed.unusable_tls_secret.clone()),
    ]);
    waiting.merge(rolling_restart.waiting);

    let plan = ReconcilePlan {
        disruption,
        outdated: rolling_restart.outdated,
        waiting,
        config_updates: if may_act { config_updates } else { Vec::new() },
        volume_expansions,
        claim_updates: if may_act { claim_updates } else { Vec::new() },
        image_checks: [image_plan.pods, start_checks].concat(),
        changes_record: may_act && objects.records != observed.records,
        cluster,
        objects,
        // Refusals about claims come first. Their messages contain commands for the user, which
        // must not be cut off when the status message is truncated.
        refusals: [claim_refusals, refusals].concat(),
        scaling,
        migration,
        queued_update: queued_operator_update,
        may_apply_update: observed.may_apply_update,
        is_on_hold,
    };

    if cfg!(debug_assertions) {
        assert_safe_stops(&plan, observed);
        retention::assert_drained(&plan, observed);
    }
    plan
}

/// Whether the pod `name` is down and is not expected back. Such a pod must not count against its
/// PodDisruptionBudget. A pod is not expected back if the user has marked it as ignored, or if it
/// is leaving its group.
fn is_given_up(cluster: &ValidatedClusterSpec, observed: &ObservedCluster, name: &str) -> bool {
    let is_surplus = is_surplus_member(cluster, name);
    observed
        .pod(name)
        .map_or(is_surplus, |pod| !pod.ready && (pod.ignored || is_surplus))
}

/// Decides how many brokers each group should have at this stage, and stores these group sizes in
/// `cluster`. The groups of a hibernated cluster keep their sizes.
fn plan_group_sizes(
    cluster: &mut ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> resize::BrokerGroupResizePlan {
    if !cluster.hibernated {
        return resize::plan_resize(cluster, observed);
    }

    hibernate::keep_sizes(cluster, observed);
    let remaining_pod = observed.pods.first();
    resize::BrokerGroupResizePlan {
        waiting: remaining_pod.map(|pod| format!("{} is being stopped", pod.name)),
        ..resize::BrokerGroupResizePlan::default()
    }
}

/// Chooses the plan's *disruptive* step, which is a step that affects the availability of a broker
/// group. A plan has at most one such step, so the candidates are tried in order of priority.
/// Returns `None` if no step is due.
fn choose_disruption(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    rolling_restart: &RollingRestartPlan,
    membership_step: Option<PlannedMembershipStep>,
    rebuild: Option<PodRestart>,
) -> Option<DisruptivePlanStep> {
    // Highest priority goes to the restarts without which a group may have no master. These are the
    // restarts that turn failover on or off, and the restart that makes a new broker master at the
    // end of a migration.
    let mode_restarts = failover::mode_restarts(cluster, observed);
    if !mode_restarts.is_empty() {
        return Some(DisruptivePlanStep::Restart(mode_restarts));
    }
    if let Some(restart) = migration::promotion(cluster, observed, &rolling_restart.outdated) {
        return Some(DisruptivePlanStep::Restart(vec![restart]));
    }

    if let Some(step) = membership_step {
        return Some(DisruptivePlanStep::ChangeMembers(step));
    }
    if let Some(restart) = rebuild {
        return Some(DisruptivePlanStep::Rebuild(restart));
    }

    // Next comes the rolling restart. Its next pod may need a new volume instead of a plain
    // restart. If that pod is a master, it may first have to hand over its role in a switchover.
    if let Some(step) = pools::plan_volume_replacement(cluster, observed, &rolling_restart.restarts)
    {
        return Some(step);
    }
    if let Some(step) = failover::switchover_before(cluster, observed, &rolling_restart.restarts) {
        return Some(DisruptivePlanStep::ChangeMembers(step));
    }
    if !rolling_restart.restarts.is_empty() {
        return Some(DisruptivePlanStep::Restart(
            rolling_restart.restarts.clone(),
        ));
    }

    // With nothing else to do, make the failover controller forget a group that it no longer
    // manages.
    failover::forget_unused(cluster, observed).map(DisruptivePlanStep::ChangeMembers)
}

/// Asserts in debug builds that no two pods of the same StatefulSet restart together.
fn assert_one_restart_per_group(restarts: &[PodRestart]) {
    debug_assert!(
        restarts.iter().all(|a| restarts
            .iter()
            .all(|b| a == b || a.stateful_set != b.stateful_set)),
        "one pod of a group restarts at a time: {restarts:?}"
    );
}

/// Asserts in debug builds that each broker that the plan stops can be stopped safely. The stop
/// must not destroy the only copy of any message, and must not leave a dledger group without a
/// majority.
///
/// Several modules choose pods to stop, and each of them must first ask the `gate` module whether
/// the stop is safe. This check catches a module that forgets to ask.
fn assert_safe_stops(plan: &ReconcilePlan, observed: &ObservedCluster) {
    let (stops, is_rebuild) = match &plan.disruption {
        Some(DisruptivePlanStep::Rebuild(pod)) => (std::slice::from_ref(pod), true),
        _ => (plan.restarts(), false),
    };

    for pod in stops.iter().filter_map(|stop| observed.pod(&stop.pod)) {
        let name = &pod.name;

        // Only brokers are checked.
        let Some((group_number, ordinal)) = names::group_of(name).zip(names::ordinal_of(name))
        else {
            continue;
        };

        // A broker has no usable volume if its pod is stranded (it cannot reach the volume) or its
        // claim is unbound. Such a broker is not running, so skip the assertions for its rebuild.
        let has_no_volume = pod.is_stranded() || observed.has_unbound_claim(name);
        if is_rebuild && has_no_volume {
            continue;
        }

        // Find out whether the broker's messages exist elsewhere: either on all other brokers of
        // the group, or on the old master (the source) of a migration. The old master has them all
        // if the broker holds only a partial copy of the old master's log.
        let group = ObservedBrokerGroup::observe(&plan.cluster, observed, group_number);
        let peers = Vec::from_iter(
            group
                .brokers
                .iter()
                .filter(|broker| broker.ordinal != ordinal),
        );
        let are_peers_in_sync =
            !peers.is_empty() && peers.iter().all(|broker| broker.in_sync == Some(true));
        let old_master_has_all = observed.is_partial_copy_of_source(&plan.cluster, name);
        let has_copies_elsewhere = old_master_has_all || are_peers_in_sync;

        // Only a broker with such copies may lose its volume.
        let is_claim_deleted_with_pod = observed.holder_of_terminating_claim(name).is_some();
        let loses_volume = is_rebuild || is_claim_deleted_with_pod;
        debug_assert!(
            has_copies_elsewhere || !loses_volume,
            "{name} loses a needed volume"
        );

        // Unless the user forces the restart, a dledger group must keep a majority (`quorum`) of
        // active voters. If the group already has fewer active voters than that, it must keep all
        // of them.
        let is_forced = pod.restart == Some(PodRestartUrgency::Now);
        if !is_forced && let Some(raft) = &group.raft {
            let (remaining_voters, quorum) = raft.quorum_without(&names::member_id(ordinal));
            let active_voters = raft.active.len();
            let keeps_enough_voters = remaining_voters >= quorum.min(active_voters);
            debug_assert!(keeps_enough_voters, "the majority needs {name}");
        }
    }
}

/// Refuses a change to or from dledger, because the log formats differ. The API server also rejects
/// this change, unless an old CRD is installed.
fn reject_dledger_switch(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> Option<RejectedSpecChange> {
    // The name of the replication port shows whether an existing StatefulSet runs dledger.
    let desired_port = replication_port(cluster.mode).0;
    let conflicting_set = observed
        .stateful_sets
        .iter()
        .find(|set| has_other_replication_port(set, desired_port) == Some(true))?;

    let name = conflicting_set.metadata.name.as_deref().unwrap_or_default();
    let relation = if cluster.mode == ClusterMode::DLedger {
        "without"
    } else {
        "in mode"
    };
    Some(RejectedSpecChange {
        reason: RefusalReason::ModeChangeRefused,
        message: format!(
            "{name} runs {relation} dledger: the mode cannot be changed to or from dledger in place, because the log formats differ; create a second cluster and migrate"
        ),
    })
}

/// Whether a StatefulSet runs brokers whose replication port is not named `desired_port`. Returns
/// `None` if this cannot be determined, because the StatefulSet lacks labels or ports.
fn has_other_replication_port(set: &StatefulSet, desired_port: &str) -> Option<bool> {
    let labels = set.metadata.labels.as_ref()?;
    let is_broker = labels.get(LABEL_COMPONENT)? == ClusterComponent::Broker.as_str();

    let pod = set.spec.as_ref()?.template.spec.as_ref()?;
    let ports = pod.containers.first()?.ports.as_ref()?;
    let has_port = |name: &str| ports.iter().any(|port| port.name.as_deref() == Some(name));
    Some(is_broker && (has_port("ha") || has_port("raft")) && !has_port(desired_port))
}

/// Refuses an entry of `spec.broker.fenced` that does not match any broker of the cluster. Such an
/// entry is a typo, or refers to a broker that no longer exists.
fn reject_unknown_fence(cluster: &ValidatedClusterSpec) -> Option<RejectedSpecChange> {
    let broker = &cluster.broker;
    let exists = |pod: &str| {
        let place = names::group_of(pod).zip(names::ordinal_of(pod));
        place.is_some_and(|(group, ordinal)| {
            broker.groups.contains_key(&group)
                && ordinal < broker.replicas(group).max(broker.replicas_per_group)
        })
    };

    let pod = broker.fenced.iter().find(|pod| !exists(pod))?;
    Some(RejectedSpecChange {
        reason: RefusalReason::UnknownBroker,
        message: format!("there is no broker pod {pod}: take it out of spec.broker.fenced"),
    })
}

/// Replaces the desired claim templates of the StatefulSets in `objects` with the live ones,
/// because Kubernetes does not allow changing the templates of an existing StatefulSet.
///
/// Returns an expansion for each StatefulSet whose spec asks for larger volumes or another storage
/// class, so that these changes can be made separately. If the spec asks for smaller volumes, a
/// refusal is added to `refusals`.
fn keep_claim_templates(
    cluster: &ValidatedClusterSpec,
    objects: &mut DesiredKubeObjects,
    observed: &ObservedCluster,
    refusals: &mut Vec<RejectedSpecChange>,
) -> Vec<VolumeExpansion> {
    let replaced_volumes = &cluster.broker.replaced_volumes;
    let mut expansions = Vec::new();
    for desired_set in &mut objects.stateful_sets {
        let Some(name) = desired_set.metadata.name.clone() else {
            continue;
        };

        // Find the smallest volume that could be expanded. That excludes claims that are not bound
        // yet, and volumes that are going to be replaced.
        let smallest_claim_size = observed
            .claims_of(&name)
            .filter(|(pod, claim)| !replaced_volumes.contains(*pod) && claim.volume.is_some())
            .map(|(_, claim)| &claim.size)
            .min_by_key(|size| size_bytes(size));
        let Some(live_set) = observed.stateful_set(&name) else {
            // The StatefulSet is about to be created. If an earlier StatefulSet has left volumes
            // behind, limit the new templates to the size of those volumes. The volumes then grow
            // through an ordinary expansion, and the status shows their real size.
            limit_claim_sizes(desired_set, smallest_claim_size);
            continue;
        };

        // Compare the desired templates with the live ones, and plan or refuse the difference.
        let live_spec = live_set.spec.as_ref();
        let Some(mut live_claims) = live_spec.and_then(|spec| spec.volume_claim_templates.clone())
        else {
            continue;
        };
        let Some(spec) = &mut desired_set.spec else {
            continue;
        };
        let desired_claims = spec.volume_claim_templates.take().unwrap_or_default();

        let change = plan_volume_change(
            cluster,
            &name,
            live_set,
            desired_claims,
            &live_claims,
            smallest_claim_size,
        );
        match change {
            Ok(expansion) => expansions.extend(expansion),
            Err(refusal) => refusals.push(refusal),
        }

        // Always keep the live templates, but remove the status that Kubernetes has added to them.
        for claim in &mut live_claims {
            claim.status = None;
        }
        spec.volume_claim_templates = Some(live_claims);
    }
    expansions
}

/// Compares the desired claim templates of the StatefulSet `name` with its live ones. Returns an
/// expansion if the volumes must grow, or if a broker's volumes must change their storage class. If
/// neither applies, returns an error if the spec asks for smaller volumes, and otherwise `None`.
///
/// `smallest_claim_size` is the size of the StatefulSet's smallest existing volume.
fn plan_volume_change(
    cluster: &ValidatedClusterSpec,
    name: &str,
    live_set: &StatefulSet,
    desired_claims: Vec<PersistentVolumeClaim>,
    live_claims: &[PersistentVolumeClaim],
    smallest_claim_size: Option<&String>,
) -> Result<Option<VolumeExpansion>, RejectedSpecChange> {
    let (Some(desired_size), Some(template_size)) =
        (claim_size(&desired_claims), claim_size(live_claims))
    else {
        return Ok(None);
    };

    // Shrinking is measured against the live template.
    let shrinks = size_bytes(&desired_size) < size_bytes(&template_size);

    // Growth is measured against the smallest volume, which can be smaller than the template.
    let smallest_size =
        smaller_size(Some(template_size.clone()), smallest_claim_size).unwrap_or_default();
    let grows = !shrinks && size_bytes(&desired_size) > size_bytes(&smallest_size);

    // Only brokers can move to another storage class.
    let is_broker = name != names::name_server(&cluster.name);
    let changes_class = is_broker && claim_class(&desired_claims) != claim_class(live_claims);

    if changes_class || grows {
        return Ok(Some(VolumeExpansion {
            uid: live_set.metadata.uid.clone().unwrap_or_default(),
            stateful_set: name.to_owned(),
            from: smallest_size,
            to: desired_size,
            claims: desired_claims,
            changes_class,
            replaced: cluster.broker.replaced_volumes.clone(),
        }));
    }
    if shrinks {
        return Err(RejectedSpecChange {
            reason: RefusalReason::VolumeCannotShrink,
            message: format!(
                "the volumes of {name} have {template_size}, but the spec asks for {desired_size}: a volume cannot shrink; set storage.size to {template_size} or more"
            ),
        });
    }
    Ok(None)
}

/// Lowers the size in each claim template of a StatefulSet to `limit`, if there is a limit.
fn limit_claim_sizes(set: &mut StatefulSet, limit: Option<&String>) {
    let templates = set
        .spec
        .as_mut()
        .and_then(|spec| spec.volume_claim_templates.as_mut());
    for claim in templates.into_iter().flatten() {
        let size = smaller_size(requested_size(claim), limit);
        let resources = claim.spec.as_mut().and_then(|spec| spec.resources.as_mut());
        if let (Some(resources), Some(size)) = (resources, size) {
            resources.requests = Some([("storage".to_owned(), Quantity(size))].into());
        }
    }
}

/// Returns the smaller of two sizes such as `20Gi`, ignoring a size that is missing.
fn smaller_size(size: Option<String>, other: Option<&String>) -> Option<String> {
    let sizes = size.into_iter().chain(other.cloned());
    sizes.min_by_key(|size| size_bytes(size))
}

/// The size in the claim templates of a StatefulSet.
fn claim_size(claims: &[PersistentVolumeClaim]) -> Option<String> {
    let is_data_claim =
        |claim: &&PersistentVolumeClaim| claim.metadata.name.as_deref() == Some(CLAIM);
    requested_size(claims.iter().find(is_data_claim)?)
}

/// The storage class in the claim templates of a StatefulSet.
fn claim_class(claims: &[PersistentVolumeClaim]) -> Option<&String> {
    claims.first()?.spec.as_ref()?.storage_class_name.as_ref()
}

/// The size that a claim asks for.
pub fn requested_size(claim: &PersistentVolumeClaim) -> Option<String> {
    let requests = claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?;
    Some(requests.get("storage")?.0.clone())
}

/// Returns the largest volume size in the claim templates of these StatefulSets.
pub(crate) fn volume_size(
    observed: &ObservedCluster,
    stateful_sets: impl IntoIterator<Item = String>,
) -> Option<String> {
    stateful_sets
        .into_iter()
        .filter_map(|name| observed.stateful_set(&name)?.spec.as_ref())
        .filter_map(|spec| claim_size(spec.volume_claim_templates.as_ref()?))
        .max_by_key(|size| size_bytes(size))
}

/// Returns the revision that the pods of a StatefulSet should have. Returns `None` until Kubernetes
/// has processed the last change of the StatefulSet.
pub fn target_revision(set: Option<&StatefulSet>) -> Option<String> {
    let set = set?;
    let status = set.status.as_ref()?;
    let is_processed =
        status.observed_generation.unwrap_or(0) >= set.metadata.generation.unwrap_or(0);
    is_processed
        .then(|| status.update_revision.clone())
        .flatten()
}

/// Returns the status message to show until Kubernetes has processed a change of a StatefulSet.
/// Until then, the operator cannot tell whether the pods have the new revision.
pub fn revision_pending_message(stateful_set: &str) -> String {
    format!("Kubernetes has not seen the last change of {stateful_set}")
}

/// Why a pod is unhealthy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnhealthyPod {
    pub availability: PodAvailability,
    /// A sentence for the status that names the pod and its problem.
    pub why: String,
}

/// Whether an unhealthy pod still serves clients. This decides whether a rolling restart may
/// restart that pod first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PodAvailability {
    /// The pod does not exist, or it is stopping.
    Absent,
    /// The pod serves no clients, because it is failing, is not ready, or advertises a wrong
    /// address. A restart cannot make things worse.
    NotServing,
    /// The broker is not in sync with its master, or is not yet allowed to vote. The group does not
    /// depend on this broker.
    Lagging,
    /// The pod is ready, so it may be serving clients, but the operator cannot confirm that. For
    /// example, the pod does not respond to the operator, or is not registered with the name
    /// servers.
    Unknown,
}

impl PodAvailability {
    /// Builds an `UnhealthyPod` with this availability. `why` describes the pod's problem.
    fn because(self, why: String) -> UnhealthyPod {
        UnhealthyPod {
            availability: self,
            why,
        }
    }
}

/// Checks that a pod exists, is ready and responds to the operator. A broker must also be
/// registered with the name servers under its current address. If `group` is given, the broker must
/// also be in sync with that group.
///
/// The error describes the first problem found, and says whether the pod may still serve clients.
pub fn check_healthy(
    observed: &ObservedCluster,
    desired: &DesiredPod,
    group: Option<&ObservedBrokerGroup>,
) -> Result<(), UnhealthyPod> {
    let name = &desired.pod;
    let last_event = observed.events.get(name);
    let with_detail = |sentence: String, detail: Option<&String>| match detail {
        Some(detail) => format!("{sentence}: {detail}"),
        None => sentence,
    };

    // First check what Kubernetes reports about the pod.
    let Some(pod) = observed.pod(name) else {
        let why = with_detail(format!("{name} is being created"), last_event);
        return Err(PodAvailability::Absent.because(why));
    };
    if pod.terminating {
        let why = with_detail(
            format!("{name} is being replaced"),
            pod.failure_reason.as_ref(),
        );
        return Err(PodAvailability::Absent.because(why));
    }

    // The pod cannot run, for example because its image is missing or a container crashes.
    if let Some(failure) = &pod.failure_reason {
        let why = with_detail(format!("{name}: {failure}"), last_event);
        return Err(PodAvailability::NotServing.because(why));
    }

    // If the server explains why it is not ready, prefer that explanation to the last Kubernetes
    // event, which is less precise.
    if !pod.ready {
        let server_reason = pod.server.as_ref().and_then(|s| s.not_ready.as_ref());
        let why = with_detail(format!("{name} is not ready"), server_reason.or(last_event));
        return Err(PodAvailability::NotServing.because(why));
    }

    // The pod is ready, so check what its server reports. Without a report, the operator cannot
    // tell whether the server is serving clients.
    let Some(server) = &pod.server else {
        let why = format!("{name} is ready but does not answer the operator");
        return Err(PodAvailability::Unknown.because(why));
    };

    // No client can reach a broker that advertises a stale address.
    if let Some(stale_ip) = stale_address(observed, pod) {
        let why =
            format!("{name} gives clients the address {stale_ip}, which its Service no longer has");
        return Err(PodAvailability::NotServing.because(why));
    }

    // A broker that is missing from some name servers may still have clients.
    if desired.component == ClusterComponent::Broker && !server.registered {
        let has_service_ip = observed.broker_ips.contains_key(name);
        let why = if has_service_ip {
            format!("{name} is not registered with every name server yet")
        } else {
            format!("{name} is not registered: its Service has no ClusterIP")
        };
        return Err(PodAvailability::Unknown.because(why));
    }

    // Finally check replication, which only a group of several brokers has.
    match group {
        Some(group) if group.brokers.len() > 1 => {
            check_in_sync(desired, &server.replication, group)
        }
        _ => Ok(()),
    }
}

/// Returns the stale IP under which a broker is still registered, if there is one. A broker looks
/// up the IP of its Service only when it starts. So if the Service is recreated with another IP,
/// the broker keeps registering the old one.
fn stale_address<'a>(observed: &ObservedCluster, pod: &'a ObservedPod) -> Option<&'a String> {
    if !pod.ready {
        return None;
    }

    // The name servers list the IPs of a whole group. If this broker's Service IP is among them,
    // the broker is registered correctly.
    let registered_ips = &pod.server.as_ref()?.group_ips;
    if registered_ips.contains(observed.broker_ips.get(&pod.name)?) {
        return None;
    }

    // Otherwise, a listed IP that belongs to no broker's Service must be the stale one.
    registered_ips.iter().find(|ip| {
        observed
            .broker_ips
            .values()
            .all(|service_ip| service_ip != *ip)
    })
}

/// Checks that a broker of a replicated group has a role, follows its master and has caught up. A
/// member of a dledger group must also be a voter.
fn check_in_sync(
    desired: &DesiredPod,
    replication: &ReplicationStatus,
    group: &ObservedBrokerGroup,
) -> Result<(), UnhealthyPod> {
    let name = &desired.pod;
    let Some(broker) = group.broker(desired.ordinal) else {
        return Ok(());
    };

    // A broker has no role if its group has elected nobody, or if the broker does not report its
    // role. The elected broker is called "master" with failover, and "leader" with dledger.
    // `group.raft` is the state that a dledger leader reports.
    let Some(role) = broker.role else {
        let lacks_master = group.master.is_none();
        let has_leader_report = group.raft.is_some();
        let why = if lacks_master && group.failover.is_some() {
            format!("{} has no master", group.name)
        } else if lacks_master && !has_leader_report {
            format!("{} has no leader", group.name)
        } else {
            format!("{name} does not report its state in {}", group.name)
        };
        return Err(PodAvailability::Unknown.because(why));
    };

    // Check that the broker's replication status fits its role. With dledger (`Member`) or
    // failover, the status has the same variant for both roles. With fixed roles, a master must
    // report `Master`, and a slave `Slave`.
    match (role, replication) {
        (_, ReplicationStatus::Member(_) | ReplicationStatus::Failover(_))
        | (BrokerStatusRole::Master, ReplicationStatus::Master { .. })
        | (BrokerStatusRole::Slave, ReplicationStatus::Slave { .. }) => {}
        (BrokerStatusRole::Master, _) => {
            let why = format!("{name} does not report the state of its slaves");
            return Err(PodAvailability::Unknown.because(why));
        }
        (BrokerStatusRole::Slave, _) => {
            let why = format!("{name} does not report the end of its log");
            return Err(PodAvailability::Unknown.because(why));
        }
    }

    // A new member of a dledger group becomes a voter only after it has caught up.
    if broker.voter == Some(false) {
        let why = format!("{name} does not vote in {} yet", group.name);
        return Err(PodAvailability::Lagging.because(why));
    }

    // `in_sync` is `None` if no master responds. That is not a fault of this broker, so only
    // `Some(false)` fails the check.
    if broker.in_sync == Some(false) {
        let is_far_behind = broker.lag_bytes.is_some_and(|lag| lag > MAX_LAG_BYTES);
        let why = if is_far_behind {
            format!("{name} has not caught up")
        } else {
            format!(
                "{name} does not follow {}",
                group.master.as_deref().unwrap_or("its master")
            )
        };
        return Err(PodAvailability::Lagging.because(why));
    }

    Ok(())
}

/// Returns the reason why a pod needs a restart to get the planned settings. Returns `None` if the
/// pod is not known to need a restart. `revision` is the target revision of the pod's StatefulSet.
fn outdated(objects: &DesiredKubeObjects, pod: &ObservedPod, revision: &str) -> Option<String> {
    if pod.revision.as_deref() != Some(revision) {
        return Some("its image or pod settings changed".to_owned());
    }

    let running_hash = pod.server.as_ref()?.config_hash.as_ref()?;
    let desired_hash = config_hash(objects.config_of(&pod.name)?.as_bytes());
    (*running_hash != desired_hash).then(|| "its configuration changed".to_owned())
}

#[cfg(test)]
mod tests;

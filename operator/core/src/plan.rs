//! Decides what may be done now, and says why everything else must wait.
//!
//! Each reconcile makes a new plan from what it observes, and from the [`record`](crate::record)
//! of the last one.
//! A plan has all objects to apply. Invariant: it restarts at most **one** pod of a group, and the
//! next ones only when all pods are ready and registered again. Clusters with four groups or more
//! restart brokers of several groups together. A change that is refused becomes a
//! [`RejectedSpecChange`], whose message appears in a condition and an event. Every disruptive step
//! has passed the rules in `gate`.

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

/// A step that affects the availability of a group. A plan has one at most.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DisruptivePlanStep {
    /// Restart one pod, or one broker each of several groups.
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

    /// Nothing is being changed, and nothing is waited for.
    pub fn is_converged(&self) -> bool {
        self.outdated.is_empty()
            && self.waiting.is_empty()
            && self.disruption.is_none()
            && self.scaling.is_converged()
            && self.migration.is_converged()
    }
}

/// What may be done now.
#[derive(Clone, Debug, PartialEq)]
pub struct ReconcilePlan {
    /// The cluster to carry out: the requested one without the refused changes.
    pub cluster: ValidatedClusterSpec,
    /// All objects, to be applied in this order. All other objects of the cluster are to be
    /// deleted.
    pub objects: DesiredKubeObjects,
    /// The pods that check new images or settings. All other such pods are to be deleted.
    pub image_checks: Vec<Pod>,
    /// The objects record something new.
    pub changes_record: bool,
    pub disruption: Option<DisruptivePlanStep>,
    /// All pods with old settings, in the order in which they will restart.
    pub outdated: Vec<OutdatedPod>,
    /// What the next step is waiting for.
    pub waiting: Waits,
    pub refusals: Vec<RejectedSpecChange>,
    /// Keys to set in running brokers.
    pub configure: Vec<BrokerConfigUpdate>,
    /// StatefulSets whose volumes should be larger.
    pub grow: Vec<VolumeExpansion>,
    /// Claims whose owners or notes have to change.
    pub claim_updates: Vec<ClaimUpdate>,
    /// Steps that add or remove broker groups.
    pub scaling: ScalingPlan,
    /// Steps that take broker groups over from Apache RocketMQ.
    pub migration: migration::MigrationPlan,
    /// What this version of the operator would change, if it is not the cluster's turn.
    pub update: Option<PendingUpgrade>,
    /// The cluster takes over what this version of the operator changes.
    pub takes_update: bool,
    /// Nothing may be changed, because the requested cluster cannot be made from the existing one.
    pub held: bool,
}

/// A change of the members of a group that elects its master, or of their roles.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedMembershipStep {
    /// `brokerName`.
    pub group: String,
    /// The pod that gets the request: the leader of a dledger group, or a name server.
    pub leader: String,
    pub change: PlannedMembershipChange,
    pub why: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlannedMembershipChange {
    /// The leadership is transferred to this member.
    Transfer { to: String },
    /// The member with this `host:port` is added.
    Add { id: String, address: String },
    /// The member is removed.
    Remove { id: String },
    /// The controller makes this member, which runs in this pod, the master.
    Promote { id: u64, pod: String },
    /// The controller forgets the group.
    Forget,
}

impl std::fmt::Display for PlannedMembershipChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Transfer { to } => write!(f, "hands over to {to}"),
            Self::Add { id, .. } => write!(f, "takes {id} in"),
            Self::Remove { id } => write!(f, "lets {id} go"),
            Self::Promote { pod, .. } => write!(f, "hands over to {pod}"),
            Self::Forget => f.write_str("is forgotten by the controller"),
        }
    }
}

/// A StatefulSet whose volumes should be larger, or of another class. Its claim templates cannot be
/// changed, so it is made again when all volumes have grown; its pods keep running.
#[derive(Clone, Debug, PartialEq)]
pub struct VolumeExpansion {
    pub stateful_set: String,
    pub uid: String,
    pub from: String,
    pub to: String,
    /// The new claim templates.
    pub claims: Vec<PersistentVolumeClaim>,
    /// They have another storage class.
    pub changes_class: bool,
    /// The pods whose volumes need not grow, because they are replaced.
    pub replaced: BTreeSet<String>,
}

/// Keys to set in one running broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokerConfigUpdate {
    pub pod: String,
    pub changes: BTreeMap<String, String>,
}

/// A pod to evict or delete. Its StatefulSet then creates it again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodRestart {
    pub pod: String,
    /// The pod is ready, so it is evicted, not deleted. Eviction respects the PodDisruptionBudget,
    /// so a node drain at the same time cannot take a second pod of the group. A pod that is not
    /// ready is deleted: it serves no client, and Kubernetes might refuse its eviction for ever.
    pub evict: bool,
    /// Only the pod with this uid is removed, not one that has replaced it meanwhile.
    pub uid: String,
    pub why: String,
    /// The StatefulSet and its revision on which the decision was based.
    pub stateful_set: String,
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

/// Every pod of a cluster, in the order of a rolling restart as far as the ordinals determine it.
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

/// Whether this pod is a broker that its group is about to lose. It needs no restart, and others
/// need not wait for it.
fn is_surplus_member(cluster: &ValidatedClusterSpec, pod: &str) -> bool {
    names::group_of(pod).is_some()
        && names::ordinal_of(pod) >= Some(cluster.broker.replicas_per_group)
}

/// Decides what may be done now.
pub fn plan(cluster: &ValidatedClusterSpec, observed: &ObservedCluster) -> ReconcilePlan {
    let mut cluster = cluster.clone();
    let postponed = terminating_claims::postpone_stops(&mut cluster, observed);
    cluster.broker.restored |= retention::resumes_all_groups(&cluster, observed);
    let pools = pools::recall(&mut cluster, observed);
    let mut guard = rollback::RolloutGuard::recall(&mut cluster, observed);
    security::apply_effective_security(&mut cluster, observed);
    let mut refusals: Vec<RejectedSpecChange> = reject_dledger_switch(&cluster, observed)
        .into_iter()
        .collect();
    refusals.extend(migration::recall(&mut cluster, observed));
    let held = !refusals.is_empty();
    refusals.extend(failover::recall(&mut cluster, observed));
    refusals.extend(pools.refusal);
    let acts = !cluster.paused && !held;
    let may_scale = acts && !cluster.hibernated;
    let scaling = scaling::scale(&mut cluster, observed, may_scale);
    let migration = migration::advance(&mut cluster, observed, may_scale, &mut refusals);
    let staged = if held {
        resize::BrokerGroupResizePlan::default()
    } else if cluster.hibernated {
        hibernate::keep_sizes(&mut cluster, observed);
        resize::BrokerGroupResizePlan {
            waiting: observed
                .pods
                .first()
                .map(|pod| format!("{} is being stopped", pod.name)),
            ..resize::BrokerGroupResizePlan::default()
        }
    } else {
        resize::plan_resize(&mut cluster, observed)
    };
    refusals.extend(staged.refusals);
    refusals.extend(reject_unknown_fence(&cluster));
    let images = if acts {
        image_check::decide(&cluster, observed, |image| guard.is_good(image))
    } else {
        image_check::ImageCheckPlan::default()
    };
    cluster.rollout.image_check.clone_from(&images.waiting);
    let rollout = if may_scale && images.waiting.is_none() {
        failover::advance(&mut cluster, observed)
    } else {
        failover::FailoverRolloutPlan::default()
    };
    let (mut objects, update) = update::build_effective(&cluster, observed);
    let update = update.or_else(|| guard.pending_update(&cluster));
    images.hold_templates(observed, &mut objects);
    update::pin_console(&cluster, &mut objects);
    refusals.extend(images.refusal);
    if cluster.hibernated {
        hibernate::stop_all(&mut objects);
    }
    objects.pod_disruption_budgets = disruption_budget::build(&cluster, |name| {
        let is_surplus = is_surplus_member(&cluster, name);
        observed
            .pod(name)
            .map_or(is_surplus, |pod| !pod.ready && (pod.ignored || is_surplus))
    });
    scaling::lost::record(&cluster, observed, &mut objects);
    let last_good = guard.last_good_versions();
    let claim_updates = retention::apply(
        &cluster,
        observed,
        scaling.released,
        &last_good,
        &mut objects,
    );
    let grow = keep_claims(&cluster, &mut objects, observed, &mut refusals);
    refusals.extend(
        observed
            .unusable_tls_secret
            .iter()
            .map(|why| RejectedSpecChange {
                reason: RefusalReason::SecretNotUsable,
                message: why.clone(),
            }),
    );
    let mut configure = dynamic_config::configure(&cluster, &mut objects, observed);
    let roll = plan_rolling_restart(&cluster, &objects, observed);
    let unfenced = dynamic_config::hold_fences(&cluster, observed, &roll.restarts, &mut configure);
    if may_scale {
        refusals.extend(guard.review(&cluster, observed, &objects, &roll));
    }
    let start_checks = guard.finish(&cluster, &roll, &mut objects);
    objects.write_records();
    let resizes = if staged.step.is_some() || !cluster.broker.staged.is_empty() {
        Some("the size of broker groups is changing")
    } else if rollout.waiting.is_some() {
        Some("failover is being turned on or off")
    } else if !scaling.is_converged() {
        Some("broker groups are being added or removed")
    } else {
        (!grow.is_empty()).then_some("volumes are growing")
    };
    let rebuilds = if acts {
        rebuild::decide(&cluster, observed, &roll, resizes)
    } else {
        rebuild::ReplicaRebuildPlan::default()
    };
    refusals.extend(rebuilds.refusals);
    // First, so that their commands are not cut off.
    let claims = terminating_claims::protect(&cluster, observed, &roll.outdated, &mut objects);
    let refusals = [claims, refusals].concat();
    let restarts = roll.restarts;
    debug_assert!(
        restarts.iter().all(|a| restarts
            .iter()
            .all(|b| a == b || a.stateful_set != b.stateful_set)),
        "one pod of a group restarts at a time: {restarts:?}"
    );
    let promotion = migration::promotion(&cluster, observed, &roll.outdated);
    let restart = |pods: Vec<_>| (!pods.is_empty()).then_some(DisruptivePlanStep::Restart(pods));
    let change = |step: Option<_>| step.map(DisruptivePlanStep::ChangeMembers);
    let mut waiting = Waits::from_iter([
        (WaitReason::Migration, migration.waiting.clone()),
        (WaitReason::ClaimTerminating, postponed),
        (WaitReason::Resize, staged.waiting),
        (WaitReason::ImageCheck, images.waiting),
        (WaitReason::SendCheck, send_check::waiting(&cluster)),
        (WaitReason::Failover, rollout.waiting),
        (WaitReason::StorageClass, pools.waiting),
        (WaitReason::ScaleOut, scaling.waiting.clone()),
        (WaitReason::Fence, unfenced),
        (WaitReason::Secret, observed.unusable_tls_secret.clone()),
    ]);
    waiting.merge(roll.waiting);
    let plan = ReconcilePlan {
        disruption: restart(failover::mode_restarts(&cluster, observed))
            .or(restart(Vec::from_iter(promotion)))
            .or(change(staged.step.or(rollout.step)))
            .or(rebuilds.next.map(DisruptivePlanStep::Rebuild))
            .or_else(|| pools::replacement(&cluster, observed, &restarts))
            .or_else(|| change(failover::switchover_before(&cluster, observed, &restarts)))
            .or(restart(restarts))
            .or_else(|| change(failover::forget_unused(&cluster, observed)))
            .filter(|_| acts),
        outdated: roll.outdated,
        waiting,
        configure: if acts { configure } else { Vec::new() },
        grow,
        claim_updates: if acts { claim_updates } else { Vec::new() },
        image_checks: [images.pods, start_checks].concat(),
        changes_record: acts && objects.records != observed.records,
        cluster,
        objects,
        refusals,
        scaling,
        migration,
        update,
        takes_update: observed.takes_update,
        held,
    };
    if cfg!(debug_assertions) {
        assert_safe_stops(&plan, observed);
        retention::assert_drained(&plan, observed);
    }
    plan
}

/// Several modules choose pods to stop, and each of them has to ask the gate.
fn assert_safe_stops(plan: &ReconcilePlan, observed: &ObservedCluster) {
    let (stops, rebuilds) = match &plan.disruption {
        Some(DisruptivePlanStep::Rebuild(pod)) => (std::slice::from_ref(pod), true),
        _ => (plan.restarts(), false),
    };
    for pod in stops.iter().filter_map(|stop| observed.pod(&stop.pod)) {
        let name = &pod.name;
        let place = names::group_of(name).zip(names::ordinal_of(name));
        let has_no_volume = pod.is_stranded() || observed.has_unbound_claim(name);
        let Some((group, ordinal)) = place.filter(|_| !(rebuilds && has_no_volume)) else {
            continue;
        };
        let group = ObservedBrokerGroup::observe(&plan.cluster, observed, group);
        let others = Vec::from_iter(group.brokers.iter().filter(|b| b.ordinal != ordinal));
        let has_copies = observed.is_truncated_copy(&plan.cluster, name)
            || !others.is_empty() && others.iter().all(|b| b.in_sync == Some(true));
        let loses_volume = rebuilds || observed.claim_holder(name).is_some();
        debug_assert!(has_copies || !loses_volume, "{name} loses a needed volume");
        let is_forced = pod.restart == Some(PodRestartUrgency::Now);
        if let Some(raft) = group.elected.filter(|_| !is_forced) {
            let (left, needed) = raft.quorum_without(&names::member_id(ordinal));
            let keeps_majority = left >= needed.min(raft.active.len());
            debug_assert!(keeps_majority, "the majority needs {name}");
        }
    }
}

/// Refuses a change to or from dledger, because the log formats differ. The API server refuses it,
/// too, unless an old definition is installed.
fn reject_dledger_switch(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> Option<RejectedSpecChange> {
    let asked = replication_port(cluster.mode).0;
    let other = observed.stateful_sets.iter().find(|set| {
        let ports = || -> Option<bool> {
            let labels = set.metadata.labels.as_ref()?;
            let is_broker = labels.get(LABEL_COMPONENT)? == ClusterComponent::Broker.as_str();
            let pod = set.spec.as_ref()?.template.spec.as_ref()?;
            let ports = pod.containers.first()?.ports.as_ref()?;
            let named = |name: &str| ports.iter().any(|p| p.name.as_deref() == Some(name));
            Some(is_broker && (named("ha") || named("raft")) && !named(asked))
        };
        ports().unwrap_or(false)
    })?;
    Some(RejectedSpecChange {
        reason: RefusalReason::ModeChangeRefused,
        message: format!(
            "{} runs {} dledger: to and from dledger there is no change in place, because the log formats differ: make a second cluster and migrate",
            other.metadata.name.as_deref().unwrap_or_default(),
            if cluster.mode == ClusterMode::DLedger {
                "without"
            } else {
                "in mode"
            }
        ),
    })
}

/// A fence for a broker that the cluster does not have is a typo, or has outlived its broker.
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

/// Keeps the volume claims of existing StatefulSets, because they cannot be changed. If the spec
/// asks for larger volumes, or a pool for another class, the result says so.
fn keep_claims(
    cluster: &ValidatedClusterSpec,
    objects: &mut DesiredKubeObjects,
    observed: &ObservedCluster,
    refusals: &mut Vec<RejectedSpecChange>,
) -> Vec<VolumeExpansion> {
    let mut grow = Vec::new();
    for set in &mut objects.stateful_sets {
        let Some(name) = set.metadata.name.clone() else {
            continue;
        };
        let replaced = &cluster.broker.replaced_volumes;
        // A claim can grow only when it is bound.
        let staying = observed
            .claims_of(&name)
            .filter(|(pod, claim)| !replaced.contains(*pod) && claim.volume.is_some());
        let smallest = staying
            .map(|(_, claim)| &claim.size)
            .min_by_key(|size| size_bytes(size));
        let is_broker = name != names::name_server(&cluster.name);
        let Some(live) = observed.stateful_set(&name) else {
            // Volumes that were kept grow like any others, and the status has their real size.
            let claims = set
                .spec
                .iter_mut()
                .flat_map(|s| &mut s.volume_claim_templates);
            for claim in claims.flatten() {
                let size = smaller(requested_size(claim), smallest);
                let resources = claim.spec.as_mut().and_then(|spec| spec.resources.as_mut());
                if let (Some(resources), Some(size)) = (resources, size) {
                    resources.requests = Some([("storage".to_owned(), Quantity(size))].into());
                }
            }
            continue;
        };
        let claims = live.spec.as_ref();
        let Some(there) = claims.and_then(|spec| spec.volume_claim_templates.clone()) else {
            continue;
        };
        let Some(spec) = &mut set.spec else { continue };
        let asked = spec.volume_claim_templates.take().unwrap_or_default();
        if let (Some(to), Some(from)) = (claim_size(&asked), claim_size(&there)) {
            let bytes = size_bytes(&to);
            let now = size_bytes(&from);
            let least = smaller(Some(from.clone()), smallest).unwrap_or_default();
            let changes_class = is_broker && claim_class(&asked) != claim_class(&there);
            if changes_class || bytes >= now && bytes > size_bytes(&least) {
                grow.push(VolumeExpansion {
                    uid: live.metadata.uid.clone().unwrap_or_default(),
                    stateful_set: name,
                    from: least,
                    to,
                    claims: asked,
                    changes_class,
                    replaced: replaced.clone(),
                });
            } else if bytes < now {
                refusals.push(RejectedSpecChange {
                    reason: RefusalReason::VolumeCannotShrink,
                    message: format!("the volumes of {name} have {from} and {to} are asked for: a volume cannot shrink; set storage.size to {from} or more"),
                });
            }
        }
        let kept = there.into_iter().map(|mut claim| {
            claim.status = None;
            claim
        });
        spec.volume_claim_templates = Some(kept.collect());
    }
    grow
}

fn smaller(size: Option<String>, other: Option<&String>) -> Option<String> {
    let both = size.into_iter().chain(other.cloned());
    both.min_by_key(|size| size_bytes(size))
}

/// The size in the claim templates of a StatefulSet.
fn claim_size(claims: &[PersistentVolumeClaim]) -> Option<String> {
    let named = |claim: &&PersistentVolumeClaim| claim.metadata.name.as_deref() == Some(CLAIM);
    requested_size(claims.iter().find(named)?)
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

/// The size of the largest volume of these StatefulSets.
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

/// The revision that pods should have; `None` until Kubernetes has processed the last change.
pub fn target_revision(set: Option<&StatefulSet>) -> Option<String> {
    let set = set?;
    let status = set.status.as_ref()?;
    let seen = status.observed_generation.unwrap_or(0) >= set.metadata.generation.unwrap_or(0);
    seen.then(|| status.update_revision.clone()).flatten()
}

/// The message while the pods of a changed StatefulSet cannot be compared yet.
pub fn revision_pending_message(stateful_set: &str) -> String {
    format!("Kubernetes has not seen the last change of {stateful_set}")
}

/// Why a pod is unhealthy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnhealthyPod {
    pub availability: PodAvailability,
    /// A sentence.
    pub why: String,
}

/// What an unhealthy pod can still do. This decides whether a rolling restart may begin with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PodAvailability {
    /// The pod does not exist, or it is stopping.
    Away,
    /// It is not ready, or clients cannot reach it, so it takes no sends.
    Nothing,
    /// It follows its master and is behind, so nobody depends on it.
    Behind,
    /// It is ready, so it may serve clients, but a response or a registration is missing.
    Unknown,
}

impl PodAvailability {
    fn because<T>(self, why: impl Into<String>) -> Result<T, UnhealthyPod> {
        Err(UnhealthyPod {
            availability: self,
            why: why.into(),
        })
    }
}

/// Whether a pod exists and is healthy.
pub fn check_healthy(
    observed: &ObservedCluster,
    wanted: &DesiredPod,
    group: Option<&ObservedBrokerGroup>,
) -> Result<(), UnhealthyPod> {
    let name = &wanted.pod;
    let message = observed.events.get(name);
    let with = |sentence: String, message: Option<&String>| match message {
        Some(message) => format!("{sentence}: {message}"),
        None => sentence,
    };
    let Some(pod) = observed.pod(name) else {
        return PodAvailability::Away.because(with(format!("{name} is being created"), message));
    };
    if pod.terminating {
        let sentence = format!("{name} is being replaced");
        return PodAvailability::Away.because(with(sentence, pod.trouble.as_ref()));
    }
    if let Some(trouble) = &pod.trouble {
        return PodAvailability::Nothing.because(with(format!("{name}: {trouble}"), message));
    }
    if !pod.ready {
        let not_ready = pod.server.as_ref().and_then(|s| s.not_ready.as_ref());
        return PodAvailability::Nothing
            .because(with(format!("{name} is not ready"), not_ready.or(message)));
    }
    let Some(server) = &pod.server else {
        return PodAvailability::Unknown
            .because(format!("{name} is ready but does not answer the operator"));
    };
    if let Some(old) = stale_address(observed, pod) {
        return PodAvailability::Nothing.because(format!(
            "{name} gives clients the address {old}, which its Service no longer has"
        ));
    }
    if wanted.component == ClusterComponent::Broker && !server.registered {
        return PodAvailability::Unknown.because(if observed.broker_ips.contains_key(name) {
            format!("{name} is not registered with every name server yet")
        } else {
            format!("{name} is not registered: its Service has no ClusterIP")
        });
    }
    match group {
        Some(group) if group.brokers.len() > 1 => check_in_sync(wanted, &server.replication, group),
        _ => Ok(()),
    }
}

/// The IP under which a broker registers, if its Service was made again with another one. A broker
/// looks its address up only when it starts.
fn stale_address<'a>(observed: &ObservedCluster, pod: &'a ObservedPod) -> Option<&'a String> {
    let listed = &pod.server.as_ref().filter(|_| pod.ready)?.group_ips;
    if listed.contains(observed.broker_ips.get(&pod.name)?) {
        return None;
    }
    listed
        .iter()
        .find(|ip| observed.broker_ips.values().all(|own| own != *ip))
}

/// Whether a broker of a group with copies has what the others have.
fn check_in_sync(
    wanted: &DesiredPod,
    says: &ReplicationStatus,
    group: &ObservedBrokerGroup,
) -> Result<(), UnhealthyPod> {
    let name = &wanted.pod;
    let Some(broker) = group.broker(wanted.ordinal) else {
        return Ok(());
    };
    let Some(role) = broker.role else {
        return PodAvailability::Unknown.because(match (&group.master, &group.failover) {
            (None, Some(_)) => format!("{} has no master", group.name),
            (None, None) if group.elected.is_none() => format!("{} has no leader", group.name),
            _ => format!("{name} does not report its state in {}", group.name),
        });
    };
    match (role, says) {
        (_, ReplicationStatus::Member(_) | ReplicationStatus::Failover(_))
        | (BrokerStatusRole::Master, ReplicationStatus::Master { .. })
        | (BrokerStatusRole::Slave, ReplicationStatus::Slave { .. }) => {}
        (BrokerStatusRole::Master, _) => {
            return PodAvailability::Unknown
                .because(format!("{name} does not report the state of its slaves"));
        }
        (BrokerStatusRole::Slave, _) => {
            return PodAvailability::Unknown
                .because(format!("{name} does not report the end of its log"));
        }
    }
    if broker.voter == Some(false) {
        return PodAvailability::Behind
            .because(format!("{name} does not vote in {} yet", group.name));
    }
    match (broker.in_sync, broker.lag_bytes) {
        (Some(false), Some(lag)) if lag > MAX_LAG_BYTES => {
            PodAvailability::Behind.because(format!("{name} has not caught up"))
        }
        (Some(false), _) => PodAvailability::Behind.because(format!(
            "{name} does not follow {}",
            group.master.as_deref().unwrap_or("its master")
        )),
        _ => Ok(()),
    }
}

/// Why a pod is outdated, if it is.
fn outdated(objects: &DesiredKubeObjects, pod: &ObservedPod, revision: &str) -> Option<String> {
    if pod.revision.as_deref() != Some(revision) {
        return Some("its image or pod settings changed".to_owned());
    }
    let running = pod.server.as_ref()?.config_hash.as_ref()?;
    let asked = config_hash(objects.config_of(&pod.name)?.as_bytes());
    (*running != asked).then(|| "its configuration changed".to_owned())
}

#[cfg(test)]
mod tests;

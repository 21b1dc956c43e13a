//! Which pool each broker group has now, and the move of a group to another storage class.
//!
//! A group that the spec has no more keeps its recorded pool until it is drained and removed.
//!
//! A group whose pool asks for another storage class keeps its name, queues and offsets, so no key
//! moves. Its StatefulSet is made again with the new claim template. Then a rolling restart gives
//! one broker after the other an empty volume, and the master hands over before its turn. Until
//! that is possible the group keeps its recorded pool, because its volumes may not be able to follow
//! its pods to other nodes.

use std::sync::Arc;

use super::gate::{GatedStep, SafetyGate};
use super::group::ObservedBrokerGroup;
use super::{
    DisruptivePlanStep, ObservedClaim, ObservedCluster, ObservedPod, PlannedMembershipChange,
    PlannedMembershipStep, PodRestart, PodRestartUrgency, RefusalReason, RejectedSpecChange,
    desired_pods, failover, scaling,
};
use crate::api::ClusterMode;
use crate::build::ANNOTATION_STORAGE_CLASS;
use crate::names;
use crate::validate::{BrokerPool, PREFERRED_LEADER, ValidatedClusterSpec};

/// Why a pod with a replaced volume restarts.
pub(super) const RESTART_REASON: &str = "it gets a volume of another storage class";

/// The groups that cannot have the pool of the spec yet.
#[derive(Default)]
pub(super) struct PoolChangePlan {
    pub(super) waiting: Option<String>,
    pub(super) refusal: Option<RejectedSpecChange>,
}

impl ObservedClaim {
    /// Whether it was made for another class. A claim that somebody else has made is left alone.
    fn has_other_class(&self, wanted: Option<&str>) -> bool {
        let mut annotations = self.metadata.annotations.iter();
        let asked = annotations.find_map(|all| all.get(ANNOTATION_STORAGE_CLASS));
        asked.is_some_and(|asked| asked != wanted.unwrap_or_default())
            && (wanted.is_none() || self.storage_class_name.as_deref() != wanted)
    }
}

/// Stores in `cluster` all groups that exist, their pools, and the volumes to replace.
pub(super) fn recall(
    cluster: &mut ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> PoolChangePlan {
    let mut plan = PoolChangePlan::default();
    for group in scaling::existing_groups(cluster, observed) {
        let record = observed.group_record(&cluster.name, group);
        let recorded = record.and_then(|record| record.pool.as_ref());
        if !cluster.broker.desired_groups.contains(&group) {
            match recorded.map(|recorded| current_version(cluster, recorded)) {
                Some(pool) => drop(cluster.broker.groups.insert(group, pool)),
                None => cluster.broker.add_group(group),
            }
            continue;
        }
        let class = cluster.broker.pool(group).storage_class_name.clone();
        let others = claims_of_other_class(cluster, observed, group, class.as_deref());
        let has_data = others.iter().any(|(pod, claim)| {
            let is_wanted = names::ordinal_of(pod) < Some(cluster.broker.replicas_per_group);
            is_wanted && claim.volume.is_some()
        });
        let has_begun = recorded.is_none_or(|recorded| recorded.storage_class_name == class);
        let name = cluster.broker.name(group);
        if let Some(remedy) = obstacle(cluster).filter(|_| has_data) {
            plan.refusal.get_or_insert(RejectedSpecChange {
                reason: RefusalReason::StorageClassChangeRefused,
                message: format!(
                    "{name} keeps the storage class of its volumes, because its master cannot hand over. Remedy: {remedy}; or give the pool other numbers with firstGroup, so that this group is drained"
                ),
            });
        } else if !has_data || has_begun || elects_now(cluster, observed, group) {
            let pods = others.into_iter().map(|(pod, _)| pod.clone());
            cluster.broker.replaced_volumes.extend(pods);
            continue;
        } else if !cluster.hibernated {
            let why = format!("{name} changes its storage class when it has an elected master");
            plan.waiting.get_or_insert(why);
        }
        (cluster.broker.groups).extend(recorded.map(|pool| (group, Arc::new(pool.clone()))));
    }
    plan
}

/// A recorded pool as the spec has it now, so that a group that is being drained can be repaired.
fn current_version(cluster: &ValidatedClusterSpec, recorded: &BrokerPool) -> Arc<BrokerPool> {
    let same = cluster.broker.pools.iter().find(|pool| {
        (&pool.name, pool.first_group) == (&recorded.name, recorded.first_group)
            && pool.storage_class_name == recorded.storage_class_name
    });
    same.map_or_else(|| Arc::new(recorded.clone()), Arc::clone)
}

/// With their pods. A deleted claim counts while its pod keeps it.
fn claims_of_other_class<'a>(
    cluster: &ValidatedClusterSpec,
    observed: &'a ObservedCluster,
    group: i32,
    class: Option<&str>,
) -> Vec<(&'a String, &'a ObservedClaim)> {
    let claims = observed.all_claims_of(&names::broker_group(&cluster.name, group));
    Vec::from_iter(claims.filter(|(pod, claim)| {
        claim.has_other_class(class)
            && (!claim.is_terminating() || observed.claim_holder(pod).is_some())
    }))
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

/// Whether the group runs, and none of its brokers has yet to restart for failover.
fn elects_now(cluster: &ValidatedClusterSpec, observed: &ObservedCluster, group: i32) -> bool {
    let pods = || (observed.pods.iter()).filter(|pod| names::group_of(&pod.name) == Some(group));
    let is_dledger = cluster.mode == ClusterMode::DLedger;
    let elects = |pod: &ObservedPod| is_dledger || pod.runs_failover() == Some(true);
    !cluster.hibernated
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
        let pod = (observed.pod(&restart.pod)).filter(|pod| replaces_volume(cluster, pod))?;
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

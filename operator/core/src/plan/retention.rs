//! Which volumes go with their StatefulSet, and which belong to a group that was removed.
//!
//! A StatefulSet is deleted with its cluster and when its group is removed, but it has only one
//! policy for both. It keeps `storage.whenDeleted` until the gate lets the group go. Then the group
//! is released: it gets `storage.whenScaled`, and its claims get a note. The StatefulSet is deleted
//! when both are observed. Claims without the note may have unread messages, so their group is
//! started and drained even if its StatefulSet is gone. The claims of a new group have the note
//! until it opens.
//!
//! A claim that goes with its cluster has the cluster as a second owner, so it does not go when
//! somebody deletes the StatefulSet.
//!
//! The policy for single pods is `storage.whenScaled` only while the operator removes one.
//! Otherwise `kubectl scale` on a StatefulSet would delete volumes.
//!
//! Kubernetes carries the policy out with owner references, but updates them only on claims whose
//! pods exist. The operator removes those that are left.

use std::collections::BTreeSet;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::ResourceExt as _;

use super::scaling::{existing_groups, recorded_close_reason, remaining_backlog};
use super::{ObservedClaim, ObservedCluster, ReconcilePlan, target_revision};
use crate::api::{MAX_GROUPS, MAX_REPLICAS_PER_GROUP, VolumeRetentionPolicy};
use crate::build::{ANNOTATION_RELEASED, CLAIM, DesiredKubeObjects, LABEL_GROUP, retention};
use crate::names;
use crate::record::{
    AppliedVersion, ClaimRecord, ComponentVersions, StatefulSetRecord, StatefulSetRecords,
};
use crate::validate::{BrokerGroupCloseReason, BrokerPool, ValidatedClusterSpec};

/// New metadata of a volume claim.
#[derive(Clone, Debug, PartialEq)]
pub struct ClaimUpdate {
    pub name: String,
    /// The version on which the decision was based.
    pub resource_version: Option<String>,
    /// Whether it has [`ANNOTATION_RELEASED`].
    pub is_released: bool,
    /// The value of [`ANNOTATION_RECORD`](crate::record::ANNOTATION_RECORD).
    pub record: Option<String>,
    pub owners: Vec<OwnerReference>,
}

impl ObservedClaim {
    fn is_released(&self) -> bool {
        let mut annotations = self.metadata.annotations.iter();
        annotations.any(|all| all.contains_key(ANNOTATION_RELEASED))
    }

    /// Whether its group was removed with `whenScaled: Retain`, so that only a person deletes it.
    pub fn is_left_behind(&self) -> bool {
        self.is_released() && !self.is_terminating() && self.owners().next().is_none()
    }

    fn owners(&self) -> impl Iterator<Item = &OwnerReference> {
        self.metadata.owner_references.iter().flatten()
    }

    fn is_owned_by(&self, kind: &str) -> bool {
        self.owners().any(|owner| owner.kind == kind)
    }

    /// Whether it goes with a StatefulSet, or with a former cluster of this name.
    fn follows_owner(&self, cluster: &ValidatedClusterSpec) -> bool {
        (self.is_owned_by(STATEFUL_SET) || self.is_owned_by(CLUSTER))
            && !self.owners().any(|owner| is_cluster(owner, cluster))
    }

    /// The owners with which it follows the policy of the desired StatefulSet `set`. A claim that
    /// `is_scaled_in` has to go before its cluster.
    fn desired_owners(
        &self,
        cluster: &ValidatedClusterSpec,
        observed: &ObservedCluster,
        set: &StatefulSet,
        is_scaled_in: bool,
    ) -> Vec<OwnerReference> {
        let live = observed.stateful_set(&set.name_any());
        let is_live = |owner: &OwnerReference| live.is_some_and(|live| is_same(owner, live));
        let stays = |owner: &&OwnerReference| {
            !is_cluster(owner, cluster) && (deletes_claims(set) || !is_live(owner))
        };
        let may_adopt = self.owners().any(is_live) || !self.follows_owner(cluster);
        // Kubernetes changes no owners of a claim that has another controller.
        let second_owner = set
            .owner_references()
            .first()
            .filter(|_| deletes_claims(set) && !is_scaled_in && may_adopt)
            .map(|owner| OwnerReference {
                controller: None,
                ..owner.clone()
            });
        self.owners()
            .filter(stays)
            .cloned()
            .chain(second_owner)
            .collect()
    }

    /// Its record, unless it is about to go with a former cluster.
    pub(super) fn kept_record(&self) -> Option<ClaimRecord> {
        let is_kept =
            !self.is_terminating() && !self.is_owned_by(STATEFUL_SET) && !self.is_owned_by(CLUSTER);
        ClaimRecord::read(&self.metadata).filter(|_| is_kept)
    }
}

const STATEFUL_SET: &str = "StatefulSet";
const CLUSTER: &str = "RocketCluster";

fn is_cluster(owner: &OwnerReference, cluster: &ValidatedClusterSpec) -> bool {
    cluster.uid.as_ref() == Some(&owner.uid)
}

fn deletes_claims(set: &StatefulSet) -> bool {
    let policy = set
        .spec
        .as_ref()
        .and_then(|s| s.persistent_volume_claim_retention_policy.as_ref());
    policy.is_some_and(|policy| policy.when_deleted.as_deref() == Some("Delete"))
}

fn is_same(owner: &OwnerReference, set: &StatefulSet) -> bool {
    set.metadata.uid.as_ref() == Some(&owner.uid)
}

/// The group of each claim that is kept and was not released.
pub(super) fn kept_groups<'a>(
    cluster: &'a ValidatedClusterSpec,
    observed: &'a ObservedCluster,
) -> impl Iterator<Item = i32> + 'a {
    let kept = observed.claims.iter().filter(|(_, claim)| {
        // The claims of a deleted StatefulSet follow it a moment later.
        !claim.is_terminating() && !claim.is_released() && !claim.follows_owner(cluster)
    });
    kept.filter_map(|(pod, _)| names::group_of(pod))
}

/// Whether a group has a volume that may have unread messages.
pub(super) fn has_unreleased_claim(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: i32,
) -> bool {
    (0..MAX_REPLICAS_PER_GROUP)
        .filter_map(|ordinal| {
            observed
                .claims
                .get(&names::broker_pod(&cluster.name, group, ordinal))
        })
        .any(|claim| !claim.is_released())
}

pub(super) fn has_released_claim(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: i32,
) -> bool {
    let name = names::broker_group(&cluster.name, group);
    observed
        .claims_of(&name)
        .any(|(_, claim)| claim.is_released())
}

/// Whether a StatefulSet gets fewer replicas than it had, or than it has pods.
fn shrinks(observed: &ObservedCluster, set: &StatefulSet) -> bool {
    let name = set.name_any();
    let replicas = set.spec.as_ref().and_then(|s| s.replicas);
    let mut pods = observed
        .pods
        .iter()
        .filter(|pod| names::is_pod_of(&pod.name, &name));
    observed.running_size(&name) > replicas
        || pods.any(|pod| names::ordinal_of(&pod.name) >= replicas)
}

/// Whether the deletion of a group's StatefulSet now does what `storage.whenScaled` says.
pub(super) fn is_released(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: i32,
) -> bool {
    let name = names::broker_group(&cluster.name, group);
    let deletes = cluster.broker.storage.when_scaled == VolumeRetentionPolicy::Delete;
    observed.stateful_set(&name).is_some_and(|set| {
        deletes_claims(set) == deletes
            // Kubernetes has seen the policy, and has given the claims their owner.
            && (!deletes || target_revision(Some(set)).is_some())
            && observed.claims_of(&name).all(|(_, claim)| {
                let overrides_policy = |owner| is_cluster(owner, cluster) || !deletes && is_same(owner, set);
                claim.is_released() && !claim.owners().any(overrides_policy)
            })
    })
}

/// Gives `storage.whenScaled` to the group that is `released` and to StatefulSets that shrink.
/// Returns the changes of claims that the policies of all StatefulSets need.
pub(super) fn apply(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    released: Option<i32>,
    last_good: &[Option<AppliedVersion>; 2],
    objects: &mut DesiredKubeObjects,
) -> Vec<ClaimUpdate> {
    let mut updates = Vec::new();
    let name_servers = names::name_server(&cluster.name);
    let versions = |records: &StatefulSetRecords, name: &str| {
        Some(ComponentVersions {
            applied: records.get(name)?.applied.version(),
            last_good: last_good[usize::from(name != name_servers)].clone(),
        })
    };
    for set in &mut objects.stateful_sets {
        let name = set.name_any();
        let group = set
            .labels()
            .get(LABEL_GROUP)
            .and_then(|group| group.parse().ok());
        let storage = group.map_or(&cluster.name_server.storage, |_| &cluster.broker.storage);
        let is_removed = group.is_some() && group == released;
        let removes_pods = !cluster.hibernated && shrinks(observed, set);
        let spec = set.spec.get_or_insert_default();
        let policy = spec
            .persistent_volume_claim_retention_policy
            .get_or_insert_default();
        if is_removed {
            policy.when_deleted = Some(retention(storage.when_scaled));
        }
        if removes_pods {
            policy.when_scaled = Some(retention(storage.when_scaled));
        }
        let close_reason = group.and_then(|group| cluster.broker.closed.get(&group));
        let is_released = is_removed || close_reason == Some(&BrokerGroupCloseReason::New);
        let replicas = objects.records.get(&name).map_or(0, |own| own.replicas);
        let has_run = group.is_some_and(|group| has_run(observed, &name, group));
        let is_emptied = group.is_some_and(|group| cluster.broker.emptied.contains(&group));
        if let Some(own) = objects.records.get_mut(&name).filter(|_| group.is_some()) {
            own.awaits_first_start =
                !has_run && close_reason.is_none() && awaits_first_start(cluster, observed, &name);
            own.volumes = known_volumes(observed, &name, !own.awaits_first_start && !is_emptied);
        }
        let record = group.filter(|_| !is_released && has_run).and_then(|group| {
            Some(ClaimRecord {
                replicas,
                pool: BrokerPool::clone(&cluster.broker.pool(group)),
                versions: [
                    versions(&objects.records, &name_servers)?,
                    versions(&objects.records, &name)?,
                ],
                failover_stage: cluster.failover.stage(group),
                is_closed: close_reason.is_some(),
                lacks_metadata: is_emptied,
                controllers: cluster.failover.controllers,
            })
        });
        for (pod, claim) in observed.claims_of(&name) {
            let record = record.as_ref().filter(|_| observed.has_used_volume(pod));
            let goes_with_pod = storage.when_scaled == VolumeRetentionPolicy::Delete
                && names::ordinal_of(pod) >= Some(replicas)
                && (observed.pod(pod).is_some() || claim.is_owned_by("Pod"));
            let owners = claim.desired_owners(cluster, observed, set, is_removed || goes_with_pod);
            let keeps_owners = owners.len() == claim.owners().count()
                && claim.owners().all(|owner| owners.contains(owner));
            if !keeps_owners
                || claim.is_released() != is_released
                || ClaimRecord::read(&claim.metadata).as_ref() != record
            {
                updates.push(ClaimUpdate {
                    name: format!("{CLAIM}-{pod}"),
                    resource_version: claim.metadata.resource_version.clone(),
                    is_released,
                    record: record.and_then(|record| serde_json::to_string(record).ok()),
                    owners,
                });
            }
        }
    }
    updates
}

/// Whether a broker of the group has ever been ready. Until then its volumes fit any size.
fn has_run(observed: &ObservedCluster, stateful_set: &str, group: i32) -> bool {
    let mut claims = observed.claims_of(stateful_set);
    claims.any(|(_, claim)| ClaimRecord::exists(&claim.metadata))
        || observed
            .pods
            .iter()
            .any(|pod| pod.ready && names::group_of(&pod.name) == Some(group))
}

fn awaits_first_start(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    stateful_set: &str,
) -> bool {
    match observed.records.get(stateful_set) {
        Some(record) => record.awaits_first_start,
        // A local cluster has no uid, and no claims that would tell about its stores.
        None => cluster.uid.is_some() && observed.all_claims_of(stateful_set).next().is_none(),
    }
}

/// Whether a group has never had a volume, and gets no messages from a backup either.
pub(super) fn has_never_started(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: i32,
) -> bool {
    let name = names::broker_group(&cluster.name, group);
    cluster.broker.restore.is_none()
        && awaits_first_start(cluster, observed, &name)
        && observed
            .all_claims_of(&name)
            .all(|(_, claim)| claim.volume.is_none())
        && !observed
            .pods
            .iter()
            .any(|pod| names::is_pod_of(&pod.name, &name) && pod.is_scheduled())
}

/// The groups that have lost all their volumes, until they have the topics of the other groups.
pub(super) fn emptied_groups(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> BTreeSet<i32> {
    let is_emptied = |group: &i32| {
        let name = names::broker_group(&cluster.name, *group);
        let claims = || member_claims(observed, &name).map(|(_, claim)| claim);
        // A claim that was made again may have the same volume.
        let has_other_volumes = |own: &StatefulSetRecord| {
            let mut volumes = claims().filter_map(|claim| claim.volume.as_ref());
            !own.volumes.is_empty() && !volumes.any(|volume| own.volumes.contains(volume))
        };
        match claims().find_map(|claim| ClaimRecord::read(&claim.metadata)) {
            Some(record) => record.lacks_metadata,
            None => observed.records.get(&name).is_some_and(has_other_volumes),
        }
    };
    let groups = existing_groups(cluster, observed).into_iter();
    // While a cluster moves in, each group gets its topics from its old master.
    let groups = groups.filter(|_| cluster.broker.migration.is_none());
    groups.filter(is_emptied).collect()
}

/// The claims of a StatefulSet, without those that removed members have left behind.
fn member_claims<'a>(
    observed: &'a ObservedCluster,
    stateful_set: &str,
) -> impl Iterator<Item = (&'a String, &'a ObservedClaim)> + use<'a> {
    let size = observed.running_size(stateful_set);
    observed
        .remaining_claims_of(stateful_set)
        .filter(move |(pod, _)| names::ordinal_of(pod) < size)
}

/// The value of [`StatefulSetRecord::volumes`]. It stays until the group has other volumes, and
/// these have its topics.
fn known_volumes(
    observed: &ObservedCluster,
    stateful_set: &str,
    has_topics: bool,
) -> BTreeSet<String> {
    let claims = member_claims(observed, stateful_set).filter(|_| has_topics);
    let volumes = BTreeSet::from_iter(claims.filter_map(|(_, claim)| claim.volume.clone()));
    match observed.records.get(stateful_set) {
        Some(record) if volumes.is_empty() => record.volumes.clone(),
        _ => volumes,
    }
}

/// Whether the cluster is applied again, and all its groups have kept volumes.
pub(super) fn resumes_all_groups(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> bool {
    cluster.broker.desired_groups.iter().all(|group| {
        observed
            .claim_record(&names::broker_group(&cluster.name, *group))
            .is_some()
    })
}

/// Unread messages are lost both with a StatefulSet that is left out and with the wrong policy.
pub(super) fn assert_drained(plan: &ReconcilePlan, observed: &ObservedCluster) {
    let cluster = &plan.cluster;
    let broker = &plan.cluster.broker;
    let deletes = broker.storage.when_deleted == VolumeRetentionPolicy::Delete;
    for group in observed.groups().filter(|group| *group < MAX_GROUPS) {
        let name = names::broker_group(&cluster.name, group);
        let is_kept = |set: &StatefulSet| set.name_any() == name && deletes_claims(set) == deletes;
        debug_assert!(
            plan.objects.stateful_sets.iter().any(is_kept)
                || recorded_close_reason(cluster, observed, group)
                    == Some(BrokerGroupCloseReason::New)
                || remaining_backlog(cluster, observed, group).is_some_and(|b| b.messages() == 0)
                || broker
                    .scale_in
                    .lost_broker_groups
                    .contains(&broker.name(group)),
            "{name} is removed or released before its drain"
        );
    }
}

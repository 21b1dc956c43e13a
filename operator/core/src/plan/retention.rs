//! Decides which volumes are deleted with their StatefulSet, and which volumes belong to a group
//! that was removed.
//!
//! A StatefulSet is deleted in two cases: when its cluster is deleted, and when its broker group is
//! removed. But it has only one retention policy for its volume claims, which applies in both
//! cases. That policy follows `storage.whenDeleted` until the safety gate allows the removal of the
//! group. Then the group is *released*: the policy changes to `storage.whenScaled`, and the group's
//! claims get [`ANNOTATION_RELEASED`]. The operator deletes the StatefulSet once it has observed
//! both changes.
//!
//! A claim without that annotation may hold unread messages. So the operator starts and drains the
//! claim's group, even if the group's StatefulSet is gone. The claims of a new group have the
//! annotation until the group opens for messages.
//!
//! If a claim is to be deleted with its cluster, the cluster becomes the claim's second owner. The
//! claim then survives when somebody deletes only the StatefulSet.
//!
//! A StatefulSet has a separate policy for the claims of pods that are removed by scaling down.
//! That policy follows `storage.whenScaled` only while the operator itself removes a pod. If
//! `storage.whenScaled` always applied, running `kubectl scale` on a StatefulSet could delete
//! volumes.
//!
//! Kubernetes implements retention policies with owner references on the claims. But it updates the
//! references only on claims whose pods exist. The operator removes the stale references from the
//! other claims.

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
    /// The claim's `resourceVersion` on which this update is based.
    pub resource_version: Option<String>,
    /// Whether the claim should have [`ANNOTATION_RELEASED`].
    pub is_released: bool,
    /// The value of [`ANNOTATION_RECORD`](crate::record::ANNOTATION_RECORD).
    pub record: Option<String>,
    pub owners: Vec<OwnerReference>,
}

impl ObservedClaim {
    fn is_released(&self) -> bool {
        let mut annotations = self.metadata.annotations.iter();
        annotations.any(|annotation_map| annotation_map.contains_key(ANNOTATION_RELEASED))
    }

    /// Whether the claim's group was removed with `whenScaled: Retain`. Such a claim stays until a
    /// person deletes it.
    pub fn is_left_behind(&self) -> bool {
        self.is_released() && !self.is_terminating() && self.owners().next().is_none()
    }

    fn owners(&self) -> impl Iterator<Item = &OwnerReference> {
        self.metadata.owner_references.iter().flatten()
    }

    fn is_owned_by(&self, kind: &str) -> bool {
        self.owners().any(|owner| owner.kind == kind)
    }

    /// Whether the claim has these owners and no others, in any order.
    fn has_exactly_owners(&self, owners: &[OwnerReference]) -> bool {
        owners.len() == self.owners().count() && self.owners().all(|owner| owners.contains(owner))
    }

    /// Whether the claim will be deleted together with an owner other than this cluster. That owner
    /// is a StatefulSet, or a former cluster of the same name.
    fn is_deleted_with_other_owner(&self, cluster: &ValidatedClusterSpec) -> bool {
        (self.is_owned_by(STATEFUL_SET) || self.is_owned_by(CLUSTER))
            && !self.owners().any(|owner| is_cluster(owner, cluster))
    }

    /// Returns the owner references that this volume claim should have. Kubernetes deletes a claim
    /// once all its owners are gone, so the owners must match the retention policy of `set`. `set`
    /// is the desired StatefulSet, whereas the *live* StatefulSet is the one that exists now.
    ///
    /// `is_scaled_in` is true if a scale-in is removing the claim's group, or is deleting the claim
    /// together with its pod. The RocketCluster must then not own the claim, because this owner
    /// would prevent the claim's deletion.
    fn desired_owners(
        &self,
        cluster: &ValidatedClusterSpec,
        observed: &ObservedCluster,
        set: &StatefulSet,
        is_scaled_in: bool,
    ) -> Vec<OwnerReference> {
        let live_set = observed.stateful_set(&set.name_any());
        let is_live_set =
            |owner: &OwnerReference| live_set.is_some_and(|live| is_stateful_set(owner, live));

        // Start from the current owners, without the RocketCluster. The live StatefulSet stays an
        // owner only if the desired policy deletes the claims with the StatefulSet.
        let mut owners: Vec<OwnerReference> = self
            .owners()
            .filter(|owner| !is_cluster(owner, cluster))
            .filter(|owner| deletes_claims(set) || !is_live_set(owner))
            .cloned()
            .collect();

        // If the policy deletes the claims, add the RocketCluster as a second owner. The claim then
        // survives if somebody deletes only the StatefulSet.
        //
        // Do not adopt a claim that still belongs to a former StatefulSet or RocketCluster, unless
        // the live StatefulSet owns it too. Such a claim is about to be deleted with its former
        // owner.
        let may_adopt =
            self.owners().any(is_live_set) || !self.is_deleted_with_other_owner(cluster);
        if deletes_claims(set)
            && !is_scaled_in
            && may_adopt
            && let Some(cluster_owner) = set.owner_references().first()
        {
            // The RocketCluster must not be marked as the controller, because Kubernetes does not
            // update the owners of a claim that has a foreign controller.
            owners.push(OwnerReference {
                controller: None,
                ..cluster_owner.clone()
            });
        }
        owners
    }

    /// Returns the update that gives this claim the desired `owners`, release annotation and
    /// `record`. The claim belongs to `pod`. Returns `None` if the claim is already up to date.
    fn required_update(
        &self,
        pod: &str,
        owners: Vec<OwnerReference>,
        is_released: bool,
        record: Option<&ClaimRecord>,
    ) -> Option<ClaimUpdate> {
        let is_up_to_date = self.has_exactly_owners(&owners)
            && self.is_released() == is_released
            && ClaimRecord::read(&self.metadata).as_ref() == record;
        if is_up_to_date {
            return None;
        }

        Some(ClaimUpdate {
            name: format!("{CLAIM}-{pod}"),
            resource_version: self.metadata.resource_version.clone(),
            is_released,
            record: record.and_then(|record| serde_json::to_string(record).ok()),
            owners,
        })
    }

    /// Returns the record that is stored on a retained claim. Returns `None` if the claim is being
    /// deleted, or will be deleted with a StatefulSet or a cluster.
    pub(super) fn kept_record(&self) -> Option<ClaimRecord> {
        let is_kept =
            !self.is_terminating() && !self.is_owned_by(STATEFUL_SET) && !self.is_owned_by(CLUSTER);
        if is_kept {
            ClaimRecord::read(&self.metadata)
        } else {
            None
        }
    }
}

const STATEFUL_SET: &str = "StatefulSet";
const CLUSTER: &str = "RocketCluster";

fn is_cluster(owner: &OwnerReference, cluster: &ValidatedClusterSpec) -> bool {
    cluster.uid.as_ref() == Some(&owner.uid)
}

/// Whether the retention policy of a StatefulSet deletes its claims when the StatefulSet is
/// deleted.
fn deletes_claims(set: &StatefulSet) -> bool {
    let policy = set
        .spec
        .as_ref()
        .and_then(|s| s.persistent_volume_claim_retention_policy.as_ref());
    policy.is_some_and(|policy| policy.when_deleted.as_deref() == Some("Delete"))
}

fn is_stateful_set(owner: &OwnerReference, set: &StatefulSet) -> bool {
    set.metadata.uid.as_ref() == Some(&owner.uid)
}

/// Returns the broker group of each volume claim that is retained and is not marked as released.
pub(super) fn kept_groups<'a>(
    cluster: &'a ValidatedClusterSpec,
    observed: &'a ObservedCluster,
) -> impl Iterator<Item = i32> + 'a {
    let kept_claims = observed.claims.iter().filter(|(_, claim)| {
        // The claims of a deleted StatefulSet are deleted a moment later, so they do not count.
        !claim.is_terminating()
            && !claim.is_released()
            && !claim.is_deleted_with_other_owner(cluster)
    });
    kept_claims.filter_map(|(pod, _)| names::group_of(pod))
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

/// Whether applying the desired StatefulSet `set` would scale down the running one. That is the
/// case if `set` has fewer replicas than the running StatefulSet, or too few replicas to include an
/// existing pod.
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

/// Whether a broker group that is being removed is *released*, which means that its StatefulSet may
/// be deleted now. Deleting the StatefulSet must delete or retain the group's volume claims as
/// `storage.whenScaled` specifies. So the StatefulSet's retention policy and the owners of the
/// claims must already match that setting.
pub(super) fn is_released(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: i32,
) -> bool {
    let name = names::broker_group(&cluster.name, group);
    let Some(set) = observed.stateful_set(&name) else {
        return false;
    };

    let should_delete = cluster.broker.storage.when_scaled == VolumeRetentionPolicy::Delete;
    if deletes_claims(set) != should_delete {
        return false;
    }
    // If the claims are to be deleted, the StatefulSet must own them. It becomes their owner only
    // when Kubernetes has processed the new retention policy. Until then, `target_revision` returns
    // `None`.
    if should_delete && target_revision(Some(set)).is_none() {
        return false;
    }

    // Each claim must have the annotation `ANNOTATION_RELEASED`, and must have no owner that
    // overrides the retention policy. There are two such owners:
    //
    // - The RocketCluster, which would prevent the deletion of the claim.
    // - The StatefulSet, if the claim is to be retained. The claim would be deleted with it.
    let overrides_policy = |owner: &OwnerReference| {
        is_cluster(owner, cluster) || (!should_delete && is_stateful_set(owner, set))
    };
    observed
        .claims_of(&name)
        .all(|(_, claim)| claim.is_released() && !claim.owners().any(overrides_policy))
}

/// Decides which volumes outlive their pods. Sets the volume retention policy of each StatefulSet
/// in `objects`, and notes the volumes of each broker group in `objects.records`.
///
/// Returns an update for each volume claim on which one of these must change:
///
/// - The owners, whose deletion also deletes the claim.
/// - The *released* mark, which says that the claim holds no messages that must be kept.
/// - The `ClaimRecord`, from which a recreated cluster resumes the claim's broker group.
///
/// `removed_group` is the broker group that is being removed now, if any. `last_good` holds the
/// last versions of the name servers and of the brokers that are known to work. These versions go
/// into the `ClaimRecord`.
pub(super) fn apply(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    removed_group: Option<i32>,
    last_good: &[Option<AppliedVersion>; 2],
    objects: &mut DesiredKubeObjects,
) -> Vec<ClaimUpdate> {
    let mut updates = Vec::new();
    for set in &mut objects.stateful_sets {
        let name = set.name_any();

        // The StatefulSet of the name servers has no group.
        let group: Option<i32> = set
            .labels()
            .get(LABEL_GROUP)
            .and_then(|group| group.parse().ok());
        let storage = match group {
            Some(_) => &cluster.broker.storage,
            None => &cluster.name_server.storage,
        };
        let is_group_removed = group.is_some() && group == removed_group;
        let removes_pods = !cluster.hibernated && shrinks(observed, set);
        set_retention_policy(set, storage.when_scaled, is_group_removed, removes_pods);

        // Note the volumes of a broker group in the record of its StatefulSet.
        if let Some(group) = group
            && let Some(record) = objects.records.get_mut(&name)
        {
            record_volumes(cluster, observed, &name, group, record);
        }

        // The claims of a removed group are marked as released. The claims of a new group are
        // marked too, as long as that group is still closed to producers and so has no messages.
        let close_reason = group.and_then(|group| cluster.broker.closed.get(&group));
        let is_group_new = close_reason == Some(&BrokerGroupCloseReason::New);
        let is_released = is_group_removed || is_group_new;

        // A recreated cluster uses the `ClaimRecord` to resume a group on its old volumes. So write
        // no record if there is nothing to resume: if the group has never been ready, or if its
        // claims are released (they hold no messages that must be kept).
        let claim_record = match group {
            Some(group) if !is_released && has_ever_been_ready(observed, &name, group) => {
                desired_claim_record(cluster, &objects.records, &name, group, last_good)
            }
            _ => None,
        };

        // Compare each claim with the record, the owners and the released mark that it should have.
        let replicas = objects
            .records
            .get(&name)
            .map_or(0, |record| record.replicas);
        for (pod, claim) in observed.claims_of(&name) {
            // A claim gets no record if no broker has started on its volume, because there is
            // nothing to resume.
            let desired_record = if observed.has_used_volume(pod) {
                claim_record.as_ref()
            } else {
                None
            };

            // Under the policy `Delete`, a claim goes away with a pod that is scaled away.
            let is_deleted_with_pod = storage.when_scaled == VolumeRetentionPolicy::Delete
                && is_tied_to_surplus_pod(observed, pod, claim, replicas);
            let is_scaled_in = is_group_removed || is_deleted_with_pod;

            let owners = claim.desired_owners(cluster, observed, set, is_scaled_in);
            updates.extend(claim.required_update(pod, owners, is_released, desired_record));
        }
    }
    updates
}

/// Makes the retention policy of `set` follow the spec's `when_scaled` while the operator itself
/// removes the whole group or some of its pods.
///
/// At all other times, `set` keeps the policy with which it was built. Otherwise a manual
/// `kubectl scale` could delete volumes.
fn set_retention_policy(
    set: &mut StatefulSet,
    when_scaled: VolumeRetentionPolicy,
    removes_group: bool,
    removes_pods: bool,
) {
    let spec = set.spec.get_or_insert_default();
    let policy = spec
        .persistent_volume_claim_retention_policy
        .get_or_insert_default();
    if removes_group {
        policy.when_deleted = Some(retention(when_scaled));
    }
    if removes_pods {
        policy.when_scaled = Some(retention(when_scaled));
    }
}

/// Whether `claim` is still tied to a *surplus* `pod`, whose ordinal is beyond the desired
/// `replicas`. The tie lasts while the pod exists, or while the claim names the pod as an owner.
fn is_tied_to_surplus_pod(
    observed: &ObservedCluster,
    pod: &str,
    claim: &ObservedClaim,
    replicas: i32,
) -> bool {
    let is_surplus = names::ordinal_of(pod).is_some_and(|ordinal| ordinal >= replicas);
    is_surplus && (observed.pod(pod).is_some() || claim.is_owned_by("Pod"))
}

/// Updates two facts in the record of a broker group: whether the group still awaits its first
/// start, and which volumes hold the group's topics.
fn record_volumes(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    stateful_set: &str,
    group: i32,
    record: &mut StatefulSetRecord,
) {
    record.awaits_first_start = !has_ever_been_ready(observed, stateful_set, group)
        && !cluster.broker.closed.contains_key(&group)
        && awaits_first_start(cluster, observed, stateful_set);

    let has_topics = !record.awaits_first_start && !cluster.broker.emptied.contains(&group);
    record.volumes = known_volumes(observed, stateful_set, has_topics);
}

/// Returns the record to store on the volume claims of a broker group. The claims can outlive a
/// deleted RocketCluster. A recreated cluster reads this record to resume the group on those
/// volumes.
///
/// `records` holds what the operator remembers about each StatefulSet. Returns `None` if `records`
/// lacks the StatefulSet of the name servers or of the group.
///
/// `last_good` holds the last versions that are known to work: first that of the name servers, then
/// that of the brokers.
fn desired_claim_record(
    cluster: &ValidatedClusterSpec,
    records: &StatefulSetRecords,
    stateful_set: &str,
    group: i32,
    last_good: &[Option<AppliedVersion>; 2],
) -> Option<ClaimRecord> {
    let name_server_record = records.get(&names::name_server(&cluster.name))?;
    let group_record = records.get(stateful_set)?;
    let [last_good_name_server_version, last_good_broker_version] = last_good.clone();

    Some(ClaimRecord {
        replicas: group_record.replicas,
        pool: BrokerPool::clone(&cluster.broker.pool(group)),
        versions: [
            ComponentVersions {
                applied: name_server_record.applied.version(),
                last_good: last_good_name_server_version,
            },
            ComponentVersions {
                applied: group_record.applied.version(),
                last_good: last_good_broker_version,
            },
        ],
        failover_stage: cluster.failover.stage(group),
        is_closed: cluster.broker.closed.contains_key(&group),
        lacks_metadata: cluster.broker.emptied.contains(&group),
        controllers: cluster.failover.controllers,
    })
}

/// Whether a broker of the group has ever been ready. A group that has never had a ready broker can
/// start on its volumes with any number of brokers.
fn has_ever_been_ready(observed: &ObservedCluster, stateful_set: &str, group: i32) -> bool {
    let mut claims = observed.claims_of(stateful_set);
    claims.any(|(_, claim)| ClaimRecord::exists(&claim.metadata))
        || observed
            .pods
            .iter()
            .any(|pod| pod.ready && names::group_of(&pod.name) == Some(group))
}

/// Whether a group still awaits its first start. That is the case if the group was created without
/// volumes, and no earlier reconcile has seen one of its pods ready.
fn awaits_first_start(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    stateful_set: &str,
) -> bool {
    match observed.records.get(stateful_set) {
        Some(record) => record.awaits_first_start,
        // In Kubernetes, a group without claims is new. That does not hold for a local cluster,
        // which never has claims even if its stores have data. A local cluster is recognized by its
        // missing uid.
        None => cluster.uid.is_some() && observed.all_claims_of(stateful_set).next().is_none(),
    }
}

/// Whether a group has never had a volume, and is not being restored from a backup.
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

/// Returns the *emptied* broker groups. Such a group has lost all its volumes, and has not yet
/// received a copy of the topics from the other groups.
pub(super) fn emptied_groups(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> BTreeSet<i32> {
    // During a migration no group needs a copy of the topics from the other groups. Each group gets
    // its topics from the Apache master that it replaces.
    if cluster.broker.migration.is_some() {
        return BTreeSet::new();
    }

    existing_groups(cluster, observed)
        .into_iter()
        .filter(|group| is_emptied(observed, &names::broker_group(&cluster.name, *group)))
        .collect()
}

/// Whether the broker group of this StatefulSet is emptied; see [`emptied_groups`].
fn is_emptied(observed: &ObservedCluster, stateful_set: &str) -> bool {
    let claims = || member_claims(observed, stateful_set).map(|(_, claim)| claim);

    // The operator stores a `ClaimRecord` on the volume claims of a group. If a member's claim
    // still has its record, the group has not lost that volume, and the record says whether the
    // group still lacks the topics.
    if let Some(claim_record) = claims().find_map(|claim| ClaimRecord::read(&claim.metadata)) {
        return claim_record.lacks_metadata;
    }

    // No claim has a record. That does not prove a loss, because a recreated claim may still be
    // bound to its old volume. So compare with the volumes that were recorded for the StatefulSet.
    let Some(set_record) = observed.records.get(stateful_set) else {
        return false;
    };
    let had_volumes = !set_record.volumes.is_empty();
    let has_recorded_volume_left = claims()
        .filter_map(|claim| claim.volume.as_ref())
        .any(|volume| set_record.volumes.contains(volume));
    had_volumes && !has_recorded_volume_left
}

/// The volume claims of a StatefulSet's current members. Claims that removed members have left
/// behind are excluded.
fn member_claims<'a>(
    observed: &'a ObservedCluster,
    stateful_set: &str,
) -> impl Iterator<Item = (&'a String, &'a ObservedClaim)> + use<'a> {
    let size = observed.running_size(stateful_set);
    observed
        .remaining_claims_of(stateful_set)
        .filter(move |(pod, _)| names::ordinal_of(pod) < size)
}

/// Returns the new value of [`StatefulSetRecord::volumes`]. If the group has volumes and they hold
/// the group's topics (`has_topics`), returns those volumes. Otherwise returns the recorded value.
fn known_volumes(
    observed: &ObservedCluster,
    stateful_set: &str,
    has_topics: bool,
) -> BTreeSet<String> {
    let mut volumes = BTreeSet::new();
    if has_topics {
        let claims = member_claims(observed, stateful_set);
        volumes.extend(claims.filter_map(|(_, claim)| claim.volume.clone()));
    }

    match observed.records.get(stateful_set) {
        Some(record) if volumes.is_empty() => record.volumes.clone(),
        _ => volumes,
    }
}

/// Whether the cluster was recreated, and all its groups have retained volumes.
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

/// Asserts in debug builds that a plan does not remove or release a group that may have unread
/// messages. Those messages would be lost if the plan omitted the group's StatefulSet, or gave that
/// StatefulSet a retention policy other than `storage.whenDeleted`.
pub(super) fn assert_drained(plan: &ReconcilePlan, observed: &ObservedCluster) {
    let cluster = &plan.cluster;
    let broker = &plan.cluster.broker;
    let should_delete = broker.storage.when_deleted == VolumeRetentionPolicy::Delete;

    for group in observed.groups().filter(|group| *group < MAX_GROUPS) {
        let name = names::broker_group(&cluster.name, group);
        let is_kept = plan
            .objects
            .stateful_sets
            .iter()
            .any(|set| set.name_any() == name && deletes_claims(set) == should_delete);
        let was_never_open =
            recorded_close_reason(cluster, observed, group) == Some(BrokerGroupCloseReason::New);
        let is_drained = remaining_backlog(cluster, observed, group)
            .is_some_and(|backlog| backlog.messages() == 0);
        let is_declared_lost = broker
            .scale_in
            .lost_broker_groups
            .contains(&broker.name(group));

        debug_assert!(
            is_kept || was_never_open || is_drained || is_declared_lost,
            "{name} is removed or released before its drain"
        );
    }
}

//! Expands volumes, updates the metadata of their claims, and replaces lost volumes.
//!
//! The claim templates of a StatefulSet are immutable, so the claims are changed first. When all
//! volumes have the new size, the StatefulSet is deleted without its pods and recreated. Every step
//! is idempotent, and the expansion counts as unfinished as long as the StatefulSet has the old
//! size. If Kubernetes rejects a size, the user can still request a smaller one, because the
//! StatefulSet has not been recreated yet.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, Preconditions};
use kube::runtime::events::EventType;
use kube::{Api, ResourceExt};
use operator_core::api::RocketCluster;
use operator_core::build::{ANNOTATION_RELEASED, CLAIM, ClusterComponent, LABEL_CLUSTER};
use operator_core::plan::group::ObservedBrokerGroup;
use operator_core::plan::{
    ClaimUpdate, ObservedCluster, PodRestart, ReconcilePlan, RefusalReason, RejectedSpecChange,
    VolumeExpansion, desired_pods, requested_size, revision_pending_message,
};
use operator_core::record::ANNOTATION_RECORD;
use operator_core::validate::size_bytes;
use serde_json::{Value, json};

use super::apply::{self, PodRemovalMode, PodRemovalOutcome};
use super::reference;
use crate::controller::context::{FIELD_MANAGER, ReconcileContext};
use crate::error::{Error, KubeResultExt, is_conflict, is_not_found};

/// How many times to check whether a deleted StatefulSet is gone. The deletion takes a moment,
/// because Kubernetes must first orphan the StatefulSet's pods.
const RELEASE_POLL_ATTEMPTS: u32 = 50;
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the operator must have waited for a pod before it checks whether the pod's volume is
/// lost.
const LOST_AFTER_SECONDS: i64 = 30;

/// The condition that a claim has when its volume has been expanded, but the file system on the
/// volume has not.
pub(super) const FILE_SYSTEM_RESIZE_PENDING: &str = "FileSystemResizePending";
/// The annotation that records which labels of a claim came from `spec.labels`. Its value is the
/// label keys, separated by commas.
const ANNOTATION_LABELS: &str = "rocketcluster.io/labels";

/// The progress of volume expansion: what it still waits for, and which sizes were rejected.
#[derive(Default)]
pub(super) struct VolumeExpansionProgress {
    pub(super) waiting: Option<String>,
    pub(super) refusals: Vec<RejectedSpecChange>,
}

fn api<K>(context: &ReconcileContext, cluster: &RocketCluster) -> Api<K>
where
    K: kube::Resource<DynamicType = (), Scope = kube::core::NamespaceResourceScope>,
{
    super::api(context, cluster.namespace().as_deref())
}

/// Sets the labels of `spec.labels` on the existing claims, and removes the labels that have been
/// dropped from the spec. The StatefulSet cannot do this, because its claim templates are
/// immutable.
///
/// Returns the first refusal, if Kubernetes refuses to change a claim.
pub(super) async fn label(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    observed: &ObservedCluster,
) -> Result<Option<RejectedSpecChange>, Error> {
    // An annotation on each claim lists the label keys that came from the spec. It distinguishes
    // these labels from those that somebody else has set.
    let mut desired_labels = cluster.spec.labels.clone();
    let spec_keys = Vec::from_iter(desired_labels.keys().map(String::as_str)).join(",");
    // Also add the cluster label, which is missing on a claim that a user has created.
    desired_labels.insert(LABEL_CLUSTER.to_owned(), cluster.name_any());

    let mut first_refusal = None;
    let claims = observed.claims.values().filter(|c| !c.is_terminating());
    for meta in claims.map(|claim| &claim.metadata) {
        let Some(patch) = label_patch(meta, &desired_labels, &spec_keys) else {
            continue;
        };

        let name = meta.name.as_deref().unwrap_or_default();
        let remedy = "allow this change, or change spec.labels";
        let refusal = patch_claim(context, cluster, name, patch, "label", remedy).await?;
        first_refusal = first_refusal.or(refusal);
    }
    Ok(first_refusal)
}

/// Returns the merge patch that gives a claim the `desired_labels`, or `None` if the claim is up to
/// date. `spec_keys` is the comma-separated list of the label keys that come from the spec.
fn label_patch(
    meta: &ObjectMeta,
    desired_labels: &BTreeMap<String, String>,
    spec_keys: &str,
) -> Option<Value> {
    let old_spec_keys = meta
        .annotations
        .as_ref()
        .and_then(|annotations| annotations.get(ANNOTATION_LABELS))
        .map_or("", String::as_str);
    let has_label =
        |(key, value)| meta.labels.as_ref().and_then(|labels| labels.get(key)) == Some(value);
    if old_spec_keys == spec_keys && desired_labels.iter().all(has_label) {
        return None;
    }

    // A merge patch removes the entries that are set to null. So set a label to null if it has been
    // dropped from the spec. If the spec has no labels at all, do the same with the annotation that
    // lists their keys.
    let all_keys = old_spec_keys
        .split_terminator(',')
        .chain(desired_labels.keys().map(String::as_str));
    let labels: BTreeMap<_, _> = all_keys.map(|key| (key, desired_labels.get(key))).collect();
    let annotations = json!({ANNOTATION_LABELS: (!spec_keys.is_empty()).then_some(spec_keys)});
    Some(json!({"metadata": {"uid": meta.uid, "labels": labels, "annotations": annotations}}))
}

/// Changes the owners and annotations of volume claims. If Kubernetes refuses some of the changes,
/// returns the first refusal.
pub(super) async fn update_claims(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    updates: &[ClaimUpdate],
) -> Result<Option<RejectedSpecChange>, Error> {
    let mut refusal = None;
    for update in updates {
        let patch = json!({"metadata": {
            "resourceVersion": update.resource_version,
            "ownerReferences": update.owners,
            "annotations": {
                ANNOTATION_RELEASED: update.is_released.then_some("true"),
                ANNOTATION_RECORD: update.record,
            },
        }});

        let request = patch_claim(
            context,
            cluster,
            &update.name,
            patch,
            "update",
            "allow this change",
        );
        refusal = refusal.or(request.await?);
    }
    Ok(refusal)
}

/// Sends a merge patch to the claim `name`. Returns a refusal if Kubernetes refuses the patch
/// permanently. For the refusal's message, `verb` names the action, such as "label", and `remedy`
/// says what the user can do.
///
/// A claim that was changed or deleted in the meantime is skipped; the next reconcile decides
/// again.
async fn patch_claim(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    name: &str,
    patch: Value,
    verb: &str,
    remedy: &str,
) -> Result<Option<RejectedSpecChange>, Error> {
    // Drop the cached snapshot of the cluster's objects now. The watch may report the patch too
    // late, and the next reconcile would then see the old claim.
    let namespace = cluster.namespace().unwrap_or_default();
    context
        .snapshots
        .invalidate(&namespace, &cluster.name_any());

    let claims = api::<PersistentVolumeClaim>(context, cluster);
    let result = match claims
        .patch(name, &PatchParams::default(), &Patch::Merge(patch))
        .await
    {
        Err(error) if is_not_found(&error) || is_conflict(&error) => Ok(()),
        other => other.map(drop),
    };

    match result.during(|| format!("{verb} {name}")) {
        Err(error) if error.is_permanent() => Ok(Some(RejectedSpecChange {
            reason: RefusalReason::ObjectRefused,
            message: format!("{error}. Remedy: {remedy}"),
        })),
        Err(error) => Err(error),
        Ok(()) => Ok(None),
    }
}

/// Expands the volumes that are smaller than the plan asks for. Once all volumes of a StatefulSet
/// have the new size, recreates the StatefulSet, because its claim templates cannot be changed in
/// place.
pub(super) async fn expand(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    plan: &ReconcilePlan,
    observed: &ObservedCluster,
) -> Result<VolumeExpansionProgress, Error> {
    let mut progress = VolumeExpansionProgress::default();
    if plan.volume_expansions.is_empty() {
        return Ok(progress);
    }

    let selector = format!("{LABEL_CLUSTER}={}", plan.cluster.name);
    let claim_api = api::<PersistentVolumeClaim>(context, cluster);
    let claims = claim_api
        .list(&ListParams::default().labels(&selector))
        .await
        .during(|| "list persistentvolumeclaims".to_owned())?;

    for expansion in &plan.volume_expansions {
        let mut all_grown = true;
        for claim in claims
            .items
            .iter()
            .filter(|claim| is_expanded_by(claim, expansion))
        {
            let is_mounted = observed
                .pods
                .iter()
                .any(|pod| claim.name_any() == format!("{CLAIM}-{}", pod.name));
            match expand_claim(&claim_api, claim, expansion, is_mounted).await? {
                VolumeExpansionState::Grown => {}
                VolumeExpansionState::Growing(message) => {
                    all_grown = false;
                    // Report only the first claim that is still growing.
                    progress.waiting.get_or_insert(message);
                }
                VolumeExpansionState::Refused(refusal) => {
                    all_grown = false;
                    progress.refusals.push(refusal);
                }
            }
        }
        if !all_grown {
            continue;
        }

        // All volumes have grown, so the StatefulSet can get its new claim templates.
        let name = &expansion.stateful_set;
        let desired_set = plan
            .objects
            .stateful_sets
            .iter()
            .find(|set| set.name_any() == *name);
        if let Some(set) = desired_set {
            recreate_stateful_set(context, cluster, set, expansion).await?;
            progress
                .waiting
                .get_or_insert_with(|| revision_pending_message(name));
        }
    }
    Ok(progress)
}

/// Whether `step` has to expand this claim. That is the case if the claim belongs to the step's
/// StatefulSet, is bound to a volume, and is not about to be replaced.
fn is_expanded_by(claim: &PersistentVolumeClaim, step: &VolumeExpansion) -> bool {
    let name = claim.name_any();
    let prefix = format!("{CLAIM}-{}-", step.stateful_set);
    let belongs_to_set = name
        .strip_prefix(&prefix)
        .is_some_and(|ordinal| ordinal.parse::<u32>().is_ok());
    let is_bound = claim
        .spec
        .as_ref()
        .is_some_and(|spec| spec.volume_name.is_some());
    let is_replaced = step
        .replaced
        .iter()
        .any(|pod| name == format!("{CLAIM}-{pod}"));
    belongs_to_set && is_bound && !is_replaced
}

enum VolumeExpansionState {
    Grown,
    Growing(String),
    Refused(RejectedSpecChange),
}

/// Requests the size `expansion.to` for a claim, unless that has been done before. Returns the
/// state of the claim's expansion. `is_mounted` says whether a pod uses the claim.
async fn expand_claim(
    api: &Api<PersistentVolumeClaim>,
    claim: &PersistentVolumeClaim,
    expansion: &VolumeExpansion,
    is_mounted: bool,
) -> Result<VolumeExpansionState, Error> {
    let name = claim.name_any();
    let desired_bytes = size_bytes(&expansion.to);
    let status = claim.status.as_ref();
    let capacity = status
        .and_then(|status| status.capacity.as_ref()?.get("storage").cloned())
        .map(|size| size.0);
    if capacity.as_deref().and_then(size_bytes) >= desired_bytes {
        return Ok(VolumeExpansionState::Grown);
    }

    if requested_size(claim).as_deref().and_then(size_bytes) != desired_bytes {
        return request_size(api, claim, expansion).await;
    }

    // The new size has already been requested. If only the file system remains to be expanded and
    // no pod has mounted the volume, there is nothing to wait for: the file system grows at the
    // next mount.
    let conditions = status
        .and_then(|status| status.conditions.as_deref())
        .unwrap_or_default();
    let is_resize_pending = conditions
        .iter()
        .any(|c| c.type_ == FILE_SYSTEM_RESIZE_PENDING);
    if is_resize_pending && !is_mounted {
        return Ok(VolumeExpansionState::Grown);
    }

    // The volume is still growing. Quote what Kubernetes says about it, if anything.
    let detail = conditions
        .iter()
        .filter_map(|c| c.message.as_deref())
        .find(|message| !message.is_empty())
        .map(|message| format!(": {message}"))
        .unwrap_or_default();
    let current_size = capacity.as_deref().unwrap_or("less");
    Ok(VolumeExpansionState::Growing(format!(
        "{name} has {current_size} of {}{detail}",
        expansion.to
    )))
}

/// Sets the requested size of a claim to `expansion.to`. Returns `Refused` if Kubernetes does not
/// allow the change, and otherwise `Growing`.
async fn request_size(
    api: &Api<PersistentVolumeClaim>,
    claim: &PersistentVolumeClaim,
    expansion: &VolumeExpansion,
) -> Result<VolumeExpansionState, Error> {
    let name = claim.name_any();

    // With the UID, the patch cannot change a newer claim that has the same name.
    let patch = json!({
        "metadata": {"uid": claim.uid()},
        "spec": {"resources": {"requests": {"storage": expansion.to}}},
    });

    let result = api
        .patch(&name, &PatchParams::default(), &Patch::Merge(patch))
        .await;
    match result {
        Ok(_) => {}
        // The claim was deleted or replaced in the meantime. The next reconcile looks at it again.
        Err(error) if is_not_found(&error) || is_conflict(&error) => {}
        // Forbidden or invalid: for example, the storage class does not allow expansion.
        Err(kube::Error::Api(detail)) if matches!(detail.code, 403 | 422) => {
            return Ok(VolumeExpansionState::Refused(RejectedSpecChange {
                reason: RefusalReason::VolumeNotGrown,
                message: format!(
                    "storage.size: {name} cannot grow to {}: {}; it stays at {} until storage.size has a value that Kubernetes accepts",
                    expansion.to, detail.message, expansion.from
                ),
            }));
        }
        Err(error) => return Err(error).during(|| format!("enlarge {name}")),
    }

    Ok(VolumeExpansionState::Growing(format!(
        "{name} is growing to {}",
        expansion.to
    )))
}

/// Recreates a StatefulSet from `desired_set`, with the claim templates of `expansion`. Its pods
/// and volumes are kept.
async fn recreate_stateful_set(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    desired_set: &StatefulSet,
    expansion: &VolumeExpansion,
) -> Result<(), Error> {
    let name = &expansion.stateful_set;
    let api = api::<StatefulSet>(context, cluster);

    // Delete the StatefulSet, but orphan its pods. The new StatefulSet adopts them.
    let without_pods = DeleteParams {
        preconditions: Some(Preconditions {
            uid: Some(expansion.uid.clone()),
            resource_version: None,
        }),
        ..DeleteParams::orphan()
    };
    match api.delete(name, &without_pods).await {
        Ok(_) => {}
        Err(error) if is_not_found(&error) => {}
        // The UID has changed, so somebody has already recreated the StatefulSet.
        Err(error) if is_conflict(&error) => return Ok(()),
        Err(error) => return Err(error).during(|| format!("recreate StatefulSet {name}")),
    }

    // Wait for a limited time until the old StatefulSet is gone. If it is still there, the apply
    // below fails, and the next reconcile tries again.
    for _ in 0..RELEASE_POLL_ATTEMPTS {
        let live_set = api
            .get_metadata_opt(name)
            .await
            .during(|| format!("read StatefulSet {name}"))?;
        let is_old_set_present =
            live_set.is_some_and(|meta| meta.uid().as_ref() == Some(&expansion.uid));
        if !is_old_set_present {
            break;
        }
        tokio::time::sleep(RELEASE_POLL_INTERVAL).await;
    }

    // Create the new StatefulSet.
    let mut set = desired_set.clone();
    if let Some(spec) = &mut set.spec {
        spec.volume_claim_templates = Some(expansion.claims.clone());
    }
    let params = PatchParams::apply(FIELD_MANAGER).force();
    api.patch(name, &params, &Patch::Apply(&set))
        .await
        .during(|| format!("recreate StatefulSet {name}"))?;

    let (reason, note) = if expansion.changes_class {
        (
            "StorageClassChanged",
            format!("new volumes of {name} get the storage class of its pool"),
        )
    } else {
        (
            "VolumesGrown",
            format!("the volumes of {name} now have a size of {}", expansion.to),
        )
    };
    tracing::info!(namespace = cluster.namespace(), note, "new claim template");
    let cluster_ref = reference(cluster);
    context
        .record_event(&cluster_ref, EventType::Normal, reason, "Grow", &note)
        .await;
    Ok(())
}

/// Replaces the volume of each broker whose disk is gone, provided that another broker is the
/// master of its group. The broker then copies everything from that master to its new volume.
pub(super) async fn replace_lost(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    plan: &ReconcilePlan,
    observed: &ObservedCluster,
) -> Result<(), Error> {
    // A pod is suspected of having lost its volume if two conditions hold. First, `status.waiting`
    // shows that the operator has long been waiting for the pod. Second, the pod is missing or has
    // no IP. For each suspect, `replace_if_lost` checks the volume itself.
    let now = super::status::now().0.as_second();
    let long_awaited_pods: Vec<&str> = cluster
        .status
        .iter()
        .flat_map(|status| &status.waiting)
        .filter(|wait| now - wait.since.0.as_second() >= LOST_AFTER_SECONDS)
        .map(|wait| wait.r#for.as_str())
        .collect();

    for desired in desired_pods(&plan.cluster) {
        let pod = observed.pod(&desired.pod);
        let is_broker = desired.component == ClusterComponent::Broker;
        let has_ip = pod.is_some_and(|pod| pod.ip.is_some());
        let is_stuck_broker =
            is_broker && long_awaited_pods.contains(&desired.pod.as_str()) && !has_ip;
        if !is_stuck_broker {
            continue;
        }

        // An empty volume is safe only if the data exists elsewhere, so require that another broker
        // of the group is a running master.
        let group = ObservedBrokerGroup::observe(&plan.cluster, observed, desired.group);
        let has_other_master = group.master.as_ref().is_some_and(|master| {
            let is_running = observed
                .pod(master)
                .is_some_and(|pod| pod.ready && pod.server.is_some());
            *master != desired.pod && is_running
        });
        if has_other_master {
            replace_if_lost(context, cluster, &desired.pod, observed).await?;
        }
    }
    Ok(())
}

/// Deletes a broker's claim and pod if Kubernetes reports that the claim has lost its volume. The
/// StatefulSet then recreates the claim and the pod.
async fn replace_if_lost(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    pod_name: &str,
    observed: &ObservedCluster,
) -> Result<(), Error> {
    let claim_name = format!("{CLAIM}-{pod_name}");
    let claim_api = api::<PersistentVolumeClaim>(context, cluster);
    let Some(claim) = claim_api
        .get_opt(&claim_name)
        .await
        .during(|| format!("read {claim_name}"))?
    else {
        return Ok(());
    };
    let phase = claim
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref());
    if phase != Some("Lost") || claim.metadata.deletion_timestamp.is_some() {
        return Ok(());
    }

    remove(&claim_api, &claim_name, claim.uid()).await?;
    if let Some(pod) = observed.pod(pod_name) {
        let pod_api = api::<Pod>(context, cluster);
        remove(&pod_api, &pod.name, Some(pod.uid.clone())).await?;
    }

    let note = format!(
        "the volume of {pod_name} is lost: it gets a new one and copies everything from its master"
    );
    tracing::warn!(namespace = cluster.namespace(), note, "volume replaced");
    context
        .record_event(
            &reference(cluster),
            EventType::Warning,
            "VolumeReplaced",
            "Replace",
            &note,
        )
        .await;
    Ok(())
}

/// Restarts a broker with an empty volume. If Kubernetes refuses the restart for now, returns the
/// reason.
///
/// The claim is deleted first, and Kubernetes keeps it until the pod is gone. The pod is deleted
/// last, because it carries the rebuild request. If the operator crashes in between, the next
/// reconcile sees the request and finishes the rebuild.
pub(super) async fn rebuild(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    broker: &PodRestart,
) -> Result<Option<String>, Error> {
    let name = format!("{CLAIM}-{}", broker.pod);
    let claims = api::<PersistentVolumeClaim>(context, cluster);
    let claim = claims
        .get_opt(&name)
        .await
        .during(|| format!("read {name}"))?;

    // Use a dry run to check that the pod may be evicted, and that no new pod has replaced it. If
    // the pod is still the old one, the claim that was just read is the old pod's too, and is safe
    // to delete.
    match apply::remove_pod(context, cluster, broker, PodRemovalMode::Dry).await? {
        PodRemovalOutcome::Done => {}
        PodRemovalOutcome::Replaced => return Ok(None),
        PodRemovalOutcome::Refused(reason) => return Ok(Some(reason)),
    }

    if let Some(claim) = claim {
        remove(&claims, &name, claim.uid()).await?;
    }
    apply::restart(context, cluster, broker).await
}

/// Deletes the object with this name and UID, if it still exists.
pub(super) async fn remove<K>(api: &Api<K>, name: &str, uid: Option<String>) -> Result<(), Error>
where
    K: Clone + std::fmt::Debug + serde::de::DeserializeOwned,
{
    let delete_params = DeleteParams {
        preconditions: Some(Preconditions {
            uid,
            resource_version: None,
        }),
        ..DeleteParams::default()
    };
    match api.delete(name, &delete_params).await {
        Ok(_) => Ok(()),
        Err(error) if is_not_found(&error) || is_conflict(&error) => Ok(()),
        Err(error) => Err(error).during(|| format!("delete {name}")),
    }
}

//! Lets volumes grow, updates the metadata of their claims, and replaces lost ones.
//!
//! The claim templates of a StatefulSet cannot be changed. So the claims are changed first. When
//! all volumes have the new size, the StatefulSet is deleted without its pods and made again. Every
//! step can be repeated, and the size in the StatefulSet says whether something is left to do.
//! Until then, a size that is refused can be lowered.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, Preconditions};
use kube::runtime::events::EventType;
use kube::{Api, ResourceExt};
use operator_core::api::RocketCluster;
use operator_core::build::{ANNOTATION_RELEASED, CLAIM, ClusterComponent, LABEL_CLUSTER};
use operator_core::plan::group::ObservedBrokerGroup;
use operator_core::plan::{
    ClaimUpdate, ObservedCluster, PodRestart, ReconcilePlan, RefusalReason, RejectedSpecChange,
    VolumeExpansion, desired_pods, requested_size,
};
use operator_core::record::ANNOTATION_RECORD;
use operator_core::validate::size_bytes;
use serde_json::{Value, json};

use super::apply::{self, PodRemovalMode, PodRemovalOutcome};
use super::reference;
use crate::controller::context::{FIELD_MANAGER, ReconcileContext};
use crate::error::{Error, KubeResultExt, is_conflict, is_not_found};

/// Kubernetes needs a moment to release the pods of a deleted StatefulSet.
const RELEASE_POLL_ATTEMPTS: u32 = 50;
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A pod waits this long before its volume is looked at.
const LOST_AFTER_SECONDS: i64 = 30;

/// The condition of a claim whose volume has grown, but not yet its file system.
pub(super) const FILE_SYSTEM_RESIZE_PENDING: &str = "FileSystemResizePending";
/// On a claim: the keys of the labels that it has from `spec.labels`, separated by commas.
const ANNOTATION_LABELS: &str = "rocketcluster.io/labels";

/// What is left to do.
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

/// Gives the claims the labels of the spec, which a claim template cannot get later. Returns why
/// Kubernetes refuses them, if it does.
pub(super) async fn label(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    observed: &ObservedCluster,
) -> Result<Option<RejectedSpecChange>, Error> {
    let mut refusal = None;
    let mut wanted = cluster.spec.labels.clone();
    let keys = Vec::from_iter(wanted.keys().map(String::as_str)).join(",");
    // A claim that a person has made lacks it.
    wanted.insert(LABEL_CLUSTER.to_owned(), cluster.name_any());
    let claims = observed.claims.values().filter(|c| !c.is_terminating());
    for meta in claims.map(|claim| &claim.metadata) {
        let before = meta
            .annotations
            .iter()
            .find_map(|all| all.get(ANNOTATION_LABELS));
        let before = before.map_or("", String::as_str);
        let has = |(key, value)| meta.labels.as_ref().and_then(|all| all.get(key)) == Some(value);
        if before == keys && wanted.iter().all(has) {
            continue;
        }
        let all = before
            .split_terminator(',')
            .chain(wanted.keys().map(String::as_str));
        let labels: BTreeMap<_, _> = all.map(|key| (key, wanted.get(key))).collect();
        let note = json!({ANNOTATION_LABELS: Some(&keys).filter(|keys| !keys.is_empty())});
        let patch = json!({"metadata": {"uid": meta.uid, "labels": labels, "annotations": note}});
        let name = meta.name.as_deref().unwrap_or_default();
        let remedy = "allow this, or change spec.labels";
        refusal = refusal.or(patch_claim(context, cluster, name, patch, "label", remedy).await?);
    }
    Ok(refusal)
}

/// Changes the owners and notes of claims. Returns why Kubernetes refuses that, if it does.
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
        let patched = patch_claim(
            context,
            cluster,
            &update.name,
            patch,
            "update",
            "allow this",
        );
        refusal = refusal.or(patched.await?);
    }
    Ok(refusal)
}

/// Sends a merge patch. If the claim has changed meanwhile, the next reconcile decides again.
async fn patch_claim(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    name: &str,
    patch: Value,
    verb: &str,
    remedy: &str,
) -> Result<Option<RejectedSpecChange>, Error> {
    // The watch may report the change only after the next reconcile.
    let namespace = cluster.namespace().unwrap_or_default();
    context
        .snapshots
        .invalidate(&namespace, &cluster.name_any());
    let claims = api::<PersistentVolumeClaim>(context, cluster);
    let patched = match claims
        .patch(name, &PatchParams::default(), &Patch::Merge(patch))
        .await
    {
        Err(error) if is_not_found(&error) || is_conflict(&error) => Ok(()),
        patched => patched.map(drop),
    };
    match patched.during(|| format!("{verb} {name}")) {
        Err(error) if error.is_permanent() => Ok(Some(RejectedSpecChange {
            reason: RefusalReason::ObjectRefused,
            message: format!("{error}. Remedy: {remedy}"),
        })),
        patched => patched.map(|()| None),
    }
}

/// Lets volumes grow that should be larger.
pub(super) async fn expand(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    plan: &ReconcilePlan,
    observed: &ObservedCluster,
) -> Result<VolumeExpansionProgress, Error> {
    let mut left = VolumeExpansionProgress::default();
    if plan.grow.is_empty() {
        return Ok(left);
    }
    let of_cluster = format!("{LABEL_CLUSTER}={}", plan.cluster.name);
    let claims = api::<PersistentVolumeClaim>(context, cluster);
    let all = claims
        .list(&ListParams::default().labels(&of_cluster))
        .await;
    let all = all.during(|| "list persistentvolumeclaims".to_owned())?;
    for step in &plan.grow {
        let prefix = format!("{CLAIM}-{}-", step.stateful_set);
        let is_own = |claim: &&PersistentVolumeClaim| {
            let name = claim.name_any();
            let number = name.strip_prefix(&prefix).map(str::parse::<u32>);
            let mut replaced = step.replaced.iter();
            let is_bound = claim
                .spec
                .as_ref()
                .is_some_and(|spec| spec.volume_name.is_some());
            matches!(number, Some(Ok(_)))
                && is_bound
                && replaced.all(|pod| name != format!("{CLAIM}-{pod}"))
        };
        let mut all_grown = true;
        for claim in all.items.iter().filter(is_own) {
            let is_mounted = observed
                .pods
                .iter()
                .any(|pod| claim.name_any() == format!("{CLAIM}-{}", pod.name));
            match expand_claim(&claims, claim, step, is_mounted).await? {
                VolumeExpansionState::Grown => continue,
                VolumeExpansionState::Growing(why) => {
                    left.waiting.get_or_insert(why);
                }
                VolumeExpansionState::Refused(why) => left.refusals.push(why),
            }
            all_grown = false;
        }
        if !all_grown {
            continue;
        }
        let set = plan.objects.stateful_sets.iter();
        let mut set = set.filter(|set| set.name_any() == step.stateful_set);
        if let Some(set) = set.next() {
            recreate_stateful_set(context, cluster, set, step).await?;
            left.waiting.get_or_insert_with(|| {
                format!(
                    "Kubernetes has not seen the last change of {}",
                    step.stateful_set
                )
            });
        }
    }
    Ok(left)
}

enum VolumeExpansionState {
    Grown,
    Growing(String),
    Refused(RejectedSpecChange),
}

async fn expand_claim(
    api: &Api<PersistentVolumeClaim>,
    claim: &PersistentVolumeClaim,
    step: &VolumeExpansion,
    is_mounted: bool,
) -> Result<VolumeExpansionState, Error> {
    let name = claim.name_any();
    let wanted = size_bytes(&step.to);
    let status = claim.status.as_ref();
    let capacity = status
        .and_then(|status| status.capacity.as_ref()?.get("storage").cloned())
        .map(|size| size.0);
    if capacity.as_deref().and_then(size_bytes) >= wanted {
        return Ok(VolumeExpansionState::Grown);
    }
    if requested_size(claim).as_deref().and_then(size_bytes) != wanted {
        let patch = json!({
            "metadata": {"uid": claim.uid()},
            "spec": {"resources": {"requests": {"storage": step.to}}},
        });
        let changed = api
            .patch(&name, &PatchParams::default(), &Patch::Merge(patch))
            .await;
        match changed {
            Ok(_) => {}
            // The claim was replaced meanwhile.
            Err(error) if is_not_found(&error) || is_conflict(&error) => {}
            Err(kube::Error::Api(detail)) if matches!(detail.code, 403 | 422) => {
                return Ok(VolumeExpansionState::Refused(RejectedSpecChange {
                    reason: RefusalReason::VolumeNotGrown,
                    message: format!(
                        "storage.size: {name} does not get {}: {}; it has {} and stays so until storage.size is one that Kubernetes accepts",
                        step.to, detail.message, step.from
                    ),
                }));
            }
            Err(error) => return Err(error).during(|| format!("enlarge {name}")),
        }
        return Ok(VolumeExpansionState::Growing(format!(
            "{name} is growing to {}",
            step.to
        )));
    }
    let conditions = status
        .into_iter()
        .flat_map(|status| status.conditions.iter().flatten());
    let summaries: Vec<(&str, &str)> = conditions
        .map(|c| (c.type_.as_str(), c.message.as_deref().unwrap_or_default()))
        .collect();
    // The volume has the size. Its file system grows when a pod mounts it.
    if !is_mounted
        && summaries
            .iter()
            .any(|(kind, _)| *kind == FILE_SYSTEM_RESIZE_PENDING)
    {
        return Ok(VolumeExpansionState::Grown);
    }
    let why = summaries
        .iter()
        .map(|(_, message)| *message)
        .find(|m| !m.is_empty());
    let why = why.map(|why| format!(": {why}")).unwrap_or_default();
    let has = capacity.as_deref().unwrap_or("less");
    Ok(VolumeExpansionState::Growing(format!(
        "{name} has {has} of {}{why}",
        step.to
    )))
}

/// Makes a StatefulSet again with other claim templates. Its pods and volumes stay.
async fn recreate_stateful_set(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    set: &StatefulSet,
    step: &VolumeExpansion,
) -> Result<(), Error> {
    let name = &step.stateful_set;
    let api = api::<StatefulSet>(context, cluster);
    let without_pods = DeleteParams {
        preconditions: Some(Preconditions {
            uid: Some(step.uid.clone()),
            resource_version: None,
        }),
        ..DeleteParams::orphan()
    };
    match api.delete(name, &without_pods).await {
        Ok(_) => {}
        Err(error) if is_not_found(&error) => {}
        // Somebody has made it again meanwhile.
        Err(error) if is_conflict(&error) => return Ok(()),
        Err(error) => return Err(error).during(|| format!("make StatefulSet {name} again")),
    }
    for _ in 0..RELEASE_POLL_ATTEMPTS {
        let there = api.get_metadata_opt(name).await;
        let there = there.during(|| format!("read StatefulSet {name}"))?;
        if there.is_none_or(|meta| meta.uid().as_ref() != Some(&step.uid)) {
            break;
        }
        tokio::time::sleep(RELEASE_POLL_INTERVAL).await;
    }
    let mut set = set.clone();
    if let Some(spec) = &mut set.spec {
        spec.volume_claim_templates = Some(step.claims.clone());
    }
    let params = PatchParams::apply(FIELD_MANAGER).force();
    let made = api.patch(name, &params, &Patch::Apply(&set)).await;
    made.during(|| format!("make StatefulSet {name} again"))?;
    let (reason, note) = if step.changes_class {
        (
            "StorageClassChanged",
            format!("new volumes of {name} get the storage class of its pool"),
        )
    } else {
        (
            "VolumesGrown",
            format!("the volumes of {name} have {} now", step.to),
        )
    };
    tracing::info!(namespace = cluster.namespace(), note, "new claim template");
    let about = reference(cluster);
    context
        .record_event(&about, EventType::Normal, reason, "Grow", &note)
        .await;
    Ok(())
}

/// Replaces the volume of a broker whose disk is gone, if its group has a master that is another
/// broker. The new broker copies everything from there.
pub(super) async fn replace_lost(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    plan: &ReconcilePlan,
    observed: &ObservedCluster,
) -> Result<(), Error> {
    let now = super::status::now().0.as_second();
    let waits: Vec<&str> = cluster
        .status
        .iter()
        .flat_map(|status| &status.waiting)
        .filter(|wait| now - wait.since.0.as_second() >= LOST_AFTER_SECONDS)
        .map(|wait| wait.r#for.as_str())
        .collect();
    for wanted in desired_pods(&plan.cluster) {
        let pod = observed.pod(&wanted.pod);
        let is_stuck = waits.contains(&wanted.pod.as_str()) && pod.is_none_or(|p| p.ip.is_none());
        if wanted.component != ClusterComponent::Broker || !is_stuck {
            continue;
        }
        let group = ObservedBrokerGroup::observe(&plan.cluster, observed, wanted.group);
        let has_other_master = group.master.as_ref().is_some_and(|m| {
            *m != wanted.pod
                && observed
                    .pod(m)
                    .is_some_and(|pod| pod.ready && pod.server.is_some())
        });
        if !has_other_master {
            continue;
        }
        let name = format!("{CLAIM}-{}", wanted.pod);
        let claims = api::<PersistentVolumeClaim>(context, cluster);
        let claim = claims.get_opt(&name).await;
        let Some(claim) = claim.during(|| format!("read {name}"))? else {
            continue;
        };
        let phase = claim
            .status
            .as_ref()
            .and_then(|status| status.phase.as_deref());
        if phase != Some("Lost") || claim.metadata.deletion_timestamp.is_some() {
            continue;
        }
        remove(&claims, &name, claim.uid()).await?;
        if let Some(pod) = pod {
            let pods = api::<Pod>(context, cluster);
            remove(&pods, &pod.name, Some(pod.uid.clone())).await?;
        }
        let note = format!(
            "the volume of {} is lost: it gets a new one and copies everything from its master",
            wanted.pod
        );
        tracing::warn!(namespace = cluster.namespace(), note, "volume replaced");
        let about = reference(cluster);
        context
            .record_event(
                &about,
                EventType::Warning,
                "VolumeReplaced",
                "Replace",
                &note,
            )
            .await;
    }
    Ok(())
}

/// Restarts a broker with an empty volume. Returns the reason when Kubernetes refuses that for now.
///
/// Kubernetes keeps a deleted claim until its pod is gone. The pod has the request and goes last,
/// so after a crash the next reconcile does the rest.
pub(super) async fn rebuild(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    broker: &PodRestart,
) -> Result<Option<String>, Error> {
    let name = format!("{CLAIM}-{}", broker.pod);
    let claims = api::<PersistentVolumeClaim>(context, cluster);
    let claim = claims.get_opt(&name).await;
    let claim = claim.during(|| format!("read {name}"))?;
    // The pod is still the same after the claim was read, so this is its claim, and not that of its
    // successor.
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

/// Deletes exactly this object, if it is still there.
pub(super) async fn remove<K>(api: &Api<K>, name: &str, uid: Option<String>) -> Result<(), Error>
where
    K: Clone + std::fmt::Debug + serde::de::DeserializeOwned,
{
    let only_this = DeleteParams {
        preconditions: Some(Preconditions {
            uid,
            resource_version: None,
        }),
        ..DeleteParams::default()
    };
    match api.delete(name, &only_this).await {
        Ok(_) => Ok(()),
        Err(error) if is_not_found(&error) || is_conflict(&error) => Ok(()),
        Err(error) => Err(error).during(|| format!("delete {name}")),
    }
}

//! Writes to the cluster: applies all objects, restarts one pod, and deletes objects that are no
//! longer wanted.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use futures::{StreamExt as _, TryStreamExt as _, future, stream};
use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{
    ConfigMap, Pod, PodTemplateSpec, Service, ServiceAccount, ServiceSpec,
};
use k8s_openapi::api::networking::v1::{Ingress, NetworkPolicy};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::core::{NamespaceResourceScope, Status};
use kube::runtime::events::EventType;
use kube::{Api, Resource, ResourceExt};
use operator_core::api::{RocketCluster, SecurityEnforcementMode};
use operator_core::build::{DesiredKubeObjects, LABEL_LISTENER, LABEL_LISTENER_TYPE};
use operator_core::names;
use operator_core::plan::{ObservedCluster, PodRestart, RefusalReason, RejectedSpecChange};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::reference;
use super::snapshot::{ClusterSnapshot, OwnedKubeObjects};
use crate::controller::context::{FIELD_MANAGER, KubeObjectKey, ReconcileContext};
use crate::error::{Error, KubeResultExt, is_conflict, is_invalid, is_not_found};

/// Applies all objects but the console's. Returns the names of the StatefulSets that changed, and
/// the refusals of objects that no server needs. StatefulSets come last, because their pods need
/// the service account, the configuration and the Services.
pub(super) async fn apply(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    objects: &DesiredKubeObjects,
    seen: &ClusterSnapshot,
) -> Result<(BTreeSet<String>, Vec<RejectedSpecChange>), Error> {
    let entries = [names::console, names::grpc_bootstrap].map(|name| name(&cluster.name_any()));
    let is_for_people = |service: &Service| {
        entries.contains(&service.name_any()) || listener_of(&service.metadata).is_some()
    };
    let (mut optional, needed): (Vec<_>, Vec<_>) =
        objects.services.iter().cloned().partition(is_for_people);
    let wanted = &objects.network_policies;
    let live = &seen.network_policies;
    let policies = if seen.stateful_sets.is_empty() {
        // The first pods must not start open to everybody.
        apply_all(context, cluster, wanted, live).await?;
        Vec::new()
    } else {
        apply_optional(context, cluster, wanted, live).await?
    };
    // A listener is opened, or gets another type, only when the cluster has the protection of the
    // same spec. Every type includes ClusterIP, so a change to that only closes something.
    let open = BTreeSet::from_iter(seen.services.values().filter_map(listener_of));
    optional.retain(|own| {
        listener_of(&own.metadata).is_none_or(|listener| {
            open.contains(&listener)
                || listener.1 == "ClusterIP" && open.iter().any(|(name, _)| *name == listener.0)
                || policies.is_empty() && !lacks_security(cluster, &seen.observed, listener.0)
        })
    });
    let (.., services, budgets) = futures::try_join!(
        apply_all(
            context,
            cluster,
            &objects.service_accounts,
            &seen.service_accounts,
        ),
        apply_all(context, cluster, &objects.config_maps, &seen.config_maps),
        apply_all(context, cluster, &needed, &seen.services),
        apply_optional(context, cluster, &optional, &seen.services),
        apply_optional(
            context,
            cluster,
            &objects.pod_disruption_budgets,
            &seen.pod_disruption_budgets,
        ),
    )?;
    let changed = apply_all(
        context,
        cluster,
        &objects.stateful_sets,
        &seen.stateful_sets,
    )
    .await?;
    Ok((changed, [services, budgets, policies].concat()))
}

/// The name and the type of the listener to which a Service belongs.
fn listener_of(service: &ObjectMeta) -> Option<(&String, &String)> {
    let labels = service.labels.as_ref()?;
    labels
        .get(LABEL_LISTENER)
        .zip(labels.get(LABEL_LISTENER_TYPE))
}

/// Whether a server does not have the TLS, or does not ask for the users, that the spec demands of
/// the clients of this listener.
fn lacks_security(cluster: &RocketCluster, observed: &ObservedCluster, listener: &str) -> bool {
    let Some(wanted) = &cluster.spec.security else {
        return false;
    };
    let enforcing = SecurityEnforcementMode::Enforcing;
    let needs_users = wanted
        .authentication
        .as_ref()
        .is_some_and(|users| users.mode == enforcing);
    let mut listeners = cluster.spec.listeners.iter();
    let own_tls = listeners
        .find(|own| own.name == listener)
        .and_then(|own| own.tls);
    let is_enforcing = own_tls
        .map(|tls| tls.mode)
        .or(wanted.tls.as_ref().map(|tls| tls.mode))
        == Some(enforcing);
    let mut pods = observed.pods.iter().filter(|pod| !pod.ignored);
    observed.unusable_tls_secret.is_some()
        || pods.any(|pod| {
            let lacks_tls = wanted.tls.as_ref().is_some_and(|tls| {
                let admits_anybody =
                    tls.require_client_certificates && !pod.requires_client_certificates;
                pod.tls.as_ref().is_none_or(|own| {
                    tls.mode == enforcing && (own.mode != enforcing || admits_anybody)
                })
            });
            let admits_plain = pod.listener(listener).is_some_and(|own| {
                let inherited = pod.tls.as_ref().is_some_and(|tls| tls.mode == enforcing);
                !own.requires_tls.unwrap_or(inherited)
            });
            let is_broker = names::group_of(&pod.name).is_some();
            lacks_tls
                || is_enforcing && admits_plain
                || needs_users && is_broker && !pod.enforces_users
        })
}

/// Applies objects without which the servers run, too. One that is refused holds nothing else back.
async fn apply_optional<K: ManagedResource>(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    objects: &[K],
    children: &OwnedKubeObjects,
) -> Result<Vec<RejectedSpecChange>, Error> {
    let applied: Vec<_> = objects
        .iter()
        .map(|object| apply_one(context, cluster, object, children))
        .collect();
    let results: Vec<_> = stream::iter(applied)
        .buffered(APPLY_CONCURRENCY)
        .collect()
        .await;
    let mut refusals = Vec::new();
    for error in results.into_iter().filter_map(Result::err) {
        if !error.is_permanent() {
            return Err(error);
        }
        let mut message = error.to_string();
        if message.contains("nodePort") {
            message
                .push_str(". Remedy: free the port, or choose another firstPort in spec.listeners");
        }
        refusals.push(RejectedSpecChange {
            reason: RefusalReason::ObjectRefused,
            message,
        });
    }
    Ok(refusals)
}

/// Applies the Deployment and the Ingress of the console. Returns the name of the Deployment if it
/// has changed.
pub(super) async fn console(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    objects: &DesiredKubeObjects,
    seen: &ClusterSnapshot,
) -> Result<Option<String>, Error> {
    let changed = apply_all(context, cluster, &objects.deployments, &seen.deployments).await?;
    apply_all(context, cluster, &objects.ingresses, &seen.ingresses).await?;
    Ok(changed.into_iter().next())
}

/// Objects of one kind that are applied at the same time.
const APPLY_CONCURRENCY: usize = 8;

/// Applies all objects of one kind, and returns the names of those that have changed.
async fn apply_all<K>(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    objects: &[K],
    children: &OwnedKubeObjects,
) -> Result<BTreeSet<String>, Error>
where
    K: ManagedResource,
{
    let each = objects.iter();
    let applied: Vec<_> = each
        .map(|object| apply_one(context, cluster, object, children))
        .collect();
    let changed = stream::iter(applied).buffer_unordered(APPLY_CONCURRENCY);
    changed.try_filter_map(future::ok).try_collect().await
}

/// Applies an object, unless it is as it was applied last. Returns its name if it has changed.
async fn apply_one<K>(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    object: &K,
    children: &OwnedKubeObjects,
) -> Result<Option<String>, Error>
where
    K: ManagedResource,
{
    let api = api::<K>(context, cluster);
    let name = object.name_any();
    let text = object.text();
    let key = key::<K>(cluster, &name);
    let live = children.get(&name);
    let live_version = live.and_then(version);
    if context
        .applied
        .is_current(&key, &text, live_version.as_deref())
    {
        return Ok(None);
    }
    if live.is_none() {
        refuse_foreign(&api, cluster, &name).await?;
    }
    let params = PatchParams::apply(FIELD_MANAGER).force();
    let mut applied = match api.patch(&name, &params, &Patch::Apply(object)).await {
        // Server-side apply merges lists by key. If a user changed the number of a port, both ports
        // would have the same name, which is invalid. A merge patch replaces the whole list.
        Err(error) if is_invalid(&error) && live.is_some() => {
            tracing::info!(namespace = cluster.namespace(), kind = K::NAME, name, %error, "replacing manual changes");
            let spec = serde_json::to_value(object).unwrap_or_default()["spec"].take();
            let patch = serde_json::json!({"spec": spec});
            // If this fails, the next call fails as well and reports the error.
            let _ = api
                .patch(&name, &PatchParams::default(), &Patch::Merge(patch))
                .await;
            api.patch(&name, &params, &Patch::Apply(object)).await
        }
        other => other,
    }
    .during(|| format!("apply {} {name}", K::NAME))?;
    // Valid entries that somebody added to our lists are removed, too.
    if let Some(patch) = object.foreign_fields_patch(&applied) {
        applied = api
            .patch(&name, &PatchParams::default(), &Patch::Merge(&patch))
            .await
            .during(|| format!("put back {} {name}", K::NAME))?;
    }
    let now = version(applied.meta());
    let is_new = now != live_version;
    if is_new {
        tracing::info!(
            namespace = cluster.namespace(),
            kind = K::NAME,
            name,
            "applied an object"
        );
    }
    context.applied.insert(key, &text, now);
    Ok(is_new.then_some(name))
}

/// Changes with every change of an object except its status. Kinds without a `generation` have no
/// status, or one that seldom changes.
fn version(meta: &ObjectMeta) -> Option<String> {
    let Some(generation) = meta.generation else {
        return meta.resource_version.clone();
    };
    let mut hasher = DefaultHasher::new();
    (&meta.labels, &meta.annotations).hash(&mut hasher);
    let owners: Vec<&str> = meta
        .owner_references
        .iter()
        .flatten()
        .map(|owner| owner.uid.as_str())
        .collect();
    owners.hash(&mut hasher);
    let rest = hasher.finish();
    Some(format!("{}/{generation}/{rest:x}", meta.uid.as_deref()?))
}

/// Refuses to change an object of this name that belongs to another owner. A forced apply would
/// take it over.
async fn refuse_foreign<K: ManagedResource>(
    api: &Api<K>,
    cluster: &RocketCluster,
    name: &str,
) -> Result<(), Error> {
    let there = api
        .get_metadata_opt(name)
        .await
        .during(|| format!("read {} {name}", K::NAME))?;
    let ours = |meta: &kube::core::PartialObjectMeta<K>| {
        meta.owner_references()
            .iter()
            .any(|owner| Some(&owner.uid) == cluster.metadata.uid.as_ref())
    };
    match there {
        Some(meta) if !ours(&meta) => Err(Error::Foreign {
            kind: K::NAME.to_owned(),
            name: name.to_owned(),
        }),
        _ => Ok(()),
    }
}

/// Evicts or deletes a pod, if it is still the one that the plan was based on. Its StatefulSet
/// creates it again. Returns the reason when Kubernetes refuses the eviction for now.
pub(super) async fn restart(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    restart: &PodRestart,
) -> Result<Option<String>, Error> {
    match remove_pod(context, cluster, restart, PodRemovalMode::Real).await? {
        PodRemovalOutcome::Done => {}
        // The next reconcile looks at it again.
        PodRemovalOutcome::Replaced => return Ok(None),
        PodRemovalOutcome::Refused(reason) => return Ok(Some(reason)),
    }
    tracing::info!(
        namespace = cluster.namespace(),
        pod = restart.pod,
        why = restart.why,
        "restarting a pod"
    );
    context.metrics.record_restart();
    let note = format!("restarting {}: {}", restart.pod, restart.why);
    context
        .record_event(
            &reference(cluster),
            EventType::Normal,
            "RestartingPod",
            "Roll",
            &note,
        )
        .await;
    Ok(None)
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PodRemovalMode {
    /// Kubernetes only says what it would do.
    Dry,
    Real,
}

pub(super) enum PodRemovalOutcome {
    Done,
    /// The pod was deleted or replaced meanwhile.
    Replaced,
    /// Kubernetes does not evict it now, with the reason.
    Refused(String),
}

/// Evicts or deletes exactly this pod.
pub(super) async fn remove_pod(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    restart: &PodRestart,
    attempt: PodRemovalMode,
) -> Result<PodRemovalOutcome, Error> {
    let api: Api<Pod> = api::<Pod>(context, cluster);
    let only_this = DeleteParams {
        dry_run: attempt == PodRemovalMode::Dry,
        preconditions: Some(Preconditions {
            uid: Some(restart.uid.clone()),
            resource_version: None,
        }),
        ..DeleteParams::default()
    };
    let removed = if restart.evict {
        // Not `Api::evict`: kube 5.0 sends the options under a name that Kubernetes does not know,
        // so the precondition would be ignored.
        let eviction = json!({
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": restart.pod},
            "deleteOptions": only_this,
        });
        let params = PostParams::default();
        api.create_subresource::<_, Status>("eviction", &restart.pod, &params, &eviction)
            .await
            .map(drop)
    } else {
        api.delete(&restart.pod, &only_this).await.map(drop)
    };
    match removed {
        Ok(()) => Ok(PodRemovalOutcome::Done),
        Err(error) if is_not_found(&error) || is_conflict(&error) => {
            Ok(PodRemovalOutcome::Replaced)
        }
        Err(error) => match eviction_refused(&error) {
            Some(reason) => Ok(PodRemovalOutcome::Refused(format!(
                "{} is not restarted yet: {reason}",
                restart.pod
            ))),
            None => Err(error).during(|| format!("restart {}", restart.pod)),
        },
    }
}

/// The reason why Kubernetes refuses an eviction. It answers 429 while a PodDisruptionBudget allows
/// no disruption, and 500 when two budgets select the same pod.
fn eviction_refused(error: &kube::Error) -> Option<String> {
    let kube::Error::Api(status) = error else {
        return None;
    };
    match status.code {
        429 => Some(format!(
            "Kubernetes does not evict it now ({})",
            status.message
        )),
        500 if status.message.contains("PodDisruptionBudget") => Some(format!(
            "Kubernetes evicts no pod that two PodDisruptionBudgets select ({}); remove the one that is not the operator's",
            status.message
        )),
        _ => None,
    }
}

/// Deletes objects of this cluster that are not in the plan. Volume claims are left out: only their
/// retention policy deletes volumes.
pub(super) async fn prune(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    objects: &DesiredKubeObjects,
    seen: &ClusterSnapshot,
) -> Result<(), Error> {
    prune_kind(
        context,
        cluster,
        &objects.stateful_sets,
        &seen.stateful_sets,
    )
    .await?;
    prune_kind(
        context,
        cluster,
        &objects.pod_disruption_budgets,
        &seen.pod_disruption_budgets,
    )
    .await?;
    prune_kind(
        context,
        cluster,
        &objects.network_policies,
        &seen.network_policies,
    )
    .await?;
    prune_kind(context, cluster, &objects.ingresses, &seen.ingresses).await?;
    prune_kind(context, cluster, &objects.deployments, &seen.deployments).await?;
    prune_kind(context, cluster, &objects.services, &seen.services).await?;
    prune_kind(context, cluster, &objects.config_maps, &seen.config_maps).await?;
    prune_kind(
        context,
        cluster,
        &objects.service_accounts,
        &seen.service_accounts,
    )
    .await
}

async fn prune_kind<K: ManagedResource>(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    wanted: &[K],
    children: &OwnedKubeObjects,
) -> Result<(), Error> {
    let wanted: BTreeSet<String> = wanted.iter().map(ResourceExt::name_any).collect();
    for (name, meta) in children {
        // An object without an owner may be somebody's copy of ours.
        let owners = meta.owner_references.as_deref().unwrap_or_default();
        if wanted.contains(name) || meta.deletion_timestamp.is_some() || owners.is_empty() {
            continue;
        }
        let only_this = DeleteParams {
            preconditions: Some(Preconditions {
                uid: meta.uid.clone(),
                resource_version: None,
            }),
            ..DeleteParams::background()
        };
        match api::<K>(context, cluster).delete(name, &only_this).await {
            Ok(_) => {
                tracing::info!(
                    namespace = cluster.namespace(),
                    kind = K::NAME,
                    name,
                    "deleted: it is no longer wanted"
                );
                context.metrics.record_prune();
                context.applied.invalidate(&key::<K>(cluster, name));
                let note = format!("deleted {} {name}: it is no longer wanted", K::NAME);
                let about = reference(cluster);
                context
                    .record_event(&about, EventType::Normal, "Removed", "Reconcile", &note)
                    .await;
            }
            Err(error) if is_not_found(&error) || is_conflict(&error) => {}
            Err(error) => return Err(error).during(|| format!("remove {} {name}", K::NAME)),
        }
    }
    Ok(())
}

/// A kind of object that the operator creates.
trait ManagedResource:
    Resource<DynamicType = (), Scope = NamespaceResourceScope>
    + Serialize
    + DeserializeOwned
    + Clone
    + Debug
{
    const NAME: &'static str;

    /// Everything that an apply can change, as text.
    fn text(&self) -> String {
        // Types of k8s-openapi always serialize.
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Server-side apply keeps entries that somebody else added to a list or map, even if they are
    /// harmful. This is a merge patch that removes them, if there are any.
    fn foreign_fields_patch(&self, _live: &Self) -> Option<Value> {
        None
    }
}

impl ManagedResource for ServiceAccount {
    const NAME: &'static str = "ServiceAccount";
}
impl ManagedResource for ConfigMap {
    const NAME: &'static str = "ConfigMap";
}
impl ManagedResource for Service {
    const NAME: &'static str = "Service";

    fn foreign_fields_patch(&self, live: &Self) -> Option<Value> {
        let ours = self.spec.as_ref()?;
        let live = live.spec.as_ref()?;
        let keys = |spec: &ServiceSpec| -> BTreeSet<(i32, Option<String>)> {
            spec.ports
                .iter()
                .flatten()
                .map(|p| (p.port, p.protocol.clone()))
                .collect()
        };
        let wanted = ours.selector.clone().unwrap_or_default();
        let stray_labels: serde_json::Map<String, Value> = live
            .selector
            .iter()
            .flatten()
            .filter(|(label, _)| !wanted.contains_key(*label))
            .map(|(label, _)| (label.clone(), Value::Null))
            .collect();
        let stray_port = !keys(live).is_subset(&keys(ours));
        (stray_port || !stray_labels.is_empty())
            .then(|| json!({"spec": {"ports": ours.ports, "selector": stray_labels}}))
    }
}
impl ManagedResource for PodDisruptionBudget {
    const NAME: &'static str = "PodDisruptionBudget";
}
impl ManagedResource for NetworkPolicy {
    const NAME: &'static str = "NetworkPolicy";
}
impl ManagedResource for Ingress {
    const NAME: &'static str = "Ingress";
}
impl ManagedResource for StatefulSet {
    const NAME: &'static str = "StatefulSet";

    fn text(&self) -> String {
        // The claim templates of an existing StatefulSet cannot be changed. A plan repeats them
        // with the defaults that the API server has added, which would look like a change.
        let mut set = self.clone();
        if let Some(spec) = &mut set.spec {
            spec.volume_claim_templates = None;
        }
        serde_json::to_string(&set).unwrap_or_default()
    }

    fn foreign_fields_patch(&self, live: &Self) -> Option<Value> {
        let template = &live.spec.as_ref()?.template;
        template_foreign_fields_patch(&self.spec.as_ref()?.template, template, &live.metadata)
    }
}
impl ManagedResource for Deployment {
    const NAME: &'static str = "Deployment";

    fn foreign_fields_patch(&self, live: &Self) -> Option<Value> {
        let template = &live.spec.as_ref()?.template;
        template_foreign_fields_patch(&self.spec.as_ref()?.template, template, &live.metadata)
    }
}

/// Without this, fields that somebody else added to a pod template would be rolled out with ours.
fn template_foreign_fields_patch(
    wanted: &PodTemplateSpec,
    live: &PodTemplateSpec,
    meta: &ObjectMeta,
) -> Option<Value> {
    let owned = |others: bool| {
        meta.managed_fields
            .iter()
            .flatten()
            .filter(move |entry| (entry.manager.as_deref() != Some(FIELD_MANAGER)) == others)
            .filter_map(|entry| {
                let fields = entry.fields_v1.as_ref()?;
                fields.0.get("f:spec")?.get("f:template").cloned()
            })
    };
    let ours: Vec<Value> = owned(false).collect();
    if !owned(true).any(|theirs| has_foreign_fields(&theirs, &ours.iter().collect::<Vec<_>>())) {
        return None;
    }
    let mut wanted = serde_json::to_value(wanted).ok()?;
    let template = serde_json::to_value(live).ok()?;
    let asked = &template["metadata"]["annotations"][RESTARTED_AT];
    if !asked.is_null() {
        wanted["metadata"]["annotations"][RESTARTED_AT] = asked.clone();
    }
    Some(json!({
        "metadata": {"resourceVersion": meta.resource_version},
        "spec": {"template": merge_patch(&template, &wanted)},
    }))
}

/// `kubectl rollout restart` sets this annotation in the pod template. It is kept, so that the
/// operator restarts the pods one by one.
const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";

/// Whether the field tree `theirs` (from `managedFields`) has a field that is in none of `ours`.
fn has_foreign_fields(theirs: &Value, ours: &[&Value]) -> bool {
    let Some(fields) = theirs.as_object() else {
        return false;
    };
    fields.iter().any(|(name, inner)| {
        if name.strip_prefix("f:") == Some(RESTARTED_AT) {
            return false;
        }
        let ours: Vec<&Value> = ours.iter().filter_map(|tree| tree.get(name)).collect();
        let is_leaf = inner.as_object().is_none_or(serde_json::Map::is_empty);
        if is_leaf {
            // "." stands for the list item or map itself, which is there as long as one of its
            // fields is.
            name != "." && ours.is_empty()
        } else {
            has_foreign_fields(inner, &ours)
        }
    })
}

/// The JSON merge patch (RFC 7396) that makes `wanted` of `live`.
fn merge_patch(live: &Value, wanted: &Value) -> Value {
    let (Some(live), Some(wanted)) = (live.as_object(), wanted.as_object()) else {
        return wanted.clone();
    };
    let gone = live
        .keys()
        .filter(|field| !wanted.contains_key(*field))
        .map(|field| (field.clone(), Value::Null));
    let there = wanted.iter().map(|(field, value)| {
        let value = live
            .get(field)
            .map_or_else(|| value.clone(), |old| merge_patch(old, value));
        (field.clone(), value)
    });
    gone.chain(there).collect()
}

fn api<K: Resource<DynamicType = (), Scope = NamespaceResourceScope>>(
    context: &ReconcileContext,
    cluster: &RocketCluster,
) -> Api<K> {
    Api::namespaced(
        context.client.clone(),
        &cluster.namespace().unwrap_or_default(),
    )
}

fn key<K: ManagedResource>(cluster: &RocketCluster, name: &str) -> KubeObjectKey {
    (
        cluster.namespace().unwrap_or_default(),
        K::NAME,
        name.to_owned(),
    )
}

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
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ManagedFieldsEntry, ObjectMeta};
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::core::{NamespaceResourceScope, Status};
use kube::runtime::events::EventType;
use kube::{Api, Resource, ResourceExt};
use operator_core::api::{RocketCluster, SecurityEnforcementMode, TlsSpec};
use operator_core::build::{DesiredKubeObjects, LABEL_LISTENER, LABEL_LISTENER_TYPE};
use operator_core::names;
use operator_core::plan::{
    ObservedCluster, ObservedPod, PodRestart, RefusalReason, RejectedSpecChange,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::reference;
use super::snapshot::{ClusterSnapshot, OwnedKubeObjects};
use crate::controller::context::{FIELD_MANAGER, KubeObjectKey, ReconcileContext};
use crate::error::{Error, KubeResultExt, is_conflict, is_invalid, is_not_found};

/// Applies all of `objects` except the console's Deployment and Ingress.
///
/// An object is *optional* if the servers can run without it, and *required* otherwise. If
/// Kubernetes refuses a required object, this function fails.
///
/// Returns the names of the StatefulSets that changed, and the refusals of optional objects.
pub(super) async fn apply(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    objects: &DesiredKubeObjects,
    snapshot: &ClusterSnapshot,
) -> Result<(BTreeSet<String>, Vec<RejectedSpecChange>), Error> {
    let desired_policies = &objects.network_policies;
    let live_policies = &snapshot.network_policies;
    let policy_refusals = if snapshot.stateful_sets.is_empty() {
        // A cluster without StatefulSets is new. Its NetworkPolicies are required, because the
        // first pods must not start unprotected.
        apply_all(context, cluster, desired_policies, live_policies).await?;
        Vec::new()
    } else {
        apply_optional(context, cluster, desired_policies, live_policies).await?
    };

    // The Services of the console, the gRPC bootstrap and the listeners are optional.
    let optional_names =
        [names::console, names::grpc_bootstrap].map(|name_for| name_for(&cluster.name_any()));
    let is_optional = |service: &Service| {
        optional_names.contains(&service.name_any()) || listener_of(&service.metadata).is_some()
    };
    let (mut optional_services, required_services): (Vec<_>, Vec<_>) =
        objects.services.iter().cloned().partition(is_optional);

    // Hold back the Service of a listener that would be exposed before the spec's NetworkPolicies,
    // TLS and authentication are in place.
    let are_policies_applied = policy_refusals.is_empty();
    withhold_unprotected_listeners(
        &mut optional_services,
        cluster,
        snapshot,
        are_policies_applied,
    );

    let (.., service_refusals, budget_refusals) = futures::try_join!(
        apply_all(
            context,
            cluster,
            &objects.service_accounts,
            &snapshot.service_accounts,
        ),
        apply_all(
            context,
            cluster,
            &objects.config_maps,
            &snapshot.config_maps
        ),
        apply_all(context, cluster, &required_services, &snapshot.services),
        apply_optional(context, cluster, &optional_services, &snapshot.services),
        apply_optional(
            context,
            cluster,
            &objects.pod_disruption_budgets,
            &snapshot.pod_disruption_budgets,
        ),
    )?;

    // StatefulSets come last, because their pods need the service account, the configuration and
    // the Services.
    let changed_sets = apply_all(
        context,
        cluster,
        &objects.stateful_sets,
        &snapshot.stateful_sets,
    )
    .await?;
    let refusals = [service_refusals, budget_refusals, policy_refusals].concat();
    Ok((changed_sets, refusals))
}

/// Removes from `services` each Service that would expose a listener too early. Until the cluster
/// has the NetworkPolicies, TLS and authentication that the spec demands, the operator must not
/// open a listener or change a listener's type. A later reconcile applies the withheld Services.
/// `has_policies` says whether all NetworkPolicies were applied.
fn withhold_unprotected_listeners(
    services: &mut Vec<Service>,
    cluster: &RocketCluster,
    snapshot: &ClusterSnapshot,
    has_policies: bool,
) {
    let open_listeners = BTreeSet::from_iter(snapshot.services.values().filter_map(listener_of));
    services.retain(|service| {
        let Some((name, service_type)) = listener_of(&service.metadata) else {
            return true;
        };

        let is_unchanged = open_listeners.contains(&(name, service_type));
        // Allow changing an already exposed listener to the type ClusterIP. Its Service has a
        // cluster IP under any type, so the change exposes nothing new and only restricts access.
        let only_restricts = service_type == "ClusterIP"
            && open_listeners
                .iter()
                .any(|(open_name, _)| *open_name == name);
        let is_protected = has_policies && !lacks_security(cluster, &snapshot.observed, name);
        is_unchanged || only_restricts || is_protected
    });
}

/// The name and the type of the listener to which a Service belongs.
fn listener_of(service: &ObjectMeta) -> Option<(&String, &String)> {
    let labels = service.labels.as_ref()?;
    labels
        .get(LABEL_LISTENER)
        .zip(labels.get(LABEL_LISTENER_TYPE))
}

/// Whether the servers lag behind the spec's security settings for `listener`: at least one server
/// does not yet enforce the required TLS or authentication.
fn lacks_security(cluster: &RocketCluster, observed: &ObservedCluster, listener: &str) -> bool {
    let Some(security) = &cluster.spec.security else {
        return false;
    };

    // While the TLS Secret is unusable, the servers cannot adopt the spec's TLS settings.
    if observed.unusable_tls_secret.is_some() {
        return true;
    }

    // Find out what the spec demands. If the listener has a TLS mode, it overrides the cluster-wide
    // TLS mode.
    let enforcing = SecurityEnforcementMode::Enforcing;
    let needs_authentication = security
        .authentication
        .as_ref()
        .is_some_and(|authentication| authentication.mode == enforcing);
    let listener_tls = cluster
        .spec
        .listeners
        .iter()
        .find(|spec| spec.name == listener)
        .and_then(|spec| spec.tls);
    let tls_mode = listener_tls
        .map(|tls| tls.mode)
        .or(security.tls.as_ref().map(|tls| tls.mode));
    let listener_needs_tls = tls_mode == Some(enforcing);

    observed.pods.iter().filter(|pod| !pod.ignored).any(|pod| {
        let lacks_tls = security
            .tls
            .as_ref()
            .is_some_and(|tls| lacks_cluster_tls(pod, tls));
        let lacks_listener_tls = listener_needs_tls && accepts_plaintext(pod, listener);

        // Only brokers authenticate clients.
        let is_broker = names::group_of(&pod.name).is_some();
        let lacks_authentication = needs_authentication && is_broker && !pod.enforces_users;

        lacks_tls || lacks_listener_tls || lacks_authentication
    })
}

/// Returns true if `pod` falls short of the cluster-wide TLS settings in `required`. That is the
/// case if the pod has no TLS. With enforcing settings, it is also the case if the pod does not
/// enforce TLS, or does not demand the client certificates that the settings require.
fn lacks_cluster_tls(pod: &ObservedPod, required: &TlsSpec) -> bool {
    let Some(pod_tls) = &pod.tls else {
        return true;
    };
    let enforcing = SecurityEnforcementMode::Enforcing;
    let skips_client_certificates =
        required.require_client_certificates && !pod.requires_client_certificates;
    required.mode == enforcing && (pod_tls.mode != enforcing || skips_client_certificates)
}

/// Whether `pod` accepts plaintext on `listener`. A listener without a TLS setting of its own
/// follows the pod's TLS mode.
fn accepts_plaintext(pod: &ObservedPod, listener: &str) -> bool {
    let Some(pod_listener) = pod.listener(listener) else {
        return false;
    };
    let pod_enforces_tls = pod
        .tls
        .as_ref()
        .is_some_and(|tls| tls.mode == SecurityEnforcementMode::Enforcing);
    !pod_listener.requires_tls.unwrap_or(pod_enforces_tls)
}

/// Applies objects that the servers can run without, and returns a refusal for each object that
/// Kubernetes refuses permanently. Such a refusal does not keep the other objects from being
/// applied. A transient failure is an error.
async fn apply_optional<K: ManagedResource>(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    objects: &[K],
    live_objects: &OwnedKubeObjects,
) -> Result<Vec<RejectedSpecChange>, Error> {
    let requests: Vec<_> = objects
        .iter()
        .map(|object| apply_one(context, cluster, object, live_objects))
        .collect();
    let results: Vec<_> = stream::iter(requests)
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

/// Applies the Deployment and the Ingress of the console. If the Deployment has changed, returns
/// its name.
pub(super) async fn console(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    objects: &DesiredKubeObjects,
    snapshot: &ClusterSnapshot,
) -> Result<Option<String>, Error> {
    let changed = apply_all(
        context,
        cluster,
        &objects.deployments,
        &snapshot.deployments,
    )
    .await?;
    apply_all(context, cluster, &objects.ingresses, &snapshot.ingresses).await?;
    Ok(changed.into_iter().next())
}

/// Maximum number of objects of one kind that are applied concurrently.
const APPLY_CONCURRENCY: usize = 8;

/// Applies all objects of one kind, and returns the names of those that have changed.
async fn apply_all<K>(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    objects: &[K],
    live_objects: &OwnedKubeObjects,
) -> Result<BTreeSet<String>, Error>
where
    K: ManagedResource,
{
    let requests: Vec<_> = objects
        .iter()
        .map(|object| apply_one(context, cluster, object, live_objects))
        .collect();
    stream::iter(requests)
        .buffer_unordered(APPLY_CONCURRENCY)
        .try_filter_map(future::ok)
        .try_collect()
        .await
}

/// Applies `object` with server-side apply, and reverts manual changes to the live object. Returns
/// the object's name if the live object has changed as a result, and `None` otherwise.
///
/// Nothing is sent if neither the desired nor the live object has changed since the last apply.
async fn apply_one<K>(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    object: &K,
    live_objects: &OwnedKubeObjects,
) -> Result<Option<String>, Error>
where
    K: ManagedResource,
{
    let api = api::<K>(context, cluster);
    let name = object.name_any();
    let serialized = object.text();
    let cache_key = object_key::<K>(cluster, &name);
    let live = live_objects.get(&name);
    let live_fingerprint = live.and_then(change_fingerprint);

    if context
        .applied
        .is_current(&cache_key, &serialized, live_fingerprint.as_deref())
    {
        return Ok(None);
    }

    // `live_objects` has only the objects that this cluster owns. An object of this name may still
    // exist and belong to somebody else, and must not be taken over.
    if live.is_none() {
        check_not_foreign(&api, cluster, &name).await?;
    }

    let apply_params = PatchParams::apply(FIELD_MANAGER).force();
    let mut applied = match api.patch(&name, &apply_params, &Patch::Apply(object)).await {
        // A manual change can make the apply invalid, because server-side apply merges lists by
        // key. For example, if a user has changed the number of a port, the merged list has two
        // ports with the same name.
        Err(error) if is_invalid(&error) && live.is_some() => {
            tracing::info!(namespace = cluster.namespace(), kind = K::NAME, name, %error, "replacing manual changes");
            // If this fails, the apply below fails as well and reports the error.
            let _ = overwrite_spec(&api, &name, object).await;
            api.patch(&name, &apply_params, &Patch::Apply(object)).await
        }
        other => other,
    }
    .during(|| format!("apply {} {name}", K::NAME))?;

    // Server-side apply keeps the list items and map entries that somebody else has added to the
    // object. Remove these foreign fields with a separate patch.
    if let Some(patch) = object.foreign_fields_patch(&applied) {
        applied = api
            .patch(&name, &PatchParams::default(), &Patch::Merge(&patch))
            .await
            .during(|| format!("revert manual changes to {} {name}", K::NAME))?;
    }

    let new_fingerprint = change_fingerprint(applied.meta());
    let has_changed = new_fingerprint != live_fingerprint;
    if has_changed {
        tracing::info!(
            namespace = cluster.namespace(),
            kind = K::NAME,
            name,
            "applied an object"
        );
    }
    context
        .applied
        .insert(cache_key, &serialized, new_fingerprint);
    Ok(has_changed.then_some(name))
}

/// Overwrites the live spec with that of `object`. Unlike server-side apply, this replaces lists
/// instead of merging them.
async fn overwrite_spec<K: ManagedResource>(
    api: &Api<K>,
    name: &str,
    object: &K,
) -> Result<K, kube::Error> {
    let spec = serde_json::to_value(object).unwrap_or_default()["spec"].take();
    let patch = json!({"spec": spec});
    api.patch(name, &PatchParams::default(), &Patch::Merge(patch))
        .await
}

/// Returns a string that changes whenever an object's spec, labels, annotations or owners
/// change, but not when its status does.
///
/// For kinds without a `generation`, the resource version is returned. That is good enough, because
/// objects of these kinds either have no status, or their status seldom changes.
fn change_fingerprint(meta: &ObjectMeta) -> Option<String> {
    let Some(generation) = meta.generation else {
        return meta.resource_version.clone();
    };

    // The `generation` does not change when the metadata changes, so also hash the labels,
    // annotations and owners.
    let mut hasher = DefaultHasher::new();
    (&meta.labels, &meta.annotations).hash(&mut hasher);
    let owners: Vec<&str> = meta
        .owner_references
        .iter()
        .flatten()
        .map(|owner| owner.uid.as_str())
        .collect();
    owners.hash(&mut hasher);
    let metadata_hash = hasher.finish();
    Some(format!(
        "{}/{generation}/{metadata_hash:x}",
        meta.uid.as_deref()?
    ))
}

/// Fails if an object with this name exists and does not belong to `cluster`. Without this check, a
/// forced server-side apply would take over the foreign object.
async fn check_not_foreign<K: ManagedResource>(
    api: &Api<K>,
    cluster: &RocketCluster,
    name: &str,
) -> Result<(), Error> {
    let existing = api
        .get_metadata_opt(name)
        .await
        .during(|| format!("read {} {name}", K::NAME))?;

    let is_ours = |meta: &kube::core::PartialObjectMeta<K>| {
        meta.owner_references()
            .iter()
            .any(|owner| Some(&owner.uid) == cluster.metadata.uid.as_ref())
    };
    match existing {
        Some(meta) if !is_ours(&meta) => Err(Error::Foreign {
            kind: K::NAME.to_owned(),
            name: name.to_owned(),
        }),
        _ => Ok(()),
    }
}

/// Evicts or deletes a pod, so that its StatefulSet recreates it. Does nothing if the pod has been
/// deleted or replaced since the plan was made.
///
/// If Kubernetes refuses the eviction for now, returns the reason for the refusal. Otherwise
/// returns `None`.
pub(super) async fn restart(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    restart: &PodRestart,
) -> Result<Option<String>, Error> {
    match remove_pod(context, cluster, restart, PodRemovalMode::Real).await? {
        PodRemovalOutcome::Done => {}
        // If a new pod has taken the name, the next reconcile decides whether it needs a restart.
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
    /// A dry run: Kubernetes only reports what it would do.
    Dry,
    Real,
}

pub(super) enum PodRemovalOutcome {
    Done,
    /// The pod was deleted or replaced meanwhile.
    Replaced,
    /// Kubernetes refuses to evict the pod for now, for this reason.
    Refused(String),
}

/// Evicts or deletes the pod that `restart` names, provided that the pod still has the UID
/// `restart.uid`.
pub(super) async fn remove_pod(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    restart: &PodRestart,
    mode: PodRemovalMode,
) -> Result<PodRemovalOutcome, Error> {
    let api: Api<Pod> = api::<Pod>(context, cluster);
    let delete_params = DeleteParams {
        dry_run: mode == PodRemovalMode::Dry,
        preconditions: Some(Preconditions {
            uid: Some(restart.uid.clone()),
            resource_version: None,
        }),
        ..DeleteParams::default()
    };

    let result = if restart.evict {
        // Build the Eviction by hand. `Api::evict` in kube 5.0 sends the delete options under a
        // name that Kubernetes does not know, so the UID precondition would be ignored.
        let eviction = json!({
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": restart.pod},
            "deleteOptions": delete_params,
        });
        let params = PostParams::default();
        api.create_subresource::<_, Status>("eviction", &restart.pod, &params, &eviction)
            .await
            .map(drop)
    } else {
        api.delete(&restart.pod, &delete_params).await.map(drop)
    };

    // A conflict means that the UID precondition failed: another pod has this name now.
    match result {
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

/// Returns the reason if `error` means that Kubernetes has refused an eviction. Kubernetes answers
/// 429 while a PodDisruptionBudget allows no disruption, and 500 when two budgets select the same
/// pod.
fn eviction_refused(error: &kube::Error) -> Option<String> {
    let kube::Error::Api(status) = error else {
        return None;
    };
    match status.code {
        429 => Some(format!(
            "Kubernetes refuses to evict it for now ({})",
            status.message
        )),
        500 if status.message.contains("PodDisruptionBudget") => Some(format!(
            "Kubernetes cannot evict a pod that two PodDisruptionBudgets select ({}); remove the one that the operator did not create",
            status.message
        )),
        _ => None,
    }
}

/// Deletes the cluster's objects that are not in the plan. Volume claims are never deleted here,
/// because the retention policy decides about them.
pub(super) async fn prune(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    objects: &DesiredKubeObjects,
    snapshot: &ClusterSnapshot,
) -> Result<(), Error> {
    prune_kind(
        context,
        cluster,
        &objects.stateful_sets,
        &snapshot.stateful_sets,
    )
    .await?;

    prune_kind(
        context,
        cluster,
        &objects.pod_disruption_budgets,
        &snapshot.pod_disruption_budgets,
    )
    .await?;
    prune_kind(
        context,
        cluster,
        &objects.network_policies,
        &snapshot.network_policies,
    )
    .await?;

    prune_kind(context, cluster, &objects.ingresses, &snapshot.ingresses).await?;
    prune_kind(
        context,
        cluster,
        &objects.deployments,
        &snapshot.deployments,
    )
    .await?;
    prune_kind(context, cluster, &objects.services, &snapshot.services).await?;

    prune_kind(
        context,
        cluster,
        &objects.config_maps,
        &snapshot.config_maps,
    )
    .await?;
    prune_kind(
        context,
        cluster,
        &objects.service_accounts,
        &snapshot.service_accounts,
    )
    .await
}

/// Deletes the live objects of kind `K` that are not among `desired`, and publishes an event for
/// each deletion.
async fn prune_kind<K: ManagedResource>(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    desired: &[K],
    live_objects: &OwnedKubeObjects,
) -> Result<(), Error> {
    let desired_names: BTreeSet<String> = desired.iter().map(ResourceExt::name_any).collect();
    for (name, meta) in live_objects {
        let is_terminating = meta.deletion_timestamp.is_some();
        // An object that has the operator's labels but no owner may be a copy that a user has made
        // of one of the operator's objects. Such an object is kept.
        let owners = meta.owner_references.as_deref().unwrap_or_default();
        if desired_names.contains(name) || is_terminating || owners.is_empty() {
            continue;
        }

        let delete_params = DeleteParams {
            preconditions: Some(Preconditions {
                uid: meta.uid.clone(),
                resource_version: None,
            }),
            ..DeleteParams::background()
        };
        match api::<K>(context, cluster)
            .delete(name, &delete_params)
            .await
        {
            Ok(_) => {
                tracing::info!(
                    namespace = cluster.namespace(),
                    kind = K::NAME,
                    name,
                    "deleted: it is no longer needed"
                );
                context.metrics.record_prune();
                context.applied.invalidate(&object_key::<K>(cluster, name));
                let note = format!("deleted {} {name}: it is no longer needed", K::NAME);
                let cluster_ref = reference(cluster);
                context
                    .record_event(
                        &cluster_ref,
                        EventType::Normal,
                        "Removed",
                        "Reconcile",
                        &note,
                    )
                    .await;
            }
            // The object is already gone, or a new object with another UID has taken its name.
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

    /// Serializes everything that an apply can change, so that changes can be detected.
    fn text(&self) -> String {
        // Types of k8s-openapi always serialize.
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Returns a merge patch that removes foreign entries from the live object, or `None` if the
    /// object has no such entries. A foreign entry is a list or map entry that somebody other than
    /// the operator has added. The patch is needed because server-side apply keeps foreign entries,
    /// even if they are harmful.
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
        let desired = self.spec.as_ref()?;
        let live = live.spec.as_ref()?;

        let port_keys = |spec: &ServiceSpec| -> BTreeSet<(i32, Option<String>)> {
            spec.ports
                .iter()
                .flatten()
                .map(|p| (p.port, p.protocol.clone()))
                .collect()
        };

        // A merge patch treats the selector and the ports differently. Each stray key of the
        // selector must be set to null to remove it. The list of ports in the patch replaces the
        // live list as a whole.
        let desired_selector = desired.selector.clone().unwrap_or_default();
        let stray_labels: serde_json::Map<String, Value> = live
            .selector
            .iter()
            .flatten()
            .filter(|(label, _)| !desired_selector.contains_key(*label))
            .map(|(label, _)| (label.clone(), Value::Null))
            .collect();
        let has_stray_port = !port_keys(live).is_subset(&port_keys(desired));

        (has_stray_port || !stray_labels.is_empty())
            .then(|| json!({"spec": {"ports": desired.ports, "selector": stray_labels}}))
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
        // Leave out the claim templates, because an apply cannot change them in an existing
        // StatefulSet. Including them would cause a false change: once the StatefulSet exists, the
        // plan copies its live templates, to which the API server has added defaults.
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

/// Returns a merge patch that removes the foreign fields from a pod template, or `None` if it has
/// none. A field is *foreign* if somebody other than the operator has added it. Without the patch,
/// the foreign fields would reach the pods in the operator's next rollout.
///
/// `meta` is the metadata of the live StatefulSet or Deployment.
fn template_foreign_fields_patch(
    desired: &PodTemplateSpec,
    live: &PodTemplateSpec,
    meta: &ObjectMeta,
) -> Option<Value> {
    // `managedFields` has an entry for each field manager, with the tree of the fields that this
    // manager has set. A field is foreign if it is only in the trees of other managers.
    let (our_entries, other_entries): (Vec<_>, Vec<_>) = meta
        .managed_fields
        .iter()
        .flatten()
        .partition(|entry| entry.manager.as_deref() == Some(FIELD_MANAGER));
    let our_trees: Vec<&Value> = our_entries
        .into_iter()
        .filter_map(managed_template_fields)
        .collect();
    let mut other_trees = other_entries
        .into_iter()
        .filter_map(managed_template_fields);
    if !other_trees.any(|tree| has_foreign_fields(tree, &our_trees)) {
        return None;
    }

    // Reset the template to the desired one, but keep the annotation of `kubectl rollout restart`.
    let mut desired_json = serde_json::to_value(desired).ok()?;
    let live_json = serde_json::to_value(live).ok()?;
    let restarted_at = &live_json["metadata"]["annotations"][RESTARTED_AT];
    if !restarted_at.is_null() {
        desired_json["metadata"]["annotations"][RESTARTED_AT] = restarted_at.clone();
    }

    // With the resource version, the patch fails if the object has changed in the meantime.
    Some(json!({
        "metadata": {"resourceVersion": meta.resource_version},
        "spec": {"template": merge_patch(&live_json, &desired_json)},
    }))
}

/// Returns the pod template's part of a `managedFields` entry. It is a tree of the fields that the
/// entry's field manager has set.
fn managed_template_fields(entry: &ManagedFieldsEntry) -> Option<&Value> {
    entry.fields_v1.as_ref()?.0.get("f:spec")?.get("f:template")
}

/// The annotation that `kubectl rollout restart` sets in the pod template. The operator keeps the
/// annotation, and reacts to it by restarting the pods one by one.
const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";

/// Whether the field tree `theirs` contains a field that none of the trees in `ours` contains. The
/// annotation [`RESTARTED_AT`] is ignored.
///
/// The trees come from `managedFields`: each key names a field (`f:name`) or a list item, and a
/// leaf is an empty object.
fn has_foreign_fields(theirs: &Value, ours: &[&Value]) -> bool {
    let Some(fields) = theirs.as_object() else {
        return false;
    };
    fields.iter().any(|(name, inner)| {
        if name.strip_prefix("f:") == Some(RESTARTED_AT) {
            return false;
        }

        let our_subtrees: Vec<&Value> = ours.iter().filter_map(|tree| tree.get(name)).collect();
        let is_leaf = inner.as_object().is_none_or(serde_json::Map::is_empty);
        if is_leaf {
            // The key "." stands for the enclosing list item or map itself. It is not foreign,
            // because only the fields inside matter.
            name != "." && our_subtrees.is_empty()
        } else {
            has_foreign_fields(inner, &our_subtrees)
        }
    })
}

/// Returns the JSON merge patch (RFC 7396) that turns `live` into `desired`.
fn merge_patch(live: &Value, desired: &Value) -> Value {
    let (Some(live), Some(desired)) = (live.as_object(), desired.as_object()) else {
        return desired.clone();
    };

    let removals = live
        .keys()
        .filter(|field| !desired.contains_key(*field))
        .map(|field| (field.clone(), Value::Null));
    let updates = desired.iter().map(|(field, value)| {
        let value = live
            .get(field)
            .map_or_else(|| value.clone(), |old| merge_patch(old, value));
        (field.clone(), value)
    });
    removals.chain(updates).collect()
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

fn object_key<K: ManagedResource>(cluster: &RocketCluster, name: &str) -> KubeObjectKey {
    (
        cluster.namespace().unwrap_or_default(),
        K::NAME,
        name.to_owned(),
    )
}

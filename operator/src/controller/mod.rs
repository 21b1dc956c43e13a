//! The controller of RocketClusters. One reconcile: validate → observe → plan (which builds the
//! objects) → apply → execute → restart → prune → status.
//!
//! Each change is based only on what was just read from the cluster, including what the last plan has
//! recorded in its objects. So the process may stop after any step, and the next reconcile continues.
//! Objects are applied before a pod restarts, and old objects are deleted last, so that their
//! replacements exist before.

mod apply;
pub mod backups;
pub mod context;
mod election_watch;
mod image_checks;
mod metadata_record;
mod pod_events;
mod secrets;
mod snapshot;
mod snapshot_cache;
mod status;
pub mod topics;
mod unreadable;
mod upgrade_queue;
mod volumes;
mod zones;

use std::fmt::Debug;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{FutureExt, StreamExt, future};
use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Pod, Service, ServiceAccount};
use k8s_openapi::api::networking::v1::{Ingress, NetworkPolicy};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::core::{NamespaceResourceScope, PartialObjectMeta};
use kube::runtime::controller::{Action, Config, Controller, Error as ControllerError};
use kube::runtime::events::EventType;
use kube::runtime::reflector::{self, ObjectRef};
use kube::runtime::{WatchStreamExt as _, watcher};
use kube::{Api, Resource, ResourceExt};
use operator_core::api::RocketCluster;
use operator_core::build::{LABEL_CLUSTER, LABEL_MANAGED_BY, MANAGED_BY};
use operator_core::plan::lending::lend_services;
use operator_core::plan::{
    DisruptivePlanStep, ObservedCluster, ReconcilePlan, RefusalReason, RejectedSpecChange,
    WaitReason, plan, revision_pending_message,
};
use operator_core::status::reports_rolling;
use operator_core::validate::{ValidatedClusterSpec, validate};
use operator_executor::PlanExecutionReport;
use serde::de::DeserializeOwned;
use tokio_util::sync::CancellationToken;

use self::snapshot::{ClusterSnapshot, CompressedClusterSnapshot};
use self::unreadable::DeserializeGuard;
use crate::controller::context::ReconcileContext;
use crate::error::Error;

/// Events within this time cause only one reconcile.
const DEBOUNCE: Duration = Duration::from_millis(200);
/// Time until the next reconcile of a cluster that is as requested. Watches report most changes at
/// once, but not, for example, that a broker lost its registration.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Time until the next reconcile while a change is in progress.
const REQUEUE_INTERVAL: Duration = Duration::from_secs(2);
/// Time until the next reconcile when a change takes longer than it should.
const STALLED_REQUEUE_INTERVAL: Duration = Duration::from_secs(10);
/// Time until the next reconcile of an invalid object; only the user can repair it.
const INVALID_REQUEUE_INTERVAL: Duration = Duration::from_secs(300);

/// A RocketCluster, or the error if it cannot be parsed.
pub type RocketClusterParseResult = DeserializeGuard<RocketCluster>;

/// Reconciles the RocketClusters of these namespaces (all, if there are none in the list) until
/// `shutdown`.
pub async fn run(
    context: Arc<ReconcileContext>,
    namespaces: &[String],
    shutdown: CancellationToken,
) {
    context.snapshots.watch_started();
    context.elections.start();
    run_per_namespace(namespaces, |scope| {
        controller(context.clone(), scope, shutdown.clone())
    })
    .await;
    context.elections.stop();
    context.snapshots.watch_stopped();
}

/// Runs a controller for each namespace of the list, or one for all if there are none.
async fn run_per_namespace<'a, F: Future<Output = ()>>(
    namespaces: &'a [String],
    controller: impl Fn(Option<&'a str>) -> F,
) {
    if namespaces.is_empty() {
        return controller(None).await;
    }
    future::join_all(namespaces.iter().map(|n| controller(Some(n)))).await;
}

async fn controller(
    context: Arc<ReconcileContext>,
    namespace: Option<&str>,
    shutdown: CancellationToken,
) {
    let owned = watcher::Config::default().labels(&format!("{LABEL_MANAGED_BY}={MANAGED_BY}"));
    let metrics = context.metrics.clone();
    new_controller::<RocketClusterParseResult>(&context, namespace)
        // The number of reconciles has no limit, because most of their time they wait for servers.
        // See `ReconcileContext::acquire_permit`.
        .with_config(Config::default().debounce(DEBOUNCE))
        .watches(
            api::<PartialObjectMeta<StatefulSet>>(&context, namespace),
            owned.clone(),
            map_to_cluster(&context),
        )
        .watches(
            api::<PartialObjectMeta<Service>>(&context, namespace),
            owned.clone(),
            map_to_cluster(&context),
        )
        .watches(
            api::<PartialObjectMeta<ConfigMap>>(&context, namespace),
            owned.clone(),
            map_to_cluster(&context),
        )
        .watches(
            api::<PartialObjectMeta<ServiceAccount>>(&context, namespace),
            owned.clone(),
            map_to_cluster(&context),
        )
        .watches(
            api::<PartialObjectMeta<PodDisruptionBudget>>(&context, namespace),
            owned.clone(),
            map_to_cluster(&context),
        )
        .watches(
            api::<PartialObjectMeta<NetworkPolicy>>(&context, namespace),
            owned.clone(),
            map_to_cluster(&context),
        )
        .watches(
            api::<PartialObjectMeta<Deployment>>(&context, namespace),
            owned.clone(),
            map_to_cluster(&context),
        )
        .watches(
            api::<PartialObjectMeta<Ingress>>(&context, namespace),
            owned.clone(),
            map_to_cluster(&context),
        )
        .watches(
            api::<PartialObjectMeta<Pod>>(&context, namespace),
            owned,
            map_to_cluster(&context),
        )
        .watches(
            api::<PartialObjectMeta<PersistentVolumeClaim>>(&context, namespace),
            // A claim begins with the labels of a selector.
            watcher::Config::default().labels(LABEL_CLUSTER),
            map_to_cluster(&context),
        )
        .graceful_shutdown_on(async move { shutdown.cancelled().await })
        .run(
            |cluster, context| reconcile(cluster, context).boxed(),
            error_policy,
            context,
        )
        .for_each(|result| {
            match result {
                // The error policy has already logged errors of reconciles.
                Ok(_) | Err(ControllerError::ReconcilerFailed(..)) => {}
                // It was deleted. Its objects are deleted after it, and each of them leads here.
                Err(ControllerError::ObjectNotFound(gone)) => {
                    metrics
                        .remove_cluster(gone.namespace.as_deref().unwrap_or_default(), &gone.name);
                }
                Err(error) => tracing::warn!(%error, "a watch failed, and is started again"),
            }
            future::ready(())
        })
        .await;
}

/// A controller that keeps all objects of a kind in memory, without what the operator never reads.
fn new_controller<K>(context: &ReconcileContext, namespace: Option<&str>) -> Controller<K>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + Debug
        + DeserializeOwned
        + Send
        + Sync
        + 'static,
{
    let (reader, writer) = reflector::store();
    let objects = watcher(api::<K>(context, namespace), watcher::Config::default())
        .modify(strip_managed_fields)
        .reflect(writer)
        .applied_objects();
    Controller::for_stream(objects, reader)
}

/// Removes the notes of the API server about who has set which field. They need more memory than
/// the rest of an object.
fn strip_managed_fields(object: &mut impl Resource) {
    object.meta_mut().managed_fields = None;
}

fn api<K>(context: &ReconcileContext, namespace: Option<&str>) -> Api<K>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
{
    match namespace {
        Some(namespace) => Api::namespaced(context.client.clone(), namespace),
        None => Api::all(context.client.clone()),
    }
}

/// Finds the cluster of a changed object by its label, and forgets what is known of the cluster's
/// objects.
fn map_to_cluster<K>(
    context: &Arc<ReconcileContext>,
) -> impl Fn(PartialObjectMeta<K>) -> Option<ObjectRef<RocketClusterParseResult>> + Send + Sync + 'static
{
    let context = context.clone();
    move |object| {
        let name = object.metadata.labels.as_ref()?.get(LABEL_CLUSTER)?;
        let namespace = object.metadata.namespace.as_ref()?;
        context.snapshots.invalidate(namespace, name);
        Some(ObjectRef::new(name).within(namespace))
    }
}

/// Reconciles one RocketCluster.
pub async fn reconcile(
    object: Arc<RocketClusterParseResult>,
    context: Arc<ReconcileContext>,
) -> Result<Action, Error> {
    let begun = Instant::now();
    let result = reconcile_cluster(&object, &context).await;
    context.metrics.record_reconcile(begun.elapsed());
    if result.is_ok() {
        context.reset_backoff(&object.namespace().unwrap_or_default(), &object.name_any());
    }
    result
}

async fn reconcile_cluster(
    object: &RocketClusterParseResult,
    context: &ReconcileContext,
) -> Result<Action, Error> {
    // Kubernetes deletes the objects because of their owner references. The operator has nothing to
    // do.
    if object.meta().deletion_timestamp.is_some() {
        let namespace = object.namespace().unwrap_or_default();
        context
            .metrics
            .remove_cluster(&namespace, &object.name_any());
        return Ok(Action::await_change());
    }
    let Ok(cluster) = &object.0 else {
        status::write_unreadable(context, object).await;
        return Ok(Action::requeue(INVALID_REQUEUE_INTERVAL));
    };
    let validated = match validate(cluster, &context.defaults) {
        Ok(validated) => validated,
        Err(invalid) => {
            status::write_invalid(context, cluster, &invalid).await?;
            return Ok(Action::requeue(INVALID_REQUEUE_INTERVAL));
        }
    };

    let (mut seen, quiet) = match observe(context, cluster, &validated).await {
        Ok(looked) => looked,
        Err(error) => return report_failure(context, cluster, None, error).await,
    };
    let _slot = context.acquire_permit().await;
    if quiet.is_none() {
        let events =
            pod_events::latest_warnings(context, cluster, &validated, &seen.observed).await;
        seen.observed.events.clone_from(&events);
        // Until the next read, these reasons count.
        let namespace = &validated.namespace;
        let name = &validated.name;
        let add = |known: &mut CompressedClusterSnapshot| known.events = events;
        context.snapshots.complete(namespace, name, add);
    }
    let mut plan = quiet.unwrap_or_else(|| plan(&validated, &seen.observed));
    if let Some(update) = plan.update.clone() {
        match upgrade_queue::try_start(context, cluster, &plan, update).await {
            Ok(None) => {
                seen.observed.takes_update = true;
                plan = operator_core::plan::plan(&validated, &seen.observed);
            }
            Ok(waits) => plan.update = waits,
            Err(error) => return report_failure(context, cluster, None, error).await,
        }
    }
    lend_services(&mut plan, &seen.observed);
    context.elections.renew(&context.client, &plan, &seen);
    if !plan.cluster.paused && !plan.held {
        match execute(context, cluster, &plan, &seen).await {
            Ok(done) => {
                let refused = [
                    WaitReason::MembershipChangeFailed,
                    WaitReason::EvictionRefused,
                ];
                if refused.into_iter().any(|why| done.waiting.contains(why)) {
                    plan.disruption = None;
                }
                plan.waiting.merge(done.waiting);
                plan.refusals.extend(done.refusals);
            }
            Err(error) => {
                return report_failure(context, cluster, Some((&plan, &seen.observed)), error)
                    .await;
            }
        }
    }
    let written = status::write_reconciled(context, cluster, &plan, &seen.observed).await?;
    Ok(Action::requeue(requeue_interval(&plan, written.as_ref())))
}

/// Reads the cluster's objects and asks its servers. If no object has changed since the last look,
/// and the servers give no reason to change anything, the objects are not read again. Then the plan
/// is returned, too.
async fn observe(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    validated: &ValidatedClusterSpec,
) -> Result<(ClusterSnapshot, Option<ReconcilePlan>), Error> {
    let namespace = &validated.namespace;
    let name = &validated.name;
    let status = cluster.status.as_ref();
    let rolls = reports_rolling(status);
    // Another spec may need Secrets that do not exist yet.
    let is_same = status.and_then(|s| s.observed_generation) == cluster.metadata.generation;
    let known = context.snapshots.get(namespace, name).filter(|_| is_same);
    if let Some(mut seen) = known.and_then(|known| known.unpack(validated)) {
        seen.observed.rolls = rolls;
        operator_executor::observe(&*seen.servers, validated, &mut seen.observed).await;
        let plan = plan(validated, &seen.observed);
        let age = context.snapshots.age(namespace, name);
        // Whatever is waited for may have happened although no watch reported it.
        let is_fresh =
            plan.waiting.is_empty() || age.is_some_and(|age| age < STALLED_REQUEUE_INTERVAL);
        if is_noop(&plan) && is_fresh {
            return Ok((seen, Some(plan)));
        }
    }
    let slot = context.acquire_permit().await;
    let changes = context.snapshots.change_count(namespace, name);
    let read = snapshot::read(context, validated).await?;
    let packed = changes.and_then(|_| read.pack());
    let mut seen = read.into_snapshot(validated, &context.admin);
    seen.observed.rolls = rolls;
    let servers = secrets::cluster_admin(context, cluster, validated, &seen.observed).await;
    let new_secret = validated.security.tls.as_ref().map(|tls| &tls.secret);
    seen.servers = match servers {
        // The plan then keeps TLS as it is. If the servers have this Secret, it fails again.
        Err(error) if matches!(&error, Error::Secret { name, .. } if Some(name) == new_secret) => {
            seen.observed.unusable_tls_secret = Some(error.to_string());
            secrets::cluster_admin(context, cluster, validated, &seen.observed).await?
        }
        servers => servers?,
    };
    drop(slot);
    if seen.observed.unusable_tls_secret.is_some() {
        // No watch reports a Secret.
        context.snapshots.invalidate(namespace, name);
    } else if let Some(packed) = packed {
        let known = CompressedClusterSnapshot::new(packed, &seen.servers);
        context.snapshots.insert(namespace, name, changes, &known);
    }
    operator_executor::observe(&*seen.servers, validated, &mut seen.observed).await;
    Ok((seen, None))
}

/// Whether a plan changes nothing. It may wait for pods and their servers; watches report when a
/// pod changes.
fn is_noop(plan: &ReconcilePlan) -> bool {
    plan.outdated.is_empty()
        && plan.disruption.is_none()
        && plan.scaling.is_converged()
        && plan.migration.is_converged()
        && plan.configure.is_empty()
        && plan.grow.is_empty()
        && plan.claim_updates.is_empty()
        && plan.update.is_none()
        && plan.image_checks.is_empty()
        && !plan.changes_record
}

async fn execute(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    plan: &ReconcilePlan,
    seen: &ClusterSnapshot,
) -> Result<PlanExecutionReport, Error> {
    // First, because a claim goes with its pod only if the cluster is no longer its owner.
    let refused_claim = volumes::update_claims(context, cluster, &plan.claim_updates).await?;
    let (changed, mut refused) = apply::apply(context, cluster, &plan.objects, seen).await?;
    refused.extend(refused_claim);
    let mut done = operator_executor::execute(&*seen.servers, plan, &seen.observed).await;
    // Pods can be compared with a changed template only after Kubernetes has given it a revision.
    // Until then the cluster does not count as up to date.
    let pending = changed.first().map(|set| revision_pending_message(set));
    done.waiting.add(WaitReason::Revision, pending);
    done.refusals.extend(refused);
    for event in &done.events {
        let about = reference(cluster);
        let kind = EventType::Normal;
        context
            .record_event(&about, kind, event.reason, event.action, &event.note)
            .await;
    }
    // The plan was made before the objects were applied. If the StatefulSet has just changed, the
    // next reconcile decides again.
    let restarts = plan
        .restarts()
        .iter()
        .filter(|restart| !changed.contains(&restart.stateful_set));
    let restarted = restarts.map(|restart| apply::restart(context, cluster, restart));
    for refused in future::join_all(restarted).await {
        done.waiting.add(WaitReason::EvictionRefused, refused?);
    }
    if let Some(DisruptivePlanStep::Rebuild(broker)) = &plan.disruption
        && !changed.contains(&broker.stateful_set)
    {
        let refused = volumes::rebuild(context, cluster, broker).await?;
        done.waiting.add(WaitReason::EvictionRefused, refused);
    }
    let refused = image_checks::reconcile(context, plan, &seen.observed).await?;
    done.refusals.extend(refused);
    apply::prune(context, cluster, &plan.objects, seen).await?;
    let growth = volumes::expand(context, cluster, plan, &seen.observed).await?;
    done.waiting
        .add(WaitReason::VolumeExpansion, growth.waiting);
    done.refusals.extend(growth.refusals);
    volumes::replace_lost(context, cluster, plan, &seen.observed).await?;
    let refused = volumes::label(context, cluster, &seen.observed).await?;
    done.refusals.extend(refused);
    // Last, so that nothing else waits for the user if somebody refuses the console, as webhooks
    // for Ingresses do.
    match apply::console(context, cluster, &plan.objects, seen).await {
        Err(error) if error.is_permanent() => done.refusals.push(RejectedSpecChange {
            reason: RefusalReason::ConsoleRefused,
            message: error.to_string(),
        }),
        changed => {
            let pending = changed?.map(|name| revision_pending_message(&name));
            done.waiting.add(WaitReason::Revision, pending);
        }
    }
    Ok(done)
}

/// Reports an error in the status, if possible, and returns it.
async fn report_failure(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    seen: Option<(&ReconcilePlan, &ObservedCluster)>,
    error: Error,
) -> Result<Action, Error> {
    // What was read for an earlier spec must not hide the failure from the next reconcile.
    let namespace = cluster.namespace().unwrap_or_default();
    context
        .snapshots
        .invalidate(&namespace, &cluster.name_any());
    if let Err(second) = status::write_failed(context, cluster, seen, &error).await {
        tracing::debug!(%second, "status not written");
    }
    Err(error)
}

fn requeue_interval(
    plan: &ReconcilePlan,
    status: Option<&operator_core::api::RocketClusterStatus>,
) -> Duration {
    let quiet = plan.is_converged() && plan.configure.is_empty();
    if quiet || plan.cluster.paused || plan.held {
        // A cluster that will soon have its turn looks more often than the last one of many.
        let waits = plan
            .update
            .iter()
            .filter_map(|update| update.waits.as_ref());
        let ahead = waits.map(|waits| waits.ahead).find(|ahead| *ahead > 0);
        return ahead.map_or(RESYNC_INTERVAL, |ahead| {
            REQUEUE_INTERVAL.saturating_mul(ahead).min(RESYNC_INTERVAL)
        });
    }
    let waits = status
        .iter()
        .flat_map(|status| &status.waiting)
        .map(|wait| &wait.since);
    let drains = status.iter().filter_map(|status| status.scale_in.as_ref());
    let since = waits.chain(drains.map(|row| &row.progressed));
    let since = since.map(|since| since.0.as_second()).min();
    let now = status::now().0.as_second();
    if since.is_some_and(|since| now - since > operator_core::status::LONG_WAIT_SECONDS) {
        STALLED_REQUEUE_INTERVAL
    } else {
        REQUEUE_INTERVAL
    }
}

/// After a failure, the next reconcile of this object waits longer each time. Other objects are not
/// affected.
pub fn error_policy(
    object: Arc<RocketClusterParseResult>,
    error: &Error,
    context: Arc<ReconcileContext>,
) -> Action {
    retry(&context, &*object, &object.name_any(), "reconcile", error)
}

/// Plans the next reconcile after a failure. `counted` is the name under which the object's
/// failures are counted, and `what` is for the log.
fn retry(
    context: &ReconcileContext,
    object: &impl ResourceExt,
    counted: &str,
    what: &str,
    error: &Error,
) -> Action {
    let namespace = object.namespace().unwrap_or_default();
    let name = object.name_any();
    let pause = context.next_backoff(&namespace, counted);
    context.metrics.record_failure(error.reason());
    tracing::warn!(namespace, name, %error, pause_seconds = pause.as_secs(), "{what} stopped");
    Action::requeue(pause)
}

/// A reference to the object, for events.
fn reference(
    object: &(impl Resource<DynamicType = ()> + Debug),
) -> k8s_openapi::api::core::v1::ObjectReference {
    object.object_ref(&())
}

/// Sends the user a warning.
async fn warn(
    context: &ReconcileContext,
    object: &(impl Resource<DynamicType = ()> + Debug),
    reason: &str,
    note: &str,
) {
    context
        .record_event(
            &reference(object),
            EventType::Warning,
            reason,
            "Reconcile",
            note,
        )
        .await;
}

#[cfg(test)]
mod tests;

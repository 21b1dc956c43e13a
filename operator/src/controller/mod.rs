//! The controller of RocketClusters. A reconcile runs these steps: validate → observe → plan (which
//! builds the objects) → apply → execute → restart → prune → status.
//!
//! Each change is based only on what was just read from the cluster. That includes what the
//! previous reconcile has recorded in the Kubernetes objects. The operator may therefore stop after
//! any step, and the next reconcile continues from there. Objects are applied before a pod
//! restarts. Obsolete objects are deleted last, when their replacements already exist.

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

use std::collections::BTreeSet;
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
/// Time until the next reconcile of a cluster that matches its spec. Watches report most changes
/// immediately. The periodic reconcile finds the others, such as a broker that has lost its
/// registration.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Time until the next reconcile while a change is in progress.
const REQUEUE_INTERVAL: Duration = Duration::from_secs(2);
/// Time until the next reconcile when a change takes longer than it should.
const STALLED_REQUEUE_INTERVAL: Duration = Duration::from_secs(10);
/// Time until the next reconcile of an invalid RocketCluster. The interval is long, because only
/// the user can repair the object.
const INVALID_REQUEUE_INTERVAL: Duration = Duration::from_secs(300);

/// A RocketCluster, or the error if it cannot be parsed.
pub type RocketClusterParseResult = DeserializeGuard<RocketCluster>;

/// Reconciles the RocketClusters in `namespaces` until `shutdown` is cancelled. An empty list means
/// all namespaces.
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

/// Runs one controller for each namespace, or a single one for all namespaces if the list is empty.
async fn run_per_namespace<'a, F: Future<Output = ()>>(
    namespaces: &'a [String],
    controller: impl Fn(Option<&'a str>) -> F,
) {
    if namespaces.is_empty() {
        return controller(None).await;
    }
    future::join_all(namespaces.iter().map(|n| controller(Some(n)))).await;
}

/// Runs the controller until `shutdown` is cancelled. The controller watches `namespace`, or all
/// namespaces if that is `None`.
///
/// A cluster is reconciled when its RocketCluster changes, and when an object that is labelled with
/// the cluster's name changes.
async fn controller(
    context: Arc<ReconcileContext>,
    namespace: Option<&str>,
    shutdown: CancellationToken,
) {
    let managed_objects =
        watcher::Config::default().labels(&format!("{LABEL_MANAGED_BY}={MANAGED_BY}"));
    let metrics = context.metrics.clone();

    new_controller::<RocketClusterParseResult>(&context, namespace)
        // The number of concurrent reconciles is not limited here, because a reconcile spends most
        // of its time waiting for brokers and name servers. `ReconcileContext::acquire_permit`
        // limits the load on the Kubernetes API server.
        .with_config(Config::default().debounce(DEBOUNCE))
        .watches(
            api::<PartialObjectMeta<StatefulSet>>(&context, namespace),
            managed_objects.clone(),
            map_to_cluster(&context),
        )
        .watches(
            api::<PartialObjectMeta<Service>>(&context, namespace),
            managed_objects.clone(),
            map_to_cluster(&context),
        )
        .watches(
            api::<PartialObjectMeta<ConfigMap>>(&context, namespace),
            managed_objects.clone(),
            map_to_cluster(&context),
        )
        .watches(
            api::<PartialObjectMeta<ServiceAccount>>(&context, namespace),
            managed_objects.clone(),
            map_to_cluster(&context),
        )
        .watches(
            api::<PartialObjectMeta<PodDisruptionBudget>>(&context, namespace),
            managed_objects.clone(),
            map_to_cluster(&context),
        )
        .watches(
            api::<PartialObjectMeta<NetworkPolicy>>(&context, namespace),
            managed_objects.clone(),
            map_to_cluster(&context),
        )
        .watches(
            api::<PartialObjectMeta<Deployment>>(&context, namespace),
            managed_objects.clone(),
            map_to_cluster(&context),
        )
        .watches(
            api::<PartialObjectMeta<Ingress>>(&context, namespace),
            managed_objects.clone(),
            map_to_cluster(&context),
        )
        .watches(
            api::<PartialObjectMeta<Pod>>(&context, namespace),
            managed_objects,
            map_to_cluster(&context),
        )
        .watches(
            api::<PartialObjectMeta<PersistentVolumeClaim>>(&context, namespace),
            // A new claim lacks the managed-by label, because it gets only the labels of its
            // StatefulSet's selector. So claims are selected by the cluster label.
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
                // The cluster no longer exists, so drop its metrics. This arm is reached because
                // Kubernetes deletes a cluster's objects after the cluster itself, and each of
                // those deletions triggers a reconcile.
                Err(ControllerError::ObjectNotFound(cluster_ref)) => {
                    metrics.remove_cluster(
                        cluster_ref.namespace.as_deref().unwrap_or_default(),
                        &cluster_ref.name,
                    );
                }
                Err(error) => tracing::warn!(%error, "a watch failed and will be restarted"),
            }
            future::ready(())
        })
        .await;
}

/// Creates a controller that caches all objects of a kind, without their `managedFields`.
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

/// Removes `managedFields`, the API server's record of who has set which field. That record takes
/// more memory than the rest of the object.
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

/// Returns a function that finds the cluster of a changed object from the object's label. The
/// function also invalidates the cached snapshot of that cluster.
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
    let started_at = Instant::now();
    let result = reconcile_cluster(&object, &context).await;
    context.metrics.record_reconcile(started_at.elapsed());
    if result.is_ok() {
        context.reset_backoff(&object.namespace().unwrap_or_default(), &object.name_any());
    }
    result
}

/// Runs the stages of one reconcile: validate, observe, plan, execute, and write the status.
/// Returns when to reconcile the cluster again.
async fn reconcile_cluster(
    object: &RocketClusterParseResult,
    context: &ReconcileContext,
) -> Result<Action, Error> {
    // A cluster that is being deleted needs no cleanup: Kubernetes deletes its objects because of
    // their owner references.
    if object.meta().deletion_timestamp.is_some() {
        let namespace = object.namespace().unwrap_or_default();
        context
            .metrics
            .remove_cluster(&namespace, &object.name_any());
        return Ok(Action::await_change());
    }

    // An unreadable or invalid spec is only reported in the status.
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

    // Observe the cluster. If the cached objects are current and yield a plan that changes nothing,
    // `observe` also returns that plan. Otherwise it reads the objects afresh, and returns no plan.
    let (mut snapshot, noop_plan_from_cache) = match observe(context, cluster, &validated).await {
        Ok(observation) => observation,
        Err(error) => return report_failure(context, cluster, None, error).await,
    };

    // The permit limits how many reconciles use the API server at once. It is held until this
    // reconcile ends.
    let _permit = context.acquire_permit().await;

    // Make the plan.
    let mut plan = match noop_plan_from_cache {
        Some(plan) => plan,
        None => {
            // The objects were freshly read. Add Kubernetes' warnings about missing pods, which
            // that read does not include.
            add_pod_warnings(context, cluster, &validated, &mut snapshot.observed).await;
            plan(&validated, &snapshot.observed)
        }
    };

    // A new operator version may bring an update for the cluster. Clusters apply such updates one
    // after another, in the order of the *upgrade queue*. The plan above leaves the update out, so
    // plan again with the update if it is this cluster's turn.
    if let Some(update) = plan.queued_update.clone() {
        match upgrade_queue::try_start(context, cluster, &plan, update).await {
            Ok(upgrade_queue::UpdateDecision::ApplyNow) => {
                snapshot.observed.may_apply_update = true;
                plan = operator_core::plan::plan(&validated, &snapshot.observed);
            }
            // The status shows the update and the reason why it waits.
            Ok(upgrade_queue::UpdateDecision::Wait(update)) => plan.queued_update = Some(update),
            Err(error) => return report_failure(context, cluster, None, error).await,
        }
    }

    // *Lend* the Service of each unavailable broker, which means pointing the Service at another
    // member of the broker's group. Then watch for elections until the next reconcile, so that a
    // former master's Service can be lent to the new master at once.
    lend_services(&mut plan, &snapshot.observed);
    context
        .elections
        .replace_watch(&context.client, &plan, &snapshot);

    // Execute the plan, unless the cluster is paused or *on hold*. A cluster is on hold if its spec
    // asks for an impossible change, such as a switch to or from dledger. The status is written
    // even if the plan is not executed.
    if !plan.cluster.paused && !plan.is_on_hold {
        match execute(context, cluster, &plan, &snapshot).await {
            Ok(report) => merge_report(&mut plan, report),
            Err(error) => {
                let progress = Some((&plan, &snapshot.observed));
                return report_failure(context, cluster, progress, error).await;
            }
        }
    }

    let new_status = status::write_reconciled(context, cluster, &plan, &snapshot.observed).await?;
    Ok(Action::requeue(requeue_interval(
        &plan,
        new_status.as_ref(),
    )))
}

/// Adds Kubernetes' warning events about missing pods to `observed`. The events are also stored in
/// the cached snapshot, so that they still apply until the cluster's objects are read again.
async fn add_pod_warnings(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    validated: &ValidatedClusterSpec,
    observed: &mut ObservedCluster,
) {
    let events = pod_events::latest_warnings(context, cluster, validated, observed).await;
    observed.events.clone_from(&events);

    let store_events = |cached: &mut CompressedClusterSnapshot| cached.events = events;
    context
        .snapshots
        .modify(&validated.namespace, &validated.name, store_events);
}

/// Merges the report of a plan's execution into `plan`, because the cluster's status is derived
/// from `plan`.
fn merge_report(plan: &mut ReconcilePlan, report: PlanExecutionReport) {
    let was_disruption_refused = report.waiting.contains(WaitReason::MembershipChangeFailed)
        || report.waiting.contains(WaitReason::EvictionRefused);
    if was_disruption_refused {
        plan.disruption = None;
    }
    plan.waiting.merge(report.waiting);
    plan.refusals.extend(report.refusals);
}

/// Reads the cluster's objects and queries its servers.
///
/// Reading the objects is skipped if the cached objects are good enough: no object has changed
/// since the last read, and a plan made from the cached objects would change nothing. In that case,
/// this function also returns that plan.
async fn observe(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    validated: &ValidatedClusterSpec,
) -> Result<(ClusterSnapshot, Option<ReconcilePlan>), Error> {
    if let Some((snapshot, plan)) = observe_cached(context, cluster, validated).await {
        return Ok((snapshot, Some(plan)));
    }

    let mut snapshot = read_snapshot(context, cluster, validated).await?;
    operator_executor::observe(&*snapshot.servers, validated, &mut snapshot.observed).await;
    Ok((snapshot, None))
}

/// Queries the servers, and makes a plan from the cached objects.
///
/// Returns `None` if the objects have to be read again. That is necessary in these cases:
///
/// - No objects are cached.
/// - The spec is new.
/// - The plan would change something.
/// - The plan waits for something, and the cache is no longer fresh.
async fn observe_cached(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    validated: &ValidatedClusterSpec,
) -> Option<(ClusterSnapshot, ReconcilePlan)> {
    let namespace = &validated.namespace;
    let name = &validated.name;
    let status = cluster.status.as_ref();

    // Do not use the cache if the spec has changed. The new spec may need Secrets that do not exist
    // yet, and those are created only on the uncached path, in `read_snapshot`.
    if status.and_then(|s| s.observed_generation) != cluster.metadata.generation {
        return None;
    }

    let mut snapshot = context.snapshots.get(namespace, name)?.unpack(validated)?;
    snapshot.observed.is_rolling = reports_rolling(status);
    operator_executor::observe(&*snapshot.servers, validated, &mut snapshot.observed).await;
    let plan = plan(validated, &snapshot.observed);

    // The event that the plan waits for may have happened without a watch reporting it. So if the
    // plan is waiting, trust the cache only for a short time.
    let age = context.snapshots.age(namespace, name);
    let is_fresh = plan.waiting.is_empty() || age.is_some_and(|age| age < STALLED_REQUEUE_INTERVAL);
    (is_noop(&plan) && is_fresh).then_some((snapshot, plan))
}

/// Reads the cluster's objects from the API server, and returns them as a snapshot. Also reconciles
/// the cluster's Secrets, and caches the snapshot. The snapshot does not have the servers' reports
/// yet.
async fn read_snapshot(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    validated: &ValidatedClusterSpec,
) -> Result<ClusterSnapshot, Error> {
    let namespace = &validated.namespace;
    let name = &validated.name;

    // The permit limits how many reconciles use the API server at once. Hold it while the objects
    // are read and the Secrets are reconciled.
    let api_permit = context.acquire_permit().await;

    // The watches count the changes to the cluster's objects. Take that count before the read, so
    // that the cache can reject the snapshot if an object changes in the meantime.
    let change_count = context.snapshots.change_count(namespace, name);
    let live_objects = snapshot::read(context, validated).await?;

    // Compress a copy for the cache now, because `into_snapshot` consumes the objects. Without
    // watches, the cache would miss changes, so nothing is cached.
    let has_watches = change_count.is_some();
    let objects_to_cache = if has_watches {
        live_objects.pack()
    } else {
        None
    };

    let mut snapshot = live_objects.into_snapshot(validated, &context.admin);
    snapshot.observed.is_rolling = reports_rolling(cluster.status.as_ref());

    // The snapshot's admin client (`servers`) has no credentials yet. Replace it with a client that
    // has those from the cluster's Secrets.
    let admin_client =
        reconcile_secrets_and_build_admin(context, cluster, validated, &mut snapshot.observed)
            .await?;
    snapshot.servers = admin_client;
    drop(api_permit);

    // Cache the snapshot, unless the TLS Secret is unusable. Secrets are not watched, so only a
    // fresh read can notice that the Secret has been repaired.
    if snapshot.observed.unusable_tls_secret.is_some() {
        context.snapshots.invalidate(namespace, name);
    } else if let Some(objects) = objects_to_cache {
        let compressed = CompressedClusterSnapshot::new(objects, &snapshot.servers);
        context
            .snapshots
            .insert(namespace, name, change_count, &compressed);
    }
    Ok(snapshot)
}

/// Reconciles the Secrets, and returns a client with the credentials that the servers require.
///
/// If the TLS Secret that the spec names is unusable, this function records the problem in
/// `observed`. The servers then keep their current TLS settings, so the client is built from those
/// settings instead. If the servers already use the unusable Secret, no client can be built, and
/// the function fails.
async fn reconcile_secrets_and_build_admin(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    validated: &ValidatedClusterSpec,
    observed: &mut ObservedCluster,
) -> Result<Arc<dyn operator_executor::ClusterAdmin>, Error> {
    let desired_tls_secret = validated.security.tls.as_ref().map(|tls| &tls.secret);
    let is_about_tls_secret = |error: &Error| match error {
        Error::Secret { name, .. } => Some(name) == desired_tls_secret,
        _ => false,
    };

    let first_attempt = secrets::cluster_admin(context, cluster, validated, observed).await;
    match first_attempt {
        Err(error) if is_about_tls_secret(&error) => {
            observed.unusable_tls_secret = Some(error.to_string());
            secrets::cluster_admin(context, cluster, validated, observed).await
        }
        other => other,
    }
}

/// Whether a plan changes nothing, so that the reconcile can rely on the cached snapshot. This
/// includes a plan that only waits for pods or their servers: when a pod changes, a watch
/// invalidates the snapshot.
fn is_noop(plan: &ReconcilePlan) -> bool {
    plan.outdated.is_empty()
        && plan.disruption.is_none()
        && plan.scaling.is_converged()
        && plan.migration.is_converged()
        && plan.config_updates.is_empty()
        && plan.volume_expansions.is_empty()
        && plan.claim_updates.is_empty()
        && plan.queued_update.is_none()
        && plan.image_checks.is_empty()
        && !plan.changes_record
}

/// Carries out a plan. Returns a report of what the cluster still waits for, and of the changes
/// that were refused.
async fn execute(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    plan: &ReconcilePlan,
    snapshot: &ClusterSnapshot,
) -> Result<PlanExecutionReport, Error> {
    let observed = &snapshot.observed;

    // Update the owners of the volume claims before anything is scaled down. The owners decide
    // whether a claim outlives its pod: Kubernetes keeps the claim as long as the RocketCluster is
    // one of them.
    let claim_refusal = volumes::update_claims(context, cluster, &plan.claim_updates).await?;

    // Apply the Kubernetes objects, and then send the plan's requests to the running servers.
    let (changed_stateful_sets, object_refusals) =
        apply::apply(context, cluster, &plan.objects, snapshot).await?;
    let mut report = operator_executor::execute(&*snapshot.servers, plan, observed).await;
    report.refusals.extend(object_refusals);
    report.refusals.extend(claim_refusal);

    // Kubernetes needs a moment to compute the new revision of a changed StatefulSet. Until then,
    // it is unknown which pods are outdated, so report that the cluster is waiting.
    let pending_revision = changed_stateful_sets
        .first()
        .map(|set| revision_pending_message(set));
    report.waiting.add(WaitReason::Revision, pending_revision);

    // Publish a Kubernetes event for each action that the executor has reported.
    for event in &report.events {
        context
            .record_event(
                &reference(cluster),
                EventType::Normal,
                event.reason,
                event.action,
                &event.note,
            )
            .await;
    }

    // Restart pods and update the image checks. Only then delete the objects that are no longer
    // needed.
    restart_pods(context, cluster, plan, &changed_stateful_sets, &mut report).await?;
    let image_refusal = image_checks::reconcile(context, plan, observed).await?;
    report.refusals.extend(image_refusal);
    apply::prune(context, cluster, &plan.objects, snapshot).await?;

    // Maintain the volumes: expand them, replace the lost ones, and update their labels.
    let expansion = volumes::expand(context, cluster, plan, observed).await?;
    report
        .waiting
        .add(WaitReason::VolumeExpansion, expansion.waiting);
    report.refusals.extend(expansion.refusals);
    volumes::replace_lost(context, cluster, plan, observed).await?;
    let label_refusal = volumes::label(context, cluster, observed).await?;
    report.refusals.extend(label_refusal);

    // The console comes last. If Kubernetes refuses one of the console's objects, that is reported
    // but does not fail the reconcile. So an admission webhook that refuses the Ingress, for
    // example, cannot block the other changes.
    match apply::console(context, cluster, &plan.objects, snapshot).await {
        Ok(changed_deployment) => {
            let pending_rollout = changed_deployment.map(|name| revision_pending_message(&name));
            report.waiting.add(WaitReason::Revision, pending_rollout);
        }
        Err(error) if error.is_permanent() => report.refusals.push(RejectedSpecChange {
            reason: RefusalReason::ConsoleRefused,
            message: error.to_string(),
        }),
        Err(error) => return Err(error),
    }
    Ok(report)
}

/// Restarts or rebuilds the pods that the plan has chosen, and adds refused evictions to `report`.
///
/// The pods of `changed_sets` are skipped. The plan was made before those StatefulSets changed, so
/// the next reconcile has to decide again.
async fn restart_pods(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    plan: &ReconcilePlan,
    changed_sets: &BTreeSet<String>,
    report: &mut PlanExecutionReport,
) -> Result<(), Error> {
    let restarts = plan
        .restarts()
        .iter()
        .filter(|restart| !changed_sets.contains(&restart.stateful_set))
        .map(|restart| apply::restart(context, cluster, restart));
    for refusal in future::join_all(restarts).await {
        report.waiting.add(WaitReason::EvictionRefused, refusal?);
    }

    if let Some(DisruptivePlanStep::Rebuild(broker)) = &plan.disruption
        && !changed_sets.contains(&broker.stateful_set)
    {
        let refusal = volumes::rebuild(context, cluster, broker).await?;
        report.waiting.add(WaitReason::EvictionRefused, refusal);
    }
    Ok(())
}

/// Reports `error` in the cluster's status, if possible, and then returns `error`.
async fn report_failure(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    progress: Option<(&ReconcilePlan, &ObservedCluster)>,
    error: Error,
) -> Result<Action, Error> {
    // Drop the cached snapshot, so that the next reconcile reads the objects again and retries the
    // failed step. The snapshot may date from an earlier spec, and a plan made from it could
    // wrongly find nothing to do.
    let namespace = cluster.namespace().unwrap_or_default();
    context
        .snapshots
        .invalidate(&namespace, &cluster.name_any());

    if let Err(second) = status::write_failed(context, cluster, progress, &error).await {
        tracing::debug!(%second, "status not written");
    }
    Err(error)
}

/// Returns how long to wait after a successful reconcile before the next reconcile. The wait is
/// short while a change is in progress, or while the cluster is near the front of the upgrade
/// queue. Otherwise it is long.
fn requeue_interval(
    plan: &ReconcilePlan,
    status: Option<&operator_core::api::RocketClusterStatus>,
) -> Duration {
    let is_settled = plan.is_converged() && plan.config_updates.is_empty();
    if is_settled || plan.cluster.paused || plan.is_on_hold {
        // Nothing is in progress, but a cluster in the upgrade queue must still check for its turn.
        // The closer the cluster is to the front, the more often it checks.
        let clusters_ahead = plan
            .queued_update
            .as_ref()
            .and_then(|update| update.blocker.as_ref())
            .map_or(0, |blocker| blocker.ahead);
        return if clusters_ahead > 0 {
            REQUEUE_INTERVAL
                .saturating_mul(clusters_ahead)
                .min(RESYNC_INTERVAL)
        } else {
            RESYNC_INTERVAL
        };
    }

    // A change is in progress. Poll less often if the change has stalled.
    if status.is_some_and(has_stalled) {
        STALLED_REQUEUE_INTERVAL
    } else {
        REQUEUE_INTERVAL
    }
}

/// Whether a change of the cluster has stalled. That is the case if `status` shows that the cluster
/// has been waiting for something for a long time, or if a scale-in has made no progress for a long
/// time.
fn has_stalled(status: &operator_core::api::RocketClusterStatus) -> bool {
    let now = status::now().0.as_second();
    let wait_starts = status.waiting.iter().map(|wait| &wait.since);
    let last_scale_in_progress = status
        .scale_in
        .as_ref()
        .map(|scale_in| &scale_in.progressed);
    wait_starts
        .chain(last_scale_in_progress)
        .any(|since| now - since.0.as_second() > operator_core::status::LONG_WAIT_SECONDS)
}

/// Requeues a cluster whose reconcile has failed, with exponential backoff. Other clusters are not
/// affected.
pub fn error_policy(
    object: Arc<RocketClusterParseResult>,
    error: &Error,
    context: Arc<ReconcileContext>,
) -> Action {
    retry(&context, &*object, &object.name_any(), "reconcile", error)
}

/// Logs a failed reconcile, and schedules the next one. `backoff_key` is the key under which the
/// object's failures are counted. `activity` describes the reconcile in the log message.
fn retry(
    context: &ReconcileContext,
    object: &impl ResourceExt,
    backoff_key: &str,
    activity: &str,
    error: &Error,
) -> Action {
    let namespace = object.namespace().unwrap_or_default();
    let name = object.name_any();
    let pause = context.next_backoff(&namespace, backoff_key);
    context.metrics.record_failure(error.reason());
    tracing::warn!(namespace, name, %error, pause_seconds = pause.as_secs(), "{activity} stopped");
    Action::requeue(pause)
}

/// A reference to the object, for events.
fn reference(
    object: &(impl Resource<DynamicType = ()> + Debug),
) -> k8s_openapi::api::core::v1::ObjectReference {
    object.object_ref(&())
}

/// Publishes a Warning event about an object.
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

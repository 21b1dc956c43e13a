//! Writes a resource's status if the status has changed, and publishes an event when a condition
//! changes.

use std::fmt::Debug;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use kube::core::NamespaceResourceScope;
use kube::runtime::events::EventType;
use kube::{Api, Resource, ResourceExt};
use operator_core::api::{RocketCluster, RocketClusterStatus};
use operator_core::plan::{ObservedCluster, ReconcilePlan};
use operator_core::status::{self, DEGRADED, HIBERNATED, READY, SECURITY_WARNING};
use operator_core::validate::InvalidSpec;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::unreadable::{self, DeserializeGuard};
use super::{RocketClusterParseResult, reference};
use crate::controller::context::{FIELD_MANAGER, ReconcileContext};
use crate::error::{Error, KubeResultExt, is_not_found};

/// The current time in whole seconds, as the API server stores it.
pub(super) fn now() -> Time {
    let now = Timestamp::now();
    #[cfg(test)]
    let now = crate::fixtures::clock::simulated().unwrap_or(now);
    Time(Timestamp::from_second(now.as_second()).unwrap_or(now))
}

/// Writes the status after a plan was carried out, and returns it.
pub(super) async fn write_reconciled(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    plan: &ReconcilePlan,
    observed: &ObservedCluster,
) -> Result<Option<RocketClusterStatus>, Error> {
    let status = status::status(plan, observed, cluster.status.as_ref(), &now());
    record_transitions(context, cluster, cluster.status.as_ref(), &status).await;
    write(context, cluster, cluster.status.as_ref(), &status).await?;
    Ok(Some(status))
}

/// Writes the status for a spec that is invalid.
pub(super) async fn write_invalid(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    invalid: &InvalidSpec,
) -> Result<(), Error> {
    let status = status::refused(
        &context.defaults.tag,
        cluster.metadata.generation,
        status::INVALID_SPEC,
        &invalid.to_string(),
        cluster.status.as_ref(),
        &now(),
    );
    record_transitions(context, cluster, cluster.status.as_ref(), &status).await;
    write(context, cluster, cluster.status.as_ref(), &status).await
}

/// Writes the status after a step has failed. If `progress` has the plan and the observed state,
/// the rest of the status is updated from them too.
pub(super) async fn write_failed(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    progress: Option<(&ReconcilePlan, &ObservedCluster)>,
    error: &Error,
) -> Result<(), Error> {
    let before = cluster.status.as_ref();
    let now = now();
    let planned_status =
        progress.map(|(plan, observed)| status::status(plan, observed, before, &now));

    let generation = cluster.metadata.generation;
    let status = status::failed(
        &context.defaults.tag,
        planned_status,
        generation,
        &status::ReconcileFailure {
            reason: error.reason(),
            message: &error.to_string(),
            needs_user_action: error.needs_user(),
        },
        before,
        &now,
    );

    record_transitions(context, cluster, before, &status).await;
    write(context, cluster, before, &status).await
}

/// Writes the status of an object that cannot be read as a RocketCluster.
pub(super) async fn write_unreadable(
    context: &ReconcileContext,
    object: &RocketClusterParseResult,
) {
    if let Some(conditions) = unreadable::report(context, object).await {
        let namespace = object.namespace().unwrap_or_default();
        let name = object.name_any();
        context
            .metrics
            .set_conditions(&namespace, &name, &conditions);
    }
}

/// Updates the cluster's metrics, and writes its status if it differs from `before`.
pub(super) async fn write(
    context: &ReconcileContext,
    object: &(impl Resource<DynamicType = ()> + Debug),
    before: Option<&RocketClusterStatus>,
    status: &RocketClusterStatus,
) -> Result<(), Error> {
    let namespace = object.namespace().unwrap_or_default();
    let name = object.name_any();
    context
        .metrics
        .set_conditions(&namespace, &name, &status.conditions);
    if before == Some(status) {
        return Ok(());
    }
    patch::<RocketCluster>(context, &namespace, &name, status)
        .await
        .map(drop)
}

/// Writes the status of an object. Returns the updated object, or `None` if it has been deleted.
pub(super) async fn patch<K>(
    context: &ReconcileContext,
    namespace: &str,
    name: &str,
    status: &impl Serialize,
) -> Result<Option<DeserializeGuard<K>>, Error>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + Debug
        + DeserializeOwned,
{
    let api: Api<DeserializeGuard<K>> = Api::namespaced(context.client.clone(), namespace);
    let patch = json!({
        "apiVersion": K::api_version(&()),
        "kind": K::kind(&()),
        "metadata": {"name": name},
        "status": status,
    });

    let params = PatchParams::apply(FIELD_MANAGER).force();
    match api.patch_status(name, &params, &Patch::Apply(patch)).await {
        Ok(written) => Ok(Some(written)),
        Err(error) if is_not_found(&error) => Ok(None),
        Err(error) => Err(error).during(|| format!("write the status of {name}")),
    }
}

/// Publishes Kubernetes events for the changes between two statuses of the cluster:
/// - a master was elected;
/// - the cluster has become ready or has lost a server;
/// - there is a new problem that the user has to solve.
///
/// `before` is `None` if the cluster had no status yet.
async fn record_transitions(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    before: Option<&RocketClusterStatus>,
    after: &RocketClusterStatus,
) {
    // A planned switchover is normal; any other election means that a master has failed.
    for (note, is_planned) in status::new_elections(before, after) {
        let type_ = if is_planned {
            EventType::Normal
        } else {
            EventType::Warning
        };
        context
            .record_event(&reference(cluster), type_, "MasterElected", "Elect", &note)
            .await;
    }

    // `transition_event_type` decides which changes of conditions deserve an event.
    for condition in &after.conditions {
        let old_condition = before.and_then(|status| {
            status
                .conditions
                .iter()
                .find(|c| c.type_ == condition.type_)
        });
        if let Some(type_) = transition_event_type(old_condition, condition) {
            context
                .record_event(
                    &reference(cluster),
                    type_,
                    &condition.reason,
                    "Reconcile",
                    &condition.message,
                )
                .await;
        }
    }
}

/// Returns the type of the event to publish when a condition changes from `old` to `new`, or `None`
/// if that change deserves no event.
fn transition_event_type(old: Option<&Condition>, new: &Condition) -> Option<EventType> {
    let has_flipped = old.map(|c| &c.status) != Some(&new.status);
    match new.type_.as_str() {
        READY if new.status == "True" => has_flipped.then_some(EventType::Normal),
        READY if status::is_outage(new) => {
            // Warn only when a running cluster begins an outage. Do not warn while a cluster starts
            // for the first time or wakes from hibernation.
            let was_running =
                old.is_some_and(|old| !status::is_outage(old) && old.reason != HIBERNATED);
            was_running.then_some(EventType::Warning)
        }
        DEGRADED | SECURITY_WARNING if new.status == "True" => {
            (has_flipped || condition_changed(old, new)).then_some(EventType::Warning)
        }
        _ => None,
    }
}

fn condition_changed(old: Option<&Condition>, new: &Condition) -> bool {
    old.is_none_or(|old| old.reason != new.reason || old.message != new.message)
}

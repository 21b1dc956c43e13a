//! Asks whether it is a cluster's turn to take over what a new version of the operator changes.

use std::sync::Arc;
use std::time::Instant;

use kube::api::ListParams;
use kube::{Api, ResourceExt};
use operator_core::api::{RocketCluster, UpdatePolicy};
use operator_core::plan::ReconcilePlan;
use operator_core::status;
use operator_core::upgrade_queue::{
    PendingUpgrade, UpgradeBlocker, UpgradeQueueEntry, is_forced, is_updating, policy_blocker,
    queue_blocker,
};

use super::RocketClusterParseResult;
use super::status::{now, write};
use crate::controller::context::ReconcileContext;
use crate::error::{Error, KubeResultExt};

/// Returns `None` if the cluster takes the update now, else the update with the reason why it
/// waits.
///
/// Before a cluster begins, its status says so, and the others see it there. Only one replica of
/// the operator leads, so a lock in this process is enough for two clusters not to begin at the
/// same time.
pub(super) async fn try_start(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    plan: &ReconcilePlan,
    mut update: PendingUpgrade,
) -> Result<Option<PendingUpgrade>, Error> {
    if plan.cluster.paused || plan.held {
        return Ok(Some(update));
    }
    // It could not finish, and all other clusters would wait for it.
    if plan.cluster.hibernated {
        update.waits = Some(UpgradeBlocker::hibernated());
        return Ok(Some(update));
    }
    // An earlier reconcile has begun. A later version may repair that update, unless it needs a
    // request of its own.
    let is_manual = cluster.spec.updates.policy == UpdatePolicy::Manual;
    if is_updating(cluster)
        && (!is_manual || status::is_updating_to(cluster.status.as_ref(), &update.to))
    {
        return Ok(None);
    }
    let asked = is_forced(cluster, &update);
    if !asked {
        let updates = &cluster.spec.updates;
        let is_settled = plan.is_converged() && !plan.cluster.rollout.has_bad_settings;
        update.waits = policy_blocker(updates, &update, is_settled, now().0);
        if update.waits.is_some() {
            return Ok(Some(update));
        }
    }
    let namespace = cluster.namespace().unwrap_or_default();
    let name = cluster.name_any();
    let mut fleet = context.fleet.lock().await;
    if !asked {
        let known = fleet
            .as_ref()
            .filter(|(at, _)| at.elapsed() < context.fleet_age);
        if let Some((_, all)) = known {
            update.waits = queue_blocker(&namespace, &name, all);
        }
        if update.waits.is_none() {
            let all = list(context, &update.to).await?;
            update.waits = queue_blocker(&namespace, &name, &all);
            *fleet = Some((Instant::now(), all));
        }
        if update.waits.is_some() {
            return Ok(Some(update));
        }
    }
    let previous = cluster.status.as_ref();
    let generation = cluster.metadata.generation;
    let begins = status::with_update_started(previous, generation, &update.to, &now());
    write(context, cluster, previous, &begins).await?;
    *fleet = None;
    tracing::info!(
        namespace,
        name,
        from = update.from,
        to = update.to,
        "update begins"
    );
    Ok(None)
}

async fn list(
    context: &ReconcileContext,
    version: &str,
) -> Result<Arc<[UpgradeQueueEntry]>, Error> {
    let scopes: Vec<Api<RocketClusterParseResult>> = if context.namespaces.is_empty() {
        vec![Api::all(context.client.clone())]
    } else {
        context
            .namespaces
            .iter()
            .map(|n| Api::namespaced(context.client.clone(), n))
            .collect()
    };
    let mut all = Vec::new();
    for api in scopes {
        let found = api.list(&ListParams::default()).await;
        let found = found.during(|| "list rocketclusters".to_owned())?;
        let readable = found
            .items
            .iter()
            .filter_map(|cluster| cluster.0.as_ref().ok());
        all.extend(
            readable.filter_map(|cluster| UpgradeQueueEntry::from_cluster(cluster, version)),
        );
    }
    Ok(all.into())
}

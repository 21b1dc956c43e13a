//! Decides whether it is a cluster's turn to adopt the changes that a new operator version brings.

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

/// Tries to start the update of a cluster to a new operator version.
///
/// Returns `None` if the cluster may apply the update now. Returns `Some(update)` if the update
/// must wait, with the reason in its `blocker`. For a cluster that is paused or on hold, no blocker
/// is set.
///
/// Clusters take turns in the upgrade queue. Each cluster announces its update in its status, where
/// the reconciles of the other clusters see it. A lock keeps two clusters from starting at the same
/// time. The lock can be local to this process, because only one replica of the operator is the
/// leader.
pub(super) async fn try_start(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    plan: &ReconcilePlan,
    mut update: PendingUpgrade,
) -> Result<Option<PendingUpgrade>, Error> {
    if plan.cluster.paused || plan.is_on_hold {
        return Ok(Some(update));
    }
    // A hibernated cluster could not finish the update, and all other clusters would wait for it.
    if plan.cluster.hibernated {
        update.blocker = Some(UpgradeBlocker::hibernated());
        return Ok(Some(update));
    }

    // If an earlier reconcile has started an update, continue it. This applies even if the
    // operator's version has changed since, because the newer version may repair a failing update.
    // With the manual policy, however, the target version must still be the same.
    let is_manual = cluster.spec.updates.policy == UpdatePolicy::Manual;
    let may_continue = !is_manual || status::is_updating_to(cluster.status.as_ref(), &update.to);
    if is_updating(cluster) && may_continue {
        return Ok(None);
    }

    // A forced update bypasses both the policy and the queue.
    let is_update_forced = is_forced(cluster, &update);
    if !is_update_forced {
        let updates = &cluster.spec.updates;
        let is_settled = plan.is_converged() && !plan.cluster.rollout.has_bad_settings;
        update.blocker = policy_blocker(updates, &update, is_settled, now().0);
        if update.blocker.is_some() {
            return Ok(Some(update));
        }
    }

    // Check whether it is this cluster's turn in the queue. The lock is held until the cluster's
    // status announces the update.
    let namespace = cluster.namespace().unwrap_or_default();
    let name = cluster.name_any();
    let mut fleet_cache = context.fleet.lock().await;
    if !is_update_forced {
        // The cached list of all clusters may be outdated. It suffices to keep this cluster
        // waiting, but only a fresh list may let the update start.
        if let Some((listed_at, cached_entries)) = fleet_cache.as_ref()
            && listed_at.elapsed() < context.fleet_cache_ttl
        {
            update.blocker = queue_blocker(&namespace, &name, cached_entries);
        }
        if update.blocker.is_none() {
            let entries = list(context, &update.to).await?;
            update.blocker = queue_blocker(&namespace, &name, &entries);
            *fleet_cache = Some((Instant::now(), entries));
        }
        if update.blocker.is_some() {
            return Ok(Some(update));
        }
    }

    // Announce the update. This makes the cached list outdated, so clear the cache.
    let previous_status = cluster.status.as_ref();
    let generation = cluster.metadata.generation;
    let updating_status =
        status::with_update_started(previous_status, generation, &update.to, &now());
    write(context, cluster, previous_status, &updating_status).await?;
    *fleet_cache = None;
    tracing::info!(
        namespace,
        name,
        from = update.from,
        to = update.to,
        "update begins"
    );
    Ok(None)
}

/// Lists the clusters in all watched namespaces, and returns their entries in the queue for the
/// upgrade to `version`. Clusters that cannot be parsed are left out.
async fn list(
    context: &ReconcileContext,
    version: &str,
) -> Result<Arc<[UpgradeQueueEntry]>, Error> {
    // An empty list of namespaces means that all namespaces are watched.
    let apis: Vec<Api<RocketClusterParseResult>> = if context.namespaces.is_empty() {
        vec![Api::all(context.client.clone())]
    } else {
        context
            .namespaces
            .iter()
            .map(|namespace| Api::namespaced(context.client.clone(), namespace))
            .collect()
    };

    let mut entries = Vec::new();
    for api in apis {
        let clusters = api
            .list(&ListParams::default())
            .await
            .during(|| "list rocketclusters".to_owned())?;
        let parsed_clusters = clusters
            .items
            .iter()
            .filter_map(|cluster| cluster.0.as_ref().ok());
        entries.extend(
            parsed_clusters.filter_map(|cluster| UpgradeQueueEntry::from_cluster(cluster, version)),
        );
    }
    Ok(entries.into())
}

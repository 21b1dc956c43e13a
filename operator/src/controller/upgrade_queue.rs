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

/// Tries to start the update of a cluster. Returns `None` if the cluster may apply the update now.
/// Otherwise returns the update, with the reason why it waits unless the cluster is paused or on
/// hold.
///
/// A cluster announces the update in its status before it begins, and the other clusters see it
/// there. Only one replica of the operator leads, so a lock in this process is enough to keep two
/// clusters from beginning at the same time.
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

    // Continue an update that an earlier reconcile has begun, even if the operator's version has
    // changed since, because the newer version may repair it. With the manual policy, continue only
    // toward the requested version.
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

    // Check the queue of all clusters. The lock is held until the status announces the update.
    let namespace = cluster.namespace().unwrap_or_default();
    let name = cluster.name_any();
    let mut fleet = context.fleet.lock().await;
    if !is_update_forced {
        // A cached list is good enough to keep waiting. If it shows no blocker, confirm that with a
        // fresh list.
        if let Some((listed_at, cached_entries)) = fleet.as_ref()
            && listed_at.elapsed() < context.fleet_cache_ttl
        {
            update.blocker = queue_blocker(&namespace, &name, cached_entries);
        }
        if update.blocker.is_none() {
            let entries = list(context, &update.to).await?;
            update.blocker = queue_blocker(&namespace, &name, &entries);
            *fleet = Some((Instant::now(), entries));
        }
        if update.blocker.is_some() {
            return Ok(Some(update));
        }
    }

    // Announce the update. The cached list does not show it, so drop that list.
    let previous = cluster.status.as_ref();
    let generation = cluster.metadata.generation;
    let updating_status = status::with_update_started(previous, generation, &update.to, &now());
    write(context, cluster, previous, &updating_status).await?;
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

/// Lists the queue entries of all readable clusters, for an update to `version`.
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

    let mut entries = Vec::new();
    for api in scopes {
        let clusters = api
            .list(&ListParams::default())
            .await
            .during(|| "list rocketclusters".to_owned())?;
        let readable = clusters
            .items
            .iter()
            .filter_map(|cluster| cluster.0.as_ref().ok());
        entries.extend(
            readable.filter_map(|cluster| UpgradeQueueEntry::from_cluster(cluster, version)),
        );
    }
    Ok(entries.into())
}

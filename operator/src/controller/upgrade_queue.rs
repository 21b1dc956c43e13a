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
use super::status::{now, write as write_status};
use crate::controller::context::ReconcileContext;
use crate::error::{Error, KubeResultExt};

/// Whether a cluster may apply its update to a new operator version.
pub(super) enum UpdateDecision {
    ApplyNow,
    /// The cluster must wait. The `blocker` of the pending upgrade gives the reason. If that field
    /// is `None`, the cluster waits because it is paused or on hold.
    Wait(PendingUpgrade),
}

/// Tries to start the update of a cluster to a new operator version. Returns `ApplyNow` if the
/// update starts or is already under way.
///
/// Clusters update one after another, in the order of the upgrade queue. Each cluster announces its
/// update in its status, so that the reconciles of the other clusters see the update. If this
/// cluster must wait, the result is `Wait(update)`, and `update.blocker` may say why.
pub(super) async fn try_start(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    plan: &ReconcilePlan,
    mut update: PendingUpgrade,
) -> Result<UpdateDecision, Error> {
    if plan.cluster.paused || plan.is_on_hold {
        return Ok(UpdateDecision::Wait(update));
    }
    // Do not start updating a hibernated cluster. It could not finish the update, and so would
    // block all other clusters in the queue.
    if plan.cluster.hibernated {
        update.blocker = Some(UpgradeBlocker::hibernated());
        return Ok(UpdateDecision::Wait(update));
    }

    // If an earlier reconcile has started an update, continue it. If the operator has been upgraded
    // again in the meantime, continue with the newer version, which may repair a failing update.
    // The exception is the manual policy, under which the newer version is treated as a new update.
    let is_manual = cluster.spec.updates.policy == UpdatePolicy::Manual;
    let may_continue = !is_manual || status::is_updating_to(cluster.status.as_ref(), &update.to);
    if is_updating(cluster) && may_continue {
        return Ok(UpdateDecision::ApplyNow);
    }

    // A forced update bypasses both the policy and the queue.
    let is_update_forced = is_forced(cluster, &update);
    if !is_update_forced {
        let updates = &cluster.spec.updates;
        let is_settled = plan.is_converged() && !plan.cluster.rollout.has_bad_settings;
        update.blocker = policy_blocker(updates, &update, is_settled, now().0);
        if update.blocker.is_some() {
            return Ok(UpdateDecision::Wait(update));
        }
    }

    // `fleet_cache` is the cached list of all clusters. Hold its lock until this cluster's status
    // announces the update, so that no two clusters start at the same time. A lock in this process
    // is enough, because only one replica of the operator is the leader.
    let namespace = cluster.namespace().unwrap_or_default();
    let name = cluster.name_any();
    let mut fleet_cache = context.fleet.lock().await;

    // Wait unless it is this cluster's turn in the queue.
    if !is_update_forced {
        update.blocker =
            find_queue_blocker(context, &mut fleet_cache, &namespace, &name, &update.to).await?;
        if update.blocker.is_some() {
            return Ok(UpdateDecision::Wait(update));
        }
    }

    // Announce the update in the cluster's status, so that the other clusters wait for it. The
    // cached list of clusters does not show the announcement, so clear that cache.
    let previous_status = cluster.status.as_ref();
    let generation = cluster.metadata.generation;
    let updating_status =
        status::with_update_started(previous_status, generation, &update.to, &now());
    write_status(context, cluster, previous_status, &updating_status).await?;
    *fleet_cache = None;
    tracing::info!(
        namespace,
        name,
        from = update.from,
        to = update.to,
        "update begins"
    );
    Ok(UpdateDecision::ApplyNow)
}

/// Returns why the cluster `namespace/name` must wait before it updates to `version`. Returns
/// `None` if it is this cluster's turn.
///
/// `fleet_cache` holds a list of all clusters, which may be outdated. The cached list is good
/// enough to decide that the cluster keeps waiting. Before an update is allowed to start, the
/// clusters are listed again.
async fn find_queue_blocker(
    context: &ReconcileContext,
    fleet_cache: &mut Option<(Instant, Arc<[UpgradeQueueEntry]>)>,
    namespace: &str,
    name: &str,
    version: &str,
) -> Result<Option<UpgradeBlocker>, Error> {
    if let Some((listed_at, cached_entries)) = fleet_cache.as_ref()
        && listed_at.elapsed() < context.fleet_cache_ttl
        && let Some(blocker) = queue_blocker(namespace, name, cached_entries)
    {
        return Ok(Some(blocker));
    }

    let entries = list_queue_entries(context, version).await?;
    let blocker = queue_blocker(namespace, name, &entries);
    *fleet_cache = Some((Instant::now(), entries));
    Ok(blocker)
}

/// Lists the clusters in all watched namespaces, and returns their entries in the queue for the
/// upgrade to `version`. Clusters that cannot be parsed are left out.
async fn list_queue_entries(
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

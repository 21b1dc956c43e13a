//! Deletes topics, consumer groups and users whose objects are gone.

use std::collections::{BTreeMap, BTreeSet};

use kube::ResourceExt;
use kube::runtime::events::EventType;
use operator_core::api::RocketCluster;
use operator_core::topics::tenants::TenantClaims;
use operator_core::topics::{
    DesiredMetadata, MetadataResourceKind, PlannedMetadataDeletion, accounts,
};

use super::cache::MetadataSetKey;
use super::{
    KubeMetadataResource, ListedMetadataResources, MetadataReconcileContext, list_resources,
};
use crate::controller::context::ReconcileContext;
use crate::controller::metadata_record::first_claims;
use crate::controller::reference;
use crate::error::Error;

/// Returns the `deletions` whose objects are really gone, according to fresh lists from the API
/// server. The cluster's namespace is listed, and so is the namespace of each tenant that claims
/// one of the names.
///
/// The deletions were planned from the objects in `planned_from`, which come from a watch that may
/// lag. If a list has a new or changed object that the plan has not seen, the deletion of its name
/// is dropped.
pub(super) async fn confirmed<K: KubeMetadataResource>(
    context: &ReconcileContext,
    key: &MetadataSetKey,
    planned_from: [&[DesiredMetadata]; 2],
    claims: &TenantClaims,
    mut deletions: Vec<PlannedMetadataDeletion>,
) -> Result<Vec<PlannedMetadataDeletion>, Error> {
    if deletions.is_empty() {
        return Ok(deletions);
    }

    let known_versions: BTreeSet<_> = planned_from
        .into_iter()
        .flatten()
        .map(|d| (&d.uid, d.generation))
        .collect();

    // Returns the RocketMQ names of the listed objects that the plan has not seen. Returns `None`,
    // which confirms no deletion, if an object cannot be identified and so could have any name.
    let unseen_names = |listed: ListedMetadataResources| {
        let unseen = listed
            .declared
            .iter()
            .filter(|object| !known_versions.contains(&(&object.uid, object.generation)));
        (!listed.some_unidentified).then(|| unseen.map(|object| object.name.clone()).collect())
    };

    // An account such as `billing@2` belongs to the object named by its first part.
    let is_gone = |planned: &PlannedMetadataDeletion, unseen: &Option<BTreeSet<String>>| {
        unseen
            .as_ref()
            .is_some_and(|names| !names.contains(accounts::split(&planned.name).0))
    };

    // Check all deletions against the cluster's own namespace.
    let unseen = unseen_names(list_resources::<K>(context, key, Some(&key.namespace)).await?);
    deletions.retain(|planned| is_gone(planned, &unseen));

    // Check the names that a tenant claims against that tenant's namespace too. If it is not
    // watched or cannot be listed, its deletions are not confirmed.
    let tenant_of = |planned: &PlannedMetadataDeletion| {
        claims
            .get(accounts::split(&planned.name).0)
            .map(|claim| &claim.namespace)
    };
    for namespace in BTreeSet::from_iter(deletions.iter().filter_map(tenant_of)) {
        let mut unseen = None;
        if context.namespaces.is_empty() || context.namespaces.contains(namespace) {
            match list_resources::<K>(context, key, Some(namespace)).await {
                Ok(listed) => unseen = unseen_names(listed),
                // One tenant's failure must not block the other tenants.
                Err(error) => {
                    tracing::warn!(namespace, %error, "cannot list the tenant's objects, so its deletions are postponed")
                }
            }
        }
        deletions
            .retain(|planned| tenant_of(planned) != Some(namespace) || is_gone(planned, &unseen));
    }
    Ok(deletions)
}

/// Whether a broker group that was removed still has volumes.
pub(super) async fn has_kept_volumes(
    context: &ReconcileContext,
    cluster: &RocketCluster,
) -> Result<bool, Error> {
    let claims = first_claims(context, cluster).await?;
    let is_removed = |group: i32| {
        let name = cluster.spec.broker.group_name(group);
        let mut groups = cluster.status.iter().flat_map(|s| &s.broker_groups);
        groups.all(|row| row.name != name)
    };
    Ok(claims.into_keys().any(is_removed))
}

/// Deletes a topic, consumer group or user whose object is gone, and publishes an event. Fails if
/// some broker group could not be queried, so that the deletion is tried again.
///
/// The brokers come before the name servers, because a broker that still has a topic would register
/// it again.
pub(super) async fn delete(
    shared: &MetadataReconcileContext,
    cluster: &RocketCluster,
    kind: MetadataResourceKind,
    deletion: &PlannedMetadataDeletion,
    masters: &BTreeMap<&str, Result<&str, String>>,
) -> anyhow::Result<()> {
    let name = &deletion.name;
    for broker in &deletion.brokers {
        if let Some(Ok(address)) = masters.get(broker.as_str()) {
            shared.brokers.delete(address, kind, name).await?;
        }
    }
    if !deletion.all_groups_answered {
        anyhow::bail!("not every broker group has a master that answers");
    }

    // No broker has the name any more, so its routes can be deleted.
    let name_servers = cluster
        .status
        .as_ref()
        .and_then(|status| status.name_servers.as_ref()?.nodes.as_deref());
    if let Some(servers) = name_servers {
        let object_name = cluster.name_any();
        let cluster_name = cluster.spec.cluster_name.as_ref().unwrap_or(&object_name);
        shared
            .brokers
            .delete_routes(servers, cluster_name, kind, name)
            .await?;
    }

    let note = format!(
        "deleted the {} {name}, because no object declares it any more",
        kind.noun()
    );
    tracing::info!(
        namespace = cluster.namespace(),
        note,
        "deleted from the brokers"
    );
    let cluster_ref = reference(cluster);
    shared
        .context
        .record_event(
            &cluster_ref,
            EventType::Normal,
            "Deleted",
            "Reconcile",
            &note,
        )
        .await;
    Ok(())
}

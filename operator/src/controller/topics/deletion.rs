//! Deletes topics, consumer groups and users from the brokers after their Kubernetes objects have
//! been deleted.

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

/// Returns those `deletions` whose Kubernetes objects are really gone.
///
/// The deletions were planned from the objects in `planned_from`, which come from a watch that may
/// lag. So this function lists the objects again from the API server. If it finds a new or changed
/// object that the plan has not seen, it drops the deletion of that object's RocketMQ name.
///
/// It lists the cluster's namespace, and the namespace of each tenant that claims a name in
/// `deletions`.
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
        .map(|object| (&object.uid, object.generation))
        .collect();

    // Returns the RocketMQ names of the listed objects that the plan has not seen. Returns `None`
    // if a listed object cannot be identified, because that object could have any name.
    let unseen_names = |listed: ListedMetadataResources| {
        let unseen = listed
            .declared
            .iter()
            .filter(|object| !known_versions.contains(&(&object.uid, object.generation)));
        (!listed.some_unidentified).then(|| unseen.map(|object| object.name.clone()).collect())
    };

    // A deletion is confirmed if the unseen names are known and do not include its name. A renewed
    // account such as `billing@2` is looked up under its user's name, `billing`.
    let is_confirmed = |planned: &PlannedMetadataDeletion, unseen: &Option<BTreeSet<String>>| {
        unseen
            .as_ref()
            .is_some_and(|names| !names.contains(accounts::split(&planned.name).0))
    };

    // Check all deletions against the cluster's own namespace.
    let unseen = unseen_names(list_resources::<K>(context, key, Some(&key.namespace)).await?);
    deletions.retain(|planned| is_confirmed(planned, &unseen));

    // If a tenant claims a name, check the deletion against the tenant's namespace too. If that
    // namespace is not watched or cannot be listed, `unseen` stays `None`, which confirms none of
    // the tenant's deletions.
    let tenant_namespace_of = |planned: &PlannedMetadataDeletion| {
        claims
            .get(accounts::split(&planned.name).0)
            .map(|claim| &claim.namespace)
    };
    for namespace in BTreeSet::from_iter(deletions.iter().filter_map(tenant_namespace_of)) {
        let mut unseen = None;
        let watches_all_namespaces = context.namespaces.is_empty();
        if watches_all_namespaces || context.namespaces.contains(namespace) {
            match list_resources::<K>(context, key, Some(namespace)).await {
                Ok(listed) => unseen = unseen_names(listed),
                // One tenant's failure must not block the other tenants.
                Err(error) => {
                    tracing::warn!(namespace, %error, "cannot list the tenant's objects, so its deletions are postponed")
                }
            }
        }
        deletions.retain(|planned| {
            tenant_namespace_of(planned) != Some(namespace) || is_confirmed(planned, &unseen)
        });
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

/// Deletes a topic, consumer group or user whose Kubernetes object is gone, and publishes an event.
/// Fails if some broker group could not be queried, so that the deletion is tried again.
///
/// `masters` has an entry for each broker group: the address of its master, or an error message.
///
/// The deletion is sent to the brokers before the name servers, because a broker that still has a
/// topic would register that topic again.
pub(super) async fn delete(
    shared: &MetadataReconcileContext,
    cluster: &RocketCluster,
    kind: MetadataResourceKind,
    deletion: &PlannedMetadataDeletion,
    masters: &BTreeMap<&str, Result<&str, String>>,
) -> anyhow::Result<()> {
    let name = &deletion.name;
    for broker_group in &deletion.brokers {
        if let Some(Ok(address)) = masters.get(broker_group.as_str()) {
            shared.brokers.delete(address, kind, name).await?;
        }
    }
    if !deletion.all_groups_answered {
        anyhow::bail!("not every broker group has a master that answers");
    }

    // The deletion has reached all brokers, so the routes can now be deleted from the name servers.
    let name_servers = cluster
        .status
        .as_ref()
        .and_then(|status| status.name_servers.as_ref()?.nodes.as_deref());
    if let Some(servers) = name_servers {
        let default_cluster_name = cluster.name_any();
        let cluster_name = cluster
            .spec
            .cluster_name
            .as_ref()
            .unwrap_or(&default_cluster_name);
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

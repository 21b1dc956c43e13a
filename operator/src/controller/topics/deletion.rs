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

/// Returns those `deletions` that are safe to carry out. A topic, group or user may be deleted from
/// the brokers only if no Kubernetes object declares its name any more.
///
/// `planned_from` holds the objects from which the deletions were planned, in two lists: the
/// admitted objects and the refused objects. Both lists come from a watch that may lag, so this
/// function lists the objects again from the API server. An object is *unseen* if its current
/// version is not in `planned_from`. A deletion is dropped if an unseen object may declare the name
/// to be deleted.
///
/// Objects may be in the cluster's namespace, or in the namespace of a tenant. `claims` says which
/// tenant owns a name.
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

    // `unseen_names` returns the names declared by objects that are new or have changed since the
    // plan was made. If the name or the cluster reference of an object is unreadable, that object
    // could declare any name. The result is then `Unknown`, which allows no deletion.
    let unseen_names = |listed: ListedMetadataResources| {
        if listed.has_unidentified_objects {
            return UnseenNames::Unknown;
        }
        let unseen_objects = listed
            .declared
            .iter()
            .filter(|object| !known_versions.contains(&(&object.uid, object.generation)));
        UnseenNames::Known(unseen_objects.map(|object| object.name.clone()).collect())
    };

    // Check all deletions against the cluster's own namespace.
    let unseen = unseen_names(list_resources::<K>(context, key, Some(&key.namespace)).await?);
    deletions.retain(|planned| unseen.allows(planned));

    // If a tenant claims a name, check the deletion against the tenant's namespace too.
    let tenant_namespace_of = |planned: &PlannedMetadataDeletion| {
        claims
            .get(declared_name(planned))
            .map(|claim| &claim.namespace)
    };
    for namespace in BTreeSet::from_iter(deletions.iter().filter_map(tenant_namespace_of)) {
        let unseen = match list_tenant_resources::<K>(context, key, namespace).await {
            Some(listed) => unseen_names(listed),
            // Without a listing, the tenant's deletions are postponed.
            None => UnseenNames::Unknown,
        };
        deletions.retain(|planned| {
            let belongs_to_this_tenant = tenant_namespace_of(planned) == Some(namespace);
            !belongs_to_this_tenant || unseen.allows(planned)
        });
    }
    Ok(deletions)
}

/// Lists the objects in a tenant's `namespace` that refer to the cluster in `key`. Returns `None`
/// if the namespace is not watched or cannot be listed. A failure is only logged, because one
/// tenant must not block the other tenants.
async fn list_tenant_resources<K: KubeMetadataResource>(
    context: &ReconcileContext,
    key: &MetadataSetKey,
    namespace: &str,
) -> Option<ListedMetadataResources> {
    let watches_all_namespaces = context.namespaces.is_empty();
    let is_watched = watches_all_namespaces
        || context
            .namespaces
            .iter()
            .any(|watched| watched == namespace);
    if !is_watched {
        return None;
    }

    match list_resources::<K>(context, key, Some(namespace)).await {
        Ok(listed) => Some(listed),
        Err(error) => {
            tracing::warn!(namespace, %error, "cannot list the tenant's objects, so its deletions are postponed");
            None
        }
    }
}

/// The RocketMQ names that are declared by a namespace's *unseen* objects. An object is unseen if
/// the planner did not see its current version, because the object is new or has changed.
enum UnseenNames {
    Known(BTreeSet<String>),
    /// The names are unknown. Either the namespace was not listed, or it has an unidentified
    /// object, which could declare any name.
    Unknown,
}

impl UnseenNames {
    /// Returns true if `deletion` is safe, because no unseen object can declare the name to be
    /// deleted.
    fn allows(&self, deletion: &PlannedMetadataDeletion) -> bool {
        match self {
            Self::Known(names) => !names.contains(declared_name(deletion)),
            Self::Unknown => false,
        }
    }
}

/// Returns the name that a Kubernetes object would use to declare the target of `deletion`. A
/// renewed account such as `billing@2` is declared under its user's name, `billing`.
fn declared_name(deletion: &PlannedMetadataDeletion) -> &str {
    let (name, _generation) = accounts::split(&deletion.name);
    name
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
/// The deletion is sent to the brokers before the name servers, because a broker that still has a
/// topic would register that topic again.
///
/// `deletion` lists the broker groups that were found to have the name. If some group did not
/// answer during planning, that list may be incomplete. This function then deletes from the listed
/// groups and fails, so that the deletion is tried again.
///
/// `masters` has an entry for each broker group: the address of its master, or an error message.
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

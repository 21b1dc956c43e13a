//! Deletes topics, consumer groups and users whose objects are gone.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;
use kube::api::ListParams;
use kube::runtime::events::EventType;
use operator_core::api::RocketCluster;
use operator_core::build::LABEL_CLUSTER;
use operator_core::names;
use operator_core::topics::{
    DesiredMetadata, MetadataResourceKind, PlannedMetadataDeletion, accounts,
};

use super::cache::MetadataSetKey;
use super::{KubeMetadataResource, MetadataReconcileContext, list_resources};
use crate::controller::context::ReconcileContext;
use crate::controller::{api, reference};
use crate::error::{Error, KubeResultExt};

/// The deletions that a new list from the API server confirms. `known` are the objects from which
/// they were planned; a watch may not have reported the latest ones yet.
pub(super) async fn confirmed<K: KubeMetadataResource>(
    context: &ReconcileContext,
    key: &MetadataSetKey,
    known: &[DesiredMetadata],
    mut deletions: Vec<PlannedMetadataDeletion>,
) -> Result<Vec<PlannedMetadataDeletion>, Error> {
    if deletions.is_empty() {
        return Ok(deletions);
    }
    let listed = list_resources::<K>(context, key).await?;
    let known: BTreeSet<_> = known.iter().map(|d| (&d.uid, d.generation)).collect();
    let claimed: BTreeSet<&str> = (listed.declared.iter())
        .filter(|object| !known.contains(&(&object.uid, object.generation)))
        .map(|object| &*object.name)
        .collect();
    // An object that cannot be read may be the one that is missed.
    deletions.retain(|planned| {
        !listed.some_unreadable && !claimed.contains(accounts::split(&planned.name).0)
    });
    Ok(deletions)
}

/// Whether a broker group that was removed still has volumes.
pub(super) async fn has_kept_volumes(
    context: &ReconcileContext,
    cluster: &RocketCluster,
) -> Result<bool, Error> {
    let api = api::<PersistentVolumeClaim>(context, cluster.namespace().as_deref());
    let of_cluster = format!("{LABEL_CLUSTER}={}", cluster.name_any());
    let claims = api
        .list_metadata(&ListParams::default().labels(&of_cluster))
        .await;
    let claims = claims.during(|| "list persistentvolumeclaims".to_owned())?;
    let brokers = cluster.status.iter().flat_map(|status| &status.brokers);
    let last = brokers
        .filter_map(|broker| names::group_of(&broker.pod))
        .max();
    Ok((claims.items.iter()).any(|claim| names::group_of(&claim.name_any()) > last))
}

/// Deletes what lost its object: in the brokers first, because a broker that still has a topic
/// registers it again.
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
    if !deletion.everywhere {
        anyhow::bail!("not every broker group has a master that answers");
    }
    let servers = cluster
        .status
        .as_ref()
        .and_then(|s| s.name_servers.as_ref());
    if let Some(servers) = servers.and_then(|servers| servers.nodes.as_deref()) {
        let own = cluster.name_any();
        let known_as = cluster.spec.cluster_name.as_ref().unwrap_or(&own);
        shared
            .brokers
            .delete_routes(servers, known_as, kind, name)
            .await?;
    }
    let note = format!(
        "deleted the {} {name}, because no object has it any more",
        kind.noun()
    );
    tracing::info!(namespace = cluster.namespace(), note, "deleted");
    let about = reference(cluster);
    shared
        .context
        .record_event(&about, EventType::Normal, "Deleted", "Reconcile", &note)
        .await;
    Ok(())
}

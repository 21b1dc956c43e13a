//! Deletes topics, consumer groups and users whose objects are gone, and keeps notes about them.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim};
use kube::api::{ListParams, Patch, PatchParams};
use kube::runtime::events::EventType;
use kube::{Resource, ResourceExt};
use operator_core::api::RocketCluster;
use operator_core::build::LABEL_CLUSTER;
use operator_core::names;
use operator_core::topics::{
    DesiredMetadata, MetadataResourceKind, PlannedMetadataDeletion, accounts,
};
use serde_json::json;

use super::cache::MetadataSetKey;
use super::{KubeMetadataResource, MetadataReconcileContext, list_resources};
use crate::controller::context::{FIELD_MANAGER, ReconcileContext};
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
    let groups = cluster.status.as_ref().map_or(0, |s| s.broker_groups.len());
    let is_removed = |group: i32| usize::try_from(group).is_ok_and(|group| group >= groups);
    Ok((claims.items.iter())
        .any(|claim| names::group_of(&claim.name_any()).is_some_and(is_removed)))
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

/// The names that are deleted when their objects are gone, in a ConfigMap of the RocketCluster.
pub(super) struct MetadataDeletionList {
    written: BTreeMap<String, String>,
    topics: BTreeSet<String>,
    groups: BTreeSet<String>,
    users: BTreeSet<String>,
}

const TOPICS: &str = "topics";
const GROUPS: &str = "consumerGroups";
const USERS: &str = "users";
/// The key with the uid of the RocketCluster for which the names were recorded.
const CLUSTER_UID: &str = "clusterUid";

/// Whether the names in a ConfigMap were recorded for this RocketCluster, not for an earlier one
/// of the same name. After a restore, a missing object may simply not have arrived yet.
fn is_recorded_for(map: &ConfigMap, cluster: &RocketCluster) -> bool {
    // Not the owner reference, which restore tools may rewrite.
    let uid = map.data.as_ref().and_then(|data| data.get(CLUSTER_UID));
    uid == cluster.metadata.uid.as_ref()
}

impl MetadataDeletionList {
    pub(super) async fn read(
        context: &ReconcileContext,
        cluster: &RocketCluster,
    ) -> Result<Self, Error> {
        let name = names::deletion_list(&cluster.name_any());
        let api = api::<ConfigMap>(context, cluster.namespace().as_deref());
        let found = api.get_opt(&name).await;
        let found = found.during(|| format!("read ConfigMap {name}"))?;
        let ours = |map: &ConfigMap| map.labels().get(LABEL_CLUSTER) == Some(&cluster.name_any());
        if found.as_ref().is_some_and(|map| !ours(map)) {
            let kind = "ConfigMap".to_owned();
            return Err(Error::Foreign { kind, name });
        }
        let written = found
            .filter(|map| is_recorded_for(map, cluster))
            .and_then(|map| map.data)
            .unwrap_or_default();
        let lines = |key: &str| {
            let text = written.get(key).map_or("", String::as_str);
            text.lines().map(str::to_owned).collect()
        };
        Ok(Self {
            topics: lines(TOPICS),
            groups: lines(GROUPS),
            users: lines(USERS),
            written,
        })
    }

    fn is_empty(&self) -> bool {
        self.topics.is_empty() && self.groups.is_empty() && self.users.is_empty()
    }

    pub(super) fn names_mut(&mut self, kind: MetadataResourceKind) -> &mut BTreeSet<String> {
        match kind {
            MetadataResourceKind::Topic => &mut self.topics,
            MetadataResourceKind::ConsumerGroup => &mut self.groups,
            MetadataResourceKind::User => &mut self.users,
        }
    }

    /// Removes and returns the names that are in `scope`, or all.
    pub(super) fn take(
        &mut self,
        kind: MetadataResourceKind,
        scope: Option<&BTreeSet<String>>,
    ) -> BTreeSet<String> {
        let names = self.names_mut(kind);
        match scope {
            Some(scope) => scope.iter().filter_map(|name| names.take(name)).collect(),
            None => std::mem::take(names),
        }
    }

    /// Writes them if they have changed.
    pub(super) async fn write(
        &mut self,
        context: &ReconcileContext,
        cluster: &RocketCluster,
    ) -> Result<(), Error> {
        let text = |names: &BTreeSet<String>| {
            let lines: Vec<&str> = names.iter().map(String::as_str).collect();
            lines.join("\n")
        };
        let all = [
            (TOPICS, &self.topics),
            (GROUPS, &self.groups),
            (USERS, &self.users),
        ];
        // Empty lists are written, too: server-side apply keeps keys that a restore tool owns.
        let data: BTreeMap<String, String> = all
            .into_iter()
            .map(|(key, names)| (key.to_owned(), text(names)))
            .chain(cluster.uid().map(|uid| (CLUSTER_UID.to_owned(), uid)))
            .collect();
        if data == self.written || self.is_empty() && self.written.is_empty() {
            return Ok(());
        }
        let name = names::deletion_list(&cluster.name_any());
        // Without the label of managed objects, the other controller does not take it for one of
        // its own.
        let map = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {
                "name": name,
                "labels": {LABEL_CLUSTER: cluster.name_any()},
                "ownerReferences": [cluster.controller_owner_ref(&())],
            },
            "data": data,
        });
        let params = PatchParams::apply(FIELD_MANAGER).force();
        let api = api::<ConfigMap>(context, cluster.namespace().as_deref());
        let applied = api.patch(&name, &params, &Patch::Apply(&map)).await;
        applied.during(|| format!("apply ConfigMap {name}"))?;
        self.written = data;
        Ok(())
    }
}

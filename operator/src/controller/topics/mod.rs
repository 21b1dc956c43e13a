//! The controller of topics, consumer groups and users: `RocketTopic`, `RocketConsumerGroup` and
//! `RocketUser`.
//!
//! One reconcile looks at all objects of one RocketCluster together, because the oldest of several
//! objects counts, and because a broker sends its whole table at once: read the objects and the
//! brokers → plan → note what is to be deleted with its object → change and delete → status. As in
//! the other controller, a reconcile uses nothing that an earlier one remembered.

mod users;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, StreamExt, future};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{ListParams, Patch, PatchParams};
use kube::core::{DeserializeGuard, NamespaceResourceScope};
use kube::runtime::controller::{Action, Config};
use kube::runtime::events::EventType;
use kube::runtime::reflector::ObjectRef;
use kube::runtime::watcher;
use kube::{Api, Resource, ResourceExt};
use operator_core::api::{
    BrokerStatusRole, MetadataResourceStatus, RocketCluster, RocketClusterStatus,
    RocketConsumerGroup, RocketTopic, RocketUser,
};
use operator_core::build::LABEL_CLUSTER;
use operator_core::names;
use operator_core::status::STALLED;
use operator_core::topics::{
    self, BrokerGroupMetadata, DesiredMetadata, MetadataCustomResource, MetadataReconcileBlocker,
    MetadataResourceKind, PlannedMetadataDeletion,
};
use operator_executor::metadata::{MetadataAdmin, apply_changes, read_group};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio_util::sync::CancellationToken;

pub(crate) use self::users::UserSecretCache;
use super::status::{now, patch};
use super::{
    DEBOUNCE, REQUEUE_INTERVAL, RESYNC_INTERVAL, RocketClusterParseResult,
    STALLED_REQUEUE_INTERVAL, api, new_controller, reference, retry, run_per_namespace,
};
use crate::controller::context::{FIELD_MANAGER, ReconcileContext};
use crate::error::{Error, KubeResultExt};

/// Time until the next reconcile of a cluster without topics and groups. A new object causes one at
/// once.
const EMPTY_RESYNC_INTERVAL: Duration = Duration::from_secs(1_800);
/// The same for a cluster whose only user is the first one. Its password may change in its Secret.
const INITIAL_USER_RESYNC_INTERVAL: Duration = Duration::from_secs(300);
/// Limit of deleted clusters whose remaining objects get their status at the same time.
const MISSING_CLUSTER_CONCURRENCY: usize = 8;

/// State that all reconciles of this controller share.
pub struct MetadataReconcileContext {
    pub context: Arc<ReconcileContext>,
    pub brokers: Arc<dyn MetadataAdmin>,
}

/// Reconciles the topics and consumer groups of these namespaces (all, if there are none in the
/// list) until `shutdown`.
pub async fn run(
    shared: Arc<MetadataReconcileContext>,
    namespaces: &[String],
    concurrency: u16,
    shutdown: CancellationToken,
) {
    let without_topics = &shared.context.without_topics;
    without_topics.watch_started();
    run_per_namespace(namespaces, |scope| {
        controller(shared.clone(), scope, concurrency, shutdown.clone())
    })
    .await;
    without_topics.watch_stopped();
}

async fn controller(
    shared: Arc<MetadataReconcileContext>,
    namespace: Option<&str>,
    concurrency: u16,
    shutdown: CancellationToken,
) {
    let context = shared.context.clone();
    let all = watcher::Config::default;
    let config = Config::default()
        .concurrency(concurrency)
        .debounce(DEBOUNCE);
    new_controller::<RocketClusterParseResult>(&context, namespace)
        .with_config(config)
        .watches(
            api::<DeserializeGuard<RocketTopic>>(&context, namespace),
            all(),
            cluster_of(&context),
        )
        .watches(
            api::<DeserializeGuard<RocketConsumerGroup>>(&context, namespace),
            all(),
            cluster_of(&context),
        )
        .watches(
            api::<DeserializeGuard<RocketUser>>(&context, namespace),
            all(),
            cluster_of(&context),
        )
        .graceful_shutdown_on(async move { shutdown.cancelled().await })
        .run(
            |cluster, shared| reconcile(cluster, shared).boxed(),
            error_policy,
            shared.clone(),
        )
        .for_each_concurrent(MISSING_CLUSTER_CONCURRENCY, |result| {
            let shared = shared.clone();
            async move {
                use kube::runtime::controller::Error;
                match result {
                    Err(Error::ObjectNotFound(cluster)) => {
                        let namespace = cluster.namespace.clone().unwrap_or_default();
                        let told = report_missing_cluster(&shared, &namespace, &cluster.name).await;
                        if let Err(error) = told {
                            tracing::warn!(namespace, cluster = cluster.name, %error, "status of topics not written");
                        }
                    }
                    // The error policy has already logged errors of reconciles.
                    Err(Error::ReconcilerFailed(..)) | Ok(_) => {}
                    Err(error) => tracing::warn!(%error, "watch"),
                }
            }
        })
        .await;
}

/// Finds the cluster to which a changed object belongs.
fn cluster_of<K>(
    context: &Arc<ReconcileContext>,
) -> impl Fn(DeserializeGuard<K>) -> Option<ObjectRef<RocketClusterParseResult>> + Send + Sync + 'static
where
    K: MetadataCustomResource + Resource<DynamicType = ()>,
{
    let context = context.clone();
    move |object| {
        let (cluster, namespace) = (object.0.as_ref().ok()?.cluster(), object.namespace()?);
        context.without_topics.invalidate(&namespace, cluster);
        Some(ObjectRef::new(cluster).within(&namespace))
    }
}

/// After a failure, the next reconcile of this object waits longer each time.
fn error_policy(
    object: Arc<RocketClusterParseResult>,
    error: &Error,
    shared: Arc<MetadataReconcileContext>,
) -> Action {
    let counted = backoff_key(&object.name_any());
    retry(
        &shared.context,
        &*object,
        &counted,
        "reconcile of topics",
        error,
    )
}

/// The name under which failures are counted. A slash is in no name of an object.
fn backoff_key(cluster: &str) -> String {
    format!("{cluster}/topics")
}

/// Reconciles all topics and consumer groups of one RocketCluster.
pub async fn reconcile(
    object: Arc<RocketClusterParseResult>,
    shared: Arc<MetadataReconcileContext>,
) -> Result<Action, Error> {
    // The operator reports an unreadable cluster in that cluster's own status.
    let Ok(cluster) = &object.0 else {
        return Ok(Action::requeue(RESYNC_INTERVAL));
    };
    let next = reconcile_metadata(cluster, &shared).await?;
    let (namespace, name) = (cluster.namespace().unwrap_or_default(), cluster.name_any());
    shared
        .context
        .reset_backoff(&namespace, &backoff_key(&name));
    Ok(Action::requeue(next))
}

async fn reconcile_metadata(
    cluster: &RocketCluster,
    shared: &MetadataReconcileContext,
) -> Result<Duration, Error> {
    // Objects whose cluster is gone get their status when the next reconcile does not find it.
    if cluster.metadata.deletion_timestamp.is_some() {
        return Ok(RESYNC_INTERVAL);
    }
    let (namespace, name) = (cluster.namespace().unwrap_or_default(), cluster.name_any());
    let context = &shared.context;
    let security = cluster.spec.security.as_ref();
    let has_users = security.is_some_and(|security| security.authentication.is_some());
    if !has_users && context.without_topics.get(&namespace, &name).is_some() {
        return Ok(EMPTY_RESYNC_INTERVAL);
    }
    let changes = context.without_topics.change_count(&namespace, &name);
    let (topics, groups, mut users, mut notes) = future::try_join4(
        list_resources::<RocketTopic>(context, &namespace, &name),
        list_resources::<RocketConsumerGroup>(context, &namespace, &name),
        list_resources::<RocketUser>(context, &namespace, &name),
        MetadataDeletionList::read(context, cluster),
    )
    .await?;
    let is_empty = [&topics, &groups, &users].iter().all(|all| all.is_empty()) && notes.is_empty();
    let held = blocked_reason(cluster);
    // The next change of the cluster's status causes another reconcile.
    if is_empty && (!has_users || held.is_some()) {
        context
            .without_topics
            .insert(&namespace, &name, changes, &());
        return Ok(EMPTY_RESYNC_INTERVAL);
    }
    if let Some(held) = held {
        report_blocked::<RocketTopic>(context, &namespace, &topics, &held).await?;
        report_blocked::<RocketConsumerGroup>(context, &namespace, &groups, &held).await?;
        report_blocked::<RocketUser>(context, &namespace, &users, &held).await?;
        return Ok(STALLED_REQUEUE_INTERVAL);
    }
    let client = context.clients.client(&namespace, &name);
    let needs_client = has_users || security.is_some_and(|security| security.tls.is_some());
    // The other controller reads the Secrets. After a start of the operator it may not have done so
    // yet.
    if client.is_none() && needs_client {
        return Ok(REQUEUE_INTERVAL);
    }
    let shared = &MetadataReconcileContext {
        context: Arc::clone(context),
        brokers: match client {
            Some(client) => shared.brokers.with_client(&client),
            None => Arc::clone(&shared.brokers),
        },
    };
    let mut settled = true;
    // Users come first: whoever waits for a topic may use it at once.
    if has_users {
        users::add_passwords(shared, cluster, &mut users).await?;
        settled &= reconcile_kind::<RocketUser>(shared, cluster, &users, &mut notes).await?;
    } else {
        let held = MetadataReconcileBlocker {
            reason: NO_USERS,
            message: format!(
                "the RocketCluster {name} has no users: it needs spec.security.authentication"
            ),
        };
        report_blocked::<RocketUser>(context, &namespace, &users, &held).await?;
    }
    settled &= reconcile_kind::<RocketTopic>(shared, cluster, &topics, &mut notes).await?
        & reconcile_kind::<RocketConsumerGroup>(shared, cluster, &groups, &mut notes).await?;
    Ok(match settled {
        true if is_empty => INITIAL_USER_RESYNC_INTERVAL,
        true => RESYNC_INTERVAL,
        false => STALLED_REQUEUE_INTERVAL,
    })
}

/// Writes to the status of all objects that nothing can be done. While a cluster is paused or
/// hibernated, a status that is up to date stays.
async fn report_blocked<K: KubeMetadataResource>(
    context: &ReconcileContext,
    namespace: &str,
    objects: &ListedMetadataResources,
    held: &MetadataReconcileBlocker,
) -> Result<(), Error> {
    for declaration in &objects.declared {
        let status = declaration.status.as_ref();
        let is_current =
            status.map(|status| status.observed_generation) == Some(declaration.generation);
        if !is_current || [NOT_READY, NO_USERS].contains(&held.reason) {
            let status = topics::blocked_status(declaration, held, &now());
            write_status::<K>(context, namespace, declaration, &status).await?;
        }
    }
    Ok(())
}

/// Objects of one kind that belong to a RocketCluster.
#[derive(Default)]
struct ListedMetadataResources {
    declared: Vec<DesiredMetadata>,
    /// What belongs to the cluster itself and has no object: its first user.
    of_cluster: Vec<DesiredMetadata>,
    /// Whether an object in the namespace cannot be read. It may belong to this cluster, so nothing
    /// may be deleted.
    some_unreadable: bool,
    /// The uids of all objects in the namespace that are not being deleted, of any cluster.
    live_uids: BTreeSet<String>,
}

impl ListedMetadataResources {
    fn is_empty(&self) -> bool {
        self.declared.is_empty() && !self.some_unreadable
    }
}

/// The list comes from the API server and not from a cache: what an old list does not have would be
/// deleted.
async fn list_resources<K>(
    context: &ReconcileContext,
    namespace: &str,
    cluster: &str,
) -> Result<ListedMetadataResources, Error>
where
    K: KubeMetadataResource,
{
    let api: Api<DeserializeGuard<K>> = Api::namespaced(context.client.clone(), namespace);
    let found = api.list(&ListParams::default()).await;
    let found = found.during(|| format!("list {}", K::plural(&())))?;
    let mut objects = ListedMetadataResources::default();
    for object in found.items {
        if object.meta().deletion_timestamp.is_none() {
            objects.live_uids.extend(object.uid());
        }
        match object.0 {
            Ok(declared) if declared.cluster() == cluster => {
                // Its topic goes as if the object were gone already.
                if declared.meta().deletion_timestamp.is_none() {
                    objects.declared.push(declared.declaration());
                }
            }
            Ok(_) => {}
            Err(invalid) => {
                let name = invalid.metadata.name.unwrap_or_default();
                tracing::warn!(namespace, kind = %K::kind(&()), name, error = invalid.error, "not readable");
                objects.some_unreadable = true;
            }
        }
    }
    Ok(objects)
}

trait KubeMetadataResource:
    MetadataCustomResource
    + Resource<DynamicType = (), Scope = NamespaceResourceScope>
    + Clone
    + Debug
    + Serialize
    + DeserializeOwned
    + Send
    + Sync
    + 'static
{
}
impl KubeMetadataResource for RocketTopic {}
impl KubeMetadataResource for RocketConsumerGroup {}
impl KubeMetadataResource for RocketUser {}

/// Reason of a condition: the cluster has no broker yet.
const NOT_READY: &str = "ClusterNotReady";
/// Reason of a condition: the cluster has no access control.
const NO_USERS: &str = "NoAuthentication";

/// Why nothing can be done for a cluster.
fn blocked_reason(cluster: &RocketCluster) -> Option<MetadataReconcileBlocker> {
    let name = cluster.name_any();
    let (reason, why) = if cluster.spec.paused {
        ("Paused", "is paused: the operator changes nothing")
    } else if cluster.spec.hibernated {
        ("Hibernated", "is hibernated: no broker runs")
    } else if cluster
        .status
        .iter()
        .all(|status| status.brokers.is_empty())
    {
        (NOT_READY, "has no broker yet")
    } else {
        return None;
    };
    Some(MetadataReconcileBlocker {
        reason,
        message: format!("the RocketCluster {name} {why}"),
    })
}

/// The address of the master of each broker group, or why there is none.
fn masters(status: &RocketClusterStatus) -> BTreeMap<&str, Result<&str, String>> {
    let mut masters = BTreeMap::new();
    for broker in &status.brokers {
        let master = masters
            .entry(broker.name.as_str())
            .or_insert_with(|| Err(format!("{} has no master that is ready", broker.name)));
        let leads = broker.role == Some(BrokerStatusRole::Master) && broker.ready;
        if let Some(address) = broker.address.as_deref().filter(|_| leads) {
            *master = Ok(address);
        }
    }
    masters
}

/// Reads, plans, changes and reports for one kind. Returns whether nothing is left to do.
async fn reconcile_kind<K: KubeMetadataResource>(
    shared: &MetadataReconcileContext,
    cluster: &RocketCluster,
    objects: &ListedMetadataResources,
    notes: &mut MetadataDeletionList,
) -> Result<bool, Error> {
    let (context, kind) = (&shared.context, K::KIND);
    let namespace = cluster.namespace().unwrap_or_default();
    let all: Vec<DesiredMetadata> = [&objects.declared[..], &objects.of_cluster].concat();
    let declared = &all;
    let noted = notes.names_mut(kind).clone();
    if declared.is_empty() && noted.is_empty() {
        return Ok(true);
    }
    let status = cluster.status.clone().unwrap_or_default();
    let masters = masters(&status);
    let names: BTreeSet<String> = declared.iter().map(|d| d.name.clone()).collect();
    let names: BTreeSet<String> = names.union(&noted).cloned().collect();
    let read = masters
        .iter()
        .map(|(name, master)| read_group(&*shared.brokers, kind, name, master, declared, &names));
    let mut brokers: Vec<BrokerGroupMetadata> = future::join_all(read).await;
    let leaving = status.scale_in.as_ref().map(|row| &row.group);
    for broker in &mut brokers {
        broker.leaves = leaving == Some(&broker.name);
    }
    topics::pin_ordered_topics(&mut brokers, &cluster.spec.broker.rebalance_topics);

    let plan = topics::plan(kind, declared, &brokers, &noted);
    // An object that cannot be read may be the one that is missed.
    let deletions = if objects.some_unreadable {
        &[][..]
    } else {
        &plan.deletions
    };
    notes.set(kind, plan.notes.clone());
    notes.write(context, cluster).await?;

    let failures = apply_changes(&*shared.brokers, kind, &namespace, &masters, &plan.changes).await;
    let mut settled = failures.is_empty();

    for deletion in deletions {
        match delete(shared, cluster, kind, deletion, &masters).await {
            Ok(()) => notes.remove(kind, &deletion.name),
            Err(why) => {
                settled = false;
                tracing::info!(namespace, name = deletion.name, %why, "not deleted yet");
            }
        }
    }
    notes.write(context, cluster).await?;

    for declaration in &objects.declared {
        let status = topics::status(kind, declaration, declared, &brokers, &failures, &now());
        settled &= status
            .conditions
            .iter()
            .any(|c| c.type_ == STALLED || c.status == "True" && c.type_ == "Ready");
        write_status::<K>(context, &namespace, declaration, &status).await?;
    }
    Ok(settled)
}

/// Deletes what lost its object: in the brokers first, because a broker that still has a topic
/// registers it again.
async fn delete(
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
        "deleted the {} {name}, because its object was deleted",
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

/// Writes the status of an object if it has changed, and an event when only the user can help.
async fn write_status<K: KubeMetadataResource>(
    context: &ReconcileContext,
    namespace: &str,
    declaration: &DesiredMetadata,
    status: &MetadataResourceStatus,
) -> Result<(), Error> {
    if declaration.status.as_ref() == Some(status) {
        return Ok(());
    }
    let name = &declaration.object;
    let Some(written) = patch::<K>(context, namespace, name, status).await? else {
        return Ok(());
    };
    let stalled = |status: &MetadataResourceStatus| {
        status
            .conditions
            .iter()
            .find(|c| c.type_ == STALLED)
            .map(|c| (c.reason.clone(), c.message.clone()))
    };
    if let Some((reason, message)) = stalled(status)
        && declaration.status.as_ref().and_then(stalled).is_none()
    {
        let about = reference(&written);
        context
            .record_event(&about, EventType::Warning, &reason, "Reconcile", &message)
            .await;
    }
    Ok(())
}

/// Reports to all objects of a RocketCluster that it does not exist.
async fn report_missing_cluster(
    shared: &MetadataReconcileContext,
    namespace: &str,
    cluster: &str,
) -> Result<(), Error> {
    let context = &shared.context;
    let held = MetadataReconcileBlocker {
        reason: "ClusterNotFound",
        message: format!("there is no RocketCluster {cluster} in this namespace"),
    };
    report_missing_for_kind::<RocketTopic>(context, namespace, cluster, &held).await?;
    report_missing_for_kind::<RocketConsumerGroup>(context, namespace, cluster, &held).await?;
    report_missing_for_kind::<RocketUser>(context, namespace, cluster, &held).await
}

async fn report_missing_for_kind<K: KubeMetadataResource>(
    context: &ReconcileContext,
    namespace: &str,
    cluster: &str,
    held: &MetadataReconcileBlocker,
) -> Result<(), Error> {
    for declaration in list_resources::<K>(context, namespace, cluster)
        .await?
        .declared
    {
        let status = topics::blocked_status(&declaration, held, &now());
        write_status::<K>(context, namespace, &declaration, &status).await?;
    }
    Ok(())
}

/// The names that are deleted when their objects are gone, in a ConfigMap of the RocketCluster.
struct MetadataDeletionList {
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
    // Restore tools may rewrite owner references. They count only where an older operator wrote
    // no uid.
    let uid = map
        .data
        .as_ref()
        .and_then(|data| data.get(CLUSTER_UID))
        .or_else(|| map.owner_references().first().map(|owner| &owner.uid));
    uid == cluster.metadata.uid.as_ref()
}

impl MetadataDeletionList {
    async fn read(context: &ReconcileContext, cluster: &RocketCluster) -> Result<Self, Error> {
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

    fn names_mut(&mut self, kind: MetadataResourceKind) -> &mut BTreeSet<String> {
        match kind {
            MetadataResourceKind::Topic => &mut self.topics,
            MetadataResourceKind::ConsumerGroup => &mut self.groups,
            MetadataResourceKind::User => &mut self.users,
        }
    }

    fn set(&mut self, kind: MetadataResourceKind, names: BTreeSet<String>) {
        *self.names_mut(kind) = names;
    }

    fn remove(&mut self, kind: MetadataResourceKind, name: &str) {
        self.names_mut(kind).remove(name);
    }

    /// Writes them if they have changed.
    async fn write(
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

#[cfg(test)]
mod tests;

//! The controller of topics, consumer groups and users: `RocketTopic`, `RocketConsumerGroup` and
//! `RocketUser`.
//!
//! One reconcile is about all objects of one RocketCluster, because the oldest of several objects
//! counts, and because brokers take many changes in one request: find the objects that need a look
//! → read the brokers → plan → record what the brokers cannot tell later → change and delete →
//! status. The objects come from watches (`cache.rs`), so a reconcile costs as much as has changed
//! (`pass.rs`). Those of tenants are in other namespaces than their cluster.

mod cache;
mod deletion;
mod pass;
mod users;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, Stream, StreamExt, future, stream};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{ListParams, ObjectMeta};
use kube::core::{NamespaceResourceScope, PartialObjectMeta};
use kube::runtime::controller::{Action, Config};
use kube::runtime::events::EventType;
use kube::runtime::reflector::ObjectRef;
use kube::runtime::{WatchStreamExt as _, watcher};
use kube::{Resource, ResourceExt};
use operator_core::api::{
    MetadataResourceStatus, RocketCluster, RocketClusterStatus, RocketConsumerGroup, RocketTopic,
    RocketUser,
};
use operator_core::build::{LABEL_CLUSTER, LABEL_MANAGED_BY};
use operator_core::status::{HIBERNATED, PAUSED};
use operator_core::topics::{
    self, CLUSTER_NOT_READABLE, DesiredMetadata, MetadataCustomResource, MetadataReconcileBlocker,
    tenants,
};
use operator_executor::metadata::MetadataAdmin;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

pub(crate) use self::cache::MetadataObjectCache;
use self::cache::{MetadataCacheWriter, MetadataSetKey};
use self::pass::MetadataPass;
pub(crate) use self::users::UserSecretCache;
use super::status::{now, patch};
use super::unreadable::{self, DeserializeGuard};
use super::{
    DEBOUNCE, REQUEUE_INTERVAL, RESYNC_INTERVAL, RocketClusterParseResult, api, new_controller,
    reference, retry,
};
use crate::controller::context::ReconcileContext;
use crate::error::{Error, KubeResultExt};

/// Time until the next reconcile of a cluster without topics and groups. A new object causes one at
/// once.
const EMPTY_RESYNC_INTERVAL: Duration = Duration::from_secs(1_800);
/// The same for a cluster whose only user is the first one. Its password may change in its Secret.
const INITIAL_USER_RESYNC_INTERVAL: Duration = Duration::from_secs(300);
/// Limit of deleted clusters whose remaining objects get their status at the same time.
const MISSING_CLUSTER_CONCURRENCY: usize = 8;
/// Limit of objects of one cluster whose status is written at the same time.
const STATUS_CONCURRENCY: usize = 16;
/// Objects in one response to a list request, which limits the memory for it.
const LIST_PAGE_SIZE: u32 = 500;
/// Limit of changes that wait for the controller of a namespace. Then their watches wait, too.
const INBOX_CAPACITY: usize = 1_024;

/// Where the controller of each namespace hears of changed objects of its clusters.
type ControllerInboxes = Arc<HashMap<String, mpsc::Sender<MetadataSetKey>>>;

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
    let mut senders = HashMap::new();
    let mut inboxes = Vec::new();
    for scope in scopes(namespaces) {
        let (sender, inbox) = mpsc::channel(INBOX_CAPACITY);
        senders.extend(scope.map(|namespace| (namespace.to_owned(), sender)));
        inboxes.push((scope, inbox));
    }
    let senders = Arc::new(senders);
    future::join_all(inboxes.into_iter().map(|(scope, inbox)| {
        let watches = [
            watch::<RocketTopic>(&shared.context, scope).boxed(),
            watch::<RocketConsumerGroup>(&shared.context, scope).boxed(),
            watch::<RocketUser>(&shared.context, scope).boxed(),
            watch_records(&shared.context, scope).boxed(),
        ];
        let changes = route(stream::select_all(watches), senders.clone(), inbox);
        controller(
            shared.clone(),
            scope,
            changes,
            concurrency,
            shutdown.clone(),
        )
    }))
    .await;
    shared.context.metadata.clear();
}

/// Each of these namespaces; `None` stands for all.
fn scopes(namespaces: &[String]) -> Vec<Option<&str>> {
    let named = namespaces.iter().map(|namespace| Some(namespace.as_str()));
    named.chain(namespaces.is_empty().then_some(None)).collect()
}

/// The changes for one controller, which knows only the clusters of its own namespace. Those that
/// its watches report go to the controller of their cluster, if there is one.
fn route(
    watched: impl Stream<Item = MetadataSetKey> + Send + 'static,
    inboxes: ControllerInboxes,
    mut inbox: mpsc::Receiver<MetadataSetKey>,
) -> impl Stream<Item = MetadataSetKey> + Send + 'static {
    let kept = watched.filter_map(move |key| {
        let target = inboxes.get(&key.namespace).cloned();
        async move {
            let Some(target) = target else {
                return Some(key);
            };
            // It is closed only at the end.
            target.send(key).await.ok();
            None
        }
    });
    stream::select(kept, stream::poll_fn(move |task| inbox.poll_recv(task)))
}

async fn controller(
    shared: Arc<MetadataReconcileContext>,
    namespace: Option<&str>,
    changes: impl Stream<Item = MetadataSetKey> + Send + 'static,
    concurrency: u16,
    shutdown: CancellationToken,
) {
    let context = shared.context.clone();
    let config = Config::default()
        .concurrency(concurrency)
        .debounce(DEBOUNCE);
    new_controller::<RocketClusterParseResult>(&context, namespace)
        .with_config(config)
        .reconcile_on(changes.map(|key| ObjectRef::new(&key.cluster).within(&key.namespace)))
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
                        let reported = report_missing_cluster(&shared, &namespace, &cluster.name).await;
                        if let Err(error) = reported {
                            tracing::warn!(namespace, cluster = cluster.name, %error, "cannot write the status of topics");
                        }
                    }
                    // The error policy has already logged errors of reconciles.
                    Err(Error::ReconcilerFailed(..)) | Ok(_) => {}
                    Err(error) => tracing::warn!(%error, "a watch failed, and is started again"),
                }
            }
        })
        .await;
}

/// Keeps the objects of a kind in the cache, and yields the clusters whose objects have changed.
fn watch<K: KubeMetadataResource>(
    context: &Arc<ReconcileContext>,
    namespace: Option<&str>,
) -> impl Stream<Item = MetadataSetKey> + Send + use<K> {
    let mut writer = MetadataCacheWriter::new(&context.metadata, K::KIND, namespace);
    let objects = api::<DeserializeGuard<K>>(context, namespace);
    let reporter = context.clone();
    let context = context.clone();
    watcher(objects, watcher::Config::default())
        .default_backoff()
        .then(move |event| report_unreadable(reporter.clone(), event))
        .flat_map(move |event| {
            stream::iter(match event {
                Ok(event) => writer.apply(&context.metadata, event),
                Err(error) => {
                    tracing::warn!(%error, "a watch failed, and is started again");
                    Vec::new()
                }
            })
        })
}

/// Yields the clusters whose record somebody has deleted. Only a pass over all objects makes it
/// again, and it must come before a broker loses its topics.
fn watch_records(
    context: &Arc<ReconcileContext>,
    namespace: Option<&str>,
) -> impl Stream<Item = MetadataSetKey> + Send + use<> {
    let maps = api::<PartialObjectMeta<ConfigMap>>(context, namespace);
    let records =
        watcher::Config::default().labels(&format!("{LABEL_CLUSTER},!{LABEL_MANAGED_BY}"));
    let context = context.clone();
    watcher(maps, records)
        .default_backoff()
        .filter_map(move |event| {
            future::ready(match event {
                Ok(watcher::Event::Delete(map)) => record_deleted(&context, &map.metadata),
                Ok(_) => None,
                Err(error) => {
                    tracing::warn!(%error, "a watch failed, and is started again");
                    None
                }
            })
        })
}

fn record_deleted(context: &ReconcileContext, map: &ObjectMeta) -> Option<MetadataSetKey> {
    let namespace = map.namespace.as_ref()?;
    let cluster = map.labels.as_ref()?.get(LABEL_CLUSTER)?;
    let keys = [
        set_key::<RocketTopic>(namespace, cluster),
        set_key::<RocketConsumerGroup>(namespace, cluster),
        set_key::<RocketUser>(namespace, cluster),
    ];
    for key in &keys {
        context.metadata.request_full_pass(key);
    }
    keys.into_iter().next()
}

/// No reconcile writes the status of an object that cannot be read: it may belong to no cluster.
async fn report_unreadable<K: KubeMetadataResource>(
    context: Arc<ReconcileContext>,
    event: watcher::Result<watcher::Event<DeserializeGuard<K>>>,
) -> watcher::Result<watcher::Event<DeserializeGuard<K>>> {
    if let Ok(watcher::Event::Apply(object) | watcher::Event::InitApply(object)) = &event {
        unreadable::report(&context, object).await;
    }
    event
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
    let namespace = object.namespace().unwrap_or_default();
    let name = object.name_any();
    let next = match &object.0 {
        Ok(cluster) => reconcile_metadata(cluster, blocked_reason(cluster), &shared).await?,
        // Its known fields are enough to tell its objects why they wait.
        Err(unreadable) => {
            let known = json!({"metadata": unreadable.metadata, "spec": unreadable.spec});
            let Ok(cluster) = serde_json::from_value(known) else {
                return Ok(Action::requeue(RESYNC_INTERVAL));
            };
            let blocker = MetadataReconcileBlocker {
                reason: CLUSTER_NOT_READABLE,
                message: format!(
                    "this operator cannot read the RocketCluster {name}: its status says why"
                ),
            };
            reconcile_metadata(&cluster, Some(blocker), &shared).await?
        }
    };
    shared
        .context
        .reset_backoff(&namespace, &backoff_key(&name));
    Ok(Action::requeue(next))
}

async fn reconcile_metadata(
    cluster: &RocketCluster,
    blocker: Option<MetadataReconcileBlocker>,
    shared: &MetadataReconcileContext,
) -> Result<Duration, Error> {
    // Objects whose cluster is gone get their status when the next reconcile does not find it.
    if cluster.metadata.deletion_timestamp.is_some() {
        return Ok(RESYNC_INTERVAL);
    }
    let namespace = cluster.namespace().unwrap_or_default();
    let name = cluster.name_any();
    let context = &shared.context;
    let security = cluster.spec.security.as_ref();
    let has_users = security.is_some_and(|security| security.authentication.is_some());
    let client = context.clients.client(&namespace, &name);
    let needs_client = has_users || security.is_some_and(|security| security.tls.is_some());
    // The other controller reads the Secrets. After a start of the operator it may not have done so
    // yet.
    if blocker.is_none() && client.is_none() && needs_client {
        return Ok(REQUEUE_INTERVAL);
    }
    let shared = &MetadataReconcileContext {
        context: Arc::clone(context),
        brokers: match client {
            Some(client) => shared.brokers.with_client(&client),
            None => Arc::clone(&shared.brokers),
        },
    };
    let no_users = (!has_users).then(|| MetadataReconcileBlocker {
        reason: "NoAuthentication",
        message: format!(
            "the RocketCluster {name} has no users: it needs spec.security.authentication"
        ),
    });
    let mut pass = MetadataPass::new(shared, cluster);
    let blocker = blocker.as_ref();
    // Users come first: whoever waits for a topic may use it at once.
    let users = pass
        .run::<RocketUser>(blocker.or(no_users.as_ref()))
        .await?;
    let topics = pass.run::<RocketTopic>(blocker).await?;
    let groups = pass.run::<RocketConsumerGroup>(blocker).await?;
    Ok(users.min(topics).min(groups))
}

/// Writes to the status of these objects that nothing can be done. While a cluster is paused or
/// hibernated, a status that is up to date stays. Returns what [`write_statuses`] does.
async fn report_blocked<K: KubeMetadataResource>(
    context: &ReconcileContext,
    key: &MetadataSetKey,
    objects: &[DesiredMetadata],
    held: &MetadataReconcileBlocker,
) -> Result<BTreeSet<String>, Error> {
    let mut statuses = Vec::new();
    let time = now();
    for object in objects {
        let is_settled = object.status.as_ref().is_some_and(|status| {
            status.observed_generation == object.generation
                && (status.is_ready() || status.stalled().is_some())
        });
        if !is_settled || !held.is_stopped_by_user() {
            statuses.push((object, topics::blocked_status(object, held, &time)));
        }
    }
    write_statuses::<K>(context, key, statuses).await
}

fn set_key<K: KubeMetadataResource>(namespace: &str, cluster: &str) -> MetadataSetKey {
    MetadataSetKey {
        kind: K::KIND,
        namespace: namespace.to_owned(),
        cluster: cluster.to_owned(),
    }
}

/// The objects with these names in RocketMQ, or all. Without a watch, all are listed.
async fn objects<K: KubeMetadataResource>(
    context: &ReconcileContext,
    key: &MetadataSetKey,
    names: Option<&BTreeSet<String>>,
) -> Result<Vec<DesiredMetadata>, Error> {
    if let Some(cached) = context.metadata.objects(key, names) {
        return Ok(cached);
    }
    let mut all = Vec::new();
    for scope in scopes(&context.namespaces) {
        all.extend(list_resources::<K>(context, key, scope).await?.declared);
    }
    Ok(all)
}

/// Objects of one kind that belong to a RocketCluster.
#[derive(Default)]
struct ListedMetadataResources {
    declared: Vec<DesiredMetadata>,
    /// Whether the cluster or the name of an object in the namespace cannot be read.
    some_unidentified: bool,
}

/// Asks the API server for the objects of a namespace, or of all, as they are now.
async fn list_resources<K: KubeMetadataResource>(
    context: &ReconcileContext,
    key: &MetadataSetKey,
    namespace: Option<&str>,
) -> Result<ListedMetadataResources, Error> {
    let api = api::<DeserializeGuard<K>>(context, namespace);
    let mut params = ListParams::default().limit(LIST_PAGE_SIZE);
    let mut listed = ListedMetadataResources::default();
    loop {
        let page = api.list(&params).await;
        let page = page.during(|| format!("list {}", K::plural(&())))?;
        for object in &page.items {
            let declared = cache::declared(object);
            if declared.is_none() && object.meta().deletion_timestamp.is_none() {
                let kind = K::KIND.resource();
                let name = object.name_any();
                tracing::warn!(
                    namespace,
                    kind,
                    name,
                    "cluster or name not readable: deletions wait"
                );
                listed.some_unidentified = true;
            }
            let own = declared.filter(|(set, _)| set == key);
            listed.declared.extend(own.map(|(_, declared)| declared));
        }
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(listed);
        }
    }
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

/// Why nothing can be done for a cluster.
fn blocked_reason(cluster: &RocketCluster) -> Option<MetadataReconcileBlocker> {
    let name = cluster.name_any();
    let (reason, why) = if cluster.spec.paused {
        (PAUSED, "is paused: the operator changes nothing")
    } else if cluster.spec.hibernated {
        (HIBERNATED, "is hibernated: no broker runs")
    } else if cluster
        .status
        .iter()
        .all(|status| status.broker_groups.is_empty())
    {
        ("ClusterNotReady", "has no broker yet")
    } else {
        return topics::tenants::blocker(cluster);
    };
    Some(MetadataReconcileBlocker {
        reason,
        message: format!("the RocketCluster {name} {why}"),
    })
}

/// The address of the master of each broker group, or why there is none.
fn masters(status: &RocketClusterStatus) -> BTreeMap<&str, Result<&str, String>> {
    let groups = status.broker_groups.iter();
    let masters = groups.map(|group| {
        let missing = || format!("{} has no master that is ready", group.name);
        let address = group.master_address.as_deref().ok_or_else(missing);
        (group.name.as_str(), address)
    });
    masters.collect()
}

/// Writes the statuses that have changed, several at a time. Returns the names in RocketMQ of
/// tenants' objects for which that has failed, because they must not hold up the others.
async fn write_statuses<K: KubeMetadataResource>(
    context: &ReconcileContext,
    key: &MetadataSetKey,
    mut statuses: Vec<(&DesiredMetadata, MetadataResourceStatus)>,
) -> Result<BTreeSet<String>, Error> {
    let mut failed = BTreeSet::new();
    statuses.retain(|(object, status)| {
        !object.is_placeholder && object.status.as_ref() != Some(status)
    });
    for chunk in statuses.chunks(STATUS_CONCURRENCY) {
        let mut writes = Vec::new();
        for (object, status) in chunk {
            writes.push(write_status::<K>(context, key, object, status));
        }
        // No write is dropped halfway, because the cache has its status already.
        for ((object, _), written) in chunk.iter().zip(future::join_all(writes).await) {
            match written {
                Err(error) if object.is_tenant => {
                    tracing::warn!(object.namespace, %error, "cannot write the status");
                    failed.insert(object.name.clone());
                }
                other => other?,
            }
        }
    }
    Ok(failed)
}

/// Writes the status of an object, and an event when only the user can help.
async fn write_status<K: KubeMetadataResource>(
    context: &ReconcileContext,
    key: &MetadataSetKey,
    object: &DesiredMetadata,
    status: &MetadataResourceStatus,
) -> Result<(), Error> {
    let cache = &context.metadata;
    let before = object.status.as_ref();
    // An object that has changed meanwhile gets its status from the next reconcile.
    if !cache.replace_status(key, object, before, Some(status)) {
        return Ok(());
    }
    let written = patch::<K>(context, &object.namespace, &object.object, status).await;
    if written.is_err() {
        cache.replace_status(key, object, Some(status), before);
    }
    if let Some(written) = written?
        && let Some(stalled) = status.stalled()
        && before.and_then(MetadataResourceStatus::stalled).is_none()
    {
        let about = reference(&written);
        let reason = &stalled.reason;
        let note = &stalled.message;
        context
            .record_event(&about, EventType::Warning, reason, "Reconcile", note)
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
    let key = set_key::<K>(namespace, cluster);
    // If the cluster comes back, all its objects get a look anyway.
    context.metadata.take_changes(&key);
    let declared = objects::<K>(context, &key, None).await?;
    let (others, own): (Vec<_>, Vec<_>) = declared.into_iter().partition(|d| d.is_tenant);
    report_blocked::<K>(
        context,
        &key,
        &others,
        &tenants::no_grant(namespace, cluster),
    )
    .await?;
    report_blocked::<K>(context, &key, &own, held)
        .await
        .map(drop)
}

#[cfg(test)]
mod tests;

//! The controller of topics, consumer groups and users: `RocketTopic`, `RocketConsumerGroup` and
//! `RocketUser`.
//!
//! One reconcile handles all objects of one RocketCluster together, for two reasons. If several
//! objects have the same name, only the oldest takes effect. And brokers accept many changes in one
//! request.
//!
//! A reconcile finds the objects to examine, reads the brokers, and makes a plan. Before it changes
//! the brokers, it records any information that it could not read back from them later. Then it
//! applies the changes and deletions, and writes the statuses.
//!
//! The objects come from watches (`cache.rs`), so the cost of a reconcile is proportional to what
//! has changed (`pass.rs`). The objects of tenants are in other namespaces than their cluster.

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

/// Time until the next reconcile of a cluster without topics and groups. A new object triggers a
/// reconcile immediately.
const EMPTY_RESYNC_INTERVAL: Duration = Duration::from_secs(1_800);
/// The time until the next reconcile of a cluster that has no topics, groups or users other than
/// its initial user. The reconcile picks up a changed password in that user's Secret.
const INITIAL_USER_RESYNC_INTERVAL: Duration = Duration::from_secs(300);
/// The maximum number of deleted clusters that are handled concurrently. Handling such a cluster
/// means writing the status of the objects that still refer to it.
const MISSING_CLUSTER_CONCURRENCY: usize = 8;
/// Maximum number of concurrent status writes for one cluster.
const STATUS_CONCURRENCY: usize = 16;
/// The maximum number of objects in one page of a list request. It bounds the memory that listing
/// needs.
const LIST_PAGE_SIZE: u32 = 500;
/// Maximum number of changes that are queued for the controller of a namespace. When its inbox is
/// full, the watches that send to it wait.
const INBOX_CAPACITY: usize = 1_024;

/// The inbox of each namespace's controller, by namespace. An inbox receives the changes to all
/// objects that refer to a cluster in that namespace.
type ControllerInboxes = Arc<HashMap<String, mpsc::Sender<MetadataSetKey>>>;

/// State that all reconciles of this controller share.
pub struct MetadataReconcileContext {
    pub context: Arc<ReconcileContext>,
    pub brokers: Arc<dyn MetadataAdmin>,
}

/// Reconciles the topics, consumer groups and users in `namespaces` until `shutdown` is cancelled.
/// An empty list means all namespaces.
pub async fn run(
    shared: Arc<MetadataReconcileContext>,
    namespaces: &[String],
    concurrency: u16,
    shutdown: CancellationToken,
) {
    // A *scope* is one namespace, or `None` for all namespaces. Each scope has its own controller.
    // But an object may refer to a cluster in another namespace. A change of such an object must
    // reach the controller of the cluster's namespace, so each controller has an inbox for
    // forwarded changes.
    let mut inbox_senders = HashMap::new();
    let mut inboxes = Vec::new();
    for scope in scopes(namespaces) {
        let (sender, inbox) = mpsc::channel(INBOX_CAPACITY);
        // Register the inbox under its namespace. A controller for all namespaces needs no entry:
        // it is the only controller, so nothing is forwarded to it.
        if let Some(namespace) = scope {
            inbox_senders.insert(namespace.to_owned(), sender);
        }
        inboxes.push((scope, inbox));
    }
    let inbox_senders = Arc::new(inbox_senders);

    // Run each scope's controller on the changes from its own watches and from its inbox.
    let controllers = inboxes.into_iter().map(|(scope, inbox)| {
        let watches = [
            watch::<RocketTopic>(&shared.context, scope).boxed(),
            watch::<RocketConsumerGroup>(&shared.context, scope).boxed(),
            watch::<RocketUser>(&shared.context, scope).boxed(),
            watch_records(&shared.context, scope).boxed(),
        ];
        let changes = route(stream::select_all(watches), inbox_senders.clone(), inbox);
        controller(
            shared.clone(),
            scope,
            changes,
            concurrency,
            shutdown.clone(),
        )
    });
    future::join_all(controllers).await;

    // The watches have ended, so nothing keeps the cached objects up to date any more.
    shared.context.metadata.clear();
}

/// Returns the scopes to watch: each of `namespaces`, or a single `None` for all namespaces if the
/// list is empty.
fn scopes(namespaces: &[String]) -> Vec<Option<&str>> {
    if namespaces.is_empty() {
        return vec![None];
    }
    namespaces
        .iter()
        .map(|namespace| Some(namespace.as_str()))
        .collect()
}

/// Returns the stream of changes for one controller. A controller knows only the clusters of its
/// own namespace, so changes for other namespaces are routed to other controllers.
///
/// Each change in `watched` is forwarded to the inbox of its cluster's namespace. If that namespace
/// has no inbox, the change is yielded directly. The stream also yields the changes that arrive in
/// `inbox`.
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
            // The inbox is closed only at shutdown.
            target.send(key).await.ok();
            None
        }
    });
    stream::select(kept, stream::poll_fn(move |task| inbox.poll_recv(task)))
}

/// Runs the controller of one namespace, or of all namespaces, until `shutdown` is cancelled.
///
/// The controller reconciles a RocketCluster when the RocketCluster changes, and when `changes`
/// reports a change of its topics, consumer groups or users.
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
                    // Topics, consumer groups or users refer to a cluster that does not exist. No
                    // reconcile runs for a missing cluster, so write their status here.
                    Err(Error::ObjectNotFound(cluster)) => {
                        let namespace = cluster.namespace.clone().unwrap_or_default();
                        let reported = report_missing_cluster(&shared, &namespace, &cluster.name).await;
                        if let Err(error) = reported {
                            tracing::warn!(namespace, cluster = cluster.name, %error, "cannot write the status of topics");
                        }
                    }
                    // The error policy has already logged errors of reconciles.
                    Err(Error::ReconcilerFailed(..)) | Ok(_) => {}
                    Err(error) => tracing::warn!(%error, "a watch failed and will be restarted"),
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
                    tracing::warn!(%error, "a watch failed and will be restarted");
                    Vec::new()
                }
            })
        })
}

/// Watches the ConfigMaps that hold the clusters' metadata records. When a record is deleted,
/// requests a full pass for its cluster and yields that cluster.
///
/// Only a full pass, which examines all objects, recreates the record. It should run at once,
/// because it rebuilds the record from the topics on the brokers, and a broker could lose those
/// topics in the meantime.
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
                    tracing::warn!(%error, "a watch failed and will be restarted");
                    None
                }
            })
        })
}

/// Handles the deletion of the metadata record `map`, by requesting a full pass over the cluster's
/// topics, groups and users. Returns the key for one of these kinds, which is enough to trigger the
/// cluster's reconcile.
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

/// If a watched object cannot be parsed, reports that in the object's status. The watch event is
/// passed on. The status is written here because the object may belong to no cluster, and then no
/// reconcile would handle it.
async fn report_unreadable<K: KubeMetadataResource>(
    context: Arc<ReconcileContext>,
    event: watcher::Result<watcher::Event<DeserializeGuard<K>>>,
) -> watcher::Result<watcher::Event<DeserializeGuard<K>>> {
    if let Ok(watcher::Event::Apply(object) | watcher::Event::InitApply(object)) = &event {
        unreadable::report(&context, object).await;
    }
    event
}

/// Requeues a cluster whose metadata reconcile has failed, with exponential backoff.
fn error_policy(
    object: Arc<RocketClusterParseResult>,
    error: &Error,
    shared: Arc<MetadataReconcileContext>,
) -> Action {
    let key = backoff_key(&object.name_any());
    retry(
        &shared.context,
        &*object,
        &key,
        "reconcile of topics",
        error,
    )
}

/// Returns the key under which the failed metadata reconciles of `cluster` are counted for the
/// backoff. The key cannot collide with an object name, because object names never contain a slash.
fn backoff_key(cluster: &str) -> String {
    format!("{cluster}/topics")
}

/// Reconciles all topics, consumer groups and users of one RocketCluster.
pub async fn reconcile(
    parse_result: Arc<RocketClusterParseResult>,
    shared: Arc<MetadataReconcileContext>,
) -> Result<Action, Error> {
    let namespace = parse_result.namespace().unwrap_or_default();
    let name = parse_result.name_any();

    let requeue_interval = match &parse_result.0 {
        Ok(cluster) => reconcile_metadata(cluster, blocked_reason(cluster), &shared).await?,
        // The RocketCluster failed strict parsing, so nothing is changed in the brokers. Its
        // topics, consumer groups and users only get a status that says why. That needs a
        // `RocketCluster` value, so parse again and ignore the unknown fields.
        Err(unreadable) => {
            let cluster_json = json!({"metadata": unreadable.metadata, "spec": unreadable.spec});
            let Ok(cluster) = serde_json::from_value(cluster_json) else {
                return Ok(Action::requeue(RESYNC_INTERVAL));
            };
            let blocker = MetadataReconcileBlocker {
                reason: CLUSTER_NOT_READABLE,
                message: format!(
                    "this operator cannot read the RocketCluster {name}: see its status for the reason"
                ),
            };
            reconcile_metadata(&cluster, Some(blocker), &shared).await?
        }
    };

    shared
        .context
        .reset_backoff(&namespace, &backoff_key(&name));
    Ok(Action::requeue(requeue_interval))
}

/// Reconciles the users, the topics and the consumer groups of a cluster, in one pass for each
/// kind. Returns the time until the next reconcile.
///
/// A `blocker` is a reason why nothing may be changed in the brokers. If there is one, the passes
/// only write that reason into each object's status.
async fn reconcile_metadata(
    cluster: &RocketCluster,
    blocker: Option<MetadataReconcileBlocker>,
    shared: &MetadataReconcileContext,
) -> Result<Duration, Error> {
    // Skip a cluster that is being deleted. Once it is gone, `report_missing_cluster` writes the
    // status of its objects.
    if cluster.metadata.deletion_timestamp.is_some() {
        return Ok(RESYNC_INTERVAL);
    }

    let namespace = cluster.namespace().unwrap_or_default();
    let name = cluster.name_any();
    let context = &shared.context;
    let security = cluster.spec.security.as_ref();
    let has_authentication = security.is_some_and(|security| security.authentication.is_some());
    let secure_client = context.clients.client(&namespace, &name);
    let needs_secure_client =
        has_authentication || security.is_some_and(|security| security.tls.is_some());

    // With authentication or TLS, the brokers can be reached only with a secure client, which the
    // RocketCluster controller creates from the cluster's Secrets. Just after the operator has
    // started, that client may not exist yet, so try again later.
    if blocker.is_none() && secure_client.is_none() && needs_secure_client {
        return Ok(REQUEUE_INTERVAL);
    }

    // From here on, talk to the brokers through the secure client, if there is one.
    let shared = &MetadataReconcileContext {
        context: Arc::clone(context),
        brokers: match secure_client {
            Some(secure_client) => shared.brokers.with_client(&secure_client),
            None => Arc::clone(&shared.brokers),
        },
    };

    // Users, unlike topics and consumer groups, are also blocked by a lack of authentication.
    let authentication_blocker = (!has_authentication).then(|| MetadataReconcileBlocker {
        reason: "NoAuthentication",
        message: format!(
            "the RocketCluster {name} has no users: it needs spec.security.authentication"
        ),
    });

    let mut pass = MetadataPass::new(shared, cluster);
    let blocker = blocker.as_ref();

    // Create users first. An application may start as soon as its topic is ready, and then needs
    // its user.
    let user_interval = pass
        .run::<RocketUser>(blocker.or(authentication_blocker.as_ref()))
        .await?;
    let topic_interval = pass.run::<RocketTopic>(blocker).await?;
    let group_interval = pass.run::<RocketConsumerGroup>(blocker).await?;
    Ok(user_interval.min(topic_interval).min(group_interval))
}

/// Reports `blocker` in the status of each of `objects`.
///
/// If the user has stopped the cluster, for example by pausing it, only objects with unfinished
/// work report the blocker. An object that is already `Ready` or `Stalled` for its current spec
/// waits for nothing from the brokers, so it keeps its status.
///
/// Returns the RocketMQ names of the tenants' objects whose status could not be written.
async fn report_blocked<K: KubeMetadataResource>(
    context: &ReconcileContext,
    key: &MetadataSetKey,
    objects: &[DesiredMetadata],
    blocker: &MetadataReconcileBlocker,
) -> Result<BTreeSet<String>, Error> {
    let mut statuses = Vec::new();
    let time = now();
    for object in objects {
        let is_settled = object.status.as_ref().is_some_and(|status| {
            status.observed_generation == object.generation
                && (status.is_ready() || status.stalled().is_some())
        });
        if !is_settled || !blocker.is_stopped_by_user() {
            statuses.push((object, topics::blocked_status(object, blocker, &time)));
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

/// Returns the objects with these RocketMQ names, or all objects if `names` is `None`. If there is
/// no watch to provide the objects, all of them are listed from the API server, regardless of
/// `names`.
async fn objects<K: KubeMetadataResource>(
    context: &ReconcileContext,
    key: &MetadataSetKey,
    names: Option<&BTreeSet<String>>,
) -> Result<Vec<DesiredMetadata>, Error> {
    if let Some(cached) = context.metadata.objects(key, names) {
        return Ok(cached);
    }
    let mut declarations = Vec::new();
    for scope in scopes(&context.namespaces) {
        declarations.extend(list_resources::<K>(context, key, scope).await?.declared);
    }
    Ok(declarations)
}

/// Objects of one kind that belong to a RocketCluster.
#[derive(Default)]
struct ListedMetadataResources {
    declared: Vec<DesiredMetadata>,
    /// Whether any listed object has a cluster reference or a name that cannot be read.
    has_unidentified_objects: bool,
}

/// Lists the objects of kind `K` that refer to the cluster in `key`. They are read from the API
/// server page by page, from `namespace` or, if that is `None`, from all namespaces.
async fn list_resources<K: KubeMetadataResource>(
    context: &ReconcileContext,
    key: &MetadataSetKey,
    namespace: Option<&str>,
) -> Result<ListedMetadataResources, Error> {
    let api = api::<DeserializeGuard<K>>(context, namespace);
    let mut params = ListParams::default().limit(LIST_PAGE_SIZE);
    let mut listed = ListedMetadataResources::default();

    loop {
        let page = api
            .list(&params)
            .await
            .during(|| format!("list {}", K::plural(&())))?;
        for object in &page.items {
            match cache::set_and_declaration(object) {
                Some((set_key, declaration)) if set_key == *key => {
                    listed.declared.push(declaration)
                }
                // The object belongs to another cluster.
                Some(_) => {}
                // The object is being deleted, and so counts as already gone.
                None if object.meta().deletion_timestamp.is_some() => {}
                // The object's cluster or name is unreadable. The object might then declare any
                // name, so no name may be deleted from the brokers for now.
                None => {
                    let kind = K::KIND.resource();
                    let name = object.name_any();
                    tracing::warn!(
                        namespace,
                        kind,
                        name,
                        "cannot read the object's cluster or name, so deletions are postponed"
                    );
                    listed.has_unidentified_objects = true;
                }
            }
        }

        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(listed);
        }
    }
}

/// A custom resource that declares a topic, consumer group or user.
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

/// Returns why the metadata of a cluster cannot be reconciled now, if there is such a reason.
fn blocked_reason(cluster: &RocketCluster) -> Option<MetadataReconcileBlocker> {
    let name = cluster.name_any();
    let (reason, explanation) = if cluster.spec.paused {
        (PAUSED, "is paused: the operator changes nothing")
    } else if cluster.spec.hibernated {
        (HIBERNATED, "is hibernated: no broker is running")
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
        message: format!("the RocketCluster {name} {explanation}"),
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

/// Writes the statuses that have changed, several at a time.
///
/// A failed write for a tenant's object must not block the other objects, so it does not make this
/// function fail. Instead, the function returns the RocketMQ names of these objects, so that the
/// caller can retry them.
async fn write_statuses<K: KubeMetadataResource>(
    context: &ReconcileContext,
    key: &MetadataSetKey,
    mut statuses: Vec<(&DesiredMetadata, MetadataResourceStatus)>,
) -> Result<BTreeSet<String>, Error> {
    let mut failed_names = BTreeSet::new();

    // Skip unchanged statuses. Skip placeholders too: a placeholder stands for an unreadable
    // object, and the watch that finds such an object writes its status.
    statuses.retain(|(object, status)| {
        !object.is_placeholder && object.status.as_ref() != Some(status)
    });

    for chunk in statuses.chunks(STATUS_CONCURRENCY) {
        let mut writes = Vec::new();
        for (object, status) in chunk {
            writes.push(write_status::<K>(context, key, object, status));
        }

        // Wait for all writes, even if one fails, instead of cancelling the others. Each write puts
        // its new status into the cache before the API request, and undoes that if the request
        // fails. A cancelled write could not undo it, so the cache might keep a status that was
        // never written.
        for ((object, _), result) in chunk.iter().zip(future::join_all(writes).await) {
            match result {
                Err(error) if object.is_tenant => {
                    tracing::warn!(object.namespace, %error, "cannot write the status");
                    failed_names.insert(object.name.clone());
                }
                other => other?,
            }
        }
    }
    Ok(failed_names)
}

/// Writes the status of an object, and publishes an event when the object becomes stalled.
async fn write_status<K: KubeMetadataResource>(
    context: &ReconcileContext,
    key: &MetadataSetKey,
    object: &DesiredMetadata,
    status: &MetadataResourceStatus,
) -> Result<(), Error> {
    let cache = &context.metadata;
    let old_status = object.status.as_ref();
    // Put the new status into the cache first, so that the watch event for this write is not seen
    // as a change. If the object has changed since it was read, the cache refuses the new status.
    // Then leave the write to the next reconcile.
    if !cache.replace_status(key, object, old_status, Some(status)) {
        return Ok(());
    }

    // Write the status to the API server. If that fails, put the old status back into the cache.
    let resource_name = &object.object;
    let result = patch::<K>(context, &object.namespace, resource_name, status).await;
    if result.is_err() {
        cache.replace_status(key, object, Some(status), old_status);
    }

    // The result is `Ok(None)` if the object has been deleted.
    let Some(updated_object) = result? else {
        return Ok(());
    };

    let was_stalled = old_status.is_some_and(|status| status.stalled().is_some());
    if !was_stalled && let Some(stalled) = status.stalled() {
        let object_ref = reference(&updated_object);
        let reason = &stalled.reason;
        let note = &stalled.message;
        context
            .record_event(&object_ref, EventType::Warning, reason, "Reconcile", note)
            .await;
    }
    Ok(())
}

/// Reports a missing RocketCluster in the status of every object that refers to it.
async fn report_missing_cluster(
    shared: &MetadataReconcileContext,
    namespace: &str,
    cluster: &str,
) -> Result<(), Error> {
    let context = &shared.context;
    let blocker = MetadataReconcileBlocker {
        reason: "ClusterNotFound",
        message: format!("there is no RocketCluster {cluster} in this namespace"),
    };
    report_missing_for_kind::<RocketTopic>(context, namespace, cluster, &blocker).await?;
    report_missing_for_kind::<RocketConsumerGroup>(context, namespace, cluster, &blocker).await?;
    report_missing_for_kind::<RocketUser>(context, namespace, cluster, &blocker).await
}

async fn report_missing_for_kind<K: KubeMetadataResource>(
    context: &ReconcileContext,
    namespace: &str,
    cluster: &str,
    blocker: &MetadataReconcileBlocker,
) -> Result<(), Error> {
    let key = set_key::<K>(namespace, cluster);
    // Discard the cluster's pending object changes. If the cluster is recreated, all its objects
    // are examined anyway.
    context.metadata.take_changes(&key);
    let declared = objects::<K>(context, &key, None).await?;
    let (tenant_objects, local_objects): (Vec<_>, Vec<_>) =
        declared.into_iter().partition(|d| d.is_tenant);

    // Tenants must not learn whether the cluster exists. Their objects get the same status as if
    // the cluster existed but had no grant for them.
    report_blocked::<K>(
        context,
        &key,
        &tenant_objects,
        &tenants::no_grant(namespace, cluster),
    )
    .await?;
    report_blocked::<K>(context, &key, &local_objects, blocker)
        .await
        .map(drop)
}

#[cfg(test)]
mod tests;

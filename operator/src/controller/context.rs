//! State that all reconciles share.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::ObjectReference;
use kube::Client;
use kube::runtime::events::{Event, EventType, Recorder, Reporter};
use operator_core::upgrade_queue::UpgradeQueueEntry;
use operator_core::validate::OperatorDefaults;
use operator_executor::ClusterAdmin;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::controller::election_watch::ElectionWatcher;
use crate::controller::secrets::{AdminClientCache, BrokerPasswordCache};
use crate::controller::snapshot::CompressedClusterSnapshot;
use crate::controller::snapshot_cache::ClusterSnapshotCache;
use crate::controller::topics::{MetadataObjectCache, UserSecretCache};
use crate::controller::zones::NodeZoneCache;
use crate::metrics::OperatorMetrics;

/// The name under which the operator appears to the API server, both as field manager and as the
/// sender of events.
pub const FIELD_MANAGER: &str = "rocketcluster-operator";

/// The pause before the next reconcile after an object's first failure.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
/// Longest pause after repeated failures.
const MAX_BACKOFF: Duration = Duration::from_secs(120);
/// How long the list of all clusters is cached. The reconciles of clusters that are waiting for
/// their turn to be updated use the cached list.
const FLEET_CACHE_TTL: Duration = Duration::from_secs(5);
/// The default limit on how many clusters' reconciles may use the API server at the same time.
const CONCURRENCY: usize = 8;
/// Maximum length of an event's note.
const MAX_NOTE_CHARS: usize = 1_000;

/// State that all reconciles share. The operator's decisions do not depend on this state, so losing
/// it at any time is harmless.
pub struct ReconcileContext {
    pub client: Client,
    pub defaults: OperatorDefaults,
    pub admin: Arc<dyn ClusterAdmin>,
    pub metrics: Arc<OperatorMetrics>,
    /// The namespaces whose RocketClusters are reconciled. An empty list means all of them.
    pub(crate) namespaces: Vec<String>,
    /// The most recent list of all clusters, which forms the upgrade queue, and the time at which
    /// the list was read.
    ///
    /// A reconcile takes this lock before it checks whether its cluster is next in the queue, and
    /// holds the lock until the cluster's status announces the update.
    pub(crate) fleet: tokio::sync::Mutex<Option<(Instant, Arc<[UpgradeQueueEntry]>)>>,
    /// How long the list in [`Self::fleet`] is reused for clusters that are waiting for their turn
    /// to be updated.
    pub(crate) fleet_cache_ttl: Duration,
    pub(crate) applied: ServerSideApplyCache,
    /// The cached Kubernetes objects of each cluster.
    pub(crate) snapshots: ClusterSnapshotCache<CompressedClusterSnapshot>,
    /// The topics, consumer groups and users of each cluster.
    pub(crate) metadata: MetadataObjectCache,
    pub(crate) clients: AdminClientCache,
    pub(crate) broker_passwords: BrokerPasswordCache,
    pub(crate) passwords: UserSecretCache,
    pub(crate) elections: ElectionWatcher,
    pub(crate) zones: NodeZoneCache,
    /// Limits how many clusters' reconciles use the API server at the same time. A reconcile holds
    /// no permit while it only waits for the cluster's own servers, so it does not delay other
    /// reconciles.
    api_permits: Semaphore,
    reporter: Reporter,
    /// The number of consecutive failed reconciles of each object, by namespace and name.
    failures: Mutex<HashMap<(String, String), u32>>,
}

impl ReconcileContext {
    /// Creates the context with empty caches.
    ///
    /// `instance` identifies this operator process in the Kubernetes events that it reports.
    /// `namespaces` are the namespaces to reconcile; an empty list means all of them.
    pub fn new(
        client: Client,
        defaults: OperatorDefaults,
        admin: Arc<dyn ClusterAdmin>,
        metrics: Arc<OperatorMetrics>,
        instance: Option<String>,
        namespaces: Vec<String>,
    ) -> Self {
        let reporter = Reporter {
            controller: FIELD_MANAGER.to_owned(),
            instance,
        };
        Self {
            client,
            defaults,
            admin,
            metrics,
            namespaces,
            fleet: tokio::sync::Mutex::default(),
            fleet_cache_ttl: FLEET_CACHE_TTL,
            applied: ServerSideApplyCache::default(),
            snapshots: ClusterSnapshotCache::default(),
            metadata: MetadataObjectCache::default(),
            clients: AdminClientCache::default(),
            broker_passwords: BrokerPasswordCache::default(),
            passwords: UserSecretCache::default(),
            elections: ElectionWatcher::default(),
            zones: NodeZoneCache::default(),
            api_permits: Semaphore::new(CONCURRENCY),
            reporter,
            failures: Mutex::default(),
        }
    }

    /// Sets how many clusters' reconciles may use the API server at the same time.
    #[must_use]
    pub fn with_concurrency(self, concurrency: u16) -> Self {
        Self {
            api_permits: Semaphore::new(concurrency.into()),
            ..self
        }
    }

    /// Waits for a permit that allows the reconcile of one cluster to use the API server.
    pub(crate) async fn acquire_permit(&self) -> Option<SemaphorePermit<'_>> {
        // This cannot fail, because the semaphore is never closed.
        self.api_permits.acquire().await.ok()
    }

    /// Publishes a Kubernetes event about an object. A failure is only logged.
    pub(crate) async fn record_event(
        &self,
        about: &ObjectReference,
        type_: EventType,
        reason: &str,
        action: &str,
        note: &str,
    ) {
        let event = Event {
            type_,
            reason: reason.to_owned(),
            note: Some(note.chars().take(MAX_NOTE_CHARS).collect()),
            action: action.to_owned(),
            secondary: None,
        };

        // Use a new recorder for each event. A shared recorder would combine events with the same
        // reason, and would keep only the note of the first event. There are no repeated events to
        // combine anyway, because callers publish an event only when something has changed.
        let recorder = Recorder::new(self.client.clone(), self.reporter.clone());
        if let Err(error) = recorder.publish(&event, about).await {
            tracing::debug!(%error, reason, "event not written");
        }
    }

    /// Counts one more failure of an object, and returns the pause before its next reconcile.
    pub(crate) fn next_backoff(&self, namespace: &str, name: &str) -> Duration {
        let Ok(mut failures) = self.failures.lock() else {
            return MAX_BACKOFF;
        };
        let count = failures
            .entry((namespace.to_owned(), name.to_owned()))
            .or_insert(0);
        *count = count.saturating_add(1);
        INITIAL_BACKOFF
            .saturating_mul(1 << (*count - 1).min(16))
            .min(MAX_BACKOFF)
    }

    /// Forgets the failures of an object that was reconciled or deleted.
    pub(crate) fn reset_backoff(&self, namespace: &str, name: &str) {
        if let Ok(mut failures) = self.failures.lock() {
            failures.remove(&(namespace.to_owned(), name.to_owned()));
        }
    }
}

/// Remembers what was last applied for each Kubernetes object, and the object's resulting resource
/// version. With this cache, reconciling an unchanged cluster needs no writes.
#[derive(Default)]
pub(crate) struct ServerSideApplyCache(Mutex<HashMap<KubeObjectKey, LastAppliedKubeObject>>);

/// The namespace, kind and name of an object.
pub(crate) type KubeObjectKey = (String, &'static str, String);

struct LastAppliedKubeObject {
    /// Hash of the serialized object that the operator sent in the apply.
    text_hash: u64,
    resource_version: String,
}

fn hash(text: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    text.hash(&mut hasher);
    hasher.finish()
}

/// Maximum number of cached objects. When it is reached, the cache is cleared, and all objects are
/// applied once more.
const MAX_CACHE_ENTRIES: usize = 100_000;

impl ServerSideApplyCache {
    /// Whether the object was last applied with exactly this text, and has not changed since.
    /// `live_version` is the version that the object has now.
    pub(crate) fn is_current(
        &self,
        key: &KubeObjectKey,
        text: &str,
        live_version: Option<&str>,
    ) -> bool {
        let Ok(entries) = self.0.lock() else {
            return false;
        };
        entries.get(key).is_some_and(|entry| {
            entry.text_hash == hash(text) && live_version == Some(entry.resource_version.as_str())
        })
    }

    pub(crate) fn insert(&self, key: KubeObjectKey, text: &str, resource_version: Option<String>) {
        let Ok(mut entries) = self.0.lock() else {
            return;
        };
        if entries.len() >= MAX_CACHE_ENTRIES {
            entries.clear();
        }
        match resource_version {
            Some(resource_version) => entries.insert(
                key,
                LastAppliedKubeObject {
                    text_hash: hash(text),
                    resource_version,
                },
            ),
            None => entries.remove(&key),
        };
    }

    pub(crate) fn invalidate(&self, key: &KubeObjectKey) {
        if let Ok(mut entries) = self.0.lock() {
            entries.remove(key);
        }
    }
}

//! Caches the last snapshot of each cluster, so that an unchanged cluster costs no API requests.
//!
//! Watches report every change to a cluster's objects, and [`ClusterSnapshotCache::invalidate`]
//! then drops that cluster's snapshot. Changes are never made on the basis of a cached snapshot. If
//! a plan would change anything, the objects are read again, and the plan is recomputed from them.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;

/// The maximum age of a cached snapshot. After this time, the cluster's objects are read again even
/// if no change was reported. This is needed because a watch can miss a deletion: after an
/// interruption, the watch reports only the objects that still exist.
pub(super) const MAX_AGE: Duration = Duration::from_secs(1_200);
/// Maximum number of cached clusters. When it is reached, the whole cache is cleared.
const MAX_CLUSTERS: usize = 10_000;

/// The namespace and the name of a cluster.
type ClusterKey = (String, String);

struct ClusterSnapshotCacheEntry<T> {
    /// The number of changes that watches have reported for the cluster.
    changes: u64,
    /// The cached snapshot, and when it was stored.
    snapshot: Option<(Instant, Arc<T>)>,
}

impl<T> Default for ClusterSnapshotCacheEntry<T> {
    fn default() -> Self {
        Self {
            changes: 0,
            snapshot: None,
        }
    }
}

pub(crate) struct ClusterSnapshotCache<T> {
    /// Whether watches are running. Without them nothing is cached.
    has_watches: AtomicBool,
    clusters: Mutex<HashMap<ClusterKey, ClusterSnapshotCacheEntry<T>>>,
}

impl<T> Default for ClusterSnapshotCache<T> {
    fn default() -> Self {
        Self {
            has_watches: AtomicBool::new(false),
            clusters: Mutex::default(),
        }
    }
}

impl<T: Clone> ClusterSnapshotCache<T> {
    /// Enables the cache, because watches report changes from now on.
    pub(crate) fn watch_started(&self) {
        self.clear();
        self.has_watches.store(true, Ordering::Relaxed);
    }

    /// Disables and clears the cache, because changes are no longer reported.
    pub(crate) fn watch_stopped(&self) {
        self.has_watches.store(false, Ordering::Relaxed);
        self.clear();
    }

    fn clear(&self) {
        if let Ok(mut clusters) = self.clusters.lock() {
            clusters.clear();
        }
    }

    /// Drops the snapshot of a cluster, because one of its objects has changed.
    pub(crate) fn invalidate(&self, namespace: &str, name: &str) {
        if let Ok(mut clusters) = self.clusters.lock() {
            if clusters.len() >= MAX_CLUSTERS {
                clusters.clear();
            }
            let key = (namespace.to_owned(), name.to_owned());
            let entry = clusters.entry(key).or_default();
            entry.changes += 1;
            entry.snapshot = None;
        }
    }

    /// Returns the cached snapshot of a cluster, unless it was invalidated or has expired.
    pub(super) fn get(&self, namespace: &str, name: &str) -> Option<Arc<T>> {
        let clusters = self.clusters.lock().ok()?;
        let entry = clusters.get(&(namespace.to_owned(), name.to_owned()))?;
        let (stored_at, snapshot) = entry.snapshot.as_ref()?;
        (stored_at.elapsed() < MAX_AGE).then(|| Arc::clone(snapshot))
    }

    /// Modifies the cached snapshot of a cluster with `edit`, unless it was invalidated.
    pub(super) fn modify(&self, namespace: &str, name: &str, edit: impl FnOnce(&mut T)) {
        if let Ok(mut clusters) = self.clusters.lock()
            && let Some(entry) = clusters.get_mut(&(namespace.to_owned(), name.to_owned()))
            && let Some((_, snapshot)) = &mut entry.snapshot
        {
            edit(Arc::make_mut(snapshot));
        }
    }

    /// Returns the age of the cached snapshot of a cluster, unless it was invalidated.
    pub(super) fn age(&self, namespace: &str, name: &str) -> Option<Duration> {
        let clusters = self.clusters.lock().ok()?;
        let entry = clusters.get(&(namespace.to_owned(), name.to_owned()))?;
        entry
            .snapshot
            .as_ref()
            .map(|(stored_at, _)| stored_at.elapsed())
    }

    /// Returns the number of changes reported for a cluster, or `None` without watches. Call this
    /// before reading the objects, and pass the result to [`Self::insert`].
    pub(super) fn change_count(&self, namespace: &str, name: &str) -> Option<u64> {
        let mut clusters = self.clusters.lock().ok()?;
        let key = (namespace.to_owned(), name.to_owned());
        let has_watches = self.has_watches.load(Ordering::Relaxed);
        has_watches.then(|| clusters.entry(key).or_default().changes)
    }

    /// Caches a snapshot of a cluster. `changes` is the value that [`Self::change_count`] returned
    /// before the cluster's objects were read. If an object has changed since then, the snapshot is
    /// not cached.
    pub(super) fn insert(&self, namespace: &str, name: &str, changes: Option<u64>, snapshot: &T) {
        let Ok(mut clusters) = self.clusters.lock() else {
            return;
        };
        let key = (namespace.to_owned(), name.to_owned());
        if let Some(entry) = clusters.get_mut(&key)
            && Some(entry.changes) == changes
        {
            entry.snapshot = Some((Instant::now(), Arc::new(snapshot.clone())));
        }
    }
}

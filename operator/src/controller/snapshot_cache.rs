//! Remembers what was read last of each cluster, so that an unchanged cluster costs no requests.
//!
//! Watches report every change of these objects, and [`ClusterSnapshotCache::invalidate`] then
//! forgets them. A plan that wants to change anything is never based on what is remembered here: it
//! is made again from a new read.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;

/// After this time the objects are read again, in case a watch was interrupted when the last object
/// of a kind was deleted.
pub(super) const MAX_AGE: Duration = Duration::from_secs(1_200);
/// Limit of remembered clusters. When it is reached, all are forgotten.
const MAX_CLUSTERS: usize = 10_000;

/// Namespace and name.
type ClusterKey = (String, String);

struct ClusterSnapshotCacheEntry<T> {
    /// The number of reported changes.
    changes: u64,
    seen: Option<(Instant, Arc<T>)>,
}

impl<T> Default for ClusterSnapshotCacheEntry<T> {
    fn default() -> Self {
        Self {
            changes: 0,
            seen: None,
        }
    }
}

pub(crate) struct ClusterSnapshotCache<T> {
    /// Without watches nothing is remembered.
    watches: AtomicBool,
    clusters: Mutex<HashMap<ClusterKey, ClusterSnapshotCacheEntry<T>>>,
}

impl<T> Default for ClusterSnapshotCache<T> {
    fn default() -> Self {
        Self {
            watches: AtomicBool::new(false),
            clusters: Mutex::default(),
        }
    }
}

impl<T: Clone> ClusterSnapshotCache<T> {
    /// Changes are reported from now on.
    pub(crate) fn watch_started(&self) {
        self.clear();
        self.watches.store(true, Ordering::Relaxed);
    }

    /// Changes are not reported any more.
    pub(crate) fn watch_stopped(&self) {
        self.watches.store(false, Ordering::Relaxed);
        self.clear();
    }

    fn clear(&self) {
        if let Ok(mut clusters) = self.clusters.lock() {
            clusters.clear();
        }
    }

    /// An object of this cluster has changed.
    pub(crate) fn invalidate(&self, namespace: &str, name: &str) {
        if let Ok(mut clusters) = self.clusters.lock() {
            if clusters.len() >= MAX_CLUSTERS {
                clusters.clear();
            }
            let key = (namespace.to_owned(), name.to_owned());
            let entry = clusters.entry(key).or_default();
            entry.changes += 1;
            entry.seen = None;
        }
    }

    /// What was read last, if nothing has changed since.
    pub(super) fn get(&self, namespace: &str, name: &str) -> Option<Arc<T>> {
        let clusters = self.clusters.lock().ok()?;
        let entry = clusters.get(&(namespace.to_owned(), name.to_owned()))?;
        let (at, seen) = entry.seen.as_ref()?;
        (at.elapsed() < MAX_AGE).then(|| Arc::clone(seen))
    }

    /// Adds to what was read last, unless something has changed since.
    pub(super) fn complete(&self, namespace: &str, name: &str, add: impl FnOnce(&mut T)) {
        if let Ok(mut clusters) = self.clusters.lock()
            && let Some(entry) = clusters.get_mut(&(namespace.to_owned(), name.to_owned()))
            && let Some((_, known)) = &mut entry.seen
        {
            add(Arc::make_mut(known));
        }
    }

    /// The time since the last read, if nothing has changed since.
    pub(super) fn age(&self, namespace: &str, name: &str) -> Option<Duration> {
        let clusters = self.clusters.lock().ok()?;
        let entry = clusters.get(&(namespace.to_owned(), name.to_owned()))?;
        entry.seen.as_ref().map(|(at, _)| at.elapsed())
    }

    /// Call this before reading. The result belongs to [`Self::insert`].
    pub(super) fn change_count(&self, namespace: &str, name: &str) -> Option<u64> {
        let mut clusters = self.clusters.lock().ok()?;
        let key = (namespace.to_owned(), name.to_owned());
        let watches = self.watches.load(Ordering::Relaxed);
        watches.then(|| clusters.entry(key).or_default().changes)
    }

    /// Remembers what was read, unless something has changed meanwhile.
    pub(super) fn insert(&self, namespace: &str, name: &str, changes: Option<u64>, seen: &T) {
        let Ok(mut clusters) = self.clusters.lock() else {
            return;
        };
        let key = (namespace.to_owned(), name.to_owned());
        if let Some(entry) = clusters.get_mut(&key)
            && Some(entry.changes) == changes
        {
            entry.seen = Some((Instant::now(), Arc::new(seen.clone())));
        }
    }
}

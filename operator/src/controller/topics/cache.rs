//! A cache of the topics, consumer groups and users that watches have reported. It also tracks
//! which of them have changed since the last reconcile.
//!
//! A watch may lag, so an object that is missing from this cache may still exist: see
//! [`super::deletion::confirmed`].

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use kube::runtime::watcher::Event;
use kube::{Resource as _, ResourceExt as _};
use operator_core::api::MetadataResourceStatus;
use operator_core::topics::{self, DesiredMetadata, MetadataResourceKind};

use super::KubeMetadataResource;
use super::pass::MetadataCheckpoint;
use crate::controller::unreadable::DeserializeGuard;

/// Identifies a *set*: the objects of one kind that refer to one RocketCluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct MetadataSetKey {
    pub(super) kind: MetadataResourceKind,
    /// The Kubernetes namespace of the RocketCluster. The objects of the set may be in other
    /// namespaces, if they belong to tenants.
    pub(super) namespace: String,
    pub(super) cluster: String,
}

/// Kind, namespace and name of an object.
type ObjectKey = (MetadataResourceKind, String, String);
/// An object's name in RocketMQ, and the object's [`DesiredMetadata::id`]. The name comes first, so
/// that objects with the same name are adjacent in a sorted map.
type RowKey = (String, (String, String));

#[derive(Default)]
struct MetadataSet {
    objects: BTreeMap<RowKey, DesiredMetadata>,
    /// The names in RocketMQ of the objects that were created, changed or deleted since the last
    /// reconcile pass.
    changed_names: BTreeSet<String>,
    checkpoint: Option<MetadataCheckpoint>,
    /// Whether the next reconcile pass must examine all objects, not only the changed ones. Just
    /// removing the [`MetadataCheckpoint`] would not be enough, because a pass that is already
    /// running could store a new checkpoint afterwards.
    needs_full_pass: bool,
}

#[derive(Default)]
struct MetadataIndex {
    /// Whether each watch has delivered its initial list of objects. A watch is identified by the
    /// kind and the namespace that it watches. A namespace of `None` means all namespaces.
    has_listed_by_watch: HashMap<(MetadataResourceKind, Option<String>), bool>,
    /// For each object: the set that it belongs to, and its name in RocketMQ.
    set_and_name_by_object: HashMap<ObjectKey, (MetadataSetKey, String)>,
    sets: HashMap<MetadataSetKey, MetadataSet>,
}

impl MetadataIndex {
    fn has_watch(&self, kind: MetadataResourceKind) -> bool {
        self.has_listed_by_watch
            .keys()
            .any(|(watched, _)| *watched == kind)
    }

    fn is_loading(&self, kind: MetadataResourceKind, namespace: &str) -> bool {
        let is_listed = |scope| self.has_listed_by_watch.get(&(kind, scope)).copied();
        is_listed(None).or_else(|| is_listed(Some(namespace.to_owned()))) == Some(false)
    }

    /// Updates the cache entry of one Kubernetes object, which declares a topic, consumer group or
    /// user. The cache groups the objects into *sets*, one for each cluster and kind.
    ///
    /// `new_entry` holds the key of the object's current set, and the object's declaration. It is
    /// `None` if the object is to be removed.
    ///
    /// Marks the object's old and new name in RocketMQ as changed, so that the next reconcile
    /// examines them. Returns the keys of the sets that the object has left or entered.
    fn update_object(
        &mut self,
        object_key: ObjectKey,
        new_entry: Option<(MetadataSetKey, DesiredMetadata)>,
    ) -> Vec<MetadataSetKey> {
        // There is nothing to do if the cache already has exactly this declaration.
        if let Some((set_key, declaration)) = &new_entry
            && let Some(set) = self.sets.get(set_key)
            && set.objects.get(&row_key(declaration)) == Some(declaration)
        {
            return Vec::new();
        }

        // Remove the old entry first, because the object may have moved to another set, or changed
        // its name in RocketMQ.
        let mut changed_sets = Vec::new();
        if let Some((set_key, rocketmq_name)) = self.set_and_name_by_object.remove(&object_key) {
            let set = self.sets.entry(set_key.clone()).or_default();
            let (_, namespace, object_name) = &object_key;
            let namespaced_name = (namespace.clone(), object_name.clone());
            set.objects
                .remove(&(rocketmq_name.clone(), namespaced_name));
            set.changed_names.insert(rocketmq_name);
            changed_sets.push(set_key);
        }

        if let Some((set_key, declaration)) = new_entry {
            let rocketmq_name = declaration.name.clone();
            let set = self.sets.entry(set_key.clone()).or_default();
            set.objects.insert(row_key(&declaration), declaration);
            set.changed_names.insert(rocketmq_name.clone());
            self.set_and_name_by_object
                .insert(object_key, (set_key.clone(), rocketmq_name));
            changed_sets.push(set_key);
        }
        changed_sets
    }
}

fn row_key(declaration: &DesiredMetadata) -> RowKey {
    (declaration.name.clone(), declaration.id())
}

/// A cache of the topics, consumer groups and users that watches have reported. The cache is empty
/// while no watches run.
#[derive(Default)]
pub(crate) struct MetadataObjectCache(Mutex<MetadataIndex>);

impl MetadataObjectCache {
    fn lock(&self) -> MutexGuard<'_, MetadataIndex> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Forgets everything, because the watches have ended.
    pub(super) fn clear(&self) {
        *self.lock() = MetadataIndex::default();
    }

    /// Whether the watch of the cluster's namespace has started but has not yet listed all objects.
    pub(super) fn is_loading(&self, key: &MetadataSetKey) -> bool {
        self.lock().is_loading(key.kind, &key.namespace)
    }

    pub(super) fn has_objects(&self, key: &MetadataSetKey) -> bool {
        let index = self.lock();
        let set = index.sets.get(key);
        set.is_some_and(|set| !set.objects.is_empty())
    }

    /// Returns the objects with these RocketMQ names, or all objects if `names` is `None`. Returns
    /// `None` if there is no watch.
    ///
    /// The objects in a tenant's namespace are left out until the watch of that namespace has
    /// listed all of them. This method does not wait for such a watch, because one tenant could
    /// then block the others.
    pub(super) fn objects(
        &self,
        key: &MetadataSetKey,
        names: Option<&BTreeSet<String>>,
    ) -> Option<Vec<DesiredMetadata>> {
        let index = self.lock();
        if !index.has_watch(key.kind) {
            return None;
        }

        let is_listed = |object: &&DesiredMetadata| {
            !object.is_tenant || !index.is_loading(key.kind, &object.namespace)
        };
        let Some(set) = index.sets.get(key) else {
            return Some(Vec::new());
        };
        let Some(names) = names else {
            return Some(set.objects.values().filter(is_listed).cloned().collect());
        };

        // The rows are sorted by name, so each name has one contiguous range.
        let named_objects = names.iter().flat_map(|name| {
            let rows = set.objects.range((name.clone(), Default::default())..);
            rows.map(|(_, object)| object)
                .take_while(move |object| object.name == *name)
        });
        Some(named_objects.filter(is_listed).cloned().collect())
    }

    /// Removes and returns the changed names of the set `key`, and the [`MetadataCheckpoint`] that
    /// the previous pass has stored. Without a checkpoint, a pass examines all objects. So a failed
    /// reconcile, which stores no new checkpoint, is followed by a full pass.
    pub(super) fn take_changes(
        &self,
        key: &MetadataSetKey,
    ) -> (BTreeSet<String>, Option<MetadataCheckpoint>) {
        let mut index = self.lock();
        let Some(set) = index.sets.get_mut(key) else {
            return Default::default();
        };

        let changed_names = std::mem::take(&mut set.changed_names);
        let mut checkpoint = set.checkpoint.take();
        if set.needs_full_pass {
            set.needs_full_pass = false;
            checkpoint = None;
        }

        if set.objects.is_empty() {
            index.sets.remove(key);
        }
        (changed_names, checkpoint)
    }

    /// Makes the next pass examine all objects.
    pub(super) fn request_full_pass(&self, key: &MetadataSetKey) {
        if let Some(set) = self.lock().sets.get_mut(key) {
            set.needs_full_pass = true;
        }
    }

    pub(super) fn set_checkpoint(&self, key: &MetadataSetKey, checkpoint: MetadataCheckpoint) {
        let mut index = self.lock();
        if index.has_watch(key.kind) {
            index.sets.entry(key.clone()).or_default().checkpoint = Some(checkpoint);
        }
    }

    /// Changes an object's cached status from `old_status` to `new_status`. The operator calls this
    /// before it writes the new status to Kubernetes. The watch event for that write then matches
    /// the cache, and so is not seen as a change.
    ///
    /// Returns false if the cached object has changed or disappeared since `object` was read.
    /// Without a watch nothing is cached, and the result is true.
    pub(super) fn replace_status(
        &self,
        key: &MetadataSetKey,
        object: &DesiredMetadata,
        old_status: Option<&MetadataResourceStatus>,
        new_status: Option<&MetadataResourceStatus>,
    ) -> bool {
        let index = &mut *self.lock();
        if !index.has_watch(key.kind) {
            return true;
        }

        let object_key = (key.kind, object.namespace.clone(), object.object.clone());
        let cached = index
            .set_and_name_by_object
            .get(&object_key)
            .and_then(|(set_key, name)| {
                let row = (name.clone(), object.id());
                index.sets.get_mut(set_key)?.objects.get_mut(&row)
            });
        let Some(cached) = cached else {
            return false;
        };

        let is_unchanged = cached.uid == object.uid
            && cached.generation == object.generation
            && cached.status.as_ref() == old_status;
        if is_unchanged {
            cached.status = new_status.cloned();
        }
        is_unchanged
    }
}

/// Writes the events of one watch into the cache.
pub(super) struct MetadataCacheWriter {
    kind: MetadataResourceKind,
    /// The watched namespace, or `None` for all namespaces.
    namespace: Option<String>,
    /// While the watch delivers a list of all objects, the objects that it has listed so far.
    listed: HashSet<ObjectKey>,
}

impl MetadataCacheWriter {
    pub(super) fn new(
        cache: &MetadataObjectCache,
        kind: MetadataResourceKind,
        namespace: Option<&str>,
    ) -> Self {
        let namespace = namespace.map(str::to_owned);
        cache
            .lock()
            .has_listed_by_watch
            .insert((kind, namespace.clone()), false);
        Self {
            kind,
            namespace,
            listed: HashSet::new(),
        }
    }

    /// Applies a watch event to the cache. Returns the sets that need a reconcile.
    pub(super) fn apply<K: KubeMetadataResource>(
        &mut self,
        cache: &MetadataObjectCache,
        event: Event<DeserializeGuard<K>>,
    ) -> Vec<MetadataSetKey> {
        let key_of = |object: &DeserializeGuard<K>| {
            let namespace = object.namespace().unwrap_or_default();
            (K::KIND, namespace, object.name_any())
        };

        match event {
            Event::Apply(object) => cache
                .lock()
                .update_object(key_of(&object), set_and_declaration(&object)),
            Event::Delete(object) => cache.lock().update_object(key_of(&object), None),
            Event::Init => {
                self.listed.clear();
                Vec::new()
            }
            Event::InitApply(object) => {
                self.listed.insert(key_of(&object));
                cache
                    .lock()
                    .update_object(key_of(&object), set_and_declaration(&object));
                Vec::new()
            }
            Event::InitDone => self.finish_list(&mut cache.lock()),
        }
    }

    /// Handles the end of a full listing of the objects. A watch delivers such a listing when it
    /// starts, and again after each interruption.
    ///
    /// Cached objects that are missing from the listing have been deleted, so they are removed from
    /// `index`.
    ///
    /// `index` groups the objects into *sets*, one for each cluster and kind. Returns the keys of
    /// the sets that need a reconcile.
    fn finish_list(&mut self, index: &mut MetadataIndex) -> Vec<MetadataSetKey> {
        let listed = std::mem::take(&mut self.listed);
        let is_watched = |kind: MetadataResourceKind, namespace: &String| {
            let covers_namespace = match &self.namespace {
                Some(watched_namespace) => watched_namespace == namespace,
                None => true, // The watch covers all namespaces.
            };
            kind == self.kind && covers_namespace
        };

        // Remove the cached objects that this watch covers but has not listed.
        let deleted: Vec<ObjectKey> = index
            .set_and_name_by_object
            .keys()
            .filter(|object| {
                let (kind, namespace, _) = object;
                is_watched(*kind, namespace) && !listed.contains(*object)
            })
            .cloned()
            .collect();
        for object in deleted {
            index.update_object(object, None);
        }

        // Mark this watch as having listed its objects. If the previous value was `false`, this
        // listing is the watch's first.
        let watch = (self.kind, self.namespace.clone());
        let had_listed_before = index.has_listed_by_watch.insert(watch, true);
        let is_first_listing = had_listed_before == Some(false);
        if is_first_listing {
            // Reconciles ignore the objects in a tenant's namespace until its watch has finished
            // the first listing. Mark the listed objects as changed, so that the next reconcile
            // examines them.
            mark_changed(index, &listed);
        }

        // Reconcile all sets that this watch covers. Also reconcile every other set with changes,
        // because the listed objects may belong to a cluster in another namespace.
        index
            .sets
            .iter()
            .filter(|(key, set)| {
                is_watched(key.kind, &key.namespace) || !set.changed_names.is_empty()
            })
            .map(|(key, _)| key.clone())
            .collect()
    }
}

/// Marks the RocketMQ names of the cached `objects` as changed.
fn mark_changed(index: &mut MetadataIndex, objects: &HashSet<ObjectKey>) {
    for object in objects {
        if let Some((set_key, rocketmq_name)) = index.set_and_name_by_object.get(object) {
            let set = index.sets.entry(set_key.clone()).or_default();
            set.changed_names.insert(rocketmq_name.clone());
        }
    }
}

/// Returns the set that an object belongs to, and the metadata that the object declares. An object
/// that cannot be parsed is treated as if it declared its [`topics::placeholder`].
///
/// Returns `None` if not even a placeholder can be built for the object. Also returns `None` for an
/// object that is being deleted, which is treated as if it were already gone.
pub(super) fn set_and_declaration<K: KubeMetadataResource>(
    object: &DeserializeGuard<K>,
) -> Option<(MetadataSetKey, DesiredMetadata)> {
    let (cluster, declaration) = match &object.0 {
        Ok(object) => (object.cluster().clone(), object.declaration()),
        Err(object) => topics::placeholder::<K>(&object.metadata, &object.spec)?,
    };
    let key = MetadataSetKey {
        kind: K::KIND,
        namespace: cluster.namespace.or(object.namespace()).unwrap_or_default(),
        cluster: cluster.name,
    };
    let is_live = object.meta().deletion_timestamp.is_none();
    is_live.then_some((key, declaration))
}

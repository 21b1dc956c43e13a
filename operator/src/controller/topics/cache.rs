//! The topics, consumer groups and users that watches have reported, and which of them have changed
//! since the last reconcile.
//!
//! A watch may be late. So what is missing here proves nothing: see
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

/// The objects of one kind that name one RocketCluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct MetadataSetKey {
    pub(super) kind: MetadataResourceKind,
    /// That of the cluster. The objects of tenants are in others.
    pub(super) namespace: String,
    pub(super) cluster: String,
}

/// Kind, namespace and name of an object.
type ObjectKey = (MetadataResourceKind, String, String);
/// The name of an object in RocketMQ, and its [`DesiredMetadata::id`].
type RowKey = (String, (String, String));

#[derive(Default)]
struct MetadataSet {
    objects: BTreeMap<RowKey, DesiredMetadata>,
    /// Names in RocketMQ whose objects have come, changed or gone.
    changed: BTreeSet<String>,
    checkpoint: Option<MetadataCheckpoint>,
    /// The checkpoint does not count, also if a pass that is running stores it later.
    needs_full_pass: bool,
}

#[derive(Default)]
struct MetadataIndex {
    /// Whether each watch has delivered its first list, by kind and namespace (`None`: all).
    watches: HashMap<(MetadataResourceKind, Option<String>), bool>,
    /// The set of each object, and its name in RocketMQ.
    places: HashMap<ObjectKey, (MetadataSetKey, String)>,
    sets: HashMap<MetadataSetKey, MetadataSet>,
}

impl MetadataIndex {
    fn has_watch(&self, kind: MetadataResourceKind) -> bool {
        self.watches.keys().any(|(watched, _)| *watched == kind)
    }

    fn is_loading(&self, kind: MetadataResourceKind, namespace: &str) -> bool {
        let of = |namespace| self.watches.get(&(kind, namespace)).copied();
        of(None).or_else(|| of(Some(namespace.to_owned()))) == Some(false)
    }

    /// Stores or removes an object. Returns the sets that have changed.
    fn put(
        &mut self,
        object: ObjectKey,
        new: Option<(MetadataSetKey, DesiredMetadata)>,
    ) -> Vec<MetadataSetKey> {
        if let Some((key, declaration)) = &new
            && let Some(set) = self.sets.get(key)
            && set.objects.get(&row_key(declaration)) == Some(declaration)
        {
            return Vec::new();
        }
        let mut changed = Vec::new();
        if let Some((key, name)) = self.places.remove(&object) {
            let set = self.sets.entry(key.clone()).or_default();
            set.objects
                .remove(&(name.clone(), (object.1.clone(), object.2.clone())));
            set.changed.insert(name);
            changed.push(key);
        }
        if let Some((key, declaration)) = new {
            let name = declaration.name.clone();
            let set = self.sets.entry(key.clone()).or_default();
            set.objects.insert(row_key(&declaration), declaration);
            set.changed.insert(name.clone());
            self.places.insert(object, (key.clone(), name));
            changed.push(key);
        }
        changed
    }
}

fn row_key(declaration: &DesiredMetadata) -> RowKey {
    (declaration.name.clone(), declaration.id())
}

/// See the description of this file. Without watches nothing is remembered.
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

    /// Whether the watch of the cluster's namespace has begun, and has not listed all objects yet.
    pub(super) fn is_loading(&self, key: &MetadataSetKey) -> bool {
        self.lock().is_loading(key.kind, &key.namespace)
    }

    pub(super) fn has_objects(&self, key: &MetadataSetKey) -> bool {
        let index = self.lock();
        let set = index.sets.get(key);
        set.is_some_and(|set| !set.objects.is_empty())
    }

    /// The objects with these names in RocketMQ, or all. `None` without a watch. A tenant whose
    /// first list is not complete has none, and holds up no other.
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
        let named = names.iter().flat_map(|name| {
            let rows = set.objects.range((name.clone(), Default::default())..);
            rows.map(|(_, object)| object)
                .take_while(move |object| object.name == *name)
        });
        Some(named.filter(is_listed).cloned().collect())
    }

    /// Removes and returns the changed names and the checkpoint. A reconcile that fails stores no
    /// new checkpoint, so the next one looks at everything.
    pub(super) fn take_changes(
        &self,
        key: &MetadataSetKey,
    ) -> (BTreeSet<String>, Option<MetadataCheckpoint>) {
        let mut index = self.lock();
        let Some(set) = index.sets.get_mut(key) else {
            return Default::default();
        };
        let needs_full_pass = std::mem::take(&mut set.needs_full_pass);
        let checkpoint = set.checkpoint.take().filter(|_| !needs_full_pass);
        let taken = (std::mem::take(&mut set.changed), checkpoint);
        if set.objects.is_empty() {
            index.sets.remove(key);
        }
        taken
    }

    /// Lets the next pass look at all objects.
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

    /// Replaces the status `from` of an object, so that the operator's own write is no change when
    /// the watch reports it. Returns false if the object has changed since it was read here.
    pub(super) fn replace_status(
        &self,
        key: &MetadataSetKey,
        object: &DesiredMetadata,
        from: Option<&MetadataResourceStatus>,
        to: Option<&MetadataResourceStatus>,
    ) -> bool {
        let index = &mut *self.lock();
        if !index.has_watch(key.kind) {
            return true;
        }
        let own = (key.kind, object.namespace.clone(), object.object.clone());
        let known = index.places.get(&own).and_then(|(key, name)| {
            let row = (name.clone(), object.id());
            index.sets.get_mut(key)?.objects.get_mut(&row)
        });
        match known {
            Some(known)
                if (&known.uid, known.generation) == (&object.uid, object.generation)
                    && known.status.as_ref() == from =>
            {
                known.status = to.cloned();
                true
            }
            _ => false,
        }
    }
}

/// Writes the events of one watch into the cache.
pub(super) struct MetadataCacheWriter {
    kind: MetadataResourceKind,
    /// `None`: all namespaces.
    namespace: Option<String>,
    /// The objects of the list that is being delivered.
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
            .watches
            .insert((kind, namespace.clone()), false);
        Self {
            kind,
            namespace,
            listed: HashSet::new(),
        }
    }

    /// Returns the sets that need a reconcile.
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
            Event::Apply(object) => cache.lock().put(key_of(&object), declared(&object)),
            Event::Delete(object) => cache.lock().put(key_of(&object), None),
            Event::Init => {
                self.listed.clear();
                Vec::new()
            }
            Event::InitApply(object) => {
                self.listed.insert(key_of(&object));
                cache.lock().put(key_of(&object), declared(&object));
                Vec::new()
            }
            Event::InitDone => self.finish_list(&mut cache.lock()),
        }
    }

    /// Removes what was deleted while the watch was interrupted.
    fn finish_list(&mut self, index: &mut MetadataIndex) -> Vec<MetadataSetKey> {
        let listed = std::mem::take(&mut self.listed);
        let covers = |kind: MetadataResourceKind, namespace: &String| {
            kind == self.kind && self.namespace.as_ref().is_none_or(|own| own == namespace)
        };
        let known = index.places.keys();
        let gone: Vec<ObjectKey> = known
            .filter(|object| covers(object.0, &object.1) && !listed.contains(*object))
            .cloned()
            .collect();
        for object in gone {
            index.put(object, None);
        }
        let watch = (self.kind, self.namespace.clone());
        if index.watches.insert(watch, true) == Some(false) {
            // Passes have left the objects of this tenant out so far.
            for (key, name) in listed.iter().filter_map(|object| index.places.get(object)) {
                let set = index.sets.entry(key.clone()).or_default();
                set.changed.insert(name.clone());
            }
        }
        index
            .sets
            .iter()
            .filter(|(key, set)| covers(key.kind, &key.namespace) || !set.changed.is_empty())
            .map(|(key, _)| key.clone())
            .collect()
    }
}

/// What an object declares, or its [`topics::placeholder`]. `None` if it has neither, or is being
/// deleted: its topic then goes as if the object were gone already.
pub(super) fn declared<K: KubeMetadataResource>(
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
    let stays = object.meta().deletion_timestamp.is_none();
    stays.then_some((key, declaration))
}

//! A map whose keys are the names of light queues. It uses little memory even with millions of
//! entries.

use std::collections::BTreeMap;
use std::hash::BuildHasher;

use hashbrown::HashTable;

use crate::commit_log::lmq::{LITE_QUEUE_PREFIX, split_lite_queue};

/// The threshold for compacting the name arena. The arena is compacted when removed names take up
/// more than this many bytes, provided that they also take up more space than the remaining names.
const MIN_GARBAGE_BYTES: usize = 4096;
/// Number of bits of [`LightQueueMapEntry::packed_name_start_and_len`] that hold the length.
const LENGTH_BITS: u32 = 16;

/// A map from full names of light queues to values, grouped by parent topic.
///
/// An entry stores its value and its name without the parent topic, and has 17 to 29 bytes of
/// overhead. An entry has no allocation of its own. Light queues that do not belong to a lite topic
/// have the parent `""`. A name must be shorter than 64 KiB, and not empty.
#[derive(Debug, Default)]
pub struct LightQueueMap<V> {
    queues_by_parent_topic: BTreeMap<Box<str>, ParentTable<V>>,
}

#[derive(Debug, Default)]
struct ParentTable<V> {
    slots: Vec<LightQueueMapEntry<V>>,
    free_slots: Vec<u32>,
    /// All names, one after the other.
    name_arena: String,
    unused_arena_bytes: usize,
    /// A hash table that holds two values for each name: the name's index in [`Self::slots`], and
    /// the name's hash. Storing the hash lets the table grow without reading the names.
    slot_by_name_hash: HashTable<(u32, u32)>,
    hasher: foldhash::fast::RandomState,
}

#[derive(Debug, Default)]
struct LightQueueMapEntry<V> {
    /// Start and length of the name in [`ParentTable::name_arena`]; 0 in a free slot.
    packed_name_start_and_len: u64,
    value: V,
}

impl<V> LightQueueMapEntry<V> {
    fn name<'a>(&self, names: &'a str) -> &'a str {
        let start = (self.packed_name_start_and_len >> LENGTH_BITS) as usize;
        &names[start..start + usize::from(self.packed_name_start_and_len as u16)]
    }
}

fn push_name(names: &mut String, name: &str) -> u64 {
    let start = names.len() as u64;
    names.push_str(name);
    start << LENGTH_BITS | name.len() as u64
}

/// Repeats a 32-bit hash in both halves of a `u64`, because [`HashTable`] uses the highest and the
/// lowest bits of a hash.
fn widen(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}

impl<V: Default> ParentTable<V> {
    fn hash(&self, name: &str) -> u32 {
        self.hasher.hash_one(name) as u32
    }

    fn find(&self, name: &str, hash: u32) -> Option<usize> {
        let has_name = |&(slot, slot_hash): &(u32, u32)| {
            slot_hash == hash && self.slots[slot as usize].name(&self.name_arena) == name
        };
        Some(self.slot_by_name_hash.find(widen(hash), has_name)?.0 as usize)
    }

    fn get_or_default(&mut self, name: &str) -> &mut V {
        let hash = self.hash(name);
        let slot = self.find(name, hash).unwrap_or_else(|| {
            let slot = self.free_slots.pop().unwrap_or_else(|| {
                self.slots.push(LightQueueMapEntry::default());
                (self.slots.len() - 1) as u32
            });
            self.slots[slot as usize].packed_name_start_and_len =
                push_name(&mut self.name_arena, name);
            self.slot_by_name_hash
                .insert_unique(widen(hash), (slot, hash), |(_, hash)| widen(*hash));
            slot as usize
        });
        &mut self.slots[slot].value
    }

    fn remove(&mut self, name: &str) -> Option<V> {
        let hash = self.hash(name);
        let slot = self.find(name, hash)?;
        let is_same_slot = |entry: &(u32, u32)| entry.0 as usize == slot;
        self.slot_by_name_hash
            .find_entry(widen(hash), is_same_slot)
            .ok()?
            .remove();

        self.free_slots.push(slot as u32);
        let removed = std::mem::take(&mut self.slots[slot]);

        self.unused_arena_bytes += name.len();
        if self.unused_arena_bytes > MIN_GARBAGE_BYTES.max(self.name_arena.len() / 2) {
            self.compact_names();
        }
        Some(removed.value)
    }

    /// Rebuilds [`Self::name_arena`] without the removed names.
    fn compact_names(&mut self) {
        let mut names = String::with_capacity(self.name_arena.len() - self.unused_arena_bytes);
        for slot in &mut self.slots {
            if slot.packed_name_start_and_len != 0 {
                slot.packed_name_start_and_len = push_name(&mut names, slot.name(&self.name_arena));
            }
        }
        self.name_arena = names;
        self.unused_arena_bytes = 0;
    }
}

/// Splits the name of a light queue into its parent topic and its name within that parent.
pub(crate) fn split(queue: &str) -> (&str, &str) {
    split_lite_queue(queue).unwrap_or(("", queue))
}

impl<V: Default> LightQueueMap<V> {
    /// Number of entries.
    pub fn len(&self) -> usize {
        self.queues_by_parent_topic
            .values()
            .map(|table| table.slot_by_name_hash.len())
            .sum()
    }

    /// Whether there is no entry.
    pub fn is_empty(&self) -> bool {
        self.queues_by_parent_topic.is_empty()
    }

    /// The value of a queue.
    pub fn get(&self, queue: &str) -> Option<&V> {
        let (parent, name) = split(queue);
        let table = self.queues_by_parent_topic.get(parent)?;
        Some(&table.slots[table.find(name, table.hash(name))?].value)
    }

    /// A mutable reference to the value of a queue.
    pub fn get_mut(&mut self, queue: &str) -> Option<&mut V> {
        let (parent, name) = split(queue);
        let table = self.queues_by_parent_topic.get_mut(parent)?;
        let slot = table.find(name, table.hash(name))?;
        Some(&mut table.slots[slot].value)
    }

    /// Returns the value of a queue. If the queue is missing, first inserts it with the default
    /// value.
    pub fn get_or_default(&mut self, queue: &str) -> &mut V {
        let (parent, name) = split(queue);
        if !self.queues_by_parent_topic.contains_key(parent) {
            self.queues_by_parent_topic
                .insert(parent.into(), ParentTable::default());
        }
        match self.queues_by_parent_topic.get_mut(parent) {
            Some(table) => table.get_or_default(name),
            None => unreachable!("the parent has just been added"),
        }
    }

    /// Removes a queue and returns its value.
    pub fn remove(&mut self, queue: &str) -> Option<V> {
        let (parent, name) = split(queue);
        let table = self.queues_by_parent_topic.get_mut(parent)?;
        let removed = table.remove(name);
        if table.slot_by_name_hash.is_empty() {
            self.queues_by_parent_topic.remove(parent);
        }
        removed
    }

    /// Removes the entries of `topic`. If `topic` names a light queue, that queue is removed. If
    /// `topic` names a parent topic, all of its lite queues are removed. Returns whether anything
    /// was removed.
    pub fn remove_topic(&mut self, topic: &str) -> bool {
        !topic.is_empty()
            && (self.queues_by_parent_topic.remove(topic).is_some() || self.remove(topic).is_some())
    }

    /// The parents that have entries, sorted.
    pub fn parents(&self) -> impl Iterator<Item = &str> {
        self.queues_by_parent_topic.keys().map(|parent| &**parent)
    }

    /// Visits one page of at most `limit` queues of a parent, and calls `visit` with the full name
    /// and the value of each. Pass the cursor 0 for the first page. Returns the cursor of the next
    /// page, or `None` at the end.
    ///
    /// The map may change between two calls. A queue that stays in the map throughout is visited
    /// exactly once.
    pub fn visit_page(
        &self,
        parent: &str,
        cursor: usize,
        limit: usize,
        mut visit: impl FnMut(&str, &V),
    ) -> Option<usize> {
        let table = self.queues_by_parent_topic.get(parent)?;
        let end = table.slots.len().min(cursor.saturating_add(limit));

        let mut full_name = match parent {
            "" => String::new(),
            _ => format!("{LITE_QUEUE_PREFIX}{parent}$"),
        };
        let prefix_len = full_name.len();

        // The cursor is an index into the slots. A free slot has no name, and is skipped.
        for slot in table.slots.get(cursor..end)? {
            if slot.packed_name_start_and_len != 0 {
                full_name.truncate(prefix_len);
                full_name.push_str(slot.name(&table.name_arena));
                visit(&full_name, &slot.value);
            }
        }

        (end < table.slots.len()).then_some(end)
    }

    /// Calls `visit` with full name and value of every queue.
    pub fn visit(&self, mut visit: impl FnMut(&str, &V)) {
        for parent in self.parents() {
            self.visit_page(parent, 0, usize::MAX, &mut visit);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_behaves_like_a_map_and_forgets_removed_names() {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut map = LightQueueMap::<u32>::default();
        let mut model = BTreeMap::new();
        for step in 0..20_000 {
            let prefix = ["%LMQ%", "%LMQ%$a$", "%LMQ%$b$c$", "%LMQ%$$"][rng.usize(..4)];
            let name = format!("{prefix}queue-{}", rng.u32(..50));
            assert_eq!(map.get(&name), model.get(&name));
            if rng.bool() {
                *map.get_or_default(&name) = step;
                model.insert(name, step);
            } else {
                assert_eq!(map.remove(&name), model.remove(&name));
            }
        }

        let bytes = map
            .queues_by_parent_topic
            .values()
            .map(|table| table.name_arena.len());
        assert!(bytes.max() < Some(2 * MIN_GARBAGE_BYTES));
        assert!(map.remove_topic("a") && !map.remove_topic("a") && !map.remove_topic(""));

        model.retain(|name, _| !name.starts_with("%LMQ%$a$"));
        let mut visited = Vec::new();
        for parent in map.parents() {
            let mut cursor = Some(0);
            while let Some(at) = cursor {
                cursor = map.visit_page(parent, at, 7, |name, value| {
                    visited.push((name.to_owned(), *value));
                });
            }
        }

        visited.sort();
        assert_eq!(map.len(), model.len());
        assert_eq!(visited, Vec::from_iter(model));
    }
}

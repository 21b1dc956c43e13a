//! A cache of *runs*: long sequences of consecutive messages that a tag filter excludes. Each lag
//! calculation reads a bounded number of ConsumeQueue entries. The cache lets the next calculation
//! resume where the previous one stopped.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use runtime::sync::Mutex;

/// The cache is cleared when it holds this many runs of filtered-out messages.
const MAX_RUNS: usize = 100_000;

/// The cache key of a run of filtered-out messages. It is a hash of three values: the queue, the
/// tag filter, and the offset at which the run begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct FilteredRunKey(u64);

impl FilteredRunKey {
    pub fn new(topic: &str, queue_id: i32, tag_hashes: &[i64], start_offset: i64) -> Self {
        let mut hasher = DefaultHasher::new();
        (topic, queue_id, tag_hashes, start_offset).hash(&mut hasher);
        Self(hasher.finish())
    }
}

/// The last known message of a run of filtered-out messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FilteredRunEnd {
    pub queue_offset: i64,
    /// The message's log position, which is used to validate a cached run. If the queue's entry at
    /// `queue_offset` has a different position, the topic was recreated or the log was truncated,
    /// and the cached run is stale.
    pub phy_offset: i64,
}

#[derive(Debug, Default)]
pub struct FilteredRunCache(Mutex<HashMap<FilteredRunKey, FilteredRunEnd>>);

impl FilteredRunCache {
    pub fn get(&self, key: FilteredRunKey) -> Option<FilteredRunEnd> {
        self.0.lock().get(&key).copied()
    }

    pub fn insert(&self, key: FilteredRunKey, end: FilteredRunEnd) {
        let mut runs = self.0.lock();
        if runs.len() >= MAX_RUNS {
            runs.clear();
        }
        runs.insert(key, end);
    }
}

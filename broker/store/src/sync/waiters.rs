//! Items that wait until the log has reached a position.
//!
//! The watermark is raised first, then [`CommitLogOffsetWaiters::release`] takes the lock.
//! [`CommitLogOffsetWaiters::wait`] reads the watermark under the same lock. So every item is
//! released exactly once.

use std::collections::VecDeque;

use crate::sync::Mutex;

/// Sorted by position.
pub struct CommitLogOffsetWaiters<T>(Mutex<VecDeque<(u64, T)>>);

impl<T> Default for CommitLogOffsetWaiters<T> {
    fn default() -> Self {
        Self(Mutex::new(VecDeque::new()))
    }
}

impl<T> CommitLogOffsetWaiters<T> {
    /// Keeps `item` until position `end` is reached. If `reached`, which reads the watermark,
    /// returns at least `end` already, the item is returned immediately.
    pub fn wait(&self, end: u64, item: T, reached: impl Fn() -> u64) -> Option<T> {
        let mut queue = self.0.lock();
        if reached() >= end {
            return Some(item);
        }
        // New items nearly always go to the end.
        let at = queue
            .iter()
            .rposition(|(other, _)| *other <= end)
            .map_or(0, |at| at + 1);
        queue.insert(at, (end, item));
        None
    }

    /// Removes and returns all items whose position is reached.
    pub fn release(&self, reached: u64) -> Vec<T> {
        let mut queue = self.0.lock();
        let count = queue.partition_point(|(end, _)| *end <= reached);
        queue.drain(..count).map(|(_, item)| item).collect()
    }

    /// Removes and returns the items for which `chosen` returns true. It gets their position and
    /// the item.
    pub fn take(&self, chosen: impl Fn(u64, &T) -> bool) -> Vec<T> {
        let mut queue = self.0.lock();
        let mut taken = Vec::new();
        if queue.iter().any(|(end, item)| chosen(*end, item)) {
            let mut kept = VecDeque::with_capacity(queue.len());
            for (end, item) in queue.drain(..) {
                if chosen(end, &item) {
                    taken.push(item);
                } else {
                    kept.push_back((end, item));
                }
            }
            *queue = kept;
        }
        taken
    }

    /// Number of waiting items.
    pub fn len(&self) -> usize {
        self.0.lock().len()
    }

    /// Whether nothing waits.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl<T> std::fmt::Debug for CommitLogOffsetWaiters<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WatermarkWaiters").finish_non_exhaustive()
    }
}

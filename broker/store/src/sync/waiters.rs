//! Items that wait until the log has reached a position.
//!
//! A thread that advances the log first raises the watermark, and then calls
//! [`CommitLogOffsetWaiters::release`], which takes the lock. [`CommitLogOffsetWaiters::wait`]
//! reads the watermark and adds its item under the same lock. So either `wait` sees the new
//! watermark or `release` sees the item, and no item is left waiting.

use std::collections::VecDeque;

use crate::sync::Mutex;

/// Items that each wait for a position in the log, sorted by that position.
pub struct CommitLogOffsetWaiters<T>(Mutex<VecDeque<(u64, T)>>);

impl<T> Default for CommitLogOffsetWaiters<T> {
    fn default() -> Self {
        Self(Mutex::new(VecDeque::new()))
    }
}

impl<T> CommitLogOffsetWaiters<T> {
    /// Queues `item` until the watermark reaches `end`. If `read_watermark` shows that the
    /// watermark has already reached `end`, the item is returned immediately instead.
    pub fn wait(&self, end: u64, item: T, read_watermark: impl Fn() -> u64) -> Option<T> {
        let mut queue = self.0.lock();
        if read_watermark() >= end {
            return Some(item);
        }

        // New items nearly always go to the end.
        let index = queue
            .iter()
            .rposition(|(other, _)| *other <= end)
            .map_or(0, |index| index + 1);
        queue.insert(index, (end, item));
        None
    }

    /// Removes and returns all items whose position is at or below `watermark`.
    pub fn release(&self, watermark: u64) -> Vec<T> {
        let mut queue = self.0.lock();
        let count = queue.partition_point(|(end, _)| *end <= watermark);
        queue.drain(..count).map(|(_, item)| item).collect()
    }

    /// Removes and returns the items that match `predicate`. The predicate gets each item's log
    /// position and the item itself.
    pub fn take(&self, predicate: impl Fn(u64, &T) -> bool) -> Vec<T> {
        let mut queue = self.0.lock();
        let mut removed_items = Vec::new();
        if queue.iter().any(|(end, item)| predicate(*end, item)) {
            let mut remaining_items = VecDeque::with_capacity(queue.len());
            for (end, item) in queue.drain(..) {
                if predicate(end, &item) {
                    removed_items.push(item);
                } else {
                    remaining_items.push_back((end, item));
                }
            }
            *queue = remaining_items;
        }
        removed_items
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

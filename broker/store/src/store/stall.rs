//! Lets the store's owner notice a disk that hangs, and refuse appends meanwhile.
//!
//! A thread that hangs in a system call cannot report that. So another thread samples
//! [`MessageStore::log_progress`], and passes its verdict to [`MessageStore::set_stall`]. Neither
//! function waits for a lock that is held during a file operation.

use std::sync::atomic::Ordering;

use crate::error::LogStall;
use crate::store::MessageStore;

/// A sample of the disk operations that the log is waiting for. Comparing two samples shows whether
/// the disk has made progress in between.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogProgress {
    /// The written offset, which rises with each completed write. `None` if no records are waiting
    /// to be written. Also `None` after a write has failed, because such a write does not hang.
    pub pending_write: Option<u64>,
    /// The number of completed syncs, or `None` if no records are waiting to be synced.
    pub pending_sync: Option<u64>,
    /// The number of queue and index entries that wait to be written. `None` unless that number is
    /// so high that appends are rejected. The number falls when entries are written, but it also
    /// rises when records that were appended earlier are dispatched.
    pub pending_dispatch: Option<usize>,
    /// Whether so much data waits for the disk that even the smallest append is rejected.
    pub is_at_limit: bool,
    /// Whether any thread is inside an operation of the store's disk.
    pub is_disk_busy: bool,
}

impl MessageStore {
    /// Returns what the log is waiting for. A failed store waits for nothing.
    pub fn log_progress(&self) -> LogProgress {
        let watermarks = self.watermarks();
        if watermarks.has_store_failed {
            return LogProgress::default();
        }

        let is_postponed = self.is_write_postponed.load(Ordering::Acquire);
        let is_writing = watermarks.appended > watermarks.written && !is_postponed;
        let is_syncing = watermarks.written > watermarks.flushed;

        // A full or failing disk pauses writes, and data then piles up although nothing hangs. Do
        // not report such a backlog, so that clients see the reason for the pause instead.
        let is_paused = self.are_writes_paused.load(Ordering::Acquire);
        LogProgress {
            pending_write: is_writing.then_some(watermarks.written),
            pending_sync: is_syncing.then(|| self.log.sync_count()),
            pending_dispatch: self.excessive_undispatched().filter(|_| !is_paused),
            is_at_limit: !self.has_capacity(1) && !is_paused,
            is_disk_busy: self.monitored_disk.is_busy(),
        }
    }

    /// Makes the store refuse new records because of `stall`, or accept them again if it is `None`.
    /// Records that were appended earlier are written when the disk responds.
    pub fn set_stall(&self, stall: Option<LogStall>) {
        let mut current_stall = self.stall.lock();
        *current_stall = stall;
        self.is_stalled.store(stall.is_some(), Ordering::Release);
    }

    /// Returns the value of the last call of [`Self::set_stall`].
    #[inline]
    pub fn stall(&self) -> Option<LogStall> {
        if self.is_stalled.load(Ordering::Acquire) {
            *self.stall.lock()
        } else {
            None
        }
    }
}

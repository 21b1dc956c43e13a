//! The list of the log's corrupted ranges. Any reader can add a range, and the repair removes it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use runtime::sync::Mutex;

/// The maximum number of corrupted ranges in the list. Further ranges are not listed. They are
/// added when they are found again after the list has shrunk.
const MAX_CORRUPTED_RANGES: usize = 1024;

/// A callback that is called when a corrupted range has been found. The callback must not use the
/// store.
pub type CorruptionListener = Box<dyn Fn() + Send + Sync>;

/// A part of a log file that does not match its checksums.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CorruptedRange {
    /// The log positions, from the end of one intact record to the start of the next.
    pub range: Range<u64>,
    /// The log file that contains the range.
    pub path: PathBuf,
    /// How long ago the range was found.
    pub age: Duration,
}

/// The corruption that a store has found since it was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CorruptionReport {
    /// The ranges that are neither repaired nor given up yet, in the order of the log.
    pub awaiting_repair: Vec<CorruptedRange>,
    /// The number of ranges that were restored from an intact copy.
    pub repaired_count: u64,
    /// The number of ranges that were given up, because no intact copy was available.
    pub lost_count: u64,
    /// A description of the latest loss, with the file. It also names the topic, the queue and the
    /// offset of the record if they can still be read.
    pub latest_loss: Option<String>,
    /// The number of consume queue entries that were corrupted, and were rebuilt from the log.
    pub rebuilt_queue_entry_count: u64,
    /// How often a corrupted index was rebuilt from the log. That is the key index, the timer index
    /// or the index of the light queues.
    pub rebuilt_index_count: u64,
    /// The number of bytes that the scrubber has verified.
    pub scrubbed_bytes: u64,
}

/// The state of a corrupted range, which decides whether its readers wait or skip it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RangeState {
    /// The range may still be repaired. A reader must not skip its records, and tries again later.
    AwaitingRepair,
    /// The range cannot be restored, or nothing repairs it. A reader skips its records.
    Lost,
}

#[derive(Clone)]
struct Entry {
    end: u64,
    path: PathBuf,
    found_at: Instant,
    is_lost: bool,
    /// Whether a scan has skipped the range, so that its records are missing from their queues.
    has_left_gaps: bool,
}

#[derive(Default)]
pub(crate) struct CorruptedRanges {
    entries_by_start: Mutex<BTreeMap<u64, Entry>>,
    /// Whether any range awaits repair whose records are missing from their queues, because a scan
    /// has skipped the range. Readers check this flag without taking the lock.
    has_pending_gaps: AtomicBool,
    /// Set once a task repairs the ranges. Until then, readers skip them instead of waiting.
    listener: OnceLock<CorruptionListener>,
    /// The counters of the report. The report's list of ranges is not maintained here, and stays
    /// empty.
    totals: Mutex<CorruptionReport>,
    /// How often a reader has been told to wait for a repair.
    wait_count: AtomicU64,
    /// The range of the latest read that has failed, until the repair task examines it.
    failed_read: Mutex<Option<Range<u64>>>,
}

impl CorruptedRanges {
    pub(crate) fn set_listener(&self, listener: CorruptionListener) {
        let _ = self.listener.set(listener);
    }

    /// Adds and logs a range of the file at `path`, unless its start is listed already.
    pub(crate) fn add(&self, range: Range<u64>, path: &Path) {
        let is_added = self.change(|entries| {
            if entries.len() >= MAX_CORRUPTED_RANGES || entries.contains_key(&range.start) {
                return false;
            }
            let entry = Entry {
                end: range.end,
                path: path.to_owned(),
                found_at: runtime::time::now(),
                is_lost: false,
                has_left_gaps: false,
            };
            entries.insert(range.start, entry);
            true
        });
        if !is_added {
            return;
        }

        tracing::error!(path = %path.display(), from = range.start, to = range.end, "a part of the commit log is damaged");
        if let Some(listener) = self.listener.get() {
            listener();
        }
    }

    /// Tells the repair task that the disk has failed to read a part of `range`. Does nothing if a
    /// listed range may be the cause.
    #[cold]
    pub(crate) fn report_failed_read(&self, range: Range<u64>) {
        let is_explained = self
            .entries_by_start
            .lock()
            .range(..range.end)
            .next_back()
            .is_some_and(|(_, entry)| entry.end > range.start);
        if !is_explained && let Some(listener) = self.listener.get() {
            *self.failed_read.lock() = Some(range);
            listener();
        }
    }

    pub(crate) fn has_failed_read(&self) -> bool {
        self.failed_read.lock().is_some()
    }

    pub(crate) fn take_failed_read(&self) -> Option<Range<u64>> {
        self.failed_read.lock().take()
    }

    /// Returns the listed range that contains `position`.
    pub(crate) fn around(&self, position: u64) -> Option<Range<u64>> {
        let entries = self.entries_by_start.lock();
        let (start, entry) = entries.range(..=position).next_back()?;
        (position < entry.end).then_some(*start..entry.end)
    }

    /// Tells a reader what to do about the corrupted range that begins at `start`.
    pub(crate) fn state(&self, start: u64) -> RangeState {
        let entries = self.entries_by_start.lock();
        let is_lost = entries.get(&start).is_some_and(|entry| entry.is_lost);
        if is_lost || !self.are_reads_held() {
            return RangeState::Lost;
        }

        self.wait_count.fetch_add(1, Ordering::Relaxed);
        RangeState::AwaitingRepair
    }

    pub(crate) fn wait_count(&self) -> u64 {
        self.wait_count.load(Ordering::Relaxed)
    }

    /// Whether readers wait for repairs.
    pub(crate) fn are_reads_held(&self) -> bool {
        self.listener.get().is_some()
    }

    /// Whether a filler in a queue may stand for a record that awaits repair.
    pub(crate) fn has_pending_gaps(&self) -> bool {
        self.has_pending_gaps.load(Ordering::Acquire) && self.are_reads_held()
    }

    /// The total length of the ranges that a scan has skipped.
    pub(crate) fn skipped_bytes(&self) -> u64 {
        let entries = self.entries_by_start.lock();
        let skipped = entries.iter().filter(|(_, entry)| entry.has_left_gaps);
        skipped.map(|(start, entry)| entry.end - start).sum()
    }

    /// Records that a scan has skipped the ranges that begin within `starts`.
    pub(crate) fn mark_skipped(&self, starts: Range<u64>) {
        self.change(|entries| {
            for (_, entry) in entries.range_mut(starts) {
                entry.has_left_gaps = true;
            }
        });
    }

    /// Lets readers skip the range that begins at `start`.
    pub(crate) fn mark_lost(&self, start: u64) {
        self.change(|entries| {
            if let Some(entry) = entries.get_mut(&start) {
                entry.is_lost = true;
            }
        });
    }

    /// Removes the ranges that begin within `starts`.
    pub(crate) fn remove(&self, starts: Range<u64>) {
        self.change(|entries| entries.retain(|start, _| !starts.contains(start)));
    }

    /// Replaces the range that begins at `start` by these parts of it.
    pub(crate) fn replace(&self, start: u64, parts: &[Range<u64>]) {
        self.change(|entries| {
            let Some(whole) = entries.remove(&start) else {
                return;
            };
            for part in parts.iter().take(MAX_CORRUPTED_RANGES - entries.len()) {
                let entry = Entry {
                    end: part.end,
                    ..whole.clone()
                };
                entries.insert(part.start, entry);
            }
        });
    }

    fn change<T>(&self, change: impl FnOnce(&mut BTreeMap<u64, Entry>) -> T) -> T {
        let mut entries = self.entries_by_start.lock();
        let result = change(&mut entries);
        let has_pending_gaps = entries
            .values()
            .any(|entry| entry.has_left_gaps && !entry.is_lost);
        self.has_pending_gaps
            .store(has_pending_gaps, Ordering::Release);
        result
    }

    /// Updates the counters of the report.
    pub(crate) fn count(&self, update: impl FnOnce(&mut CorruptionReport)) {
        update(&mut self.totals.lock());
    }

    pub(crate) fn report(&self) -> CorruptionReport {
        let now = runtime::time::now();
        let awaiting_repair = self
            .entries_by_start
            .lock()
            .iter()
            .filter(|(_, entry)| !entry.is_lost)
            .map(|(start, entry)| CorruptedRange {
                range: *start..entry.end,
                path: entry.path.clone(),
                age: now.saturating_duration_since(entry.found_at),
            })
            .collect();
        CorruptionReport {
            awaiting_repair,
            ..self.totals.lock().clone()
        }
    }
}

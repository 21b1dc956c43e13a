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
    /// The latest file or directory that was repaired, rebuilt or replaced because it was corrupted.
    pub latest_repaired_file: Option<PathBuf>,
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
}

#[derive(Default)]
pub(crate) struct CorruptedRanges {
    entries_by_start: Mutex<BTreeMap<u64, Entry>>,
    /// The ranges that a scan has skipped, in the order of the log. Their records may be missing from
    /// their queues and indexes, even after the repair.
    skipped: Mutex<Vec<Range<u64>>>,
    /// Whether there are skipped ranges. Readers check this flag without taking the lock.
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
    /// Held while a failed read is examined, so that another thread can wait for the result.
    pub(crate) examination_lock: Mutex<()>,
}

impl CorruptedRanges {
    pub(crate) fn set_listener(&self, listener: CorruptionListener) {
        let _ = self.listener.set(listener);
    }

    /// Adds and logs a range of the file at `path`, unless its start is listed already.
    pub(crate) fn add(&self, range: Range<u64>, path: &Path) {
        let mut entries = self.entries_by_start.lock();
        if entries.len() >= MAX_CORRUPTED_RANGES || entries.contains_key(&range.start) {
            return;
        }
        let entry = Entry {
            end: range.end,
            path: path.to_owned(),
            found_at: runtime::time::now(),
            is_lost: false,
        };
        entries.insert(range.start, entry);
        drop(entries);

        tracing::error!(path = %path.display(), from = range.start, to = range.end, "a part of the commit log is damaged");
        if let Some(listener) = self.listener.get() {
            listener();
        }
    }

    /// Tells the repair task that the disk has failed to read a part of `range`. If a range that
    /// awaits repair may be the cause, only counts the reader as waiting.
    #[cold]
    pub(crate) fn report_failed_read(&self, range: Range<u64>) {
        let is_explained = self
            .entries_by_start
            .lock()
            .range(..range.end)
            .next_back()
            .is_some_and(|(_, entry)| entry.end > range.start && !entry.is_lost);
        if is_explained && self.are_reads_held() {
            return self.count_wait();
        }

        *self.failed_read.lock() = Some(range);
        if let Some(listener) = self.listener.get() {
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

        self.count_wait();
        RangeState::AwaitingRepair
    }

    /// Counts a read that has failed on a listed range, provided that readers wait for repairs.
    pub(crate) fn count_wait(&self) {
        if self.are_reads_held() {
            self.wait_count.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(crate) fn wait_count(&self) -> u64 {
        self.wait_count.load(Ordering::Relaxed)
    }

    /// Whether readers wait for repairs.
    pub(crate) fn are_reads_held(&self) -> bool {
        self.listener.get().is_some()
    }

    /// Whether a queue or an index may lack a record that is, or may still be, repaired.
    pub(crate) fn has_pending_gaps(&self) -> bool {
        self.has_pending_gaps.load(Ordering::Acquire) && self.are_reads_held()
    }

    /// Whether a part of `range` is neither repaired nor given up.
    pub(crate) fn awaits_repair(&self, range: &Range<u64>) -> bool {
        let entries = self.entries_by_start.lock();
        let mut earlier = entries.range(..range.end);
        earlier.any(|(_, entry)| entry.end > range.start && !entry.is_lost)
    }

    /// The ranges that a scan has skipped, in the order of the log.
    pub(crate) fn skipped(&self) -> Vec<Range<u64>> {
        self.skipped.lock().clone()
    }

    /// The total length of the ranges that a scan has skipped.
    pub(crate) fn skipped_bytes(&self) -> u64 {
        let skipped = self.skipped.lock();
        skipped.iter().map(|range| range.end - range.start).sum()
    }

    /// Records that a scan has skipped the records in `range`, if it has any.
    pub(crate) fn mark_skipped(&self, range: Range<u64>) {
        self.change_skipped(|skipped| {
            let covers = |other: &Range<u64>| other.start <= range.start && range.end <= other.end;
            if range.is_empty() || skipped.iter().any(covers) {
                return;
            }
            let index = skipped.partition_point(|other| other.start < range.start);
            skipped.insert(index, range);

            // No range may be forgotten, but a range may include records that were not skipped.
            if skipped.len() > MAX_CORRUPTED_RANGES {
                let second = skipped.remove(1);
                skipped[0].end = skipped[0].end.max(second.end);
            }
        });
    }

    /// Records that a rebuild has skipped the corrupted `range`, unless that range is given up. This
    /// can happen until the repair task has started, because readers do not wait for it.
    pub(crate) fn mark_skipped_if_repairable(&self, range: &Range<u64>) {
        if self.awaits_repair(range) {
            self.mark_skipped(range.clone());
        }
    }

    /// Records that the queues have all records of these [skipped](Self::skipped) ranges again.
    pub(crate) fn mark_dispatched(&self, ranges: &[Range<u64>]) {
        self.change_skipped(|skipped| skipped.retain(|range| !ranges.contains(range)));
    }

    /// Forgets the ranges from `position` on, because the log is truncated there.
    pub(crate) fn truncate(&self, position: u64) {
        self.remove(position..u64::MAX);
        if let Some(listed) = self.around(position) {
            let rest = listed.start..position;
            self.replace(listed.start, &[rest]);
        }

        self.change_skipped(|skipped| {
            skipped.retain_mut(|range| {
                range.end = range.end.min(position);
                range.start < range.end
            });
        });
    }

    fn change_skipped(&self, change: impl FnOnce(&mut Vec<Range<u64>>)) {
        let mut skipped = self.skipped.lock();
        change(&mut skipped);
        self.has_pending_gaps
            .store(!skipped.is_empty(), Ordering::Release);
    }

    /// Lets readers skip the range that begins at `start`.
    pub(crate) fn mark_lost(&self, start: u64) {
        if let Some(entry) = self.entries_by_start.lock().get_mut(&start) {
            entry.is_lost = true;
        }
    }

    /// Removes the ranges that begin within `starts`.
    pub(crate) fn remove(&self, starts: Range<u64>) {
        let mut entries = self.entries_by_start.lock();
        entries.retain(|start, _| !starts.contains(start));
    }

    /// Replaces the range that begins at `start` by these parts of it.
    pub(crate) fn replace(&self, start: u64, parts: &[Range<u64>]) {
        let mut entries = self.entries_by_start.lock();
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
    }

    /// Makes the report name `path` as the latest repaired file.
    pub(crate) fn note_repaired_file(&self, path: &Path) {
        self.totals.lock().latest_repaired_file = Some(path.to_owned());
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

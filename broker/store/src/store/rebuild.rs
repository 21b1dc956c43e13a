//! Rebuilds the key index or the index of the light queues while the store runs.
//!
//! A second index is built from the log, in the directory [`DIRECTORY`]. That is done by the reader
//! of a light queue or the scrubber if they find the corruption, and otherwise by the thread
//! `store-rebuild`. Writes to the log wait only while the last few records are added and the two
//! indexes are exchanged.

use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use runtime::sync::Mutex;

use crate::commit_log::record::{self, StoredRecord};
use crate::consume_queue::{ConsumeQueue, CqUnit, light, remove_directory};
use crate::error::{StoreError, error_chain};
use crate::fs::slot_file::sync_parent_dir;
use crate::index::rebuild::{ExpectedKeys, IndexCheckCursor};
use crate::index::{IndexService, PendingIndexEntry, index_dir};
use crate::recovery::index_hashes;
use crate::store::MessageStore;

/// The directory of the store in which an index is built.
pub(super) const DIRECTORY: &str = "rebuilding";
/// A rebuild writes its index, and checks for a shutdown, after this many bytes of the log.
const STEP_BYTES: u64 = 8 << 20;
/// Writes are stopped once the rebuild is within this many bytes of the end of the log.
const FINAL_BYTES: u64 = 1 << 20;
/// The pause after a failed rebuild. It doubles with each further failure, because an attempt can
/// read the whole log before it fails.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_mins(5);
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

#[derive(Default)]
pub(super) struct IndexRebuilds {
    /// The mutex is held during a rebuild, and is locked before the store's six locks.
    backoff: Mutex<Backoff>,
    /// Only the scrubber locks this mutex, before [`Self::backoff`].
    key_index_check: Mutex<KeyIndexCheck>,
    /// Whether retention has failed to read the index of the light queues.
    is_light_queue_check_due: AtomicBool,
}

#[derive(Default)]
struct Backoff {
    /// The pause after the latest failure.
    pause: Duration,
    /// The monotonic time before which no rebuild begins.
    paused_until: Duration,
}

/// How far the scrubber has compared the key index with the log.
#[derive(Default)]
struct KeyIndexCheck {
    cursor: Option<IndexCheckCursor>,
    /// The end of the last compared range.
    log_position: u64,
    generation: u64,
}

/// The keys of the records that one step of the scrubber has verified.
pub(super) struct ScrubbedKeys {
    keys: ExpectedKeys,
    /// The index need not have the records from this position on.
    indexed_end: u64,
    /// The [generation](IndexService::generation) of the index when the step began.
    generation: u64,
}

impl ScrubbedKeys {
    pub(super) fn add(&mut self, record: &StoredRecord<'_>) {
        if record.phy_offset < self.indexed_end {
            for key in keys_of(record) {
                let position = key.phy_offset as i64;
                self.keys
                    .insert((position, key.key_hash), key.store_timestamp);
            }
        }
    }
}

pub(super) fn keys_of(
    record: &StoredRecord<'_>,
) -> impl Iterator<Item = PendingIndexEntry> + use<> {
    let mut hashes = smallvec::SmallVec::new();
    let prefix = record::java_hash(record::java_hash(0, record.topic), "#");
    index_hashes(record, prefix, &mut hashes);

    let phy_offset = record.phy_offset;
    let store_timestamp = record.store_timestamp;
    hashes.into_iter().map(move |key_hash| PendingIndexEntry {
        key_hash,
        phy_offset,
        store_timestamp,
    })
}

/// The operations on an index that is being built.
struct Replacement<'a, T> {
    /// Adds a record in memory.
    add: &'a dyn Fn(&StoredRecord<'_>),
    write: &'a dyn Fn() -> Result<(), StoreError>,
    /// Syncs the index, and does the slow part of the exchange.
    prepare: &'a dyn Fn() -> Result<T, StoreError>,
    /// Replaces the corrupted index. The arguments are the log position up to which records were
    /// added, and the result of [`Self::prepare`].
    install: &'a dyn Fn(u64, T) -> Result<(), StoreError>,
}

impl MessageStore {
    /// One round of the thread `store-rebuild`. After a failure, a later round tries again.
    pub(super) fn rebuild_round(&self) {
        if self.poisoned().is_some() {
            return;
        }

        let may_rebuild = true;
        self.dispatch_skipped_records(may_rebuild);

        let is_check_due = &self.index_rebuilds.is_light_queue_check_due;
        if is_check_due.swap(false, Ordering::AcqRel) {
            let is_corrupted = || {
                let result = self.queues.light_queue_index.expire(self.log.min_offset());
                result.is_err_and(|error| {
                    matches!(error, StoreError::Damaged(_)) || error.is_device_error()
                })
            };
            if self.rebuild_light_queues(is_corrupted, &|_| false).is_err() {
                is_check_due.store(true, Ordering::Release);
            }
        }

        self.rebuild_key_index_if_corrupted();
    }

    /// Has the light queues rebuilt in the background, if their expired units cannot be read.
    pub(super) fn request_light_queue_check(&self) {
        let is_check_due = &self.index_rebuilds.is_light_queue_check_due;
        is_check_due.store(true, Ordering::Release);
    }

    pub(super) fn is_rebuilding_index(&self) -> bool {
        self.index_rebuilds.backoff.try_lock().is_none()
    }

    /// Reads units of a light queue, and first rebuilds the index if they are damaged.
    pub(super) fn light_queue_units(
        &self,
        queue: &ConsumeQueue,
        offset: i64,
        count: usize,
        out: &mut Vec<CqUnit>,
    ) -> io::Result<()> {
        let index = &self.queues.light_queue_index;
        match index.units(queue.topic(), offset, count, out) {
            Err(error) if light::LightQueueIndex::may_be_damage(&error) => {
                let is_corrupted = || index.is_damaged_at(queue.topic(), offset, count);
                self.rebuild_light_queues(is_corrupted, &|_| false)
                    .map_err(io::Error::other)?;
                index.units(queue.topic(), offset, count, out)
            }
            result => result,
        }
    }

    /// Rebuilds the index of the light queues, if `is_corrupted` confirms that this is still
    /// needed. A queue keeps its offsets, unless `is_incomplete` says that it lacks a record.
    #[cold]
    pub(super) fn rebuild_light_queues(
        &self,
        is_corrupted: impl FnOnce() -> bool,
        is_incomplete: &dyn Fn(&str) -> bool,
    ) -> Result<(), StoreError> {
        let index = &self.queues.light_queue_index;
        let path = self.config.root.join(light::DIRECTORY);
        self.rebuild_index(&path, is_corrupted, |directory| {
            let rebuilt = index.create_replacement(directory)?;
            self.fill_and_install(&Replacement {
                add: &|record| rebuilt.push_record(record, &self.config.delay_levels_ms),
                write: &|| rebuilt.write(),
                prepare: &|| rebuilt.sync().map(|()| index.compare_heads(&rebuilt)),
                install: &|log_end, differences| {
                    index.replace_with(&rebuilt, log_end, differences, is_incomplete)
                },
            })?;

            // Retention may have deleted records that the rebuild had already added.
            self.is_expiry_pending.store(true, Ordering::Release);
            index.save_now()
        })
    }

    /// Rebuilds the key index if it is marked as corrupted. The mark stays after a failure.
    fn rebuild_key_index_if_corrupted(&self) {
        let Some(index) = self.index.as_ref().filter(|index| index.is_corrupted()) else {
            return;
        };

        let is_corrupted = || index.is_corrupted();
        let _ = self.rebuild_index(&index_dir(&self.config.root), is_corrupted, |directory| {
            let rebuilt = index.create_replacement(directory)?;
            self.fill_and_install(&Replacement {
                add: &|record| {
                    rebuilt.submit(keys_of(record));
                },
                write: &|| rebuilt.catch_up(),
                prepare: &|| rebuilt.write().and_then(|()| rebuilt.sync()),
                install: &|_, ()| index.replace_with(&rebuilt),
            })
        });
    }

    /// Calls `rebuild` with an empty directory, in order to replace the index at `path`. Fails at
    /// once if a rebuild is running or cannot succeed now.
    fn rebuild_index(
        &self,
        path: &Path,
        is_corrupted: impl FnOnce() -> bool,
        rebuild: impl FnOnce(&Path) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        runtime::blocking::debug_assert_may_block();
        let postponed = || StoreError::Damaged(format!("{} awaits its rebuild", path.display()));
        let mut backoff = self
            .index_rebuilds
            .backoff
            .try_lock()
            .ok_or_else(postponed)?;
        if !is_corrupted() {
            return Ok(());
        }

        let ranges = &self.log.corrupted_ranges;
        let awaits_repair =
            || ranges.are_reads_held() && !ranges.report().awaiting_repair.is_empty();
        if awaits_repair() || self.clock.monotonic() < backoff.paused_until {
            return Err(postponed());
        }

        tracing::warn!(path = %path.display(), "reading the whole log to replace a corrupted index");
        let directory = self.config.root.join(DIRECTORY);
        let result = remove_directory(&*self.disk, &directory)
            .and_then(|()| self.check_space_for_rebuild(self.allocated_bytes(path)))
            .and_then(|()| {
                let result = self.disk.create_dir_all(&directory);
                result.map_err(|error| StoreError::io("create", &directory, error))
            })
            .and_then(|()| rebuild(&directory))
            .and_then(|()| {
                sync_parent_dir(&*self.disk, path).map_err(|error| StoreError::sync(path, error))
            });
        let _ = remove_directory(&*self.disk, &directory);

        // If the rebuild has found corruption in the log, it can be repeated after the repair.
        if result.is_ok() {
            *backoff = Backoff::default();
        } else if !awaits_repair() {
            backoff.pause = (backoff.pause * 2).clamp(FIRST_PAUSE, MAX_PAUSE);
            backoff.paused_until = self.clock.monotonic() + backoff.pause;
        }
        match &result {
            Ok(()) => self.report_rebuilt_index(path),
            Err(error) => {
                let error = error_chain(error);
                tracing::error!(path = %path.display(), error, "a corrupted index cannot be rebuilt now");
            }
        }
        result
    }

    /// Estimates the disk space of the files in `directory`. Files that cannot be examined count as 0.
    fn allocated_bytes(&self, directory: &Path) -> u64 {
        let entries = self.disk.read_dir(directory).unwrap_or_default();
        entries
            .iter()
            .filter_map(|entry| self.disk.metadata(&entry.path()).ok())
            .map(|metadata| metadata.blocks() * BLOCK_BYTES)
            .sum()
    }

    /// Fails if `needed_bytes` more would fill the disk so far that the store refuses messages.
    fn check_space_for_rebuild(&self, needed_bytes: u64) -> Result<(), StoreError> {
        let root = &self.config.root;
        let mut usage = self.disk_usage(root);
        usage.free_bytes = usage.free_bytes.saturating_sub(needed_bytes);

        if usage.ratio() * 100.0 > self.dynamic_config.warning_level_percent() {
            let cause = io::ErrorKind::StorageFull.into();
            return Err(StoreError::io("build a second index in", root, cause));
        }
        Ok(())
    }

    /// Adds all dispatched records to `replacement`, and installs it.
    fn fill_and_install<T>(&self, replacement: &Replacement<'_, T>) -> Result<(), StoreError> {
        let add_records = |range| {
            self.replay(range, &mut |record| {
                (replacement.add)(record);
                Ok(())
            })
        };
        let interrupted = || StoreError::Invalid("the log was truncated or closed".to_owned());
        let truncation_count = self.settled_truncation_count();
        let catch_up = |mut position: u64| {
            while position + FINAL_BYTES < self.confirm_offset() {
                if self.monitored_disk.is_closing() {
                    return Err(interrupted());
                }
                self.check_space_for_rebuild(0)?;

                let step_end = self.confirm_offset().min(position + STEP_BYTES);
                position = add_records(position..step_end)?;
                (replacement.write)()?;
            }
            Ok(position)
        };

        // The preparation can take long, so catch up again after it.
        let synced_end = catch_up(self.log.min_offset())?;
        let preparation = (replacement.prepare)()?;
        let position = catch_up(synced_end)?;

        let install = || {
            let _writer = self.writer.lock();
            if self.is_closed() || self.log.truncation_count() != truncation_count {
                return Err(interrupted());
            }
            let log_end = self.confirm_offset();
            add_records(position..log_end)?;
            (replacement.install)(log_end, preparation)
        };
        let result = install();

        // Other threads have left their records to the holder of the writer lock.
        self.drive();
        result
    }

    /// Calls `visit` with each record that starts in `range`, and returns the end of the last one.
    /// Skips expired and lost records. Fails at a record that may still be repaired.
    pub(super) fn replay(
        &self,
        range: Range<u64>,
        visit: &mut dyn FnMut(&StoredRecord<'_>) -> Result<(), StoreError>,
    ) -> Result<u64, StoreError> {
        let result = self.with_verifier(|verifier, end| {
            if end < range.end {
                return Err(io::Error::other("the log was truncated"));
            }

            let mut position = range.start.max(self.log.min_offset());
            while position < range.end {
                let span = verifier.span_at(position)?;
                if !span.is_intact {
                    let is_gone =
                        self.is_record_lost(position)? || position < self.log.min_offset();
                    if !is_gone {
                        return Err(io::Error::other("the log has changed meanwhile"));
                    }
                    let ranges = &self.log.corrupted_ranges;
                    ranges.mark_skipped_if_repairable(&span.range);
                } else if let Some(bytes) = verifier.unverified_record(position)?
                    && let Some(record) = StoredRecord::parse(bytes, false)
                {
                    visit(&record).map_err(io::Error::other)?;
                }
                position = span.range.end.max(self.log.min_offset());
            }
            Ok(position)
        });
        result.map_err(|error| StoreError::io("read", self.log.dir(), error))
    }

    /// Counts the truncations of the log, after waiting for one that is in progress.
    fn settled_truncation_count(&self) -> u64 {
        let _flush = self.flush_lock.lock();
        self.log.truncation_count()
    }

    /// Returns the generation of `index`, after waiting for a truncation that is in progress.
    fn settled_generation(&self, index: &IndexService) -> u64 {
        let _flush = self.flush_lock.lock();
        index.generation()
    }

    /// Prepares a step of the scrubber. Returns `None` if there is no key index to check now.
    pub(super) fn begin_key_index_check(&self) -> Option<ScrubbedKeys> {
        let index = self.index.as_ref()?;
        let keys = ScrubbedKeys {
            generation: self.settled_generation(index),
            indexed_end: self.confirm_offset(),
            keys: ExpectedKeys::new(),
        };
        if let Err(error) = index.catch_up() {
            self.background_failed(error);
            return None;
        }
        Some(keys)
    }

    /// Compares the key index with the `range` of the log that the scrubber has just verified, and
    /// rebuilds a corrupted index. `is_last` says whether the range completes a pass.
    pub(super) fn check_key_index(&self, scrubbed: ScrubbedKeys, range: Range<u64>, is_last: bool) {
        let Some(index) = &self.index else {
            return;
        };
        let mut check = self.index_rebuilds.key_index_check.lock();
        if range.start < check.log_position || check.generation != scrubbed.generation {
            check.cursor = None;
        }
        check.log_position = range.end;
        check.generation = scrubbed.generation;

        if !index.is_corrupted() {
            let mut result = index.check(&mut check.cursor, &range, scrubbed.keys);
            if let Some(cursor) = check.cursor.take_if(|_| is_last || result.is_err()) {
                result = result.and_then(|()| index.finish_check(cursor));
            }

            // Truncation and retention remove entries too.
            if let Err(cause) = result
                && self.settled_generation(index) == scrubbed.generation
                && self.log.min_offset() <= range.start
                && let Err(error) = index.report_corruption(scrubbed.generation, &cause)
            {
                tracing::error!(%cause, %error, "the key index cannot be checked now");
            }
        }

        self.rebuild_key_index_if_corrupted();
    }
}

//! Rebuilds the key index or the index of the light queues while the store runs.
//!
//! The thread that has found the corruption builds a second index from the log, in the directory
//! [`DIRECTORY`]. The corrupted index stays in use meanwhile. Appends wait only while the last few
//! records are added and the two indexes are exchanged.

use std::io;
use std::ops::Range;
use std::path::Path;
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
/// Appends are stopped once the rebuild is within this many bytes of the end of the log.
const FINAL_BYTES: u64 = 1 << 20;
/// The pause after a failed rebuild. An attempt can read the whole log before it fails.
const RETRY_INTERVAL: Duration = Duration::from_mins(5);

#[derive(Default)]
pub(super) struct IndexRebuilds {
    /// The monotonic time before which no rebuild begins. The mutex is held during a rebuild, and
    /// is locked before the store's six locks.
    paused_until: Mutex<Duration>,
    /// Only the scrubber locks this mutex, before [`Self::paused_until`].
    key_index_check: Mutex<KeyIndexCheck>,
}

/// How far the scrubber has compared the key index with the log.
#[derive(Default)]
struct KeyIndexCheck {
    cursor: Option<IndexCheckCursor>,
    /// The end of the last compared range.
    log_position: u64,
    truncation_count: u64,
    is_corrupted: bool,
}

/// The keys of the records that one step of the scrubber has verified.
pub(super) struct ScrubbedKeys {
    keys: ExpectedKeys,
    /// The index need not have the records from this position on.
    indexed_end: u64,
    truncation_count: u64,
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

fn keys_of(record: &StoredRecord<'_>) -> impl Iterator<Item = PendingIndexEntry> + use<> {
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
struct Replacement<'a> {
    /// Adds a record in memory.
    add: &'a dyn Fn(&StoredRecord<'_>),
    write: &'a dyn Fn() -> Result<(), StoreError>,
    sync: &'a dyn Fn() -> Result<(), StoreError>,
    /// Replaces the corrupted index. The argument is the log position up to which records were
    /// added.
    install: &'a dyn Fn(u64) -> Result<(), StoreError>,
}

impl MessageStore {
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
                self.rebuild_light_queues(|| index.is_damaged_at(queue.topic(), offset, count))
                    .map_err(io::Error::other)?;
                index.units(queue.topic(), offset, count, out)
            }
            result => result,
        }
    }

    /// Rebuilds the index of the light queues, if `is_corrupted` confirms that this is still
    /// needed.
    #[cold]
    pub(super) fn rebuild_light_queues(
        &self,
        is_corrupted: impl FnOnce() -> bool,
    ) -> Result<(), StoreError> {
        let index = &self.queues.light_queue_index;
        let path = self.config.root.join(light::DIRECTORY);
        self.rebuild_index(&path, is_corrupted, |directory| {
            let rebuilt = index.create_replacement(directory)?;
            self.fill_and_install(&Replacement {
                add: &|record| rebuilt.push_record(record, &self.config.delay_levels_ms),
                write: &|| rebuilt.write(),
                sync: &|| rebuilt.sync(),
                install: &|log_end| index.replace_with(&rebuilt, log_end),
            })?;
            index.save_now()
        })
    }

    #[cold]
    fn rebuild_key_index(&self, index: &IndexService) -> Result<(), StoreError> {
        let is_corrupted = || true;
        self.rebuild_index(&index_dir(&self.config.root), is_corrupted, |directory| {
            let rebuilt = index.create_replacement(directory)?;
            self.fill_and_install(&Replacement {
                add: &|record| {
                    rebuilt.submit(keys_of(record));
                },
                write: &|| rebuilt.catch_up(),
                sync: &|| rebuilt.write().and_then(|()| rebuilt.sync()),
                install: &|_| index.replace_with(&rebuilt),
            })
        })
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
        let mut paused_until = self
            .index_rebuilds
            .paused_until
            .try_lock()
            .ok_or_else(postponed)?;
        if !is_corrupted() {
            return Ok(());
        }

        let ranges = &self.log.corrupted_ranges;
        let awaits_repair =
            || ranges.are_reads_held() && !ranges.report().awaiting_repair.is_empty();
        if awaits_repair() || self.clock.monotonic() < *paused_until {
            return Err(postponed());
        }

        tracing::warn!(path = %path.display(), "reading the whole log to replace a corrupted index");
        let directory = self.config.root.join(DIRECTORY);
        let result = remove_directory(&*self.disk, &directory)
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
        if result.is_err() && !awaits_repair() {
            *paused_until = self.clock.monotonic() + RETRY_INTERVAL;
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

    /// Adds all dispatched records to `replacement`, and installs it.
    fn fill_and_install(&self, replacement: &Replacement<'_>) -> Result<(), StoreError> {
        let interrupted = || StoreError::Invalid("the log was truncated or closed".to_owned());
        let truncation_count = self.settled_truncation_count();
        let catch_up = |mut position: u64| {
            while position + FINAL_BYTES < self.confirm_offset() {
                if self.monitored_disk.is_closing() {
                    return Err(interrupted());
                }
                let step_end = self.confirm_offset().min(position + STEP_BYTES);
                position = self.replay(position..step_end, replacement.add)?;
                (replacement.write)()?;
            }
            Ok(position)
        };

        // The sync can take long, so catch up again after it.
        let synced_end = catch_up(self.log.min_offset())?;
        (replacement.sync)()?;
        let position = catch_up(synced_end)?;

        let install = || {
            let _writer = self.writer.lock();
            if self.is_closed() || self.log.truncation_count() != truncation_count {
                return Err(interrupted());
            }
            let log_end = self.confirm_offset();
            self.replay(position..log_end, replacement.add)?;

            let _append = self.append_state.lock();
            (replacement.install)(log_end)
        };
        let result = install();

        // Other threads have left their records to the holder of the writer lock.
        self.drive();
        result
    }

    /// Calls `visit` with each record that starts in `range`, and returns the end of the last one.
    /// Skips expired and lost records. Fails at a record that may still be repaired.
    fn replay(
        &self,
        range: Range<u64>,
        visit: &dyn Fn(&StoredRecord<'_>),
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
                } else if let Some(bytes) = verifier.unverified_record(position)?
                    && let Some(record) = StoredRecord::parse(bytes, false)
                {
                    visit(&record);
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

    /// Prepares a step of the scrubber. Returns `None` if there is no key index to check now.
    pub(super) fn begin_key_index_check(&self) -> Option<ScrubbedKeys> {
        let index = self.index.as_ref()?;
        let keys = ScrubbedKeys {
            truncation_count: self.settled_truncation_count(),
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
        if range.start < check.log_position || check.truncation_count != scrubbed.truncation_count {
            check.cursor = None;
        }
        check.log_position = range.end;
        check.truncation_count = scrubbed.truncation_count;

        if !check.is_corrupted {
            let mut result = index.check(&mut check.cursor, &range, scrubbed.keys);
            if let Some(cursor) = check.cursor.take_if(|_| is_last || result.is_err()) {
                result = result.and_then(|()| index.finish_check(cursor));
            }

            // Truncation and retention remove entries too.
            if let Err(error) = result
                && self.settled_truncation_count() == scrubbed.truncation_count
                && self.log.min_offset() <= range.start
            {
                tracing::error!(%error, "the key index is corrupted");
                check.is_corrupted = true;
            }
        }

        // After a failure, a later step tries again.
        if check.is_corrupted && self.rebuild_key_index(index).is_ok() {
            check.is_corrupted = false;
        }
    }
}

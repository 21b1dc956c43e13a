//! Dispatches the records that a scan of the log has *skipped*, once they are repaired.
//!
//! Recovery cannot wait for the repair of a corrupted range, so the records in that range are
//! missing from their queues, their light queues and the key index. No later recovery reads these
//! records again. The file [`FILE`] therefore lists the skipped ranges until they are dispatched.
//!
//! Dispatching a range adds only what is missing, so it can be repeated after a crash.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use runtime::sync::Mutex;

use crate::commit_log::record::{self, StoredRecord};
use crate::commit_log::repair::outdated_plan_error;
use crate::consume_queue::{ConsumeQueue, CqUnit};
use crate::error::StoreError;
use crate::fs::slot_file::replace_file;
use crate::light_queue_map;
use crate::recovery::ignore_disk_full;
use crate::store::MessageStore;
use crate::store::rebuild::keys_of;

/// Has one line for each skipped range, with its start and its end as decimal numbers. Each topic
/// that was deleted since then has a line with the log position of the deletion, [`DELETED`] and the
/// topic's name.
const FILE: &str = "skipped";
const DELETED: &str = " deleted ";

#[derive(Default)]
pub(super) struct SkippedRecords {
    /// Held while skipped records are dispatched. It is locked before all other locks of the store.
    dispatch_lock: Mutex<()>,
    /// The content of [`FILE`].
    saved_text: Mutex<String>,
    /// The log position of each topic's deletion, for the deletions since a range was skipped.
    deletion_position_by_topic: Mutex<BTreeMap<String, u64>>,
}

/// The work that remains after the single records of the skipped ranges were examined.
#[derive(Default)]
struct RemainingWork {
    /// The light queues that lack a record, each with the log position of the last such record.
    incomplete_light_queues: HashMap<String, u64>,
    /// The queues that lack a record whose offset precedes their first file.
    queues_without_first_files: Vec<Arc<ConsumeQueue>>,
}

impl MessageStore {
    /// Adds the ranges that earlier processes have skipped to those of this recovery, and saves them.
    pub(super) fn load_skipped_ranges(&self) -> Result<(), StoreError> {
        let path = self.config.root.join(FILE);
        let bytes = match self.disk.read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => {
                tracing::error!(path = %path.display(), %error, "repaired records may stay missing from their queues");
                Vec::new()
            }
        };

        let text = String::from_utf8_lossy(&bytes);
        for line in text.lines() {
            if let Some((position, topic)) = line.split_once(DELETED)
                && let Ok(position) = position.parse::<u64>()
            {
                self.exclude_skipped_records(topic, position);
            } else if let Some((start, end)) = line.split_once(' ')
                && let (Ok(start), Ok(end)) = (start.parse::<u64>(), end.parse::<u64>())
            {
                self.log.corrupted_ranges.mark_skipped(start..end);
            }
        }
        *self.skipped_records.saved_text.lock() = text.into_owned();
        self.save_skipped_ranges()?;

        // This lists the ranges that are still corrupted for repair.
        self.dispatch_repaired_records();
        Ok(())
    }

    /// Makes [`FILE`] match the skipped ranges. Call this before saving a checkpoint that keeps
    /// recovery from reading these ranges again. On a full disk, the next call tries again.
    pub(super) fn save_skipped_ranges(&self) -> Result<(), StoreError> {
        let mut saved_text = self.skipped_records.saved_text.lock();
        let text = self.skipped_file_text();
        if text == *saved_text {
            return Ok(());
        }

        let path = self.config.root.join(FILE);
        let result = if text.is_empty() {
            self.disk.remove_file_if_exists(&path)
        } else {
            replace_file(&*self.disk, &path, text.as_bytes())
        };
        if result.is_ok() {
            *saved_text = text;
        }
        ignore_disk_full(result.map_err(|error| StoreError::io("write", path, error)))
    }

    /// Returns the text that [`FILE`] should have. Forgets the deletions if no range is left.
    fn skipped_file_text(&self) -> String {
        let mut deletions = self.skipped_records.deletion_position_by_topic.lock();
        let ranges = self.log.corrupted_ranges.skipped();
        if ranges.is_empty() {
            deletions.clear();
        }

        let range_lines = ranges
            .iter()
            .map(|range| format!("{} {}\n", range.start, range.end));
        let deletion_lines = deletions
            .iter()
            .filter(|(topic, _)| !topic.contains('\n'))
            .map(|(topic, position)| format!("{position}{DELETED}{topic}\n"));
        range_lines.chain(deletion_lines).collect()
    }

    /// Keeps the skipped records before `position` from returning to the queues of a deleted topic.
    pub(super) fn exclude_skipped_records(&self, topic: &str, position: u64) {
        if !self.log.corrupted_ranges.skipped().is_empty() {
            let mut positions = self.skipped_records.deletion_position_by_topic.lock();
            let latest = positions.entry(topic.to_owned()).or_default();
            *latest = position.min(self.confirm_offset()).max(*latest);
        }
    }

    /// Whether `topic` was deleted after the skipped record at `position`. A light queue is also
    /// deleted together with its parent topic.
    fn is_deleted_after(&self, topic: &str, position: u64) -> bool {
        let (parent, _) = light_queue_map::split(topic);
        let positions = self.skipped_records.deletion_position_by_topic.lock();
        [topic, parent]
            .iter()
            .any(|name| positions.get(*name).is_some_and(|end| position < *end))
    }

    /// Dispatches the skipped records if all of them are repaired or given up, and if that needs no
    /// rebuild. Otherwise leaves them to the thread that rebuilds indexes.
    pub(super) fn dispatch_repaired_records(&self) {
        let may_rebuild = false;
        self.dispatch_skipped_records(may_rebuild);
        self.signals.rebuild.raise();
    }

    /// Like [`Self::dispatch_repaired_records`], but rebuilds the light queues if they need it and
    /// `may_rebuild` is set. After an error, a later call tries again.
    pub(super) fn dispatch_skipped_records(&self, may_rebuild: bool) {
        // A rebuild that is running may have passed the records before their repair.
        if self.log.corrupted_ranges.skipped().is_empty() || self.is_rebuilding_index() {
            return;
        }

        let _dispatching = self.skipped_records.dispatch_lock.lock();
        if let Err(error) = self.try_dispatch_skipped_records(may_rebuild) {
            self.log.read_error_logger.of_dispatch(&error);
        }
    }

    fn try_dispatch_skipped_records(&self, may_rebuild: bool) -> Result<(), StoreError> {
        let corrupted_ranges = &self.log.corrupted_ranges;
        let truncation_count = self.log.truncation_count();
        let ranges = corrupted_ranges.skipped();
        let awaits_repair = || {
            // Retention may have deleted a range meanwhile.
            corrupted_ranges.remove(0..self.log.min_offset());
            let mut skipped = ranges.iter();
            skipped.any(|range| corrupted_ranges.awaits_repair(range))
        };
        if ranges.is_empty() || awaits_repair() {
            return Ok(());
        }

        let mut remaining = RemainingWork::default();
        for range in &ranges {
            self.replay(self.dispatched_part_of(range)?, &mut |record| {
                self.restore_unit(record, truncation_count, &mut remaining)?;
                self.find_incomplete_light_queues(record, &mut remaining);
                self.check_keys_are_indexed(record)
            })?;
        }

        // After a restart, only the replay finds out that a range is still corrupted.
        if awaits_repair() {
            return Ok(());
        }
        for queue in &remaining.queues_without_first_files {
            self.queues.rebuild_first_files(queue)?;
        }

        let light_queues = &remaining.incomplete_light_queues;
        if !light_queues.is_empty() {
            if !may_rebuild {
                return Ok(());
            }
            let is_incomplete = |queue: &str| {
                let position = light_queues.get(queue);
                position.is_some_and(|position| !self.is_deleted_after(queue, *position))
            };
            self.rebuild_light_queues(|| true, &is_incomplete)?;
        }

        // The new entries must be on disk before the ranges are forgotten.
        let force_sync = true;
        ignore_disk_full(self.save_offsets(force_sync))?;
        corrupted_ranges.mark_dispatched(&ranges);
        self.save_skipped_ranges()
    }

    /// Returns the part of `range` that is in the log and below the confirm offset. The result starts
    /// at a record even if `range` was saved for a log that has been replaced since.
    fn dispatched_part_of(&self, range: &Range<u64>) -> Result<Range<u64>, StoreError> {
        let start = range.start.max(self.log.min_offset());
        let end = range.end.min(self.confirm_offset());
        if start >= end {
            return Ok(0..0);
        }

        let first_span = self
            .with_verifier(|verifier, _| verifier.span_around(start))
            .map_err(|error| StoreError::io("read", self.log.dir(), error))?;
        Ok(first_span.range.start..end)
    }

    /// Adds a record's entry (*unit*) to its queue, unless the queue has a message at that offset.
    fn restore_unit(
        &self,
        record: &StoredRecord<'_>,
        truncation_count: u64,
        remaining: &mut RemainingWork,
    ) -> Result<(), StoreError> {
        if !record::enters_queue(record.sys_flag)
            || self.is_light_queue(record.topic)
            || self.is_deleted_after(record.topic, record.phy_offset)
        {
            return Ok(());
        }
        let queue = match self.queues.get(record.topic, record.queue_id) {
            Err(StoreError::Invalid(_)) => return Ok(()),
            result => result?,
        };

        // A queue that begins after the record gets fillers up to there once its file is written.
        let offset = record.queue_offset;
        let precedes_queue = offset < queue.min_offset();
        if precedes_queue {
            self.queues.write_dirty(self.tail_cache.min_offset())?;
        }

        let unit = CqUnit::of(record, &self.config.delay_levels_ms);
        let end_offset = queue.max_offset();
        if offset >= end_offset || (precedes_queue && !queue.has_files()) {
            return self.append_unit(&queue, end_offset, (offset, unit), truncation_count);
        }

        match self.queues.unit(&queue, offset)? {
            Some(stored) if stored.is_filler() => {
                let is_current = || self.log.truncation_count() == truncation_count;
                self.queues
                    .replace_units(&queue, &[(offset, unit)], is_current)
                    .map_err(|e| StoreError::io("write a queue in", &self.config.root, e))?;
                if precedes_queue {
                    let log_start = self.log.min_offset();
                    self.queues.correct_min_offset(&queue, log_start)?;
                }
            }
            None if precedes_queue => {
                let queues = &mut remaining.queues_without_first_files;
                if !queues.iter().any(|other| Arc::ptr_eq(other, &queue)) {
                    queues.push(queue);
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Adds `unit` at `offset` to a queue that ends at `end_offset`, if the queue has no later record.
    /// Fails if the queue or the log has changed meanwhile.
    fn append_unit(
        &self,
        queue: &Arc<ConsumeQueue>,
        end_offset: i64,
        (offset, unit): (i64, CqUnit),
        truncation_count: u64,
    ) -> Result<(), StoreError> {
        if self.queues.has_record_from(queue, unit.phy_offset as u64)? {
            return Ok(());
        }

        let append = || {
            let _writer = self.writer.lock();
            let _append = self.append_state.lock();
            let is_current = self.log.truncation_count() == truncation_count
                && queue.max_offset() == end_offset
                && queue.end_offset() <= end_offset;
            if !is_current {
                return Err(outdated_plan_error());
            }

            // A queue without any record may have learned its end from the master's state.
            if offset < end_offset {
                self.queues.restart_queue(queue, offset)?;
            }
            self.queues.push(queue, offset, unit)?;
            if offset + 1 < end_offset {
                self.queues.push(queue, end_offset - 1, CqUnit::FILLER)?;
            }
            self.queues.reset_next_append_offset(queue);
            Ok(())
        };
        let result = append();

        // Other threads may have left their writes to the holder of the writer lock.
        self.drive();
        result
    }

    fn find_incomplete_light_queues(
        &self,
        record: &StoredRecord<'_>,
        remaining: &mut RemainingWork,
    ) {
        let index = &self.queues.light_queue_index;
        let position = record.phy_offset;

        for (queue, offset) in index.offsets_of(record) {
            let mut units = Vec::new();
            let has_message = index.units(&queue, offset, 1, &mut units).is_ok()
                && units.iter().any(|unit| !unit.is_filler());

            // A record that removes a queue has no offset in it.
            if offset >= 0 && !has_message && !self.is_deleted_after(&queue, position) {
                remaining.incomplete_light_queues.insert(queue, position);
            }
        }
    }

    /// Marks the key index as corrupted if it lacks a record. Its entries are in the order of the
    /// log, so only a rebuild can add that record.
    fn check_keys_are_indexed(&self, record: &StoredRecord<'_>) -> Result<(), StoreError> {
        let (Some(index), Some(key)) = (&self.index, keys_of(record).next()) else {
            return Ok(());
        };

        let generation = index.generation();
        let position = record.phy_offset;
        let newest_match = index.query(key.key_hash, 1, i64::MIN, i64::MAX, position + 1);
        if newest_match.is_ok_and(|positions| positions == [position]) {
            return Ok(());
        }

        let cause = StoreError::Damaged(format!("the repaired record at {position} is missing"));
        index.report_corruption(generation, &cause)?;
        if !index.is_corrupted() {
            return Err(outdated_plan_error());
        }
        Ok(())
    }
}

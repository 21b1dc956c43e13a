//! Loads the state from a log that has lost state records to corruption.
//!
//! The *current state* is the one in memory, which at startup comes from the JSON files. It takes
//! the place of the lost records. Rows hold absolute values, so the intact records after that place
//! correct whatever is outdated in the current state.

use std::ops::Range;

use super::reader::Attachment;
use super::record::{ITEMS_PER_ROW, MergedStateLogChanges, StateLogRecordKind, StateLogRow};
use super::{StateLog, StateLogInner, StateLogRecordError, StateRecordEntry};
use crate::metadata::offset::ConsumerOffsetRow;
use crate::metadata::topic::STATE_TOPIC;

impl StateLog {
    /// Whether this broker has had to skip a lost state record since it started.
    pub fn has_skipped_lost_records(&self) -> bool {
        self.inner.lock().has_skipped_lost_records
    }

    /// Whether the log has given up a range since the last call. That range may have held a state
    /// record, which a new snapshot makes unnecessary.
    pub(super) fn take_new_loss(&self, inner: &mut StateLogInner) -> bool {
        let lost_count = self.store.corruption_report().lost_count;
        std::mem::replace(&mut inner.seen_lost_range_count, lost_count) != lost_count
    }

    /// Whether the queue lacks the entry of a record before `end`, because recovery has skipped
    /// that record. The kind of such a record is unknown.
    pub(super) fn has_gaps(&self, end: i64) -> bool {
        let has_filler = |records: Vec<_>| records.iter().any(|record| self.is_filler(record));
        self.lacks_first_records() || self.records(0..end).is_ok_and(has_filler)
    }

    /// Whether the queue lacks its first records although no part of the log has expired.
    fn lacks_first_records(&self) -> bool {
        self.store.min_phy_offset() == 0 && self.store.min_offset(STATE_TOPIC, 0) > 0
    }

    /// Whether the queue entry points to no record.
    fn is_filler(&self, record: &StateRecordEntry) -> bool {
        u64::from(record.size) > self.store.segment_size()
    }

    fn is_lost(&self, record: &StateRecordEntry) -> Result<bool, StateLogRecordError> {
        if self.is_filler(record) {
            return Ok(true);
        }

        let bytes = self.store.record_at_known_position(record.phy_offset)?;
        Ok(bytes.is_none() && record.phy_offset >= self.store.min_phy_offset())
    }

    /// Loads the newest intact snapshot and the intact records after it. Fails with
    /// [`StateLogRecordError::Damaged`] if no record is lost, because the damage is then of another
    /// kind.
    ///
    /// `newer_than_state` and `has_foreign_offsets` are as in [`Self::load_snapshot`].
    /// `applied_end` is the queue offset up to which the current state follows the log, if it does.
    pub(super) fn load_intact_records(
        &self,
        inner: &mut StateLogInner,
        newer_than_state: Range<i64>,
        has_foreign_offsets: bool,
        applied_end: Option<i64>,
    ) -> Result<Attachment, StateLogRecordError> {
        let end = newer_than_state.end;
        let mut snapshot = self.newest_intact_snapshot(end)?;
        let start = snapshot.as_ref().map_or(0, |snapshot| snapshot.start);
        let all_records = self.records(start..end)?;
        let is_complete = all_records
            .last()
            .is_some_and(|last| last.queue_offset + 1 == end);

        let mut records = Vec::new();
        let mut last_lost_offset = None;
        for record in &all_records {
            if self.is_lost(record)? {
                last_lost_offset = Some(record.queue_offset);
            } else {
                records.push(*record);
            }
        }
        let has_loss = last_lost_offset.is_some() || self.lacks_first_records();
        if !has_loss || !is_complete {
            return Err(StateLogRecordError::Damaged);
        }
        inner.has_skipped_lost_records = true;

        // If the files are newer than the intact snapshot, a lost snapshot has logged their state.
        // The records before that one may be long outdated.
        let is_newer = |record: &StateRecordEntry| record.queue_offset >= newer_than_state.start;
        let is_log_newer = all_records
            .iter()
            .any(|record| is_newer(record) && !record.is(StateLogRecordKind::SnapshotPart));
        if is_log_newer && start < newer_than_state.start {
            snapshot = None;
            records.retain(is_newer);
        }

        // The rest of a damaged snapshot is needed only if no intact snapshot precedes it.
        if let Some(snapshot) = &snapshot {
            records.retain(|record| {
                snapshot.contains(&record.queue_offset) || record.is(StateLogRecordKind::Changes)
            });
        }
        let (Some(first), Some(last)) = (records.first(), records.last()) else {
            return Ok(Attachment::Detached);
        };

        // Merge the records, with the current state at its place among them.
        let state_offset = applied_end.or(last_lost_offset).unwrap_or(start);
        let state_index = records.partition_point(|record| record.queue_offset < state_offset);
        let (earlier, later) = records.split_at(state_index);
        let mut update = MergedStateLogChanges::default();
        self.visit_rows(earlier, |row, position| update.push(row, position))?;
        if snapshot.is_none_or(|snapshot| snapshot.start < state_offset) {
            self.merge_current_state(inner, &mut update);
        }
        self.visit_rows(later, |row, position| update.push(row, position))?;

        // Leave the queues alone, because a queue that is missing from `update` would be emptied.
        let queue_ends_position = None;
        self.apply_log_only_state(inner, &mut update, queue_ends_position, is_log_newer);
        if !is_log_newer {
            self.complete_kept_state(update, has_foreign_offsets);
            return Ok(Attachment::Detached);
        }

        tracing::error!(
            "state records are lost: topics, groups and offsets are taken from the other records and from their files"
        );

        // A lost record may have been a barrier, so the last record counts as one.
        update.last_barrier_phy_offset = None;
        self.replace_state(inner, update, last.phy_offset);
        inner.needs_snapshot = true;
        inner.durable_snapshot_phy_offset = 0;
        let log_range = first.phy_offset..last.phy_offset + u64::from(last.size);
        self.set_snapshot(inner, Some(log_range));
        Ok(Attachment::Attached)
    }

    /// Returns the queue offsets of the newest snapshot before `end` that has all its records.
    fn newest_intact_snapshot(
        &self,
        mut end: i64,
    ) -> Result<Option<Range<i64>>, StateLogRecordError> {
        'snapshots: while let Some(last_record) = self.newest_snapshot(0..end)? {
            end = last_record.queue_offset;
            if self.is_lost(&last_record)? {
                continue;
            }

            let (first_offset, _) = self.read_snapshot_end(last_record)?;
            if first_offset < self.store.min_offset(STATE_TOPIC, 0) {
                break;
            }
            for record in self.records(first_offset..end)? {
                if self.is_lost(&record)? {
                    continue 'snapshots;
                }
            }
            return Ok(Some(first_offset..end + 1));
        }
        Ok(None)
    }

    /// Adds the current state to `update`, which holds the records before a lost one.
    fn merge_current_state(&self, inner: &StateLogInner, update: &mut MergedStateLogChanges) {
        // The lost record may be the one that ends a delivery.
        let delivery_intent = update.unfinished_delivery_intent.take();

        // These tables are saved right after each change, so they override the earlier records.
        let metadata = self.metadata.get();
        let table_rows = metadata.map(|tables| tables.snapshot_rows(self.row_limit()));
        let modes = self.request_modes.rows().into_iter();
        let mode_rows = modes.map(StateLogRow::RequestMode);
        for row in table_rows.into_iter().flatten().chain(mode_rows) {
            // The position matters only for deletions, barriers and deliveries.
            update.push(row, 0);
        }
        update.unfinished_delivery_intent = delivery_intent;

        // Either consumer offset may be older than a reset, so the lower one is taken.
        for row in self.offsets.rows(ITEMS_PER_ROW) {
            update.offsets.push_if_lower(row);
        }
        self.offsets.visit_idle(|group, page| {
            for (queue, offset) in page {
                update.offsets.push_if_lower(ConsumerOffsetRow {
                    group: group.to_owned(),
                    topic: queue,
                    queues: vec![(0, Some(offset))],
                    reset_queue_ids: Vec::new(),
                });
            }
        });

        // A delay level without any progress would deliver all its messages again.
        let levels = &mut update.progress.offset_by_level;
        for (level, offset) in &inner.delay_progress.offset_by_level {
            levels.entry(*level).or_insert(*offset);
        }
    }
}

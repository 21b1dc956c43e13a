//! Repairs a corrupted range of a running store's log from another member's copy, or gives the range
//! up. [`crate::commit_log::repair`] decides which bytes of a copy can be used.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;

use crate::commit_log::frame::{FRAME_HEADER, begins_frame};
use crate::commit_log::quarantine;
use crate::commit_log::record::{self, MIN_RECORD, StoredRecord};
use crate::commit_log::repair::{
    LogCopy, LogRepairer, RepairOutcome, RepairPlan, outdated_plan_error,
};
use crate::commit_log::segment::CommitLogSegment;
use crate::commit_log::verify::MAX_ITEM_BYTES;
use crate::consume_queue::{ConsumeQueue, CqUnit};
use crate::error::{NotWritableReason, StoreError, is_device_error};
use crate::store::MessageStore;
use crate::store::encoder::{CommitLogRecordFields, EncodedRecord};

/// The size of the fillers that replace a long range. The last one can be nearly twice as long.
const FILLER_BYTES: u64 = 1 << 20;
/// How many unreadable pages of one failed read are examined.
const EXAMINED_PAGES: usize = 4;

impl MessageStore {
    fn repairer(&self) -> LogRepairer<'_> {
        LogRepairer {
            log: &self.log,
            end: self.verifiable_end(),
        }
    }

    /// Whether the disk has failed to read a part of the log since the last call of
    /// [`Self::examine_failed_read`]. The listener of [`Self::on_corruption`] is called for such a
    /// read.
    pub fn has_failed_read(&self) -> bool {
        self.log.corrupted_ranges.has_failed_read()
    }

    /// Looks for the unreadable block on which the latest read has failed, and lists its records for
    /// repair. Returns false if there is no such block, or if the rest of the disk fails too. Blocks.
    pub fn examine_failed_read(&self) -> bool {
        let Some(range) = self.log.corrupted_ranges.take_failed_read() else {
            return false;
        };

        let repairer = self.repairer();
        let read = repairer.with_tolerant_verifier(|verifier| verifier.bytes(range).map(drop));
        let pages = read.into_iter().flat_map(|((), pages)| pages);

        // A page that holds only zeros seems intact, so it has no plan. If a page has none because
        // the whole disk fails, the next pages fare no better.
        let plan = pages
            .take(EXAMINED_PAGES)
            .find_map(|page| repairer.plan_anchored(page.start).ok()?);
        let Some(plan) = plan else {
            return false;
        };

        let is_current = self.log.truncation_count() == plan.truncation_count;
        match self.log.at(plan.corrupted.start) {
            Some(segment) if is_current => {
                self.log.corrupted_ranges.add(plan.corrupted, &segment.path);
                true
            }
            _ => false,
        }
    }

    /// Reads the listed range that begins at `start` again, and plans its repair. Returns `None`,
    /// and removes the range from the list, if no corrupted range begins there any more. Blocks.
    ///
    /// # Errors
    ///
    /// If the log cannot be read, except for single blocks that an intact record follows.
    pub fn plan_repair(&self, start: u64) -> Result<Option<RepairPlan>, StoreError> {
        let truncation_count = self.log.truncation_count();
        let strict_plan = self.search_for_corruption(start).and_then(|range| {
            let plan = |range| self.with_verifier(|own, _| self.repairer().plan(own, range));
            range.map(plan).transpose()
        });
        let plan = match strict_plan {
            Err(error) if is_device_error(&error) => self
                .repairer()
                .plan_anchored(start)
                .and_then(|plan| plan.map(Some).ok_or(error)),
            result => result,
        };

        let mut plan = match plan.map_err(self.read_error())? {
            Some(plan) if plan.corrupted.start == start => plan,
            _ => {
                self.log.corrupted_ranges.remove(start..start + 1);
                return Ok(None);
            }
        };
        plan.truncation_count = truncation_count;
        Ok(Some(plan))
    }

    /// Returns the bytes of `plan` from this store's own cache of the log's tail, if it has them.
    pub fn cached_copy(&self, plan: &RepairPlan) -> Option<LogCopy> {
        let mut wanted = Vec::new();
        let is_cached =
            self.tail_cache
                .cursor()
                .read(plan.wanted.start, plan.wanted.end, |piece| {
                    wanted.extend_from_slice(piece)
                });
        is_cached.then_some(LogCopy {
            wanted,
            confirm_offset: u64::MAX,
            ..LogCopy::default()
        })
    }

    /// Repairs the range of `plan` from `copy`, which holds the bytes of another member's log.
    /// Blocks.
    ///
    /// Only the intact *items* of the copy are used: records, padding and Raft frames.
    ///
    /// # Errors
    ///
    /// If the log cannot be read or written, or was truncated since the plan was made.
    pub fn repair(&self, plan: &RepairPlan, copy: &LogCopy) -> Result<RepairOutcome, StoreError> {
        let repairer = self.repairer();
        let needs_anchor = false;
        let choice = repairer.choose_items(plan, copy, needs_anchor);
        let items = match choice.map_err(self.read_error())? {
            Ok(items) => items,
            Err(outcome) => return Ok(outcome),
        };
        let pieces = items.iter().map(|item| copy.piece(plan, item));

        // Restore the records' queue entries (*units*) before overwriting the log. If the broker
        // crashes between the two steps, a later read follows these units and finds the corrupted
        // range again. Recovery never skips an unreadable range, and loading a queue may need it.
        if !plan.is_unreadable() {
            for (_, bytes) in pieces.clone() {
                self.restore_unit(plan, bytes)?;
            }
        }
        self.overwrite(plan, pieces, || repairer.segment_for(plan))?;

        repairer
            .finish(plan, items.len())
            .map_err(self.read_error())?;
        Ok(RepairOutcome::Repaired)
    }

    /// Restores the queue entry of a repaired record, if recovery had to skip that record. The
    /// entry is then a filler, or is missing at the end of its queue.
    fn restore_unit(&self, plan: &RepairPlan, bytes: &[u8]) -> Result<(), StoreError> {
        let Some(record) = StoredRecord::parse(bytes, false) else {
            return Ok(());
        };
        let Some(queue) = self.try_find_queue(record.topic, record.queue_id)? else {
            return Ok(());
        };
        if queue.is_light_queue || !record::enters_queue(record.sys_flag) {
            return Ok(());
        }

        let stored = self.queues.unit(&queue, record.queue_offset)?;
        let unit = CqUnit::of(&record, &self.config.delay_levels_ms);
        if stored.is_some_and(CqUnit::is_filler) {
            self.queues
                .replace_units(&queue, &[(record.queue_offset, unit)], || true)
                .map_err(|e| StoreError::io("write a queue in", &self.config.root, e))?;
        } else if record.queue_offset >= queue.max_offset() {
            self.append_skipped_unit(plan, &queue, record.queue_offset, unit)?;
        }
        Ok(())
    }

    /// Adds the entry of a repaired record to the end of its queue, if the record continues that
    /// queue. It does not if its topic was deleted since, or if a new message has taken its offset.
    fn append_skipped_unit(
        &self,
        plan: &RepairPlan,
        queue: &Arc<ConsumeQueue>,
        offset: i64,
        unit: CqUnit,
    ) -> Result<(), StoreError> {
        let end_offset = queue.max_offset();
        if end_offset <= queue.min_offset() || unit.phy_offset as u64 >= self.confirm_offset() {
            return Ok(());
        }
        let last_unit = self.queues.unit(queue, end_offset - 1)?;
        if !last_unit.is_some_and(|last| !last.is_filler() && last.phy_offset < unit.phy_offset) {
            return Ok(());
        }

        let writer = self.writer.lock();
        let append_state = self.append_state.lock();
        let is_current = self.log.truncation_count() == plan.truncation_count;
        if is_current && queue.end_offset() == end_offset {
            self.queues.push(queue, offset, unit)?;
            self.queues.reset_next_append_offset(queue);
        }
        drop((append_state, writer));

        // Other threads may have left their writes to the holder of the writer lock.
        self.drive();

        // No later recovery replays the record, so its entry must be on disk before the repair.
        let force_sync = true;
        self.save_offsets(force_sync)
    }

    /// Gives up the records that `plan` wants, because no intact copy is available. Saves the
    /// corrupted bytes in the directory `quarantine`, and overwrites them with fillers. Consumers,
    /// slaves and Apache's broker can then read past the range. Blocks.
    ///
    /// # Errors
    ///
    /// If the log cannot be read or written, or was truncated since the plan was made.
    pub fn give_up(&self, plan: &RepairPlan) -> Result<(), StoreError> {
        // A missing file is given up as a whole. Only its placeholder is overwritten, so that the
        // file can still be put back.
        let segment = self.log.at(plan.wanted.start);
        let segment = segment.ok_or_else(outdated_plan_error)?;
        let range = if segment.is_missing || plan.is_unreadable() {
            plan.corrupted.clone()
        } else {
            plan.wanted.clone()
        };

        let loss = self
            .describe_loss(plan, &segment, &range)
            .map_err(self.read_error())?;
        let fillers = self.fillers_for(plan, &range).map_err(self.read_error())?;

        if let Some(fillers) = fillers {
            quarantine::keep(&self.log, &self.config.root, range.clone());
            self.overwrite(plan, fillers, || Ok(segment))?;
            self.repairer()
                .list_remaining_corruption(plan)
                .map_err(self.read_error())?;
        } else {
            self.log.corrupted_ranges.mark_lost(range.start);
        }

        tracing::error!("no intact copy of a damaged part of the commit log is available: {loss}");
        self.log.corrupted_ranges.count(|totals| {
            totals.lost_count += 1;
            totals.latest_loss = Some(loss);
        });
        Ok(())
    }

    fn describe_loss(
        &self,
        plan: &RepairPlan,
        segment: &CommitLogSegment,
        range: &Range<u64>,
    ) -> io::Result<String> {
        let place = format!(
            "{} bytes at position {} in {} are lost",
            range.end - range.start,
            range.start,
            segment.path.display()
        );

        let message = self
            .repairer()
            .with_verifier(plan, |verifier| verifier.describe_record(range.start))?;
        Ok(match message {
            Some(message) => format!("{place}, beginning with {message}"),
            None => place,
        })
    }

    /// Builds the *fillers* for a corrupted `range`: placeholder records that replace the lost
    /// data. Returns the log position and the bytes of each filler, or `None` if the range cannot
    /// be filled.
    fn fillers_for(
        &self,
        plan: &RepairPlan,
        range: &Range<u64>,
    ) -> io::Result<Option<impl Iterator<Item = (u64, Vec<u8>)> + use<>>> {
        let len = range.end - range.start;
        let ends_segment = range.end.is_multiple_of(self.log.segment_size());

        let (is_fillable, store_timestamp) = self.repairer().with_verifier(plan, |verifier| {
            let is_fillable = if self.is_raft_log() {
                // A filler can replace a record, but not the header of a Raft frame, whose index
                // and term would be unknown. So the range must consist only of records, as shown by
                // their size fields or by the lengths of a single record's parts.
                let bytes = verifier.bytes(range.start..range.start + len.min(MAX_ITEM_BYTES))?;
                let has_size = record::i32_at(bytes, 0).map(i64::from) == Some(len as i64);
                !begins_frame(bytes)
                    && (has_size
                        || record::has_consistent_lengths(bytes)
                        || record::split(bytes).map(<[u8]>::len).sum::<usize>() as u64 == len)
            } else {
                // A range at the end of a segment can always become padding. Any other range must
                // be long enough for a filler record.
                ends_segment || len >= MIN_RECORD as u64
            };

            // The fillers get the store time of the next record, so that the store times stay in
            // order. That record may follow a frame header.
            let next_head_len = (FRAME_HEADER + record::STORE_TIMESTAMP_HEAD) as u64;
            let next = verifier.bytes(range.end..range.end + next_head_len)?;
            let next_time = record::store_timestamp(next)
                .or_else(|| record::store_timestamp(next.get(FRAME_HEADER..)?));
            Ok((is_fillable, next_time.unwrap_or(self.clock.now_ms())))
        })?;

        // A range at the end of a segment becomes one blank record. Any other range is divided into
        // fillers of `FILLER_BYTES`, of which the last one takes all remaining bytes.
        let range = range.clone();
        let count = if ends_segment {
            1
        } else {
            (len / FILLER_BYTES).max(1)
        };
        let items = (0..count).map(move |index| {
            let start = range.start + index * FILLER_BYTES;
            let bytes = if ends_segment {
                record::blank(len).to_vec()
            } else if index + 1 == count {
                filler(start..range.end, store_timestamp)
            } else {
                filler(start..start + FILLER_BYTES, store_timestamp)
            };
            (start, bytes)
        });
        Ok(is_fillable.then_some(items))
    }

    /// Writes each piece at its position in the corrupted range, and syncs the file. If a crash
    /// interrupts this function, the rest of the range stays corrupted, and is found again later.
    /// `open_segment` returns the segment of the range, and is called only if the plan is current.
    fn overwrite(
        &self,
        plan: &RepairPlan,
        pieces: impl Iterator<Item = (u64, impl AsRef<[u8]>)>,
        open_segment: impl FnOnce() -> Result<Arc<CommitLogSegment>, StoreError>,
    ) -> Result<(), StoreError> {
        // The lock keeps the log from being truncated.
        let flush_guard = self.flush_lock.lock();
        if self.is_closed() {
            return Err(NotWritableReason::Shutdown.into());
        }

        // Write nothing if the plan is outdated: the log was truncated, or the range is intact
        // again. A range can turn out to be intact because a sync can briefly expose old bytes,
        // which look like corruption.
        let repairer = self.repairer();
        let intact_item = repairer
            .with_verifier(plan, |verifier| verifier.item_end(plan.corrupted.start))
            .map_err(self.read_error())?;
        if intact_item.is_some() || self.log.truncation_count() != plan.truncation_count {
            return Err(outdated_plan_error());
        }

        let segment = open_segment()?;
        let is_segment_full = segment.end() <= self.written_offset();
        repairer.write(plan, &segment, pieces, is_segment_full)?;
        let sync_result = self.log.sync(&segment);
        drop(flush_guard);

        sync_result.map_err(|e| {
            // Linux reports a failed write only once, and this error may concern a new record in
            // the same file. A later sync would not notice that loss, so mark the store as failed.
            self.poison(format!("fdatasync {}: {e}", segment.path.display()));
            StoreError::sync(&segment.path, e)
        })
    }

    fn read_error(&self) -> impl FnOnce(io::Error) -> StoreError {
        |error| StoreError::io("read", self.log.dir(), error)
    }
}

/// Encodes a filler that occupies `range`. It is marked as the rollback of a transaction, because
/// both this broker and Apache's add such a record to no queue and no index.
fn filler(range: Range<u64>, store_timestamp: i64) -> Vec<u8> {
    let no_host = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
    let body = vec![0; (range.end - range.start) as usize - MIN_RECORD];
    let mut record = EncodedRecord::new(&CommitLogRecordFields {
        topic: "",
        queue_id: -1,
        flag: 0,
        sys_flag: record::TRANSACTION_ROLLBACK,
        born_timestamp: store_timestamp,
        born_host: no_host,
        store_host: no_host,
        reconsume_times: 0,
        body: &body,
        properties: &[],
    });

    let mut bytes = Vec::with_capacity(record.size);
    let queue_offset = 0;
    record.write(queue_offset, range.start, store_timestamp, |piece| {
        bytes.extend_from_slice(piece)
    });
    bytes
}

//! Repairs a corrupted range of a running store's log from another member's copy, or gives the range
//! up. [`crate::commit_log::repair`] decides which bytes of a copy can be used.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;

use crate::commit_log::frame::{FRAME_HEADER, begins_frame};
use crate::commit_log::quarantine;
use crate::commit_log::record::{self, MIN_RECORD};
use crate::commit_log::repair::{
    LogCopy, LogRepairer, RepairOutcome, RepairPlan, outdated_plan_error,
};
use crate::commit_log::segment::CommitLogSegment;
use crate::commit_log::verify::MAX_ITEM_BYTES;
use crate::error::{NotWritableReason, StoreError, is_device_error};
use crate::store::MessageStore;
use crate::store::encoder::{CommitLogRecordFields, EncodedRecord};

/// The size of the fillers that replace a long range. The last one can be nearly twice as long.
const FILLER_BYTES: u64 = 1 << 20;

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
        let ranges = &self.log.corrupted_ranges;
        let _examining = ranges.examination_lock.lock();
        let Some(range) = ranges.take_failed_read() else {
            return false;
        };
        let Some(plan) = self.repairer().plan_for_failed_read(range) else {
            return false;
        };

        let is_current = self.log.truncation_count() == plan.truncation_count;
        match self.log.at(plan.corrupted.start) {
            Some(segment) if is_current => {
                ranges.add(plan.corrupted, &segment.path);
                ranges.count_wait();
                true
            }
            _ => false,
        }
    }

    /// Whether a read has failed on a range that awaits repair since [`Self::repair_wait_count`]
    /// returned `wait_count`. That includes an unreadable block, but not a failing disk. Blocks.
    pub fn has_awaited_repair_since(&self, wait_count: u64) -> bool {
        self.examine_failed_read();
        self.repair_wait_count() != wait_count
    }

    /// Reads the listed range that begins at `start` again, and plans its repair. Returns `None`,
    /// and removes the range from the list, if no corrupted range begins there any more. Blocks.
    ///
    /// # Errors
    ///
    /// If the log cannot be read, except for single blocks next to an intact record.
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
        let read = |range: &Range<u64>| {
            let mut bytes = Vec::new();
            let append = |piece: &[u8]| bytes.extend_from_slice(piece);
            let is_cached = self
                .tail_cache
                .cursor()
                .read(range.start, range.end, append);
            is_cached.then_some(bytes)
        };
        Some(LogCopy {
            wanted: read(&plan.wanted)?,
            anchor: read(&plan.anchor).unwrap_or_default(),
            preceding: read(&plan.preceding).unwrap_or_default(),
            confirm_offset: u64::MAX,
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
        self.overwrite(plan, pieces, || repairer.segment_for(plan))?;

        repairer
            .finish(plan, items.len())
            .map_err(self.read_error())?;
        self.dispatch_repaired_records();
        Ok(RepairOutcome::Repaired)
    }

    /// Gives up the records that `plan` wants, because no intact copy is available. Saves the
    /// corrupted bytes in the directory `quarantine`, and overwrites them with fillers. Consumers,
    /// slaves and Apache's broker can then read past the range. If the range is the oldest file of
    /// the log, and that file is missing, it counts as expired instead. Blocks.
    ///
    /// # Errors
    ///
    /// If the log cannot be read or written, or was truncated since the plan was made. For an
    /// unreadable range, also if it has become readable again, or if the rest of the disk fails too.
    pub fn give_up(&self, plan: &RepairPlan) -> Result<(), StoreError> {
        let segment = self.log.at(plan.wanted.start);
        let segment = segment.ok_or_else(outdated_plan_error)?;
        if segment.is_missing && self.expire_missing_segment(segment.base_offset)? {
            self.dispatch_repaired_records();
            return Ok(());
        }
        self.repairer().check_disk_works(plan)?;

        // A missing file is given up as a whole. Only its placeholder is overwritten, so that the
        // file can still be put back.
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
                .list_remaining_corruption(plan, range.end)
                .map_err(self.read_error())?;
        } else {
            // Readers skip a lost range only if they can read it.
            if plan.is_unreadable() {
                self.overwrite(plan, std::iter::empty::<(u64, &[u8])>(), || Ok(segment))?;
            }
            self.log.corrupted_ranges.mark_lost(range.start);
        }

        tracing::error!("no intact copy of a damaged part of the commit log is available: {loss}");
        self.log.corrupted_ranges.count(|totals| {
            totals.lost_count += 1;
            totals.latest_loss = Some(loss);
        });
        self.dispatch_repaired_records();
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

        // An unreadable page is replaced as a whole. If the log ends in it, that would erase the
        // records that were written since the plan was made.
        let shares_page_with_writer = plan.replaces_page_past(plan.corrupted.end);
        let writer = shares_page_with_writer.then(|| self.writer.lock());
        let write_result = if shares_page_with_writer && self.written_offset() > plan.corrupted.end
        {
            Err(outdated_plan_error())
        } else {
            repairer.write(plan, &segment, pieces, is_segment_full)
        };
        drop(writer);

        let sync_result = write_result.map(|()| self.log.sync(&segment));
        drop(flush_guard);
        if shares_page_with_writer {
            // Other threads may have left their writes to the holder of the writer lock.
            self.drive();
        }

        sync_result?.map_err(|e| {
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

//! Repairs a corrupted range of the log from another member's copy, or gives the range up.
//!
//! The store uses no network. The broker fetches the bytes that a [`RepairPlan`] names from each
//! other member, and offers them to [`MessageStore::repair`]. See `docs/adr/0029-corruption.md`.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;

use crate::commit_log::frame::{FRAME_HEADER, begins_frame};
use crate::commit_log::quarantine;
use crate::commit_log::record::{self, HeaderCheck, MIN_RECORD, StoredRecord};
use crate::commit_log::verify::{LogVerifier, MAX_ITEM_BYTES, ReadAt, read_slice};
use crate::consume_queue::{ConsumeQueue, CqUnit};
use crate::error::{NotWritableReason, StoreError};
use crate::store::MessageStore;
use crate::store::encoder::{CommitLogRecordFields, EncodedRecord};

/// The number of bytes after a corrupted range that are compared with another member's log.
const ANCHOR_BYTES: u64 = 64 << 10;
/// A longer corrupted range is repaired in several steps. Each step covers at least one record.
const MAX_STEP_BYTES: u64 = MAX_ITEM_BYTES + (1 << 20);
/// The size of the fillers that replace a long range. The last one can be nearly twice as long.
const FILLER_BYTES: u64 = 1 << 20;

/// The next step of a repair: which bytes of another member's log it needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairPlan {
    /// The whole corrupted range.
    corrupted: Range<u64>,
    /// The part of the corrupted range that this step repairs.
    pub wanted: Range<u64>,
    /// The intact bytes after the corrupted range. They show whether two logs have the same history.
    /// The range is empty at the end of the log.
    pub anchor: Range<u64>,
    truncation_count: u64,
}

/// Bytes of another member's log, which have not been verified. Each part is shorter than its range
/// in the [`RepairPlan`] if that log ends earlier, and is empty if that log begins later.
#[derive(Clone, Debug, Default)]
pub struct LogCopy {
    /// The bytes of [`RepairPlan::wanted`].
    pub wanted: Vec<u8>,
    /// The bytes of [`RepairPlan::anchor`].
    pub anchor: Vec<u8>,
    /// The other member's confirm offset. That member read the offset before it read the bytes of
    /// this copy.
    pub confirm_offset: u64,
}

/// The result of [`MessageStore::repair`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairOutcome {
    /// At least one record was restored. Any rest of the range is listed again.
    Repaired,
    /// The copy has no intact record for the range.
    NoIntactCopy,
    /// The copy has intact records, but they were not used, because it is unknown whether the other
    /// member's log has diverged from this log.
    Undecided,
}

/// Whether two logs have the same history up to a position.
#[derive(Clone, Copy, PartialEq, Eq)]
enum History {
    Same,
    Different,
    Unknown,
}

impl MessageStore {
    /// Reads the listed range that begins at `start` again, and plans its repair. Returns `None`,
    /// and removes the range from the list, if no corrupted range begins there any more. Blocks.
    ///
    /// # Errors
    ///
    /// If the log cannot be read.
    pub fn plan_repair(&self, start: u64) -> Result<Option<RepairPlan>, StoreError> {
        let truncation_count = self.log.truncation_count();
        let current_range = self
            .search_for_corruption(start)
            .map_err(self.read_error())?;
        let Some(corrupted) = current_range.filter(|range| range.start == start) else {
            self.log.corrupted_ranges.remove(start..start + 1);
            return Ok(None);
        };

        // Choose the *anchor*: the bytes directly after the corrupted range, which show whether
        // another member's log has the same history. The anchor lies within one segment.
        let segment_size = self.log.segment_size();
        let anchor_limit = (corrupted.end + 1).next_multiple_of(segment_size);
        let anchor_end = (corrupted.end + ANCHOR_BYTES)
            .min(anchor_limit)
            .min(self.verifiable_end());

        // Choose the part that this step repairs. A long range takes several steps. It is split
        // only if the rest has room for a *filler*, the record that replaces data which cannot be
        // repaired.
        let is_long = corrupted.end - start > MAX_STEP_BYTES + FILLER_BYTES;
        let wanted_end = if is_long {
            start + MAX_STEP_BYTES
        } else {
            corrupted.end
        };
        Ok(Some(RepairPlan {
            wanted: start..wanted_end,
            anchor: corrupted.end..anchor_end.max(corrupted.end),
            corrupted,
            truncation_count,
        }))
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
            anchor: Vec::new(),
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
        // The copy is useless if it comes from a log with another history, or has no intact item.
        let history = self.compare_anchor(plan, copy).map_err(self.read_error())?;
        let mut items = self.usable_items(plan, copy).map_err(self.read_error())?;
        if history == History::Different || items.is_empty() {
            return Ok(RepairOutcome::NoIntactCopy);
        }

        // If it is unknown whether the two logs have diverged, accept only the items below the
        // other member's confirm offset.
        if history == History::Unknown {
            items.retain(|item| item.end <= copy.confirm_offset);
        }
        if items.is_empty() {
            return Ok(RepairOutcome::Undecided);
        }

        // Find the bytes of each item in the copy. A padding item can extend beyond the copy, but
        // only its first bytes matter.
        let bytes_of = |item: &Range<u64>| {
            let rest = &copy.wanted[(item.start - plan.wanted.start) as usize..];
            &rest[..rest.len().min((item.end - item.start) as usize)]
        };
        let pieces = items.iter().map(|item| (item.start, bytes_of(item)));

        // Restore the records' queue entries (*units*) before overwriting the log. If the broker
        // crashes between the two steps, a later read follows these units and finds the corrupted
        // range again.
        for item in &items {
            self.restore_unit(plan, bytes_of(item))?;
        }
        self.overwrite(plan, pieces)?;

        tracing::warn!(
            from = plan.wanted.start,
            records = items.len(),
            "a damaged part of the commit log was repaired"
        );
        self.log
            .corrupted_ranges
            .count(|totals| totals.repaired_count += 1);
        self.list_remaining_corruption(plan)?;
        Ok(RepairOutcome::Repaired)
    }

    /// Finds out whether this log and another member's log have the same history. Compares the
    /// records after the corrupted range (the *anchor*) with those in `copy`.
    ///
    /// A record's header contains its position and its store time. If one header is equal in both
    /// logs, then both are copies of the same log up to there.
    fn compare_anchor(&self, plan: &RepairPlan, copy: &LogCopy) -> io::Result<History> {
        let start = plan.anchor.start;
        let copy_end = start + copy.anchor.len() as u64;
        let read_copy: ReadAt<'_> =
            &|position, buffer| Ok(read_slice(&copy.anchor, start, position, buffer));
        let mut other = LogVerifier::new(read_copy, self.log.segment_size(), copy_end);

        self.with_verifier(|own, end| {
            let mut history = History::Unknown;
            let mut position = start;

            while position < plan.anchor.end.min(end) {
                // Take the next item of this log. Corrupted bytes, padding and fillers prove
                // nothing.
                let span = own.span_at(position)?;
                position = span.range.end;
                if !span.is_intact || own.is_padding_or_filler(&span.range)? {
                    continue;
                }

                // If even one record header is equal in both logs, they have the same history.
                let header_end = span
                    .range
                    .end
                    .min(span.range.start + record::MIN_HEAD as u64);
                let header = span.range.start..header_end;
                if own.bytes(header.clone())? == other.bytes(header)? {
                    return Ok(History::Same);
                }

                // The headers differ, but the copy may just be corrupted here. The histories count
                // as different only if the copy has another intact record in this place. Keep
                // looking, because a later equal header still proves a common history.
                if let Some(other_start) =
                    other.find_item(span.range.start..position.min(copy_end))?
                    && let Some(other_end) = other.item_end(other_start)?
                    && !other.is_padding_or_filler(&(other_start..other_end))?
                {
                    history = History::Different;
                }
            }
            Ok(history)
        })
    }

    /// Returns the log ranges of the intact *items* (records, padding and Raft frames) in `copy`,
    /// another member's bytes for the corrupted range. Fillers, which only replace lost records,
    /// are left out.
    ///
    /// Returns an empty list if any item contradicts what is left of this store's own bytes.
    fn usable_items(&self, plan: &RepairPlan, copy: &LogCopy) -> io::Result<Vec<Range<u64>>> {
        let start = plan.wanted.start;
        let copy_end = plan.wanted.end.min(start + copy.wanted.len() as u64);
        let read_copy: ReadAt<'_> =
            &|position, buffer| Ok(read_slice(&copy.wanted, start, position, buffer));
        let mut other = LogVerifier::new(read_copy, self.log.segment_size(), copy_end);

        self.with_verifier(|own, _| {
            let mut items = Vec::new();
            let mut position = start;

            while position < copy_end {
                let span = other.span_at(position)?;
                let item = span.range;
                position = item.end;
                if !span.is_intact || record::is_filler(other.bytes(item.clone())?) {
                    continue;
                }

                // The item contradicts this log in two cases:
                // - This log has an intact header there (only the body is corrupted), and the item
                //   has a different header.
                // - The item extends past the corrupted range, into intact bytes.
                let header = item.start..item.start + record::MIN_HEAD as u64;
                let has_intact_header = own
                    .unverified_record(item.start)?
                    .is_some_and(|bytes| HeaderCheck::of(bytes) == HeaderCheck::Intact);
                let is_other_record =
                    has_intact_header && own.bytes(header.clone())? != other.bytes(header)?;
                if is_other_record || item.end > plan.corrupted.end {
                    return Ok(Vec::new());
                }
                items.push(item);
            }
            Ok(items)
        })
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

    /// Replaces the listed range of `plan` by the parts of it that are still corrupted.
    fn list_remaining_corruption(&self, plan: &RepairPlan) -> Result<(), StoreError> {
        let remaining_ranges = self
            .with_verifier(|verifier, end| {
                let mut ranges = Vec::new();
                let mut position = plan.corrupted.start;
                while position < plan.corrupted.end.min(end) {
                    let span = verifier.span_at(position)?;
                    position = span.range.end;
                    ranges.extend((!span.is_intact).then_some(span.range));
                }
                Ok(ranges)
            })
            .map_err(self.read_error())?;

        self.log
            .corrupted_ranges
            .replace(plan.corrupted.start, &remaining_ranges);
        Ok(())
    }

    /// Gives up the records that `plan` wants, because no intact copy is available. Saves the
    /// corrupted bytes in the directory `quarantine`, and overwrites them with fillers. Consumers,
    /// slaves and Apache's broker can then read past the range. Blocks.
    ///
    /// # Errors
    ///
    /// If the log cannot be read or written, or was truncated since the plan was made.
    pub fn give_up(&self, plan: &RepairPlan) -> Result<(), StoreError> {
        let range = plan.wanted.clone();
        let loss = self.describe_loss(&range).map_err(self.read_error())?;
        let fillers = self.fillers_for(&range).map_err(self.read_error())?;

        if let Some(fillers) = fillers {
            quarantine::keep(&self.log, &self.config.root, range.clone());
            self.overwrite(plan, fillers)?;
            self.list_remaining_corruption(plan)?;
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

    fn describe_loss(&self, range: &Range<u64>) -> io::Result<String> {
        let segment = self.log.at(range.start).ok_or(io::ErrorKind::NotFound)?;
        let place = format!(
            "{} bytes at position {} in {} are lost",
            range.end - range.start,
            range.start,
            segment.path.display()
        );

        let message = self.with_verifier(|verifier, _| verifier.describe_record(range.start))?;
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
        range: &Range<u64>,
    ) -> io::Result<Option<impl Iterator<Item = (u64, Vec<u8>)> + use<>>> {
        let len = range.end - range.start;
        let ends_segment = range.end.is_multiple_of(self.log.segment_size());

        let (is_fillable, store_timestamp) = self.with_verifier(|verifier, _| {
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
    fn overwrite(
        &self,
        plan: &RepairPlan,
        pieces: impl Iterator<Item = (u64, impl AsRef<[u8]>)>,
    ) -> Result<(), StoreError> {
        // The lock keeps the log from being truncated.
        let flush_guard = self.flush_lock.lock();
        if self.is_closed() {
            return Err(NotWritableReason::Shutdown.into());
        }

        // Write nothing if the plan is outdated: the log was truncated, or the range is intact
        // again. A range can turn out to be intact because a sync can briefly expose old bytes,
        // which look like corruption.
        let intact_item = self
            .with_verifier(|verifier, _| verifier.item_end(plan.corrupted.start))
            .map_err(self.read_error())?;
        let is_current =
            intact_item.is_none() && self.log.truncation_count() == plan.truncation_count;
        let segment = match self.log.at(plan.corrupted.start) {
            Some(segment) if is_current => segment,
            _ => {
                let reason = "the log has changed during its repair";
                return Err(StoreError::Invalid(reason.to_owned()));
            }
        };

        let is_segment_full = segment.end() <= self.written_offset();
        self.log
            .overwrite(&segment, pieces, is_segment_full)
            .map_err(|e| StoreError::io("repair", &segment.path, e))?;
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

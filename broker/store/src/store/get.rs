//! Reads messages by queue offset. Recent messages are read from memory. Older messages are read
//! from disk, by a limited number of threads.

use std::cell::RefCell;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::BytesMut;

use crate::commit_log::record::{self, StoredRecord};
use crate::commit_log::ring::TailCacheReader;
use crate::consume_queue::{ConsumeQueue, CqUnit, UNIT};
use crate::put::DispatchedMessage;
use crate::store::cold_read::ColdReadBuffer;
use crate::store::dynamic_config::DynamicStoreConfig;
use crate::store::filter_budget::{COPIED_BYTES_PER_STEP, FilterCost, ReadBudget, StepBudget};
use crate::store::{MessageStore, cold_read};

/// The status of a read. The variants are those of upstream's `GetMessageStatus`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GetMessageStatus {
    /// At least one message is returned.
    Found,
    /// The filter rejected all messages that were examined.
    NoMatchedMessage,
    /// The records have been deleted from the log.
    MessageWasRemoving,
    /// The queue has no readable unit at the offset.
    OffsetFoundNull,
    /// The offset is beyond the queue's maximum offset.
    OffsetOverflowBadly,
    /// The offset equals the maximum offset: the consumer has caught up.
    OffsetOverflowOne,
    /// The offset is below the queue's minimum offset.
    OffsetTooSmall,
    /// The queue was not found.
    NoMatchedLogicQueue,
    /// The queue's maximum offset is 0.
    NoMessageInQueue,
    /// The store cannot serve the read at the moment.
    ServiceNotAvailable,
}

/// Selects messages by their properties. The filter gets the properties in their stored encoding.
pub trait PropertyFilter: Sync {
    /// Whether the message with these encoded properties is to be returned.
    fn matches(&self, properties: &[u8]) -> bool;

    /// An upper bound of the work that one call of [`Self::matches`] takes.
    fn cost(&self) -> FilterCost;
}

/// Selects the messages that a read returns.
#[derive(Clone, Copy)]
pub enum MessageFilter<'a> {
    /// No filtering.
    All,
    /// Hashes of the wanted tags, sign-extended to 64 bits, in ascending order.
    Tags(&'a [i64]),
    /// The hashes of the wanted tags in ascending order, and an additional filter. A record is
    /// returned only if it has one of these hashes and also passes the filter.
    ExactTags(&'a [i64], &'a dyn PropertyFilter),
    /// A predicate on the properties, such as an SQL92 expression. Each record must be read to
    /// evaluate it.
    Properties(&'a dyn PropertyFilter),
}

/// A read from one queue; the arguments of upstream's `getMessage`.
#[derive(Clone, Copy)]
pub struct GetMessageRequest<'a> {
    /// Full topic name, including any namespace or retry prefix.
    pub topic: &'a str,
    /// Index of the queue within its topic on one broker, from 0.
    pub queue_id: i32,
    /// Queue offset of the first message to read.
    pub offset: i64,
    /// Upper limit for the number of messages returned.
    pub max_count: u32,
    /// A limit on the returned bytes, which applies in addition to the store's own limits.
    /// `usize::MAX` means no additional limit.
    pub max_bytes: usize,
    /// Selects the messages that a read returns.
    pub filter: MessageFilter<'a>,
}

/// Summary of a read. The records themselves go to the caller's buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GetMessageResult {
    /// Whether messages were found, and if not, why.
    pub status: GetMessageStatus,
    /// Queue offset at which the next read should start.
    pub next_begin_offset: i64,
    /// Offset of the oldest message that the queue still has.
    pub min_offset: i64,
    /// Offset after the newest message of the queue.
    pub max_offset: i64,
    /// Number of records that were appended to the output.
    pub message_count: u32,
    /// Total length of the returned records.
    pub total_bytes: usize,
    /// The consumer is so far behind that a slave should serve it.
    pub suggest_pulling_from_slave: bool,
}

/// The result of a read that must not block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NonBlockingGetOutcome {
    /// The read is complete, with or without messages.
    Done(GetMessageResult),
    /// The read needs a thread that may block: either the first record is not in memory, or the
    /// filter has too much work to do. Repeat the read with `get_message_cold` on such a thread.
    Cold,
}

/// The maximum number of queue units that one read checks. As in upstream, this corresponds to
/// 16,000 bytes of the queue. A request for many messages gets a higher limit, namely 20 units for
/// each requested message, up to [`MAX_FILTER_MESSAGES`].
const MAX_FILTER_UNITS: usize = 16_000 / UNIT;
/// The maximum number of messages that one read examines with a property filter. Examining this
/// many takes a few milliseconds on a thread that may block. The limit is high so that a consumer
/// whose filter rarely matches needs only a few responses.
const MAX_FILTER_MESSAGES: usize = 64_000;
/// The maximum number of bytes that one read examines with a property filter.
const MAX_FILTER_BYTES: usize = 16 * 1024 * 1024;
/// The limit that applies instead of [`MAX_FILTER_MESSAGES`] on a thread that must not block. If
/// the response is not full when this limit is reached, the read starts over on a thread that may
/// block.
const QUICK_FILTER_MESSAGES: usize = 500;
/// The limit that applies instead of [`MAX_FILTER_BYTES`] on a thread that must not block.
const QUICK_FILTER_BYTES: usize = 512 * 1024;
/// The number of queue units that a read loads at once.
const STEP: usize = 128;
/// The cost of loading one queue unit, in the steps of a [`StepBudget`].
const UNIT_STEPS: usize = 2;
/// The cost of finding a record in the ring, the in-memory cache of the log's tail, in the steps of
/// a [`StepBudget`].
const RING_LOOKUP_STEPS: usize = 64;

impl MessageFilter<'_> {
    fn matches_tags_code(&self, tags_code: i64) -> bool {
        match self {
            MessageFilter::Tags(tag_hashes) | MessageFilter::ExactTags(tag_hashes, _) => {
                tag_hashes.binary_search(&tags_code).is_ok()
            }
            MessageFilter::All | MessageFilter::Properties(_) => true,
        }
    }

    /// Whether the record behind this queue unit may match the filter, as far as the unit alone can
    /// tell.
    fn matches_unit(&self, unit: &CqUnit) -> bool {
        unit.is_written() && !unit.is_filler() && self.matches_tags_code(unit.tags_code)
    }

    /// The cost of loading one queue unit and checking its tag hash, in the steps of a
    /// [`StepBudget`].
    fn steps_per_unit(&self) -> usize {
        match self {
            MessageFilter::Tags(tag_hashes) | MessageFilter::ExactTags(tag_hashes, _) => {
                UNIT_STEPS + tag_hashes.len().max(1).ilog2() as usize
            }
            MessageFilter::All | MessageFilter::Properties(_) => UNIT_STEPS,
        }
    }
}

/// The part of a filter that needs the record, together with its cost.
#[derive(Clone, Copy)]
struct RecordFilter<'a> {
    filter: &'a dyn PropertyFilter,
    cost: FilterCost,
}

impl<'a> RecordFilter<'a> {
    fn new(filter: &'a dyn PropertyFilter) -> Self {
        Self {
            filter,
            cost: filter.cost(),
        }
    }

    /// Applies the filter to a whole record. First calls `spend` with the estimated steps, and
    /// returns `OverBudget` if that call returns false.
    #[inline]
    fn apply(&self, record: &[u8], spend: impl FnOnce(usize) -> bool) -> FilterVerdict {
        let Some(properties) = record::properties(record) else {
            return FilterVerdict::Rejected;
        };

        if !spend(self.cost.steps(properties.len())) {
            FilterVerdict::OverBudget
        } else if self.filter.matches(properties) {
            FilterVerdict::Matched
        } else {
            FilterVerdict::Rejected
        }
    }
}

thread_local! {
    static UNITS: RefCell<Vec<CqUnit>> = const { RefCell::new(Vec::new()) };
}

impl MessageStore {
    /// Copies whole records from memory. Never reads a file.
    ///
    /// A caller that already has the requested queue can pass it as `queue`, which saves a lookup.
    /// The argument is ignored if that queue is a light queue, or has been deleted meanwhile.
    pub fn get_message(
        &self,
        queue: Option<&Arc<ConsumeQueue>>,
        request: &GetMessageRequest<'_>,
        out: &mut BytesMut,
    ) -> NonBlockingGetOutcome {
        let queue = queue.filter(|queue| !queue.is_light_queue && !queue.is_deleted());
        let outcome = UNITS.with_borrow_mut(|units| {
            self.get(queue, request, ReadPurpose::Deliver, out, None, units)
        });
        if let NonBlockingGetOutcome::Done(result) = &outcome {
            self.count_get(result);
        }
        outcome
    }

    /// Returns the outcome that [`MessageStore::get_message`] would have, without the records. A
    /// record is copied only if the filter cannot be applied in place.
    pub fn probe_message(&self, request: &GetMessageRequest<'_>) -> NonBlockingGetOutcome {
        let mut scratch = BytesMut::new();
        UNITS.with_borrow_mut(|units| {
            self.get(None, request, ReadPurpose::Probe, &mut scratch, None, units)
        })
    }

    /// Like [`MessageStore::get_message`], but also reads from disk and blocks.
    pub fn get_message_cold(
        &self,
        request: &GetMessageRequest<'_>,
        out: &mut BytesMut,
    ) -> GetMessageResult {
        runtime::blocking::debug_assert_may_block();
        let mut read = || {
            let mut buffer = self.cold_read_buffers.acquire();
            let units = &mut Vec::new();
            let purpose = ReadPurpose::Deliver;
            self.get(None, request, purpose, out, Some(&mut buffer), units)
        };

        // This read may use the disk, so `Cold` can only mean that the first record or its queue
        // entry is corrupted. Retry up to twice:
        // - The first retry usually succeeds, because the failed read has rebuilt a corrupted
        //   entry, and a record is repaired within moments.
        // - If the record was given up instead, the first retry rebuilds its entry, so a second
        //   retry is needed.
        let mut outcome = read();
        for _ in 0..2 {
            if outcome != NonBlockingGetOutcome::Cold {
                break;
            }
            self.wait_for_new_repairs();
            outcome = read();
        }

        let result = match outcome {
            NonBlockingGetOutcome::Done(result) => result,
            NonBlockingGetOutcome::Cold => {
                let status = GetMessageStatus::ServiceNotAvailable;
                GetMessageResult::empty(status, request.offset, 0, 0)
            }
        };
        self.count_get(&result);
        result
    }

    /// Whether a message that has just arrived may pass a filter. The evaluation of a property
    /// filter is charged to `budget`.
    ///
    /// Also returns true if the budget does not cover the evaluation, or if the message is no
    /// longer in memory. In these cases, the subsequent read applies the filter.
    #[inline]
    pub fn matches_arrival(
        &self,
        arrival: &DispatchedMessage,
        filter: &MessageFilter<'_>,
        budget: &StepBudget,
    ) -> bool {
        match filter {
            MessageFilter::Properties(filter) => {
                !self.rejects_arrival(arrival, RecordFilter::new(*filter), budget)
            }
            _ => filter.matches_tags_code(arrival.tags_code),
        }
    }

    /// Whether `filter` is known to reject a newly arrived message. The record is read from the
    /// *ring*, the in-memory cache of the log's tail. Returns false if the record has left the
    /// ring, or if `budget` does not cover the work.
    fn rejects_arrival(
        &self,
        arrival: &DispatchedMessage,
        filter: RecordFilter<'_>,
        budget: &StepBudget,
    ) -> bool {
        if !budget.spend(RING_LOOKUP_STEPS) {
            return false;
        }
        let from = arrival.phy_offset;
        let size = arrival.size as usize;
        let apply = |record: &[u8]| filter.apply(record, |steps| budget.spend(steps));

        // The ring passes the record in one piece for each chunk that it touches. A record in one
        // piece is filtered in place. A split record is assembled first, and filtered afterwards.
        let mut verdict = FilterVerdict::NotApplied;
        let mut split_record = Vec::new();
        let is_in_ring = self
            .tail_cache
            .cursor()
            .read(from, from + size as u64, |piece| {
                if piece.len() == size {
                    verdict = apply(piece);
                } else if budget.spend(piece.len() / COPIED_BYTES_PER_STEP) {
                    split_record.extend_from_slice(piece);
                }
            });

        if split_record.len() == size {
            verdict = apply(&split_record);
        }
        is_in_ring && verdict == FilterVerdict::Rejected
    }

    fn count_get(&self, result: &GetMessageResult) {
        if result.status == GetMessageStatus::Found {
            self.counters.get_found.fetch_add(1, Ordering::Relaxed);
            self.counters
                .get_transferred_messages
                .fetch_add(u64::from(result.message_count), Ordering::Relaxed);
        } else {
            self.counters.get_miss.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Reads the requested records into `out`, as upstream's `DefaultMessageStore.getMessage` does.
    ///
    /// `cold_buffer` is the buffer for reading from files, which may block. If it is `None`, a read
    /// that needs a file returns [`NonBlockingGetOutcome::Cold`] instead. `known_queue` saves the
    /// lookup of the queue, and `units` is scratch space.
    fn get(
        &self,
        known_queue: Option<&Arc<ConsumeQueue>>,
        request: &GetMessageRequest<'_>,
        purpose: ReadPurpose,
        out: &mut BytesMut,
        cold_buffer: Option<&mut ColdReadBuffer>,
        units: &mut Vec<CqUnit>,
    ) -> NonBlockingGetOutcome {
        use GetMessageStatus::*;
        let offset = request.offset;
        let empty_outcome = |status, next_offset, min, max| {
            NonBlockingGetOutcome::Done(GetMessageResult::empty(status, next_offset, min, max))
        };
        // Without a queue, the minimum and maximum offsets are reported as 0.
        let outcome_without_queue = |status, next_offset| empty_outcome(status, next_offset, 0, 0);

        // If the requested offset is outside the queue, the result gives the consumer a corrected
        // offset at which to continue. A slave may have these corrections disabled. The consumer
        // then keeps the requested offset.
        let corrected = |new_offset: i64| {
            if self.config.corrects_out_of_range_offsets {
                new_offset
            } else {
                offset
            }
        };

        if self.is_closed() {
            return outcome_without_queue(ServiceNotAvailable, 0);
        }

        let queue = match known_queue {
            Some(queue) => Arc::clone(queue),
            None => match self.try_find_queue(request.topic, request.queue_id) {
                Ok(Some(queue)) => queue,
                Ok(None) => return outcome_without_queue(NoMatchedLogicQueue, corrected(0)),
                Err(_) => return outcome_without_queue(ServiceNotAvailable, offset),
            },
        };

        // Read the maximum first. Retention may raise the minimum meanwhile, but never above this
        // maximum.
        let max = queue.max_offset();
        let min = queue.min_offset();

        // Handle the offsets at which there is nothing to read.
        if max == 0 {
            return empty_outcome(NoMessageInQueue, corrected(0), min, max);
        } else if offset < min {
            // The queue's first records may return to it after their repair.
            if self.log.corrupted_ranges.has_pending_gaps() {
                return empty_outcome(ServiceNotAvailable, offset, min, max);
            }
            return empty_outcome(OffsetTooSmall, corrected(min), min, max);
        } else if offset == max {
            return empty_outcome(OffsetOverflowOne, corrected(offset), min, max);
        } else if offset > max {
            return empty_outcome(OffsetOverflowBadly, corrected(max), min, max);
        }

        let output_start = out.len();
        let may_block = cold_buffer.is_some();
        let mut scan = QueueScan::new(self, &queue, request, purpose, min, max, may_block);
        let stop_reason = scan.run(cold_buffer, units, out).break_value();
        scan.finish(stop_reason, output_start, out)
    }

    /// Evicts the log range `from..to` from the page cache, after a slow consumer has read that
    /// range. The old data would otherwise displace the newest part of the log from the cache.
    fn drop_page_cache(&self, from: u64, to: u64) {
        let Some(segment) = self.log.at(from) else {
            return;
        };
        let to = to.min(segment.end());
        self.disk
            .drop_page_cache(&segment.file, from - segment.base_offset, to - from);
    }
}

/// Whether the caller of a read needs the matching records.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadPurpose {
    Deliver,
    /// The caller only wants to know whether any record matches.
    Probe,
}

/// Why a [`QueueScan`] stopped early, before it reached the end of the queue or its limit of units.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ScanStop {
    /// The next record would exceed a limit of the response.
    ResponseFull,
    /// A property filter has examined the maximum number of bytes.
    FilterLimitReached,
    /// The read's [`ReadBudget`] does not cover the next units or the next record.
    OverBudget,
    /// The next unit or record is only in a file, and this thread must not block.
    NotInMemory,
    /// The next unit or record cannot be read from its file.
    Unreadable,
    /// The next unit or record is corrupted, and must be read again after its repair.
    Corrupted,
}

/// The outcome of copying one record to the output.
#[derive(Clone, Copy)]
enum RecordCopy {
    /// The record has expired or is lost.
    Missing,
    /// The record exists. It was copied unless the filter has rejected it.
    Found(FilterVerdict),
}

/// The result of filtering a record before it is copied to the output.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FilterVerdict {
    Rejected,
    Matched,
    /// The filter has not been applied yet. It must be applied to the copied record.
    NotApplied,
    /// The filter was not applied, because that would take too many steps.
    OverBudget,
}

/// One read in progress: walks a queue's units and copies the matching records to the output.
struct QueueScan<'a> {
    store: &'a MessageStore,
    queue: &'a ConsumeQueue,
    request: &'a GetMessageRequest<'a>,
    purpose: ReadPurpose,
    limits: TransferLimits,
    /// Whether this read may block to read files.
    may_block: bool,
    filters_by_properties: bool,
    record_filter: Option<RecordFilter<'a>>,
    budget: ReadBudget<'a>,
    /// Records that begin below this position are assumed not to be in the page cache.
    on_disk_below: u64,
    /// The records of the loaded units are looked up in the ring only from this position on.
    ring_start: u64,
    max_units: usize,
    max_filter_bytes: usize,

    /// The result so far. Its `next_begin_offset` is the offset of the next unit to examine.
    result: GetMessageResult,
    scanned_units: usize,
    filtered_bytes: usize,
    /// Units that point below this position are skipped, because their log file is deleted or
    /// missing.
    removed_below: u64,
    /// Start of the first returned record in the log.
    first_phy_offset: u64,
    /// End of the last returned record in the log.
    end_phy_offset: u64,
}

impl<'a> QueueScan<'a> {
    /// Prepares a read at the request's offset, in a queue that holds `min_offset..max_offset`.
    #[inline]
    fn new(
        store: &'a MessageStore,
        queue: &'a ConsumeQueue,
        request: &'a GetMessageRequest<'a>,
        purpose: ReadPurpose,
        min_offset: i64,
        max_offset: i64,
        may_block: bool,
    ) -> Self {
        // Estimate how much of the log's end is in the page cache. Older records count as being on
        // disk, and other transfer limits apply to them.
        let log_end = store.confirm_offset();
        let in_memory_bytes =
            (store.usable_ram_bytes as f64 * store.dynamic_config.in_memory_ratio() / 100.0) as u64;

        // Limit how many *units* (queue entries) this read examines, and how many bytes of records
        // it filters. A filter by properties has to read every record, so it has limits of its own.
        // Its limits are lower (`QUICK_*`) if the thread must not block.
        let filters_by_properties = matches!(request.filter, MessageFilter::Properties(_));
        let (max_units, max_filter_bytes) = if filters_by_properties && may_block {
            (MAX_FILTER_MESSAGES, MAX_FILTER_BYTES)
        } else if filters_by_properties {
            (QUICK_FILTER_MESSAGES, QUICK_FILTER_BYTES)
        } else {
            const UNITS_PER_WANTED_MESSAGE: usize = 20;
            let max_count = usize::try_from(request.max_count).unwrap_or(usize::MAX);
            let wanted_units = max_count.saturating_mul(UNITS_PER_WANTED_MESSAGE);
            (
                wanted_units.clamp(MAX_FILTER_UNITS, MAX_FILTER_MESSAGES),
                MAX_FILTER_BYTES,
            )
        };
        let record_filter = match request.filter {
            MessageFilter::Properties(filter) | MessageFilter::ExactTags(_, filter) => {
                Some(RecordFilter::new(filter))
            }
            MessageFilter::All | MessageFilter::Tags(_) => None,
        };

        Self {
            store,
            queue,
            request,
            purpose,
            limits: TransferLimits::new(&store.dynamic_config, request),
            may_block,
            filters_by_properties,
            record_filter,
            budget: ReadBudget::new(&store.filter_throttle, &*store.clock, may_block),
            on_disk_below: log_end.saturating_sub(in_memory_bytes),
            ring_start: u64::MAX,
            max_units,
            max_filter_bytes,
            result: GetMessageResult::empty(
                GetMessageStatus::NoMatchedMessage,
                request.offset,
                min_offset,
                max_offset,
            ),
            scanned_units: 0,
            filtered_bytes: 0,
            removed_below: 0,
            first_phy_offset: u64::MAX,
            end_phy_offset: 0,
        }
    }

    /// Examines the queue's *units* (entries), and copies the matching records to `out`. Returns
    /// `Continue` if the scan reaches the end of the queue or has examined `max_units` units.
    /// Returns `Break` with the reason if the scan stops earlier.
    ///
    /// Files are read only if `cold_buffer` is given. `units` is scratch space.
    #[inline]
    fn run(
        &mut self,
        mut cold_buffer: Option<&mut ColdReadBuffer>,
        units: &mut Vec<CqUnit>,
        out: &mut BytesMut,
    ) -> ControlFlow<ScanStop> {
        // Without a filter, load no more units than can be returned.
        let units_per_load = match self.request.filter {
            MessageFilter::All => self.limits.requested_max_count.clamp(1, STEP as u32) as usize,
            _ => STEP,
        };
        let store = self.store;
        let mut cursor = store.tail_cache.cursor();

        while self.scanned_units < self.max_units && self.has_more_units() {
            self.load_units(units_per_load, units)?;

            // With a filter, charge the work of examining these units to the budget. Without a
            // filter, the units show how much space the output needs.
            if !matches!(self.request.filter, MessageFilter::All) {
                let steps = units.len() * self.request.filter.steps_per_unit();
                if !self.budget.spend(steps) {
                    return ControlFlow::Break(ScanStop::OverBudget);
                }
            } else if self.may_block {
                self.reserve_output(units, out);
            }

            for (index, unit) in units.iter().enumerate() {
                // Skip a unit that has no record, or whose record is in a log file that is gone.
                let phy_offset = unit.phy_offset as u64;
                if unit.is_filler() || !unit.is_written() || phy_offset < self.removed_below {
                    // A *filler* normally only pads the queue. But recovery also leaves a filler
                    // for a corrupted record, and a consumer must not skip that record while it
                    // awaits repair.
                    if unit.is_filler() && store.log.corrupted_ranges.has_pending_gaps() {
                        return ControlFlow::Break(ScanStop::Corrupted);
                    }
                    self.advance();
                    continue;
                }

                let size = unit.size as usize;
                let is_on_disk = phy_offset < self.on_disk_below;
                if self.limits.would_exceed(&self.result, size, is_on_disk) {
                    return ControlFlow::Break(ScanStop::ResponseFull);
                }

                // Filter by the tag hash first, because that needs no record. Then copy the record,
                // if possible from the *ring*, the in-memory cache of the log's tail. Finally
                // `keep_or_discard` applies the rest of the filter, and removes a rejected record
                // from `out` again.
                if self.request.filter.matches_tags_code(unit.tags_code) {
                    let record_start = out.len();
                    let copy_outcome = match self.copy_from_ring(&mut cursor, unit, out) {
                        Some(copy_outcome) => copy_outcome,
                        None => {
                            self.copy_from_file(cold_buffer.as_deref_mut(), &units[index..], out)?
                        }
                    };
                    self.keep_or_discard(copy_outcome, unit, record_start, out)?;
                }

                // If the last examined record is on disk, the consumer is far behind and should
                // pull from a slave.
                self.result.suggest_pulling_from_slave = is_on_disk;
                self.advance();

                // A filter by properties has to read every record, so limit the bytes that it
                // reads.
                if self.filters_by_properties {
                    self.filtered_bytes += size;
                    if self.filtered_bytes >= self.max_filter_bytes {
                        return ControlFlow::Break(ScanStop::FilterLimitReached);
                    }
                }
            }
        }
        ControlFlow::Continue(())
    }

    #[inline]
    fn has_more_units(&self) -> bool {
        self.result.next_begin_offset < self.result.max_offset
    }

    #[inline]
    fn advance(&mut self) {
        self.result.next_begin_offset += 1;
        self.scanned_units += 1;
    }

    /// Replaces the contents of `units` with the queue's next *units* (entries), at most
    /// `max_count` of them. Takes them from memory if possible.
    ///
    /// Returns `Break` if the units are not in memory and this read must not block, or if the
    /// queue's file is unreadable or missing.
    #[inline]
    fn load_units(&mut self, max_count: usize, units: &mut Vec<CqUnit>) -> ControlFlow<ScanStop> {
        let queues = &self.store.queues;
        let topic = self.request.topic;
        let offset = self.result.next_begin_offset;
        let count = max_count
            .min(self.max_units - self.scanned_units)
            .min((self.result.max_offset - offset) as usize);

        units.clear();
        let is_in_memory = self.queue.units_in_memory(offset, count, units)
            || (self.queue.is_light_queue
                && queues
                    .light_queue_index
                    .units_in_memory(topic, offset, count, units));

        // The records of these units may be copied from the *ring*, the in-memory cache of the
        // log's tail, if they lie at or after `ring_start`.
        self.ring_start = self.store.tail_cache.min_offset();
        if is_in_memory {
            return ControlFlow::Continue(());
        }
        if !self.may_block {
            return ControlFlow::Break(ScanStop::NotInMemory);
        }

        let result = match self.request.filter {
            MessageFilter::Tags(_) | MessageFilter::ExactTags(..) => {
                self.store.verified_units(self.queue, offset, count, units)
            }
            MessageFilter::All | MessageFilter::Properties(_) => {
                self.store.checked_units(self.queue, offset, count, units)
            }
        };
        if let Err(error) = result {
            tracing::error!(topic, queue_id = self.request.queue_id, %error, "a consume queue cannot be read");
            if self.result.message_count == 0 {
                self.result.status = GetMessageStatus::ServiceNotAvailable;
            }
            return ControlFlow::Break(ScanStop::Unreadable);
        }

        // A unit that was read from a file may be corrupted, so its record must be verified. A
        // record is verified only when it is read from the log's file, not when it is copied from
        // the ring (the log's tail in memory). So bypass the ring for these units.
        if !self.queue.is_light_queue {
            self.ring_start = u64::MAX;
        }

        // No units means that the queue's file is missing. If this read has found no messages, tell
        // the consumer to continue in the next file. Otherwise return those messages first; the
        // consumer's next read will find the file missing again.
        if units.is_empty() {
            if self.result.message_count == 0 {
                self.result.status = GetMessageStatus::OffsetFoundNull;
                self.result.next_begin_offset = queues
                    .next_file_offset(self.queue, offset)
                    .min(self.result.max_offset);
            }
            return ControlFlow::Break(ScanStop::Unreadable);
        }
        ControlFlow::Continue(())
    }

    /// Reserves space in `out` for the records of these units. A read from files begins with an
    /// empty output buffer. Without the reservation, the buffer would grow repeatedly, and its
    /// content would be copied each time.
    #[inline]
    fn reserve_output(&self, units: &[CqUnit], out: &mut BytesMut) {
        let Some(first) = units.first() else {
            return;
        };
        let is_on_disk = (first.phy_offset as u64) < self.on_disk_below;
        let (max_count, max_bytes) = self.limits.remaining(&self.result, is_on_disk);
        let record_bytes: usize = units
            .iter()
            .filter(|unit| self.request.filter.matches_unit(unit))
            .take(max_count as usize)
            .map(|unit| unit.size as usize)
            .sum();
        out.reserve(max_bytes.min(record_bytes));
    }

    /// Applies the filter to a record before the record is copied. This saves work, because most
    /// records are rejected and then need no copy.
    ///
    /// If `bytes` is only a part of the record, the filter cannot be applied yet. The copy then
    /// counts as work of the filter, because it may turn out to be unnecessary.
    #[inline]
    fn filter_in_place(&self, bytes: &[u8], unit: &CqUnit) -> FilterVerdict {
        if self.record_filter.is_none() || bytes.len() == unit.size as usize {
            self.filter_record(bytes)
        } else if self.budget.spend(bytes.len() / COPIED_BYTES_PER_STEP) {
            FilterVerdict::NotApplied
        } else {
            FilterVerdict::OverBudget
        }
    }

    #[inline]
    fn filter_record(&self, record: &[u8]) -> FilterVerdict {
        match &self.record_filter {
            Some(filter) => filter.apply(record, |steps| self.budget.spend(steps)),
            None => FilterVerdict::Matched,
        }
    }

    /// Copies the record of `unit` from the ring. Returns `None` if the ring does not have it.
    #[inline]
    fn copy_from_ring(
        &self,
        cursor: &mut TailCacheReader<'_>,
        unit: &CqUnit,
        out: &mut BytesMut,
    ) -> Option<RecordCopy> {
        let phy_offset = unit.phy_offset as u64;
        if phy_offset < self.ring_start {
            return None;
        }

        let record_start = out.len();
        let mut verdict = FilterVerdict::NotApplied;
        let is_in_ring = cursor.read(phy_offset, phy_offset + unit.size as u64, |piece| {
            if verdict != FilterVerdict::OverBudget {
                verdict = self.filter_in_place(piece, unit);
            }
            let is_delivered =
                verdict == FilterVerdict::Matched && self.purpose == ReadPurpose::Deliver;
            if is_delivered || verdict == FilterVerdict::NotApplied {
                out.extend_from_slice(piece);
            }
        });
        if !is_in_ring {
            out.truncate(record_start);
            return None;
        }
        Some(RecordCopy::Found(verdict))
    }

    /// Copies the record of `units[0]` from the log's file to `out`, unless a filter by properties
    /// rejects the record. `units` are consecutive entries of the queue. The entries after the
    /// first show how far to read ahead.
    ///
    /// Returns `Break` if the file cannot be read, or if `cold_buffer` is `None`, which means that
    /// this read must not block.
    #[inline]
    fn copy_from_file(
        &mut self,
        cold_buffer: Option<&mut ColdReadBuffer>,
        units: &[CqUnit],
        out: &mut BytesMut,
    ) -> ControlFlow<ScanStop, RecordCopy> {
        let Some(buffer) = cold_buffer else {
            return ControlFlow::Break(ScanStop::NotInMemory);
        };
        let unit = units[0];
        let phy_offset = unit.phy_offset as u64;

        let read_ahead_end = || self.read_ahead_end(units);
        let bytes = match buffer.record(&self.store.log, unit, read_ahead_end) {
            Ok(Some(bytes)) if self.is_expected_record(bytes, phy_offset) => bytes,
            Ok(_) => return self.examine_invalid_record(unit),
            Err(_) => {
                // Report the error only if no earlier record was found. Otherwise the read returns
                // the earlier records as a success.
                if self.result.message_count == 0 {
                    self.result.status = GetMessageStatus::ServiceNotAvailable;
                }
                return ControlFlow::Break(ScanStop::Unreadable);
            }
        };

        let verdict = self.filter_in_place(bytes, &unit);
        if verdict == FilterVerdict::Rejected {
            // A rejected record does not count toward the limits of the response, so charge the
            // work of reading it to the budget. If the budget is used up now, the scan stops at the
            // next record.
            let _ = self.budget.spend(bytes.len() / COPIED_BYTES_PER_STEP);
        } else {
            out.extend_from_slice(bytes);
        }
        ControlFlow::Continue(RecordCopy::Found(verdict))
    }

    /// Returns the log position up to which a read of the record of `units[0]` should continue.
    fn read_ahead_end(&self, units: &[CqUnit]) -> u64 {
        // Read ahead only as many records as the response has room for. A filter by properties
        // reads far more records than it returns, so its read-ahead is not limited in this way.
        let (max_count, max_bytes) = if self.filters_by_properties {
            (u32::MAX, usize::MAX)
        } else {
            let is_on_disk = (units[0].phy_offset as u64) < self.on_disk_below;
            self.limits.remaining(&self.result, is_on_disk)
        };

        let is_wanted = |unit: &CqUnit| self.request.filter.matches_unit(unit);
        cold_read::coalesced_end(units, is_wanted, max_count, max_bytes)
    }

    /// Whether `bytes` are an intact record of the scan's queue.
    ///
    /// The queue offset in the record's header is not compared with the offset of the record's
    /// unit. The two can differ, because Apache's broker closes the gaps in a queue when it
    /// rebuilds that queue.
    #[inline]
    fn is_expected_record(&self, bytes: &[u8], phy_offset: u64) -> bool {
        let queue = self.queue;
        if record::is_valid_in_queue(bytes, phy_offset, queue.topic(), queue.queue_id()) {
            return true;
        }

        // The header did not match this queue. For a light queue that is normal, because the header
        // names the record's own topic. So check the record without its topic.
        if !record::is_valid(bytes, phy_offset) {
            return false;
        }
        if queue.is_light_queue {
            return !record::is_filler(bytes);
        }

        // Without `enableLmq`, a `%LMQ%` queue is stored as an ordinary queue, so `is_light_queue`
        // is false. Such a queue and the record's offset in it are listed in the record's
        // properties.
        let offset = self.result.next_begin_offset;
        StoredRecord::parse(bytes, false)
            .is_some_and(|record| record.offset_in(queue.topic(), queue.queue_id()) == Some(offset))
    }

    /// Decides what to do if `unit` does not point to a valid record of this queue. If the record
    /// has expired or is lost, the scan skips it. Otherwise the scan stops, so that the read can be
    /// repeated. If the log is intact, the unit itself is wrong and is rebuilt, except in a light
    /// queue.
    #[cold]
    fn examine_invalid_record(&self, unit: CqUnit) -> ControlFlow<ScanStop, RecordCopy> {
        let store = self.store;
        let phy_offset = unit.phy_offset as u64;
        let offset = self.result.next_begin_offset;
        let has_expired = phy_offset < store.log.min_offset()
            && (self.queue.is_light_queue || !store.has_predecessor(self.queue, offset));
        if has_expired {
            return ControlFlow::Continue(RecordCopy::Missing);
        }

        // The units of a light queue have checksums of their own, so they are never rebuilt here.
        let is_lost = if self.queue.is_light_queue {
            let record = store.record_at_known_position(phy_offset);
            record.map(|bytes| bytes.is_none_or(|bytes| bytes.len() != unit.size as usize))
        } else {
            store.is_record_lost(phy_offset)
        };
        match is_lost {
            Ok(true) => return ControlFlow::Continue(RecordCopy::Missing),
            // The entries for a missing file are kept, because that file can still be put back.
            Ok(false) if store.log.is_lost(phy_offset) => {
                return ControlFlow::Continue(RecordCopy::Missing);
            }
            Ok(false) if !self.queue.is_light_queue => {
                if let Err(error) = store.rebuild_units(self.queue, offset) {
                    let logger = &store.log.read_error_logger;
                    logger.of_queue(self.queue.topic(), self.queue.queue_id(), error);
                }
            }
            Ok(false) | Err(_) => {}
        }
        ControlFlow::Break(ScanStop::Corrupted)
    }

    /// Applies the filter to the record that was copied to `out[record_start..]`. A matching record
    /// is added to the result. Any other record is removed from `out`.
    ///
    /// Returns `Break` if the budget does not cover the filter. The record then stays unexamined.
    #[inline]
    fn keep_or_discard(
        &mut self,
        copy: RecordCopy,
        unit: &CqUnit,
        record_start: usize,
        out: &mut BytesMut,
    ) -> ControlFlow<ScanStop> {
        let phy_offset = unit.phy_offset as u64;
        let verdict = match copy {
            RecordCopy::Found(FilterVerdict::NotApplied) => {
                self.filter_record(&out[record_start..])
            }
            RecordCopy::Found(verdict) => verdict,
            RecordCopy::Missing => {
                self.note_missing_record(phy_offset);
                return ControlFlow::Continue(());
            }
        };

        if verdict == FilterVerdict::Matched {
            record::clear_header_checksum(&mut out[record_start..]);
            self.result.status = GetMessageStatus::Found;
            self.result.message_count += 1;
            self.result.total_bytes += unit.size as usize;
            self.first_phy_offset = self.first_phy_offset.min(phy_offset);
            self.end_phy_offset = self.end_phy_offset.max(phy_offset + unit.size as u64);
            return ControlFlow::Continue(());
        }

        out.truncate(record_start);
        if verdict == FilterVerdict::OverBudget {
            return ControlFlow::Break(ScanStop::OverBudget);
        }
        ControlFlow::Continue(())
    }

    /// Notes that the log lacks a record. If its whole file is gone, the other units that point
    /// into that file will be skipped.
    #[inline]
    fn note_missing_record(&mut self, phy_offset: u64) {
        if self.result.message_count == 0 {
            self.result.status = GetMessageStatus::MessageWasRemoving;
        }

        let log = &self.store.log;
        if phy_offset < log.min_offset() || log.is_lost(phy_offset) {
            self.removed_below = phy_offset - phy_offset % log.segment_size() + log.segment_size();
        }
    }

    /// Returns the result, or decides that the read must start over on a thread that may block.
    /// The records of this read are in `out[output_start..]`.
    #[inline]
    fn finish(
        self,
        stop: Option<ScanStop>,
        output_start: usize,
        out: &mut BytesMut,
    ) -> NonBlockingGetOutcome {
        let must_repeat = matches!(stop, Some(ScanStop::NotInMemory | ScanStop::Corrupted));
        if must_repeat && self.result.message_count == 0 {
            return NonBlockingGetOutcome::Cold;
        }

        if !self.may_block && self.must_start_over(stop) {
            out.truncate(output_start);
            return NonBlockingGetOutcome::Cold;
        }

        // A consumer that is far behind has read old records from disk. Do not let them displace
        // newer ones in the page cache.
        let has_records = self.first_phy_offset < self.end_phy_offset;
        if self.may_block && self.result.suggest_pulling_from_slave && has_records {
            self.store
                .drop_page_cache(self.first_phy_offset, self.end_phy_offset);
        }
        NonBlockingGetOutcome::Done(self.result)
    }

    /// Whether a non-blocking read has achieved so little that it should start over on a thread
    /// that may block, where higher limits apply.
    #[inline]
    fn must_start_over(&self, stop: Option<ScanStop>) -> bool {
        match stop {
            Some(ScanStop::ResponseFull) => false,
            // The budget may have run out only because other reads have used up the time that all
            // filters share. Deliver the messages that were found. A consumer with a cheap filter
            // then need not wait for a blocking thread behind consumers with expensive filters.
            Some(ScanStop::OverBudget) if self.result.message_count > 0 => false,
            Some(ScanStop::OverBudget) => self.filters_by_properties || self.scanned_units == 0,
            // Start over if a property filter has stopped early, because it has reached the low
            // limits of a non-blocking read or a record that is only on disk.
            _ => self.filters_by_properties && self.has_more_units(),
        }
    }
}

/// The limits of one response: those of the request, and those of the store's configuration.
struct TransferLimits {
    requested_max_count: u32,
    requested_max_bytes: usize,
    max_bytes_and_count_in_memory: (usize, u32),
    max_bytes_and_count_on_disk: (usize, u32),
}

impl TransferLimits {
    fn new(dynamic_config: &DynamicStoreConfig, request: &GetMessageRequest<'_>) -> Self {
        Self {
            requested_max_count: request.max_count,
            requested_max_bytes: request.max_bytes,
            max_bytes_and_count_in_memory: dynamic_config.transfer_in_memory(),
            max_bytes_and_count_on_disk: dynamic_config.transfer_on_disk(),
        }
    }

    /// Whether adding a record of `size` bytes to `result` would exceed a limit. The first record
    /// never does, because it is always returned.
    fn would_exceed(&self, result: &GetMessageResult, size: usize, is_on_disk: bool) -> bool {
        let (count, bytes) = self.remaining(result, is_on_disk);
        result.message_count > 0 && (count == 0 || size > bytes)
    }

    /// How many more records and bytes the response may take.
    fn remaining(&self, result: &GetMessageResult, is_on_disk: bool) -> (u32, usize) {
        let (bytes, count) = if is_on_disk {
            self.max_bytes_and_count_on_disk
        } else {
            self.max_bytes_and_count_in_memory
        };
        (
            self.requested_max_count
                .min(count)
                .saturating_sub(result.message_count),
            self.requested_max_bytes
                .min(bytes)
                .saturating_sub(result.total_bytes),
        )
    }
}

impl GetMessageResult {
    /// A result without messages.
    fn empty(
        status: GetMessageStatus,
        next_begin_offset: i64,
        min_offset: i64,
        max_offset: i64,
    ) -> Self {
        Self {
            status,
            next_begin_offset,
            min_offset,
            max_offset,
            message_count: 0,
            total_bytes: 0,
            suggest_pulling_from_slave: false,
        }
    }
}

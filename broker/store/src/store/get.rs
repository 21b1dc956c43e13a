//! Reads messages by queue offset. New messages are read from memory. The number of threads that
//! read older ones from disk is limited.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::BytesMut;

use crate::commit_log::record;
use crate::consume_queue::{ConsumeQueue, CqUnit, UNIT};
use crate::put::DispatchedMessage;
use crate::store::cold_read::ColdReadBuffer;
use crate::store::dynamic_config::DynamicStoreConfig;
use crate::store::{MessageStore, cold_read};

/// Results of upstream's `GetMessageStatus`.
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

/// Decides by the properties of a message, as they are stored.
pub trait PropertyFilter: Sync {
    /// Whether the message with these encoded properties is to be returned.
    fn matches(&self, properties: &[u8]) -> bool;
}

/// Selects the messages that a read returns.
#[derive(Clone, Copy)]
pub enum MessageFilter<'a> {
    /// No filtering.
    All,
    /// Hashes of the wanted tags, sign-extended to 64 bits.
    Tags(&'a [i64]),
    /// The same, and the records that have one of the hashes must pass the filter.
    ExactTags(&'a [i64], &'a dyn PropertyFilter),
    /// A predicate, such as an SQL92 expression, for which each record must be read.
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
    /// Additional limit besides the store's own limits; `usize::MAX` for none.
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
    /// Number of records that were appended to the output, and their bytes.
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
    /// The first record is not in memory, or a filter by properties has many messages to look at.
    /// Call `get_message_cold` from a thread that may block.
    Cold,
}

/// Upper limit of units that one read checks, as upstream's: 16,000 bytes of the queue, or 20 units
/// for each wanted message if that is more.
const MAX_FILTER_UNITS: usize = 16_000 / UNIT;
/// With a filter by properties, one read looks at this many messages, and at this many bytes. That
/// is a few milliseconds' work on a thread that may block; a consumer of rare messages needs few
/// responses then.
const MAX_FILTER_MESSAGES: usize = 64_000;
const MAX_FILTER_BYTES: usize = 16 * 1024 * 1024;
/// The same on a thread that must not block. If this is not enough for a full response, the other
/// thread begins anew.
const QUICK_FILTER_MESSAGES: usize = 500;
const QUICK_FILTER_BYTES: usize = 512 * 1024;
/// Units looked at in one go.
const STEP: usize = 128;
impl MessageFilter<'_> {
    fn matches_tags_code(&self, tags_code: i64) -> bool {
        match self {
            MessageFilter::Tags(wanted) | MessageFilter::ExactTags(wanted, _) => {
                wanted.contains(&tags_code)
            }
            MessageFilter::All | MessageFilter::Properties(_) => true,
        }
    }

    /// Whether a unit stands for a record that may be wanted.
    fn matches_unit(&self, unit: &CqUnit) -> bool {
        unit.is_written() && !unit.is_filler() && self.matches_tags_code(unit.tags_code)
    }

    fn matches_record(&self, record: &[u8]) -> bool {
        match self {
            MessageFilter::Properties(filter) | MessageFilter::ExactTags(_, filter) => {
                record::properties(record).is_some_and(|properties| filter.matches(properties))
            }
            MessageFilter::All | MessageFilter::Tags(_) => true,
        }
    }
}

thread_local! {
    static UNITS: RefCell<Vec<CqUnit>> = const { RefCell::new(Vec::new()) };
}

impl MessageStore {
    /// Copies whole records from memory. Never reads a file. A caller that has the `queue` which
    /// the request names saves a look-up; one that was deleted meanwhile is ignored.
    pub fn get_message(
        &self,
        queue: Option<&Arc<ConsumeQueue>>,
        request: &GetMessageRequest<'_>,
        out: &mut BytesMut,
    ) -> NonBlockingGetOutcome {
        let queue = queue.filter(|queue| !queue.is_light_queue && !queue.is_deleted());
        let outcome = UNITS.with_borrow_mut(|units| self.get(queue, request, out, None, units));
        if let NonBlockingGetOutcome::Done(result) = &outcome {
            self.count(result);
        }
        outcome
    }

    /// Like [`MessageStore::get_message`], but also reads from disk and blocks.
    pub fn get_message_cold(
        &self,
        request: &GetMessageRequest<'_>,
        out: &mut BytesMut,
    ) -> GetMessageResult {
        runtime::blocking::debug_assert_may_block();
        let mut reader = self.cold_read_buffers.acquire();
        let outcome = self.get(None, request, out, Some(&mut reader), &mut Vec::new());
        drop(reader);
        let result = match outcome {
            NonBlockingGetOutcome::Done(result) => result,
            NonBlockingGetOutcome::Cold => {
                GetMessageResult::without(GetMessageStatus::ServiceNotAvailable, 0, 0, 0)
            }
        };
        self.count(&result);
        result
    }

    /// Whether a filter takes a message that has just arrived. True as well if memory does not hold
    /// it any more: a read will tell.
    pub fn matches_arrival(&self, arrival: &DispatchedMessage, filter: &MessageFilter<'_>) -> bool {
        if !matches!(filter, MessageFilter::Properties(_)) {
            return filter.matches_tags_code(arrival.tags_code);
        }
        let from = arrival.phy_offset;
        let size = arrival.size as usize;
        let mut wanted = None;
        let mut parts = Vec::new();
        let found = self
            .tail_cache
            .cursor()
            .read(from, from + size as u64, |piece| {
                if piece.len() == size {
                    wanted = Some(filter.matches_record(piece));
                } else {
                    parts.extend_from_slice(piece);
                }
            });
        !found || wanted.unwrap_or_else(|| filter.matches_record(&parts))
    }

    fn count(&self, result: &GetMessageResult) {
        if result.status == GetMessageStatus::Found {
            self.counters.get_found.fetch_add(1, Ordering::Relaxed);
            self.counters
                .get_transferred_messages
                .fetch_add(u64::from(result.message_count), Ordering::Relaxed);
        } else {
            self.counters.get_miss.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Follows upstream `DefaultMessageStore.getMessage`.
    fn get(
        &self,
        queue: Option<&Arc<ConsumeQueue>>,
        request: &GetMessageRequest<'_>,
        out: &mut BytesMut,
        mut cold: Option<&mut ColdReadBuffer>,
        units: &mut Vec<CqUnit>,
    ) -> NonBlockingGetOutcome {
        use GetMessageStatus::*;
        let offset = request.offset;
        if self.is_closed() {
            return NonBlockingGetOutcome::Done(GetMessageResult::without(
                ServiceNotAvailable,
                0,
                0,
                0,
            ));
        }
        let corrected = |to: i64| {
            if self.config.corrects_out_of_range_offsets {
                to
            } else {
                offset
            }
        };
        let find = || self.try_find_queue(request.topic, request.queue_id);
        let Ok(queue) = queue.map_or_else(find, |known| Ok(Some(Arc::clone(known)))) else {
            return NonBlockingGetOutcome::Done(GetMessageResult::without(
                ServiceNotAvailable,
                offset,
                0,
                0,
            ));
        };
        let Some(queue) = queue else {
            return NonBlockingGetOutcome::Done(GetMessageResult::without(
                NoMatchedLogicQueue,
                corrected(0),
                0,
                0,
            ));
        };
        // Read the maximum first. Retention may raise the minimum meanwhile, but never above this
        // maximum.
        let max = queue.max_offset();
        let min = queue.min_offset();
        let without = |status, next| {
            NonBlockingGetOutcome::Done(GetMessageResult::without(status, next, min, max))
        };
        if max == 0 {
            return without(NoMessageInQueue, corrected(0));
        } else if offset < min {
            return without(OffsetTooSmall, corrected(min));
        } else if offset == max {
            return without(OffsetOverflowOne, corrected(offset));
        } else if offset > max {
            return without(OffsetOverflowBadly, corrected(max));
        }

        let log_end = self.confirm_offset();
        let in_memory =
            (self.usable_ram_bytes as f64 * self.dynamic_config.in_memory_ratio() / 100.0) as u64;
        let is_on_disk = |phy: u64| log_end.saturating_sub(phy) > in_memory;
        let limits = GetMessageTransferLimits::new(&self.dynamic_config, request);
        let by_properties = matches!(request.filter, MessageFilter::Properties(_));
        let is_quick = by_properties && cold.is_none();
        let (max_filter_messages, max_filter_bytes) = if is_quick {
            (QUICK_FILTER_MESSAGES, QUICK_FILTER_BYTES)
        } else {
            (MAX_FILTER_MESSAGES, MAX_FILTER_BYTES)
        };
        let max_units = if by_properties {
            max_filter_messages
        } else {
            MAX_FILTER_UNITS.max(
                usize::try_from(request.max_count)
                    .unwrap_or(usize::MAX)
                    .saturating_mul(20),
            )
        };
        let mut filtered_bytes = 0;
        let mut is_full = false;
        let begin = out.len();
        // Without a filter no more units are looked at than may be served.
        let step = match request.filter {
            MessageFilter::All => limits.requested_max_count.clamp(1, STEP as u32) as usize,
            _ => STEP,
        };
        let mut cursor = self.tail_cache.cursor();
        let mut result = GetMessageResult::without(NoMatchedMessage, offset, min, max);
        let mut next = offset;
        let mut scanned = 0;
        // If a log file is deleted or missing, all units that point into it are skipped.
        let mut removed_below = 0;
        let mut first_phy = u64::MAX;
        let mut last_phy = 0;
        'scan: while scanned < max_units && next < max {
            units.clear();
            let want = step.min(max_units - scanned).min((max - next) as usize);
            let light = &self.queues.light_queue_index;
            if !(queue.units_in_memory(next, want, units)
                || queue.is_light_queue && light.units_in_memory(request.topic, next, want, units))
            {
                if cold.is_none() {
                    if result.message_count == 0 {
                        return NonBlockingGetOutcome::Cold;
                    }
                    break;
                }
                if let Err(error) = self.queues.units(&queue, next, want, units) {
                    tracing::error!(topic = request.topic, queue_id = request.queue_id, %error, "a consume queue cannot be read");
                    result.status = ServiceNotAvailable;
                    break;
                }
                if units.is_empty() {
                    if result.message_count == 0 {
                        result.status = OffsetFoundNull;
                        next = self.queues.next_file_offset(&queue, next).min(max);
                    }
                    break;
                }
            }
            // A read from files begins with an empty buffer, which each doubling would copy.
            if cold.is_some()
                && matches!(request.filter, MessageFilter::All)
                && let Some(first) = units.first()
            {
                let (count, bytes) = limits.remaining(&result, is_on_disk(first.phy_offset as u64));
                let records = units
                    .iter()
                    .filter(|unit| request.filter.matches_unit(unit));
                let sizes = records.take(count as usize).map(|unit| unit.size as usize);
                out.reserve(bytes.min(sizes.sum()));
            }
            for (at, unit) in units.iter().enumerate() {
                let phy = unit.phy_offset as u64;
                if unit.is_filler() || !unit.is_written() || phy < removed_below {
                    next += 1;
                    scanned += 1;
                    continue;
                }
                let on_disk = is_on_disk(phy);
                let size = unit.size as usize;
                if limits.reached(&result, size, on_disk) {
                    is_full = true;
                    break 'scan;
                }
                if request.filter.matches_tags_code(unit.tags_code) {
                    let start = out.len();
                    let end = phy + unit.size as u64;
                    // A filter by properties looks at a whole record where it lies: most are not
                    // wanted, and not copied.
                    let wants = |piece: &[u8]| {
                        (by_properties && piece.len() == size)
                            .then(|| request.filter.matches_record(piece))
                    };
                    let mut wanted = None;
                    let in_ring = phy >= self.tail_cache.min_offset()
                        && cursor.read(phy, end, |piece| {
                            wanted = wants(piece);
                            if wanted != Some(false) {
                                out.extend_from_slice(piece);
                            }
                        });
                    let found = in_ring || {
                        out.truncate(start);
                        let Some(run) = &mut cold else {
                            if result.message_count == 0 {
                                return NonBlockingGetOutcome::Cold;
                            }
                            break 'scan;
                        };
                        let (count, bytes) = if by_properties {
                            (u32::MAX, usize::MAX)
                        } else {
                            limits.remaining(&result, on_disk)
                        };
                        let by_unit = |unit: &CqUnit| request.filter.matches_unit(unit);
                        let reach =
                            || cold_read::coalesced_end(&units[at..], by_unit, count, bytes);
                        let Ok(record) = run.record(&self.log, *unit, reach) else {
                            if result.message_count == 0 {
                                result.status = ServiceNotAvailable;
                            }
                            break 'scan;
                        };
                        record.is_some_and(|record| {
                            wanted = wants(record);
                            if wanted == Some(false) {
                                return true;
                            }
                            // Clients ignore everything behind a damaged record in a response.
                            let is_sound = record::is_valid(record, phy);
                            if is_sound {
                                out.extend_from_slice(record);
                            }
                            is_sound
                        })
                    };
                    if !found {
                        if result.message_count == 0 {
                            result.status = MessageWasRemoving;
                        }
                        if phy < self.log.min_offset() || self.log.is_lost(phy) {
                            removed_below =
                                phy - phy % self.log.segment_size() + self.log.segment_size();
                        }
                    } else if wanted.unwrap_or_else(|| request.filter.matches_record(&out[start..]))
                    {
                        result.status = Found;
                        result.message_count += 1;
                        result.total_bytes += size;
                        first_phy = first_phy.min(phy);
                        last_phy = last_phy.max(end);
                    } else {
                        out.truncate(start);
                    }
                }
                result.suggest_pulling_from_slave = on_disk;
                next += 1;
                scanned += 1;
                if by_properties {
                    filtered_bytes += size;
                    if filtered_bytes >= max_filter_bytes {
                        break 'scan;
                    }
                }
            }
        }
        if is_quick && !is_full && next < max {
            out.truncate(begin);
            return NonBlockingGetOutcome::Cold;
        }
        result.next_begin_offset = next;
        if cold.is_some() && result.suggest_pulling_from_slave && first_phy < last_phy {
            self.drop_page_cache(first_phy, last_phy);
        }
        NonBlockingGetOutcome::Done(result)
    }

    /// Removes data from the page cache that a slow consumer has read. Otherwise it would displace
    /// the newest part of the log.
    fn drop_page_cache(&self, from: u64, to: u64) {
        let Some(segment) = self.log.at(from) else {
            return;
        };
        let to = to.min(segment.end());
        crate::fs::platform::drop_page_cache(&segment.file, from - segment.base_offset, to - from);
    }
}

struct GetMessageTransferLimits {
    requested_max_count: u32,
    requested_max_bytes: usize,
    max_bytes_and_count_in_memory: (usize, u32),
    max_bytes_and_count_on_disk: (usize, u32),
}

impl GetMessageTransferLimits {
    fn new(live: &DynamicStoreConfig, request: &GetMessageRequest<'_>) -> Self {
        Self {
            requested_max_count: request.max_count,
            requested_max_bytes: request.max_bytes,
            max_bytes_and_count_in_memory: live.transfer_in_memory(),
            max_bytes_and_count_on_disk: live.transfer_on_disk(),
        }
    }

    /// Whether the next record exceeds a limit. The first record is always returned.
    fn reached(&self, result: &GetMessageResult, size: usize, on_disk: bool) -> bool {
        let (count, bytes) = self.remaining(result, on_disk);
        result.message_count > 0 && (count == 0 || size > bytes)
    }

    /// Records and bytes that may still follow.
    fn remaining(&self, result: &GetMessageResult, on_disk: bool) -> (u32, usize) {
        let (bytes, count) = if on_disk {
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
    fn without(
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

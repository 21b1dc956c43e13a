//! Reads messages by position, key or time.

use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use crate::commit_log::frame::{FRAME_HEADER, RaftFrameHeader};
use crate::commit_log::record;
use crate::commit_log::record::{
    END_FILE_MIN_BLANK, HeaderCheck, MAX_STORED_BODY_BYTES, PeekResult, StoredRecord,
};
use crate::consume_queue::{ConsumeQueue, CqUnit, partition};
use crate::error::{ReadError, StoreError};
use crate::store::{BoundaryType, MessageStore, QueryMessageResult};

/// How long running consumers are expected to need to reconnect after their master has failed.
const CONSUMER_RECONNECT_WINDOW: Duration = Duration::from_mins(10);

/// Maximum number of records that one query by key returns, even if more are requested (upstream
/// `maxMsgsNumBatch`).
const MAX_QUERY: usize = 64;
/// The maximum total size of the records that one query returns. The first record is returned even
/// if it is larger.
const MAX_QUERY_BYTES: usize = 8 << 20;

/// Two records are fetched with a single read if the gap between them is at most this many bytes.
const MAX_GAP: u64 = 16 << 10;

/// The maximum number of Raft entries that are skipped in the search for the log's first record.
const MAX_SKIPPED_FRAMES: usize = 256;

fn is_unit_of(unit: CqUnit, record: &StoredRecord<'_>) -> bool {
    u64::try_from(unit.phy_offset) == Ok(record.phy_offset)
        && usize::try_from(unit.size) == Ok(record.size)
}

/// Whether `bytes` are a valid record for this position, and are not a filler.
fn is_message(bytes: &[u8], phy_offset: u64) -> bool {
    record::is_valid(bytes, phy_offset) && !record::is_filler(bytes)
}

/// A record whose body was left out.
struct BodylessRecord {
    bytes: Vec<u8>,
    /// The size of the record in the log.
    stored_size: usize,
    header_check: HeaderCheck,
}

/// Parses a record whose body was left out, and restores its stored `size`. Returns `None` unless
/// the record says that it is stored at `phy_offset`.
fn parse_bodyless(bytes: &[u8], phy_offset: u64, size: usize) -> Option<StoredRecord<'_>> {
    let record = StoredRecord::parse(bytes, false)?;
    (record.phy_offset == phy_offset).then_some(StoredRecord { size, ..record })
}

impl MessageStore {
    /// Whether the record at `phy_offset` is visible to consumers. The position and size come from
    /// a consume queue unit.
    ///
    /// A record becomes visible when the confirm offset advances past it. The record's unit is
    /// added to the queue shortly before that, so a queue can contain the unit of an invisible
    /// record. The arrival listeners are called only after the confirm offset has advanced.
    pub fn is_visible(&self, phy_offset: u64, size: u32) -> bool {
        // A filler unit only closes a gap in a queue, and points to no record. So a filler always
        // counts as visible.
        let is_filler = u64::from(size) > self.log.segment_size();
        is_filler || phy_offset + u64::from(size) <= self.confirm_offset()
    }

    /// Appends records from the log to `out`. `locations` holds the log position and the size of
    /// each record, in ascending order of position.
    ///
    /// Returns one element per location: the record's range in `out`, or `None` if the record is
    /// not in the log. Neighbouring records are read together. May read from disk.
    ///
    /// # Errors
    ///
    /// If a file cannot be read now.
    pub fn read_records(
        &self,
        locations: &[(u64, u32)],
        out: &mut Vec<u8>,
    ) -> Result<Vec<Option<Range<usize>>>, ReadError> {
        let log_start = self.min_phy_offset();
        let confirm_offset = self.confirm_offset();
        let mut ranges = Vec::with_capacity(locations.len());

        let mut remaining = locations;
        while let Some(&(group_start, _)) = remaining.first() {
            // Read the next group of neighbouring records with one call, including the gaps between
            // them.
            let (record_count, group_end) = self.leading_neighbours(remaining, group_start);
            let group_len = group_end - group_start;
            let out_start = out.len();
            let is_in_log = group_start >= log_start
                && group_end <= confirm_offset
                && group_len <= self.log.segment_size();
            let was_group_read =
                is_in_log && self.read_log(group_start, group_len as usize, out).is_ok();

            // Find each record of the group in the bytes that were read.
            for &(position, size) in &remaining[..record_count] {
                let record_start = out_start + (position - group_start) as usize;
                let range = record_start..record_start + size as usize;
                if was_group_read && is_message(&out[range.clone()], position) {
                    record::clear_header_checksum(&mut out[range.clone()]);
                    ranges.push(Some(range));
                } else {
                    // The group could not be read, or this record is damaged. Read the record
                    // alone, so that one bad record does not make the rest of its group unreadable.
                    ranges.push(self.read_single_record(position, size, out)?);
                }
            }
            remaining = &remaining[record_count..];
        }
        Ok(ranges)
    }

    /// Counts the records at the front of `locations` that are close enough to each other to be
    /// fetched with one read. `start` is the position of the first record. Returns the count, and
    /// the position at which these records end.
    #[inline]
    fn leading_neighbours(&self, locations: &[(u64, u32)], start: u64) -> (usize, u64) {
        let segment_of = |position: u64| position / self.log.segment_size();
        let mut end = start;
        let mut count = 0;
        for &(position, size) in locations {
            let is_close = (start..=end + MAX_GAP).contains(&position);
            if count > 0 && !(is_close && segment_of(position) == segment_of(start)) {
                break;
            }
            end = end.max(position + u64::from(size));
            count += 1;
        }
        (count, end)
    }

    /// Reads one record into `out`. Returns its range in `out` if the record is intact and has the
    /// expected size.
    fn read_single_record(
        &self,
        position: u64,
        size: u32,
        out: &mut Vec<u8>,
    ) -> Result<Option<Range<usize>>, ReadError> {
        let Some(bytes) = self.record_at_known_position(position)? else {
            return Ok(None);
        };
        if bytes.len() != size as usize {
            return Ok(None);
        }

        let record_start = out.len();
        out.extend_from_slice(&bytes);
        Ok(Some(record_start..out.len()))
    }

    /// Returns the visible record at `phy_offset`. The position is not trusted, and may come from a
    /// client. A record is returned only if its consume queue lists it at this position, which
    /// excludes bytes that merely look like a record. May read from disk.
    ///
    /// # Errors
    ///
    /// If a file cannot be read now.
    pub fn record_at(&self, phy_offset: u64) -> Result<Option<Bytes>, ReadError> {
        let bytes = self.read_unverified(phy_offset, self.max_record_bytes())?;
        let record = bytes.as_ref().and_then(|b| StoredRecord::parse(b, false));
        if !self.is_listed(record.as_ref())? {
            self.check_not_awaiting_repair(phy_offset)?;
            return Ok(None);
        }
        self.verify_or_read_again(phy_offset, bytes)
    }

    /// Returns true if the record's consume queue has an entry, at the record's queue offset, that
    /// points to this record. Returns false for `None`.
    fn is_listed(&self, record: Option<&StoredRecord<'_>>) -> Result<bool, ReadError> {
        let Some(record) = record else {
            return Ok(false);
        };
        let Some(queue) = self.try_find_queue(record.topic, record.queue_id)? else {
            return Ok(false);
        };
        let unit = self.read_unit(&queue, record.queue_offset)?;
        if unit.is_some_and(|unit| is_unit_of(unit, record)) {
            return Ok(true);
        }

        // It may be the entry that is wrong. Verifying it rebuilds it in that case.
        let offset = record.queue_offset;
        let mut units = Vec::with_capacity(1);
        if (queue.min_offset()..queue.max_offset()).contains(&offset) {
            self.read_verified_units(&queue, offset, 1, &mut units)?;
        }
        Ok(units.pop().is_some_and(|unit| is_unit_of(unit, record)))
    }

    /// Fails if `phy_offset` lies in a corrupted range that awaits repair. Only ranges that are
    /// already known are checked. The log is not searched for new corruption, because the position
    /// comes from a client and can be arbitrary.
    fn check_not_awaiting_repair(&self, phy_offset: u64) -> Result<(), ReadError> {
        if self.log.corrupted_ranges.around(phy_offset).is_some() {
            self.is_record_lost(phy_offset)?;
        }
        Ok(())
    }

    /// Verifies the `bytes` that were read at a trusted position.
    ///
    /// If the bytes are invalid but the log is not corrupted there, the record may just have been
    /// repaired. In that case, it is read again.
    fn verify_or_read_again(
        &self,
        phy_offset: u64,
        mut bytes: Option<Vec<u8>>,
    ) -> Result<Option<Bytes>, ReadError> {
        let is_valid = |bytes: &Vec<u8>| record::is_valid(bytes, phy_offset);
        if !bytes.as_ref().is_some_and(is_valid) {
            let is_visible = phy_offset < self.confirm_offset();
            if !is_visible || self.is_record_lost(phy_offset)? {
                return Ok(None);
            }
            bytes = self
                .read_unverified(phy_offset, usize::MAX)?
                .filter(is_valid);
        }

        let message = bytes.filter(|bytes| !record::is_filler(bytes));
        Ok(message.map(|mut bytes| {
            record::clear_header_checksum(&mut bytes);
            bytes.into()
        }))
    }

    /// Returns the size of the longest possible record, which limits a read at a position from a
    /// client. Such a position may point into a message body, whose bytes can claim any record
    /// size.
    fn max_record_bytes(&self) -> usize {
        self.config.max_message_size.max(MAX_STORED_BODY_BYTES) + record::RECORD_OVERHEAD
    }

    /// Appends bytes of the log to `out`. Returns false if the log does not have them.
    fn read_if_present(
        &self,
        phy_offset: u64,
        len: usize,
        out: &mut Vec<u8>,
    ) -> Result<bool, ReadError> {
        match self.read_log(phy_offset, len, out) {
            Err(StoreError::Io { source, .. }) => {
                Err(self.log.read_error_logger.of_log(phy_offset, source))
            }
            result => Ok(result.is_ok()),
        }
    }

    /// Appends up to `count` units of a consume queue to `out`. Units in a missing part of the queue
    /// are not returned.
    fn read_units(
        &self,
        queue: &ConsumeQueue,
        offset: i64,
        count: usize,
        out: &mut Vec<CqUnit>,
    ) -> Result<(), ReadError> {
        match self.checked_units(queue, offset, count, out) {
            Err(error) if error.kind() != io::ErrorKind::InvalidData => {
                let errors = &self.log.read_error_logger;
                Err(errors.of_queue(queue.topic(), queue.queue_id(), error))
            }
            _ => Ok(()),
        }
    }

    fn read_unit(&self, queue: &ConsumeQueue, offset: i64) -> Result<Option<CqUnit>, ReadError> {
        let mut units = Vec::with_capacity(1);
        self.read_units(queue, offset, 1, &mut units)?;
        Ok(units.pop())
    }

    /// Returns the visible record at a trusted position, that is, a position from a consume queue,
    /// the index or the result of an append. Returns `None` if the record has expired or is lost.
    /// May read from disk.
    ///
    /// # Errors
    ///
    /// If a file cannot be read now, or if the record awaits repair.
    pub fn record_at_known_position(&self, phy_offset: u64) -> Result<Option<Bytes>, ReadError> {
        let bytes = self.read_unverified(phy_offset, usize::MAX)?;
        self.verify_or_read_again(phy_offset, bytes)
    }

    /// Returns the visible record at `phy_offset`, unless it is longer than `max_bytes`. Does not
    /// compare its checksums.
    fn read_unverified(
        &self,
        phy_offset: u64,
        max_bytes: usize,
    ) -> Result<Option<Vec<u8>>, ReadError> {
        let visible_bytes = self.confirm_offset().saturating_sub(phy_offset);
        if phy_offset < self.min_phy_offset() || visible_bytes < END_FILE_MIN_BLANK {
            return Ok(None);
        }

        // Read the record's size first, then the whole record.
        let read = |len, out: &mut Vec<u8>| self.read_if_present(phy_offset, len, out);
        let mut bytes = Vec::new();
        if !read(END_FILE_MIN_BLANK as usize, &mut bytes)? {
            return Ok(None);
        }
        let PeekResult::Record { size } = record::peek(&bytes) else {
            return Ok(None);
        };

        let segment_rest = self.log.segment_size() - phy_offset % self.log.segment_size();
        bytes.clear();
        let is_found = size <= max_bytes
            && size as u64 <= segment_rest.min(visible_bytes)
            && read(size, &mut bytes)?
            && StoredRecord::parse(&bytes, false).is_some_and(|r| r.phy_offset == phy_offset);
        Ok(is_found.then_some(bytes))
    }

    /// The record at this offset of a queue, or the queue's first record if the queue begins later.
    /// `None` if the record has expired or is lost.
    ///
    /// # Errors
    ///
    /// If a file cannot be read now.
    pub fn first_record_from(
        &self,
        topic: &str,
        queue_id: i32,
        offset: i64,
    ) -> Result<Option<Bytes>, ReadError> {
        let unit = self.query_consume_queue(topic, queue_id, offset, 1)?.pop();
        let position = unit
            .filter(|(_, size, _)| *size != CqUnit::FILLER.size)
            .and_then(|(position, ..)| u64::try_from(position).ok());
        position.map_or(Ok(None), |position| self.record_at_known_position(position))
    }

    /// Like [`MessageStore::record_at`], but only from memory. Never reads a file.
    pub fn record_in_memory(&self, phy_offset: u64) -> Option<Vec<u8>> {
        let end = self.confirm_offset();
        let mut cursor = self.tail_cache.cursor();
        let mut read = |to: u64| {
            let mut bytes = Vec::new();
            let is_read =
                to <= end && cursor.read(phy_offset, to, |piece| bytes.extend_from_slice(piece));
            is_read.then_some(bytes)
        };

        let head = read(phy_offset.checked_add(END_FILE_MIN_BLANK)?)?;
        let PeekResult::Record { size } = record::peek(&head) else {
            return None;
        };
        if size > self.max_record_bytes() {
            return None;
        }

        let mut bytes = read(phy_offset.checked_add(size as u64)?)?;
        record::clear_header_checksum(&mut bytes);
        let record = StoredRecord::parse(&bytes, false).filter(|r| r.phy_offset == phy_offset)?;

        // The position is not trusted, so check that the record's queue lists the record at this
        // position.
        let unit =
            self.queues
                .unit_in_memory(record.topic, record.queue_id, record.queue_offset)?;
        is_unit_of(unit, &record).then_some(bytes)
    }

    /// Like [`MessageStore::record_at`], but does not read the body. The result is a record with an
    /// empty body, whose checksum is still that of the real body.
    ///
    /// # Errors
    ///
    /// If a file cannot be read now.
    pub fn bodyless_record_at(&self, phy_offset: u64) -> Result<Option<Vec<u8>>, ReadError> {
        let Some(bodyless) = self.read_bodyless(phy_offset)? else {
            self.check_not_awaiting_repair(phy_offset)?;
            return Ok(None);
        };

        let record = parse_bodyless(&bodyless.bytes, phy_offset, bodyless.stored_size);
        if !self.is_listed(record.as_ref())? {
            self.check_not_awaiting_repair(phy_offset)?;
            return Ok(None);
        }
        if bodyless.header_check == HeaderCheck::Corrupted {
            self.is_record_lost(phy_offset)?;
            return Ok(None);
        }
        Ok(Some(bodyless.bytes))
    }

    /// Returns the correct unit for the record at `phy_offset`. Returns `None` unless a record of
    /// `queue` with an intact header starts there.
    pub(super) fn unit_of_record(
        &self,
        queue: &ConsumeQueue,
        phy_offset: u64,
    ) -> Result<Option<CqUnit>, ReadError> {
        let bodyless = self.read_bodyless(phy_offset)?;
        Ok(bodyless.and_then(|bodyless| {
            let record = parse_bodyless(&bodyless.bytes, phy_offset, bodyless.stored_size)?;
            let is_correct = bodyless.header_check != HeaderCheck::Corrupted
                && record.offset_in(queue.topic(), queue.queue_id()).is_some();
            is_correct.then(|| CqUnit::of(&record, &self.config.delay_levels_ms))
        }))
    }

    fn read_bodyless(&self, phy_offset: u64) -> Result<Option<BodylessRecord>, ReadError> {
        let mut read_error = None;
        let bodyless = self.read_around_body(phy_offset, |position, len, out| {
            let result = self.read_if_present(position, len, out);
            result.unwrap_or_else(|error| {
                read_error = Some(error);
                false
            })
        });
        read_error.map_or(Ok(bodyless), Err)
    }

    /// Like [`MessageStore::bodyless_record_at`], but only from memory. Never reads a file.
    pub fn bodyless_record_in_memory(&self, phy_offset: u64) -> Option<Vec<u8>> {
        let mut cursor = self.tail_cache.cursor();
        let BodylessRecord {
            bytes, stored_size, ..
        } = self.read_around_body(phy_offset, |position, len, out| {
            let end = position + len as u64;
            cursor.read(position, end, |piece| out.extend_from_slice(piece))
        })?;

        let record = parse_bodyless(&bytes, phy_offset, stored_size)?;
        let unit =
            self.queues
                .unit_in_memory(record.topic, record.queue_id, record.queue_offset)?;
        is_unit_of(unit, &record).then_some(bytes)
    }

    /// Reads the visible record at `phy_offset`, but skips its body. The parts before and after the
    /// body are joined into a record with an empty body.
    ///
    /// `read` gets a log position and a length. It appends those bytes, or returns false.
    fn read_around_body(
        &self,
        phy_offset: u64,
        mut read: impl FnMut(u64, usize, &mut Vec<u8>) -> bool,
    ) -> Option<BodylessRecord> {
        let visible_bytes = self.confirm_offset().saturating_sub(phy_offset);
        if phy_offset < self.min_phy_offset() || visible_bytes < END_FILE_MIN_BLANK {
            return None;
        }
        let segment_rest = self.log.segment_size() - phy_offset % self.log.segment_size();
        let readable_bytes = visible_bytes.min(segment_rest);

        // Read the header, which gives the record's size and the location of its body.
        let mut bytes = Vec::new();
        let head_len = readable_bytes.min(record::MAX_HEAD as u64) as usize;
        if !read(phy_offset, head_len, &mut bytes) {
            return None;
        }
        let PeekResult::Record { size } = record::peek(&bytes) else {
            return None;
        };
        let body = record::body_range(&bytes)?;
        let tail_len = size.checked_sub(body.end)?;

        // Append the *tail*, the part after the body, directly to the header. The header is not
        // verified yet, so first check that the sizes in it are plausible.
        bytes.truncate(body.start);
        let is_read = size as u64 <= readable_bytes
            && tail_len <= record::RECORD_OVERHEAD
            && read(phy_offset + body.end as u64, tail_len, &mut bytes);
        if !is_read {
            return None;
        }

        // Check the header checksum before the header is changed.
        let (header, tail) = bytes.split_at_checked(body.start)?;
        let header_check = HeaderCheck::of_parts(header, tail);
        record::clear_header_checksum(&mut bytes);

        // Make the header describe a record without a body. Update the record's size, which is in
        // the first four bytes. Zero the body's length, which is in the four bytes before the body.
        let bodyless_size = bytes.len() as u32;
        bytes[..4].copy_from_slice(&bodyless_size.to_be_bytes());
        bytes[body.start - 4..body.start].fill(0);
        Some(BodylessRecord {
            bytes,
            stored_size: size,
            header_check,
        })
    }

    /// Returns up to `max` records whose key or unique key has the same hash as `key`, stored
    /// within `begin..=end` (ms). Blocks.
    ///
    /// # Errors
    ///
    /// If a file cannot be read now, or if the index may lack records until it is rebuilt.
    pub fn query(
        &self,
        topic: &str,
        key: &str,
        max: usize,
        begin: i64,
        end: i64,
    ) -> Result<QueryMessageResult, ReadError> {
        self.query_below(topic, key, max, (begin, end), u64::MAX)
    }

    /// Finds up to `max_count` records of `topic` that have `key` and were stored between the times
    /// `begin_ms` and `end_ms`. Unlike [`MessageStore::query`], considers only records before the
    /// log position `below`.
    ///
    /// To get the next page of a query, pass the position of the previous page's oldest record as
    /// `below`.
    ///
    /// # Errors
    ///
    /// If a file cannot be read now, or if the index may lack records until it is rebuilt.
    pub fn query_below(
        &self,
        topic: &str,
        key: &str,
        max_count: usize,
        (begin_ms, end_ms): (i64, i64),
        below: u64,
    ) -> Result<QueryMessageResult, ReadError> {
        let Some(index) = &self.index else {
            return Ok(QueryMessageResult::default());
        };

        // Any record that recovery has skipped may have the key.
        let ranges = &self.log.corrupted_ranges;
        if ranges.has_pending_gaps()
            && let Some(skipped) = ranges.skipped().first()
        {
            return Err(ReadError::awaiting_repair(skipped.start));
        }

        // The index is keyed by Java's hash code of the string `topic#key`, which is computed here
        // piece by piece.
        let hash = record::index_hash(record::java_hash(record::java_hash(0, topic), "#"), key);
        let max_count = max_count.min(MAX_QUERY);
        let phy_offsets = index
            .query(hash, max_count, begin_ms, end_ms, below)
            .map_err(|error| self.log.read_error_logger.of_index(&error))?;

        // The index contains only hashes and whole seconds, so it may return other records too.
        // Check each record's topic and exact store time. The record's key is not checked.
        let check_crc = false;
        let is_match = |record: &Bytes| {
            StoredRecord::parse(record, check_crc).is_some_and(|stored| {
                stored.topic == topic && (begin_ms..=end_ms).contains(&stored.store_timestamp)
            })
        };

        let mut records = Vec::new();
        let mut total_bytes = 0;
        for phy_offset in phy_offsets {
            let Some(record) = self.record_at_known_position(phy_offset)?.filter(is_match) else {
                continue;
            };

            // Stop when the records exceed `MAX_QUERY_BYTES`. The first record is returned even if
            // it is larger than that.
            total_bytes += record.len();
            if total_bytes > MAX_QUERY_BYTES.max(record.len()) {
                break;
            }
            records.push(record);
        }

        Ok(QueryMessageResult {
            records,
            index_last_update_timestamp: index.last_timestamp(),
            index_last_update_phy_offset: index.last_phy().map_or(0, |p| p as i64),
        })
    }

    /// Returns the store timestamp of the first readable record of `queue` at or after
    /// `queue_offset`. Each entry (*unit*) of the queue holds the log position of one record,
    /// except for filler units, which are only padding.
    ///
    /// Returns `None` if there is no such record, or if the search meets a unit that points before
    /// the start of the log.
    fn store_time_from(
        &self,
        queue: &ConsumeQueue,
        mut queue_offset: i64,
    ) -> Result<Option<i64>, ReadError> {
        const UNITS_PER_READ: usize = 1024;
        let mut units = Vec::new();

        while queue_offset < queue.max_offset() {
            units.clear();
            self.read_units(queue, queue_offset, UNITS_PER_READ, &mut units)?;

            for unit in units.iter().filter(|unit| !unit.is_filler()) {
                let Ok(mut phy_offset) = u64::try_from(unit.phy_offset) else {
                    return Ok(None);
                };
                if phy_offset < self.min_phy_offset() {
                    return Ok(None);
                }

                // If the record's segment file is lost, its time is unknown. Approximate it by the
                // time of the first record in the next segment that exists, whichever queue that
                // record belongs to.
                while self.log.is_lost(phy_offset) {
                    let segment_start = phy_offset - phy_offset % self.log.segment_size();
                    phy_offset = segment_start + self.log.segment_size();
                }
                let time = self.store_time_at_phy(phy_offset)?;
                if time.is_some() {
                    return Ok(time);
                }
            }

            // If this part of the queue is missing or damaged, `units` is empty. Advance by one
            // offset in that case.
            queue_offset += units.len().max(1) as i64;
        }
        Ok(None)
    }

    fn store_time_at_phy(&self, phy_offset: u64) -> Result<Option<i64>, ReadError> {
        if phy_offset < self.min_phy_offset() || phy_offset >= self.confirm_offset() {
            return Ok(None);
        }
        let mut head = Vec::with_capacity(record::STORE_TIMESTAMP_HEAD);
        if !self.read_if_present(phy_offset, record::STORE_TIMESTAMP_HEAD, &mut head)? {
            return Ok(None);
        }
        Ok(record::store_timestamp(&head))
    }

    /// Finds a queue offset by store time. With the `boundary` `Lower`, returns the first offset
    /// stored at or after `timestamp`. With `Upper`, returns the last offset stored at or before
    /// `timestamp`. Returns 0 if the queue is unknown or empty. May read from disk.
    ///
    /// # Errors
    ///
    /// If a file cannot be read now.
    pub fn offset_by_time(
        &self,
        topic: &str,
        queue_id: i32,
        timestamp: i64,
        boundary: BoundaryType,
    ) -> Result<i64, ReadError> {
        let Some(queue) = self.try_find_queue(topic, queue_id)? else {
            return Ok(0);
        };
        let min = queue.min_offset();
        let max = queue.max_offset();
        if max <= min {
            return Ok(0);
        }

        // Use a binary search to find the first offset whose store time does not satisfy
        // `is_earlier`. Records before the start of the log count as earlier. For a lost record,
        // the store time of the next record is used.
        let first_offset_not = |is_earlier: &dyn Fn(i64) -> bool| {
            partition(min, max, |offset| {
                Ok(self.store_time_from(&queue, offset)?.is_none_or(is_earlier))
            })
        };
        match boundary {
            BoundaryType::Lower => first_offset_not(&|time| time < timestamp),
            BoundaryType::Upper => Ok((first_offset_not(&|time| time <= timestamp)? - 1).max(min)),
        }
    }

    /// Notes that this broker accepts messages as a master from now on.
    pub fn record_promotion(&self) {
        *self.last_promotion.lock() = Some((self.appended_offset(), self.clock.monotonic()));
    }

    /// Notes that a topic was deleted.
    ///
    /// If the topic is created again, running consumers have offsets past the end of the new
    /// queues, just as after a failover. So a deletion is recorded in the same way as a promotion
    /// to master. If this broker was promoted shortly before the deletion, the log position of that
    /// promotion is kept.
    pub(crate) fn record_topic_deletion(&self) {
        let now = self.clock.monotonic();
        let mut promotion = self.last_promotion.lock();
        let recent_promotion =
            promotion.filter(|(_, time)| now.saturating_sub(*time) <= CONSUMER_RECONNECT_WINDOW);
        let log_end =
            recent_promotion.map_or_else(|| self.appended_offset(), |(log_end, _)| log_end);
        *promotion = Some((log_end, now));
    }

    /// Returns the offset of the first message that was added to the queue after the most recent
    /// promotion to master or topic deletion. May read from disk.
    ///
    /// After a promotion or a deletion, a consumer's offset may be past the end of the queue,
    /// because the consumer has read messages that are now lost. That consumer has not read the new
    /// messages, so it should continue at the returned offset.
    ///
    /// Returns `None` if there was no recent promotion or deletion. An offset past the end then has
    /// another cause.
    ///
    /// # Errors
    ///
    /// If a file cannot be read now.
    pub fn first_offset_since_promotion(
        &self,
        queue: &ConsumeQueue,
    ) -> Result<Option<i64>, ReadError> {
        let Some((log_end, promoted_at)) = *self.last_promotion.lock() else {
            return Ok(None);
        };
        if self.clock.monotonic().saturating_sub(promoted_at) > CONSUMER_RECONNECT_WINDOW {
            return Ok(None);
        }

        let is_older = |offset| {
            let unit = self.read_unit(queue, offset)?;
            Ok(unit.is_none_or(|unit| {
                u64::try_from(unit.phy_offset).is_ok_and(|position| position < log_end)
            }))
        };
        partition(queue.min_offset(), queue.max_offset(), is_older).map(Some)
    }

    /// Store timestamp of the record at a queue offset; None if it is not there.
    ///
    /// # Errors
    ///
    /// If a file cannot be read now.
    pub fn store_time_at(
        &self,
        topic: &str,
        queue_id: i32,
        queue_offset: i64,
    ) -> Result<Option<i64>, ReadError> {
        let Some(queue) = self.try_find_queue(topic, queue_id)? else {
            return Ok(None);
        };
        let unit = self
            .read_unit(&queue, queue_offset)?
            .filter(|unit| !unit.is_filler());
        let position = unit.and_then(|unit| u64::try_from(unit.phy_offset).ok());
        position.map_or(Ok(None), |position| self.store_time_at_phy(position))
    }

    /// Store timestamp of the queue's first record, or -1.
    ///
    /// # Errors
    ///
    /// If a file cannot be read now.
    pub fn earliest_store_time(&self, topic: &str, queue_id: i32) -> Result<i64, ReadError> {
        let Some(queue) = self.try_find_queue(topic, queue_id)? else {
            return Ok(-1);
        };
        let time = self.store_time_from(&queue, queue.min_offset())?;
        Ok(time.unwrap_or(-1))
    }

    /// Store timestamp of the log's first record, or -1.
    ///
    /// # Errors
    ///
    /// If a file cannot be read now.
    pub fn earliest_message_time(&self) -> Result<i64, ReadError> {
        let time = self.store_time_at_phy(self.first_record_position()?)?;
        Ok(time.unwrap_or(-1))
    }

    /// Returns the position of the log's first record. In a Raft log, this skips any entries
    /// without records, and also the frame header in front of the first record.
    fn first_record_position(&self) -> Result<u64, ReadError> {
        let mut position = self.min_phy_offset();
        for _ in 0..MAX_SKIPPED_FRAMES {
            let mut header = Vec::with_capacity(FRAME_HEADER);
            if !self.read_if_present(position, FRAME_HEADER, &mut header)? {
                break;
            }
            match RaftFrameHeader::parse(&header) {
                Some(frame) if frame.kind == RaftFrameHeader::RECORDS => {
                    return Ok(position + FRAME_HEADER as u64);
                }
                Some(frame) => position = frame.end(),
                None => break,
            }
        }
        Ok(position)
    }

    /// The minimum and the maximum offset of a queue; zeros if it is unknown.
    ///
    /// # Errors
    ///
    /// If a file cannot be read now.
    pub fn offset_range(&self, topic: &str, queue_id: i32) -> Result<(i64, i64), ReadError> {
        if queue_id == 0 && self.is_light_queue(topic) {
            let info = self.light_queue(topic);
            return Ok(info.map_or((0, 0), |info| (info.min_offset, info.max_offset)));
        }
        let queue = self.try_find_queue(topic, queue_id)?;
        Ok(queue.map_or((0, 0), |queue| (queue.min_offset(), queue.max_offset())))
    }

    /// The offset that the queue's next visible record will have; 0 if the queue is unknown or
    /// cannot be loaded. If a decision depends on the result and the queue may not be loaded yet,
    /// use [`MessageStore::offset_range`], which reports a read failure as an error.
    pub fn max_offset(&self, topic: &str, queue_id: i32) -> i64 {
        if queue_id == 0 && self.is_light_queue(topic) {
            return self.light_queue(topic).map_or(0, |info| info.max_offset);
        }
        self.find_queue(topic, queue_id)
            .map_or(0, |queue| queue.max_offset())
    }

    /// Offset of the oldest message that a queue still has; 0 if the queue is unknown or cannot be
    /// loaded. If a decision depends on the result and the queue may not be loaded yet, use
    /// [`MessageStore::offset_range`], which reports a read failure as an error.
    pub fn min_offset(&self, topic: &str, queue_id: i32) -> i64 {
        if queue_id == 0 && self.is_light_queue(topic) {
            return self.light_queue(topic).map_or(0, |info| info.min_offset);
        }
        self.find_queue(topic, queue_id)
            .map_or(0, |queue| queue.min_offset())
    }

    /// Returns the units of a consume queue as `(phy_offset, size, tags_code)`, starting at
    /// `offset`. The list stops at the first missing or damaged part of the queue.
    ///
    /// # Errors
    ///
    /// If a file cannot be read now.
    pub fn query_consume_queue(
        &self,
        topic: &str,
        queue_id: i32,
        offset: i64,
        count: usize,
    ) -> Result<Vec<(i64, i32, i64)>, ReadError> {
        self.list_units(topic, queue_id, offset, count, Self::read_units)
    }

    /// Like [`MessageStore::query_consume_queue`], but verifies the units. This is for a caller
    /// that skips or postpones a message because of its unit.
    ///
    /// # Errors
    ///
    /// If a unit cannot be read or verified now.
    pub fn verified_queue_entries(
        &self,
        topic: &str,
        queue_id: i32,
        offset: i64,
        count: usize,
    ) -> Result<Vec<(i64, i32, i64)>, ReadError> {
        self.list_units(topic, queue_id, offset, count, Self::read_verified_units)
    }

    fn read_verified_units(
        &self,
        queue: &ConsumeQueue,
        offset: i64,
        count: usize,
        out: &mut Vec<CqUnit>,
    ) -> Result<(), ReadError> {
        let errors = &self.log.read_error_logger;
        self.verified_units(queue, offset, count, out)
            .map_err(|error| errors.of_queue(queue.topic(), queue.queue_id(), error))
    }

    fn list_units(
        &self,
        topic: &str,
        queue_id: i32,
        offset: i64,
        count: usize,
        read: impl Fn(&Self, &ConsumeQueue, i64, usize, &mut Vec<CqUnit>) -> Result<(), ReadError>,
    ) -> Result<Vec<(i64, i32, i64)>, ReadError> {
        let Some(queue) = self.try_find_queue(topic, queue_id)? else {
            return Ok(Vec::new());
        };

        let mut units = Vec::new();
        let mut next_offset = offset.max(queue.min_offset());
        while units.len() < count {
            let previous_len = units.len();
            read(self, &queue, next_offset, count - previous_len, &mut units)?;
            if units.len() == previous_len {
                break;
            }
            next_offset += (units.len() - previous_len) as i64;
        }

        Ok(units
            .into_iter()
            .map(|unit| (unit.phy_offset, unit.size, unit.tags_code))
            .collect())
    }
}

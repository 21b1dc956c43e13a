//! Reads messages by position, key or time.

use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use crate::commit_log::frame::{FRAME_HEADER, RaftFrameHeader};
use crate::commit_log::record;
use crate::commit_log::record::{CommitLogRecordKindAndSize, END_FILE_MIN_BLANK, StoredRecord};
use crate::consume_queue::{ConsumeQueue, CqUnit, partition};
use crate::error::{ReadError, StoreError};
use crate::store::{BoundaryType, MessageStore, QueryMessageResult};

/// Consumers that were running when their master went away are back within this time.
const CONSUMER_RECONNECT_WINDOW: Duration = Duration::from_mins(10);

/// Records that one query by key returns at most, whatever is asked (upstream `maxMsgsNumBatch`).
const MAX_QUERY: usize = 64;
/// Limit of the bytes of one query's records. The first record may be longer.
const MAX_QUERY_BYTES: usize = 8 << 20;

/// If the gap between two records is not larger than this, they are read together.
const MAX_GAP: u64 = 16 << 10;

/// Entries of a Raft log that are searched for its first record.
const MAX_SKIPPED_FRAMES: usize = 256;

fn is_unit_of(unit: CqUnit, record: &StoredRecord<'_>) -> bool {
    u64::try_from(unit.phy_offset) == Ok(record.phy_offset)
        && usize::try_from(unit.size) == Ok(record.size)
}

impl MessageStore {
    /// Whether the record of a queue's unit is visible. A record enters its queue a moment before,
    /// and its arrival is reported afterwards.
    pub fn is_visible(&self, phy_offset: u64, size: u32) -> bool {
        // A unit that only fills a gap of a queue names no record: it is not waited for.
        let end = phy_offset + u64::from(size);
        u64::from(size) > self.log.segment_size() || end <= self.confirm_offset()
    }

    /// Reads the records at these positions, which must be in ascending order, into `out`. Returns
    /// the place of each record, None if it is not in the log. Neighbours are read at once. May
    /// read from disk.
    ///
    /// # Errors
    ///
    /// If a file cannot be read now.
    pub fn read_records(
        &self,
        places: &[(u64, u32)],
        out: &mut Vec<u8>,
    ) -> Result<Vec<Option<Range<usize>>>, ReadError> {
        let min = self.min_phy_offset();
        let confirm = self.confirm_offset();
        let segment = |at: u64| at / self.log.segment_size();
        let mut found = Vec::with_capacity(places.len());
        let mut rest = places;
        while let Some(&(first, _)) = rest.first() {
            let mut end = first;
            let mut count = 0;
            for &(at, size) in rest {
                let close = (first..=end + MAX_GAP).contains(&at);
                if count > 0 && !(close && segment(at) == segment(first)) {
                    break;
                }
                end = end.max(at + u64::from(size));
                count += 1;
            }
            let start = out.len();
            let held = first >= min && end <= confirm && end - first <= self.log.segment_size();
            let read = held && self.read_log(first, (end - first) as usize, out).is_ok();
            for &(at, size) in &rest[..count] {
                let from = start + (at - first) as usize;
                let place = from..from + size as usize;
                let whole = read && record::is_valid(&out[place.clone()], at);
                // A damaged or missing record must not affect the others.
                found.push(if whole {
                    Some(place)
                } else {
                    let record = self.record_at_known(at)?;
                    record
                        .filter(|r| r.len() == size as usize && record::is_valid(r, at))
                        .map(|record| {
                            let from = out.len();
                            out.extend_from_slice(&record);
                            from..out.len()
                        })
                });
            }
            rest = &rest[count..];
        }
        Ok(found)
    }

    /// The visible record at `phy_offset`, which may be any number, for example from a client. Only
    /// a record that its queue lists at this position is returned. May read from disk.
    ///
    /// # Errors
    ///
    /// If a file cannot be read now.
    pub fn record_at(&self, phy_offset: u64) -> Result<Option<Bytes>, ReadError> {
        let bytes = self.record_at_known(phy_offset)?;
        let Some(record) = bytes.as_ref().and_then(|b| StoredRecord::parse(b, false)) else {
            return Ok(None);
        };
        let Some(queue) = self.try_find_queue(record.topic, record.queue_id)? else {
            return Ok(None);
        };
        let unit = self.read_unit(&queue, record.queue_offset)?;
        let is_listed = unit.is_some_and(|unit| is_unit_of(unit, &record));
        Ok(bytes.filter(|_| is_listed))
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

    /// Appends up to `count` units to `out`; none from a missing or damaged part of the queue.
    fn read_units(
        &self,
        queue: &ConsumeQueue,
        offset: i64,
        count: usize,
        out: &mut Vec<CqUnit>,
    ) -> Result<(), ReadError> {
        match self.queues.units(queue, offset, count, out) {
            Err(error) if error.kind() != io::ErrorKind::InvalidData => {
                let errors = &self.log.read_error_logger;
                Err(errors.of_queue(queue.topic(), queue.queue_id(), error))
            }
            _ => Ok(()),
        }
    }

    fn read_unit(&self, queue: &ConsumeQueue, offset: i64) -> Result<Option<CqUnit>, ReadError> {
        let mut one = Vec::with_capacity(1);
        self.read_units(queue, offset, 1, &mut one)?;
        Ok(one.pop())
    }

    /// The visible record at a position that the store itself has reported, in a queue, an index or
    /// the result of an append. `None` if it has expired, is missing or damaged. May read from disk.
    ///
    /// # Errors
    ///
    /// If a file cannot be read now.
    pub fn record_at_known(&self, phy_offset: u64) -> Result<Option<Bytes>, ReadError> {
        let visible = self.confirm_offset().saturating_sub(phy_offset);
        if phy_offset < self.min_phy_offset() || visible < END_FILE_MIN_BLANK {
            return Ok(None);
        }
        let read = |len, out: &mut Vec<u8>| self.read_if_present(phy_offset, len, out);
        let mut bytes = Vec::new();
        if !read(END_FILE_MIN_BLANK as usize, &mut bytes)? {
            return Ok(None);
        }
        let CommitLogRecordKindAndSize::Record { size } = record::peek(&bytes) else {
            return Ok(None);
        };
        let rest = self.log.segment_size() - phy_offset % self.log.segment_size();
        bytes.clear();
        let is_found = size as u64 <= rest.min(visible)
            && read(size, &mut bytes)?
            && StoredRecord::parse(&bytes, false).is_some_and(|r| r.phy_offset == phy_offset);
        Ok(is_found.then(|| bytes.into()))
    }

    /// The record at this offset of a queue, or the queue's first if it begins later. `None` as for
    /// [`MessageStore::record_at_known`].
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
        let position = unit.and_then(|(position, ..)| u64::try_from(position).ok());
        position.map_or(Ok(None), |position| self.record_at_known(position))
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
        let CommitLogRecordKindAndSize::Record { size } = record::peek(&head) else {
            return None;
        };
        let bytes = read(phy_offset.checked_add(size as u64)?)?;
        let record = StoredRecord::parse(&bytes, false).filter(|r| r.phy_offset == phy_offset)?;
        let unit =
            self.queues
                .unit_in_memory(record.topic, record.queue_id, record.queue_offset)?;
        is_unit_of(unit, &record).then_some(bytes)
    }

    /// Returns up to `max` records whose key or unique key has the same hash as `key`, stored
    /// within `begin..=end` (ms). Blocks.
    ///
    /// # Errors
    ///
    /// If a file cannot be read now.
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

    /// Like [`MessageStore::query`], for the records before a position of the log: the next page.
    ///
    /// # Errors
    ///
    /// If a file cannot be read now.
    pub fn query_below(
        &self,
        topic: &str,
        key: &str,
        max: usize,
        (begin, end): (i64, i64),
        below: u64,
    ) -> Result<QueryMessageResult, ReadError> {
        let Some(index) = &self.index else {
            return Ok(QueryMessageResult::default());
        };
        let hash = record::index_hash(record::java_hash(record::java_hash(0, topic), "#"), key);
        let max = max.min(MAX_QUERY);
        let found = index
            .query(hash, max, begin, end, below)
            .map_err(|error| self.log.read_error_logger.of_index(&error))?;
        // The index contains only hashes and whole seconds. Remove records that do not match
        // exactly.
        let wanted = |record: &Bytes| {
            StoredRecord::parse(record, false)
                .is_some_and(|r| r.topic == topic && (begin..=end).contains(&r.store_timestamp))
        };
        let mut records = Vec::new();
        let mut bytes = 0;
        for phy_offset in found {
            let Some(record) = self.record_at_known(phy_offset)?.filter(wanted) else {
                continue;
            };
            bytes += record.len();
            if bytes > MAX_QUERY_BYTES.max(record.len()) {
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

    /// Store timestamp of the first readable record at or after a queue offset. `None` if it is
    /// before the start of the log.
    fn store_time_from(
        &self,
        queue: &ConsumeQueue,
        mut queue_offset: i64,
    ) -> Result<Option<i64>, ReadError> {
        const STEP: usize = 1024;
        let mut units = Vec::new();
        while queue_offset < queue.max_offset() {
            units.clear();
            self.read_units(queue, queue_offset, STEP, &mut units)?;
            for unit in units.iter().filter(|unit| !unit.is_filler()) {
                let position = u64::try_from(unit.phy_offset).ok();
                let Some(mut phy_offset) = position.filter(|at| *at >= self.min_phy_offset())
                else {
                    return Ok(None);
                };
                while self.log.is_lost(phy_offset) {
                    phy_offset =
                        phy_offset - phy_offset % self.log.segment_size() + self.log.segment_size();
                }
                let time = self.store_time_at_phy(phy_offset)?;
                if time.is_some() {
                    return Ok(time);
                }
            }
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

    /// Finds a queue offset by time. Returns 0 if the queue is unknown or empty. May read from
    /// disk.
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
        // Records before the start of the log count as old. A lost record counts with the time of
        // the next one.
        let before = |limit: &dyn Fn(i64) -> bool| {
            partition(min, max, |i| {
                Ok(self.store_time_from(&queue, i)?.is_none_or(limit))
            })
        };
        match boundary {
            BoundaryType::Lower => before(&|time| time < timestamp),
            BoundaryType::Upper => Ok((before(&|time| time <= timestamp)? - 1).max(min)),
        }
    }

    /// Notes that this broker takes messages as a master from now on.
    pub fn record_promotion(&self) {
        *self.became_master_offset_and_time.lock() =
            Some((self.appended_offset(), self.clock.monotonic()));
    }

    /// Notes that a topic was deleted. If it is created again, running consumers have read further
    /// than its new queues go. That must not end what a take-over shortly before has begun.
    pub(crate) fn record_topic_deletion(&self) {
        let now = self.clock.monotonic();
        let mut taken_over = self.became_master_offset_and_time.lock();
        let recent =
            taken_over.filter(|(_, when)| now.saturating_sub(*when) <= CONSUMER_RECONNECT_WINDOW);
        let log_end = recent.map_or_else(|| self.appended_offset(), |(log_end, _)| log_end);
        *taken_over = Some((log_end, now));
    }

    /// The offset of the queue's first message since this broker took over as master, or a topic
    /// was deleted. A consumer that has read further than the queue goes has seen messages that are
    /// lost, but none of those. `None` if that was long ago: then such an offset has another
    /// reason. May read from disk.
    ///
    /// # Errors
    ///
    /// If a file cannot be read now.
    pub fn first_offset_since_promotion(
        &self,
        queue: &ConsumeQueue,
    ) -> Result<Option<i64>, ReadError> {
        let Some((log_end, when)) = *self.became_master_offset_and_time.lock() else {
            return Ok(None);
        };
        if self.clock.monotonic().saturating_sub(when) > CONSUMER_RECONNECT_WINDOW {
            return Ok(None);
        }
        let is_older = |offset| {
            let unit = self.read_unit(queue, offset)?;
            Ok(unit.is_none_or(|unit| u64::try_from(unit.phy_offset).is_ok_and(|at| at < log_end)))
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

    /// In a Raft log, entries without records and a frame's header come first.
    fn first_record_position(&self) -> Result<u64, ReadError> {
        let mut position = self.min_phy_offset();
        for _ in 0..MAX_SKIPPED_FRAMES {
            let mut header = Vec::with_capacity(FRAME_HEADER);
            let is_present = self.read_if_present(position, FRAME_HEADER, &mut header)?;
            match RaftFrameHeader::parse(&header).filter(|_| is_present) {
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

    /// The offset that the queue's next visible record will have; 0 if the queue is unknown. If it
    /// may not be loaded yet, decide by [`MessageStore::offset_range`].
    pub fn max_offset(&self, topic: &str, queue_id: i32) -> i64 {
        if queue_id == 0 && self.is_light_queue(topic) {
            return self.light_queue(topic).map_or(0, |info| info.max_offset);
        }
        self.find_queue(topic, queue_id)
            .map_or(0, |queue| queue.max_offset())
    }

    /// Offset of the oldest message that a queue still has; 0 for an unknown queue. If it may not
    /// be loaded yet, decide by [`MessageStore::offset_range`].
    pub fn min_offset(&self, topic: &str, queue_id: i32) -> i64 {
        if queue_id == 0 && self.is_light_queue(topic) {
            return self.light_queue(topic).map_or(0, |info| info.min_offset);
        }
        self.find_queue(topic, queue_id)
            .map_or(0, |queue| queue.min_offset())
    }

    /// Returns units as `(phy_offset, size, tags_code)`, starting at `offset`. They end before a
    /// missing or damaged part of the queue.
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
        let Some(queue) = self.try_find_queue(topic, queue_id)? else {
            return Ok(Vec::new());
        };
        let mut units = Vec::new();
        let mut next = offset.max(queue.min_offset());
        while units.len() < count {
            let held = units.len();
            self.read_units(&queue, next, count - held, &mut units)?;
            if units.len() == held {
                break;
            }
            next += (units.len() - held) as i64;
        }
        Ok(units
            .into_iter()
            .map(|u| (u.phy_offset, u.size, u.tags_code))
            .collect())
    }
}

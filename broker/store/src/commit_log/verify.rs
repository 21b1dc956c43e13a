//! Divides the log into intact and corrupted spans.
//!
//! The log is a sequence of *items*: records, the padding at the end of a segment, and Raft frames.
//! Of a frame that contains records, only the header is an item, and its records follow as items of
//! their own. Every item except padding contains its own position and a checksum, so it can be
//! verified without its neighbours.

use std::ops::Range;
use std::{fmt, io};

use crate::commit_log::frame::{FRAME_HEADER, RaftFrameHeader, begins_frame};
use crate::commit_log::record::{
    self, HeaderCheck, MAX_STORED_BODY_BYTES, PeekResult, RECORD_OVERHEAD, StoredRecord,
};

/// How many bytes are read at a time, unless an item is longer.
const READ_BYTES: u64 = 256 << 10;
/// The length of the longest record.
pub(crate) const MAX_ITEM_BYTES: u64 = (MAX_STORED_BODY_BYTES + RECORD_OVERHEAD) as u64;
/// The size and the magic code, by which the kind of an item is recognized.
const PREFIX_BYTES: usize = 8;
/// [`verify_log`] stops when it has found this many corrupted ranges.
const MAX_REPORTED_RANGES: usize = 100;

/// Reads from one segment of a log, like `pread`, and returns the number of bytes read.
pub type ReadAt<'a> = &'a dyn Fn(u64, &mut [u8]) -> io::Result<usize>;

/// One intact item, or the bytes between two intact items. A span lies within one segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) range: Range<u64>,
    pub(crate) is_intact: bool,
}

/// A range of the log that holds no intact record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CorruptedRecords {
    /// The log positions of the corrupted bytes. The range lies within one file.
    pub range: Range<u64>,
    /// The topic, the queue and the offset of the first record, if its header is intact.
    pub first_message: Option<String>,
}

impl fmt::Display for CorruptedRecords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Range { start, end } = self.range;
        let len = end - start;
        write!(f, "{len} bytes at position {start} are corrupted")?;
        match &self.first_message {
            Some(message) => write!(f, ", beginning with {message}"),
            None => Ok(()),
        }
    }
}

/// Checks the records in `range` of a log against their checksums. Returns the first 100 corrupted
/// ranges, and the position at which a later call can continue once the log has grown. That is the
/// end of the last intact item within `range`, or else the start of `range`. It never lies inside a
/// Raft frame whose header is intact.
///
/// `range` must start at a record or a Raft frame. It may end inside a record, as the log of a slave
/// does, and that record is not checked. Each call of `read_at` starts at or after the start of the
/// previous call, so the log can be a stream.
///
/// # Errors
///
/// If `read_at` fails.
pub fn verify_log(
    read_at: ReadAt<'_>,
    segment_size: u64,
    range: Range<u64>,
) -> io::Result<(Vec<CorruptedRecords>, u64)> {
    let mut verifier = LogVerifier::new(read_at, segment_size, range.end);
    let mut corrupted = Vec::new();
    let mut position = range.start;
    let mut verified_end = range.start;
    let mut frame_end = range.start;

    // The range of the current Raft frame, if the frame's checksum is wrong. Normally one of its
    // records turns out to be corrupted, and is reported instead. The frame itself is reported only
    // if all its records look intact. That can happen with records that were converted from
    // Apache's broker, because they have no header checksum.
    let mut corrupted_frame: Option<Range<u64>> = None;

    while corrupted.len() < MAX_REPORTED_RANGES {
        if let Some(range) = corrupted_frame.take_if(|frame| frame.end <= position) {
            let first_message = None;
            corrupted.push(CorruptedRecords {
                range,
                first_message,
            });
        }
        if position >= range.end {
            break;
        }

        corrupted_frame = corrupted_frame.or(verifier.corrupted_frame(position)?);
        let head = verifier.bytes(position..position + FRAME_HEADER as u64)?;
        let frame = RaftFrameHeader::parse(head);
        if let Some(end) = verifier.item_end(position)? {
            frame_end = frame.map_or(frame_end, |frame| frame.end());
            if (frame_end..=range.end).contains(&end) {
                verified_end = end;
            }
            position = end;
            continue;
        }

        // The item at `position` is not intact. Examine its header before `span_at` searches for
        // the next item. That search reads on, and the log may be a stream that cannot go back.
        let first_message = verifier.describe_record(position)?;
        let is_cut_off = verifier.is_cut_off(position)?;
        let span = verifier.span_at(position)?;

        corrupted_frame = None;
        position = span.range.end;
        if !is_cut_off || position < range.end {
            corrupted.push(CorruptedRecords {
                range: span.range,
                first_message,
            });
        }
    }
    Ok((corrupted, verified_end))
}

/// Verifies the items of a log, or of a part of a log.
pub(crate) struct LogVerifier<'a> {
    read_at: ReadAt<'a>,
    segment_size: u64,
    /// The end of the bytes that can be read. An item that extends beyond it counts as corrupted.
    end: u64,
    buffer: Vec<u8>,
    buffer_start: u64,
    /// How many more bytes may be checksummed for records that turn out to be invalid. Once this
    /// budget is 0, a search for the next item gives up.
    search_budget: u64,
    /// Whether the current search began at an arbitrary position, which may lie inside a message
    /// body. The size of what looks like a record is then not trusted.
    may_be_in_body: bool,
}

impl<'a> LogVerifier<'a> {
    pub(crate) fn new(read_at: ReadAt<'a>, segment_size: u64, end: u64) -> Self {
        Self {
            read_at,
            segment_size,
            end,
            buffer: Vec::new(),
            buffer_start: 0,
            search_budget: u64::MAX,
            may_be_in_body: false,
        }
    }

    /// The end of the bytes that can be read.
    pub(crate) fn end(&self) -> u64 {
        self.end
    }

    /// Calls `work` with this verifier, to which the log meanwhile seems to end at `end`.
    pub(crate) fn up_to<T>(&mut self, end: u64, work: impl FnOnce(&mut Self) -> T) -> T {
        let log_end = self.end;
        self.end = log_end.min(end);
        let result = work(self);
        self.end = log_end;
        result
    }

    /// The end of the segment that contains `position`.
    fn segment_end(&self, position: u64) -> u64 {
        position - position % self.segment_size + self.segment_size
    }

    /// The end of the readable bytes in the segment that contains `position`.
    fn limit(&self, position: u64) -> u64 {
        self.segment_end(position).min(self.end).max(position)
    }

    /// Returns the bytes in `range`, or fewer if the segment or the log ends earlier.
    pub(crate) fn bytes(&mut self, range: Range<u64>) -> io::Result<&[u8]> {
        let limit = self.limit(range.start);
        let end = range.end.min(limit);

        let buffer_end = self.buffer_start + self.buffer.len() as u64;
        if range.start < self.buffer_start || end > buffer_end {
            let read_end = end.max(range.start + READ_BYTES).min(limit);
            let mut buffer = std::mem::take(&mut self.buffer);
            buffer.resize((read_end - range.start) as usize, 0);
            let read_len = (self.read_at)(range.start, &mut buffer)?;
            buffer.truncate(read_len);
            self.buffer = buffer;
            self.buffer_start = range.start;
        }

        let buffered = &self.buffer[(range.start - self.buffer_start) as usize..];
        Ok(&buffered[..buffered.len().min((end - range.start) as usize)])
    }

    /// Returns the end of the intact *item* that starts at `position`, if there is one. An item is
    /// a Raft frame, the padding at the end of a segment, or a record.
    pub(crate) fn item_end(&mut self, position: u64) -> io::Result<Option<u64>> {
        let segment_end = self.segment_end(position);
        let head = self.bytes(position..position + FRAME_HEADER as u64)?;

        // Of a frame with records, only the header is an item, because the records are items of
        // their own. Any other frame is verified as a whole.
        if begins_frame(head) {
            let frame = RaftFrameHeader::parse(head)
                .filter(|frame| frame.phy_offset == position && frame.end() <= segment_end);
            return Ok(match frame {
                Some(frame) if frame.kind == RaftFrameHeader::RECORDS => {
                    Some(position + FRAME_HEADER as u64)
                }
                Some(frame) => {
                    let bytes = self.bytes(position..frame.end())?;
                    frame.verify(bytes).then_some(frame.end())
                }
                None => None,
            });
        }

        // Padding is intact if it reaches exactly to the end of the segment.
        if let PeekResult::Blank { size } = record::peek(head) {
            return Ok((position + size as u64 == segment_end).then_some(segment_end));
        }

        let Some(bytes) = self.unverified_record(position)? else {
            return Ok(None);
        };
        let len = bytes.len() as u64;
        if record::is_valid(bytes, position) {
            return Ok(Some(position + len));
        }

        // The record is invalid, so computing its checksum was wasted work. `search_budget` limits
        // how many bytes a search may waste in this way.
        self.search_budget = self.search_budget.saturating_sub(len);
        Ok(None)
    }

    /// Returns the bytes of the record at `position` if the record names that position, and its
    /// lengths add up. Does not compare the checksums.
    pub(crate) fn unverified_record(&mut self, position: u64) -> io::Result<Option<&[u8]>> {
        let head = self.bytes(position..position + record::MAX_HEAD as u64)?;
        let PeekResult::Record { size } = record::peek(head) else {
            return Ok(None);
        };

        // Compare the size with the body's length first, so that a corrupted size cannot cause a
        // huge read.
        let tail_len = record::body_range(head).and_then(|body| size.checked_sub(body.end));
        let is_plausible = tail_len.is_some_and(|len| len <= 2 * RECORD_OVERHEAD)
            && record::i64_at(head, record::PHY_OFFSET_AT) == i64::try_from(position).ok();
        if !is_plausible {
            return Ok(None);
        }

        let bytes = self.bytes(position..position + size as u64)?;
        Ok((bytes.len() == size && record::has_consistent_lengths(bytes)).then_some(bytes))
    }

    /// Names the topic, the queue and the offset of the record at `position`. Returns `None` if the
    /// record's header is corrupted.
    pub(crate) fn describe_record(&mut self, position: u64) -> io::Result<Option<String>> {
        let record = self
            .unverified_record(position)?
            .filter(|bytes| HeaderCheck::of(bytes) != HeaderCheck::Corrupted)
            .and_then(|bytes| StoredRecord::parse(bytes, false));
        Ok(record.map(|record| {
            format!(
                "offset {} in queue {} of the topic {}",
                record.queue_offset, record.queue_id, record.topic
            )
        }))
    }

    /// Returns the range of the Raft frame at `position` if the frame is complete and has an intact
    /// header, but its body does not match the frame's checksum.
    fn corrupted_frame(&mut self, position: u64) -> io::Result<Option<Range<u64>>> {
        let limit = self.limit(position);
        let head = self.bytes(position..position + FRAME_HEADER as u64)?;
        let Some(frame) = RaftFrameHeader::parse(head)
            .filter(|frame| frame.phy_offset == position && frame.end() <= limit)
        else {
            return Ok(None);
        };

        let range = position..frame.end();
        let is_intact = frame.verify(self.bytes(range.clone())?);
        Ok((!is_intact).then_some(range))
    }

    /// Whether the item at `position` seems to extend beyond the end of the log.
    pub(crate) fn is_cut_off(&mut self, position: u64) -> io::Result<bool> {
        if self.end - position > MAX_ITEM_BYTES {
            return Ok(false);
        }
        let rest_len = (self.end - position) as usize;
        let rest = self.bytes(position..self.end)?;

        Ok(if begins_frame(rest) {
            let frame = RaftFrameHeader::parse(rest);
            rest_len < frame.map_or(FRAME_HEADER, |frame| frame.frame_len as usize)
        } else if let PeekResult::Record { size } = record::peek(rest) {
            // The size field may point past the end of the log only because that field is
            // corrupted. If the lengths of the record's parts add up to exactly the rest of the
            // log, the record is not cut off.
            rest_len < size && !record::has_consistent_lengths(rest)
        } else {
            rest_len < PREFIX_BYTES
        })
    }

    /// Finds the end of the records in the file that begins at `start`, for a log that does not
    /// record its end. Returns `start` if the file has no records.
    ///
    /// The search continues after invalid bytes, because they may be corrupted records. But Apache's
    /// broker leaves the records in place when it truncates its log. Such a record is recognized by
    /// its store time, which is earlier than that of the record before it.
    pub(crate) fn search_end(&mut self, start: u64) -> io::Result<u64> {
        let mut end = start;
        let mut position = start;
        let mut last_timestamp = i64::MIN;

        while position < self.limit(start) {
            // A record whose body is corrupted belongs to the log, even if it is the last one.
            let record = self.unverified_record(position)?;
            let record_end = record.map(|bytes| position + bytes.len() as u64);
            let timestamp = record.and_then(record::store_timestamp);
            let span = self.span_at(position)?;

            let follows_gap = position > end;
            if follows_gap && timestamp.is_some_and(|time| time < last_timestamp) {
                break;
            }
            if span.is_intact {
                last_timestamp = timestamp.unwrap_or(last_timestamp);
                end = span.range.end;
            } else if let Some(record_end) = record_end {
                end = record_end;
            }
            position = span.range.end;
        }
        Ok(end)
    }

    /// Returns the span that starts at `position`, which must be before the end of the log. The
    /// result is meaningful only if an item should start there.
    pub(crate) fn span_at(&mut self, position: u64) -> io::Result<Span> {
        if let Some(end) = self.item_end(position)? {
            return Ok(Span {
                range: position..end,
                is_intact: true,
            });
        }

        // The item at `position` is corrupted, so search for the next item. A message body can
        // contain bytes that look like an item, so search after the record if its size is known.
        // But if the search began inside a body, the record may itself be such an imitation. In
        // that case, ignore its size and search from the next byte.
        let known_len = match self.unverified_record(position)?.map(<[u8]>::len) {
            Some(len) if !self.may_be_in_body => len,
            _ => 1,
        };
        let limit = self.limit(position);
        let next_item = self.find_item(position + known_len as u64..limit)?;
        Ok(Span {
            range: position..next_item.unwrap_or(limit),
            is_intact: false,
        })
    }

    /// Returns the corrupted spans that start in `range`. An item should start at its start.
    pub(crate) fn corrupted_spans(&mut self, range: Range<u64>) -> io::Result<Vec<Range<u64>>> {
        let mut corrupted = Vec::new();
        let mut position = range.start;
        while position < range.end {
            let span = self.span_at(position)?;
            position = span.range.end;
            corrupted.extend((!span.is_intact).then_some(span.range));
        }
        Ok(corrupted)
    }

    /// Returns the first position in `range` at which an intact item starts. The range must lie
    /// within one segment.
    pub(crate) fn find_item(&mut self, range: Range<u64>) -> io::Result<Option<u64>> {
        for start in range.clone().step_by(READ_BYTES as usize) {
            // Read a few more bytes, because a prefix can straddle the end of this piece.
            let end = range.end.min(start + READ_BYTES);
            let bytes = self.bytes(start..end + PREFIX_BYTES as u64)?;
            if bytes.iter().all(|byte| *byte == 0) {
                continue;
            }

            let candidates: Vec<u64> = (start..end)
                .zip(bytes.windows(PREFIX_BYTES))
                .filter(|(_, prefix)| {
                    begins_frame(prefix) || record::peek(prefix) != PeekResult::Invalid
                })
                .map(|(position, _)| position)
                .collect();
            for candidate in candidates {
                if self.search_budget == 0 {
                    return Ok(None);
                }
                if self.item_end(candidate)?.is_some() {
                    return Ok(Some(candidate));
                }
            }
        }
        Ok(None)
    }

    /// Returns the span that contains `position`, which may be any position before the end of the
    /// log.
    ///
    /// Only the start of a segment is known to be the start of an item, but searching from there
    /// can take long. So the search begins two maximum record lengths before `position`. That point
    /// may lie in a message body whose bytes look like items. After one maximum record length, the
    /// search has certainly left that body, so the spans from there on are real. If checking the
    /// false items takes too much work, the search starts over at the start of the segment.
    pub(crate) fn span_around(&mut self, position: u64) -> io::Result<Span> {
        let segment_start = position - position % self.segment_size;
        let near_start = position.saturating_sub(2 * MAX_ITEM_BYTES);
        if near_start > segment_start {
            self.search_budget = 2 * MAX_ITEM_BYTES;
            self.may_be_in_body = true;
            let real_span = self.walk(near_start, near_start + MAX_ITEM_BYTES);
            self.may_be_in_body = false;
            let has_given_up = std::mem::replace(&mut self.search_budget, u64::MAX) == 0;

            let span = real_span?;
            if span.is_intact && !has_given_up {
                return self.walk(span.range.start, position);
            }
        }
        self.walk(segment_start, position)
    }

    /// Whether `position` lies in corrupted bytes, or in an item that has replaced lost records.
    pub(crate) fn is_corrupted_or_lost(&mut self, position: u64) -> io::Result<bool> {
        let span = self.span_around(position)?;
        Ok(!span.is_intact || self.is_padding_or_filler(&span.range)?)
    }

    /// Whether an intact item is padding or a filler.
    pub(crate) fn is_padding_or_filler(&mut self, item: &Range<u64>) -> io::Result<bool> {
        let head = self.bytes(item.start..item.start + PREFIX_BYTES as u64)?;
        if matches!(record::peek(head), PeekResult::Blank { .. }) {
            return Ok(true);
        }
        Ok(record::is_filler(self.bytes(item.clone())?))
    }

    /// Follows the spans from `start` on, and returns the one that contains `position`.
    fn walk(&mut self, mut start: u64, position: u64) -> io::Result<Span> {
        debug_assert!(position < self.end);
        loop {
            let span = self.span_at(start)?;
            if span.range.end > position {
                return Ok(span);
            }
            start = span.range.end;
        }
    }
}

/// Reads from `bytes`, which are the part of a log that begins at `start`. See [`ReadAt`].
pub(crate) fn read_slice(bytes: &[u8], start: u64, position: u64, buffer: &mut [u8]) -> usize {
    let rest = position
        .checked_sub(start)
        .and_then(|index| bytes.get(index as usize..))
        .unwrap_or_default();
    let len = rest.len().min(buffer.len());
    buffer[..len].copy_from_slice(&rest[..len]);
    len
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::encoder::{CommitLogRecordFields, EncodedRecord};

    const SEGMENT_BYTES: u64 = 1 << 30;
    const BODY_BYTES: usize = 1 << 20;

    fn encode(position: u64, body: &[u8]) -> Vec<u8> {
        let host = "10.0.0.1:1".parse().unwrap();
        let mut record = EncodedRecord::new(&CommitLogRecordFields {
            topic: "t",
            queue_id: 0,
            flag: 0,
            sys_flag: 0,
            born_timestamp: 0,
            born_host: host,
            store_host: host,
            reconsume_times: 0,
            body,
            properties: &[],
        });
        let mut bytes = Vec::new();
        record.write(0, position, 0, |piece| bytes.extend_from_slice(piece));
        bytes
    }

    /// Returns a log in which the second half of each body begins with an imitated record, and the
    /// ranges of the real records.
    fn log_with_imitations() -> (Vec<u8>, Vec<Range<u64>>) {
        let mut log = Vec::new();
        let mut records = Vec::new();
        for _ in 0..40 {
            let start = log.len() as u64;
            let mut body = vec![0; BODY_BYTES / 2];
            let imitation_start = start + (record::MIN_HEAD + body.len()) as u64;
            body.extend(encode(imitation_start, b"imitation"));
            body.resize(BODY_BYTES, 0);

            log.extend(encode(start, &body));
            records.push(start..log.len() as u64);
        }
        (log, records)
    }

    /// Verifies `log[..end]`, and checks that the reads never go back.
    fn corrupted_ranges(log: &[u8], end: u64) -> Vec<Range<u64>> {
        let last_position = std::cell::Cell::new(0);
        let read_at: ReadAt<'_> = &|position, buffer| {
            assert!(last_position.replace(position) <= position);
            Ok(read_slice(log, 0, position, buffer))
        };
        let (corrupted, _) = verify_log(read_at, SEGMENT_BYTES, 0..end).unwrap();
        corrupted.into_iter().map(|found| found.range).collect()
    }

    #[test]
    fn verification_finds_every_flipped_bit_but_accepts_an_incomplete_last_record() {
        let mut log = encode(0, b"first");
        let second_start = log.len() as u64;
        log.extend(encode(second_start, b"second"));
        let third_start = log.len() as u64;
        log.extend(encode(third_start, b"third"));
        let end = log.len() as u64;

        for cut_end in 0..=end {
            assert_eq!(corrupted_ranges(&log, cut_end), [], "{cut_end}");
        }

        for record in [second_start..third_start, third_start..end] {
            for position in record.clone() {
                for bit in 0..8 {
                    log[position as usize] ^= 1 << bit;
                    let found = corrupted_ranges(&log, end);
                    assert_eq!(found, std::slice::from_ref(&record), "{position}");
                    log[position as usize] ^= 1 << bit;
                }
            }
        }
    }

    #[test]
    fn the_checksum_of_a_frame_covers_a_record_without_a_header_checksum() {
        let mut body = encode(FRAME_HEADER as u64, b"converted");
        record::clear_header_checksum(&mut body);
        let frame = RaftFrameHeader {
            index: 1,
            term: 1,
            phy_offset: 0,
            frame_len: (FRAME_HEADER + body.len()) as u32,
            kind: RaftFrameHeader::RECORDS,
            crc: crc32fast::hash(&body),
        };
        let mut log = [&frame.header()[..], &body].concat();
        let whole_log = 0..frame.end();
        assert_eq!(corrupted_ranges(&log, whole_log.end), []);

        log[FRAME_HEADER + record::QUEUE_OFFSET_AT] ^= 1;
        assert_eq!(corrupted_ranges(&log, whole_log.end), [whole_log]);
    }

    #[test]
    fn the_search_for_the_end_passes_corrupted_records_but_not_an_incomplete_one() {
        let mut log = Vec::new();
        let mut starts = Vec::new();
        for _ in 0..4 {
            starts.push(log.len());
            log.extend(encode(log.len() as u64, &[7; 50]));
        }
        let records_end = log.len();
        log.resize(4096, 0);

        let end_after = |change: &dyn Fn(&mut [u8])| {
            let mut log = log.clone();
            change(&mut log);
            let read_at: ReadAt<'_> = &|position, buffer| Ok(read_slice(&log, 0, position, buffer));
            LogVerifier::new(read_at, 4096, 4096).search_end(0).unwrap() as usize
        };
        let last_body = starts[3] + record::MIN_HEAD;
        assert_eq!(end_after(&|_| ()), records_end);
        assert_eq!(end_after(&|log| log[..starts[2]].fill(0)), records_end);
        assert_eq!(end_after(&|log| log[last_body] ^= 1), records_end);
        assert_eq!(end_after(&|log| log[last_body + 10..].fill(0)), starts[3]);
        assert_eq!(end_after(&|log| log.fill(0)), 0);
    }

    #[test]
    fn a_span_far_from_the_start_of_its_segment_is_found_without_reading_that_start() {
        let (mut log, records) = log_with_imitations();
        log[records[38].start as usize + 500] ^= 1;
        let read_at: ReadAt<'_> = &|position, buffer| {
            assert!(position > records[1].start);
            Ok(read_slice(&log, 0, position, buffer))
        };
        let mut verifier = LogVerifier::new(read_at, SEGMENT_BYTES, log.len() as u64);

        for (index, is_intact) in [(37, true), (38, false), (39, true)] {
            let range = records[index].clone();
            for position in [range.start, range.start + 600_000, range.end - 1] {
                let span = verifier.span_around(position).unwrap();
                assert_eq!((span.range, span.is_intact), (range.clone(), is_intact));
            }
        }
    }
}

//! Sequential reads of the log, for recovery and for rebuilding a queue.

use std::ops::Range;

use crate::commit_log::frame::{FRAME_HEADER, RaftFrameHeader, begins_frame, frame_at};
use crate::commit_log::record;
use crate::commit_log::record::{END_FILE_MIN_BLANK, HeaderCheck, PeekResult, StoredRecord};
use crate::commit_log::segment::CommitLogSegments;
use crate::commit_log::verify::{LogVerifier, MAX_ITEM_BYTES, ReadAt};
use crate::error::StoreError;

/// How many bytes the scan reads at a time. The buffer grows if a record is longer than this.
const SCAN_BUFFER: usize = 4 << 20;

/// Calls `visit` with the position, the fields and the bytes of each valid record that starts in
/// `from..to`. Missing files are skipped. A damaged part is skipped if the log is known to continue
/// after it.
///
/// Returns the position at which the scan stopped: the end of the valid data, or the first record
/// boundary at or past `to`.
///
/// A Raft log wraps its records in *frames*, one for each Raft entry. Only records in complete
/// frames are visited, and the frames must have consecutive indices. `from` may be inside a frame
/// if the caller knows that this frame is complete.
pub(crate) fn scan(
    log: &CommitLogSegments,
    from: u64,
    to: u64,
    mut visit: impl FnMut(u64, &StoredRecord<'_>, &[u8]) -> Result<(), StoreError>,
) -> Result<u64, StoreError> {
    let mut position = from;
    let mut scan_buffer = CommitLogScanBuffer {
        log,
        bytes: Vec::new(),
        base_offset: from,
        filled_len: 0,
    };
    // The frame whose header was read last. It stays `None` in a log without frames.
    let mut last_frame: Option<RaftFrameHeader> = None;

    while position < to
        && let Some(segment) = log.at(position)
    {
        if segment.is_missing {
            log.corrupted_ranges
                .mark_skipped(segment.base_offset..segment.end());
            position = segment.end();
            continue;
        }
        let bytes_left_in_segment = (segment.end() - position) as usize;
        // The head of a record is its size and its magic.
        const HEAD_LEN: usize = 8;
        let Some(head) = scan_buffer.get(position, HEAD_LEN)? else {
            break;
        };

        if begins_frame(head) {
            let Some(frame) = scan_buffer.frame(position, bytes_left_in_segment)? else {
                break;
            };
            let is_out_of_sequence = last_frame.is_some_and(|previous| {
                frame.index != previous.index + 1 || frame.term < previous.term
            });
            if is_out_of_sequence {
                break;
            }

            last_frame = Some(frame);

            // Continue inside the frame if it contains records, and otherwise after the frame.
            position = if frame.kind == RaftFrameHeader::RECORDS {
                position + FRAME_HEADER as u64
            } else {
                frame.end()
            };
            continue;
        }

        match record::peek(head) {
            PeekResult::Blank { size } if size == bytes_left_in_segment => {
                position = segment.end();
                continue;
            }
            PeekResult::Record { size } if size <= bytes_left_in_segment => {
                let is_in_frame = last_frame.is_some_and(|frame| position < frame.end());
                if let Some((record, bytes)) = scan_buffer.record(position, size, is_in_frame)? {
                    visit(position, &record, bytes)?;
                    position += size as u64;
                    continue;
                }
            }
            _ => {}
        }

        // The data at `position` is neither padding nor a valid record.
        match next_after_corruption(log, position)? {
            Some(next) => position = next,
            None => break,
        }
    }

    // A frame is valid only as a whole. So if the scan stopped before `to` in the middle of a
    // frame, the valid data ends at the start of that frame (`phy_offset`).
    let has_stopped_early = position < to;
    let broken_frame = last_frame
        .filter(|frame| has_stopped_early && frame.phy_offset < position && position < frame.end());
    Ok(broken_frame.map_or(position, |frame| frame.phy_offset))
}

/// Whether the log seems to end at `position`. That is the case if only zeros follow `position`,
/// and `position` is past the point up to which the log is known to have been written. The record
/// that ends at `position` may then be torn.
///
/// The CRC of a record that Apache's broker wrote covers only the record's body. Such a record still
/// looks valid if its last sector was lost in a power cut, or if a slave stopped before receiving
/// the record's last bytes.
fn is_followed_by_nothing(log: &CommitLogSegments, position: u64) -> Result<bool, StoreError> {
    let mut head = [0; END_FILE_MIN_BLANK as usize];
    log.read(position, &mut head)
        .map_err(|e| StoreError::io("read", log.dir(), e))?;
    Ok(position > log.known_min_end() && head.iter().all(|byte| *byte == 0))
}

/// Returns the position of the next valid record or padding after the invalid data at `position`.
///
/// The log is known to have been written at least up to `known_end`, so the search goes that far.
/// Returns `None` if the search finds nothing valid, which means that the log ends at `position`.
fn next_after_corruption(
    log: &CommitLogSegments,
    position: u64,
) -> Result<Option<u64>, StoreError> {
    let known_end = log.known_min_end();
    let mut from = position + 1;
    with_verifier(log, log.last_end(), |verifier| {
        while from < known_end
            && let Some(segment) = log.at(from)
        {
            // The record that contains `known_end` may be the corrupted one, so search past its end.
            let search_end = segment.end().min(known_end + MAX_ITEM_BYTES);
            let candidate = verifier
                .find_item(from..search_end)
                .map_err(|e| StoreError::io("read", &segment.path, e))?;

            match candidate {
                Some(next) if is_valid_scan_start(log, next)? => {
                    list_corruption(log, position..next);
                    log.corrupted_ranges.mark_skipped(position..next);
                    return Ok(Some(next));
                }
                // A scan cannot continue at this item, for example because it is padding and the next
                // file does not begin with a valid record. Keep searching.
                Some(next) => from = next + 1,
                None => from = search_end,
            }
        }
        Ok(None)
    })
}

/// Whether the frame in `bytes` consists of records with intact headers, of which at least one has a
/// corrupted body.
#[cold]
fn has_only_corrupted_bodies(frame: &RaftFrameHeader, bytes: &[u8]) -> bool {
    let mut position = frame.phy_offset + FRAME_HEADER as u64;
    let mut has_corrupted_body = false;

    for record in record::split(&bytes[FRAME_HEADER..]) {
        if HeaderCheck::of(record) != HeaderCheck::Intact {
            return false;
        }
        has_corrupted_body |= !record::is_valid(record, position);
        position += record.len() as u64;
    }
    frame.kind == RaftFrameHeader::RECORDS && has_corrupted_body && position == frame.end()
}

/// Calls `work` with a verifier of the log's files that reads up to the position `end`.
pub(crate) fn with_verifier<T>(
    log: &CommitLogSegments,
    end: u64,
    work: impl FnOnce(&mut LogVerifier<'_>) -> T,
) -> T {
    let read_at: ReadAt<'_> = &|position, buffer| log.read(position, buffer);
    work(&mut LogVerifier::new(read_at, log.segment_size(), end))
}

/// Lists a corrupted range for repair, with one entry for each file.
fn list_corruption(log: &CommitLogSegments, mut range: Range<u64>) {
    while !range.is_empty()
        && let Some(segment) = log.at(range.start)
    {
        let end = range.end.min(segment.end());
        log.corrupted_ranges.add(range.start..end, &segment.path);
        range.start = end;
    }
}

/// The part of the log that a scan has in memory.
struct CommitLogScanBuffer<'a> {
    log: &'a CommitLogSegments,
    bytes: Vec<u8>,
    base_offset: u64,
    filled_len: usize,
}

impl CommitLogScanBuffer<'_> {
    /// Returns the frame at `position` if it is complete and its body has the right CRC.
    ///
    /// Also returns a frame that cannot be torn, if only the bodies of its records are corrupted.
    /// These records can be repaired, or be replaced by fillers.
    fn frame(
        &mut self,
        position: u64,
        remaining_in_segment: usize,
    ) -> Result<Option<RaftFrameHeader>, StoreError> {
        let header = self
            .get(position, FRAME_HEADER)?
            .and_then(RaftFrameHeader::parse);
        let Some(frame) = header
            .filter(|f| f.phy_offset == position && f.frame_len as usize <= remaining_in_segment)
        else {
            return Ok(None);
        };
        let is_complete = frame.end() <= self.log.known_frames_end();
        let Some(bytes) = self.get(position, frame.frame_len as usize)? else {
            return Ok(None);
        };

        let is_usable =
            frame.verify(bytes) || (is_complete && has_only_corrupted_bodies(&frame, bytes));
        Ok(is_usable.then_some(frame))
    }

    /// Returns the parsed record of `size` bytes at `position`, together with its raw bytes.
    /// Returns `None` if the record is torn, or if its header or properties are damaged.
    ///
    /// A record whose body is damaged is listed for repair, but is still returned. It then keeps
    /// its place in its queues, and each read of it finds the damage.
    #[inline]
    fn record(
        &mut self,
        position: u64,
        size: usize,
        is_in_frame: bool,
    ) -> Result<Option<(StoredRecord<'_>, &[u8])>, StoreError> {
        let log = self.log;
        let Some(bytes) = self.get(position, size)? else {
            return Ok(None);
        };
        let parse = |check_crc| {
            StoredRecord::parse(bytes, check_crc).filter(|record| record.phy_offset == position)
        };

        let with_crc_check = true;
        let Some(record) = parse(with_crc_check) else {
            // The record is invalid. Only its body is damaged if the header checksum matches, and
            // if the log is known to reach past the record, which rules out a torn write.
            let end = position + size as u64;
            let without_crc_check = false;
            let record = match parse(without_crc_check) {
                Some(record)
                    if (is_in_frame || end <= log.known_min_end())
                        && HeaderCheck::of(bytes) == HeaderCheck::Intact =>
                {
                    Some(record)
                }
                _ => None,
            };
            if record.is_some() {
                list_corruption(log, position..end);
            }
            return Ok(record.map(|record| (record, bytes)));
        };

        // The body's CRC does not cover the end of the record, so a crash may have *torn* the
        // record there. The signs of that are a zero as the last byte, and no data after the
        // record. A record cannot be torn if a checksum covers all its bytes, which is the case
        // inside a Raft frame, and for a record with a header checksum.
        let is_torn = !is_in_frame
            && record.ends_with_zero()
            && HeaderCheck::of(bytes) == HeaderCheck::Unchecked
            && is_followed_by_nothing(log, position + size as u64)?;
        Ok((!is_torn).then_some((record, bytes)))
    }

    /// Returns `len` bytes at `position`, or `None` if that range extends past the end of the
    /// segment.
    fn get(&mut self, position: u64, len: usize) -> Result<Option<&[u8]>, StoreError> {
        let is_buffered = self.base_offset <= position
            && position + len as u64 <= self.base_offset + self.filled_len as u64;
        if !is_buffered {
            let read_len = len.max(SCAN_BUFFER.min(self.log.segment_size() as usize));
            self.bytes.resize(read_len, 0);
            self.base_offset = position;
            self.filled_len = self
                .log
                .read(position, &mut self.bytes)
                .map_err(|e| StoreError::io("read", self.log.dir(), e))?;
        }

        let start = (position - self.base_offset) as usize;
        Ok(self.bytes[..self.filled_len].get(start..start + len))
    }
}

/// Whether a scan can start at `position`. That is the case if a complete record or Raft frame
/// starts there. If the padding at the end of a segment or a missing file starts there, the start of
/// the next segment is checked instead.
pub(crate) fn is_valid_scan_start(
    log: &CommitLogSegments,
    position: u64,
) -> Result<bool, StoreError> {
    let read_error = |e| StoreError::io("read", log.dir(), e);
    let Some(segment) = log.at(position) else {
        return Ok(false);
    };
    if segment.is_missing && position == segment.base_offset {
        return is_valid_scan_start(log, segment.end());
    }
    let bytes_left_in_segment = segment.end() - position;

    // The head of a record is its size and its magic.
    const HEAD_LEN: usize = 8;
    let mut buffer = vec![0; HEAD_LEN];
    let read_len = log.read(position, &mut buffer).map_err(read_error)?;

    let head = &buffer[..read_len];

    // Read a frame or a record completely, to verify its checksum.
    if begins_frame(head) {
        return is_valid_frame_at(log, position, bytes_left_in_segment);
    }
    match record::peek(head) {
        PeekResult::Blank { size } if size as u64 == bytes_left_in_segment => {
            is_valid_scan_start(log, segment.end())
        }
        PeekResult::Record { size } if size as u64 <= bytes_left_in_segment => {
            buffer.resize(size, 0);
            let read_len = log.read(position, &mut buffer).map_err(read_error)?;
            let check_crc = true;
            Ok(read_len == size
                && StoredRecord::parse(&buffer, check_crc)
                    .is_some_and(|record| record.phy_offset == position))
        }
        _ => Ok(false),
    }
}

/// Whether a complete Raft frame of at most `max_len` bytes, with a valid checksum, starts at
/// `position`.
fn is_valid_frame_at(
    log: &CommitLogSegments,
    position: u64,
    max_len: u64,
) -> Result<bool, StoreError> {
    let Some(frame) =
        frame_at(log, position)?.filter(|frame| u64::from(frame.frame_len) <= max_len)
    else {
        return Ok(false);
    };
    let mut bytes = vec![0; frame.frame_len as usize];
    let read_len = log
        .read(position, &mut bytes)
        .map_err(|e| StoreError::io("read", log.dir(), e))?;
    Ok(frame.verify(&bytes[..read_len]))
}

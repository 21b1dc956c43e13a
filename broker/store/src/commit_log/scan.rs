//! Sequential reads of the log, for recovery and for rebuilding a queue.

use crate::commit_log::frame::{FRAME_HEADER, RaftFrameHeader, begins_frame, frame_at};
use crate::commit_log::record;
use crate::commit_log::record::{END_FILE_MIN_BLANK, PeekResult, StoredRecord};
use crate::commit_log::segment::CommitLogSegments;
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
    // The range of the frame whose header was read last. It stays empty in a log without frames.
    let mut frame_range = 0..0;
    let mut previous_frame: Option<RaftFrameHeader> = None;

    while position < to
        && let Some(segment) = log.at(position)
    {
        if segment.is_missing {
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
            let is_out_of_sequence = previous_frame.is_some_and(|previous| {
                frame.index != previous.index + 1 || frame.term < previous.term
            });
            if is_out_of_sequence {
                break;
            }

            previous_frame = Some(frame);
            frame_range = position..frame.end();

            // Continue inside the frame if it contains records, and otherwise after the frame.
            position = if frame.kind == RaftFrameHeader::RECORDS {
                position + FRAME_HEADER as u64
            } else {
                frame.end()
            };
            continue;
        }

        // The length of the record or padding at `position`, or `None` if the data there is
        // invalid.
        let valid_len = match record::peek(head) {
            PeekResult::Blank { size } if size == bytes_left_in_segment => Some(size),
            PeekResult::Record { size } if size <= bytes_left_in_segment => {
                let is_in_frame = position < frame_range.end;
                match scan_buffer.record(position, size, is_in_frame)? {
                    Some((record, bytes)) => {
                        visit(position, &record, bytes)?;
                        Some(size)
                    }
                    None => None,
                }
            }
            _ => None,
        };

        match valid_len {
            Some(len) => position += len as u64,
            None => match next_after_corruption(log, position)? {
                Some(next) => position = next,
                None => break,
            },
        }
    }

    // A frame is valid only as a whole. So if the scan stopped before `to` in the middle of a
    // frame, the valid data ends at the start of that frame.
    let is_inside_frame =
        frame_range.start < position && position < frame_range.end && position < to;
    Ok(if is_inside_frame {
        frame_range.start
    } else {
        position
    })
}

/// Whether the log seems to end at `position`: only zeros follow, and `position` is past the known
/// minimum end of the log. In that case, the record that ends at `position` may be torn.
///
/// A record's CRC covers only its body. So a record looks valid even if its last sector was lost in
/// a power cut, or if a slave stopped before it had received the last bytes.
fn is_followed_by_nothing(log: &CommitLogSegments, position: u64) -> Result<bool, StoreError> {
    let mut head = [0; END_FILE_MIN_BLANK as usize];
    log.read(position, &mut head)
        .map_err(|e| StoreError::io("read", log.dir(), e))?;
    Ok(position > log.known_min_end() && head.iter().all(|byte| *byte == 0))
}

/// Returns the position of the next valid record or padding after the invalid data at `position`.
///
/// The search stops at `known_min_end`, up to which the log is known to have been written. Returns
/// `None` if it finds nothing valid. The log then ends at `position`.
fn next_after_corruption(
    log: &CommitLogSegments,
    position: u64,
) -> Result<Option<u64>, StoreError> {
    let known_end = log.known_min_end();
    let mut from = position + 1;
    if from >= known_end {
        return Ok(None);
    }

    let mut buffer = vec![0; SCAN_BUFFER];
    while from < known_end
        && let Some(segment) = log.at(from)
    {
        let read_len = log
            .read(from, &mut buffer)
            .map_err(|e| StoreError::io("read", &segment.path, e))?;

        // A record can start at any byte. Its *head* (size and magic) is `END_FILE_MIN_BLANK` bytes
        // long. Look for a plausible head first, and only then verify the whole record.
        let heads = buffer[..read_len].windows(END_FILE_MIN_BLANK as usize);
        for (i, head) in heads.enumerate() {
            let candidate = from + i as u64;
            if record::peek(head) != PeekResult::Invalid && is_valid_scan_start(log, candidate)? {
                tracing::error!(path = %segment.path.display(), from = position, to = candidate, "a part of the commit log is damaged, skipping its messages");
                return Ok(Some(candidate));
            }
        }

        // Continue with the next segment if this segment has ended. Within a segment, successive
        // reads overlap, because a head may straddle the end of the buffer.
        from = match from + read_len as u64 {
            end if end >= segment.end() => segment.end(),
            end => end - (END_FILE_MIN_BLANK - 1),
        };
    }
    Ok(None)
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
        let bytes = self.get(position, frame.frame_len as usize)?;
        Ok(bytes.filter(|b| frame.verify(b)).map(|_| frame))
    }

    /// Returns the parsed record of `size` bytes at `position`, together with its raw bytes.
    /// Returns `None` if the record is damaged or torn.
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
        let Some(record) = StoredRecord::parse(bytes, true).filter(|r| r.phy_offset == position)
        else {
            return Ok(None);
        };

        // A record in a frame cannot be torn, because the frame's checksum covers all its bytes.
        let is_torn = !is_in_frame
            && record.ends_with_zero()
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
/// starts there. If the padding at the end of a segment starts there, the start of the next segment
/// is checked instead.
pub(crate) fn is_valid_scan_start(
    log: &CommitLogSegments,
    position: u64,
) -> Result<bool, StoreError> {
    let read_error = |e| StoreError::io("read", log.dir(), e);
    let Some(segment) = log.at(position) else {
        return Ok(false);
    };
    let bytes_left_in_segment = segment.end() - position;

    // The head of a record is its size and its magic.
    const HEAD_LEN: usize = 8;
    let mut buffer = vec![0; HEAD_LEN];
    let read_len = log.read(position, &mut buffer).map_err(read_error)?;

    // Read a frame or a record completely, to verify its checksum.
    if begins_frame(&buffer[..read_len]) {
        let Some(frame) =
            frame_at(log, position)?.filter(|f| u64::from(f.frame_len) <= bytes_left_in_segment)
        else {
            return Ok(false);
        };
        buffer.resize(frame.frame_len as usize, 0);
        let read_len = log.read(position, &mut buffer).map_err(read_error)?;
        return Ok(frame.verify(&buffer[..read_len]));
    }

    match record::peek(&buffer[..read_len]) {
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

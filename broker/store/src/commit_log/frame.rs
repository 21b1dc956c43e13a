//! The Raft log inside the CommitLog. Every entry is one frame: a 48-byte header, followed by the
//! records of one batch.
//!
//! | field | size | | field | size |
//! |---|---|---|---|---|
//! | magic | 4 | | position | 8 |
//! | size, header included | 4 | | kind | 4 |
//! | index | 8 | | CRC of the rest of the header | 4 |
//! | term | 8 | | CRC of the body | 4 |
//! | | | | size of the body | 4 |
//!
//! The frame layout is that of upstream's DLedger, but a DLedger entry contains only one record.
//! The magic number differs from DLedger's, so that neither this broker nor Apache's reads the
//! other's log by mistake. Each entry's index is one higher than that of the previous entry, and
//! terms never decrease. A frame never crosses a file border, so each file starts with a frame.
//!
//! [`RaftFramePositionIndex`] keeps a table of frame positions for each segment, and saves it in
//! the sidecar file `<segment>.frames`. The tables and the sidecar files can be rebuilt from the
//! log. The file `compacted` cannot be rebuilt, because it contains the index and term of the last
//! entry that retention deleted.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use runtime::sync::Mutex;

use crate::commit_log::record::{self, PeekResult, i32_at, i64_at};
use crate::commit_log::segment::{CommitLogSegments, file_name};
use crate::error::{PutError, StoreError};
use crate::fs::disk::{Disk, RealDisk, create_empty, open_or_create, open_read_only, write_all_at};
use crate::fs::slot_file::DoubleBufferedFile;

/// Size of a frame's header in bytes.
pub const FRAME_HEADER: usize = 48;
/// The first four bytes of a frame. Read as a signed number, they are negative. A record starts
/// with its size, which is never negative, so no record can be mistaken for a frame.
const FRAME_MAGIC: i32 = i32::from_be_bytes([0xD1, b'R', b'C', 0x01]);
const HEADER_CRC_AT: usize = 36;
/// Number of newest frames whose headers are kept in memory.
const RECENT_FRAMES: usize = 16 << 10;
/// Number of segments whose frame tables are kept in memory, in addition to the table of the last
/// segment.
const LOADED_SEGMENTS: usize = 2;
/// Size of the read buffer for scanning the frame headers of the log one after the other.
const WALK_BUFFER: usize = 1 << 20;

/// One entry of the Raft log, without its body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftFrameHeader {
    /// Index in the Raft log. Each entry's index is one higher than that of the previous entry.
    pub index: u64,
    /// Term of the leader that created the entry.
    pub term: u64,
    /// Position of the header in the log.
    pub phy_offset: u64,
    /// Size of header and body.
    pub frame_len: u32,
    /// [`RaftFrameHeader::RECORDS`] for messages. The Raft implementation defines all other kinds.
    pub kind: u32,
    /// CRC-32 of the body.
    pub crc: u32,
}

impl RaftFrameHeader {
    /// The kind of a frame whose body is a batch of records. Frames of any other kind are skipped
    /// when the consume queues and the key index are built.
    pub const RECORDS: u32 = 0;
    /// The kind of a no-op entry.
    pub const EMPTY: u32 = 1;
    /// The kind of a membership change. The Raft implementation defines its content.
    pub const CHANGE: u32 = 2;
    /// The length of the largest frame that can be appended, in bytes. The members of a group could
    /// not replicate a larger frame.
    pub const MAX_FRAME_LEN: u64 = 64 << 20;

    /// Position after the frame's last byte.
    pub fn end(&self) -> u64 {
        self.phy_offset + u64::from(self.frame_len)
    }

    fn entry_id(&self) -> RaftEntryId {
        RaftEntryId {
            index: self.index,
            term: self.term,
        }
    }

    /// Encodes the header.
    pub fn header(&self) -> [u8; FRAME_HEADER] {
        let mut out = [0; FRAME_HEADER];
        out[..4].copy_from_slice(&FRAME_MAGIC.to_be_bytes());
        out[4..8].copy_from_slice(&self.frame_len.to_be_bytes());
        out[8..16].copy_from_slice(&self.index.to_be_bytes());
        out[16..24].copy_from_slice(&self.term.to_be_bytes());
        out[24..32].copy_from_slice(&self.phy_offset.to_be_bytes());
        out[32..36].copy_from_slice(&self.kind.to_be_bytes());
        out[40..44].copy_from_slice(&self.crc.to_be_bytes());
        out[44..48].copy_from_slice(&(self.frame_len - FRAME_HEADER as u32).to_be_bytes());

        let crc = header_crc(&out);
        out[HEADER_CRC_AT..HEADER_CRC_AT + 4].copy_from_slice(&crc.to_be_bytes());
        out
    }

    /// Parses the header at the start of `bytes`. Returns `None` if it is incomplete or damaged.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let frame = Self::parse_without_crc(bytes)?;
        (i32_at(bytes, HEADER_CRC_AT)? as u32 == header_crc(bytes)).then_some(frame)
    }

    /// Like [`Self::parse`], but does not check the CRC of the header.
    pub(crate) fn parse_without_crc(bytes: &[u8]) -> Option<Self> {
        let bytes = bytes.get(..FRAME_HEADER)?;
        let u32_at = |at| Some(i32_at(bytes, at)? as u32);
        let u64_at = |at| u64::try_from(i64_at(bytes, at)?).ok();
        let frame = Self {
            index: u64_at(8)?,
            term: u64_at(16)?,
            phy_offset: u64_at(24)?,
            frame_len: u32_at(4)?,
            kind: u32_at(32)?,
            crc: u32_at(40)?,
        };

        let is_valid = begins_frame(bytes)
            && frame.frame_len as usize >= FRAME_HEADER
            && u32_at(44)? == frame.frame_len - FRAME_HEADER as u32;
        is_valid.then_some(frame)
    }

    /// Whether `bytes` are this frame's header and undamaged body.
    ///
    /// If a lost record in the frame has been replaced by a filler, the CRC of the body no longer
    /// matches. The records of such a frame are verified one by one instead.
    pub fn verify(&self, bytes: &[u8]) -> bool {
        bytes.len() == self.frame_len as usize
            && Self::parse(bytes) == Some(*self)
            && (crc32fast::hash(&bytes[FRAME_HEADER..]) == self.crc
                || self.has_filler_among_valid_records(&bytes[FRAME_HEADER..]))
    }

    #[cold]
    fn has_filler_among_valid_records(&self, mut body: &[u8]) -> bool {
        let mut has_filler = false;
        while let PeekResult::Record { size } = record::peek(body)
            && let Some((bytes, rest)) = body.split_at_checked(size)
            && record::is_valid(bytes, self.end() - body.len() as u64)
        {
            has_filler |= record::is_filler(bytes);
            body = rest;
        }
        self.kind == Self::RECORDS && has_filler && body.is_empty()
    }
}

fn header_crc(header: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&header[..HEADER_CRC_AT]);
    crc.update(&header[HEADER_CRC_AT + 4..FRAME_HEADER]);
    crc.finalize()
}

/// Whether `bytes` start with a frame rather than with a record.
pub(crate) fn begins_frame(bytes: &[u8]) -> bool {
    i32_at(bytes, 0) == Some(FRAME_MAGIC)
}

/// Index and term of an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RaftEntryId {
    /// Sequence number in the Raft log.
    pub index: u64,
    /// Term of the leader that created the entry.
    pub term: u64,
}

/// A hook that the store calls under the append lock, before it writes a batch as a frame. The hook
/// lets the Raft leader register the new entry or reject it.
pub trait RaftFrameAppendHook: Send + Sync {
    /// Announces that the frame of `entry` will start at `position` and have `len` bytes. Once this
    /// method has returned `Ok`, the append cannot fail any more.
    ///
    /// # Errors
    ///
    /// An error rejects the append and is returned to its caller.
    fn stamp(&self, entry: RaftEntryId, position: u64, len: u32) -> Result<(), PutError>;
}

/// An index with the position of each entry of the Raft log. The index can be rebuilt from the log,
/// except for its file `compacted`, which identifies the last deleted entry.
pub(crate) struct RaftFramePositionIndex {
    commit_log: Arc<CommitLogSegments>,
    /// The file `compacted`. This mutex is held whenever that file or a sidecar file is written or
    /// removed. That keeps the files consistent with the frame tables in memory. Lock this mutex
    /// before [`Self::inner`].
    compaction_point_file: Mutex<RaftCompactionPointFile>,
    inner: Mutex<FrameIndexState>,
}

#[derive(Default)]
struct FrameIndexState {
    /// The newest of the entries that have been removed from the start of the log.
    last_compacted: RaftEntryId,
    /// Position of the entry after [`Self::last_compacted`].
    first_entry_phy_offset: u64,
    last_entry: RaftEntryId,
    segments: VecDeque<SegmentFrameTable>,
    recent_headers: VecDeque<RaftFrameHeader>,
    /// The base offsets of the segments whose sidecar files were written since their last sync.
    unsynced_sidecars: BTreeSet<u64>,
}

/// The table of the frames in one segment.
struct SegmentFrameTable {
    base_offset: u64,
    first_entry: RaftEntryId,
    /// The start of each frame, relative to [`Self::base_offset`]. The offsets of the last segment
    /// are always in memory. The offsets of other segments are loaded only while they are needed.
    relative_frame_offsets: Option<Vec<u32>>,
    /// How many of [`Self::relative_frame_offsets`] are saved in the sidecar file.
    saved_frame_count: usize,
}

impl SegmentFrameTable {
    /// Returns the log position of the segment's last frame. The offsets must be loaded.
    fn last_frame_position(&self) -> u64 {
        let last_offset = self
            .relative_frame_offsets
            .as_ref()
            .and_then(|offsets| offsets.last());
        self.base_offset + last_offset.map_or(0, |offset| u64::from(*offset))
    }
}

/// Frame offsets that have yet to be appended to the sidecar file of a segment.
struct UnsavedFrameOffsets {
    segment_base_offset: u64,
    /// The indices of these frames in the segment's table.
    frames: std::ops::Range<usize>,
    bytes: Vec<u8>,
}

/// Where to find the header of an entry: in memory, or at a position of the log.
enum FrameLocation {
    /// The entry is one of the newest, so its header is in memory.
    Cached(RaftFrameHeader),
    /// The entry's header is at this position of the log.
    At(u64),
}

/// Finishes a deletion of old Raft entries that a crash has interrupted, so that the log can be
/// recovered. Returns the opened compaction point file.
///
/// A deletion first saves the *compaction point*: the last deleted entry, and the position at which
/// the retained entries start. Only then does it remove the segments. This function removes the
/// segments that are left over. If the log is empty, its start position is set from the compaction
/// point.
pub(crate) fn prepare_recovery(
    log: &CommitLogSegments,
) -> Result<RaftCompactionPointFile, StoreError> {
    let compaction_point_file = RaftCompactionPointFile::open(&log.disk, log.dir())?;
    let last_compacted = compaction_point_file.last_compacted;
    let first_retained_position = compaction_point_file.first_retained_phy_offset;

    // Read the header of the first entry (frame) of each segment.
    let bases: Vec<u64> = log.all().iter().map(|s| s.base_offset).collect();
    let mut first_frames = Vec::new();
    for base in bases {
        first_frames.extend(frame_at(log, base)?);
    }

    let Some(first_frame) = first_frames.first() else {
        // The log has no entries. If entries were deleted earlier, the log must continue at the
        // position after them.
        if first_retained_position > 0 {
            log.clear(first_retained_position)?;
        }
        return Ok(compaction_point_file);
    };

    if first_frame.index > last_compacted.index {
        // The normal case: no deleted entry is left in the log.
        return Ok(compaction_point_file);
    }

    // The log still has deleted entries. One of two kinds of deletion was interrupted:
    // - Retention was deleting the oldest segments. Some later segment then starts with the first
    //   retained entry.
    // - The whole log was being replaced by a later part of the leader's log. No segment then
    //   starts with that entry, and all segments are obsolete.
    let has_retained_segment = first_frames
        .iter()
        .any(|f| f.index == last_compacted.index + 1);
    if !has_retained_segment {
        log.clear(first_retained_position)?;
        return Ok(compaction_point_file);
    }

    // Finish the work of retention: remove the segments that hold the deleted entries.
    for stale_frame in first_frames
        .iter()
        .take_while(|f| f.index <= last_compacted.index)
    {
        log.remove_first()?;
        remove_if_exists(log, &log.dir().join(sidecar_name(stale_frame.phy_offset)))?;
    }
    Ok(compaction_point_file)
}

/// Returns the position at which the last entry ends, excluding any padding after it. `end` is the
/// position up to which the log was scanned.
///
/// Padding after the last entry counts as part of the log only once another entry follows. The
/// position of the next entry must depend only on the last entry, and not on whether a member has
/// already written padding. Otherwise the logs of the group's members would differ.
pub(crate) fn unpadded_end(log: &CommitLogSegments, end: u64) -> Result<u64, StoreError> {
    // Padding fills the rest of a file, so it can only end at a file border.
    if !end.is_multiple_of(log.segment_size()) || end <= log.min_offset() {
        return Ok(end);
    }

    let base = end - log.segment_size();
    Ok(last_frame_before(log, base, end)?.map_or(end, |frame| frame.end()))
}

/// Whether the headers of the frames lead to a frame that ends at `end`, which must be above 0.
/// [`RaftFramePositionIndex::open`] fails otherwise.
pub(crate) fn has_frame_ending_at(log: &CommitLogSegments, end: u64) -> Result<bool, StoreError> {
    let base = (end - 1) - (end - 1) % log.segment_size();
    Ok(last_frame_before(log, base, end)?.is_some_and(|frame| frame.end() == end))
}

/// Returns the last frame up to `end` that can be reached from `base`, the start of its segment.
fn last_frame_before(
    log: &CommitLogSegments,
    base: u64,
    end: u64,
) -> Result<Option<RaftFrameHeader>, StoreError> {
    let Some(first) = frame_at(log, base)? else {
        return Ok(None);
    };
    let (offsets, _) = load_table(log, base, first.index, Some(end))?;
    frame_at(log, base + u64::from(offsets.last().copied().unwrap_or(0)))
}

impl RaftFramePositionIndex {
    /// Opens the index of the *frames* of `log`. Each frame holds one Raft entry.
    ///
    /// The log ends at the position `end`, which must be the end of a frame or of the padding after
    /// a frame. `compaction_point_file` records the last entry that was deleted (compacted). Fails
    /// unless the log's first entry directly follows that entry.
    pub(crate) fn open(
        log: Arc<CommitLogSegments>,
        compaction_point_file: RaftCompactionPointFile,
        end: u64,
    ) -> Result<Self, StoreError> {
        let last_compacted = compaction_point_file.last_compacted;
        let mut inner = FrameIndexState {
            last_compacted,
            first_entry_phy_offset: log.min_offset(),
            last_entry: last_compacted,
            segments: list_segment_tables(&log, end)?,
            ..FrameIndexState::default()
        };
        if let Some(first_segment) = inner.segments.front()
            && first_segment.first_entry.index != last_compacted.index + 1
        {
            return Err(StoreError::Damaged(format!(
                "the log starts with entry {}, but entries were deleted only up to {}",
                first_segment.first_entry.index, last_compacted.index
            )));
        }

        // Each segment has a table with the offsets of its frames. Load only the last segment's
        // table now, which is needed to find the last entry.
        if let Some(segment) = inner.segments.back_mut() {
            let (offsets, saved_count) = load_table(
                &log,
                segment.base_offset,
                segment.first_entry.index,
                Some(end),
            )?;

            // The log must end with that entry, or with padding that fills the rest of the segment.
            let last_position =
                segment.base_offset + u64::from(offsets.last().copied().unwrap_or(0));
            let is_segment_full = end == segment.base_offset + log.segment_size();
            let ends_the_log = |frame: &RaftFrameHeader| {
                let is_followed_by_padding = is_segment_full && frame.end() < end;
                frame.end() == end || is_followed_by_padding
            };
            let last_frame = frame_at(&log, last_position)?
                .filter(ends_the_log)
                .ok_or_else(|| StoreError::Damaged(format!("no entry ends at {end}")))?;

            inner.last_entry = last_frame.entry_id();
            segment.saved_frame_count = saved_count;
            segment.relative_frame_offsets = Some(offsets);
        }

        Ok(Self {
            commit_log: log,
            compaction_point_file: Mutex::new(compaction_point_file),
            inner: Mutex::new(inner),
        })
    }

    /// Index and term of the last entry.
    pub(crate) fn last(&self) -> RaftEntryId {
        self.inner.lock().last_entry
    }

    /// Returns the start of the Raft log, as two values. The first is the index and term of the
    /// last entry that was deleted by retention or replaced by a snapshot. The second is the
    /// position of the entry after it.
    ///
    /// The log's files may still begin at an earlier position, because
    /// [`RaftFramePositionIndex::compact_oldest_segment`] runs before a segment is deleted.
    pub(crate) fn start(&self) -> (RaftEntryId, u64) {
        let inner = self.inner.lock();
        (inner.last_compacted, inner.first_entry_phy_offset)
    }

    /// Indexes a frame (a Raft entry) that was just appended to the log. Each segment of the log
    /// has a table of frame offsets, and the frame's offset is added to that table. The frame's
    /// header is cached in `recent_headers`. The caller must hold the append lock.
    pub(crate) fn push(&self, frame: RaftFrameHeader) {
        let mut inner = self.inner.lock();
        debug_assert_eq!(frame.index, inner.last_entry.index + 1);
        let entry_id = frame.entry_id();

        // The first frame of a segment starts a new table.
        let base_offset = frame.phy_offset - frame.phy_offset % self.commit_log.segment_size();
        if inner
            .segments
            .back()
            .is_none_or(|s| s.base_offset != base_offset)
        {
            inner.segments.push_back(SegmentFrameTable {
                base_offset,
                first_entry: entry_id,
                relative_frame_offsets: Some(Vec::new()),
                saved_frame_count: 0,
            });
        }
        if let Some(segment) = inner.segments.back_mut() {
            segment
                .relative_frame_offsets
                .get_or_insert_default()
                .push((frame.phy_offset - base_offset) as u32);
        }

        inner.last_entry = entry_id;
        if inner.recent_headers.len() == RECENT_FRAMES {
            inner.recent_headers.pop_front();
        }
        inner.recent_headers.push_back(frame);
    }

    /// Removes from the index all frames (Raft entries) at or after the log position `position`.
    /// `read_header` returns the frame header at a log position.
    pub(crate) fn truncate_to(
        &self,
        position: u64,
        read_header: impl Fn(u64) -> Result<Option<RaftFrameHeader>, StoreError>,
    ) -> Result<(), StoreError> {
        // Each segment has a sidecar file that caches its frame offsets, and some of these files
        // are removed below. The lock of `compaction_point_file` guards the sidecar files too.
        let _file_guard = self.compaction_point_file.lock();
        let mut inner = self.inner.lock();

        // Drop the cached headers and the whole segments from `position` on. Then shorten the table
        // of frame offsets of the last remaining segment.
        while inner
            .recent_headers
            .back()
            .is_some_and(|f| f.phy_offset >= position)
        {
            inner.recent_headers.pop_back();
        }
        while inner
            .segments
            .back()
            .is_some_and(|s| s.base_offset >= position)
        {
            if let Some(removed) = inner.segments.pop_back() {
                remove_if_exists(&self.commit_log, &self.sidecar_path(removed.base_offset))?;
            }
        }

        self.truncate_last_table(&mut inner, position)?;

        // The new last entry is the last frame that remains. Read its header from the log unless it
        // is still in memory.
        inner.last_entry = match inner.segments.back() {
            None => inner.last_compacted,
            Some(segment) => {
                let last_position = segment.last_frame_position();
                let frame = match inner.recent_headers.back() {
                    Some(recent) if recent.phy_offset == last_position => *recent,
                    _ => read_header(last_position)?.ok_or_else(|| {
                        StoreError::Damaged(format!(
                            "no entry starts at {last_position} of the log"
                        ))
                    })?,
                };
                frame.entry_id()
            }
        };
        Ok(())
    }

    /// Removes the frames at or after the log position `position` from the last segment's table.
    fn truncate_last_table(
        &self,
        inner: &mut FrameIndexState,
        position: u64,
    ) -> Result<(), StoreError> {
        let Some(last_segment_index) = inner.segments.len().checked_sub(1) else {
            return Ok(());
        };
        self.ensure_loaded(inner, last_segment_index, Some(position))?;
        let segment = &mut inner.segments[last_segment_index];
        let base = segment.base_offset;
        let Some(offsets) = &mut segment.relative_frame_offsets else {
            return Ok(());
        };

        let kept_count = offsets.partition_point(|o| base + u64::from(*o) < position);
        offsets.truncate(kept_count);

        // The sidecar file caches the segment's frame offsets, and can only be appended to. So if
        // the file lists frames that have now been removed, delete the file. The next save then
        // writes the whole file again.
        if segment.saved_frame_count > kept_count {
            segment.saved_frame_count = 0;
            remove_if_exists(&self.commit_log, &self.sidecar_path(base))?;
        }
        Ok(())
    }

    /// Empties the index, and records in the file `compacted` that the entry after `entry` will
    /// start at `position`. Call this before the log is truncated, so that the log's entries are
    /// marked as compacted before they are deleted.
    pub(crate) fn start_after(&self, entry: RaftEntryId, position: u64) -> Result<(), StoreError> {
        let mut files = self.compaction_point_file.lock();
        files.save(entry, position)?;

        let mut inner = self.inner.lock();
        for segment in std::mem::take(&mut inner.segments) {
            remove_if_exists(&self.commit_log, &self.sidecar_path(segment.base_offset))?;
        }
        inner.recent_headers.clear();
        inner.last_compacted = entry;
        inner.first_entry_phy_offset = position;
        inner.last_entry = entry;
        Ok(())
    }

    /// Locates the entry with the Raft index `index`. For a recent entry, returns its cached frame
    /// header. For an older entry, returns the position of its frame in the log. Returns `None` if
    /// the entry is not in the log.
    fn locate(&self, index: u64) -> Result<Option<FrameLocation>, StoreError> {
        let mut inner = self.inner.lock();
        if index <= inner.last_compacted.index || index > inner.last_entry.index {
            return Ok(None);
        }

        if let Some(oldest_cached) = inner.recent_headers.front()
            && index >= oldest_cached.index
        {
            return Ok(inner
                .recent_headers
                .get((index - oldest_cached.index) as usize)
                .copied()
                .map(FrameLocation::Cached));
        }

        // An older entry is in the last segment that starts at or before `index`.
        let next_segment_index = inner
            .segments
            .partition_point(|s| s.first_entry.index <= index);
        let Some(segment_index) = next_segment_index.checked_sub(1) else {
            return Ok(None);
        };
        // Load the segment's table of frame offsets, up to the end of the segment.
        let end_position = None;
        self.ensure_loaded(&mut inner, segment_index, end_position)?;

        let segment_count = inner.segments.len();
        let segment = &mut inner.segments[segment_index];
        let index_in_segment = (index - segment.first_entry.index) as usize;
        let offsets = segment.relative_frame_offsets.as_deref();
        if let Some(offset) = offsets.and_then(|offsets| offsets.get(index_in_segment)) {
            let position = segment.base_offset + u64::from(*offset);
            return Ok(Some(FrameLocation::At(position)));
        }

        // The table ends early, at a corrupted header. Return that header's position, so that the
        // caller's read lists it for repair. The table is loaded again next time.
        let has_frames = offsets.is_some_and(|offsets| !offsets.is_empty());
        let last_position = segment.last_frame_position();
        if next_segment_index < segment_count {
            segment.relative_frame_offsets = None;
        }
        let position = if has_frames && let Some(frame) = frame_at(&self.commit_log, last_position)?
        {
            frame.end()
        } else {
            last_position
        };
        Ok(Some(FrameLocation::At(position)))
    }

    /// Returns the header of the entry with this `index`, or `None` if the entry is not in the log.
    /// The callback `read` must read the frame header at a given log position.
    pub(crate) fn frame(
        &self,
        index: u64,
        read: impl Fn(u64) -> Result<Option<RaftFrameHeader>, StoreError>,
    ) -> Result<Option<RaftFrameHeader>, StoreError> {
        for _ in 0..2 {
            let position = match self.locate(index)? {
                None => return Ok(None),
                Some(FrameLocation::Cached(frame)) => return Ok(Some(frame)),
                Some(FrameLocation::At(position)) => position,
            };
            if let Some(frame) = read(position)?.filter(|f| f.index == index) {
                return Ok(Some(frame));
            }

            // The segment's frame table gave a position at which the entry was not found, so that
            // table is damaged. Discard the frame tables. The second iteration of this loop then
            // rebuilds the damaged table from the log.
            self.remove_sidecars()?;
        }

        Err(StoreError::Damaged(format!(
            "entry {index} is not at its position in the log"
        )))
    }

    /// Returns the term of the entry with the Raft index `index`. Returns `None` if that entry is
    /// neither in the log nor the last compacted entry.
    ///
    /// `read_header` returns the frame header at a log position. It is needed only if the term
    /// changes within the entry's segment.
    pub(crate) fn term(
        &self,
        index: u64,
        read_header: impl Fn(u64) -> Result<Option<RaftFrameHeader>, StoreError>,
    ) -> Result<Option<u64>, StoreError> {
        {
            let inner = self.inner.lock();
            if index == inner.last_compacted.index {
                return Ok(Some(inner.last_compacted.term));
            }
            if index == inner.last_entry.index {
                return Ok(Some(inner.last_entry.term));
            }

            // Try to infer the term without reading the log. The entry lies between the first entry
            // of its segment and an upper bound: the first entry of the next segment, or else the
            // log's last entry. Terms never decrease, so if both ends have the same term, the entry
            // has that term too.
            let next_segment_index = inner
                .segments
                .partition_point(|s| s.first_entry.index <= index);
            if let Some(segment) = next_segment_index
                .checked_sub(1)
                .and_then(|i| inner.segments.get(i))
            {
                let upper_bound = inner
                    .segments
                    .get(next_segment_index)
                    .map_or(inner.last_entry, |s| s.first_entry);
                if upper_bound.term == segment.first_entry.term && index <= upper_bound.index {
                    return Ok(Some(upper_bound.term));
                }
            }
        }

        Ok(self.frame(index, read_header)?.map(|f| f.term))
    }

    /// Prepares the deletion of the oldest segment of the log. Saves the new *compaction point*,
    /// which is the last deleted Raft entry and the position at which the retained entries start.
    /// Then removes the segment's entries from this index. `read_header` returns the frame header
    /// at a log position.
    ///
    /// Returns false if the segment must not be deleted. That happens in three cases:
    /// - No other segment follows it.
    /// - The first segment of the index is not the oldest file of the log.
    /// - The log was truncated or replaced during the call.
    pub(crate) fn compact_oldest_segment(
        &self,
        read_header: impl Fn(u64) -> Result<Option<RaftFrameHeader>, StoreError>,
    ) -> Result<bool, StoreError> {
        let Some((first_retained, first_retained_position)) = self.start_after_oldest_segment()
        else {
            return Ok(false);
        };
        let Some(term) = self.term(first_retained.index - 1, read_header)? else {
            return Ok(false);
        };
        let last_compacted_entry = RaftEntryId {
            index: first_retained.index - 1,
            term,
        };

        // No lock was held while the term was read. So check under the lock that the log was not
        // truncated or replaced in the meantime.
        let mut compaction_point_file = self.compaction_point_file.lock();
        if self.start_after_oldest_segment() != Some((first_retained, first_retained_position)) {
            return Ok(false);
        }
        compaction_point_file.save(last_compacted_entry, first_retained_position)?;

        // The segment's sidecar file is only a cache of its frames' offsets. Delete that file
        // before the index changes, so that the call can be repeated after an error.
        let sidecar_path = self.sidecar_path(self.commit_log.min_offset());
        remove_if_exists(&self.commit_log, &sidecar_path)?;

        let mut inner = self.inner.lock();
        inner.last_compacted = last_compacted_entry;
        inner.first_entry_phy_offset = first_retained_position;

        // Forget the segment's frames.
        inner.segments.pop_front();
        while inner
            .recent_headers
            .front()
            .is_some_and(|f| f.index <= last_compacted_entry.index)
        {
            inner.recent_headers.pop_front();
        }
        Ok(true)
    }

    /// Returns where the log will start once its oldest segment is deleted: the first entry of the
    /// second segment, and that entry's position. Returns `None` if there is no second segment, or
    /// if the oldest segment in this index is not the oldest file of the log.
    fn start_after_oldest_segment(&self) -> Option<(RaftEntryId, u64)> {
        let inner = self.inner.lock();
        let first = inner.segments.front()?;
        let second = inner.segments.get(1)?;
        (first.base_offset == self.commit_log.min_offset())
            .then_some((second.first_entry, second.base_offset))
    }

    /// Saves the frame offsets that were added to the segments' tables since the last save. Each
    /// offset is appended to the sidecar file of its segment as four bytes. Afterwards, old tables
    /// are dropped from memory.
    pub(crate) fn save(&self) -> Result<(), StoreError> {
        let _file_guard = self.compaction_point_file.lock();

        for unsaved in self.unsaved_offsets() {
            let path = self.sidecar_path(unsaved.segment_base_offset);
            let write = || {
                let disk = &*self.commit_log.disk;
                let file = match unsaved.frames.start {
                    0 => create_empty(disk, &path)?,
                    _ => open_or_create(disk, &path)?,
                };
                write_all_at(disk, &file, &unsaved.bytes, 4 * unsaved.frames.start as u64)
            };
            write().map_err(|e| StoreError::io("write", &path, e))?;

            let mut inner = self.inner.lock();
            inner.unsynced_sidecars.insert(unsaved.segment_base_offset);
            if let Some(segment) = inner
                .segments
                .iter_mut()
                .find(|s| s.base_offset == unsaved.segment_base_offset)
            {
                segment.saved_frame_count = unsaved.frames.end;
            }
        }

        self.unload_saved_tables();
        Ok(())
    }

    /// Saves and syncs the sidecar files. They can be rebuilt by following the headers in the log,
    /// but not past a corrupted header.
    pub(crate) fn sync(&self) -> Result<(), StoreError> {
        self.save()?;

        let disk = &*self.commit_log.disk;
        let bases = std::mem::take(&mut self.inner.lock().unsynced_sidecars);
        for base in bases {
            let path = self.sidecar_path(base);
            match open_read_only(disk, &path).and_then(|file| disk.sync_data(&file)) {
                // Retention or a truncation has removed the file.
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                result => result.map_err(|e| StoreError::io("sync", path, e))?,
            }
        }
        Ok(())
    }

    /// Returns a copy of the frame offsets that are not in the sidecar files yet. With the copy,
    /// the caller can write the offsets without holding the lock of `inner`.
    fn unsaved_offsets(&self) -> Vec<UnsavedFrameOffsets> {
        let inner = self.inner.lock();
        let mut unsaved = Vec::new();
        for segment in &inner.segments {
            if let Some(offsets) = &segment.relative_frame_offsets
                && offsets.len() > segment.saved_frame_count
            {
                let new_offsets = &offsets[segment.saved_frame_count..];
                unsaved.push(UnsavedFrameOffsets {
                    segment_base_offset: segment.base_offset,
                    frames: segment.saved_frame_count..offsets.len(),
                    bytes: new_offsets.iter().flat_map(|o| o.to_be_bytes()).collect(),
                });
            }
        }
        unsaved
    }

    /// Drops frame tables from memory, oldest first, until only [`LOADED_SEGMENTS`] tables and the
    /// table of the last segment remain. A table is dropped only if it is completely saved in its
    /// sidecar file.
    fn unload_saved_tables(&self) {
        let mut inner = self.inner.lock();
        let last = inner.segments.len().saturating_sub(1);
        let mut loaded_count = inner
            .segments
            .iter()
            .filter(|s| s.relative_frame_offsets.is_some())
            .count();

        for segment in inner.segments.range_mut(..last) {
            if loaded_count <= LOADED_SEGMENTS + 1 {
                break;
            }
            let is_saved = segment
                .relative_frame_offsets
                .as_ref()
                .is_some_and(|o| o.len() == segment.saved_frame_count);
            if is_saved {
                segment.relative_frame_offsets = None;
                loaded_count -= 1;
            }
        }
    }

    /// Loads the table of a segment, unless it is in memory. Frames past `end` are left out.
    fn ensure_loaded(
        &self,
        inner: &mut FrameIndexState,
        segment_index: usize,
        end: Option<u64>,
    ) -> Result<(), StoreError> {
        let segment = &mut inner.segments[segment_index];
        if segment.relative_frame_offsets.is_none() {
            let (offsets, saved_count) = load_table(
                &self.commit_log,
                segment.base_offset,
                segment.first_entry.index,
                end,
            )?;
            segment.saved_frame_count = saved_count;
            segment.relative_frame_offsets = Some(offsets);
        }
        Ok(())
    }

    /// Discards the tables of all segments but the last, so that they are rebuilt from the log. The
    /// last table is corrected instead, because its newest frames may not be written yet.
    fn remove_sidecars(&self) -> Result<(), StoreError> {
        let _files = self.compaction_point_file.lock();
        let mut inner = self.inner.lock();
        let last = inner.segments.len().saturating_sub(1);
        for segment in inner.segments.range_mut(..last) {
            segment.relative_frame_offsets = None;
            segment.saved_frame_count = 0;
            remove_if_exists(&self.commit_log, &self.sidecar_path(segment.base_offset))?;
        }

        if let Some(segment) = inner.segments.back_mut()
            && let Some(offsets) = &mut segment.relative_frame_offsets
        {
            let base = segment.base_offset;
            segment.saved_frame_count = 0;
            remove_if_exists(&self.commit_log, &self.sidecar_path(base))?;

            let (offsets_in_log, _) =
                load_table(&self.commit_log, base, segment.first_entry.index, None)?;
            for (offset, correct) in offsets.iter_mut().zip(offsets_in_log) {
                *offset = correct;
            }
        }
        Ok(())
    }

    fn sidecar_path(&self, base: u64) -> PathBuf {
        self.commit_log.dir().join(sidecar_name(base))
    }
}

/// Returns a frame table for each segment that starts before the log position `end`. The tables'
/// frame offsets are not loaded yet.
///
/// Fails unless each segment starts with a Raft entry, and the indices of these entries increase
/// from segment to segment.
fn list_segment_tables(
    log: &CommitLogSegments,
    end: u64,
) -> Result<VecDeque<SegmentFrameTable>, StoreError> {
    let bases: Vec<u64> = log
        .all()
        .iter()
        .map(|s| s.base_offset)
        .filter(|base| *base < end)
        .collect();

    let mut tables = VecDeque::new();
    for base_offset in bases {
        let first_frame = frame_at(log, base_offset)?.ok_or_else(|| {
            StoreError::Damaged(format!(
                "log file {} does not start with a Raft entry",
                log.dir().join(file_name(base_offset)).display()
            ))
        })?;
        tables.push_back(SegmentFrameTable {
            base_offset,
            first_entry: first_frame.entry_id(),
            relative_frame_offsets: None,
            saved_frame_count: 0,
        });
    }

    for i in 1..tables.len() {
        let previous_index = tables[i - 1].first_entry.index;
        let index = tables[i].first_entry.index;
        if index <= previous_index {
            return Err(StoreError::Damaged(format!(
                "log file {} starts with entry {index}, but the previous file starts with {previous_index}",
                file_name(tables[i].base_offset)
            )));
        }
    }
    Ok(tables)
}

fn sidecar_name(base: u64) -> String {
    format!("{}.frames", file_name(base))
}

fn remove_if_exists(log: &CommitLogSegments, path: &Path) -> Result<(), StoreError> {
    match log.disk.remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(StoreError::io("remove", path, e)),
        _ => Ok(()),
    }
}

/// Reads the header of the frame at `position`.
pub(crate) fn frame_at(
    log: &CommitLogSegments,
    position: u64,
) -> Result<Option<RaftFrameHeader>, StoreError> {
    let mut header = [0; FRAME_HEADER];
    let n = log
        .read(position, &mut header)
        .map_err(|e| StoreError::io("read", log.dir(), e))?;
    Ok(RaftFrameHeader::parse(&header[..n]).filter(|f| f.phy_offset == position))
}

/// Loads the table of frame offsets for the segment that starts at the log position `base`.
/// `first_index` is the Raft index of the segment's first entry. Frames past the log position `end`
/// are left out.
///
/// The offsets are cached in a sidecar file next to the segment. The offsets that this file lacks
/// are found by reading the log.
///
/// Returns the offsets of the frames relative to `base`, and how many of them came from the sidecar
/// file.
fn load_table(
    log: &CommitLogSegments,
    base: u64,
    first_index: u64,
    end: Option<u64>,
) -> Result<(Vec<u32>, usize), StoreError> {
    let limit = end.unwrap_or(u64::MAX).min(base + log.segment_size());

    // Read the cached offsets, and drop those at or past `limit`.
    let mut offsets = read_sidecar(log, base);
    offsets.truncate(offsets.partition_point(|offset| base + u64::from(*offset) < limit));

    // Trust the offsets from the sidecar file only if the last offset points to a frame with the
    // expected Raft index.
    let mut position = base;
    if let Some(last) = offsets.last() {
        let expected_index = first_index + offsets.len() as u64 - 1;
        let frame = frame_at(log, base + u64::from(*last))?
            .filter(|frame| frame.index == expected_index && frame.end() <= limit);
        match frame {
            Some(frame) => position = frame.end(),
            None => offsets.clear(),
        }
    }
    let saved_count = offsets.len();

    // Find the remaining frames by following their headers through the log.
    let mut buffer = Vec::new();
    let mut buffered_range = 0..0u64;
    while position + FRAME_HEADER as u64 <= limit {
        // Refill the buffer unless it holds the whole header. Stop if the log ends too early.
        let header_end = position + FRAME_HEADER as u64;
        if position < buffered_range.start || header_end > buffered_range.end {
            buffer.resize(WALK_BUFFER, 0);
            let read_len = log
                .read(position, &mut buffer)
                .map_err(|e| StoreError::io("read", log.dir(), e))?;
            buffered_range = position..position + read_len as u64;
        }
        if header_end > buffered_range.end {
            break;
        }

        // The table ends at the first header that is damaged or does not belong to the next entry.
        let header_start = (position - buffered_range.start) as usize;
        let expected_index = first_index + offsets.len() as u64;
        let is_next_frame = |frame: &RaftFrameHeader| {
            frame.phy_offset == position && frame.index == expected_index && frame.end() <= limit
        };
        let next_frame = buffer
            .get(header_start..header_start + FRAME_HEADER)
            .and_then(RaftFrameHeader::parse)
            .filter(is_next_frame);
        let Some(frame) = next_frame else {
            break;
        };
        offsets.push((position - base) as u32);
        position = frame.end();
    }

    Ok((offsets, saved_count))
}

/// Reads the frame offsets in the sidecar file of a segment. Returns them as far as they increase
/// from zero, or an empty list if the file cannot be read.
fn read_sidecar(log: &CommitLogSegments, base: u64) -> Vec<u32> {
    let path = log.dir().join(sidecar_name(base));
    let bytes = log.disk.read(&path).unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            tracing::warn!(file = %path.display(), %error, "a table of frames is rebuilt");
        }
        Vec::new()
    });

    let (fields, _) = bytes.as_chunks();
    let mut offsets: Vec<u32> = fields.iter().copied().map(u32::from_be_bytes).collect();
    if offsets.first() != Some(&0) {
        return Vec::new();
    }

    // A power cut can leave zeros after the synced offsets.
    let increasing_pairs = offsets.windows(2).take_while(|pair| pair[0] < pair[1]);
    offsets.truncate(1 + increasing_pairs.count());
    offsets
}

/// Name of the file that says which entries were deleted.
pub(crate) const COMPACTED_FILE: &str = "compacted";
/// Size of the content of [`COMPACTED_FILE`]: index, term and position.
const COMPACTED: usize = 24;

fn encode_compacted(entry: RaftEntryId, position: u64) -> Vec<u8> {
    let fields = [entry.index, entry.term, position];
    fields.into_iter().flat_map(u64::to_be_bytes).collect()
}

/// Writes the file `compacted` for a log that no broker is using.
pub(crate) fn write_compacted_mark(
    dir: &Path,
    entry: RaftEntryId,
    position: u64,
) -> Result<(), StoreError> {
    let path = dir.join(COMPACTED_FILE);
    let mut file = DoubleBufferedFile::new(Arc::new(RealDisk), path.clone());
    let saved = file.save(&encode_compacted(entry, position));
    saved.map_err(|e| StoreError::io("write", path, e))
}

/// The file `compacted`, which says which Raft entries were deleted. No log segment can be deleted
/// until this file has been written, so writing it must succeed even on a full disk. That is why
/// the file is a [`DoubleBufferedFile`].
pub(crate) struct RaftCompactionPointFile {
    path: PathBuf,
    file: DoubleBufferedFile,
    /// The last deleted entry.
    last_compacted: RaftEntryId,
    /// Start position of the entry after [`Self::last_compacted`].
    first_retained_phy_offset: u64,
}

impl RaftCompactionPointFile {
    fn open(disk: &Arc<dyn Disk>, dir: &Path) -> Result<Self, StoreError> {
        let path = dir.join(COMPACTED_FILE);
        let (last_compacted, next_phy_offset) = Self::read(dir)?;

        let mut compacted = Self {
            file: DoubleBufferedFile::new(Arc::clone(disk), path.clone()),
            path,
            last_compacted,
            first_retained_phy_offset: next_phy_offset,
        };
        // Write the file again, because the previous process may have failed to sync it.
        compacted.save(last_compacted, next_phy_offset)?;
        Ok(compacted)
    }

    /// Returns the last deleted entry of the log in `dir`, and the position of the entry after it.
    pub(crate) fn read(dir: &Path) -> Result<(RaftEntryId, u64), StoreError> {
        let path = dir.join(COMPACTED_FILE);
        let point = match DoubleBufferedFile::read(&path) {
            Ok(Some(bytes)) => Self::decode(&bytes),
            Ok(None) => Some(Default::default()),
            Err(e) if e.kind() == io::ErrorKind::InvalidData => None,
            Err(e) => return Err(StoreError::io("read", path, e)),
        };
        point.ok_or_else(|| StoreError::Damaged(format!("{} is damaged", path.display())))
    }

    fn decode(bytes: &[u8]) -> Option<(RaftEntryId, u64)> {
        let field = |at| u64::try_from(i64_at(bytes, at)?).ok();
        let entry = RaftEntryId {
            index: field(0)?,
            term: field(8)?,
        };
        let position = field(16)?;
        (bytes.len() == COMPACTED).then_some((entry, position))
    }

    fn save(&mut self, entry: RaftEntryId, position: u64) -> Result<(), StoreError> {
        self.file
            .save(&encode_compacted(entry, position))
            .map_err(|e| StoreError::io("write", &self.path, e))?;
        self.last_compacted = entry;
        self.first_retained_phy_offset = position;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame() -> RaftFrameHeader {
        RaftFrameHeader {
            index: 7,
            term: 3,
            phy_offset: 4096,
            frame_len: 53,
            kind: RaftFrameHeader::RECORDS,
            crc: crc32fast::hash(b"hello"),
        }
    }

    #[test]
    fn a_header_round_trips_and_verifies_only_its_own_body() {
        let mut bytes = frame().header().to_vec();
        bytes.extend_from_slice(b"hello");
        assert_eq!(RaftFrameHeader::parse(&bytes), Some(frame()));
        assert!(frame().verify(&bytes));
        for i in 0..bytes.len() {
            let mut other = bytes.clone();
            other[i] ^= 0x10;
            assert!(!frame().verify(&other), "byte {i}");
            assert!(!frame().verify(&bytes[..i]));
        }
    }

    #[test]
    fn an_index_or_a_position_that_could_overflow_is_damage() {
        for (index, phy_offset) in [(u64::MAX, 0), (1, u64::MAX)] {
            let frame = RaftFrameHeader {
                index,
                phy_offset,
                ..frame()
            };
            assert_eq!(RaftFrameHeader::parse(&frame.header()), None);
            let compacted = encode_compacted(RaftEntryId { index, term: 1 }, phy_offset);
            assert_eq!(RaftCompactionPointFile::decode(&compacted), None);
        }
    }

    proptest::proptest! {
        #[test]
        fn no_bytes_make_the_reader_panic(bytes in proptest::collection::vec(proptest::num::u8::ANY, 0..100), marked: bool) {
            let mut bytes = bytes;
            if marked && bytes.len() >= 4 {
                bytes[..4].copy_from_slice(&FRAME_MAGIC.to_be_bytes());
            }
            let _ = RaftFrameHeader::parse(&bytes);
        }
    }
}

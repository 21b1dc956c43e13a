//! Uploads the parts of a log, and verifies their records on the way.
//!
//! A corrupted record does not stop a backup. It is uploaded as it is, and the manifest lists its
//! range. Once the broker has repaired the range or replaced it with fillers, the next backup saves
//! the affected parts as new objects.
//!
//! Outside the listed ranges, saved bytes take precedence over the store's bytes. So neither
//! corruption nor a filler replaces an intact record when a part is read from the store again.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;

use bytes::Bytes;
use futures::StreamExt as _;
use store::{CorruptedRecords, ReadAt, ReadOnlyCommitLog};
use tokio::sync::mpsc;

use crate::manifest::{
    BackupCommitLogPart, BackupManifest, BackupObjectDescriptor, CorruptedLogRange,
};
use crate::plan::{file_start, overlap};
use crate::records::{self, LogPiece};
use crate::{BackupError, BackupRepository};

/// The size of the copies that are passed to the verification. They are small, so that a waiting
/// copy does not keep a whole part in memory.
const PIECE_BYTES: usize = 1 << 20;
/// The verification of one file lists at most this many ranges, and the last one then covers the
/// rest. Must not exceed the number of ranges at which [`store::verify_log`] stops.
const MAX_RANGES_PER_FILE: usize = 100;
/// The number of log parts that are read and uploaded concurrently.
pub(crate) const CONCURRENT_TRANSFERS: usize = 2;

/// Adds the log to a new backup. The methods return `None` if retention has deleted a log file that
/// they need.
pub(crate) struct LogUploader<'a> {
    pub(crate) repository: &'a BackupRepository,
    pub(crate) log: &'a ReadOnlyCommitLog,
    /// The parts of the last backup that still belong to the store's log.
    pub(crate) saved_parts: &'a [BackupCommitLogPart],
    /// The new backup. At first it has the reused parts, and the findings of the last backup.
    pub(crate) manifest: &'a mut BackupManifest,
    /// The start positions of the files in which a lost object was replaced with different bytes.
    pub(crate) unverified_files: BTreeSet<u64>,
    pub(crate) uploaded_bytes: u64,
}

/// A part that is in the repository, and its content.
struct UploadedPart {
    part: BackupCommitLogPart,
    bytes: Bytes,
    /// Whether the repository did not have this part yet.
    is_new: bool,
    replaces_lost_object: bool,
}

impl LogUploader<'_> {
    /// Uploads `ranges`, which continue the reused parts, and reports the progress.
    pub(crate) async fn append(
        &mut self,
        ranges: &[Range<u64>],
    ) -> Result<Option<()>, BackupError> {
        let size = self.manifest.segment_size;
        let total_bytes = ranges.iter().map(|range| range.end - range.start).sum();
        let mut advance = self.repository.track_progress(total_bytes);

        for file_ranges in ranges.chunk_by(|a, b| a.start / size == b.start / size) {
            let start = file_start(file_ranges[0].start, size).max(self.manifest.verified_end);
            if self.save(start, file_ranges, &mut advance).await?.is_none() {
                return Ok(None);
            }
        }
        Ok(Some(()))
    }

    /// Saves and verifies again the `unverified_files`, and each file in which the broker has
    /// repaired a listed range. Uploads only the parts that have changed.
    pub(crate) async fn refresh(&mut self) -> Result<Option<()>, BackupError> {
        let size = self.manifest.segment_size;
        let mut files = std::mem::take(&mut self.unverified_files);
        for range in self.manifest.corrupted_ranges() {
            let file = file_start(range.start, size);
            if !files.contains(&file) && self.is_repaired(range).await? {
                files.insert(file);
            }
        }

        for file in files {
            let mut ranges = Vec::from_iter(self.manifest.log.iter().map(|part| part.range()));
            ranges.retain(|range| file_start(range.start, size) == file);
            if self.save(file, &ranges, &mut |_| ()).await?.is_none() {
                return Ok(None);
            }
        }
        Ok(Some(()))
    }

    /// Whether the broker has repaired the listed `range` or replaced it with fillers.
    async fn is_repaired(&self, range: Range<u64>) -> Result<bool, BackupError> {
        let size = self.manifest.segment_size;
        let corrupted = find_corrupted_in_store(self.log, size, range.clone()).await?;
        if !corrupted.is_empty() {
            return Ok(false);
        }

        // A corrupted size can point past the range. The verification takes that for an incomplete
        // last record and accepts it, so the bytes must also have changed.
        for part in &self.manifest.log {
            if let Some(common) = overlap(&part.range(), &range) {
                let saved_bytes = self.repository.find_in_part(part, &common).await?;
                let store_bytes = self.read(common).await?;
                if saved_bytes.as_deref() != store_bytes.as_deref() {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Saves consecutive `ranges` of one file as parts, and verifies the records from `start` to
    /// the end of these ranges. A record or a Raft frame must begin at `start`.
    async fn save(
        &mut self,
        start: u64,
        ranges: &[Range<u64>],
        advance: &mut impl FnMut(u64),
    ) -> Result<Option<()>, BackupError> {
        let (Some(first), Some(last)) = (ranges.first(), ranges.last()) else {
            return Ok(Some(()));
        };
        let size = self.manifest.segment_size;
        let end = last.end;

        let (sender, receiver) = mpsc::channel(1);
        let verification = blocking(move || records::verify_pieces(size, start..end, receiver));

        let this = &*self;
        let transfer = async move {
            // The reused parts may end inside a record, which could not be verified so far.
            for part in &this.manifest.log {
                let Some(range) = overlap(&part.range(), &(start..first.start)) else {
                    continue;
                };
                let saved_bytes = this.repository.find_in_part(part, &range).await?;
                let bytes = match saved_bytes {
                    Some(bytes) => Some(bytes),
                    None => this.read(range.clone()).await?.map(Bytes::from),
                };
                let Some(bytes) = bytes else {
                    return Ok(None);
                };
                send_pieces(&sender, range.start, &bytes).await;
            }

            let mut parts = Vec::new();
            let mut uploads = futures::stream::iter(ranges.iter().cloned())
                .map(|range| this.upload_part(range))
                .buffered(CONCURRENT_TRANSFERS);
            while let Some(upload) = uploads.next().await {
                let Some(mut upload) = upload? else {
                    return Ok(None);
                };
                let bytes = std::mem::take(&mut upload.bytes);
                send_pieces(&sender, upload.part.start_phy_offset, &bytes).await;
                advance(upload.part.object.length);
                parts.push(upload);
            }
            Ok::<_, BackupError>(Some(parts))
        };

        let (result, (corrupted, verified_end)) = tokio::join!(transfer, verification);
        let Some(uploads) = result? else {
            return Ok(None);
        };
        self.add_parts(first.start..end, uploads);
        self.add_findings(start..end, corrupted, verified_end);
        Ok(Some(()))
    }

    /// Puts the parts that cover `range` into the manifest.
    fn add_parts(&mut self, range: Range<u64>, uploads: Vec<UploadedPart>) {
        let parts = &mut self.manifest.log;
        parts.retain(|part| !range.contains(&part.start_phy_offset));

        for upload in uploads {
            if upload.is_new {
                self.uploaded_bytes += upload.part.object.length;
            }
            if upload.replaces_lost_object {
                let file = file_start(range.start, self.manifest.segment_size);
                self.unverified_files.insert(file);
            }
            parts.push(upload.part);
        }
        parts.sort_by_key(|part| part.start_phy_offset);
    }

    /// Puts the result of verifying `range` into the manifest.
    fn add_findings(
        &mut self,
        range: Range<u64>,
        mut corrupted: Vec<CorruptedRecords>,
        mut verified_end: u64,
    ) {
        let manifest = &mut *self.manifest;
        corrupted.truncate(MAX_RANGES_PER_FILE);
        if let Some(last) = corrupted.get_mut(MAX_RANGES_PER_FILE - 1) {
            last.range.end = range.end;
            verified_end = verified_end.min(last.range.start);
        }

        if manifest
            .log
            .last()
            .is_some_and(|part| part.range().end == range.end)
        {
            manifest.verified_end = verified_end;
        }

        corrupted.retain(|records| !records::is_split_frame_header(manifest, records));
        let listed = &mut manifest.corrupted;
        listed.retain(|entry| !range.contains(&entry.range.start));
        listed.extend(corrupted.into_iter().map(CorruptedLogRange::from));
        listed.sort_by_key(|entry| entry.range.start);
    }

    async fn read(&self, range: Range<u64>) -> Result<Option<Vec<u8>>, BackupError> {
        let log = self.log.clone();
        let size = self.manifest.segment_size;
        Ok(blocking(move || log.read(size, range)).await?)
    }

    /// Reads `range` from the store, and uploads it unless the manifest has that part already.
    async fn upload_part(&self, range: Range<u64>) -> Result<Option<UploadedPart>, BackupError> {
        let Some(mut bytes) = self.read(range.clone()).await? else {
            return Ok(None);
        };

        // The range is either a part of the manifest, or may include small parts that are merged.
        let current_part = self.manifest.log.iter().find(|part| part.range() == range);
        let earlier_parts = current_part.map_or(self.saved_parts, std::slice::from_ref);
        let mut replaces_lost_object = false;
        for part in earlier_parts {
            if range.contains(&part.start_phy_offset) {
                let offset = (part.start_phy_offset - range.start) as usize;
                let part_bytes = &mut bytes[offset..][..part.object.length as usize];
                replaces_lost_object |= !self.keep_saved_bytes(part, part_bytes).await?;
            }
        }

        let bytes = Bytes::from(bytes);
        let content = bytes.clone();
        let time = self.manifest.time;
        let object = blocking(move || BackupObjectDescriptor::of(time, &content)).await;

        let unchanged_part = current_part.filter(|part| part.object.sha256 == object.sha256);
        let is_new = unchanged_part.is_none();
        let part = unchanged_part.cloned().unwrap_or(BackupCommitLogPart {
            start_phy_offset: range.start,
            object,
        });
        if is_new {
            self.repository.put(&part.name(), bytes.clone()).await?;
        }
        Ok(Some(UploadedPart {
            part,
            bytes,
            is_new,
            replaces_lost_object,
        }))
    }

    /// Overwrites `bytes`, the store's version of `part`, with the saved version, except in the
    /// ranges that were saved corrupted. Returns false if the versions differ, and the repository
    /// has lost the saved one.
    async fn keep_saved_bytes(
        &self,
        part: &BackupCommitLogPart,
        bytes: &mut [u8],
    ) -> Result<bool, BackupError> {
        if part.object.matches_content(bytes) {
            return Ok(true);
        }
        let saved_bytes = match self.repository.read(&part.name(), &part.object).await {
            Err(BackupError::Damaged { .. }) => return Ok(false),
            result => result?,
        };

        let index = |position: u64| (position - part.start_phy_offset) as usize;
        let mut intact_start = 0;
        for corrupted in self.manifest.corrupted_ranges() {
            if let Some(range) = overlap(&corrupted, &part.range()) {
                let intact = intact_start..index(range.start);
                bytes[intact.clone()].copy_from_slice(&saved_bytes[intact]);
                intact_start = index(range.end);
            }
        }
        bytes[intact_start..].copy_from_slice(&saved_bytes[intact_start..]);
        Ok(true)
    }
}

/// Passes the `bytes` at the log position `start` to [`records::verify_pieces`].
async fn send_pieces(sender: &mpsc::Sender<LogPiece>, start: u64, bytes: &[u8]) {
    let starts = (start..).step_by(PIECE_BYTES);
    for (start, piece) in starts.zip(bytes.chunks(PIECE_BYTES)) {
        let bytes = Bytes::copy_from_slice(piece);
        // The verification stops early once it has found enough.
        let _ = sender.send(LogPiece { start, bytes }).await;
    }
}

/// Verifies `range` of the store's log, which must begin at a record or a Raft frame. A deleted
/// file counts as corrupted.
pub(crate) async fn find_corrupted_in_store(
    log: &ReadOnlyCommitLog,
    segment_size: u64,
    range: Range<u64>,
) -> Result<Vec<CorruptedRecords>, BackupError> {
    let log = log.clone();
    blocking(move || {
        let read_at: ReadAt<'_> = &|position, buffer| {
            let result = log.read(segment_size, position..position + buffer.len() as u64);
            let bytes = result.map_err(io::Error::other)?.unwrap_or_default();
            buffer[..bytes.len()].copy_from_slice(&bytes);
            Ok(bytes.len())
        };
        let (corrupted, _) = store::verify_log(read_at, segment_size, range)
            .map_err(BackupError::io("read", log.dir()))?;
        Ok(corrupted)
    })
    .await
}

/// Runs `work`, which reads files, on a thread that is allowed to block.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::sync::Arc;

    use object_store::memory::InMemory;
    use store::{FRAME_HEADER, RaftFrameHeader};

    use super::*;

    const HEADER: u64 = FRAME_HEADER as u64;

    /// A log with one file, and a backup of that log.
    struct UploadFixture {
        _dir: tempfile::TempDir,
        log: ReadOnlyCommitLog,
        repository: BackupRepository,
        manifest: BackupManifest,
    }

    impl UploadFixture {
        fn new(frames: &[RaftFrameHeader]) -> Self {
            let dir = tempfile::tempdir().unwrap();
            let log = ReadOnlyCommitLog::open(dir.path(), Some(dir.path())).unwrap();
            let fixture = Self {
                _dir: dir,
                log,
                repository: BackupRepository::from_store(Arc::new(InMemory::new()), "a", "memory"),
                manifest: BackupManifest {
                    segment_size: 4096,
                    ..BackupManifest::default()
                },
            };
            fixture.write_log(frames);
            fixture
        }

        fn write_log(&self, frames: &[RaftFrameHeader]) {
            let bytes = Vec::from_iter(frames.iter().flat_map(RaftFrameHeader::header));
            fs::write(self.log.dir().join(format!("{:020}", 0)), bytes).unwrap();
        }

        fn uploader(&mut self) -> LogUploader<'_> {
            LogUploader {
                repository: &self.repository,
                log: &self.log,
                saved_parts: &[],
                manifest: &mut self.manifest,
                unverified_files: BTreeSet::new(),
                uploaded_bytes: 0,
            }
        }

        /// Uploads one part for each pair of neighbouring positions.
        async fn append(&mut self, positions: &[u64]) {
            let ranges = Vec::from_iter(positions.windows(2).map(|pair| pair[0]..pair[1]));
            self.uploader().append(&ranges).await.unwrap().unwrap();
        }
    }

    fn empty_frames() -> [RaftFrameHeader; 3] {
        [0, 1, 2].map(|index| RaftFrameHeader {
            index,
            term: 1,
            phy_offset: index * HEADER,
            frame_len: FRAME_HEADER as u32,
            kind: RaftFrameHeader::EMPTY,
            crc: 0,
        })
    }

    #[tokio::test]
    async fn verified_end_advances_past_a_header_that_is_split_between_parts() {
        for split in HEADER..2 * HEADER {
            let mut fixture = UploadFixture::new(&empty_frames());
            fixture.append(&[0, split]).await;
            assert_eq!(fixture.manifest.verified_end, HEADER, "{split}");

            fixture.append(&[split, 3 * HEADER]).await;
            assert_eq!(fixture.manifest.verified_end, 3 * HEADER, "{split}");
            assert_eq!(fixture.manifest.corrupted, []);
        }
    }

    #[tokio::test]
    async fn verified_end_stays_before_an_incomplete_frame() {
        let mut frames = empty_frames();
        frames[2].kind = RaftFrameHeader::RECORDS;
        frames[2].frame_len = 1_000;

        let mut fixture = UploadFixture::new(&frames);
        fixture.append(&[0, 3 * HEADER]).await;
        assert_eq!(fixture.manifest.verified_end, 2 * HEADER);
    }

    #[tokio::test]
    async fn a_file_is_not_read_again_until_its_corrupted_range_changes() {
        // Within its own range, this misplaced header looks like a frame that is cut off.
        let mut frames = empty_frames();
        frames[1].phy_offset = 2_000;
        frames[1].frame_len = 1_000;

        let mut fixture = UploadFixture::new(&frames);
        fixture.append(&[0, 3 * HEADER]).await;
        assert_eq!(fixture.manifest.corrupted[0].range, HEADER..2 * HEADER);

        // An attempt to read the bytes after the range would now fail.
        fixture.write_log(&frames[..2]);
        assert_eq!(fixture.uploader().refresh().await.unwrap(), Some(()));

        fixture.write_log(&empty_frames());
        assert_eq!(fixture.uploader().refresh().await.unwrap(), Some(()));
        assert_eq!(fixture.manifest.corrupted, []);
    }
}

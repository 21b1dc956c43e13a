//! The files of the CommitLog. They all have the same length, and each is named by the 20-digit
//! position of its first byte.
//!
//! If a file before the end of the log is missing, a placeholder replaces it. A placeholder is a
//! [`CommitLogSegment`] that has no name on disk. It contains only zeros, so it is repaired like any
//! other corrupted range, which creates the file again. If no member has a copy, the placeholder gets
//! one blank record, which all readers skip. The file can then still be put back while the broker is
//! stopped.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use runtime::descriptors::LongLivedFile;
use runtime::sync::{Mutex, RwLock};

use crate::commit_log::corruption::CorruptedRanges;
use crate::error::{ReadErrorLogger, StoreError, is_device_error};
use crate::fs::disk::{Disk, create_empty, open_existing, open_read_only, write_all_at, zero_from};

/// The page cache stores a file in pages of this size, or in larger ones of up to [`LARGEST_PAGE`]
/// bytes. Each page is aligned to its size, and can only be evicted as a whole.
pub(crate) const PAGE: u64 = 4096;
pub(crate) const LARGEST_PAGE: u64 = 2 << 20;

/// The maximum number of consecutive log files that may be missing. If a gap seems larger, the
/// likely cause is a file with a wrong name.
const MAX_MISSING: u64 = 1024;

pub(crate) struct CommitLogSegment {
    pub(crate) base_offset: u64,
    pub(crate) size: u64,
    pub(crate) path: PathBuf,
    pub(crate) file: LongLivedFile,
    pub(crate) dir_entry_synced: AtomicBool,
    /// Whether this segment is only a placeholder for a missing file.
    pub(crate) is_missing: bool,
}

impl CommitLogSegment {
    /// Deletes the file, if there is one.
    fn remove(&self, disk: &dyn Disk) -> Result<(), StoreError> {
        runtime::blocking::debug_assert_may_block();
        match disk.remove_file(&self.path) {
            Err(e) if self.is_missing && e.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result.map_err(|e| StoreError::io("remove", &self.path, e)),
        }
    }

    pub(crate) fn end(&self) -> u64 {
        self.base_offset + self.size
    }
}

pub(crate) fn file_name(base: u64) -> String {
    format!("{base:020}")
}

/// Returns the sorted start positions of the files in `dir` whose name is a 20-digit position.
/// Other files and directories are ignored.
pub(crate) fn numbered_files(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<u64>> {
    let mut bases = Vec::new();
    let entries = match disk.read_dir(dir) {
        Ok(entries) => entries,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(bases),
        Err(e) => return Err(e),
    };

    for entry in entries {
        let name = entry.file_name();
        let base = name
            .to_str()
            .filter(|n| n.len() == 20 && n.bytes().all(|b| b.is_ascii_digit()))
            // Parse the position as `i64`, because positions are signed in upstream's format.
            // Adding a file length to the resulting `u64` then cannot overflow.
            .and_then(|n| n.parse::<i64>().ok().map(i64::unsigned_abs));
        if let Some(base) = base
            && !entry.file_type()?.is_dir()
        {
            bases.push(base);
        }
    }

    bases.sort_unstable();
    Ok(bases)
}

/// Infers the file size that a log was created with. `files` holds the start position and the
/// length of each file. Returns the most frequent length, or `None` if all files are empty.
pub(crate) fn common_size(files: &[(u64, u64)]) -> Option<u64> {
    let lengths = files.iter().map(|(_, length)| *length);
    lengths.filter(|length| *length > 0).max_by_key(|size| {
        let aligned_count = files.iter().filter(|(base, _)| base % size == 0).count();
        let equal_count = files.iter().filter(|(_, length)| length == size).count();
        // If several lengths are equally frequent, prefer a multiple of 1024. If there is still a
        // tie, prefer the length that evenly divides the most start positions, and after that the
        // larger length.
        (equal_count, size.is_multiple_of(1024), aligned_count, *size)
    })
}

pub(crate) struct CommitLogSegments {
    dir: PathBuf,
    /// The log's directory. It stays open, so that syncing the log needs no free file descriptor.
    dir_handle: File,
    segment_size: u64,
    pub(crate) disk: Arc<dyn Disk>,
    segments: RwLock<Vec<Arc<CommitLogSegment>>>,
    create_lock: Mutex<()>,
    /// The file of a segment that was removed from the start of the log, if deleting that file has
    /// failed. It must be deleted before any later file, or the next startup would find a gap in
    /// the log.
    pending_removal: Mutex<Option<PathBuf>>,
    min_offset: AtomicU64,
    /// A position that the log is known to reach. Invalid data before this position is treated as
    /// damage, not as the end of the log.
    known_end_offset: AtomicU64,
    /// The same for a Raft log: frames that end at or before this position were written completely.
    known_frames_end: AtomicU64,
    /// Whether the operating system's read-ahead is enabled for the segment files.
    is_read_ahead_enabled: AtomicBool,
    /// The number of completed syncs of segments. A rising count shows that a slow disk is still
    /// making progress.
    sync_count: AtomicU64,
    /// The number of times that bytes were removed from the end of the log's files.
    truncation_count: AtomicU64,
    pub(crate) read_error_logger: ReadErrorLogger,
    pub(crate) corrupted_ranges: CorruptedRanges,
}

impl CommitLogSegments {
    /// Opens the files of the log in `dir`.
    ///
    /// If files exist, their size is kept, even if `configured_size` differs. If the last file is
    /// too short, it is extended to that size. Each file that is missing in the middle of the log
    /// is replaced by a placeholder.
    pub(crate) fn open(
        dir: PathBuf,
        configured_size: u64,
        disk: Arc<dyn Disk>,
    ) -> Result<Self, StoreError> {
        disk.create_dir_all(&dir)
            .map_err(|e| StoreError::io("create", &dir, e))?;
        let mut files = list_files(&*disk, &dir)?;

        let size = match files[..] {
            // A log's only file normally shows the segment size. But if that file is too short and
            // not a whole number of KiB, it was truncated or never got its full length. Use the
            // configured size in that case.
            [(_, length)] if length < configured_size && !length.is_multiple_of(1024) => {
                configured_size
            }
            _ => common_size(&files).unwrap_or(configured_size),
        };
        if size != configured_size {
            tracing::warn!(
                size,
                configured_size,
                "the commit log keeps the file size it was created with"
            );
        }

        files.retain(|(base_offset, _)| {
            let is_aligned = base_offset % size == 0;
            if !is_aligned {
                let path = dir.join(file_name(*base_offset));
                tracing::warn!(path = %path.display(), size, "ignoring a file that does not belong to the commit log: its name is not a multiple of the file size");
            }
            is_aligned
        });

        let segments = open_segments(&*disk, &dir, &files, size)?;
        let min_offset = segments.first().map_or(0, |first| first.base_offset);
        let dir_handle =
            open_read_only(&*disk, &dir).map_err(|e| StoreError::io("open", &dir, e))?;
        Ok(Self {
            dir,
            dir_handle,
            segment_size: size,
            disk,
            segments: RwLock::new(segments),
            create_lock: Mutex::new(()),
            pending_removal: Mutex::new(None),
            min_offset: AtomicU64::new(min_offset),
            known_end_offset: AtomicU64::new(0),
            known_frames_end: AtomicU64::new(0),
            is_read_ahead_enabled: AtomicBool::new(true),
            sync_count: AtomicU64::new(0),
            truncation_count: AtomicU64::new(0),
            read_error_logger: ReadErrorLogger::default(),
            corrupted_ranges: CorruptedRanges::default(),
        })
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn segment_size(&self) -> u64 {
        self.segment_size
    }

    /// First position of the log.
    pub(crate) fn min_offset(&self) -> u64 {
        self.min_offset.load(Ordering::Acquire)
    }

    pub(crate) fn all(&self) -> Vec<Arc<CommitLogSegment>> {
        self.segments.read().clone()
    }

    pub(crate) fn known_min_end(&self) -> u64 {
        self.known_end_offset.load(Ordering::Acquire)
    }

    pub(crate) fn set_known_end_offset(&self, position: u64) {
        self.known_end_offset.store(position, Ordering::Release);
    }

    pub(crate) fn known_frames_end(&self) -> u64 {
        self.known_frames_end.load(Ordering::Acquire)
    }

    pub(crate) fn set_known_frames_end(&self, position: u64) {
        self.known_frames_end.store(position, Ordering::Release);
    }

    /// Checks for missing or truncated files before recovery. Lists each missing file for repair, and
    /// extends a truncated file with zeros, which readers then find to be corrupted.
    ///
    /// If this broker is a member of a dledger group (`is_member`), a missing file is an error,
    /// because the member could not tell which entries its log has.
    pub(crate) fn check_complete(&self, is_member: bool) -> Result<(), StoreError> {
        for segment in self.all() {
            let path = segment.path.display();
            if segment.is_missing && is_member {
                return Err(StoreError::Damaged(format!(
                    "the log file {path} of this member of a dledger group is missing, and no other member has provided a copy: \
                     put it back, or empty this member's store directory, so that it copies everything from its leader"
                )));
            }

            let io = |e| StoreError::io("extend", &segment.path, e);
            let problem = if segment.is_missing {
                let range = segment.base_offset..segment.end();
                self.corrupted_ranges.add(range, &segment.path);
                "is missing"
            } else if self.disk.file_len(&segment.file).map_err(io)? < segment.size {
                self.disk.set_len(&segment.file, segment.size).map_err(io)?;
                "lost its end"
            } else {
                continue;
            };
            tracing::error!(
                "the commit log file {path} {problem}: its messages are skipped unless another broker of the group has them; \
                 you can also put the file back from a copy while the broker is stopped"
            );
        }
        Ok(())
    }

    /// Adds placeholders for the files that are missing between `start` and the first file.
    pub(crate) fn extend_back_to(&self, start: u64) -> Result<(), StoreError> {
        let missing_count = self.min_offset().saturating_sub(start) / self.segment_size;
        if missing_count > MAX_MISSING {
            return Ok(());
        }

        for _ in 0..missing_count {
            let base_offset = self.min_offset() - self.segment_size;
            let placeholder = placeholder_segment(&self.dir, base_offset, self.segment_size)?;
            self.segments.write().insert(0, Arc::new(placeholder));
            self.min_offset.store(base_offset, Ordering::Release);
        }
        Ok(())
    }

    /// Replaces a placeholder by a file of zeros, and returns the new segment.
    ///
    /// The file gets the modification time of the next file. Retention deletes files in order, so a
    /// newer time would keep all later files from expiring.
    pub(crate) fn recreate(
        &self,
        placeholder: &CommitLogSegment,
    ) -> Result<Arc<CommitLogSegment>, StoreError> {
        let _creating = self.create_lock.lock();
        let segment = Arc::new(self.create(placeholder.base_offset)?);

        let later_segments = self.all().into_iter();
        let next_modified = later_segments
            .filter(|later| later.base_offset > segment.base_offset)
            .find_map(|later| self.disk.metadata(&later.path).ok()?.modified().ok());
        if let Some(modified) = next_modified {
            // Ignore an error. Its only effect is that the file expires later.
            let _ = segment.file.set_modified(modified);
        }

        let mut segments = self.segments.write();
        let slot = segments
            .iter_mut()
            .find(|slot| slot.base_offset == segment.base_offset);
        if let Some(slot) = slot {
            *slot = Arc::clone(&segment);
            return Ok(segment);
        }

        drop(segments);
        segment.remove(&*self.disk)?;
        let reason = "the file has expired during its repair";
        Err(StoreError::Invalid(reason.to_owned()))
    }

    /// The oldest segment whose file exists.
    pub(crate) fn first_file(&self) -> Option<Arc<CommitLogSegment>> {
        let list = self.segments.read();
        list.iter().find(|segment| !segment.is_missing).cloned()
    }

    /// The placeholders of the files that are missing, in order.
    pub(crate) fn missing(&self) -> Vec<Arc<CommitLogSegment>> {
        let list = self.segments.read();
        list.iter().filter(|s| s.is_missing).cloned().collect()
    }

    /// Whether the file that contained this position is missing.
    pub(crate) fn is_lost(&self, position: u64) -> bool {
        self.at(position).is_some_and(|segment| segment.is_missing)
    }

    /// Whether the file that contains this position exists.
    pub(crate) fn has_file_for(&self, position: u64) -> bool {
        self.at(position).is_some_and(|segment| !segment.is_missing)
    }

    /// Returns a counter that is incremented just before each removal of bytes from the end of the
    /// log's files.
    pub(crate) fn truncation_count(&self) -> u64 {
        self.truncation_count.load(Ordering::SeqCst)
    }

    /// Records that the bytes from `position` on are about to be removed.
    fn forget_from(&self, position: u64) {
        self.truncation_count.fetch_add(1, Ordering::SeqCst);
        self.corrupted_ranges.truncate(position);
    }

    pub(crate) fn last_end(&self) -> u64 {
        self.segments.read().last().map_or(0, |s| s.end())
    }

    pub(crate) fn at(&self, position: u64) -> Option<Arc<CommitLogSegment>> {
        let list = self.segments.read();
        let first = list.first()?;
        list.get(
            usize::try_from(position.checked_sub(first.base_offset)? / self.segment_size).ok()?,
        )
        .cloned()
    }

    /// Returns the segment that contains `position`. If that segment does not exist yet, it is
    /// created as a sparse file of full length.
    pub(crate) fn ensure(&self, position: u64) -> Result<Arc<CommitLogSegment>, StoreError> {
        if let Some(segment) = self.at(position) {
            return Ok(segment);
        }

        // Check again under the lock, because another thread may just have created the segment.
        let _creating = self.create_lock.lock();
        if let Some(segment) = self.at(position) {
            return Ok(segment);
        }

        let target_base = position - position % self.segment_size;
        // Create every segment from the end of the log up to `target_base`, so that there is no
        // gap. An empty log starts directly at `target_base`.
        let mut next_base = self
            .segments
            .read()
            .last()
            .map_or(target_base, |last| last.end());
        loop {
            let segment = Arc::new(self.create(next_base)?);
            let mut segments = self.segments.write();
            if segments.is_empty() {
                self.min_offset.store(next_base, Ordering::Release);
            }
            segments.push(segment.clone());
            if next_base >= target_base {
                return Ok(segment);
            }
            next_base += self.segment_size;
        }
    }

    fn create(&self, base_offset: u64) -> Result<CommitLogSegment, StoreError> {
        let path = self.dir.join(file_name(base_offset));
        let file = create_empty(&*self.disk, &path)
            .and_then(|file| self.disk.set_len(&file, self.segment_size).map(|()| file))
            .map_err(|e| StoreError::io("create", &path, e))?;
        if !self.is_read_ahead_enabled.load(Ordering::Relaxed) {
            crate::fs::platform::set_read_ahead(&file, false);
        }

        Ok(CommitLogSegment {
            base_offset,
            size: self.segment_size,
            path,
            file: file.into(),
            dir_entry_synced: AtomicBool::new(false),
            is_missing: false,
        })
    }

    /// Enables or disables the operating system's read-ahead for existing and future segment files.
    pub(crate) fn set_read_ahead(&self, enabled: bool) {
        if self.is_read_ahead_enabled.swap(enabled, Ordering::Relaxed) == enabled {
            return;
        }
        for segment in self.all() {
            crate::fs::platform::set_read_ahead(&segment.file, enabled);
        }
    }

    /// Makes the creation and the deletion of segments durable.
    pub(crate) fn sync_directory(&self) -> io::Result<()> {
        self.disk.sync_all(&self.dir_handle)
    }

    /// Syncs the directory, so that this file's name is on disk.
    fn sync_entry(&self, segment: &CommitLogSegment) -> io::Result<()> {
        if segment.dir_entry_synced.load(Ordering::Acquire) {
            return Ok(());
        }
        self.sync_directory()?;
        segment.dir_entry_synced.store(true, Ordering::Release);
        Ok(())
    }

    /// Writes the bytes `from..to` of the segment again with the same content, so that a later sync
    /// really writes them to disk. [`crate::recovery::flush_mark`] explains why this is needed.
    ///
    /// The pages are first removed from the page cache, to work around a problem of ext4 (seen with
    /// Linux 6.18). After a failed write of a page, ext4 remembers the page's place on disk, but
    /// has not marked those blocks as written. If the same cached page is written again, the sync
    /// succeeds, but the page reads as zeros after the next reboot. A newly cached page does not
    /// have this problem.
    ///
    /// Dirty pages are synced first, so that removing them loses no data. Between removing and
    /// rewriting a page, readers may see the content that is on disk.
    pub(crate) fn rewrite(&self, segment: &CommitLogSegment, from: u64, to: u64) -> io::Result<()> {
        self.sync_data(segment)?;

        let end = to - segment.base_offset;
        let mut file_offset = (from - segment.base_offset) / PAGE * PAGE;
        let mut buffer = vec![0; LARGEST_PAGE as usize];

        // Work in aligned pieces of the largest page size, so that each removal from the page cache
        // covers whole pages.
        while file_offset < end {
            let piece_start = file_offset / LARGEST_PAGE * LARGEST_PAGE;
            let piece = &mut buffer[..(end.min(piece_start + LARGEST_PAGE) - file_offset) as usize];
            if self.disk.read_at(&segment.file, piece, file_offset)? < piece.len() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }

            self.disk
                .drop_page_cache(&segment.file, piece_start, LARGEST_PAGE);
            write_all_at(&*self.disk, &segment.file, piece, file_offset)?;
            file_offset += piece.len() as u64;
        }
        Ok(())
    }

    /// Calls [`CommitLogSegments::rewrite`] for each segment in the range `from..to`, and syncs
    /// each of these segments.
    pub(crate) fn rewrite_and_sync(&self, mut from: u64, to: u64) -> Result<(), StoreError> {
        while from < to
            && let Some(segment) = self.at(from)
        {
            let end = to.min(segment.end());
            self.rewrite(&segment, from, end)
                .and_then(|()| self.sync(&segment))
                .map_err(|e| StoreError::io("write again", &segment.path, e))?;
            from = end;
        }
        Ok(())
    }

    /// Writes each piece at its log position in `segment`, without a sync. If the file is no longer
    /// appended to, its modification time is preserved, because retention calculates the file's age
    /// from that time.
    pub(crate) fn overwrite(
        &self,
        segment: &CommitLogSegment,
        pieces: impl Iterator<Item = (u64, impl AsRef<[u8]>)>,
        is_segment_full: bool,
    ) -> io::Result<()> {
        let modified = if is_segment_full && !segment.is_missing {
            Some(self.disk.metadata(&segment.path)?.modified()?)
        } else {
            None
        };
        for (position, bytes) in pieces {
            let file_offset = position - segment.base_offset;
            write_all_at(&*self.disk, &segment.file, bytes.as_ref(), file_offset)?;
        }

        if let Some(modified) = modified {
            // Ignore an error. Its only effect is that the file expires later.
            let _ = segment.file.set_modified(modified);
        }
        Ok(())
    }

    /// Syncs the segment's data and its directory entry.
    pub(crate) fn sync(&self, segment: &CommitLogSegment) -> io::Result<()> {
        self.sync_data(segment)?;
        self.sync_entry(segment)
    }

    fn sync_data(&self, segment: &CommitLogSegment) -> io::Result<()> {
        self.disk.sync_data(&segment.file)?;
        self.sync_count.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    pub(crate) fn sync_count(&self) -> u64 {
        self.sync_count.load(Ordering::Relaxed)
    }

    /// Deletes the oldest segment, but never the last one. Returns false if nothing can be deleted.
    ///
    /// If the file cannot be deleted, the segment still leaves the log, and
    /// [`Self::finish_removal`] deletes the file later.
    pub(crate) fn remove_first(&self) -> Result<bool, StoreError> {
        self.finish_removal()?;

        let first = {
            let mut list = self.segments.write();
            if list.len() < 2 {
                return Ok(false);
            }
            let first = list.remove(0);
            self.min_offset
                .store(list[0].base_offset, Ordering::Release);
            first
        };

        *self.pending_removal.lock() = Some(first.path.clone());
        self.finish_removal()?;
        Ok(true)
    }

    /// Deletes the file of the segment that [`Self::remove_first`] has taken out of the log, unless
    /// that has been done already.
    pub(crate) fn finish_removal(&self) -> Result<(), StoreError> {
        let mut pending_removal = self.pending_removal.lock();
        if let Some(path) = pending_removal.as_deref() {
            runtime::blocking::debug_assert_may_block();
            self.disk
                .remove_file_if_exists(path)
                .map_err(|e| StoreError::io("remove", path, e))?;
        }
        *pending_removal = None;
        Ok(())
    }

    /// Deletes all segments, and makes `position` the new start of the empty log.
    pub(crate) fn clear(&self, position: u64) -> Result<(), StoreError> {
        self.finish_removal()?;

        let _creating = self.create_lock.lock();
        self.forget_from(0);
        let old = std::mem::take(&mut *self.segments.write());
        for segment in old.iter().rev() {
            segment.remove(&*self.disk)?;
        }
        self.min_offset.store(position, Ordering::Release);
        Ok(())
    }

    /// Truncates the log at `position`. Later files are deleted, and the file that contains
    /// `position` is filled with zeros from there on. Without the zeros, a scan after a crash could
    /// read past the new end and accept the old records as valid.
    ///
    /// If that file is missing, it is created again, because new records will be written to it. Its
    /// part before `position` then awaits repair.
    pub(crate) fn truncate(&self, position: u64) -> Result<(), StoreError> {
        if let Some(segment) = self.at(position)
            && segment.is_missing
            && segment.base_offset < position
        {
            self.recreate(&segment)?;
            self.corrupted_ranges
                .add(segment.base_offset..position, &segment.path);
        }

        // Hold the creation lock, so that no other thread creates the successor of a segment that
        // is being deleted here.
        let _creating = self.create_lock.lock();
        self.forget_from(position);

        while let Some(last) = self.pop_segment_from(position) {
            last.remove(&*self.disk)?;
        }

        if let Some(segment) = self.at(position) {
            zero_from(
                &*self.disk,
                &segment.file,
                position - segment.base_offset,
                segment.size,
            )
            .map_err(|e| StoreError::io("zero the end of", &segment.path, e))?;
        }
        Ok(())
    }

    /// Removes the last segment from the list if it starts at or after `position`. As an exception,
    /// the segment is kept if it is the only one, starts exactly at `position`, and is not a
    /// placeholder.
    fn pop_segment_from(&self, position: u64) -> Option<Arc<CommitLogSegment>> {
        let mut segments = self.segments.write();
        let last = segments.last()?;
        let must_stay = segments.len() == 1 && last.base_offset == position && !last.is_missing;
        if last.base_offset < position || must_stay {
            return None;
        }
        segments.pop()
    }

    /// Reads from one segment into `buffer`. Returns the number of bytes read. If the disk cannot
    /// read the bytes, the task that repairs the log is told.
    pub(crate) fn read(&self, position: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let range = position..position + buffer.len() as u64;
        self.read_unreported(position, buffer).inspect_err(|error| {
            if is_device_error(error) {
                self.corrupted_ranges.report_failed_read(range);
            }
        })
    }

    /// Turns an error of recovery into [`StoreError::UnreadableLog`], if a read of the log has failed.
    pub(crate) fn locate_read_error(&self, error: StoreError) -> StoreError {
        match self.corrupted_ranges.take_failed_read() {
            Some(failed_read) if error.is_device_error() => StoreError::UnreadableLog {
                failed_read,
                source: Box::new(error),
            },
            _ => error,
        }
    }

    /// Like [`Self::read`], but does not report a failure for repair.
    pub(crate) fn read_unreported(&self, position: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(segment) = self.at(position) else {
            return Ok(0);
        };
        let len = buffer.len().min((segment.end() - position) as usize);
        self.disk.read_at(
            &segment.file,
            &mut buffer[..len],
            position - segment.base_offset,
        )
    }
}

/// Returns the start position and length of each file of the log, in order. Deletes empty files at
/// the end.
fn list_files(disk: &dyn Disk, dir: &Path) -> Result<Vec<(u64, u64)>, StoreError> {
    let mut files = Vec::new();
    for base in numbered_files(disk, dir).map_err(|e| StoreError::io("list", dir, e))? {
        let path = dir.join(file_name(base));
        let length = disk
            .metadata(&path)
            .map_err(|e| StoreError::io("look at", path, e))?
            .len();
        files.push((base, length));
    }

    // An empty file at the end was created just before a crash, and can safely be deleted.
    while let Some((base, _)) = files.pop_if(|(_, length)| *length == 0) {
        let path = dir.join(file_name(base));
        disk.remove_file(&path)
            .map_err(|e| StoreError::io("remove", path, e))?;
    }
    Ok(files)
}

/// Opens the log's files as segments of `size` bytes. Each file that is missing between two others
/// is replaced by a *placeholder*, a segment without messages. `files` has the base offset and the
/// length of each file, in log order.
fn open_segments(
    disk: &dyn Disk,
    dir: &Path,
    files: &[(u64, u64)],
    size: u64,
) -> Result<Vec<Arc<CommitLogSegment>>, StoreError> {
    let mut segments: Vec<Arc<CommitLogSegment>> = Vec::with_capacity(files.len());
    for (i, &(base_offset, length)) in files.iter().enumerate() {
        let is_last = i + 1 == files.len();
        if length == 0 && !is_last {
            // Treat an empty file as missing. If it is the first file, no gap reveals that below.
            if segments.is_empty() {
                segments.push(Arc::new(placeholder_segment(dir, base_offset, size)?));
            }
            continue;
        }

        // Fill the gap after the previous file with placeholders. An implausibly large gap is an
        // error.
        if let Some(previous) = segments.last()
            && (base_offset - previous.end()) / size > MAX_MISSING
        {
            return Err(StoreError::Damaged(format!(
                "more than {MAX_MISSING} files are missing between the commit log files {} and {}: move away the one that does not belong to this store",
                previous.path.display(),
                file_name(base_offset)
            )));
        }
        while let Some(gap_start) = segments
            .last()
            .map(|previous| previous.end())
            .filter(|end| *end < base_offset)
        {
            segments.push(Arc::new(placeholder_segment(dir, gap_start, size)?));
        }

        let path = dir.join(file_name(base_offset));
        let file = open_existing(disk, &path).map_err(|e| StoreError::io("open", &path, e))?;
        if length > size {
            tracing::warn!(path = %path.display(), length, size, "a commit log file is longer than the others, ignoring the rest of it");
        }
        // A crash can leave the last file short, so extend that file. A short file in the middle
        // has lost data. It stays short here, so that `check_complete` can report the loss.
        if length < size && is_last {
            disk.set_len(&file, size)
                .map_err(|e| StoreError::io("extend", &path, e))?;
        }

        segments.push(Arc::new(CommitLogSegment {
            base_offset,
            size,
            path,
            file: file.into(),
            dir_entry_synced: AtomicBool::new(true),
            is_missing: false,
        }));
    }
    Ok(segments)
}

/// Creates a segment that stands in for a missing file of the log. The segment holds `size` zeros.
fn placeholder_segment(
    dir: &Path,
    base_offset: u64,
    size: u64,
) -> Result<CommitLogSegment, StoreError> {
    let path = dir.join(file_name(base_offset));

    // The segment is backed by a temporary file. Unlink that file at once, so that it cannot be
    // mistaken later for the missing file of the log.
    let temporary_path = dir.join("missing");
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(true)
        .open(&temporary_path)
        .and_then(|file| {
            fs::remove_file(&temporary_path)?;
            file.set_len(size)?;
            Ok(file)
        })
        .map_err(|e| StoreError::io("stand in for", &path, e))?;

    Ok(CommitLogSegment {
        base_offset,
        size,
        path,
        file: file.into(),
        dir_entry_synced: AtomicBool::new(true),
        is_missing: true,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::disk::RealDisk;

    fn open(dir: &Path) -> Result<CommitLogSegments, StoreError> {
        CommitLogSegments::open(dir.join("commitlog"), 4096, Arc::new(RealDisk))
    }

    #[test]
    fn files_are_contiguous_have_full_length_and_determine_the_segment_size() {
        let dir = tempfile::tempdir().unwrap();
        let segments = open(dir.path()).unwrap();
        for position in [0, 4096, 8192] {
            segments.ensure(position).unwrap();
        }
        assert!(segments.remove_first().unwrap());
        let again =
            CommitLogSegments::open(dir.path().join("commitlog"), 1 << 20, Arc::new(RealDisk))
                .unwrap();
        assert_eq!(
            (again.segment_size(), again.min_offset(), again.last_end()),
            (4096, 4096, 12288)
        );
        assert!(again.at(0).is_none());
        assert_eq!(again.at(8191).unwrap().base_offset, 4096);
    }

    #[test]
    fn unfinished_files_are_completed_or_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("commitlog");
        let segments = open(dir.path()).unwrap();
        segments.ensure(0).unwrap();
        segments.ensure(4096).unwrap();
        fs::write(log.join(file_name(8192)), b"").unwrap();
        fs::write(log.join(file_name(4096)), [1; 100]).unwrap();
        let segments = open(dir.path()).unwrap();
        assert_eq!(segments.last_end(), 8192);
        assert_eq!(fs::metadata(log.join(file_name(4096))).unwrap().len(), 4096);
        fs::write(log.join(file_name(0)), [1; 100]).unwrap();
        assert_eq!(open(dir.path()).unwrap().segment_size(), 4096);
        fs::write(log.join(file_name(0)), [1; 100]).unwrap();
        // Leave only one file, which is too short. The right segment size can then only come from
        // the configuration.
        fs::remove_file(log.join(file_name(4096))).unwrap();
        let segments = open(dir.path()).unwrap();
        assert_eq!((segments.segment_size(), segments.last_end()), (4096, 4096));
    }

    #[test]
    fn the_file_size_is_the_most_frequent_length() {
        for (files, size) in [
            (&[(0, 4096), (4096, 4096)][..], 4096),
            // Files in the middle are missing.
            (&[(0, 4096), (12288, 4096)], 4096),
            (&[(8192, 4096), (12288, 4096), (32768, 4096)], 4096),
            // One file is too short, too long or empty, or belongs to another store.
            (&[(0, 100), (4096, 4096)], 4096),
            (&[(0, 4096), (4096, 100)], 4096),
            (&[(0, 12288), (4096, 4096)], 4096),
            (&[(0, 0), (4096, 4096)], 4096),
            (&[(0, 2048), (4096, 4096)], 4096),
            (&[(0, 4096), (123, 41), (4096, 4096)], 4096),
            (&[(0, 4096), (1, 1)], 4096),
            // The file size is not a round number.
            (&[(0, 6000), (6000, 6000), (12000, 100)], 6000),
        ] {
            assert_eq!(common_size(files), Some(size), "{files:?}");
        }

        assert_eq!(common_size(&[]), None);
    }

    #[test]
    fn missing_files_are_skipped_and_foreign_ones_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("commitlog");
        let segments = open(dir.path()).unwrap();
        segments.ensure(0).unwrap();
        segments.ensure(5 * 4096).unwrap();
        for gone in [1, 2, 4] {
            fs::remove_file(log.join(file_name(gone * 4096))).unwrap();
        }

        for foreign in [
            "00000000000000000001",
            "+0000000000000004096",
            ".DS_Store",
            "00000000000000004096~",
        ] {
            fs::write(log.join(foreign), "x").unwrap();
        }

        fs::create_dir(log.join("lost+found")).unwrap();
        fs::create_dir(log.join(file_name(4096))).unwrap();
        let segments = open(dir.path()).unwrap();
        let missing: Vec<u64> = segments.missing().iter().map(|s| s.base_offset).collect();
        assert_eq!(missing, [4096, 8192, 16384]);
        assert_eq!((segments.min_offset(), segments.last_end()), (0, 6 * 4096));

        let mut bytes = [1; 16];
        assert_eq!(segments.read(4096, &mut bytes).unwrap(), 16);
        assert_eq!(bytes, [0; 16]);

        // Retention and truncation must work even though one segment's file is missing.
        fs::remove_dir(log.join(file_name(4096))).unwrap();
        for _ in 0..3 {
            assert!(segments.remove_first().unwrap());
        }

        segments.truncate(4 * 4096).unwrap();
        assert_eq!((segments.min_offset(), segments.last_end()), (12288, 16384));
    }

    #[test]
    fn truncation_leaves_only_zeros_after_the_end() {
        let dir = tempfile::tempdir().unwrap();
        let segments = open(dir.path()).unwrap();
        for position in [0, 4096, 8192] {
            let segment = segments.ensure(position).unwrap();
            write_all_at(&RealDisk, &segment.file, &[9; 4096], 0).unwrap();
        }
        segments.truncate(5000).unwrap();
        assert_eq!(segments.last_end(), 8192);
        let mut bytes = vec![0; 4096];
        segments.read(4096, &mut bytes).unwrap();
        assert!(bytes[..904].iter().all(|b| *b == 9) && bytes[904..].iter().all(|b| *b == 0));
    }
}

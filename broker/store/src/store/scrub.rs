//! Verifies the log in the background, to find corruption in records that nobody reads. Also
//! compares the key index with these records.
//!
//! The scrubber uses direct I/O where the file system supports it. A buffered read would check the
//! page cache instead of the disk, and would displace recent messages from that cache.

use std::fs::File;
use std::io;
use std::ops::Range;

use crate::commit_log::record::StoredRecord;
use crate::commit_log::segment::LARGEST_PAGE;
use crate::commit_log::verify::{LogVerifier, ReadAt};
use crate::error::StoreError;
use crate::fs::disk::{Disk, create_empty, write_all_at};
use crate::fs::platform::direct_read_options;
use crate::store::MessageStore;
use crate::store::rebuild::ScrubbedKeys;

/// The file that holds the start of the segment at which an unfinished pass continues.
const CURSOR_FILE: &str = "scrubbed";
/// The alignment of the position, the length and the buffer of a direct read.
const DIRECT_ALIGNMENT: usize = 4096;

impl MessageStore {
    /// Returns the part of the log that the next pass of the scrubber covers. If the previous
    /// process did not finish its pass, this one continues it. Blocks.
    pub fn begin_scrub(&self) -> Range<u64> {
        let log_start = self.log.min_offset();
        let end = self.flushed_offset().min(self.verifiable_end());

        let saved_bytes = self.disk.read(&self.config.root.join(CURSOR_FILE));
        let saved_start = saved_bytes
            .ok()
            .and_then(|bytes| std::str::from_utf8(&bytes).ok()?.parse::<u64>().ok())
            .filter(|start| start.is_multiple_of(self.log.segment_size()))
            .filter(|start| (log_start..end).contains(start));
        saved_start.unwrap_or(log_start)..end
    }

    /// Performs one step of a *pass*, in which the scrubber verifies the whole log. Blocks.
    ///
    /// `remaining` is the part of the log that the pass has not verified yet. The step verifies
    /// about `max_bytes` at its start, within one segment, and advances `remaining.start` past
    /// these bytes. Corrupted ranges are listed for repair. If the key index lacks a record, the
    /// step rebuilds that index from the whole log.
    ///
    /// # Errors
    ///
    /// If the log cannot be read. The pass then continues at the next file.
    pub fn scrub(&self, remaining: &mut Range<u64>, max_bytes: u64) -> Result<(), StoreError> {
        let mut keys = self.begin_key_index_check();

        // The log may have shrunk at either end since the last step. The pass is complete if
        // nothing is left of `remaining`.
        let log_end = self.verifiable_end();
        remaining.start = remaining.start.max(self.log.min_offset());
        remaining.end = remaining.end.min(log_end);
        let start = remaining.start;
        let segment = match self.log.at(start) {
            Some(segment) if start < remaining.end => segment,
            _ => {
                remaining.start = remaining.end;
                return Ok(());
            }
        };

        // Read with direct I/O, so that the disk is checked instead of the page cache. Where that
        // is not possible, fall back to an ordinary read.
        let direct_file = self.disk.open(&segment.path, &direct_read_options()).ok();
        let read_at: ReadAt<'_> = &|position, buffer| {
            if !segment.is_missing
                && let Some(file) = &direct_file
            {
                let file_offset = position - segment.base_offset;
                match read_direct(&*self.disk, file, file_offset, buffer) {
                    // The file system does not support this direct read.
                    Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
                    // Let the ordinary read fail too, so that the unreadable block is repaired.
                    Err(_) => self.drop_cached_pages(&(position..position + buffer.len() as u64)),
                    result => return result,
                }
            }
            self.log.read(position, buffer)
        };
        let mut verifier = LogVerifier::new(read_at, self.log.segment_size(), log_end);

        // Verify the bytes of this step. After a read error, skip the rest of the segment.
        let step_end = (start + max_bytes).min(remaining.end).min(segment.end());
        let verified_end = self.scrub_range(&mut verifier, start..step_end, keys.as_mut());
        remaining.start = *verified_end.as_ref().unwrap_or(&segment.end());

        let verified_bytes = verified_end.as_ref().map_or(0, |end| end - start);
        self.log
            .corrupted_ranges
            .count(|totals| totals.scrubbed_bytes += verified_bytes);

        if let (Some(keys), Ok(end)) = (keys, &verified_end) {
            self.check_key_index(keys, start..*end, remaining.is_empty());
        }

        // Save the progress only at the end of a segment or of the pass.
        if remaining.start >= segment.end().min(remaining.end) {
            self.save_scrub_cursor(remaining);
        }
        verified_end
            .map(drop)
            .map_err(|e| StoreError::io("read", &segment.path, e))
    }

    /// Verifies the records that overlap `range`, and returns the end of the last one. Adds their
    /// keys to `keys`.
    fn scrub_range(
        &self,
        verifier: &mut LogVerifier<'_>,
        range: Range<u64>,
        mut keys: Option<&mut ScrubbedKeys>,
    ) -> io::Result<u64> {
        let mut position = range.start;
        while position < range.end {
            if let Some(end) = verifier.item_end(position)? {
                if let Some(keys) = &mut keys
                    && let Some(bytes) = verifier.unverified_record(position)?
                    && let Some(record) = StoredRecord::parse(bytes, false)
                {
                    keys.add(&record);
                }
                position = end;
                continue;
            }

            // The bytes on disk may be corrupted while the page cache still has an intact copy.
            // Drop the cached pages of a corrupted span, so that the other readers and the repair
            // see the corruption too.
            let span = verifier.span_around(position)?;
            if !span.is_intact {
                self.drop_cached_pages(&span.range);
                self.find_corruption(position)?;
            }
            position = span.range.end;
        }
        Ok(position)
    }

    fn drop_cached_pages(&self, range: &Range<u64>) {
        if let Some(segment) = self.log.at(range.start) {
            let start = (range.start - segment.base_offset) / LARGEST_PAGE * LARGEST_PAGE;
            let end = (range.end - segment.base_offset).next_multiple_of(LARGEST_PAGE);
            self.disk.drop_page_cache(&segment.file, start, end - start);
        }
    }

    /// Saves the start of `remaining`, the unverified rest of the current pass, so that the pass
    /// continues there after a restart. If the pass is complete, removes the saved position
    /// instead.
    ///
    /// Errors are ignored. Without an up-to-date position, the next process only repeats some of
    /// the verification.
    fn save_scrub_cursor(&self, remaining: &Range<u64>) {
        let path = self.config.root.join(CURSOR_FILE);
        let _ = if remaining.is_empty() {
            self.disk.remove_file_if_exists(&path)
        } else {
            let text = remaining.start.to_string();
            create_empty(&*self.disk, &path)
                .and_then(|file| write_all_at(&*self.disk, &file, text.as_bytes(), 0))
        };
    }
}

/// Reads any part of a file that was opened for direct I/O.
fn read_direct(disk: &dyn Disk, file: &File, position: u64, out: &mut [u8]) -> io::Result<usize> {
    let skipped_len = position as usize % DIRECT_ALIGNMENT;
    let aligned_len = (skipped_len + out.len()).next_multiple_of(DIRECT_ALIGNMENT);
    let mut storage = vec![0; aligned_len + DIRECT_ALIGNMENT];
    let padding_len = storage.as_ptr().align_offset(DIRECT_ALIGNMENT);
    let aligned = &mut storage[padding_len..][..aligned_len];

    let read_len = disk.read_at(file, aligned, position - skipped_len as u64)?;
    let len = read_len.saturating_sub(skipped_len).min(out.len());
    out[..len].copy_from_slice(&aligned[skipped_len..][..len]);
    Ok(len)
}

//! Functions for replication and Raft: truncating the log, starting it at another position, and
//! reading its raw bytes.

use runtime::descriptors::retry_on_shortage;

use super::*;
use crate::recovery::ignore_disk_full;

/// How long a truncation may wait until the bytes that remain in the log are written.
const TRUNCATION_TIMEOUT: Duration = Duration::from_secs(10);

impl MessageStore {
    /// Truncates the log at `position`, which must be a record boundary. Queues and index are
    /// truncated too, and new offsets are saved.
    ///
    /// # Errors
    ///
    /// If `position` is invalid, pending writes time out, or the store or a file operation fails.
    pub fn truncate_to(&self, position: u64) -> Result<(), StoreError> {
        // First write and sync the bytes that stay in the log, because the ring will be emptied.
        self.write_before_truncation(position)?;
        self.flush_all_written();

        // Load all queues now, so that a lack of file descriptors rejects the truncation before
        // anything has changed. Once the truncation has begun, it has to wait for descriptors
        // instead. Other errors recur below, where the queues are truncated.
        if let Err(error) = self.queues.load_all()
            && error.is_descriptor_shortage()
        {
            return Err(error);
        }

        // Stop all syncing, saving, writing and appending.
        let _flushing = self.flush_lock.lock();
        let mut checkpoint = self.checkpoint.lock();
        let mut writer = self.writer.lock();
        let mut state = self.append_state.lock();

        let end = state.tail_cache_writer.next_phy_offset;
        if position > end || position < self.log.min_offset() {
            return Err(StoreError::Invalid(format!(
                "cannot truncate to {position}: the log holds {}..{end}",
                self.log.min_offset()
            )));
        }
        if let Some(reason) = self.poisoned() {
            return Err(NotWritableReason::Poisoned(reason).into());
        }

        // Write out queues and index. If the disk is full, the data stays in memory.
        ignore_disk_full(self.queues.write_dirty(self.tail_cache.min_offset()))?;
        if let Some(index) = &self.index {
            ignore_disk_full(index.write())?;
        }

        // Tell readers that a truncation begins, and drop the messages that wait for dispatch,
        // except for written ones that stay in the log.
        self.truncation_count.fetch_add(1, Ordering::AcqRel);
        state.messages_to_dispatch.clear();
        writer.dispatch_batch.clear();
        writer
            .messages_awaiting_confirm
            .retain(|message| message.phy_offset < position);

        // Truncate queues and index before the log. After a crash in between, the log is longer
        // than they are, which recovery repairs.
        remove_queue_table(&self.config)?;
        let last_record = match retry_on_shortage(|| self.queues.truncate_to(position)) {
            Ok(last_record) => last_record.unwrap_or(u64::MAX),
            Err(error) if error.is_disk_full() => return Err(error),
            Err(error) => {
                // Only some queues are truncated, so the store must fail. `poison` calls the
                // watermark listeners, which must not run under the append lock.
                drop(state);
                self.poison(format!("truncate: {}", error_chain(&error)));
                return Err(error);
            }
        };
        if let Some(index) = &self.index {
            index.truncate_to(position)?;
        }

        self.flush_state_file.record_truncation(position)?;
        writer.last_record_phy_offset = last_record;
        self.truncate_commit_log(&mut state, position)?;
        // Increment the count again, because a reader that loaded it during the truncation may also
        // have read removed records.
        self.truncation_count.fetch_add(1, Ordering::AcqRel);

        self.reset_saved_offsets(&mut checkpoint, last_record)
    }

    /// Writes the log up to `position`, or waits while another thread does. Returns early if the
    /// store has failed.
    fn write_before_truncation(&self, position: u64) -> Result<(), StoreError> {
        let deadline = runtime::time::now() + TRUNCATION_TIMEOUT;
        while self.written_offset() < position.min(self.appended_offset())
            && self.poisoned().is_none()
        {
            self.drive();
            if runtime::time::now() >= deadline {
                return Err(StoreError::Invalid(format!(
                    "cannot truncate to {position}: the log is written up to {} only",
                    self.written_offset()
                )));
            }
            runtime::thread::yield_now();
        }
        Ok(())
    }

    /// Moves the watermarks back to `position`, and truncates the ring and the log's files there.
    /// The caller holds the flush lock, the writer lock and the append lock.
    fn truncate_commit_log(
        &self,
        state: &mut CommitLogAppendState,
        position: u64,
    ) -> Result<(), StoreError> {
        // Nothing past `position` needs to be written again for the previous process.
        self.previous_run_end_phy_offset
            .fetch_min(position, Ordering::AcqRel);

        for watermark in [
            &self.confirm_offset,
            &self.requested_confirm_offset,
            &self.last_dispatch_limit_phy_offset,
            &self.flushed_offset,
            &self.written_offset,
            &self.appended_offset,
        ] {
            watermark.fetch_min(position, Ordering::AcqRel);
        }
        self.debug_check();

        // `u64::MAX` means that the store does not dispatch from the log, and must be kept.
        if self.reput_from_offset.load(Ordering::Acquire) != u64::MAX {
            self.reput_from_offset.fetch_min(position, Ordering::AcqRel);
        }

        // In a Raft log, remove the entries from the index of frames while their headers can still
        // be read.
        if let Some(frames) = &self.raft_frame_index {
            frames.truncate_to(position, |frame_position| {
                let mut header = Vec::new();
                self.read_log(frame_position, FRAME_HEADER, &mut header)?;
                Ok(RaftFrameHeader::parse(&header))
            })?;
        }

        // Continue with an empty ring at `position`.
        state.tail_cache_writer = self.tail_cache.reset(position);
        state.segment_end_phy_offset =
            position - position % self.log.segment_size() + self.log.segment_size();
        self.preallocated_offset.store(position, Ordering::Relaxed);
        self.ongoing_write_end_phy_offset
            .store(position, Ordering::Relaxed);
        self.log.truncate(position)
    }

    /// Saves new offsets after a truncation, because the old ones may lie past the end of the log.
    fn reset_saved_offsets(
        &self,
        checkpoint: &mut CheckpointWriter,
        last_record_phy_offset: u64,
    ) -> Result<(), StoreError> {
        // The truncation has changed the queues' files, so no part of them is known to be synced
        // any more. That also resets their timestamp (`logics_msg_timestamp`) below.
        checkpoint.dispatch_synced_phy_offset = 0;

        let offsets = &mut checkpoint.recovery_checkpoint;
        offsets.dispatched_phy_offset = self.confirm_offset();
        offsets.queue_manifest_end_phy_offset = self.confirm_offset();
        offsets.dispatch_synced_phy_offset = 0;
        offsets.last_record_phy_offset = last_record_phy_offset;
        offsets.queue_count = self.queues.count_on_disk() as u64;
        offsets.last_indexed_phy_offset = self
            .index
            .as_ref()
            .and_then(IndexService::last_phy)
            .unwrap_or(u64::MAX);
        offsets.checkpoint.logics_msg_timestamp = 0;
        self.update_fingerprints(offsets);

        let path = self.config.root.join("checkpoint");
        checkpoint
            .files
            .write(&checkpoint.recovery_checkpoint)
            .map_err(|e| StoreError::io("write", path, e))
    }

    /// Makes the log of an empty store start at `position`, which must be the start of a segment.
    /// Used by a slave whose master no longer has the beginning of its log.
    ///
    /// # Errors
    ///
    /// If the log is not empty, `position` is not a valid start, or on an I/O error.
    pub fn start_at(&self, position: u64) -> Result<(), StoreError> {
        let _resetting = self.commit_log_reset_lock.lock();
        // Queues that remain from a former log end too early. Load them all, because
        // `set_queue_end_lazily`, which corrects their ends afterwards, trusts unloaded queues.
        self.queues.load_all()?;

        let _flushing = self.flush_lock.lock();
        let _writer = self.writer.lock();
        let mut state = self.append_state.lock();

        let has_content_in_files = self.log.last_end() > self.log.min_offset();
        let ends_at_its_start = state.tail_cache_writer.next_phy_offset == self.log.min_offset();
        if has_content_in_files && !ends_at_its_start {
            return Err(StoreError::Invalid(format!(
                "the log holds {}..{}",
                self.log.min_offset(),
                state.tail_cache_writer.next_phy_offset
            )));
        }
        if !position.is_multiple_of(self.log.segment_size()) {
            return Err(StoreError::Invalid(format!(
                "{position} is not the start of a segment of {} bytes",
                self.log.segment_size()
            )));
        }

        // Tell readers that positions change their meaning. If the log moves back, records that had
        // expired will arrive again, so the queues must forget them.
        self.truncation_count.fetch_add(1, Ordering::AcqRel);
        if position < self.log.min_offset() {
            self.queues.rewind_to(position)?;
        }

        // Replace the log's files with an empty one at `position`.
        self.flush_state_file.begin(position)?;
        self.previous_run_end_phy_offset.store(0, Ordering::Release);
        self.log.clear(position)?;
        // Without a file, the next start would treat the log as missing. If the file cannot be
        // created now, the first write tries again.
        let _ = self.log.ensure(position);
        self.queues.light_queue_index.clear()?;

        // Move all positions, and the ring, to the new start.
        for watermark in [
            &self.confirm_offset,
            &self.requested_confirm_offset,
            &self.last_dispatch_limit_phy_offset,
            &self.flushed_offset,
            &self.written_offset,
            &self.appended_offset,
            &self.preallocated_offset,
            &self.ongoing_write_end_phy_offset,
        ] {
            watermark.store(position, Ordering::Release);
        }
        // A replica that dispatches from its log continues at the new start.
        if self.reput_from_offset.load(Ordering::Acquire) != u64::MAX {
            self.reput_from_offset.store(position, Ordering::Release);
        }
        self.debug_check();

        self.queues.set_obsolete_from(position);
        state.tail_cache_writer = self.tail_cache.reset(position);
        state.segment_end_phy_offset = position + self.log.segment_size();
        state.messages_to_dispatch.clear();
        Ok(())
    }

    /// Appends to `out` up to `max` raw bytes of the log from `position` on, but nothing beyond the
    /// written offset or the end of the segment. Padding is read as zeros. Returns the number of
    /// bytes.
    ///
    /// # Errors
    ///
    /// If `position` is outside the written log, or reading fails.
    pub fn read_range(
        &self,
        position: u64,
        max: usize,
        out: &mut Vec<u8>,
    ) -> Result<usize, StoreError> {
        let written = self.written_offset();
        if position < self.log.min_offset() || position > written {
            return Err(StoreError::Invalid(format!(
                "{position} is not within {}..{written}",
                self.log.min_offset()
            )));
        }

        let segment_end = position - position % self.log.segment_size() + self.log.segment_size();
        let len = (written.min(segment_end) - position).min(max as u64) as usize;
        self.read_log(position, len, out)?;
        Ok(len)
    }

    /// Appends exactly `len` bytes of the log, from `position` on, to `out`. They come from the
    /// ring if it has all of them, and otherwise from a file.
    pub(crate) fn read_log(
        &self,
        position: u64,
        len: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), StoreError> {
        let start = out.len();
        let is_in_ring = self
            .tail_cache
            .cursor()
            .read(position, position + len as u64, |piece| {
                out.extend_from_slice(piece)
            });
        if is_in_ring {
            return Ok(());
        }

        // The ring may have provided a part of the bytes. Replace that part, too.
        out.truncate(start);
        out.resize(start + len, 0);
        let read_len = self
            .log
            .read(position, &mut out[start..])
            .map_err(|e| StoreError::io("read", self.log.dir(), e))?;
        if read_len < len {
            out.truncate(start);
            return Err(StoreError::Invalid(format!(
                "{len} bytes at {position} are not in the log"
            )));
        }
        Ok(())
    }

    /// Prepares a plain log for a group that elects its master. From now on `append` needs
    /// [`MessageStore::open_gate`], and only [`MessageStore::advance_confirm`] makes records
    /// visible.
    pub fn require_gate(&self) {
        self.append_state.lock().accepts_appends_only_as_leader = true;
        self.set_confirm(ConfirmMode::External);
    }

    /// Ensures that records which are appended from now on do not become visible because of an
    /// earlier call of [`MessageStore::advance_confirm`]. Returns the end of the log.
    pub fn hold_confirm(&self) -> u64 {
        let state = self.append_state.lock();
        let end = state.tail_cache_writer.next_phy_offset;
        self.requested_confirm_offset
            .fetch_min(end, Ordering::AcqRel);
        end
    }

    /// The end of the last record that is written completely. May block.
    ///
    /// # Errors
    ///
    /// If the log cannot be read.
    pub fn last_record_end(&self) -> Result<u64, StoreError> {
        let confirm = self.confirm_offset();
        let written = self.written_offset();
        Ok(match self.record_ranges(confirm, written)?.last() {
            None => confirm,
            // The last range is a blank record, which is complete only once the padding up to the
            // end of the segment is written.
            Some(&(start, end)) if end - start == END_FILE_MIN_BLANK => {
                let padded = end.next_multiple_of(self.log.segment_size());
                if padded <= written { padded } else { start }
            }
            Some(&(_, end)) => end,
        })
    }

    /// A counter that is incremented before and after visible records are truncated.
    pub fn truncation_count(&self) -> u64 {
        self.truncation_count.load(Ordering::Acquire)
    }

    /// Start of the first log file that is missing although earlier and later files exist.
    pub fn first_missing(&self) -> Option<u64> {
        self.log
            .missing()
            .first()
            .map(|segment| segment.base_offset)
    }

    /// How the last process that used this store ended.
    pub fn last_shutdown(&self) -> LastShutdown {
        self.last_shutdown
    }

    /// Size of a log file in bytes. Existing files determine it, even if the configuration differs.
    pub fn segment_size(&self) -> u64 {
        self.log.segment_size()
    }

    /// First position that can be read without disk access.
    pub fn oldest_in_memory(&self) -> u64 {
        self.tail_cache.min_offset()
    }

    /// Requests a sync of everything that is written now, also with ASYNC_FLUSH. Does not wait.
    /// Requests at the same time share one sync.
    pub fn request_flush(&self) {
        if self.flushed_offset() < self.written_offset() {
            self.flush_requested.request(&self.signals.flush);
        }
    }

    /// Returns start and end of each complete record in `from..to`, up to the first invalid bytes.
    /// A record must start at `from`. The range of a blank record covers only its first eight
    /// bytes, and the next record then starts in the next segment. Reads from disk, so it may
    /// block.
    ///
    /// # Errors
    ///
    /// If the log cannot be read.
    pub fn record_ranges(&self, from: u64, to: u64) -> Result<Vec<(u64, u64)>, StoreError> {
        const BLOCK: usize = 1 << 20;
        let to = to.min(self.written_offset());
        let segment_size = self.log.segment_size();

        // The log is read in blocks; `block` holds its bytes from `block_start` on.
        let mut ranges = Vec::new();
        let mut position = from;
        let mut block = Vec::new();
        let mut block_start = from;

        // Each record begins with its size and a magic code, which take `END_FILE_MIN_BLANK` bytes.
        while position + END_FILE_MIN_BLANK <= to {
            // Read the next block if the current one lacks the record's size and magic code.
            if position < block_start
                || position + END_FILE_MIN_BLANK > block_start + block.len() as u64
            {
                block.clear();
                block_start = position;
                let segment_end = position - position % segment_size + segment_size;
                let len = (to.min(segment_end) - position).min(BLOCK as u64) as usize;
                self.read_log(position, len, &mut block)?;
            }

            let segment_rest = segment_size - position % segment_size;
            match record::peek(&block[(position - block_start) as usize..]) {
                PeekResult::Blank { size } if size as u64 == segment_rest => {
                    ranges.push((position, position + END_FILE_MIN_BLANK));
                    position += segment_rest;
                }
                PeekResult::Record { size } if size as u64 <= segment_rest => {
                    if position + size as u64 > to {
                        break;
                    }
                    ranges.push((position, position + size as u64));
                    position += size as u64;
                }
                _ => break,
            }
        }
        Ok(ranges)
    }
}

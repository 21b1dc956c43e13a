//! Functions for replication and Raft: truncating the log, starting it at another position, and
//! reading its raw bytes.

use runtime::descriptors::retry_on_shortage;

use super::*;
use crate::recovery::ignore_disk_full;

/// Before the log is truncated, the part that remains must be written to the log files. This is how
/// long a truncation waits for that write.
const TRUNCATION_TIMEOUT: Duration = Duration::from_secs(10);

impl MessageStore {
    /// Truncates the log at `position`, which must be a record boundary. Also truncates the consume
    /// queues and the index, and saves a new recovery checkpoint.
    ///
    /// Once the truncation has begun, it waits for a failing disk instead of stopping halfway. It
    /// stops early only after an error that is not retried, such as a failed sync, or after
    /// [`Self::stop_waiting_for_disk`].
    ///
    /// # Errors
    ///
    /// If `position` is invalid, pending writes time out, or the store or a file operation fails.
    pub fn truncate_to(&self, position: u64) -> Result<(), StoreError> {
        // Phase 1: prepare. Nothing is removed yet, so it is safe to return an error.
        self.prepare_truncation(position)?;

        // Stop all syncing, saving, writing and appending.
        let _flushing = self.flush_lock.lock();
        let mut checkpoint = self.checkpoint.lock();
        let mut writer = self.writer.lock();
        let mut append_state = self.append_state.lock();

        let log_end = append_state.tail_cache_writer.next_phy_offset;
        if position > log_end || position < self.log.min_offset() {
            return Err(StoreError::Invalid(format!(
                "cannot truncate to {position}: the log holds {}..{log_end}",
                self.log.min_offset()
            )));
        }
        if let Some(reason) = self.poisoned() {
            return Err(NotWritableReason::Poisoned(reason).into());
        }

        // The new checkpoint depends on whether all entries have reached their files.
        let are_entries_written = self.write_queues_and_index()?;

        // Record that the log will be written again from `position` on, so that a restart does not
        // assume that the new records there are synced.
        self.flush_state_file.record_truncation(position)?;

        // Phase 2: truncate the queues and the index. This is the point of no return. They come
        // before the log, because a crash in between then leaves only records that the queues and
        // the index lack, which recovery repairs.
        //
        // While `_retrying` lives, a file operation that fails with a device error is repeated
        // until it succeeds. The error paths below are for the errors that are not retried, such as
        // a full disk or a failed sync.
        let _retrying = self.monitored_disk.retry_on(RetriedErrors::Device);

        // Increment `truncation_count`, by which readers detect that their data may be stale.
        self.truncation_count.fetch_add(1, Ordering::AcqRel);

        // Drop the messages that wait to be added to their queues (*dispatched*). Messages that
        // wait for confirmation are dropped only if the truncation removes their records.
        append_state.messages_to_dispatch.clear();
        writer.dispatch_batch.clear();
        writer
            .messages_awaiting_confirm
            .retain(|message| message.phy_offset < position);

        // The *queue table* is a file that records each queue's range of offsets. Remove it before
        // the queues shrink. Otherwise the next start would find the queues shorter than recorded,
        // and conclude that data was lost.
        self.remove_queue_table_until_sync(&mut checkpoint)?;

        let last_record_position = match retry_on_shortage(|| self.queues.truncate_to(position)) {
            // `u64::MAX` means that no queue points to any record.
            Ok(last_record_position) => last_record_position.unwrap_or(u64::MAX),
            Err(error) if error.is_disk_full() => return Err(error),
            Err(error) => {
                // Only some queues are truncated, so mark the store as failed (poisoned). `poison`
                // calls listeners, which must not run under the append lock.
                drop(append_state);
                self.poison(format!("truncate: {}", error_chain(&error)));
                return Err(error);
            }
        };
        if let Some(index) = &self.index {
            index.truncate_to(position)?;
        }

        writer.last_record_phy_offset = last_record_position;

        // Phase 3: truncate the log, and save the checkpoint. If truncating the log fails, the
        // store fails. So from here on, a full disk and a lack of file descriptors are retried too.
        let _retrying_all = self.monitored_disk.retry_on(RetriedErrors::AllTemporary);
        if let Err(error) = self.truncate_commit_log(&mut append_state, position) {
            drop(append_state);
            self.truncation_failed(&error);
            return Err(error);
        }

        // Increment `truncation_count` again, because a reader that started during the truncation
        // may also have read removed records.
        self.truncation_count.fetch_add(1, Ordering::AcqRel);

        self.reset_recovery_checkpoint(&mut checkpoint, last_record_position, are_entries_written)
    }

    /// Does the part of a truncation that precedes taking its locks: syncs the log, loads all
    /// queues, and checks the key index.
    fn prepare_truncation(&self, position: u64) -> Result<(), StoreError> {
        // Write and sync the bytes that stay in the log. Some of them may be only in the tail
        // cache, which the truncation empties.
        self.write_before_truncation(position)?;
        self.flush_all_written();

        // Loading a queue needs file descriptors. The truncation would have to wait for free
        // descriptors with all locks held. Therefore load all queues now, while a temporary error
        // can simply be returned. Any other error is ignored here, because it occurs again when the
        // queues are truncated.
        if let Err(error) = self.queues.prepare_truncation(position)
            && (error.is_descriptor_shortage() || error.is_device_error())
        {
            return Err(error);
        }

        match &self.index {
            Some(index) => index.prepare_truncation(position),
            None => Ok(()),
        }
    }

    /// Writes the entries of the queues and the index that are only in memory. Returns false if the
    /// disk is full, in which case entries stay in memory.
    fn write_queues_and_index(&self) -> Result<bool, StoreError> {
        let queues_result = self.queues.write_dirty(self.tail_cache.min_offset());
        let index_result = self.index.as_ref().map_or(Ok(()), IndexService::write);
        let are_entries_written = queues_result.is_ok() && index_result.is_ok();
        ignore_disk_full(queues_result)?;
        ignore_disk_full(index_result)?;
        Ok(are_entries_written)
    }

    /// Stops the current truncation and all later ones from waiting for a failing disk. They give
    /// up at the next error, and the store then fails. Call this before joining a thread that may
    /// truncate the log.
    pub fn stop_waiting_for_disk(&self) {
        self.monitored_disk.stop_retrying();
    }

    /// Fails the store after a truncation has left removed records in the log's files. Otherwise
    /// new records could be written in front of the leftover records, and a recovery could mistake
    /// the leftovers for the rest of the log.
    pub(super) fn truncation_failed(&self, error: &StoreError) {
        self.poison(format!("truncate: {}", error_chain(error)));
    }

    /// Writes the log up to `position`, or waits while another thread writes it. Returns early if
    /// the store has failed.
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

    /// Truncates the log at `position`: first its state in memory, and then its files. The state in
    /// memory consists of the watermarks (how far the log is written, flushed and so on) and the
    /// tail cache (the newest bytes of the log).
    ///
    /// The caller holds the flush lock, the writer lock and the append lock.
    fn truncate_commit_log(
        &self,
        append_state: &mut CommitLogAppendState,
        position: u64,
    ) -> Result<(), StoreError> {
        // The broker's previous run may have left unsynced data that ends at
        // `previous_run_end_phy_offset`. The next sync writes that data again. Lower the offset, so
        // that the sync does not write the truncated part.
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
        self.debug_check_watermarks();

        // A replica reads records back from the log to add them to their queues (*dispatch*).
        // `reput_from_offset` is where it reads next, so that offset must not lie past the new end.
        if self.is_dispatching_from_log() {
            self.reput_from_offset.fetch_min(position, Ordering::AcqRel);
        }

        // A Raft log has an index of its entries (*frames*). Truncating that index reads frame
        // headers from the log, so truncate the index before the log.
        if let Some(frames) = &self.raft_frame_index {
            frames.truncate_to(position, |frame_position| {
                let mut header = Vec::new();
                self.read_log(frame_position, FRAME_HEADER, &mut header)?;
                Ok(RaftFrameHeader::parse(&header))
            })?;
        }

        // Continue appending at `position`, with an empty tail cache.
        append_state.tail_cache_writer = self.tail_cache.reset(position);
        append_state.segment_end_phy_offset =
            position - position % self.log.segment_size() + self.log.segment_size();
        self.preallocated_offset.store(position, Ordering::Relaxed);
        self.ongoing_write_end_phy_offset
            .store(position, Ordering::Relaxed);
        self.log.truncate(position)
    }

    /// Saves a new recovery checkpoint after a truncation. The checkpoint tells the next start how
    /// much of the log is already in the consume queues and the index. The old checkpoint must be
    /// replaced because its offsets may lie past the new end of the log.
    fn reset_recovery_checkpoint(
        &self,
        checkpoint_writer: &mut CheckpointWriter,
        last_record_phy_offset: u64,
        are_entries_written: bool,
    ) -> Result<(), StoreError> {
        // The truncation has changed the consume queue files, so no part of them is known to be
        // synced any more. So reset the three values that say how far these files are synced: the
        // offset in `checkpoint_writer`, the same offset in the checkpoint, and the timestamp that
        // Apache's broker reads instead.
        checkpoint_writer.dispatch_synced_phy_offset = 0;
        let recovery_checkpoint = &mut checkpoint_writer.recovery_checkpoint;
        recovery_checkpoint.dispatch_synced_phy_offset = 0;
        recovery_checkpoint.apache_checkpoint.logics_msg_timestamp = 0;

        // Describe the queues and the index as they are now. If some of their entries are only in
        // memory, make the next start replay the whole log. `u64::MAX` stands for no record.
        let (dispatched_phy_offset, last_record_phy_offset) = if are_entries_written {
            (self.confirm_offset(), last_record_phy_offset)
        } else {
            (self.log.min_offset(), u64::MAX)
        };
        recovery_checkpoint.dispatched_phy_offset = dispatched_phy_offset;
        recovery_checkpoint.queue_table_end_phy_offset = dispatched_phy_offset;
        recovery_checkpoint.last_record_phy_offset = last_record_phy_offset;
        recovery_checkpoint.queue_count = self.queues.count_on_disk() as u64;
        recovery_checkpoint.last_indexed_phy_offset = self
            .index
            .as_ref()
            .and_then(IndexService::last_phy)
            .unwrap_or(u64::MAX);
        self.update_fingerprints(recovery_checkpoint);

        // Sync the files. Otherwise a power cut could bring back the old checkpoint, which would
        // claim that the records written after the truncation were on disk.
        let path = self.config.root.join("checkpoint");
        let files = &checkpoint_writer.files;
        files
            .write(&checkpoint_writer.recovery_checkpoint)
            .and_then(|()| files.sync())
            .map_err(|e| StoreError::io("write", path, e))
    }

    /// Makes the log of an empty store start at `position`, which must be the start of a segment. A
    /// slave uses this function if the beginning of its master's log has already been deleted.
    ///
    /// # Errors
    ///
    /// If the log is not empty, `position` is not a valid start, or on an I/O error.
    pub fn start_at(&self, position: u64) -> Result<(), StoreError> {
        // Keep the background threads from creating or deleting segments meanwhile.
        let _resetting = self.commit_log_reset_lock.lock();

        // The queues may still have outdated end offsets from a log that this store had earlier
        // (the *former log*). After this call, the slave corrects these offsets with
        // `set_queue_end_lazily`. That function skips queues that are not loaded, so load all
        // queues now.
        self.queues.load_all()?;

        // Stop all syncing, writing and appending.
        let _flushing = self.flush_lock.lock();
        let _writer = self.writer.lock();
        let mut append_state = self.append_state.lock();

        // Fail unless the log is empty. The log has records if it has files and its append position
        // is past its start.
        let has_segment_files = self.log.last_end() > self.log.min_offset();
        let has_records = append_state.tail_cache_writer.next_phy_offset != self.log.min_offset();
        if has_segment_files && has_records {
            return Err(StoreError::Invalid(format!(
                "the log holds {}..{}",
                self.log.min_offset(),
                append_state.tail_cache_writer.next_phy_offset
            )));
        }
        if !position.is_multiple_of(self.log.segment_size()) {
            return Err(StoreError::Invalid(format!(
                "{position} is not the start of a segment of {} bytes",
                self.log.segment_size()
            )));
        }

        self.flush_state_file.record_truncation(position)?;

        // Increment `truncation_count`, by which readers detect that their log positions may be
        // stale.
        self.truncation_count.fetch_add(1, Ordering::AcqRel);

        // If the log will start earlier than it does now, the master will send records again that
        // this store has already had and deleted. The queues must forget these records first. That
        // must not stop halfway, so device errors are retried while `_retrying` lives.
        if position < self.log.min_offset() {
            let _retrying = self.monitored_disk.retry_on(RetriedErrors::Device);
            self.queues.rewind_to(position)?;
        }

        self.replace_log_files(position)?;
        self.move_watermarks_to(position);

        // Queue entries that point to `position` or beyond belong to the former log. They are
        // removed when their queue is loaded.
        self.queues.set_obsolete_from(position);

        // Continue appending at the new start, with an empty tail cache.
        append_state.tail_cache_writer = self.tail_cache.reset(position);
        append_state.segment_end_phy_offset = position + self.log.segment_size();
        append_state.messages_to_dispatch.clear();
        Ok(())
    }

    /// Replaces the log's files with an empty one at `position`, and clears the index of the light
    /// queues.
    fn replace_log_files(&self, position: u64) -> Result<(), StoreError> {
        // A half-replaced log would be unusable, so all temporary errors are retried while
        // `_retrying` lives.
        let _retrying = self.monitored_disk.retry_on(RetriedErrors::AllTemporary);

        // Nothing remains to be flushed, neither from this process nor from the broker's previous
        // run.
        self.flush_state_file.record_start(position)?;
        self.flush_state_file.record_deletion(position);
        self.previous_run_end_phy_offset.store(0, Ordering::Release);

        self.log.clear(position)?;
        // Create the first file now, because a broker that restarts without any file would treat
        // the log as missing. If the file cannot be created now, the first write tries again.
        let _ = self.log.ensure(position);
        self.queues.light_queue_index.clear()?;
        Ok(())
    }

    /// Moves all *watermarks* to `position`. These are the positions that say how far the log is
    /// written, flushed and so on.
    fn move_watermarks_to(&self, position: u64) {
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
        if self.is_dispatching_from_log() {
            self.reput_from_offset.store(position, Ordering::Release);
        }
        self.debug_check_watermarks();
    }

    /// Appends up to `max` raw bytes of the log to `out`, starting at `position`. Stops at the
    /// written offset and at the end of the segment. Padding is read as zeros. Returns the number
    /// of bytes appended.
    ///
    /// The bytes are not verified. See [`Self::verify`].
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

    /// Appends exactly `len` bytes of the log, from `position` on, to `out`. The bytes come from
    /// the tail cache if it has all of them, and otherwise from the log's files.
    pub(crate) fn read_log(
        &self,
        position: u64,
        len: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), StoreError> {
        let original_len = out.len();
        let is_in_tail_cache =
            self.tail_cache
                .cursor()
                .read(position, position + len as u64, |piece| {
                    out.extend_from_slice(piece)
                });
        if is_in_tail_cache {
            return Ok(());
        }

        // The tail cache may have appended some of the bytes before it failed. Discard them, and
        // read the whole range from the files.
        out.truncate(original_len);
        out.resize(original_len + len, 0);
        let read_len = self
            .log
            .read(position, &mut out[original_len..])
            .map_err(|e| StoreError::io("read", self.log.dir(), e))?;
        if read_len < len {
            out.truncate(original_len);
            return Err(StoreError::Invalid(format!(
                "{len} bytes at {position} are not in the log"
            )));
        }
        Ok(())
    }

    /// Prepares a log without Raft frames for use in a group that elects its master. From now on,
    /// `append` succeeds only after a call of [`MessageStore::open_gate`], and records become
    /// visible only through [`MessageStore::advance_confirm`].
    pub fn require_leadership_for_appends(&self) {
        self.append_state.lock().accepts_appends_only_as_leader = true;
        self.set_confirm(ConfirmMode::External);
    }

    /// Lowers the requested confirm offset to the current end of the log, and returns that end. An
    /// earlier call of [`MessageStore::advance_confirm`] may have requested a higher offset.
    /// Without the cap, that request would also make future records visible.
    pub fn cap_confirm_at_log_end(&self) -> u64 {
        let state = self.append_state.lock();
        let end = state.tail_cache_writer.next_phy_offset;
        self.requested_confirm_offset
            .fetch_min(end, Ordering::AcqRel);
        end
    }

    /// Returns the log position at which the last completely written record ends. May block.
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

    /// Returns a counter that is incremented twice for each truncation of visible records: once
    /// before the truncation, and once after it.
    pub fn truncation_count(&self) -> u64 {
        self.truncation_count.load(Ordering::Acquire)
    }

    /// Returns the start position of the first gap in the log. A gap is a missing log file after one
    /// that exists.
    pub fn first_missing(&self) -> Option<u64> {
        let first_file = self.log.first_file()?;
        self.log
            .missing()
            .iter()
            .map(|segment| segment.base_offset)
            .find(|start| *start > first_file.base_offset)
    }

    /// Whether `position` lies in a log file that is missing but has not expired.
    pub fn is_file_missing(&self, position: u64) -> bool {
        self.log.is_lost(position)
    }

    /// How the last process that used this store ended.
    pub fn last_shutdown(&self) -> LastShutdown {
        self.last_shutdown
    }

    /// The size of a log file in bytes. If the store already has log files, their size applies,
    /// even if a different size is configured.
    pub fn segment_size(&self) -> u64 {
        self.log.segment_size()
    }

    /// First position that can be read without disk access.
    pub fn oldest_in_memory(&self) -> u64 {
        self.tail_cache.min_offset()
    }

    /// Requests a sync of everything that has been written so far, even with ASYNC_FLUSH. Does not
    /// wait for the sync. Concurrent requests share one sync.
    pub fn request_flush(&self) {
        if self.flushed_offset() < self.written_offset() {
            self.flush_requested.request(&self.signals.flush);
        }
    }

    /// Returns the start and end position of each complete record in `from..to`. A record must
    /// start at `from`. The scan stops at the first invalid bytes. Reads from disk, so it may
    /// block.
    ///
    /// A blank record pads the rest of a segment. Its returned range covers only its first eight
    /// bytes, and the next record starts in the next segment.
    ///
    /// # Errors
    ///
    /// If the log cannot be read.
    pub fn record_ranges(&self, from: u64, to: u64) -> Result<Vec<(u64, u64)>, StoreError> {
        const BLOCK: usize = 1 << 20;
        /// The length of the size and the magic code with which each record begins. A blank record
        /// consists of only these two fields.
        const RECORD_PREFIX_LEN: u64 = END_FILE_MIN_BLANK;

        let to = to.min(self.written_offset());
        let segment_size = self.log.segment_size();

        // The log is read in blocks; `block` holds its bytes from `block_start` on.
        let mut ranges = Vec::new();
        let mut position = from;
        let mut block = Vec::new();
        let mut block_start = from;

        while position + RECORD_PREFIX_LEN <= to {
            // Read a new block if the current block lacks the record's size and magic code.
            let block_end = block_start + block.len() as u64;
            if position < block_start || position + RECORD_PREFIX_LEN > block_end {
                block.clear();
                block_start = position;
                let segment_end = position - position % segment_size + segment_size;
                let len = (to.min(segment_end) - position).min(BLOCK as u64) as usize;
                self.read_log(position, len, &mut block)?;
            }

            let bytes_left_in_segment = segment_size - position % segment_size;
            match record::peek(&block[(position - block_start) as usize..]) {
                PeekResult::Blank { size } if size as u64 == bytes_left_in_segment => {
                    ranges.push((position, position + RECORD_PREFIX_LEN));
                    position += bytes_left_in_segment;
                }
                PeekResult::Record { size } if size as u64 <= bytes_left_in_segment => {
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

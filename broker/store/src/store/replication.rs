//! Functions for replication and Raft: cutting the log, starting it at another position, and
//! reading its raw bytes.

use runtime::descriptors::retry_on_shortage;

use super::*;
use crate::recovery::ignore_disk_full;

/// How long cutting the log may wait until the bytes before the cut are written.
const TRUNCATION_TIMEOUT: Duration = Duration::from_secs(10);

impl MessageStore {
    /// Cuts the log at `position`, which must be the border of a record. Queues and index are cut
    /// too.
    ///
    /// # Errors
    ///
    /// If `position` is invalid, pending writes time out, or the store or a file operation fails.
    pub fn truncate_to(&self, position: u64) -> Result<(), StoreError> {
        // The remaining bytes must be in the files, because the ring will be emptied.
        let until = runtime::time::now() + TRUNCATION_TIMEOUT;
        while self.written_offset() < position.min(self.appended_offset())
            && self.poisoned().is_none()
        {
            self.drive();
            if runtime::time::now() >= until {
                return Err(StoreError::Invalid(format!(
                    "cannot truncate to {position}: the log is written up to {} only",
                    self.written_offset()
                )));
            }
            runtime::thread::yield_now();
        }
        self.flush_all_written();
        // A lack of descriptors refuses the cut before it begins. Once it has begun, it waits.
        if let Err(error) = self.queues.load_all()
            && error.is_descriptor_shortage()
        {
            return Err(error);
        }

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
        // If the disk is full, the data stays in memory.
        ignore_disk_full(self.queues.write_dirty(self.tail_cache.min_offset()))?;
        if let Some(index) = &self.index {
            ignore_disk_full(index.write())?;
        }
        self.truncation_count.fetch_add(1, Ordering::AcqRel);
        state.messages_to_dispatch.clear();
        writer.dispatch_batch.clear();
        writer
            .messages_awaiting_confirm
            .retain(|a| a.phy_offset < position);
        // Cut queues and index before the log. After a crash in between, the log is longer than
        // they are, which recovery repairs.
        remove_queue_table(&self.config)?;
        let last_phy = match retry_on_shortage(|| self.queues.truncate_to(position)) {
            Ok(last_phy) => last_phy.unwrap_or(u64::MAX),
            Err(error) if error.is_disk_full() => return Err(error),
            Err(error) => {
                // Only some queues are cut. Watermark listeners must not run under the append lock.
                drop(state);
                self.poison(format!("truncate: {}", error_chain(&error)));
                return Err(error);
            }
        };
        if let Some(index) = &self.index {
            index.truncate_to(position)?;
        }
        self.flush_state_file.record_truncation(position)?;
        self.previous_run_end_phy_offset
            .fetch_min(position, Ordering::AcqRel);
        for mark in [
            &self.confirm_offset,
            &self.requested_confirm_offset,
            &self.last_dispatch_limit_phy_offset,
            &self.flushed_offset,
            &self.written_offset,
            &self.appended_offset,
        ] {
            mark.fetch_min(position, Ordering::AcqRel);
        }
        self.debug_check();
        if self.reput_from_offset.load(Ordering::Acquire) != u64::MAX {
            self.reput_from_offset.fetch_min(position, Ordering::AcqRel);
        }
        writer.last_record_phy_offset = last_phy;
        if let Some(frames) = &self.raft_frame_index {
            frames.truncate_to(position, |at| {
                let mut header = Vec::new();
                self.read_log(at, FRAME_HEADER, &mut header)?;
                Ok(RaftFrameHeader::parse(&header))
            })?;
        }
        state.tail_cache_writer = self.tail_cache.reset(position);
        state.segment_end_phy_offset =
            position - position % self.log.segment_size() + self.log.segment_size();
        self.preallocated_offset.store(position, Ordering::Relaxed);
        self.ongoing_write_end_phy_offset
            .store(position, Ordering::Relaxed);
        self.log.truncate(position)?;
        // Whoever has read the count during the cut may also have read what was cut off.
        self.truncation_count.fetch_add(1, Ordering::AcqRel);
        // Reset the saved offsets, because they may be beyond `position`.
        checkpoint.recovery_checkpoint.dispatched_phy_offset = self.confirm_offset();
        checkpoint.recovery_checkpoint.queue_manifest_end_phy_offset = self.confirm_offset();
        checkpoint.recovery_checkpoint.dispatch_synced_phy_offset = 0;
        checkpoint.dispatch_synced_phy_offset = 0;
        checkpoint.recovery_checkpoint.last_record_phy_offset = last_phy;
        checkpoint.recovery_checkpoint.queue_count = self.queues.count_on_disk() as u64;
        checkpoint.recovery_checkpoint.last_indexed_phy_offset = self
            .index
            .as_ref()
            .and_then(IndexService::last_phy)
            .unwrap_or(u64::MAX);
        self.update_fingerprints(&mut checkpoint.recovery_checkpoint);
        let path = self.config.root.join("checkpoint");
        checkpoint
            .recovery_checkpoint
            .checkpoint
            .logics_msg_timestamp = 0;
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
        // Queues of a former log end too early. Only those that are loaded get their end corrected.
        self.queues.load_all()?;
        let _flushing = self.flush_lock.lock();
        let _writer = self.writer.lock();
        let mut state = self.append_state.lock();
        if self.log.last_end() > self.log.min_offset()
            && state.tail_cache_writer.next_phy_offset != self.log.min_offset()
        {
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
        self.truncation_count.fetch_add(1, Ordering::AcqRel);
        if position < self.log.min_offset() {
            self.queues.rewind_to(position)?;
        }
        self.flush_state_file.begin(position)?;
        self.previous_run_end_phy_offset.store(0, Ordering::Release);
        self.log.clear(position)?;
        // Without a file, the next start would take the log for missing. If it cannot be created
        // now, the first write tries again.
        let _ = self.log.ensure(position);
        self.queues.light_queue_index.clear()?;
        for mark in [
            &self.confirm_offset,
            &self.requested_confirm_offset,
            &self.last_dispatch_limit_phy_offset,
            &self.flushed_offset,
            &self.written_offset,
            &self.appended_offset,
            &self.preallocated_offset,
            &self.ongoing_write_end_phy_offset,
        ] {
            mark.store(position, Ordering::Release);
        }
        // The log was received earlier and then removed.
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

    /// Reads raw bytes from `position` up to `written`, but not beyond the end of the segment.
    /// Padding is read as zeros. Returns how many bytes were appended to `out`.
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

    /// Reads exactly `len` bytes from the ring or from a file.
    pub(crate) fn read_log(
        &self,
        position: u64,
        len: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), StoreError> {
        let start = out.len();
        if self
            .tail_cache
            .cursor()
            .read(position, position + len as u64, |piece| {
                out.extend_from_slice(piece)
            })
        {
            return Ok(());
        }
        out.truncate(start);
        out.resize(start + len, 0);
        let n = self
            .log
            .read(position, &mut out[start..])
            .map_err(|e| StoreError::io("read", self.log.dir(), e))?;
        if n < len {
            out.truncate(start);
            return Err(StoreError::Invalid(format!(
                "{len} bytes at {position} are not in the log"
            )));
        }
        Ok(())
    }

    /// For a plain log whose group elects its master. From now on `append` needs
    /// [`MessageStore::open_gate`], and only [`MessageStore::advance_confirm`] makes records
    /// visible.
    pub fn require_gate(&self) {
        self.append_state.lock().accepts_appends_only_as_leader = true;
        self.set_confirm(ConfirmOffsetAdvanceMode::External);
    }

    /// Takes back [`MessageStore::advance_confirm`] for all that is appended from now on. Returns
    /// the end of the log.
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
            // A blank record is complete with its padding.
            Some(&(start, end)) if end - start == END_FILE_MIN_BLANK => {
                let padded = end.next_multiple_of(self.log.segment_size());
                if padded <= written { padded } else { start }
            }
            Some(&(_, end)) => end,
        })
    }

    /// A number that grows before and after visible records are cut off.
    pub fn truncation_count(&self) -> u64 {
        self.truncation_count.load(Ordering::Acquire)
    }

    /// Start of the first missing file between two others.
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

    /// Returns start and end of each record in `from..to`. A record must start at `from`. A blank
    /// record counts with its first eight bytes, and the next record then starts in the next
    /// segment. Reads from disk, so it may block.
    ///
    /// # Errors
    ///
    /// If the log cannot be read.
    pub fn record_ranges(&self, from: u64, to: u64) -> Result<Vec<(u64, u64)>, StoreError> {
        const BLOCK: usize = 1 << 20;
        let to = to.min(self.written_offset());
        let size = self.log.segment_size();
        let mut places = Vec::new();
        let mut at = from;
        let mut block = Vec::new();
        let mut block_at = from;
        while at + END_FILE_MIN_BLANK <= to {
            if at < block_at || at + END_FILE_MIN_BLANK > block_at + block.len() as u64 {
                block.clear();
                block_at = at;
                let segment_end = at - at % size + size;
                let len = (to.min(segment_end) - at).min(BLOCK as u64) as usize;
                self.read_log(at, len, &mut block)?;
            }
            let rest = size - at % size;
            match record::peek(&block[(at - block_at) as usize..]) {
                CommitLogRecordKindAndSize::Blank { size } if size as u64 == rest => {
                    places.push((at, at + END_FILE_MIN_BLANK));
                    at += rest;
                }
                CommitLogRecordKindAndSize::Record { size } if size as u64 <= rest => {
                    if at + size as u64 > to {
                        break;
                    }
                    places.push((at, at + size as u64));
                    at += size as u64;
                }
                _ => break,
            }
        }
        Ok(places)
    }
}

//! Functions for the Raft log of a dledger group. Each entry of the log is a frame.
//!
//! The leader creates entries with [`MessageStore::append`]. That is allowed only while the *gate*,
//! a switch in the store, is open. The messages of these entries go directly to the queues and the
//! index.
//!
//! All other entries arrive as complete frames, through [`MessageStore::append_entry`] and
//! [`MessageStore::append_received`]. Their messages are read back from the log after the entries
//! are committed, as on a slave.

use super::corruption::VerifyCursor;
use super::*;

/// Returns the position at which a new frame of `frame_len` bytes will start. That is the end of
/// the log, unless the current segment has no room for the frame and a blank record. The frame then
/// starts the next segment.
#[inline]
fn next_frame_position(state: &CommitLogAppendState, frame_len: u64) -> u64 {
    let end = state.tail_cache_writer.next_phy_offset;
    if frame_len + END_FILE_MIN_BLANK <= state.segment_end_phy_offset - end {
        end
    } else {
        state.segment_end_phy_offset
    }
}

impl MessageStore {
    fn frame_index(&self) -> Result<&RaftFramePositionIndex, StoreError> {
        self.raft_frame_index
            .as_ref()
            .ok_or_else(|| StoreError::Invalid("this log has no frames".to_owned()))
    }

    /// The header of the frame that starts at `position`, if there is one.
    pub(crate) fn header_at(&self, position: u64) -> Result<Option<RaftFrameHeader>, StoreError> {
        let mut header = Vec::with_capacity(FRAME_HEADER);
        self.read_log(position, FRAME_HEADER, &mut header)?;
        Ok(RaftFrameHeader::parse(&header).filter(|f| f.phy_offset == position))
    }

    /// Reads the frame header at a position at which a frame must start. If there is no valid
    /// header, checks the log for corruption there, so that the header can be repaired.
    fn expected_header_at(&self, position: u64) -> Result<Option<RaftFrameHeader>, StoreError> {
        let header = self.header_at(position)?;
        if header.is_none() {
            self.is_record_lost(position)?;
        }
        Ok(header)
    }

    /// Index and term of the last entry.
    pub fn last_entry(&self) -> RaftEntryId {
        self.raft_frame_index
            .as_ref()
            .map_or(RaftEntryId::default(), RaftFramePositionIndex::last)
    }

    /// Index and term of the last compacted entry, which directly precedes the first entry in the
    /// log.
    pub fn compacted_entry(&self) -> RaftEntryId {
        self.log_start().0
    }

    /// Returns the index and term of the last compacted entry, and the position of the first entry
    /// that is still in the log.
    ///
    /// Both values are read atomically, even while retention deletes a file. This matters because
    /// another member may begin its own log with these values. If the entry and the position did
    /// not belong together, that member would wait for entries at positions that do not exist.
    pub fn log_start(&self) -> (RaftEntryId, u64) {
        self.raft_frame_index
            .as_ref()
            .map(RaftFramePositionIndex::start)
            .unwrap_or_else(|| (RaftEntryId::default(), self.log.min_offset()))
    }

    /// Returns the frame of an entry, or `None` if the entry is not in the log.
    ///
    /// # Errors
    ///
    /// If the store has no Raft log or a frame header cannot be read.
    pub fn frame(&self, index: u64) -> Result<Option<RaftFrameHeader>, StoreError> {
        self.frame_index()?
            .frame(index, |at| self.expected_header_at(at))
    }

    /// Returns the term of an entry. This also works for the last compacted entry, which directly
    /// precedes the first entry in the log.
    ///
    /// # Errors
    ///
    /// If the store has no Raft log or a frame header cannot be read.
    pub fn entry_term(&self, index: u64) -> Result<Option<u64>, StoreError> {
        self.frame_index()?
            .term(index, |at| self.expected_header_at(at))
    }

    /// Returns the end position of an entry. For the last compacted entry, which directly precedes
    /// the first entry in the log, this is the start of the log.
    ///
    /// # Errors
    ///
    /// If the store has no Raft log or a frame header cannot be read.
    pub fn entry_end(&self, index: u64) -> Result<Option<u64>, StoreError> {
        let (compacted_entry, start) = self.log_start();
        if index == compacted_entry.index {
            return Ok(Some(start));
        }
        Ok(self.frame(index)?.map(|f| f.end()))
    }

    /// Appends header and body of a frame to `out`.
    ///
    /// # Errors
    ///
    /// If the frame is outside the log, unreadable or damaged.
    pub fn read_frame(&self, frame: &RaftFrameHeader, out: &mut Vec<u8>) -> Result<(), StoreError> {
        if frame.end() > self.appended_offset() {
            return Err(StoreError::Invalid(format!(
                "entry {} is past the end of the log",
                frame.index
            )));
        }

        let start = out.len();
        self.read_log(frame.phy_offset, frame.frame_len as usize, out)?;
        let is_intact = if frame.phy_offset >= self.oldest_in_memory() {
            RaftFrameHeader::parse(&out[start..]) == Some(*frame)
        } else {
            frame.verify(&out[start..])
        };
        if is_intact {
            return Ok(());
        }

        out.truncate(start);

        // If the frame is corrupted, `verify` adds it to the ranges that await repair.
        self.verify(frame.phy_offset..frame.end(), &mut VerifyCursor::default())?;
        Err(StoreError::Damaged(format!(
            "entry {} is damaged, or is not at its position in the log",
            frame.index
        )))
    }

    /// Opens the gate, so that `append` is allowed and creates entries of this term.
    ///
    /// Before the call, all existing entries must be committed, and their messages must be in the
    /// queues. The reason is that a new message gets the offset after the last message in its
    /// queue.
    ///
    /// # Errors
    ///
    /// If the store is unwritable or has no gate, `term` is stale, or entries are pending.
    pub fn open_gate(&self, term: u64) -> Result<(), PutError> {
        self.check_writable(AppendPriority::Essential, || 0)?;
        let mut state = self.append_state.lock();
        if !state.accepts_appends_only_as_leader || term < self.last_entry().term {
            return Err(PutError::NotLeader);
        }
        if self.confirm_offset() < state.tail_cache_writer.next_phy_offset {
            return Err(PutError::Busy(
                "messages of earlier leaders are not in their queues yet",
            ));
        }

        self.reput_from_offset.store(u64::MAX, Ordering::Release);
        state.leader_term = Some(term);
        Ok(())
    }

    /// Closes the gate, so that `append` is refused. Returns the last entry of the log. That entry
    /// stays the last one until the caller itself adds another.
    pub fn close_gate(&self) -> RaftEntryId {
        let mut state = self.append_state.lock();
        state.leader_term = None;
        self.last_entry()
    }

    /// Waits until a frame that the [`RaftFrameAppendHook`] has accepted is completely appended.
    /// `end` is the end position of that frame.
    pub fn wait_appended(&self, end: u64) {
        if self.appended_offset() < end {
            drop(self.append_state.lock());
        }
    }

    /// Whether `append` is allowed.
    pub fn gate_is_open(&self) -> bool {
        self.append_state.lock().leader_term.is_some()
    }

    /// Returns true if the store acts as a follower: the gate for `append` is closed, and new
    /// messages are dispatched by reading them back from the log. See
    /// [`MessageStore::start_dispatching_from_log`].
    pub fn is_following(&self) -> bool {
        self.append_state.lock().leader_term.is_none()
            && self.reput_from_offset.load(Ordering::Acquire) != u64::MAX
    }

    /// Makes the store dispatch messages as a follower does. To *dispatch* a message is to add it
    /// to the queues and the index.
    ///
    /// A leader dispatches from in-memory lists of the messages that it has appended. A follower
    /// reads the messages back from the log instead. Only after this switch can uncommitted entries
    /// be removed, and their positions and queue offsets be reused.
    ///
    /// # Errors
    ///
    /// If the store still accepts appends as leader.
    pub fn start_dispatching_from_log(&self) -> Result<(), StoreError> {
        self.drive();
        let mut writer = self.writer.lock();
        let mut state = self.append_state.lock();

        if state.leader_term.is_some() {
            return Err(StoreError::Invalid(
                "the log is open for appends of the leader".to_owned(),
            ));
        }

        if self.is_dispatching_from_log() {
            return Ok(());
        }

        // Discard the in-memory lists of messages that wait for dispatch, and release the queue
        // offsets that were assigned to these messages.
        let CommitLogWriterState {
            dispatch_batch: batch,
            messages_awaiting_confirm: unconfirmed,
            ..
        } = &mut *writer;
        let discarded_messages = state
            .messages_to_dispatch
            .drain(..)
            .chain(batch.drain(..))
            .chain(unconfirmed.drain(..));
        for message in discarded_messages {
            self.queues.reset_next_append_offset(&message.queue);
        }

        // Read the log back from the end of the committed entries. So the discarded messages are
        // still dispatched once they are committed.
        self.reput_from_offset
            .store(self.confirm_offset(), Ordering::Release);
        Ok(())
    }

    /// Sets the function that is called before `append` creates an entry. Must be called before the
    /// gate is opened for the first time.
    pub fn set_frame_append_hook(&self, hook: Arc<dyn RaftFrameAppendHook>) {
        let _ = self.frame_append_hook.set(hook);
    }

    /// Calls the [`RaftFrameAppendHook`] for the next frame, which has `frame_len` bytes. Once this
    /// has returned `Ok`, the append cannot fail any more.
    pub(super) fn run_frame_append_hook(
        &self,
        frame_index: &RaftFramePositionIndex,
        state: &CommitLogAppendState,
        term: u64,
        frame_len: u64,
    ) -> Result<(), PutError> {
        let Some(hook) = self.frame_append_hook.get() else {
            return Ok(());
        };
        let entry = RaftEntryId {
            index: frame_index.last().index + 1,
            term,
        };
        hook.stamp(
            entry,
            next_frame_position(state, frame_len),
            frame_len as u32,
        )
    }

    /// Appends a frame. Call it under the append lock, after
    /// [`MessageStore::start_new_segment_if_needed`].
    pub(super) fn push_frame(
        &self,
        frame_index: &RaftFramePositionIndex,
        state: &mut CommitLogAppendState,
        term: u64,
        kind: u32,
        body: &[u8],
    ) -> RaftFrameHeader {
        let frame = RaftFrameHeader {
            index: frame_index.last().index + 1,
            term,
            phy_offset: state.tail_cache_writer.next_phy_offset,
            frame_len: (FRAME_HEADER + body.len()) as u32,
            kind,
            crc: crc32fast::hash(body),
        };

        self.push_to_ring(state, &frame.header());
        self.push_to_ring(state, body);
        frame_index.push(frame);
        frame
    }

    /// Appends an internal Raft entry, which contains no messages. This works whether the gate is
    /// open or not. Such entries are small and rare, so they are accepted even while the disk is
    /// full or slow. Call [`MessageStore::drive`] afterwards.
    ///
    /// # Errors
    ///
    /// If the store has failed or has no Raft log, or the entry is too large.
    pub fn append_entry(
        &self,
        term: u64,
        kind: u32,
        body: &[u8],
    ) -> Result<RaftFrameHeader, PutError> {
        self.check_not_poisoned()?;
        let frame_index = self.frame_index().map_err(|_| PutError::NotLeader)?;
        let frame_len = self.checked_frame_len(FRAME_HEADER + body.len())?;

        let mut state = self.append_state.lock();
        self.start_new_segment_if_needed(&mut state, frame_len);
        let frame = self.push_frame(frame_index, &mut state, term, kind, body);
        self.appended_offset
            .store(state.tail_cache_writer.next_phy_offset, Ordering::Release);
        Ok(frame)
    }

    /// Allows retention to delete the segments before the end of this entry. The caller guarantees
    /// that the entry is final, that is, it can no longer be removed and replaced. Without this
    /// call no segment is deleted.
    ///
    /// # Errors
    ///
    /// If the store has no Raft log or a frame header cannot be read.
    pub fn allow_deletion_before(&self, index: u64) -> Result<(), StoreError> {
        if let Some(end) = self.entry_end(index)? {
            self.deletable_below_phy_offset
                .fetch_max(end, Ordering::AcqRel);
        }
        Ok(())
    }

    /// Whether frames of this total size can be received now. False if the disk is full or too many
    /// bytes wait to be written. Once the disk has caught up, the result is true even for frames
    /// that are larger than the ring, within the limit of `max_unflushed_bytes`.
    pub fn has_capacity(&self, bytes: u64) -> bool {
        // Any frame may have to start a new file. The padding before such a frame is at most as
        // long as the frame, so require twice the size.
        !self.is_write_postponed.load(Ordering::Acquire)
            && self
                .check_log_capacity(self.appended_offset(), 2 * bytes + END_FILE_MIN_BLANK)
                .is_ok()
    }

    /// Appends a *frame*, an encoded entry of the Raft log, that was received from the leader. The
    /// frame gets the same position as in the leader's log. `bytes` is the whole frame, and `frame`
    /// is its parsed header. Call [`MessageStore::has_capacity`] first, because this function has
    /// no flow control. Call [`MessageStore::drive`] afterwards, which writes the frame to the
    /// files.
    ///
    /// # Errors
    ///
    /// As [`MessageStore::append_entry`], or if the frame does not continue the log.
    pub fn append_received(&self, frame: &RaftFrameHeader, bytes: &[u8]) -> Result<(), PutError> {
        self.check_not_poisoned()?;
        let frame_positions = self.frame_index().map_err(|_| PutError::NotLeader)?;
        let frame_len = self.checked_frame_len(bytes.len())?;

        let mut state = self.append_state.lock();
        let end = state.tail_cache_writer.next_phy_offset;
        let wrong_position = PutError::WrongPosition {
            position: frame.phy_offset,
            end,
        };

        // Accept only an intact frame that holds the next entry, and only while this store is a
        // follower.
        let last_entry = frame_positions.last();
        let continues_log = frame.index == last_entry.index + 1 && frame.term >= last_entry.term;
        let is_following = state.leader_term.is_none() && self.is_dispatching_from_log();
        if !frame.verify(bytes) || !continues_log || !is_following {
            return Err(wrong_position);
        }

        // The frame must also be at the position where this member would put it. All members start
        // a new segment under the same condition, so their positions must agree.
        if frame.phy_offset != next_frame_position(&state, frame_len) {
            return Err(wrong_position);
        }

        self.start_new_segment_if_needed(&mut state, frame_len);
        self.push_to_ring(&mut state, bytes);
        frame_positions.push(*frame);
        self.appended_offset
            .store(state.tail_cache_writer.next_phy_offset, Ordering::Release);
        Ok(())
    }

    /// Checks that the store has not failed. A temporary problem, such as a full disk, does not
    /// count as a failure, because a new entry can wait in memory until it can be written.
    fn check_not_poisoned(&self) -> Result<(), PutError> {
        match self.writable() {
            Err(reason @ (NotWritableReason::Poisoned(_) | NotWritableReason::Shutdown)) => {
                Err(reason.into())
            }
            _ => Ok(()),
        }
    }

    /// Returns `len`, or an error if a frame of this length cannot fit into a segment or cannot be
    /// replicated.
    #[inline]
    pub(super) fn checked_frame_len(&self, len: usize) -> Result<u64, PutError> {
        let segment_limit = self.log.segment_size() - END_FILE_MIN_BLANK;
        let limit = segment_limit.min(RaftFrameHeader::MAX_FRAME_LEN) as usize;
        if len > limit {
            return Err(PutError::MessageTooLarge { size: len, limit });
        }
        Ok(len as u64)
    }

    /// Removes the entry at `index` and all later entries from the Raft log. The removal is durable
    /// when the function returns.
    ///
    /// Only uncommitted entries can be removed, and only while the store does not accept appends as
    /// leader.
    ///
    /// # Errors
    ///
    /// If the entry is committed or already deleted, if the store accepts appends as leader, or on
    /// an I/O error. After an error, either no entry has been removed and the call can be repeated,
    /// or the store has failed.
    pub fn truncate_from(&self, index: u64) -> Result<(), StoreError> {
        // An entry past the end of the log needs no removal. Any other missing entry was deleted by
        // retention.
        let Some(frame) = self.frame(index)? else {
            return if index > self.last_entry().index {
                Ok(())
            } else {
                Err(StoreError::Invalid(format!(
                    "entry {index} is not in the log"
                )))
            };
        };

        // The confirm offset is the end of the committed entries.
        if frame.phy_offset < self.confirm_offset() {
            return Err(StoreError::Invalid(format!("entry {index} is committed")));
        }

        // A leader keeps an in-memory list of the messages that it has yet to dispatch to the
        // queues. Some of these messages are about to be removed, so discard the list and dispatch
        // from the log instead.
        self.start_dispatching_from_log()?;

        // Padding may lie between the previous entry and the entry at `index`. The position of the
        // next entry must depend only on the previous entry, or the logs of the group's members
        // would differ. So remove the padding too, by cutting at the end of the previous entry.
        // Keep the padding only if it begins below the confirm offset, because nothing may be
        // removed there.
        let cut_position = match self.entry_end(index - 1)? {
            Some(end) if end >= self.confirm_offset() => end,
            _ => frame.phy_offset,
        };
        let were_files_truncated = self.truncate_unconfirmed(cut_position)?;
        if were_files_truncated {
            self.sync_truncation(cut_position)?;
        }
        Ok(())
    }

    /// Makes a truncation of the log's files at `cut_position` durable. Otherwise a power cut could
    /// bring the removed entries back, mixed with entries that were appended later.
    fn sync_truncation(&self, cut_position: u64) -> Result<(), StoreError> {
        let sync_result = match self.log.at(cut_position) {
            Some(segment) => self.log.sync(&segment),
            None => Ok(()),
        };
        let dir = self.log.dir();
        sync_result
            .and_then(|()| self.log.sync_directory())
            .map_err(|e| {
                // Poison the store. Linux reports a failed write only once, so a retry of the sync
                // would wrongly succeed.
                self.poison(format!("sync {}: {e}", dir.display()));
                StoreError::sync(dir, e)
            })
    }

    /// Truncates the log at `position`, which must not be below the confirm offset. The *confirm
    /// offset* is the end of the committed entries. Only committed records are added to the queues
    /// and the key index, so the queues and the key index need no change.
    ///
    /// Returns true if the log's files were truncated, and false if all removed bytes were still
    /// only in memory.
    fn truncate_unconfirmed(&self, position: u64) -> Result<bool, StoreError> {
        // Stop all syncing, and lower the durable end. That takes a sync, which must not happen
        // under the other locks.
        let _flushing = self.flush_lock.lock();
        if position < self.flushed_offset() {
            self.flush_state_file.record_truncation(position)?;
        }

        // Stop all writing and appending.
        let _writer = self.writer.lock();
        let mut state = self.append_state.lock();
        if let Some(reason) = self.poisoned() {
            return Err(NotWritableReason::Poisoned(reason).into());
        }

        // If bytes are removed from the files, lower the marks that say how far the previous
        // process wrote them, and how far they are preallocated.
        let affects_files = position < self.written_offset();
        if affects_files {
            self.previous_run_end_phy_offset
                .fetch_min(position, Ordering::AcqRel);
            self.preallocated_offset
                .fetch_min(position, Ordering::Relaxed);
        }

        // This is the point of no return. An error from here on would leave the truncation half
        // done, and so fails the store. Therefore all temporary errors are retried while
        // `_retrying` lives.
        let _retrying = self.monitored_disk.retry_on(RetriedErrors::AllTemporary);

        // Remove the entries from the index of Raft frames. A failure of the store calls listeners,
        // so the append lock is released first.
        let read_header = |frame_position| self.header_at(frame_position);
        if let Err(error) = self.frame_index()?.truncate_to(position, read_header) {
            drop(state);
            self.truncation_failed(&error);
            return Err(error);
        }

        // Move back the *watermarks*, which say how far the log is appended, written and so on.
        for watermark in [
            &self.requested_confirm_offset,
            &self.flushed_offset,
            &self.written_offset,
            &self.appended_offset,
            &self.ongoing_write_end_phy_offset,
        ] {
            watermark.fetch_min(position, Ordering::AcqRel);
        }
        self.debug_check_watermarks();

        // Truncate the tail cache, which is the end of the log in memory. Then truncate the files.
        state.tail_cache_writer = self.tail_cache.truncate(position);
        state.segment_end_phy_offset =
            position - position % self.log.segment_size() + self.log.segment_size();
        if affects_files && let Err(error) = self.log.truncate(position) {
            drop(state);
            self.truncation_failed(&error);
            return Err(error);
        }
        Ok(affects_files)
    }

    /// Replaces the whole log, because the leader no longer has the entries that this member needs
    /// next. The new log continues after `entry`, at `position`, which must be the start of a
    /// segment. Queues and index are emptied.
    ///
    /// # Errors
    ///
    /// If the store has no Raft log or its files cannot be reset. After a
    /// [retryable](StoreError::is_retryable) error, the call can be repeated.
    pub fn start_after(&self, entry: RaftEntryId, position: u64) -> Result<(), StoreError> {
        let frame_index = self.frame_index()?;
        self.close_gate();
        self.start_dispatching_from_log()?;
        self.drive();

        let _resetting = self.commit_log_reset_lock.lock();
        let retrying = self.monitored_disk.retry_on(RetriedErrors::Device);
        frame_index.start_after(entry, position)?;
        drop(retrying);

        self.truncate_to(self.log.min_offset())?;
        self.start_at(position)?;
        self.reput_from_offset.store(position, Ordering::Release);
        Ok(())
    }
}

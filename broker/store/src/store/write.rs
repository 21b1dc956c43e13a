//! The store's write path. One thread at a time writes the new records from the ring (the in-memory
//! tail of the log) to the files, adds the messages to the queues and the index, and calls the
//! listeners.

use super::*;
use crate::commit_log::lmq::REMOVED;

/// Limits how many records one round of the writer reads back from a Raft log. Once the round has
/// read this many records, it stops at the next frame boundary.
const MAX_ARRIVALS_PER_ROUND: usize = 16 << 10;

impl MessageStore {
    /// Writes all pending records, adds them to the queues and the index, and calls the listeners.
    /// If another thread is doing this already, returns at once.
    ///
    /// If other threads keep appending, the calling thread could be stuck writing their records
    /// forever, and would not serve its own connections. So after a few rounds, or earlier if the
    /// disk is slow, a background thread of the store takes over the writing.
    pub fn drive(&self) {
        // Usually one round is enough, and the clock need not be read.
        if self.drive_rounds(1) {
            return;
        }

        let deadline = self.clock.monotonic() + MAX_DRIVE_TIME;
        for _ in 1..MAX_ROUNDS {
            if self.drive_rounds(1) {
                return;
            }
            if self.clock.monotonic() >= deadline {
                break;
            }
        }
        self.signals.write.raise();
    }

    /// Like [`MessageStore::drive`], but leaves all work to a background thread of the store.
    pub fn drive_in_background(&self) {
        if self.has_work() {
            self.signals.write.raise();
        }
    }

    /// Like [`MessageStore::advance_confirm`], but never writes to the log. It is meant for a
    /// thread that must keep running while the disk hangs.
    pub fn advance_confirm_without_writing(&self, offset: u64) {
        self.requested_confirm_offset
            .fetch_max(offset, Ordering::AcqRel);

        // The thread that writes the pending records also dispatches the confirmed ones. This fence
        // pairs with the one after the writer's last round: either this thread sees that the
        // records are written, or the writer sees the new offset.
        fence(Ordering::SeqCst);
        if self.appended_offset() > self.written_offset() {
            return;
        }

        let dispatch_round = |writer: &mut CommitLogWriterState| {
            if self.has_work() {
                self.dispatch_and_notify(writer);
            }
            true
        };
        if !self.writer.drive(1, || self.has_work(), dispatch_round) {
            self.signals.write.raise();
        }
    }

    /// Like [`MessageStore::drive`], but if another thread is writing, waits for that thread
    /// instead of returning. On return, all earlier appends and confirmations have taken effect,
    /// unless a write has failed.
    pub fn drive_blocking(&self) {
        let mut writer = self.writer.lock();
        while self.write_round(&mut writer) {}
        drop(writer);
        self.drive();
    }

    /// Like [`MessageStore::drive`], but runs at most `rounds` rounds. Returns false if work
    /// remains afterwards.
    pub(super) fn drive_rounds(&self, rounds: usize) -> bool {
        let has_work = || self.has_work();
        let round = |writer: &mut CommitLogWriterState| self.write_round(writer);
        self.writer.drive(rounds, has_work, round)
    }

    /// Whether a round of the writer has anything to write or to dispatch.
    pub(super) fn has_work(&self) -> bool {
        if self.has_fatal_error.load(Ordering::Acquire)
            || self.is_write_postponed.load(Ordering::Acquire)
        {
            return false;
        }

        let written = self.written_offset.load(Ordering::Acquire);
        if self.appended_offset.load(Ordering::Acquire) > written {
            return true;
        }
        if !self.is_confirm_set_by_replication.load(Ordering::Acquire) {
            return false;
        }

        // Replication may have confirmed written records since the last dispatch.
        let dispatch_limit = self
            .requested_confirm_offset
            .load(Ordering::Acquire)
            .min(written);
        let previous_limit = self
            .confirm_offset
            .load(Ordering::Acquire)
            .max(self.last_dispatch_limit_phy_offset.load(Ordering::Acquire));
        dispatch_limit > previous_limit
    }

    /// Runs one round of [`MessageStore::drive`]. A round writes the appended records from memory
    /// to the log's files. It then *dispatches* the records that may become visible, which means
    /// adding them to their queues. Finally it calls the listeners.
    ///
    /// Returns false if there was nothing to do, or if the round failed.
    pub(super) fn write_round(&self, writer: &mut CommitLogWriterState) -> bool {
        if !self.has_work() {
            return false;
        }

        // Move the newly appended records to the writer's batch. Under the same lock, read the end
        // of the log and the newest store timestamp.
        let written_end = self.written_offset.load(Ordering::Acquire);
        let (appended_end, last_store_timestamp) = {
            let mut state = self.append_state.lock();
            // If the last round failed because the disk was full, the batch still has the records
            // of that round. The new records must follow them.
            if writer.dispatch_batch.is_empty() {
                std::mem::swap(&mut writer.dispatch_batch, &mut state.messages_to_dispatch);
            } else {
                writer
                    .dispatch_batch
                    .append(&mut state.messages_to_dispatch);
            }
            (
                state.tail_cache_writer.next_phy_offset,
                state.last_store_timestamp,
            )
        };

        // If nothing was appended, there is nothing to write. The round then only dispatches
        // records that were written earlier and have been confirmed since.
        if appended_end > written_end {
            if let Err(error) = self.write(written_end, appended_end) {
                self.write_failed(error);
                return false;
            }
            debug_assert_eq!(
                self.written_offset(),
                written_end,
                "one thread writes at a time"
            );
            self.last_written_store_timestamp
                .store(last_store_timestamp, Ordering::Release);
            self.written_offset.store(appended_end, Ordering::Release);
        }

        self.dispatch_and_notify(writer)
    }

    /// Dispatches the written records that may become visible, and calls the listeners. Returns
    /// false if that has failed.
    #[inline]
    fn dispatch_and_notify(&self, writer: &mut CommitLogWriterState) -> bool {
        if let Err(error) = self.dispatch(writer) {
            self.dispatch_failed(writer, &error);
            return false;
        }

        self.debug_check_watermarks();
        self.wake_background(self.written_offset());
        self.notify_watermarks();
        true
    }

    /// Writes the log range `from..to` from the in-memory tail cache to the log's files, one
    /// segment at a time, with `pwritev`.
    pub(super) fn write(&self, mut from: u64, to: u64) -> Result<(), StoreError> {
        while from < to {
            let segment = self.log.ensure(from)?;
            let end = to.min(segment.end());

            // Another thread fills the file with zeros ahead of the log's end. This *zero fill*
            // must not overwrite these records. So first announce where this write ends, and only
            // then read where the zero fill starts (`u64::MAX` if none is running). If the two
            // ranges overlap, wait for the zero fill to finish, by taking `zero_fill_lock`. See
            // "Zero fill" in the parent module.
            self.ongoing_write_end_phy_offset
                .store(end, Ordering::Relaxed);
            fence(Ordering::SeqCst);
            let _zero_fill_guard = (self.zero_fill_start_phy_offset.load(Ordering::Relaxed) < end)
                .then(|| self.zero_fill_lock.lock());

            // Pass the tail cache's chunks to the kernel without copying them. `write_at` may write
            // only some of the bytes, so repeat it for the rest.
            let chunks = self.tail_cache.cursor().chunks(from, end);
            while from < end {
                let mut slices: SmallVec<IoSlice<'_>, 8> = SmallVec::new();
                let mut position = from;
                for chunk in chunks.iter().filter(|c| c.end() > from).take(MAX_SLICES) {
                    let piece = chunk.slice(position, end);
                    position += piece.len() as u64;
                    slices.push(IoSlice::new(piece));
                }

                match self
                    .disk
                    .write_at(&segment.file, &slices, from - segment.base_offset)
                {
                    Ok(0) => {
                        return Err(StoreError::io(
                            "write",
                            &segment.path,
                            io::ErrorKind::WriteZero.into(),
                        ));
                    }
                    Ok(written_len) => from += written_len as u64,
                    Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                    Err(e) => return Err(StoreError::io("write", &segment.path, e)),
                }
            }
        }
        Ok(())
    }

    /// Handles an error that occurred while records were dispatched to their queues. If a replica
    /// could not read its log or load a queue for a temporary reason, the dispatch is postponed,
    /// and the replica later reads the same records again. After any other error, the store fails
    /// permanently.
    #[cold]
    fn dispatch_failed(&self, writer: &mut CommitLogWriterState, error: &StoreError) {
        // Find out whether the error occurred while the records were being read back from the log.
        // During that step, `reput_from_offset` is not past the confirm offset. `dispatch` advances
        // it only when all records are read, just before it adds them to their queues.
        let is_reading_back =
            self.reput_from_offset.load(Ordering::Acquire) <= self.confirm_offset();
        if is_reading_back && error.is_retryable() {
            // The batch can safely be dropped and read again. All queues are loaded before the
            // first record is pushed, so no record of the batch is in a queue yet.
            writer.dispatch_batch.clear();
            if error.is_descriptor_shortage() {
                self.relieve_descriptor_shortage(error);
            } else {
                self.log.read_error_logger.of_dispatch(error);
            }
            self.is_write_postponed.store(true, Ordering::Release);
        } else {
            self.poison(format!("dispatch: {}", error_chain(error)));
        }
    }

    /// Retries a dispatch that [`Self::dispatch_failed`] has postponed. Without this call, the
    /// writer would retry the dispatch only when it has something new to write.
    pub(super) fn resume_dispatch(&self) {
        let mut writer = self.writer.lock();
        if !self.is_dispatching_from_log() || self.has_fatal_error.load(Ordering::Acquire) {
            return;
        }
        match self.dispatch(&mut writer) {
            Ok(()) => self.notify_watermarks(),
            Err(error) => self.dispatch_failed(&mut writer, &error),
        }
    }

    pub(super) fn is_dispatching_from_log(&self) -> bool {
        self.reput_from_offset.load(Ordering::Acquire) != u64::MAX
    }

    /// Handles an error that occurred while the log was written. If the write can be repeated, the
    /// bytes stay in the in-memory ring and are written later. After any other error, the store
    /// fails permanently.
    pub(super) fn write_failed(&self, error: StoreError) {
        if error.is_descriptor_shortage() {
            self.relieve_descriptor_shortage(&error);
            self.pause_writes(NotWritableReason::OutOfDescriptors);
        } else if error.is_retryable() {
            self.pause_writes_after(&error);
        } else {
            return self.poison(error_chain(&error));
        }

        self.is_write_postponed.store(true, Ordering::Release);
        self.notify_watermarks();
    }

    /// Makes written records visible to consumers: adds them to their queues and to the index,
    /// raises the confirm offset (the end of the visible log) past them, and calls the arrival
    /// listeners.
    ///
    /// The records to dispatch are collected in `writer.dispatch_batch`. On a master, they come
    /// from `append`, and are in that batch already. A replica receives only raw bytes from its
    /// master, so it must *read back* the records from its own log.
    pub(super) fn dispatch(&self, writer: &mut CommitLogWriterState) -> Result<(), StoreError> {
        // Records may become visible up to the log position `limit`.
        let (limit, is_confirmed_by_replication) = self.visibility_limit();

        // On a master, nothing is read back, and `read_back_from` is `u64::MAX`.
        let read_back_from = self.reput_from_offset.load(Ordering::Acquire);
        let is_read_back = read_back_from != u64::MAX;

        // Make the batch hold exactly the records that end at or below `limit`, and find the new
        // confirm offset. On a master, the batch may also have records that replication has not
        // confirmed yet. These are held back for a later call.
        let new_confirm_offset = if is_read_back {
            let end = self.read_back_records(read_back_from, limit, &mut writer.dispatch_batch)?;
            self.reput_from_offset.store(end, Ordering::Release);
            end
        } else if is_confirmed_by_replication || !writer.messages_awaiting_confirm.is_empty() {
            self.hold_back_unconfirmed(writer, limit)
        } else {
            limit
        };

        // Except in a Raft log, `limit` may lie inside a record. The confirm offset then stays
        // below `limit`. Remember `limit`, so that `has_work` does not mistake the gap between the
        // two for unfinished work.
        if self.raft_frame_index.is_none() {
            self.last_dispatch_limit_phy_offset
                .store(limit, Ordering::Release);
        }

        // Add the batch to the queues and the index.
        let has_hidden_records =
            self.push_to_queues(&writer.dispatch_batch, new_confirm_offset, is_read_back)?;
        if let Some(last) = writer.dispatch_batch.last() {
            // Replicated records did not pass through `append`, which normally updates
            // `last_store_timestamp`. Update it here, so that store timestamps do not decrease if
            // this broker becomes master.
            if is_read_back {
                let mut state = self.append_state.lock();
                state.last_store_timestamp = state.last_store_timestamp.max(last.store_timestamp);
            }

            writer.last_record_phy_offset = last.phy_offset;
        }
        self.submit_to_index(&writer.dispatch_batch);

        // Make the records visible before calling the listeners. *Hidden* records, such as half
        // messages, are in no queue, so the listeners do not get them.
        self.confirm_offset
            .store(new_confirm_offset, Ordering::Release);
        if has_hidden_records {
            writer
                .dispatch_batch
                .retain(|message| message.in_consume_queue);
        }
        if !writer.dispatch_batch.is_empty() {
            for listener in self.arrival_listeners.read().iter() {
                listener(&writer.dispatch_batch);
            }
            writer.dispatch_batch.clear();
        }
        Ok(())
    }

    /// Returns the log position up to which records may become visible. This position is never
    /// below the current confirm offset. The returned flag says whether the confirm offset is set
    /// by replication.
    ///
    /// A record may become visible only after it has been written. If the confirm offset is set by
    /// replication, the record must also have been confirmed by replication.
    #[inline]
    fn visibility_limit(&self) -> (u64, bool) {
        let written_end = self.written_offset.load(Ordering::Acquire);
        let is_confirmed_by_replication =
            self.is_confirm_set_by_replication.load(Ordering::Acquire);
        let requested_limit = if is_confirmed_by_replication {
            self.requested_confirm_offset
                .load(Ordering::Acquire)
                .min(written_end)
        } else {
            written_end
        };
        let limit = requested_limit.max(self.confirm_offset.load(Ordering::Acquire));
        (limit, is_confirmed_by_replication)
    }

    /// Fills the writer's dispatch batch with the records that end at or below `limit`. The other
    /// records keep waiting for their confirmation. Returns the new confirm offset.
    #[inline]
    fn hold_back_unconfirmed(&self, writer: &mut CommitLogWriterState, limit: u64) -> u64 {
        let end_of = |message: &DispatchedMessage| message.phy_offset + u64::from(message.size);
        let waiting = &mut writer.messages_awaiting_confirm;
        let batch = &mut writer.dispatch_batch;

        waiting.extend(batch.drain(..));
        while let Some(next) = waiting.front()
            && end_of(next) <= limit
        {
            batch.push(next.clone());
            waiting.pop_front();
        }

        // In a Raft log, `limit` is always the end of an entry, so it becomes the confirm offset.
        // In a plain log, `limit` may lie inside the next waiting record. The confirm offset then
        // stops at the start of that record. If `limit` lies in the padding before that record, the
        // confirm offset stops at the end of the previous record.
        if self.raft_frame_index.is_some() {
            return limit;
        }
        match waiting.front() {
            None => limit,
            Some(next) if next.phy_offset <= limit => next.phy_offset,
            Some(_) => batch.last().map_or(self.confirm_offset(), end_of),
        }
    }

    /// Adds the records of a batch to their queues. Returns whether the batch has *hidden* records.
    /// These are records that consumers and listeners must not see, such as half messages. They
    /// have `in_consume_queue` unset.
    ///
    /// All records must lie below `confirm_offset`. `is_from_log` is true if the records were
    /// replicated and read back from the log, and false if this broker appended them.
    #[inline]
    fn push_to_queues(
        &self,
        batch: &[DispatchedMessage],
        confirm_offset: u64,
        is_from_log: bool,
    ) -> Result<bool, StoreError> {
        let mut has_hidden_records = false;
        for record in batch {
            debug_assert!(
                record.phy_offset < confirm_offset,
                "queues get only confirmed records"
            );
            has_hidden_records |= !record.in_consume_queue;

            let queue = &record.queue;
            let offset = record.queue_offset;
            let queue_entry = recovery::queue_unit(record);

            // A hidden record enters no queue, with one exception. The hidden record that removes a
            // light queue has the offset `REMOVED`. It goes to `push_light`, because the index of
            // the light queues must learn of the removal.
            if queue.is_light_queue && (record.in_consume_queue || offset == REMOVED) {
                self.queues
                    .push_light(queue, offset, queue_entry, record.store_timestamp);
            } else if record.in_consume_queue {
                self.queues.push(queue, offset, queue_entry)?;
            } else {
                continue;
            }

            // A replicated record got its queue offset from the master, so the queue's own counter
            // for the next offset has not advanced. Advance the counter now, in case this broker
            // becomes master.
            if is_from_log {
                self.queues.reset_next_append_offset(queue);
            }
        }
        Ok(has_hidden_records)
    }

    /// Submits the message keys of a batch to the index, and wakes the dispatch thread if many keys
    /// are pending.
    #[inline]
    fn submit_to_index(&self, batch: &[DispatchedMessage]) {
        if let Some(index) = &self.index
            && batch
                .iter()
                .any(|message| !message.index_key_hashes.is_empty())
        {
            let pending = index.submit(batch.iter().flat_map(recovery::index_entries));
            if pending >= INDEX_WAKE {
                self.signals.dispatch.raise();
            }
        }
    }

    /// Reads the complete records in `from..limit` back from the log. For each record, adds to
    /// `out` the entries that the queues and the index need. Returns the position at which the next
    /// call must continue.
    ///
    /// In a Raft log, a call may stop early, after about [`MAX_ARRIVALS_PER_ROUND`] records.
    pub(super) fn read_back_records(
        &self,
        from: u64,
        limit: u64,
        out: &mut Vec<DispatchedMessage>,
    ) -> Result<u64, StoreError> {
        let mut position = from;
        let mut bytes = Vec::new();

        while position + END_FILE_MIN_BLANK <= limit {
            // The first eight bytes show what starts here: a Raft frame, the blank padding at the
            // end of a segment, or a record.
            bytes.clear();
            self.read_log(position, 8, &mut bytes)?;
            let bytes_left_in_segment =
                self.log.segment_size() - position % self.log.segment_size();

            // A Raft log wraps its records in frames. If a frame contains records, skip only its
            // header, so that the next iterations read the records. Skip any other frame entirely.
            if begins_frame(&bytes) && position + FRAME_HEADER as u64 <= limit {
                let frame = self.read_frame_header(position, bytes_left_in_segment, &mut bytes)?;
                if frame.end() > limit || out.len() >= MAX_ARRIVALS_PER_ROUND {
                    break;
                }
                position = match frame.kind {
                    RaftFrameHeader::RECORDS => position + FRAME_HEADER as u64,
                    _ => frame.end(),
                };
                continue;
            }

            match record::peek(&bytes) {
                PeekResult::Blank { size } if size as u64 == bytes_left_in_segment => {
                    // The padding extends to the end of the segment. Stop if that is beyond
                    // `limit`.
                    if position + bytes_left_in_segment > limit {
                        break;
                    }
                    position += bytes_left_in_segment;
                }
                PeekResult::Record { size } if size as u64 <= bytes_left_in_segment => {
                    if position + size as u64 > limit {
                        break;
                    }
                    bytes.clear();
                    self.read_log(position, size, &mut bytes)?;
                    self.add_dispatch_entries(&bytes, position, out)?;
                    position += size as u64;
                }
                _ => return Err(invalid_record_error(position)),
            }
        }
        Ok(position)
    }

    /// Reads the header of the Raft frame at `position`, using `buffer` as scratch space. Fails
    /// unless the header names that position, and the frame fits into its segment.
    #[inline]
    fn read_frame_header(
        &self,
        position: u64,
        bytes_left_in_segment: u64,
        buffer: &mut Vec<u8>,
    ) -> Result<RaftFrameHeader, StoreError> {
        buffer.clear();
        self.read_log(position, FRAME_HEADER, buffer)?;
        RaftFrameHeader::parse(buffer)
            .filter(|frame| {
                frame.phy_offset == position && u64::from(frame.frame_len) <= bytes_left_in_segment
            })
            .ok_or_else(|| StoreError::Damaged(format!("no entry starts at {position}")))
    }

    /// Parses the record that was read at `position`. Appends to `out` the entries that must be
    /// added to the queues and the index for this record.
    #[inline]
    fn add_dispatch_entries(
        &self,
        bytes: &[u8],
        position: u64,
        out: &mut Vec<DispatchedMessage>,
    ) -> Result<(), StoreError> {
        // Recovery keeps a Raft entry in which the body of a record is corrupted. That record
        // takes its place in the queues, and readers wait for its repair.
        let parse_corrupted = || {
            let has_intact_header = record::HeaderCheck::of(bytes) == record::HeaderCheck::Intact;
            (self.is_raft_log() && has_intact_header).then(|| StoredRecord::parse(bytes, false))?
        };

        let record = StoredRecord::parse(bytes, true)
            .or_else(parse_corrupted)
            .filter(|record| record.phy_offset == position)
            .ok_or_else(|| invalid_record_error(position))?;
        if let Some(arrival) = recovery::to_dispatched_message(&self.queues, &record, &self.config)?
        {
            let light_queue_messages =
                recovery::light_queue_messages(&self.queues, &record, &arrival);
            out.push(arrival);
            out.extend(light_queue_messages);
        }
        Ok(())
    }

    /// Wakes the background threads that have work now that the log is written up to `end`.
    pub(super) fn wake_background(&self, end: u64) {
        let flushed = self.flushed_offset.load(Ordering::Relaxed);
        let needs_flush = match self.config.flush {
            FlushDiskType::SyncFlush => end > flushed,
            FlushDiskType::AsyncFlush => {
                end.saturating_sub(flushed) >= self.config.early_flush_threshold_bytes
            }
        };
        if needs_flush {
            self.flush_requested.request(&self.signals.flush);
        }

        if self.queues.unwritten_units() >= UNITS_WAKE {
            self.signals.dispatch.raise();
        }
        if end + PREPARE_AHEAD / 2 > self.preallocated_offset.load(Ordering::Relaxed) {
            self.signals.preallocate.raise();
        }
    }
}

#[cold]
fn invalid_record_error(position: u64) -> StoreError {
    StoreError::Damaged(format!(
        "the bytes received at {position} are not a valid record"
    ))
}

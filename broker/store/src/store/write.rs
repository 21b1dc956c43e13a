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
    /// If other threads keep appending, the calling thread could be kept writing their records
    /// forever, while its own connections wait. So after a few rounds, a background thread of the
    /// store takes over.
    pub fn drive(&self) {
        if !self.drive_rounds(MAX_ROUNDS) {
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

    /// Runs one round of [`MessageStore::drive`]. It writes the appended records to the log's
    /// files, dispatches to the queues the records that may become visible, and calls the
    /// listeners.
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

        // There is nothing to write if this round only has to dispatch newly confirmed records.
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

        if let Err(error) = self.dispatch(writer) {
            self.dispatch_failed(writer, &error);
            return false;
        }

        self.debug_check();
        self.wake_background(appended_end);
        self.notify_watermarks();
        true
    }

    /// Writes the log range `from..to` from the in-memory tail cache to the log's files, one
    /// segment at a time, with `pwritev`.
    pub(super) fn write(&self, mut from: u64, to: u64) -> Result<(), StoreError> {
        while from < to {
            let segment = self.log.ensure(from)?;
            let end = to.min(segment.end());

            // Another thread fills the file with zeros ahead of the log's end, and must not
            // overwrite these records. So first announce where this write ends, and only then check
            // where the zero fill starts. If the two ranges overlap, take `zero_fill_lock`, which
            // waits for the zero fill to finish (see "Zero fill" in the parent module).
            self.ongoing_write_end_phy_offset
                .store(end, Ordering::Relaxed);
            fence(Ordering::SeqCst);
            let _zero_fill_guard = (self.zero_fill_start_phy_offset.load(Ordering::Relaxed) < end)
                .then(|| self.zero_fill_lock.lock());

            // Pass the tail cache's chunks to the kernel without copying them. `write_at` may write
            // only some of the bytes, so repeat it for the rest.
            let chunks = self.tail_cache.cursor().chunks(from, end);
            while from < end {
                let mut slices: SmallVec<[IoSlice<'_>; 8]> = SmallVec::new();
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
    /// could not load a queue for lack of file descriptors, the dispatch is postponed, and the
    /// replica later reads the same records from its log again. After any other error, the store
    /// fails permanently.
    #[cold]
    fn dispatch_failed(&self, writer: &mut CommitLogWriterState, error: &StoreError) {
        if error.is_descriptor_shortage() && self.is_dispatching_from_log() {
            // The batch can safely be dropped and read again. All queues are loaded before the
            // first record is pushed, so no record of the batch is in a queue yet.
            writer.dispatch_batch.clear();
            self.relieve_descriptor_shortage(error);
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

    fn is_dispatching_from_log(&self) -> bool {
        self.reput_from_offset.load(Ordering::Acquire) != u64::MAX
    }

    /// Handles an error that occurred while the log was written. If the disk is full or the process
    /// is out of file descriptors, the bytes stay in the in-memory ring and are written later.
    /// After any other error, the store fails permanently.
    pub(super) fn write_failed(&self, error: StoreError) {
        if error.is_descriptor_shortage() {
            self.relieve_descriptor_shortage(&error);
            self.pause_writes(NotWritableReason::OutOfDescriptors);
            self.is_write_postponed.store(true, Ordering::Release);
            self.notify_watermarks();
            return;
        }

        if error.is_disk_full() {
            self.pause_writes(NotWritableReason::DiskFull(error_chain(&error)));
            if !self.is_write_postponed.swap(true, Ordering::AcqRel) {
                tracing::error!(
                    error = error_chain(&error),
                    "the disk is full: writes are refused until there is space"
                );
            }
            self.notify_watermarks();
            return;
        }

        self.poison(error_chain(&error));
    }

    /// Makes written records visible to consumers: adds them to their queues and to the index,
    /// raises the confirm offset past them, and calls the arrival listeners.
    pub(super) fn dispatch(&self, writer: &mut CommitLogWriterState) -> Result<(), StoreError> {
        // Compute `limit`, the log position up to which records may become visible. The records
        // must be written. If replication sets the confirm offset, it must also have confirmed
        // them. `limit` is never below the current confirm offset.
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

        // Make the batch hold exactly the records up to `limit`, and find the new confirm offset. A
        // replica reads these records back from its log. On a master, `append` has already supplied
        // the records, and those that are not confirmed yet are held back.
        let read_back_from = self.reput_from_offset.load(Ordering::Acquire);
        // On a master, the position is `u64::MAX`, because nothing is read back.
        let is_from_log = read_back_from != u64::MAX;
        let new_confirm_offset = if is_from_log {
            let end = self.arrivals_from_log(read_back_from, limit, &mut writer.dispatch_batch)?;
            self.reput_from_offset.store(end, Ordering::Release);
            end
        } else if is_confirmed_by_replication || !writer.messages_awaiting_confirm.is_empty() {
            self.select_confirmed(writer, limit)
        } else {
            limit
        };

        // In a log without Raft frames, `limit` may lie inside a record, and the confirm offset
        // then stays below `limit`. Remember `limit`, so that `has_work` does not mistake this gap
        // for unfinished work.
        if self.raft_frame_index.is_none() {
            self.last_dispatch_limit_phy_offset
                .store(limit, Ordering::Release);
        }

        let has_hidden_records =
            self.push_to_queues(&writer.dispatch_batch, new_confirm_offset, is_from_log)?;
        if let Some(last) = writer.dispatch_batch.last() {
            // Replicated records did not pass through `append`, which normally updates
            // `last_store_timestamp`. Update it here, so that store timestamps do not decrease if
            // this broker becomes master.
            if is_from_log {
                let mut state = self.append_state.lock();
                state.last_store_timestamp = state.last_store_timestamp.max(last.store_timestamp);
            }

            writer.last_record_phy_offset = last.phy_offset;
        }
        self.submit_to_index(&writer.dispatch_batch);

        // Make the records visible before calling the listeners. The listeners do not get the
        // hidden records, which are in no queue.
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

    /// Fills the writer's dispatch batch with the records that end at or below `limit`. The other
    /// records keep waiting for their confirmation. Returns the new confirm offset.
    #[inline]
    fn select_confirmed(&self, writer: &mut CommitLogWriterState, limit: u64) -> u64 {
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

    /// Adds the records of a batch to their queues. Returns whether the batch has hidden records,
    /// which consumers and listeners must not see.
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
        for arrival in batch {
            debug_assert!(
                arrival.phy_offset < confirm_offset,
                "queues get only confirmed records"
            );
            has_hidden_records |= !arrival.in_consume_queue;

            let queue = &arrival.queue;
            let offset = arrival.queue_offset;
            let queue_entry = recovery::queue_unit(arrival);

            // Hidden records, such as half messages, enter no queue. The exception is a record that
            // removes a light queue, which has the offset `REMOVED`: the index of the light queues
            // needs that record.
            if queue.is_light_queue && (arrival.in_consume_queue || offset == REMOVED) {
                self.queues
                    .push_light(queue, offset, queue_entry, arrival.store_timestamp);
            } else if arrival.in_consume_queue {
                self.queues.push(queue, offset, queue_entry)?;
            } else {
                continue;
            }

            // A replicated record got its queue offset from the master, so the queue's own counter
            // for the next offset has not advanced. Advance the counter now, in case this broker
            // becomes master.
            if is_from_log {
                self.queues.sync_next_offset(queue);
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
    pub(super) fn arrivals_from_log(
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
                bytes.clear();
                self.read_log(position, FRAME_HEADER, &mut bytes)?;
                let frame = RaftFrameHeader::parse(&bytes)
                    .filter(|f| {
                        f.phy_offset == position && u64::from(f.frame_len) <= bytes_left_in_segment
                    })
                    .ok_or_else(|| StoreError::Damaged(format!("no entry starts at {position}")))?;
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
                    self.add_arrivals(&bytes, position, out)?;
                    position += size as u64;
                }
                _ => return Err(invalid_record_error(position)),
            }
        }
        Ok(position)
    }

    /// Parses the record that was read at `position`, and adds to `out` the entries that the record
    /// needs in the queues and the index.
    #[inline]
    fn add_arrivals(
        &self,
        bytes: &[u8],
        position: u64,
        out: &mut Vec<DispatchedMessage>,
    ) -> Result<(), StoreError> {
        let record = StoredRecord::parse(bytes, true)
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

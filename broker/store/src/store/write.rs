//! Writing: one thread at a time writes the ring's new content to the files, adds the messages to
//! queues and index, and calls the listeners.

use super::*;
use crate::commit_log::lmq::REMOVED;

/// In a Raft log: about how many records are read back from the log in one round.
const MAX_ARRIVALS_PER_ROUND: usize = 16 << 10;

impl MessageStore {
    /// Writes everything that is waiting, adds it to queues and index, and calls the listeners. If
    /// another thread is doing this already, returns at once.
    ///
    /// If other threads keep appending, the caller would write for them without end, while its own
    /// connections wait. So after some rounds a thread of the store takes over.
    pub fn drive(&self) {
        if !self.drive_rounds(MAX_ROUNDS) {
            self.signals.write.raise();
        }
    }

    /// Like [`MessageStore::drive`], but waits for a thread that is writing. Afterwards, all that
    /// was appended or confirmed before has taken effect, unless a write has failed.
    pub fn drive_blocking(&self) {
        let mut writer = self.writer.lock();
        while self.write_round(&mut writer) {}
        drop(writer);
        self.drive();
    }

    /// Like [`MessageStore::drive`]. Returns false if work remains after this many rounds.
    pub(super) fn drive_rounds(&self, rounds: usize) -> bool {
        let has_work = || self.has_work();
        let round = |writer: &mut CommitLogWriterState| self.write_round(writer);
        self.writer.drive(rounds, has_work, round)
    }

    pub(super) fn has_work(&self) -> bool {
        if self.has_fatal_error.load(Ordering::Acquire)
            || self.is_write_postponed.load(Ordering::Acquire)
        {
            return false;
        }
        let written = self.written_offset.load(Ordering::Acquire);
        self.appended_offset.load(Ordering::Acquire) > written
            || (self.is_confirm_set_by_replication.load(Ordering::Acquire)
                && self
                    .requested_confirm_offset
                    .load(Ordering::Acquire)
                    .min(written)
                    > self
                        .confirm_offset
                        .load(Ordering::Acquire)
                        .max(self.last_dispatch_limit_phy_offset.load(Ordering::Acquire)))
    }

    /// One round of [`MessageStore::drive`]. Returns false if there was nothing to do.
    pub(super) fn write_round(&self, writer: &mut CommitLogWriterState) -> bool {
        if !self.has_work() {
            return false;
        }
        let written = self.written_offset.load(Ordering::Acquire);
        let (end, timestamp) = {
            let mut state = self.append_state.lock();
            // If the last round failed because the disk was full, its batch is still there. Add the
            // new records after it.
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
        if end > written {
            if let Err(error) = self.write(written, end) {
                self.write_failed(error);
                return false;
            }
            debug_assert_eq!(
                self.written_offset(),
                written,
                "one thread writes at a time"
            );
            self.last_written_store_timestamp
                .store(timestamp, Ordering::Release);
            self.written_offset.store(end, Ordering::Release);
        }
        if let Err(error) = self.dispatch(writer) {
            self.dispatch_failed(writer, &error);
            return false;
        }
        self.debug_check();
        self.wake_background(end);
        self.notify_watermarks();
        true
    }

    /// Writes `from..to` from the ring to the segments, with `pwritev`.
    pub(super) fn write(&self, mut from: u64, to: u64) -> Result<(), StoreError> {
        while from < to {
            let segment = self.log.ensure(from)?;
            let end = to.min(segment.end());
            self.ongoing_write_end_phy_offset
                .store(end, Ordering::Relaxed);
            fence(Ordering::SeqCst);
            let _zeroing = (self.zero_fill_start_phy_offset.load(Ordering::Relaxed) < end)
                .then(|| self.zero_fill_lock.lock());
            let chunks = self.tail_cache.cursor().chunks(from, end);
            while from < end {
                let mut slices: SmallVec<[IoSlice<'_>; 8]> = SmallVec::new();
                let mut at = from;
                for chunk in chunks.iter().filter(|c| c.end() > from).take(MAX_SLICES) {
                    let piece = chunk.slice(at, end);
                    at += piece.len() as u64;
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
                    Ok(n) => from += n as u64,
                    Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                    Err(e) => return Err(StoreError::io("write", &segment.path, e)),
                }
            }
        }
        Ok(())
    }

    /// If a replica cannot load a queue for lack of descriptors, it reads the same records from its
    /// log again later. After any other error the store fails permanently.
    #[cold]
    fn dispatch_failed(&self, writer: &mut CommitLogWriterState, error: &StoreError) {
        if error.is_descriptor_shortage() && self.is_dispatching_from_log() {
            // None of them is in a queue yet, because all queues are loaded before the first push.
            writer.dispatch_batch.clear();
            self.relieve_descriptor_shortage(error);
            self.is_write_postponed.store(true, Ordering::Release);
        } else {
            self.poison(format!("dispatch: {}", error_chain(error)));
        }
    }

    /// Repeats a dispatch that [`Self::dispatch_failed`] has postponed. A round would not, if there
    /// is nothing new to write.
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

    /// If the disk is full or descriptors are lacking, the bytes stay in the ring and are written
    /// later. After any other error the store fails permanently.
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

    pub(super) fn dispatch(&self, writer: &mut CommitLogWriterState) -> Result<(), StoreError> {
        let written = self.written_offset.load(Ordering::Acquire);
        let external = self.is_confirm_set_by_replication.load(Ordering::Acquire);
        let limit = if external {
            self.requested_confirm_offset
                .load(Ordering::Acquire)
                .min(written)
        } else {
            written
        };
        let limit = limit.max(self.confirm_offset.load(Ordering::Acquire));
        let mut confirm = limit;
        let scan_from = self.reput_from_offset.load(Ordering::Acquire);
        let from_log = scan_from != u64::MAX;
        if from_log {
            confirm = self.arrivals_from_log(scan_from, limit, &mut writer.dispatch_batch)?;
            self.reput_from_offset.store(confirm, Ordering::Release);
        } else if external || !writer.messages_awaiting_confirm.is_empty() {
            writer
                .messages_awaiting_confirm
                .extend(writer.dispatch_batch.drain(..));
            while let Some(next) = writer
                .messages_awaiting_confirm
                .front()
                .filter(|a| a.phy_offset + u64::from(a.size) <= limit)
            {
                writer.dispatch_batch.push(next.clone());
                writer.messages_awaiting_confirm.pop_front();
            }
            if let (None, Some(next)) = (
                &self.raft_frame_index,
                writer.messages_awaiting_confirm.front(),
            ) {
                // The limit may lie inside that record, or inside the padding before it.
                let last_end = writer
                    .dispatch_batch
                    .last()
                    .map(|a| a.phy_offset + u64::from(a.size));
                confirm = if next.phy_offset <= limit {
                    next.phy_offset
                } else {
                    last_end.unwrap_or(self.confirm_offset.load(Ordering::Acquire))
                };
            }
        }
        if self.raft_frame_index.is_none() {
            self.last_dispatch_limit_phy_offset
                .store(limit, Ordering::Release);
        }
        let mut hidden = false;
        for arrival in &writer.dispatch_batch {
            debug_assert!(
                arrival.phy_offset < confirm,
                "queues get only confirmed records"
            );
            hidden |= !arrival.in_consume_queue;
            let queue = &arrival.queue;
            let offset = arrival.queue_offset;
            let unit = recovery::unit(arrival);
            if queue.is_light_queue && (arrival.in_consume_queue || offset == REMOVED) {
                self.queues
                    .push_light(queue, offset, unit, arrival.store_timestamp);
            } else if arrival.in_consume_queue {
                self.queues.push(queue, offset, unit)?;
            } else {
                continue;
            }
            if from_log {
                self.queues.sync_next_offset(queue);
            }
        }
        if let Some(last) = writer.dispatch_batch.last().filter(|_| from_log) {
            let mut state = self.append_state.lock();
            state.last_store_timestamp = state.last_store_timestamp.max(last.store_timestamp);
        }
        if let Some(last) = writer.dispatch_batch.last() {
            writer.last_record_phy_offset = last.phy_offset;
        }
        if let Some(index) = &self.index
            && writer
                .dispatch_batch
                .iter()
                .any(|a| !a.index_key_hashes.is_empty())
        {
            let pending = index.submit(writer.dispatch_batch.iter().flat_map(recovery::requests));
            if pending >= INDEX_WAKE {
                self.signals.dispatch.raise();
            }
        }
        self.confirm_offset.store(confirm, Ordering::Release);
        if hidden {
            writer.dispatch_batch.retain(|a| a.in_consume_queue);
        }
        if !writer.dispatch_batch.is_empty() {
            for listener in self.arrival_listeners.read().iter() {
                listener(&writer.dispatch_batch);
            }
            writer.dispatch_batch.clear();
        }
        Ok(())
    }

    /// Reads complete records of `from..limit` back from the log. Returns the end of the last one.
    pub(super) fn arrivals_from_log(
        &self,
        from: u64,
        limit: u64,
        out: &mut Vec<DispatchedMessage>,
    ) -> Result<u64, StoreError> {
        let mut position = from;
        let mut bytes = Vec::new();
        while position + END_FILE_MIN_BLANK <= limit {
            bytes.clear();
            self.read_log(position, 8, &mut bytes)?;
            let rest = self.log.segment_size() - position % self.log.segment_size();
            if begins_frame(&bytes) && position + FRAME_HEADER as u64 <= limit {
                bytes.clear();
                self.read_log(position, FRAME_HEADER, &mut bytes)?;
                let frame = RaftFrameHeader::parse(&bytes)
                    .filter(|f| f.phy_offset == position && u64::from(f.frame_len) <= rest)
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
                CommitLogRecordKindAndSize::Blank { size } if size as u64 == rest => {
                    // The padding may not have arrived completely yet.
                    if position + rest > limit {
                        break;
                    }
                    position += rest;
                }
                CommitLogRecordKindAndSize::Record { size } if size as u64 <= rest => {
                    if position + size as u64 > limit {
                        break;
                    }
                    bytes.clear();
                    self.read_log(position, size, &mut bytes)?;
                    let Some(record) =
                        StoredRecord::parse(&bytes, true).filter(|r| r.phy_offset == position)
                    else {
                        return Err(StoreError::Damaged(format!(
                            "the bytes received at {position} are not a valid record"
                        )));
                    };
                    if let Some(own) = recovery::arrival(&self.queues, &record, &self.config)? {
                        let light = recovery::light_arrivals(&self.queues, &record, &own);
                        out.push(own);
                        out.extend(light);
                    }
                    position += size as u64;
                }
                _ => {
                    return Err(StoreError::Damaged(format!(
                        "the bytes received at {position} are not a valid record"
                    )));
                }
            }
        }
        Ok(position)
    }

    pub(super) fn wake_background(&self, end: u64) {
        let flushed = self.flushed_offset.load(Ordering::Relaxed);
        let wanted = match self.config.flush {
            FlushDiskType::SyncFlush => end > flushed,
            FlushDiskType::AsyncFlush => {
                end.saturating_sub(flushed) >= self.config.early_flush_threshold_bytes
            }
        };
        if wanted {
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

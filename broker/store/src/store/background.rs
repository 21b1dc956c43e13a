//! The work of the background threads: syncing the log, saving offsets, preparing disk space.

use super::*;
use crate::recovery::identity::{self, RECORD_HEAD_BYTES};

/// A piece of the background threads' work, see [`MessageStore::step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreBackgroundTaskKind {
    /// Syncs the log if a sync was requested.
    RequestedFlush,
    /// Syncs the log, as if the flush interval had expired.
    Flush,
    /// Writes the queues to their files, and adds new keys to the index.
    Dispatch,
    /// Writes queues and index, and syncs them.
    SyncQueues,
    /// Checks the disk and deletes old files.
    Clean,
}

/// How far records were added to queues and index at one moment.
struct DispatchProgress {
    /// The confirm offset.
    phy_offset: u64,
    /// Start of the last dispatched record, or `u64::MAX`.
    last_record_phy_offset: u64,
    /// Store timestamp of the last written record.
    last_store_timestamp: i64,
}

impl MessageStore {
    /// Does a piece of background work now, even if it is not due. For a store without
    /// [`StoreConfig::spawns_background_threads`], whose owner chooses the order of this work.
    pub fn step(&self, step: StoreBackgroundTaskKind) {
        match step {
            StoreBackgroundTaskKind::RequestedFlush if !self.flush_requested.take() => {}
            StoreBackgroundTaskKind::RequestedFlush | StoreBackgroundTaskKind::Flush => {
                self.flush_all_written()
            }
            StoreBackgroundTaskKind::Dispatch => self.dispatch_round(),
            StoreBackgroundTaskKind::SyncQueues => {
                if let Err(error) = self.save_offsets(true) {
                    self.background_failed(error);
                }
            }
            StoreBackgroundTaskKind::Clean => {
                *self.since_last_cleanup.lock() = None;
                self.clean_round();
            }
        }
    }

    /// Syncs the log. With ASYNC_FLUSH, does so only if a sync was requested, if enough bytes are
    /// unflushed, or if `flushCommitLogThoroughInterval` has expired (upstream
    /// `FlushRealTimeService`).
    pub(super) fn flush_round(&self) {
        let is_requested = self.flush_requested.take();
        let is_async = self.config.flush == FlushDiskType::AsyncFlush;
        let unflushed_bytes = || self.written_offset().saturating_sub(self.flushed_offset());
        let is_below_least_pages =
            unflushed_bytes() < u64::from(self.config.flush_least_pages) * 4096;
        let is_recently_flushed =
            || self.since_last_flush.lock().elapsed() < self.config.flush_thorough_interval;
        if !is_requested && is_async && is_below_least_pages && is_recently_flushed() {
            return;
        }

        *self.since_last_flush.lock() = Stopwatch::start();
        loop {
            if unflushed_bytes() == 0 || self.has_fatal_error.load(Ordering::Acquire) {
                return;
            }
            self.flush_to_disk();

            // Sync again if more data was written during the sync. With ASYNC_FLUSH, do so only if
            // there is a lot of new data.
            let new_bytes = unflushed_bytes();
            if new_bytes == 0 || (is_async && new_bytes < self.config.early_flush_threshold_bytes) {
                return;
            }
        }
    }

    /// Syncs everything that is written so far. If this fails, the store fails permanently, because
    /// the kernel may have lost the data.
    pub(super) fn flush_to_disk(&self) {
        let flush_guard = self.flush_lock.lock();
        let target_timestamp = self.last_written_store_timestamp.load(Ordering::Acquire);
        let target = self.written_offset();

        // Sync each segment that has unsynced data.
        let mut position = self.flushed_offset();
        while position < target {
            let Some(segment) = self.log.at(position) else {
                // Retention deleted this segment.
                position = self.log.min_offset().max(position + 1);
                continue;
            };

            // A write of the previous process may have failed unnoticed, and a sync alone would not
            // repeat it. So write that process's unsynced data again first.
            let inherited_end = self
                .previous_run_end_phy_offset
                .load(Ordering::Relaxed)
                .min(segment.end());
            let rewrite_result = if position < inherited_end {
                self.log.rewrite(&segment, position, inherited_end)
            } else {
                Ok(())
            };
            if let Err(e) = rewrite_result.and_then(|()| self.log.sync(&segment)) {
                // Release the lock first, because `poison` calls the listeners, which may shut the
                // store down.
                drop(flush_guard);
                self.poison(format!("fdatasync {}: {e}", segment.path.display()));
                return;
            }
            position = segment.end();
        }

        // Everything up to `target` is on disk now.
        self.last_flushed_store_timestamp
            .store(target_timestamp, Ordering::Release);
        self.flushed_offset.fetch_max(target, Ordering::AcqRel);
        self.flush_state_file.record_sync(target);
        self.debug_check();
        drop(flush_guard);

        self.wake_flush_waiters();
        self.notify_watermarks();
    }

    /// One round of the dispatch thread: saves the positions of Raft entries, the queues, the
    /// offsets and the table of the light queues.
    pub(super) fn dispatch_round(&self) {
        let frames_result = self
            .raft_frame_index
            .as_ref()
            .map_or(Ok(()), RaftFramePositionIndex::save);
        // The saved positions are only a cache, and a lack of space or descriptors is reported
        // elsewhere.
        if let Err(error) = frames_result
            && !error.is_disk_full()
            && !error.is_descriptor_shortage()
        {
            tracing::warn!(%error, "could not save the positions of the Raft entries");
        }

        // A full disk may keep the table of the light queues from being saved. That is harmless:
        // the next start only has to read more of their journal.
        let save_table = || recovery::ignore_disk_full(self.queues.light_queue_index.save_if_due());
        if let Err(error) = self.save_offsets(false).and_then(|()| save_table()) {
            self.background_failed(error);
        }
    }

    /// Handles errors of the background work. If the disk is full or descriptors are lacking, the
    /// data stays in memory and is written later. After any other error the store fails
    /// permanently.
    pub(crate) fn background_failed(&self, error: StoreError) {
        if error.is_descriptor_shortage() {
            self.relieve_descriptor_shortage(&error);
        } else if error.is_disk_full() {
            self.pause_writes(NotWritableReason::DiskFull(error_chain(&error)));
        } else {
            self.poison(error_chain(&error));
        }
    }

    /// Logs a shortage of file descriptors, and closes the files that the store can do without, so
    /// that the next attempt may succeed.
    pub(super) fn relieve_descriptor_shortage(&self, error: &StoreError) {
        self.descriptor_shortage_logger
            .of_descriptor_shortage(error);
        self.queues.close_cached_files();
    }

    /// Syncs queues and index, if they are not synced up to `position` yet.
    pub(crate) fn sync_queues_up_to(&self, position: u64) -> Result<(), StoreError> {
        if self.checkpoint.lock().dispatch_synced_phy_offset >= position {
            return Ok(());
        }
        self.save_offsets(true)
    }

    /// Writes the queues to their files, then saves the offsets from which recovery starts. If a
    /// sync is due, or if `force_sync` is set, also writes the index and the table of queues, and
    /// syncs everything.
    pub(super) fn save_offsets(&self, force_sync: bool) -> Result<(), StoreError> {
        let mut checkpoint_writer = self.checkpoint.lock();

        // A sync also writes the table of queues, which lists where each queue ends. Read these
        // ends before the dispatch progress, so that the table includes no unit past the saved
        // offsets.
        let is_sync_due = self.is_queue_sync_due(&checkpoint_writer) || force_sync;
        let table_snapshot = is_sync_due.then(|| (self.confirm_offset(), self.queues.ends()));
        let progress = self.dispatch_progress();

        self.queues.write_dirty(self.tail_cache.min_offset())?;
        self.update_index(&mut checkpoint_writer, progress.phy_offset, is_sync_due)?;

        // Stop here if the saved offsets are still current and nothing has to be synced.
        let saved_offsets = &checkpoint_writer.recovery_checkpoint;
        let has_changed = progress.phy_offset != saved_offsets.dispatched_phy_offset
            || saved_offsets.queue_count != self.queues.count_on_disk() as u64;
        let has_unsynced_records =
            progress.phy_offset > checkpoint_writer.dispatch_synced_phy_offset;
        let must_sync = force_sync || (is_sync_due && has_unsynced_records);
        if !has_changed && !must_sync {
            return Ok(());
        }

        // Sync queues and index. Build the table first, so that it lists only units and index files
        // that this sync includes.
        let mut new_table = None;
        if must_sync && let Some((table_end, queue_ends)) = table_snapshot {
            let index_files = self.index.as_ref().map(IndexService::names);
            new_table = Some(queue_table::QueueTable {
                queues: self.queues.durable_ranges(&queue_ends),
                index_file_names: index_files.unwrap_or_default(),
            });

            self.queues.sync()?;
            if let Some(index) = &self.index {
                index.sync()?;
            }
            checkpoint_writer.since_last_sync = Stopwatch::start();
            checkpoint_writer.dispatch_synced_phy_offset = progress.phy_offset;
            checkpoint_writer
                .recovery_checkpoint
                .queue_manifest_end_phy_offset = table_end;
        }

        // Save the checkpoint and the offsets. After a sync, also write the table and sync these
        // files.
        self.update_recovery_checkpoint(&mut checkpoint_writer, &progress, must_sync);
        let path = self.config.root.join("checkpoint");
        checkpoint_writer
            .files
            .write(&checkpoint_writer.recovery_checkpoint)
            .map_err(|e| StoreError::io("write", &path, e))?;

        if let Some(new_table) = new_table {
            let table_path = self.config.root.join(QUEUE_TABLE);
            queue_table::write(&table_path, &new_table)
                .map_err(|e| StoreError::io("write", table_path, e))?;
            checkpoint_writer
                .files
                .sync()
                .map_err(|e| StoreError::sync(&path, e))?;
        }
        Ok(())
    }

    /// Whether enough time has passed, or enough bytes were dispatched, since queues and index were
    /// last synced.
    fn is_queue_sync_due(&self, state: &CheckpointWriter) -> bool {
        let unsynced_bytes = self
            .confirm_offset()
            .saturating_sub(state.dispatch_synced_phy_offset);
        let has_interval_expired = self.config.spawns_background_threads
            && state.since_last_sync.elapsed() >= SYNC_INTERVAL;
        has_interval_expired || unsynced_bytes >= OFFSETS_BYTES
    }

    /// Reads how far records are dispatched, and notes that the index of the light queues is
    /// complete up to that position. Takes the writer lock, so that the values are from the same
    /// moment.
    fn dispatch_progress(&self) -> DispatchProgress {
        let writer = self.writer.lock();
        self.queues.light_queue_index.cover(self.confirm_offset());
        let progress = DispatchProgress {
            phy_offset: self.confirm_offset(),
            last_record_phy_offset: writer.last_record_phy_offset,
            last_store_timestamp: self.last_written_store_timestamp.load(Ordering::Acquire),
        };
        drop(writer);

        // While we held the lock, other threads left their records for us to write.
        self.drive();
        progress
    }

    /// Adds the pending keys to the index. Writes the index to its files only if `must_write` is
    /// set, or if the log has moved far since the last write.
    ///
    /// Writes are kept rare because nearly every key dirties another page of the hash table. After
    /// a kill, recovery indexes the log again from the last record that was written to the index.
    fn update_index(
        &self,
        state: &mut CheckpointWriter,
        dispatched_end: u64,
        must_write: bool,
    ) -> Result<(), StoreError> {
        let Some(index) = &self.index else {
            return Ok(());
        };

        let is_recently_written = state
            .index_written_phy_offset
            .is_some_and(|position| dispatched_end.abs_diff(position) < OFFSETS_BYTES);
        if is_recently_written && !must_write {
            index.catch_up()?;
        } else {
            index.write()?;
            state.index_written_phy_offset = index.last_phy();
        }
        Ok(())
    }

    /// Updates in `checkpoint_writer` the content of the two files from which recovery starts,
    /// without writing them: upstream's `checkpoint`, and this broker's `offsets`, which includes a
    /// copy of the former.
    ///
    /// `are_queues_synced` says whether the caller has just synced the queues up to `progress`.
    fn update_recovery_checkpoint(
        &self,
        checkpoint_writer: &mut CheckpointWriter,
        progress: &DispatchProgress,
        are_queues_synced: bool,
    ) {
        let log_synced_end = self.flushed_offset();
        let log_synced_timestamp = self.last_flushed_store_timestamp.load(Ordering::Acquire);
        let queues_synced_end = checkpoint_writer.dispatch_synced_phy_offset;
        let saved_offsets = &mut checkpoint_writer.recovery_checkpoint;

        // Upstream's checkpoint has the store timestamp of the newest record that is on disk, for
        // the log ("physic") and for the queues ("logics"). These timestamps never move back here.
        let upstream = &mut saved_offsets.checkpoint;
        upstream.physic_msg_timestamp = upstream.physic_msg_timestamp.max(log_synced_timestamp);
        if are_queues_synced {
            upstream.logics_msg_timestamp = upstream
                .logics_msg_timestamp
                .max(progress.last_store_timestamp);
        }

        // After a kill, Apache's broker deletes each index file whose newest entry is later than
        // the index timestamp (`IndexService.load`), but indexes only the last seconds of the log
        // again. So keep this timestamp ahead of all entries, even if the index is not synced.
        if self.index.is_some() {
            let ahead_of_entries =
                progress.last_store_timestamp + crate::recovery::checkpoint::SAFETY_MS;
            upstream.index_msg_timestamp = upstream.index_msg_timestamp.max(ahead_of_entries);
        }

        // This broker does not maintain upstream's confirm offset. Clear any value that Apache's
        // broker has left, because it would be stale.
        upstream.confirm_phy_offset = 0;

        // After a power cut, recovery reads the log from the saved synced position, so the log must
        // be on disk up to there, too. While the log lags, keep the previous position. The log's
        // own synced end cannot serve instead, because on a slave it may lie inside a record.
        if queues_synced_end <= log_synced_end {
            saved_offsets.dispatch_synced_phy_offset = queues_synced_end;
        }

        // After a kill or a clean stop, recovery starts at the dispatched position instead. The
        // other values let it check that the log, the queues and the index are still complete.
        saved_offsets.dispatched_phy_offset = progress.phy_offset;
        saved_offsets.last_record_phy_offset = progress.last_record_phy_offset;
        saved_offsets.queue_count = self.queues.count_on_disk() as u64;
        saved_offsets.last_indexed_phy_offset = self
            .index
            .as_ref()
            .and_then(IndexService::last_phy)
            .unwrap_or(u64::MAX);
        self.update_fingerprints(saved_offsets);
    }

    /// Stores in `offsets` the fingerprints that identify this log. If the log cannot be read, the
    /// fingerprints keep their old values, and the next start may rebuild the queues.
    pub(super) fn update_fingerprints(&self, offsets: &mut CrashRecoveryCheckpoint) {
        let fingerprint_at = |position| {
            let mut head = Vec::with_capacity(RECORD_HEAD_BYTES);
            self.read_log(position, RECORD_HEAD_BYTES, &mut head).ok()?;
            Some(identity::fingerprint(&head))
        };

        let last_record = offsets.last_record_phy_offset;
        let has_last_record = (self.log.min_offset()..self.written_offset()).contains(&last_record);
        if has_last_record && let Some(fingerprint) = fingerprint_at(last_record) {
            offsets.last_record_fingerprint = fingerprint;
        }

        let synced_file = identity::synced_file(&self.log, offsets.dispatch_synced_phy_offset);
        if let Some(fingerprint) = synced_file.and_then(fingerprint_at) {
            offsets.synced_file_fingerprint = fingerprint;
        }
    }

    /// Prepares disk space after the end of the log, so that writes are faster. With SYNC_FLUSH the
    /// space is filled with zeros, because a sync of blocks that were written before takes half the
    /// time. With ASYNC_FLUSH the space is only allocated. An error just ends the round, because
    /// the writer will run into it, too, and handle it.
    pub(super) fn prepare_round(&self) {
        loop {
            // The log must not get a new start between choosing a position and creating its
            // segment.
            let reset_guard = self.commit_log_reset_lock.lock();
            let written_end = self.written_offset();
            let from = self.next_prepare_start(written_end);

            let is_far_enough_ahead = from >= written_end + PREPARE_AHEAD;
            let is_stopping = || self.signals.stop.load(Ordering::Acquire);
            if is_far_enough_ahead || is_stopping() || self.writable().is_err() {
                return;
            }

            // Prepare only the segment that is being written, and the next one.
            let segment_size = self.log.segment_size();
            let current_segment_start = written_end - written_end % segment_size;
            if from >= current_segment_start + 2 * segment_size {
                return;
            }
            let Ok(segment) = self.log.ensure(from) else {
                return;
            };
            drop(reset_guard);

            // Prepare one step. The position advances even if that fails, so the step is not tried
            // again.
            let to = (from + PREPARE_STEP)
                .min(segment.end())
                .min(written_end + PREPARE_AHEAD);
            let is_prepared = match self.config.flush {
                FlushDiskType::AsyncFlush => crate::fs::platform::reserve(
                    &segment.file,
                    from - segment.base_offset,
                    to - from,
                ),
                FlushDiskType::SyncFlush => self.zero_ahead(&segment, from, to),
            };
            self.preallocated_offset.store(to, Ordering::Relaxed);
            if !is_prepared {
                return;
            }
        }
    }

    /// Where to prepare disk space next: where the last step ended or, if the writer has come too
    /// close to that position, at a block boundary ahead of the writer.
    fn next_prepare_start(&self, written_end: u64) -> u64 {
        let prepared_end = self.preallocated_offset.load(Ordering::Relaxed);
        let earliest_start = match self.config.flush {
            FlushDiskType::SyncFlush => written_end + PREPARE_MARGIN,
            FlushDiskType::AsyncFlush => written_end,
        };
        if prepared_end >= earliest_start {
            prepared_end
        } else {
            earliest_start.next_multiple_of(4096)
        }
    }

    /// Fills `from..to` with zeros and syncs them. Returns false if the writer has reached this
    /// range, or after an I/O error.
    pub(super) fn zero_ahead(
        &self,
        segment: &crate::commit_log::segment::CommitLogSegment,
        from: u64,
        to: u64,
    ) -> bool {
        const PIECE: u64 = 1 << 20;
        let zeros = vec![0; PIECE as usize];
        let mut position = from;

        while position < to {
            // Never overwrite records: first announce where the zeros start, and only then check
            // how far the writer has come. The writer does the same in reverse, and waits for the
            // lock if the ranges overlap (see "Zero fill" in the parent module).
            let _zeroing = self.zero_fill_lock.lock();
            self.zero_fill_start_phy_offset
                .store(position, Ordering::Relaxed);
            fence(Ordering::SeqCst);

            let end = to.min(position + PIECE);
            let is_ahead_of_writer =
                self.ongoing_write_end_phy_offset.load(Ordering::Relaxed) <= position;
            let result = if is_ahead_of_writer {
                crate::fs::disk::write_all_at(
                    &*self.disk,
                    &segment.file,
                    &zeros[..(end - position) as usize],
                    position - segment.base_offset,
                )
            } else {
                // Give up, as after an I/O error.
                Err(io::ErrorKind::Other.into())
            };
            self.zero_fill_start_phy_offset
                .store(u64::MAX, Ordering::Release);

            if result.is_err() {
                return false;
            }
            position = end;
        }

        // Sync the zeros now, in the background, so that the next sync of messages is not delayed.
        // Linux reports a failed write only once for each open file. So open the file again here;
        // otherwise this sync could consume an error that the thread that syncs messages must see.
        File::open(&segment.path)
            .and_then(|file| self.disk.sync_data(&file))
            .is_ok()
    }

    /// One round of the cleanup thread: retries a postponed write, checks the disk usage, and runs
    /// retention if it is due.
    pub(super) fn clean_round(&self) {
        if self.is_write_postponed.swap(false, Ordering::AcqRel) {
            // Retry the round that found no space or no descriptor. If it fails again, it sets
            // `is_write_postponed` again.
            self.resume_dispatch();
            self.drive();
        }

        self.check_disk();
        let is_due = self
            .since_last_cleanup
            .lock()
            .is_none_or(|last| last.elapsed() >= self.config.clean_resource_interval);
        if is_due || self.is_manual_cleanup_requested.load(Ordering::Acquire) {
            self.retention_round();
            *self.since_last_cleanup.lock() = Some(Stopwatch::start());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::SystemClock;
    use crate::put::{PutMessage, TagsCode};

    #[test]
    fn no_segment_is_preallocated_for_a_log_that_was_reset() {
        const SIZE: u64 = 1 << 20;
        let dir = tempfile::tempdir().unwrap();
        let mut config = StoreConfig::new(dir.path());
        config.segment_size = SIZE;
        config.consume_queue_file_size = 20 * 100;
        config.spawns_background_threads = false;
        let store = MessageStore::open(config, Arc::new(SystemClock)).unwrap();

        std::thread::scope(|scope| {
            let resets = scope.spawn(|| {
                for start in (1..200).map(|n| n * 4 * SIZE) {
                    store.truncate_to(store.log.min_offset()).unwrap();
                    store.start_at(start).unwrap();
                    assert_eq!(store.log.min_offset(), start);
                }
            });
            while !resets.is_finished() {
                store.preallocated_offset.store(0, Ordering::Relaxed);
                store.prepare_round();
            }
        });
    }

    #[test]
    fn records_appended_while_offsets_are_saved_are_not_reported_as_synced() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = StoreConfig::new(dir.path());
        config.segment_size = 1 << 20;
        config.consume_queue_file_size = 20 * 100;
        let store = MessageStore::open(config, Arc::new(SystemClock)).unwrap();
        let queue = store.queue("t", 3).unwrap();

        let put = || {
            let message = PutMessage {
                queue: &queue,
                flag: 0,
                sys_flag: 0,
                born_timestamp: 0,
                born_host: "127.0.0.1:1".parse().unwrap(),
                store_host: "127.0.0.1:2".parse().unwrap(),
                reconsume_times: 0,
                prepared_transaction_offset: 0,
                body: b"body",
                properties: b"",
                tags_code: TagsCode::Hash(0),
                unique_key: "",
                keys: "",
            };
            store.append(&[message]).unwrap();
            store.drive_blocking();
        };
        put();

        let ends = store.queues.ends();
        put();
        store.queues.write_dirty(u64::MAX).unwrap();
        assert_eq!(queue.max_offset(), 2);
        assert_eq!(
            store.queues.durable_ranges(&ends)[&("t".to_owned(), 3)].max_offset,
            1
        );

        let ends = store.queues.ends();
        assert_eq!(
            store.queues.durable_ranges(&ends)[&("t".to_owned(), 3)].max_offset,
            2
        );
        store.shutdown();
    }
}

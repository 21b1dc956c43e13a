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

    /// Syncs the log if that was requested, if enough bytes are unflushed, or if
    /// `flushCommitLogThoroughInterval` has expired (upstream `FlushRealTimeService`).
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

            // Continue while there is new data. With ASYNC_FLUSH, only if there is a lot.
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
        let timestamp = self.last_written_store_timestamp.load(Ordering::Acquire);
        let target = self.written_offset();

        let mut position = self.flushed_offset();
        while position < target {
            let Some(segment) = self.log.at(position) else {
                // Retention deleted this segment.
                position = self.log.min_offset().max(position + 1);
                continue;
            };

            // Unsynced data of the previous process must be written again before it is synced.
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
                // Release the lock first, because listeners are called now and may shut the store
                // down.
                drop(flush_guard);
                self.poison(format!("fdatasync {}: {e}", segment.path.display()));
                return;
            }
            position = segment.end();
        }

        self.last_flushed_store_timestamp
            .store(timestamp, Ordering::Release);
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

        // If the table of the light queues is not saved, the next start only reads more of their
        // journal.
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
    /// sync is due, or if `force_sync` is set, the index is written too, and everything is synced.
    pub(super) fn save_offsets(&self, force_sync: bool) -> Result<(), StoreError> {
        let mut state = self.checkpoint.lock();

        // Read the ends of the queues before the dispatch progress, so that the table of queues
        // includes no unit past the saved offsets.
        let is_sync_due = self.is_queue_sync_due(&state) || force_sync;
        let table_snapshot = is_sync_due.then(|| (self.confirm_offset(), self.queues.ends()));
        let progress = self.dispatch_progress();

        self.queues.write_dirty(self.tail_cache.min_offset())?;
        self.update_index(&mut state, progress.phy_offset, is_sync_due)?;

        let has_changed = progress.phy_offset != state.recovery_checkpoint.dispatched_phy_offset
            || state.recovery_checkpoint.queue_count != self.queues.count_on_disk() as u64;
        let has_unsynced_records = progress.phy_offset > state.dispatch_synced_phy_offset;
        let must_sync = force_sync || (is_sync_due && has_unsynced_records);
        if !has_changed && !must_sync {
            return Ok(());
        }

        let mut manifest = None;
        if must_sync && let Some((table_end, queue_ends)) = table_snapshot {
            let index_files = self.index.as_ref().map(IndexService::names);
            manifest = Some(queue_table::QueueTable {
                queues: self.queues.durable_ranges(&queue_ends),
                index_file_names: index_files.unwrap_or_default(),
            });

            self.queues.sync()?;
            if let Some(index) = &self.index {
                index.sync()?;
            }
            state.since_last_sync = Stopwatch::start();
            state.dispatch_synced_phy_offset = progress.phy_offset;
            state.recovery_checkpoint.queue_manifest_end_phy_offset = table_end;
        }

        self.update_recovery_checkpoint(&mut state, &progress, must_sync);
        let path = self.config.root.join("checkpoint");
        state
            .files
            .write(&state.recovery_checkpoint)
            .map_err(|e| StoreError::io("write", &path, e))?;

        if let Some(manifest) = manifest {
            let table_path = self.config.root.join(QUEUE_TABLE);
            queue_table::write(&table_path, &manifest)
                .map_err(|e| StoreError::io("write", table_path, e))?;
            state.files.sync().map_err(|e| StoreError::sync(&path, e))?;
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

    /// Reads how far records are dispatched. Takes the writer lock, so that the values belong
    /// together, and notes that the index of the light queues is complete up to there.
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
    /// Writes are rare because nearly every key changes another page of slots. After a kill, the
    /// log is indexed again from the last record that was written.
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

    /// Brings the checkpoint and the offsets in `state` up to date, without writing them.
    fn update_recovery_checkpoint(
        &self,
        state: &mut CheckpointWriter,
        progress: &DispatchProgress,
        are_queues_synced: bool,
    ) {
        let flushed_offset = self.flushed_offset();
        let flushed_timestamp = self.last_flushed_store_timestamp.load(Ordering::Acquire);
        let offsets = &mut state.recovery_checkpoint;

        let checkpoint = &mut offsets.checkpoint;
        checkpoint.physic_msg_timestamp = checkpoint.physic_msg_timestamp.max(flushed_timestamp);
        if are_queues_synced {
            checkpoint.logics_msg_timestamp = checkpoint
                .logics_msg_timestamp
                .max(progress.last_store_timestamp);
        }
        if self.index.is_some() {
            // After a kill, upstream deletes an index file that ends later than this
            // (`IndexService.load`), and rebuilds only the entries of the last seconds.
            checkpoint.index_msg_timestamp = checkpoint
                .index_msg_timestamp
                .max(progress.last_store_timestamp + crate::recovery::checkpoint::SAFETY_MS);
        }
        checkpoint.confirm_phy_offset = 0;

        // Recovery starts to read at the synced position, so the log must be on disk up to it. The
        // flushed offset cannot take its place, because on a slave that may lie inside a record.
        if state.dispatch_synced_phy_offset <= flushed_offset {
            offsets.dispatch_synced_phy_offset = state.dispatch_synced_phy_offset;
        }

        offsets.dispatched_phy_offset = progress.phy_offset;
        offsets.last_record_phy_offset = progress.last_record_phy_offset;
        offsets.queue_count = self.queues.count_on_disk() as u64;
        offsets.last_indexed_phy_offset = self
            .index
            .as_ref()
            .and_then(IndexService::last_phy)
            .unwrap_or(u64::MAX);
        self.update_fingerprints(offsets);
    }

    /// Stores in `offsets` the fingerprints that identify this log. If the log cannot be read, they
    /// keep their old values, and the next start may rebuild the queues.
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
    /// time. With ASYNC_FLUSH it is only allocated. Errors are ignored; the writer will meet them
    /// itself.
    pub(super) fn prepare_round(&self) {
        loop {
            let reset_guard = self.commit_log_reset_lock.lock();
            let written_end = self.written_offset();
            let from = self.next_prepare_start(written_end);
            if from >= written_end + PREPARE_AHEAD
                || self.signals.stop.load(Ordering::Acquire)
                || self.writable().is_err()
            {
                return;
            }

            // Prepare only the segment that is being written, and the next one.
            let segment_size = self.log.segment_size();
            if from >= written_end - written_end % segment_size + 2 * segment_size {
                return;
            }
            let Ok(segment) = self.log.ensure(from) else {
                return;
            };
            drop(reset_guard);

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
    /// close to that, at the border of a block ahead of the writer.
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
            // Announce the range before looking at the writer's (see "Zero fill" in the parent
            // module).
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
        // Linux reports a failed write only once for each open file. So open the file again here,
        // or the thread that syncs messages could miss an error.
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

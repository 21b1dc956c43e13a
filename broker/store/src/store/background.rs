//! The work of the background threads: syncing the log, saving offsets, preparing disk space.

use super::*;
use crate::fs::disk::FallocateMode;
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
    /// Dispatches repaired records that recovery has skipped, and rebuilds corrupted indexes.
    Rebuild,
}

/// A snapshot of how far the log's records have been dispatched, that is, added to the queues and
/// the index.
struct DispatchProgress {
    /// The log position up to which records have been dispatched. This is the store's confirm
    /// offset at the time of the snapshot.
    phy_offset: u64,
    /// The log position at which the last dispatched record starts, or `u64::MAX` if there is no
    /// such record.
    last_record_phy_offset: u64,
    /// Store timestamp of the last written record.
    last_store_timestamp: i64,
}

/// The end offsets of all queues at one moment. The queue table is built from such a snapshot.
struct QueueEndsSnapshot {
    /// The confirm offset at that moment.
    confirm_offset: u64,
    queue_ends: std::collections::HashMap<u64, i64>,
}

impl MessageStore {
    /// Runs one background task now, even if it is not due. This is meant for a store in which
    /// [`StoreConfig::spawns_background_threads`] is off, so that the caller decides the order of
    /// the tasks.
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
            StoreBackgroundTaskKind::Rebuild => self.rebuild_round(),
        }
    }

    /// Syncs the log (upstream `FlushRealTimeService`). With ASYNC_FLUSH, the log is synced only if
    /// a sync was requested, if enough bytes are unflushed, or if `flushCommitLogThoroughInterval`
    /// has expired.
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

    /// Syncs everything that is written to the log so far. If the sync fails, the store is poisoned
    /// (it fails permanently), because the kernel may have lost the data.
    pub(super) fn flush_to_disk(&self) {
        let flush_guard = self.flush_lock.lock();
        let written_timestamp = self.last_written_store_timestamp.load(Ordering::Acquire);
        let written_end = self.written_offset();

        // Sync each segment that has unsynced data.
        let mut position = self.flushed_offset();
        while position < written_end {
            let Some(segment) = self.log.at(position) else {
                // Retention deleted this segment.
                position = self.log.min_offset().max(position + 1);
                continue;
            };

            // The log before `previous_run_end` was written by the previous run of the broker, and
            // may still be unsynced in the page cache. If the kernel has already failed to write
            // that data to disk, a sync alone would not try again. So write that data again first.
            let previous_run_end = self
                .previous_run_end_phy_offset
                .load(Ordering::Relaxed)
                .min(segment.end());
            let rewrite_result = if position < previous_run_end {
                self.log.rewrite(&segment, position, previous_run_end)
            } else {
                Ok(())
            };
            if let Err(e) = rewrite_result.and_then(|()| self.log.sync(&segment)) {
                // Release the flush lock first, because `poison` calls the store's listeners, which
                // may shut the store down.
                drop(flush_guard);
                self.poison(format!("fdatasync {}: {e}", segment.path.display()));
                return;
            }
            position = segment.end();
        }

        // Everything up to `written_end` is on disk now.
        self.last_flushed_store_timestamp
            .store(written_timestamp, Ordering::Release);
        self.flushed_offset.fetch_max(written_end, Ordering::AcqRel);
        self.flush_state_file.record_sync(written_end);
        self.debug_check_watermarks();
        drop(flush_guard);

        self.wake_flush_waiters();
        self.notify_watermarks();
    }

    /// Runs one round of the dispatch thread. The round saves the queues, the recovery offsets, the
    /// table of the light queues, the positions of Raft entries, and the durable end of the log.
    pub(super) fn dispatch_round(&self) {
        self.flush_state_file.sync_if_dirty();

        self.save_frame_index(RaftFramePositionIndex::save);

        // After a device error, write all files again even if nothing has changed. Otherwise a
        // round that writes nothing would succeed, and the store would conclude that the disk works
        // again.
        let force_sync = self.is_background_write_failing.load(Ordering::Acquire)
            && matches!(*self.pause_reason.lock(), NotWritableReason::DeviceError(_));

        // Save the queues and the offsets, and then the table of the light queues. If the disk is
        // too full for that table, the next start only has to read more of the light queues'
        // journal.
        let save_result = self
            .save_offsets(force_sync)
            .and_then(|()| recovery::ignore_disk_full(self.queues.light_queue_index.save_if_due()));
        match save_result {
            Ok(()) => self
                .is_background_write_failing
                .store(false, Ordering::Release),
            Err(error) => self.background_failed(error),
        }
    }

    /// Calls `save` if this is a Raft log. An error is only logged, because the saved positions of
    /// Raft entries are a cache. A lack of disk space or file descriptors is reported elsewhere.
    fn save_frame_index(&self, save: fn(&RaftFramePositionIndex) -> Result<(), StoreError>) {
        if let Some(Err(error)) = self.raft_frame_index.as_ref().map(save)
            && !error.is_disk_full()
            && !error.is_descriptor_shortage()
        {
            tracing::warn!(%error, "could not save the positions of the Raft entries");
        }
    }

    /// Handles errors of the background work. If the operation can be repeated, the data stays in
    /// memory and is written later. After any other error the store fails permanently.
    pub(crate) fn background_failed(&self, error: StoreError) {
        if error.is_descriptor_shortage() {
            self.relieve_descriptor_shortage(&error);
        } else if error.is_retryable() {
            self.is_background_write_failing
                .store(true, Ordering::Release);
            self.pause_writes_after(&error);
        } else {
            self.poison(error_chain(&error));
        }
    }

    /// Logs a shortage of file descriptors, and closes files that need not stay open, so that the
    /// next attempt may succeed.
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

    /// Writes the consume queues to their files, and then saves the *recovery checkpoint*, which
    /// holds the log offsets from which recovery starts. These offsets come from the *dispatch
    /// progress*, which says how far the log's records have been added to the queues.
    ///
    /// From time to time a *sync* is due, and `force_sync` makes it due now. A sync also writes the
    /// index and the *queue table*, which lists where each consume queue ends. It then makes all
    /// these files durable.
    pub(super) fn save_offsets(&self, force_sync: bool) -> Result<(), StoreError> {
        self.write_checkpoint(&mut self.checkpoint.lock(), force_sync, None)
    }

    /// Does the work of [`Self::save_offsets`]. The checkpoint and the queue table leave out the
    /// queues of `excluded_topic`.
    pub(super) fn write_checkpoint(
        &self,
        checkpoint_writer: &mut CheckpointWriter,
        force_sync: bool,
        excluded_topic: Option<&str>,
    ) -> Result<(), StoreError> {
        self.save_skipped_ranges()?;

        // A sync needs the ends of the queues for the queue table. Read them before the dispatch
        // progress, so that the table counts no record that lies beyond the checkpoint's offsets.
        let is_sync_due = self.is_queue_sync_due(checkpoint_writer) || force_sync;
        let queue_ends_snapshot = is_sync_due.then(|| QueueEndsSnapshot {
            confirm_offset: self.confirm_offset(),
            queue_ends: self.queues.ends(),
        });
        let progress = self.dispatch_progress();

        self.queues.write_dirty(self.tail_cache.min_offset())?;
        self.update_index(checkpoint_writer, progress.phy_offset, is_sync_due)?;

        // Stop here if the checkpoint is still current and nothing has to be synced. A sync that is
        // due but not forced is skipped if it would not change the queue table.
        let saved_checkpoint = &checkpoint_writer.recovery_checkpoint;
        let has_changed = progress.phy_offset != saved_checkpoint.dispatched_phy_offset
            || saved_checkpoint.queue_count != self.queues.count_on_disk() as u64;
        let has_unsynced_records =
            progress.phy_offset > checkpoint_writer.dispatch_synced_phy_offset;
        let is_table_outdated = has_unsynced_records || checkpoint_writer.is_queue_table_incomplete;
        let must_sync = force_sync || (is_sync_due && is_table_outdated);
        if !has_changed && !must_sync {
            return Ok(());
        }

        // Sync the queues and the index if necessary, which yields the new queue table. `must_sync`
        // implies `is_sync_due`, so the snapshot always exists in that case.
        let mut new_queue_table = match queue_ends_snapshot {
            Some(snapshot) if must_sync => Some(self.sync_queues_and_index(
                checkpoint_writer,
                &snapshot,
                progress.phy_offset,
            )?),
            _ => None,
        };

        // Save the checkpoint. If the queues were synced, also write the queue table and sync the
        // checkpoint's files.
        let are_queues_synced = must_sync;
        self.update_recovery_checkpoint(checkpoint_writer, &progress, are_queues_synced);
        checkpoint_writer.excluded_topic = None;
        if let (Some(topic), Some(table)) = (excluded_topic, &mut new_queue_table) {
            table.queues.retain(|(name, _), _| name != topic);
            let excluded_count = self.queues.queues_of(topic).len() as u64;
            let queue_count = &mut checkpoint_writer.recovery_checkpoint.queue_count;
            *queue_count = queue_count.saturating_sub(excluded_count);
        }

        let checkpoint_path = self.config.root.join("checkpoint");
        checkpoint_writer
            .files
            .write(&checkpoint_writer.recovery_checkpoint)
            .map_err(|e| StoreError::io("write", &checkpoint_path, e))?;

        if let Some(new_queue_table) = new_queue_table {
            let table_path = self.config.root.join(QUEUE_TABLE);
            queue_table::write(&*self.disk, &table_path, &new_queue_table)
                .map_err(|e| StoreError::io("write", table_path, e))?;
            checkpoint_writer
                .files
                .sync()
                .map_err(|e| StoreError::sync(&checkpoint_path, e))?;
        }
        Ok(())
    }

    /// Syncs the queues and the index, and notes in `checkpoint_writer` that they are on disk up to
    /// `dispatched_end`. Returns the queue table that describes what was synced.
    fn sync_queues_and_index(
        &self,
        checkpoint_writer: &mut CheckpointWriter,
        snapshot: &QueueEndsSnapshot,
        dispatched_end: u64,
    ) -> Result<queue_table::QueueTable, StoreError> {
        // Build the queue table before the sync. The table then lists only queue entries and index
        // files that the sync makes durable.
        let index_files = self.index.as_ref().map(IndexService::names);
        let table = queue_table::QueueTable {
            queues: self.queues.durable_ranges(&snapshot.queue_ends),
            index_file_names: index_files.unwrap_or_default(),
        };

        self.queues.sync()?;
        if let Some(index) = &self.index {
            index.sync()?;
        }
        self.save_frame_index(RaftFramePositionIndex::sync);

        checkpoint_writer.since_last_sync = Stopwatch::start();
        checkpoint_writer.is_queue_table_incomplete = false;
        checkpoint_writer.dispatch_synced_phy_offset = dispatched_end;
        checkpoint_writer
            .recovery_checkpoint
            .queue_table_end_phy_offset = snapshot.confirm_offset;
        Ok(table)
    }

    /// Whether enough time has passed, or enough bytes were dispatched, since queues and index were
    /// last synced. An incomplete queue table ends the interval early.
    fn is_queue_sync_due(&self, state: &CheckpointWriter) -> bool {
        let unsynced_bytes = self
            .confirm_offset()
            .saturating_sub(state.dispatch_synced_phy_offset);
        let has_interval_expired = self.config.spawns_background_threads
            && (state.is_queue_table_incomplete
                || state.since_last_sync.elapsed() >= SYNC_INTERVAL);
        has_interval_expired || unsynced_bytes >= OFFSETS_BYTES
    }

    /// Returns how far records are dispatched, and marks the index of the light queues as complete
    /// up to that position. Takes the writer lock, so that all returned values are from the same
    /// moment.
    fn dispatch_progress(&self) -> DispatchProgress {
        let writer = self.writer.lock();
        self.queues
            .light_queue_index
            .mark_indexed_until(self.confirm_offset());
        let progress = DispatchProgress {
            phy_offset: self.confirm_offset(),
            last_record_phy_offset: writer.last_record_phy_offset,
            last_store_timestamp: self.last_written_store_timestamp.load(Ordering::Acquire),
        };
        drop(writer);

        // While we held the writer lock, other threads could not write their records and left that
        // work to us. Write those records now.
        self.drive();
        progress
    }

    /// Adds the pending keys to the index. Writes the index to its files only if `must_write` is
    /// set, or if the log has moved far since the last write.
    ///
    /// The index is written rarely, because nearly every key dirties another page of its hash
    /// table. Keys that were not written are not lost if the process is killed: recovery indexes
    /// the log again, from the last record whose keys were written.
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

    /// Updates the recovery checkpoint in `checkpoint_writer`, without writing it to disk.
    ///
    /// The recovery checkpoint is the content of the file `offsets`, from which this broker's
    /// recovery starts. One part of it, `apache_checkpoint`, is the content of the file
    /// `checkpoint`. Apache's broker starts its recovery from that file if it takes over this
    /// store.
    ///
    /// `progress` says how far the log's records have been *dispatched*, that is, added to the
    /// queues and the index. `are_queues_synced` says whether the caller has just synced the queues
    /// up to `progress`.
    fn update_recovery_checkpoint(
        &self,
        checkpoint_writer: &mut CheckpointWriter,
        progress: &DispatchProgress,
        are_queues_synced: bool,
    ) {
        let log_synced_end = self.flushed_offset();
        self.update_apache_checkpoint(checkpoint_writer, progress, are_queues_synced);

        let queues_synced_end = checkpoint_writer.dispatch_synced_phy_offset;
        let recovery_checkpoint = &mut checkpoint_writer.recovery_checkpoint;

        // After a power cut, recovery reads the log from the checkpoint's
        // `dispatch_synced_phy_offset` on. Both the queues and the log must be synced up to that
        // offset. So if the queues are synced further than the log, keep the previous offset.
        // `log_synced_end` cannot serve as the offset, because on a slave it may lie inside a
        // record.
        if queues_synced_end <= log_synced_end {
            recovery_checkpoint.dispatch_synced_phy_offset = queues_synced_end;
        }

        // After a kill or a clean stop, recovery starts at `dispatched_phy_offset` instead.
        // Recovery uses the other values below to check that the log, the queues and the index are
        // still complete. `last_indexed_phy_offset` is `u64::MAX` if nothing is indexed.
        recovery_checkpoint.dispatched_phy_offset = progress.phy_offset;
        recovery_checkpoint.last_record_phy_offset = progress.last_record_phy_offset;
        recovery_checkpoint.queue_count = self.queues.count_on_disk() as u64;
        recovery_checkpoint.last_indexed_phy_offset = self
            .index
            .as_ref()
            .and_then(IndexService::last_phy)
            .unwrap_or(u64::MAX);
        self.update_fingerprints(recovery_checkpoint);
    }

    /// Updates the part of the recovery checkpoint that Apache's broker reads. The arguments are
    /// those of [`Self::update_recovery_checkpoint`].
    fn update_apache_checkpoint(
        &self,
        checkpoint_writer: &mut CheckpointWriter,
        progress: &DispatchProgress,
        are_queues_synced: bool,
    ) {
        let log_synced_timestamp = self.last_flushed_store_timestamp.load(Ordering::Acquire);
        let checkpoint = &mut checkpoint_writer.recovery_checkpoint.apache_checkpoint;

        // The checkpoint has the store timestamp of the newest record that is on disk, once for the
        // log ("physic") and once for the queues ("logics"). Never move these timestamps back.
        checkpoint.physic_msg_timestamp = checkpoint.physic_msg_timestamp.max(log_synced_timestamp);
        if are_queues_synced {
            checkpoint.logics_msg_timestamp = checkpoint
                .logics_msg_timestamp
                .max(progress.last_store_timestamp);
        }

        // When Apache's broker recovers from a kill, it deletes each index file whose newest entry
        // is later than `index_msg_timestamp` (`IndexService.load`). The broker then indexes only
        // the last seconds of the log again, so the older entries of a deleted file would be lost.
        // Therefore keep `index_msg_timestamp` ahead of all entries, even if the index is not
        // synced.
        if self.index.is_some() {
            let ahead_of_entries =
                progress.last_store_timestamp + crate::recovery::checkpoint::SAFETY_MS;
            checkpoint.index_msg_timestamp = checkpoint.index_msg_timestamp.max(ahead_of_entries);
        }

        // This broker does not maintain the confirm offset in Apache's checkpoint. Clear any value
        // that Apache's broker has left, because that value would be stale.
        checkpoint.confirm_phy_offset = 0;
    }

    /// Updates the fingerprints in the recovery checkpoint `offsets`. The fingerprints identify
    /// this log. If the log cannot be read, they keep their old values, and the store may then
    /// rebuild its queues at the next start.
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

    /// Prepares disk space after the end of the log, so that later writes are faster. Each
    /// iteration prepares one piece, until the space is prepared `PREPARE_AHEAD` bytes ahead.
    ///
    /// With ASYNC_FLUSH, the space is only allocated. With SYNC_FLUSH, it is filled with zeros,
    /// because overwriting existing blocks halves the time of a sync.
    ///
    /// After an error, this function just returns. The log's writer will get the same error and
    /// handle it.
    pub(super) fn preallocate_log_space(&self) {
        loop {
            // A reset moves the log to a new start position. Prevent a reset between choosing
            // `from` and creating the segment that contains `from`.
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

            // `from` may lie in the next segment. In an empty log, creating that segment first
            // would make the log begin there. So create the current segment before it.
            let current_segment = self.log.ensure(written_end);
            let Ok(segment) = current_segment.and_then(|_| self.log.ensure(from)) else {
                return;
            };
            drop(reset_guard);

            // Prepare the range `from..to`. `preallocated_offset` advances even after a failure, so
            // that the range is not tried again.
            let to = (from + PREPARE_STEP)
                .min(segment.end())
                .min(written_end + PREPARE_AHEAD);
            let is_prepared = match self.config.flush {
                FlushDiskType::AsyncFlush => {
                    let file_position = from - segment.base_offset;
                    self.disk
                        .fallocate(
                            &segment.file,
                            FallocateMode::Reserve,
                            file_position,
                            to - from,
                        )
                        .is_ok()
                }
                FlushDiskType::SyncFlush => self.fill_with_zeros(&segment, from, to),
            };
            self.preallocated_offset.store(to, Ordering::Relaxed);
            if !is_prepared {
                return;
            }
        }
    }

    /// Returns the log position from which to preallocate disk space next. Normally this is where
    /// the last preallocation ended. If the written end of the log has come too close to that
    /// position, the result is a block boundary further ahead.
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

    /// Fills the log positions `from..to` of `segment` with zeros, and syncs the zeros to disk.
    /// This prepares unused space ahead of the log's writer, which keeps appending records
    /// meanwhile. Returns false if the writer has reached this range, or after an I/O error.
    pub(super) fn fill_with_zeros(
        &self,
        segment: &crate::commit_log::segment::CommitLogSegment,
        from: u64,
        to: u64,
    ) -> bool {
        const PIECE: u64 = 1 << 20;
        let zeros = vec![0; PIECE as usize];
        let mut position = from;

        while position < to {
            // The zeros must never overwrite records. So first announce where the zeros start, and
            // only then check how far the writer has come. The writer likewise announces its range
            // first, and then checks where the zeros start. If the ranges overlap, the writer waits
            // for `zero_fill_lock` (see "Zero fill" in the parent module).
            let _zero_fill_guard = self.zero_fill_lock.lock();
            self.zero_fill_start_phy_offset
                .store(position, Ordering::Relaxed);
            fence(Ordering::SeqCst);

            let piece_end = to.min(position + PIECE);
            let is_ahead_of_writer =
                self.ongoing_write_end_phy_offset.load(Ordering::Relaxed) <= position;
            let is_piece_written = is_ahead_of_writer
                && crate::fs::disk::write_all_at(
                    &*self.disk,
                    &segment.file,
                    &zeros[..(piece_end - position) as usize],
                    position - segment.base_offset,
                )
                .is_ok();

            // Withdraw the announcement: `u64::MAX` means that no zeros are being written.
            self.zero_fill_start_phy_offset
                .store(u64::MAX, Ordering::Release);

            if !is_piece_written {
                return false;
            }
            position = piece_end;
        }

        // Sync the zeros now, in the background, so that the next sync of messages is not delayed.
        //
        // Use a newly opened file for this sync. Linux reports a failed write only once for each
        // open file. A sync of the shared file could therefore consume an error that the next sync
        // of messages must see.
        crate::fs::disk::open_read_only(&*self.disk, &segment.path)
            .and_then(|file| self.disk.sync_data(&file))
            .is_ok()
    }

    /// One round of the cleanup thread: retries a postponed write, checks the disk usage, and runs
    /// retention if it is due.
    pub(super) fn clean_round(&self) {
        if self.is_write_postponed.swap(false, Ordering::AcqRel) {
            // Retry the postponed write. If it fails again, it sets `is_write_postponed` again.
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
    fn preallocation_does_not_move_the_start_of_an_empty_log() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = StoreConfig::new(dir.path());
        config.segment_size = PREPARE_MARGIN;
        config.flush = FlushDiskType::SyncFlush;
        config.spawns_background_threads = false;
        let store = MessageStore::open(config, Arc::new(SystemClock)).unwrap();

        store.preallocate_log_space();
        assert!(store.log.at(PREPARE_MARGIN).is_some());
        assert_eq!(store.min_phy_offset(), 0);
    }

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
                store.preallocate_log_space();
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

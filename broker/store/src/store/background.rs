//! The work of the background threads: syncing the log, saving offsets, preparing disk space.

use super::*;
use crate::recovery::identity::{self, RECORD_HEAD_BYTES};

/// A piece of the background threads' work, see [`MessageStore::step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreBackgroundTaskKind {
    /// Syncs the log if somebody has asked for that.
    RequestedFlush,
    /// Syncs the log, as when its interval is over.
    Flush,
    /// Writes the queues to their files, and takes new keys into the index.
    Dispatch,
    /// Writes queues and index, and syncs them.
    SyncQueues,
    /// Checks the disk and deletes old files.
    Clean,
}

impl MessageStore {
    /// Does a piece of background work now, whatever time it is. For a store without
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

    /// Syncs the log when enough bytes are waiting, or when `flushCommitLogThoroughInterval` is
    /// over (upstream `FlushRealTimeService`).
    pub(super) fn flush_round(&self) {
        let wanted = self.flush_requested.take();
        let waiting = self.written_offset().saturating_sub(self.flushed_offset());
        if !wanted
            && self.config.flush == FlushDiskType::AsyncFlush
            && waiting < u64::from(self.config.flush_least_pages) * 4096
            && self.since_last_flush.lock().elapsed() < self.config.flush_thorough_interval
        {
            return;
        }
        *self.since_last_flush.lock() = Stopwatch::start();
        loop {
            let written = self.written_offset();
            let flushed = self.flushed_offset();
            if written <= flushed || self.has_fatal_error.load(Ordering::Acquire) {
                return;
            }
            self.flush_to_disk();
            // Continue while there is new data. With ASYNC_FLUSH, only if there is a lot.
            let more = self.written_offset().saturating_sub(self.flushed_offset());
            if more == 0
                || (self.config.flush == FlushDiskType::AsyncFlush
                    && more < self.config.early_flush_threshold_bytes)
            {
                return;
            }
        }
    }

    /// Syncs everything that is written so far. If this fails, the store fails permanently, because
    /// the kernel may have lost the data.
    pub(super) fn flush_to_disk(&self) {
        let flushing = self.flush_lock.lock();
        let timestamp = self.last_written_store_timestamp.load(Ordering::Acquire);
        let target = self.written_offset();
        let mut from = self.flushed_offset();
        while from < target {
            let Some(segment) = self.log.at(from) else {
                // Retention deleted this segment.
                from = self.log.min_offset().max(from + 1);
                continue;
            };
            let inherited = self
                .previous_run_end_phy_offset
                .load(Ordering::Relaxed)
                .min(segment.end());
            let again = if from < inherited {
                self.log.rewrite(&segment, from, inherited)
            } else {
                Ok(())
            };
            let result = again.and_then(|()| self.log.sync(&segment));
            if let Err(e) = result {
                // Release the lock first, because listeners are called now and may shut the store
                // down.
                drop(flushing);
                self.poison(format!("fdatasync {}: {e}", segment.path.display()));
                return;
            }
            from = segment.end();
        }
        self.last_flushed_store_timestamp
            .store(timestamp, Ordering::Release);
        self.flushed_offset.fetch_max(target, Ordering::AcqRel);
        self.flush_state_file.record_sync(target);
        self.debug_check();
        drop(flushing);
        {
            let _guard = self.flush_done.0.lock();
            self.flush_done.1.notify_all();
        }
        self.notify_watermarks();
    }

    pub(super) fn dispatch_round(&self) {
        let frames = self
            .raft_frame_index
            .as_ref()
            .map_or(Ok(()), RaftFramePositionIndex::save);
        // The tables are only a cache, and a lack of space or descriptors is reported elsewhere.
        if let Err(error) = frames
            && !error.is_disk_full()
            && !error.is_descriptor_shortage()
        {
            tracing::warn!(%error, "could not save the positions of the Raft entries");
        }
        // Without a new table, the next start only reads more of the journal.
        let save_table = || recovery::ignore_disk_full(self.queues.light_queue_index.save_if_due());
        if let Err(error) = self.save_offsets(false).and_then(|()| save_table()) {
            self.background_failed(error);
        }
    }

    /// Handles errors of the background work. If the disk is full or descriptors are lacking, the
    /// data stays in memory and is written later. After any other error the store fails permanently.
    pub(crate) fn background_failed(&self, error: StoreError) {
        if error.is_descriptor_shortage() {
            self.relieve_descriptor_shortage(&error);
        } else if error.is_disk_full() {
            self.pause_writes(NotWritableReason::DiskFull(error_chain(&error)));
        } else {
            self.poison(error_chain(&error));
        }
    }

    /// Closes the files that the store can do without, so that the next attempt may succeed.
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

    /// Writes the queues to their files, then saves our own offsets. If a sync is due, or if `last`
    /// is set, the index is written too, and everything is synced.
    pub(super) fn save_offsets(&self, last: bool) -> Result<(), StoreError> {
        let mut state = self.checkpoint.lock();
        let since_sync = self
            .confirm_offset()
            .saturating_sub(state.dispatch_synced_phy_offset);
        let is_time = self.config.spawns_background_threads
            && state.since_last_sync.elapsed() >= SYNC_INTERVAL;
        let due = last || is_time || since_sync >= OFFSETS_BYTES;
        let ends = due.then(|| (self.confirm_offset(), self.queues.ends()));
        let (dispatched, last_phy, timestamp) = {
            let writer = self.writer.lock();
            self.queues.light_queue_index.cover(self.confirm_offset());
            (
                self.confirm_offset(),
                writer.last_record_phy_offset,
                self.last_written_store_timestamp.load(Ordering::Acquire),
            )
        };
        // While we held the lock, other threads left their records for us to write.
        self.drive();
        self.queues.write_dirty(self.tail_cache.min_offset())?;
        if let Some(index) = &self.index {
            // Nearly every key changes another page of slots, so they are written rarely. After a
            // kill, the log is indexed again from the last record that was written.
            let is_near = |written: u64| dispatched.abs_diff(written) < OFFSETS_BYTES;
            if !due && state.index_written_phy_offset.is_some_and(is_near) {
                index.catch_up()?;
            } else {
                index.write()?;
                state.index_written_phy_offset = index.last_phy();
            }
        }
        let changed = dispatched != state.recovery_checkpoint.dispatched_phy_offset
            || state.recovery_checkpoint.queue_count != self.queues.count_on_disk() as u64;
        let behind = dispatched.saturating_sub(state.dispatch_synced_phy_offset);
        let ends = ends.filter(|_| last || behind > 0);
        let sync = ends.is_some();
        if !changed && !sync {
            return Ok(());
        }
        let mut reached = None;
        if let Some((table_end, ends)) = ends {
            let index_files = self.index.as_ref().map(IndexService::names);
            reached = Some(queue_table::ConsumeQueueAndIndexManifest {
                queues: self.queues.durable_ranges(&ends),
                index_file_names: index_files.unwrap_or_default(),
            });
            self.queues.sync()?;
            if let Some(index) = &self.index {
                index.sync()?;
            }
            state.since_last_sync = Stopwatch::start();
            state.dispatch_synced_phy_offset = dispatched;
            state.recovery_checkpoint.queue_manifest_end_phy_offset = table_end;
        }
        let flushed = self.flushed_offset();
        let checkpoint = &mut state.recovery_checkpoint.checkpoint;
        let flushed_timestamp = self.last_flushed_store_timestamp.load(Ordering::Acquire);
        checkpoint.physic_msg_timestamp = checkpoint.physic_msg_timestamp.max(flushed_timestamp);
        if sync {
            checkpoint.logics_msg_timestamp = checkpoint.logics_msg_timestamp.max(timestamp);
        }
        if self.index.is_some() {
            // After a kill, upstream deletes an index file that ends later than this
            // (`IndexService.load`), and builds only the entries of the last seconds again.
            checkpoint.index_msg_timestamp = checkpoint
                .index_msg_timestamp
                .max(timestamp + crate::recovery::checkpoint::SAFETY_MS);
        }
        checkpoint.confirm_phy_offset = 0;
        state.recovery_checkpoint.dispatched_phy_offset = dispatched;
        // Recovery starts to read here. On a slave, `flushed` may lie inside a record.
        if state.dispatch_synced_phy_offset <= flushed {
            state.recovery_checkpoint.dispatch_synced_phy_offset = state.dispatch_synced_phy_offset;
        }
        state.recovery_checkpoint.last_record_phy_offset = last_phy;
        state.recovery_checkpoint.queue_count = self.queues.count_on_disk() as u64;
        state.recovery_checkpoint.last_indexed_phy_offset = self
            .index
            .as_ref()
            .and_then(IndexService::last_phy)
            .unwrap_or(u64::MAX);
        self.update_fingerprints(&mut state.recovery_checkpoint);
        let path = self.config.root.join("checkpoint");
        state
            .files
            .write(&state.recovery_checkpoint)
            .map_err(|e| StoreError::io("write", &path, e))?;
        if let Some(reached) = reached {
            let table = self.config.root.join(QUEUE_TABLE);
            queue_table::write(&table, &reached).map_err(|e| StoreError::io("write", table, e))?;
        }
        if sync {
            state.files.sync().map_err(|e| StoreError::sync(&path, e))?;
        }
        Ok(())
    }

    /// Makes the offsets identify this log. If it cannot be read, the next start may rebuild the
    /// queues.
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
            let resetting = self.commit_log_reset_lock.lock();
            let written = self.written_offset();
            let prepared = self.preallocated_offset.load(Ordering::Relaxed);
            let from = match self.config.flush {
                FlushDiskType::SyncFlush => prepared.max(written + PREPARE_MARGIN),
                FlushDiskType::AsyncFlush => prepared.max(written),
            };
            // Start where the last step ended, or else at the border of a block.
            let from = if from == prepared {
                from
            } else {
                from.next_multiple_of(4096)
            };
            if from >= written + PREPARE_AHEAD
                || self.signals.stop.load(Ordering::Acquire)
                || self.writable().is_err()
            {
                return;
            }
            let size = self.log.segment_size();
            if from >= written - written % size + 2 * size {
                return;
            }
            let Ok(segment) = self.log.ensure(from) else {
                return;
            };
            drop(resetting);
            let to = (from + PREPARE_STEP)
                .min(segment.end())
                .min(written + PREPARE_AHEAD);
            let done = match self.config.flush {
                FlushDiskType::AsyncFlush => crate::fs::platform::reserve(
                    &segment.file,
                    from - segment.base_offset,
                    to - from,
                ),
                FlushDiskType::SyncFlush => self.zero_ahead(&segment, from, to),
            };
            self.preallocated_offset.store(to, Ordering::Relaxed);
            if !done {
                return;
            }
        }
    }

    /// Fills `from..to` with zeros, but stops if the writer has reached this range.
    pub(super) fn zero_ahead(
        &self,
        segment: &crate::commit_log::segment::CommitLogSegment,
        from: u64,
        to: u64,
    ) -> bool {
        const PIECE: u64 = 1 << 20;
        let zeros = vec![0; PIECE as usize];
        let mut at = from;
        while at < to {
            let _zeroing = self.zero_fill_lock.lock();
            self.zero_fill_start_phy_offset.store(at, Ordering::Relaxed);
            fence(Ordering::SeqCst);
            let end = to.min(at + PIECE);
            let free = self.ongoing_write_end_phy_offset.load(Ordering::Relaxed) <= at;
            let result = if free {
                crate::fs::disk::write_all_at(
                    &*self.disk,
                    &segment.file,
                    &zeros[..(end - at) as usize],
                    at - segment.base_offset,
                )
            } else {
                Err(io::ErrorKind::Other.into())
            };
            self.zero_fill_start_phy_offset
                .store(u64::MAX, Ordering::Release);
            if result.is_err() {
                return false;
            }
            at = end;
        }
        // Sync the zeros now, in the background, so that the next sync of messages is not delayed.
        // Linux reports a failed write only once for each open file. So open the file again here,
        // or the thread that syncs messages could miss an error.
        File::open(&segment.path)
            .and_then(|file| self.disk.sync_data(&file))
            .is_ok()
    }

    pub(super) fn clean_round(&self) {
        if self.is_write_postponed.swap(false, Ordering::AcqRel) {
            // Retry the round that found no space or no descriptor. If it fails again, it sets
            // `is_write_postponed` again.
            self.resume_dispatch();
            self.drive();
        }
        self.check_disk();
        let due = self
            .since_last_cleanup
            .lock()
            .is_none_or(|last| last.elapsed() >= self.config.clean_resource_interval);
        if due || self.is_manual_cleanup_requested.load(Ordering::Acquire) {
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
    fn no_file_is_prepared_for_a_log_that_was_given_up() {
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
    fn what_arrives_while_offsets_are_saved_is_not_said_to_be_on_disk() {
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

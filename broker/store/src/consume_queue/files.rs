//! Manages the files of the consume queues: writes and syncs them in the background, truncates
//! them, and deletes them.

use super::*;
use crate::error::is_device_error;

/// A cache of the open files of the consume queues. If too many files are open, the cache closes
/// the least recently used half.
pub(super) struct OpenFileCache {
    pub(super) max_open_files: usize,
    /// The open files, each paired with the value that [`Self::lru_counter`] had when the file was
    /// last used. The key is the queue's [`instance_id`](ConsumeQueue::instance_id) and the file's
    /// start position.
    pub(super) files_by_queue_and_position: HashMap<(u64, u64), (Arc<File>, u64)>,
    pub(super) lru_counter: u64,
}

impl OpenFileCache {
    pub(super) fn get(&mut self, key: (u64, u64)) -> Option<Arc<File>> {
        self.lru_counter += 1;
        let clock = self.lru_counter;
        self.files_by_queue_and_position
            .get_mut(&key)
            .map(|(file, last_used)| {
                *last_used = clock;
                file.clone()
            })
    }

    pub(super) fn put(&mut self, key: (u64, u64), file: Arc<File>) {
        if self.files_by_queue_and_position.len() >= self.max_open_files {
            // Close half of the files at once, so that the search for the least recently used files
            // runs rarely.
            let mut use_times: Vec<u64> = self
                .files_by_queue_and_position
                .values()
                .map(|(_, last_used)| *last_used)
                .collect();
            let middle = use_times.len() / 2;
            let (_, &mut median, _) = use_times.select_nth_unstable(middle);
            self.files_by_queue_and_position
                .retain(|_, (_, last_used)| *last_used > median);
        }

        self.lru_counter += 1;
        self.files_by_queue_and_position
            .insert(key, (file, self.lru_counter));
    }
}

#[derive(Default)]
pub(super) struct QueueFlushState {
    /// Whether the next sync must cover all files, because an earlier process may have written to
    /// any of them without syncing.
    pub(super) must_sync_all_files: bool,
    /// The files that were written since the last sync. Each tuple has the queue's
    /// [`instance_id`](ConsumeQueue::instance_id), the file's start position, and the file's path.
    pub(super) unsynced_files: HashSet<(u64, u64, PathBuf)>,
    /// The queues that still cache units in memory although those units have been written to a
    /// file.
    pub(super) queues_with_cached_units: Vec<Arc<ConsumeQueue>>,
    pub(super) encode_buffer: Vec<u8>,
}

impl QueueFlushState {
    /// Evicts cached units from memory. A unit is evicted once it has been written to its file and
    /// its record has left the ring, the in-memory cache of the log's tail. `ring_oldest` is the
    /// log position at which the ring starts. A queue that has no cached units left is removed from
    /// `queues_with_cached_units`.
    fn evict_written_units(&mut self, ring_oldest: u64) {
        // A queue is added to the list each time it is written, so remove the duplicates.
        if self.queues_with_cached_units.len() > 1 {
            self.queues_with_cached_units
                .sort_unstable_by_key(|q| q.instance_id);
            self.queues_with_cached_units
                .dedup_by_key(|q| q.instance_id);
        }

        self.queues_with_cached_units.retain(|queue| {
            let mut inner = queue.inner.lock();
            while inner.cached_tail_start_offset < inner.written_until_queue_offset
                && inner
                    .cached_tail_units
                    .front()
                    .is_some_and(|u| (u.phy_offset as u64) < ring_oldest)
            {
                inner.cached_tail_units.pop_front();
                inner.cached_tail_start_offset += 1;
            }

            release_spare_capacity(&mut inner.cached_tail_units);
            !inner.cached_tail_units.is_empty()
        });
    }
}

/// Shrinks a cache that is less than a quarter full, so that a burst of messages leaves no memory
/// behind. An empty cache keeps no allocation at all.
fn release_spare_capacity(units: &mut VecDeque<CqUnit>) {
    if units.capacity() > 4 * units.len() {
        units.shrink_to(2 * units.len());
    }
}

impl ConsumeQueueStore {
    /// Returns the queue's file that starts at the byte position `file_start`. Open files are
    /// cached. With `create`, a missing file is created, and a short file is extended to the full
    /// file size.
    pub(super) fn file(
        &self,
        queue: &ConsumeQueue,
        file_start: u64,
        create: bool,
    ) -> io::Result<Arc<File>> {
        if let Some(file) = self.open_files.lock().get((queue.instance_id, file_start)) {
            return Ok(file);
        }

        let path = queue.dir.join(file_name(file_start));
        if create {
            self.disk.create_dir_all(&queue.dir)?;
        }
        let mut options = OpenOptions::new();
        options
            .read(true)
            .write(true)
            .create(create)
            .truncate(false);

        // If the process is out of file descriptors, this closes the cached files and retries.
        let file = self.open_with_cache_as_reserve(|| self.disk.open(&path, &options))?;
        if create && self.disk.file_len(&file)? < self.file_size {
            self.disk.set_len(&file, self.file_size)?;
        }

        let file = Arc::new(file);
        self.open_files
            .lock()
            .put((queue.instance_id, file_start), file.clone());
        Ok(file)
    }

    /// Opens a file or directory. If the process is out of file descriptors, closes the cached
    /// files and retries.
    pub(super) fn open_with_cache_as_reserve<T>(
        &self,
        open: impl Fn() -> io::Result<T>,
    ) -> io::Result<T> {
        match open() {
            Err(error) if descriptors::is_shortage(&error) => {
                self.descriptor_shortages.fetch_add(1, Ordering::Relaxed);
                self.close_cached_files();
                open()
            }
            result => result,
        }
    }

    pub(crate) fn close_cached_files(&self) {
        self.open_files.lock().files_by_queue_and_position.clear();
    }

    /// Reads one unit of a queue whose end is not known yet.
    pub(super) fn read_unit_from_file(
        &self,
        queue: &ConsumeQueue,
        offset: i64,
    ) -> io::Result<Option<CqUnit>> {
        let mut bytes = [0; UNIT];
        let position = offset as u64 * UNIT as u64;
        let n = self.read_file(queue, QueueEnd::Unknown, position, &mut bytes)?;
        Ok((n == UNIT).then(|| CqUnit::decode(&bytes)))
    }

    /// First offset of the file after the one that holds `offset` (upstream `rollNextFile`).
    pub(crate) fn next_file_offset(&self, queue: &ConsumeQueue, offset: i64) -> i64 {
        if queue.is_light_queue {
            return offset.max(queue.min_offset());
        }
        let per_file = (self.file_size / UNIT as u64) as i64;
        offset + per_file - offset % per_file
    }

    /// Writes the new units (index entries) of all queues to their files, without a sync. Called by
    /// the background thread.
    ///
    /// Also evicts written units from memory, once their records have left the log's tail cache.
    /// That cache holds the newest part of the log, from the position `tail_cache_start` on.
    pub(crate) fn write_dirty(&self, tail_cache_start: u64) -> Result<(), StoreError> {
        let mut flush_state = self.flush_state.lock();

        let dirty_queues = std::mem::take(&mut *self.dirty_queues.lock());
        let mut remaining = dirty_queues.into_iter();
        let mut failure = None;
        for queue in remaining.by_ref() {
            // A queue is *dirty* if its flag `has_unwritten_units` is set. Whoever sets the flag
            // also adds the queue to `self.dirty_queues`. Clear the flag before writing, so that a
            // unit that arrives during the write makes the queue dirty again.
            queue.has_unwritten_units.store(false, Ordering::Release);
            if let Err(e) = self.write_queue(&mut flush_state, &queue) {
                // The queue is still dirty. Put it back on the list, unless a newly arrived unit has
                // already done that.
                let is_listed_again = queue.has_unwritten_units.swap(true, Ordering::AcqRel);
                if !is_listed_again {
                    self.dirty_queues.lock().push(queue.clone());
                }
                failure = Some(StoreError::io("write", &queue.dir, e));
                break;
            }
            flush_state.queues_with_cached_units.push(queue);
        }
        // After a failure, the queues that were not reached stay dirty.
        self.dirty_queues.lock().extend(remaining);

        flush_state.evict_written_units(tail_cache_start);
        if let Some(error) = failure {
            return Err(error);
        }

        // Light queues (upstream's LMQ) have no files of their own, but share one journal. Read the
        // number of their unwritten units before writing the journal, so that only units that were
        // really written are subtracted.
        let light_unit_count = self.unwritten_light_units.load(Ordering::Acquire);
        self.light_queue_index.write()?;
        self.unwritten_light_units
            .fetch_sub(light_unit_count, Ordering::Relaxed);
        self.unwritten_units
            .fetch_sub(light_unit_count, Ordering::Relaxed);
        Ok(())
    }

    /// Writes a queue's units (its index entries) that are only in memory so far to the queue's
    /// files, without a sync.
    pub(super) fn write_queue(
        &self,
        flush_state: &mut QueueFlushState,
        queue: &ConsumeQueue,
    ) -> io::Result<()> {
        if queue.is_deleted() {
            return Ok(());
        }

        // Each iteration encodes the next units that belong to one file into `encode_buffer`, and
        // writes them. `first_unit_position` is their byte position within the whole queue.
        while let Some(first_unit_position) =
            self.encode_unwritten_units(queue, &mut flush_state.encode_buffer)
        {
            let file_start = first_unit_position - first_unit_position % self.file_size;

            let create_if_missing = true;
            let file = self.file(queue, file_start, create_if_missing)?;
            let (is_new_file, previous_checksum) = {
                let inner = queue.inner.lock();
                let is_new_file = !inner.file_start_positions.contains(&file_start);
                (is_new_file, inner.last_block_checksum)
            };

            // If the queue starts in the middle of a new file, pad the start of the file with
            // filler units.
            if is_new_file && first_unit_position > file_start {
                let fillers = CqUnit::FILLER
                    .encode()
                    .repeat(((first_unit_position - file_start) / UNIT as u64) as usize);
                write_all_at(&*self.disk, &file, &fillers, 0)?;
            }

            // Write the units, and remember the file for the next sync.
            self.write_encoded_units(flush_state, queue, &file, first_unit_position)?;
            flush_state.unsynced_files.insert((
                queue.instance_id,
                file_start,
                queue.dir.join(file_name(file_start)),
            ));

            let checksum = self.checksum_written_units(
                queue,
                (first_unit_position / UNIT as u64) as i64,
                &flush_state.encode_buffer,
                previous_checksum,
            );

            // Record the new file and the written units in the queue's state.
            let mut inner = queue.inner.lock();
            inner.last_block_checksum = checksum;
            if is_new_file {
                // If the queue has skipped whole files to get here, its older files are no longer
                // used.
                self.remove_files_before_gap(queue, &mut inner, file_start);
                inner.file_start_positions.push(file_start);
            }

            let unit_count = flush_state.encode_buffer.len() / UNIT;
            inner.written_until_queue_offset += unit_count as i64;
            self.unwritten_units
                .fetch_sub(unit_count, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Writes [`QueueFlushState::encode_buffer`] to `file`, at the byte `position` of the queue.
    fn write_encoded_units(
        &self,
        flush_state: &mut QueueFlushState,
        queue: &ConsumeQueue,
        file: &File,
        position: u64,
    ) -> io::Result<()> {
        let write =
            |bytes: &[u8]| write_all_at(&*self.disk, file, bytes, position % self.file_size);
        match write(&flush_state.encode_buffer) {
            // A write to a part of a page fails if the kernel cannot read that page.
            Err(error) if is_device_error(&error) => {
                let bytes = position..position + flush_state.encode_buffer.len() as u64;
                self.rebuild_unreadable_pages(flush_state, queue, QueueEnd::Known, bytes);
                write(&flush_state.encode_buffer)
            }
            result => result,
        }
    }

    /// Encodes the queue's next unwritten units into `buffer`, up to the end of their file. Returns
    /// the byte position of the first of these units in the queue, or `None` if all units are
    /// written.
    #[inline]
    fn encode_unwritten_units(&self, queue: &ConsumeQueue, buffer: &mut Vec<u8>) -> Option<u64> {
        let inner = queue.inner.lock();
        let first_offset = inner.written_until_queue_offset;
        let queue_end_offset =
            inner.cached_tail_start_offset + inner.cached_tail_units.len() as i64;
        if first_offset >= queue_end_offset {
            return None;
        }

        let first_unit_position = first_offset as u64 * UNIT as u64;
        let file_start = first_unit_position - first_unit_position % self.file_size;
        let file_end_offset = ((file_start + self.file_size) / UNIT as u64) as i64;
        let end_offset = queue_end_offset.min(file_end_offset);

        buffer.clear();
        let cache_index = |offset: i64| (offset - inner.cached_tail_start_offset) as usize;
        let cache_range = cache_index(first_offset)..cache_index(end_offset);
        for unit in inner.cached_tail_units.range(cache_range) {
            buffer.extend_from_slice(&unit.encode());
        }
        Some(first_unit_position)
    }

    /// Removes all existing files of a queue if there is a gap between them and the new file at
    /// `base`. A gap arises when the queue skips so many offsets that they cannot be padded with
    /// filler units. The files before the gap are then no longer used.
    fn remove_files_before_gap(
        &self,
        queue: &ConsumeQueue,
        inner: &mut ConsumeQueueInner,
        base: u64,
    ) {
        let has_gap = inner
            .file_start_positions
            .last()
            .is_some_and(|last| last + self.file_size != base);
        if !has_gap {
            return;
        }

        for old_base in std::mem::take(&mut inner.file_start_positions) {
            self.open_files
                .lock()
                .files_by_queue_and_position
                .remove(&(queue.instance_id, old_base));
            let _ = self.disk.remove_file(&queue.dir.join(file_name(old_base)));
        }
    }

    /// Makes the next sync include files that an earlier process wrote.
    pub(crate) fn mark_all_unsynced(&self) {
        self.flush_state.lock().must_sync_all_files = true;
    }

    /// Makes everything written so far durable.
    pub(crate) fn sync(&self) -> Result<(), StoreError> {
        self.light_queue_index.sync()?;

        let (mut unsynced_files, must_sync_all) = {
            let mut flush_state = self.flush_state.lock();
            let must_sync_all = std::mem::take(&mut flush_state.must_sync_all_files);
            (
                std::mem::take(&mut flush_state.unsynced_files),
                must_sync_all,
            )
        };

        // With many files, syncing the whole file system (`syncfs`) is faster than syncing each
        // file.
        let prefers_syncfs = must_sync_all || unsynced_files.len() >= SYNCFS_THRESHOLD;
        let result = if prefers_syncfs && let Some(syncfs_result) = self.syncfs_if_supported() {
            syncfs_result
        } else {
            self.sync_each(&mut unsynced_files, must_sync_all)
        };

        // After a failure, the next sync must cover the same files.
        if result.is_err() {
            let mut flush_state = self.flush_state.lock();
            flush_state.unsynced_files.extend(unsynced_files);
            flush_state.must_sync_all_files |= must_sync_all;
        }
        result
    }

    /// Syncs the whole file system that holds the queues. Returns `None` if this system does not
    /// have `syncfs`.
    fn syncfs_if_supported(&self) -> Option<Result<(), StoreError>> {
        let directory = match open_read_only(&*self.disk, &self.root) {
            Ok(directory) => directory,
            Err(e) => return Some(Err(StoreError::io("open", &self.root, e))),
        };
        let result = self.disk.sync_file_system(&directory)?;
        Some(result.map_err(|e| StoreError::sync(&self.root, e)))
    }

    /// Syncs the files in `unsynced` one by one, skipping those that have been deleted. With
    /// `must_sync_all`, first adds the files of all queues to the set.
    pub(super) fn sync_each(
        &self,
        unsynced: &mut HashSet<(u64, u64, PathBuf)>,
        must_sync_all: bool,
    ) -> Result<(), StoreError> {
        if must_sync_all {
            for queue in self.load_all()? {
                let files = queue.inner.lock().file_start_positions.clone();
                unsynced.extend(
                    files
                        .into_iter()
                        .map(|base| (queue.instance_id, base, queue.dir.join(file_name(base)))),
                );
            }
        }

        unsynced
            .iter()
            .try_for_each(|(_, _, path)| match open_read_only(&*self.disk, path) {
                Ok(file) => self
                    .disk
                    .sync_data(&file)
                    .map_err(|e| StoreError::sync(path, e)),
                Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
                Err(e) => Err(StoreError::io("open", path, e)),
            })
    }

    /// Overwrites units (index entries) of a queue, in memory and in the queue's files. `units` has
    /// the queue offset and the new value of each unit. Offsets beyond the queue's end are ignored.
    ///
    /// `is_current` lets the caller check that `units` is still up to date. It is called under a
    /// lock that keeps all queues from being truncated. Returns false and replaces nothing if
    /// `is_current` returns false, or if the queue is deleted.
    pub(crate) fn replace_units(
        &self,
        queue: &ConsumeQueue,
        units: &[(i64, CqUnit)],
        is_current: impl FnOnce() -> bool,
    ) -> io::Result<bool> {
        let mut flush_state = self.flush_state.lock();
        if queue.is_deleted() || !is_current() {
            return Ok(false);
        }

        for &(offset, unit) in units {
            let mut inner = queue.inner.lock();
            // A unit can be in memory, in a file, or in both. Replace each copy.
            let cache_index = usize::try_from(offset - inner.cached_tail_start_offset);
            if let Ok(Some(cached)) = cache_index.map(|i| inner.cached_tail_units.get_mut(i)) {
                *cached = unit;
            }
            let is_in_file = offset < inner.written_until_queue_offset;
            drop(inner);

            if is_in_file {
                let position = offset as u64 * UNIT as u64;
                let file_start = position - position % self.file_size;
                let create_if_missing = true;
                let file = self.file(queue, file_start, create_if_missing)?;
                write_all_at(&*self.disk, &file, &unit.encode(), position - file_start)?;

                let path = queue.dir.join(file_name(file_start));
                flush_state
                    .unsynced_files
                    .insert((queue.instance_id, file_start, path));
            }
        }
        Ok(true)
    }

    pub(super) fn zero_units(
        &self,
        queue: &ConsumeQueue,
        from: i64,
        to: i64,
    ) -> Result<(), StoreError> {
        let mut position = from as u64 * UNIT as u64;
        let end = to as u64 * UNIT as u64;
        while position < end {
            let base = position - position % self.file_size;
            let len = (end.min(base + self.file_size) - position) as usize;
            // If the process is out of file descriptors, wait and retry instead of failing. The
            // caller has already removed the units from memory, so it would never repeat a failed
            // truncation.
            match retry_on_shortage(|| self.file(queue, base, false)) {
                Ok(file) => write_all_at(&*self.disk, &file, &vec![0; len], position - base)
                    .map_err(|e| StoreError::io("cut", &queue.dir, e))?,
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                Err(e) => return Err(StoreError::io("open", &queue.dir, e)),
            }
            position += len as u64;
        }
        Ok(())
    }

    /// Prepares the queues for a commit log that was emptied and now restarts at an earlier
    /// `position`. Some records that had expired will be appended again, so this method removes the
    /// old units of those records. Otherwise the records would be treated as duplicates, and would
    /// stay below their queue's minimum offset.
    pub(crate) fn rewind_to(&self, position: u64) -> Result<(), StoreError> {
        for queue in self.load_all()? {
            self.correct_min_offset(&queue, position)?;
            self.truncate_queue(&queue, queue.min_offset())?;
        }
        Ok(())
    }

    /// Removes a queue's units (its index entries) at `new_max_offset` and beyond, in memory and in
    /// the queue's files.
    pub(super) fn truncate_queue(
        &self,
        queue: &ConsumeQueue,
        new_max_offset: i64,
    ) -> Result<(), StoreError> {
        // Keep the background thread from writing units meanwhile.
        let _flush_state = self.flush_state.lock();

        // Truncate the queue in memory first.
        let previously_written_until = {
            let mut inner = queue.inner.lock();
            let old_max_offset = queue.max_offset.load(Ordering::Relaxed);
            if new_max_offset >= old_max_offset {
                return Ok(());
            }

            // Drop the removed units from the queue's in-memory tail.
            let kept_count =
                usize::try_from(new_max_offset - inner.cached_tail_start_offset).unwrap_or(0);
            inner.cached_tail_units.truncate(kept_count);

            // Correct the store's count of unwritten units: subtract this queue's share before the
            // truncation, and add its share afterwards.
            let unwritten_count = |written_until_offset: i64, end_offset: i64| {
                (end_offset - written_until_offset).max(0) as usize
            };
            let previously_written_until = inner.written_until_queue_offset;
            let new_written_until = previously_written_until.min(new_max_offset);
            let unwritten_before = unwritten_count(previously_written_until, old_max_offset);
            let unwritten_after = unwritten_count(new_written_until, new_max_offset);
            self.unwritten_units
                .fetch_sub(unwritten_before, Ordering::Relaxed);
            self.unwritten_units
                .fetch_add(unwritten_after, Ordering::Relaxed);

            inner.cached_tail_start_offset = inner.cached_tail_start_offset.min(new_max_offset);
            inner.written_until_queue_offset = new_written_until;

            queue.max_offset.store(new_max_offset, Ordering::Release);
            queue
                .next_append_offset
                .store(new_max_offset, Ordering::Relaxed);
            // The minimum offset must not exceed the new maximum, so lower it if necessary. It is
            // necessary if a topic was deleted and created again, and a late record of the deleted
            // topic was the first to enter the new queue. The queue then starts at the high offset
            // of that record.
            queue.min_offset.fetch_min(new_max_offset, Ordering::AcqRel);
            previously_written_until
        };

        // Removed units that had already been written must be erased from the files, too.
        if new_max_offset < previously_written_until {
            self.zero_units(queue, new_max_offset, previously_written_until)
        } else {
            Ok(())
        }
    }

    /// Removes from every queue the units (index entries) whose records end past the log position
    /// `position`.
    ///
    /// Returns the log position of the newest record that any queue still points to, or `None` if
    /// all queues are empty. Light queues do not count for this result.
    pub(crate) fn truncate_to(&self, position: u64) -> Result<Option<u64>, StoreError> {
        // A queue that is loaded after this call must drop its units from the log position
        // `obsolete_from` on. That is `position`, unless an earlier truncation has set a lower
        // limit. The new limit is stored at the end of this function.
        let obsolete_from = self
            .truncate_units_from_phy_offset
            .load(Ordering::Acquire)
            .min(position);
        self.light_queue_index
            .truncate_to(position, self.log.min_offset())?;

        let mut last_record_position = None;
        for queue in self.load_all()? {
            let new_max_offset = self.end_after_truncation(&queue, position)?;
            self.truncate_queue(&queue, new_max_offset)?;
            self.reset_next_append_offset(&queue);

            if let Some((_, unit)) = self.last_real_unit(&queue)? {
                last_record_position = last_record_position.max(Some(unit.phy_offset as u64));
            }
        }

        self.set_obsolete_from(obsolete_from);
        Ok(last_record_position)
    }

    /// Loads all queues, and reads the units that [`Self::truncate_to`] will read. Unreadable units
    /// are thereby rebuilt in advance. The truncation itself would wait for them forever.
    pub(crate) fn prepare_truncation(&self, position: u64) -> Result<(), StoreError> {
        for queue in self.load_all()? {
            self.end_after_truncation(&queue, position)?;
        }
        Ok(())
    }

    /// Returns the offset of the queue's first unit whose record ends past the log position
    /// `position`, or else the queue's end.
    fn end_after_truncation(&self, queue: &ConsumeQueue, position: u64) -> Result<i64, StoreError> {
        // A filler unit only pads the queue and points to no record. A filler is kept or removed
        // together with the next real unit. Fillers at the end of the queue go with the last real
        // unit.
        let is_end_kept = self
            .last_real_unit(queue)?
            .is_none_or(|(_, unit)| unit.end() <= position);
        let is_kept = |offset| {
            self.first_real_unit_from(queue, offset)
                .map(|real_unit| match real_unit {
                    Some((_, unit)) => unit.end() <= position,
                    // There are only fillers from `offset` to the end of the queue.
                    None => is_end_kept,
                })
        };
        partition(queue.min_offset(), queue.max_offset(), is_kept)
            .map_err(|e| StoreError::io("read", &queue.dir, e))
    }

    /// Expires queue units after commit log files were deleted. `log_start` is the new start of the
    /// commit log.
    ///
    /// Raises the minimum offset of each queue, and then deletes the queue's files that lie
    /// entirely below that offset. The last file of a queue always stays.
    pub(crate) fn expire(&self, log_start: u64) -> Result<(), StoreError> {
        for queue in self.load_all()? {
            if let Err(error) = self.correct_min_offset(&queue, log_start) {
                let error = crate::error::error_chain(&error);
                tracing::warn!(error, "a consume queue keeps its expired units for now");
                continue;
            }

            let _flush_state = self.flush_state.lock();
            let min_position = queue.min_offset.load(Ordering::Acquire) as u64 * UNIT as u64;
            while let Some(file_start) = self.take_oldest_file_below(&queue, min_position) {
                let path = queue.dir.join(file_name(file_start));
                self.open_files
                    .lock()
                    .files_by_queue_and_position
                    .remove(&(queue.instance_id, file_start));
                if let Err(error) = self.disk.remove_file_if_exists(&path) {
                    // Put the file back on the queue's list, so that the next call tries again to
                    // delete it.
                    let mut inner = queue.inner.lock();
                    inner.file_start_positions.insert(0, file_start);
                    return Err(StoreError::io("remove", path, error));
                }
            }
        }
        self.light_queue_index.expire(log_start)
    }

    /// Takes the oldest file off the queue's list of files, provided that the file lies entirely
    /// below the byte position `min_position` and is not the queue's last file. Returns the file's
    /// start position.
    fn take_oldest_file_below(&self, queue: &ConsumeQueue, min_position: u64) -> Option<u64> {
        let mut inner = queue.inner.lock();
        let file_starts = &mut inner.file_start_positions;
        let has_newer_file = file_starts.len() > 1;
        let is_expired = has_newer_file && file_starts[0] + self.file_size <= min_position;
        is_expired.then(|| file_starts.remove(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_of_a_queue_shrinks_with_its_content() {
        let unit = CqUnit {
            phy_offset: 0,
            size: 1,
            tags_code: 0,
        };
        let mut units = VecDeque::from(vec![unit; 1_024]);
        for (len, capacity) in [(256, 1_024), (255, 510), (1, 2), (0, 0)] {
            units.truncate(len);
            release_spare_capacity(&mut units);
            assert_eq!(units.capacity(), capacity, "{len}");
        }
    }
}

//! Applies the records of the state log. This runs on every broker except the *writer*, which is
//! the master that appends the records.

use std::ops::Range;
use std::sync::atomic::Ordering;

use protocol::message::MessageRecordView;
use runtime::descriptors::retry_on_shortage;
use store::StoreError;

use super::metadata::ReplayedAclUserTable;
use super::record::{self, MergedStateLogChanges, StateLogRecordKind, StateLogRow};
use super::{
    DelayProgress, FLUSH_TIMEOUT, StateLog, StateLogInner, StateLogRecordError, StateRecordEntry,
};
use crate::metadata::topic::STATE_TOPIC;

/// Number of queue entries that are read together.
const READ_UNITS: usize = 1_024;

/// Whether this broker's state still follows the state log after a batch of records has been
/// applied.
pub(super) enum Attachment {
    Attached,
    /// The state ignores the log's changes until the next snapshot.
    Detached,
}

impl StateLog {
    /// Applies the state log records that have become visible. Does nothing on the broker that
    /// writes the state log.
    ///
    /// # Errors
    ///
    /// Fails if a record cannot be read or decoded, but not if it is lost. In that case, no record
    /// is applied. If reading from the store has failed, the next call retries the read. After any
    /// other error, the state is detached, which means that it no longer follows the log.
    pub fn catch_up(&self) -> Result<(), StateLogRecordError> {
        self.apply_new_records(&mut self.inner.lock())
    }

    /// Like [`Self::catch_up`], but for callers that can continue if an error detaches the state
    /// from the log. Returns false only if the read of a record has failed.
    pub(super) fn catch_up_or_detach(&self, inner: &mut StateLogInner) -> bool {
        match self.apply_new_records(inner) {
            Ok(()) => {}
            Err(StateLogRecordError::Unreadable) => return false,
            Err(error) => {
                tracing::error!(%error, "topics, offsets and progress do not follow the log until its next snapshot");
            }
        }
        true
    }

    /// Brings the broker's *state* (topics, groups, offsets and more) up to date with the visible
    /// records of the state log. These records hold snapshots of the state, and changes to it. If
    /// there is a new snapshot, or if the state must be reloaded, this function loads the newest
    /// snapshot. Otherwise it applies the new changes.
    ///
    /// The state is *attached* while it is derived from a snapshot and follows the changes after
    /// it. If no snapshot is usable, the state becomes *detached*: it ignores the log until the
    /// next snapshot. See [`Self::catch_up`] for the errors.
    fn apply_new_records(&self, inner: &mut StateLogInner) -> Result<(), StateLogRecordError> {
        // The master writes the state log, so it has nothing to catch up with.
        if self.is_writer.load(Ordering::Acquire) {
            return Ok(());
        }

        // If this broker was the master before, drop the topic deletions that it left unfinished.
        self.abandon_deletions(inner);

        let is_reload = self.prepare_reload_if_needed(inner);

        // Consumers may have committed offsets directly to this slave. Drop the commits that a new
        // record invalidates with a deletion or an offset reset. `end` is the queue offset after
        // the last visible record.
        let end = self.check_slave_commits();

        let (first_newer_than_state, has_foreign_offsets) = self.settle_state_log_offset(end);

        // Only the records in `start..end` are new.
        let start = inner.next_queue_offset;
        inner.next_queue_offset = end;

        // Normally, search only the new records for a snapshot. The exception is a state that is
        // detached merely because it was loaded from files. Any new record makes such a state
        // stale, and changes can be applied only on top of a snapshot. So search the whole log.
        let is_attached = inner.snapshot_phy_range.is_some();
        let is_file_state_stale = !is_attached && !inner.is_explicitly_detached && start < end;
        let search_from = if is_file_state_stale { 0 } else { start };

        // Load the newest snapshot, or else apply the new changes.
        let mut attach_result = match self.newest_snapshot(search_from..end) {
            Ok(Some(last_snapshot_record)) => self.load_snapshot(
                inner,
                last_snapshot_record,
                first_newer_than_state..end,
                has_foreign_offsets,
            ),
            // The end of the only snapshot may be among the records that the queue lacks.
            Ok(None) if (is_reload || is_file_state_stale) && self.has_gaps(end) => {
                Err(StateLogRecordError::Damaged)
            }
            // Without a snapshot, there is nothing to reload from.
            Ok(None) if is_reload => Ok(Attachment::Detached),
            // A detached state ignores changes until the next snapshot.
            Ok(None) if !is_attached => return Ok(()),
            Ok(None) => self
                .apply_changes(inner, start..end)
                .map(|()| Attachment::Attached),
            Err(error) => Err(error),
        };

        // Continue without lost records. A record that recovery has skipped may still be repaired.
        let is_damaged = matches!(attach_result, Err(StateLogRecordError::Damaged));
        if is_damaged && !self.store.has_undispatched_corruption() {
            let applied_end = (is_attached && !is_reload).then_some(start);
            attach_result = self.load_intact_records(
                inner,
                first_newer_than_state..end,
                has_foreign_offsets,
                applied_end,
            );
        }

        match attach_result {
            Ok(Attachment::Attached) => {}
            // The next call retries the read.
            Err(StateLogRecordError::Unreadable) => {
                inner.next_queue_offset = start;
                self.must_reload.fetch_or(is_reload, Ordering::AcqRel);
            }
            // Detach the state if no snapshot is usable, or if a record cannot be decoded.
            Ok(Attachment::Detached) | Err(_) => self.set_snapshot(inner, None),
        }

        let has_load_failed = attach_result.is_err() && inner.snapshot_phy_range.is_none();
        self.has_load_failed
            .store(has_load_failed, Ordering::Release);
        attach_result.map(drop)
    }

    /// Returns whether the state must be *reloaded*, that is, derived from the log anew. If so,
    /// makes all records count as new.
    ///
    /// A reload is needed if the state may contain changes that the log lacks, for example because
    /// the log was truncated.
    fn prepare_reload_if_needed(&self, inner: &mut StateLogInner) -> bool {
        let truncation_count = self.store.truncation_count();
        let was_truncated = inner.seen_log_truncation_count != truncation_count;
        inner.seen_log_truncation_count = truncation_count;
        if was_truncated {
            // After a truncation, the messages of a deleted topic may have been replicated again,
            // so the topic's queues have to be emptied again.
            inner.must_replay_topic_deletions = true;
        }

        let is_reload = self.must_reload.swap(false, Ordering::AcqRel) || was_truncated;
        if is_reload {
            inner.next_queue_offset = 0;
            inner.durable_snapshot_phy_offset = 0;
        }
        is_reload
    }

    /// Determines the queue offset of the first record that is newer than the current state, and
    /// stores it in the table of consumer offsets. The state may have come from files or from a
    /// master, and older records must not replace it. `end` is the queue offset after the last
    /// visible record.
    ///
    /// Returns the offset, and whether the file of consumer offsets is *foreign*: written by
    /// another program. With a foreign file, the state counts as newer than the whole log.
    fn settle_state_log_offset(&self, end: i64) -> (i64, bool) {
        let has_foreign_offsets = self.offsets.state_log_offset().is_none();
        let first_newer_than_state = self
            .offsets
            .state_log_offset()
            .map_or(end, |offset| offset.min(end));
        self.offsets.set_state_log_offset(first_newer_than_state);
        (first_newer_than_state, has_foreign_offsets)
    }

    /// Checks the offsets that consumers have committed directly to this slave against the newly
    /// visible records. A record with a deletion or an offset reset can invalidate such a commit,
    /// and the commit is then dropped.
    ///
    /// Also advances `applied_phy_offset` past these records. Returns the queue offset after the
    /// last visible record.
    fn check_slave_commits(&self) -> i64 {
        let visible_position = self.store.confirm_offset();
        let end = self.end_offset();
        let checked_offset = self.offsets.slave_commits_checked_offset();
        self.drop_stale_commits(checked_offset.load(Ordering::Acquire)..end);
        checked_offset.store(end, Ordering::Release);
        self.applied_phy_offset
            .store(visible_position, Ordering::Release);
        end
    }

    /// Applies the changes to user accounts that were read from the log. Call this only after the
    /// broker has caught up with the log. An earlier call could activate a password that a later
    /// record revokes.
    pub fn apply_users(&self) {
        let users = &mut self.inner.lock().users;
        if let Some(metadata) = self.metadata.get()
            && !users.encrypted_rows.is_empty()
        {
            metadata.merge_users(users);
        }
    }

    /// Whether consumers have committed offsets to this slave that the master does not have yet.
    pub fn has_own_commits(&self) -> bool {
        // `retain_slave_commits` drops the commits that the master has logged in the meantime.
        // While that function runs, `may_have_own_commits` is false, so a concurrent
        // `drop_stale_commits` would skip its work. Holding the lock keeps the two functions from
        // running concurrently.
        let _inner = self.inner.lock();
        self.offsets.retain_slave_commits(|_, _, _| true);
        self.offsets.may_have_own_commits()
    }

    /// Reads the state log records with the queue offsets `offsets`, and looks for deletions and
    /// offset resets. Drops each commit to this slave that such a record invalidates. The records
    /// are read even if a snapshot follows them or the state is detached.
    fn drop_stale_commits(&self, offsets: Range<i64>) {
        if offsets.is_empty() || !self.offsets.may_have_own_commits() {
            return;
        }

        let mut barriers = Vec::new();
        let has_expired = offsets.start < self.store.min_offset(STATE_TOPIC, 0);
        let read_result = self.records(offsets).and_then(|records| {
            self.visit_rows(&records, |row, _| {
                barriers.extend(row.is_barrier().then_some(row));
            })
        });

        // A record that has expired or cannot be read may have invalidated any commit, so all
        // commits are dropped in that case.
        let is_complete = read_result.is_ok() && !has_expired;
        if !is_complete || !barriers.is_empty() {
            self.offsets.retain_slave_commits(|group, topic, queue_id| {
                let invalidates =
                    |row: &StateLogRow| row.invalidates_offset(group, topic, queue_id);
                is_complete && !barriers.iter().any(invalidates)
            });
        }
    }

    /// The queue entries of the visible records with these queue offsets.
    pub(super) fn records(
        &self,
        offsets: Range<i64>,
    ) -> Result<Vec<StateRecordEntry>, StateLogRecordError> {
        let from = offsets.start.max(self.store.min_offset(STATE_TOPIC, 0));
        let count = usize::try_from(offsets.end - from).unwrap_or(0);
        let units = self.store.query_consume_queue(STATE_TOPIC, 0, from, count);
        Ok((from..)
            .zip(units?)
            .map(
                |(queue_offset, (position, size, tags_code))| StateRecordEntry {
                    queue_offset,
                    phy_offset: position.unsigned_abs(),
                    size: size.unsigned_abs(),
                    tags_code,
                },
            )
            .collect())
    }

    /// Returns the last record of the newest snapshot that ends within the given range of queue
    /// offsets.
    pub(super) fn newest_snapshot(
        &self,
        offsets: Range<i64>,
    ) -> Result<Option<StateRecordEntry>, StateLogRecordError> {
        let from = offsets.start.max(self.store.min_offset(STATE_TOPIC, 0));
        let mut end = offsets.end;
        while end > from {
            let start = from.max(end - READ_UNITS as i64);
            let mut records = self.records(start..end)?.into_iter();
            if let Some(last) = records.rfind(|record| record.is(StateLogRecordKind::SnapshotEnd)) {
                return Ok(Some(last));
            }
            end = start;
        }
        Ok(None)
    }

    /// Calls `visit` for every row in these records, passing the row and the log position of its
    /// record.
    pub(super) fn visit_rows(
        &self,
        records: &[StateRecordEntry],
        mut visit: impl FnMut(StateLogRow, u64),
    ) -> Result<(), StateLogRecordError> {
        for record in records {
            let bytes = self.store.record_at_known_position(record.phy_offset)?;
            let view = bytes
                .as_deref()
                .and_then(|bytes| MessageRecordView::parse(bytes).ok())
                .filter(|view| view.topic == STATE_TOPIC.as_bytes())
                .filter(|view| view.size == record.size as usize)
                .ok_or(StateLogRecordError::Damaged)?;
            for row in record::decode(view.body)? {
                visit(row, record.phy_offset);
            }
        }
        Ok(())
    }

    /// Reads the change records with the queue offsets `offsets`, and adds their changes to
    /// `update`. Returns the queue entries of these records.
    fn read_changes(
        &self,
        offsets: Range<i64>,
        update: &mut MergedStateLogChanges,
    ) -> Result<Vec<StateRecordEntry>, StateLogRecordError> {
        let mut records = self.records(offsets.clone())?;
        if records.len() as i64 != offsets.end - offsets.start {
            return Err(StateLogRecordError::Damaged);
        }
        records.retain(|record| !record.is(StateLogRecordKind::SnapshotPart));
        self.visit_rows(&records, |row, position| update.push(row, position))?;
        Ok(records)
    }

    /// Loads a snapshot of the broker's state (topics, groups, offsets and more) from the state
    /// log, together with the changes that follow the snapshot.
    ///
    /// The current state may have come from JSON files, so it may be newer than the log. The result
    /// says which of the two has won:
    ///
    /// - `Attached`: the log is newer. The loaded state has replaced the current state.
    /// - `Detached`: the log is not newer, or the snapshot's beginning is no longer in the log. The
    ///   current state is kept.
    ///
    /// `last_record` is the snapshot's last record. `newer_than_state` holds the queue offsets of
    /// the records that are newer than the current state, up to the end of the log.
    ///
    /// `has_foreign_offsets` says that another program has written the file of consumer offsets. In
    /// that case, the current state counts as newer than the whole log.
    pub(super) fn load_snapshot(
        &self,
        inner: &mut StateLogInner,
        last_record: StateRecordEntry,
        newer_than_state: Range<i64>,
        has_foreign_offsets: bool,
    ) -> Result<Attachment, StateLogRecordError> {
        let (first_queue_offset, queue_ends_position) = self.read_snapshot_end(last_record)?;

        // Find the snapshot's records. The snapshot is unusable if its first record is gone.
        let snapshot_records = self.records(first_queue_offset..last_record.queue_offset + 1)?;
        let Some(first_record) = snapshot_records
            .first()
            .filter(|first_record| first_record.queue_offset == first_queue_offset)
        else {
            return Ok(Attachment::Detached);
        };

        // Merge the snapshot and the later changes into `update`.
        let mut update = MergedStateLogChanges::default();
        self.visit_rows(&snapshot_records, |row, position| {
            update.push(row, position)
        })?;
        let changes = self.read_changes(
            last_record.queue_offset + 1..newer_than_state.end,
            &mut update,
        )?;

        // The log is newer than the current state if the snapshot or any later change is newer. One
        // newer change is enough, because a master appends changes only while the log describes the
        // master's whole state.
        let is_log_newer = first_queue_offset >= newer_than_state.start
            || changes
                .last()
                .is_some_and(|change| change.queue_offset >= newer_than_state.start);

        // Some parts of the state, such as the queue ends, have no JSON file. So take them from the
        // log even if the log is older.
        self.apply_log_only_state(inner, &mut update, Some(queue_ends_position), is_log_newer);

        if !is_log_newer {
            self.complete_kept_state(update, has_foreign_offsets);
            return Ok(Attachment::Detached);
        }

        // The log is newer, so replace the state and attach it to this snapshot.
        inner.snapshot_bytes = total_size(&snapshot_records);
        inner.bytes_since_snapshot = total_size(&changes);
        inner.needs_snapshot = false;
        self.replace_state(inner, update, last_record.phy_offset);

        let snapshot_range =
            first_record.phy_offset..last_record.phy_offset + u64::from(last_record.size);
        self.set_snapshot(inner, Some(snapshot_range));
        Ok(Attachment::Attached)
    }

    /// Reads the last row of the snapshot that ends with `last_record`. Returns the queue offset of
    /// the snapshot's first record, and the log position for which the queue ends that the snapshot
    /// lists are valid.
    pub(super) fn read_snapshot_end(
        &self,
        last_record: StateRecordEntry,
    ) -> Result<(i64, u64), StateLogRecordError> {
        let mut end_row = None;
        self.visit_rows(&[last_record], |row, _| end_row = Some(row))?;
        match end_row {
            Some(StateLogRow::SnapshotEnd { first, position }) => Ok((first, position)),
            _ => Err(StateLogRecordError::Damaged),
        }
    }

    /// Called when the current state is kept, because the log is not newer. The current state came
    /// from JSON files, which may lack some parts. This function takes those parts from `update`,
    /// the state in the log.
    pub(super) fn complete_kept_state(
        &self,
        update: MergedStateLogChanges,
        has_foreign_offsets: bool,
    ) {
        // A file of offsets that another program has written makes the whole state count as newer.
        // But the files of topics and groups may still lag behind the log. So take these two tables
        // from the log.
        if has_foreign_offsets && let Some(metadata) = self.metadata.get() {
            metadata.replace(update.metadata);
        }

        // The file of offsets may have been written without the offsets in light queues.
        self.offsets.restore_omitted(update.offsets);
    }

    /// Applies the parts of a snapshot that are stored only in the log and in no other file. These
    /// parts are topic deletions, queue ends, users, lite subscriptions and forks. The queue ends
    /// are valid for the log position `queue_ends_position`, and are not applied without one.
    pub(super) fn apply_log_only_state(
        &self,
        inner: &mut StateLogInner,
        update: &mut MergedStateLogChanges,
        queue_ends_position: Option<u64>,
        is_log_newer: bool,
    ) {
        self.replace_topic_deletions(inner, update, is_log_newer);
        if let Some(position) = queue_ends_position {
            self.apply_queue_ends(update, position);
        }
        drop(std::mem::take(&mut update.light_queue_max_offsets));

        inner.users = ReplayedAclUserTable::default();
        inner.users.encrypted_rows = std::mem::take(&mut update.encrypted_users);

        let is_snapshot = true;
        self.lite_subscriptions
            .apply_logged(&update.lite_subscriptions, is_snapshot);
        self.apply_forks(std::mem::take(&mut update.forks), is_snapshot);
    }

    /// Replaces the broker's state (topics, groups, offsets and more) with `update`. `update` holds
    /// a snapshot from the log, merged with the changes that follow the snapshot. The caller has
    /// already applied the parts of the state that are stored only in the log.
    ///
    /// `snapshot_phy_offset` is the log position of the snapshot's last record.
    pub(super) fn replace_state(
        &self,
        inner: &mut StateLogInner,
        update: MergedStateLogChanges,
        snapshot_phy_offset: u64,
    ) {
        inner.delay_progress = DelayProgress::default();
        inner.unfinished_delivery_intent = update.unfinished_delivery_intent;
        *self.delivered_delayed_phy_offsets.write() =
            update.delivered_delayed_phy_offsets.into_iter().collect();

        // The *barrier* is the log position of the last deletion or offset reset. Offsets that a
        // slave reports from before the barrier may be stale. If a change after the snapshot is a
        // deletion or reset, `update` has the barrier. Otherwise use the snapshot's own position,
        // because a snapshot does not record when the last deletion or reset happened.
        let barrier_phy_offset = update
            .last_barrier_phy_offset
            .unwrap_or(snapshot_phy_offset);
        self.last_barrier_phy_offset
            .store(barrier_phy_offset, Ordering::Release);

        // Replacing the tables of topics and groups discards any changes that are not in the log
        // yet, so the requests that made those changes must fail. Those requests wait for the log
        // in `flush_metadata`. Setting `metadata_end_phy_offset` to `None` makes that call fail.
        if self.has_unlogged_metadata() {
            inner.metadata_end_phy_offset = None;
        }
        if let Some(metadata) = self.metadata.get() {
            metadata.replace(update.metadata);
        }
        self.offsets.replace_from_log(update.offsets);
        self.request_modes.replace(update.request_modes);
        if let Some(locks) = self.locks.get() {
            let is_snapshot = true;
            locks.apply(update.locks, is_snapshot, self.clock.monotonic());
        }
        self.apply_progress(inner, &update.progress);
    }

    /// Replaces the list of known topic deletions with the list from a snapshot, and applies the
    /// deletions that were not known before. If the log is newer than this broker's consumer offsets
    /// (`is_log_newer`), also removes the offsets of the newly deleted topics.
    fn replace_topic_deletions(
        &self,
        inner: &mut StateLogInner,
        update: &MergedStateLogChanges,
        is_log_newer: bool,
    ) {
        let previous_deletions = std::mem::replace(
            &mut *self.deletion_phy_offset_by_topic.write(),
            update
                .deletion_phy_offset_by_topic
                .clone()
                .into_iter()
                .collect(),
        );
        let must_clear_queues = std::mem::take(&mut inner.must_replay_topic_deletions);

        for (topic, position) in &update.deletion_phy_offset_by_topic {
            let is_new_deletion = previous_deletions.get(topic) != Some(position);
            if is_new_deletion || must_clear_queues {
                self.clear_queues(topic, *position);
            }
            if is_new_deletion && is_log_newer {
                // Offsets that were committed to this slave may belong to the deleted topic rather
                // than to a new topic with the same name, so remove them.
                self.offsets.remove_topic(topic);
            }
        }
    }

    /// Applies the change records at `queue_offsets` in the state log to the broker's state
    /// (topics, groups, offsets and more). All records are read and merged first, so nothing is
    /// applied if one of them cannot be read.
    fn apply_changes(
        &self,
        inner: &mut StateLogInner,
        queue_offsets: Range<i64>,
    ) -> Result<(), StateLogRecordError> {
        let mut update = MergedStateLogChanges::default();
        let records = self.read_changes(queue_offsets, &mut update)?;
        if records.is_empty() {
            return Ok(());
        }
        inner.bytes_since_snapshot += total_size(&records);

        // Apply the deletions first. The merge has dropped the values that a deletion made
        // obsolete, so the remaining values in `update` must survive the deletions.
        for (topic, position) in &update.deletion_phy_offset_by_topic {
            self.forget_topic(topic, *position);
            self.clear_queues(topic, *position);
        }
        for (group, deletes_offsets) in &update.deleted_groups {
            self.forget_group(group, *deletes_offsets);
        }

        // Set the end offsets of the light queues.
        update.light_queue_max_offsets.visit(|queue, end| {
            let light_queue_id = 0;
            report_queue_error(
                queue,
                light_queue_id,
                self.store.set_light_queue_end(queue, *end),
            );
        });

        // Remember whether the last record announces a delivery of due messages that is not
        // confirmed yet.
        inner.unfinished_delivery_intent = update.unfinished_delivery_intent;

        // A *barrier* is a change that can invalidate consumer offsets, such as a deletion or an
        // offset reset. Remember the log position of the last barrier, because a slave's consumer
        // offsets count as stale until the slave has read past that position.
        self.last_barrier_phy_offset.fetch_max(
            update.last_barrier_phy_offset.unwrap_or(0),
            Ordering::AcqRel,
        );

        // The rows of users are only collected here. `apply_users` applies them later.
        inner.users.encrypted_rows.extend(update.encrypted_users);

        // Update the other tables.
        let is_snapshot = false;
        if let Some(metadata) = self.metadata.get() {
            metadata.apply(update.metadata);
        }
        self.offsets.update_from_log(&update.offsets);
        self.lite_subscriptions
            .apply_logged(&update.lite_subscriptions, is_snapshot);
        self.apply_forks(update.forks, is_snapshot);
        for mode in update.request_modes {
            self.request_modes.set(mode);
        }
        if let Some(locks) = self.locks.get() {
            locks.apply(update.locks, is_snapshot, self.clock.monotonic());
        }

        if update.progress != DelayProgress::default() {
            self.apply_progress(inner, &update.progress);
        }
        Ok(())
    }

    fn apply_progress(&self, inner: &mut StateLogInner, progress: &DelayProgress) {
        inner.delay_progress.merge(progress);
        inner.logged_delay_progress = inner.delay_progress.clone();
        if let Some(listener) = self.delay_progress_listener.get() {
            listener(&inner.delay_progress);
        }
    }

    pub(super) fn forget_topic(&self, topic: &str, position: u64) {
        self.deletion_phy_offset_by_topic
            .write()
            .insert(topic.to_owned(), position);
        self.offsets.remove_topic(topic);
        self.request_modes.remove(|mode| mode.topic == topic);
    }

    pub(super) fn forget_group(&self, group: &str, deletes_offsets: bool) {
        if deletes_offsets {
            self.offsets.remove_group(group);
        }
        self.request_modes
            .remove(|mode| mode.consumer_group == group);
    }

    /// Empties the queues of a topic that was deleted at the log position `position`.
    fn clear_queues(&self, topic: &str, position: u64) {
        // Wait until the deletion record is flushed. Otherwise a power failure could undo the
        // deletion after the queues were emptied, and nothing would refill the queues.
        if !self.store.wait_flushed(position + 1, FLUSH_TIMEOUT) {
            tracing::warn!(topic, "queues are removed before their deletion is on disk");
        }

        self.note_deleted_queues(position);
        report_queue_error(topic, 0, self.store.delete_light_queues(topic, position));
        for queue_id in self.store.queues_of(topic) {
            let result =
                retry_on_shortage(|| self.store.set_queue_end(topic, queue_id, position, 0));
            report_queue_error(topic, queue_id, result);
        }
    }

    /// Sets the end offset of each queue to the value in `update`, which is a snapshot of the
    /// master's state. The master read these values when its commit log had reached `position`.
    ///
    /// This is needed because a slave may have begun to replicate in the middle of the commit log.
    /// Such a slave has no other way to learn the end of a queue whose messages have all expired.
    fn apply_queue_ends(&self, update: &MergedStateLogChanges, position: u64) {
        let queue_ends = &update.queue_max_offsets;
        let light_queue_ends = &update.light_queue_max_offsets;
        let set_end = |topic: &str, queue_id, end| {
            if topic != STATE_TOPIC {
                let result = retry_on_shortage(|| {
                    self.store
                        .set_queue_end_lazily(topic, queue_id, position, end)
                });
                report_queue_error(topic, queue_id, result);
            }
        };

        // A local queue that the snapshot does not list was empty on the master, so its end is 0. A
        // light queue is stored like a topic with the single queue id 0.
        for (topic, queue_ids) in self.store.queues() {
            let listed_ends = queue_ends.get(&topic);
            for queue_id in queue_ids {
                let is_listed_light_queue = queue_id == 0 && light_queue_ends.get(&topic).is_some();
                let is_listed = is_listed_light_queue
                    || listed_ends.is_some_and(|listed_ends| listed_ends.contains_key(&queue_id));
                if !is_listed {
                    set_end(&topic, queue_id, 0);
                }
            }
        }

        // Apply the ends that the snapshot lists. An end of `None` means that the master could not
        // read the queue. Such a queue is left unchanged.
        light_queue_ends.visit(|queue, end| set_end(queue, 0, *end));
        for (topic, queues) in queue_ends {
            for (queue_id, end) in queues {
                if let Some(end) = end {
                    set_end(topic, *queue_id, *end);
                }
            }
        }
    }

    /// Records that the state is derived from the snapshot in the log range `snapshot`. If
    /// `snapshot` is `None`, marks the state as detached from the log.
    pub(super) fn set_snapshot(&self, inner: &mut StateLogInner, snapshot: Option<Range<u64>>) {
        self.is_state_derived_from_log
            .store(snapshot.is_some(), Ordering::Release);
        self.offsets.set_logged(snapshot.is_some());
        inner.is_explicitly_detached &= snapshot.is_none();
        inner.snapshot_phy_range = snapshot;
    }

    /// Detaches the state from the log, without changing the state.
    pub fn detach(&self) {
        self.detach_unless_grown(self.end_offset(), || {});
    }

    /// Detaches the state from the log, and calls `change` to replace the state with one that was
    /// fetched from another source. `end_offset` is the value that [`Self::end_offset`] had before
    /// that fetch.
    ///
    /// Does nothing if the state log has grown beyond `end_offset`, because the new records may be
    /// newer than the fetched state. Also does nothing if records cannot be read.
    pub fn detach_unless_grown(&self, end_offset: i64, change: impl FnOnce()) {
        let mut inner = self.inner.lock();
        if self.is_writer.load(Ordering::Acquire) || self.end_offset() != end_offset {
            return;
        }
        if !self.catch_up_or_detach(&mut inner) {
            return;
        }
        self.offsets.set_state_log_offset(end_offset);
        self.set_snapshot(&mut inner, None);
        inner.is_explicitly_detached = true;
        change();
    }

    /// Catches up with the log, and reattaches this broker's state to the log if the state is
    /// detached. Call this on a slave once the master's state follows the state log. Returns false
    /// if this broker's log has no snapshot.
    pub fn attach(&self) -> bool {
        let mut inner = self.inner.lock();
        self.catch_up_or_detach(&mut inner);

        // If the state is still detached, reload it from a snapshot of any age. Snapshots are only
        // usable at or after `state_log_offset`, so set that offset to 0 for the reload. If there
        // is no snapshot, restore the previous offset.
        if inner.snapshot_phy_range.is_none() && !self.is_writer.load(Ordering::Acquire) {
            let usable_from = self.offsets.state_log_offset();
            self.offsets.set_state_log_offset(0);
            self.must_reload.store(true, Ordering::Release);
            self.catch_up_or_detach(&mut inner);
            if let (None, Some(usable_from)) = (&inner.snapshot_phy_range, usable_from) {
                self.offsets.set_state_log_offset(usable_from);
            }
        }
        inner.snapshot_phy_range.is_some()
    }
}

fn report_queue_error(topic: &str, queue_id: i32, result: Result<(), StoreError>) {
    if let Err(error) = result {
        tracing::error!(topic, queue_id, %error, "a queue does not end where it ended on the master");
    }
}

fn total_size(records: &[StateRecordEntry]) -> u64 {
    records.iter().map(|record| u64::from(record.size)).sum()
}

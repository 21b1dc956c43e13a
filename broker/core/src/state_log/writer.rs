//! Appends changes and snapshots to the state log, on the master.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use protocol::body::SetMessageRequestModeRequestBody;
use protocol::message::{property, push_property};
use store::{AppendPriority, AppendResult, AppendedRecord, PutError, PutMessage, TagsCode};

use super::record::{self, ITEMS_PER_ROW, StateLogRecordEncoder, StateLogRecordKind, StateLogRow};
use super::{DelayProgress, FLUSH_TIMEOUT, StateLog, StateLogInner, StateLogMetadataManagers};
use crate::metadata::topic::STATE_TOPIC;

/// Maximum size of a record's body, unless a single row is larger.
const MAX_RECORD_BYTES: u64 = 64 * 1024;
/// The size of records is limited so that at least this many fit into one log segment.
const MIN_RECORDS_PER_SEGMENT: u64 = 8;
/// A new snapshot is due when the changes since the last snapshot exceed both this many bytes and
/// twice the size of that snapshot. The rule limits how much a broker has to read at startup.
const MIN_CHANGE_BYTES: u64 = 4 << 20;
/// Limits how often a new log segment triggers a snapshot. Since the last snapshot, the log must
/// have grown by more than this factor times the size of that snapshot.
const LOG_BYTES_PER_SNAPSHOT_BYTE: u64 = 16;
/// How many times an append to a busy log is retried, with [`BUSY_PAUSE`] before each retry.
const BUSY_RETRIES: u32 = 50;
const BUSY_PAUSE: Duration = Duration::from_millis(20);

impl StateLog {
    /// Does the periodic work. The broker that writes the state log appends its pending changes.
    /// Any other broker applies the state records that it has received.
    pub fn tick(&self) {
        let mut inner = self.inner.lock();
        let durable_position = self.store.flushed_offset().min(self.store.confirm_offset());
        if let Some(snapshot) = &inner.snapshot_phy_range
            && snapshot.end <= durable_position
        {
            inner.durable_snapshot_phy_offset = snapshot.start;
        }

        if self.is_writer() {
            let may_have_lost_record = self.take_new_loss(&mut inner) && self.is_attached();
            inner.needs_snapshot |= may_have_lost_record || self.is_snapshot_due(&inner);
            if let Err(error) = self.write_changes(&mut inner) {
                tracing::debug!(%error, "offsets and progress are appended later");
            }
        } else {
            self.catch_up_or_detach(&mut inner);
        }

        self.offsets.release_light_cells();
        self.forks
            .expire(self.store.min_phy_offset(), self.clock.now_ms());
        drop(inner);

        // Do not wait for a request that is removing queues, because that would delay the next tick.
        if let Some(_finisher) = self.deletion_finisher.try_lock()
            && let Err(error) = self.finish_deletions()
        {
            tracing::debug!(%error, "the queues of a deleted topic are removed later");
        }
    }

    /// Appends the pending changes of the state to the log.
    ///
    /// # Errors
    ///
    /// If this broker is not the writer of the state log, or the log rejects the append. The
    /// changes are then appended later.
    pub fn flush(&self) -> Result<(), PutError> {
        self.write_changes(&mut self.inner.lock())
    }

    /// Appends the pending changes of topics, groups and users. Returns the log position at which
    /// the last record with such changes ends, or 0 if this writer has appended no such record.
    ///
    /// # Errors
    ///
    /// As [`Self::flush`].
    pub fn flush_metadata(&self) -> Result<u64, PutError> {
        let mut inner = self.inner.lock();
        let mut deletions = inner.pending_deletions.iter();
        if self.has_unlogged_metadata() || deletions.any(|d| d.record_end_phy_offset.is_none()) {
            self.write_changes(&mut inner)?;
        }
        inner.metadata_end_phy_offset.ok_or(PutError::NotLeader)
    }

    /// Makes the next [`Self::tick`] write a snapshot if the broker has topics, groups or users,
    /// but its state is detached (not derived from the log). Until that snapshot is written, this
    /// metadata exists only in the broker's files.
    pub(crate) fn log_detached_metadata(&self) {
        let has_rows = |tables: &StateLogMetadataManagers| {
            !(tables.topics.rows().is_empty()
                && tables.groups.rows().is_empty()
                && tables.users.snapshot().users.is_empty())
        };
        if !self.is_attached() && self.metadata.get().is_some_and(has_rows) {
            self.inner.lock().needs_snapshot = true;
            self.signal.wake();
        }
    }

    /// Appends a record without rows.
    pub(crate) fn append_no_op(&self) -> Result<(), PutError> {
        let mut inner = self.inner.lock();
        self.prepare_append(&mut inner)?;
        let appended = self.write_record(StateLogRecordKind::Changes, record::NO_ROWS)?;
        inner.bytes_since_snapshot += appended.end_phy_offset - appended.phy_offset;
        Ok(())
    }

    /// Whether [`Self::flush_metadata`] has something to append. Does not block.
    pub fn has_unlogged_metadata(&self) -> bool {
        self.unlogged_metadata_count() > 0
    }

    /// Whether a change to the lite topic subscriptions may be missing from the log. If the log
    /// rejects such a change, the change stays unlogged until the next snapshot.
    pub fn has_unlogged_subscriptions(&self) -> bool {
        let inner = self.inner.lock();
        inner.needs_snapshot || self.lite_subscriptions.has_unlogged()
    }

    fn unlogged_metadata_count(&self) -> usize {
        let metadata = self.metadata.get();
        metadata.map_or(0, |metadata| metadata.changes_pending_state_log.len())
    }

    /// Records that the first `count` pending metadata changes have been appended to the log. `end`
    /// is the log position at which those changes end.
    fn mark_metadata_logged(&self, inner: &mut StateLogInner, count: usize, end: u64) {
        if count > 0
            && let Some(metadata) = self.metadata.get()
        {
            metadata.changes_pending_state_log.remove_first(count);
            inner.metadata_end_phy_offset = Some(end);
        }
    }

    /// Records progress in the delivery of delayed messages. Use this method if the progress was
    /// made without appending a message. The next [`Self::tick`] writes the progress to the log.
    pub fn note_progress(&self, progress: &DelayProgress) {
        let mut inner = self.inner.lock();
        if self.is_writer() {
            inner.delay_progress.merge(progress);
        }
    }

    /// Delivers delayed messages that are due, by appending copies of them. A state record with the
    /// resulting delivery progress follows the copies. `sources` has the log positions of the
    /// original, waiting messages.
    ///
    /// # Errors
    ///
    /// As [`store::MessageStore::append_with`], or if this broker is not the writer. Nothing is
    /// appended then.
    pub fn append_delivery(
        &self,
        priority: AppendPriority,
        messages: &[PutMessage<'_>],
        sources: Vec<u64>,
        progress: &DelayProgress,
    ) -> Result<AppendResult, PutError> {
        let mut inner = self.inner.lock();
        self.prepare_append(&mut inner)?;

        // Normally, an intent record announces the delivery ahead of the messages. A Raft log needs
        // no intent record, because its appends are atomic.
        let encode = |rows: &[StateLogRow]| record::encode(rows, usize::MAX).concat();
        let intent =
            (!self.store.is_raft_log()).then(|| encode(&[StateLogRow::Delivering(sources)]));
        let body = encode(&progress.rows_since(&DelayProgress::default()));
        let kind = StateLogRecordKind::Changes;
        let appended = self.append(priority, intent.as_deref(), messages, kind, &body)?;

        let size = |record: &AppendedRecord| u64::from(record.size);
        let message_bytes: u64 = appended.records.iter().map(size).sum();
        inner.bytes_since_snapshot += appended.end_phy_offset - appended.phy_offset - message_bytes;
        inner.delay_progress.merge(progress);
        inner.logged_delay_progress.merge(progress);
        Ok(appended)
    }

    /// Sets the request mode (pull or pop) in which a group consumes a topic. If the log rejects
    /// the append, the change is written later as part of a snapshot.
    pub fn set_request_mode(&self, mode: SetMessageRequestModeRequestBody) {
        let mut inner = self.inner.lock();
        self.write_or_defer(&mut inner, StateLogRow::RequestMode(mode.clone()));
        self.request_modes.set(mode);
    }

    /// Appends one row and returns the position of its record. If that fails, defers the change to
    /// the next snapshot and returns `None`.
    pub(super) fn write_or_defer(
        &self,
        inner: &mut StateLogInner,
        row: StateLogRow,
    ) -> Option<u64> {
        let result = self.write_rows(inner, vec![row]);
        inner.needs_snapshot |= result.is_err();
        result.ok()
    }

    /// Whether retention may delete `range` of the log.
    ///
    /// The broker's state (metadata and consumer progress) is stored in the log too, and must
    /// survive the deletion. So a *durable* snapshot of the state must exist after the range. A
    /// snapshot is durable once it is both flushed and confirmed. If this broker is the writer of
    /// the state log, it appends a snapshot when necessary.
    ///
    /// The state can also be *detached*, which means that it is not derived from the log. Any range
    /// may be deleted then.
    pub fn can_release(&self, range: &Range<u64>) -> bool {
        let mut inner = self.inner.lock();

        // Apply the new state records of the log first. An invalid record detaches the state.
        self.catch_up_or_detach(&mut inner);

        // Any durable snapshot after the range is enough, even if a newer snapshot is not durable
        // yet. Waiting for the newer one could block forever, because a full disk may have no room
        // for it until this range is deleted.
        if inner.durable_snapshot_phy_offset >= range.end {
            debug_assert!(
                inner
                    .snapshot_phy_range
                    .as_ref()
                    .is_none_or(|snapshot_range| snapshot_range.start >= range.end),
                "retention never passes the newest snapshot"
            );
            return true;
        }

        let needs_new_snapshot = self.is_writer() && self.needs_snapshot_after(&inner, range);
        if needs_new_snapshot && let Err(error) = self.write_snapshot(&mut inner) {
            tracing::warn!(%error, "cannot append a snapshot of offsets and progress");
        }

        // Without a snapshot, the state is detached, so it does not depend on any record in
        // `range`.
        let Some(snapshot) = inner.snapshot_phy_range.clone() else {
            return true;
        };

        // The range may be deleted if the newest snapshot lies after it and becomes durable. Wait
        // for the flush without holding the lock.
        drop(inner);
        snapshot.start >= range.end
            && self.store.wait_flushed(snapshot.end, FLUSH_TIMEOUT)
            && self.store.confirm_offset() >= snapshot.end
    }

    /// Whether a new snapshot must be appended before `range` of the log can be deleted.
    fn needs_snapshot_after(&self, inner: &StateLogInner, range: &Range<u64>) -> bool {
        let Some(newest_snapshot) = &inner.snapshot_phy_range else {
            return true;
        };
        if newest_snapshot.start >= range.end {
            return false;
        }

        // If the newest snapshot ends within `range` and is also the last thing in the log, a new
        // snapshot would only repeat the newest one.
        let would_repeat_snapshot =
            newest_snapshot.end <= range.end && newest_snapshot.end == self.store.appended_offset();
        !would_repeat_snapshot
    }

    /// Whether a new snapshot should be written. That is the case after many changes, or when the
    /// log has reached a new segment.
    ///
    /// A replica can delete a segment only if a snapshot follows that segment, and a replica cannot
    /// request a snapshot. So the master writes a snapshot in nearly every segment.
    fn is_snapshot_due(&self, inner: &StateLogInner) -> bool {
        let log_start = self.store.min_phy_offset();
        let log_end = self.store.appended_offset();
        let last_snapshot = inner
            .snapshot_phy_range
            .clone()
            .unwrap_or(log_start..log_start);

        if inner.bytes_since_snapshot > MIN_CHANGE_BYTES.max(2 * inner.snapshot_bytes) {
            return true;
        }

        let segment_of = |position: u64| position / self.store.segment_size();
        let is_in_new_segment = segment_of(log_end) > segment_of(last_snapshot.start);
        let log_growth = log_end.saturating_sub(last_snapshot.end);
        is_in_new_segment && log_growth > LOG_BYTES_PER_SNAPSHOT_BYTE * inner.snapshot_bytes
    }

    /// Checks that this broker is the writer, and writes a snapshot if one is needed.
    ///
    /// A change record takes effect only if a snapshot precedes it in the log. The first snapshot
    /// is written on demand, so that an unused broker has an empty log.
    pub(super) fn prepare_append(&self, inner: &mut StateLogInner) -> Result<(), PutError> {
        if !self.is_writer() {
            return Err(PutError::Busy("this broker is not the master of its group"));
        }
        if inner.needs_snapshot || inner.snapshot_phy_range.is_none() {
            self.write_snapshot(inner)?;
        }
        Ok(())
    }

    /// Appends all *unlogged* changes to the state log. The state log records the broker's metadata
    /// and the progress of its consumers, and a change is unlogged while it exists only in memory.
    /// If the append fails, the changes are kept for the next attempt.
    pub(super) fn write_changes(&self, inner: &mut StateLogInner) -> Result<(), PutError> {
        let has_changes = self.offsets.has_unlogged()
            || self.has_unlogged_metadata()
            || self.locks.get().is_some_and(|locks| locks.has_unlogged())
            || self.lite_subscriptions.has_unlogged()
            || self.must_log_forks()
            || inner.delay_progress != inner.logged_delay_progress;

        // Only the *writer*, which is the master, may write the state log. Any other broker must
        // get an error even if there is nothing to write. So such a broker continues to
        // `prepare_append`, which returns that error.
        if !has_changes && !inner.needs_snapshot && self.is_writer() {
            return Ok(());
        }
        self.prepare_append(inner)?;

        // Two kinds of changes depend on a consumer offset. A consumer commits its offset before it
        // unlocks its queue, and a subscription to a lite topic needs the offset at which it
        // begins. The log must never show such a change without its offset. So take the locks and
        // subscriptions first: their offsets are then sure to be among the offsets taken next.
        let unlogged_locks = self.locks.get().map(|locks| (locks, locks.take_unlogged()));
        let subscription_rows = self.lite_subscriptions.take_unlogged();
        let has_subscription_rows = !subscription_rows.is_empty();
        let offset_rows = self.offsets.take_unlogged(ITEMS_PER_ROW);

        // In the log, the offsets must precede the locks and subscriptions that depend on them.
        let mut rows = inner
            .delay_progress
            .rows_since(&inner.logged_delay_progress);
        rows.extend(offset_rows.iter().cloned().map(StateLogRow::Offsets));
        let fork_rows = self.forks.take_unlogged();
        rows.extend(fork_rows.iter().cloned().map(StateLogRow::Forks));
        if let Some((_, lock_rows)) = &unlogged_locks {
            rows.extend(lock_rows.iter().cloned().map(StateLogRow::QueueLock));
        }
        rows.extend(
            subscription_rows
                .into_iter()
                .map(StateLogRow::LiteSubscriptions),
        );

        if let Err(error) = self.write_rows(inner, rows) {
            // Put the changes back for the next attempt. The table of subscriptions has no way to
            // take its changes back, so request a snapshot, which includes them.
            inner.needs_snapshot |= has_subscription_rows;
            if let Some((locks, lock_rows)) = &unlogged_locks {
                locks.restore_unlogged(lock_rows);
            }
            self.offsets.restore_unlogged(&offset_rows);
            self.forks.restore_unlogged(fork_rows);
            return Err(error);
        }

        inner.logged_delay_progress = inner.delay_progress.clone();
        Ok(())
    }

    /// Appends `rows` to the state log. Any changes of topics, groups and users that are not logged
    /// yet are appended first, because `rows` may depend on those changes. Returns the log position
    /// at which the last appended record starts, or 0 if there was nothing to append.
    pub(super) fn write_rows(
        &self,
        inner: &mut StateLogInner,
        rows: Vec<StateLogRow>,
    ) -> Result<u64, PutError> {
        self.prepare_append(inner)?;

        let mut all_rows = Vec::new();
        let mut metadata_change_count = 0;
        if let Some(metadata) = self.metadata.get() {
            let unlogged = metadata.changes_pending_state_log.to_vec();
            metadata_change_count = unlogged.len();
            all_rows = metadata.change_rows(unlogged, self.row_limit());
        }
        all_rows.extend(rows);

        // A *barrier* is a row, such as a deletion or a reset, that invalidates earlier consumer
        // offsets. If there is a barrier among the rows, the loop below records the position of the
        // last appended record in `last_barrier_phy_offset`.
        let has_barrier = all_rows.iter().any(StateLogRow::is_barrier);

        // The log range of the last appended record. The initial value matters only if nothing is
        // appended. The function then returns 0, and the end of the logged metadata stays where it
        // is.
        let mut last_record = 0..inner.metadata_end_phy_offset.unwrap_or(0);
        for body in record::encode(&all_rows, self.record_limit()) {
            let appended = self.write_record(StateLogRecordKind::Changes, &body)?;
            inner.bytes_since_snapshot += appended.end_phy_offset - appended.phy_offset;
            last_record = appended.phy_offset..appended.end_phy_offset;
            if has_barrier {
                self.last_barrier_phy_offset
                    .store(last_record.start, Ordering::Release);
            }
        }

        self.mark_metadata_logged(inner, metadata_change_count, last_record.end);
        Ok(last_record.start)
    }

    /// Appends a snapshot of the whole state (metadata and consumer progress) to the log.
    ///
    /// The state is *detached* while it cannot be derived from the log, for example before the
    /// first snapshot. A detached state is stored only in the JSON metadata files. A snapshot
    /// *attaches* the state, because the state can be derived from the log again.
    fn write_snapshot(&self, inner: &mut StateLogInner) -> Result<(), PutError> {
        // Encoding the snapshot marks the changed consumer offsets as logged. If the snapshot then
        // fails, only another snapshot can log these offsets. So set `needs_snapshot` first, and
        // clear it only after success.
        inner.needs_snapshot = true;
        let metadata_change_count = self.unlogged_metadata_count();
        let bodies = self.encode_snapshot(inner);

        // Check for room first: a partial snapshot would be useless, and would take the disk space
        // that consumers need.
        let total_size = || bodies.iter().map(Vec::len).sum();
        self.store
            .check_writable(AppendPriority::Essential, total_size)?;

        // `snapshot_range` is the part of the log that the records span. It would be `None` only if
        // there were no records.
        let (snapshot_range, snapshot_bytes) = self.write_snapshot_records(&bodies)?;

        let was_detached = inner.snapshot_phy_range.is_none();
        if was_detached && let Some(snapshot_range) = &snapshot_range {
            // This snapshot attaches a detached state, so wait until it is flushed. Until then, a
            // backup or a power failure would preserve only the JSON metadata files, and those
            // files must not get ahead of the log.
            self.store.wait_flushed(snapshot_range.end, FLUSH_TIMEOUT);
        }

        // The snapshot includes the pending metadata changes, so mark them as logged.
        let snapshot_end = snapshot_range.as_ref().map_or(0, |range| range.end);
        self.mark_metadata_logged(inner, metadata_change_count, snapshot_end);

        // A pending deletion has no `record_end_phy_offset` yet if its logging was deferred to the
        // next snapshot. This snapshot counts as the record of such a deletion.
        for deletion in &mut inner.pending_deletions {
            deletion.record_end_phy_offset.get_or_insert(snapshot_end);
            inner.metadata_end_phy_offset = Some(snapshot_end);
        }

        self.set_snapshot(inner, snapshot_range);
        inner.snapshot_bytes = snapshot_bytes;
        inner.bytes_since_snapshot = 0;
        inner.logged_delay_progress = inner.delay_progress.clone();
        inner.needs_snapshot = false;
        Ok(())
    }

    /// Appends the records of a snapshot. Returns the log range that they span, and their total
    /// size. The range may also contain other records.
    fn write_snapshot_records(
        &self,
        bodies: &[Vec<u8>],
    ) -> Result<(Option<Range<u64>>, u64), PutError> {
        let mut snapshot_range = None::<Range<u64>>;
        let mut snapshot_bytes = 0;
        for (index, body) in bodies.iter().enumerate() {
            let kind = if index + 1 == bodies.len() {
                StateLogRecordKind::SnapshotEnd
            } else {
                StateLogRecordKind::SnapshotPart
            };
            let appended = self.write_record(kind, body)?;

            let start = snapshot_range.map_or(appended.phy_offset, |range| range.start);
            snapshot_range = Some(start..appended.end_phy_offset);
            snapshot_bytes += appended.end_phy_offset - appended.phy_offset;
            self.last_barrier_phy_offset
                .store(appended.phy_offset, Ordering::Release);
        }
        Ok((snapshot_range, snapshot_bytes))
    }

    /// Encodes the whole state as a snapshot, and returns the bodies of the snapshot's records. The
    /// state is the broker's metadata and the progress of its consumers. Each record holds a
    /// sequence of *rows*, and each row holds one piece of the state.
    ///
    /// As a side effect, all consumer offsets are marked as logged, because the snapshot includes
    /// them.
    fn encode_snapshot(&self, inner: &StateLogInner) -> Vec<Vec<u8>> {
        // The snapshot contains `position` and the end offset of each queue. A broker that loads
        // the snapshot assumes that these end offsets include every message before `position`. So
        // read `position` before the end offsets.
        let position = self.store.appended_offset();
        let log_start = self.store.min_phy_offset();
        let mut encoder = StateLogRecordEncoder::new(self.record_limit());

        // Topic deletions come first. A deletion invalidates all earlier rows of its topic, so it
        // must precede the rows of a topic that was created again.
        self.snapshot_topic_deletions(log_start, &mut encoder);

        // A topic that is being deleted is no longer in the topic table, but belongs in the
        // snapshot until its deletion is logged.
        if let Some(metadata) = self.metadata.get() {
            let topics_being_deleted = inner.configs_awaiting_deletion_record.iter();
            encoder
                .extend(topics_being_deleted.map(|topic| StateLogRow::Topics(vec![topic.clone()])));
            encoder.extend(metadata.snapshot_rows(self.row_limit()));
        }

        // Encode the state of delayed messages and of consumers.
        encoder.extend(inner.delay_progress.rows_since(&DelayProgress::default()));
        let modes = self.request_modes.rows();
        encoder.extend(modes.into_iter().map(StateLogRow::RequestMode));
        self.snapshot_delivered_messages(log_start, &mut encoder);
        self.snapshot_consumer_offsets(inner, &mut encoder);
        if let Some(locks) = self.locks.get() {
            encoder.extend(locks.rows().into_iter().map(StateLogRow::QueueLock));
        }

        // Encode the *forks*, which are the places at which the log has lost its tail.
        let forks = self.forks.snapshot_rows();
        encoder.extend(forks.into_iter().map(StateLogRow::Forks));

        let subscriptions = self.lite_subscriptions.snapshot_rows();
        encoder.extend(
            subscriptions
                .into_iter()
                .map(StateLogRow::LiteSubscriptions),
        );
        self.snapshot_queue_ends(inner, &mut encoder);

        // The last row names the queue offset of the snapshot's first record. No record of the
        // snapshot is appended yet, so the first one will land at the end of the state topic's
        // queue.
        let state_queue = self.store.find_queue(STATE_TOPIC, 0);
        let first_record_offset = state_queue.map_or(0, |queue| queue.end_offset());
        encoder.push(&StateLogRow::SnapshotEnd {
            first: first_record_offset,
            position,
        });
        encoder.bodies
    }

    /// Encodes the light queues and all consumer offsets, and marks the offsets as logged.
    fn snapshot_consumer_offsets(
        &self,
        inner: &StateLogInner,
        encoder: &mut StateLogRecordEncoder,
    ) {
        // The snapshot includes all consumer offsets, so none of them remains to be logged.
        self.offsets.clear_unlogged();

        // A light queue is an additional queue that a message can enter, such as that of a lite
        // topic. A consumer offset in such a queue may be *idle*: it is then kept outside the table
        // of active offsets, and moves into that table when it changes. So encode the light queues
        // with their idle offsets first, and the active offsets second. Otherwise an offset that
        // moves in between would be missed.
        self.snapshot_light_queues(inner, encoder);
        let offsets = self.offsets.rows(ITEMS_PER_ROW);
        encoder.extend(offsets.into_iter().map(StateLogRow::Offsets));
    }

    /// Encodes the topic deletions whose log position is after `log_start` into a snapshot. Older
    /// deletions are forgotten.
    fn snapshot_topic_deletions(&self, log_start: u64, encoder: &mut StateLogRecordEncoder) {
        self.deletion_phy_offset_by_topic
            .write()
            .retain(|_, position| *position > log_start);

        let sorted_deletions: BTreeMap<String, u64> = self
            .deletion_phy_offset_by_topic
            .read()
            .clone()
            .into_iter()
            .collect();
        for (topic, position) in sorted_deletions {
            encoder.push(&StateLogRow::TopicDeleted {
                topic,
                position: Some(position),
            });
        }
    }

    /// Encodes the log positions of [delivered](Self::is_delivered) messages into a snapshot.
    /// Positions before `log_start` are forgotten instead.
    fn snapshot_delivered_messages(&self, log_start: u64, encoder: &mut StateLogRecordEncoder) {
        self.delivered_delayed_phy_offsets
            .write()
            .retain(|position| *position >= log_start);

        let positions = Vec::from_iter(self.delivered_delayed_phy_offsets.read().iter().copied());
        for chunk in positions.chunks(ITEMS_PER_ROW) {
            encoder.push(&StateLogRow::Delivered(chunk.to_vec()));
        }
    }

    /// Encodes the end offsets of queues into a snapshot. Every queue that has ever had a message
    /// is included.
    fn snapshot_queue_ends(&self, inner: &StateLogInner, encoder: &mut StateLogRecordEncoder) {
        for (topic, queue_ids) in self.store.queues() {
            if inner.is_being_deleted(&topic) {
                continue;
            }

            let end_of = |id| Some(self.store.find_queue(&topic, id)?.end_offset());
            let ends: Vec<(i32, Option<i64>)> = queue_ids
                .into_iter()
                .map(|id| (id, end_of(id)))
                .filter(|(_, end)| *end != Some(0) && topic != STATE_TOPIC)
                .collect();

            for chunk in ends.chunks(ITEMS_PER_ROW) {
                encoder.push(&StateLogRow::QueueEnds {
                    topic: topic.clone(),
                    ends: chunk.to_vec(),
                });
            }
        }
    }

    pub(super) fn record_limit(&self) -> usize {
        MAX_RECORD_BYTES.min(self.store.segment_size() / MIN_RECORDS_PER_SEGMENT) as usize
    }

    /// The maximum size of a row that holds many topics, groups or users. The limit leaves room for
    /// the overhead of encryption in the record that contains the row.
    pub(super) fn row_limit(&self) -> u64 {
        self.record_limit() as u64 / 2
    }

    /// Appends one state record. If the log is busy, the append is retried for a while, so that a
    /// large snapshot does not have to be written again from the start. An append to a Raft log is
    /// not retried, because that log may stay busy for as long as the group has no majority.
    fn write_record(
        &self,
        kind: StateLogRecordKind,
        body: &[u8],
    ) -> Result<AppendResult, PutError> {
        let mut retries_left = if self.store.is_raft_log() {
            0
        } else {
            BUSY_RETRIES
        };

        loop {
            let appended = self.append(AppendPriority::Essential, None, &[], kind, body);
            self.store.drive();
            if retries_left == 0 || !matches!(appended, Err(PutError::Busy(_))) {
                return appended;
            }

            retries_left -= 1;
            self.store.request_flush();
            runtime::thread::sleep(BUSY_PAUSE);
        }
    }

    /// Appends `messages`, followed by a state record with `body`. `intent` is the body of another
    /// state record that precedes the messages.
    fn append(
        &self,
        priority: AppendPriority,
        intent: Option<&[u8]>,
        messages: &[PutMessage<'_>],
        kind: StateLogRecordKind,
        body: &[u8],
    ) -> Result<AppendResult, PutError> {
        self.with_record(kind, body, |record| {
            let intent = intent.map(|body| PutMessage { body, ..record });
            self.store
                .append_with_state(priority, intent, messages, record)
        })
    }

    /// Builds a state record of this kind and with this body, and passes it to `append`.
    pub(super) fn with_record<T>(
        &self,
        kind: StateLogRecordKind,
        body: &[u8],
        append: impl FnOnce(PutMessage<'_>) -> Result<T, PutError>,
    ) -> Result<T, PutError> {
        let queue = self.store.queue(STATE_TOPIC, 0).map_err(|error| {
            tracing::error!(%error, "cannot open the queue of the state log");
            PutError::Busy("the queue of the state log cannot be opened")
        })?;

        let mut properties = Vec::new();
        push_property(&mut properties, property::TAGS, kind.tag().as_bytes());
        append(PutMessage {
            queue: &queue,
            flag: 0,
            sys_flag: 0,
            born_timestamp: self.clock.now_ms(),
            born_host: self.store_host,
            store_host: self.store_host,
            reconsume_times: 0,
            body,
            properties: &properties,
            tags_code: TagsCode::Hash(kind.tags_code()),
            unique_key: "",
            keys: "",
        })
    }
}

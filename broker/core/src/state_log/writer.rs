//! Appends changes and snapshots to the state log, on the master.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use protocol::body::SetMessageRequestModeRequestBody;
use protocol::message::{property, push_property};
use store::{
    AppendPriorityOnFullDisk, AppendResult, AppendedRecord, PutError, PutMessage, TagsCode,
};

use super::record::{self, ITEMS_PER_ROW, StateLogRecordEncoder, StateLogRecordKind, StateLogRow};
use super::{
    DelayLevelAndTimerProgress, FLUSH_TIMEOUT, StateLog, StateLogInner, StateLogMetadataManagers,
};
use crate::metadata::topic::STATE_TOPIC;

/// Size of a record's body, unless one row is larger.
const MAX_RECORD_BYTES: u64 = 64 * 1024;
/// A segment has room for at least this many records.
const MIN_RECORDS_PER_SEGMENT: u64 = 8;
/// A snapshot replaces the changes behind the last one when they are larger than twice that one,
/// and than this. It limits what a start has to read.
const MIN_CHANGE_BYTES: u64 = 4 << 20;
/// A new segment gets a snapshot when the log has grown by this many times the last one's size.
const LOG_BYTES_PER_SNAPSHOT_BYTE: u64 = 16;
/// How often a record is offered again to a busy log, and the pause before that.
const BUSY_RETRIES: u32 = 50;
const BUSY_PAUSE: Duration = Duration::from_millis(20);

impl StateLog {
    /// The periodic work: the writer appends what has changed, all others apply what has arrived.
    pub fn tick(&self) {
        let mut inner = self.inner.lock();
        let safe_until = self.store.flushed_offset().min(self.store.confirm_offset());
        if let Some(snapshot) = inner
            .snapshot_phy_range
            .as_ref()
            .filter(|s| s.end <= safe_until)
        {
            inner.durable_snapshot_phy_offset = snapshot.start;
        }
        if self.is_writer() {
            inner.needs_snapshot |= self.is_snapshot_due(&inner);
            if let Err(error) = self.write_changes(&mut inner) {
                tracing::debug!(%error, "offsets and progress are appended later");
            }
            if let Err(error) = self.finish_deletions(&mut inner) {
                tracing::debug!(%error, "the queues of a deleted topic are removed later");
            }
        } else {
            self.catch_up_or_detach(&mut inner);
        }
        self.offsets.release_light_cells();
        self.forks
            .expire(self.store.min_phy_offset(), self.clock.now_ms());
    }

    /// Appends what has changed.
    ///
    /// # Errors
    ///
    /// If this broker is not the writer, or the log refuses. The changes are then appended later.
    pub fn flush(&self) -> Result<(), PutError> {
        self.write_changes(&mut self.inner.lock())
    }

    /// Appends the changes of topics, groups and users. Returns where the last of their records
    /// ends; 0 if this writer has appended none.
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

    /// Lets the next [`Self::tick`] append topics, groups and users that only the files have.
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

    /// Whether the log may lack a change of the subscriptions to lite topics. It is left to the
    /// next snapshot if the log has refused it.
    pub fn has_unlogged_subscriptions(&self) -> bool {
        let inner = self.inner.lock();
        inner.needs_snapshot || self.lite_subscriptions.has_unlogged()
    }

    fn unlogged_metadata_count(&self) -> usize {
        let metadata = self.metadata.get();
        metadata.map_or(0, |metadata| metadata.changes_pending_state_log.len())
    }

    /// Notes that the first `count` unlogged changes are in the log below `end`.
    fn mark_metadata_logged(&self, inner: &mut StateLogInner, count: usize, end: u64) {
        if let Some(metadata) = self.metadata.get().filter(|_| count > 0) {
            metadata.changes_pending_state_log.remove_first(count);
            inner.metadata_end_phy_offset = Some(end);
        }
    }

    /// Notes progress that needs no message in the log. The next [`Self::tick`] appends it.
    pub fn note_progress(&self, progress: &DelayLevelAndTimerProgress) {
        let mut inner = self.inner.lock();
        if self.is_writer() {
            inner.delay_progress.merge(progress);
        }
    }

    /// Appends due messages, and behind them the progress that includes them. `sources` are the
    /// positions at which they have waited.
    ///
    /// # Errors
    ///
    /// As [`store::MessageStore::append_with`], or if this broker is not the writer. Nothing is
    /// appended then.
    pub fn append_delivery(
        &self,
        priority: AppendPriorityOnFullDisk,
        messages: &[PutMessage<'_>],
        sources: Vec<u64>,
        progress: &DelayLevelAndTimerProgress,
    ) -> Result<AppendResult, PutError> {
        let mut inner = self.inner.lock();
        self.prepare_append(&mut inner)?;
        let encode = |rows: &[StateLogRow]| record::encode(rows, usize::MAX).concat();
        let intent =
            (!self.store.is_raft_log()).then(|| encode(&[StateLogRow::Delivering(sources)]));
        let body = encode(&progress.rows_since(&DelayLevelAndTimerProgress::default()));
        let kind = StateLogRecordKind::Changes;
        let appended = self.append(priority, intent.as_deref(), messages, kind, &body)?;
        let size = |record: &AppendedRecord| u64::from(record.size);
        let message_bytes: u64 = appended.records.iter().map(size).sum();
        inner.bytes_since_snapshot += appended.end_phy_offset - appended.phy_offset - message_bytes;
        inner.delay_progress.merge(progress);
        inner.logged_delay_progress.merge(progress);
        Ok(appended)
    }

    /// Sets how a group consumes a topic. If the log refuses, a later snapshot contains it.
    pub fn set_request_mode(&self, mode: SetMessageRequestModeRequestBody) {
        let mut inner = self.inner.lock();
        self.write_or_defer(&mut inner, StateLogRow::RequestMode(mode.clone()));
        self.request_modes.set(mode);
    }

    /// Appends one row and returns its position, or leaves it to the next snapshot.
    pub(super) fn write_or_defer(
        &self,
        inner: &mut StateLogInner,
        row: StateLogRow,
    ) -> Option<u64> {
        let written = self.write_rows(inner, vec![row]);
        inner.needs_snapshot |= written.is_err();
        written.ok()
    }

    /// Whether retention may delete this part of the log: a snapshot behind it is on disk. The
    /// writer appends one if necessary.
    pub fn can_release(&self, log: &Range<u64>) -> bool {
        let mut inner = self.inner.lock();
        self.catch_up_or_detach(&mut inner);
        // On a full disk, a newer snapshot cannot be written before this part is deleted.
        if inner.durable_snapshot_phy_offset >= log.end {
            debug_assert!(
                inner
                    .snapshot_phy_range
                    .as_ref()
                    .is_none_or(|s| s.start >= log.end),
                "retention never passes the newest snapshot"
            );
            return true;
        }
        // If this part ends with the snapshot and nothing follows, a new one would only move it.
        let is_last = |s: &Range<u64>| s.end <= log.end && s.end == self.store.appended_offset();
        let is_in_the_way = |s: &Range<u64>| s.start < log.end && !is_last(s);
        if self.is_writer()
            && inner.snapshot_phy_range.as_ref().is_none_or(is_in_the_way)
            && let Err(error) = self.write_snapshot(&mut inner)
        {
            tracing::warn!(%error, "cannot append a snapshot of offsets and progress");
        }
        let Some(snapshot) = inner.snapshot_phy_range.clone() else {
            return true;
        };
        drop(inner);
        snapshot.start >= log.end
            && self.store.wait_flushed(snapshot.end, FLUSH_TIMEOUT)
            && self.store.confirm_offset() >= snapshot.end
    }

    /// Copies of the log cannot ask for a snapshot when their own retention needs one, so nearly
    /// every segment gets one.
    fn is_snapshot_due(&self, inner: &StateLogInner) -> bool {
        let min = self.store.min_phy_offset();
        let end = self.store.appended_offset();
        let last = inner.snapshot_phy_range.clone().unwrap_or(min..min);
        let segment = |position: u64| position / self.store.segment_size();
        let grown = end.saturating_sub(last.end);
        inner.bytes_since_snapshot > MIN_CHANGE_BYTES.max(2 * inner.snapshot_bytes)
            || segment(end) > segment(last.start)
                && grown > LOG_BYTES_PER_SNAPSHOT_BYTE * inner.snapshot_bytes
    }

    /// Changes count only behind a snapshot. The first one is written when it is needed, so that an
    /// unused broker has an empty log.
    pub(super) fn prepare_append(&self, inner: &mut StateLogInner) -> Result<(), PutError> {
        if !self.is_writer() {
            return Err(PutError::Busy("this broker is not the master of its group"));
        }
        if inner.needs_snapshot || inner.snapshot_phy_range.is_none() {
            self.write_snapshot(inner)?;
        }
        Ok(())
    }

    pub(super) fn write_changes(&self, inner: &mut StateLogInner) -> Result<(), PutError> {
        let has_changes = self.offsets.has_unlogged()
            || self.has_unlogged_metadata()
            || self.locks.get().is_some_and(|locks| locks.has_unlogged())
            || self.lite_subscriptions.has_unlogged()
            || self.must_log_forks()
            || inner.delay_progress != inner.logged_delay_progress;
        if !has_changes && !inner.needs_snapshot && self.is_writer() {
            return Ok(());
        }
        self.prepare_append(inner)?;
        // A consumer commits its offset before it unlocks its queue.
        let locks = self.locks.get().map(|all| (all, all.take_unlogged()));
        // A subscription follows the offset at which it begins.
        let lite = self.lite_subscriptions.take_unlogged();
        let has_lite = !lite.is_empty();
        let offsets = self.offsets.take_unlogged(ITEMS_PER_ROW);
        let mut rows = inner
            .delay_progress
            .rows_since(&inner.logged_delay_progress);
        rows.extend(offsets.iter().cloned().map(StateLogRow::Offsets));
        let forks = self.forks.take_unlogged();
        rows.extend(forks.iter().cloned().map(StateLogRow::Forks));
        if let Some((_, locks)) = &locks {
            rows.extend(locks.iter().cloned().map(StateLogRow::QueueLock));
        }
        rows.extend(lite.into_iter().map(StateLogRow::LiteSubscriptions));
        if let Err(error) = self.write_rows(inner, rows) {
            inner.needs_snapshot |= has_lite;
            if let Some((all, rows)) = &locks {
                all.restore_unlogged(rows);
            }
            self.offsets.restore_unlogged(&offsets);
            self.forks.restore_unlogged(forks);
            return Err(error);
        }
        inner.logged_delay_progress = inner.delay_progress.clone();
        Ok(())
    }

    /// Appends the changes of topics, groups and users, and behind them these rows, which may
    /// depend on them. Returns the position of the last record.
    pub(super) fn write_rows(
        &self,
        inner: &mut StateLogInner,
        rows: Vec<StateLogRow>,
    ) -> Result<u64, PutError> {
        self.prepare_append(inner)?;
        let mut all = Vec::new();
        let mut changes = 0;
        if let Some(metadata) = self.metadata.get() {
            let unlogged = metadata.changes_pending_state_log.to_vec();
            changes = unlogged.len();
            all = metadata.change_rows(unlogged, self.row_limit());
        }
        all.extend(rows);
        let has_barrier = all.iter().any(StateLogRow::is_barrier);
        let mut last = 0..inner.metadata_end_phy_offset.unwrap_or(0);
        for body in record::encode(&all, self.record_limit()) {
            let appended = self.write_record(StateLogRecordKind::Changes, &body)?;
            inner.bytes_since_snapshot += appended.end_phy_offset - appended.phy_offset;
            last = appended.phy_offset..appended.end_phy_offset;
            if has_barrier {
                self.last_delete_or_reset_phy_offset
                    .store(last.start, Ordering::Release);
            }
        }
        self.mark_metadata_logged(inner, changes, last.end);
        Ok(last.start)
    }

    fn write_snapshot(&self, inner: &mut StateLogInner) -> Result<(), PutError> {
        // It stays set if a part is refused, because the snapshot has taken the unlogged offsets.
        inner.needs_snapshot = true;
        let changes = self.unlogged_metadata_count();
        let bodies = self.encode_snapshot(inner);
        // A part of it would be useless, and take the room that consumers need.
        let size = || bodies.iter().map(Vec::len).sum();
        self.store
            .check_writable(AppendPriorityOnFullDisk::Essential, size)?;
        let mut extent = None::<Range<u64>>;
        let mut bytes = 0;
        for (at, body) in bodies.iter().enumerate() {
            let kind = if at + 1 == bodies.len() {
                StateLogRecordKind::SnapshotEnd
            } else {
                StateLogRecordKind::SnapshotPart
            };
            let appended = self.write_record(kind, body)?;
            extent = Some(extent.map_or(appended.phy_offset, |e| e.start)..appended.end_phy_offset);
            bytes += appended.end_phy_offset - appended.phy_offset;
            self.last_delete_or_reset_phy_offset
                .store(appended.phy_offset, Ordering::Release);
        }
        if let (None, Some(extent)) = (&inner.snapshot_phy_range, &extent) {
            // Until it is on disk, a backup or a power cut leaves only the files, which must not
            // get ahead of the log.
            self.store.wait_flushed(extent.end, FLUSH_TIMEOUT);
        }
        let end = extent.as_ref().map_or(0, |e| e.end);
        self.mark_metadata_logged(inner, changes, end);
        for deletion in &mut inner.pending_deletions {
            deletion.record_end_phy_offset.get_or_insert(end);
            inner.metadata_end_phy_offset = Some(end);
        }
        self.set_snapshot(inner, extent);
        (inner.snapshot_bytes, inner.bytes_since_snapshot) = (bytes, 0);
        inner.logged_delay_progress = inner.delay_progress.clone();
        inner.needs_snapshot = false;
        Ok(())
    }

    fn encode_snapshot(&self, inner: &StateLogInner) -> Vec<Vec<u8>> {
        // Read before the queue ends.
        let position = self.store.appended_offset();
        let min = self.store.min_phy_offset();
        self.deletion_phy_offset_by_topic
            .write()
            .retain(|_, at| *at > min);
        // Deletions come first, because they end the rows before them.
        let deleted: BTreeMap<String, u64> = self
            .deletion_phy_offset_by_topic
            .read()
            .clone()
            .into_iter()
            .collect();
        let mut rows = StateLogRecordEncoder::new(self.record_limit());
        rows.extend(
            deleted
                .into_iter()
                .map(|(topic, at)| StateLogRow::TopicDeleted {
                    topic,
                    position: Some(at),
                }),
        );
        if let Some(metadata) = self.metadata.get() {
            let deleted = inner.topic_deletions_to_append.iter();
            rows.extend(deleted.map(|topic| StateLogRow::Topics(vec![topic.clone()])));
            rows.extend(metadata.snapshot_rows(self.row_limit()));
        }
        rows.extend(
            inner
                .delay_progress
                .rows_since(&DelayLevelAndTimerProgress::default()),
        );
        let modes = self.request_modes.rows();
        rows.extend(modes.into_iter().map(StateLogRow::RequestMode));
        self.delivered_delayed_phy_offsets
            .write()
            .retain(|position| *position >= min);
        let delivered = Vec::from_iter(self.delivered_delayed_phy_offsets.read().iter().copied());
        let delivered = delivered.chunks(ITEMS_PER_ROW).map(<[u64]>::to_vec);
        rows.extend(delivered.map(StateLogRow::Delivered));
        self.offsets.clear_unlogged();
        // Before the other offsets, among which an idle one is as soon as it changes.
        self.snapshot_light_queues(inner, &mut rows);
        let offsets = self.offsets.rows(ITEMS_PER_ROW);
        rows.extend(offsets.into_iter().map(StateLogRow::Offsets));
        if let Some(locks) = self.locks.get() {
            rows.extend(locks.rows().into_iter().map(StateLogRow::QueueLock));
        }
        rows.extend(
            self.forks
                .snapshot_rows()
                .into_iter()
                .map(StateLogRow::Forks),
        );
        let lite = self.lite_subscriptions.snapshot_rows();
        rows.extend(lite.into_iter().map(StateLogRow::LiteSubscriptions));
        for (topic, queue_ids) in self.store.queues() {
            if inner.is_being_deleted(&topic) {
                continue;
            }
            let end = |id| Some(self.store.find_queue(&topic, id)?.end_offset());
            let ends: Vec<(i32, Option<i64>)> = queue_ids
                .into_iter()
                .map(|id| (id, end(id)))
                .filter(|(_, end)| *end != Some(0) && topic != STATE_TOPIC)
                .collect();
            let row = |ends: &[_]| StateLogRow::QueueEnds {
                topic: topic.clone(),
                ends: ends.to_vec(),
            };
            rows.extend(ends.chunks(ITEMS_PER_ROW).map(row));
        }
        let queue = self.store.find_queue(STATE_TOPIC, 0);
        let first = queue.map_or(0, |queue| queue.end_offset());
        rows.push(&StateLogRow::SnapshotEnd { first, position });
        rows.bodies
    }

    pub(super) fn record_limit(&self) -> usize {
        MAX_RECORD_BYTES.min(self.store.segment_size() / MIN_RECORDS_PER_SEGMENT) as usize
    }

    /// Size of a row with many topics, groups or users. It leaves room for encryption.
    fn row_limit(&self) -> u64 {
        self.record_limit() as u64 / 2
    }

    /// Waits a moment if the log is busy, so that a large snapshot need not begin again. A Raft log
    /// may stay busy for as long as it has no majority.
    fn write_record(
        &self,
        kind: StateLogRecordKind,
        body: &[u8],
    ) -> Result<AppendResult, PutError> {
        let mut retries = if self.store.is_raft_log() {
            0
        } else {
            BUSY_RETRIES
        };
        loop {
            let appended = self.append(AppendPriorityOnFullDisk::Essential, None, &[], kind, body);
            self.store.drive();
            if retries == 0 || !matches!(appended, Err(PutError::Busy(_))) {
                return appended;
            }
            retries -= 1;
            self.store.request_flush();
            runtime::thread::sleep(BUSY_PAUSE);
        }
    }

    /// Appends messages and a state record behind them. `intent` is the body of one before them.
    fn append(
        &self,
        priority: AppendPriorityOnFullDisk,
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

    /// Calls `append` with a state record.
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
            prepared_transaction_offset: 0,
            body,
            properties: &properties,
            tags_code: TagsCode::Hash(kind.tags_code()),
            unique_key: "",
            keys: "",
        })
    }
}

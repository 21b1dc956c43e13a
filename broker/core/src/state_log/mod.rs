//! The state log: topics, consumer groups, users, consumer offsets, resets, request modes, the
//! progress of delayed messages, deletions and queue ends, as messages of the system topic
//! [`STATE_TOPIC`] (`docs/adr/0008-state-in-the-log.md`).
//!
//! The master changes its tables in memory and appends what has changed. So a value lies behind
//! everything that it depends on, and every prefix of the log has a consistent state. Everybody
//! else runs [`StateLog::catch_up`]: a master that starts, a slave, a follower, an empty volume and
//! a restored backup. It reads the newest snapshot and the records behind it. Retention never
//! passes that snapshot.
//!
//! The state is *detached* while it does not follow from the log: before the first snapshot, after
//! another program has written one of the JSON files, while a slave copies it from a master that
//! does not log it, and while a slave acts for its master. The next snapshot ends this.

mod interrupted;
mod metadata;
mod record;
mod user_cipher;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use protocol::body::SetMessageRequestModeRequestBody;
use protocol::message::{MessageRecordView, property, push_property};
use store::{
    AppendResult, AppendedRecord, Clock, DiskReservePriority, MessageStore, PutError, PutMessage,
    StoreError, TagsCode,
};

use self::interrupted::DeliveryIntent;
pub use self::metadata::LoggedMetadata;
pub use self::record::{DeliveryProgress, StateRecordError};
use self::record::{ITEMS_PER_ROW, StateRecordKind, StateRow, StateUpdate};
pub use self::user_cipher::UserCipher;
use crate::metadata::offset::ConsumerOffsetManager;
use crate::metadata::request_mode::MessageRequestModeManager;
use crate::metadata::topic::STATE_TOPIC;

/// Size of a record's body, unless one row is larger.
const MAX_RECORD_BYTES: u64 = 64 * 1024;
/// A segment has room for at least this many records.
const MIN_RECORDS_PER_SEGMENT: u64 = 8;
/// Number of queue entries that are read together.
const READ_UNITS: usize = 1_024;
/// A snapshot replaces the changes behind the last one when they are larger than twice that one,
/// and than this. It limits what a start has to read.
const MIN_CHANGE_BYTES: u64 = 4 << 20;
/// A new segment gets a snapshot when the log has grown by this many times the last one's size.
const LOG_BYTES_PER_SNAPSHOT_BYTE: u64 = 16;
/// Limit of the wait until a snapshot is on disk.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a record is offered again to a busy log, and the pause before that.
const BUSY_RETRIES: u32 = 50;
const BUSY_PAUSE: Duration = Duration::from_millis(20);
/// Value of [`StateLog::lease_until_ms`] without a lease.
const NO_LEASE: u64 = u64::MAX;

/// Receives the progress of delayed messages that was read from the log.
pub type DeliveryProgressListener = Box<dyn Fn(&DeliveryProgress) + Send + Sync>;

/// See the description of this module. Its functions may block, unless they say otherwise.
pub struct StateLog {
    store: Arc<MessageStore>,
    offsets: Arc<ConsumerOffsetManager>,
    request_modes: Arc<MessageRequestModeManager>,
    clock: Arc<dyn Clock>,
    store_host: SocketAddr,
    /// Held while records are appended or applied.
    inner: Mutex<StateLogInner>,
    /// The position of each topic's last deletion, while the log has records before it.
    deleted_topics: RwLock<HashMap<String, u64>>,
    /// Positions of waiting messages that a batch without an end has delivered, while they are in
    /// the log.
    delivered: RwLock<BTreeSet<u64>>,
    /// See [`Self::read_position`].
    read_position: AtomicU64,
    /// A position in the last record with a deletion or a reset, or in a later snapshot.
    barrier: AtomicU64,
    is_writer: AtomicBool,
    is_attached: AtomicBool,
    /// The tables may contain changes that the log does not have.
    must_reload: AtomicBool,
    /// On the monotonic clock, see [`Self::renew_lease`].
    lease_until_ms: AtomicU64,
    on_progress: OnceLock<DeliveryProgressListener>,
    /// Empty in a dledger group.
    metadata: OnceLock<LoggedMetadata>,
}

#[derive(Default)]
struct StateLogInner {
    /// Queue offset of the next record to apply.
    cursor: i64,
    /// Position in the log of the last applied record.
    applied_position: u64,
    /// [`MessageStore::truncation_count`] when records were last applied.
    truncations: u64,
    /// The next snapshot that is loaded must also repeat the deletions that are known.
    must_clear_queues: bool,
    /// The part of the log from the first to the last record of the newest snapshot; `None` while
    /// the state is detached.
    snapshot: Option<Range<u64>>,
    /// Position of the newest snapshot that is known to be confirmed and on disk.
    releasable_until: u64,
    snapshot_bytes: u64,
    /// Size of the changes behind the snapshot.
    change_bytes: u64,
    /// The tables have a change that only a snapshot can bring into the log.
    needs_snapshot: bool,
    progress: DeliveryProgress,
    /// The part of `progress` that is in the log.
    logged_progress: DeliveryProgress,
    /// The last applied record, if it begins a batch of due messages.
    open_delivery: Option<DeliveryIntent>,
    /// The encrypted users of the snapshot and of the changes behind it, until writing begins.
    logged_users: Vec<String>,
    /// End of the last appended record with topics, groups or users.
    metadata_end: u64,
}

/// An entry of the state log's ConsumeQueue.
#[derive(Clone, Copy)]
struct StateRecordRef {
    queue_offset: i64,
    position: u64,
    size: u32,
    tags_code: i64,
}

impl StateRecordRef {
    fn is(&self, kind: StateRecordKind) -> bool {
        self.tags_code == kind.tags_code()
    }
}

impl StateLog {
    /// Creates the state log over tables that were read from their files. Call
    /// [`Self::catch_up`] next.
    pub fn new(
        store: Arc<MessageStore>,
        offsets: Arc<ConsumerOffsetManager>,
        request_modes: Arc<MessageRequestModeManager>,
        clock: Arc<dyn Clock>,
        store_host: SocketAddr,
    ) -> Self {
        offsets.set_role(false);
        Self {
            store,
            offsets,
            request_modes,
            clock,
            store_host,
            inner: Mutex::default(),
            deleted_topics: RwLock::default(),
            delivered: RwLock::default(),
            read_position: AtomicU64::new(0),
            barrier: AtomicU64::new(0),
            is_writer: AtomicBool::new(false),
            is_attached: AtomicBool::new(false),
            must_reload: AtomicBool::new(true),
            lease_until_ms: AtomicU64::new(NO_LEASE),
            on_progress: OnceLock::new(),
            metadata: OnceLock::new(),
        }
    }

    /// Sets the listener for progress that is read from the log. Only the first call has an effect.
    pub fn on_progress(&self, listener: DeliveryProgressListener) {
        let _ = self.on_progress.set(listener);
    }

    /// Makes these tables a part of the state. Only the first call has an effect.
    pub fn include_metadata(&self, metadata: LoggedMetadata) {
        metadata.committer.set_role(false);
        let _ = self.metadata.set(metadata);
    }

    /// Whether the state follows from the log. Does not block.
    pub fn is_attached(&self) -> bool {
        self.is_attached.load(Ordering::Acquire)
    }

    /// Whether this broker may append state records and deliver messages. Does not block.
    pub fn is_writer(&self) -> bool {
        self.is_writer.load(Ordering::Acquire) && !self.has_lease_expired()
    }

    /// Whether the record at this position belongs to a topic that was deleted since, even if there
    /// is a new topic of this name. Does not block.
    pub fn is_deleted(&self, topic: &str, position: i64) -> bool {
        let deleted = self.deleted_topics.read();
        deleted
            .get(topic)
            .is_some_and(|at| position.unsigned_abs() < *at)
    }

    /// Whether [`Self::is_deleted`] is true for any record. Does not block.
    pub fn has_deletions(&self) -> bool {
        !self.deleted_topics.read().is_empty()
    }

    /// Whether the waiting message at this position is delivered, although the progress may not
    /// include it. Does not block.
    pub fn is_delivered(&self, position: i64) -> bool {
        self.delivered.read().contains(&position.unsigned_abs())
    }

    /// On a slave: the offsets that were committed here have met all deletions and resets below
    /// this position. The slave names it when it hands them back. Does not block.
    pub fn read_position(&self) -> u64 {
        self.read_position.load(Ordering::Acquire)
    }

    /// Whether the offsets of a slave with this [`Self::read_position`] may belong to a deleted topic
    /// or group, or be older than a reset. Does not block.
    pub fn is_stale(&self, read_position: u64) -> bool {
        self.is_attached() && read_position <= self.barrier.load(Ordering::Acquire)
    }

    /// The queue offset behind the last visible record.
    pub fn end_offset(&self) -> i64 {
        let mut end = self.store.max_offset(STATE_TOPIC, 0);
        // A record is in its queue a moment before it is visible.
        let is_hidden = |last: &StateRecordRef| !self.store.is_visible(last.position, last.size);
        while self.records(end - 1..end).first().is_some_and(is_hidden) {
            end -= 1;
        }
        end
    }

    // Reading.

    /// Applies the records that have become visible. Does nothing on the writer.
    ///
    /// # Errors
    ///
    /// If a record cannot be read. Nothing is applied then, and the state is detached.
    pub fn catch_up(&self) -> Result<(), StateRecordError> {
        self.apply_new_records(&mut self.inner.lock())
    }

    /// [`Self::catch_up`] for callers that continue with a detached state.
    fn catch_up_or_detach(&self, inner: &mut StateLogInner) {
        if let Err(error) = self.apply_new_records(inner) {
            tracing::error!(%error, "offsets and progress do not follow the log until its next snapshot");
        }
    }

    fn apply_new_records(&self, inner: &mut StateLogInner) -> Result<(), StateRecordError> {
        if self.is_writer.load(Ordering::Acquire) {
            return Ok(());
        }
        let truncations = self.store.truncation_count();
        let was_truncated = std::mem::replace(&mut inner.truncations, truncations) != truncations;
        let reloads = self.must_reload.swap(false, Ordering::AcqRel) || was_truncated;
        let (visible, end) = (self.store.confirm_offset(), self.end_offset());
        let checked = self.offsets.own_commits_checked();
        self.drop_stale_commits(checked.load(Ordering::Acquire)..end);
        checked.store(end, Ordering::Release);
        self.read_position.store(visible, Ordering::Release);
        // Records below this offset are older than the state that came from elsewhere.
        let floor = self.offsets.state_log_offset().map_or(end, |o| o.min(end));
        self.offsets.set_state_log_offset(floor);
        if was_truncated {
            // Records of a deleted topic may have arrived again since the deletion was applied.
            inner.must_clear_queues = true;
        }
        if reloads {
            (inner.cursor, inner.releasable_until) = (0, 0);
        }
        let from = std::mem::replace(&mut inner.cursor, end);
        let applied = match self.newest_snapshot(from..end) {
            Some(last) => self.load_snapshot(inner, last, floor..end),
            None if reloads => Ok(false),
            None if inner.snapshot.is_none() => return Ok(()),
            None => self.apply_changes(inner, from..end).map(|()| true),
        };
        if applied != Ok(true) {
            self.set_snapshot(inner, None);
        }
        applied.map(drop)
    }

    /// Whether offsets were committed to this slave that its master does not have.
    pub fn has_own_commits(&self) -> bool {
        // During the scan, `drop_stale_commits` would see none.
        let _inner = self.inner.lock();
        self.offsets.retain_own_commits(|_, _, _| true);
        self.offsets.may_have_own_commits()
    }

    /// Drops the commits to this slave that a deletion or a reset in these records ends. It reads
    /// them even if a snapshot follows or the state is detached.
    fn drop_stale_commits(&self, offsets: Range<i64>) {
        if offsets.is_empty() || !self.offsets.may_have_own_commits() {
            return;
        }
        let mut barriers = Vec::new();
        let read = self.read(&self.records(offsets), |row, _| {
            barriers.extend(row.is_barrier().then_some(row));
        });
        if read.is_err() || !barriers.is_empty() {
            self.offsets.retain_own_commits(|group, topic, queue_id| {
                let ends = |row: &StateRow| row.ends_offset(group, topic, queue_id);
                read.is_ok() && !barriers.iter().any(ends)
            });
        }
    }

    /// The visible records with these queue offsets.
    fn records(&self, offsets: Range<i64>) -> Vec<StateRecordRef> {
        let from = offsets.start.max(self.store.min_offset(STATE_TOPIC, 0));
        let count = usize::try_from(offsets.end - from).unwrap_or(0);
        let units = self.store.query_consume_queue(STATE_TOPIC, 0, from, count);
        (from..)
            .zip(units)
            .map(
                |(queue_offset, (position, size, tags_code))| StateRecordRef {
                    queue_offset,
                    position: position.unsigned_abs(),
                    size: size.unsigned_abs(),
                    tags_code,
                },
            )
            .collect()
    }

    /// The last record of the newest snapshot that ends in this range.
    fn newest_snapshot(&self, offsets: Range<i64>) -> Option<StateRecordRef> {
        let from = offsets.start.max(self.store.min_offset(STATE_TOPIC, 0));
        let mut end = offsets.end;
        while end > from {
            let start = from.max(end - READ_UNITS as i64);
            let mut records = self.records(start..end).into_iter();
            if let Some(last) = records.rfind(|record| record.is(StateRecordKind::SnapshotEnd)) {
                return Some(last);
            }
            end = start;
        }
        None
    }

    /// Calls `each` with every row of these records, and the record's position.
    fn read(
        &self,
        records: &[StateRecordRef],
        mut each: impl FnMut(StateRow, u64),
    ) -> Result<(), StateRecordError> {
        for record in records {
            let bytes = self.store.record_at(record.position);
            let view = bytes
                .as_deref()
                .and_then(|bytes| MessageRecordView::parse(bytes).ok())
                .filter(|view| view.topic == STATE_TOPIC.as_bytes())
                .ok_or(StateRecordError::Damaged)?;
            for row in record::decode(view.body)? {
                each(row, record.position);
            }
        }
        Ok(())
    }

    /// Adds the changes with these queue offsets to `update`. Returns their records.
    fn read_changes(
        &self,
        offsets: Range<i64>,
        update: &mut StateUpdate,
    ) -> Result<Vec<StateRecordRef>, StateRecordError> {
        let mut records = self.records(offsets.clone());
        if records.len() as i64 != offsets.end - offsets.start {
            return Err(StateRecordError::Damaged);
        }
        records.retain(|record| !record.is(StateRecordKind::SnapshotPart));
        self.read(&records, |row, position| update.push(row, position))?;
        Ok(records)
    }

    /// Replaces the state by the snapshot that ends with `last`, and the changes behind it. Returns
    /// false if the snapshot begins before the log, or if all of that is older than `usable`.
    /// Deletions and queue ends count even then, because no other source has them.
    fn load_snapshot(
        &self,
        inner: &mut StateLogInner,
        last: StateRecordRef,
        usable: Range<i64>,
    ) -> Result<bool, StateRecordError> {
        let mut end_row = None;
        self.read(&[last], |row, _| end_row = Some(row))?;
        let Some(StateRow::SnapshotEnd { first, position }) = end_row else {
            return Err(StateRecordError::Damaged);
        };
        let parts = self.records(first..last.queue_offset + 1);
        let Some(head) = parts.first().filter(|head| head.queue_offset == first) else {
            return Ok(false);
        };
        let mut update = StateUpdate::default();
        self.read(&parts, |row, position| update.push(row, position))?;
        let changes = self.read_changes(last.queue_offset + 1..usable.end, &mut update)?;
        // Only a writer whose state follows from the log appends changes.
        let is_newer = first >= usable.start
            || changes
                .last()
                .is_some_and(|change| change.queue_offset >= usable.start);

        let known = std::mem::replace(
            &mut *self.deleted_topics.write(),
            update.deleted_topics.clone().into_iter().collect(),
        );
        let must_clear_queues = std::mem::take(&mut inner.must_clear_queues);
        for (topic, position) in &update.deleted_topics {
            let is_new = known.get(topic) != Some(position);
            if is_new || must_clear_queues {
                self.clear_queues(topic, *position);
            }
            if is_new && is_newer {
                // Offsets that were committed to this slave may belong to the old topic.
                self.offsets.remove_topic(topic);
            }
        }
        self.apply_queue_ends(&update.queue_ends, position);
        inner.logged_users = update.users;
        if !is_newer {
            return Ok(false);
        }

        inner.snapshot_bytes = total_size(&parts);
        inner.change_bytes = total_size(&changes);
        inner.applied_position = changes.last().unwrap_or(&last).position;
        inner.needs_snapshot = false;
        inner.progress = DeliveryProgress::default();
        inner.open_delivery = update.open_delivery;
        *self.delivered.write() = update.delivered.into_iter().collect();
        let barrier = update.barrier.unwrap_or(last.position);
        self.barrier.store(barrier, Ordering::Release);
        if let Some(metadata) = self.metadata.get() {
            metadata.replace(update.metadata);
        }
        self.offsets.replace_from_log(&update.offsets);
        self.request_modes.replace(update.request_modes);
        self.apply_progress(inner, &update.progress);
        let extent = head.position..last.position + u64::from(last.size);
        self.set_snapshot(inner, Some(extent));
        Ok(true)
    }

    fn apply_changes(
        &self,
        inner: &mut StateLogInner,
        offsets: Range<i64>,
    ) -> Result<(), StateRecordError> {
        let mut update = StateUpdate::default();
        let records = self.read_changes(offsets, &mut update)?;
        let Some(last) = records.last() else {
            return Ok(());
        };
        inner.change_bytes += total_size(&records);
        inner.applied_position = last.position;
        for (topic, position) in &update.deleted_topics {
            self.forget_topic(topic, *position);
            self.clear_queues(topic, *position);
        }
        for (group, offsets) in &update.deleted_groups {
            self.forget_group(group, *offsets);
        }
        inner.open_delivery = update.open_delivery;
        self.barrier
            .fetch_max(update.barrier.unwrap_or(0), Ordering::AcqRel);
        inner.logged_users.extend(update.users);
        if let Some(metadata) = self.metadata.get() {
            metadata.apply(update.metadata);
        }
        self.offsets.update_from_log(&update.offsets);
        for mode in update.request_modes {
            self.request_modes.set(mode);
        }
        if update.progress != DeliveryProgress::default() {
            self.apply_progress(inner, &update.progress);
        }
        Ok(())
    }

    fn apply_progress(&self, inner: &mut StateLogInner, progress: &DeliveryProgress) {
        inner.progress.merge(progress);
        inner.logged_progress = inner.progress.clone();
        if let Some(listener) = self.on_progress.get() {
            listener(&inner.progress);
        }
    }

    fn forget_topic(&self, topic: &str, position: u64) {
        self.deleted_topics
            .write()
            .insert(topic.to_owned(), position);
        self.offsets.remove_topic(topic);
        self.request_modes.remove(|mode| mode.topic == topic);
    }

    fn forget_group(&self, group: &str, offsets: bool) {
        if offsets {
            self.offsets.remove_group(group);
        }
        self.request_modes
            .remove(|mode| mode.consumer_group == group);
    }

    /// Empties the queues of a topic that was deleted at this position.
    fn clear_queues(&self, topic: &str, position: u64) {
        for queue_id in self.store.queues_of(topic) {
            let result = self.store.set_queue_end(topic, queue_id, position, 0);
            report_queue_error(topic, queue_id, result);
        }
    }

    /// Makes each queue end where it ended on the master. A store that began in the middle of the
    /// log cannot know this for queues whose messages have all expired.
    fn apply_queue_ends(&self, ends: &BTreeMap<String, BTreeMap<i32, Option<i64>>>, position: u64) {
        let apply = |topic: &str, queue_id, end| {
            if topic != STATE_TOPIC {
                let result = self
                    .store
                    .set_queue_end_lazily(topic, queue_id, position, end);
                report_queue_error(topic, queue_id, result);
            }
        };
        for (topic, queue_ids) in self.store.queues() {
            let listed = ends.get(&topic);
            for queue_id in queue_ids {
                if listed.is_none_or(|listed| !listed.contains_key(&queue_id)) {
                    apply(&topic, queue_id, 0);
                }
            }
        }
        for (topic, queues) in ends {
            for (queue_id, end) in queues {
                if let Some(end) = end {
                    apply(topic, *queue_id, *end);
                }
            }
        }
    }

    fn set_snapshot(&self, inner: &mut StateLogInner, snapshot: Option<Range<u64>>) {
        self.is_attached
            .store(snapshot.is_some(), Ordering::Release);
        inner.snapshot = snapshot;
    }

    /// Detaches the state and lets `change` replace it by a state from elsewhere. `end_offset` is
    /// [`Self::end_offset`] from before that state was fetched. If records have arrived since, they
    /// may be newer, and nothing happens.
    pub fn detach(&self, end_offset: i64, change: impl FnOnce()) {
        let mut inner = self.inner.lock();
        if self.is_writer.load(Ordering::Acquire) || self.end_offset() != end_offset {
            return;
        }
        self.catch_up_or_detach(&mut inner);
        self.offsets.set_state_log_offset(end_offset);
        self.set_snapshot(&mut inner, None);
        change();
    }

    /// Catches up, and makes a detached state follow from the log again, because the master's does.
    /// Returns false if this log has no snapshot.
    pub fn attach(&self) -> bool {
        let mut inner = self.inner.lock();
        self.catch_up_or_detach(&mut inner);
        if inner.snapshot.is_none() && !self.is_writer.load(Ordering::Acquire) {
            let floor = self.offsets.state_log_offset();
            self.offsets.set_state_log_offset(0);
            self.must_reload.store(true, Ordering::Release);
            self.catch_up_or_detach(&mut inner);
            if let (None, Some(floor)) = (&inner.snapshot, floor) {
                self.offsets.set_state_log_offset(floor);
            }
        }
        inner.snapshot.is_some()
    }

    // Changes of the role.

    /// Applies the rest of the log and makes this broker the writer. In between, `prepare` corrects
    /// the tables and returns the progress with which delivery continues.
    pub fn begin_writing(&self, prepare: impl FnOnce() -> DeliveryProgress) {
        let mut inner = self.inner.lock();
        // A detached state has passed over changes that may be newer.
        self.must_reload
            .fetch_or(inner.snapshot.is_none(), Ordering::AcqRel);
        self.catch_up_or_detach(&mut inner);
        // A leader that was only thought to be deposed has records that are not committed yet.
        let appended = self.store.cached_end_offset(STATE_TOPIC, 0);
        inner.needs_snapshot |= appended.is_some_and(|end| end != self.end_offset());
        self.offsets.set_role(true);
        if let Some(metadata) = self.metadata.get() {
            let has_users = metadata.merge_users(&std::mem::take(&mut inner.logged_users));
            inner.needs_snapshot |= !has_users && inner.snapshot.is_some();
            inner.metadata_end = 0;
            metadata.committer.set_role(true);
        }
        let open_delivery = inner.open_delivery.take();
        if inner.snapshot.is_none() {
            inner.progress = DeliveryProgress::default();
            inner.logged_progress = DeliveryProgress::default();
            self.delivered.write().clear();
        } else if let Some(intent) = open_delivery {
            self.delivered.write().extend(intent.delivered(&self.store));
            inner.needs_snapshot = true;
        }
        inner.progress.merge(&prepare());
        if inner.snapshot.is_none() {
            // This alone is no reason for the first snapshot.
            inner.logged_progress.timers = inner.progress.timers;
        }
        self.lease_until_ms.store(NO_LEASE, Ordering::Release);
        self.is_writer.store(true, Ordering::Release);
    }

    /// Ends the writing. The next [`Self::catch_up`] takes back what the log does not have. Does
    /// not block.
    pub fn end_writing(&self) {
        if self.is_writer.load(Ordering::Acquire) {
            self.offsets.set_role(false);
            if let Some(metadata) = self.metadata.get() {
                metadata.committer.set_role(false);
            }
            self.must_reload.store(true, Ordering::Release);
            self.is_writer.store(false, Ordering::Release);
        }
    }

    /// Lets the writer continue for this time, or without a limit. A master whose slave may act for
    /// it calls this all the time, so the lease expires only while the process is frozen. Returns
    /// false if it has expired. Does not block.
    pub fn renew_lease(&self, time: Option<Duration>) -> bool {
        let is_valid = !self.has_lease_expired();
        if is_valid {
            let until = time.map_or(NO_LEASE, |time| millis(self.clock.monotonic() + time));
            self.lease_until_ms.store(until, Ordering::Release);
        }
        is_valid
    }

    /// See [`Self::renew_lease`]. Does not block.
    pub fn has_lease_expired(&self) -> bool {
        let until = self.lease_until_ms.load(Ordering::Acquire);
        until != NO_LEASE && millis(self.clock.monotonic()) > until
    }

    // Writing.

    /// The periodic work: the writer appends what has changed, all others apply what has arrived.
    pub fn tick(&self) {
        let mut inner = self.inner.lock();
        let safe_until = self.store.flushed().min(self.store.confirm_offset());
        if let Some(snapshot) = inner.snapshot.as_ref().filter(|s| s.end <= safe_until) {
            inner.releasable_until = snapshot.start;
        }
        if !self.is_writer() {
            return self.catch_up_or_detach(&mut inner);
        }
        inner.needs_snapshot |= self.is_snapshot_due(&inner);
        if let Err(error) = self.write_changes(&mut inner) {
            tracing::debug!(%error, "offsets and progress are appended later");
        }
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
        if self.has_unlogged_metadata() {
            self.write_changes(&mut inner)?;
        }
        Ok(inner.metadata_end)
    }

    /// Whether [`Self::flush_metadata`] has something to append. Does not block.
    pub fn has_unlogged_metadata(&self) -> bool {
        self.unlogged_metadata_count() > 0
    }

    fn unlogged_metadata_count(&self) -> usize {
        let metadata = self.metadata.get();
        metadata.map_or(0, |metadata| metadata.committer.unlogged_count())
    }

    /// Notes that the first `count` unlogged changes are in the log below `end`.
    fn mark_metadata_logged(&self, inner: &mut StateLogInner, count: usize, end: u64) {
        if let Some(metadata) = self.metadata.get().filter(|_| count > 0) {
            metadata.committer.mark_logged(count);
            inner.metadata_end = end;
        }
    }

    /// Notes progress that needs no message in the log. The next [`Self::tick`] appends it.
    pub fn note_progress(&self, progress: &DeliveryProgress) {
        let mut inner = self.inner.lock();
        if self.is_writer() {
            inner.progress.merge(progress);
        }
    }

    /// Appends due messages, and behind them the progress that includes them. `sources` are the
    /// positions at which they have waited.
    ///
    /// # Errors
    ///
    /// As [`MessageStore::append_with`], or if this broker is not the writer. Nothing is appended
    /// then.
    pub fn append_delivery(
        &self,
        priority: DiskReservePriority,
        messages: &[PutMessage<'_>],
        sources: Vec<u64>,
        progress: &DeliveryProgress,
    ) -> Result<AppendResult, PutError> {
        let mut inner = self.inner.lock();
        self.prepare_append(&mut inner)?;
        let encode = |rows: &[StateRow]| record::encode(rows, usize::MAX).concat();
        let intent = (!self.store.is_raft_log()).then(|| encode(&[StateRow::Delivering(sources)]));
        let body = encode(&progress.rows_since(&DeliveryProgress::default()));
        let kind = StateRecordKind::Changes;
        let appended = self.append(priority, intent.as_deref(), messages, kind, &body)?;
        let size = |record: &AppendedRecord| u64::from(record.size);
        let message_bytes: u64 = appended.records.iter().map(size).sum();
        inner.change_bytes += appended.end - appended.phy_offset - message_bytes;
        inner.progress.merge(progress);
        inner.logged_progress.merge(progress);
        Ok(appended)
    }

    /// Sets how a group consumes a topic. If the log refuses, a later snapshot contains it.
    pub fn set_request_mode(&self, mode: SetMessageRequestModeRequestBody) {
        let mut inner = self.inner.lock();
        self.write_or_defer(&mut inner, StateRow::RequestMode(mode.clone()));
        self.request_modes.set(mode);
    }

    /// Ends everything that belongs to a topic: queues, offsets, request modes and waiting
    /// messages. `entry_end` is where the Raft entry ends that deletes it, in a dledger group.
    ///
    /// # Errors
    ///
    /// If its queues cannot be deleted.
    pub fn delete_topic(&self, topic: &str, entry_end: Option<u64>) -> Result<(), StoreError> {
        let mut inner = self.inner.lock();
        // No message of the old topic may follow the record.
        self.store.set_topic_blocked(topic, true);
        let row = StateRow::TopicDeleted {
            topic: topic.to_owned(),
            position: None,
        };
        if let Some(position) = self.log_deletion(&mut inner, row, entry_end) {
            self.forget_topic(topic, position);
        }
        let deleted = self.store.delete_topic(topic);
        self.store.set_topic_blocked(topic, false);
        deleted
    }

    /// The same for a consumer group. Its offsets are deleted only if `offsets` is set.
    pub fn delete_group(&self, group: &str, offsets: bool, entry_end: Option<u64>) {
        let mut inner = self.inner.lock();
        let row = StateRow::GroupDeleted {
            group: group.to_owned(),
            offsets,
        };
        if self.log_deletion(&mut inner, row, entry_end).is_some() {
            self.forget_group(group, offsets);
        }
    }

    /// Returns the position of the deletion, or `None` if it is applied already.
    fn log_deletion(
        &self,
        inner: &mut StateLogInner,
        row: StateRow,
        entry_end: Option<u64>,
    ) -> Option<u64> {
        self.catch_up_or_detach(inner);
        // A member that restarts applies Raft entries again, which the state log has passed.
        if !self.is_writer() && entry_end.is_some_and(|end| end <= inner.applied_position) {
            return None;
        }
        // A follower defers it, too: its leader may fail between the entry and its own record.
        let position = self.write_or_defer(inner, row).or(entry_end);
        Some(position.unwrap_or_else(|| self.store.appended()))
    }

    /// Appends one row and returns its position, or leaves it to the next snapshot.
    fn write_or_defer(&self, inner: &mut StateLogInner, row: StateRow) -> Option<u64> {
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
        if inner.releasable_until >= log.end {
            return true;
        }
        // If this part ends with the snapshot and nothing follows, a new one would only move it.
        let is_last = |s: &Range<u64>| s.end <= log.end && s.end == self.store.appended();
        let is_in_the_way = |s: &Range<u64>| s.start < log.end && !is_last(s);
        if self.is_writer()
            && inner.snapshot.as_ref().is_none_or(is_in_the_way)
            && let Err(error) = self.write_snapshot(&mut inner)
        {
            tracing::warn!(%error, "cannot append a snapshot of offsets and progress");
        }
        let Some(snapshot) = inner.snapshot.clone() else {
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
        let (min, end) = (self.store.min_phy_offset(), self.store.appended());
        let last = inner.snapshot.clone().unwrap_or(min..min);
        let segment = |position: u64| position / self.store.segment_size();
        let grown = end.saturating_sub(last.end);
        inner.change_bytes > MIN_CHANGE_BYTES.max(2 * inner.snapshot_bytes)
            || segment(end) > segment(last.start)
                && grown > LOG_BYTES_PER_SNAPSHOT_BYTE * inner.snapshot_bytes
    }

    /// Changes count only behind a snapshot. The first one is written when it is needed, so that an
    /// unused broker has an empty log.
    fn prepare_append(&self, inner: &mut StateLogInner) -> Result<(), PutError> {
        if !self.is_writer() {
            return Err(PutError::Busy("this broker is not the master of its group"));
        }
        if inner.needs_snapshot || inner.snapshot.is_none() {
            self.write_snapshot(inner)?;
        }
        Ok(())
    }

    fn write_changes(&self, inner: &mut StateLogInner) -> Result<(), PutError> {
        let has_changes = self.offsets.has_unlogged()
            || self.has_unlogged_metadata()
            || inner.progress != inner.logged_progress;
        if !has_changes && !inner.needs_snapshot && self.is_writer() {
            return Ok(());
        }
        self.prepare_append(inner)?;
        let offsets = self.offsets.take_unlogged(ITEMS_PER_ROW);
        let mut rows = inner.progress.rows_since(&inner.logged_progress);
        rows.extend(offsets.iter().cloned().map(StateRow::Offsets));
        if let Err(error) = self.write_rows(inner, rows) {
            self.offsets.restore_unlogged(&offsets);
            return Err(error);
        }
        inner.logged_progress = inner.progress.clone();
        Ok(())
    }

    /// Appends the changes of topics, groups and users, and behind them these rows, which may
    /// depend on them. Returns the position of the last record.
    fn write_rows(&self, inner: &mut StateLogInner, rows: Vec<StateRow>) -> Result<u64, PutError> {
        self.prepare_append(inner)?;
        let (mut all, mut changes) = (Vec::new(), 0);
        if let Some(metadata) = self.metadata.get() {
            let unlogged = metadata.committer.unlogged();
            changes = unlogged.len();
            all = metadata.change_rows(unlogged, self.row_limit());
        }
        let has_barrier = rows.iter().any(StateRow::is_barrier);
        all.extend(rows);
        let mut last = 0..inner.metadata_end;
        for body in record::encode(&all, self.record_limit()) {
            let appended = self.write_record(StateRecordKind::Changes, &body)?;
            inner.change_bytes += appended.end - appended.phy_offset;
            last = appended.phy_offset..appended.end;
            if has_barrier {
                self.barrier.store(last.start, Ordering::Release);
            }
        }
        self.mark_metadata_logged(inner, changes, last.end);
        Ok(last.start)
    }

    fn write_snapshot(&self, inner: &mut StateLogInner) -> Result<(), PutError> {
        // It stays set if a part is refused, because the snapshot has taken the unlogged offsets.
        inner.needs_snapshot = true;
        let changes = self.unlogged_metadata_count();
        let bodies = record::encode(&self.snapshot_rows(inner), self.record_limit());
        // A part of it would be useless, and take the room that consumers need.
        let size = || bodies.iter().map(Vec::len).sum();
        self.store
            .check_writable(DiskReservePriority::Essential, size)?;
        let (mut extent, mut bytes) = (None::<Range<u64>>, 0);
        for (at, body) in bodies.iter().enumerate() {
            let kind = if at + 1 == bodies.len() {
                StateRecordKind::SnapshotEnd
            } else {
                StateRecordKind::SnapshotPart
            };
            let appended = self.write_record(kind, body)?;
            extent = Some(extent.map_or(appended.phy_offset, |e| e.start)..appended.end);
            bytes += appended.end - appended.phy_offset;
            self.barrier.store(appended.phy_offset, Ordering::Release);
        }
        if let (None, Some(extent)) = (&inner.snapshot, &extent) {
            // Until it is on disk, a backup or a power cut leaves only the files, which must not
            // get ahead of the log.
            self.store.wait_flushed(extent.end, FLUSH_TIMEOUT);
        }
        self.mark_metadata_logged(inner, changes, extent.as_ref().map_or(0, |e| e.end));
        self.set_snapshot(inner, extent);
        (inner.snapshot_bytes, inner.change_bytes) = (bytes, 0);
        inner.logged_progress = inner.progress.clone();
        inner.needs_snapshot = false;
        Ok(())
    }

    fn snapshot_rows(&self, inner: &StateLogInner) -> Vec<StateRow> {
        // Read before the queue ends.
        let position = self.store.appended();
        let min = self.store.min_phy_offset();
        self.deleted_topics.write().retain(|_, at| *at > min);
        // Deletions come first, because they end the rows before them.
        let deleted: BTreeMap<String, u64> =
            self.deleted_topics.read().clone().into_iter().collect();
        let mut rows: Vec<StateRow> = deleted
            .into_iter()
            .map(|(topic, at)| StateRow::TopicDeleted {
                topic,
                position: Some(at),
            })
            .collect();
        if let Some(metadata) = self.metadata.get() {
            rows.extend(metadata.snapshot_rows(self.row_limit()));
        }
        rows.extend(inner.progress.rows_since(&DeliveryProgress::default()));
        let modes = self.request_modes.rows();
        rows.extend(modes.into_iter().map(StateRow::RequestMode));
        self.delivered.write().retain(|position| *position >= min);
        let delivered = Vec::from_iter(self.delivered.read().iter().copied());
        let delivered = delivered.chunks(ITEMS_PER_ROW).map(<[u64]>::to_vec);
        rows.extend(delivered.map(StateRow::Delivered));
        self.offsets.clear_unlogged();
        let offsets = self.offsets.rows(ITEMS_PER_ROW);
        rows.extend(offsets.into_iter().map(StateRow::Offsets));
        for (topic, queue_ids) in self.store.queues() {
            let end = |id| Some(self.store.find_queue(&topic, id)?.end_offset());
            let ends: Vec<(i32, Option<i64>)> = queue_ids
                .into_iter()
                .map(|id| (id, end(id)))
                .filter(|(_, end)| *end != Some(0) && topic != STATE_TOPIC)
                .collect();
            rows.extend(ends.chunks(ITEMS_PER_ROW).map(|ends| StateRow::QueueEnds {
                topic: topic.clone(),
                ends: ends.to_vec(),
            }));
        }
        let queue = self.store.find_queue(STATE_TOPIC, 0);
        let first = queue.map_or(0, |queue| queue.end_offset());
        rows.push(StateRow::SnapshotEnd { first, position });
        rows
    }

    fn record_limit(&self) -> usize {
        MAX_RECORD_BYTES.min(self.store.segment_size() / MIN_RECORDS_PER_SEGMENT) as usize
    }

    /// Size of a row with many topics, groups or users. It leaves room for encryption.
    fn row_limit(&self) -> u64 {
        self.record_limit() as u64 / 2
    }

    /// Waits a moment if the log is busy, so that a large snapshot need not begin again. A Raft log
    /// may stay busy for as long as it has no majority.
    fn write_record(&self, kind: StateRecordKind, body: &[u8]) -> Result<AppendResult, PutError> {
        let mut retries = if self.store.is_raft_log() {
            0
        } else {
            BUSY_RETRIES
        };
        loop {
            let appended = self.append(DiskReservePriority::Essential, None, &[], kind, body);
            self.store.drive();
            if retries == 0 || !matches!(appended, Err(PutError::Busy(_))) {
                return appended;
            }
            retries -= 1;
            self.store.request_flush();
            std::thread::sleep(BUSY_PAUSE);
        }
    }

    /// Appends messages and a state record behind them. `intent` is the body of one before them.
    fn append(
        &self,
        priority: DiskReservePriority,
        intent: Option<&[u8]>,
        messages: &[PutMessage<'_>],
        kind: StateRecordKind,
        body: &[u8],
    ) -> Result<AppendResult, PutError> {
        let queue = self.store.queue(STATE_TOPIC, 0).map_err(|error| {
            tracing::error!(%error, "cannot open the queue of the state log");
            PutError::Busy("the queue of the state log cannot be opened")
        })?;
        let mut properties = Vec::new();
        push_property(&mut properties, property::TAGS, kind.tag().as_bytes());
        let record = PutMessage {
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
        };
        let intent = intent.map(|body| PutMessage { body, ..record });
        self.store
            .append_with_state(priority, intent, messages, record)
    }
}

fn report_queue_error(topic: &str, queue_id: i32, result: Result<(), StoreError>) {
    if let Err(error) = result {
        tracing::error!(topic, queue_id, %error, "a queue does not end where it ended on the master");
    }
}

fn total_size(records: &[StateRecordRef]) -> u64 {
    records.iter().map(|record| u64::from(record.size)).sum()
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

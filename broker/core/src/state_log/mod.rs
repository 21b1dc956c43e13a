//! The state log stores the broker's state as messages of the system topic [`STATE_TOPIC`]
//! (`docs/adr/0008-state-in-the-log.md`). The state consists of topics, consumer groups, users,
//! consumer offsets, offset resets, request modes, the progress of delayed messages, deletions,
//! queue ends and forks.
//!
//! The master is the *writer*: it changes its tables in memory, and then appends the changes to the
//! log. A value is therefore logged after everything that it depends on, so replaying any prefix of
//! the log gives a consistent state.
//!
//! Every other broker runs [`StateLog::catch_up`], which reads the newest snapshot and the records
//! after it. This applies to a starting master, a slave, a follower, and a broker with an empty
//! volume or a restored backup. Retention never deletes the newest snapshot.
//!
//! The state is *detached* while it is not derived from the log. This is the case before the first
//! snapshot, and after another program has written one of the broker's JSON files. It is also the
//! case while a slave copies the state from a master that has no state log, and while a slave acts
//! for its absent master. The next snapshot attaches the state again.

mod deletion;
mod escaped;
mod interrupted;
mod light_queues;
mod lost_records;
mod lost_tail;
mod metadata;
mod reader;
pub(crate) mod record;
mod user_cipher;
mod writer;

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use protocol::body::TopicConfig;
use runtime::sync::{Mutex, MutexGuard, RwLock};
use store::{Clock, MessageStore};

use self::deletion::PendingTopicDeletion;
pub use self::escaped::EscapedDueMessages;
use self::interrupted::DeliveryIntent;
use self::metadata::ReplayedAclUserTable;
pub use self::metadata::StateLogMetadataManagers;
use self::record::StateLogRecordKind;
pub use self::record::{DelayProgress, StateLogRecordError};
pub use self::user_cipher::AclUserRecordCipher;
use crate::client::rebalance_lock::RebalanceLockManager;
use crate::forks::ForkTable;
use crate::lite::LiteSubscriptionTable;
use crate::metadata::offset::ConsumerOffsetManager;
use crate::metadata::request_mode::MessageRequestModeManager;
use crate::metadata::topic::STATE_TOPIC;
use crate::service::ServiceWakeupSignal;

/// The value of [`StateLog::master_lease_until_ms`] when the writer is not limited by a lease.
const NO_LEASE: u64 = u64::MAX;
/// Timeout for flushing a snapshot or a deletion to disk.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// A callback that is told how far delayed messages have been delivered, whenever that progress is
/// read from the state log.
pub type DelayProgressListener = Box<dyn Fn(&DelayProgress) + Send + Sync>;

/// On the master, writes the broker's state to the log. On all other brokers, reads the state from
/// the log and applies it. See the module documentation. The methods may block, unless their
/// documentation says otherwise.
pub struct StateLog {
    store: Arc<MessageStore>,
    offsets: Arc<ConsumerOffsetManager>,
    request_modes: Arc<MessageRequestModeManager>,
    clock: Arc<dyn Clock>,
    store_host: SocketAddr,
    /// Held while records are appended or applied.
    inner: Mutex<StateLogInner>,
    /// Held by the one thread that finishes pending deletions. Lock it before `inner`.
    deletion_finisher: Mutex<()>,
    /// Held while the queues of a deleted topic are removed, during which `inner` is unlocked. Lock
    /// it after `inner`, and release it before locking `inner` again.
    queue_removal: Mutex<()>,
    /// The log position of each topic's last deletion. An entry is kept for as long as the log has
    /// records before that position.
    deletion_phy_offset_by_topic: RwLock<HashMap<String, u64>>,
    /// The log positions of delayed messages that were delivered as part of an interrupted delivery
    /// batch. Each position is kept for as long as its message is in the log.
    delivered_delayed_phy_offsets: RwLock<BTreeSet<u64>>,
    escaped_due_messages: EscapedDueMessages,
    /// See [`Self::read_phy_offset`].
    applied_phy_offset: AtomicU64,
    /// The log position of the last *barrier*, which is a state record with a deletion, an offset
    /// reset or a new fork. A snapshot does not record where the last barrier was, so if a snapshot
    /// follows the barrier, a position inside that snapshot is used instead. See
    /// [`Self::is_stale`].
    last_barrier_phy_offset: AtomicU64,
    /// One more than the log position of the last topic deletion that removed queues, or 0 if there
    /// is no such deletion.
    queues_deleted_below_phy_offset: AtomicU64,
    /// Whether the last attempt to load the state from the log has failed.
    has_load_failed: AtomicBool,
    is_writer: AtomicBool,
    is_state_derived_from_log: AtomicBool,
    /// Whether the tables must be reloaded, because they may contain changes that the log does not
    /// have.
    must_reload: AtomicBool,
    /// When the writer's lease expires, in ms on the monotonic clock. See [`Self::renew_lease`].
    master_lease_until_ms: AtomicU64,
    delay_progress_listener: OnceLock<DelayProgressListener>,
    signal: Arc<ServiceWakeupSignal>,
    metadata: OnceLock<StateLogMetadataManagers>,
    /// The queue locks that ordered consumers hold. The locks are stored in the state log only if
    /// the broker group elects its master.
    locks: OnceLock<Arc<RebalanceLockManager>>,
    lite_subscriptions: Arc<LiteSubscriptionTable>,
    forks: ForkTable,
}

#[derive(Default)]
struct StateLogInner {
    /// Queue offset of the next record to apply.
    next_queue_offset: i64,
    /// [`MessageStore::truncation_count`] when records were last applied.
    seen_log_truncation_count: u64,
    /// [`store::CorruptionReport::lost_count`] at the writer's last tick.
    seen_lost_range_count: u64,
    /// See [`StateLog::has_skipped_lost_records`].
    has_skipped_lost_records: bool,
    /// Whether the queues of already deleted topics must be emptied again when the next snapshot is
    /// loaded. This is needed after a log truncation, because the messages of a deleted topic may
    /// have been replicated again.
    must_replay_topic_deletions: bool,
    /// The part of the log from the first to the last record of the newest snapshot; `None` while
    /// the state is detached.
    snapshot_phy_range: Option<Range<u64>>,
    /// Whether the state was detached from the log on purpose, by [`StateLog::detach`]. The state
    /// can also be detached merely because it was loaded from JSON files that were as new as the
    /// log. The flag is false in that case.
    is_explicitly_detached: bool,
    /// Position of the newest snapshot that is known to be confirmed and on disk.
    durable_snapshot_phy_offset: u64,
    snapshot_bytes: u64,
    bytes_since_snapshot: u64,
    /// Whether the tables have a change that can be written to the log only as part of a snapshot.
    needs_snapshot: bool,
    delay_progress: DelayProgress,
    /// The delivery progress as the log has it. `delay_progress` may be ahead of this value.
    logged_delay_progress: DelayProgress,
    /// The last applied record, if that record announces the delivery of a batch of due messages.
    unfinished_delivery_intent: Option<DeliveryIntent>,
    /// The users that were read from the log. Empty on the writer.
    users: ReplayedAclUserTable,
    /// The log position at which the last appended record with changes to topics, groups or users
    /// ends. The value is `Some(0)` if this writer has appended no such record. It is `None` if
    /// such changes were rolled back before they were logged.
    metadata_end_phy_offset: Option<u64>,
    /// The configs of topics that were removed from the topic table, but whose deletion is not in
    /// the log yet. Until the deletion is logged, snapshots still include these topics.
    configs_awaiting_deletion_record: Vec<TopicConfig>,
    pending_deletions: Vec<PendingTopicDeletion>,
}

/// An entry of the state log's ConsumeQueue.
#[derive(Clone, Copy)]
struct StateRecordEntry {
    queue_offset: i64,
    phy_offset: u64,
    size: u32,
    tags_code: i64,
}

impl StateRecordEntry {
    fn is(&self, kind: StateLogRecordKind) -> bool {
        self.tags_code == kind.tags_code()
    }
}

impl StateLog {
    /// Creates the *state log*, which keeps the broker's metadata and offsets as records in the
    /// commit log. `offsets` and `request_modes` hold what was read from their files. Call
    /// [`Self::catch_up`] next, to apply the changes that are in the log.
    pub fn new(
        store: Arc<MessageStore>,
        offsets: Arc<ConsumerOffsetManager>,
        request_modes: Arc<MessageRequestModeManager>,
        clock: Arc<dyn Clock>,
        store_host: SocketAddr,
    ) -> Self {
        // Every broker starts as a replica, until it is given the master role.
        let is_master = false;
        offsets.set_role(is_master);

        Self {
            lite_subscriptions: Arc::new(LiteSubscriptionTable::new(Arc::clone(&clock))),
            store,
            offsets,
            request_modes,
            clock,
            store_host,
            inner: Mutex::new(StateLogInner {
                // `Some(0)` means that no record with metadata was appended yet.
                metadata_end_phy_offset: Some(0),
                ..StateLogInner::default()
            }),
            deletion_finisher: Mutex::new(()),
            queue_removal: Mutex::new(()),
            deletion_phy_offset_by_topic: RwLock::default(),
            delivered_delayed_phy_offsets: RwLock::default(),
            escaped_due_messages: EscapedDueMessages::default(),
            applied_phy_offset: AtomicU64::new(0),
            last_barrier_phy_offset: AtomicU64::new(0),
            queues_deleted_below_phy_offset: AtomicU64::new(0),
            has_load_failed: AtomicBool::new(false),
            is_writer: AtomicBool::new(false),
            is_state_derived_from_log: AtomicBool::new(false),
            must_reload: AtomicBool::new(true),
            master_lease_until_ms: AtomicU64::new(NO_LEASE),
            delay_progress_listener: OnceLock::new(),
            signal: Arc::default(),
            metadata: OnceLock::new(),
            locks: OnceLock::new(),
            forks: ForkTable::default(),
        }
    }

    /// Sets the listener that receives the progress of delayed messages when it is read from the
    /// log. `file_progress` is the listener's progress so far, which replaces that of lost records.
    /// Only the first call has an effect.
    pub fn on_progress(&self, file_progress: DelayProgress, listener: DelayProgressListener) {
        if self.delay_progress_listener.set(listener).is_ok() {
            self.inner.lock().delay_progress = file_progress;
        }
    }

    /// Adds the metadata tables to the state that is stored in the log. Only the first call has an
    /// effect.
    pub fn include_metadata(&self, metadata: StateLogMetadataManagers) {
        metadata.changes_pending_state_log.set_role(false);
        let _ = self.metadata.set(metadata);
    }

    /// Makes the locks of ordered consumers a part of the state. Only the first call has an effect.
    pub fn include_queue_locks(&self, locks: Arc<RebalanceLockManager>) {
        let _ = self.locks.set(locks);
    }

    /// The subscriptions to lite topics, which are a part of the state.
    pub fn lite_subscriptions(&self) -> &Arc<LiteSubscriptionTable> {
        &self.lite_subscriptions
    }

    /// The signal that wakes the service that calls [`Self::tick`].
    pub fn signal(&self) -> &Arc<ServiceWakeupSignal> {
        &self.signal
    }

    /// Whether changes to ACL users are stored in the state log. Does not block.
    pub fn logs_users(&self) -> bool {
        self.metadata.get().is_some_and(|m| m.user_cipher.is_some())
    }

    /// Whether the state is derived from the log, rather than detached. Does not block.
    pub fn is_attached(&self) -> bool {
        self.is_state_derived_from_log.load(Ordering::Acquire)
    }

    /// Whether this broker may append state records and deliver messages. Does not block.
    pub fn is_writer(&self) -> bool {
        self.is_writer.load(Ordering::Acquire) && !self.has_lease_expired()
    }

    /// Whether `topic` was deleted after the record at `position` was written. The result is true
    /// even if a new topic with the same name has been created since. Does not block.
    pub fn is_deleted(&self, topic: &str, position: i64) -> bool {
        let deletions = self.deletion_phy_offset_by_topic.read();
        deletions
            .get(topic)
            .is_some_and(|deleted_at| position.unsigned_abs() < *deleted_at)
    }

    /// Whether a deletion of `topic` is still remembered for [`Self::is_deleted`].
    pub(crate) fn remembers_deletion(&self, topic: &str) -> bool {
        self.deletion_phy_offset_by_topic.read().contains_key(topic)
    }

    /// The number of topics whose deletion is still [remembered](Self::remembers_deletion).
    pub(crate) fn remembered_deletion_count(&self) -> usize {
        self.deletion_phy_offset_by_topic.read().len()
    }

    /// Whether any topic deletion is remembered. If not, [`Self::is_deleted`] is always false. Does
    /// not block.
    pub fn has_deletions(&self) -> bool {
        !self.deletion_phy_offset_by_topic.read().is_empty()
    }

    /// Whether a topic deletion at or after `position` in the log has removed queues. If so,
    /// truncating the log at `position` would bring the topic back without the content of its
    /// queues. The queues could then be refilled only by copying the whole log again.
    pub fn has_deleted_queues_from(&self, position: u64) -> bool {
        // If the state could not be loaded, any record may be such a deletion.
        self.has_load_failed.load(Ordering::Acquire)
            || self.queues_deleted_below_phy_offset.load(Ordering::Acquire) > position
    }

    /// Whether a part of the log must be repaired or given up before this broker can become master.
    /// That is so for a state record, and for a record whose queue offset a new message could take.
    pub fn awaits_repair(&self) -> bool {
        let has_corruption = || !self.store.corruption_report().awaiting_repair.is_empty();
        self.store.has_undispatched_corruption()
            || (self.has_load_failed.load(Ordering::Acquire) && has_corruption())
    }

    /// Resets [`Self::has_deleted_queues_from`]. Call this when the log has been emptied.
    pub fn forget_deleted_queues(&self) {
        self.has_load_failed.store(false, Ordering::Release);
        self.queues_deleted_below_phy_offset
            .store(0, Ordering::Release);
    }

    fn note_deleted_queues(&self, position: u64) {
        self.queues_deleted_below_phy_offset
            .fetch_max(position + 1, Ordering::AcqRel);
    }

    /// Whether the delayed message at this position has already been delivered, even though the
    /// logged delivery progress may not include it. Does not block.
    pub fn is_delivered(&self, position: i64) -> bool {
        self.delivered_delayed_phy_offsets
            .read()
            .contains(&position.unsigned_abs())
    }

    /// The due messages that have *escaped*: they were delivered by storing them on another master.
    /// [`Self::begin_writing`] records them in the log as [delivered](Self::is_delivered).
    pub fn escaped(&self) -> &EscapedDueMessages {
        &self.escaped_due_messages
    }

    /// On a slave, returns the log position up to which the slave has applied deletions and offset
    /// resets. Does not block.
    ///
    /// Consumers may commit their offsets directly to a slave. When the slave later hands those
    /// consumer offsets to its master, it also sends this position, so that the master can tell
    /// whether the offsets are stale.
    pub fn read_phy_offset(&self) -> u64 {
        self.applied_phy_offset.load(Ordering::Acquire)
    }

    /// Whether a slave's consumer offsets may be stale: they may belong to a deleted topic or
    /// group, or predate an offset reset. `read_position` is the slave's [`Self::read_phy_offset`].
    /// Does not block.
    pub fn is_stale(&self, read_position: u64) -> bool {
        self.is_attached() && read_position <= self.last_barrier_phy_offset.load(Ordering::Acquire)
    }

    /// The queue offset after the last visible state record.
    pub fn end_offset(&self) -> i64 {
        let mut end = self.store.max_offset(STATE_TOPIC, 0);
        // Exclude the records at the end of the queue that are not visible yet. A record is added
        // to its queue a moment before it becomes visible. The queue entries of such records are
        // still in memory, so this check does not read the disk.
        let is_hidden =
            |last: &StateRecordEntry| !self.store.is_visible(last.phy_offset, last.size);
        while self
            .records(end - 1..end)
            .is_ok_and(|last| last.iter().any(is_hidden))
        {
            end -= 1;
        }
        end
    }

    /// Applies the rest of the log, calls `prepare`, and then makes this broker the writer.
    /// `prepare` corrects the tables, and returns the progress from which the delivery of delayed
    /// messages continues. Waits for the repair of a corrupted state record. If a read fails for
    /// another reason, the store is poisoned.
    pub fn begin_writing(&self, prepare: impl FnOnce() -> DelayProgress) {
        let mut inner = self.catch_up_and_lock();

        // This broker may have been the leader before, and have stopped writing because it was
        // wrongly believed to be deposed. It may then have appended records that are not committed
        // yet. The catch-up above has not applied those records, so a new snapshot has to supersede
        // them.
        let appended_end = self.store.cached_end_offset(STATE_TOPIC, 0);
        inner.needs_snapshot |= appended_end.is_some_and(|end| end != self.end_offset());

        self.begin_logging_changes(&mut inner);
        self.recover_delivered_messages(&mut inner);

        // Let the caller correct the tables while this broker is not the writer yet.
        inner.delay_progress.merge(&prepare());
        if inner.snapshot_phy_range.is_none() {
            // The log has no snapshot yet, and any unlogged change would cause one. The progress of
            // timers alone should not do that, so treat it as logged.
            inner.logged_delay_progress.timers = inner.delay_progress.timers;
        }

        // From here on, this broker is the writer.
        self.master_lease_until_ms
            .store(NO_LEASE, Ordering::Release);
        self.is_writer.store(true, Ordering::Release);

        // If the log may have lost its tail, record a fork before the first new message arrives.
        if self.store.lost_tail().is_some() {
            self.fork_log(&mut inner);
        }
    }

    /// Applies the rest of the log, and returns whether [`Self::begin_writing`] would have to wait
    /// for a repair. This is for a thread that must not wait that long.
    pub fn would_wait_for_repair(&self) -> bool {
        if self.store.has_undispatched_corruption() {
            return true;
        }

        let wait_count = self.store.repair_wait_count();
        let is_caught_up = self.catch_up_before_writing(&mut self.inner.lock());
        !is_caught_up && self.store.repair_wait_count() != wait_count
    }

    /// Applies the rest of the log, and returns the locked state. If a read fails on a corrupted
    /// record, waits for the repair and tries again. If there is no repair to wait for, poisons the
    /// store.
    fn catch_up_and_lock(&self) -> MutexGuard<'_, StateLogInner> {
        // A new message could take the queue offset of a record that recovery had to skip.
        while self.store.has_undispatched_corruption() {
            if !self.store.pause_for_repair() {
                self.poison_unreadable_store();
                return self.inner.lock();
            }
        }

        loop {
            // Remember how many reads have failed so far because their record awaits repair. If
            // this count grows during the catch-up, there is a repair to wait for.
            let wait_count = self.store.repair_wait_count();
            let mut inner = self.inner.lock();
            if self.catch_up_before_writing(&mut inner) {
                return inner;
            }

            // Release the lock while waiting, because requests need it too.
            drop(inner);
            let awaits_repair = self.store.has_awaited_repair_since(wait_count);
            if !awaits_repair || !self.store.pause_for_repair() {
                self.poison_unreadable_store();
                return self.inner.lock();
            }
        }
    }

    /// Applies the rest of the log on a broker that is about to become the writer. Returns false if
    /// a record cannot be read.
    fn catch_up_before_writing(&self, inner: &mut StateLogInner) -> bool {
        // While the state was detached, changes in the log were skipped. They may be newer than the
        // state, so reload the state from the newest snapshot.
        self.must_reload
            .fetch_or(inner.snapshot_phy_range.is_none(), Ordering::AcqRel);

        // `read_despite_descriptor_shortage` needs a `Result`, so turn a failed read into an error.
        let catch_up = || {
            self.catch_up_or_detach(inner)
                .then_some(())
                .ok_or(StateLogRecordError::Unreadable)
        };
        if self
            .store
            .read_despite_descriptor_shortage(catch_up)
            .is_err()
        {
            return false;
        }

        // If a batch of due messages was interrupted, `recover_delivered_messages` will read its
        // records. That function cannot wait for the repair of a corrupted record, so check here
        // that the records are readable.
        if inner.snapshot_phy_range.is_some()
            && let Some(intent) = &inner.unfinished_delivery_intent
        {
            let read_delivered = || intent.delivered_sources(&self.store);
            return self
                .store
                .read_despite_descriptor_shortage(read_delivered)
                .is_ok();
        }
        true
    }

    /// Makes the tables of offsets, metadata and locks collect their changes for the log.
    fn begin_logging_changes(&self, inner: &mut StateLogInner) {
        self.offsets.set_role(true);

        if let Some(metadata) = self.metadata.get() {
            let are_users_logged = metadata.merge_users(&mut std::mem::take(&mut inner.users));
            inner.needs_snapshot |= !are_users_logged && inner.snapshot_phy_range.is_some();
            inner.metadata_end_phy_offset = Some(0);
            metadata.users.begin_term(self.clock.now_ms());
            metadata.users.warn_of_missing_passwords();
            metadata.changes_pending_state_log.set_role(true);
        }

        if let Some(locks) = self.locks.get() {
            locks.begin_logging(self.clock.monotonic());
        }
    }

    /// Finds the due messages that were already delivered but are missing from the logged delivery
    /// progress. There are two kinds: the messages of an interrupted delivery batch, and the
    /// messages that were sent to another master. If the state is detached, the progress that was
    /// read from the log is discarded first.
    fn recover_delivered_messages(&self, inner: &mut StateLogInner) {
        let unfinished_intent = inner.unfinished_delivery_intent.take();
        if inner.snapshot_phy_range.is_none() {
            inner.delay_progress = DelayProgress::default();
            inner.logged_delay_progress = DelayProgress::default();
            self.delivered_delayed_phy_offsets.write().clear();
        } else if let Some(intent) = unfinished_intent {
            let read_delivered = || intent.delivered_sources(&self.store);
            match self.store.read_despite_descriptor_shortage(read_delivered) {
                Ok(delivered) => self.delivered_delayed_phy_offsets.write().extend(delivered),
                Err(_) => self.poison_unreadable_store(),
            }
            inner.needs_snapshot = true;
        }

        let escaped = self.escaped_due_messages.take();
        if !escaped.is_empty() {
            self.delivered_delayed_phy_offsets.write().extend(escaped);
            inner.needs_snapshot = true;
        }
    }

    /// Poisons the store after the state log could not be read. Otherwise the master would continue
    /// with an outdated state, and would overwrite acknowledged changes.
    fn poison_unreadable_store(&self) {
        self.store
            .poison(StateLogRecordError::Unreadable.to_string());
    }

    /// Stops being the writer. The next [`Self::catch_up`] rolls back the changes that are not in
    /// the log. Does not block.
    pub fn end_writing(&self) {
        if self.is_writer.load(Ordering::Acquire) {
            self.offsets.set_role(false);
            if let Some(metadata) = self.metadata.get() {
                metadata.changes_pending_state_log.set_role(false);
            }
            if let Some(locks) = self.locks.get() {
                locks.end_logging();
            }
            self.must_reload.store(true, Ordering::Release);
            self.is_writer.store(false, Ordering::Release);
            self.signal.wake();
        }
    }

    /// Makes the next [`Self::catch_up`] roll back the changes that are not in the log. Does
    /// nothing if this broker is the writer, because the writer can still append those changes.
    pub(crate) fn discard_unlogged(&self) {
        if !self.is_writer.load(Ordering::Acquire) {
            self.must_reload.store(true, Ordering::Release);
        }
    }

    /// Extends the writer's lease by `duration` from now, or indefinitely for `None`. Returns false
    /// if the lease has already expired. Does not block.
    ///
    /// The lease lets a master detect that its process was frozen, in which case a slave may have
    /// acted for it. If the configuration lets slaves do that, the master calls this function
    /// continually, so only a freeze makes the lease expire.
    pub fn renew_lease(&self, duration: Option<Duration>) -> bool {
        // Read the clock before checking the lease. In the opposite order, a freeze of the process
        // between the two steps would go unnoticed, because the new lease would start after the
        // freeze.
        let now = self.clock.monotonic();
        let is_valid = !self.has_lease_expired();
        if is_valid {
            let until = duration.map_or(NO_LEASE, |duration| millis(now + duration));
            self.master_lease_until_ms.store(until, Ordering::Release);
        }
        is_valid
    }

    /// Whether the writer's lease has expired, see [`Self::renew_lease`]. Does not block.
    pub fn has_lease_expired(&self) -> bool {
        let until = self.master_lease_until_ms.load(Ordering::Acquire);
        until != NO_LEASE && millis(self.clock.monotonic()) > until
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

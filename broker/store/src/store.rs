//! The store combines the log, its queues and the index.
//!
//! [`MessageStore::append`] takes a short lock, assigns offsets to a batch, and copies the batch
//! into the *ring*, which is the in-memory [`CommitLogTailCache`]. [`MessageStore::drive`] writes
//! the ring's new content to the log on behalf of all threads. If another thread is already
//! writing, `drive` returns immediately. After the messages are written, they are *dispatched*,
//! that is, added to the queues and the index. Only then are the listeners called. So once a
//! producer has received its response, its message can be looked up.
//!
//! Background threads sync the files and delete old ones. [`CommitLogWatermarks`] shows how far
//! each step has come.
//!
//! # Concurrency
//!
//! All threads share one [`MessageStore`]. Reading messages takes none of the six locks below.
//!
//! ## Lock order
//!
//! A thread that holds one of these locks may only take locks further down the list.
//!
//! 1. [`commit_log_reset_lock`] is held while the log is given a new start position. A background
//!    thread also holds this lock while it confirms which segment to create or delete, and until it
//!    has done so. The lock is reentrant, because [`start_after`] calls [`start_at`].
//! 2. [`flush_lock`] is held during a sync of the log, from reading [`written_offset`] until
//!    [`flushed_offset`] is raised, so that the log is not truncated meanwhile.
//! 3. [`checkpoint`] is held while queues and index are written out and the offsets are saved, and
//!    while a topic's queues are deleted or a queue is restarted.
//! 4. [`writer`] gives the right to write the log and to dispatch. The thread that holds this lock
//!    is called *the writer*. [`MessageStore::drive`] does not wait for the lock: if another thread
//!    holds it, `drive` leaves the work to that thread. So a thread that has held the lock for any
//!    other purpose must call `drive` afterwards, if records may have arrived meanwhile.
//! 5. [`append_state`], the *append lock*, gives records their order. It is needed to copy into the
//!    ring, to assign queue offsets, and to open or close the leader's gate.
//! 6. [`queue_under_compaction`] protects the newest record of each key while a queue is being
//!    compacted. Appends update this data.
//!
//! The store's other mutexes are leaves: none of the six locks is taken while one of them is held.
//! The exceptions are the rebuild of an index and the dispatch of skipped records, whose own mutexes
//! come before all six.
//!
//! ## Who changes which position
//!
//! Any thread may load these atomics without a lock.
//!
//! | Field | Advanced by |
//! |---|---|
//! | [`appended_offset`] | the holder of the append lock |
//! | [`written_offset`], and before it [`last_written_store_timestamp`] | the writer |
//! | [`confirm_offset`], [`last_dispatch_limit_phy_offset`] | the writer, when it dispatches |
//! | [`flushed_offset`], [`last_flushed_store_timestamp`] | the holder of [`flush_lock`] |
//! | [`requested_confirm_offset`], [`deletable_below_phy_offset`] | any thread |
//! | [`preallocated_offset`] | the thread `store-prepare` |
//!
//! The four watermarks move back only when the log is truncated or given a new start. Both
//! operations hold [`flush_lock`], [`writer`] and [`append_state`] together. So holding any one of
//! these locks keeps the watermarks from moving back.
//!
//! [`reput_from_offset`] changes between `u64::MAX` and a position only under the append lock.
//! While the field holds a position, the writer advances that position. Truncating the log or
//! giving it a new start resets the position.
//!
//! ## Zero fill
//!
//! With SYNC_FLUSH, the thread `store-prepare` writes zeros ahead of the writer, and must never
//! overwrite records. The writer publishes [`ongoing_write_end_phy_offset`]. The preparing thread
//! takes [`zero_fill_lock`] and publishes [`zero_fill_start_phy_offset`]. Each side then executes a
//! `SeqCst` fence and loads the other side's position. So if the two ranges overlap, at least one
//! side notices. If the preparing thread notices, it gives up. If the writer notices, it waits for
//! [`zero_fill_lock`].
//!
//! ## Callbacks
//!
//! - [`arrival_listeners`] run on the writer's thread, under [`writer`].
//! - [`watermark_listeners`] run on any thread, under any of the first four locks or under none.
//! - Neither kind runs under the append lock, so both may append.
//! - [`frame_append_hook`] runs under the append lock.
//! - Retention calls [`segment_deletion_predicate`] without holding a lock.
//!
//! [`append_state`]: field@MessageStore::append_state
//! [`appended_offset`]: field@MessageStore::appended_offset
//! [`arrival_listeners`]: field@MessageStore::arrival_listeners
//! [`checkpoint`]: field@MessageStore::checkpoint
//! [`commit_log_reset_lock`]: field@MessageStore::commit_log_reset_lock
//! [`confirm_offset`]: field@MessageStore::confirm_offset
//! [`deletable_below_phy_offset`]: field@MessageStore::deletable_below_phy_offset
//! [`flush_lock`]: field@MessageStore::flush_lock
//! [`flushed_offset`]: field@MessageStore::flushed_offset
//! [`frame_append_hook`]: field@MessageStore::frame_append_hook
//! [`last_dispatch_limit_phy_offset`]: field@MessageStore::last_dispatch_limit_phy_offset
//! [`last_flushed_store_timestamp`]: field@MessageStore::last_flushed_store_timestamp
//! [`last_written_store_timestamp`]: field@MessageStore::last_written_store_timestamp
//! [`ongoing_write_end_phy_offset`]: field@MessageStore::ongoing_write_end_phy_offset
//! [`preallocated_offset`]: field@MessageStore::preallocated_offset
//! [`queue_under_compaction`]: field@MessageStore::queue_under_compaction
//! [`reput_from_offset`]: field@MessageStore::reput_from_offset
//! [`requested_confirm_offset`]: field@MessageStore::requested_confirm_offset
//! [`segment_deletion_predicate`]: field@MessageStore::segment_deletion_predicate
//! [`start_after`]: MessageStore::start_after
//! [`start_at`]: MessageStore::start_at
//! [`watermark_listeners`]: field@MessageStore::watermark_listeners
//! [`writer`]: field@MessageStore::writer
//! [`written_offset`]: field@MessageStore::written_offset
//! [`zero_fill_lock`]: field@MessageStore::zero_fill_lock
//! [`zero_fill_start_phy_offset`]: field@MessageStore::zero_fill_start_phy_offset

pub(crate) mod background;
pub(crate) mod cold_read;
pub(crate) mod compaction;
pub(crate) mod corruption;
pub(crate) mod dynamic_config;
pub(crate) mod encoder;
pub(crate) mod filter_budget;
pub(crate) mod get;
pub(crate) mod light_queues;
mod query;
mod rebuild;
mod repair;
mod retention;
mod scrub;
mod skipped;
pub(crate) mod stall;
pub(crate) mod stopped_log;
mod verified_units;

mod append;
mod open;
mod raft_log;
mod replication;
mod write;

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice, Write};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering, fence};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use runtime::sync::{Condvar, Mutex, MutexGuard, ReentrantMutex, RwLock};
use runtime::thread::JoinHandle;
use smallvec::SmallVec;

use self::filter_budget::FilterThrottle;
use self::open::RecoveredStoreComponents;
use crate::clock::{Clock, ClockStepDetector, Stopwatch};
use crate::commit_log::frame::{
    FRAME_HEADER, RaftEntryId, RaftFrameAppendHook, RaftFrameHeader, RaftFramePositionIndex,
    begins_frame,
};
use crate::commit_log::record;
use crate::commit_log::record::{END_FILE_MIN_BLANK, PeekResult, StoredRecord};
use crate::commit_log::ring::{CHUNK, CommitLogTailCache, TailCacheWriter};
use crate::commit_log::segment::CommitLogSegments;
use crate::config::{FlushDiskType, StoreConfig};
use crate::consume_queue::lmq_dispatch::RecordLmqDispatchPlan;
use crate::consume_queue::{
    ConsumeQueue, ConsumeQueueLoadListener, ConsumeQueueStore, QUEUE_BEING_COMPACTED,
    QUEUE_BEING_DELETED, queue_table,
};
use crate::error::{
    LogStall, NotWritableReason, PutError, ReadError, ReadErrorLogger, StoreError, error_chain,
};
use crate::fs::disk::{Disk, RealDisk};
use crate::fs::monitored_disk::{MonitoredDisk, RetriedErrors};
use crate::index::IndexService;
use crate::put::{
    AppendPriority, AppendResult, AppendedRecord, DispatchedMessage, PutMessage, TagsCode,
};
use crate::recovery::checkpoint::{
    CrashRecoveryCheckpoint, StoreCheckpointFiles, boot_id, is_same_boot,
};
use crate::recovery::flush_mark::CommitLogFlushStateFile;
use crate::recovery::{self, QUEUE_TABLE};
use crate::store::cold_read::ColdReadBufferPool;
use crate::store::compaction::QueueUnderCompaction;
use crate::store::dynamic_config::DynamicStoreConfig;
use crate::store::encoder::{CommitLogRecordFields, EncodedRecord};
use crate::sync::combining_lock::CombiningLock;
use crate::sync::signal::{CoalescingWakeupFlag, WakeSignal};

/// The interval at which [`MessageStore::wait_flushed`] repeats its request for a sync of the log.
const FLUSH_REQUEST_INTERVAL: Duration = Duration::from_millis(10);
/// The maximum number of consume queue units and index entries that may wait in memory to be
/// written. While more are waiting, appends are rejected.
pub const MAX_UNDISPATCHED: usize = 4 << 20;
/// The number of pending index entries at which the dispatch thread is woken early.
const INDEX_WAKE: usize = 16 << 10;
/// The number of unwritten consume queue units at which the dispatch thread is woken.
const UNITS_WAKE: usize = 64 << 10;
/// The recovery offsets (the file `offsets`) are saved at this interval.
const OFFSETS_INTERVAL: Duration = Duration::from_secs(1);
/// The queues and the index are synced each time this many bytes of the log have been dispatched.
const OFFSETS_BYTES: u64 = 64 << 20;
/// The longest time between two syncs of the queues and the index, as long as they keep changing.
const SYNC_INTERVAL: Duration = Duration::from_secs(10);
/// Disk space for the log is preallocated up to this many bytes ahead of the written position.
const PREPARE_AHEAD: u64 = 64 << 20;
/// How much disk space is prepared in one step.
const PREPARE_STEP: u64 = 16 << 20;
/// When disk space for the log is prepared by filling it with zeros, the zeros start at least this
/// many bytes ahead of the log's written position.
const PREPARE_MARGIN: u64 = 4 << 20;
/// If the clock is set back by at most this much, new records get the timestamp of the previous
/// record until the clock has caught up.
const MAX_CLOCK_STEP_BACK_MS: i64 = 60_000;
/// The maximum number of write rounds in one call of `drive`. Any remaining work is handed to a
/// background thread of the store.
const MAX_ROUNDS: usize = 16;
/// One call of `drive` begins no further write round after this time, so that a slow disk does not
/// keep the caller from its own work.
const MAX_DRIVE_TIME: Duration = Duration::from_millis(100);
/// Maximum number of slices in one call of `pwritev`.
const MAX_SLICES: usize = 64;

/// Determines when written records become visible to consumers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfirmMode {
    /// Records become visible as soon as they are written. Used by brokers with fixed roles.
    Written,
    /// Records become visible when `advance_confirm` is called. Used by dledger groups and in
    /// controller mode.
    External,
}

/// The log positions up to which records are appended, written, flushed and confirmed.
///
/// `appended >= written >= flushed` and `written >= confirm` always hold. With ASYNC_FLUSH,
/// `confirm` can be greater than `flushed`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitLogWatermarks {
    /// Records below this position have offsets and are in memory.
    pub appended: u64,
    /// Records below this position are written to the files, at least in the page cache.
    pub written: u64,
    /// Records below this position are synced to disk.
    pub flushed: u64,
    /// Records below this position are visible to consumers.
    pub confirm: u64,
    /// Whether the store has failed. In that case the watermarks will never rise again, so requests
    /// that wait for a watermark must get an error.
    pub has_store_failed: bool,
}

/// How the last process that used this store ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LastShutdown {
    /// The store was shut down cleanly, or is new. No data is lost.
    Clean,
    /// The process died but the machine kept running. No data is lost.
    Killed,
    /// The machine went down, or may have gone down. Data that was not synced may be lost.
    PowerLost,
}

/// Selects whether a search by time returns the first or the last of several messages with the same
/// timestamp.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BoundaryType {
    /// The first offset whose store timestamp is at or after the given time. If there is none, the
    /// queue's maximum offset.
    #[default]
    Lower,
    /// The last offset whose store timestamp is at or before the given time.
    Upper,
}

/// The records that a lookup by key found, and how far the index reaches.
#[derive(Clone, Debug, Default)]
pub struct QueryMessageResult {
    /// Complete records, newest first.
    pub records: Vec<Bytes>,
    /// Store timestamp of the last indexed record.
    pub index_last_update_timestamp: i64,
    /// Log position of the last indexed record.
    pub index_last_update_phy_offset: i64,
}

/// A snapshot of the store's statistics. Counters start at 0 when the store is opened.
#[derive(Clone, Debug, Default)]
pub struct StoreStats {
    /// Used fraction (0 to 1) of the disk with the commit log.
    pub commit_log_disk_ratio: f64,
    /// Used fraction (0 to 1) of the disk with the consume queues.
    pub consume_queue_disk_ratio: f64,
    /// Capacity of the commit log's file system.
    pub disk_total_bytes: u64,
    /// Available space on the commit log's file system.
    pub disk_free_bytes: u64,
    /// Written bytes that are not yet visible to consumers.
    pub dispatch_behind_bytes: u64,
    /// Number of messages appended.
    pub put_message_times: u64,
    /// Total size of the appended records.
    pub put_message_bytes: u64,
    /// Number of rejected appends.
    pub put_message_failed_times: u64,
    /// Reads that returned messages.
    pub get_found_times: u64,
    /// Reads that returned no message.
    pub get_miss_times: u64,
    /// Messages returned by all reads.
    pub get_transferred_messages: u64,
    /// Written bytes that are not yet synced to disk.
    pub unflushed_bytes: u64,
    /// Number of consume queues, without light queues.
    pub consume_queue_count: usize,
    /// The size of the tail cache, which keeps the end of the log in memory.
    pub tail_cache_bytes: usize,
    /// When the store was opened, in milliseconds since the epoch.
    pub boot_timestamp: i64,
    /// Number of records that recovery read.
    pub recovery_scanned_record_count: u64,
}

#[derive(Default)]
pub(crate) struct StoreCounters {
    pub(crate) put_times: AtomicU64,
    pub(crate) put_bytes: AtomicU64,
    pub(crate) put_failed: AtomicU64,
    /// See [`MessageStore::appended_entries`]. Only the holder of the append lock changes it.
    pub(crate) appended_entries: AtomicU64,
    pub(crate) get_found: AtomicU64,
    pub(crate) get_miss: AtomicU64,
    pub(crate) get_transferred_messages: AtomicU64,
}

/// State that is protected by the append lock.
pub(crate) struct CommitLogAppendState {
    tail_cache_writer: TailCacheWriter,
    segment_end_phy_offset: u64,
    messages_to_dispatch: Vec<DispatchedMessage>,
    last_store_timestamp: i64,
    /// Whether `append` is allowed only while this broker is the leader. This field is true in a
    /// group that elects its master.
    ///
    /// The broker is the leader while `leader_term` is set. During that time, the leader's *gate*
    /// is said to be open.
    accepts_appends_only_as_leader: bool,
    /// The term or epoch in which this broker is master. It is `None` while the broker may not
    /// append as the leader. In that state, the leader's *gate* is said to be closed.
    leader_term: Option<u64>,
    /// A buffer in which a Raft frame is built before it is copied into the tail cache.
    raft_frame_buffer: Vec<u8>,
}

/// State of the thread that is currently writing ([`MessageStore::drive`]).
struct CommitLogWriterState {
    dispatch_batch: Vec<DispatchedMessage>,
    /// Records that are written but not visible yet (`ConfirmMode::External`).
    messages_awaiting_confirm: VecDeque<DispatchedMessage>,
    last_record_phy_offset: u64,
}

#[derive(Default)]
struct StoreThreadSignals {
    write: WakeSignal,
    flush: WakeSignal,
    dispatch: WakeSignal,
    preallocate: WakeSignal,
    clean: WakeSignal,
    rebuild: WakeSignal,
    stop: AtomicBool,
}

/// Called with the current positions when a watermark advances.
pub type WatermarkListener = Box<dyn Fn(CommitLogWatermarks) + Send + Sync>;
/// Called with the records that have just become visible to consumers.
pub type MessageArrivalListener = Box<dyn Fn(&[DispatchedMessage]) + Send + Sync>;
/// Returns whether a part of the log may be deleted. Called by the thread that deletes files.
pub type LogDeletionGuard = Box<dyn Fn(Range<u64>) -> bool + Send + Sync>;

/// The lock on `<root>/lock`, which keeps out other brokers, including Apache's.
pub(crate) struct StoreDirLock {
    /// The locked files.
    files: Vec<File>,
}

impl Drop for StoreDirLock {
    /// Closing the files would not be enough. A child process that is being spawned shares them
    /// until its `exec`, and would keep the store from being opened again.
    fn drop(&mut self) {
        for file in &self.files {
            let _ = file.unlock();
        }
    }
}

impl StoreDirLock {
    /// Locks the log's directory in addition to the store's root, because another store may be
    /// configured with the same log directory by mistake. The lock is taken on the directory
    /// itself, because Apache's broker would not accept a lock file in that directory.
    fn lock_log_dir(&mut self, log_dir: &std::path::Path) -> Result<(), StoreError> {
        std::fs::create_dir_all(log_dir).map_err(|e| StoreError::io("create", log_dir, e))?;
        let directory = File::open(log_dir).map_err(|e| StoreError::io("open", log_dir, e))?;
        match runtime::descriptors::try_lock_directory(&directory) {
            Ok(()) => self.files.push(directory),
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                return Err(StoreError::Locked(log_dir.to_owned()));
            }
            // Some file systems, such as NFS, lock only files that are open for writing.
            Err(error) => tracing::debug!(%error, "cannot lock the directory of the commit log"),
        }
        Ok(())
    }
}

/// The commit log with its consume queues and index; upstream's `DefaultMessageStore`.
///
/// The documentation of this type's module describes the locks, and which thread may change which
/// field.
pub struct MessageStore {
    pub(crate) config: StoreConfig,
    pub(crate) dynamic_config: DynamicStoreConfig,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) disk: Arc<dyn Disk>,
    /// The same object as [`disk`](field@Self::disk).
    monitored_disk: Arc<MonitoredDisk>,
    pub(crate) log: Arc<CommitLogSegments>,
    /// The position of each Raft entry; `None` unless this is a Raft log.
    pub(crate) raft_frame_index: Option<RaftFramePositionIndex>,
    /// The hook that tells the Raft implementation about each entry that `append` creates. Set only
    /// if the log is a Raft log.
    frame_append_hook: OnceLock<Arc<dyn RaftFrameAppendHook>>,
    pub(crate) queues: ConsumeQueueStore,
    pub(crate) index: Option<IndexService>,
    pub(crate) tail_cache: CommitLogTailCache,
    pub(crate) append_state: Mutex<CommitLogAppendState>,
    /// The queue that is being compacted, with the newest record of each key.
    pub(crate) queue_under_compaction: Mutex<Option<QueueUnderCompaction>>,
    writer: CombiningLock<CommitLogWriterState>,
    appended_offset: AtomicU64,
    written_offset: AtomicU64,
    flushed_offset: AtomicU64,
    confirm_offset: AtomicU64,
    /// Whether the mode is [`ConfirmMode::External`].
    is_confirm_set_by_replication: AtomicBool,
    /// With [`ConfirmMode::External`], the position up to which written records may become visible.
    requested_confirm_offset: AtomicU64,
    /// The log position up to which the last dispatch was allowed to make records visible. This
    /// limit may lie inside a record. In that case, the confirm offset has stopped at a record
    /// boundary below the limit. The field is not used for a Raft log.
    last_dispatch_limit_phy_offset: AtomicU64,
    /// The position from which records must be read back from the log and added to the queues and
    /// the index. This is needed while replication fills the log with raw bytes or received frames.
    /// At other times the value is `u64::MAX`, because `append` hands its records to the writer
    /// directly.
    reput_from_offset: AtomicU64,
    /// Store timestamp of the last record below [`written_offset`](field@Self::written_offset).
    last_written_store_timestamp: AtomicI64,
    last_flushed_store_timestamp: AtomicI64,
    /// End of the range that the writer is writing.
    ongoing_write_end_phy_offset: AtomicU64,
    /// Start of the range that is being filled with zeros, or `u64::MAX`.
    zero_fill_start_phy_offset: AtomicU64,
    zero_fill_lock: Mutex<()>,
    /// Disk space is prepared up to this position.
    preallocated_offset: AtomicU64,
    flush_requested: CoalescingWakeupFlag,
    /// Wakes the threads in [`Self::wait_flushed`] after a sync or a fatal error.
    flush_done: (Mutex<()>, Condvar),
    /// Keeps the log from being truncated while it is synced.
    flush_lock: Mutex<()>,
    /// Held while the log is reset to a new start position, so that background threads create or
    /// delete no segment meanwhile.
    commit_log_reset_lock: ReentrantMutex<()>,
    flush_state_file: CommitLogFlushStateFile,
    /// The end of the data that an earlier broker process wrote to the log since the machine last
    /// booted. Any of that data that is still unsynced must be written again before it is synced.
    /// [`crate::recovery::flush_mark`] explains why.
    previous_run_end_phy_offset: AtomicU64,
    arrival_listeners: RwLock<Vec<MessageArrivalListener>>,
    watermark_listeners: RwLock<Vec<WatermarkListener>>,
    pub(crate) segment_deletion_predicate: OnceLock<LogDeletionGuard>,
    fatal_error_reason: Mutex<Option<String>>,
    has_fatal_error: AtomicBool,
    /// Why writes are paused. Meaningful only while [`Self::are_writes_paused`] is set.
    pub(crate) pause_reason: Mutex<NotWritableReason>,
    /// Set if the disk usage exceeds its limit, or if a write failed and will be repeated. If a
    /// failed write caused the pause, only a successful write ends the pause.
    pub(crate) are_writes_paused: AtomicBool,
    /// Set if background work has failed because the disk was full or reported an error. The next
    /// successful round of the dispatch thread clears the flag.
    pub(crate) is_background_write_failing: AtomicBool,
    /// The step at which the log has stalled, if any; see [`MessageStore::set_stall`].
    stall: Mutex<Option<LogStall>>,
    /// Whether [`stall`](field@Self::stall) is set. Appends check this flag without taking a lock.
    is_stalled: AtomicBool,
    descriptor_shortage_logger: ReadErrorLogger,
    disk_usage_error_logger: ReadErrorLogger,
    /// Set if a write to the log has failed and was postponed. The cleanup thread retries the write
    /// when it next wakes.
    pub(crate) is_write_postponed: AtomicBool,
    /// Only segments that end before this position may be deleted. In a Raft log, the position is
    /// the end of an entry that can no longer be truncated. In any other log, the value is
    /// `u64::MAX`.
    pub(crate) deletable_below_phy_offset: AtomicU64,
    closed: AtomicBool,
    pub(crate) is_manual_cleanup_requested: AtomicBool,
    /// True if the queues and the index may still point into segments that retention has deleted.
    is_expiry_pending: AtomicBool,
    since_last_cleanup: Mutex<Option<Stopwatch>>,
    pub(crate) clock_step_detector: Mutex<ClockStepDetector>,
    /// The end position of the log and the monotonic time, both taken at this broker's last
    /// promotion. A promotion is the moment when the broker begins to accept messages as a master.
    /// The deletion of a topic is treated like a promotion; see [`Self::record_topic_deletion`].
    pub(crate) last_promotion: Mutex<Option<(u64, Duration)>>,
    lost_tail: crate::recovery::lost_tail::LostTailMarker,
    since_last_flush: Mutex<Stopwatch>,
    pub(crate) cold_read_buffers: ColdReadBufferPool,
    pub(crate) filter_throttle: FilterThrottle,
    index_rebuilds: rebuild::IndexRebuilds,
    skipped_records: skipped::SkippedRecords,
    pub(crate) counters: StoreCounters,
    pub(crate) usable_ram_bytes: u64,
    boot_timestamp: i64,
    recovery_scanned_record_count: u64,
    last_shutdown: LastShutdown,
    was_log_replaced: bool,
    has_lost_synced_records: bool,
    /// See [`MessageStore::truncation_count`].
    truncation_count: AtomicU64,
    checkpoint: Mutex<CheckpointWriter>,
    signals: Arc<StoreThreadSignals>,
    threads: Mutex<Vec<JoinHandle>>,
    store_dir_lock: Mutex<Option<StoreDirLock>>,
}

/// State that is protected by [`MessageStore::checkpoint`].
struct CheckpointWriter {
    files: StoreCheckpointFiles,
    recovery_checkpoint: CrashRecoveryCheckpoint,
    since_last_sync: Stopwatch,
    /// Whether the table of queues is missing or leaves out a topic. A sync is then due at once.
    is_queue_table_incomplete: bool,
    /// A topic whose queues the saved checkpoint does not expect to exist.
    excluded_topic: Option<String>,
    /// The log position of the newest record that the index contained when the index was last
    /// written.
    index_written_phy_offset: Option<u64>,
    dispatch_synced_phy_offset: u64,
}

impl MessageStore {
    /// Opens a store. This locks the store's directory, checks that the kind of store is supported,
    /// recovers the content and starts the background threads.
    ///
    /// # Errors
    ///
    /// If the store is locked, unsupported, damaged or misconfigured, or on an I/O error.
    pub fn open(
        config: StoreConfig,
        clock: Arc<dyn Clock>,
    ) -> Result<Arc<MessageStore>, StoreError> {
        Self::open_with_disk(config, clock, Arc::new(RealDisk))
    }

    /// Like [`MessageStore::open`], but lets tests replace the file operations.
    ///
    /// # Errors
    ///
    /// If the store is locked, unsupported, damaged or misconfigured, or on an I/O error.
    pub fn open_with_disk(
        config: StoreConfig,
        clock: Arc<dyn Clock>,
        disk: Arc<dyn Disk>,
    ) -> Result<Arc<MessageStore>, StoreError> {
        let disk = Arc::new(MonitoredDisk::new(disk));
        let components =
            RecoveredStoreComponents::open(&config, &clock, &(Arc::clone(&disk) as _))?;
        let store = Arc::new(Self::from_components(components, config, clock, disk));

        store.load_skipped_ranges()?;
        store.check_disk();
        if store.config.spawns_background_threads {
            store.start_threads()?;
        }
        store.flush_requested.request(&store.signals.flush);
        Ok(store)
    }

    /// Returns the disk of this store. The broker accesses its other files in the store's directory
    /// through the same disk.
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// Builds a store that continues at the end of the recovered log. Starts no thread.
    fn from_components(
        components: RecoveredStoreComponents,
        config: StoreConfig,
        clock: Arc<dyn Clock>,
        disk: Arc<MonitoredDisk>,
    ) -> Self {
        let RecoveredStoreComponents {
            store_dir_lock,
            log,
            raft_frame_index,
            queues,
            index,
            checkpoint_files,
            checkpoint,
            flush_state_file,
            recovery_result,
            last_shutdown,
            lost_tail,
            flushed_offset,
            previous_run_end_phy_offset,
        } = components;

        let log_end = recovery_result.end_phy_offset;
        let confirm_offset = recovery_result.confirm_offset;

        // In the positions below, `u64::MAX` stands for "none" or "no limit".
        let last_record_phy_offset = recovery_result.last_record_phy_offset.unwrap_or(u64::MAX);
        let last_store_timestamp = recovery_result.last_store_timestamp.unwrap_or(0);
        let is_raft_log = raft_frame_index.is_some();
        let usable_ram_bytes = crate::fs::platform::memory_bytes(config.process_memory_limit_bytes);

        // The ring buffer of the tail cache must hold several messages of the maximum size, even if
        // `tail_cache_bytes` is smaller.
        let tail_cache_bytes = config
            .tail_cache_bytes
            .max(4 * (config.max_message_size + record::RECORD_OVERHEAD) + CHUNK);
        let (tail_cache, tail_cache_writer) = CommitLogTailCache::new(tail_cache_bytes, log_end);
        let segment_end_phy_offset = log_end - log_end % log.segment_size() + log.segment_size();

        let boot_timestamp = clock.now_ms();

        // The dispatch thread updates this checkpoint and saves it periodically. `queue_count`,
        // `last_indexed_phy_offset` and the two fingerprints are placeholders, which that thread
        // fills in before saving.
        let recovery_checkpoint = CrashRecoveryCheckpoint {
            apache_checkpoint: checkpoint,
            os_boot_id: boot_id(),
            // `u64::MAX` differs from every real position. So the dispatch thread sees a change in
            // its first round, and saves the checkpoint.
            dispatched_phy_offset: u64::MAX,
            dispatch_synced_phy_offset: recovery_result.dispatch_synced_phy_offset,
            last_record_phy_offset,
            queue_count: 0,
            last_indexed_phy_offset: u64::MAX,
            queue_table_end_phy_offset: recovery_result.queue_table_end_phy_offset,
            last_record_fingerprint: 0,
            synced_file_fingerprint: 0,
        };

        Self {
            append_state: Mutex::new(CommitLogAppendState {
                tail_cache_writer,
                segment_end_phy_offset,
                messages_to_dispatch: Vec::new(),
                last_store_timestamp,
                accepts_appends_only_as_leader: is_raft_log,
                leader_term: None,
                raft_frame_buffer: Vec::new(),
            }),
            queue_under_compaction: Mutex::default(),
            writer: CombiningLock::new(CommitLogWriterState {
                dispatch_batch: Vec::new(),
                messages_awaiting_confirm: VecDeque::new(),
                last_record_phy_offset,
            }),

            // Positions in the log.
            appended_offset: AtomicU64::new(log_end),
            written_offset: AtomicU64::new(log_end),
            flushed_offset: AtomicU64::new(flushed_offset),
            confirm_offset: AtomicU64::new(confirm_offset),
            is_confirm_set_by_replication: AtomicBool::new(is_raft_log),
            requested_confirm_offset: AtomicU64::new(confirm_offset),
            last_dispatch_limit_phy_offset: AtomicU64::new(0),

            // A store with a Raft log starts as a follower. A follower dispatches records by
            // reading them back from its log, from this position on. Other stores start with
            // `u64::MAX`, which means that nothing is read back.
            reput_from_offset: AtomicU64::new(if is_raft_log {
                confirm_offset
            } else {
                u64::MAX
            }),
            last_written_store_timestamp: AtomicI64::new(last_store_timestamp),
            last_flushed_store_timestamp: AtomicI64::new(0),

            // Preparing and syncing the log's files.
            ongoing_write_end_phy_offset: AtomicU64::new(log_end),
            zero_fill_start_phy_offset: AtomicU64::new(u64::MAX),
            zero_fill_lock: Mutex::new(()),
            preallocated_offset: AtomicU64::new(log_end),
            flush_requested: CoalescingWakeupFlag::new(),
            flush_done: (Mutex::new(()), Condvar::new()),
            flush_lock: Mutex::new(()),
            commit_log_reset_lock: ReentrantMutex::new(()),
            flush_state_file,
            previous_run_end_phy_offset: AtomicU64::new(previous_run_end_phy_offset),

            // Callbacks.
            arrival_listeners: RwLock::new(Vec::new()),
            watermark_listeners: RwLock::new(Vec::new()),
            segment_deletion_predicate: OnceLock::new(),
            frame_append_hook: OnceLock::new(),

            // Failures.
            fatal_error_reason: Mutex::new(None),
            has_fatal_error: AtomicBool::new(false),
            pause_reason: Mutex::new(NotWritableReason::DiskFull(String::new())),
            are_writes_paused: AtomicBool::new(false),
            is_background_write_failing: AtomicBool::new(false),
            stall: Mutex::new(None),
            is_stalled: AtomicBool::new(false),
            descriptor_shortage_logger: ReadErrorLogger::default(),
            disk_usage_error_logger: ReadErrorLogger::default(),
            is_write_postponed: AtomicBool::new(false),

            // Retention. In a Raft log, no segment may be deleted until its entries are known to be
            // final. Other logs have no such limit.
            deletable_below_phy_offset: AtomicU64::new(if is_raft_log { 0 } else { u64::MAX }),
            is_manual_cleanup_requested: AtomicBool::new(false),
            is_expiry_pending: AtomicBool::new(false),
            since_last_cleanup: Mutex::new(None),
            clock_step_detector: Mutex::default(),

            closed: AtomicBool::new(false),
            last_promotion: Mutex::default(),
            lost_tail,
            since_last_flush: Mutex::new(Stopwatch::start()),
            cold_read_buffers: ColdReadBufferPool::default(),
            filter_throttle: FilterThrottle::default(),
            index_rebuilds: rebuild::IndexRebuilds::default(),
            skipped_records: skipped::SkippedRecords::default(),
            counters: StoreCounters::default(),
            usable_ram_bytes,
            boot_timestamp,
            recovery_scanned_record_count: recovery_result.scanned_record_count,
            was_log_replaced: recovery_result.was_log_replaced,
            has_lost_synced_records: recovery_result.has_lost_synced_records,
            last_shutdown,
            truncation_count: AtomicU64::new(0),
            checkpoint: Mutex::new(CheckpointWriter {
                files: checkpoint_files,
                recovery_checkpoint,
                since_last_sync: Stopwatch::start(),
                is_queue_table_incomplete: !recovery_result.was_recovery_checkpoint_valid
                    && log_end > 0,
                excluded_topic: None,
                index_written_phy_offset: None,
                dispatch_synced_phy_offset: recovery_result.dispatch_synced_phy_offset,
            }),
            signals: Arc::new(StoreThreadSignals::default()),
            threads: Mutex::new(Vec::new()),
            store_dir_lock: Mutex::new(Some(store_dir_lock)),
            dynamic_config: DynamicStoreConfig::new(&config),

            config,
            clock,
            disk: Arc::clone(&disk) as _,
            monitored_disk: disk,
            log,
            raft_frame_index,
            queues,
            index,
            tail_cache,
        }
    }

    /// Starts the store's six background threads.
    ///
    /// The arguments of `spawn_thread` are the thread's name, the signal that wakes the thread, the
    /// longest time that the thread sleeps, and the function that it runs after each wakeup.
    fn start_threads(self: &Arc<Self>) -> Result<(), StoreError> {
        let flush_interval = self.config.flush_interval.max(Duration::from_millis(1));

        self.spawn_thread(
            "store-write",
            |signals| &signals.write,
            Duration::from_secs(1),
            |store| {
                let unlimited_rounds = usize::MAX;
                store.drive_rounds(unlimited_rounds);
            },
        )?;

        self.spawn_thread(
            "store-flush",
            |signals| &signals.flush,
            flush_interval,
            MessageStore::flush_round,
        )?;

        self.spawn_thread(
            "store-dispatch",
            |signals| &signals.dispatch,
            OFFSETS_INTERVAL,
            MessageStore::dispatch_round,
        )?;

        self.spawn_thread(
            "store-prepare",
            |signals| &signals.preallocate,
            Duration::from_secs(1),
            MessageStore::preallocate_log_space,
        )?;

        self.spawn_thread(
            "store-clean",
            |signals| &signals.clean,
            self.config
                .clean_resource_interval
                .min(Duration::from_secs(1)),
            MessageStore::clean_round,
        )?;

        self.spawn_thread(
            "store-rebuild",
            |signals| &signals.rebuild,
            Duration::from_secs(1),
            MessageStore::rebuild_round,
        )
    }

    /// Starts a background thread that calls `round` whenever `signal` is raised or `interval` has
    /// passed. Between rounds, the thread holds only a weak reference to the store. So a store that
    /// is dropped without `shutdown` stops as if the process had been killed.
    fn spawn_thread(
        self: &Arc<Self>,
        name: &str,
        signal: fn(&StoreThreadSignals) -> &WakeSignal,
        interval: Duration,
        round: fn(&MessageStore),
    ) -> Result<(), StoreError> {
        let weak_store = Arc::downgrade(self);
        let signals = self.signals.clone();
        let body = move || {
            while !signals.stop.load(Ordering::Acquire) {
                signal(&signals).wait(interval);
                let Some(store) = Weak::upgrade(&weak_store) else {
                    return;
                };
                if signals.stop.load(Ordering::Acquire) {
                    return;
                }
                round(&store);
            }
        };

        let handle = runtime::thread::spawn(name, body)
            .map_err(|e| StoreError::io("start a thread for", &self.config.root, e))?;
        self.threads.lock().push(handle);
        Ok(())
    }

    /// Returns the settings that the store was opened with. They do not reflect later dynamic
    /// changes.
    pub fn config(&self) -> &StoreConfig {
        &self.config
    }

    /// Returns a queue and creates it if needed. The first access after a start reads the queue's
    /// files.
    ///
    /// # Errors
    ///
    /// If the queue is invalid, cannot be loaded or exceeds the limit of light queues.
    pub fn queue(&self, topic: &str, queue_id: i32) -> Result<Arc<ConsumeQueue>, StoreError> {
        let limit = self.config.max_light_queues;
        if self.is_light_queue(topic)
            && self.light_queue_count() >= limit
            && self.queues.light_queue_index.info(topic).is_none()
        {
            return Err(StoreError::Invalid(format!(
                "{topic} would be a new light queue, and there are {limit} already (maxLmqConsumeQueueNum)"
            )));
        }

        self.debug_assert_may_load(topic, queue_id);
        self.queues.get(topic, queue_id)
    }

    /// Whether the queue is *cold*: it has files that have not been read since the store was
    /// opened. Any other method may block if it is called for a cold queue. A queue never becomes
    /// cold again.
    pub fn is_queue_cold(&self, topic: &str, queue_id: i32) -> bool {
        self.queues.is_cold(topic, queue_id)
    }

    /// In debug builds, checks that the task of a connection does not use a cold queue.
    #[inline]
    fn debug_assert_may_load(&self, topic: &str, queue_id: i32) {
        if cfg!(debug_assertions) && self.is_queue_cold(topic, queue_id) {
            runtime::blocking::debug_assert_may_block();
        }
    }

    /// Like [`MessageStore::try_find_queue`], but returns `None` if the queue cannot be loaded. Use
    /// this only for statistics, or for queues that are known to be loaded.
    pub fn find_queue(&self, topic: &str, queue_id: i32) -> Option<Arc<ConsumeQueue>> {
        self.try_find_queue(topic, queue_id).ok().flatten()
    }

    /// Returns the queue, or `None` if it does not exist or is damaged. The first access after a
    /// start reads the queue's files; once that has succeeded, no later access fails.
    ///
    /// # Errors
    ///
    /// If a file cannot be read now.
    #[inline]
    pub fn try_find_queue(
        &self,
        topic: &str,
        queue_id: i32,
    ) -> Result<Option<Arc<ConsumeQueue>>, ReadError> {
        self.debug_assert_may_load(topic, queue_id);
        match self.queues.find(topic, queue_id) {
            Ok(queue) => Ok(queue),
            Err(error) => self
                .report_failed_load(topic, queue_id, error)
                .map_or(Ok(None), Err),
        }
    }

    /// Logs why a queue could not be loaded. Returns the error for the caller if a retry may
    /// succeed, and `None` if the queue is damaged.
    #[cold]
    fn report_failed_load(
        &self,
        topic: &str,
        queue_id: i32,
        error: StoreError,
    ) -> Option<ReadError> {
        match error {
            StoreError::Io { source, .. } | StoreError::Sync { source, .. } => {
                Some(self.log.read_error_logger.of_queue(topic, queue_id, source))
            }
            StoreError::Read(error) => Some(error),
            error => {
                tracing::error!(topic, queue_id, %error, "a consume queue is damaged");
                None
            }
        }
    }

    /// Loads all queues of these topics from their files, so that the offsets that the queues
    /// report can be trusted.
    ///
    /// # Errors
    ///
    /// If a file cannot be read now. The other queues are still loaded.
    pub fn load_queues(
        &self,
        topics: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Result<(), ReadError> {
        let mut result = Ok(());
        for topic in topics {
            for queue_id in self.queues_of(topic.as_ref()) {
                result = result.and(self.try_find_queue(topic.as_ref(), queue_id).map(drop));
            }
        }
        result
    }

    /// The offset that the queue's next record will get, or 0 if the queue does not exist. Returns
    /// `None` if the queue's files would have to be read to find that offset. If another thread is
    /// reading them, waits for that thread.
    pub fn cached_end_offset(&self, topic: &str, queue_id: i32) -> Option<i64> {
        self.debug_assert_may_load(topic, queue_id);
        self.queues.cached_end_offset(topic, queue_id)
    }

    /// Sets the listener that is called when a queue's files are read for the first time. Only the
    /// first call has an effect.
    pub fn on_queue_loaded(&self, listener: ConsumeQueueLoadListener) {
        let _ = self.queues.on_load.set(listener);
    }

    /// All topics with the ids of their queues, without light queues.
    pub fn queues(&self) -> BTreeMap<String, Vec<i32>> {
        self.queues.names()
    }

    /// The topics that have queues, except for light queues and the topics for which `is_excluded`
    /// returns true.
    pub fn topics_except(&self, is_excluded: impl Fn(&str) -> bool) -> Vec<String> {
        self.queues.topics_except(is_excluded)
    }

    /// The ids of a topic's queues; empty for an unknown topic.
    pub fn queues_of(&self, topic: &str) -> Vec<i32> {
        self.queues.queues_of(topic)
    }

    /// End position of the log, including bytes that are still only in memory.
    pub fn appended_offset(&self) -> u64 {
        self.appended_offset.load(Ordering::Acquire)
    }

    /// Position up to which the log is written to its files, though not necessarily synced.
    pub fn written_offset(&self) -> u64 {
        self.written_offset.load(Ordering::Acquire)
    }

    /// Position up to which the log is synced to disk.
    pub fn flushed_offset(&self) -> u64 {
        self.flushed_offset.load(Ordering::Acquire)
    }

    /// Position up to which records are visible to consumers.
    pub fn confirm_offset(&self) -> u64 {
        self.confirm_offset.load(Ordering::Acquire)
    }

    /// Position of the oldest byte that the log still has.
    pub fn min_phy_offset(&self) -> u64 {
        self.log.min_offset()
    }

    /// Returns a snapshot of the log's watermarks. The values are in the order that
    /// `CommitLogWatermarks` documents, unless the log is truncated or reset during the call.
    pub fn watermarks(&self) -> CommitLogWatermarks {
        // Read the lowest position first. The positions only rise, so a position that is read later
        // cannot be lower, and the result has the order that `CommitLogWatermarks` documents.
        let confirm = self.confirm_offset();
        let flushed = self.flushed_offset();
        let written = self.written_offset();
        let appended = self.appended_offset();
        CommitLogWatermarks {
            appended,
            written,
            flushed,
            confirm,
            has_store_failed: self.has_fatal_error.load(Ordering::Acquire),
        }
    }

    /// In debug builds, checks that the watermarks have the order that [`CommitLogWatermarks`]
    /// documents. The log must not be truncated during the call, because truncation moves the
    /// watermarks back.
    fn debug_check_watermarks(&self) {
        if cfg!(debug_assertions) {
            self.check_invariants();
        }
    }

    /// Panics if the watermarks do not have the order that [`CommitLogWatermarks`] documents.
    pub fn check_invariants(&self) {
        let watermarks = self.watermarks();
        assert!(watermarks.appended >= watermarks.written, "{watermarks:?}");
        assert!(watermarks.written >= watermarks.flushed, "{watermarks:?}");
        assert!(watermarks.written >= watermarks.confirm, "{watermarks:?}");
    }

    /// Sets whether the confirm offset follows the written offset or is advanced by
    /// `advance_confirm`. In both modes, the confirm offset continues from its current position.
    pub fn set_confirm(&self, mode: ConfirmMode) {
        self.requested_confirm_offset
            .store(self.confirm_offset(), Ordering::Release);
        self.is_confirm_set_by_replication
            .store(mode == ConfirmMode::External, Ordering::Release);
    }

    /// Makes records that end at or below `offset` visible as soon as they are written. The call
    /// has no effect if `offset` is lower than in an earlier call.
    pub fn advance_confirm(&self, offset: u64) {
        self.requested_confirm_offset
            .fetch_max(offset, Ordering::AcqRel);
        self.drive();
    }

    /// Adds a listener that is called whenever a watermark rises or the store fails. The listener
    /// may run on any thread and must return quickly.
    pub fn on_watermark(&self, listener: WatermarkListener) {
        self.watermark_listeners.write().push(listener);
    }

    /// Adds a listener that is called with each batch of records that has become visible to
    /// consumers. These listeners run before the watermark listeners.
    pub fn on_arrival(&self, listener: MessageArrivalListener) {
        self.arrival_listeners.write().push(listener);
    }

    /// Sets the guard that decides whether a file of the log may be deleted. The guard can be set
    /// only once. If the guard refuses a deletion, the file is kept even if the disk is full.
    pub fn set_deletion_guard(&self, guard: LogDeletionGuard) {
        let _ = self.segment_deletion_predicate.set(guard);
    }

    fn notify_watermarks(&self) {
        let watermarks = self.watermarks();
        for listener in self.watermark_listeners.read().iter() {
            listener(watermarks);
        }
    }

    /// Waits until the log is synced up to `position`. Returns false if the store fails or the
    /// timeout expires.
    pub fn wait_flushed(&self, position: u64, timeout: Duration) -> bool {
        runtime::blocking::debug_assert_may_block();
        let is_done = || {
            if self.flushed_offset() >= position || self.has_fatal_error.load(Ordering::Acquire) {
                return true;
            }
            // Request a sync again on each iteration. A sync covers only what is already written,
            // and another thread may still be writing the data that we wait for.
            self.flush_requested.request(&self.signals.flush);
            false
        };

        let (mutex, condvar) = &self.flush_done;
        self.clock.wait(&is_done, &mut || {
            let deadline = runtime::time::now() + timeout;
            let mut guard = mutex.lock();
            while !is_done() && runtime::time::now() < deadline {
                let next_request_time = runtime::time::now() + FLUSH_REQUEST_INTERVAL;
                condvar.wait_until(&mut guard, deadline.min(next_request_time));
            }
        });
        self.flushed_offset() >= position
    }

    /// Refuses all writes until the broker is restarted.
    pub fn poison(&self, reason: String) {
        self.flush_state_file.record_failure();
        {
            let mut first_reason = self.fatal_error_reason.lock();
            if first_reason.is_none() {
                tracing::error!(
                    reason,
                    "the store failed and accepts no writes until the broker is restarted"
                );
                *first_reason = Some(reason);
            }
        }
        self.has_fatal_error.store(true, Ordering::Release);

        self.wake_flush_waiters();
        self.notify_watermarks();
    }

    /// Wakes the threads in [`Self::wait_flushed`].
    fn wake_flush_waiters(&self) {
        let (mutex, condvar) = &self.flush_done;
        let _guard = mutex.lock();
        condvar.notify_all();
    }

    /// Refuses writes until [`Self::check_disk`] finds that `reason` no longer applies.
    fn pause_writes(&self, reason: NotWritableReason) {
        *self.pause_reason.lock() = reason;
        self.are_writes_paused.store(true, Ordering::Release);
    }

    /// Refuses writes because of `error`, which is a full disk or a device error. Logs the error,
    /// unless writes are already paused.
    fn pause_writes_after(&self, error: &StoreError) {
        let reason = if error.is_disk_full() {
            NotWritableReason::DiskFull(error_chain(error))
        } else {
            NotWritableReason::DeviceError(error_chain(error))
        };
        if !self.are_writes_paused.load(Ordering::Acquire) {
            tracing::error!(%reason, "writes are refused until the disk accepts them again");
        }
        self.pause_writes(reason);
    }

    /// Returns why the store has failed, or `None` if it has not. A failed store accepts no writes
    /// until the broker is restarted.
    pub fn poisoned(&self) -> Option<String> {
        self.fatal_error_reason.lock().clone()
    }

    /// Checks whether the store accepts new messages.
    ///
    /// # Errors
    ///
    /// If the store is shut down or has failed, if it lacks disk space or file descriptors, or if
    /// its disk hangs or reports errors.
    pub fn writable(&self) -> Result<(), NotWritableReason> {
        if self.closed.load(Ordering::Acquire) {
            return Err(NotWritableReason::Shutdown);
        }
        if self.has_fatal_error.load(Ordering::Acquire) {
            return Err(NotWritableReason::Poisoned(
                self.poisoned().unwrap_or_default(),
            ));
        }
        if let Some(stall) = self.stall() {
            return Err(NotWritableReason::Stalled(stall));
        }
        if self.are_writes_paused.load(Ordering::Acquire) {
            return Err(self.pause_reason.lock().clone());
        }
        Ok(())
    }

    /// Calls `read`. If `read` fails because no file descriptor was free to open a queue's file,
    /// this function sleeps briefly and calls `read` again. The store counts descriptor shortages
    /// itself, so this works even if the error from `read` does not show the cause.
    ///
    /// # Errors
    ///
    /// Returns the error from `read` if an attempt fails while there is no descriptor shortage.
    pub fn read_despite_descriptor_shortage<T, E>(
        &self,
        mut read: impl FnMut() -> Result<T, E>,
    ) -> Result<T, E> {
        let shortages = || self.queues.descriptor_shortages.load(Ordering::Relaxed);
        loop {
            let earlier_shortages = shortages();
            let result = read();
            if result.is_ok() || shortages() == earlier_shortages {
                return result;
            }
            runtime::thread::sleep(runtime::descriptors::RETRY_INTERVAL);
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Blocks or unblocks appends to the existing queues of a topic. A topic is blocked while it is
    /// being deleted, so that it gets no further record. If the topic is created again, its new
    /// queues are not blocked.
    pub fn set_topic_blocked(&self, topic: &str, is_blocked: bool) {
        self.queues.set_topic_blocked(topic, is_blocked);
    }

    /// Deletes the queues of a topic and of its lite topics. The topic's records stay in the log
    /// until retention deletes them.
    ///
    /// # Errors
    ///
    /// If the checkpoint cannot be saved or the files cannot be removed.
    pub fn delete_topic(&self, topic: &str) -> Result<(), StoreError> {
        self.delete_light_queues(topic, u64::MAX)?;
        self.save_offsets(false)?;

        let has_queues = |_: &CheckpointWriter| !self.queues.queues_of(topic).is_empty();
        let _checkpoint = self.lock_checkpoint_without_topic(topic, has_queues)?;
        self.record_topic_deletion();
        self.queues.delete_topic(topic)
    }

    /// Like [`Self::set_queue_end`], but avoids reading the queue's files, because reading them
    /// would slow down every start. If the queue has not been loaded since the start, its files are
    /// assumed to be correct. In that case, `end` takes effect only if the queue turns out to be
    /// empty when it is loaded.
    ///
    /// # Errors
    ///
    /// As [`Self::set_queue_end`].
    pub fn set_queue_end_lazily(
        &self,
        topic: &str,
        queue_id: i32,
        position: u64,
        end: i64,
    ) -> Result<(), StoreError> {
        if self.cached_end_offset(topic, queue_id) == Some(end)
            || self.queues.set_end_if_empty(topic, queue_id, end)
        {
            return Ok(());
        }
        self.set_queue_end(topic, queue_id, position, end)
    }

    /// Corrects the end of a local queue. The caller knows, for example from another store, that
    /// the queue ended at the queue offset `end` when the log ended at the log position `position`.
    ///
    /// The local queue is emptied and restarted at `end` in two cases:
    ///
    /// - The local queue ends after `end`. Its entries then belong to a topic that was deleted.
    /// - The local queue is empty and ends before `end`. It has then missed messages that have
    ///   since expired.
    ///
    /// In all other cases, the local queue is left unchanged. It is also left unchanged if it has a
    /// record at or after `position`, or a record that waits for dispatch, because such a record
    /// already determines the queue's offsets.
    ///
    /// # Errors
    ///
    /// If the queue cannot be read, the checkpoint cannot be saved or files cannot be removed.
    pub fn set_queue_end(
        &self,
        topic: &str,
        queue_id: i32,
        position: u64,
        end: i64,
    ) -> Result<(), StoreError> {
        if self.is_light_queue(topic) {
            return self.set_light_queue_end(topic, end);
        }

        let queue = self.queue(topic, queue_id)?;
        if !self.queue_needs_restart(&queue, position, end)? {
            return Ok(());
        }

        // Restarting the queue removes its files. Callers restart the queues of a topic one after
        // another, and one checkpoint serves them all, because they have no record after `position`.
        let needs_checkpoint = |writer: &CheckpointWriter| {
            let is_excluded = writer.excluded_topic.as_deref() == Some(topic)
                && position <= writer.recovery_checkpoint.queue_table_end_phy_offset;
            queue.has_files() && !is_excluded
        };
        let checkpoint_writer = self.lock_checkpoint_without_topic(topic, needs_checkpoint)?;

        // Check again under the locks, because a record may have been appended meanwhile.
        let result = {
            let _writer = self.writer.lock();
            let _append = self.append_state.lock();
            match self.queue_needs_restart(&queue, position, end) {
                Ok(true) => self.queues.restart_queue(&queue, end),
                Ok(false) => Ok(()),
                Err(error) => Err(error),
            }
        };

        drop(checkpoint_writer);

        // An appending thread that finds the writer lock taken does not write its own records. It
        // relies on the lock's holder to do so. This thread held that lock above, so it now calls
        // `drive`, which writes any such records.
        self.drive();
        result
    }

    /// Whether [`Self::set_queue_end`] has to empty `queue` and restart it at `end`.
    fn queue_needs_restart(
        &self,
        queue: &ConsumeQueue,
        position: u64,
        end: i64,
    ) -> Result<bool, StoreError> {
        let max_offset = queue.max_offset();
        let is_too_long = max_offset > end;
        let is_short_and_empty = max_offset < end && queue.min_offset() == max_offset;
        if !is_too_long && !is_short_and_empty {
            return Ok(false);
        }

        let has_pending_appends = queue.end_offset() != max_offset;
        Ok(!has_pending_appends && !self.queues.has_record_from(queue, position)?)
    }

    /// Locks the checkpoint, so that the caller can remove queue files of `topic`. If `is_needed`,
    /// first saves a checkpoint and a table of queues that leave out this topic. Otherwise a
    /// recovery after a crash would treat the removed files as lost.
    fn lock_checkpoint_without_topic(
        &self,
        topic: &str,
        is_needed: impl FnOnce(&CheckpointWriter) -> bool,
    ) -> Result<MutexGuard<'_, CheckpointWriter>, StoreError> {
        let mut checkpoint = self.checkpoint.lock();
        if !is_needed(&checkpoint) {
            return Ok(checkpoint);
        }

        let force_sync = true;
        match self.write_checkpoint(&mut checkpoint, force_sync, Some(topic)) {
            Ok(()) => checkpoint.is_queue_table_incomplete = true,
            // Queues must be removable even if the disk is too full for a new table.
            Err(error) if error.is_retryable() => {
                self.save_checkpoint_without_queues(&mut checkpoint)?;
            }
            Err(error) => {
                // `poison` calls the store's listeners, which may shut the store down.
                drop(checkpoint);
                self.poison(error_chain(&error));
                return Err(error);
            }
        }
        checkpoint.excluded_topic = Some(topic.to_owned());
        Ok(checkpoint)
    }

    /// Saves a recovery checkpoint that expects no queue at all. This needs no disk space.
    fn save_checkpoint_without_queues(
        &self,
        checkpoint: &mut CheckpointWriter,
    ) -> Result<(), StoreError> {
        checkpoint.recovery_checkpoint.queue_count = 0;
        checkpoint.recovery_checkpoint.queue_table_end_phy_offset = self.confirm_offset();
        let path = self.config.root.join("offsets");
        checkpoint
            .files
            .write(&checkpoint.recovery_checkpoint)
            .map_err(|e| StoreError::io("write", path, e))?;
        self.remove_queue_table_until_sync(checkpoint)
    }

    /// Removes the table of queues. The next round of the dispatch thread saves a new one.
    fn remove_queue_table_until_sync(
        &self,
        checkpoint: &mut CheckpointWriter,
    ) -> Result<(), StoreError> {
        checkpoint.is_queue_table_incomplete = true;
        checkpoint.excluded_topic = None;
        remove_queue_table(&*self.disk, &self.config)
    }

    /// Reads the counters and asks the file system for the disk usage.
    pub fn stats(&self) -> StoreStats {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let log_usage = self.disk_usage(self.log.dir());
        let queues_usage = self.disk_usage(&self.config.root);
        let written = self.written_offset();

        StoreStats {
            commit_log_disk_ratio: log_usage.ratio(),
            consume_queue_disk_ratio: queues_usage.ratio(),
            disk_total_bytes: log_usage.total_bytes,
            disk_free_bytes: log_usage.free_bytes,
            dispatch_behind_bytes: written - self.confirm_offset().min(written),
            put_message_times: count(&self.counters.put_times),
            put_message_bytes: count(&self.counters.put_bytes),
            put_message_failed_times: count(&self.counters.put_failed),
            get_found_times: count(&self.counters.get_found),
            get_miss_times: count(&self.counters.get_miss),
            get_transferred_messages: count(&self.counters.get_transferred_messages),
            unflushed_bytes: written - self.flushed_offset().min(written),
            consume_queue_count: self.queues.count(),
            tail_cache_bytes: self.tail_cache.bytes(),
            boot_timestamp: self.boot_timestamp,
            recovery_scanned_record_count: self.recovery_scanned_record_count,
        }
    }

    fn flush_all_written(&self) {
        self.drive();
        while self.flushed_offset() < self.written_offset()
            && !self.has_fatal_error.load(Ordering::Acquire)
        {
            self.flush_to_disk();
        }
    }

    /// Writes and syncs everything, stops the threads and removes the file `abort`. Later writes
    /// are refused. A second call does nothing.
    pub fn shutdown(&self) {
        if self.closed.swap(true, Ordering::AcqRel) {
            return;
        }
        self.stop_threads();

        // Wait for a thread that is still writing.
        while self.has_work() {
            let mut writer = self.writer.lock();
            while self.write_round(&mut writer) {}
        }
        self.flush_all_written();

        if !self.has_fatal_error.load(Ordering::Acquire) {
            self.record_clean_shutdown();
        }
        *self.store_dir_lock.lock() = None;
    }

    /// Syncs the queues and the index, and saves the recovery offsets. If the whole log has been
    /// written, also marks the shutdown as clean.
    fn record_clean_shutdown(&self) {
        if let Err(error) = self.save_offsets(true) {
            tracing::error!(
                error = error_chain(&error),
                "the last offsets could not be saved"
            );
            self.background_failed(error);
            return;
        }

        if self.written_offset() == self.appended_offset() {
            self.flush_state_file.record_sync(self.flushed_offset());
            self.flush_state_file.sync_if_dirty();

            // The file `abort` marks an unclean stop. Once this file is removed, the next broker
            // that opens the store trusts all files in it. This also applies to Apache's Java
            // broker.
            if let Err(error) = self.disk.remove_file(&abort_file(&self.config)) {
                tracing::warn!(%error, "the abort file could not be removed");
            }
        }
    }

    fn stop_threads(&self) {
        self.signals.stop.store(true, Ordering::Release);
        self.stop_waiting_for_disk();
        for signal in [
            &self.signals.write,
            &self.signals.flush,
            &self.signals.dispatch,
            &self.signals.preallocate,
            &self.signals.clean,
            &self.signals.rebuild,
        ] {
            signal.raise();
        }

        for handle in std::mem::take(&mut *self.threads.lock()) {
            if !handle.is_current() {
                let _ = handle.join();
            }
        }
    }
}

impl Drop for MessageStore {
    /// If `shutdown` was not called, dropping the store leaves its files as `kill -9` would.
    fn drop(&mut self) {
        self.stop_threads();
    }
}

fn remove_queue_table(disk: &dyn Disk, config: &StoreConfig) -> Result<(), StoreError> {
    let table = config.root.join(QUEUE_TABLE);
    queue_table::remove(disk, &table).map_err(|e| StoreError::io("remove", table, e))
}

/// Returns the content of the file `abort`. The first line is the process id, as in upstream. The
/// second line is the machine's boot id.
fn abort_text(boot: Option<[u8; 16]>) -> String {
    let process = std::process::id();
    match boot {
        Some(boot) => format!("{process}\n{:032x}\n", u128::from_be_bytes(boot)),
        None => process.to_string(),
    }
}

/// Creates the file `abort` and syncs it before any message is accepted, so that a later power cut
/// does not look like a clean stop. If the disk is full, the file stays empty, and an empty file
/// makes the next start assume a power loss.
fn create_abort_file(
    config: &StoreConfig,
    boot: Option<[u8; 16]>,
    disk: &dyn Disk,
) -> io::Result<()> {
    let file = File::create(abort_file(config))?;
    match (&file).write_all(abort_text(boot).as_bytes()) {
        Err(e) if e.kind() == io::ErrorKind::StorageFull => file.set_len(0)?,
        other => other?,
    }
    disk.sync_data(&file)?;
    disk.sync_data(&File::open(&config.root)?)
}

/// Returns true if the file `abort` shows that the store's previous process was started after the
/// machine's last boot.
fn began_in_this_boot(config: &StoreConfig) -> bool {
    let text = fs::read_to_string(abort_file(config)).unwrap_or_default();
    text.lines()
        .nth(1)
        .and_then(|line| u128::from_str_radix(line, 16).ok())
        .is_some_and(|boot| is_same_boot(&boot.to_be_bytes()))
}

fn abort_file(config: &StoreConfig) -> PathBuf {
    config.root.join("abort")
}

/// Locks the store's directory against other brokers.
pub(crate) fn lock(root: &std::path::Path) -> Result<StoreDirLock, StoreError> {
    use rustix::fs::FlockOperation::NonBlockingLockExclusive;
    let path = root.join("lock");
    let mut file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .map_err(|e| StoreError::io("open", &path, e))?;

    // Take two kinds of lock. `flock` excludes a second store in the same process. `fcntl_lock`
    // excludes a Java broker, which uses `FileChannel.tryLock`.
    for result in [
        rustix::fs::flock(&file, NonBlockingLockExclusive),
        rustix::fs::fcntl_lock(&file, NonBlockingLockExclusive),
    ] {
        match result {
            Ok(()) => {}
            Err(rustix::io::Errno::WOULDBLOCK | rustix::io::Errno::ACCESS) => {
                return Err(StoreError::Locked(root.to_owned()));
            }
            Err(e) => return Err(StoreError::io("lock", path, e.into())),
        }
    }

    // Apache's broker also writes the word "lock" into this file.
    file.write_all(b"lock")
        .map_err(|e| StoreError::io("write", &path, e))?;
    Ok(StoreDirLock { files: vec![file] })
}

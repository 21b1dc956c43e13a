//! Configuration of the store. The field names follow upstream's configuration keys.

use std::path::PathBuf;
use std::time::Duration;

/// When the log is synced to disk; upstream's `flushDiskType`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlushDiskType {
    /// `SYNC_FLUSH`: the log is synced as soon as possible, because sends wait for the sync.
    SyncFlush,
    /// `ASYNC_FLUSH`: the log is synced periodically, in the background.
    AsyncFlush,
}

/// Settings for opening the Raft log of a dledger group. Each entry of that log is described by a
/// [`RaftFrameHeader`](crate::RaftFrameHeader).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RaftLogOpenState {
    /// The log position below which everything is known to be committed by the Raft group. Consume
    /// queues expose no message past this position until
    /// [`MessageStore::advance_confirm`](crate::MessageStore::advance_confirm) is called.
    pub committed_phy_offset: u64,
}

/// The settings of a store. The default file sizes are upstream's. An existing store keeps the
/// sizes of its files.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// `storePathRootDir`.
    pub root: PathBuf,
    /// `storePathCommitLog`. Default: `<root>/commitlog`.
    pub commit_log_path: Option<PathBuf>,
    /// If set, the log is a Raft log: each append is one frame, and consumers see only committed
    /// messages. Default: none.
    pub raft_log: Option<RaftLogOpenState>,
    /// `mappedFileSizeCommitLog`. Default: 1 GiB.
    pub segment_size: u64,
    /// `mappedFileSizeConsumeQueue` in bytes, rounded up to a multiple of 20. Default: 6,000,000.
    pub consume_queue_file_size: u64,
    /// When the log is synced to disk; upstream's `flushDiskType`.
    pub flush: FlushDiskType,
    /// `flushIntervalCommitLog`. Default: 500 ms.
    pub flush_interval: Duration,
    /// `flushCommitLogLeastPages` (4 KiB each). Default: 4.
    pub flush_least_pages: u32,
    /// `flushCommitLogThoroughInterval`. Default: 10 s.
    pub flush_thorough_interval: Duration,
    /// With ASYNC_FLUSH, a flush starts ahead of schedule when this many bytes are unflushed.
    /// Default: 16 MiB.
    pub early_flush_threshold_bytes: u64,
    /// Appends fail with [`PutError::Busy`](crate::PutError::Busy) when more than this many bytes
    /// are written but not flushed. Default: 256 MiB.
    pub max_unflushed_bytes: u64,
    /// Size of the buffer that keeps the end of the log in memory. The buffer occupies memory only
    /// when needed, and grows temporarily for an append that does not fit. Default: 32 MiB.
    pub tail_cache_bytes: usize,
    /// The memory limit of the process, in bytes. The page cache of the process's files counts
    /// towards this limit. Default: none, which means that only the machine's memory limits the
    /// process.
    pub process_memory_limit_bytes: Option<u64>,
    /// `maxMessageSize`: the maximum size of a message body. The whole record may be 64 KiB longer.
    /// Default: 4 MiB.
    pub max_message_size: usize,
    /// `maxHashSlotNum`. Default: 5,000,000.
    pub max_hash_slot_num: u32,
    /// `maxIndexNum`. Default: 20,000,000.
    pub max_index_num: u32,
    /// `messageIndexEnable`. Default: true.
    pub message_index_enable: bool,
    /// `fileReservedTime` in hours. Default: 72.
    pub file_reserved_hours: u64,
    /// `deleteWhen`: the hours of the day in which expired files are deleted. Default: 4.
    pub delete_when: Vec<u8>,
    /// `diskMaxUsedSpaceRatio` in per cent. Default: 75.
    pub disk_max_used_space_ratio: u8,
    /// `diskSpaceCleanForciblyRatio` in per cent. Default: 85.
    pub disk_space_clean_forcibly_ratio: u8,
    /// `diskSpaceWarningLevelRatio` in per cent. Default: 90.
    pub disk_space_warning_level_ratio: u8,
    /// `cleanFileForciblyEnable`. Default: true.
    pub clean_file_forcibly_enable: bool,
    /// `deleteFileBatchMax`. Default: 10.
    pub delete_file_batch_max: usize,
    /// `deleteCommitLogFilesInterval`: pause between two deletions. Default: 100 ms.
    pub delete_commit_log_files_interval: Duration,
    /// `cleanResourceInterval`. Default: 10 s.
    pub clean_resource_interval: Duration,
    /// `maxTransferBytesOnMessageInMemory`. Default: 256 KiB.
    pub max_transfer_bytes_in_memory: usize,
    /// `maxTransferCountOnMessageInMemory`. Default: 32.
    pub max_transfer_count_in_memory: u32,
    /// `maxTransferBytesOnMessageInDisk`. Default: 64 KiB.
    pub max_transfer_bytes_on_disk: usize,
    /// `maxTransferCountOnMessageInDisk`. Default: 8.
    pub max_transfer_count_on_disk: u32,
    /// `accessMessageInMemoryMaxRatio`: the newest part of the log is assumed to be in memory, and
    /// this is the size of that part, in per cent of the usable memory. The usable memory is the
    /// smaller of the machine's memory and [`Self::process_memory_limit_bytes`]. Default: 40.
    pub access_message_in_memory_max_ratio: u8,
    /// `dataReadAheadEnable`. Default: true.
    pub read_ahead: bool,
    /// If true, a read at an offset outside the queue returns a corrected offset, at which the
    /// consumer can continue. On a slave, the value comes from `offsetCheckInSlave`. Default: true.
    pub corrects_out_of_range_offsets: bool,
    /// `enableLmq` and `enableMultiDispatch`: if true, a record is also added to each light queue
    /// that is listed in its properties. Default: false.
    pub enable_lmq: bool,
    /// The maximum number of light queues: `maxLmqConsumeQueueNum`, if `enableLmqQuota` is set.
    /// Default: no limit.
    pub max_light_queues: usize,
    /// `messageDelayLevel`: the delay of each level in milliseconds, starting with level 1.
    /// Recovery uses these delays to calculate when delayed messages are due.
    pub delay_levels_ms: Vec<i64>,
    /// If false, the store starts no background threads. The store's owner must then do the
    /// background work by calling [`MessageStore::step`](crate::MessageStore::step), as simulations
    /// do. Default: true.
    pub spawns_background_threads: bool,
    /// If true, retention deletes nothing until
    /// [`MessageStore::set_deletion_guard`](crate::MessageStore::set_deletion_guard) is called.
    /// Default: false.
    pub requires_deletion_guard: bool,
    /// If true, a store whose whole log is missing opens as an empty store, because the log will be
    /// copied from another broker. Default: false.
    pub allows_missing_log: bool,
}

impl StoreConfig {
    /// The default settings for a store in `root` (`storePathRootDir`).
    pub fn new(root: impl Into<PathBuf>) -> Self {
        const SECOND_MS: i64 = 1_000;
        const MINUTE_MS: i64 = 60 * SECOND_MS;
        const HOUR_MS: i64 = 60 * MINUTE_MS;

        Self {
            root: root.into(),
            commit_log_path: None,
            raft_log: None,
            segment_size: 1 << 30,
            consume_queue_file_size: 6_000_000,
            flush: FlushDiskType::AsyncFlush,
            flush_interval: Duration::from_millis(500),
            flush_least_pages: 4,
            flush_thorough_interval: Duration::from_secs(10),
            early_flush_threshold_bytes: 16 << 20,
            max_unflushed_bytes: 256 << 20,
            tail_cache_bytes: 32 << 20,
            process_memory_limit_bytes: None,
            max_message_size: 4 << 20,
            max_hash_slot_num: 5_000_000,
            max_index_num: 20_000_000,
            message_index_enable: true,
            file_reserved_hours: 72,
            delete_when: vec![4], // 4 a.m.
            disk_max_used_space_ratio: 75,
            disk_space_clean_forcibly_ratio: 85,
            disk_space_warning_level_ratio: 90,
            clean_file_forcibly_enable: true,
            delete_file_batch_max: 10,
            delete_commit_log_files_interval: Duration::from_millis(100),
            clean_resource_interval: Duration::from_secs(10),
            max_transfer_bytes_in_memory: 256 << 10,
            max_transfer_count_in_memory: 32,
            max_transfer_bytes_on_disk: 64 << 10,
            max_transfer_count_on_disk: 8,
            access_message_in_memory_max_ratio: 40,
            read_ahead: true,
            corrects_out_of_range_offsets: true,
            enable_lmq: false,
            max_light_queues: usize::MAX,
            delay_levels_ms: vec![
                SECOND_MS,
                5 * SECOND_MS,
                10 * SECOND_MS,
                30 * SECOND_MS,
                MINUTE_MS,
                2 * MINUTE_MS,
                3 * MINUTE_MS,
                4 * MINUTE_MS,
                5 * MINUTE_MS,
                6 * MINUTE_MS,
                7 * MINUTE_MS,
                8 * MINUTE_MS,
                9 * MINUTE_MS,
                10 * MINUTE_MS,
                20 * MINUTE_MS,
                30 * MINUTE_MS,
                HOUR_MS,
                2 * HOUR_MS,
            ],
            spawns_background_threads: true,
            requires_deletion_guard: false,
            allows_missing_log: false,
        }
    }

    pub(crate) fn commit_log_dir(&self) -> PathBuf {
        self.commit_log_path
            .clone()
            .unwrap_or_else(|| self.root.join("commitlog"))
    }
}

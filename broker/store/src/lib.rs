//! The message store on disk, in Apache RocketMQ's own format: CommitLog, ConsumeQueue, IndexFile,
//! checkpoint.
//!
//! The crate uses no network and no async runtime. Functions block for long only if their
//! documentation says so, for example `open`, `get_message_cold` and `shutdown`. The background
//! threads belong to the [`MessageStore`].
//!
//! ```no_run
//! use std::sync::Arc;
//!
//! use store::{MessageStore, PutMessage, StoreConfig, SystemClock, TagsCode};
//!
//! let store = MessageStore::open(StoreConfig::new("store"), Arc::new(SystemClock))?;
//! let queue = store.queue("orders", 0)?;
//! let appended = store.append(&[PutMessage {
//!     queue: &queue,
//!     body: b"hello",
//!     // ...
//! #   flag: 0, sys_flag: 0, born_timestamp: 0, reconsume_times: 0,
//! #   born_host: "127.0.0.1:50000".parse()?, store_host: "127.0.0.1:10911".parse()?,
//! #   properties: b"", tags_code: TagsCode::Hash(0),
//! #   unique_key: "", keys: "",
//! }])?;
//! store.drive(); // Writes what was appended.
//! println!("stored at queue offset {}", appended.queue_offset);
//! store.shutdown();
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![warn(missing_docs, clippy::missing_errors_doc)]

mod clock;
mod commit_log;
mod config;
mod consume_queue;
mod error;
mod fs;
mod index;
mod java_dledger;
mod light_queue_map;
mod log_files;
mod put;
mod recovery;
mod store;
mod sync;
mod timer;

#[cfg(any(test, feature = "fuzz"))]
#[doc(hidden)]
pub mod fuzz;

pub use clock::{Clock, SystemClock};
pub use commit_log::corruption::{CorruptedRange, CorruptionListener, CorruptionReport};
pub use commit_log::frame::{FRAME_HEADER, RaftEntryId, RaftFrameAppendHook, RaftFrameHeader};
pub use commit_log::lmq::{LIGHT_QUEUE_PREFIX, STATE_TOPIC, is_light_queue, light_queues};
pub use commit_log::quarantine::create_log_copy;
pub use commit_log::repair::{LogCopy, RepairOutcome, RepairPlan};
pub use commit_log::verify::{CorruptedRecords, ReadAt, verify_log};
pub use config::{FlushDiskType, RaftLogOpenState, StoreConfig};
pub use consume_queue::light::LightQueueOffsetSummary;
pub use consume_queue::{ConsumeQueue, ConsumeQueueLoadListener};
pub use error::{LogStall, NotWritableReason, PutError, ReadError, StoreError, error_chain};
pub use fs::disk::{
    DirectoryUpdate, Disk, DiskUsage, FallocateMode, RealDisk, create_empty, open_existing,
    open_or_create, write_all_at,
};
pub use fs::platform::memory_bytes;
pub use fs::private_dir::ensure_private_dir;
pub use fs::slot_file::{DoubleBufferedFile, replace_file, sync_parent_dir};
pub use java_dledger::{JavaDLedgerPaths, JavaDLedgerStore};
pub use light_queue_map::LightQueueMap;
pub use log_files::{
    DurableCommitLogRange, RESTORED, ReadOnlyCommitLog, init_dledger_group, normalize_dledger_log,
    truncate_log,
};
pub use put::{
    AppendPriority, AppendResult, AppendedRecord, DispatchedMessage, PutMessage, TagsCode,
};
pub use recovery::checkpoint::{boot_id, is_same_boot};
pub use store::background::StoreBackgroundTaskKind;
pub use store::compaction::{CompactionScan, NewestKeyRecord};
pub use store::corruption::VerifyCursor;
pub use store::filter_budget::{COPIED_BYTES_PER_STEP, FilterCost, StepBudget};
pub use store::get::{
    GetMessageRequest, GetMessageResult, GetMessageStatus, MessageFilter, NonBlockingGetOutcome,
    PropertyFilter,
};
pub use store::light_queues::PendingLightQueueRemoval;
pub use store::stall::LogProgress;
pub use store::stopped_log::StoppedLog;
pub use store::{
    BoundaryType, CommitLogWatermarks, ConfirmMode, LastShutdown, LogDeletionGuard,
    MAX_UNDISPATCHED, MessageArrivalListener, MessageStore, QueryMessageResult, StoreStats,
    WatermarkListener,
};
pub use sync::waiters::CommitLogOffsetWaiters;
pub use timer::{
    ApacheTimerWheelFiles, PERIOD_MS as TIMER_PERIOD_MS, TIMER_DEL_UNIQKEY, TIMER_OUT_MS,
    TIMER_ROLL_TIMES, TIMER_ROLLED_FROM, TIMER_TOPIC, TimerCheckpoint, TimerClockRollbackHistory,
    TimerDeliveryProgress, TimerHandOver, TimerIndex, TimerIndexEntry, TimerIndexSummary,
    TimerProgressFiles, TimerRecordKind, synced_timer_progress, timer_dir,
};

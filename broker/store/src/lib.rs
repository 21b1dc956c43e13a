//! The message store on disk, in Apache RocketMQ's own format: CommitLog, ConsumeQueue, IndexFile, checkpoint.
//!
//! The crate uses no network and no async runtime. Only functions that say so block for long, for example `open`,
//! `get_message_cold` and `shutdown`. The background threads belong to the [`MessageStore`].

mod clock;
mod config;
mod dynamic_config;
mod error;
mod put;
mod store;

mod frame;
mod record;
mod ring;
#[cfg(test)]
mod ring_tests;
mod segment;

mod consume_queue;
mod index_file;

mod cold_read;
mod compaction;
mod get;
mod query;
mod timer;

mod checkpoint;
mod flush_mark;
mod format_check;
mod lmq;
mod log_files;
mod queue_table;
mod recovery;
mod retention;

mod disk;
mod platform;
mod slot_file;

mod combining_lock;
mod signal;
mod sync;
mod waiters;

#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;

pub use checkpoint::{boot_id, is_same_boot};
pub use clock::{Clock, SystemClock};
pub use compaction::{CompactionScan, NewestRecord};
pub use config::{FlushDiskType, RaftLogConfig, StoreConfig};
pub use consume_queue::{ConsumeQueue, QueueLoadListener};
pub use disk::{Disk, DiskUsage, RealDisk};
pub use error::{NotWritableReason, PutError, StoreError};
pub use frame::{EntryId, FRAME_HEADER, FrameAppendHook, RaftFrame};
pub use get::{
    GetMessageOutcome, GetMessageRequest, GetMessageResult, GetMessageStatus, MessageFilter,
    PropertyFilter,
};
pub use lmq::{LIGHT_QUEUE_PREFIX, is_light_queue};
pub use log_files::{LogExtent, RESTORED, ReadOnlyCommitLog, init_dledger_group, truncate_log};
pub use platform::memory_bytes;
pub use put::{AppendPriority, AppendResult, AppendedRecord, MessageArrival, PutMessage, TagsCode};
pub use slot_file::{SlotFile, replace_file};
pub use store::{
    ArrivalListener, BoundaryType, ConfirmMode, DeletionGuard, LastShutdown, MessageStore,
    QueryMessageResult, StoreStats, WatermarkListener, Watermarks, error_chain,
};
pub use timer::{
    TIMER_DEL_UNIQKEY, TIMER_OUT_MS, TIMER_ROLL_TIMES, TIMER_ROLLED_FROM, TIMER_TOPIC,
    TimerCheckpoint, TimerHandOver, TimerIndex, TimerProgress, TimerProgressFiles, TimerRecordKind,
    TimerUnit, UpstreamTimerFiles, synced_timer_progress, timer_dir,
};
pub use waiters::WatermarkWaiters;

//! The message store on disk, in Apache RocketMQ's own format: CommitLog, ConsumeQueue, IndexFile, checkpoint.
//!
//! The crate uses no network and no async runtime. Only functions that say so block for long, for example `open`,
//! `get_message_cold` and `shutdown`. The background threads belong to the [`Store`].

mod clock;
mod config;
mod error;
mod live;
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

mod cold;
mod compaction;
mod get;
mod query;
mod timer;

mod checkpoint;
mod flush_mark;
mod kinds;
mod light;
mod log_files;
mod queue_table;
mod recovery;
mod retention;

mod disk;
mod platform;
mod slot_file;

mod handover;
mod signal;
mod sync;
mod waiters;

#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;

pub use checkpoint::{boot_id, is_same_boot};
pub use clock::{Clock, SystemClock};
pub use compaction::{NewestRecord, NewestRecords};
pub use config::{FlushDiskType, FrameConfig, StoreConfig};
pub use consume_queue::{ConsumeQueue, QueueListener};
pub use disk::{Disk, DiskUsage, RealDisk};
pub use error::{Error, NotWritable, PutError};
pub use frame::{EntryId, FRAME_HEADER, Frame, FrameStamp};
pub use get::{Filter, GetOutcome, GetRequest, GetResult, GetStatus, PropertyFilter};
pub use light::{LIGHT_QUEUE_PREFIX, is_light_queue};
pub use log_files::{LogExtent, LogFiles, RESTORED, begin_group, cut_log};
pub use platform::memory_bytes;
pub use put::{AppendPriority, Appended, AppendedRecord, Arrival, PutMessage, TagsCode};
pub use slot_file::{SlotFile, replace_file};
pub use store::{
    ArrivalListener, Boundary, Confirm, DeletionGuard, LastStop, QueryResult, RuntimeFigures,
    Store, WatermarkListener, Watermarks, chain,
};
pub use timer::{
    TIMER_DEL_UNIQKEY, TIMER_OUT_MS, TIMER_ROLL_TIMES, TIMER_ROLLED_FROM, TIMER_TOPIC,
    TimerCheckpoint, TimerHandOver, TimerIndex, TimerKind, TimerProgress, TimerProgressFiles,
    TimerUnit, UpstreamTimers, synced_timer_progress, timer_dir,
};
pub use waiters::Waiters;

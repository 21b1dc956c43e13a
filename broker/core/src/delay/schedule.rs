//! Delivers delayed messages: moves them from SCHEDULE_TOPIC_XXXX to their real topics when they
//! are due.
//!
//! Each delay level is a queue whose messages become due in order, so only the first message of
//! each level has to be checked. One thread sleeps until the next message is due, or until a
//! delayed message arrives. While messages are waiting, the thread also wakes once a second,
//! because the wall clock may be changed.
//!
//! Only a master, or a slave that acts for its master, delivers messages
//! ([`DueMessageDestination`]).
//!
//! Retention may have to delete a segment that still holds waiting messages. These messages cannot
//! be copied to the end of the log, because that would break the order of their level. They are
//! converted to timer messages instead.
//!
//! Each batch of delivered messages is appended together with the level's next queue offset
//! ([`crate::state_log`]). A new master continues from that offset. The offsets are also saved in
//! the file `config/delayOffset.json`. Apache's broker needs that file, and this broker uses it
//! when the offsets cannot be derived from the log. An offset is saved to the file only when the
//! messages delivered before that offset are on disk.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use protocol::body::{DataVersion, DelayOffsetSerializeWrapper};
use protocol::json;
use protocol::message::{MAX_PROPERTIES, MessageRecordView};
use runtime::sync::Mutex;
use store::{AppendPriority, Clock, DispatchedMessage, MessageStore, ReadError};

use super::delivery::{
    BATCH_MESSAGES, DueMessageDeliverer, DueMessageDeliveryError, DueMessageDestination, batch_len,
};
use super::timers::{TIMER_PROPERTY_BYTES, timer_slot};
use crate::config_file;
use crate::config_file::ConfigFileWriter;
use crate::metadata::offset::push_integer_map;
use crate::metadata::topic::SCHEDULE_TOPIC;
use crate::service::{CLOCK_CHECK_INTERVAL, NextStep, Service, ServiceWakeupSignal};
use crate::state_log::DelayProgress;

/// The tolerance for detecting that the clock was set back. A rollback is assumed if a message is
/// due later than `now + the level's delay + this tolerance`. The tolerance is needed because a
/// message may be slightly newer than the last clock reading.
const CLOCK_ROLLBACK_TOLERANCE_MS: i64 = 1_000;
/// How long shutdown or retention waits for delivered messages to be flushed. If the wait times
/// out, shutdown does not save the new delay offsets, and retention does not delete the segment.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// The polling interval while a *checkpoint* (a copy of the offsets that is about to be saved)
/// waits for the log to be flushed.
const CHECKPOINT_POLL_MS: i64 = 50;

/// The delays of the levels, beginning with level 1.
#[derive(Debug, Clone)]
pub struct DelayLevels(Vec<Duration>);

impl DelayLevels {
    pub fn new(levels: Vec<Duration>) -> Self {
        Self(levels)
    }

    pub fn max(&self) -> i32 {
        i32::try_from(self.0.len()).unwrap_or(i32::MAX)
    }

    /// The level of a message whose `DELAY` property is `delay`, or `None` if it is not delayed.
    pub fn level(&self, delay: i32) -> Option<i32> {
        (delay > 0 && !self.0.is_empty()).then(|| delay.min(self.max()))
    }

    /// The delay of a level in milliseconds. An unknown level counts as one second, as in upstream.
    pub fn delay_ms(&self, level: i32) -> i64 {
        let index = usize::try_from(level)
            .ok()
            .and_then(|level| level.checked_sub(1));
        let delay = index
            .and_then(|index| self.0.get(index))
            .copied()
            .unwrap_or(Duration::from_secs(1));
        millis(delay)
    }
}

fn millis(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}

/// The queue of a level in [`SCHEDULE_TOPIC`].
pub fn queue_of_level(level: i32) -> i32 {
    level - 1
}

type QueueOffsetsByDelayLevel = BTreeMap<i32, i64>;

/// The undelivered messages of a delay level.
pub struct DelayLevelBacklogStats {
    pub level: i32,
    /// The queue offset of the first undelivered message.
    pub next_queue_offset: i64,
    pub message_count: i64,
}

pub struct ScheduleMessageService {
    store: Arc<MessageStore>,
    clock: Arc<dyn Clock>,
    deliverer: DueMessageDeliverer,
    config_writer: Arc<ConfigFileWriter>,
    offset_file_path: PathBuf,
    persist_interval: Duration,
    levels: DelayLevels,
    /// `timerPrecisionMs`, or `None` if timer messages are disabled.
    timer_precision_ms: Option<i64>,
    /// Messages below this log position are converted to timer messages, so that retention can
    /// delete their segment.
    expiring_below_phy_offset: AtomicU64,
    progress: Mutex<LevelProgress>,
    signal: Arc<ServiceWakeupSignal>,
}

#[derive(Debug, Default)]
struct LevelProgress {
    /// The queue offset of each level's first undelivered message.
    offsets: QueueOffsetsByDelayLevel,
    /// For each level, the queue offset up to which deliveries are confirmed, and so visible to
    /// consumers. In a dledger group, later deliveries may still be lost.
    confirmed_offsets: QueueOffsetsByDelayLevel,
    /// Deliveries that are not visible yet, as `(end position in the log, level, queue offset)`.
    unconfirmed_deliveries: VecDeque<(u64, i32, i64)>,
    /// A counter that is incremented whenever `offsets` is replaced. A delivery that began in an
    /// earlier generation must not update the offsets.
    generation: u64,
    version: DataVersion,
    /// The log position at which the last delivered message ends.
    delivered_end_phy_offset: u64,
    /// Whether the delay offsets have changed since they were last copied to `pending_checkpoint`.
    dirty: bool,
    /// Whether the offsets came from the state log and have not been saved to the file yet.
    is_only_in_state_log: bool,
    /// The checkpoint that waits to be saved. It consists of a log position and the content of the
    /// offset file. The content is saved once the log is flushed up to that position.
    ///
    /// The content is captured in advance, because under steady traffic the newest delivery is
    /// never on disk yet. So the current offsets could never be saved.
    pending_checkpoint: Option<(u64, String)>,
}

struct ScheduleMessageWorker {
    schedule: Arc<ScheduleMessageService>,
    destination: DueMessageDestination,
    state: WorkerState,
}

impl Service for ScheduleMessageWorker {
    fn signal(&self) -> &Arc<ServiceWakeupSignal> {
        &self.schedule.signal
    }

    fn step(&mut self) -> NextStep {
        self.schedule.step(&mut self.state, &self.destination)
    }

    fn finish(&mut self) {
        self.schedule.persist();
    }
}

/// The state that the worker keeps between calls of [`ScheduleMessageService::step`].
#[derive(Debug, Default)]
struct WorkerState {
    /// For each level, the wall-clock period during which the worker skips the level. A level is
    /// skipped while its first message is not due, or during the back-off after a failure.
    idle_period_by_level: BTreeMap<i32, Range<i64>>,
    clock_rollbacks: BTreeMap<i32, DelayLevelClockRollback>,
    /// When the offsets are next copied for saving, on the monotonic clock.
    next_persist_at: Option<Duration>,
    /// The value of [`ScheduleMessageService::expiring_below_phy_offset`] in the previous step.
    expiring_below_phy_offset: u64,
}

/// The status of the first message that remains in a delay level.
#[derive(Debug, Clone, Copy)]
enum NextLevelMessage {
    /// The message is not due before this wall-clock time.
    DueAt(i64),
    /// The message has not been examined yet. It may be ready to be delivered, or to be converted
    /// to a timer message.
    MayBeReady,
    /// The level has no further message that is visible to readers.
    NotArrived,
}

/// A message that is about to leave its delay level. It will be either delivered or converted to a
/// timer message.
struct DelayedMessageRef {
    /// The message's log position and size.
    phy_offset_and_size: (u64, u32),
    /// The value of `TIMER_OUT_MS` if the message is to be converted to a timer message. `None` if
    /// the message is due and is to be delivered.
    timer_slot_ms: Option<i64>,
}

/// A clock rollback detected in a delay level.
///
/// If a message is due further in the future than its level's whole delay, the clock was set back
/// after the message was sent. The message's remaining wait is then unknown, but it is at most the
/// level's delay.
#[derive(Debug, Clone, Copy)]
struct DelayLevelClockRollback {
    /// The end of the level's queue when the rollback was detected. Messages from this queue offset
    /// on were sent after the rollback.
    end_queue_offset: i64,
    /// The latest time, on the monotonic clock, at which the messages before `end_queue_offset` are
    /// due.
    latest_due_at: Duration,
}

impl ScheduleMessageService {
    /// Creates the service, and loads each delay level's delivery offset from the file at `path`
    /// (`config/delayOffset.json`). If the file is missing, every level starts at its first
    /// message.
    pub fn load(
        path: PathBuf,
        levels: DelayLevels,
        store: Arc<MessageStore>,
        clock: Arc<dyn Clock>,
        deliverer: DueMessageDeliverer,
        config_writer: Arc<ConfigFileWriter>,
        persist_interval_ms: i64,
    ) -> Result<Self, config_file::ConfigFileError> {
        let saved_offsets: DelayOffsetSerializeWrapper =
            config_file::read(&path)?.unwrap_or_default();

        Ok(Self {
            deliverer,
            store,
            clock,
            config_writer,
            offset_file_path: path,
            persist_interval: Duration::from_millis(persist_interval_ms.unsigned_abs()),
            levels,
            timer_precision_ms: None,
            expiring_below_phy_offset: AtomicU64::new(0),
            progress: Mutex::new(LevelProgress {
                confirmed_offsets: saved_offsets.offset_table.clone(),
                offsets: saved_offsets.offset_table,
                version: saved_offsets.data_version.unwrap_or_default(),
                ..LevelProgress::default()
            }),
            signal: Arc::default(),
        })
    }

    /// Allows delayed messages to be converted to timer messages. `precision_ms` is the value of
    /// `timerPrecisionMs`. If it is `None`, nothing is converted, and a delayed message prevents
    /// the deletion of its segment until the message is due.
    pub fn with_timers(self, precision_ms: Option<i64>) -> Self {
        Self {
            timer_precision_ms: precision_ms,
            ..self
        }
    }

    /// Clamps each level's offset to the bounds of its queue.
    ///
    /// An offset can be out of bounds if the log was removed, truncated or replaced, or if the
    /// offsets came from another broker. Call this before a master accepts its first message;
    /// otherwise that message could be considered delivered.
    pub fn correct_offsets(&self) {
        let (offsets, generation) = {
            let progress = self.progress.lock();
            (progress.offsets.clone(), progress.generation)
        };

        for (level, offset) in offsets {
            let queue = self.store.find_queue(SCHEDULE_TOPIC, queue_of_level(level));
            let (min, end) = queue.map_or((0, 0), |queue| (queue.min_offset(), queue.end_offset()));
            self.clamp_offset(level, offset, (min, end), generation);
        }
    }

    /// Clamps `offset` to the queue bounds `min..=end`, and returns the offset at which delivery
    /// continues.
    fn clamp_offset(
        &self,
        level: i32,
        offset: i64,
        (min, end): (i64, i64),
        generation: u64,
    ) -> i64 {
        let corrected = offset.min(end).max(min);
        if corrected != offset {
            tracing::warn!(
                level,
                offset,
                corrected,
                "corrected the offset of a delay level, which was outside of its queue"
            );
            self.advance_offset(level, corrected, 0, generation);
        }
        corrected
    }

    /// Returns the background service that delivers due messages to `destination`. The service
    /// saves the offsets when it stops.
    pub fn service(self: &Arc<Self>, destination: DueMessageDestination) -> impl Service + use<> {
        ScheduleMessageWorker {
            schedule: Arc::clone(self),
            destination,
            state: WorkerState::default(),
        }
    }

    /// Waits until the delivered messages are flushed, then saves the offsets. Blocks.
    pub fn persist(&self) {
        let end = self.progress.lock().delivered_end_phy_offset;
        if self.store.flushed_offset() >= end || self.store.wait_flushed(end, FLUSH_TIMEOUT) {
            self.take_checkpoint();
            self.save_checkpoint_if_flushed();
        }
    }

    /// Wakes the delivery thread if `arrivals` contains a delayed message. Call this with each
    /// batch of new messages.
    pub fn on_messages_arrived(&self, arrivals: &[DispatchedMessage]) {
        if arrivals
            .iter()
            .any(|arrival| arrival.queue.topic() == SCHEDULE_TOPIC)
        {
            self.signal.wake();
        }
    }

    /// Whether retention may delete the log below `log_end`. That requires that all delayed
    /// messages below `log_end` have been delivered or converted to timer messages, and that the
    /// resulting records are flushed. Blocks while it waits for the flush.
    ///
    /// If some delayed messages still wait below `log_end`, returns false and asks the worker to
    /// convert them to timer messages. The conversion copies them to the end of the log.
    pub fn can_release(&self, log_end: u64) -> bool {
        let (confirmed_offsets, delivered_end) = {
            let mut progress = self.progress.lock();
            progress.confirm_up_to(self.store.confirm_offset());
            (
                progress.confirmed_offsets.clone(),
                progress.delivered_end_phy_offset,
            )
        };

        // Add up the sizes of the messages that still wait below `log_end`.
        let pending_bytes: Result<usize, ReadError> = (1..=self.levels.max())
            .map(|level| {
                let offset = confirmed_offsets.get(&level).copied().unwrap_or(0);
                self.pending_bytes(level, offset, log_end)
            })
            .sum();
        let Ok(pending_bytes) = pending_bytes else {
            // A queue cannot be read, so messages may still wait below `log_end`. Keep the log.
            return false;
        };
        if pending_bytes == 0 {
            return self.store.wait_flushed(delivered_end, FLUSH_TIMEOUT);
        }

        self.request_conversion_to_timers(log_end, pending_bytes);
        false
    }

    /// Asks the worker to convert the delayed messages below `log_end` to timer messages.
    ///
    /// `pending_bytes` is the total size of these messages. Does nothing unless the disk has room
    /// to copy all of them. Copying just some of them would free no segment, and would use up disk
    /// space that consumers need.
    fn request_conversion_to_timers(&self, log_end: u64, pending_bytes: usize) {
        let has_room = self
            .store
            .check_writable(AppendPriority::Essential, || pending_bytes)
            .is_ok();
        if has_room {
            self.expiring_below_phy_offset
                .store(log_end, Ordering::Relaxed);
            self.signal.wake();
        }
    }

    /// Returns the total size of a level's messages, starting at the queue offset `offset`. Only
    /// messages before the log position `log_end` are counted.
    fn pending_bytes(&self, level: i32, offset: i64, log_end: u64) -> Result<usize, ReadError> {
        let queue_id = queue_of_level(level);
        let mut offset = offset.max(self.store.min_offset(SCHEDULE_TOPIC, queue_id));
        let mut bytes = 0;

        loop {
            let store = &self.store;
            let mut entries =
                store.query_consume_queue(SCHEDULE_TOPIC, queue_id, offset, BATCH_MESSAGES)?;
            entries.retain(|(position, ..)| position.unsigned_abs() < log_end);
            if entries.is_empty() {
                return Ok(bytes);
            }

            let sizes = entries
                .iter()
                .map(|(_, size, _)| size.unsigned_abs() as usize);
            bytes += sizes.sum::<usize>();
            offset += entries.len() as i64;
        }
    }

    pub fn levels(&self) -> &DelayLevels {
        &self.levels
    }

    /// Encodes the offsets as the response to GET_ALL_DELAY_OFFSET (45). `delayOffset.json` has the
    /// same format.
    pub fn encode_for_slaves(&self) -> String {
        let mut progress = self.progress.lock();
        progress.confirm_up_to(self.store.confirm_offset());
        progress.encode()
    }

    /// Returns the queue offset up to which each delay level has been delivered.
    pub fn delivery_progress(&self) -> DelayProgress {
        DelayProgress::of_levels(self.progress.lock().offsets.clone())
    }

    /// Replaces the offsets with those from the state log.
    pub fn apply_logged(&self, offsets: &QueueOffsetsByDelayLevel) {
        let mut progress = self.progress.lock();
        if progress.offsets != *offsets || progress.confirmed_offsets != *offsets {
            progress.replace(offsets.clone());
            progress.is_only_in_state_log = true;
        }
    }

    /// Saves the offsets to their file if [`Self::apply_logged`] has changed them.
    pub fn persist_logged(&self) {
        let mut progress = self.progress.lock();
        if std::mem::take(&mut progress.is_only_in_state_log) {
            self.config_writer
                .save(self.offset_file_path.clone(), progress.encode());
        }
    }

    /// Replaces the offsets with the master's, from its response to GET_ALL_DELAY_OFFSET (45).
    pub fn sync_from_master(&self, wrapper: DelayOffsetSerializeWrapper) {
        let mut progress = self.progress.lock();
        if progress.offsets == wrapper.offset_table {
            return;
        }

        progress.replace(wrapper.offset_table);
        progress.version = wrapper.data_version.unwrap_or_default();
        self.config_writer
            .save(self.offset_file_path.clone(), progress.encode());
    }

    /// Merges the offsets from a slave's response to GET_ALL_DELAY_OFFSET (45). For each level, the
    /// higher offset wins.
    pub fn recover_from_slave(&self, wrapper: DelayOffsetSerializeWrapper) {
        let mut progress = self.progress.lock();
        for (level, remote) in wrapper.offset_table {
            let local = progress.offsets.entry(level).or_insert(remote);
            *local = (*local).max(remote);
        }
        progress.confirmed_offsets = progress.offsets.clone();
        progress.pending_checkpoint = None;

        if let Some(version) = wrapper.data_version
            && version.counter > progress.version.counter
        {
            progress.version = version;
        }

        self.config_writer
            .save(self.offset_file_path.clone(), progress.encode());
    }

    /// Returns `(level, delivered offset, highest offset)` for every level that was ever used. The
    /// broker shows these values in its runtime information.
    pub fn progress(&self) -> Vec<(i32, i64, i64)> {
        let offsets = self.progress.lock().offsets.clone();
        let max = |level| self.store.max_offset(SCHEDULE_TOPIC, queue_of_level(level));
        offsets
            .into_iter()
            .map(|(level, offset)| (level, offset, max(level)))
            .collect()
    }

    /// The backlog of every level that has ever been used. For a level that has delivered nothing,
    /// the backlog starts at its first message.
    pub fn waiting(&self) -> Vec<DelayLevelBacklogStats> {
        let offsets = self.progress.lock().offsets.clone();
        let backlog_of = |level: i32| {
            let queue_id = queue_of_level(level);
            let end = self.store.max_offset(SCHEDULE_TOPIC, queue_id);
            let begin = self.store.min_offset(SCHEDULE_TOPIC, queue_id);
            let next_queue_offset = offsets.get(&level).copied().unwrap_or(0).max(begin);
            (end > 0).then(|| DelayLevelBacklogStats {
                level,
                next_queue_offset,
                message_count: (end - next_queue_offset).max(0),
            })
        };

        // Take the levels from the store's queues, because messages may still wait in a level that
        // was removed from `messageDelayLevel`.
        let highest_queue_id = self.store.queues_of(SCHEDULE_TOPIC).into_iter().max();
        let highest_level = highest_queue_id.map_or(0, |queue_id| queue_id + 1);
        (1..=highest_level).filter_map(backlog_of).collect()
    }

    /// If the offsets have changed, copies the confirmed offsets to the *pending checkpoint*, which
    /// is saved once its deliveries are flushed.
    fn take_checkpoint(&self) {
        let mut progress = self.progress.lock();
        if progress.dirty {
            progress.confirm_up_to(self.store.confirm_offset());
            progress.dirty = !progress.unconfirmed_deliveries.is_empty();
            progress.version.next_version(self.clock.now_ms());
            progress.pending_checkpoint =
                Some((progress.delivered_end_phy_offset, progress.encode()));
        }
    }

    /// Saves the pending checkpoint if its deliveries are flushed. Returns whether a checkpoint is
    /// still pending.
    fn save_checkpoint_if_flushed(&self) -> bool {
        let checkpoint = &mut self.progress.lock().pending_checkpoint;
        if let Some((_, text)) = checkpoint.take_if(|(end, _)| *end <= self.store.flushed_offset())
        {
            self.config_writer.save(self.offset_file_path.clone(), text);
        }
        checkpoint.is_some()
    }

    /// Reverts to the confirmed offsets, because unconfirmed deliveries may have been lost when the
    /// leader changed. The affected messages will be delivered again.
    pub fn roll_back(&self) {
        let mut progress = self.progress.lock();
        progress.confirm_up_to(self.store.confirm_offset());
        let confirmed_offsets = progress.confirmed_offsets.clone();
        progress.replace(confirmed_offsets);
        progress.dirty = true;
    }

    /// Delivers one batch of each delay level, periodically saves the levels' offsets, and returns
    /// when to run again.
    fn step(&self, state: &mut WorkerState, target: &DueMessageDestination) -> NextStep {
        // A level is *idle* while it waits, usually for its first message to become due.
        // `deliver_all_levels` skips idle levels.
        //
        // Retention changes `expiring_below_phy_offset` when it wants to delete another log
        // segment. The delayed messages in that segment must then be converted to timer messages,
        // even if they are not due. So end all idle periods.
        let expiring_below = self.expiring_below_phy_offset.load(Ordering::Relaxed);
        if state.expiring_below_phy_offset != expiring_below {
            state.expiring_below_phy_offset = expiring_below;
            state.idle_period_by_level.clear();
        }

        let next_save_at = *state
            .next_persist_at
            .get_or_insert_with(|| self.clock.monotonic() + self.persist_interval);
        let now = self.clock.now_ms();
        let has_more_work = self.deliver_all_levels(state, now, target);

        // A delivery appends the level's new offset to the log, together with the delivered
        // messages. But if messages are only dropped, the offset advances and nothing is appended.
        // So also report the offsets to the state log here.
        self.deliverer.note_progress(&self.delivery_progress());

        // Save the offsets if it is time. The result is the time for the next such call, or `None`
        // if nothing is left to save.
        let next_save_step_at_ms = self.checkpoint_if_due(state, next_save_at, now);

        if has_more_work {
            return NextStep::Again;
        }

        // Sleep until an idle level needs attention or the offsets must be saved.
        let idle_ends = state.idle_period_by_level.values().map(|period| period.end);
        let Some(wake_at) = idle_ends.chain(next_save_step_at_ms).min() else {
            return NextStep::Idle;
        };

        // Return a short duration (`After`) rather than a wall-clock time (`At`). If the wall clock
        // were set back, `At` would sleep too long, and no step would run to notice the change of
        // the clock.
        let wait_ms = u64::try_from(wake_at - self.clock.now_ms()).unwrap_or(0);
        NextStep::After(Duration::from_millis(wait_ms).min(CLOCK_CHECK_INTERVAL))
    }

    /// Saves the delay offsets in two phases. Once the monotonic clock has reached `persist_at`,
    /// the offsets are copied to a checkpoint in memory. The checkpoint is written to its file as
    /// soon as the messages that it marks as delivered are flushed.
    ///
    /// Returns the wall-clock time at which to call this again, or `None` if nothing is left to save.
    fn checkpoint_if_due(
        &self,
        state: &mut WorkerState,
        mut persist_at: Duration,
        now: i64,
    ) -> Option<i64> {
        let monotonic_now = self.clock.monotonic();
        if monotonic_now >= persist_at && self.progress.lock().pending_checkpoint.is_none() {
            self.take_checkpoint();
            persist_at = monotonic_now + self.persist_interval;
            state.next_persist_at = Some(persist_at);
        }

        let is_waiting_for_flush = self.save_checkpoint_if_flushed();
        if is_waiting_for_flush {
            self.store.request_flush();
            return Some(now + CHECKPOINT_POLL_MS);
        }

        let is_dirty = self.progress.lock().dirty;
        is_dirty.then(|| now + millis(persist_at.saturating_sub(monotonic_now)))
    }

    /// Delivers one batch of each delay level, except for the idle levels. Returns whether some
    /// level may have more due messages.
    ///
    /// A level whose first message is not due yet is idle until that message's due time. A level
    /// whose delivery has failed is idle until it is time to retry.
    fn deliver_all_levels(
        &self,
        state: &mut WorkerState,
        now: i64,
        target: &DueMessageDestination,
    ) -> bool {
        let idle_periods = &mut state.idle_period_by_level;
        let mut has_more_work = false;

        for level in 1..=self.levels.max() {
            let is_idle = idle_periods
                .get(&level)
                .is_some_and(|period| period.contains(&now));
            if is_idle {
                continue;
            }

            idle_periods.remove(&level);
            match self.deliver_level(level, now, &mut state.clock_rollbacks, target) {
                Ok(NextLevelMessage::DueAt(due_at)) => {
                    idle_periods.insert(level, now..due_at);
                }
                Ok(NextLevelMessage::MayBeReady) => has_more_work = true,
                Ok(NextLevelMessage::NotArrived) => {}
                Err(failure) => {
                    tracing::warn!(level, %failure, "cannot deliver delayed messages; will try again");
                    idle_periods.insert(level, now..now + millis(failure.retry_delay()));
                }
            }
        }
        has_more_work
    }

    /// Delivers the due messages of a level, at most one batch. Returns what is known about the
    /// level's next message.
    fn deliver_level(
        &self,
        level: i32,
        now: i64,
        clock_rollbacks: &mut BTreeMap<i32, DelayLevelClockRollback>,
        target: &DueMessageDestination,
    ) -> Result<NextLevelMessage, DueMessageDeliveryError> {
        let Some(queue) = self.store.find_queue(SCHEDULE_TOPIC, queue_of_level(level)) else {
            return Ok(NextLevelMessage::NotArrived);
        };

        // Another thread may replace the offsets of all levels during this delivery, which changes
        // `generation`. `clamp_offset` and `advance_offset` get the generation that is read here,
        // so that they do not overwrite the replaced offsets.
        let (recorded_offset, generation) = {
            let progress = self.progress.lock();
            let offset = progress.offsets.get(&level).copied().unwrap_or(0);
            (offset, progress.generation)
        };

        // Retention may have deleted the messages at the recorded offset, so clamp that offset to
        // the bounds of the queue.
        let min_offset = queue.min_offset();
        let max_offset = queue.max_offset();
        let offset =
            self.clamp_offset(level, recorded_offset, (min_offset, max_offset), generation);

        let (mut batch, mut next_message) =
            self.find_ready_messages(level, offset..max_offset, now, clock_rollbacks, target)?;
        if batch.is_empty() {
            return Ok(next_message);
        }

        // Limit the batch's total size in bytes. The messages that do not fit are delivered in the
        // next step.
        let sizes = batch.iter().map(|message| {
            let (_phy_offset, size) = message.phy_offset_and_size;
            size
        });
        let fitting_count = batch_len(sizes);
        if fitting_count < batch.len() {
            batch.truncate(fitting_count);
            next_message = NextLevelMessage::MayBeReady;
        }

        let next_offset = offset + i64::try_from(batch.len()).unwrap_or(0);
        let progress = DelayProgress::of_levels([(level, next_offset)]);
        let delivered_end = self.deliver(&batch, &progress, target)?;
        self.advance_offset(level, next_offset, delivered_end, generation);

        Ok(match next_message {
            // A message may have arrived during the delivery.
            NextLevelMessage::NotArrived => NextLevelMessage::MayBeReady,
            NextLevelMessage::MayBeReady | NextLevelMessage::DueAt(_) => next_message,
        })
    }

    /// Finds the messages that can leave a delay level now. `backlog` is the range of the level's
    /// undelivered queue offsets. A message can leave for two reasons:
    /// - The message is due.
    /// - The message is not due yet, but retention wants to delete its log segment. The message
    ///   then becomes a timer message, so it gets a *timer slot*: the time at which the timer
    ///   delivers it.
    ///
    /// Also returns what is known about the first message that stays in the level.
    fn find_ready_messages(
        &self,
        level: i32,
        backlog: Range<i64>,
        now: i64,
        clock_rollbacks: &mut BTreeMap<i32, DelayLevelClockRollback>,
        target: &DueMessageDestination,
    ) -> Result<(Vec<DelayedMessageRef>, NextLevelMessage), ReadError> {
        let queue_id = queue_of_level(level);
        let entries = self.store.verified_queue_entries(
            SCHEDULE_TOPIC,
            queue_id,
            backlog.start,
            BATCH_MESSAGES,
        )?;
        if entries.is_empty() {
            return Ok((Vec::new(), NextLevelMessage::NotArrived));
        }

        let delivers_to_own_log = matches!(target, DueMessageDestination::OwnLog);
        let mut messages = Vec::new();

        // In the schedule topic, a ConsumeQueue entry holds the due time in place of the tag hash.
        for (offset, (phy_offset, size, stored_due_at)) in (backlog.start..).zip(entries) {
            let phy_offset = phy_offset.unsigned_abs();
            let size = size.unsigned_abs();
            let due_at = self.correct_deliver_timestamp(
                level,
                (offset, backlog.end),
                stored_due_at,
                now,
                clock_rollbacks,
            );

            // A message that is not due yet can leave its level only by being converted to a timer
            // message. Timer messages can be stored only in this broker's own log, so nothing is
            // converted if `target` is another master.
            let is_early = due_at > now;
            let timer_slot_ms = if is_early && delivers_to_own_log {
                self.timer_slot_if_expiring(phy_offset, due_at)?
            } else {
                None
            };

            // If a message is not due and is not converted, stop. The later messages of the level
            // are not due either.
            if is_early && timer_slot_ms.is_none() {
                return Ok((messages, NextLevelMessage::DueAt(due_at)));
            }

            // A message enters its queue a moment before it becomes visible to readers. Stop at
            // such a message. The worker is woken when the message becomes visible.
            if !self.store.is_visible(phy_offset, size) {
                return Ok((messages, NextLevelMessage::NotArrived));
            }

            messages.push(DelayedMessageRef {
                phy_offset_and_size: (phy_offset, size),
                timer_slot_ms,
            });
        }
        Ok((messages, NextLevelMessage::MayBeReady))
    }

    /// Returns the timer slot that the delayed message at log position `position` gets when it is
    /// converted to a timer message. Returns `None` if retention is not waiting to delete the
    /// message's segment, or if the message cannot be converted.
    fn timer_slot_if_expiring(
        &self,
        position: u64,
        due_at: i64,
    ) -> Result<Option<i64>, store::ReadError> {
        let is_expiring = position < self.expiring_below_phy_offset.load(Ordering::Relaxed);
        if !is_expiring {
            return Ok(None);
        }
        let Some(precision_ms) = self.timer_precision_ms else {
            return Ok(None);
        };

        // The conversion adds timer properties to the message. Check that the properties still fit
        // their size limit afterwards.
        let has_room = self
            .store
            .record_at_known_position(position)?
            .is_some_and(|bytes| {
                MessageRecordView::parse(&bytes).is_ok_and(|record| {
                    record.properties.len() + TIMER_PROPERTY_BYTES <= MAX_PROPERTIES
                })
            });
        Ok(has_room.then(|| timer_slot(due_at, precision_ms)))
    }

    /// Returns a message's due time, corrected for a clock rollback. `offset` is the message's
    /// queue offset, and `queue_end` the end of its queue.
    ///
    /// If a message is due further in the future than its whole delay, the clock was set back.
    /// Upstream's `correctDeliverTimestamp` delivers such a message immediately, which may be hours
    /// early. In this broker, the message waits for at most one more full delay.
    fn correct_deliver_timestamp(
        &self,
        level: i32,
        (offset, queue_end): (i64, i64),
        due_at: i64,
        now: i64,
        rollbacks: &mut BTreeMap<i32, DelayLevelClockRollback>,
    ) -> i64 {
        let monotonic = self.clock.monotonic();
        let delay = self.levels.delay_ms(level);
        let known_rollback = rollbacks
            .get(&level)
            .copied()
            .filter(|rollback| offset < rollback.end_queue_offset);
        let is_plausible = due_at <= now + delay + CLOCK_ROLLBACK_TOLERANCE_MS;
        if known_rollback.is_none() && is_plausible {
            return due_at;
        }

        // The message was sent before a clock rollback. A newly detected rollback applies to all
        // messages that are now in the queue. These messages become due at most one delay from now.
        let rollback = known_rollback.unwrap_or(DelayLevelClockRollback {
            end_queue_offset: queue_end,
            latest_due_at: monotonic + Duration::from_millis(delay.unsigned_abs()),
        });
        rollbacks.insert(level, rollback);
        due_at.min(now + millis(rollback.latest_due_at.saturating_sub(monotonic)))
    }

    /// Delivers delayed messages to their real topics. If a message has a `timer_slot_ms`, it is
    /// not due yet, and is converted to a timer message instead. Messages that cannot be read, or
    /// must no longer be delivered, are dropped.
    ///
    /// `progress` has the queue offsets that the delay levels will have reached after this
    /// delivery.
    ///
    /// Returns the log position at which the last stored message ends, or 0 if no message was
    /// stored in this broker's log.
    fn deliver(
        &self,
        messages: &[DelayedMessageRef],
        progress: &DelayProgress,
        target: &DueMessageDestination,
    ) -> Result<u64, DueMessageDeliveryError> {
        let mut bytes = Vec::new();
        let locations: Vec<_> = messages
            .iter()
            .map(|message| message.phy_offset_and_size)
            .collect();
        let ranges = self.store.read_records(&locations, &mut bytes)?;

        let mut outgoing_messages = Vec::with_capacity(ranges.len());
        for (range, message) in ranges.into_iter().zip(messages) {
            let Some(range) = range else {
                let (position, _) = message.phy_offset_and_size;
                tracing::warn!(position, "a delayed message is no longer in the log");
                continue;
            };

            match MessageRecordView::parse(&bytes[range]) {
                Ok(record) => {
                    // Restore the message's real topic and queue. `None` means that the message
                    // must be dropped.
                    let Some(restored) = self.deliverer.restore(record, record.properties.into())
                    else {
                        continue;
                    };
                    outgoing_messages.push(match message.timer_slot_ms {
                        Some(slot_ms) => restored.into_timer_message(slot_ms),
                        None => restored,
                    });
                }
                Err(error) => {
                    tracing::error!(%error, "a delayed message cannot be read; dropped");
                }
            }
        }

        self.deliverer.deliver(&outgoing_messages, progress, target)
    }

    /// Records that `level` has been delivered up to the queue offset `offset`. `end` is the log
    /// position at which the delivered messages end. Does nothing if the offsets have been replaced
    /// since `generation`.
    fn advance_offset(&self, level: i32, offset: i64, end: u64, generation: u64) {
        let mut progress = self.progress.lock();
        if progress.generation != generation {
            return;
        }

        progress
            .unconfirmed_deliveries
            .push_back((end, level, offset));
        progress.confirm_up_to(self.store.confirm_offset());
        progress.offsets.insert(level, offset);
        progress.delivered_end_phy_offset = progress.delivered_end_phy_offset.max(end);
        progress.dirty = true;
    }
}

impl LevelProgress {
    /// Confirms the deliveries that end at or before the log position `confirm`.
    fn confirm_up_to(&mut self, confirm: u64) {
        while let Some(&(end, level, offset)) = self.unconfirmed_deliveries.front()
            && end <= confirm
        {
            self.confirmed_offsets.insert(level, offset);
            self.unconfirmed_deliveries.pop_front();
        }
    }

    /// Replaces all offsets, and discards the unconfirmed deliveries and the pending checkpoint.
    fn replace(&mut self, offsets: QueueOffsetsByDelayLevel) {
        self.confirmed_offsets.clone_from(&offsets);
        self.offsets = offsets;
        self.unconfirmed_deliveries.clear();
        self.pending_checkpoint = None;
        self.delivered_end_phy_offset = 0;
        self.generation += 1;
    }

    /// Encodes the confirmed offsets as JSON. Unconfirmed offsets are left out, because their
    /// deliveries may still be lost. If a slave copied such an offset, it would never deliver the
    /// lost messages.
    fn encode(&self) -> String {
        let version = json::to_string(&self.version);
        let mut out = format!("{{\"dataVersion\":{version},\"offsetTable\":");
        push_integer_map(&mut out, &self.confirmed_offsets);
        out.push('}');
        out
    }
}

//! Delivers timer messages: messages with a delivery time of their own, which 5.x clients set with
//! `TIMER_DELIVER_MS`, `TIMER_DELAY_SEC` or `TIMER_DELAY_MS`. They wait in the timer topic.
//!
//! On every member of a group one thread reads the timer topic into the [`TimerIndex`]. On the
//! master it also delivers: it sleeps until the next message is due, or until a timer message
//! arrives. A slave that acts for its master delivers, too ([`DueMessageDestination`]).
//!
//! Each batch is appended together with the progress behind it ([`crate::state_log`]), from which
//! the next master continues. The files beside the index say how far the index is complete. They
//! get only progress whose messages are on disk, and count alone while the state does not follow
//! from the log, as on the slave of one of Apache's masters, which asks for it (request 60).

use std::borrow::Cow;
use std::cell::Cell;
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use protocol::body::DataVersion;
use protocol::message::{
    MessageRecordView, find_property, java_string_hash, property, remove_property, set_property,
};
use runtime::sync::Mutex;
use store::{
    ApacheTimerWheelFiles, AppendPriorityOnFullDisk, Clock, DispatchedMessage, LastShutdown,
    MessageStore, ReadError, TIMER_DEL_UNIQKEY, TIMER_OUT_MS, TIMER_ROLL_TIMES, TIMER_ROLLED_FROM,
    TIMER_TOPIC, TimerCheckpoint, TimerDeliveryProgress, TimerHandOver, TimerIndex,
    TimerIndexEntry, TimerProgressFiles, TimerRecordKind, timer_dir,
};

use super::delivery::{
    BATCH_MESSAGES, DueDelayedMessage, DueMessageDeliverer, DueMessageDeliveryError,
    DueMessageDestination, RETRY_AFTER, batch_len,
};
use crate::service::{Service, ServiceNextStepSchedule, ServiceWakeupSignal};
use crate::state_log::DelayLevelAndTimerProgress;

/// The clock of another member may be ahead by this much.
const MAX_CLOCK_SKEW_MS: i64 = 10_000;
/// Interval in which progress is synced to disk while it changes.
const SYNC_INTERVAL: Duration = Duration::from_secs(5);
/// How long a stop waits until delivered messages are on disk. After that, the older progress is
/// kept.
const STOP_FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// Properties of a delivered message: when it was stored in the timer topic, and when it was
/// delivered.
const TIMER_ENQUEUE_MS: &str = "TIMER_ENQUEUE_MS";
const TIMER_DEQUEUE_MS: &str = "TIMER_DEQUEUE_MS";
/// Space for properties that are added when a timer message is copied or delivered.
pub const TIMER_PROPERTY_BYTES: usize = 256;

/// The slot (`TIMER_OUT_MS`) of a message that is due at this time. A slot is delivered when the
/// next one begins, so no message is early.
pub fn timer_slot(due_ms: i64, precision_ms: i64) -> i64 {
    (due_ms - 1).div_euclid(precision_ms) * precision_ms
}

/// The settings of timer messages. The names of the keys are those of `broker.conf`.
#[derive(Debug, Clone, Copy)]
pub struct TimerSettings {
    /// `timerWheelEnable`.
    pub enabled: bool,
    /// `timerPrecisionMs`.
    pub precision_ms: i64,
    /// `timerRollWindowSlot`.
    pub roll_window_slots: i64,
    /// `mappedFileSizeTimerLog`.
    pub timer_log_file_bytes: u64,
    /// `timerRocksDBEnable`: the files of Apache's timer wheel do not say what it has delivered.
    pub rocksdb_enabled: bool,
}

/// See the description of this module.
pub struct TimerMessageService {
    root: PathBuf,
    store: Arc<MessageStore>,
    clock: Arc<dyn Clock>,
    deliverer: DueMessageDeliverer,
    settings: TimerSettings,
    index: Mutex<Option<TimerIndex>>,
    /// The progress that is visible to consumers: the response to request 60.
    progress: Mutex<TimerDeliveryProgress>,
    inbox: Mutex<TimerWorkerPendingInputs>,
    signal: Arc<ServiceWakeupSignal>,
    delivery_lock: Mutex<()>,
}

/// What other threads have for the next step.
#[derive(Default)]
struct TimerWorkerPendingInputs {
    /// Where this broker delivers to; None if another one delivers.
    destination: Option<DueMessageDestination>,
    /// Delivered messages that are not visible yet may have been lost.
    may_have_lost_deliveries: bool,
    peer_progress: Option<PeerBrokerTimerProgress>,
    /// A part of the log that should be deleted but contains waiting messages.
    expiring_commit_log_range: Option<Range<u64>>,
    /// Where the timer topic and the log ended before this master accepted its first message.
    end_offsets_at_promotion: Option<TimerQueueAndCommitLogEndOffsets>,
}

/// The end of the timer topic and of the log.
#[derive(Debug, Clone, Copy)]
struct TimerQueueAndCommitLogEndOffsets {
    queue_offset: i64,
    phy_offset: u64,
}

/// The progress of another member of the group, from its response to request 60.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerBrokerTimerProgress {
    pub progress: TimerDeliveryProgress,
    /// Position in the log. The progress may be used only when the local log reaches it: otherwise
    /// messages that count as delivered could be lost together with the other member.
    pub required_phy_offset: u64,
    /// Whether the member is the master. A starting master also asks its slaves, and uses their
    /// progress only if it is ahead of its own.
    pub from_master: bool,
}

impl PeerBrokerTimerProgress {
    /// Progress from the state log, which lies behind the messages that it counts.
    pub fn logged(progress: TimerDeliveryProgress) -> Self {
        Self {
            progress,
            required_phy_offset: 0,
            from_master: true,
        }
    }

    /// Our brokers append their exact progress to upstream's fields. `end` is used for other
    /// brokers.
    pub fn decode(response: &[u8], end: u64, from_master: bool) -> Option<Self> {
        let own = response.get(TimerCheckpoint::LEN..).unwrap_or_default();
        if let Some((progress, end)) = own.split_last_chunk::<8>()
            && progress.len() == TimerDeliveryProgress::LEN
        {
            return Some(Self {
                progress: TimerDeliveryProgress::decode(progress)?,
                required_phy_offset: u64::from_be_bytes(*end),
                from_master,
            });
        }
        let checkpoint = TimerCheckpoint::decode(response)?;
        let progress = TimerDeliveryProgress {
            read_time_ms: checkpoint.last_read_time_ms,
            queue_offset: checkpoint.timer_queue_offset,
            ..TimerDeliveryProgress::default()
        };
        Some(Self {
            progress,
            required_phy_offset: end,
            from_master,
        })
    }

    fn is_behind(&self, other: &TimerDeliveryProgress) -> bool {
        !self.from_master && !self.progress.is_after(other)
    }
}

struct TimerWorker {
    timers: Arc<TimerMessageService>,
    /// `None` until the index is open.
    state: Option<TimerWorkerState>,
}

impl Service for TimerWorker {
    fn signal(&self) -> &Arc<ServiceWakeupSignal> {
        &self.timers.signal
    }

    fn step(&mut self) -> ServiceNextStepSchedule {
        let work = match &mut self.state {
            Some(work) => work,
            None => match self.timers.open() {
                Ok(work) => self.state.insert(work),
                Err(error) => {
                    tracing::error!(%error, "the timer index cannot be opened, so no timer message is delivered; will try again");
                    return ServiceNextStepSchedule::Retry(RETRY_AFTER);
                }
            },
        };
        self.timers.step(work).unwrap_or_else(|failure| {
            if !matches!(failure, DueMessageDeliveryError::Busy(_)) {
                tracing::warn!(%failure, "cannot deliver timer messages; will try again");
            }
            ServiceNextStepSchedule::Retry(failure.retry_delay())
        })
    }

    fn finish(&mut self) {
        if let Some(work) = self.state.take()
            && let Err(error) = self.timers.close(work)
        {
            tracing::error!(%error, "the progress of timer messages could not be saved: some may be delivered again");
        }
    }
}

impl TimerMessageService {
    pub fn new(
        root: PathBuf,
        settings: TimerSettings,
        store: Arc<MessageStore>,
        clock: Arc<dyn Clock>,
        deliverer: DueMessageDeliverer,
    ) -> Self {
        Self {
            root,
            deliverer,
            store,
            clock,
            settings,
            index: Mutex::new(None),
            progress: Mutex::default(),
            inbox: Mutex::default(),
            signal: Arc::default(),
            delivery_lock: Mutex::new(()),
        }
    }

    pub fn settings(&self) -> &TimerSettings {
        &self.settings
    }

    /// The service, for masters and slaves. When it stops, it stores the progress, also in the
    /// files for Apache's broker.
    pub fn service(self: &Arc<Self>) -> impl Service + use<> {
        TimerWorker {
            timers: Arc::clone(self),
            state: None,
        }
    }

    /// Moves progress that is beyond the end of the timer topic back to that end. This happens if
    /// the log was removed or cut, or if the progress came from another broker. Call this before a
    /// master accepts its first message; otherwise that message could count as delivered.
    pub fn correct_offset(&self) {
        let queue = self.store.find_queue(TIMER_TOPIC, 0);
        let end = TimerQueueAndCommitLogEndOffsets {
            queue_offset: queue.map_or(0, |queue| queue.end_offset()),
            phy_offset: self.store.appended_offset(),
        };
        self.wake(|inbox| inbox.end_offsets_at_promotion = Some(end));
    }

    /// Begins the delivery.
    pub fn deliver_to(&self, target: DueMessageDestination) {
        self.wake(|inbox| inbox.destination = Some(target));
    }

    /// Ends the delivery. When it returns, nothing more will be delivered.
    pub fn end_delivery(&self) {
        self.wake(|inbox| inbox.destination = None);
        drop(self.delivery_lock.lock());
    }

    fn wake(&self, change: impl FnOnce(&mut TimerWorkerPendingInputs)) {
        change(&mut self.inbox.lock());
        self.signal.wake();
    }

    /// Must be called with each batch of new records. Wakes the thread if one of them is a timer
    /// message.
    pub fn on_messages_arrived(&self, arrivals: &[DispatchedMessage]) {
        if arrivals.iter().any(|one| one.queue.topic() == TIMER_TOPIC) {
            self.signal.wake();
        }
    }

    /// Uses the progress of another member. While this broker delivers, it waits for the end of
    /// that.
    pub fn apply_peer_progress(&self, heard: PeerBrokerTimerProgress) {
        self.wake(|inbox| match inbox.peer_progress {
            Some(known) if heard.is_behind(&known.progress) => {}
            _ => inbox.peer_progress = Some(heard),
        });
    }

    /// Must be called if the newest records may be lost together with a leader. Messages that are
    /// not visible yet will be delivered again.
    pub fn roll_back(&self) {
        self.wake(|inbox| inbox.may_have_lost_deliveries = true);
    }

    /// Whether no timer message waits in this part of the log. If one does, the master copies it to
    /// the end of the log.
    pub fn can_release(&self, log: Range<u64>) -> bool {
        if !self.settings.enabled {
            return true;
        }
        // An index that is being rebuilt must not meet the progress from before.
        let index = self.index.lock();
        let progress = *self.progress.lock();
        let unread = self
            .store
            .query_consume_queue(TIMER_TOPIC, 0, progress.queue_offset, 1);
        let Ok(unread) = unread else {
            return false;
        };
        let unread = unread
            .first()
            .is_some_and(|(at, ..)| log.contains(&at.unsigned_abs()));
        let waiting = match &*index {
            Some(index) => index.only_in(progress.read_time_ms, log.clone()),
            // The index is not open yet.
            None => return self.store.max_offset(TIMER_TOPIC, 0) == 0,
        };
        drop(index);
        let free = match waiting {
            Ok(waiting) => waiting
                .iter()
                .all(|unit| progress.is_delivered(unit.due_ms, unit.phy_offset)),
            Err(error) => {
                tracing::error!(%error, "the timer index cannot be read");
                false
            }
        };
        if free && !unread {
            return true;
        }
        // Copies are made only between two slots.
        self.deliverer.blocks_retention(log.end);
        self.wake(|inbox| inbox.expiring_commit_log_range = Some(log));
        false
    }

    /// The response to request 60. The part behind the checkpoint is for our own brokers.
    pub fn encode_for_slaves(&self) -> Option<Vec<u8>> {
        if !self.settings.enabled {
            return None;
        }
        let progress = *self.progress.lock();
        let checkpoint = TimerCheckpoint {
            last_read_time_ms: progress.read_time_ms,
            timer_queue_offset: progress.queue_offset,
            master_timer_queue_offset: progress.queue_offset,
            // A returning master of Apache's takes the progress with the highest counter.
            version_counter: progress.read_time_ms,
            ..TimerCheckpoint::default()
        };
        let mut bytes = checkpoint.encode().to_vec();
        bytes.extend(progress.encode());
        // All messages that count as delivered lie below this position.
        bytes.extend(self.store.confirm_offset().to_be_bytes());
        Some(bytes)
    }

    /// How far the delivery is behind: the seconds since the first waiting message was due, and the
    /// number of records in the timer topic that were not read yet.
    pub fn delivery_lag(&self) -> (i64, i64) {
        let due = self.index.lock().as_mut().and_then(|index| index.next());
        let late = due.map_or(0, |due| {
            self.clock.now_ms() - due - self.settings.precision_ms
        });
        let indexed = self.progress.lock().queue_offset;
        let indexed = indexed.max(self.store.min_offset(TIMER_TOPIC, 0));
        let unread = self.store.max_offset(TIMER_TOPIC, 0) - indexed;
        (late.max(0) / 1000, unread.max(0))
    }

    /// The number of messages that are still to be delivered, or more while records are not in the
    /// index yet. `None` while the index is not open or cannot be read. Reads the whole index.
    ///
    /// Returns `Some(0)` while timers are disabled, even if the store holds timer messages.
    pub fn undelivered(&self) -> Option<i64> {
        if !self.settings.enabled {
            return Some(0);
        }
        // Read first, so that a record that is indexed meanwhile is not missed.
        let unread = self.delivery_lag().1;
        let progress = *self.progress.lock();
        let mut waiting = 0;
        let mut slot: Vec<TimerIndexEntry> = Vec::new();
        let count = |unit: TimerIndexEntry| {
            if slot.last().is_some_and(|last| last.due_ms != unit.due_ms) {
                waiting += self.count_deliverable(std::mem::take(&mut slot), &progress)?;
            }
            slot.push(unit);
            Ok(())
        };
        let index = self.index.lock();
        index
            .as_ref()?
            .for_each(progress.read_time_ms, count)
            .ok()?;
        drop(index);
        Some(waiting + self.count_deliverable(slot, &progress).ok()? + unread)
    }

    /// The number of messages that the delivery of a slot with these units would store.
    fn count_deliverable(
        &self,
        units: Vec<TimerIndexEntry>,
        progress: &TimerDeliveryProgress,
    ) -> Result<i64, ReadError> {
        let due_ms = units.first().map_or(0, |unit| unit.due_ms);
        let mut slot = Self::open_slot(due_ms, units, progress);
        self.read_cancellations(&mut slot)?;
        let mut count = slot.entries.len();
        if !slot.cancellations.is_empty() || self.deliverer.has_deletions() {
            self.for_each_record(slot.entries.iter(), |record| {
                let is_dropped = slot.cancellations.covers(record.properties)
                    || self.deliverer.is_of_deleted_topic(record);
                count -= usize::from(is_dropped);
            })?;
        }
        Ok(i64::try_from(count).unwrap_or(i64::MAX))
    }

    /// Calls `each` with the records of these units that the log still has.
    fn for_each_record<'a>(
        &self,
        units: impl Iterator<Item = &'a TimerIndexEntry>,
        mut each: impl FnMut(&MessageRecordView<'_>),
    ) -> Result<(), ReadError> {
        let places: Vec<_> = units.map(place).collect();
        let mut rest = places.as_slice();
        let mut bytes = Vec::new();
        while !rest.is_empty() {
            let (batch, others) = rest.split_at(batch_len(rest.iter().map(|place| place.1)));
            rest = others;
            bytes.clear();
            let records = self.store.read_records(batch, &mut bytes)?;
            for record in records.into_iter().flatten() {
                if let Ok(record) = MessageRecordView::parse(&bytes[record]) {
                    each(&record);
                }
            }
        }
        Ok(())
    }

    /// The number of waiting messages of each of these topics that has any. The index contains only
    /// the hashes of the topics. `None` while the index is not open.
    pub fn waiting<'a>(
        &self,
        topics: impl Iterator<Item = &'a str>,
    ) -> Option<Vec<(&'a str, i64)>> {
        let index = self.index.lock();
        let waiting = index.as_ref()?.waiting();
        drop(index);
        let count = |topic| waiting.get(&java_string_hash(topic)).copied();
        let counts = topics.filter_map(|topic| Some((topic, count(topic)?)));
        Some(counts.filter(|(_, count)| *count > 0).collect())
    }

    /// The response to request 61.
    pub fn encode_metrics<'a>(&self, topics: impl Iterator<Item = &'a str>) -> Option<String> {
        let waiting = self.waiting(topics)?;
        let now = self.clock.now_ms();
        let mut version = DataVersion::default();
        version.next_version(now);
        let counts: BTreeMap<&str, serde_json::Value> = waiting
            .into_iter()
            .map(|(topic, count)| {
                (
                    topic,
                    serde_json::json!({ "count": count, "timeStamp": now }),
                )
            })
            .collect();
        let all = serde_json::json!({ "dataVersion": version, "timingCount": counts });
        Some(all.to_string())
    }

    fn record(&self, phy_offset: u64) -> Result<Option<TimerIndexEntry>, ReadError> {
        let record = self.store.record_at_known(phy_offset)?;
        Ok(record.and_then(|record| Some(TimerIndexEntry::from_record(&record)?.0)))
    }

    /// Continues where this broker or Apache's broker stopped.
    fn open(&self) -> std::io::Result<TimerWorkerState> {
        let power_lost = self.store.last_shutdown() == LastShutdown::PowerLost;
        let upstream_files = ApacheTimerWheelFiles::new(&self.root);
        let checkpoint = upstream_files.checkpoint()?;
        let dir = timer_dir(&self.root);
        let (mut files, known) = TimerProgressFiles::open(&dir, power_lost, checkpoint.as_ref())?;
        let (index, progress) = match (known, checkpoint) {
            (Some(known), _) => (TimerIndex::open(dir, known.read_time_ms)?, known),
            (None, checkpoint) => {
                let mut index = TimerIndex::open(dir, i64::MIN)?;
                index.clear()?;
                let has_checkpoint = checkpoint.is_some();
                let checkpoint = checkpoint.unwrap_or_default();
                let failure = Cell::new(None);
                let of_record = |phy_offset, _| {
                    self.record(phy_offset).unwrap_or_else(|error| {
                        failure.set(Some(error));
                        None
                    })
                };
                let (mut units, read_time_ms) =
                    upstream_files.read(checkpoint.last_read_time_ms, &of_record)?;
                if let Some(error) = failure.take() {
                    return Err(error.into());
                }
                if self.settings.rocksdb_enabled || !has_checkpoint {
                    // The whole timer topic is read instead.
                    units.clear();
                }
                index.add(&units)?;
                index.sync()?;
                if !units.is_empty() {
                    tracing::info!(
                        messages = units.len(),
                        "timer messages of upstream are taken over"
                    );
                }
                // Upstream's `TimerMessageStore.recover` uses the lower of the two offsets, too.
                let queue_offset = match checkpoint.master_timer_queue_offset {
                    _ if self.settings.rocksdb_enabled => 0,
                    0 => checkpoint.timer_queue_offset,
                    masters => checkpoint.timer_queue_offset.min(masters),
                };
                let progress = TimerDeliveryProgress {
                    read_time_ms,
                    queue_offset,
                    ..TimerDeliveryProgress::default()
                };
                files.sync(&progress)?;
                files.save(&progress)?;
                (index, progress)
            }
        };
        *self.index.lock() = Some(index);
        *self.progress.lock() = progress;
        Ok(TimerWorkerState {
            progress_files: files,
            apache_wheel_files: upstream_files,
            progress,
            delivered_end_phy_offset: 0,
            indexed_queue_offset: progress.queue_offset,
            last_indexed_record: None,
            current_slot: None,
            unconfirmed_progress: VecDeque::new(),
            confirmed_progress: (0, progress),
            written_progress: progress,
            pending_checkpoint: None,
            fsynced_progress: progress,
            fsynced_at: self.clock.monotonic(),
            peer_progress: TimerDeliveryProgress::default(),
            pending_peer_progress: None,
            destination: None,
            entries_to_roll: VecDeque::new(),
            last_rolled_end_phy_offset: 0,
            timer_topic_max_offset_sample: None,
            seen_log_truncation_count: None,
        })
    }

    fn with_index<T>(
        &self,
        what: impl FnOnce(&mut TimerIndex) -> std::io::Result<T>,
    ) -> Result<T, DueMessageDeliveryError> {
        let mut index = self.index.lock();
        let index = index
            .as_mut()
            .ok_or(DueMessageDeliveryError::TimerIndexClosed)?;
        what(index).map_err(DueMessageDeliveryError::TimerIndex)
    }

    /// One step of all tasks of the thread.
    fn step(
        &self,
        work: &mut TimerWorkerState,
    ) -> Result<ServiceNextStepSchedule, DueMessageDeliveryError> {
        let (target, in_doubt, heard, expiring, begins_at) = {
            let mut inbox = self.inbox.lock();
            if inbox.destination.is_none() || inbox.end_offsets_at_promotion.is_some() {
                // The delivery has ended, even if it has begun again since.
                work.destination = None;
            }
            (
                inbox.destination.clone(),
                std::mem::take(&mut inbox.may_have_lost_deliveries),
                inbox.peer_progress.take_if(|_| work.destination.is_none()),
                inbox.expiring_commit_log_range.take(),
                inbox.end_offsets_at_promotion.take(),
            )
        };
        self.check_index(work)?;
        if in_doubt {
            work.settle(self.store.confirm_offset());
            self.resume_from(work, work.confirmed_progress.1)?;
        }
        // Older progress is kept until the local log reaches it. Under load newer progress would
        // always be too far ahead.
        let proven = heard.filter(|heard| heard.required_phy_offset <= self.store.confirm_offset());
        work.pending_peer_progress = proven.or(work.pending_peer_progress).or(heard);
        if let Some(heard) = work.pending_peer_progress
            && heard.required_phy_offset <= self.store.confirm_offset()
        {
            work.pending_peer_progress = None;
            if work.destination.is_none() && !heard.is_behind(&work.progress) {
                work.peer_progress = heard.progress;
                self.sync_from_master(work)?;
            }
        }
        if let Some(end) = begins_at {
            work.rewind_to(end);
        }
        let delivers = target.is_some();
        if delivers && work.destination.is_none() {
            self.resume_from(work, work.progress)?;
        }
        // A slave that acts for its master does not copy messages to the end of its log.
        let is_master = matches!(target, Some(DueMessageDestination::OwnLog));
        work.destination = target;
        let _delivering = delivers.then(|| self.delivery_lock.lock());
        if delivers && self.inbox.lock().destination.is_none() {
            return Ok(ServiceNextStepSchedule::Again);
        }
        let now = self.clock.now_ms();
        if delivers && now < work.progress.read_time_ms {
            // A short wait costs less than a new index on every member.
            if now + MAX_CLOCK_SKEW_MS >= work.progress.read_time_ms {
                let mut inbox = self.inbox.lock();
                inbox.expiring_commit_log_range =
                    inbox.expiring_commit_log_range.take().or(expiring);
                return Ok(ServiceNextStepSchedule::At(work.progress.read_time_ms));
            }
            self.clock_set_back(work, now)?;
        }
        let queue = self.store.find_queue(TIMER_TOPIC, 0);
        let (min, end) = queue.map_or((0, 0), |queue| (queue.min_offset(), queue.end_offset()));
        let (horizon, complete_until) =
            *work.timer_topic_max_offset_sample.get_or_insert((end, now));
        let more = self.index_arrivals(work, now)?;
        let mut next = ServiceNextStepSchedule::Idle;
        // Otherwise the arrival of the missing records wakes this thread.
        if work.indexed_queue_offset.max(min) >= horizon.min(end) {
            work.timer_topic_max_offset_sample = None;
            if let Some(target) = work.destination.clone() {
                next = self.deliver_due(work, complete_until.min(now), now, &target)?;
            }
        }
        if is_master && end > 0 {
            self.deliverer.note_progress(&work.to_log(work.progress));
        }
        if more {
            next = ServiceNextStepSchedule::Again;
        }
        // A slot that is being delivered must not be changed, and earlier copies must be in the
        // index first.
        if is_master && work.current_slot.is_none() {
            let is_indexed =
                !more && self.store.confirm_offset() >= work.last_rolled_end_phy_offset;
            match expiring {
                Some(log) if is_indexed && work.entries_to_roll.is_empty() => {
                    self.plan_copies(work, log)?
                }
                _ => {}
            }
            if !work.entries_to_roll.is_empty() {
                self.copy_batch(work)?;
                next = ServiceNextStepSchedule::Again;
            }
        }
        if let Some(sync_at) = self.save(work)? {
            let sync_at = now + i64::try_from(sync_at.as_millis()).unwrap_or(i64::MAX);
            next = match next {
                ServiceNextStepSchedule::Idle => ServiceNextStepSchedule::At(sync_at),
                ServiceNextStepSchedule::At(at) => ServiceNextStepSchedule::At(at.min(sync_at)),
                sooner => sooner,
            };
        }
        Ok(next)
    }

    /// Uses the progress of the master. This log is a copy of the master's log.
    fn sync_from_master(&self, work: &mut TimerWorkerState) -> Result<(), DueMessageDeliveryError> {
        let progress = TimerDeliveryProgress {
            queue_offset: work
                .peer_progress
                .queue_offset
                .min(work.indexed_queue_offset),
            ..work.peer_progress
        };
        if progress.read_time_ms < work.progress.read_time_ms
            || progress.rollbacks != work.progress.rollbacks
        {
            // The master's clock was set back, or a new master has older progress. The index lacks
            // messages that counted as delivered.
            tracing::info!("the master's timers are behind: the timer topic is read again");
            return self.rebuild_index(work, progress);
        }
        self.with_index(|index| index.skip_until(progress.read_time_ms))?;
        work.advance(0, progress);
        Ok(())
    }

    /// Rebuilds the index if the log has lost records that are in it. Their units would hide the
    /// messages that they have replaced, and name positions that other records have now.
    fn check_index(&self, work: &mut TimerWorkerState) -> Result<(), DueMessageDeliveryError> {
        let truncations = Some(self.store.truncation_count());
        if work.seen_log_truncation_count == truncations {
            return Ok(());
        }
        let store = &self.store;
        // Progress must not wait for positions that are cut off.
        let end = store.appended_offset();
        work.unconfirmed_progress
            .retain(|(needed, _)| *needed <= end);
        (work.delivered_end_phy_offset, work.confirmed_progress.0) = (
            work.delivered_end_phy_offset.min(end),
            work.confirmed_progress.0.min(end),
        );
        let is_lost = |unit: &TimerIndexEntry| {
            let position = unit.phy_offset;
            // A dledger member that starts does not know yet how much of its log is committed.
            let is_hidden = store.is_raft_log()
                && (store.confirm_offset()..store.appended_offset()).contains(&position);
            let is_it = |own: TimerIndexEntry| (own.due_ms, own.size) == (unit.due_ms, unit.size);
            // A record that cannot be read may be lost, and a needless rebuild loses nothing.
            position >= store.min_phy_offset()
                && !is_hidden
                && !self
                    .record(position)
                    .is_ok_and(|own| own.is_some_and(is_it))
        };
        if self
            .with_index(|index| Ok(index.newest()))?
            .is_some_and(|unit| is_lost(&unit))
        {
            tracing::warn!("the timer index does not fit the log: the timer topic is read again");
            self.rebuild_index(work, work.progress)?;
        }
        work.seen_log_truncation_count = truncations;
        Ok(())
    }

    /// Empties the index, so that the whole timer topic is read again. `delivered` says which of
    /// its messages need not wait any more.
    fn rebuild_index(
        &self,
        work: &mut TimerWorkerState,
        delivered: TimerDeliveryProgress,
    ) -> Result<(), DueMessageDeliveryError> {
        if work.peer_progress == TimerDeliveryProgress::default() {
            work.peer_progress = delivered;
        }
        let progress = TimerDeliveryProgress {
            queue_offset: 0,
            ..delivered
        };
        // From now on the files must not count any record as indexed.
        self.with_index(|index| {
            work.progress_files.sync(&progress)?;
            work.progress_files.save(&progress)?;
            *self.progress.lock() = progress;
            index.clear()
        })?;
        (
            work.delivered_end_phy_offset,
            work.last_rolled_end_phy_offset,
        ) = (0, 0);
        (
            work.confirmed_progress,
            work.written_progress,
            work.fsynced_progress,
        ) = ((0, progress), progress, progress);
        self.resume_from(work, progress)
    }

    /// Opens the index again and continues from an earlier progress.
    fn resume_from(
        &self,
        work: &mut TimerWorkerState,
        progress: TimerDeliveryProgress,
    ) -> Result<(), DueMessageDeliveryError> {
        let dir = timer_dir(&self.root);
        self.with_index(|index| {
            *index = TimerIndex::open(dir, progress.read_time_ms)?;
            Ok(())
        })?;
        work.unconfirmed_progress.clear();
        if progress != work.confirmed_progress.1 {
            work.unconfirmed_progress
                .push_back((work.delivered_end_phy_offset, progress));
        }
        work.pending_checkpoint = None;
        work.current_slot = None;
        work.timer_topic_max_offset_sample = None;
        work.entries_to_roll.clear();
        work.progress = progress;
        work.indexed_queue_offset = work.indexed_queue_offset.min(progress.queue_offset);
        work.last_indexed_record = None;
        Ok(())
    }

    /// All messages that are due before the clock's former time are already delivered, and must not
    /// be delivered again. Messages that are sent from now on may be due in the same period and
    /// have to wait.
    fn clock_set_back(
        &self,
        work: &mut TimerWorkerState,
        now: i64,
    ) -> Result<(), DueMessageDeliveryError> {
        let delivered = work.progress.read_time_ms;
        tracing::warn!(
            seconds = (delivered - now) / 1000,
            "the clock was set back: timer messages wait for the time that it shows"
        );
        let mut progress = work.progress;
        progress.queue_offset = progress.queue_offset.max(work.peer_progress.queue_offset);
        // Read first: a record that arrives meanwhile lies behind it.
        let confirmed = self.store.confirm_offset();
        let offset = progress
            .queue_offset
            .max(self.store.min_offset(TIMER_TOPIC, 0));
        let unread = self.store.query_consume_queue(TIMER_TOPIC, 0, offset, 1)?;
        let log_end = unread
            .first()
            .map_or(confirmed, |(position, ..)| position.unsigned_abs());
        let precision = self.settings.precision_ms;
        progress.roll_back_clock(now.div_euclid(precision) * precision, log_end);
        work.peer_progress = progress;
        self.rebuild_index(work, progress)
    }

    /// Reads new records of the timer topic into the index. Messages that are overdue are delivered
    /// at once. Returns whether there are more records.
    fn index_arrivals(
        &self,
        work: &mut TimerWorkerState,
        now: i64,
    ) -> Result<bool, DueMessageDeliveryError> {
        let Some(queue) = self.store.find_queue(TIMER_TOPIC, 0) else {
            return Ok(false);
        };
        let min = queue.min_offset();
        let max = queue.max_offset();
        let unit = |offset| -> Result<_, ReadError> {
            let units = self.store.query_consume_queue(TIMER_TOPIC, 0, offset, 1)?;
            Ok(units.first().map(|(position, ..)| position.unsigned_abs()))
        };
        if let Some((offset, position)) = work.last_indexed_record
            && offset >= min
            && unit(offset)? != Some(position)
        {
            tracing::warn!("the log was cut back: the timer topic is read again");
            work.indexed_queue_offset = min;
            work.last_indexed_record = None;
        }
        let from = work.indexed_queue_offset.max(min);
        if from >= max {
            return Ok(false);
        }
        let units = self
            .store
            .query_consume_queue(TIMER_TOPIC, 0, from, BATCH_MESSAGES)?;
        // A record is in its queue a moment before it is visible. Then its arrival wakes this
        // thread again.
        let places: Vec<(u64, u32)> = units
            .iter()
            .map(|(position, size, _)| (position.unsigned_abs(), size.unsigned_abs()))
            .take_while(|(position, size)| self.store.is_visible(*position, *size))
            .collect();
        let places = &places[..batch_len(places.iter().map(|place| place.1))];
        if places.is_empty() {
            return Ok(false);
        }
        let mut bytes = Vec::new();
        let records = self.store.read_records(places, &mut bytes)?;
        let mut waiting = Vec::new();
        let mut late = Vec::new();
        let mut gone = 0;
        for (record, offset) in records.into_iter().zip(from..) {
            let found = record.and_then(|place| {
                let record = &bytes[place];
                Some((record, TimerIndexEntry::from_record(record)?))
            });
            let Some((record, (unit, replaced))) = found else {
                gone += 1;
                continue;
            };
            if work.is_delivered(offset, &unit) {
                continue;
            }
            if work.destination.is_none() || unit.due_ms >= work.progress.read_time_ms {
                waiting.extend(replaced);
                waiting.push(unit);
            } else {
                late.push((unit.kind, record));
            }
        }
        if gone > 0 {
            tracing::error!(
                gone,
                "timer messages are gone from the log, or have no time"
            );
        }
        let due = self.restore_overdue(&late, now)?;
        let cursor = from + i64::try_from(places.len()).unwrap_or(0);
        let queue_offset = match work.destination {
            Some(_) => cursor,
            None => cursor.min(work.peer_progress.queue_offset),
        };
        let progress = TimerDeliveryProgress {
            queue_offset: queue_offset.max(work.progress.queue_offset),
            ..work.progress
        };
        let end = match &work.destination {
            Some(target) => self
                .deliverer
                .deliver(&due, &work.to_log(progress), target)?,
            None => 0,
        };
        self.with_index(|index| index.add(&waiting))?;
        work.indexed_queue_offset = cursor;
        let (last, size) = places[places.len() - 1];
        work.last_indexed_record = Some((cursor - 1, last));
        work.advance(end.max(last + u64::from(size)), progress);
        Ok(work.indexed_queue_offset < max)
    }

    /// The messages among these records, which are too late for the index, without recalled ones.
    fn restore_overdue<'a>(
        &self,
        records: &[(TimerRecordKind, &'a [u8])],
        now: i64,
    ) -> Result<Vec<DueDelayedMessage<'a>>, ReadError> {
        let mut cancellations = RecalledOrSupersededTimers::default();
        let mut messages = Vec::with_capacity(records.len());
        for (kind, record) in records {
            match MessageRecordView::parse(record) {
                Ok(recall) if *kind == TimerRecordKind::Delete => {
                    cancellations.add(recall.properties);
                }
                Ok(message) => messages.push(message),
                Err(error) => tracing::error!(%error, "a timer message cannot be read; dropped"),
            }
        }
        messages.retain(|message| !cancellations.covers(message.properties));
        let restore = |message| self.restore(message, now).transpose();
        messages.into_iter().filter_map(restore).collect()
    }

    /// Whether the key index has a later record of this message: its delivery, its recall, or a
    /// copy that waits instead of it (upstream `Timeline`).
    fn is_superseded(&self, message: &MessageRecordView<'_>) -> Result<bool, ReadError> {
        let text = |name| std::str::from_utf8(message.property(name)?).ok();
        let (Some(key), Some(topic)) = (text(property::UNIQ_KEY), text(property::REAL_TOPIC))
        else {
            return Ok(false);
        };
        let is_successor = |other: MessageRecordView<'_>| {
            let has_same = |name| other.property(name) == message.property(name);
            other.physical_offset > message.physical_offset
                && has_same(property::UNIQ_KEY)
                && has_same(TIMER_OUT_MS)
                && (other.topic == topic.as_bytes() || has_same(property::REAL_TOPIC))
        };
        for topic in [topic, TIMER_TOPIC] {
            let found = self.store.query(topic, key, usize::MAX, 0, i64::MAX)?;
            let mut records = found.records.iter();
            if records.any(|record| MessageRecordView::parse(record).is_ok_and(is_successor)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Delivers one batch of the messages that are due at the time `complete_until`.
    fn deliver_due(
        &self,
        work: &mut TimerWorkerState,
        complete_until: i64,
        now: i64,
        target: &DueMessageDestination,
    ) -> Result<ServiceNextStepSchedule, DueMessageDeliveryError> {
        let precision = self.settings.precision_ms;
        // A slot is delivered when the next one begins, so no message is early.
        let until = complete_until - precision;
        let mut slot = match work.current_slot.take() {
            Some(slot) => slot,
            None => match self.with_index(|index| index.take_due(until))? {
                Some((due_ms, units)) => Self::open_slot(due_ms, units, &work.progress),
                None => {
                    let next = self.with_index(|index| Ok(index.next()))?;
                    return Ok(next.map_or(ServiceNextStepSchedule::Idle, |next| {
                        ServiceNextStepSchedule::At(next + precision)
                    }));
                }
            },
        };
        if let Err(error) = self.read_cancellations(&mut slot) {
            work.current_slot = Some(slot);
            return Err(error.into());
        }
        let count = batch_len(
            slot.entries[slot.delivered_count..]
                .iter()
                .map(|unit| unit.size),
        );
        let (read_time_ms, delivered_phy_offset) =
            match slot.entries.get(slot.delivered_count + count) {
                Some(next) => (slot.due_ms, next.phy_offset),
                None => (slot.due_ms + precision, 0),
            };
        let progress = if read_time_ms >= work.progress.read_time_ms {
            TimerDeliveryProgress {
                read_time_ms,
                delivered_phy_offset,
                ..work.progress
            }
        } else {
            work.progress
        };
        let delivered = self.deliver_batch(&slot, count, now, &work.to_log(progress), target);
        if let Ok(end) = delivered {
            slot.delivered_count += count;
            work.advance(end, progress);
        }
        if slot.delivered_count < slot.entries.len() {
            work.current_slot = Some(slot);
        }
        delivered.map(|_| ServiceNextStepSchedule::Again)
    }

    /// Finds the messages of a slot that must not be delivered: recalled messages and old copies.
    fn read_cancellations(&self, slot: &mut TimerMessagesDueAtSameTime) -> Result<(), ReadError> {
        self.for_each_record(slot.unread_cancellation_entries.iter(), |record| {
            slot.cancellations.add(record.properties);
        })?;
        slot.unread_cancellation_entries = Vec::new();
        Ok(())
    }

    fn open_slot(
        due_ms: i64,
        units: Vec<TimerIndexEntry>,
        progress: &TimerDeliveryProgress,
    ) -> TimerMessagesDueAtSameTime {
        let has_rolled = units
            .iter()
            .any(|unit| unit.kind == TimerRecordKind::Rolled);
        let may_cancel =
            |unit: &&TimerIndexEntry| has_rolled || unit.kind == TimerRecordKind::Delete;
        let unread_cancellations = units.iter().filter(may_cancel).copied().collect();
        let is_open = |unit: &TimerIndexEntry| {
            unit.kind != TimerRecordKind::Delete && !progress.is_delivered(due_ms, unit.phy_offset)
        };
        TimerMessagesDueAtSameTime {
            due_ms,
            entries: units.into_iter().filter(is_open).collect(),
            delivered_count: 0,
            cancellations: RecalledOrSupersededTimers::default(),
            unread_cancellation_entries: unread_cancellations,
        }
    }

    /// Delivers the next `count` messages of a slot. `progress` includes them.
    fn deliver_batch(
        &self,
        slot: &TimerMessagesDueAtSameTime,
        count: usize,
        now: i64,
        progress: &DelayLevelAndTimerProgress,
        target: &DueMessageDestination,
    ) -> Result<u64, DueMessageDeliveryError> {
        let places: &Vec<_> = &slot.entries[slot.delivered_count..][..count]
            .iter()
            .map(place)
            .collect();
        let mut bytes = Vec::new();
        let records = self.store.read_records(places, &mut bytes)?;
        let mut due = Vec::with_capacity(records.len());
        let mut gone = 0;
        let slot_ms = slot.due_ms.to_string();
        for record in records {
            let record = record.and_then(|place| MessageRecordView::parse(&bytes[place]).ok());
            // If the log was truncated since then, there may be another record at this position.
            let is_due = |record: &MessageRecordView<'_>| {
                record.topic == TIMER_TOPIC.as_bytes()
                    && record.property(TIMER_OUT_MS) == Some(slot_ms.as_bytes())
            };
            match record.filter(is_due) {
                Some(record) if !slot.cancellations.covers(record.properties) => {
                    due.extend(self.restore(record, now)?)
                }
                Some(_) => {}
                None => gone += 1,
            }
        }
        if gone > 0 {
            tracing::error!(gone, "timer messages that are due are gone from the log");
        }
        self.deliverer.deliver(&due, progress, target)
    }

    /// The message as consumers get it.
    fn restore<'a>(
        &self,
        record: MessageRecordView<'a>,
        now: i64,
    ) -> Result<Option<DueDelayedMessage<'a>>, ReadError> {
        if self.settings.rocksdb_enabled && self.is_superseded(&record)? {
            return Ok(None);
        }
        let mut properties = record.properties.to_vec();
        if record.property(TIMER_ROLLED_FROM).is_some() {
            remove_property(&mut properties, TIMER_ROLLED_FROM);
        }
        let mut set = |name, time: i64| {
            set_property(&mut properties, name, time.to_string().as_bytes());
        };
        set(TIMER_ENQUEUE_MS, record.store_timestamp);
        set(TIMER_DEQUEUE_MS, now);
        Ok(self.deliverer.restore(record, Cow::Owned(properties)))
    }

    /// Finds the waiting messages of a part of the log that should be deleted.
    fn plan_copies(
        &self,
        work: &mut TimerWorkerState,
        log: Range<u64>,
    ) -> Result<(), DueMessageDeliveryError> {
        let from = work.progress.read_time_ms;
        let mut units = self.with_index(|index| index.only_in(from, log))?;
        let bytes = units.iter().map(|unit| unit.size as usize).sum();
        if let Err(error) = self
            .store
            .check_writable(AppendPriorityOnFullDisk::Essential, || bytes)
        {
            // A part of the copies would free nothing, and take the room that consumers need.
            tracing::error!(bytes, %error, "no room to copy timer messages out of the oldest commit log file: enlarge the volume");
            return Ok(());
        }
        units.sort_unstable_by_key(|unit| unit.phy_offset);
        tracing::info!(
            messages = units.len(),
            "waiting messages are copied out of a commit log file, so that it can be deleted"
        );
        work.entries_to_roll = units.into();
        Ok(())
    }

    /// Copies one batch of these messages to the end of the log.
    fn copy_batch(&self, work: &mut TimerWorkerState) -> Result<(), DueMessageDeliveryError> {
        let progress = work.progress;
        work.entries_to_roll
            .retain(|unit| !progress.is_delivered(unit.due_ms, unit.phy_offset));
        let count = batch_len(work.entries_to_roll.iter().map(|unit| unit.size));
        let places: Vec<_> = work.entries_to_roll.iter().take(count).map(place).collect();
        let mut bytes = Vec::new();
        let records = self.store.read_records(&places, &mut bytes)?;
        let mut copies = Vec::with_capacity(records.len());
        for (record, (position, _)) in records.into_iter().zip(&places) {
            let Some(record) = record.and_then(|at| MessageRecordView::parse(&bytes[at]).ok())
            else {
                tracing::error!(position, "a timer message is gone from the log");
                continue;
            };
            let mut properties = record.properties.to_vec();
            let mut set = |name, value: String| {
                set_property(&mut properties, name, value.as_bytes());
            };
            set(
                TIMER_ROLL_TIMES,
                roll_times(record.properties).saturating_add(1).to_string(),
            );
            set(TIMER_ROLLED_FROM, position.to_string());
            if self.deliverer.is_of_deleted_topic(&record) {
                // The copy would lie behind the deletion. This one only replaces the original in
                // the index, and is never delivered, like a recall.
                set(TIMER_DEL_UNIQKEY, format!("deleted at {position}"));
            }
            let properties = Cow::Owned(properties);
            copies.push(DueMessageDeliverer::message(
                TIMER_TOPIC,
                0,
                record,
                properties,
            ));
        }
        let end = self.deliverer.store(&copies, None)?;
        work.entries_to_roll.drain(..count);
        work.last_rolled_end_phy_offset = work.last_rolled_end_phy_offset.max(end);
        Ok(())
    }

    /// Stores the progress that is visible to consumers. Returns when to call it again, if there is
    /// more to store.
    fn save(
        &self,
        work: &mut TimerWorkerState,
    ) -> Result<Option<Duration>, DueMessageDeliveryError> {
        work.settle(self.store.confirm_offset());
        let (_, settled) = work.confirmed_progress;
        if settled != work.written_progress {
            work.progress_files
                .save(&settled)
                .map_err(DueMessageDeliveryError::TimerProgress)?;
            work.written_progress = settled;
            *self.progress.lock() = settled;
        }
        if settled == work.fsynced_progress {
            return Ok((!work.unconfirmed_progress.is_empty()).then_some(PROGRESS_POLL_INTERVAL));
        }
        let since = self.clock.monotonic().saturating_sub(work.fsynced_at);
        if since < SYNC_INTERVAL {
            return Ok(Some(SYNC_INTERVAL - since));
        }
        let (end, progress) = *work
            .pending_checkpoint
            .get_or_insert(work.confirmed_progress);
        if self.store.flushed_offset() < end {
            self.store.request_flush();
        } else {
            self.sync(work, progress)?;
        }
        Ok(Some(PROGRESS_POLL_INTERVAL))
    }

    /// Syncs the index and the progress. The delivered messages are already on disk.
    fn sync(
        &self,
        work: &mut TimerWorkerState,
        settled: TimerDeliveryProgress,
    ) -> Result<(), DueMessageDeliveryError> {
        self.with_index(TimerIndex::sync)?;
        work.progress_files
            .sync(&settled)
            .map_err(DueMessageDeliveryError::TimerProgress)?;
        self.with_index(|index| index.delete_files_before(settled.read_time_ms))?;
        work.pending_checkpoint = None;
        work.fsynced_progress = settled;
        work.fsynced_at = self.clock.monotonic();
        Ok(())
    }

    fn close(&self, mut work: TimerWorkerState) -> Result<(), DueMessageDeliveryError> {
        self.store.drive();
        work.settle(self.store.confirm_offset());
        let (end, settled) = work.confirmed_progress;
        if self.store.flushed_offset() < end && !self.store.wait_flushed(end, STOP_FLUSH_TIMEOUT) {
            return Ok(());
        }
        self.save(&mut work)?;
        self.sync(&mut work, settled)?;
        if self.store.config().raft_log.is_none() {
            self.write_for_upstream(&mut work, &settled)
                .map_err(DueMessageDeliveryError::TimerWheelExport)?;
        }
        Ok(())
    }

    /// Writes the files of upstream's timer wheel, so that Apache's broker can continue with this
    /// store.
    fn write_for_upstream(
        &self,
        work: &mut TimerWorkerState,
        settled: &TimerDeliveryProgress,
    ) -> std::io::Result<()> {
        let max = self.store.max_offset(TIMER_TOPIC, 0);
        if max == 0 && work.apache_wheel_files.checkpoint()?.is_none() {
            return Ok(());
        }
        let unit = |offset| -> Result<_, ReadError> {
            let min = self.store.min_offset(TIMER_TOPIC, 0);
            let units = self.store.query_consume_queue(TIMER_TOPIC, 0, offset, 1)?;
            let unit = units.first().filter(|_| offset >= min);
            Ok(unit.map(|(position, size, _)| (position.unsigned_abs(), size.unsigned_abs())))
        };
        let with = TimerHandOver {
            now_ms: self.clock.now_ms(),
            precision_ms: self.settings.precision_ms,
            roll_window_slots: self.settings.roll_window_slots,
            timer_log_file_size: self.settings.timer_log_file_bytes,
            last_record_phy_offset_and_size: unit(settled.queue_offset - 1)?,
            end_phy_offset: unit(settled.queue_offset)?.map_or(u64::MAX, |(position, _)| position),
        };
        let index = self.index.lock();
        let Some(index) = &*index else {
            return Ok(());
        };
        let checkpoint = work.apache_wheel_files.write(index, settled, &with)?;
        work.progress_files
            .written_for_upstream(&checkpoint, settled)
    }
}

/// Interval in which waiting progress is checked.
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_millis(100);

fn place(unit: &TimerIndexEntry) -> (u64, u32) {
    (unit.phy_offset, unit.size)
}

fn roll_times(properties: &[u8]) -> i64 {
    let times = find_property(properties, TIMER_ROLL_TIMES);
    times
        .and_then(|times| std::str::from_utf8(times).ok()?.parse().ok())
        .unwrap_or(0)
}

/// Messages that are due at the same time, in the order in which they were sent.
struct TimerMessagesDueAtSameTime {
    due_ms: i64,
    entries: Vec<TimerIndexEntry>,
    delivered_count: usize,
    cancellations: RecalledOrSupersededTimers,
    unread_cancellation_entries: Vec<TimerIndexEntry>,
}

/// The real topic of a timer record, and a `UNIQ_KEY`.
type TimerMessageKey = (Vec<u8>, Vec<u8>);

/// The messages of a slot that are not delivered. A record cancels only messages of its own topic.
#[derive(Default)]
struct RecalledOrSupersededTimers {
    recalled: HashSet<TimerMessageKey>,
    /// The highest `TIMER_ROLL_TIMES` of each message. Upstream copies a message that waits for a
    /// long time; only the last copy is delivered.
    max_roll_times_by_message: HashMap<TimerMessageKey, i64>,
}

impl RecalledOrSupersededTimers {
    fn key(properties: &[u8], name: &str) -> Option<TimerMessageKey> {
        let value = |name| find_property(properties, name).map(<[u8]>::to_vec);
        Some((value(property::REAL_TOPIC)?, value(name)?))
    }

    fn add(&mut self, properties: &[u8]) {
        if let Some((topic, key)) = Self::key(properties, TIMER_DEL_UNIQKEY) {
            // `<topic>+<UNIQ_KEY>`, or only the key in some versions of upstream.
            let key = key.strip_prefix(&*[&*topic, b"+"].concat()).unwrap_or(&key);
            self.recalled.insert((topic, key.to_vec()));
        } else if let Some(key) = Self::key(properties, property::UNIQ_KEY) {
            let times = self.max_roll_times_by_message.entry(key).or_default();
            *times = (*times).max(roll_times(properties));
        }
    }

    fn is_empty(&self) -> bool {
        self.recalled.is_empty() && self.max_roll_times_by_message.is_empty()
    }

    fn covers(&self, properties: &[u8]) -> bool {
        if self.is_empty() {
            return false;
        }
        Self::key(properties, property::UNIQ_KEY).is_some_and(|key| {
            self.recalled.contains(&key)
                || self
                    .max_roll_times_by_message
                    .get(&key)
                    .is_some_and(|times| roll_times(properties) < *times)
        })
    }
}

/// What the thread keeps between two calls of [`TimerMessageService::step`].
struct TimerWorkerState {
    progress_files: TimerProgressFiles,
    apache_wheel_files: ApacheTimerWheelFiles,
    /// Includes delivered messages that are not visible yet.
    progress: TimerDeliveryProgress,
    /// End of the last message in the log that `progress` includes.
    delivered_end_phy_offset: u64,
    /// The timer topic is in the index up to this offset. On a slave this may be ahead of the
    /// master's progress.
    indexed_queue_offset: i64,
    /// Offset and position of the last record in the index. If another record has this offset, the
    /// log was truncated.
    last_indexed_record: Option<(i64, u64)>,
    current_slot: Option<TimerMessagesDueAtSameTime>,
    /// Progress that counts when the log is visible up to the given position.
    unconfirmed_progress: VecDeque<(u64, TimerDeliveryProgress)>,
    confirmed_progress: (u64, TimerDeliveryProgress),
    written_progress: TimerDeliveryProgress,
    /// Progress that is synced once the log is on disk up to this position. It is fixed beforehand,
    /// because under steady traffic the newest delivery is never on disk.
    pending_checkpoint: Option<(u64, TimerDeliveryProgress)>,
    fsynced_progress: TimerDeliveryProgress,
    fsynced_at: Duration,
    peer_progress: TimerDeliveryProgress,
    /// The same, while the local log has not reached it.
    pending_peer_progress: Option<PeerBrokerTimerProgress>,
    /// Where this broker delivers to; None if another one delivers.
    destination: Option<DueMessageDestination>,
    /// Messages to copy out of a file that should be deleted.
    entries_to_roll: VecDeque<TimerIndexEntry>,
    /// End of the last copy.
    last_rolled_end_phy_offset: u64,
    /// The end of the timer topic at some time, and that time. Slots up to that time are delivered
    /// when the index has reached that end, because it then has all their recalls.
    timer_topic_max_offset_sample: Option<(i64, i64)>,
    /// [`MessageStore::truncation_count`] when the index was last compared with the log.
    seen_log_truncation_count: Option<u64>,
}

impl TimerWorkerState {
    fn advance(&mut self, end: u64, progress: TimerDeliveryProgress) {
        self.delivered_end_phy_offset = self.delivered_end_phy_offset.max(end);
        if progress == self.progress {
            return;
        }
        self.progress = progress;
        match self.unconfirmed_progress.back_mut() {
            Some(last) if last.0 == self.delivered_end_phy_offset => last.1 = progress,
            _ => self
                .unconfirmed_progress
                .push_back((self.delivered_end_phy_offset, progress)),
        }
    }

    /// Progress as the state log gets it. This broker may still be indexing records that the last
    /// master had handled.
    fn to_log(&self, progress: TimerDeliveryProgress) -> DelayLevelAndTimerProgress {
        DelayLevelAndTimerProgress::of_timers(TimerDeliveryProgress {
            queue_offset: progress.queue_offset.max(self.peer_progress.queue_offset),
            ..progress
        })
    }

    /// Corrects progress that belongs to a longer log than this one.
    fn rewind_to(&mut self, end: TimerQueueAndCommitLogEndOffsets) {
        let offset = self.progress.queue_offset.max(self.indexed_queue_offset);
        if offset > end.queue_offset {
            tracing::warn!(
                offset,
                corrected = end.queue_offset,
                "corrected the offset of the timer messages, which was beyond the end of their queue"
            );
            self.indexed_queue_offset = self.indexed_queue_offset.min(end.queue_offset);
            self.last_indexed_record = None;
            self.peer_progress = TimerDeliveryProgress::default();
        }
        let mut progress = self.progress;
        for known in [&mut progress, &mut self.peer_progress] {
            known.truncate(end.queue_offset, end.phy_offset);
        }
        self.advance(0, progress);
    }

    fn settle(&mut self, confirm: u64) {
        while let Some(next) = self
            .unconfirmed_progress
            .front()
            .filter(|next| next.0 <= confirm)
        {
            let old = self.confirmed_progress.1;
            let new = next.1;
            if new.read_time_ms < old.read_time_ms || new.queue_offset < old.queue_offset {
                // The clock was set back, or the log was truncated.
                self.pending_checkpoint = None;
            }
            self.confirmed_progress = *next;
            self.unconfirmed_progress.pop_front();
        }
    }

    /// Whether a record was already delivered before it was read.
    fn is_delivered(&self, offset: i64, unit: &TimerIndexEntry) -> bool {
        [&self.progress, &self.peer_progress]
            .into_iter()
            .any(|known| {
                offset < known.queue_offset && known.is_delivered(unit.due_ms, unit.phy_offset)
                    || known.rollbacks.is_delivered(unit.due_ms, unit.phy_offset)
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_cancels_only_messages_of_its_own_topic() {
        let message = |topic| format!("REAL_TOPIC\x01{topic}\x02UNIQ_KEY\x01k\x02").into_bytes();
        for (name, value) in [
            (TIMER_DEL_UNIQKEY, "A+k"),
            (TIMER_DEL_UNIQKEY, "k"),
            (TIMER_ROLL_TIMES, "1"),
        ] {
            let mut record = message("A");
            set_property(&mut record, name, value.as_bytes());
            let mut cancellations = RecalledOrSupersededTimers::default();
            cancellations.add(&record);
            assert!(cancellations.covers(&message("A")), "{name}={value}");
            assert!(!cancellations.covers(&message("B")), "{name}={value}");
        }
    }
}

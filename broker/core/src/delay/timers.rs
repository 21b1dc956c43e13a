//! Delivers timer messages: messages with a delivery time of their own, which 5.x clients set with
//! `TIMER_DELIVER_MS`, `TIMER_DELAY_SEC` or `TIMER_DELAY_MS`. They wait in the timer topic.
//!
//! On every member of a group, one thread reads the timer topic into the [`TimerIndex`]. On the
//! master, the thread also delivers: it sleeps until the next message is due, or until a timer
//! message arrives. A slave that is acting for its master delivers, too
//! ([`DueMessageDestination`]).
//!
//! Each batch of delivered messages is appended to the log together with the new delivery progress
//! ([`crate::state_log`]). The next master continues from that progress.
//!
//! The progress files, which are stored next to the index, record how far the index is complete.
//! Delivery progress is written to these files only after the messages that it covers are on disk.
//!
//! While a broker cannot derive its state from the state log, these files are its only record of
//! the progress. That is the case on the slave of an Apache master. Such a slave requests the
//! progress from its master (request code 60).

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
    ApacheTimerWheelFiles, AppendPriority, Clock, DispatchedMessage, MessageStore, ReadError,
    TIMER_DEL_UNIQKEY, TIMER_OUT_MS, TIMER_ROLL_TIMES, TIMER_ROLLED_FROM, TIMER_TOPIC,
    TimerCheckpoint, TimerDeliveryProgress, TimerHandOver, TimerIndex, TimerIndexEntry,
    TimerIndexSummary, TimerProgressFiles, TimerRecordKind, timer_dir,
};

use super::delivery::{
    BATCH_MESSAGES, DueDelayedMessage, DueMessageDeliverer, DueMessageDeliveryError,
    DueMessageDestination, RETRY_AFTER, batch_len,
};
use crate::service::{NextStep, Service, ServiceWakeupSignal};
use crate::state_log::DelayProgress;

/// The id of the timer topic's only queue.
const TIMER_QUEUE_ID: i32 = 0;
/// The maximum amount by which another member's clock is expected to be ahead of this broker's
/// clock.
const MAX_CLOCK_SKEW_MS: i64 = 10_000;
/// The interval at which the delivery progress is synced to disk, as long as it keeps changing.
const SYNC_INTERVAL: Duration = Duration::from_secs(5);
/// The pause before a corrupted index is rebuilt. It limits the rate of rebuilds on a failing disk.
const REBUILD_DELAY: Duration = Duration::from_secs(1);
/// How long shutdown waits for delivered messages to be flushed. On a timeout, the final delivery
/// progress is not saved, and the previously saved progress stays on disk.
const STOP_FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// The property of a delivered message that says when it was stored in the timer topic.
const TIMER_ENQUEUE_MS: &str = "TIMER_ENQUEUE_MS";
/// The property of a delivered message that says when it was delivered.
const TIMER_DEQUEUE_MS: &str = "TIMER_DEQUEUE_MS";
/// The space to reserve for the properties that are added when a timer message is copied or
/// delivered.
pub const TIMER_PROPERTY_BYTES: usize = 256;

/// Returns the time slot (`TIMER_OUT_MS`) of a message that is due at `due_ms`. The messages of a
/// slot are delivered when the next slot begins, so no message is delivered early.
pub fn timer_slot(due_ms: i64, precision_ms: i64) -> i64 {
    (due_ms - 1).div_euclid(precision_ms) * precision_ms
}

/// The settings of timer messages. Each field's comment names its key in `broker.conf`.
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
    /// `timerRocksDBEnable`. If it is set, the files of Apache's timer wheel do not record what has
    /// been delivered.
    pub rocksdb_enabled: bool,
}

/// Indexes the timer topic, and delivers timer messages when they are due.
pub struct TimerMessageService {
    root: PathBuf,
    store: Arc<MessageStore>,
    clock: Arc<dyn Clock>,
    deliverer: DueMessageDeliverer,
    settings: TimerSettings,
    index: Mutex<Option<TimerIndex>>,
    /// The latest confirmed delivery progress. Progress is confirmed once consumers can see all
    /// messages that it covers. This broker sends this value in response to request code 60.
    progress: Mutex<TimerDeliveryProgress>,
    inbox: Mutex<TimerInbox>,
    signal: Arc<ServiceWakeupSignal>,
    /// The worker holds this lock during each step that delivers messages, so that
    /// [`Self::end_delivery`] can wait for the step to finish.
    delivery_lock: Mutex<()>,
}

/// The inputs that other threads have left for the worker's next step.
#[derive(Default)]
struct TimerInbox {
    /// Where this broker delivers due messages, or `None` if another broker delivers them.
    destination: Option<DueMessageDestination>,
    /// Whether a leader change may have removed recent deliveries from the log, before consumers
    /// could see the delivered messages.
    may_have_lost_deliveries: bool,
    peer_progress: Option<PeerBrokerTimerProgress>,
    /// A part of the commit log that retention wants to delete, but that still contains waiting
    /// timer messages.
    expiring_commit_log_range: Option<Range<u64>>,
    /// The end offsets that the timer topic and the commit log had when this broker became master,
    /// before it accepted its first message.
    end_offsets_at_promotion: Option<EndOffsets>,
}

/// The end offsets of the timer topic and of the commit log.
#[derive(Debug, Clone, Copy)]
struct EndOffsets {
    queue_offset: i64,
    phy_offset: u64,
}

/// The timer progress of another member of the group, from its response to request code 60.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerBrokerTimerProgress {
    pub progress: TimerDeliveryProgress,
    /// The position that the local log must reach before `progress` may be used. Until then, the
    /// local log lacks some messages that `progress` counts as delivered. These messages would be
    /// lost if this broker used `progress` and the other member then failed.
    pub required_phy_offset: u64,
    /// Whether the progress comes from the master. It can also come from a slave, because a
    /// starting master asks its slaves. The master adopts a slave's progress only if that progress
    /// is ahead of its own.
    pub from_master: bool,
}

impl PeerBrokerTimerProgress {
    /// Wraps progress that was read from the state log. Such progress is usable immediately: it
    /// follows the delivered messages in the log, so the local log already has those messages.
    pub fn logged(progress: TimerDeliveryProgress) -> Self {
        Self {
            progress,
            required_phy_offset: 0,
            from_master: true,
        }
    }

    /// Decodes a response to request code 60. Returns `None` if it is malformed.
    ///
    /// The response begins with upstream's checkpoint. A RocketCluster broker appends an extension:
    /// its exact progress, followed by 8 bytes with the required log position. If the extension is
    /// missing, the progress is derived from the checkpoint, and `end` is used as the required
    /// position.
    pub fn decode(response: &[u8], end: u64, from_master: bool) -> Option<Self> {
        let extension = response.get(TimerCheckpoint::LEN..).unwrap_or_default();
        if let Some((progress, required_offset)) = extension.split_last_chunk::<8>()
            && progress.len() == TimerDeliveryProgress::LEN
        {
            return Some(Self {
                progress: TimerDeliveryProgress::decode(progress)?,
                required_phy_offset: u64::from_be_bytes(*required_offset),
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

    /// Whether this progress should be ignored, because it comes from a slave and is not ahead of
    /// `other`.
    fn is_outdated_by(&self, other: &TimerDeliveryProgress) -> bool {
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

    fn step(&mut self) -> NextStep {
        let work = match &mut self.state {
            Some(work) => work,
            None => match self.timers.open() {
                Ok(work) => self.state.insert(work),
                Err(error) => {
                    tracing::error!(%error, "the timer index cannot be opened, so no timer message is delivered; will try again");
                    return NextStep::Retry(RETRY_AFTER);
                }
            },
        };

        self.timers.step(work).unwrap_or_else(|failure| {
            if !matches!(failure, DueMessageDeliveryError::Busy(_)) {
                tracing::warn!(%failure, "cannot deliver timer messages; will try again");
            }
            if self.timers.is_index_corrupted() {
                return NextStep::Retry(REBUILD_DELAY);
            }
            NextStep::Retry(failure.retry_delay())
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

    /// Returns the timer service, which runs on masters and slaves. When the service stops, it
    /// saves the delivery progress, and also writes the timer files that Apache's broker reads.
    pub fn service(self: &Arc<Self>) -> impl Service + use<> {
        TimerWorker {
            timers: Arc::clone(self),
            state: None,
        }
    }

    /// If the delivery progress is past the end of the timer topic, moves the progress back to that
    /// end.
    ///
    /// The progress can be past the end if the log was removed or truncated, or if the progress
    /// came from another broker. Call this before a master accepts its first message; otherwise
    /// that message could be considered delivered.
    pub fn correct_offset(&self) {
        let queue = self.store.find_queue(TIMER_TOPIC, TIMER_QUEUE_ID);
        let end = EndOffsets {
            queue_offset: queue.map_or(0, |queue| queue.end_offset()),
            phy_offset: self.store.appended_offset(),
        };
        self.wake(|inbox| inbox.end_offsets_at_promotion = Some(end));
    }

    /// Starts delivering to `target`.
    pub fn deliver_to(&self, target: DueMessageDestination) {
        self.wake(|inbox| inbox.destination = Some(target));
    }

    /// Stops delivering. Once this returns, no further message is delivered.
    pub fn end_delivery(&self) {
        self.wake(|inbox| inbox.destination = None);

        // Wait for a step that is still delivering.
        drop(self.delivery_lock.lock());
    }

    /// Applies `change` to the inbox and wakes the worker.
    fn wake(&self, change: impl FnOnce(&mut TimerInbox)) {
        change(&mut self.inbox.lock());
        self.signal.wake();
    }

    /// Must be called with each batch of new records. Wakes the worker thread if the batch contains
    /// a timer message.
    pub fn on_messages_arrived(&self, arrivals: &[DispatchedMessage]) {
        if arrivals
            .iter()
            .any(|arrival| arrival.queue.topic() == TIMER_TOPIC)
        {
            self.signal.wake();
        }
    }

    /// Hands the progress of another member to the worker. If this broker is delivering timer
    /// messages itself, the worker does not take the progress until delivery stops.
    pub fn apply_peer_progress(&self, peer: PeerBrokerTimerProgress) {
        self.wake(|inbox| match inbox.peer_progress {
            Some(pending) if peer.is_outdated_by(&pending.progress) => {}
            _ => inbox.peer_progress = Some(peer),
        });
    }

    /// Rolls back the deliveries that consumers cannot see yet, so that those messages are
    /// delivered again. Must be called whenever a leader change may have lost the newest records of
    /// the log.
    pub fn roll_back(&self) {
        self.wake(|inbox| inbox.may_have_lost_deliveries = true);
    }

    /// Returns whether retention may delete `log_range` from the commit log, which is the case if
    /// no undelivered timer message is stored there.
    ///
    /// If there are such messages, asks the timer worker to copy them to the end of the log. Only
    /// the worker of a master makes these copies.
    pub fn can_release(&self, log_range: Range<u64>) -> bool {
        if !self.settings.enabled {
            return true;
        }

        // A rebuild of the index changes both the index and the progress while it holds the index
        // lock. So take that lock before reading the progress, so that the two match.
        let index = self.index.lock();
        let progress = *self.progress.lock();

        // The range can hold two kinds of undelivered messages. The first kind is not indexed yet.
        // These messages begin at `progress.queue_offset` in the timer topic. That topic is in log
        // order, so it is enough to check the first of them.
        let Ok(first_unindexed) = self.timer_record_location(progress.queue_offset) else {
            return false;
        };
        let has_unindexed =
            first_unindexed.is_some_and(|(position, _)| log_range.contains(&position));

        // The second kind is indexed but not delivered yet.
        let indexed = match &*index {
            Some(index) => index.entries_stored_only_in(progress.read_time_ms, log_range.clone()),
            // The index is not open yet, so deleting is safe only if the timer topic is unused.
            None => return self.store.max_offset(TIMER_TOPIC, TIMER_QUEUE_ID) == 0,
        };
        drop(index);

        let are_indexed_delivered = match indexed {
            Ok(entries) => entries
                .iter()
                .all(|entry| progress.is_delivered(entry.due_ms, entry.phy_offset)),
            Err(error) => {
                tracing::error!(%error, "the timer index cannot be read");
                false
            }
        };
        if are_indexed_delivered && !has_unindexed {
            return true;
        }

        // Ask the worker to copy the messages. But the worker may be in the middle of delivering
        // the messages of one due time, and must finish that delivery first. On a full disk, this
        // could deadlock: the delivery waits for free space, and retention waits for the delivery.
        // `note_blocked_retention` prevents that, by letting the delivery use the reserved disk
        // space.
        self.deliverer.note_blocked_retention(log_range.end);
        self.wake(|inbox| inbox.expiring_commit_log_range = Some(log_range));
        false
    }

    /// Returns the log position and the size of the timer topic's record at `queue_offset`.
    fn timer_record_location(&self, queue_offset: i64) -> Result<Option<(u64, u32)>, ReadError> {
        let max_count = 1;
        let entries =
            self.store
                .query_consume_queue(TIMER_TOPIC, TIMER_QUEUE_ID, queue_offset, max_count)?;
        Ok(entries
            .first()
            .map(|(position, size, _)| (position.unsigned_abs(), size.unsigned_abs())))
    }

    /// Encodes the response to request code 60. The bytes after upstream's checkpoint are read only
    /// by RocketCluster brokers.
    pub fn encode_for_slaves(&self) -> Option<Vec<u8>> {
        if !self.settings.enabled {
            return None;
        }

        let progress = *self.progress.lock();
        let checkpoint = TimerCheckpoint {
            last_read_time_ms: progress.read_time_ms,
            timer_queue_offset: progress.queue_offset,
            master_timer_queue_offset: progress.queue_offset,
            // When an Apache master restarts, it adopts the progress with the highest
            // `version_counter`. Using the read time as the counter makes the most advanced
            // progress win.
            version_counter: progress.read_time_ms,
            ..TimerCheckpoint::default()
        };

        let mut bytes = checkpoint.encode().to_vec();
        bytes.extend(progress.encode());
        // Append the log position that the receiver's log must reach before it may use this
        // progress. All messages that count as delivered lie below that position.
        bytes.extend(self.store.confirm_offset().to_be_bytes());
        Some(bytes)
    }

    /// Returns how far delivery lags: the seconds since the first waiting message was due, and the
    /// number of records in the timer topic that are not indexed yet.
    pub fn delivery_lag(&self) -> (i64, i64) {
        let next_slot_ms = self.index.lock().as_mut().and_then(|index| index.next());
        let overdue_ms = next_slot_ms.map_or(0, |slot_ms| {
            self.clock.now_ms() - slot_ms - self.settings.precision_ms
        });

        let progress_offset = self.progress.lock().queue_offset;
        let indexed_offset =
            progress_offset.max(self.store.min_offset(TIMER_TOPIC, TIMER_QUEUE_ID));
        let unindexed_count = self.store.max_offset(TIMER_TOPIC, TIMER_QUEUE_ID) - indexed_offset;

        (overdue_ms.max(0) / 1000, unindexed_count.max(0))
    }

    /// Returns the number of timer messages that are still to be delivered. Reads the whole timer
    /// index, and returns `None` if the index is not open or cannot be read.
    ///
    /// The result may be too high, because every record of the timer topic that is not indexed yet
    /// counts as a message to deliver.
    ///
    /// Returns `Some(0)` while timers are disabled, even if the store holds timer messages.
    pub fn undelivered(&self) -> Option<i64> {
        if !self.settings.enabled {
            return Some(0);
        }

        // Count the unindexed records before reading the index. In the opposite order, a record
        // that is indexed in between would be missed.
        let (_, unindexed_count) = self.delivery_lag();
        let progress = *self.progress.lock();

        // Entries with the same due time form a *slot*. Count slot by slot, because a recall (an
        // entry that cancels a message) applies only within its own slot. The entries are visited
        // in order of due time, so a slot is complete when the due time changes.
        let mut waiting_count = 0;
        let mut slot_entries: Vec<TimerIndexEntry> = Vec::new();
        let visit_entry = |entry: TimerIndexEntry| {
            if slot_entries
                .last()
                .is_some_and(|last| last.due_ms != entry.due_ms)
            {
                waiting_count +=
                    self.count_deliverable(std::mem::take(&mut slot_entries), &progress)?;
            }
            slot_entries.push(entry);
            Ok(())
        };
        let index = self.index.lock();
        index
            .as_ref()?
            .for_each(progress.read_time_ms, visit_entry)
            .ok()?;
        drop(index);

        // The last slot has not been counted yet.
        let last_slot_count = self.count_deliverable(slot_entries, &progress).ok()?;
        Some(waiting_count + last_slot_count + unindexed_count)
    }

    /// Counts how many messages of a slot would actually be delivered. `entries` are the slot's
    /// index entries. Messages that are cancelled, already delivered or of a deleted topic do not
    /// count.
    fn count_deliverable(
        &self,
        entries: Vec<TimerIndexEntry>,
        progress: &TimerDeliveryProgress,
    ) -> Result<i64, ReadError> {
        let due_ms = entries.first().map_or(0, |entry| entry.due_ms);
        let mut slot = Self::open_slot(due_ms, entries, progress);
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

    /// Calls `visit` with the record of each entry, skipping records that are no longer in the log.
    fn for_each_record<'a>(
        &self,
        entries: impl Iterator<Item = &'a TimerIndexEntry>,
        mut visit: impl FnMut(&MessageRecordView<'_>),
    ) -> Result<(), ReadError> {
        let locations: Vec<_> = entries.map(location_of).collect();
        let mut remaining = locations.as_slice();
        let mut bytes = Vec::new();

        while !remaining.is_empty() {
            let count = batch_len(remaining.iter().map(|(_, size)| *size));
            let (batch, rest) = remaining.split_at(count);
            remaining = rest;

            bytes.clear();
            let ranges = self.store.read_records(batch, &mut bytes)?;
            for range in ranges.into_iter().flatten() {
                if let Ok(record) = MessageRecordView::parse(&bytes[range]) {
                    visit(&record);
                }
            }
        }
        Ok(())
    }

    /// Returns the number of waiting messages per topic, omitting topics that have none. The caller
    /// supplies the names in `topics`, because the index holds only hashes of topic names. Returns
    /// `None` if the index is not open.
    pub fn waiting<'a>(
        &self,
        topics: impl Iterator<Item = &'a str>,
    ) -> Option<Vec<(&'a str, i64)>> {
        let index = self.index.lock();
        let counts_by_hash = index.as_ref()?.waiting();
        drop(index);
        let count = |topic| counts_by_hash.get(&java_string_hash(topic)).copied();
        let counts = topics.filter_map(|topic| Some((topic, count(topic)?)));
        Some(counts.filter(|(_, count)| *count > 0).collect())
    }

    /// Encodes the number of waiting messages per topic as the response to request code 61.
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

        let response = serde_json::json!({ "dataVersion": version, "timingCount": counts });
        Some(response.to_string())
    }

    /// Reads the record at `phy_offset` and returns its index entry, if it is a timer record.
    fn read_index_entry_at(&self, phy_offset: u64) -> Result<Option<TimerIndexEntry>, ReadError> {
        let record = self.store.record_at_known_position(phy_offset)?;
        Ok(record.and_then(|record| Some(TimerIndexEntry::from_record(&record)?.0)))
    }

    /// Opens the timer index and the progress files, and returns the worker's initial state. The
    /// worker resumes where the last user of the store stopped, whether that was this broker or
    /// Apache's broker.
    fn open(&self) -> std::io::Result<TimerWorkerState> {
        let apache_wheel_files = ApacheTimerWheelFiles::new(&self.root);
        let apache_checkpoint = apache_wheel_files.checkpoint()?;
        let disk = self.store.disk();
        let dir = timer_dir(&self.root);
        let (mut progress_files, saved_progress) =
            TimerProgressFiles::open(Arc::clone(disk), &dir, apache_checkpoint.as_ref())?;

        let (index, progress) = match saved_progress {
            Some((progress, summary)) => (
                TimerIndex::open(Arc::clone(disk), dir, progress.read_time_ms, summary)?,
                progress,
            ),
            None => {
                // This broker has no saved progress to resume from: either the store is new, or
                // Apache's broker was its last user. Import the waiting messages from the *timer
                // wheel*, which is Apache's equivalent of the index.
                let earliest_read_time_ms = i64::MIN;
                let no_entries = TimerIndexSummary::default();
                let mut index =
                    TimerIndex::open(Arc::clone(disk), dir, earliest_read_time_ms, no_entries)?;
                let progress =
                    self.import_timer_wheel(&mut index, &apache_wheel_files, apache_checkpoint)?;
                let summary = index.summary(progress.read_time_ms);
                progress_files.sync(&progress, summary)?;
                progress_files.save(&progress, summary)?;
                (index, progress)
            }
        };

        *self.index.lock() = Some(index);
        *self.progress.lock() = progress;

        // Nothing has been delivered since this start.
        let delivered_end_phy_offset = 0;
        Ok(TimerWorkerState {
            progress_files,
            apache_wheel_files,
            progress,
            delivered_end_phy_offset,
            indexed_queue_offset: progress.queue_offset,
            last_indexed_record: None,
            current_slot: None,
            unconfirmed_progress: VecDeque::new(),
            confirmed_progress: (delivered_end_phy_offset, progress),
            written_progress: progress,
            progress_awaiting_flush: None,
            fsynced_progress: progress,
            fsynced_at: self.clock.monotonic(),
            inherited_progress: TimerDeliveryProgress::default(),
            pending_peer_progress: None,
            destination: None,
            entries_to_copy: VecDeque::new(),
            last_copy_end_phy_offset: 0,
            queue_end_sample: None,
            seen_log_truncation_count: None,
        })
    }

    /// Apache's broker keeps its waiting timer messages in a *timer wheel*. This function replaces
    /// the content of `index` with the messages of the wheel in this store. Returns the delivery
    /// progress from which to continue.
    ///
    /// The wheel is unreliable if it has no `checkpoint`, or if Apache's broker kept its timers in
    /// RocksDB. In these cases the index stays empty and the returned progress has queue offset 0,
    /// so that the whole timer topic is indexed again.
    fn import_timer_wheel(
        &self,
        index: &mut TimerIndex,
        wheel_files: &ApacheTimerWheelFiles,
        checkpoint: Option<TimerCheckpoint>,
    ) -> std::io::Result<TimerDeliveryProgress> {
        index.clear()?;
        let has_checkpoint = checkpoint.is_some();
        let checkpoint = checkpoint.unwrap_or_default();

        // Read the wheel. The result also has `read_time_ms`, the time before which all messages
        // are delivered.
        //
        // `wheel_files.read` looks up records through the callback `entry_at`. The callback cannot
        // return an error, so it leaves the error in `read_error`.
        let read_error = Cell::new(None);
        let entry_at = |phy_offset, _| {
            self.read_index_entry_at(phy_offset)
                .unwrap_or_else(|error| {
                    read_error.set(Some(error));
                    None
                })
        };
        let (mut entries, read_time_ms) =
            wheel_files.read(checkpoint.last_read_time_ms, &entry_at)?;
        if let Some(error) = read_error.take() {
            return Err(error.into());
        }

        // Fill the index with the wheel's entries. If the wheel is unreliable, discard the entries
        // and keep only `read_time_ms`.
        let is_wheel_unreliable = self.settings.rocksdb_enabled || !has_checkpoint;
        if is_wheel_unreliable {
            entries.clear();
        }
        index.add(&entries)?;
        index.sync()?;
        if !entries.is_empty() {
            tracing::info!(
                messages = entries.len(),
                "timer messages of upstream are taken over"
            );
        }

        let queue_offset = if is_wheel_unreliable {
            0
        } else {
            resume_offset(&checkpoint)
        };
        Ok(TimerDeliveryProgress {
            read_time_ms,
            queue_offset,
            ..TimerDeliveryProgress::default()
        })
    }

    fn with_index<T>(
        &self,
        operation: impl FnOnce(&mut TimerIndex) -> std::io::Result<T>,
    ) -> Result<T, DueMessageDeliveryError> {
        let mut index = self.index.lock();
        let index = index
            .as_mut()
            .ok_or(DueMessageDeliveryError::TimerIndexClosed)?;
        operation(index).map_err(DueMessageDeliveryError::TimerIndex)
    }

    /// Runs one step of the timer worker, and returns when to run the next step. A step does the
    /// following:
    ///
    /// 1. It applies the inputs that other threads have left in `inbox`.
    /// 2. It indexes new records of the timer topic.
    /// 3. It delivers due messages.
    /// 4. If retention wants to delete a log segment, it copies the waiting messages out of that
    ///    segment.
    /// 5. It saves the progress.
    ///
    /// Every broker of a group indexes records and saves its progress. A broker delivers messages
    /// only if it has a `destination` for them. The master has one, and so does a slave that acts
    /// for an absent master.
    fn step(&self, work: &mut TimerWorkerState) -> Result<NextStep, DueMessageDeliveryError> {
        let inputs = self.take_inputs(work);
        self.rebuild_index_if_truncated(work)?;
        self.update_progress_from_inputs(work, &inputs)?;

        let is_delivering = inputs.destination.is_some();
        let is_master = matches!(inputs.destination, Some(DueMessageDestination::OwnLog));
        work.destination = inputs.destination;

        // Nothing may be delivered after another thread has called `end_delivery`. That function
        // clears the destination in `inbox`, and then waits for the delivery lock. The call may
        // have happened after `take_inputs` above, so take the lock and then check `inbox` again.
        let _delivery_guard = is_delivering.then(|| self.delivery_lock.lock());
        if is_delivering && self.inbox.lock().destination.is_none() {
            return Ok(NextStep::Again);
        }

        let expiring_range = inputs.expiring_commit_log_range;
        let now = self.clock.now_ms();
        if !self.rebuild_index_if_corrupted(work)? {
            self.leave_for_next_step(expiring_range);
            return Ok(no_later_than(NextStep::Idle, now, PROGRESS_POLL_INTERVAL));
        }

        if is_delivering && now < work.progress.read_time_ms {
            // The clock is behind `read_time_ms`, the time that delivery has already reached. A
            // small difference may be clock skew between brokers, so wait until the clock has
            // caught up. A larger difference means that the clock was set back.
            let may_be_clock_skew = now + MAX_CLOCK_SKEW_MS >= work.progress.read_time_ms;
            if may_be_clock_skew {
                self.leave_for_next_step(expiring_range);
                return Ok(NextStep::At(work.progress.read_time_ms));
            }
            self.handle_clock_rollback(work, now)?;
        }

        let queue = self.store.find_queue(TIMER_TOPIC, TIMER_QUEUE_ID);
        let (queue_start, queue_end) =
            queue.map_or((0, 0), |queue| (queue.min_offset(), queue.end_offset()));
        let (mut next_step, has_unindexed) =
            self.index_and_deliver(work, queue_start..queue_end, now)?;

        // The master replicates its progress to the slaves through the *state log*. Each delivery
        // writes the progress there, but the progress can also advance without a delivery. So
        // report the progress here too, unless the timer topic has never been used.
        if is_master && queue_end > 0 {
            self.deliverer
                .note_progress(&work.progress_for_state_log(work.progress));
        }

        // Only a master copies messages, because the copies go into the broker's own log. A slave
        // never writes to its own log, even while it acts for the master.
        let has_copied = is_master && self.copy_expiring(work, expiring_range, has_unindexed)?;
        if has_unindexed || has_copied {
            next_step = NextStep::Again;
        }

        Ok(match self.save_confirmed_progress(work)? {
            Some(save_delay) => no_later_than(next_step, now, save_delay),
            None => next_step,
        })
    }

    /// Indexes one batch of new records, and then delivers one batch of due messages if possible.
    /// `queue_offsets` is the range of offsets that the timer topic's queue currently holds.
    ///
    /// Returns when delivery needs its next step, and whether unindexed records remain.
    fn index_and_deliver(
        &self,
        work: &mut TimerWorkerState,
        queue_offsets: Range<i64>,
        now: i64,
    ) -> Result<(NextStep, bool), DueMessageDeliveryError> {
        // A producer can cancel a timer message with a *recall*, which is another record in the
        // timer topic. So a message may be delivered only when all recalls up to its due time are
        // indexed. To find out when that is, take a *sample*: the timer topic's end offset and the
        // current time. Later steps keep the same sample until indexing has reached its offset.
        let (sampled_end, sampled_at) = *work
            .queue_end_sample
            .get_or_insert((queue_offsets.end, now));

        let has_unindexed = self.index_arrivals(work, now)?;

        // Records that are no longer in the queue need no indexing. Retention may have deleted the
        // oldest records, and a truncation of the log the newest.
        let indexed_end = work.indexed_queue_offset.max(queue_offsets.start);
        let required_end = sampled_end.min(queue_offsets.end);
        if indexed_end < required_end {
            // Delivery needs no wakeup time, because each record that arrives wakes this thread.
            return Ok((NextStep::Idle, has_unindexed));
        }

        // The index now contains all recalls up to `sampled_at`, so the messages that are due by
        // then can be delivered.
        work.queue_end_sample = None;
        let next_step = match work.destination.clone() {
            Some(target) => self.deliver_due(work, sampled_at.min(now), now, &target)?,
            None => NextStep::Idle,
        };
        Ok((next_step, has_unindexed))
    }

    /// Updates the delivery progress from the inputs that other threads have left since the
    /// worker's last step.
    fn update_progress_from_inputs(
        &self,
        work: &mut TimerWorkerState,
        inputs: &TimerInbox,
    ) -> Result<(), DueMessageDeliveryError> {
        if inputs.may_have_lost_deliveries {
            // Go back to the last confirmed progress, so that the messages after it are delivered
            // again.
            work.confirm_up_to(self.store.confirm_offset());
            let (_, confirmed_progress) = work.confirmed_progress;
            self.resume_from(work, confirmed_progress)?;
        }
        self.follow_peer(work, inputs.peer_progress)?;
        if let Some(end_offsets) = inputs.end_offsets_at_promotion {
            // This broker has become master. Its progress must not lie beyond the end of its own log.
            work.rewind_to(end_offsets);
        }

        let starts_delivering = inputs.destination.is_some() && work.destination.is_none();
        if starts_delivering {
            // As long as this broker was not delivering, it added even overdue records to the
            // index. Read the records after the current progress again, so that the overdue records
            // are delivered now.
            self.resume_from(work, work.progress)?;
        }
        Ok(())
    }

    /// Puts a log range that retention wants to delete back into the inbox, so that the next step
    /// handles the range. Does nothing if a newer range has arrived in the inbox.
    fn leave_for_next_step(&self, expiring_range: Option<Range<u64>>) {
        let mut inbox = self.inbox.lock();
        inbox.expiring_commit_log_range = inbox.expiring_commit_log_range.take().or(expiring_range);
    }

    /// Takes the inputs for this step out of the inbox. Two inputs stay there: the destination,
    /// which is only copied, and a peer's progress, which is not taken while this broker is
    /// delivering.
    fn take_inputs(&self, work: &mut TimerWorkerState) -> TimerInbox {
        let mut inbox = self.inbox.lock();
        if inbox.destination.is_none() || inbox.end_offsets_at_promotion.is_some() {
            // Delivery was stopped after the last step. Drop the worker's destination, even if a
            // promotion has restarted delivery in the meantime.
            work.destination = None;
        }

        TimerInbox {
            destination: inbox.destination.clone(),
            may_have_lost_deliveries: std::mem::take(&mut inbox.may_have_lost_deliveries),
            peer_progress: if work.destination.is_none() {
                inbox.peer_progress.take()
            } else {
                None
            },
            expiring_commit_log_range: inbox.expiring_commit_log_range.take(),
            end_offsets_at_promotion: inbox.end_offsets_at_promotion.take(),
        }
    }

    /// Adopts a peer's progress once the local log has reached the peer's `required_phy_offset`.
    /// `latest` is the progress that has been received since the last step, if any.
    fn follow_peer(
        &self,
        work: &mut TimerWorkerState,
        latest: Option<PeerBrokerTimerProgress>,
    ) -> Result<(), DueMessageDeliveryError> {
        let is_usable = |peer: &PeerBrokerTimerProgress| {
            peer.required_phy_offset <= self.store.confirm_offset()
        };

        // Use the newly received progress if it is already usable. Otherwise keep the progress that
        // is pending. Under load, newly received progress is always ahead of the local log. So if
        // it always replaced the pending progress, this broker would never have usable progress to
        // adopt.
        work.pending_peer_progress = latest
            .filter(is_usable)
            .or(work.pending_peer_progress)
            .or(latest);
        let Some(peer) = work.pending_peer_progress.filter(is_usable) else {
            return Ok(());
        };
        work.pending_peer_progress = None;

        // A broker that is delivering timer messages itself ignores the peer's progress.
        if work.destination.is_none() && !peer.is_outdated_by(&work.progress) {
            work.inherited_progress = peer.progress;
            self.sync_from_master(work)?;
        }
        Ok(())
    }

    /// Copies one batch of waiting messages out of the part of the log that retention wants to
    /// delete. Returns whether it processed a batch.
    fn copy_expiring(
        &self,
        work: &mut TimerWorkerState,
        expiring_range: Option<Range<u64>>,
        has_unindexed: bool,
    ) -> Result<bool, DueMessageDeliveryError> {
        // Copy nothing while a slot is partly delivered, because copying could change that slot's
        // messages.
        if work.current_slot.is_some() {
            return Ok(false);
        }

        // Messages that were copied earlier must be in the index before more copies are planned.
        let is_index_complete =
            !has_unindexed && self.store.confirm_offset() >= work.last_copy_end_phy_offset;
        if let Some(range) = expiring_range
            && is_index_complete
            && work.entries_to_copy.is_empty()
        {
            self.plan_copies(work, range)?;
        }

        if work.entries_to_copy.is_empty() {
            return Ok(false);
        }
        self.copy_batch(work)?;
        Ok(true)
    }

    /// Adopts the master's progress from `work.inherited_progress`. The local log is a copy of the
    /// master's.
    fn sync_from_master(&self, work: &mut TimerWorkerState) -> Result<(), DueMessageDeliveryError> {
        let progress = TimerDeliveryProgress {
            queue_offset: work
                .inherited_progress
                .queue_offset
                .min(work.indexed_queue_offset),
            ..work.inherited_progress
        };

        if progress.read_time_ms < work.progress.read_time_ms
            || progress.rollbacks != work.progress.rollbacks
        {
            // The master's clock was set back, or a new master has older progress. Some messages
            // that counted as delivered are therefore waiting again. The index lacks those
            // messages, so rebuild it.
            tracing::info!("the master's timers are behind: the timer topic is read again");
            return self.rebuild_index(work, progress);
        }

        self.with_index(|index| match index.skip_until(progress.read_time_ms) {
            // The rebuild of the index leaves out the delivered messages too.
            Err(_) if index.is_corrupted() => Ok(()),
            result => result,
        })?;
        work.advance(0, progress);
        Ok(())
    }

    /// Rebuilds the index if the log has lost records that are indexed. Without a rebuild, the
    /// stale index entries would point to positions that now hold other records. Also, a lost
    /// record may have replaced an earlier message in the index, and that message would stay
    /// hidden.
    fn rebuild_index_if_truncated(
        &self,
        work: &mut TimerWorkerState,
    ) -> Result<(), DueMessageDeliveryError> {
        let truncations = Some(self.store.truncation_count());
        if work.seen_log_truncation_count == truncations {
            return Ok(());
        }

        // The log may have been truncated. Drop any unconfirmed progress that waits for a position
        // past the new end of the log.
        let log_end = self.store.appended_offset();
        work.unconfirmed_progress
            .retain(|(required_offset, _)| *required_offset <= log_end);
        work.delivered_end_phy_offset = work.delivered_end_phy_offset.min(log_end);
        work.confirmed_progress.0 = work.confirmed_progress.0.min(log_end);

        // A truncation removes the newest records, so it is enough to check the newest entry.
        let newest_entry = self.with_index(|index| Ok(index.newest()))?;
        if newest_entry.is_some_and(|entry| self.is_record_lost(&entry)) {
            tracing::warn!("the timer index does not fit the log: the timer topic is read again");
            self.rebuild_index(work, work.progress)?;
        }

        work.seen_log_truncation_count = truncations;
        Ok(())
    }

    fn is_index_corrupted(&self) -> bool {
        let index = self.index.lock();
        index.as_ref().is_some_and(TimerIndex::is_corrupted)
    }

    /// Rebuilds the index if its files have lost entries. Returns false if the rebuild has to wait.
    fn rebuild_index_if_corrupted(
        &self,
        work: &mut TimerWorkerState,
    ) -> Result<bool, DueMessageDeliveryError> {
        if !self.is_index_corrupted() {
            return Ok(true);
        }

        // The rebuild leaves out the delivered messages. So wait until no leader change can remove
        // these deliveries from the log.
        work.confirm_up_to(self.store.confirm_offset());
        if !work.unconfirmed_progress.is_empty() {
            return Ok(false);
        }

        let deliveries_end = work.delivered_end_phy_offset;
        work.inherited_progress = work.including_inherited(work.progress);
        self.rebuild_index(work, work.progress)?;
        // Later progress counts these deliveries again, so its sync must wait for their flush.
        work.delivered_end_phy_offset = deliveries_end;

        self.store.report_rebuilt_index(&timer_dir(&self.root));
        Ok(true)
    }

    /// Whether the record of an index entry is gone from the log for a reason other than retention.
    fn is_record_lost(&self, entry: &TimerIndexEntry) -> bool {
        let store = &self.store;
        let position = entry.phy_offset;

        // A starting dledger member does not know yet how much of its log is committed. A record in
        // the unconfirmed part may still be valid, so do not consider it lost.
        let is_unconfirmed = store.is_raft_log()
            && (store.confirm_offset()..store.appended_offset()).contains(&position);
        if position < store.min_phy_offset() || is_unconfirmed {
            return false;
        }

        match self.read_index_entry_at(position) {
            Ok(Some(stored)) => stored.due_ms != entry.due_ms || stored.size != entry.size,
            // Treat an unreadable record as lost. At worst, the index is then rebuilt needlessly.
            Ok(None) | Err(_) => true,
        }
    }

    /// Empties the index of the waiting timer messages, so that the whole timer topic is indexed
    /// again. `delivered_progress` says which messages are already delivered. These messages are
    /// not delivered again.
    fn rebuild_index(
        &self,
        work: &mut TimerWorkerState,
        delivered_progress: TimerDeliveryProgress,
    ) -> Result<(), DueMessageDeliveryError> {
        // The progress's `queue_offset` has two roles. Indexing resumes there, and only the records
        // below it can count as delivered. The rebuild resets it to 0 for the first role, and would
        // thereby forget all deliveries.
        //
        // So remember the deliveries in `inherited_progress`, unless that field is already set.
        // Indexing skips the records that `inherited_progress` counts as delivered.
        if work.inherited_progress == TimerDeliveryProgress::default() {
            work.inherited_progress = delivered_progress;
        }
        let progress = TimerDeliveryProgress {
            queue_offset: 0,
            ..delivered_progress
        };

        // Save the new progress before clearing the index. In the opposite order, a crash between
        // the two steps would leave an empty index, although the saved progress says that records
        // are indexed.
        self.with_index(|index| {
            let no_entries = TimerIndexSummary::default();
            work.progress_files.sync(&progress, no_entries)?;
            work.progress_files.save(&progress, no_entries)?;
            *self.progress.lock() = progress;
            index.clear()
        })?;

        // The new progress is on disk already, so it waits for no confirmation, write or sync.
        work.delivered_end_phy_offset = 0;
        work.last_copy_end_phy_offset = 0;
        work.confirmed_progress = (work.delivered_end_phy_offset, progress);
        work.written_progress = progress;
        work.fsynced_progress = progress;
        self.resume_from(work, progress)
    }

    /// Continues delivery from `progress`, which may be earlier than the current progress. Reopens
    /// the index at `progress`, and discards all work in flight.
    fn resume_from(
        &self,
        work: &mut TimerWorkerState,
        progress: TimerDeliveryProgress,
    ) -> Result<(), DueMessageDeliveryError> {
        let disk = self.store.disk();
        let dir = timer_dir(&self.root);
        self.with_index(|index| {
            let summary = index.summary(progress.read_time_ms);
            *index = TimerIndex::open(Arc::clone(disk), dir, progress.read_time_ms, summary)?;
            Ok(())
        })?;

        // `progress` replaces all unconfirmed progress. If `progress` differs from the confirmed
        // progress, it becomes the only unconfirmed value and has to wait for confirmation.
        work.unconfirmed_progress.clear();
        if progress != work.confirmed_progress.1 {
            work.unconfirmed_progress
                .push_back((work.delivered_end_phy_offset, progress));
        }

        work.progress_awaiting_flush = None;
        work.current_slot = None;
        work.queue_end_sample = None;
        work.entries_to_copy.clear();
        work.progress = progress;
        work.indexed_queue_offset = work.indexed_queue_offset.min(progress.queue_offset);
        work.last_indexed_record = None;
        Ok(())
    }

    /// Handles a *rollback*: the clock was set back, so `now` is earlier than the time up to which
    /// timer messages have been delivered. Moves the delivery progress back to `now`, and rebuilds
    /// the index of the waiting messages.
    ///
    /// The clock will pass through the same period a second time. Old messages that were due in
    /// this period have been delivered, and must not be delivered again. But new messages may be
    /// due in this period too, and must be delivered. To tell them apart, the progress records the
    /// log position that separates the old messages from the new ones.
    fn handle_clock_rollback(
        &self,
        work: &mut TimerWorkerState,
        now: i64,
    ) -> Result<(), DueMessageDeliveryError> {
        let former_time_ms = work.progress.read_time_ms;
        tracing::warn!(
            seconds = (former_time_ms - now) / 1000,
            "the clock was set back: timer messages wait for the time that it shows"
        );

        let mut progress = work.including_inherited(work.progress);

        // The new messages begin at the first unhandled record. If all records are handled, the new
        // messages begin at the confirm offset, the end of the visible log. Read the confirm offset
        // before the queue, so that a record that arrives between the two reads counts as new.
        let confirm_offset = self.store.confirm_offset();
        let first_unhandled_offset = progress
            .queue_offset
            .max(self.store.min_offset(TIMER_TOPIC, TIMER_QUEUE_ID));
        let first_unhandled = self.timer_record_location(first_unhandled_offset)?;
        let new_messages_phy_offset =
            first_unhandled.map_or(confirm_offset, |(position, _)| position);

        let precision = self.settings.precision_ms;
        let current_slot_ms = now.div_euclid(precision) * precision;
        progress.roll_back_clock(current_slot_ms, new_messages_phy_offset);

        // The rebuild indexes the whole timer topic again. It skips the records that
        // `inherited_progress` counts as delivered.
        work.inherited_progress = progress;
        self.rebuild_index(work, progress)
    }

    /// Reads one batch of new records from the timer topic into the index. Returns whether more
    /// records remain.
    ///
    /// A record is *overdue* if delivery has already passed its due time. Only one broker of the
    /// group delivers timer messages, and only that broker has a `work.destination`. That broker
    /// delivers overdue records at once instead of indexing them.
    fn index_arrivals(
        &self,
        work: &mut TimerWorkerState,
        now: i64,
    ) -> Result<bool, DueMessageDeliveryError> {
        let Some(queue) = self.store.find_queue(TIMER_TOPIC, TIMER_QUEUE_ID) else {
            return Ok(false);
        };
        let min_offset = queue.min_offset();
        let max_offset = queue.max_offset();
        self.restart_indexing_if_truncated(work, min_offset)?;

        // Find the next batch of unindexed records that are visible to readers.
        let start_offset = work.indexed_queue_offset.max(min_offset);
        if start_offset >= max_offset {
            return Ok(false);
        }
        let locations = self.visible_batch(start_offset)?;
        let Some(&(last_position, last_size)) = locations.last() else {
            return Ok(false);
        };

        // Read the records, and separate the overdue ones from those that must wait. An element of
        // `records` is `None` if its record is gone from the log.
        let mut bytes = Vec::new();
        let ranges = self.store.read_records(&locations, &mut bytes)?;
        let records = ranges
            .into_iter()
            .map(|range| range.map(|range| &bytes[range]));
        let arrivals = work.classify_arrivals(records, start_offset);
        let overdue_messages = self.restore_overdue(&arrivals.overdue, now)?;

        let end_offset = start_offset + i64::try_from(locations.len()).unwrap_or(0);
        let progress = work.progress_after_indexing(end_offset);

        // Deliver the overdue messages. `delivered_end` is the log position at which the delivered
        // messages end, or 0 for none.
        let delivered_end = match &work.destination {
            Some(target) => self.deliverer.deliver(
                &overdue_messages,
                &work.progress_for_state_log(progress),
                target,
            )?,
            None => 0,
        };

        // Index the other records.
        self.with_index(|index| index.add(&arrivals.waiting))?;
        work.indexed_queue_offset = end_offset;
        work.last_indexed_record = Some((end_offset - 1, last_position));

        // Adopt the new progress. It will be saved only when consumers can see the log up to the
        // end of both the batch and the delivered messages.
        work.advance(
            delivered_end.max(last_position + u64::from(last_size)),
            progress,
        );
        Ok(work.indexed_queue_offset < max_offset)
    }

    /// Restarts indexing at `min_offset` if the log was truncated. A truncation is detected when
    /// the last indexed record is no longer found at its queue offset.
    fn restart_indexing_if_truncated(
        &self,
        work: &mut TimerWorkerState,
        min_offset: i64,
    ) -> Result<(), ReadError> {
        let Some((offset, indexed_position)) = work.last_indexed_record else {
            return Ok(());
        };
        if offset < min_offset {
            return Ok(());
        }

        let entries = self
            .store
            .query_consume_queue(TIMER_TOPIC, TIMER_QUEUE_ID, offset, 1)?;
        let current_position = entries
            .first()
            .map(|(position, ..)| position.unsigned_abs());
        if current_position != Some(indexed_position) {
            tracing::warn!("the log was cut back: the timer topic is read again");
            work.indexed_queue_offset = min_offset;
            work.last_indexed_record = None;
        }
        Ok(())
    }

    /// The log positions and sizes of one batch of visible records in the timer topic, from
    /// `start_offset` on.
    fn visible_batch(&self, start_offset: i64) -> Result<Vec<(u64, u32)>, ReadError> {
        let entries = self.store.verified_queue_entries(
            TIMER_TOPIC,
            TIMER_QUEUE_ID,
            start_offset,
            BATCH_MESSAGES,
        )?;

        // A record appears in the timer queue a moment before it becomes visible. Such a record can
        // be left for later, because this thread is woken when the record becomes visible.
        let mut locations: Vec<(u64, u32)> = entries
            .iter()
            .map(|(position, size, _)| (position.unsigned_abs(), size.unsigned_abs()))
            .take_while(|(position, size)| self.store.is_visible(*position, *size))
            .collect();
        let count = batch_len(locations.iter().map(|(_, size)| *size));
        locations.truncate(count);
        Ok(locations)
    }

    /// Prepares overdue records for delivery. A record is overdue if its slot had already passed
    /// when the record arrived. A message is left out if `records` also contains a recall of that
    /// message.
    fn restore_overdue<'a>(
        &self,
        records: &[(TimerRecordKind, &'a [u8])],
        now: i64,
    ) -> Result<Vec<DueDelayedMessage<'a>>, ReadError> {
        let mut cancellations = Cancellations::default();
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

    /// Whether the key index has a later record that supersedes this message (upstream `Timeline`).
    /// A timer message is superseded by its delivered form, by a recall, or by a copy that waits in
    /// place of the original. A message that lacks a `UNIQ_KEY` or a real topic is never
    /// superseded.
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

        // Search both topics in which a superseding record can be stored: a delivered message is in
        // its real topic, and recalls and copies are in the timer topic.
        for queried_topic in [topic, TIMER_TOPIC] {
            let matches = self
                .store
                .query(queried_topic, key, usize::MAX, 0, i64::MAX)?;
            let mut records = matches.records.iter();
            if records.any(|record| MessageRecordView::parse(record).is_ok_and(is_successor)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Delivers one batch of due timer messages.
    ///
    /// A *recall* is a record that cancels a timer message. The caller guarantees that the index
    /// contains all recalls that were sent up to the time `recalls_indexed_until`. Only messages
    /// that are due by that time are delivered, so that no recall is missed.
    ///
    /// Returns `Again` after delivering a batch. If nothing is due, returns the time at which the
    /// next messages are due, or `Idle` if the index is empty.
    fn deliver_due(
        &self,
        work: &mut TimerWorkerState,
        recalls_indexed_until: i64,
        now: i64,
        target: &DueMessageDestination,
    ) -> Result<NextStep, DueMessageDeliveryError> {
        let precision = self.settings.precision_ms;

        // A *slot* holds the messages that are due within one interval of `precision` ms. A slot is
        // delivered only when its interval has ended, so that no message is early. `latest_slot_ms`
        // is therefore the latest start time of a slot that may be delivered.
        let latest_slot_ms = recalls_indexed_until - precision;

        // Continue with a partly delivered slot, or else take the next due slot from the index.
        let mut slot = match work.current_slot.take() {
            Some(slot) => slot,
            None => match self.with_index(|index| index.take_due(latest_slot_ms))? {
                Some((due_ms, entries)) => Self::open_slot(due_ms, entries, &work.progress),
                None => {
                    let next_slot_ms = self.with_index(|index| Ok(index.next()))?;
                    return Ok(next_slot_ms
                        .map_or(NextStep::Idle, |slot_ms| NextStep::At(slot_ms + precision)));
                }
            },
        };

        if let Err(error) = self.read_cancellations(&mut slot) {
            // `take_due` has removed the slot from the index, so keep the slot here for the next
            // attempt.
            work.current_slot = Some(slot);
            return Err(error.into());
        }

        let batch_count = batch_len(
            slot.entries[slot.delivered_count..]
                .iter()
                .map(|entry| entry.size),
        );
        let progress = slot.progress_after_batch(batch_count, work.progress, precision);

        // Deliver the batch. Keep an unfinished slot for the next step, even if the delivery fails.
        let result = self.deliver_batch(
            &slot,
            batch_count,
            now,
            &work.progress_for_state_log(progress),
            target,
        );
        if let Ok(deliveries_end) = result {
            slot.delivered_count += batch_count;
            work.advance(deliveries_end, progress);
        }
        if slot.delivered_count < slot.entries.len() {
            work.current_slot = Some(slot);
        }
        result.map(|_| NextStep::Again)
    }

    /// Finds the messages of a slot that must not be delivered: recalled messages and old copies.
    fn read_cancellations(&self, slot: &mut DueSlot) -> Result<(), ReadError> {
        self.for_each_record(slot.unread_cancellation_entries.iter(), |record| {
            slot.cancellations.add(record.properties);
        })?;
        slot.unread_cancellation_entries = Vec::new();
        Ok(())
    }

    /// Prepares the slot with these entries for delivery, leaving out the messages that are already
    /// delivered according to `progress`.
    fn open_slot(
        due_ms: i64,
        entries: Vec<TimerIndexEntry>,
        progress: &TimerDeliveryProgress,
    ) -> DueSlot {
        // Select the records that may cancel other messages, for `read_cancellations`. Recalls are
        // always selected. If the slot contains copies, all of its records are selected, because
        // they are needed to find the last copy of each message.
        let has_rolled = entries
            .iter()
            .any(|entry| entry.kind == TimerRecordKind::Rolled);
        let may_cancel =
            |entry: &&TimerIndexEntry| has_rolled || entry.kind == TimerRecordKind::Delete;
        let unread_cancellations = entries.iter().filter(may_cancel).copied().collect();

        let is_undelivered = |entry: &TimerIndexEntry| {
            entry.kind != TimerRecordKind::Delete
                && !progress.is_delivered(due_ms, entry.phy_offset)
        };
        DueSlot {
            due_ms,
            entries: entries.into_iter().filter(is_undelivered).collect(),
            delivered_count: 0,
            cancellations: Cancellations::default(),
            unread_cancellation_entries: unread_cancellations,
        }
    }

    /// A *slot* holds the timer messages of one due time. Delivers the next `count` messages of
    /// `slot` to `target`, but skips messages that are cancelled or gone from the log. `progress`
    /// is the delivery progress after this batch, and is appended to the log together with the
    /// messages.
    ///
    /// Returns the log position at which the last delivered message ends, or 0 if no message was
    /// stored in this broker's log.
    fn deliver_batch(
        &self,
        slot: &DueSlot,
        count: usize,
        now: i64,
        progress: &DelayProgress,
        target: &DueMessageDestination,
    ) -> Result<u64, DueMessageDeliveryError> {
        let batch = &slot.entries[slot.delivered_count..][..count];
        let locations: Vec<_> = batch.iter().map(location_of).collect();
        let mut bytes = Vec::new();
        let ranges = self.store.read_records(&locations, &mut bytes)?;

        let mut due_messages = Vec::with_capacity(ranges.len());
        let mut missing_count = 0;
        let slot_ms = slot.due_ms.to_string();
        for range in ranges {
            let record = range.and_then(|range| MessageRecordView::parse(&bytes[range]).ok());
            // If the log was truncated after the message was indexed, another record may now be at
            // the message's position.
            let belongs_to_slot = |record: &MessageRecordView<'_>| {
                record.topic == TIMER_TOPIC.as_bytes()
                    && record.property(TIMER_OUT_MS) == Some(slot_ms.as_bytes())
            };
            let Some(record) = record.filter(belongs_to_slot) else {
                missing_count += 1;
                continue;
            };

            // A message is cancelled if its producer has recalled it. A message also counts as
            // cancelled if it was copied to the end of the log, because the copy is delivered
            // instead.
            let is_cancelled = slot.cancellations.covers(record.properties);
            if !is_cancelled {
                due_messages.extend(self.restore(record, now)?);
            }
        }
        if missing_count > 0 {
            tracing::error!(
                gone = missing_count,
                "timer messages that are due are gone from the log"
            );
        }

        self.deliverer.deliver(&due_messages, progress, target)
    }

    /// Prepares a timer record for delivery, with the properties that consumers see. Returns `None`
    /// if it must not be delivered.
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

    /// Adds the waiting messages in the range `log` to `work.entries_to_copy`, so that retention
    /// can later delete that range. Adds nothing unless the disk has room for copies of all these
    /// messages.
    fn plan_copies(
        &self,
        work: &mut TimerWorkerState,
        log: Range<u64>,
    ) -> Result<(), DueMessageDeliveryError> {
        let read_time_ms = work.progress.read_time_ms;
        let mut entries =
            self.with_index(|index| index.entries_stored_only_in(read_time_ms, log))?;

        let bytes = entries.iter().map(|entry| entry.size as usize).sum();
        if let Err(error) = self
            .store
            .check_writable(AppendPriority::Essential, || bytes)
        {
            // Do not copy just some of the messages. The old file still could not be deleted, and
            // the copies would use up the disk space that consumers need.
            tracing::error!(bytes, %error, "no room to copy timer messages out of the oldest commit log file: enlarge the volume");
            return Ok(());
        }

        entries.sort_unstable_by_key(|entry| entry.phy_offset);
        tracing::info!(
            messages = entries.len(),
            "waiting messages are copied out of a commit log file, so that it can be deleted"
        );
        work.entries_to_copy = entries.into();
        Ok(())
    }

    /// Copies one batch of timer messages out of a segment that retention wants to delete.
    /// [`Self::plan_copies`] has queued these messages in `work.entries_to_copy`.
    ///
    /// The copies are appended to the timer topic, and are later delivered instead of the
    /// originals.
    fn copy_batch(&self, work: &mut TimerWorkerState) -> Result<(), DueMessageDeliveryError> {
        // Messages that were delivered since they were queued need no copy.
        let progress = work.progress;
        work.entries_to_copy
            .retain(|entry| !progress.is_delivered(entry.due_ms, entry.phy_offset));

        let count = batch_len(work.entries_to_copy.iter().map(|entry| entry.size));
        let locations: Vec<_> = work
            .entries_to_copy
            .iter()
            .take(count)
            .map(location_of)
            .collect();
        let mut bytes = Vec::new();
        let ranges = self.store.read_records(&locations, &mut bytes)?;

        let mut copies = Vec::with_capacity(ranges.len());
        for (range, (position, _)) in ranges.into_iter().zip(&locations) {
            let Some(record) = range.and_then(|range| MessageRecordView::parse(&bytes[range]).ok())
            else {
                tracing::error!(position, "a timer message is gone from the log");
                continue;
            };
            let properties = Cow::Owned(self.properties_for_copy(&record, *position));
            copies.push(DueMessageDeliverer::message(
                TIMER_TOPIC,
                TIMER_QUEUE_ID,
                record,
                properties,
            ));
        }

        // Copying delivers nothing, so there is no progress to log with the copies.
        let progress_to_log = None;
        let copies_end = self.deliverer.store(&copies, progress_to_log)?;
        work.entries_to_copy.drain(..count);
        work.last_copy_end_phy_offset = work.last_copy_end_phy_offset.max(copies_end);
        Ok(())
    }

    /// The properties for the copy of `record`, which is at log position `position`.
    fn properties_for_copy(&self, record: &MessageRecordView<'_>, position: u64) -> Vec<u8> {
        let mut properties = record.properties.to_vec();
        let mut set = |name, value: String| {
            set_property(&mut properties, name, value.as_bytes());
        };
        set(
            TIMER_ROLL_TIMES,
            roll_times(record.properties).saturating_add(1).to_string(),
        );
        set(TIMER_ROLLED_FROM, position.to_string());

        if self.deliverer.is_of_deleted_topic(record) {
            // The message's topic has been deleted. The copy will come after that deletion in the
            // log, so it would look like a message of a recreated topic and be delivered. Mark the
            // copy as a recall instead. A recall still replaces the original in the index, but is
            // never delivered.
            set(TIMER_DEL_UNIQKEY, format!("deleted at {position}"));
        }
        properties
    }

    /// Saves how far the delivery of timer messages has come. This progress passes through three
    /// stages:
    ///
    /// 1. It is *confirmed* once the messages that it counts as delivered are visible to consumers.
    /// 2. Confirmed progress is *written* to its file at once.
    /// 3. The file is *synced* once those messages are flushed, at most once per [`SYNC_INTERVAL`].
    ///
    /// Returns the delay after which this function must be called again, or `None` if all progress
    /// is confirmed and synced.
    fn save_confirmed_progress(
        &self,
        work: &mut TimerWorkerState,
    ) -> Result<Option<Duration>, DueMessageDeliveryError> {
        // Stages 1 and 2: confirm the progress, and write it.
        work.confirm_up_to(self.store.confirm_offset());
        let (_, confirmed) = work.confirmed_progress;
        if confirmed != work.written_progress {
            let summary = self.with_index(|index| Ok(index.summary(confirmed.read_time_ms)))?;
            work.progress_files
                .save(&confirmed, summary)
                .map_err(DueMessageDeliveryError::TimerProgress)?;
            work.written_progress = confirmed;
            *self.progress.lock() = confirmed;
        }

        // All confirmed progress is already synced. Ask to be called again only if some progress
        // still awaits confirmation.
        if confirmed == work.fsynced_progress {
            let has_unconfirmed_progress = !work.unconfirmed_progress.is_empty();
            return Ok(has_unconfirmed_progress.then_some(PROGRESS_POLL_INTERVAL));
        }

        // Stage 3: sync the file, unless the last sync is too recent.
        let since_sync = self.clock.monotonic().saturating_sub(work.fsynced_at);
        if since_sync < SYNC_INTERVAL {
            return Ok(Some(SYNC_INTERVAL - since_sync));
        }

        // Under steady traffic, the most recently delivered messages are always still unflushed, so
        // the latest progress could never be synced. Therefore keep one progress value in
        // `progress_awaiting_flush` until its messages are flushed, and then sync that value.
        // `deliveries_end` is the log position at which those messages end.
        let (deliveries_end, progress_to_sync) = *work
            .progress_awaiting_flush
            .get_or_insert(work.confirmed_progress);
        if self.store.flushed_offset() < deliveries_end {
            self.store.request_flush();
        } else {
            self.sync(work, progress_to_sync)?;
        }
        Ok(Some(PROGRESS_POLL_INTERVAL))
    }

    /// Syncs the index and the progress to disk. The deliveries that `progress` covers must already
    /// be flushed.
    fn sync(
        &self,
        work: &mut TimerWorkerState,
        progress: TimerDeliveryProgress,
    ) -> Result<(), DueMessageDeliveryError> {
        self.with_index(TimerIndex::sync)?;
        let summary = self.with_index(|index| Ok(index.summary(progress.read_time_ms)))?;
        work.progress_files
            .sync(&progress, summary)
            .map_err(DueMessageDeliveryError::TimerProgress)?;
        self.with_index(|index| index.delete_files_before(progress.read_time_ms))?;

        work.progress_awaiting_flush = None;
        work.fsynced_progress = progress;
        work.fsynced_at = self.clock.monotonic();
        Ok(())
    }

    /// Saves and syncs the final progress at shutdown. Skips this if the delivered messages cannot
    /// be flushed in time.
    fn close(&self, mut work: TimerWorkerState) -> Result<(), DueMessageDeliveryError> {
        self.store.drive();
        work.confirm_up_to(self.store.confirm_offset());
        let (end, confirmed) = work.confirmed_progress;
        if self.store.flushed_offset() < end && !self.store.wait_flushed(end, STOP_FLUSH_TIMEOUT) {
            return Ok(());
        }

        self.save_confirmed_progress(&mut work)?;
        self.sync(&mut work, confirmed)?;
        if self.store.config().raft_log.is_none() {
            self.write_for_upstream(&mut work, &confirmed)
                .map_err(DueMessageDeliveryError::TimerWheelExport)?;
        }
        Ok(())
    }

    /// Exports the timer index as a *timer wheel*, the format in which Apache's broker keeps
    /// waiting timer messages. Apache's broker can then take over this store and continue from
    /// `progress`. Writes nothing if the store has neither timer messages nor a timer wheel from an
    /// earlier run.
    fn write_for_upstream(
        &self,
        work: &mut TimerWorkerState,
        progress: &TimerDeliveryProgress,
    ) -> std::io::Result<()> {
        let max_offset = self.store.max_offset(TIMER_TOPIC, TIMER_QUEUE_ID);
        if max_offset == 0 && work.apache_wheel_files.checkpoint()?.is_none() {
            return Ok(());
        }

        // Finds the log position and size of the record at a queue offset of the timer topic. The
        // result is `None` if that record is deleted or does not exist yet.
        let location_at = |offset| -> Result<_, ReadError> {
            let min_offset = self.store.min_offset(TIMER_TOPIC, TIMER_QUEUE_ID);
            let location = self.timer_record_location(offset)?;
            Ok(if offset >= min_offset { location } else { None })
        };

        // The wheel gets only the timer topic's records before `progress.queue_offset`. Apache's
        // broker reads the later records directly from the timer topic. `end_phy_offset` is the log
        // position of the first later record, or `u64::MAX` if there is none.
        let export_params = TimerHandOver {
            now_ms: self.clock.now_ms(),
            precision_ms: self.settings.precision_ms,
            roll_window_slots: self.settings.roll_window_slots,
            timer_log_file_size: self.settings.timer_log_file_bytes,
            last_record_location: location_at(progress.queue_offset - 1)?,
            end_phy_offset: location_at(progress.queue_offset)?
                .map_or(u64::MAX, |(position, _)| position),
        };

        let index = self.index.lock();
        let Some(index) = &*index else {
            return Ok(());
        };

        // Writing the wheel produces a checkpoint. Save a copy of that checkpoint together with
        // this broker's progress. The next start compares the copy with the wheel's checkpoint. A
        // difference shows that Apache's broker has used the store in the meantime.
        let checkpoint = work
            .apache_wheel_files
            .write(index, progress, &export_params)?;
        let summary = index.summary(progress.read_time_ms);
        work.progress_files
            .save_with_checkpoint(&checkpoint, progress, summary)
    }
}

/// How often the worker checks the log while delivery progress is waiting for the log to be
/// confirmed or flushed.
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The log position and size of an entry's record.
fn location_of(entry: &TimerIndexEntry) -> (u64, u32) {
    (entry.phy_offset, entry.size)
}

/// How often a message has been copied (`TIMER_ROLL_TIMES`).
fn roll_times(properties: &[u8]) -> i64 {
    let times = find_property(properties, TIMER_ROLL_TIMES);
    times
        .and_then(|times| std::str::from_utf8(times).ok()?.parse().ok())
        .unwrap_or(0)
}

/// New records of the timer topic, classified by what has to be done with them.
#[derive(Default)]
struct Arrivals<'a> {
    /// The entries to add to the index.
    waiting: Vec<TimerIndexEntry>,
    /// The records whose slot has already passed, which must be delivered immediately.
    overdue: Vec<(TimerRecordKind, &'a [u8])>,
}

/// Messages that are due at the same time, in the order in which they were sent.
struct DueSlot {
    due_ms: i64,
    entries: Vec<TimerIndexEntry>,
    /// The number of `entries` that have been delivered so far.
    delivered_count: usize,
    cancellations: Cancellations,
    /// The entries whose records must still be read to complete `cancellations`.
    unread_cancellation_entries: Vec<TimerIndexEntry>,
}

impl DueSlot {
    /// Returns the delivery progress that is reached once the next `batch_count` messages are
    /// delivered. That progress points at the slot's next message, or at the start of the next slot
    /// if the batch completes this slot.
    fn progress_after_batch(
        &self,
        batch_count: usize,
        current: TimerDeliveryProgress,
        precision_ms: i64,
    ) -> TimerDeliveryProgress {
        let (read_time_ms, delivered_phy_offset) =
            match self.entries.get(self.delivered_count + batch_count) {
                Some(next_entry) => (self.due_ms, next_entry.phy_offset),
                None => (self.due_ms + precision_ms, 0),
            };

        // The slot may be older than the current progress, which must not move back.
        if read_time_ms < current.read_time_ms {
            return current;
        }
        TimerDeliveryProgress {
            read_time_ms,
            delivered_phy_offset,
            ..current
        }
    }
}

/// Brings `next_step` forward, so that it runs at most `max_delay` after `now`.
fn no_later_than(next_step: NextStep, now: i64, max_delay: Duration) -> NextStep {
    let latest = now + i64::try_from(max_delay.as_millis()).unwrap_or(i64::MAX);
    match next_step {
        NextStep::Idle => NextStep::At(latest),
        NextStep::At(due_at) => NextStep::At(due_at.min(latest)),
        sooner => sooner,
    }
}

/// Returns the offset in the timer topic at which to resume after taking over from Apache's broker.
/// Apache's checkpoint contains two offsets: the broker's own, and that of its master. The lower
/// offset is used, as in upstream's `TimerMessageStore.recover`.
fn resume_offset(checkpoint: &TimerCheckpoint) -> i64 {
    const UNSET: i64 = 0;
    match checkpoint.master_timer_queue_offset {
        UNSET => checkpoint.timer_queue_offset,
        master_offset => checkpoint.timer_queue_offset.min(master_offset),
    }
}

/// Identifies a timer message by a digest of its real topic and its `UNIQ_KEY`. The digest bounds
/// the memory use: clients choose the length of `UNIQ_KEY`, and the keys of a whole slot are in
/// memory at once.
#[derive(PartialEq, Eq, Hash)]
struct TimerMessageKey([u8; 16]);

impl TimerMessageKey {
    fn new(topic: &[u8], unique_key: &[u8]) -> Self {
        let mut context = ring::digest::Context::new(&ring::digest::SHA256);
        context.update(&topic.len().to_be_bytes());
        context.update(topic);
        context.update(unique_key);
        let digest = context.finish();
        Self(std::array::from_fn(|index| digest.as_ref()[index]))
    }

    /// The key of the message with these properties.
    fn of_message(properties: &[u8]) -> Option<Self> {
        let topic = find_property(properties, property::REAL_TOPIC)?;
        let unique_key = find_property(properties, property::UNIQ_KEY)?;
        Some(Self::new(topic, unique_key))
    }

    /// The key of the message that the record with these properties recalls.
    fn of_recalled_message(properties: &[u8]) -> Option<Self> {
        let topic = find_property(properties, property::REAL_TOPIC)?;
        let name = find_property(properties, TIMER_DEL_UNIQKEY)?;

        // A recall names its message as `<topic>+<UNIQ_KEY>`, or in some versions of upstream by
        // the key alone.
        let unique_key = name.strip_prefix(&*[topic, b"+"].concat()).unwrap_or(name);
        Some(Self::new(topic, unique_key))
    }
}

/// Identifies the messages of a slot that must not be delivered, because they were recalled or
/// superseded by a copy. A record cancels only messages of its own topic.
#[derive(Default)]
struct Cancellations {
    recalled: HashSet<TimerMessageKey>,
    /// The highest `TIMER_ROLL_TIMES` of each message, which identifies the message's last copy.
    /// Upstream copies a timer message that waits for a long time, and only the last copy must be
    /// delivered.
    max_roll_times_by_message: HashMap<TimerMessageKey, i64>,
}

impl Cancellations {
    /// Takes note of the record with these properties, which is a recall or a copy of a message.
    fn add(&mut self, properties: &[u8]) {
        if let Some(key) = TimerMessageKey::of_recalled_message(properties) {
            self.recalled.insert(key);
        } else if let Some(key) = TimerMessageKey::of_message(properties) {
            let times = self.max_roll_times_by_message.entry(key).or_default();
            *times = (*times).max(roll_times(properties));
        }
    }

    fn is_empty(&self) -> bool {
        self.recalled.is_empty() && self.max_roll_times_by_message.is_empty()
    }

    /// Whether the message with these properties is cancelled.
    fn covers(&self, properties: &[u8]) -> bool {
        if self.is_empty() {
            return false;
        }
        TimerMessageKey::of_message(properties).is_some_and(|key| {
            self.recalled.contains(&key)
                || self
                    .max_roll_times_by_message
                    .get(&key)
                    .is_some_and(|times| roll_times(properties) < *times)
        })
    }
}

/// The state that the worker keeps between calls of [`TimerMessageService::step`].
struct TimerWorkerState {
    progress_files: TimerProgressFiles,
    apache_wheel_files: ApacheTimerWheelFiles,
    /// The latest progress, including deliveries that are not visible yet.
    progress: TimerDeliveryProgress,
    /// The log position at which the last message covered by `progress` ends.
    delivered_end_phy_offset: u64,
    /// The queue offset up to which the timer topic has been indexed. On a slave, this offset may
    /// be ahead of the master's progress.
    indexed_queue_offset: i64,
    /// The queue offset and log position of the last indexed record. If a different record is later
    /// found at this queue offset, the log was truncated.
    last_indexed_record: Option<(i64, u64)>,
    /// A slot that has been taken from the index and is not completely delivered yet.
    current_slot: Option<DueSlot>,
    /// The progress values that are not confirmed yet. Each is paired with a log position, and is
    /// confirmed once the log is visible up to that position.
    unconfirmed_progress: VecDeque<(u64, TimerDeliveryProgress)>,
    /// The latest confirmed progress, paired with the log position at which its delivered messages
    /// end. Progress is confirmed once consumers can see all of these messages.
    confirmed_progress: (u64, TimerDeliveryProgress),
    /// The progress that was last written to its file, possibly without a sync.
    written_progress: TimerDeliveryProgress,
    /// A log position, and a progress value that is synced to disk once the log is flushed up to
    /// that position.
    ///
    /// The worker cannot simply sync its current progress. Progress may be synced only when the
    /// messages that it covers are on disk. Under steady traffic, that is never true for the newest
    /// delivered message.
    progress_awaiting_flush: Option<(u64, TimerDeliveryProgress)>,
    fsynced_progress: TimerDeliveryProgress,
    fsynced_at: Duration,
    /// The progress last adopted from another member, or the progress from before a rebuild of the
    /// index. The records that this progress covers are not delivered again.
    inherited_progress: TimerDeliveryProgress,
    /// A peer's progress that cannot be used yet, because the local log has not reached its
    /// `required_phy_offset`.
    pending_peer_progress: Option<PeerBrokerTimerProgress>,
    /// Where this broker delivers due messages, or `None` if another broker delivers them.
    destination: Option<DueMessageDestination>,
    /// The messages to copy out of a segment that retention wants to delete.
    entries_to_copy: VecDeque<TimerIndexEntry>,
    /// The log position at which the last copied message ends.
    last_copy_end_phy_offset: u64,
    /// A sample of the timer topic's end offset, and the time at which the sample was taken. Once
    /// indexing has reached the sampled offset, the index contains every recall that was stored
    /// before that time. Only then can the slots up to that time be delivered.
    queue_end_sample: Option<(i64, i64)>,
    /// The value that [`MessageStore::truncation_count`] had when the index was last compared with
    /// the log.
    seen_log_truncation_count: Option<u64>,
}

impl TimerWorkerState {
    /// Sets the latest progress, which is confirmed once the log is visible up to `end`.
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

    /// Raises the queue offset of `progress` to at least that of `inherited_progress`, because this
    /// broker may still be indexing records that the previous master had already handled.
    fn including_inherited(&self, progress: TimerDeliveryProgress) -> TimerDeliveryProgress {
        TimerDeliveryProgress {
            queue_offset: progress
                .queue_offset
                .max(self.inherited_progress.queue_offset),
            ..progress
        }
    }

    /// Converts `progress` to the form that the state log stores.
    fn progress_for_state_log(&self, progress: TimerDeliveryProgress) -> DelayProgress {
        DelayProgress::of_timers(self.including_inherited(progress))
    }

    /// Moves the progress back so that it does not exceed `end`. `end` holds the end offsets of the
    /// local timer topic and the local log.
    ///
    /// The progress may have come from a broker with a longer log. Without this correction, newly
    /// appended messages would count as delivered.
    fn rewind_to(&mut self, end: EndOffsets) {
        let offset = self.progress.queue_offset.max(self.indexed_queue_offset);
        if offset > end.queue_offset {
            tracing::warn!(
                offset,
                corrected = end.queue_offset,
                "corrected the offset of the timer messages, which was beyond the end of their queue"
            );
            self.indexed_queue_offset = self.indexed_queue_offset.min(end.queue_offset);
            self.last_indexed_record = None;
            self.inherited_progress = TimerDeliveryProgress::default();
        }

        let mut progress = self.progress;
        for stale_progress in [&mut progress, &mut self.inherited_progress] {
            stale_progress.truncate(end.queue_offset, end.phy_offset);
        }
        self.advance(0, progress);
    }

    /// Confirms each unconfirmed progress value whose delivered messages end at or before the log
    /// position `confirm`.
    fn confirm_up_to(&mut self, confirm: u64) {
        while let Some(next) = self
            .unconfirmed_progress
            .front()
            .filter(|next| next.0 <= confirm)
        {
            let old = self.confirmed_progress.1;
            let new = next.1;
            if new.read_time_ms < old.read_time_ms || new.queue_offset < old.queue_offset {
                // The progress has moved back, because the clock was set back or the log was
                // truncated. Discard `progress_awaiting_flush`, because syncing that older value
                // would mark waiting messages as delivered.
                self.progress_awaiting_flush = None;
            }
            self.confirmed_progress = *next;
            self.unconfirmed_progress.pop_front();
        }
    }

    /// Sorts new records of the timer topic into two lists. A record is *overdue* if delivery has
    /// already passed the record's due time. If this broker delivers timer messages, overdue
    /// records must be delivered at once. All other records must wait in the index. Records that
    /// are already delivered are skipped.
    ///
    /// `records` begins at the queue offset `start_offset`. An element is `None` if its record is
    /// gone from the log.
    fn classify_arrivals<'a>(
        &self,
        records: impl Iterator<Item = Option<&'a [u8]>>,
        start_offset: i64,
    ) -> Arrivals<'a> {
        let mut arrivals = Arrivals::default();
        let mut missing_count = 0;

        for (record, offset) in records.zip(start_offset..) {
            let Some(bytes) = record else {
                missing_count += 1;
                continue;
            };
            let Some((entry, replacement_marker)) = TimerIndexEntry::from_record(bytes) else {
                missing_count += 1;
                continue;
            };
            if self.is_delivered(offset, &entry) {
                continue;
            }

            // `read_time_ms` is the time that delivery has reached. Only one broker of the group
            // delivers timer messages, and only that broker has a `destination`. The other brokers
            // put even an overdue record into the index.
            let is_overdue = entry.due_ms < self.progress.read_time_ms;
            if is_overdue && self.destination.is_some() {
                arrivals.overdue.push((entry.kind, bytes));
            } else {
                // Before retention deletes a log segment, the waiting messages in that segment are
                // copied to the end of the log. Only such a copy has a `replacement_marker`, an
                // extra index entry that marks the original as replaced.
                arrivals.waiting.extend(replacement_marker);
                arrivals.waiting.push(entry);
            }
        }

        if missing_count > 0 {
            tracing::error!(
                gone = missing_count,
                "timer messages are gone from the log, or have no time"
            );
        }
        arrivals
    }

    /// Returns the progress that applies once the timer topic has been read up to the queue offset
    /// `end_offset`.
    fn progress_after_indexing(&self, end_offset: i64) -> TimerDeliveryProgress {
        // The progress says up to which offset the records are *handled*, that is, delivered or
        // indexed. On the broker that delivers, every record that was read is handled. Any other
        // broker must not get ahead of the master. So such a broker stops at `inherited_progress`,
        // the last progress that it has received from the master.
        let is_delivering = self.destination.is_some();
        let handled_offset = if is_delivering {
            end_offset
        } else {
            end_offset.min(self.inherited_progress.queue_offset)
        };

        TimerDeliveryProgress {
            queue_offset: handled_offset.max(self.progress.queue_offset),
            ..self.progress
        }
    }

    /// Whether the record at queue offset `offset` was delivered before this worker indexed it.
    fn is_delivered(&self, offset: i64, entry: &TimerIndexEntry) -> bool {
        let covers = |progress: &TimerDeliveryProgress| {
            let was_indexed = offset < progress.queue_offset;
            (was_indexed && progress.is_delivered(entry.due_ms, entry.phy_offset))
                || progress
                    .rollbacks
                    .is_delivered(entry.due_ms, entry.phy_offset)
        };
        covers(&self.progress) || covers(&self.inherited_progress)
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
            let mut cancellations = Cancellations::default();
            cancellations.add(&record);
            assert!(cancellations.covers(&message("A")), "{name}={value}");
            assert!(!cancellations.covers(&message("B")), "{name}={value}");
        }
    }
}

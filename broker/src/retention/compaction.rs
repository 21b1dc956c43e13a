//! Compacted topics (`cleanup.policy=COMPACTION`): the newest record of each key is kept even
//! though old log files are deleted.
//!
//! Before the oldest file may be deleted, the master appends a copy of each of its records that is
//! still the newest of its key. Slaves and followers receive the copies with the log, like any
//! message. They keep the file until the copies have arrived.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::service::{NextStep, Service, ServiceWakeupSignal};
use broker_core::stored_message::copy_of;
use protocol::message::MessageRecordView;
use runtime::sync::Mutex;
use store::{CompactionScan, ConsumeQueue, NewestKeyRecord, PutError, error_chain};

use crate::append::properties::{LIGHT_QUEUE_PROPERTIES, remove_properties};

/// Maximum number of records that are copied in one batch.
const BATCH_RECORDS: usize = 256;
/// Maximum size of the records that are copied in one batch.
const BATCH_BYTES: u64 = 1 << 20;
/// Pause before an append is retried because the log is busy.
const RETRY_AFTER: Duration = Duration::from_millis(5);
/// Maximum number of attempts to append one batch to a busy log.
const TRIES: usize = 1_000;
/// How often a slave looks for the copies of its master.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// How long to wait for the log to be flushed.
const SYNC_TIMEOUT: Duration = Duration::from_secs(60);
/// While the disk usage is below this ratio, a quarter of the log is prepared for deletion at a
/// time, instead of one file. The compacted topics then have to be scanned less often.
const LOW_DISK_USAGE: f64 = 0.7;

/// The pause after the whole log was copied for little gain. Without it, records would be copied
/// endlessly if the newest records of compacted topics alone fill the disk.
const PAUSE_IF_FULL: Duration = Duration::from_mins(10);

/// Why a file of the log must stay for now.
#[derive(Debug, thiserror::Error)]
enum CompactionError {
    #[error("the broker is stopping")]
    Stopped,
    #[error("the log was not written in time, or the master has changed")]
    InDoubt,
    #[error("the log could not be synced in time")]
    NotSynced,
    #[error("compacted topics alone fill the disk: add space, or delete keys or topics")]
    Full,
    #[error("cannot copy the newest records of {topic}")]
    Copy {
        topic: String,
        #[source]
        source: PutError,
    },
    #[error(transparent)]
    Store(#[from] store::StoreError),
}

/// The part of the log that may be deleted.
#[derive(Clone, Copy, Debug, Default)]
struct DeletableLogPrefix {
    end_phy_offset: u64,
    /// `MessageStore::truncation_count` when the prefix was determined. If visible records were
    /// truncated later, the newer records of some keys may be gone.
    store_truncation_count: u64,
}

/// Pauses compaction if it frees little space while the disk is nearly full.
#[derive(Debug, Default)]
struct LowYieldBackoff {
    deletable_bytes: u64,
    copied_bytes: u64,
    pause_until: Option<Duration>,
}

impl LowYieldBackoff {
    /// Records that `deletable` bytes can be deleted after `copied` bytes were copied.
    ///
    /// Once the deletable bytes add up to a whole log of `log_bytes` bytes, the totals are reset. A
    /// pause then begins if more than three quarters of those bytes had to be copied.
    fn record(&mut self, deletable: u64, copied: u64, log_bytes: u64, now: Duration) {
        self.deletable_bytes += deletable;
        self.copied_bytes += copied;
        if self.deletable_bytes >= log_bytes {
            let is_full = self.copied_bytes > self.deletable_bytes / 4 * 3;
            *self = Self {
                pause_until: is_full.then(|| now + PAUSE_IF_FULL),
                ..Self::default()
            };
        }
    }

    fn is_paused(&self, now: Duration) -> bool {
        self.pause_until.is_some_and(|until| now < until)
    }
}

#[derive(Debug, Default)]
struct CompactionProgress {
    deletable: DeletableLogPrefix,
    /// The end of the file that retention wants to delete, if it is not prepared yet.
    expiring_file_end_phy_offset: Option<u64>,
}

/// The thread that prepares the log's oldest files for deletion.
pub(crate) struct CompactionService {
    state: Arc<BrokerState>,
    progress: Mutex<CompactionProgress>,
    signal: Arc<ServiceWakeupSignal>,
    /// Bytes that were copied since the broker started.
    copied_bytes: AtomicU64,
    low_yield_backoff: Mutex<LowYieldBackoff>,
}

struct CompactionWorker(Arc<CompactionService>);

impl Service for CompactionWorker {
    fn signal(&self) -> &Arc<ServiceWakeupSignal> {
        &self.0.signal
    }

    fn step(&mut self) -> NextStep {
        self.0.step();
        // On a slave, `wait_for_master` may have consumed the wake-up for a new request. So check
        // for a request instead of relying on the signal.
        match self.0.progress.lock().expiring_file_end_phy_offset {
            Some(_) => NextStep::Again,
            None => NextStep::Idle,
        }
    }
}

impl CompactionService {
    pub(crate) fn new(state: &Arc<BrokerState>) -> Self {
        Self {
            state: Arc::clone(state),
            progress: Mutex::default(),
            signal: Arc::default(),
            copied_bytes: AtomicU64::new(0),
            low_yield_backoff: Mutex::default(),
        }
    }

    pub(crate) fn service(self: &Arc<Self>) -> impl Service + use<> {
        CompactionWorker(Arc::clone(self))
    }

    /// Whether this part of the log holds no record that a compacted topic must keep. If that is
    /// not known yet, returns false and wakes the compaction thread, which triggers the deletion
    /// again when it has finished.
    pub(crate) fn can_release(&self, log: &Range<u64>) -> bool {
        let table = self.state.metadata.topics.table();
        if !table.iter().any(|topic| topic.is_compacted) {
            return true;
        }

        let mut progress = self.progress.lock();
        let DeletableLogPrefix {
            end_phy_offset,
            store_truncation_count: truncation_count,
        } = progress.deletable;
        if end_phy_offset >= log.end && truncation_count == self.state.store.truncation_count() {
            return true;
        }

        progress.expiring_file_end_phy_offset = Some(log.end);
        self.signal.wake();
        false
    }

    fn is_stopped(&self) -> bool {
        self.signal.is_stopped()
    }

    /// Prepares the file that retention has asked for, if any.
    fn step(&self) {
        let Some(file_end) = self.progress.lock().expiring_file_end_phy_offset.take() else {
            return;
        };
        match self.release(file_end) {
            Ok(released) => {
                self.progress.lock().deletable = released;
                self.state.store.delete_expired_now();
            }
            Err(CompactionError::Stopped) => {}
            Err(error) => {
                tracing::warn!(
                    error = error_chain(&error),
                    "the oldest file of the commit log stays for now: it has the newest records of compacted topics"
                );
            }
        }
    }

    /// Prepares a prefix of the log for deletion: every key with a record in the prefix then has a
    /// newer record after it, or is deleted. The prefix reaches at least to `min_end`.
    ///
    /// Fails with [`CompactionError::Full`] while compaction is paused because it frees too little
    /// of a nearly full disk.
    fn release(&self, min_end: u64) -> Result<DeletableLogPrefix, CompactionError> {
        let BrokerState {
            store,
            metadata,
            node,
            ..
        } = &*self.state;
        let log_start = store.min_phy_offset();
        let truncation_count = store.truncation_count();
        let log_bytes = store.confirm_offset().saturating_sub(log_start);
        let copied_before = self.copied_bytes.load(Ordering::Relaxed);

        let has_disk_room = store.stats().commit_log_disk_ratio < LOW_DISK_USAGE;
        if !has_disk_room
            && self
                .low_yield_backoff
                .lock()
                .is_paused(node.clock.monotonic())
        {
            return Err(CompactionError::Full);
        }

        // With room for the copies, prepare a quarter of the log in whole files, so that the topics
        // are scanned less often.
        let mut end_phy_offset = if has_disk_room {
            let quarter = log_start + log_bytes / 4;
            min_end.max(quarter - quarter % store.segment_size())
        } else {
            min_end
        };

        // Each queue may shorten the prefix, but not below `min_end`.
        let table = metadata.topics.snapshot();
        for topic in table.iter().filter(|topic| topic.is_compacted) {
            for queue_id in store.queues_of(topic.name()) {
                let queue = store.queue(topic.name(), queue_id)?;
                end_phy_offset = self.release_queue(&queue, min_end, end_phy_offset)?;
            }
        }

        // On a nearly full disk, track whether the copying is worthwhile.
        if !has_disk_room {
            let copied = self.copied_bytes.load(Ordering::Relaxed) - copied_before;
            let deletable = end_phy_offset.saturating_sub(log_start);
            let now = node.clock.monotonic();
            self.low_yield_backoff
                .lock()
                .record(deletable, copied, log_bytes, now);
        }

        // The newer records must be on disk before the older ones are deleted.
        if store.wait_flushed(store.confirm_offset(), SYNC_TIMEOUT) {
            Ok(DeletableLogPrefix {
                end_phy_offset,
                store_truncation_count: truncation_count,
            })
        } else {
            Err(CompactionError::NotSynced)
        }
    }

    /// Prepares the log up to `target_end` for deletion, as far as this queue is concerned. Returns
    /// the position up to which it may be deleted.
    ///
    /// A master copies the records that must be kept. A slave waits for its master's copies, but
    /// settles for a position below `target_end` if that is at least `min_end`.
    fn release_queue(
        &self,
        queue: &Arc<ConsumeQueue>,
        min_end: u64,
        target_end: u64,
    ) -> Result<u64, CompactionError> {
        let BrokerState {
            store,
            pending_send_acks: acks,
            ..
        } = &*self.state;

        // A scan holds a limited number of keys, so the outer loop goes through the queue in parts.
        // The inner loop repeats until every key of the part has a record after `target_end`.
        let mut queue_offset = queue.min_offset();
        loop {
            let epoch = acks.epoch();
            let mut scan = store
                .newest_records(queue, queue_offset, target_end, self.signal.stop_flag())
                .map_err(|error| self.scan_error(error))?;

            loop {
                let is_master = self.state.node.is_master();
                // `catch_up` reads only visible records, so a master first waits until its appends
                // are visible. Otherwise it could copy a record that is already superseded.
                if is_master && !self.state.wait_written(store.appended_offset(), epoch) {
                    return Err(CompactionError::InDoubt);
                }
                let keys_to_copy = scan
                    .catch_up(self.signal.stop_flag())
                    .map_err(|error| self.scan_error(error))?;
                if keys_to_copy == 0 {
                    break;
                }

                if is_master {
                    self.copy(queue, &scan, epoch)?;
                    continue;
                }

                // A slave may delete the files before the oldest record that still lacks a copy.
                let oldest_uncopied = scan.min_phy_offset().unwrap_or(target_end);
                let deletable_end = oldest_uncopied - oldest_uncopied % store.segment_size();
                if deletable_end >= min_end {
                    return Ok(deletable_end);
                }
                if !self.wait_for_master() {
                    return Err(CompactionError::Stopped);
                }
            }

            match scan.next_part_offset() {
                Some(next) => queue_offset = next,
                None => return Ok(target_end),
            }
        }
    }

    /// Converts the error of a scan. Stopping the service aborts a scan, which is not a failure.
    fn scan_error(&self, error: store::StoreError) -> CompactionError {
        if self.is_stopped() {
            CompactionError::Stopped
        } else {
            error.into()
        }
    }

    /// Waits for a while on a slave that lacks its master's copies. Returns false if the slave has
    /// to give up, because the service stops or the store has no background threads.
    fn wait_for_master(&self) -> bool {
        // Without background threads, no copies can arrive while this step runs, so waiting is
        // useless.
        if !self.state.store.config().spawns_background_threads {
            return false;
        }
        self.signal.wait(Some(POLL_INTERVAL));
        !self.is_stopped()
    }

    /// Appends a copy of each record of the scan that has no newer record, in batches. Damaged
    /// records are dropped.
    ///
    /// `epoch` is the ack epoch at the start of the scan. If it has changed, the copies may be
    /// lost, and this fails.
    fn copy(
        &self,
        queue: &Arc<ConsumeQueue>,
        scan: &CompactionScan<'_>,
        epoch: u64,
    ) -> Result<(), CompactionError> {
        let records = scan.to_copy();
        let mut rest = records.as_slice();
        let mut bytes = Vec::new();

        while !rest.is_empty() {
            let (batch, others) = rest.split_at(batch_len(rest));
            rest = others;

            // Read the batch into `bytes`. Each record gets its range in there, or `None` if it is
            // unreadable.
            bytes.clear();
            let positions: Vec<(u64, u32)> = batch
                .iter()
                .map(|record| (record.phy_offset, record.size))
                .collect();
            let ranges = self
                .state
                .store
                .read_records(&positions, &mut bytes)
                .map_err(store::StoreError::Read)?;

            let mut copies = Vec::with_capacity(batch.len());
            for (record, range) in batch.iter().zip(ranges) {
                match range.and_then(|range| MessageRecordView::parse(&bytes[range]).ok()) {
                    Some(view) => copies.push((*record, view)),
                    None => {
                        tracing::error!(
                            topic = queue.topic(),
                            phy_offset = record.phy_offset,
                            "the newest record of a key is damaged and cannot be kept"
                        );
                        scan.discard(record);
                    }
                }
            }

            let end = self.append(queue, scan, copies)?;
            if !self.state.wait_written(end, epoch) {
                return Err(CompactionError::InDoubt);
            }
        }
        Ok(())
    }

    /// Appends copies of the records that are still the newest of their key. Returns the end of the
    /// log after that.
    ///
    /// The store responds with `Busy` if it has no capacity, or if a producer has superseded one of
    /// the records meanwhile. Each attempt therefore filters the records again.
    fn append(
        &self,
        queue: &Arc<ConsumeQueue>,
        scan: &CompactionScan<'_>,
        mut records: Vec<(NewestKeyRecord, MessageRecordView<'_>)>,
    ) -> Result<u64, CompactionError> {
        let store = &self.state.store;
        let mut tries = 0;
        loop {
            if self.is_stopped() {
                return Err(CompactionError::Stopped);
            }
            records.retain(|(record, _)| scan.is_newest(record));
            if records.is_empty() {
                return Ok(store.appended_offset());
            }

            let properties: Vec<_> = records
                .iter()
                .map(|(_, view)| properties_for_copy(view))
                .collect();
            let copies: Vec<_> = records
                .iter()
                .zip(&properties)
                .map(|((record, view), properties)| (*record, copy_of(queue, view, properties)))
                .collect();

            tries += 1;
            match store.append_copies(&copies) {
                Ok(appended) => {
                    let bytes = appended.end_phy_offset - appended.phy_offset;
                    self.copied_bytes.fetch_add(bytes, Ordering::Relaxed);
                    store.drive();
                    return Ok(appended.end_phy_offset);
                }
                Err(PutError::Busy(_)) if tries < TRIES => {
                    store.drive();
                    self.signal.sleep(RETRY_AFTER);
                }
                Err(source) => {
                    return Err(CompactionError::Copy {
                        topic: queue.topic().to_owned(),
                        source,
                    });
                }
            }
        }
    }
}

/// The number of leading `records` that are copied in one batch; at least one.
fn batch_len(records: &[NewestKeyRecord]) -> usize {
    let mut bytes = 0;
    let fits = |record: &&NewestKeyRecord| {
        bytes += u64::from(record.size);
        bytes <= BATCH_BYTES
    };
    let count = records.iter().take(BATCH_RECORDS).take_while(fits).count();
    count.max(1)
}

/// The properties for a copy of this record. The copy must not enter the light queues that already
/// have the message.
fn properties_for_copy<'a>(record: &MessageRecordView<'a>) -> Cow<'a, [u8]> {
    if record.property(LIGHT_QUEUE_PROPERTIES[0]).is_none() {
        return Cow::Borrowed(record.properties);
    }
    let mut properties = record.properties.to_vec();
    remove_properties(&mut properties, LIGHT_QUEUE_PROPERTIES);
    Cow::Owned(properties)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compaction_pauses_when_it_frees_little_space() {
        const SECOND: Duration = Duration::from_secs(1);
        let mut gain = LowYieldBackoff::default();
        for _ in 0..4 {
            gain.record(25, 10, 100, SECOND);
        }
        assert!(
            !gain.is_paused(SECOND),
            "most of the log was other messages"
        );
        for n in 0..4 {
            assert!(!gain.is_paused(SECOND), "{n}");
            gain.record(25, 24, 100, SECOND);
        }
        assert!(gain.is_paused(SECOND));
        assert!(!gain.is_paused(SECOND + PAUSE_IF_FULL));
    }
}

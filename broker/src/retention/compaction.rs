//! Compacted topics (`cleanup.policy=COMPACTION`): the newest record of each key is kept even
//! though old log files are deleted.
//!
//! Before the oldest log file may be deleted, the master looks in that file for records that are
//! still the newest of their key. It appends copies of these records to the log. Slaves and
//! followers receive the copies through replication, like any message. They keep the old file until
//! the copies have arrived.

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
/// The interval at which a slave checks whether the record copies from its master have arrived.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// How long to wait for the log to be flushed.
const SYNC_TIMEOUT: Duration = Duration::from_secs(60);
/// While the disk usage is below this ratio, each round of compaction prepares a quarter of the log
/// for deletion, instead of a single file. The compacted topics then have to be scanned less often.
const LOW_DISK_USAGE: f64 = 0.7;

/// How long compaction pauses after it has gone through the whole log and freed little space. This
/// happens if the records that compacted topics must keep are enough to fill the disk. Without the
/// pause, these records would be copied endlessly.
const PAUSE_IF_FULL: Duration = Duration::from_mins(10);

/// Why a log file cannot be deleted yet.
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

/// Says which of the scanned records are superseded by a newer record with the same key. A
/// superseded record may be deleted.
enum SupersededRecords {
    All,
    /// Only the records before this log position are superseded.
    Before(u64),
}

/// The part of the log that may be deleted.
#[derive(Clone, Copy, Debug, Default)]
struct DeletableLogPrefix {
    end_phy_offset: u64,
    /// The value of `MessageStore::truncation_count` when this prefix was determined. If the log is
    /// truncated later, the prefix becomes invalid. The truncation may have removed the newer
    /// records that supersede the records in the prefix.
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
    /// Both values are added to running totals. Once the deletable total reaches `log_bytes`, the
    /// size of the whole log, the totals are evaluated and reset: compaction pauses if more than
    /// three quarters of the deletable bytes had to be copied.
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
    /// The end position of the log file that retention wants to delete, if compaction has not
    /// prepared that file for deletion yet.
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
        // Retention announces a new request by waking this service. But a slave may have consumed
        // that wake-up in `wait_for_master`, which waits on the same signal. So check for a pending
        // request instead of relying on the signal.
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

    /// Returns whether the range `log` may be deleted. It may be deleted if it holds no record that
    /// a compacted topic must keep. If the answer is not known yet, returns false and wakes the
    /// compaction thread. When that thread has finished, it triggers another attempt to delete the
    /// range.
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

    /// If retention has asked to delete a log file, prepares that file for deletion.
    fn step(&self) {
        let Some(file_end) = self.progress.lock().expiring_file_end_phy_offset.take() else {
            return;
        };
        match self.prepare_prefix_for_deletion(file_end) {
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

    /// Prepares a prefix of the log for deletion, and returns that prefix. The prefix reaches at
    /// least to the position `min_end`.
    ///
    /// Compacted topics must keep the newest record of each key. So if such a record lies in the
    /// prefix, it is copied to the end of the log, unless the key has been deleted. A master makes
    /// the copies itself, and a slave waits for its master's copies.
    ///
    /// On a nearly full disk, compaction pauses if it frees too little space. During such a pause,
    /// this fails with [`CompactionError::Full`].
    fn prepare_prefix_for_deletion(
        &self,
        min_end: u64,
    ) -> Result<DeletableLogPrefix, CompactionError> {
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

        let is_disk_nearly_full = store.stats().commit_log_disk_ratio >= LOW_DISK_USAGE;
        if is_disk_nearly_full
            && self
                .low_yield_backoff
                .lock()
                .is_paused(node.clock.monotonic())
        {
            return Err(CompactionError::Full);
        }

        // Choose the end of the prefix. If the disk has room for the copies, go beyond `min_end` to
        // cover a quarter of the log, rounded down to whole files. With a longer prefix, the topics
        // are scanned less often.
        let mut end_phy_offset = if is_disk_nearly_full {
            min_end
        } else {
            let quarter_end = log_start + log_bytes / 4;
            min_end.max(quarter_end - quarter_end % store.segment_size())
        };

        // Prepare each queue of the compacted topics. On a slave, the master's copies may not cover
        // the whole prefix yet. The prefix then becomes shorter, but still reaches `min_end`.
        let topics = metadata.topics.snapshot();
        for topic in topics.iter().filter(|topic| topic.is_compacted) {
            for queue_id in store.queues_of(topic.name()) {
                let queue = store.queue(topic.name(), queue_id)?;
                end_phy_offset =
                    self.prepare_queue_for_deletion(&queue, min_end, end_phy_offset)?;
            }
        }

        // On a nearly full disk, record how much the copying has freed. That decides whether
        // compaction pauses.
        if is_disk_nearly_full {
            let copied_bytes = self.copied_bytes.load(Ordering::Relaxed) - copied_before;
            let deletable_bytes = end_phy_offset.saturating_sub(log_start);
            let now = node.clock.monotonic();
            self.low_yield_backoff
                .lock()
                .record(deletable_bytes, copied_bytes, log_bytes, now);
        }

        // The copies must be on disk before the originals are deleted. The result includes
        // `truncation_count`, because a later truncation of the log may remove the copies and so
        // invalidate the prefix.
        if store.wait_flushed(store.confirm_offset(), SYNC_TIMEOUT) {
            Ok(DeletableLogPrefix {
                end_phy_offset,
                store_truncation_count: truncation_count,
            })
        } else {
            Err(CompactionError::NotSynced)
        }
    }

    /// Makes sure that the compacted `queue` no longer needs the log before the position
    /// `target_end`. Returns the position up to which the queue allows the log to be deleted.
    ///
    /// The newest record of each key must be kept. A master copies such records to the end of the
    /// log, and returns `target_end`. A slave waits for its master's copies. It may stop waiting
    /// once the log can be deleted up to `min_end`, the least that the caller needs. So a slave may
    /// return less than `target_end`.
    fn prepare_queue_for_deletion(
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

        // A scan holds a limited number of keys, so go through the queue in parts, with one scan per
        // part.
        let mut part_start_offset = queue.min_offset();
        loop {
            // The epoch changes whenever recent appends may have been lost. Note it before the
            // scan, so that such a loss during or after the scan is detected.
            let ack_epoch = acks.epoch();
            let mut scan = store
                .scan_newest_records(
                    queue,
                    part_start_offset,
                    target_end,
                    self.signal.stop_flag(),
                )
                .map_err(|error| self.scan_error(error))?;

            match self
                .supersede_scanned_records(queue, &mut scan, min_end, target_end, ack_epoch)?
            {
                SupersededRecords::All => {}
                SupersededRecords::Before(deletable_end) => return Ok(deletable_end),
            }

            match scan.next_part_offset() {
                Some(next) => part_start_offset = next,
                None => return Ok(target_end),
            }
        }
    }

    /// Makes the records in `scan` unnecessary, so that the log before `target_end` can be deleted.
    /// `scan` has the newest record of each key in a part of `queue`. Such a record may be deleted
    /// only once it is *superseded*, which means that a later record has the same key.
    ///
    /// A master supersedes the records by appending copies of them. A slave waits until its
    /// master's copies arrive. The slave stops waiting early once the log may be deleted up to
    /// `min_end`. The result says which records are superseded.
    ///
    /// `ack_epoch` is the ack epoch at the start of the scan. The ack epoch is a counter that grows
    /// whenever recent appends may have been lost. If it has grown, a master fails with `InDoubt`.
    fn supersede_scanned_records(
        &self,
        queue: &Arc<ConsumeQueue>,
        scan: &mut CompactionScan<'_>,
        min_end: u64,
        target_end: u64,
        ack_epoch: u64,
    ) -> Result<SupersededRecords, CompactionError> {
        let store = &self.state.store;
        loop {
            // The scan sees only records that have been written, so a master first waits for its
            // pending appends. Otherwise it could copy a record that is already superseded.
            let is_master = self.state.node.is_master();
            if is_master && !self.state.wait_written(store.appended_offset(), ack_epoch) {
                return Err(CompactionError::InDoubt);
            }

            // Remove the superseded records from `scan`. Each key that remains still needs a copy.
            let uncopied_key_count = scan
                .drop_superseded_keys(self.signal.stop_flag())
                .map_err(|error| self.scan_error(error))?;
            if uncopied_key_count == 0 {
                return Ok(SupersededRecords::All);
            }

            if is_master {
                self.copy_newest_records(queue, scan, ack_epoch)?;
                continue;
            }

            // This broker is a slave. The log is deleted in whole segments, so the slave may delete
            // the segments before the oldest record that still lacks a copy.
            let oldest_uncopied = scan.min_phy_offset().unwrap_or(target_end);
            let deletable_end = oldest_uncopied - oldest_uncopied % store.segment_size();
            if deletable_end >= min_end {
                return Ok(SupersededRecords::Before(deletable_end));
            }
            if !self.wait_for_master() {
                return Err(CompactionError::Stopped);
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

    /// Waits for a while on a slave that has not received its master's record copies yet. Returns
    /// false if the slave must give up waiting, because the service is stopping or the store has no
    /// background threads.
    fn wait_for_master(&self) -> bool {
        // Without background threads, no copies can arrive while this step runs, so waiting is
        // useless.
        if !self.state.store.config().spawns_background_threads {
            return false;
        }
        self.signal.wait(Some(POLL_INTERVAL));
        !self.is_stopped()
    }

    /// Appends, in batches, a copy of each record in `scan` that is still the newest of its key.
    /// Damaged records are dropped.
    ///
    /// `ack_epoch` is the ack epoch at the start of the scan. The ack epoch is a counter that grows
    /// whenever recent appends may have been lost. If it has grown, the copies may be among the
    /// lost appends, so this function fails with `InDoubt`.
    fn copy_newest_records(
        &self,
        queue: &Arc<ConsumeQueue>,
        scan: &CompactionScan<'_>,
        ack_epoch: u64,
    ) -> Result<(), CompactionError> {
        let records = scan.to_copy();
        let mut remaining = records.as_slice();
        let mut buffer = Vec::new();

        while !remaining.is_empty() {
            let (batch, after_batch) = remaining.split_at(batch_len(remaining));
            remaining = after_batch;

            // Read the batch into `buffer`. `ranges` has each record's range in `buffer`, or `None`
            // for an unreadable record.
            buffer.clear();
            let positions: Vec<(u64, u32)> = batch
                .iter()
                .map(|record| (record.phy_offset, record.size))
                .collect();
            let ranges = self
                .state
                .store
                .read_records(&positions, &mut buffer)
                .map_err(store::StoreError::Read)?;

            let mut readable_records = Vec::with_capacity(batch.len());
            for (record, range) in batch.iter().zip(ranges) {
                match range.and_then(|range| MessageRecordView::parse(&buffer[range]).ok()) {
                    Some(view) => readable_records.push((*record, view)),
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

            let log_end = self.append_copies(queue, scan, readable_records)?;
            if !self.state.wait_written(log_end, ack_epoch) {
                return Err(CompactionError::InDoubt);
            }
        }
        Ok(())
    }

    /// Appends a copy of each of `records` that is still the newest record of its key. Returns the
    /// position at which the log ends afterwards.
    ///
    /// The store responds with `Busy` if it has no capacity, or if a producer has meanwhile
    /// superseded one of the records with a newer record of the same key. The append is then
    /// attempted again, up to `TRIES` times in all. Each attempt first drops the superseded
    /// records.
    fn append_copies(
        &self,
        queue: &Arc<ConsumeQueue>,
        scan: &CompactionScan<'_>,
        mut records: Vec<(NewestKeyRecord, MessageRecordView<'_>)>,
    ) -> Result<u64, CompactionError> {
        let store = &self.state.store;
        let mut attempts = 0;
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

            attempts += 1;
            match store.append_copies(&copies) {
                Ok(appended) => {
                    let appended_bytes = appended.end_phy_offset - appended.phy_offset;
                    self.copied_bytes
                        .fetch_add(appended_bytes, Ordering::Relaxed);

                    // Make the store write the copies now.
                    store.drive();
                    return Ok(appended.end_phy_offset);
                }
                Err(PutError::Busy(_)) if attempts < TRIES => {
                    // Make the store write its pending appends, which frees capacity.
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
    let mut count: usize = 0;
    for record in records.iter().take(BATCH_RECORDS) {
        bytes += u64::from(record.size);
        if bytes > BATCH_BYTES {
            break;
        }
        count += 1;
    }
    count.max(1)
}

/// Returns the properties for a copy of this record. The properties are adjusted so that the copy
/// is not dispatched to any light queue, because the light queues already have the original
/// message.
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

//! Compacted topics (`cleanup.policy=COMPACTION`): the newest record of each key stays, although
//! old files of the log are deleted.
//!
//! Before the oldest file may go, the master appends those of its records again that are still the
//! newest of their key. Slaves and followers get the copies with the log, like any message. They
//! keep the file until these have arrived.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::service::{Service, ServiceNextStepSchedule, ServiceWakeupSignal};
use broker_core::stored_message::copy_of;
use protocol::message::MessageRecordView;
use runtime::sync::Mutex;
use store::{
    CompactionKeyNewestRecord, ConsumeQueue, PutError, QueueRangeCompactionScan, error_chain,
};

use crate::append::properties::{LIGHT_QUEUE_PROPERTIES, remove_properties};

/// Limits for records that are copied together: number and bytes.
const BATCH_RECORDS: usize = 256;
const BATCH_BYTES: u64 = 1 << 20;
/// Pause if the log is busy, and how often the same records are tried then.
const RETRY_AFTER: Duration = Duration::from_millis(5);
const TRIES: usize = 1_000;
/// How often a slave looks for the copies of its master.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Limit of the time that a sync of the log may take.
const SYNC_TIMEOUT: Duration = Duration::from_secs(60);
/// While less of the disk is used, a quarter of the log is prepared for deletion at once, because
/// that reads the compacted topics less often.
const LOW_DISK_USAGE: f64 = 0.7;

/// If the newest records of compacted topics alone fill a disk, they would be copied without end.
/// So there is a pause of this length after the whole log was copied for little gain.
const PAUSE_IF_FULL: Duration = Duration::from_mins(10);

/// Why a file of the log must stay for now.
#[derive(Debug, thiserror::Error)]
enum CompactionError {
    #[error("the broker stops")]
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
struct DeletableCommitLogPrefix {
    end_phy_offset: u64,
    /// `Store::truncation_count` at that time. If visible records were cut off later, newer records
    /// of some keys may be gone.
    store_truncation_count: u64,
}

/// How much deletions gain while the disk is short of space.
#[derive(Debug, Default)]
struct CompactionLowYieldBackoff {
    deletable_bytes: u64,
    copied_bytes: u64,
    pause_until: Option<Duration>,
}

impl CompactionLowYieldBackoff {
    /// Notes that so many bytes can be deleted after so many were copied. If that was more than
    /// three quarters of a whole log, there is a pause.
    fn note(&mut self, deletable: u64, copied: u64, log: u64, now: Duration) {
        self.deletable_bytes += deletable;
        self.copied_bytes += copied;
        if self.deletable_bytes >= log {
            let is_full = self.copied_bytes > self.deletable_bytes / 4 * 3;
            *self = Self {
                pause_until: is_full.then(|| now + PAUSE_IF_FULL),
                ..Self::default()
            };
        }
    }

    fn pauses(&self, now: Duration) -> bool {
        self.pause_until.is_some_and(|until| now < until)
    }
}

#[derive(Debug, Default)]
struct CompactionFileDeletionState {
    deletable: DeletableCommitLogPrefix,
    /// The end of a file that should be deleted.
    expiring_file_end_phy_offset: Option<u64>,
}

/// The thread that prepares the log's oldest files for deletion.
pub(crate) struct CompactionService {
    state: Arc<BrokerState>,
    progress: Mutex<CompactionFileDeletionState>,
    signal: Arc<ServiceWakeupSignal>,
    /// Bytes that were copied since the start.
    copied_bytes: AtomicU64,
    low_yield_backoff: Mutex<CompactionLowYieldBackoff>,
}

struct CompactionWorker(Arc<CompactionService>);

impl Service for CompactionWorker {
    fn signal(&self) -> &Arc<ServiceWakeupSignal> {
        &self.0.signal
    }

    fn step(&mut self) -> ServiceNextStepSchedule {
        self.0.step();
        // A slave's wait for its master may have consumed the wake-up.
        match self.0.progress.lock().expiring_file_end_phy_offset {
            Some(_) => ServiceNextStepSchedule::Again,
            None => ServiceNextStepSchedule::Idle,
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
    /// not known yet, the thread begins to find out, and asks for the deletion again when it is
    /// done.
    pub(crate) fn can_release(&self, log: &Range<u64>) -> bool {
        let table = self.state.metadata.topics.table();
        if !table.iter().any(|topic| topic.is_compacted) {
            return true;
        }
        let mut progress = self.progress.lock();
        let DeletableCommitLogPrefix {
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
        let Some(wanted) = self.progress.lock().expiring_file_end_phy_offset.take() else {
            return;
        };
        match self.release(wanted) {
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

    /// Makes sure that each key with a record below the result has a newer one behind it, or is
    /// deleted. `wanted` is the least result.
    fn release(&self, wanted: u64) -> Result<DeletableCommitLogPrefix, CompactionError> {
        let BrokerState {
            store,
            metadata,
            node,
            ..
        } = &*self.state;
        let begin = store.min_phy_offset();
        let truncation_count = store.truncation_count();
        let log = store.confirm_offset().saturating_sub(begin);
        let copied = self.copied_bytes.load(Ordering::Relaxed);
        let is_roomy = store.stats().commit_log_disk_ratio < LOW_DISK_USAGE;
        if !is_roomy && self.low_yield_backoff.lock().pauses(node.clock.monotonic()) {
            return Err(CompactionError::Full);
        }
        let mut end_phy_offset = if is_roomy {
            let quarter = begin + log / 4;
            wanted.max(quarter - quarter % store.segment_size())
        } else {
            wanted
        };
        let table = metadata.topics.snapshot();
        for topic in table.iter().filter(|topic| topic.is_compacted) {
            for queue_id in store.queues_of(topic.name()) {
                let queue = store.queue(topic.name(), queue_id)?;
                end_phy_offset = self.release_queue(&queue, wanted, end_phy_offset)?;
            }
        }
        if !is_roomy {
            let copied = self.copied_bytes.load(Ordering::Relaxed) - copied;
            let deletable = end_phy_offset.saturating_sub(begin);
            let now = node.clock.monotonic();
            self.low_yield_backoff
                .lock()
                .note(deletable, copied, log, now);
        }
        // The newer records must be on disk before the older ones go.
        if store.wait_flushed(store.confirm_offset(), SYNC_TIMEOUT) {
            Ok(DeletableCommitLogPrefix {
                end_phy_offset,
                store_truncation_count: truncation_count,
            })
        } else {
            Err(CompactionError::NotSynced)
        }
    }

    fn release_queue(
        &self,
        queue: &Arc<ConsumeQueue>,
        wanted: u64,
        below: u64,
    ) -> Result<u64, CompactionError> {
        let BrokerState {
            store,
            pending_send_acks: acks,
            ..
        } = &*self.state;
        let mut from = queue.min_offset();
        loop {
            let epoch = acks.epoch();
            let mut newest = store
                .newest_records(queue, from, below, self.signal.stop_flag())
                .map_err(|error| self.failure(error))?;
            loop {
                let is_master = self.state.node.is_master();
                // Appends are compared with the list since it exists. Earlier ones must be visible
                // first.
                if is_master && !self.state.wait_written(store.appended_offset(), epoch) {
                    return Err(CompactionError::InDoubt);
                }
                let left = newest.catch_up(self.signal.stop_flag());
                if left.map_err(|error| self.failure(error))? == 0 {
                    break;
                }
                if is_master {
                    self.copy(queue, &newest, epoch)?;
                    continue;
                }
                let lowest = newest.min_phy_offset().unwrap_or(below);
                let free = lowest - lowest % store.segment_size();
                if free >= wanted {
                    return Ok(free);
                }
                if !self.wait_for_master() {
                    return Err(CompactionError::Stopped);
                }
            }
            match newest.next_part_offset() {
                Some(next) => from = next,
                None => return Ok(below),
            }
        }
    }

    fn failure(&self, error: store::StoreError) -> CompactionError {
        if self.is_stopped() {
            CompactionError::Stopped
        } else {
            error.into()
        }
    }

    /// On a slave that lacks its master's copies. Returns false if it has to give up.
    fn wait_for_master(&self) -> bool {
        // Without threads, nothing arrives during a step.
        if !self.state.store.config().spawns_background_threads {
            return false;
        }
        self.signal.wait(Some(POLL_INTERVAL));
        !self.is_stopped()
    }

    /// Appends the records of the list again that have no newer one.
    fn copy(
        &self,
        queue: &Arc<ConsumeQueue>,
        newest: &QueueRangeCompactionScan<'_>,
        epoch: u64,
    ) -> Result<(), CompactionError> {
        let records = newest.to_copy();
        let mut rest = records.as_slice();
        let mut bytes = Vec::new();
        while !rest.is_empty() {
            let (batch, others) = rest.split_at(batch_len(rest));
            rest = others;
            bytes.clear();
            let places: Vec<(u64, u32)> =
                batch.iter().map(|one| (one.phy_offset, one.size)).collect();
            let found = self.state.store.read_records(&places, &mut bytes);
            let found = found.map_err(store::StoreError::Read)?;
            let mut copies = Vec::with_capacity(batch.len());
            for (record, place) in batch.iter().zip(found) {
                match place.and_then(|place| MessageRecordView::parse(&bytes[place]).ok()) {
                    Some(view) => copies.push((*record, view)),
                    None => {
                        tracing::error!(
                            topic = queue.topic(),
                            phy_offset = record.phy_offset,
                            "the newest record of a key is damaged and cannot be kept"
                        );
                        newest.discard(record);
                    }
                }
            }
            let end = self.append(queue, newest, copies)?;
            if !self.state.wait_written(end, epoch) {
                return Err(CompactionError::InDoubt);
            }
        }
        Ok(())
    }

    /// Appends copies of those records that are still the newest. Returns the end of the log then.
    fn append(
        &self,
        queue: &Arc<ConsumeQueue>,
        newest: &QueueRangeCompactionScan<'_>,
        mut records: Vec<(CompactionKeyNewestRecord, MessageRecordView<'_>)>,
    ) -> Result<u64, CompactionError> {
        let store = &self.state.store;
        let mut tries = 0;
        loop {
            if self.is_stopped() {
                return Err(CompactionError::Stopped);
            }
            records.retain(|(record, _)| newest.is_newest(record));
            if records.is_empty() {
                return Ok(store.appended_offset());
            }
            let properties: Vec<_> = records
                .iter()
                .map(|(_, view)| own_properties(view))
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

/// The number of these records that are copied together, at least one.
fn batch_len(records: &[CompactionKeyNewestRecord]) -> usize {
    let mut bytes = 0;
    let fits = |record: &&CompactionKeyNewestRecord| {
        bytes += u64::from(record.size);
        bytes <= BATCH_BYTES
    };
    let count = records.iter().take(BATCH_RECORDS).take_while(fits).count();
    count.max(1)
}

/// The properties of a copy. It does not enter the light queues that have the message already.
fn own_properties<'a>(record: &MessageRecordView<'a>) -> Cow<'a, [u8]> {
    if record.property(LIGHT_QUEUE_PROPERTIES[0]).is_none() {
        return Cow::Borrowed(record.properties);
    }
    let mut own = record.properties.to_vec();
    remove_properties(&mut own, LIGHT_QUEUE_PROPERTIES);
    Cow::Owned(own)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_that_only_copies_itself_pauses() {
        const SECOND: Duration = Duration::from_secs(1);
        let mut gain = CompactionLowYieldBackoff::default();
        for _ in 0..4 {
            gain.note(25, 10, 100, SECOND);
        }
        assert!(!gain.pauses(SECOND), "most of the log was other messages");
        for n in 0..4 {
            assert!(!gain.pauses(SECOND), "{n}");
            gain.note(25, 24, 100, SECOND);
        }
        assert!(gain.pauses(SECOND));
        assert!(!gain.pauses(SECOND + PAUSE_IF_FULL));
    }
}

//! Uses the CommitLog as the Raft log of a dledger group, and stores the member's Raft state in a
//! file.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use broker_raft::entry::{
    HardState, HardStateStore, RaftEntryDescriptor, RaftEntryKind, RaftEntryLog,
    RaftLogCompactionPoint,
};
use broker_raft::gate::{RaftProposalGate, RaftProposalRejection};
use remoting::LogThrottle;
use runtime::descriptors::retry_on_shortage;
use store::{
    DoubleBufferedFile, FRAME_HEADER, LastShutdown, MessageStore, PutError, RaftEntryId,
    RaftFrameAppendHook, RaftFrameHeader, StoreError,
};
use tokio::time::Instant;

/// How long the flush of the existing log may take at startup.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval at which a failed truncation, or a failed save of the state file, is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long a follower waits for its slow disk before it rejects the leader's entries.
const CAPACITY_WAIT_TIMEOUT: Duration = Duration::from_millis(50);
/// After a wait for the disk has timed out, a follower rejects the leader's entries for this long
/// without waiting again. The follower needs this break because it cannot handle heartbeats and
/// votes while it waits for the disk.
const CAPACITY_BACKOFF: Duration = Duration::from_millis(200);

// When the store restores a log, it rewrites entries of the following kinds. So the store and
// `RaftEntryKind` must use the same numbers for these kinds.
const _: () = assert!(
    RaftEntryKind::Empty as u32 == RaftFrameHeader::EMPTY
        && RaftEntryKind::Change as u32 == RaftFrameHeader::CHANGE
);

// Every entry that the store accepts must fit into a message to the other members.
const _: () = assert!(RaftFrameHeader::MAX_FRAME_LEN <= broker_raft::message::MAX_FRAMES);

fn io_error(error: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    io::Error::other(error)
}

/// Adapts the message store to serve as the Raft log of a group. The send path appends frames to
/// the store before Raft adopts them as entries, so the store's log may continue past the last Raft
/// entry.
pub struct RaftCommitLog {
    store: Arc<MessageStore>,
    /// Whether an entry counts as persisted only once it is flushed to disk. If false, an entry
    /// counts as persisted once it is written.
    sync_flush: bool,
    last_index: u64,
    /// The index and the end position of each entry that was not persisted at the last check, in
    /// ascending order.
    unpersisted_ends_by_index: VecDeque<(u64, u64)>,
    /// The time at which the member last waited in vain for room in the store. `None` while there
    /// is room.
    capacity_backoff_started_at: Option<Instant>,
    read_error_throttle: RefCell<LogThrottle>,
    /// See [`Self::retry_while`].
    should_retry: Box<dyn Fn() -> bool + Send>,
}

impl RaftCommitLog {
    /// Wraps a store that was just opened. With `sync_flush` it first flushes the log, so that all
    /// existing entries are persisted.
    pub fn new(store: Arc<MessageStore>, sync_flush: bool) -> io::Result<Self> {
        let end = store.written_offset();
        if sync_flush && !store.wait_flushed(end, FLUSH_TIMEOUT) {
            return Err(io::Error::other("the existing log could not be flushed"));
        }
        Ok(Self {
            last_index: store.last_entry().index,
            store,
            sync_flush,
            unpersisted_ends_by_index: VecDeque::new(),
            capacity_backoff_started_at: None,
            read_error_throttle: RefCell::default(),
            should_retry: Box::new(|| false),
        })
    }

    /// Sets the condition under which a truncation is retried after a temporary error. Retrying is
    /// better than failing, because an error stops the member until the broker is restarted. The
    /// member sends nothing while it waits.
    pub fn retry_while(mut self, condition: impl Fn() -> bool + Send + 'static) -> Self {
        self.should_retry = Box::new(condition);
        self
    }

    /// Runs `truncate` on the store, and repeats it after a temporary error. See
    /// [`Self::retry_while`].
    fn truncate_store(
        &self,
        truncate: impl Fn(&MessageStore) -> Result<(), StoreError>,
    ) -> io::Result<()> {
        let mut log_throttle = LogThrottle::default();
        while let Err(store_error) = truncate(&self.store) {
            let is_temporary = store_error.is_retryable() && self.store.poisoned().is_none();
            if !is_temporary || !(self.should_retry)() {
                return Err(io_error(store_error));
            }

            let error = store::error_chain(&store_error);
            if log_throttle.record_failure(Instant::now(), &error) {
                tracing::error!(
                    error,
                    "cannot truncate the Raft log: this member waits for its disk"
                );
            }
            runtime::thread::sleep(RETRY_INTERVAL);
        }
        Ok(())
    }

    /// Converts a failed read of an entry to `None`, and logs the error. The error is logged here
    /// because the Raft member sees only the `None`.
    fn ok_or_log<T>(&self, index: u64, result: Result<Option<T>, StoreError>) -> Option<T> {
        result.unwrap_or_else(|store_error| {
            let error = store::error_chain(&store_error);
            let mut throttle = self.read_error_throttle.borrow_mut();
            if throttle.record_failure(Instant::now(), &error) {
                tracing::error!(index, error, "cannot read an entry of the Raft log");
            }
            None
        })
    }

    /// The position up to which the log is persisted.
    fn persisted_offset(&self) -> u64 {
        if self.sync_flush {
            self.store.flushed_offset()
        } else {
            self.store.written_offset()
        }
    }

    /// Records a new last entry, and forgets the entries that have been persisted meanwhile.
    fn record_append(&mut self, index: u64, end: u64) {
        let persisted_offset = self.persisted_offset();
        while self
            .unpersisted_ends_by_index
            .front()
            .is_some_and(|&(_, entry_end)| entry_end <= persisted_offset)
        {
            self.unpersisted_ends_by_index.pop_front();
        }
        self.last_index = index;
        self.unpersisted_ends_by_index.push_back((index, end));
    }

    /// Returns the header of an entry's frame. Fails if the frame in the log does not exactly match
    /// `entry`.
    fn frame(&self, entry: &RaftEntryDescriptor) -> io::Result<RaftFrameHeader> {
        self.store
            .frame(entry.index)
            .map_err(io_error)?
            .filter(|f| f.term == entry.term && f.phy_offset == entry.phy_offset)
            .ok_or_else(|| io::Error::other(format!("entry {} is not in the log", entry.index)))
    }
}

impl RaftEntryLog for RaftCommitLog {
    fn base(&self) -> RaftLogCompactionPoint {
        let (RaftEntryId { index, term }, phy_offset) = self.store.log_start();
        RaftLogCompactionPoint {
            index,
            term,
            phy_offset,
        }
    }

    fn last_index(&self) -> u64 {
        self.last_index
    }

    fn term(&self, index: u64) -> Option<u64> {
        if index > self.last_index {
            return None;
        }
        self.ok_or_log(index, self.store.entry_term(index))
    }

    fn entry(&self, index: u64) -> Option<RaftEntryDescriptor> {
        if index > self.last_index {
            return None;
        }
        let frame = self.ok_or_log(index, self.store.frame(index))?;
        Some(RaftEntryDescriptor {
            index: frame.index,
            term: frame.term,
            phy_offset: frame.phy_offset,
            frame_len: frame.frame_len,
            kind: RaftEntryKind::from_u8(u8::try_from(frame.kind).ok()?)?,
        })
    }

    fn read(&self, entry: &RaftEntryDescriptor, out: &mut Vec<u8>) -> io::Result<()> {
        let frame = self.frame(entry)?;
        self.store.read_frame(&frame, out).map_err(io_error)
    }

    fn payload(&self, entry: &RaftEntryDescriptor) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.read(entry, &mut bytes)?;
        Ok(bytes.split_off(FRAME_HEADER))
    }

    fn verify(&self, entry: &RaftEntryDescriptor, frame: &[u8]) -> bool {
        RaftFrameHeader::parse(frame).is_some_and(|f| {
            f.index == entry.index
                && f.term == entry.term
                && f.phy_offset == entry.phy_offset
                && f.frame_len == entry.frame_len
                && f.kind == u32::from(entry.kind as u8)
                && f.verify(frame)
        })
    }

    /// Whether the log has room for `bytes` more bytes. May wait briefly for the disk.
    fn has_room(&mut self, bytes: u64) -> bool {
        if !self.store.has_capacity(bytes) {
            // Appended entries stay in the store's in-memory ring buffer until they are written.
            // Write them now, to free room in that buffer.
            self.store.drive();
        }

        // If there is still no room, wait briefly for the disk. This thread cannot handle
        // heartbeats and votes while it waits. So after a wait that did not help, back off: do not
        // wait again for `CAPACITY_BACKOFF`.
        let is_backing_off = self
            .capacity_backoff_started_at
            .is_some_and(|waited_at| waited_at.elapsed() < CAPACITY_BACKOFF);
        if !self.store.has_capacity(bytes) && !is_backing_off {
            self.store
                .wait_flushed(self.store.written_offset(), CAPACITY_WAIT_TIMEOUT);
        }

        if self.store.has_capacity(bytes) {
            self.capacity_backoff_started_at = None;
            return true;
        }

        // There is no room. Warn only once until there is room again: `capacity_backoff_started_at`
        // is `None` only at the first failure in a row.
        if self.capacity_backoff_started_at.is_none() {
            tracing::warn!(
                "entries of the leader are refused: the disk is full, or too far behind"
            );
        }

        // If this call has waited for the disk, the wait was in vain, so start a new backoff.
        if !is_backing_off {
            self.capacity_backoff_started_at = Some(Instant::now());
        }
        false
    }

    fn append(&mut self, entry: &RaftEntryDescriptor, frame: &[u8]) -> io::Result<()> {
        let header = RaftFrameHeader::parse(frame).ok_or(io::ErrorKind::InvalidData)?;

        // This member may have been the leader until now. Its store must stop accepting messages
        // from producers before it appends the new leader's entries.
        if !self.store.is_following() {
            self.store.close_gate();
            self.store.start_dispatching_from_log().map_err(io_error)?;
        }
        self.store
            .append_received(&header, frame)
            .map_err(io_error)?;
        self.record_append(entry.index, entry.end());
        Ok(())
    }

    fn append_own(
        &mut self,
        index: u64,
        term: u64,
        kind: RaftEntryKind,
        payload: &[u8],
    ) -> io::Result<RaftEntryDescriptor> {
        let frame = self
            .store
            .append_entry(term, u32::from(kind as u8), payload)
            .map_err(io_error)?;

        if frame.index != index {
            return Err(io::Error::other(format!(
                "entry {index} was appended as entry {}",
                frame.index
            )));
        }

        self.record_append(index, frame.end());
        Ok(RaftEntryDescriptor {
            index,
            term,
            phy_offset: frame.phy_offset,
            frame_len: frame.frame_len,
            kind,
        })
    }

    fn adopt(&mut self, entry: &RaftEntryDescriptor) -> io::Result<()> {
        if entry.index != self.last_index + 1 {
            return Err(io::Error::other(format!(
                "entry {} does not follow entry {}",
                entry.index, self.last_index
            )));
        }
        // The thread that appends this frame has already assigned its index, but may still be
        // copying its bytes.
        self.store.wait_appended(entry.end());
        self.record_append(entry.index, entry.end());
        Ok(())
    }

    fn truncate_from(&mut self, index: u64) -> io::Result<()> {
        self.store.close_gate();
        self.truncate_store(|store| store.truncate_from(index))?;
        self.last_index = self.last_index.min(index.saturating_sub(1));

        while self
            .unpersisted_ends_by_index
            .back()
            .is_some_and(|&(entry_index, _)| entry_index >= index)
        {
            self.unpersisted_ends_by_index.pop_back();
        }
        Ok(())
    }

    fn reset(&mut self, base: RaftLogCompactionPoint) -> io::Result<()> {
        let entry = RaftEntryId {
            index: base.index,
            term: base.term,
        };
        self.truncate_store(|store| store.start_after(entry, base.phy_offset))?;
        self.last_index = base.index;
        self.unpersisted_ends_by_index.clear();
        Ok(())
    }

    fn persisted(&self) -> u64 {
        let persisted_offset = self.persisted_offset();
        let persisted_count = self
            .unpersisted_ends_by_index
            .partition_point(|&(_, end)| end <= persisted_offset);
        match self.unpersisted_ends_by_index.get(persisted_count) {
            Some((index, _)) => index - 1,
            None => self.last_index,
        }
    }
}

/// Assigns a Raft index to each frame that the send path appends.
pub(super) struct RaftEntryIndexAssigner {
    pub(super) gate: Arc<RaftProposalGate>,
    pub(super) wake_raft_driver: Box<dyn Fn() + Send + Sync>,
}

impl RaftFrameAppendHook for RaftEntryIndexAssigner {
    fn stamp(&self, entry: RaftEntryId, position: u64, len: u32) -> Result<(), PutError> {
        let assignment = self
            .gate
            .register_frame_as(
                entry.term,
                entry.index,
                RaftEntryKind::Records,
                position,
                len,
            )
            .map_err(|rejection| match rejection {
                RaftProposalRejection::NotLeader | RaftProposalRejection::Paused => {
                    PutError::NotLeader
                }
                RaftProposalRejection::Full => PutError::Busy(
                    "too many messages are waiting for the other members of the group",
                ),
            })?;

        if assignment.must_wake_raft_thread {
            (self.wake_raft_driver)();
        }
        Ok(())
    }
}

/// Content of the member's state file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PersistedRaftState {
    /// The hard state of Raft.
    pub hard_state: HardState,
    /// A position up to which the log was committed when the file was written.
    pub committed_phy_offset: u64,
    /// The id of the operating system boot during which the file was written. It changes when the
    /// machine reboots.
    os_boot_id: [u8; 16],
    /// Whether the member acknowledged only entries that were on disk.
    sync_flush: bool,
}

impl PersistedRaftState {
    /// Whether the log may lack entries that this member has acknowledged. `end` is where the log
    /// ended when it was opened. A loss is possible in two cases. Either the machine went down
    /// while acknowledged entries were only in memory, or the log ends before a position that is
    /// known to be committed.
    ///
    /// The decision uses the Raft state file rather than the store's own files. The store's files
    /// may not have been synced yet when the member voted, and they do not record the flush mode.
    pub fn may_have_lost(&self, last_shutdown: LastShutdown, end: u64) -> bool {
        let is_memory_lost = match last_shutdown {
            LastShutdown::Clean => false,
            LastShutdown::Killed => !store::is_same_boot(&self.os_boot_id),
            LastShutdown::PowerLost => true,
        };
        (is_memory_lost && !self.sync_flush) || end < self.committed_phy_offset
    }
}

/// The member's state file, which is named `state` and lies in the directory of the log. The file
/// contains Raft's hard state. The hard state is synced to disk before the member sends any Raft
/// message that depends on it. The file also contains a position up to which the log was committed.
/// After a restart, the queues do not have to be rebuilt for the records below that position.
///
/// `state.bak` has the same content, so the loss of one file loses neither a vote nor a membership.
///
/// Layout: the committed position (8 bytes), the boot id (16 bytes), whether the flush mode is
/// SYNC_FLUSH (1 byte), and the hard state.
pub struct RaftStateFile {
    directory: PathBuf,
    file: DoubleBufferedFile,
    committed_phy_offset: Arc<AtomicU64>,
    store: Arc<MessageStore>,
    os_boot_id: [u8; 16],
    sync_flush: bool,
    /// Whether a save has succeeded since the broker started.
    has_saved: bool,
    /// See [`Self::retry_while`].
    should_retry: Box<dyn Fn() -> bool + Send>,
}

fn state_path(directory: &Path) -> PathBuf {
    directory.join("state")
}

impl RaftStateFile {
    /// Creates a writer for the state file in `directory`. On each save, the writer reads from
    /// `committed` how far the log of `store` is committed. `is_sync_flush` says whether this
    /// member acknowledges only entries that are on disk.
    pub fn new(
        directory: &Path,
        committed: Arc<AtomicU64>,
        store: Arc<MessageStore>,
        is_sync_flush: bool,
    ) -> Self {
        Self {
            directory: directory.to_owned(),
            file: DoubleBufferedFile::new(Arc::clone(store.disk()), state_path(directory)),
            committed_phy_offset: committed,
            store,
            os_boot_id: store::boot_id(),
            sync_flush: is_sync_flush,
            has_saved: false,
            should_retry: Box::new(|| false),
        }
    }

    /// Sets the condition under which a failed save is retried. Retrying is better than failing,
    /// because an error stops the member until the broker is restarted. The member sends nothing
    /// while it waits, so the others never learn of a vote or term that is not on disk.
    ///
    /// The condition does not apply to the first save, so a broker that cannot write the file fails
    /// to start.
    pub fn retry_while(mut self, condition: impl Fn() -> bool + Send + 'static) -> Self {
        self.should_retry = Box::new(condition);
        self
    }

    /// Reads the state file in this directory. Returns `None` if there is none.
    pub fn load(directory: &Path) -> io::Result<Option<PersistedRaftState>> {
        let path = state_path(directory);
        let corruption_error = || {
            io::Error::other(format!(
                "{} is damaged: empty the member's volume, and it rejoins",
                path.display()
            ))
        };
        match DoubleBufferedFile::read(&path) {
            Ok(Some(bytes)) => decode(&bytes).map(Some).ok_or_else(corruption_error),
            Ok(None) => Ok(None),
            Err(e) if e.kind() == io::ErrorKind::InvalidData => Err(corruption_error()),
            Err(e) => Err(e),
        }
    }
}

/// Decodes the content of a [`RaftStateFile`]. Returns `None` if it is corrupted.
pub(crate) fn decode(bytes: &[u8]) -> Option<PersistedRaftState> {
    let (position, rest) = bytes.split_first_chunk::<8>()?;
    let (boot_id, rest) = rest.split_first_chunk::<16>()?;
    let (flush_mode, state) = rest.split_first_chunk::<1>()?;
    Some(PersistedRaftState {
        hard_state: HardState::decode(state)?,
        committed_phy_offset: u64::from_be_bytes(*position),
        os_boot_id: *boot_id,
        sync_flush: flush_mode == &[1],
    })
}

impl HardStateStore for RaftStateFile {
    fn save(&mut self, state: &HardState) -> io::Result<()> {
        // Limit the saved commit position to the end of this member's persisted log. The other
        // members may have committed entries that this member has only in memory. If a power cut
        // destroyed these entries, a higher saved position would wrongly suggest that this member
        // had lost acknowledged entries.
        let persisted_offset = if self.sync_flush {
            self.store.flushed_offset()
        } else {
            self.store.written_offset()
        };
        let committed = self
            .committed_phy_offset
            .load(Ordering::Acquire)
            .min(persisted_offset);

        let mut bytes = committed.to_be_bytes().to_vec();
        bytes.extend_from_slice(&self.os_boot_id);
        bytes.push(u8::from(self.sync_flush));
        bytes.extend_from_slice(&state.encode());

        // The first save happens at startup. Retry it only while file descriptors are short, so
        // that a broker that cannot write the file fails to start.
        if !self.has_saved {
            self.store.disk().create_dir_all(&self.directory)?;
            retry_on_shortage(|| self.file.save(&bytes))?;
            self.has_saved = true;
            return Ok(());
        }

        // Retry any later save, because an error would stop the member.
        let mut log_throttle = LogThrottle::default();
        while let Err(error) = self.file.save(&bytes) {
            if !(self.should_retry)() {
                return Err(error);
            }
            if log_throttle.record_failure(Instant::now(), &error.to_string()) {
                tracing::error!(%error, "cannot save the Raft state: this member waits for its disk");
            }
            runtime::thread::sleep(RETRY_INTERVAL);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::sync::atomic::AtomicBool;

    use broker_raft::entry::{Membership, RaftMemberDataLossState};

    use super::*;

    /// A store whose log is written and flushed up to this position.
    fn log_up_to(position: u64, directory: &Path) -> Arc<MessageStore> {
        let mut config = store::StoreConfig::new(directory.join("store"));
        config.segment_size = 4096;
        config.message_index_enable = false;
        let store = MessageStore::open(config, Arc::new(store::SystemClock)).unwrap();
        store.start_at(position).unwrap();
        store
    }

    #[derive(Default)]
    struct FailingDisk {
        writes_fail: AtomicBool,
    }

    impl store::Disk for FailingDisk {
        fn write_at(
            &self,
            file: &fs::File,
            buffers: &[io::IoSlice<'_>],
            position: u64,
        ) -> io::Result<usize> {
            const EIO: i32 = 5;
            if self.writes_fail.load(Ordering::Relaxed) {
                return Err(io::Error::from_raw_os_error(EIO));
            }
            store::Disk::write_at(&store::RealDisk, file, buffers, position)
        }

        fn sync_data(&self, _: &fs::File) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_truncation_is_repeated_until_the_disk_accepts_writes() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = store::StoreConfig::new(dir.path());
        config.commit_log_path = Some(dir.path().join("log"));
        config.segment_size = 16 * 1024;
        config.max_message_size = 4 * 1024;
        config.message_index_enable = false;
        config.spawns_background_threads = false;
        config.raft_log = Some(store::RaftLogOpenState::default());
        let disk = Arc::new(FailingDisk::default());
        let clock = Arc::new(store::SystemClock);
        let store = MessageStore::open_with_disk(config, clock, disk.clone()).unwrap();

        let kept_entry = store.append_entry(1, RaftFrameHeader::EMPTY, b"").unwrap();
        store.append_entry(1, RaftFrameHeader::EMPTY, b"").unwrap();
        store.drive_blocking();
        store.step(store::StoreBackgroundTaskKind::Flush);

        // The disk recovers after the first attempt has failed.
        disk.writes_fail.store(true, Ordering::Relaxed);
        let repaired_disk = Arc::clone(&disk);
        let mut log = RaftCommitLog::new(Arc::clone(&store), false)
            .unwrap()
            .retry_while(move || repaired_disk.writes_fail.swap(false, Ordering::Relaxed));
        log.truncate_from(2).unwrap();

        assert!(!disk.writes_fail.load(Ordering::Relaxed));
        assert_eq!(log.last_index(), 1);
        assert_eq!(store.written_offset(), kept_entry.end());
        assert_eq!(store.poisoned(), None);
    }

    fn saved(directory: &Path, flushed: bool) -> PersistedRaftState {
        let hard = HardState {
            term: 3,
            vote: 2,
            commit: 70,
            data_loss_state: RaftMemberDataLossState::Recovered,
            incarnation: 9,
            memberships_by_start_index: vec![(0, Membership::of_voters([(1, "a:1".to_owned())]))],
        };

        let committed = Arc::new(AtomicU64::new(4096));
        let log = tempfile::tempdir().unwrap();
        let store = log_up_to(8192, log.path());
        let mut file = RaftStateFile::new(directory, committed, store, flushed);
        file.save(&hard).unwrap();
        let saved = RaftStateFile::load(directory).unwrap().unwrap();
        assert_eq!(
            (&saved.hard_state, saved.committed_phy_offset),
            (&hard, 4096)
        );
        saved
    }

    /// The other members may have committed entries that this member does not have on disk yet. If
    /// a power cut destroys these entries, the member must not suspect that it has lost entries
    /// that it acknowledged.
    #[test]
    fn the_saved_commit_position_is_limited_to_the_persisted_log() {
        let dir = tempfile::tempdir().unwrap();
        let hard = saved(dir.path(), true).hard_state;
        for flushed in [false, true] {
            let log = tempfile::tempdir().unwrap();
            let store = log_up_to(4096, log.path());
            let committed = Arc::new(AtomicU64::new(20_000));
            let mut file = RaftStateFile::new(dir.path(), committed, store, flushed);
            file.save(&hard).unwrap();
            let saved = RaftStateFile::load(dir.path()).unwrap().unwrap();
            assert_eq!(saved.committed_phy_offset, 4096);
            assert!(!saved.may_have_lost(LastShutdown::Clean, 4096));
        }
    }

    #[test]
    fn unflushed_entries_may_be_lost_in_a_reboot_whatever_the_current_flush_mode() {
        let dir = tempfile::tempdir().unwrap();
        let lost = |saved: &PersistedRaftState, stop| saved.may_have_lost(stop, 5000);
        let mut asynchronous = saved(dir.path(), false);
        assert!(!lost(&asynchronous, LastShutdown::Killed));
        assert!(
            lost(&asynchronous, LastShutdown::PowerLost),
            "its disk failed"
        );

        asynchronous.os_boot_id[0] ^= 1;
        assert!(
            lost(&asynchronous, LastShutdown::Killed),
            "the store cannot know yet"
        );
        assert!(
            !lost(&asynchronous, LastShutdown::Clean),
            "before the machine went down"
        );

        let mut synchronous = saved(dir.path(), true);
        synchronous.os_boot_id[0] ^= 1;
        assert!(
            !lost(&synchronous, LastShutdown::PowerLost),
            "all of it was on disk"
        );
    }

    #[test]
    fn a_log_that_ends_before_the_committed_position_has_lost_entries() {
        let dir = tempfile::tempdir().unwrap();
        for flushed in [false, true] {
            let saved = saved(dir.path(), flushed);
            assert!(saved.may_have_lost(LastShutdown::Clean, 4095));
            assert!(!saved.may_have_lost(LastShutdown::Clean, 4096));
        }
    }

    #[test]
    fn a_state_file_without_an_intact_slot_is_an_error_and_a_missing_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(RaftStateFile::load(dir.path()).unwrap(), None);
        saved(dir.path(), false);
        let path = state_path(dir.path());
        let copy_path = path.with_added_extension("bak");
        let bytes = fs::read(&path).unwrap();
        let state = RaftStateFile::load(dir.path()).unwrap();
        let used = bytes.iter().rposition(|b| *b != 0).unwrap();
        for at in 0..=used {
            let mut bad = bytes.clone();
            bad[at] ^= 0x10;
            fs::write(&path, &bad).unwrap();
            fs::write(&copy_path, &bytes).unwrap();
            assert_eq!(RaftStateFile::load(dir.path()).unwrap(), state, "byte {at}");

            fs::write(&copy_path, &bad).unwrap();
            assert!(RaftStateFile::load(dir.path()).is_err(), "byte {at}");
            fs::write(&path, &bytes[..at]).unwrap();
            assert!(RaftStateFile::load(dir.path()).is_err(), "cut at {at}");
        }
    }
}

//! Each kind of truncation meets each temporary error in each of its file operations. The store
//! must survive, and must end up with the same messages as without the error.

use std::fs::{DirEntry, File, Metadata, OpenOptions};
use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::Arc;

use runtime::sync::Mutex;
use rustix::io::Errno;
use store::{
    DirectoryUpdate, Disk, FallocateMode, MessageStore, RaftEntryId, RealDisk, StoreConfig,
    StoreError,
};

use crate::common::*;
use crate::frames::{commit_all, framed, lead};

const LIGHT_QUEUE: &str = "%LMQ%light";

/// A disk on which one operation fails. Syncs do nothing, and never fail.
#[derive(Default)]
struct OneErrorDisk {
    /// The number of operations that succeed first, and the error of the next one.
    pending_error: Mutex<Option<(usize, Errno)>>,
}

impl OneErrorDisk {
    fn count_operation(&self) -> io::Result<()> {
        let mut pending_error = self.pending_error.lock();
        match pending_error.take() {
            Some((0, errno)) => return Err(errno.into()),
            Some((successes, errno)) => *pending_error = Some((successes - 1, errno)),
            None => {}
        }
        Ok(())
    }
}

impl Disk for OneErrorDisk {
    fn open(&self, path: &Path, options: &OpenOptions) -> io::Result<File> {
        self.count_operation()?;
        RealDisk.open(path, options)
    }

    fn read_at(&self, file: &File, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        self.count_operation()?;
        RealDisk.read_at(file, buffer, position)
    }

    fn write_at(&self, file: &File, buffers: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        self.count_operation()?;
        RealDisk.write_at(file, buffers, position)
    }

    fn sync_data(&self, _: &File) -> io::Result<()> {
        Ok(())
    }

    fn sync_file_system(&self, _: &File) -> Option<io::Result<()>> {
        Some(Ok(()))
    }

    fn set_len(&self, file: &File, len: u64) -> io::Result<()> {
        self.count_operation()?;
        RealDisk.set_len(file, len)
    }

    fn fallocate(&self, file: &File, mode: FallocateMode, at: u64, len: u64) -> io::Result<()> {
        self.count_operation()?;
        RealDisk.fallocate(file, mode, at, len)
    }

    fn file_len(&self, file: &File) -> io::Result<u64> {
        self.count_operation()?;
        RealDisk.file_len(file)
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        self.count_operation()?;
        RealDisk.metadata(path)
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        self.count_operation()?;
        RealDisk.read_dir(path)
    }

    fn update_directory(&self, update: DirectoryUpdate<'_>) -> io::Result<()> {
        self.count_operation()?;
        RealDisk.update_directory(update)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Truncation {
    /// A slave removes messages that are already in its queues.
    Dispatched,
    /// A dledger member removes entries that are not committed.
    Uncommitted,
    /// A dledger member replaces its whole log.
    WholeRaftLog,
}

impl Truncation {
    fn config(self, root: &Path) -> StoreConfig {
        let mut config = match self {
            Self::Dispatched => small(root),
            Self::Uncommitted | Self::WholeRaftLog => framed(root),
        };
        config.spawns_background_threads = false;
        config.enable_lmq = true;
        config
    }

    fn become_master(self, store: &MessageStore, term: u64) {
        if self != Self::Dispatched {
            lead(store, term);
        }
    }

    fn commit(self, store: &MessageStore) {
        if self != Self::Dispatched {
            commit_all(store);
        }
    }

    /// Truncates a log of several files. `kept_end` is the end of its first message.
    fn run(self, store: &MessageStore, kept_end: u64) -> Result<(), StoreError> {
        match self {
            Self::Dispatched => store.truncate_to(kept_end),
            // The first entry began the term, and the second has the first message.
            Self::Uncommitted => store.truncate_from(3),
            Self::WholeRaftLog => {
                let entry = RaftEntryId { index: 99, term: 1 };
                store.start_after(entry, 8 * store.segment_size())
            }
        }
    }
}

/// Writes a message to a queue, a light queue and the key index. Returns the message's end.
fn put_everywhere(store: &MessageStore, body: &[u8]) -> u64 {
    let message = TestMessage {
        body,
        key: "key",
        lite_queue: Some(LIGHT_QUEUE),
        ..TestMessage::default()
    };
    let appended = append(store, "t", 0, &[message]).unwrap();
    store.drive_blocking();
    appended.end_phy_offset
}

/// Runs a truncation in which the file operation with the number `failing_index` fails. Returns
/// false if the truncation has fewer operations.
fn truncate_with_error(truncation: Truncation, failing_index: usize, errno: Errno) -> bool {
    let case = format!("{errno} in operation {failing_index}");
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(OneErrorDisk::default());
    let config = truncation.config(dir.path());
    let open = || {
        try_open(
            config.clone(),
            TestClock::at(1_700_000_000_000),
            disk.clone(),
        )
        .unwrap()
    };

    let store = open();
    truncation.become_master(&store, 1);
    let kept_end = put_everywhere(&store, b"kept");
    truncation.commit(&store);
    for _ in 0..6 {
        put_everywhere(&store, &[7; 7_000]);
    }
    if truncation == Truncation::WholeRaftLog {
        truncation.commit(&store);
    }
    if truncation != Truncation::Dispatched {
        store.close_gate();
    }

    // As the broker does, repeat a truncation that has failed.
    *disk.pending_error.lock() = Some((failing_index, errno));
    if let Err(error) = truncation.run(&store, kept_end) {
        assert!(error.is_retryable(), "{case}: {error}");
        assert_eq!(store.poisoned(), None, "{case}");
        truncation.run(&store, kept_end).unwrap();
    }
    let has_failed = disk.pending_error.lock().take().is_none();

    // No removed message may return, neither now nor after a crash.
    let expected: &[&[u8]] = match truncation {
        Truncation::Dispatched | Truncation::Uncommitted => &[b"kept"],
        Truncation::WholeRaftLog => &[],
    };
    let check = |store: &MessageStore| {
        truncation.commit(store);
        assert_eq!(store.poisoned(), None, "{case}");
        assert_eq!(bodies(store, "t", 0, 0), expected, "{case}");
        let light_queue_end = store.max_offset(LIGHT_QUEUE, 0);
        assert_eq!(light_queue_end, expected.len() as i64, "{case}");
    };
    check(&store);
    crash(store);

    let reopened_store = open();
    assert!(!reopened_store.was_log_replaced(), "{case}");
    check(&reopened_store);
    has_failed
}

fn fail_each_operation(truncation: Truncation) {
    for errno in [Errno::IO, Errno::NOSPC, Errno::MFILE] {
        let cases = (0..).take_while(|index| truncate_with_error(truncation, *index, errno));
        assert!(cases.count() > 3, "the truncation hardly uses the disk");
    }
}

#[test]
fn a_truncation_of_dispatched_messages_survives_an_error_in_any_file_operation() {
    fail_each_operation(Truncation::Dispatched);
}

#[test]
fn a_truncation_of_uncommitted_entries_survives_an_error_in_any_file_operation() {
    fail_each_operation(Truncation::Uncommitted);
}

#[test]
fn the_replacement_of_a_raft_log_survives_an_error_in_any_file_operation() {
    fail_each_operation(Truncation::WholeRaftLog);
}

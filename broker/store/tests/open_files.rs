//! A store in a process that has run out of file descriptors.
//!
//! The limit on file descriptors applies to the whole process. So these tests are a separate test
//! binary, and run one at a time.

#![allow(clippy::unwrap_used, clippy::expect_used)] // a panic is how a test fails

#[allow(dead_code, reason = "other tests use the rest")]
#[path = "it/common.rs"]
mod common;

use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use store::StoreBackgroundTaskKind::{Clean, Dispatch, Flush, SyncQueues};
use store::{DoubleBufferedFile, MessageStore};

use crate::common::{TestMessage, append, bodies, open, put, small};

/// A body so large that three such messages do not fit into one log file.
const LARGE_BODY: [u8; 6_000] = [b'x'; 6_000];

fn run_alone() -> MutexGuard<'static, ()> {
    static RUNNING: Mutex<()> = Mutex::new(());
    RUNNING.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A guard that lowers the limit on file descriptors, so that no file can be opened until the guard
/// is dropped.
struct DescriptorShortage(Rlimit);

impl DescriptorShortage {
    fn begin() -> Self {
        let original = getrlimit(Resource::Nofile);
        let exhausted = Rlimit {
            current: Some(0),
            ..original
        };
        setrlimit(Resource::Nofile, exhausted).unwrap();
        Self(original)
    }
}

impl Drop for DescriptorShortage {
    fn drop(&mut self) {
        setrlimit(Resource::Nofile, self.0).unwrap();
    }
}

fn open_without_threads(root: &Path) -> Arc<MessageStore> {
    let mut config = small(root);
    config.spawns_background_threads = false;
    open(config)
}

fn run_background_work(store: &MessageStore) {
    for step in [Clean, Flush, Dispatch, SyncQueues] {
        store.step(step);
        assert_eq!(store.poisoned(), None, "after {step:?}");
    }
}

#[test]
fn a_log_file_that_cannot_be_created_refuses_messages_until_it_can() {
    let _alone = run_alone();
    let directory = tempfile::tempdir().unwrap();
    let store = open_without_threads(directory.path());
    put(&store, "T", 0, &LARGE_BODY);
    put(&store, "T", 0, &LARGE_BODY);

    let shortage = DescriptorShortage::begin();
    put(&store, "T", 0, &LARGE_BODY);
    run_background_work(&store);
    let refusal = append(&store, "T", 0, &[TestMessage::default()]).unwrap_err();
    assert!(refusal.to_string().contains("ulimit -n"), "{refusal}");
    drop(shortage);

    run_background_work(&store);
    put(&store, "T", 0, b"after");
    assert_eq!(bodies(&store, "T", 0, 0).len(), 4);
    store.shutdown();
}

#[test]
fn a_new_log_file_is_synced_without_a_free_descriptor() {
    let _alone = run_alone();
    let directory = tempfile::tempdir().unwrap();
    let store = open_without_threads(directory.path());
    for _ in 0..3 {
        put(&store, "T", 0, &LARGE_BODY);
    }

    let shortage = DescriptorShortage::begin();
    store.step(Flush);
    drop(shortage);

    assert_eq!(store.flushed_offset(), store.written_offset());
    store.shutdown();
}

#[test]
fn queues_index_and_checkpoint_are_written_after_the_shortage() {
    let _alone = run_alone();
    let plain = TestMessage::default();
    let with_key = TestMessage { key: "k", ..plain };
    let in_light_queue = TestMessage {
        lite_queue: Some("%LMQ%light"),
        ..plain
    };

    for message in [plain, with_key, in_light_queue] {
        // Test with and without the queue's files being open. If the files are already open, the
        // shortage of descriptors affects a later step of the background work.
        for is_queue_written in [false, true] {
            let directory = tempfile::tempdir().unwrap();
            let store = open_without_threads(directory.path());
            put(&store, "T", 0, b"first");
            if is_queue_written {
                store.step(Dispatch);
            }
            append(&store, "T", 0, &[message]).unwrap();
            store.drive_blocking();

            let shortage = DescriptorShortage::begin();
            run_background_work(&store);
            assert_eq!(store.writable(), Ok(()));
            drop(shortage);

            store.shutdown();
            let reopened = open_without_threads(directory.path());
            assert_eq!(reopened.last_shutdown(), store::LastShutdown::Clean);
            assert_eq!(bodies(&reopened, "T", 0, 0).len(), 2);
            reopened.shutdown();
        }
    }
}

#[test]
fn a_replica_fills_a_queue_that_it_could_not_load_after_the_shortage() {
    let _alone = run_alone();
    let directory = tempfile::tempdir().unwrap();
    let master = open_without_threads(&directory.path().join("master"));
    let replica_root = directory.path().join("replica");
    let copy_to = |replica: &MessageStore| {
        let position = replica.appended_offset();
        let mut bytes = Vec::new();
        master.read_range(position, 1 << 20, &mut bytes).unwrap();
        replica.append_raw(position, &bytes).unwrap();
        replica.drive_blocking();
    };

    // After a restart, the store reads a queue's files only when that queue is first used.
    put(&master, "unloaded", 0, b"first");
    put(&master, "loaded", 0, b"first");
    let first_run = open_without_threads(&replica_root);
    copy_to(&first_run);
    first_run.shutdown();
    let replica = open_without_threads(&replica_root);
    replica.queue("loaded", 0).unwrap();
    put(&master, "loaded", 0, b"second");
    put(&master, "unloaded", 0, b"second");

    let shortage = DescriptorShortage::begin();
    copy_to(&replica);
    run_background_work(&replica);
    assert!(replica.confirm_offset() < replica.written_offset());
    drop(shortage);

    run_background_work(&replica);
    for topic in ["loaded", "unloaded"] {
        assert_eq!(bodies(&replica, topic, 0, 0), [&b"first"[..], b"second"]);
    }
    replica.shutdown();
    master.shutdown();
}

#[test]
fn a_truncation_without_free_descriptors_fails_before_it_changes_anything() {
    let _alone = run_alone();
    let directory = tempfile::tempdir().unwrap();
    let first_run = open_without_threads(directory.path());
    let kept_end = put(&first_run, "T", 0, b"kept").end_phy_offset;
    put(&first_run, "T", 0, b"cut");
    put(&first_run, "U", 0, b"cut");
    first_run.shutdown();
    let store = open_without_threads(directory.path());

    let shortage = DescriptorShortage::begin();
    store.truncate_to(kept_end).unwrap_err();
    assert_eq!(store.poisoned(), None);
    drop(shortage);

    assert_eq!(bodies(&store, "T", 0, 0).len(), 2);
    store.truncate_to(kept_end).unwrap();
    assert_eq!(bodies(&store, "T", 0, 0), [b"kept"]);
    store.shutdown();
}

#[test]
fn a_save_after_a_failed_replacement_reaches_the_current_file() {
    let _alone = run_alone();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("state");
    let mut file = DoubleBufferedFile::new(Arc::new(store::RealDisk), path.clone());
    file.save(b"first").unwrap();

    // Leave one descriptor free. That is enough for `save` to replace the file, but not enough to
    // open and read the file again.
    let original = getrlimit(Resource::Nofile);
    let lowest_free = std::os::fd::AsRawFd::as_raw_fd(&std::fs::File::open(&path).unwrap());
    let one_free = Rlimit {
        current: Some(u64::try_from(lowest_free).unwrap() + 1),
        ..original
    };
    setrlimit(Resource::Nofile, one_free).unwrap();
    let shortage = DescriptorShortage(original);
    let _ = file.save(&LARGE_BODY);
    drop(shortage);

    file.save(b"last").unwrap();
    assert_eq!(DoubleBufferedFile::read(&path).unwrap().unwrap(), b"last");
}

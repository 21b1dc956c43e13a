//! Tests how the store replaces unreadable pages of its queues and its small files.
//! `file_faults.rs` covers only the first page of each file, and only reads.

use std::fs::{self, File};
use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use rustix::io::Errno;
use store::{Disk, MessageStore, RealDisk, StoreBackgroundTaskKind, StoreError};
use tempfile::TempDir;

use crate::common::*;

const PAGE_BYTES: u64 = 4096;
/// Each queue file has two whole pages and a part of a third.
const UNITS_PER_FILE: u64 = 450;
const MESSAGE_COUNT: usize = 700;
const FIRST_FILE: &str = "consumequeue/t/0/00000000000000000000";
const LAST_FILE: &str = "consumequeue/t/0/00000000000000009000";
const SMALL_FILES: [&str; 4] = ["checkpoint", "flushed", "offsets", "queues"];

#[derive(Default)]
struct UnreliableDisk {
    /// The inode number and the bytes of a page that can be neither read nor partly written.
    bad_page: Mutex<Option<(u64, Range<u64>)>>,
    /// The error with which all reads fail.
    outage: Mutex<Option<Errno>>,
}

impl UnreliableDisk {
    fn access(&self, file: &File, bytes: Range<u64>, is_write: bool) -> io::Result<()> {
        let mut bad_page = self.bad_page.lock().unwrap();
        let Some((inode, page)) = bad_page.clone() else {
            return Ok(());
        };
        if inode != file.metadata()?.ino() || bytes.end <= page.start || page.end <= bytes.start {
            return Ok(());
        }

        if is_write && bytes.start <= page.start && page.end <= bytes.end {
            *bad_page = None;
            return Ok(());
        }
        Err(Errno::IO.into())
    }
}

impl Disk for UnreliableDisk {
    fn read_at(&self, file: &File, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        if let Some(errno) = *self.outage.lock().unwrap() {
            return Err(errno.into());
        }
        self.access(file, position..position + buffer.len() as u64, false)?;
        RealDisk.read_at(file, buffer, position)
    }

    fn write_at(&self, file: &File, buffers: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        let len: usize = buffers.iter().map(|buffer| buffer.len()).sum();
        self.access(file, position..position + len as u64, true)?;
        RealDisk.write_at(file, buffers, position)
    }

    fn sync_data(&self, _: &File) -> io::Result<()> {
        Ok(())
    }
}

/// A stopped store whose queue has two files.
struct Fixture {
    directory: TempDir,
    disk: Arc<UnreliableDisk>,
    record_starts: Vec<u64>,
}

fn message_bodies(numbers: Range<usize>) -> Vec<Vec<u8>> {
    Vec::from_iter(numbers.map(|number| number.to_string().into_bytes()))
}

impl Fixture {
    fn new() -> Self {
        let mut fixture = Self {
            directory: tempfile::tempdir().unwrap(),
            disk: Arc::default(),
            record_starts: Vec::new(),
        };

        // The log begins with a longer queue that had the same name.
        let store = fixture.start().unwrap();
        for _ in 0..=MESSAGE_COUNT {
            put(&store, "t", 0, b"deleted");
        }
        store.delete_topic("t").unwrap();

        for body in message_bodies(0..MESSAGE_COUNT) {
            let start = put(&store, "t", 0, &body).phy_offset;
            fixture.record_starts.push(start);
        }
        store.shutdown();
        fixture
    }

    fn start(&self) -> Result<Arc<MessageStore>, StoreError> {
        let mut config = small(self.directory.path());
        config.consume_queue_file_size = 20 * UNITS_PER_FILE;
        config.spawns_background_threads = false;
        try_open(config, TestClock::at(1_700_000_000_000), self.disk.clone())
    }

    fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.directory.path().join(name)
    }

    fn break_page(&self, name: &str, page_number: u64) {
        let metadata = fs::metadata(self.path(name)).unwrap();
        let start = page_number * PAGE_BYTES;
        let page = start..metadata.len().min(start + PAGE_BYTES);
        *self.disk.bad_page.lock().unwrap() = Some((metadata.ino(), page));
    }

    fn has_bad_page(&self) -> bool {
        self.disk.bad_page.lock().unwrap().is_some()
    }
}

#[test]
fn each_unreadable_page_of_a_queue_gets_its_former_content() {
    let fixture = Fixture::new();
    let pages = [
        (FIRST_FILE, 0),
        (FIRST_FILE, 1),
        (FIRST_FILE, 2),
        (LAST_FILE, 0),
        (LAST_FILE, 1),
    ];

    for (name, page_number) in pages {
        for is_loaded in [false, true] {
            let case = format!("{name}, page {page_number}, {is_loaded}");
            let intact_bytes = fs::read(fixture.path(name)).unwrap();

            // The rebuild must not depend on the table of queues.
            fs::remove_file(fixture.path("queues")).unwrap();
            let store = fixture.start().unwrap();
            if is_loaded {
                store.load_queues(["t"]).unwrap();
            }
            fixture.break_page(name, page_number);

            let expected = message_bodies(0..MESSAGE_COUNT);
            assert!(bodies(&store, "t", 0, 0) == expected, "{case}");
            assert!(!fixture.has_bad_page(), "{case}");
            let rebuilt_bytes = fs::read(fixture.path(name)).unwrap();
            assert!(rebuilt_bytes == intact_bytes, "{case}");
            store.shutdown();
        }
    }
}

#[test]
fn a_page_with_expired_entries_is_rebuilt_without_moving_the_start_of_its_queue() {
    let fixture = Fixture::new();
    let segment_size = small(fixture.directory.path()).segment_size;
    let log_start = fixture.record_starts[1].next_multiple_of(segment_size);
    for start in (0..log_start).step_by(segment_size as usize) {
        fs::remove_file(fixture.path(format!("commitlog/{start:020}"))).unwrap();
    }
    fixture.break_page(FIRST_FILE, 0);

    let store = fixture.start().unwrap();
    let starts = &fixture.record_starts;
    let first = starts.partition_point(|start| *start < log_start);
    let offsets = store.offset_range("t", 0).unwrap();
    assert_eq!(offsets, (first as i64, MESSAGE_COUNT as i64));
    assert!(bodies(&store, "t", 0, first as i64) == message_bodies(first..MESSAGE_COUNT));
    assert!(!fixture.has_bad_page());
}

#[test]
fn an_unreadable_page_does_not_pause_writes() {
    for (name, page_number) in [(LAST_FILE, 1), ("checkpoint", 0)] {
        let fixture = Fixture::new();
        let store = fixture.start().unwrap();
        put(&store, "t", 0, MESSAGE_COUNT.to_string().as_bytes());
        fixture.break_page(name, page_number);

        store.step(StoreBackgroundTaskKind::SyncQueues);
        assert_eq!(store.writable(), Ok(()), "{name}");
        crash(store);

        let store = fixture.start().unwrap();
        assert!(bodies(&store, "t", 0, 0) == message_bodies(0..MESSAGE_COUNT + 1));
    }
}

#[test]
fn a_truncation_does_not_wait_for_an_unreadable_page_of_a_queue() {
    const KEPT_COUNT: usize = 300;

    let fixture = Fixture::new();
    let store = fixture.start().unwrap();
    store.load_queues(["t"]).unwrap();
    fixture.break_page(FIRST_FILE, 1);

    let position = fixture.record_starts[KEPT_COUNT];
    store.truncate_to(position).unwrap();
    assert!(bodies(&store, "t", 0, 0) == message_bodies(0..KEPT_COUNT));
}

#[test]
fn a_store_starts_if_one_of_its_small_files_is_unreadable() {
    let fixture = Fixture::new();
    for name in SMALL_FILES {
        fixture.break_page(name, 0);
        let store = fixture.start().unwrap();
        assert!(bodies(&store, "t", 0, 0) == message_bodies(0..MESSAGE_COUNT));
        store.shutdown();
    }
}

#[test]
fn nothing_is_replaced_while_all_reads_fail() {
    let fixture = Fixture::new();
    let set_outage = |errno| *fixture.disk.outage.lock().unwrap() = errno;
    let read_files = || {
        let names = SMALL_FILES.into_iter().chain([FIRST_FILE, LAST_FILE]);
        Vec::from_iter(names.map(|name| fs::read(fixture.path(name)).unwrap()))
    };

    for errno in [Errno::IO, Errno::MFILE] {
        let intact_files = read_files();
        set_outage(Some(errno));
        assert!(fixture.start().is_err());
        assert!(read_files() == intact_files, "{errno}");

        set_outage(None);
        let store = fixture.start().unwrap();
        set_outage(Some(errno));
        assert!(store.offset_range("t", 0).is_err());

        set_outage(None);
        assert!(bodies(&store, "t", 0, 0) == message_bodies(0..MESSAGE_COUNT));
        assert_eq!(store.corruption_report().rebuilt_queue_entry_count, 0);
        store.shutdown();
    }
}

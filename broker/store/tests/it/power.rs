//! Tests of failing disks and power cuts.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::{self, File};
use std::io::{self, IoSlice};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use runtime::sync::Mutex;
use store::{
    Disk, FlushDiskType, LastShutdown, MessageStore, RealDisk, StoreConfig, TimerDeliveryProgress,
    TimerIndex, TimerIndexEntry, TimerIndexSummary, TimerProgressFiles, TimerRecordKind, timer_dir,
};

use crate::common::*;

const PAGE: u64 = 4096;

/// Simulates a disk whose writes fail. When a page in the page cache differs from the same page on
/// disk, the simulation remembers the content that is on disk.
///
/// As in Linux, a page counts as clean after its write has failed. As in ext4, later writes to such
/// a page never reach the disk, unless the page is first removed from the page cache.
#[derive(Default)]
pub(crate) struct TornDisk {
    pub(crate) fails: AtomicBool,
    /// Inode numbers of files and directories that were synced individually.
    synced: Mutex<HashSet<u64>>,
    files: Mutex<HashMap<u64, CachedFile>>,
}

struct CachedFile {
    file: File,
    pages: BTreeMap<u64, CachedPage>,
}

struct CachedPage {
    on_disk: Vec<u8>,
    dirty: bool,
    spoiled: bool,
}

impl CachedFile {
    fn sync(&mut self, fails: bool) {
        for page in self.pages.values_mut().filter(|page| page.dirty) {
            page.spoiled |= fails;
            page.dirty = false;
        }
        self.pages.retain(|_, page| page.spoiled);
    }
}

impl TornDisk {
    fn done(&self) -> io::Result<()> {
        if self.fails.load(Ordering::SeqCst) {
            Err(io::Error::from_raw_os_error(5))
        } else {
            Ok(())
        }
    }

    /// Number of pages of the log, the queues and the index that a power cut would lose.
    fn at_risk(&self, root: &Path) -> usize {
        let state_inodes = ["flushed", "offsets", "checkpoint"]
            .map(|name| fs::metadata(root.join(name)).unwrap().ino());
        let files = self.files.lock();
        let data_files = files
            .iter()
            .filter(|(inode, _)| !state_inodes.contains(inode));
        data_files.map(|(_, file)| file.pages.len()).sum()
    }

    pub(crate) fn power_cut(&self) {
        for (_, cached) in self.files.lock().drain() {
            for (at, page) in cached.pages {
                cached.file.write_all_at(&page.on_disk, at * PAGE).unwrap();
            }
        }
    }
}

impl Disk for TornDisk {
    fn write_at(&self, file: &File, buffers: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        let mut files = self.files.lock();
        let cached = files
            .entry(file.metadata()?.ino())
            .or_insert_with(|| CachedFile {
                file: file.try_clone().unwrap(),
                pages: BTreeMap::new(),
            });
        let len: usize = buffers.iter().map(|b| b.len()).sum();
        let end = (position + len as u64).next_multiple_of(PAGE);

        for page in position / PAGE..end / PAGE {
            let known = cached.pages.entry(page).or_insert_with(|| {
                let mut bytes = vec![0; PAGE as usize];
                let left = file.metadata().unwrap().len().saturating_sub(page * PAGE);
                bytes.truncate(left as usize);
                file.read_exact_at(&mut bytes, page * PAGE).unwrap();
                CachedPage {
                    on_disk: bytes,
                    dirty: true,
                    spoiled: false,
                }
            });
            known.dirty = true;
        }

        RealDisk.write_at(file, buffers, position)
    }

    fn sync_data(&self, file: &File) -> io::Result<()> {
        self.synced.lock().insert(file.metadata()?.ino());
        let mut files = self.files.lock();
        if let Some(cached) = files.get_mut(&file.metadata()?.ino()) {
            cached.sync(self.done().is_err());
        }
        self.done()
    }

    fn drop_page_cache(&self, file: &File, at: u64, len: u64) {
        let mut files = self.files.lock();
        let Some(cached) = files.get_mut(&file.metadata().unwrap().ino()) else {
            return;
        };
        let CachedFile { file, pages } = cached;
        pages.retain(|page, known| {
            let goes = !known.dirty && (at..at + len).contains(&(page * PAGE));
            if goes {
                file.write_all_at(&known.on_disk, page * PAGE).unwrap();
            }
            !goes
        });
    }

    fn sync_file_system(&self, _directory: &File) -> Option<io::Result<()>> {
        let mut files = self.files.lock();
        let fails = self.done().is_err();
        files.values_mut().for_each(|cached| cached.sync(fails));
        Some(self.done())
    }
}

fn open_on(disk: &Arc<TornDisk>, config: StoreConfig) -> Arc<MessageStore> {
    try_open(config, TestClock::at(1_700_000_000_000), disk.clone()).unwrap()
}

fn config(root: &Path) -> StoreConfig {
    let mut config = small(root);
    config.flush = FlushDiskType::SyncFlush;
    config
}

/// Changes the store's files so that they look as if the machine had been restarted.
pub(crate) fn another_boot(root: &Path) {
    fs::write(root.join("abort"), b"1").unwrap();
    for (name, boot_id_position) in [("offsets", 48), ("flushed", 8)] {
        let path = root.join(name);
        let mut bytes = fs::read(&path).unwrap_or_default();
        if !bytes.is_empty() {
            bytes[boot_id_position] = !store::boot_id()[0];
            update_crc(&mut bytes);
            fs::write(&path, bytes).unwrap();
        }
    }
}

#[test]
fn data_left_in_the_page_cache_by_a_failed_sync_is_not_flushed_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(TornDisk::default());
    let store = open_on(&disk, config(dir.path()));
    let good = put(&store, "t", 0, b"good");
    assert!(store.wait_flushed(good.end_phy_offset, TIMEOUT));

    disk.fails.store(true, Ordering::SeqCst);
    let torn = put(&store, "t", 0, &[7; 6000]);
    assert!(!store.wait_flushed(torn.end_phy_offset, TIMEOUT) && store.poisoned().is_some());

    // The shutdown syncs the queues and the index as well as the log.
    store.shutdown();
    drop(store);
    disk.fails.store(false, Ordering::SeqCst);
    let store = open_on(&disk, config(dir.path()));
    // With ASYNC_FLUSH, producers may have received an acknowledgement for data that is now lost.
    // So the store must treat the last shutdown as a power loss.
    assert_eq!(store.last_shutdown(), LastShutdown::PowerLost);
    assert_eq!(bodies(&store, "t", 0, 0).len(), 2);
    assert!(store.wait_flushed(torn.end_phy_offset, TIMEOUT));

    crash(store);
    disk.power_cut();
    another_boot(dir.path());
    let store = open_on(&disk, config(dir.path()));
    assert_eq!(bodies(&store, "t", 0, 0), [&b"good"[..], &[7; 6000]]);
}

#[test]
fn unsynced_timer_progress_is_not_trusted_at_the_second_start_after_a_power_cut() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(TornDisk::default());
    let open_progress =
        || TimerProgressFiles::open(Arc::new(RealDisk), &timer_dir(dir.path()), None).unwrap();
    let progress_at = |queue_offset| TimerDeliveryProgress {
        queue_offset,
        ..TimerDeliveryProgress::default()
    };

    let store = open_on(&disk, config(dir.path()));
    let (mut files, _) = open_progress();
    let summary = TimerIndexSummary::default();
    files.sync(&progress_at(1), summary).unwrap();
    files.save(&progress_at(2), summary).unwrap();
    crash(store);
    another_boot(dir.path());

    open_on(&disk, config(dir.path())).shutdown();
    assert_eq!(open_progress().1, Some((progress_at(1), summary)));
}

#[test]
fn a_reopened_timer_index_syncs_the_entries_that_it_has_found() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(TornDisk::default());
    let summary = TimerIndexSummary::default();
    let open_index = || TimerIndex::open(disk.clone(), dir.path().to_owned(), 0, summary).unwrap();
    let entry = TimerIndexEntry {
        due_ms: 5,
        phy_offset: 100,
        size: 300,
        topic_hash: 7,
        kind: TimerRecordKind::Message,
    };
    let has_unsynced_pages = || {
        disk.files
            .lock()
            .values()
            .any(|file| !file.pages.is_empty())
    };

    open_index().add(&[entry]).unwrap();
    assert!(has_unsynced_pages());

    open_index().sync().unwrap();
    assert!(!has_unsynced_pages());
}

/// In this test, the process dies before it learns that a write has failed.
#[test]
fn unsynced_data_of_a_killed_process_is_rewritten_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(TornDisk::default());
    let mut slow = config(dir.path());
    slow.flush = FlushDiskType::AsyncFlush;
    slow.flush_interval = Duration::from_secs(3600);
    let store = open_on(&disk, slow.clone());
    let good = put(&store, "t", 0, b"good");
    assert!(store.wait_flushed(good.end_phy_offset, TIMEOUT));

    let torn = put(&store, "t", 0, &[7; 6000]);
    crash(store);
    disk.fails.store(true, Ordering::SeqCst);
    assert!(
        disk.sync_file_system(&File::open(dir.path()).unwrap())
            .is_some()
    );

    disk.fails.store(false, Ordering::SeqCst);
    let store = open_on(&disk, slow);
    assert_eq!(store.last_shutdown(), LastShutdown::Killed);
    assert!(store.wait_flushed(torn.end_phy_offset, TIMEOUT));
    crash(store);
    disk.power_cut();
    another_boot(dir.path());
    let store = open_on(&disk, config(dir.path()));
    assert_eq!(bodies(&store, "t", 0, 0), [&b"good"[..], &[7; 6000]]);
}

#[test]
fn a_failed_sync_is_forgotten_once_a_restart_has_settled_it() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(TornDisk::default());
    let store = open_on(&disk, config(dir.path()));
    disk.fails.store(true, Ordering::SeqCst);
    let torn = put(&store, "t", 0, b"torn");
    assert!(!store.wait_flushed(torn.end_phy_offset, TIMEOUT));

    crash(store);
    // While the disk still fails, the store must not open.
    let clock = TestClock::at(1_700_000_000_000);
    assert!(try_open(config(dir.path()), clock, disk.clone()).is_err());
    disk.fails.store(false, Ordering::SeqCst);
    let store = open_on(&disk, config(dir.path()));
    assert!(store.wait_flushed(torn.end_phy_offset, TIMEOUT));

    store.shutdown();
    drop(store);
    let store = open_on(&disk, config(dir.path()));
    assert_eq!(store.last_shutdown(), LastShutdown::Clean);
    crash(store);
    assert_eq!(
        open_on(&disk, config(dir.path())).last_shutdown(),
        LastShutdown::Killed
    );
}

#[test]
fn queues_that_a_killed_broker_did_not_sync_are_synced_by_the_next_one() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(TornDisk::default());
    let store = open_on(&disk, config(dir.path()));
    for i in 0..20 {
        put(&store, "t", i % 4, b"body");
    }
    let units = dir.path().join("consumequeue/t/3");
    wait(|| fs::read_dir(&units).is_ok_and(|mut files| files.next().is_some()));
    assert!(store.wait_flushed(store.written_offset(), TIMEOUT));
    crash(store);
    assert!(
        disk.at_risk(dir.path()) > 0,
        "some pages of the queues are not synced yet"
    );
    let store = open_on(&disk, config(dir.path()));
    store.shutdown();
    assert_eq!(disk.at_risk(dir.path()), 0);
}

/// The file `abort`, which marks a store as running, must be durable. Otherwise a power cut soon
/// after the start could lose the file, and the store would appear to have been shut down cleanly.
#[test]
fn the_abort_file_is_synced_before_messages_are_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(TornDisk::default());
    for _ in 0..2 {
        disk.synced.lock().clear();
        let store = open_on(&disk, config(dir.path()));
        for path in [dir.path().join("abort"), dir.path().to_owned()] {
            let known = disk
                .synced
                .lock()
                .contains(&fs::metadata(&path).unwrap().ino());
            assert!(known, "{} is not synced", path.display());
        }
        store.shutdown();
    }
}

/// A power cut can lose one page of a queue file and keep later pages. The units on those later
/// pages are stale, and must not become visible when the queue grows again. That must hold even
/// after retention has deleted the records to which the stale units point.
#[test]
fn stale_queue_units_after_a_gap_never_become_visible() {
    let dir = tempfile::tempdir().unwrap();
    let config = {
        let mut config = small(dir.path());
        config.file_reserved_hours = 0;
        config.clean_resource_interval = Duration::from_millis(1);
        config
    };
    let root = dir.path();
    let store = open(config.clone());
    let put_one = |store: &MessageStore| put(store, "q", 3, &[1; 100]).phy_offset;
    put_one(&store);
    put_one(&store);
    store.shutdown();
    drop(store);

    let store = open(config.clone());
    let places = [(); 3].map(|()| put_one(&store));
    let units = root.join("consumequeue/q/3/00000000000000000000");
    wait(|| fs::read(&units).unwrap()[80..100] != [0; 20]);
    crash(store);
    let edit = |path: &Path, bytes: &[u8], at: u64| {
        let file = fs::OpenOptions::new().write(true).open(path);
        file.unwrap().write_all_at(bytes, at).unwrap();
    };
    edit(&units, &[0; 20], 60);
    let log = root.join("commitlog/00000000000000000000");
    edit(&log, &[0; 4096], places[1]);
    another_boot(root);

    // The clock is far ahead of the files' modification times, so that all files are expired.
    let open = || open_at(config.clone(), TestClock::at(4_000_000_000_000));
    let store = open();
    assert_eq!(store.max_offset("q", 3), 3);
    put_one(&store);
    for _ in 0..40 {
        put(&store, "q", 0, &[2; 1000]);
    }
    assert!(store.wait_flushed(store.written_offset(), TIMEOUT));

    store.delete_expired_now();
    wait(|| store.min_phy_offset() > places[2]);
    wait(|| store.min_offset("q", 3) == 4);
    store.shutdown();
    drop(store);
    let store = open();
    assert_eq!((store.min_offset("q", 3), store.max_offset("q", 3)), (4, 4));
}

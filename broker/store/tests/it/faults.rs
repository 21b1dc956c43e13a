//! Tests with disks that write partially, fail, are full or are slow.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, IoSlice};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use runtime::sync::Mutex;
use store::{
    BoundaryType, ConfirmMode, DirectoryUpdate, Disk, DiskUsage, DoubleBufferedFile, FlushDiskType,
    GetMessageStatus, LogStall, MessageStore, NotWritableReason, PutError, RealDisk,
    StoreBackgroundTaskKind, TimerIndex, TimerIndexEntry, TimerRecordKind,
};

use crate::common::*;

#[derive(Default)]
struct FaultyDisk {
    /// How writes behave: 0 is no error, 1 partial writes, 2 `EIO`, 3 `ENOSPC`, and 4 `EROFS`.
    write: AtomicU64,
    /// How syncs behave: 0 is no error, 1 is `EIO`, and any other value is a delay in milliseconds.
    sync: AtomicU64,
    /// Syncs wait while this is set.
    stall: AtomicBool,
    has_stalled: AtomicBool,
    reads_fail: AtomicBool,
    /// Whether the files of the log and of the timer index cannot be removed.
    removals_fail: AtomicBool,
    failed_removals: AtomicU64,
    /// A directory whose files cannot be removed.
    unremovable_dir: Mutex<Option<std::path::PathBuf>>,
    /// The inode numbers of the files that the store only overwrites, which needs no free space.
    preallocated_inodes: Mutex<HashSet<u64>>,
    /// Whether the disk reports that 99 % of it are used. Otherwise it reports that it is empty.
    is_nearly_full: AtomicBool,
}

impl Disk for FaultyDisk {
    fn open(&self, path: &std::path::Path, options: &std::fs::OpenOptions) -> io::Result<File> {
        let file = RealDisk.open(path, options)?;
        let inode = file.metadata()?.ino();
        let preallocated_names = [
            "checkpoint",
            "compacted",
            "compacted.bak",
            "flushed",
            "offsets",
        ];
        if preallocated_names.iter().any(|name| path.ends_with(name)) {
            self.preallocated_inodes.lock().insert(inode);
        } else {
            self.preallocated_inodes.lock().remove(&inode);
        }
        Ok(file)
    }

    fn usage(&self, _: &std::path::Path) -> io::Result<DiskUsage> {
        let is_nearly_full = self.is_nearly_full.load(Ordering::SeqCst);
        Ok(DiskUsage {
            total_bytes: 100 << 30,
            free_bytes: if is_nearly_full { 1 << 30 } else { 100 << 30 },
        })
    }

    fn read_at(&self, file: &File, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        if self.reads_fail.load(Ordering::SeqCst) {
            return Err(io::Error::from_raw_os_error(5));
        }
        RealDisk.read_at(file, buffer, position)
    }

    fn update_directory(&self, update: DirectoryUpdate<'_>) -> io::Result<()> {
        let is_numbered = |path: &std::path::Path| path.file_name().unwrap().len() == 20;
        if matches!(update, DirectoryUpdate::RemoveFile(path) if is_numbered(path))
            && self.removals_fail.load(Ordering::SeqCst)
        {
            self.failed_removals.fetch_add(1, Ordering::SeqCst);
            return Err(io::Error::from_raw_os_error(5));
        }
        if let DirectoryUpdate::RemoveFile(path) = update
            && path.parent() == self.unremovable_dir.lock().as_deref()
        {
            return Err(io::Error::from_raw_os_error(5));
        }
        RealDisk.update_directory(update)
    }

    fn write_at(&self, file: &File, buffers: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        let inode = file.metadata()?.ino();
        let is_preallocated = self.preallocated_inodes.lock().contains(&inode);
        match self.write.load(Ordering::SeqCst) {
            1 => {
                let first = buffers.iter().find(|b| !b.is_empty()).unwrap();
                RealDisk.write_at(
                    file,
                    &[IoSlice::new(&first[..first.len().div_ceil(2)])],
                    position,
                )
            }
            2 => Err(io::Error::from_raw_os_error(5)),
            3 if !is_preallocated => Err(io::Error::from_raw_os_error(28)),
            4 => Err(io::Error::from_raw_os_error(30)),
            _ => RealDisk.write_at(file, buffers, position),
        }
    }

    fn sync_data(&self, file: &File) -> io::Result<()> {
        if self.stall.load(Ordering::SeqCst) {
            self.has_stalled.store(true, Ordering::SeqCst);
            wait(|| !self.stall.load(Ordering::SeqCst));
        }
        match self.sync.load(Ordering::SeqCst) {
            0 => RealDisk.sync_data(file),
            1 => Err(io::Error::from_raw_os_error(5)),
            ms => {
                std::thread::sleep(Duration::from_millis(ms));
                RealDisk.sync_data(file)
            }
        }
    }
}

fn faulty(root: &std::path::Path, flush: FlushDiskType) -> (Arc<FaultyDisk>, Arc<MessageStore>) {
    let disk = Arc::new(FaultyDisk::default());
    let mut config = small(root);
    config.flush = flush;
    let store =
        MessageStore::open_with_disk(config, TestClock::at(1_700_000_000_000), disk.clone())
            .unwrap();
    (disk, store)
}

#[test]
fn short_writes_are_completed() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, store) = faulty(dir.path(), FlushDiskType::AsyncFlush);
    disk.write.store(1, Ordering::SeqCst);
    let wanted: Vec<Vec<u8>> = (0..60).map(|i| vec![i; 700]).collect();
    for body in &wanted {
        put(&store, "t", 0, body);
    }
    store.shutdown();
    drop(store);
    assert_eq!(bodies(&open(small(dir.path())), "t", 0, 0), wanted);
}

#[test]
fn a_read_only_file_system_poisons_the_store_and_a_restart_heals_it() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, store) = faulty(dir.path(), FlushDiskType::AsyncFlush);
    put(&store, "t", 0, b"good");
    let written = store.written_offset();
    disk.write.store(4, Ordering::SeqCst);
    let lost = put(&store, "t", 0, b"lost");
    assert_eq!(
        (store.written_offset(), store.max_offset("t", 0)),
        (written, 1)
    );
    assert!(
        store.watermarks().has_store_failed && !store.wait_flushed(lost.end_phy_offset, TIMEOUT)
    );
    assert!(store.poisoned().unwrap().contains("os error 30"));

    let refused = append(&store, "t", 0, &[TestMessage::default()]);
    assert!(matches!(
        refused,
        Err(PutError::NotWritable(NotWritableReason::Poisoned(_)))
    ));
    assert_eq!(bodies(&store, "t", 0, 0), [b"good"]);

    disk.write.store(0, Ordering::SeqCst);
    store.shutdown();
    assert!(dir.path().join("abort").exists());
    drop(store);
    let store = open(small(dir.path()));
    assert_eq!(put(&store, "t", 0, b"next").queue_offset, 1);
    assert_eq!(bodies(&store, "t", 0, 0), [b"good", b"next"]);
}

/// Opens a store whose background work the test runs step by step.
fn faulty_without_threads(root: &std::path::Path) -> (Arc<FaultyDisk>, Arc<MessageStore>) {
    let disk = Arc::new(FaultyDisk::default());
    let mut config = small(root);
    config.spawns_background_threads = false;
    config.disk_space_warning_level_ratio = 90;
    let clock = TestClock::at(1_700_000_000_000);
    let store = MessageStore::open_with_disk(config, clock, disk.clone()).unwrap();
    (disk, store)
}

fn has_device_error(store: &MessageStore) -> bool {
    matches!(store.writable(), Err(NotWritableReason::DeviceError(_)))
}

#[test]
fn a_device_error_in_the_log_or_a_queue_pauses_writes_until_the_write_succeeds() {
    for is_log_write in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let (disk, store) = faulty_without_threads(dir.path());
        let run_background_work = || {
            store.step(StoreBackgroundTaskKind::Dispatch);
            store.step(StoreBackgroundTaskKind::Clean);
        };

        if is_log_write {
            disk.write.store(2, Ordering::SeqCst);
        }
        put(&store, "t", 0, b"first");
        disk.write.store(2, Ordering::SeqCst);
        run_background_work();
        assert!(has_device_error(&store), "{:?}", store.writable());

        disk.write.store(0, Ordering::SeqCst);
        run_background_work();
        put(&store, "t", 0, b"second");
        crash(store);
        let expected: [&[u8]; 2] = [b"first", b"second"];
        assert_eq!(bodies(&open(small(dir.path())), "t", 0, 0), expected);
    }
}

#[test]
fn a_disk_that_fills_up_during_a_device_error_is_reported_as_full_afterwards() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, store) = faulty_without_threads(dir.path());
    disk.write.store(2, Ordering::SeqCst);
    put(&store, "t", 0, b"first");
    disk.is_nearly_full.store(true, Ordering::SeqCst);
    store.step(StoreBackgroundTaskKind::Clean);
    assert!(has_device_error(&store));

    disk.write.store(0, Ordering::SeqCst);
    store.step(StoreBackgroundTaskKind::Clean);
    assert!(matches!(
        store.writable(),
        Err(NotWritableReason::DiskFull(_))
    ));
}

#[test]
fn a_replica_that_cannot_read_its_log_dispatches_the_records_later() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let master = open(small(dirs[0].path()));
    let (disk, slave) = faulty_without_threads(dirs[1].path());
    slave.set_confirm(ConfirmMode::External);

    // The slave copies more than its tail cache holds, so the first records are only on disk.
    while slave.oldest_in_memory() == 0 {
        put(&master, "t", 0, &[7; 4_000]);
        master.drive_blocking();
        while slave.appended_offset() < master.written_offset() {
            let mut bytes = Vec::new();
            let position = slave.appended_offset();
            master.read_range(position, usize::MAX, &mut bytes).unwrap();
            slave.append_raw(position, &bytes).unwrap();
            slave.drive();
        }
    }

    disk.reads_fail.store(true, Ordering::SeqCst);
    slave.advance_confirm(slave.written_offset());
    assert_eq!((slave.poisoned(), slave.max_offset("t", 0)), (None, 0));

    disk.reads_fail.store(false, Ordering::SeqCst);
    slave.step(StoreBackgroundTaskKind::Clean);
    assert_eq!(slave.max_offset("t", 0), master.max_offset("t", 0));
}

#[test]
fn a_stalled_store_refuses_messages_but_accepts_replicated_bytes() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (_, master) = faulty_without_threads(dirs[0].path());
    let (_, slave) = faulty_without_threads(dirs[1].path());
    put(&master, "t", 0, b"first");
    let mut bytes = Vec::new();
    master.read_range(0, usize::MAX, &mut bytes).unwrap();

    slave.set_stall(Some(LogStall::Backlog));
    let refusal = PutError::NotWritable(NotWritableReason::Stalled(LogStall::Backlog));
    assert_eq!(
        append(&slave, "t", 0, &[TestMessage::default()]).err(),
        Some(refusal)
    );
    slave.append_raw(0, &bytes).unwrap();

    slave.set_stall(None);
    assert_eq!(slave.writable(), Ok(()));
}

#[test]
fn confirming_without_writing_leaves_pending_records_to_their_writer() {
    let dir = tempfile::tempdir().unwrap();
    let (_, store) = faulty_without_threads(dir.path());
    store.set_confirm(ConfirmMode::External);
    let first_end = put(&store, "t", 0, b"first").end_phy_offset;
    let second_end = put(&store, "t", 0, b"second").end_phy_offset;
    store.advance_confirm_without_writing(first_end);
    assert_eq!(store.confirm_offset(), first_end);

    append(&store, "t", 0, &[TestMessage::default()]).unwrap();
    store.advance_confirm_without_writing(second_end);
    assert_eq!(store.written_offset(), second_end);

    store.drive();
    assert_eq!(store.confirm_offset(), second_end);
}

#[test]
fn a_caller_of_drive_does_not_keep_writing_when_the_rounds_are_slow() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = small(dir.path());
    config.spawns_background_threads = false;
    let clock = TestClock::at(1_700_000_000_000);
    let store = MessageStore::open(config, clock.clone()).unwrap();

    // Each round is slow, and leaves a new record for the next one.
    let weak_store = Arc::downgrade(&store);
    store.on_arrival(Box::new(move |_| {
        clock.0.fetch_add(100, Ordering::SeqCst);
        let store = weak_store.upgrade().unwrap();
        append(&store, "t", 0, &[TestMessage::default()]).unwrap();
    }));

    append(&store, "t", 0, &[TestMessage::default()]).unwrap();
    store.drive();
    assert_eq!(store.max_offset("t", 0), 2);
}

#[test]
fn a_truncation_waits_for_a_failing_disk_until_it_works_or_the_store_shuts_down() {
    for is_repaired in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let (disk, store) = faulty_without_threads(dir.path());
        let kept_end = put(&store, "t", 0, b"kept").end_phy_offset;
        for _ in 0..4 {
            put(&store, "t", 0, &[7; 7_000]);
        }

        disk.removals_fail.store(true, Ordering::SeqCst);
        let result = std::thread::scope(|scope| {
            let truncation = scope.spawn(|| store.truncate_to(kept_end));
            wait(|| disk.failed_removals.load(Ordering::SeqCst) > 2 || truncation.is_finished());
            if is_repaired {
                disk.removals_fail.store(false, Ordering::SeqCst);
            } else {
                store.shutdown();
            }
            truncation.join().unwrap()
        });

        assert_eq!(result.is_ok(), is_repaired);
        assert_eq!(store.poisoned().is_none(), is_repaired);
    }
}

/// Lets all log files of a store expire, and runs retention while it cannot remove the files in
/// `unremovable_dir`. The disk works again afterwards.
fn fail_retention(
    store: &MessageStore,
    disk: &FaultyDisk,
    clock: &TestClock,
    unremovable_dir: &std::path::Path,
) {
    store.step(StoreBackgroundTaskKind::Flush);
    store.step(StoreBackgroundTaskKind::SyncQueues);
    clock.set(i64::MAX / 2);

    *disk.unremovable_dir.lock() = Some(unremovable_dir.to_owned());
    store.delete_expired_now();
    store.step(StoreBackgroundTaskKind::Clean);
    *disk.unremovable_dir.lock() = None;
}

#[test]
fn a_file_that_retention_could_not_remove_is_removed_in_the_next_round() {
    for subdirectory in ["commitlog", "consumequeue/t/0", "index"] {
        let dir = tempfile::tempdir().unwrap();
        let disk = Arc::new(FaultyDisk::default());
        let clock = TestClock::at(1_700_000_000_000);
        let mut config = small(dir.path());
        config.spawns_background_threads = false;
        config.delete_commit_log_files_interval = Duration::ZERO;
        let store = MessageStore::open_with_disk(config, clock.clone(), disk.clone()).unwrap();

        let message = TestMessage {
            body: &[7; 100],
            key: "k",
            ..TestMessage::default()
        };
        for _ in 0..500 {
            append(&store, "t", 0, &[message]).unwrap();
            store.drive_blocking();
        }

        let files_dir = dir.path().join(subdirectory);
        fail_retention(&store, &disk, &clock, &files_dir);
        let files = std::fs::read_dir(&files_dir).unwrap();
        let oldest_file = files.map(|entry| entry.unwrap().path()).min().unwrap();

        store.step(StoreBackgroundTaskKind::Clean);
        assert!(!oldest_file.exists(), "{}", oldest_file.display());
        assert!(store.min_offset("t", 0) > 0, "{subdirectory}");
    }
}

#[test]
fn retention_of_a_raft_log_continues_after_a_failed_removal() {
    let dir = tempfile::tempdir().unwrap();
    let log_dir = dir.path().join("dledger-n0");
    let disk = Arc::new(FaultyDisk::default());
    let clock = TestClock::at(1_700_000_000_000);
    let mut config = small(dir.path());
    config.spawns_background_threads = false;
    config.commit_log_path = Some(log_dir.clone());
    config.raft_log = Some(store::RaftLogOpenState::default());
    let store = MessageStore::open_with_disk(config, clock.clone(), disk.clone()).unwrap();

    while store.written_offset() < 2 * store.segment_size() {
        store.append_entry(1, 1, &[7; 1_000]).unwrap();
        store.drive_blocking();
    }
    store.advance_confirm(store.written_offset());
    store
        .allow_deletion_before(store.last_entry().index)
        .unwrap();

    fail_retention(&store, &disk, &clock, &log_dir);
    store.delete_expired_now();
    store.step(StoreBackgroundTaskKind::Clean);
    assert_eq!(store.min_phy_offset(), 2 * store.segment_size());
    assert_eq!(store.log_start().1, store.min_phy_offset());
}

/// Opens a timer index that has one file with one entry. Also returns the path of that file.
fn timer_index(dir: &std::path::Path) -> (Arc<FaultyDisk>, TimerIndex, std::path::PathBuf) {
    let disk = Arc::new(FaultyDisk::default());
    let summary = store::TimerIndexSummary::default();
    let mut index = TimerIndex::open(disk.clone(), dir.to_owned(), 0, summary).unwrap();
    let entry = TimerIndexEntry {
        due_ms: 1_000,
        phy_offset: 0,
        size: 300,
        topic_hash: 7,
        kind: TimerRecordKind::Message,
    };
    index.add(&[entry]).unwrap();
    (disk, index, dir.join("0".repeat(20)))
}

#[test]
fn a_repeated_clear_removes_the_timer_files_that_could_not_be_removed_before() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, mut index, _) = timer_index(dir.path());

    disk.removals_fail.store(true, Ordering::SeqCst);
    assert!(index.clear().is_err());
    disk.removals_fail.store(false, Ordering::SeqCst);
    index.clear().unwrap();
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

/// Calls `sync` with a failing disk and then with a working one, and checks that the second call
/// creates a new file. Another sync of the old file could succeed without writing anything.
fn check_failed_sync_replaces_file(
    disk: &FaultyDisk,
    path: &std::path::Path,
    mut sync: impl FnMut() -> io::Result<()>,
) {
    let old_file = File::open(path).unwrap();
    disk.sync.store(1, Ordering::SeqCst);
    assert!(sync().is_err());

    disk.sync.store(0, Ordering::SeqCst);
    sync().unwrap();
    let link_count = old_file.metadata().unwrap().nlink();
    assert_eq!(link_count, 0, "the old file is still in use");
}

#[test]
fn a_timer_file_is_replaced_after_a_failed_sync() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, mut index, path) = timer_index(dir.path());
    let content = std::fs::read(&path).unwrap();

    check_failed_sync_replaces_file(&disk, &path, || index.sync());
    assert_eq!(std::fs::read(&path).unwrap(), content);
}

#[test]
fn a_double_buffered_file_is_replaced_after_a_failed_sync() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state");
    let disk = Arc::new(FaultyDisk::default());
    let mut file = DoubleBufferedFile::new(disk.clone(), path.clone());
    file.save(b"old").unwrap();

    check_failed_sync_replaces_file(&disk, &path, || file.save(b"new"));
    assert_eq!(DoubleBufferedFile::read(&path).unwrap().unwrap(), b"new");
}

#[test]
fn a_failed_fdatasync_poisons_the_store_and_fails_its_waiters() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, store) = faulty(dir.path(), FlushDiskType::SyncFlush);
    let good = put(&store, "t", 0, b"good");
    assert!(store.wait_flushed(good.end_phy_offset, TIMEOUT));
    disk.sync.store(1, Ordering::SeqCst);
    let told = Arc::new(AtomicU64::new(0));
    let to = told.clone();
    store.on_watermark(Box::new(move |w| {
        if w.has_store_failed {
            to.store(w.flushed, Ordering::SeqCst);
        }
    }));
    let waiting = put(&store, "t", 0, b"waiting");
    assert!(!store.wait_flushed(waiting.end_phy_offset, TIMEOUT));
    wait(|| told.load(Ordering::SeqCst) == good.end_phy_offset);
    assert_eq!(store.flushed_offset(), good.end_phy_offset);
    assert!(append(&store, "t", 0, &[TestMessage::default()]).is_err());
    assert_eq!(bodies(&store, "t", 0, 0).len(), 2);
}

#[test]
fn a_full_disk_refuses_writes_until_there_is_room_and_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, store) = faulty(dir.path(), FlushDiskType::AsyncFlush);
    put(&store, "t", 0, b"before");
    disk.write.store(3, Ordering::SeqCst);
    put(&store, "t", 0, b"during");
    assert!(matches!(
        store.writable(),
        Err(NotWritableReason::DiskFull(_))
    ));
    assert!(matches!(
        append(&store, "t", 0, &[TestMessage::default()]),
        Err(PutError::NotWritable(_))
    ));
    assert_eq!(store.poisoned(), None);
    assert_eq!(bodies(&store, "t", 0, 0), [b"before"]);

    disk.write.store(0, Ordering::SeqCst);
    wait(|| store.writable().is_ok());
    put(&store, "t", 0, b"after");

    // Wait for the last message to appear. The thread that retried the failed write may still be
    // writing the log, and may not have reached that message yet.
    wait(|| store.max_offset("t", 0) == 3);
    let wanted: [&[u8]; 3] = [b"before", b"during", b"after"];
    assert_eq!(bodies(&store, "t", 0, 0), wanted);
    crash(store);
    assert_eq!(bodies(&open(small(dir.path())), "t", 0, 0), wanted);
}

/// A sync must not block appends or writes.
#[test]
fn appends_go_on_while_a_sync_stalls() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, store) = faulty(dir.path(), FlushDiskType::SyncFlush);
    disk.stall.store(true, Ordering::SeqCst);
    let first = put(&store, "t", 0, b"x");
    wait(|| disk.has_stalled.load(Ordering::SeqCst));
    for _ in 0..100 {
        put(&store, "t", 0, b"y");
    }
    wait(|| store.max_offset("t", 0) == 101);
    assert!(store.flushed_offset() < first.end_phy_offset);
    disk.stall.store(false, Ordering::SeqCst);
    assert!(store.wait_flushed(store.written_offset(), TIMEOUT));
}

#[test]
fn appends_are_rejected_as_busy_above_the_unflushed_limit() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(FaultyDisk::default());
    let mut config = small(dir.path());
    config.max_unflushed_bytes = 64 << 10;
    config.early_flush_threshold_bytes = 32 << 10;
    let store = MessageStore::open_with_disk(config, TestClock::at(0), disk.clone()).unwrap();
    disk.sync.store(100, Ordering::SeqCst);
    let mut busy = None;

    for _ in 0..1_000 {
        match append(
            &store,
            "t",
            0,
            &[TestMessage {
                body: &[1; 4000],
                ..Default::default()
            }],
        ) {
            Ok(_) => store.drive_blocking(),
            Err(error) => {
                busy = Some(error);
                break;
            }
        }
    }

    assert!(matches!(busy, Some(PutError::Busy(_))), "{busy:?}");
    disk.sync.store(0, Ordering::SeqCst);
    wait(|| append(&store, "t", 0, &[TestMessage::default()]).is_ok());
}

/// Recovery relies on the limit of unflushed bytes, so a large append must not get around it.
#[test]
fn bytes_that_enlarge_the_ring_count_towards_the_unflushed_limit() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = small(dir.path());
    config.max_unflushed_bytes = 1 << 20;
    let store = open(config);

    // Without growing, the ring holds 1 MiB of unwritten bytes.
    assert!(store.has_capacity(900 << 10));
    assert!(!store.has_capacity(1_100 << 10));
}

/// A dledger member whose disk is full must reject entries from the leader if they contain
/// messages. The member must still accept control entries, and must be able to truncate entries
/// that it could not write.
#[test]
fn a_raft_log_on_a_full_disk_accepts_only_control_entries_and_can_be_truncated() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(FaultyDisk::default());
    let mut config = small(dir.path());
    config.commit_log_path = Some(dir.path().join("dledger-n0"));
    config.raft_log = Some(store::RaftLogOpenState::default());
    let clock = TestClock::at(1_700_000_000_000);
    let store = MessageStore::open_with_disk(config.clone(), clock, disk.clone()).unwrap();
    let first = store.append_entry(1, 1, b"").unwrap();

    store.drive_blocking();
    store.advance_confirm(first.end());
    store.drive_blocking();
    store.open_gate(1).unwrap();
    let kept = put(&store, "t", 0, b"kept");
    store.advance_confirm(kept.end_phy_offset);
    store.drive_blocking();
    assert!(store.has_capacity(100_000));

    disk.write.store(3, Ordering::SeqCst);
    put(&store, "t", 0, b"not written");
    assert!(!store.has_capacity(1));
    assert_eq!(store.written_offset(), kept.end_phy_offset);
    store.close_gate();
    store.start_dispatching_from_log().unwrap();
    for _ in 0..1_000 {
        let own = store.append_entry(2, 1, b"").unwrap();
        assert_eq!(own.term, 2);
    }

    // A new leader has different entries at these indexes. Truncating this member's entries must
    // work although the disk is full.
    store.truncate_from(3).unwrap();
    assert_eq!(
        (store.appended_offset(), store.last_entry().index),
        (kept.end_phy_offset, 2)
    );

    disk.write.store(0, Ordering::SeqCst);
    wait(|| store.has_capacity(1) && store.writable().is_ok());
    let own = store.append_entry(3, 1, b"").unwrap();
    store.open_gate(3).unwrap_err();
    store.drive_blocking();
    store.advance_confirm(own.end());
    store.drive_blocking();
    store.open_gate(3).unwrap();
    let next = put(&store, "t", 0, b"next");
    assert_eq!(next.queue_offset, 1);

    wait(|| store.written_offset() >= next.end_phy_offset);
    store.advance_confirm(next.end_phy_offset);
    store.drive_blocking();
    assert_eq!(bodies(&store, "t", 0, 0), [b"kept", b"next"]);
    crash(store);
    let store = open(config);
    assert_eq!((store.last_entry().index, store.last_entry().term), (4, 3));
}

/// Discarding the log must work on a full disk, because that is what frees the space.
#[test]
fn a_raft_log_can_be_discarded_on_a_full_disk() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(FaultyDisk::default());
    let mut config = small(dir.path());
    config.commit_log_path = Some(dir.path().join("dledger-n0"));
    config.raft_log = Some(store::RaftLogOpenState::default());
    let clock = TestClock::at(1_700_000_000_000);
    let store = MessageStore::open_with_disk(config.clone(), clock, disk.clone()).unwrap();
    let first = store.append_entry(1, 1, b"").unwrap();

    store.drive_blocking();
    store.advance_confirm(first.end());
    store.drive_blocking();
    store.open_gate(1).unwrap();
    let keyed = TestMessage {
        body: b"body",
        key: "k",
        ..TestMessage::default()
    };

    for _ in 0..20 {
        append(&store, "t", 0, &[keyed]).unwrap();
    }
    store.drive_blocking();
    store.advance_confirm(store.written_offset());
    store.drive_blocking();
    disk.write.store(3, Ordering::SeqCst);
    put(&store, "t", 0, b"not written");
    let entry = store::RaftEntryId { index: 99, term: 2 };
    store.start_after(entry, 32 << 10).unwrap();

    assert_eq!(
        (store.last_entry(), store.appended_offset()),
        (entry, 32 << 10)
    );
    assert_eq!(store.max_offset("t", 0), 0);
    assert!(
        store
            .query("t", "k", 9, 0, i64::MAX)
            .unwrap()
            .records
            .is_empty()
    );

    disk.write.store(0, Ordering::SeqCst);
    wait(|| store.writable().is_ok());
    crash(store);
    assert_eq!(open(config).last_entry(), entry);
}

/// Returns a restarted store. Its queue `t` is not loaded yet, and has two messages that exist only
/// on disk.
fn restarted(root: &std::path::Path) -> (Arc<FaultyDisk>, Arc<MessageStore>) {
    let (_, store) = faulty(root, FlushDiskType::AsyncFlush);
    put(&store, "t", 0, b"one");
    let keyed = TestMessage {
        body: b"two",
        key: "k",
        ..TestMessage::default()
    };
    append(&store, "t", 0, &[keyed]).unwrap();
    put(&store, "other", 0, b"last");
    store.shutdown();
    drop(store);
    let disk = Arc::new(FaultyDisk::default());
    let mut config = small(root);
    config.spawns_background_threads = false;
    let clock = TestClock::at(1_700_000_000_000);
    let store = MessageStore::open_with_disk(config, clock, disk.clone()).unwrap();
    assert_eq!(store.cached_end_offset("t", 0), None);
    (disk, store)
}

#[test]
fn a_queue_whose_load_fails_does_not_count_as_empty() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, store) = restarted(dir.path());
    disk.reads_fail.store(true, Ordering::SeqCst);
    assert!(store.offset_range("t", 0).is_err());
    assert!(store.load_queues(["t"]).is_err());
    let (result, ..) = get(&store, &request("t", 0, 1, 1));
    assert_eq!(result.status, GetMessageStatus::ServiceNotAvailable);
    assert_eq!(result.next_begin_offset, 1);
    disk.reads_fail.store(false, Ordering::SeqCst);
    assert_eq!(store.offset_range("t", 0).unwrap(), (0, 2));
}

#[test]
fn a_search_by_time_or_position_reports_a_failed_read() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, store) = restarted(dir.path());
    store.load_queues(["t"]).unwrap();
    let first = || store.offset_by_time("t", 0, 0, BoundaryType::Lower);
    disk.reads_fail.store(true, Ordering::SeqCst);
    assert!(first().is_err());
    assert!(store.record_at(0).is_err());
    disk.reads_fail.store(false, Ordering::SeqCst);
    assert_eq!(first().unwrap(), 0);
    assert!(store.record_at(0).unwrap().is_some());
}

#[test]
fn a_search_by_key_reports_a_failed_read() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, store) = restarted(dir.path());
    let search = || store.query("t", "k", 9, 0, i64::MAX);
    disk.reads_fail.store(true, Ordering::SeqCst);
    assert!(search().is_err());
    disk.reads_fail.store(false, Ordering::SeqCst);
    assert_eq!(search().unwrap().records.len(), 1);
}

#[test]
fn store_times_report_a_failed_read() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, store) = restarted(dir.path());
    store.load_queues(["t"]).unwrap();
    disk.reads_fail.store(true, Ordering::SeqCst);
    assert!(store.store_time_at("t", 0, 1).is_err());
    assert!(store.earliest_store_time("t", 0).is_err());
    assert!(store.earliest_message_time().is_err());
    disk.reads_fail.store(false, Ordering::SeqCst);
    assert!(store.store_time_at("t", 0, 1).unwrap().is_some());
    assert_eq!(store.store_time_at("t", 0, 2).unwrap(), None);
}

#[test]
fn unreadable_timer_progress_is_not_treated_as_missing() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("synced");
    assert_eq!(store::synced_timer_progress(&path).unwrap(), None);
    std::fs::create_dir(&path).unwrap();
    assert!(store::synced_timer_progress(&path).is_err());
}

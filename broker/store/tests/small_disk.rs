//! Tests with file systems that are really full. They need to mount file systems, so they run in
//! their own mount namespace:
//!
//!     unshare --mount cargo test -p store --test small_disk -- --ignored
//!
//! Run this as root, or use `unshare --map-root-user --mount` if users may create namespaces.
//! `test.sh` runs these tests, or says that it cannot.

#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)] // a panic is how a test fails

#[allow(dead_code)]
#[path = "it/common.rs"]
mod common;

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use common::*;
use store::{FlushDiskType, MessageStore, NotWritableReason, PutError, StoreConfig};

const DISK: u64 = 12 << 20;
const BODY: usize = 4_000;
/// The name of a lite queue. Every message that a [`TestProducer`] sends is also dispatched to this
/// queue.
const LITE_QUEUE: &str = "%LMQ%$t$a";

struct SmallDisk(tempfile::TempDir);

fn run(command: &str, arguments: &[&std::ffi::OsStr]) -> bool {
    let status = Command::new(command).args(arguments).status();
    status.is_ok_and(|status| status.success())
}

impl SmallDisk {
    fn mount() -> Self {
        Self::of(DISK)
    }

    fn of(bytes: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let size = format!("size={bytes}");
        let arguments = ["-t", "tmpfs", "-o", &size, "small-disk"].map(AsRef::as_ref);
        let arguments = [&arguments[..], &[dir.path().as_ref()]].concat();
        assert!(run("mount", &arguments), "cannot mount a small file system");
        Self(dir)
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    /// Creates a ballast file that fills the disk until only `bytes` are free.
    fn leave(&self, bytes: u64) -> std::path::PathBuf {
        let stat = rustix::fs::statvfs(self.path()).unwrap();
        let path = self.path().join("ballast");
        let taken = (stat.f_bavail * stat.f_frsize).saturating_sub(bytes);
        let mut file = File::create(&path).unwrap();
        for _ in 0..taken >> 12 {
            file.write_all(&[1; 4096]).unwrap();
        }
        path
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg(self.path()).status();
    }
}

fn config(root: &Path) -> StoreConfig {
    let mut config = small(root);
    config.segment_size = 256 << 10;
    config
}

/// A producer that records the messages that it has sent, in order. A message counts as
/// acknowledged if it was written before `drive` returned.
struct TestProducer {
    acknowledged: Vec<Vec<u8>>,
    /// Messages that were appended while the disk was full. The producer has no response for them
    /// yet.
    waiting: Vec<(u64, Vec<u8>)>,
}

impl TestProducer {
    /// Appends messages until the store refuses one, and returns the reason for the refusal.
    fn until_refused(&mut self, store: &MessageStore) -> NotWritableReason {
        loop {
            let n = self.acknowledged.len() + self.waiting.len();
            let body = vec![n as u8; BODY];
            let message = TestMessage {
                body: &body,
                key: &format!("k{n}"),
                lite_queue: Some(LITE_QUEUE),
                ..Default::default()
            };

            match append(store, "t", 0, &[message]) {
                Ok(appended) => {
                    store.drive_blocking();
                    if store.written_offset() >= appended.end_phy_offset
                        && store.max_offset("t", 0) > n as i64
                    {
                        self.acknowledged.push(body);
                    } else {
                        self.waiting.push((appended.end_phy_offset, body));
                    }
                }
                Err(PutError::NotWritable(reason)) => return reason,
                Err(PutError::Busy(_)) => std::thread::yield_now(),
                Err(error) => panic!("{error}"),
            }
        }
    }

    fn settle(&mut self, store: &MessageStore) {
        for (end, body) in self.waiting.drain(..) {
            assert!(
                store.written_offset() >= end,
                "the waiting messages are written when there is space again"
            );
            self.acknowledged.push(body);
        }
    }
}

/// Checks that the lite queue has the first `count` messages of the topic, with the same offsets.
fn check_lite_queue(store: &MessageStore, count: usize) {
    let units = |queue| store.query_consume_queue(queue, 0, 0, count).unwrap();
    assert_eq!(store.min_offset(LITE_QUEUE, 0), 0);
    assert!(units(LITE_QUEUE).len() == count && units(LITE_QUEUE) == units("t"));
}

#[test]
#[ignore = "needs to mount a file system: see the head of this file"]
fn a_real_full_disk_rejects_writes_until_space_is_freed_and_loses_nothing() {
    for flush in [FlushDiskType::AsyncFlush, FlushDiskType::SyncFlush] {
        let disk = SmallDisk::mount();
        let root = disk.path().join("store");
        let mut config = config(&root);
        config.flush = flush;
        let mut store: Arc<MessageStore> = open(config.clone());
        let mut sender = TestProducer {
            acknowledged: Vec::new(),
            waiting: Vec::new(),
        };
        let mut room = 3 << 20;

        for round in 0..4 {
            let ballast = disk.leave(room);
            let reason = sender.until_refused(&store);
            assert!(matches!(reason, NotWritableReason::DiskFull(_)), "{reason}");
            assert_eq!(store.poisoned(), None);

            // The store retries by itself, so waiting messages may be written at any moment.
            let seen = bodies(&store, "t", 0, 0);
            let known = sender.acknowledged.len();
            assert!(
                seen.len() <= known + sender.waiting.len() && seen[..known] == sender.acknowledged,
                "readers read on"
            );

            check_lite_queue(&store, known);
            if round >= 2 {
                // Kill the store while the disk is full. Only the last messages, which still wait
                // to be written, may be lost. The store must then open again on the full disk,
                // because a member of a dledger group needs an open store to vote.
                crash(store);
                if round == 3 {
                    // Force a rebuild of the light queue index, for which there is no space.
                    fs::remove_dir_all(root.join("lightqueues")).unwrap();
                    let mut rest = File::options().append(true).open(&ballast).unwrap();
                    while rest.write_all(&[1; 4096]).is_ok() {}
                }
                store = open(config.clone());
                let found = bodies(&store, "t", 0, 0);
                let known = sender.acknowledged.len();
                assert!(found[..known] == sender.acknowledged[..]);
                assert!(found.len() <= known + sender.waiting.len());
                sender.waiting.clear();
                check_lite_queue(&store, found.len());
                sender.acknowledged = found;
                fs::remove_file(ballast).unwrap();
                wait(|| store.writable().is_ok());
            } else {
                fs::remove_file(ballast).unwrap();
                wait(|| {
                    store.writable().is_ok() && store.written_offset() == store.appended_offset()
                });
                sender.settle(&store);
            }

            assert!(bodies(&store, "t", 0, 0) == sender.acknowledged);
            check_lite_queue(&store, sender.acknowledged.len());
            room = 1 << 20;
        }

        assert!(
            sender.acknowledged.len() > 600,
            "{} messages",
            sender.acknowledged.len()
        );

        store.shutdown();
        drop(store);
        let store = open(config);
        assert_eq!(
            store.stats().recovery_scanned_record_count,
            0,
            "stopped in order"
        );
        assert!(bodies(&store, "t", 0, 0) == sender.acknowledged);

        check_lite_queue(&store, sender.acknowledged.len());
        let last = sender.acknowledged.len() - 1;
        let found = store
            .query("t", &format!("k{last}"), 9, 0, i64::MAX)
            .unwrap();
        assert_eq!(found.records.len(), 1);
    }
}

/// The store reacts to the configured limits before the disk is completely full. It deletes the
/// oldest files, even if they are not expired, and refuses writes until there is space.
#[test]
#[ignore = "needs to mount a file system: see the head of this file"]
fn above_its_disk_ratios_a_store_deletes_the_oldest_files_and_rejects_writes() {
    let disk = SmallDisk::mount();
    let mut config = config(&disk.path().join("store"));
    config.disk_space_warning_level_ratio = 90;
    config.disk_space_clean_forcibly_ratio = 85;
    config.clean_resource_interval = std::time::Duration::from_millis(50);
    let store = open(config.clone());
    let mut sender = TestProducer {
        acknowledged: Vec::new(),
        waiting: Vec::new(),
    };

    // Either the periodic check of the configured disk limit or a failed write causes the refusal.
    let reason = sender.until_refused(&store);
    assert!(matches!(reason, NotWritableReason::DiskFull(_)), "{reason}");
    let ratio = || store.stats().commit_log_disk_ratio;
    wait(|| ratio() > 0.9 && store.writable().is_err());
    assert_eq!(
        store.min_offset("t", 0),
        0,
        "nothing is deleted, because no file is expired"
    );

    config.clean_file_forcibly_enable = true;
    store.reconfigure(&config);
    wait(|| store.writable().is_ok() && store.written_offset() == store.appended_offset());
    wait(|| {
        ratio() < 0.85
            && store.min_offset("t", 0) > 0
            && store.earliest_store_time("t", 0).unwrap() >= 0
    });
    sender.settle(&store);
    let mut min = 0;

    // Retry the check, because another round of retention may be deleting files.
    wait(|| {
        min = store.min_offset("t", 0);
        bodies(&store, "t", 0, min) == sender.acknowledged[min as usize..]
    });

    // From now on the store stays below the limit.
    for n in 0..2_000u32 {
        let body = n.to_be_bytes().repeat(BODY / 4);
        wait(|| {
            match append(
                &store,
                "t",
                0,
                &[TestMessage {
                    body: &body,
                    ..Default::default()
                }],
            ) {
                Ok(_) => true,
                Err(PutError::Busy(_) | PutError::NotWritable(NotWritableReason::DiskFull(_))) => {
                    false
                }
                Err(error) => panic!("{error}"),
            }
        });

        store.drive_blocking();
    }

    assert_eq!(store.poisoned(), None);
    assert!(store.min_offset("t", 0) > min);
}

/// A `DoubleBufferedFile` must be writable on a full disk. Members of a group use such a file to
/// save their term and their vote. Retention uses such a file to record which entries it deletes.
#[test]
#[ignore = "needs to mount a file system: see the head of this file"]
fn a_double_buffered_file_is_saved_on_a_full_disk() {
    let disk = SmallDisk::mount();
    let path = disk.path().join("state");
    let mut file = store::DoubleBufferedFile::new(Arc::new(store::RealDisk), path.clone());
    file.save(&[0; 300]).unwrap();
    disk.leave(0);
    assert!(fs::write(disk.path().join("more"), [1; 4096]).is_err());

    for round in 1..20 {
        file.save(&[round; 3000]).unwrap();
        let read = store::DoubleBufferedFile::read(&path).unwrap();
        assert_eq!(read.unwrap(), [round; 3000]);
        if round % 3 == 0 {
            // Simulate a restart.
            file = store::DoubleBufferedFile::new(Arc::new(store::RealDisk), path.clone());
        }
    }

    assert!(
        file.save(&[1; 5000]).is_err(),
        "the content does not fit into a slot"
    );
    file.save(b"again").unwrap();
    assert!(!disk.path().join("state.tmp").exists());
    assert_eq!(
        store::DoubleBufferedFile::read(&path).unwrap().unwrap(),
        b"again"
    );
}

/// An ext4 file system in a sparse file. The disk that holds the sparse file is smaller than the
/// ext4 file system. When that disk is full, writes to ext4 fail as they would on a broken device.
struct ThinProvisionedDisk {
    image: std::path::PathBuf,
    at: tempfile::TempDir,
}

impl ThinProvisionedDisk {
    /// Returns `None` if this machine has no loop devices or lacks the tools.
    fn mount(on: &SmallDisk, bytes: u64) -> Option<Self> {
        let image = on.path().join("image");
        File::create(&image).unwrap().set_len(bytes).unwrap();
        let arguments = ["-q", "-F"].map(AsRef::as_ref);
        let arguments = [&arguments[..], &[image.as_ref()]].concat();
        if !run("mkfs.ext4", &arguments) {
            return None;
        }
        // Write the whole file once, so that all its blocks are allocated. `fstrim` then releases
        // those that ext4 does not use.
        let whole = fs::read(&image).unwrap();
        fs::write(&image, whole).unwrap();
        let thin = Self {
            image,
            at: tempfile::tempdir().unwrap(),
        };
        let ready = thin.mount_again() && run("fstrim", &[thin.at.path().as_ref()]);
        ready.then_some(thin)
    }

    fn mount_again(&self) -> bool {
        let arguments = ["-o".as_ref(), "loop".as_ref()];
        let places = [self.image.as_ref(), self.at.path().as_ref()];
        run("mount", &[arguments, places].concat())
    }

    fn unmount(&self) -> bool {
        run("umount", &[self.at.path().as_ref()])
    }
}

impl Drop for ThinProvisionedDisk {
    fn drop(&mut self) {
        self.unmount();
    }
}

/// Tests the real behaviour of Linux and ext4 after a failed write. The other tests simulate it.
#[test]
#[ignore = "needs to mount a file system: see the head of this file"]
fn failed_ext4_writes_are_durable_once_reported_as_flushed_after_a_restart() {
    let disk = SmallDisk::of(64 << 20);
    let Some(thin) = ThinProvisionedDisk::mount(&disk, 48 << 20) else {
        println!("not run: an ext4 cannot be mounted here");
        return;
    };
    let root = thin.at.path().join("store");

    for flush in [FlushDiskType::AsyncFlush, FlushDiskType::SyncFlush] {
        let _ = fs::remove_dir_all(&root);
        let mut config = config(&root);
        config.flush = flush;
        let store = open(config.clone());
        let put_one = |n: usize| put(&store, "t", 0, &vec![n as u8; BODY]);
        let first = put_one(0);
        wait(|| store.wait_flushed(first.end_phy_offset, std::time::Duration::from_secs(20)));
        let ballast = disk.leave(0);

        // The first messages fit into blocks that were allocated before.
        let mut count = 1;
        while store.poisoned().is_none() && count < 1_000 {
            let appended = put_one(count);
            count += 1;
            store.wait_flushed(appended.end_phy_offset, std::time::Duration::from_secs(20));
        }

        assert!(store.poisoned().is_some(), "nothing failed");
        crash(store);
        fs::remove_file(ballast).unwrap();
        let store = open(config.clone());
        let kept = bodies(&store, "t", 0, 0);
        assert!(
            kept.len() + 1 >= count,
            "all messages were still in the page cache"
        );

        wait(|| store.flushed_offset() == store.written_offset());
        crash(store);
        // Mount the file system again, so that everything is read from the disk.
        assert!(thin.unmount() && thin.mount_again());
        fs::remove_file(root.join("flushed")).unwrap();
        fs::remove_file(root.join("offsets")).unwrap();
        let store = open(config);
        assert_eq!(bodies(&store, "t", 0, 0), kept);
        store.shutdown();
    }
}

//! Converts stores that were written by DLedger groups of Apache RocketMQ, with log files of 64
//! KiB. `broker/tests/dledger/converted.rs` describes how these stores were written, and starts
//! groups on the converted stores.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, IoSlice};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use runtime::sync::Mutex;
use store::{
    Disk, JavaDLedgerPaths, JavaDLedgerStore, MessageStore, RaftLogOpenState, RealDisk,
    StoreConfig, StoreError,
};

use crate::common::*;
use crate::fixtures::{config, extract};

const FILE_SIZE: u64 = 64 << 10;

/// One member's Java store from a fixture, and the directory for the converted copy.
struct JavaMember {
    dir: tempfile::TempDir,
    paths: JavaDLedgerPaths,
    to: PathBuf,
}

impl JavaMember {
    /// Unpacks the fixture, and returns the member with the most recent log.
    fn of(fixture: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        extract(fixture, dir.path());
        let paths = ["n0", "n1", "n2"]
            .map(|member| JavaDLedgerPaths::new(&dir.path().join(fixture).join(member), member))
            .into_iter()
            .max_by_key(|paths| {
                let last = JavaDLedgerStore::open(paths.clone()).ok()?.last_entry();
                Some((last.term, last.index))
            })
            .unwrap();
        let to = dir.path().join("converted");
        Self { dir, paths, to }
    }

    fn open(&self) -> JavaDLedgerStore {
        JavaDLedgerStore::open(self.paths.clone()).unwrap()
    }

    fn convert(&self, disk: &dyn Disk) -> Result<(), StoreError> {
        self.open().convert(&self.to, disk, &mut |_, _| {})
    }

    fn config(&self, root: &Path) -> StoreConfig {
        let mut config = config(root);
        config.commit_log_path = Some(root.join(format!("dledger-{}", self.paths.self_id)));
        config.raft_log = Some(RaftLogOpenState {
            committed_phy_offset: u64::MAX,
        });
        config
    }

    fn converted(&self) -> Arc<MessageStore> {
        self.convert(&RealDisk).unwrap();
        open(self.config(&self.to))
    }

    /// Changes one byte of the Java log.
    fn damage(&self, position: u64) {
        self.overwrite(position, b'!');
    }

    fn overwrite(&self, position: u64, byte: u8) {
        let name = format!("{:020}", position / FILE_SIZE * FILE_SIZE);
        let path = self.paths.data_dirs[0].join(name);
        let file = File::options().write(true).open(path).unwrap();
        file.write_all_at(&[byte], position % FILE_SIZE).unwrap();
    }
}

fn refusal(config: StoreConfig) -> String {
    let opened = try_open(config, TestClock::at(0), Arc::new(RealDisk));
    opened.err().unwrap().to_string()
}

/// Returns the length and modification time of each file below `dir`, except the lock file.
fn listing(dir: &Path) -> BTreeMap<PathBuf, (u64, SystemTime)> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let data = entry.metadata().unwrap();
        if data.is_dir() {
            files.extend(listing(&entry.path()));
        } else if entry.file_name() != "lock" {
            files.insert(entry.path(), (data.len(), data.modified().unwrap()));
        }
    }
    files
}

/// A disk that completes a given number of writes and syncs, and fails all later ones. It also
/// tracks which files are not synced.
struct CrashingDisk(Mutex<(usize, BTreeSet<u64>)>);

impl CrashingDisk {
    fn step(&self, file: &File, is_sync: bool) -> io::Result<()> {
        let (left, unsynced) = &mut *self.0.lock();
        *left = left.checked_sub(1).ok_or(io::ErrorKind::Other)?;
        let inode = file.metadata()?.ino();
        if is_sync {
            unsynced.remove(&inode);
        } else {
            unsynced.insert(inode);
        }
        Ok(())
    }
}

impl Disk for CrashingDisk {
    fn write_at(&self, file: &File, buffers: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        self.step(file, false)?;
        RealDisk.write_at(file, buffers, position)
    }

    fn sync_data(&self, file: &File) -> io::Result<()> {
        self.step(file, true)
    }
}

struct UnmeasurableDisk;

impl Disk for UnmeasurableDisk {
    fn write_at(&self, file: &File, buffers: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        RealDisk.write_at(file, buffers, position)
    }

    fn sync_data(&self, file: &File) -> io::Result<()> {
        RealDisk.sync_data(file)
    }

    fn usage(&self, _: &Path) -> io::Result<store::DiskUsage> {
        Err(io::Error::from_raw_os_error(5))
    }
}

#[test]
fn a_conversion_does_not_begin_on_a_disk_whose_free_space_is_unknown() {
    let member = JavaMember::of("4.9.7-dledger");
    let converted = member
        .open()
        .convert(&member.to, &UnmeasurableDisk, &mut |_, _| {});
    assert!(matches!(converted, Err(StoreError::Io { .. })));
}

#[test]
fn an_interrupted_conversion_is_not_served_and_can_be_repeated() {
    let member = JavaMember::of("4.9.7-dledger");
    let before = listing(&member.paths.root);
    let mut steps = 0;
    loop {
        let disk = CrashingDisk(Mutex::new((steps, BTreeSet::new())));
        if member.convert(&disk).is_ok() {
            assert_eq!(disk.0.lock().1, BTreeSet::new(), "files are not synced");
            break;
        }
        let refused = refusal(member.config(&member.to));
        assert!(refused.contains("has not finished"), "{refused}");
        steps += 1;
    }
    assert!(steps > 20, "{steps}");
    assert_eq!(listing(&member.paths.root), before);
    let store = open(member.config(&member.to));
    assert_eq!(store.last_entry(), member.open().last_entry());
    assert_eq!(bodies(&store, "Early", 0, 0).len(), 3);
}

#[test]
fn log_files_keep_their_time_for_retention() {
    let member = JavaMember::of("4.9.7-dledger");
    member.convert(&RealDisk).unwrap();
    let copies = listing(&member.to);
    let log = member.config(&member.to).commit_log_path.unwrap();
    for (path, length_and_time) in listing(&member.paths.data_dirs[0]) {
        assert_eq!(
            copies[&log.join(path.file_name().unwrap())],
            length_and_time
        );
    }
}

#[test]
fn a_finished_store_and_the_java_store_are_never_overwritten() {
    let member = JavaMember::of("4.9.7-dledger");
    member.convert(&RealDisk).unwrap();
    let before = listing(member.dir.path());
    for (to, reason) in [
        (member.to.clone(), "is not empty"),
        (member.paths.root.clone(), "overlaps"),
        (member.paths.root.join("new"), "overlaps"),
        (member.dir.path().to_owned(), "overlaps"),
    ] {
        let refused = member.open().convert(&to, &RealDisk, &mut |_, _| {});
        assert!(refused.unwrap_err().to_string().contains(reason), "{to:?}");
    }
    assert_eq!(listing(member.dir.path()), before);
    let _first = member.open();
    let second = JavaDLedgerStore::open(member.paths.clone());
    assert!(matches!(second, Err(StoreError::Locked(_))));
}

#[test]
fn a_java_log_is_refused_wherever_it_is() {
    let member = JavaMember::of("4.9.7-dledger");
    let before = listing(&member.paths.root);
    let mut elsewhere = member.config(&member.to);
    elsewhere.commit_log_path = Some(member.paths.data_dirs[0].clone());
    for config in [member.config(&member.paths.root), elsewhere] {
        assert!(refusal(config).contains("rocketctl store convert-dledger"));
    }
    assert_eq!(listing(&member.paths.root), before);
}

#[test]
fn an_incomplete_last_entry_is_left_out() {
    let member = JavaMember::of("4.9.7-dledger");
    let whole = member.converted();
    let last = whole.frame(whole.last_entry().index).unwrap().unwrap();
    let messages = whole.max_offset("Orders", 1);
    // Damage the last message in two ways: at the first byte of its body, and at the last byte of
    // its properties.
    for (position, byte) in [(last.phy_offset + 48 + 88, b'!'), (last.end() - 1, 0)] {
        let member = JavaMember::of("4.9.7-dledger");
        member.overwrite(position, byte);
        assert_eq!(member.open().losses().unwrap(), [""; 0]);
        let store = member.converted();
        assert_eq!(store.last_entry().index, last.index - 1);
        assert_eq!(store.max_offset("Orders", 1), messages - 1);
    }
}

#[test]
fn a_wrong_path_to_the_converted_log_is_rejected() {
    let member = JavaMember::of("4.9.7-dledger");
    member.convert(&RealDisk).unwrap();
    let mut config = member.config(&member.to);
    config.commit_log_path = Some(member.to.join("dledger-n9"));
    assert!(refusal(config).contains("would begin an empty one"));
}

#[test]
fn damage_in_a_java_log_is_reported() {
    let member = JavaMember::of("4.9.7-dledger");
    let files = fs::read_dir(&member.paths.data_dirs[0]).unwrap().count() as u64;
    let last_file = (files - 1) * FILE_SIZE;
    member.damage(last_file + 48 + 88);
    let losses = member.open().losses().unwrap();
    assert!(losses[0].contains("is damaged"), "{losses:?}");
    // The Java consume queues list more messages than the damaged log contains. The converted
    // queues must list only messages that can be served.
    let store = member.converted();
    assert!(store.written_offset() < last_file);
    for queue in 0..4 {
        let served = bodies(&store, "Orders", queue, 0).len();
        assert_eq!(served as i64, store.max_offset("Orders", queue));
    }

    let member = JavaMember::of("4.9.7-dledger");
    member.damage(48 + 88);
    let refused = member.convert(&RealDisk).unwrap_err().to_string();
    assert!(refused.contains("damaged at position 0"), "{refused}");
}

/// In this fixture, the broker had stored ten messages and a batch of five in a plain commit log
/// before `enableDLegerCommitLog` was set.
#[test]
fn an_older_plain_log_is_reported_and_left_out() {
    let member = JavaMember::of("4.9.7-dledger-plain");
    let losses = member.open().losses().unwrap();
    assert!(losses[0].contains("before DLedger"), "{losses:?}");
    let store = member.converted();
    let first = store.min_offset("Orders", 0);
    assert_eq!(first, 3 + 5);
    assert!(bodies(&store, "Orders", 0, first)[0].starts_with(b"a0 "));
}

//! Tests that back up a real store to an in-memory object store. `tests/it/backup.rs` tests backups
//! with a running broker.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs;
use std::ops::Range;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use backup::{
    BackupError, BackupRepository, BackupSourceStore, RestorePoint, has_store, list, log_manifest,
    most_complete, prune, restore, verify,
};
use futures::TryStreamExt as _;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ObjectStore as _, ObjectStoreExt as _};
use store::{
    Clock, FlushDiskType, MessageStore, PutMessage, RaftLogOpenState, ReadOnlyCommitLog,
    StoreBackgroundTaskKind, StoreConfig, TagsCode,
};

const SEGMENT: u64 = 4096;

struct ManualClock(AtomicI64);

impl Clock for ManualClock {
    fn now_ms(&self) -> i64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A message store, an object store for its backups, and a clock that the test sets.
struct BackupFixture {
    dir: tempfile::TempDir,
    clock: Arc<ManualClock>,
    store: Arc<MessageStore>,
    memory: Arc<InMemory>,
    objects: BackupRepository,
    source: BackupSourceStore,
}

fn config(root: PathBuf) -> StoreConfig {
    let mut config = StoreConfig::new(root);
    config.segment_size = SEGMENT;
    config.flush = FlushDiskType::SyncFlush;
    config.disk_space_warning_level_ratio = 100;
    config.spawns_background_threads = false;
    config
}

impl BackupFixture {
    fn new() -> Self {
        Self::open(tempfile::tempdir().unwrap(), config)
    }

    /// Opens the store in `dir` as the leader of a dledger group in `term`. The directory may
    /// already contain data.
    fn dledger(dir: tempfile::TempDir, term: u64) -> Self {
        let rig = Self::open(dir, |root| StoreConfig {
            commit_log_path: Some(root.join("dledger-n0")),
            raft_log: Some(RaftLogOpenState {
                committed_phy_offset: u64::MAX,
            }),
            ..config(root)
        });
        rig.store.open_gate(term).unwrap();
        rig
    }

    fn open(dir: tempfile::TempDir, config: fn(PathBuf) -> StoreConfig) -> Self {
        let clock = Arc::new(ManualClock(AtomicI64::new(1)));
        let root = dir.path().join("store");
        let store = MessageStore::open(config(root.clone()), clock.clone()).unwrap();
        fs::create_dir_all(root.join("config")).unwrap();
        let memory = Arc::new(InMemory::new());
        Self {
            dir,
            clock,
            store,
            objects: BackupRepository::from_store(memory.clone(), "a/b", "memory"),
            memory,
            source: BackupSourceStore::new(root, None),
        }
    }

    /// Stores this many messages, and writes the total number of messages into a metadata table.
    fn send(&self, messages: i64) {
        let host = "10.0.0.1:10911".parse().unwrap();
        let queue = self.store.queue("T", 0).unwrap();
        let message = PutMessage {
            queue: &queue,
            flag: 0,
            sys_flag: 0,
            born_timestamp: 0,
            born_host: host,
            store_host: host,
            reconsume_times: 0,
            body: &[7; 300],
            properties: b"",
            tags_code: TagsCode::Hash(0),
            unique_key: "",
            keys: "",
        };

        for _ in 0..messages {
            self.store.append(&[message]).unwrap();
            self.store.drive_blocking();
        }
        self.store.step(StoreBackgroundTaskKind::Flush);

        let table = self.dir.path().join("store/config/consumerOffset.json");
        fs::write(table, queue.max_offset().to_string()).unwrap();
    }

    /// Sets the clock and makes a backup. Returns the number of uploaded bytes.
    async fn back_up(&mut self, at: i64) -> u64 {
        self.clock.0.store(at, Ordering::Relaxed);
        let created = self.source.back_up(&self.objects, at).await.unwrap();
        assert_eq!(created.saved_phy_offsets.end, self.store.written_offset());
        assert_eq!(created.corrupted_records, []);
        created.uploaded_bytes
    }

    /// Restores a backup. Returns the queue's minimum and maximum offsets, and the message count
    /// that `send` wrote into the metadata table.
    async fn restore(&self, at: Option<i64>) -> Result<(i64, i64, i64), BackupError> {
        let root = self.dir.path().join("restored");
        let _ = fs::remove_dir_all(&root);
        restore(&self.objects, &root, at, None).await?;
        let table = fs::read_to_string(root.join("config/consumerOffset.json")).unwrap();
        let store = MessageStore::open(config(root), self.clock.clone()).unwrap();
        let queue = store.queue("T", 0).unwrap();
        let range = (
            queue.min_offset(),
            queue.max_offset(),
            table.parse().unwrap(),
        );
        store.shutdown();
        Ok(range)
    }

    async fn names(&self) -> Vec<Path> {
        let found = self.memory.list(None).map_ok(|object| object.location);
        found.try_collect().await.unwrap()
    }

    async fn find(&self, text: &str) -> Path {
        let names = self.names().await;
        let mut found = names
            .into_iter()
            .filter(|name| name.as_ref().contains(text));
        found.next_back().unwrap()
    }
}

#[tokio::test]
async fn corrupted_users_file_is_not_silently_skipped() {
    let mut rig = BackupFixture::new();
    rig.send(1);
    let config = rig.dir.path().join("store/config");
    // The broker creates an empty `users.json` before it writes the first users into it.
    fs::write(config.join("users.json"), "").unwrap();
    rig.back_up(1).await;
    fs::write(config.join("users.json"), r#"{"users": [{"#).unwrap();
    let refused = rig.source.back_up(&rig.objects, 2).await;
    assert!(matches!(refused, Err(BackupError::DamagedUsers { .. })));

    let previous = r#"{"passwordLocation": "fileAndLog", "users": [{"username": "app", "password": "secret"}]}"#;
    fs::write(config.join("users.json.bak"), previous).unwrap();
    fs::write(config.join("users.json.corrupted"), previous).unwrap();
    for (time, is_missing) in [(3, false), (4, true)] {
        if is_missing {
            fs::remove_file(config.join("users.json")).unwrap();
        }
        rig.back_up(time).await;
        rig.restore(None).await.unwrap();
        let users = fs::read_to_string(rig.dir.path().join("restored/config/users.json")).unwrap();
        assert!(users.contains("app") && !users.contains("secret"));
        let restored_config = rig.dir.path().join("restored/config");
        assert!(!restored_config.join("users.json.corrupted").exists());
    }
}

#[tokio::test]
async fn backups_are_incremental_and_each_restores_its_point_in_time() {
    let mut rig = BackupFixture::new();
    assert!(matches!(
        rig.restore(None).await,
        Err(BackupError::NoBackup { .. })
    ));
    let times = [100_000, 200_000, 300_000];
    for at in times {
        rig.send(100);
        assert!(rig.back_up(at).await < 60_000);
    }
    assert_eq!(rig.back_up(400_000).await, 0, "nothing is new");
    assert_eq!(list(&rig.objects).await.unwrap(), times);
    assert_eq!(rig.restore(None).await.unwrap(), (0, 300, 300));
    assert_eq!(rig.restore(Some(250_000)).await.unwrap(), (0, 300, 200));
    assert_eq!(rig.restore(Some(199_999)).await.unwrap(), (0, 200, 100));
    let early = rig.restore(Some(99_999)).await;
    assert!(
        matches!(early, Err(BackupError::TooOld { .. })),
        "{early:?}"
    );

    // A restarted process continues from the existing backups.
    rig.source = BackupSourceStore::new(rig.dir.path().join("store"), None);
    rig.send(1);
    assert!(rig.back_up(500_000).await < 15_000);
    assert_eq!(rig.restore(None).await.unwrap(), (0, 301, 301));

    let pruned = prune(&rig.objects, 350_000, 500_000).await.unwrap();
    assert_eq!(pruned.deleted_backup_count, 2);
    assert_eq!(list(&rig.objects).await.unwrap(), [300_000, 500_000]);
    assert_eq!(rig.restore(Some(399_999)).await.unwrap(), (0, 300, 300));
    assert_eq!(rig.restore(None).await.unwrap(), (0, 301, 301));
}

#[tokio::test]
async fn crash_before_writing_the_manifest_keeps_the_previous_backup() {
    let mut rig = BackupFixture::new();
    rig.send(20);
    rig.back_up(100_000).await;
    rig.send(20);
    rig.back_up(200_000).await;
    let newest = rig.find("backups/").await;
    rig.memory.delete(&newest).await.unwrap();
    assert_eq!(rig.restore(None).await.unwrap(), (0, 20, 20));
    rig.source = BackupSourceStore::new(rig.dir.path().join("store"), None);
    rig.back_up(300_000).await;
    assert_eq!(rig.restore(None).await.unwrap(), (0, 40, 40));
    assert!(verify(&rig.objects, None).await.unwrap().faults.is_empty());
}

#[tokio::test]
async fn files_that_retention_deletes_remain_in_older_backups() {
    let mut rig = BackupFixture::new();
    rig.send(50);
    rig.back_up(100_000).await;
    let log = rig.dir.path().join("store/commitlog");
    let delete = |files: Range<u64>| {
        for file in files {
            fs::remove_file(log.join(format!("{:020}", file * SEGMENT))).unwrap();
        }
    };
    delete(0..2);
    rig.send(50);
    rig.back_up(200_000).await;
    let (min, max, _) = rig.restore(None).await.unwrap();
    assert!(min > 10 && max == 100, "{min}");
    assert_eq!(rig.restore(Some(100_000)).await.unwrap().0, min);

    // Retention deletes messages before they are backed up. The earlier backups remain available.
    rig.send(100);
    let all = rig.store.written_offset() / SEGMENT;
    delete(2..all);
    let created = rig.source.back_up(&rig.objects, 300_000).await.unwrap();
    assert_eq!(
        created.expired_unsaved_phy_offsets.unwrap().end,
        all * SEGMENT
    );
    let (min, max, _) = rig.restore(None).await.unwrap();
    assert!(min > 100 && max == 200, "{min}");
    assert_eq!(rig.restore(Some(290_000)).await.unwrap().1, 100);
}

#[tokio::test]
async fn corrupted_and_missing_objects_are_reported_and_not_restored() {
    let mut rig = BackupFixture::new();
    rig.send(50);
    rig.back_up(100_000).await;
    for name in [
        "commitlog/00000000000000008192",
        "config/consumerOffset.json",
    ] {
        let path = rig.find(name).await;
        let sound = rig.memory.get(&path).await.unwrap().bytes().await.unwrap();
        let mut damaged = sound.to_vec();
        *damaged.last_mut().unwrap() ^= 1;
        rig.memory.put(&path, damaged.into()).await.unwrap();
        for what in ["damaged", "missing"] {
            let faults = verify(&rig.objects, None).await.unwrap().faults;
            assert!(faults.len() == 1 && faults[0].contains(name), "{faults:?}");
            let error = rig.restore(None).await.unwrap_err().to_string();
            assert!(error.contains(name) && error.ends_with(what), "{error}");
            let restored = rig.dir.path().join("restored");
            assert!(!restored.join("commitlog").exists() && !restored.join("config").exists());
            let _ = rig.memory.delete(&path).await;
        }
        rig.memory.put(&path, sound.into()).await.unwrap();
    }

    let manifest = rig.find("backups/").await;
    rig.memory.put(&manifest, "{}".into()).await.unwrap();
    let error = rig.restore(None).await.unwrap_err().to_string();
    assert!(error.contains("backups/"), "{error}");
}

#[tokio::test]
async fn externally_deleted_objects_are_uploaded_again() {
    let mut rig = BackupFixture::new();
    rig.send(50);
    rig.back_up(100_000).await;
    for name in [
        "commitlog/00000000000000008192",
        "config/consumerOffset.json",
    ] {
        let path = rig.find(name).await;
        rig.memory.delete(&path).await.unwrap();
    }
    rig.source = BackupSourceStore::new(rig.dir.path().join("store"), None);
    assert!(rig.back_up(200_000).await > 0);
    assert_eq!(list(&rig.objects).await.unwrap(), [100_000]);
    assert_eq!(rig.restore(None).await.unwrap(), (0, 50, 50));
    assert_eq!(rig.back_up(300_000).await, 0);
}

#[tokio::test]
async fn named_backup_survives_pruning() {
    let mut rig = BackupFixture::new();
    rig.send(50);
    rig.back_up(100_000).await;
    let named = rig
        .source
        .name_newest_backup(&rig.objects, "before", "1", Some(600_000));
    let named = named.await.unwrap();
    assert_eq!((named.time, named.keep_until), (100_000, Some(600_000)));
    let names = rig.objects.names_by_time().await.unwrap();
    assert_eq!(names[&100_000], ["before"]);
    for at in [200_000, 300_000, 400_000] {
        rig.send(50);
        rig.back_up(at).await;
    }
    let before = RestorePoint::Name("before".to_owned());
    let root = rig.dir.path().join("restored");
    let restored = async |point: RestorePoint| {
        let _ = fs::remove_dir_all(&root);
        restore(&rig.objects, &root, point, None).await?;
        fs::read_to_string(root.join("config/consumerOffset.json"))
            .map(|table| table.parse::<i64>().unwrap())
            .map_err(|_| panic!("no offsets"))
    };
    prune(&rig.objects, 400_000, 500_000).await.unwrap();
    assert_eq!(list(&rig.objects).await.unwrap(), [100_000, 400_000]);
    assert_eq!(restored(before.clone()).await.unwrap(), 50);
    assert_eq!(restored(RestorePoint::Newest).await.unwrap(), 200);

    prune(&rig.objects, 400_000, 600_001).await.unwrap();
    assert_eq!(list(&rig.objects).await.unwrap(), [400_000]);
    let gone = restored(before).await;
    assert!(matches!(gone, Err(BackupError::NoName { .. })), "{gone:?}");
    assert_eq!(restored(RestorePoint::Newest).await.unwrap(), 200);
}

#[tokio::test]
async fn the_most_complete_backup_of_a_group_is_chosen() {
    let mut behind = BackupFixture::new();
    let mut ahead = BackupFixture::new();
    let point = RestorePoint::Newest;
    let all = [behind.objects.clone(), ahead.objects.clone()];
    let none = most_complete(all.clone(), &point).await;
    assert!(
        matches!(none, Err(BackupError::NoBackup { .. })),
        "{none:?}"
    );
    behind.send(50);
    behind.back_up(200_000).await;
    let chosen = async || {
        let chosen = most_complete(all.clone(), &point).await.unwrap().unwrap();
        list(&chosen).await.unwrap()
    };
    assert_eq!(chosen().await, [200_000]);
    ahead.send(60);
    ahead.back_up(100_000).await;
    assert_eq!(chosen().await, [100_000]);
}

#[tokio::test]
async fn interrupted_restore_does_not_count_as_a_store_until_it_completes() {
    let mut rig = BackupFixture::new();
    rig.send(50);
    rig.back_up(100_000).await;
    let root = rig.dir.path().join("restored");
    assert!(!has_store(&root).unwrap());

    restore(&rig.objects, &root, None, None).await.unwrap();
    assert!(has_store(&root).unwrap());

    // Simulate a crash while the restored files were being moved into place.
    let complete = root.join("restored");
    fs::create_dir(&complete).unwrap();
    fs::rename(root.join("commitlog"), complete.join("commitlog")).unwrap();
    assert!(has_store(&root).unwrap());
    assert!(root.join("commitlog").exists() && !complete.exists());

    // Simulate a crash while the files were still being written.
    fs::rename(&root, rig.dir.path().join("restoring")).unwrap();
    fs::create_dir(&root).unwrap();
    fs::rename(rig.dir.path().join("restoring"), root.join("restoring")).unwrap();
    assert!(!has_store(&root).unwrap());

    restore(&rig.objects, &root, None, None).await.unwrap();
    assert!(has_store(&root).unwrap());
}

#[tokio::test]
async fn resyncing_store_is_not_backed_up_while_it_is_behind_its_last_backup() {
    let mut rig = BackupFixture::new();
    rig.send(50);
    let half = rig.store.written_offset();
    rig.send(50);
    rig.back_up(100_000).await;
    // Simulate a store that is copying its log again, and so far has half of the log or none of it.
    // Such a store must not be backed up.
    for end in [half, 0] {
        rig.store.truncate_to(end).unwrap();
        let created = rig.source.back_up(&rig.objects, 200_000).await.unwrap();
        assert_eq!((created.time_ms, created.uploaded_bytes), (100_000, 0));
    }
    assert_eq!(rig.restore(None).await.unwrap(), (0, 100, 100));
}

/// Returns a fixture with an empty message store. Its backup directory holds two backups of another
/// log, one with 25 messages and one with 50.
async fn empty_successor() -> BackupFixture {
    let mut old = BackupFixture::new();
    for at in [100_000, 200_000] {
        old.send(25);
        old.back_up(at).await;
    }
    let mut new = BackupFixture::new();
    new.clock.0.store(250_000, Ordering::Relaxed);
    (new.objects, new.memory) = (old.objects, old.memory);
    new
}

#[tokio::test]
async fn a_record_that_was_corrupted_before_its_backup_is_reported() {
    let dledger = BackupFixture::dledger(tempfile::tempdir().unwrap(), 1);
    for (mut rig, log_dir) in [(BackupFixture::new(), "commitlog"), (dledger, "dledger-n0")] {
        rig.send(50);
        if log_dir != "commitlog" {
            rig.store.advance_confirm(rig.store.written_offset());
            rig.store.drive_blocking();
        }
        rig.store.shutdown();
        let root = rig.dir.path().join("store");
        let log = ReadOnlyCommitLog::open(&root, None).unwrap();
        let end = rig.store.written_offset();
        assert_eq!(log.verify().unwrap(), (0..end, Vec::new()));

        let path = root.join(log_dir).join(format!("{SEGMENT:020}"));
        let mut bytes = fs::read(&path).unwrap();
        bytes[300] ^= 1;
        fs::write(&path, bytes).unwrap();

        let (_, corrupted) = log.verify().unwrap();
        assert_eq!(corrupted.len(), 1, "{corrupted:?}");
        assert!(corrupted[0].range.contains(&(SEGMENT + 300)));
        assert!(corrupted[0].to_string().ends_with("queue 0 of the topic T"));

        let created = rig.source.back_up(&rig.objects, 100_000).await.unwrap();
        assert_eq!(
            created.corrupted_records,
            [(path.clone(), corrupted[0].clone())]
        );
        let summary = verify(&rig.objects, None).await.unwrap();
        assert_eq!(summary.faults, [""; 0]);
        assert_eq!(summary.corrupted_records, corrupted);

        // A restored store does not record where its log ends.
        let restored = rig.dir.path().join("restored");
        let member = log_dir.strip_prefix("dledger-");
        restore(&rig.objects, &restored, None, member)
            .await
            .unwrap();
        let restored_log = ReadOnlyCommitLog::open(&restored, None).unwrap();
        assert_eq!(restored_log.verify().unwrap(), (0..end, corrupted));

        // The messages after the corrupted one are restored too.
        let config = StoreConfig {
            commit_log_path: Some(restored.join(log_dir)),
            raft_log: member.map(|_| RaftLogOpenState::default()),
            ..config(restored)
        };
        let store = MessageStore::open(config, rig.clock.clone()).unwrap();
        assert_eq!(store.written_offset(), end);
        store.shutdown();

        fs::remove_file(&path).unwrap();
        let (_, corrupted) = log.verify().unwrap();
        assert_eq!(corrupted.len(), 1, "{corrupted:?}");
        assert_eq!(corrupted[0].range, SEGMENT..2 * SEGMENT);
    }
}

impl BackupFixture {
    /// A fixture for each kind of log.
    fn of_each_kind() -> [Self; 2] {
        [Self::new(), Self::dledger(tempfile::tempdir().unwrap(), 1)]
    }

    /// Stores messages, and marks all entries as committed, as a dledger member does.
    fn commit(&self, messages: i64) {
        self.send(messages);
        self.store.advance_confirm(self.store.written_offset());
        self.store.drive_blocking();
        self.store.step(StoreBackgroundTaskKind::SyncQueues);
        let _ = fs::remove_file(self.dir.path().join("store/abort"));
    }

    /// Changes the content of the log file that contains `position`.
    fn edit_log_file(&self, position: u64, edit: impl FnOnce(&mut [u8])) {
        let log = ReadOnlyCommitLog::open(&self.dir.path().join("store"), None).unwrap();
        let path = log
            .dir()
            .join(format!("{:020}", position / SEGMENT * SEGMENT));
        let mut bytes = fs::read(&path).unwrap();
        edit(&mut bytes);
        fs::write(&path, bytes).unwrap();
    }

    fn flip_bit(&self, position: u64) {
        self.edit_log_file(position, |bytes| bytes[(position % SEGMENT) as usize] ^= 1);
    }

    /// Corrupts the whole log file that contains `position`.
    fn wipe_log_file(&self, position: u64) {
        self.edit_log_file(position, |bytes| bytes.fill(0));
    }

    /// Makes a backup in a new process, and returns the ranges that it reports as corrupted. Checks
    /// that `verify` finds the same, and that the backup continues the earlier ones.
    async fn corrupted_in_backup(&self, at: i64) -> Vec<Range<u64>> {
        let mut source = BackupSourceStore::new(self.dir.path().join("store"), None);
        let objects = self.objects.clone();
        let backup = tokio::spawn(async move { source.back_up(&objects, at).await });
        let created = backup.await.unwrap().unwrap();
        assert_eq!(created.saved_phy_offsets.end, self.store.written_offset());

        let reported = Vec::from_iter(created.corrupted_records.into_iter().map(|entry| entry.1));
        let summary = verify(&self.objects, None).await.unwrap();
        assert_eq!(summary.faults, [""; 0]);
        assert_eq!(summary.corrupted_records, reported);

        let manifest = log_manifest(&self.objects, &RestorePoint::Newest).await;
        assert_eq!(manifest.unwrap().continuous_since, 0);
        reported.into_iter().map(|records| records.range).collect()
    }

    /// Replaces the corrupted record that starts at `position` with a filler.
    fn give_up(&self, position: u64) {
        let plan = self.store.plan_repair(position).unwrap().unwrap();
        self.store.give_up(&plan).unwrap();
    }
}

#[tokio::test]
async fn a_corrupted_record_is_reported_by_each_backup_until_it_is_repaired() {
    // The record is in a full part, in a part that is merged later, or the last one of the log.
    for distance in [2 * SEGMENT, 500, 100] {
        for later_messages in [0, 1, 30] {
            for rig in BackupFixture::of_each_kind() {
                rig.commit(24);
                let position = rig.store.written_offset() - distance;
                rig.flip_bit(position);
                let corrupted = rig.corrupted_in_backup(1_000).await;
                assert!(corrupted.len() == 1 && corrupted[0].contains(&position));

                rig.commit(later_messages);
                assert_eq!(rig.corrupted_in_backup(2_000).await, corrupted);

                rig.flip_bit(position);
                assert_eq!(rig.corrupted_in_backup(3_000).await, []);
                rig.commit(3);
                assert_eq!(rig.corrupted_in_backup(4_000).await, []);
            }
        }
    }
}

#[tokio::test]
async fn corruption_never_replaces_an_intact_copy() {
    for position in [2, 60, 300, 1_100] {
        for rig in BackupFixture::of_each_kind() {
            rig.commit(3);
            assert_eq!(rig.corrupted_in_backup(1_000).await, []);

            // The saved part is compared with the store, and later merged with new records.
            rig.flip_bit(position);
            for (at, messages) in [(2_000, 0), (3_000, 3), (4_000, 20)] {
                rig.commit(messages);
                assert_eq!(rig.corrupted_in_backup(at).await, []);
            }
        }
    }
}

#[tokio::test]
async fn a_log_with_a_completely_corrupted_tail_continues_its_backups() {
    for rig in BackupFixture::of_each_kind() {
        rig.commit(25);
        assert_eq!(rig.corrupted_in_backup(1_000).await, []);

        rig.wipe_log_file(rig.store.written_offset() - 1);
        assert_eq!(rig.corrupted_in_backup(2_000).await, []);
    }
}

#[tokio::test]
async fn a_completely_corrupted_tail_does_not_hide_another_log() {
    // With 5 messages, the log has no bytes before the corrupted file.
    for messages in [5, 25] {
        for is_backup_corrupted in [false, true] {
            let old = BackupFixture::new();
            old.commit(messages);
            let mut other = BackupFixture::new();
            other.clock.0.store(2, Ordering::Relaxed);
            other.commit(60);

            let corrupted = if is_backup_corrupted { &old } else { &other };
            corrupted.wipe_log_file(old.store.written_offset() - 1);
            old.corrupted_in_backup(1_000).await;

            let result = other.source.back_up(&old.objects, 2_000).await;
            assert!(
                matches!(result, Err(BackupError::OtherLog { .. })),
                "{result:?}"
            );
        }
    }
}

#[tokio::test]
async fn a_filler_replaces_a_corrupted_record_but_not_an_intact_one() {
    let rig = BackupFixture::new();
    rig.commit(3);
    let record_bytes = rig.store.written_offset() / 3;
    let intact = record_bytes..2 * record_bytes;
    let lost = 4 * record_bytes..5 * record_bytes;
    let log = ReadOnlyCommitLog::open(&rig.dir.path().join("store"), None).unwrap();
    let original = log.read(SEGMENT, intact.clone()).unwrap();
    assert_eq!(rig.corrupted_in_backup(1_000).await, []);

    rig.commit(30);
    rig.flip_bit(intact.start + 200);
    rig.flip_bit(lost.start + 200);
    assert_eq!(
        rig.corrupted_in_backup(2_000).await,
        std::slice::from_ref(&lost)
    );

    rig.give_up(intact.start);
    rig.give_up(lost.start);
    assert_ne!(log.read(SEGMENT, intact.clone()).unwrap(), original);
    assert_eq!(rig.corrupted_in_backup(3_000).await, []);

    let restored = rig.dir.path().join("restored");
    restore(&rig.objects, &restored, None, None).await.unwrap();
    let restored_log = ReadOnlyCommitLog::open(&restored, None).unwrap();
    assert_eq!(restored_log.read(SEGMENT, intact).unwrap(), original);
}

#[tokio::test]
async fn a_filler_at_the_end_of_the_saved_log_protects_the_earlier_backup_from_pruning() {
    let mut rig = BackupFixture::new();
    rig.commit(2);
    let last_record = rig.store.written_offset();
    rig.commit(1);
    rig.back_up(100_000).await;

    rig.flip_bit(last_record + 200);
    rig.give_up(last_record);
    rig.back_up(200_000).await;
    let pruning = rig.source.prune(&rig.objects, 900_000, 900_000);
    assert_eq!(pruning.await.unwrap().deleted_backup_count, 0);
    assert_eq!(rig.restore(Some(100_000)).await.unwrap(), (0, 3, 3));
}

#[tokio::test]
async fn corruption_is_reported_if_the_object_with_the_intact_copy_is_lost() {
    let rig = BackupFixture::dledger(tempfile::tempdir().unwrap(), 1);
    rig.commit(30);
    assert_eq!(rig.corrupted_in_backup(1_000).await, []);

    let part = rig.find(&format!("commitlog/{SEGMENT:020}")).await;
    rig.memory.delete(&part).await.unwrap();
    rig.flip_bit(SEGMENT + 300);

    let corrupted = rig.corrupted_in_backup(2_000).await;
    assert!(corrupted.len() == 1 && corrupted[0].contains(&(SEGMENT + 300)));
}

#[tokio::test]
async fn a_log_that_ends_inside_a_record_is_verified_once_the_record_is_complete() {
    let master = BackupFixture::new();
    master.commit(25);
    let end = master.store.written_offset();
    let log = ReadOnlyCommitLog::open(&master.dir.path().join("store"), None).unwrap();

    // A slave copies the log in pieces, which end inside headers, bodies and padding.
    let mut slave = BackupFixture::new();
    let mut position = 0;
    let mut flipped_position = None;
    while position < end {
        let piece_end = (position + 79)
            .min(end)
            .min((position / SEGMENT + 1) * SEGMENT);
        let bytes = log.read(SEGMENT, position..piece_end).unwrap().unwrap();
        slave.store.append_raw(position, &bytes).unwrap();
        slave.store.drive_blocking();
        slave.store.step(StoreBackgroundTaskKind::Flush);
        position = piece_end;

        // Corrupt the body of the last record before that record is complete.
        if flipped_position.is_none() && end - position < 200 {
            slave.flip_bit(position - 1);
            flipped_position = Some(position - 1);
        }
        if position < end {
            slave.back_up(position.cast_signed()).await;
        }
    }

    let corrupted = slave.corrupted_in_backup(100_000).await;
    assert!(corrupted.len() == 1 && corrupted[0].contains(&flipped_position.unwrap()));
    slave.flip_bit(flipped_position.unwrap());
    assert_eq!(slave.corrupted_in_backup(200_000).await, []);
}

/// Lets the log grow, deletes all log files except the last one, and starts a new backup process.
fn expire_log(rig: &mut BackupFixture) {
    rig.send(100);
    let root = rig.dir.path().join("store");
    for file in 0..rig.store.written_offset() / SEGMENT {
        fs::remove_file(root.join(format!("commitlog/{:020}", file * SEGMENT))).unwrap();
    }
    rig.source = BackupSourceStore::new(root, None);
}

#[tokio::test]
async fn backups_of_another_log_are_neither_hidden_nor_pruned() {
    let mut rig = empty_successor().await;
    let is_refused = async |rig: &mut BackupFixture| {
        let result = rig.source.back_up(&rig.objects, 300_000).await;
        rig.source
            .prune(&rig.objects, 900_000, 900_000)
            .await
            .unwrap();
        assert_eq!(list(&rig.objects).await.unwrap(), [100_000, 200_000]);
        assert_eq!(rig.restore(None).await.unwrap(), (0, 50, 50));
        matches!(result, Err(BackupError::OtherLog { .. }))
    };
    assert!(
        !is_refused(&mut rig).await,
        "an empty store may be a copy in progress"
    );
    for messages in [1, 60] {
        rig.send(messages);
        assert!(is_refused(&mut rig).await);
    }
    expire_log(&mut rig);
    assert!(is_refused(&mut rig).await);

    // The user moves the old backups away.
    for name in rig.names().await {
        rig.memory.delete(&name).await.unwrap();
    }
    rig.back_up(400_000).await;
    assert_eq!(rig.restore(None).await.unwrap().1, 161);
}

#[tokio::test]
async fn backups_before_a_gap_or_a_truncation_are_pruned_only_on_request() {
    let mut gap = empty_successor().await;
    expire_log(&mut gap);
    let mut truncated = BackupFixture::new();
    truncated.send(25);
    truncated.back_up(100_000).await;
    let half = truncated.store.written_offset();
    truncated.send(25);
    truncated.back_up(200_000).await;
    truncated.store.truncate_to(half).unwrap();

    for mut rig in [gap, truncated] {
        for at in [300_000, 400_000] {
            rig.send(30);
            rig.back_up(at).await;
        }
        rig.source
            .prune(&rig.objects, 900_000, 900_000)
            .await
            .unwrap();
        assert_eq!(
            list(&rig.objects).await.unwrap(),
            [100_000, 200_000, 400_000]
        );
        assert_eq!(rig.restore(Some(200_000)).await.unwrap(), (0, 50, 50));
        prune(&rig.objects, 900_000, 900_000).await.unwrap();
        assert_eq!(list(&rig.objects).await.unwrap(), [400_000]);
        assert!(verify(&rig.objects, None).await.unwrap().faults.is_empty());
    }
}

#[tokio::test]
async fn a_wrong_directory_is_refused() {
    let mut rig = BackupFixture::new();
    rig.send(50);
    rig.back_up(100_000).await;
    let other = BackupFixture::new();
    other.clock.0.store(2, Ordering::Relaxed);
    other.send(60);
    let mut source = BackupSourceStore::new(other.dir.path().join("store"), None);
    let error = source.back_up(&rig.objects, 200_000).await.unwrap_err();
    assert!(matches!(error, BackupError::OtherLog { .. }), "{error}");

    let full = rig.dir.path().join("store");
    let error = restore(&rig.objects, &full, None, None).await.unwrap_err();
    assert!(matches!(error, BackupError::NotEmpty { .. }), "{error}");

    fs::create_dir_all(full.join("dledger-n0/data")).unwrap();
    let error = rig.source.back_up(&rig.objects, 300_000).await.unwrap_err();
    assert!(error.to_string().contains("Java broker"), "{error}");
    let error = BackupSourceStore::new(rig.dir.path().to_owned(), None);
    let error = { error }.back_up(&rig.objects, 1).await.unwrap_err();
    assert!(error.to_string().contains("storePathRootDir"), "{error}");
}

#[tokio::test]
async fn truncated_slave_is_still_backed_up_and_does_not_hide_its_masters_longer_backup() {
    let mut master = BackupFixture::new();
    let mut slave = BackupFixture::new();
    master.send(9);
    master.back_up(100_000).await;
    slave.send(2);
    let common = slave.store.written_offset();
    slave.send(2);
    slave.back_up(110_000).await;
    slave.store.truncate_to(common).unwrap();
    slave.send(3);
    slave.back_up(200_000).await;
    let chosen = most_complete([master.objects, slave.objects], &RestorePoint::Newest).await;
    assert_eq!(list(&chosen.unwrap().unwrap()).await.unwrap(), [100_000]);
}

#[tokio::test]
async fn a_restored_dledger_group_continues_its_backups() {
    async fn restored(old: &BackupFixture, point: RestorePoint) -> BackupFixture {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("store");
        restore(&old.objects, &root, point, Some("n0"))
            .await
            .unwrap();
        let new = BackupFixture {
            objects: old.objects.clone(),
            ..BackupFixture::dledger(dir, 2)
        };
        new.commit(0);
        new
    }
    let mut old = BackupFixture::dledger(tempfile::tempdir().unwrap(), 7);
    old.commit(25);
    old.back_up(100_000).await;
    let named = old
        .source
        .name_newest_backup(&old.objects, "half", "", None)
        .await;
    named.unwrap();
    old.commit(25);
    old.back_up(200_000).await;

    // This member has replicated only part of the log so far.
    let mut behind = restored(&old, RestorePoint::Name("half".to_owned())).await;
    let created = behind.source.back_up(&old.objects, 300_000).await.unwrap();
    assert_eq!(
        created.lagging_store_end_phy_offset,
        Some(behind.store.written_offset())
    );

    let mut new = restored(&old, RestorePoint::Newest).await;
    let missing = old.find("commitlog/00000000000000000000").await;
    new.commit(5);
    // Simulate a member that made its first backup only after the restore.
    let other = BackupRepository::from_store(old.memory.clone(), "other", "memory");
    let mut source = BackupSourceStore::new(new.dir.path().join("store"), None);
    source.back_up(&other, 400_000).await.unwrap();
    let chosen = most_complete([old.objects.clone(), other], &RestorePoint::Newest).await;
    assert_eq!(list(&chosen.unwrap().unwrap()).await.unwrap(), [400_000]);

    old.memory.delete(&missing).await.unwrap();
    new.back_up(500_000).await;
    let summary = verify(&new.objects, None).await.unwrap();
    assert_eq!(summary.corrupted_records, []);
    let again = restored(&old, RestorePoint::Newest).await;
    assert_eq!(again.store.max_offset("T", 0), 55);
}

#[tokio::test]
async fn a_restore_does_not_choose_between_members_with_different_logs() {
    let mut new = empty_successor().await;
    let old = std::mem::replace(
        &mut new.objects,
        BackupRepository::from_store(new.memory.clone(), "new", "memory"),
    );
    new.send(60);
    new.back_up(300_000).await;
    let chosen = most_complete([old, new.objects], &RestorePoint::Newest).await;
    assert!(matches!(chosen, Err(BackupError::AmbiguousLogs { .. })));
}

#[tokio::test]
async fn a_running_process_uploads_missing_objects_again_within_an_hour() {
    let mut rig = BackupFixture::new();
    rig.send(25);
    rig.back_up(100_000).await;
    rig.memory
        .delete(&rig.find("commitlog").await)
        .await
        .unwrap();
    rig.back_up(3_700_000).await;
    assert_eq!(rig.restore(None).await.unwrap(), (0, 25, 25));
}

#[tokio::test]
async fn reported_progress_goes_from_zero_to_the_whole_log() {
    static REPORTS: std::sync::Mutex<Vec<(u64, u64)>> = std::sync::Mutex::new(Vec::new());
    let mut fixture = BackupFixture::new();
    let report = |done, total| REPORTS.lock().unwrap().push((done, total));
    fixture.objects = fixture.objects.clone().with_progress(report);
    fixture.send(30);
    let total = fixture.store.written_offset();
    let check = || {
        let reports = std::mem::take(&mut *REPORTS.lock().unwrap());
        assert!(reports.len() > 2 && reports.is_sorted(), "{reports:?}");
        assert_eq!(reports.first(), Some(&(0, total)));
        assert_eq!(reports.last(), Some(&(total, total)));
    };
    fixture.back_up(10).await;
    check();
    fixture.restore(None).await.unwrap();
    check();
}

#[tokio::test]
async fn backup_directories_and_restored_files_are_accessible_only_to_their_owner() {
    let mut rig = BackupFixture::new();
    let top = rig.dir.path().to_owned();
    let mode = |path: &str| fs::metadata(top.join(path)).unwrap().permissions().mode() & 0o777;
    // The user has created these directories beforehand.
    for path in ["saved", "saved/objects"] {
        fs::create_dir(top.join(path)).unwrap();
        fs::set_permissions(top.join(path), fs::Permissions::from_mode(0o755)).unwrap();
    }
    rig.objects = BackupRepository::create(top.join("saved").to_str().unwrap()).unwrap();
    rig.send(3);
    rig.back_up(1_000).await;
    assert_eq!((mode("saved"), mode("saved/objects")), (0o755, 0o700));
    restore(&rig.objects, &top.join("new"), None, None)
        .await
        .unwrap();
    assert_eq!(mode("new/config/consumerOffset.json"), 0o600);
    assert_eq!(mode("new/commitlog/00000000000000000000"), 0o600);
}

//! Tests how a running store rebuilds queue entries and indexes from its log. `file_faults.rs`
//! applies every fault to a small store. These tests cover what it does not: large logs, concurrent
//! appends, retention, and that intact files are left alone.

use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use runtime::sync::Mutex;
use store::{
    Disk, DiskUsage, GetMessageRequest, MessageFilter, MessageStore, PutMessage, RealDisk,
    StoreBackgroundTaskKind, StoreConfig, TagsCode,
};

use crate::common::*;
use crate::corruption::{copy_for, next_plan, repair_stopped, scrub};
use crate::light::positions;

const FIRST_FILE: &str = "00000000000000000000";
const SCHEDULE_TOPIC: &str = "SCHEDULE_TOPIC_XXXX";
const TIME_MS: i64 = 1_700_000_000_000;

fn config(root: &Path) -> StoreConfig {
    let mut config = small(root);
    config.spawns_background_threads = false;
    config.enable_lmq = true;
    config
}

fn restart(store: &MessageStore) -> Arc<MessageStore> {
    store.shutdown();
    open(store.config().clone())
}

fn flip_bit(path: &Path, position: u64) {
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .open(path)
        .unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, position).unwrap();
    file.write_all_at(&[byte[0] ^ 1], position).unwrap();
}

fn send(store: &MessageStore, message: TestMessage<'_>) {
    append(store, "t", 0, &[message]).unwrap();
    store.drive_blocking();
}

/// Returns a stopped store with 300 messages. The messages at the offsets 0, 100 and 200 have the
/// tag `A`.
fn tagged_store(root: &Path) -> Arc<MessageStore> {
    let store = open(config(root));
    for offset in 0..300 {
        let tag = if offset % 100 == 0 { "A" } else { "B" };
        let message = TestMessage {
            tag,
            tags: tag.as_bytes()[0].into(),
            ..Default::default()
        };
        send(&store, message);
        if offset % 7 == 0 {
            store.step(StoreBackgroundTaskKind::Dispatch);
        }
    }
    store.shutdown();
    store
}

fn count_with_tag_a(store: &MessageStore, end_offset: i64) -> u32 {
    let mut count = 0;
    let mut offset = 0;
    while offset < end_offset {
        let request = GetMessageRequest {
            filter: MessageFilter::Tags(&[b'A' as i64]),
            ..request("t", 0, offset, 32)
        };
        let (result, ..) = get(store, &request);
        assert!(result.next_begin_offset > offset, "{result:?}");
        count += result.message_count;
        offset = result.next_begin_offset;
    }
    count
}

#[test]
fn a_corrupted_tag_hash_is_rebuilt_with_or_without_a_checksum() {
    for has_checksums in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let store = restart(&tagged_store(dir.path()));
        if !has_checksums {
            fs::remove_dir_all(dir.path().join("queuechecksums")).unwrap();
        }
        assert_eq!(count_with_tag_a(&store, 300), 3);

        // A file has 50 entries, so offset 100 is the first entry of the third file.
        let file = format!("consumequeue/t/0/{:020}", 100 * 20);
        flip_bit(&dir.path().join(file), 19);
        assert_eq!(count_with_tag_a(&store, 300), 3);
        assert_eq!(store.corruption_report().rebuilt_queue_entry_count, 1);
    }
}

#[derive(Default)]
struct CountingDisk {
    read_count: AtomicUsize,
    is_full: AtomicBool,
    before_next_read: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

impl Disk for CountingDisk {
    fn read_at(&self, file: &File, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        let action = self.before_next_read.lock().take();
        if let Some(action) = action {
            action();
        }
        self.read_count.fetch_add(1, Ordering::Relaxed);
        RealDisk.read_at(file, buffer, at)
    }
    fn write_at(&self, file: &File, data: &[IoSlice<'_>], at: u64) -> io::Result<usize> {
        RealDisk.write_at(file, data, at)
    }
    fn sync_data(&self, file: &File) -> io::Result<()> {
        RealDisk.sync_data(file)
    }
    fn usage(&self, _: &Path) -> io::Result<DiskUsage> {
        let total_bytes = 1 << 30;
        let is_full = self.is_full.load(Ordering::Relaxed);
        Ok(DiskUsage {
            total_bytes,
            free_bytes: if is_full { 0 } else { total_bytes },
        })
    }
}

/// Reads the last of 120 messages by its tag, and runs `action` when the read has begun with the
/// first of the three queue files. Returns how many messages were read, and how many reads of files
/// followed the action.
fn read_last_message_during(action: fn(&MessageStore, &TestClock)) -> (u32, usize) {
    let dir = tempfile::tempdir().unwrap();
    let store = open(config(dir.path()));
    for _ in 0..120 {
        let message = TestMessage {
            body: &[0; 800],
            tag: "A",
            tags: b'A'.into(),
            ..Default::default()
        };
        send(&store, message);
    }
    store.shutdown();

    let disk = Arc::new(CountingDisk::default());
    let clock = TestClock::at(TIME_MS);
    let store = try_open(config(dir.path()), clock.clone(), disk.clone()).unwrap();
    assert_eq!(store.max_offset("t", 0), 120);
    let action_store = store.clone();
    let action_disk = disk.clone();
    *disk.before_next_read.lock() = Some(Box::new(move || {
        action(&action_store, &clock);
        action_disk.read_count.store(0, Ordering::Relaxed);
    }));

    let request = GetMessageRequest {
        filter: MessageFilter::Tags(&[b'A' as i64]),
        ..request("t", 0, 119, 32)
    };
    let (result, ..) = get(&store, &request);
    let read_count = disk.read_count.load(Ordering::Relaxed);
    (result.message_count, read_count)
}

#[test]
fn a_filtered_read_skips_nothing_if_the_start_of_its_block_expires_meanwhile() {
    let (message_count, _) = read_last_message_during(|store, clock| {
        clock.set(i64::MAX / 4);
        store.delete_expired_now();
        store.step(StoreBackgroundTaskKind::Clean);
        assert!(store.min_offset("t", 0) >= 100);
    });
    assert_eq!(message_count, 1);
}

#[test]
fn a_read_does_not_rebuild_a_queue_that_is_deleted_meanwhile() {
    let counts = read_last_message_during(|store, _| store.delete_topic("t").unwrap());
    assert_eq!(counts, (0, 1));
}

#[test]
fn a_filtered_read_compares_only_entries_without_a_checksum_with_the_log_and_only_once() {
    let dir = tempfile::tempdir().unwrap();
    tagged_store(dir.path());
    let disk = Arc::new(CountingDisk::default());
    let store = try_open(config(dir.path()), TestClock::at(TIME_MS), disk.clone()).unwrap();
    assert_eq!(store.max_offset("t", 0), 300);
    let count_reads = || {
        disk.read_count.store(0, Ordering::Relaxed);
        assert_eq!(count_with_tag_a(&store, 300), 3);
        disk.read_count.load(Ordering::Relaxed)
    };

    // Only the last 44 entries have no checksum. A comparison takes two reads.
    let first_count = count_reads();
    assert!(
        (2 * 44..2 * 44 + 20).contains(&first_count),
        "{first_count}"
    );
    assert!(count_reads() < 20);
}

#[test]
fn a_queue_file_that_is_truncated_while_it_is_in_use_is_rebuilt() {
    let dir = tempfile::tempdir().unwrap();
    let store = restart(&tagged_store(dir.path()));
    assert_eq!(bodies(&store, "t", 0, 0).len(), 300);

    fs::write(dir.path().join("consumequeue/t/0").join(FIRST_FILE), []).unwrap();
    assert_eq!(bodies(&store, "t", 0, 0).len(), 300);
}

#[test]
fn a_due_time_survives_new_delay_levels_and_is_rebuilt_if_it_is_corrupted() {
    let dir = tempfile::tempdir().unwrap();
    let open_with_delay = |delay_ms| {
        let mut config = config(dir.path());
        config.delay_levels_ms = vec![delay_ms];
        open_at(config, TestClock::at(TIME_MS))
    };
    let due_times = |store: &MessageStore| {
        let entries = store.verified_queue_entries(SCHEDULE_TOPIC, 0, 0, 10);
        Vec::from_iter(entries.unwrap().iter().map(|entry| entry.2 - TIME_MS))
    };

    for delay_ms in [5_000, 1_000] {
        let store = open_with_delay(delay_ms);
        let message = PutMessage {
            queue: &store.queue(SCHEDULE_TOPIC, 0).unwrap(),
            flag: 0,
            sys_flag: 0,
            born_timestamp: 1,
            born_host: host(),
            store_host: host(),
            reconsume_times: 0,
            body: b"",
            // The broker accepts spaces around a delay level.
            properties: b"DELAY\x01 1\x02",
            tags_code: TagsCode::DelayMs(delay_ms),
            unique_key: "",
            keys: "",
        };
        store.append(&[message]).unwrap();
        store.drive_blocking();
        store.shutdown();
    }
    let store = open_with_delay(1_000);
    assert_eq!(due_times(&store), [5_000, 1_000]);

    let queue_dir = dir.path().join("consumequeue").join(SCHEDULE_TOPIC);
    flip_bit(&queue_dir.join("0").join(FIRST_FILE), 20 + 14);
    assert_eq!(due_times(&store)[1], 1_000);
}

fn send_to_light_queue(store: &MessageStore, queue: &str) {
    let message = TestMessage {
        body: &[0; 4000],
        lite_queue: Some(queue),
        ..Default::default()
    };
    send(store, message);
}

#[test]
fn light_queues_are_rebuilt_during_appends_and_keep_what_the_log_does_not_show() {
    const BUSY: &str = "%LMQ%busy";
    const DELETED: &str = "%LMQ%deleted";
    const EXPIRED: &str = "%LMQ%expired";

    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path());
    config.segment_size = 1 << 20;
    let store = open(config);
    (0..500).for_each(|_| send_to_light_queue(&store, BUSY));
    send_to_light_queue(&store, DELETED);
    store.delete_light_queues(DELETED, u64::MAX).unwrap();
    store.set_light_queue_end(EXPIRED, 7).unwrap();

    let store = restart(&store);
    flip_bit(&dir.path().join("lightqueues").join(FIRST_FILE), 200);
    std::thread::scope(|scope| {
        scope.spawn(|| (0..500).for_each(|_| send_to_light_queue(&store, BUSY)));
        assert!(positions(&store, BUSY, 0).len() >= 500);
    });
    assert_eq!(store.corruption_report().rebuilt_index_count, 1);

    let check = |store: &MessageStore| {
        assert_eq!(positions(store, BUSY, 0).len(), 1000);
        assert_eq!(store.light_queue(DELETED), None);
        assert_eq!(store.offset_range(EXPIRED, 0).unwrap(), (7, 7));
    };
    check(&store);
    let restarted = restart(&store);
    check(&restarted);
    assert_eq!(restarted.corruption_report().rebuilt_index_count, 0);
}

#[test]
fn light_queues_that_retention_finds_corrupted_are_rebuilt_later_when_the_disk_has_space() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path());
    config.disk_space_warning_level_ratio = 90;
    let clock = TestClock::at(TIME_MS);
    let disk = Arc::new(CountingDisk::default());
    let start = || try_open(config.clone(), clock.clone(), disk.clone()).unwrap();
    let first_store = start();
    (0..20).for_each(|_| send_to_light_queue(&first_store, "%LMQ%q"));
    first_store.shutdown();

    let store = start();
    flip_bit(&dir.path().join("lightqueues").join(FIRST_FILE), 100);
    clock.set(i64::MAX / 4);
    store.delete_expired_now();
    store.step(StoreBackgroundTaskKind::Clean);
    assert_eq!(store.corruption_report().rebuilt_index_count, 0);

    for (is_full, rebuilt_count) in [(true, 0), (false, 1)] {
        disk.is_full.store(is_full, Ordering::Relaxed);
        store.step(StoreBackgroundTaskKind::Rebuild);
        assert_eq!(store.corruption_report().rebuilt_index_count, rebuilt_count);
        clock.set(i64::MAX / 4 + 1_000);
    }

    let (min_offset, max_offset) = store.offset_range("t", 0).unwrap();
    assert!(min_offset > 0);
    let light_offsets = store.offset_range("%LMQ%q", 0).unwrap();
    assert_eq!(light_offsets, (min_offset, max_offset));
}

#[test]
fn the_scrubber_rebuilds_a_key_index_with_a_wrong_time_during_appends() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path());
    config.segment_size = 1 << 20;
    let store = open(config);
    let send_keys = |numbers: std::ops::Range<usize>| {
        for number in numbers {
            let message = TestMessage {
                body: &[0; 4000],
                key: &format!("key{number}"),
                ..Default::default()
            };
            send(&store, message);
        }
    };
    let flush_and_scrub = || {
        store.request_flush();
        store.step(StoreBackgroundTaskKind::Flush);
        scrub(&store);
        store.corruption_report().rebuilt_index_count
    };
    send_keys(0..500);
    assert_eq!(flush_and_scrub(), 0);

    // Flip a bit in the time of the fifth entry, which follows the header and 100 hash slots.
    let files = fs::read_dir(dir.path().join("index")).unwrap();
    let oldest_file = files.map(|entry| entry.unwrap().path()).min().unwrap();
    flip_bit(&oldest_file, 40 + 100 * 4 + 5 * 20 + 13);
    std::thread::scope(|scope| {
        scope.spawn(|| send_keys(500..1000));
        assert_eq!(flush_and_scrub(), 1);
    });
    assert_eq!(flush_and_scrub(), 1);

    let restarted = restart(&store);
    for number in 0..1000 {
        let result = restarted.query("t", &format!("key{number}"), 32, TIME_MS, TIME_MS);
        assert_eq!(result.unwrap().records.len(), 1, "key{number}");
    }
}

fn send_keyed(store: &MessageStore, topic: &str, number: usize, light_queue: Option<&str>) -> u64 {
    let message = TestMessage {
        key: &format!("key{}", number % 40),
        lite_queue: light_queue,
        ..Default::default()
    };
    let appended = append(store, topic, 0, &[message]).unwrap();
    store.drive_blocking();
    appended.phy_offset
}

/// Returns how many messages have this key, or `None` if the query fails.
fn count_with_key(store: &MessageStore, topic: &str, number: usize) -> Option<usize> {
    let result = store.query(topic, &format!("key{number}"), 32, 0, i64::MAX);
    result.ok().map(|result| result.records.len())
}

#[test]
fn a_query_is_complete_or_fails_until_a_zeroed_key_index_is_rebuilt() {
    const SECTOR_BYTES: u64 = 512;

    #[derive(Clone, Copy, Debug, PartialEq)]
    enum Next {
        Query,
        Restart,
        NewKeys,
        Truncation,
    }

    let steps = [Next::Query, Next::Restart, Next::NewKeys, Next::Truncation];
    for (sector, next) in (0..7).flat_map(|sector| steps.map(|next| (sector, next))) {
        // The header and the hash slots fill the first two sectors, and the entries the rest.
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(dir.path());
        config.max_hash_slot_num = 246;
        config.segment_size = 1 << 20;
        let mut store = open(config);
        for number in 0..120 {
            send_keyed(&store, "t", number, None);
        }
        let last_position = send_keyed(&store, "other", 0, None);
        store = restart(&store);

        let mut files = fs::read_dir(dir.path().join("index")).unwrap();
        let path = files.next().unwrap().unwrap().path();
        let file = OpenOptions::new().write(true).open(path).unwrap();
        file.write_all_at(&[0; SECTOR_BYTES as usize], sector * SECTOR_BYTES)
            .unwrap();
        match next {
            Next::Query => {}
            Next::Restart => store = restart(&store),
            Next::NewKeys => (0..40).for_each(|number| _ = send_keyed(&store, "t", number, None)),
            Next::Truncation => store.truncate_to(last_position).unwrap(),
        }

        let expected = Some(if next == Next::NewKeys { 4 } else { 3 });
        let counts = |store: &MessageStore| {
            Vec::from_iter((0..40).map(|number| count_with_key(store, "t", number)))
        };
        for _ in 0..2 {
            let is_allowed = |count: &Option<usize>| count.is_none() || *count == expected;
            assert!(counts(&store).iter().all(is_allowed), "{sector} {next:?}");
            store = restart(&store);
        }
        store.step(StoreBackgroundTaskKind::Rebuild);
        assert_eq!(counts(&store), [expected; 40], "{sector} {next:?}");
        assert_eq!(counts(&restart(&store)), [expected; 40]);
    }
}

const LIGHT_QUEUE: &str = "%LMQ%$single$queue";

/// A store whose recovery has skipped the only message of the topic `single` and of [`LIGHT_QUEUE`].
struct SkippedMessage {
    store: Arc<MessageStore>,
    intact_store: Arc<MessageStore>,
    position: u64,
    _directories: [tempfile::TempDir; 2],
}

impl SkippedMessage {
    fn new() -> Self {
        let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let mut position = 0;
        let [store, intact_store] = directories.each_ref().map(|dir| {
            let store = open(config(dir.path()));
            send_keyed(&store, "t", 0, None);
            store.step(StoreBackgroundTaskKind::Flush);
            store.step(StoreBackgroundTaskKind::SyncQueues);
            position = send_keyed(&store, "single", 1, Some(LIGHT_QUEUE));
            send_keyed(&store, "t", 2, None);
            store.step(StoreBackgroundTaskKind::Flush);
            store
        });

        crash(store);
        let root = directories[0].path();
        flip_bit(&root.join("commitlog").join(FIRST_FILE), position + 20);
        Self {
            store: open(config(root)),
            intact_store,
            position,
            _directories: directories,
        }
    }

    fn repair(&self) {
        self.store.on_corruption(Box::new(|| {}));
        let plan = next_plan(&self.store).unwrap();
        let copy = copy_for(&plan, &self.intact_store);
        self.store.repair(&plan, &copy).unwrap();
    }

    /// Checks that the message is back, also after a restart.
    fn check_has_returned(&mut self) {
        self.store.step(StoreBackgroundTaskKind::Rebuild);
        for _ in 0..2 {
            for topic in ["single", LIGHT_QUEUE] {
                assert_eq!(positions(&self.store, topic, 0)[0], self.position);
                let end_offset = self.store.max_offset(topic, 0);
                assert_eq!(self.store.cached_end_offset(topic, 0), Some(end_offset));
            }
            assert_eq!(count_with_key(&self.store, "single", 1), Some(1));
            assert!(!self.store.config().root.join("skipped").exists());
            self.store = restart(&self.store);
        }
    }
}

#[test]
fn a_skipped_message_returns_after_its_repair_despite_restarts() {
    for (restarts_before, restarts_after) in [(0, 0), (2, 0), (0, 2)] {
        let mut skipped = SkippedMessage::new();
        for _ in 0..restarts_before {
            skipped.store = restart(&skipped.store);
        }
        skipped.store.on_corruption(Box::new(|| {}));
        assert!(skipped.store.has_undispatched_corruption());
        assert_eq!(count_with_key(&skipped.store, "single", 1), None);

        skipped.repair();
        assert!(skipped.store.has_undispatched_corruption());
        for _ in 0..restarts_after {
            skipped.store = restart(&skipped.store);
        }
        skipped.check_has_returned();
    }
}

#[test]
fn a_skipped_message_returns_if_its_file_is_restored_while_the_store_is_stopped() {
    let mut skipped = SkippedMessage::new();
    let config = skipped.store.config().clone();
    skipped.store.shutdown();

    let log_file = Path::new("commitlog").join(FIRST_FILE);
    let intact_root = &skipped.intact_store.config().root;
    fs::copy(intact_root.join(&log_file), config.root.join(&log_file)).unwrap();
    skipped.store = open(config);
    skipped.check_has_returned();
}

#[test]
fn consumers_wait_for_a_skipped_message_before_the_start_of_its_queues() {
    let mut skipped = SkippedMessage::new();
    let position = skipped.intact_store.written_offset();
    send_keyed(&skipped.intact_store, "single", 3, Some(LIGHT_QUEUE));
    let mut bytes = Vec::new();
    let intact_store = &skipped.intact_store;
    intact_store
        .read_range(position, 1_000, &mut bytes)
        .unwrap();
    skipped.store.append_raw(position, &bytes).unwrap();
    skipped.store.drive_blocking();

    skipped.store.on_corruption(Box::new(|| {}));
    for topic in ["single", LIGHT_QUEUE] {
        assert_eq!(skipped.store.offset_range(topic, 0).unwrap(), (1, 2));
        let (result, ..) = get(&skipped.store, &request(topic, 0, 0, 32));
        assert_eq!(result.next_begin_offset, 0);
    }
    skipped.repair();
    skipped.check_has_returned();
}

#[test]
fn a_skipped_message_returns_to_queues_that_have_learned_their_end() {
    let mut skipped = SkippedMessage::new();
    for topic in ["single", LIGHT_QUEUE] {
        skipped.store.set_queue_end(topic, 0, u64::MAX, 1).unwrap();
    }
    skipped.repair();
    skipped.check_has_returned();
}

#[test]
fn a_skipped_message_does_not_return_to_a_deleted_topic() {
    for restarts in [false, true] {
        let mut skipped = SkippedMessage::new();
        skipped.store.delete_topic("single").unwrap();
        if restarts {
            skipped.store = restart(&skipped.store);
        }
        skipped.repair();
        skipped.store.step(StoreBackgroundTaskKind::Rebuild);

        assert!(!skipped.store.has_undispatched_corruption());
        for topic in ["single", LIGHT_QUEUE] {
            assert_eq!(skipped.store.max_offset(topic, 0), 0, "{restarts}");
        }
    }
}

#[test]
fn the_early_repair_covers_the_records_that_the_key_index_lacks_after_a_kill() {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut position = 0;
    let [store, intact_store] = directories.each_ref().map(|dir| {
        let store = open(config(dir.path()));
        send_keyed(&store, "t", 0, None);
        store.step(StoreBackgroundTaskKind::SyncQueues);
        position = send_keyed(&store, "t", 1, None);
        send_keyed(&store, "t", 2, None);
        store.step(StoreBackgroundTaskKind::Flush);
        store.step(StoreBackgroundTaskKind::Dispatch);
        store
    });
    let config = store.config().clone();
    crash(store);
    let log_file = config.root.join("commitlog").join(FIRST_FILE);
    flip_bit(&log_file, position + 20);

    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    assert_eq!(repair_stopped(&config, &disk, &intact_store), 1);
    assert_eq!(count_with_key(&open(config), "t", 1), Some(1));
}

//! Tests how a running store rebuilds queue entries and indexes from its log. `file_faults.rs`
//! applies every fault to a small store. These tests cover what it does not: large logs, concurrent
//! appends, retention, and that intact files are left alone.

use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use runtime::sync::Mutex;
use store::{
    Disk, GetMessageRequest, MessageFilter, MessageStore, PutMessage, RealDisk,
    StoreBackgroundTaskKind, StoreConfig, TagsCode,
};

use crate::common::*;
use crate::corruption::scrub;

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

/// Returns a stopped store with 300 messages. Those at the offsets 0, 100 and 200 have the tag `A`.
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
    let (action_store, action_disk) = (store.clone(), disk.clone());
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

fn count_messages(store: &MessageStore, topic: &str) -> u32 {
    let mut count = 0;
    let mut offset = store.min_offset(topic, 0);
    while offset < store.max_offset(topic, 0) {
        let (result, ..) = get(store, &request(topic, 0, offset, 32));
        assert!(result.next_begin_offset > offset, "{result:?}");
        count += result.message_count;
        offset = result.next_begin_offset;
    }
    count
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
        assert!(count_messages(&store, BUSY) >= 500);
    });
    assert_eq!(store.corruption_report().rebuilt_index_count, 1);

    let check = |store: &MessageStore| {
        assert_eq!(count_messages(store, BUSY), 1000);
        assert_eq!(store.light_queue(DELETED), None);
        assert_eq!(store.offset_range(EXPIRED, 0).unwrap(), (7, 7));
    };
    check(&store);
    let restarted = restart(&store);
    check(&restarted);
    assert_eq!(restarted.corruption_report().rebuilt_index_count, 0);
}

#[test]
fn retention_rebuilds_corrupted_light_queues() {
    let dir = tempfile::tempdir().unwrap();
    let clock = TestClock::at(TIME_MS);
    let store = open(config(dir.path()));
    (0..20).for_each(|_| send_to_light_queue(&store, "%LMQ%q"));
    store.shutdown();

    let store = open_at(config(dir.path()), clock.clone());
    flip_bit(&dir.path().join("lightqueues").join(FIRST_FILE), 100);
    clock.set(i64::MAX / 4);
    store.delete_expired_now();
    store.step(StoreBackgroundTaskKind::Clean);

    assert_eq!(store.corruption_report().rebuilt_index_count, 1);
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

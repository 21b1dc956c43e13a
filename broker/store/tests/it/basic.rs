use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use store::{
    BoundaryType, ConfirmMode, GetMessageStatus, MessageFilter, MessageStore, PropertyFilter,
    PutError,
};

use crate::common::*;

#[test]
fn messages_are_read_from_memory_and_from_disk_after_each_kind_of_restart() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(small(dir.path()));
    let wanted: Vec<Vec<u8>> = (0..300).map(|i| vec![i as u8; 100 + i]).collect();
    for (i, body) in wanted.iter().enumerate() {
        let appended = put(&store, "topic", 1, body);
        assert_eq!(appended.queue_offset, i as i64);
        store.check_invariants();
    }
    assert_eq!(bodies(&store, "topic", 1, 0), wanted);
    assert!(
        get(&store, &request("topic", 1, 0, 32)).2,
        "the newest messages are read from memory"
    );
    assert!(store.wait_flushed(store.written_offset(), TIMEOUT));
    store.shutdown();
    assert!(matches!(
        append(&store, "topic", 1, &[TestMessage::default()]),
        Err(PutError::NotWritable(_))
    ));
    drop(store);
    assert!(!dir.path().join("abort").exists());

    let store = open(small(dir.path()));
    assert_eq!(store.stats().recovery_scanned_record_count, 0);
    assert!(!get(&store, &request("topic", 1, 0, 32)).2);
    assert_eq!(bodies(&store, "topic", 1, 0), wanted);
    assert_eq!(put(&store, "topic", 1, b"next").queue_offset, 300);
    let end = store.written_offset();
    crash(store);

    let store = open(small(dir.path()));
    assert_eq!(
        (store.written_offset(), store.max_offset("topic", 1)),
        (end, 301)
    );
    assert_eq!(bodies(&store, "topic", 1, 300), [b"next"]);
}

#[test]
fn a_recreated_topic_is_new_to_consumers_of_the_deleted_one() {
    const BEGIN: i64 = 1_700_000_000_000;
    let dir = tempfile::tempdir().unwrap();
    let clock = TestClock::at(BEGIN);
    let store = open_at(small(dir.path()), Arc::clone(&clock));
    let first_new = |topic| {
        store
            .first_offset_since_promotion(&store.queue(topic, 0).unwrap())
            .unwrap()
    };
    put(&store, "other", 0, b"old");
    store.record_promotion();
    put(&store, "other", 0, b"new");
    clock.set(BEGIN + 60_000);
    store.delete_topic("none").unwrap();
    assert_eq!(first_new("other"), Some(1));

    clock.set(BEGIN + 3_600_000);
    put(&store, "t", 0, b"old");
    assert_eq!(first_new("t"), None);
    store.delete_topic("t").unwrap();
    put(&store, "t", 0, b"new");
    assert_eq!((first_new("t"), first_new("other")), (Some(0), Some(2)));
}

#[test]
fn a_second_store_on_the_same_directory_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let _store = open(small(dir.path()));
    assert!(matches!(
        MessageStore::open(small(dir.path()), TestClock::at(0)),
        Err(store::StoreError::Locked(_))
    ));
}

#[test]
fn a_second_store_on_the_same_log_is_refused() {
    let first_root = tempfile::tempdir().unwrap();
    let second_root = tempfile::tempdir().unwrap();
    let _store = open(small(first_root.path()));

    let log_dir = first_root.path().join("commitlog");
    let mut config = small(second_root.path());
    config.commit_log_path = Some(log_dir.clone());
    assert!(matches!(
        MessageStore::open(config, TestClock::at(0)),
        Err(store::StoreError::Locked(path)) if path == log_dir
    ));
}

#[test]
fn read_statuses_and_limits_match_upstream() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(small(dir.path()));
    let status = |topic: &str, offset| {
        let result = get(&store, &request(topic, 0, offset, 32)).0;
        (result.status, result.next_begin_offset)
    };
    assert_eq!(
        status("none", 5),
        (GetMessageStatus::NoMatchedLogicQueue, 0)
    );

    store.queue("t", 0).unwrap();
    assert_eq!(status("t", 5), (GetMessageStatus::NoMessageInQueue, 0));
    for i in 0..100u8 {
        let tags = i64::from(i % 4);
        append(
            &store,
            "t",
            0,
            &[TestMessage {
                body: &[i; 2000],
                tags,
                ..Default::default()
            }],
        )
        .unwrap();
        store.drive_blocking();
    }

    assert_eq!(status("t", 100), (GetMessageStatus::OffsetOverflowOne, 100));
    assert_eq!(
        status("t", 101),
        (GetMessageStatus::OffsetOverflowBadly, 100)
    );
    assert_eq!(status("t", -1), (GetMessageStatus::OffsetTooSmall, 0));

    let (result, bytes, _) = get(&store, &request("t", 0, 10, 100));
    assert_eq!(
        (
            result.status,
            result.message_count,
            result.next_begin_offset
        ),
        (GetMessageStatus::Found, 32, 42)
    );
    assert_eq!(bytes.len(), result.total_bytes);

    let mut one = request("t", 0, 10, 100);
    one.max_bytes = 1;
    assert_eq!(get(&store, &one).0.message_count, 1);
    one.max_bytes = 5000;
    assert_eq!(get(&store, &one).0.message_count, 2);

    let mut tagged = request("t", 0, 0, 10);
    tagged.filter = MessageFilter::Tags(&[2]);
    let (result, bytes, _) = get(&store, &tagged);
    assert_eq!((result.message_count, result.next_begin_offset), (10, 39));
    assert_eq!(body(records(&bytes)[1])[0], 6);

    tagged.filter = MessageFilter::Tags(&[9]);
    let result = get(&store, &tagged).0;
    assert_eq!(
        (result.status, result.next_begin_offset),
        (GetMessageStatus::NoMatchedMessage, 100)
    );
}

/// A filter that accepts every n-th message.
struct EveryNthFilter(usize, AtomicUsize);

impl PropertyFilter for EveryNthFilter {
    fn matches(&self, _: &[u8]) -> bool {
        self.1
            .fetch_add(1, Ordering::Relaxed)
            .is_multiple_of(self.0)
    }

    fn cost(&self) -> store::FilterCost {
        store::FilterCost::default()
    }
}

#[test]
fn a_selective_filter_scans_many_messages_in_one_blocking_read() {
    const COUNT: i64 = 3_000;
    let dir = tempfile::tempdir().unwrap();
    let store = open(small(dir.path()));
    for _ in 0..COUNT {
        put(&store, "t", 0, b"x");
    }
    let ask = |one_in: usize, offset: i64| {
        let filter = EveryNthFilter(one_in, AtomicUsize::new(0));
        let mut wanted = request("t", 0, offset, 32);
        wanted.filter = MessageFilter::Properties(&filter);
        let (result, _, is_quick) = get(&store, &wanted);
        (result.message_count, result.next_begin_offset, is_quick)
    };
    assert_eq!(ask(1, COUNT - 100), (32, COUNT - 68, true));
    assert_eq!(ask(1_000, 0), (3, COUNT, false));
}

#[test]
fn a_backlog_of_the_index_refuses_only_messages_with_many_keys() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = small(dir.path());
    config.max_index_num = 1 << 20;
    config.spawns_background_threads = false;
    let store = open(config);
    let send = |key_count: usize| {
        let key = &"k ".repeat(key_count);
        let message = TestMessage {
            key,
            ..Default::default()
        };
        let result = append(&store, "t", 0, &[message]);
        store.drive_blocking();
        result
    };

    let refusal = (0..200).find_map(|_| send(4_000).err());
    assert!(matches!(refusal, Some(PutError::Busy(_))), "{refusal:?}");
    send(17).unwrap_err();
    send(16).unwrap();

    store.step(store::StoreBackgroundTaskKind::Dispatch);
    send(4_000).unwrap();
}

#[test]
fn listeners_are_notified_only_after_records_are_readable() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = small(dir.path());

    // Disable the background threads, so that nothing is flushed during the test.
    config.spawns_background_threads = false;
    let store = open(config);
    let heard = Arc::new(Mutex::new(Vec::new()));
    let to = heard.clone();
    let weak = Arc::downgrade(&store);

    store.on_arrival(Box::new(move |batch| {
        for arrival in batch {
            let store = weak.upgrade().unwrap();
            assert!(store.record_at(arrival.phy_offset).unwrap().is_some());
            assert!(arrival.queue.max_offset() > arrival.queue_offset);
            to.lock().unwrap().push(arrival.queue_offset);
        }
    }));

    let to = heard.clone();
    store.on_watermark(Box::new(move |w| {
        if w.written > w.flushed {
            to.lock().unwrap().push(-1);
        }
    }));
    let messages = [TestMessage {
        body: b"a",
        ..Default::default()
    }; 2];
    append(&store, "t", 0, &messages).unwrap();

    append(
        &store,
        "t",
        0,
        &[TestMessage {
            sys_flag: 0x4,
            ..Default::default()
        }],
    )
    .unwrap();

    assert!(heard.lock().unwrap().is_empty());
    store.drive_blocking();
    assert_eq!(*heard.lock().unwrap(), [0, 1, -1]);
}

#[test]
fn external_confirm_offset_limits_visible_messages() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(small(dir.path()));
    put(&store, "t", 0, b"before");
    store.set_confirm(ConfirmMode::External);
    let first = put(&store, "t", 0, b"one");
    let second = put(&store, "t", 0, b"two");
    assert_eq!(store.written_offset(), second.end_phy_offset);
    assert_eq!(
        (store.confirm_offset(), store.max_offset("t", 0)),
        (first.phy_offset, 1)
    );

    store.advance_confirm(first.end_phy_offset);
    store.drive_blocking();
    assert_eq!(
        (store.confirm_offset(), store.max_offset("t", 0)),
        (first.end_phy_offset, 2)
    );

    store.advance_confirm(u64::MAX);
    store.drive_blocking();
    assert_eq!(
        (store.confirm_offset(), store.max_offset("t", 0)),
        (second.end_phy_offset, 3)
    );
    store.check_invariants();
}

#[test]
fn confirm_offset_inside_a_record_or_padding_rounds_down_to_a_record_boundary() {
    let dir = tempfile::tempdir().unwrap();
    let copy_dir = tempfile::tempdir().unwrap();
    let master = open(small(dir.path()));
    let slave = open(small(copy_dir.path()));
    master.require_leadership_for_appends();
    master.open_gate(1).unwrap();
    let body = vec![7; master.segment_size() as usize / 5];
    let records: Vec<_> = (0..6).map(|_| put(&master, "t", 0, &body)).collect();
    assert!(
        records[4].phy_offset > records[3].end_phy_offset,
        "no padding"
    );

    slave.require_leadership_for_appends();
    slave.start_dispatching_from_log().unwrap();
    slave.advance_confirm(u64::MAX);
    slave.drive_blocking();
    for (limit, border) in [
        (records[0].end_phy_offset - 1, 0),
        (records[1].end_phy_offset + 1, records[1].end_phy_offset),
        (records[3].end_phy_offset + 9, records[3].end_phy_offset),
        (records[4].end_phy_offset - 1, records[4].phy_offset),
    ] {
        master.advance_confirm(limit);
        master.drive_blocking();
        wait(|| master.confirm_offset() == border);
        while slave.appended_offset() < limit {
            let at = slave.appended_offset();
            let mut bytes = Vec::new();
            let size = (limit - at) as usize;
            master.read_range(at, size, &mut bytes).unwrap();
            slave.append_raw(at, &bytes).unwrap();
        }
        slave.drive_blocking();
        wait(|| slave.written_offset() == limit && slave.confirm_offset() == border);
        // The slave's log ends with a partial record. The next call waits for the writer, so it
        // would hang if the writer kept spinning on that record.
        slave.start_dispatching_from_log().unwrap();
        assert_eq!(slave.last_record_end().unwrap(), border);
    }

    master.close_gate();
    master.start_dispatching_from_log().unwrap();
    assert_eq!(master.last_record_end().unwrap(), records[5].end_phy_offset);
    master.advance_confirm(u64::MAX);
    master.drive_blocking();
    wait(|| master.max_offset("t", 0) == 6);
    slave.shutdown();
}

#[test]
fn records_are_found_by_key_and_by_time() {
    let dir = tempfile::tempdir().unwrap();
    let clock = TestClock::at(0);
    let store = MessageStore::open(small(dir.path()), clock.clone()).unwrap();
    for i in 0..500i64 {
        clock.set(10_000 + i * 10);
        let key = format!("k{} common", i % 100);
        append(
            &store,
            "t",
            0,
            &[TestMessage {
                body: b"x",
                key: &key,
                ..Default::default()
            }],
        )
        .unwrap();
    }

    store.drive_blocking();
    let offsets = |store: &MessageStore, key: &str, begin, end| -> Vec<i64> {
        store
            .query("t", key, 64, begin, end)
            .unwrap()
            .records
            .iter()
            .map(|r| i64_at(r, 20))
            .collect()
    };
    assert_eq!(offsets(&store, "k7", 0, i64::MAX), [407, 307, 207, 107, 7]);
    assert_eq!(offsets(&store, "k7", 12_000, 13_999), [307, 207]);
    assert_eq!(offsets(&store, "common", 0, i64::MAX).len(), 64);
    assert!(
        store
            .query("u", "k7", 64, 0, i64::MAX)
            .unwrap()
            .records
            .is_empty()
    );
    assert_eq!(
        store
            .offset_by_time("t", 0, 10_055, BoundaryType::Lower)
            .unwrap(),
        6
    );
    assert_eq!(
        store
            .offset_by_time("t", 0, 10_055, BoundaryType::Upper)
            .unwrap(),
        5
    );
    assert_eq!(
        store
            .offset_by_time("t", 0, 10_050, BoundaryType::Lower)
            .unwrap(),
        5
    );
    assert_eq!(
        store
            .offset_by_time("t", 0, 99_999, BoundaryType::Lower)
            .unwrap(),
        500
    );
    assert_eq!(
        store
            .offset_by_time("t", 0, 99_999, BoundaryType::Upper)
            .unwrap(),
        499
    );
    assert_eq!(
        store
            .offset_by_time("t", 0, 0, BoundaryType::Lower)
            .unwrap(),
        0
    );
    assert_eq!(
        store
            .offset_by_time("t", 9, 0, BoundaryType::Lower)
            .unwrap(),
        0
    );
    assert_eq!(
        (
            store.earliest_store_time("t", 0).unwrap(),
            store.earliest_message_time().unwrap()
        ),
        (10_000, 10_000)
    );

    crash(store);
    let store = open_at(small(dir.path()), clock);
    assert_eq!(offsets(&store, "k7", 0, i64::MAX), [407, 307, 207, 107, 7]);
}

/// After a kill, upstream deletes any index file whose end time is later than the index time in the
/// checkpoint. So the checkpoint must also cover an index file that is not full yet.
#[test]
fn the_checkpoint_covers_the_index_also_before_its_file_is_full() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(small(dir.path()));
    let message = TestMessage {
        key: "k",
        ..TestMessage::default()
    };
    append(&store, "t", 0, &[message]).unwrap();
    store.drive_blocking();
    let time = |path: &Path, at: usize| {
        let bytes = fs::read(path).unwrap_or_default();
        bytes
            .get(at..at + 8)
            .map(|bytes| bytes.try_into().unwrap())
            .map_or(0, i64::from_be_bytes)
    };

    wait(|| {
        let mut files = fs::read_dir(dir.path().join("index")).into_iter().flatten();
        let end = files
            .next()
            .map_or(0, |file| time(&file.unwrap().path(), 8));
        end > 0 && time(&dir.path().join("checkpoint"), 16) >= end
    });
}

#[test]
fn lookup_by_position_reads_no_more_than_the_longest_record() {
    const MIB: usize = 1 << 20;
    let dir = tempfile::tempdir().unwrap();
    let mut config = small(dir.path());
    config.segment_size = 32 << 20;
    config.tail_cache_bytes = 32 * MIB;
    config.max_message_size = MIB;
    let store = open(config);

    // A body can contain anything, such as the first bytes of a record that is impossibly long.
    let first = put(&store, "topic", 0, b"first").phy_offset;
    let mut body = store.record_at(first).unwrap().unwrap()[..8].to_vec();
    body[..4].copy_from_slice(&(17_i32 << 20).to_be_bytes());
    let carrier = put(&store, "topic", 0, &body).phy_offset;
    for _ in 0..18 {
        put(&store, "topic", 0, &vec![0; MIB]);
    }

    let record = store.record_at(carrier).unwrap().unwrap();
    let body_start = record
        .windows(body.len())
        .position(|bytes| bytes == body)
        .unwrap();
    let position = carrier + body_start as u64;
    let allocations = allocation_counter::measure(|| {
        assert!(store.record_at(position).unwrap().is_none());
        assert!(store.record_in_memory(position).is_none());
    });
    assert!(allocations.bytes_max < MIB as u64, "{allocations:?}");
}

#[test]
fn a_bodyless_record_has_everything_but_the_body() {
    const BODY_AT: usize = 88;
    let dir = tempfile::tempdir().unwrap();
    let store = open(small(dir.path()));
    let position = put(&store, "topic", 0, b"body").phy_offset;
    let unlisted = put(&store, "deleted", 0, b"body").phy_offset;
    store.delete_topic("deleted").unwrap();

    let mut expected = store.record_at(position).unwrap().unwrap().to_vec();
    let body: Vec<u8> = expected.drain(BODY_AT..BODY_AT + 4).collect();
    assert_eq!(body, b"body");
    let size = expected.len() as u32;
    expected[..4].copy_from_slice(&size.to_be_bytes());
    expected[BODY_AT - 4..BODY_AT].fill(0);

    for (position, expected) in [
        (position, Some(expected)),
        (position + 1, None),
        (unlisted, None),
        (u64::MAX, None),
    ] {
        assert_eq!(store.bodyless_record_at(position).unwrap(), expected);
        assert_eq!(store.bodyless_record_in_memory(position), expected);
    }
}

#[test]
fn lookup_by_position_finds_only_records_listed_in_their_queue() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(small(dir.path()));
    let [kept, unlisted] = ["kept", "deleted"].map(|topic| put(&store, topic, 0, b"a").phy_offset);
    store.delete_topic("deleted").unwrap();
    for _ in 0..2 {
        assert!(store.record_at(kept).unwrap().is_some() && store.record_in_memory(kept).is_some());
        assert!(store.record_at_known_position(unlisted).unwrap().is_some());
        assert!(
            store.record_at(unlisted).unwrap().is_none()
                && store.record_in_memory(unlisted).is_none()
        );
        // Recreate the topic for the second round. The queue offset of the `unlisted` record then
        // belongs to the new record.
        put(&store, "deleted", 0, b"b");
    }
}

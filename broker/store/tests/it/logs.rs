//! Tests of retention, and of the store functions that replication and Raft use (raw bytes, ranges,
//! truncation).

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use store::{Clock, GetMessageStatus, MessageStore, PutError, SystemClock};

use crate::common::*;

fn copy(from: &MessageStore, to: &MessageStore, chunk: usize) {
    while to.appended_offset() < from.written_offset() {
        let mut bytes = Vec::new();
        let position = to.appended_offset();
        let n = from.read_range(position, chunk, &mut bytes).unwrap();
        assert_eq!(n, bytes.len());
        to.append_raw(position, &bytes).unwrap();
        to.drive_blocking();
        to.check_invariants();
    }
}

#[test]
fn a_log_replicated_in_chunks_of_any_size_is_identical_and_can_take_over() {
    for chunk in [1, 7, 1_000, 32 << 10] {
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let master = open(small(dirs[0].path()));
        let slave = open(small(dirs[1].path()));
        let n = if chunk == 1 { 8 } else { 60 };
        for i in 0..n {
            let body = vec![i as u8 + 1; 50 + 31 * i];
            append(
                &master,
                "t",
                i as i32 % 2,
                &[TestMessage {
                    body: &body,
                    key: &format!("k{i}"),
                    ..Default::default()
                }],
            )
            .unwrap();
            master.drive_blocking();
        }

        copy(&master, &slave, chunk);
        assert_eq!(slave.confirm_offset(), master.written_offset());
        for queue_id in 0..2 {
            assert_eq!(
                bodies(&slave, "t", queue_id, 0),
                bodies(&master, "t", queue_id, 0)
            );
        }

        assert_eq!(
            slave.query("t", "k3", 9, 0, i64::MAX).unwrap().records,
            master.query("t", "k3", 9, 0, i64::MAX).unwrap().records
        );
        // Compare only the files that have content. Master and slave create their next empty file
        // in the background, so one of them may not have it yet.
        for start in (0..master.written_offset()).step_by(16 << 10) {
            let read = |dir: &tempfile::TempDir| {
                fs::read(dir.path().join(format!("commitlog/{start:020}"))).unwrap()
            };
            assert_eq!(read(&dirs[1]), read(&dirs[0]));
        }

        assert!(matches!(
            slave.append_raw(0, b"x"),
            Err(PutError::WrongPosition { .. })
        ));
        assert_eq!(put(&slave, "t", 1, b"own").queue_offset, n as i64 / 2);

        crash(slave);
        let slave = open(small(dirs[1].path()));
        assert_eq!(bodies(&slave, "t", 1, n as i64 / 2), [b"own"]);
    }
}

#[test]
fn a_partly_received_record_is_invisible_and_can_be_truncated() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let master = open(small(dirs[0].path()));
    let slave = open(small(dirs[1].path()));
    put(&master, "t", 0, b"whole");
    let half = put(&master, "t", 0, b"half");
    let mut bytes = Vec::new();
    master
        .read_range(0, half.end_phy_offset as usize - 3, &mut bytes)
        .unwrap();
    slave.append_raw(0, &bytes).unwrap();
    slave.drive_blocking();

    assert_eq!(
        (slave.written_offset(), slave.confirm_offset()),
        (half.end_phy_offset - 3, half.phy_offset)
    );
    assert_eq!(slave.max_offset("t", 0), 1);

    slave.truncate_to(half.phy_offset).unwrap();
    assert_eq!(put(&slave, "t", 0, b"mine").queue_offset, 1);
    assert_eq!(bodies(&slave, "t", 0, 0), [&b"whole"[..], b"mine"]);
}

#[test]
fn an_empty_store_can_begin_at_any_segment() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let master = open(small(dirs[0].path()));
    for i in 0..40u8 {
        put(&master, "t", 0, &[i; 1000]);
    }
    let slave = open(small(dirs[1].path()));
    slave.start_at(16 << 10).unwrap();
    copy(&master, &slave, 5_000);
    let first = slave.min_offset("t", 0);
    assert!(first > 0);
    assert_eq!(
        bodies(&slave, "t", 0, first),
        bodies(&master, "t", 0, first)
    );
    assert_eq!(
        get(&slave, &request("t", 0, 0, 1)).0.status,
        GetMessageStatus::OffsetTooSmall
    );

    crash(slave);
    let slave = open(small(dirs[1].path()));
    assert_eq!(
        (slave.min_phy_offset(), slave.min_offset("t", 0)),
        (16 << 10, first)
    );
    assert_eq!(
        bodies(&slave, "t", 0, first),
        bodies(&master, "t", 0, first)
    );
}

#[test]
fn an_emptied_replica_can_start_at_another_position_without_reopening() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let master = open(small(dirs[0].path()));
    for i in 0..40u8 {
        put(&master, "t", 0, &[i; 1000]);
    }
    let slave = open(small(dirs[1].path()));
    copy(&master, &slave, 5_000);
    slave.truncate_to(0).unwrap();
    slave.start_at(16 << 10).unwrap();
    copy(&master, &slave, 5_000);
    assert_eq!(slave.poisoned(), None);
    assert_eq!(slave.confirm_offset(), master.confirm_offset());
    let first = slave.min_offset("t", 0);
    assert_eq!(
        bodies(&slave, "t", 0, first),
        bodies(&master, "t", 0, first)
    );
}

#[test]
fn expired_segments_are_deleted_and_minimum_offsets_rise() {
    let dir = tempfile::tempdir().unwrap();
    let clock = TestClock::at(1_700_000_000_000);
    let mut config = small(dir.path());
    config.file_reserved_hours = 1;
    let store = open_at(config.clone(), clock.clone());
    for i in 0..200u8 {
        append(
            &store,
            "t",
            0,
            &[TestMessage {
                body: &[i; 1000],
                key: &format!("k{i}"),
                ..Default::default()
            }],
        )
        .unwrap();
        store.drive_blocking();
    }

    put(&store, "idle", 0, b"last");
    assert!(store.wait_flushed(store.written_offset(), TIMEOUT));
    let last = store.written_offset();
    clock.set(i64::MAX / 2);
    wait(|| {
        store.delete_expired_now();
        store.min_phy_offset() >= last - last % (16 << 10)
    });
    wait(|| store.min_offset("t", 0) > 180);
    let min = store.min_offset("t", 0);
    assert_eq!(bodies(&store, "t", 0, min)[0][0], min as u8);

    let (result, ..) = get(&store, &request("t", 0, 0, 1));
    assert_eq!(
        (result.status, result.next_begin_offset),
        (GetMessageStatus::OffsetTooSmall, min)
    );
    assert!(
        store
            .query("t", "k3", 9, 0, i64::MAX)
            .unwrap()
            .records
            .is_empty()
    );
    assert!(store.record_at(0).unwrap().is_none());

    wait(|| {
        fs::read_dir(dir.path().join("consumequeue/t/0"))
            .unwrap()
            .count()
            <= 2
    });
    assert_eq!(put(&store, "t", 0, b"next").queue_offset, 200);

    crash(store);
    let store = open_at(config, clock);
    assert_eq!(
        (store.min_offset("t", 0), store.max_offset("t", 0)),
        (min, 201)
    );
    assert_eq!(store.max_offset("idle", 0), 1);
}

#[test]
fn a_deleted_topic_restarts_at_offset_zero() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(small(dir.path()));
    for _ in 0..70 {
        put(&store, "t", 0, b"old");
    }
    put(&store, "other", 0, b"stays");
    store.delete_topic("t").unwrap();
    assert_eq!(store.max_offset("t", 0), 0);
    assert!(store.queues().keys().eq(["other"]));
    assert_eq!(put(&store, "t", 0, b"new").queue_offset, 0);

    store.shutdown();
    drop(store);
    let store = open(small(dir.path()));
    assert_eq!(bodies(&store, "t", 0, 0), [b"new"]);
    crash(store);

    // Rebuild the queues from the log, which still contains the records of the deleted topic. The
    // queue offsets must stay the same.
    fs::remove_dir_all(dir.path().join("consumequeue")).unwrap();
    let store = open(small(dir.path()));
    assert_eq!(bodies(&store, "t", 0, 0), [b"new"]);
    assert_eq!(store.topics_except(|topic| topic == "other"), ["t"]);
    store.delete_topic("t").unwrap();
}

#[test]
fn many_queues_open_at_once_and_lazily() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = small(dir.path());
    config.segment_size = 8 << 20;
    let store = open(config.clone());
    for queue_id in 0..2_000 {
        append(
            &store,
            &format!("t{}", queue_id / 100),
            queue_id % 100,
            &[TestMessage {
                body: b"x",
                ..Default::default()
            }],
        )
        .unwrap();
    }

    store.drive_blocking();
    store.shutdown();
    drop(store);
    let store = open(config);
    assert_eq!(store.stats().consume_queue_count, 2_000);
    for queue_id in 0..2_000 {
        assert_eq!(
            store.max_offset(&format!("t{}", queue_id / 100), queue_id % 100),
            1
        );
    }
}

#[test]
fn a_damaged_queue_is_rebuilt_from_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(small(dir.path()));
    for i in 0..130u8 {
        put(&store, "t", i32::from(i % 2), &[i; 200]);
    }
    let wanted = [bodies(&store, "t", 0, 0), bodies(&store, "t", 1, 0)];
    store.shutdown();
    drop(store);
    let files = dir.path().join("consumequeue/t");

    let damages: [&dyn Fn(); 8] = [
        // Shorten a queue file to a length that is still a multiple of the unit size. The store
        // must not take that length for the queue's file size.
        &|| {
            for queue in ["0", "1"] {
                let file = fs::OpenOptions::new()
                    .write(true)
                    .open(files.join(queue).join("00000000000000000000"))
                    .unwrap();
                file.set_len(40).unwrap();
            }
        },
        // Remove the first of the queue's two files. The queue then looks as if it started at the
        // second file.
        &|| fs::remove_file(files.join("0/00000000000000000000")).unwrap(),
        &|| {
            fs::remove_file(files.join("0/00000000000000000000")).unwrap();
            fs::write(files.join("0/00000000000000001000"), [0; 1000]).unwrap();
        },
        &|| fs::write(files.join("1/00000000000000000000"), b"").unwrap(),
        &|| fs::remove_file(files.join("0/00000000000000001000")).unwrap(),
        &|| fs::remove_dir_all(files.join("1")).unwrap(),
        &|| fs::write(files.join("0/00000000000000001000"), [0x11; 1000]).unwrap(),
        &|| fs::write(files.join("0/00000000000000001000"), [0; 30]).unwrap(),
    ];

    for damage in damages {
        damage();
        let store = open(small(dir.path()));
        for queue_id in 0..2 {
            let first = store.min_offset("t", queue_id);
            assert_eq!((first, store.max_offset("t", queue_id)), (0, 65));
            assert!(bodies(&store, "t", queue_id, 0) == wanted[queue_id as usize]);
        }
        store.shutdown();
        drop(store);
    }
}

/// The rebuild must also work without the table of queues, because a store that a Java broker has
/// written has no such table.
#[test]
fn the_lost_first_files_of_a_long_queue_are_rebuilt_from_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(small(dir.path()));
    for i in 0..230u8 {
        put(&store, "t", 0, &[i; 100]);
        put(&store, "short", 0, b"x");
    }
    let wanted = bodies(&store, "t", 0, 0);

    store.shutdown();
    drop(store);
    let file = |base: u32| dir.path().join(format!("consumequeue/t/0/{base:020}"));
    for (lost, with_table) in [
        (&[0, 1_000][..], true),
        (&[0], false),
        (&[1_000], true),
        (&[0, 2_000], false),
    ] {
        for base in lost {
            fs::remove_file(file(*base)).unwrap();
        }
        if !with_table {
            fs::remove_file(dir.path().join("queues")).unwrap();
            fs::remove_file(dir.path().join("offsets")).unwrap();
        }
        for _ in 0..2 {
            let store = open(small(dir.path()));
            assert_eq!(
                (store.min_offset("t", 0), store.max_offset("t", 0)),
                (0, 230)
            );
            assert!(bodies(&store, "t", 0, 0) == wanted);
            store.shutdown();
            drop(store);
        }
    }
}

#[test]
fn lost_and_damaged_index_files_are_rebuilt() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(small(dir.path()));
    for i in 0..700 {
        let key = format!("k{i}");
        let message = TestMessage {
            body: b"x",
            key: &key,
            ..Default::default()
        };
        append(&store, "t", 0, &[message]).unwrap();
    }

    store.drive_blocking();
    store.shutdown();
    drop(store);
    let index = dir.path().join("index");
    let nth = |n: usize| {
        let mut files: Vec<_> = fs::read_dir(&index)
            .unwrap()
            .map(|f| f.unwrap().path())
            .collect();
        files.sort();
        files.swap_remove(n)
    };

    let damages: [&dyn Fn(); 6] = [
        &|| fs::remove_file(nth(0)).unwrap(),
        &|| fs::remove_file(nth(2)).unwrap(),
        &|| fs::remove_file(nth(3)).unwrap(),
        &|| fs::write(nth(1), b"short").unwrap(),
        &|| {
            let length = fs::metadata(nth(1)).unwrap().len();
            fs::write(nth(1), vec![0xff; length as usize]).unwrap();
        },
        &|| fs::remove_dir_all(&index).unwrap(),
    ];

    for (n, damage) in damages.iter().enumerate() {
        damage();
        for _ in 0..2 {
            let store = open(small(dir.path()));
            for i in 0..700 {
                let found = store
                    .query("t", &format!("k{i}"), 9, 0, i64::MAX)
                    .unwrap()
                    .records;
                assert_eq!(found.len(), 1, "k{i} after damage {n}");
            }
            store.shutdown();
            drop(store);
        }
        assert_eq!(fs::read_dir(&index).unwrap().count(), 4, "damage {n}");
    }
}

/// Queries, writes and deletions of index files must not block each other.
#[test]
fn index_files_are_deleted_while_queries_read_them() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = small(dir.path());
    config.file_reserved_hours = 0;

    // The clock is far ahead of the files' modification times, so that all files are expired.
    let store = open_at(config, TestClock::at(4_000_000_000_000));
    let done = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while !done.load(std::sync::atomic::Ordering::Relaxed) {
                    let found = store.query("t", "all", 64, 0, i64::MAX).unwrap().records;
                    assert!(found.len() <= 64);
                }
            });
        }

        for i in 0..3_000u32 {
            let key = format!("k{i} all");
            let message = TestMessage {
                body: &[1; 100],
                key: &key,
                ..Default::default()
            };
            while append(&store, "t", 0, &[message]).is_err() {
                std::thread::yield_now();
            }
            store.drive_blocking();
            if i % 500 == 499 {
                assert!(store.wait_flushed(store.written_offset(), TIMEOUT));
                let before = store.min_phy_offset();
                store.delete_expired_now();
                wait(|| store.min_phy_offset() > before);
            }
        }

        done.store(true, std::sync::atomic::Ordering::Relaxed);
    });

    wait(|| {
        store
            .query("t", "all", 64, 0, i64::MAX)
            .unwrap()
            .records
            .len()
            == 64
    });
    assert!(
        store
            .query("t", "k0", 9, 0, i64::MAX)
            .unwrap()
            .records
            .is_empty()
    );
    assert_eq!(
        store
            .query("t", "k2999", 9, 0, i64::MAX)
            .unwrap()
            .records
            .len(),
        1
    );
    wait(|| fs::read_dir(dir.path().join("index")).unwrap().count() < 20);
}

/// With SYNC_FLUSH, a background thread writes zeros after the end of the log. These zeros must
/// never overwrite messages.
#[test]
fn zeroing_ahead_never_overwrites_messages() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = small(dir.path());
    config.flush = store::FlushDiskType::SyncFlush;
    config.segment_size = 8 << 20;
    config.tail_cache_bytes = 4 << 20;
    config.max_index_num = 100_000;
    let store = open(config.clone());

    std::thread::scope(|scope| {
        for queue_id in 0..2 {
            let store = &store;
            scope.spawn(move || {
                let body = vec![queue_id as u8 + 1; 7_000];
                let messages = [TestMessage {
                    body: &body,
                    ..Default::default()
                }; 8];
                for _ in 0..250 {
                    while append(store, "t", queue_id, &messages).is_err() {
                        std::thread::yield_now();
                    }
                    store.drive();
                }
            });
        }
    });

    assert!(store.wait_flushed(store.appended_offset(), TIMEOUT));
    crash(store);

    // Force recovery to read and check all messages.
    fs::remove_dir_all(dir.path().join("consumequeue")).unwrap();
    let store = open(config);
    assert_eq!(store.stats().recovery_scanned_record_count, 4_000);
    for queue_id in 0..2 {
        assert_eq!(store.max_offset("t", queue_id), 2_000);
    }
}

/// A clock whose wall time and monotonic time can be changed separately.
struct ManualClock {
    wall: AtomicI64,
    monotonic: AtomicI64,
    rounds: AtomicU64,
}

impl ManualClock {
    fn pass(&self, ms: i64) {
        self.wall.fetch_add(ms, Ordering::SeqCst);
        self.monotonic.fetch_add(ms, Ordering::SeqCst);
    }
}

impl Clock for ManualClock {
    fn now_ms(&self) -> i64 {
        self.wall.load(Ordering::SeqCst)
    }
    fn monotonic(&self) -> Duration {
        Duration::from_millis(self.monotonic.load(Ordering::SeqCst).unsigned_abs())
    }
    /// Also counts the rounds of retention, because retention calls this method once in each round.
    fn local_hour(&self) -> u8 {
        self.rounds.fetch_add(1, Ordering::SeqCst);
        12
    }
}

#[test]
fn a_clock_that_is_set_forward_deletes_no_fresh_file() {
    const HOUR: i64 = 3_600_000;
    let dir = tempfile::tempdir().unwrap();
    let clock = Arc::new(ManualClock {
        // Start ahead of the real clock, because the files get their modification times from the
        // real clock.
        wall: AtomicI64::new(SystemClock.now_ms() + HOUR / 2),
        monotonic: AtomicI64::new(0),
        rounds: AtomicU64::new(0),
    });
    let mut config = small(dir.path());
    config.file_reserved_hours = 1;
    let store = MessageStore::open(config, Arc::clone(&clock) as Arc<dyn Clock>).unwrap();

    for _ in 0..40 {
        put(&store, "t", 0, &[b'x'; 1000]);
    }
    assert!(store.wait_flushed(store.written_offset(), TIMEOUT));
    let rounds = |more: u64| {
        let until = clock.rounds.load(Ordering::SeqCst) + more;
        wait(|| {
            store.delete_expired_now();
            clock.rounds.load(Ordering::SeqCst) >= until
        });
    };
    rounds(2);
    clock.wall.fetch_add(1_000 * HOUR, Ordering::SeqCst);
    rounds(3);

    assert_eq!(store.min_phy_offset(), 0);
    clock.pass(2 * HOUR);
    wait(|| {
        store.delete_expired_now();
        store.min_phy_offset() > 0
    });
    store.shutdown();
}

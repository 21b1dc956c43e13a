//! If some files of a store are missing or damaged, the remaining messages must still be served.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use store::{
    BoundaryType, GetMessageStatus, MessageStore, RealDisk, StoreBackgroundTaskKind, StoreError,
};

use crate::common::*;

const COUNT: usize = 700;
const START_MS: i64 = 1_700_000_000_000;
/// The size of a log file in the test configuration `small`.
const SEGMENT: u64 = 16 << 10;

fn message(n: usize) -> String {
    format!("{n:0100}")
}

/// Start and end of each record in the log, by queue offset.
type RecordRanges = Vec<(u64, u64)>;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Shutdown {
    Clean,
    /// The store is killed. Before the kill, the store runs the listed background tasks and no
    /// later ones. The number next to each task says how many messages have been stored when that
    /// task runs.
    Killed(&'static [(usize, StoreBackgroundTaskKind)]),
}

const SHUTDOWNS: [Shutdown; 5] = [
    Shutdown::Clean,
    Shutdown::Killed(&[]),
    Shutdown::Killed(&[(290, StoreBackgroundTaskKind::Dispatch)]),
    Shutdown::Killed(&[(COUNT, StoreBackgroundTaskKind::Dispatch)]),
    Shutdown::Killed(&[
        (290, StoreBackgroundTaskKind::Flush),
        (290, StoreBackgroundTaskKind::SyncQueues),
        (COUNT, StoreBackgroundTaskKind::Dispatch),
    ]),
];

/// Creates a store with at least eight log files and 14 queue files, then stops or kills it.
fn filled(shutdown: Shutdown) -> (tempfile::TempDir, RecordRanges) {
    let dir = tempfile::tempdir().unwrap();
    let clock = TestClock::at(START_MS);
    let mut config = small(dir.path());
    config.spawns_background_threads = false;
    let store = open_at(config, clock.clone());
    let places = (0..COUNT)
        .map(|n| {
            clock.set(START_MS + 1000 * n as i64);
            let appended = put(&store, "t", 0, message(n).as_bytes());
            if let Shutdown::Killed(steps) = shutdown {
                let due = steps.iter().filter(|(count, _)| *count == n + 1);
                due.for_each(|(_, step)| store.step(*step));
            }
            (appended.phy_offset, appended.end_phy_offset)
        })
        .collect::<RecordRanges>();
    assert!(places[COUNT - 1].1 > 7 * SEGMENT);

    if shutdown == Shutdown::Clean {
        store.shutdown();
    }
    crash(store);
    (dir, places)
}

fn reopen(root: &Path) -> Arc<MessageStore> {
    open_at(small(root), TestClock::at(START_MS + 1000 * COUNT as i64))
}

fn log_file(root: &Path, nth: u64) -> PathBuf {
    root.join(format!("commitlog/{:020}", nth * SEGMENT))
}

/// Searches by time for the first queue offset at or after `second` seconds from the start. The
/// tests store one message per second.
fn offset_of_second(store: &MessageStore, second: usize) -> i64 {
    store
        .offset_by_time("t", 0, START_MS + 1000 * second as i64, BoundaryType::Lower)
        .unwrap()
}

/// Returns the messages that a consumer gets if it starts at `offset` and follows the offsets in
/// the responses.
fn consume(store: &MessageStore, mut offset: i64) -> Vec<usize> {
    let mut seen = Vec::new();
    while offset < store.max_offset("t", 0) {
        let (result, bytes, _) = get(store, &request("t", 0, offset, 32));
        for record in records(&bytes) {
            let n = i64_at(record, 20) as usize;
            assert_eq!(body(record), message(n).as_bytes());
            seen.push(n);
        }
        assert!(result.next_begin_offset > offset, "{result:?}");
        assert_ne!(result.status, GetMessageStatus::ServiceNotAvailable);
        offset = result.next_begin_offset;
    }
    seen
}

/// Checks that all messages except the lost ones can be read, and that new messages can be added.
fn check(root: &Path, places: &RecordRanges, is_lost: impl Fn(u64, u64) -> bool, what: &str) {
    let left: Vec<usize> = (0..COUNT)
        .filter(|n| !is_lost(places[*n].0, places[*n].1))
        .collect();
    for round in 0..3 {
        let store = reopen(root);
        let seen = consume(&store, 0);
        assert_eq!(
            seen[..left.len().min(seen.len())],
            left,
            "{what}, start {round}"
        );
        assert_eq!(store.max_offset("t", 0), (COUNT + round) as i64, "{what}");
        // A search by time must also find messages before the gap.
        let early = left[left.len() / 8];
        assert_eq!(offset_of_second(&store, early), early as i64, "{what}");
        let next = put(&store, "t", 0, message(COUNT + round).as_bytes());
        assert_eq!(next.queue_offset, (COUNT + round) as i64, "{what}");
        if round == 1 {
            store.shutdown();
        }
        crash(store);
    }
}

#[test]
fn missing_log_files_are_skipped_even_if_other_files_are_missing_too() {
    let losses = [
        (&[1][..], &[][..]),
        (&[0, 3, 4], &[]),
        (&[0, 1, 5], &[]),
        (&[6], &[]),
        // Queues and index must be rebuilt from the remaining log.
        (&[2, 3], &["consumequeue"]),
        (&[1, 3], &["consumequeue", "index"]),
        (&[4], &["offsets", "queues"]),
        (&[2], &["offsets", "queues", "checkpoint", "consumequeue"]),
        (&[2], &["offsets", "queues", "checkpoint", "index"]),
    ];
    let cases = SHUTDOWNS.map(|shutdown| losses.map(|loss| (shutdown, loss)));

    for (shutdown, (gone, beside)) in cases.concat() {
        let what = format!("{shutdown:?}, without log files {gone:?} and {beside:?}");
        let (dir, places) = filled(shutdown);
        let root = dir.path();
        for nth in gone {
            fs::remove_file(log_file(root, *nth)).unwrap();
        }

        for name in beside {
            let path = root.join(name);
            let removed = if path.is_dir() {
                fs::remove_dir_all(path)
            } else {
                fs::remove_file(path)
            };
            // If the store was killed, the file may not exist yet.
            assert!(
                removed.is_ok() || shutdown != Shutdown::Clean,
                "{what}: {name}"
            );
        }

        let is_lost = |begin: u64, _| gone.contains(&(begin / SEGMENT));
        check(root, &places, is_lost, &what);
    }
}

/// The last file with messages is missing. The file after it exists but is still empty.
#[test]
fn recovers_without_the_last_log_file_that_has_messages() {
    for shutdown in SHUTDOWNS {
        let (dir, places) = filled(shutdown);
        let last = places[COUNT - 1].0 / SEGMENT;
        fs::remove_file(log_file(dir.path(), last)).unwrap();
        fs::write(log_file(dir.path(), last + 1), vec![0; SEGMENT as usize]).unwrap();
        let is_lost = |begin: u64, _| begin / SEGMENT == last;
        let left = (0..COUNT).filter(|n| !is_lost(places[*n].0, 0)).count();
        let mut next = None;

        for _ in 0..3 {
            let store = reopen(dir.path());
            if shutdown == Shutdown::Clean && next.is_none() {
                assert!(store.has_lost_synced_records());
                assert_eq!(store.written_offset(), last * SEGMENT);
            }
            let seen = consume(&store, 0);
            assert_eq!(seen[..left], Vec::from_iter(0..left), "{shutdown:?}");
            // Messages that were added later must not be lost, and no offset may be used twice.
            assert!(
                next.is_none_or(|next| seen.last() == Some(&next)),
                "{shutdown:?}"
            );
            let offset = store.max_offset("t", 0) as usize;
            let appended = put(&store, "t", 0, message(offset).as_bytes());
            assert!(appended.phy_offset >= last * SEGMENT);
            next = Some(offset);
            crash(store);
        }
    }
}

#[test]
fn a_log_file_that_is_put_back_is_served_again() {
    let (dir, places) = filled(Shutdown::Clean);
    let file = log_file(dir.path(), 2);
    let aside = dir.path().join("aside");
    fs::rename(&file, &aside).unwrap();
    let is_lost = |begin: u64, _| begin / SEGMENT == 2;
    check(dir.path(), &places, is_lost, "while the file is missing");
    fs::rename(&aside, &file).unwrap();
    let store = reopen(dir.path());
    assert_eq!(consume(&store, 0), Vec::from_iter(0..COUNT + 3));
}

#[test]
fn retention_continues_past_a_missing_log_file() {
    let (dir, places) = filled(Shutdown::Clean);
    fs::remove_file(log_file(dir.path(), 1)).unwrap();
    let clock = TestClock::at(START_MS + 1000 * COUNT as i64);
    let store = open_at(small(dir.path()), clock.clone());
    clock.set(i64::MAX / 2);
    store.delete_expired_now();
    wait(|| store.min_phy_offset() >= 3 * SEGMENT);
    let first = places
        .iter()
        .position(|(begin, _)| *begin >= store.min_phy_offset());
    wait(|| store.min_offset("t", 0) >= first.unwrap() as i64);
}

/// The last files are missing. New messages continue after the remaining ones.
#[test]
fn a_log_without_its_last_files_continues_after_the_remaining_ones() {
    for shutdown in SHUTDOWNS {
        let (dir, places) = filled(shutdown);
        for nth in 5.. {
            if fs::remove_file(log_file(dir.path(), nth)).is_err() {
                break;
            }
        }

        let left = places
            .iter()
            .filter(|(begin, _)| *begin < 5 * SEGMENT)
            .count();
        let store = reopen(dir.path());
        // The store is certain to detect the loss only if it was stopped cleanly. If it was killed
        // right away, it had not yet saved the position at which its log ended.
        assert!(
            shutdown != Shutdown::Clean || store.last_shutdown() == store::LastShutdown::PowerLost
        );
        assert_eq!(consume(&store, 0), Vec::from_iter(0..left));

        let next = put(&store, "t", 0, message(left).as_bytes());
        assert_eq!(next.queue_offset, left as i64);
        assert_eq!(consume(&store, 0), Vec::from_iter(0..=left));
    }
}

#[test]
fn damage_within_a_log_file_loses_only_the_affected_records() {
    for beside in [
        &[][..],
        &["consumequeue"],
        &["consumequeue", "index", "offsets", "queues"],
    ] {
        let (dir, places) = filled(Shutdown::Clean);
        let root = dir.path();
        let log = |nth| {
            OpenOptions::new()
                .write(true)
                .open(log_file(root, nth))
                .unwrap()
        };
        let garbage = 2 * SEGMENT + 5000..2 * SEGMENT + 5700;

        log(2).write_all_at(&[0xA5; 700], 5000).unwrap();
        // Change one byte of a body.
        let (begin, end) = places[COUNT / 2];
        log(begin / SEGMENT)
            .write_all_at(b"x", begin % SEGMENT + 100)
            .unwrap();
        log(5).set_len(9000).unwrap();
        log(6).set_len(0).unwrap();

        for name in beside {
            let path = root.join(name);
            if path.is_dir() {
                fs::remove_dir_all(path).unwrap()
            } else {
                fs::remove_file(path).unwrap()
            }
        }

        let is_lost = |from: u64, to: u64| {
            from < garbage.end && to > garbage.start
                || (from, to) == (begin, end)
                || from / SEGMENT == 5 && to > 5 * SEGMENT + 9000
                || from / SEGMENT == 6
        };
        check(root, &places, is_lost, &format!("without {beside:?}"));
    }
}

#[test]
fn consume_queues_are_rebuilt_whichever_of_their_files_is_missing() {
    for shutdown in SHUTDOWNS {
        for gone in [
            "0",
            "5",
            "11",
            "13",
            "0 1",
            "4 5 6",
            "0 5 11",
            "0 1 2 3 4 5 6 7 8 9 10 11",
        ] {
            let (dir, places) = filled(shutdown);
            for nth in gone.split(' ') {
                let base = nth.parse::<u64>().unwrap() * 50 * 20;
                let file = dir.path().join(format!("consumequeue/t/0/{base:020}"));
                // If the store was killed, the last file may not exist yet.
                let removed = fs::remove_file(file);
                assert!(removed.is_ok() || shutdown != Shutdown::Clean);
            }
            let what = format!("{shutdown:?}, without queue files {gone}");
            check(dir.path(), &places, |_, _| false, &what);
        }
    }
}

#[test]
fn a_truncated_consume_queue_file_is_rebuilt() {
    for shutdown in SHUTDOWNS {
        for base in [0, 5_000, 13_000] {
            let (dir, places) = filled(shutdown);
            let path = dir.path().join(format!("consumequeue/t/0/{base:020}"));
            match OpenOptions::new().write(true).open(path) {
                Ok(file) => file.set_len(210).unwrap(),
                Err(_) => assert_ne!(shutdown, Shutdown::Clean),
            }
            let what = format!("{shutdown:?}, queue file {base}");
            check(dir.path(), &places, |_, _| false, &what);
        }
    }
}

#[test]
fn the_lost_end_of_a_queue_is_rebuilt_although_other_queues_were_just_removed() {
    for is_topic_deleted in [true, false] {
        let (dir, _) = filled(Shutdown::Clean);
        let mut config = small(dir.path());
        config.spawns_background_threads = false;
        let store = open(config);

        // The table of queues does not count this message yet.
        put(&store, "t", 0, message(COUNT).as_bytes());
        put(&store, "removed", 0, b"first");
        let log_end = put(&store, "removed", 1, b"second").end_phy_offset;
        store.step(StoreBackgroundTaskKind::Dispatch);
        if is_topic_deleted {
            store.delete_topic("removed").unwrap();
        } else {
            store.set_queue_end("removed", 0, log_end, 0).unwrap();
            store.set_queue_end("removed", 1, log_end, 0).unwrap();
        }
        crash(store);

        let last_file = format!("consumequeue/t/0/{:020}", COUNT * 20);
        fs::write(dir.path().join(last_file), []).unwrap();
        let store = reopen(dir.path());
        assert_eq!(consume(&store, 0), Vec::from_iter(0..=COUNT));
        assert_eq!(store.max_offset("removed", 0), 0);
        assert_eq!(store.max_offset("removed", 1), 0);
    }
}

#[test]
fn queue_units_of_a_deleted_topic_are_not_rebuilt_as_missing() {
    for shutdown in SHUTDOWNS {
        for (sent, truncates) in [(0, false), (3, false), (3, true)] {
            let (dir, _) = filled(shutdown);
            let store = reopen(dir.path());
            let end = put(&store, "other", 0, b"stays").end_phy_offset;
            store.delete_topic("t").unwrap();
            if sent == 0 {
                store.step(StoreBackgroundTaskKind::SyncQueues);
            }
            for n in 0..sent {
                put(&store, "t", 0, message(n).as_bytes());
            }
            store.step(StoreBackgroundTaskKind::Dispatch);
            if truncates {
                store.truncate_to(end).unwrap();
            }
            crash(store);
            let queue = reopen(dir.path()).queue("t", 0).unwrap();
            let left = if truncates { 0 } else { sent as i64 };
            assert_eq!(queue.max_offset(), left, "{shutdown:?}, {sent} sent");
        }
    }
}

fn put_with_key(store: &MessageStore, key: &str) {
    let message = TestMessage {
        body: b"x",
        key,
        ..Default::default()
    };
    append(store, "t", 0, &[message]).unwrap();
    store.drive_blocking();
}

#[test]
fn keys_that_were_only_in_memory_are_indexed_again_after_a_kill() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = small(dir.path());
    config.spawns_background_threads = false;

    // With these sizes, the index file's slot table is so large that its changed pages form several
    // separate runs. The table's last page is only partly used.
    (config.max_hash_slot_num, config.max_index_num) = (100_000, 10_000);
    let store = open_at(config.clone(), TestClock::at(START_MS));
    let index_file = || {
        let mut files = fs::read_dir(dir.path().join("index")).unwrap();
        fs::read(files.next().unwrap().unwrap().path()).unwrap()
    };
    let key = |n: usize| format!("k{}", n * n * 7919);
    let mut written = Vec::new();

    for n in 0..COUNT {
        put_with_key(&store, &key(n));
        if n == 500 {
            store.step(StoreBackgroundTaskKind::SyncQueues);
            written = index_file();
        }
    }

    store.step(StoreBackgroundTaskKind::Dispatch);
    assert!(index_file() == written, "the index waits for its next sync");
    crash(store);
    let store = open_at(config, TestClock::at(START_MS));
    for n in 0..COUNT {
        let found = store.query("t", &key(n), 64, 0, i64::MAX).unwrap();
        assert_eq!(found.records.len(), 1, "{n}");
    }
}

#[test]
fn a_record_whose_keys_span_two_index_files_keeps_them_after_a_kill() {
    for count in 1..=12 {
        let dir = tempfile::tempdir().unwrap();
        let mut config = small(dir.path());
        config.spawns_background_threads = false;
        config.max_index_num = 8;
        let store = open_at(config.clone(), TestClock::at(START_MS));
        let keys = Vec::from_iter((0..count).map(|n| format!("a{n} b{n} c{n}")));
        for key in &keys {
            put_with_key(&store, key);
            store.step(StoreBackgroundTaskKind::Dispatch);
        }
        crash(store);
        let store = open_at(config, TestClock::at(START_MS));
        for key in keys.iter().flat_map(|keys| keys.split(' ')) {
            let found = store.query("t", key, 64, 0, i64::MAX).unwrap();
            assert_eq!(found.records.len(), 1, "{key} of {count} records");
        }
    }
}

#[test]
fn unrelated_files_in_the_store_directory_are_left_alone() {
    let (dir, places) = filled(Shutdown::Clean);
    let root = dir.path();
    for directory in [
        "",
        "commitlog",
        "consumequeue",
        "consumequeue/t",
        "consumequeue/t/0",
        "index",
    ] {
        let directory = root.join(directory);
        for name in [
            ".DS_Store",
            "notes.txt~",
            "00000000000000000001",
            "4913",
            "x.swp",
        ] {
            fs::write(directory.join(name), "not ours").unwrap();
        }
        fs::create_dir(directory.join("lost+found")).unwrap();
    }

    check(root, &places, |_, _| false, "with unrelated files");
    let store = reopen(root);
    assert_eq!(Vec::from_iter(store.queues().into_keys()), ["t"]);
    for directory in ["commitlog", "consumequeue/t/0", "index"] {
        assert!(
            root.join(directory).join(".DS_Store").exists(),
            "{directory}"
        );
    }
}

#[test]
fn a_damaged_checkpoint_loses_no_message() {
    for shutdown in SHUTDOWNS {
        for bytes in [
            &[][..],
            &[0; 100],
            &[0xff; 4096],
            &[0x7f; 4096],
            &[0x00, 0x00, 0x05],
        ] {
            let (dir, places) = filled(shutdown);
            fs::write(dir.path().join("checkpoint"), bytes).unwrap();
            let _ = fs::remove_file(dir.path().join("offsets"));
            let what = format!("{shutdown:?}, checkpoint of {} bytes", bytes.len());
            check(dir.path(), &places, |_, _| false, &what);
        }
    }
}

/// A dledger member with a gap in its log must not start, because it would claim to have entries
/// that it has lost.
#[test]
fn a_member_of_a_group_with_a_gap_in_its_log_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = small(dir.path());
    let directory = dir.path().join("dledger-n0");
    config.commit_log_path = Some(directory.clone());
    config.raft_log = Some(store::RaftLogOpenState::default());
    fs::create_dir_all(&directory).unwrap();

    for nth in [0, 2] {
        let file = directory.join(format!("{:020}", nth * SEGMENT));
        fs::write(file, vec![0; SEGMENT as usize]).unwrap();
    }

    for _ in 0..2 {
        let opened = try_open(config.clone(), TestClock::at(0), Arc::new(RealDisk));
        let Err(StoreError::Damaged(text)) = opened else {
            panic!("it starts");
        };
        let sentence = "00000000000000016384 of this member of a dledger group is missing";
        assert!(text.contains(sentence), "{text}");
        assert!(text.contains("copies everything from its leader"), "{text}");
    }
}

/// Name and content of every file below a directory.
fn files_below(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(files_below(&path));
            files.insert(path, Vec::new());
        } else {
            let content = fs::read(&path).unwrap();
            files.insert(path, content);
        }
    }
    files
}

#[test]
fn a_store_whose_whole_log_is_missing_is_refused_and_not_changed() {
    for (case, length_of_first_file) in [
        ("no directory", None),
        ("an empty file", Some(0)),
        ("a blank file", Some(SEGMENT as usize)),
    ] {
        let (dir, places) = filled(Shutdown::Clean);
        let root = dir.path();
        let log = root.join("commitlog");
        let elsewhere = root.join("elsewhere");
        fs::rename(&log, &elsewhere).unwrap();
        if let Some(length) = length_of_first_file {
            fs::create_dir(&log).unwrap();
            fs::write(log_file(root, 0), vec![0; length]).unwrap();
        }
        let files_before = files_below(root);

        let opened = try_open(small(root), TestClock::at(START_MS), Arc::new(RealDisk));
        let Err(StoreError::LogMissing(text)) = opened else {
            panic!("{case}: the store is not refused");
        };
        assert!(text.contains("correct storePathCommitLog"), "{text}");
        let remedy = format!("remove the directory {}/consumequeue", root.display());
        assert!(text.contains(&remedy), "{text}");
        assert!(files_below(root) == files_before, "{case}");

        let _ = fs::remove_dir_all(&log);
        fs::rename(&elsewhere, &log).unwrap();
        check(root, &places, |_, _| false, case);
    }
}

/// The store runs on an empty log for a while, and then gets its old log back.
#[test]
fn the_checkpoint_and_the_queues_of_another_log_are_not_applied() {
    // With bodies of 100 bytes, the records of the old log and of the new log begin and end at the
    // same positions.
    for (count, body_len) in [(1, 7), (3, 100), (200, 100), (200, 33), (2 * COUNT, 100)] {
        for ending in ["stop", "kill", "power cut", "stop of Apache's broker"] {
            let has_own_checkpoint = ending != "stop of Apache's broker";
            if body_len == 100 && !has_own_checkpoint {
                // Skip this case, because the two logs cannot be told apart. Apache's files
                // identify records only by position, size and queue offset, and these are the same
                // in both logs.
                continue;
            }

            let what = format!("{count} messages of {body_len} bytes, {ending}");
            let (dir, places) = filled(Shutdown::Clean);
            let root = dir.path();
            let log = root.join("commitlog");
            let elsewhere = root.join("elsewhere");
            fs::rename(&log, &elsewhere).unwrap();
            fs::remove_dir_all(root.join("consumequeue")).unwrap();

            let mut config = small(root);
            config.spawns_background_threads = false;
            let store = open_at(config, TestClock::at(START_MS + 1000 * COUNT as i64));
            store.acknowledge_lost_records();
            store.clear_lost_tail();
            for _ in 0..count {
                put(&store, "u", 0, &vec![b'x'; body_len]);
            }
            store.step(StoreBackgroundTaskKind::Flush);
            store.step(StoreBackgroundTaskKind::SyncQueues);
            if ending.starts_with("stop") {
                store.shutdown();
            }
            crash(store);
            match ending {
                "power cut" => crate::power::another_boot(root),
                "stop of Apache's broker" => fs::remove_file(root.join("offsets")).unwrap(),
                _ => {}
            }

            fs::remove_dir_all(&log).unwrap();
            fs::rename(&elsewhere, &log).unwrap();
            let store = reopen(root);
            assert_eq!(store.max_offset("u", 0), 0, "{what}");
            assert_eq!(store.lost_tail().is_some(), has_own_checkpoint, "{what}");
            crash(store);
            check(root, &places, |_, _| false, &what);
        }
    }
}

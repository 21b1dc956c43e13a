//! Overwrites random parts of a store's files. The store must either open or report an error. If it
//! opens, all reads must terminate, and the store must accept new messages.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use store::MessageStore;

use crate::common::*;

const ROUNDS: u64 = 60;

fn files(dir: &Path, out: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).unwrap() {
        let entry = entry.unwrap();
        if entry.file_type().unwrap().is_dir() {
            files(&entry.path(), out);
        } else {
            out.push(entry.path());
        }
    }
    out.sort();
}

fn copy(from: &Path, to: &Path) {
    let mut all = Vec::new();
    files(from, &mut all);
    for file in all {
        let target = to.join(file.strip_prefix(from).unwrap());
        fs::create_dir_all(target.parent().unwrap()).unwrap();
        fs::copy(file, target).unwrap();
    }
}

fn damage(root: &Path, rng: &mut fastrand::Rng) -> String {
    let mut all = Vec::new();
    files(root, &mut all);
    let file = &all[rng.usize(..all.len())];
    let len = fs::metadata(file).unwrap().len();
    let handle = fs::OpenOptions::new().write(true).open(file).unwrap();
    let at = rng.u64(..len.max(1));
    let what = rng.u8(..4);
    match what {
        0 => handle.set_len(at).unwrap(),
        1 => handle.write_all_at(&[0; 64], at).unwrap(),
        _ => {
            let bytes: Vec<u8> = (0..rng.u8(1..=40)).map(|_| rng.u8(..)).collect();
            // Do not write beyond the end of the file.
            let bytes = &bytes[..bytes.len().min((len - at) as usize)];
            handle.write_all_at(bytes, at).unwrap();
        }
    }
    format!("{} {what} at {at} of {len}", file.display())
}

/// Calls every read function of the store.
fn ask(store: &MessageStore) {
    for (topic, queues) in store.queues() {
        for queue_id in queues {
            let min = store.min_offset(&topic, queue_id);
            let max = store.max_offset(&topic, queue_id);
            assert!(min <= max);
            let mut offset = min;
            for _ in 0..1_000 {
                let (result, ..) = get(store, &request(&topic, queue_id, offset, 32));
                if offset >= max || result.next_begin_offset <= offset {
                    break;
                }
                offset = result.next_begin_offset;
            }
            store
                .query_consume_queue(&topic, queue_id, min, 100)
                .unwrap();
            store
                .offset_by_time(&topic, queue_id, 1, Default::default())
                .unwrap();
            store.earliest_store_time(&topic, queue_id).unwrap();
        }
    }

    // A query that finds the key index corrupted fails until that index is rebuilt.
    for key in 0..20 {
        wait(|| {
            store.step(store::StoreBackgroundTaskKind::Rebuild);
            let result = store.query("t", &format!("k{key}"), 64, 0, i64::MAX);
            result.is_ok()
        });
    }

    store.record_at(store.min_phy_offset()).unwrap();
}

#[test]
fn a_store_with_randomly_damaged_files_opens_or_reports_an_error() {
    let made = tempfile::tempdir().unwrap();
    let store = open(small(made.path()));
    for i in 0..120u8 {
        let key = format!("k{}", i % 30);
        let message = TestMessage {
            body: &[i; 300],
            key: &key,
            ..Default::default()
        };
        append(&store, "t", i32::from(i % 2), &[message]).unwrap();
        store.drive_blocking();
    }

    store.shutdown();
    drop(store);
    let mut rng = fastrand::Rng::with_seed(1);
    let mut opened = 0;
    for round in 0..ROUNDS {
        let dir = tempfile::tempdir().unwrap();
        copy(made.path(), dir.path());
        if round % 2 == 1 {
            // Create the `abort` file, to simulate that the broker was killed. Recovery then reads
            // more of the log, and relies less on the store's other files.
            fs::write(dir.path().join("abort"), b"1").unwrap();
        }
        let mut done = Vec::new();

        for _ in 0..=rng.u8(..3) {
            done.push(damage(dir.path(), &mut rng));
        }
        let store = match MessageStore::open(small(dir.path()), TestClock::at(1_700_000_000_000)) {
            Ok(store) => store,
            Err(error) => {
                assert!(!error.to_string().is_empty(), "{done:?}");
                continue;
            }
        };

        opened += 1;
        ask(&store);
        let end = store.max_offset("t", 0);
        let appended = put(&store, "t", 0, b"goes on");
        assert!(appended.queue_offset >= end, "{done:?}");
        assert_eq!(
            bodies(&store, "t", 0, appended.queue_offset),
            [b"goes on"],
            "{done:?}"
        );

        store.shutdown();
        drop(store);
        let store = open(small(dir.path()));
        ask(&store);
        assert_eq!(
            bodies(&store, "t", 0, appended.queue_offset),
            [b"goes on"],
            "{done:?}"
        );
    }

    assert!(opened > ROUNDS / 2, "only {opened} of {ROUNDS} opened");
}

#[test]
fn a_damaged_record_is_never_served_and_other_records_stay_readable() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(small(dir.path()));
    for i in 0..20u8 {
        put(&store, "t", i32::from(i % 2), &[i; 200]);
    }
    store.shutdown();
    drop(store);
    let store = open(small(dir.path()));

    let first_bytes = || {
        let (result, bytes, in_memory) = get(&store, &request("t", 0, 0, 32));
        assert!(!in_memory && result.next_begin_offset == 10, "{result:?}");
        let records = records(&bytes);
        let bodies: Vec<u8> = records.iter().map(|record| body(record)[0]).collect();
        let positions: Vec<u64> = records.iter().map(|r| i64_at(r, 28) as u64).collect();
        (bodies, positions)
    };
    let (all, positions) = first_bytes();
    assert_eq!(all, [0, 2, 4, 6, 8, 10, 12, 14, 16, 18]);

    // Each record is read successfully before it is damaged. The damaged parts are its size, magic,
    // position, body length and body.
    let log = dir.path().join("commitlog").join(format!("{:020}", 0));
    let log = fs::OpenOptions::new().read(true).write(true).open(log);
    let log = log.unwrap();
    for (n, field) in [(0, 0), (3, 3), (4, 4), (5, 35), (6, 86), (7, 88), (9, 287)] {
        let mut byte = [0];
        log.read_exact_at(&mut byte, positions[n] + field).unwrap();
        log.write_all_at(&[byte[0] ^ 1], positions[n] + field)
            .unwrap();
        let left: Vec<u8> = all.iter().copied().filter(|b| *b != all[n]).collect();
        assert_eq!(first_bytes().0, left, "byte {field} of record {n}");
        log.write_all_at(&byte, positions[n] + field).unwrap();
    }

    assert_eq!(first_bytes().0, all);
}

//! Writes a million messages to ten thousand queues, kills the store, and opens it again.
//! `bench compare` measures the same scenario with a whole broker, and can use a hundred million
//! messages.

use std::path::Path;
use std::time::Instant;

use crate::common::*;

const TOPICS: i32 = 100;
const QUEUES: i32 = 100;
const ROUNDS: i64 = 2;
const BATCH: i64 = 50;

#[test]
fn a_million_messages_in_ten_thousand_queues_are_all_there_after_a_kill() {
    // Use an in-memory file system if possible, because removing ten thousand files from a busy
    // disk takes a minute.
    let shared = Path::new("/dev/shm");
    let dir = if shared.is_dir() {
        tempfile::tempdir_in(shared).unwrap()
    } else {
        tempfile::tempdir().unwrap()
    };
    let mut config = small(dir.path());
    config.segment_size = 64 << 20;
    config.consume_queue_file_size = 20 * 1_000;
    config.tail_cache_bytes = 16 << 20;
    let store = open(config.clone());
    let began = Instant::now();

    for round in 0..ROUNDS {
        for n in 0..TOPICS * QUEUES {
            let bodies: Vec<[u8; 8]> = (0..BATCH)
                .map(|i| (round * BATCH + i).to_be_bytes())
                .collect();
            let messages: Vec<TestMessage<'_>> = bodies
                .iter()
                .map(|body| TestMessage {
                    body,
                    ..Default::default()
                })
                .collect();
            let topic = format!("t{}", n / QUEUES);
            wait(|| append(&store, &topic, n % QUEUES, &messages).is_ok());
            store.drive_blocking();
        }
    }

    println!("appended in {:?}", began.elapsed());
    crash(store);
    let began = Instant::now();
    let store = open(config);
    println!("opened in {:?}", began.elapsed());
    let stats = store.stats();
    assert_eq!(stats.consume_queue_count, (TOPICS * QUEUES) as usize);
    for n in 0..TOPICS * QUEUES {
        let max = store.max_offset(&format!("t{}", n / QUEUES), n % QUEUES);
        assert_eq!(max, ROUNDS * BATCH, "queue {n}");
    }

    // Check the complete content of some queues.
    for n in (0..TOPICS * QUEUES).step_by(997) {
        let found = bodies(&store, &format!("t{}", n / QUEUES), n % QUEUES, 0);
        let wanted: Vec<Vec<u8>> = (0..ROUNDS * BATCH)
            .map(|i| i.to_be_bytes().to_vec())
            .collect();
        assert_eq!(found, wanted);
    }

    println!("checked in {:?}", began.elapsed());
}

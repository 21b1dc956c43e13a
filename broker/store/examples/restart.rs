//! Measures how long a store takes to open. `restart fill DIR QUEUES MESSAGES` creates a store and
//! exits as if it were killed. `restart open DIR` opens that store.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use store::{MessageStore, PutError, PutMessage, StoreConfig, SystemClock, TagsCode};

/// Creates a store in `dir`, and appends `message_count` messages round-robin to `queue_count`
/// queues. Each topic has eight queues. Then exits the process without a shutdown, as if it were
/// killed.
fn fill(
    dir: &str,
    queue_count: usize,
    message_count: usize,
) -> Result<(), Box<dyn std::error::Error>> {
    let store = MessageStore::open(StoreConfig::new(dir), Arc::new(SystemClock))?;
    let host: SocketAddr = ([127, 0, 0, 1], 10911).into();
    let queues = (0..queue_count)
        .map(|i| store.queue(&format!("t{}", i / 8), (i % 8) as i32))
        .collect::<Result<Vec<_>, _>>()?;

    let started_at = Instant::now();
    for i in 0..message_count {
        let key = format!("7F0000010000365700000000{i:08X}");
        let properties = format!("UNIQ_KEY\u{1}{key}\u{2}");
        let message = PutMessage {
            queue: &queues[i % queue_count],
            flag: 0,
            sys_flag: 0,
            born_timestamp: 0,
            born_host: host,
            store_host: host,
            reconsume_times: 0,
            body: &[b'x'; 1024],
            properties: properties.as_bytes(),
            tags_code: TagsCode::Hash(0),
            unique_key: &key,
            keys: "",
        };

        // An append fails if the store is busy. `drive` writes the earlier messages to the log, so
        // that the store accepts appends again.
        while let Err(error) = store.append(&[message]) {
            assert!(matches!(error, PutError::Busy(_)), "{error}");
            store.drive();
            std::thread::yield_now();
        }

        // Write the log in batches of 16 messages.
        if i % 16 == 0 {
            store.drive();
        }
    }
    store.drive();

    println!(
        "{message_count} messages in {queue_count} queues: {:.2} s",
        started_at.elapsed().as_secs_f64()
    );
    std::process::exit(0)
}

/// Measures how long a store takes to open after a kill. Run `fill` first to create the store, and
/// then `open` to time its recovery.
fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args: Vec<String> = std::env::args().collect();
    match &args[1..] {
        [command, dir, queues, messages] if command == "fill" => {
            fill(dir, queues.parse()?, messages.parse()?)
        }
        [command, dir] if command == "open" => {
            let open_started_at = Instant::now();
            let store = MessageStore::open(StoreConfig::new(dir), Arc::new(SystemClock))?;
            let open_time = open_started_at.elapsed();
            let stats = store.stats();

            // Queues are loaded on first use, so asking for their offsets loads all of them.
            let load_started_at = Instant::now();
            let mut message_count = 0;
            for (topic, queue_ids) in store.queues() {
                message_count += queue_ids
                    .iter()
                    .map(|id| store.max_offset(&topic, *id))
                    .sum::<i64>();
            }

            println!(
                "open {:.3} s, {} records read, {} queues; all queues loaded in {:.3} s: {message_count} messages",
                open_time.as_secs_f64(),
                stats.recovery_scanned_record_count,
                stats.consume_queue_count,
                load_started_at.elapsed().as_secs_f64()
            );

            // Exit without a shutdown, as if killed.
            std::process::exit(0)
        }
        _ => Err("restart fill DIR QUEUES MESSAGES | restart open DIR".into()),
    }
}

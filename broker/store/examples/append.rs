//! Measures the speed of appends: `cargo run --release -p store --example append -- [body bytes]
//! [messages]`.
//!
//! The appends are measured with one thread and with two threads. Each thread calls `drive` after
//! every batch, as a broker's connections do. Afterwards, the messages are read from memory, 32 at
//! a time.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use bytes::BytesMut;
use store::{
    FlushDiskType, GetMessageRequest, MessageFilter, MessageStore, PutError, PutMessage,
    StoreConfig, SystemClock, TagsCode,
};

const PROPERTIES: &[u8] = b"UNIQ_KEY\x017F0000010000365700000000002F0D63\x02WAIT\x01true\x02TAGS\x01TagA\x02KEYS\x01key-17\x02";

/// Appends `message_count` messages in total, from `thread_count` threads that each have their own
/// queue. Returns the elapsed seconds, and how often an append was rejected because the store was
/// busy.
fn append_messages(
    store: &MessageStore,
    thread_count: usize,
    batch_size: usize,
    body: &[u8],
    message_count: usize,
) -> (f64, u64) {
    let host: SocketAddr = ([127, 0, 0, 1], 10911).into();
    let started_at = Instant::now();
    let busy_count = std::sync::atomic::AtomicU64::new(0);

    std::thread::scope(|scope| {
        for thread_index in 0..thread_count {
            let busy_count = &busy_count;
            scope.spawn(move || {
                let Ok(queue) = store.queue("bench", thread_index as i32) else {
                    return;
                };
                let message = PutMessage {
                    queue: &queue,
                    flag: 0,
                    sys_flag: 0,
                    born_timestamp: 0,
                    born_host: host,
                    store_host: host,
                    reconsume_times: 0,
                    body,
                    properties: PROPERTIES,
                    tags_code: TagsCode::Hash(2_598_919),
                    unique_key: "7F0000010000365700000000002F0D63",
                    keys: "key-17",
                };

                let batch = vec![message; batch_size];
                let batches_per_thread = message_count / thread_count / batch.len();
                for _ in 0..batches_per_thread {
                    // The store is busy if too many appended records are not written yet. `drive`
                    // writes them, so call it before retrying.
                    while let Err(error) = store.append(&batch) {
                        assert!(matches!(error, PutError::Busy(_)), "{error}");
                        busy_count.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                        store.drive();
                        std::thread::yield_now();
                    }
                    store.drive();
                }
            });
        }
    });

    (started_at.elapsed().as_secs_f64(), busy_count.into_inner())
}

/// Reads the newest 10,000 messages of queue 0, but stops early if a read would block. Returns the
/// number of messages read, and the elapsed seconds.
fn read_newest_messages(store: &MessageStore) -> (usize, f64) {
    let started_at = Instant::now();
    let mut read_count = 0;
    let mut out = BytesMut::with_capacity(1 << 20);
    let max_offset = store.max_offset("bench", 0);
    let mut offset = (max_offset - 10_000).max(0);

    while offset < max_offset {
        let request = GetMessageRequest {
            topic: "bench",
            queue_id: 0,
            offset,
            max_count: 32,
            max_bytes: usize::MAX,
            filter: MessageFilter::All,
        };

        out.clear();
        let known_queue = None;
        let store::NonBlockingGetOutcome::Done(result) =
            store.get_message(known_queue, &request, &mut out)
        else {
            break;
        };

        read_count += result.message_count as usize;
        offset = result.next_begin_offset;
    }

    (read_count, started_at.elapsed().as_secs_f64())
}

/// Benchmarks each combination of flush type, thread count and batch size on a new store.
///
/// The optional arguments are the body size in bytes, the number of messages, and a single
/// combination to run. For example, `SyncFlush-2-8` selects synchronous flushes, 2 threads and
/// batches of 8.
fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let body = vec![b'x'; args.next().map_or(Ok(1024), |a| a.parse())?];
    let message_count: usize = args.next().map_or(Ok(1_000_000), |a| a.parse())?;
    let selected_case: Option<String> = args.next();

    for flush in [FlushDiskType::AsyncFlush, FlushDiskType::SyncFlush] {
        for (threads, batch_size) in [(1, 1), (1, 8), (1, 32), (2, 1), (2, 8), (2, 32)] {
            let case = format!("{flush:?}-{threads}-{batch_size}");
            if selected_case
                .as_ref()
                .is_some_and(|selected| *selected != case)
            {
                continue;
            }

            let dir = tempfile::tempdir()?;
            let mut config = StoreConfig::new(dir.path());
            config.flush = flush;
            let store: Arc<MessageStore> = MessageStore::open(config, Arc::new(SystemClock))?;

            let (append_seconds, busy_count) =
                append_messages(&store, threads, batch_size, &body, message_count);
            let (read_count, read_seconds) = read_newest_messages(&store);
            println!(
                "{flush:?} {threads} threads, batches of {batch_size}: {:.0} messages/s, {:.2} µs each, {busy_count} busy; hot reads {:.2} µs a message",
                message_count as f64 / append_seconds,
                append_seconds / message_count as f64 * 1e6,
                read_seconds / read_count.max(1) as f64 * 1e6
            );

            let shutdown_started_at = Instant::now();
            store.shutdown();
            println!(
                "    shutdown {:.3} s",
                shutdown_started_at.elapsed().as_secs_f64()
            );
        }
    }
    Ok(())
}

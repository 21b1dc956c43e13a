//! Tests that compare the light queues in their shared index with a model of the log.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use fastrand::Rng;
use store::{
    AppendResult, BoundaryType, ConfirmMode, MessageStore, PendingLightQueueRemoval, PutError,
    PutMessage, STATE_TOPIC, StoreBackgroundTaskKind, StoreConfig, TagsCode,
};

use crate::common::*;
use crate::power::{TornDisk, another_boot};

const QUEUES: [&str; 5] = ["%LMQ%long", "%LMQ%b", "%LMQ%$t$a", "%LMQ%$t$b", "%LMQ%$u$a"];

fn config(root: &Path) -> StoreConfig {
    StoreConfig {
        enable_lmq: true,
        spawns_background_threads: false,
        message_index_enable: false,
        delete_commit_log_files_interval: Duration::ZERO,
        ..small(root)
    }
}

fn with_message<T>(
    store: &MessageStore,
    topic: &str,
    properties: &str,
    append: impl FnOnce(PutMessage<'_>) -> T,
) -> T {
    append(PutMessage {
        queue: &store.queue(topic, 0).unwrap(),
        flag: 0,
        sys_flag: 0,
        born_timestamp: 1,
        born_host: host(),
        store_host: host(),
        reconsume_times: 0,
        body: b"body",
        properties: properties.as_bytes(),
        tags_code: TagsCode::Hash(0),
        unique_key: "",
        keys: "",
    })
}

fn send(store: &MessageStore, queues: &[&str]) -> AppendResult {
    let properties = format!("INNER_MULTI_DISPATCH\u{1}{}\u{2}", queues.join(","));
    let appended = with_message(store, "t", &properties, |message| store.append(&[message]));
    store.drive_blocking();
    appended.unwrap()
}

fn remove(
    store: &MessageStore,
    queue: &str,
    end: i64,
) -> Result<PendingLightQueueRemoval, PutError> {
    let removal = with_message(store, STATE_TOPIC, "", |record| {
        store.append_removal(record, &[(queue.to_owned(), end)])
    });
    store.drive_blocking();
    removal
}

fn range(store: &MessageStore, queue: &str) -> (i64, i64) {
    (store.min_offset(queue, 0), store.max_offset(queue, 0))
}

/// Returns the log positions of a queue's records from `offset` on, reading the queue as a consumer
/// would.
pub(crate) fn positions(store: &MessageStore, queue: &str, mut offset: i64) -> Vec<u64> {
    let mut all = Vec::new();
    while offset < store.max_offset(queue, 0) {
        let (result, bytes, _) = get(store, &request(queue, 0, offset, 32));
        all.extend(records(&bytes).iter().map(|r| i64_at(r, 28) as u64));
        assert!(result.next_begin_offset > offset, "{result:?}");
        offset = result.next_begin_offset;
    }
    all
}

fn delete_first_segment(store: &MessageStore) {
    let name = format!("commitlog/{:020}", store.min_phy_offset());
    if let Ok(file) = File::open(store.config().root.join(name)) {
        file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
    }
    store.step(StoreBackgroundTaskKind::Flush);
    store.delete_expired_now();
    store.step(StoreBackgroundTaskKind::Clean);
}

fn files_in(dir: &Path) -> Vec<std::path::PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten();
    let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths
}

struct LoggedRecord {
    position: u64,
    end: u64,
    queues: Vec<&'static str>,
    is_removal: bool,
}

fn check(store: &MessageStore, log: &[LoggedRecord], rng: &mut Rng) {
    let mut model = BTreeMap::<&str, Vec<u64>>::new();
    for record in log {
        for queue in &record.queues {
            if record.is_removal {
                model.remove(queue);
            } else {
                model.entry(queue).or_default().push(record.position);
            }
        }
    }

    for queue in QUEUES {
        let all = model.get(queue).map_or(&[][..], Vec::as_slice);
        let min = all.partition_point(|at| *at < store.min_phy_offset());
        assert_eq!(
            range(store, queue),
            (min as i64, all.len() as i64),
            "{queue}"
        );
        let from = rng.usize(min..=all.len());
        assert_eq!(positions(store, queue, from as i64), all[from..], "{queue}");
    }

    assert_eq!(store.light_queue_count(), model.len());
    let of_t = model.keys().filter(|q| q.starts_with("%LMQ%$t$")).count();
    assert_eq!(store.lite_queue_count("t"), of_t);
    assert_eq!(store.light_queue_pages("t").flatten().count(), of_t);
}

/// Runs one random history of operations. A history either runs retention or damages the index, but
/// never both. The reason is that after retention has deleted records, only the index knows where
/// some of the queues end.
fn run_history(seed: u64) {
    let dir = tempfile::tempdir().unwrap();
    let rng = &mut Rng::with_seed(seed);
    let disk = Arc::new(TornDisk::default());
    let index = dir.path().join("lightqueues");
    let open = || try_open(config(dir.path()), TestClock::at(1 << 40), disk.clone()).unwrap();
    let mut store = open();
    let mut log = Vec::<LoggedRecord>::new();

    for _ in 0..60 {
        let queue = QUEUES[rng.usize(1..QUEUES.len())];
        match rng.u8(..16) {
            0..=5 => {
                for _ in 0..rng.usize(..60) {
                    let queues = [QUEUES[0], queue][..rng.usize(1..=2)].to_vec();
                    let appended = send(&store, &queues);
                    log.push(LoggedRecord {
                        position: appended.phy_offset,
                        end: appended.end_phy_offset,
                        queues,
                        is_removal: false,
                    });
                }
            }
            6 => {
                let removal = remove(&store, queue, store.max_offset(queue, 0)).unwrap();
                store.finish_removal(&removal);
                log.push(LoggedRecord {
                    position: removal.removal_end_phy_offset - 1,
                    end: removal.removal_end_phy_offset,
                    queues: vec![queue],
                    is_removal: true,
                });
            }
            7 => store.step(StoreBackgroundTaskKind::Dispatch),
            8 => {
                store.step(StoreBackgroundTaskKind::Flush);
                store.step(StoreBackgroundTaskKind::SyncQueues);
            }
            9 if !log.is_empty() => {
                let end = log[rng.usize(log.len().saturating_sub(90)..log.len())].end;
                if end > store.min_phy_offset() {
                    store.truncate_to(end).unwrap();
                }
            }
            10 | 11 if seed.is_multiple_of(2) => delete_first_segment(&store),
            10 | 11 => {
                store.shutdown();
                crash(store);
                match files_in(&index).pop().filter(|_| rng.bool()) {
                    Some(last) => {
                        let file = File::options().write(true).open(last).unwrap();
                        let length = rng.u64(..=file.metadata().unwrap().len());
                        file.set_len(length).unwrap();
                    }
                    None if index.exists() => fs::remove_dir_all(&index).unwrap(),
                    None => {}
                }
                store = open();
            }
            step => {
                if step == 12 {
                    store.shutdown();
                }
                crash(store);
                if step == 13 {
                    disk.power_cut();
                    another_boot(dir.path());
                }
                store = open();
            }
        }

        log.retain(|record| record.end <= store.confirm_offset());
        check(&store, &log, rng);
    }

    assert!(!dir.path().join("consumequeue").join(QUEUES[0]).exists());
}

#[test]
fn light_queues_follow_the_log_through_crashes_cuts_retention_and_damage() {
    for seed in seeds::selected_seeds(0..6) {
        println!("seed {seed}");
        run_history(seed);
    }
}

#[test]
fn a_long_queue_is_read_from_any_offset_and_searched_by_time() {
    let dir = tempfile::tempdir().unwrap();
    let clock = TestClock::at(0);
    let mut config = config(dir.path());
    config.segment_size = 1 << 20;
    let store = open_at(config.clone(), clock.clone());
    let mut sent = Vec::new();
    for n in 0..4200 {
        clock.set(1000 + n);
        sent.push(send(&store, &[QUEUES[0], &format!("%LMQ%$t${n}")]).phy_offset);
    }
    store.shutdown();
    let store = open_at(config, clock);
    assert_eq!(store.stats().recovery_scanned_record_count, 0);
    assert_eq!(
        (store.lite_queue_count("t"), store.queues().len()),
        (4200, 1)
    );
    assert_eq!(files_in(&dir.path().join("lightqueues")).len(), 1);

    for offset in [0, 14, 15, 16, 255, 256, 1234, 4094, 4095, 4096, 4199] {
        let units = store.query_consume_queue(QUEUES[0], 0, offset, 1).unwrap();
        assert_eq!(units[0].0 as u64, sent[offset as usize]);
        let found = store
            .offset_by_time(QUEUES[0], 0, 1000 + offset, BoundaryType::Lower)
            .unwrap();
        assert_eq!(found, offset);
        let lite = store.light_queue(&format!("%LMQ%$t${offset}")).unwrap();
        assert_eq!(lite.last_store_timestamp, 1000 + offset);
    }

    // A queue handle that is in use is not evicted when thousands of other queues are opened.
    let held = store.queue("%LMQ%waiting", 0).unwrap();
    for (n, position) in sent.iter().enumerate() {
        assert_eq!(positions(&store, &format!("%LMQ%$t${n}"), 0), [*position]);
    }

    send(&store, &["%LMQ%waiting"]);
    assert_eq!(held.max_offset(), 1);
    store.delete_topic("t").unwrap();
    assert_eq!(store.light_queue_count(), 2);
}

#[test]
fn a_removal_waits_for_its_confirmation_and_loses_no_message_that_races_with_it() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(config(dir.path()));
    let queue = QUEUES[2];
    send(&store, &[queue]);
    send(&store, &[queue]);
    assert!(matches!(remove(&store, queue, 1), Err(PutError::Busy(_))));
    store.set_confirm(ConfirmMode::External);
    let removal = remove(&store, queue, 2).unwrap();
    let late = send(&store, &[queue]);
    assert_eq!(range(&store, queue), (0, 2));
    store.advance_confirm(removal.removal_end_phy_offset);
    store.drive_blocking();
    assert_eq!(store.light_queue(queue), None);
    store.finish_removal(&removal);
    store.advance_confirm(late.end_phy_offset);
    store.drive_blocking();
    assert_eq!(range(&store, queue), (2, 3));
    assert_eq!(positions(&store, queue, 2), [late.phy_offset]);

    // A replica of the log reaches the same state.
    let other = tempfile::tempdir().unwrap();
    let copy = open(config(other.path()));
    let mut bytes = Vec::new();
    store.read_range(0, usize::MAX, &mut bytes).unwrap();
    copy.append_raw(0, &bytes).unwrap();
    copy.drive_blocking();
    assert_eq!(copy.light_queue(queue), store.light_queue(queue));
}

#[test]
fn offsets_restart_at_zero_only_after_a_removal_is_finished() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(config(dir.path()));
    let queue = QUEUES[2];
    send(&store, &[queue]);
    // The master begins to remove the queue, but steps down before it has removed the consumer
    // offsets. The removal is therefore abandoned, and the queue must continue at its next offset
    // instead of starting again at 0.
    drop(remove(&store, queue, 1).unwrap());
    for n in 0..3000 {
        store.queue(&format!("%LMQ%{n}"), 0).unwrap();
    }
    send(&store, &[queue]);
    assert_eq!(range(&store, queue), (1, 2));
}

#[test]
fn end_offsets_of_light_queues_are_known_with_lmq_disabled() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(config(dir.path()));
    send(&store, &[QUEUES[0]]);
    store.shutdown();
    let store = open(StoreConfig {
        enable_lmq: false,
        ..config(dir.path())
    });
    assert_eq!(store.cached_end_offset(QUEUES[0], 0), Some(1));
}

#[test]
fn light_queues_are_exported_to_and_imported_from_queue_files() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(config(dir.path()));
    let expired = QUEUES[1];
    let long = QUEUES[0];
    send(&store, &[expired]);
    send(&store, &[expired]);
    for _ in 0..300 {
        send(&store, &[long]);
    }
    delete_first_segment(&store);
    let ranges = [(2, 2), range(&store, long)];
    let min = store.min_offset(long, 0);
    let expected = positions(&store, long, min);
    assert!(min > 0);

    store.export_light_queues().unwrap();
    store.shutdown();
    fs::remove_dir_all(dir.path().join("lightqueues")).unwrap();
    fs::remove_file(dir.path().join("offsets")).unwrap();
    for light_queues in [false, true, true] {
        // Without `enable_lmq`, light queues are topics with ordinary queue files.
        let store = open(StoreConfig {
            enable_lmq: light_queues,
            ..config(dir.path())
        });
        assert_eq!([expired, long].map(|queue| range(&store, queue)), ranges);
        assert_eq!(positions(&store, long, min), expected);
        let has_files = dir.path().join("consumequeue").join(long).exists();
        assert_eq!(has_files, !light_queues);
        store.shutdown();
    }
}

//! Compares a store with a plain `Vec`, after random appends, restarts, kills and power cuts.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use store::{Clock, MessageStore, StoreConfig};

use crate::common::*;

#[derive(Clone, Debug)]
enum StoreOp {
    /// Appends a batch of messages. `sizes` holds the body size of each message.
    Append {
        queue_id: i32,
        sizes: Vec<usize>,
        keys: bool,
    },
    Flush,
    Stop,
    Kill,
    /// Simulates a power cut. The damage to the log begins at a random point after the flushed
    /// position. It covers `hole` bytes, or the rest of the log if `hole` is `None`. Random queue
    /// and index entries that were not synced are lost too.
    PowerCut {
        point: u32,
        hole: Option<u16>,
        seed: u64,
    },
    /// Deletes the files of all queues. Similarly, `LoseIndex` deletes the whole index, and
    /// `LoseFile` deletes a single queue file or index file.
    LoseQueues,
    LoseIndex,
    LoseFile {
        nth: usize,
    },
    /// Retention deletes the oldest segments.
    Expire,
    Truncate {
        back: usize,
    },
}

/// The size of a log segment in the configuration that `small` returns.
const SEGMENT: u64 = 16 << 10;
/// The byte offset at which the file `flushed` stores the flushed position. The magic number and
/// the boot id come before it.
const FLUSHED_AT: usize = 24;

fn op() -> impl Strategy<Value = StoreOp> {
    prop_oneof![
        20 => (0..4i32, prop::collection::vec(0..3000usize, 1..6), any::<bool>())
            .prop_map(|(queue_id, sizes, keys)| StoreOp::Append { queue_id, sizes, keys }),
        3 => Just(StoreOp::Flush),
        2 => Just(StoreOp::Stop),
        3 => Just(StoreOp::Kill),
        4 => (any::<u32>(), prop::option::of(any::<u16>()), any::<u64>())
            .prop_map(|(point, hole, seed)| StoreOp::PowerCut { point, hole, seed }),
        1 => Just(StoreOp::LoseQueues),
        1 => Just(StoreOp::LoseIndex),
        2 => any::<usize>().prop_map(|nth| StoreOp::LoseFile { nth }),
        2 => Just(StoreOp::Expire),
        2 => (0..12usize).prop_map(|back| StoreOp::Truncate { back }),
    ]
}

struct ModelMessage {
    queue_id: i32,
    queue_offset: i64,
    body: Vec<u8>,
    key: String,
    phy_offset: u64,
    end: u64,
}

/// The position up to which the log was synced, according to the file `flushed`.
fn marked(root: &Path) -> u64 {
    fs::read(root.join("flushed")).map_or(0, |bytes| i64_at(&bytes, FLUSHED_AT) as u64)
}

/// Compares the store with the model. `floors` holds, for each queue, the lowest offset that a new
/// message may get. It is needed because a queue must not reuse the offsets of expired messages,
/// even if the queue is empty.
fn check(store: &MessageStore, model: &[ModelMessage], floors: [i64; 4]) {
    // The scrubber must not mistake the traces of a crash or a truncation for corruption.
    crate::corruption::scrub(store);
    assert_eq!(store.corruption_report().rebuilt_index_count, 0);

    store.check_invariants();
    assert_eq!(store.written_offset(), store.appended_offset());
    let mut queues: BTreeMap<i32, Vec<&ModelMessage>> = BTreeMap::new();
    for known in model {
        queues.entry(known.queue_id).or_default().push(known);
    }

    for queue_id in 0..4 {
        let known = queues.get(&queue_id).map_or(&[][..], |known| known);
        let wanted: Vec<&[u8]> = known.iter().map(|k| &k.body[..]).collect();
        let min = store.min_offset("q", queue_id);
        let max = store.max_offset("q", queue_id);
        assert_eq!(
            max - min,
            wanted.len() as i64,
            "queue {queue_id}: {min}..{max}, log from {} {:?}",
            store.min_phy_offset(),
            known
                .iter()
                .map(|k| (k.queue_offset, k.phy_offset))
                .collect::<Vec<_>>()
        );
        assert_eq!(min, known.first().map_or(max, |first| first.queue_offset));

        let floor = floors[queue_id as usize];
        assert!(
            max >= floor,
            "queue {queue_id} ends at {max}, {floor} was read"
        );
        assert_eq!(bodies(store, "q", queue_id, min), wanted);
    }

    for known in model.iter().rev().take(3).filter(|k| !k.key.is_empty()) {
        let found = store
            .query("q", &known.key, 64, 0, i64::MAX)
            .unwrap()
            .records;
        assert_eq!(
            found
                .iter()
                .map(|r| i64_at(r, 28) as u64)
                .collect::<Vec<_>>(),
            [known.phy_offset],
            "{}",
            known.key
        );
    }

    if let Some(known) = model.last() {
        assert_eq!(
            body(&store.record_at(known.phy_offset).unwrap().unwrap()),
            known.body
        );
    }
}

/// Returns the next random number. The generator is written out here instead of taken from a
/// library, because the regression tests in this file depend on the exact sequence that their seeds
/// produce.
fn xorshift(seed: &mut u64) -> u64 {
    *seed ^= *seed << 13;
    *seed ^= *seed >> 7;
    *seed ^= *seed << 17;
    *seed
}

fn files(dir: &Path, out: &mut Vec<std::path::PathBuf>) {
    for entry in fs::read_dir(dir).into_iter().flatten() {
        let entry = entry.unwrap();
        if entry.file_type().unwrap().is_dir() {
            files(&entry.path(), out)
        } else {
            out.push(entry.path())
        }
    }
}

/// Removes data that was in the page cache but not on disk. Returns the position where the log is
/// damaged.
fn lose(
    root: &Path,
    flushed: u64,
    queues_synced: &mut u64,
    model: &[ModelMessage],
    point: u32,
    hole: Option<u16>,
    mut seed: u64,
) -> u64 {
    seed |= 1;
    let offsets = root.join("offsets");
    let mut bytes = fs::read(&offsets).unwrap_or_default();
    if !bytes.is_empty() {
        // After a restart, the file can report a lower synced position than before. The data that
        // was synced earlier is still on disk, so keep the highest position seen.
        *queues_synced = (*queues_synced).max(i64_at(&bytes, 72) as u64);
        // Simulate a restart of the machine by changing the boot id.
        bytes[48..56].copy_from_slice(&seed.to_be_bytes());
        update_crc(&mut bytes);
        fs::write(&offsets, &bytes).unwrap();
    }

    let synced = *queues_synced;
    let mut queue_files = Vec::new();
    files(&root.join("consumequeue"), &mut queue_files);
    for path in queue_files {
        let mut bytes = fs::read(&path).unwrap();
        for unit in bytes.as_chunks_mut::<20>().0 {
            if i64_at(unit, 0) as u64 >= synced
                && i32_at(unit, 8) != i32::MAX
                && xorshift(&mut seed).is_multiple_of(3)
            {
                unit.fill(0);
            }
        }
        fs::write(path, bytes).unwrap();
    }

    let lost: Vec<&ModelMessage> = model.iter().filter(|k| k.phy_offset >= flushed).collect();
    let Some(first) = (!lost.is_empty()).then(|| lost[point as usize % lost.len()]) else {
        return u64::MAX;
    };

    // The damage starts inside the record, but before the record's properties. It must not start in
    // the properties: they have no checksum, so recovery could not detect that they were zeroed.
    const PROPERTIES: u64 = 16;
    let mut at = first.phy_offset + u64::from(point) % (first.end - first.phy_offset - PROPERTIES);
    let damaged = at;
    let mut left = hole.map_or(u64::MAX, |n| u64::from(n).max(first.end - at));

    while left > 0 {
        let base = at - at % SEGMENT;
        let Ok(file) = fs::OpenOptions::new()
            .write(true)
            .open(root.join("commitlog").join(format!("{base:020}")))
        else {
            break;
        };
        let n = left.min(base + SEGMENT - at);
        file.write_all_at(&vec![0; n as usize], at - base).unwrap();
        at += n;
        left -= n;
    }

    damaged
}

fn run(ops: Vec<StoreOp>) {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();

    // The clock is far ahead of the files' modification times, so that all files are expired.
    let clock = TestClock::at(4_000_000_000_000);
    let mut config = small(root);
    config.delete_when = vec![clock.local_hour()];
    config.file_reserved_hours = u64::MAX;
    config.clean_resource_interval = Duration::from_millis(5);
    config.delete_commit_log_files_interval = Duration::ZERO;
    let small = |_: &Path| config.clone();
    let mut store = open_at(small(root), clock.clone());
    let mut model: Vec<ModelMessage> = Vec::new();
    let mut count = 0u32;
    let mut durable = 0;
    let mut queues_synced = 0;
    let mut floors = [0; 4];

    for op in ops {
        // Advance the clock before each operation. Recovery compares timestamps, so the timestamps
        // must differ.
        clock.set(clock.now_ms() + 2_000);
        let stop = |store: Arc<MessageStore>| {
            store.shutdown();
            crash(store);
        };

        match op {
            StoreOp::Append {
                queue_id,
                sizes,
                keys,
            } => {
                let new: Vec<(Vec<u8>, String)> = sizes
                    .iter()
                    .map(|size| {
                        count += 1;
                        (
                            vec![1 + (count % 255) as u8; *size],
                            if keys {
                                format!("k{count}")
                            } else {
                                String::new()
                            },
                        )
                    })
                    .collect();
                let messages: Vec<TestMessage<'_>> = new
                    .iter()
                    .map(|(body, key)| TestMessage {
                        body,
                        key,
                        ..Default::default()
                    })
                    .collect();
                let appended = append(&store, "q", queue_id, &messages).unwrap();
                store.drive_blocking();
                for ((body, key), record) in new.into_iter().zip(&appended.records) {
                    let end = record.phy_offset + u64::from(record.size);
                    model.push(ModelMessage {
                        queue_id,
                        queue_offset: record.queue_offset,
                        body,
                        key,
                        phy_offset: record.phy_offset,
                        end,
                    });
                }
            }
            StoreOp::Flush => assert!(store.wait_flushed(store.written_offset(), TIMEOUT)),
            StoreOp::Stop => {
                stop(store);
                store = open_at(small(root), clock.clone());
            }
            StoreOp::Kill => {
                crash(store);
                store = open_at(small(root), clock.clone());
            }
            StoreOp::PowerCut { point, hole, seed } => {
                // After a kill, the store can restart with a lower flushed offset than before. The
                // data that was synced earlier is still on disk, so keep the highest offset seen.
                durable = durable.max(store.flushed_offset());
                crash(store);
                // A sync may have finished while the store was stopping. The data of that sync
                // survives the power cut too.
                durable = durable.max(marked(root));
                let flushed = durable;
                let damaged = lose(root, flushed, &mut queues_synced, &model, point, hole, seed);
                queues_synced = queues_synced.min(damaged);
                let flushed_records = model.iter().filter(|k| k.end <= flushed).count();
                model.retain(|k| k.end <= damaged);
                assert!(model.len() >= flushed_records);
                store = open_at(small(root), clock.clone());
            }
            StoreOp::LoseQueues => {
                crash(store);
                let _ = fs::remove_dir_all(root.join("consumequeue"));
                queues_synced = 0;
                floors = [0; 4];
                store = open_at(small(root), clock.clone());
            }
            StoreOp::LoseIndex => {
                stop(store);
                fs::remove_dir_all(root.join("index")).unwrap();
                store = open_at(small(root), clock.clone());
            }
            StoreOp::LoseFile { nth } => {
                stop(store);
                let mut all = Vec::new();
                files(&root.join("consumequeue"), &mut all);
                files(&root.join("index"), &mut all);
                all.sort();
                if let Some(file) = all.get(nth % all.len().max(1)) {
                    fs::remove_file(file).unwrap();
                }
                queues_synced = 0;
                floors = [0; 4];
                store = open_at(small(root), clock.clone());
            }
            StoreOp::Expire => {
                assert!(store.wait_flushed(store.written_offset(), TIMEOUT));
                let end = store.written_offset();
                store.reconfigure(&StoreConfig {
                    file_reserved_hours: 0,
                    ..config.clone()
                });
                // Retention must keep the newest log file that contains messages, even if the next
                // file has already been created.
                wait(|| store.min_phy_offset() == end - end % SEGMENT);
                // Wait for the minimum offsets of the queues too, which are updated shortly after
                // the segments are deleted.
                let gone = |k: &ModelMessage| k.phy_offset < store.min_phy_offset();
                wait(|| {
                    (0..4).all(|queue_id| {
                        let mut known = model.iter().filter(|k| k.queue_id == queue_id);
                        let lost = known.rfind(|k| gone(k));
                        lost.is_none_or(|k| store.min_offset("q", queue_id) > k.queue_offset)
                    })
                });
                for known in model.iter().filter(|k| gone(k)) {
                    floors[known.queue_id as usize] = known.queue_offset + 1;
                }
                model.retain(|k| !gone(k));
                // Before retention deletes log records, the store syncs the queue entries that
                // point to them. So the queues are now synced at least up to the start of the log.
                queues_synced = queues_synced.max(store.min_phy_offset());
                store.reconfigure(&config);
            }
            StoreOp::Truncate { back } => {
                let keep = model.len().saturating_sub(back);
                let position = match keep {
                    0 => store.min_phy_offset(),
                    _ => model[keep - 1].end,
                };
                store.truncate_to(position).unwrap();
                model.truncate(keep);
                durable = durable.min(position);
                queues_synced = queues_synced.min(position);
            }
        }

        check(&store, &model, floors);
        durable = durable.max(store.flushed_offset());
    }
}

/// Returns the number of random test cases: `PROPTEST_CASES` if that variable is set, and otherwise
/// `usual`.
pub(crate) fn cases(usual: u32) -> u32 {
    std::env::var("PROPTEST_CASES")
        .ok()
        .and_then(|n| n.parse().ok())
        .unwrap_or(usual)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: cases(48), max_shrink_iters: 200, failure_persistence: None, ..ProptestConfig::default() })]
    #[test]
    fn store_matches_a_vec_model_after_random_operations(ops in prop::collection::vec(op(), 1..40)) {
        run(ops);
    }
}

fn append_to(queue_id: i32, sizes: &[usize], keys: bool) -> StoreOp {
    StoreOp::Append {
        queue_id,
        sizes: sizes.to_vec(),
        keys,
    }
}

#[test]
fn recovers_from_a_power_cut_after_retention_emptied_a_queue() {
    run(vec![
        append_to(3, &[0, 0, 1940, 2800], false),
        append_to(3, &[1628], true),
        append_to(0, &[1807, 725, 2524, 1920, 2064], true),
        StoreOp::Expire,
        StoreOp::Truncate { back: 0 },
        StoreOp::PowerCut {
            point: 4_452_903,
            hole: Some(31_086),
            seed: 6_111_887_650_530_751_078,
        },
        append_to(3, &[895], true),
        append_to(3, &[422], false),
        StoreOp::Stop,
    ]);
}

/// A lost queue is rebuilt from the log when it is first accessed. The rebuilt queue must be synced
/// before retention deletes the records that it was rebuilt from.
#[test]
fn recovers_from_a_power_cut_after_a_lost_queue_was_rebuilt_and_expired() {
    for nth in 0..3 {
        run(vec![
            append_to(1, &[0], false),
            append_to(0, &[2228, 2245, 1636, 206], false),
            append_to(1, &[2617, 2738, 1580, 2299], false),
            StoreOp::Flush,
            StoreOp::LoseFile { nth },
            StoreOp::Expire,
            StoreOp::PowerCut {
                point: 3_374_106_150,
                hole: None,
                seed: 16_973_193_399_836_351_651,
            },
        ]);
    }
}

/// After a truncation, the index can still contain entries for the removed records. Recovery must
/// not mistake the positions in these entries for the starts of new records.
#[test]
fn recovers_from_a_power_cut_after_a_truncation() {
    let append = |sizes: &[usize], keys| append_to(0, sizes, keys);
    run(vec![
        append(&[0], true),
        append(&[0, 0, 0, 0, 0, 0], false),
        append(&[0, 803, 0], true),
        StoreOp::Truncate { back: 9 },
        append(&[461], false),
        StoreOp::Stop,
        StoreOp::PowerCut {
            point: 0,
            hole: None,
            seed: 1,
        },
    ]);
}

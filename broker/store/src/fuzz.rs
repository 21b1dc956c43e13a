//! Fuzz targets that read files with random content. The readers must terminate, must not panic and
//! must not return impossible results. The fuzzer in `tests/fuzz/` calls these functions
//! indefinitely, and the tests below call them a limited number of times.

mod light_queues;
mod raft_logs;
mod timers;

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

pub use self::light_queues::light_queues;
pub use self::raft_logs::{java_dledger, raft_log};
pub use self::timers::{apache_timers, timers};
use crate::clock::SystemClock;
use crate::commit_log::record;
use crate::commit_log::record::{PeekResult, StoredRecord};
use crate::commit_log::segment::{CommitLogSegments, file_name};
use crate::commit_log::verify::{read_slice, verify_log};
use crate::consume_queue::light::LightQueueIndex;
use crate::consume_queue::lmq_dispatch::{BatchRecordCounts, RecordLmqDispatchPlan};
use crate::consume_queue::{ConsumeQueueStore, CqUnit, UNIT, queue_table};
use crate::fs::disk::RealDisk;
use crate::fs::slot_file::DoubleBufferedFile;
use crate::index::{IndexService, IndexShutdownKind, PendingIndexEntry};
use crate::recovery::checkpoint::StoreCheckpointFiles;

const SEGMENT: u64 = 4096;
const QUEUE_FILE: u64 = 10 * UNIT as u64;
const SLOTS: u32 = 7;
const MAX_INDEX: u32 = 40;

/// Parses `bytes` as one record, and checks that all functions that read records agree about it.
/// Also searches `bytes` for corrupted records, as if they were a log.
pub fn record(bytes: &[u8]) {
    // These calls must not panic, even if the bytes are not a record.
    let _ = record::store_timestamp(bytes);
    let _ = record::body_range(bytes);
    let _ = record::is_in_queue(bytes, "t", 0);
    let _ = record::is_valid_in_queue(bytes, 0, "t", 0);
    let _ = record::split(bytes).count();
    verify(bytes);

    let parse_with_crc = |bytes| StoredRecord::parse(bytes, true);
    let parse_without_crc = |bytes| StoredRecord::parse(bytes, false);
    let crc_checked_record = parse_with_crc(bytes);
    let Some(record) = parse_without_crc(bytes) else {
        assert!(
            crc_checked_record.is_none(),
            "with the CRC check, no record is valid that is invalid without it"
        );
        return;
    };

    assert!(record.size <= bytes.len());
    assert_eq!(
        record::peek(bytes),
        PeekResult::Record { size: record.size }
    );

    // A record that lacks its last byte must be rejected.
    let record_bytes = &bytes[..record.size];
    assert!(parse_without_crc(&record_bytes[..record.size - 1]).is_none());

    assert_eq!(
        record::is_valid(record_bytes, record.phy_offset),
        crc_checked_record.is_some(),
        "the short check and the whole one agree"
    );
    assert_eq!(
        record::store_timestamp(record_bytes),
        Some(record.store_timestamp),
        "both functions read the same timestamp"
    );

    // Reading the properties must not panic.
    let delay_levels_ms = [1_000, 5_000];
    let _ = record.property("KEYS");
    let _ = record.tags_code(&delay_levels_ms);
}

/// Checks that each corrupted range that is reported for `log` begins within it.
fn verify(log: &[u8]) {
    let log_end = log.len() as u64;
    let read_at = |position, buffer: &mut [u8]| Ok(read_slice(log, 0, position, buffer));
    let (corruptions, _) =
        verify_log(&read_at, SEGMENT, 0..log_end).unwrap_or_else(|e| panic!("{e}"));

    for corruption in corruptions {
        let range = corruption.range;
        assert!(
            range.start < range.end && range.start < log_end,
            "{range:?}"
        );
    }
}

/// A record of queue 0 of the topic `t`.
fn encoded_record(offset: i64, position: u64, body: &[u8]) -> Vec<u8> {
    let host = ([127, 0, 0, 1], 10911).into();
    let fields = crate::store::encoder::CommitLogRecordFields {
        topic: "t",
        queue_id: 0,
        flag: 0,
        sys_flag: 0,
        born_timestamp: 1,
        born_host: host,
        store_host: host,
        reconsume_times: 0,
        body,
        properties: b"a\x01b\x02",
    };

    let mut bytes = Vec::new();
    let mut encoded = crate::store::encoder::EncodedRecord::new(&fields);
    encoded.write(offset, position, 1_000, |piece| {
        bytes.extend_from_slice(piece)
    });
    bytes
}

/// Writes a log of 20 records of equal size. Returns the log and the consume queue units of the
/// records.
fn small_log(dir: &Path) -> (Arc<CommitLogSegments>, Vec<CqUnit>) {
    let log = CommitLogSegments::open(dir.join("commitlog"), SEGMENT, Arc::new(RealDisk));
    let log = Arc::new(log.unwrap_or_else(|e| panic!("{e}")));
    let segment = log.ensure(0).unwrap_or_else(|e| panic!("{e}"));

    let mut units = Vec::new();
    for offset in 0..20i64 {
        let position = units.iter().map(|unit: &CqUnit| unit.size as u64).sum();
        let bytes = encoded_record(offset, position, b"body");
        let written = segment.file.write_all_at(&bytes, position);
        written.unwrap_or_else(|e| panic!("{e}"));
        units.push(CqUnit {
            phy_offset: position as i64,
            size: bytes.len() as i32,
            tags_code: 0,
        });
    }
    (log, units)
}

/// Loads a consume queue from files with arbitrary content, in a store with a small valid log. Then
/// reads, extends and expires the queue.
///
/// The first byte of the input is the `shape`, from which `write_queue_files` chooses the layout
/// of the files. The rest of the input is their content. It is also read as the properties of a
/// new message, which may name light queues.
pub fn queue(bytes: &[u8]) {
    let Some((&shape, content)) = bytes.split_first() else {
        return;
    };
    let dir = temp_dir();
    let (log, units) = small_log(dir.path());
    write_queue_files(&dir.path().join("consumequeue/t/0"), shape, content, &units)
        .unwrap_or_else(|e| panic!("{e}"));

    let root = dir.path().join("consumequeue");
    let disk = Arc::new(RealDisk);
    let includes_all_lmq = false;
    let descriptor_limit = 16;
    let delay_levels_ms = vec![1_000];
    let light_index = LightQueueIndex::open(
        dir.path().join("light"),
        SEGMENT,
        disk.clone(),
        includes_all_lmq,
    );
    let queues = light_index.and_then(|light_index| {
        ConsumeQueueStore::open(
            root,
            QUEUE_FILE,
            disk,
            log.clone(),
            descriptor_limit,
            delay_levels_ms,
            light_index,
        )
    });
    let Ok(queues) = queues else { return };

    let max_light_queues = 100;
    let batch_counts = Some(&mut BatchRecordCounts::new());
    let _ = RecordLmqDispatchPlan::from_properties(
        &queues,
        max_light_queues,
        "t",
        content,
        batch_counts,
    );

    // The log has one record for each unit, and all records have the same size.
    let log_end = units.len() as u64 * units[0].size as u64;
    queues.set_obsolete_from(log_end);

    // `find` loads the queue and repairs it. That may fail, but must not panic.
    let Ok(Some(queue)) = queues.find("t", 0) else {
        return;
    };

    let min = queue.min_offset();
    let max = queue.max_offset();
    assert!(0 <= min && min <= max, "{min}..{max}");

    // Read at offsets in and just outside the queue.
    let max_units = 7;
    for offset in min - 2..(max + 2).min(min + 100) {
        let mut read_units = Vec::new();
        let _ = queues.units(&queue, offset, max_units, &mut read_units);
        assert!(read_units.len() <= max_units);
    }

    let scanned_end = crate::commit_log::scan::scan(&log, 0, log_end, |_, _, _| Ok(()));
    assert_eq!(
        scanned_end.ok(),
        Some(log_end),
        "a damaged queue does not change the log"
    );

    // The repaired queue must accept a new unit.
    let _ = queues.push(&queue, max, units[0]);
    assert_eq!(queue.max_offset(), max + 1);

    // Writing and expiring may fail, but must not panic.
    let evict_before = u64::MAX;
    let _ = queues.write_dirty(evict_before);
    let log_start = SEGMENT;
    let _ = queues.expire(log_start);
}

/// Writes `content` as up to three files of a queue. `shape` selects the start position of the
/// files. If bit 0x80 of `shape` is set, most of the content is replaced by valid `units`. If bit
/// 0x40 is set, the files get their full length.
fn write_queue_files(
    dir: &Path,
    shape: u8,
    content: &[u8],
    units: &[CqUnit],
) -> std::io::Result<()> {
    fs::create_dir_all(dir)?;
    let base = u64::from(shape % 3) * QUEUE_FILE;

    for (n, chunk) in content.chunks(QUEUE_FILE as usize).take(3).enumerate() {
        let mut file = chunk.to_vec();
        if shape & 0x80 != 0 {
            // Make most units valid, so that the reader under test gets far before it meets an
            // error.
            for (unit, bytes) in units.iter().zip(file.as_chunks_mut::<UNIT>().0) {
                if bytes[0] & 3 != 0 {
                    bytes.copy_from_slice(&unit.encode());
                }
            }
        }
        if shape & 0x40 != 0 {
            file.resize(QUEUE_FILE as usize, 0);
        }
        fs::write(dir.join(file_name(base + n as u64 * QUEUE_FILE)), file)?;
    }
    Ok(())
}

/// Opens an arbitrary index file, and checks that new entries can be found in it, before and after
/// a restart.
///
/// The first byte of the input is the `shape`. It selects how the previous process stopped, and
/// whether the file gets a plausible header. The rest of the input is the content of the file.
pub fn index(bytes: &[u8]) {
    const HEADER_BYTES: usize = 40;
    const SLOT_BYTES: usize = 4;
    const ENTRY_BYTES: usize = 20;
    const MAX_RESULTS: usize = 64;
    const NEW_KEY_HASH: i32 = 3;
    const NEW_TIMESTAMP: i64 = 5_000;
    const NEW_ENTRY_COUNT: u64 = 50;

    let Some((&shape, content)) = bytes.split_first() else {
        return;
    };

    let dir = temp_dir();

    // The file must have the size of a header, all slots and all entries, or it is ignored.
    let len = HEADER_BYTES + SLOTS as usize * SLOT_BYTES + MAX_INDEX as usize * ENTRY_BYTES;
    let mut content = content.to_vec();
    content.resize(len, 0);
    let has_plausible_header = shape & 0x80 != 0;
    if has_plausible_header {
        // Bytes 16 to 31 hold the first and the last indexed log position. Set them to 0 and 200.
        content[16..32].fill(0);
        content[31] = 200;
        // Bytes 36 to 39 hold the index count. Set it to a value from 1 to 32.
        content[36..40].copy_from_slice(&(i32::from(shape & 31) + 1).to_be_bytes());
    }
    let index_dir = dir.path().join("index");
    let written = fs::create_dir(&index_dir)
        .and_then(|()| fs::write(index_dir.join("20261121000000000"), &content));
    written.unwrap_or_else(|e| panic!("{e}"));

    let shutdown = match shape % 3 {
        0 => IndexShutdownKind::Clean,
        1 => IndexShutdownKind::Killed,
        _ => IndexShutdownKind::PowerLost(u64::from(shape)),
    };
    let open = |shutdown| {
        let disk = Arc::new(RealDisk);
        let clock = Arc::new(SystemClock);
        IndexService::open(index_dir.clone(), SLOTS, MAX_INDEX, disk, clock, shutdown)
    };
    let Ok(service) = open(shutdown) else { return };

    // Queries on the arbitrary content must respect their limit.
    for hash in 0..10 {
        let positions = service
            .query(hash, MAX_RESULTS, i64::MIN, i64::MAX, u64::MAX)
            .unwrap_or_default();
        assert!(positions.len() <= MAX_RESULTS);
    }

    // New entries must be found, unless the index knows that it needs a rebuild.
    let first_new_position = service.last_phy().unwrap_or(0);
    let last_new_position = first_new_position.saturating_add(NEW_ENTRY_COUNT - 1);
    let entries = (0..NEW_ENTRY_COUNT).map(|n| PendingIndexEntry {
        key_hash: NEW_KEY_HASH,
        phy_offset: first_new_position.saturating_add(n),
        store_timestamp: NEW_TIMESTAMP,
    });
    service.submit(entries);

    // A query returns the newest position first.
    let finds_newest = |service: &IndexService| {
        let begin = NEW_TIMESTAMP;
        let end = NEW_TIMESTAMP + 999;
        match service.query(NEW_KEY_HASH, MAX_RESULTS, begin, end, u64::MAX) {
            Ok(positions) => positions.first() == Some(&last_new_position),
            Err(_) => service.is_corrupted(),
        }
    };
    assert!(finds_newest(&service), "a new entry is found");

    let _ = service.write();
    let _ = service.sync();
    drop(service);
    if let Ok(reopened) = open(IndexShutdownKind::Clean) {
        assert!(
            finds_newest(&reopened),
            "a new entry is found after a restart"
        );

        // These calls may fail, but must not panic.
        let _ = reopened.truncate_to(first_new_position);
        let _ = reopened.expire(u64::MAX);
    }
}

/// Decodes the input in three ways: as a table of queues without its checksum, as a slot of a state
/// file, and as the files `checkpoint` (the first 40 bytes) and `offsets` (the rest). The last two
/// files must be unchanged after they are written and read again.
pub fn checkpoint(bytes: &[u8]) {
    let _ = queue_table::decode(bytes);
    if let Some(table) = queue_table::decode(&with_crc(bytes)) {
        // Each queue takes at least 22 bytes in the table, which bounds the number of decoded
        // queues.
        assert!(table.queues.len() <= bytes.len() / 22);
    }

    let dir = temp_dir();
    let slots_path = dir.path().join("slots");
    write(&slots_path, bytes);
    let _ = DoubleBufferedFile::read(&slots_path);

    let (first, second) = bytes.split_at(bytes.len().min(40));
    let written = fs::write(dir.path().join("checkpoint"), first)
        .and_then(|()| fs::write(dir.path().join("offsets"), second));
    written.unwrap_or_else(|e| panic!("{e}"));

    let Ok((files, checkpoint, stored_offsets)) =
        StoreCheckpointFiles::open(Arc::new(RealDisk), dir.path())
    else {
        return;
    };
    assert!(checkpoint.safe_timestamp() >= 0);

    let mut offsets = stored_offsets.unwrap_or_default();
    offsets.apache_checkpoint = checkpoint;
    let written = files.write(&offsets);
    written.unwrap_or_else(|e| panic!("{e}"));

    let (_, reread_checkpoint, reread_offsets) =
        StoreCheckpointFiles::open(Arc::new(RealDisk), dir.path())
            .unwrap_or_else(|e| panic!("{e}"));
    assert_eq!(
        (reread_checkpoint, reread_offsets),
        (checkpoint, Some(offsets))
    );
}

/// Writes a file, and creates its directory.
fn write(path: &Path, content: &[u8]) {
    let created = path.parent().map_or(Ok(()), fs::create_dir_all);
    created
        .and_then(|()| fs::write(path, content))
        .unwrap_or_else(|e| panic!("{e}"));
}

/// Appends the CRC-32 of `content`.
fn with_crc(content: &[u8]) -> Vec<u8> {
    [content, &crc32fast::hash(content).to_be_bytes()].concat()
}

/// Creates a temporary directory. An in-memory file system is used if possible, because a fuzzer
/// creates thousands of directories per second.
fn temp_dir() -> tempfile::TempDir {
    let shared = Path::new("/dev/shm");
    let result = if shared.is_dir() {
        tempfile::tempdir_in(shared)
    } else {
        tempfile::tempdir()
    };
    result.unwrap_or_else(|e| panic!("{e}"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    /// Random bytes, many of them zero as in sparse files.
    fn bytes(len: usize) -> impl Strategy<Value = Vec<u8>> {
        let byte = prop_oneof![2 => any::<u8>(), 3 => Just(0u8)];
        prop::collection::vec(byte, 0..len)
    }

    /// Generates the 8 bytes of a big-endian `i64` that is either small or at a limit of its range.
    pub(super) fn field() -> impl Strategy<Value = [u8; 8]> {
        let limit = prop::sample::select(vec![i64::MIN, -1, i64::MAX - 1, i64::MAX]);
        prop_oneof![4 => 0..4i64, 2 => 0..300i64, 1 => limit].prop_map(i64::to_be_bytes)
    }

    pub(super) fn config() -> ProptestConfig {
        ProptestConfig {
            cases: cases(),
            failure_persistence: None,
            ..ProptestConfig::default()
        }
    }

    fn record_like(mut bytes: Vec<u8>, v2: bool, flags: u8) -> Vec<u8> {
        let len = bytes.len();
        if len >= 100 {
            bytes[..4].copy_from_slice(&(len as i32).to_be_bytes());
            let magic = if v2 {
                super::record::MAGIC_V2
            } else {
                super::record::MAGIC_V1
            };
            bytes[4..8].copy_from_slice(&magic.to_be_bytes());
            bytes[36..40].copy_from_slice(&i32::from(flags & 0x3c).to_be_bytes());
        }
        bytes
    }

    /// Number of random inputs; few by default. `PROPTEST_CASES` sets another number.
    fn cases() -> u32 {
        std::env::var("PROPTEST_CASES")
            .ok()
            .and_then(|n| n.parse().ok())
            .unwrap_or(100)
    }

    proptest! {
        #![proptest_config(config())]

        #[test]
        fn any_record(bytes in bytes(400), v2: bool, flags: u8) {
            super::record(&bytes);
            super::record(&record_like(bytes, v2, flags));
        }

        #[test]
        fn any_queue(bytes in bytes(700)) {
            super::queue(&bytes);
        }

        #[test]
        fn any_index(bytes in bytes(900)) {
            super::index(&bytes);
        }

        #[test]
        fn any_checkpoint(bytes in bytes(200)) {
            super::checkpoint(&bytes);
        }
    }
}

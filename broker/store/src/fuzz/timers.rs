//! Fuzz targets for the files of timer messages, in our format and in that of Apache's broker.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::{temp_dir, with_crc, write};
use crate::commit_log::segment::file_name;
use crate::fs::disk::RealDisk;
use crate::timer::{
    ApacheTimerWheelFiles, TimerCheckpoint, TimerDeliveryProgress, TimerIndex, TimerIndexEntry,
    TimerIndexSummary, TimerProgressFiles,
};

/// Size of an entry of the timer index without its CRC.
const ENTRY: usize = 36;
const WHEEL_SLOT: usize = 32;

/// Reads our timer files. The input has three parts: the delivery progress, 8 bytes for the name of
/// an index file, and the entries of that file.
pub fn timers(bytes: &[u8]) {
    let _ = TimerIndexEntry::from_record(bytes);
    let Some((progress, rest)) = bytes.split_at_checked(TimerDeliveryProgress::LEN) else {
        return;
    };
    let Some((name, entries)) = rest.split_first_chunk() else {
        return;
    };

    let root = temp_dir();
    let dir = root.path();
    let empty_summary = [0; 16];
    let newest = with_crc(&[progress, &[0; TimerCheckpoint::LEN], &empty_summary].concat());
    write(&dir.join("newest"), &newest);
    let file: Vec<u8> = entries.chunks(ENTRY).flat_map(with_crc).collect();
    write(&dir.join(file_name(u64::from_be_bytes(*name))), &file);

    let opened = TimerProgressFiles::open(Arc::new(RealDisk), dir, None);
    let Ok((_, Some((stored, _)))) = opened else {
        panic!("any bytes are a progress");
    };
    assert_eq!(stored.encode(), progress);

    let mut earlier = stored;
    earlier.roll_back_clock(0, 0);
    std::hint::black_box((earlier.is_after(&stored), earlier.is_delivered(0, 0)));
    use_index(dir, stored.read_time_ms, Vec::new()).unwrap_or_else(|e| panic!("{e}"));
}

/// Opens the timer index and adds `entries` to it. Also adds a duplicate of each entry that the
/// index already has. Then takes all entries out of the index.
fn use_index(dir: &Path, from_ms: i64, mut entries: Vec<TimerIndexEntry>) -> io::Result<()> {
    let summary = TimerIndexSummary::default();
    let mut index = TimerIndex::open(Arc::new(RealDisk), dir.to_owned(), from_ms, summary)?;
    entries.extend(index.entries_stored_only_in(from_ms, 0..u64::MAX)?);
    index.add(&entries)?;
    index.for_each(from_ms, |_| Ok(()))?;
    index.skip_until(from_ms)?;
    std::hint::black_box((index.waiting(), index.next()));
    while index.take_due(i64::MAX)?.is_some() {}
    index.delete_files_before(i64::MAX)
}

/// Reads Apache's timer files. The input consists of `config/timercheck`, a slot of `timerwheel`,
/// and a file of `timerlog`.
pub fn apache_timers(bytes: &[u8]) {
    let (checkpoint, rest) = bytes.split_at(bytes.len().min(TimerCheckpoint::LEN));
    let (wheel, log) = rest.split_at(rest.len().min(WHEEL_SLOT));
    let root = temp_dir();
    write(&root.path().join("config/timercheck"), checkpoint);
    write(&root.path().join("timerwheel"), wheel);
    write(&root.path().join("timerlog").join(file_name(0)), log);

    let take_over = || {
        let files = ApacheTimerWheelFiles::new(root.path());
        let Some(checkpoint) = files.checkpoint()? else {
            return Ok(());
        };
        let (entries, from_ms) = files.read(checkpoint.last_read_time_ms, &|_, _| None)?;
        use_index(&root.path().join("timers"), from_ms, entries)
    };
    take_over().unwrap_or_else(|e| panic!("{e}"));
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use crate::fuzz::tests::{config, field};

    proptest! {
        #![proptest_config(config())]

        #[test]
        fn any_timers(progress in vec(field(), 16), name in prop_oneof![Just([0; 8]), field()], entries in vec((field(), field(), 0..5u32), 0..6)) {
            let mut bytes = [progress.concat(), name.to_vec()].concat();
            for (due, position, kind) in entries {
                bytes.extend([&due[..], &position, &[0; 8], &kind.to_be_bytes(), &position].concat());
            }
            super::timers(&bytes);
        }

        #[test]
        fn any_apache_timers(head in vec(field(), 11), units in vec((1..8u32, vec(field(), 4)), 0..6)) {
            let mut bytes = head.concat();
            for (magic, fields) in units {
                let size = 52u32.to_be_bytes();
                let magic = magic.to_be_bytes();
                bytes.extend([&size[..], &[0; 8], &magic, &fields.concat(), &[0; 4]].concat());
            }
            super::apache_timers(&bytes);
        }
    }
}

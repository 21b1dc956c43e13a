use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;

use proptest::prelude::*;

use super::*;
use crate::RealDisk;

const MINUTE: i64 = 60_000;

fn message(due_ms: i64, phy_offset: u64) -> TimerIndexEntry {
    TimerIndexEntry {
        due_ms,
        phy_offset,
        size: 300,
        topic_hash: 7,
        kind: TimerRecordKind::Message,
    }
}

fn open_index(dir: PathBuf, delivered_until_ms: i64) -> TimerIndex {
    let summary = TimerIndexSummary::default();
    TimerIndex::open(Arc::new(RealDisk), dir, delivered_until_ms, summary).unwrap()
}

fn hand_over(now_ms: i64) -> TimerHandOver {
    TimerHandOver {
        now_ms,
        precision_ms: 1000,
        roll_window_slots: 172_800,
        timer_log_file_size: 1040,
        last_record_location: Some((99, 100)),
        end_phy_offset: u64::MAX,
    }
}

#[derive(Clone, Debug)]
enum TimerOp {
    /// Adds messages. The first field is their due time, in minutes after the index's read time.
    /// The second field is the number of messages.
    Add(i64, u8),
    /// A message that was added is copied to the end of the log.
    Replace(prop::sample::Index),
    /// Time advances by this many minutes.
    Pass(i64),
    /// The process is killed. After the restart, the newest units of the queue are indexed again.
    /// The field is the number of these units.
    Kill(usize),
}

fn steps() -> impl Strategy<Value = Vec<TimerOp>> {
    let step = prop_oneof![
        4 => (0..90_i64, 1..5_u8).prop_map(|(minutes, count)| TimerOp::Add(minutes, count)),
        1 => any::<prop::sample::Index>().prop_map(TimerOp::Replace),
        2 => (1..40_i64).prop_map(TimerOp::Pass),
        1 => (0..6_usize).prop_map(TimerOp::Kill),
    ];
    prop::collection::vec(step, 1..40)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    /// Checks the timer index against a model, which is a simple set. After any sequence of
    /// additions, copies, deliveries and kills, each message must be delivered once and in order.
    /// The index must count each pending message exactly once.
    #[test]
    fn each_timer_message_is_delivered_once_when_it_is_due(steps in steps()) {
        let dir = tempfile::tempdir().unwrap();
        let mut now = 20 * MINUTE;
        let mut index = open_index(dir.path().join("timers"), now);
        let mut model = BTreeSet::new();
        let mut log = 0;
        let mut added: Vec<TimerIndexEntry> = Vec::new();

        for step in steps {
            match step {
                TimerOp::Add(minutes, count) => {
                    let units: Vec<_> = (0..count).map(|_| {
                        log += 1000;
                        message(now + minutes * MINUTE, log)
                    }).collect();
                    index.add(&units).unwrap();
                    model.extend(units.iter().map(|unit| (unit.due_ms, unit.phy_offset)));
                    added.extend(units);
                }
                TimerOp::Replace(which) => {
                    let Some((due, phy_offset)) = (!model.is_empty())
                        .then(|| *which.get(&model.iter().copied().collect::<Vec<_>>())) else { continue };
                    log += 1000;
                    let old = TimerIndexEntry { size: 0, kind: TimerRecordKind::Replaced, ..message(due, phy_offset) };
                    let units = [old, message(due, log)];
                    index.add(&units).unwrap();
                    model.remove(&(due, phy_offset));
                    model.insert((due, log));
                    added.extend(units);
                }
                TimerOp::Pass(minutes) => {
                    now += minutes * MINUTE;
                    while let Some((due, units)) = index.take_due(now - 1).unwrap() {
                        prop_assert!(due < now);
                        for unit in units {
                            prop_assert_eq!(model.pop_first(), Some((due, unit.phy_offset)));
                        }
                    }
                    prop_assert!(model.first().is_none_or(|(due, _)| *due >= now));
                    index.delete_files_before(now).unwrap();
                }
                TimerOp::Kill(again) => {
                    index = TimerIndex::open(Arc::new(RealDisk), dir.path().join("timers"), now, index.summary(now)).unwrap();
                    let again: Vec<_> = added.iter().rev().take(again).rev()
                        .filter(|unit| unit.due_ms >= now).copied().collect();
                    for batch in again.chunk_by(|unit, _| unit.kind == TimerRecordKind::Replaced) {
                        index.add(batch).unwrap();
                    }
                }
            }

            prop_assert_eq!(index.waiting().values().sum::<i64>(), model.len() as i64);
            let first = model.first().map(|(due, _)| *due);
            prop_assert!(first.is_none_or(|due| index.next().is_some_and(|next| next <= due)));
            let found: Vec<_> = index.entries_stored_only_in(now, 0..u64::MAX).unwrap();
            let found: Vec<_> = found.iter().map(|unit| (unit.due_ms, unit.phy_offset)).collect();
            prop_assert_eq!(found, model.iter().copied().collect::<Vec<_>>());
        }
    }

    /// Exports messages to upstream's timer wheel, and checks that all of them can be read back. A
    /// message whose due time lies beyond the wheel's window is stored in an earlier slot.
    #[test]
    fn pending_messages_round_trip_through_upstream_timer_files(minutes in prop::collection::vec(0..5000_i64, 0..60), is_wheel_stale: bool) {
        let dir = tempfile::tempdir().unwrap();
        let now = 1_797_550_900_000;
        let mut index = open_index(timer_dir(dir.path()), now);
        let units: Vec<_> = minutes.iter().zip(1..)
            .map(|(minutes, phy)| message(now + minutes * MINUTE, phy * 300)).collect();
        index.add(&units).unwrap();
        let upstream = ApacheTimerWheelFiles::new(dir.path());
        let progress = TimerDeliveryProgress { read_time_ms: now, delivered_phy_offset: 900, queue_offset: 61, ..Default::default() };
        let checkpoint = upstream.write(&index, &progress, &hand_over(now)).unwrap();
        prop_assert_eq!(upstream.checkpoint().unwrap(), Some(checkpoint));
        prop_assert_eq!((checkpoint.last_read_time_ms, checkpoint.timer_queue_offset), (now, 61));

        if is_wheel_stale {
            std::fs::write(dir.path().join("timerwheel"), []).unwrap();
        }
        let far = std::cell::Cell::new(0);
        let of_record = |phy_offset: u64, _| {
            far.set(far.get() + 1);
            units.iter().find(|unit| unit.phy_offset == phy_offset).copied()
        };
        let (mut found, read_time) = upstream.read(now, &of_record).unwrap();
        found.sort_by_key(|unit| unit.phy_offset);
        let waits = |unit: &&TimerIndexEntry| !progress.is_delivered(unit.due_ms, unit.phy_offset);
        prop_assert_eq!(found, units.iter().filter(waits).copied().collect::<Vec<_>>());
        prop_assert_eq!(read_time, now);

        let beyond = units.iter().filter(waits).filter(|unit| unit.due_ms - now >= 172_800_000);
        prop_assert_eq!(far.get(), beyond.count());
    }
}

#[test]
fn pending_messages_are_counted_by_topic_except_recalled_ones() {
    let dir = tempfile::tempdir().unwrap();
    let mut index = open_index(dir.path().join("timers"), 0);
    let other = TimerIndexEntry {
        topic_hash: 8,
        ..message(MINUTE, 3)
    };
    let delete = TimerIndexEntry {
        kind: TimerRecordKind::Delete,
        ..message(90 * MINUTE, 4)
    };
    index
        .add(&[message(MINUTE, 1), message(90 * MINUTE, 2), other, delete])
        .unwrap();

    let waiting = |index: &TimerIndex| {
        let mut waiting: Vec<_> = index.waiting().into_iter().filter(|w| w.1 != 0).collect();
        waiting.sort_unstable();
        waiting
    };
    assert_eq!(waiting(&index), [(7, 1), (8, 1)]);

    index.take_due(MINUTE).unwrap().unwrap();
    assert_eq!(waiting(&index), []);
    let index = open_index(dir.path().join("timers"), 2 * MINUTE);
    assert_eq!(waiting(&index), []);
}

#[test]
fn duplicate_index_entries_of_a_record_are_delivered_once() {
    let directory = tempfile::tempdir().unwrap();
    let mut index = open_index(directory.path().to_owned(), 0);
    let imported = message(MINUTE, 500);
    let mut rolled = imported;
    let mut without_hash = imported;
    (rolled.kind, without_hash.topic_hash) = (TimerRecordKind::Rolled, 0);
    index.add(&[imported, rolled, without_hash]).unwrap();
    assert_eq!(
        index.take_due(MINUTE).unwrap(),
        Some((MINUTE, vec![rolled]))
    );
}

#[test]
fn saved_timer_progress_is_trusted_unless_upstream_has_used_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let open = |power_lost, checkpoint: Option<&TimerCheckpoint>| {
        if power_lost {
            discard_unsynced_progress(&RealDisk, dir.path()).unwrap();
        }
        let (files, saved) =
            TimerProgressFiles::open(Arc::new(RealDisk), dir.path(), checkpoint).unwrap();
        (files, saved.map(|(progress, _)| progress))
    };
    let summary = TimerIndexSummary::default();
    let at = |read_time_ms| TimerDeliveryProgress {
        read_time_ms,
        delivered_phy_offset: 5,
        queue_offset: 6,
        ..TimerDeliveryProgress::default()
    };
    let (mut files, known) = open(false, None);
    assert_eq!(known, None);

    files.sync(&at(1), summary).unwrap();
    files.save(&at(2), summary).unwrap();
    assert_eq!(open(false, None).1, Some(at(2)), "killed");
    assert_eq!(open(true, None).1, Some(at(1)), "power cut");
    let mut checkpoint = TimerCheckpoint {
        last_read_time_ms: 3,
        ..TimerCheckpoint::default()
    };
    assert_eq!(open(false, Some(&checkpoint)).1, None);

    files
        .save_with_checkpoint(&checkpoint, &at(3), summary)
        .unwrap();
    assert_eq!(open(false, Some(&checkpoint)).1, Some(at(3)));
    checkpoint.version_counter += 1;
    assert_eq!(open(false, Some(&checkpoint)).1, None);
    assert_eq!(open(true, Some(&checkpoint)).1, None);
}

#[test]
fn timer_units_lost_in_a_power_cut_are_skipped() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("timers");
    let mut index = open_index(path.clone(), 0);
    index
        .add(&[message(5, 1), message(5, 2), message(5, 3)])
        .unwrap();
    let file = OpenOptions::new()
        .write(true)
        .open(path.join(file_name(0)))
        .unwrap();
    file.write_all_at(&[0; ENTRY_BYTES], ENTRY_BYTES as u64)
        .unwrap();
    file.set_len(3 * ENTRY_BYTES as u64 - 5).unwrap();
    let mut index = open_index(path, 0);
    index.add(&[message(5, 2), message(5, 3)]).unwrap();
    let (_, units) = index.take_due(5).unwrap().unwrap();
    assert_eq!(units, [message(5, 1), message(5, 2), message(5, 3)]);
}

#[test]
fn a_unit_that_a_power_cut_has_damaged_is_added_again() {
    let dir = tempfile::tempdir().unwrap();
    let units = [300, 600, 900].map(|phy_offset| message(MINUTE, phy_offset));
    let mut index = open_index(dir.path().to_owned(), 0);
    index.add(&units).unwrap();
    let file = OpenOptions::new().write(true).open(index.path(0)).unwrap();
    file.write_all_at(&[0; ENTRY_BYTES], ENTRY_BYTES as u64)
        .unwrap();

    let mut index = open_index(dir.path().to_owned(), 0);
    index.add(&units).unwrap();
    assert_eq!(index.waiting()[&7], 3);
    assert_eq!(index.take_due(MINUTE).unwrap().unwrap().1, units);
}

#[test]
fn a_flipped_bit_invalidates_the_saved_timer_progress() {
    let dir = tempfile::tempdir().unwrap();
    let open = || TimerProgressFiles::open(Arc::new(RealDisk), dir.path(), None).unwrap();
    let progress = TimerDeliveryProgress::default();
    let summary = TimerIndexSummary {
        next_serial: 5,
        entry_count: 3,
    };
    open().0.save(&progress, summary).unwrap();
    assert_eq!(open().1, Some((progress, summary)));

    let path = dir.path().join("newest");
    let content = std::fs::read(&path).unwrap();
    for position in 0..content.len() {
        let mut corrupted = content.clone();
        corrupted[position] ^= 1;
        std::fs::write(&path, corrupted).unwrap();
        assert_eq!(open().1, None, "byte {position}");
    }
}

/// Applies every kind of fault to an index file, while the index is open and while it is closed.
#[test]
fn every_fault_of_a_timer_file_is_detected() {
    let units = [300, 600, 900].map(|phy_offset| message(MINUTE, phy_offset));
    let content = Vec::from_iter((0..).zip(units).flat_map(|(n, unit)| unit.encode(n)));

    // `None` stands for a deleted file. An older version of a file is a truncated one.
    let mut faulty_contents = vec![None, Some(vec![0; content.len()])];
    for position in 0..content.len() {
        let mut flipped = content.clone();
        flipped[position] ^= 1 << (position % 8);
        faulty_contents.extend([Some(flipped), Some(content[..position].to_vec())]);
    }

    for faulty_content in faulty_contents {
        let dir = tempfile::tempdir().unwrap();
        let reopen = |summary| {
            TimerIndex::open(Arc::new(RealDisk), dir.path().to_owned(), 0, summary).unwrap()
        };
        let mut index = reopen(TimerIndexSummary::default());
        index.add(&units).unwrap();
        let summary = index.summary(0);
        assert!(!reopen(summary).is_corrupted());

        match &faulty_content {
            Some(bytes) => std::fs::write(index.path(0), bytes).unwrap(),
            None => std::fs::remove_file(index.path(0)).unwrap(),
        }
        // An entry that is added later must not make up for a lost one.
        index.add(&[message(90 * MINUTE, 1200)]).unwrap();

        for mut index in [reopen(summary), index] {
            assert!(index.entries_stored_only_in(0, 0..1000).is_err());
            assert!(index.take_due(MINUTE).is_err());
            assert!(index.is_corrupted(), "{faulty_content:?}");
            assert!(reopen(index.summary(0)).is_corrupted());
        }
    }
}

#[test]
fn damaged_entries_that_are_newer_than_the_summary_are_not_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let mut index = open_index(dir.path().to_owned(), 0);
    index.add(&[message(5, 1)]).unwrap();
    let summary = index.summary(0);
    index.add(&[message(5, 2), message(5, 3)]).unwrap();
    let file = OpenOptions::new().write(true).open(index.path(0)).unwrap();
    file.write_all_at(&[0; ENTRY_BYTES], ENTRY_BYTES as u64)
        .unwrap();

    let mut reopened =
        TimerIndex::open(Arc::new(RealDisk), dir.path().to_owned(), 0, summary).unwrap();
    let (_, units) = reopened.take_due(5).unwrap().unwrap();
    assert_eq!(units, [message(5, 1), message(5, 3)]);
}

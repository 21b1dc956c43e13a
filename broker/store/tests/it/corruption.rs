//! Corrupts the files of a store, and repairs them from a second store or gives them up.

use std::fs;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use store::{
    Disk, DiskUsage, GetMessageStatus, LogCopy, MessageStore, RealDisk, RepairOutcome, RepairPlan,
    StoppedLog, StoreBackgroundTaskKind, StoreConfig, VerifyCursor,
};
use tempfile::TempDir;

use crate::common::*;
use crate::frames::{commit_all, framed, lead};

const MESSAGE_COUNT: u8 = 100;
/// The message that most tests corrupt. It is in the first of three log files.
const VICTIM: usize = 20;

/// A stopped store with [`MESSAGE_COUNT`] messages in one queue.
pub(crate) struct Member {
    directory: TempDir,
    pub(crate) config: StoreConfig,
    pub(crate) records: Vec<Range<u64>>,
}

pub(crate) fn message_body(index: u8) -> Vec<u8> {
    vec![index + 1; 250]
}

pub(crate) fn all_bodies() -> Vec<Vec<u8>> {
    (0..MESSAGE_COUNT).map(message_body).collect()
}

impl Member {
    /// Members with the same `time_ms` have the same bytes in their logs.
    pub(crate) fn new(is_raft: bool, time_ms: i64) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let config = if is_raft {
            framed(directory.path())
        } else {
            small(directory.path())
        };
        let store = open_at(config.clone(), TestClock::at(time_ms));
        if is_raft {
            lead(&store, 1);
        }

        let mut records = Vec::new();
        for index in 0..MESSAGE_COUNT {
            let message = TestMessage {
                body: &message_body(index),
                key: "key",
                ..Default::default()
            };
            let appended = append(&store, "t", 0, &[message]).unwrap();
            store.drive_blocking();
            records.push(appended.phy_offset..appended.end_phy_offset);
        }
        commit_all(&store);
        store.shutdown();

        Self {
            directory,
            config,
            records,
        }
    }

    fn append_to_another_queue(&self) {
        let store = open_at(self.config.clone(), TestClock::at(1_000));
        if store.is_raft_log() {
            lead(&store, 1);
        }
        put(&store, "other", 0, b"later");
        commit_all(&store);
        store.shutdown();
    }

    /// Opens the store, and announces a repair task, so that reads wait instead of skipping.
    pub(crate) fn start(&self) -> Arc<MessageStore> {
        let store = open(self.config.clone());
        store.on_corruption(Box::new(|| {}));
        store
    }

    pub(crate) fn first_log_file(&self) -> PathBuf {
        let plain_directory = self.directory.path().join("commitlog");
        let directory = self.config.commit_log_path.as_ref();
        directory
            .unwrap_or(&plain_directory)
            .join(format!("{:020}", 0))
    }

    /// Flips a bit of the byte at this log position.
    fn corrupt(&self, position: u64) {
        let file_offset = position % self.config.segment_size;
        let file_name = format!("{:020}", position - file_offset);
        flip_bit(
            &self.first_log_file().with_file_name(file_name),
            file_offset,
        );
    }

    fn first_queue_file(&self) -> PathBuf {
        let directory = self.directory.path().join("consumequeue/t/0");
        directory.join(format!("{:020}", 0))
    }

    /// Deletes everything that is derived from the log, so that the next start reads the whole log.
    fn delete_derived_files(&self) {
        let root = self.directory.path();
        fs::remove_dir_all(root.join("consumequeue")).unwrap();
        for name in ["offsets", "queues", "flushed"] {
            fs::remove_file(root.join(name)).unwrap();
        }
    }

    fn quarantined_files(&self) -> Vec<Vec<u8>> {
        let entries = fs::read_dir(self.directory.path().join("quarantine")).unwrap();
        entries
            .map(|entry| fs::read(entry.unwrap().path()).unwrap())
            .collect()
    }
}

fn overwrite(path: &Path, position: u64, bytes: &[u8]) {
    let file = fs::OpenOptions::new().write(true).open(path).unwrap();
    file.write_all_at(bytes, position).unwrap();
}

fn flip_bit(path: &Path, position: u64) {
    let byte = fs::read(path).unwrap()[position as usize];
    overwrite(path, position, &[byte ^ (1 << (position % 8))]);
}

pub(crate) fn copy_for(plan: &RepairPlan, other: &MessageStore) -> LogCopy {
    let read = |range: &Range<u64>| {
        let mut bytes = Vec::new();
        let len = (range.end - range.start) as usize;
        other.read_range(range.start, len, &mut bytes).unwrap();
        bytes
    };
    LogCopy {
        wanted: read(&plan.wanted),
        anchor: read(&plan.anchor),
        preceding: read(&plan.preceding),
        confirm_offset: other.confirm_offset(),
    }
}

pub(crate) fn next_plan(store: &MessageStore) -> Option<RepairPlan> {
    let ranges = store.corruption_report().awaiting_repair;
    store.plan_repair(ranges.first()?.range.start).unwrap()
}

/// Repairs the log of a stopped store from `other`, as a starting broker does. Returns the number of
/// repairs.
pub(crate) fn repair_stopped(
    config: &StoreConfig,
    disk: &Arc<dyn Disk>,
    other: &MessageStore,
) -> u64 {
    let Ok(Some(log)) = StoppedLog::open_if_corrupted(config, disk) else {
        return 0;
    };

    let mut position = u64::MAX;
    while let Some(range) = log.range_before(position) {
        let plan = log.plan_repair(range.start).unwrap();
        let outcome = plan.map(|plan| log.repair(&plan, &copy_for(&plan, other)).unwrap());
        if outcome != Some(RepairOutcome::Repaired) {
            position = range.start;
        }
    }
    log.repaired_count()
}

/// Repairs the first listed range from `other`.
fn repair(store: &MessageStore, other: &MessageStore) -> RepairOutcome {
    let plan = next_plan(store).unwrap();
    store.repair(&plan, &copy_for(&plan, other)).unwrap()
}

/// Scrubs the whole log, and returns the ranges that await repair afterwards.
pub(crate) fn scrub(store: &MessageStore) -> Vec<Range<u64>> {
    let mut remaining = store.begin_scrub();
    while !remaining.is_empty() {
        store.scrub(&mut remaining, 5_000).unwrap();
    }
    let listed = store.corruption_report().awaiting_repair;
    listed.into_iter().map(|listed| listed.range).collect()
}

/// Reads the queue like a consumer, which repeats a read that has failed.
pub(crate) fn consume(store: &MessageStore) -> Vec<Vec<u8>> {
    let mut received = Vec::new();
    let mut offset = 0;
    for _ in 0..MESSAGE_COUNT {
        let (result, bytes, _) = get(store, &request("t", 0, offset, 32));
        received.extend(records(&bytes).into_iter().map(|r| body(r).to_vec()));
        offset = result.next_begin_offset;
    }
    assert_eq!(offset, i64::from(MESSAGE_COUNT));
    received
}

#[test]
fn a_flipped_bit_in_any_byte_of_a_record_is_withheld_and_repaired() {
    for is_raft in [false, true] {
        let member = Member::new(is_raft, 1_000);
        let other_member = Member::new(is_raft, 1_000);
        let store = member.start();
        let other = other_member.start();
        let file = member.first_log_file();
        let intact_bytes = fs::read(&file).unwrap();
        let victim = member.records[VICTIM].clone();
        let location = (victim.start, (victim.end - victim.start) as u32);

        // Of the body, only the first and the last bytes are tried.
        let middle_of_body = victim.start + 90..victim.start + 335;
        for position in victim.clone().filter(|at| !middle_of_body.contains(at)) {
            flip_bit(&file, position);

            let (result, bytes, _) = get(&store, &request("t", 0, VICTIM as i64 - 2, 32));
            assert_eq!(result.next_begin_offset, VICTIM as i64, "byte {position}");
            assert_eq!(records(&bytes).len(), 2);
            assert!(store.record_at(victim.start).is_err());
            assert!(store.record_at_known_position(victim.start).is_err());
            assert!(store.read_records(&[location], &mut Vec::new()).is_err());
            let cursor = &mut VerifyCursor::default();
            let intact_end = store.verify(100..victim.end, cursor).unwrap();
            assert_eq!(intact_end, victim.start);

            assert_eq!(repair(&store, &other), RepairOutcome::Repaired);
            assert!(fs::read(&file).unwrap() == intact_bytes, "byte {position}");
            assert!(store.corruption_report().awaiting_repair.is_empty());
        }
        assert_eq!(consume(&store), all_bodies());
    }
}

#[test]
fn a_consumer_gets_an_error_and_keeps_its_offset_while_a_record_awaits_repair() {
    let member = Member::new(false, 1_000);
    let store = member.start();
    flip_bit(&member.first_log_file(), member.records[VICTIM].start + 100);

    let (result, bytes, _) = get(&store, &request("t", 0, VICTIM as i64, 32));
    assert_eq!(result.status, GetMessageStatus::ServiceNotAvailable);
    assert_eq!(result.next_begin_offset, VICTIM as i64);
    assert!(bytes.is_empty());
}

#[test]
fn the_scrubber_finds_any_zeroed_block_and_two_partial_copies_repair_it() {
    const BLOCK: usize = 2048;

    for is_raft in [false, true] {
        let members = [(); 3].map(|()| Member::new(is_raft, 1_000));
        let [store, first, second] = members.each_ref().map(Member::start);
        let files = members.each_ref().map(Member::first_log_file);
        let intact_bytes = fs::read(&files[0]).unwrap();
        assert_eq!(scrub(&store), []);

        for start in (0..intact_bytes.len()).step_by(BLOCK) {
            // Each of the other members lacks another record of the block.
            let position = start as u64;
            overwrite(&files[0], position, &[0; BLOCK]);
            flip_bit(&files[1], position + 100);
            flip_bit(&files[2], position + 1_200);

            assert_eq!(scrub(&store).len(), 1, "block at {start}");
            assert_eq!(repair(&store, &first), RepairOutcome::Repaired);
            assert_eq!(repair(&store, &first), RepairOutcome::NoIntactCopy);
            assert_eq!(repair(&store, &second), RepairOutcome::Repaired);
            assert!(fs::read(&files[0]).unwrap() == intact_bytes, "{start}");

            overwrite(&files[1], 0, &intact_bytes);
            overwrite(&files[2], 0, &intact_bytes);
        }
        assert_eq!(scrub(&store), []);
    }
}

#[test]
fn a_record_of_another_history_is_not_a_copy() {
    let member = Member::new(false, 1_000);
    let other_member = Member::new(false, 2_000);
    let other = other_member.start();
    let store = member.start();
    assert_eq!(member.records, other_member.records);

    let victim = &member.records[VICTIM];
    overwrite(&member.first_log_file(), victim.start, &[0; 100]);
    assert_eq!(scrub(&store), std::slice::from_ref(victim));
    assert_eq!(repair(&store, &other), RepairOutcome::NoIntactCopy);

    // Without the records that follow, the record before the range tells the histories apart.
    let plan = next_plan(&store).unwrap();
    let unanchored_copy = LogCopy {
        anchor: Vec::new(),
        ..copy_for(&plan, &other)
    };
    let outcome = store.repair(&plan, &unanchored_copy).unwrap();
    assert_eq!(outcome, RepairOutcome::NoIntactCopy);

    // If that record is corrupted in the copy, only a confirmed record is accepted.
    let unconfirmed_copy = LogCopy {
        preceding: vec![0; unanchored_copy.preceding.len()],
        confirm_offset: victim.start,
        ..unanchored_copy
    };
    let outcome = store.repair(&plan, &unconfirmed_copy).unwrap();
    assert_eq!(outcome, RepairOutcome::Undecided);
}

#[test]
fn without_an_intact_copy_only_the_corrupted_record_is_lost() {
    // The bytes are in the size, the position, the body and the properties.
    for (is_raft, byte) in [false, true]
        .into_iter()
        .flat_map(|r| [3, 35, 100, 345].map(|b| (r, b)))
    {
        let member = Member::new(is_raft, 1_000);
        let store = member.start();
        let victim = member.records[VICTIM].clone();
        flip_bit(&member.first_log_file(), victim.start + byte);
        let file_bytes = fs::read(member.first_log_file()).unwrap();

        assert_eq!(scrub(&store), std::slice::from_ref(&victim));
        store.give_up(&next_plan(&store).unwrap()).unwrap();
        let corrupted_bytes = &file_bytes[victim.start as usize..victim.end as usize];
        assert_eq!(member.quarantined_files(), [corrupted_bytes]);
        let loss = store.corruption_report().latest_loss.unwrap();
        assert_eq!(
            loss.contains("offset 20 in queue 0 of the topic t"),
            byte == 100
        );

        let mut expected = all_bodies();
        expected.remove(VICTIM);
        assert_eq!(consume(&store), expected);
        assert_eq!(scrub(&store), []);

        // A new member copies the log past the lost record.
        let directory = tempfile::tempdir().unwrap();
        let replica = if is_raft {
            let replica = open(framed(directory.path()));
            crate::frames::copy(&store, &replica);
            commit_all(&replica);
            replica
        } else {
            let replica = open(small(directory.path()));
            while replica.written_offset() < store.written_offset() {
                let position = replica.written_offset();
                let mut bytes = Vec::new();
                store.read_range(position, 5_000, &mut bytes).unwrap();
                replica.append_raw(position, &bytes).unwrap();
                replica.drive_blocking();
            }
            replica
        };
        assert_eq!(consume(&replica), expected);
    }
}

#[test]
fn a_rebuild_from_the_log_keeps_the_records_after_a_corrupted_one() {
    // The last file is the one whose end recovery has to find.
    const LATE_VICTIM: usize = 96;

    for byte in [3, 35, 100, 345] {
        let member = Member::new(false, 1_000);
        let other_member = Member::new(false, 1_000);
        let position = member.records[LATE_VICTIM].start + byte;
        let file_start = position - position % member.config.segment_size;
        assert!(member.records.last().unwrap().end < file_start + member.config.segment_size);
        member.corrupt(position);
        member.delete_derived_files();

        let store = member.start();
        let (result, ..) = get(&store, &request("t", 0, LATE_VICTIM as i64 - 1, 32));
        assert_eq!(result.next_begin_offset, LATE_VICTIM as i64);
        assert_eq!(
            repair(&store, &other_member.start()),
            RepairOutcome::Repaired
        );
        assert_eq!(consume(&store), all_bodies());
    }
}

#[test]
fn a_skipped_last_record_returns_to_its_queue_unless_its_offset_is_taken() {
    for is_offset_taken in [false, true] {
        let [mut member, other_member] = [(); 2].map(|()| Member::new(false, 1_000));
        member.append_to_another_queue();
        other_member.append_to_another_queue();
        member.corrupt(member.records.last().unwrap().start + 35);
        member.delete_derived_files();

        // No background thread saves the entry, so the repair itself has to do that.
        member.config.spawns_background_threads = false;
        let store = member.start();
        let mut expected = all_bodies();
        assert_eq!(store.max_offset("t", 0), i64::from(MESSAGE_COUNT) - 1);
        if is_offset_taken {
            put(&store, "t", 0, b"newer");
            *expected.last_mut().unwrap() = b"newer".to_vec();
        }
        store.step(store::StoreBackgroundTaskKind::SyncQueues);

        let outcome = repair(&store, &other_member.start());
        assert_eq!(outcome, RepairOutcome::Repaired);
        assert_eq!(consume(&store), expected);

        crash(store);
        let store = member.start();
        assert_eq!(consume(&store), expected);
        let next_offset = put(&store, "t", 0, b"next").queue_offset;
        assert_eq!(next_offset, i64::from(MESSAGE_COUNT));
    }
}

#[test]
fn a_start_keeps_the_last_record_of_a_queue_if_any_of_its_bytes_is_corrupted() {
    let last_offset = i64::from(MESSAGE_COUNT) - 1;

    for (is_raft, is_last_in_log) in [(false, true), (false, false), (true, true), (true, false)] {
        let [member, other_member] = [(); 2].map(|()| Member::new(is_raft, 1_000));
        if !is_last_in_log {
            member.append_to_another_queue();
            other_member.append_to_another_queue();
        }
        let other = other_member.start();
        let victim = member.records.last().unwrap().clone();

        let middle_of_body = victim.start + 90..victim.start + 335;
        for position in victim.clone().filter(|at| !middle_of_body.contains(at)) {
            let case = format!(
                "{is_raft} {is_last_in_log} byte {}",
                position - victim.start
            );
            member.corrupt(position);

            let store = member.start();
            assert!(!store.was_log_replaced(), "{case}");
            assert_eq!(store.written_offset(), other.written_offset(), "{case}");
            assert_eq!(store.max_offset("t", 0), last_offset + 1, "{case}");
            let (result, ..) = get(&store, &request("t", 0, last_offset - 1, 32));
            assert_eq!(result.next_begin_offset, last_offset, "{case}");

            assert_eq!(repair(&store, &other), RepairOutcome::Repaired, "{case}");
            assert_eq!(consume(&store), all_bodies(), "{case}");
            store.shutdown();
        }
    }
}

#[test]
fn the_offset_of_a_lost_last_record_is_not_used_again() {
    for (is_raft, is_read) in [(false, false), (false, true), (true, false), (true, true)] {
        let member = Member::new(is_raft, 1_000);
        member.corrupt(member.records.last().unwrap().start + 60);

        let store = member.start();
        assert_eq!(scrub(&store).len(), 1);
        store.give_up(&next_plan(&store).unwrap()).unwrap();
        if is_read {
            assert_eq!(consume(&store).len(), usize::from(MESSAGE_COUNT) - 1);
        }
        store.shutdown();
        drop(store);

        let store = member.start();
        assert_eq!(store.max_offset("t", 0), i64::from(MESSAGE_COUNT));
        assert_eq!(consume(&store).len(), usize::from(MESSAGE_COUNT) - 1);
    }
}

#[test]
fn lost_records_at_the_end_of_a_queue_hide_no_message_and_are_truncated_with_it() {
    let member = Member::new(false, 1_000);
    let store = member.start();
    let records = [b"kept", b"late", b"lost", b"lost"].map(|body| put(&store, "short", 0, body));
    put(&store, "other", 0, b"last");
    store.shutdown();
    drop(store);
    for record in &records[2..] {
        member.corrupt(record.phy_offset + 60);
    }

    // A read replaces the entries of the lost records by fillers.
    let store = member.start();
    assert_eq!(scrub(&store).len(), 1);
    store.give_up(&next_plan(&store).unwrap()).unwrap();
    let (result, ..) = get(&store, &request("short", 0, 2, 32));
    assert_eq!(result.next_begin_offset, 4);
    store.shutdown();
    drop(store);

    let store = member.start();
    assert_eq!(store.offset_range("short", 0).unwrap(), (0, 4));
    store.truncate_to(records[1].phy_offset).unwrap();
    assert_eq!(store.offset_range("short", 0).unwrap(), (0, 1));
}

#[test]
fn a_member_whose_last_frame_header_is_corrupted_starts_and_knows_of_its_loss() {
    let member = Member::new(true, 1_000);
    let last_record = member.records.last().unwrap();
    member.corrupt(last_record.start - 20);
    member.corrupt(last_record.start + 20);

    let store = member.start();
    assert!(store.was_log_replaced());
    assert!(store.written_offset() < last_record.start);
}

#[test]
fn adjacent_corrupted_records_of_one_raft_entry_can_be_given_up() {
    let member = Member::new(true, 1_000);
    let store = open_at(member.config.clone(), TestClock::at(1_000));
    lead(&store, 1);
    let message = || TestMessage {
        body: &[7; 50],
        ..Default::default()
    };
    let batch = append(&store, "batch", 0, &[message(), message(), message()]).unwrap();
    store.drive_blocking();
    store.shutdown();
    drop(store);
    member.corrupt(batch.records[0].phy_offset + 100);
    member.corrupt(batch.records[1].phy_offset + 100);

    // The entry is committed only after the start.
    let store = member.start();
    assert_eq!(
        store.plan_repair(batch.records[1].phy_offset).unwrap(),
        None
    );
    commit_all(&store);
    assert_eq!(store.max_offset("batch", 0), 3);

    store.give_up(&next_plan(&store).unwrap()).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let replica = open(framed(directory.path()));
    crate::frames::copy(&store, &replica);
    assert_eq!(replica.written_offset(), store.written_offset());
}

#[test]
fn a_rebuild_from_a_raft_log_keeps_an_entry_with_a_corrupted_body() {
    let member = Member::new(true, 1_000);
    let other_member = Member::new(true, 1_000);
    let other = other_member.start();
    member.corrupt(member.records[VICTIM].start + 100);
    member.delete_derived_files();

    let store = member.start();
    assert_eq!(store.written_offset(), other.written_offset());
    commit_all(&store);
    let (result, ..) = get(&store, &request("t", 0, VICTIM as i64 - 1, 32));
    assert_eq!(result.next_begin_offset, VICTIM as i64);

    assert_eq!(repair(&store, &other), RepairOutcome::Repaired);
    assert_eq!(consume(&store), all_bodies());
}

#[test]
fn recovery_saves_the_bytes_that_it_removes() {
    let member = Member::new(false, 1_000);
    let end = member.records.last().unwrap().end;
    let file_start = end - end % member.config.segment_size;
    let file = member
        .first_log_file()
        .with_file_name(format!("{file_start:020}"));

    // Only the newest copies are kept.
    for round in 1..=20 {
        overwrite(&file, end - file_start, &[round; 30]);
        member.start().shutdown();
    }
    let mut copies = member.quarantined_files();
    copies.sort();
    assert_eq!(
        copies,
        Vec::from_iter((5..=20).map(|round| vec![round; 30]))
    );
}

#[test]
fn corrupted_queue_entries_are_rebuilt_from_the_log() {
    const UNIT_BYTES: u64 = 20;
    /// The position and the size. A wrong tag hash cannot be noticed by a read.
    const CHECKED_BYTES: u64 = 12;

    let member = Member::new(false, 1_000);
    let store = member.start();
    assert_eq!(consume(&store), all_bodies());
    let file = member.first_queue_file();
    let intact_bytes = fs::read(&file).unwrap();
    let check = |case: &str| {
        assert_eq!(consume(&store), all_bodies(), "{case}");
        assert!(fs::read(&file).unwrap() == intact_bytes, "{case}");
    };

    let unit_start = VICTIM as u64 * UNIT_BYTES;
    for position in unit_start..unit_start + CHECKED_BYTES {
        flip_bit(&file, position);
        check(&format!("a bit in byte {position}"));
    }
    for start in (0..intact_bytes.len() as u64 - 128).step_by(67) {
        overwrite(&file, start, &[0; 128]);
        check(&format!("zeros from byte {start}"));
    }

    // The unit points to the intact record of another offset.
    overwrite(&file, unit_start, &intact_bytes[..UNIT_BYTES as usize]);
    check("a misdirected write");

    let report = store.corruption_report();
    assert!(report.rebuilt_queue_entry_count > 0);
    assert_eq!((report.awaiting_repair.len(), report.lost_count), (0, 0));
}

#[test]
fn a_record_is_found_by_its_position_although_its_queue_entry_is_corrupted() {
    let member = Member::new(false, 1_000);
    let store = member.start();
    let unit_start = VICTIM as u64 * 20;

    for position in unit_start..unit_start + 12 {
        flip_bit(&member.first_queue_file(), position);
        let record = store.record_at(member.records[VICTIM].start).unwrap();
        let expected = message_body(VICTIM as u8);
        assert_eq!(record.as_deref().map(body), Some(&*expected), "{position}");
    }
}

#[test]
fn entries_whose_offsets_apache_has_shifted_are_delivered_unchanged() {
    let member = Member::new(false, 1_000);
    let store = member.start();
    assert_eq!(consume(&store), all_bodies());

    // Remove the victim's entry, and move the next entries up. The queue's last entries stay.
    let file = member.first_queue_file();
    let entries = fs::read(&file).unwrap();
    overwrite(&file, VICTIM as u64 * 20, &entries[(VICTIM + 1) * 20..]);

    let (_, bytes, _) = get(&store, &request("t", 0, VICTIM as i64, 8));
    let received = Vec::from_iter(records(&bytes).into_iter().map(body));
    assert_eq!(received, all_bodies()[VICTIM + 1..][..8]);
    assert_eq!(store.corruption_report(), Default::default());
}

#[test]
fn a_read_of_a_record_that_was_given_up_returns_the_next_record() {
    let member = Member::new(false, 1_000);
    let store = member.start();
    flip_bit(&member.first_log_file(), member.records[VICTIM].start + 100);
    assert_eq!(scrub(&store).len(), 1);
    store.give_up(&next_plan(&store).unwrap()).unwrap();

    let (result, bytes, _) = get(&store, &request("t", 0, VICTIM as i64, 1));
    assert_eq!(result.status, GetMessageStatus::Found);
    assert_eq!(body(&bytes), all_bodies()[VICTIM + 1]);
}

#[test]
fn a_body_that_imitates_a_record_is_not_taken_for_corruption() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(small(directory.path()));
    let first = put(&store, "t", 0, b"first");

    // Apache's records have no header checksum, so only the position has to be adjusted.
    let mut imitation = store.record_at(first.phy_offset).unwrap().unwrap().to_vec();
    let imitation_start = first.end_phy_offset + 88;
    imitation[28..36].copy_from_slice(&imitation_start.to_be_bytes());
    imitation.extend_from_slice(b"no record starts here");
    put(&store, "t", 0, &imitation);
    let end = put(&store, "t", 0, b"last").end_phy_offset;
    store.shutdown();
    drop(store);

    let store = open(small(directory.path()));
    for start in first.end_phy_offset..end {
        let cursor = &mut VerifyCursor::default();
        assert_eq!(store.verify(start..end, cursor).unwrap(), end);
    }
    assert_eq!(store.corruption_report(), Default::default());
}

fn assert_loss_is_reported_until_acknowledged(member: &Member) {
    for (is_reported, is_acknowledged) in [(true, false), (true, true), (false, false)] {
        let store = member.start();
        assert_eq!(store.has_lost_synced_records(), is_reported);
        if is_acknowledged {
            store.acknowledge_lost_records();
        }
        store.shutdown();
    }
}

#[test]
fn the_loss_of_the_whole_log_is_reported_until_it_is_acknowledged() {
    for is_raft in [false, true] {
        let member = Member::new(is_raft, 1_000);
        fs::remove_dir_all(member.first_log_file().parent().unwrap()).unwrap();
        fs::remove_dir_all(member.directory.path().join("consumequeue")).unwrap();
        assert_loss_is_reported_until_acknowledged(&member);
    }
}

#[test]
fn a_stopped_log_takes_no_record_from_another_history() {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    for is_raft in [false, true] {
        let member = Member::new(is_raft, 1_000);
        overwrite(&member.first_log_file(), 0, &[0; 200]);

        for (time_ms, repair_count) in [(2_000, 0), (1_000, 1)] {
            let other_member = Member::new(is_raft, time_ms);
            let other = other_member.start();
            assert_eq!(repair_stopped(&member.config, &disk, &other), repair_count);
        }
        assert_eq!(consume(&member.start()), all_bodies());
    }
}

#[test]
fn an_entry_in_the_lost_end_of_an_old_raft_file_is_repaired_when_it_is_needed() {
    let member = Member::new(true, 1_000);
    let other_member = Member::new(true, 1_000);
    let other = other_member.start();
    let file = fs::File::options()
        .write(true)
        .open(member.first_log_file());
    file.unwrap().set_len(member.records[10].start).unwrap();

    let store = member.start();
    let index = VICTIM as u64;
    assert!(store.frame(index).is_err());
    assert_eq!(repair(&store, &other), RepairOutcome::Repaired);
    assert_eq!(store.frame(index).unwrap(), other.frame(index).unwrap());
}

#[test]
fn a_missing_file_is_not_copied_from_a_member_that_has_lost_it_too() {
    let members = [(); 3].map(|()| Member::new(false, 1_000));
    let file_bytes = members[0].config.segment_size;
    let second_file = |member: &Member| {
        let name = format!("{file_bytes:020}");
        member.first_log_file().with_file_name(name)
    };
    fs::remove_file(second_file(&members[0])).unwrap();
    fs::remove_file(second_file(&members[1])).unwrap();
    let [store, without_copy, with_copy] = members.each_ref().map(Member::start);

    // A file that is given up stays missing, so that it can be put back.
    without_copy
        .give_up(&next_plan(&without_copy).unwrap())
        .unwrap();
    assert!(consume(&without_copy).len() < all_bodies().len());
    assert!(!second_file(&members[1]).exists());

    assert_eq!(repair(&store, &without_copy), RepairOutcome::NoIntactCopy);
    assert_eq!(repair(&store, &with_copy), RepairOutcome::Repaired);
    assert_eq!(consume(&store), all_bodies());

    // The new file must not keep later files from expiring.
    let modified = |path: PathBuf| fs::metadata(path).unwrap().modified().unwrap();
    let third_file = second_file(&members[0]).with_file_name(format!("{:020}", 2 * file_bytes));
    assert_eq!(modified(second_file(&members[0])), modified(third_file));
}

#[test]
fn a_loss_of_synced_records_is_reported_at_each_start_until_it_is_acknowledged() {
    for is_raft in [false, true] {
        let member = Member::new(is_raft, 1_000);
        member.corrupt(member.records.last().unwrap().start + 60);
        fs::remove_file(member.directory.path().join("offsets")).unwrap();
        fs::remove_dir_all(member.directory.path().join("consumequeue")).unwrap();
        assert_loss_is_reported_until_acknowledged(&member);
    }
}

/// A disk that reports a fixed usage, and counts the bytes that are read.
#[derive(Default)]
struct MeteredDisk {
    usage: DiskUsage,
    read_bytes: AtomicU64,
}

impl Disk for MeteredDisk {
    fn read_at(&self, file: &fs::File, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        self.read_bytes
            .fetch_add(buffer.len() as u64, Ordering::Relaxed);
        RealDisk.read_at(file, buffer, position)
    }

    fn write_at(&self, file: &fs::File, buffers: &[IoSlice<'_>], at: u64) -> io::Result<usize> {
        RealDisk.write_at(file, buffers, at)
    }

    fn sync_data(&self, file: &fs::File) -> io::Result<()> {
        RealDisk.sync_data(file)
    }

    fn usage(&self, _: &Path) -> io::Result<DiskUsage> {
        Ok(self.usage)
    }
}

#[test]
fn a_missing_oldest_file_expires_if_no_member_has_a_copy() {
    let mut member = Member::new(false, 1_000);
    member.config.spawns_background_threads = false;
    let file_bytes = member.config.segment_size;
    let expired_count = member
        .records
        .partition_point(|record| record.start < file_bytes);
    fs::remove_file(member.first_log_file()).unwrap();

    let store = member.start();
    let plan = next_plan(&store).unwrap();
    assert_eq!(plan.wanted, 0..file_bytes);
    store.give_up(&plan).unwrap();
    assert_eq!(store.corruption_report(), Default::default());
    assert_eq!(consume(&store), all_bodies()[expired_count..]);
    store.step(StoreBackgroundTaskKind::Clean);
    assert_eq!(store.min_offset("t", 0), expired_count as i64);

    crash(store);
    assert_eq!(member.start().min_phy_offset(), file_bytes);
}

#[test]
fn files_that_retention_or_apache_has_deleted_are_not_missing() {
    for is_apache in [false, true] {
        let mut member = Member::new(false, 1_000);
        member.config.spawns_background_threads = false;
        if is_apache {
            fs::remove_file(member.first_log_file()).unwrap();
            flip_bit(&member.directory.path().join("checkpoint"), 7);
        } else {
            let store = open_at(member.config.clone(), TestClock::at(i64::MAX / 2));
            store.delete_expired_now();
            store.step(StoreBackgroundTaskKind::Clean);
            crash(store);
        }

        let store = member.start();
        assert!(store.min_phy_offset() > 0, "{is_apache}");
        assert_eq!(store.corruption_report(), Default::default());
    }
}

#[test]
fn the_oldest_file_is_not_copied_back_to_a_disk_that_it_would_fill() {
    for (free_file_count, expects_repair) in [(15, false), (17, true)] {
        let mut member = Member::new(false, 1_000);
        member.config.clean_file_forcibly_enable = true;
        member.config.disk_space_clean_forcibly_ratio = 85;
        member.config.spawns_background_threads = false;
        fs::remove_file(member.first_log_file()).unwrap();

        let usage = DiskUsage {
            total_bytes: 100 * member.config.segment_size,
            free_bytes: free_file_count * member.config.segment_size,
        };
        let disk = Arc::new(MeteredDisk {
            usage,
            ..Default::default()
        });
        let store = try_open(member.config.clone(), TestClock::at(1_000), disk).unwrap();
        assert_eq!(store.is_file_missing(0), expects_repair);
        crash(store);

        // The decision holds, even if the disk has more space at the next start.
        member.config.clean_file_forcibly_enable = false;
        assert_eq!(member.start().is_file_missing(0), expects_repair);
    }
}

#[test]
fn a_log_that_is_truncated_inside_a_missing_file_continues_and_is_repaired() {
    let [member, other_member] = [(); 2].map(|()| Member::new(false, 1_000));
    let file_bytes = member.config.segment_size;
    let position = member.records[60].start;
    assert_eq!(position / file_bytes, 1);
    let name = format!("{file_bytes:020}");
    fs::remove_file(member.first_log_file().with_file_name(name)).unwrap();

    let store = member.start();
    let other = other_member.start();
    store.truncate_to(position).unwrap();
    assert_eq!(store.max_offset("t", 0), 60);
    assert!(!store.is_file_missing(position));
    while store.written_offset() < other.written_offset() {
        let end = store.written_offset();
        let mut bytes = Vec::new();
        other.read_range(end, 5_000, &mut bytes).unwrap();
        store.append_raw(end, &bytes).unwrap();
        store.drive_blocking();
    }

    assert_eq!(next_plan(&store).unwrap().wanted, file_bytes..position);
    assert_eq!(repair(&store, &other), RepairOutcome::Repaired);
    assert_eq!(consume(&store), all_bodies());
}

#[test]
fn a_step_of_the_repair_of_a_large_file_does_not_read_the_rest_of_that_file() {
    const FILE_BYTES: u64 = 1 << 30;

    // The first store has a record in the second file, and the other one in the first file.
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [config, other_config] = directories.each_ref().map(|directory| {
        let mut config = small(directory.path());
        config.segment_size = FILE_BYTES;
        config.spawns_background_threads = false;
        config
    });
    let other = open(other_config);
    let first_record_end = put(&other, "other", 0, b"first").end_phy_offset;
    let store = open(config.clone());
    store.start_at(FILE_BYTES).unwrap();
    put(&store, "t", 0, b"second");
    store.shutdown();
    drop(store);
    fs::write(config.root.join(format!("commitlog/{:020}", 0)), []).unwrap();

    let disk = Arc::new(MeteredDisk::default());
    let store = try_open(config, TestClock::at(1_000), disk.clone()).unwrap();
    disk.read_bytes.store(0, Ordering::Relaxed);
    let mut copy = LogCopy {
        confirm_offset: first_record_end,
        ..LogCopy::default()
    };
    other.read_range(0, usize::MAX, &mut copy.wanted).unwrap();
    let outcome = store.repair(&next_plan(&store).unwrap(), &copy).unwrap();

    assert_eq!(outcome, RepairOutcome::Repaired);
    let listed = store.corruption_report().awaiting_repair;
    assert_eq!(listed[0].range, first_record_end..FILE_BYTES);
    assert!(disk.read_bytes.load(Ordering::Relaxed) < FILE_BYTES / 8);
}

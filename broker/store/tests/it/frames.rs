//! Tests of the Raft log, in which every entry is a frame.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use store::{
    FRAME_HEADER, MessageStore, PutError, RaftEntryId, RaftFrameHeader, RaftLogOpenState,
    StoreConfig,
};

use crate::common::*;

const OWN: u32 = 1;

pub(crate) fn framed(root: &Path) -> StoreConfig {
    let mut config = small(root);
    config.commit_log_path = Some(root.join("dledger-n0"));
    config.raft_log = Some(RaftLogOpenState::default());
    config
}

/// Makes this store the leader: appends an entry without messages, commits that entry, and opens
/// the gate that lets the store accept messages.
pub(crate) fn lead(store: &MessageStore, term: u64) {
    let frame = store.append_entry(term, OWN, b"").unwrap();
    store.drive_blocking();
    store.advance_confirm(frame.end());
    store.drive_blocking();
    store.open_gate(term).unwrap();
}

pub(crate) fn commit_all(store: &MessageStore) {
    store.advance_confirm(store.written_offset());
    store.drive_blocking();
}

/// Copies all missing entries from one store to another.
pub(crate) fn copy(from: &MessageStore, to: &MessageStore) {
    for index in to.last_entry().index + 1..=from.last_entry().index {
        let frame = from.frame(index).unwrap().unwrap();
        let mut bytes = Vec::new();
        from.read_frame(&frame, &mut bytes).unwrap();
        to.append_received(&frame, &bytes).unwrap();
        to.drive_blocking();
    }
}

fn frames(store: &MessageStore) -> Vec<RaftFrameHeader> {
    (store.compacted_entry().index + 1..=store.last_entry().index)
        .map(|index| store.frame(index).unwrap().unwrap())
        .collect()
}

fn fill(store: &MessageStore, count: u8) {
    for i in 0..count {
        put(
            store,
            "t",
            i32::from(i % 3),
            &vec![i; 100 + usize::from(i) * 10],
        );
    }
}

#[test]
fn exactly_the_committed_entries_are_visible_also_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(framed(dir.path()));
    assert_eq!(
        append(&store, "t", 0, &[TestMessage::default()]),
        Err(PutError::NotLeader)
    );

    lead(&store, 1);
    let batch = [TestMessage {
        body: b"both",
        key: "k",
        ..TestMessage::default()
    }; 2];
    let first = append(&store, "t", 0, &batch).unwrap();

    store.drive_blocking();
    assert_eq!(store.max_offset("t", 0), 0);
    let frame = store.frame(2).unwrap().unwrap();
    assert_eq!(
        (frame.term, frame.end(), first.phy_offset),
        (
            1,
            first.end_phy_offset,
            frame.phy_offset + FRAME_HEADER as u64
        )
    );

    store.advance_confirm(frame.end());
    store.drive_blocking();
    assert_eq!(bodies(&store, "t", 0, 0), [b"both", b"both"]);
    let later = put(&store, "t", 0, b"later");
    assert_eq!((later.queue_offset, store.max_offset("t", 0)), (2, 2));

    for clean in [true, false] {
        let kept = frames(&store);
        wait(|| store.flushed_offset() == store.written_offset() || !clean);
        let store_again = {
            if clean {
                store.shutdown();
            }
            open(framed(&{
                let copy = dir.path().join(format!("copy-{clean}"));
                copy_tree(dir.path(), &copy);
                copy
            }))
        };
        assert_eq!(frames(&store_again), kept);
        assert!(store_again.max_offset("t", 0) <= 2);

        store_again.advance_confirm(first.end_phy_offset);
        store_again.drive_blocking();
        assert_eq!(bodies(&store_again, "t", 0, 0).len(), 2);
        store_again.advance_confirm(later.end_phy_offset);
        store_again.drive_blocking();
        assert_eq!(bodies(&store_again, "t", 0, 2), [b"later"]);
        assert_eq!(put_again(&store_again).queue_offset, 3);
    }
}

#[test]
fn the_earliest_message_is_found_after_entries_without_records() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(framed(dir.path()));
    store.append_entry(1, OWN, b"").unwrap();
    lead(&store, 2);
    assert_eq!(store.earliest_message_time().unwrap(), -1);
    put(&store, "t", 0, b"first");
    commit_all(&store);
    let stored_at = store.store_time_at("t", 0, 0).unwrap();
    assert_eq!(store.earliest_message_time().ok(), stored_at);
}

/// Appends a message after another leader took over.
fn put_again(store: &MessageStore) -> store::AppendResult {
    lead(store, store.last_entry().term + 1);
    put(store, "t", 0, b"next")
}

fn copy_tree(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name();
        if name.to_str().unwrap().starts_with("copy") {
            continue;
        }
        let target = to.join(&name);
        if entry.file_type().unwrap().is_dir() {
            copy_tree(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

#[test]
fn a_follower_has_an_identical_log_and_can_continue_as_leader() {
    let a = tempfile::tempdir().unwrap();
    let b = tempfile::tempdir().unwrap();
    let leader = open(framed(a.path()));
    let follower = open(framed(b.path()));
    lead(&leader, 1);
    fill(&leader, 100);
    commit_all(&leader);
    copy(&leader, &follower);
    assert_eq!(frames(&leader), frames(&follower));
    assert_eq!(follower.max_offset("t", 0), 0);
    assert_eq!(
        follower.open_gate(2),
        Err(PutError::Busy(
            "messages of earlier leaders are not in their queues yet"
        ))
    );

    commit_all(&follower);
    for queue_id in 0..3 {
        assert_eq!(
            bodies(&leader, "t", queue_id, 0),
            bodies(&follower, "t", queue_id, 0)
        );
    }

    lead(&follower, 2);
    leader.close_gate();
    assert_eq!(
        append(&leader, "t", 0, &[TestMessage::default()]),
        Err(PutError::NotLeader)
    );

    let next = put(&follower, "t", 0, b"of the new leader");
    assert_eq!(next.queue_offset, 34);
    leader.start_dispatching_from_log().unwrap();
    copy(&follower, &leader);
    commit_all(&leader);
    assert_eq!(bodies(&leader, "t", 0, 34), [b"of the new leader"]);
}

#[test]
fn uncommitted_entries_of_a_deposed_leader_are_rolled_back_with_their_queue_offsets() {
    let a = tempfile::tempdir().unwrap();
    let b = tempfile::tempdir().unwrap();
    let old = open(framed(a.path()));
    let new = open(framed(b.path()));
    lead(&old, 1);
    fill(&old, 60);
    copy(&old, &new);
    let agreed = old.last_entry().index;

    fill(&old, 30);
    // The other members committed the first sixty entries, but the old leader does not know it.
    commit_all(&new);
    lead(&new, 2);
    fill(&new, 9);
    commit_all(&new);
    old.close_gate();
    old.truncate_from(agreed + 1).unwrap();
    assert_eq!(
        old.last_entry(),
        RaftEntryId {
            index: agreed,
            term: 1
        }
    );

    copy(&new, &old);
    commit_all(&old);
    assert_eq!(frames(&old), frames(&new));
    for queue_id in 0..3 {
        assert_eq!(
            bodies(&old, "t", queue_id, 0),
            bodies(&new, "t", queue_id, 0)
        );
    }

    // Committed entries cannot be removed.
    assert!(old.truncate_from(agreed).is_err());
    assert!(old.truncate_from(old.last_entry().index + 1).is_ok());
}

/// A truncation must also remove the padding before an entry that was the first one in a new file.
/// The position of the next entry must depend only on the last remaining entry, and not on the
/// entry that was removed or damaged.
#[test]
fn padding_is_truncated_with_the_entry_that_caused_it() {
    for torn in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut store = open(framed(dir.path()));
        lead(&store, 1);
        fill(&store, 60);
        let all = frames(&store);
        let size = store.segment_size();
        let rolled = all
            .iter()
            .position(|f| f.index > 1 && f.phy_offset.is_multiple_of(size))
            .unwrap();
        let before = all[rolled - 1];
        let first = all[rolled];
        assert!(before.end() < first.phy_offset, "there is padding");

        if torn {
            store.shutdown();
            drop(store);
            let path = dir
                .path()
                .join(format!("dledger-n0/{:020}", first.phy_offset));
            fs::write(path, vec![0; size as usize]).unwrap();
            store = open(framed(dir.path()));
        } else {
            store.close_gate();
            store.truncate_from(first.index).unwrap();
        }

        assert_eq!(store.last_entry().index, before.index);
        assert_eq!(store.appended_offset(), before.end());
        let next = store.append_entry(2, OWN, b"").unwrap();
        assert_eq!((next.index, next.phy_offset), (first.index, before.end()));
        store.drive_blocking();
        crash(store);
        assert_eq!(frames(&open(framed(dir.path()))).last(), Some(&next));
    }
}

#[test]
fn recovery_ends_the_log_before_the_first_incomplete_frame() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(framed(dir.path()));
    lead(&store, 1);
    fill(&store, 40);
    let all = frames(&store);
    store.shutdown();
    drop(store);

    for torn in [38, 20, 7] {
        let frame = all[torn];
        let size = 16 << 10;
        let path = dir
            .path()
            .join(format!("dledger-n0/{:020}", frame.phy_offset / size * size));
        let mut bytes = fs::read(&path).unwrap();
        bytes[(frame.end() % size) as usize - 1] ^= 1;
        fs::write(&path, bytes).unwrap();
        let store = open(framed(dir.path()));
        assert_eq!(frames(&store), all[..torn]);
        crash(store);
    }

    let store = open(framed(dir.path()));
    commit_all(&store);
    lead(&store, 2);
    fill(&store, 40);
    let all = frames(&store);
    crash(store);
    assert_eq!(frames(&open(framed(dir.path()))), all);
}

#[test]
fn the_table_of_entries_is_built_from_the_log_when_its_files_are_missing_or_wrong() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(framed(dir.path()));
    lead(&store, 1);
    fill(&store, 50);
    commit_all(&store);
    lead_again(&store, 2);
    fill(&store, 50);
    let all = frames(&store);
    let log = dir.path().join("dledger-n0");
    let tables = || -> Vec<_> {
        fs::read_dir(&log)
            .unwrap()
            .map(|e| e.unwrap().path())
            .filter(|p| p.extension().is_some_and(|e| e == "frames"))
            .collect()
    };
    wait(|| tables().len() > 2);
    store.shutdown();
    drop(store);

    let damages: [&dyn Fn(&Path); 4] = [
        &|_| {},
        &|path| fs::remove_file(path).unwrap(),
        &|path| fs::write(path, [0; 40]).unwrap(),
        &|path| fs::write(path, [0, 0, 0, 0, 0, 0, 0, 9, 0, 0, 1, 1]).unwrap(),
    ];

    for damage in damages {
        tables().iter().for_each(|path| damage(path));
        let store = open(framed(dir.path()));
        assert_eq!(frames(&store), all);
        for frame in &all {
            assert_eq!(store.entry_term(frame.index).unwrap(), Some(frame.term));
        }
        assert_eq!(store.entry_term(0).unwrap(), Some(0));
        assert_eq!(store.entry_term(all.len() as u64 + 1).unwrap(), None);
        crash(store);
    }
}

fn lead_again(store: &MessageStore, term: u64) {
    store.close_gate();
    store.start_dispatching_from_log().unwrap();
    lead(store, term);
}

/// A clock whose time is much later than the modification times of the files. The clock also counts
/// the retention runs: each run asks the clock for the current hour.
#[derive(Default)]
struct RetentionCountingClock(AtomicU64);

impl store::Clock for RetentionCountingClock {
    fn now_ms(&self) -> i64 {
        4_000_000_000_000
    }

    fn local_hour(&self) -> u8 {
        self.0.fetch_add(1, Ordering::SeqCst);
        12
    }
}

#[test]
fn retention_keeps_index_and_term_of_the_last_deleted_entry() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = framed(dir.path());
    config.file_reserved_hours = 0;
    config.clean_resource_interval = std::time::Duration::from_millis(1);
    let store = open(config.clone());
    lead(&store, 3);
    fill(&store, 100);
    let before = frames(&store);

    commit_all(&store);
    wait(|| store.flushed_offset() == store.written_offset());
    store.shutdown();
    drop(store);
    let rounds = Arc::new(RetentionCountingClock::default());
    let store = MessageStore::open(config.clone(), rounds.clone()).unwrap();
    commit_all(&store);

    // Even a committed entry may still be needed. So retention deletes expired entries only up to
    // the limit that `allow_deletion_before` has set.
    let applied = before
        .iter()
        .find(|f| f.phy_offset == store.segment_size())
        .unwrap();
    store.allow_deletion_before(applied.index - 1).unwrap();
    store.delete_expired_now();
    let now = rounds.0.load(Ordering::SeqCst);
    wait(|| rounds.0.load(Ordering::SeqCst) > now + 2);
    assert_eq!(store.min_phy_offset(), 0);

    store.allow_deletion_before(applied.index).unwrap();
    store.delete_expired_now();
    wait(|| store.min_phy_offset() == applied.phy_offset);
    store
        .allow_deletion_before(store.last_entry().index)
        .unwrap();
    store.delete_expired_now();
    wait(|| store.compacted_entry().index > 0);
    wait(|| store.min_phy_offset() == store.written_offset() / (16 << 10) * (16 << 10));
    let compacted = store.compacted_entry();
    assert_eq!(compacted.term, 3);
    assert_eq!(
        frames(&store),
        before[compacted.index as usize..],
        "what is left"
    );
    assert_eq!(store.entry_term(compacted.index).unwrap(), Some(3));
    assert_eq!(store.frame(compacted.index).unwrap(), None);

    crash(store);
    let store = MessageStore::open(config, rounds).unwrap();
    assert_eq!(store.compacted_entry(), compacted);
    assert_eq!(frames(&store), before[compacted.index as usize..]);
}

#[test]
fn a_recreated_topic_starts_at_zero_despite_a_late_record_of_the_deleted_one() {
    let dir = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    let store = open(framed(dir.path()));
    let follower = open(framed(other.path()));
    lead(&store, 1);
    for _ in 0..5 {
        put(&store, "t", 0, b"old");
    }
    commit_all(&store);
    copy(&store, &follower);
    commit_all(&follower);

    // The follower deletes the topic while a producer can still append to the leader's queue.
    follower.delete_topic("t").unwrap();
    put(&store, "t", 0, b"late");
    store.delete_topic("t").unwrap();
    put(&store, "t", 0, b"new");
    put(&store, "t", 0, b"newer");
    commit_all(&store);
    copy(&store, &follower);
    commit_all(&follower);
    for store in [&store, &follower] {
        let queue = store.find_queue("t", 0).unwrap();
        assert_eq!((queue.min_offset(), queue.max_offset()), (0, 2));
        assert_eq!(store.query_consume_queue("t", 0, 0, 5).unwrap().len(), 2);
    }
}

#[test]
fn entries_that_are_larger_than_the_ring_are_appended_and_replicated() {
    const MIB: usize = 1 << 20;
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [leader, follower] = dirs.each_ref().map(|dir| {
        let mut config = framed(dir.path());
        config.segment_size = 8 << 20;
        open(config)
    });
    lead(&leader, 1);
    follower.start_dispatching_from_log().unwrap();

    // The ring has 2 MiB. The second batch also needs padding, because it starts a new segment.
    let body = [7; 8 << 10];
    let message = || TestMessage {
        body: &body,
        ..TestMessage::default()
    };
    let batch = Vec::from_iter(std::iter::repeat_with(message).take(5 * MIB / body.len()));
    for _ in 0..2 {
        append(&leader, "t", 0, &batch).unwrap();
        leader.drive_blocking();
        assert!(follower.has_capacity(leader.appended_offset() - follower.appended_offset()));
        copy(&leader, &follower);
    }
    commit_all(&follower);
    assert_eq!(follower.max_offset("t", 0), 2 * batch.len() as i64);
    assert_eq!(frames(&follower), frames(&leader));

    // Once its content is written, the ring returns to its size.
    for _ in 0..2 * MIB / body.len() {
        put(&leader, "t", 0, &body);
    }
    assert_eq!(leader.stats().tail_cache_bytes, 2 * MIB);
}

#[test]
fn an_entry_that_cannot_be_replicated_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = framed(dir.path());
    config.segment_size = 2 * RaftFrameHeader::MAX_FRAME_LEN;
    let store = open(config);

    let body = vec![0; RaftFrameHeader::MAX_FRAME_LEN as usize];
    let result = store.append_entry(1, OWN, &body);
    assert!(
        matches!(result, Err(PutError::MessageTooLarge { .. })),
        "{result:?}"
    );
}

#[test]
fn nothing_is_appended_to_a_topic_while_it_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(framed(dir.path()));
    lead(&store, 1);
    put(&store, "t", 0, b"before");
    store.set_topic_blocked("t", true);
    let refused = append(&store, "t", 0, &[TestMessage::default()]);
    assert!(matches!(refused, Err(PutError::Busy(_))), "{refused:?}");
    put(&store, "u", 0, b"another");
    store.set_topic_blocked("t", false);
    put(&store, "t", 0, b"behind");
    commit_all(&store);
    assert_eq!(store.max_offset("t", 0), 2);
}

#[test]
fn a_discarded_log_restarts_at_the_first_entry_of_the_leader() {
    let a = tempfile::tempdir().unwrap();
    let b = tempfile::tempdir().unwrap();
    let leader = open(framed(a.path()));
    lead(&leader, 1);
    fill(&leader, 100);
    commit_all(&leader);
    let behind = open(framed(b.path()));
    lead(&behind, 1);
    fill(&behind, 20);
    commit_all(&behind);
    let first = frames(&leader)
        .into_iter()
        .find(|f| f.phy_offset == 32 << 10)
        .unwrap();
    let entry = RaftEntryId {
        index: first.index - 1,
        term: 1,
    };
    let is_reading = AtomicBool::new(false);

    std::thread::scope(|scope| {
        // `start_after` discards entries while another thread reads them. As soon as the reader
        // finds an entry gone, `compacted_entry` must show that the entry was discarded.
        scope.spawn(|| {
            wait(|| {
                is_reading.store(true, Ordering::SeqCst);
                behind.frame(2).unwrap().is_none()
            });
            assert_eq!(behind.compacted_entry(), entry);
        });
        wait(|| is_reading.load(Ordering::SeqCst));
        behind.start_after(entry, first.phy_offset).unwrap();
    });

    assert_eq!((behind.last_entry(), behind.max_offset("t", 0)), (entry, 0));
    crash(behind);
    let behind = open(framed(b.path()));
    assert_eq!(
        (behind.last_entry(), behind.written_offset()),
        (entry, 32 << 10)
    );

    copy(&leader, &behind);
    commit_all(&behind);
    assert_eq!(frames(&behind), frames(&leader)[entry.index as usize..]);
    let min = behind.min_offset("t", 0);
    assert!(min > 0);
    assert_eq!(bodies(&behind, "t", 0, min), bodies(&leader, "t", 0, min));

    behind.shutdown();
    drop(behind);
    let behind = open(framed(b.path()));
    assert_eq!(bodies(&behind, "t", 0, min), bodies(&leader, "t", 0, min));
}

#[test]
fn the_log_of_one_mode_is_refused_in_the_other() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(framed(dir.path()));
    lead(&store, 1);
    store.shutdown();
    drop(store);
    let clock = || TestClock::at(0);
    let refused = |config| match MessageStore::open(config, clock()) {
        Err(store::StoreError::Unsupported(text)) => text,
        other => panic!("{:?}", other.map(|_| ())),
    };
    assert!(refused(small(dir.path())).contains("dledger group"));
    let plain = tempfile::tempdir().unwrap();
    let store: Arc<MessageStore> = open(small(plain.path()));
    put(&store, "t", 0, b"x");
    store.shutdown();
    drop(store);
    assert!(refused(framed(plain.path())).contains("without enableDLegerCommitLog"));
}

/// After a power cut that damaged the end of the log, recovery starts reading the log at the
/// position up to which the queues and the index were last synced.
#[test]
fn recovery_after_a_power_cut_reads_only_the_log_tail() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(framed(dir.path()));
    lead(&store, 1);
    fill(&store, 100);
    commit_all(&store);
    store.shutdown();
    drop(store);
    let store = open(framed(dir.path()));
    commit_all(&store);
    lead(&store, 2);
    for _ in 0..30 {
        put(&store, "t", 0, b"tail");
    }
    commit_all(&store);

    let all = frames(&store);
    let synced = all[101].phy_offset;
    let torn = all[all.len() - 10];
    let offsets = dir.path().join("offsets");
    let field = |at| i64_at(&fs::read(&offsets).unwrap(), at) as u64;
    wait(|| field(64) > torn.end());
    assert!(
        field(72) <= synced,
        "queues and index were not synced since"
    );

    crash(store);
    let size = 16 << 10;
    let path = dir
        .path()
        .join(format!("dledger-n0/{:020}", torn.phy_offset / size * size));
    let mut bytes = fs::read(&path).unwrap();
    bytes[(torn.phy_offset % size) as usize..].fill(0);
    fs::write(&path, bytes).unwrap();
    crate::power::another_boot(dir.path());
    let store = open(framed(dir.path()));
    assert_eq!(frames(&store), all[..all.len() - 10]);
    assert!(store.stats().recovery_scanned_record_count < 30);

    let mut config = framed(dir.path());
    config.raft_log = Some(RaftLogOpenState {
        committed_phy_offset: 0,
    });
    commit_all(&store);
    assert_eq!(bodies(&store, "t", 0, 34).len(), 30 - 10);
}

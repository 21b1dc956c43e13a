//! Generated histories in which the log of one member is corrupted during each episode.
//!
//! The audit allows no additional loss, so the corruption stays within the promises of
//! `docs/guarantees.md`:
//!
//! - Another member keeps an intact copy. If there is no such member, the fault hits an
//!   *expendable* message, which the ledger does not know.
//! - The corrupted records lie before the durable end, where they cannot be torn writes.
//! - If recovery may replay a record while no other member runs, only its body is corrupted.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use broker_core::metadata::topic::TRANS_HALF_TOPIC;
use fastrand::Rng;
use harness::simulation::{run_seeds, selected_seeds};
use harness::{Corruption, send_request};
use protocol::message::{MAGIC_V1, MessageRecordView};
use tokio::time::sleep;

use crate::client::{HALF_MESSAGE_PROPERTIES, Target};
use crate::corruption::report;
use crate::faults::{Episode, Fault};
use crate::generator::EpisodeGenerator;
use crate::history::History;
use crate::lost_tail::{DURABLE_MS, SYNC_MS};
use crate::retention::fill_log_file;
use crate::topology::{Mode, ServerId, Topology};

const MODES: [Mode; 7] = [
    Mode::Unreplicated,
    Mode::FixedAsync,
    Mode::FixedSync,
    Mode::FailoverAsync,
    Mode::FailoverPreferred,
    Mode::FailoverRequired,
    Mode::DLedger,
];
/// The seeds that run by default. `./test.sh system` runs more.
const SEEDS: Range<u64> = 0..12;
const EPISODES: usize = 3;
const MAX_CORRUPTIONS: usize = 8;
/// The time within which a member repairs the ranges that it has found, if all members are up.
const REPAIR_LIMIT_MS: u64 = 2_000;
/// A transaction that was opened before an episode is committed this long after its start.
const COMMIT_DELAY_MS: Range<u64> = 550..1_500;
/// The topic of the messages that are corrupted if no other member keeps a copy.
const EXPENDABLE_TOPIC: &str = "expendable";

/// The log positions of a record, and of two of its parts.
struct RecordLayout {
    whole: Range<u64>,
    body: Range<u64>,
    properties: Range<u64>,
}

/// The parts of a broker group's log that have expired or were corrupted in earlier episodes.
#[derive(Clone, Default)]
struct GroupLog {
    /// The files before this position may have expired on any member.
    expired_end: u64,
    /// The positions of the expendable records that were corrupted. A filler may have replaced such
    /// a record, and is given up again if it is corrupted too.
    expendable_records: Vec<Range<u64>>,
}

/// The records of each topic, in the order of the log.
type RecordsByTopic = BTreeMap<String, Vec<RecordLayout>>;

#[test]
fn every_history_with_a_corrupted_log_keeps_its_promises() {
    run_seeds(selected_seeds(SEEDS), run);
}

fn run(seed: u64) {
    let mut rng = Rng::with_seed(seed);
    let mode = MODES[seed as usize % MODES.len()];
    let topology = Topology::draw_with_mode(mode, seed, &mut rng);
    let history = &mut History::start(topology, rng.u64(..));

    let mut logs = vec![GroupLog::default(); topology.groups.into()];
    for _ in 0..EPISODES {
        let group = rng.u8(..topology.groups);
        run_episode(history, group, &mut logs[usize::from(group)], &mut rng);
    }
}

fn generator<'a>(history: &History, group: u8, rng: &'a mut Rng) -> EpisodeGenerator<'a> {
    EpisodeGenerator {
        rng,
        topology: history.cluster.topology,
        master: history.master(group),
    }
}

fn master_target(history: &History, group: u8) -> Target {
    let address = history.cluster.address(history.master(group));
    Target { group, address }
}

/// Runs an episode in which a log is corrupted, and in which its older files may expire.
fn run_episode(history: &mut History, group: u8, log: &mut GroupLog, rng: &mut Rng) {
    let topology = history.cluster.topology;
    let unexpired_start = log.expired_end;
    if topology.expires_files {
        log.expired_end = fill_log_file(history, group);
    }

    let clients = Arc::clone(&history.workload.clients);
    let target = master_target(history, group);
    let half_message = history.cluster.block_on(async move {
        let address = &target.address;
        assert!(clients.create_topic(address, EXPENDABLE_TOPIC, "").await);
        let send = send_request(EXPENDABLE_TOPIC, 0, 2, "", b"expendable");
        clients.admin.call(address, send).await.unwrap();

        let sending = clients.send_deferred(&target, HALF_MESSAGE_PROPERTIES);
        sending.await
    });

    // Without a restart, a broker has all these records in its cache, and can repair itself.
    if rng.bool() {
        let restart = generator(history, group, rng).restart_of_group();
        history.run_episode(&restart);
    }
    let durable_range = make_durable(history, group, unexpired_start);

    let mut episode = generator(history, group, rng).any_that_reads_logs();
    let (victim, keeper) = assign_roles(topology.members(group), &episode, rng);
    let corruptions = if keeper.is_some() {
        draw_corruptions(history, victim, durable_range, &episode, rng)
    } else {
        let records = read_records(history, victim, &durable_range);
        let record = records[EXPENDABLE_TOPIC].last().unwrap();
        log.expendable_records.push(record.whole.clone());
        vec![Corruption::FlipBit(rng.u64(record.body.clone()))]
    };

    let mut faults = Vec::from_iter(
        corruptions
            .into_iter()
            .map(|c| Fault::CorruptLog(victim, c)),
    );
    for id in topology.members(group) {
        if topology.expires_files && Some(id) != keeper && rng.u8(..4) > 0 {
            faults.push(Fault::ExpireLog(id, log.expired_end));
        }
    }
    tracing::info!("{victim:?} is corrupted, and {keeper:?} keeps a copy");

    // A volume must be corrupted before it is replaced, because a new copy is not durable at once.
    let index = if episode.replaced_volumes().contains(&victim) || rng.bool() {
        0
    } else {
        rng.usize(..episode.0.len())
    };
    episode.0.splice(index..index, faults);

    if let Some((id, sent)) = half_message {
        let clients = Arc::clone(&history.workload.clients);
        let target = master_target(history, group);
        let delay = Duration::from_millis(rng.u64(COMMIT_DELAY_MS));
        history.workload.spawn(&history.cluster, async move {
            sleep(delay).await;
            clients.decide(&target, id, &sent, true).await;
        });
    }

    history.run_episode(&episode);
    scrub_and_await_repair(history, victim, log);
    history.settle();
}

/// Returns the member whose log is corrupted, and the *keeper*, which keeps an intact copy. In a
/// restore, that copy is in the keeper's backup.
fn assign_roles(
    mut members: Vec<ServerId>,
    episode: &Episode,
    rng: &mut Rng,
) -> (ServerId, Option<ServerId>) {
    let replaced = episode.replaced_volumes();
    rng.shuffle(&mut members);
    members.sort_by_key(|id| replaced.contains(id));
    let [first, second, ..] = members[..] else {
        return (members[0], None);
    };

    // A replaced machine may count as an unreachable member. A corrupted record without another
    // copy would then wait for an administrator.
    let replaces_machine = episode
        .0
        .iter()
        .any(|fault| matches!(fault, Fault::ReplaceMachine(_)));
    if replaced.contains(&second) && !episode.restores_backup() && !replaces_machine {
        (first, None)
    } else {
        (second, Some(first))
    }
}

/// Syncs the logs of a group. Returns the part from `start` on that is durable on all members.
fn make_durable(history: &mut History, group: u8, start: u64) -> Range<u64> {
    history.settle();
    let mut range = start..u64::MAX;
    for id in history.cluster.topology.members(group) {
        let member_range = history.cluster.with_broker(id, |broker| {
            let store = &broker.state.store;
            store.request_flush();
            store.min_phy_offset()..store.written_offset()
        });
        range.start = range.start.max(member_range.start);
        range.end = range.end.min(member_range.end);
    }

    history.idle(DURABLE_MS);
    range
}

/// Finds the records in `range` of a member's log.
fn read_records(history: &mut History, member: ServerId, range: &Range<u64>) -> RecordsByTopic {
    let cluster = &mut history.cluster;
    let file_size = cluster.with_broker(member, |broker| broker.state.store.segment_size());
    let directory = cluster.log_directory(member);

    let mut records = RecordsByTopic::new();
    for file_number in range.start / file_size..range.end.div_ceil(file_size) {
        let file_start = file_number * file_size;
        let content = fs::read(directory.join(format!("{file_start:020}"))).unwrap();

        // Search for the magic code, which follows the size, because a Raft log also has frames.
        let heads = content.array_windows::<8>().enumerate();
        for (offset, _) in heads.filter(|(_, head)| head.ends_with(&MAGIC_V1.to_be_bytes())) {
            let Ok(record) = MessageRecordView::parse(&content[offset..]) else {
                continue;
            };
            let start = file_start + offset as u64;
            let layout = RecordLayout::of(&record, start);
            if range.start <= start && layout.whole.end <= range.end {
                let topic = String::from_utf8_lossy(record.topic).into_owned();
                records.entry(topic).or_default().push(layout);
            }
        }
    }
    records
}

impl RecordLayout {
    fn of(record: &MessageRecordView<'_>, start: u64) -> Self {
        // The topic is preceded by a length of one byte, and the properties by one of two bytes.
        let end = start + record.size as u64;
        let properties_start = end - record.properties.len() as u64;
        let body_end = properties_start - 2 - record.topic.len() as u64 - 1;
        Self {
            whole: start..end,
            body: body_end - record.body.len() as u64..body_end,
            properties: properties_start..end,
        }
    }
}

/// Draws changes to `range` of the victim's log that the group must survive during `episode`.
fn draw_corruptions(
    history: &mut History,
    victim: ServerId,
    range: Range<u64>,
    episode: &Episode,
    rng: &mut Rng,
) -> Vec<Corruption> {
    let records = read_records(history, victim, &range);

    // Recovery replays the whole log after a restore. After a power cut, it replays the records
    // whose queue entries were not synced.
    let hits_only_bodies = episode.restores_backup() || rng.u8(..3) == 0;
    if !hits_only_bodies && episode.may_lose_tail() {
        history.idle(SYNC_MS);
    }

    let mut corruptions = Vec::new();
    if let Some(half_message) = records.get(TRANS_HALF_TOPIC).and_then(|all| all.last())
        && rng.bool()
    {
        corruptions.push(Corruption::FlipBit(rng.u64(half_message.body.clone())));
    }
    for _ in 0..rng.usize(1..=MAX_CORRUPTIONS) {
        // Choosing the topic first hits the rare kinds of record, such as those of the state log.
        let Some(topic_records) = rng.choice(records.values()) else {
            break;
        };
        let candidates = [topic_records.last(), rng.choice(topic_records)];
        let record = rng.choice(candidates).flatten().unwrap();

        // Only a position that is drawn from the whole range can hit a Raft frame or padding.
        let part = match rng.u8(..4) {
            _ if hits_only_bodies => record.body.clone(),
            0 => record.body.clone(),
            1 => record.properties.clone(),
            2 => record.whole.start..record.body.start,
            _ => range.clone(),
        };
        if part.is_empty() {
            continue;
        }

        let position = rng.u64(part);
        let is_sector_durable = position + Corruption::SECTOR_BYTES <= range.end;
        corruptions.push(
            if !hits_only_bodies && is_sector_durable && rng.u8(..3) == 0 {
                Corruption::ZeroSector(position)
            } else {
                Corruption::FlipBit(position)
            },
        );
    }
    corruptions
}

/// Verifies the whole log of a member at once, and checks that it repairs what it finds in time.
fn scrub_and_await_repair(history: &mut History, member: ServerId, log: &GroupLog) {
    let scrubbing = history.cluster.with_broker(member, |broker| {
        let store = Arc::clone(&broker.state.store);
        runtime::task::spawn_blocking(move || {
            let mut remaining = store.begin_scrub();
            while !remaining.is_empty() {
                store.scrub(&mut remaining, store.segment_size()).unwrap();
            }
        })
    });
    history.cluster.block_on(scrubbing).unwrap();

    let deadline_ms = history.cluster.now_ms() + REPAIR_LIMIT_MS;
    while let ranges = report(history, member).awaiting_repair
        && !ranges.is_empty()
    {
        assert!(
            history.cluster.now_ms() < deadline_ms,
            "{member:?} does not repair {ranges:?}"
        );
    }

    if let Some(loss) = report(history, member).latest_loss {
        let is_lost = |Range { start, end }: &Range<u64>| {
            loss.starts_with(&format!("{} bytes at position {start} ", end - start))
        };
        assert!(
            log.expendable_records.iter().any(is_lost),
            "{member:?} gives up a record: {loss}"
        );
    }
}

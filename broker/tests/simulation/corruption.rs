//! Tests in which the log of a member is corrupted, in each mode.

use std::fs;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use fastrand::Rng;
use harness::Corruption;
use harness::simulation::{run_seeds, selected_seeds};
use store::CorruptionReport;

use crate::faults::Fault;
use crate::generator::EpisodeGenerator;
use crate::history::History;
use crate::lost_tail::{NAME, SYNC_MS, await_master, master_address, read, send};
use crate::topology::{Mode, ServerId, Topology};

const REPLICATED_MODES: [Mode; 6] = [
    Mode::FixedAsync,
    Mode::FixedSync,
    Mode::FailoverAsync,
    Mode::FailoverPreferred,
    Mode::FailoverRequired,
    Mode::DLedger,
];
/// The body of the message that is corrupted.
const VICTIM: &str = "message 7";
/// A time in ms within which the scrubber of a new process has verified a small log.
const SCRUB_MS: u64 = 70_000;
/// The time within which a member repairs the ranges that it has found, if all members are up.
const REPAIR_LIMIT_MS: u64 = 2_000;
const EPISODES: usize = 3;

/// Starts a group, stores some messages, and restarts all members, so that they read these messages
/// from their files. Returns the bodies of the messages.
fn start_with_messages(mode: Mode, seed: u64) -> (History, Vec<String>) {
    let mut history = History::start(Topology::of(mode), seed);
    let clients = Arc::clone(&history.workload.clients);
    let address = master_address(&history);
    history.cluster.block_on(async move {
        assert!(clients.create_topic(&address, NAME, "").await);
        assert!(clients.create_group(&address, NAME).await);
    });
    let bodies = send(&mut history, "message", 10);
    history.idle(SYNC_MS);

    for member in history.cluster.topology.members(0) {
        history.apply(&Fault::Stop(member));
        history.apply(&Fault::AwaitExits);
        history.apply(&Fault::Recover(member));
        history.idle(SYNC_MS);
    }
    await_master(&mut history);
    (history, bodies)
}

/// Flips a bit of [`VICTIM`] in the log of a running member. An even `seed` chooses a bit in the
/// body, and an odd one a bit in the header.
fn corrupt(history: &mut History, member: ServerId, seed: u64) {
    let config = history
        .cluster
        .with_broker(member, |broker| broker.state.store.config().clone());
    let directory = config
        .commit_log_path
        .unwrap_or_else(|| config.root.join("commitlog"));
    let path = directory.join(format!("{:020}", 0));

    let bytes = fs::read(&path).unwrap();
    let mut windows = bytes.windows(VICTIM.len());
    let body_start = windows.position(|text| text == VICTIM.as_bytes()).unwrap();
    let position = body_start - (seed % 2) as usize * 40;
    let file = fs::OpenOptions::new().write(true).open(path).unwrap();
    file.write_all_at(&[bytes[position] ^ 1], position as u64)
        .unwrap();
}

fn report(history: &mut History, member: ServerId) -> CorruptionReport {
    history
        .cluster
        .with_broker(member, |broker| broker.state.store.corruption_report())
}

fn other_members(history: &History) -> Vec<ServerId> {
    let mut members = history.cluster.topology.members(0);
    members.retain(|member| *member != history.master(0));
    members
}

/// The seeds that run each replicated mode twice, with an even and an odd seed.
fn seeds() -> Range<u64> {
    selected_seeds(0..2 * REPLICATED_MODES.len() as u64)
}

fn mode_of(seed: u64) -> Mode {
    REPLICATED_MODES[seed as usize / 2 % REPLICATED_MODES.len()]
}

#[test]
fn a_master_and_a_slave_repair_their_logs_from_each_other() {
    run_seeds(seeds(), |seed| {
        let mode = mode_of(seed);
        let (mut history, bodies) = start_with_messages(mode, seed);
        let history = &mut history;
        let master = history.master(0);
        let slave = other_members(history)[0];

        // A consumer finds the corruption on the master, and notices nothing.
        corrupt(history, master, seed);
        assert_eq!(read(history, &mut 0), bodies, "{mode:?}");
        assert_eq!(report(history, master).repaired_count, 1);

        // Nobody reads from the slave, so only its scrubber finds the corruption there.
        corrupt(history, slave, seed);
        history.idle(SCRUB_MS);
        let slave_report = report(history, slave);
        assert_eq!(slave_report.repaired_count, 1, "{mode:?}");
        assert_eq!(slave_report.lost_count, 0);
    });
}

#[test]
fn a_new_member_copies_a_log_whose_master_is_corrupted() {
    run_seeds(seeds(), |seed| {
        let mode = mode_of(seed);
        let (mut history, mut bodies) = start_with_messages(mode, seed);
        let history = &mut history;
        let master = history.master(0);
        let others = other_members(history);

        corrupt(history, master, seed);
        history.apply(&Fault::EmptyVolume(others[0]));
        history.apply(&Fault::Recover(others[0]));
        history.idle(3 * SYNC_MS);
        await_master(history);

        // The message survives only if the group has a third member.
        if others.len() == 1 {
            bodies.retain(|body| body != VICTIM);
        }
        bodies.extend(send(history, "later", 1));
        assert_eq!(read(history, &mut 0), bodies, "{mode:?}");

        let queue_end = history
            .cluster
            .with_broker(others[0], |broker| broker.state.store.max_offset(NAME, 0));
        assert!(queue_end >= 10, "{mode:?}: {queue_end}");
    });
}

#[test]
fn a_member_that_is_down_may_have_a_copy_until_an_administrator_gives_up() {
    run_seeds(seeds(), |seed| {
        let mode = mode_of(seed);
        let (mut history, _) = start_with_messages(mode, seed);
        let history = &mut history;
        let master = history.master(0);
        let others = other_members(history);

        // Only the member that is down has an intact copy.
        history.apply(&Fault::Kill(others[0]));
        corrupt(history, master, seed);
        for member in &others[1..] {
            corrupt(history, *member, seed);
        }
        history.idle(SCRUB_MS);
        let waiting = report(history, master);
        assert_eq!(waiting.awaiting_repair.len(), 1, "{mode:?}");
        assert_eq!(waiting.lost_count, 0);

        let expected_counts = if seed.is_multiple_of(2) {
            history.apply(&Fault::Recover(others[0]));
            (1, 0)
        } else {
            let admin = history.workload.clients.admin.clone();
            let address = history.cluster.address(master);
            let request = harness::request(protocol::request_code::UPDATE_BROKER_CONFIG, &[])
                .with_body("maxRepairWaitSeconds=0");
            let updating = async move { admin.call(&address, request).await };
            history.cluster.block_on(updating).unwrap();
            (0, 1)
        };
        history.idle(SYNC_MS);
        let resolved = report(history, master);
        let counts = (resolved.repaired_count, resolved.lost_count);
        assert_eq!(counts, expected_counts, "{mode:?}");
        assert!(resolved.awaiting_repair.is_empty());
    });
}

#[test]
fn a_single_broker_loses_only_the_corrupted_message_and_reports_it() {
    run_seeds(selected_seeds(0..2), |seed| {
        let (mut history, mut bodies) = start_with_messages(Mode::Unreplicated, seed);
        let history = &mut history;
        let master = history.master(0);

        corrupt(history, master, seed);
        bodies.retain(|body| body != VICTIM);
        assert_eq!(read(history, &mut 0), bodies);

        let metrics = history.cluster.with_broker(master, broker::Broker::metrics);
        let is_loss = |line: &str| {
            line.starts_with("rocketmq_store_lost_ranges_total") && line.ends_with(" 1")
        };
        assert!(metrics.lines().any(is_loss), "{metrics}");
    });
}

/// Draws changes to records that every member of the master's group has synced.
fn draw_corruptions(history: &mut History, master: ServerId, rng: &mut Rng) -> Vec<Corruption> {
    let members = history.cluster.topology.members(master.group().unwrap());
    let ends = members.iter().map(|id| history.cluster.log_end(*id));
    let end = ends.min().unwrap() - Corruption::SECTOR_BYTES;
    history.idle(SYNC_MS);

    let mut start = 0;
    for id in members {
        let store = history
            .cluster
            .with_broker(id, |broker| Arc::clone(&broker.state.store));
        start = start.max(store.min_phy_offset());
    }

    let mut corruptions = Vec::new();
    while start < end && corruptions.len() < rng.usize(1..=8) {
        let position = rng.u64(start..end);
        let kind = rng
            .choice([Corruption::FlipBit, Corruption::ZeroSector])
            .unwrap();
        corruptions.push(kind(position));
    }
    corruptions
}

/// Verifies the whole log of a member at once, and checks that it repairs what it finds in time.
fn scrub_and_await_repair(history: &mut History, member: ServerId) {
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

    history.idle(REPAIR_LIMIT_MS);
    let report = report(history, member);
    assert_eq!(report.awaiting_repair, [], "{member:?}");
    assert_eq!(report.latest_loss, None, "{member:?}");
}

/// Corrupts the log of one member before each episode, so that the corruption is found during
/// elections, restarts, retention, restores and the filling of empty volumes.
#[test]
fn every_history_with_a_corrupted_log_keeps_its_promises() {
    run_seeds(seeds(), |seed| {
        let mut rng = Rng::with_seed(seed);
        let topology = Topology::draw_with_mode(mode_of(seed), seed, &mut rng);
        let history = &mut History::start(topology, rng.u64(..));

        for _ in 0..EPISODES {
            let group = rng.u8(..topology.groups);
            if topology.expires_files {
                crate::retention::expire_files(history, group, &mut rng);
            }
            let master = history.master(group);
            let corruptions = draw_corruptions(history, master, &mut rng);
            let mut generator = EpisodeGenerator {
                rng: &mut rng,
                topology,
                master,
            };
            let mut episode = generator.any();

            // Another member must keep its intact copy.
            let members = topology.members(group);
            let victim = *rng.choice(&members).unwrap();
            let replaced = episode.replaced_volumes();
            if members
                .iter()
                .any(|id| *id != victim && !replaced.contains(id))
            {
                let corrupt = |corruption| Fault::CorruptLog(victim, corruption);
                episode.0.splice(..0, corruptions.into_iter().map(corrupt));
            }

            history.run_episode(&episode);
            scrub_and_await_repair(history, victim);
            history.settle();
        }
    });
}

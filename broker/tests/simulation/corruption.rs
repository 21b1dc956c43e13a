//! Tests in which the log of a member is corrupted, in each mode.

mod records;

use std::fs;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use harness::Corruption;
use harness::simulation::{run_seeds, selected_seeds};
use protocol::response_code;
use store::CorruptionReport;

use crate::faults::Fault;
use crate::history::History;
use crate::lost_tail::{NAME, SYNC_MS, await_master, master_address, read, send};
use crate::topology::{Mode, ServerId, Topology, group_name};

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
/// Almost the longest body that a simulated broker accepts.
const LARGE_BODY_BYTES: usize = 4_000;

fn create_topic_and_group(history: &mut History) {
    let clients = Arc::clone(&history.workload.clients);
    let address = master_address(history);
    history.cluster.block_on(async move {
        assert!(clients.create_topic(&address, NAME, "").await);
        assert!(clients.create_group(&address, NAME).await);
    });
}

/// Starts a group, stores some messages, and restarts all members, so that they read these messages
/// from their files. Returns the bodies of the messages.
fn start_with_messages(mode: Mode, seed: u64) -> (History, Vec<String>) {
    let mut history = History::start(Topology::of(mode), seed);
    create_topic_and_group(&mut history);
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

pub(crate) fn report(history: &mut History, member: ServerId) -> CorruptionReport {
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

/// Two members of a dledger group each have a corrupted entry header, and the third member is down.
/// With an even seed, recovery needs these headers. With an odd seed, only the Raft member does.
#[test]
fn two_starting_dledger_members_repair_each_other() {
    const HA_READ_LOG: i32 = 21_006;
    const FRAME_MAGIC: &[u8] = b"\xD1RC\x01";

    run_seeds(selected_seeds(0..4), |seed| {
        let topology = Topology {
            authenticates: seed % 4 >= 2,
            ..Topology::of(Mode::DLedger)
        };
        let history = &mut History::start(topology, seed);
        create_topic_and_group(history);
        let bodies = send(history, &"long ".repeat(600), 35);
        history.idle(SYNC_MS);

        let members = topology.members(0);
        for member in &members {
            history.apply(&Fault::Kill(*member));
        }
        for (ordinal, file_start) in [(0, 0), (1, 65_536)] {
            let volume = &history.cluster.servers[&members[ordinal]].volume;
            let file_name = format!("dledger-n{ordinal}/{file_start:020}");
            let bytes = fs::read(volume.root.join(file_name)).unwrap();
            let mut headers = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(FRAME_MAGIC));
            let header = headers.nth(seed as usize % 2 * 8).unwrap() as u64;
            volume.corrupt_log(Corruption::FlipBit(file_start + header + 12));
        }

        // The first member waits. With access control, it serves its log only to brokers.
        history.apply(&Fault::Recover(members[0]));
        history.idle(SYNC_MS);
        assert_eq!(history.cluster.readiness(members[0]), None);

        let cluster_name = broker::BrokerConfig::default().broker_cluster_name;
        let group = format!("{cluster_name}/{}", group_name(0));
        let fields = [("group", group.as_str()), ("from", "0"), ("to", "100")];
        let request = harness::request(HA_READ_LOG, &fields);
        let admin = history.workload.clients.admin.clone();
        let address = history.cluster.address(members[0]);
        let reading = async move { admin.invoke(&address, request).await };
        let response = history.cluster.block_on(reading).unwrap();
        let expected = if topology.authenticates {
            (response_code::NO_PERMISSION, 0)
        } else {
            (response_code::SUCCESS, 100)
        };
        assert_eq!((response.code, response.body.len()), expected);

        history.apply(&Fault::Recover(members[1]));
        history.idle(SYNC_MS);
        assert!(read(history, &mut 0) == bodies);
        for member in &members[..2] {
            let report = report(history, *member);
            assert_eq!((report.repaired_count, report.lost_count), (1, 0));
        }
    });
}

#[test]
fn a_restore_keeps_the_last_log_file_although_its_first_record_is_corrupted() {
    run_seeds(selected_seeds(0..1), |seed| {
        let (mut history, mut bodies) = start_with_messages(Mode::Unreplicated, seed);
        let history = &mut history;
        let master = history.master(0);

        // The last message of this loop is the first record of a new file.
        let first_file = history.cluster.last_file(master);
        while history.cluster.last_file(master) == first_file {
            bodies.extend(send(history, &"x".repeat(LARGE_BODY_BYTES), 1));
        }
        bodies.pop();
        bodies.extend(send(history, "later", 3));

        let position = history.cluster.last_file(master) + LARGE_BODY_BYTES as u64;
        for fault in [
            Fault::Stop(master),
            Fault::AwaitExits,
            Fault::CorruptLog(master, Corruption::FlipBit(position)),
            Fault::BackUp(master),
            Fault::RestoreBackup(master),
            Fault::Recover(master),
        ] {
            history.apply(&fault);
        }
        await_master(history);

        let restored = read(history, &mut 0);
        assert_eq!(restored.len(), bodies.len());
        assert_eq!(restored, bodies);
    });
}

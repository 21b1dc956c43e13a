//! Tests in which a record that the broker itself acts on, or a metadata file, is corrupted.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use broker_core::metadata::topic::{STATE_TOPIC, TRANS_HALF_TOPIC};
use harness::simulation::{run_seeds, selected_seeds};
use harness::{Corruption, request, send_request};
use protocol::{RemotingCommand, request_code as code};

use super::{SCRUB_MS, VICTIM, corrupt, other_members, report, start_with_messages};
use crate::faults::Fault;
use crate::history::History;
use crate::lost_tail::{NAME, SYNC_MS, await_master, master_address, read, send};
use crate::topology::{Mode, ServerId};

const SINGLE_MASTER: ServerId = ServerId::Broker(0, 0);
/// A text that occurs only in the last record of a snapshot.
const SNAPSHOT: &str = "snapshotEnd";
/// The offset of the magic number within a record.
const MAGIC_OFFSET: u64 = 4;
/// An offset within a record that belongs to its body.
const BODY_OFFSET: u64 = 90;

fn call_master(history: &mut History, request: RemotingCommand) -> RemotingCommand {
    let admin = history.workload.clients.admin.clone();
    let address = master_address(history);
    let calling = async move { admin.call(&address, request).await };
    history.cluster.block_on(calling).unwrap()
}

fn commit_offset(history: &mut History, offset: &str) {
    let fields = [
        ("consumerGroup", NAME),
        ("topic", NAME),
        ("queueId", "0"),
        ("commitOffset", offset),
    ];
    call_master(history, request(code::UPDATE_CONSUMER_OFFSET, &fields));
    history.idle(SYNC_MS);
}

fn create_topic(history: &mut History, topic: &'static str) {
    let clients = Arc::clone(&history.workload.clients);
    let address = master_address(history);
    let creating = async move { clients.create_topic(&address, topic, "").await };
    assert!(history.cluster.block_on(creating));
}

/// Returns the position of the last record in queue 0 of `topic` that contains `text`.
fn find_record(history: &mut History, topic: &'static str, text: &'static str) -> u64 {
    let master = history.master(0);
    history.cluster.with_broker(master, move |broker| {
        let store = &broker.state.store;
        let entries = store.query_consume_queue(topic, 0, 0, 1_000).unwrap();
        let mut positions = entries.iter().map(|entry| entry.0.unsigned_abs());
        let has_text = |position: &u64| {
            let bytes = store.record_at_known_position(*position).unwrap();
            String::from_utf8_lossy(&bytes.unwrap_or_default()).contains(text)
        };
        positions.rfind(has_text).unwrap()
    })
}

fn flip_bit(history: &mut History, member: ServerId, position: u64) {
    history.apply(&Fault::CorruptLog(member, Corruption::FlipBit(position)));
}

fn store_root(history: &mut History, member: ServerId) -> PathBuf {
    let root_of = |broker: &broker::Broker| broker.state.store.config().root.clone();
    history.cluster.with_broker(member, root_of)
}

/// The topics, the offset and the number of messages that the single master has.
fn state_of_master(history: &mut History) -> ([bool; 3], Option<i64>, i64) {
    history.cluster.with_broker(SINGLE_MASTER, |broker| {
        let state = &broker.state;
        let topics = state.metadata.topics.table();
        let has_topics = [NAME, "first-topic", "second-topic"].map(|t| topics.get(t).is_some());
        let offset = state.metadata.offsets.query(NAME, NAME, 0);
        (has_topics, offset, state.store.max_offset(NAME, 0))
    })
}

#[test]
fn a_single_broker_loses_only_the_corrupted_state_record() {
    const VICTIMS: [&str; 3] = [SNAPSHOT, "first-topic", "[[0,3]]"];
    run_seeds(selected_seeds(0..18), |seed| {
        let victim = VICTIMS[seed as usize % 3];
        let is_header_corrupted = seed / 3 % 3 > 0;
        let are_queues_rebuilt = seed / 3 % 3 == 2;
        let are_files_older = seed / 9 % 2 == 1;

        let (mut history, _) = start_with_messages(Mode::Unreplicated, seed);
        let history = &mut history;
        let root = store_root(history, SINGLE_MASTER);
        call_master(
            history,
            send_request(NAME, 0, 2, "DELAY\u{1}1\u{2}", b"delayed"),
        );
        commit_offset(history, "8");
        let paths = ["topics.json", "lmqConsumerOffset.json"].map(|n| root.join("config").join(n));
        let older_files = paths.map(|path| (fs::read(&path).unwrap(), path));

        create_topic(history, "first-topic");
        commit_offset(history, "3");
        create_topic(history, "second-topic");
        let position = find_record(history, STATE_TOPIC, victim);
        history.stop(SINGLE_MASTER);

        let field = if is_header_corrupted {
            MAGIC_OFFSET
        } else {
            BODY_OFFSET
        };
        flip_bit(history, SINGLE_MASTER, position + field);
        if are_queues_rebuilt {
            fs::remove_dir_all(root.join("consumequeue")).unwrap();
        }
        if are_files_older {
            for (content, path) in older_files {
                fs::write(path, content).unwrap();
            }
        }

        // A change is lost only together with its record, and only if its file lacks it too.
        let is_lost = |text| are_files_older && victim == text;
        let has_topics = [true, !is_lost("first-topic"), true];
        let offset = if is_lost("[[0,3]]") { 8 } else { 3 };
        for _ in 0..2 {
            history.apply(&Fault::Recover(SINGLE_MASTER));
            history.idle(SYNC_MS);
            await_master(history);
            assert_eq!(state_of_master(history), (has_topics, Some(offset), 11));

            // The second start has only the log.
            history.stop(SINGLE_MASTER);
            fs::remove_dir_all(root.join("config")).unwrap();
        }
    });
}

#[test]
fn a_running_master_replaces_a_lost_state_record_with_a_snapshot() {
    run_seeds(selected_seeds(0..1), |seed| {
        let (mut history, _) = start_with_messages(Mode::Unreplicated, seed);
        let history = &mut history;
        let position = find_record(history, STATE_TOPIC, SNAPSHOT);

        flip_bit(history, SINGLE_MASTER, position + BODY_OFFSET);
        history.idle(SCRUB_MS);
        assert_eq!(report(history, SINGLE_MASTER).lost_count, 1);
        assert!(find_record(history, STATE_TOPIC, SNAPSHOT) > position);
    });
}

#[test]
fn a_commit_and_a_send_back_wait_for_the_repair_of_their_message() {
    run_seeds(selected_seeds(0..2), |seed| {
        let (mut history, mut bodies) = start_with_messages(Mode::FixedSync, seed);
        let history = &mut history;
        let properties = "TRAN_MSG\u{1}true\u{2}PGROUP\u{1}producers\u{2}";
        let half = send_request(NAME, 0, 2, properties, b"half message");
        let sent = call_master(history, half.with_ext("f", "4"));
        history.idle(100);
        let position = find_record(history, TRANS_HALF_TOPIC, "half message");

        // After the restart, the master reads the half message from its file.
        let master = history.master(0);
        history.stop(master);
        history.apply(&Fault::Recover(master));
        history.idle(1_000);
        await_master(history);

        let field = [BODY_OFFSET, MAGIC_OFFSET][seed as usize % 2];
        flip_bit(history, master, position + field);
        let fields = [
            ("producerGroup", "producers"),
            ("tranStateTableOffset", sent.ext("queueOffset").unwrap()),
            ("commitLogOffset", &position.to_string()),
            ("commitOrRollback", "8"),
        ];
        call_master(history, request(code::END_TRANSACTION, &fields));

        let position = find_record(history, NAME, VICTIM);
        corrupt(history, master, 0);
        let fields = [
            ("group", NAME),
            ("offset", &position.to_string()),
            ("delayLevel", "-1"),
        ];
        call_master(history, request(code::CONSUMER_SEND_MSG_BACK, &fields));

        history.idle(100);
        assert_eq!(report(history, master).repaired_count, 2);
        bodies.push("half message".to_owned());
        assert_eq!(read(history, &mut 0), bodies);
    });
}

#[test]
fn a_dledger_leader_keeps_its_followers_while_a_state_record_awaits_repair() {
    run_seeds(selected_seeds(0..1), |seed| {
        let (mut history, mut bodies) = start_with_messages(Mode::DLedger, seed);
        let history = &mut history;
        let members = [history.master(0), other_members(history)[0]];
        let intact_member = other_members(history)[1];
        let position = find_record(history, STATE_TOPIC, SNAPSHOT);
        history.apply(&Fault::Kill(intact_member));
        for member in members {
            flip_bit(history, member, position + BODY_OFFSET);
        }

        // A leader that steps down loads its state again. So both members then need the snapshot.
        // Name the successor, because the leader could choose the member that was just killed.
        let addresses = members.map(|member| history.cluster.address(member));
        for (leader, successor) in addresses.clone().into_iter().zip([members[1], members[0]]) {
            let admin = history.workload.clients.admin.clone();
            let target = format!("n{}", successor.ordinal());
            let transfer = async move {
                admin
                    .dledger_transfer_leadership(&leader, Some(&target))
                    .await
            };
            let _ = history.cluster.block_on(transfer);
            history.idle(SYNC_MS);
        }
        for (member, address) in members.into_iter().zip(addresses) {
            assert_eq!(report(history, member).awaiting_repair.len(), 1);
            let admin = history.workload.clients.admin.clone();
            let query = async move { admin.dledger_status(&address).await };
            let status = history.cluster.block_on(query).unwrap();
            assert!(!status.leader_id.is_empty(), "{status:?}");
        }

        history.apply(&Fault::Recover(intact_member));
        history.idle(SYNC_MS);
        await_master(history);
        bodies.extend(send(history, "later", 1));
        assert_eq!(read(history, &mut 0), bodies);
    });
}

#[test]
fn the_metrics_name_a_repaired_file() {
    const NAMES: [&str; 3] = [
        "config/topics.json",
        "memberState",
        "consumequeue/running/0",
    ];
    run_seeds(selected_seeds(0..NAMES.len() as u64), |seed| {
        let (mut history, _) = start_with_messages(Mode::FailoverPreferred, seed);
        let history = &mut history;
        let slave = other_members(history)[0];
        assert_eq!(report(history, slave).latest_repaired_file, None);

        let path = store_root(history, slave).join(NAMES[seed as usize % NAMES.len()]);
        history.stop(slave);
        if path.is_dir() {
            fs::write(path.join(format!("{:020}", 0)), [0; 6_000]).unwrap();
        } else {
            fs::write(&path, "corrupted").unwrap();
        }
        history.apply(&Fault::Recover(slave));
        history.idle(SYNC_MS);
        send(history, "later", 1);

        let metrics = history.cluster.with_broker(slave, broker::Broker::metrics);
        let label = format!("file=\"{}\"", path.display());
        let names_file =
            |line: &str| line.starts_with("rocketmq_store_repaired_file") && line.contains(&label);
        assert!(metrics.lines().any(names_file), "{metrics}");
    });
}

//! Retention and compaction.

use anyhow::ensure;
use fastrand::Rng;
use harness::send_request;

use crate::audit::{check_keys, settled_master};
use crate::client::{Clients, Target, message_id};
use crate::faults::Fault;
use crate::history::History;
use crate::ledger::{COMPACTED_TOPIC, ResourceKind, TOPIC};
use crate::topology::{Mode, Topology};

const MODES: [Mode; 4] = [
    Mode::FailoverRequired,
    Mode::DLedger,
    Mode::FixedSync,
    Mode::FailoverAsync,
];
/// The properties of a timer message and a delayed message. Both delays are longer than the time
/// that the test needs to fill the disk.
const DELAYS: [&str; 2] = ["TIMER_DELAY_SEC\u{1}120\u{2}", "DELAY\u{1}6\u{2}"];
const DELAY_MS: u64 = 120_000;
/// The number of log files to write. Each log file takes 1 % of the disk, so together they need
/// more space than is free.
const FILES: usize = 26;
const OTHER_FILES_PERCENT: u64 = 78;
const MESSAGES_PER_FILE: usize = 18;
const BODY: [u8; 3_400] = [b'0'; 3_400];
/// The longest allowed stall. Retention checks the disk every 10 s, and needs several checks to
/// delete a file.
const STALL_LIMIT_MS: u64 = 45_000;

/// Fills the current log file, and makes the full log files expire on most members.
pub(crate) fn expire_files(history: &mut History, group: u8, rng: &mut Rng) {
    let end = fill_log_file(history, group);
    for id in history.cluster.topology.members(group) {
        if rng.u8(..4) > 0 {
            history.cluster.server(id).volume.age_log_before(end);
        }
    }
}

/// Adds a key to the compacted topic, fills the current log file, and runs an audit. Returns the
/// end of the full log files, which may expire from now on.
pub(crate) fn fill_log_file(history: &mut History, group: u8) -> u64 {
    let clients = history.workload.clients.clone();
    let master = history.master(group);
    let address = history.cluster.address(master);
    history.cluster.block_on(async move {
        add_key(&clients, group, &address).await;
        assert!(clients.create_topic(&address, "filler", "").await);
        let send = |_| {
            clients
                .admin
                .call(&address, send_request("filler", 0, 2, "", &BODY))
        };
        futures::future::try_join_all((0..MESSAGES_PER_FILE).map(send))
            .await
            .unwrap();
    });

    let end = history.cluster.last_file(master);
    history.settle();
    end
}

async fn add_key(clients: &Clients, group: u8, address: &str) {
    let key = clients.ledger.lock().group(group).keys.to_string();
    assert!(
        key != "0"
            || clients
                .create_topic(address, COMPACTED_TOPIC, "+cleanup.policy=COMPACTION")
                .await
    );
    let keyed = send_request(
        COMPACTED_TOPIC,
        0,
        2,
        &format!("KEYS\u{1}{key}\u{2}"),
        key.as_bytes(),
    );
    clients.admin.call(address, keyed).await.unwrap();
    clients.ledger.lock().group(group).keys += 1;
}

/// A scenario in which a slave has to delete log files long before its master does. The oldest file
/// holds two messages that must survive: a pending delayed message, and the only message for one
/// key of a compacted topic.
pub(crate) fn run(seed: u64) {
    let mut rng = Rng::with_seed(seed);
    let topology = Topology::of(MODES[seed as usize % MODES.len()]);
    let mut history = History::start(topology, seed);
    let master = history.master(0);
    let mut members = topology.members(0).into_iter();
    let slave = members.find(|id| *id != master).unwrap();
    let volume = &history.cluster.server(slave).volume;
    volume.set_used_percent(OTHER_FILES_PERCENT);
    volume.count_log_files(&match topology.mode {
        Mode::DLedger => format!("dledger-n{}", slave.ordinal()),
        _ => "commitlog".to_owned(),
    });

    let clients = history.workload.clients.clone();
    let address = history.cluster.address(master);
    let target = Target { group: 0, address };
    let delay = rng.choice(DELAYS).unwrap();
    let send = async move {
        add_key(&clients, 0, &target.address).await;
        clients.send_deferred(&target, delay).await.unwrap().0
    };
    let waiting = history.cluster.block_on(send);
    let pause_ms = rng.choice([0, 500, 2_000]).unwrap();
    let restart_at = rng.usize(FILES * 3 / 4..FILES);
    for file in 0..FILES {
        if file == restart_at {
            history.cluster.kill(slave);
            history.cluster.start(slave);
        }
        history.eventually(STALL_LIMIT_MS, |clients, groups| async move {
            let admin = &clients.admin;
            let members = &groups[0];
            let master = &members[usize::from(master.ordinal())];
            let end = admin.max_offset(master, TOPIC, 1).await?;
            let copied = admin.max_offset(&members[usize::from(slave.ordinal())], TOPIC, 1);
            ensure!(copied.await? == end, "the slave does not follow");
            let send = |_| admin.call(master, send_request(TOPIC, 1, 2, "", &BODY));
            futures::future::try_join_all((0..MESSAGES_PER_FILE).map(send)).await?;
            Ok(())
        });
        history.idle(pause_ms);
    }

    // If the group elects its master, promote the slave that has deleted the oldest log file. That
    // member then has to deliver the delayed message.
    history.eventually(STALL_LIMIT_MS, |clients, groups| async move {
        let address = groups[0][usize::from(slave.ordinal())].clone();
        settled_master(&clients, 0, &groups[0]).await?;
        if topology.mode.elects_master() {
            clients.promote(&Target { group: 0, address }).await?;
        }
        Ok(())
    });
    history.eventually(DELAY_MS + STALL_LIMIT_MS, |clients, groups| async move {
        for address in &groups[0] {
            let first = clients.admin.min_offset(address, TOPIC, 0).await?;
            let (messages, _) = clients.admin.pull(address, TOPIC, 0, first, 32).await?;
            let copies = messages
                .iter()
                .filter(|m| message_id(&m.body) == waiting)
                .count();
            ensure!(
                copies == 1,
                "{address} has the waiting message {copies} times"
            );
            check_keys(&clients, 0, address).await?;
        }
        Ok(())
    });
}

/// Creates topics until the first log file is full. That file holds the topics' state log rows, and
/// it expires before the master has appended new copies of those rows. Then a slave loses its
/// volume.
pub(crate) fn refill_after_expiry(seed: u64) {
    let topology = Topology {
        expires_files: true,
        ..Topology::of(MODES[seed as usize % MODES.len()])
    };
    let mut history = History::start(topology, seed);
    let master = history.master(0);
    let members = topology.members(0);

    while history.cluster.last_file(master) == 0 {
        let clients = history.workload.clients.clone();
        let address = history.cluster.address(master);
        let topic = format!("name-of-topic-{}", history.cluster.now_ms());
        history.cluster.block_on(async move {
            assert!(clients.create_topic(&address, &topic, "").await);
            let send = send_request(&topic, 0, 2, "", &BODY);
            clients.admin.call(&address, send).await.unwrap();
            clients
                .ledger
                .lock()
                .group(0)
                .resources
                .insert((ResourceKind::Topic, topic), true);
        });
    }

    history.settle();
    let end = history.cluster.last_file(master);
    for id in &members {
        history.cluster.server(*id).volume.age_log_before(end);
    }
    history.idle(6_000);
    let slave = members.into_iter().find(|id| *id != master).unwrap();
    history.apply(&Fault::EmptyVolume(slave));
    history.apply(&Fault::Recover(slave));
    history.settle();
}

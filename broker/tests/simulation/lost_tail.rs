//! Tests in which a broker group loses messages that a consumer has already read. The consumer
//! keeps running, and keeps its offset in memory.

use std::sync::Arc;

use harness::simulation::{run_seeds, selected_seeds};
use harness::{pull_request, send_request};
use protocol::message::records;
use protocol::response_code;

use crate::audit::settled_master;
use crate::faults::Fault;
use crate::history::{History, RECOVERY_LIMIT_MS};
use crate::scenarios::accept_loss;
use crate::topology::{Mode, ServerId, Topology};

/// The name of both the topic and the consumer group.
pub(crate) const NAME: &str = "running";
/// A time in ms that is long enough for the master's log to be synced to disk and copied to the
/// other members.
pub(crate) const SYNC_MS: u64 = 11_000;
/// After this time, all members have written their files and have recorded the durable end.
pub(crate) const DURABLE_MS: u64 = 2_000;

#[derive(Clone, Copy, Debug)]
enum Loss {
    Restore,
    PowerCut,
    VolumeOfMaster,
    ForcedPromotion,
}

const CASES: [(Loss, Mode); 8] = [
    (Loss::Restore, Mode::Unreplicated),
    (Loss::Restore, Mode::FixedSync),
    (Loss::Restore, Mode::FailoverAsync),
    (Loss::Restore, Mode::DLedger),
    (Loss::PowerCut, Mode::Unreplicated),
    (Loss::PowerCut, Mode::DLedger),
    (Loss::VolumeOfMaster, Mode::FixedAsync),
    (Loss::ForcedPromotion, Mode::FailoverPreferred),
];

pub(crate) fn master_address(history: &History) -> String {
    history.cluster.address(history.master(0))
}

fn apply_to_members(history: &mut History, fault: fn(ServerId) -> Fault) {
    for member in history.cluster.topology.members(0) {
        history.apply(&fault(member));
    }
}

pub(crate) fn await_master(history: &mut History) {
    history.eventually(RECOVERY_LIMIT_MS, |clients, groups| async move {
        settled_master(&clients, 0, &groups[0]).await.map(drop)
    });
}

/// Sends `count` messages, and returns their bodies.
pub(crate) fn send(history: &mut History, prefix: &str, count: usize) -> Vec<String> {
    let bodies = Vec::from_iter((0..count).map(|n| format!("{prefix} {n}")));
    for body in &bodies {
        let request = send_request(NAME, 0, 2, "", body.as_bytes());
        let admin = history.workload.clients.admin.clone();
        let address = master_address(history);
        let sent = history
            .cluster
            .block_on(async move { admin.call(&address, request).await });
        sent.unwrap();
    }
    history.idle(100);
    bodies
}

/// Pulls from `offset` to the end of the queue, following the offsets that the responses suggest.
pub(crate) fn read(history: &mut History, offset: &mut i64) -> Vec<String> {
    let mut bodies = Vec::new();
    loop {
        let request = pull_request(NAME, NAME, 0, *offset, "*", 0);
        let admin = history.workload.clients.admin.clone();
        let address = master_address(history);
        let response = history
            .cluster
            .block_on(async move { admin.invoke(&address, request).await });
        let response = response.unwrap();

        for record in records(&response.body) {
            bodies.push(String::from_utf8(record.unwrap().body.to_vec()).unwrap());
        }
        *offset = response.ext("nextBeginOffset").unwrap().parse().unwrap();
        if response.code == response_code::PULL_NOT_FOUND {
            return bodies;
        }
    }
}

/// Lets the consumer read ten messages, and then makes the broker group lose those messages.
fn lose_tail(history: &mut History, loss: Loss, offset: &mut i64) {
    let master = history.master(0);
    let slave = ServerId::Broker(0, u8::from(master.ordinal() == 0));
    match loss {
        Loss::Restore => apply_to_members(history, Fault::BackUp),
        Loss::PowerCut => apply_to_members(history, Fault::TakeSnapshot),
        Loss::VolumeOfMaster | Loss::ForcedPromotion => {
            history.apply(&Fault::Kill(slave));
            history.idle(SYNC_MS);
        }
    }

    let lost = send(history, "lost", 10);
    assert_eq!(read(history, offset), lost);

    match loss {
        Loss::Restore => apply_to_members(history, Fault::RestoreBackup),
        // Simulate the power cut by restoring the snapshot. This reliably loses all ten messages,
        // whereas the simulator's random power cut might keep some of them.
        Loss::PowerCut => apply_to_members(history, Fault::RestoreSnapshot),
        Loss::VolumeOfMaster => {
            history.apply(&Fault::EmptyVolume(master));
            history.apply(&Fault::Recover(slave));
            history.idle(SYNC_MS);
        }
        Loss::ForcedPromotion => {
            history.apply(&Fault::Kill(master));
            history.apply(&Fault::Recover(slave));
            history.idle(SYNC_MS);
            accept_loss(history);
        }
    }
    apply_to_members(history, Fault::Recover);
    await_master(history);
}

/// Restarts the master, so that a group with elections gets a new master.
fn restart_master(history: &mut History) {
    history.idle(SYNC_MS);
    let master = history.master(0);
    for fault in [
        Fault::Stop(master),
        Fault::AwaitExits,
        Fault::Recover(master),
    ] {
        history.apply(&fault);
    }
    await_master(history);
}

#[test]
fn a_running_consumer_receives_every_message_that_follows_a_lost_tail() {
    run_seeds(selected_seeds(0..2 * CASES.len() as u64), |seed| {
        let (loss, mode) = CASES[seed as usize % CASES.len()];
        let is_consumer_late = seed as usize / CASES.len() % 2 == 1;
        let history = &mut History::start(Topology::of(mode), seed);

        let clients = Arc::clone(&history.workload.clients);
        let address = master_address(history);
        history.cluster.block_on(async move {
            assert!(clients.create_topic(&address, NAME, "").await);
            assert!(clients.create_group(&address, NAME).await);
        });
        let mut offset = 0;
        let kept = send(history, "kept", 5);
        assert_eq!(read(history, &mut offset), kept);
        history.idle(SYNC_MS);

        lose_tail(history, loss, &mut offset);
        let new = send(history, "new", 15);
        if is_consumer_late {
            restart_master(history);
        }
        assert_eq!(read(history, &mut offset), new, "{loss:?} in {mode:?}");

        // The broker has already moved the consumer's offset back once, because of the lost
        // messages. After another restart, the broker must not move the offset back again, even
        // though the consumer has never committed an offset.
        restart_master(history);
        let later = send(history, "later", 1);
        assert_eq!(read(history, &mut offset), later, "{loss:?} in {mode:?}");
    });
}

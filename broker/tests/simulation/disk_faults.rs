//! Histories in which one operation of a broker's disk is slow, hangs or fails.
//!
//! The seed selects the operation and the [`Setup`]. The history then applies every fault to that
//! operation, one after the other, while the usual workload runs. Each fault ends with an audit.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::ensure;
use harness::simulation::{run_seeds, selected_seeds};
use harness::{DiskFault, DiskOperation, request, send_request};
use protocol::body::{PERM_WRITE, TopicRouteData};
use protocol::{json, request_code};
use runtime::sync::{Condvar, Mutex};

use crate::client::{MAX_PADDING, Target};
use crate::faults::{Episode, Fault};
use crate::history::{History, RECOVERY_LIMIT_MS};
use crate::ledger::{Expectations, SendOutcome, TOPIC};
use crate::topology::{Mode, NAME_SERVER_PORT, ServerId, Topology};
use crate::workload::Operation;

const PROBE_INTERVAL_MS: u64 = 250;
/// A fault lasts at least this long after it has first affected a call. That is longer than any
/// timeout after which a master may be replaced or may refuse send requests.
const MIN_FAULT_MS: u64 = 6_500;
/// For this long, the clients send extra requests that make the broker call the faulty operation.
const PROVOKE_MS: u64 = 3_000;
/// The time within which the broker must call the faulty operation. Queues are synced every 10 s.
const FIRST_CALL_LIMIT_MS: u64 = 25_000;
/// After this time, the queues are synced, so that a restart does not read them.
const QUEUE_SYNC_MS: u64 = 12_000;
/// A master with a fixed role that has acknowledged nothing for this long must refuse send
/// requests.
const REFUSAL_LIMIT_MS: u64 = 6_500;
/// A response within this time counts as immediate.
const AT_ONCE_MS: u64 = 500;
const SYNC_FLUSH_TIMEOUT_MS: u32 = 5_000;
/// A topic with so many queues that the store syncs its whole file system instead of each file.
const WIDE_TOPIC: &str = "wide";
const WIDE_TOPIC_QUEUES: i32 = 64;

/// A broker group, and the member whose disk has the faults.
#[derive(Clone, Copy, Debug)]
struct Setup {
    mode: Mode,
    victim: Victim,
    flush: Flush,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Victim {
    Master,
    Slave,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flush {
    Sync,
    Async,
}

const SETUPS: [(Mode, Victim, Flush); 12] = [
    (Mode::Unreplicated, Victim::Master, Flush::Sync),
    (Mode::FailoverPreferred, Victim::Master, Flush::Sync),
    (Mode::DLedger, Victim::Master, Flush::Sync),
    (Mode::FailoverPreferred, Victim::Slave, Flush::Async),
    (Mode::FixedSync, Victim::Master, Flush::Async),
    (Mode::FailoverAsync, Victim::Master, Flush::Async),
    (Mode::DLedger, Victim::Slave, Flush::Sync),
    (Mode::FixedAsync, Victim::Slave, Flush::Sync),
    (Mode::FailoverRequired, Victim::Master, Flush::Async),
    (Mode::DLedger, Victim::Master, Flush::Async),
    (Mode::FailoverRequired, Victim::Slave, Flush::Sync),
    (Mode::FixedAsync, Victim::Master, Flush::Async),
];

/// Consecutive seeds cover all operations in one setup, and then continue with the next setup.
#[test]
fn every_history_with_a_faulty_disk_keeps_its_promises() {
    let operation_count = DiskOperation::ALL.len() as u64;
    run_seeds(selected_seeds(0..4 * operation_count), run);
}

/// A new method of the trait needs a [`DiskOperation`]. The histories then fail until the simulated
/// disk injects faults into that method, and until they make the broker call it.
#[test]
fn the_faults_cover_all_methods_of_the_disk_trait() {
    let source = include_str!("../../store/src/fs/disk.rs");
    let (_, rest) = source.split_once("pub trait Disk").unwrap();
    let (body, _) = rest.split_once("\n}").unwrap();

    let signatures = body.lines().filter_map(|line| line.strip_prefix("    fn "));
    let methods = signatures.map(|text| text.split(['(', '<']).next().unwrap().replace('_', ""));
    let operations = DiskOperation::ALL.map(|operation| format!("{operation:?}").to_lowercase());
    assert_eq!(Vec::from_iter(methods), operations);
}

#[test]
fn a_master_with_a_stuck_event_loop_is_replaced_and_fails_its_probes() {
    run_seeds(selected_seeds(0..2), |seed| {
        let mode = [Mode::FailoverPreferred, Mode::DLedger][seed as usize % 2];
        let mut history = History::start(Topology::of(mode), seed);
        let master = history.master(0);

        // The event loop of a simulated broker has two drivers.
        let is_stuck = Arc::new(AtomicBool::new(true));
        for _ in 0..2 {
            let is_stuck = Arc::clone(&is_stuck);
            let block_driver = async move {
                while is_stuck.load(Ordering::Relaxed) {
                    runtime::thread::sleep(Duration::from_millis(PROBE_INTERVAL_MS));
                }
            };
            history
                .cluster
                .with_broker(master, |broker| broker.state.event_loop.spawn(block_driver));
        }

        history.idle(RECOVERY_LIMIT_MS);
        assert_ne!(history.master(0), master);
        let reason = history.cluster.readiness(master).unwrap().unwrap_err();
        assert!(reason.contains("worker threads are stuck"), "{reason}");
        assert!(is_live(&mut history, master));

        history.idle(21_000);
        assert!(!is_live(&mut history, master));

        is_stuck.store(false, Ordering::Relaxed);
        history.settle();
        assert!(is_live(&mut history, master));
    });
}

#[test]
fn a_deadlocked_writer_fails_the_liveness_probe_but_a_hanging_disk_does_not() {
    run_seeds(selected_seeds(0..1), |seed| {
        let mut history = History::start(Topology::of(Mode::Unreplicated), seed);
        let master = history.master(0);
        let is_live_after_long_stall = |history: &mut History| {
            for _ in 0..8 {
                history
                    .workload
                    .start(&history.cluster, master, Operation::Send);
                history.idle(5_000);
            }
            assert!(history.cluster.readiness(master).unwrap().is_err());
            is_live(history, master)
        };

        let disk = Arc::clone(&history.cluster.servers[&master].volume.disk);
        disk.faults.begin(DiskOperation::WriteAt, DiskFault::Hang);
        assert!(is_live_after_long_stall(&mut history));
        disk.faults.end();
        history.idle(RECOVERY_LIMIT_MS);
        assert!(history.cluster.readiness(master).unwrap().is_ok());

        // Arrival listeners run under the writer lock.
        let is_stuck = Arc::new(AtomicBool::new(true));
        let is_listener_stuck = Arc::clone(&is_stuck);
        history.cluster.with_broker(master, |broker| {
            broker.state.store.on_arrival(Box::new(move |_| {
                while is_listener_stuck.load(Ordering::Relaxed) {
                    let pause = Duration::from_millis(PROBE_INTERVAL_MS);
                    Condvar::new().wait_for(&mut Mutex::new(()).lock(), pause);
                }
            }));
        });
        assert!(!is_live_after_long_stall(&mut history));

        is_stuck.store(false, Ordering::Relaxed);
        history.idle(RECOVERY_LIMIT_MS);
        assert!(is_live(&mut history, master));
    });
}

fn run(seed: u64) {
    let operation = DiskOperation::ALL[seed as usize % DiskOperation::ALL.len()];
    let (mode, victim, flush) = SETUPS[seed as usize / DiskOperation::ALL.len() % SETUPS.len()];
    let setup = Setup {
        mode,
        victim,
        flush,
    };

    let mut history = History::start(setup.topology(), seed);
    prepare(&mut history, operation);
    for (unused_queue_id, fault) in (0..).zip(DiskFault::ALL) {
        if operation == DiskOperation::ReadDir {
            // A broker lists the files of a queue only once, soon after it has started.
            restart_members(&mut history);
        }

        // Nothing that was acknowledged may be lost, whatever the disk fault.
        history.cluster.ledger.lock().expectations = Expectations::default();

        let first_master = history.cluster.master(0).unwrap();
        let victim = match setup.victim {
            Victim::Master => first_master.1,
            Victim::Slave => ServerId::Broker(0, u8::from(first_master.1.ordinal() == 0)),
        };
        let mut episode = DiskEpisode {
            history: &mut history,
            setup,
            operation,
            fault,
            victim,
            first_master,
            unused_queue_id,
        };

        if episode.has_effect() {
            tracing::info!("{setup:?}: {operation:?} has the fault {fault:?}");
            episode.run();
        }
    }
}

impl Setup {
    fn topology(self) -> Topology {
        let mut topology = Topology::of(self.mode);
        topology.cleans_forcibly = false;
        if self.mode == Mode::FailoverRequired {
            topology.replicas = 3;
        }
        if self.flush == Flush::Sync {
            topology.sync_flush_timeout_ms = Some(SYNC_FLUSH_TIMEOUT_MS);
        }
        topology
    }
}

fn is_error(fault: DiskFault) -> bool {
    matches!(fault, DiskFault::Error(_))
}

fn is_live(history: &mut History, id: ServerId) -> bool {
    history
        .cluster
        .with_broker(id, |broker| broker.live().is_ok())
}

/// Brings the cluster into a state in which clients can make a broker call `operation`.
fn prepare(history: &mut History, operation: DiskOperation) {
    let members = history.cluster.topology.members(0);
    match operation {
        DiskOperation::ReadAt | DiskOperation::DropPageCache => {
            // After a restart, the existing messages are only on disk.
            history.await_sends(RECOVERY_LIMIT_MS);
            restart_members(history);
            for id in members {
                history.cluster.with_broker(id, |broker| {
                    broker
                        .state
                        .update_config(|config| config.access_message_in_memory_max_ratio = 0);
                });
            }
        }
        DiskOperation::SyncFileSystem | DiskOperation::FileLen => create_wide_topic(history),
        DiskOperation::ReadDir => {
            create_wide_topic(history);
            write_to_queues(history, history.master(0), 0..WIDE_TOPIC_QUEUES);
            history.idle(QUEUE_SYNC_MS);
        }
        DiskOperation::Open
        | DiskOperation::WriteAt
        | DiskOperation::SyncData
        | DiskOperation::SyncAll
        | DiskOperation::SetLen
        | DiskOperation::Fallocate
        | DiskOperation::Metadata
        | DiskOperation::UpdateDirectory
        | DiskOperation::Usage => {}
    }
}

fn restart_members(history: &mut History) {
    let members = history.cluster.topology.members(0);
    history.run_episode(&Episode(members.into_iter().map(Fault::Kill).collect()));
}

fn create_wide_topic(history: &mut History) {
    let admin = history.workload.clients.admin.clone();
    let address = history.cluster.address(history.master(0));
    let queue_count = WIDE_TOPIC_QUEUES.to_string();
    let fields = [
        ("topic", WIDE_TOPIC),
        ("readQueueNums", &queue_count),
        ("writeQueueNums", &queue_count),
        ("perm", "6"),
    ];
    let create = request(request_code::UPDATE_AND_CREATE_TOPIC, &fields);
    history
        .cluster
        .block_on(async move { admin.call(&address, create).await.unwrap() });
}

/// Starts to send one message to each of these queues of the wide topic.
fn write_to_queues(history: &History, master: ServerId, queue_ids: impl IntoIterator<Item = i32>) {
    let cluster = &history.cluster;
    for queue_id in queue_ids {
        let admin = history.workload.clients.admin.clone();
        let address = cluster.address(master);
        let send = send_request(WIDE_TOPIC, queue_id, WIDE_TOPIC_QUEUES, "", b"x");
        cluster
            .clients
            .spawn(async move { admin.call(&address, send).await });
    }
}

/// One fault of one operation, from its beginning until the audit.
struct DiskEpisode<'a> {
    history: &'a mut History,
    setup: Setup,
    operation: DiskOperation,
    fault: DiskFault,
    victim: ServerId,
    /// The term and id of the master before the fault.
    first_master: (u64, ServerId),
    /// A queue of the wide topic that no earlier episode has used.
    unused_queue_id: i32,
}

impl DiskEpisode<'_> {
    /// Whether the victim can notice the fault.
    fn has_effect(&mut self) -> bool {
        match self.operation {
            DiskOperation::DropPageCache => !is_error(self.fault),
            // With `SYNC_FLUSH`, the store reserves space by writing zeros.
            DiskOperation::Fallocate => self.setup.flush == Flush::Async,
            // A member may have listed the files of all queues already, for example because it has
            // truncated its log. The single master always has a cold queue.
            DiskOperation::ReadDir if self.setup.mode != Mode::Unreplicated => {
                let queue_id = self.unused_queue_id;
                self.history
                    .cluster
                    .with_broker(self.victim, move |broker| {
                        broker.state.store.is_queue_cold(WIDE_TOPIC, queue_id)
                    })
            }
            _ => true,
        }
    }

    fn run(mut self) {
        let disk = &self.history.cluster.servers[&self.victim].volume.disk;
        disk.faults.begin(self.operation, self.fault);

        self.await_first_call();
        self.check_availability();
        self.check_master();
        self.check_recovery();
    }

    fn now_ms(&self) -> u64 {
        self.history.cluster.now_ms()
    }

    fn target(&self, id: ServerId) -> Target {
        Target {
            group: 0,
            address: self.history.cluster.address(id),
        }
    }

    fn await_first_call(&mut self) {
        let began_ms = self.now_ms();
        let disk = Arc::clone(&self.history.cluster.servers[&self.victim].volume.disk);
        while disk.faults.hit_count() == 0 {
            let waited_ms = self.now_ms() - began_ms;
            assert!(
                waited_ms < FIRST_CALL_LIMIT_MS,
                "the broker never calls {:?}",
                self.operation
            );

            if self.operation == DiskOperation::SyncFileSystem {
                // Write repeatedly, because a sync may occur when only some queues have a message.
                if waited_ms.is_multiple_of(PROVOKE_MS) {
                    write_to_queues(self.history, self.first_master.1, 0..WIDE_TOPIC_QUEUES);
                }
                self.history.idle(PROBE_INTERVAL_MS);
            } else {
                self.provoke();
                self.probe();
            }
        }
    }

    /// Starts requests that need the faulty operation, if the usual workload rarely does.
    fn provoke(&self) {
        let process = &self.history.cluster.clients;
        let clients = &self.history.workload.clients;
        match self.operation {
            // Fill the log's files, so that the log needs a new one.
            DiskOperation::Open | DiskOperation::SetLen | DiskOperation::Fallocate => {
                for _ in 0..6 {
                    let clients = Arc::clone(clients);
                    let master = self.target(self.first_master.1);
                    process.spawn(async move {
                        clients
                            .send_padded(&master, (TOPIC, 1), Some(MAX_PADDING))
                            .await
                    });
                }
            }
            DiskOperation::ReadAt | DiskOperation::DropPageCache => {
                let admin = clients.admin.clone();
                let address = self.target(self.victim).address;
                process.spawn(async move { admin.pull(&address, TOPIC, 1, 0, 1).await });
            }
            DiskOperation::FileLen | DiskOperation::ReadDir => {
                write_to_queues(self.history, self.first_master.1, [self.unused_queue_id]);
            }
            DiskOperation::WriteAt
            | DiskOperation::SyncData
            | DiskOperation::SyncAll
            | DiskOperation::Metadata
            | DiskOperation::UpdateDirectory
            | DiskOperation::SyncFileSystem
            | DiskOperation::Usage => {}
        }
    }

    /// Sends a message to the current master, and lets the workload run for a moment.
    fn probe(&mut self) {
        let history = &mut *self.history;
        if let Some((_, master)) = history.cluster.master(0) {
            history
                .workload
                .start(&history.cluster, master, Operation::Send);
        }
        history.apply(&Fault::WaitMs(PROBE_INTERVAL_MS));
    }

    /// The time since a message was last acknowledged, or since `since_ms` if that is later.
    fn outage_ms(&self, since_ms: u64) -> u64 {
        let ledger = self.history.cluster.ledger.lock();
        let sends = ledger.sends.iter();
        let acknowledged =
            sends.filter(|send| matches!(send.outcome, SendOutcome::Acknowledged(_)));
        let last_ms = acknowledged
            .map(|send| send.answered_at_ms)
            .fold(since_ms, u64::max);
        self.now_ms().saturating_sub(last_ms)
    }

    /// Checks that the group keeps acknowledging messages while the fault lasts. Only a master with
    /// a fixed role may stop doing so, and it must then refuse send requests.
    fn check_availability(&mut self) {
        let may_refuse = !self.setup.mode.elects_master()
            && self.setup.victim == Victim::Master
            && self.fault != DiskFault::Slow;
        let began_ms = self.now_ms();

        loop {
            let elapsed_ms = self.now_ms() - began_ms;
            let outage_ms = self.outage_ms(began_ms);
            if elapsed_ms >= MIN_FAULT_MS && outage_ms <= AT_ONCE_MS {
                return;
            }
            if may_refuse && outage_ms >= REFUSAL_LIMIT_MS {
                return self.check_refusal();
            }
            assert!(
                outage_ms <= RECOVERY_LIMIT_MS,
                "no send has succeeded for {outage_ms} ms"
            );

            if elapsed_ms < PROVOKE_MS {
                self.provoke();
            }
            self.probe();
        }
    }

    /// Checks that the victim refuses send requests at once over both protocols, and is not ready.
    fn check_refusal(&mut self) {
        let clients = Arc::clone(&self.history.workload.clients);
        let target = self.target(self.victim);
        let sent_ms = self.now_ms();
        let outcome = self.history.cluster.block_on(async move {
            clients.send_over_grpc(&target, TOPIC).await;
            clients.send_pipelined(&target, (TOPIC, 1)).await
        });
        let waited_ms = self.now_ms() - sent_ms;
        assert!(
            matches!(outcome, Some(SendOutcome::Refused(_))) && waited_ms <= AT_ONCE_MS,
            "a master that cannot write does not refuse at once: {outcome:?} after {waited_ms} ms"
        );

        let readiness = self.history.cluster.readiness(self.victim).unwrap();
        assert!(readiness.is_err(), "a master that refuses sends is ready");
        if self.fault == DiskFault::Hang {
            self.await_writable_routes(false, AT_ONCE_MS);
        }
    }

    /// Waits until the main topic is writable on all name servers, or on none.
    fn await_writable_routes(&mut self, expected: bool, limit_ms: u64) {
        self.history.eventually(limit_ms, |clients, _| async move {
            for name_server in clients.topology.name_servers() {
                let address = format!("{}:{NAME_SERVER_PORT}", name_server.first_ip());
                let query = request(request_code::GET_ROUTEINFO_BY_TOPIC, &[("topic", TOPIC)]);
                let response = clients.admin.call(&address, query).await?;
                let route: TopicRouteData = json::from_slice(&response.body)?;
                let is_writable = route
                    .queue_datas
                    .iter()
                    .any(|queues| queues.perm & PERM_WRITE != 0);
                ensure!(
                    is_writable == expected,
                    "{name_server:?} has the route {route:?}"
                );
            }
            Ok(())
        });
    }

    /// Checks that the master is replaced only for a good reason. With failover, a replaced master
    /// must forward the send requests of the clients that still use it.
    fn check_master(&mut self) {
        let master = self.history.cluster.master(0);
        if master == Some(self.first_master) {
            return;
        }
        assert!(
            self.setup.victim == Victim::Master && self.fault != DiskFault::Slow,
            "a working master is replaced: {:?} by {master:?}",
            self.first_master
        );

        if self.setup.mode.has_controller() {
            let former_master = self.target(self.victim);
            self.history.eventually(RECOVERY_LIMIT_MS, |clients, _| {
                let target = former_master.clone();
                async move {
                    let outcome = clients.send_pipelined(&target, (TOPIC, 1)).await;
                    ensure!(
                        matches!(outcome, Some(SendOutcome::Acknowledged(_))),
                        "the former master does not forward: {outcome:?}"
                    );
                    Ok(())
                }
            });
        }
    }

    /// Ends the fault, and checks that the cluster recovers. The victim may ask for a restart only
    /// if a sync has failed.
    fn check_recovery(&mut self) {
        let victim = self.victim;
        let needs_restart = !is_live(self.history, victim);
        let is_sync = matches!(
            self.operation,
            DiskOperation::SyncData | DiskOperation::SyncAll | DiskOperation::SyncFileSystem
        );
        assert!(
            !needs_restart || is_sync && is_error(self.fault),
            "the broker needs a restart, although no sync has failed"
        );

        tracing::info!("repair");
        self.history.cluster.servers[&victim]
            .volume
            .disk
            .faults
            .end();
        if needs_restart {
            // After a failed sync, the broker assumes that it may have lost the end of its log.
            self.history.cluster.ledger.lock().expectations.may_fork = true;
            self.history.apply(&Fault::Kill(victim));
        }
        self.history.apply(&Fault::Recover(victim));
        self.history.await_sends(RECOVERY_LIMIT_MS);
        self.history.settle();
        self.await_writable_routes(true, RECOVERY_LIMIT_MS);

        let deadline_ms = self.now_ms() + RECOVERY_LIMIT_MS;
        while let Some(Err(reason)) = self.history.cluster.readiness(victim) {
            assert!(
                self.now_ms() < deadline_ms,
                "the broker does not recover: {reason}"
            );
            self.history.idle(PROBE_INTERVAL_MS);
        }
    }
}

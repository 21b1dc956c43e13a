//! Applies every kind of fault to every kind of file of every role, in a running broker group.
//!
//! A seed is the number of a [`Case`]. The kinds of [`files`] are taken from the victim's
//! directory, so a new kind is tested automatically. `known_failures.txt` lists the promises that a
//! group does not keep yet. `broker/store/tests/it/file_faults.rs` flips a bit in each field of a
//! store's files.

mod consumers;
mod files;

use std::ops::Range;

use anyhow::{bail, ensure};
use fastrand::Rng;
use harness::simulation::{run_seeds, selected_seeds, tolerate_failures};
use tokio::sync::watch;

use self::consumers::Backlog;
use self::files::{FileFault, VictimFile};
use crate::applications::Application;
use crate::audit::settled_master;
use crate::client::Target;
use crate::faults::Fault;
use crate::history::History;
use crate::ledger::ResourceKind;
use crate::lost_tail::DURABLE_MS;
use crate::topology::{Mode, ServerId, Topology};
use crate::workload::Operation;

/// The cases that run by default. `./test.sh system` runs more.
const CASES: Range<u64> = 0..48;
/// The time within which a group must have overcome the fault, or a change of its master.
const RECOVERY_LIMIT_MS: u64 = 20_000;
const SYNC_FLUSH_TIMEOUT_MS: u32 = 5_000;
/// The workload sends this many messages before the older version of the files is taken, and again
/// afterwards. The log then has several files.
const MESSAGES_PER_ROUND: usize = 24;
const APPLICATIONS: [Application; 6] = [
    Application::BatchAndLightQueue,
    Application::Reconfigure,
    Application::SendBack,
    Application::RepeatDecisions,
    Application::PopInOrder,
    Application::PopLiteTopic,
];

/// The role of the server whose file has the fault. In `dledger` mode, the leader is the master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Master,
    Slave,
    Controller,
}

impl Role {
    /// An upper bound on the kinds of file that this role has.
    fn file_slot_count(self) -> usize {
        match self {
            Self::Master | Self::Slave => 38,
            Self::Controller => 4,
        }
    }
}

const SETUPS: [(Mode, Role); 10] = [
    (Mode::Unreplicated, Role::Master),
    (Mode::FixedAsync, Role::Master),
    (Mode::FixedAsync, Role::Slave),
    (Mode::FixedSync, Role::Master),
    (Mode::FixedSync, Role::Slave),
    (Mode::FailoverPreferred, Role::Master),
    (Mode::FailoverPreferred, Role::Slave),
    (Mode::FailoverPreferred, Role::Controller),
    (Mode::DLedger, Role::Master),
    (Mode::DLedger, Role::Slave),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Moment {
    /// The server keeps serving after the fault. It is then killed, because a clean shutdown would
    /// overwrite many of its files.
    Running,
    Stopped,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    mode: Mode,
    role: Role,
    /// Selects one of the kinds of file that the victim has.
    file_slot: usize,
    fault: FileFault,
    moment: Moment,
}

impl Case {
    fn all() -> Vec<Self> {
        let mut cases = Vec::new();
        for (mode, role) in SETUPS {
            for file_slot in 0..role.file_slot_count() {
                for fault in FileFault::ALL {
                    cases.extend([Moment::Running, Moment::Stopped].map(|moment| Self {
                        mode,
                        role,
                        file_slot,
                        fault,
                        moment,
                    }));
                }
            }
        }
        cases
    }

    /// Numbers the cases so that any range of numbers is spread evenly over the matrix. Numbers
    /// past the last case repeat the matrix, with faults at other positions.
    fn with_number(number: u64) -> Self {
        let cases = Self::all();
        let count = cases.len();

        // Steps of the golden ratio leave the smallest gaps. A step that has no divisor in common
        // with the count reaches every case.
        let is_coprime =
            |step: &usize| !(2..=*step).any(|n| step.is_multiple_of(n) && count.is_multiple_of(n));
        let step = (count * 618 / 1_000..).find(is_coprime).unwrap();
        cases[number as usize % count * step % count]
    }

    /// Lets the case pass if it fails in a way that `known_failures.txt` lists for it.
    fn tolerate_known_failures(self, file: &VictimFile) {
        let names = [
            format!("{:?}", self.mode),
            format!("{:?}", self.role),
            format!("{:?}", self.moment),
            file.kind.clone(),
            format!("{:?}", self.fault),
        ];
        let lists = |(column, name): (&str, &String)| {
            column
                .split(',')
                .any(|pattern| match pattern.strip_suffix('*') {
                    Some(prefix) => name.starts_with(prefix),
                    None => name == pattern,
                })
        };

        let mut messages = Vec::new();
        for line in include_str!("known_failures.txt").lines() {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let (columns, message) = line.split_once(": ").unwrap();
            assert_eq!(columns.split(' ').count(), names.len(), "{line}");
            if columns.split(' ').zip(&names).all(lists) {
                messages.push(message);
            }
        }
        tolerate_failures(names.join(" "), messages);
    }
}

#[test]
fn every_history_with_a_faulty_file_keeps_its_promises() {
    run_seeds(selected_seeds(CASES), run);
}

#[test]
#[ignore = "takes about half an hour of CPU time"]
fn a_group_survives_every_fault_of_every_file() {
    run_seeds(0..Case::all().len() as u64, run);
}

fn run(number: u64) {
    let case = Case::with_number(number);
    let topology = Topology {
        sync_flush_timeout_ms: Some(SYNC_FLUSH_TIMEOUT_MS),
        cleans_forcibly: false,
        ..Topology::of(case.mode)
    };
    let history = &mut History::start(topology, 0);
    let (victim, master) = assign_roles(history, case.role, number);

    // The restart gives the files an older version, and makes the victim read from them.
    let settled = watch::Sender::new(None);
    let mut applications = history.start_applications(0, &APPLICATIONS, &settled, &[0]);
    write_state(history);
    history.stop(victim);
    let older_files = files::read_all(&history.cluster.servers[&victim].volume.root);
    history.apply(&Fault::Recover(victim));
    make_master(history, master);

    applications.extend(history.start_applications(0, &APPLICATIONS, &settled, &[0]));
    write_state(history);
    let mut backlog = Backlog::create(history);
    history.idle(DURABLE_MS);
    if case.moment == Moment::Stopped {
        history.stop(victim);
    }

    let mut rng = Rng::with_seed(number);
    let volume = &history.cluster.servers[&victim].volume;
    let slot_count = case.role.file_slot_count();
    let root = &volume.root;
    let Some(file) = VictimFile::select(root, &older_files, case.file_slot, slot_count, &mut rng)
    else {
        return tracing::info!("{case:?} finds no file");
    };
    case.tolerate_known_failures(&file);
    let Some(damage) = file.inject(case.fault, volume, &older_files, &mut rng) else {
        return tracing::info!("{case:?} does not change {}", file.kind);
    };
    tracing::info!("{case:?} hits {} at {damage:?}", file.path.display());

    // A single master has no other copy of its log.
    let lost_range = if topology.replicas == 1 {
        file.log_range(damage.clone())
    } else {
        None
    };
    if let Some(range) = &lost_range {
        backlog.tolerate_loss(range);
    }
    history.cluster.ledger.lock().expectations.may_fork = true;

    // A read error may be temporary, so only an administrator gives the records up.
    if lost_range.is_some() && case.fault == FileFault::FailRead {
        history.apply(&Fault::Recover(victim));
        history.idle(DURABLE_MS);
        consumers::try_pull(history, victim);
        history.idle(DURABLE_MS);
        assert!(file.is_unchanged(&history.cluster.servers[&victim].volume, damage));
        end_wait_for_repairs(history, victim, case.moment);
    }
    if case.moment == Moment::Running {
        backlog.check_pulls(history, victim, "before the restart");
        check_sends(history, "before the restart");
        history.apply(&Fault::Kill(victim));
    }

    history.apply(&Fault::Recover(victim));
    rely_on(history, victim);
    backlog.check_pulls(history, victim, "after the restart");
    if lost_range.is_some() {
        // The lost records may contain offsets, without which a gRPC consumer starts at the end.
        consumers::rewind_grpc_group(history);
    }
    backlog.check_offset(history, lost_range.is_some());
    check_sends(history, "after the restart");
    backlog.check_pop_and_grpc(history);

    // The lost records may be those of any application.
    if lost_range.is_none() {
        history.settle();
        let application_count = applications.len();
        let checked_count = history.finish_applications(applications, &settled);
        assert_eq!(checked_count, application_count, "an application gave up");
    }
}

/// Returns the victim, and the member that must be master when the fault occurs. In a group with
/// elections, that is not the current master, so that the older files are from an earlier term.
fn assign_roles(history: &History, role: Role, number: u64) -> (ServerId, ServerId) {
    let topology = history.cluster.topology;
    let mut master = history.master(0);
    let mut slave = other_member(master);
    if topology.mode.elects_master() {
        (master, slave) = (slave, master);
    }

    let victim = match role {
        Role::Master => master,
        Role::Slave => slave,
        Role::Controller => {
            let controllers = topology.name_servers();
            controllers[number as usize % controllers.len()]
        }
    };
    (victim, master)
}

/// Sets `maxRepairWaitSeconds` to 0 for the next start of a broker. Also sets it on a broker that
/// kept running after its fault, and stops any other.
fn end_wait_for_repairs(history: &mut History, broker: ServerId, moment: Moment) {
    history.cluster.topology.gives_up_repairs = true;
    if moment == Moment::Stopped {
        return history.stop(broker);
    }

    let admin = history.workload.clients.admin.clone();
    let address = history.cluster.address(broker);
    let request = harness::request(protocol::request_code::UPDATE_BROKER_CONFIG, &[])
        .with_body("maxRepairWaitSeconds=0");
    let updating = async move { admin.call(&address, request).await };
    history.cluster.block_on(updating).unwrap();
}

fn other_member(member: ServerId) -> ServerId {
    ServerId::Broker(0, u8::from(member.ordinal() == 0))
}

/// Sends messages, and creates each kind of resource.
fn write_state(history: &mut History) {
    let master = history.master(0);
    let resources = [
        ResourceKind::Topic,
        ResourceKind::ConsumerGroup,
        ResourceKind::ConsumerOffset,
        ResourceKind::RequestMode,
        ResourceKind::User,
    ];
    let operations = resources.map(Operation::Administer).into_iter().chain([
        Operation::SendDeferredBurst,
        Operation::Transact { commits: true },
        Operation::Pop,
    ]);
    for operation in operations.chain([Operation::Send; MESSAGES_PER_ROUND]) {
        history.workload.start(&history.cluster, master, operation);
    }

    consumers::send_tagged(history, MESSAGES_PER_ROUND);
    history.settle();
}

/// Waits until all members are in sync, and promotes `member` unless it is the master.
fn make_master(history: &mut History, member: ServerId) {
    history.eventually(RECOVERY_LIMIT_MS, |clients, groups| async move {
        let address = groups[0][usize::from(member.ordinal())].clone();
        let target = Target { group: 0, address };
        let mut master = settled_master(&clients, 0, &groups[0]).await?;
        if master != target.address {
            clients.promote(&target).await?;
            master = settled_master(&clients, 0, &groups[0]).await?;
        }
        ensure!(master == target.address, "the promotion has no effect");
        Ok(())
    });
}

/// Makes the group depend on the victim, as far as the mode allows.
fn rely_on(history: &mut History, victim: ServerId) {
    let topology = history.cluster.topology;
    if !topology.mode.elects_master() {
        return make_master(history, ServerId::Broker(0, 0));
    }
    if victim.group().is_some() {
        return make_master(history, victim);
    }

    // An election needs the victim's vote while another controller is down.
    let master = history.master(0);
    make_master(history, master);
    history.idle(DURABLE_MS);
    let other_controller = ServerId::NameServer(u8::from(victim.ordinal() == 0));
    history.apply(&Fault::Kill(other_controller));
    history.apply(&Fault::Kill(master));
    history.await_sends(RECOVERY_LIMIT_MS);

    history.apply(&Fault::Recover(other_controller));
    history.apply(&Fault::Recover(master));
    make_master(history, other_member(master));
}

/// Checks that the group acknowledges a message. The audit checks later that it is stored.
fn check_sends(history: &mut History, phase: &'static str) {
    history.eventually(RECOVERY_LIMIT_MS, |clients, groups| async move {
        for address in groups.concat() {
            let target = Target { group: 0, address };
            if clients.send_deferred(&target, "").await.is_some() {
                return Ok(());
            }
        }
        bail!("{phase}, no member accepts a message")
    });
}

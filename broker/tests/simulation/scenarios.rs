//! Hand-written simulation scenarios. Some cover fault sequences that random histories rarely
//! produce. Others check stronger guarantees than random histories do.

use std::sync::Arc;
use std::time::Duration;

use broker_core::metadata::topic::TRANS_HALF_TOPIC;
use fastrand::Rng;
use futures::future::{BoxFuture, join_all};
use grpc::message::{EndTransactionRequest, Resource};
use harness::send_request;
use harness::simulation::{run_seeds, selected_seeds};
use protocol::{RemotingCommand, request_code};
use serde_json::json;
use tokio::time::sleep;

use crate::applications::Application;
use crate::client::{HALF_MESSAGE_PROPERTIES, Target, consumer_group};
use crate::cluster::{LinkFault, SYNC_LATENCY_MS, TICK_MS};
use crate::faults::{Episode, Fault};
use crate::generator::EpisodeGenerator;
use crate::grpc_client;
use crate::history::{History, RECOVERY_LIMIT_MS};
use crate::ledger::{ORDERED_TOPIC, ResourceKind, TOPIC};
use crate::topology::{Mode, ServerId, Topology, group_name};
use crate::workload::Operation;

/// Starts a broker group and waits until it has settled. Returns the history, the group's master
/// and one of its slaves.
fn start(mode: Mode, seed: u64) -> (History, ServerId, ServerId) {
    let history = History::start(Topology::of(mode), seed);
    let master = history.master(0);
    let slave = ServerId::Broker(0, u8::from(master.ordinal() == 0));
    (history, master, slave)
}

fn third_member(first: ServerId, second: ServerId) -> ServerId {
    ServerId::Broker(0, 3 - first.ordinal() - second.ordinal())
}

fn target_of(history: &History, broker: ServerId) -> Target {
    Target {
        group: 0,
        address: history.cluster.address(broker),
    }
}

/// Commits an offset in queue 0 of the main topic.
fn commit_offset(history: &mut History, broker: ServerId, offset: i64) -> admin::Result<()> {
    let admin = history.workload.clients.admin.clone();
    let address = history.cluster.address(broker);
    let group = consumer_group(0);
    history.cluster.block_on(async move {
        admin
            .update_consumer_offset(&address, &group, TOPIC, 0, offset)
            .await
    })
}

/// Repeats an operation at one broker for a second.
fn repeat(history: &mut History, broker: ServerId, operation: Operation) {
    for _ in 0..50 {
        history.workload.start(&history.cluster, broker, operation);
        history.idle(20);
    }
}

/// Runs a history in which every episode is produced by `draw`. After each fault, the clients stay
/// busy for longer than usual.
fn repeat_episode(seed: u64, modes: &[Mode], draw: fn(&mut EpisodeGenerator<'_>) -> Vec<Fault>) {
    let rng = &mut Rng::with_seed(seed);
    let topology = Topology {
        groups: 1,
        ..Topology::draw_with_mode(modes[seed as usize % modes.len()], seed, rng)
    };
    let mut history = History::start(topology, seed);
    history.busy_ms = 4_000;
    for _ in 0..2 {
        let master = history.master(0);
        let mut generator = EpisodeGenerator {
            rng,
            topology,
            master,
        };
        history.run_episode(&Episode(draw(&mut generator)));
    }
}

#[test]
fn an_isolated_master_acknowledges_only_what_its_mode_may_lose() {
    run_seeds(selected_seeds(0..1), |seed| {
        use Mode::{DLedger, FailoverAsync, FailoverRequired};
        let modes = [FailoverAsync, FailoverAsync, FailoverRequired, DLedger];
        repeat_episode(seed, &modes, |generator| generator.isolation());
    });
}

#[test]
fn a_slave_with_a_partial_copy_is_not_elected() {
    run_seeds(selected_seeds(0..1), |seed| {
        let modes = [Mode::FailoverPreferred, Mode::FailoverRequired];
        repeat_episode(seed, &modes, |generator| generator.interrupted_refill());
    });
}

#[test]
fn a_slave_joins_the_in_sync_set_only_with_all_confirmed_messages() {
    run_seeds(selected_seeds(0..1), |seed| {
        let modes = [Mode::FailoverPreferred];
        repeat_episode(seed, &modes, |generator| generator.interrupted_join());
    });
}

#[test]
fn members_with_incomplete_logs_elect_no_master() {
    run_seeds(selected_seeds(0..1), |seed| {
        let modes = [Mode::DLedger, Mode::DLedger, Mode::FailoverRequired];
        repeat_episode(seed, &modes, |generator| {
            generator.election_among_incomplete_logs()
        });
    });
}

#[test]
fn a_synchronous_master_acknowledges_only_what_a_slow_slave_has() {
    run_seeds(selected_seeds(0..1), |seed| {
        let modes = [Mode::FixedSync, Mode::FailoverRequired];
        repeat_episode(seed, &modes, |generator| {
            generator.loss_of_master_that_is_ahead()
        });
    });
}

#[test]
fn a_slave_that_is_cut_off_keeps_no_record_that_its_master_has_replaced() {
    run_seeds(selected_seeds(0..1), |seed| {
        repeat_episode(seed, &[Mode::FixedAsync], |generator| {
            generator.replaced_end_of_log(true)
        });
    });
}

#[test]
fn a_paused_slave_keeps_no_record_that_its_master_has_replaced() {
    run_seeds(selected_seeds(0..1), |seed| {
        repeat_episode(seed, &[Mode::FixedAsync], |generator| {
            generator.replaced_end_of_log(false)
        });
    });
}

#[test]
fn a_synchronous_master_waits_for_its_slave_after_a_power_cut() {
    run_seeds(selected_seeds(0..2), |seed| {
        let (mut history, master, slave) = start(Mode::FixedSync, seed);
        history.run_episode(&Episode(vec![
            Fault::SlowDisk(master, 2_500),
            Fault::WaitMs(1_500),
            Fault::Kill(slave),
            Fault::PowerCut(master),
            Fault::Recover(master),
            Fault::WaitMs(8_000),
        ]));
    });
}

#[test]
fn a_synchronous_master_confirms_no_change_while_its_slave_is_silent() {
    run_seeds(selected_seeds(0..5), |seed| {
        let (mut history, master, slave) = start(Mode::FixedSync, seed);
        let change = |history: &mut History, name: &'static str, mode: &'static str| {
            let clients = Arc::clone(&history.workload.clients);
            let address = history.cluster.address(master);
            history.cluster.block_on(async move {
                let admin = &clients.admin;
                let group = consumer_group(0);
                match seed % 5 {
                    0 => {
                        let clone =
                            admin.clone_group_offset(&address, &group, name, Some(TOPIC), true);
                        clone.await.is_ok()
                    }
                    1 => {
                        let body = json!({"topic": TOPIC, "consumerGroup": group, "mode": mode});
                        let set = RemotingCommand::request(request_code::SET_MESSAGE_REQUEST_MODE);
                        admin.call(&address, set.json_body(&body)).await.is_ok()
                    }
                    2 => clients.create_topic(&address, name, "").await,
                    3 => clients.create_group(&address, name).await,
                    _ => clients.create_user(&address, name).await,
                }
            })
        };
        assert!(change(&mut history, "first", "POP"));

        history.apply(&Fault::Links(vec![slave], vec![master], LinkFault::Stall));
        assert!(
            !change(&mut history, "second", "PULL"),
            "confirmed with one copy"
        );
    });
}

/// `mqadmin -c` sends a user change to all brokers, including the slaves. A slave must forward the
/// change to its master, even though the slave may learn of a new master up to a second late.
#[test]
fn a_slave_that_starts_before_its_master_forwards_user_changes() {
    run_seeds(selected_seeds(0..1), |seed| {
        let (mut history, master, slave) = start(Mode::FixedAsync, seed);
        for fault in [
            Fault::Kill(slave),
            Fault::Kill(master),
            Fault::Recover(slave),
            Fault::WaitMs(2_500),
            Fault::Recover(master),
        ] {
            history.apply(&fault);
        }
        let clients = Arc::clone(&history.workload.clients);
        let address = history.cluster.address(slave);
        let create = async move { clients.create_user(&address, "first").await };
        assert!(history.cluster.block_on(create));
    });
}

/// The test creates the consumer groups in advance. Otherwise each offset commit would first have
/// to create its group, and the handover would delay that creation.
#[test]
fn a_planned_change_keeps_every_concurrent_offset_commit() {
    run_seeds(selected_seeds(0..2), |seed| {
        let mode = [Mode::DLedger, Mode::FailoverPreferred, Mode::FailoverAsync][seed as usize % 3];
        let (mut history, master, slave) = start(mode, seed);
        let clients = Arc::clone(&history.workload.clients);
        let address = history.cluster.address(master);
        let groups = Vec::from_iter((0..50).map(|n| format!("name-of-group-{n}")));
        let (clients, address, groups) = history.cluster.block_on(async move {
            for group in &groups {
                assert!(clients.create_group(&address, group).await);
            }
            (clients, address, groups)
        });
        history.apply(&if seed % 6 < 3 {
            Fault::Promote(slave)
        } else {
            Fault::Stop(master)
        });

        history.cluster.block_on(async move {
            let clients = &clients;
            let address = &address;
            let commits = (0..).zip(groups).map(|(step, group)| async move {
                sleep(Duration::from_millis(step * TICK_MS)).await;
                let commit = clients
                    .admin
                    .update_consumer_offset(address, &group, TOPIC, 0, 0);
                commit.await.unwrap();
                let resource = (ResourceKind::ConsumerOffset, group);
                clients
                    .ledger
                    .lock()
                    .group(0)
                    .resources
                    .insert(resource, true);
            });
            join_all(commits).await;
        });

        assert_ne!(history.master(0), master);
        history.apply(&Fault::AwaitExits);
        history.apply(&Fault::Recover(master));
        history.settle();
    });
}

#[test]
fn a_master_that_copies_its_log_back_changes_no_offsets() {
    run_seeds(selected_seeds(0..1), |seed| {
        let (mut history, master, _) = start(Mode::FixedSync, seed);
        history.apply(&Fault::EmptyVolume(master));
        history.apply(&Fault::Recover(master));
        history.idle(30);
        let clone = Operation::Administer(ResourceKind::ConsumerOffset);
        history.workload.start(&history.cluster, master, clone);
        history.settle();
    });
}

#[test]
fn an_empty_member_sends_no_message_group_to_a_wrong_queue() {
    run_seeds(selected_seeds(0..12), |seed| {
        let topology = Topology {
            groups: 2,
            ..Topology::of(Mode::FailoverPreferred)
        };
        let mut history = History::start(topology, seed);
        let master = history.master(0);
        let slave = ServerId::Broker(0, 1 - master.ordinal());
        history.apply(&Fault::EmptyVolume(master));
        history.apply(&Fault::Kill(slave));
        for id in [master, slave] {
            history.apply(&Fault::Recover(id));
            repeat(&mut history, master, Operation::SendOverGrpc(ORDERED_TOPIC));
        }
        history.settle();
    });
}

#[test]
fn a_master_whose_clock_is_behind_does_not_redeliver_timer_messages() {
    run_seeds(selected_seeds(0..2), |seed| {
        let (mut history, master, slave) = start(Mode::DLedger, seed);
        repeat(
            &mut history,
            master,
            Operation::SendDeferred("TIMER_DELAY_SEC\u{1}1\u{2}"),
        );
        history.run_episode(&Episode(vec![
            Fault::IdleMs(2_000),
            Fault::SkewClock(slave, [-6_000, -600_000][seed as usize % 2]),
            Fault::Promote(slave),
            Fault::IdleMs(1_000),
            Fault::Promote(master),
        ]));
    });
}

#[test]
fn an_empty_synchronous_master_waits_for_a_slave_that_is_not_registered() {
    run_seeds(selected_seeds(0..1), |seed| {
        let (mut history, master, slave) = start(Mode::FixedSync, seed);
        history.run_episode(&Episode(vec![
            Fault::Kill(slave),
            Fault::EmptyVolume(master),
            Fault::Recover(master),
            Fault::WaitMs(5_000),
        ]));
    });
}

#[test]
fn a_synchronous_master_confirms_no_send_that_is_only_in_flight() {
    run_seeds(selected_seeds(0..1), |seed| {
        let (mut history, master, slave) = start(Mode::FixedSync, seed);
        history.run_episode(&Episode(vec![
            Fault::Links(vec![slave], vec![master], LinkFault::Stall),
            Fault::WaitMs(2_500),
            Fault::Kill(slave),
            Fault::EmptyVolume(master),
        ]));
    });
}

#[test]
fn a_synchronous_master_confirms_no_commit_without_its_slave() {
    run_seeds(selected_seeds(0..4), |seed| {
        let (mut history, master, slave) = start(Mode::FixedSync, seed);
        repeat(&mut history, master, Operation::Transact { commits: true });
        for fault in [
            Fault::Kill(slave),
            Fault::IdleMs(4_000),
            Fault::EmptyVolume(master),
            Fault::Recover(slave),
            Fault::Recover(master),
        ] {
            history.apply(&fault);
        }
        history.settle();
    });
}

#[test]
fn a_transaction_decision_is_confirmed_only_once_replicated_over_both_protocols() {
    run_seeds(selected_seeds(0..12), |seed| {
        let mode = [Mode::FixedSync, Mode::FailoverRequired, Mode::DLedger][seed as usize % 3];
        let commits = seed % 2 == 0;
        let is_grpc = seed % 4 < 2;
        let (mut history, master, _) = start(mode, seed);
        let mut slaves = history.cluster.topology.members(0);
        slaves.retain(|id| *id != master);
        let kill_slaves = Vec::from_iter(slaves.into_iter().map(Fault::Kill));

        for faults in [Vec::new(), kill_slaves] {
            let clients = Arc::clone(&history.workload.clients);
            let target = target_of(&history, master);
            // The half message is sent before the faults, and its decision after them.
            let (decision,) = history.cluster.block_on(async move {
                let decision: BoxFuture<'_, bool> = if is_grpc {
                    let request = grpc_client::begin_transaction(&clients, &target, commits).await;
                    Box::pin(async move { grpc_client::end_transaction(&target, request).await })
                } else {
                    let half = clients.send_deferred(&target, HALF_MESSAGE_PROPERTIES);
                    let (_, sent) = half.await.unwrap();
                    Box::pin(async move { clients.end_transaction(&target, &sent, commits).await })
                };
                (decision,)
            });
            faults.iter().for_each(|fault| history.apply(fault));
            history.idle(100);
            assert_eq!(history.cluster.block_on(decision), faults.is_empty());
        }
    });
}

#[test]
fn a_slave_passes_on_its_masters_refusal_over_grpc() {
    run_seeds(selected_seeds(0..2), |seed| {
        let mode = [Mode::DLedger, Mode::FailoverPreferred][seed as usize % 2];
        let (mut history, master, slave) = start(mode, seed);
        let clients = Arc::clone(&history.workload.clients);
        let [master, slave] = [master, slave].map(|id| target_of(&history, id));
        history.cluster.block_on(async move {
            let decision = grpc_client::begin_transaction(&clients, &master, true).await;
            let for_other_topic = EndTransactionRequest {
                topic: Some(Resource::named(TOPIC)),
                ..decision.clone()
            };
            for target in [&master, &slave] {
                let is_confirmed = grpc_client::end_transaction(target, for_other_topic.clone());
                assert!(!is_confirmed.await, "{target:?} has confirmed");
            }
            assert!(grpc_client::end_transaction(&slave, decision).await);
        });
    });
}

#[test]
fn a_synchronous_master_waits_for_its_slave_when_a_half_message_is_resumed() {
    run_seeds(selected_seeds(0..2), |seed| {
        let (mut history, master, slave) = start(Mode::FixedSync, seed);
        let clients = Arc::clone(&history.workload.clients);
        let admin = clients.admin.clone();
        let address = history.cluster.address(master);
        let target = target_of(&history, master);
        let half = async move {
            clients
                .send_deferred(&target, HALF_MESSAGE_PROPERTIES)
                .await
        };
        let (_, sent) = history.cluster.block_on(half).unwrap();
        let is_stalled = seed % 2 == 1;
        if is_stalled {
            history.apply(&Fault::Links(vec![master], vec![slave], LinkFault::Stall));
        }
        let resume = RemotingCommand::request(request_code::RESUME_CHECK_HALF_MESSAGE)
            .with_ext("msgId", sent.ext("msgId").unwrap());
        let response = history
            .cluster
            .block_on(async move { admin.call(&address, resume).await });
        assert_eq!(response.is_err(), is_stalled, "{response:?}");
    });
}

#[test]
fn a_fixed_role_slave_rejects_an_offset_reset_and_names_its_master() {
    run_seeds(selected_seeds(0..1), |seed| {
        let (mut history, master, slave) = start(Mode::FixedAsync, seed);
        let admin = history.workload.clients.admin.clone();
        let [master, slave] = [master, slave].map(|id| history.cluster.address(id));
        let group = consumer_group(0);
        let reset = async move { admin.reset_offset(&slave, &group, TOPIC, 0, true).await };
        let refusal = history.cluster.block_on(reset).unwrap_err().to_string();
        assert!(refusal.contains(&master), "{refusal}");
    });
}

#[test]
fn a_planned_change_loses_nothing_while_an_asynchronous_slave_is_down() {
    run_seeds(selected_seeds(0..6), |seed| {
        use Fault::*;
        let (mut history, master, slave) = start(Mode::FailoverAsync, seed);
        let outage = [Pause, Kill, PowerCut][seed as usize % 3](slave);
        let change = if seed % 2 == 0 {
            Promote(slave)
        } else {
            Stop(master)
        };
        let mut faults = vec![outage, WaitMs(500), change, WaitMs(300 * seed % 4_000)];
        // In half of the runs, the slave returns before the master is back, possibly while the
        // master is still stopping.
        if seed % 4 < 2 {
            faults.extend([AwaitExits, Recover(slave), WaitMs(4_000)]);
        }
        history.run_episode(&Episode(faults));
    });
}

#[test]
fn a_stopping_follower_does_not_wait_for_a_former_leader() {
    run_seeds(selected_seeds(0..1), |seed| {
        let (mut history, master, slave) = start(Mode::DLedger, seed);
        let third = third_member(master, slave);
        history.run_episode(&Episode(vec![
            Fault::Kill(third),
            Fault::Stop(slave),
            Fault::WaitMs(1_000),
            Fault::EmptyVolume(master),
        ]));
    });
}

#[test]
fn a_leader_refills_followers_that_have_all_lost_their_volumes() {
    run_seeds(selected_seeds(0..1), |seed| {
        let (mut history, master, slave) = start(Mode::DLedger, seed);
        let third = third_member(master, slave);
        let faults = [Fault::EmptyVolume, Fault::Recover].map(|fault| [slave, third].map(fault));
        history.run_episode(&Episode(faults.concat()));
    });
}

#[test]
fn an_offset_that_a_full_disk_has_refused_is_replicated_later() {
    run_seeds(selected_seeds(0..4), |seed| {
        let mode = [Mode::FixedAsync, Mode::FailoverPreferred, Mode::DLedger][seed as usize % 3];
        let topology = Topology {
            lacks_spare_files: true,
            cleans_forcibly: false,
            ..Topology::of(mode)
        };
        let mut history = History::start(topology, seed);
        let fill_disks = |history: &mut History, percent| {
            for id in topology.brokers() {
                history.apply(&Fault::FillDisk(id, percent));
            }
        };
        let master = history.master(0);

        // Send messages first, so that the offset that is committed below lies within the queue. A
        // new master would lower an offset that is beyond the end of the queue.
        let clients = Arc::clone(&history.workload.clients);
        let target = target_of(&history, master);
        history
            .cluster
            .block_on(async move { drop(clients.send_pipelined(&target, (TOPIC, 0)).await) });
        history.settle();
        fill_disks(&mut history, 100);
        repeat(&mut history, master, Operation::Send);

        // The master may notice the full disk only now, and hand its role over. Wait for that,
        // because a commit in the last 200 ms before an election can be lost.
        history.idle(500);
        commit_offset(&mut history, master, 1).unwrap();
        history.idle(6_000);
        fill_disks(&mut history, 0);
        history.settle();

        let mut ledger = history.workload.clients.ledger.lock();
        assert_eq!(ledger.group(0).audited_offset, Some(1));
    });
}

/// The test sends requests to a paused master. When the master resumes, it reads these requests
/// before it notices that its lease has expired.
#[test]
fn a_change_at_a_paused_master_reaches_all_members_or_none() {
    run_seeds(selected_seeds(0..4), |seed| {
        use Mode::{DLedger, FailoverAsync, FixedAsync, FixedSync};
        use ResourceKind::{ConsumerGroup, ConsumerOffset, RequestMode, Topic, User};
        let mode = [FixedSync, FixedAsync, FailoverAsync, DLedger][seed as usize % 4];
        let kind = [Topic, ConsumerOffset, ConsumerGroup, RequestMode, User][seed as usize / 4 % 5];
        let topology = Topology {
            groups: 1 + u8::from(mode.has_fixed_slaves()),
            slave_acts: mode.has_fixed_slaves(),
            ..Topology::of(mode)
        };
        let mut history = History::start(topology, seed);
        let master = history.master(0);
        repeat(&mut history, master, Operation::Administer(kind));
        history.settle();
        history.apply(&Fault::Pause(master));
        repeat(&mut history, master, Operation::Administer(kind));
        history.idle(fastrand::u64(9_000..20_000));
        history.apply(&Fault::Recover(master));
        history.settle();
    });
}

/// A slave that acts as master delivers three messages to another broker group. That group lacks
/// the topic of the second message, so the slave's delivery progress stops before that message.
#[test]
fn an_acting_slaves_partly_delivered_batch_causes_no_duplicates() {
    run_seeds(selected_seeds(0..3), |seed| {
        use Fault::{EmptyVolume, IdleMs, Kill, Pause, Recover};
        let topology = Topology {
            groups: 2,
            replicas: 3,
            slave_acts: true,
            authenticates: seed % 2 == 1,
            ..Topology::of([Mode::FixedAsync, Mode::FixedSync][seed as usize / 12 % 2])
        };
        let mut history = History::start(topology, seed);
        let master = history.master(0);
        let slave = ServerId::Broker(0, 1);
        // No slave acts as master for some time after its master has started.
        history.idle(30_000);
        let other_master = history.cluster.address(history.master(1));
        let is_half = seed % 3 == 2;
        let escape_topic = if is_half { TRANS_HALF_TOPIC } else { "shared" };

        let clients = Arc::clone(&history.workload.clients);
        let target = target_of(&history, master);
        let other = other_master.clone();
        let (responses, end_before) = history.cluster.block_on(async move {
            assert!(clients.create_topic(&target.address, "local", "").await);
            for address in [&target.address, &other] {
                assert!(clients.create_topic(address, "shared", "").await);
            }
            let due_ms = runtime::time::unix_ms() + 5_000;
            let timer = format!("TIMER_DELIVER_MS\u{1}{due_ms}\u{2}");
            // Prevent transaction checks, which would append a copy of the half message.
            let half =
                format!("{HALF_MESSAGE_PROPERTIES}CHECK_IMMUNITY_TIME_IN_SECONDS\u{1}600\u{2}");
            let kind = ["DELAY\u{1}2\u{2}", &timer, &half][seed as usize % 3];
            let mut responses = Vec::new();
            for (id, topic) in ["shared", "local", "shared"].into_iter().enumerate() {
                let properties = format!("UNIQ_KEY\u{1}F{id:031X}\u{2}{kind}");
                let send = send_request(topic, 0, 2, &properties, b"body")
                    .with_ext("f", if is_half { "4" } else { "0" })
                    .with_ext("g", runtime::time::unix_ms().to_string());
                responses.push(clients.call(&target, send).await.unwrap());
            }
            let end = clients.admin.max_offset(&other, escape_topic, 0).await;
            (responses, end.unwrap())
        });
        history.idle(500);
        let faults = match seed / 3 % 4 {
            // The other slave acts as master until `slave` is back.
            0 => vec![Kill(slave), Kill(master), IdleMs(20_000), Recover(slave)],
            1 => vec![Kill(master)],
            2 => vec![Pause(master)],
            _ => vec![EmptyVolume(master)],
        };
        for fault in faults.iter().chain(&[IdleMs(40_000), Recover(master)]) {
            history.apply(fault);
        }
        history.settle();

        let clients = Arc::clone(&history.workload.clients);
        let target = target_of(&history, master);
        history.cluster.block_on(async move {
            for response in responses.iter().filter(|_| is_half) {
                clients.end_transaction(&target, response, true).await;
            }
            sleep(Duration::from_secs(2)).await;
            for (address, topic, expected) in [
                (&other_master, escape_topic, end_before + 2),
                (&target.address, "shared", 0),
                (&target.address, "local", 1),
            ] {
                let end = clients.admin.max_offset(address, topic, 0).await;
                assert_eq!(end.unwrap(), expected, "{topic} at {address}");
            }
        });
    });
}

#[test]
fn an_acting_slave_keeps_due_messages_while_the_other_master_is_unreachable() {
    run_seeds(selected_seeds(0..2), |seed| {
        use Fault::*;
        let topology = Topology {
            groups: 2,
            slave_acts: true,
            authenticates: seed % 3 == 2,
            ..Topology::of([Mode::FixedAsync, Mode::FixedSync][seed as usize / 4 % 2])
        };
        let mut history = History::start(topology, seed);
        let master = history.master(0);
        let slave = ServerId::Broker(0, 1);

        history.idle(30_000);
        let delay = ["DELAY\u{1}2\u{2}", "TIMER_DELAY_SEC\u{1}5\u{2}"][seed as usize % 2];
        repeat(&mut history, master, Operation::SendDeferred(delay));
        let mut repairs = [RepairLinks, IdleMs(10_000), Recover(master)];
        if seed % 4 >= 2 {
            repairs.reverse();
        }
        let faults = [
            Links(vec![slave], vec![history.master(1)], LinkFault::Reject),
            IdleMs(500),
            Kill(master),
            IdleMs(20_000),
        ];

        for fault in faults.iter().chain(&repairs) {
            history.apply(fault);
        }
        history.settle();
    });
}

/// One slave has acted as master, and has delivered a message from its log. Since then, the other
/// members have written different messages at that position of their logs.
#[test]
fn an_acting_slave_takes_no_progress_from_a_log_that_has_diverged() {
    run_seeds(selected_seeds(0..1), |seed| {
        use Fault::*;
        let (mut history, master, diverged) = start_with_diverged_slave(3, seed);
        for fault in [Recover(diverged), IdleMs(30_000), Recover(master)] {
            history.apply(&fault);
        }
        history.settle();
    });
}

/// The slave hangs after it has described its log to the master. It resumes only when the master's
/// comparison of the two logs has timed out.
#[test]
fn a_master_takes_no_progress_from_a_log_that_it_could_not_compare() {
    run_seeds(selected_seeds(3..4), |seed| {
        use Fault::*;
        let (mut history, master, diverged) = start_with_diverged_slave(2, seed);
        for fault in [
            Recover(diverged),
            IdleMs(30_000),
            Links(vec![master], vec![diverged], LinkFault::LatencyMs(50)),
            Recover(master),
            IdleMs(seed % 24 * 50),
            Pause(diverged),
            IdleMs(3_500),
            Recover(diverged),
            IdleMs(5_000),
            RepairLinks,
        ] {
            history.apply(&fault);
        }
        history.settle();
    });
}

/// Starts a group in which the last slave's log has diverged. That slave has delivered a delayed
/// message, while the other members have an undelivered message at the same offset. Returns the
/// history, the master and that slave. Both brokers have been killed.
fn start_with_diverged_slave(replicas: u8, seed: u64) -> (History, ServerId, ServerId) {
    use Fault::*;
    let topology = Topology {
        groups: 2,
        replicas,
        slave_acts: true,
        ..Topology::of(Mode::FixedAsync)
    };
    let mut history = History::start(topology, seed);
    let [master, diverged] = [0, replicas - 1].map(|ordinal| ServerId::Broker(0, ordinal));
    let others = (1..replicas - 1).map(|ordinal| ServerId::Broker(0, ordinal));

    let before_sends = [
        [
            vec![IdleMs(30_000)],
            others.clone().map(Kill).collect(),
            vec![TakeSnapshot(master)],
        ],
        [
            vec![
                Recover(diverged),
                IdleMs(30_000),
                Kill(diverged),
                RestoreSnapshot(master),
                Recover(master),
            ],
            others.map(Recover).collect(),
            vec![IdleMs(35_000)],
        ],
    ];

    for faults in before_sends {
        faults
            .iter()
            .flatten()
            .for_each(|fault| history.apply(fault));
        let clients = Arc::clone(&history.workload.clients);
        let target = target_of(&history, master);
        let send = async move { clients.send_deferred(&target, "DELAY\u{1}2\u{2}").await };
        history.cluster.block_on(send).unwrap();
        history.apply(&IdleMs(500));
        history.apply(&Kill(master));
    }

    (history, master, diverged)
}

#[test]
fn a_group_without_the_controller_resumes_after_its_master_was_paused() {
    run_seeds(selected_seeds(0..1), |seed| {
        let (mut history, master, _) = start(Mode::FailoverPreferred, seed);
        for fault in [
            Fault::Kill(ServerId::NameServer(0)),
            Fault::Kill(ServerId::NameServer(1)),
            Fault::Pause(master),
            Fault::WaitMs(4_000),
            Fault::Recover(master),
        ] {
            history.apply(&fault);
        }
        history.await_sends(RECOVERY_LIMIT_MS);
    });
}

/// In this scenario, the controller's leader learns that the master was killed. At that moment, the
/// leader has already lost its majority, but its lease has not expired yet.
#[test]
fn a_controller_without_its_majority_elects_no_master() {
    run_seeds(selected_seeds(0..1), |seed| {
        let (mut history, ..) = start(Mode::FailoverPreferred, seed);
        let name_servers = history.cluster.topology.name_servers();
        for survivor in &name_servers {
            let mut victims = vec![history.master(0)];
            victims.extend(name_servers.iter().filter(|id| *id != survivor));
            for id in &victims {
                history.apply(&Fault::Kill(*id));
            }
            history.idle(3_000);
            assert_eq!(history.cluster.master(0), None, "elected by {survivor:?}");
            for id in victims {
                history.apply(&Fault::Recover(id));
            }
            history.settle();
        }
    });
}

#[test]
fn routes_are_served_while_all_name_servers_but_one_hang() {
    run_seeds(selected_seeds(0..3), |seed| {
        let (mut history, master, _) = start(Mode::FailoverPreferred, seed);
        let mut hanging = history.cluster.topology.name_servers();
        hanging.remove(seed as usize % 3);
        for id in hanging {
            history.apply(&Fault::Pause(id));
        }
        history.idle(6_000);
        let target = target_of(&history, master);
        let query = async move { grpc_client::query_route(&target).await };
        assert!(history.cluster.block_on(query), "no route in time");
    });
}

#[test]
fn a_promotion_succeeds_once_while_a_name_server_hangs() {
    run_seeds(selected_seeds(0..1), |seed| {
        let (mut history, _, slave) = start(Mode::FailoverPreferred, seed);
        let hanging = ServerId::NameServer((seed % 3) as u8);
        history.apply(&Fault::Pause(hanging));
        history.idle(RECOVERY_LIMIT_MS);
        let admin = history.workload.clients.admin.clone();
        let promotion = async move { admin.promote(&group_name(0), None, false).await };
        history.cluster.block_on(promotion).unwrap();
        history.apply(&Fault::Recover(hanging));
        history.idle(2_000);
        history.settle();
        assert_eq!(history.master(0), slave);
    });
}

#[test]
fn a_master_that_reaches_no_name_server_is_replaced() {
    run_seeds(selected_seeds(0..2), |seed| {
        let mode = [Mode::DLedger, Mode::FailoverAsync][seed as usize % 2];
        let (mut history, master, _) = start(mode, seed);
        let name_servers = Topology::of(mode).name_servers();
        let firewall = Fault::Links(vec![master], name_servers, LinkFault::Reject);
        history.run_episode(&Episode(vec![firewall]));
        assert_ne!(history.master(0), master);
    });
}

#[test]
fn a_master_is_elected_while_the_controllers_leader_reaches_no_broker() {
    run_seeds(selected_seeds(0..4), |seed| {
        let fault = [LinkFault::Stall, LinkFault::Reject][seed as usize % 2];
        let (mut history, ..) = start(Mode::FailoverPreferred, seed);
        let topology = history.cluster.topology;
        for chosen in topology.name_servers() {
            // One name server, or all but one.
            let mut cut_off = topology.name_servers();
            cut_off.retain(|id| (*id == chosen) == (seed % 4 < 2));
            for fault in [
                Fault::Links(cut_off, topology.brokers(), fault),
                Fault::WaitMs(2_500),
                Fault::Kill(history.master(0)),
            ] {
                history.apply(&fault);
            }
            history.await_sends(RECOVERY_LIMIT_MS);
            history.apply(&Fault::RepairLinks);
            for id in topology.brokers() {
                history.apply(&Fault::Recover(id));
            }
            history.settle();
        }
    });
}

/// Forwarded heartbeats would slow down failover. The controller notices a broker's exit
/// immediately only if the broker sends its heartbeats directly to the controller's leader.
#[test]
fn heartbeats_are_not_forwarded_after_an_election_of_the_controllers_leader() {
    run_seeds(selected_seeds(0..2), |seed| {
        let modes = [
            Mode::FailoverPreferred,
            Mode::FailoverRequired,
            Mode::FailoverAsync,
        ];
        let (mut history, ..) = start(modes[seed as usize % modes.len()], seed);
        let name_servers = history.cluster.topology.name_servers();

        for _ in 0..4 {
            let master = history.master(0);
            for fault in [Fault::Kill, Fault::Recover] {
                name_servers
                    .iter()
                    .for_each(|id| history.apply(&fault(*id)));
            }
            history.settle();
            history.idle(2_500);
            history.apply(&Fault::Kill(master));
            history.idle(1_000);
            assert!(
                history.cluster.master(0).is_some(),
                "the kill is noticed only by a timeout"
            );
            history.apply(&Fault::Recover(master));
            history.settle();
        }
    });
}

#[test]
fn a_route_keeps_its_master_until_the_successor_has_registered() {
    run_seeds(selected_seeds(0..1), |seed| {
        let (mut history, _, slave) = start(Mode::DLedger, seed);
        history.run_episode(&Episode(vec![
            Fault::Links(vec![slave], vec![ServerId::NameServer(0)], LinkFault::Stall),
            Fault::Promote(slave),
            Fault::WaitMs(4_000),
        ]));
        assert_eq!(history.master(0), slave);
    });
}

/// An isolated master may already have been replaced, and the new master's metadata may differ. So
/// a change that is a no-op on the isolated master may be a real change on the new master.
#[test]
fn an_isolated_master_does_not_confirm_a_no_op_metadata_change() {
    run_seeds(selected_seeds(0..10), |seed| {
        let topology = Topology {
            authenticates: true,
            ..Topology::of([Mode::DLedger, Mode::FailoverAsync][seed as usize % 2])
        };
        let mut history = History::start(topology, seed);
        let master = history.master(0);

        let change = |history: &mut History| {
            let clients = Arc::clone(&history.workload.clients);
            let address = history.cluster.address(master);
            history.cluster.block_on(async move {
                let admin = &clients.admin;
                match seed / 2 % 5 {
                    0 => admin.delete_user(&address, "x").await.is_ok(),
                    1 => admin.delete_topic_in_broker(&address, "x").await.is_ok(),
                    2 => admin
                        .delete_subscription_group(&address, "x", true)
                        .await
                        .is_ok(),
                    3 => clients.create_topic(&address, "x", "").await,
                    _ => clients.create_group(&address, "x").await,
                }
            })
        };
        assert!(change(&mut history) && change(&mut history));

        history.idle(1_000);
        let mut others = topology.servers();
        others.retain(|id| *id != master);
        history.apply(&Fault::Links(vec![master], others, LinkFault::Stall));
        assert!(!change(&mut history), "an isolated master has confirmed");
    });
}

/// Checks that a plain promotion is rejected. Then promotes with `--accept-loss`, as the error
/// message suggests.
pub(crate) fn accept_loss(history: &mut History) {
    history.eventually(RECOVERY_LIMIT_MS, |clients, _| async move {
        let Err(refusal) = clients.admin.promote(&group_name(0), None, false).await else {
            panic!("a plain promotion has accepted a loss");
        };
        anyhow::ensure!(refusal.to_string().contains("--accept-loss"), refusal);
        Ok(())
    });
    history.eventually(RECOVERY_LIMIT_MS, |clients, _| async move {
        clients.admin.promote(&group_name(0), None, true).await?;
        Ok(())
    });
    history.apply(&Fault::IdleMs(0));
    history.await_sends(RECOVERY_LIMIT_MS);
}

#[test]
fn a_forced_election_outranks_epochs_that_the_controller_has_lost() {
    run_seeds(selected_seeds(0..4), |seed| {
        use Fault::*;
        let (mut history, master, slave) = start(Mode::FailoverPreferred, seed);
        let name_servers = history.cluster.topology.name_servers();
        let on_all = |fault: fn(ServerId) -> Fault| name_servers.iter().copied().map(fault);
        let mut faults = Vec::from_iter(on_all(TakeSnapshot));
        faults.extend([Stop(slave), AwaitExits]);
        for _ in 0..3 {
            faults.extend([Recover(master), IdleMs(2_000), Kill(master)]);
        }
        faults.extend(on_all([EmptyVolume, RestoreSnapshot][seed as usize % 2]));
        faults.extend(on_all(Recover).chain([Recover(slave), IdleMs(5_000)]));
        faults.iter().for_each(|fault| history.apply(fault));
        accept_loss(&mut history);
        history.idle(4_000);
        if seed % 4 >= 2 {
            history.apply(&Kill(slave));
        }
        for id in [master, slave] {
            history.apply(&Recover(id));
        }
        history.settle();
    });
}

#[test]
fn the_only_complete_log_is_copied_from_a_full_disk() {
    run_seeds(selected_seeds(0..3), |seed| {
        use Fault::*;
        let topology = Topology {
            lacks_spare_files: seed % 3 == 2,
            ..Topology::of(Mode::FailoverPreferred)
        };
        let mut history = History::start(topology, seed);
        let master = history.master(0);
        let slave = ServerId::Broker(0, 1 - master.ordinal());
        let loss = [EmptyVolume, PowerCut, PowerCut][seed as usize % 3](master);

        // The former master can get its role back before the full slave has logged any state. It
        // then records a fork, as after any power cut.
        history.cluster.ledger.lock().expectations.may_fork = true;
        for fault in [
            IdleMs(15_000),
            FillDisk(slave, 100),
            IdleMs(12_000),
            loss,
            Recover(master),
        ] {
            history.apply(&fault);
        }
        history.await_sends(RECOVERY_LIMIT_MS);
        history.apply(&FillDisk(slave, 0));
        history.settle();
    });
}

#[test]
fn an_administrator_can_abandon_a_log_that_cannot_be_copied_from_a_full_disk() {
    run_seeds(selected_seeds(0..1), |seed| {
        use Fault::*;
        let topology = Topology {
            lacks_spare_files: true,
            ..Topology::of(Mode::FailoverPreferred)
        };
        let mut history = History::start(topology, seed);
        let master = history.master(0);
        let slave = ServerId::Broker(0, 1 - master.ordinal());

        for fault in [
            Links(vec![slave], vec![master], LinkFault::Reject),
            IdleMs(5_000),
            FillDisk(master, 100),
            Kill(master),
            Recover(master),
            IdleMs(RECOVERY_LIMIT_MS),
        ] {
            history.apply(&fault);
        }

        let status = history.cluster.readiness(slave).unwrap().unwrap_err();
        assert!(status.contains("--accept-loss"), "{status}");
        accept_loss(&mut history);
        history.apply(&RepairLinks);
        history.apply(&FillDisk(master, 0));
        history.settle();
    });
}

#[test]
fn a_master_that_cannot_save_its_epoch_serves_again_or_hands_over() {
    run_seeds(selected_seeds(0..2), |seed| {
        use Fault::*;
        let topology = Topology {
            lacks_spare_files: true,
            cleans_forcibly: false,
            ..Topology::of([Mode::FailoverPreferred, Mode::FailoverAsync][seed as usize / 6 % 2])
        };
        let mut history = History::start(topology, seed);
        let master = history.master(0);
        let slave = ServerId::Broker(0, 1 - master.ordinal());

        for fault in [Kill(slave), WaitMs(5_000), FillDisk(master, 100)] {
            history.apply(&fault);
        }
        for _ in 0..=seed % 3 {
            for fault in [Kill(master), Recover(master), IdleMs(7_000)] {
                history.apply(&fault);
            }
            assert_eq!(history.cluster.master(0), None);
            let status = history.cluster.readiness(master).unwrap().unwrap_err();
            assert!(status.contains("disk"), "{status}");
        }

        let mut repairs = [Recover(slave), FillDisk(master, 0)];
        repairs.rotate_left(seed as usize % 2);
        for repair in repairs {
            history.apply(&repair);
            history.await_sends(RECOVERY_LIMIT_MS);
        }
        history.settle();
    });
}

#[test]
fn a_master_that_reaches_the_controller_but_cannot_register_hands_over() {
    run_seeds(selected_seeds(0..1), |seed| {
        let (mut history, master, slave) = start(Mode::FailoverPreferred, seed);
        let admin = history.workload.clients.admin.clone();
        let address = history.cluster.address(master);
        let closed_ports = history.cluster.topology.name_server_list(1);
        let change = [("namesrvAddr".to_owned(), closed_ports)].into();
        let update = async move { admin.update_broker_config(&address, &change).await };
        history.cluster.block_on(update).unwrap();
        history.idle(RECOVERY_LIMIT_MS);
        assert_eq!(history.master(0), slave);
    });
}

#[test]
fn a_master_that_knows_it_is_isolated_rejects_offset_commits() {
    run_seeds(selected_seeds(0..1), |seed| {
        let (mut history, master, slave) = start(Mode::FailoverPreferred, seed);
        let others = [history.cluster.topology.name_servers(), vec![slave]].concat();
        history.apply(&Fault::Links(vec![master], others, LinkFault::Stall));
        history.idle(5_000);
        let refusal = commit_offset(&mut history, master, 0)
            .unwrap_err()
            .to_string();
        assert!(refusal.contains("may have been replaced"), "{refusal}");
    });
}

/// Random histories do not prove that applications survive, because a random history allows an
/// application to give up before the application has run its checks.
#[test]
fn every_application_survives_the_loss_of_its_master() {
    run_seeds(selected_seeds(0..3), |seed| {
        let mode = [Mode::DLedger, Mode::FailoverPreferred, Mode::FixedSync][seed as usize % 3];
        let (mut history, master, _) = start(mode, seed);
        // The fault comes either before or after periodic tasks have saved the applications' state.
        let idle = Fault::IdleMs([4_000, 16_000][seed as usize % 2]);
        let kill = Episode(vec![idle, Fault::Kill(master)]);
        let checked = history.run_with_applications(&kill, 0, &Application::ALL);
        assert_eq!(checked, Application::ALL.len());
    });
}

#[test]
fn a_topic_deletion_undone_by_a_power_cut_leaves_the_messages_on_all_members() {
    run_seeds(selected_seeds(0..16), |seed| {
        const NAME: &str = "name-deleted";
        let modes = [Mode::FixedSync, Mode::FailoverRequired, Mode::DLedger];
        let (mut history, master, _) = start(modes[seed as usize % modes.len()], seed);
        let clients = Arc::clone(&history.workload.clients);
        let admin = clients.admin.clone();
        let address = history.cluster.address(master);
        let delete = {
            let address = address.clone();
            async move { admin.delete_topic_in_broker(&address, NAME).await }
        };

        history.cluster.block_on(async move {
            assert!(clients.create_topic(&address, NAME, "").await);
            let send = send_request(NAME, 0, 2, "", b"first");
            clients.admin.call(&address, send).await.unwrap();
        });

        // Wait until the message and its queue are synced.
        history.idle(11_000);
        let members = history.cluster.topology.members(0);
        let for_each = |fault: fn(ServerId) -> Fault| members.iter().copied().map(fault);
        for_each(|id| Fault::SlowDisk(id, 2_000)).for_each(|fault| history.apply(&fault));
        history.cluster.clients.spawn(delete);
        history.idle(500);
        let faults = for_each(Fault::PowerCut)
            .chain(for_each(|id| Fault::SlowDisk(id, SYNC_LATENCY_MS)))
            .chain(for_each(Fault::Recover));
        faults.for_each(|fault| history.apply(&fault));
        history.settle();
    });
}

//! A synchronous master that has lost the end of its log copies the missing part back from its
//! slaves before it serves clients.

use std::path::Path;
use std::sync::Arc;

use broker::{Broker, BrokerConfig};
use broker_core::leadership::Leadership;
use broker_core::node::role::ReplicaRole;
use harness::{
    RecordingClient, apply, eventually, name_server, send_request, simulated_test, spawn_broker,
};
use namesrv::NameServer;
use protocol::response_code::SUCCESS;
use protocol::{RemotingCommand, request_code};

use super::support::*;
use crate::support::*;

fn with(names: &NameServer, config: BrokerConfig) -> BrokerConfig {
    BrokerConfig {
        namesrv_addr: names.address().to_string(),
        master_catch_up_timeout_ms: 500,
        slave_sync_interval_ms: 50,
        ..config
    }
}

fn copy_directory(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let (path, name) = entry.map(|e| (e.path(), e.file_name())).unwrap();
        if path.is_dir() {
            copy_directory(&path, &to.join(name))
        } else {
            std::fs::copy(&path, to.join(name)).unwrap();
        }
    }
}

/// Restores an earlier state of a directory, as after a power cut that lost unflushed data.
fn lose_power(directory: &Path, earlier: &Path) {
    std::fs::remove_dir_all(directory).unwrap();
    copy_directory(earlier, directory);
    std::fs::write(directory.join("abort"), "1").unwrap();
    let _ = std::fs::remove_file(directory.join("offsets"));
}

async fn pair(names: &NameServer, dir: &Path) -> (Arc<Broker>, Arc<Broker>) {
    let master = spawn_broker(with(names, master(dir, "SYNC_MASTER"))).await;
    let slave = spawn_broker(with(names, slave(dir, 1))).await;
    eventually("the master serves", async || master.state.node.is_master()).await;
    points_at(&slave, &master);
    eventually("the slave follows", async || {
        has_slave(&master)
            && slave.state.ha_client.status().connected
            && slave.state.node.registrar.state().registered_servers() == 1
    })
    .await;
    (master, slave)
}

#[apply(simulated_test!)]
async fn messages_lost_in_a_power_cut_are_recovered_from_the_slave() {
    let dir = tempfile::tempdir().unwrap();
    let names = name_server(dir.path()).await;
    let directory = dir.path().join("master");
    let earlier = dir.path().join("earlier");
    let (master, slave) = pair(&names, dir.path()).await;
    for n in 0..50 {
        TestClient::of(&master)
            .sent(&format!("kept {n}"), SUCCESS)
            .await;
    }
    master.shutdown().await;
    copy_directory(&directory, &earlier);
    let config = with(&names, self::master(dir.path(), "SYNC_MASTER"));
    let master = spawn_broker(config.clone()).await;
    eventually("the master serves", async || master.state.node.is_master()).await;
    points_at(&slave, &master);
    eventually("the slave follows", async || has_slave(&master)).await;
    for n in 0..50 {
        let body = format!("lost {n} {}", "x".repeat(3_000));
        TestClient::of(&master).sent(&body, SUCCESS).await;
    }
    eventually("the slave has everything", async || level(&master, &slave)).await;
    let end = master.state.store.written_offset();
    master.shutdown().await;
    lose_power(&directory, &earlier);

    let master = spawn_broker(config).await;
    assert!(master.state.store.written_offset() < end || master.state.node.is_master());
    eventually("the master serves", async || master.state.node.is_master()).await;
    assert_eq!(fork_position(&master), end);
    let client = TestClient::of(&master);
    assert_eq!(client.bodies(0).await.len(), 100);
    points_at(&slave, &master);
    eventually("the slave follows", async || has_slave(&master)).await;
    client.sent("and on it goes", SUCCESS).await;
    eventually("the slave has it", async || level(&master, &slave)).await;
    same_log(&master, &slave);
    same_queues(&master, &slave);
    assert_eq!(slave.state.ha_client.status().truncated_bytes, 0);
    slave.shutdown().await;
    master.shutdown().await;
    names.shutdown().await;
}

/// Returns the master's fork position. After a data loss, this is the position at which the
/// master's log ended when the master resumed serving.
fn fork_position(master: &Broker) -> u64 {
    master.state.state_log.forks().newest().unwrap().position
}

fn has_tables(broker: &Broker) -> bool {
    broker.state.metadata.topics.get("T").is_some()
        && broker
            .state
            .metadata
            .groups
            .find("G")
            .is_some_and(|g| g.retry_max_times == 3)
        && broker.state.metadata.offsets.query("G", "T", 0) == Some(7)
}

#[apply(simulated_test!)]
async fn a_volume_that_is_lost_is_filled_again_from_the_slave() {
    let dir = tempfile::tempdir().unwrap();
    let names = name_server(dir.path()).await;
    let (master, slave) = pair(&names, dir.path()).await;
    for n in 0..60 {
        let body = format!("{n} {}", "x".repeat(3_000));
        TestClient::of(&master).sent(&body, SUCCESS).await;
    }
    let group = RemotingCommand::request(request_code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP)
        .with_body(r#"{"groupName":"G","retryMaxTimes":3}"#.as_bytes().to_vec());
    assert_eq!(TestClient::of(&master).call(group).await.code, SUCCESS);

    master.state.metadata.offsets.commit("G", "T", 0, 7);
    eventually("the slave has the tables", async || {
        has_tables(&slave) && level(&master, &slave)
    })
    .await;
    let end = master.state.store.written_offset();
    master.shutdown().await;
    std::fs::remove_dir_all(dir.path().join("master")).unwrap();
    let master = spawn_broker(with(&names, self::master(dir.path(), "SYNC_MASTER"))).await;
    eventually("the master serves", async || master.state.node.is_master()).await;

    assert_eq!(fork_position(&master), end);
    assert!(has_tables(&master), "the tables did not come back");
    points_at(&slave, &master);
    let copied = slave.state.metadata_sync.last_sync_ms();
    eventually("another round", async || {
        slave.state.metadata_sync.last_sync_ms() > copied + 100
    })
    .await;
    assert!(has_tables(&slave) && has_tables(&master));

    same_log(&master, &slave);
    slave.shutdown().await;
    master.shutdown().await;
    names.shutdown().await;
}

/// Whether the master's catch-up timeout has expired, and its readiness reason tells the user how
/// to end the wait.
fn gave_up(master: &Broker) -> bool {
    let expected = "masterCatchUpGoOn";
    master
        .ready()
        .is_err_and(|failure| failure.to_string().contains(expected))
}

#[apply(simulated_test!)]
async fn a_master_without_a_slave_to_recover_from_stays_unregistered_and_reports_it() {
    let dir = tempfile::tempdir().unwrap();
    let names = name_server(dir.path()).await;
    let directory = dir.path().join("master");
    let earlier = dir.path().join("earlier");
    let (master, slave) = pair(&names, dir.path()).await;
    TestClient::of(&master).sent("x", SUCCESS).await;
    slave.shutdown().await;
    master.shutdown().await;
    copy_directory(&directory, &earlier);
    lose_power(&directory, &earlier);
    let config = with(&names, self::master(dir.path(), "SYNC_MASTER"));
    let master = spawn_broker(config.clone()).await;
    eventually("it says why it waits", async || {
        let reason = master.ready().unwrap_err().to_string();
        reason.contains("waiting for a slave")
    })
    .await;
    eventually("its patience ends", async || gave_up(&master)).await;
    assert_eq!(
        master.state.node.role.current().role,
        ReplicaRole::Undecided
    );
    // Restart the master while it is still waiting for a slave. The restart must not make its log
    // look complete.
    master.shutdown().await;
    let master = spawn_broker(config.clone()).await;
    eventually("its patience ends again", async || gave_up(&master)).await;
    assert_eq!(
        master.state.node.role.current().role,
        ReplicaRole::Undecided,
        "an orderly restart forgot what may be missing"
    );
    // The slave comes back, but it has none of the missing messages.
    let slave = spawn_broker(with(&names, self::slave(dir.path(), 1))).await;
    eventually("the master serves", async || master.state.node.is_master()).await;
    slave.shutdown().await;
    master.shutdown().await;

    lose_power(&directory, &earlier);
    let config = BrokerConfig {
        master_catch_up_go_on: true,
        ..config
    };
    let master = spawn_broker(config).await;
    eventually("told to go on it does", async || {
        master.state.node.is_master()
    })
    .await;
    master.shutdown().await;
    names.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_master_copies_nothing_from_another_group_at_the_address_of_its_slave() {
    let dir = tempfile::tempdir().unwrap();
    let names = name_server(dir.path()).await;
    let other = BrokerConfig {
        broker_name: "other".to_owned(),
        ..with(&names, master(&dir.path().join("other"), "ASYNC_MASTER"))
    };
    let other = spawn_broker(other).await;
    eventually("the other group serves", async || other.ready().is_ok()).await;
    TestClient::of(&other).sent("x", SUCCESS).await;
    let config = with(&names, master(dir.path(), "SYNC_MASTER"));

    // Register the other group's broker as a slave of this group, as an outdated registration
    // would. Use a different cluster name, so that this registration and that broker's real
    // registration do not replace each other.
    let outdated = RemotingCommand::request(request_code::REGISTER_BROKER)
        .with_ext("clusterName", "outdated")
        .with_ext("brokerName", &config.broker_name)
        .with_ext("brokerAddr", other.state.node.address())
        .with_ext("brokerId", "1");
    let client = remoting::RemotingClient::default();
    let registered = client.invoke(&config.namesrv_addr, outdated, harness::TIMEOUT);
    assert_eq!(registered.await.unwrap().code, SUCCESS);

    let master = spawn_broker(config).await;
    eventually("its patience ends", async || gave_up(&master)).await;
    assert_eq!(master.state.store.written_offset(), 0);
    master.shutdown().await;
    other.shutdown().await;
    names.shutdown().await;
}

#[apply(simulated_test!)]
async fn the_master_of_a_new_group_serves_without_waiting_to_catch_up() {
    let dir = tempfile::tempdir().unwrap();
    let names = name_server(dir.path()).await;
    let slave = spawn_broker(with(&names, slave(dir.path(), 1))).await;
    let config = BrokerConfig {
        master_catch_up_timeout_ms: 600_000,
        ..with(&names, master(dir.path(), "SYNC_MASTER"))
    };
    let master = spawn_broker(config).await;
    eventually("the master serves", async || master.ready().is_ok()).await;
    points_at(&slave, &master);
    eventually("the slave follows", async || has_slave(&master)).await;
    TestClient::of(&master).sent("x", SUCCESS).await;
    slave.shutdown().await;
    master.shutdown().await;
    names.shutdown().await;
}

/// After a restart, the slaves connect before clients can find the master. So the restart does not
/// cause any send to fail with SLAVE_NOT_AVAILABLE.
#[apply(simulated_test!)]
async fn a_restarted_master_serves_only_after_its_slave_has_connected() {
    let dir = tempfile::tempdir().unwrap();
    let names = name_server(dir.path()).await;
    let (master, slave) = pair(&names, dir.path()).await;
    TestClient::of(&master).sent("before", SUCCESS).await;
    master.shutdown().await;
    let master = spawn_broker(with(&names, self::master(dir.path(), "SYNC_MASTER"))).await;
    eventually("the master serves", async || master.state.node.is_master()).await;
    let client = TestClient::of(&master);
    client.sent("after", SUCCESS).await;
    assert_eq!(client.bodies(0).await, ["before", "after"]);
    slave.shutdown().await;
    master.shutdown().await;
    names.shutdown().await;
}

fn commits(broker: &Broker, offset: i64) {
    for group in ["old", "new"] {
        broker.state.metadata.offsets.commit(group, "T", 0, offset);
    }
}

fn stand_at(broker: &Broker, offset: i64) -> bool {
    ["old", "new"]
        .iter()
        .all(|group| broker.state.metadata.offsets.query(group, "T", 0) == Some(offset))
}

/// Consumers continue with a slave while the master is down, even if the slave restarts. When the
/// master is back, they continue at their offsets.
#[apply(simulated_test!)]
async fn a_master_that_returns_knows_what_was_committed_to_its_slave() {
    let dir = tempfile::tempdir().unwrap();
    let names = name_server(dir.path()).await;
    let config = with(&names, self::master(dir.path(), "ASYNC_MASTER"));
    let master = spawn_broker(config.clone()).await;
    let slave = spawn_broker(with(&names, self::slave(dir.path(), 1))).await;
    eventually("the master serves", async || master.state.node.is_master()).await;
    points_at(&slave, &master);
    TestClient::of(&master).sent("x", SUCCESS).await;
    master.state.metadata.offsets.commit("old", "T", 0, 10);
    eventually("the slave copied", async || {
        slave.state.metadata.offsets.query("old", "T", 0) == Some(10)
            && slave.state.metadata.topics.get("T").is_some()
    })
    .await;
    master.shutdown().await;
    eventually("the slave knows", async || {
        !slave.state.metadata_sync.is_master_reachable()
    })
    .await;

    commits(&slave, 50);
    slave.shutdown().await;
    let slave = spawn_broker(with(&names, self::slave(dir.path(), 1))).await;
    eventually("the slave is registered", async || {
        slave.ready().is_ok() || slave.state.node.registrar.state().registered_servers() == 1
    })
    .await;
    let master = spawn_broker(config).await;
    eventually("the master serves", async || master.state.node.is_master()).await;
    assert!(
        stand_at(&master, 50),
        "{}",
        master.state.metadata.offsets.encode()
    );
    points_at(&slave, &master);
    eventually("the slave copies again", async || {
        slave.state.metadata_sync.is_master_reachable()
    })
    .await;
    assert!(
        stand_at(&slave, 50),
        "{}",
        slave.state.metadata.offsets.encode()
    );
    // From now on the slave copies the master's offsets again, even if they are lower.
    commits(&master, 3);
    eventually("a reset reaches the slave", async || stand_at(&slave, 3)).await;
    slave.shutdown().await;
    master.shutdown().await;
    names.shutdown().await;
}

/// Consumers may commit offsets to a slave while its master is away. The master does not ask for
/// these offsets if it was only unreachable, or if it is an Apache broker. So the slave sends the
/// offsets without being asked.
#[apply(simulated_test!)]
async fn a_slave_sends_its_master_the_offsets_committed_during_a_partition() {
    let dir = tempfile::tempdir().unwrap();
    let master = spawn_broker(self::master(dir.path(), "ASYNC_MASTER")).await;
    let slave = spawn_broker(BrokerConfig {
        slave_sync_interval_ms: 20,
        ..self::slave(dir.path(), 1)
    })
    .await;
    points_at(&slave, &master);
    let client = TestClient::of(&master);
    client.sent("x", SUCCESS).await;

    for group in ["old", "new"] {
        let group = RemotingCommand::request(request_code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP)
            .with_body(format!(r#"{{"groupName":"{group}"}}"#));
        assert_eq!(client.call(group).await.code, SUCCESS);
    }

    master.state.metadata.offsets.commit("old", "T", 0, 10);
    eventually("the slave copied", async || {
        slave.state.metadata.offsets.query("old", "T", 0) == Some(10)
            && slave.state.metadata.topics.get("T").is_some()
            && slave.state.metadata.groups.find("new").is_some()
    })
    .await;
    Leadership::of(&slave.state).update_master(|known| *known = Default::default());
    eventually("out of reach", async || {
        !slave.state.metadata_sync.is_master_reachable()
    })
    .await;
    commits(&slave, 50);

    // Offsets that the master will never accept do not keep the others from being sent.
    for number in 0..5_000 {
        let offsets = &slave.state.metadata.offsets;
        offsets.commit(&format!("missing{number}"), "T", 0, 1);
    }
    points_at(&slave, &master);
    eventually("the master was told", async || stand_at(&master, 50)).await;

    assert!(stand_at(&slave, 50));
    slave.shutdown().await;
    master.shutdown().await;
}

#[apply(simulated_test!)]
async fn an_offset_committed_to_a_slave_for_a_deleted_topic_does_not_reach_the_recreated_one() {
    let dir = tempfile::tempdir().unwrap();
    let names = name_server(dir.path()).await;
    let (master, slave) = pair(&names, dir.path()).await;
    let client = RecordingClient::of(&master);
    client.create_group("G").await;
    for topic in ["T", "Kept"] {
        client.create_topic(topic, 1).await;
    }
    slave.shutdown().await;
    eventually("the slave is gone", async || !has_slave(&master)).await;
    let delete = request_code::DELETE_TOPIC_IN_BROKER;
    client.ok(delete, &[("topic", "T")]).await;
    for topic in ["T", "Kept"] {
        client.send(send_request(topic, 0, 1, "", b"new")).await;
    }
    master.shutdown().await;

    let slave = harness::start_broker(with(&names, self::slave(dir.path(), 1))).await;
    for topic in ["T", "Kept"] {
        slave.state.metadata.offsets.commit("G", topic, 0, 1);
    }
    let master = spawn_broker(with(&names, self::master(dir.path(), "SYNC_MASTER"))).await;
    eventually("the master serves", async || master.state.node.is_master()).await;
    points_at(&slave, &master);
    let offset = |broker: &Broker, topic| broker.state.metadata.offsets.query("G", topic, 0);
    eventually("the other offset is handed back", async || {
        offset(&master, "Kept") == Some(1)
    })
    .await;
    assert_eq!([offset(&master, "T"), offset(&slave, "T")], [None; 2]);
    slave.shutdown().await;
    master.shutdown().await;
}

/// A slave catches up with the master's log before it hands offsets back to the master. But the
/// master may delete a topic while the slave's request is still on its way. The master must then
/// reject the offset, because the offset refers to the deleted topic.
#[apply(simulated_test!)]
async fn a_master_refuses_an_offset_that_a_slave_has_handed_back_before_a_deletion() {
    let dir = tempfile::tempdir().unwrap();
    let master = harness::start_broker(self::master(dir.path(), "ASYNC_MASTER")).await;
    let client = RecordingClient::of(&master);
    client.create_group("G").await;
    client.create_topic("T", 1).await;
    let hand_back = async |position: u64| {
        let request = RemotingCommand::request(request_code::UPDATE_CONSUMER_OFFSET)
            .with_ext("consumerGroup", "G")
            .with_ext("topic", "T")
            .with_ext("queueId", "0")
            .with_ext("commitOffset", "1")
            .with_ext("stateLogPosition", position.to_string());
        TestClient::of(&master).call(request).await.is_success()
    };

    let before = master.state.store.written_offset();
    let delete = request_code::DELETE_TOPIC_IN_BROKER;
    client.ok(delete, &[("topic", "T")]).await;
    client.send(send_request("T", 0, 1, "", b"new")).await;
    assert!(!hand_back(before).await);
    assert!(hand_back(master.state.store.written_offset()).await);
    master.shutdown().await;
}

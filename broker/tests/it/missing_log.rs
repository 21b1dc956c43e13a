//! A broker whose whole log is missing starts only if it can copy the log from another member.

use std::fs;
use std::path::Path;
use std::time::Duration;

use broker::{Broker, BrokerConfig};
use broker_core::node::settings::BrokerSettings;
use harness::{apply, eventually, name_server, simulated_test, spawn_broker, start_broker};
use namesrv::NameServer;
use protocol::response_code::SUCCESS;

use crate::ha::support::{level, master, points_at, slave};
use crate::support::TestClient;

async fn refusal(config: &BrokerConfig) -> String {
    let settings = BrokerSettings::new(config.clone()).unwrap();
    Broker::start(settings).await.unwrap_err().to_string()
}

#[apply(simulated_test!)]
async fn a_start_with_a_wrong_log_path_is_refused_and_loses_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let config = master(directory.path(), "ASYNC_MASTER");
    let broker = start_broker(config.clone()).await;
    TestClient::of(&broker).sent("old", SUCCESS).await;
    broker.shutdown().await;

    let wrong_path = directory.path().join("not-mounted");
    let wrong_config = BrokerConfig {
        store_path_commit_log: wrong_path.display().to_string(),
        ..config.clone()
    };
    let text = refusal(&wrong_config).await;
    assert!(text.contains("the commit log is missing"), "{text}");
    assert!(!wrong_path.exists());

    // After the remedy from the error message is applied, the broker starts with an empty log. Even
    // then, the old log stays intact.
    let (_, queues) = text.rsplit_once("remove the directory ").unwrap();
    fs::remove_dir_all(queues).unwrap();
    let broker = start_broker(wrong_config).await;
    TestClient::of(&broker).sent("elsewhere", SUCCESS).await;
    broker.shutdown().await;

    let broker = start_broker(config).await;
    assert_eq!(TestClient::of(&broker).bodies(0).await, ["old"]);
    broker.shutdown().await;
}

/// A master and a slave that have stopped with the message "old" in their logs.
async fn stopped_pair(directory: &Path, name_server: &NameServer) -> [BrokerConfig; 2] {
    let registered = |config| BrokerConfig {
        namesrv_addr: name_server.address().to_string(),
        ..config
    };
    let master_config = registered(master(directory, "ASYNC_MASTER"));
    let slave_config = registered(slave(directory, 1));

    let master = start_broker(master_config.clone()).await;
    let slave = spawn_broker(slave_config.clone()).await;
    points_at(&slave, &master);
    TestClient::of(&master).sent("old", SUCCESS).await;
    eventually("the slave has the log", async || level(&master, &slave)).await;

    master.shutdown().await;
    slave.shutdown().await;
    [master_config, slave_config]
}

fn remove_log(config: &BrokerConfig) {
    fs::remove_dir_all(Path::new(&config.store_path_root_dir).join("commitlog")).unwrap();
}

async fn await_registration(broker: &Broker) {
    eventually("the broker is registered", async || {
        broker.state.node.registrar.state().registered_servers() == 1
    })
    .await;
}

#[apply(simulated_test!)]
async fn a_master_without_its_log_starts_only_while_its_slave_has_one() {
    let directory = tempfile::tempdir().unwrap();
    let name_server = name_server(directory.path()).await;
    let [master_config, slave_config] = stopped_pair(directory.path(), &name_server).await;

    remove_log(&master_config);
    let text = refusal(&master_config).await;
    assert!(text.contains("the commit log is missing"), "{text}");

    let slave = spawn_broker(slave_config).await;
    await_registration(&slave).await;
    let master = start_broker(master_config).await;
    assert_eq!(TestClient::of(&master).bodies(0).await, ["old"]);

    master.shutdown().await;
    slave.shutdown().await;
    name_server.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_slave_without_its_log_starts_only_while_its_master_has_one() {
    let directory = tempfile::tempdir().unwrap();
    let name_server = name_server(directory.path()).await;
    let [master_config, slave_config] = stopped_pair(directory.path(), &name_server).await;

    remove_log(&slave_config);
    let text = refusal(&slave_config).await;
    assert!(text.contains("the commit log is missing"), "{text}");

    let master = start_broker(master_config).await;
    await_registration(&master).await;
    let slave = spawn_broker(slave_config).await;
    eventually("the slave has the log", async || level(&master, &slave)).await;

    master.shutdown().await;
    slave.shutdown().await;
    name_server.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_master_that_fails_to_copy_its_missing_log_does_not_serve() {
    let directory = tempfile::tempdir().unwrap();
    let name_server = name_server(directory.path()).await;
    let [master_config, slave_config] = stopped_pair(directory.path(), &name_server).await;
    remove_log(&master_config);
    let slave = spawn_broker(slave_config).await;
    await_registration(&slave).await;

    // Give the master a different log file size, so that it cannot copy the slave's log. Start the
    // master twice. At the second start, its consume queues are missing as well as its log, and it
    // must still refuse to serve.
    let other_file_size = BrokerConfig {
        mapped_file_size_commit_log: 2 * master_config.mapped_file_size_commit_log,
        ..master_config.clone()
    };
    for _ in 0..2 {
        let master = spawn_broker(other_file_size.clone()).await;
        tokio::time::sleep(Duration::from_mins(1)).await;
        assert!(!master.state.node.is_master());
        master.shutdown().await;
    }

    remove_log(&master_config);
    let master = start_broker(master_config).await;
    assert_eq!(TestClient::of(&master).bodies(0).await, ["old"]);

    master.shutdown().await;
    slave.shutdown().await;
    name_server.shutdown().await;
}

/// A master that has copied only a part of its missing log must not serve that part. Otherwise its
/// slave would reconnect and truncate the slave's log, which is the only complete copy.
#[apply(simulated_test!)]
async fn a_master_does_not_serve_a_part_of_its_missing_log() {
    let directory = tempfile::tempdir().unwrap();
    let name_server = name_server(directory.path()).await;
    let [master_config, slave_config] = stopped_pair(directory.path(), &name_server).await;

    // Create the marker file `log-missing`. This file remains in a master's store if the slave
    // fails while the master is copying the slave's log.
    let store = Path::new(&master_config.store_path_root_dir);
    fs::write(store.join("log-missing"), "").unwrap();
    let master = spawn_broker(master_config).await;
    tokio::time::sleep(Duration::from_mins(1)).await;
    assert!(!master.state.node.is_master());

    let slave = spawn_broker(slave_config).await;
    eventually("the master serves", async || master.state.node.is_master()).await;

    master.shutdown().await;
    slave.shutdown().await;
    name_server.shutdown().await;
}

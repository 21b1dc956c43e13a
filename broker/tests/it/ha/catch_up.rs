//! A slave gets its master's whole log, no matter at which offset that log begins.

use broker::BrokerConfig;
use broker_core::leadership::Leadership;
use harness::{apply, eventually, simulated_test, start_broker};
use protocol::response_code::SUCCESS;

use super::support::*;
use crate::support::*;

#[apply(simulated_test!)]
async fn a_slave_copies_the_existing_log_and_later_messages() {
    let dir = tempfile::tempdir().unwrap();
    let master = start_broker(master(dir.path(), "ASYNC_MASTER")).await;
    let client = TestClient::of(&master);
    for n in 0..200 {
        client.sent(&format!("before {n}"), SUCCESS).await;
    }
    let slave = start_broker(slave(dir.path(), 1)).await;
    points_at(&slave, &master);
    eventually("the slave has everything", async || level(&master, &slave)).await;
    for n in 0..200 {
        client.sent(&format!("after {n}"), SUCCESS).await;
    }
    eventually("the slave has the rest", async || level(&master, &slave)).await;
    same_log(&master, &slave);
    same_queues(&master, &slave);

    assert_eq!(client.bodies(0).await.len(), 400);
    eventually("the slave is ready", async || {
        broker::replication::ha::ready(&slave.state).is_ok()
    })
    .await;
    slave.shutdown().await;
    master.shutdown().await;
}

/// The master's log does not fit into the in-memory tail ring. So the master has to read the older
/// log files from disk, and it must not read them faster than the configured rate.
#[apply(simulated_test!)]
async fn new_and_returning_slaves_catch_up_from_disk() {
    let dir = tempfile::tempdir().unwrap();
    let config = BrokerConfig {
        max_message_size: 65_536,
        ha_catch_up_bytes_per_second: 20 << 20,
        ..master(dir.path(), "ASYNC_MASTER")
    };
    let master = start_broker(config).await;
    let client = TestClient::of(&master);
    let body = "x".repeat(8_000);
    let fill = async |to: u64| {
        while master.state.store.written_offset() < to {
            client.sent(&body, SUCCESS).await;
        }
    };
    fill(4 << 20).await;
    assert!(
        master.state.store.oldest_in_memory() > 0,
        "the begin is on disk only"
    );
    let config = slave(dir.path(), 1);
    let slave = start_broker(config.clone()).await;
    points_at(&slave, &master);
    eventually("the slave has everything", async || level(&master, &slave)).await;
    assert_eq!(slave.state.store.min_phy_offset(), 0);
    same_log(&master, &slave);
    slave.shutdown().await;

    fill(8 << 20).await;
    let slave = start_broker(config).await;
    points_at(&slave, &master);
    eventually("the slave has what it missed", async || {
        level(&master, &slave)
    })
    .await;
    same_log(&master, &slave);
    same_queues(&master, &slave);
    assert_eq!(slave.state.ha_client.status().truncated_bytes, 0);
    slave.shutdown().await;
    master.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_new_slave_begins_with_the_oldest_file_that_its_master_still_has() {
    let dir = tempfile::tempdir().unwrap();
    let master = start_broker(master(dir.path(), "ASYNC_MASTER")).await;
    let oldest = 3 * SEGMENT as u64;
    master.state.store.start_at(oldest).unwrap();
    let client = TestClient::of(&master);
    while master.state.store.written_offset() < oldest + 2 * SEGMENT as u64 {
        client.sent(&"x".repeat(4_000), SUCCESS).await;
    }
    let slave = start_broker(slave(dir.path(), 1)).await;
    begins_at(oldest, &master, &slave).await;
}

#[apply(simulated_test!)]
async fn a_slave_with_another_log_file_size_reports_it_and_does_not_replicate() {
    let dir = tempfile::tempdir().unwrap();
    let master = start_broker(master(dir.path(), "ASYNC_MASTER")).await;
    TestClient::of(&master).sent("x", SUCCESS).await;
    let config = BrokerConfig {
        mapped_file_size_commit_log: 2 * SEGMENT,
        ..slave(dir.path(), 1)
    };
    let slave = start_broker(config).await;
    points_at(&slave, &master);
    eventually("it says why", async || {
        let reason = broker::replication::ha::ready(&slave.state).unwrap_err();
        reason.to_string().contains("mappedFileSizeCommitLog")
    })
    .await;
    assert_eq!(slave.state.store.appended_offset(), 0);
    slave.shutdown().await;
    master.shutdown().await;
}

/// Two slaves of one master, and a third that connects while messages are sent.
#[apply(simulated_test!)]
async fn slaves_connect_under_load() {
    let dir = tempfile::tempdir().unwrap();
    let master = start_broker(master(dir.path(), "ASYNC_MASTER")).await;
    let mut slaves = Vec::new();
    let client = TestClient::of(&master);
    for n in 0..600 {
        client
            .sent(&format!("{n} {}", "x".repeat(n)), SUCCESS)
            .await;
        if n % 200 == 50 {
            let id = n / 200 + 1;
            let slave = start_broker(slave(dir.path(), id as i64)).await;
            points_at(&slave, &master);
            slaves.push(slave);
        }
    }

    for slave in &slaves {
        eventually("the slave has everything", async || level(&master, slave)).await;
        same_log(&master, slave);
        same_queues(&master, slave);
    }

    assert_eq!(master.state.replicas.slaves().len(), 3);
    for slave in slaves {
        slave.shutdown().await;
    }
    master.shutdown().await;
}

/// After a restart, the name servers may not list the master. A slave must keep replicating from
/// its master anyway.
#[apply(simulated_test!)]
async fn replication_continues_while_the_name_servers_do_not_list_the_master() {
    let dir = tempfile::tempdir().unwrap();
    let master = start_broker(master(dir.path(), "ASYNC_MASTER")).await;
    let slave = start_broker(slave(dir.path(), 1)).await;
    points_at(&slave, &master);
    eventually("the slave follows", async || {
        slave.state.ha_client.status().connected
    })
    .await;
    Leadership::of(&slave.state).update_master(|known| known.address = None);
    TestClient::of(&master).sent("x", SUCCESS).await;
    eventually("the slave has it", async || {
        level(&master, &slave) && master.state.store.written_offset() > 0
    })
    .await;

    let link = slave.state.ha_client.status();
    assert_eq!((link.connected, link.connect_count), (true, 1));

    // When the master's address changes, the slave must disconnect from the old address.
    Leadership::of(&slave.state)
        .update_master(|known| known.ha_address = Some("127.0.0.1:1".to_owned()));
    eventually("the stream is left", async || {
        !slave.state.ha_client.status().connected
    })
    .await;
    slave.shutdown().await;
    master.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_master_that_stops_under_load_leaves_its_whole_log_on_the_slave() {
    for round in 0..8 {
        let dir = tempfile::tempdir().unwrap();
        let master = start_broker(master(dir.path(), "ASYNC_MASTER")).await;
        let slave = start_broker(slave(dir.path(), 1)).await;
        points_at(&slave, &master);
        eventually("a slave", async || has_slave(&master)).await;
        let load = harness::InFlightLoad::new(harness::admin_client(""), "T", true);
        let stop = async {
            tokio::time::sleep(std::time::Duration::from_millis(round * 7)).await;
            master.shutdown().await;
        };
        load.during(&master.state.node.address(), stop).await;
        slave.shutdown().await;
        let [one, other] = [&master, &slave].map(|broker| broker.state.store.written_offset());
        assert_eq!(one, other, "round {round}");
    }
}

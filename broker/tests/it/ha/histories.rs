//! Master and slave with diverged logs: the common prefix is kept, and the rest of the slave's log
//! is truncated.

use broker::BrokerConfig;
use config::broker::BrokerRole;
use harness::{apply, eventually, simulated_test, start_broker};
use protocol::response_code::SUCCESS;

use super::support::*;
use crate::support::*;

/// Runs a master without a slave, stores `bodies` in it, and stops it.
async fn alone(config: &BrokerConfig, bodies: impl Iterator<Item = String>) {
    let config = BrokerConfig {
        broker_role: BrokerRole::AsyncMaster,
        broker_id: 0,
        ha_master_address: String::new(),
        ..config.clone()
    };
    let broker = start_broker(config).await;
    let client = TestClient::of(&broker);
    for body in bodies {
        client.sent(&body, SUCCESS).await;
    }
    broker.shutdown().await;
}

fn bodies(name: &'static str, count: usize, length: usize) -> impl Iterator<Item = String> {
    (0..count).map(move |n| format!("{name} {n} {}", "x".repeat(length)))
}

/// Gives master and slave a common prefix and different tails. Afterwards the slave must have
/// exactly the master's log.
async fn diverge(common: usize, by_master: usize, by_slave: usize, length: usize) -> u64 {
    let dir = tempfile::tempdir().unwrap();
    let master_config = master(dir.path(), "ASYNC_MASTER");
    let slave_config = slave(dir.path(), 1);
    {
        let master = start_broker(master_config.clone()).await;
        let slave = start_broker(slave_config.clone()).await;
        points_at(&slave, &master);
        let client = TestClient::of(&master);
        for body in bodies("common", common, length) {
            client.sent(&body, SUCCESS).await;
        }
        eventually("the slave has everything", async || {
            level(&master, &slave) && slave.state.ha_client.status().connected
        })
        .await;
        slave.shutdown().await;
        master.shutdown().await;
    }
    // To give the slave messages of its own, run it as a master. Skip this if the slave needs no
    // such messages, because even an idle master appends a fork record, which would change the
    // slave's log.
    if by_slave > 0 {
        alone(&slave_config, bodies("only on the slave", by_slave, length)).await;
    }
    alone(
        &master_config,
        bodies("only on the master", by_master, length),
    )
    .await;

    let master = start_broker(master_config).await;
    let slave = start_broker(slave_config).await;
    points_at(&slave, &master);
    eventually("the slave follows", async || {
        slave.state.ha_client.status().connected
    })
    .await;
    TestClient::of(&master)
        .sent("and on it goes", SUCCESS)
        .await;
    eventually("the slave has everything", async || level(&master, &slave)).await;
    same_log(&master, &slave);
    same_queues(&master, &slave);
    let cut = slave.state.ha_client.status().truncated_bytes;
    slave.shutdown().await;
    master.shutdown().await;
    cut
}

#[apply(simulated_test!)]
async fn a_slave_that_is_ahead_is_truncated() {
    assert!(diverge(50, 0, 20, 100).await > 0);
}

#[apply(simulated_test!)]
async fn a_slave_tail_that_diverges_within_a_file_is_replaced() {
    assert!(diverge(50, 20, 20, 100).await > 0);
    assert!(diverge(1, 1, 1, 10).await > 0);
}

#[apply(simulated_test!)]
async fn a_slave_tail_that_diverges_by_several_files_is_replaced() {
    assert!(diverge(40, 60, 90, 4_000).await > 2 * SEGMENT as u64);
    assert!(diverge(90, 90, 20, 4_000).await > 0);
}

#[apply(simulated_test!)]
async fn a_slave_with_an_unrelated_log_keeps_it_and_reports_it() {
    // The result must not depend on which log is longer. After a master has lost its volume, it may
    // accept so many new messages that its log becomes longer than the slave's.
    for (by_master, by_slave) in [(30, 40), (40, 30), (1, 60)] {
        let dir = tempfile::tempdir().unwrap();
        let master_config = master(dir.path(), "ASYNC_MASTER");
        let slave_config = slave(dir.path(), 1);
        alone(&slave_config, bodies("dear", by_slave, 4_000)).await;
        alone(&master_config, bodies("new", by_master, 4_000)).await;
        let master = start_broker(master_config).await;
        let slave = start_broker(slave_config).await;
        let begin = slave.state.store.min_phy_offset();
        let end = slave.state.store.written_offset();

        points_at(&slave, &master);
        let refuses = || {
            broker::replication::ha::ready(&slave.state)
                .is_err_and(|reason| reason.to_string().contains("have nothing in common"))
        };
        eventually("it says why", async || refuses()).await;
        TestClient::of(&master).sent("more", SUCCESS).await;
        let tries = slave.state.ha_client.status().failure_count;
        eventually("it tries again", async || {
            slave.state.ha_client.status().failure_count > tries + 1
        })
        .await;

        assert!(refuses());
        assert_eq!(slave.state.store.min_phy_offset(), begin);
        assert_eq!(slave.state.store.written_offset(), end);
        assert_eq!(
            slave.state.metadata_sync.last_sync_ms(),
            0,
            "it copied the tables"
        );

        slave.shutdown().await;
        master.shutdown().await;
    }
}

#[apply(simulated_test!)]
async fn equal_logs_are_not_truncated() {
    assert_eq!(diverge(60, 30, 0, 4_000).await, 0);
}

#[apply(simulated_test!)]
async fn a_slave_starts_over_if_the_log_of_its_master_begins_after_its_own_ends() {
    let dir = tempfile::tempdir().unwrap();
    let slave_config = slave(dir.path(), 1);
    alone(&slave_config, bodies("long ago", 10, 4_000)).await;
    let master = start_broker(master(dir.path(), "ASYNC_MASTER")).await;
    let oldest = 4 * SEGMENT as u64;
    master.state.store.start_at(oldest).unwrap();
    TestClient::of(&master).sent("young", SUCCESS).await;
    let slave = start_broker(slave_config).await;
    begins_at(oldest, &master, &slave).await;
}

/// If a user starts a master with an empty volume by mistake, the slave must keep its copy.
#[apply(simulated_test!)]
async fn a_slave_is_not_emptied_for_an_empty_master() {
    let dir = tempfile::tempdir().unwrap();
    let slave_config = slave(dir.path(), 1);
    alone(&slave_config, bodies("dear", 10, 100)).await;
    let master = start_broker(master(dir.path(), "ASYNC_MASTER")).await;
    let slave = start_broker(slave_config).await;
    let end = slave.state.store.written_offset();
    points_at(&slave, &master);
    eventually("it says why", async || {
        let reason = broker::replication::ha::ready(&slave.state).unwrap_err();
        reason.to_string().contains("It keeps them")
    })
    .await;
    assert_eq!(slave.state.store.written_offset(), end);
    slave.shutdown().await;
    master.shutdown().await;
}

/// If log files of a slave are missing, the slave must copy them again. Otherwise it could be
/// promoted to master while it has fewer messages than it reports.
#[apply(simulated_test!)]
async fn a_slave_copies_its_missing_log_files_again() {
    let dir = tempfile::tempdir().unwrap();
    let master_config = master(dir.path(), "ASYNC_MASTER");
    let slave_config = slave(dir.path(), 1);
    let master = start_broker(master_config).await;
    let slave = start_broker(slave_config.clone()).await;
    points_at(&slave, &master);
    for body in bodies("kept", 100, 3000) {
        TestClient::of(&master).sent(&body, SUCCESS).await;
    }
    eventually("the slave has everything", async || level(&master, &slave)).await;
    slave.shutdown().await;
    let missing = dir
        .path()
        .join(format!("slave1/commitlog/{:020}", 2 * SEGMENT));
    std::fs::remove_file(&missing).unwrap();

    let slave = start_broker(slave_config).await;
    assert_eq!(slave.state.store.first_missing(), Some(2 * SEGMENT as u64));
    points_at(&slave, &master);
    eventually("the slave has everything again", async || {
        slave.state.store.first_missing().is_none() && level(&master, &slave)
    })
    .await;
    assert!(missing.exists());

    same_log(&master, &slave);
    same_queues(&master, &slave);
    slave.shutdown().await;
    master.shutdown().await;
}

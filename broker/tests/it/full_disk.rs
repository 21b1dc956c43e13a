//! Above `diskSpaceWarningLevelRatio`, sends are rejected, while consumers and retention keep
//! working.

use std::sync::Arc;

use config::broker::BrokerRole;
use harness::{
    TIMEOUT, TestBroker, apply, eventually, name_server, request, send_request, simulated_test,
};
use protocol::{request_code, response_code};

use crate::filling_disk::FillingDisk;
use crate::pops::{acknowledge, bodies, pop};

async fn fill_a_file(rig: &TestBroker) {
    for _ in 0..12 {
        rig.admin.produce("T", 0, &"x".repeat(100_000), "").await;
    }
}

pub(crate) async fn until_producers_are_refused(rig: &TestBroker) {
    eventually("a full disk", async || {
        rig.broker.state.store.writable().is_err()
    })
    .await;
    let response = rig
        .admin
        .send(send_request("T", 0, 1, "", b"refused"))
        .await;
    assert_eq!(response.code, response_code::SERVICE_NOT_AVAILABLE);
}

#[apply(simulated_test!)]
async fn consumers_drain_a_full_disk_and_their_retries_cannot_use_it_up() {
    let disk = Arc::new(FillingDisk::default());
    let rig = TestBroker::builder()
        .disk(Arc::clone(&disk) as _)
        .start()
        .await;
    for body in ["a", "b"] {
        rig.admin.produce("T", 0, body, "").await;
    }

    for (percent, body, takes_retries) in [(93, "a", true), (97, "b", false)] {
        disk.fill(percent);
        until_producers_are_refused(&rig).await;
        let popped = pop(&rig.admin, "G", "1", "60000").await;
        assert_eq!(bodies(&popped), [body]);
        acknowledge(&rig.admin, "G", &popped[0]).await;
        let fields = [("group", "H"), ("offset", "0"), ("delayLevel", "1")];
        let send_back = request(request_code::CONSUMER_SEND_MSG_BACK, &fields);
        let response = rig.admin.try_send(send_back, TIMEOUT).await;
        let is_success = response.map(|response| response.is_success());
        assert_eq!(is_success, takes_retries.then_some(true));
    }

    assert_eq!(
        rig.broker.state.metadata.offsets.query("G", "T", 0),
        Some(2)
    );

    // The retry message had a delay level. So its arrival also shows that delayed messages are
    // delivered while the disk is full.
    rig.admin.until_pulled("H", "%RETRY%H", 0, 0).await;
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_timer_message_pins_no_file_on_the_full_disks_of_master_and_slave() {
    let directory = tempfile::tempdir().unwrap();
    let names = name_server(directory.path()).await;
    let disk = Arc::new(FillingDisk::default());
    let start = async |id, role| {
        let rig = TestBroker::builder()
            .disk(Arc::clone(&disk) as _)
            .config(|config| {
                config.broker_id = id;
                config.broker_role = role;
                config.namesrv_addr = names.address().to_string();
                config.clean_resource_interval = 100;
                config.clean_file_forcibly_enable = false;
            })
            .start()
            .await;
        eventually("readiness", async || rig.broker.ready().is_ok()).await;
        rig
    };
    let master = start(0, BrokerRole::AsyncMaster).await;
    let slave = start(1, BrokerRole::Slave).await;

    master
        .admin
        .produce("T", 0, "later", "TIMER_DELAY_SEC\u{1}3600\u{2}")
        .await;
    fill_a_file(&master).await;
    let states = [&master.broker.state, &slave.broker.state];
    eventually("replication", async || {
        states[1].store.written_offset() == states[0].store.written_offset()
    })
    .await;
    disk.fill(97);
    until_producers_are_refused(&master).await;
    eventually("the slave's disk", async || {
        states[1].store.writable().is_err()
    })
    .await;

    for state in states {
        state.update_config(|config| config.clean_file_forcibly_enable = true);
        eventually("the first file is deleted", async || {
            state.store.min_phy_offset() > 0
        })
        .await;
        eventually("the message still waits", async || {
            state.timers.undelivered() == Some(1)
        })
        .await;
    }

    disk.fill(50);
    eventually("room", async || states[0].store.writable().is_ok()).await;
    master.admin.produce("T", 0, "accepted", "").await;
    slave.stop().await;
    master.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_of_the_disk_reserve_is_kept_for_deliveries_that_free_the_oldest_file() {
    let disk = Arc::new(FillingDisk::default());
    let rig = TestBroker::builder()
        .disk(Arc::clone(&disk) as _)
        .config(|config| {
            config.clean_file_forcibly_enable = false;
            config.message_delay_level = "1s 1s".to_owned();
        })
        .start()
        .await;
    let state = &rig.broker.state;

    // Wait for one delayed message to be delivered, to be sure that the delivery thread has
    // started.
    rig.admin.produce("T", 0, "first", "DELAY\u{1}1\u{2}").await;
    rig.admin.until_pulled("G", "T", 0, 0).await;
    rig.broker.master_services().stop();
    rig.admin.produce("T", 1, "old", "DELAY\u{1}2\u{2}").await;
    fill_a_file(&rig).await;
    rig.admin.produce("T", 2, "new", "DELAY\u{1}1\u{2}").await;
    let due = state.node.clock.now_ms() + 1_000;

    disk.fill(97);
    until_producers_are_refused(&rig).await;
    eventually("both are due", async || state.node.clock.now_ms() > due).await;

    // The delivery thread tries delay level 1 ("new") before level 2 ("old"). Still, it must
    // deliver only "old", because only that delivery helps to free the oldest log file.
    rig.broker
        .master_services()
        .start(&broker_core::delay::delivery::DueMessageDestination::OwnLog)
        .unwrap();
    rig.admin.until_pulled("G", "T", 1, 0).await;
    assert_eq!(state.store.max_offset("T", 2), 0);
    rig.stop().await;
}

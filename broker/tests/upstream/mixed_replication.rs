//! Tests replication between one of our brokers and an Apache broker, one as master and the other
//! as slave. At the end, the slave becomes the master.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use broker_core::metadata::topic::TRANS_HALF_TOPIC;

use crate::cluster::*;

/// The number of messages that are sent to the master before the slave starts. They fill about two
/// log files.
const BEFORE: i32 = 1_000;
const AFTER: i32 = 200;
/// How long the master stays closed to writes. This is long enough to expose a possible message
/// loss: Apache's timer could drop a due message that it cannot append, and the slave could then
/// copy the timer's progress past that message.
const CLOSED_FOR: Duration = Duration::from_secs(6);
const CHECK_GROUP: &str = "CID_RMQ_SYS_TRANS";
/// Settings that make a master check open transactions immediately, and never discard a
/// transaction.
const FREQUENT_CHECKS: &str =
    "transactionCheckInterval=1000\ntransactionTimeOut=0\ntransactionCheckMax=1000000\n";

/// Changes the configuration file of a slave into that of a master.
fn promote(conf: &Path) {
    let text = std::fs::read_to_string(conf).unwrap();
    let text = text.replace(
        "brokerId=1\nbrokerRole=SLAVE",
        "brokerId=0\nbrokerRole=ASYNC_MASTER",
    );
    std::fs::write(conf, text).unwrap();
}

/// Our slave copies everything from an Apache master, beginning with the oldest file, and keeps up
/// with it.
pub(crate) async fn ours_follows(scene: MixedCluster, version: &'static str) -> String {
    let names = scene.name_server().await;
    let master = scene.java_address();
    let slave = scene.our_address(30911);
    // Flush the timer's progress every two seconds, because slaves see that progress only after a
    // flush.
    let role = "brokerId=0\nbrokerRole=ASYNC_MASTER\ntimerFlushIntervalMs=2000\n";
    let ha = master.rsplit_once(':').unwrap().1.parse::<u16>().unwrap() + 1;
    let conf = scene.conf(
        "master",
        "mixed-a",
        &master,
        &names,
        &format!("{role}haListenPort={ha}\n{FREQUENT_CHECKS}"),
    );
    let original = scene.start_java(version, &conf);
    scene.fill(&master, "before", BEFORE).await;
    let only_ours = scene.only_ours();
    let more = format!("brokerId=1\nbrokerRole=SLAVE\n{FREQUENT_CHECKS}{only_ours}");
    let conf = scene.conf("slave", "mixed-a", &slave, &names, &more);
    let ours = scene.start_ours(&conf);
    let copied = scene.same(&master, &slave).await;
    assert!(
        copied >= BEFORE as usize,
        "also what lay in older files: {copied}"
    );

    scene.fill(&master, "after", AFTER).await;
    // A slave that is restarted resumes replication where it stopped.
    ours.stop().await;
    scene.fill(&master, "away", AFTER).await;
    let ours = scene.start_ours(&conf);
    until("what was delayed", async || {
        let max = scene.admin.max_offset(&master, TOPIC, 0).await.unwrap();
        max >= i64::from((BEFORE + AFTER + AFTER) / QUEUES + 3)
    })
    .await;
    let all = scene.same(&master, &slave).await;
    assert_eq!(all, (BEFORE + AFTER + AFTER + 3) as usize);

    // Close the master to writes in the same way as the operator does, and keep it closed while
    // timer messages become due.
    let load = scene.in_flight_load(version);
    let close = async {
        until("the slave knows of checked transactions", async || {
            let admin = &scene.admin;
            let checked = admin.consumer_offset(&slave, CHECK_GROUP, TRANS_HALF_TOPIC, 0);
            checked.await.is_ok_and(|offset| offset > Some(0))
        })
        .await;

        for (key, value) in [
            ("timerEnableRetryUntilSuccess", "true"),
            ("brokerRole", "SLAVE"),
        ] {
            let change = BTreeMap::from([(key.to_owned(), value.to_owned())]);
            scene
                .admin
                .update_broker_config(&master, &change)
                .await
                .unwrap();
        }

        tokio::time::sleep(CLOSED_FOR).await;
        until("the slave has the whole log", async || {
            scene.end_of_log(&master).await == scene.end_of_log(&slave).await
        })
        .await;
        original.stop().await;
    };
    load.during(&master, close).await;
    // All messages can still be read from the slave.
    assert!(scene.messages(&slave).await.len() > all);
    ours.stop().await;
    compare_stores(&conf, &scene.directory.path().join("master.conf")).unwrap();
    promote(&conf);
    let ours = scene.start_ours(&conf);
    verify(&load, &slave).await;
    assert!(load.answered_checks() > 0);
    ours.stop().await;
    names.shutdown().await;
    format!("{all} messages the same")
}

/// Our master replicates to an Apache slave. As Apache expects, a new slave starts with the
/// master's last log file, and then receives everything that follows.
pub(crate) async fn ours_leads(scene: MixedCluster, version: &'static str) -> String {
    let names = scene.name_server().await;
    let master = scene.our_address(30911);
    let slave = scene.java_address();
    let role = "brokerId=0\nbrokerRole=SYNC_MASTER\nslaveTimeout=60000\n";
    let conf = scene.conf(
        "master",
        "mixed-a",
        &master,
        &names,
        &format!("{role}{}", scene.only_ours()),
    );
    let ours = scene.start_ours(&conf);
    let ha = slave.rsplit_once(':').unwrap().1.parse::<u16>().unwrap() + 1;
    let more = format!("brokerId=1\nbrokerRole=SLAVE\nhaListenPort={ha}\n");
    let conf = scene.conf("slave", "mixed-a", &slave, &names, &more);
    let original = scene.start_java(version, &conf);
    until("upstream follows", async || {
        let status = scene.admin.ha_status(&master).await;
        status.is_ok_and(|s| s.in_sync_slave_nums == 1)
    })
    .await;
    // Each of these sends waits until the Apache slave has acknowledged it.
    scene.fill(&master, "sync", AFTER).await;
    until("what was delayed", async || {
        let max = scene.admin.max_offset(&master, TOPIC, 0).await.unwrap();
        max > i64::from(AFTER / QUEUES)
    })
    .await;
    let first = scene.same(&master, &slave).await;
    assert_eq!(first, (AFTER + 1) as usize);
    // While our master is stopped, all replicated messages can be read from the Apache slave. The
    // slave resumes replication when our master is back.
    ours.stop().await;
    assert_eq!(scene.messages(&slave).await.len(), first);
    let conf = scene.directory.path().join("master.conf");
    let ours = scene.start_ours(&conf);
    until("upstream follows", async || {
        let status = scene.admin.ha_status(&master).await;
        status.is_ok_and(|s| s.in_sync_slave_nums == 1)
    })
    .await;
    scene.fill(&master, "back", AFTER).await;
    let all = scene.same(&master, &slave).await;

    let load = scene.in_flight_load(version);
    load.during(&master, ours.stop()).await;
    let slave_conf = scene.directory.path().join("slave.conf");
    let running = compare_stores(&slave_conf, &conf).unwrap_err();
    assert!(running.contains("is running"), "{running}");
    original.stop().await;
    compare_stores(&slave_conf, &conf).unwrap();
    promote(&slave_conf);
    let original = scene.start_java(version, &slave_conf);
    verify(&load, &slave).await;
    drop(original);
    names.shutdown().await;
    format!("{all} messages the same")
}

//! One of our brokers and one of Apache's, as master and slave.

use crate::cluster::*;

/// Messages on the master before the slave starts; they fill about two log files.
const BEFORE: i32 = 1_000;
const AFTER: i32 = 200;

/// Our slave copies everything from an Apache master, beginning with the oldest file, and keeps up
/// with it.
pub(crate) async fn ours_follows(scene: MixedCluster, version: &'static str) -> String {
    let names = scene.name_server().await;
    let (master, slave) = (scene.java_address(), scene.our_address(30911));
    let role = "brokerId=0\nbrokerRole=ASYNC_MASTER\n";
    let ha = master.rsplit_once(':').unwrap().1.parse::<u16>().unwrap() + 1;
    let conf = scene.conf(
        "master",
        "mixed-a",
        &master,
        &names,
        &format!("{role}haListenPort={ha}\n"),
    );
    let original = scene.start_java(version, &conf);
    scene.fill(&master, "before", BEFORE).await;
    let more = format!("brokerId=1\nbrokerRole=SLAVE\n{}", scene.only_ours());
    let conf = scene.conf("slave", "mixed-a", &slave, &names, &more);
    let ours = scene.start_ours(&conf);
    let copied = scene.same(&master, &slave).await;
    assert!(
        copied >= BEFORE as usize,
        "also what lay in older files: {copied}"
    );

    scene.fill(&master, "after", AFTER).await;
    // A slave that was away continues where it stopped.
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

    // The master is stopped; everything can still be read.
    original.stop().await;
    assert_eq!(scene.messages(&slave).await.len(), all);
    ours.stop().await;
    names.shutdown().await;
    format!("{all} messages the same")
}

/// An Apache slave gets what it expects from our master: a new one begins with the last file and
/// then gets everything.
pub(crate) async fn ours_leads(scene: MixedCluster, version: &'static str) -> String {
    let names = scene.name_server().await;
    let (master, slave) = (scene.our_address(30911), scene.java_address());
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
    // Our master is stopped; everything can be read from the Apache slave. It continues when our
    // master is back.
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
    original.stop().await;
    ours.stop().await;
    names.shutdown().await;
    format!("{all} messages the same")
}

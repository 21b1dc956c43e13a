//! The property files of Apache's distribution.

use std::fs;

use harness::{apply, eventually, simulated_test};

use crate::group::DLedgerCluster;

/// Keys that the test overrides, because three members run on one machine. If a key occurs twice in
/// a file, the last value takes effect.
const OF_THIS_MACHINE: [&str; 9] = [
    "namesrvAddr",
    "brokerIP1",
    "bindAddress",
    "listenPort",
    "httpPort",
    "storePathRootDir",
    "mappedFileSizeCommitLog",
    "dLegerPeers",
    // This key is set so that the test can read from each member.
    "slaveReadEnable",
];

#[apply(simulated_test!)]
async fn apache_example_property_files_start_a_group_that_survives_its_leader() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = DLedgerCluster::prepare(dir.path(), 3, "SYNC_FLUSH", "").await;

    // Use an absolute path, because a simulated test has its own working directory.
    let package = std::env::var("CARGO_MANIFEST_DIR").unwrap();
    for node in &mut cluster.nodes {
        let file = format!(
            "{package}/tests/fixtures/conf/dledger-{}.properties",
            node.name
        );
        let file = fs::read_to_string(file).unwrap();
        let own = fs::read_to_string(&node.conf).unwrap();
        let of_this_machine = own.lines().filter(|line| {
            let key = line.split_once('=').map(|(key, _)| key);
            key.is_some_and(|key| OF_THIS_MACHINE.contains(&key))
        });
        let lines: Vec<&str> = file.lines().chain(of_this_machine).collect();
        let log = node.store.join("elsewhere");
        let log = format!("\nstorePathDLedgerCommitLog={}\n", log.display());
        fs::write(&node.conf, lines.join("\n") + &log).unwrap();
        node.start();
    }

    let leader = cluster.all_level().await;
    let status = cluster.status(leader).await.unwrap();
    assert_eq!(status.group, "broker-m1");
    let group = eventually("the leader is registered as the master", async || {
        let mut groups = cluster
            .admin
            .cluster_info()
            .await
            .unwrap()
            .broker_addr_table;
        let address = &cluster.nodes[leader].address;
        groups
            .remove("broker-m1")
            .filter(|group| group.broker_addrs.get(&0) == Some(address))
    })
    .await;
    assert_eq!(group.cluster, "rocketmq-dledger-cluster");

    let load = cluster.load();
    load.acknowledged(50).await;
    cluster.nodes[leader].kill();
    load.acknowledged(50).await;
    cluster.nodes[leader].start();
    let acknowledged = load.stop().await;
    cluster.all_level().await;
    cluster.check(0..3, &acknowledged).await;
    for node in &cluster.nodes {
        assert!(node.store.join("elsewhere/state").exists(), "{}", node.name);
        let beside = node.store.join(format!("dledger-{}", node.name));
        assert!(!beside.exists(), "{}", node.name);
    }

    cluster.end().await;
}

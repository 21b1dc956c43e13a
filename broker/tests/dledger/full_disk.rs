//! Tests that a group member whose disk was full continues to work once space is freed.

use std::sync::Arc;

use harness::{apply, simulated_test};

use crate::disks::{DiskFault, DiskFaults, ENOSPC, FaultyDisk, write};
use crate::group::DLedgerCluster;

#[apply(simulated_test!)]
async fn a_follower_with_a_full_disk_keeps_voting_and_catches_up_when_space_is_freed() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster =
        DLedgerCluster::prepare(dir.path(), 3, "SYNC_FLUSH", "preferredLeaderId=n1\n").await;
    let disk = Arc::new(FaultyDisk::default());
    cluster.nodes[0].start_here(Arc::clone(&disk) as _).await;
    cluster.nodes[1].start();
    cluster.nodes[2].start();
    let load = cluster.load();
    let all = |s: &protocol::body::DLedgerStatus| s.members.iter().all(|m| m.sure);
    cluster.leader(|s| s.self_id == "n1" && all(s)).await;
    load.acknowledged(100).await;
    disk.set(write(DiskFault::Fails(ENOSPC)));
    load.acknowledged(100).await;

    // Kill the leader, n1. Then n2 can be elected only if n0 votes for it, although the disk of n0
    // is full.
    cluster.nodes[1].kill();
    cluster.leader(|s| s.self_id == "n2").await;
    disk.set(DiskFaults::default());
    load.acknowledged(20).await;
    cluster.nodes[1].start();
    let acknowledged = load.stop().await;

    cluster.all_level().await;
    cluster.check(0..3, &acknowledged).await;
    cluster.end().await;
}

//! Tests that add members to a dledger group and remove members from it.

use std::fs;

use harness::{apply, eventually, simulated_test};
use protocol::body::DLedgerStatus;

use crate::group::DLedgerCluster;

#[apply(simulated_test!)]
async fn a_member_joins_with_an_empty_volume_and_another_leaves_under_load() {
    let dir = tempfile::tempdir().unwrap();
    // Prepare the files for four members. The fourth member does not belong to the group yet.
    let mut cluster = DLedgerCluster::prepare(dir.path(), 4, "ASYNC_FLUSH", "").await;
    let text = fs::read_to_string(&cluster.nodes[0].conf).unwrap();
    let peers = text
        .lines()
        .find_map(|l| l.strip_prefix("dLegerPeers="))
        .unwrap();
    let (three, fourth) = peers.rsplit_once(';').unwrap();
    let address = fourth.strip_prefix("n3-").unwrap();

    for node in &mut cluster.nodes[..3] {
        let own = fs::read_to_string(&node.conf).unwrap();
        fs::write(&node.conf, own.replace(peers, three)).unwrap();
        node.start();
    }

    let load = cluster.load();
    load.acknowledged(50).await;
    cluster.nodes[3].start();
    eventually("the fourth is taken in", async || {
        let leader = cluster.leader(|_| true).await;
        let leader = &cluster.nodes[leader].address;
        let asked = cluster.admin.dledger_add_member(leader, "n3", address);
        asked.await.is_ok()
    })
    .await;
    let votes = |s: &DLedgerStatus, name: &str| s.members.iter().any(|m| m.id == name && m.voter);
    let leader = cluster.leader(|s| votes(s, "n3")).await;

    load.acknowledged(50).await;
    let leaves = (0..3).find(|at| *at != leader).unwrap();
    let name = cluster.nodes[leaves].name.clone();
    eventually("a member is let go", async || {
        let leader = cluster.leader(|_| true).await;
        let leader = &cluster.nodes[leader].address;
        let asked = cluster.admin.dledger_remove_member(leader, &name);
        asked.await.is_ok()
    })
    .await;
    cluster
        .leader(|s| s.members.len() == 3 && !votes(s, &name))
        .await;
    cluster.nodes[leaves].kill();

    // Kill another of the original members. The group then keeps its majority only if the new
    // member is counted as a voter.
    let other = (0..3).find(|at| *at != leader && *at != leaves).unwrap();
    cluster.nodes[other].kill();
    load.acknowledged(50).await;
    cluster.nodes[other].start();
    let acknowledged = load.stop().await;
    cluster.all_level().await;
    cluster.check([leader, other, 3], &acknowledged).await;
    cluster.end().await;
}

//! Tests dledger members that may have lost messages after acknowledging them.

use std::fs;

use broker_raft::entry::{HardState, RaftMemberDataLossState};
use harness::{apply, eventually, simulated_test};
use store::DoubleBufferedFile;

use crate::group::DLedgerCluster;

/// Position of the boot id in a member's state file.
const BOOT_ID: usize = 8;
/// Position of the hard state in a member's state file.
const HARD_STATE: usize = 25;

#[apply(simulated_test!)]
async fn a_power_cut_under_async_flush_is_detected_after_a_switch_to_sync_flush() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = DLedgerCluster::start(dir.path(), 3, "ASYNC_FLUSH", "").await;
    let load = cluster.load();
    cluster.all_sure().await;
    load.acknowledged(100).await;
    let acknowledged = load.stop().await;

    for node in &mut cluster.nodes {
        node.kill();
        // Change the boot id in the state file. This simulates a machine that rebooted before the
        // store had written its own files.
        let state = node.store.join(format!("dledger-{}/state", node.name));
        let mut bytes = DoubleBufferedFile::read(&state).unwrap().unwrap();
        bytes[BOOT_ID] ^= 1;
        DoubleBufferedFile::new(std::sync::Arc::new(store::RealDisk), state)
            .save(&bytes)
            .unwrap();
        let conf = fs::read_to_string(&node.conf).unwrap();
        fs::write(&node.conf, conf.replace("ASYNC_FLUSH", "SYNC_FLUSH")).unwrap();
    }

    // Start only two of the three members. Both might lack messages that the third member has, so
    // they must not elect a leader.
    cluster.nodes[0].start();
    cluster.nodes[1].start();
    for at in [0, 1] {
        eventually("a member says that its word does not count", async || {
            let own = cluster.status(at).await;
            own.is_some_and(|s| s.members.iter().any(|m| m.id == s.self_id && !m.sure))
        })
        .await;
    }

    cluster.nodes[2].start();
    cluster.all_sure().await;
    cluster.check(0..3, &acknowledged).await;
    cluster.end().await;
}

#[apply(simulated_test!)]
async fn a_member_without_its_log_starts_only_while_another_member_has_one() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = DLedgerCluster::start(dir.path(), 3, "ASYNC_FLUSH", "").await;
    cluster.all_sure().await;
    let load = cluster.load();
    load.acknowledged(20).await;
    load.stop().await;
    let follower = (cluster.all_level().await + 1) % 3;
    let queue_file = format!("consumequeue/{}/0/{:020}", store::STATE_TOPIC, 0);
    let await_queues = async |cluster: &DLedgerCluster| {
        let path = cluster.nodes[follower].store.join(&queue_file);
        eventually("a queue has its file", async || path.exists()).await;
    };
    let remove_log = |cluster: &mut DLedgerCluster, at: usize| {
        let member = &mut cluster.nodes[at];
        member.kill();
        std::fs::remove_dir_all(member.store.join(format!("dledger-n{at}"))).unwrap();
    };

    await_queues(&cluster).await;
    remove_log(&mut cluster, follower);
    cluster.nodes[follower].start();
    cluster.shows_all(follower).await;

    await_queues(&cluster).await;
    for at in 0..3 {
        remove_log(&mut cluster, at);
    }
    let started = broker::Broker::start(cluster.nodes[follower].prepare_start()).await;
    let refusal = started.unwrap_err().to_string();
    assert!(
        refusal.contains("correct storePathDLedgerCommitLog"),
        "{refusal}"
    );
    cluster.end().await;
}

/// A follower loses its log directory, and runs for a while on a new copy of the log. Then it gets
/// its old, outdated directory back.
#[apply(simulated_test!)]
async fn a_member_whose_log_was_replaced_assumes_that_it_may_have_lost_entries_and_votes() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = DLedgerCluster::start(dir.path(), 3, "SYNC_FLUSH", "").await;
    cluster.all_sure().await;
    let load = cluster.load();
    load.acknowledged(20).await;
    let follower = (cluster.leader(|_| true).await + 1) % 3;
    let store = cluster.nodes[follower].store.clone();
    let log_dir = store.join(format!("dledger-n{follower}"));
    let unmounted_dir = dir.path().join("unmounted");

    cluster.nodes[follower].kill();
    fs::rename(&log_dir, &unmounted_dir).unwrap();
    cluster.nodes[follower].start();
    cluster.all_sure().await;
    load.acknowledged(20).await;
    let acknowledged = load.stop().await;
    cluster.all_level().await;
    // Wait long enough for the store to save its checkpoint.
    tokio::time::sleep(std::time::Duration::from_mins(1)).await;

    for node in &mut cluster.nodes {
        node.kill();
    }
    fs::remove_dir_all(&log_dir).unwrap();
    fs::rename(&unmounted_dir, &log_dir).unwrap();
    cluster.nodes[follower].start();
    eventually("the member says that it may lack entries", async || {
        let own = cluster.status(follower).await;
        own.is_some_and(|s| s.members.iter().any(|m| m.id == s.self_id && !m.sure))
    })
    .await;

    let state = DoubleBufferedFile::read(&log_dir.join("state")).unwrap();
    let hard_state = HardState::decode(&state.unwrap()[HARD_STATE..]).unwrap();
    assert_eq!(hard_state.data_loss_state, RaftMemberDataLossState::Empty);

    for other in (0..3).filter(|at| *at != follower) {
        cluster.nodes[other].start();
    }
    cluster.all_sure().await;
    cluster.check(0..3, &acknowledged).await;
    cluster.end().await;
}

#[apply(simulated_test!)]
async fn a_group_resumes_after_every_member_has_lost_one_copy_of_its_state_file() {
    for size in [1, 3] {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = DLedgerCluster::start(dir.path(), size, "SYNC_FLUSH", "").await;
        cluster.all_sure().await;
        let load = cluster.load();
        load.acknowledged(20).await;
        let acknowledged = load.stop().await;

        for node in &mut cluster.nodes {
            node.kill();
            let log_dir = node.store.join(format!("dledger-{}", node.name));
            fs::remove_file(log_dir.join("state")).unwrap();
        }
        for node in &mut cluster.nodes {
            node.start();
        }

        cluster.all_sure().await;
        cluster.check(0..size, &acknowledged).await;
        cluster.end().await;
    }
}

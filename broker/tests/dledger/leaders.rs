//! Tests in which a leader is killed, is stopped or hangs, and later returns.

use std::fs;

use harness::{GroupTimeouts, apply, eventually, simulated_test};
use protocol::body::{DLedgerState, DLedgerStatus};
use rustix::process::Signal;
use tokio::time::Instant;

use crate::group::{DLedgerCluster, SENDERS};

async fn leaders_die(flush: &str) {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = DLedgerCluster::start(dir.path(), 3, flush, "").await;
    cluster.all_sure().await;
    let load = cluster.load();
    for _ in 0..3 {
        load.acknowledged(200).await;
        let leader = cluster.leader(|_| true).await;
        cluster.nodes[leader].kill();
        let died = Instant::now();
        load.acknowledged(SENDERS + 1).await;
        println!(
            "{flush}: the first send was taken {:?} after the leader died",
            died.elapsed()
        );
        load.acknowledged(100).await;
        let acknowledged = load.so_far();
        let new = cluster.leader(|_| true).await;
        cluster.check([new], &acknowledged).await;
        cluster.nodes[leader].start();
        cluster.all_sure().await;
    }

    let acknowledged = load.stop().await;
    cluster.all_level().await;
    cluster.check(0..3, &acknowledged).await;
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_acknowledged_is_lost_when_leaders_are_killed_under_sync_flush() {
    leaders_die("SYNC_FLUSH").await;
}

#[apply(simulated_test!)]
async fn nothing_acknowledged_is_lost_when_leaders_are_killed_under_async_flush() {
    leaders_die("ASYNC_FLUSH").await;
}

#[apply(simulated_test!)]
async fn a_stopping_leader_hands_over_and_messages_survive_killing_all_members() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = DLedgerCluster::start(dir.path(), 3, "SYNC_FLUSH", "").await;
    cluster.all_level().await;
    let load = cluster.load();
    load.acknowledged(200).await;
    let leader = cluster.leader(|_| true).await;
    load.longest_gap();
    cluster.nodes[leader].signal(Signal::TERM);
    cluster.nodes[leader].wait();
    load.acknowledged(200).await;
    println!(
        "longest gap of a planned hand-over: {:?}",
        load.longest_gap()
    );
    cluster.nodes[leader].start();
    load.acknowledged(100).await;
    for node in &mut cluster.nodes {
        node.kill();
    }

    let acknowledged = load.stop().await;
    for node in &mut cluster.nodes {
        node.start();
    }
    cluster.all_level().await;
    cluster.check(0..3, &acknowledged).await;
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_leader_accepts_no_late_writes_and_an_empty_volume_is_refilled() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster =
        DLedgerCluster::prepare_with(GroupTimeouts::Default, dir.path(), 3, "ASYNC_FLUSH", "")
            .await
            .started();
    cluster.leader(|_| true).await;
    let load = cluster.load();
    load.acknowledged(200).await;
    let old = cluster.leader(|_| true).await;
    cluster.nodes[old].signal(Signal::STOP);
    let term = |s: &DLedgerStatus| s.term;
    let before = cluster.status((old + 1) % 3).await.map_or(0, |s| term(&s));

    let new = eventually("another member leads", async || {
        for at in (0..3).filter(|at| *at != old) {
            if let Some(status) = cluster.status(at).await
                && status.state == DLedgerState::Leader
                && status.term > before
            {
                return Some(at);
            }
        }
        None
    })
    .await;
    assert_ne!(new, old);

    load.acknowledged(100).await;
    cluster.nodes[old].signal(Signal::CONT);
    cluster
        .leader(|s| s.term > before && s.members.iter().all(|m| m.recently_active))
        .await;

    // A follower loses its volume.
    let leader = cluster.leader(|_| true).await;
    let lost = (leader + 1) % 3;
    cluster.nodes[lost].kill();
    fs::remove_dir_all(&cluster.nodes[lost].store).unwrap();
    load.acknowledged(50).await;
    cluster.nodes[lost].start();
    load.acknowledged(50).await;
    let acknowledged = load.stop().await;

    cluster.all_level().await;
    cluster.check(0..3, &acknowledged).await;
    cluster.end().await;
}

#[apply(simulated_test!)]
async fn a_preferred_leader_takes_the_leadership_back() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster =
        DLedgerCluster::start(dir.path(), 3, "ASYNC_FLUSH", "preferredLeaderId=n1\n").await;
    let load = cluster.load();
    cluster.leader(|s| s.self_id == "n1").await;
    load.acknowledged(50).await;
    cluster.nodes[1].kill();
    cluster.leader(|s| s.self_id != "n1").await;
    load.acknowledged(50).await;
    cluster.nodes[1].start();
    cluster.leader(|s| s.self_id == "n1").await;
    load.acknowledged(50).await;
    let acknowledged = load.stop().await;
    cluster.all_level().await;
    cluster.check(0..3, &acknowledged).await;
    cluster.end().await;
}

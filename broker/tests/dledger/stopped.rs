//! Leaders that are paused (SIGSTOP), and leaders that are asked to stop.

use harness::{TIMEOUT, apply, eventually, simulated_test};
use protocol::body::DLedgerState;
use protocol::message::MessageId;
use remoting::client::RemotingClient;
use rustix::process::Signal;

use crate::common::load::{message, place, read_all};
use crate::group::DLedgerCluster;

/// The number of sends that wait in the sockets of the paused leader.
const WAITING: usize = 4;

/// Waits until one of `members` reports that it is the leader, and returns that member.
async fn led_by_one_of(cluster: &DLedgerCluster, members: &[usize]) -> usize {
    let mut leader = None;
    eventually("one of the others leads", async || {
        for &at in members {
            let status = cluster.status(at).await;
            if status.is_some_and(|s| s.state == DLedgerState::Leader) {
                leader = Some(at);
            }
        }
        leader.is_some()
    })
    .await;
    leader.unwrap()
}

#[apply(simulated_test!)]
async fn sends_buffered_at_a_paused_leader_are_not_acknowledged_by_it() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = DLedgerCluster::start(dir.path(), 3, "SYNC_FLUSH", "").await;
    cluster.all_sure().await;
    let load = cluster.load();
    load.acknowledged(100).await;
    let old = cluster.leader(|_| true).await;
    let others: Vec<usize> = (0..3).filter(|at| *at != old).collect();
    let address = cluster.nodes[old].address.clone();
    let clients: Vec<RemotingClient> = (0..WAITING).map(|_| RemotingClient::default()).collect();
    for client in &clients {
        let response = client.invoke(&address, message("in time"), TIMEOUT);
        assert!(place(&response.await.unwrap()).is_some());
    }

    cluster.nodes[old].signal(Signal::STOP);
    let late: Vec<_> = clients
        .into_iter()
        .map(|client| {
            let address = address.clone();
            runtime::task::spawn(
                async move { client.invoke(&address, message("late"), TIMEOUT).await },
            )
        })
        .collect();

    led_by_one_of(&cluster, &others).await;
    load.acknowledged(100).await;
    cluster.nodes[old].signal(Signal::CONT);

    // The former leader may read some of the waiting sends only after it has learned of the new
    // leader. It may forward those sends to the new leader.
    let mut forwarded = Vec::new();
    for response in late {
        let response = response.await.unwrap().ok();
        let Some(response) = response.filter(|response| response.is_success()) else {
            continue;
        };
        let id = MessageId::parse(response.ext("msgId").unwrap()).unwrap();
        assert_ne!(id.host.to_string(), address);
        forwarded.extend(place(&response));
    }

    forwarded.sort_unstable();
    eventually("the one that was stopped follows", async || {
        let status = cluster.status(old).await;
        status.is_some_and(|s| s.state == DLedgerState::Follower)
    })
    .await;
    let leader = cluster
        .leader(|s| s.members.iter().all(|m| m.recently_active && m.sure))
        .await;
    cluster.known_as_master(leader).await;
    load.acknowledged(100).await;
    let acknowledged = load.stop().await;

    cluster.all_level().await;
    cluster.check(0..3, &acknowledged).await;
    for node in &cluster.nodes {
        let found = read_all(&node.address).await;
        let late = found.into_iter().filter(|(_, body)| body == "late");
        assert_eq!(Vec::from_iter(late.map(|(at, _)| at)), forwarded);
    }

    cluster.end().await;
}

#[apply(simulated_test!)]
async fn a_stopping_preferred_leader_is_not_made_leader_again_while_it_drains() {
    let dir = tempfile::tempdir().unwrap();
    // A new leader waits for some time before it transfers the leadership to the preferred member.
    // Make the preferred member's shutdown drain time longer than that wait.
    let more = "preferredLeaderId=n0\nshutdownDrainMs=3000\n";
    let mut cluster = DLedgerCluster::start(dir.path(), 3, "ASYNC_FLUSH", more).await;
    let load = cluster.load();
    cluster
        .leader(|s| s.self_id == "n0" && s.members.iter().all(|m| m.recently_active && m.sure))
        .await;
    load.acknowledged(100).await;

    // Stop the load first, because a member that is asked to stop keeps running as long as it has
    // sends to forward.
    let mut acknowledged = load.stop().await;
    let connected = RemotingClient::default();
    let response = connected.invoke(&cluster.nodes[0].address, message("kept open"), TIMEOUT);
    assert!(place(&response.await.unwrap()).is_some());

    let term = cluster.status(0).await.unwrap().term;
    cluster.nodes[0].signal(Signal::TERM);
    led_by_one_of(&cluster, &[1, 2]).await;
    eventually("the one that was told to go has gone", async || {
        for at in 1..3 {
            let status = cluster.status(at).await;
            assert!(status.is_none_or(|s| s.term <= term || s.leader_id != "n0"));
        }
        cluster.nodes[0].has_ended()
    })
    .await;

    let load = cluster.load();
    load.acknowledged(100).await;
    cluster.nodes[0].start();
    cluster.leader(|s| s.self_id == "n0").await;

    // The second load sends the same message bodies as the first load, so a body can occur twice.
    acknowledged.extend(load.stop().await);
    cluster.all_level().await;
    cluster.check(0..3, &acknowledged).await;
    cluster.end().await;
}

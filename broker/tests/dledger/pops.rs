//! The leases of popped messages are replicated to a majority.

use std::sync::Arc;

use harness::{TIMEOUT, apply, eventually, simulated_test};
use protocol::{RemotingCommand, request_code, response_code};
use remoting::client::RemotingClient;

use crate::common::load::{TOPIC, message, place};
use crate::filling_disk::FillingDisk;
use crate::group::DLedgerCluster;

const GROUP: &str = "poppers";

fn pop(poll: &str) -> RemotingCommand {
    RemotingCommand::request(request_code::POP_MESSAGE)
        .with_ext("consumerGroup", GROUP)
        .with_ext("topic", TOPIC)
        .with_ext("queueId", "0")
        .with_ext("maxMsgNums", "1")
        .with_ext("invisibleTime", "600000")
        .with_ext("pollTime", poll)
        .with_ext("bornTime", "0")
        .with_ext("initMode", "0")
}

/// Builds a request with this `code`. The request refers to the only message in the pop response
/// `popped`.
fn change(code: i32, popped: &RemotingCommand, offset: &str) -> RemotingCommand {
    let time = popped.ext("popTime").unwrap();
    let handle = format!("{offset} {time} 600000 0 0 broker-d 0 {offset}");
    RemotingCommand::request(code)
        .with_ext("consumerGroup", GROUP)
        .with_ext("topic", TOPIC)
        .with_ext("queueId", "0")
        .with_ext("offset", offset)
        .with_ext("extraInfo", handle)
}

#[apply(simulated_test!)]
async fn a_new_leader_knows_the_leases_of_popped_messages() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = DLedgerCluster::start(dir.path(), 3, "ASYNC_FLUSH", "").await;
    cluster.all_sure().await;
    let old = cluster.taking().await;
    let client = RemotingClient::default();
    let address = cluster.nodes[old].address.clone();
    let call = async |address: &str, request| {
        let response = client.invoke(address, request, TIMEOUT).await;
        response.unwrap()
    };
    for (offset, body) in (0..).zip(["done", "held", "next"]) {
        let sent = call(&address, message(body).with_ext("queueId", "0")).await;
        assert_eq!(place(&sent), Some((0, offset)), "{:?}", sent.remark);
    }
    let name = call(
        &address,
        RemotingCommand::request(request_code::GET_BROKER_CONFIG),
    )
    .await;
    let config = String::from_utf8_lossy(&name.body).into_owned();
    let name = config
        .lines()
        .find_map(|line| line.strip_prefix("brokerName="));
    let named = |request: RemotingCommand| {
        let handle = request.ext("extraInfo").unwrap();
        let handle = handle.replace("broker-d", name.unwrap());
        request.with_ext("extraInfo", handle)
    };
    let done = call(&address, pop("2000")).await;
    assert_eq!(done.code, response_code::SUCCESS, "{:?}", done.remark);
    let held = call(&address, pop("2000")).await;
    assert_eq!(held.code, response_code::SUCCESS, "{:?}", held.remark);
    let acknowledged = named(change(request_code::ACK_MESSAGE, &done, "0"));
    assert_eq!(
        call(&address, acknowledged).await.code,
        response_code::SUCCESS
    );

    cluster.nodes[old].kill();
    let new = cluster.taking().await;
    let address = cluster.nodes[new].address.clone();
    let next = call(&address, pop("2000")).await;
    assert_eq!(
        next.ext("msgOffsetInfo"),
        Some("0 0 2"),
        "{:?}",
        next.remark
    );
    // The consumer releases its message at the new leader, by setting the invisible time to 0.
    let free = change(request_code::CHANGE_MESSAGE_INVISIBLETIME, &held, "1");
    let free = named(free).with_ext("invisibleTime", "0");
    assert_eq!(call(&address, free).await.code, response_code::SUCCESS);
    eventually("the message comes again", async || {
        let again = call(&address, pop("1000")).await;
        again.code == response_code::SUCCESS && again.body.windows(4).any(|part| part == b"held")
    })
    .await;
    cluster.end().await;
}

#[apply(simulated_test!)]
async fn a_leader_that_is_elected_while_all_disks_are_full_serves_pops() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = DLedgerCluster::prepare(dir.path(), 3, "ASYNC_FLUSH", "").await;
    let disk = Arc::new(FillingDisk::default());
    let mut brokers = Vec::new();
    for node in &mut cluster.nodes {
        node.start_here(Arc::clone(&disk) as _).await;
        brokers.extend(node.here.clone());
    }
    cluster.all_sure().await;
    let client = RemotingClient::default();

    let succeeds = async |request: RemotingCommand| {
        for node in &cluster.nodes {
            let response = client.invoke(&node.address, request.clone(), TIMEOUT).await;
            if response.is_ok_and(|response| response.is_success()) {
                return true;
            }
        }
        false
    };
    eventually("a send", async || {
        succeeds(message("backlog").with_ext("queueId", "0")).await
    })
    .await;
    disk.fill(93);
    eventually("full disks", async || {
        brokers.iter().all(|b| b.state.store.writable().is_err())
    })
    .await;
    if let Some(leader) = brokers.iter().find(|b| b.state.node.is_master()) {
        leader.shutdown().await;
    }
    eventually("a pop", async || succeeds(pop("1000")).await).await;

    assert!(!succeeds(message("refused")).await);
    cluster.end().await;
}

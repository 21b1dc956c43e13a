//! Tests of clients that still use the address of a former master. More such tests are in
//! `tests/dledger`.

use std::time::Duration;

use harness::{apply, eventually, simulated_test};
use protocol::request_code;
use rustix::process::Signal;

use crate::common::load::TOPIC;
use crate::group::{FailoverGroup, GROUP, REQUIRED};
use crate::oneway::{send_oneway, set_quota, wait_until_stored};
use crate::ordered_producer::{OrderedProducer, numbered};

#[apply(simulated_test!)]
async fn stopping_a_master_fails_no_send_and_loses_no_lock() {
    let dir = tempfile::tempdir().unwrap();
    let config = format!("{REQUIRED}shutdownDrainMs=2000\n");
    let mut group = FailoverGroup::start(dir.path(), 2, &config).await;
    let first = group.settled().await;
    let is_granted = async |at: usize, client: &str| {
        let queue = format!(r#"{{"brokerName":"{GROUP}","queueId":0,"topic":"{TOPIC}"}}"#);
        let body = format!(r#"{{"clientId":"{client}","consumerGroup":"G","mqSet":[{queue}]}}"#);
        let response = group
            .client(at)
            .with_body(request_code::LOCK_BATCH_MQ, body)
            .await;
        assert!(response.is_success(), "{response:?}");
        String::from_utf8_lossy(&response.body).contains("queueId")
    };
    assert!(group.client(first).send(numbered(0)).await.is_success());
    assert!(is_granted(first, "a").await);
    let producer = OrderedProducer::start(&group.members[first].address);
    producer.go_on(Duration::ZERO).await;

    group.members[first].signal(Signal::TERM);
    let second = 1 - first;
    group.known_as_master(second).await;
    producer.go_on(Duration::ZERO).await;
    assert!(!is_granted(second, "b").await);
    producer.check(&group.members[second].address).await;
    eventually("it ends", async || group.members[first].has_ended()).await;
    group.end().await;
}

#[apply(simulated_test!)]
async fn forwarded_oneway_sends_wait_for_a_quota() {
    let dir = tempfile::tempdir().unwrap();
    let group = FailoverGroup::start(dir.path(), 2, REQUIRED).await;
    let master = group.settled().await;
    assert!(group.client(master).send(numbered(0)).await.is_success());
    set_quota(&group.client(master), 20).await;

    let producer = remoting::RemotingClient::default();
    send_oneway(&producer, &group.members[1 - master].address, 200, 0).await;

    wait_until_stored(&group.members[master].address, 200).await;
    group.end().await;
}

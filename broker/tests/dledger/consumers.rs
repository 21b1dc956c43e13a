//! Tests consumers during a change of the leader. Retried and delayed messages must still arrive,
//! and consumers that read from a follower must be able to continue.

use std::collections::BTreeMap;

use admin::{AdminClient, MessageExt};
use harness::{TIMEOUT, apply, eventually, simulated_test};
use protocol::{RemotingCommand, request_code};
use remoting::client::RemotingClient;

use crate::common::load::{FoundMessages, QUEUES, TOPIC, check, message, place};
use crate::group::DLedgerCluster;

const GROUP: &str = "readers";
const RETRIES: &str = "%RETRY%readers";

/// Waits for the message with this offset and returns it.
async fn arrived(admin: &AdminClient, address: &str, topic: &str, offset: i64) -> MessageExt {
    let mut found = None;
    eventually("the message is there", async || {
        let pulled = admin.pull(address, topic, 0, offset, 1).await;
        found = pulled
            .ok()
            .and_then(|(messages, _)| messages.into_iter().next());
        found.is_some()
    })
    .await;
    found.unwrap()
}

#[apply(simulated_test!)]
async fn a_sent_back_message_is_redelivered_once_although_its_leader_dies_each_time() {
    let dir = tempfile::tempdir().unwrap();
    let more = "messageDelayLevel=1s 1s 1s 1s 1s 1s\n";
    let mut cluster = DLedgerCluster::start(dir.path(), 3, "ASYNC_FLUSH", more).await;
    cluster.all_sure().await;
    let client = RemotingClient::default();
    let mut leader = cluster.taking().await;
    let address = cluster.nodes[leader].address.clone();
    let mut hard = message("hard");
    hard.ext_fields.insert("queueId".to_owned(), "0".to_owned());
    let response = client.invoke(&address, hard, TIMEOUT).await.unwrap();
    assert_eq!(place(&response), Some((0, 0)), "{:?}", response.remark);

    // The group's first heartbeat creates the group and its retry topic.
    let heartbeat = format!(
        r#"{{"clientID":"c","consumerDataSet":[{{"groupName":"{GROUP}"}}],"producerDataSet":[]}}"#
    );
    let heartbeat = RemotingCommand::request(request_code::HEART_BEAT).with_body(heartbeat);
    cluster.admin.call(&address, heartbeat).await.unwrap();
    let mut record = arrived(&cluster.admin, &address, TOPIC, 0).await;

    for tried in 1..=3 {
        let back = RemotingCommand::request(request_code::CONSUMER_SEND_MSG_BACK)
            .with_ext("offset", record.physical_offset.to_string())
            .with_ext("group", GROUP)
            .with_ext("delayLevel", "0")
            .with_ext("originTopic", TOPIC)
            .with_ext("maxReconsumeTimes", "16");
        let address = &cluster.nodes[leader].address;
        cluster.admin.call(address, back).await.unwrap();
        cluster.nodes[leader].kill();
        let next = cluster.taking().await;
        let address = &cluster.nodes[next].address;
        record = arrived(&cluster.admin, address, RETRIES, tried - 1).await;

        assert_eq!(
            (i64::from(record.reconsume_times), record.body.as_slice()),
            (tried, &b"hard"[..])
        );
        assert_eq!(
            record.properties.get("RETRY_TOPIC").map(String::as_str),
            Some(TOPIC)
        );

        cluster.nodes[leader].start();
        cluster.all_sure().await;
        leader = cluster.taking().await;
        let end = cluster
            .admin
            .max_offset(&cluster.nodes[leader].address, RETRIES, 0);
        assert_eq!(end.await.unwrap(), tried, "not once");
    }

    cluster.end().await;
}

#[apply(simulated_test!)]
async fn a_consumer_on_a_follower_continues_when_the_leader_dies() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = DLedgerCluster::start(dir.path(), 3, "ASYNC_FLUSH", "").await;
    cluster.all_sure().await;
    let load = cluster.load();
    load.acknowledged(50).await;
    let leader = cluster.leader(|_| true).await;
    let from = cluster.nodes[(leader + 1) % 3].address.clone();
    let admin = harness::admin_client("");
    let mut found = FoundMessages::new();
    let mut next: BTreeMap<i32, i64> = (0..QUEUES).map(|queue| (queue, 0)).collect();

    // Reads the messages that have arrived since the last call, one queue after another.
    let mut read_on = async || {
        for (queue, offset) in &mut next {
            while let Ok((messages, _)) = admin.pull(&from, TOPIC, *queue, *offset, 32).await
                && !messages.is_empty()
            {
                for m in messages {
                    assert_eq!(m.queue_offset, *offset, "queue {queue}");
                    found.insert((*queue, *offset), String::from_utf8(m.body).unwrap());
                    *offset += 1;
                }
            }
        }
        found.len()
    };
    eventually("the follower is read from", async || read_on().await >= 50).await;
    cluster.nodes[leader].kill();
    load.acknowledged(100).await;

    let before = read_on().await;
    load.acknowledged(100).await;
    eventually("it is read on from", async || read_on().await > before).await;
    cluster.nodes[leader].start();
    load.acknowledged(50).await;
    let acknowledged = load.stop().await;
    cluster.all_level().await;
    cluster.shows_all((leader + 1) % 3).await;
    read_on().await;
    check("the reader", &acknowledged, &found);
    cluster.end().await;
}

#[apply(simulated_test!)]
async fn a_new_leader_has_the_reset_and_the_request_mode_that_were_acknowledged() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = DLedgerCluster::start(dir.path(), 3, "ASYNC_FLUSH", "").await;
    cluster.all_sure().await;
    let leader = cluster.taking().await;
    let of_queue = |code| {
        RemotingCommand::request(code)
            .with_ext("consumerGroup", GROUP)
            .with_ext("group", GROUP)
            .with_ext("topic", TOPIC)
            .with_ext("queueId", "0")
    };
    let group = format!(r#"{{"groupName":"{GROUP}"}}"#);
    let mode = format!(r#"{{"topic":"{TOPIC}","consumerGroup":"{GROUP}","mode":"POP"}}"#);
    let send = || message("m").with_ext("queueId", "0");
    for request in [
        send(),
        send(),
        RemotingCommand::request(request_code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP)
            .with_body(group),
        of_queue(request_code::UPDATE_CONSUMER_OFFSET).with_ext("commitOffset", "2"),
        RemotingCommand::request(request_code::SET_MESSAGE_REQUEST_MODE).with_body(mode),
        of_queue(request_code::INVOKE_BROKER_TO_RESET_OFFSET)
            .with_ext("timestamp", "0")
            .with_ext("offset", "1"),
    ] {
        let address = &cluster.nodes[leader].address;
        cluster.admin.call(address, request).await.unwrap();
    }
    cluster.nodes[leader].kill();

    let address = cluster.nodes[cluster.taking().await].address.clone();
    let offset = of_queue(request_code::QUERY_CONSUMER_OFFSET);
    let offset = cluster.admin.call(&address, offset).await.unwrap();
    assert_eq!(offset.ext_fields["offset"], "1");
    let modes = RemotingCommand::request(request_code::GET_ALL_MESSAGE_REQUEST_MODE);
    let modes = cluster.admin.call(&address, modes).await.unwrap();
    assert!(String::from_utf8_lossy(&modes.body).contains("POP"));
    cluster.end().await;
}

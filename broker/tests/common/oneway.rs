//! Helpers for oneway sends, whose producer never learns of a rejection.

use harness::{RecordingClient, eventually};
use protocol::request_code;

use crate::common::load::{QUEUES, TOPIC, read_all};
use crate::ordered_producer::numbered;

/// Sets a quota on the test topic, which limits it to this many messages per second.
pub(crate) async fn set_quota(master: &RecordingClient, messages_per_second: u32) {
    let queues = QUEUES.to_string();
    let attributes = format!("+quota.messagesInPerSecond={messages_per_second}");
    let fields = [
        ("topic", TOPIC),
        ("readQueueNums", &queues),
        ("writeQueueNums", &queues),
        ("perm", "6"),
        ("defaultTopic", "TBW102"),
        ("attributes", &attributes),
    ];
    master
        .ok(request_code::UPDATE_AND_CREATE_TOPIC, &fields)
        .await;
}

/// Sends the messages `1..=count`, each padded to `body_bytes`. The connection stays open as long
/// as `producer` lives.
pub(crate) async fn send_oneway(
    producer: &remoting::RemotingClient,
    address: &str,
    count: usize,
    body_bytes: usize,
) {
    for number in 1..=count {
        let body = number.to_string() + &" ".repeat(body_bytes);
        let request = numbered(number).with_body(body);
        producer.oneway(address, request).await.unwrap();
    }
}

/// Waits until this master has the messages `0..=count`, each once and in their order.
pub(crate) async fn wait_until_stored(master: &str, count: usize) {
    let admin = harness::admin_client("");
    eventually("all oneway sends are stored", async || {
        match admin.max_offset(master, TOPIC, 0).await {
            Ok(stored) if usize::try_from(stored).unwrap() > count => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;

    let bodies = read_all(master).await.into_values();
    let numbers: Vec<usize> = bodies.map(|body| body.trim().parse().unwrap()).collect();
    assert_eq!(numbers, Vec::from_iter(0..=count));
}

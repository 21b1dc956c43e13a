//! What a broker still holds for consumers, as the operator asks before it removes a group.

use harness::{RecordingClient, TestBroker};
use protocol::{request_code as code, response_code};
use serde_json::{Value, json};

use super::support::consumer;

/// A master that has just started first has to read which messages are delayed and which
/// transactions are open.
async fn unread(client: &RecordingClient) -> Value {
    loop {
        let response = client.call(code::GET_UNREAD_MESSAGES, &[]).await;
        if response.code == response_code::SUCCESS {
            return serde_json::from_slice(&response.body).unwrap();
        }
        assert!(response.remark.unwrap().contains("still reading"));
        tokio::task::yield_now().await;
    }
}

fn one(group: &str, messages: i64, online: bool) -> Value {
    json!([{"group": group, "messages": messages, "online": online}])
}

#[tokio::test]
async fn what_consumers_have_not_read_is_told_with_their_groups() {
    let rig = TestBroker::start().await;
    rig.admin.create_topic("T", 2).await;
    rig.admin.create_topic("nobody", 1).await;
    let empty = unread(&rig.admin).await;
    assert_eq!(
        (&empty["groups"], &empty["topics"]),
        (&json!([]), &json!({}))
    );

    let member = RecordingClient::of(&rig.broker);
    member.heartbeat(&consumer("c", "G", &["T"])).await;
    for queue in [0, 0, 1] {
        rig.admin.produce("T", queue, "x", "").await;
    }
    rig.admin.produce("nobody", 0, "x", "").await;
    rig.admin.produce("%DLQ%G", 0, "x", "").await;
    rig.admin
        .produce("T", 0, "later", "DELAY\u{1}18\u{2}")
        .await;
    let told = unread(&rig.admin).await;
    assert_eq!(told["groups"], one("G", 3, true));
    assert_eq!(told["topics"], json!({"%DLQ%G": 1, "nobody": 1}));
    assert_eq!((&told["delayed"], &told["half"]), (&json!(1), &json!(0)));
    assert!(told["quietMs"].is_i64());

    // The group goes offline after it has read the first queue.
    let committed = [
        ("consumerGroup", "G"),
        ("topic", "T"),
        ("queueId", "0"),
        ("commitOffset", "2"),
    ];
    member.ok(code::UPDATE_CONSUMER_OFFSET, &committed).await;
    let gone = [("clientID", "c"), ("consumerGroup", "G")];
    member.ok(code::UNREGISTER_CLIENT, &gone).await;
    assert_eq!(unread(&rig.admin).await["groups"], one("G", 1, false));
    rig.stop().await;
}

#[tokio::test]
async fn a_slave_leaves_the_answer_to_its_master() {
    let rig = TestBroker::start_with(|config| {
        config.broker_id = 1;
        config.broker_role = config::broker::BrokerRole::Slave;
    })
    .await;
    let response = rig.admin.call(code::GET_UNREAD_MESSAGES, &[]).await;
    assert_ne!(response.code, response_code::SUCCESS);
    rig.stop().await;
}

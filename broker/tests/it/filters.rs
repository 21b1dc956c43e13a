//! SQL92 filters: where an expression is checked, and which messages its consumer gets.

use harness::{TIMEOUT, eventually, pull_request, send_request, small_config, start_broker};
use protocol::body::{ConsumeType, ConsumerData, HeartbeatData, MessageModel, SubscriptionData};
use protocol::json::MessageQueueJsonKeyStyle;
use protocol::message::records;
use protocol::{RemotingCommand, json, request_code, response_code};

use crate::support::TestClient;

fn sql(offset: i64, expression: &str, suspend_ms: u64) -> RemotingCommand {
    pull_request("consumers", "orders", 0, offset, expression, suspend_ms)
        .with_ext("expressionType", "SQL92")
}

fn order(price: usize, body: &[u8]) -> RemotingCommand {
    let properties = format!("region\u{1}eu\u{2}price\u{1}{price}\u{2}");
    send_request("orders", 0, 4, &properties, body)
}

fn prices(response: &RemotingCommand) -> Vec<String> {
    records(&response.body)
        .map(|record| record.unwrap().property("price").unwrap())
        .map(|price| String::from_utf8_lossy(price).into_owned())
        .collect()
}

fn next(response: &RemotingCommand) -> i64 {
    response.ext("nextBeginOffset").unwrap().parse().unwrap()
}

fn subscription(expression: &str) -> SubscriptionData {
    SubscriptionData {
        topic: "orders".into(),
        expression_type: "SQL92".into(),
        sub_string: expression.into(),
        sub_version: 1,
        ..SubscriptionData::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expression_is_refused_at_the_start_and_by_pulls_but_not_by_a_heartbeat() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(small_config(directory.path())).await;
    let client = TestClient::of(&broker);
    client.call(order(5, b"one")).await;
    let check = async |expression: &str| {
        let data = String::from_utf8(json::to_vec(
            &subscription(expression),
            MessageQueueJsonKeyStyle::Escaped,
        ))
        .unwrap();
        let body = format!(r#"{{"clientId":"c","group":"consumers","subscriptionData":{data}}}"#);
        let request = RemotingCommand::request(request_code::CHECK_CLIENT_CONFIG);
        client.call(request.with_body(body.into_bytes())).await
    };
    let heartbeat = async |expression: &str| {
        let body = HeartbeatData {
            client_id: "c".into(),
            consumer_data_set: vec![ConsumerData {
                group_name: "consumers".into(),
                subscription_data_set: vec![subscription(expression)],
                ..ConsumerData::default()
            }],
            ..HeartbeatData::default()
        };
        let request = RemotingCommand::request(request_code::HEART_BEAT);
        client
            .call(request.with_body(json::to_vec(&body, MessageQueueJsonKeyStyle::Escaped)))
            .await
    };
    let registered = || sql(0, "", 0).with_ext("sysFlag", "0");

    assert_eq!(check("price > 4").await.code, response_code::SUCCESS);
    let refused = check("price > 'x'").await;
    assert_eq!(refused.code, response_code::SUBSCRIPTION_PARSE_FAILED);
    assert!(refused.remark.unwrap().contains("can be compared by <"));
    let refused = client.call(sql(0, "price >", 0)).await;
    assert_eq!(refused.code, response_code::SUBSCRIPTION_PARSE_FAILED);
    let unknown = sql(0, "price > 4", 0).with_ext("expressionType", "XPATH");
    let unknown = client.call(unknown).await;
    assert_eq!(unknown.code, response_code::SUBSCRIPTION_PARSE_FAILED);

    assert_eq!(heartbeat("price >").await.code, response_code::SUCCESS);
    let refused = client.call(registered()).await;
    assert_eq!(refused.code, response_code::FILTER_DATA_NOT_EXIST);
    client
        .call(
            RemotingCommand::request(request_code::UNREGISTER_CLIENT)
                .with_ext("clientID", "c")
                .with_ext("consumerGroup", "consumers"),
        )
        .await;
    assert_eq!(heartbeat("price > 4").await.code, response_code::SUCCESS);
    assert_eq!(prices(&client.call(registered()).await), ["5"]);

    broker
        .state
        .update_config(|config| config.enable_property_filter = false);
    for refused in [
        check("price > 4").await,
        client.call(registered()).await,
        client.call(sql(0, "price > 4", 0)).await,
    ] {
        assert_eq!(refused.code, response_code::SYSTEM_ERROR);
        let remark = "The broker does not support consumer to filter message by SQL92";
        assert_eq!(refused.remark.as_deref(), Some(remark));
    }
    broker.shutdown().await;
}

/// A push consumer commits its offset past filtered-out messages only when a pull returns no
/// messages. So the broker must send such an empty response soon.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_push_consumer_soon_learns_that_the_rest_was_skipped() {
    const LONG_MS: u64 = 10 * TIMEOUT.as_millis() as u64;
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(small_config(directory.path())).await;
    let client = TestClient::of(&broker);
    for price in [7, 1, 2, 3] {
        client.call(order(price, b"-")).await;
    }

    let body = HeartbeatData {
        client_id: "c".into(),
        consumer_data_set: vec![ConsumerData {
            group_name: "consumers".into(),
            consume_type: ConsumeType::ConsumePassively,
            message_model: MessageModel::Clustering,
            subscription_data_set: vec![subscription("price = 7")],
            ..ConsumerData::default()
        }],
        ..HeartbeatData::default()
    };

    let heartbeat = RemotingCommand::request(request_code::HEART_BEAT);
    let body = json::to_vec(&body, MessageQueueJsonKeyStyle::Escaped);
    client.call(heartbeat.with_body(body)).await;
    let found = client.call(sql(0, "price = 7", LONG_MS)).await;
    assert_eq!((prices(&found), next(&found)), (vec!["7".to_owned()], 4));

    // The broker must respond early. If it held the pull for the full suspend time, this call would
    // time out.
    let nothing = client.call(sql(4, "price = 7", LONG_MS)).await;
    assert_eq!(nothing.code, response_code::PULL_NOT_FOUND);
    assert_eq!(next(&nothing), 4);
    broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_pull_is_woken_by_a_message_that_matches_its_expression() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(small_config(directory.path())).await;
    let client = TestClient::of(&broker);
    let producer = TestClient::of(&broker);
    producer.call(order(1, b"-")).await;
    let waiting = client.call(sql(1, "price BETWEEN 5 AND 6 AND region = 'eu'", 60_000));

    let sends = async {
        eventually("the pull waits", async || {
            broker.state.suspended_polls.len() == 1
        })
        .await;
        for price in [2, 3, 4] {
            producer.call(order(price, b"-")).await;
        }
        assert_eq!(broker.state.suspended_polls.len(), 1);
        producer.call(order(5, b"-")).await;
    };
    let (response, ()) = tokio::join!(waiting, sends);
    assert_eq!((prices(&response), next(&response)), (vec!["5".into()], 5));

    // When the pull times out, its next offset is past the messages that did not match.
    let waiting = client.call(sql(5, "price > 9", 500));
    let sends = async {
        eventually("the pull waits", async || {
            broker.state.suspended_polls.len() == 1
        })
        .await;
        producer.call(order(6, b"-")).await;
    };
    let (response, ()) = tokio::join!(waiting, sends);
    assert_eq!((response.body.len(), next(&response)), (0, 6));
    broker.shutdown().await;
}

/// In this test, the log spans several files. Most of the log is no longer in memory, and must be
/// read from disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_filtered_pull_scans_many_messages_and_misses_no_match() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(small_config(directory.path())).await;
    let client = TestClient::of(&broker);
    const MESSAGES: usize = 12_000;
    for number in 0..MESSAGES {
        let request = order(number, &[7; 300]);
        // Wait for every 512th response, so that the sender does not run ahead of the broker.
        if number % 512 == 0 {
            client.call(request).await;
        } else {
            let sent = client.client.oneway(&client.address, request).await;
            sent.unwrap();
        }
    }

    let queue = broker.state.store.find_queue("orders", 0).unwrap();
    eventually("all are stored", async || {
        queue.max_offset() == MESSAGES as i64
    })
    .await;
    let mut found = Vec::new();
    let mut offset = 0;
    let mut pulls = 0;

    while offset < MESSAGES as i64 {
        let expression = "price IN ('3', '2500', '7001', '11999') OR price = 7000.0";
        let response = client.call(sql(offset, expression, 0)).await;
        found.extend(prices(&response));
        assert!(next(&response) > offset, "{response:?}");
        offset = next(&response);
        pulls += 1;
    }

    assert_eq!(found, ["3", "2500", "7000", "7001", "11999"]);
    assert!(pulls < 20, "{pulls} pulls");
    broker.shutdown().await;
}

//! Tests the size limits of those broker tables that can grow through requests.

use harness::{TestBroker, apply, eventually, pull_request, request, send_request, simulated_test};
use protocol::{RemotingCommand, request_code as code, response_code};
use serde_json::json;

use crate::accounts::create;

#[track_caller]
fn assert_refused(response: &RemotingCommand, key: &str) {
    let remark = response.remark.as_deref().unwrap_or_default();
    assert!(
        !response.is_success() && remark.contains(key),
        "{response:?}"
    );
}

pub(crate) fn commit(group: &str, topic: &str) -> RemotingCommand {
    let fields = [
        ("consumerGroup", group),
        ("topic", topic),
        ("queueId", "0"),
        ("commitOffset", "0"),
    ];
    request(code::UPDATE_CONSUMER_OFFSET, &fields)
}

pub(crate) fn pop(group: &str, topic: &str) -> RemotingCommand {
    let fields = [
        ("consumerGroup", group),
        ("topic", topic),
        ("queueId", "-1"),
        ("maxMsgNums", "1"),
        ("invisibleTime", "60000"),
        ("pollTime", "0"),
        ("bornTime", "0"),
        ("initMode", "0"),
    ];
    request(code::POP_MESSAGE, &fields)
}

#[apply(simulated_test!)]
async fn beyond_the_limit_of_topics_only_retry_topics_are_created() {
    let rig = TestBroker::start().await;
    let client = rig.client();
    client.create_topic("old", 1).await;
    client.create_group("G").await;
    let limit = rig.broker.state.metadata.topics.table().len() + 1;
    let line = format!("maxTopics={limit}");
    assert!(
        client
            .with_body(code::UPDATE_BROKER_CONFIG, line)
            .await
            .is_success()
    );
    let list = json!({"topicConfigList": [{"topicName": "one"}, {"topicName": "two"}]});
    let both = client.with_body(code::UPDATE_AND_CREATE_TOPIC_LIST, list.to_string());
    assert_refused(&both.await, "maxTopics");
    client.create_topic("last", 1).await;
    let send = |topic| send_request(topic, 0, 1, "", b"body");
    for request in [create("new"), send("new")] {
        assert_refused(&client.send(request).await, "maxTopics");
    }
    assert!(!client.send(send("%RETRY%nobody")).await.is_success());
    assert!(client.send(send("%RETRY%G")).await.is_success());

    let rig = TestBroker::builder().directory(rig.stop().await);
    let rig = rig.config(|config| config.max_topics = 0).start().await;
    let client = rig.client();
    client.create_topic("old", 2).await;
    assert!(client.send(send("last")).await.is_success());
    rig.stop().await;
}

#[apply(simulated_test!)]
async fn beyond_the_limit_of_offsets_groups_keep_their_topics_and_get_no_others() {
    let limited = |most| {
        move |config: &mut broker::BrokerConfig| {
            (config.enable_lmq, config.enable_multi_dispatch) = (true, true);
            (config.max_consumer_offsets, config.max_lmq_consumer_offsets) = (most, most);
        }
    };
    let rig = TestBroker::start_with(limited(2)).await;
    let client = rig.client();
    for topic in ["A", "B", "%RETRY%G"] {
        client.create_topic(topic, 1).await;
    }
    for group in ["G", "H"] {
        client.create_group(group).await;
        for topic in ["A", "%LMQ%a"] {
            assert!(client.send(commit(group, topic)).await.is_success());
        }
    }
    let reset = [("group", "G"), ("topic", "B"), ("timestamp", "0")];
    let clone = [("srcGroup", "G"), ("destGroup", "I"), ("topic", "A")];
    for request in [
        commit("G", "B"),
        pull_request("G", "B", 0, 0, "*", 0),
        pop("G", "B"),
        request(code::INVOKE_BROKER_TO_RESET_OFFSET, &reset),
        request(code::CLONE_GROUP_OFFSET, &clone),
    ] {
        assert_refused(&client.send(request).await, "(maxConsumerOffsets)");
    }
    let light = client.send(commit("G", "%LMQ%b")).await;
    assert_refused(&light, "(maxLmqConsumerOffsets)");
    let delete = [("groupName", "H"), ("cleanOffset", "true")];
    client.ok(code::DELETE_SUBSCRIPTIONGROUP, &delete).await;
    eventually("room for another offset", async || {
        client.send(commit("G", "B")).await.is_success()
    })
    .await;

    let rig = TestBroker::builder().directory(rig.stop().await);
    let rig = rig.config(limited(0)).start().await;
    let client = rig.client();
    for topic in ["A", "B", "%LMQ%a", "%RETRY%G"] {
        let pulled = client.send(pull_request("G", topic, 0, 0, "*", 0)).await;
        assert_eq!(pulled.code, response_code::PULL_NOT_FOUND, "{topic}");
        assert!(client.send(commit("G", topic)).await.is_success());
    }
    rig.stop().await;
}

#[apply(simulated_test!)]
async fn a_request_has_a_limited_number_of_changes_and_of_logical_queues() {
    let rig = TestBroker::start().await;
    let client = rig.client();
    let changes = |count: usize| {
        let change = |id: usize| json!({"action": "COMPLETE_REMOVE", "clientId": id.to_string(), "group": "G", "topic": "T"});
        let body = json!({"subscriptionSet": Vec::from_iter((0..count).map(change))});
        client.with_body(code::LITE_SUBSCRIPTION_CTL, body.to_string())
    };
    assert!(changes(16).await.is_success());
    assert_refused(&changes(17).await, "16 changes");

    let create = |queues: i32| {
        let name = rig.broker.state.node.name();
        let mapping = json!({"bname": name, "topic": "S", "totalQueues": queues});
        let request = request(code::UPDATE_AND_CREATE_STATIC_TOPIC, &[("topic", "S")]);
        client.send(request.with_body(mapping.to_string()))
    };
    assert_refused(&create(65_537).await, "totalQueues");
    assert!(create(65_536).await.is_success());
    rig.stop().await;
}

#[harness::apply(harness::simulated_test!)]
async fn a_remark_quotes_only_a_part_of_a_long_field() {
    use protocol::remark::MAX_REMARK_BYTES;
    use protocol::request_code::{GET_CONSUMER_RUNNING_INFO, GET_ROUTEINFO_BY_TOPIC};

    let directory = tempfile::tempdir().unwrap();
    let names = harness::name_server(directory.path()).await;
    let broker = harness::start_broker(harness::small_config(directory.path())).await;
    let name = "\u{20ac}".repeat(MAX_REMARK_BYTES);
    let fields = [("topic", name.as_str()), ("consumerGroup", name.as_str())];

    let broker_address = broker.state.node.listen_address();
    for (address, code, start, end) in [
        (
            names.address(),
            GET_ROUTEINFO_BY_TOPIC,
            "No topic route",
            "",
        ),
        (
            broker_address,
            GET_CONSUMER_RUNNING_INFO,
            "The Consumer",
            "not online",
        ),
    ] {
        let client = crate::support::TestClient::at(address, protocol::SerializeType::Json);
        let response = client.call(harness::request(code, &fields)).await;
        let remark = response.remark.unwrap();
        assert!(remark.len() <= MAX_REMARK_BYTES, "{code}");
        assert!(
            remark.starts_with(start) && remark.ends_with(end),
            "{remark}"
        );
    }
    broker.shutdown().await;
    names.shutdown().await;
}

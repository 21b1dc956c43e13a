//! What tools and the operator learn about lite topics.

use std::collections::BTreeSet;

use admin::{AdminError, consumer_lag, publish_queues, send_to};
use harness::{TestCluster, eventually};
use protocol::body::{LiteLagInfo, MessageQueue, SubscriptionGroupConfig, TopicConfig};
use protocol::header::GetLiteClientInfoRequestHeader;
use protocol::{RemotingCommand, request_code, response_code};
use serde_json::json;

/// Starts a cluster with the parent topic `chat` and its group `agents`, and sends the given number
/// of messages to each lite topic.
async fn start(messages: &[(&str, i64)]) -> TestCluster {
    let rig = TestCluster::start().await;
    let admin = &rig.admin;
    let broker = rig.broker_address();
    let attributes = Some("+message.type=LITE,+lite.topic.expiration=90");
    let topic = TopicConfig::new("chat", 1, 6);
    let created = admin.change_topic(&broker, &topic, attributes).await;
    created.unwrap();
    let mut group = SubscriptionGroupConfig::new("agents");
    group.attributes = [("+lite.bind.topic".to_owned(), "chat".to_owned())].into();
    let created = admin.create_subscription_group(&broker, &group).await;
    created.unwrap();
    let route = eventually("the route", async || admin.require_route("chat").await).await;
    let (queue, _) = &publish_queues(&route, "chat")[0];

    for (name, count) in messages {
        let properties = format!("__LITE_TOPIC\u{1}{name}");
        for _ in 0..*count {
            let sent = send_to(admin, "test", queue, &broker, properties.as_bytes(), b"m");
            sent.await.unwrap();
        }
        eventually("the end of the lite topic", async || {
            let info = admin.lite_topic_info(&broker, "chat", name).await.unwrap();
            info.topic_offset.max_offset == *count
        })
        .await;
    }

    rig
}

/// Subscribes the client `c1` to the lite topic `name`. If `offset` is given, the group's consumer
/// offset is set to it.
async fn subscribe(rig: &TestCluster, name: &str, offset: Option<i64>) {
    let option = offset.map(|value| json!({"type": "OFFSET", "value": value}));
    let body = json!({"subscriptionSet": [{"action": "PARTIAL_ADD", "clientId": "c1",
        "group": "agents", "topic": "chat", "liteTopicSet": [name], "offsetOption": option}]});
    let request = RemotingCommand::request(request_code::LITE_SUBSCRIPTION_CTL).json_body(&body);
    let response = rig.invoke_broker(request).await;
    assert!(response.is_success(), "{response:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_lag_covers_only_subscribed_lite_topics_but_the_backlog_covers_all() {
    let rig = start(&[("few", 2), ("many", 5), ("done", 1), ("unclaimed", 7)]).await;
    let admin = &rig.admin;
    let broker = &*rig.broker_address();
    subscribe(&rig, "few", None).await;
    subscribe(&rig, "many", Some(1)).await;
    subscribe(&rig, "done", Some(1)).await;

    let all = admin.lite_group_info(broker, "agents", None, 5).await;
    let all = all.unwrap();
    let row = |row: &LiteLagInfo| format!("{} {}", row.lite_topic, row.lag_count);
    let rows = |rows: &[LiteLagInfo]| Vec::from_iter(rows.iter().map(row));
    assert_eq!(all.total_lag_count, 6);
    assert_eq!(rows(&all.lag_count_top_k), ["many 4", "few 2"]);
    assert_eq!(rows(&all.lag_timestamp_top_k), ["few 2", "many 4"]);
    assert!(all.earliest_unconsumed_timestamp > 0);
    for (name, lag) in [("many", 4), ("done", 0), ("unclaimed", 0), ("absent", -1)] {
        let one = admin.lite_group_info(broker, "agents", Some(name), 0).await;
        assert_eq!(one.unwrap().total_lag_count, lag, "{name}");
    }
    let stats = admin.group_stats("agents", None).await.unwrap().unwrap();
    assert_eq!(consumer_lag(&stats), 6);
    for (topic, lag) in [("chat", Some(6)), ("other", None)] {
        let stats = admin.consume_stats(broker, "agents", Some(topic)).await;
        assert_eq!(stats.unwrap().lite_lag, lag, "{topic}");
    }
    let metrics = rig.broker.metrics();
    let is_lag = |line: &&str| line.starts_with("rocketmq_consumer_lag_messages{");
    let lag = metrics.lines().find(is_lag).unwrap();
    assert!(
        lag.contains(r#"topic="chat""#) && lag.ends_with(" 6"),
        "{lag}"
    );

    let unread = eventually("the backlog", async || admin.unread_messages(broker).await).await;
    assert_eq!((unread.topics["chat"], unread.groups[0].messages), (7, 6));
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parent_topics_and_clients_are_described_and_unknown_names_rejected() {
    let rig = start(&[("a", 1), ("b", 1)]).await;
    let admin = &rig.admin;
    let broker = &*rig.broker_address();
    subscribe(&rig, "a", None).await;
    subscribe(&rig, "later", None).await;

    let parent = admin.parent_topic_info(broker, "chat").await.unwrap();
    assert_eq!((parent.ttl, parent.lite_topic_count), (90, 2));
    assert_eq!(parent.groups, BTreeSet::from(["agents".to_owned()]));
    let all = admin.broker_lite_info(broker).await.unwrap();
    assert_eq!(
        (all.topic_meta["chat"], all.lite_subscription_count),
        (90, 2)
    );
    let later = admin
        .lite_topic_info(broker, "chat", "later")
        .await
        .unwrap();
    assert_eq!(later.subscriber[0].client_id, "c1");
    let mut header = GetLiteClientInfoRequestHeader {
        parent_topic: "chat".to_owned(),
        group: "agents".to_owned(),
        client_id: "c1".to_owned(),
        max_count: Some(1),
    };
    let client = admin.lite_client_info(broker, &header).await.unwrap();
    assert_eq!(client.lite_topic_count, 2);
    assert_eq!(Vec::from_iter(client.lite_topic_set), ["%LMQ%$chat$a"]);
    header.client_id = "unknown".to_owned();
    let client = admin.lite_client_info(broker, &header).await.unwrap();
    assert_eq!(client.lite_topic_count, -1);

    for (topic, code) in [
        ("absent", response_code::TOPIC_NOT_EXIST),
        ("TBW102", response_code::INVALID_PARAMETER),
    ] {
        let refused = admin.parent_topic_info(broker, topic).await.unwrap_err();
        assert_eq!(refused.code(), Some(code), "{refused}");
    }
    let unbound = admin.trigger_lite_dispatch(broker, "TOOLS_CONSUMER", None);
    let refused = unbound.await.unwrap_err().to_string();
    assert!(refused.contains("lite.bind.topic"), "{refused}");
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lite_topic_queue_lookup_needs_a_parent_topic_and_all_its_brokers() {
    let rig = start(&[]).await;
    let route = rig.admin.require_route("chat").await.unwrap();
    let mut queues = publish_queues(&route, "chat");
    let found = rig.admin.lite_topic_queue(&queues, "a").await;
    assert_eq!(found.unwrap(), Some(&queues[0]));

    let plain = [(MessageQueue::new("TBW102", "b", 0), rig.broker_address())];
    let refused = rig.admin.lite_topic_queue(&plain, "a").await;
    assert!(matches!(refused, Err(AdminError::NotLiteParent(_))));

    queues.push((MessageQueue::new("chat", "down", 0), "127.0.0.1:1".into()));
    let found = rig.admin.lite_topic_queue(&queues, "a").await;
    let error = found.unwrap_err().to_string();
    assert!(error.contains("127.0.0.1:1"), "{error}");
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copied_group_stays_bound_to_its_parent() {
    let from = start(&[]).await;
    let to = TestCluster::start().await;
    let source = from.broker_address();
    let target = to.broker_address();
    let groups = ["agents".to_owned()].into();
    let copied = to.admin.copy_subscription_groups(&source, &target, &groups);
    copied.await.unwrap();
    let bound = to.admin.broker_lite_info(&target).await.unwrap().group_meta;
    assert_eq!(bound["chat"], groups);
    from.stop().await;
    to.stop().await;
}

use std::time::Duration;

use harness::{
    RecordingClient, TestBroker, TestCluster, apply, broker_config, eventually, json_body,
    simulated_test, start_broker,
};
use protocol::{RemotingCommand, request_code as code, response_code};

use super::support::{assert_recorded_shape, consumer, recorded};

const QUEUE: [(&str, &str); 3] = [("consumerGroup", "G"), ("topic", "T"), ("queueId", "0")];

#[tokio::test]
async fn a_new_group_starts_at_an_offset_that_skips_no_message() {
    let rig = TestBroker::start().await;
    rig.admin.create_topic("T", 1).await;
    // A new group starts at offset 0 in an empty queue, because 0 is both the beginning and the end
    // of that queue.
    assert_eq!(
        rig.admin
            .ok(code::QUERY_CONSUMER_OFFSET, &QUEUE)
            .await
            .ext("offset"),
        Some("0")
    );

    rig.admin.produce("T", 0, "x", "").await;
    assert_eq!(
        rig.admin
            .ok(code::QUERY_CONSUMER_OFFSET, &QUEUE)
            .await
            .ext("offset"),
        Some("0")
    );

    let mut strict = QUEUE.to_vec();
    strict.push(("setZeroIfNotFound", "false"));
    assert_eq!(
        rig.admin
            .call(code::QUERY_CONSUMER_OFFSET, &strict)
            .await
            .code,
        22
    );
    rig.stop().await;
}

#[tokio::test]
async fn offsets_are_committed_for_known_groups_and_topics_and_survive_a_restart() {
    let rig = TestBroker::start().await;
    let commit = |group, topic| {
        [
            ("consumerGroup", group),
            ("topic", topic),
            ("queueId", "0"),
            ("commitOffset", "3"),
        ]
    };
    let absent = rig
        .admin
        .call(code::UPDATE_CONSUMER_OFFSET, &commit("G", "T"))
        .await;
    assert_eq!(
        (absent.code, absent.remark.as_deref()),
        (26, Some("Group G not exist!"))
    );
    rig.admin.create_group("G").await;
    assert_eq!(
        rig.admin
            .call(code::UPDATE_CONSUMER_OFFSET, &commit("G", "T"))
            .await
            .code,
        17
    );
    rig.admin.create_topic("T", 1).await;
    for body in ["a", "b", "c"] {
        rig.admin.produce("T", 0, body, "").await;
    }
    rig.admin
        .ok(code::UPDATE_CONSUMER_OFFSET, &commit("G", "T"))
        .await;
    let directory = rig.stop().await;

    let text =
        std::fs::read_to_string(directory.path().join("store/config/consumerOffset.json")).unwrap();
    assert!(text.contains(r#""T@G":{0:3}"#), "{text}");
    let rig = TestBroker::builder().directory(directory).start().await;
    assert_eq!(
        rig.admin
            .ok(code::QUERY_CONSUMER_OFFSET, &QUEUE)
            .await
            .ext("offset"),
        Some("3")
    );
    let (number, body) = recorded!(43);
    assert_recorded_shape(
        number,
        body,
        &rig.admin.ok_json(code::GET_ALL_CONSUMER_OFFSET, &[]).await,
    );
    rig.stop().await;
}

#[tokio::test]
async fn consumer_progress_responses_have_the_recorded_shapes() {
    let rig = TestBroker::start().await;
    rig.admin.create_topic("T", 1).await;
    for body in ["a", "b", "c"] {
        rig.admin.produce("T", 0, body, "").await;
    }
    rig.admin.heartbeat(&consumer("c1", "G", &["T"])).await;
    let commit = [
        ("consumerGroup", "G"),
        ("topic", "T"),
        ("queueId", "0"),
        ("commitOffset", "2"),
    ];
    rig.admin.ok(code::UPDATE_CONSUMER_OFFSET, &commit).await;

    let stats = rig
        .admin
        .ok(code::GET_CONSUME_STATS, &[("consumerGroup", "G")])
        .await;
    let (number, body) = recorded!(208);
    assert_recorded_shape(number, body, &json_body(&stats));
    let raw = String::from_utf8(stats.body.to_vec()).unwrap();
    assert!(raw.contains(r#"{"brokerName":"broker-a","queueId":0,"topic":"T"}:{"brokerOffset":3,"consumerOffset":2,"lastTimestamp":1"#), "{raw}");

    let spans = rig
        .admin
        .ok_json(
            code::QUERY_CONSUME_TIME_SPAN,
            &[("topic", "T"), ("group", "G")],
        )
        .await;
    let (number, body) = recorded!(303);
    assert_recorded_shape(number, body, &spans);
    assert!(
        spans["consumeTimeSpanSet"][0]["delayTime"]
            .as_i64()
            .unwrap()
            >= 0
    );
    assert_eq!(
        spans["consumeTimeSpanSet"][0]["minTimeStampStr"]
            .as_str()
            .unwrap()
            .len(),
        "2026-11-21#01:13:17:054".len()
    );

    let all = rig
        .admin
        .ok_json(code::GET_BROKER_CONSUME_STATS, &[("isOrder", "false")])
        .await;
    assert_eq!(all["totalDiff"], 1);
    let topics = rig
        .admin
        .ok_json(code::QUERY_TOPICS_BY_CONSUMER, &[("group", "G")])
        .await;
    let (number, body) = recorded!(343);
    assert_recorded_shape(number, body, &topics);

    rig.admin
        .ok(
            code::CLONE_GROUP_OFFSET,
            &[
                ("srcGroup", "G"),
                ("destGroup", "H"),
                ("topic", "T"),
                ("offline", "true"),
            ],
        )
        .await;
    let fields = [("consumerGroup", "H"), ("topic", "T"), ("queueId", "0")];
    assert_eq!(
        rig.admin
            .ok(code::QUERY_CONSUMER_OFFSET, &fields)
            .await
            .ext("offset"),
        Some("2")
    );

    rig.admin.create_group("H").await;
    // For each queue, the response contains the smallest offset among the groups that are not in
    // `filterGroups`. If the offset of `compareGroup` is even smaller, the response contains
    // `i64::MAX` instead.
    for (filtered, commits, offset) in [("", 1, "1"), ("H", 1, "9223372036854775807")] {
        let fields = [("consumerGroup", "H"), ("topic", "T"), ("queueId", "0")];
        let commits = commits.to_string();
        let fields = [&fields[..], &[("commitOffset", &commits)]].concat();
        rig.admin.ok(code::UPDATE_CONSUMER_OFFSET, &fields).await;
        let fields = [
            ("topic", "T"),
            ("compareGroup", "H"),
            ("filterGroups", filtered),
        ];
        let found = rig
            .admin
            .ok_json(code::QUERY_CORRECTION_OFFSET, &fields)
            .await;
        assert_eq!(found["correctionOffsets"]["0"].to_string(), offset);
    }
    rig.stop().await;
}

#[tokio::test]
async fn a_group_can_be_forbidden_to_read_a_topic() {
    let rig = TestBroker::start().await;
    for topic in ["T", "U"] {
        rig.admin.create_topic(topic, 1).await;
    }
    rig.admin.create_group("G").await;
    let heartbeat = r#"{"clientID":"c","consumerDataSet":[{"groupName":"G","subscriptionDataSet":[{"topic":"T","subString":"*"}]}]}"#;
    let heartbeat = RemotingCommand::request(code::HEART_BEAT).with_body(heartbeat);
    assert_eq!(rig.admin.send(heartbeat).await.code, response_code::SUCCESS);

    let pull = async || {
        let pull = harness::pull_request("G", "T", 0, 0, "", 0).with_ext("sysFlag", "0");
        rig.admin.send(pull).await
    };
    let readable = async |topic: &str, readable: &[(&str, &str)]| {
        let fields = [&[("group", "G"), ("topic", topic)][..], readable].concat();
        let response = rig
            .admin
            .ok_json(code::UPDATE_AND_GET_GROUP_FORBIDDEN, &fields)
            .await;
        assert_eq!(
            (&response["group"], &response["topic"]),
            (&"G".into(), &topic.into())
        );
        response["readable"].as_bool().unwrap()
    };
    assert!(readable("T", &[]).await);
    for topic in ["T", "U"] {
        assert!(!readable(topic, &[("readable", "false")]).await);
    }

    let refused = pull().await;
    assert_eq!(refused.code, response_code::NO_PERMISSION);
    assert_eq!(refused.ext("forbiddenType"), Some("5"));
    assert!(readable("T", &[("readable", "true")]).await);
    assert!(!readable("U", &[]).await, "the other topic stays forbidden");
    assert_ne!(pull().await.code, response_code::NO_PERMISSION);
    rig.stop().await;
}

#[tokio::test]
async fn a_reset_reaches_the_next_pull_and_holds_off_commits_until_then() {
    let rig = TestBroker::start().await;
    rig.admin.create_topic("T", 1).await;
    rig.admin.create_group("G").await;
    for body in ["a", "b", "c"] {
        rig.admin.produce("T", 0, body, "").await;
    }
    let commit = [
        ("consumerGroup", "G"),
        ("topic", "T"),
        ("queueId", "0"),
        ("commitOffset", "3"),
    ];
    rig.admin.ok(code::UPDATE_CONSUMER_OFFSET, &commit).await;
    let reset = |group, timestamp| {
        [
            ("topic", "T"),
            ("group", group),
            ("timestamp", timestamp),
            ("isForce", "true"),
        ]
    };
    let response = rig
        .admin
        .ok(code::INVOKE_BROKER_TO_RESET_OFFSET, &reset("G", "0"))
        .await;
    assert_eq!(
        &response.body[..],
        br#"{"offsetTable":{{"brokerName":"broker-a","queueId":0,"topic":"T"}:0}}"#
    );

    let ignored = rig.admin.ok(code::UPDATE_CONSUMER_OFFSET, &commit).await;
    assert_eq!(
        ignored.remark.as_deref(),
        Some("Offset has been previously reset")
    );
    assert_eq!(
        rig.admin
            .ok(code::QUERY_CONSUMER_OFFSET, &QUEUE)
            .await
            .ext("offset"),
        Some("0")
    );
    let moved = rig.admin.pull("G", "T", 0, 3).await;
    assert_eq!(
        (
            moved.code,
            moved.remark.as_deref(),
            moved.ext("nextBeginOffset")
        ),
        (21, Some("OFFSET_RESET"), Some("0"))
    );
    assert_eq!(
        rig.admin
            .ok(code::UPDATE_CONSUMER_OFFSET, &commit)
            .await
            .remark,
        None
    );

    let unknown = rig
        .admin
        .call(code::INVOKE_BROKER_TO_RESET_OFFSET, &reset("N", "0"))
        .await;
    assert_eq!(
        (unknown.code, unknown.remark.as_deref()),
        (26, Some("Group N does not exist"))
    );
    let to_end = rig
        .admin
        .ok_json(code::INVOKE_BROKER_TO_RESET_OFFSET, &reset("G", "-1"))
        .await;
    assert_eq!(
        to_end["offsetTable"]
            .as_object()
            .unwrap()
            .values()
            .next()
            .unwrap(),
        3
    );
    let mut beyond = reset("G", "-1").to_vec();
    beyond.extend([("queueId", "0"), ("offset", "9")]);
    let refused = rig
        .admin
        .call(code::INVOKE_BROKER_TO_RESET_OFFSET, &beyond)
        .await;
    assert_eq!(
        (refused.code, refused.remark.as_deref()),
        (1, Some("Target offset 9 not in consume queue range [0-3]"))
    );
    rig.stop().await;
}

#[tokio::test]
async fn a_client_side_offset_reset_is_sent_to_the_consumers() {
    let rig = TestBroker::start_with(|config| config.use_server_side_reset_offset = false).await;
    rig.admin.create_topic("T", 1).await;
    rig.admin.produce("T", 0, "a", "").await;
    let reset = [
        ("topic", "T"),
        ("group", "G"),
        ("timestamp", "0"),
        ("isForce", "true"),
    ];
    let unknown = rig
        .admin
        .call(code::INVOKE_BROKER_TO_RESET_OFFSET, &reset)
        .await;
    assert_eq!(
        (unknown.code, unknown.remark.as_deref()),
        (1, Some("THe consumer group <G> not exist"))
    );

    rig.admin.create_group("G").await;
    let commit = [
        ("consumerGroup", "G"),
        ("topic", "T"),
        ("queueId", "0"),
        ("commitOffset", "1"),
    ];
    rig.admin.ok(code::UPDATE_CONSUMER_OFFSET, &commit).await;
    let offline = rig
        .admin
        .call(code::INVOKE_BROKER_TO_RESET_OFFSET, &reset)
        .await;
    let remark = "Consumer not online, so can not reset offset, Group: G Topic: T Timestamp: 0";
    assert_eq!(
        (offline.code, offline.remark.as_deref()),
        (206, Some(remark))
    );

    let member = rig.client();
    member.heartbeat(&consumer("c1", "G", &["T"])).await;
    rig.admin
        .ok(code::INVOKE_BROKER_TO_RESET_OFFSET, &reset)
        .await;
    member
        .until_asked(code::RESET_CONSUMER_CLIENT_OFFSET, 1)
        .await;
    let order = &member.asked(code::RESET_CONSUMER_CLIENT_OFFSET)[0];
    assert_eq!(
        &order.body[..],
        br#"{"offsetTable":{{"brokerName":"broker-a","queueId":0,"topic":"T"}:0}}"#
    );
    assert_eq!(
        (order.ext("topic"), order.ext("group"), order.is_oneway()),
        (Some("T"), Some("G"), true)
    );
    rig.stop().await;
}

#[tokio::test]
async fn offsets_are_found_by_time_and_at_the_ends_of_a_queue() {
    let rig = TestBroker::start().await;
    rig.admin.create_topic("T", 1).await;
    let at = |name, value| [("topic", "T"), ("queueId", "0"), (name, value)];
    assert_eq!(
        rig.admin
            .ok(code::GET_EARLIEST_MSG_STORETIME, &at("x", ""))
            .await
            .ext("timestamp"),
        Some("-1")
    );

    rig.admin.produce("T", 0, "a", "").await;
    rig.admin.produce("T", 0, "b", "").await;
    assert_eq!(
        rig.admin
            .ok(code::SEARCH_OFFSET_BY_TIMESTAMP, &at("timestamp", "0"))
            .await
            .ext("offset"),
        Some("0")
    );

    let far = "4102444800000";
    assert_eq!(
        rig.admin
            .ok(code::SEARCH_OFFSET_BY_TIMESTAMP, &at("timestamp", far))
            .await
            .ext("offset"),
        Some("2")
    );

    let mut upper = at("timestamp", far).to_vec();
    upper.push(("boundaryType", "upper"));
    assert_eq!(
        rig.admin
            .ok(code::SEARCH_OFFSET_BY_TIMESTAMP, &upper)
            .await
            .ext("offset"),
        Some("1")
    );
    assert_eq!(
        rig.admin
            .ok(code::GET_MAX_OFFSET, &at("committed", "true"))
            .await
            .ext("offset"),
        Some("2")
    );
    assert_eq!(
        rig.admin
            .ok(code::GET_MIN_OFFSET, &at("x", ""))
            .await
            .ext("offset"),
        Some("0")
    );

    let earliest: i64 = rig
        .admin
        .ok(code::GET_EARLIEST_MSG_STORETIME, &at("x", ""))
        .await
        .ext("timestamp")
        .unwrap()
        .parse()
        .unwrap();
    assert!(earliest > 1_600_000_000_000);
    rig.stop().await;
}

/// The response code `QUERY_NOT_FOUND`. It tells the client to choose the start offset itself,
/// according to its `ConsumeFromWhere`.
const ITS_CHOICE: Result<i64, i32> = Err(response_code::QUERY_NOT_FOUND);

/// Queries the offset at which `group` starts in a queue of topic `T`. Returns the response code if
/// the query fails.
async fn start(broker: &RecordingClient, group: &str, queue: &str) -> Result<i64, i32> {
    let fields = [("consumerGroup", group), ("topic", "T"), ("queueId", queue)];
    let response = broker.call(code::QUERY_CONSUMER_OFFSET, &fields).await;
    let offset = response.ext("offset").ok_or(response.code)?;
    Ok(offset.parse().unwrap())
}

/// Sets the number of queues of topic `T` to `queues`, and sends a message to each queue.
async fn fill(broker: &RecordingClient, queues: i32) {
    broker.create_topic("T", queues).await;
    for queue in 0..queues {
        broker.produce("T", queue, "x", "").await;
    }
}

/// Sleeps for a second, and returns the time afterwards in Unix milliseconds.
async fn a_second_later() -> i64 {
    tokio::time::sleep(Duration::from_secs(1)).await;
    runtime::time::unix_ms()
}

async fn wait_for_route(broker: &broker::Broker) {
    let has_route = async || broker.state.routes.topic_route("T").await.is_some();
    eventually("the route", has_route).await;
}

async fn commit_first_queue(broker: &RecordingClient, group: &str) {
    broker.create_group(group).await;
    let fields = [
        ("consumerGroup", group),
        ("topic", "T"),
        ("queueId", "0"),
        ("commitOffset", "1"),
    ];
    broker.ok(code::UPDATE_CONSUMER_OFFSET, &fields).await;
}

#[apply(simulated_test!)]
async fn a_new_group_may_choose_its_start_but_skips_no_queue_that_is_added_later() {
    let cluster = TestCluster::start_with(|config| config.honor_consume_from_where = true).await;
    let a = RecordingClient::of(&cluster.broker);
    fill(&a, 2).await;
    wait_for_route(&cluster.broker).await;
    assert_eq!(start(&a, "G", "0").await, ITS_CHOICE);
    commit_first_queue(&a, "G").await;
    assert_eq!(start(&a, "G", "1").await, ITS_CHOICE);
    assert_eq!(start(&a, "uncommitted", "0").await, ITS_CHOICE);
    fill(&a, 3).await;
    assert_eq!(start(&a, "G", "2").await, Ok(0));

    // A newly added broker group has no consumer offsets, so it asks the other broker groups.
    let directory = tempfile::tempdir().unwrap();
    let mut config = broker_config(&cluster.name_server, directory.path());
    (config.broker_name, config.honor_consume_from_where) = ("broker-b".to_owned(), true);
    let added = start_broker(config).await;
    let b = RecordingClient::of(&added);
    a_second_later().await;
    fill(&b, 1).await;
    wait_for_route(&added).await;
    assert_eq!(start(&b, "G", "0").await, Ok(0));
    assert_eq!(start(&b, "uncommitted", "0").await, Ok(0));
    assert_eq!(start(&a, "H", "0").await, ITS_CHOICE);
    commit_first_queue(&a, "H").await;
    assert_eq!(start(&b, "H", "0").await, ITS_CHOICE);
    commit_first_queue(&a, "old").await;
    assert_eq!(start(&b, "old", "0").await, Ok(0));
    added.shutdown().await;
    cluster.stop().await;
}

#[apply(simulated_test!)]
async fn a_new_group_skips_no_queue_that_was_empty_when_it_subscribed() {
    let cluster = TestCluster::start_with(|config| config.honor_consume_from_where = true).await;
    let client = RecordingClient::of(&cluster.broker);
    let join = async |group, versions: [i64; 2]| {
        let mut heartbeat = consumer("c", group, &["T", &format!("%RETRY%{group}")]);
        let subscriptions = &mut heartbeat.consumer_data_set[0].subscription_data_set;
        for (subscription, version) in subscriptions.iter_mut().zip(versions) {
            subscription.sub_version = version;
        }
        client.heartbeat(&heartbeat).await;
    };
    let early = runtime::time::unix_ms();
    join("connected", [1, 1]).await;
    a_second_later().await;
    client.create_topic("T", 1).await;
    wait_for_route(&cluster.broker).await;
    assert_eq!(start(&client, "rebalanced", "0").await, Ok(0));
    fill(&client, 1).await;
    assert_eq!(start(&client, "rebalanced", "0").await, Ok(0));

    let late = a_second_later().await;
    for (group, versions, expected) in [
        ("connected", [2, 2], Ok(0)),
        // Unlike the group "connected", the following consumer groups connect to the broker for the
        // first time in this loop.
        ("lite-pull", [early, 0], Ok(0)),
        ("java-5", [late, early], Ok(0)),
        ("go", [early * 1_000_000; 2], Ok(0)),
        ("late", [late; 2], ITS_CHOICE),
        ("counting", [1; 2], ITS_CHOICE),
    ] {
        join(group, versions).await;
        assert_eq!(start(&client, group, "0").await, expected, "{group}");
    }
    cluster.stop().await;
}

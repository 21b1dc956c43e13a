use harness::{TestBroker, json_body, request, send_request};
use protocol::{request_code as code, response_code};

use super::support::{assert_recorded_shape, consumer, recorded};

/// Older clients that use a namespace include it in the names of topics and groups. Newer clients
/// instead send the namespace in separate fields, and leave the names unchanged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn names_with_a_namespace_are_treated_as_ordinary_names() {
    let rig = TestBroker::start().await;
    let admin = &rig.admin;
    admin.heartbeat(&consumer("c", "ns%G", &["ns%T"])).await;
    let topics = rig.broker.state.metadata.topics.table();
    assert!(topics.get("%RETRY%ns%G").is_some());
    for (topic, group) in [("ns%T", "ns%G"), ("T", "G")] {
        let sent = send_request(topic, 0, 1, "", b"x")
            .with_ext("nsd", "true")
            .with_ext("ns", "other");
        assert_eq!(admin.send(sent).await.code, response_code::SUCCESS);
        admin.until_pulled(group, topic, 0, 0).await;
    }
    rig.stop().await;
}

/// Clients in unit mode mark the topics that they create. Name servers list the marked topics in
/// response to requests 311 to 313.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn topics_of_clients_in_unit_mode_are_marked() {
    const UNIT: i32 = 1;
    const UNIT_SUBSCRIPTION: i32 = 2;
    let rig = TestBroker::start().await;
    let mut heartbeat = consumer("c", "G", &["T"]);
    heartbeat.consumer_data_set[0].unit_mode = true;
    rig.admin.heartbeat(&heartbeat).await;
    for topic in ["T", "%RETRY%H"] {
        rig.admin.create_group("H").await;
        let sent = send_request(topic, 0, 1, "", b"x").with_ext("k", "true");
        assert_eq!(rig.admin.send(sent).await.code, response_code::SUCCESS);
    }

    let topics = rig.broker.state.metadata.topics.table();
    for (topic, flag) in [
        ("T", UNIT),
        ("%RETRY%G", UNIT_SUBSCRIPTION),
        ("%RETRY%H", UNIT_SUBSCRIPTION),
    ] {
        let config = &topics.get(topic).unwrap().config;
        assert_eq!(config.topic_sys_flag, flag, "{topic}");
    }

    rig.stop().await;
}

#[tokio::test]
async fn a_topic_is_created_changed_listed_and_deleted() {
    let rig = TestBroker::start().await;
    let admin = &rig.admin;
    admin.create_topic("T", 4).await;
    let topic = admin
        .ok_json(code::GET_TOPIC_CONFIG, &[("topic", "T"), ("lo", "true")])
        .await;
    let (number, body) = recorded!(351);
    assert_recorded_shape(number, body, &topic);
    assert_eq!(
        (topic["readQueueNums"].as_i64(), topic["perm"].as_i64()),
        (Some(4), Some(6))
    );

    let (_, offset) = admin.produce("T", 3, "x", "").await;
    assert_eq!(offset, 0);
    admin.create_topic("T", 8).await;
    let all = admin.ok_json(code::GET_ALL_TOPIC_CONFIG, &[]).await;
    assert_eq!(all["topicConfigTable"]["T"]["writeQueueNums"], 8);
    assert!(all["dataVersion"]["counter"].as_i64() > Some(0));

    admin
        .ok(code::DELETE_TOPIC_IN_BROKER, &[("topic", "T")])
        .await;
    let gone = admin.call(code::GET_TOPIC_CONFIG, &[("topic", "T")]).await;
    assert_eq!(
        (gone.code, gone.remark.as_deref()),
        (17, Some("No topic in this broker. topic: T"))
    );
    assert_eq!(
        admin
            .ok(code::GET_MAX_OFFSET, &[("topic", "T"), ("queueId", "3")])
            .await
            .ext("offset"),
        Some("0")
    );
    rig.stop().await;
}

#[tokio::test]
async fn bad_and_system_topics_are_refused_with_the_recorded_remark() {
    let rig = TestBroker::start().await;
    let update = |topic: &'static str| {
        request(
            code::UPDATE_AND_CREATE_TOPIC,
            &[
                ("topic", topic),
                ("readQueueNums", "1"),
                ("writeQueueNums", "1"),
                ("perm", "6"),
            ],
        )
    };
    let refused = rig.admin.send(update("RMQ_SYS_TRACE_TOPIC")).await;
    assert_eq!(
        (refused.code, refused.remark.as_deref()),
        (
            29,
            Some("The topic[RMQ_SYS_TRACE_TOPIC] is conflict with system topic.")
        )
    );
    for topic in ["", "bad name", "TBW102", "rmq_sys_anything"] {
        assert_eq!(rig.admin.send(update(topic)).await.code, 29, "{topic}");
    }

    let refused = rig
        .admin
        .send(update("T").with_ext("attributes", "+message.type=WRONG"))
        .await;
    let remark = "value is not in set: [UNSPECIFIED, TRANSACTION, FIFO, MIXED, DELAY, NORMAL]";
    assert_eq!((refused.code, refused.remark.as_deref()), (1, Some(remark)));

    for topic in ["", "TBW102"] {
        assert_eq!(
            rig.admin
                .call(code::DELETE_TOPIC_IN_BROKER, &[("topic", topic)])
                .await
                .code,
            29,
            "{topic}"
        );
    }

    rig.stop().await;
}

#[tokio::test]
async fn a_list_of_topics_changes_attributes_as_a_single_topic_does() {
    let rig = TestBroker::start().await;
    let update = async |queues: i32, attributes: &str| {
        let list = format!(
            r#"{{"topicConfigList":[{{"topicName":"C","readQueueNums":{queues},"attributes":{attributes}}}]}}"#
        );
        let response = rig
            .admin
            .with_body(code::UPDATE_AND_CREATE_TOPIC_LIST, list);
        let code = response.await.code;
        let topic = rig
            .admin
            .ok_json(code::GET_TOPIC_CONFIG, &[("topic", "C")])
            .await;
        assert_eq!(topic["attributes"]["cleanup.policy"], "COMPACTION");
        (code, topic["readQueueNums"].as_i64().unwrap())
    };
    assert_eq!(
        update(1, r#"{"+cleanup.policy":"COMPACTION"}"#).await,
        (0, 1)
    );
    assert_eq!(update(2, "{}").await, (0, 2));
    assert_eq!(update(3, r#"{"+cleanup.policy":"DELETE"}"#).await, (1, 2));
    assert_eq!(update(3, r#"{"-cleanup.policy":""}"#).await, (1, 2));
    rig.stop().await;
}

#[tokio::test]
async fn lists_of_topics_are_applied_atomically() {
    let rig = TestBroker::start().await;
    let list = |name: &str| {
        format!(
            r#"{{"topicConfigList":[{{"topicName":"L1","perm":6,"readQueueNums":2,"writeQueueNums":2}},{{"topicName":"{name}","attributes":null}}]}}"#
        )
    };
    assert_eq!(
        rig.admin
            .with_body(code::UPDATE_AND_CREATE_TOPIC_LIST, list("TBW102"))
            .await
            .code,
        29
    );
    assert_eq!(
        rig.admin
            .call(code::GET_TOPIC_CONFIG, &[("topic", "L1")])
            .await
            .code,
        17
    );
    assert_eq!(
        rig.admin
            .with_body(code::UPDATE_AND_CREATE_TOPIC_LIST, list("L2"))
            .await
            .code,
        0
    );
    assert_eq!(
        rig.admin
            .ok_json(code::GET_TOPIC_CONFIG, &[("topic", "L2")])
            .await["topicName"],
        "L2"
    );

    let system = rig
        .admin
        .ok_json(code::GET_SYSTEM_TOPIC_LIST_FROM_BROKER, &[])
        .await;
    let system = system["topicList"].as_array().unwrap();
    for topic in [
        "TBW102",
        "SCHEDULE_TOPIC_XXXX",
        "DefaultCluster",
        "broker-a",
        "SELF_TEST_TOPIC",
    ] {
        assert!(
            system.iter().any(|name| name == topic),
            "{topic} in {system:?}"
        );
    }

    rig.stop().await;
}

#[tokio::test]
async fn statistics_and_entries_of_a_topic() {
    let rig = TestBroker::start().await;
    rig.admin.create_topic("T", 2).await;
    for body in ["a", "b", "c"] {
        rig.admin.produce("T", 1, body, "TAGS\u{1}TagA\u{2}").await;
    }
    let stats = rig
        .admin
        .ok(code::GET_TOPIC_STATS_INFO, &[("topic", "T")])
        .await;
    let (number, body) = recorded!(202);
    assert_recorded_shape(number, body, &json_body(&stats));
    let raw = String::from_utf8(stats.body.to_vec()).unwrap();
    assert!(
        raw.contains(
            r#"{"brokerName":"broker-a","queueId":1,"topic":"T"}:{"lastUpdateTimestamp":"#
        ),
        "{raw}"
    );
    assert!(raw.contains(r#""maxOffset":3,"minOffset":0"#), "{raw}");
    let absent = rig
        .admin
        .call(code::GET_TOPIC_STATS_INFO, &[("topic", "U")])
        .await;
    assert_eq!(
        (absent.code, absent.remark.as_deref()),
        (17, Some("topic[U] not exist"))
    );

    let fields = [
        ("topic", "T"),
        ("queueId", "1"),
        ("index", "1"),
        ("count", "5"),
    ];
    let entries = rig.admin.ok_json(code::QUERY_CONSUME_QUEUE, &fields).await;
    let (number, body) = recorded!(321);
    assert_recorded_shape(number, body, &entries);
    assert_eq!(entries["maxQueueIndex"], 3);
    assert_eq!(entries["queueData"].as_array().unwrap().len(), 2);
    assert_eq!(entries["queueData"][0]["tagsCode"], 2_598_919);
    let fields = [
        ("topic", "T"),
        ("queueId", "9"),
        ("index", "0"),
        ("count", "5"),
    ];
    assert_eq!(
        rig.admin
            .call(code::QUERY_CONSUME_QUEUE, &fields)
            .await
            .remark
            .as_deref(),
        Some("9@T is not exist!")
    );
    rig.stop().await;
}

#[tokio::test]
async fn groups_are_created_listed_and_deleted() {
    let rig = TestBroker::start().await;
    let admin = &rig.admin;
    let body = r#"{"brokerId":0,"consumeBroadcastEnable":false,"consumeEnable":true,"consumeFromMinEnable":false,"groupName":"G","notifyConsumerIdsChangedEnable":true,"retryMaxTimes":5,"retryQueueNums":2,"whichBrokerWhenConsumeSlowly":1}"#;
    assert_eq!(
        admin
            .with_body(code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, body)
            .await
            .code,
        0
    );
    let group = admin
        .ok_json(code::GET_SUBSCRIPTIONGROUP_CONFIG, &[("group", "G")])
        .await;
    let (number, body) = recorded!(352);
    assert_recorded_shape(number, body, &group);
    assert_eq!(
        (
            group["retryMaxTimes"].as_i64(),
            group["consumeBroadcastEnable"].as_bool()
        ),
        (Some(5), Some(false))
    );
    let list = r#"{"groupConfigList":[{"groupName":"H1"},{"groupName":"H2","retryMaxTimes":3}]}"#;
    assert_eq!(
        admin
            .with_body(code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST, list)
            .await
            .code,
        0
    );
    assert_eq!(
        admin
            .with_body(
                code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP,
                r#"{"groupName":"bad name"}"#
            )
            .await
            .code,
        29
    );
    // Apache's 5.3 brokers support no attributes for consumer groups, so these requests must be
    // refused.
    for (code, body) in [
        (
            code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP,
            r#"{"groupName":"A","attributes":{"+no.such":"1"}}"#,
        ),
        (
            code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST,
            r#"{"groupConfigList":[{"groupName":"B"},{"groupName":"C","attributes":{"-no.such":""}}]}"#,
        ),
    ] {
        let refused = admin.with_body(code, body).await;
        assert_eq!(
            (refused.code, refused.remark.as_deref()),
            (1, Some("unsupported key: no.such"))
        );
    }
    let all = admin
        .ok_json(code::GET_ALL_SUBSCRIPTIONGROUP_CONFIG, &[])
        .await;
    assert!(all["subscriptionGroupTable"]["B"].is_null());
    assert_eq!(all["subscriptionGroupTable"]["H2"]["retryMaxTimes"], 3);
    assert!(all["subscriptionGroupTable"]["TOOLS_CONSUMER"].is_object());

    admin.create_topic("T", 1).await;
    for group in ["G", "H1"] {
        let fields = [
            ("consumerGroup", group),
            ("topic", "T"),
            ("queueId", "0"),
            ("commitOffset", "5"),
        ];
        admin.ok(code::UPDATE_CONSUMER_OFFSET, &fields).await;
    }
    admin
        .ok(
            code::DELETE_SUBSCRIPTIONGROUP,
            &[("groupName", "G"), ("removeOffset", "true")],
        )
        .await;
    admin
        .ok(
            code::DELETE_SUBSCRIPTIONGROUP,
            &[("groupName", "H1"), ("cleanOffset", "false")],
        )
        .await;
    assert_eq!(
        admin
            .call(
                code::GET_SUBSCRIPTIONGROUP_CONFIG,
                &[("group", "G"), ("autoCreate", "false")]
            )
            .await
            .code,
        26
    );
    let offsets = admin.ok_json(code::GET_ALL_CONSUMER_OFFSET, &[]).await;
    assert_eq!(offsets["offsetTable"].to_string(), r#"{"T@H1":{"0":5}}"#);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn topics_and_groups_are_deleted_in_lists() {
    let rig = TestBroker::start().await;
    let admin = &rig.admin;
    let metadata = &rig.broker.state.metadata;
    for name in ["A", "B", "C"] {
        admin.create_topic(name, 1).await;
        admin.create_group(name).await;
        metadata.offsets.commit(name, "C", 0, 0);
    }

    let topics = || ["A", "B", "C"].map(|name| metadata.topics.get(name).is_some());
    for (list, expected) in [
        (r#"["A","TBW102"]"#, [true; 3]),
        (r#"["A","B","A"]"#, [false, false, true]),
    ] {
        let body = format!(r#"{{"topicList":{list}}}"#);
        let response = admin
            .with_body(code::DELETE_TOPIC_IN_BROKER_LIST, body)
            .await;
        assert_eq!((response.code == 0, topics()), (!expected[0], expected));
    }

    let groups = r#"{"cleanOffset":true,"groupNameList":["A","B"]}"#;
    let response = admin
        .with_body(code::DELETE_SUBSCRIPTION_GROUP_LIST, groups)
        .await;
    assert_eq!(response.code, 0, "{:?}", response.remark);
    for (name, stays) in [("A", false), ("B", false), ("C", true)] {
        assert_eq!(metadata.groups.find(name).is_some(), stays);
        assert_eq!(metadata.offsets.query(name, "C", 0).is_some(), stays);
    }
    rig.stop().await;
}

#[tokio::test]
async fn asking_for_a_group_creates_it_where_a_heartbeat_would() {
    for creates in [true, false] {
        let rig =
            TestBroker::start_with(|config| config.auto_create_subscription_group = creates).await;
        let asked = rig
            .admin
            .call(code::GET_SUBSCRIPTIONGROUP_CONFIG, &[("group", "G")])
            .await;
        assert_eq!(asked.is_success(), creates);
        assert_eq!(
            rig.broker.state.metadata.groups.find("G").is_some(),
            creates
        );
        rig.stop().await;
    }
}

#[tokio::test]
async fn an_empty_list_of_users_or_permissions_has_a_body() {
    let rig = TestBroker::start().await;
    for request in [code::AUTH_LIST_USER, code::AUTH_LIST_ACL] {
        assert_eq!(&rig.admin.ok(request, &[]).await.body[..], b"[]");
    }
    rig.stop().await;
}

use harness::{TIMEOUT, TestBroker, eventually, json_body};
use protocol::body::MessageModel;
use protocol::{RemotingCommand, request_code as code, response_code};

use super::support::{assert_recorded_shape, consumer, producer, recorded};

#[tokio::test]
async fn consumers_are_notified_when_a_member_joins_or_disconnects() {
    let rig = TestBroker::start().await;
    let first = rig.client();
    let second = rig.client();
    let empty = first
        .call(code::GET_CONSUMER_LIST_BY_GROUP, &[("consumerGroup", "G")])
        .await;
    assert_eq!(
        (empty.code, empty.remark.as_deref()),
        (1, Some("no consumer for this group, G"))
    );

    first
        .heartbeat(&consumer("c1", "G", &["T", "%RETRY%G"]))
        .await;
    first
        .until_asked(code::NOTIFY_CONSUMER_IDS_CHANGED, 1)
        .await;
    first
        .heartbeat(&consumer("c1", "G", &["T", "%RETRY%G"]))
        .await;
    second
        .heartbeat(&consumer("c2", "G", &["T", "%RETRY%G"]))
        .await;
    second
        .until_asked(code::NOTIFY_CONSUMER_IDS_CHANGED, 1)
        .await;
    first
        .until_asked(code::NOTIFY_CONSUMER_IDS_CHANGED, 2)
        .await;
    let notice = &first.asked(code::NOTIFY_CONSUMER_IDS_CHANGED)[1];
    assert_eq!(
        (notice.ext("consumerGroup"), notice.is_oneway()),
        (Some("G"), true)
    );
    let ids = first
        .ok_json(code::GET_CONSUMER_LIST_BY_GROUP, &[("consumerGroup", "G")])
        .await;
    assert_eq!(ids["consumerIdList"].to_string(), r#"["c1","c2"]"#);
    let retry = rig
        .admin
        .ok_json(code::GET_TOPIC_CONFIG, &[("topic", "%RETRY%G")])
        .await;
    assert_eq!(
        (retry["perm"].as_i64(), retry["readQueueNums"].as_i64()),
        (Some(6), Some(1))
    );

    second.remoting.shutdown().await;
    first
        .until_asked(code::NOTIFY_CONSUMER_IDS_CHANGED, 3)
        .await;
    let ids = first
        .ok_json(code::GET_CONSUMER_LIST_BY_GROUP, &[("consumerGroup", "G")])
        .await;
    assert_eq!(ids["consumerIdList"].to_string(), r#"["c1"]"#);
    first
        .ok(
            code::UNREGISTER_CLIENT,
            &[("clientID", "c1"), ("consumerGroup", "G")],
        )
        .await;
    assert!(rig.broker.state.clients.consumers.group("G").is_none());
    rig.stop().await;
}

#[tokio::test]
async fn heartbeats_with_unknown_names_and_without_a_group_are_accepted() {
    let rig = TestBroker::start_with(|config| config.auto_create_subscription_group = false).await;
    let body = r#"{"clientID":"c","consumerDataSet":[{"groupName":"G","consumeType":"SOMETHING_NEW","messageModel":"ELSE","consumeFromWhere":"NOWHERE","subscriptionDataSet":[{"topic":"T","subString":"*","newField":{}}],"unitMode":false}],"producerDataSet":null,"heartbeatFingerprint":7,"withoutSub":false,"more":[1]}"#;
    let response = rig.admin.with_body(code::HEART_BEAT, body).await;
    assert_eq!(
        (response.code, response.ext("IS_SUPPORT_HEART_BEAT_V2")),
        (0, None)
    );
    assert!(rig.broker.state.clients.consumers.group("G").is_none());
    rig.admin.create_group("G").await;
    assert_eq!(rig.admin.with_body(code::HEART_BEAT, body).await.code, 0);
    assert!(rig.broker.state.clients.consumers.group("G").is_some());
    assert_eq!(rig.admin.with_body(code::HEART_BEAT, "{").await.code, 1);
    rig.stop().await;
}

#[tokio::test]
async fn broadcasting_consumers_are_not_notified_of_membership_changes() {
    let rig = TestBroker::start().await;
    let first = rig.client();
    let second = rig.client();
    let mut heartbeat = consumer("c1", "B", &["T"]);
    heartbeat.consumer_data_set[0].message_model = MessageModel::Broadcasting;
    first.heartbeat(&heartbeat).await;
    heartbeat.client_id = "c2".to_owned();
    second.heartbeat(&heartbeat).await;

    // The broadcasting group must get no notification. To check that, trigger a notification for
    // the clustering group `G`. A notification for the broadcasting group would arrive earlier, so
    // the first notification must be the one for `G`.
    first.heartbeat(&consumer("c1", "G", &["T"])).await;
    first
        .until_asked(code::NOTIFY_CONSUMER_IDS_CHANGED, 1)
        .await;
    assert_eq!(
        first.asked(code::NOTIFY_CONSUMER_IDS_CHANGED)[0].ext("consumerGroup"),
        Some("G")
    );
    rig.stop().await;
}

#[tokio::test]
async fn connections_are_listed_in_the_recorded_shapes() {
    let rig = TestBroker::start().await;
    let one = rig.client();
    let two = rig.client();
    one.heartbeat(&consumer("c1", "G", &["T", "%RETRY%G"]))
        .await;
    two.heartbeat(&producer("p1", "PG")).await;

    let connections = rig
        .admin
        .ok_json(
            code::GET_CONSUMER_CONNECTION_LIST,
            &[("consumerGroup", "G")],
        )
        .await;
    let (number, body) = recorded!(203);
    assert_recorded_shape(number, body, &connections);
    assert_eq!(connections["connectionSet"][0]["clientId"], "c1");
    let offline = rig
        .admin
        .call(
            code::GET_CONSUMER_CONNECTION_LIST,
            &[("consumerGroup", "N")],
        )
        .await;
    assert_eq!(
        (offline.code, offline.remark.as_deref()),
        (206, Some("the consumer group[N] not online"))
    );

    let connections = rig
        .admin
        .ok_json(
            code::GET_PRODUCER_CONNECTION_LIST,
            &[("producerGroup", "PG")],
        )
        .await;
    let (number, body) = recorded!(204);
    assert_recorded_shape(number, body, &connections);
    let absent = rig
        .admin
        .call(
            code::GET_PRODUCER_CONNECTION_LIST,
            &[("producerGroup", "N")],
        )
        .await;
    assert_eq!(
        (absent.code, absent.remark.as_deref()),
        (1, Some("the producer group[N] not exist"))
    );

    let producers = rig.admin.ok_json(code::GET_ALL_PRODUCER_INFO, &[]).await;
    let (number, body) = recorded!(328);
    assert_recorded_shape(number, body, &producers);
    assert!(
        producers["data"]["PG"][0]["remoteIP"]
            .as_str()
            .unwrap()
            .starts_with("/127.0.0.1:")
    );

    let groups = rig
        .admin
        .ok_json(code::QUERY_TOPIC_CONSUME_BY_WHO, &[("topic", "T")])
        .await;
    assert_eq!(groups.to_string(), r#"{"groupList":["G"]}"#);
    let subscription = rig
        .admin
        .ok_json(
            code::QUERY_SUBSCRIPTION_BY_CONSUMER,
            &[("group", "G"), ("topic", "T")],
        )
        .await;
    let (number, body) = recorded!(345);
    assert_recorded_shape(number, body, &subscription);
    two.remoting.shutdown().await;
    eventually("the producer to be gone", async || {
        !rig.broker.state.clients.producers.group_online("PG")
    })
    .await;
    rig.stop().await;
}

#[tokio::test]
async fn relayed_requests_return_the_response_of_the_client() {
    let rig = TestBroker::start().await;
    rig.admin.create_topic("T", 1).await;
    let (id, _) = rig.admin.produce("T", 0, "hello", "TAGS\u{1}A\u{2}").await;
    let member = rig.client();
    member.answers(|request| match request.code {
        code::GET_CONSUMER_RUNNING_INFO => Some(RemotingCommand::response(0).with_body(r#"{"mqTable":{}}"#)),
        code::CONSUME_MESSAGE_DIRECTLY => Some(RemotingCommand::response(0).with_body(r#"{"consumeResult":"CR_SUCCESS"}"#)),
        code::GET_CONSUMER_STATUS_FROM_CLIENT => {
            let body = r#"{"consumerTable":{},"messageQueueTable":{{"brokerName":"broker-a","queueId":0,"topic":"T"}:7}}"#;
            Some(RemotingCommand::response(0).with_body(body).with_remark("not set any response code"))
        }
        _ => None,
    });
    member.heartbeat(&consumer("c1", "G", &["T"])).await;

    let fields = [
        ("consumerGroup", "G"),
        ("clientId", "c1"),
        ("jstackEnable", "true"),
        ("unrelated", "field"),
    ];
    let info = rig.admin.ok(code::GET_CONSUMER_RUNNING_INFO, &fields).await;
    assert_eq!(&info.body[..], br#"{"mqTable":{}}"#);
    assert_eq!(
        member.asked(code::GET_CONSUMER_RUNNING_INFO)[0].ext("jstackEnable"),
        Some("true")
    );

    let fields = [
        ("consumerGroup", "G"),
        ("clientId", "c1"),
        ("msgId", id.as_str()),
        ("unrelated", "field"),
    ];
    let direct = rig.admin.ok(code::CONSUME_MESSAGE_DIRECTLY, &fields).await;
    assert_eq!(json_body(&direct)["consumeResult"], "CR_SUCCESS");
    let asked = &member.asked(code::CONSUME_MESSAGE_DIRECTLY)[0];
    assert_eq!(asked.ext("brokerName"), Some("broker-a"));
    for relayed in [asked, &member.asked(code::GET_CONSUMER_RUNNING_INFO)[0]] {
        assert_eq!(relayed.ext("consumerGroup"), Some("G"));
        assert_eq!(
            relayed.ext("unrelated"),
            None,
            "only listed fields are relayed"
        );
    }
    assert_eq!(
        protocol::message::MessageRecordView::parse(&asked.body)
            .unwrap()
            .body,
        b"hello"
    );

    let status = rig
        .admin
        .ok_json(
            code::INVOKE_BROKER_TO_GET_CONSUMER_STATUS,
            &[("topic", "T"), ("group", "G"), ("clientAddr", "")],
        )
        .await;
    let (number, body) = recorded!(223);
    assert_recorded_shape(number, body, &status);

    let fields = [("consumerGroup", "G"), ("clientId", "nobody")];
    let offline = rig
        .admin
        .call(code::GET_CONSUMER_RUNNING_INFO, &fields)
        .await;
    assert_eq!(
        (offline.code, offline.remark.as_deref()),
        (1, Some("The Consumer <G> <nobody> not online"))
    );
    rig.stop().await;
}

#[tokio::test]
async fn memory_of_relayed_requests_in_flight_is_bounded() {
    let rig = TestBroker::start().await;
    let silent = rig.client();
    silent.answers(|_| None);
    silent.heartbeat(&consumer("c1", "G", &["T"])).await;
    let fields = [("consumerGroup", "G"), ("clientId", "c1")];
    let large = RemotingCommand {
        ext_fields: fields.map(|(k, v)| (k.to_owned(), v.to_owned())).into(),
        ..RemotingCommand::request(code::GET_CONSUMER_RUNNING_INFO)
    }
    .with_body(vec![b'x'; 15 * 1024 * 1024]);

    // The consumer never answers, so the relayed requests stay in memory. Four of these large
    // requests reach the memory limit, and the broker refuses the other two at once.
    let address = rig.broker.state.node.listen_address().to_string();
    let mut answers = tokio::task::JoinSet::new();
    for _ in 0..6 {
        let caller = rig.client().remoting;
        let address = address.clone();
        let large = large.clone();
        answers.spawn(async move { caller.invoke(&address, large, TIMEOUT).await });
    }

    for _ in 0..2 {
        let refused = answers.join_next().await.unwrap().unwrap().unwrap();
        assert_eq!(refused.code, response_code::SYSTEM_BUSY);
    }
    drop(answers);
    rig.stop().await;
}

#[tokio::test]
async fn queue_locks_belong_to_one_client() {
    let rig = TestBroker::start().await;
    let lock = |client: &str| {
        format!(
            r#"{{"consumerGroup":"G","clientId":"{client}","mqSet":[{{"topic":"T","brokerName":"broker-a","queueId":1}}]}}"#
        )
    };
    let (number, body) = recorded!(41);
    let locked = json_body(&rig.admin.with_body(code::LOCK_BATCH_MQ, lock("c1")).await);
    assert_recorded_shape(number, body, &locked);
    assert_eq!(locked["lockOKMQSet"].as_array().unwrap().len(), 1);

    let refused = json_body(&rig.admin.with_body(code::LOCK_BATCH_MQ, lock("c2")).await);
    assert_eq!(refused.to_string(), r#"{"lockOKMQSet":[]}"#);
    assert_eq!(
        rig.admin
            .with_body(code::UNLOCK_BATCH_MQ, lock("c1"))
            .await
            .code,
        0
    );

    let locked = json_body(&rig.admin.with_body(code::LOCK_BATCH_MQ, lock("c2")).await);
    assert_eq!(locked["lockOKMQSet"].as_array().unwrap().len(), 1);
    rig.stop().await;
}

#[tokio::test]
async fn a_filter_that_is_switched_off_is_refused_when_the_consumer_starts() {
    let rig = TestBroker::start_with(|config| config.enable_property_filter = false).await;
    let check = |kind: &str| {
        format!(
            r#"{{"clientId":"c","group":"G","subscriptionData":{{"topic":"T","subString":"n > 3","expressionType":"{kind}"}}}}"#
        )
    };
    assert_eq!(
        rig.admin
            .with_body(code::CHECK_CLIENT_CONFIG, check("TAG"))
            .await
            .code,
        response_code::SUCCESS
    );

    let refused = rig
        .admin
        .with_body(code::CHECK_CLIENT_CONFIG, check("SQL92"))
        .await;
    let remark = "The broker does not support consumer to filter message by SQL92";
    assert_eq!((refused.code, refused.remark.as_deref()), (1, Some(remark)));
    rig.stop().await;
}

/// The C++ client sends enums as numbers, and numbers as strings. It does so in heartbeats and in
/// the lock requests of ordered consumers.
#[tokio::test]
async fn the_cpp_clients_json_is_understood() {
    let rig = TestBroker::start().await;
    let client = rig.client();
    let heartbeat = r#"{"clientID":"c1","consumerDataSet":[{"consumeFromWhere":4,"consumeType":1,"groupName":"G","messageModel":1,
        "subscriptionDataSet":[{"subString":"*","subVersion":"1797537553252","topic":"%RETRY%G"},{"subString":"*","subVersion":"1797537553252","topic":"T"}]}]}"#;
    let response = client.with_body(code::HEART_BEAT, heartbeat).await;
    assert_eq!(
        response.code,
        response_code::SUCCESS,
        "{:?}",
        response.remark
    );

    let group = client
        .ok_json(
            code::GET_CONSUMER_CONNECTION_LIST,
            &[("consumerGroup", "G")],
        )
        .await;
    assert_eq!(group["connectionSet"][0]["clientId"], "c1");
    assert_eq!(
        [
            &group["consumeFromWhere"],
            &group["consumeType"],
            &group["messageModel"]
        ],
        [
            "CONSUME_FROM_FIRST_OFFSET",
            "CONSUME_PASSIVELY",
            "CLUSTERING"
        ]
    );
    let subscription = &group["subscriptionTable"]["T"];
    assert_eq!(subscription["subVersion"], 1_797_537_553_252_i64);
    assert_eq!(subscription["expressionType"], "TAG");

    let locked = client
        .with_body(
            code::LOCK_BATCH_MQ,
            r#"{"clientId":"c1","consumerGroup":"G","mqSet":[{"brokerName":"b","queueId":"3","topic":"T"}]}"#,
        )
        .await;
    assert_eq!(json_body(&locked)["lockOKMQSet"][0]["queueId"], 3);
    rig.stop().await;
}

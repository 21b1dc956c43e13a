//! Sends every kind of request with one invalid header field at a time. The field is missing,
//! empty, negative, huge, or of the wrong type. Each request must get a response code that RocketMQ
//! documents, and the broker must keep serving.

use std::collections::BTreeSet;

use broker::processor::{SERVED_DIRECTLY, served};
use harness::{TestBroker, eventually, send_request, small_config, start_broker};
use protocol::command::MAX_LIST_ENTRIES;
use protocol::{RemotingCommand, request_code as code, response_code};

use crate::support::TestClient;

type HeaderFields = &'static [(&'static str, &'static str)];

const QUEUE: HeaderFields = &[("topic", "T"), ("queueId", "0")];
/// A header field that marks a reply message as forwarded by another broker. Without this field,
/// the broker would hold each reply while it waits for a heartbeat from the client that the reply
/// is addressed to.
const PASSED_ON: (&str, &str) = ("passedOn", "true");
const SEND: HeaderFields = &[
    ("producerGroup", "P"),
    ("topic", "T"),
    ("defaultTopic", "TBW102"),
    ("defaultTopicQueueNums", "4"),
    ("queueId", "0"),
    ("sysFlag", "0"),
    ("bornTimestamp", "1700000000000"),
    ("flag", "0"),
    ("properties", "REPLY_TO_CLIENT\u{1}c\u{2}DELAY\u{1}0\u{2}"),
    ("reconsumeTimes", "0"),
    ("unitMode", "false"),
    ("maxReconsumeTimes", "3"),
    ("batch", "false"),
    PASSED_ON,
];
const SEND_V2: HeaderFields = &[
    ("a", "P"),
    ("b", "T"),
    ("c", "TBW102"),
    ("d", "4"),
    ("e", "0"),
    ("f", "0"),
    ("g", "1700000000000"),
    ("h", "0"),
    ("i", "REPLY_TO_CLIENT\u{1}c\u{2}DELAY\u{1}0\u{2}"),
    ("j", "0"),
    ("k", "false"),
    ("l", "3"),
    ("m", "false"),
    PASSED_ON,
];
const PULL: HeaderFields = &[
    ("consumerGroup", "G"),
    ("topic", "T"),
    ("queueId", "0"),
    ("queueOffset", "0"),
    ("maxMsgNums", "32"),
    ("sysFlag", "4"),
    ("commitOffset", "0"),
    ("suspendTimeoutMillis", "0"),
    ("subscription", "a > 5"),
    ("subVersion", "1"),
    ("expressionType", "SQL92"),
    ("maxMsgBytes", "1000"),
];

/// The fields of a valid request, and its body.
pub(crate) fn request(code: i32) -> Option<(HeaderFields, &'static str)> {
    let fields: HeaderFields = match code {
        code::SEND_MESSAGE | code::SEND_REPLY_MESSAGE => SEND,
        code::SEND_MESSAGE_V2 | code::SEND_BATCH_MESSAGE | code::SEND_REPLY_MESSAGE_V2 => SEND_V2,
        code::PULL_MESSAGE | code::LITE_PULL_MESSAGE => PULL,
        code::END_TRANSACTION => &[
            ("producerGroup", "P"),
            ("tranStateTableOffset", "0"),
            ("commitLogOffset", "0"),
            ("commitOrRollback", "8"),
            ("fromTransactionCheck", "false"),
            ("msgId", "x"),
            ("transactionId", "x"),
        ],
        code::RESUME_CHECK_HALF_MESSAGE => &[
            ("topic", "T"),
            ("msgId", "7F00000100002A9F0000000000000000"),
        ],
        code::QUERY_MESSAGE => &[
            ("topic", "T"),
            ("key", "k"),
            ("maxNum", "32"),
            ("beginTimestamp", "0"),
            ("endTimestamp", "9999999999999"),
            ("_UNIQUE_KEY_QUERY", "false"),
            ("indexType", "T"),
            ("lastKey", ""),
        ],
        code::VIEW_MESSAGE_BY_ID => &[("offset", "0")],
        code::CONSUMER_SEND_MSG_BACK => &[
            ("group", "G"),
            ("offset", "0"),
            ("delayLevel", "3"),
            ("originMsgId", "x"),
            ("originTopic", "T"),
            ("unitMode", "false"),
            ("maxReconsumeTimes", "16"),
        ],
        code::UNREGISTER_CLIENT => &[
            ("clientID", "c"),
            ("producerGroup", "P"),
            ("consumerGroup", "G"),
        ],
        code::GET_CONSUMER_LIST_BY_GROUP | code::GET_CONSUMER_CONNECTION_LIST => {
            &[("consumerGroup", "G")]
        }
        code::GET_PRODUCER_CONNECTION_LIST => &[("producerGroup", "P")],
        code::QUERY_CONSUMER_OFFSET => &[
            ("consumerGroup", "G"),
            ("topic", "T"),
            ("queueId", "0"),
            ("setZeroIfNotFound", "true"),
        ],
        code::UPDATE_CONSUMER_OFFSET => &[
            ("consumerGroup", "G"),
            ("topic", "T"),
            ("queueId", "0"),
            ("commitOffset", "0"),
        ],
        code::SEARCH_OFFSET_BY_TIMESTAMP => &[
            ("topic", "T"),
            ("queueId", "0"),
            ("timestamp", "0"),
            ("boundaryType", "LOWER"),
        ],
        code::GET_MAX_OFFSET | code::GET_MIN_OFFSET | code::GET_EARLIEST_MSG_STORETIME => QUEUE,
        code::UPDATE_AND_CREATE_TOPIC | code::UPDATE_AND_CREATE_STATIC_TOPIC => &[
            ("topic", "Made"),
            ("defaultTopic", "TBW102"),
            ("readQueueNums", "4"),
            ("writeQueueNums", "4"),
            ("perm", "6"),
            ("topicFilterType", "SINGLE_TAG"),
            ("topicSysFlag", "0"),
            ("order", "false"),
            ("attributes", ""),
        ],
        code::GET_TOPIC_CONFIG
        | code::GET_TOPIC_STATS_INFO
        | code::QUERY_TOPIC_CONSUME_BY_WHO
        | code::DELETE_TOPIC_IN_BROKER => &[("topic", "Made")],
        code::GET_ALL_TOPIC_CONFIG => &[("topicSeq", "0"), ("maxTopicNum", "5")],
        code::GET_ALL_SUBSCRIPTIONGROUP_CONFIG => &[("groupSeq", "0"), ("maxGroupNum", "5")],
        code::GET_SUBSCRIPTIONGROUP_CONFIG | code::QUERY_TOPICS_BY_CONSUMER => &[("group", "G")],
        code::DELETE_SUBSCRIPTIONGROUP => &[("groupName", "Gone"), ("cleanOffset", "true")],
        code::GET_CONSUME_STATS => &[("consumerGroup", "G"), ("topic", "T")],
        code::GET_BROKER_CONSUME_STATS => &[("isOrder", "false")],
        code::QUERY_SUBSCRIPTION_BY_CONSUMER | code::QUERY_CONSUME_TIME_SPAN => {
            &[("topic", "T"), ("group", "G")]
        }
        code::CLONE_GROUP_OFFSET => &[
            ("srcGroup", "G"),
            ("destGroup", "H"),
            ("topic", "T"),
            ("offline", "true"),
        ],
        code::QUERY_CONSUME_QUEUE => &[
            ("topic", "T"),
            ("queueId", "0"),
            ("index", "0"),
            ("count", "10"),
            ("consumerGroup", "G"),
        ],
        code::INVOKE_BROKER_TO_RESET_OFFSET => &[
            ("topic", "T"),
            ("group", "G"),
            ("timestamp", "0"),
            ("isForce", "true"),
            ("queueId", "0"),
            ("offset", "0"),
        ],
        code::QUERY_CORRECTION_OFFSET => &[
            ("topic", "T"),
            ("compareGroup", "G"),
            ("filterGroups", "H,I"),
        ],
        code::UPDATE_AND_GET_GROUP_FORBIDDEN => {
            &[("group", "G"), ("topic", "T"), ("readable", "true")]
        }
        code::INVOKE_BROKER_TO_GET_CONSUMER_STATUS => {
            &[("topic", "T"), ("group", "G"), ("clientAddr", "c")]
        }
        code::GET_CONSUMER_RUNNING_INFO => &[
            ("consumerGroup", "G"),
            ("clientId", "c"),
            ("jstackEnable", "false"),
        ],
        code::CONSUME_MESSAGE_DIRECTLY => &[
            ("consumerGroup", "G"),
            ("clientId", "c"),
            ("msgId", "7F00000100002A9F0000000000000000"),
        ],
        code::VIEW_BROKER_STATS_DATA => &[("statsName", "TOPIC_PUT_NUMS"), ("statsKey", "T")],
        code::NOTIFY_MIN_BROKER_ID_CHANGE => &[
            ("minBrokerId", "0"),
            ("brokerName", "b"),
            ("minBrokerAddr", "127.0.0.1:1"),
        ],
        code::RECALL_MESSAGE => &[
            ("producerGroup", "P"),
            ("topic", "T"),
            ("recallHandle", "djEgYnJva2VyIDE3MDAwMDAwMDAwMDAgeA=="),
            ("bname", "b"),
        ],
        code::SET_COMMITLOG_READ_MODE => &[("READ_AHEAD_MODE", "0")],
        code::EXCHANGE_BROKER_HA_INFO => &[
            ("masterHaAddress", "127.0.0.1:2"),
            ("masterFlushOffset", "0"),
            ("masterAddress", "127.0.0.1:1"),
        ],
        code::DLEDGER_TRANSFER_LEADERSHIP => &[("targetId", "n1")],
        code::DLEDGER_ADD_MEMBER => &[("id", "n9"), ("address", "127.0.0.1:1")],
        code::DLEDGER_REMOVE_MEMBER => &[("id", "n9")],
        code::POP_LITE_MESSAGE => &[
            ("clientId", "c"),
            ("consumerGroup", "G"),
            ("topic", "T"),
            ("maxMsgNum", "1"),
            ("invisibleTime", "60000"),
            ("pollTime", "0"),
            ("bornTime", "0"),
        ],
        code::LITE_SUBSCRIPTION_CTL | code::GET_BROKER_LITE_INFO => &[],
        code::GET_PARENT_TOPIC_INFO => &[("topic", "T")],
        code::GET_LITE_TOPIC_INFO => &[("parentTopic", "T"), ("liteTopic", "a")],
        code::GET_LITE_CLIENT_INFO => &[
            ("parentTopic", "T"),
            ("group", "G"),
            ("clientId", "c"),
            ("maxCount", "1"),
        ],
        code::GET_LITE_GROUP_INFO => &[("group", "G"), ("liteTopic", "a"), ("topK", "1")],
        code::TRIGGER_LITE_DISPATCH => &[("group", "G"), ("clientId", "c")],
        code::POP_MESSAGE => &[
            ("consumerGroup", "G"),
            ("topic", "T"),
            ("queueId", "-1"),
            // `maxMsgNums` is one above the limit, so that the broker rejects the request at once.
            // Otherwise the broker would wait for messages when the test sets `pollTime` to a huge
            // value.
            ("maxMsgNums", "33"),
            ("invisibleTime", "60000"),
            ("pollTime", "0"),
            ("bornTime", "0"),
            ("initMode", "0"),
            ("expType", "TAG"),
            ("exp", "*"),
            ("order", "false"),
            ("attemptId", "a"),
        ],
        code::ACK_MESSAGE | code::CHANGE_MESSAGE_INVISIBLETIME => &[
            ("consumerGroup", "G"),
            ("topic", "T"),
            ("queueId", "0"),
            ("extraInfo", "0 1 60000 0 0 b 0 0"),
            ("offset", "0"),
            ("invisibleTime", "0"),
        ],
        code::PEEK_MESSAGE | code::POLLING_INFO => &[
            ("consumerGroup", "G"),
            ("topic", "T"),
            ("queueId", "0"),
            ("maxMsgNums", "1"),
        ],
        // The group `N` never consumes, so a message is always available for it and the
        // notification request never waits.
        code::NOTIFICATION => &[
            ("consumerGroup", "N"),
            ("topic", "T"),
            ("queueId", "0"),
            ("pollTime", "0"),
            ("bornTime", "0"),
        ],
        code::HEART_BEAT
        | code::QUERY_ASSIGNMENT
        | code::SET_MESSAGE_REQUEST_MODE
        | code::BATCH_ACK_MESSAGE
        | code::CHECK_CLIENT_CONFIG
        | code::LOCK_BATCH_MQ
        | code::UNLOCK_BATCH_MQ
        | code::UPDATE_AND_CREATE_TOPIC_LIST
        | code::DELETE_TOPIC_IN_BROKER_LIST
        | code::DELETE_SUBSCRIPTION_GROUP_LIST
        | code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP
        | code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST
        | code::GET_SYSTEM_TOPIC_LIST_FROM_BROKER
        | code::CLEAN_UNUSED_TOPIC
        | code::GET_ALL_PRODUCER_INFO
        | code::GET_BROKER_RUNTIME_INFO
        | code::GET_BROKER_CONFIG
        | code::UPDATE_BROKER_CONFIG
        | code::GET_BROKER_HA_STATUS
        | code::CLEAN_EXPIRED_CONSUMEQUEUE
        | code::DELETE_EXPIRED_COMMITLOG
        | code::DLEDGER_STATUS
        | code::FAILOVER_STATUS
        | code::GET_BROKER_EPOCH_CACHE
        | code::GET_ALL_CONSUMER_OFFSET
        | code::GET_ALL_DELAY_OFFSET
        | code::UPDATE_COLD_DATA_FLOW_CTR_CONFIG
        | code::REMOVE_COLD_DATA_FLOW_CTR_CONFIG
        | code::GET_COLD_DATA_FLOW_CTR_INFO
        | code::GET_TIMER_CHECK_POINT
        | code::GET_TIMER_METRICS
        | code::GET_ALL_MESSAGE_REQUEST_MODE
        | code::FORWARDING_BARRIER
        | code::GET_ORDER_QUEUES
        | code::GET_UNREAD_MESSAGES => &[],
        // The ACL requests fail, because this broker has no accounts.
        code::GET_BROKER_CLUSTER_ACL_INFO => &[],
        code::UPDATE_AND_CREATE_ACL_CONFIG | code::DELETE_ACL_CONFIG => &[("accessKey", "K")],
        code::UPDATE_GLOBAL_WHITE_ADDRS_CONFIG => &[("globalWhiteAddrs", "10.0.0.1")],
        code::AUTH_CREATE_USER
        | code::AUTH_UPDATE_USER
        | code::AUTH_DELETE_USER
        | code::AUTH_GET_USER => &[("username", "u")],
        code::AUTH_LIST_USER => &[("filter", "u")],
        code::AUTH_CREATE_ACL | code::AUTH_UPDATE_ACL | code::AUTH_GET_ACL => {
            &[("subject", "User:u")]
        }
        code::AUTH_DELETE_ACL => &[("subject", "User:u"), ("resource", "Topic:T")],
        code::AUTH_LIST_ACL => &[("subjectFilter", "u"), ("resourceFilter", "T")],
        // Internal requests between our brokers.
        21_004 => &[("knownVersion", "{}"), ("usersAfter", "u")],
        21_001..=21_003 | 21_005 | 21_006 => {
            &[("caller", "127.0.0.1:1"), ("from", "0"), ("to", "9")]
        }
        _ => return None,
    };

    let body = match code {
        code::HEART_BEAT => {
            r#"{"clientID":"c","consumerDataSet":[{"groupName":"G","subscriptionDataSet":[{"topic":"T","subString":"*","subVersion":1}]}]}"#
        }
        code::AUTH_CREATE_USER | code::AUTH_UPDATE_USER => r#"{"username":"u","password":"p"}"#,
        code::AUTH_CREATE_ACL | code::AUTH_UPDATE_ACL => {
            r#"{"subject":"User:u","policies":[{"entries":[{"resource":"Topic:T","actions":["Pub"],"decision":"Allow"}]}]}"#
        }
        code::CHECK_CLIENT_CONFIG => {
            r#"{"clientId":"c","group":"G","subscriptionData":{"expressionType":"SQL92","subString":"a = 1","topic":"T"}}"#
        }
        code::LOCK_BATCH_MQ | code::UNLOCK_BATCH_MQ => {
            r#"{"clientId":"c","consumerGroup":"G","mqSet":[{"brokerName":"b","queueId":0,"topic":"T"}]}"#
        }
        code::LITE_SUBSCRIPTION_CTL => {
            r#"{"subscriptionSet":[{"action":"PARTIAL_ADD","clientId":"c","group":"G","topic":"T","liteTopicSet":["a"]}]}"#
        }
        code::QUERY_ASSIGNMENT => {
            r#"{"clientId":"c","consumerGroup":"G","messageModel":"CLUSTERING","strategyName":"AVG","topic":"T"}"#
        }
        code::SET_MESSAGE_REQUEST_MODE => {
            r#"{"consumerGroup":"G","mode":"POP","popShareQueueNum":0,"topic":"T"}"#
        }
        code::BATCH_ACK_MESSAGE => {
            r#"{"acks":[{"b":"AQ==","c":"G","it":60000,"pt":1,"q":0,"r":"0","rq":0,"so":0,"t":"T"}],"brokerName":"b"}"#
        }
        code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP => r#"{"groupName":"G","retryMaxTimes":3}"#,
        code::DELETE_TOPIC_IN_BROKER_LIST => r#"{"topicList":["Made"]}"#,
        code::DELETE_SUBSCRIPTION_GROUP_LIST => r#"{"groupNameList":["Gone"]}"#,
        code::UPDATE_BROKER_CONFIG => "defaultQueryMaxNum=16",
        code::UPDATE_COLD_DATA_FLOW_CTR_CONFIG => "G=1000",
        _ => "body",
    };
    Some((fields, body))
}

fn values() -> Vec<String> {
    let fixed = [
        "",
        " ",
        "-1",
        "-9223372036854775808",
        "2147483647",
        "9223372036854775807",
        "99999999999999999999",
        "many",
        "\u{1}\u{2}\u{0}",
        "../../x",
    ];
    let long = "x".repeat(40_000);
    fixed.map(str::to_owned).into_iter().chain([long]).collect()
}

/// Returns a list of invalid request bodies. If a request expects a body, the test also sends that
/// request once with each invalid body.
fn bodies() -> Vec<Vec<u8>> {
    vec![
        vec![],
        b"{}".to_vec(),
        b"null".to_vec(),
        b"\xff\xfe\x00".to_vec(),
        b"[".repeat(100_000),
        br#"{"a":"#.repeat(20_000),
        br#"{"clientID":"c","consumerDataSet":[{"groupName":null,"subscriptionDataSet":[null]}],"mqSet":[{"queueId":-1}],"retryQueueNums":2147483647,"groupName":"Huge"}"#.to_vec(),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn far_too_long_properties_are_refused_even_if_the_broker_would_remove_them() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(small_config(directory.path())).await;
    let client = TestClient::of(&broker);

    for (value_bytes, expected_code) in [
        (100, response_code::SUCCESS),
        (70_000, response_code::MESSAGE_ILLEGAL),
    ] {
        let properties = format!("POP_CK\u{1}{}\u{2}", "x".repeat(value_bytes));
        let mut request = RemotingCommand::request(code::SEND_MESSAGE).with_body(b"x".to_vec());
        for (name, value) in SEND.iter().filter(|(name, _)| *name != "properties") {
            request = request.with_ext(*name, *value);
        }
        let response = client
            .call(request.with_ext("properties", &properties))
            .await;
        assert_eq!(response.code, expected_code, "{:?}", response.remark);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_request_with_a_bad_field_gets_a_documented_code() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(small_config(directory.path())).await;
    let client = TestClient::of(&broker);
    let known: BTreeSet<i32> = served().chain(SERVED_DIRECTLY).collect();
    let call = async |code: i32, fields: &[(&str, &str)], body: &[u8], what: &str| {
        let mut request = RemotingCommand::request(code).with_body(body.to_vec());
        for (name, value) in fields {
            request = request.with_ext(*name, *value);
        }
        let response = client.call(harness::always_answered(request)).await;
        let name = code::name(code);
        assert_ne!(
            response_code::name(response.code),
            "UNKNOWN",
            "{name}, {what}: {response:?}"
        );
        assert!(
            response.code == response_code::SUCCESS
                || response.remark.is_some_and(|r| !r.is_empty()),
            "{name}, {what}: refused without a text"
        );
    };

    for code in known {
        let (fields, body) = request(code).unwrap_or_else(|| panic!("{code} has no row here"));
        let body = body.as_bytes();
        call(code, fields, body, "valid").await;
        for at in 0..fields.len() {
            let name = fields[at].0;
            let without: Vec<_> = fields.iter().filter(|(n, _)| *n != name).copied().collect();
            call(code, &without, body, &format!("without {name}")).await;
            for value in values() {
                let mut changed = without.clone();
                changed.push((name, &value));
                let shown: String = value.chars().take(30).collect();
                call(code, &changed, body, &format!("{name}={shown:?}")).await;
            }
        }
        for body in bodies() {
            let shown = String::from_utf8_lossy(&body[..body.len().min(30)]).into_owned();
            call(code, fields, &body, &format!("body {shown:?}")).await;
        }
    }

    // Check that none of the invalid names and numbers has made the broker's tables grow without
    // bound, and that the broker still serves.
    let table = broker.state.metadata.topics.table();
    let queues = table.iter().map(|topic| topic.config.read_queue_nums);
    assert!(queues.map(i64::from).sum::<i64>() < 20_000);
    assert!(broker.state.metadata.groups.names().len() < 200);
    assert!(broker.state.clients.consumers.count() < 10);

    let response = client
        .call(send_request("Still", 0, 4, "", b"serves"))
        .await;
    assert_eq!(response.code, response_code::SUCCESS);
    broker.shutdown().await;
}

#[tokio::test]
async fn no_default_replaces_an_invalid_number_or_a_required_field() {
    let rig = TestBroker::start().await;
    rig.admin.create_topic("T", 1).await;
    rig.admin.create_group("G").await;
    for (code, name, value) in [
        (code::INVOKE_BROKER_TO_RESET_OFFSET, "timestamp", None),
        (code::INVOKE_BROKER_TO_RESET_OFFSET, "timestamp", Some("x")),
        (code::INVOKE_BROKER_TO_RESET_OFFSET, "queueId", Some("x")),
        (code::UPDATE_AND_CREATE_TOPIC, "perm", Some("R")),
        (code::CONSUMER_SEND_MSG_BACK, "delayLevel", Some("x")),
        (code::GET_ALL_TOPIC_CONFIG, "topicSeq", Some("x")),
        (code::QUERY_MESSAGE, "endTimestamp", Some("x")),
        (code::QUERY_MESSAGE, "key", None),
        (code::VIEW_MESSAGE_BY_ID, "offset", None),
    ] {
        let mut fields = vec![
            ("topic", "T"),
            ("group", "G"),
            ("key", "k"),
            ("offset", "0"),
        ];
        fields.retain(|(field, _)| *field != name);
        fields.extend(value.map(|value| (name, value)));
        let response = rig.admin.call(code, &fields).await;
        assert_eq!(response.code, response_code::SYSTEM_ERROR, "{name}");
        let remark = response.remark.unwrap();
        assert!(remark.contains(&format!("<{name}>")), "{remark}");
    }

    rig.stop().await;
}

/// Every served request has a row in [`request`], so a new request with a JSON body is covered.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_json_body_is_decoded_within_the_memory_limit() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(small_config(directory.path())).await;
    let client = TestClient::of(&broker);
    let call = async |code: i32, fields: &[(&str, &str)], body: String| {
        let mut request = RemotingCommand::request(code).with_body(body.into_bytes());
        for (name, value) in fields {
            request = request.with_ext(*name, *value);
        }
        let response = client.call(harness::always_answered(request)).await;
        (response.code, response.remark.unwrap_or_default())
    };

    // The decoder counts at least 1 KiB for each object.
    let padding = "{},".repeat(protocol::json::MAX_REQUEST_MEMORY >> 10);
    let mut refused_count = 0;
    for code in served().chain(SERVED_DIRECTLY) {
        let (fields, body) = request(code).unwrap();
        let Some(members) = body.strip_prefix('{') else {
            continue;
        };

        let padded_body = format!(r#"{{"padding":[{padding}{{}}],{members}"#);
        let padded = call(code, fields, padded_body).await;
        if padded.1.contains("the JSON is too large") {
            refused_count += 1;
            continue;
        }

        // Otherwise, this broker must refuse the request before it reads the body.
        let name = code::name(code);
        assert_ne!(padded.0, response_code::SUCCESS, "{name}");
        assert_eq!(padded, call(code, fields, "{".to_owned()).await, "{name}");
    }
    assert!(refused_count > 10, "{refused_count}");
}

/// Every served request has a row in [`request`], so a new request with a JSON body is covered.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_large_json_body_waits_until_there_is_memory_to_decode_it() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(small_config(directory.path())).await;
    let client = TestClient::of(&broker);
    let pool = &broker.state.node.memory.decoding;
    let padding = "{},".repeat(1_000);

    for code in served().chain(SERVED_DIRECTLY) {
        let (fields, body) = request(code).unwrap();
        let Some(members) = body.strip_prefix('{') else {
            continue;
        };
        let padded_body = format!(r#"{{"padding":[{padding}],{members}"#);
        let request = harness::request(code, fields).with_body(padded_body);

        let others = pool.charge(pool.limit());
        let earlier_waits = pool.waits();
        tokio::join!(client.call(harness::always_answered(request)), async {
            // A second wait shows that the request was kept and tried again.
            eventually(code::name(code), async || pool.waits() > earlier_waits + 1).await;
            drop(others);
        });
    }
    eventually("all is freed", async || pool.used() == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_in_header_fields_have_a_length_limit() {
    let rig = TestBroker::start().await;
    for (code, field, entry) in [
        (code::GET_CONSUME_STATS, "topicList", "T;"),
        (code::QUERY_CORRECTION_OFFSET, "filterGroups", "G,"),
        (code::UPDATE_AND_CREATE_TOPIC, "attributes", "+k=v,"),
        (code::UPDATE_AND_CREATE_TOPIC, "attributes", "a:1:1;"),
        (code::UPDATE_AND_CREATE_ACL_CONFIG, "topicPerms", "T=PUB,"),
        (code::UPDATE_AND_CREATE_ACL_CONFIG, "groupPerms", "G=SUB,"),
        (
            code::UPDATE_AND_CREATE_ACL_CONFIG,
            "whiteRemoteAddress",
            "*,",
        ),
        (
            code::UPDATE_GLOBAL_WHITE_ADDRS_CONFIG,
            "globalWhiteAddrs",
            "*,",
        ),
    ] {
        for count in [MAX_LIST_ENTRIES, MAX_LIST_ENTRIES + 1] {
            let list = entry.repeat(count);
            let response = rig.admin.call(code, &[(field, &list)]).await;
            let remark = response.remark.unwrap_or_default();
            let is_refused = remark.contains("may list at most");
            assert_eq!(is_refused, count > MAX_LIST_ENTRIES, "{field}: {remark}");
        }
    }
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ranges_of_a_checksum_request_are_limited_while_they_are_decoded() {
    const HA_CHECKSUMS: i32 = 21_002;
    let rig = TestBroker::start().await;
    let ask = async |count: usize| {
        let body = serde_json::json!({"ranges": vec![[0, 0]; count]});
        let response = rig.admin.with_body(HA_CHECKSUMS, body.to_string()).await;
        response.remark.unwrap_or_default()
    };

    assert_eq!(ask(64).await, "");
    assert_eq!(ask(65).await, "more than 64 ranges");
    assert!(ask(200).await.contains("the JSON is too large"));
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_ids_and_producer_groups_have_a_length_limit() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(small_config(directory.path())).await;
    let client = TestClient::of(&broker);

    for (id_len, group_len, expected_code) in [
        (1_024, 1_024, response_code::SUCCESS),
        (1_025, 1, response_code::SYSTEM_ERROR),
        (1, 1_025, response_code::SYSTEM_ERROR),
    ] {
        let heartbeat = serde_json::json!({
            "clientID": "c".repeat(id_len),
            "producerDataSet": [{"groupName": "g".repeat(group_len)}],
        });
        let request = RemotingCommand::request(code::HEART_BEAT).json_body(&heartbeat);
        assert_eq!(client.call(request).await.code, expected_code);
    }
}

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::body::{MessageQueue, ResetOffsetBody};
use crate::json::MessageQueueJsonKeyStyle;
use crate::message::{
    BatchMessage, MessageRecord, MessageRecordView, batch_messages, push_batch_message, records,
};
use crate::{ExtFields, RemotingCommand, request_code as code};

fn prod() -> Namespace {
    Namespace::new("prod").unwrap()
}

fn fields(pairs: &[(&str, &str)]) -> ExtFields {
    pairs
        .iter()
        .map(|&(key, value)| (key.into(), value.into()))
        .collect()
}

fn record(topic: &str, properties: &str) -> Vec<u8> {
    let host = ([127, 0, 0, 1], 1).into();
    let record = MessageRecord {
        queue_id: 1,
        flag: 2,
        queue_offset: 3,
        physical_offset: 4,
        sys_flag: 0,
        born_timestamp: 5,
        born_host: host,
        store_timestamp: 6,
        store_host: host,
        reconsume_times: 7,
        prepared_transaction_offset: 0,
        body: b"prod%body",
        topic: topic.as_bytes(),
        properties: properties.as_bytes(),
    };

    let mut out = Vec::new();
    record.encode(&mut out).unwrap();
    out
}

#[test]
fn a_namespace_cannot_form_the_names_of_another_or_of_the_system() {
    assert!(Namespace::new(&"n".repeat(MAX_NAMESPACE_BYTES)).is_ok());
    assert!(Namespace::new("MQ_INST_1-a").is_ok());
    let too_long = "n".repeat(MAX_NAMESPACE_BYTES + 1);
    for name in [
        "", "a%b", "%RETRY", "a+b", "a.b", "a b", "\u{e9}", &too_long,
    ] {
        assert_eq!(Namespace::new(name), Err(NamespaceError::InvalidName));
    }
    let reserved = Err(NamespaceError::Reserved("rmq_sys_"));
    assert_eq!(Namespace::new("rmq_sys_a"), reserved);
}

#[test]
fn topic_names_are_qualified_and_stripped_as_in_upstream() {
    for (topic, qualified) in [
        ("orders", "prod%orders"),
        ("prod%orders", "prod%prod%orders"),
        ("test%orders", "prod%test%orders"),
        ("orders_REPLY_TOPIC", "prod%orders_REPLY_TOPIC"),
        ("%RETRY%a_g", "%RETRY%prod%a_g"),
        ("%RETRY%a_group", "%RETRY%prod%a_group"),
        ("%RETRY%a_g_x_y", "%RETRY%prod%a_g_prod%x_y"),
        ("%RETRY%other+x_y", "%RETRY%prod%other+prod%x_y"),
        ("%DLQ%a_g", "%DLQ%prod%a_g"),
        ("%LMQ%inbox", "%LMQ%prod%inbox"),
        ("%LMQ%$chat$one", "%LMQ%$prod%chat$one"),
        ("TBW102", "TBW102"),
        ("RMQ_SYS_TRACE_TOPIC", "RMQ_SYS_TRACE_TOPIC"),
        ("", ""),
    ] {
        assert_eq!(prod().qualify_topic(topic, Some("a_g")), qualified);
        assert_eq!(prod().strip(qualified), topic);
    }

    for foreign in ["test%orders", "production%orders", "%DLQ%test%g"] {
        assert_eq!(prod().strip(foreign), foreign);
    }
    let candidates: Vec<_> = prod().topic_candidates("%RETRY%g_t").collect();
    assert_eq!(candidates, ["%RETRY%prod%g_t", "%RETRY%prod%g_prod%t"]);
    assert_eq!(prod().topic_candidates("g_t").count(), 1);
}

#[test]
fn the_fields_of_a_request_are_qualified() {
    for (request, key, sent, expected) in [
        (code::SEND_MESSAGE_V2, "a", "p", "prod%p"),
        (code::SEND_MESSAGE_V2, "b", "t", "prod%t"),
        (code::SEND_MESSAGE_V2, "c", "TBW102", "TBW102"),
        (code::SEND_MESSAGE_V2, "n", "broker-a", "broker-a"),
        (
            code::SEND_MESSAGE,
            "properties",
            "PGROUP\u{1}p\u{2}TAGS\u{1}t\u{2}INNER_MULTI_DISPATCH\u{1}%LMQ%a,%LMQ%b",
            "PGROUP\u{1}prod%p\u{2}TAGS\u{1}t\u{2}INNER_MULTI_DISPATCH\u{1}%LMQ%prod%a,%LMQ%prod%b",
        ),
        (
            code::SEND_REPLY_MESSAGE_V2,
            "b",
            "c_REPLY_TOPIC",
            "c_REPLY_TOPIC",
        ),
        (
            code::SEND_REPLY_MESSAGE_V2,
            "b",
            "test%c_REPLY_TOPIC",
            "prod%test%c_REPLY_TOPIC",
        ),
        (code::GET_CONSUME_STATS, "topicList", "a;b", "prod%a;prod%b"),
        (code::UNREGISTER_CLIENT, "producerGroup", "", ""),
    ] {
        let mut all = fields(&[(key, sent), ("ns", "prod"), ("nsd", "true")]);
        assert_eq!(prod().qualify_request(request, &mut all, b"x"), Ok(None));
        assert_eq!(all, fields(&[(key, expected)]));
    }
}

#[test]
fn the_body_of_a_request_is_qualified() {
    let qualify = |request, body: &[u8]| prod().qualify_request(request, &mut fields(&[]), body);
    let heartbeat = |group: &str, topic: &str, retry: &str| {
        let subscriptions = json!([{"topic": topic, "subString": "t"}, {"topic": retry}]);
        json!({
            "clientID": "c",
            "consumerDataSet": [{"groupName": group, "subscriptionDataSet": subscriptions}],
            "producerDataSet": [{"groupName": group}],
        })
    };
    for (request, sent, expected) in [
        (
            code::HEART_BEAT,
            heartbeat("g", "t", "%RETRY%g_t"),
            heartbeat("prod%g", "prod%t", "%RETRY%prod%g_prod%t"),
        ),
        (
            code::BATCH_ACK_MESSAGE,
            json!({"acks": [{"c": "g", "t": "t", "b": "AQ=="}]}),
            json!({"acks": [{"c": "prod%g", "t": "prod%t", "b": "AQ=="}]}),
        ),
        (
            code::DELETE_TOPIC_IN_BROKER_LIST,
            json!({"topicList": ["a", "b"]}),
            json!({"topicList": ["prod%a", "prod%b"]}),
        ),
    ] {
        let body = qualify(request, sent.to_string().as_bytes()).unwrap();
        let body: Value = serde_json::from_slice(&body.unwrap()).unwrap();
        assert_eq!(body, expected);
    }
    let message = |properties| BatchMessage {
        flag: 1,
        body: b"x",
        properties,
    };
    let mut batch = Vec::new();
    push_batch_message(&mut batch, &message(b"INNER_MULTI_DISPATCH\x01%LMQ%a")).unwrap();
    let batch = qualify(code::SEND_BATCH_MESSAGE, &batch).unwrap().unwrap();
    let all: Vec<_> = batch_messages(&batch).map(Result::unwrap).collect();
    assert_eq!(all, [message(b"INNER_MULTI_DISPATCH\x01%LMQ%prod%a")]);

    let malformed = qualify(code::LOCK_BATCH_MQ, b"{");
    assert!(matches!(malformed, Err(NamespaceError::Body(_))));
    let many = json!({"topicList": vec!["t"; MAX_NAMES_PER_REQUEST + 1]}).to_string();
    let refused = qualify(code::DELETE_TOPIC_IN_BROKER_LIST, many.as_bytes());
    assert_eq!(refused, Err(NamespaceError::TooManyNames));
}

#[test]
fn the_namespace_is_stripped_only_from_the_names_in_a_record() {
    let stored = [
        record("%RETRY%prod%g", "RETRY_TOPIC\u{1}prod%t\u{2}K\u{1}prod%t"),
        record("prod%t", "PGROUP\u{1}prod%p\u{2}"),
    ];
    let expected = [
        record("%RETRY%g", "RETRY_TOPIC\u{1}t\u{2}K\u{1}prod%t"),
        record("t", "PGROUP\u{1}p\u{2}"),
    ];
    assert_eq!(prod().strip_records(&stored.concat()), expected.concat());

    let long = "g".repeat(120);
    let stripped = prod().strip_records(&record(&format!("%DLQ%prod%{long}"), ""));
    let parsed = MessageRecordView::parse(&stripped).unwrap();
    assert_eq!(parsed.topic_str(), format!("%DLQ%{long}"));
}

#[test]
fn a_message_of_another_namespace_is_not_found_by_its_id() {
    for (topic, properties, is_found) in [
        ("prod%t", "", true),
        ("test%t", "", false),
        ("t", "", false),
        ("SCHEDULE_TOPIC_XXXX", "REAL_TOPIC\u{1}prod%t", true),
        ("SCHEDULE_TOPIC_XXXX", "REAL_TOPIC\u{1}test%t", false),
    ] {
        let found = RemotingCommand::response(0).with_body(record(topic, properties));
        let response = prod().strip_response(code::VIEW_MESSAGE_BY_ID, found);
        assert_eq!(response.is_success(), is_found, "{topic}");
        assert_eq!(response.body.is_empty(), !is_found, "{topic}");
    }
}

#[test]
fn message_queue_keys_keep_their_json_style() {
    for style in [
        MessageQueueJsonKeyStyle::Raw,
        MessageQueueJsonKeyStyle::Escaped,
    ] {
        let reset = |topic: &str| {
            let offset_table = [(MessageQueue::new(topic, "b", 0), 5)]
                .into_iter()
                .collect();
            let body = crate::json::to_vec(&ResetOffsetBody { offset_table }, style);
            let mut request = RemotingCommand::default().with_ext("topic", topic);
            request.code = code::RESET_CONSUMER_CLIENT_OFFSET;
            request.with_body(body)
        };
        let mut request = reset("prod%t");
        prod().strip_request(&mut request);
        assert_eq!(request, reset("t"));
    }
}

proptest! {
    #[test]
    fn two_namespaces_never_share_a_name(
        topics in prop::array::uniform2("(%RETRY%|%DLQ%|%LMQ%|[ab%_+$]){1,6}"),
        group in "[ab_]{1,2}",
    ) {
        let [one, other] = ["a", "a_a"].map(|name| Namespace::new(name).unwrap());
        let qualified = one.qualify_topic(&topics[0], Some(&group));
        prop_assert_ne!(qualified, other.qualify_topic(&topics[1], Some(&group)));
    }

    #[test]
    fn stripped_records_stay_readable(
        topic in "(%RETRY%|prod%|[a_+\u{e9}]){0,30}",
        properties in "(PGROUP|RETRY_TOPIC|prod%|[\u{1}\u{2},\u{e9}]){0,12}",
    ) {
        let stripped = prod().strip_records(&record(&topic, &properties).repeat(2));
        prop_assert_eq!(records(&stripped).flatten().filter(MessageRecordView::crc_ok).count(), 2);
    }
}

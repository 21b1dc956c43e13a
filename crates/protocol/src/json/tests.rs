use std::collections::BTreeMap;

use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::body::*;

#[test]
fn integer_and_object_keys_are_read() {
    let route: TopicRouteData = from_slice(br#"{"brokerDatas":[{"brokerAddrs":{0:"a:1",1:"b:2"},"brokerName":"b","cluster":"c"}],"orderTopicConf":null}"#).unwrap();
    assert_eq!(route.broker_datas[0].broker_addrs[&1], "b:2");
    assert_eq!(route.order_topic_conf, None);

    let raw = br#"{"offsetTable":{{"brokerName":"b","queueId":1,"topic":"T"}:5,{"topic":"T","queueId":0,"brokerName":"b"}:-1}}"#;
    let body: ResetOffsetBody = from_slice(raw).unwrap();
    assert_eq!(body.offset_table[&MessageQueue::new("T", "b", 1)], 5);
    assert_eq!(body.offset_table[&MessageQueue::new("T", "b", 0)], -1);

    let escaped = to_vec(&body, MessageQueueJsonKeyStyle::Escaped);
    assert_eq!(from_slice::<ResetOffsetBody>(&escaped).unwrap(), body);
    assert!(serde_json::from_slice::<Value>(&escaped).is_ok());
    let raw = to_vec(&body, MessageQueueJsonKeyStyle::Raw);
    assert_eq!(
        String::from_utf8(raw).unwrap(),
        r#"{"offsetTable":{{"brokerName":"b","queueId":0,"topic":"T"}:-1,{"brokerName":"b","queueId":1,"topic":"T"}:5}}"#
    );
}

#[test]
fn only_keys_that_hold_an_object_lose_their_quotes() {
    let body = json!({r#"{"a":"\"\\"}"#: r#"{"b":1}"#, "{c": "\\", r#"{"d":1}x"#: ["{}"]});
    assert_eq!(
        String::from_utf8(to_vec(&body, MessageQueueJsonKeyStyle::Raw)).unwrap(),
        r#"{{"a":"\"\\"}:"{\"b\":1}","{\"d\":1}x":["{}"],"{c":"\\"}"#
    );
}

#[test]
fn integer_keys_are_written_quoted_and_compact() {
    let data = BrokerData {
        broker_addrs: BTreeMap::from([(0, "a:1".to_owned())]),
        broker_name: "b".to_owned(),
        cluster: "c".to_owned(),
        ..BrokerData::default()
    };
    for style in [
        MessageQueueJsonKeyStyle::Raw,
        MessageQueueJsonKeyStyle::Escaped,
    ] {
        let text = String::from_utf8(to_vec(&data, style)).unwrap();
        assert!(text.contains(r#""brokerAddrs":{"0":"a:1"}"#), "{text}");
        assert!(!text.contains(' '), "{text}");
    }
}

#[test]
fn the_json_key_style_depends_on_the_client_language() {
    assert_eq!(
        MessageQueueJsonKeyStyle::for_language(LanguageCode::Java),
        MessageQueueJsonKeyStyle::Raw
    );
    assert_eq!(
        MessageQueueJsonKeyStyle::for_language(LanguageCode::Go),
        MessageQueueJsonKeyStyle::Raw
    );
    assert_eq!(
        MessageQueueJsonKeyStyle::for_language(LanguageCode::Cpp),
        MessageQueueJsonKeyStyle::Escaped
    );
}

#[test]
fn references_are_resolved() {
    let value =
        parse(br#"{"a":[{"x":1}],"b":{"$ref":"$.a[0]"},"c":{"$ref":"$.nowhere"}}"#).unwrap();
    assert_eq!(value["b"], serde_json::json!({"x": 1}));
    assert_eq!(value["c"], serde_json::json!({"$ref": "$.nowhere"}));
}

#[test]
fn references_refer_to_the_document_as_it_was_written() {
    let text = br#"{"a":{"$ref":"$.none"},"b":[{"$ref":"$.d"},{"$ref":"$.b[0]"}],"d":1}"#;
    let expected = json!({"a": {"$ref": "$.none"}, "b": [1, {"$ref": "$.d"}], "d": 1});
    assert_eq!(parse(text).unwrap(), expected);
}

#[test]
fn references_may_grow_a_document_only_by_a_fixed_factor() {
    let with_references = |count: usize| {
        let references = r#"{"$ref":"$.a"},"#.repeat(count);
        let text = format!(r#"{{"a":"{}","b":[{references}]}}"#, "x".repeat(50_000));
        parse(text.as_bytes())
    };
    assert!(with_references(16).is_ok());
    assert!(matches!(
        with_references(40),
        Err(JsonError::TooLarge { .. })
    ));
}

#[test]
fn a_request_may_list_ten_thousand_topics_or_subscriptions() {
    fn assert_fits<T: Serialize + DeserializeOwned>(entry: T) {
        let text = to_string(&vec![&entry; 10_000]);
        assert_eq!(
            from_request::<Vec<T>>(text.as_bytes()).unwrap().len(),
            10_000
        );
    }

    let name = "n".repeat(64);
    assert_fits(TopicConfig {
        topic_name: name.clone(),
        ..Default::default()
    });
    assert_fits(SubscriptionData {
        topic: name,
        ..Default::default()
    });
}

#[test]
fn a_request_may_list_a_hundred_thousand_lite_topics() {
    let text = to_string(&vec!["n".repeat(64); 100_000]);
    assert!(from_request::<Vec<String>>(text.as_bytes()).is_ok());
}

#[test]
fn only_the_body_of_a_request_has_a_memory_limit() {
    let body = vec![json!({}); MAX_REQUEST_MEMORY / memory::OBJECT_BYTES];
    let request = crate::RemotingCommand::request(0).json_body(&body);
    let response = crate::RemotingCommand::response(0).json_body(&body);

    assert!(matches!(
        request.json::<Value>(),
        Err(JsonError::TooLarge { .. })
    ));
    assert!(response.json::<Value>().is_ok());
}

const SMALL_LIMIT: usize = 64 << 10;

#[test]
fn an_empty_string_or_array_in_a_list_costs_as_much_as_the_struct_that_it_becomes() {
    check_memory_of_repeating(b"''", 257);
    check_memory_of_repeating(b"[]", 257);
}

#[test]
fn the_prediction_covers_a_list_that_is_converted_to_text() {
    let entry = format!("'{}'", "a".repeat(146));
    for count in [33, 65, 129] {
        check_memory_of_repeating(entry.as_bytes(), count);
    }
}

/// Repeats `entry` in each kind of list, map and text that the bodies of requests have.
fn check_memory_of_repeating(entry: &[u8], count: usize) {
    let entries = [entry, b","].concat().repeat(count);
    let at = |path: &str| {
        let depth = path.matches('{').count();
        let end = "}".repeat(depth);
        [path.as_bytes(), b":[", &entries, b"]", end.as_bytes()].concat()
    };

    for path in [
        "{clientID",
        "{producerDataSet",
        "{consumerDataSet",
        "{consumerDataSet:{subscriptionDataSet",
        "{consumerDataSet:{subscriptionDataSet:{tagsSet",
    ] {
        check_memory::<HeartbeatData>(&at(path));
    }
    check_memory::<SubscriptionGroupList>(&at("{groupConfigList"));
    check_memory::<SubscriptionGroupConfig>(&at("{groupRetryPolicy"));
    check_memory::<CreateTopicListRequestBody>(&at("{topicConfigList"));
    check_memory::<LockBatchRequestBody>(&at("{mqSet"));
    check_memory::<AclInfo>(&at("{policies:{entries"));
    check_memory::<TopicRouteData>(&at("{brokerDatas"));
}

/// Checks that decoding takes at most the memory that [`decoding_bytes`] predicts, and that
/// decoding with a small limit never takes much more than that limit.
fn check_memory<T: DeserializeOwned>(text: &[u8]) {
    let peak_within = |max_bytes| {
        let decode = || drop(from_slice_within::<T>(text, max_bytes));
        usize::try_from(allocation_counter::measure(decode).bytes_max).unwrap()
    };
    let start = String::from_utf8_lossy(&text[..text.len().min(200)]);

    let peak_bytes = peak_within(MAX_REQUEST_MEMORY);
    let predicted_bytes = decoding_bytes(text);
    assert!(
        peak_bytes <= predicted_bytes,
        "{peak_bytes} > {predicted_bytes}: {start}"
    );

    let limited_bytes = peak_within(SMALL_LIMIT);
    assert!(
        limited_bytes <= memory::peak_of(SMALL_LIMIT),
        "{limited_bytes}: {start}"
    );
}

#[test]
fn predicting_the_memory_builds_no_values() {
    let entry = format!(r#"{{"{0}":["{0}",1]}},"#, "x".repeat(2_000));
    let text = format!("[{}]", entry.repeat(100));

    let mut predicted_bytes = 0;
    let allocations =
        allocation_counter::measure(|| predicted_bytes = decoding_bytes(text.as_bytes()));
    assert!(allocations.bytes_max < 100, "{allocations:?}");
    assert!((text.len()..6 * text.len()).contains(&predicted_bytes));
}

#[test]
fn an_error_quotes_only_the_start_of_a_key() {
    let key = "x".repeat(10_000);
    let text = format!(r#"{{"{key}":"y"}}"#);
    for error in [
        from_request::<BTreeMap<i32, String>>(text.as_bytes()).unwrap_err(),
        from_request::<BTreeMap<String, i32>>(text.as_bytes()).unwrap_err(),
    ] {
        assert!(error.to_string().len() < 400, "{error}");
    }
}

/// Generates the text of a value from every kind of token that the parser knows.
fn any_dialect_value() -> impl Strategy<Value = Vec<u8>> {
    let literals = [
        "0",
        "true",
        "null",
        "''",
        "'null'",
        "{'$ref':'$'}",
        "{'$ref':'$.clientID[0]'}",
    ];
    let literal = prop::sample::select(literals.to_vec()).prop_map(|text| text.as_bytes().to_vec());
    let text_byte = prop::sample::select(vec![b'a', b'"', 0x01, 0xff]);
    let text = (text_byte, 0..300usize)
        .prop_map(|(byte, len)| [b"'", &vec![byte; len][..], b"'"].concat());

    prop_oneof![literal, text].prop_recursive(3, 12, 3, |inner| {
        let keys = ["k", "{a:1}", "tagsSet", "subscriptionDataSet", "subString"];
        let member = (prop::sample::select(keys.to_vec()), inner.clone())
            .prop_map(|(key, value)| [key.as_bytes(), b":", &value].concat());
        let enclose = |open: u8, close: u8| {
            move |parts: Vec<Vec<u8>>| [&[open], &parts.join(&b',')[..], &[close]].concat()
        };
        prop_oneof![
            prop::collection::vec(inner, 0..3).prop_map(enclose(b'[', b']')),
            prop::collection::vec(member, 0..3).prop_map(enclose(b'{', b'}')),
        ]
    })
}

proptest! {
    #[test]
    fn decoding_takes_at_most_the_predicted_memory(entry in any_dialect_value(), doublings in 0..8u32) {
        check_memory_of_repeating(&entry, (1 << doublings) + 1);
    }
}

#[test]
fn nulls_unknown_fields_and_unknown_names_are_tolerated() {
    let heartbeat: HeartbeatData = from_slice(
        br#"{"clientID":"c","consumerDataSet":[{"consumeType":"CONSUME_SIDEWAYS","groupName":"g","messageModel":null,"subscriptionDataSet":[{"topic":"T","subString":"*","tagsSet":null,"surprise":{"a":[1]}}]}],"producerDataSet":null}"#,
    )
    .unwrap();
    let consumer = &heartbeat.consumer_data_set[0];
    assert_eq!(consumer.consume_type, ConsumeType::Unknown);
    assert_eq!(consumer.message_model, MessageModel::Clustering);
    assert_eq!(consumer.subscription_data_set[0].topic, "T");
}

#[test]
fn depth_is_bounded() {
    let deep = |depth: usize| "[".repeat(depth) + &"]".repeat(depth);
    assert!(parse(deep(60).as_bytes()).is_ok());
    assert!(parse(deep(100_000).as_bytes()).is_err());
    assert!(parse(br#"{{{"a":1}:2}:3}"#).is_err());
    assert!(parse(br#"{{"a":1}:{{"a":2}:3}}"#).is_ok());
    let keys = "{".repeat(100_000);
    assert!(parse(keys.as_bytes()).is_err());
}

#[test]
fn malformed_text_is_an_error() {
    for text in [
        "",
        "{",
        "{\"a\"}",
        "{\"a\":}",
        "{\"a\":1",
        "[1 2]",
        "{\"a\":1 \"b\":2}",
        "{\"a\":1 /* never closed",
        "/",
        "{:1}",
        "tru",
        "{\"a\":1}}",
        "'a",
        "--1",
    ] {
        assert!(parse(text.as_bytes()).is_err(), "{text}");
    }
}

/// Parses `text` and writes the result as plain JSON.
fn told<T: DeserializeOwned + Serialize>(text: &str) -> Result<Value, String> {
    let body: T = from_slice(text.as_bytes()).map_err(|error| error.to_string())?;
    Ok(serde_json::to_value(body).unwrap())
}

/// Checks the result of parsing `text`. `wanted` lists only the JSON members that do not have their
/// default value. The default values are those that result from parsing an empty body.
#[track_caller]
fn reads<T: DeserializeOwned + Serialize>(text: &str, wanted: Value) {
    let mut whole = told::<T>("{}").unwrap();
    for (name, value) in wanted.as_object().unwrap() {
        whole[name] = value.clone();
    }
    assert_eq!(told::<T>(text).as_ref(), Ok(&whole), "{text}");
}

// The expected values are what fastjson 1.2.69 and 1.2.83 produce with the classes of RocketMQ
// 4.9.7 and 5.3.3. Where our parser accepts a text that fastjson refuses, a comment says so.

#[test]
fn enums_are_read_by_name_and_by_ordinal() {
    for (text, wanted) in [
        (
            r#"{"consumeType":0,"messageModel":0,"consumeFromWhere":0}"#,
            [
                "CONSUME_ACTIVELY",
                "BROADCASTING",
                "CONSUME_FROM_LAST_OFFSET",
            ],
        ),
        (
            r#"{"consumeType":1,"messageModel":1,"consumeFromWhere":4}"#,
            [
                "CONSUME_PASSIVELY",
                "CLUSTERING",
                "CONSUME_FROM_FIRST_OFFSET",
            ],
        ),
        (
            r#"{"consumeType":2,"messageModel":"Broadcasting","consumeFromWhere":5}"#,
            ["CONSUME_POP", "BROADCASTING", "CONSUME_FROM_TIMESTAMP"],
        ),
        (
            r#"{"consumeType":"consume_actively","messageModel":"","consumeFromWhere":null}"#,
            ["CONSUME_ACTIVELY", "CLUSTERING", "CONSUME_FROM_LAST_OFFSET"],
        ),
        // fastjson either refuses these values, or reads them as null.
        (
            r#"{"consumeType":"2","messageModel":9,"consumeFromWhere":"SOMEWHERE"}"#,
            ["CONSUME_POP", "UNKNOWN", "UNKNOWN"],
        ),
    ] {
        let [kind, model, from] = wanted;
        reads::<ConsumerData>(
            text,
            json!({"consumeType": kind, "messageModel": model, "consumeFromWhere": from}),
        );
    }

    reads::<TopicConfig>(
        r#"{"topicFilterType":1}"#,
        json!({"topicFilterType": "MULTI_TAG"}),
    );
    reads::<Connection>(r#"{"language":1}"#, json!({"language": "CPP"}));
    reads::<Connection>(r#"{"language":"cpp"}"#, json!({"language": "CPP"}));
}

#[test]
fn numbers_are_read_from_text_and_booleans() {
    for (text, wanted) in [
        (r#""1797537553252""#, 1_797_537_553_252_i64),
        (r#""-17""#, -17),
        (r#""+17""#, 17),
        ("+17", 17),
        ("17L", 17),
        ("17.9", 17),
        ("1.7E3", 1700),
        (r#""1,797""#, 1797),
        (r#""17.0""#, 17),
        (r#"" 17 ""#, 17),
        ("true", 1),
        ("false", 0),
        (r#""""#, 0),
        (r#""null""#, 0),
        ("undefined", 0),
        ("NaN", 0),
    ] {
        reads::<SubscriptionData>(
            &format!(r#"{{"subVersion":{text}}}"#),
            json!({"subVersion": wanted}),
        );
    }

    reads::<ConsumeStatus>(
        r#"{"pullRT":"1.5","pullTPS":2,"consumeRT":""}"#,
        json!({"pullRT": 1.5, "pullTPS": 2.0}),
    );
    for text in [r#""abc""#, r#""0x11""#, "{}", "[17]", "1e300"] {
        assert!(
            told::<SubscriptionData>(&format!(r#"{{"subVersion":{text}}}"#)).is_err(),
            "{text}"
        );
    }

    assert!(told::<TopicConfig>(r#"{"perm":4294967297}"#).is_err());
}

#[test]
fn booleans_are_read_from_text_and_numbers() {
    for yes in [
        "true",
        "1",
        "1.0",
        r#""true""#,
        r#""TRUE""#,
        r#""1""#,
        r#""Y""#,
        r#""t""#,
    ] {
        reads::<TopicConfig>(&format!(r#"{{"order":{yes}}}"#), json!({"order": true}));
    }

    for no in [
        "false",
        "0",
        "2",
        r#""False""#,
        r#""0""#,
        r#""N""#,
        r#""f""#,
    ] {
        reads::<SubscriptionGroupConfig>(
            &format!(r#"{{"consumeEnable":{no}}}"#),
            json!({"consumeEnable": false}),
        );
    }

    assert!(told::<TopicConfig>(r#"{"order":"perhaps"}"#).is_err());
}

#[test]
fn strings_are_read_from_any_json_value() {
    for (text, wanted) in [
        ("5", "5"),
        ("true", "true"),
        (r#"{"b":1,"a":[2]}"#, r#"{"a":[2],"b":1}"#),
        (r#"'it"s'"#, "it\"s"),
        (r#""null""#, "null"),
        (r#""\0\1\v""#, "\0\u{1}\u{b}"),
    ] {
        reads::<ConsumerData>(
            &format!(r#"{{"groupName":{text}}}"#),
            json!({"groupName": wanted}),
        );
    }
    reads::<TopicConfig>(
        r#"{"attributes":{"a":1,"b":true,"c":null,"d":{"x":1}}}"#,
        json!({"attributes": {"a": "1", "b": "true", "d": r#"{"x":1}"#}}),
    );
}

#[test]
fn a_value_that_is_missing_leaves_the_default() {
    for text in ["null", r#""""#, r#""null""#, "undefined"] {
        reads::<TopicConfig>(
            &format!(r#"{{"perm":{text},"readQueueNums":{text},"topicFilterType":{text}}}"#),
            json!({}),
        );
        reads::<SubscriptionGroupConfig>(&format!(r#"{{"consumeEnable":{text}}}"#), json!({}));
        reads::<TopicRouteData>(&format!(r#"{{"brokerDatas":{text}}}"#), json!({}));
        reads::<ConsumerOffsetSerializeWrapper>(&format!(r#"{{"dataVersion":{text}}}"#), json!({}));
    }
    reads::<ConsumerOffsetSerializeWrapper>(r#"{"dataVersion":[]}"#, json!({}));
}

#[test]
fn a_document_without_a_value_is_an_error() {
    for text in [r#""""#, "null", "[]", "5", "[{}]"] {
        assert!(told::<TopicConfigSerializeWrapper>(text).is_err(), "{text}");
    }
}

#[test]
fn lists_are_read_from_single_values_and_without_nulls() {
    let queue = json!({"brokerName": "b", "queueId": 1, "topic": "T"});
    reads::<LockBatchRequestBody>(
        r#"{"mqSet":{"brokerName":"b","queueId":"1","topic":"T"}}"#,
        json!({"mqSet": [queue]}),
    );

    // The Go client sends the hashes of tags as text.
    reads::<SubscriptionData>(
        r#"{"codeSet":["2112",-7,null]}"#,
        json!({"codeSet": [-7, 2112]}),
    );
    reads::<SubscriptionData>(
        r#"{"tagsSet":[1,true,null,"b"]}"#,
        json!({"tagsSet": ["1", "b", "true"]}),
    );

    // fastjson refuses this text, but our parser accepts it.
    reads::<SubscriptionData>(
        r#"{"tagsSet":"a","codeSet":7}"#,
        json!({"tagsSet": ["a"], "codeSet": [7]}),
    );
}

/// The C++ client uses JSON objects as map keys, and spreads each of these objects over several
/// lines.
#[test]
fn the_running_info_of_a_cpp_consumer_is_read() {
    let text = br#"{"mqTable":{{
   "brokerName" : "b",
   "queueId" : 0,
   "topic" : "T"
}:{
   "cachedMsgCount" : 0,
   "cachedMsgMaxOffset" : "1",
   "commitOffset" : "2",
   "droped" : false
}
,{
   "brokerName" : "b",
   "queueId" : 1,
   "topic" : "T"
}:{
   "commitOffset" : "3"
}
},"jstack":"","properties":{"PROP_THREADPOOL_CORE_SIZE":"2"},"subscriptionSet":[{"subString":"*","subVersion":"1797560940910","topic":"T"}]}
"#;
    let info: ConsumerRunningInfo = from_slice(text).unwrap();
    let offsets: Vec<_> = info
        .mq_table
        .iter()
        .map(|(queue, state)| (queue.queue_id, state.commit_offset))
        .collect();
    assert_eq!(offsets, [(0, 2), (1, 3)]);
    assert_eq!(info.subscription_set[0].sub_version, 1_797_560_940_910);
}

#[test]
fn names_of_fields_are_matched_as_fastjson_matches_them() {
    for name in [
        "groupName",
        "GROUPNAME",
        "group_name",
        "group-name",
        "Group_Name",
    ] {
        reads::<ConsumerData>(
            &format!(r#"{{"{name}":"g","other":1}}"#),
            json!({"groupName": "g"}),
        );
    }
    reads::<ConsumerData>(r#"{"isUnitMode":true}"#, json!({"unitMode": true}));
    reads::<HeartbeatData>(
        r#"{"clientId":"similar","clientID":"exact","CLIENTID":"similar"}"#,
        json!({"clientID": "exact"}),
    );
}

#[test]
fn surplus_commas_comments_and_other_quotes_are_skipped() {
    for text in [
        r#"{"topic":"T","tagsSet":["a","b",],}"#,
        r#"{,"topic":"T",,"tagsSet":[,"a",,"b"]}"#,
        r#"/* a */ {"topic":/**/"T", // b
            "tagsSet":["a",/* ] */"b"]} // c"#,
        r#"{'topic':'T',tagsSet:["a",'b']}"#,
        "\u{feff}{\"topic\":\"T\",\"tagsSet\":[\"a\",\"b\"]}",
    ] {
        reads::<SubscriptionData>(text, json!({"topic": "T", "tagsSet": ["a", "b"]}));
    }
}

#[test]
fn an_error_names_the_field_and_its_value() {
    let error = told::<HeartbeatData>(
        r#"{"consumerDataSet":[{"subscriptionDataSet":[{"subVersion":"soon"}]}]}"#,
    );
    assert_eq!(
        error.unwrap_err(),
        r#"unexpected JSON: consumerDataSet: subscriptionDataSet: subVersion: "soon" is not a whole number"#
    );
    let error = told::<BrokerData>(r#"{"brokerAddrs":{"x":"a"}}"#).unwrap_err();
    assert_eq!(
        error,
        r#"unexpected JSON: brokerAddrs: the key "x" is not a whole number"#
    );
}

/// An object with a random selection of these members.
fn object(members: Vec<(&'static str, BoxedStrategy<Value>)>) -> BoxedStrategy<Value> {
    members
        .into_iter()
        .map(|(name, value)| {
            proptest::option::of(value.prop_map(move |value| (name.to_owned(), value)))
        })
        .collect::<Vec<_>>()
        .prop_map(|members| Value::Object(members.into_iter().flatten().collect()))
        .boxed()
}

fn list(item: BoxedStrategy<Value>) -> BoxedStrategy<Value> {
    proptest::collection::vec(item, 0..3)
        .prop_map(Value::from)
        .boxed()
}

fn texts() -> BoxedStrategy<Value> {
    prop_oneof![
        any::<String>(),
        Just("null".to_owned()),
        Just(String::new())
    ]
    .prop_map(Value::from)
    .boxed()
}

fn any_heartbeat() -> BoxedStrategy<Value> {
    let flag = || any::<bool>().prop_map(Value::from).boxed();
    let subscription = object(vec![
        ("topic", texts()),
        ("subString", texts()),
        ("subVersion", any::<i64>().prop_map(Value::from).boxed()),
        ("codeSet", list(any::<i32>().prop_map(Value::from).boxed())),
        ("tagsSet", list(texts())),
        ("classFilterMode", flag()),
    ]);

    let consumer = object(vec![
        ("groupName", texts()),
        (
            "consumeType",
            prop_oneof![Just("CONSUME_ACTIVELY"), Just("CONSUME_POP"), Just("?")]
                .prop_map(Value::from)
                .boxed(),
        ),
        ("messageModel", Just(Value::from("BROADCASTING")).boxed()),
        ("unitMode", flag()),
        ("subscriptionDataSet", list(subscription)),
    ]);

    object(vec![
        ("clientID", texts()),
        (
            "heartbeatFingerprint",
            any::<i32>().prop_map(Value::from).boxed(),
        ),
        ("consumerDataSet", list(consumer)),
        (
            "producerDataSet",
            list(object(vec![("groupName", texts())])),
        ),
        ("surprise", any_json().boxed()),
    ])
}

fn any_json() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        (-1e15..1e15f64).prop_map(Value::from),
        any::<String>().prop_map(Value::from),
    ];
    leaf.prop_recursive(4, 64, 8, |inner| {
        prop_oneof![
            proptest::collection::vec(inner.clone(), 0..8).prop_map(Value::from),
            proptest::collection::hash_map("[a-z{\"\\\\ ]{0,8}", inner, 0..8)
                .prop_map(|members| Value::Object(members.into_iter().collect())),
        ]
    })
}

proptest! {
    #[test]
    fn strict_json_is_parsed_unchanged(value in any_json(), pretty in any::<bool>()) {
        let text = if pretty { serde_json::to_vec_pretty(&value) } else { serde_json::to_vec(&value) }.unwrap();
        prop_assert_eq!(parse(&text).unwrap(), value);
    }

    #[test]
    fn valid_json_is_parsed_the_same_as_by_serde_json(heartbeat in any_heartbeat(), value in any_json()) {
        let strict: HeartbeatData = serde_json::from_value(heartbeat.clone()).unwrap();
        prop_assert_eq!(from_slice::<HeartbeatData>(heartbeat.to_string().as_bytes()).unwrap(), strict);
        prop_assert_eq!(from_slice::<Value>(value.to_string().as_bytes()).unwrap(), value);
    }
}

#[test]
fn a_compressed_registration_is_read() {
    use std::io::Write;
    let mut plain = Vec::new();
    let mut part = |text: &str| {
        plain.extend_from_slice(&(text.len() as i32).to_be_bytes());
        plain.extend_from_slice(text.as_bytes());
    };
    part(r#"{"counter":3,"timestamp":9}"#);
    plain.extend_from_slice(&2i32.to_be_bytes());
    let mut part = |text: &str| {
        plain.extend_from_slice(&(text.len() as i32).to_be_bytes());
        plain.extend_from_slice(text.as_bytes());
    };
    part("T 4 8 6 SINGLE_TAG");
    part(r#"U 1 1 2 MULTI_TAG {"message.type":"FIFO"}"#);
    part("[]");

    let mut encoder = flate2::write::ZlibEncoder::new(Vec::new(), flate2::Compression::new(9));
    encoder.write_all(&plain).unwrap();
    let body = encoder.finish().unwrap();
    let read = RegisterBrokerBody::decode(&body, true, 409).unwrap();
    let wrapper = read.topic_config_serialize_wrapper;
    assert_eq!(
        (wrapper.data_version.counter, wrapper.data_version.timestamp),
        (3, 9)
    );

    let topic = &wrapper.topic_config_table["T"];
    assert_eq!(
        (topic.read_queue_nums, topic.write_queue_nums, topic.perm),
        (4, 8, 6)
    );
    assert_eq!(
        wrapper.topic_config_table["U"].topic_filter_type,
        TopicFilterType::MultiTag
    );
    assert!(RegisterBrokerBody::decode(&body[..10], true, 409).is_err());

    let bare = RegisterBrokerBody::decode(br#"{"dataVersion":{"counter":1}}"#, false, 30).unwrap();
    assert_eq!(bare.topic_config_serialize_wrapper.data_version.counter, 1);
}

#[test]
fn a_compressed_registration_has_a_limit_after_decompression() {
    use std::io::Write as _;
    let mut encoder = flate2::write::ZlibEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(&vec![0; 33 << 20]).unwrap();
    let refused = RegisterBrokerBody::decode(&encoder.finish().unwrap(), true, 409).unwrap_err();
    assert!(
        refused.to_string().contains("after decompression"),
        "{refused}"
    );
}

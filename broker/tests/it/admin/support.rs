use std::collections::BTreeSet;

use protocol::body::{ConsumerData, HeartbeatData, ProducerData, SubscriptionData};
use protocol::json;
use protocol::message::MessageRecordView;
use serde_json::Value;

pub(crate) fn consumer(client_id: &str, group: &str, topics: &[&str]) -> HeartbeatData {
    let subscription = |topic: &&str| SubscriptionData {
        topic: (*topic).to_owned(),
        sub_string: "*".to_owned(),
        expression_type: "TAG".to_owned(),
        sub_version: 1_700_000_000_000,
        ..SubscriptionData::default()
    };
    let data = ConsumerData {
        group_name: group.to_owned(),
        subscription_data_set: topics.iter().map(subscription).collect(),
        ..ConsumerData::default()
    };
    HeartbeatData {
        client_id: client_id.to_owned(),
        consumer_data_set: vec![data],
        ..HeartbeatData::default()
    }
}

pub(crate) fn producer(client_id: &str, group: &str) -> HeartbeatData {
    let data = ProducerData {
        group_name: group.to_owned(),
    };
    HeartbeatData {
        client_id: client_id.to_owned(),
        producer_data_set: vec![data],
        ..HeartbeatData::default()
    }
}

pub(crate) fn property(record: &MessageRecordView<'_>, name: &str) -> Option<String> {
    record
        .property(name)
        .map(|value| String::from_utf8(value.to_vec()).unwrap())
}

/// Checks that the JSON body `ours` has the same shape as the body that was recorded for this
/// request code. At every depth, both must have the same members, with values of the same type. In
/// lists, and in maps with arbitrary keys, only the first entries are compared.
pub(crate) fn assert_recorded_shape(code: i32, recorded: &str, ours: &Value) {
    let recorded = json::parse(recorded.as_bytes()).unwrap();
    compare(&format!("{code}"), &recorded, ours);
}

/// Members whose values are maps with arbitrary keys: topics, groups, queues, client ids.
const OPEN_MAPS: [&str; 9] = [
    "offsetTable",
    "subscriptionTable",
    "consumerTable",
    "messageQueueTable",
    "data",
    "groupTopicMap",
    "messageRequestModeMap",
    "attributes",
    "T@G",
];

fn compare(path: &str, recorded: &Value, ours: &Value) {
    match (recorded, ours) {
        (Value::Object(theirs), Value::Object(own)) => {
            let last = path.rsplit('/').next().unwrap_or_default();
            if OPEN_MAPS.contains(&last) || path.contains("consumerTable/") {
                if let (Some(theirs), Some(own)) = (theirs.values().next(), own.values().next()) {
                    compare(&format!("{path}/*"), theirs, own);
                }
                return;
            }
            let names =
                |map: &serde_json::Map<String, Value>| map.keys().cloned().collect::<BTreeSet<_>>();
            let missing: Vec<_> = names(theirs).difference(&names(own)).cloned().collect();
            assert!(missing.is_empty(), "{path} lacks {missing:?}: {ours}");
            for (name, theirs) in theirs {
                compare(&format!("{path}/{name}"), theirs, &own[name]);
            }
        }
        (Value::Array(theirs), Value::Array(own)) => {
            if let (Some(theirs), Some(own)) = (theirs.first(), own.first()) {
                compare(&format!("{path}/0"), theirs, own);
            }
        }
        _ => assert_eq!(
            std::mem::discriminant(recorded),
            std::mem::discriminant(ours),
            "{path}: recorded {recorded}, ours {ours}"
        ),
    }
}

/// The recorded body for a request code.
macro_rules! recorded {
    ($code:literal) => {
        (
            $code,
            include_str!(concat!("fixtures/", stringify!($code), ".json")),
        )
    };
}
pub(crate) use recorded;

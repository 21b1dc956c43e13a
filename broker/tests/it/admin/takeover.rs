//! Tests that our broker starts on stores that a Java broker has written. The stores are fixtures
//! of the crate `store`, from versions 4.9.7 and 5.3.3, after a clean stop or a kill. Our broker
//! must use the metadata in these stores unchanged, and must deliver overdue delayed messages.

use std::path::PathBuf;
use std::time::Duration;

use harness::{TestBroker, eventually};
use protocol::message::MessageRecordView;
use protocol::{json, request_code as code};
use serde_json::Value;
use tempfile::TempDir;

use super::support::property;

/// The delay level of the overdue message in the fixtures. The message is the only one with this
/// delay level, and became due two hours after it was sent.
const OVERDUE_LEVEL: i32 = 18;
/// How far the broker's clock is set forward, so that the delayed message in the fixtures is always
/// overdue.
const BEYOND_THE_DELAY: Duration = Duration::from_secs(3 * 3600);

/// Unpacks a store of a Java broker. Returns the directory of the unpacked store, and the directory
/// of the fixtures.
pub(super) fn unpack(name: &str) -> (TempDir, PathBuf) {
    let fixtures = PathBuf::from("store/tests/fixtures");
    let directory = tempfile::tempdir().unwrap();
    let compressed = std::fs::read(fixtures.join(format!("{name}.tar.xz"))).unwrap();
    let mut archive = Vec::new();
    lzma_rs::xz_decompress(&mut &compressed[..], &mut archive).unwrap();
    tar::Archive::new(&archive[..]).unpack(&directory).unwrap();
    (directory, fixtures)
}

async fn take_over(name: &str) {
    let (directory, fixtures) = unpack(name);
    let expected = std::fs::read(fixtures.join(format!("{name}.expect.json"))).unwrap();
    let expected: Value = serde_json::from_slice(&expected).unwrap();
    let files = &expected["config"];
    let root = directory.path().join(name);
    let in_place = root.display().to_string();
    let rig = TestBroker::builder()
        .directory(directory)
        .clock_ahead(BEYOND_THE_DELAY)
        .config(|config| {
            config.store_path_root_dir = in_place;
        })
        .start()
        .await;

    let offsets = &files["consumerOffset.json"]["offsetTable"];
    for (key, queues) in offsets.as_object().unwrap() {
        let (topic, group) = key.split_once('@').unwrap();
        for (queue, offset) in queues.as_object().unwrap() {
            let fields = [
                ("consumerGroup", group),
                ("topic", topic),
                ("queueId", queue),
            ];
            let response = rig.admin.ok(code::QUERY_CONSUMER_OFFSET, &fields).await;
            assert_eq!(
                response.ext("offset"),
                Some(offset.to_string().as_str()),
                "{key} {queue}"
            );
        }
    }
    for (request, file, table) in [
        (
            code::GET_ALL_TOPIC_CONFIG,
            "topics.json",
            "topicConfigTable",
        ),
        (
            code::GET_ALL_SUBSCRIPTIONGROUP_CONFIG,
            "subscriptionGroup.json",
            "subscriptionGroupTable",
        ),
    ] {
        let ours = rig.admin.ok_json(request, &[]).await;
        for (name, theirs) in files[file][table].as_object().unwrap() {
            for field in [
                "readQueueNums",
                "retryMaxTimes",
                "retryQueueNums",
                "consumeEnable",
            ] {
                if !theirs[field].is_null() && name.starts_with("store-") {
                    assert_eq!(ours[table][name][field], theirs[field], "{name} {field}");
                }
            }
            assert!(ours[table][name].is_object(), "{name} is gone from {file}");
        }
    }

    eventually("the overdue message", async || {
        rig.broker
            .state
            .schedule
            .progress()
            .contains(&(OVERDUE_LEVEL, 1, 1))
    })
    .await;
    let delayed = expected["messages"].as_array().unwrap();
    let delayed = delayed
        .iter()
        .find(|message| {
            message["topic"] == "SCHEDULE_TOPIC_XXXX" && message["queueId"] == OVERDUE_LEVEL - 1
        })
        .unwrap();
    let queue = delayed["properties"]["REAL_QID"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap();
    let last = rig.broker.state.store.max_offset("store-small", queue) - 1;
    let body = rig
        .admin
        .until_pulled("store-group-all", "store-small", queue, last)
        .await;
    let record = MessageRecordView::parse(&body).unwrap();
    assert_eq!(property(&record, "DELAY").as_deref(), Some("18"));
    assert_eq!(
        property(&record, "UNIQ_KEY").as_deref(),
        delayed["properties"]["UNIQ_KEY"].as_str()
    );

    let directory = rig.stop().await;
    let read = |file: &str| -> Value {
        json::parse(&std::fs::read(root.join("config").join(file)).unwrap()).unwrap()
    };
    assert_eq!(read("consumerOffset.json")["offsetTable"], *offsets);
    assert_eq!(read("delayOffset.json")["offsetTable"]["18"], 1);
    drop(directory);
}

#[tokio::test]
async fn takes_over_metadata_and_delayed_messages_of_4_9_7() {
    take_over("4.9.7-clean").await;
    take_over("4.9.7-killed").await;
}

#[tokio::test]
async fn takes_over_metadata_and_delayed_messages_of_5_3_3() {
    take_over("5.3.3-clean").await;
    take_over("5.3.3-killed").await;
}

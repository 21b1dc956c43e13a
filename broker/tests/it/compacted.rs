//! Tests topics with `cleanup.policy=COMPACTION`. In such a topic, the newest message of each key
//! is kept even after its log file has been deleted.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker::{Broker, BrokerConfig};
use harness::{RecordingClient, TestBroker, eventually, send_request, start_broker};
use protocol::message::records;
use protocol::{request_code as code, response_code};

use crate::admin::support::property;
use crate::ha::support::{SEGMENT, level, master, points_at, same_log, slave};

const TOPIC: &str = "state";

async fn create(admin: &RecordingClient) {
    let fields = [
        ("topic", TOPIC),
        ("readQueueNums", "2"),
        ("writeQueueNums", "2"),
        ("perm", "6"),
        ("attributes", "+cleanup.policy=COMPACTION"),
    ];
    admin.ok(code::UPDATE_AND_CREATE_TOPIC, &fields).await;
}

fn key(key: &str) -> String {
    format!("KEYS\u{1}{key}\u{2}TAGS\u{1}a\u{2}")
}

/// Reads a queue from its start, and returns the latest value of each key.
async fn state(admin: &RecordingClient, broker: &Broker, queue: i32) -> BTreeMap<String, String> {
    let store = &broker.state.store;
    let mut next = store.min_offset(TOPIC, queue);
    let mut state = BTreeMap::new();
    while next < store.max_offset(TOPIC, queue) {
        let response = admin.pull("G", TOPIC, queue, next).await;
        for record in records(&response.body) {
            let record = record.unwrap();
            let body = String::from_utf8(record.body.to_vec()).unwrap();
            state.insert(property(&record, "KEYS").unwrap(), body);
        }
        next = response.ext("nextBeginOffset").unwrap().parse().unwrap();
    }
    state.retain(|_, value| !value.is_empty());
    state
}

/// Lets all files of the log expire, and waits until the files below `position` are deleted.
async fn deleted_below(broker: &Arc<Broker>, position: u64) {
    broker
        .state
        .update_config(|config| config.file_reserved_time = 0);
    let store = &broker.state.store;
    eventually("the files to go", async || {
        store.delete_expired_now();
        store.min_phy_offset() >= position
    })
    .await;
}

async fn fill(admin: &RecordingClient, files: u64) {
    let body = "x".repeat(SEGMENT as usize / 4);
    for _ in 0..files * 4 {
        admin.produce("other", 0, &body, "").await;
    }
}

fn small_files(config: &mut BrokerConfig) {
    config.mapped_file_size_commit_log = SEGMENT;
    config.clean_resource_interval = 10;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_newest_message_of_each_key_outlives_its_file() {
    let rig = TestBroker::start_with(small_files).await;
    create(&rig.admin).await;
    rig.admin.create_group("G").await;
    for properties in ["", "KEYS\u{1}  \u{2}", "TAGS\u{1}a\u{2}"] {
        let response = rig
            .admin
            .send(send_request(TOPIC, 0, 2, properties, b"x"))
            .await;
        let remark = Some("Required message key is missing");
        assert_eq!((response.code, response.remark.as_deref()), (13, remark));
    }
    let mut expected = BTreeMap::new();
    for n in 0..600 {
        let name = format!("order {}", n % 200);
        let value = format!("value {n}");
        rig.admin.produce(TOPIC, 1, &value, &key(&name)).await;
        expected.insert(name, value);
    }
    // A client sends an empty body to delete a key.
    rig.admin.produce(TOPIC, 1, "", &key("order 5")).await;
    expected.remove("order 5");
    // Keys are compacted per queue, so the same key in another queue is independent.
    rig.admin.produce(TOPIC, 0, "other", &key("order 5")).await;
    let end = rig.broker.state.store.appended_offset();
    fill(&rig.admin, 3).await;
    deleted_below(&rig.broker, end).await;
    assert_eq!(state(&rig.admin, &rig.broker, 1).await, expected);
    let other = BTreeMap::from([("order 5".to_owned(), "other".to_owned())]);
    assert_eq!(state(&rig.admin, &rig.broker, 0).await, other);
    let found = rig
        .admin
        .ok(
            code::QUERY_MESSAGE,
            &[
                ("topic", TOPIC),
                ("key", "5"),
                ("maxNum", "8"),
                ("beginTimestamp", "0"),
                ("endTimestamp", "9999999999999"),
            ],
        )
        .await;
    assert_eq!(records(&found.body).count(), 1, "copies are found by key");

    // Repeat the scenario after a restart, with new values for some keys.
    let rig = TestBroker::builder()
        .directory(rig.stop().await)
        .config(small_files)
        .start()
        .await;
    for n in 0..20 {
        let name = format!("order {n}");
        rig.admin.produce(TOPIC, 1, "changed", &key(&name)).await;
        expected.insert(name, "changed".to_owned());
    }
    let end = rig.broker.state.store.appended_offset();
    fill(&rig.admin, 3).await;
    deleted_below(&rig.broker, end).await;
    assert_eq!(state(&rig.admin, &rig.broker, 1).await, expected);
    let queue = rig.broker.state.store.find_queue(TOPIC, 1).unwrap();
    assert!(queue.min_offset() > 600);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slave_keeps_a_file_until_it_has_its_masters_copies() {
    let dir = tempfile::tempdir().unwrap();
    let quick = |config: BrokerConfig| BrokerConfig {
        slave_sync_interval_ms: 20,
        clean_resource_interval: 10,
        ..config
    };
    let first = start_broker(quick(master(dir.path(), "ASYNC_MASTER"))).await;
    let second = start_broker(quick(slave(dir.path(), 1))).await;
    points_at(&second, &first);
    let admin = RecordingClient::of(&first);
    create(&admin).await;
    admin.create_group("G").await;

    let mut expected = BTreeMap::new();
    for n in 0..50 {
        let name = n.to_string();
        let value = format!("value {n}");
        admin.produce(TOPIC, 0, &value, &key(&name)).await;
        expected.insert(name, value);
    }

    let end = first.state.store.appended_offset();
    fill(&admin, 3).await;
    eventually("the slave to have everything", async || {
        level(&first, &second) && second.state.metadata.topics.get(TOPIC).is_some()
    })
    .await;
    second
        .state
        .update_config(|config| config.file_reserved_time = 0);

    // Run retention on the slave. The slave must neither delete log files nor append copies of
    // messages on its own.
    let written = second.state.store.appended_offset();
    for _ in 0..20 {
        second.state.store.delete_expired_now();
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    assert_eq!(second.state.store.min_phy_offset(), 0);
    assert_eq!(second.state.store.appended_offset(), written);

    deleted_below(&first, end).await;
    deleted_below(&second, end).await;

    // Wait until retention has finished. Otherwise retention could delete a file while the logs are
    // compared.
    eventually("both to have the copies, and only one file", async || {
        let mut stores = [&first, &second].into_iter().map(|b| &b.state.store);
        level(&first, &second)
            && stores.all(|s| s.written_offset() <= s.min_phy_offset() + s.segment_size())
    })
    .await;
    same_log(&first, &second);
    assert_eq!(state(&admin, &first, 0).await, expected);

    first.shutdown().await;
    second.shutdown().await;
    let promoted = BrokerConfig {
        broker_role: config::broker::BrokerRole::AsyncMaster,
        broker_id: 0,
        ..slave(dir.path(), 1)
    };
    let promoted = start_broker(promoted).await;
    assert_eq!(
        state(&RecordingClient::of(&promoted), &promoted, 0).await,
        expected
    );
    promoted.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cleanup_policy_of_a_compacted_topic_cannot_be_changed() {
    let rig = TestBroker::start().await;
    create(&rig.admin).await;
    let fields = [
        ("topic", TOPIC),
        ("readQueueNums", "2"),
        ("writeQueueNums", "2"),
        ("perm", "6"),
        ("attributes", "+cleanup.policy=DELETE"),
    ];
    let response = rig.admin.call(code::UPDATE_AND_CREATE_TOPIC, &fields).await;
    assert_ne!(response.code, response_code::SUCCESS);
    assert!(
        rig.broker
            .state
            .metadata
            .topics
            .get(TOPIC)
            .unwrap()
            .is_compacted
    );
    rig.stop().await;
}

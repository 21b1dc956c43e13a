//! Checks that a lite topic is removed on every replica when it expires or its parent topic is
//! deleted. Also checks that storing the consumer offsets of lite topics stays cheap, however many
//! lite topics there are.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use broker::{Broker, BrokerConfig};
use broker_core::metadata::offset::ConsumerOffsetManager;
use harness::{
    AdjustableClock, RecordingClient, TestBroker, apply, eventually, simulated_test, start_broker,
};
use protocol::lite::queue_name;
use protocol::request_code as code;

use crate::ha::support::{SEGMENT, level, points_at, slave};

fn of_group(config: &mut BrokerConfig) {
    config.broker_cluster_name = "test".to_owned();
    config.broker_name = "g".to_owned();
    config.mapped_file_size_commit_log = SEGMENT;
    config.lite_ttl_check_interval = 1;
    config.min_lite_ttl = 0;
}

async fn create_parent(admin: &RecordingClient, topic: &str, minutes: i32) {
    let attributes = format!("+message.type=LITE,+lite.topic.expiration={minutes}");
    let fields = [
        ("topic", topic),
        ("defaultTopic", "TBW102"),
        ("readQueueNums", "1"),
        ("writeQueueNums", "1"),
        ("perm", "6"),
        ("topicFilterType", "SINGLE_TAG"),
        ("order", "false"),
        ("attributes", &attributes),
    ];
    admin.ok(code::UPDATE_AND_CREATE_TOPIC, &fields).await;
}

/// Sends messages to a lite topic, and commits the group's offset past them.
async fn consume(master: &TestBroker, parent: &str, name: &str, messages: usize) {
    for _ in 0..messages {
        let properties = format!("__LITE_TOPIC\u{1}{name}\u{2}");
        master.admin.produce(parent, 0, "m", &properties).await;
    }
    let state = &master.broker.state;
    let queue = queue_name(parent, name);
    let end = state.store.max_offset(&queue, 0);
    state.metadata.offsets.commit("G", &queue, 0, end);
}

/// Returns the end offset of a lite topic, and the group's committed offset in it.
fn state(broker: &Broker, parent: &str, name: &str) -> (i64, Option<i64>) {
    let state = &broker.state;
    let queue = queue_name(parent, name);
    let offset = state.metadata.offsets.query("G", &queue, 0);
    (state.store.max_offset(&queue, 0), offset)
}

#[apply(simulated_test!)]
async fn master_slave_and_a_restored_log_agree_on_expiry_and_deletion() {
    let clock = Arc::new(AdjustableClock::default());
    let start = || TestBroker::builder().config(of_group).clock(clock.clone());
    let master = start().start().await;
    let directory = tempfile::tempdir().unwrap();
    let slave = start_broker(slave(directory.path(), 1)).await;
    points_at(&slave, &master.broker);
    for (parent, minutes) in [("hour", 60), ("never", -1), ("deleted", -1)] {
        create_parent(&master.admin, parent, minutes).await;
        for name in ["a", "b", "c"] {
            consume(&master, parent, name, 3).await;
        }
    }
    clock.set_forward(Duration::from_mins(40));
    consume(&master, "hour", "c", 1).await;
    clock.set_forward(Duration::from_mins(40));
    let is_gone = |name| state(&master.broker, "hour", name) == (0, None);
    let store = &master.broker.state.store;
    eventually("two lite topics have expired", async || {
        let next = store.cached_end_offset(&queue_name("hour", "a"), 0);
        is_gone("a") && is_gone("b") && next == Some(0)
    })
    .await;
    consume(&master, "hour", "a", 1).await;
    let fields = [("topic", "deleted")];
    master.admin.ok(code::DELETE_TOPIC_IN_BROKER, &fields).await;
    create_parent(&master.admin, "deleted", -1).await;
    consume(&master, "deleted", "a", 2).await;

    let all = |broker: &Broker| {
        ["hour", "never", "deleted"].map(|parent| {
            let count = broker.state.store.lite_queue_count(parent);
            (count, ["a", "b", "c"].map(|n| state(broker, parent, n)))
        })
    };
    let expected = [
        (2, [(1, Some(1)), (0, None), (4, Some(4))]),
        (3, [(3, Some(3)); 3]),
        (1, [(2, Some(2)), (0, None), (0, None)]),
    ];
    assert_eq!(all(&master.broker), expected);
    eventually("the slave agrees", async || {
        level(&master.broker, &slave) && all(&slave) == expected
    })
    .await;
    slave.shutdown().await;
    let mut directory = master.stop().await;
    for lost in [&[][..], &["consumequeue", "lightqueues", "config"]] {
        for name in lost {
            fs::remove_dir_all(directory.path().join("store").join(name)).unwrap();
        }
        let again = start().directory(directory).start().await;
        assert_eq!(all(&again.broker), expected, "without {lost:?}");
        directory = again.stop().await;
    }
}

#[apply(simulated_test!)]
async fn after_an_unfinished_removal_the_next_master_continues_past_the_consumer_offsets() {
    let first = TestBroker::start().await;
    create_parent(&first.admin, "p", -1).await;
    consume(&first, "p", "a", 3).await;
    let log = &first.broker.state.state_log;
    let queue = queue_name("p", "a");
    log.flush().unwrap();
    log.remove_lite_queues(&[(queue.clone(), 3)]).unwrap();
    let offsets = &first.broker.state.metadata.offsets;
    offsets.commit("G", &queue_name("p", "nonsense"), 0, i64::MAX);
    let second = TestBroker::builder().directory(first.stop().await);
    let second = second.start().await;
    assert_eq!(state(&second.broker, "p", "a"), (3, Some(3)));
    assert_eq!(second.broker.state.store.min_offset(&queue, 0), 3);
    assert_eq!(state(&second.broker, "p", "nonsense"), (0, Some(0)));
    second.stop().await;
}

#[apply(simulated_test!)]
async fn an_empty_volume_learns_the_end_offsets_of_lite_topics_without_messages() {
    let clock = Arc::new(AdjustableClock::default());
    let builder = TestBroker::builder().config(of_group).clock(clock.clone());
    let master = builder.start().await;
    create_parent(&master.admin, "p", -1).await;
    consume(&master, "p", "old", 3).await;
    master.admin.create_topic("T", 1).await;
    let store = &master.broker.state.store;

    while store.written_offset() < 2 * store.segment_size() {
        master.admin.produce("T", 0, &"x".repeat(8000), "").await;
    }
    let first = store.config().root.join(format!("commitlog/{:020}", 0));
    let first = fs::File::open(first).unwrap();
    first.set_modified(std::time::UNIX_EPOCH).unwrap();
    eventually("the messages expire", async || {
        store.delete_expired_now();
        store.min_offset(&queue_name("p", "old"), 0) == 3
    })
    .await;
    let directory = tempfile::tempdir().unwrap();
    let slave = start_broker(slave(directory.path(), 1)).await;
    points_at(&slave, &master.broker);
    eventually("the slave knows end and offset", async || {
        state(&slave, "p", "old") == (3, Some(3))
    })
    .await;
    slave.shutdown().await;
    master.stop().await;
}

#[apply(simulated_test!)]
async fn many_offsets_are_only_in_the_log_until_they_are_exported() {
    const COUNT: usize = 20_001;
    let queue = |n: usize| queue_name("p", &n.to_string());
    let has_all = |offsets: &ConsumerOffsetManager| {
        (0..COUNT).all(|n| offsets.query("G", &queue(n), 0) == Some(0))
    };
    let first = TestBroker::start().await;
    create_parent(&first.admin, "p", -1).await;
    consume(&first, "p", "read", 1).await;

    for n in 0..COUNT {
        first
            .broker
            .state
            .metadata
            .offsets
            .commit("G", &queue(n), 0, 0);
    }

    let directory = first.stop().await;
    let config = directory.path().join("store/config");
    let file = || {
        let clock = Arc::new(store::SystemClock);
        ConsumerOffsetManager::load_newer_file(&config, false, clock).unwrap()
    };
    assert_eq!(file().light_offset_count(), 0);

    let export = |config: &mut BrokerConfig| config.export_light_queues = true;
    let second = TestBroker::builder().directory(directory).config(export);
    let second = second.start().await;
    assert!(has_all(&second.broker.state.metadata.offsets));
    let directory = second.stop().await;
    assert!(has_all(&file()));

    let queues = directory.path().join("store/consumequeue");
    assert!(queues.join(queue_name("p", "read")).exists());
}

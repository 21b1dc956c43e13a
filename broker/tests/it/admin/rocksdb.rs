//! Tests stores that come from an Apache 5.5 broker that kept its transactions or timers in
//! RocksDB. The tests write the log records in the same way as that broker does.

use std::sync::Arc;
use std::time::Duration;

use broker::BrokerConfig;
use broker_core::metadata::topic::{
    ROCKSDB_TRANS_HALF_TOPIC, ROCKSDB_TRANS_OP_HALF_TOPIC, TRANS_HALF_TOPIC,
};
use harness::{AdjustableClock, TestBroker, eventually, send_request};
use protocol::message::{MessageRecordView, push_property, records};
use protocol::request_code as code;
use store::{Clock as _, PutMessage, TIMER_TOPIC, TagsCode, TimerCheckpoint};

use super::support::producer;

/// Appends a record whose body is its unique key, and returns its position.
fn append(rig: &TestBroker, topic: &str, key: &str, more: &[(&str, &str)]) -> u64 {
    let state = &rig.broker.state;
    let mut properties = Vec::new();
    for (name, value) in [("UNIQ_KEY", key)].iter().chain(more) {
        push_property(&mut properties, name, value.as_bytes());
    }
    let record = PutMessage {
        queue: &state.store.queue(topic, 0).unwrap(),
        flag: 0,
        sys_flag: 0,
        born_timestamp: state.node.clock.now_ms(),
        born_host: state.node.store_host(),
        store_host: state.node.store_host(),
        reconsume_times: 0,
        body: key.as_bytes(),
        properties: &properties,
        tags_code: TagsCode::Hash(0),
        unique_key: key,
        keys: "",
    };
    state.store.append(&[record]).unwrap().phy_offset
}

/// Waits until `T` has `count` messages, and returns the bodies of all its messages.
async fn bodies(rig: &TestBroker, count: i64) -> Vec<String> {
    rig.admin.until_pulled("G", "T", 0, count - 1).await;
    let response = rig.admin.pull("G", "T", 0, 0).await;
    records(&response.body)
        .map(|record| String::from_utf8(record.unwrap().body.to_vec()).unwrap())
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_transactions_from_rocksdb_are_checked_with_their_producers() {
    let often = |config: &mut BrokerConfig| {
        (
            config.transaction_check_interval,
            config.transaction_time_out,
        ) = (20, 0);
        config.transaction_check_max = i32::MAX;
    };
    let rig = TestBroker::start().await;
    rig.admin.create_topic("T", 1).await;
    let forged = send_request(ROCKSDB_TRANS_HALF_TOPIC, 0, 1, "", b"x");
    assert_ne!(rig.admin.send(forged).await.code, 0);
    // Wait until the half messages are loaded. After that, this broker no longer looks for RocksDB
    // records, so it does not migrate the records that are appended below.
    let state = &rig.broker.state;
    eventually("the half messages", async || {
        state.half_messages.is_loaded()
    })
    .await;
    let half = [("REAL_TOPIC", "T"), ("REAL_QID", "0"), ("PGROUP", "P")];
    let finished = append(&rig, ROCKSDB_TRANS_HALF_TOPIC, "finished", &half);
    append(&rig, ROCKSDB_TRANS_HALF_TOPIC, "open", &half);
    let op = [("TRANS_OFFSET", &*finished.to_string())];
    append(&rig, ROCKSDB_TRANS_OP_HALF_TOPIC, "op", &op);
    let mut directory = rig.stop().await;

    // The second start must not migrate the records again.
    for _ in 0..2 {
        let rig = TestBroker::builder().directory(directory).start().await;
        let state = &rig.broker.state;
        eventually("the takeover", async || state.half_messages.is_loaded()).await;
        assert_eq!(state.store.max_offset(TRANS_HALF_TOPIC, 0), 1);
        assert_eq!(state.store.max_offset(ROCKSDB_TRANS_OP_HALF_TOPIC, 0), 2);
        directory = rig.stop().await;
    }

    let rig = TestBroker::builder()
        .directory(directory)
        .config(often)
        .start()
        .await;
    rig.admin.heartbeat(&producer("p", "P")).await;
    rig.admin
        .until_asked(code::CHECK_TRANSACTION_STATE, 1)
        .await;
    let question = rig.admin.asked(code::CHECK_TRANSACTION_STATE).remove(0);
    assert_eq!(
        MessageRecordView::parse(&question.body).unwrap().body,
        b"open"
    );
    let field = |name| (name, question.ext(name).unwrap());
    let commit = [
        ("producerGroup", "P"),
        ("commitOrRollback", "8"),
        ("fromTransactionCheck", "true"),
        field("tranStateTableOffset"),
        field("commitLogOffset"),
    ];
    rig.admin.ok(code::END_TRANSACTION, &commit).await;
    assert_eq!(bodies(&rig, 1).await, ["open"]);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_timer_message_is_delivered_once_unless_it_is_recalled() {
    const HOUR_MS: i64 = 3_600_000;
    let clock = Arc::new(AdjustableClock::default());
    let now = clock.now_ms() / 1_000 * 1_000;
    let rig = TestBroker::start_with(|config| config.timer_wheel_enable = false).await;
    rig.admin.create_topic("T", 1).await;
    let past = (now - HOUR_MS).to_string();
    let future = (now + HOUR_MS).to_string();
    for (key, due, more) in [
        ("delivered", &past, None),
        ("recalled", &past, None),
        ("recalled", &past, Some(("TIMER_DEL_UNIQKEY", "T+recalled"))),
        ("overdue", &past, None),
        ("waiting", &future, None),
        ("waiting", &future, Some(("TIMER_ROLL_LABEL", "R"))),
    ] {
        let mut properties = vec![
            ("REAL_TOPIC", "T"),
            ("REAL_QID", "0"),
            ("TIMER_OUT_MS", due),
        ];
        properties.extend(more);
        append(&rig, TIMER_TOPIC, key, &properties);
    }
    append(&rig, "T", "delivered", &[("TIMER_OUT_MS", &past)]);
    let directory = rig.stop().await;
    // When Apache's broker is switched from RocksDB back to the timer wheel, it resumes reading the
    // timer queue after the messages that are already in RocksDB. Write a checkpoint with that
    // queue offset.
    let checkpoint = TimerCheckpoint {
        last_read_time_ms: now,
        timer_queue_offset: 6,
        ..TimerCheckpoint::default()
    };
    let file = directory.path().join("store/config/timercheck");
    std::fs::write(file, checkpoint.encode()).unwrap();

    let rig = TestBroker::builder()
        .directory(directory)
        .clock(Arc::clone(&clock))
        .config(|config| config.timer_rocksdb_enable = true)
        .start()
        .await;
    assert_eq!(bodies(&rig, 2).await, ["delivered", "overdue"]);
    clock.set_forward(Duration::from_hours(2));
    assert_eq!(bodies(&rig, 3).await, ["delivered", "overdue", "waiting"]);
    rig.stop().await;
}

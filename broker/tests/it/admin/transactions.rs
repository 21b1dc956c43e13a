//! Tests transactions from a producer's view: half messages, commits, rollbacks, the broker's
//! transaction checks, and restarts.

use std::sync::Arc;
use std::time::Duration;

use broker::BrokerConfig;
use broker_core::metadata::topic::{TRANS_HALF_TOPIC, TRANS_OP_HALF_TOPIC};
use config::broker::BrokerRole;
use harness::{
    AdjustableClock, RecordingClient, TestBroker, eventually, request, send_request, small_config,
    start_broker,
};
use protocol::message::MessageRecordView;
use protocol::{RemotingCommand, request_code as code, response_code};
use store::{Clock, SystemClock};
use tokio::io::AsyncWriteExt;

use super::support::{producer, property};
use super::takeover::unpack;
use crate::ha::support::{level, points_at};

const COMMIT: &str = "8";
const ROLLBACK: &str = "12";
const UNKNOWN: &str = "0";
const HOUR: Duration = Duration::from_secs(3_600);

/// The fields that identify a half message in requests.
#[derive(Clone, Debug)]
struct HalfMessageRef {
    queue_offset: String,
    position: String,
}

impl HalfMessageRef {
    fn of_send(response: &RemotingCommand) -> Self {
        assert_eq!(
            response.code,
            response_code::SUCCESS,
            "{:?}",
            response.remark
        );
        let id = response.ext("msgId").unwrap();
        Self {
            queue_offset: response.ext("queueOffset").unwrap().to_owned(),
            position: i64::from_str_radix(&id[16..], 16).unwrap().to_string(),
        }
    }

    fn of_question(request: &RemotingCommand) -> Self {
        let field = |name| request.ext(name).unwrap().to_owned();
        Self {
            queue_offset: field("tranStateTableOffset"),
            position: field("commitLogOffset"),
        }
    }
}

async fn prepare(client: &RecordingClient, body: &str, more: &str) -> HalfMessageRef {
    HalfMessageRef::of_send(&client.send(half_message(body, more)).await)
}

async fn try_end_transaction(
    client: &RecordingClient,
    half: &HalfMessageRef,
    decision: &str,
) -> RemotingCommand {
    client.send(end_request(half, decision)).await
}

async fn end_transaction(client: &RecordingClient, half: &HalfMessageRef, decision: &str) {
    let response = try_end_transaction(client, half, decision).await;
    assert_eq!(
        response.code,
        response_code::SUCCESS,
        "{:?}",
        response.remark
    );
    assert!(response.ext_fields.is_empty());
}

async fn max_offset(client: &RecordingClient, topic: &str) -> i64 {
    let fields = [("topic", topic), ("queueId", "0")];
    let response = client.ok(code::GET_MAX_OFFSET, &fields).await;
    response.ext("offset").unwrap().parse().unwrap()
}

/// Registers `client` as a producer. The client then receives the broker's transaction checks, but
/// does not answer them automatically.
async fn register_producer(client: &RecordingClient) {
    client.heartbeat(&producer("p", "P")).await;
}

async fn body_at(client: &RecordingClient, topic: &str, offset: i64) -> String {
    let bytes = client.until_pulled("G", topic, 0, offset).await;
    let record = MessageRecordView::parse(&bytes).unwrap();
    String::from_utf8(record.body.to_vec()).unwrap()
}

/// Builds a half message that carries the current time. A fixed time would not work, because the
/// broker abandons half messages that are older than `fileReservedTime`.
fn half_message(body: &str, more: &str) -> RemotingCommand {
    let properties = format!(
        "TAGS\u{1}TagA\u{2}KEYS\u{1}k\u{2}UNIQ_KEY\u{1}U{body}\u{2}TRAN_MSG\u{1}true\u{2}PGROUP\u{1}P\u{2}{more}"
    );
    send_request("T", 0, 1, &properties, body.as_bytes())
        .with_ext("f", "4")
        .with_ext("g", SystemClock.now_ms().to_string())
}

fn end_request(half: &HalfMessageRef, decision: &str) -> RemotingCommand {
    let fields = [
        ("producerGroup", "P"),
        ("tranStateTableOffset", &half.queue_offset),
        ("commitLogOffset", &half.position),
        ("commitOrRollback", decision),
        ("fromTransactionCheck", "false"),
        ("msgId", "U"),
        ("transactionId", ""),
    ];
    request(code::END_TRANSACTION, &fields)
}

/// Configures the broker to send transaction checks to producers immediately and repeatedly.
fn often(config: &mut BrokerConfig) {
    config.transaction_check_interval = 20;
    config.transaction_time_out = 0;
    config.transaction_check_max = i32::MAX;
}

async fn rig(change: impl FnOnce(&mut BrokerConfig)) -> TestBroker {
    let rig = TestBroker::start_with(change).await;
    rig.admin.create_topic("T", 1).await;
    rig.admin.create_group("G").await;
    rig
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_half_message_is_seen_when_it_is_committed_and_never_after_a_rollback() {
    let rig = rig(|_| {}).await;
    let admin = &rig.admin;
    let sent = admin.send(half_message("first", "")).await;
    assert_eq!(sent.ext("transactionId"), Some("Ufirst"));
    let first = HalfMessageRef::of_send(&sent);
    let second = prepare(admin, "second", "").await;
    let third = prepare(admin, "third", "").await;
    assert_eq!((&*first.queue_offset, &*third.queue_offset), ("0", "2"));
    assert_eq!(max_offset(admin, "T").await, 0);
    end_transaction(admin, &second, ROLLBACK).await;
    end_transaction(admin, &third, UNKNOWN).await;
    end_transaction(admin, &first, COMMIT).await;

    let bytes = admin.until_pulled("G", "T", 0, 0).await;
    let record = MessageRecordView::parse(&bytes).unwrap();
    assert_eq!(record.size, bytes.len(), "one message");
    assert_eq!((record.body, record.flag), (&b"first"[..], 7));
    // Upstream stores the same `sys_flag` for a committed message.
    assert_eq!(record.sys_flag, 8);
    // In the log, this field holds the header checksum, which clients do not see.
    assert_eq!(record.prepared_transaction_offset, 0);
    for (name, value) in [
        ("TAGS", "TagA"),
        ("TRAN_MSG", "true"),
        ("PGROUP", "P"),
        ("REAL_TOPIC", "T"),
        ("REAL_QID", "0"),
        ("__transactionId__", "Ufirst"),
    ] {
        assert_eq!(property(&record, name).as_deref(), Some(value), "{name}");
    }
    let fields = [
        ("topic", "T"),
        ("queueId", "0"),
        ("index", "0"),
        ("count", "1"),
    ];
    let units = admin.ok_json(code::QUERY_CONSUME_QUEUE, &fields).await;
    assert_eq!(units["queueData"][0]["tagsCode"], 2_598_919);

    // Each op message lists the offset of only one half message, because a 4.9 broker reads only
    // one offset from an op message.
    for (offset, finished) in [(0, "1"), (1, "0")] {
        let body = body_at(admin, "RMQ_SYS_TRANS_OP_HALF_TOPIC", offset).await;
        assert_eq!(body, finished);
    }
    let open = &rig.broker.state.half_messages;
    assert_eq!(open.count(3), 1);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn decisions_about_another_message_are_refused_as_upstream_does() {
    let rig = rig(|_| {}).await;
    let admin = &rig.admin;
    let half = prepare(admin, "x", "").await;
    let (plain, _) = admin.produce("T", 0, "plain", "PGROUP\u{1}P\u{2}").await;
    let other = |queue_offset: &str, position: &str| HalfMessageRef {
        queue_offset: queue_offset.to_owned(),
        position: position.to_owned(),
    };
    let plain = i64::from_str_radix(&plain[16..], 16).unwrap().to_string();
    let gone = "Find prepared transaction message failed";
    for (half, decision, why) in [
        (other("0", "999999999"), COMMIT, gone),
        (other("0", "-1"), COMMIT, gone),
        (other("0", &plain), COMMIT, gone),
        (
            other("1", &half.position),
            ROLLBACK,
            "The transaction state table offset wrong",
        ),
    ] {
        let refused = try_end_transaction(admin, &half, decision).await;
        let refused = (refused.code, refused.remark.unwrap_or_default());
        assert_eq!(refused, (response_code::SYSTEM_ERROR, why.to_owned()));
    }
    let fields = [
        ("producerGroup", "Q"),
        ("tranStateTableOffset", "0"),
        ("commitLogOffset", &half.position),
        ("commitOrRollback", COMMIT),
    ];
    let refused = admin.call(code::END_TRANSACTION, &fields).await;
    assert_eq!(refused.remark.as_deref(), Some("The producer group wrong"));
    let refused = try_end_transaction(admin, &half, "7").await;
    assert_eq!(refused.code, response_code::SYSTEM_ERROR);
    assert_eq!(max_offset(admin, "T").await, 1);

    let fields = [("rejectTransactionMessage", "true")];
    let body = fields
        .map(|(key, value)| format!("{key}={value}"))
        .join("\n");
    let changed = admin.with_body(code::UPDATE_BROKER_CONFIG, body).await;
    assert_eq!(changed.code, response_code::SUCCESS);
    let refused = admin.send(half_message("y", "")).await;
    assert_eq!(refused.code, response_code::NO_PERMISSION);
    // Half messages that were accepted before can still be committed.
    end_transaction(admin, &half, COMMIT).await;
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_is_checked_until_it_is_decided_and_duplicate_decisions_are_ignored() {
    let rig = rig(often).await;
    let admin = &rig.admin;
    register_producer(admin).await;
    let first = prepare(admin, "x", "").await;
    admin.until_asked(code::CHECK_TRANSACTION_STATE, 2).await;
    let requests = admin.asked(code::CHECK_TRANSACTION_STATE);
    for (at, request) in requests.iter().enumerate() {
        assert_eq!(request.ext("msgId"), Some("Ux"));
        let record = MessageRecordView::parse(&request.body).unwrap();
        // The check request carries the message as the producer sent it, including its flag.
        // Upstream loses the flag.
        assert_eq!(
            (record.topic, record.body, record.flag),
            (&b"T"[..], &b"x"[..], 7)
        );
        let times = property(&record, "TRANSACTION_CHECK_TIMES");
        assert_eq!(times, Some((at + 1).to_string()));
        let half = HalfMessageRef::of_question(request);
        assert_eq!(record.queue_offset.to_string(), half.queue_offset);
        assert_eq!(record.physical_offset.to_string(), half.position);
    }
    // Commit three times: in response to the first check, in response to the second check, and as
    // the producer's own late decision. The message must be stored only once.
    for half in [
        HalfMessageRef::of_question(&requests[0]),
        HalfMessageRef::of_question(&requests[1]),
        first.clone(),
    ] {
        end_transaction(admin, &half, COMMIT).await;
    }
    assert_eq!(max_offset(admin, "T").await, 1);
    let state = &rig.broker.state;
    let end = || state.store.max_offset("RMQ_SYS_TRANS_HALF_TOPIC", 0);
    eventually("no copy is open", async || {
        state.half_messages.open_offsets(0, end(), 1).is_empty()
    })
    .await;

    // The decision must also be known after a restart.
    let directory = rig.stop().await;
    let rig = TestBroker::builder()
        .directory(directory)
        .config(often)
        .start()
        .await;
    for half in [HalfMessageRef::of_question(&requests[1]), first] {
        end_transaction(&rig.admin, &half, COMMIT).await;
    }
    assert_eq!(max_offset(&rig.admin, "T").await, 1);
    rig.stop().await;
}

/// The broker sends its checks to the group's producers in turn, because one producer may send only
/// ordinary messages and be unable to answer a check.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transaction_checks_rotate_among_the_producers_of_the_group() {
    let rig = rig(often).await;
    let clients = [rig.client(), rig.client(), rig.client()];
    for client in &clients {
        register_producer(client).await;
    }
    for body in ["x", "y"] {
        prepare(&rig.admin, body, "").await;
    }

    for client in &clients {
        eventually("both questions", async || {
            let requests = client.asked(code::CHECK_TRANSACTION_STATE);
            let asked = |id| {
                requests
                    .iter()
                    .any(|request| request.ext("msgId") == Some(id))
            };
            asked("Ux") && asked("Uy")
        })
        .await;
    }

    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_half_messages_are_decided_after_a_restart() {
    let rig = rig(|_| {}).await;
    let done = prepare(&rig.admin, "done", "").await;
    let late = prepare(&rig.admin, "late", "").await;
    prepare(&rig.admin, "asked", "").await;
    end_transaction(&rig.admin, &done, ROLLBACK).await;
    let directory = rig.stop().await;
    let rig = TestBroker::builder()
        .directory(directory)
        .config(often)
        .start()
        .await;

    // The producer commits without noticing the restart.
    end_transaction(&rig.admin, &late, COMMIT).await;
    assert_eq!(body_at(&rig.admin, "T", 0).await, "late");
    register_producer(&rig.admin).await;
    rig.admin
        .until_asked(code::CHECK_TRANSACTION_STATE, 1)
        .await;
    let request = &rig.admin.asked(code::CHECK_TRANSACTION_STATE)[0];
    assert_eq!(request.ext("transactionId"), Some("Uasked"));

    end_transaction(&rig.admin, &HalfMessageRef::of_question(request), COMMIT).await;
    assert_eq!(body_at(&rig.admin, "T", 1).await, "asked");
    assert_eq!(max_offset(&rig.admin, "T").await, 2);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_abandoned_after_too_many_checks_can_be_resumed() {
    let rig = rig(|config| {
        often(config);
        config.transaction_check_max = 2;
    })
    .await;
    let admin = &rig.admin;
    // As in upstream, transaction checks count towards `transactionCheckMax` even while no producer
    // is connected.
    let first = prepare(admin, "x", "").await;
    let bytes = admin
        .until_pulled("G", "TRANS_CHECK_MAX_TIME_TOPIC", 0, 0)
        .await;
    let given_up = MessageRecordView::parse(&bytes).unwrap();
    assert_eq!(given_up.body, b"x");
    let times = property(&given_up, "TRANSACTION_CHECK_TIMES");
    assert_eq!(times.as_deref(), Some("2"));

    register_producer(admin).await;
    let id = given_up.message_id().to_string();
    let resume = [
        ("msgId", id.as_str()),
        ("topic", "TRANS_CHECK_MAX_TIME_TOPIC"),
    ];
    admin.ok(code::RESUME_CHECK_HALF_MESSAGE, &resume).await;
    admin.until_asked(code::CHECK_TRANSACTION_STATE, 1).await;
    let request = &admin.asked(code::CHECK_TRANSACTION_STATE)[0];
    let record = MessageRecordView::parse(&request.body).unwrap();
    let times = property(&record, "TRANSACTION_CHECK_TIMES");
    assert_eq!(times.as_deref(), Some("1"));
    end_transaction(admin, &HalfMessageRef::of_question(request), COMMIT).await;
    end_transaction(admin, &first, COMMIT).await;
    assert_eq!(body_at(admin, "T", 0).await, "x");
    assert_eq!(max_offset(admin, "T").await, 1);

    let refused = admin.call(code::RESUME_CHECK_HALF_MESSAGE, &resume).await;
    assert_eq!(refused.code, response_code::SYSTEM_ERROR);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_half_message_with_its_own_immunity_time_delays_no_other_check() {
    let clock = Arc::new(AdjustableClock::default());
    let rig = TestBroker::builder()
        .clock(Arc::clone(&clock))
        .config(often)
        .start()
        .await;
    let admin = &rig.admin;
    admin.create_topic("T", 1).await;
    register_producer(admin).await;
    prepare(
        admin,
        "immune",
        "CHECK_IMMUNITY_TIME_IN_SECONDS\u{1}3600\u{2}",
    )
    .await;
    prepare(admin, "other", "").await;
    admin.until_asked(code::CHECK_TRANSACTION_STATE, 3).await;

    let asked = |id: &str| {
        let requests = admin.asked(code::CHECK_TRANSACTION_STATE);
        requests
            .iter()
            .any(|request| request.ext("msgId") == Some(id))
    };
    assert!(!asked("Uimmune"));

    clock.set_forward(HOUR);
    eventually("its time is over", async || asked("Uimmune")).await;
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_committed_message_may_still_be_delayed() {
    let clock = Arc::new(AdjustableClock::default());
    let rig = TestBroker::builder()
        .clock(Arc::clone(&clock))
        .config(|config| config.message_delay_level = "1h".to_owned())
        .start()
        .await;
    rig.admin.create_topic("T", 1).await;
    rig.admin.create_group("G").await;
    let half = prepare(&rig.admin, "later", "DELAY\u{1}1\u{2}").await;
    end_transaction(&rig.admin, &half, COMMIT).await;
    assert_eq!(max_offset(&rig.admin, "T").await, 0);
    clock.set_forward(HOUR);
    assert_eq!(body_at(&rig.admin, "T", 0).await, "later");
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promoted_slave_continues_open_transactions() {
    let rig = rig(|_| {}).await;
    let directory = tempfile::tempdir().unwrap();
    let slave = start_broker(BrokerConfig {
        broker_cluster_name: BrokerConfig::default().broker_cluster_name,
        broker_name: "broker-a".to_owned(),
        broker_role: BrokerRole::Slave,
        broker_id: 1,
        slave_sync_interval_ms: 20,
        ..small_config(&directory.path().join("store"))
    })
    .await;
    points_at(&slave, &rig.broker);
    let done = prepare(&rig.admin, "done", "").await;
    end_transaction(&rig.admin, &done, COMMIT).await;
    prepare(&rig.admin, "open", "").await;
    eventually("the slave has all of it", async || {
        level(&rig.broker, &slave) && slave.state.metadata.topics.get("T").is_some()
    })
    .await;
    let client = crate::support::TestClient::of(&slave);
    let refused = client.call(end_request(&done, COMMIT)).await;
    assert_eq!(refused.code, response_code::SLAVE_NOT_AVAILABLE);
    rig.stop().await;
    slave.shutdown().await;

    let rig = TestBroker::builder()
        .directory(directory)
        .config(often)
        .start()
        .await;
    end_transaction(&rig.admin, &done, COMMIT).await;
    register_producer(&rig.admin).await;
    rig.admin
        .until_asked(code::CHECK_TRANSACTION_STATE, 1)
        .await;
    let request = &rig.admin.asked(code::CHECK_TRANSACTION_STATE)[0];
    assert_eq!(request.ext("msgId"), Some("Uopen"));
    end_transaction(&rig.admin, &HalfMessageRef::of_question(request), COMMIT).await;
    assert_eq!(max_offset(&rig.admin, "T").await, 2);
    rig.stop().await;
}

/// Opens the store of a Java broker with three half messages: one committed, one rolled back, one
/// open.
async fn take_over(name: &str) {
    let (directory, _) = unpack(name);
    let root = directory.path().join(name).display().to_string();

    // The time at which the store was written. The clock is set back to it, because the open half
    // message would otherwise be too old.
    const WRITTEN_MS: i64 = 1_795_223_900_000;
    let clock = Arc::new(AdjustableClock::default());
    let since = u64::try_from(SystemClock.now_ms() - WRITTEN_MS).unwrap();
    clock.set_back(Duration::from_millis(since));
    let rig = TestBroker::builder()
        .directory(directory)
        .clock(clock)
        .config(|config| {
            often(config);
            config.store_path_root_dir = root;
        })
        .start()
        .await;
    let admin = &rig.admin;
    admin.heartbeat(&producer("p", "store-txproducer")).await;
    admin.until_asked(code::CHECK_TRANSACTION_STATE, 2).await;

    let requests = admin.asked(code::CHECK_TRANSACTION_STATE);
    for request in &requests {
        let record = MessageRecordView::parse(&request.body).unwrap();
        assert_eq!(property(&record, "no").as_deref(), Some("302"), "{name}");
        assert_eq!((record.topic, record.flag), (&b"store-small"[..], 302));
    }

    let half = HalfMessageRef::of_question(&requests[1]);
    let fields = [
        ("producerGroup", "store-txproducer"),
        ("tranStateTableOffset", &half.queue_offset),
        ("commitLogOffset", &half.position),
        ("commitOrRollback", COMMIT),
        ("fromTransactionCheck", "true"),
    ];
    let queue_id = MessageRecordView::parse(&requests[1].body)
        .unwrap()
        .queue_id;
    let end = || rig.broker.state.store.max_offset("store-small", queue_id);
    let before = end();

    admin.ok(code::END_TRANSACTION, &fields).await;
    assert_eq!(end(), before + 1, "{name}");
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn half_messages_of_4_9_are_taken_over() {
    take_over("4.9.7-clean").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn half_messages_of_5_3_are_taken_over() {
    take_over("5.3.3-killed").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_producer_that_reads_no_checks_does_not_hold_up_other_producer_groups() {
    let rig = rig(|config| config.mapped_file_size_commit_log = 128 << 20).await;
    let state = &rig.broker.state;

    // Group F has more bytes of open transactions than its connection may have unsent.
    let properties = "TRAN_MSG\u{1}true\u{2}PGROUP\u{1}F\u{2}";
    for _ in 0..12 {
        let half = send_request("T", 0, 1, properties, &vec![0; 3 << 20])
            .with_ext("f", "4")
            .with_ext("g", SystemClock.now_ms().to_string());
        HalfMessageRef::of_send(&rig.admin.send(half).await);
    }

    let heartbeat = RemotingCommand::request(code::HEART_BEAT).json_body(&producer("f", "F"));
    let mut frame = bytes::BytesMut::new();
    heartbeat.encode(&mut frame);
    let mut frozen = crate::memory::slow_peer(&rig).await;
    frozen.write_all(&frame).await.unwrap();
    eventually("F is online", async || {
        state.clients.producers.group_online("F")
    })
    .await;

    // The first round fills the frozen connection. The later rounds find it busy.
    prepare(&rig.admin, "healthy", "").await;
    register_producer(&rig.admin).await;
    state.update_config(often);
    rig.admin
        .until_asked(code::CHECK_TRANSACTION_STATE, 3)
        .await;

    assert!(state.clients.producers.group_online("F"));
    drop(frozen);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_transaction_outlives_its_file() {
    let rig = rig(|config| config.mapped_file_size_commit_log = 64 << 10).await;
    prepare(&rig.admin, "open", "").await;
    let filler = "x".repeat(40_000);
    for _ in 0..3 {
        rig.admin.produce("filler", 0, &filler, "").await;
    }
    let state = &rig.broker.state;
    let old = std::time::SystemTime::now() - 100 * HOUR;
    let first = rig
        .directory
        .path()
        .join(format!("store/commitlog/{:020}", 0));
    let first = std::fs::File::options().write(true).open(first).unwrap();
    first.set_modified(old).unwrap();
    eventually("the first file goes", async || {
        state.store.delete_expired_now();
        state.store.min_phy_offset() > 0
    })
    .await;

    register_producer(&rig.admin).await;
    state.update_config(often);
    rig.admin
        .until_asked(code::CHECK_TRANSACTION_STATE, 1)
        .await;
    let asked = &rig.admin.asked(code::CHECK_TRANSACTION_STATE)[0];
    end_transaction(&rig.admin, &HalfMessageRef::of_question(asked), COMMIT).await;
    assert_eq!(body_at(&rig.admin, "T", 0).await, "open");
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_of_a_deleted_topic_does_not_reach_a_new_one() {
    let rig = rig(|_| {}).await;
    let half = prepare(&rig.admin, "old", "").await;
    let fields = [("topic", "T")];
    rig.admin.ok(code::DELETE_TOPIC_IN_BROKER, &fields).await;
    rig.admin.create_topic("T", 1).await;
    let refused = try_end_transaction(&rig.admin, &half, COMMIT).await;
    assert_eq!(refused.code, response_code::TOPIC_NOT_EXIST);

    let state = &rig.broker.state;
    state.update_config(often);
    eventually("it is dropped", async || state.half_messages.count(1) == 0).await;
    assert_eq!(max_offset(&rig.admin, "RMQ_SYS_TRANS_HALF_TOPIC").await, 1);
    assert_eq!(max_offset(&rig.admin, "T").await, 0);
    rig.stop().await;
}

/// Waits until the broker's transaction service has committed its offsets up to the ends of the
/// half queue and the op queue. Then restarts the broker.
async fn restart_past_all_transactions(rig: TestBroker) -> TestBroker {
    let state = &rig.broker.state;
    eventually("the offsets have passed all messages", async || {
        state.store.request_flush();
        let is_passed = |topic| {
            let committed = state.metadata.offsets.query("CID_RMQ_SYS_TRANS", topic, 0);
            committed == Some(state.store.max_offset(topic, 0))
        };
        is_passed(TRANS_HALF_TOPIC) && is_passed(TRANS_OP_HALF_TOPIC)
    })
    .await;
    let restarted = TestBroker::builder().directory(rig.stop().await);
    restarted.config(often).start().await
}

async fn resume(admin: &RecordingClient, given_up: i64) -> RemotingCommand {
    let topic = "TRANS_CHECK_MAX_TIME_TOPIC";
    let bytes = admin.until_pulled("G", topic, 0, given_up).await;
    let id = MessageRecordView::parse(&bytes).unwrap().message_id();
    let fields = [("msgId", &*id.to_string()), ("topic", topic)];
    admin.call(code::RESUME_CHECK_HALF_MESSAGE, &fields).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_decision_is_remembered_for_as_long_as_its_half_message_is_in_the_log() {
    let rig = rig(often).await;
    let admin = &rig.admin;
    let state = &rig.broker.state;
    register_producer(admin).await;
    let checked = prepare(admin, "checked", "").await;
    admin.until_asked(code::CHECK_TRANSACTION_STATE, 2).await;
    let copies = admin.asked(code::CHECK_TRANSACTION_STATE);
    let [copy, answered] = [0, 1].map(|at| HalfMessageRef::of_question(&copies[at]));
    end_transaction(admin, &answered, COMMIT).await;

    state.update_config(|config| config.transaction_check_max = 0);
    let given_up = prepare(admin, "given up", "").await;
    let undecided = prepare(admin, "undecided", "").await;
    let topic = "TRANS_CHECK_MAX_TIME_TOPIC";
    admin.until_pulled("G", topic, 0, 1).await;
    end_transaction(admin, &given_up, COMMIT).await;

    state.update_config(|config| {
        config.transaction_check_max = i32::MAX;
        config.transaction_time_out = 3_600_000;
    });
    let committed = prepare(admin, "committed", "").await;
    end_transaction(admin, &committed, COMMIT).await;
    let rolled_back = prepare(admin, "rolled back", "").await;
    end_transaction(admin, &rolled_back, ROLLBACK).await;
    for _ in 0..110 {
        let other =
            async |_| end_transaction(admin, &prepare(admin, "x", "").await, ROLLBACK).await;
        futures::future::join_all((0..100).map(other)).await;
    }
    assert_eq!(max_offset(admin, "T").await, 3);

    let mut rig = rig;
    let decided = [checked, copy, answered, given_up, committed, rolled_back];
    for expected in [3, 4] {
        rig = restart_past_all_transactions(rig).await;
        for half in &decided {
            end_transaction(&rig.admin, half, COMMIT).await;
            assert_eq!(max_offset(&rig.admin, "T").await, expected, "{half:?}");
        }
        let refused = resume(&rig.admin, 0).await.remark.unwrap_or_default();
        assert!(refused.contains("its transaction has ended"), "{refused}");
        end_transaction(&rig.admin, &undecided, COMMIT).await;
        assert_eq!(max_offset(&rig.admin, "T").await, 4);
    }
    rig.stop().await;
}

/// When Apache's broker checks a transaction, it copies the half message, and moves its offset in
/// the half queue past the original. It writes no op message for the original. Our broker must
/// refuse to commit such an original.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_half_message_that_was_passed_without_an_op_message_is_not_committed() {
    let rig = rig(|_| {}).await;
    let passed = prepare(&rig.admin, "passed", "").await;
    let state = &rig.broker.state;
    let offsets = &state.metadata.offsets;
    offsets.commit("CID_RMQ_SYS_TRANS", TRANS_HALF_TOPIC, 0, 1);
    let rig = TestBroker::builder().directory(rig.stop().await);
    let rig = rig.start().await;
    let refused = try_end_transaction(&rig.admin, &passed, COMMIT).await;
    assert_eq!(refused.code, response_code::SYSTEM_ERROR);
    assert_eq!(max_offset(&rig.admin, "T").await, 0);
    rig.stop().await;
}

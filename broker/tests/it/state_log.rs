//! Tests that topics, groups, offsets, delivery progress and deletions are restored from the log
//! alone. This must work on a slave, and on a volume that contains only the log.

use std::fs::{self, File};
use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ::config::broker::BrokerRole;
use broker::{Broker, BrokerSettings};
use broker_core::metadata::topic::STATE_TOPIC;
use harness::{
    AdjustableClock, RecordingClient, TestBroker, apply, eventually, simulated_test, spawn_broker,
    start_broker,
};
use protocol::{request_code as code, response_code};
use store::{DirectoryUpdate, Disk, PutMessage, RealDisk, TagsCode};
use tempfile::TempDir;

use crate::ha::support::{SEGMENT, config, has_slave, level, master, points_at, slave};
use crate::support::TestClient;

/// Creates the topic "T" and the group "G", sends messages, and commits the offset past them.
async fn consume(client: &RecordingClient, messages: i64) {
    client.create_topic("T", 1).await;
    client.create_group("G").await;
    for _ in 0..messages {
        client.produce("T", 0, "message", "").await;
    }
    commit(client, messages).await;
}

async fn commit(client: &RecordingClient, offset: i64) {
    let offset = offset.to_string();
    let fields = [
        ("consumerGroup", "G"),
        ("topic", "T"),
        ("queueId", "0"),
        ("commitOffset", &offset),
    ];
    client.ok(code::UPDATE_CONSUMER_OFFSET, &fields).await;
}

async fn reset_to_start(client: &RecordingClient) {
    let fields = [("topic", "T"), ("group", "G"), ("timestamp", "0")];
    client
        .ok(code::INVOKE_BROKER_TO_RESET_OFFSET, &fields)
        .await;
}

async fn delete_and_create(client: &RecordingClient) {
    let fields = [("topic", "T")];
    client.ok(code::DELETE_TOPIC_IN_BROKER, &fields).await;
    client.create_topic("T", 1).await;
}

fn offset(broker: &Broker) -> Option<i64> {
    broker.state.metadata.offsets.query("G", "T", 0)
}

fn end(broker: &Broker) -> i64 {
    broker.state.store.max_offset("T", 0)
}

/// Removes the first field of a metadata file, as a person does who edits the file.
fn without_checksum(text: &str) -> String {
    format!("{{{}", text.split_once(',').unwrap().1)
}

/// Stops the broker, and removes everything but its log.
async fn keep_only_the_log(broker: TestBroker) -> TempDir {
    let directory = broker.stop().await;
    let store = directory.path().join("store");
    for name in ["consumequeue", "index", "timers", "config"] {
        fs::remove_dir_all(store.join(name)).unwrap();
    }
    directory
}

async fn pair(directory: &Path, role: &str) -> (Arc<Broker>, Arc<Broker>) {
    let master = start_broker(master(directory, role)).await;
    let slave = spawn_broker(slave(directory, 1)).await;
    points_at(&slave, &master);
    eventually("the slave connects", async || has_slave(&master)).await;
    (master, slave)
}

#[apply(simulated_test!)]
async fn delayed_messages_are_delivered_once_although_only_the_log_survives() {
    let clock = Arc::new(AdjustableClock::default());
    let start = || TestBroker::builder().clock(Arc::clone(&clock));
    let first = start().start().await;
    first.admin.create_topic("T", 1).await;
    for delay in [
        "DELAY\u{1}5",
        "TIMER_DELAY_SEC\u{1}60",
        "DELAY\u{1}17",
        "TIMER_DELAY_SEC\u{1}3600",
    ] {
        first
            .admin
            .produce("T", 0, "m", &format!("{delay}\u{2}"))
            .await;
    }
    clock.set_forward(Duration::from_mins(2));
    eventually("two are due", async || end(&first.broker) == 2).await;

    let second = start().directory(keep_only_the_log(first).await);
    let second = second.start().await;
    clock.set_forward(Duration::from_hours(2));
    let state = &second.broker.state;
    eventually("nothing waits", async || {
        let by_level: i64 = state
            .schedule
            .waiting()
            .iter()
            .map(|l| l.message_count)
            .sum();
        by_level == 0 && state.timers.undelivered() == Some(0) && end(&second.broker) >= 4
    })
    .await;
    assert_eq!(end(&second.broker), 4);
    second.stop().await;
}

#[apply(simulated_test!)]
async fn a_recreated_topic_inherits_nothing_from_the_deleted_one() {
    let clock = Arc::new(AdjustableClock::default());
    let start = || TestBroker::builder().clock(Arc::clone(&clock));
    let first = start().start().await;
    consume(&first.admin, 5).await;
    for delay in ["DELAY\u{1}5\u{2}", "TIMER_DELAY_SEC\u{1}60\u{2}"] {
        first.admin.produce("T", 0, "old", delay).await;
    }
    delete_and_create(&first.admin).await;

    let second = start().directory(keep_only_the_log(first).await);
    let second = second.start().await;
    assert_eq!((end(&second.broker), offset(&second.broker)), (0, None));
    for delay in ["DELAY\u{1}5\u{2}", "TIMER_DELAY_SEC\u{1}70\u{2}"] {
        second.admin.produce("T", 0, "new", delay).await;
    }
    clock.set_forward(Duration::from_mins(2));
    for at in 0..2 {
        let bytes = second.admin.until_pulled("G", "T", 0, at).await;
        let record = protocol::message::records(&bytes).next().unwrap();
        assert_eq!(record.unwrap().body, b"new");
    }
    second.stop().await;
}

#[apply(simulated_test!)]
async fn a_reset_and_a_request_mode_are_in_the_log_when_they_are_answered() {
    let first = TestBroker::start().await;
    consume(&first.admin, 3).await;
    let records = || first.broker.state.state_log.end_offset();
    let before = records();
    reset_to_start(&first.admin).await;
    let after_reset = records();
    let mode = r#"{"topic":"T","consumerGroup":"G","mode":"POP"}"#;
    let response = first.admin.with_body(code::SET_MESSAGE_REQUEST_MODE, mode);
    assert_eq!(response.await.code, response_code::SUCCESS);
    assert!(before < after_reset && after_reset < records());

    let second = TestBroker::builder().directory(keep_only_the_log(first).await);
    let second = second.start().await;
    let modes = &second.broker.state.metadata.request_modes;
    assert_eq!(modes.get("T", "G").unwrap().mode, "POP");
    // A consumer that does not know about the offset reset commits its old offset. That commit must
    // not undo the reset.
    commit(&second.admin, 3).await;
    let moved = second.admin.pull("G", "T", 0, 3).await;
    assert_eq!(moved.code, response_code::PULL_OFFSET_MOVED);
    assert_eq!(moved.ext("nextBeginOffset"), Some("0"));
    second.stop().await;
}

#[apply(simulated_test!)]
async fn offsets_that_another_program_has_written_replace_those_of_the_log() {
    let first = TestBroker::start().await;
    consume(&first.admin, 5).await;
    let mut directory = first.stop().await;
    let file = directory.path().join("store/config/consumerOffset.json");
    let edited = without_checksum(&fs::read_to_string(&file).unwrap()).replace("{0:5}", "{0:2}");
    let of_upstream = r#"{"offsetTable":{"T@G":{0:4}}}"#.to_owned();
    for (text, expected) in [(edited, 2), (of_upstream, 4)] {
        fs::write(&file, text).unwrap();
        // Start twice. At the second start, the offset file is the one that this broker has
        // written, and the log holds an older snapshot of the offsets. The offset must still be the
        // expected one.
        for _ in 0..2 {
            let broker = TestBroker::builder().directory(directory).start().await;
            assert_eq!(offset(&broker.broker), Some(expected));
            directory = broker.stop().await;
        }
    }
}

#[apply(simulated_test!)]
async fn a_metadata_file_with_a_wrong_checksum_is_kept_aside_and_replaced_from_the_log() {
    let queues_before = "\"readQueueNums\": 1,";
    let queues_after = "\"readQueueNums\": 3,";
    for (name, before, after, edited_state) in [
        ("consumerOffset.json", "{0:2}", "{0:3}", (Some(1), Some(3))),
        (
            "topics.json",
            queues_before,
            queues_after,
            (Some(3), Some(2)),
        ),
    ] {
        for has_backup in [true, false] {
            let first = TestBroker::start().await;
            consume(&first.admin, 5).await;
            commit(&first.admin, 2).await;
            let directory = first.stop().await;

            let file = directory.path().join("store/config").join(name);
            let changed = fs::read_to_string(&file).unwrap().replace(before, after);
            fs::write(&file, &changed).unwrap();
            if !has_backup {
                let _ = fs::remove_file(file.with_added_extension("bak"));
            }

            let second = TestBroker::builder().directory(directory).start().await;
            let state = (queues(&second.broker, "T"), offset(&second.broker));
            assert_eq!(state, (Some(1), Some(2)), "{name} {has_backup}");
            let directory = second.stop().await;

            // If the change was an edit, it takes effect once the checksum is removed.
            let kept = fs::read_to_string(file.with_added_extension("corrupted")).unwrap();
            assert_eq!(kept, changed);
            fs::write(&file, without_checksum(&kept)).unwrap();
            let third = TestBroker::builder().directory(directory).start().await;
            let state = (queues(&third.broker, "T"), offset(&third.broker));
            assert_eq!(state, edited_state, "{name} {has_backup}");
            third.stop().await;
        }
    }
}

#[apply(simulated_test!)]
async fn a_metadata_file_that_nothing_can_replace_fails_the_start_and_stays() {
    // The log has no users without a shared secret. Its groups do not count if `topics.json` was
    // edited.
    for (name, are_topics_edited) in [("users.json", false), ("subscriptionGroup.json", true)] {
        let first = TestBroker::start().await;
        consume(&first.admin, 1).await;
        let raw_config = first.broker.state.node.settings.raw_config.clone();
        let directory = first.stop().await;

        let file = directory.path().join("store/config").join(name);
        let text = r#"{"checksum":1,"dataVersion":{}}"#;
        fs::write(&file, text).unwrap();
        let _ = fs::remove_file(file.with_added_extension("bak"));
        if are_topics_edited {
            fs::write(file.with_file_name("topics.json"), "{}").unwrap();
        }

        let started = Broker::start(BrokerSettings::new(raw_config).unwrap()).await;
        let error = started.unwrap_err().to_string();
        assert!(error.contains(&format!("{name} is corrupted")), "{error}");
        assert!(error.contains("remove the field `checksum`"), "{error}");
        assert_eq!(fs::read_to_string(&file).unwrap(), text);
    }
}

#[apply(simulated_test!)]
async fn a_deletion_takes_effect_although_the_offsets_come_from_another_program() {
    let first = TestBroker::start().await;
    consume(&first.admin, 5).await;
    first.admin.produce("T", 0, "old", "KEYS\u{1}k\u{2}").await;
    let by_key = [("topic", "T"), ("key", "k")];
    first.admin.ok(code::QUERY_MESSAGE, &by_key).await;
    delete_and_create(&first.admin).await;
    let directory = keep_only_the_log(first).await;
    let file = directory.path().join("store/config/consumerOffset.json");
    fs::create_dir(file.parent().unwrap()).unwrap();
    fs::write(file, r#"{"offsetTable":{}}"#).unwrap();

    let second = TestBroker::builder().directory(directory).start().await;
    assert!(
        queues(&second.broker, "T").is_some(),
        "the log has the topic"
    );
    assert_eq!(end(&second.broker), 0);
    let found = second.admin.call(code::QUERY_MESSAGE, &by_key).await;
    assert_eq!(found.code, response_code::QUERY_NOT_FOUND);
    second.stop().await;
}

#[apply(simulated_test!)]
async fn a_state_record_of_an_unknown_format_fails_the_start_before_offsets_are_saved() {
    assert_start_is_refused(b"\x04", "start the newer version").await;
    assert_start_is_refused(b"\x01", "start with an empty store").await;
}

async fn assert_start_is_refused(body: &[u8], remedy: &str) {
    let first = TestBroker::start().await;
    consume(&first.admin, 1).await;
    let state = Arc::clone(&first.broker.state);
    state.state_log.flush().unwrap();
    let record = PutMessage {
        queue: &state.store.queue(STATE_TOPIC, 0).unwrap(),
        flag: 0,
        sys_flag: 0,
        born_timestamp: 0,
        born_host: state.node.store_host(),
        store_host: state.node.store_host(),
        reconsume_times: 0,
        body,
        properties: b"",
        tags_code: TagsCode::Hash(0),
        unique_key: "",
        keys: "",
    };
    state.store.append(&[record]).unwrap();
    let directory = first.stop().await;
    let file = directory.path().join("store/config/consumerOffset.json");
    let before = fs::read(&file).unwrap();

    let settings = BrokerSettings::new(state.node.settings.raw_config.clone()).unwrap();
    let error = Broker::start(settings).await.unwrap_err().to_string();
    assert!(error.contains(remedy), "{error}");
    assert_eq!(fs::read(&file).unwrap(), before);
}

#[apply(simulated_test!)]
async fn clients_can_neither_read_nor_change_the_state_topic() {
    let broker =
        TestBroker::start_with(|c| c.validate_system_topic_when_update_topic = false).await;
    consume(&broker.admin, 1).await;
    broker.broker.state.state_log.flush().unwrap();
    let appended = || {
        broker
            .broker
            .state
            .store
            .cached_end_offset(STATE_TOPIC, 0)
            .unwrap()
    };
    let records = appended();
    let pulled = broker.admin.pull("G", STATE_TOPIC, 0, 0).await;
    assert_eq!(pulled.code, response_code::TOPIC_NOT_EXIST);

    let send = harness::send_request(STATE_TOPIC, 0, 1, "", b"m");
    assert_eq!(
        broker.admin.send(send).await.code,
        response_code::NO_PERMISSION
    );
    for request in [code::UPDATE_AND_CREATE_TOPIC, code::DELETE_TOPIC_IN_BROKER] {
        let response = broker.admin.call(request, &[("topic", STATE_TOPIC)]).await;
        assert_ne!(response.code, response_code::SUCCESS);
    }

    broker.admin.ok(code::CLEAN_UNUSED_TOPIC, &[]).await;
    assert_eq!(appended(), records);
    broker.stop().await;
}

#[apply(simulated_test!)]
async fn a_slave_gets_the_reset_and_the_deletion_that_it_has_missed() {
    let directory = tempfile::tempdir().unwrap();
    let (master, copy) = pair(directory.path(), "ASYNC_MASTER").await;
    let client = RecordingClient::of(&master);
    consume(&client, 5).await;
    eventually("the slave's offset", async || offset(&copy) == Some(5)).await;
    copy.shutdown().await;
    reset_to_start(&client).await;

    let copy = spawn_broker(slave(directory.path(), 1)).await;
    points_at(&copy, &master);
    eventually("the reset", async || offset(&copy) == Some(0)).await;
    delete_and_create(&client).await;
    eventually("the deletion", async || {
        (end(&copy), offset(&copy)) == (0, None)
    })
    .await;
    client.produce("T", 0, "new", "").await;
    eventually("the new topic's message", async || end(&copy) == 1).await;
    copy.shutdown().await;
    master.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_slave_learns_offsets_and_queue_ends_whose_records_have_expired() {
    let directory = tempfile::tempdir().unwrap();
    let master = start_broker(master(directory.path(), "ASYNC_MASTER")).await;
    master
        .state
        .update_config(|config| config.file_reserved_time = 0);
    let client = RecordingClient::of(&master);
    consume(&client, 5).await;
    let filler = "x".repeat(usize::try_from(SEGMENT / 2).unwrap());
    for _ in 0..4 {
        client.produce("filler", 0, &filler, "").await;
    }
    let store = &master.state.store;
    eventually("the messages expire", async || {
        store.delete_expired_now();
        store.min_offset("T", 0) == 5
    })
    .await;

    let copy = spawn_broker(slave(directory.path(), 1)).await;
    points_at(&copy, &master);
    eventually("the slave has the log", async || level(&master, &copy)).await;
    eventually("its state", async || {
        (end(&copy), offset(&copy)) == (5, Some(5))
    })
    .await;
    copy.shutdown().await;
    master.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_recall_succeeds_only_if_the_slave_of_a_synchronous_master_has_it() {
    let directory = tempfile::tempdir().unwrap();
    let (master, copy) = pair(directory.path(), "SYNC_MASTER").await;
    master
        .state
        .update_config(|config| config.recall_message_enable = true);
    let client = RecordingClient::of(&master);
    client.create_topic("T", 1).await;
    let mut handles = Vec::new();
    for _ in 0..2 {
        let send = harness::send_request("T", 0, 1, "TIMER_DELAY_SEC\u{1}3600\u{2}", b"m");
        let response = client.send(send).await;
        handles.push(response.ext("recallHandle").unwrap().to_owned());
    }
    let recall = async |handle: &str| {
        let fields = [("topic", "T"), ("recallHandle", handle)];
        client.call(code::RECALL_MESSAGE, &fields).await.code
    };
    // Recall twice, to simulate a client that retries its request.
    for _ in 0..2 {
        assert_eq!(recall(&handles[0]).await, response_code::SUCCESS);
    }
    let timers = &master.state.timers;
    eventually("the index", async || timers.delivery_lag().1 == 0).await;
    assert_eq!(timers.undelivered(), Some(1));

    copy.shutdown().await;
    eventually("the slave is gone", async || !has_slave(&master)).await;
    assert_eq!(
        recall(&handles[1]).await,
        response_code::SLAVE_NOT_AVAILABLE
    );
    master.shutdown().await;
}

fn queues(broker: &Broker, topic: &str) -> Option<i32> {
    let topic = broker.state.metadata.topics.get(topic)?;
    Some(topic.config.read_queue_nums)
}

#[apply(simulated_test!)]
async fn a_promoted_slave_has_every_change_of_topics_and_groups_that_was_acknowledged() {
    let directory = tempfile::tempdir().unwrap();
    let (first, copy) = pair(directory.path(), "SYNC_MASTER").await;
    let client = RecordingClient::of(&first);
    let is_copied = || {
        let end = first.state.state_log.flush_metadata().unwrap();
        assert!(end > 0 && first.state.replicas.replicated_position() >= end);
    };
    for (topic, queues) in [("T", 8), ("Gone", 1), ("T", 2)] {
        client.create_topic(topic, queues).await;
        is_copied();
    }
    client.create_group("G").await;
    is_copied();
    client.produce("MadeBySend", 0, "m", "").await;
    is_copied();
    let fields = [("topic", "Gone")];
    client.ok(code::DELETE_TOPIC_IN_BROKER, &fields).await;
    copy.shutdown().await;
    first.shutdown().await;

    let volume = directory.path().join("slave1");
    fs::remove_dir_all(volume.join("config")).unwrap();
    let promoted = start_broker(config(&volume)).await;
    let found = ["T", "Gone", "MadeBySend"].map(|topic| queues(&promoted, topic));
    assert_eq!(found, [Some(2), None, queues(&first, "MadeBySend")]);
    assert!(promoted.state.metadata.groups.find("G").is_some());
    promoted.shutdown().await;
}

#[apply(simulated_test!)]
async fn the_log_replaces_an_older_file_of_topics_but_not_one_that_was_edited() {
    let first = TestBroker::start().await;
    consume(&first.admin, 5).await;
    let root = first.broker.state.node.settings.store_root.clone();
    let file = root.join("config/topics.json");
    let older = eventually("the file has the topic", async || {
        fs::read_to_string(&file)
            .ok()
            .filter(|text| text.contains("\"T\""))
    })
    .await;

    first.admin.create_topic("T", 3).await;
    let mut directory = first.stop().await;
    let edited = without_checksum(&older).replace("\"readQueueNums\": 1,", "\"readQueueNums\": 2,");
    for (text, expected) in [(older, 3), (edited, 2)] {
        fs::write(&file, text).unwrap();
        fs::remove_file(root.join("config/consumerOffset.json")).unwrap();
        for _ in 0..2 {
            let broker = TestBroker::builder().directory(directory).start().await;
            let found = (queues(&broker.broker, "T"), offset(&broker.broker));
            assert_eq!(found, (Some(expected), Some(5)));
            directory = broker.stop().await;
        }
    }
}

#[apply(simulated_test!)]
async fn a_log_that_ends_within_a_batch_of_due_messages_delivers_each_once() {
    const MESSAGES: i64 = 5;
    for delay in ["DELAY\u{1}17\u{2}", "TIMER_DELAY_SEC\u{1}3600\u{2}"] {
        let clock = Arc::new(AdjustableClock::default());
        let start = || TestBroker::builder().clock(Arc::clone(&clock));
        let first = start().start().await;
        first.admin.create_topic("T", 1).await;
        for n in 0..MESSAGES {
            first.admin.produce("T", 0, &n.to_string(), delay).await;
        }
        // Advance the clock while the broker is stopped, so that all messages are due when it
        // starts again.
        let directory = first.stop().await;
        clock.set_forward(Duration::from_hours(2));
        let second = start().directory(directory).start().await;
        eventually("all are due", async || end(&second.broker) == MESSAGES).await;
        let state = Arc::clone(&second.broker.state);
        let cut = state.store.query_consume_queue("T", 0, 2, 1).unwrap()[0].0;
        let directory = keep_only_the_log(second).await;
        let mut copy = state.node.settings.raw_config.clone();
        (copy.broker_role, copy.broker_id) = (BrokerRole::Slave, 1);
        let copy = start_broker(copy).await;
        copy.state.store.truncate_to(cut.unsigned_abs()).unwrap();
        copy.shutdown().await;

        let third = start().directory(directory).start().await;
        let state = &third.broker.state;
        eventually("nothing waits", async || {
            let by_level: i64 = state
                .schedule
                .waiting()
                .iter()
                .map(|l| l.message_count)
                .sum();
            by_level == 0 && state.timers.undelivered() == Some(0) && end(&third.broker) >= MESSAGES
        })
        .await;
        let bodies = TestClient::of(&third.broker).bodies(0).await;
        assert_eq!(bodies, ["0", "1", "2", "3", "4"], "{delay}");
        third.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_of_a_delay_level_outlives_its_file_and_is_not_early() {
    let clock = Arc::new(AdjustableClock::default());
    let broker = TestBroker::builder().clock(Arc::clone(&clock));
    let broker = broker.start().await;
    let state = &broker.broker.state;
    state.update_config(|config| config.file_reserved_time = 0);
    let store = &state.store;
    let client = &broker.admin;
    client.create_topic("T", 1).await;
    client.produce("T", 0, "late", "DELAY\u{1}18\u{2}").await;
    let filler = "x".repeat(60_000);

    while store.written_offset() < 2 * store.segment_size() {
        client.produce("filler", 0, &filler, "").await;
    }
    eventually("its file is deleted", async || {
        store.delete_expired_now();
        store.min_phy_offset() > 0
    })
    .await;
    clock.set_forward(Duration::from_hours(1));
    client
        .produce("T", 0, "early", "TIMER_DELAY_MS\u{1}1\u{2}")
        .await;
    eventually("the other one", async || end(&broker.broker) > 0).await;
    clock.set_forward(Duration::from_hours(3));
    eventually("it is due", async || end(&broker.broker) == 2).await;

    let bodies = TestClient::of(&broker.broker).bodies(0).await;
    assert_eq!(bodies, ["early", "late"]);
    broker.stop().await;
}

/// A disk on which the removal of a topic's queues waits while `removal_gate` is locked.
#[derive(Default)]
struct GatedDisk {
    removal_gate: tokio::sync::Mutex<()>,
    has_removal_begun: AtomicBool,
}

impl Disk for GatedDisk {
    fn update_directory(&self, update: DirectoryUpdate<'_>) -> io::Result<()> {
        if let DirectoryUpdate::RemoveDirAll(path) = update
            && path.ends_with("consumequeue/T")
        {
            self.has_removal_begun.store(true, Ordering::SeqCst);
            drop(self.removal_gate.blocking_lock());
        }
        RealDisk.update_directory(update)
    }

    fn write_at(&self, file: &File, buffers: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        RealDisk.write_at(file, buffers, position)
    }

    fn sync_data(&self, file: &File) -> io::Result<()> {
        RealDisk.sync_data(file)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_state_log_is_usable_while_the_queues_of_a_deleted_topic_are_removed() {
    let disk = Arc::new(GatedDisk::default());
    let rig = TestBroker::builder().disk(disk.clone()).start().await;
    consume(&rig.admin, 1).await;

    let closed_gate = disk.removal_gate.lock().await;
    let fields = [("topic", "T")];
    let deletion = rig.admin.ok(code::DELETE_TOPIC_IN_BROKER, &fields);
    let client = rig.client();
    tokio::join!(deletion, async {
        eventually("the removal has begun", async || {
            disk.has_removal_begun.load(Ordering::SeqCst)
        })
        .await;

        // Both requests wait until the state log has recorded their topic.
        client.create_topic("created", 1).await;
        client.produce("auto-created", 0, "message", "").await;

        let creation = client.call(code::UPDATE_AND_CREATE_TOPIC, &fields).await;
        assert!(!creation.is_success());
        drop(closed_gate);
    });

    client.create_topic("T", 1).await;
    let (_, queue_offset) = client.produce("T", 0, "message", "").await;
    assert_eq!(queue_offset, 0);
    rig.stop().await;
}

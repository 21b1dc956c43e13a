//! Tests that take over the data directory of an earlier broker. Either the directory's metadata
//! does not match its log, or its topics need an unsupported kind of storage.

use std::fs;
use std::path::Path;

use broker::{Broker, BrokerSettings};
use harness::{pull_request, send_request, small_config, start_broker};
use protocol::message::MessageRecordView;
use protocol::{RemotingCommand, request_code, response_code};

use crate::support::TestClient;

fn write_config(store: &Path, file: &str, text: &str) {
    fs::create_dir_all(store.join("config")).unwrap();
    fs::write(store.join("config").join(file), text).unwrap();
}

async fn send(client: &TestClient, properties: &str, body: &[u8]) {
    let sent = client.call(send_request("T", 0, 1, properties, body)).await;
    assert_eq!(sent.code, response_code::SUCCESS, "{:?}", sent.remark);
}

async fn body_at(client: &TestClient, offset: i64) -> Vec<u8> {
    let response = client
        .call(pull_request("G", "T", 0, offset, "*", 20_000))
        .await;
    let record = MessageRecordView::parse(&response.body).unwrap();
    record.body.to_vec()
}

async fn committed(client: &TestClient, topic: &str) -> Option<String> {
    let request = RemotingCommand::request(request_code::QUERY_CONSUMER_OFFSET)
        .with_ext("consumerGroup", "G")
        .with_ext("topic", topic)
        .with_ext("queueId", "0");
    let response = client.call(request).await;
    response.ext("offset").map(str::to_owned)
}

/// Covers a store whose log was removed while `config/` was kept, or whose `config/` came from
/// another cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn offsets_beyond_an_empty_log_lose_no_message() {
    let directory = tempfile::tempdir().unwrap();
    let delays = r#"{"dataVersion":{"counter":1},"offsetTable":{1:100,2:100}}"#;
    write_config(directory.path(), "delayOffset.json", delays);
    let offsets = r#"{"offsetTable":{"T@G":{0:100},"%RETRY%G@G":{0:3}}}"#;
    write_config(directory.path(), "consumerOffset.json", offsets);
    let broker = start_broker(small_config(directory.path())).await;
    let client = TestClient::of(&broker);
    assert_eq!(committed(&client, "T").await.as_deref(), Some("0"));
    assert_eq!(committed(&client, "%RETRY%G").await.as_deref(), Some("0"));
    send(&client, "DELAY\u{1}1\u{2}", b"first").await;
    assert_eq!(body_at(&client, 0).await, b"first");
    send(&client, "DELAY\u{1}1\u{2}", b"second").await;
    assert_eq!(body_at(&client, 1).await, b"second");
    broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_offset_beyond_a_queue_is_not_returned_while_the_queue_is_unreadable() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(small_config(directory.path())).await;
    send(&TestClient::of(&broker), "", b"only").await;
    broker.shutdown().await;
    let offsets = r#"{"offsetTable":{"T@G":{0:100}}}"#;
    write_config(directory.path(), "consumerOffset.json", offsets);

    let broker = start_broker(small_config(directory.path())).await;
    let client = TestClient::of(&broker);
    let queue = directory.path().join("consumequeue/T/0");
    let moved = directory.path().join("moved");
    fs::rename(&queue, &moved).unwrap();
    std::os::unix::fs::symlink(&queue, &queue).unwrap();
    assert_ne!(committed(&client, "T").await.as_deref(), Some("100"));
    fs::remove_file(&queue).unwrap();
    fs::rename(&moved, &queue).unwrap();
    assert_eq!(committed(&client, "T").await.as_deref(), Some("1"));
    broker.shutdown().await;
}

/// Like `offsets_beyond_an_empty_log_lose_no_message`, but for timer messages. The progress of
/// their delivery is stored in `timers/`, or in `config/` by Apache's broker.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timer_progress_beyond_an_empty_log_loses_no_message() {
    let directory = tempfile::tempdir().unwrap();
    let in_a_moment = "TIMER_DELAY_MS\u{1}1\u{2}";
    for lost in [
        &[][..],
        &["commitlog", "consumequeue"],
        &["commitlog", "consumequeue", "timers"],
    ] {
        for directory in lost.iter().map(|name| directory.path().join(name)) {
            fs::remove_dir_all(directory).unwrap();
        }
        let broker = start_broker(small_config(directory.path())).await;
        let client = TestClient::of(&broker);
        for (offset, body) in [(0, b"first"), (1, b"other")] {
            send(&client, in_a_moment, body).await;
            assert_eq!(body_at(&client, offset).await, body, "without {lost:?}");
        }
        broker.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn topics_whose_settings_were_lost_are_detected_at_the_start() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(small_config(directory.path())).await;
    send(&TestClient::of(&broker), "", b"a").await;
    assert_eq!(broker.state.topics_without_settings(), [""; 0]);
    broker.shutdown().await;
    write_config(directory.path(), "topics.json", "{}");
    let broker = start_broker(small_config(directory.path())).await;
    assert_eq!(broker.state.topics_without_settings(), ["T"]);
    broker.shutdown().await;
}

/// The master restarts without the messages that a consumer has already read. The consumer keeps
/// running, and still has its old offset in memory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_consumer_gets_the_messages_sent_after_the_log_was_lost() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(small_config(directory.path())).await;
    let client = TestClient::of(&broker);
    for body in [b"a", b"b"] {
        send(&client, "", body).await;
    }
    broker.shutdown().await;
    let broker = start_broker(small_config(directory.path())).await;
    let client = TestClient::of(&broker);

    for body in [b"c", b"d", b"e"] {
        send(&client, "", body).await;
    }
    let next = async |flags: &str, committed: &str| {
        let request = pull_request("TOOLS_CONSUMER", "T", 0, 100, "*", 0)
            .with_ext("sysFlag", flags)
            .with_ext("commitOffset", committed);
        let response = client.call(request).await;
        assert_eq!(response.code, response_code::PULL_OFFSET_MOVED);
        response.ext("nextBeginOffset").map(str::to_owned)
    };

    let subscription = "4";
    let with_commit = "5";
    assert_eq!(next(with_commit, "100").await.as_deref(), Some("2"));
    // The next two pulls also ask for an offset beyond the queue's end. Unlike the previous pull,
    // they commit no offset beyond that end. Such a consumer may just want to start at the end of
    // the queue, so the broker responds with the end offset.
    assert_eq!(next(with_commit, "5").await.as_deref(), Some("5"));
    assert_eq!(next(subscription, "100").await.as_deref(), Some("5"));
    broker.shutdown().await;
}

/// The log was replaced by an older copy, or lost its end. The stored offsets then lie beyond the
/// ends of their queues, and must be moved back to those ends.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn offsets_beyond_shortened_queues_continue_at_their_end() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(small_config(directory.path())).await;
    let client = TestClient::of(&broker);
    send(&client, "", b"plain").await;
    send(&client, "DELAY\u{1}1\u{2}", b"delayed").await;
    assert_eq!(body_at(&client, 1).await, b"delayed");

    broker.shutdown().await;
    write_config(
        directory.path(),
        "delayOffset.json",
        r#"{"offsetTable":{1:100}}"#,
    );
    let offsets = r#"{"offsetTable":{"T@G":{0:100}}}"#;
    write_config(directory.path(), "consumerOffset.json", offsets);
    let broker = start_broker(small_config(directory.path())).await;
    let client = TestClient::of(&broker);
    assert_eq!(committed(&client, "T").await.as_deref(), Some("2"));

    send(&client, "DELAY\u{1}1\u{2}", b"next").await;
    // Messages that were delivered before are not delivered again.
    assert_eq!(body_at(&client, 2).await, b"next");
    broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn topics_that_need_another_kind_of_storage_are_refused() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(small_config(directory.path())).await;
    let client = TestClient::of(&broker);
    let create = RemotingCommand::request(request_code::UPDATE_AND_CREATE_TOPIC)
        .with_ext("topic", "batches")
        .with_ext("readQueueNums", "1")
        .with_ext("writeQueueNums", "1")
        .with_ext("perm", "6")
        .with_ext("attributes", "+queue.type=BatchCQ");
    let refused = client.call(create).await;
    assert_eq!(refused.code, response_code::INVALID_PARAMETER);
    let remark = refused.remark.unwrap();
    assert!(remark.contains("queue.type=BatchCQ"), "{remark}");
    assert!(broker.state.metadata.topics.get("batches").is_none());
    broker.shutdown().await;

    let topics = r#"{"dataVersion":{"counter":1},"topicConfigTable":{"batches":{"attributes":{"queue.type":"BatchCQ"},
        "perm":6,"readQueueNums":1,"writeQueueNums":1,"topicName":"batches"}}}"#;
    write_config(directory.path(), "topics.json", topics);
    let config = BrokerSettings::new(small_config(directory.path())).unwrap();
    let error = Broker::start(config).await.unwrap_err().to_string();
    assert!(
        error.contains("topics.json cannot be taken over: topic batches has queue.type"),
        "{error}"
    );
    // The refused start leaves no `abort` file, so the earlier broker can use the directory again
    // as if it had been stopped cleanly.
    assert!(!directory.path().join("abort").exists());
    let kept = fs::read_to_string(directory.path().join("config/topics.json")).unwrap();
    assert_eq!(kept, topics);
}

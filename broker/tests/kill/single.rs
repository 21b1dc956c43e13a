//! Tests that kill a single broker.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use broker_core::metadata::topic::STATE_TOPIC;
use harness::{RecordingClient, TIMEOUT, eventually, free_port};
use remoting::client::RemotingClient;
use rustix::process::{Pid, Signal, kill_process};
use store::{MessageStore, PutMessage, StoreConfig, SystemClock, TagsCode};

use crate::common::load::{LoadGenerator, check, message, place, read_all};
use crate::common::process::BrokerProcess;

const SENDERS: u64 = 8;
const ROUNDS: u64 = 3;
/// The minimum number of messages that are acknowledged before the broker is killed. Each round of
/// the test adds a different number of messages to this minimum.
const ACKNOWLEDGED_BEFORE_KILL: u64 = 400;

/// Writes the broker's properties file. Returns the path of the file and the broker's address.
fn conf_in(dir: &Path, flush: &str) -> (PathBuf, String) {
    let conf = dir.join("broker.conf");
    let port = free_port();
    fs::write(
        &conf,
        format!(
            "brokerName=kill\nbrokerClusterName=kill\nbrokerIP1=127.0.0.1\nbindAddress=127.0.0.1\nlistenPort={port}\nhttpPort=0\nstorePathRootDir={}\nmappedFileSizeCommitLog=1048576\nflushDiskType={flush}\n",
            dir.join("store").display(),
        ),
    )
    .unwrap();
    (conf, format!("127.0.0.1:{port}"))
}

async fn storm(flush: &str) {
    let dir = tempfile::tempdir().unwrap();
    let (conf, address) = conf_in(dir.path(), flush);
    let mut broker = BrokerProcess::start(&conf);
    let load = LoadGenerator::start(std::slice::from_ref(&address), SENDERS);
    for round in 0..ROUNDS {
        load.acknowledged(ACKNOWLEDGED_BEFORE_KILL + round * 137)
            .await;
        broker.kill();
        broker = BrokerProcess::start(&conf);
        let acknowledged = load.so_far();
        let found = read_all(&address).await;
        check(&format!("{flush}, round {round}"), &acknowledged, &found);
    }
    let acknowledged = load.stop().await;
    check(flush, &acknowledged, &read_all(&address).await);
}

/// If an acknowledged send has auto-created a topic, the topic must be as durable as the sent
/// message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_topic_auto_created_by_an_acknowledged_send_survives_a_kill() {
    for round in 0..ROUNDS {
        let dir = tempfile::tempdir().unwrap();
        let (conf, address) = conf_in(dir.path(), "ASYNC_FLUSH");
        let broker = BrokerProcess::start(&conf);
        let client = RemotingClient::default();
        let response = client.invoke(&address, message("first"), TIMEOUT).await;
        let response = response.unwrap();
        assert!(place(&response).is_some(), "{:?}", response.remark);
        broker.kill();
        let _broker = BrokerProcess::start(&conf);
        let found = read_all(&address).await;
        assert_eq!(
            found.into_values().collect::<Vec<_>>(),
            ["first"],
            "round {round}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kill_under_load_loses_nothing_acknowledged_with_async_flush() {
    storm("ASYNC_FLUSH").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kill_under_load_loses_nothing_acknowledged_with_sync_flush() {
    storm("SYNC_FLUSH").await;
}

/// The number of delayed messages that the test sends. The test kills the broker at several points
/// during their delivery.
const DELAYED: usize = 300;
const KILLED_AT: [usize; 2] = [1, DELAYED / 2];

/// After a kill a delayed message may be delivered twice, but none may be lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delayed_messages_that_were_acknowledged_arrive_across_kills() {
    let dir = tempfile::tempdir().unwrap();
    let (conf, address) = conf_in(dir.path(), "ASYNC_FLUSH");
    let mut broker = BrokerProcess::start(&conf);
    let client = RemotingClient::default();
    for n in 0..DELAYED {
        let mut message = message(&format!("delayed {n}"));
        let properties = "DELAY\u{1}1\u{2}".to_owned();
        message
            .ext_fields
            .insert("properties".to_owned(), properties);
        let response = client.invoke(&address, message, TIMEOUT).await.unwrap();
        assert!(place(&response).is_some(), "{:?}", response.remark);
    }

    let arrived = async || {
        let found = read_all(&address).await;
        found.into_values().collect::<BTreeSet<String>>().len()
    };
    for at in KILLED_AT {
        eventually("some of the delayed", async || arrived().await >= at).await;
        broker.kill();
        broker = BrokerProcess::start(&conf);
    }

    eventually("all of the delayed", async || arrived().await == DELAYED).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metadata_files_have_all_confirmed_changes_after_a_stop_or_an_export() {
    let dir = tempfile::tempdir().unwrap();
    let (conf, address) = conf_in(dir.path(), "ASYNC_FLUSH");
    let files = ["topics.json", "subscriptionGroup.json"]
        .map(|name| dir.path().join("store/config").join(name));
    let read = || {
        files
            .each_ref()
            .map(|file| fs::read_to_string(file).unwrap())
    };
    let export = || {
        let mut command = Command::new(env!("CARGO_BIN_EXE_mqbroker"));
        command
            .args(["--export-metadata", "-c"])
            .arg(&conf)
            .output()
            .unwrap()
    };
    let create = async |prefix: &str| {
        let client = RecordingClient::new(address.parse().unwrap());
        for name in (0..3).map(|n| format!("{prefix}-{n}")) {
            client.create_topic(&name, 1).await;
            client.create_group(&name).await;
        }
    };
    assert!(!export().status.success(), "there is no store");
    let mut broker = BrokerProcess::start(&conf);
    create("stopped").await;
    kill_process(Pid::from_child(&broker.0), Signal::TERM).unwrap();
    eventually("the broker stops", async || broker.0.try_wait().unwrap()).await;
    let before = read();
    before
        .iter()
        .for_each(|text| assert!(text.contains("stopped-2")));

    let broker = BrokerProcess::start(&conf);
    create("killed").await;
    assert!(!export().status.success(), "the store is in use");
    broker.kill();
    // Restore the old content of the metadata files, as if the broker had been killed before it
    // could update them.
    for (file, text) in files.iter().zip(before) {
        fs::write(file, text).unwrap();
    }
    let exported = export();
    assert!(exported.status.success(), "{exported:?}");
    read()
        .iter()
        .for_each(|text| assert!(text.contains("killed-2")));

    append_damaged_state_record(&dir.path().join("store"));
    let refused = export();
    let error = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success(), "{refused:?}");
    assert!(error.contains("missing or damaged"), "{error}");
}

fn append_damaged_state_record(root: &Path) {
    let store = MessageStore::open(StoreConfig::new(root), Arc::new(SystemClock)).unwrap();
    let host = "127.0.0.1:10911".parse().unwrap();
    let record = PutMessage {
        queue: &store.queue(STATE_TOPIC, 0).unwrap(),
        flag: 0,
        sys_flag: 0,
        born_timestamp: 0,
        born_host: host,
        store_host: host,
        reconsume_times: 0,
        body: b"\0",
        properties: b"",
        tags_code: TagsCode::Hash(0),
        unique_key: "",
        keys: "",
    };
    store.append(&[record]).unwrap();
    store.drive_blocking();
    store.shutdown();
}

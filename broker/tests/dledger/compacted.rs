//! Tests that all members of a dledger group keep compacted topics and light queues when old log
//! files are deleted and when the leader changes.

use std::collections::BTreeMap;

use harness::{TIMEOUT, apply, eventually, simulated_test};
use protocol::body::TopicConfig;
use protocol::response_code;
use remoting::client::RemotingClient;

use crate::common::load::message;
use crate::group::DLedgerCluster;
use crate::metadata::expire_log;

const STATE: &str = "state";
const LIGHT: &str = "%LMQ%all";
const KEYS: usize = 40;

#[apply(simulated_test!)]
async fn the_newest_message_of_each_key_stays_on_all_members() {
    let dir = tempfile::tempdir().unwrap();
    let more =
        "fileReservedTime=1\ncleanResourceInterval=50\nenableLmq=true\nenableMultiDispatch=true\n";
    let mut cluster = DLedgerCluster::start(dir.path(), 3, "ASYNC_FLUSH", more).await;
    cluster.all_sure().await;
    let leader = cluster.taking().await;
    let address = cluster.nodes[leader].address.clone();
    let config = TopicConfig::new(STATE, 1, 6);
    let policy = Some("+cleanup.policy=COMPACTION");
    let created = cluster.admin.change_topic(&address, &config, policy);
    created.await.unwrap();
    let client = RemotingClient::default();
    let mut expected = BTreeMap::new();
    for n in 0..2 * KEYS {
        let key = format!("k{}", n % KEYS);
        let value = format!("value {n}");
        let properties = format!("KEYS\u{1}{key}\u{2}INNER_MULTI_DISPATCH\u{1}{LIGHT}\u{2}");
        let request = message(&value)
            .with_ext("topic", STATE)
            .with_ext("queueId", "0")
            .with_ext("properties", properties);
        let response = client.invoke(&address, request, TIMEOUT).await.unwrap();
        assert_eq!(
            response.code,
            response_code::SUCCESS,
            "{:?}",
            response.remark
        );
        expected.insert(key, value);
    }
    for node in &cluster.nodes {
        eventually("the light queue on each member", async || {
            let max = cluster.admin.max_offset(&node.address, LIGHT, 0).await;
            max.is_ok_and(|max| max == 2 * KEYS as i64)
        })
        .await;
    }
    let end = cluster.status(leader).await.unwrap().last_offset;
    let body = "x".repeat(60_000);
    eventually("the old files to go on all members", async || {
        for _ in 0..4 {
            let response = client.invoke(&address, message(&body), TIMEOUT).await;
            assert_eq!(response.unwrap().code, response_code::SUCCESS);
        }
        let mut deleted = true;
        for node in &cluster.nodes {
            expire_log(node);
            let asked = cluster.admin.delete_expired_commit_log(&node.address);
            asked.await.unwrap();
            let info = cluster.admin.broker_runtime_info(&node.address).await;
            deleted &= info.unwrap().commit_log_min_offset.unwrap() > end;
        }
        deleted
    })
    .await;

    cluster.nodes[leader].kill();
    let next = cluster.taking().await;
    let address = &cluster.nodes[next].address;
    let mut state = BTreeMap::new();
    let max = cluster.admin.max_offset(address, STATE, 0);
    let max = max.await.unwrap();
    eventually("only the copies to be left", async || {
        let min = cluster.admin.min_offset(address, STATE, 0).await;
        min.is_ok_and(|min| min >= 2 * KEYS as i64)
    })
    .await;
    let mut offset = cluster.admin.min_offset(address, STATE, 0).await.unwrap();
    while offset < max {
        let (messages, header) = cluster
            .admin
            .pull(address, STATE, 0, offset, 32)
            .await
            .unwrap();
        offset = header.next_begin_offset;
        for message in messages {
            let value = String::from_utf8(message.body).unwrap();
            state.insert(message.properties["KEYS"].clone(), value);
        }
    }
    assert_eq!(state, expected);
    cluster.end().await;
}

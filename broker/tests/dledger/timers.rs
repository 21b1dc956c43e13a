//! Messages with an arbitrary delivery time, across a change of leader.

use std::collections::BTreeSet;

use harness::{TIMEOUT, apply, eventually, simulated_test};
use protocol::response_code;
use remoting::client::RemotingClient;

use crate::common::load::{TOPIC, message};
use crate::group::DLedgerCluster;

const MESSAGES: usize = 20;

#[apply(simulated_test!)]
async fn a_new_leader_delivers_the_remaining_timer_messages() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = DLedgerCluster::start(dir.path(), 3, "ASYNC_FLUSH", "").await;
    cluster.all_sure().await;
    let old = cluster.taking().await;
    let client = RemotingClient::default();
    let address = cluster.nodes[old].address.clone();
    let send = async |body: &str, seconds: usize| {
        let properties = format!("UNIQ_KEY\u{1}U{body}\u{2}TIMER_DELAY_SEC\u{1}{seconds}\u{2}");
        let request = message(body)
            .with_ext("queueId", "0")
            .with_ext("properties", properties);
        let response = client.invoke(&address, request, TIMEOUT).await.unwrap();
        assert_eq!(
            response.code,
            response_code::SUCCESS,
            "{:?}",
            response.remark
        );
    };
    let delivered = async |at: usize| {
        let address = &cluster.nodes[at].address;
        let max = cluster.admin.max_offset(address, TOPIC, 0).await;
        max.unwrap_or(0)
    };
    send("first", 1).await;
    eventually("the first message", async || delivered(old).await == 1).await;
    let mut expected = BTreeSet::from(["first".to_owned()]);
    for n in 0..MESSAGES {
        let body = n.to_string();
        send(&body, 3).await;
        expected.insert(body);
    }

    cluster.nodes[old].kill();
    let new = cluster.taking().await;
    eventually("all messages at the new leader", async || {
        let address = &cluster.nodes[new].address;
        let (messages, _) = match cluster.admin.pull(address, TOPIC, 0, 0, 32).await {
            Ok(pulled) => pulled,
            Err(_) => return false,
        };
        let bodies = messages
            .into_iter()
            .map(|m| String::from_utf8(m.body).unwrap());
        bodies.collect::<BTreeSet<_>>() == expected
    })
    .await;
    let address = &cluster.nodes[new].address;
    let deliveries = cluster.admin.max_offset(address, TOPIC, 0).await.unwrap();
    assert_eq!(deliveries, 1 + MESSAGES as i64, "none comes twice");
    cluster.end().await;
}

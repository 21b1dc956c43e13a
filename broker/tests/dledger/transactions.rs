//! Transactions during a change of the leader. The new leader must ask the producers about open
//! half messages, and a repeated commit must have no effect.

use std::sync::Arc;

use harness::{TIMEOUT, apply, eventually, simulated_test};
use protocol::{RemotingCommand, request_code, response_code};
use remoting::client::RemotingClient;
use runtime::sync::Mutex;

use crate::common::load::{TOPIC, message};
use crate::group::DLedgerCluster;

const COMMIT: &str = "8";

pub(crate) fn half_message(body: &str) -> RemotingCommand {
    let now = runtime::time::unix_ms();
    let properties = format!("UNIQ_KEY\u{1}U{body}\u{2}TRAN_MSG\u{1}true\u{2}PGROUP\u{1}P\u{2}");
    message(body)
        .with_ext("queueId", "0")
        .with_ext("sysFlag", "4")
        .with_ext("bornTimestamp", now.to_string())
        .with_ext("properties", properties)
}

pub(crate) fn commit(queue_offset: &str, position: &str) -> RemotingCommand {
    RemotingCommand::request(request_code::END_TRANSACTION)
        .with_ext("producerGroup", "P")
        .with_ext("tranStateTableOffset", queue_offset)
        .with_ext("commitLogOffset", position)
        .with_ext("commitOrRollback", COMMIT)
}

#[apply(simulated_test!)]
async fn a_new_leader_checks_open_transactions_and_remembers_decided_ones() {
    let dir = tempfile::tempdir().unwrap();
    let more = "transactionCheckInterval=100\ntransactionTimeOut=0\ntransactionCheckMax=1000000\n";
    let mut cluster = DLedgerCluster::start(dir.path(), 3, "ASYNC_FLUSH", more).await;
    cluster.all_sure().await;
    let old = cluster.taking().await;
    let client = RemotingClient::default();
    let requests = Arc::new(Mutex::new(Vec::new()));
    let asked = Arc::clone(&requests);
    client.set_handler(move |_, request| {
        asked.lock().push(request);
        None
    });
    let address = cluster.nodes[old].address.clone();
    let done = client.invoke(&address, half_message("done"), TIMEOUT);
    let done = done.await.unwrap();
    let position = done.ext("msgId").unwrap();
    let position = i64::from_str_radix(&position[16..], 16)
        .unwrap()
        .to_string();
    let committed = commit(done.ext("queueOffset").unwrap(), &position);
    let ended = client.invoke(&address, committed.clone(), TIMEOUT);
    assert_eq!(ended.await.unwrap().code, response_code::SUCCESS);
    let open = client.invoke(&address, half_message("open"), TIMEOUT);
    assert_eq!(open.await.unwrap().code, response_code::SUCCESS);

    cluster.nodes[old].kill();
    let new = cluster.taking().await;
    let address = cluster.nodes[new].address.clone();
    let again = client.invoke(&address, committed, TIMEOUT).await;
    assert_eq!(again.unwrap().code, response_code::SUCCESS);
    requests.lock().clear();
    let heartbeat =
        r#"{"clientID":"p","consumerDataSet":[],"producerDataSet":[{"groupName":"P"}]}"#;
    let heartbeat = RemotingCommand::request(request_code::HEART_BEAT).with_body(heartbeat);
    let joined = client.invoke(&address, heartbeat, TIMEOUT).await;
    assert_eq!(joined.unwrap().code, response_code::SUCCESS);
    eventually("the new leader asks", async || !requests.lock().is_empty()).await;
    let request = requests.lock()[0].clone();
    assert_eq!(request.code, request_code::CHECK_TRANSACTION_STATE);
    assert_eq!(request.ext("msgId"), Some("Uopen"));
    let field = |name| request.ext(name).unwrap();
    let response = commit(field("tranStateTableOffset"), field("commitLogOffset"));
    let ended = client.invoke(&address, response, TIMEOUT).await;
    assert_eq!(ended.unwrap().code, response_code::SUCCESS);

    let (messages, _) = cluster.admin.pull(&address, TOPIC, 0, 0, 32).await.unwrap();
    let bodies: Vec<&[u8]> = messages.iter().map(|m| m.body.as_slice()).collect();
    assert_eq!(bodies, [b"done", b"open"]);
    cluster.end().await;
}

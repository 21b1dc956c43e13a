//! What slaves do besides replicating the log: the metadata that they copy, the requests that they
//! serve, and how they find their master.

use std::path::Path;
use std::sync::Arc;

use broker::{Broker, BrokerConfig};
use broker_core::leadership::{Leadership, RoleAfterStepDown};
use harness::{apply, eventually, simulated_test, start_broker};
use namesrv::NameServer;
use protocol::body::ClusterInfo;
use protocol::{RemotingCommand, json, request_code, response_code};

use super::support::*;
use crate::support::*;

/// A sync interval so long that no periodic sync happens during a test.
const NEVER_MS: i32 = 600_000;

async fn pair(dir: &Path, change: impl Fn(&mut BrokerConfig)) -> (Arc<Broker>, Arc<Broker>) {
    let mut a = master(dir, "ASYNC_MASTER");
    let mut b = slave(dir, 1);
    b.slave_sync_interval_ms = 20;
    change(&mut a);
    change(&mut b);
    let a = start_broker(a).await;
    let b = start_broker(b).await;
    points_at(&b, &a);
    eventually("the slave copied", async || {
        b.state.metadata_sync.is_master_reachable()
    })
    .await;
    (a, b)
}

fn request(code: i32, fields: &[(&str, &str)]) -> RemotingCommand {
    fields
        .iter()
        .fold(RemotingCommand::request(code), |r, (k, v)| {
            r.with_ext(*k, *v)
        })
}

fn pull(queue_offset: i64) -> RemotingCommand {
    request(
        request_code::PULL_MESSAGE,
        &[
            ("consumerGroup", "G"),
            ("topic", "T"),
            ("queueId", "0"),
            ("queueOffset", &queue_offset.to_string()),
            ("maxMsgNums", "32"),
            ("sysFlag", "4"),
            ("commitOffset", "0"),
            ("suspendTimeoutMillis", "0"),
            ("subscription", "*"),
            ("subVersion", "0"),
        ],
    )
}

fn commit(offset: i64) -> RemotingCommand {
    request(
        request_code::UPDATE_CONSUMER_OFFSET,
        &[
            ("consumerGroup", "G"),
            ("topic", "T"),
            ("queueId", "0"),
            ("commitOffset", &offset.to_string()),
        ],
    )
}

fn create_topic(name: &str) -> RemotingCommand {
    request(
        request_code::UPDATE_AND_CREATE_TOPIC,
        &[
            ("topic", name),
            ("defaultTopic", "TBW102"),
            ("readQueueNums", "3"),
            ("writeQueueNums", "3"),
            ("perm", "6"),
            ("topicFilterType", "SINGLE_TAG"),
            ("order", "false"),
        ],
    )
}

fn create_group(name: &str) -> RemotingCommand {
    RemotingCommand::request(request_code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP)
        .with_body(format!(r#"{{"groupName":"{name}","retryMaxTimes":3}}"#))
}

#[apply(simulated_test!)]
async fn a_slave_copies_topics_groups_and_offsets_and_keeps_them_over_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b) = pair(dir.path(), |_| {}).await;
    let to = TestClient::of(&a);
    to.sent("1", response_code::SUCCESS).await;
    for command in [create_topic("Other"), create_group("G"), commit(1)] {
        assert_eq!(to.call(command).await.code, response_code::SUCCESS);
    }
    eventually("topics", async || {
        b.state.metadata.topics.rows() == a.state.metadata.topics.rows()
    })
    .await;
    eventually("groups", async || {
        b.state.metadata.groups.rows() == a.state.metadata.groups.rows()
    })
    .await;
    eventually("offsets", async || {
        b.state.metadata.offsets.query("G", "T", 0) == Some(1)
    })
    .await;
    assert_eq!(
        b.state
            .metadata
            .topics
            .get("Other")
            .unwrap()
            .config
            .read_queue_nums,
        3
    );

    assert_eq!(to.call(commit(0)).await.code, response_code::SUCCESS);
    eventually("a reset", async || {
        b.state.metadata.offsets.query("G", "T", 0) == Some(0)
    })
    .await;
    let delete = request(request_code::DELETE_TOPIC_IN_BROKER, &[("topic", "Other")]);
    // Tools send the deletion to slaves too, but it has no effect on a slave.
    let response = TestClient::of(&b).call(delete.clone()).await;
    assert_eq!(response.code, response_code::SUCCESS);
    assert!(b.state.metadata.topics.get("Other").is_some());
    assert_eq!(to.call(delete).await.code, response_code::SUCCESS);
    eventually("a deletion", async || {
        b.state.metadata.topics.get("Other").is_none()
    })
    .await;

    b.shutdown().await;
    let b = start_broker(slave(dir.path(), 1)).await;
    assert!(
        b.state.metadata.topics.get("T").is_some()
            && b.state.metadata.groups.find("G").unwrap().retry_max_times == 3
    );
    assert_eq!(b.state.metadata.offsets.query("G", "T", 0), Some(0));
    b.shutdown().await;
    a.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_slave_knows_a_new_topic_without_asking_for_it() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b) = pair(dir.path(), |config| {
        config.slave_sync_interval_ms = NEVER_MS;
        config.slave_read_enable = true;
    })
    .await;
    eventually("the stream", async || has_slave(&a)).await;
    let to = TestClient::of(&a);
    to.sent("first", response_code::SUCCESS).await;
    eventually("the log", async || level(&a, &b)).await;
    eventually("the topic", async || {
        b.state.metadata.topics.get("T").is_some()
    })
    .await;

    let response = TestClient::of(&b).call(pull(0)).await;
    assert_eq!(
        response.code,
        response_code::SUCCESS,
        "{:?}",
        response.remark
    );

    b.shutdown().await;
    a.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_slave_delivers_no_delayed_message_and_knows_what_its_master_delivered() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b) = pair(dir.path(), |_| {}).await;
    let delayed = send("T", "DELAY\u{1}1\u{2}", b"later");
    assert_eq!(
        TestClient::of(&a).call(delayed).await.code,
        response_code::SUCCESS
    );

    eventually("delivered", async || a.state.store.max_offset("T", 0) == 1).await;
    eventually("copied", async || {
        level(&a, &b) && b.state.schedule.progress() == [(1, 1, 1)]
    })
    .await;
    same_queues(&a, &b);

    // From now on this broker delivers the delayed messages.
    let leadership = Leadership::of(&b.state);
    leadership.lead(leadership.prepare(), 0);
    let delayed = send("T", "DELAY\u{1}1\u{2}", b"later still");
    assert_eq!(
        TestClient::of(&b).call(delayed).await.code,
        response_code::SUCCESS
    );

    eventually("delivered there", async || {
        b.state.store.max_offset("T", 0) == 2
    })
    .await;
    b.shutdown().await;
    a.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_slave_refuses_what_only_its_master_may_do_and_serves_the_rest() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b) = pair(dir.path(), |_| {}).await;
    let to = TestClient::of(&a);
    let at = TestClient::of(&b);
    to.sent("1", response_code::SUCCESS).await;
    to.call(create_group("G")).await;
    eventually("the tables", async || {
        level(&a, &b)
            && b.state.metadata.topics.get("T").is_some()
            && b.state.metadata.groups.find("G").is_some()
    })
    .await;

    at.sent("2", response_code::SYSTEM_BUSY).await;
    for command in [create_topic("Mine"), create_group("Mine")] {
        let response = at.call(command).await;
        assert_eq!(response.code, response_code::SYSTEM_ERROR);
        assert!(response.remark.unwrap().contains("slave"));
    }
    assert!(b.state.store.written_offset() == a.state.store.written_offset());

    let lock = RemotingCommand::request(request_code::LOCK_BATCH_MQ).with_body(
        r#"{"clientId":"c","consumerGroup":"G","mqSet":[{"brokerName":"g","queueId":0,"topic":"T"}]}"#,
    );
    let heartbeat = RemotingCommand::request(request_code::HEART_BEAT).with_body(
        r#"{"clientID":"c","consumerDataSet":[{"groupName":"G"}],"producerDataSet":[]}"#,
    );
    for command in [lock, heartbeat, commit(1)] {
        assert_eq!(at.call(command).await.code, response_code::SUCCESS);
    }
    assert!(
        b.state.metadata.topics.get("%RETRY%G").is_none(),
        "its master makes it"
    );

    let refused = at.call(pull(0)).await;
    assert_eq!(refused.code, response_code::SYSTEM_BUSY);
    b.state
        .update_config(|config| config.slave_read_enable = true);
    let found = at.call(pull(0)).await;
    assert_eq!(found.code, response_code::SUCCESS);
    assert_eq!(found.ext("suggestWhichBrokerId"), Some("0"));
    // A slave evaluates filter expressions, too.
    for (expression, code) in [
        ("UNIQ_KEY IS NOT NULL", response_code::SUCCESS),
        ("UNIQ_KEY IS NULL", response_code::PULL_RETRY_IMMEDIATELY),
    ] {
        let sql = pull(0).with_ext("subscription", expression);
        let response = at.call(sql.with_ext("expressionType", "SQL92")).await;
        assert_eq!(response.code, code, "{expression}");
        assert_eq!(response.ext("nextBeginOffset"), Some("1"));
    }
    // The slave has no messages at these offsets. The master may have some, so the slave tells the
    // client to retry.
    for offset in [1, 50] {
        let nothing = at.call(pull(offset)).await;
        assert_eq!(nothing.code, response_code::PULL_RETRY_IMMEDIATELY);
        assert_eq!(nothing.ext("suggestWhichBrokerId"), Some("0"));
        assert_eq!(nothing.ext("nextBeginOffset"), Some(&*offset.to_string()));
    }
    a.shutdown().await;
    eventually("gone", async || {
        !b.state.metadata_sync.is_master_reachable()
    })
    .await;
    for offset in [1, 50] {
        let nothing = at.call(pull(offset)).await;
        assert_eq!(nothing.code, response_code::PULL_NOT_FOUND);
        assert_eq!(nothing.ext("nextBeginOffset"), Some(&*offset.to_string()));
    }
    b.shutdown().await;
}

#[apply(simulated_test!)]
async fn metadata_tables_are_paged_only_on_request() {
    let dir = tempfile::tempdir().unwrap();
    let a = start_broker(master(dir.path(), "ASYNC_MASTER")).await;
    let to = TestClient::of(&a);
    let ask = |from: usize, version: String| {
        request(
            request_code::GET_ALL_TOPIC_CONFIG,
            &[
                ("topicSeq", &from.to_string()),
                ("maxTopicNum", "3"),
                ("dataVersion", &version),
            ],
        )
    };

    let version = serde_json::to_string(a.state.metadata.topics.table().version()).unwrap();
    let total = a.state.metadata.topics.table().len();
    let mut names = Vec::new();
    while names.len() < total {
        let response = to.call(ask(names.len(), version.clone())).await;
        assert_eq!(response.ext("totalTopicNum"), Some(&*total.to_string()));
        let page: serde_json::Value = json::from_slice(&response.body).unwrap();
        let page = page["topicConfigTable"].as_object().unwrap();
        // A page has three rows. If only one row would be left for the last page, the previous page
        // takes that row too.
        let is_last = names.len() + page.len() == total;
        assert!(
            page.len() == 3 || is_last && page.len() <= 4,
            "{}",
            page.len()
        );
        names.extend(page.keys().cloned());
    }

    let expected: Vec<String> = {
        let table = a.state.metadata.topics.table();
        let mut names: Vec<_> = table.iter().map(|t| t.name().to_owned()).collect();
        names.sort();
        names
    };
    assert_eq!(names, expected);

    // If the request has a different data version, the listing restarts at the first row. A request
    // without paging gets all rows.
    let response = to.call(ask(6, String::new())).await;
    let page: serde_json::Value = json::from_slice(&response.body).unwrap();
    assert!(page["topicConfigTable"].get(&names[0]).is_some());
    let all = to
        .call(RemotingCommand::request(request_code::GET_ALL_TOPIC_CONFIG))
        .await;
    assert_eq!(all.ext("totalTopicNum"), None);
    a.shutdown().await;
}

/// Returns the ids and addresses of the group's brokers, as the name server lists them.
async fn members(name_server: &NameServer, client: &TestClient) -> Vec<(i64, String)> {
    let request = RemotingCommand::request(request_code::GET_BROKER_CLUSTER_INFO);
    let response = client
        .ask(&name_server.address().to_string(), request)
        .await;
    let info: ClusterInfo = json::from_slice(&response.body).unwrap();
    let group = info.broker_addr_table.into_values().next();
    group.map_or_else(Vec::new, |g| g.broker_addrs.into_iter().collect())
}

#[apply(simulated_test!)]
async fn brokers_of_a_group_reach_each_other_at_broker_ip2() {
    let dir = tempfile::tempdir().unwrap();
    let name_server = harness::name_server(dir.path()).await;
    let behind_a_gateway = |config: BrokerConfig| BrokerConfig {
        namesrv_addr: name_server.address().to_string(),
        // An address reserved for documentation, which never answers.
        broker_ip1: "192.0.2.10".to_owned(),
        broker_ip2: "127.0.0.1".to_owned(),
        slave_sync_interval_ms: 20,
        shutdown_drain_ms: 0,
        ..config
    };
    let a = start_broker(behind_a_gateway(master(dir.path(), "ASYNC_MASTER"))).await;
    let b = start_broker(behind_a_gateway(slave(dir.path(), 1))).await;
    assert!(a.state.node.address().starts_with("192.0.2.10:"));

    eventually("copies and follows", async || {
        b.state.metadata_sync.is_master_reachable()
            && b.state.metadata_sync.last_sync_ms() > 0
            && has_slave(&a)
    })
    .await;
    TestClient::of(&a).sent("x", response_code::SUCCESS).await;
    eventually("the log", async || level(&a, &b)).await;
    b.shutdown().await;
    a.shutdown().await;
    name_server.shutdown().await;
}

#[apply(simulated_test!)]
async fn brokers_register_with_their_role_and_a_slave_follows_its_master_to_a_new_address() {
    let dir = tempfile::tempdir().unwrap();
    let name_server = harness::name_server(dir.path()).await;
    let registered = |mut config: BrokerConfig| {
        config.namesrv_addr = name_server.address().to_string();
        config.broker_ip1 = "127.0.0.1".to_owned();
        config.slave_sync_interval_ms = 20;
        config.shutdown_drain_ms = 0;
        config
    };
    let b = start_broker(registered(slave(dir.path(), 1))).await;
    let at = TestClient::of(&b);
    eventually("registered", async || {
        b.state.node.registrar.state().registered_servers() == 1
    })
    .await;
    assert_eq!(
        members(&name_server, &at).await,
        [(1, b.state.node.address())]
    );
    assert_eq!(b.state.node.role.current().master.address, None);

    // The master starts, stops, and returns on another port. The slave must follow each time.
    for round in 0..2 {
        let a = start_broker(registered(master(dir.path(), "ASYNC_MASTER"))).await;
        eventually("learned", async || {
            b.state.node.role.current().master.address.as_deref() == Some(&*a.state.node.address())
        })
        .await;
        eventually("copies and follows", async || {
            b.state.metadata_sync.is_master_reachable() && has_slave(&a)
        })
        .await;
        TestClient::of(&a)
            .sent(&format!("{round}"), response_code::SUCCESS)
            .await;
        eventually("the log", async || level(&a, &b)).await;
        a.shutdown().await;
        drop(a);
        eventually("forgotten", async || {
            b.state.node.role.current().master.address.is_none()
        })
        .await;
    }

    let leadership = Leadership::of(&b.state);
    leadership.withdraw(0);
    eventually("unregistered", async || {
        b.state.node.registrar.state().registered_servers() == 0
    })
    .await;
    assert_eq!(members(&name_server, &at).await, []);
    leadership.lead(leadership.prepare(), 0);
    eventually("registered again", async || {
        b.state.node.registrar.state().registered_servers() == 1
    })
    .await;
    assert_eq!(
        members(&name_server, &at).await,
        [(0, b.state.node.address())]
    );
    at.sent("as a master", response_code::SUCCESS).await;
    leadership.step_down(RoleAfterStepDown::Slave(1), 0);
    eventually("the old id is gone", async || {
        members(&name_server, &at).await == [(1, b.state.node.address())]
    })
    .await;
    b.shutdown().await;
    name_server.shutdown().await;
}

//! The message traces that the broker writes for gRPC clients.

use admin::{MessageKeyKind, MessageKeyQuery};
use broker::Broker;
use harness::{TestCluster, apply, simulated_test};
use protocol::message::MessageRecordView;
use protocol::trace::{self, TRACE_TOPIC, TraceRecord, TraceType};

use super::shared_service::{PERMISSIONS, with_accounts};
use super::*;

/// A wait that is far longer than the time for which the broker buffers a trace record.
const SETTLED: Duration = Duration::from_secs(2);

fn stored_records(broker: &Broker) -> Vec<TraceRecord> {
    let store = &broker.state.store;
    let read = |offset| {
        let bytes = store.first_record_from(TRACE_TOPIC, 0, offset).unwrap()?;
        let body = MessageRecordView::parse(&bytes).unwrap().body;
        Some(trace::decode(std::str::from_utf8(body).unwrap()))
    };
    let offsets = 0..store.max_offset(TRACE_TOPIC, 0);
    offsets.filter_map(read).flatten().collect()
}

#[apply(simulated_test!)]
async fn tools_find_each_step_of_a_message_by_its_id_and_by_its_keys() {
    let port = free_port();
    let cluster = TestCluster::start_with(|config| {
        (config.grpc_server_port, config.trace_topic_enable) = (port, true);
    })
    .await;
    cluster.invoke_broker(accounts::create("T")).await;
    let client = GrpcTestClient::connect(port, "client").await;
    let system = SystemProperties {
        keys: vec!["order-1".to_owned(), "shop".to_owned()],
        ..SystemProperties::default()
    };
    client.send("T", "a", system).await;
    client.send("none", "b", SystemProperties::default()).await;
    let put_off = async |group, message: &Message| {
        let request = ChangeInvisibleDurationRequest {
            group: Some(Resource::named(group)),
            topic: Some(Resource::named("T")),
            receipt_handle: handle(message),
            message_id: "01a".to_owned(),
            invisible_duration: seconds(0),
            ..ChangeInvisibleDurationRequest::default()
        };
        let _: ChangeInvisibleDurationResponse =
            client.call("ChangeInvisibleDuration", request).await;
    };
    let push = ReceiveMessageRequest {
        auto_renew: true,
        ..poll("G", "T")
    };
    let first = client.receive(push.clone()).await.unwrap();
    put_off("G", &first[0]).await;
    let second = client.receive(push).await.unwrap();
    assert_eq!(client.acknowledge("G", "T", &second[0]).await, code::OK);
    // The broker writes no trace when it rejects an acknowledgement, or when a simple consumer
    // changes the invisible time.
    let other = client.receive(poll("H", "T")).await.unwrap();
    put_off("H", &other[0]).await;
    assert_ne!(client.acknowledge("none", "T", &other[0]).await, code::OK);
    tokio::time::sleep(SETTLED).await;

    let route = cluster.admin.require_route(TRACE_TOPIC).await.unwrap();
    let find = async |key, id| -> Vec<TraceRecord> {
        let query = MessageKeyQuery::new(TRACE_TOPIC, MessageKeyKind::Key, key, 64);
        let found = cluster.admin.query_topic(&route, &query).await.unwrap();
        found.iter().flat_map(|one| one.trace_records(id)).collect()
    };
    let records = find("01a", "01a").await;
    let steps: Vec<_> = records
        .iter()
        .map(|one| (one.trace_type, &*one.group, one.success, one.retry_times))
        .collect();
    let expected = [
        (TraceType::Pub, "T", true, 0),
        (TraceType::SubBefore, "G", false, 0),
        (TraceType::SubAfter, "G", false, 0),
        (TraceType::SubBefore, "G", false, 1),
        (TraceType::SubAfter, "G", true, 0),
        (TraceType::SubBefore, "H", false, 0),
    ];
    assert_eq!(steps, expected);
    let ids: Vec<_> = records.iter().map(|one| &one.request_id).collect();
    assert!(ids[1] == ids[2] && ids[3] == ids[4], "{ids:?}");
    assert!(ids[1] != ids[3] && ids[1] != ids[5], "{ids:?}");
    assert_eq!(find("shop", "01a").await[0], records[0]);
    assert!(!find("01b", "01b").await[0].success);

    let close = RemotingCommand::request(request_code::UPDATE_BROKER_CONFIG);
    let closed = cluster.invoke_broker(close.with_body("brokerPermission=4"));
    assert!(closed.await.is_success());
    client.send("T", "c", SystemProperties::default()).await;
    tokio::time::sleep(SETTLED).await;
    assert_eq!(find("01c", "01c").await, []);
    cluster.stop().await;
}

#[apply(simulated_test!)]
async fn traces_are_written_only_for_clients_that_may_publish_to_the_trace_topic() {
    let with_trace = PERMISSIONS.replace("own=PUB|SUB", "own=PUB|SUB, traces=PUB");
    for (accounts, is_enabled, is_on, expected) in [
        (&*with_trace, true, true, 1),
        (PERMISSIONS, true, true, 0),
        (&*with_trace, true, false, 0),
        (&*with_trace, false, true, 0),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let config = BrokerConfig {
            trace_topic_enable: is_enabled,
            trace_on: is_on,
            msg_trace_topic_name: "traces".to_owned(),
            ..with_accounts(directory.path(), accounts)
        };
        let port = config.grpc_server_port;
        let broker = start_broker(config).await;
        let administrator = accounts::client(&broker, "administrator", "secret-2");
        administrator.call(accounts::create("own")).await;
        let client = GrpcTestClient::connect(port, "client").await;
        let client = client.signed_as("somebody");
        let sent = client.send("own", "a", SystemProperties::default()).await;
        assert_eq!(sent.status.unwrap().code, code::OK);

        tokio::time::sleep(SETTLED).await;
        let stored = broker.state.store.max_offset("traces", 0);
        assert_eq!(stored, expected, "{accounts} {is_enabled} {is_on}");
        broker.shutdown().await;
    }
}

#[apply(simulated_test!)]
async fn a_follower_sends_the_traces_of_its_clients_to_the_master() {
    let directory = tempfile::tempdir().unwrap();
    let names = name_server(directory.path()).await;
    let ports = harness::free_ports(4);
    let mut members = Vec::new();
    for at in 0..2 {
        let config = BrokerConfig {
            enable_dleger_commit_log: true,
            d_leger_group: "group".to_owned(),
            d_leger_peers: format!("n0-127.0.0.1:{};n1-127.0.0.1:{}", ports[0], ports[1]),
            d_leger_self_id: format!("n{at}"),
            preferred_leader_id: "n0".to_owned(),
            grpc_server_port: ports[2 + at],
            trace_topic_enable: true,
            broker_ip1: "127.0.0.1".to_owned(),
            namesrv_addr: names.address().to_string(),
            ..small_config(&directory.path().join(at.to_string()))
        };
        members.push(harness::spawn_broker(config).await);
    }

    eventually("a master", async || members[0].state.node.is_master()).await;
    let admin = harness::RecordingClient::of(&members[0]);
    eventually("the topic", async || {
        admin.send(accounts::create("T")).await.is_success()
            && members[1].state.metadata.topics.get("T").is_some()
    })
    .await;
    let client = GrpcTestClient::connect(ports[3], "client").await;
    client.send("T", "a", SystemProperties::default()).await;
    let got = client.receive(poll("G", "T")).await.unwrap();
    assert_eq!(client.acknowledge("G", "T", &got[0]).await, code::OK);

    tokio::time::sleep(SETTLED).await;
    let records = stored_records(&members[0]);
    let steps: Vec<_> = records.iter().map(|one| one.trace_type).collect();
    let expected = [TraceType::Pub, TraceType::SubBefore, TraceType::SubAfter];
    assert_eq!(steps, expected);
    assert_eq!(records[1].request_id, records[2].request_id);

    for member in members.iter().rev() {
        member.shutdown().await;
    }
}

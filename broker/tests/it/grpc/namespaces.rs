//! Clients of both protocols with a namespace, on servers with `enableNamespaceV2`.

use broker::Broker;
use harness::{
    RecordingClient, TIMEOUT, apply, free_ports, json_body, name_server_config, pull_request,
    request, send_request, simulated_test, spawn_broker,
};
use namesrv::{NameServer, NamesrvConfig};
use protocol::message::{MessageRecordView, property, records};
use protocol::namespace::MAX_NAMESPACE_BYTES;
use serde_json::json;

use super::*;
use crate::pops::pop_request;
use crate::support::TestClient;
use crate::users::{acl, admin, secured, user};

fn separating(config: BrokerConfig) -> BrokerConfig {
    BrokerConfig {
        enable_namespace_v2: true,
        grpc_server_port: free_port(),
        message_delay_level: "1s 1s 1s 1s".to_owned(),
        transaction_check_interval: 100,
        transaction_time_out: 0,
        transaction_check_max: 1_000_000,
        ..config
    }
}

fn within(namespace: &str, request: RemotingCommand) -> RemotingCommand {
    request.with_ext("nsd", "true").with_ext("ns", namespace)
}

fn with_json(code: i32, body: &serde_json::Value) -> RemotingCommand {
    RemotingCommand::request(code).with_body(body.to_string())
}

fn send(body: &str) -> RemotingCommand {
    send_request("T", 0, 1, "KEYS\u{1}k\u{2}", body.as_bytes())
}

fn pull(topic: &str) -> RemotingCommand {
    pull_request("G", topic, 0, 0, "*", 20_000)
}

/// A remoting client that sends all its requests in one namespace.
struct NamespacedClient(&'static str, RecordingClient);

impl NamespacedClient {
    fn of(broker: &Broker) -> [Self; 2] {
        ["test", "prod"].map(|namespace| Self(namespace, RecordingClient::of(broker)))
    }

    async fn call(&self, request: RemotingCommand) -> RemotingCommand {
        self.1.send(within(self.0, request)).await
    }

    async fn ok(&self, request: RemotingCommand) -> RemotingCommand {
        let response = self.call(request).await;
        assert!(response.is_success(), "{response:?}");
        response
    }

    async fn create_topic(&self) {
        let topic = accounts::create("T").with_ext("attributes", "+message.type=MIXED");
        self.ok(topic).await;
    }

    /// Joins the consumer group `G` and the producer group of [`send_request`].
    async fn heartbeat(&self) {
        let body = json!({
            "clientID": self.0,
            "consumerDataSet": [{"groupName": "G", "subscriptionDataSet": [{"topic": "T"}]}],
            "producerDataSet": [{"groupName": "producers"}],
        });
        self.ok(with_json(request_code::HEART_BEAT, &body)).await;
    }
}

/// The topic and the body of each record.
fn contents(command: &RemotingCommand) -> Vec<String> {
    let text = |record: MessageRecordView<'_>| {
        let body = String::from_utf8_lossy(record.body);
        format!("{} {body}", record.topic_str())
    };
    let all = records(&command.body).map(Result::unwrap);
    all.map(text).collect()
}

async fn grpc_client(broker: &Broker, namespace: &'static str) -> GrpcTestClient {
    let port = broker.state.node.settings.raw_config.grpc_server_port;
    GrpcTestClient {
        namespace,
        ..GrpcTestClient::connect(port, Box::leak(format!("in {namespace}").into())).await
    }
}

fn resource(namespace: &str, name: &str) -> Option<Resource> {
    Some(Resource {
        resource_namespace: namespace.to_owned(),
        name: name.to_owned(),
    })
}

#[apply(simulated_test!)]
async fn equal_names_are_separate_topics_and_groups_also_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let config = || separating(small_config(directory.path()));
    let broker = start_broker(config()).await;
    let offset = [("consumerGroup", "G"), ("topic", "T"), ("queueId", "0")];
    let queues = json!([{"topic": "T", "brokerName": broker.state.node.name(), "queueId": 0}]);
    let clients = NamespacedClient::of(&broker);
    for (client, committed) in clients.iter().zip(["1", "0"]) {
        client.heartbeat().await;
        client.ok(send(client.0)).await;
        let commit = request(request_code::UPDATE_CONSUMER_OFFSET, &offset);
        client.ok(commit.with_ext("commitOffset", committed)).await;
        let lock = json!({"consumerGroup": "G", "clientId": client.0, "mqSet": queues});
        let locked = client.ok(with_json(request_code::LOCK_BATCH_MQ, &lock));
        assert_eq!(json_body(&locked.await)["lockOKMQSet"], queues);
        let members = client.ok(request(request_code::GET_CONSUMER_LIST_BY_GROUP, &offset));
        let members = json_body(&members.await);
        assert_eq!(members["consumerIdList"], json!([client.0]));
        let changed = request_code::NOTIFY_CONSUMER_IDS_CHANGED;
        client.1.until_asked(changed, 1).await;
        assert_eq!(client.1.asked(changed)[0].ext("consumerGroup"), Some("G"));
    }
    broker.shutdown().await;

    let broker = start_broker(config()).await;
    let plain = RecordingClient::of(&broker);
    for (client, committed) in NamespacedClient::of(&broker).iter().zip(["1", "0"]) {
        let own = [format!("T {}", client.0)];
        assert_eq!(contents(&client.ok(pull("T")).await), own);
        let query = request(request_code::QUERY_MESSAGE, &[("topic", "T"), ("key", "k")]);
        assert_eq!(contents(&client.ok(query).await), own);
        let popped = client.ok(pop_request("P", "T", "32", "20000")).await;
        assert_eq!(contents(&popped), own);
        let stored = client.ok(request(request_code::QUERY_CONSUMER_OFFSET, &offset));
        assert_eq!(stored.await.ext("offset"), Some(committed));
        // A client that prefixes its topic names with the namespace (`namespace%T`) reaches the
        // same topic.
        let pulled = plain.send(pull(&format!("{}%T", client.0))).await;
        assert_eq!(contents(&pulled), [format!("{0}%T {0}", client.0)]);
        for other in ["test%T", "prod%T"] {
            let refused = client.call(pull(other)).await;
            assert_eq!(refused.code, response_code::TOPIC_NOT_EXIST);
        }
    }
    let refused = plain.send(pull("T")).await;
    assert_eq!(refused.code, response_code::TOPIC_NOT_EXIST);
    broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn retries_and_dead_letters_stay_in_their_namespace() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(separating(small_config(directory.path()))).await;
    for client in NamespacedClient::of(&broker) {
        client.ok(send(client.0)).await;
        let mut pulled = client.ok(pull("T")).await;
        for topic in ["%RETRY%G", "%DLQ%G"] {
            let offset = MessageRecordView::parse(&pulled.body)
                .unwrap()
                .physical_offset;
            let offset = offset.to_string();
            let fields = [
                ("group", "G"),
                ("offset", &offset),
                ("maxReconsumeTimes", "1"),
            ];
            let back = request(request_code::CONSUMER_SEND_MSG_BACK, &fields);
            client.ok(back).await;
            pulled = client.ok(pull(topic)).await;
            assert_eq!(contents(&pulled), [format!("{topic} {}", client.0)]);
            let record = MessageRecordView::parse(&pulled.body).unwrap();
            assert_eq!(record.property(property::RETRY_TOPIC), Some(&b"T"[..]));
        }

        // A popped message is redelivered from `%RETRY%P_T`, and is acknowledged under that name.
        let pop = || pop_request("P", "T", "32", "20000").with_ext("invisibleTime", "5000");
        client.ok(pop()).await;
        let again = client.ok(pop()).await;
        assert_eq!(contents(&again), [format!("T {}", client.0)]);
        let record = MessageRecordView::parse(&again.body).unwrap();
        let handle = String::from_utf8_lossy(record.property(property::POP_CK).unwrap());
        let fields = [
            ("consumerGroup", "P"),
            ("topic", "%RETRY%P_T"),
            ("queueId", "0"),
            ("offset", "0"),
            ("extraInfo", &handle),
        ];
        client.ok(request(request_code::ACK_MESSAGE, &fields)).await;
        let end = request(request_code::GET_MAX_OFFSET, &fields[1..3]);
        assert_eq!(client.ok(end).await.ext("offset"), Some("1"));
        let nothing = client.call(pop()).await;
        assert_eq!(nothing.code, response_code::POLLING_TIMEOUT);
    }

    broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn only_a_producer_of_the_same_namespace_is_asked_for_a_transaction() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(separating(small_config(directory.path()))).await;
    let [test, prod] = NamespacedClient::of(&broker);
    test.heartbeat().await;
    prod.heartbeat().await;
    let properties = "TRAN_MSG\u{1}true\u{2}PGROUP\u{1}producers\u{2}UNIQ_KEY\u{1}U\u{2}";
    let half = send_request("T", 0, 1, properties, b"half").with_ext("f", "4");
    prod.ok(half).await;
    let check = request_code::CHECK_TRANSACTION_STATE;
    prod.1.until_asked(check, 4).await;

    assert_eq!(test.1.asked(check), []);
    let asked = prod.1.asked(check).pop().unwrap();
    assert_eq!(contents(&asked), ["T half"]);
    let record = MessageRecordView::parse(&asked.body).unwrap();
    assert_eq!(record.property(property::PGROUP), Some(&b"producers"[..]));

    let commit = || {
        let mut end = request(
            request_code::END_TRANSACTION,
            &[("producerGroup", "producers"), ("commitOrRollback", "8")],
        );
        end.ext_fields.extend(asked.ext_fields.clone());
        end
    };
    assert!(!test.call(commit()).await.is_success());

    prod.ok(commit()).await;
    assert_eq!(contents(&prod.ok(pull("T")).await), ["T half"]);
    broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn both_protocols_share_the_topics_of_a_namespace() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(separating(small_config(directory.path()))).await;
    for remoting in NamespacedClient::of(&broker) {
        let namespace = remoting.0;
        remoting.create_topic().await;
        // This client sends no namespace header. Instead, it sets the namespace in each resource.
        let consumer = grpc_client(&broker, "").await;
        let group = resource(namespace, "G");
        let topic = resource(namespace, "T");
        let asked = QueryRouteRequest {
            topic: topic.clone(),
            endpoints: None,
        };
        let mut route: QueryRouteResponse = consumer.call("QueryRoute", asked).await;
        assert_eq!(route.message_queues[0].topic, topic);
        let receive = ReceiveMessageRequest {
            group: group.clone(),
            message_queue: Some(route.message_queues.remove(0)),
            ..poll("G", "T")
        };
        remoting.ok(send(namespace)).await;
        let got = consumer.receive(receive).await.unwrap();
        assert_eq!(got.len(), 1);
        assert_eq!(got[0].topic, topic);
        assert_eq!(got[0].body, namespace);
        let dead = ForwardMessageToDeadLetterQueueRequest {
            group,
            topic: topic.clone(),
            receipt_handle: handle(&got[0]),
            ..ForwardMessageToDeadLetterQueueRequest::default()
        };
        let moved: ForwardMessageToDeadLetterQueueResponse =
            consumer.call("ForwardMessageToDeadLetterQueue", dead).await;
        assert_eq!(moved.status.unwrap().code, code::OK);
        let dead_letters = remoting.ok(pull("%DLQ%G")).await;
        assert_eq!(contents(&dead_letters), [format!("%DLQ%G {namespace}")]);

        // This client sends the namespace only in the header.
        let client = grpc_client(&broker, namespace).await;
        let (_reports, mut commands, _) = client.start(producer("T")).await;
        let half = SystemProperties {
            message_type: message_type::TRANSACTION,
            ..SystemProperties::default()
        };
        client.send("T", "grpc", half).await;
        let command = commands.message().await.unwrap().unwrap();
        let question = command.recover_orphaned_transaction_command.unwrap();
        assert_eq!(question.message.unwrap().topic, topic);
        let commit = EndTransactionRequest {
            topic: Some(Resource::named("T")),
            transaction_id: question.transaction_id,
            resolution: resolution::COMMIT,
            ..EndTransactionRequest::default()
        };
        let ended: EndTransactionResponse = client.call("EndTransaction", commit).await;
        assert_eq!(ended.status.unwrap().code, code::OK);
        let pulled = remoting.ok(pull("T").with_ext("queueOffset", "1")).await;
        assert_eq!(contents(&pulled), ["T grpc"]);
        let got = client.receive(poll("G", "T")).await.unwrap();
        assert_eq!(client.acknowledge("G", "T", &got[0]).await, code::OK);
    }

    broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn light_queues_have_the_names_of_the_client() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(BrokerConfig {
        enable_lmq: true,
        enable_multi_dispatch: true,
        ..separating(small_config(directory.path()))
    })
    .await;

    for client in NamespacedClient::of(&broker) {
        client.create_topic().await;
        let queues = "INNER_MULTI_DISPATCH\u{1}%LMQ%inbox\u{2}";
        let message = send_request("T", 0, 1, queues, client.0.as_bytes());
        client.ok(message).await;
        let pulled = client.ok(pull("%LMQ%inbox")).await;
        assert_eq!(contents(&pulled), [format!("T {}", client.0)]);
        let consumer = grpc_client(&broker, client.0).await;
        let got = consumer.receive(poll("G", "T")).await.unwrap();
        assert_eq!(got[0].user_properties["INNER_MULTI_DISPATCH"], "%LMQ%inbox");
    }

    broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn permissions_and_quotas_are_those_of_the_qualified_names() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(separating(secured(small_config(directory.path())))).await;
    let (root, at) = admin(&broker, "root", "first");
    let administrator = accounts::client(&broker, "root", "first");
    for topic in ["T", "test%T", "prod%T"] {
        let quota = "+quota.messagesInPerSecond=2";
        let limited = accounts::create(topic).with_ext("attributes", quota);
        assert!(administrator.call(limited).await.is_success());
    }
    let app = user("app", "secret-1");
    root.create_user(&at, &app).await.unwrap();
    let allowed = [
        ("Topic:test%*", "Pub,Sub", "Allow"),
        ("Group:test%*", "Sub", "Allow"),
        ("Topic:T", "Pub,Sub", "Allow"),
        ("Group:G", "Sub", "Allow"),
    ];
    root.grant(&at, &acl("app", &allowed)).await.unwrap();
    let app = accounts::client(&broker, "app", "secret-1");
    let forbidden = code::FORBIDDEN;
    let no_permission = response_code::NO_PERMISSION;
    for (namespace, expected, status) in [("test", 0, code::OK), ("prod", no_permission, forbidden)]
    {
        let lock = json!({"consumerGroup": "G", "clientId": "c", "mqSet": [{"topic": "T"}]});
        let lock = with_json(request_code::LOCK_BATCH_MQ, &lock);
        for request in [send("x"), pull("T"), lock] {
            let response = app.call(within(namespace, request)).await;
            assert_eq!(response.code, expected, "{response:?}");
        }
        let client = grpc_client(&broker, namespace).await.signed_as("app");
        let sent = client.send("T", "x", SystemProperties::default()).await;
        assert_eq!(sent.status.unwrap().code, status);
        let received = client.receive(poll("G", "T")).await;
        assert_eq!(received.err().unwrap_or(code::OK), status);
    }

    // When the quota delays signed sends, their signatures stay valid, and the messages are stored
    // in the order in which they were sent.
    let start = tokio::time::Instant::now();
    let sends = (0..4).map(|_| app.call(within("test", send("limited"))));
    let responses = futures::future::join_all(sends).await;
    let offsets: Vec<_> = responses.iter().map(|one| one.ext("queueOffset")).collect();
    assert_eq!(offsets, ["2", "3", "4", "5"].map(Some), "{responses:?}");
    assert!(start.elapsed() >= Duration::from_millis(500));
    broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_follower_forwards_requests_in_their_namespace() {
    let directory = tempfile::tempdir().unwrap();
    let ports = free_ports(2);
    let member = |id: &str| {
        spawn_broker(BrokerConfig {
            broker_ip1: "127.0.0.1".to_owned(),
            enable_dleger_commit_log: true,
            d_leger_group: "group".to_owned(),
            d_leger_peers: format!("n0-127.0.0.1:{};n1-127.0.0.1:{}", ports[0], ports[1]),
            d_leger_self_id: id.to_owned(),
            preferred_leader_id: "n0".to_owned(),
            ..separating(small_config(&directory.path().join(id)))
        })
    };
    let master = member("n0").await;
    let follower = member("n1").await;

    eventually("a master", async || master.state.node.is_master()).await;
    for client in NamespacedClient::of(&follower) {
        client.create_topic().await;
        client.ok(send(client.0)).await;
        let pulled = client.ok(pull("T")).await;
        assert_eq!(contents(&pulled), [format!("T {}", client.0)]);
        let topic = format!("{}%T", client.0);
        assert_eq!(master.state.store.max_offset(&topic, 0), 1);
    }

    follower.shutdown().await;
    master.shutdown().await;
}

#[apply(simulated_test!)]
async fn routes_are_those_of_the_namespace_and_an_invalid_one_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let names = NameServer::start(NamesrvConfig {
        enable_namespace_v2: true,
        ..name_server_config(directory.path())
    });
    let names = names.await.unwrap();
    let broker = start_broker(BrokerConfig {
        namesrv_addr: names.address().to_string(),
        ..separating(small_config(directory.path()))
    })
    .await;
    let client = TestClient::of(&broker);
    for topic in ["test%T", "plain", "%RETRY%test%G_test%T"] {
        assert!(client.call(accounts::create(topic)).await.is_success());
    }
    let route = async |namespace: &str, topic: &str| {
        let asked = request(request_code::GET_ROUTEINFO_BY_TOPIC, &[("topic", topic)]);
        let at = names.address().to_string();
        let asked = within(namespace, asked);
        client.client.invoke(&at, asked, TIMEOUT).await.unwrap()
    };
    for topic in ["T", "%RETRY%G_T", "TBW102", "test_REPLY_TOPIC"] {
        eventually(topic, async || route("test", topic).await.is_success()).await;
    }
    for topic in ["T", "plain", "test%T"] {
        let refused = route("prod", topic).await;
        assert_eq!(refused.code, response_code::TOPIC_NOT_EXIST, "{topic}");
    }

    for invalid in ["a%b", &"n".repeat(MAX_NAMESPACE_BYTES + 1)] {
        let sent = client.call(within(invalid, send("x"))).await;
        for refused in [route(invalid, "T").await, sent] {
            assert_eq!(refused.code, response_code::INVALID_PARAMETER);
            assert!(refused.remark.unwrap().starts_with("a namespace must"));
        }
    }
    let large = within("test", send("x")).with_ext("padding", "p".repeat(1 << 20));
    let refused = client.call(large).await.remark.unwrap();
    assert!(refused.starts_with("the header of a request"), "{refused}");
    for (header, in_resource) in [("a%b", ""), ("prod", "test")] {
        let asked = QueryRouteRequest {
            topic: resource(in_resource, "T"),
            endpoints: None,
        };
        let client = grpc_client(&broker, header).await;
        let refused: QueryRouteResponse = client.call("QueryRoute", asked).await;
        assert_eq!(refused.status.unwrap().code, code::BAD_REQUEST);
    }
    broker.shutdown().await;
    names.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_namespace_v2_namespaces_share_their_topics_and_get_one_warning_each() {
    let home = tempfile::tempdir().unwrap();
    let ports = free_ports(2);
    let log = std::fs::File::create(home.path().join("log")).unwrap();
    let mut broker = tokio::process::Command::new(env!("CARGO_BIN_EXE_mqbroker"))
        .env_clear()
        .env("HOME", home.path())
        .env("ROCKETMQ_BIND_ADDRESS", "127.0.0.1")
        .env("ROCKETMQ_LISTEN_PORT", ports[0].to_string())
        .env("ROCKETMQ_GRPC_SERVER_PORT", ports[1].to_string())
        .env("ROCKETMQ_HTTP_PORT", "0")
        .env("ROCKETMQ_MAPPED_FILE_SIZE_COMMIT_LOG", "1048576")
        .stdout(log.try_clone().unwrap())
        .stderr(log)
        .kill_on_drop(true)
        .spawn()
        .unwrap();

    let log = || std::fs::read_to_string(home.path().join("log")).unwrap();
    eventually("the start", async || log().contains("boot success")).await;
    for (namespace, offset) in [("test", "0"), ("test", "1"), ("prod", "2")] {
        let client = RecordingClient::new(([127, 0, 0, 1], ports[0]).into());
        let sent = client.send(within(namespace, send("x"))).await;
        assert_eq!(sent.ext("queueOffset"), Some(offset), "{sent:?}");
    }

    for (namespace, offset) in [("test", 3), ("grpc", 4)] {
        let client = GrpcTestClient {
            namespace,
            ..GrpcTestClient::connect(ports[1], namespace).await
        };
        let sent = client.send("T", "x", SystemProperties::default()).await;
        assert_eq!(sent.offset, offset);
    }

    let warnings = |name: &str| log().matches(&format!("the namespace {name:?}")).count();
    eventually("the last warning", async || warnings("grpc") > 0).await;
    assert_eq!(["test", "prod", "grpc"].map(warnings), [1; 3], "{}", log());
    broker.kill().await.unwrap();
}

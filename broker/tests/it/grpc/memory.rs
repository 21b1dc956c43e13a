//! The memory that the broker holds for gRPC receive calls and sessions.

use super::*;
use crate::memory::many_tags;

fn poll_for_tags(topic: &str, tags: &str) -> ReceiveMessageRequest {
    ReceiveMessageRequest {
        filter_expression: Some(FilterExpression {
            kind: filter::TAG,
            expression: tags.to_owned(),
        }),
        ..poll("G", topic)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_receive_is_charged_for_its_request() {
    const BYTES: usize = 20_000;
    let (rig, port) = rig(&Arc::default()).await;
    let pool = &rig.broker.state.node.memory.long_polls;
    let held = &rig.broker.state.suspended_polls;
    let client = GrpcTestClient::connect(port, "client").await;
    let with_attempt = ReceiveMessageRequest {
        attempt_id: Some("a".repeat(BYTES)),
        ..poll("G", "T")
    };

    for request in [poll_for_tags("T", &many_tags("wanted")), with_attempt] {
        let others = pool.charge(pool.limit());
        let refused = client.receive(request.clone()).await;
        assert_eq!(refused, Err(code::TOO_MANY_REQUESTS));
        drop(others);
        let (received, _) = tokio::join!(client.receive(request), async {
            eventually("it waits", async || {
                held.waiting_pop_count("G", "T", 0) == 1
            })
            .await;
            assert!(pool.used() > BYTES);
            let tagged = SystemProperties {
                tag: Some("wanted".to_owned()),
                ..SystemProperties::default()
            };
            client.send("T", "body", tagged).await
        });
        assert_eq!(received.unwrap().len(), 1);
        eventually("all is freed", async || pool.used() == 0).await;
    }

    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_telemetry_stream_is_charged_for_its_headers() {
    let (rig, port) = rig(&Arc::default()).await;
    let pool = &rig.broker.state.node.memory.long_polls;
    let client = GrpcTestClient {
        signed: Some(("20260101T000000Z", "a".repeat(8_000))),
        ..GrpcTestClient::connect(port, "client").await
    };
    let stream = client.start(producer("X")).await;
    assert!(pool.used() > 4_000);
    drop(stream);
    eventually("all is freed", async || pool.used() == 0).await;
    rig.stop().await;
}

async fn heartbeat(client: &GrpcTestClient, group: &str) -> i32 {
    let request = HeartbeatRequest {
        group: Some(Resource::named(group)),
        client_type: client_type::SIMPLE_CONSUMER,
    };
    let response: HeartbeatResponse = client.call("Heartbeat", request).await;
    response.status.unwrap().code
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_keeps_only_what_the_ledger_has_admitted() {
    let (rig, port) = rig(&Arc::default()).await;
    let client = GrpcTestClient::connect(port, "client").await;
    let tag = "t".repeat(200_000);
    let mut admitted = 0;
    while client
        .receive(poll_for_tags(&format!("T{admitted}"), &tag))
        .await
        == Err(code::TOPIC_NOT_FOUND)
    {
        admitted += 1;
    }
    assert!(
        (1..=(4 << 20) / (3 * tag.len())).contains(&admitted),
        "{admitted}"
    );
    let refused = client.receive(poll_for_tags("refused", &tag)).await;
    assert_eq!(refused, Err(code::TOO_MANY_REQUESTS));
    assert_eq!(heartbeat(&client, &tag).await, code::TOO_MANY_REQUESTS);

    // A heartbeat registers the client with every subscription that its session has kept. So the
    // consumer group shows how many subscriptions were kept.
    client.send("T", "body", SystemProperties::default()).await;
    assert_eq!(client.receive(poll("G", "T")).await.unwrap().len(), 1);
    assert_eq!(heartbeat(&client, "G").await, code::OK);
    let group = rig.broker.state.clients.consumers.group("G").unwrap();
    assert_eq!(group.subscriptions().len(), admitted + 1);

    let unusual = GrpcTestClient::connect(port, "c".repeat(1_025).leak()).await;
    assert_eq!(heartbeat(&unusual, "G").await, code::BAD_REQUEST);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_queued_for_a_client_are_small_or_charged_to_the_budget() {
    let (rig, port) = rig(&Arc::default()).await;
    let client = GrpcTestClient::connect(port, "client").await;
    let (_reports, mut commands, settings) = client.start(producer("X")).await;
    assert_eq!(settings.publishing.unwrap().topics, []);

    let state = &rig.broker.state;
    let id = state.clients.producers.members("X")[0].connection_id;
    let session = state.clients.connections.session(id).unwrap();
    rig.admin.produce("T", 0, &"x".repeat(10_000), "").await;
    let pull = harness::pull_request("G", "T", 0, 0, "*", 60_000);
    let record = rig.admin.send(pull).await.body;
    let pool = &state.node.memory.responses;
    let others = pool.charge(pool.limit() / 2);
    assert!(!session.check_transaction(&record));
    drop(others);
    assert!(session.check_transaction(&record));
    let command = commands.message().await.unwrap().unwrap();
    let check = command.recover_orphaned_transaction_command.unwrap();
    assert_eq!(check.message.unwrap().body.len(), 10_000);
    eventually("all is freed", async || pool.used() == 0).await;
    rig.stop().await;
}

/// A request that is short on the wire, but needs memory from the budget once it is decoded.
fn send_of_many_messages() -> SendMessageRequest {
    let messages = vec![Message::default(); 1_000];
    SendMessageRequest { messages }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_waits_for_the_memory_of_its_decoded_request() {
    let (rig, port) = rig(&Arc::default()).await;
    let pool = &rig.broker.state.node.memory.decoded_requests;
    let client = GrpcTestClient::connect(port, "client").await;

    let others = pool.charge(pool.limit());
    let large_call = client.call::<_, SendMessageResponse>("SendMessage", send_of_many_messages());
    let (response, ()) = tokio::join!(large_call, async {
        eventually("it waits", async || pool.waiting() == 1).await;
        let small = client.send("T", "body", SystemProperties::default()).await;
        assert_eq!(small.status.unwrap().code, code::OK);
        drop(others);
    });

    assert_eq!(response.entries.len(), 1_000);
    eventually("all is freed", async || pool.used() == 0).await;
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_is_not_decoded_until_it_has_ended() {
    let (rig, port) = rig(&Arc::default()).await;
    let memory = &rig.broker.state.node.memory;
    let client = GrpcTestClient::connect(port, "client").await;

    // The long body makes the broker reserve memory for the encoded request, which shows that the
    // request is being read.
    let mut request = send_of_many_messages();
    request.messages[0].body = vec![7; 20_000].into();
    let (sender, requests) = mpsc::unbounded();
    sender.unbounded_send(request).unwrap();

    let mut grpc = client.grpc().await;
    let codec = ProstCodec::<SendMessageRequest, SendMessageResponse>::default();
    let call = grpc.client_streaming(client.request(requests), path("SendMessage"), codec);
    let (response, ()) = tokio::join!(call, async {
        eventually("it is read", async || memory.requests.used() > 20_000).await;
        client.send("T", "body", SystemProperties::default()).await;
        assert_eq!(memory.decoded_requests.used(), 0);
        drop(sender);
    });

    assert_eq!(response.unwrap().into_inner().entries.len(), 1_000);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compressed_bodies_of_one_call_share_the_size_limit_of_a_message() {
    use std::io::Write as _;

    const MAX_MESSAGE_BYTES: usize = 10_000;
    let port = free_port();
    let rig = TestBroker::start_with(|config| {
        config.grpc_server_port = port;
        config.max_message_size = MAX_MESSAGE_BYTES.try_into().unwrap();
    });
    let rig = rig.await;
    rig.admin.create_topic("T", 1).await;
    let client = GrpcTestClient::connect(port, "client").await;

    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(&[7; MAX_MESSAGE_BYTES / 2]).unwrap();
    let message = Message {
        topic: Some(Resource::named("T")),
        system_properties: Some(SystemProperties {
            message_id: "01".to_owned(),
            body_encoding: encoding::GZIP,
            ..SystemProperties::default()
        }),
        body: gzip.finish().unwrap().into(),
        ..Message::default()
    };

    for (count, expected_code) in [(2, code::OK), (3, code::MESSAGE_BODY_TOO_LARGE)] {
        let messages = vec![message.clone(); count];
        let request = SendMessageRequest { messages };
        let response: SendMessageResponse = client.call("SendMessage", request).await;
        assert_eq!(response.status.unwrap().code, expected_code);
    }
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_send_call_may_not_be_larger_than_a_remoting_frame() {
    let (rig, port) = rig(&Arc::default()).await;
    let client = GrpcTestClient::connect(port, "client").await;
    let message = Message {
        topic: Some(Resource::named("T")),
        body: vec![0; 1 << 20].into(),
        ..Message::default()
    };
    let request = SendMessageRequest {
        messages: vec![message; protocol::MAX_FRAME >> 20],
    };

    let codec = ProstCodec::<SendMessageRequest, SendMessageResponse>::default();
    let mut grpc = client.grpc().await;
    let response = grpc.unary(client.request(request), path("SendMessage"), codec);
    let status = response.await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::ResourceExhausted, "{status}");
    rig.stop().await;
}

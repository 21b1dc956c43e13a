//! Consumers of lite topics, and suspended messages.

use harness::RecordingClient;

use super::*;
use crate::lite::{group_request, parent_request};

fn lite_consumer(kind: i32) -> Settings {
    Settings {
        client_type: Some(kind),
        subscription: Some(Subscription {
            group: Some(Resource::named("L")),
            ..Subscription::default()
        }),
        ..Settings::default()
    }
}

/// Repeats a call for as long as it is rejected with `HA_NOT_AVAILABLE`, which means that the call
/// had no effect. A follower rejects calls until it has reached its master and the master has
/// written the topic's list of queues.
async fn served(mut call: impl AsyncFnMut() -> Option<Status>) -> Status {
    eventually("a call that is served", async || {
        Some(call().await.unwrap()).filter(|status| status.code != code::HA_NOT_AVAILABLE)
    })
    .await
}

async fn send(client: &GrpcTestClient, topic: &str, name: &str, body: &str) -> i32 {
    let system = SystemProperties {
        lite_topic: Some(name.to_owned()),
        ..SystemProperties::default()
    };
    let call = async || client.send(topic, body, system.clone()).await.status;
    served(call).await.code
}

async fn subscribe(client: &GrpcTestClient, group: &str, name: &str) -> Status {
    let request = SyncLiteSubscriptionRequest {
        action: lite_action::PARTIAL_ADD,
        topic: Some(Resource::named("chat")),
        group: Some(Resource::named(group)),
        lite_topic_set: vec![name.to_owned()],
        offset_option: Some(OffsetOption {
            tail_n: Some(2),
            ..OffsetOption::default()
        }),
    };
    served(async || {
        let response: SyncLiteSubscriptionResponse =
            client.call("SyncLiteSubscription", request.clone()).await;
        response.status
    })
    .await
}

async fn acknowledge(client: &GrpcTestClient, message: &Message) -> i32 {
    let call = async || {
        Some(Status::new(
            client.acknowledge("L", "chat", message).await,
            "",
        ))
    };
    served(call).await.code
}

/// Waits for messages, and leases them for longer than any test runs.
async fn receive(client: &GrpcTestClient, group: &str, topic: &str) -> Vec<Message> {
    let request = ReceiveMessageRequest {
        invisible_duration: seconds(3_600),
        ..poll(group, topic)
    };
    let mut messages = Vec::new();
    eventually("messages", async || {
        messages = client.receive(request.clone()).await.unwrap_or_default();
        !messages.is_empty()
    })
    .await;
    messages
}

async fn put_off(client: &GrpcTestClient, group: &str, message: &Message, suspend: bool) {
    let request = ChangeInvisibleDurationRequest {
        group: Some(Resource::named(group)),
        topic: message.topic.clone(),
        receipt_handle: handle(message),
        invisible_duration: seconds(0),
        suspend: Some(suspend),
        ..ChangeInvisibleDurationRequest::default()
    };
    let changed = served(async || {
        let response: ChangeInvisibleDurationResponse = client
            .call("ChangeInvisibleDuration", request.clone())
            .await;
        response.status
    });
    assert_eq!(changed.await, Status::ok());
}

/// Checks that a client can consume a lite topic, and that another client can take the topic over.
/// `port` may belong to a master, or to a member that forwards requests to the master.
async fn consume_and_take_over(port: u16) {
    let client = GrpcTestClient::connect(port, "client").await;
    for (name, body) in [("b", "b0"), ("a", "a0"), ("a", "a1"), ("a", "a2")] {
        assert_eq!(send(&client, "chat", name, body).await, code::OK);
    }
    let settings = lite_consumer(client_type::LITE_SIMPLE_CONSUMER);
    let (_reports, mut commands, settings) = client.start(settings).await;
    let subscription = settings.subscription.unwrap();
    assert_eq!(subscription.lite_subscription_quota, Some(2_000));
    assert_eq!(subscription.max_lite_topic_size, Some(64));
    assert_eq!(subscribe(&client, "L", "a").await, Status::ok());

    let got = receive(&client, "L", "chat").await;
    let system = got[0].system_properties.as_ref().unwrap();
    assert_eq!((got.len(), &*got[0].body), (2, &b"a1"[..]));
    assert_eq!(
        (system.lite_topic.as_deref(), system.queue_offset),
        (Some("a"), Some(1))
    );
    assert_eq!(system.message_type, message_type::LITE);
    assert!(
        got[0].user_properties.is_empty(),
        "{:?}",
        got[0].user_properties
    );
    assert_eq!(acknowledge(&client, &got[0]).await, code::OK);

    let mut last = got[1].clone();
    for (suspend, expected) in [(true, 1), (true, 1), (false, 2)] {
        put_off(&client, "L", &last, suspend).await;
        last = receive(&client, "L", "chat").await.remove(0);
        assert_eq!((&*last.body, attempt(&last)), (&b"a2"[..], expected));
    }

    // Acknowledging twice must succeed, because a client repeats the call if it got no response.
    for _ in 0..2 {
        assert_eq!(acknowledge(&client, &last).await, code::OK);
    }
    assert_eq!(subscribe(&client, "L", "b").await, Status::ok());

    let other = GrpcTestClient::connect(port, "other").await;
    assert_eq!(subscribe(&other, "L", "b").await, Status::ok());
    let command = commands.message().await.unwrap().unwrap();
    assert_eq!(
        command.notify_unsubscribe_lite_command.unwrap().lite_topic,
        "b"
    );
}

async fn create_parent_and_group(admin: &RecordingClient) {
    let exclusive = [("lite.sub.model", "Exclusive")];
    for request in [parent_request(), group_request("L", &exclusive)] {
        eventually("the change", async || {
            admin.send(request.clone()).await.is_success()
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_simple_consumer_gets_its_lite_topics_and_a_push_consumer_dead_letters_a_message() {
    let (rig, port) = rig(&Arc::default()).await;
    create_parent_and_group(&rig.admin).await;
    consume_and_take_over(port).await;
    let client = GrpcTestClient::connect(port, "pushed").await;
    assert_eq!(
        send(&client, "chat", "a b", "x").await,
        code::ILLEGAL_LITE_TOPIC
    );
    let conflict = code::MESSAGE_PROPERTY_CONFLICT_WITH_TYPE;
    assert_eq!(send(&client, "T", "a", "x").await, conflict);
    assert_eq!(
        subscribe(&client, "L", "a b").await.code,
        code::ILLEGAL_LITE_TOPIC
    );
    let unbound = subscribe(&client, "G", "a").await;
    assert!(
        unbound.message.contains("lite.bind.topic=chat"),
        "{unbound:?}"
    );

    let _stream = client
        .start(lite_consumer(client_type::LITE_PUSH_CONSUMER))
        .await;
    let request = QueryAssignmentRequest {
        topic: Some(Resource::named("chat")),
        group: Some(Resource::named("L")),
        endpoints: None,
    };
    let assigned: QueryAssignmentResponse = client.call("QueryAssignment", request).await;
    assert_eq!(assigned.assignments.len(), 1);
    assert_eq!(subscribe(&client, "L", "b").await, Status::ok());
    let renewed = ReceiveMessageRequest {
        auto_renew: true,
        ..poll("L", "chat")
    };
    let got = client.receive(renewed).await.unwrap();
    let request = ForwardMessageToDeadLetterQueueRequest {
        group: Some(Resource::named("L")),
        topic: Some(Resource::named("chat")),
        receipt_handle: handle(&got[0]),
        ..ForwardMessageToDeadLetterQueueRequest::default()
    };
    let buried: ForwardMessageToDeadLetterQueueResponse = client
        .call("ForwardMessageToDeadLetterQueue", request)
        .await;
    assert_eq!(buried.status, Some(Status::ok()));
    let state = &rig.broker.state;
    let queue = "%LMQ%$chat$b";
    assert_eq!(state.metadata.offsets.query("L", queue, 0), Some(1));
    assert_eq!(
        [queue, "%DLQ%L"].map(|name| state.store.max_offset(name, 0)),
        [1, 1]
    );
    let end = NotifyClientTerminationRequest::default();
    let _: NotifyClientTerminationResponse = client.call("NotifyClientTermination", end).await;
    assert_eq!(state.lite_subscriptions.subscribers("chat", "b"), []);

    // A group that is not bound to the parent topic reads it like any other topic.
    let plain = GrpcTestClient::connect(port, "plain").await;
    let got = receive(&plain, "G", "chat").await;
    assert_eq!(plain.acknowledge("G", "chat", &got[0]).await, code::OK);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_suspended_message_of_any_topic_keeps_its_attempt_count() {
    let (rig, port) = rig(&Arc::default()).await;
    let client = GrpcTestClient::connect(port, "client").await;
    let group = r#"{"groupName":"G","retryMaxTimes":1}"#;
    let create = request_code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP;
    assert!(rig.admin.with_body(create, group).await.is_success());
    client.send("T", "a", SystemProperties::default()).await;
    let mut last = receive(&client, "G", "T").await.remove(0);
    // Suspending a message does not count as a delivery attempt. This also holds for the last
    // allowed attempt.
    for (suspend, expected) in [(true, 1), (false, 2), (true, 2)] {
        put_off(&client, "G", &last, suspend).await;
        last = receive(&client, "G", "T").await.remove(0);
        assert_eq!(attempt(&last), expected);
    }
    rig.stop().await;
}

/// Runs the lite topic scenario through a follower. Returns false if an election has interrupted
/// the scenario.
async fn consume_at_a_follower() -> bool {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let ports = harness::free_ports(4);
    let mut members = Vec::new();
    for (at, directory) in directories.iter().enumerate() {
        let config = BrokerConfig {
            broker_ip1: "127.0.0.1".to_owned(),
            grpc_server_port: ports[2 + at],
            enable_dleger_commit_log: true,
            d_leger_group: "group".to_owned(),
            d_leger_peers: format!("n0-127.0.0.1:{};n1-127.0.0.1:{}", ports[0], ports[1]),
            d_leger_self_id: format!("n{at}"),
            preferred_leader_id: "n0".to_owned(),
            ..small_config(directory.path())
        };
        members.push(harness::spawn_broker(config).await);
    }

    let master = &members[0].state;
    let follower = &members[1].state;
    create_parent_and_group(&RecordingClient::of(&members[0])).await;
    eventually("a master, and a follower with the group", async || {
        master.node.is_master() && follower.metadata.groups.find("L").is_some()
    })
    .await;
    let roles = || {
        let both = [master, follower].map(|member| member.node.role.current());
        both.map(|now| (now.role, now.term))
    };
    let before = roles();
    let tasks = tokio::task::LocalSet::new();
    let consumer = tasks.spawn_local(consume_and_take_over(ports[3]));
    let end = eventually("the end", async || {
        consumer.is_finished() || roles() != before
    });
    tasks.run_until(end).await;

    let is_undisturbed = roles() == before;
    if is_undisturbed {
        consumer.await.unwrap();
        eventually("the follower's table", async || {
            follower.lite_subscriptions.subscribers("chat", "b")
                == [("L".to_owned(), "other".to_owned())]
        })
        .await;
    } else {
        consumer.abort();
    }

    for member in members.iter().rev() {
        member.shutdown().await;
    }
    is_undisturbed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_forwards_the_calls_of_lite_consumers_and_knows_their_subscriptions() {
    while !consume_at_a_follower().await {}
}

//! Tests the expiry of lite topics in a dledger group whose leader changes.

use std::collections::BTreeSet;

use broker::{Broker, BrokerConfig, BrokerSettings};
use harness::{apply, free_ports, simulated_test, small_config};

use super::*;

const QUEUES: [&str; 2] = ["%LMQ%$chat$a", "%LMQ%$chat$b"];

async fn start_group(clock: &Arc<AdjustableClock>) -> Vec<TestBroker> {
    let peer = |(at, port)| format!("n{at}-127.0.0.1:{port}");
    let peers = Vec::from_iter(free_ports(3).into_iter().enumerate().map(peer));
    let mut members = Vec::new();
    for at in 0..peers.len() {
        let directory = tempfile::tempdir().unwrap();
        let config = BrokerConfig {
            broker_name: "broker-a".to_owned(),
            broker_ip1: "127.0.0.1".to_owned(),
            enable_dleger_commit_log: true,
            d_leger_group: "group".to_owned(),
            d_leger_peers: peers.join(";"),
            d_leger_self_id: format!("n{at}"),
            min_lite_ttl: 0,
            lite_ttl_check_interval: 1,
            lite_subscription_check_timeout_mills: 86_400_000,
            ..small_config(directory.path())
        };
        let settings = BrokerSettings::new(config).unwrap();
        let disk = store::RealDisk;
        let broker = Broker::start_on_disk(settings, Arc::clone(clock) as _, Arc::new(disk));
        let broker = broker.await.unwrap();
        members.push(TestBroker {
            admin: RecordingClient::of(&broker),
            broker,
            directory,
        });
    }

    members
}

async fn leader(members: &[TestBroker]) -> usize {
    let leads = |member: &TestBroker| member.broker.state.node.is_master();
    eventually("a leader", async || members.iter().position(leads)).await
}

async fn until_success(members: &[TestBroker], request: RemotingCommand) {
    eventually("a success", async || {
        let admin = &members[leader(members).await].admin;
        let response = admin.send(request.clone()).await;
        response.is_success().then_some(()).ok_or(response.code)
    })
    .await;
}

/// Sends `body` to both lite topics, and then consumes until both topics are fully read. Returns
/// the messages that the consumer has received.
async fn exchange(members: &[TestBroker], body: &str) -> BTreeSet<String> {
    for name in ["a", "b"] {
        let properties = format!("__LITE_TOPIC\u{1}{name}\u{2}");
        until_success(
            members,
            send_request("chat", 0, 2, &properties, body.as_bytes()),
        )
        .await;
    }

    let mut got = BTreeSet::new();
    eventually("all messages", async || {
        let rig = &members[leader(members).await];
        let client = LiteClient::new(rig, "G", "one");
        // Always use the same attempt id. If an earlier pop has leased messages but its response
        // was lost, this pop then gets those messages.
        let response = client.request_pop("0", "same").await;
        if response.is_success() {
            for message in messages_of(&response) {
                let ack = client.request_about(code::ACK_MESSAGE, &message, &[]);
                client.connection.send(ack).await;
                got.insert(format!("{} {}", message.lite_topic, message.body));
            }
        }
        let state = &rig.broker.state;
        let is_read = |queue: &&str| {
            state.metadata.offsets.query("G", queue, 0) == Some(state.store.max_offset(queue, 0))
        };
        got.len() >= 2 && QUEUES.iter().all(is_read)
    })
    .await;

    got
}

#[apply(simulated_test!)]
async fn a_new_leader_delivers_only_the_new_messages_of_expired_lite_topics() {
    let clock = Arc::new(AdjustableClock::default());
    let mut members = start_group(&clock).await;
    let parent =
        parent_request().with_ext("attributes", "+message.type=LITE,+lite.topic.expiration=60");
    until_success(&members, parent).await;
    until_success(&members, group_request("G", &[])).await;
    eventually("the subscriptions", async || {
        let client = LiteClient::new(&members[leader(&members).await], "G", "one");
        let response = client.change("PARTIAL_ADD", &["a", "b"], Value::Null).await;
        response.is_success()
    })
    .await;
    assert_eq!(
        Vec::from_iter(exchange(&members, "old").await),
        ["a old", "b old"]
    );

    let is_empty = |queue: &str| {
        members.iter().all(|member| {
            let store = &member.broker.state.store;
            store.min_offset(queue, 0) == store.max_offset(queue, 0)
        })
    };
    // For this lite topic, run only the first step of an expiry, which removes the topic's queue.
    // The later step that removes its consumer offset never runs.
    eventually("the first step of an expiry", async || {
        let state = &members[leader(&members).await].broker.state;
        let end = state.store.max_offset(QUEUES[1], 0);
        let _ = state.state_log.flush();
        let _ = state
            .state_log
            .remove_lite_queues(&[(QUEUES[1].to_owned(), end)]);
        is_empty(QUEUES[1])
    })
    .await;
    eventually("a whole expiry", async || {
        // An election during the wait makes the new leader keep the lite topic for another hour. In
        // that case, advance the clock again.
        let store = &members[leader(&members).await].broker.state.store;
        let info = store.light_queue(QUEUES[0]);
        if info.is_some_and(|info| clock.now_ms() - info.last_store_timestamp <= 3_600_000) {
            clock.set_forward(Duration::from_hours(2));
        }
        let offset = |m: &TestBroker| m.broker.state.metadata.offsets.query("G", QUEUES[0], 0);
        is_empty(QUEUES[0]) && members.iter().all(|member| offset(member).is_none())
    })
    .await;

    let former = leader(&members).await;
    members.remove(former).stop().await;
    assert_eq!(
        Vec::from_iter(exchange(&members, "new").await),
        ["a new", "b new"]
    );
    for member in members {
        member.stop().await;
    }
}

//! Tests that all messages with the same message group (the FIFO key) go to one queue among all
//! broker groups, no matter which broker receives them.

use std::collections::BTreeMap;

use broker::Broker;
use harness::{apply, name_server_config, simulated_test};
use namesrv::{NameServer, NamesrvConfig};
use protocol::placement::queue_of_key;
use tempfile::TempDir;

use super::shared_service::{PERMISSIONS, with_accounts};
use super::*;

const TOPIC: &str = "own";
const FIFO: &str = "+message.type=FIFO";
const KEYS: usize = 16;
const OTHER_ACCOUNT: &str = "- {accessKey: another, secretKey: secret-1, topicPerms: [own=PUB]}\n";

/// A broker name and a queue id.
type QueuePlace = (&'static str, i32);

/// Several broker groups and their name server. Each group is a single master with access control
/// enabled.
struct BrokerGroups {
    directory: TempDir,
    name_server: NameServer,
    /// The connection limit of the brokers that are started from now on.
    max_connections: i32,
    brokers: BTreeMap<&'static str, (Arc<Broker>, GrpcTestClient)>,
}

impl BrokerGroups {
    async fn start(names: &[&'static str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let config = NamesrvConfig {
            listen_port: free_port(),
            ..name_server_config(directory.path())
        };
        let mut groups = Self {
            name_server: NameServer::start(config).await.unwrap(),
            max_connections: BrokerConfig::default().max_connections,
            directory,
            brokers: BTreeMap::new(),
        };
        for name in names {
            groups.start_broker(name).await;
        }
        groups
    }

    /// Starts the broker with this name, on new ports each time.
    async fn start_broker(&mut self, name: &'static str) {
        let directory = self.directory.path().join(name);
        std::fs::create_dir_all(&directory).unwrap();
        let accounts = format!("{PERMISSIONS}{OTHER_ACCOUNT}");
        let config = BrokerConfig {
            broker_name: name.to_owned(),
            broker_ip1: "127.0.0.1".to_owned(),
            namesrv_addr: self.name_server.address().to_string(),
            shutdown_drain_ms: 0,
            max_connections: self.max_connections,
            ..with_accounts(&directory, &accounts)
        };
        let port = config.grpc_server_port;
        let broker = start_broker(config).await;
        let admin = self.admin();

        eventually("the registration", async || {
            admin
                .masters(None)
                .await
                .is_ok_and(|masters| masters.contains_key(name))
        })
        .await;
        let client = GrpcTestClient::connect(port, "client").await;
        self.brokers
            .insert(name, (broker, client.signed_as("somebody")));
    }

    async fn stop_broker(&mut self, name: &str) {
        self.brokers.remove(name).unwrap().0.shutdown().await;
    }

    /// Replaces the name server with a new one that has no registrations. The caller must also
    /// restart any running brokers.
    async fn restart_name_server(mut self) -> Self {
        let config = NamesrvConfig {
            listen_port: self.name_server.address().port(),
            ..name_server_config(self.directory.path())
        };
        self.name_server.shutdown().await;
        self.name_server = NameServer::start(config).await.unwrap();
        self
    }

    fn admin(&self) -> AdminClient {
        let address = self.name_server.address().to_string();
        harness::admin_client(address)
    }

    async fn command(&self, name: &str, request: RemotingCommand) {
        let administrator = accounts::client(&self.brokers[name].0, "administrator", "secret-2");
        let response = administrator.call(request).await;
        assert!(response.is_success(), "{response:?}");
    }

    async fn update_topic(&self, name: &str, queues: i32, attributes: &str) {
        let request = accounts::create(TOPIC)
            .with_ext("readQueueNums", queues.to_string())
            .with_ext("writeQueueNums", queues.to_string())
            .with_ext("attributes", attributes);
        self.command(name, request).await;
        // Wait until the route lists this broker. The broker waits only briefly for the name server
        // before it responds, so the route may not be updated yet.
        let admin = self.admin();
        eventually("the route", async || {
            let route = admin.topic_route(TOPIC).await.ok()??;
            let mut groups = route.queue_datas.into_iter();
            groups.find(|group| group.broker_name == name).map(drop)
        })
        .await;
    }

    async fn configure(&self, name: &str, line: &'static str) {
        let request = RemotingCommand::request(request_code::UPDATE_BROKER_CONFIG);
        self.command(name, request.with_body(line)).await;
    }

    /// The number of messages in each queue.
    fn lengths(&self) -> BTreeMap<QueuePlace, i64> {
        let mut lengths = BTreeMap::new();
        for (name, (broker, _)) in &self.brokers {
            let length = |id| broker.state.store.max_offset(TOPIC, id).max(0);
            lengths.extend((0..8).map(|id| ((*name, id), length(id))));
        }
        lengths
    }

    /// Sends a message with this key to the broker `through`. Returns the queue that stored the
    /// message, or the error code.
    async fn place(&self, through: &str, key: &str) -> Result<QueuePlace, i32> {
        let before = self.lengths();
        let sent = self.brokers[through].1.send(TOPIC, "m", of_group(key));
        let sent = sent.await;
        let mut grown = self.lengths();
        grown.retain(|place, length| before[place] != *length);
        let place = match sent.status.unwrap().code {
            code::OK => {
                let (place, length) = grown.pop_first().unwrap();
                assert_eq!(sent.offset, length - 1);
                Ok(place)
            }
            refusal => Err(refusal),
        };
        assert_eq!(grown, BTreeMap::new());
        place
    }

    /// Sends one message for each key to the broker `through`, and checks where each message is
    /// stored. A send may be rejected because the brokers have not reached each other yet. Only
    /// such a send is retried.
    async fn assert_placed(&self, through: &str, expected: &[Result<QueuePlace, i32>]) {
        for (key, expected) in keys().zip(expected) {
            let found = eventually("the owner", async || {
                let found = self.place(through, &key).await;
                (found == *expected || found != Err(code::HA_NOT_AVAILABLE)).then_some(found)
            })
            .await;
            assert_eq!(found, *expected, "{key} through {through}");
        }
    }

    /// Waits until the broker `name` has learned that the broker `other` has `count` queues of the
    /// test topic.
    async fn until_listed(&self, name: &str, other: &str, count: i32) {
        let topics = &self.brokers[name].0.state.metadata.topics;
        eventually("the number of queues", async || {
            let topic = topics.get(TOPIC).unwrap();
            topic.order_queues().map(|q| q.queues_of(other)) == Some(count)
        })
        .await;
    }

    async fn stop(self) {
        for (broker, _) in self.brokers.into_values() {
            broker.shutdown().await;
        }
        self.name_server.shutdown().await;
    }
}

fn keys() -> impl Iterator<Item = String> {
    (0..KEYS).map(|number| format!("order-{number}"))
}

fn of_group(key: &str) -> SystemProperties {
    SystemProperties {
        message_group: Some(key.to_owned()),
        ..SystemProperties::default()
    }
}

/// Returns the expected queue of each key, given the name and the queue count of each broker group.
fn spread(groups: &[(&'static str, i32)]) -> Vec<Result<QueuePlace, i32>> {
    let queues = |&(name, count): &(&'static str, i32)| (0..count).map(move |id| (name, id));
    let all: Vec<QueuePlace> = groups.iter().flat_map(queues).collect();
    let place = |key: String| Ok(all[queue_of_key(&key, all.len() as i32) as usize]);
    keys().map(place).collect()
}

#[apply(simulated_test!)]
async fn the_owner_stores_each_message_for_the_client_that_has_sent_it() {
    let groups = BrokerGroups::start(&["a", "b"]).await;
    groups.update_topic("b", 5, FIFO).await;
    groups.update_topic("a", 3, FIFO).await;
    let expected = spread(&[("a", 3), ("b", 5)]);
    groups.assert_placed("b", &expected).await;
    groups.assert_placed("a", &expected).await;

    // Send messages for both broker groups in a single call.
    let message = |key: String| Message {
        topic: Some(Resource::named(TOPIC)),
        system_properties: Some(SystemProperties {
            message_id: key.clone(),
            ..of_group(&key)
        }),
        body: key.into(),
        ..Message::default()
    };
    let mut lengths = groups.lengths();
    let client = &groups.brokers["a"].1;
    let messages = keys().map(message).collect();
    let sent: SendMessageResponse = client
        .call("SendMessage", SendMessageRequest { messages })
        .await;
    assert_eq!(sent.entries.len(), KEYS);
    for ((key, entry), place) in keys().zip(sent.entries).zip(&expected) {
        let length = lengths.get_mut(&place.unwrap()).unwrap();
        assert_eq!((entry.message_id, entry.offset), (key, *length));
        *length += 1;
    }
    assert_eq!(groups.lengths(), lengths);

    // When a request is forwarded, the broker that owns the queue must check the permissions of the
    // client's user. It must not use the permissions of the forwarding broker, which has signed the
    // request.
    let account = r#"{"accessKey":"somebody","secretKey":"secret-1","topicPerms":["own=SUB"]}"#;
    let update = RemotingCommand::request(request_code::UPDATE_AND_CREATE_ACL_CONFIG);
    groups.command("b", update.with_body(account)).await;
    groups
        .assert_placed("a", &failing(&expected, "b", code::FORBIDDEN))
        .await;
    groups
        .assert_placed("b", &[Err(code::FORBIDDEN); KEYS])
        .await;
    groups.stop().await;
}

/// Returns `places`, with every queue of `group` replaced by the error code `refusal`.
fn failing(
    places: &[Result<QueuePlace, i32>],
    group: &str,
    refusal: i32,
) -> Vec<Result<QueuePlace, i32>> {
    let refuse = |place: &Result<QueuePlace, i32>| match place {
        Ok((name, _)) if *name == group => Err(refusal),
        other => *other,
    };
    let refused: Vec<_> = places.iter().map(refuse).collect();
    assert_ne!(refused, places);
    refused
}

#[apply(simulated_test!)]
async fn keys_of_an_unavailable_group_do_not_move_until_the_user_removes_the_group() {
    let mut groups = BrokerGroups::start(&["a", "b"]).await;
    // Each refused send takes half a second. To keep the test short, give the group that will be
    // stopped only one queue, and so only a few keys.
    groups.update_topic("b", 7, FIFO).await;
    groups.update_topic("a", 1, FIFO).await;
    groups.until_listed("b", "a", 1).await;
    let expected = spread(&[("a", 1), ("b", 7)]);
    groups.stop_broker("a").await;
    groups.stop_broker("b").await;
    let mut groups = groups.restart_name_server().await;
    groups.start_broker("b").await;
    let refused = failing(&expected, "a", code::HA_NOT_AVAILABLE);
    groups.assert_placed("b", &refused).await;
    groups.start_broker("a").await;
    groups.assert_placed("b", &expected).await;

    // The new group `c` never has contact with the stopped group `a`, but learns about `a` from the
    // other groups.
    groups.stop_broker("a").await;
    groups.start_broker("c").await;
    groups.update_topic("c", 2, FIFO).await;
    groups.until_listed("c", "a", 1).await;
    for name in ["b", "c"] {
        groups.configure(name, "lostBrokerGroups=a").await;
    }
    groups.until_listed("b", "a", 0).await;
    groups.until_listed("b", "c", 2).await;
    groups
        .assert_placed("b", &spread(&[("b", 7), ("c", 2)]))
        .await;
    groups.stop().await;
}

#[apply(simulated_test!)]
async fn no_key_waits_for_a_group_of_another_cluster_or_for_a_former_name() {
    let mut groups = BrokerGroups::start(&["a"]).await;
    let copied = format!("{FIFO},+order.queues=x:4:1;y:4:1,+order.writer=x");
    groups.update_topic("a", 4, &copied).await;
    groups.assert_placed("a", &spread(&[("a", 4)])).await;

    // Restart the broker on the same directory, but under a new name. In practice, this happens
    // when a container is replaced and `brokerName` is not set.
    groups.stop_broker("a").await;
    let directory = groups.directory.path();
    std::fs::rename(directory.join("a"), directory.join("b")).unwrap();
    groups.start_broker("b").await;
    groups.assert_placed("b", &spread(&[("b", 4)])).await;
    groups.stop().await;
}

#[apply(simulated_test!)]
async fn key_placement_follows_the_settings_of_the_broker_groups() {
    let groups = BrokerGroups::start(&["a", "b"]).await;
    // A topic from an Apache broker's store has no `order.placement` attribute. A missing attribute
    // has the same effect as `order.placement=broker`.
    for name in ["a", "b"] {
        let attributes = format!("{FIFO},+order.placement=broker");
        groups.update_topic(name, 2, &attributes).await;
        groups.update_topic(name, 2, "-order.placement").await;
        groups.update_topic(name, 4, FIFO).await;
    }
    groups.assert_placed("a", &spread(&[("a", 4)])).await;
    groups.assert_placed("b", &spread(&[("b", 4)])).await;
    for name in ["a", "b"] {
        groups
            .update_topic(name, 4, "+order.placement=cluster")
            .await;
    }
    groups
        .assert_placed("a", &spread(&[("a", 4), ("b", 4)]))
        .await;

    // Upstream prepares a restart by wiping the broker's write permission. Doing so must not change
    // the placement of keys.
    let wipe = RemotingCommand::request(request_code::WIPE_WRITE_PERM_OF_BROKER);
    let name_server = groups.name_server.address().to_string();
    let admin = groups.admin();
    let wipe = wipe.with_ext("brokerName", "b");
    admin.call(&name_server, wipe).await.unwrap();
    groups.update_topic("a", 6, "").await;
    let both = spread(&[("a", 6), ("b", 4)]);
    groups.assert_placed("a", &both).await;

    // The operator closes a group for sends, and reopens it, by changing `brokerPermission`.
    groups.configure("b", "brokerPermission=4").await;
    for name in ["a", "b"] {
        groups.until_listed(name, "b", 0).await;
        groups.until_listed(name, "a", 6).await;
        groups.assert_placed(name, &spread(&[("a", 6)])).await;
    }
    groups.configure("b", "brokerPermission=6").await;
    groups.until_listed("a", "b", 4).await;
    groups.assert_placed("a", &both).await;

    let delete = RemotingCommand::request(request_code::DELETE_TOPIC_IN_BROKER);
    groups.command("b", delete.with_ext("topic", TOPIC)).await;
    groups.until_listed("a", "b", 0).await;
    groups.assert_placed("a", &spread(&[("a", 6)])).await;
    groups.stop().await;
}

#[apply(simulated_test!)]
async fn a_lite_consumer_that_knows_one_broker_gets_the_lite_topics_of_all_groups() {
    let mut groups = BrokerGroups::start(&["a", "b", "c"]).await;
    let bound = r#"{"groupName":"G","attributes":{"+lite.bind.topic":"own","+lite.sub.model":"Exclusive"}}"#;
    for name in ["a", "b"] {
        groups.update_topic(name, 4, "+message.type=LITE").await;
        let create = RemotingCommand::request(request_code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP);
        groups.command(name, create.with_body(bound)).await;
    }
    for (name, other) in [("a", "b"), ("b", "a")] {
        groups.until_listed(name, other, 4).await;
    }
    let sync = async |client: &GrpcTestClient, action: i32, name: &str| {
        let request = SyncLiteSubscriptionRequest {
            action,
            topic: Some(Resource::named(TOPIC)),
            group: Some(Resource::named("G")),
            lite_topic_set: vec![name.to_owned()],
            ..SyncLiteSubscriptionRequest::default()
        };
        let response: SyncLiteSubscriptionResponse =
            client.call("SyncLiteSubscription", request).await;
        response.status.unwrap().code
    };
    let subscribe = async |client: &GrpcTestClient, name: &str| {
        sync(client, lite_action::PARTIAL_ADD, name).await
    };
    // With upstream's placement, `order-0` goes to queue 0 of broker `a`, while `order-3`,
    // `order-4` and `order-7` go to broker `b`.
    let [a, b, c] = ["a", "b", "c"].map(|name| &groups.brokers[name].1);
    let heartbeat = HeartbeatRequest {
        group: Some(Resource::named("G")),
        client_type: client_type::LITE_SIMPLE_CONSUMER,
    };
    let _: HeartbeatResponse = a.call("Heartbeat", heartbeat).await;
    for (through, name) in [(a, "order-0"), (a, "order-3"), (c, "order-4")] {
        eventually(name, async || subscribe(through, name).await == code::OK).await;
        for (through, body) in [(a, "1"), (b, "2")] {
            let system = SystemProperties {
                lite_topic: Some(name.to_owned()),
                ..SystemProperties::default()
            };
            eventually("the send", async || {
                let sent = through.send(TOPIC, body, system.clone()).await;
                sent.status == Some(Status::ok())
            })
            .await;
        }
    }
    let mut lengths = groups.lengths();
    lengths.retain(|_, length| *length > 0);
    let expected = [(("a", 0), 2), (("b", 2), 2), (("b", 3), 2)];
    assert_eq!(lengths, expected.into());

    // The second message of each lite topic is delivered only after the first is acknowledged.
    let mut got: BTreeMap<String, Vec<u8>> = BTreeMap::new();
    let one = ReceiveMessageRequest {
        batch_size: 1,
        invisible_duration: seconds(3_600),
        ..poll("G", TOPIC)
    };
    eventually("all messages", async || {
        for message in a.receive(one.clone()).await.unwrap_or_default() {
            assert_eq!(a.acknowledge("G", TOPIC, &message).await, code::OK);
            let name = message.system_properties.unwrap().lite_topic.unwrap();
            got.entry(name).or_default().extend(message.body);
        }
        got.values().flatten().count() == 6
    })
    .await;
    assert_eq!(Vec::from_iter(got.into_values()), [b"12"; 3]);

    // Clients periodically send their complete set of subscriptions. If a lite topic in that set
    // belongs to another broker group, this broker may have missed the subscription to it. So for
    // such a lite topic, the broker trusts the client's set.
    let state = &groups.brokers["a"].0.state;
    let other = GrpcTestClient::connect(state.node.config().grpc_server_port, "other").await;
    let other = other.signed_as("somebody");
    for (name, subscribers) in [("order-0", 1), ("order-3", 2)] {
        eventually(name, async || subscribe(&other, name).await == code::OK).await;
        assert_eq!(state.lite_subscriptions.subscribers(TOPIC, name).len(), 1);
        assert_eq!(sync(a, lite_action::COMPLETE_ADD, name).await, code::OK);
        assert_eq!(
            state.lite_subscriptions.subscribers(TOPIC, name).len(),
            subscribers
        );
        eventually(name, async || subscribe(a, "order-3").await == code::OK).await;
    }

    groups.stop_broker("b").await;
    let a = &groups.brokers["a"].1;
    // If a call is forwarded before the broker notices that its connection to `b` is broken, the
    // outcome of the call is unknown. Retry until the outcome is known.
    let refusal = eventually("a known outcome", async || {
        Some(subscribe(a, "order-7").await).filter(|code| *code != code::INTERNAL_SERVER_ERROR)
    });
    assert_eq!(refusal.await, code::HA_NOT_AVAILABLE);
    let subscriptions = &groups.brokers["a"].0.state.lite_subscriptions;
    assert_eq!(subscriptions.subscribers(TOPIC, "order-7"), []);
    assert_eq!(subscribe(a, "order-1").await, code::OK);
    groups.stop().await;
}

#[apply(simulated_test!)]
async fn beyond_the_limit_of_links_the_clients_of_a_user_share_one_link() {
    let mut groups = BrokerGroups::start(&["b"]).await;
    groups.max_connections = 16;
    groups.start_broker("a").await;
    groups.update_topic("b", 5, FIFO).await;
    groups.update_topic("a", 3, FIFO).await;
    let expected = spread(&[("a", 3), ("b", 5)]);
    groups.assert_placed("a", &expected).await;

    let of_b = |(_, place): &(String, &Result<QueuePlace, i32>)| place.unwrap().0 == "b";
    let (key, _) = keys().zip(&expected).find(of_b).unwrap();
    let first = &groups.brokers["a"].0.state;
    let owner = &groups.brokers["b"].0.state;
    let before = owner.node.open_connections();
    let mut clients = Vec::new();

    for id in ["1", "2", "3", "4", "5", "6", "7", "8", "9"] {
        let client = GrpcTestClient::connect(first.node.config().grpc_server_port, id).await;
        let client = client.signed_as("somebody");
        let sent = client.send(TOPIC, "m", of_group(&key)).await;
        assert_eq!(sent.status.unwrap().code, code::OK);
        clients.push(client);
    }

    // The forwarding broker dedicates a link to each of four clients, and the other clients share a
    // fifth link. One of the dedicated links was already open before this loop. So the broker that
    // owns the queue sees four new connections.
    assert_eq!(owner.node.open_connections(), before + 4);

    // Another user does not share that link.
    let port = first.node.config().grpc_server_port;
    let client = GrpcTestClient::connect(port, "10").await;
    let client = client.signed_as("another");
    let sent = client.send(TOPIC, "m", of_group(&key)).await;
    assert_eq!(sent.status.unwrap().code, code::OK);
    assert_eq!(owner.node.open_connections(), before + 5);
    groups.stop().await;
}

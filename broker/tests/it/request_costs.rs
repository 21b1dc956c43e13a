//! Checks, for every request code and gRPC method, that the work on the event loop does not grow
//! with the broker's state, and grows at most linearly with the request.
//!
//! The *cost* of a request is the number of bytes that the broker's only asynchronous thread
//! allocates for it, including the text of its log lines. Work that allocates nothing is not seen.
//! Periodic tasks run on the same thread and add to the cost, so each request is measured several
//! times, and its lowest cost counts.

use std::collections::BTreeMap;
use std::hint::black_box;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use ::grpc::message::{Resource, Settings, Subscription, SubscriptionEntry};
use broker_core::BrokerState;
use broker_core::client::ClientChannelInfo;
use harness::{RecordingClient, TestBroker, eventually, free_port};
use protocol::body::{
    ConsumerData, HeartbeatData, MessageQueue, SetMessageRequestModeRequestBody, SubscriptionData,
    SubscriptionGroupConfig, TopicConfig,
};
use protocol::{LanguageCode, RemotingCommand, VERSION, request_code as code, response_code};
use remoting::Connection;
use serde_json::Value;
use tokio::runtime::Handle;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use crate::counting_allocator::allocated_bytes;
use crate::every_request::{GROUP, batch_body, call_grpc, codes, grpc_methods, remoting_request};
use crate::grpc::GrpcTestClient;

const ROUNDS: usize = 3;

/// Makes log lines count as allocations, by formatting them.
struct FormattingSubscriber;

impl Subscriber for FormattingSubscriber {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::INFO
    }

    fn event(&self, event: &Event<'_>) {
        black_box(format!("{event:?}"));
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

/// The lowest cost of each request, by name.
type Costs = BTreeMap<String, usize>;

/// Measures a broker that runs on another thread.
struct Meter {
    broker: Arc<BrokerState>,
    broker_runtime: Handle,
    grpc_port: u16,
    grpc_client_count: AtomicUsize,
}

impl Meter {
    /// Runs a broker on the caller's thread, and `test` on another.
    async fn run(test: impl AsyncFnOnce(Meter) + Send + 'static) {
        let _subscriber = tracing::subscriber::set_default(FormattingSubscriber);
        let grpc_port = free_port();
        let rig = TestBroker::start_with(|config| config.grpc_server_port = grpc_port).await;
        rig.admin.create_topic("T", 1).await;
        rig.admin.create_group(GROUP).await;
        for _ in 0..64 {
            rig.admin.produce("T", 0, "body", "").await;
        }

        let meter = Self {
            broker: Arc::clone(&rig.broker.state),
            broker_runtime: Handle::current(),
            grpc_port,
            grpc_client_count: AtomicUsize::new(0),
        };
        let client_thread = tokio::task::spawn_blocking(move || {
            let mut builder = tokio::runtime::Builder::new_current_thread();
            builder.enable_all().build().unwrap().block_on(test(meter));
        });
        let outcome = client_thread.await;
        rig.stop().await;
        outcome.unwrap();
    }

    /// A client with a new connection.
    fn client(&self) -> RecordingClient {
        let client = RecordingClient::new(self.broker.node.listen_address());
        client.answers(|_| Some(RemotingCommand::response(response_code::SUCCESS)));
        client
    }

    /// A gRPC client with a new session. A session keeps the subscriptions of earlier calls, and
    /// registers them again in later ones.
    async fn grpc_client(&self) -> GrpcTestClient {
        let number = self.grpc_client_count.fetch_add(1, Ordering::Relaxed);
        GrpcTestClient::connect(self.grpc_port, format!("client-{number}").leak()).await
    }

    async fn broker_allocations(&self) -> usize {
        let reading = self.broker_runtime.spawn(async { allocated_bytes() });
        reading.await.unwrap()
    }

    /// Records the cost of `request` under `name`.
    async fn measure<T>(&self, costs: &mut Costs, name: &str, request: impl Future<Output = T>) {
        let before = self.broker_allocations().await;
        Box::pin(request).await;
        let cost = self.broker_allocations().await - before;
        let lowest_cost = costs.entry(name.to_owned()).or_insert(cost);
        *lowest_cost = cost.min(*lowest_cost);
    }

    /// Measures every request and method, and the end of a consumer's connection.
    async fn measure_all(&self) -> Costs {
        let mut costs = Costs::new();
        for _ in 0..ROUNDS {
            let client = self.client();
            for request_code in codes() {
                let name = format!("{} ({request_code})", code::name(request_code));
                let request = remoting_request(request_code, "T");
                self.measure(&mut costs, &name, client.send(request)).await;
            }

            let grpc_client = self.grpc_client().await;
            for method in grpc_methods() {
                let call = call_grpc(&grpc_client, method, "T", 1);
                self.measure(&mut costs, method, call).await;
            }

            client.send(remoting_request(code::HEART_BEAT, "T")).await;
            let group = self.broker.clients.consumers.group(GROUP).unwrap();
            let closing = async {
                client.remoting.shutdown().await;
                eventually("the consumer has left", async || group.find("c").is_none()).await;
            };
            self.measure(&mut costs, "closing", closing).await;
        }
        costs
    }

    /// For each of `numbers`, adds an entry to each of the broker's large tables. Each entry is
    /// related to the topic `T` or to [`GROUP`] where that is possible.
    fn add_state(&self, numbers: Range<usize>) {
        let broker = &self.broker;
        let metadata = &broker.metadata;
        let names: Vec<String> = numbers.map(|number| format!("entry-{number}")).collect();
        let topics = names.iter().map(|name| TopicConfig::new(name, 1, 6));
        metadata.topics.update(topics).unwrap();
        let groups = names.iter().map(SubscriptionGroupConfig::new);
        metadata.groups.update(groups).unwrap();

        let now = broker.node.clock.monotonic();
        for name in &names {
            metadata.offsets.commit(name, "T", 0, 0);
            metadata.offsets.commit(GROUP, name, 0, 0);
            drop(broker.pop_leases.open(name, "T"));
            assert!(broker.cold_reads.set_threshold(name, 1));
            let queue = MessageQueue::new(name, "b", 0);
            broker
                .clients
                .locks
                .try_lock_batch(None, GROUP, [&queue], name, now);
            broker
                .state_log
                .set_request_mode(SetMessageRequestModeRequestBody {
                    consumer_group: name.clone(),
                    mode: "POP".to_owned(),
                    pop_share_queue_num: 0,
                    topic: "T".to_owned(),
                });
            self.add_client(name);
        }
        broker.state_log.tick();
    }

    /// Adds a client that is in groups of its own, and in the groups of the measured requests.
    fn add_client(&self, name: &str) {
        let clients = &self.broker.clients;
        let address = self.broker.node.listen_address();
        let connection = Connection::detached(address, address);
        clients.connections.insert(&connection);
        let info = ClientChannelInfo {
            connection_id: connection.id(),
            peer: address,
            client_id: name.into(),
            user: None,
            language: LanguageCode::default(),
            version: VERSION,
            last_heartbeat_at: std::time::Duration::MAX,
        };

        for group in [name, "P"] {
            clients.producers.register(group, info.clone());
        }
        for group in [name, GROUP] {
            clients.consumers.register(&consumer(group), info.clone());
        }
    }
}

fn consumer(group: &str) -> ConsumerData {
    ConsumerData {
        group_name: group.to_owned(),
        subscription_data_set: vec![SubscriptionData {
            topic: "T".to_owned(),
            ..SubscriptionData::default()
        }],
        ..ConsumerData::default()
    }
}

/// Fails if a request's cost in `large` is more than `max_factor` times its cost in `small`, plus
/// `tolerance`.
fn assert_growth_within(small: &Costs, large: &Costs, max_factor: usize, tolerance: usize) {
    let excessive: Vec<String> = large
        .iter()
        .filter(|(name, cost)| **cost > max_factor * small[*name] + tolerance)
        .map(|(name, cost)| format!("{name}: from {} to {cost} bytes", small[name]))
        .collect();
    assert!(excessive.is_empty(), "\n{}", excessive.join("\n"));
}

#[tokio::test]
async fn no_request_costs_more_on_the_event_loop_when_the_broker_has_more_state() {
    // A cost may grow by this much, because buffers and hash tables may have to grow.
    const TOLERANCE_BYTES: usize = 4 << 10;

    Meter::run(async |meter| {
        meter.add_state(0..32);
        let small_costs = meter.measure_all().await;
        meter.add_state(32..1_024);
        let large_costs = meter.measure_all().await;
        assert_growth_within(&small_costs, &large_costs, 1, TOLERANCE_BYTES);
    })
    .await;
}

#[tokio::test]
async fn no_grpc_call_costs_more_on_the_event_loop_when_its_session_has_more_topics() {
    const TOLERANCE_BYTES: usize = 4 << 10;

    Meter::run(async |meter| {
        let measure_at = async |topic_count: usize| {
            let mut costs = Costs::new();
            for _ in 0..ROUNDS {
                for method in grpc_methods() {
                    // Some methods end the session, so each gets a new one.
                    let client = meter.grpc_client().await;
                    let settings = settings_with_topics(topic_count);
                    let _telemetry = client.start(settings).await;
                    let call = call_grpc(&client, method, "T", 1);
                    meter.measure(&mut costs, method, call).await;
                }
            }
            costs
        };

        let small_costs = measure_at(130).await;
        let large_costs = measure_at(520).await;
        assert_growth_within(&small_costs, &large_costs, 1, TOLERANCE_BYTES);
    })
    .await;
}

/// The settings of a gRPC consumer that subscribes to this many topics.
fn settings_with_topics(topic_count: usize) -> Settings {
    let entry = |number| SubscriptionEntry {
        topic: Some(Resource::named(format!("topic-{number}"))),
        expression: None,
    };
    Settings {
        subscription: Some(Subscription {
            group: Some(Resource::named(GROUP)),
            subscriptions: (0..topic_count).map(entry).collect(),
            ..Subscription::default()
        }),
        ..Settings::default()
    }
}

#[tokio::test]
async fn closing_costs_no_more_on_the_event_loop_when_the_connection_has_more_groups() {
    const TOLERANCE_BYTES: usize = 4 << 10;

    Meter::run(async |meter| {
        let consumers = &meter.broker.clients.consumers;
        let measure_at = async |group_count: usize| {
            let mut costs = Costs::new();
            for _ in 0..ROUNDS {
                let client = meter.client();
                let groups = (0..group_count).map(|number| consumer(&format!("G{number}")));
                assert!(client.send(heartbeat_request(groups)).await.is_success());
                let closing = async {
                    client.remoting.shutdown().await;
                    eventually("the consumer has left", async || consumers.count() == 0).await;
                };
                meter.measure(&mut costs, "closing", closing).await;
            }
            costs
        };

        let small_costs = measure_at(150).await;
        let large_costs = measure_at(450).await;
        assert_growth_within(&small_costs, &large_costs, 1, TOLERANCE_BYTES);
    })
    .await;
}

/// Returns the JSON pointers of all lists in `value`, whose own pointer is `pointer`.
fn list_pointers(value: &Value, pointer: &str) -> Vec<String> {
    match value {
        Value::Array(items) => {
            let mut pointers = list_pointers(&items[0], &format!("{pointer}/0"));
            pointers.push(pointer.to_owned());
            pointers
        }
        Value::Object(members) => members
            .iter()
            .flat_map(|(name, member)| list_pointers(member, &format!("{pointer}/{name}")))
            .collect(),
        _ => Vec::new(),
    }
}

/// Returns a copy of a list's entry in which the names end with `number`.
fn numbered(entry: &Value, number: usize) -> Value {
    if let Value::String(name) = entry {
        return format!("{name}{number}").into();
    }

    let mut copy = entry.clone();
    for key in ["topic", "topicName", "groupName", "resource"] {
        if let Some(name) = copy.get_mut(key) {
            *name = numbered(name, number);
        }
    }
    copy
}

/// Returns named variants of a request. In each, one field or list has `size` parts.
fn enlarged_requests(request_code: i32, size: usize) -> Vec<(String, RemotingCommand)> {
    let request = remoting_request(request_code, "T");
    let mut variants = Vec::new();
    for field in request.ext_fields.keys() {
        let value = "part_;,".repeat(size);
        variants.push((field.clone(), request.clone().with_ext(field, value)));
    }

    let body: Value = serde_json::from_slice(&request.body).unwrap_or_default();
    for pointer in list_pointers(&body, "") {
        let mut enlarged_body = body.clone();
        let list = enlarged_body.pointer_mut(&pointer).unwrap();
        *list = (0..size).map(|number| numbered(&list[0], number)).collect();
        variants.push((pointer, request.clone().json_body(&enlarged_body)));
    }

    if request_code == code::SEND_BATCH_MESSAGE {
        variants.push(("messages".to_owned(), request.with_body(batch_body(size))));
    }
    variants
}

#[tokio::test]
async fn the_cost_of_every_request_on_the_event_loop_is_linear_in_its_size() {
    // Shorter lists are kept on the stack, where they cost nothing.
    const SMALL_SIZE: usize = 32;
    const FACTOR: usize = 8;
    // Only the large requests make the connection enlarge its read buffer, up to this size.
    const READ_BUFFER_BYTES: usize = 128 << 10;

    Meter::run(async |meter| {
        let client = meter.client();
        let measure_at = async |size| {
            let mut costs = Costs::new();
            for _ in 0..ROUNDS {
                for request_code in codes() {
                    for (part, request) in enlarged_requests(request_code, size) {
                        let name = format!("{} ({request_code}), {part}", code::name(request_code));
                        meter.measure(&mut costs, &name, client.send(request)).await;
                    }
                }

                let grpc_client = meter.grpc_client().await;
                for method in grpc_methods() {
                    let call = call_grpc(&grpc_client, method, "T", size);
                    meter.measure(&mut costs, method, call).await;
                }
            }
            costs
        };

        // A buffer that doubles its size may be up to twice as large as its content.
        let small_costs = measure_at(SMALL_SIZE).await;
        let large_costs = measure_at(FACTOR * SMALL_SIZE).await;
        assert_growth_within(&small_costs, &large_costs, 2 * FACTOR, READ_BUFFER_BYTES);
    })
    .await;
}

fn heartbeat_request(consumers: impl Iterator<Item = ConsumerData>) -> RemotingCommand {
    RemotingCommand::request(code::HEART_BEAT).json_body(&HeartbeatData {
        client_id: "c".to_owned(),
        consumer_data_set: consumers.collect(),
        ..HeartbeatData::default()
    })
}

#[tokio::test]
async fn one_heartbeat_creates_a_limited_number_of_groups_and_the_next_continues() {
    let rig = TestBroker::start().await;
    let consumers = &rig.broker.state.clients.consumers;
    let heartbeat = heartbeat_request((0..501).map(|number| consumer(&format!("G{number}"))));

    let response = rig.admin.send(heartbeat.clone()).await;
    assert_eq!(response.code, response_code::SYSTEM_BUSY);
    assert_eq!(consumers.count(), 500);
    assert!(rig.admin.send(heartbeat).await.is_success());
    assert_eq!(consumers.count(), 501);
    rig.stop().await;
}

#[tokio::test]
async fn a_group_that_a_heartbeat_lists_twice_is_registered_once() {
    let rig = TestBroker::start().await;
    let without_topics = ConsumerData {
        subscription_data_set: Vec::new(),
        ..consumer(GROUP)
    };
    let heartbeat = heartbeat_request([without_topics, consumer(GROUP)].into_iter());
    assert!(rig.admin.send(heartbeat).await.is_success());

    // A further round trip makes sure that all notifications have arrived.
    rig.admin
        .ok(
            code::GET_CONSUMER_LIST_BY_GROUP,
            &[("consumerGroup", GROUP)],
        )
        .await;
    assert_eq!(rig.admin.asked(code::NOTIFY_CONSUMER_IDS_CHANGED).len(), 1);
    let group = rig.broker.state.clients.consumers.group(GROUP).unwrap();
    assert!(group.subscription("T").is_some());
    rig.stop().await;
}

#[tokio::test]
async fn the_members_of_a_large_group_are_notified_of_each_change() {
    let rig = TestBroker::start().await;
    let heartbeat = heartbeat_request([consumer(GROUP)].into_iter());
    let mut members = Vec::new();
    for member_count in 1..=20 {
        let member = rig.client();
        assert!(member.send(heartbeat.clone()).await.is_success());
        members.push(member);
        members[0]
            .until_asked(code::NOTIFY_CONSUMER_IDS_CHANGED, member_count)
            .await;
    }
    rig.stop().await;
}

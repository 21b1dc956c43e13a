//! Checks, for every request code and gRPC method, how long a request keeps other clients waiting:
//! on the event loop, and under the locks that producers need. That work must not grow with the
//! broker's state, must grow at most linearly with the request, and is limited for the largest
//! request. The text that a request logs is limited too.
//!
//! The broker has access control, so the costs include authentication and authorization. An ordinary
//! user sends each request that can be allowed to one, and a super user sends the others.
//!
//! [`probe`] describes how work is measured. The broker's periodic tasks add to the costs, so where
//! two costs are compared, a request is measured several times, and its lowest cost counts.

mod parts;
mod probe;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use ::grpc::message::{
    AckMessageEntry, AckMessageRequest, HeartbeatResponse, Publishing, Resource, Settings,
    Subscription, SubscriptionEntry, SyncLiteSubscriptionRequest,
};
use broker::BrokerConfig;
use broker_core::BrokerState;
use broker_core::client::ClientChannelInfo;
use harness::simulation::SimulatedServer;
use harness::{RecordingClient, TIMEOUT, TestBroker, apply, eventually, free_port, simulated_test};
use protocol::body::{
    ConsumerData, HeartbeatData, MessageQueue, SetMessageRequestModeRequestBody, SubscriptionData,
    SubscriptionGroupConfig, TopicConfig,
};
use protocol::{
    LanguageCode, MAX_FRAME, RemotingCommand, SerializeType, VERSION, request_code as code,
    response_code,
};
use remoting::{ClientConfig, Connection, Credentials, InvokeError, RemotingClient};
use runtime::simulation::meter::LockId;
use rustix::process::Signal;
use tokio::runtime::{Builder, Handle};

use self::parts::{GrpcPart, RemotingPart};
use self::probe::{APPEND_LOCK, Probe, WRITER_LOCK};
use crate::counting_allocator::allocated_bytes;
use crate::every_request::{GROUP, call_grpc, codes, grpc_methods, remoting_request};
use crate::grpc::GrpcTestClient;
use crate::support::TestClient;
use crate::users::{acl, secured, user};

/// The name and password of the ordinary user, who has all permissions on all resources.
const ORDINARY_USER: (&str, &str) = ("ordinary", "secret-1");
const SUPER_USER: (&str, &str) = ("root", "first");

/// How often the costs are measured to which others are compared.
const BASELINE_ROUNDS: usize = 3;
/// A cost counts as too high only if it is too high in this many measurements.
const MAX_ROUNDS: usize = 10;
/// A cost that should be constant may grow by this much, because buffers and hash tables may have
/// to grow.
const TOLERANCE: usize = 4 << 10;
/// When costs are compared, a shorter hold of a lock counts as this many units. A periodic task can
/// add such a hold to a measurement, and a thread of the store can take one over.
const SHORT_HOLD_UNITS: usize = 16 << 10;

/// The most units of work in one turn on the event loop. That is about a million allocations, which
/// is what decoding the longest list of short strings needs.
const MAX_TURN_UNITS: usize = 256 << 20;
/// The most units of work in one hold of a lock that producers need.
const MAX_HOLD_UNITS: usize = 32 << 20;
/// The most text that one request may log, in bytes.
const MAX_LOG_BYTES: usize = 128 << 10;

/// The costs of one request.
struct Cost {
    /// The bytes that the event loop allocates in all turns together.
    event_loop_bytes: usize,
    longest_turn: usize,
    /// The longest hold of each lock that producers need, by the type that the lock protects.
    longest_holds: BTreeMap<&'static str, usize>,
    log_bytes: usize,
}

/// The lowest costs so far, by the name of the request and the kind of cost.
type Costs = BTreeMap<(String, &'static str), usize>;

/// Measures a broker that runs on other threads.
struct Meter {
    broker: Arc<BrokerState>,
    broker_runtime: Handle,
    probe: &'static Probe,
    producer_locks: BTreeSet<LockId>,
    /// The request codes that the broker denies to the ordinary user.
    super_user_codes: BTreeSet<i32>,
    grpc_port: u16,
    grpc_client_count: AtomicUsize,
}

impl Meter {
    /// Runs a broker on the caller's thread, and `test` on another.
    fn run(test: impl AsyncFnOnce(&Meter) + Send + 'static) {
        let probe: &'static Probe = Box::leak(Box::default());
        probe.attach_to_thread();
        let mut builder = Builder::new_current_thread();
        builder.on_thread_start(|| probe.attach_to_thread());
        let broker_runtime = builder.enable_all().build().unwrap();

        let grpc_port = free_port();
        let rig = broker_runtime.block_on(start_broker(grpc_port));
        probe.watch_store(&rig.broker.state.store);
        let mut meter = Self {
            broker: Arc::clone(&rig.broker.state),
            broker_runtime: broker_runtime.handle().clone(),
            probe,
            producer_locks: BTreeSet::new(),
            super_user_codes: BTreeSet::new(),
            grpc_port,
            grpc_client_count: AtomicUsize::new(0),
        };

        let client_thread = std::thread::spawn(move || {
            let client_runtime = Builder::new_current_thread().enable_all().build().unwrap();
            client_runtime.block_on(async {
                // These connections stay open, so that no other lock gets the address of theirs.
                let producer = meter.client();
                let grpc_producer = meter.grpc_client().await;
                meter.find_producer_locks(&producer, &grpc_producer).await;
                meter.find_super_user_codes().await;
                test(&meter).await;
            });
        });
        broker_runtime.block_on(async {
            let outcome = tokio::task::spawn_blocking(|| client_thread.join()).await;
            rig.stop().await;
            outcome.unwrap().unwrap();
        });
    }

    /// Finds the locks that the broker takes for each kind of send request.
    async fn find_producer_locks(&mut self, client: &RecordingClient, grpc: &GrpcTestClient) {
        for request_code in [code::SEND_MESSAGE_V2, code::SEND_BATCH_MESSAGE] {
            let send = async || {
                let response = client.send(remoting_request(request_code, "T")).await;
                assert!(response.is_success(), "{response:?}");
            };
            self.add_producer_locks(send).await;
        }
        self.add_producer_locks(async || {
            assert_eq!(
                call_grpc(grpc, "SendMessage", "T", 1).await,
                ::grpc::code::OK
            );
        })
        .await;

        for type_name in [APPEND_LOCK, WRITER_LOCK] {
            let mut locks = self.producer_locks.iter();
            assert!(locks.any(|lock| lock.type_name == type_name), "{type_name}");
        }
    }

    /// Adds the locks that most calls of `send` take. The others belong to periodic tasks.
    async fn add_producer_locks(&mut self, send: impl AsyncFn()) {
        const SENDS: usize = 64;

        let mut send_counts = BTreeMap::<LockId, usize>::new();
        for _ in 0..SENDS {
            self.probe.take_readings();
            Box::pin(send()).await;
            for lock in self.probe.take_readings().longest_holds.into_keys() {
                *send_counts.entry(lock).or_default() += 1;
            }
        }

        send_counts.retain(|_, count| *count > SENDS / 2);
        self.producer_locks.extend(send_counts.into_keys());
    }

    async fn find_super_user_codes(&mut self) {
        let client = self.client();
        for request_code in codes() {
            let response = client.send(remoting_request(request_code, "T")).await;
            let remark = response.remark.unwrap_or_default();
            if response.code == response_code::NO_PERMISSION && remark.contains("no permission") {
                self.super_user_codes.insert(request_code);
            }
        }
        assert!(self.super_user_codes.len() < codes().len() / 3);

        // The requests have registered a consumer, which the tests do not expect.
        client.remoting.shutdown().await;
        let consumers = &self.broker.clients.consumers;
        eventually("the consumer has left", async || consumers.count() == 0).await;
    }

    /// A client of the ordinary user, with a new connection.
    fn client(&self) -> RecordingClient {
        self.client_of(ORDINARY_USER)
    }

    fn client_of(&self, account: (&str, &str)) -> RecordingClient {
        let mut client = RecordingClient::new(self.broker.node.listen_address());
        client.remoting = RemotingClient::new(signed_as(account));
        client.answers(|_| Some(RemotingCommand::response(response_code::SUCCESS)));
        client
    }

    /// Returns the name of an ordinary user who need not wait because of its earlier lines in the
    /// audit log. `user_count` is the number of users that this function has created.
    async fn unpaced_user(&self, user_count: &Cell<usize>) -> String {
        let name_of = |count: usize| format!("unpaced-{count}");
        let last_name = name_of(user_count.get());
        let now = self.broker.node.clock.monotonic();
        if user_count.get() > 0 && self.broker.audit_pacer.delay(&last_name, now).is_none() {
            return last_name;
        }

        user_count.update(|count| count + 1);
        let name = name_of(user_count.get());
        create_ordinary_user(&self.broker, &name).await;
        name
    }

    /// Returns `ordinary` if the ordinary user may send this request, and otherwise `privileged`.
    fn sender_of<T>(&self, request_code: i32, ordinary: T, privileged: T) -> T {
        if self.super_user_codes.contains(&request_code) {
            privileged
        } else {
            ordinary
        }
    }

    /// A gRPC client with a new session. A session keeps the subscriptions of earlier calls, and
    /// registers them again in later ones.
    async fn grpc_client(&self) -> GrpcTestClient {
        let number = self.grpc_client_count.fetch_add(1, Ordering::Relaxed);
        let client_id = format!("client-{number}").leak();
        let client = GrpcTestClient::connect(self.grpc_port, client_id).await;
        client.signed_as(ORDINARY_USER.0)
    }

    async fn broker_allocations(&self) -> usize {
        let reading = self.broker_runtime.spawn(async { allocated_bytes() });
        reading.await.unwrap()
    }

    async fn cost_of<T>(&self, request: impl Future<Output = T>) -> Cost {
        // Reading the allocations also waits for the end of the event loop's current turn.
        let earlier_bytes = self.broker_allocations().await;
        self.probe.take_readings();
        Box::pin(request).await;
        let event_loop_bytes = self.broker_allocations().await - earlier_bytes;
        let readings = self.probe.take_readings();

        let mut longest_holds = BTreeMap::new();
        for lock in &self.producer_locks {
            let units = readings.longest_holds.get(lock).copied().unwrap_or(0);
            let longest_hold = longest_holds.entry(lock.type_name).or_default();
            *longest_hold = units.max(*longest_hold);
        }

        Cost {
            event_loop_bytes,
            longest_turn: readings.longest_turn,
            longest_holds,
            log_bytes: readings.log_bytes,
        }
    }

    /// Records the costs of `request` under `name`.
    async fn measure<T>(&self, costs: &mut Costs, name: &str, request: impl Future<Output = T>) {
        let cost = self.cost_of(request).await;
        assert!(
            cost.log_bytes <= MAX_LOG_BYTES,
            "{name} logs {} bytes",
            cost.log_bytes
        );

        let mut amounts = vec![("event loop", cost.event_loop_bytes)];
        for (lock, units) in cost.longest_holds {
            amounts.push((lock, units.max(SHORT_HOLD_UNITS)));
        }
        for (kind, amount) in amounts {
            let lowest_amount = costs.entry((name.to_owned(), kind)).or_insert(amount);
            *lowest_amount = amount.min(*lowest_amount);
        }
    }

    /// Measures every request and method, and the end of a consumer's connection.
    async fn measure_all(&self, costs: &mut Costs) {
        let client = self.client();
        let super_client = self.client_of(SUPER_USER);
        for request_code in codes() {
            let sender = self.sender_of(request_code, &client, &super_client);
            let request = remoting_request(request_code, "T");
            self.measure(costs, &request_name(request_code), sender.send(request))
                .await;
        }

        let grpc_client = self.grpc_client().await;
        for method in grpc_methods() {
            let call = call_grpc(&grpc_client, method, "T", 1);
            self.measure(costs, method, call).await;
        }

        client.send(remoting_request(code::HEART_BEAT, "T")).await;
        let group = self.broker.clients.consumers.group(GROUP).unwrap();
        let closing = async {
            client.remoting.shutdown().await;
            eventually("the consumer has left", async || group.find("c").is_none()).await;
        };
        self.measure(costs, "closing", closing).await;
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

fn signed_as((name, password): (&str, &str)) -> ClientConfig {
    let credentials = Credentials {
        access_key: name.to_owned(),
        secret_key: password.to_owned(),
        security_token: None,
    };
    ClientConfig {
        credentials: Some(Arc::new(credentials)),
        ..ClientConfig::default()
    }
}

/// Creates a user who has the password and the permissions of [`ORDINARY_USER`].
async fn create_ordinary_user(broker: &BrokerState, name: &str) {
    let root = harness::admin_client_on(RemotingClient::new(signed_as(SUPER_USER)), "");
    let address = broker.node.listen_address().to_string();
    let account = user(name, ORDINARY_USER.1);
    root.create_user(&address, &account).await.unwrap();
    let permissions = acl(name, &[("*", "All", "Allow")]);
    root.grant(&address, &permissions).await.unwrap();
}

/// Starts a broker that has room for the largest messages, with the topic `T`, [`GROUP`] and
/// [`ORDINARY_USER`].
async fn start_broker(grpc_port: u16) -> TestBroker {
    let mut rig = TestBroker::start_with(|config| {
        *config = secured(config.clone());
        config.grpc_server_port = grpc_port;
        config.mapped_file_size_commit_log = 32 << 20;
        config.tail_ring_bytes = BrokerConfig::default().tail_ring_bytes;
        config.max_index_num = 500_000;
    })
    .await;

    create_ordinary_user(&rig.broker.state, ORDINARY_USER.0).await;
    rig.admin.remoting = RemotingClient::new(signed_as(SUPER_USER));
    rig.admin.create_topic("T", 1).await;
    rig.admin.create_group(GROUP).await;
    for _ in 0..64 {
        rig.admin.produce("T", 0, "body", "").await;
    }
    rig
}

fn request_name(request_code: i32) -> String {
    format!("{} ({request_code})", code::name(request_code))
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

/// Returns the lowest costs that several calls of `measure` have recorded.
async fn baseline(measure: impl AsyncFn(&mut Costs)) -> Costs {
    let mut costs = Costs::new();
    for _ in 0..BASELINE_ROUNDS {
        measure(&mut costs).await;
    }
    costs
}

/// Fails if a cost that `measure` records is always above `limit`, which is a function of the same
/// cost in `small_costs`.
async fn assert_growth_within(
    small_costs: &Costs,
    limit: impl Fn(usize) -> usize,
    measure: impl AsyncFn(&mut Costs),
) {
    let mut large_costs = Costs::new();
    let mut violations = Vec::new();
    for _ in 0..MAX_ROUNDS {
        measure(&mut large_costs).await;

        violations.clear();
        for (key @ (name, kind), &large_cost) in &large_costs {
            let small_cost = small_costs[key];
            if large_cost > limit(small_cost) {
                violations.push(format!("{name}, {kind}: from {small_cost} to {large_cost}"));
            }
        }
        if violations.is_empty() {
            return;
        }
    }
    panic!("\n{}", violations.join("\n"));
}

#[test]
fn no_request_costs_more_when_the_broker_has_more_state() {
    Meter::run(async |meter| {
        let measure = async |costs: &mut Costs| meter.measure_all(costs).await;
        meter.add_state(0..32);
        let small_costs = baseline(&measure).await;

        meter.add_state(32..1_024);
        assert_growth_within(&small_costs, |cost| cost + TOLERANCE, &measure).await;
    });
}

#[test]
fn no_grpc_call_costs_more_when_its_session_has_more_topics() {
    Meter::run(async |meter| {
        let measure_at = async |topic_count: usize, costs: &mut Costs| {
            for method in grpc_methods() {
                // Some methods end the session, so each gets a new one.
                let client = meter.grpc_client().await;
                let settings = settings_with_topics(topic_count);
                let _telemetry = client.start(settings).await;
                let call = call_grpc(&client, method, "T", 1);
                meter.measure(costs, method, call).await;
            }
        };

        let small_costs = baseline(async |costs| measure_at(130, costs).await).await;

        // The length of the settings decides which later call makes HTTP/2 allocate its next read
        // buffer. So the settings grow with each round.
        let topic_count = Cell::new(520);
        let measure_large = async |costs: &mut Costs| {
            measure_at(topic_count.get(), costs).await;
            topic_count.update(|count| count + 32);
        };
        assert_growth_within(&small_costs, |cost| cost + TOLERANCE, measure_large).await;
    });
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

#[test]
fn closing_costs_no_more_when_the_connection_has_more_groups() {
    Meter::run(async |meter| {
        let consumers = &meter.broker.clients.consumers;
        let measure_at = async |group_count: usize, costs: &mut Costs| {
            let client = meter.client();
            let groups = (0..group_count).map(|number| consumer(&format!("G{number}")));
            assert!(client.send(heartbeat_request(groups)).await.is_success());
            let closing = async {
                client.remoting.shutdown().await;
                eventually("the consumer has left", async || consumers.count() == 0).await;
            };
            meter.measure(costs, "closing", closing).await;
        };

        let small_costs = baseline(async |costs| measure_at(150, costs).await).await;
        let measure_large = async |costs: &mut Costs| measure_at(450, costs).await;
        assert_growth_within(&small_costs, |cost| cost + TOLERANCE, measure_large).await;
    });
}

#[test]
fn the_costs_of_every_request_are_linear_in_its_size() {
    // Shorter lists are kept on the stack, where they cost nothing.
    const SMALL_SIZE: usize = 32;
    const FACTOR: usize = 8;
    // Only the large requests make the connection enlarge its read buffer, up to this size.
    const READ_BUFFER_BYTES: usize = 128 << 10;

    Meter::run(async |meter| {
        let client = meter.client();
        let super_client = meter.client_of(SUPER_USER);
        let measure_at = async |size: usize, costs: &mut Costs| {
            for request_code in codes() {
                let sender = meter.sender_of(request_code, &client, &super_client);
                for part in RemotingPart::all_of(request_code) {
                    let name = format!("{}, {part:?}", request_name(request_code));
                    let request = part.enlarge(request_code, size);
                    meter.measure(costs, &name, sender.send(request)).await;
                }
            }

            // The POP requests have skipped all messages, so ReceiveMessage would wait for one.
            let grpc_client = meter.grpc_client().await;
            call_grpc(&grpc_client, "SendMessage", "T", 1).await;
            for method in grpc_methods() {
                for part in GrpcPart::all_of(method) {
                    let call = part.call(&grpc_client, method, size);
                    meter
                        .measure(costs, &format!("{method}, {part:?}"), call)
                        .await;
                }
            }
        };

        // A buffer that doubles its size may be up to twice as large as its content.
        let limit = |cost| 2 * FACTOR * cost + READ_BUFFER_BYTES;
        let small_costs = baseline(async |costs| measure_at(SMALL_SIZE, costs).await).await;
        let measure_large = async |costs: &mut Costs| measure_at(FACTOR * SMALL_SIZE, costs).await;
        assert_growth_within(&small_costs, limit, measure_large).await;
    });
}

/// The work for a request of a certain size.
#[derive(Clone, Copy, Default)]
struct Sample {
    request_bytes: usize,
    units: usize,
}

impl Sample {
    /// Returns the units for the largest frame, if they keep growing as they have since `smaller`.
    /// If they have not grown, they are taken to be proportional to the request's size.
    fn extrapolate(self, smaller: Self) -> usize {
        let origin = if smaller.units < self.units {
            smaller
        } else {
            Self::default()
        };
        let remaining_bytes = MAX_FRAME.saturating_sub(self.request_bytes);
        let step_count = remaining_bytes.div_ceil(self.request_bytes - origin.request_bytes);
        self.units + step_count * (self.units - origin.units)
    }
}

/// Checks a request at growing sizes, and describes each limit that it exceeds. `measure` gets the
/// number of elements of the enlarged part. It returns the request's bytes and its cost, or `None`
/// if no client can send such a request.
///
/// The size doubles until the work that is extrapolated for the largest frame is within the limits.
/// So only the expensive requests are really sent at a large size. If the broker refuses a size,
/// the largest size that it accepts is less than twice the one that was measured before.
async fn exceeded_limits(
    name: &str,
    measure: impl AsyncFn(usize) -> Option<(usize, Cost)>,
) -> Vec<String> {
    let mut violations = Vec::new();
    let mut samples = BTreeMap::new();
    let mut size = 2_048;
    while let Some((request_bytes, cost)) = measure(size).await {
        let mut work = vec![("turn", cost.longest_turn, MAX_TURN_UNITS)];
        for (lock, units) in cost.longest_holds {
            work.push((lock, units, MAX_HOLD_UNITS));
        }

        let mut needs_larger_size = false;
        for &(kind, units, limit) in &work {
            let sample = Sample {
                request_bytes,
                units,
            };
            let smaller_sample = samples.insert(kind, sample).unwrap_or_default();
            needs_larger_size |= sample.extrapolate(smaller_sample) > limit;
        }

        work.push(("log", cost.log_bytes, MAX_LOG_BYTES));
        for (kind, amount, limit) in work {
            if amount > limit {
                violations.push(format!("{name} of size {size}, {kind}: {amount} > {limit}"));
            }
        }
        if !needs_larger_size || !violations.is_empty() {
            break;
        }
        size *= 2;
    }
    violations
}

#[test]
fn the_costs_of_the_largest_remoting_requests_are_limited() {
    Meter::run(async |meter| {
        let address = meter.broker.node.listen_address().to_string();
        let mut violations = Vec::new();
        let user_count = Cell::new(0);
        for request_code in codes() {
            for part in RemotingPart::all_of(request_code) {
                let measure = async |size: usize| {
                    // A binary header can be larger than a JSON header.
                    let mut request = part.enlarge(request_code, size);
                    request.serialize_type = SerializeType::RocketMq;
                    let frame_bytes = request.to_frame().len();
                    if frame_bytes > MAX_FRAME {
                        return None;
                    }

                    let user_name = meter.unpaced_user(&user_count).await;
                    let ordinary_user = (user_name.as_str(), ORDINARY_USER.1);
                    let account = meter.sender_of(request_code, ordinary_user, SUPER_USER);
                    let client = RemotingClient::new(ClientConfig {
                        serialize_type: request.serialize_type,
                        connect_timeout: TIMEOUT,
                        ..signed_as(account)
                    });
                    let call = async {
                        // The broker may refuse a request by closing its connection.
                        let outcome = client.invoke(&address, request, TIMEOUT).await;
                        assert!(
                            !matches!(outcome, Err(InvokeError::Timeout { .. })),
                            "{outcome:?}"
                        );
                    };
                    let cost = meter.cost_of(call).await;
                    client.shutdown().await;
                    Some((frame_bytes, cost))
                };

                let name = format!("{}, {part:?}", request_name(request_code));
                violations.extend(exceeded_limits(&name, measure).await);
            }
        }
        assert!(violations.is_empty(), "\n{}", violations.join("\n"));
    });
}

#[test]
fn the_costs_of_the_largest_grpc_requests_are_limited() {
    Meter::run(async |meter| {
        let mut violations = Vec::new();
        for method in grpc_methods() {
            for part in GrpcPart::all_of(method) {
                let is_refused = Cell::new(false);
                let measure = async |size: usize| {
                    if is_refused.get() {
                        return None;
                    }

                    let client = meter.grpc_client().await;
                    let call = async { is_refused.set(!part.call(&client, method, size).await) };
                    Some((size * part.element_bytes(), meter.cost_of(call).await))
                };

                let name = format!("{method}, {part:?}");
                violations.extend(exceeded_limits(&name, measure).await);
            }
        }
        assert!(violations.is_empty(), "\n{}", violations.join("\n"));
    });
}

#[tokio::test]
async fn one_request_deletes_a_limited_number_of_topics_or_groups() {
    let rig = TestBroker::start().await;
    for (request_code, pointer) in [
        (code::DELETE_TOPIC_IN_BROKER_LIST, "/topicList"),
        (code::DELETE_SUBSCRIPTION_GROUP_LIST, "/groupNameList"),
    ] {
        let list = RemotingPart::Json(pointer.to_owned());
        let response = rig.admin.send(list.enlarge(request_code, 10_001)).await;
        assert_eq!(
            response.remark.as_deref(),
            Some("the list has more than 10000 names")
        );
    }
    rig.stop().await;
}

#[tokio::test]
async fn the_length_of_a_deletion_list_is_checked_before_its_names_are_authorized() {
    let directory = tempfile::tempdir().unwrap();
    let accounts = "accounts:\n- accessKey: somebody\n  secretKey: secret-1\n";
    std::fs::write(directory.path().join("plain_acl.yml"), accounts).unwrap();
    let broker = harness::start_broker(BrokerConfig {
        acl_enable: true,
        acl_config_path: directory.path().to_string_lossy().into_owned(),
        ..harness::small_config(&directory.path().join("store"))
    })
    .await;

    let client = crate::accounts::client(&broker, "somebody", "secret-1");
    for (request_code, pointer) in [
        (code::DELETE_TOPIC_IN_BROKER_LIST, "/topicList"),
        (code::DELETE_SUBSCRIPTION_GROUP_LIST, "/groupNameList"),
    ] {
        let list = RemotingPart::Json(pointer.to_owned());
        let response = client.call(list.enlarge(request_code, 10_001)).await;
        assert_eq!(
            response.remark.as_deref(),
            Some("the list has more than 10000 names")
        );
    }
    broker.shutdown().await;
}

/// Access control finds the owner of each retry topic that a request names.
#[test]
fn finding_the_owner_of_a_retry_topic_costs_no_more_when_its_name_has_more_parts() {
    Meter::run(async |meter| {
        let probe: &'static Probe = Box::leak(Box::default());
        probe.attach_to_thread();
        let units_at = |part_count: usize| {
            let topic = format!("%RETRY%{}", "part_".repeat(part_count));
            probe.units_of(|| {
                let owner = meter
                    .broker
                    .metadata
                    .retry_topic_owner(&topic, Some("part"));
                assert_eq!(owner.unwrap().group, "part");
            })
        };

        // The first lookup may initialize thread-local state.
        units_at(2);
        assert_eq!(units_at(20), units_at(2));
    });
}

#[test]
fn the_lists_of_grpc_requests_have_a_limited_length() {
    Meter::run(async |meter| {
        let client = meter.grpc_client().await;
        for (method, limit) in [("AckMessage", 10_000), ("SyncLiteSubscription", 100_000)] {
            let request_limit = format!("more than {limit}");
            let status = refusal_of_list(&client, method, limit + 1).await;
            assert!(status.contains(&request_limit), "{method}: {status}");
        }

        let producer_settings = |topic_count: usize| Settings {
            publishing: Some(Publishing {
                topics: vec![Resource::named("T"); topic_count],
                ..Publishing::default()
            }),
            ..Settings::default()
        };
        assert!(client.try_start(producer_settings(10_000)).await.is_ok());
        for settings in [producer_settings(10_001), settings_with_topics(10_001)] {
            let outcome = meter.grpc_client().await.try_start(settings).await;
            let status = outcome.err().unwrap();
            assert!(status.message().contains("more than 10000"), "{status}");
        }
    });
}

/// Calls `method` with a list of `len` empty entries, and returns the text of the response's status.
async fn refusal_of_list(client: &GrpcTestClient, method: &str, len: usize) -> String {
    // Every response has its status in the same field.
    let response: HeartbeatResponse = if method == "AckMessage" {
        let request = AckMessageRequest {
            entries: vec![AckMessageEntry::default(); len],
            ..AckMessageRequest::default()
        };
        client.call(method, request).await
    } else {
        let request = SyncLiteSubscriptionRequest {
            lite_topic_set: vec![String::new(); len],
            ..SyncLiteSubscriptionRequest::default()
        };
        client.call(method, request).await
    };
    response.status.unwrap().message
}

#[apply(simulated_test!)]
async fn sends_that_wait_for_the_route_of_a_new_topic_count_as_in_flight() {
    let directory = tempfile::tempdir().unwrap();
    let port = free_port();
    let name_server_config = namesrv::NamesrvConfig {
        listen_port: port,
        ..harness::name_server_config(directory.path())
    };
    let name_server = SimulatedServer::start(&[], async move {
        let server = namesrv::NameServer::start(name_server_config)
            .await
            .unwrap();
        move || server.shutdown()
    });
    let broker = harness::start_broker(BrokerConfig {
        namesrv_addr: format!("127.0.0.1:{port}"),
        max_in_flight_bytes_per_connection: 64 << 10,
        ..harness::small_config(&directory.path().join("store"))
    })
    .await;
    broker.state.node.registrar.wait_registered().await;

    name_server.signal(Signal::STOP);
    let client = TestClient::of(&broker);
    let send = async |delay_ms: u64| {
        tokio::time::sleep(std::time::Duration::from_millis(delay_ms)).await;
        let request = harness::send_request("new", 0, 1, "", b"body");
        client.call(request).await.code
    };
    let response_codes = futures::future::join_all((0..64).map(&send)).await;
    assert_eq!(response_codes[0], response_code::SUCCESS);
    assert!(response_codes.contains(&response_code::SYSTEM_BUSY));
    assert_eq!(send(0).await, response_code::SUCCESS);

    name_server.signal(Signal::CONT);
    broker.shutdown().await;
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

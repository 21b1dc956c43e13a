//! One user cannot use up a limit that all users share.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use ::grpc::code as grpc_code;
use ::grpc::message::{HeartbeatRequest, HeartbeatResponse};
use broker::{Broker, BrokerConfig};
use broker_core::replication::replicas::{InSyncReplicaPolicy, SlaveReplica};
use broker_core::state::BlockingPool;
use config::broker::BrokerRole;
use harness::{
    TIMEOUT, apply, eventually, free_port, pull_request, request, send_request, simulated_test,
    small_config, start_broker,
};
use protocol::body::{LockBatchResponseBody, TopicConfig, UserInfo};
use protocol::response_code::{SUCCESS, SYSTEM_BUSY};
use protocol::{RemotingCommand, request_code as code};
use remoting::Connection;
use runtime::net::TcpStream;
use runtime::sync::Mutex;
use serde_json::json;

use crate::accounts::client;
use crate::grpc::GrpcTestClient;
use crate::support::TestClient;
use crate::users::{acl, admin, secured, user};

mod background;
mod dispatch;
mod enumeration;
mod long_turns;
mod memory_limit;
mod memory_pools;
mod metadata;
mod relays;
mod retained_memory;
pub(crate) mod transactions;

const PASSWORD: &str = "secret-1";
const USERS: [&str; 4] = ["noisy", "quiet", "third", "fourth"];
const MAX_CONNECTIONS: usize = 16;

/// A broker with the topic `T`, the ordinary [`USERS`] and the super user `chief`.
struct SharedBroker {
    broker: Arc<Broker>,
    _directory: tempfile::TempDir,
}

impl SharedBroker {
    async fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let broker = start_broker(BrokerConfig {
            grpc_server_port: free_port(),
            max_connections: MAX_CONNECTIONS as i32,
            memory_budget_bytes: 16 << 20,
            max_in_flight_bytes: 1 << 20,
            slave_timeout: 600_000,
            ..secured(small_config(directory.path()))
        })
        .await;
        Self::with_users(broker, directory).await
    }

    async fn with_users(broker: Arc<Broker>, directory: tempfile::TempDir) -> Self {
        let (root, address) = admin(&broker, "root", "first");
        let topic = TopicConfig::new("T", 1, 6);
        root.create_topic(&address, &topic).await.unwrap();
        for name in USERS {
            let permissions = acl(name, &[("*", "All", "Allow")]);
            root.create_user(&address, &user(name, PASSWORD))
                .await
                .unwrap();
            root.grant(&address, &permissions).await.unwrap();
        }
        let chief = UserInfo {
            user_type: Some("Super".to_owned()),
            ..user("chief", PASSWORD)
        };
        root.create_user(&address, &chief).await.unwrap();

        Self {
            broker,
            _directory: directory,
        }
    }

    fn client(&self, user: &str) -> TestClient {
        client(&self.broker, user, PASSWORD)
    }

    /// Opens a connection and sends `request` on it. Returns `None` if the request is not served.
    async fn connect(&self, user: &str, request: RemotingCommand) -> Option<OpenConnection> {
        let client = self.client(user);
        let connection = client.client.connection(&client.address).await.ok()?;
        let response = connection.invoke(request, TIMEOUT).await.ok()?;
        response.is_success().then_some((client, connection))
    }

    /// Sends a request. Returns true if its response waits for the log to become durable, and false
    /// if the broker is busy.
    async fn is_waiting(&self, client: &TestClient, request: RemotingCommand) -> bool {
        let acks = &self.broker.state.pending_send_acks;
        let earlier_count = acks.waiting();
        tokio::select! {
            response = client.call(request) => {
                assert_eq!(response.code, SYSTEM_BUSY);
                false
            }
            () = eventually("it waits", async || acks.waiting() > earlier_count) => true,
        }
    }

    /// Tries to open as many connections as the broker allows in total.
    async fn crowd(&self, user: &str, request: &RemotingCommand) -> Vec<OpenConnection> {
        let mut connections = Vec::new();
        for _ in 0..MAX_CONNECTIONS {
            connections.extend(self.connect(user, request.clone()).await);
        }
        connections
    }

    async fn grpc_client(&self, user: &str, id: String) -> (GrpcTestClient, i32) {
        let port = self.broker.state.node.settings.raw_config.grpc_server_port;
        let client = GrpcTestClient::connect(port, id.leak())
            .await
            .signed_as(user);
        let response: HeartbeatResponse =
            client.call("Heartbeat", HeartbeatRequest::default()).await;
        (client, response.status.unwrap().code)
    }
}

type OpenConnection = (TestClient, Arc<Connection>);

fn max_offset() -> RemotingCommand {
    request(code::GET_MAX_OFFSET, &[("topic", "T"), ("queueId", "0")])
}

#[apply(simulated_test!)]
async fn one_user_cannot_use_up_the_connections_directly_or_through_another_broker() {
    let forwarded = max_offset()
        .with_ext("principalAddress", "10.0.0.1:1")
        .with_ext("principalUser", "noisy");

    for (signer, request) in [("noisy", max_offset()), ("chief", forwarded)] {
        let rig = SharedBroker::start().await;
        let first_crowd = rig.crowd(signer, &request).await;
        let (_client, quiet) = rig.connect("quiet", max_offset()).await.unwrap();

        // Connections within a share are never evicted.
        let _second_crowd = rig.crowd(signer, &request).await;
        let (_, oldest) = &first_crowd[0];
        for connection in [&quiet, oldest] {
            connection.invoke(max_offset(), TIMEOUT).await.unwrap();
        }
        rig.broker.shutdown().await;
    }
}

#[apply(simulated_test!)]
async fn a_super_user_connects_although_users_and_strangers_have_filled_the_port() {
    let rig = SharedBroker::start().await;
    let mut crowds = Vec::new();
    for user in USERS {
        crowds.push(rig.crowd(user, &max_offset()).await);
    }
    let address = rig.broker.state.node.listen_address();
    let mut strangers = Vec::new();
    for _ in 0..MAX_CONNECTIONS {
        strangers.push(TcpStream::connect(address).await.unwrap());
    }

    let (_client, chief) = rig.connect("chief", max_offset()).await.unwrap();
    crowds.push(rig.crowd("noisy", &max_offset()).await);
    chief.invoke(max_offset(), TIMEOUT).await.unwrap();
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn users_cannot_use_up_the_grpc_connections_or_keep_a_super_user_from_a_session() {
    let rig = SharedBroker::start().await;
    let mut clients = Vec::new();
    for user in USERS {
        for number in 0..MAX_CONNECTIONS {
            clients.push(rig.grpc_client(user, number.to_string()).await);
        }
    }

    let sessions = clients.iter().filter(|(_, code)| *code == grpc_code::OK);
    assert_eq!(sessions.count(), MAX_CONNECTIONS);
    let (_client, code) = rig.grpc_client("chief", "0".to_owned()).await;
    assert_eq!(code, grpc_code::OK);
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn without_users_clients_get_all_connections_and_servers_still_connect() {
    let directory = tempfile::tempdir().unwrap();
    let config = BrokerConfig {
        max_connections: MAX_CONNECTIONS as i32,
        ..small_config(directory.path())
    };
    let rig = SharedBroker {
        broker: start_broker(config).await,
        _directory: directory,
    };

    let crowd = rig.crowd("", &max_offset()).await;
    assert_eq!(crowd.len(), MAX_CONNECTIONS);
    assert!(rig.connect("", max_offset()).await.is_none());
    let status = RemotingCommand::request(code::GET_BROKER_HA_STATUS);
    assert!(rig.connect("", status).await.is_some());
    rig.broker.shutdown().await;
}

/// Tasks that keep their threads until this value is dropped.
pub(crate) struct HeldTasks {
    pub(crate) accepted_count: usize,
    started_count: Arc<AtomicUsize>,
    _release: std::sync::mpsc::Sender<()>,
}

impl HeldTasks {
    /// Submits up to `count` tasks of `user` to `pool`, and stops at the first refusal.
    pub(crate) fn start(pool: &BlockingPool, user: Option<&str>, count: usize) -> Self {
        let (release, released) = std::sync::mpsc::channel::<()>();
        let released = Arc::new(Mutex::new(released));
        let started_count = Arc::<AtomicUsize>::default();
        let user = user.map(Arc::from);

        let start_one = |_: &usize| {
            let released = Arc::clone(&released);
            let started_count = Arc::clone(&started_count);
            pool.run_for(user.as_ref(), move || {
                started_count.fetch_add(1, Ordering::SeqCst);
                let _ = released.lock().recv();
            })
        };
        Self {
            accepted_count: (0..count).take_while(start_one).count(),
            started_count,
            _release: release,
        }
    }

    async fn until_started(&self, count: usize) {
        let has_started = async || self.started_count.load(Ordering::SeqCst) >= count;
        eventually("the tasks have their threads", has_started).await;
    }
}

fn query_offset() -> RemotingCommand {
    let fields = [("consumerGroup", "G"), ("topic", "T"), ("queueId", "0")];
    request(code::QUERY_CONSUMER_OFFSET, &fields)
}

fn search_offset() -> RemotingCommand {
    let fields = [("topic", "T"), ("queueId", "0"), ("timestamp", "0")];
    request(code::SEARCH_OFFSET_BY_TIMESTAMP, &fields)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_user_cannot_use_up_the_threads_or_the_queue_for_blocking_requests() {
    let rig = SharedBroker::start().await;
    let pool = &rig.broker.state.pools.admin_requests;
    eventually("the pool is idle", async || pool.tasks() == 0).await;
    let tasks = HeldTasks::start(pool, Some("noisy"), 10_000);
    assert_eq!(tasks.accepted_count, 7_500);
    tasks.until_started(6).await;

    for request in [query_offset(), search_offset()] {
        assert_eq!(
            rig.client("quiet").call(request.clone()).await.code,
            SUCCESS
        );
        assert_eq!(rig.client("noisy").call(request).await.code, SYSTEM_BUSY);
    }

    // A change of a topic needs such a thread to wait until the change is durable.
    let fields = [
        ("topic", "T"),
        ("readQueueNums", "2"),
        ("writeQueueNums", "2"),
        ("perm", "6"),
    ];
    for (user, is_confirmed) in [("quiet", true), ("noisy", false)] {
        let change = request(code::UPDATE_AND_CREATE_TOPIC, &fields);
        let response = rig.client(user).call(change).await;
        assert_eq!(response.is_success(), is_confirmed, "{response:?}");
    }

    drop(tasks);
    rig.broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_user_tasks_get_a_whole_pool_and_a_new_user_can_still_queue() {
    let rig = SharedBroker::start().await;
    let pool = &rig.broker.state.pools.cold_reads;
    let tasks = HeldTasks::start(pool, None, 20_000);
    assert_eq!(tasks.accepted_count, 10_000);
    tasks.until_started(4).await;
    assert_eq!(
        HeldTasks::start(pool, Some("quiet"), 100).accepted_count,
        16
    );

    drop(tasks);
    rig.broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_user_cannot_use_up_the_threads_that_read_from_disk() {
    let SharedBroker { broker, _directory } = SharedBroker::start().await;
    let send = send_request("T", 0, 1, "", b"body");
    assert!(
        client(&broker, "quiet", PASSWORD)
            .call(send)
            .await
            .is_success()
    );

    // After a restart, the message is only on disk.
    broker.shutdown().await;
    drop(broker);
    let broker = start_broker(secured(small_config(_directory.path()))).await;
    let rig = SharedBroker { broker, _directory };
    let tasks = HeldTasks::start(&rig.broker.state.pools.cold_reads, Some("noisy"), 10_000);
    tasks.until_started(3).await;

    let pull = pull_request("G", "T", 0, 0, "*", 0);
    assert_eq!(
        rig.client("noisy").call(pull.clone()).await.code,
        SYSTEM_BUSY
    );
    assert_eq!(rig.client("quiet").call(pull).await.code, SUCCESS);
    drop(tasks);
    rig.broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_user_cannot_use_up_the_threads_that_load_queues() {
    let SharedBroker { broker, _directory } = SharedBroker::start().await;
    let send = send_request("T", 0, 1, "", b"body");
    let response = client(&broker, "quiet", PASSWORD).call(send.clone()).await;
    assert_eq!(response.code, SUCCESS);

    // After a restart, the queue is cold.
    broker.shutdown().await;
    drop(broker);
    let broker = start_broker(secured(small_config(_directory.path()))).await;
    let rig = SharedBroker { broker, _directory };
    let tasks = HeldTasks::start(&rig.broker.state.pools.queue_loads, Some("noisy"), 10_000);
    tasks.until_started(6).await;

    let pull = pull_request("G", "T", 0, 0, "*", 0);
    assert_eq!(rig.client("noisy").call(pull).await.code, SYSTEM_BUSY);
    assert_eq!(rig.client("quiet").call(send).await.code, SUCCESS);

    drop(tasks);
    rig.broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_user_cannot_use_up_the_threads_that_scan_tables() {
    let rig = SharedBroker::start().await;
    let tasks = HeldTasks::start(&rig.broker.state.pools.table_scans, Some("noisy"), 10_000);
    tasks.until_started(1).await;

    let scan = request(code::QUERY_TOPIC_CONSUME_BY_WHO, &[("topic", "T")]);
    assert_eq!(rig.client("quiet").call(scan.clone()).await.code, SUCCESS);
    assert_eq!(rig.client("noisy").call(scan).await.code, SYSTEM_BUSY);

    drop(tasks);
    rig.broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_user_cannot_use_up_the_memory_for_waiting_requests() {
    let rig = SharedBroker::start().await;
    let tasks = HeldTasks::start(&rig.broker.state.pools.admin_requests, Some("noisy"), 6);
    tasks.until_started(6).await;

    // Together, these requests are larger than the memory for waiting requests.
    let large_request = search_offset().with_body(vec![0; 100_000]);
    let noisy = rig.client("noisy");
    for _ in 0..50 {
        let sent = noisy.client.oneway(&noisy.address, large_request.clone());
        sent.await.unwrap();
    }
    assert_eq!(noisy.call(large_request.clone()).await.code, SYSTEM_BUSY);
    assert_eq!(rig.client("quiet").call(large_request).await.code, SUCCESS);

    drop(tasks);
    rig.broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_user_cannot_use_up_the_memory_for_decoded_bodies() {
    let rig = SharedBroker::start().await;
    let tasks = HeldTasks::start(&rig.broker.state.pools.admin_requests, Some("noisy"), 6);
    tasks.until_started(6).await;

    // These requests are short, but their decoded bodies together are larger than the budget.
    let body = json!(vec![json!({}); 100]).to_string();
    let decoded_bytes = protocol::json::decoding_bytes(body.as_bytes());
    let request = search_offset().with_body(body);
    let noisy = rig.client("noisy");
    for _ in 0..(16 << 20) / decoded_bytes {
        let sent = noisy.client.oneway(&noisy.address, request.clone());
        sent.await.unwrap();
    }
    assert_eq!(noisy.call(request.clone()).await.code, SYSTEM_BUSY);
    assert_eq!(rig.client("quiet").call(request).await.code, SUCCESS);

    drop(tasks);
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn one_user_cannot_use_up_the_bytes_in_flight() {
    let rig = SharedBroker::start().await;
    let state = &rig.broker.state;
    let send = send_request("T", 0, 1, "", &[7; 10_000]);

    // Add a slave that counts as in sync, but never acknowledges anything.
    state.update_config(|config| config.broker_role = BrokerRole::SyncMaster);
    let slave = SlaveReplica::new(([127, 0, 0, 1], 1).into(), 0, 0);
    state.replicas.add(Arc::new(slave));
    let policy = InSyncReplicaPolicy::new(&state.node.config());
    state.replicas.evaluate(0, &policy);

    let is_accepted = async |client: &TestClient| rig.is_waiting(client, send.clone()).await;
    let noisy = rig.client("noisy");
    while is_accepted(&noisy).await {}
    assert!(state.pending_send_acks.bytes_in_flight() > 3 << 18);
    assert!(!is_accepted(&rig.client("noisy")).await);
    assert!(is_accepted(&rig.client("quiet")).await);
    assert!(is_accepted(&rig.client("chief")).await);

    state.pending_send_acks.time_out_waits_for_slaves();
    assert!(is_accepted(&noisy).await);
    state.pending_send_acks.time_out_waits_for_slaves();
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn queue_locks_and_registrations_count_towards_the_user_of_their_request() {
    let rig = SharedBroker::start().await;
    let noisy = rig.client("noisy");
    let clients = &rig.broker.state.clients;
    let user = "noisy".into();

    let queue = json!({"topic": "T", "brokerName": "b", "queueId": 0});
    let lock = json!({"consumerGroup": "G", "clientId": "c", "mqSet": [queue]});
    let response = noisy
        .call(request(code::LOCK_BATCH_MQ, &[]).with_body(lock.to_string()))
        .await;
    let granted: LockBatchResponseBody = response.json().unwrap();
    assert_eq!(granted.lock_ok_mq_set.len(), 1);
    assert!(clients.locks.memory().held_by(Some(&user)) > 0);

    let heartbeat = json!({"clientID": "c", "producerDataSet": [{"groupName": "P"}]});
    let response = noisy
        .call(request(code::HEART_BEAT, &[]).with_body(heartbeat.to_string()))
        .await;
    assert!(response.is_success());
    let (_client, code) = rig.grpc_client("quiet", "c".to_owned()).await;
    assert_eq!(code, grpc_code::OK);
    let memory = clients.registration_memory.memory();
    let held = ["noisy", "quiet"].map(|user| memory.held_by(Some(&user.into())));
    assert!(!held.contains(&0), "{held:?}");
    assert_eq!(held.iter().sum::<usize>(), memory.used());
    rig.broker.shutdown().await;
}

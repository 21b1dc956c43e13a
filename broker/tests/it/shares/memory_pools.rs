//! One user cannot use up a pool of the memory budget.

use ::grpc::message::{FilterExpression, Message, ReceiveMessageRequest};
use ::grpc::message::{SendMessageRequest, SendMessageResponse};
use ::memory::{MemoryBudget, MemoryPool};
use harness::simulation::SimulatedServer;
use rustix::process::Signal;
use tokio::io::AsyncWriteExt as _;

use super::*;
use crate::grpc::poll;
use crate::memory::many_tags;
use crate::pops::pop_request;

const LARGE: usize = 500_000;

impl SharedBroker {
    fn memory(&self) -> &MemoryBudget {
        &self.broker.state.node.memory
    }

    fn share_of(&self, user: &str) -> Arc<MemoryBudget> {
        self.memory().for_user(&user.into())
    }

    /// Returns a client whose connection has already authenticated.
    async fn known_client(&self, user: &str) -> TestClient {
        self.connect(user, max_offset()).await.unwrap().0
    }

    /// Fills the share of `noisy` in one pool, and checks that `call` then waits for that user, but
    /// not for `quiet` or `chief`.
    async fn assert_only_noisy_waits(
        &self,
        pool_of: fn(&MemoryBudget) -> &MemoryPool,
        call: impl AsyncFn(&str),
    ) {
        let pool = pool_of(self.memory());
        let held = pool_of(&self.share_of("noisy")).charge(pool.limit());
        let earlier_waits = pool.waits();

        tokio::join!(call("noisy"), async {
            eventually("noisy waits", async || pool.waits() > earlier_waits).await;
            call("quiet").await;
            call("chief").await;
            drop(held);
        });
    }
}

fn large_send() -> RemotingCommand {
    send_request("T", 0, 1, "", &vec![7; LARGE])
}

#[apply(simulated_test!)]
async fn a_slow_sender_does_not_delay_the_large_requests_of_other_users() {
    let rig = SharedBroker::start().await;
    let pool = &rig.memory().requests;

    // Each connection authenticates, and then begins a frame that is as large as the pool.
    let mut first_request = max_offset();
    let credentials = remoting::signature::Credentials {
        access_key: "noisy".to_owned(),
        secret_key: PASSWORD.to_owned(),
        security_token: None,
    };
    credentials.sign(&mut first_request);
    let mut sockets = Vec::new();
    for _ in 0..3 {
        let address = rig.broker.state.node.listen_address();
        let mut socket = TcpStream::connect(address).await.unwrap();
        socket.write_all(&first_request.to_frame()).await.unwrap();
        socket.write_u32(pool.limit() as u32).await.unwrap();
        socket.write_all(&[0; 20_000]).await.unwrap();
        sockets.push(socket);
    }
    eventually("two frames wait", async || pool.waits() == 2).await;

    for user in ["quiet", "chief"] {
        let client = rig.known_client(user).await;
        assert_eq!(client.call(large_send()).await.code, SUCCESS);
    }
    assert_eq!((pool.waits(), pool.evictions()), (2, 0));
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn one_user_cannot_use_up_the_memory_for_responses() {
    let rig = SharedBroker::start().await;
    assert_eq!(rig.client("quiet").call(large_send()).await.code, SUCCESS);

    let pull: fn(&str) -> RemotingCommand = |group| pull_request(group, "T", 0, 0, "*", 0);
    for request in [pull, |group| pop_request(group, "T", "1", "20000")] {
        let consume = async |user: &str| {
            let response = rig.client(user).call(request(user)).await;
            assert!(response.body.len() > LARGE, "{:?}", response.remark);
        };
        rig.assert_only_noisy_waits(|memory| &memory.responses, consume)
            .await;
    }
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn one_user_cannot_use_up_the_memory_for_decoding() {
    let rig = SharedBroker::start().await;
    let body = json!({"clientID": "c", "padding": vec![json!({}); 1_000]}).to_string();
    let heartbeat = async |user: &str| {
        let request = request(code::HEART_BEAT, &[]).with_body(body.clone());
        assert_eq!(rig.client(user).call(request).await.code, SUCCESS);
    };

    rig.assert_only_noisy_waits(|memory| &memory.decoding, heartbeat)
        .await;
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn one_user_cannot_use_up_the_memory_for_grpc_calls() {
    let rig = SharedBroker::start().await;
    let send = async |user: &str| {
        let mut messages = vec![Message::default(); 1_000];
        messages[0].body = vec![7; LARGE].into();
        let (client, _) = rig.grpc_client(user, "c".to_owned()).await;
        let request = SendMessageRequest { messages };
        let response: SendMessageResponse = client.call("SendMessage", request).await;
        assert_eq!(response.entries.len(), 1_000);
    };

    rig.assert_only_noisy_waits(|memory| &memory.requests, &send)
        .await;
    rig.assert_only_noisy_waits(|memory| &memory.decoded_requests, &send)
        .await;
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn one_user_cannot_use_up_the_memory_for_filters() {
    let rig = SharedBroker::start().await;
    let pool_bytes = rig.memory().long_polls.limit();
    let _held = rig.share_of("noisy").long_polls.charge(pool_bytes);
    let tags = many_tags("wanted");

    for (user, is_refused) in [("noisy", true), ("quiet", false)] {
        let pull = pull_request("G", "T", 0, 0, &tags, 0);
        let pop = pop_request("P", "T", "1", "0").with_ext("exp", &tags);
        for request in [pull, pop] {
            let response = rig.client(user).call(request).await;
            assert_eq!(response.code == SYSTEM_BUSY, is_refused, "{user}");
        }

        let (client, _) = rig.grpc_client(user, "c".to_owned()).await;
        let receive = ReceiveMessageRequest {
            filter_expression: Some(FilterExpression {
                expression: tags.clone(),
                ..FilterExpression::default()
            }),
            ..poll("P", "missing")
        };
        let result = client.receive(receive).await;
        assert_eq!(result == Err(grpc_code::TOO_MANY_REQUESTS), is_refused);
    }
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn one_user_cannot_use_up_the_memory_with_sends_that_wait_for_a_route() {
    const CONNECTION_COUNT: usize = 4;
    const SENDS_PER_CONNECTION: usize = 256;
    /// The memory of one waiting send.
    const WAITING_BYTES: usize = 2 << 10;

    let directory = tempfile::tempdir().unwrap();
    let port = free_port();
    let name_server_config = namesrv::NamesrvConfig {
        listen_port: port,
        ..harness::name_server_config(directory.path())
    };
    let name_server = SimulatedServer::start(&[], async move {
        let starting = namesrv::NameServer::start(name_server_config);
        let server = starting.await.unwrap();
        move || server.shutdown()
    });
    let broker = start_broker(BrokerConfig {
        namesrv_addr: format!("127.0.0.1:{port}"),
        memory_budget_bytes: 16 << 20,
        ..secured(small_config(&directory.path().join("store")))
    })
    .await;
    broker.state.node.registrar.wait_registered().await;
    let rig = SharedBroker::with_users(broker, directory).await;

    // While the name server is stopped, each accepted send waits for a second.
    name_server.signal(Signal::STOP);
    let send = async |client: &TestClient| {
        let request = send_request("new", 0, 1, "", b"body");
        client.call(request).await.code
    };
    let clients = [(); CONNECTION_COUNT].map(|()| rig.client("noisy"));
    let senders = clients.iter().cycle();
    let sends = senders
        .take(CONNECTION_COUNT * SENDS_PER_CONNECTION)
        .map(&send);
    let response_codes = futures::future::join_all(sends).await;

    // Each connection can exceed the share by one send.
    let share = &rig.share_of("noisy").decoded_requests;
    let max_count = share.limit() / WAITING_BYTES + CONNECTION_COUNT;
    let count_of = |code| response_codes.iter().filter(|&&c| c == code).count();
    let accepted_count = count_of(SUCCESS);
    assert!(
        (max_count / 2..=max_count).contains(&accepted_count),
        "{accepted_count}"
    );
    assert_eq!(accepted_count + count_of(SYSTEM_BUSY), response_codes.len());

    assert_eq!(share.used(), 0);
    assert_eq!(send(&clients[0]).await, SUCCESS);
    name_server.signal(Signal::CONT);
    rig.broker.shutdown().await;
}

//! Calls that wait for their client are charged to the memory budget, however small they are.

use ::memory::{MemoryPool, STALL_TIMEOUT};
use harness::{apply, simulated_test};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;

const CALLS: u32 = 100;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// An HTTP/2 client that sends exactly the frames that a test asks for.
struct RawClient(runtime::net::TcpStream);

impl RawClient {
    /// Connects with a flow-control window of one byte, so that no response can be completed.
    async fn connect(port: u16) -> Self {
        let address = ([127, 0, 0, 1], port).into();
        let mut socket = runtime::net::TcpStream::connect(address).await.unwrap();
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
        socket.write_all(preface).await.unwrap();

        let mut client = Self(socket);
        let initial_window_size = [0, 4, 0, 0, 0, 1];
        client.send(SETTINGS, 0, 0, &initial_window_size).await;
        client
    }

    /// Sends a frame, unless the broker has closed the connection.
    async fn send(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let length = (payload.len() as u32).to_be_bytes();
        let frame = [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat();
        let _ = self.0.write_all(&frame).await;
    }

    /// Starts [`CALLS`] heartbeats. The broker refuses them if `client_id` is empty.
    async fn start_calls(&mut self, client_id: &str, ends_requests: bool) {
        let mut block = Vec::new();
        for (name, value) in [
            (":method", "POST"),
            (":scheme", "http"),
            (":path", "/apache.rocketmq.v2.MessagingService/Heartbeat"),
            ("x-mq-client-id", client_id),
        ] {
            block.extend([0, name.len() as u8]);
            block.extend(name.bytes());
            block.push(value.len() as u8);
            block.extend(value.bytes());
        }

        for stream in (1..2 * CALLS).step_by(2) {
            self.send(HEADERS, END_HEADERS, stream, &block).await;
            if ends_requests {
                let empty_message = [0; 5];
                self.send(DATA, END_STREAM, stream, &empty_message).await;
            }
        }
    }

    /// Reads until the broker closes the connection, or has been silent for a second.
    async fn is_closed(&mut self) -> bool {
        let mut output = Vec::new();
        let reading = self.0.read_to_end(&mut output);
        let result = tokio::time::timeout(Duration::from_secs(1), reading).await;
        result.is_ok()
    }
}

/// The pool for the calls of a connection that has this client id.
fn pool_of<'a>(rig: &'a TestBroker, client_id: &str) -> &'a MemoryPool {
    let memory = &rig.broker.state.node.memory;
    if client_id.is_empty() {
        &memory.pre_admission_requests
    } else {
        &memory.long_polls
    }
}

#[apply(simulated_test!)]
async fn unfinished_requests_and_unread_responses_are_charged_until_the_connection_closes() {
    let (rig, port) = rig(&Arc::default()).await;
    for client_id in ["", "client"] {
        for ends_requests in [false, true] {
            let pool = pool_of(&rig, client_id);
            let mut client = RawClient::connect(port).await;
            client.start_calls(client_id, ends_requests).await;
            assert!(!client.is_closed().await);
            assert!(
                pool.used() > 500 * CALLS as usize,
                "{client_id} {ends_requests}"
            );

            drop(client);
            eventually("all is freed", async || pool.used() == 0).await;
        }
    }
    rig.stop().await;
}

#[apply(simulated_test!)]
async fn a_refused_call_does_not_wait_forever_for_the_end_of_its_request() {
    let (rig, port) = rig(&Arc::default()).await;
    let pool = pool_of(&rig, "");
    let mut client = RawClient::connect(port).await;
    client.start_calls("", false).await;
    assert!(!client.is_closed().await);
    let bytes_of_requests = pool.used();

    // Afterwards, only the unread responses remain.
    tokio::time::sleep(STALL_TIMEOUT).await;
    assert!(pool.used() < bytes_of_requests / 2);

    // The responses are released when the client takes them.
    let initial_window_size = [0, 4, 0, 0, 4, 0];
    client.send(SETTINGS, 0, 0, &initial_window_size).await;
    assert!(!client.is_closed().await);
    assert_eq!(pool.used(), 0);
    rig.stop().await;
}

#[apply(simulated_test!)]
async fn a_connection_is_closed_if_its_unfinished_calls_outgrow_the_pool() {
    let (rig, port) = rig(&Arc::default()).await;
    let pool = pool_of(&rig, "client");
    let mut client = RawClient::connect(port).await;
    client.start_calls("client", false).await;
    assert!(!client.is_closed().await);

    let _others = pool.charge(pool.limit());
    let message = [&[0, 0, 0, 4, 0], &[0; 1024][..]].concat();
    for stream in (1..2 * CALLS).step_by(2) {
        client.send(DATA, 0, stream, &message).await;
    }
    assert!(!client.is_closed().await);

    tokio::time::sleep(STALL_TIMEOUT).await;
    assert!(client.is_closed().await);
    assert_eq!(pool.evictions(), 1);
    rig.stop().await;
}

#[apply(simulated_test!)]
async fn without_memory_a_connection_can_leave_only_a_few_requests_unfinished() {
    let (rig, port) = rig(&Arc::default()).await;
    let pool = pool_of(&rig, "client");
    let others = pool.charge(pool.limit() / 8 * 7);

    let mut client = RawClient::connect(port).await;
    client.start_calls("client", false).await;
    assert!(!client.is_closed().await);
    assert_eq!(pool.used(), others.bytes());

    let other = GrpcTestClient::connect(port, "other").await;
    let sent = other.send("T", "body", SystemProperties::default()).await;
    assert_eq!(sent.status.unwrap().code, code::OK);
    rig.stop().await;
}
